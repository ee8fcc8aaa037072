//! Keeps snapshots from filling a disk that apps need.

use std::path::{Path, PathBuf};

use raptor_model::snapshot::StoreSpace;

use crate::error::{SnapshotError, shown};

/// A fifth of a disk stays free, but no more than this.
const RESERVE_MAX: u64 = 10 << 30;

/// How many bytes may be written between two looks at the disk.
const CHECK_STEP: u64 = 1 << 20;

/// What even an empty file takes.
const FILE_SIZE_MIN: u64 = 4096;

/// The bytes of a file without its holes, given its length and the number of its blocks of 512 bytes.
pub fn data_bytes(length: u64, blocks: u64) -> u64 {
    length.min(blocks.saturating_mul(512))
}

/// Sizes are in bytes.
struct Disk {
    free: u64,
    reserve: u64,
}

impl Disk {
    /// The disk on which `path` is, or would be created. `None` if it does not report a size.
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

/// Whether a disk is so full that an unpacking may have stopped for that reason.
pub fn is_exhausted(free_bytes: u64, disk_bytes: u64) -> bool {
    // This is a little above the floor of `Room`, because other programs change the free space, too.
    free_bytes < reserve_of(disk_bytes) / 3
}

/// True if less than the reserve is free on the disk with `path`.
pub fn is_short_of_room(path: &Path) -> bool {
    Disk::of(path).is_some_and(|disk| disk.free < disk.reserve)
}

/// Returns whether the reserve would still be free after writing `bytes` to the disk with `path`.
pub(crate) fn fits_beside_reserve(path: &Path, bytes: u64) -> bool {
    store_space(path).is_none_or(|space| space.free_bytes >= bytes)
}

/// What uploads may add to the stores in `path`. Returns `None` if the disk does not tell.
pub fn store_space(path: &Path) -> Option<StoreSpace> {
    let disk = Disk::of(path)?;
    Some(StoreSpace {
        free_bytes: disk.free.saturating_sub(disk.reserve),
        headroom_bytes: disk.reserve / 10,
    })
}

pub(crate) fn free_bytes(path: &Path) -> u64 {
    Disk::of(path).map_or(0, |disk| disk.free)
}

/// Counts what a shadow or an unpacking writes. These may use most of the reserve: without them there is no
/// copy, or no app.
pub(crate) struct Room {
    path: PathBuf,
    /// The bytes that must stay free.
    floor: u64,
    unchecked: u64,
}

impl Room {
    pub(crate) fn on(path: &Path) -> Self {
        let floor = Disk::of(path).map_or(0, |disk| disk.reserve / 4);
        Self { path: path.to_owned(), floor, unchecked: CHECK_STEP }
    }

    /// A restore may always use half of the free space. The volume that it replaces may be what has filled
    /// the disk.
    pub(crate) fn for_restore(path: &Path) -> Self {
        let mut room = Self::on(path);
        room.floor = room.floor.min(free_bytes(path) / 2);
        room
    }

    pub(crate) fn take(&mut self, bytes: usize) -> Result<(), SnapshotError> {
        self.unchecked += (bytes as u64).max(FILE_SIZE_MIN);
        if self.unchecked >= CHECK_STEP {
            self.unchecked = 0;
            if Disk::of(&self.path).is_some_and(|disk| disk.free < self.floor + bytes as u64) {
                return Err(SnapshotError::NoRoom(shown(&self.path)));
            }
        }
        Ok(())
    }
}
