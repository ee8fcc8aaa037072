//! The files of a store, in restic's layout. They are encrypted, and each is named by its SHA-256.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use raptor_sys::files::{create_folder, read_bounded, sha256, sync_folder, write_atomic};
use rustic_core::FileType;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FileKind {
    Config,
    Key,
    Index,
    Snapshot,
    Pack,
}

impl FileKind {
    fn folder(self) -> &'static str {
        match self {
            Self::Config => "",
            Self::Key => "keys",
            Self::Index => "index",
            Self::Snapshot => "snapshots",
            Self::Pack => "data",
        }
    }

    /// Where a repository has this file. Fails unless `id` is one.
    pub fn path(self, id: &str) -> io::Result<String> {
        match self {
            Self::Config => Ok("config".to_owned()),
            _ if !is_id(id) => Err(io::Error::new(ErrorKind::InvalidInput, "no id of a file")),
            Self::Pack => Ok(format!("{}/{}/{id}", self.folder(), &id[..2])),
            _ => Ok(format!("{}/{id}", self.folder())),
        }
    }

    /// Whether `content` is that of the file `id`. Nothing tells that of the config.
    pub fn is_whole(self, id: &str, content: &[u8]) -> bool {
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

/// A store on this machine or another. Ids are 64 hexadecimal digits; that of the config means nothing.
pub trait StoreFiles: Send + Sync + 'static {
    /// The id and the size of each.
    fn list(&self, kind: FileKind) -> io::Result<Vec<(String, u32)>>;

    /// Fails with [`ErrorKind::NotFound`] if the store answers, and lacks the file.
    fn read(&self, kind: FileKind, id: &str) -> io::Result<Bytes>;

    /// The file is on disk when this returns.
    fn write(&self, kind: FileKind, id: &str, content: Bytes) -> io::Result<()>;

    /// Only the member that keeps a store deletes from it.
    fn remove(&self, _kind: FileKind, _id: &str) -> io::Result<()> {
        Err(ErrorKind::PermissionDenied.into())
    }
}

pub(crate) fn id_of(content: &[u8]) -> String {
    // Reading a slice cannot fail.
    sha256(content).unwrap_or_default()
}

fn is_id(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

#[derive(Debug, Clone)]
pub struct StoreFolder(pub PathBuf);

impl StoreFolder {
    /// Packs have 4 MiB, but the list of a huge folder is never cut in two.
    pub const FILE_SIZE_MAX: usize = 128 << 20;

    fn path(&self, kind: FileKind, id: &str) -> io::Result<PathBuf> {
        Ok(self.0.join(kind.path(id)?))
    }

    /// All files of a kind, and what interrupted writes have left.
    fn entries(&self, kind: FileKind) -> io::Result<Vec<fs::DirEntry>> {
        let read = |folder: &Path| match fs::read_dir(folder) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            entries => entries?.collect::<io::Result<Vec<_>>>(),
        };
        let entries = read(&self.0.join(kind.folder()))?;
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

impl StoreFiles for StoreFolder {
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

    /// Whoever may write cannot change a file that is there.
    fn write(&self, kind: FileKind, id: &str, content: Bytes) -> io::Result<()> {
        let path = self.path(kind, id)?;
        if if kind == FileKind::Config { path.exists() } else { id_of(&content) != id } {
            return Err(io::Error::new(ErrorKind::InvalidInput, "the file does not fit its name"));
        }
        let folder = path.parent().unwrap_or(&self.0);
        let write = || {
            if !folder.exists() {
                create_folder(folder)?;
                folder.ancestors().skip(1).take(3).try_for_each(sync_folder)?;
            }
            write_atomic(&path, &content)
        };
        write().map_err(|error| error.source)
    }

    fn remove(&self, kind: FileKind, id: &str) -> io::Result<()> {
        fs::remove_file(self.path(kind, id)?)
    }
}
