//! Notices that this agent was suspended, as on a sleeping laptop. The other members may have
//! changed the cluster in the meantime.

use std::time::Duration;

use raptor_model::{Moment, Timestamp};

use crate::cluster::observations::PauseHistory;

/// A timer that fires this late indicates a suspension.
const DELAY_MIN: Duration = Duration::from_secs(10);

/// If a timer fires this late, the other members may have begun to suspect this member.
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// How long after a suspension a member that died in the meantime can still count as alive.
const FAILURE_DETECTION_MAX: Duration = Duration::from_secs(60);

/// One instant on both clocks. The monotonic clock stops while the host sleeps, but not while only
/// the process is paused. The wall clock shows both, but it can jump.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MonotonicAndWallTime {
    pub(crate) monotonic: Moment,
    pub(crate) wall: Timestamp,
}

#[derive(Debug, Default)]
pub(crate) struct SuspensionDetector {
    timer_due_at: Option<MonotonicAndWallTime>,
    resumed_at: Option<Moment>,
    /// The pauses up to the last timer.
    pauses: PauseHistory,
    /// The total length of past pauses on the monotonic clock.
    paused_for: Duration,
}

impl SuspensionDetector {
    /// Records that a timer has fired. A late timer reveals a pause.
    pub(crate) fn record_timer(&mut self, now: MonotonicAndWallTime) {
        self.pauses = self.pauses(now);
        self.paused_for += self.current_pause(now.monotonic);
        if self.timer_due_at.is_some_and(|due_at| now.wall.since(due_at.wall) >= DELAY_MIN) {
            self.resumed_at = Some(now.monotonic);
        }

        self.timer_due_at = Some(now);
    }

    /// Records that the next timer is due `delay` after the previous one fired.
    pub(crate) fn expect_timer(&mut self, delay: Duration) {
        self.timer_due_at = self.timer_due_at.map(|last| MonotonicAndWallTime {
            monotonic: last.monotonic + delay,
            wall: last.wall.after(delay),
        });
    }

    /// Returns the history of pauses, including short pauses and a pause after which no timer has
    /// fired yet.
    pub(crate) fn pauses(&self, now: MonotonicAndWallTime) -> PauseHistory {
        let mut pauses =
            PauseHistory { running_time: self.running_time(now.monotonic), ..self.pauses };
        if self.timer_due_at.is_some_and(|due_at| now.wall.since(due_at.wall) >= PAUSE_MIN) {
            pauses.pause_count += 1;
            pauses.resumed_after = Some(pauses.running_time);
        }
        pauses
    }

    /// Returns how long the agent has run since its start, without pauses. Only in that time could
    /// it hear from other members.
    pub(crate) fn running_time(&self, now: Moment) -> Duration {
        now.elapsed().saturating_sub(self.paused_for + self.current_pause(now))
    }

    fn current_pause(&self, now: Moment) -> Duration {
        let due_at = self.timer_due_at.map_or(Moment::START, |due_at| due_at.monotonic);
        now.since(due_at).saturating_sub(PAUSE_MIN)
    }

    /// Returns whether a member that has been unreachable for `unreachable_for` may have last run
    /// while this agent was suspended.
    pub(crate) fn may_have_missed(&self, now: Moment, unreachable_for: Duration) -> bool {
        self.resumed_at.is_some_and(|resumed_at| {
            now.since(resumed_at).saturating_sub(unreachable_for) < FAILURE_DETECTION_MAX
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reading(monotonic_seconds: u64, wall_seconds: u64) -> MonotonicAndWallTime {
        MonotonicAndWallTime {
            monotonic: Moment::at(Duration::from_secs(monotonic_seconds)),
            wall: Timestamp::from_millis(wall_seconds * 1000),
        }
    }

    #[test]
    fn pause_is_counted_once_and_is_not_running_time() {
        let mut detector = SuspensionDetector::default();
        detector.record_timer(reading(0, 0));
        detector.expect_timer(Duration::from_secs(2));
        let resumed = reading(30, 30);
        let running_time = Duration::from_secs(2) + PAUSE_MIN;
        let expected =
            PauseHistory { pause_count: 1, running_time, resumed_after: Some(running_time) };

        assert_eq!(detector.pauses(resumed), expected);

        detector.record_timer(resumed);
        assert_eq!(detector.pauses(resumed), expected);
    }

    #[test]
    fn jump_of_the_wall_clock_does_not_change_the_running_time() {
        let mut detector = SuspensionDetector::default();
        detector.record_timer(reading(0, 0));
        detector.expect_timer(Duration::from_secs(2));

        let now = reading(2, 3600);
        detector.record_timer(now);
        assert_eq!(detector.running_time(now.monotonic), Duration::from_secs(2));
    }

    #[test]
    fn only_a_member_that_failed_long_after_a_suspension_was_observed() {
        let later = Moment::at(Duration::from_secs(600));
        let mut detector = SuspensionDetector::default();
        detector.record_timer(reading(0, 0));
        detector.expect_timer(Duration::from_secs(1));

        detector.record_timer(reading(0, 2));
        assert!(!detector.may_have_missed(later, Duration::from_secs(595)));

        detector.record_timer(reading(0, 3600));
        assert!(detector.may_have_missed(later, Duration::from_secs(595)));
        assert!(detector.may_have_missed(later, Duration::from_secs(900)));
        assert!(!detector.may_have_missed(later, Duration::from_secs(10)));
    }
}
