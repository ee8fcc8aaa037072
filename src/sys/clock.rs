//! Clocks and randomness. No other module below the command line reads them.

use std::time::{Instant, SystemTime};

use data_encoding::BASE32_NOPAD;
use raptor_model::{Moment, Timestamp};

/// Monotonic time since the agent's start, and the wall clock.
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
    SystemTime::now().into()
}

/// The operating system returned no randomness. No keys can be created without it.
#[derive(Debug, thiserror::Error)]
#[error("the operating system returned no randomness: {0}")]
pub struct RandomError(getrandom::Error);

pub fn random<const N: usize>() -> Result<[u8; N], RandomError> {
    let mut bytes = [0u8; N];
    getrandom::fill(&mut bytes).map_err(RandomError)?;
    Ok(bytes)
}

/// A new random id for a secret's value: sixteen lower-case letters and digits.
pub fn value_id() -> Result<String, RandomError> {
    Ok(BASE32_NOPAD.encode(&random::<10>()?).to_ascii_lowercase())
}
