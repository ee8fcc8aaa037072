//! The document on disk. Only this code writes its folder.
//!
//! The folder has generations: `document-N` starts with all batches that counted at one moment, and the
//! later ones are appended. The generation before the newest is kept, to repair damage. Formats:
//! `docs/internals/document.md`.

mod history;
pub(crate) mod record;

use std::fmt;
use std::fs::{self, File};
use std::io::{self, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use raptor_model::{ClusterId, Genesis, Json, NodeId};
use raptor_sys::disk::{Flush, flush};
use raptor_sys::files::{FileError, create_folder, open_or_create, write_atomic};

use crate::document::batch::Batch;
use crate::document::batch_sync::VersionVector;
use crate::document::store::record::FileScan;
use crate::document::{Document, Snapshot};

pub use history::{HistoryLimits, HistoryWriter, find_entry, read_history};

/// A file is written anew when it is longer than this, and twice as long as then. In bytes.
const LENGTH_MAX: u64 = 1024 * 1024;

const MAGIC: &[u8; 8] = b"raptDOC\n";
const VERSION: u32 = 1;
/// Magic, version, cluster id, crc32 of these.
const HEADER_LENGTH: usize = 32;

/// The document's folder, open for writing. The caller makes sure that nobody else has it open.
#[derive(Debug)]
pub struct DocumentStore<F = File> {
    folder: PathBuf,
    cluster: ClusterId,
    generation: u64,
    file: F,
    /// Bytes that are valid and on disk.
    length: u64,
    /// Length when the file was written anew.
    first_length: u64,
    is_broken: bool,
}

#[derive(Debug)]
pub struct OpenedStore {
    pub store: DocumentStore,
    pub document: Document,
    /// Damage that was found, and how it was repaired.
    pub notes: Vec<RepairNote>,
}

/// Why the store cannot be used. After a failed [`DocumentStore::append`] it still can.
#[derive(Debug, thiserror::Error)]
pub enum DocumentStoreError {
    #[error(transparent)]
    File(#[from] FileError),
    /// An earlier write failed, and the file was not written anew since.
    #[error("{path} must be written anew after a failed write")]
    Broken { path: PathBuf },
    #[error("{path} has format version {version}; this build reads version 1")]
    Newer { path: PathBuf, version: u32 },
    /// Written by a version before the first release.
    #[error("{folder} contains a document of an older format, which this build cannot read")]
    Older { folder: PathBuf },
    #[error("{path} belongs to another cluster")]
    OtherCluster { path: PathBuf },
}

impl DocumentStore {
    pub fn exists(folder: &Path) -> bool {
        !generations(folder).is_empty()
    }

    /// Reads and repairs the content of `folder`, and reports the repairs. Creates an empty document if there
    /// is none. An error loses no existing data.
    pub fn open(
        folder: &Path,
        genesis: &Genesis,
        me: NodeId,
    ) -> Result<OpenedStore, DocumentStoreError> {
        if folder.join("genesis.json").exists() {
            return Err(DocumentStoreError::Older { folder: folder.to_owned() });
        }
        create_folder(folder)?;
        let cluster = genesis.cluster_id();
        let found = read_and_repair(folder, cluster)?;
        let mut document = Document::new(genesis.clone(), me);
        let (authors, batches) = (found.authors, found.batches);
        document.load(Snapshot { authors, batches });
        let path = path_of(folder, found.generation);
        let file = open_or_create(&path).map_err(FileError::new("open", &path))?;
        let mut store = Self {
            folder: folder.to_owned(),
            cluster,
            generation: found.generation,
            file,
            length: found.length,
            first_length: found.length / 2,
            is_broken: false,
        };
        if found.needs_rewrite {
            store.rewrite(&document.snapshot())?;
        } else {
            store.file.cut(found.length).map_err(FileError::new("truncate", &path))?;
        }
        Ok(OpenedStore { store, document, notes: found.notes })
    }

    /// Starts a new generation with all of the document, and removes all but the last old one. This also
    /// repairs the store after a failed write. After an error the store continues with the old file, unless the
    /// new file is already in place.
    pub fn rewrite(&mut self, snapshot: &Snapshot) -> Result<(), DocumentStoreError> {
        let next = self.generation + 1;
        let path = path_of(&self.folder, next);
        let mut content = header(self.cluster);
        record::put_authors(&mut content, &snapshot.authors);
        for batch in &snapshot.batches {
            record::put_batches(&mut content, std::slice::from_ref(batch));
        }

        // After a restart only the newest generation counts, so the old file must get no more writes once it exists.
        let written = write_generation(&path, &content);
        self.is_broken |= path.exists();

        self.file = written?;
        self.length = content.len() as u64;
        self.first_length = self.length;
        self.generation = next;
        self.is_broken = false;
        for old in generations(&self.folder).into_iter().filter(|old| old + 1 < next) {
            // A file that stays only takes space; the next time tries again.
            let _ = fs::remove_file(path_of(&self.folder, old));
        }
        Ok(())
    }

    /// Reads the file again. True if it is sound; otherwise the next [`DocumentStore::rewrite`] repairs it.
    /// Call it once a day, while the memory still has everything.
    pub fn check(&mut self) -> Result<bool, DocumentStoreError> {
        let path = path_of(&self.folder, self.generation);
        let content = fs::read(&path).map_err(FileError::new("read", &path))?;
        let scan = record::scan(&content, HEADER_LENGTH);
        let is_sound = content.get(..HEADER_LENGTH) == Some(header(self.cluster).as_slice())
            && scan.damaged_at.is_none()
            && scan.length as u64 >= self.length;
        self.is_broken |= !is_sound;
        Ok(is_sound)
    }

    /// Removes the copies of damaged files. Call it when an exchange with another member has shown that both
    /// have the same.
    pub fn forget_damage(&self) {
        for path in damaged(&self.folder) {
            let _ = fs::remove_file(path);
        }
    }
}

impl<F: DiskFile> DocumentStore<F> {
    /// Stores batches of one or more writes with one flush; all are on disk when this returns, or none
    /// counts. Batches of one `group` are there together or not at all after a crash. After an error none of
    /// them may be applied or sent.
    pub fn append(&mut self, groups: &[Vec<Batch>]) -> Result<(), DocumentStoreError> {
        let path = path_of(&self.folder, self.generation);
        if self.is_broken {
            return Err(DocumentStoreError::Broken { path });
        }
        let mut bytes = Vec::new();
        for group in groups {
            record::put_batches(&mut bytes, group);
        }
        if bytes.is_empty() {
            return Ok(());
        }
        if let Err(error) = self.file.append(&bytes) {
            self.is_broken = self.file.cut(self.length).is_err();
            return Err(FileError::new("write", &path)(error).into());
        }
        if let Err(error) = self.file.flush_to_disk() {
            // The system may forget what it could not write, and then report success: never ask it again.
            self.is_broken = true;
            // The next agent would read the rejected batches. If this fails too, the rewrite drops them.
            let _ = self.file.cut(self.length);
            return Err(FileError::new("write", &path)(error).into());
        }
        self.length += bytes.len() as u64;
        Ok(())
    }

    pub fn is_rewrite_due(&self) -> bool {
        // The beginning exists twice as soon as there is a second generation.
        let is_alone = self.generation == 1 && self.length > HEADER_LENGTH as u64;
        self.is_broken || is_alone || self.length > LENGTH_MAX.max(2 * self.first_length)
    }
}

/// Writes a value as readable JSON with sorted keys. After an error an earlier export stays.
pub fn export(json: &Json, path: &Path) -> Result<(), FileError> {
    write_atomic(path, format!("{json}\n").as_bytes())
}

/// Writes `content` to `path` atomically, and opens the file for appending.
fn write_generation(path: &Path, content: &[u8]) -> Result<File, FileError> {
    write_atomic(path, content)?;
    let mut file = open_or_create(path).map_err(FileError::new("open", path))?;
    file.cut(content.len() as u64).map_err(FileError::new("open", path))?;
    Ok(file)
}

fn header(cluster: ClusterId) -> Vec<u8> {
    let mut header = [MAGIC.as_slice(), &VERSION.to_le_bytes(), cluster.as_bytes()].concat();
    header.extend_from_slice(&crc32fast::hash(&header).to_le_bytes());
    header
}

fn path_of(folder: &Path, generation: u64) -> PathBuf {
    folder.join(format!("document-{generation}"))
}

/// The generations that have a file, oldest first.
fn generations(folder: &Path) -> Vec<u64> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let number = |entry: fs::DirEntry| {
        entry.file_name().to_str()?.strip_prefix("document-")?.parse::<u64>().ok()
    };
    let mut generations: Vec<u64> = entries.filter_map(number).collect();
    generations.sort_unstable();
    generations
}

/// The file operations of the store; tests make them fail.
pub trait DiskFile {
    /// Appends all bytes. After an error some of them may be in the file.
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;

    /// Waits until all bytes are on disk. After an error it is unknown what is there.
    fn flush_to_disk(&mut self) -> io::Result<()>;

    /// Removes all bytes from `length` on; the next ones are appended there. After an error the file may be
    /// longer.
    fn cut(&mut self, length: u64) -> io::Result<()>;
}

impl DiskFile for File {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.write_all(bytes)
    }

    fn flush_to_disk(&mut self) -> io::Result<()> {
        flush(self, Flush::Data)
    }

    fn cut(&mut self, length: u64) -> io::Result<()> {
        if self.metadata()?.len() != length {
            self.set_len(length)?;
            flush(self, Flush::File)?;
        }
        self.seek(SeekFrom::Start(length)).map(drop)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RepairNote {
    /// A write was interrupted when the machine stopped. It was never acknowledged.
    Interrupted {
        path: PathBuf,
        bytes: usize,
    },
    /// A file was damaged. What is missing comes from the other members.
    Damaged {
        /// The copy of the damaged file. As long as it is there, the damage is reported.
        copy: PathBuf,
    },
    Missing {
        path: PathBuf,
    },
}

impl RepairNote {
    /// Describes the repair for users. `machine` names the machine on which it has happened.
    pub fn describe(&self, machine: &str) -> String {
        match self {
            Self::Interrupted { path, bytes } => {
                format!("{}: removed {bytes} bytes of an interrupted write", path.display())
            }
            Self::Damaged { copy } => format!(
                "the document was damaged on {machine}'s disk, and its latest changes may be missing \
                 until another member answers; the damaged file is kept as {}",
                copy.display()
            ),
            Self::Missing { path } => format!(
                "{} is missing, and with it the latest changes until another member answers",
                path.display()
            ),
        }
    }
}

impl fmt::Display for RepairNote {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.describe("this machine"))
    }
}

/// Everything that could be read.
#[derive(Debug, Default)]
struct RecoveredStore {
    batches: Vec<Batch>,
    authors: VersionVector,
    /// The newest generation; 0 when there is none.
    generation: u64,
    /// Length of its valid part.
    length: u64,
    needs_rewrite: bool,
    notes: Vec<RepairNote>,
}

/// Reads a store that a crash or a bad disk may have damaged.
fn read_and_repair(
    folder: &Path,
    cluster: ClusterId,
) -> Result<RecoveredStore, DocumentStoreError> {
    let mut found = RecoveredStore::default();
    let generations = generations(folder);
    let Some(newest) = generations.last().copied() else {
        // The first generation is written like any other.
        found.needs_rewrite = true;
        return Ok(found);
    };
    found.generation = newest;
    let is_missing = newest > 1 && generations.len() == 1;
    if is_missing {
        found.notes.push(RepairNote::Missing { path: path_of(folder, newest + 1) });
    }
    found.notes.extend(damaged(folder).into_iter().map(|copy| RepairNote::Damaged { copy }));
    for generation in generations.into_iter().rev() {
        let path = path_of(folder, generation);
        let content = fs::read(&path).map_err(FileError::new("read", &path))?;
        let scan = read_file(&content, &path, cluster)?;
        if generation == newest {
            found.length = scan.length as u64;
            found.needs_rewrite = scan.damaged_at.is_some();
            let surplus = content.len() - scan.length.min(content.len());
            if found.needs_rewrite {
                let copy = path.with_extension("damaged");
                // Copied first: the next generation replaces the file.
                write_atomic(&copy, &content)?;
                found.notes.push(RepairNote::Damaged { copy });
            } else if surplus > 0 {
                found.notes.push(RepairNote::Interrupted { path, bytes: surplus });
            }
        }
        found.batches.extend(scan.batches);
        for (author, latest) in scan.authors.0 {
            found.authors.merge(author, latest);
        }
        if !found.needs_rewrite {
            break;
        }
    }
    found.needs_rewrite |= is_missing;
    Ok(found)
}

fn read_file(
    content: &[u8],
    path: &Path,
    cluster: ClusterId,
) -> Result<FileScan, DocumentStoreError> {
    let expected = header(cluster);
    let found = content.get(..HEADER_LENGTH).unwrap_or_default();
    if found == expected {
        return Ok(record::scan(content, HEADER_LENGTH));
    }
    let is_sound = found.len() == HEADER_LENGTH
        && found.starts_with(MAGIC)
        && found[HEADER_LENGTH - 4..] == crc32fast::hash(&found[..HEADER_LENGTH - 4]).to_le_bytes();
    if is_sound {
        let version = u32::from_le_bytes([found[8], found[9], found[10], found[11]]);
        let path = path.to_owned();
        return Err(if version == VERSION {
            DocumentStoreError::OtherCluster { path }
        } else {
            DocumentStoreError::Newer { path, version }
        });
    }
    let scan = record::scan(content, HEADER_LENGTH.min(content.len()));
    Ok(FileScan { damaged_at: Some(0), ..scan })
}

/// The copies of damaged files.
fn damaged(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut copies: Vec<PathBuf> = entries
        .filter(|path| path.extension().is_some_and(|extension| extension == "damaged"))
        .collect();
    copies.sort_unstable();
    copies
}

#[cfg(test)]
mod tests;
