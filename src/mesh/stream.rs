//! QUIC connections between machines over the mesh. Both sides prove their node keys.
//!
//! An [`endpoint::StreamEndpoint`] opens and accepts connections. It has no socket of its own: its
//! packets go through a [`packet_channel`] to the mesh, which delivers them. Each handshake uses
//! TLS 1.3 with raw public keys (RFC 7250), and checks that the peer has the expected key and that
//! the [`TrustPolicy`](crate::TrustPolicy) accepts it.
//!
//! Only the side that connected opens streams. [`frame`] delimits the messages on a stream.

pub mod endpoint;
pub mod frame;
pub mod packet_channel;

mod runtime;
pub(crate) mod tls;

#[cfg(test)]
mod tests;
