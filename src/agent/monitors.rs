//! Watches this member's disks, modules and panics, and announces their problems.

pub mod disks;
pub mod modules;
pub mod panics;
