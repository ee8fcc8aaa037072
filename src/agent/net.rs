//! The machine in the network: its interface, DNS, forwarded connections, and the port mapping on its router.

pub mod dns;
pub mod interface;
pub mod link_policy;
pub mod port_mapping;
pub mod tcp_forward;
pub mod udp_over_stream;
