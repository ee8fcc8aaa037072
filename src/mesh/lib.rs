//! The encrypted network between the members of a cluster: links, routes, gossip, streams and the
//! network interface.
//!
//! # A tour, from the bottom up
//!
//! 1. **Socket.** All traffic of a member goes through one UDP socket, the [`MeshSocket`].
//!    [`interfaces`] finds the addresses at which other members can dial that socket.
//! 2. **Links.** A link is a direct, authenticated connection to another member, which is then
//!    a *neighbour*. Each member chooses a few neighbours with a [`RingTopology`], dials them
//!    (`dial.rs`, `hole_punch.rs`), performs a Noise handshake (`handshake.rs`), and measures each
//!    link with pings (`quality.rs`, `path_mtu.rs`).
//! 3. **Routes.** Each member floods a signed [`Advertisement`] of its links, and computes shortest
//!    paths from the advertisements of all members ([`route`]).
//! 4. **Sessions.** Any two members can set up an end-to-end session (`peer_sessions.rs`). The
//!    [`DataPlane`] encrypts each payload once with the session's key, and the members on the path
//!    only authenticate and forward it.
//! 5. **Payloads.** Sessions carry [`gossip`] (failure detection and the members' facts), QUIC
//!    [`stream`]s between agents, and the IP packets of local processes ([`tun`]).
//!
//! # Where to start
//!
//! [`Mesh`] is the state machine for layers 2 to 4. The caller passes in datagrams, payloads and
//! the time, and polls for [`MeshOutput`]s. `core.rs` defines the state, `receive.rs` dispatches
//! packets and `timers.rs` dispatches timers. Every other file with an `impl Mesh` is one
//! sub-protocol. `docs/internals/mesh.md` describes the protocols.
//!
//! The protocols must not do I/O or read a clock, so that they can be simulated. Only [`socket`],
//! [`interfaces`], [`stream`] and [`tun`] touch the operating system.
//!
//! [`token_ring`] and [`simulator`] demonstrate the ring topology. Nothing else in the crate
//! depends on them.

mod address_discovery;
mod admission;
mod cookie;
mod core;
pub mod data_plane;
mod dial;
mod echo;
pub mod gossip;
mod graph;
mod handshake;
mod hole_punch;
pub mod interfaces;
mod introduction;
mod link_health;
mod link_state;
mod metric;
mod nat;
mod neighbour;
mod neighbour_selection;
mod output;
mod path_mtu;
mod peer_sessions;
mod quality;
mod rate_limit;
mod receive;
mod report;
mod ring_topology;
pub mod route;
mod session;
mod settings;
pub mod simulator;
mod slowdown;
pub mod socket;
pub mod stream;
mod timers;
pub mod token_ring;
pub mod tun;
mod wire;

pub use self::core::{Mesh, SEND_LENGTH_MAX};
pub use self::link_health::LinkHealth;
pub use data_plane::e2e_session::{DirectionKeys, E2eSession, SessionIds, Suite, Suites};
pub use data_plane::forwarding_table::{DataPlane, OutboundLink, PacketAction, PacketEncryptor};
pub use data_plane::header::PayloadType;
pub use data_plane::hop_mac::{HopSigner, HopVerifier};
pub use echo::{ECHO_TTL_MAX, EchoToken};
pub use graph::GraphReport;
pub use interfaces::{AddressWatch, LocalEndpoints};
pub use introduction::INTRODUCTION_PART_MAX;
pub use link_state::{Advertisement, LinkStateDb};
pub use metric::Metric;
pub use nat::NatReport;
pub use output::{AgentProtocol, Endpoint, JoinRequestId, MeshOutput, Peer, SendError};
pub use report::{AdvertisementReport, CostReport, LinkReport, MeshReport, RouteReport};
pub use ring_topology::RingTopology;
pub use route::Routes;
pub use settings::MeshSettings;
pub use slowdown::LagMeter;
pub use socket::data_socket::SEND_BYTES_MAX;
pub use socket::{MeshSocket, SocketError};
pub use stream::endpoint::{KeepAlive, StreamEndpoint, StreamError};
pub use stream::packet_channel::PacketChannelDriver;
pub use stream::tls::TrustPolicy;
pub use tun::address_protection::{AddressProtection, FirewallCheck, ProtectionSettings};
pub use tun::device::Device;
pub use tun::kernel::allow_fragments;
pub use tun::packet::MTU_MIN;
pub use tun::packet_transport::{PacketTransport, Seal};
pub use tun::worker::{ControlEvent, DeviceCounts, Ipv4Members, TunWorker};

#[cfg(test)]
mod fixture;
#[cfg(test)]
mod sim;
#[cfg(test)]
mod tests;
