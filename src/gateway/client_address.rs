//! Describes the client of a connection, and chooses the source address that the task sees.
//!
//! A container sees a visitor's real address, as under Docker, because the gateway connects from
//! that address with a transparent socket. Where that is impossible, the task must never mistake a
//! visitor for a local client.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::sync::Mutex;
use std::time::Duration;

use raptor_mesh::interfaces;
use raptor_model::exposure::is_public;
use raptor_sys::os::allow_nonlocal_bind;
use raptor_sys::sync::lock;
use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, Type};
use tokio::time::Instant;

use crate::hashing::hash;
use crate::network_rules::{self, DUMMY_ADDRESSES};

/// How long the host's addresses are cached.
const CACHE_TIME: Duration = Duration::from_secs(1);

/// The lowest client port that a transparent socket preserves. A socket on a lower port could keep
/// a server on this host from starting.
const FIRST_KEPT_PORT: u16 = 32_768;

/// Where a client is, which decides how far a task may trust it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum Locality {
    /// A process on this host, connecting over loopback.
    Machine,
    /// A container in a network of the service, or a process on the loopback of another member.
    Cluster,
    /// The gateway itself, on a connection that carries the HTTP requests of many clients.
    Proxy,
    /// Any other client.
    Outside,
}

/// The origin and the destination of a connection that the gateway forwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Client {
    pub(crate) locality: Locality,
    pub(crate) source: SocketAddr,
    /// The address that the client has connected to.
    pub(crate) destination: SocketAddr,
}

impl Client {
    /// The client for connections that the gateway makes on its own behalf.
    pub(crate) const GATEWAY: Self = {
        let nowhere = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);
        Self { locality: Locality::Machine, source: nowhere, destination: nowhere }
    };

    /// The client for pooled HTTP connections, whose requests name their real clients in headers.
    pub(crate) const PROXY: Self = Self { locality: Locality::Proxy, ..Self::GATEWAY };

    /// Describes a client of a published port. IPv4-mapped addresses are converted to IPv4.
    pub(crate) fn visitor(source: SocketAddr, destination: SocketAddr) -> Self {
        let source = SocketAddr::new(source.ip().to_canonical(), source.port());
        let destination = SocketAddr::new(destination.ip().to_canonical(), destination.port());
        let locality =
            if source.ip().is_loopback() { Locality::Machine } else { Locality::Outside };
        Self { locality, source, destination }
    }

    /// Describes a container that has connected to a service by its name.
    pub(crate) fn container(source: SocketAddr, destination: SocketAddr) -> Self {
        Self { locality: Locality::Cluster, source, destination }
    }
}

/// The kind of member whose gateway forwards a client to this gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallerRole {
    FullMember,
    Worker {
        /// Whether the worker may run tasks in one of the service's networks, so that its clients
        /// may be containers.
        has_neighbours: bool,
    },
}

impl CallerRole {
    /// Returns `client` without the claims that this caller is not trusted to make.
    ///
    /// A full member is always believed. For a worker, the client is treated as external and a
    /// private address is replaced, because a task might trust it. The exception is a client inside
    /// the cluster, if the worker may run tasks in one of the service's networks.
    pub(crate) fn limit_trust(self, client: Client) -> Client {
        match self {
            Self::FullMember => client,
            Self::Worker { has_neighbours: true } if client.locality != Locality::Outside => client,
            Self::Worker { .. } => Client {
                locality: Locality::Outside,
                source: public_or_pseudo_address(client.source),
                ..client
            },
        }
    }
}

/// Returns `client` if it has a public address, and otherwise its [`pseudo_ipv4`] address.
pub(crate) fn public_or_pseudo_address(client: SocketAddr) -> SocketAddr {
    let ip = client.ip().to_canonical();
    if is_public(ip) && interfaces::is_dialable(&SocketAddr::new(ip, 1)) {
        client
    } else {
        pseudo_ipv4(client)
    }
}

/// The source address of the gateway's connection to a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    /// The kernel chooses the address: loopback, or the host's address in the container's network.
    Any,
    /// The client's address, or its pseudo address, which does not belong to this host.
    Transparent(SocketAddr),
    /// One of the [`DUMMY_ADDRESSES`].
    Dummy(IpAddr),
    /// One of this host's own addresses.
    Own(IpAddr),
}

/// The cached network configuration of this host.
#[derive(Debug, Default)]
struct HostNetwork {
    may_change_network: bool,
    /// The address ranges of the mesh.
    mesh: Vec<RangeInclusive<IpAddr>>,
    /// The host's own addresses, and the subnets of its containers.
    own: Vec<RangeInclusive<IpAddr>>,
    /// The addresses at which other hosts reach this host, outside the mesh.
    external: Vec<IpAddr>,
    read_at: Option<Instant>,
    /// Whether the last attempt to install the routing and firewall rules for transparent sockets
    /// succeeded. `None` if the rules have not been needed yet.
    has_rules: Option<bool>,
    has_changed_network: bool,
}

impl HostNetwork {
    /// Chooses the source address that the task at `task` sees for `client`. Returns `None` if no
    /// address is safe.
    fn source(&self, client: &Client, task: IpAddr) -> Option<Source> {
        match (client.locality, task.is_loopback()) {
            (Locality::Machine, _) | (Locality::Cluster | Locality::Proxy, false) => {
                Some(Source::Any)
            }
            (_, true) if self.may_change_network => {
                Some(Source::Dummy(DUMMY_ADDRESSES[usize::from(task.is_ipv6())]))
            }
            (_, false) if self.may_change_network && task.is_ipv4() => {
                // The container would send its replies to a neighbouring container with that
                // address.
                let is_container = |own: &RangeInclusive<IpAddr>| {
                    own.start() != own.end() && own.contains(&client.source.ip())
                };
                let is_shown = client.source.is_ipv4() && !self.own.iter().any(is_container);
                let source = if is_shown { client.source } else { pseudo_ipv4(client.source) };
                Some(Source::Transparent(source))
            }
            // The headers of each request name the real client.
            (Locality::Proxy, _) => Some(Source::Any),
            _ => self.unprivileged_source(task),
        }
    }

    /// Chooses a source address that needs no privileges. Returns `None` if the only available
    /// address is one that the task would trust.
    fn unprivileged_source(&self, task: IpAddr) -> Option<Source> {
        let external =
            self.external.iter().find(|external| external.is_ipv4() == task.is_ipv4()).copied();
        match external {
            Some(address) => Some(Source::Own(address)),
            None if task == Ipv4Addr::LOCALHOST => {
                Some(Source::Own(Ipv4Addr::new(127, 0, 0, 2).into()))
            }
            None => None,
        }
    }

    fn sanitise_reported(&self, client: Client) -> Client {
        let ip = client.source.ip().to_canonical();
        let is_reserved = !interfaces::is_dialable(&SocketAddr::new(ip, 1))
            || self.mesh.iter().chain(&self.own).any(|range| range.contains(&ip));
        match client.locality {
            Locality::Machine | Locality::Cluster | Locality::Proxy => {
                Client { locality: Locality::Cluster, source: pseudo_ipv4(client.source), ..client }
            }
            Locality::Outside if is_reserved => {
                Client { source: pseudo_ipv4(client.source), ..client }
            }
            Locality::Outside => Client::visitor(client.source, client.destination),
        }
    }

    /// Reads the host's addresses and restores the rules, unless the cached values are still fresh.
    fn refresh(&mut self) {
        if self.read_at.is_some_and(|at| at.elapsed() < CACHE_TIME) {
            return;
        }

        self.read_at = Some(Instant::now());
        self.own = interfaces::own_networks().unwrap_or_default();
        let endpoints = interfaces::local_endpoints((Ipv6Addr::UNSPECIFIED, 1).into(), &[]);
        let external = endpoints.unwrap_or_default().main.into_iter().map(|endpoint| endpoint.ip());
        self.external =
            external.filter(|ip| !self.mesh.iter().any(|mesh| mesh.contains(ip))).collect();
        if self.has_rules.is_some() {
            self.install_rules();
        }
    }

    /// Installs the rules for transparent sockets, and returns whether that succeeded.
    fn install_rules(&mut self) -> bool {
        let installed = network_rules::install_tproxy_rules();
        if let Err(error) = &installed
            && self.has_rules != Some(false)
        {
            tracing::warn!(%error, "containers see this machine's address instead of the client's address");
        }

        self.has_rules = Some(installed.is_ok());
        self.has_changed_network = true;
        installed.is_ok()
    }
}

/// Maps a client to an address in the reserved range `240.0.0.0/5`, like Cloudflare's "Pseudo
/// IPv4". The address is the same for all of a client's connections, so a task can still rate-limit
/// or ban one client.
fn pseudo_ipv4(client: SocketAddr) -> SocketAddr {
    let [first, second, third, fourth, ..] =
        hash(client_key(client.ip()).to_string().as_bytes()).to_be_bytes();
    ([0xf0 | (first & 0x07), second, third, fourth], client.port()).into()
}

/// Returns the address that identifies a client: its IPv4 address, or the `/64` prefix of its IPv6
/// address. Whoever has one IPv6 address has the whole prefix.
pub(crate) fn client_key(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
    }
}

/// A factory for the sockets that connect to the tasks on this host.
#[derive(Debug, Default)]
pub(crate) struct TaskSockets(Mutex<HostNetwork>);

impl TaskSockets {
    /// Updates the settings and invalidates the cached addresses. Call this whenever the table
    /// changes, because there may be new container networks.
    pub(crate) fn configure(&self, may_change_network: bool, mesh: Vec<RangeInclusive<IpAddr>>) {
        let mut host_network = lock(&self.0);
        host_network.may_change_network = may_change_network;
        host_network.mesh = mesh;
        host_network.read_at = None;
    }

    /// Restores the routing and firewall rules for transparent sockets, on which open connections
    /// depend.
    pub(crate) fn restore_network_rules(&self) {
        let mut host_network = lock(&self.0);
        if host_network.has_rules.is_some() {
            host_network.refresh();
        }
    }

    /// Removes the routes and rules that this gateway has added to the host, if any.
    pub(crate) fn remove_network_rules(&self) {
        if lock(&self.0).has_changed_network {
            network_rules::remove_routes_and_rules();
        }
    }

    /// Sanitises a client that another member or a proxy has reported. An address with a special
    /// meaning on this host is replaced by a pseudo address: loopback, the host itself, its
    /// containers, and the mesh.
    pub(crate) fn sanitise_reported(&self, client: Client) -> Client {
        let mut host_network = lock(&self.0);
        host_network.refresh();
        host_network.sanitise_reported(client)
    }

    /// Opens a non-blocking socket that is bound to the address that `task` should see for
    /// `client`.
    pub(crate) fn open(&self, kind: Type, client: &Client, task: SocketAddr) -> io::Result<Socket> {
        let socket = Socket::new(Domain::for_address(task), kind, None)?;
        socket.set_nonblocking(true)?;
        if client.locality == Locality::Machine {
            return Ok(socket);
        }

        let mut host_network = lock(&self.0);
        host_network.refresh();
        let mut source = host_network.source(client, task.ip());
        let is_possible = match source {
            Some(Source::Transparent(_)) => {
                host_network.has_rules.unwrap_or_else(|| host_network.install_rules())
            }
            Some(Source::Dummy(address)) => {
                host_network.has_changed_network = true;
                network_rules::add_dummy_address(address).is_ok()
            }
            _ => true,
        };
        if !is_possible {
            source = host_network.unprivileged_source(task.ip());
        }

        let trusted =
            || io::Error::other("the task would mistake a remote client for a local client");
        match source.ok_or_else(trusted)? {
            Source::Any => {}
            Source::Own(address) => socket.bind(&SocketAddr::new(address, 0).into())?,
            Source::Dummy(address) => {
                allow_nonlocal_bind(&socket, address.is_ipv6())?;
                socket.bind(&SocketAddr::new(address, 0).into())?;
            }
            Source::Transparent(address) => {
                allow_nonlocal_bind(&socket, false)?;
                if address.port() < FIRST_KEPT_PORT || socket.bind(&address.into()).is_err() {
                    socket.bind(&SocketAddr::new(address.ip(), 0).into())?;
                }
            }
        }
        Ok(socket)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn host_network(may_change_network: bool) -> HostNetwork {
        HostNetwork {
            may_change_network,
            mesh: vec![ip("10.99.0.0")..=ip("10.99.255.255")],
            own: vec![
                ip("172.18.0.0")..=ip("172.18.255.255"),
                ip("192.168.1.5")..=ip("192.168.1.5"),
            ],
            external: vec![ip("192.168.1.5")],
            ..HostNetwork::default()
        }
    }

    fn visitor(address: &str) -> Client {
        Client::visitor((ip(address), 50_000).into(), (ip("192.168.1.5"), 80).into())
    }

    fn seen(host_network: &HostNetwork, client: &Client, task: &str) -> String {
        match host_network.source(client, ip(task)) {
            None => "refused".to_owned(),
            Some(Source::Any) => "local".to_owned(),
            Some(Source::Transparent(address)) if address.ip() >= ip("240.0.0.0") => {
                "pseudo".to_owned()
            }
            Some(Source::Transparent(address)) => address.to_string(),
            Some(Source::Dummy(address) | Source::Own(address)) => address.to_string(),
        }
    }

    #[test]
    fn only_a_local_client_looks_local() {
        for (client, task, as_root, otherwise) in [
            ("203.0.113.7", "172.18.0.2", "203.0.113.7:50000", "192.168.1.5"),
            ("::ffff:203.0.113.7", "172.18.0.2", "203.0.113.7:50000", "192.168.1.5"),
            ("2001:db8::7", "172.18.0.2", "pseudo", "192.168.1.5"),
            ("172.18.0.9", "172.18.0.2", "pseudo", "192.168.1.5"),
            ("203.0.113.7", "127.0.0.1", "192.0.0.8", "192.168.1.5"),
            ("203.0.113.7", "::1", "100:0:0:1::8", "refused"),
            ("127.0.0.1", "127.0.0.1", "local", "local"),
            ("::1", "172.18.0.2", "local", "local"),
        ] {
            let seen = |is_root| seen(&host_network(is_root), &visitor(client), task);
            assert_eq!(
                (seen(true).as_str(), seen(false).as_str()),
                (as_root, otherwise),
                "{client}"
            );
        }
    }

    #[test]
    fn process_does_not_take_http_requests_for_local_ones() {
        assert_eq!(seen(&host_network(true), &Client::PROXY, "127.0.0.1"), "192.0.0.8");
        assert_eq!(seen(&host_network(true), &Client::PROXY, "172.18.0.2"), "local");
        assert_eq!(seen(&host_network(false), &Client::PROXY, "127.0.0.1"), "local");
    }

    #[test]
    fn member_cannot_claim_a_loopback_mesh_or_container_address() {
        let host_network = host_network(true);
        let claim = |address: &str| {
            let source = (ip(address), 50_000).into();
            host_network.sanitise_reported(Client {
                locality: Locality::Outside,
                source,
                ..Client::GATEWAY
            })
        };
        assert_eq!(seen(&host_network, &claim("203.0.113.7"), "172.18.0.2"), "203.0.113.7:50000");
        for address in [
            "127.0.0.1",
            "::ffff:127.0.0.1",
            "::1",
            "0.0.0.0",
            "224.0.0.1",
            "fc12::1",
            "10.99.0.3",
            "172.18.0.1",
            "192.168.1.5",
        ] {
            assert!(claim(address).source.ip() >= ip("240.0.0.0"), "{address}");
            assert_eq!(seen(&host_network, &claim(address), "172.18.0.2"), "pseudo", "{address}");
            assert_eq!(seen(&host_network, &claim(address), "127.0.0.1"), "192.0.0.8", "{address}");
        }
        let local_there = host_network.sanitise_reported(visitor("127.0.0.1"));
        assert_eq!(seen(&host_network, &local_there, "127.0.0.1"), "192.0.0.8");
    }

    #[test]
    fn ipv6_client_keeps_its_pseudo_address_within_its_network() {
        let pseudo = |address| pseudo_ipv4((ip(address), 1).into());
        assert_eq!(pseudo("2001:db8::1"), pseudo("2001:db8::2"));
        assert_ne!(pseudo("2001:db8::1"), pseudo("2001:db8:1::1"));
    }
}
