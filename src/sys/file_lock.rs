//! File locks, which allow only one agent per home. The kernel releases them when the process ends.

use std::fs::File;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};

use crate::files::{create_folder, open_or_create};

/// A lock, held until it is dropped or the process ends.
#[derive(Debug)]
pub struct StateLock {
    file: File,
}

/// Why locking failed.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    /// Another agent has the lock.
    #[error("an agent (process {holder}) already runs on {}", folder.display())]
    Held {
        folder: PathBuf,
        /// Process id of that agent.
        holder: String,
    },
    /// The file cannot be opened or written.
    #[error("cannot lock {}", path.display())]
    Io {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
}

impl StateLock {
    /// Locks the file at `path` and writes this process's id into it.
    ///
    /// # Errors
    /// [`LockError::Held`] when another process has the lock. The file is unchanged then.
    pub fn acquire(path: &Path) -> Result<Self, LockError> {
        let failed = |source| LockError::Io { path: path.to_owned(), source };
        let mut file = open_or_create(path).map_err(failed)?;
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(rustix::io::Errno::WOULDBLOCK) => {
                let mut holder = String::new();
                file.read_to_string(&mut holder).map_err(failed)?;
                let folder = path.parent().unwrap_or(path).to_owned();
                return Err(LockError::Held { folder, holder: holder.trim().to_owned() });
            }
            Err(errno) => return Err(failed(errno.into())),
        }
        file.set_len(0).map_err(failed)?;
        writeln!(file, "{}", std::process::id()).map_err(failed)?;
        Ok(Self { file })
    }
}

impl Drop for StateLock {
    /// Closing the file is not enough: a child process that is being started has a copy of it until it runs
    /// its own program.
    fn drop(&mut self) {
        // If unlocking fails, closing the file still releases the lock.
        let _ = flock(&self.file, FlockOperation::Unlock);
    }
}

/// Waits until the lock at `path` is free. Only for locks that are held briefly.
pub fn wait(path: &Path) -> Result<StateLock, LockError> {
    let failed = |source| LockError::Io { path: path.to_owned(), source };
    let file = open_or_create(path).map_err(failed)?;
    flock(&file, FlockOperation::LockExclusive).map_err(|errno| failed(errno.into()))?;
    Ok(StateLock { file })
}

/// Like [`wait`], but locks the folder at `path`, which is created if it is missing. It creates no lock file.
pub fn wait_for_folder(path: &Path) -> Result<StateLock, LockError> {
    let failed = |source| LockError::Io { path: path.to_owned(), source };
    create_folder(path).map_err(|error| failed(std::io::Error::other(error)))?;
    let folder = File::open(path).map_err(failed)?;
    flock(&folder, FlockOperation::LockExclusive).map_err(|errno| failed(errno.into()))?;
    Ok(StateLock { file: folder })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_lock_attempt_names_the_process_that_holds_the_lock() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("agent.lock");
        let first = StateLock::acquire(&path).unwrap();
        let error = StateLock::acquire(&path).unwrap_err();
        assert!(error.to_string().contains(&std::process::id().to_string()), "{error}");
        drop(first);
        StateLock::acquire(&path).unwrap();
    }

    #[test]
    fn released_lock_is_free_even_if_a_child_process_has_the_file_open() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("agent.lock");
        let lock = StateLock::acquire(&path).unwrap();
        let shared = lock.file.try_clone().unwrap();
        let mut sleep = std::process::Command::new("sleep");
        let mut child = sleep.arg("600").stdin(shared).spawn().unwrap();
        drop(lock);
        let again = StateLock::acquire(&path);
        child.kill().unwrap();
        child.wait().unwrap();
        again.unwrap();
    }
}
