//! Removes and replaces directories of data, without touching file systems that are mounted inside
//! them.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raptor_sys::disk::{FlushScope, flush};
use raptor_sys::files::{FileError, sync_directory};
use raptor_sys::mount_table::MountTable;
use raptor_sys::untrusted_files::remove_tree;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::process::file_job::{FileJob, LONG_TIMEOUT};

/// Removes `directory` with its contents. Returns `false` if it does not exist.
fn remove_directory(directory: &Path) -> Result<bool, FileError> {
    match remove_tree(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        removed => removed.map(|()| true).map_err(FileError::new("remove", directory)),
    }
}

/// Flushes `new` to disk, and then swaps the two directories atomically. Returns `false` if the
/// agent cannot access them, or if their file system does not support the swap.
fn exchange(old: &Path, new: &Path) -> Result<bool, FileError> {
    refuse_mounts_in(old)?;
    let Ok(directory) = File::open(new) else { return Ok(false) };
    flush(&directory, FlushScope::FileSystem).map_err(FileError::new("write", new))?;
    match renameat_with(CWD, old, CWD, new, RenameFlags::EXCHANGE) {
        Ok(()) => sync_directory(old.parent().unwrap_or(old)).map(|()| true),
        Err(Errno::ACCESS | Errno::PERM | Errno::XDEV | Errno::INVAL | Errno::BUSY) => Ok(false),
        Err(errno) => Err(FileError::new("replace", old)(errno.into())),
    }
}

/// Fails if a file system is mounted below `directory`. That file system would move with the
/// directory, and would then be emptied together with the old data.
pub(super) fn refuse_mounts_in(directory: &Path) -> Result<(), FileError> {
    let Ok(directory) = directory.canonicalize() else { return Ok(()) };
    let inside = MountTable::read()
        .mount_points()
        .find(|point| point.starts_with(&directory) && *point != directory);
    match inside {
        Some(point) => {
            Err(FileError::new("replace", &point)(std::io::Error::other("unmount it first")))
        }
        None => Ok(()),
    }
}

/// Returns a mount point that prevents the directory `new` from replacing `old`, if there is any.
pub(crate) fn obstructing_mount(old: &Path, new: &Path) -> Option<PathBuf> {
    let old = old.canonicalize().ok()?;
    let new = new.canonicalize().ok()?;
    MountTable::read().mount_points().find(|point| mount_prevents_swap(point, &old, &new))
}

/// Returns whether a mount prevents swapping two directories, because it is inside `old` or
/// contains only `old`.
pub(crate) fn mount_prevents_swap(mount_point: &Path, old: &Path, new: &Path) -> bool {
    mount_point.starts_with(old) || (old.starts_with(mount_point) && !new.starts_with(mount_point))
}

/// Swaps two directories with three renames, for file systems that cannot swap atomically. `old`
/// may be missing.
pub(super) fn swap_with_renames(old: &Path, new: &Path) -> Result<(), FileError> {
    refuse_mounts_in(old)?;
    let aside = new.with_added_extension("old");
    let rename =
        |from: &Path, to: &Path| fs::rename(from, to).map_err(FileError::new("move", from));

    let old_exists = old.symlink_metadata().is_ok();
    if old_exists {
        rename(old, &aside)?;
    }
    rename(new, old)?;
    if old_exists {
        rename(&aside, new)?;
    }
    sync_directory(old.parent().unwrap_or(old))
}

/// Removes a directory. Returns whether it existed.
#[derive(Serialize, Deserialize)]
pub(crate) struct RemoveDirectory(pub(crate) PathBuf);

impl FileJob for RemoveDirectory {
    const NAME: &'static str = "remove-directory";
    const TIMEOUT: Duration = LONG_TIMEOUT;
    type Output = bool;

    fn perform(self) -> anyhow::Result<Self::Output> {
        Ok(remove_directory(&self.0)?)
    }
}

/// Finds a mount point that keeps `new` from replacing `old`.
#[derive(Serialize, Deserialize)]
pub(crate) struct FindObstructingMount {
    pub(crate) old: PathBuf,
    pub(crate) new: PathBuf,
}

impl FileJob for FindObstructingMount {
    const NAME: &'static str = "find-obstructing-mount";
    type Output = Option<PathBuf>;

    fn perform(self) -> anyhow::Result<Self::Output> {
        Ok(obstructing_mount(&self.old, &self.new))
    }
}

/// Exchanges two directories atomically. Returns `false` if that is not possible.
#[derive(Serialize, Deserialize)]
pub(crate) struct ExchangeDirectories {
    pub(crate) old: PathBuf,
    pub(crate) new: PathBuf,
}

impl FileJob for ExchangeDirectories {
    const NAME: &'static str = "exchange-directories";
    const TIMEOUT: Duration = LONG_TIMEOUT;
    type Output = bool;

    fn perform(self) -> anyhow::Result<Self::Output> {
        Ok(exchange(&self.old, &self.new)?)
    }
}

/// Exchanges two directories with several renames. This is the non-atomic fallback for
/// [`ExchangeDirectories`].
#[derive(Serialize, Deserialize)]
pub(crate) struct ReplaceDirectory {
    pub(crate) old: PathBuf,
    pub(crate) new: PathBuf,
}

impl FileJob for ReplaceDirectory {
    const NAME: &'static str = "replace-directory";
    type Output = ();

    fn perform(self) -> anyhow::Result<Self::Output> {
        Ok(swap_with_renames(&self.old, &self.new)?)
    }
}
