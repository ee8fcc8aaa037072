//! The gateway: what it publishes, and the messages of its control socket.
//!
//! Each member of a computer hands in its own part, and the gateway merges them. So members that share a
//! computer share a published port as well.

mod container_network;
mod tls;

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::identity::NodeId;

pub use container_network::ContainerNetwork;
pub use tls::{
    ACME_CHALLENGE_PATH, GatewayTls, HTTP_PORT, HTTPS_PORT, PrivateKeyPem, TlsCertificate,
};

/// Version of the control messages and of the table on disk.
pub const GATEWAY_VERSION: u32 = 1;

/// Longest control message in bytes.
pub const GATEWAY_MESSAGE_MAX: usize = 4 * 1024 * 1024;

/// Limit of listeners in a part, of routes in a listener and of backends in a route.
pub const GATEWAY_ENTRIES_MAX: usize = 4096;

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
}

/// An address on which the gateway accepts connections.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listener {
    /// Unique in its part, such as `shop/web:80`. Answers name it.
    pub name: String,
    /// `::` stands for all addresses, also those of IPv4; `0.0.0.0` for all of IPv4.
    pub address: IpAddr,
    /// None: any free port. The answer says which. The listener keeps it as long as it has this name.
    #[serde(default)]
    pub port: Option<u16>,
    /// What it speaks.
    pub protocol: Protocol,
    /// For `tcp` and `udp`: exactly one, for every host and path.
    pub routes: Vec<Route>,
    /// Whether other members' gateways connect here. Then nothing waits for a task: the caller knows other
    /// members. Each connection begins with [`READY_BYTE`] if a task is ready, else with
    /// [`NOT_READY_BYTE`], and ends.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_internal: bool,
    /// The containers' network in which it listens, instead of the machine's networks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<ContainerNetwork>,
}

/// What an internal listener says first if a task is ready.
pub const READY_BYTE: u8 = b'+';

/// What it says otherwise.
pub const NOT_READY_BYTE: u8 = b'-';

/// What a listener speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Protocol {
    /// Passes on connections as they are, except for those with HTTP/1.1 requests: these are passed on one
    /// by one, as by `http`, because an update loses none so.
    Tcp,
    /// Passes on datagrams; those from one source go to one backend.
    Udp,
    /// HTTP/1.1, HTTP/2, and protocols that begin as HTTP/1.1, such as `websocket`.
    Http,
    /// The same over TLS, with the certificates of [`GatewayTls`].
    Https,
}

impl Protocol {
    /// Whether requests are passed on by their host and path.
    pub fn has_routes(self) -> bool {
        matches!(self, Self::Http | Self::Https)
    }
}

/// Which requests go to a service.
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
}

fn root_path() -> String {
    "/".to_owned()
}

/// A task that answers, or all ready tasks of another member.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Backend {
    /// The task's id, or the member's.
    pub task: String,
    /// Where it listens.
    pub address: BackendAddress,
    /// Whether it gets new requests.
    #[serde(default)]
    pub state: BackendState,
}

/// How the gateway reaches a backend.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(untagged)]
pub enum BackendAddress {
    /// A task of this computer.
    Task(SocketAddr),
    /// The gateway of another member, which knows its ready tasks.
    Member(MemberPort),
}

/// A service port of another member.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MemberPort {
    /// The member.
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
            Self::Task(address) => address.fmt(formatter),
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

/// Whether a backend gets new requests and connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackendState {
    /// It does.
    #[default]
    Ready,
    /// It finishes the open ones and gets no others. A backend that is taken out of the table drains as well.
    Draining,
}

/// A message with the version of its format.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct GatewayMessage<T> {
    /// [`GATEWAY_VERSION`] of the sender.
    pub version: u32,
    /// A [`GatewayRequest`] or [`GatewayAnswer`].
    pub message: T,
}

impl<T> GatewayMessage<T> {
    /// A message of this version.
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
        /// Everything that it publishes.
        part: GatewayPart,
    },
    /// Replaces what this owner knows about TLS. The answer `held` says what became of the ports 80 and 443.
    PutTls {
        /// The member's id.
        owner: String,
        /// Everything that it knows.
        tls: GatewayTls,
    },
    /// Asks for counts and totals.
    Status,
    /// Asks for the list of listening sockets. Only a newer gateway does so, and the next two as well.
    TakeOver,
    /// Asks for the sockets themselves, one with each byte. No line follows.
    Sockets,
    /// The newer gateway accepts connections: the older one stops that, and finishes its own.
    Leave,
}

/// The gateway's answer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GatewayAnswer {
    /// The part holds, but for the listeners that have an error. Those are tried again every few seconds.
    Held {
        /// One for each listener of the part.
        listeners: Vec<ListenerReport>,
    },
    /// Counts and totals.
    Status(GatewayStatus),
    /// The sockets that `sockets` will bring, in this order.
    HandOver {
        /// The listening sockets.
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

/// What became of a listener.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListenerReport {
    /// The listener's name in its owner's part.
    pub name: String,
    /// Where it listens, with the port that was chosen. None if it does not.
    pub address: Option<SocketAddr>,
    /// Why it does not listen, or why it ignores one of its routes.
    pub error: Option<ListenerError>,
}

/// Why a listener does not do what was asked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum ListenerError {
    /// Another program listens there.
    #[error("port {port} is taken{}", by.as_deref().map(|by| format!(" by {by}")).unwrap_or_default())]
    Taken {
        /// The port.
        port: u16,
        /// The program, if it could be found out.
        by: Option<String>,
    },
    /// Another service has the same address, host and path.
    #[error("{address} already leads to {service} of cluster {cluster}")]
    Conflict {
        /// Address, host and path.
        address: String,
        /// The service that was there first.
        service: String,
        /// Its cluster.
        cluster: String,
    },
    /// The system refuses.
    #[error("cannot listen on {address}: {why}")]
    Failed {
        /// The address.
        address: String,
        /// The system's reason.
        why: String,
    },
}

/// What the gateway does at this moment, and what it has done.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct GatewayStatus {
    /// Version of the program.
    pub build: String,
    /// Its process id.
    pub pid: u32,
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

/// What is open to a backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendCounts {
    /// The task's id, or the member's.
    pub task: String,
    /// Where it listens.
    pub address: BackendAddress,
    /// HTTP requests whose answer is not complete.
    pub requests: u64,
    /// TCP connections, also those that began as HTTP, and UDP sources.
    pub connections: u64,
}

/// What a route has done since the gateway started.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RouteTotals {
    /// The cluster of the service.
    pub cluster: String,
    /// The service.
    pub service: String,
    /// Where the gateway listens.
    pub listener: SocketAddr,
    /// The host, if the route has one.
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

/// A listening socket on its way to another process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandedSocket {
    /// The address that it is bound to.
    pub address: SocketAddr,
    /// Whether it is a UDP socket.
    pub is_udp: bool,
}
