//! Estimates how overloaded this member is, so that it can lengthen its timeouts
//! (`docs/internals/mesh.md`).
//!
//! With fixed timeouts, an overloaded member takes late responses for failures. It then repeats
//! handshakes and advertises broken links, which overloads the other members too.

use std::time::Duration;

use raptor_model::Moment;

/// Timeouts grow by at most this factor, as in memberlist's `AwarenessMaxMultiplier`.
const FACTOR_MAX: u32 = 8;

/// The time after which the factor for timeouts drops by one, if there are no new signs of
/// overload.
const DECAY_INTERVAL: Duration = Duration::from_secs(2);

/// The lag of the event loop that adds one to the factor for timeouts. A probe has one second for a
/// handshake and a round trip, which together take about twelve hops in a large cluster.
const LAG_STEP: Duration = Duration::from_millis(50);

/// The time within which the event loop must lag again for the lag to count as overload. A single
/// late timer is only a pause.
const RECURRENCE_WINDOW: Duration = Duration::from_secs(5);

/// A factor for timeouts that rises with signs of overload, and returns to 1 without them.
#[derive(Debug, Default)]
pub(crate) struct Slowdown {
    /// How far the factor was above 1 at `raised_at`.
    excess: u32,
    raised_at: Moment,
}

impl Slowdown {
    /// Returns the current factor for timeouts, from 1 to 8.
    pub(crate) fn factor(&self, now: Moment) -> u32 {
        1 + self.excess.saturating_sub(multiples(now.since(self.raised_at), DECAY_INTERVAL))
    }

    pub(crate) fn raise_to(&mut self, now: Moment, factor: u32) {
        if factor >= self.factor(now) {
            self.excess = factor.min(FACTOR_MAX) - 1;
            self.raised_at = now;
        }
    }
}

/// Derives a factor for timeouts from how late an event loop handles its timers.
#[derive(Debug, Default)]
pub struct LagMeter {
    previous: Option<LateTimer>,
    slowdown: Slowdown,
}

#[derive(Debug)]
struct LateTimer {
    handled_at: Moment,
    lag: Duration,
}

impl LagMeter {
    /// Records that a timer has been due for `lag`.
    pub fn record(&mut self, now: Moment, lag: Duration) {
        if lag < LAG_STEP {
            return;
        }

        if let Some(previous) = self.previous.replace(LateTimer { handled_at: now, lag })
            && now.since(previous.handled_at) < RECURRENCE_WINDOW
        {
            self.slowdown.raise_to(now, 1 + multiples(lag.min(previous.lag), LAG_STEP));
        }
    }

    /// Returns the current factor for timeouts, from 1 for a punctual event loop to 8.
    pub fn factor(&self, now: Moment) -> u32 {
        self.slowdown.factor(now)
    }
}

/// Returns how often `step` fits into `time`, up to [`FACTOR_MAX`].
fn multiples(time: Duration, step: Duration) -> u32 {
    u32::try_from(time.as_millis() / step.as_millis()).unwrap_or(u32::MAX).min(FACTOR_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Moment {
        Moment::at(Duration::from_secs(seconds))
    }

    #[test]
    fn isolated_pauses_are_not_overload() {
        let mut meter = LagMeter::default();
        for second in [100, 110] {
            meter.record(at(second), Duration::from_secs(3));
            assert_eq!(meter.factor(at(second)), 1);
        }
    }

    #[test]
    fn recurring_lag_raises_the_factor_to_a_limit_and_calm_lowers_it() {
        let mut meter = LagMeter::default();
        meter.record(at(1), Duration::from_millis(120));
        meter.record(at(2), Duration::from_secs(1));
        assert_eq!(meter.factor(at(2)), 3);

        meter.record(at(4), Duration::from_secs(1));
        assert_eq!([4, 6, 18, 1000].map(|second| meter.factor(at(second))), [8, 7, 1, 1]);
    }
}
