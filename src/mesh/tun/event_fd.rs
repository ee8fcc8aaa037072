//! Lets the threads wait for work and wake each other.

use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};

/// An event that stays set until it is cleared. Several threads can wait for it.
#[derive(Debug, Clone)]
pub(super) struct EventFd(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    file: OwnedFd,
    is_set: AtomicBool,
}

impl AsFd for EventFd {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.file.as_fd()
    }
}

impl EventFd {
    /// An event that is not set.
    ///
    /// # Errors
    /// An error of the operating system.
    pub(super) fn new() -> io::Result<Self> {
        let flags = EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK;
        Ok(Self(Arc::new(Inner { file: eventfd(0, flags)?, is_set: AtomicBool::new(false) })))
    }

    /// Sets the event.
    pub(super) fn notify(&self) {
        self.0.is_set.store(true, Ordering::Release);
        let _ = rustix::io::write(&self.0.file, &1u64.to_ne_bytes());
    }

    /// Clears the event.
    pub(super) fn clear(&self) {
        let _ = rustix::io::read(&self.0.file, &mut [0u8; 8]);
        self.0.is_set.store(false, Ordering::Release);
    }

    /// Whether the event is set.
    pub(super) fn is_set(&self) -> bool {
        self.0.is_set.load(Ordering::Acquire)
    }
}

/// Waits until one of `files` is readable, for at most `time`. Returns which of them are.
///
/// # Errors
/// An error of the operating system: one of the files is unusable.
pub(super) fn wait<const N: usize>(
    files: [BorrowedFd<'_>; N],
    time: Option<Duration>,
) -> io::Result<[bool; N]> {
    let mut polled = files.map(|file| PollFd::from_borrowed_fd(file, PollFlags::IN));
    let time = time.map(|time| Timespec {
        tv_sec: i64::try_from(time.as_secs()).unwrap_or(i64::MAX),
        tv_nsec: time.subsec_nanos().into(),
    });
    match poll(&mut polled, time.as_ref()) {
        // After an interruption the caller checks again.
        Err(rustix::io::Errno::INTR) => return Ok([false; N]),
        outcome => outcome?,
    };
    if polled.iter().any(|one| one.revents().intersects(PollFlags::ERR | PollFlags::NVAL)) {
        return Err(ErrorKind::BrokenPipe.into());
    }
    Ok(polled.map(|one| !one.revents().is_empty()))
}
