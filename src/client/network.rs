//! Tests connections to members.

pub mod port_check;
pub mod probe;
