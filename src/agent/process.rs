//! Starts child processes: commands and terminals for users, hooks, jobs, and the supervised agent
//! itself.

pub(crate) mod file_job;
pub mod hooks;
pub(crate) mod job;
pub mod program;
pub mod supervisor;
pub(crate) mod terminal;
