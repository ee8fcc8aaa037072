//! This machine's addresses at which others can dial it, and the kernel's notifications of their changes
//! (rtnetlink(7)).

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, UdpSocket};
use std::ops::RangeInclusive;

use tokio::net::UnixDatagram;

use crate::socket::without_mapping;
use crate::tun::address_protection;

#[derive(Debug, thiserror::Error)]
#[error("cannot list the network addresses of this machine")]
pub struct InterfacesError {
    #[source]
    source: io::Error,
}

/// UDP addresses at which others can dial this machine.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LocalEndpoints {
    /// Addresses that others can reach, the best first.
    pub main: Vec<SocketAddr>,
    /// Addresses in networks for the machine's own containers and virtual machines. Other machines often have
    /// the same ones.
    pub inner: Vec<SocketAddr>,
}

impl LocalEndpoints {
    pub fn all(&self) -> Vec<SocketAddr> {
        self.main.iter().chain(&self.inner).copied().collect()
    }
}

/// The UDP addresses at which others can dial a socket bound to `bound`. Addresses that share a network with
/// one of the `members` come first, together with those of the default routes.
pub fn local_endpoints(
    bound: SocketAddr,
    members: &[IpAddr],
) -> Result<LocalEndpoints, InterfacesError> {
    let interfaces = if_addrs::get_if_addrs().map_err(|source| InterfacesError { source })?;
    let default_sources = default_sources();
    // A link to a mesh address would run inside itself.
    let in_mesh = address_protection::protected().unwrap_or_default();
    let outer = interfaces.iter().filter(|one| one.is_oper_up() && !in_mesh.contains(&one.ip()));
    let own = outer.map(|one| InterfaceAddress {
        interface: one.name.clone(),
        address: one.ip(),
        prefix: prefix(one),
    });
    Ok(sorted(&own.collect::<Vec<_>>(), &default_sources, members, bound))
}

/// Each address of this machine, and the whole networks of its containers and virtual machines.
pub fn own_networks() -> Result<Vec<RangeInclusive<IpAddr>>, InterfacesError> {
    let interfaces = if_addrs::get_if_addrs().map_err(|source| InterfacesError { source })?;
    let network = |one: &if_addrs::Interface| -> RangeInclusive<IpAddr> {
        match &one.addr {
            _ if !INNER.iter().any(|name| one.name.starts_with(name)) => one.ip()..=one.ip(),
            if_addrs::IfAddr::V4(own) => {
                (own.ip & own.netmask).into()..=(own.ip | !own.netmask).into()
            }
            if_addrs::IfAddr::V6(own) => {
                (own.ip & own.netmask).into()..=(own.ip | !own.netmask).into()
            }
        }
    };
    Ok(interfaces.iter().map(network).collect())
}

/// The bridges that Docker has created. Their whole name counts: `br-lan` is a router's network.
pub fn docker_bridges() -> BTreeSet<String> {
    let is_id = |id: &str| id.len() == 12 && id.bytes().all(|digit| digit.is_ascii_hexdigit());
    let names = if_addrs::get_if_addrs().unwrap_or_default().into_iter().map(|one| one.name);
    names.filter(|name| name == "docker0" || name.strip_prefix("br-").is_some_and(is_id)).collect()
}

struct InterfaceAddress {
    interface: String,
    address: IpAddr,
    prefix: u32,
}

/// Prefixes of the interface names that container and virtual machine software uses.
const INNER: [&str; 14] = [
    "docker", "br-", "veth", "virbr", "vnet", "cni", "lxc", "lxd", "incus", "podman", "cali",
    "flannel", "kube", "vmnet",
];

impl InterfaceAddress {
    fn shares_network(&self, members: &[IpAddr]) -> bool {
        let network = (self.address, self.prefix);
        let is_there = |other: &IpAddr| *other != self.address && is_within(*other, network);
        self.prefix > 0 && members.iter().any(is_there)
    }

    /// Whether this machine created the network: the interface has such a name, or the machine has the
    /// network's first address, as a gateway does.
    fn is_inner(&self) -> bool {
        let is_gateway = match self.address {
            IpAddr::V4(address) if address.is_private() && self.prefix < 31 => {
                address.to_bits() & (u32::MAX >> self.prefix) == 1
            }
            _ => false,
        };
        is_gateway || INNER.iter().any(|beginning| self.interface.starts_with(beginning))
    }
}

fn sorted(
    own: &[InterfaceAddress],
    default_sources: &[IpAddr],
    members: &[IpAddr],
    bound: SocketAddr,
) -> LocalEndpoints {
    let rank = |one: &InterfaceAddress| {
        let is_sure = default_sources.contains(&one.address) || one.shares_network(members);
        (!is_sure && one.is_inner(), !is_sure, reach(one.address), one.address)
    };
    let mut ranked: Vec<_> = own.iter().map(rank).collect();
    ranked.sort_unstable();
    let of = |wanted: bool| {
        let some = ranked.iter().filter(|(is_inner, ..)| *is_inner == wanted);
        some.map(|(.., address)| *address).collect::<Vec<_>>()
    };
    let main = dialable(&of(false), bound);
    let mut inner = dialable(&of(true), bound);
    inner.retain(|endpoint| !main.contains(endpoint));
    LocalEndpoints { main, inner }
}

/// Ranks an address by how widely it can be reached: public ones before private ones.
fn reach(address: IpAddr) -> u8 {
    match address {
        IpAddr::V4(address) => u8::from(address.is_private()),
        IpAddr::V6(address) => u8::from(address.is_unique_local()),
    }
}

/// The local addresses of the default routes. Asks the kernel for routes to documentation addresses (RFC
/// 5737, RFC 3849) and sends nothing.
fn default_sources() -> Vec<IpAddr> {
    let way = |from: IpAddr, to: IpAddr| {
        let socket = UdpSocket::bind((from, 0)).ok()?;
        socket.connect((to, 9)).ok()?;
        socket.local_addr().ok().map(|own| own.ip())
    };
    let nobody = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1);
    [
        way(Ipv4Addr::UNSPECIFIED.into(), Ipv4Addr::new(192, 0, 2, 1).into()),
        way(Ipv6Addr::UNSPECIFIED.into(), nobody.into()),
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

const ANNOUNCED_MAX: usize = 16;

/// The destinations of an announcement: the broadcast address of each IPv4 network, and all nodes (`ff02::1`)
/// on each interface with IPv6.
pub fn everybody(ports: &[u16]) -> Vec<SocketAddr> {
    const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
    let interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    let outer =
        interfaces.iter().filter(|one| one.is_oper_up() && !one.is_loopback() && !one.is_p2p());
    let networks: BTreeSet<(IpAddr, u32)> = outer
        .filter_map(|one| match &one.addr {
            if_addrs::IfAddr::V4(own) if own.prefixlen < 31 => {
                let hosts = u32::MAX.checked_shr(own.prefixlen.into()).unwrap_or_default();
                Some((Ipv4Addr::from_bits(own.ip.to_bits() | hosts).into(), 0))
            }
            if_addrs::IfAddr::V6(own) if own.is_link_local() => {
                Some((ALL_NODES.into(), one.index?))
            }
            _ => None,
        })
        .take(ANNOUNCED_MAX)
        .collect();
    let endpoint = |(address, scope): &(IpAddr, u32), port: u16| match address {
        IpAddr::V4(address) => SocketAddr::from((*address, port)),
        IpAddr::V6(address) => SocketAddrV6::new(*address, port, 0, *scope).into(),
    };
    networks.iter().flat_map(|one| ports.iter().map(move |port| endpoint(one, *port))).collect()
}

/// The `addresses` at which others can dial a socket bound to `bound`, in their order.
///
/// A socket bound to one address can only be reached there, even if it is loopback. A socket bound to all
/// addresses can be reached at every address of its family, and IPv6 includes IPv4. The exceptions are
/// addresses that mean something else on other machines: loopback, link-local, and the mesh's own `fc00::/8`,
/// which would run links inside themselves.
pub fn dialable(addresses: &[IpAddr], bound: SocketAddr) -> Vec<SocketAddr> {
    let bound = without_mapping(bound);
    if !bound.ip().is_unspecified() {
        return vec![bound];
    }
    let mut seen = BTreeSet::new();
    addresses
        .iter()
        .map(IpAddr::to_canonical)
        .filter(|address| means_one_machine(address) && (bound.is_ipv6() || address.is_ipv4()))
        .filter(|address| seen.insert(*address))
        .map(|address| SocketAddr::new(address, bound.port()))
        .collect()
}

/// This machine's address in an existing network: the first address of the interface named `network`, or the
/// first within that range (such as `200::/7`).
pub fn address_in(network: &str) -> io::Result<Option<IpAddr>> {
    let range = parse_range(network);
    let mut found: Vec<IpAddr> = if_addrs::get_if_addrs()?
        .into_iter()
        .filter(|one| match range {
            Some(range) => is_within(one.ip(), range),
            None => one.name == network,
        })
        .map(|one| one.ip())
        .filter(|address| match address {
            IpAddr::V4(address) => !address.is_link_local(),
            IpAddr::V6(address) => !address.is_unicast_link_local(),
        })
        .collect();
    found.sort();
    Ok(found.first().copied())
}

/// Parses a range of addresses, `ADDRESS/LENGTH`.
pub(crate) fn parse_range(text: &str) -> Option<(IpAddr, u32)> {
    let (address, length) = text.split_once('/')?;
    let (address, length): (IpAddr, u32) = (address.parse().ok()?, length.parse().ok()?);
    let longest = if address.is_ipv4() { 32 } else { 128 };
    (length <= longest).then_some((address, length))
}

fn is_within(address: IpAddr, (base, length): (IpAddr, u32)) -> bool {
    let (one, other, bits) = match (address, base) {
        (IpAddr::V4(one), IpAddr::V4(other)) => {
            (u128::from(one.to_bits()), u128::from(other.to_bits()), 32)
        }
        (IpAddr::V6(one), IpAddr::V6(other)) => (one.to_bits(), other.to_bits(), 128),
        _ => return false,
    };
    (one ^ other).checked_shr(bits - length).unwrap_or_default() == 0
}

pub fn is_dialable(endpoint: &SocketAddr) -> bool {
    endpoint.port() != 0 && means_one_machine(&endpoint.ip().to_canonical())
}

fn means_one_machine(address: &IpAddr) -> bool {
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

/// Notifies when an interface or an address appears or disappears. If the kernel provides no notifications,
/// it never fires, and callers see changes only when they poll.
#[derive(Debug)]
pub struct AddressWatch(Option<UnixDatagram>);

impl AddressWatch {
    /// Starts to watch. Needs a tokio runtime.
    pub fn open() -> Self {
        Self(open().ok())
    }

    pub fn is_open(&self) -> bool {
        self.0.is_some()
    }

    pub async fn changed(&self) {
        let Some(socket) = &self.0 else { return std::future::pending().await };
        loop {
            let Ok(()) = socket.readable().await else { return std::future::pending().await };
            match take(socket) {
                Ok(0) => return std::future::pending().await,
                Ok(_) => return,
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                // The kernel's queue has overflowed, so something has changed.
                Err(error) if error.raw_os_error() == Some(overrun()) => return,
                Err(_) => return std::future::pending().await,
            }
        }
    }
}

/// Reads one notification. Its content does not matter: the caller lists the addresses again.
fn take(socket: &UnixDatagram) -> io::Result<usize> {
    let mut buffer = [0u8; 4096];
    socket.try_recv(&mut buffer)
}

fn overrun() -> i32 {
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
            is_within(address.parse().unwrap(), parse_range(range).unwrap())
        };
        assert!(within("200::/7", "201:abcd::1") && !within("200::/7", "400::1"));
        assert!(within("10.1.0.0/16", "10.1.255.7") && !within("10.1.0.0/16", "10.2.0.1"));
        assert!(within("0.0.0.0/0", "9.9.9.9") && !within("0.0.0.0/0", "::1"));
        assert!(within("10.0.0.1/32", "10.0.0.1") && !within("10.0.0.1/32", "10.0.0.2"));
        for text in ["ygg0", "200::", "200::/129", "10.0.0.0/33", "/7", "x/7"] {
            assert_eq!(parse_range(text), None, "{text}");
        }
        assert_eq!(address_in("lo").unwrap(), Some("127.0.0.1".parse().unwrap()));
        assert_eq!(address_in("127.0.0.0/8").unwrap(), Some("127.0.0.1".parse().unwrap()));
        assert_eq!(address_in("no-such-one").unwrap(), None);
    }

    /// A host with every kind of container network. Some are recognised by name, others by the gateway's
    /// address.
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
            let members: Vec<IpAddr> = members.iter().map(|one| one.parse().unwrap()).collect();
            sorted(&all(), &["10.78.0.186".parse().unwrap()], &members, bound)
        };
        let texts =
            |found: &[SocketAddr]| found.iter().map(|one| one.ip().to_string()).collect::<Vec<_>>();
        assert_eq!(texts(&endpoints_for(&[]).main), ["10.78.0.186", "10.9.0.7", "172.31.0.2"]);
        let found = endpoints_for(&["172.31.0.3", "172.17.0.1", "203.0.113.5"]);
        assert_eq!(texts(&found.main), ["10.78.0.186", "172.31.0.2", "10.9.0.7"]);
        assert_eq!((found.inner.len(), found.all().len()), (15, 18));
    }

    #[test]
    fn local_endpoints_are_read_from_the_operating_system() {
        let endpoints = local_endpoints("[::]:4863".parse().unwrap(), &[]).unwrap().all();
        assert!(endpoints.iter().all(|one| is_dialable(one) && one.port() == 4863));
    }
}
