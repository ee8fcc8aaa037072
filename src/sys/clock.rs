//! Clocks and randomness. All crates below the command line get them from this module.

use std::io;
use std::time::{Duration, SystemTime};

use data_encoding::BASE32_NOPAD;
use raptor_model::{Moment, Timestamp};
use tokio::net::unix::pipe::Receiver;
use tokio::time::Instant;

use crate::os::clock_change_timer;
use crate::simulation;

/// The smallest change of the wall clock that counts as a jump. Some time services correct the
/// clock in smaller steps every few seconds.
const JUMP_MIN: Duration = Duration::from_secs(2);

/// A monotonic clock that measures the time since its creation. It uses tokio's clock, so tests
/// that pause tokio's timers pause this clock too.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    start: Instant,
}

impl Default for Clock {
    fn default() -> Self {
        Self::start()
    }
}

impl Clock {
    /// Creates a clock whose [`Moment::START`] is now.
    pub fn start() -> Self {
        Self { start: Instant::now() }
    }

    /// Returns the current time, relative to the creation of this clock.
    pub fn now(&self) -> Moment {
        Moment::at(self.start.elapsed())
    }

    /// Converts `moment` to an instant that a tokio timer can wait for.
    pub fn to_instant(&self, moment: Moment) -> Instant {
        self.start + moment.elapsed()
    }
}

/// Returns the current wall-clock time, or the simulated time in a simulation.
pub fn wall_clock() -> Timestamp {
    if let Some(kernel) = simulation::current() {
        return kernel.wall_clock();
    }
    SystemTime::now().into()
}

/// A detector of jumps of the wall clock. A jump is the only sign that all virtual machines give
/// when they resume from a snapshot.
#[derive(Debug)]
pub struct ClockJumpDetector {
    /// A timer that becomes readable when the clock is set. It is read like a pipe.
    changes: Receiver,
    last: MonotonicAndWallTime,
}

/// The values of the monotonic clock and the wall clock at the same moment.
#[derive(Debug)]
struct MonotonicAndWallTime {
    monotonic: Instant,
    wall: SystemTime,
}

impl MonotonicAndWallTime {
    fn now() -> Self {
        Self { monotonic: Instant::now(), wall: SystemTime::now() }
    }
}

impl ClockJumpDetector {
    /// Starts to watch the wall clock. This must be called inside a tokio runtime.
    ///
    /// # Errors
    ///
    /// Fails if the timer cannot be created, which is always the case on systems other than Linux.
    pub fn open() -> io::Result<Self> {
        let changes = Receiver::from_owned_fd_unchecked(clock_change_timer()?)?;
        Ok(Self { changes, last: MonotonicAndWallTime::now() })
    }

    /// Waits for the next jump in either direction, and returns its size. This method is cancel
    /// safe.
    pub async fn wait_for_jump(&mut self) -> Duration {
        while self.changes.readable().await.is_ok() {
            // A change is reported as the error `ECANCELED`.
            let _ = self.changes.try_read(&mut [0; 8]);

            let previous = std::mem::replace(&mut self.last, MonotonicAndWallTime::now());
            let expected = previous.wall + (self.last.monotonic - previous.monotonic);
            let jump =
                self.last.wall.duration_since(expected).unwrap_or_else(|back| back.duration());
            if jump >= JUMP_MIN {
                return jump;
            }
        }
        std::future::pending().await
    }
}

/// The operating system returned no randomness. No keys can be created without it.
#[derive(Debug, thiserror::Error)]
#[error("the operating system returned no randomness: {0}")]
pub struct RandomError(getrandom::Error);

/// Returns `N` cryptographically secure random bytes, or reproducible bytes in a simulation.
///
/// # Errors
///
/// Fails if the operating system provides no randomness.
pub fn random_bytes<const N: usize>() -> Result<[u8; N], RandomError> {
    let mut bytes = [0u8; N];
    if let Some(kernel) = simulation::current() {
        kernel.fill_random(&mut bytes);
        return Ok(bytes);
    }
    getrandom::fill(&mut bytes).map_err(RandomError)?;
    Ok(bytes)
}

/// Returns a new random id for a secret's value: 16 lower-case letters and digits.
///
/// # Errors
///
/// Fails if the operating system provides no randomness.
pub fn random_id() -> Result<String, RandomError> {
    Ok(BASE32_NOPAD.encode(&random_bytes::<10>()?).to_ascii_lowercase())
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::os::fd::AsRawFd as _;

    use tokio::io::AsyncWriteExt as _;
    use tokio::net::unix::pipe::pipe;
    use tokio::time::timeout;

    use super::*;

    /// A test must not set the host's clock, so a pipe stands in for the timer.
    #[tokio::test]
    async fn jumps_of_the_wall_clock_are_noticed_in_both_directions() {
        let mut watch = ClockJumpDetector::open().unwrap();
        let timer = format!("/proc/self/fdinfo/{}", watch.changes.as_raw_fd());
        let timer = std::fs::read_to_string(timer).unwrap();
        // `CLOCK_REALTIME`; `TFD_TIMER_ABSTIME | TFD_TIMER_CANCEL_ON_SET`.
        assert!(timer.contains("clockid: 0\n") && timer.contains("settime flags: 03\n"), "{timer}");
        let mut kernel;
        (kernel, watch.changes) = pipe().unwrap();
        let hour = Duration::from_secs(3600);
        for before in [SystemTime::now() - hour, SystemTime::now() + hour] {
            watch.last.wall = before;
            kernel.write_all(&[0; 8]).await.unwrap();
            assert!(watch.wait_for_jump().await > hour / 2);
        }
        kernel.write_all(&[0; 8]).await.unwrap();
        assert!(timeout(Duration::from_millis(20), watch.wait_for_jump()).await.is_err());
    }
}
