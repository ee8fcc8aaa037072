//! Entry points that raptor calls itself: the agent, and the two ends of `raptor cp`.

pub mod agent_process;
pub mod copy_archive;
