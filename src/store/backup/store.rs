//! The interface of backup targets: they store files by name.

use std::path::PathBuf;

use futures_util::future::BoxFuture;
use reqwest::Url;

use crate::backup::couchdb::CouchDb;
use crate::backup::credentials::Credentials;
use crate::backup::error::BackupStoreError;
use crate::backup::folder_store::FolderStore;
use crate::backup::s3::S3;
use crate::backup::sftp::Sftp;
use crate::backup::webdav::WebDav;

/// Suffix of an archive's name.
pub const ENDING: &str = ".raptor";

/// The supported URL schemes; a path means a folder or file on this computer.
pub const SCHEMES: [&str; 8] =
    ["http", "https", "webdav", "webdavs", "s3", "sftp", "couchdb", "couchdbs"];

/// The future result of a store.
pub type StoreFuture<'a, T> = BoxFuture<'a, Result<T, BackupStoreError>>;

/// Stores files by name.
pub trait BackupStore: Send + Sync {
    /// Reads a file; none if it does not exist.
    fn get<'a>(&'a self, name: &'a str) -> StoreFuture<'a, Option<Vec<u8>>>;
    /// Writes a file; replaces one of the same name.
    fn put<'a>(&'a self, name: &'a str, bytes: &'a [u8]) -> StoreFuture<'a, ()>;
    /// Deletes a file. A missing file is not an error.
    fn delete<'a>(&'a self, name: &'a str) -> StoreFuture<'a, ()>;
    /// A text in any format that contains the names of the files; empty if the target cannot list them.
    fn listing(&self) -> StoreFuture<'_, Vec<u8>>;
}

/// A backup target, and possibly one file in it.
pub struct BackupLocation {
    /// The address, for people.
    pub title: String,
    /// The target.
    pub store: Box<dyn BackupStore>,
    /// The archive in the address; none if the address is only a folder.
    pub file: Option<String>,
}

/// What opening a target needs besides its address.
#[derive(Debug, Clone, Default)]
pub struct StoreAccess {
    /// The credentials, if there are any.
    pub credentials: Option<Credentials>,
    /// raptor's own file of known SSH host keys.
    pub known_hosts: PathBuf,
    /// The SSH secret key to use.
    pub identity_file: Option<PathBuf>,
}

/// Opens the target at `address`. Connects to nothing yet.
///
/// # Errors
/// The address is invalid or contains a password.
pub fn open(address: &str, access: StoreAccess) -> Result<BackupLocation, BackupStoreError> {
    let refuse = |why: &str| BackupStoreError::new(address, "use this address", why);
    if !address.contains("://") {
        let (folder, file) = split_name(address);
        let folder = if folder.is_empty() { "." } else { folder };
        let store = Box::new(FolderStore::new(PathBuf::from(folder)));
        return Ok(BackupLocation { title: address.to_owned(), store, file });
    }
    let url = Url::parse(address).map_err(|error| refuse(&error.to_string()))?;
    if url.password().is_some() {
        // Do not repeat the address: it contains a password.
        let place = url.host_str().unwrap_or_default();
        let why = "an address must not contain a password; put it into a secret or a file";
        return Err(BackupStoreError::new(place, "use this address", why));
    }
    let (path, file) = split_name(url.path());
    let mut place = url.clone();
    place.set_path(path);
    let credentials = access.credentials.clone();
    let store: Box<dyn BackupStore> = match url.scheme() {
        "http" | "https" => Box::new(WebDav::plain(place, credentials)?),
        "webdav" | "webdavs" => Box::new(WebDav::open(&place, credentials)?),
        "couchdb" | "couchdbs" => Box::new(CouchDb::open(&place, credentials)?),
        "s3" => Box::new(S3::open(&place, credentials.as_ref())?),
        "sftp" => Box::new(Sftp::open(&place, access)?),
        other => {
            let known = SCHEMES.join(", ");
            return Err(refuse(&format!("{other:?} is not a path and not one of {known}")));
        }
    };
    Ok(BackupLocation { title: address.to_owned(), store, file })
}

/// Splits a path into its folder and the archive in it.
fn split_name(path: &str) -> (&str, Option<String>) {
    match path.rsplit_once('/') {
        Some((folder, name)) if name.ends_with(ENDING) => {
            (if folder.is_empty() { "/" } else { folder }, Some(name.to_owned()))
        }
        None if path.ends_with(ENDING) => ("", Some(path.to_owned())),
        _ => (path, None),
    }
}

/// Replaces the scheme by `https`, or by `http` if not `is_secure`.
pub(super) fn with_scheme(url: &Url, is_secure: bool) -> Result<Url, BackupStoreError> {
    let text = url.as_str();
    let rest = text.split_once("://").map_or(text, |(_, rest)| rest);
    let scheme = if is_secure { "https" } else { "http" };
    Url::parse(&format!("{scheme}://{rest}"))
        .map_err(|error| BackupStoreError::new(text, "use this address", error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_address_names_a_folder_or_one_backup_in_it() {
        for (path, folder, file) in [
            ("/a/b", "/a/b", None),
            ("/a/b/", "/a/b/", None),
            ("/a/x.raptor", "/a", Some("x.raptor")),
            ("x.raptor", "", Some("x.raptor")),
            ("/x.raptor", "/", Some("x.raptor")),
        ] {
            assert_eq!(split_name(path), (folder, file.map(str::to_owned)), "{path}");
        }
    }

    #[test]
    fn invalid_backup_address_is_refused_without_showing_its_password() {
        let error =
            |address: &str| open(address, StoreAccess::default()).err().unwrap().to_string();
        assert!(
            error("gopher://x/").contains("\"gopher\" is not a path and not one of http, https")
        );
        let message = error("https://me:hunter2@host/b");
        assert!(
            message.contains("an address must not contain a password")
                && !message.contains("hunter2"),
            "{message}"
        );
    }
}
