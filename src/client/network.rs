//! Tests connections to members, relays their packets, and bans addresses.

pub mod bans;
pub mod port_check;
pub mod probe;
pub mod relay;
