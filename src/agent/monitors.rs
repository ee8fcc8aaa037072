//! Watches this member's disks, engine, modules and panics, and announces what it finds.

pub(crate) mod disks;
pub(crate) mod engine;
pub(crate) mod modules;
pub mod panics;
