//! The network interface: a TUN device through which all programs of this machine can reach all members, and
//! the two threads that move its packets.
//!
//! It is fast for these reasons. The kernel passes packets in pieces of up to 64 KiB (virtio header,
//! [`virtio`]). Datagrams are sent and received in batches. Checksums are not computed. A payload is copied
//! once when it is sent and not at all when it is received. [`gso`] and [`gro`] have no side effects.
//! [`kernel`] contains the only unsafe code of the mesh.

pub mod address_protection;
pub mod device;
pub mod dns_redirect;
pub mod offload;
pub mod packet;
pub mod packet_transport;
pub(crate) mod rx;
pub(crate) mod tx;
pub mod worker;

pub(super) mod kernel;
mod netfilter;
mod netlink;

#[cfg(test)]
mod tests;
