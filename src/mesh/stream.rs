//! QUIC connections between machines over the mesh. Both sides prove their node keys.
//!
//! An [`endpoint::StreamEndpoint`] opens and accepts connections. Its packets go through a [`packet_channel`]
//! to the mesh, which delivers them; it has no socket of its own. Each handshake uses TLS 1.3 with raw public
//! keys (RFC 7250) and checks that the peer has the expected key and that the [`tls::TrustPolicy`] accepts
//! it.
//!
//! The side that has connected opens the streams. [`frame`] separates messages on them.

pub mod endpoint;
pub mod frame;
pub mod packet_channel;

mod runtime;
pub mod tls;

#[cfg(test)]
mod tests;
