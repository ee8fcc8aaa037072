//! Collects the reports of the reachable members for a coordinator, and pulls the documents of those
//! that are ahead. [`raptor_planner::services::trust`] decides how far each report can be trusted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use raptor_model::{AppRecords, Moment, NodeId, Problem, Purpose, SchedulingStamp, Timestamp};
use raptor_planner::problems::members::MemberCondition;
use raptor_planner::services::member_report::MemberReport;
use raptor_planner::services::plan::round::{StepDispatch, TaskStart};
use raptor_planner::services::trust::{
    CoordinatorState, MemberState, REPORT_INTERVAL_MAX, ReportFault, ReportTracker, ReportTrust,
    RoundScope, StampHistory,
};
use raptor_sys::clock::{Clock, wall_clock};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use crate::scheduler::app_status::{KnownReport, KnownReports};
use crate::scheduler::member_link::MemberLink;
use crate::scheduler::member_trouble::with_member_name;
use crate::scheduler::membership::{ClusterMember, Membership};
use crate::scheduler::term::{RETRY_INTERVAL, TermEvent};
use crate::scheduler::worker_reports::WorkerTasks;

/// The shortest time between two pulls from one member. Without it, a worker could cause constant
/// pulls by reporting ever new stamps.
const PULL_INTERVAL: Duration = Duration::from_secs(2);

/// A future that sends orders to a member. It yields the report that confirms them, or `None` after
/// an error or a timeout.
pub(crate) type OrderRequest = BoxFuture<'static, Option<Box<MemberReport>>>;

/// The result of a request to one member.
pub(crate) enum MemberEvent {
    Report {
        report: Box<MemberReport>,
        requested_at: Moment,
    },
    /// An order that continued in the background has succeeded, failed or timed out. The member can
    /// get new orders.
    LateOrderFinished,
    /// The coordinator's document now has every write that the member had when it reported this
    /// stamp.
    Pulled(SchedulingStamp),
}

/// What the coordinator keeps about one reachable member.
pub(crate) struct WatchedMember {
    report: Option<MemberReport>,
    pub(crate) tracker: ReportTracker,
    /// The trust in `report` for the present round.
    trust: ReportTrust,
    watch: AbortHandle,
    /// The latest attempt to get the writes that only this member has.
    pull: Option<AbortHandle>,
    /// The tasks that the coordinator accepts from this member. This is only used for workers.
    pub(crate) tasks: WorkerTasks,
    /// The last request to stop the tasks that this worker may not run. Unlike a late order, the
    /// request does not block other orders, because a stray task that never stops would otherwise
    /// block them for ever.
    pub(crate) stray_stop: Option<AbortHandle>,
    /// The task starts in an order that the member has not confirmed yet, or `None` if there is no
    /// such order. `report` may not show the effects of that order.
    late_order: Option<Vec<TaskStart>>,
}

impl WatchedMember {
    pub(crate) fn has_late_order(&self) -> bool {
        self.late_order.is_some()
    }
}

/// Sends requests to members in the background. Dropping it cancels them.
struct Requests {
    clock: Clock,
    link: Arc<dyn MemberLink>,
    events: mpsc::Sender<TermEvent>,
    running: JoinSet<()>,
}

/// The coordinator's knowledge of the members and their tasks.
pub(crate) struct MemberWatches {
    pub(crate) members: BTreeMap<NodeId, WatchedMember>,
    /// The stamps of the document on which the present round is based.
    pub(crate) stamps: StampHistory,
    /// When each unreachable member was last seen.
    pub(crate) silent_since: BTreeMap<NodeId, Timestamp>,
    elected_at: Moment,
    /// When a round last found a write that this coordinator had not made itself.
    foreign_write_at: Moment,
    /// The agent's number of pauses when the watches were last restarted.
    pause_count: u64,
    requests: Requests,
}

impl MemberWatches {
    pub(crate) fn new(
        clock: Clock,
        link: Arc<dyn MemberLink>,
        events: mpsc::Sender<TermEvent>,
    ) -> Self {
        Self {
            members: BTreeMap::new(),
            stamps: StampHistory::default(),
            silent_since: BTreeMap::new(),
            elected_at: clock.now(),
            foreign_write_at: clock.now(),
            pause_count: 0,
            requests: Requests { clock, link, events, running: JoinSet::new() },
        }
    }

    /// Stores the document's `stamps` for the next round.
    pub(crate) fn set_stamps(&mut self, stamps: &StampHistory) {
        // The coordinator's own writes do not count, because it has added their stamps already.
        if stamps.current() != self.stamps.current() {
            self.foreign_write_at = self.requests.clock.now();
        }
        self.stamps.clone_from(stamps);
    }

    /// Asks all members for new reports if this agent was paused since the last call, and returns
    /// whether it was. The caller must then discard the events that it has queued.
    pub(crate) fn restart_after_pause(&mut self, now: Moment, seen: &Membership) -> bool {
        if self.pause_count == seen.pauses.pause_count {
            return false;
        }
        self.pause_count = seen.pauses.pause_count;

        let stamps = self.stamps.clone();
        let coordinator = self.coordinator_state(now, seen, &stamps);
        for (node, member) in &mut self.members {
            // The end of a late order may be among the discarded events.
            member.late_order = None;
            member.watch.abort();
            member.watch = self.requests.watch(*node);
            member.tracker.note_pause(&coordinator);
        }
        true
    }

    /// Watches exactly the reachable members, decides how far each is trusted in this round, and
    /// returns what the round may plan.
    pub(crate) fn advance(
        &mut self,
        now: Moment,
        seen: &Membership,
        records: &AppRecords,
    ) -> RoundScope {
        while self.requests.running.try_join_next().is_some() {}
        let is_gone =
            |node: &NodeId| !seen.members.get(node).is_some_and(ClusterMember::is_reachable);
        for (_, member) in self.members.extract_if(.., |node, _| is_gone(node)) {
            member.watch.abort();
        }
        self.silent_since.retain(|node, _| is_gone(node));

        let with_slots: BTreeSet<&NodeId> =
            records.values().flat_map(|record| record.observed.worker_slots.keys()).collect();
        let stamps = self.stamps.clone();
        let coordinator = self.coordinator_state(now, seen, &stamps);
        for (node, member) in &seen.members {
            if !member.is_reachable() {
                let last_seen = || wall_clock().before(member.status_for);
                self.silent_since.entry(*node).or_insert_with(last_seen);
                continue;
            }

            let watched = self.members.entry(*node).or_insert_with(|| WatchedMember {
                report: None,
                tracker: ReportTracker::new(&coordinator),
                trust: ReportTrust::Awaited,
                watch: self.requests.watch(*node),
                pull: None,
                tasks: WorkerTasks::default(),
                stray_stop: None,
                late_order: None,
            });
            let state = MemberState {
                role: member.role,
                is_suspect: member.is_suspect,
                is_restarting: member.is_restarting,
                has_slots: with_slots.contains(node),
                has_late_order: watched.has_late_order(),
            };
            watched.trust = watched.tracker.advance(&coordinator, state);

            if let Some(stamp) = watched.tracker.stamp_to_pull(now)
                && watched.pull.as_ref().is_none_or(AbortHandle::is_finished)
            {
                watched.pull = Some(self.requests.pull(*node, stamp));
            }
        }
        RoundScope::permitted_by(self.members.values().map(|member| member.trust))
    }

    fn coordinator_state<'a>(
        &self,
        now: Moment,
        seen: &Membership,
        stamps: &'a StampHistory,
    ) -> CoordinatorState<'a> {
        CoordinatorState {
            now,
            running_time: seen.pauses.running_time,
            elected_at: self.elected_at,
            stamps,
            foreign_write_at: self.foreign_write_at,
            report_timeout: seen.first_report_timeout(),
        }
    }

    pub(crate) fn apply(&mut self, node: NodeId, event: MemberEvent) {
        let Some(member) = self.members.get_mut(&node) else { return };
        match event {
            MemberEvent::Report { report, requested_at } => {
                // The response to an order may overtake the report from the watch.
                if member.report.as_ref().is_none_or(|known| {
                    known.instance != report.instance || known.version <= report.version
                }) {
                    member.tracker.note_report(
                        self.requests.clock.now(),
                        report.stamp,
                        requested_at,
                    );
                    member.report = Some(*report);
                }
            }
            MemberEvent::LateOrderFinished => member.late_order = None,
            MemberEvent::Pulled(stamp) => member.tracker.note_pulled(stamp),
        }
    }

    /// Lets the `request` that sends `node` its part of `orders` continue in the background.
    /// Cancelling the request would keep an honest worker on a slow link from ever getting its
    /// orders.
    pub(crate) fn follow_late_order(
        &mut self,
        node: NodeId,
        orders: &[StepDispatch],
        request: OrderRequest,
        requested_at: Moment,
    ) {
        let Some(member) = self.members.get_mut(&node) else { return };
        let starts = orders.iter().filter_map(|order| TaskStart::of(&order.app, &order.step));
        member.late_order = Some(starts.filter(|start| start.node == node).collect());
        self.requests.finish_order(node, request, requested_at);
    }

    pub(crate) fn trust_in(&self, node: NodeId) -> ReportTrust {
        self.members.get(&node).map_or(ReportTrust::Silent, |member| member.trust)
    }

    pub(crate) fn known_reports(&self, now: Moment, seen: &Membership) -> KnownReports {
        let mut reports = KnownReports::new();
        for (node, watched) in &self.members {
            if let Some(report) = &watched.report
                && let Some(age) = watched.tracker.report_age(now)
                && let Some(member) = seen.members.get(node)
            {
                let name = member.name.clone();
                let report = with_member_name(report, &member.name);
                let may_be_ahead = watched.tracker.may_be_ahead(now) || watched.has_late_order();
                reports.insert(*node, KnownReport { name, report, age, may_be_ahead });
            }
        }
        reports
    }

    /// Returns a problem for each reachable member that does not report its tasks, or that ignores
    /// its orders.
    pub(crate) fn problems(&self, now: Moment, seen: &Membership) -> Vec<Problem> {
        let mut problems = Vec::new();
        for (node, member) in &self.members {
            let Some(ClusterMember { name, .. }) = seen.members.get(node) else { continue };
            problems.extend(member.tracker.fault(now).map(|fault| match fault {
                ReportFault::Missing => MemberCondition::TasksUnreported.on(name),
                ReportFault::StaysAhead => MemberCondition::OrdersIgnored.on(name),
            }));
        }
        problems
    }

    pub(crate) fn has_tasks(&self) -> bool {
        let mut reports = self.members.values().filter_map(|member| member.report.as_ref());
        reports.any(|report| !report.tasks.is_empty())
    }

    /// Returns when each member became reachable.
    pub(crate) fn arrivals(&self) -> impl Iterator<Item = Moment> {
        self.members.values().map(|member| member.tracker.reachable_since())
    }

    /// Returns whether all members that may delay a job have the writes that the coordinator had at
    /// `moment`.
    pub(crate) fn have_writes_until(&self, seen: &Membership, moment: Moment) -> bool {
        let needed = seen
            .members
            .iter()
            .filter(|(_, member)| member.role.may(Purpose::DelayDecisions) && !member.is_suspect);
        let mut watched = needed.filter_map(|(node, _)| self.members.get(node));
        watched.all(|member| member.tracker.has_writes_until(moment))
    }

    /// Returns the starts that workers have been sent, but have not confirmed yet.
    pub(crate) fn starts_in_flight(&self) -> Vec<TaskStart> {
        let late_orders = self.members.values().filter_map(|member| member.late_order.as_ref());
        late_orders.flatten().cloned().collect()
    }
}

// Sending an event cannot fail, because the term owns both these futures and the queue.
impl Requests {
    /// Polls `node` for its reports.
    fn watch(&mut self, node: NodeId) -> AbortHandle {
        let clock = self.clock;
        let link = Arc::clone(&self.link);
        let events = self.events.clone();
        let watch = async move {
            let mut version = 0;
            loop {
                let requested_at = clock.now();
                match timeout(REPORT_INTERVAL_MAX, link.next_report(node, version)).await {
                    // Version 0 means that the member does not know its own tasks yet.
                    Ok(Ok(MemberReport { version: 0, .. })) | Err(_) => {}
                    Ok(Ok(report)) => {
                        version = report.version;
                        let event = MemberEvent::Report { report: Box::new(report), requested_at };
                        let _ = events.send(TermEvent::Member(node, event)).await;
                    }
                    Ok(Err(error)) => {
                        tracing::debug!(%error, "a member does not report its tasks");
                        sleep(RETRY_INTERVAL).await;
                    }
                }
            }
        };
        self.running.spawn(watch.boxed())
    }

    /// Pulls the document of `node`, which has reported `stamp`. Then sleeps for [`PULL_INTERVAL`],
    /// because no other pull from that member starts until this one has finished.
    fn pull(&mut self, node: NodeId, stamp: SchedulingStamp) -> AbortHandle {
        let link = Arc::clone(&self.link);
        let events = self.events.clone();
        let pull = async move {
            match link.pull(node).await {
                Ok(()) => {
                    drop(events.send(TermEvent::Member(node, MemberEvent::Pulled(stamp))).await);
                }
                Err(error) => tracing::debug!(%error, "the document of a member cannot be pulled"),
            }
            sleep(PULL_INTERVAL).await;
        };
        self.running.spawn(pull.boxed())
    }

    fn finish_order(&mut self, node: NodeId, request: OrderRequest, requested_at: Moment) {
        let events = self.events.clone();
        let finish = async move {
            if let Some(report) = request.await {
                let event = MemberEvent::Report { report, requested_at };
                let _ = events.send(TermEvent::Member(node, event)).await;
            }
            let _ = events.send(TermEvent::Member(node, MemberEvent::LateOrderFinished)).await;
        };
        self.running.spawn(finish.boxed());
    }
}
