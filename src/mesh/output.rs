//! The inputs and outputs of a mesh as plain data.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use raptor_model::{LinkMode, NodeId};

use crate::data_plane::PayloadType;
use crate::echo::EchoToken;
use crate::endpoint::Endpoint;

/// A machine that the document names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// Its key.
    pub id: NodeId,
    /// UDP addresses to try, in order.
    pub endpoints: Vec<SocketAddr>,
    /// False if gossip reports that it failed or left.
    pub alive: bool,
    /// Its link mode.
    pub link_mode: LinkMode,
}

/// The purpose of a payload that the agent sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AgentProtocol {
    /// Gossip.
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

/// Identifies a join request until it is answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct JoinRequestId(pub(super) u32);

/// What the caller of a mesh has to do or to know.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MeshOutput {
    /// Send a datagram.
    Transmit {
        /// Its destination and local address.
        destination: Endpoint,
        /// The datagram.
        datagram: Vec<u8>,
    },
    /// Broadcast a datagram to the networks of this machine.
    Announce {
        /// The UDP ports at which members listen.
        ports: Vec<u16>,
        /// The datagram.
        datagram: Vec<u8>,
    },
    /// A payload has arrived.
    Deliver {
        /// The member that sent it.
        source: NodeId,
        /// Its purpose.
        protocol: AgentProtocol,
        /// The payload.
        payload: Bytes,
    },
    /// No path leads to the destination of a packet that a program on this machine sent.
    Unreachable {
        /// The packet.
        packet: Vec<u8>,
    },
    /// A machine with a ticket's key requests to join. Answer with
    /// [`Mesh::answer_join`](crate::core::Mesh::answer_join).
    JoinRequested {
        /// Identifies the request.
        join_request: JoinRequestId,
        /// The ticket's key.
        invitation: NodeId,
        /// The machine's address.
        source: SocketAddr,
        /// The request's content.
        request: Bytes,
    },
    /// The host has answered this machine's join request.
    JoinAnswered {
        /// The host's answer.
        response: Bytes,
    },
    /// A link came up.
    LinkUp(NodeId),
    /// A link went down.
    LinkDown(NodeId),
    /// A destination has another first hop, or became reachable or unreachable.
    RoutesChanged,
    /// The path MTU to a neighbour has changed.
    MtuChanged,
    /// A neighbour sees this machine at this address.
    ObservedAddress(SocketAddr),
    /// An echo request was answered; see [`Mesh::echo`](crate::core::Mesh::echo).
    Echoed {
        /// Identifies the request.
        token: EchoToken,
        /// The member that answered.
        by: NodeId,
        /// Whether this is the destination and not a member on the path to it.
        is_end: bool,
        /// Number of links from here to that member.
        hops: u8,
        /// Round-trip time.
        rtt: Duration,
    },
}

/// Why a payload was not sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// The destination is this machine.
    #[error("the destination is this machine itself")]
    ToItself,
    /// The document does not name the destination.
    #[error("{} is not a member", .0.short())]
    Unknown(NodeId),
    /// There is no route, and no link to the destination is being established.
    #[error("no route to {}", .0.short())]
    NoRoute(NodeId),
    /// A link to it is being established, and its queue is full.
    #[error("too many packets are queued for {}", .0.short())]
    QueueFull(NodeId),
    /// The payload does not fit into a datagram.
    #[error("a payload of {length} bytes exceeds the limit of {limit}")]
    TooLong {
        /// Its length in bytes.
        length: usize,
        /// The limit in bytes.
        limit: usize,
    },
}
