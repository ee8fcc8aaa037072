//! Tells whether a member's document has writes that the coordinator's document lacks
//! (`docs/internals/scheduling.md`). Each member reports a *stamp*, which is a hash of the
//! scheduling-related writes in its document.
//!
//! Stamps are hashes, so they have no order. The coordinator's document *covers* a stamp if it has
//! had that stamp itself, or if it has pulled the document of the member that reported the stamp.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use raptor_model::{Moment, SchedulingStamp};

/// The number of recent stamps in a [`StampHistory`]. If a member reports an older stamp, the
/// coordinator syncs the document with that member once.
const STAMP_HISTORY_LENGTH: usize = 16;

/// The recent stamps of this member's document. A stamp is a hash of the document's
/// scheduling-related writes, so it identifies one state of the document.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StampHistory {
    newest_first: VecDeque<SchedulingStamp>,
}

impl StampHistory {
    /// Returns the stamp of the document as it is now.
    pub fn current(&self) -> SchedulingStamp {
        self.newest_first.front().copied().unwrap_or_default()
    }

    /// Records the stamp after a write.
    pub fn push(&mut self, stamp: SchedulingStamp) {
        if self.newest_first.front() != Some(&stamp) {
            self.newest_first.push_front(stamp);
            self.newest_first.truncate(STAMP_HISTORY_LENGTH);
        }
    }

    /// Returns the recent stamps, newest first.
    pub fn iter(&self) -> impl Iterator<Item = SchedulingStamp> {
        self.newest_first.iter().copied()
    }
}

/// The relation between one member's document and the coordinator's document.
#[derive(Debug, Default)]
pub(super) struct MemberStamps {
    /// The last stamp of the member that the coordinator's document covers.
    covered: Option<SchedulingStamp>,
    /// The stamp that the member had reported before its document was last pulled.
    pulled: Option<SchedulingStamp>,
    /// When the member began to report stamps that are not covered, or `None` if its last stamp is
    /// covered.
    ahead_since: Option<Moment>,
    /// When the two documents last had the same stamp.
    in_sync_at: Option<Moment>,
}

impl MemberStamps {
    /// Compares the stamp that the member has `reported` with the coordinator's `own` stamps, and
    /// records the result.
    pub(super) fn compare(&mut self, now: Moment, reported: SchedulingStamp, own: &StampHistory) {
        // A pull leaves out writes whose time is far ahead of this member's clock.
        let has_pulled_all =
            self.pulled == Some(reported) && reported.newest_write <= own.current().newest_write;
        if has_pulled_all || own.iter().any(|stamp| stamp == reported) {
            self.covered = Some(reported);
        }

        if self.covered == Some(reported) {
            self.ahead_since = None;
        } else {
            self.ahead_since.get_or_insert(now);
        }

        if reported == own.current() {
            self.in_sync_at = Some(now);
        }
    }

    /// Records that the member's document was pulled after the member had reported `stamp`.
    pub(super) fn note_pulled(&mut self, stamp: SchedulingStamp) {
        self.pulled = Some(stamp);
    }

    /// Returns for how long the member has reported stamps that are not covered, if it does.
    pub(super) fn ahead_for(&self, now: Moment) -> Option<Duration> {
        self.ahead_since.map(|since| now.since(since))
    }

    /// Returns whether the member is known to have every write that the coordinator had at
    /// `moment`.
    pub(super) fn has_writes_until(&self, moment: Moment) -> bool {
        self.in_sync_at >= Some(moment)
    }

    /// Returns the stamps that the coordinator's document covers. The member obeys an order only if
    /// its own stamp is among them.
    pub(super) fn covered_stamps(&self, own: &StampHistory) -> BTreeSet<SchedulingStamp> {
        own.iter().chain(self.covered).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stamp(hash: u64) -> SchedulingStamp {
        SchedulingStamp { hash, newest_write: 0 }
    }

    #[test]
    fn member_that_stays_behind_stays_covered_but_lacks_later_writes() {
        let mut own = StampHistory::default();
        let mut member = MemberStamps::default();
        for number in 0..100 {
            own.push(stamp(number));
            member.compare(Moment::at(Duration::from_secs(number)), stamp(0), &own);
        }

        assert!(member.ahead_since.is_none() && member.covered_stamps(&own).contains(&stamp(0)));
        assert!(member.has_writes_until(Moment::START));
        assert!(!member.has_writes_until(Moment::at(Duration::from_secs(1))));
    }

    #[test]
    fn pull_does_not_cover_writes_from_the_future() {
        let from_the_future = SchedulingStamp { hash: 3, newest_write: 1 };
        let mut member = MemberStamps::default();
        member.note_pulled(from_the_future);
        member.compare(Moment::START, from_the_future, &StampHistory::default());
        assert!(member.covered_stamps(&StampHistory::default()).is_empty());
    }
}
