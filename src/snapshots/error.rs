use std::fmt::Display;
use std::io;
use std::path::Path;

use raptor_model::display::{decimal_size, printable_prefix};
use raptor_model::snapshot::LeftOut;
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
        "the upload needs about {}, and the receiving member has {} for snapshots",
        decimal_size(*needed_bytes),
        decimal_size(*free_bytes)
    )]
    DoesNotFit { needed_bytes: u64, free_bytes: u64 },
    #[error(
        "the directory {0} holds too much for a snapshot; spread its files over subdirectories"
    )]
    ExceedsFormat(String),
    #[error("{0} was deleted meanwhile")]
    Deleted(String),
    #[error("{}", LeftOut::PauseTooShort { needed_ms: *needed_ms }.with_remedy())]
    PauseTooShort { needed_ms: u64 },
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
    pub(crate) fn damaged(cause: impl Display) -> Self {
        Self::Damaged(printable_prefix(&cause.to_string(), TEXT_LENGTH_MAX))
    }

    pub(crate) fn encoding(cause: impl Display) -> Self {
        Self::Unavailable(format!("cannot prepare the upload: {cause}"))
    }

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

/// Why an attempt to take a snapshot has failed.
pub(crate) struct Failure {
    /// The volume whose size or content is the cause. The other volumes can be copied without it.
    pub(crate) volume: Option<String>,
    pub(crate) error: SnapshotError,
}

impl Failure {
    /// Wraps an error that occurred during work on `volume`.
    pub(crate) fn of(volume: &str) -> impl FnOnce(SnapshotError) -> Self {
        move |error| match error {
            SnapshotError::File { .. }
            | SnapshotError::NoRoom(_)
            | SnapshotError::DoesNotFit { .. }
            | SnapshotError::ExceedsFormat(_) => Self { volume: Some(volume.to_owned()), error },
            _ => error.into(),
        }
    }
}

impl From<SnapshotError> for Failure {
    fn from(error: SnapshotError) -> Self {
        Self { volume: None, error }
    }
}
