//! Pauses between attempts. They grow with each failure, and differ between machines.

use std::time::Duration;

/// The pause after `failures` failed attempts: `least`, doubled with each failure, up to `most`.
pub fn backoff(least: Duration, most: Duration, failures: u32) -> Duration {
    least.saturating_mul(1 << failures.min(16)).min(most)
}

/// Varies a pause by up to a quarter, so that machines do not act at the same moment. `jitter` is a random
/// number in 0.0..1.0.
pub fn with_jitter(pause: Duration, jitter: f64) -> Duration {
    pause.mul_f64(0.75 + jitter.clamp(0.0, 1.0) / 2.0)
}
