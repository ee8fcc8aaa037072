//! Backups of a cluster's configuration, and the backup targets that store them.
//!
//! An [`Archive`] is the encrypted backup file. [`backend::open`] turns an address into a backup
//! target, and [`catalog`] writes and finds archives there.

mod archive;
pub mod backend;
pub mod catalog;
pub mod conditional;
mod http_backend;
mod s3;
mod sftp;

use crate::secrets::SealError;

pub use archive::{AncestorClusters, Archive, ArchiveContent, ArchiveHeader};
pub use backend::{BackupLocation, BackupTargetAccess, Credentials};
pub use catalog::{BackupReceipt, FoundArchive};

/// Why a backup archive cannot be created or opened.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ArchiveError {
    /// The file does not begin with a valid archive header.
    #[error("it is not a raptor backup, or its beginning was changed")]
    NotAnArchive,
    #[error(
        "it has format version {0}; this build reads versions 2 to 4, so use the raptor version that wrote the backup"
    )]
    /// The archive has this format version, which this build cannot read.
    Version(u32),
    /// The recovery key is not one of the archive's recipients.
    #[error("this recovery key does not decrypt it: it was encrypted for another key, or changed")]
    WrongKey,
    /// The archive has been modified or truncated.
    #[error("it was changed or is incomplete")]
    Altered,
    /// The archive's content could not be encrypted.
    #[error("cannot encrypt it")]
    Seal(#[source] SealError),
    /// The archive's content is not valid JSON of the expected form, or contradicts its header.
    #[error("cannot read its content: {0}")]
    Content(String),
}

/// A failed operation on a backup target.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, thiserror::Error)]
#[error("{place}: cannot {step}: {why}")]
pub struct BackupTargetError {
    /// The address of the backup target, without credentials.
    pub place: String,
    /// The operation that failed, such as `read NAME` or `write NAME`.
    pub step: String,
    /// The cause of the failure, as a message for users.
    pub why: String,
}

impl BackupTargetError {
    fn new(place: &str, step: impl Into<String>, why: impl Into<String>) -> Self {
        Self { place: place.to_owned(), step: step.into(), why: why.into() }
    }
}

#[cfg(test)]
mod tests;
