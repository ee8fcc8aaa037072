//! Identifies the sender of a request.

use raptor_model::NodeId;

pub(crate) const COMMANDS_REFUSED_MESSAGE: &str =
    "that machine refuses commands: `accept.commands` is false in its configuration file";

pub(crate) const TASKS_REFUSED_MESSAGE: &str =
    "that machine refuses tasks: `accept.tasks` is false in its configuration file";

/// The sender of an API request, classified by its rights.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Caller {
    /// A caller with all rights: a user of the unix socket, or the agent itself.
    Owner,
    /// A full member that calls a machine with `accept.commands = false`. Other machines treat it
    /// as [`Self::Owner`].
    FullMember,
    Worker(NodeId),
}
