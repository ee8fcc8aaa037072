//! Requests between members over streams.
//!
//! Each request is one bidirectional stream: a JSON header frame, then what the kind of request defines. The
//! stream's handshake has checked the peer's key before.

pub mod client;
pub mod request;
pub mod server;
