//! Records when a task has restarted, and judges whether it is in a crash loop.

use std::collections::VecDeque;
use std::time::Duration;

use raptor_model::{Moment, Severity};

const BURST_TIME: Duration = Duration::from_secs(10 * 60);

/// A number of crashes within some time that counts as a crash loop.
struct LoopPattern {
    crashes: usize,
    within: Duration,
    /// Restarts that follow each other more closely than this are one crash.
    gap: Duration,
}

static LOOP_PATTERNS: [LoopPattern; 3] = [
    LoopPattern { crashes: 3, within: BURST_TIME, gap: Duration::ZERO },
    // The task looks stable between its crashes, and waiting for a third would delay the alert.
    LoopPattern { crashes: 2, within: Duration::from_mins(3), gap: STABLE_TIME_MIN },
    // A slow loop, as from a memory leak.
    LoopPattern { crashes: 3, within: Duration::from_hours(24), gap: Duration::from_mins(4) },
];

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

    /// Returns whether the restarts match `pattern`, and the task has not yet run for long enough to
    /// count as stable.
    fn is_looping(&self, now: Moment, pattern: &LoopPattern) -> bool {
        let Some(&latest) = self.0.back() else { return false };

        let recent: Vec<Moment> = self.within(latest, pattern.within).collect();
        let intervals = recent.windows(2).rev().map(|pair| pair[1].since(pair[0]));
        let runs: Vec<Duration> = intervals
            .filter(|interval| *interval >= pattern.gap)
            .take(pattern.crashes - 1)
            .collect();
        let Some(&longest_run) = runs.iter().max() else { return false };

        // A task that crashes every three minutes proves nothing by running for two minutes.
        let stable_time = (longest_run * 2).clamp(STABLE_TIME_MIN, pattern.within);
        runs.len() + 1 == pattern.crashes && now.since(latest) < stable_time
    }

    /// Returns the pattern of the crash loop that the task is in, if any.
    fn crash_loop(&self, now: Moment) -> Option<&'static LoopPattern> {
        LOOP_PATTERNS.iter().find(|pattern| self.is_looping(now, pattern))
    }

    /// Returns a message such as `restarted 4 times in 3 minutes`, or `None` if there was no recent
    /// restart.
    pub(crate) fn summary(&self, now: Moment) -> Option<(Severity, String)> {
        let (severity, time) = match self.crash_loop(now) {
            Some(pattern) => (Severity::Problem, pattern.within.max(BURST_TIME)),
            None => (Severity::Warning, WARNING_TIME),
        };
        let seconds = now.since(self.within(now, time).next()?).as_secs();
        let span = match seconds.div_ceil(60) {
            0 | 1 => "a minute".to_owned(),
            minutes @ 2..120 => format!("{minutes} minutes"),
            minutes => format!("{} hours", minutes.div_ceil(60)),
        };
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
            assert!(restarts.crash_loop(at(stable_at - 1)).is_some(), "{interval}");
            assert!(restarts.crash_loop(at(stable_at)).is_none(), "{interval}");
        }
    }

    #[test]
    fn slow_crash_loop_is_a_problem_without_a_break() {
        let at = |seconds| Moment::at(Duration::from_secs(seconds));
        for (interval, noticed_at_crash) in [(45, 2), (200, 3), (305, 3), (8 * 3600, 3)] {
            let mut restarts = Restarts::default();
            for crash in 1..10 {
                restarts.add(at(crash * interval), 1);

                let summary = restarts.summary(at((crash + 1) * interval - 1));
                let is_problem = matches!(summary, Some((Severity::Problem, _)));
                assert_eq!(is_problem, crash >= noticed_at_crash, "{interval} s, crash {crash}");
            }
        }
    }

    #[test]
    fn burst_at_a_start_and_one_later_crash_are_no_slow_loop() {
        let at = |seconds| Moment::at(Duration::from_secs(seconds));
        let mut restarts = Restarts::default();
        for second in [1, 3, 7, 15, 7200] {
            restarts.add(at(second), 1);
        }
        assert!(restarts.crash_loop(at(7200)).is_none());
    }
}
