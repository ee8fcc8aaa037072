//! The newest batch of each author. It shows when an author's state went back in time: a disk image or a
//! reverted snapshot.

use std::collections::BTreeMap;

use crate::document::Document;
use crate::document::batch::Batch;
use crate::document::clock::Hlc;

/// Times of an author's newest batch, and of the one before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LatestBatchTimes {
    pub(super) time: Hlc,
    pub(super) previous: Hlc,
}

/// [`LatestBatchTimes`] by public key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct VersionVector(pub(super) BTreeMap<[u8; 32], LatestBatchTimes>);

impl VersionVector {
    /// Records a batch. True when its author wrote it without knowing a batch of its own that is known here.
    ///
    /// Honest authors never do, in whatever order and with whatever gaps their batches arrive: each batch
    /// names the time of the one before.
    pub(super) fn add(&mut self, batch: &Batch) -> bool {
        let new = LatestBatchTimes { time: batch.time(), previous: batch.previous() };
        let Some(known) = self.0.get_mut(batch.author()) else {
            self.0.insert(*batch.author(), new);
            return false;
        };
        let (older, newer) = if new.time < known.time { (new, *known) } else { (*known, new) };
        *known = newer;
        newer.previous < older.time && older.time < newer.time
    }

    pub(super) fn merge(&mut self, author: [u8; 32], latest: LatestBatchTimes) {
        let known = self.0.entry(author).or_insert(latest);
        *known = latest.max(*known);
    }

    pub(super) fn newest(&self, author: &[u8; 32]) -> Hlc {
        self.0.get(author).map_or(Hlc::default(), |latest| latest.time)
    }
}

impl Document {
    /// Whether an author of `batches` wrote others before them that are not known here. Then compare the
    /// documents instead of applying them: the earlier ones may be lost, and belong to the same work.
    pub fn lacks_earlier(&self, batches: &[Batch]) -> bool {
        let mut batches: Vec<&Batch> = batches.iter().collect();
        batches.sort_by_key(|batch| batch.time());
        let mut newest = BTreeMap::new();
        batches.into_iter().any(|batch| {
            let author = batch.author();
            let known = newest.entry(*author).or_insert_with(|| self.authors.newest(author));
            let is_gap = batch.previous() > *known;
            *known = batch.time().max(*known);
            is_gap
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use raptor_model::identity::testing::key;

    use super::*;
    use crate::document::testing::draft;

    fn chain(times: &[u64]) -> Vec<Batch> {
        let times: Vec<Hlc> = [0].iter().chain(times).map(|time| Hlc(*time)).collect();
        times.windows(2).map(|pair| draft(&key(1), pair[0], pair[1])).collect()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn honest_chains_raise_no_alarm_and_forks_do(
            times in prop::collection::btree_set(1..1000u64, 8),
            order in Just((0..8usize).collect::<Vec<_>>()).prop_shuffle(),
            kept in 2..8usize,
            fork in 0..6usize,
            other in 1001..1100u64,
        ) {
            let times: Vec<u64> = times.into_iter().collect();
            let batches = chain(&times);
            let mut authors = VersionVector::default();
            for index in order.iter().take(kept) {
                prop_assert!(!authors.add(&batches[*index]));
            }
            // Put back to `fork`, and on from there.
            let forked = draft(&key(1), Hlc(times[fork]), Hlc(other));
            for pair in [[&batches[fork + 1], &forked], [&forked, &batches[fork + 1]]] {
                let mut authors = VersionVector::default();
                prop_assert!(!authors.add(pair[0]));
                prop_assert!(authors.add(pair[1]));
            }
        }
    }
}
