//! Keeps snapshots from filling a disk that apps need.

use std::path::{Path, PathBuf};

use crate::error::{SnapshotError, shown};

/// A fifth of a disk stays free, but no more than this.
const RESERVE_MAX: u64 = 10 << 30;

/// How many bytes may be written between two looks at the disk.
const CHECK_STEP: u64 = 1 << 20;

/// What even an empty file takes.
const FILE_SIZE_MIN: u64 = 4096;

/// True if less than the reserve is free on the disk with `path`.
pub fn is_short_of_room(path: &Path) -> bool {
    is_below(path, 1)
}

/// Returns whether the reserve would still be free after writing `bytes` to the disk with `path`.
pub(crate) fn fits_beside_reserve(path: &Path, bytes: u64) -> bool {
    rustix::fs::statvfs(path).is_ok_and(|disk| {
        let reserve = (disk.f_blocks.saturating_mul(disk.f_frsize) / 5).min(RESERVE_MAX);
        disk.f_bavail.saturating_mul(disk.f_frsize) >= reserve.saturating_add(bytes)
    })
}

fn is_below(path: &Path, divisor: u64) -> bool {
    rustix::fs::statvfs(path).is_ok_and(|disk| {
        let (free, size) = (disk.f_bavail.saturating_mul(disk.f_frsize), disk.f_blocks);
        free < (size.saturating_mul(disk.f_frsize) / 5).min(RESERVE_MAX) / divisor
    })
}

/// Counts what a shadow or an unpacking writes. These may use most of the reserve: without them there is no
/// copy, or no app.
pub(crate) struct Room {
    path: PathBuf,
    unchecked: u64,
}

impl Room {
    pub(crate) fn on(path: &Path) -> Self {
        Self { path: path.to_owned(), unchecked: CHECK_STEP }
    }

    pub(crate) fn take(&mut self, bytes: usize) -> Result<(), SnapshotError> {
        self.unchecked += (bytes as u64).max(FILE_SIZE_MIN);
        if self.unchecked >= CHECK_STEP {
            self.unchecked = 0;
            if is_below(&self.path, 4) {
                return Err(SnapshotError::NoRoom(shown(&self.path)));
            }
        }
        Ok(())
    }
}
