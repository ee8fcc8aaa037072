//! The routing table of the gateway, and the messages of its control socket.
//!
//! The gateway is the reverse proxy that opens the published ports of a host. Each member on the
//! host submits its own part of the table, and the gateway merges the parts. Members that share a
//! host can therefore share a published port.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use zeroize::Zeroize;

use crate::exposure::RouteAccess;
use crate::hash_key::HashKey;
use crate::identity::NodeId;
use crate::route_options::{AddressRange, RouteOptions};
use crate::service::is_default;
use crate::time::Timestamp;

/// The format version of the control messages and of the routing table on disk.
pub const GATEWAY_VERSION: u32 = 1;

/// The maximum size of a control message, in bytes.
pub const GATEWAY_MESSAGE_MAX: usize = 4 * 1024 * 1024;

/// The maximum number of listeners in a part, of routes in a listener, and of backends in a route.
pub const GATEWAY_ENTRIES_MAX: usize = 4096;

/// How long open requests and connections may continue after their task was replaced or their port
/// was closed.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The part of the gateway's routing table that one member contributes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RoutingTablePart {
    /// The member's cluster. Only members of one cluster share a service's backends, or a free port
    /// that the gateway has picked for a listener.
    pub cluster: String,
    /// The ports that the member publishes. An empty list withdraws all of them.
    #[serde(default)]
    pub listeners: Vec<Listener>,
    /// The members that have died. The gateway closes all requests and connections to them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub dead: BTreeSet<NodeId>,
    /// The proxies that are trusted to report the original client address.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub trusted_proxies: Vec<AddressRange>,
    /// The ports on which connections of `trusted_proxies` begin with a header of the PROXY
    /// protocol.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub proxy_protocol_ports: Vec<u16>,
    /// The member's mesh addresses, and the gateway's permission to change the network.
    #[serde(default)]
    pub machine: GatewayNetwork,
    /// The DNS names to serve to each running container of the member.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub containers: Vec<ResolvableServiceNames>,
    /// The services that each worker may reach through this gateway.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub workers: BTreeMap<NodeId, WorkerAccess>,
    /// The evictions and the owners of data that the member knows of.
    #[serde(default, skip_serializing_if = "is_default")]
    pub ownership: Ownership,
}

/// The facts from which the gateway decides that a backend is *superseded*: its member has been
/// evicted, or its data has a new owner. A superseded backend gets no traffic, even on connections
/// that are already open.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Ownership {
    /// The members that have been evicted from the cluster.
    pub evicted: BTreeSet<NodeId>,
    /// The current owner of each volume, by `APP/KEY`. `KEY` is a key of
    /// [`crate::AppRecord::owners`].
    pub volumes: BTreeMap<String, VolumeOwner>,
    /// The volumes that each of the member's own tasks mounts, by task id. The values are keys of
    /// [`Self::volumes`].
    pub task_volumes: BTreeMap<String, BTreeSet<String>>,
    /// The members that have lost the data of a service to another member, by `APP/SERVICE`.
    pub former_owners: BTreeMap<String, BTreeSet<NodeId>>,
}

/// One member's knowledge of who owns a volume. The fields are compared in order, and the greater
/// value is the newer knowledge, as in [`crate::volume_history::VolumeHistory::current`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct VolumeOwner {
    /// When the app was first deployed. The epochs of a later app with the same name may start
    /// again.
    pub app_created_at: Option<Timestamp>,
    /// The [epoch](crate::volume_history::Generation::epoch) of the current ownership period.
    pub epoch: u64,
    /// The [id](crate::volume_history::Generation::id) of the current ownership period.
    pub generation: String,
    /// The member that has the current data.
    pub member: NodeId,
}

/// The services and ports that a worker's gateway may reach through this gateway.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct WorkerAccess {
    /// The worker's mesh addresses, which no other machine can use as a source address.
    pub addresses: BTreeSet<IpAddr>,
    /// The services, as `APP/SERVICE`, that share a network with the worker's tasks. The worker may
    /// reach all their ports.
    pub services: BTreeSet<String>,
    /// The service ports to which the worker's published ports lead, each as a
    /// [`service_port_name`].
    pub ports: BTreeSet<String>,
}

impl WorkerAccess {
    /// Returns whether `port` belongs to a service that shares a network with the worker's tasks.
    /// `port` is a [`service_port_name`], optionally followed by `/` and a suffix.
    pub fn shares_network_with(&self, port: &str) -> bool {
        port.split_once(':').is_some_and(|(service, _)| self.services.contains(service))
    }

    /// Returns whether the worker may connect to `port`, because it shares a network with the
    /// service or publishes the port.
    pub fn may_connect_to(&self, port: &str) -> bool {
        self.shares_network_with(port)
            || self.ports.contains(port)
            || port.rsplit_once('/').is_some_and(|(whole, _)| self.ports.contains(whole))
    }
}

/// The service names that one running container can resolve through Docker's DNS server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResolvableServiceNames {
    /// The path of the container's network namespace file.
    pub namespace: PathBuf,
    /// The address to which each service name resolves.
    pub addresses: BTreeMap<String, Ipv4Addr>,
}

/// The network settings of a member that the gateway needs.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct GatewayNetwork {
    /// The member's addresses on the mesh's network interface. If there are none, the gateway
    /// reaches other members through byte streams that the agent opens.
    pub mesh_addresses: Vec<IpAddr>,
    /// The address ranges that contain the IPv4 mesh addresses of all members.
    pub mesh_ranges: Vec<RangeInclusive<IpAddr>>,
    /// Whether the gateway may add routes and firewall rules, so that tasks see the real addresses
    /// of their clients.
    pub may_change_network: bool,
}

/// A wildcard for a backend's port: the gateway uses the same port that the client connected to.
pub const SAME_PORT_AS_CLIENT: u16 = 0;

/// An address and port on which the gateway accepts traffic, with the routes for that traffic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listener {
    /// A name that is unique within the [`RoutingTablePart`], such as `shop/web:80`. Responses
    /// refer to the listener by this name.
    pub name: String,
    /// The IP address to listen on. `::` means all IPv6 and IPv4 addresses, and `0.0.0.0` means all
    /// IPv4 addresses.
    pub address: IpAddr,
    /// The port to listen on. With `None`, the gateway picks a free port, reports it, and keeps it
    /// for as long as the listener has this name. In a container network, `None` means every port.
    #[serde(default)]
    pub port: Option<u16>,
    /// The protocol that clients use.
    pub protocol: Protocol,
    /// The routes for incoming traffic. A TCP or UDP listener has exactly one route.
    pub routes: Vec<Route>,
    /// Whether the listener serves only the gateways of other members, which ask for it by name. An
    /// internal listener has no socket. It does not wait for a task to become ready, because the
    /// caller can try other members.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_internal: bool,
    /// The container network to listen in. `None` means the host's own networks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<ContainerNetwork>,
}

/// The protocol that a [`Listener`] serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Protocol {
    /// TCP connections, which are forwarded unchanged.
    Tcp,
    /// UDP datagrams. All datagrams from one source go to the same backend.
    Udp,
    /// HTTP/1.1, HTTP/2, and protocols that begin as HTTP/1.1, such as `websocket`.
    Http,
    /// HTTP over TLS, with the certificates of [`GatewayTls`].
    Https,
}

impl Protocol {
    /// Returns whether requests can be routed by host name and path, which is true for HTTP and
    /// HTTPS.
    pub fn has_routes(self) -> bool {
        matches!(self, Self::Http | Self::Https)
    }
}

/// A rule that sends the traffic for one host name and path prefix to a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// The host name to match. `*.example.com` matches all names directly below `example.com`, and
    /// `None` matches every host that has no other route.
    #[serde(default)]
    pub host: Option<String>,
    /// The path prefix to match: `/api` matches `/api` and `/api/x`, but not `/apis`. The longest
    /// prefix wins.
    #[serde(default = "root_path")]
    pub path: String,
    /// The service that receives the traffic, such as `shop/web`.
    pub service: String,
    /// The tasks or members to forward to. While no backend is ready, requests wait for a few
    /// seconds.
    #[serde(default)]
    pub backends: Vec<Backend>,
    /// The settings for hash-based load balancing. A request with the hash key goes to one of these
    /// replicas, and falls back to `backends` only if no replica accepts it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hashing: Option<HashBalancing>,
    /// The redirects, authentication and path rewriting to apply to HTTP requests.
    #[serde(default, skip_serializing_if = "is_default")]
    pub options: RouteOptions,
    /// The restrictions that other routes put on the same port of the service. A request for one
    /// of their paths must satisfy them too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub protected_paths: Vec<ProtectedPath>,
    /// The clients that may use the route.
    #[serde(default, skip_serializing_if = "RouteAccess::is_unlimited")]
    pub access: RouteAccess,
}

/// A part of a task's paths that needs a password or an allowed address, whichever route leads
/// there.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ProtectedPath {
    /// The path prefix as the task receives it, which is after `strip_prefix`.
    pub path: String,
    /// The options of the route that protects the path. Only the restrictions apply.
    pub options: RouteOptions,
}

/// The settings of `balance: hash`, which sends requests with the same key to the same replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HashBalancing {
    /// The part of a request that is hashed.
    pub key: HashKey,
    /// The replicas among which the keys are distributed.
    pub replicas: Vec<HashReplica>,
}

/// A target of hash-based load balancing: a task, and the tasks that later replace it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HashReplica {
    /// The name that alone decides which keys the replica gets. It is the same on all members.
    pub name: String,
    /// The member that runs the replica.
    pub node: NodeId,
    /// The backend that leads to this replica and to no other.
    pub backend: Backend,
}

fn root_path() -> String {
    "/".to_owned()
}

/// A destination for traffic: one local task, or all ready tasks of another member.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Backend {
    /// The id of the task, or the id of the member if the backend is another member.
    pub task: String,
    /// The address to which the gateway connects.
    pub address: BackendAddress,
    /// Whether the backend accepts new traffic or is draining.
    #[serde(default)]
    pub state: BackendState,
}

/// The address of a [`Backend`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(untagged)]
pub enum BackendAddress {
    /// A task on this host. The port may be [`SAME_PORT_AS_CLIENT`].
    Task(SocketAddr),
    /// A task on this host that expects each connection to begin with a PROXY protocol header.
    Proxied {
        /// The address of the task.
        proxied: SocketAddr,
    },
    /// The gateway of another member, which knows its ready tasks.
    Member(MemberPort),
}

/// A service port of another member.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MemberPort {
    /// The member that runs the service's tasks.
    pub node: NodeId,
    /// The name of the port, as [`service_port_name`] formats it.
    pub port: String,
    /// The API socket of an agent on this host, through which the gateway opens a stream to the
    /// member.
    pub agent: PathBuf,
}

impl MemberPort {
    /// Returns the service that the port belongs to, as `APP/SERVICE`.
    pub fn service(&self) -> &str {
        self.port.split_once(':').map_or(&self.port, |(service, _)| service)
    }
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

/// Returns the name of a service's port, such as `shop/web:8000/http`. The name is the same on all
/// members.
pub fn service_port_name(app: &str, service: &str, port: u16, protocol: Protocol) -> String {
    let protocol = match protocol {
        Protocol::Tcp => "tcp",
        Protocol::Udp => "udp",
        // TLS terminates at the gateway that the client connects to.
        Protocol::Http | Protocol::Https => "http",
    };
    format!("{app}/{service}:{port}/{protocol}")
}

/// Whether a [`Backend`] receives new traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackendState {
    /// The backend receives new requests and connections.
    #[default]
    Ready,
    /// The backend finishes its open requests and connections, but gets no new ones. A backend that
    /// is removed from the table drains too.
    Draining,
}

/// The versioned envelope around every message on the gateway's control socket.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct GatewayMessage<T> {
    /// The sender's [`GATEWAY_VERSION`].
    pub version: u32,
    /// A [`GatewayRequest`] or [`GatewayResponse`].
    pub message: T,
}

impl<T> GatewayMessage<T> {
    /// Wraps `message` with the current [`GATEWAY_VERSION`].
    pub fn new(message: T) -> Self {
        Self { version: GATEWAY_VERSION, message }
    }
}

/// A request on the gateway's control socket. Each request and each response is one line of JSON.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GatewayRequest {
    /// Replaces one member's part of the routing table. The gateway responds with
    /// [`GatewayResponse::Held`] once the change is in effect. From then on, no draining backend
    /// gets a new request.
    Put {
        /// The id of the member that submits the part.
        owner: String,
        /// The member's new listeners and settings.
        part: Box<RoutingTablePart>,
    },
    /// Replaces one member's TLS settings. The response [`GatewayResponse::Held`] reports the state
    /// of ports 80 and 443.
    PutTls {
        /// The id of the member that submits the settings.
        owner: String,
        /// The member's certificates and HTTPS hosts.
        tls: GatewayTls,
    },
    /// Asks for the gateway's version and traffic counters.
    Status,
    /// Turns this connection into a tunnel from the gateway of another member. There is no
    /// response.
    Peer {
        /// The id of the local member whose tasks the other gateway wants to reach.
        owner: String,
        /// The id of the calling member if it is a worker, whose access is restricted.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        worker: Option<NodeId>,
    },
    /// Starts a handover, in which a newer gateway process takes over the listening sockets of the
    /// running gateway. This request asks for the list of those sockets.
    StartHandover,
    /// The name of [`Self::StartHandover`] for the gateways of member states 1 and 2, whose ports
    /// must stay open during an upgrade.
    TakeOver,
    /// Continues a handover: asks for the file descriptors of the sockets, each sent with one byte.
    /// No JSON response follows.
    Sockets,
    /// Finishes a handover: the newer gateway accepts connections now, so the older gateway stops
    /// accepting and drains.
    Leave,
}

/// The gateway's response to a [`GatewayRequest`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GatewayResponse {
    /// The change is in effect, except for the listeners with an error. The gateway retries those
    /// every few seconds.
    Held {
        /// The state of each listener of the submitted part.
        listeners: Vec<ListenerReport>,
    },
    /// The response to [`GatewayRequest::Status`].
    Status(GatewayStatus),
    /// The response to [`GatewayRequest::StartHandover`].
    HandOver {
        /// The sockets that [`GatewayRequest::Sockets`] will transfer, in this order.
        sockets: Vec<HandedSocket>,
        /// The TLS settings of each member, with the member's id. The old gateway must send them to
        /// the new gateway, because they are never written to disk.
        #[serde(default)]
        tls: Vec<(String, GatewayTls)>,
    },
    /// A newer gateway has taken over the control socket. The client must reconnect.
    Moved,
    /// The gateway has rejected the request, and has changed nothing.
    Refused {
        /// The reason, as a message for users.
        why: String,
    },
}

/// The result of opening one [`Listener`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ListenerReport {
    /// The [`Listener::name`] that this report is about.
    pub name: String,
    /// The bound address, including the port that the gateway picked. `None` if the listener is not
    /// open.
    pub address: Option<SocketAddr>,
    /// Why the listener is not open, or why the gateway ignores one of its routes.
    pub error: Option<ListenerError>,
    /// Whether the URL of the listener's route leads to a gateway. The agent fills this in.
    #[serde(default, skip_serializing_if = "is_default")]
    pub url_check: UrlCheck,
    /// True until the first check of the URL has finished.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_check_pending: bool,
    /// True if the URL is unchecked because a web server on this host asks for a login.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_behind_login: bool,
    /// Where the host name of the URL leads.
    #[serde(default, skip_serializing_if = "is_default")]
    pub name_target: NameTarget,
}

/// The header of an `OPTIONS` request that asks whether a URL leads to a gateway. A gateway responds
/// with the same header, whose value is the request's `SCHEME://HOST` as the gateway has received it.
pub const PROBE_HEADER: &str = "raptor-probe";

/// The header of the response to a probe that has the request's path, as the gateway has received it.
pub const PROBE_PATH_HEADER: &str = "raptor-probe-path";

/// The addresses that a route's host name resolves to, as seen from a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NameTarget {
    /// Only addresses of the member. This also applies if the URL needs no lookup.
    #[default]
    Member,
    /// At least one address of another host, such as a router.
    OtherHost,
    /// The name has no DNS record, or has not been looked up yet.
    Unknown,
}

/// Whether the URL of a route on port 80 or 443 leads to a gateway. That is in doubt only on a member
/// whose gateway does not listen on that port itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UrlCheck {
    /// Nothing was found that keeps the URL from the gateway.
    #[default]
    Passed,
    /// The URL cannot be checked, or has not been checked yet.
    Unchecked,
    /// The URL leads to another server, to a server that does not respond, or to a closed port.
    Failed,
}

/// Why the gateway cannot open a listener or use one of its routes.
#[derive(
    Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, thiserror::Error,
)]
#[serde(rename_all = "snake_case")]
pub enum ListenerError {
    /// Another process is listening on the port.
    #[error("port {port} is taken{}", by.as_deref().map_or_default(|by| format!(" by {by}")))]
    Taken {
        /// The port that is in use.
        port: u16,
        /// The process that uses the port, if it could be identified.
        by: Option<String>,
    },
    /// Another service has the same address, host and path.
    #[error("{address} is already routed to {service} of cluster {cluster}")]
    Conflict {
        /// The contested address.
        address: String,
        /// The service that already has the route.
        service: String,
        /// The cluster of that service.
        cluster: String,
    },
    /// The gateway is not root, and the port is below 1024.
    #[error("cannot listen on {address}: permission denied")]
    Denied {
        /// The address that could not be bound.
        address: String,
    },
    /// Binding the socket has failed for another reason.
    #[error("cannot listen on {address}: {why}")]
    Failed {
        /// The address that could not be bound.
        address: String,
        /// The error message.
        why: String,
    },
}

/// The version and the traffic counters of a running gateway.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct GatewayStatus {
    /// The version of raptor that the gateway runs.
    pub build: String,
    /// An id that distinguishes different builds of the same version.
    #[serde(default)]
    pub build_id: String,
    /// The process id of the gateway.
    pub pid: u32,
    /// Whether the gateway still runs as root, because it could not drop its privileges.
    #[serde(default)]
    pub is_root: bool,
    /// The addresses on the mesh at which the gateway serves the gateways of other members.
    #[serde(default)]
    pub peer_addresses: Vec<SocketAddr>,
    /// The local ports that stand for ports 80 and 443.
    #[serde(default)]
    pub web_ports: [u16; 2],
    /// The counters of every backend that is in the table or still has open traffic.
    pub backends: Vec<BackendCounts>,
    /// The counters of every route in the table.
    pub routes: Vec<RouteTotals>,
}

impl GatewayStatus {
    /// Returns the number of open requests and connections to `task`. At 0, the task can be stopped
    /// safely.
    pub fn in_flight(&self, task: &str) -> u64 {
        let of_task = self.backends.iter().filter(|backend| backend.task == task);
        of_task.map(|backend| backend.requests + backend.connections).sum()
    }
}

/// The traffic that is currently open to one backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendCounts {
    /// The id of the task, or the id of the member if the backend is another member.
    pub task: String,
    /// The address to which the gateway connects.
    pub address: BackendAddress,
    /// The number of HTTP requests whose response is not complete.
    pub requests: u64,
    /// The number of open TCP connections, including upgraded HTTP connections, plus the number of
    /// UDP sources.
    pub connections: u64,
}

/// The cumulative traffic counters of one route.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RouteTotals {
    /// The cluster that the service belongs to.
    pub cluster: String,
    /// The service that receives the traffic, such as `shop/web`.
    pub service: String,
    /// The address on which the gateway listens for this route.
    pub listener: SocketAddr,
    /// The host name that the route matches, or `None` for the default route.
    pub host: Option<String>,
    /// The path prefix that the route matches.
    pub path: String,
    /// The total number of HTTP requests, TCP connections or UDP sources.
    pub requests: u64,
    /// The number of requests that could not be forwarded, or that got a response with a 5xx
    /// status.
    pub errors: u64,
    /// The sum of the latencies until each response began, in seconds.
    pub seconds: f64,
}

/// A listening socket that a gateway passes to its successor in a handover.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandedSocket {
    /// The address to which the socket is bound.
    pub address: SocketAddr,
    /// True for a UDP socket, and false for a TCP socket.
    pub is_udp: bool,
}

/// The standard port of HTTP.
pub const HTTP_PORT: u16 = 80;
/// The standard port of HTTPS.
pub const HTTPS_PORT: u16 = 443;

/// The path prefix under which an ACME server fetches the response to an HTTP challenge (RFC 8555,
/// section 8.3).
pub const ACME_CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";

/// The TLS settings that one member gives to the gateway. The gateway keeps the private keys only
/// in memory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GatewayTls {
    /// The public HTTPS port of each host name that is published with `https`. Plain HTTP requests
    /// for the host are redirected to that port.
    pub hosts: BTreeMap<String, u16>,
    /// The certificates to serve, by host name.
    pub certificates: BTreeMap<String, TlsCertificate>,
    /// The thumbprint of the ACME account's key. With the thumbprint, every gateway can respond to
    /// every challenge for this account.
    pub acme_thumbprint: Option<String>,
    /// The local port that receives the traffic which clients send to port 80.
    pub http_port: u16,
    /// The local port that receives the traffic which clients send to port 443.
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

impl GatewayTls {
    /// Returns whether the settings change nothing: they have no host name, and the standard ports.
    pub fn is_empty(&self) -> bool {
        self.hosts.is_empty() && self.http_port == HTTP_PORT && self.https_port == HTTPS_PORT
    }
}

/// A certificate chain with its private key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TlsCertificate {
    /// The certificate followed by its intermediate certificates, in PEM format.
    pub chain: String,
    /// The private key of the first certificate in the chain.
    pub key: PrivateKeyPem,
}

/// A private key in PEM format. It is hidden in `Debug` output, and wiped from memory when dropped.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PrivateKeyPem(String);

impl PrivateKeyPem {
    /// Wraps the PEM text of a private key, without validating it.
    pub fn new(pem: String) -> Self {
        Self(pem)
    }

    /// Returns the secret PEM text, which must not be logged.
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

/// The longest prefix that leaves enough addresses to split a network between containers and the
/// gateway.
const PREFIX_LENGTH_MAX: u32 = 27;

/// A container network on this host. Containers use the lower half of its addresses, and the
/// gateway the upper half.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ContainerNetwork {
    /// The name of the network's bridge interface, such as `br-0123456789ab`.
    pub bridge: String,
    /// The first address of the network.
    pub subnet: Ipv4Addr,
    /// The CIDR prefix length, such as 16 for `172.18.0.0/16`.
    pub prefix_length: u32,
}

impl ContainerNetwork {
    /// Parses a subnet such as `172.18.0.0/16`. Returns `None` if the network is malformed or not
    /// [valid](Self::is_valid).
    pub fn new(bridge: &str, subnet: &str) -> Option<Self> {
        let (subnet, prefix_length) = subnet.split_once('/')?;
        let network = Self {
            bridge: bridge.to_owned(),
            subnet: subnet.parse().ok()?,
            prefix_length: prefix_length.parse().ok()?,
        };
        network.is_valid().then_some(network)
    }

    /// Returns whether the bridge has a safe interface name, and the subnet is aligned and has a
    /// prefix from /8 to /27.
    pub fn is_valid(&self) -> bool {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        (1..=15).contains(&self.bridge.len())
            && self.bridge.bytes().all(is_allowed)
            && (8..=PREFIX_LENGTH_MAX).contains(&self.prefix_length)
            && u32::from(self.subnet).trailing_zeros() >= 32 - self.prefix_length
    }

    /// Returns the lower half of the network, which containers use, such as `172.18.0.0/17`.
    pub fn container_subnet(&self) -> String {
        format!("{}/{}", self.subnet, self.prefix_length + 1)
    }

    /// Returns the upper half of the network, which the gateway uses, such as `172.18.128.0/17`.
    pub fn gateway_subnet(&self) -> String {
        format!("{}/{}", Ipv4Addr::from(self.middle()), self.prefix_length + 1)
    }

    /// Returns the gateway's address with this `number`, counting from 1, or `None` if the upper
    /// half is too small.
    pub fn gateway_address(&self, number: u32) -> Option<Ipv4Addr> {
        // The last address of the network is the broadcast address.
        if !(1..self.half_size() - 1).contains(&number) {
            return None;
        }
        Some(Ipv4Addr::from(self.middle() + number))
    }

    /// Returns the number of addresses in each half of the network.
    fn half_size(&self) -> u32 {
        1 << (31 - self.prefix_length)
    }

    /// Returns the first address of the upper half.
    fn middle(&self) -> u32 {
        u32::from(self.subnet) | self.half_size()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upper_half_of_a_network_belongs_to_the_gateway() {
        let network = ContainerNetwork::new("br-0", "172.18.0.0/16").unwrap();
        assert_eq!(network.container_subnet(), "172.18.0.0/17");
        assert_eq!(network.gateway_subnet(), "172.18.128.0/17");
        assert_eq!(network.gateway_address(1).unwrap().to_string(), "172.18.128.1");
        assert_eq!(network.gateway_address(32_766).unwrap().to_string(), "172.18.255.254");
        assert_eq!((network.gateway_address(0), network.gateway_address(32_767)), (None, None));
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
