//! Decides whether and when a failed request is sent again.

use std::time::{Duration, SystemTime};

use reqwest::header::{DATE, HeaderMap, RETRY_AFTER};
use reqwest::{Method, StatusCode};

use crate::clock::random_bytes;
use crate::retry::{Backoff, Retryable as _};

/// The kind of a failed attempt, which decides whether the request may be retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryReason {
    /// The request had no effect: the server did not receive it, or rejected it for the moment.
    NoEffect {
        /// The delay that the server asks for, if it names one.
        wait: Option<Duration>,
    },
    /// The request may have had an effect: there was no response, or the server failed.
    Unknown {
        /// The delay that the server asks for, if it names one.
        wait: Option<Duration>,
    },
    /// Another attempt would have the same result.
    Rejected,
}

impl RetryReason {
    /// Classifies a response by its status. The temporary statuses are those of `curl --retry`.
    pub(super) fn of_response(status: StatusCode, wait: Option<Duration>) -> Self {
        match status.as_u16() {
            408 | 429 => Self::NoEffect { wait },
            500 | 502 | 503 | 504 | 522 | 524 => Self::Unknown { wait },
            _ => Self::Rejected,
        }
    }
}

/// A failed attempt, for [`RetryPolicy::run`].
#[derive(Debug)]
pub struct Failure<E> {
    /// Whether the attempt may be repeated.
    pub reason: RetryReason,
    /// The error to return if it is not repeated.
    pub error: E,
}

/// How often and how soon a request is sent again.
#[derive(Debug, Clone, Copy)]
pub struct RetryPolicy {
    /// The maximum number of attempts, including the first.
    pub attempts: u32,
    /// The delay before the second attempt, which doubles for each further attempt.
    pub backoff: Duration,
    /// The longest delay before a retry. If the server asks for a longer delay, the request fails.
    pub wait_max: Duration,
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self { attempts: 5, backoff: Duration::from_millis(250), wait_max: Duration::from_secs(60) }
    }
}

impl RetryPolicy {
    /// Calls `attempt` until it succeeds, or must not be repeated. An attempt that may have had an
    /// effect is only repeated if the request `is_repeatable`.
    ///
    /// # Errors
    ///
    /// Returns the error of the last attempt.
    pub async fn run<T, E, F: Future<Output = Result<T, Failure<E>>>>(
        &self,
        is_repeatable: bool,
        attempt: impl FnMut() -> F,
    ) -> Result<T, E> {
        let mut attempts = 0;
        // The delay depends on the failure, so `adjust` supplies each delay.
        let retried = attempt
            .retry(std::iter::empty::<Duration>())
            .adjust(|failure: &Failure<E>, _| {
                attempts += 1;
                self.delay(failure.reason, is_repeatable, attempts, random_jitter())
            })
            .notify(|failure: &Failure<E>, delay| {
                tracing::debug!(reason = ?failure.reason, ?delay, "retrying an HTTP request");
            });
        retried.await.map_err(|failure| failure.error)
    }

    /// Returns the delay before the next attempt, or `None` if the request must not be retried.
    /// `attempt` is the number of the failed attempt, starting at 1, and `jitter` is from 0 to 1.
    ///
    /// The delay is random in the upper half of a doubling interval ("equal jitter", M. Brooker,
    /// AWS Architecture Blog 2015), so that clients that failed together do not retry together.
    fn delay(
        &self,
        reason: RetryReason,
        is_repeatable: bool,
        attempt: u32,
        jitter: f64,
    ) -> Option<Duration> {
        if attempt >= self.attempts {
            return None;
        }
        let requested = match reason {
            RetryReason::NoEffect { wait } => wait,
            RetryReason::Unknown { wait } if is_repeatable => wait,
            RetryReason::Unknown { .. } | RetryReason::Rejected => return None,
        };

        let span = Backoff { first: self.backoff, max: self.wait_max }.delay(attempt - 1);
        let drawn = span.mul_f64(0.5 + 0.5 * jitter);
        match requested {
            Some(requested) if requested > self.wait_max => None,
            Some(requested) => Some(drawn.max(requested + drawn.min(self.backoff))),
            None => Some(drawn),
        }
    }
}

/// Returns a random number from 0 to 1. Without randomness all clients wait equally long, which is
/// slower but still correct.
fn random_jitter() -> f64 {
    random_bytes().map_or(1.0, |[byte]| f64::from(byte) / 256.0)
}

/// Returns whether sending a request twice has the same effect as sending it once (RFC 9110,
/// section 9.2.2, and RFC 4918).
pub(super) fn is_idempotent(method: &Method) -> bool {
    method.is_idempotent() || ["PROPFIND", "MKCOL"].contains(&method.as_str())
}

/// Returns the delay in the header `Retry-After`, which is a number of seconds or a date. A date is
/// compared with the server's own clock, or else with `now`.
pub(super) fn retry_after(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let header = |name| Some(headers.get(name)?.to_str().ok()?.trim());
    let value = header(RETRY_AFTER)?;
    if let Ok(seconds) = value.parse() {
        return Some(Duration::from_secs(seconds));
    }

    let date = httpdate::parse_http_date(value).ok()?;
    let now = header(DATE).and_then(|date| httpdate::parse_http_date(date).ok()).unwrap_or(now);
    Some(date.duration_since(now).unwrap_or(Duration::ZERO))
}

#[cfg(test)]
mod tests {
    use super::RetryReason::{NoEffect, Rejected, Unknown};
    use super::*;

    fn delay_ms(
        reason: RetryReason,
        is_repeatable: bool,
        attempt: u32,
        jitter: f64,
    ) -> Option<u128> {
        let delay = RetryPolicy::default().delay(reason, is_repeatable, attempt, jitter);
        delay.map(|delay| delay.as_millis())
    }

    #[test]
    fn request_with_unknown_outcome_is_retried_only_if_that_is_safe() {
        assert_eq!(delay_ms(Unknown { wait: None }, true, 1, 0.0), Some(125));
        assert_eq!(delay_ms(Unknown { wait: None }, false, 1, 0.0), None);
        assert_eq!(delay_ms(NoEffect { wait: None }, false, 4, 1.0), Some(2000));
        assert_eq!(delay_ms(NoEffect { wait: None }, true, 5, 1.0), None);
        assert_eq!(delay_ms(Rejected, true, 1, 0.0), None);
    }

    #[test]
    fn delay_of_the_server_is_respected_unless_it_is_too_long() {
        let wait = |seconds| Some(Duration::from_secs(seconds));
        assert_eq!(delay_ms(Unknown { wait: wait(7) }, true, 1, 0.0), Some(7125));
        assert_eq!(delay_ms(NoEffect { wait: wait(0) }, true, 4, 1.0), Some(2000));
        assert_eq!(delay_ms(NoEffect { wait: wait(u64::MAX) }, true, 1, 0.0), None);
    }

    #[test]
    fn retry_after_is_a_number_of_seconds_or_a_date() {
        let now = httpdate::parse_http_date("Wed, 21 Oct 2026 07:28:00 GMT").unwrap();
        let seconds = |value: &str, date: Option<&str>| {
            let mut headers = HeaderMap::from_iter([(RETRY_AFTER, value.parse().unwrap())]);
            headers.extend(date.map(|date| (DATE, date.parse().unwrap())));
            retry_after(&headers, now).map(|delay| delay.as_secs())
        };
        let later = "Wed, 21 Oct 2026 07:28:09 GMT";

        assert_eq!(seconds("3", None), Some(3));
        assert_eq!(seconds(later, None), Some(9));
        assert_eq!(seconds(later, Some("Wed, 21 Oct 2026 07:28:05 GMT")), Some(4));
        assert_eq!(seconds("Wed, 21 Oct 2026 07:00:00 GMT", None), Some(0));
        assert_eq!(seconds("soon", None), None);
    }
}
