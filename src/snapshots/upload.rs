//! Takes a snapshot of some volumes, and writes it into a repository.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::slice;
use std::time::{Duration, Instant};

use raptor_model::host_directory::storage_name;
use raptor_model::snapshot::{OmissionReason, RepositorySpace, Snapshot, SnapshotVolume};
use raptor_model::time::millis;
use raptor_sys::files::create_directory;
use rustic_core::repofile::SnapshotFile;
use rustic_core::{Id, OpenStatus, Repository};
use serde::{Deserialize, Serialize};

use crate::archive::{archive_volumes, mark_unchanged_entries};
use crate::capture::{CapturePoint, SETTLING_TIME, WriteActivity, Writers, capture_to_shadow};
use crate::error::{SnapshotError, SnapshotFailure, display_path};
use crate::fit::check_fit;
use crate::packs::PackStore;
use crate::repository::SnapshotRepository;
use crate::scan::{ScannedVolume, listing_hash};
use crate::shadow::{ShadowLocations, remove_older};

/// The amount of changed data above which files are first uploaded directly from the running
/// volume, as a draft. The shadow directory then only needs space for the files that keep changing.
const DRAFT_BYTES_MIN: u64 = 32 << 20;

/// The minimum size that each changed file counts as towards [`DRAFT_BYTES_MIN`], so that about a
/// thousand small files also reach that threshold.
const DRAFT_BYTES_PER_FILE: u64 = 32 << 10;

/// How long a file stays in the shadow directory after its last change.
const SHADOW_TIME: Duration = Duration::from_secs(3600);
/// How long a repository file stays in the local cache after it was fetched.
const CACHE_TIME: Duration = Duration::from_secs(24 * 3600);

/// A volume to include in a snapshot.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SourceVolume {
    /// The volume's name. Its [`storage_name`] becomes its top-level directory in the snapshot.
    pub name: String,
    /// The local directory that holds the volume's data.
    pub directory: PathBuf,
    /// The size in bytes, not counting holes, above which the volume is left out. `None` means no
    /// limit.
    pub size_max: Option<u64>,
    /// The details of an original host directory, or `None` for any other volume.
    pub host: Option<HostSource>,
}

/// The part of a directory on the host that belongs to a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostSource {
    /// The device of the directory when it was inspected. The snapshot fails if the path leads to
    /// another directory now.
    pub device: u64,
    /// The inode of the directory when it was inspected.
    pub inode: u64,
    /// The name of the only file that belongs to the volume, if the volume is a single file. The
    /// snapshot calls it [`raptor_model::host_directory::FILE_ENTRY`].
    pub file: Option<PathBuf>,
    /// The relative paths that are left out without being opened.
    pub excluded: Vec<PathBuf>,
}

impl SourceVolume {
    /// Creates the source for a whole `directory`, without a size limit.
    pub fn new(name: &str, directory: PathBuf) -> Self {
        Self { name: name.to_owned(), directory, size_max: None, host: None }
    }

    /// Returns the path of the volume's directory, or of its single file.
    pub fn path(&self) -> PathBuf {
        match self.host.as_ref().and_then(|host| host.file.as_ref()) {
            Some(file) => self.directory.join(file),
            None => self.directory.clone(),
        }
    }
}

/// The method by which a snapshot's files are made to reflect a single point in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum ConsistencyMethod {
    /// Copy the changing files to a shadow directory, and briefly pause the writers if they keep
    /// changing.
    #[default]
    Pause,
    /// The caller has stopped the writers, so files are read directly and no shadow directory is
    /// needed.
    Stopped,
    /// No consistency: files may be from different times, or missing. A draft only serves as the
    /// next snapshot's parent.
    Draft,
}

/// The volumes and options for one call of [`take_snapshot`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct SnapshotRequest {
    /// The volumes to capture, all at the same point in time.
    pub sources: Vec<SourceVolume>,
    /// The method that keeps the snapshot consistent while the volumes are read.
    pub consistency: ConsistencyMethod,
    /// A directory that persists between snapshots. It holds the shadow copies, and the
    /// repository's cache in `cache`.
    pub scratch: PathBuf,
    /// The ID of an earlier snapshot in the repository. Files that are unchanged since then are not
    /// read again.
    pub parent: Option<String>,
    /// The [`Snapshot::listing`] of the previous snapshot. If the files still match it, no snapshot
    /// is taken, and the repository is not even opened.
    pub unless_listing: Option<String>,
    /// The free space of the repository, which the upload must not exceed. `None` if it is unknown.
    pub space: Option<RepositorySpace>,
    /// Whether a volume that cannot be copied is left out. Otherwise it fails the whole snapshot.
    pub may_leave_out: bool,
    /// Whether the slowest volume may be left out if the pause is too short for all volumes.
    /// Requires `may_leave_out`.
    pub may_leave_out_slowest: bool,
    /// The host name that restic shows for the snapshot.
    pub host: String,
    /// The tag that restic shows for the snapshot. Drafts are always tagged `draft`.
    pub tag: String,
}

/// The result of [`take_snapshot`]: the new snapshot, if one was needed, and the volumes that it
/// lacks.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct TakenSnapshot {
    /// The new snapshot, whose kind, name and times the caller must still fill in. `None` if
    /// nothing has changed, or if all volumes were left out.
    pub snapshot: Option<Snapshot>,
    /// The time that has passed since the point in time that the snapshot shows.
    pub age: Duration,
    /// The reason for each volume that is wholly or partly missing from the snapshot, keyed by
    /// volume name.
    pub left_out: BTreeMap<String, OmissionReason>,
}

/// Takes a snapshot that shows all requested volumes at the same point in time, and uploads it to
/// the repository.
///
/// # Errors
///
/// Fails if the repository is unavailable or damaged, if the writers cannot be paused for long
/// enough, or if a volume cannot be copied and [`SnapshotRequest::may_leave_out`] is false.
pub fn take_snapshot(
    repository: &SnapshotRepository,
    request: &SnapshotRequest,
    writers: &mut dyn Writers,
) -> Result<TakenSnapshot, SnapshotError> {
    let taken = take_what_can_be_copied(repository, request, writers);

    for source in &request.sources {
        ShadowLocations::new(&request.scratch, &source.name, &source.directory)
            .remove_older(SHADOW_TIME);
    }
    remove_older(&request.scratch.join("cache"), CACHE_TIME);
    taken
}

/// Takes a snapshot, retrying without each volume that fails, so that the other volumes are still
/// captured.
fn take_what_can_be_copied(
    repository: &SnapshotRepository,
    request: &SnapshotRequest,
    writers: &mut dyn Writers,
) -> Result<TakenSnapshot, SnapshotError> {
    let mut sources: Vec<&SourceVolume> = request.sources.iter().collect();
    // restic needs the entries of a directory in order.
    sources.sort_by_cached_key(|source| storage_name(&source.name));
    sources.dedup_by_key(|source| source.name.clone());

    let mut left_out = BTreeMap::new();
    loop {
        let SnapshotFailure { volume, error } =
            match take_all(repository, request, &sources, writers) {
                Ok(mut taken) => {
                    taken.left_out.append(&mut left_out);
                    return Ok(taken);
                }
                Err(failure) => failure,
            };
        let Some(index) = sources.iter().position(|source| Some(&source.name) == volume.as_ref())
        else {
            return Err(error);
        };

        let source = sources.remove(index);
        if matches!(error, SnapshotError::NoRoom(_)) {
            ShadowLocations::new(&request.scratch, &source.name, &source.directory)
                .remove_older(Duration::ZERO);
        }
        let reason = match error {
            _ if !request.may_leave_out => return Err(error),
            SnapshotError::DoesNotFit { needed_bytes, free_bytes } => {
                OmissionReason::DoesNotFit { needed_bytes, free_bytes }
            }
            SnapshotError::PauseTooShort { needed_ms } => {
                if !request.may_leave_out_slowest || sources.is_empty() {
                    return Err(error);
                }
                OmissionReason::PauseTooShort { needed_ms }
            }
            _ => OmissionReason::Failed { cause: error.to_string() },
        };
        left_out.insert(source.name.clone(), reason);
    }
}

fn take_all(
    snapshot_repository: &SnapshotRepository,
    request: &SnapshotRequest,
    sources: &[&SourceVolume],
    writers: &mut dyn Writers,
) -> Result<TakenSnapshot, SnapshotFailure> {
    let mut moment = CapturePoint { at: Instant::now(), pause: Duration::ZERO };
    let mut taken = TakenSnapshot::default();
    let mut volumes = Vec::new();
    for source in sources {
        let volume = ScannedVolume::open(source, &request.scratch)
            .map_err(SnapshotFailure::in_volume(&source.name))?;
        if source.size_max.is_some_and(|limit| volume.size_bytes() > limit) {
            taken.left_out.insert(volume.name, OmissionReason::TooLarge);
        } else {
            volumes.push(volume);
        }
    }

    let is_unchanged =
        request.unless_listing.is_some() && listing_hash(&volumes) == request.unless_listing;
    if !volumes.is_empty() && !is_unchanged {
        let mut upload = |repository| -> Result<Snapshot, SnapshotFailure> {
            let mut packs = PackStore::open(&repository, snapshot_repository.backend())?;
            prepare(request, &repository, &mut volumes, &mut packs)?;
            if request.consistency == ConsistencyMethod::Pause {
                for volume in &mut volumes {
                    send_drafts(volume, &mut packs)?;
                }
                moment = capture_to_shadow(&mut volumes, writers)?;
            }

            let id = write_snapshot(request, &mut volumes, &mut packs)?;
            Ok(Snapshot {
                id: id.to_hex().to_string(),
                sent_bytes: packs.sent_bytes,
                pause_ms: millis(moment.pause),
                ..summarise(&volumes)
            })
        };
        taken.snapshot = Some(snapshot_repository.with_open(|repository| Ok(upload(repository)))??);
    }

    for volume in volumes {
        if let Some(path) = volume.skipped {
            taken
                .left_out
                .insert(volume.name, OmissionReason::Incomplete { path: display_path(&path) });
        }
    }
    taken.age = moment.at.elapsed();
    Ok(taken)
}

/// Marks the files that are unchanged since the parent snapshot, and checks that the others fit
/// into the repository.
fn prepare(
    request: &SnapshotRequest,
    repository: &Repository<OpenStatus>,
    volumes: &mut [ScannedVolume],
    packs: &mut PackStore,
) -> Result<(), SnapshotFailure> {
    if let Some(id) = &request.parent
        && let Some(parent) = repository.get_snapshots(&[id]).map_err(SnapshotError::from)?.pop()
    {
        for volume in volumes.iter_mut().filter(|volume| volume.trusts_times) {
            mark_unchanged_entries(&mut volume.tree, *parent.tree, packs)?;
        }
    }

    let Some(space) = request.space else { return Ok(()) };
    let cache = request.scratch.join("cache");
    // Ignore errors, because the cached measurements only save time.
    let _ = create_directory(&cache);
    check_fit(volumes, space, packs, &cache.join(format!("fit-{}", repository.config().id)))
}

/// Uploads changed files directly from the running volume, so that fewer files have to be copied to
/// the shadow directory. Repeats for as long as each round halves the amount of changed data.
fn send_drafts(volume: &mut ScannedVolume, packs: &mut PackStore) -> Result<(), SnapshotFailure> {
    let mut previous_backlog = u64::MAX;
    while volume.trusts_times {
        let mut backlog = 0_u64;
        volume.tree.for_each(Path::new(""), &mut |directory, entry| {
            let is_in_shadow =
                || volume.shadow.path_of_copy(&directory.join(&*entry.name)).exists();
            if !entry.is_settled() {
                let is_large = entry.data_bytes > DRAFT_BYTES_PER_FILE && !is_in_shadow();
                let bytes = if is_large { entry.data_bytes } else { DRAFT_BYTES_PER_FILE };
                backlog = backlog.saturating_add(bytes);
            }
        });
        if backlog <= DRAFT_BYTES_MIN || backlog > previous_backlog / 2 {
            break;
        }
        previous_backlog = backlog;

        // Wait first, because only files that have settled can be reused from a draft.
        std::thread::sleep(SETTLING_TIME);
        archive_volumes(slice::from_mut(volume), WriteActivity::Ongoing, packs)?;
        volume.rescan(None).map_err(SnapshotFailure::in_volume(&volume.name))?;
    }
    Ok(())
}

fn write_snapshot(
    request: &SnapshotRequest,
    volumes: &mut [ScannedVolume],
    packs: &mut PackStore,
) -> Result<Id, SnapshotFailure> {
    let is_draft = request.consistency == ConsistencyMethod::Draft;
    let tree = archive_volumes(
        volumes,
        if is_draft { WriteActivity::Ongoing } else { WriteActivity::Halted },
        packs,
    )?;

    let mut file = SnapshotFile {
        hostname: request.host.clone(),
        tree: tree.into(),
        ..SnapshotFile::default()
    };
    file.tags.add(if is_draft { "draft" } else { &request.tag }.to_owned());
    for volume in volumes {
        if request.consistency == ConsistencyMethod::Stopped
            && let Some(path) = volume.rescan(None)?.first
        {
            return Err(SnapshotError::Unpaused(display_path(&path)).into());
        }
        // If the volume is being deleted, its remains must not become the latest snapshot.
        if !volume.root.is_in_place() {
            return Err(SnapshotError::Deleted(volume.name.clone()).into());
        }
        file.paths.add(format!("/{}", storage_name(&volume.name)));
    }
    Ok(packs.save_snapshot(&file)?)
}

/// Returns the sizes and hashes of volumes that have been archived, as a snapshot record without an
/// ID.
fn summarise(volumes: &[ScannedVolume]) -> Snapshot {
    let mut snapshot = Snapshot::default();
    for volume in volumes {
        let summary = SnapshotVolume {
            size_bytes: volume.size_bytes(),
            content: volume.content_hash(),
            is_incomplete: volume.skipped.is_some(),
            ..SnapshotVolume::default()
        };
        snapshot.volumes.insert(volume.name.clone(), summary);
    }
    if volumes.iter().all(|volume| volume.count_entries(|entry| !entry.is_settled()) == 0) {
        snapshot.listing = listing_hash(volumes);
    }
    snapshot
}
