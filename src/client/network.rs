//! TODO

pub mod port_check;
pub mod probe;
