//! Why a state exchange was refused.

use raptor_model::NodeId;

/// An error in the other member's message. None of its content was used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GossipError {
    /// The document does not name the other machine.
    #[error("{0:?} is not a member")]
    NotAMember(NodeId),
    /// The message is too large.
    #[error("a state exchange of {size} bytes from {node:?} exceeds the limit of {limit}")]
    TooLarge {
        /// The sender.
        node: NodeId,
        /// Its size in bytes.
        size: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// The message has the format of a later version.
    #[error(
        "{node:?} uses version {version} of the state exchange, which this build does not support"
    )]
    Version {
        /// The sender.
        node: NodeId,
        /// The message's version.
        version: u8,
    },
    /// The message cannot be decoded.
    #[error("cannot read the state exchange from {0:?}")]
    Malformed(NodeId),
}
