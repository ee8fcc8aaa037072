//! This machine's networking: the mesh interface, DNS, forwarded connections, and the port mapping
//! on its router.

pub mod dns;
pub(crate) mod dns_redirect;
pub(crate) mod external_filter;
pub mod interface;
pub mod link_policy;
pub(crate) mod port_mapping;
pub mod tcp_forward;
pub(crate) mod udp_over_stream;
pub mod worker_filter;
