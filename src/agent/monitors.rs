//! TODO

pub mod disks;
pub mod modules;
pub mod panics;
