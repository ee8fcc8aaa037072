//! The hybrid logical clock (HLC) that dates all writes, and the repair of what a member wrote while its
//! clock was ahead.

use std::collections::BTreeMap;
use std::time::Duration;

use raptor_model::{Json, SecretKey, Timestamp};

use crate::document::batch::{Batch, UnsignedBatch, UnsignedChange};
use crate::document::merged_tree::MergedTree;
use crate::document::{Document, DocumentError};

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
    pub(crate) fn horizon(now: Timestamp) -> Self {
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

impl Document {
    /// Number of batches that are too far in the future for other members.
    pub(crate) fn ahead_count(&self, now: Timestamp) -> usize {
        self.merged.batches(Hlc(Hlc::horizon(now).0.saturating_add(1)), Hlc(u64::MAX)).count()
    }

    /// Replaces the batches from the future by new ones, dated back by the error of the clock. Call it when
    /// the clock is right again: `now` must agree with the neighbours' clocks. Members with a right clock
    /// have not taken the old ones. Write [`Document::snapshot`] to disk before anything else; returns
    /// whether there is a need. An error changes nothing.
    pub fn redate(&mut self, key: &SecretKey, now: Timestamp) -> Result<bool, DocumentError> {
        let author = key.node_id();
        if self.is_staged() || self.ahead_count(now) == 0 {
            return Ok(false);
        }
        if !self.is_admitted(author) {
            return Err(DocumentError::NotAdmitted { author });
        }
        let horizon = Hlc::horizon(now);
        let newest = self.batches().last().map_or(horizon, Batch::time);
        let error = newest.0.saturating_sub(Hlc::at(now).0);
        let mut kept = MergedTree::default();
        let mut previous = Hlc::default();
        for batch in self.merged.batches(Hlc::default(), horizon) {
            kept.apply(batch);
            if batch.author() == author.as_bytes() {
                previous = previous.max(batch.time());
            }
        }
        for batch in self.batches().filter(|batch| batch.author() == author.as_bytes()) {
            // The last one before the clock went wrong may be replaced already.
            previous = previous
                .max(Some(batch.previous()).filter(|time| *time <= horizon).unwrap_or_default());
        }
        // A record's birth is the time of the batch that created it.
        let mut births = BTreeMap::new();
        let mut last = previous;
        for batch in self.merged.batches(Hlc(horizon.0.saturating_add(1)), Hlc(u64::MAX)) {
            let back = Hlc(batch.time().0.saturating_sub(error));
            let time = back.max(Hlc(last.0.saturating_add(1)));
            births.insert(batch.time(), time);
            let mut draft = UnsignedBatch {
                time,
                previous: last,
                note: batch.note().to_owned(),
                certificates: batch.certificates().collect(),
                changes: Vec::new(),
            };
            batch.visit(|path, _, change| {
                let birth = change.birth.unwrap_or(batch.time());
                let birth = births.get(&birth).copied().unwrap_or(birth).min(time);
                let value = change.value.map(Json::from_checked);
                let path = path.iter().map(|key| (*key).to_owned()).collect();
                draft.changes.push((path, UnsignedChange { value, birth, saw: Some(time) }));
            });
            kept.apply(&Batch::sign(&draft, self.cluster, key)?);
            last = time;
        }
        kept.take_dropped();
        self.merged = kept;
        self.newest = last.max(Hlc::at(now));
        self.authors.0.retain(|_, latest| latest.time <= horizon);
        let all: Vec<Batch> = self.batches().cloned().collect();
        for batch in &all {
            self.authors.add(batch);
        }
        self.invalidate_all();
        Ok(true)
    }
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
