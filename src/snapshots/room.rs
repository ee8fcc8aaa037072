//! Keeps snapshots from filling a disk that apps need.

use std::path::{Path, PathBuf};

use raptor_model::snapshot::RepositorySpace;

use crate::error::{SnapshotError, display_path};

/// The upper limit in bytes of a disk's *reserve*, the fifth of the disk that repositories leave
/// free for apps.
const RESERVE_MAX: u64 = 10 << 30;

/// The number of bytes that may be written between two checks of the free space.
const CHECK_STEP: u64 = 1 << 20;

/// The disk space in bytes that is charged for even the smallest write.
const FILE_SIZE_MIN: u64 = 4096;

/// Returns the size of a file without its holes, given its length and its number of 512-byte
/// blocks.
pub fn size_without_holes(length: u64, blocks: u64) -> u64 {
    length.min(blocks.saturating_mul(512))
}

/// The free space of a disk, and the part of it that is reserved for apps, both in bytes.
struct Disk {
    free: u64,
    reserve: u64,
}

impl Disk {
    /// Measures the disk that holds `path`, which need not exist yet. Returns `None` if the disk
    /// reports no size.
    fn of(path: &Path) -> Option<Self> {
        let disk = path.ancestors().find_map(raptor_sys::disk::space)?;
        if disk.total_bytes == 0 {
            return None;
        }
        Some(Self { free: disk.free_bytes, reserve: reserve_of(disk.total_bytes) })
    }
}

fn reserve_of(disk_bytes: u64) -> u64 {
    (disk_bytes / 5).min(RESERVE_MAX)
}

/// Returns whether a disk is so full that unpacking a snapshot may have failed for lack of space.
pub fn is_disk_nearly_full(free_bytes: u64, disk_bytes: u64) -> bool {
    // This is slightly above the floor of `SpaceGuard`, because other processes also change the
    // free space.
    free_bytes < reserve_of(disk_bytes) / 3
}

/// Returns whether the disk that holds `path` has less free space than its reserve (a fifth, but at
/// most 10 GiB).
pub fn is_low_on_space(path: &Path) -> bool {
    Disk::of(path).is_some_and(|disk| disk.free < disk.reserve)
}

/// Returns whether `bytes` fit on the disk that holds `path`, without using the space that is
/// reserved for apps.
pub(crate) fn fits_beside_reserve(path: &Path, bytes: u64) -> bool {
    space_for_uploads(path).is_none_or(|space| space.free_bytes >= bytes)
}

/// Returns how much uploads may add to the repositories in `path`, or `None` if the disk reports no
/// size.
pub fn space_for_uploads(path: &Path) -> Option<RepositorySpace> {
    let disk = Disk::of(path)?;
    Some(RepositorySpace {
        free_bytes: disk.free.saturating_sub(disk.reserve),
        headroom_bytes: disk.reserve / 10,
    })
}

/// Returns how much an unpacked copy may add to a disk of `disk_bytes` that has `free_bytes`. Such a
/// copy leaves the reserve to the apps, and some more to new snapshots.
pub fn space_beside_reserve(free_bytes: u64, disk_bytes: u64) -> u64 {
    free_bytes.saturating_sub(copy_floor(reserve_of(disk_bytes)))
}

fn copy_floor(reserve: u64) -> u64 {
    reserve + reserve / 5
}

pub(crate) fn free_bytes(path: &Path) -> u64 {
    Disk::of(path).map_or(0, |disk| disk.free)
}

/// Checks the free space while a shadow copy or a restore is written, and stops the writing before
/// the disk is full. These writes may use most of the disk's reserve, because without them there is
/// no snapshot, or no app.
pub(crate) struct SpaceGuard {
    path: PathBuf,
    /// The bytes that must stay free.
    floor: u64,
    unchecked: u64,
}

impl SpaceGuard {
    pub(crate) fn for_path(path: &Path) -> Self {
        let floor = Disk::of(path).map_or(0, |disk| disk.reserve / 4);
        Self { path: path.to_owned(), floor, unchecked: CHECK_STEP }
    }

    /// Creates a guard for a restore, which may always use half of the free space. The volume that
    /// is being replaced may be what filled the disk.
    pub(crate) fn for_restore(path: &Path) -> Self {
        let mut space_guard = Self::for_path(path);
        space_guard.floor = space_guard.floor.min(free_bytes(path) / 2);
        space_guard
    }

    /// Creates a guard for a copy that no app needs yet. See [`space_beside_reserve`].
    pub(crate) fn for_spare_copy(path: &Path) -> Self {
        let floor = Disk::of(path).map_or(0, |disk| copy_floor(disk.reserve));
        Self { floor, ..Self::for_path(path) }
    }

    /// Accounts for a write of `bytes`. Fails if the write would leave too little free space on the
    /// disk.
    pub(crate) fn account_for_write(&mut self, bytes: usize) -> Result<(), SnapshotError> {
        self.unchecked += (bytes as u64).max(FILE_SIZE_MIN);
        if self.unchecked >= CHECK_STEP {
            self.unchecked = 0;
            if Disk::of(&self.path).is_some_and(|disk| disk.free < self.floor + bytes as u64) {
                return Err(SnapshotError::NoRoom(display_path(&self.path)));
            }
        }
        Ok(())
    }
}
