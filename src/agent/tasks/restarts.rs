//! Records when a task has restarted, and judges whether it is in a crash loop.

use std::collections::VecDeque;
use std::time::Duration;

use raptor_model::{Moment, Severity};

/// The number of restarts within [`BURST_TIME`] that count as a crash loop.
const BURST_MIN: usize = 3;
const BURST_TIME: Duration = Duration::from_secs(10 * 60);

/// A task that has run for less than this since a burst may still be crashing. This is shorter than
/// the minute after which a problem is sent, so a task that crashes a few times until its database
/// is up wakes nobody.
const STABLE_TIME_MIN: Duration = Duration::from_secs(30);

/// How long a restart is reported as a warning.
const WARNING_TIME: Duration = Duration::from_secs(60 * 60);

/// The most restarts that are remembered for one task.
const KEPT_MAX: usize = 1_000;

/// The times of the restarts of one task that this agent has seen, oldest first.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct Restarts(VecDeque<Moment>);

impl Restarts {
    pub(crate) fn add(&mut self, now: Moment, count: u32) {
        self.0.extend(std::iter::repeat_n(now, KEPT_MAX.min(count as usize)));
        self.0.drain(..self.0.len().saturating_sub(KEPT_MAX));
    }

    fn within(&self, now: Moment, time: Duration) -> impl Iterator<Item = Moment> {
        self.0.iter().copied().filter(move |at| now.since(*at) < time)
    }

    /// Returns the number of restarts within [`BURST_TIME`] up to and including the latest restart.
    pub(crate) fn count_in_last_burst(&self) -> usize {
        self.0.back().map_or(0, |last| self.within(*last, BURST_TIME).count())
    }

    /// Returns whether the task has restarted often, and has not yet run for long enough to count
    /// as stable.
    fn is_crash_loop(&self, now: Moment) -> bool {
        let burst: Vec<Moment> = self.within(now, BURST_TIME).collect();
        let Some(latest) = burst.last_chunk::<BURST_MIN>() else { return false };

        // A task that crashes every three minutes proves nothing by running for two minutes.
        let intervals = latest.windows(2).map(|pair| pair[1].since(pair[0]));
        let stable_time =
            intervals.map(|interval| interval * 2).fold(STABLE_TIME_MIN, Duration::max);
        now.since(latest[BURST_MIN - 1]) < stable_time
    }

    /// Returns a message such as `restarted 4 times in 3 minutes`, or `None` if there was no recent
    /// restart.
    pub(crate) fn summary(&self, now: Moment) -> Option<(Severity, String)> {
        let (severity, time) = if self.is_crash_loop(now) {
            (Severity::Problem, BURST_TIME)
        } else {
            (Severity::Warning, WARNING_TIME)
        };
        let seconds = now.since(self.within(now, time).next()?).as_secs();
        let minutes = seconds.div_ceil(60);
        let span = if minutes <= 1 { "a minute".to_owned() } else { format!("{minutes} minutes") };
        let text = match self.within(now, time).count() {
            1 if seconds < 60 => "restarted just now".to_owned(),
            1 => format!("restarted {span} ago"),
            count => format!("restarted {count} times in {span}"),
        };
        Some((severity, text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn burst_is_a_problem_then_a_warning_then_nothing() {
        let at = |minutes: u64| Moment::at(Duration::from_secs(minutes * 60));
        let mut restarts = Restarts::default();
        restarts.add(at(0), 1);
        let summary = |severity, text: &str| Some((severity, text.to_owned()));
        assert_eq!(restarts.summary(at(0)), summary(Severity::Warning, "restarted just now"));
        assert_eq!(restarts.summary(at(1)), summary(Severity::Warning, "restarted a minute ago"));
        restarts.add(at(2), 2);
        restarts.add(at(3), 1);
        assert_eq!(
            restarts.summary(at(3)),
            summary(Severity::Problem, "restarted 4 times in 3 minutes")
        );
        let later = summary(Severity::Warning, "restarted 4 times in 20 minutes");
        assert_eq!(restarts.summary(at(20)), later);
        assert_eq!((restarts.summary(at(63)), restarts.count_in_last_burst()), (None, 4));
        restarts.add(at(63), u32::MAX);
        assert_eq!(restarts.count_in_last_burst(), KEPT_MAX);
    }

    #[test]
    fn crash_loop_ends_when_the_task_has_outlived_twice_its_interval() {
        let at = |seconds| Moment::at(Duration::from_secs(seconds));
        for (interval, stable_after) in [(1, 30), (50, 100), (120, 240)] {
            let mut restarts = Restarts::default();
            for restart in 0..5 {
                restarts.add(at(restart * interval), 1);
            }

            let stable_at = 4 * interval + stable_after;
            assert!(restarts.is_crash_loop(at(stable_at - 1)), "{interval}");
            assert!(!restarts.is_crash_loop(at(stable_at)), "{interval}");
        }
    }
}
