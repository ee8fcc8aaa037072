//! The inputs and outputs of a mesh as plain data.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use raptor_model::{LinkMode, NodeId};

use crate::data_plane::PayloadType;
use crate::echo::EchoToken;

/// Another machine in the document, as the mesh needs to know it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// The machine's public key.
    pub id: NodeId,
    /// The UDP addresses at which to dial the machine.
    pub endpoints: Vec<SocketAddr>,
    /// `false` if gossip reports that the machine has failed or left.
    pub alive: bool,
    /// The machine's link mode, which decides whether other members dial it.
    pub link_mode: LinkMode,
}

/// The protocol of a payload that one agent sends to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AgentProtocol {
    /// Gossip packets.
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

/// Identifies an incoming join request until
/// [`Mesh::respond_to_join`](crate::Mesh::respond_to_join) responds to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct JoinRequestId(pub(super) u32);

/// An action that a [`Mesh`](crate::Mesh) requests from its caller, or an event that it reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MeshOutput {
    /// Send a datagram on the UDP socket.
    Transmit {
        /// The remote address, and the local address to send from.
        destination: Endpoint,
        /// The UDP payload, already encrypted.
        datagram: Vec<u8>,
    },
    /// Broadcast a datagram to the networks of this machine.
    Announce {
        /// The UDP ports at which members listen.
        ports: Vec<u16>,
        /// The encrypted announcement of this machine's addresses.
        datagram: Vec<u8>,
    },
    /// A payload from another agent has arrived.
    Deliver {
        /// The authenticated sender.
        source: NodeId,
        /// The protocol that should handle the payload.
        protocol: AgentProtocol,
        /// The decrypted payload.
        payload: Bytes,
    },
    /// There is no route to the destination of an IP packet that a local process sent.
    Unreachable {
        /// The undeliverable IP packet, from which the caller can build an ICMP error.
        packet: Vec<u8>,
    },
    /// A machine with a ticket's key requests to join. Respond with
    /// [`Mesh::respond_to_join`](crate::Mesh::respond_to_join).
    JoinRequested {
        /// The ID to pass along with the response.
        join_request: JoinRequestId,
        /// The ticket's key.
        invitation: NodeId,
        /// The UDP address that the request came from.
        source: SocketAddr,
        /// The content of the request, which the mesh does not interpret.
        request: Bytes,
    },
    /// The response to this machine's join request has arrived.
    JoinResponseReceived {
        /// The content of the response, which the mesh does not interpret.
        response: Bytes,
    },
    /// A member has responded to a handshake with an eviction notice. The sender is authenticated,
    /// but the caller decides whether to believe the notice.
    Evicted {
        /// The member that sent the notice.
        sender: NodeId,
        /// The notice that the sender set with
        /// [`Mesh::set_eviction_notices`](crate::Mesh::set_eviction_notices).
        notice: Vec<u8>,
    },
    /// A machine that is not a known member has sent a part of its introduction. The caller decides
    /// whether that proves the machine's admission.
    Introduced {
        /// The authenticated sender. The message itself may be a replay.
        sender: NodeId,
        /// The UDP address that the message came from.
        source: SocketAddr,
        /// A part that the sender has set with
        /// [`Mesh::set_introduction`](crate::Mesh::set_introduction).
        part: Vec<u8>,
    },
    /// A direct link to this member has been established.
    LinkUp(NodeId),
    /// The direct link to this member has been closed or has timed out.
    LinkDown(NodeId),
    /// A destination has another first hop, or became reachable or unreachable.
    RoutesChanged,
    /// The search for a link's path MTU has a new result.
    MtuChanged,
    /// A neighbour has reported a new address at which it sees this machine.
    ObservedAddress(SocketAddr),
    /// The response to an echo request has arrived. See
    /// [`Mesh::send_echo_request`](crate::Mesh::send_echo_request).
    EchoReplyReceived {
        /// The token that was returned when the request was sent.
        token: EchoToken,
        /// The member that responded.
        by: NodeId,
        /// Whether the responder is the destination, rather than a member on the path.
        is_end: bool,
        /// The number of links between this machine and the responder.
        hops: u8,
        /// The time from sending the request to receiving the response.
        rtt: Duration,
    },
}

/// The reason why a payload was neither sent nor queued.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// The destination is this machine.
    #[error("the destination is this machine itself")]
    ToItself,
    /// The destination is not a member.
    #[error("{} is not a member", .0.short())]
    Unknown(NodeId),
    /// There is no route, and no link to the destination is being established.
    #[error("no route to {}", .0.short())]
    NoRoute(NodeId),
    /// Too many packets are waiting for a session, or too many echo requests for a response.
    #[error("too many packets are queued for {}", .0.short())]
    QueueFull(NodeId),
    /// The payload does not fit into one datagram.
    #[error("a payload of {length} bytes exceeds the limit of {limit}")]
    TooLong {
        /// The length of the payload in bytes.
        length: usize,
        /// The maximum length in bytes.
        limit: usize,
    },
}

/// The remote address of a neighbour, and the local address from which datagrams are sent to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Endpoint {
    /// The neighbour's UDP address.
    pub remote: SocketAddr,
    /// The local address that the neighbour sends to. Routers and firewalls on the path may drop
    /// datagrams from any other address. `None` lets the operating system choose.
    pub local: Option<IpAddr>,
    /// Whether several datagrams may be passed to the kernel in one buffer (generic segmentation
    /// offload).
    pub offload: bool,
}

impl Endpoint {
    /// Creates an endpoint with offload enabled. IPv4-mapped IPv6 addresses are converted to plain
    /// IPv4.
    pub fn new(remote: SocketAddr, local: Option<IpAddr>) -> Self {
        let remote = SocketAddr::new(remote.ip().to_canonical(), remote.port());
        Self { remote, local: local.map(|local| local.to_canonical()), offload: true }
    }

    /// Returns whether both endpoints have the same remote and local addresses.
    pub fn has_same_addresses(&self, other: &Self) -> bool {
        (self.remote, self.local) == (other.remote, other.local)
    }
}

impl From<SocketAddr> for Endpoint {
    fn from(remote: SocketAddr) -> Self {
        Self::new(remote, None)
    }
}
