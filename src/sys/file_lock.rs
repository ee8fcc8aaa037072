//! Exclusive locks between processes, with `flock(2)`. The kernel releases a lock when its process
//! exits.

use std::fs::{File, TryLockError};
use std::io::{ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::files::{FileError, create_directory, open_or_create};

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// An exclusive lock on a file or directory, which is held until this value is dropped or the
/// process exits.
#[derive(Debug)]
pub struct FileLock {
    file: File,
}

/// Why a [`FileLock`] could not be acquired.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    /// Another agent has the lock.
    #[error("an agent (process {holder}) is already running in {}", directory.display())]
    Held {
        /// The directory that contains the lock file.
        directory: PathBuf,
        /// The process id of the other agent, as read from the lock file.
        holder: String,
    },
    /// The file could not be opened, locked, read or written.
    #[error("cannot lock {}", path.display())]
    Io {
        /// The path of the lock.
        path: PathBuf,
        /// The error of the operating system.
        #[source]
        source: std::io::Error,
    },
}

impl FileLock {
    /// Locks the file at `path` without waiting, and writes the id of this process into it.
    ///
    /// # Errors
    ///
    /// Fails with [`LockError::Held`] if another process has the lock, in which case the file is
    /// unchanged. Also fails if the file cannot be opened, or cannot be written although the disk
    /// has space.
    pub fn acquire(path: &Path) -> Result<Self, LockError> {
        let failed = |source| LockError::Io { path: path.to_owned(), source };
        let mut file = open_or_create(path).map_err(failed)?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                let mut holder = String::new();
                file.read_to_string(&mut holder).map_err(failed)?;
                let directory = path.parent().unwrap_or(path).to_owned();
                return Err(LockError::Held { directory, holder: holder.trim().to_owned() });
            }
            Err(TryLockError::Error(source)) => return Err(failed(source)),
        }

        // The id is only for messages, so a full disk must not prevent the lock. Overwriting the old
        // id before truncating needs no new space.
        let id = format!("{}\n", std::process::id());
        match file.write_all(id.as_bytes()).and_then(|()| file.set_len(id.len() as u64)) {
            Err(error)
                if !matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) =>
            {
                Err(failed(error))
            }
            _ => Ok(Self { file }),
        }
    }

    /// Waits for the lock on the file at `path`, without blocking the thread. A missing file is
    /// created.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be opened or locked.
    pub async fn wait(path: &Path) -> Result<Self, FileError> {
        let file = open_or_create(path).map_err(FileError::new("open", path))?;
        Self::wait_for_open_file(file, path).await
    }

    /// Like [`Self::wait`], but locks the directory at `path`, which is created if it is missing.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be created, opened or locked.
    pub async fn wait_for_directory(path: &Path) -> Result<Self, FileError> {
        create_directory(path)?;
        let directory = File::open(path).map_err(FileError::new("open", path))?;
        Self::wait_for_open_file(directory, path).await
    }

    async fn wait_for_open_file(file: File, path: &Path) -> Result<Self, FileError> {
        loop {
            match file.try_lock() {
                Ok(()) => return Ok(Self { file }),
                Err(TryLockError::WouldBlock) => tokio::time::sleep(POLL_INTERVAL).await,
                Err(TryLockError::Error(source)) => {
                    return Err(FileError::new("lock", path)(source));
                }
            }
        }
    }
}

impl Drop for FileLock {
    /// Unlocks the file explicitly. Closing the file is not enough, because a child process that is
    /// being started has a copy of the descriptor until it calls `exec`.
    fn drop(&mut self) {
        // If unlocking fails, closing the file still releases the lock.
        let _ = self.file.unlock();
    }
}

/// Blocks the thread until it gets the lock on the file at `path`. Use this only for locks that are
/// held briefly.
///
/// # Errors
///
/// Fails if the file cannot be opened or locked.
pub fn wait(path: &Path) -> Result<FileLock, FileError> {
    let file = open_or_create(path).map_err(FileError::new("open", path))?;
    file.lock().map_err(FileError::new("lock", path))?;
    Ok(FileLock { file })
}

/// Blocks like [`wait`], but locks the directory at `path` itself, so no lock file is needed. A
/// missing directory is created.
///
/// # Errors
///
/// Fails if the directory cannot be created, opened or locked.
pub fn wait_for_directory(path: &Path) -> Result<FileLock, LockError> {
    let failed = |source| LockError::Io { path: path.to_owned(), source };
    create_directory(path).map_err(|error| failed(std::io::Error::other(error)))?;
    let directory = File::open(path).map_err(failed)?;
    directory.lock().map_err(failed)?;
    Ok(FileLock { file: directory })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn waiting_for_a_directory_lets_its_holder_run() {
        let directory = tempfile::tempdir().unwrap();
        let first = wait_for_directory(directory.path()).unwrap();
        let mut second = std::pin::pin!(FileLock::wait_for_directory(directory.path()));
        assert!(tokio::time::timeout(POLL_INTERVAL, &mut second).await.is_err());

        drop(first);
        second.await.unwrap();
    }

    #[test]
    fn second_lock_attempt_names_the_process_that_holds_the_lock() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("agent.lock");
        let first = FileLock::acquire(&path).unwrap();
        let error = FileLock::acquire(&path).unwrap_err();
        assert!(error.to_string().contains(&std::process::id().to_string()), "{error}");
        drop(first);
        FileLock::acquire(&path).unwrap();
    }

    #[test]
    fn released_lock_is_free_even_if_a_child_process_has_the_file_open() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("agent.lock");
        let lock = FileLock::acquire(&path).unwrap();
        let shared = lock.file.try_clone().unwrap();
        let mut sleep = std::process::Command::new("sleep");
        let mut child = sleep.arg("600").stdin(shared).spawn().unwrap();
        drop(lock);
        let again = FileLock::acquire(&path);
        child.kill().unwrap();
        child.wait().unwrap();
        again.unwrap();
    }
}
