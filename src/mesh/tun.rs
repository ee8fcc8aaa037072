//! The network interface: a TUN device through which all programs of this machine can reach all members, and
//! the two threads that move its packets.
//!
//! It is fast for these reasons. The kernel passes packets in pieces of up to 64 KiB (`offload.rs`).
//! Datagrams are sent and received in batches. Checksums are not computed. A payload is copied once when it
//! is sent and not at all when it is received. `kernel.rs` contains the only unsafe code of the mesh.

pub mod address_protection;
pub mod ban_filter;
pub mod device;
pub mod dns_redirect;
pub mod gateway_rules;
pub mod metadata_filter;
mod offload;
pub mod packet;
pub mod packet_transport;
mod rx;
mod tx;
pub mod worker;

mod kernel;
mod netfilter;
mod netlink;

#[cfg(test)]
mod tests;

pub use kernel::allow_fragments;
