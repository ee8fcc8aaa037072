//! The data plane: sends payloads from end to end. The mesh updates its keys and routes, and the threads that
//! move packets use them.
//!
//! Every payload is encrypted once, from end to end ([`e2e_session`]). Every hop adds and checks a mac over
//! the headers and the tag of the encryption ([`hop_mac`]). So nobody outside the cluster can send a member
//! even a valid header, and members on the path do not encrypt again.
//!
//! There is no I/O here. The time is an argument, and only short locks can block.

pub mod e2e_session;
pub mod forwarding_table;
pub mod fragment;
pub mod header;
pub mod hop_mac;

pub use e2e_session::{DirectionKeys, E2eSession, SessionIds, Suite, Suites};
pub use forwarding_table::{
    DataPlane, OutboundLink, PacketAction, PacketEncryptor, PlaneEvent, Traffic, TrafficCounts,
};
pub use fragment::Fragments;
pub use header::{KIND_CARRIED, OVERHEAD, PayloadType, TTL};
pub use hop_mac::{HopSigner, HopVerifier};

#[cfg(test)]
mod tests;
