//! How machines reach each other. Links, routes and streams. The core does no I/O; the sockets
//! around it are thin.
//!
//! [`core::Mesh`] is one machine's part of the mesh. Datagrams, payloads and the time go in,
//! [`output::MeshOutput`]s come out. `docs/mesh.md` describes the protocol.

pub(crate) mod admission;
pub mod core;
pub mod data_plane;
pub mod echo;
pub mod endpoint;
pub mod gossip;
pub(crate) mod hole_punch;
pub mod interfaces;
pub mod output;
pub mod path_mtu;
pub(crate) mod peer_sessions;
pub mod report;
pub mod settings;
pub mod socket;
pub mod stream;
pub(crate) mod timers;
pub mod tun;

pub mod link_state;
pub mod metric;
pub mod nat;
pub mod ring_topology;
pub mod route;

mod address_discovery;
mod cookie;
mod dial;
mod handshake;
mod neighbour;
pub(crate) mod neighbour_selection;
pub(crate) mod quality;
mod rate_limit;
mod receive;
mod session;
mod wire;

pub use self::core::{Mesh, SEND_LENGTH_MAX};
pub use data_plane::e2e_session::{E2eSession, SessionIds};
pub use data_plane::forwarding_table::{DataPlane, OutboundLink, PacketAction, PacketEncryptor};
pub use data_plane::header::PayloadType;
pub use data_plane::hop_mac::{HopSigner, HopVerifier};
pub use data_plane::suite::{DirectionKeys, Suite, Suites};
pub use echo::{ECHO_TTL_MAX, EchoToken};
pub use endpoint::Endpoint;
pub use interfaces::{AddressWatch, LocalEndpoints};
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
pub use stream::endpoint::{KeepAlive, StreamEndpoint};
pub use stream::error::StreamError;
pub use stream::packet_channel::PacketChannelDriver;
pub use stream::tls::TrustPolicy;
pub use tun::address_protection::{AddressProtection, FirewallCheck};
pub use tun::device::Device;
pub use tun::packet::MTU_MIN;
pub use tun::packet_transport::{PacketTransport, Seal};
pub use tun::worker::{ControlEvent, DeviceCounts, TunWorker};

#[cfg(test)]
mod fixture;
#[cfg(test)]
mod sim;
#[cfg(test)]
mod tests;
