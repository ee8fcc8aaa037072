//! Child processes: programs and terminals for users, hooks, jobs, and the supervisor of the agent.

pub(crate) mod file_job;
pub mod hooks;
pub(crate) mod job;
pub mod program;
pub mod supervisor;
pub(crate) mod terminal;
