//! Entry points that only raptor itself invokes: the agent's process, and the sender and receiver
//! of `raptor cp`.

pub(crate) mod agent_process;
pub(crate) mod copy_archive;
