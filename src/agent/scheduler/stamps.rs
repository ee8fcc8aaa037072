//! Tells whether a member's document has writes that the coordinator's document lacks
//! (`docs/internals/scheduling.md`). Each member reports a *stamp*, which is a hash of the
//! scheduling-related writes in its document.
//!
//! Stamps are hashes, so they have no order. The coordinator's document *covers* a stamp if it has
//! had that stamp itself, or if it has pulled the document of the member that reported the stamp.

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_model::{Moment, SchedulingStamp};

use crate::cluster::view::StampHistory;

/// How long the coordinator waits for a member's newer writes to be pushed to it, before it pulls
/// that member's document.
const PUSH_WAIT_TIME: Duration = Duration::from_millis(200);
/// How long a member may be ahead of the coordinator before `status` reports a problem.
const PROBLEM_TIME: Duration = Duration::from_secs(5);
/// How long all planning waits for the writes of one member. Afterwards planning resumes, and that
/// member rejects its orders until the coordinator has those writes.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);

/// The relation between one member's document and the coordinator's document.
#[derive(Debug, Default)]
pub(crate) struct MemberStamps {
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
    pub(crate) fn compare(&mut self, now: Moment, reported: SchedulingStamp, own: &StampHistory) {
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
    pub(crate) fn note_pulled(&mut self, stamp: SchedulingStamp) {
        self.pulled = Some(stamp);
    }

    pub(crate) fn may_be_ahead(&self) -> bool {
        self.ahead_since.is_some()
    }

    pub(crate) fn needs_pull(&self, now: Moment) -> bool {
        self.ahead_since.is_some_and(|since| now.since(since) >= PUSH_WAIT_TIME)
    }

    pub(crate) fn stays_ahead(&self, now: Moment) -> bool {
        self.ahead_since.is_some_and(|since| now.since(since) >= PROBLEM_TIME)
    }

    pub(crate) fn holds_up_plans(&self, now: Moment) -> bool {
        self.ahead_since.is_some_and(|since| now.since(since) < CATCH_UP_TIMEOUT)
    }

    /// Returns whether the member is known to have every write that the coordinator had at
    /// `moment`.
    pub(crate) fn has_writes_until(&self, moment: Moment) -> bool {
        self.in_sync_at >= Some(moment)
    }

    /// Returns the stamps that the coordinator's document covers. The member obeys an order only if
    /// its own stamp is among them.
    pub(crate) fn covered_stamps(&self, own: &StampHistory) -> BTreeSet<SchedulingStamp> {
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

        assert!(!member.may_be_ahead() && member.covered_stamps(&own).contains(&stamp(0)));
        assert!(member.has_writes_until(Moment::START));
        assert!(!member.has_writes_until(Moment::at(Duration::from_secs(1))));
    }

    #[test]
    fn unknown_stamp_holds_up_plans_for_a_while_and_is_covered_only_by_a_pull() {
        let own = StampHistory::default();
        let mut member = MemberStamps::default();
        member.compare(Moment::START, stamp(1), &own);
        assert!(member.holds_up_plans(Moment::START) && !member.needs_pull(Moment::START));

        let late = Moment::at(CATCH_UP_TIMEOUT);
        member.compare(late, stamp(2), &own);
        assert!(!member.holds_up_plans(late) && member.needs_pull(late));
        assert!(member.covered_stamps(&own).is_empty());

        member.note_pulled(stamp(2));
        member.compare(late, stamp(2), &own);
        assert!(!member.may_be_ahead());

        let from_the_future = SchedulingStamp { hash: 3, newest_write: 1 };
        member.note_pulled(from_the_future);
        member.compare(late, from_the_future, &own);
        assert!(member.may_be_ahead());
    }
}
