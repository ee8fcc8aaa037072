//! How machines reach each other. Links, routes and streams. The core does no I/O; the sockets
//! around it are thin.
//!
//! [`core::Mesh`] is one machine's part of the mesh. Datagrams, payloads and the time go in,
//! [`output::MeshOutput`]s come out. `docs/mesh.md` describes the protocol.

pub(crate) mod admission;
pub mod core;
pub mod data_plane;
pub(crate) mod data_plane_sync;
pub mod echo;
pub mod endpoint;
pub mod gossip;
pub(crate) mod hole_punch;
pub mod interfaces;
pub(crate) mod metric_damping;
pub mod output;
pub(crate) mod packet_loss;
pub mod path_mtu;
pub(crate) mod peer_sessions;
pub mod report;
pub(crate) mod send;
pub mod settings;
pub mod socket;
pub mod stream;
pub(crate) mod timers;
pub(crate) mod traffic_links;
pub mod tun;

pub mod link_state;
pub mod metric;
pub mod nat;
pub mod ring_topology;
pub mod route;

mod address_discovery;
mod challenge;
mod clock_skew;
mod cookie;
mod dial;
mod graph;
mod handshake;
mod hole_punch_message;
mod least_rtt;
mod link_state_flooding;
mod links;
mod neighbour;
mod neighbour_selection;
mod quality;
mod rate_limit;
mod receive;
mod replay;
mod route_table;
mod session;
mod session_indices;
mod session_message;
mod timer_queue;
mod token_bucket;
mod transfer;
mod wire;

pub use self::core::{Mesh, SEND_LENGTH_MAX};
pub use data_plane::e2e_session::{E2eSession, SessionIds};
pub use data_plane::forwarding_table::{DataPlane, OutboundLink};
pub use data_plane::header::PayloadType;
pub use data_plane::hop_mac::{HopSigner, HopVerifier};
pub use data_plane::keys::DirectionKeys;
pub use data_plane::packet_encryptor::PacketEncryptor;
pub use data_plane::receive::PacketAction;
pub use data_plane::suite::{Suite, Suites};
pub use echo::{ECHO_TTL_MAX, EchoToken};
pub use endpoint::Endpoint;
pub use interfaces::LocalEndpoints;
pub use interfaces::watch::AddressWatch;
pub use link_state::{Advertisement, LinkStateDb};
pub use metric::Metric;
pub use nat::NatReport;
pub use output::{AgentProtocol, JoinRequestId, MeshOutput, Peer, SendError};
pub use report::{AdvertisementReport, CostReport, LinkReport, MeshReport, RouteReport};
pub use ring_topology::RingTopology;
pub use route::Routes;
pub use settings::MeshSettings;
pub use socket::data_socket::SEND_BYTES_MAX;
pub use socket::{MeshSocket, SocketError};
pub use stream::endpoint::StreamEndpoint;
pub use stream::error::StreamError;
pub use stream::keep_alive::KeepAlive;
pub use stream::packet_channel::PacketChannelDriver;
pub use stream::trust::TrustPolicy;
pub use tun::address_protection::AddressProtection;
pub use tun::device::Device;
pub use tun::firewall_check::FirewallCheck;
pub use tun::icmp::MTU_MIN;
pub use tun::packet_transport::{PacketTransport, Seal};
pub use tun::worker::{ControlEvent, DeviceCounts, TunWorker};

#[cfg(test)]
mod fixture;
#[cfg(test)]
mod sim;
#[cfg(test)]
mod tests;
