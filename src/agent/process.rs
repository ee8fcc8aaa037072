//! Child processes: programs and terminals for users, hooks, file jobs, and the supervisor of the agent.

pub(crate) mod file_job;
pub mod hooks;
pub mod program;
pub mod supervisor;
pub(crate) mod terminal;
