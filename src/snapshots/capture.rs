//! Finds one moment of volumes that programs go on writing, on a file system without snapshots.
//!
//! The files that have changed are copied into the *shadow*, a local folder, while their writers run. Then
//! the writers pause, and only the blocks that differ since are copied again. All other files are in the
//! store already. If a pass finds no change, nobody has to pause.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use raptor_model::time::millis;
use raptor_sys::os::syncfs;
use rustic_core::jiff::Timestamp;

use crate::chunks::FILE_LENGTH_MAX;
use crate::error::{Failure, SnapshotError, shown};
use crate::listing::{Stamp, VolumeRoot, is_gone, plain_node};
use crate::scan::{Directory, Entry, ReadNode, ScannedVolume, State};
use crate::shadow::Shadow;
use crate::watch::{Watch, open_inodes};

/// A write sets a file's time before it changes the bytes, and some file systems count whole seconds. So a
/// file that has changed this recently may change again under the same time.
pub(crate) const SETTLING_TIME: Duration = Duration::from_millis(1100);

/// After the first pass, one repeats what had not settled, and the next can find no change.
const REPEATED_PASSES: usize = 2;

/// With more changed files, flushing the whole file system is cheaper than flushing each.
const SINGLE_FLUSHES_MAX: usize = 200;

/// With fewer files, looking at all of them is as fast as listing the open files of the writers.
pub(crate) const WATCHED_FILES_MIN: usize = 10_000;

/// Stops and continues the programs that write the volumes.
pub trait Writers {
    /// Returns when none of them runs. They go on by themselves after their limit.
    fn pause(&mut self) -> Result<(), SnapshotError>;

    /// The ids of all paused processes. If they are unknown, the pause has to look at every file.
    fn paused_processes(&self) -> Option<BTreeSet<i32>> {
        None
    }

    fn resume(&mut self) -> Result<Pause, SnapshotError>;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Pause {
    Lasted(Duration),
    /// The writers went on before they were asked to.
    Expired,
}

/// When the volumes were as the snapshot shows them.
pub(crate) struct CapturePoint {
    pub(crate) at: Instant,
    pub(crate) pause: Duration,
}

/// Captures every entry that the store lacks, so that all entries are of one moment.
pub(crate) fn capture(
    volumes: &mut [ScannedVolume],
    writers: &mut dyn Writers,
) -> Result<CapturePoint, Failure> {
    let watches: Vec<Option<Watch>> = volumes.iter().map(watch).collect();
    let is_watched = watches.iter().any(Option::is_some);
    let mut capture = Capture { volumes, watches, slowest: None };
    let no_inodes = BTreeSet::new();

    // This pass compares with a moment long ago, and may have seen half of a change since.
    capture.pass(Phase::Running, None)?;
    if capture.volumes.iter().any(|volume| volume.count(|entry| !entry.is_settled()) > 0) {
        std::thread::sleep(SETTLING_TIME);
    }

    for _ in 0..REPEATED_PASSES {
        // The watches can show that a volume is busy. Only a look at every file shows that it is not.
        if is_watched && capture.pass(Phase::Running, Some(&no_inodes))? {
            continue;
        }
        let at = Instant::now();
        if !capture.pass(Phase::Running, None)? {
            return Ok(CapturePoint { at, pause: Duration::ZERO });
        }
    }

    writers.pause()?;
    let at = Instant::now();
    // The open files are listed before the events are read, so a file that is closed in between is in both.
    let processes = if is_watched { writers.paused_processes() } else { None };
    let open = processes.as_ref().and_then(open_inodes);
    let passed = capture.pass(Phase::Halted, open.as_ref());
    let needed_ms = millis(at.elapsed());

    match writers.resume()? {
        Pause::Lasted(pause) => passed.map(|_| CapturePoint { at, pause }),
        Pause::Expired => Err(Failure {
            volume: capture.slowest,
            error: SnapshotError::PauseTooShort { needed_ms },
        }),
    }
}

fn watch(volume: &ScannedVolume) -> Option<Watch> {
    if !volume.trusts_times || volume.count(|_| true) < WATCHED_FILES_MIN {
        return None;
    }
    // Without a watch, the pause only takes longer.
    Watch::start(&volume.root.handle).ok()
}

/// What the writers do while files are read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Running,
    /// They are paused or stopped, so no file may change.
    Halted,
}

struct Capture<'a> {
    volumes: &'a mut [ScannedVolume],
    /// One for each volume.
    watches: Vec<Option<Watch>>,
    /// The name of the volume that took the most time in the last pass.
    slowest: Option<String>,
}

impl Capture<'_> {
    /// Brings the entries and the shadow up to date, and returns whether anything was out of date.
    ///
    /// `unreported` has the inodes that may have changed without an event. If it is `None`, any may have.
    fn pass(&mut self, phase: Phase, unreported: Option<&BTreeSet<u64>>) -> Result<bool, Failure> {
        let mut has_changed = false;
        let mut longest = Duration::ZERO;
        for (volume, watch) in self.volumes.iter_mut().zip(&self.watches) {
            let started = Instant::now();
            let mut changes = watch.as_ref().and_then(Watch::take_changes);
            match (&mut changes, unreported) {
                (Some(changes), Some(inodes)) => changes.inodes.extend(inodes),
                _ => changes = None,
            }
            let differences = volume.scan(changes.as_ref()).map_err(Failure::of(&volume.name))?;
            has_changed |= differences.first.is_some() || differences.unread > 0;

            let reader =
                NodeReader::new(&volume.root, phase, volume.trusts_times, differences.unread);
            let copied = copy_changed(&mut volume.tree, Path::new(""), &reader, &mut volume.shadow);

            // A failed copy counts too, because the writers disturb a copy that outlasts their pause.
            let elapsed = started.elapsed();
            if elapsed >= longest {
                longest = elapsed;
                self.slowest = Some(volume.name.clone());
            }
            copied.map_err(Failure::of(&volume.name))?;
        }
        Ok(has_changed)
    }
}

fn copy_changed(
    directory: &mut Directory,
    path: &Path,
    reader: &NodeReader<'_>,
    shadow: &mut Shadow,
) -> Result<(), SnapshotError> {
    for entry in &mut directory.entries {
        if let Some(inner) = &mut entry.directory {
            copy_changed(inner, &path.join(&*entry.name), reader, shadow)?;
        }
        if !matches!(entry.state, State::Changed) {
            continue;
        }

        let path = path.join(&*entry.name);
        let Some(OpenNode { read, file }) = reader.open(&path, entry)? else { continue };
        if let Some(file) = file {
            shadow.copy(&path, &file, read.node.meta.size)?;
            let after = rustix::fs::fstat(&file).map_err(SnapshotError::file("read", &path))?;
            if Stamp::from(&after).fingerprint() != entry.fingerprint {
                reader.tolerate_change(&path)?;
                continue;
            }
        }
        entry.state = State::Captured(Box::new(read));
    }
    Ok(())
}

pub(crate) struct OpenNode {
    pub(crate) read: ReadNode,
    /// Set for a regular file that is not empty.
    pub(crate) file: Option<File>,
}

/// Opens changed files, and decides whether they have settled.
pub(crate) struct NodeReader<'a> {
    root: &'a VolumeRoot,
    phase: Phase,
    may_settle: bool,
    started: Timestamp,
    is_flushed: bool,
}

impl<'a> NodeReader<'a> {
    /// `count` is the number of files that will be read. They must have been scanned before this call.
    pub(crate) fn new(
        root: &'a VolumeRoot,
        phase: Phase,
        trusts_times: bool,
        count: usize,
    ) -> Self {
        // Settling needs a flush, which halted writers should not have to wait for.
        let may_settle = trusts_times && phase == Phase::Running;
        let started = Timestamp::now();
        let is_flushed = may_settle && count > SINGLE_FLUSHES_MAX && syncfs(&root.handle).is_ok();
        Self { root, phase, may_settle, started, is_flushed }
    }

    /// Handles a file that has changed since the scan. That is an error unless the writers are running.
    pub(crate) fn tolerate_change(&self, path: &Path) -> Result<(), SnapshotError> {
        match self.phase {
            Phase::Running => Ok(()),
            Phase::Halted => Err(SnapshotError::Unpaused(shown(path))),
        }
    }

    /// Returns `None` if a running writer has removed the file since the scan.
    pub(crate) fn open(
        &self,
        path: &Path,
        entry: &Entry,
    ) -> Result<Option<OpenNode>, SnapshotError> {
        let opened = match self.try_open(path, entry) {
            Err(error) if is_gone(&error) => None,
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
            plain_node(path, file.insert(self.root.open(path)?))?
        } else {
            self.root.special_node(path)?
        };
        let stamp = Stamp::from(&node);
        if stamp.kind != entry.kind || stamp.size > FILE_LENGTH_MAX {
            return Ok(None);
        }

        let is_old =
            self.started.as_nanosecond().abs_diff(stamp.changed) >= SETTLING_TIME.as_nanos();
        let is_settled = self.may_settle && is_old && stamp.fingerprint() == entry.fingerprint;
        if stamp.size == 0 {
            file = None;
        }

        // A program writes to a mapped page unnoticed until the page has been flushed.
        if is_settled
            && !self.is_flushed
            && let Some(file) = &file
        {
            file.sync_data()?;
        }
        Ok(Some(OpenNode { read: ReadNode { node, is_settled }, file }))
    }
}
