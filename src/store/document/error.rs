//! Why a write or a batch is refused.

use raptor_model::{FieldChangeError, NodeId};

use crate::document::batch::BatchError;

/// Why a write or a batch is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DocumentError {
    /// The change does not fit the document.
    #[error(transparent)]
    Change(#[from] FieldChangeError),
    /// The batch would break the format.
    #[error(transparent)]
    Batch(#[from] BatchError),
    /// Signed by somebody else, or for another cluster.
    #[error("an update that names {author} as its author is not signed by it for this cluster")]
    Forged {
        /// The author that it names, shortened.
        author: String,
    },
    /// This machine is not a member, so nobody would accept what it writes.
    #[error("{author:?} is not admitted to the cluster and cannot write its document")]
    NotAdmitted {
        /// This machine's key.
        author: NodeId,
    },
    /// Too many batches wait for the admission of their authors.
    #[error("too many updates of unknown authors wait; dropped one")]
    StrangersFull,
    /// The document has reached its limit. Removing or replacing values still works.
    #[error("the document has {0} bytes; the limit is 64 MiB")]
    Full(usize),
}
