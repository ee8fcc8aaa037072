//! Takes a snapshot of some volumes, and writes it into a store.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::slice;
use std::time::{Duration, Instant};

use raptor_model::snapshot::{LeftOut, Snapshot, SnapshotVolume, StoreSpace};
use raptor_model::time::millis;
use raptor_sys::files::create_folder;
use rustic_core::repofile::SnapshotFile;
use rustic_core::{Id, OpenStatus, Repository};
use serde::{Deserialize, Serialize};

use crate::archive::{archive, compare};
use crate::capture::{CapturePoint, Phase, SETTLING_TIME, Writers, capture};
use crate::error::{Failure, SnapshotError, shown};
use crate::fit::check_fit;
use crate::packs::Packs;
use crate::scan::{ScannedVolume, listing_hash};
use crate::shadow::{ShadowPlaces, remove_older};
use crate::store::Store;

/// More new data than this goes ahead as a draft, so that the shadow needs room only for busy files.
const DRAFT_BYTES_MIN: u64 = 32 << 20;

/// Each changed file counts as at least this much, so that about a thousand small files cause a draft, too.
const DRAFT_BYTES_PER_FILE: u64 = 32 << 10;

/// How long a file stays in the shadow after its last change, and in the cache after it was fetched.
const SHADOW_TIME: Duration = Duration::from_secs(3600);
const CACHE_TIME: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SourceVolume {
    pub name: String,
    pub folder: PathBuf,
    /// It is left out if its files have more bytes, not counting holes.
    pub size_max: Option<u64>,
}

/// How a snapshot gets to be of one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Consistency {
    #[default]
    Pause,
    /// The caller has stopped the writers. It needs no room for a shadow.
    Stopped,
    /// It is of no one moment, and may lack files. It only serves as the parent of the next.
    Draft,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct SnapshotRequest {
    pub sources: Vec<SourceVolume>,
    pub consistency: Consistency,
    /// A folder for the shadow, which is kept for the next snapshot. The store's cache is `cache` in it.
    pub scratch: PathBuf,
    /// The id of a snapshot in the store, whose files need not be read again.
    pub parent: Option<String>,
    /// If the files still have this [`Snapshot::listing`], the store is not even opened.
    pub unless_listing: Option<String>,
    /// What the upload may add to the store. `None` if that is unknown.
    pub space: Option<StoreSpace>,
    /// Whether a volume that cannot be copied is left out. Otherwise it fails the whole snapshot.
    pub may_leave_out: bool,
    /// Whether `may_leave_out` includes the slowest of several volumes if the pause is too short for all of them.
    pub may_leave_out_slowest: bool,
    /// What restic shows as the snapshot's host and tag.
    pub host: String,
    pub tag: String,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct TakenSnapshot {
    /// None if nothing has changed, or all volumes are left out. It has no kind, name or times yet.
    pub snapshot: Option<Snapshot>,
    /// How long ago the volumes were as in the snapshot.
    pub age: Duration,
    /// By name, the volumes that the snapshot lacks in whole or in part.
    pub left_out: BTreeMap<String, LeftOut>,
}

/// Takes a snapshot in which all volumes are of the same moment.
///
/// # Errors
///
/// Fails if the store is unavailable or damaged, if the writers cannot be paused for long enough, or if a
/// volume cannot be copied and [`SnapshotRequest::may_leave_out`] is false.
pub fn take(
    store: &Store,
    request: &SnapshotRequest,
    writers: &mut dyn Writers,
) -> Result<TakenSnapshot, SnapshotError> {
    let taken = take_what_can_be_copied(store, request, writers);

    for source in &request.sources {
        ShadowPlaces::new(&request.scratch, &source.name, &source.folder).remove_older(SHADOW_TIME);
    }
    remove_older(&request.scratch.join("cache"), CACHE_TIME);
    taken
}

/// Starts again without each volume that fails, so that the other volumes still get their copy.
fn take_what_can_be_copied(
    store: &Store,
    request: &SnapshotRequest,
    writers: &mut dyn Writers,
) -> Result<TakenSnapshot, SnapshotError> {
    let mut sources: Vec<&SourceVolume> = request.sources.iter().collect();
    sources.sort_by_key(|source| &source.name);
    sources.dedup_by_key(|source| source.name.clone());

    let mut left_out = BTreeMap::new();
    loop {
        let Failure { volume, error } = match take_all(store, request, &sources, writers) {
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
            ShadowPlaces::new(&request.scratch, &source.name, &source.folder)
                .remove_older(Duration::ZERO);
        }
        let why = match error {
            _ if !request.may_leave_out => return Err(error),
            SnapshotError::DoesNotFit { needed_bytes, free_bytes } => {
                LeftOut::DoesNotFit { needed_bytes, free_bytes }
            }
            SnapshotError::PauseTooShort { needed_ms } => {
                if !request.may_leave_out_slowest || sources.is_empty() {
                    return Err(error);
                }
                LeftOut::PauseTooShort { needed_ms }
            }
            _ => LeftOut::Failed { cause: error.to_string() },
        };
        left_out.insert(source.name.clone(), why);
    }
}

fn take_all(
    store: &Store,
    request: &SnapshotRequest,
    sources: &[&SourceVolume],
    writers: &mut dyn Writers,
) -> Result<TakenSnapshot, Failure> {
    let mut moment = CapturePoint { at: Instant::now(), pause: Duration::ZERO };
    let mut taken = TakenSnapshot::default();
    let mut volumes = Vec::new();
    for source in sources {
        let volume =
            ScannedVolume::open(source, &request.scratch).map_err(Failure::of(&source.name))?;
        if source.size_max.is_some_and(|limit| volume.size_bytes() > limit) {
            taken.left_out.insert(volume.name, LeftOut::TooLarge);
        } else {
            volumes.push(volume);
        }
    }

    let is_unchanged =
        request.unless_listing.is_some() && listing_hash(&volumes) == request.unless_listing;
    if !volumes.is_empty() && !is_unchanged {
        let mut upload = |repository| -> Result<Snapshot, Failure> {
            let mut packs = Packs::open(&repository, store.backend())?;
            prepare(request, &repository, &mut volumes, &mut packs)?;
            if request.consistency == Consistency::Pause {
                for volume in &mut volumes {
                    send_drafts(volume, &mut packs)?;
                }
                moment = capture(&mut volumes, writers)?;
            }

            let id = write_snapshot(request, &mut volumes, &mut packs)?;
            Ok(Snapshot {
                id: id.to_hex().to_string(),
                sent_bytes: packs.sent_bytes,
                pause_ms: millis(moment.pause),
                ..summarise(&volumes)
            })
        };
        taken.snapshot = Some(store.with(|repository| Ok(upload(repository)))??);
    }

    for volume in volumes {
        if let Some(path) = volume.skipped {
            taken.left_out.insert(volume.name, LeftOut::Incomplete { path: shown(&path) });
        }
    }
    taken.age = moment.at.elapsed();
    Ok(taken)
}

/// Finds out what the store has already, and checks that the rest fits.
fn prepare(
    request: &SnapshotRequest,
    repository: &Repository<OpenStatus>,
    volumes: &mut [ScannedVolume],
    packs: &mut Packs,
) -> Result<(), Failure> {
    if let Some(id) = &request.parent
        && let Some(parent) = repository.get_snapshots(&[id]).map_err(SnapshotError::from)?.pop()
    {
        for volume in volumes.iter_mut().filter(|volume| volume.trusts_times) {
            compare(&mut volume.tree, *parent.tree, packs)?;
        }
    }

    let Some(space) = request.space else { return Ok(()) };
    let cache = request.scratch.join("cache");
    // The notes only save time.
    let _ = create_folder(&cache);
    check_fit(volumes, space, packs, &cache.join(format!("fit-{}", repository.config().id)))
}

/// Uploads changed files straight from the volume, as long as that halves what the shadow has to take.
fn send_drafts(volume: &mut ScannedVolume, packs: &mut Packs) -> Result<(), Failure> {
    let mut previous_backlog = u64::MAX;
    while volume.trusts_times {
        let mut backlog = 0_u64;
        volume.tree.for_each(Path::new(""), &mut |directory, entry| {
            let is_in_shadow = || volume.shadow.file(&directory.join(&*entry.name)).exists();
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

        // Only the files that have settled are taken from a draft.
        std::thread::sleep(SETTLING_TIME);
        archive(slice::from_mut(volume), Phase::Running, packs)?;
        volume.scan(None).map_err(Failure::of(&volume.name))?;
    }
    Ok(())
}

fn write_snapshot(
    request: &SnapshotRequest,
    volumes: &mut [ScannedVolume],
    packs: &mut Packs,
) -> Result<Id, Failure> {
    let is_draft = request.consistency == Consistency::Draft;
    let tree = archive(volumes, if is_draft { Phase::Running } else { Phase::Halted }, packs)?;

    let mut file = SnapshotFile {
        hostname: request.host.clone(),
        tree: tree.into(),
        ..SnapshotFile::default()
    };
    file.tags.add(if is_draft { "draft" } else { &request.tag }.to_owned());
    for volume in volumes {
        if request.consistency == Consistency::Stopped
            && let Some(path) = volume.scan(None)?.first
        {
            return Err(SnapshotError::Unpaused(shown(&path)).into());
        }
        // Otherwise what is left of it would be the latest copy.
        if !volume.root.is_in_place() {
            return Err(SnapshotError::Deleted(volume.name.clone()).into());
        }
        file.paths.add(format!("/{}", volume.name));
    }
    Ok(packs.save_snapshot(&file)?)
}

/// Describes volumes that have been archived.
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
    if volumes.iter().all(|volume| volume.count(|entry| !entry.is_settled()) == 0) {
        snapshot.listing = listing_hash(volumes);
    }
    snapshot
}
