//! Applies a restart policy: decides whether a task that has exited is restarted, and after what
//! delay.

use std::time::Duration;

use raptor_model::service::{RestartCondition, RestartPolicy};
use raptor_model::time::backoff;

/// The delay before the first restart. It doubles with each consecutive early exit.
const DELAY_MIN: Duration = Duration::from_millis(500);
const DELAY_MAX: Duration = Duration::from_secs(60);
/// How long a task must run for its restart delay to be reset to the minimum. Docker uses the same
/// value.
pub(crate) const STABLE_RUN_TIME: Duration = Duration::from_secs(10);

/// The restart history of one task, from which its backoff delay and remaining attempts are
/// computed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RestartCounter {
    /// The number of restarts that count towards the policy's `max_attempts`.
    attempts: u32,
    /// The number of consecutive runs that were shorter than [`STABLE_RUN_TIME`].
    early_exits: u32,
}

impl RestartCounter {
    /// Records an exit, and returns the delay before the restart, or `None` if the task must not be
    /// restarted. `code` is the exit code, or `None` if it is unknown, which counts as a failure.
    pub fn record_exit_and_backoff(
        &mut self,
        policy: &RestartPolicy,
        code: Option<i32>,
        ran_for: Duration,
    ) -> Option<Duration> {
        if policy.window_ms.is_some_and(|window| ran_for >= Duration::from_millis(window)) {
            self.attempts = 0;
        }
        let is_wanted = match policy.condition {
            RestartCondition::Never => false,
            RestartCondition::Unset | RestartCondition::OnFailure => code != Some(0),
            RestartCondition::Always => true,
        };
        if !is_wanted || policy.max_attempts.is_some_and(|limit| self.attempts >= limit) {
            return None;
        }
        self.attempts += 1;
        self.early_exits =
            if ran_for >= STABLE_RUN_TIME { 0 } else { self.early_exits.saturating_add(1) };
        let delay = backoff(DELAY_MIN, DELAY_MAX, self.early_exits.saturating_sub(1));
        Some(policy.delay_ms.map_or(delay, Duration::from_millis))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EARLY: Duration = Duration::from_secs(1);

    fn policy(condition: RestartCondition) -> RestartPolicy {
        RestartPolicy { condition, ..RestartPolicy::default() }
    }

    #[test]
    fn restart_policy_is_followed_as_written() {
        let restarts = |condition, code| {
            RestartCounter::default()
                .record_exit_and_backoff(&policy(condition), code, EARLY)
                .is_some()
        };
        for (condition, after_success, after_failure) in [
            (RestartCondition::Never, false, false),
            (RestartCondition::Unset, false, true),
            (RestartCondition::OnFailure, false, true),
            (RestartCondition::Always, true, true),
        ] {
            assert_eq!(restarts(condition, Some(0)), after_success, "{condition:?}");
            assert_eq!(restarts(condition, Some(1)), after_failure, "{condition:?}");
            assert_eq!(restarts(condition, None), after_failure, "{condition:?}");
        }
    }

    #[test]
    fn restart_delay_doubles_up_to_a_minute_and_resets_after_a_stable_run() {
        let policy = policy(RestartCondition::Always);
        let mut counter = RestartCounter::default();
        let mut next =
            |ran_for| counter.record_exit_and_backoff(&policy, None, ran_for).unwrap().as_millis();
        let delays: Vec<u128> = (0..9).map(|_| next(EARLY)).collect();
        assert_eq!(delays, [500, 1000, 2000, 4000, 8000, 16_000, 32_000, 60_000, 60_000]);
        assert_eq!([next(STABLE_RUN_TIME), next(EARLY), next(EARLY)], [500, 500, 1000]);
    }

    #[test]
    fn attempts_are_limited_and_forgotten_after_the_window() {
        let policy = RestartPolicy {
            max_attempts: Some(2),
            window_ms: Some(5000),
            delay_ms: Some(30),
            ..policy(RestartCondition::OnFailure)
        };
        let mut counter = RestartCounter::default();
        let mut next = |ran_for| counter.record_exit_and_backoff(&policy, Some(3), ran_for);
        let delay = Some(Duration::from_millis(30));
        assert_eq!([next(EARLY), next(EARLY), next(EARLY)], [delay, delay, None]);
        assert_eq!([next(Duration::from_secs(5)), next(EARLY), next(EARLY)], [delay, delay, None]);
    }
}
