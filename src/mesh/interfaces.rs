//! Finds the addresses at which other members can dial this machine, and watches for changes to
//! them (rtnetlink(7)).

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, UdpSocket};
use std::ops::RangeInclusive;

use tokio::net::UnixDatagram;

use crate::socket::without_mapping;
use crate::tun::address_protection;

/// The operating system could not list the network interfaces.
#[derive(Debug, thiserror::Error)]
#[error("cannot list the network addresses of this machine")]
pub struct InterfacesError {
    #[source]
    source: io::Error,
}

/// UDP addresses at which others can dial this machine.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LocalEndpoints {
    /// The addresses that other machines can reach, the best first.
    pub main: Vec<SocketAddr>,
    /// The addresses in networks for this machine's own containers and virtual machines. Other
    /// machines often have the same addresses.
    pub inner: Vec<SocketAddr>,
    /// The IPv6 link-local addresses in this machine's LANs. They cannot be dialled without the name
    /// of an interface, but identify the machine as a client.
    pub link_local: Vec<IpAddr>,
}

impl LocalEndpoints {
    /// Returns all addresses: first those that other machines can reach, then those in this
    /// machine's container and VM networks.
    pub fn all(&self) -> Vec<SocketAddr> {
        self.main.iter().chain(&self.inner).copied().collect()
    }
}

/// Returns the UDP addresses at which others can dial a socket bound to `bound`. Addresses that
/// share a network with one of the `members` come first, together with the source addresses of the
/// default routes.
///
/// # Errors
///
/// Fails if the operating system cannot list the network interfaces.
pub fn local_endpoints(
    bound: SocketAddr,
    members: &[IpAddr],
) -> Result<LocalEndpoints, InterfacesError> {
    let address = without_mapping(bound);
    if !address.ip().is_unspecified() {
        return Ok(LocalEndpoints { main: vec![address], ..LocalEndpoints::default() });
    }

    let interfaces = if_addrs::get_if_addrs().map_err(|source| InterfacesError { source })?;
    let default_sources = default_sources();
    // A link to a mesh address would be tunnelled through itself.
    let in_mesh = address_protection::protected_addresses().unwrap_or_default();

    let outer = interfaces
        .iter()
        .filter(|interface| interface.is_oper_up() && !in_mesh.contains(&interface.ip()));
    let own = outer.map(|interface| InterfaceAddress {
        interface: interface.name.clone(),
        address: interface.ip(),
        prefix: prefix(interface),
    });
    let mut endpoints = sorted(&own.collect::<Vec<_>>(), &default_sources, members, bound);
    // The file is missing if the kernel has no IPv6.
    if let Ok(table) = std::fs::read_to_string("/proc/net/if_inet6") {
        endpoints.link_local = link_local_addresses(&table);
    }
    Ok(endpoints)
}

/// Returns the link-local addresses of the outer interfaces in the text of `/proc/net/if_inet6`.
/// Each line starts with an address in hexadecimal, and ends with the name of its interface.
fn link_local_addresses(table: &str) -> Vec<IpAddr> {
    let mut addresses = BTreeSet::new();
    for line in table.lines() {
        let mut fields = line.split_whitespace();
        let bits = fields.next().and_then(|digits| u128::from_str_radix(digits, 16).ok());
        let interface = fields.next_back().unwrap_or_default();
        if let Some(address) = bits.map(Ipv6Addr::from_bits)
            && address.is_unicast_link_local()
            && !INNER_INTERFACE_PREFIXES.iter().any(|name| interface.starts_with(name))
        {
            addresses.insert(IpAddr::V6(address));
        }
    }
    addresses.into_iter().collect()
}

/// Returns each address of this machine, and the whole networks of its containers and virtual
/// machines.
///
/// # Errors
///
/// Fails if the operating system cannot list the network interfaces.
pub fn own_networks() -> Result<Vec<RangeInclusive<IpAddr>>, InterfacesError> {
    let interfaces = if_addrs::get_if_addrs().map_err(|source| InterfacesError { source })?;
    Ok(interfaces.iter().map(own_network).collect())
}

/// Returns the whole network of a container or VM interface, or only the address of any other
/// interface.
fn own_network(interface: &if_addrs::Interface) -> RangeInclusive<IpAddr> {
    if !INNER_INTERFACE_PREFIXES.iter().any(|name| interface.name.starts_with(name)) {
        return interface.ip()..=interface.ip();
    }

    match &interface.addr {
        if_addrs::IfAddr::V4(own) => (own.ip & own.netmask).into()..=(own.ip | !own.netmask).into(),
        if_addrs::IfAddr::V6(own) => (own.ip & own.netmask).into()..=(own.ip | !own.netmask).into(),
    }
}

/// Returns the names of the bridges that Docker has created. The prefix `br-` is not enough to
/// recognise them: `br-lan` is a router's network.
pub fn docker_bridges() -> BTreeSet<String> {
    let is_id = |id: &str| id.len() == 12 && id.bytes().all(|digit| digit.is_ascii_hexdigit());
    let names =
        if_addrs::get_if_addrs().unwrap_or_default().into_iter().map(|interface| interface.name);
    names.filter(|name| name == "docker0" || name.strip_prefix("br-").is_some_and(is_id)).collect()
}

struct InterfaceAddress {
    interface: String,
    address: IpAddr,
    prefix: u32,
}

/// Prefixes of the interface names that container and virtual machine software uses.
const INNER_INTERFACE_PREFIXES: [&str; 14] = [
    "docker", "br-", "veth", "virbr", "vnet", "cni", "lxc", "lxd", "incus", "podman", "cali",
    "flannel", "kube", "vmnet",
];

impl InterfaceAddress {
    fn shares_network(&self, members: &[IpAddr]) -> bool {
        let is_in_network =
            |other: &IpAddr| *other != self.address && is_within(*other, self.address, self.prefix);
        self.prefix > 0 && members.iter().any(is_in_network)
    }

    /// Returns whether this machine created the network: the interface is named like a container or
    /// VM interface, or the machine has the network's first address, as a router does.
    fn is_inner(&self) -> bool {
        let is_gateway = match self.address {
            IpAddr::V4(address) if address.is_private() && self.prefix < 31 => {
                address.to_bits() & (u32::MAX >> self.prefix) == 1
            }
            _ => false,
        };
        is_gateway
            || INNER_INTERFACE_PREFIXES.iter().any(|prefix| self.interface.starts_with(prefix))
    }
}

/// An address with the properties that rank it. The fields are compared in order, and lower is
/// better.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RankedAddress {
    is_inner: bool,
    /// Whether the address is neither the source of a default route nor in the network of a member.
    is_uncertain: bool,
    scope_rank: u8,
    address: IpAddr,
}

/// Orders the addresses in `own` by how likely others can reach them, and sets apart those in this
/// machine's container and VM networks.
fn sorted(
    own: &[InterfaceAddress],
    default_sources: &[IpAddr],
    members: &[IpAddr],
    bound: SocketAddr,
) -> LocalEndpoints {
    let rank = |local: &InterfaceAddress| {
        let is_certain = default_sources.contains(&local.address) || local.shares_network(members);
        RankedAddress {
            is_inner: !is_certain && local.is_inner(),
            is_uncertain: !is_certain,
            scope_rank: scope_rank(local.address),
            address: local.address,
        }
    };
    let mut ranked: Vec<_> = own.iter().map(rank).collect();
    ranked.sort_unstable();

    let addresses = |is_inner: bool| {
        let matching = ranked.iter().filter(|entry| entry.is_inner == is_inner);
        matching.map(|entry| entry.address).collect::<Vec<_>>()
    };
    let main = dialable(&addresses(false), bound);
    let mut inner = dialable(&addresses(true), bound);
    inner.retain(|endpoint| !main.contains(endpoint));
    LocalEndpoints { main, inner, link_local: Vec::new() }
}

/// Returns 0 for a public address and 1 for a private address.
fn scope_rank(address: IpAddr) -> u8 {
    match address {
        IpAddr::V4(address) => u8::from(address.is_private()),
        IpAddr::V6(address) => u8::from(address.is_unique_local()),
    }
}

/// Returns the local addresses of the default routes. Asks the kernel for routes to documentation
/// addresses (RFC 5737, RFC 3849) and sends nothing.
fn default_sources() -> Vec<IpAddr> {
    let source_towards = |from: IpAddr, to: IpAddr| {
        let socket = UdpSocket::bind((from, 0)).ok()?;
        socket.connect((to, 9)).ok()?;
        socket.local_addr().ok().map(|own| own.ip())
    };
    let documentation_ipv6 = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1);
    [
        source_towards(Ipv4Addr::UNSPECIFIED.into(), Ipv4Addr::new(192, 0, 2, 1).into()),
        source_towards(Ipv6Addr::UNSPECIFIED.into(), documentation_ipv6.into()),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn prefix(interface: &if_addrs::Interface) -> u32 {
    match &interface.addr {
        if_addrs::IfAddr::V4(address) => address.prefixlen.into(),
        if_addrs::IfAddr::V6(address) => address.prefixlen.into(),
    }
}

/// The maximum number of networks that an announcement is broadcast to.
const ANNOUNCED_MAX: usize = 16;

/// Returns the destinations of an announcement: the broadcast address of each IPv4 network, and all
/// nodes (`ff02::1`) on each interface with IPv6.
pub fn broadcast_destinations(ports: &[u16]) -> Vec<SocketAddr> {
    const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
    let interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    let outer = interfaces.iter().filter(|interface| {
        interface.is_oper_up() && !interface.is_loopback() && !interface.is_p2p()
    });
    let networks: BTreeSet<(IpAddr, u32)> = outer
        .filter_map(|interface| match &interface.addr {
            if_addrs::IfAddr::V4(own) if own.prefixlen < 31 => {
                let hosts = u32::MAX.checked_shr(own.prefixlen.into()).unwrap_or_default();
                Some((Ipv4Addr::from_bits(own.ip.to_bits() | hosts).into(), 0))
            }
            if_addrs::IfAddr::V6(own) if own.is_link_local() => {
                Some((ALL_NODES.into(), interface.index?))
            }
            _ => None,
        })
        .take(ANNOUNCED_MAX)
        .collect();

    let endpoint = |(address, scope): &(IpAddr, u32), port: u16| match address {
        IpAddr::V4(address) => SocketAddr::from((*address, port)),
        IpAddr::V6(address) => SocketAddrV6::new(*address, port, 0, *scope).into(),
    };
    networks
        .iter()
        .flat_map(|network| ports.iter().map(move |port| endpoint(network, *port)))
        .collect()
}

/// Returns the endpoints among `addresses` at which others can dial a socket bound to `bound`, in
/// the same order.
///
/// A socket bound to one address can only be reached there, even if that address is loopback. A
/// socket bound to all addresses can be reached at every address of its family, and IPv6 includes
/// IPv4. The exceptions are addresses that mean something else on other machines (loopback and
/// link-local), and the mesh's own `fc00::/8`, which would tunnel links through themselves.
pub fn dialable(addresses: &[IpAddr], bound: SocketAddr) -> Vec<SocketAddr> {
    let bound = without_mapping(bound);
    if !bound.ip().is_unspecified() {
        return vec![bound];
    }

    let mut seen = BTreeSet::new();
    addresses
        .iter()
        .map(IpAddr::to_canonical)
        .filter(|address| is_routable_unicast(address) && (bound.is_ipv6() || address.is_ipv4()))
        .filter(|address| seen.insert(*address))
        .map(|address| SocketAddr::new(address, bound.port()))
        .collect()
}

/// Returns this machine's first address on the interface named `network`, or within the range
/// `network` (such as `200::/7`). Link-local addresses are ignored.
///
/// # Errors
///
/// Fails if the operating system cannot list the network interfaces.
pub fn own_address_in_network(network: &str) -> io::Result<Option<IpAddr>> {
    let range = parse_range(network);
    let mut found: Vec<IpAddr> = if_addrs::get_if_addrs()?
        .into_iter()
        .filter(|interface| match range {
            Some((base, prefix)) => is_within(interface.ip(), base, prefix),
            None => interface.name == network,
        })
        .map(|interface| interface.ip())
        .filter(|address| match address {
            IpAddr::V4(address) => !address.is_link_local(),
            IpAddr::V6(address) => !address.is_unicast_link_local(),
        })
        .collect();
    found.sort();
    Ok(found.first().copied())
}

/// Returns the name of the interface that has `address`, or `None` if no interface has it.
///
/// # Errors
///
/// Fails if the operating system cannot list the network interfaces.
pub fn interface_with_address(address: IpAddr) -> io::Result<Option<String>> {
    let mut interfaces = if_addrs::get_if_addrs()?.into_iter();
    let found = interfaces.find(|interface| interface.ip() == address.to_canonical());
    // An IPv4 address may have a label such as `eth0:1` in place of the name.
    Ok(found.and_then(|interface| interface.name.split(':').next().map(str::to_owned)))
}

/// Parses a range in CIDR notation into its address and prefix length.
pub(crate) fn parse_range(text: &str) -> Option<(IpAddr, u32)> {
    let (address, length) = text.split_once('/')?;
    let address: IpAddr = address.parse().ok()?;
    let length: u32 = length.parse().ok()?;

    let longest = if address.is_ipv4() { 32 } else { 128 };
    if length > longest {
        return None;
    }
    Some((address, length))
}

/// Returns whether `address` is in the network `base`/`prefix`.
fn is_within(address: IpAddr, base: IpAddr, prefix: u32) -> bool {
    let (difference, bits) = match (address, base) {
        (IpAddr::V4(address), IpAddr::V4(base)) => {
            (u128::from(address.to_bits() ^ base.to_bits()), 32)
        }
        (IpAddr::V6(address), IpAddr::V6(base)) => (address.to_bits() ^ base.to_bits(), 128),
        _ => return false,
    };
    difference.checked_shr(bits - prefix).unwrap_or_default() == 0
}

/// Returns whether another machine could dial `endpoint`: it has a port, and a unicast address that
/// is not loopback, link-local or inside the mesh.
pub fn is_dialable(endpoint: &SocketAddr) -> bool {
    endpoint.port() != 0 && is_routable_unicast(&endpoint.ip().to_canonical())
}

fn is_routable_unicast(address: &IpAddr) -> bool {
    if address.is_loopback() || address.is_unspecified() || address.is_multicast() {
        return false;
    }
    match address {
        IpAddr::V4(address) => !address.is_link_local() && !address.is_broadcast(),
        IpAddr::V6(address) => {
            !address.is_unicast_link_local() && address.octets()[0] != MESH_PREFIX
        }
    }
}

/// First byte of every mesh address (`NodeId::address`).
const MESH_PREFIX: u8 = 0xfc;

/// Notifies when a network interface or an address appears or disappears. If the kernel provides no
/// notifications, the watch never fires, and callers must poll for changes.
#[derive(Debug)]
pub struct AddressWatch(Option<UnixDatagram>);

impl AddressWatch {
    /// Starts to watch. Needs a tokio runtime.
    pub fn open() -> Self {
        Self(open().ok())
    }

    /// Returns `false` if the kernel provides no notifications.
    pub fn is_open(&self) -> bool {
        self.0.is_some()
    }

    /// Waits until an interface or an address changes. Never completes if notifications are
    /// unavailable.
    pub async fn changed(&self) {
        let Some(socket) = &self.0 else { return std::future::pending().await };
        loop {
            let Ok(()) = socket.readable().await else { return std::future::pending().await };
            match read_notification(socket) {
                Ok(0) => return std::future::pending().await,
                Ok(_) => return,
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                // The kernel's queue has overflowed, so something has changed.
                Err(error) if error.raw_os_error() == Some(overflow_errno()) => return,
                Err(_) => return std::future::pending().await,
            }
        }
    }
}

/// Reads one notification. Its content does not matter: the caller lists the addresses again.
fn read_notification(socket: &UnixDatagram) -> io::Result<usize> {
    let mut buffer = [0u8; 4096];
    socket.try_recv(&mut buffer)
}

fn overflow_errno() -> i32 {
    rustix::io::Errno::NOBUFS.raw_os_error()
}

fn open() -> io::Result<UnixDatagram> {
    // The socket is only read with recv(2), which works as for any datagram socket.
    let socket = raptor_netlink::link::subscribe_to_changes()?;
    let socket = std::os::unix::net::UnixDatagram::from(socket);
    socket.set_nonblocking(true)?;
    UnixDatagram::from_std(socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all() -> Vec<IpAddr> {
        [
            "127.0.0.1",
            "::1",
            "192.0.2.7",
            "169.254.3.4",
            "10.0.0.9",
            "10.0.0.9",
            "fe80::1",
            "fc12::1",
            "fd12::1",
            "2001:db8::5",
            "0.0.0.0",
            "224.0.0.1",
        ]
        .map(|text| text.parse().unwrap())
        .to_vec()
    }

    fn dialable_texts(bound: &str) -> Vec<String> {
        dialable(&all(), bound.parse().unwrap()).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn wildcard_socket_has_only_endpoints_that_others_can_reach() {
        assert_eq!(
            dialable_texts("[::]:4863"),
            ["192.0.2.7:4863", "10.0.0.9:4863", "[fd12::1]:4863", "[2001:db8::5]:4863"]
        );
    }

    #[test]
    fn a_socket_on_ipv4_has_no_ipv6_endpoints() {
        assert_eq!(dialable_texts("0.0.0.0:9"), ["192.0.2.7:9", "10.0.0.9:9"]);
    }

    #[test]
    fn socket_bound_to_one_address_has_only_that_endpoint() {
        assert_eq!(dialable_texts("127.0.0.1:9"), ["127.0.0.1:9"]);
        assert_eq!(dialable_texts("[::1]:9"), ["[::1]:9"]);
        assert_eq!(dialable_texts("[::ffff:192.0.2.7]:9"), ["192.0.2.7:9"]);
    }

    #[test]
    fn address_ranges_and_interface_names_select_their_addresses() {
        let within = |range: &str, address: &str| {
            let (base, prefix) = parse_range(range).unwrap();
            is_within(address.parse().unwrap(), base, prefix)
        };
        assert!(within("200::/7", "201:abcd::1") && !within("200::/7", "400::1"));
        assert!(within("10.1.0.0/16", "10.1.255.7") && !within("10.1.0.0/16", "10.2.0.1"));
        assert!(within("0.0.0.0/0", "9.9.9.9") && !within("0.0.0.0/0", "::1"));
        assert!(within("10.0.0.1/32", "10.0.0.1") && !within("10.0.0.1/32", "10.0.0.2"));
        for text in ["ygg0", "200::", "200::/129", "10.0.0.0/33", "/7", "x/7"] {
            assert_eq!(parse_range(text), None, "{text}");
        }
        assert_eq!(own_address_in_network("lo").unwrap(), Some("127.0.0.1".parse().unwrap()));
        assert_eq!(
            own_address_in_network("127.0.0.0/8").unwrap(),
            Some("127.0.0.1".parse().unwrap())
        );
        assert_eq!(own_address_in_network("no-such-one").unwrap(), None);
    }

    /// A host with every kind of container network. Some are recognised by name, others by the
    /// gateway's address.
    #[test]
    fn endpoints_in_shared_networks_come_first_and_container_ones_last() {
        let own = |interface: &str, address: &str, prefix| InterfaceAddress {
            interface: interface.to_owned(),
            address: address.parse().unwrap(),
            prefix,
        };
        let all = || {
            let mut all: Vec<InterfaceAddress> = (17..31)
                .map(|number| own(&format!("v{number}"), &format!("172.{number}.0.1"), 20))
                .collect();
            all.extend([
                own("br-1a2b", "192.168.16.4", 20),
                own("eth1", "172.31.0.2", 24),
                own("eth0", "10.78.0.186", 24),
                own("wlan0", "10.9.0.7", 24),
            ]);
            all
        };
        let bound = "[::]:9".parse().unwrap();
        let endpoints_for = |members: &[&str]| {
            let members: Vec<IpAddr> = members.iter().map(|text| text.parse().unwrap()).collect();
            sorted(&all(), &["10.78.0.186".parse().unwrap()], &members, bound)
        };
        let texts = |found: &[SocketAddr]| {
            found.iter().map(|endpoint| endpoint.ip().to_string()).collect::<Vec<_>>()
        };
        assert_eq!(texts(&endpoints_for(&[]).main), ["10.78.0.186", "10.9.0.7", "172.31.0.2"]);
        let found = endpoints_for(&["172.31.0.3", "172.17.0.1", "203.0.113.5"]);
        assert_eq!(texts(&found.main), ["10.78.0.186", "172.31.0.2", "10.9.0.7"]);
        assert_eq!((found.inner.len(), found.all().len()), (15, 18));
    }

    #[test]
    fn link_local_addresses_are_those_of_the_outer_interfaces() {
        let table = "fe800000000000000042000afffe5102 02 40 20 80     eth0
20010db8000000000000000000000007 02 40 00 80     eth0
fe800000000000000000000000000009 05 40 20 80 veth12ab
";
        let expected: IpAddr = "fe80::42:a:fffe:5102".parse().unwrap();
        assert_eq!(link_local_addresses(table), [expected]);
    }

    #[test]
    fn local_endpoints_are_read_from_the_operating_system() {
        let endpoints = local_endpoints("[::]:4863".parse().unwrap(), &[]).unwrap().all();
        assert!(endpoints.iter().all(|endpoint| is_dialable(endpoint) && endpoint.port() == 4863));
    }
}
