//! Backups of a cluster's configuration, and the targets where they are stored.

pub mod archive;
pub mod catalog;
pub mod couchdb;
pub mod credentials;
pub mod error;
mod folder_store;
mod http_store;
mod index;
pub mod s3;
mod sftp;
pub mod store;
mod webdav;

pub use archive::{AncestorClusters, Archive, ArchiveContent, ArchiveHeader};
pub use catalog::{BackupReceipt, FoundArchive};
pub use credentials::Credentials;
pub use error::ArchiveError;
pub use store::{BackupLocation, StoreAccess};

#[cfg(test)]
mod tests;
