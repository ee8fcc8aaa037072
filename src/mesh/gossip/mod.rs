//! Cluster membership and the members' facts, without I/O.
//!
//! [`core::Gossip`] is the entry point: packets, exchanges and the time go in, packets and changes come out.
//! The SWIM protocol is implemented by foca (`swim.rs`). This module adds the members in the document
//! (`member_list.rs`), other broadcasts (`broadcast.rs`, `facts.rs`), and push-pull exchanges that repair
//! what lost packets have caused (`push_pull.rs`).

pub(crate) mod broadcast;
mod codec;
pub mod core;
pub(crate) mod digest;
pub mod error;
mod facts;
pub(crate) mod identity;
pub(crate) mod member_list;
mod member_table;
mod packet;
pub(crate) mod push_pull;
pub(crate) mod push_pull_message;
pub(crate) mod receive;
pub mod settings;
mod swim;
mod timers;

pub use self::core::{Gossip, GossipOutput};
pub use settings::GossipSettings;

#[cfg(test)]
mod fuzz;
#[cfg(test)]
mod sim;
#[cfg(test)]
mod tests;
