//! Lets a simulation stand in for the kernel on the current thread
//! (`docs/internals/simulation.md`).
//!
//! Clocks, randomness and disks are used in hundreds of places, so they are not passed around. The
//! functions of this crate that provide them ask [`current`] first. The `raptor` binary has no
//! implementation of [`Kernel`], which `tests/it/purity.rs` checks.

use std::cell::RefCell;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raptor_model::{Moment, Timestamp};

use crate::disk::DiskSpace;

/// The services of the operating system that a simulation replaces: clocks, randomness and disks.
pub trait Kernel: Send + Sync {
    /// Returns the simulated wall-clock time.
    fn wall_clock(&self) -> Timestamp;

    /// Returns the simulated time since boot, including suspensions.
    fn uptime(&self) -> Moment;

    /// Returns an id that changes at each simulated boot.
    fn boot_id(&self) -> String;

    /// Returns a reproducible id for the simulated process.
    fn process_id(&self) -> u32;

    /// Returns a reproducible result for [`crate::files::file_id`]. Real inode numbers differ
    /// between runs.
    fn file_id(&self, path: &Path) -> String;

    /// Fills `bytes` from the simulation's seeded random number generator.
    fn fill_random(&self, bytes: &mut [u8]);

    /// Returns how long the next piece of blocking work takes in simulated time.
    fn disk_latency(&self) -> Duration;

    /// Returns the size and the free space of the simulated disk.
    fn disk_space(&self) -> DiskSpace;

    /// Returns the total memory of the simulated machine.
    fn memory_bytes(&self) -> u64;

    /// Simulates an `fsync` of `file`.
    ///
    /// # Errors
    ///
    /// Fails if the simulated disk is broken or full.
    fn flush(&self, file: &File) -> io::Result<()>;
}

thread_local! {
    static CURRENT: RefCell<Option<Arc<dyn Kernel>>> = const { RefCell::new(None) };
}

/// Runs `work` with `kernel` in the place of the operating system.
pub fn run_with<T>(kernel: Arc<dyn Kernel>, work: impl FnOnce() -> T) -> T {
    struct RestoreKernelOnDrop(Option<Arc<dyn Kernel>>);

    impl Drop for RestoreKernelOnDrop {
        fn drop(&mut self) {
            CURRENT.set(self.0.take());
        }
    }

    let _restore = RestoreKernelOnDrop(CURRENT.replace(Some(kernel)));
    work()
}

/// Returns the simulated kernel of the current thread, or `None` outside a simulation.
pub(crate) fn current() -> Option<Arc<dyn Kernel>> {
    CURRENT.try_with(|current| current.borrow().clone()).ok().flatten()
}
