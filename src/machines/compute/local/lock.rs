//! A lock for changes to the folder of machines.

use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

use raptor_sys::files::{create_folder, open_or_create};
use rustix::fs::FlockOperation;
use rustix::io::Errno;

use crate::compute::error::ComputeCause;

const FILE: &str = ".lock";
const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Locked until dropped; the system releases it when the process dies.
pub(in crate::compute) struct Lock(File);

impl Drop for Lock {
    /// Unlock explicitly: a child process that is just starting has the file open, too, and closing it here
    /// would not release the lock.
    fn drop(&mut self) {
        let _ = rustix::fs::flock(&self.0, FlockOperation::Unlock);
    }
}

impl Lock {
    /// Waits for the lock of `machines`, and creates that folder if needed.
    pub(in crate::compute) async fn take(machines: &Path) -> Result<Self, ComputeCause> {
        create_folder(machines)?;
        let path = machines.join(FILE);
        let file =
            open_or_create(&path).map_err(|source| ComputeCause::io("open", &path, source))?;
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
                Ok(()) => return Ok(Self(file)),
                Err(Errno::WOULDBLOCK) if Instant::now() < deadline => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                Err(Errno::WOULDBLOCK) => {
                    let what = format!("waiting for the lock {}", path.display());
                    return Err(ComputeCause::TimedOut { what, after: TIMEOUT });
                }
                Err(error) => return Err(ComputeCause::io("lock", &path, error.into())),
            }
        }
    }
}
