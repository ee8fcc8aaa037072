//! Programs that run for others: processes, terminals, hooks.

pub mod hooks;
pub mod program;
pub mod supervisor;
pub mod terminal;
