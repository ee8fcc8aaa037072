//! Backups of a cluster's configuration, and the targets where they are stored.

mod archive;
pub mod catalog;
mod http_store;
mod sftp;
pub mod store;

use crate::secrets::SealError;

pub use archive::{AncestorClusters, Archive, ArchiveContent, ArchiveHeader};
pub use catalog::{BackupReceipt, FoundArchive};
pub use store::{BackupLocation, Credentials, StoreAccess};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ArchiveError {
    #[error("it is not a raptor backup, or its beginning was changed")]
    NotAnArchive,
    #[error(
        "it has format version {0}; this build reads version 3, so use the raptor version that wrote the backup"
    )]
    Version(u32),
    #[error("this recovery key does not decrypt it: it was encrypted for another key, or changed")]
    WrongKey,
    #[error("it was changed or is incomplete")]
    Altered,
    #[error("cannot encrypt it")]
    Seal(#[source] SealError),
    #[error("cannot read its content: {0}")]
    Content(String),
}

#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, thiserror::Error)]
#[error("{place}: cannot {step}: {why}")]
pub struct BackupStoreError {
    /// The target, without credentials.
    pub place: String,
    /// The operation: `read x`, `write x`, ...
    pub step: String,
    pub why: String,
}

impl BackupStoreError {
    fn new(place: &str, step: impl Into<String>, why: impl Into<String>) -> Self {
        Self { place: place.to_owned(), step: step.into(), why: why.into() }
    }
}

#[cfg(test)]
mod tests;
