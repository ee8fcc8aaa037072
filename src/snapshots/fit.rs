//! Checks that an upload fits into its repository before anything is sent.
//!
//! Usually all changed files fit even without deduplication and compression. Only if they do not
//! are they read, to measure how much would really be uploaded.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use raptor_model::snapshot::RepositorySpace;
use rustic_core::Id;
use serde::{Deserialize, Serialize};

use crate::archive::needs_new_tree;
use crate::chunks::{Chunk, Chunks};
use crate::error::{SnapshotError, SnapshotFailure, display_path};
use crate::packs::{PackStore, hash_of, short_id};
use crate::repository::CHUNK_SIZE;
use crate::scan::{Directory, EntryState, ScannedVolume};
use crate::tree_blob::TREE_SIZE_MAX;

/// The typical compressed size of one node in a tree. `CHUNK_ID_BYTES` is added for each of the
/// node's chunks.
const NODE_BYTES: u64 = 20;
const CHUNK_ID_BYTES: u64 = 35;

/// The bytes that encryption, the pack's header and the index add to each chunk.
const CHUNK_OVERHEAD: u64 = 130;

/// How long a volume that was measured as too large is not measured again, as a multiple of the
/// time that the measurement took.
const REUSE_FACTOR: u32 = 50;

/// An estimate of how many bytes a volume would add to a repository, made by reading its changed
/// files.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct MeasuredUploadSize {
    /// The bytes counted after deduplication and compression. Counting stops as soon as the volume
    /// cannot fit.
    counted: u64,
    /// The sum of `counted` and the size of the files that were not read.
    estimate: u64,
    /// The volume's [`UploadEstimate::upper_bound`] at the time of the measurement.
    upper_bound: u64,
    at: SystemTime,
    valid_for: Duration,
}

impl MeasuredUploadSize {
    /// Returns whether this measurement still shows that the volume does not fit. Returns `false`
    /// if it has expired, or if the volume has shrunk or the free space has grown enough to measure
    /// again.
    fn still_rejects(&self, upper_bound: u64, space: RepositorySpace) -> bool {
        let shrunk_by = self.upper_bound.saturating_sub(upper_bound);
        self.at.elapsed().is_ok_and(|age| age < self.valid_for)
            && !space.fits(self.counted.saturating_sub(shrunk_by))
    }
}

/// The size of an upload in bytes as estimated from metadata alone, without deduplication or
/// compression.
#[derive(Default)]
struct UploadEstimate {
    trees: u64,
    changed_files: u64,
}

impl UploadEstimate {
    fn upper_bound(&self) -> u64 {
        self.trees.saturating_add(self.changed_files)
    }

    /// Adds the sizes of `directory` and everything below it. Returns whether the directory needs a
    /// new tree.
    fn add(&mut self, directory: &Directory, path: &Path) -> Result<bool, SnapshotError> {
        let mut is_rewritten = needs_new_tree(directory);
        let mut tree_bytes = CHUNK_OVERHEAD;
        for entry in &directory.entries {
            let chunks = entry.data_bytes.div_ceil(CHUNK_SIZE as u64);
            tree_bytes += NODE_BYTES + chunks * CHUNK_ID_BYTES;
            if matches!(entry.state, EntryState::Changed) {
                let bytes = entry.data_bytes + chunks * CHUNK_OVERHEAD;
                self.changed_files = self.changed_files.saturating_add(bytes);
            }
            if let Some(inner) = &entry.directory {
                is_rewritten |= self.add(inner, &path.join(&*entry.name))?;
            }
        }

        if tree_bytes > TREE_SIZE_MAX as u64 {
            return Err(SnapshotError::ExceedsFormat(display_path(path)));
        }
        if is_rewritten {
            self.trees += tree_bytes;
        }
        Ok(is_rewritten)
    }
}

/// Checks that the volumes together fit into `space`, and otherwise fails for the volume that needs
/// the most. Measurements are cached in files whose paths start with `cache_prefix`.
pub(crate) fn check_fit(
    volumes: &[ScannedVolume],
    space: RepositorySpace,
    packs: &mut PackStore,
    cache_prefix: &Path,
) -> Result<(), SnapshotFailure> {
    let mut estimates = Vec::new();
    for volume in volumes {
        let mut estimate = UploadEstimate::default();
        estimate
            .add(&volume.tree, Path::new(""))
            .map_err(SnapshotFailure::in_volume(&volume.name))?;
        estimates.push(estimate);
    }
    if space.fits(estimates.iter().map(UploadEstimate::upper_bound).fold(0, u64::saturating_add)) {
        return Ok(());
    }

    let mut needs = Vec::new();
    for (volume, estimate) in volumes.iter().zip(&estimates) {
        let cache_file = cache_prefix.with_added_extension(&volume.name);
        let measurement = match read_measurement(&cache_file) {
            Some(earlier) if earlier.still_rejects(estimate.upper_bound(), space) => earlier,
            _ => measure(volume, estimate, space, packs),
        };
        if let Ok(json) = serde_json::to_vec(&measurement) {
            // Ignore errors, because without the cached result the next snapshot simply measures
            // again.
            let _ = fs::write(cache_file, json);
        }
        needs.push(measurement.estimate);
    }

    let total = needs.iter().copied().fold(0, u64::saturating_add);
    match volumes.iter().zip(needs).max_by_key(|(_, needed)| *needed) {
        Some((volume, needed_bytes)) if !space.fits(total) => {
            let free_bytes = space.available_for(total).saturating_sub(total - needed_bytes);
            Err(SnapshotFailure::in_volume(&volume.name)(SnapshotError::DoesNotFit {
                needed_bytes,
                free_bytes,
            }))
        }
        _ => Ok(()),
    }
}

fn read_measurement(path: &Path) -> Option<MeasuredUploadSize> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

fn measure(
    volume: &ScannedVolume,
    estimate: &UploadEstimate,
    space: RepositorySpace,
    packs: &mut PackStore,
) -> MeasuredUploadSize {
    let started = Instant::now();
    // The margin keeps a rejection valid while the free space varies a little.
    let limit = space.free_bytes.saturating_add(space.free_bytes / 8);
    let mut counted = estimate.trees;
    let mut unread = 0_u64;
    let mut seen = BTreeSet::new();

    volume.tree.for_each(Path::new(""), &mut |directory, entry| {
        if !matches!(entry.state, EntryState::Changed) || entry.data_bytes == 0 {
            return;
        }

        // A file that cannot be read adds nothing here. The upload reports it.
        let mut rest = entry.data_bytes;
        if counted <= limit
            && let Ok(file) = volume.root.open(&directory.join(&*entry.name))
            && let Ok(metadata) = file.metadata()
        {
            let mut chunks = Chunks::new(&file, metadata.len());
            while counted <= limit
                && let Ok(Some(chunk)) = chunks.next_chunk()
            {
                let Chunk::Data(data) = chunk else { continue };
                rest = rest.saturating_sub(data.len() as u64);
                let id = Id::new(hash_of(data));
                if !packs.has_chunk(id) && seen.insert(short_id(id)) {
                    let length = packs.compress(data).map_or(data.len(), |packed| packed.len());
                    counted += length as u64 + CHUNK_OVERHEAD;
                }
            }
        }
        if counted > limit {
            unread = unread.saturating_add(rest);
        }
    });

    MeasuredUploadSize {
        counted,
        estimate: counted.saturating_add(unread),
        upper_bound: estimate.upper_bound(),
        at: SystemTime::now(),
        valid_for: started.elapsed() * REUSE_FACTOR,
    }
}
