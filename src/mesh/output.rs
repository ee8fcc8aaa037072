//! The inputs and outputs of a mesh as plain data.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use raptor_model::{LinkMode, NodeId};

use crate::data_plane::PayloadType;
use crate::echo::EchoToken;

/// A machine that the document names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    pub id: NodeId,
    pub endpoints: Vec<SocketAddr>,
    /// False if gossip reports that it failed or left.
    pub alive: bool,
    pub link_mode: LinkMode,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AgentProtocol {
    Gossip = 1,
    /// QUIC packets of streams.
    Stream = 2,
}

impl From<AgentProtocol> for PayloadType {
    fn from(protocol: AgentProtocol) -> Self {
        match protocol {
            AgentProtocol::Gossip => Self::Gossip,
            AgentProtocol::Stream => Self::Stream,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct JoinRequestId(pub(super) u32);

/// What the caller of a mesh has to do or to know.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MeshOutput {
    Transmit {
        destination: Endpoint,
        datagram: Vec<u8>,
    },
    /// Broadcast a datagram to the networks of this machine.
    Announce {
        /// The UDP ports at which members listen.
        ports: Vec<u16>,
        datagram: Vec<u8>,
    },
    Deliver {
        source: NodeId,
        protocol: AgentProtocol,
        payload: Bytes,
    },
    /// No path leads to the destination of a packet that a program on this machine sent.
    Unreachable {
        packet: Vec<u8>,
    },
    /// A machine with a ticket's key requests to join. Answer with
    /// [`Mesh::answer_join`](crate::core::Mesh::answer_join).
    JoinRequested {
        join_request: JoinRequestId,
        /// The ticket's key.
        invitation: NodeId,
        source: SocketAddr,
        request: Bytes,
    },
    /// The host has answered this machine's join request.
    JoinAnswered {
        response: Bytes,
    },
    /// A member has responded to a handshake with an eviction notice. The sender is authenticated, but the
    /// caller decides whether to believe the notice.
    Evicted {
        sender: NodeId,
        notice: Vec<u8>,
    },
    LinkUp(NodeId),
    LinkDown(NodeId),
    /// A destination has another first hop, or became reachable or unreachable.
    RoutesChanged,
    MtuChanged,
    ObservedAddress(SocketAddr),
    /// An echo request was answered; see [`Mesh::echo`](crate::core::Mesh::echo).
    Echoed {
        token: EchoToken,
        by: NodeId,
        /// Whether this is the destination and not a member on the path to it.
        is_end: bool,
        /// Number of links from here to that member.
        hops: u8,
        rtt: Duration,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    #[error("the destination is this machine itself")]
    ToItself,
    #[error("{} is not a member", .0.short())]
    Unknown(NodeId),
    /// There is no route, and no link to the destination is being established.
    #[error("no route to {}", .0.short())]
    NoRoute(NodeId),
    /// A link to it is being established, and its queue is full.
    #[error("too many packets are queued for {}", .0.short())]
    QueueFull(NodeId),
    #[error("a payload of {length} bytes exceeds the limit of {limit}")]
    TooLong { length: usize, limit: usize },
}

/// Where datagrams to a neighbour go, and the local address they leave from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Endpoint {
    pub remote: SocketAddr,
    /// The local address that the neighbour sends to. Routers and firewalls on the path may drop datagrams
    /// from any other. With None the system chooses.
    pub local: Option<IpAddr>,
    /// Whether the system can take several datagrams in one piece (generic segmentation offload).
    pub offload: bool,
}

impl Endpoint {
    /// An endpoint with both addresses as plain IPv4 if they are IPv4.
    pub fn new(remote: SocketAddr, local: Option<IpAddr>) -> Self {
        let remote = SocketAddr::new(remote.ip().to_canonical(), remote.port());
        Self { remote, local: local.map(|local| local.to_canonical()), offload: true }
    }

    pub fn is_at(&self, other: &Self) -> bool {
        (self.remote, self.local) == (other.remote, other.local)
    }
}

impl From<SocketAddr> for Endpoint {
    fn from(remote: SocketAddr) -> Self {
        Self::new(remote, None)
    }
}
