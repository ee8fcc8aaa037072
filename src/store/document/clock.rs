//! The hybrid logical clock (HLC) that dates all writes, and the re-dating of batches that a member
//! wrote while its clock was ahead.

use std::collections::BTreeMap;
use std::time::Duration;

use raptor_model::{Json, SecretKey, Timestamp};

use crate::document::batch::{Batch, UnsignedBatch, UnsignedChange};
use crate::document::merged_tree::MergedTree;
use crate::document::{Document, DocumentError};

/// How far ahead of the local clock a received batch may be dated. A later batch stays with its
/// author until its time has come.
pub(crate) const CLOCK_LEAD_MAX: Duration = Duration::from_secs(10 * 60);

/// The largest difference from the neighbours' clocks at which a member still uses its own clock.
const SKEW_MAX: Duration = Duration::from_secs(5 * 60);

/// The number of bits of the counter that orders writes within one millisecond.
const COUNTER_BITS: u32 = 16;

/// A timestamp of the hybrid logical clock. The upper 48 bits are milliseconds since 1970, and the
/// lower 16 bits are a counter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Hlc(pub(super) u64);

impl Hlc {
    /// Returns the first timestamp within the millisecond `time`.
    pub fn at(time: Timestamp) -> Self {
        Self(time.as_millis().min(u64::MAX >> COUNTER_BITS) << COUNTER_BITS)
    }

    /// Returns the timestamp for a new write at `now`. It is later than `newest_seen`, even if the
    /// local clock is behind.
    pub fn next(now: Timestamp, newest_seen: Self) -> Self {
        Self::at(now).max(Self(newest_seen.0.saturating_add(1)))
    }

    /// Returns the latest timestamp that a received batch may have at `now`.
    pub(crate) fn latest_acceptable(now: Timestamp) -> Self {
        Self::at(now.after(CLOCK_LEAD_MAX))
    }

    /// Returns the wall-clock part of this timestamp, without the counter.
    pub fn timestamp(self) -> Timestamp {
        Timestamp::from_millis(self.0 >> COUNTER_BITS)
    }
}

/// Returns the time that a member should use: the median of its `own` clock and its neighbours'
/// clocks, or `own` if that is close to the median.
///
/// With an even number of clocks, the later of the two middle clocks wins. A host without a clock
/// battery starts in 1970, and would otherwise reject all batches of other members.
pub fn agreed_time(own: Timestamp, neighbours: Vec<Timestamp>) -> Timestamp {
    let mut clocks = neighbours;
    clocks.push(own);
    clocks.sort_unstable();
    let median = clocks.get(clocks.len() / 2).copied().unwrap_or(own);
    let difference = own.since(median).max(median.since(own));
    if difference <= SKEW_MAX { own } else { median }
}

impl Document {
    /// Returns the number of batches that are dated too far after `now` for other members to accept
    /// them.
    pub(crate) fn future_batch_count(&self, now: Timestamp) -> usize {
        self.merged
            .batches(Hlc(Hlc::latest_acceptable(now).0.saturating_add(1)), Hlc(u64::MAX))
            .count()
    }

    /// Replaces the batches that are dated too far in the future with new batches, dated back by
    /// the clock's error. Returns whether any batch was replaced.
    ///
    /// Call this once `now` agrees with the neighbours' clocks again. Members with a correct clock
    /// have not accepted the old batches. After `true`, write [`Document::snapshot`] to disk before
    /// anything else.
    ///
    /// # Errors
    ///
    /// Fails if `key` is not admitted, or if a re-dated batch is invalid. The document is unchanged
    /// after an error.
    pub fn redate_future_batches(
        &mut self,
        key: &SecretKey,
        now: Timestamp,
    ) -> Result<bool, DocumentError> {
        let author = key.node_id();
        if self.has_unsaved_batches() || self.future_batch_count(now) == 0 {
            return Ok(false);
        }
        if !self.is_admitted(author) {
            return Err(DocumentError::NotAdmitted { author });
        }

        let horizon = Hlc::latest_acceptable(now);
        let newest = self.saved_batches().last().map_or(horizon, Batch::time);
        let clock_error = newest.0.saturating_sub(Hlc::at(now).0);

        let mut kept = MergedTree::default();
        let mut previous = Hlc::default();
        for batch in self.merged.batches(Hlc::default(), horizon) {
            kept.apply(batch);
            if batch.author() == author.as_bytes() {
                previous = previous.max(batch.time());
            }
        }
        for batch in self.saved_batches().filter(|batch| batch.author() == author.as_bytes()) {
            // The last batch from before the clock went wrong may already have been replaced.
            if batch.previous_batch_time() <= horizon {
                previous = previous.max(batch.previous_batch_time());
            }
        }

        // A record's birth is the time of the batch that created it, so births must be re-dated
        // too.
        let mut births = BTreeMap::new();
        let mut last = previous;
        for batch in self.merged.batches(Hlc(horizon.0.saturating_add(1)), Hlc(u64::MAX)) {
            let corrected = Hlc(batch.time().0.saturating_sub(clock_error));
            let time = corrected.max(Hlc(last.0.saturating_add(1)));
            births.insert(batch.time(), time);
            let mut draft = UnsignedBatch {
                time,
                previous: last,
                note: batch.note().to_owned(),
                certificates: batch.certificates().collect(),
                changes: Vec::new(),
            };
            batch.for_each_change(|path, _, change| {
                let birth = change.birth.unwrap_or(batch.time());
                let birth = births.get(&birth).copied().unwrap_or(birth).min(time);
                let value = change.value.map(Json::from_checked);
                let path = path.iter().map(|key| (*key).to_owned()).collect();
                draft.changes.push((path, UnsignedChange { value, birth, saw: Some(time) }));
            });
            kept.apply(&Batch::sign(&draft, self.cluster, key)?);
            last = time;
        }

        kept.take_superseded_batches();
        self.merged = kept;
        self.newest = last.max(Hlc::at(now));
        self.authors.0.retain(|_, latest| latest.time <= horizon);
        let all: Vec<Batch> = self.saved_batches().cloned().collect();
        for batch in &all {
            self.authors.record_and_detect_fork(batch);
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
        assert!(Hlc::latest_acceptable(Timestamp::from_millis(u64::MAX)) > second);
    }

    #[test]
    fn members_with_the_same_neighbours_go_by_the_same_clock() {
        assert_eq!(agreed_time(at(0), vec![at(90_000), at(90_001), at(0)]), at(90_000));
        assert_eq!(agreed_time(at(90_000), vec![at(90_100), at(0)]), at(90_000));
        assert_eq!(agreed_time(at(7), Vec::new()), at(7));
        assert_eq!(agreed_time(at(0), vec![at(90_000)]), agreed_time(at(90_000), vec![at(0)]));
    }
}
