//! Stores the document on disk. No other code writes to the document's directory.
//!
//! The directory has one file for each generation. `document-N` starts with all batches that were
//! in effect at one moment, and later batches are appended to it. The previous generation is kept
//! for repairing damage. `docs/internals/document.md` describes the formats.

mod history;
pub(crate) mod record;

use std::fmt;
use std::fs::{self, File};
use std::io::{self, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use raptor_model::{ClusterId, Genesis, Json, NodeId};
use raptor_sys::disk::{FlushScope, flush};
use raptor_sys::files::{FileError, create_directory, open_or_create, write_atomic};

use crate::document::batch::Batch;
use crate::document::batch_sync::VersionVector;
use crate::document::store::record::FileScan;
use crate::document::{Document, Snapshot};

pub use history::{HistoryLimits, HistoryWriter, find_entry, read_history};

/// The length in bytes above which a file is compacted, provided that it has also doubled since it
/// was written.
const COMPACTION_THRESHOLD: u64 = 1024 * 1024;

const MAGIC: &[u8; 8] = b"raptDOC\n";
const VERSION: u32 = 1;
/// The length of a file's header: the magic bytes, the version, the cluster's id, and a CRC-32 of
/// those.
const HEADER_LENGTH: usize = 32;

/// The document's directory, opened for writing. The caller must ensure that no other process has
/// it open.
#[derive(Debug)]
pub struct DocumentStore<F = File> {
    directory: PathBuf,
    cluster: ClusterId,
    generation: u64,
    file: F,
    /// The number of bytes of the current file that are valid and on disk.
    length: u64,
    /// The length of the current file when it was created, before anything was appended. After a
    /// restart, this is estimated.
    initial_length: u64,
    /// True if the current file must not be appended to, until [`DocumentStore::rewrite`] has
    /// replaced it.
    is_broken: bool,
}

/// The result of [`DocumentStore::open`].
#[derive(Debug)]
pub struct OpenedStore {
    /// The store, ready for appending.
    pub store: DocumentStore,
    /// The document that was read from disk.
    pub document: Document,
    /// The damage that was found, and how it was repaired.
    pub notes: Vec<RepairNote>,
}

/// Why the document's files cannot be read or written. The store remains usable after a failed
/// append, although it may need a rewrite first.
#[derive(Debug, thiserror::Error)]
pub enum DocumentStoreError {
    /// A file operation has failed.
    #[error(transparent)]
    File(#[from] FileError),
    /// An earlier write has failed, and [`DocumentStore::rewrite`] has not replaced the file yet.
    #[error("{path} must be rewritten after a failed write")]
    Broken {
        /// The file that must be replaced.
        path: PathBuf,
    },
    /// A file has a format that only another version of raptor can read.
    #[error("{path} has format version {version}; this build reads version 1")]
    Newer {
        /// The file that cannot be read.
        path: PathBuf,
        /// The format version in the file's header.
        version: u32,
    },
    /// A file's header has the id of another cluster.
    #[error("{path} belongs to another cluster")]
    OtherCluster {
        /// The other cluster's file.
        path: PathBuf,
    },
}

impl DocumentStore {
    /// Returns whether `directory` contains a document file.
    pub fn exists(directory: &Path) -> bool {
        !generations(directory).is_empty()
    }

    /// Reads the document in `directory`, and repairs any damage. Creates an empty document if
    /// there is none.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be read or written, has an unsupported format, or belongs to another
    /// cluster. No existing data is lost after an error.
    pub fn open(
        directory: &Path,
        genesis: &Genesis,
        me: NodeId,
    ) -> Result<OpenedStore, DocumentStoreError> {
        create_directory(directory)?;
        let cluster = genesis.cluster_id();
        let found = read_and_repair(directory, cluster)?;
        let mut document = Document::new(genesis.clone(), me);
        document.load(Snapshot { authors: found.authors, batches: found.batches });

        let path = path_of(directory, found.generation);
        let file = open_or_create(&path).map_err(FileError::new("open", &path))?;
        let mut store = Self {
            directory: directory.to_owned(),
            cluster,
            generation: found.generation,
            file,
            length: found.length,
            initial_length: found.length / 2,
            is_broken: false,
        };
        if found.needs_rewrite {
            store.rewrite(&document.snapshot())?;
        } else {
            store.file.truncate(found.length).map_err(FileError::new("truncate", &path))?;
        }
        Ok(OpenedStore { store, document, notes: found.notes })
    }

    /// Writes `snapshot` as a new generation, and removes all older generations except the previous
    /// one. This compacts the store, and repairs it after a failed write.
    ///
    /// # Errors
    ///
    /// Fails if the new file cannot be written. The store then continues with the old file, unless
    /// the new file is already in place.
    pub fn rewrite(&mut self, snapshot: &Snapshot) -> Result<(), DocumentStoreError> {
        let next = self.generation + 1;
        let path = path_of(&self.directory, next);
        let mut content = header(self.cluster);
        record::put_authors(&mut content, &snapshot.authors);
        for batch in &snapshot.batches {
            record::put_batches(&mut content, std::slice::from_ref(batch));
        }

        // A restart reads only the newest generation, so the old file must get no more writes once
        // the new file exists.
        let written = write_generation(&path, &content);
        self.is_broken |= path.exists();

        self.file = written?;
        self.length = content.len() as u64;
        self.initial_length = self.length;
        self.generation = next;
        self.is_broken = false;

        for old in generations(&self.directory).into_iter().filter(|old| old + 1 < next) {
            // A leftover file only takes space, and the next rewrite tries again.
            let _ = fs::remove_file(path_of(&self.directory, old));
        }
        Ok(())
    }

    /// Reads the current file back, and returns whether it is intact. If it is not, the next
    /// [`DocumentStore::rewrite`] repairs it.
    ///
    /// Call this once a day, so that damage is found while the document in memory is still
    /// complete.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read.
    pub fn verify_current_file(&mut self) -> Result<bool, DocumentStoreError> {
        let path = path_of(&self.directory, self.generation);
        let content = fs::read(&path).map_err(FileError::new("read", &path))?;
        let scan = record::scan(&content, HEADER_LENGTH);
        let is_intact = content.get(..HEADER_LENGTH) == Some(header(self.cluster).as_slice())
            && scan.damaged_at.is_none()
            && scan.length as u64 >= self.length;
        self.is_broken |= !is_intact;
        Ok(is_intact)
    }

    /// Removes the saved copies of damaged files, which stops the damage from being reported. Call
    /// this once a sync has shown that another member has the same document.
    pub fn remove_damaged_copies(&self) {
        for path in damaged_copies(&self.directory) {
            let _ = fs::remove_file(path);
        }
    }
}

impl<F: DiskFile> DocumentStore<F> {
    /// Appends `groups` of batches with a single flush. All of them are on disk when this returns.
    /// After a crash, each group is either complete or missing.
    ///
    /// # Errors
    ///
    /// Fails if the write or the flush fails, or if the store needs a rewrite after an earlier
    /// failure. None of the batches may then be applied or sent.
    pub fn append(&mut self, groups: &[Vec<Batch>]) -> Result<(), DocumentStoreError> {
        let path = path_of(&self.directory, self.generation);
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
            self.is_broken = self.file.truncate(self.length).is_err();
            return Err(FileError::new("write", &path)(error).into());
        }
        if let Err(error) = self.file.flush_to_disk() {
            // After a failed flush, the kernel may drop the data and report success the next time.
            // Never flush this file again.
            self.is_broken = true;
            // Otherwise the agent would read the rejected batches after a restart. If the
            // truncation fails too, the rewrite drops them.
            let _ = self.file.truncate(self.length);
            return Err(FileError::new("write", &path)(error).into());
        }
        self.length += bytes.len() as u64;
        Ok(())
    }

    /// Returns whether [`DocumentStore::rewrite`] should be called, because the file is broken, has
    /// grown a lot, or has no second copy yet.
    pub fn is_rewrite_due(&self) -> bool {
        // Writing a second generation early gives the first batches a second copy on disk.
        let is_alone = self.generation == 1 && self.length > HEADER_LENGTH as u64;
        self.is_broken
            || is_alone
            || self.length > COMPACTION_THRESHOLD.max(2 * self.initial_length)
    }
}

/// Writes `json` to `path` atomically, as readable JSON with sorted keys.
///
/// # Errors
///
/// Fails if the file cannot be written. An earlier export is then left intact.
pub fn write_pretty_json(json: &Json, path: &Path) -> Result<(), FileError> {
    write_atomic(path, format!("{json}\n").as_bytes())
}

/// Writes `content` to `path` atomically, and opens the file for appending.
fn write_generation(path: &Path, content: &[u8]) -> Result<File, FileError> {
    write_atomic(path, content)?;
    let mut file = open_or_create(path).map_err(FileError::new("open", path))?;
    file.truncate(content.len() as u64).map_err(FileError::new("open", path))?;
    Ok(file)
}

fn header(cluster: ClusterId) -> Vec<u8> {
    let mut header = [MAGIC.as_slice(), &VERSION.to_le_bytes(), cluster.as_bytes()].concat();
    header.extend_from_slice(&crc32fast::hash(&header).to_le_bytes());
    header
}

fn path_of(directory: &Path, generation: u64) -> PathBuf {
    directory.join(format!("document-{generation}"))
}

/// Returns the numbers of the generations that have a file in `directory`, oldest first.
fn generations(directory: &Path) -> Vec<u64> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let number = |entry: fs::DirEntry| {
        entry.file_name().to_str()?.strip_prefix("document-")?.parse::<u64>().ok()
    };
    let mut generations: Vec<u64> = entries.filter_map(number).collect();
    generations.sort_unstable();
    generations
}

/// The file operations that [`DocumentStore`] uses to append. Tests implement this trait to
/// simulate disk failures.
pub trait DiskFile {
    /// Appends all of `bytes` to the file.
    ///
    /// # Errors
    ///
    /// Fails if the write fails, for example on a full disk. Some of the bytes may then be in the
    /// file.
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;

    /// Waits until all appended bytes are on disk.
    ///
    /// # Errors
    ///
    /// Fails if the disk reports an error. The file's content on disk is then unknown.
    fn flush_to_disk(&mut self) -> io::Result<()>;

    /// Truncates the file to `length` bytes, so that the next bytes are appended there.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be truncated or flushed. The file may then be longer than `length`.
    fn truncate(&mut self, length: u64) -> io::Result<()>;
}

impl DiskFile for File {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.write_all(bytes)
    }

    fn flush_to_disk(&mut self) -> io::Result<()> {
        flush(self, FlushScope::Data)
    }

    fn truncate(&mut self, length: u64) -> io::Result<()> {
        if self.metadata()?.len() != length {
            self.set_len(length)?;
            flush(self, FlushScope::File)?;
        }
        self.seek(SeekFrom::Start(length)).map(drop)
    }
}

/// Damage that [`DocumentStore::open`] has found and repaired.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RepairNote {
    /// A write was interrupted when the machine stopped, and has been removed. It was never
    /// acknowledged.
    Interrupted {
        /// The file that ended with the incomplete write.
        path: PathBuf,
        /// The number of bytes that were removed.
        bytes: usize,
    },
    /// A file was damaged. The lost batches must come from other members.
    Damaged {
        /// The saved copy of the damaged file. The damage is reported for as long as this copy
        /// exists.
        copy: PathBuf,
    },
    /// Only one generation's file was found, so the newest file may have been lost.
    Missing {
        /// The file that is presumed to be missing.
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
                 until another member is reachable; the damaged file is kept as {}",
                copy.display()
            ),
            Self::Missing { path } => format!(
                "{} is missing, and with it the latest changes until another member is reachable",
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

/// Everything that could be read from the document's directory.
#[derive(Debug, Default)]
struct RecoveredStore {
    batches: Vec<Batch>,
    authors: VersionVector,
    /// The number of the newest generation, or 0 if there is none.
    generation: u64,
    /// The length in bytes of the valid part of the newest generation's file.
    length: u64,
    needs_rewrite: bool,
    notes: Vec<RepairNote>,
}

/// Reads the newest generation, and also the older ones if it is damaged. A damaged file is copied
/// for later inspection.
fn read_and_repair(
    directory: &Path,
    cluster: ClusterId,
) -> Result<RecoveredStore, DocumentStoreError> {
    let mut found = RecoveredStore::default();
    let generations = generations(directory);
    let Some(newest) = generations.last().copied() else {
        // The first generation is written like any other.
        found.needs_rewrite = true;
        return Ok(found);
    };
    found.generation = newest;
    let is_missing = newest > 1 && generations.len() == 1;
    if is_missing {
        found.notes.push(RepairNote::Missing { path: path_of(directory, newest + 1) });
    }
    found
        .notes
        .extend(damaged_copies(directory).into_iter().map(|copy| RepairNote::Damaged { copy }));

    for generation in generations.into_iter().rev() {
        let path = path_of(directory, generation);
        let content = fs::read(&path).map_err(FileError::new("read", &path))?;
        let scan = read_file(&content, &path, cluster)?;
        if generation == newest {
            found.length = scan.length as u64;
            found.needs_rewrite = scan.damaged_at.is_some();
            let surplus = content.len() - scan.length.min(content.len());
            if found.needs_rewrite {
                let copy = path.with_extension("damaged");
                // Copy the file now, because a later generation will replace it.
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

/// Scans the `content` of one generation's file. A corrupt header counts as damage, but an intact
/// header of another version or cluster is an error.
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

    let is_intact = found.len() == HEADER_LENGTH
        && found.starts_with(MAGIC)
        && found[HEADER_LENGTH - 4..] == crc32fast::hash(&found[..HEADER_LENGTH - 4]).to_le_bytes();
    if is_intact {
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

/// Returns the paths of the saved copies of damaged files.
fn damaged_copies(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut copies: Vec<PathBuf> = entries
        .filter(|path| path.extension().is_some_and(|extension| extension == "damaged"))
        .collect();
    copies.sort_unstable();
    copies
}

#[cfg(test)]
mod tests;
