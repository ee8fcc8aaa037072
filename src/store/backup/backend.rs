//! The interface of backup targets, which store files by name, and the parsing of their addresses
//! and credentials. This file also has the simplest target, a local directory.

use std::io::ErrorKind;
use std::path::PathBuf;

use async_trait::async_trait;
use raptor_model::text_decoding::is_invisible;
use raptor_sys::files;
use raptor_sys::task::spawn_blocking;
use reqwest::Url;
use zeroize::Zeroizing;

use crate::backup::BackupTargetError;
use crate::backup::catalog::ARCHIVE_SIZE_MAX;
use crate::backup::conditional::ConditionalStore;
use crate::backup::http_backend::{CouchDb, WebDav};
use crate::backup::s3::S3;
use crate::backup::sftp::Sftp;

/// The suffix of an archive's file name.
pub(crate) const ARCHIVE_SUFFIX: &str = ".raptor";

/// The URL schemes that a backup target's address can have. An address without a scheme is a local
/// path.
pub(crate) const SCHEMES: [&str; 8] =
    ["http", "https", "webdav", "webdavs", "s3", "sftp", "couchdb", "couchdbs"];

/// A backup target: a place that stores files by name.
///
/// A name may include directories, separated by `/`, which are created as needed. Every method
/// fails if the target is unreachable or rejects the operation.
#[async_trait]
pub trait BackupBackend: Send + Sync {
    /// Reads the file `name`. Returns `None` if it does not exist.
    async fn get(&self, name: &str) -> Result<Option<Vec<u8>>, BackupTargetError>;
    /// Writes the file `name`, replacing any existing file of that name.
    async fn put(&self, name: &str, bytes: &[u8]) -> Result<(), BackupTargetError>;
    /// Deletes a file. A missing file is not an error.
    async fn delete(&self, name: &str) -> Result<(), BackupTargetError>;
    /// Returns a text in any format that contains the names of the target's files. The text is
    /// empty if the target cannot list them.
    async fn listing(&self) -> Result<Vec<u8>, BackupTargetError>;
    /// Returns the target's conditional writes, or `None` if it is not an S3 bucket.
    fn conditional(&self) -> Option<&dyn ConditionalStore> {
        None
    }
}

/// An opened backup target, and optionally one archive in it.
pub struct BackupLocation {
    /// The address as the user gave it, for messages.
    pub title: String,
    /// The client that reads and writes the target's files.
    pub backend: Box<dyn BackupBackend>,
    /// The name of the archive at the end of the address, or `None` if the address names only a
    /// directory.
    pub file: Option<String>,
}

/// The credentials and SSH files that are needed to access a backup target.
#[derive(Debug, Clone, Default)]
pub struct BackupTargetAccess {
    /// The credentials for a target that uses HTTP, including S3.
    pub credentials: Option<Credentials>,
    /// raptor's own file of known SSH host keys, for an SFTP target.
    pub known_hosts: PathBuf,
    /// The private SSH key for an SFTP target. `None` leaves the choice to the user's SSH
    /// configuration.
    pub identity_file: Option<PathBuf>,
}

/// Opens the backup target at `address`, which is a URL or a local path. This does not connect yet.
///
/// # Errors
///
/// Fails if the address is malformed, has an unknown scheme or contains a password, or if
/// credentials are missing for S3 or would be sent without TLS.
pub fn open(
    address: &str,
    access: BackupTargetAccess,
) -> Result<BackupLocation, BackupTargetError> {
    let reject = |why: &str| BackupTargetError::new(address, "use this address", why);
    if !address.contains("://") {
        let (directory, file) = split_name(address);
        let directory = if directory.is_empty() { "." } else { directory };
        let backend = Box::new(DirectoryBackend::new(PathBuf::from(directory)));
        return Ok(BackupLocation { title: address.to_owned(), backend, file });
    }

    let url = Url::parse(address).map_err(|error| reject(&error.to_string()))?;
    if url.password().is_some() {
        // Do not repeat the address: it contains a password.
        let place = url.host_str().unwrap_or_default();
        let why = "an address must not contain a password; put it into a secret or a file";
        return Err(BackupTargetError::new(place, "use this address", why));
    }

    let (path, file) = split_name(url.path());
    let mut place = url.clone();
    place.set_path(path);
    let credentials = access.credentials.clone();
    let backend: Box<dyn BackupBackend> = match url.scheme() {
        "http" | "https" => Box::new(WebDav::plain(place, credentials)?),
        "webdav" | "webdavs" => Box::new(WebDav::open(&place, credentials)?),
        "couchdb" | "couchdbs" => Box::new(CouchDb::open(&place, credentials)?),
        "s3" => Box::new(S3::open(&place, credentials.as_ref())?),
        "sftp" => Box::new(Sftp::open(&place, access)?),
        other => {
            let known = SCHEMES.join(", ");
            return Err(reject(&format!("{other:?} is not a path and not one of {known}")));
        }
    };
    Ok(BackupLocation { title: address.to_owned(), backend, file })
}

/// Splits a path into its directory and, if the path ends with one, the name of an archive.
fn split_name(path: &str) -> (&str, Option<String>) {
    match path.rsplit_once('/') {
        Some((directory, name)) if name.ends_with(ARCHIVE_SUFFIX) => {
            (if directory.is_empty() { "/" } else { directory }, Some(name.to_owned()))
        }
        None if path.ends_with(ARCHIVE_SUFFIX) => ("", Some(path.to_owned())),
        _ => (path, None),
    }
}

/// Returns `url` with the scheme `https` if `is_secure`, and otherwise with `http`.
pub(super) fn with_scheme(url: &Url, is_secure: bool) -> Result<Url, BackupTargetError> {
    let text = url.as_str();
    let rest = text.split_once("://").map_or(text, |(_, rest)| rest);
    let scheme = if is_secure { "https" } else { "http" };
    Url::parse(&format!("{scheme}://{rest}"))
        .map_err(|error| BackupTargetError::new(text, "use this address", error.to_string()))
}

/// The credentials for a backup target. They are wiped from memory when dropped, and `Debug` does
/// not show them.
#[derive(Clone)]
pub struct Credentials(Zeroizing<String>);

impl Credentials {
    /// Creates credentials from `USER:PASSWORD` or from a bearer token. For S3, `text` is the
    /// access key id, its secret and optionally a session token, separated by spaces.
    pub fn new(text: &str) -> Self {
        Self(Zeroizing::new(text.trim_matches(is_invisible).to_owned()))
    }

    /// Returns the user and the password, if the credentials have the form `USER:PASSWORD`.
    pub(super) fn user_and_password(&self) -> Option<(&str, &str)> {
        self.0.split_once(':')
    }

    pub(super) fn reveal(&self) -> &str {
        &self.0
    }
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Credentials")
    }
}

/// A backup target that is a directory on this host.
pub(super) struct DirectoryBackend(PathBuf);

impl DirectoryBackend {
    pub(super) fn new(path: PathBuf) -> Self {
        Self(path)
    }

    /// Returns the path of the file `name`. For a name with directories, fails if a component is
    /// neither a file nor a directory.
    ///
    /// Other users may be able to write to the target. A symbolic link there could lead outside it,
    /// and reading a pipe would never finish.
    async fn path(&self, name: &str) -> Result<PathBuf, BackupTargetError> {
        let mut path = self.0.clone();
        for part in name.split('/') {
            path.push(part);
            let found = tokio::fs::symlink_metadata(&path).await;
            if name.contains('/')
                && found.is_ok_and(|metadata| !metadata.is_dir() && !metadata.is_file())
            {
                return Err(self.fail(format!("use {name}"))(format!(
                    "{part} is not a regular file or directory"
                )));
            }
        }
        Ok(path)
    }

    fn fail(&self, step: String) -> impl FnOnce(String) -> BackupTargetError {
        let place = self.0.display().to_string();
        move |why| BackupTargetError { place, step, why }
    }
}

#[async_trait]
impl BackupBackend for DirectoryBackend {
    async fn get(&self, name: &str) -> Result<Option<Vec<u8>>, BackupTargetError> {
        let path = self.path(name).await?;
        let fail = self.fail(format!("read {name}"));
        let work = move || files::read_bounded(&path, ARCHIVE_SIZE_MAX);
        match spawn_blocking(work).await {
            Ok(Ok(bytes)) => Ok(Some(bytes)),
            Ok(Err(error)) if error.source.kind() == ErrorKind::NotFound => Ok(None),
            Ok(Err(error)) if error.source.kind() == ErrorKind::NotADirectory => {
                Err(fail(format!(
                    "the path leads through a file; give a directory (a file is only restored if \
                     its name ends with {ARCHIVE_SUFFIX})"
                )))
            }
            Ok(Err(error)) => Err(fail(error.source.to_string())),
            Err(error) => Err(fail(error.to_string())),
        }
    }

    async fn put(&self, name: &str, bytes: &[u8]) -> Result<(), BackupTargetError> {
        let directory = self.0.clone();
        let path = self.path(name).await?;
        let bytes = bytes.to_vec();
        let fail = self.fail(format!("write {name}"));
        let work = move || {
            let parent = path.parent().unwrap_or(&directory);
            if !parent.exists() {
                files::create_directory(parent)?;
                for ancestor in parent
                    .ancestors()
                    .skip(1)
                    .take_while(|ancestor| ancestor.starts_with(&directory))
                {
                    files::sync_directory(ancestor)?;
                }
            }
            files::write_atomic(&path, &bytes)
        };
        match spawn_blocking(work).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => Err(fail(error.source.to_string())),
            Err(error) => Err(fail(error.to_string())),
        }
    }

    async fn listing(&self) -> Result<Vec<u8>, BackupTargetError> {
        let fail =
            |error: std::io::Error| self.fail("list the backups".to_owned())(error.to_string());
        let mut entries = tokio::fs::read_dir(&self.0).await.map_err(fail)?;
        let mut names = Vec::new();
        while let Some(entry) = entries.next_entry().await.map_err(fail)? {
            names.extend_from_slice(entry.file_name().as_encoded_bytes());
            names.push(b'\n');
        }
        Ok(names)
    }

    async fn delete(&self, name: &str) -> Result<(), BackupTargetError> {
        match tokio::fs::remove_file(self.path(name).await?).await {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(self.fail(format!("remove {name}"))(error.to_string()))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_address_names_a_directory_or_one_backup_in_it() {
        for (path, directory, file) in [
            ("/a/b", "/a/b", None),
            ("/a/b/", "/a/b/", None),
            ("/a/x.raptor", "/a", Some("x.raptor")),
            ("x.raptor", "", Some("x.raptor")),
            ("/x.raptor", "/", Some("x.raptor")),
        ] {
            assert_eq!(split_name(path), (directory, file.map(str::to_owned)), "{path}");
        }
    }

    #[tokio::test]
    async fn link_in_a_directory_of_volumes_is_not_followed() {
        let target = tempfile::tempdir().unwrap();
        let other = tempfile::tempdir().unwrap();
        let backend = DirectoryBackend::new(target.path().to_owned());
        backend.put("volumes/a/config", b"one").await.unwrap();
        std::os::unix::fs::symlink(other.path(), target.path().join("volumes/b")).unwrap();
        assert!(backend.put("volumes/b/config", b"two").await.is_err());
        assert!(!other.path().join("config").exists());
    }

    #[test]
    fn invalid_backup_address_is_refused_without_showing_its_password() {
        let error =
            |address: &str| open(address, BackupTargetAccess::default()).err().unwrap().to_string();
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
