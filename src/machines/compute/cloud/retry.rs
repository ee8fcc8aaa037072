//! Decides whether and when to repeat a request. Pure: time and randomness are arguments.

use std::time::Duration;

use raptor_model::backoff::backoff;

/// Limits for requests and waits.
#[derive(Debug, Clone, Copy)]
pub(super) struct RetryPolicy {
    /// Attempts for one request, including the first.
    pub(super) attempts: u32,
    /// Wait before the second attempt; it doubles each time.
    pub(super) backoff: Duration,
    /// Longest wait. If the provider asks for more, the request fails.
    pub(super) wait_max: Duration,
    pub(super) answer_timeout: Duration,
    /// Time between two checks of a machine that is being created or destroyed.
    pub(super) poll: Duration,
    /// Time until a created machine must appear in lists and by its id.
    pub(super) settle: Duration,
    /// Time until a machine must run, or be destroyed.
    pub(super) ready: Duration,
}

impl RetryPolicy {
    /// For real providers; `ready` limits the start of a machine.
    pub(super) fn with_boot_time(ready: Duration) -> Self {
        Self {
            attempts: 6,
            backoff: Duration::from_millis(500),
            wait_max: Duration::from_secs(60),
            answer_timeout: Duration::from_secs(60),
            poll: Duration::from_secs(2),
            settle: Duration::from_secs(20),
            ready,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RetryReason {
    /// Nothing was done: the provider did not get it, or refused it for the moment.
    NotDone {
        /// How long the provider asks to wait.
        wait: Option<Duration>,
    },
    /// It may have been done: there was no answer, or the provider failed.
    Unknown,
    /// It was refused, and would be refused again.
    Refused,
}

/// The wait before the next attempt; none if there should be none. `attempt` counts from 1; `chance` is in
/// 0..1. A request that may have succeeded is only repeated if that is harmless.
///
/// The wait is random in the upper half of a doubling interval ("equal jitter", M. Brooker, AWS Architecture
/// Blog 2015), so that clients that failed together do not retry together.
pub(super) fn next(
    policy: &RetryPolicy,
    reason: RetryReason,
    is_repeatable: bool,
    attempt: u32,
    chance: f64,
) -> Option<Duration> {
    if attempt >= policy.attempts {
        return None;
    }
    let requested = match reason {
        RetryReason::NotDone { wait } => wait,
        RetryReason::Unknown if is_repeatable => None,
        RetryReason::Unknown | RetryReason::Refused => return None,
    };
    let span = backoff(policy.backoff, policy.wait_max, attempt - 1);
    let drawn = span.mul_f64(0.5 + 0.5 * chance.clamp(0.0, 1.0));
    match requested {
        Some(requested) if requested > policy.wait_max => None,
        Some(requested) => Some(requested.saturating_add(drawn.min(policy.backoff))),
        None => Some(drawn),
    }
}

/// The wait that the headers ask for: `Retry-After` in seconds, or the time at which the rate limit resets
/// (seconds since 1970 at DigitalOcean, Hetzner and Linode).
pub(super) fn retry_after<'h>(
    header: impl Fn(&str) -> Option<&'h str>,
    unix_seconds: u64,
) -> Option<Duration> {
    let number = |name| header(name).and_then(|text: &str| text.trim().parse::<u64>().ok());
    if let Some(seconds) = number("retry-after") {
        return Some(Duration::from_secs(seconds));
    }
    let reset = number("ratelimit-reset").or_else(|| number("x-ratelimit-reset"))?;
    // A small number is a duration: some proxies and the draft standard send it.
    let span = if reset < 1_000_000 { reset } else { reset.saturating_sub(unix_seconds) };
    Some(Duration::from_secs(span))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy() -> RetryPolicy {
        RetryPolicy::with_boot_time(Duration::from_secs(1))
    }

    #[test]
    fn request_with_unknown_outcome_is_retried_only_if_that_is_safe() {
        assert!(next(&policy(), RetryReason::Unknown, true, 1, 0.5).is_some());
        assert_eq!(next(&policy(), RetryReason::Unknown, false, 1, 0.5), None);
        assert!(next(&policy(), RetryReason::NotDone { wait: None }, false, 1, 0.5).is_some());
        assert_eq!(next(&policy(), RetryReason::Refused, true, 1, 0.5), None);
        assert_eq!(next(&policy(), RetryReason::NotDone { wait: None }, true, 6, 0.5), None);
    }

    #[test]
    fn retry_delay_doubles_up_to_a_limit_and_is_randomised() {
        let wait =
            |attempt, chance| next(&policy(), RetryReason::Unknown, true, attempt, chance).unwrap();
        assert_eq!(wait(1, 0.0), Duration::from_millis(250));
        assert_eq!(wait(1, 1.0), Duration::from_millis(500));
        assert_eq!(wait(3, 1.0), Duration::from_secs(2));
        let many = RetryPolicy { attempts: 100, ..policy() };
        let last = next(&many, RetryReason::Unknown, true, 99, 1.0).unwrap();
        assert_eq!(last, policy().wait_max);
    }

    #[test]
    fn retry_delay_of_the_provider_is_respected_unless_it_is_too_long() {
        let asks_to_wait =
            |seconds| RetryReason::NotDone { wait: Some(Duration::from_secs(seconds)) };
        let wait = next(&policy(), asks_to_wait(7), false, 1, 0.0).unwrap();
        assert!((7_000..=7_500).contains(&wait.as_millis()), "{wait:?}");
        assert_eq!(next(&policy(), asks_to_wait(3_600), false, 1, 0.0), None);
    }

    #[test]
    fn retry_delay_is_read_from_the_response_headers() {
        let delay = |name: &'static str, value: &'static str| {
            retry_after(move |asked| (asked == name).then_some(value), 1_700_000_000)
        };
        assert_eq!(delay("retry-after", "3"), Some(Duration::from_secs(3)));
        assert_eq!(delay("ratelimit-reset", "1700000009"), Some(Duration::from_secs(9)));
        assert_eq!(delay("ratelimit-reset", "1600000000"), Some(Duration::ZERO));
        assert_eq!(delay("x-ratelimit-reset", "12"), Some(Duration::from_secs(12)));
        assert_eq!(delay("retry-after", "Wed, 21 Oct 2026 07:28:00 GMT"), None);
    }
}
