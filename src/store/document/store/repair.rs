//! Reads a store that a crash or a bad disk may have damaged.

use std::path::{Path, PathBuf};
use std::{fmt, fs};

use raptor_model::ClusterId;
use raptor_sys::files::{FileError, write_atomic};

use crate::document::batch::Batch;
use crate::document::store::record::{self, FileScan};
use crate::document::store::{
    DocumentStoreError, HEADER_LENGTH, MAGIC, VERSION, generations, header, path_of,
};
use crate::document::version_vector::VersionVector;

/// Damage, and how it was repaired.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RepairNote {
    /// A write was interrupted when the machine stopped. It was never acknowledged.
    Interrupted {
        /// The file.
        path: PathBuf,
        /// How many bytes were removed.
        bytes: usize,
    },
    /// A file was damaged. What is missing comes from the other members.
    Damaged {
        /// The copy of the damaged file. As long as it is there, the damage is reported.
        copy: PathBuf,
    },
    /// The newest file is missing.
    Missing {
        /// The file.
        path: PathBuf,
    },
}

impl fmt::Display for RepairNote {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Interrupted { path, bytes } => write!(
                formatter,
                "{}: removed {bytes} bytes of an interrupted write",
                path.display()
            ),
            Self::Damaged { copy } => write!(
                formatter,
                "the document was damaged on this machine's disk, and its latest changes may be missing \
                 until another member answers; the damaged file is kept as {}",
                copy.display()
            ),
            Self::Missing { path } => write!(
                formatter,
                "{} is missing, and with it the latest changes until another member answers",
                path.display()
            ),
        }
    }
}

/// Everything that could be read.
#[derive(Debug, Default)]
pub(super) struct RecoveredStore {
    pub(super) batches: Vec<Batch>,
    pub(super) authors: VersionVector,
    /// The newest generation; 0 when there is none.
    pub(super) generation: u64,
    /// Length of its valid part.
    pub(super) length: u64,
    pub(super) needs_rewrite: bool,
    pub(super) notes: Vec<RepairNote>,
}

pub(super) fn read(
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
pub(super) fn damaged(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut copies: Vec<PathBuf> =
        entries.filter(|path| path.extension().is_some_and(|it| it == "damaged")).collect();
    copies.sort_unstable();
    copies
}
