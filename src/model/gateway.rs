//! The gateway: what it publishes, and the messages of its control socket.
//!
//! Each member of a computer hands in its own part, and the gateway merges them. So members that share a
//! computer share a published port as well.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use zeroize::Zeroize;

use crate::exposure::Access;
use crate::hash_key::HashKey;
use crate::identity::NodeId;
use crate::route_options::{AddressRange, RouteOptions};
use crate::service::is_default;

/// Version of the control messages and of the table on disk.
pub const GATEWAY_VERSION: u32 = 1;

/// Longest control message in bytes.
pub const GATEWAY_MESSAGE_MAX: usize = 4 * 1024 * 1024;

/// Limit of listeners in a part, of routes in a listener and of backends in a route.
pub const GATEWAY_ENTRIES_MAX: usize = 4096;

/// How long open requests and connections may go on after their task was replaced or their port was closed.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// What one member publishes on its computer.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct GatewayPart {
    /// The member's cluster. Only members of one cluster share a service's backends or an `any` port.
    pub cluster: String,
    /// An empty list takes back everything.
    #[serde(default)]
    pub listeners: Vec<Listener>,
    /// Members that have died. Everything that is open to them ends.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub dead: BTreeSet<NodeId>,
    /// Clients of its listeners that may say whom they forward for, besides those on loopback.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub trusted_proxies: Vec<AddressRange>,
    /// The ports on which connections of `trusted_proxies` begin with a header of the PROXY protocol.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub proxy_protocol_ports: Vec<u16>,
    #[serde(default)]
    pub machine: GatewayMachine,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub containers: Vec<ContainerNames>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub workers: BTreeMap<NodeId, WorkerAccess>,
}

/// What the gateway of a worker may ask this one for.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct WorkerAccess {
    /// Its mesh addresses, from which nobody else can send.
    pub addresses: BTreeSet<IpAddr>,
    /// `APP/SERVICE` of all that share a network with its tasks. It reaches every port of these.
    pub services: BTreeSet<String>,
    /// The [`service_port`] behind each port that it publishes.
    pub ports: BTreeSet<String>,
}

impl WorkerAccess {
    /// `port` is a [`service_port`], perhaps with `/` and more after it.
    pub fn is_neighbour(&self, port: &str) -> bool {
        port.split_once(':').is_some_and(|(service, _)| self.services.contains(service))
    }

    pub fn reaches(&self, port: &str) -> bool {
        self.is_neighbour(port)
            || self.ports.contains(port)
            || port.rsplit_once('/').is_some_and(|(whole, _)| self.ports.contains(whole))
    }
}

/// The services that a running container finds when it asks Docker's name server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerNames {
    /// The file of its network namespace.
    pub namespace: PathBuf,
    pub addresses: BTreeMap<String, Ipv4Addr>,
}

/// What the gateway must know about its member's network.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct GatewayMachine {
    /// The member's addresses on the mesh's interface. Without any, it reaches others through streams.
    pub mesh_addresses: Vec<IpAddr>,
    /// Where the IPv4 addresses of all members are.
    pub mesh_ranges: Vec<RangeInclusive<IpAddr>>,
    /// Whether the gateway may add routes and firewall rules, to show tasks their clients' addresses.
    pub may_change_network: bool,
}

/// In place of a port: the one that the client has asked for.
pub const EVERY_PORT: u16 = 0;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listener {
    /// Unique in its part, such as `shop/web:80`. Answers name it.
    pub name: String,
    /// `::` stands for all addresses, also those of IPv4; `0.0.0.0` for all of IPv4.
    pub address: IpAddr,
    /// None: any free port. The answer says which. The listener keeps it as long as it has this name. In a
    /// network of containers, None stands for every port.
    #[serde(default)]
    pub port: Option<u16>,
    pub protocol: Protocol,
    /// For `tcp` and `udp`: exactly one, for every host and path.
    pub routes: Vec<Route>,
    /// Whether it is for other members' gateways, which ask for it by its name. It has no socket, and nothing
    /// waits for a task there: the caller knows other members.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_internal: bool,
    /// The containers' network in which it listens, instead of the machine's networks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<ContainerNetwork>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Protocol {
    /// Passes on connections as they are.
    Tcp,
    /// Passes on datagrams; those from one source go to one backend.
    Udp,
    /// HTTP/1.1, HTTP/2, and protocols that begin as HTTP/1.1, such as `websocket`.
    Http,
    /// The same over TLS, with the certificates of [`GatewayTls`].
    Https,
}

impl Protocol {
    pub fn has_routes(self) -> bool {
        matches!(self, Self::Http | Self::Https)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// A host name, or `*.example.com` for all names directly below it. None: every host without a route.
    #[serde(default)]
    pub host: Option<String>,
    /// The beginning of the path: `/api` covers `/api` and `/api/x`, not `/apis`. The longest wins.
    #[serde(default = "root_path")]
    pub path: String,
    /// The service, such as `shop/web`.
    pub service: String,
    /// Its tasks. While none is ready, requests wait for some seconds.
    #[serde(default)]
    pub backends: Vec<Backend>,
    /// Requests with its key go to its replicas, and to `backends` only if none of those takes them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hashing: Option<Hashing>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub options: RouteOptions,
    #[serde(default, skip_serializing_if = "Access::is_unlimited")]
    pub access: Access,
}

/// `balance: hash`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hashing {
    pub key: HashKey,
    pub replicas: Vec<Replica>,
}

/// What owns keys: a task, and those that take its place later.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    /// It alone decides which keys these are, and is the same on all members.
    pub name: String,
    pub node: NodeId,
    /// It leads to no other replica.
    pub backend: Backend,
}

fn root_path() -> String {
    "/".to_owned()
}

/// A task that answers, or all ready tasks of another member.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Backend {
    /// The task's id, or the member's.
    pub task: String,
    pub address: BackendAddress,
    #[serde(default)]
    pub state: BackendState,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(untagged)]
pub enum BackendAddress {
    /// A task of this computer. Its port may be [`EVERY_PORT`].
    Task(SocketAddr),
    /// The same if each connection must begin with a header of the PROXY protocol.
    Proxied { proxied: SocketAddr },
    /// The gateway of another member, which knows its ready tasks.
    Member(MemberPort),
}

/// A service port of another member.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MemberPort {
    pub node: NodeId,
    /// See [`service_port`].
    pub port: String,
    /// The API's socket of an agent on this computer, which opens a stream to the member.
    pub agent: PathBuf,
}

impl From<SocketAddr> for BackendAddress {
    fn from(address: SocketAddr) -> Self {
        Self::Task(address)
    }
}

impl fmt::Display for BackendAddress {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Task(address) | Self::Proxied { proxied: address } => address.fmt(formatter),
            Self::Member(MemberPort { node, port, .. }) => {
                write!(formatter, "{port} of {}", node.short())
            }
        }
    }
}

/// The name of a service's port, such as `shop/web:8000/http`. It is the same on all members.
pub fn service_port(app: &str, service: &str, port: u16, protocol: Protocol) -> String {
    let protocol = match protocol {
        Protocol::Tcp => "tcp",
        Protocol::Udp => "udp",
        // Encryption ends at the gateway that visitors reach.
        Protocol::Http | Protocol::Https => "http",
    };
    format!("{app}/{service}:{port}/{protocol}")
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackendState {
    #[default]
    Ready,
    /// It finishes the open ones and gets no others. A backend that is taken out of the table drains as well.
    Draining,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct GatewayMessage<T> {
    /// [`GATEWAY_VERSION`] of the sender.
    pub version: u32,
    /// A [`GatewayRequest`] or [`GatewayAnswer`].
    pub message: T,
}

impl<T> GatewayMessage<T> {
    pub fn new(message: T) -> Self {
        Self { version: GATEWAY_VERSION, message }
    }
}

/// What the gateway is asked on its control socket: a line of JSON, answered by another.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GatewayRequest {
    /// Replaces the part of this owner. The answer `held` comes when the change holds: from then on no
    /// backend that drains gets a new request.
    Put {
        /// The member's id.
        owner: String,
        part: GatewayPart,
    },
    /// Replaces what this owner knows about TLS. The answer `held` says what became of the ports 80 and 443.
    PutTls {
        /// The member's id.
        owner: String,
        tls: GatewayTls,
    },
    Status,
    /// No answer follows: from here on, the gateway of another member talks on this connection.
    Peer {
        /// The id of the member whose tasks it wants.
        owner: String,
        /// Set if that member is a worker.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        worker: Option<NodeId>,
    },
    /// Asks for the list of listening sockets. Only a newer gateway does so, and the next two as well.
    TakeOver,
    /// Asks for the sockets themselves, one with each byte. No line follows.
    Sockets,
    /// The newer gateway accepts connections: the older one stops that, and finishes its own.
    Leave,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GatewayAnswer {
    /// The part holds, but for the listeners that have an error. Those are tried again every few seconds.
    Held {
        /// One for each listener of the part.
        listeners: Vec<ListenerReport>,
    },
    Status(GatewayStatus),
    /// The sockets that `sockets` will bring, in this order.
    HandOver {
        sockets: Vec<HandedSocket>,
        /// What each owner knows about TLS. It is on no disk.
        #[serde(default)]
        tls: Vec<(String, GatewayTls)>,
    },
    /// A newer gateway answers on the control socket: connect again.
    Moved,
    /// Nothing changed.
    Refused {
        /// For a person.
        why: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListenerReport {
    /// The listener's name in its owner's part.
    pub name: String,
    /// Where it listens, with the port that was chosen. None if it does not.
    pub address: Option<SocketAddr>,
    /// Why it does not listen, or why it ignores one of its routes.
    pub error: Option<ListenerError>,
}

#[derive(
    Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, thiserror::Error,
)]
#[serde(rename_all = "snake_case")]
pub enum ListenerError {
    /// Another program listens there.
    #[error("port {port} is taken{}", by.as_deref().map(|by| format!(" by {by}")).unwrap_or_default())]
    Taken {
        port: u16,
        /// The program, if it could be found out.
        by: Option<String>,
    },
    /// Another service has the same address, host and path.
    #[error("{address} already leads to {service} of cluster {cluster}")]
    Conflict { address: String, service: String, cluster: String },
    /// The gateway is not root, and the port is below 1024.
    #[error("cannot listen on {address}: permission denied")]
    Denied { address: String },
    #[error("cannot listen on {address}: {why}")]
    Failed { address: String, why: String },
}

#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct GatewayStatus {
    pub build: String,
    /// Tells builds of one version apart.
    #[serde(default)]
    pub build_id: String,
    pub pid: u32,
    /// It has not been able to give root up.
    #[serde(default)]
    pub is_root: bool,
    /// Every backend that is in the table or still has something open.
    pub backends: Vec<BackendCounts>,
    /// Every route of the table.
    pub routes: Vec<RouteTotals>,
}

impl GatewayStatus {
    /// What is open to a task: 0 means that it can be stopped.
    pub fn open(&self, task: &str) -> u64 {
        let of_task = self.backends.iter().filter(|backend| backend.task == task);
        of_task.map(|backend| backend.requests + backend.connections).sum()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendCounts {
    /// The task's id, or the member's.
    pub task: String,
    pub address: BackendAddress,
    /// HTTP requests whose answer is not complete.
    pub requests: u64,
    /// TCP connections, also those that began as HTTP, and UDP sources.
    pub connections: u64,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RouteTotals {
    pub cluster: String,
    pub service: String,
    /// Where the gateway listens.
    pub listener: SocketAddr,
    pub host: Option<String>,
    /// The beginning of the path.
    pub path: String,
    /// HTTP requests, TCP connections or UDP sources.
    pub requests: u64,
    /// Those that the gateway could not pass on, and answers with status 500 to 599.
    pub errors: u64,
    /// Sum of the times until the answer began, in seconds.
    pub seconds: f64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandedSocket {
    pub address: SocketAddr,
    pub is_udp: bool,
}

pub const HTTP_PORT: u16 = 80;
pub const HTTPS_PORT: u16 = 443;

/// Where ACME looks for the answer to its challenge (RFC 8555, 8.3).
pub const ACME_CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";

/// What one member knows about TLS. The gateway keeps the keys in memory only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GatewayTls {
    /// The port of each host that is published as `https`, as its visitors see it. Their requests to
    /// `http` are redirected there.
    pub hosts: BTreeMap<String, u16>,
    pub certificates: BTreeMap<String, TlsCertificate>,
    /// The thumbprint of the ACME account's key. With it, every gateway can answer every challenge for this
    /// account.
    pub acme_thumbprint: Option<String>,
    /// Where the gateway listens for what visitors send to port 80.
    pub http_port: u16,
    /// The same for port 443.
    pub https_port: u16,
}

impl Default for GatewayTls {
    fn default() -> Self {
        Self {
            hosts: BTreeMap::new(),
            certificates: BTreeMap::new(),
            acme_thumbprint: None,
            http_port: HTTP_PORT,
            https_port: HTTPS_PORT,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TlsCertificate {
    /// The certificate and those between it and its root, as PEM.
    pub chain: String,
    pub key: PrivateKeyPem,
}

/// A private key as PEM. Its text is in no log.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PrivateKeyPem(String);

impl PrivateKeyPem {
    pub fn new(pem: String) -> Self {
        Self(pem)
    }

    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for PrivateKeyPem {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("(private key)")
    }
}

impl Drop for PrivateKeyPem {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

/// Networks with longer prefixes have too few addresses to share.
const PREFIX_LENGTH_MAX: u32 = 27;

/// A network of containers on this machine. The upper half of its addresses belongs to the gateway.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ContainerNetwork {
    /// The machine's bridge, such as `br-0123456789ab`.
    pub bridge: String,
    /// The first address of the network.
    pub subnet: Ipv4Addr,
    /// How many bits of an address all have in common.
    pub prefix_length: u32,
}

impl ContainerNetwork {
    /// The network with this subnet, such as `172.18.0.0/16`. None if it cannot be shared.
    pub fn new(bridge: &str, subnet: &str) -> Option<Self> {
        let (subnet, prefix_length) = subnet.split_once('/')?;
        let network = Self {
            bridge: bridge.to_owned(),
            subnet: subnet.parse().ok()?,
            prefix_length: prefix_length.parse().ok()?,
        };
        network.is_valid().then_some(network)
    }

    pub fn is_valid(&self) -> bool {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        (1..=15).contains(&self.bridge.len())
            && self.bridge.bytes().all(is_allowed)
            && (8..=PREFIX_LENGTH_MAX).contains(&self.prefix_length)
            && u32::from(self.subnet).trailing_zeros() >= 32 - self.prefix_length
    }

    /// The lower half, for containers: `172.18.0.0/17`.
    pub fn containers(&self) -> String {
        format!("{}/{}", self.subnet, self.prefix_length + 1)
    }

    /// The upper half, for the gateway: `172.18.128.0/17`.
    pub fn gateway(&self) -> String {
        format!("{}/{}", Ipv4Addr::from(self.middle()), self.prefix_length + 1)
    }

    /// The address with this number from 1, if the upper half has so many.
    pub fn address(&self, number: u32) -> Option<Ipv4Addr> {
        // The last is for broadcasts.
        let is_there = (1..self.half() - 1).contains(&number);
        is_there.then(|| Ipv4Addr::from(self.middle() + number))
    }

    fn half(&self) -> u32 {
        1 << (31 - self.prefix_length)
    }

    fn middle(&self) -> u32 {
        u32::from(self.subnet) | self.half()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upper_half_of_a_network_belongs_to_the_gateway() {
        let network = ContainerNetwork::new("br-0", "172.18.0.0/16").unwrap();
        assert_eq!(network.containers(), "172.18.0.0/17");
        assert_eq!(network.gateway(), "172.18.128.0/17");
        assert_eq!(network.address(1).unwrap().to_string(), "172.18.128.1");
        assert_eq!(network.address(32_766).unwrap().to_string(), "172.18.255.254");
        assert_eq!((network.address(0), network.address(32_767)), (None, None));
    }

    #[test]
    fn network_that_cannot_be_shared_is_refused() {
        for (bridge, subnet) in [
            ("br-0", "10.0.0.0/28"),
            ("br-0", "10.0.0.1/16"),
            ("br-0", "0.0.0.0/0"),
            ("br-0", "fd00::/64"),
            ("../x", "10.0.0.0/16"),
            ("", "10.0.0.0/16"),
        ] {
            assert_eq!(ContainerNetwork::new(bridge, subnet), None, "{bridge} {subnet}");
        }
    }
}
