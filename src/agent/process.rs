//! Starts child processes: terminals for users, jobs, and the supervised agent itself.

pub(crate) mod file_job;
pub(crate) mod job;
pub mod supervisor;
pub(crate) mod terminal;
