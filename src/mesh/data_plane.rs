//! The data plane, which encrypts, forwards and decrypts payloads. The mesh publishes keys and
//! routes to the data plane, and the threads that move packets read them.
//!
//! Every payload is encrypted once, from end to end ([`e2e_session`]). Every hop adds and checks a
//! MAC over the headers and the encryption tag (`hop_mac.rs`). So nobody outside the cluster can
//! send a member even a valid header, and members on the path do not encrypt again.
//!
//! This module does no I/O. The time is an argument, and only short locks can block.

pub mod e2e_session;
pub(crate) mod forwarding_table;
pub(crate) mod fragment;
pub(crate) mod header;
pub(crate) mod hop_mac;

pub(crate) use e2e_session::{DirectionKeys, E2eSession, SessionIds, Suite, Suites};
pub(crate) use forwarding_table::{
    DataPlane, OutboundLink, PacketAction, PacketEncryptor, PlaneEvent, Traffic, TrafficCounts,
};
pub(crate) use fragment::Fragments;
#[cfg(test)]
pub(crate) use header::KIND_DATA;
pub(crate) use header::{OVERHEAD, PayloadType, TTL};
pub(crate) use hop_mac::{HopSigner, HopVerifier};

#[cfg(test)]
mod tests;
