//! The machine in the network: its interface, DNS, peers and the port that its router forwards.

pub mod dns;
pub mod interface;
pub(crate) mod link_policy;
pub mod peer;
pub(crate) mod port_mapping;
pub mod tcp_forward;
pub(crate) mod udp_over_stream;

pub use dns::answer::DnsZone;
pub use dns::{DnsHandle, DnsService, DnsSettings};
pub use interface::{Interface, InterfaceChoice, InterfaceSettings};
pub use link_policy::LinkPolicy;
pub use peer::ConnectResult;
pub use peer::client::{PeerClient, SyncResult};
pub use peer::server::{PeerServer, PeerTable};
pub use port_mapping::{MappingReport, PortMapping};
pub use tcp_forward::DialError;
