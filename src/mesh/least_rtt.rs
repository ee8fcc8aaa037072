//! The lowest recent round-trip time of a link. It shows the length of the path without the queues that
//! traffic creates.

use std::time::Duration;

use raptor_model::Moment;

/// The minimum rises only if all samples of this time were higher.
const WINDOW: Duration = Duration::from_secs(60);
/// The same for a busy link: its queue can last for minutes, and another path would have one too.
const WINDOW_BUSY: Duration = Duration::from_secs(600);

/// A running minimum over a time window.
#[derive(Debug, Default)]
pub struct LeastRtt {
    /// The minimum in microseconds, and when its window began.
    least: Option<(u32, Moment)>,
    /// The minimum since then.
    next: Option<u32>,
}

impl LeastRtt {
    /// The minimum in microseconds; None before the first sample.
    pub fn rtt_us(&self) -> Option<u32> {
        self.least.map(|(least, _)| least)
    }

    /// Adds a round-trip time in microseconds.
    pub fn take(&mut self, sample: u32, now: Moment, is_busy: bool) {
        let Some((least, since)) = self.least.filter(|(least, _)| sample > *least) else {
            (self.least, self.next) = (Some((sample, now)), None);
            return;
        };
        let next = self.next.map_or(sample, |next| next.min(sample));
        let window = if is_busy { WINDOW_BUSY } else { WINDOW };
        if now.since(since) < window {
            (self.least, self.next) = (Some((least, since)), Some(next));
        } else {
            (self.least, self.next) = (Some((next, now)), None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: u64) -> Moment {
        Moment::at(Duration::from_secs(second))
    }

    #[test]
    fn lower_rtt_counts_at_once_and_higher_rtt_after_a_minute() {
        let mut least = LeastRtt::default();
        assert_eq!(least.rtt_us(), None);
        least.take(500, at(0), false);
        least.take(90, at(1), false);
        assert_eq!(least.rtt_us(), Some(90));
        for second in 2..61 {
            least.take(9_000 - u32::try_from(second).unwrap(), at(second), false);
            assert_eq!(least.rtt_us(), Some(90));
        }
        least.take(9_000, at(61), false);
        assert_eq!(least.rtt_us(), Some(8_940));
    }

    #[test]
    fn higher_rtt_of_a_busy_link_counts_only_after_ten_minutes() {
        let mut least = LeastRtt::default();
        least.take(90, at(0), false);
        (1..600).for_each(|second| least.take(16_000, at(second), true));
        assert_eq!(least.rtt_us(), Some(90));
        least.take(16_000, at(600), true);
        assert_eq!(least.rtt_us(), Some(16_000));
    }
}
