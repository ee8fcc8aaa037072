//! TODO

pub mod agent_process;
pub mod copy_archive;
