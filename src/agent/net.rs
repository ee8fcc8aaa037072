//! The machine in the network: its interface, DNS, peers and the port that its router forwards.

pub mod dns;
pub mod interface;
pub mod link_policy;
pub mod port_mapping;
pub mod tcp_forward;
pub mod udp_over_stream;
