//! Cluster membership and the members' facts, without I/O.
//!
//! [`Gossip`] is the entry point: packets, exchanges and the time go in, packets and changes come out. The
//! SWIM protocol is implemented by foca (`swim.rs`). This module adds the members in the document
//! (`member_list.rs`), other broadcasts (`broadcast.rs`), and push-pull exchanges that repair what lost
//! packets have caused (`push_pull.rs`).

mod broadcast;
mod core;
mod member_list;
mod packet;
mod push_pull;
mod settings;
mod swim;

pub use self::core::{Gossip, GossipOutput};
pub use settings::GossipSettings;

#[cfg(test)]
mod fuzz;
#[cfg(test)]
mod sim;
#[cfg(test)]
mod tests;
