//! Flushes files and measures free space.

use std::fs::File;
use std::io;
use std::path::Path;

use crate::{os, simulation};

/// The size and the free space of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskSpace {
    /// The bytes that an unprivileged user may still write.
    pub free_bytes: u64,
    /// The size of the file system. Zero if the file system does not report a size.
    pub total_bytes: u64,
    /// The number of files that can still be created. `None` if the file system has no such limit.
    pub free_files: Option<u64>,
}

/// Measures the file system that contains `path`. Returns `None` if the path is missing or
/// inaccessible.
pub fn space(path: &Path) -> Option<DiskSpace> {
    if let Some(kernel) = simulation::current() {
        return Some(kernel.disk_space());
    }

    let disk = rustix::fs::statvfs(path).ok()?;
    Some(DiskSpace {
        free_bytes: disk.f_bavail.saturating_mul(disk.f_frsize),
        total_bytes: disk.f_blocks.saturating_mul(disk.f_frsize),
        free_files: (disk.f_files > 0).then_some(disk.f_favail),
    })
}

/// Returns whether `path` is on a file system that is mounted with `noexec`.
pub fn is_noexec(path: &Path) -> bool {
    simulation::current().is_none()
        && rustix::fs::statvfs(path)
            .is_ok_and(|disk| disk.f_flag.contains(rustix::fs::StatVfsMountFlags::NOEXEC))
}

/// The extent of the data that [`flush`] makes durable.
#[derive(Debug, Clone, Copy)]
pub enum FlushScope {
    /// The file's content, as with `fdatasync`.
    Data,
    /// The file's content and metadata, as with `fsync`.
    File,
    /// Everything on the file's file system, as with `syncfs`.
    FileSystem,
}

/// Waits until earlier writes are on the disk.
///
/// # Errors
///
/// Fails if the disk is full or broken. The writes may then be lost.
pub fn flush(file: &File, scope: FlushScope) -> io::Result<()> {
    if let Some(kernel) = simulation::current() {
        return kernel.flush(file);
    }

    match scope {
        FlushScope::Data => file.sync_data(),
        FlushScope::File => file.sync_all(),
        FlushScope::FileSystem => Ok(os::syncfs(file)?),
    }
}
