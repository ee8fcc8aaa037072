//! Watches this member's disks, modules and panics, and announces their problems.

pub(crate) mod disks;
pub(crate) mod modules;
pub mod panics;
