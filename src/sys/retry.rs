//! Polling for a condition, and repeating an operation that has failed.
//!
//! [`retry_until`] polls. To repeat an operation, pass the delays of a [`Backoff`] to
//! [`Retryable::retry`]:
//!
//! ```text
//! (|| client.status())
//!     .retry(Backoff::constant(INTERVAL).delays_within(TIMEOUT))
//!     .when(ClientError::is_temporary)
//!     .await
//! ```
//!
//! Nothing here adds jitter. The jitter of `backon` has its own generator, which the simulation
//! cannot seed.

use std::time::Duration;

pub use backon::Retryable;
use raptor_model::time::backoff;
use tokio::time::{Instant, sleep};

/// The delay after a failure. It doubles with each consecutive failure, from `first` up to `max`.
#[derive(Debug, Clone, Copy)]
pub struct Backoff {
    /// The delay after the first failure.
    pub first: Duration,
    /// The upper limit of the delay.
    pub max: Duration,
}

impl Backoff {
    /// Returns a backoff that starts at one second and doubles up to `max`.
    pub const fn up_to(max: Duration) -> Self {
        Self { first: Duration::from_secs(1), max }
    }

    /// Returns a backoff that always waits for `delay`.
    pub const fn constant(delay: Duration) -> Self {
        Self { first: delay, max: delay }
    }

    /// Returns the delay after a failure that was preceded by `earlier_failures` consecutive
    /// failures.
    pub fn delay(self, earlier_failures: u32) -> Duration {
        backoff(self.first, self.max, earlier_failures)
    }

    /// Returns the delays for any number of retries.
    pub fn delays(self) -> impl backon::Backoff {
        (0..=u32::MAX).chain(std::iter::repeat(u32::MAX)).map(move |failures| self.delay(failures))
    }

    /// Returns the delays for retries until `timeout` from now. The time of the attempts counts
    /// too.
    pub fn delays_within(self, timeout: Duration) -> impl backon::Backoff {
        let started = Instant::now();
        self.delays().take_while(move |_| started.elapsed() < timeout)
    }
}

/// Repeats `attempt`, `interval` apart, until it has a result. Returns `None` after `timeout`.
/// There is always one attempt, and no attempt is cancelled.
pub async fn retry_until<T, F: Future<Output = Option<T>>>(
    timeout: Duration,
    interval: Duration,
    mut attempt: impl FnMut() -> F,
) -> Option<T> {
    let mut delays = Backoff::constant(interval).delays_within(timeout);
    loop {
        if let Some(result) = attempt().await {
            return Some(result);
        }
        sleep(delays.next()?).await;
    }
}

/// Repeats `attempt` until it succeeds. `notify` gets each error, and the delay that follows it.
pub async fn retry_forever<T, E, F: Future<Output = Result<T, E>>>(
    backoff: Backoff,
    mut attempt: impl FnMut() -> F,
    mut notify: impl FnMut(E, Duration),
) -> T {
    let mut delays = backoff.delays();
    loop {
        let delay = delays.next().unwrap_or(backoff.max);
        match attempt().await {
            Ok(result) => return result,
            Err(error) => notify(error, delay),
        }
        sleep(delay).await;
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test]
    async fn attempts_end_with_a_result_or_the_timeout() {
        let mut results = [None, None, Some(3)].into_iter();
        let attempt = || ready(results.next().unwrap());
        assert_eq!(retry_until(Duration::MAX, Duration::ZERO, attempt).await, Some(3));
        assert_eq!(retry_until(Duration::ZERO, Duration::MAX, || ready(Some(1))).await, Some(1));
        assert_eq!(retry_until(Duration::ZERO, Duration::MAX, || ready(None::<u8>)).await, None);
    }

    #[tokio::test]
    async fn last_error_is_returned_after_the_timeout() {
        let mut results = [Err(1), Ok(())].into_iter();
        let delays = Backoff::constant(Duration::MAX).delays_within(Duration::ZERO);

        assert_eq!((|| ready(results.next().unwrap())).retry(delays).await, Err(1));
    }

    #[tokio::test]
    async fn delay_doubles_up_to_its_limit() {
        let backoff = Backoff { first: Duration::from_millis(1), max: Duration::from_millis(3) };
        let mut results = [Err(()), Err(()), Err(()), Ok(7)].into_iter();
        let mut delays = Vec::new();

        let attempt = || ready(results.next().unwrap());
        let result = retry_forever(backoff, attempt, |(), delay| delays.push(delay)).await;

        assert_eq!(result, 7);
        assert_eq!(delays, [1, 2, 3].map(Duration::from_millis));
        assert_eq!(backoff.delays().take(3).collect::<Vec<_>>(), delays);
    }
}
