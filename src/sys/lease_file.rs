//! The lease file, which says until when the tasks of a volume with automatic failover may run. It
//! is kept in memory, so a reboot removes it.
//!
//! The file contains the expiry as eight bytes: the milliseconds since boot. The lease counts only
//! while a process holds a lock on the file, which is its promise to kill the tasks at the expiry.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::time::Duration;

use raptor_model::Moment;
use raptor_model::time::millis;
use rustix::process::geteuid;
use rustix::time::clock_gettime;

use crate::os::CLOCK_BOOTTIME;
use crate::simulation;

/// Returns the time since boot, which is the same in all processes and keeps advancing while the
/// host is suspended.
pub fn uptime() -> Moment {
    if let Some(kernel) = simulation::current() {
        return kernel.uptime();
    }
    Moment::at(Duration::try_from(clock_gettime(CLOCK_BOOTTIME)).unwrap_or(Duration::MAX))
}

/// Opens the lease file for reading. Returns `None` if the file is missing or belongs to another
/// user, who may have created a file of that name after a reboot.
pub fn open(path: &Path) -> Option<File> {
    let file = File::open(path).ok()?;
    if file.metadata().ok()?.uid() != geteuid().as_raw() {
        return None;
    }
    Some(file)
}

/// Returns when the lease expires, as an [`uptime`]. An unreadable file counts as long expired.
pub fn expiry(file: &File) -> Moment {
    let mut bytes = [0; 8];
    let read = file.read_exact_at(&mut bytes, 0).map(|()| u64::from_le_bytes(bytes));
    Moment::at(Duration::from_millis(read.unwrap_or_default()))
}

/// Sets the expiry of the lease. An existing file is overwritten in place, so that the lock on it
/// is kept.
///
/// # Errors
///
/// Fails if the file cannot be created or written.
pub fn write_expiry(path: &Path, expiry: Moment) -> io::Result<()> {
    let bytes = millis(expiry.elapsed()).to_le_bytes();
    match File::options().write(true).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let new = path.with_added_extension("new");
            fs::write(&new, bytes).and_then(|()| fs::rename(new, path))
        }
        file => file?.write_all_at(&bytes, 0),
    }
}

/// Returns whether a process holds the lock on the lease file, and so will kill the tasks when the
/// lease expires.
pub fn is_enforced(file: &File) -> bool {
    let attempt = file.try_lock_shared();
    // Closing the file would not release the lock while a child that is being started has a copy of
    // the descriptor.
    let _ = file.unlock();
    matches!(attempt, Err(TryLockError::WouldBlock))
}

/// Returns whether the lease is enforced and has not expired, so that a task may start.
pub fn is_held(path: &Path) -> bool {
    open(path).is_some_and(|file| is_enforced(&file) && uptime() < expiry(&file))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_is_held_until_its_expiry_and_only_while_somebody_enforces_it() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lease");
        write_expiry(&path, Moment::at(Duration::MAX)).unwrap();
        assert!(!is_held(&path));
        let fence = open(&path).unwrap();
        fence.lock().unwrap();
        assert!(is_held(&path));
        write_expiry(&path, uptime()).unwrap();
        assert!(is_enforced(&open(&path).unwrap()) && !is_held(&path));
    }
}
