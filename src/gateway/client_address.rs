//! Who has opened a connection, and which address the task sees.
//!
//! A container sees a visitor's own address, as under Docker: the gateway connects from it, with a
//! transparent socket. Where that cannot be done, the task must never take a visitor for a local client.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::sync::Mutex;
use std::time::Duration;

use raptor_mesh::interfaces;
use raptor_model::exposure::is_public;
use raptor_sys::os::allow_foreign_address;
use raptor_sys::sync::lock;
use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, Type};
use tokio::time::Instant;

use crate::hashing::hash;
use crate::network_rules::{self, DUMMY_ADDRESSES};

/// How long what was found out about the machine's network is used.
const VALIDITY: Duration = Duration::from_secs(1);

/// A lower port of a client is not kept: its socket would keep a server of this machine from starting.
const FIRST_KEPT_PORT: u16 = 32_768;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum Locality {
    /// A program of this machine, on its loopback.
    Machine,
    /// A container in a network of the service, or a program on the loopback of another member.
    Cluster,
    /// The gateway, with the HTTP requests of any clients.
    Proxy,
    Outside,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Client {
    pub(crate) locality: Locality,
    pub(crate) source: SocketAddr,
    /// What it has connected to.
    pub(crate) destination: SocketAddr,
}

impl Client {
    /// The gateway itself.
    pub(crate) const GATEWAY: Self = {
        let nowhere = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);
        Self { locality: Locality::Machine, source: nowhere, destination: nowhere }
    };

    pub(crate) const PROXY: Self = Self { locality: Locality::Proxy, ..Self::GATEWAY };

    /// A client of a published port.
    pub(crate) fn visitor(source: SocketAddr, destination: SocketAddr) -> Self {
        let [source, destination] =
            [source, destination].map(|it| SocketAddr::new(it.ip().to_canonical(), it.port()));
        let locality =
            if source.ip().is_loopback() { Locality::Machine } else { Locality::Outside };
        Self { locality, source, destination }
    }

    /// A container that has asked for a service by its name.
    pub(crate) fn container(source: SocketAddr, destination: SocketAddr) -> Self {
        Self { locality: Locality::Cluster, source, destination }
    }
}

/// The member whose gateway passes a client on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Caller {
    FullMember,
    Worker {
        /// Whether it may run tasks in a network of the service.
        has_neighbours: bool,
    },
}

impl Caller {
    /// A worker is not believed that a client is one that a task may trust: from a private network, or from
    /// the cluster unless its own tasks could be.
    pub(crate) fn believed(self, client: Client) -> Client {
        match self {
            Self::FullMember => client,
            Self::Worker { has_neighbours: true } if client.locality != Locality::Outside => client,
            Self::Worker { .. } => {
                Client { locality: Locality::Outside, source: as_public(client.source), ..client }
            }
        }
    }
}

/// The address itself if it is one of the internet, else one that stands for it.
pub(crate) fn as_public(client: SocketAddr) -> SocketAddr {
    let ip = client.ip().to_canonical();
    if is_public(ip) && interfaces::is_dialable(&SocketAddr::new(ip, 1)) {
        client
    } else {
        pseudo_ipv4(client)
    }
}

/// Where the gateway's socket for one client is bound.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    /// The system chooses: loopback, or the machine's address in the container's network.
    Any,
    /// An address that is not this machine's.
    Transparent(SocketAddr),
    Dummy(IpAddr),
    Own(IpAddr),
}

#[derive(Debug, Default)]
struct Machine {
    may_change_network: bool,
    /// The addresses of members.
    mesh: Vec<RangeInclusive<IpAddr>>,
    /// Its own addresses, and the networks of its containers.
    own: Vec<RangeInclusive<IpAddr>>,
    /// Its addresses at which others reach it.
    outer: Vec<IpAddr>,
    read_at: Option<Instant>,
    /// Whether the rules for transparent sockets were in force when `read_at` was set. None: not needed yet.
    has_rules: Option<bool>,
    has_changed_network: bool,
}

impl Machine {
    fn source(&self, client: &Client, task: IpAddr) -> Option<Source> {
        match (client.locality, task.is_loopback()) {
            (Locality::Machine, _) | (Locality::Cluster | Locality::Proxy, false) => {
                Some(Source::Any)
            }
            (_, true) if self.may_change_network => {
                Some(Source::Dummy(DUMMY_ADDRESSES[usize::from(task.is_ipv6())]))
            }
            (_, false) if self.may_change_network && task.is_ipv4() => {
                // The container would send its answers to a neighbour with that address.
                let is_container = |own: &RangeInclusive<IpAddr>| {
                    own.start() != own.end() && own.contains(&client.source.ip())
                };
                let is_shown = client.source.is_ipv4() && !self.own.iter().any(is_container);
                let source = if is_shown { client.source } else { pseudo_ipv4(client.source) };
                Some(Source::Transparent(source))
            }
            // Its headers name the client.
            (Locality::Proxy, _) => Some(Source::Any),
            _ => self.outer_source(task),
        }
    }

    /// What needs no rights. None: there is only an address that the task would trust.
    fn outer_source(&self, task: IpAddr) -> Option<Source> {
        let outer = self.outer.iter().find(|outer| outer.is_ipv4() == task.is_ipv4()).copied();
        let last_resort = (task == Ipv4Addr::LOCALHOST).then(|| Ipv4Addr::new(127, 0, 0, 2).into());
        outer.or(last_resort).map(Source::Own)
    }

    fn claimed(&self, client: Client) -> Client {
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

    fn refresh(&mut self) {
        if self.read_at.is_some_and(|at| at.elapsed() < VALIDITY) {
            return;
        }
        self.read_at = Some(Instant::now());
        self.own = interfaces::own_networks().unwrap_or_default();
        let endpoints = interfaces::local_endpoints((Ipv6Addr::UNSPECIFIED, 1).into(), &[]);
        let outer = endpoints.unwrap_or_default().main.into_iter().map(|it| it.ip());
        self.outer = outer.filter(|ip| !self.mesh.iter().any(|mesh| mesh.contains(ip))).collect();
        if self.has_rules.is_some() {
            self.set_rules();
        }
    }

    fn set_rules(&mut self) -> bool {
        let set = network_rules::catch_replies();
        if let (Err(error), true) = (&set, self.has_rules != Some(false)) {
            tracing::warn!(%error, "containers see this machine's address in place of their clients'");
        }
        (self.has_rules, self.has_changed_network) = (Some(set.is_ok()), true);
        set.is_ok()
    }
}

/// An address in the reserved range `240.0.0.0/5` that is the same for all of a client's connections, as
/// Cloudflare's "Pseudo IPv4". So a task can still limit or ban one client.
fn pseudo_ipv4(client: SocketAddr) -> SocketAddr {
    let [first, second, third, fourth, ..] =
        hash(client_key(client.ip()).to_string().as_bytes()).to_be_bytes();
    ([0xf0 | (first & 0x07), second, third, fourth], client.port()).into()
}

/// What counts as one client. Whoever has one IPv6 address has its whole `/64`.
pub(crate) fn client_key(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
    }
}

/// Makes the sockets that connect to the tasks of this computer.
#[derive(Debug, Default)]
pub(crate) struct TaskSockets(Mutex<Machine>);

impl TaskSockets {
    /// Call it whenever the table changes: there may be new networks of containers.
    pub(crate) fn configure(&self, may_change_network: bool, mesh: Vec<RangeInclusive<IpAddr>>) {
        let mut machine = lock(&self.0);
        (machine.may_change_network, machine.mesh, machine.read_at) =
            (may_change_network, mesh, None);
    }

    /// Restores the rules that open connections depend on.
    pub(crate) fn repair(&self) {
        let mut machine = lock(&self.0);
        if machine.has_rules.is_some() {
            machine.refresh();
        }
    }

    pub(crate) fn release(&self) {
        if lock(&self.0).has_changed_network {
            network_rules::release();
        }
    }

    /// The client that somebody else has named: another member, or a proxy. An address that means something
    /// special here is replaced: loopback, this machine, its containers, and the mesh.
    pub(crate) fn claimed(&self, client: Client) -> Client {
        let mut machine = lock(&self.0);
        machine.refresh();
        machine.claimed(client)
    }

    /// A socket that does not block, bound to the address that `task` shall see for `client`.
    pub(crate) fn open(&self, kind: Type, client: &Client, task: SocketAddr) -> io::Result<Socket> {
        let socket = Socket::new(Domain::for_address(task), kind, None)?;
        socket.set_nonblocking(true)?;
        if client.locality == Locality::Machine {
            return Ok(socket);
        }
        let mut machine = lock(&self.0);
        machine.refresh();
        let mut source = machine.source(client, task.ip());
        let is_possible = match source {
            Some(Source::Transparent(_)) => {
                machine.has_rules.unwrap_or_else(|| machine.set_rules())
            }
            Some(Source::Dummy(address)) => {
                machine.has_changed_network = true;
                network_rules::add_dummy_address(address).is_ok()
            }
            _ => true,
        };
        if !is_possible {
            source = machine.outer_source(task.ip());
        }
        let trusted = || io::Error::other("the task would take a visitor for a local client");
        match source.ok_or_else(trusted)? {
            Source::Any => {}
            Source::Own(address) => socket.bind(&SocketAddr::new(address, 0).into())?,
            Source::Dummy(address) => {
                allow_foreign_address(&socket, address.is_ipv6())?;
                socket.bind(&SocketAddr::new(address, 0).into())?;
            }
            Source::Transparent(address) => {
                allow_foreign_address(&socket, false)?;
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

    fn machine(may_change_network: bool) -> Machine {
        Machine {
            may_change_network,
            mesh: vec![ip("10.99.0.0")..=ip("10.99.255.255")],
            own: vec![
                ip("172.18.0.0")..=ip("172.18.255.255"),
                ip("192.168.1.5")..=ip("192.168.1.5"),
            ],
            outer: vec![ip("192.168.1.5")],
            ..Machine::default()
        }
    }

    fn visitor(address: &str) -> Client {
        Client::visitor((ip(address), 50_000).into(), (ip("192.168.1.5"), 80).into())
    }

    fn seen(machine: &Machine, client: &Client, task: &str) -> String {
        match machine.source(client, ip(task)) {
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
            let seen = |is_root| seen(&machine(is_root), &visitor(client), task);
            assert_eq!(
                (seen(true).as_str(), seen(false).as_str()),
                (as_root, otherwise),
                "{client}"
            );
        }
    }

    #[test]
    fn process_does_not_take_http_requests_for_local_ones() {
        assert_eq!(seen(&machine(true), &Client::PROXY, "127.0.0.1"), "192.0.0.8");
        assert_eq!(seen(&machine(true), &Client::PROXY, "172.18.0.2"), "local");
        assert_eq!(seen(&machine(false), &Client::PROXY, "127.0.0.1"), "local");
    }

    #[test]
    fn member_cannot_claim_a_loopback_mesh_or_container_address() {
        let machine = machine(true);
        let claim = |address: &str| {
            let source = (ip(address), 50_000).into();
            machine.claimed(Client { locality: Locality::Outside, source, ..Client::GATEWAY })
        };
        assert_eq!(seen(&machine, &claim("203.0.113.7"), "172.18.0.2"), "203.0.113.7:50000");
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
            assert_eq!(seen(&machine, &claim(address), "172.18.0.2"), "pseudo", "{address}");
            assert_eq!(seen(&machine, &claim(address), "127.0.0.1"), "192.0.0.8", "{address}");
        }
        let local_there = machine.claimed(visitor("127.0.0.1"));
        assert_eq!(seen(&machine, &local_there, "127.0.0.1"), "192.0.0.8");
    }

    #[test]
    fn ipv6_client_keeps_its_pseudo_address_within_its_network() {
        let pseudo = |address| pseudo_ipv4((ip(address), 1).into());
        assert_eq!(pseudo("2001:db8::1"), pseudo("2001:db8::2"));
        assert_ne!(pseudo("2001:db8::1"), pseudo("2001:db8:1::1"));
    }
}
