//! Takes a snapshot of some volumes, and writes it into a store.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use data_encoding::HEXLOWER;
use raptor_model::snapshot::{Snapshot, SnapshotVolume};
use raptor_model::time::millis;
use raptor_sys::files::create_folder;
use raptor_sys::sync::lock;
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::{Node, SnapshotFile};
use rustic_core::{
    BackupOptions, IndexedIdsStatus, ReadSource, ReadSourceEntry, Repository, RusticResult,
};
use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::capture::{Capture, Entry, Pass, Writers, remove_older, shadow_file};
use crate::error::{SnapshotError, shown};
use crate::listing::{Listing, Stamp, Volumes, digest, read_tree};
use crate::store::Store;

/// More new data than this goes ahead as a draft, so that the shadow needs room only for busy files.
const DRAFT_BYTES_MIN: u64 = 32 << 20;
const DRAFT_FILES_MIN: usize = 1000;

/// How long a file stays in the shadow after its last change, and in the cache after it was fetched.
const SHADOW_TIME: Duration = Duration::from_secs(3600);
const CACHE_TIME: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SourceVolume {
    pub name: String,
    pub folder: PathBuf,
    /// It is left out if its files have more bytes.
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
    /// What restic shows as the snapshot's host and tag.
    pub host: String,
    pub tag: String,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct TakenSnapshot {
    /// None if nothing has changed, or all volumes are too large. It has no kind, name or times yet.
    pub snapshot: Option<Snapshot>,
    /// How long ago the volumes were as in the snapshot.
    pub age: Duration,
    pub too_large: BTreeSet<String>,
}

pub fn take(
    store: &Store,
    request: &SnapshotRequest,
    writers: &mut dyn Writers,
) -> Result<TakenSnapshot, SnapshotError> {
    let shadow = request.scratch.join("shadow");
    create_folder(&shadow).map_err(|it| SnapshotError::file("create", &shadow)(it.source))?;
    let taken = take_with(store, request, &shadow, writers);
    let is_full = matches!(taken, Err(SnapshotError::NoRoom(_)));
    remove_older(&shadow, if is_full { Duration::ZERO } else { SHADOW_TIME });
    let is_suspect = matches!(taken, Err(SnapshotError::Damaged(_)));
    remove_older(
        &request.scratch.join("cache"),
        if is_suspect { Duration::ZERO } else { CACHE_TIME },
    );
    taken
}

fn take_with(
    store: &Store,
    request: &SnapshotRequest,
    shadow: &Path,
    writers: &mut dyn Writers,
) -> Result<TakenSnapshot, SnapshotError> {
    let started = Instant::now();
    let (volumes, mut listing, too_large) = open_volumes(&request.sources)?;
    let volumes = Arc::new(volumes);
    let mut capture = Capture::new(&volumes, shadow);
    let found = capture.trusts_times.then(|| digest(listing.iter().map(|(path, it)| (path, *it))));
    if listing.is_empty() || (found.is_some() && found == request.unless_listing) {
        return Ok(TakenSnapshot { snapshot: None, age: started.elapsed(), too_large });
    }
    store.with(|repository| {
        let mut upload = Upload { request, volumes: &volumes, shadow, parent: None, sent_bytes: 0 };
        let mut repository = repository.to_indexed_ids()?;
        if let Some(id) = &request.parent {
            let parent = repository.get_snapshots(&[id])?.pop();
            upload.continue_from(&repository, parent, &mut capture)?;
        }
        let (pass, (moment, pause)) = if request.consistency == Consistency::Pause {
            if needs_draft(std::mem::take(&mut listing), &capture, shadow) {
                capture.pass(Pass::Draft)?;
                let draft = upload.archive(&repository, &mut capture, Pass::Draft)?.0;
                repository = repository.drop_index().to_indexed_ids()?;
                upload.continue_from(&repository, Some(draft), &mut capture)?;
            }
            (Pass::Paused, capture.run(writers)?)
        } else {
            let is_draft = request.consistency == Consistency::Draft;
            let pass = if is_draft { Pass::Draft } else { Pass::Stopped };
            capture.pass(pass)?;
            (pass, (started, Duration::ZERO))
        };
        let (file, digest, count) = upload.archive(&repository, &mut capture, pass)?;
        if pass == Pass::Stopped {
            check_unchanged(&listing, &volumes.walk()?)?;
        }
        // Otherwise what is left of it would be the latest copy.
        if let Some(gone) = request.sources.iter().find(|it| !volumes.is_at(&it.name, &it.folder)) {
            return Err(SnapshotError::Unavailable(format!("{} was deleted meanwhile", gone.name)));
        }
        let summary = (pass != Pass::Draft)
            .then(|| summarise(&repository.drop_index().to_indexed_ids()?, &file, count));
        let snapshot = Snapshot {
            id: file.id.to_hex().to_string(),
            volumes: summary.transpose()?.unwrap_or_default(),
            listing: digest,
            sent_bytes: upload.sent_bytes,
            pause_ms: millis(pause),
            ..Snapshot::default()
        };
        Ok(TakenSnapshot { snapshot: Some(snapshot), age: moment.elapsed(), too_large })
    })
}

fn check_unchanged(before: &Listing, after: &Listing) -> Result<(), SnapshotError> {
    let same = before.iter().zip(after).take_while(|(one, other)| one == other).count();
    let changed = after.get(same).or(before.get(same));
    changed.map_or(Ok(()), |(path, _)| Err(SnapshotError::Unpaused(shown(path))))
}

/// Also returns the names of those that are too large.
fn open_volumes(
    sources: &[SourceVolume],
) -> Result<(Volumes, Listing, BTreeSet<String>), SnapshotError> {
    let (mut volumes, mut too_large) = (Volumes(BTreeMap::new()), BTreeSet::new());
    for source in sources {
        volumes.add(&source.name, &source.folder)?;
    }
    let mut listing = volumes.walk()?;
    for SourceVolume { name, size_max, .. } in sources {
        let own = listing.iter().filter(|(path, _)| path.starts_with(name));
        let size = own.fold(0, |size: u64, (_, stamp)| size.saturating_add(stamp.size));
        if size_max.is_some_and(|most| size > most) {
            listing.retain(|(path, _)| !path.starts_with(name));
            volumes.0.remove(std::ffi::OsStr::new(name));
            too_large.insert(name.clone());
        }
    }
    Ok((volumes, listing, too_large))
}

fn needs_draft(mut listing: Listing, capture: &Capture<'_>, shadow: &Path) -> bool {
    listing.retain(|(path, stamp)| {
        stamp.size > 0 && !capture.is_known(path, *stamp) && !shadow_file(shadow, path).exists()
    });
    let bytes = listing.iter().fold(0, |sum: u64, (_, stamp)| sum.saturating_add(stamp.size));
    capture.trusts_times && (bytes > DRAFT_BYTES_MIN || listing.len() > DRAFT_FILES_MIN)
}

struct Upload<'a> {
    request: &'a SnapshotRequest,
    volumes: &'a Arc<Volumes>,
    shadow: &'a Path,
    parent: Option<SnapshotFile>,
    sent_bytes: u64,
}

impl Upload<'_> {
    /// Makes the files of `parent` the ones that `capture` knows.
    fn continue_from(
        &mut self,
        repository: &Repository<IndexedIdsStatus>,
        parent: Option<SnapshotFile>,
        capture: &mut Capture<'_>,
    ) -> Result<(), SnapshotError> {
        self.parent = parent;
        let Some(parent) = &self.parent else { return Ok(()) };
        read_tree(repository, (parent.tree, Path::new("")), &mut |path, node| {
            let node = Node { content: None, subtree: None, ..node };
            capture.entries.insert(path, Entry { node, is_settled: true, is_in_shadow: false });
            Ok(())
        })
    }

    /// Writes the entries of `capture`. Returns the snapshot, its [`Snapshot::listing`], and their number.
    fn archive(
        &mut self,
        repository: &Repository<IndexedIdsStatus>,
        capture: &mut Capture<'_>,
        pass: Pass,
    ) -> Result<(SnapshotFile, Option<String>, usize), SnapshotError> {
        let mut entries: Vec<_> = std::mem::take(&mut capture.entries).into_iter().collect();
        entries.sort_unstable_by(|one, other| one.0.cmp(&other.0));
        let (now, count) = (Timestamp::now(), entries.len());
        let listing = (entries.iter().all(|(_, entry)| entry.is_settled) && capture.trusts_times)
            .then(|| digest(entries.iter().map(|(path, it)| (path, Stamp::from(&it.node)))));
        for (_, entry) in entries.iter_mut().filter(|it| !(it.1.is_settled && capture.trusts_times))
        {
            // No restore sets this time. It equals no other, so the file is read now and the next time.
            entry.node.meta.ctime = Some(now);
        }
        let files = Files {
            entries: Mutex::new(entries),
            live: (!pass.uses_shadow()).then(|| Arc::clone(self.volumes)),
            shadow: self.shadow.to_owned(),
            failure: Arc::default(),
        };
        let mut options = BackupOptions::default();
        options.no_scan = true;
        options.parent_opts.force = self.parent.is_none();
        options.parent_opts.parents.extend(self.parent.iter().map(|it| it.id.to_hex().to_string()));
        // Version 0.13 has this the wrong way round: only with it are inodes compared.
        options.parent_opts.ignore_inode = true;
        let mut file =
            SnapshotFile { hostname: self.request.host.clone(), ..SnapshotFile::default() };
        file.tags.add(if pass == Pass::Draft { "draft" } else { &self.request.tag }.to_owned());
        let paths: Vec<PathBuf> = self.volumes.0.keys().map(|it| Path::new("/").join(it)).collect();
        let file = repository.archive(&options, &files, file, &paths)?;
        self.sent_bytes += file.summary.as_ref().map_or(0, |summary| summary.data_added_packed);
        // `rustic_core` leaves out a file that it cannot read, and reports success.
        let failure = lock(&files.failure).take().filter(|_| pass != Pass::Draft);
        failure.map_or(Ok((file, listing, count)), Err)
    }
}

/// Reads a new snapshot back, which must have `count` entries.
fn summarise(
    repository: &Repository<IndexedIdsStatus>,
    snapshot: &SnapshotFile,
    mut count: usize,
) -> Result<BTreeMap<String, SnapshotVolume>, SnapshotError> {
    let mut found = BTreeMap::<String, (u64, Sha256)>::new();
    read_tree(repository, (snapshot.tree, Path::new("")), &mut |path, node| {
        let name = path.iter().next().unwrap_or_default().to_string_lossy().into_owned();
        let (size, hash) = found.entry(name).or_default();
        let Node { node_type, meta, content, .. } = &node;
        let facts =
            json!([node_type, meta.mode, meta.uid, meta.gid, meta.extended_attributes, content]);
        hash.update([path.as_os_str().as_bytes(), b"\0", facts.to_string().as_bytes()].concat());
        *size = size.saturating_add(meta.size);
        count = count.wrapping_sub(1);
        Ok(())
    })?;
    if count != 0 {
        return Err(SnapshotError::Damaged("the new snapshot lacks files".to_owned()));
    }
    let volume = |(name, (size_bytes, hash)): (String, (u64, Sha256))| {
        let content = HEXLOWER.encode(&hash.finalize()[..16]);
        (name, SnapshotVolume { size_bytes, content, ..SnapshotVolume::default() })
    };
    Ok(found.into_iter().map(volume).collect())
}

/// The entries of a snapshot, as `rustic_core` reads them.
struct Files {
    entries: Mutex<Vec<(PathBuf, Entry)>>,
    /// Set if the files are read where they are.
    live: Option<Arc<Volumes>>,
    shadow: PathBuf,
    failure: Arc<Mutex<Option<SnapshotError>>>,
}

impl ReadSource for Files {
    type Open = LazyFile;
    type Iter = Box<dyn Iterator<Item = RusticResult<ReadSourceEntry<LazyFile>>> + Send>;

    fn size(&self) -> RusticResult<Option<u64>> {
        Ok(None)
    }

    fn entries(&self) -> Self::Iter {
        let (live, shadow, failure) =
            (self.live.clone(), self.shadow.clone(), self.failure.clone());
        Box::new(std::mem::take(&mut *lock(&self.entries)).into_iter().map(move |(path, entry)| {
            let origin = match &live {
                Some(volumes) => Origin::Live(Arc::clone(volumes)),
                None if entry.is_in_shadow => Origin::Shadow(shadow_file(&shadow, &path)),
                None => Origin::Parent,
            };
            let (left, failure) = (entry.node.meta.size, Arc::clone(&failure));
            let open = Some(LazyFile { path: path.clone(), origin, left, failure });
            Ok(ReadSourceEntry { path: Path::new("/").join(path), node: entry.node, open })
        }))
    }
}

enum Origin {
    Live(Arc<Volumes>),
    Shadow(PathBuf),
    Parent,
    Open(File),
}

/// Most files are unchanged, and are never opened.
struct LazyFile {
    path: PathBuf,
    origin: Origin,
    left: u64,
    failure: Arc<Mutex<Option<SnapshotError>>>,
}

impl LazyFile {
    fn read_next(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let file = match &self.origin {
            _ if self.left == 0 || buffer.is_empty() => return Ok(0),
            Origin::Open(file) => {
                let length = file.take(self.left).read(buffer)?;
                self.left -= length as u64;
                return if length == 0 {
                    Err(io::ErrorKind::UnexpectedEof.into())
                } else {
                    Ok(length)
                };
            }
            Origin::Live(volumes) => volumes.open(&self.path)?,
            Origin::Shadow(place) => File::open(place)?,
            Origin::Parent => return Err(io::ErrorKind::NotFound.into()),
        };
        self.origin = Origin::Open(file);
        self.read_next(buffer)
    }
}

impl Read for LazyFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.read_next(buffer).map_err(|error| {
            let kind = error.kind();
            lock(&self.failure).get_or_insert(match self.origin {
                Origin::Parent => {
                    SnapshotError::Damaged("data of the last snapshot is lost".into())
                }
                _ => SnapshotError::file("read", &self.path)(error),
            });
            kind.into()
        })
    }
}
