//! A file in memory that says until when some tasks may run. A boot removes it.
//!
//! The time is that since the boot, in milliseconds, as eight bytes. It counts only while a process has
//! locked the file, and so promises to end the tasks then.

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

/// The same in all processes. It goes on while the computer sleeps.
pub fn uptime() -> Moment {
    if let Some(kernel) = simulation::current() {
        return kernel.uptime();
    }
    Moment::at(Duration::try_from(clock_gettime(CLOCK_BOOTTIME)).unwrap_or(Duration::MAX))
}

/// None if there is no such file. After a boot, another user may have made one of its name.
pub fn open(path: &Path) -> Option<File> {
    File::open(path).ok().filter(|it| it.metadata().is_ok_and(|it| it.uid() == geteuid().as_raw()))
}

/// Long past if the file cannot be read.
pub fn expiry(file: &File) -> Moment {
    let mut bytes = [0; 8];
    let read = file.read_exact_at(&mut bytes, 0).map(|()| u64::from_le_bytes(bytes));
    Moment::at(Duration::from_millis(read.unwrap_or_default()))
}

/// A file that exists stays the same file, so that its lock stays.
pub fn write(path: &Path, expiry: Moment) -> io::Result<()> {
    let bytes = millis(expiry.elapsed()).to_le_bytes();
    match File::options().write(true).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let new = path.with_added_extension("new");
            fs::write(&new, bytes).and_then(|()| fs::rename(new, path))
        }
        file => file?.write_all_at(&bytes, 0),
    }
}

pub fn is_enforced(file: &File) -> bool {
    let tried = file.try_lock_shared();
    // A child that is being started has a copy of the file.
    let _ = file.unlock();
    matches!(tried, Err(TryLockError::WouldBlock))
}

/// Whether a task may start.
pub fn is_held(path: &Path) -> bool {
    open(path).is_some_and(|file| is_enforced(&file) && uptime() < expiry(&file))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_is_held_until_its_expiry_and_only_while_somebody_enforces_it() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("lease");
        write(&path, Moment::at(Duration::MAX)).unwrap();
        assert!(!is_held(&path));
        let fence = open(&path).unwrap();
        fence.lock().unwrap();
        assert!(is_held(&path));
        write(&path, uptime()).unwrap();
        assert!(is_enforced(&open(&path).unwrap()) && !is_held(&path));
    }
}
