//! The errors of taking, unpacking and maintaining snapshots.

use std::fmt::Display;
use std::io;
use std::path::Path;

use raptor_model::display::{format_bytes, printable_prefix};
use raptor_model::snapshot::OmissionReason;
use rustic_core::RusticError;
use serde::{Deserialize, Serialize};

/// The maximum length of a path or cause in an error. Containers choose their file names, and
/// errors appear in `status`.
const TEXT_LENGTH_MAX: usize = 200;

/// An error from taking, unpacking or maintaining a snapshot.
///
/// Causes are strings, because the error is serialised from the child process that does the work to
/// the agent.
#[derive(Debug, Clone, PartialEq, thiserror::Error, Serialize, Deserialize)]
pub enum SnapshotError {
    /// An operation on a local file failed.
    #[error("cannot {step} {path}: {cause}")]
    File {
        /// The failed operation as a verb, such as `read`.
        step: String,
        /// The file's path, shortened and made printable.
        path: String,
        /// The operating system's error message.
        cause: String,
    },
    /// The local disk that contains this path has too little free space.
    #[error("the disk with {0} does not have enough free space")]
    NoRoom(String),
    /// The member that keeps the repository has too little free space for the upload.
    #[error(
        "the upload needs about {}, and the receiving member has {} free for snapshots",
        format_bytes(*needed_bytes),
        format_bytes(*free_bytes)
    )]
    DoesNotFit {
        /// The estimated size of the volume's upload.
        needed_bytes: u64,
        /// The space that the repository has left for this volume.
        free_bytes: u64,
    },
    /// The listing of this directory exceeds the size limit of a restic tree.
    #[error(
        "the directory {0} has too many or too large files for a snapshot; spread its files over subdirectories"
    )]
    ExceedsFormat(String),
    /// The volume with this name was deleted or moved while the snapshot was taken.
    #[error("{0} was deleted in the meantime")]
    Deleted(String),
    /// The writers' pause expired before all changes had been captured.
    #[error("{}", OmissionReason::PauseTooShort { needed_ms: *needed_ms }.describe_with_remedy())]
    PauseTooShort {
        /// How long capturing the changes took.
        needed_ms: u64,
    },
    /// The file at this path changed although all of the volume's tasks were paused or stopped.
    #[error(
        "{0} changed although no task was running; a process outside the tasks may be writing to it"
    )]
    Unpaused(String),
    /// The repository is unreachable, or its files cannot be read or written.
    #[error("{0}")]
    Unavailable(String),
    /// The repository is reachable, but its data is missing or corrupt.
    #[error("the snapshot repository is damaged: {0}")]
    Damaged(String),
}

/// Formats a path for an error message: printable, and at most [`TEXT_LENGTH_MAX`] long.
pub(crate) fn display_path(path: &Path) -> String {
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
            path: display_path(path),
            cause: error.into().to_string(),
        }
    }
}

impl From<Box<RusticError>> for SnapshotError {
    fn from(error: Box<RusticError>) -> Self {
        Self::Damaged(printable_prefix(&error.display_log(), TEXT_LENGTH_MAX))
    }
}

/// A failed attempt to take a snapshot, with the volume that is to blame, if any.
pub(crate) struct SnapshotFailure {
    /// The volume whose size or content is the cause. The other volumes can be copied without it.
    pub(crate) volume: Option<String>,
    pub(crate) error: SnapshotError,
}

impl SnapshotFailure {
    /// Wraps an error that occurred during work on `volume`.
    pub(crate) fn in_volume(volume: &str) -> impl FnOnce(SnapshotError) -> Self {
        move |error| match error {
            SnapshotError::File { .. }
            | SnapshotError::NoRoom(_)
            | SnapshotError::DoesNotFit { .. }
            | SnapshotError::ExceedsFormat(_) => Self { volume: Some(volume.to_owned()), error },
            _ => error.into(),
        }
    }
}

impl From<SnapshotError> for SnapshotFailure {
    fn from(error: SnapshotError) -> Self {
        Self { volume: None, error }
    }
}
