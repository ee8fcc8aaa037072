//! Identifies the sender of a request.

use raptor_model::NodeId;

pub(crate) const REFUSES_COMMANDS: &str =
    "that machine refuses commands: `accept.commands` is false in its own file";

pub(crate) const REFUSES_TASKS: &str =
    "that machine refuses tasks: `accept.tasks` is false in its own file";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Caller {
    /// Whoever reaches the socket, and the agent itself.
    Owner,
    /// On a machine that refuses commands. Elsewhere it counts as the owner.
    FullMember,
    Worker(NodeId),
}
