//! Notices that this agent was suspended, as on a sleeping laptop. The other members may have changed the
//! cluster in the meantime.

use std::time::Duration;

use raptor_model::{Moment, Timestamp};

/// A timer that fires this late indicates a suspension.
const DELAY_MIN: Duration = Duration::from_secs(10);

/// If a timer fires this late, the other members may have begun to suspect this member.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// After a suspension, a member that died meanwhile can still count as alive for this long.
const FAILURE_DETECTION_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct SuspensionDetector {
    /// When the next timer is due. This is wall-clock time, because the monotonic clock stops while a host sleeps.
    timer_due_at: Option<Timestamp>,
    resumed_at: Option<Moment>,
    pauses: u64,
}

impl SuspensionDetector {
    pub(super) fn expect_timer(&mut self, due_at: Timestamp) {
        self.timer_due_at = Some(due_at);
    }

    pub(super) fn record_timer(&mut self, now: Moment, wall_time: Timestamp) {
        self.pauses = self.pauses(wall_time);
        if self.timer_due_at.is_some_and(|due_at| wall_time.since(due_at) >= DELAY_MIN) {
            self.resumed_at = Some(now);
        }
    }

    /// Counts even short suspensions, including one that has ended so recently that no timer has fired since.
    pub(super) fn pauses(&self, wall_time: Timestamp) -> u64 {
        let is_overdue =
            self.timer_due_at.is_some_and(|due_at| wall_time.since(due_at) >= PAUSE_MIN);
        self.pauses + u64::from(is_overdue)
    }

    /// Whether a member that has been unreachable for this long may have last run while this agent was suspended.
    pub(super) fn may_have_missed(&self, now: Moment, unreachable_for: Duration) -> bool {
        self.resumed_at.is_some_and(|resumed_at| {
            now.since(resumed_at).saturating_sub(unreachable_for) < FAILURE_DETECTION_MAX
        })
    }
}

/// Measures how long the agent has been able to hear from other members. A pause just after the start must not use
/// up the time in which the agent waits for them.
#[derive(Debug, Default)]
pub(super) struct RunningTime {
    timer_due_at: Moment,
    paused_for: Duration,
}

impl RunningTime {
    /// Records that the timers ran at `now`, and when the next one is due.
    pub(super) fn record_timer(&mut self, now: Moment, next_due_at: Moment) {
        self.paused_for += self.current_pause(now);
        self.timer_due_at = next_due_at;
    }

    pub(super) fn elapsed(&self, now: Moment) -> Duration {
        now.elapsed().saturating_sub(self.paused_for + self.current_pause(now))
    }

    fn current_pause(&self, now: Moment) -> Duration {
        now.since(self.timer_due_at).saturating_sub(PAUSE_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_member_that_failed_long_after_a_suspension_was_observed() {
        let start = Moment::default();
        let later = start + Duration::from_secs(600);
        let mut detector = SuspensionDetector::default();
        detector.expect_timer(Timestamp::from_millis(1000));

        detector.record_timer(start, Timestamp::from_millis(2000));
        assert!(!detector.may_have_missed(later, Duration::from_secs(595)));

        detector.record_timer(start, Timestamp::from_millis(3_600_000));
        assert!(detector.may_have_missed(later, Duration::from_secs(595)));
        assert!(detector.may_have_missed(later, Duration::from_secs(900)));
        assert!(!detector.may_have_missed(later, Duration::from_secs(10)));
    }
}
