//! Accesses the files of a repository, in restic's layout. The files are encrypted, and each is
//! named by its SHA-256.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use raptor_sys::files::{create_directory, read_bounded, sha256, sync_directory, write_atomic};
use rustic_core::FileType;
use serde::{Deserialize, Serialize};

/// The type of a file in a restic repository, which determines the subdirectory that holds it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FileKind {
    /// The repository's single configuration file, which is the only file not named by its hash.
    Config,
    /// A copy of the repository's master key, encrypted with a password.
    Key,
    /// An index that tells which pack holds each chunk or directory tree.
    Index,
    /// The record of one snapshot, which refers to its root directory tree.
    Snapshot,
    /// A bundle of encrypted file chunks or directory trees.
    Pack,
}

impl FileKind {
    fn subdirectory(self) -> &'static str {
        match self {
            Self::Config => "",
            Self::Key => "keys",
            Self::Index => "index",
            Self::Snapshot => "snapshots",
            Self::Pack => "data",
        }
    }

    /// Returns the path of the file `id` of this kind, relative to the repository's root.
    ///
    /// # Errors
    ///
    /// Fails unless `id` consists of 64 lower-case hexadecimal digits. The ID of the configuration
    /// file is ignored.
    pub fn path(self, id: &str) -> io::Result<String> {
        match self {
            Self::Config => Ok("config".to_owned()),
            _ if !is_id(id) => Err(io::Error::new(ErrorKind::InvalidInput, "invalid file id")),
            Self::Pack => Ok(format!("{}/{}/{id}", self.subdirectory(), &id[..2])),
            _ => Ok(format!("{}/{id}", self.subdirectory())),
        }
    }

    /// Returns whether `content` matches the hash `id`. Always `true` for the configuration file,
    /// which has no hash.
    pub fn matches_hash(self, id: &str, content: &[u8]) -> bool {
        self == Self::Config || id_of(content) == id
    }
}

impl From<FileType> for FileKind {
    fn from(kind: FileType) -> Self {
        match kind {
            FileType::Config => Self::Config,
            FileType::Key => Self::Key,
            FileType::Index => Self::Index,
            FileType::Snapshot => Self::Snapshot,
            FileType::Pack => Self::Pack,
        }
    }
}

/// Access to the files of a local or remote restic repository.
///
/// A file's ID is its SHA-256 as 64 hexadecimal digits. The ID of the configuration file is
/// ignored.
pub trait RepositoryFiles: Send + Sync + 'static {
    /// Returns the ID and the size in bytes of each file of the given kind.
    ///
    /// # Errors
    ///
    /// Fails if the repository is unreachable or cannot be listed.
    fn list(&self, kind: FileKind) -> io::Result<Vec<(String, u32)>>;

    /// Returns the complete contents of a file.
    ///
    /// # Errors
    ///
    /// Fails with [`ErrorKind::NotFound`] only if the repository is reachable and lacks the file.
    /// Any other error means that the repository is unavailable.
    fn read(&self, kind: FileKind, id: &str) -> io::Result<Bytes>;

    /// Writes a file durably: it is on disk when this returns.
    ///
    /// # Errors
    ///
    /// Fails if the repository is unreachable or full, or if it rejects `content` because it does
    /// not match `id`.
    fn write(&self, kind: FileKind, id: &str, content: Bytes) -> io::Result<()>;

    /// Deletes a file. Only the member that keeps a repository may delete from it.
    ///
    /// # Errors
    ///
    /// The default implementation always fails with [`ErrorKind::PermissionDenied`].
    fn remove(&self, _kind: FileKind, _id: &str) -> io::Result<()> {
        Err(ErrorKind::PermissionDenied.into())
    }
}

/// Returns the ID that restic gives to `content`: its SHA-256 in hexadecimal.
pub(crate) fn id_of(content: &[u8]) -> String {
    // Reading a slice cannot fail.
    sha256(content).unwrap_or_default()
}

fn is_id(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// A restic repository in a local directory.
#[derive(Debug, Clone)]
pub struct LocalRepository(pub PathBuf);

impl LocalRepository {
    /// The maximum size of a repository file in bytes. Packs normally have 4 MiB, but the listing
    /// of a huge directory cannot be split over several packs.
    pub const FILE_SIZE_MAX: usize = 128 << 20;

    fn path(&self, kind: FileKind, id: &str) -> io::Result<PathBuf> {
        Ok(self.0.join(kind.path(id)?))
    }

    /// Returns the directory entries of all files of a kind, including partial files from
    /// interrupted writes.
    fn entries(&self, kind: FileKind) -> io::Result<Vec<fs::DirEntry>> {
        let read = |directory: &Path| match fs::read_dir(directory) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            entries => entries?.collect::<io::Result<Vec<_>>>(),
        };
        let entries = read(&self.0.join(kind.subdirectory()))?;
        if kind != FileKind::Pack {
            return Ok(entries);
        }
        let groups: io::Result<Vec<_>> = entries.iter().map(|group| read(&group.path())).collect();
        Ok(groups?.into_iter().flatten().collect())
    }

    pub(crate) fn remove_partial_files(&self) -> io::Result<()> {
        for kind in [FileKind::Index, FileKind::Snapshot, FileKind::Pack] {
            for entry in self.entries(kind)? {
                if entry.file_name().as_encoded_bytes().starts_with(b".") {
                    fs::remove_file(entry.path())?;
                }
            }
        }
        Ok(())
    }
}

impl RepositoryFiles for LocalRepository {
    fn list(&self, kind: FileKind) -> io::Result<Vec<(String, u32)>> {
        let mut found = Vec::new();
        for entry in self.entries(kind)? {
            let name = entry.file_name().to_string_lossy().into_owned();
            let id = match kind {
                FileKind::Config if name == "config" => "0".repeat(64),
                _ if is_id(&name) => name,
                _ => continue,
            };
            found.push((id, u32::try_from(entry.metadata()?.len()).unwrap_or(u32::MAX)));
        }
        Ok(found)
    }

    fn read(&self, kind: FileKind, id: &str) -> io::Result<Bytes> {
        let read = read_bounded(&self.path(kind, id)?, Self::FILE_SIZE_MAX as u64);
        read.map(Bytes::from).map_err(|error| error.source)
    }

    /// Writes a file after checking it against its hash, so that a writer can never alter an
    /// existing file.
    fn write(&self, kind: FileKind, id: &str, content: Bytes) -> io::Result<()> {
        let path = self.path(kind, id)?;
        let is_invalid =
            if kind == FileKind::Config { path.exists() } else { id_of(&content) != id };
        if is_invalid {
            return Err(io::Error::new(
                ErrorKind::InvalidInput,
                "the file's content does not match its name",
            ));
        }
        let directory = path.parent().unwrap_or(&self.0);
        let write = || {
            if !directory.exists() {
                create_directory(directory)?;
                directory.ancestors().skip(1).take(3).try_for_each(sync_directory)?;
            }
            write_atomic(&path, &content)
        };
        write().map_err(|error| error.source)
    }

    fn remove(&self, kind: FileKind, id: &str) -> io::Result<()> {
        fs::remove_file(self.path(kind, id)?)
    }
}
