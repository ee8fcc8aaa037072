//! Finds one moment of volumes that programs go on writing, on a file system without snapshots.
//!
//! The files that have changed are copied into the *shadow*, a local folder, while their writers run. Then
//! the writers pause, and only the blocks that differ since are copied again. All other files are in the
//! store already. If a pass finds no change, nobody has to pause.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use raptor_sys::files::open_or_create;
use raptor_sys::os::{syncfs, times_mapped_writes};
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::Node;

use crate::error::{SnapshotError, shown};
use crate::files::id_of;
use crate::listing::{Listing, Stamp, Volumes, is_gone, plain_node};
use crate::room::Room;
use crate::store::CHUNK_SIZE;

/// A write sets a file's time before it changes the bytes, and some file systems count whole seconds. So a
/// file that has changed this recently may change again under the same time.
const SETTLING_TIME: Duration = Duration::from_millis(1100);

/// One copies, the next repeats what had not settled, and the third can find no change.
const PASSES_BEFORE_PAUSE: usize = 3;

/// With more changed files, flushing the whole file system is cheaper than flushing each.
const SINGLE_FLUSHES_MAX: usize = 200;

/// Stops and continues the programs that write the volumes.
pub trait Writers {
    /// Returns when none of them runs. They go on by themselves after their limit.
    fn pause(&mut self) -> Result<(), SnapshotError>;

    fn resume(&mut self) -> Result<Pause, SnapshotError>;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Pause {
    Lasted(Duration),
    /// The writers went on before they were asked to.
    Expired,
}

pub(crate) struct Entry {
    pub(crate) node: Node,
    /// Whether any later write changes the file's stamp.
    pub(crate) is_settled: bool,
    /// Whether the shadow has its content. Otherwise the parent snapshot has.
    pub(crate) is_in_shadow: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pass {
    /// Notes the files, whose content is then read where it is.
    Draft,
    Running,
    Paused,
    /// Like a draft, after the writers have ended.
    Stopped,
}

impl Pass {
    pub(crate) fn uses_shadow(self) -> bool {
        matches!(self, Self::Running | Self::Paused)
    }

    /// Whether no file may change during it.
    fn is_last(self) -> bool {
        matches!(self, Self::Paused | Self::Stopped)
    }
}

pub(crate) struct Capture<'a> {
    volumes: &'a Volumes,
    shadow: &'a Path,
    room: Room,
    /// False if a program can change a file without changing its times.
    pub(crate) trusts_times: bool,
    pub(crate) entries: HashMap<PathBuf, Entry>,
    blocks: (Vec<u8>, Vec<u8>),
}

/// Where the shadow has the file `path` of a volume.
pub(crate) fn shadow_file(shadow: &Path, path: &Path) -> PathBuf {
    shadow.join(id_of(path.as_os_str().as_bytes()))
}

impl<'a> Capture<'a> {
    pub(crate) fn new(volumes: &'a Volumes, shadow: &'a Path) -> Self {
        Self {
            volumes,
            shadow,
            room: Room::on(shadow),
            trusts_times: volumes.0.values().all(times_mapped_writes),
            entries: HashMap::new(),
            blocks: (Vec::with_capacity(CHUNK_SIZE), vec![0; CHUNK_SIZE]),
        }
    }

    pub(crate) fn is_known(&self, path: &Path, stamp: Stamp) -> bool {
        let entry = self.entries.get(path).filter(|entry| entry.is_settled && self.trusts_times);
        entry.is_some_and(|entry| Stamp::from(&entry.node) == stamp)
    }

    /// Makes the entries those of one moment. Returns that moment, and how long the writers have paused.
    pub(crate) fn run(
        &mut self,
        writers: &mut dyn Writers,
    ) -> Result<(Instant, Duration), SnapshotError> {
        for number in 1..=PASSES_BEFORE_PAUSE {
            let started = Instant::now();
            // The first pass compares with a moment long ago, and may have seen half of a change since.
            if self.pass(Pass::Running)? == 0 && number > 1 {
                return Ok((started, Duration::ZERO));
            }
            if number == 1 && self.entries.values().any(|entry| !entry.is_settled) {
                std::thread::sleep(SETTLING_TIME);
            }
        }
        writers.pause()?;
        let started = Instant::now();
        let (passed, needed) = (self.pass(Pass::Paused), started.elapsed());
        match writers.resume()? {
            Pause::Lasted(pause) => passed.map(|_| (started, pause)),
            Pause::Expired => {
                Err(SnapshotError::PauseTooShort { needed_seconds: needed.as_secs_f64() })
            }
        }
    }

    /// Brings the entries up to date, and returns how many were not.
    pub(crate) fn pass(&mut self, pass: Pass) -> Result<usize, SnapshotError> {
        let (started, listing) = (Timestamp::now(), self.volumes.walk()?);
        let (known, changed): (Listing, Listing) =
            listing.into_iter().partition(|(path, stamp)| self.is_known(path, *stamp));
        let mut count = changed.len();
        if known.len() < self.entries.len() {
            let mut before = std::mem::take(&mut self.entries);
            self.entries = known.iter().filter_map(|(path, _)| before.remove_entry(path)).collect();
            count += before.len();
        }
        let is_flushed = !pass.is_last()
            && changed.len() > SINGLE_FLUSHES_MAX
            && self.volumes.0.values().all(|folder| syncfs(folder).is_ok());
        for (path, stamp) in changed {
            let is_old = |stamp: Stamp| {
                started.as_nanosecond().abs_diff(stamp.changed) >= SETTLING_TIME.as_nanos()
            };
            // A program writes to a mapped page unnoticed until the page has been flushed.
            let may_settle = !pass.is_last() && is_old(stamp);
            match self.read(&path, stamp, pass, may_settle && !is_flushed) {
                Ok(Some(node)) => {
                    let is_settled = may_settle && Stamp::from(&node) == stamp;
                    let is_in_shadow = pass.uses_shadow() && node.is_file();
                    self.entries.insert(path, Entry { node, is_settled, is_in_shadow });
                }
                Ok(None) if pass.is_last() => {
                    return Err(SnapshotError::Unpaused(shown(&path)));
                }
                Ok(None) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(count)
    }

    /// None if the file is gone, or has changed in a pause.
    fn read(
        &mut self,
        path: &Path,
        stamp: Stamp,
        pass: Pass,
        must_flush: bool,
    ) -> Result<Option<Node>, SnapshotError> {
        let look = || {
            if !stamp.kind.is_file() && !stamp.kind.is_dir() {
                return Ok((self.volumes.special_node(path)?, None));
            }
            let file = self.volumes.open(path)?;
            if must_flush && stamp.kind.is_file() {
                file.sync_data()?;
            }
            Ok((plain_node(path, &file)?, Some(file)))
        };
        let looked: io::Result<_> = look();
        let (node, file) = match looked {
            Err(error) if is_gone(&error) => return Ok(None),
            looked => looked.map_err(SnapshotError::file("read", path))?,
        };
        let Some(file) = file.filter(|_| node.is_file() && pass.uses_shadow()) else {
            return Ok(Some(node));
        };
        self.copy(path, &file, node.meta.size)?;
        let after = rustix::fs::fstat(&file).map_err(SnapshotError::file("read", path))?;
        Ok(Some(node).filter(|_| pass != Pass::Paused || Stamp::from(&after) == stamp))
    }

    /// Writes only the blocks that differ, which spares the disk and keeps holes.
    fn copy(&mut self, path: &Path, file: &File, size: u64) -> Result<(), SnapshotError> {
        let place = shadow_file(self.shadow, path);
        let failed = || SnapshotError::file("write", &place);
        let copy = open_or_create(&place).map_err(failed())?;
        copy.set_len(size).and_then(|()| copy.set_modified(SystemTime::now())).map_err(failed())?;
        let (new, old) = &mut self.blocks;
        for offset in (0..size).step_by(CHUNK_SIZE) {
            new.clear();
            let read = file.take((size - offset).min(CHUNK_SIZE as u64)).read_to_end(new);
            let old = &mut old[..read.map_err(SnapshotError::file("read", path))?];
            copy.read_exact_at(old, offset).map_err(failed())?;
            if new != old {
                self.room.take(new.len())?;
                copy.write_all_at(new, offset).map_err(failed())?;
            }
        }
        Ok(())
    }
}

/// Removes the files below `folder` that nobody has written for `age`. All of them can be made again.
pub(crate) fn remove_older(folder: &Path, age: Duration) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let Ok(found) = entry.metadata() else { continue };
        if found.is_dir() {
            remove_older(&entry.path(), age);
        } else if found.modified().is_ok_and(|at| !at.elapsed().is_ok_and(|since| since < age)) {
            let _ = fs::remove_file(entry.path());
        }
    }
}
