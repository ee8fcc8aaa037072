//! Captures a point-in-time state of volumes that are being written, on file systems without native
//! snapshots.
//!
//! Changed files are first copied into the *shadow*, a local directory, while their writers keep
//! running. The writers are then paused, and only the blocks that have changed since are copied
//! again. All other files are already in the repository. If a pass finds no change, no pause is
//! needed.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use raptor_model::time::millis;
use raptor_sys::os::syncfs;
use rustic_core::jiff::Timestamp;

use crate::chunks::FILE_LENGTH_MAX;
use crate::error::{SnapshotError, SnapshotFailure, display_path};
use crate::listing::{FileStamp, VolumeRoot, file_or_directory_node, is_file_gone_error};
use crate::scan::{CapturedNode, Directory, Entry, EntryState, ScannedVolume};
use crate::shadow::ShadowDirectory;
use crate::watch::{Watch, open_inodes};

/// How long a file must be unchanged before it has *settled*, which means that any later write
/// changes its timestamps.
///
/// A write updates the timestamps before the contents, and some file systems count only whole
/// seconds. A file that changed more recently may therefore change again without getting a new
/// timestamp.
pub(crate) const SETTLING_TIME: Duration = Duration::from_millis(1100);

/// The number of extra passes over the files before the writers are paused: one to reread recently
/// modified files, and one that may find no change.
const REPEATED_PASSES: usize = 2;

/// The most files to flush one by one. For more files, flushing the whole file system is cheaper.
const SINGLE_FLUSHES_MAX: usize = 200;

/// The minimum number of files for which a volume is watched with fanotify. Below that, scanning
/// all files is as fast as listing the writers' open files.
pub(crate) const WATCHED_FILES_MIN: usize = 10_000;

/// Pauses and resumes the processes that write to the volumes of a snapshot.
pub trait Writers {
    /// Pauses all writers, and returns once none is running. They resume by themselves when their
    /// time limit expires.
    ///
    /// # Errors
    ///
    /// Fails if a writer cannot be paused, in which case the snapshot fails.
    fn pause(&mut self) -> Result<(), SnapshotError>;

    /// Returns the PIDs of all paused processes, or `None` if they are unknown. Without them, every
    /// file has to be scanned during the pause.
    fn paused_processes(&self) -> Option<BTreeSet<i32>> {
        None
    }

    /// Resumes the writers, and reports whether they stayed paused until this call.
    ///
    /// # Errors
    ///
    /// Fails if the writers cannot be resumed, or if it is unknown whether they stayed paused.
    fn resume(&mut self) -> Result<PauseOutcome, SnapshotError>;
}

/// The outcome of pausing the writers of a snapshot's volumes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum PauseOutcome {
    /// The writers stayed paused until they were resumed, for this long in total.
    Lasted(Duration),
    /// The pause reached its time limit and the writers resumed early, so the captured files may be
    /// inconsistent.
    Expired,
}

/// The point in time that a snapshot shows, and how long the writers were paused to capture it.
pub(crate) struct CapturePoint {
    pub(crate) at: Instant,
    pub(crate) pause: Duration,
}

/// Copies every file that the repository lacks into the shadow directory, a local staging area, so
/// that all files reflect the same point in time. The writers are paused only if the volumes keep
/// changing.
pub(crate) fn capture_to_shadow(
    volumes: &mut [ScannedVolume],
    writers: &mut dyn Writers,
) -> Result<CapturePoint, SnapshotFailure> {
    let watches: Vec<Option<Watch>> = volumes.iter().map(watch).collect();
    let is_watched = watches.iter().any(Option::is_some);
    let mut capture = Capture { volumes, watches, slowest: None };
    let no_inodes = BTreeSet::new();

    // The first pass cannot prove consistency: it compares with a much older scan, and may have
    // seen half of a change.
    capture.pass(WriteActivity::Ongoing, None)?;
    if capture.volumes.iter().any(|volume| volume.count_entries(|entry| !entry.is_settled()) > 0) {
        std::thread::sleep(SETTLING_TIME);
    }

    for _ in 0..REPEATED_PASSES {
        // A watch can show that a volume is busy, but only a scan of every file shows that it is
        // idle.
        if is_watched && capture.pass(WriteActivity::Ongoing, Some(&no_inodes))? {
            continue;
        }
        let at = Instant::now();
        if !capture.pass(WriteActivity::Ongoing, None)? {
            return Ok(CapturePoint { at, pause: Duration::ZERO });
        }
    }

    writers.pause()?;
    let at = Instant::now();
    // List the open files before reading the events, so that a file that is closed in between
    // appears in both.
    let processes = if is_watched { writers.paused_processes() } else { None };
    let open = processes.as_ref().and_then(open_inodes);
    let passed = capture.pass(WriteActivity::Halted, open.as_ref());
    let needed_ms = millis(at.elapsed());

    match writers.resume()? {
        PauseOutcome::Lasted(pause) => passed.map(|_| CapturePoint { at, pause }),
        PauseOutcome::Expired => Err(SnapshotFailure {
            volume: capture.slowest,
            error: SnapshotError::PauseTooShort { needed_ms },
        }),
    }
}

fn watch(volume: &ScannedVolume) -> Option<Watch> {
    if !volume.trusts_times || volume.count_entries(|_| true) < WATCHED_FILES_MIN {
        return None;
    }
    // Ignore errors, because without a watch the pause merely takes longer.
    Watch::start(&volume.root.handle).ok()
}

/// The state of a volume's writers while its files are read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteActivity {
    Ongoing,
    /// The writers are paused or stopped, so any change to a file is an error.
    Halted,
}

struct Capture<'a> {
    volumes: &'a mut [ScannedVolume],
    /// The fanotify watch of each volume, in the order of `volumes`. `None` means that the volume
    /// is not watched.
    watches: Vec<Option<Watch>>,
    /// The name of the volume that took the most time in the last pass.
    slowest: Option<String>,
}

impl Capture<'_> {
    /// Rescans the volumes and copies changed files to the shadow directory. Returns whether
    /// anything had changed.
    ///
    /// `unreported` holds the inodes that may have changed without a watch event. If it is `None`,
    /// every file is scanned.
    fn pass(
        &mut self,
        phase: WriteActivity,
        unreported: Option<&BTreeSet<u64>>,
    ) -> Result<bool, SnapshotFailure> {
        let mut has_changed = false;
        let mut longest = Duration::ZERO;
        for (volume, watch) in self.volumes.iter_mut().zip(&self.watches) {
            let started = Instant::now();
            let mut changes = watch.as_ref().and_then(Watch::take_changes);
            match (&mut changes, unreported) {
                (Some(changes), Some(inodes)) => changes.inodes.extend(inodes),
                _ => changes = None,
            }
            let differences = volume
                .rescan(changes.as_ref())
                .map_err(SnapshotFailure::in_volume(&volume.name))?;
            has_changed |= differences.first.is_some() || differences.unread > 0;

            let reader =
                NodeReader::new(&volume.root, phase, volume.trusts_times, differences.unread);
            let copied = copy_changed(&mut volume.tree, Path::new(""), &reader, &mut volume.shadow);

            // A failed copy counts too, because the writers disturb a copy that outlasts their
            // pause.
            let elapsed = started.elapsed();
            if elapsed >= longest {
                longest = elapsed;
                self.slowest = Some(volume.name.clone());
            }
            copied.map_err(SnapshotFailure::in_volume(&volume.name))?;
        }
        Ok(has_changed)
    }
}

fn copy_changed(
    directory: &mut Directory,
    path: &Path,
    reader: &NodeReader<'_>,
    shadow: &mut ShadowDirectory,
) -> Result<(), SnapshotError> {
    for entry in &mut directory.entries {
        if let Some(inner) = &mut entry.directory {
            copy_changed(inner, &path.join(&*entry.name), reader, shadow)?;
        }
        if !matches!(entry.state, EntryState::Changed) {
            continue;
        }

        let path = path.join(&*entry.name);
        let Some(OpenNode { read, file }) = reader.open(&path, entry)? else { continue };
        if let Some(file) = file {
            shadow.update_copy(&path, &file, read.node.meta.size)?;
            let after = rustix::fs::fstat(&file).map_err(SnapshotError::file("read", &path))?;
            if FileStamp::from(&after).fingerprint() != entry.fingerprint {
                reader.tolerate_change(&path)?;
                continue;
            }
        }
        entry.state = EntryState::Captured(Box::new(read));
    }
    Ok(())
}

pub(crate) struct OpenNode {
    pub(crate) read: CapturedNode,
    /// The open file to read the contents from. It is `None` unless the node is a non-empty regular
    /// file.
    pub(crate) file: Option<File>,
}

/// Opens the changed files of a volume, and decides for each whether its timestamps would reveal a
/// later write (see [`SETTLING_TIME`]).
pub(crate) struct NodeReader<'a> {
    root: &'a VolumeRoot,
    phase: WriteActivity,
    may_settle: bool,
    started: Timestamp,
    is_flushed: bool,
}

impl<'a> NodeReader<'a> {
    /// Creates a reader for `count` changed files, which must have been scanned before this call.
    pub(crate) fn new(
        root: &'a VolumeRoot,
        phase: WriteActivity,
        trusts_times: bool,
        count: usize,
    ) -> Self {
        // Settling needs a flush, which halted writers should not have to wait for.
        let may_settle = trusts_times && phase == WriteActivity::Ongoing;
        let started = Timestamp::now();
        let is_flushed = may_settle && count > SINGLE_FLUSHES_MAX && syncfs(&root.handle).is_ok();
        Self { root, phase, may_settle, started, is_flushed }
    }

    /// Handles a file that has changed since the scan. That is an error unless the writers are
    /// running.
    pub(crate) fn tolerate_change(&self, path: &Path) -> Result<(), SnapshotError> {
        match self.phase {
            WriteActivity::Ongoing => Ok(()),
            WriteActivity::Halted => Err(SnapshotError::Unpaused(display_path(path))),
        }
    }

    /// Opens the file of a scanned entry and reads its metadata. Returns `None` if a running writer
    /// has removed the file.
    pub(crate) fn open(
        &self,
        path: &Path,
        entry: &Entry,
    ) -> Result<Option<OpenNode>, SnapshotError> {
        let opened = match self.try_open(path, entry) {
            Err(error) if is_file_gone_error(&error) => None,
            opened => opened.map_err(SnapshotError::file("read", path))?,
        };
        if opened.is_none() {
            self.tolerate_change(path)?;
        }
        Ok(opened)
    }

    fn try_open(&self, path: &Path, entry: &Entry) -> io::Result<Option<OpenNode>> {
        let mut file = None;
        let node = if entry.kind.is_file() || entry.kind.is_dir() {
            file_or_directory_node(path, file.insert(self.root.open(path)?))?
        } else {
            self.root.special_node(path)?
        };
        let stamp = FileStamp::from(&node);
        if stamp.kind != entry.kind || stamp.size > FILE_LENGTH_MAX {
            return Ok(None);
        }

        let is_old =
            self.started.as_nanosecond().abs_diff(stamp.changed) >= SETTLING_TIME.as_nanos();
        let is_settled = self.may_settle && is_old && stamp.fingerprint() == entry.fingerprint;
        if stamp.size == 0 {
            file = None;
        }

        // Flush the file, because writes to a dirty memory-mapped page do not update its
        // timestamps.
        if is_settled
            && !self.is_flushed
            && let Some(file) = &file
        {
            file.sync_data()?;
        }
        Ok(Some(OpenNode { read: CapturedNode { node, is_settled }, file }))
    }
}
