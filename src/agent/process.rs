//! Starts child processes: terminals for users, jobs, and the supervised agent itself.

pub(crate) mod child_process;
pub(crate) mod file_job;
pub mod supervisor;
pub(crate) mod terminal;
