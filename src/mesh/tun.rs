//! The network interface: a TUN device through which all processes of this machine can reach all
//! members, and the two threads that move its packets.
//!
//! Several things make the interface fast. The kernel passes packets in buffers of up to 64 KiB
//! (`offload.rs`). Datagrams are sent and received in batches. Checksums are not computed. A
//! payload is copied once when it is sent, and not at all when it is received.
//!
//! `kernel.rs` contains the only unsafe code of the mesh.

pub mod address_protection;
pub mod device;
mod offload;
pub mod packet;
pub(crate) mod packet_transport;
mod rx;
mod tx;
pub(crate) mod worker;

pub(crate) mod kernel;

#[cfg(test)]
mod tests;
