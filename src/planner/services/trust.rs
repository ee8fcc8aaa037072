//! How far the coordinator can trust each member's report of its tasks, and what that permits.
//!
//! A [`ReportTracker`] follows one reachable member, and yields one [`ReportTrust`] for each round.
//! Every wait has a limit, so that one member cannot stop the cluster.

mod stamps;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_model::{Moment, Purpose, Role, SchedulingStamp};

use crate::services::trust::stamps::MemberStamps;

pub use stamps::StampHistory;

/// How long planning waits for a member's first report, unless the coordinator is overloaded.
pub const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a member's first report is still expected after it became reachable.
const LATE_REPORT_TIMEOUT: Duration = Duration::from_secs(60);

/// The longest time between two reports. A member reports sooner even if nothing has changed.
pub const REPORT_INTERVAL_MAX: Duration = Duration::from_secs(40);

/// How long the coordinator waits for a member's newer writes to be pushed to it, before it pulls
/// that member's document.
const PUSH_WAIT_TIME: Duration = Duration::from_millis(200);

/// How long a member may be ahead of the coordinator before `status` reports a problem.
const AHEAD_PROBLEM_TIME: Duration = Duration::from_secs(5);

/// How long planning waits for the writes of one member. Afterwards, that member rejects its orders
/// until the coordinator has those writes.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);

/// What the coordinator knows about the tasks of one member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ReportTrust {
    /// The member has not reported since it became reachable, or since the coordinator was paused.
    Awaited,
    /// The member has not reported yet, and is suspected of having died.
    Suspected,
    /// The member has not reported in time, but its report is still expected.
    Late,
    /// The member is unreachable, or its report is no longer expected.
    Silent,
    /// The member has writes that the coordinator is still fetching.
    Ahead,
    /// The report may predate another member's write, and so show a task that was since removed.
    Unconfirmed,
    /// The report may lack a task, because the member lacks a write or has not confirmed an order.
    Behind,
    /// The report reflects the coordinator's document and all its orders.
    #[default]
    Current,
}

/// What a round may plan. Each scope includes the earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RoundScope {
    /// Any step could start a task twice, or undo a command.
    Nothing,
    /// Only spare replicas, which are correct whatever the missing reports say.
    Spares,
    /// All apps are planned.
    Everything,
}

impl RoundScope {
    /// Returns the widest scope that the reports of all members permit.
    pub fn permitted_by(reports: impl IntoIterator<Item = ReportTrust>) -> Self {
        reports.into_iter().map(ReportTrust::scope).min().unwrap_or(Self::Everything)
    }
}

impl ReportTrust {
    fn scope(self) -> RoundScope {
        match self {
            Self::Awaited | Self::Ahead => RoundScope::Nothing,
            // The report may never come, for example if the member was the previous coordinator.
            Self::Suspected => RoundScope::Spares,
            Self::Late | Self::Silent | Self::Unconfirmed | Self::Behind | Self::Current => {
                RoundScope::Everything
            }
        }
    }

    /// Returns whether a first report is on its way. The member may then turn out to run a task, or
    /// to be the only one that can.
    pub(crate) fn is_expected(self) -> bool {
        matches!(self, Self::Awaited | Self::Suspected | Self::Late)
    }

    /// Returns whether the reported tasks say anything about the job runs in the document.
    pub(crate) fn shows_job_runs(self) -> bool {
        !matches!(self, Self::Ahead | Self::Unconfirmed)
    }

    /// Returns whether a task that has not been reported can be taken not to exist.
    pub(crate) fn proves_absence(self) -> bool {
        matches!(self, Self::Silent | Self::Current)
    }
}

/// The coordinator's own state at the start of a round.
#[derive(Debug, Clone, Copy)]
pub struct CoordinatorState<'a> {
    /// The present moment.
    pub now: Moment,
    /// How long the agent has run, without its pauses.
    pub running_time: Duration,
    /// When this member became the coordinator.
    pub elected_at: Moment,
    /// The recent stamps of the coordinator's document.
    pub stamps: &'a StampHistory,
    /// When the coordinator last found a write that it had not made itself.
    pub foreign_write_at: Moment,
    /// [`FIRST_REPORT_TIMEOUT`], lengthened if the coordinator is overloaded.
    pub report_timeout: Duration,
}

/// What the coordinator knows about a reachable member, apart from its reports.
#[derive(Debug, Clone, Copy, Default)]
#[allow(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct MemberState {
    /// The member's role.
    pub role: Role,
    /// Whether the member is suspected, and has had time to refute that.
    pub is_suspect: bool,
    /// Whether the member's agent is restarting.
    pub is_restarting: bool,
    /// Whether the document assigns replicas to this worker.
    pub has_slots: bool,
    /// Whether the member has yet to confirm an order.
    pub has_late_order: bool,
}

/// Why a reachable member keeps the coordinator from doing its work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReportFault {
    /// The member does not report its tasks.
    Missing,
    /// The member ignores its orders, because the coordinator cannot fetch its writes.
    StaysAhead,
}

#[derive(Debug, Clone, Copy)]
struct LastReport {
    stamp: SchedulingStamp,
    /// The member has made the report after this moment.
    requested_at: Moment,
    received_at: Moment,
}

/// Follows the reports of one member for as long as it is reachable.
#[derive(Debug)]
pub struct ReportTracker {
    /// When the coordinator found the member reachable, or last saw its agent restarting.
    since: Moment,
    last: Option<LastReport>,
    /// The running time at a pause of the coordinator, if no report has arrived since. Unlike a
    /// moment, it keeps a second pause from using up the wait.
    paused_at: Option<Duration>,
    /// How long planning waits for the first report, or for the first after a pause.
    timeout: Duration,
    stamps: MemberStamps,
}

impl ReportTracker {
    /// Begins to follow a member that has just become reachable.
    pub fn new(coordinator: &CoordinatorState<'_>) -> Self {
        Self {
            since: coordinator.now,
            last: None,
            paused_at: None,
            timeout: coordinator.report_timeout,
            stamps: MemberStamps::default(),
        }
    }

    /// Records a report with `stamp`, which was requested at `requested_at`.
    pub fn note_report(&mut self, now: Moment, stamp: SchedulingStamp, requested_at: Moment) {
        let earliest = self.last.map_or(self.since, |last| last.requested_at);
        let requested_at = requested_at.max(earliest);
        self.last = Some(LastReport { stamp, requested_at, received_at: now });
        self.paused_at = None;
    }

    /// Records that the coordinator was paused. Another coordinator may have acted meanwhile, and
    /// the last report would not show that.
    pub fn note_pause(&mut self, coordinator: &CoordinatorState<'_>) {
        if self.paused_at.is_none() {
            self.paused_at = Some(coordinator.running_time);
            self.timeout = coordinator.report_timeout;
        }
    }

    /// Records that the member's document was pulled after the member had reported `stamp`.
    pub fn note_pulled(&mut self, stamp: SchedulingStamp) {
        self.stamps.note_pulled(stamp);
    }

    /// Moves on to the round that `coordinator` describes, and returns the trust for that round.
    pub fn advance(
        &mut self,
        coordinator: &CoordinatorState<'_>,
        member: MemberState,
    ) -> ReportTrust {
        let now = coordinator.now;
        // A worker could restart, rejoin or invent stamps for ever.
        let may_delay = member.role.may(Purpose::DelayDecisions);
        if member.is_restarting && may_delay {
            self.since = now;
        }
        if let Some(last) = self.last {
            self.stamps.compare(now, last.stamp, coordinator.stamps);
        }

        let since_pause = self.paused_at.map(|at| coordinator.running_time.saturating_sub(at));
        // Overload lengthens a wait, but does not restart one that has expired.
        if since_pause.unwrap_or(now.since(self.since)) < self.timeout {
            self.timeout = self.timeout.max(coordinator.report_timeout);
        }

        // A suspected member counts too, because the pause makes healthy members look unreachable.
        if may_delay && since_pause.is_some_and(|waited| waited < self.timeout) {
            return ReportTrust::Awaited;
        }
        let Some(last) = self.last else { return self.trust_without_report(coordinator, member) };

        // A member with a full disk never gets the current stamp, so a report that was requested
        // after the write confirms it too.
        let has_other_stamp = last.stamp != coordinator.stamps.current();
        if may_delay && !member.is_suspect && self.is_catching_up(now) {
            ReportTrust::Ahead
        } else if has_other_stamp && last.requested_at < coordinator.foreign_write_at {
            ReportTrust::Unconfirmed
        } else if member.has_late_order || (has_other_stamp && may_delay) {
            ReportTrust::Behind
        } else {
            ReportTrust::Current
        }
    }

    fn trust_without_report(
        &self,
        coordinator: &CoordinatorState<'_>,
        member: MemberState,
    ) -> ReportTrust {
        let waited = coordinator.now.since(self.since);
        // Only a new coordinator waits for a worker, and only if that worker may have tasks.
        let is_new = coordinator.now.since(coordinator.elected_at) < FIRST_REPORT_TIMEOUT;
        let is_needed = member.role.may(Purpose::DelayDecisions) || (member.has_slots && is_new);

        if is_needed && waited < self.timeout {
            if member.is_suspect { ReportTrust::Suspected } else { ReportTrust::Awaited }
        } else if waited < LATE_REPORT_TIMEOUT {
            ReportTrust::Late
        } else {
            ReportTrust::Silent
        }
    }

    /// Returns whether the coordinator still expects to get the member's newer writes soon.
    pub fn is_catching_up(&self, now: Moment) -> bool {
        self.stamps.ahead_for(now).is_some_and(|time| time < CATCH_UP_TIMEOUT)
    }

    /// Returns whether the member may have writes that the coordinator lacks.
    pub fn may_be_ahead(&self, now: Moment) -> bool {
        self.stamps.ahead_for(now).is_some()
    }

    /// Returns the member's stamp if the coordinator should pull its document now.
    pub fn stamp_to_pull(&self, now: Moment) -> Option<SchedulingStamp> {
        if self.stamps.ahead_for(now)? < PUSH_WAIT_TIME {
            return None;
        }
        self.last.map(|last| last.stamp)
    }

    /// Returns what `status` must say about this member, if anything.
    pub fn fault(&self, now: Moment) -> Option<ReportFault> {
        let is_missing = match self.last {
            Some(last) => now.since(last.received_at) > REPORT_INTERVAL_MAX,
            None => now.since(self.since) > FIRST_REPORT_TIMEOUT,
        };
        if is_missing {
            Some(ReportFault::Missing)
        } else if self.stamps.ahead_for(now)? >= AHEAD_PROBLEM_TIME {
            Some(ReportFault::StaysAhead)
        } else {
            None
        }
    }

    /// Returns when the member became reachable, or when its agent last restarted.
    pub fn reachable_since(&self) -> Moment {
        self.since
    }

    /// Returns how long ago the last report arrived, or `None` before the first report.
    pub fn report_age(&self, now: Moment) -> Option<Duration> {
        self.last.map(|last| now.since(last.received_at))
    }

    /// Returns whether the member is known to have every write that the coordinator had at
    /// `moment`.
    pub fn has_writes_until(&self, moment: Moment) -> bool {
        self.stamps.has_writes_until(moment)
    }

    /// Returns the stamps that the coordinator's document covers. The member obeys an order only if
    /// its own stamp is among them.
    pub fn covered_stamps(&self, own: &StampHistory) -> BTreeSet<SchedulingStamp> {
        self.stamps.covered_stamps(own)
    }
}
