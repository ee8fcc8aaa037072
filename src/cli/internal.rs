//! Entry points that raptor calls itself: the agent, and the two ends of `raptor cp`.

pub(crate) mod agent_process;
pub(crate) mod copy_archive;
