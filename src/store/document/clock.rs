//! The hybrid logical clock (HLC) that dates all writes.

use std::time::Duration;

use raptor_model::Timestamp;

/// How far ahead of the clock a batch may be. Those beyond wait at their author until they are due.
pub const LEAD_MAX: Duration = Duration::from_secs(10 * 60);

/// Clocks that differ by less count as equal.
const TOLERATED: Duration = Duration::from_secs(5 * 60);

/// Bits of the counter, for writes within one millisecond.
const COUNTER_BITS: u32 = 16;

/// A time of the HLC: milliseconds since 1970 in the upper 48 bits, a counter in the lower 16.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Hlc(pub(super) u64);

impl Hlc {
    /// The first time of a millisecond.
    pub fn at(time: Timestamp) -> Self {
        Self(time.as_millis().min(u64::MAX >> COUNTER_BITS) << COUNTER_BITS)
    }

    /// The time for a new write at `now`: later than all that was seen.
    pub fn next(now: Timestamp, newest_seen: Self) -> Self {
        Self::at(now).max(Self(newest_seen.0.saturating_add(1)))
    }

    /// The latest time that is accepted at `now`.
    pub fn horizon(now: Timestamp) -> Self {
        Self::at(now.after(LEAD_MAX))
    }

    /// The wall-clock part.
    pub fn timestamp(self) -> Timestamp {
        Timestamp::from_millis(self.0 >> COUNTER_BITS)
    }
}

/// The clock to go by: the median of the own one and the neighbours', or the own one if it is close to that.
/// A computer without a battery starts in 1970 and would refuse everything that others wrote. So two members
/// go by the later clock.
pub fn agreed(own: Timestamp, neighbours: Vec<Timestamp>) -> Timestamp {
    let mut clocks = neighbours;
    clocks.push(own);
    clocks.sort_unstable();
    let median = clocks.get(clocks.len() / 2).copied().unwrap_or(own);
    let difference = own.since(median).max(median.since(own));
    if difference <= TOLERATED { own } else { median }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Timestamp {
        Timestamp::from_millis(seconds * 1000)
    }

    #[test]
    fn time_never_goes_back_and_follows_the_clock() {
        let first = Hlc::next(at(10), Hlc::default());
        let second = Hlc::next(at(5), first);
        assert!(second > first);
        assert_eq!(second.timestamp(), at(10));
        assert_eq!(Hlc::next(at(11), second), Hlc::at(at(11)));
        assert_eq!(Hlc::next(at(0), Hlc(u64::MAX)), Hlc(u64::MAX));
        assert!(Hlc::horizon(Timestamp::from_millis(u64::MAX)) > second);
    }

    #[test]
    fn members_with_the_same_neighbours_go_by_the_same_clock() {
        assert_eq!(agreed(at(0), vec![at(90_000), at(90_001), at(0)]), at(90_000));
        assert_eq!(agreed(at(90_000), vec![at(90_100), at(0)]), at(90_000));
        assert_eq!(agreed(at(7), Vec::new()), at(7));
        assert_eq!(agreed(at(0), vec![at(90_000)]), agreed(at(90_000), vec![at(0)]));
    }
}
