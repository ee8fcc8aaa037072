//! Clocks and randomness. No other module below the command line reads them.

use std::io;
use std::time::{Duration, SystemTime};

use data_encoding::BASE32_NOPAD;
use raptor_model::{Moment, Timestamp};
use tokio::net::unix::pipe::Receiver;
use tokio::time::Instant;

use crate::os::clock_change_timer;
use crate::simulation;

/// Some time services correct the clock in small steps every few seconds.
const JUMP_MIN: Duration = Duration::from_secs(2);

/// Monotonic time since its creation. It is the clock of tokio's timers, so tests can pause both.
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
    pub fn start() -> Self {
        Self { start: Instant::now() }
    }

    pub fn now(&self) -> Moment {
        Moment::at(self.start.elapsed())
    }

    /// The time of `moment`, for a timer.
    pub fn instant(&self, moment: Moment) -> Instant {
        self.start + moment.elapsed()
    }
}

pub fn wall_clock() -> Timestamp {
    if let Some(kernel) = simulation::current() {
        return kernel.wall_clock();
    }
    SystemTime::now().into()
}

/// Notices when the wall clock jumps. It is the only sign that all virtual machines give when they resume
/// from a snapshot.
#[derive(Debug)]
pub struct ClockWatch {
    /// A timer, which is read like a pipe.
    changes: Receiver,
    last: (Instant, SystemTime),
}

impl ClockWatch {
    /// Needs a tokio runtime.
    pub fn open() -> io::Result<Self> {
        let changes = Receiver::from_owned_fd_unchecked(clock_change_timer()?)?;
        Ok(Self { changes, last: (Instant::now(), SystemTime::now()) })
    }

    /// Waits for the next jump, and returns its size. May be dropped.
    pub async fn jumped(&mut self) -> Duration {
        while self.changes.readable().await.is_ok() {
            // A change is reported as the error `ECANCELED`.
            let _ = self.changes.try_read(&mut [0; 8]);
            let (instant, wall) =
                std::mem::replace(&mut self.last, (Instant::now(), SystemTime::now()));
            let expected = wall + (self.last.0 - instant);
            let jump = self.last.1.duration_since(expected).unwrap_or_else(|back| back.duration());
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

pub fn random<const N: usize>() -> Result<[u8; N], RandomError> {
    let mut bytes = [0u8; N];
    if let Some(kernel) = simulation::current() {
        kernel.fill_random(&mut bytes);
        return Ok(bytes);
    }
    getrandom::fill(&mut bytes).map_err(RandomError)?;
    Ok(bytes)
}

/// A new random id for a secret's value: sixteen lower-case letters and digits.
pub fn value_id() -> Result<String, RandomError> {
    Ok(BASE32_NOPAD.encode(&random::<10>()?).to_ascii_lowercase())
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::os::fd::AsRawFd as _;

    use tokio::io::AsyncWriteExt as _;
    use tokio::net::unix::pipe::pipe;
    use tokio::time::timeout;

    use super::*;

    /// A test must not set this computer's clock, so a pipe stands in for the timer.
    #[tokio::test]
    async fn jumps_of_the_wall_clock_are_noticed_in_both_directions() {
        let mut watch = ClockWatch::open().unwrap();
        let timer = format!("/proc/self/fdinfo/{}", watch.changes.as_raw_fd());
        let timer = std::fs::read_to_string(timer).unwrap();
        // `CLOCK_REALTIME`; `TFD_TIMER_ABSTIME | TFD_TIMER_CANCEL_ON_SET`.
        assert!(timer.contains("clockid: 0\n") && timer.contains("settime flags: 03\n"), "{timer}");
        let mut kernel;
        (kernel, watch.changes) = pipe().unwrap();
        let hour = Duration::from_secs(3600);
        for before in [SystemTime::now() - hour, SystemTime::now() + hour] {
            watch.last.1 = before;
            kernel.write_all(&[0; 8]).await.unwrap();
            assert!(watch.jumped().await > hour / 2);
        }
        kernel.write_all(&[0; 8]).await.unwrap();
        assert!(timeout(Duration::from_millis(20), watch.jumped()).await.is_err());
    }
}
