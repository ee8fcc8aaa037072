use std::io;
use std::path::Path;

use raptor_model::display::printable_prefix;
use rustic_core::RusticError;
use serde::{Deserialize, Serialize};

/// A container chooses the names of its files, and they end up in `status`.
const TEXT_LENGTH_MAX: usize = 200;

/// It crosses from the process that copies to the agent, so its causes are text.
#[derive(Debug, Clone, PartialEq, thiserror::Error, Serialize, Deserialize)]
pub enum SnapshotError {
    #[error("cannot {step} {path}: {cause}")]
    File { step: String, path: String, cause: String },
    #[error("the disk with {0} has too little room")]
    NoRoom(String),
    #[error(
        "it needs a pause of {needed_seconds:.1} s; set a longer `pause` in the volume's `x-raptor`"
    )]
    PauseTooShort { needed_seconds: f64 },
    #[error("{0} changed although no task ran; a program outside the tasks may write it")]
    Unpaused(String),
    /// The store's files cannot be reached or written.
    #[error("{0}")]
    Unavailable(String),
    /// They can, and are not what they should be.
    #[error("the store is damaged: {0}")]
    Damaged(String),
}

pub(crate) fn shown(path: &Path) -> String {
    printable_prefix(&path.to_string_lossy(), TEXT_LENGTH_MAX)
}

impl SnapshotError {
    pub(crate) fn file<E: Into<io::Error>>(step: &str, path: &Path) -> impl FnOnce(E) -> Self {
        move |error| Self::File {
            step: step.to_owned(),
            path: shown(path),
            cause: error.into().to_string(),
        }
    }
}

impl From<Box<RusticError>> for SnapshotError {
    fn from(error: Box<RusticError>) -> Self {
        Self::Damaged(printable_prefix(&error.display_log(), TEXT_LENGTH_MAX))
    }
}
