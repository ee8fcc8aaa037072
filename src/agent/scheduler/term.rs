//! The state that a coordinator keeps for as long as it is elected: the members' reports, and its
//! own pending work.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use raptor_model::timeouts::MEMBER_RESPONSE_TIMEOUT;
use raptor_model::{
    AppRecords, Attempt, AttemptFailure, Moment, NodeId, Problem, Purpose, Reason, Revision,
    SchedulingStamp, Status, Subject, Timestamp,
};
use raptor_planner::problems::unreported_tasks_problem;
use raptor_planner::services::member_report::{MemberReport, RuntimeProblem, TaskAction};
use raptor_planner::services::plan::round::{
    AppConditions, RescheduleLimitInput, ServiceSlot, StepDispatch, TaskStart,
};
use raptor_planner::services::plan::{MemberViews, ProgressClocks, members_with_load};
use raptor_planner::services::{AppView, Step};
use raptor_store::secrets::Vault;
use raptor_sys::clock::{Clock, wall_clock};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::view::StampHistory;
use crate::scheduler::app_status::{KnownReport, KnownReports};
use crate::scheduler::decisions::{RecoveryRateLimiter, serving_nodes};
use crate::scheduler::deploy_arrivals::DeployArrivals;
use crate::scheduler::member_link::MemberLink;
use crate::scheduler::member_trouble::with_member_name;
use crate::scheduler::membership::{ClusterMember, FIRST_REPORT_TIMEOUT, Membership};
use crate::scheduler::replication_records::awaits_sync_after_boot;
use crate::scheduler::spare_images::SpareImages;
use crate::scheduler::stamps::MemberStamps;
use crate::scheduler::worker_reports::WorkerTasks;
use crate::tasks::known_app::{KnownApp, KnownApps};
use crate::tasks::known_task::Serials;

/// How long a deploy waits for the first report of a member if no other member can run a service.
const SLOW_REPORT_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the coordinator waits for a member's next report. A member responds sooner even if
/// nothing has changed.
const WATCH_TIMEOUT: Duration = Duration::from_secs(40);

/// The delay before a failed request to a member is repeated.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The shortest time between two pulls from one member. Without it, a worker could cause constant
/// pulls by reporting ever new stamps.
const PULL_INTERVAL: Duration = Duration::from_secs(2);

/// How long the start of a job waits until all full members know of its run.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(15);

/// How long after the loss of a member no deploy is marked as failed, because it may need something
/// on that member.
const LOSS_GRACE: Duration = Duration::from_secs(60);

/// How long the members and an app's tasks must have been unchanged before its replicas are
/// rebalanced.
const QUIET_TIME: Duration = Duration::from_secs(30);

const EVENT_QUEUE_SIZE: usize = 256;

/// A future that sends orders to a member. It yields the report that confirms them, or `None` after
/// an error or a timeout.
pub(crate) type OrderRequest = BoxFuture<'static, Option<Box<MemberReport>>>;

/// The state of an elected coordinator. Dropping it cancels its background work.
pub(crate) struct Term {
    began_at: Instant,
    /// When planning began to wait for a member. This is `None` if the last round was able to plan.
    pub(crate) waiting_since: Option<Moment>,
    pub(crate) members: BTreeMap<NodeId, WatchedMember>,
    /// The stamps of the document on which the present round is based.
    pub(crate) stamps: StampHistory,
    /// When a round last found a write that this coordinator had not made itself.
    stamp_changed_at: Instant,
    /// The agent's number of pauses (suspensions) at the time when the coordinator last requested
    /// new reports from all members.
    pub(crate) pause_count: u64,
    /// How long the last round computed before it wrote or ordered anything.
    pub(crate) planning_time: Duration,
    pub(crate) known: KnownApps,
    serials: Serials,
    /// The failed deploy attempts that are not recorded in the document yet, keyed by app name.
    pub(crate) failures: BTreeMap<String, DeployFailure>,
    /// The last log lines of the task that made each app's last attempt fail, keyed by app name.
    pub(crate) failure_logs: BTreeMap<String, Vec<String>>,
    /// The spare images of each app, keyed by app name.
    pub(crate) prefetches: BTreeMap<String, SpareImagePlacement>,
    /// When the plan for each app last had steps, keyed by app name.
    pub(crate) busy_at: BTreeMap<String, Moment>,
    pub(crate) progress: ProgressClocks,
    pub(crate) recoveries: RecoveryRateLimiter,
    pending_jobs: BTreeMap<ServiceSlot, PendingJob>,
    /// The tasks that the last round told members to start. Rounds repeat an order until the task
    /// exists, and the value is the time of the first order.
    ordered_starts: BTreeMap<TaskStart, Moment>,
    /// When each unreachable member was last seen.
    pub(crate) silent_since: BTreeMap<NodeId, Timestamp>,
    pub(crate) futures: JoinSet<()>,
    pub(crate) events: mpsc::Sender<TermEvent>,
    event_queue: mpsc::Receiver<TermEvent>,
}

/// A job that is about to start.
#[derive(Clone, Copy)]
struct PendingJob {
    /// The time of the first round in which the document contained the job's run.
    recorded_at: Moment,
    /// When the job starts even if its run has not been replicated to all full members. This is
    /// measured in the agent's running time, which excludes pauses, because a paused agent
    /// replicates nothing.
    deadline: Duration,
}

/// What the coordinator tracks about one reachable member.
pub(crate) struct WatchedMember {
    /// The member's last report and the time at which it arrived, or `None` before the first
    /// report.
    report: Option<(MemberReport, Moment)>,
    /// When the last report was requested. The member made the report after this time.
    report_requested_at: Instant,
    /// When this coordinator found the member reachable, or last saw its agent restarting.
    since: Moment,
    watch: AbortHandle,
    /// How long planning waits for the first report of `watch`.
    report_timeout: Duration,
    /// When `report` was found to be older than a pause of this agent, or `None` if it is not. This
    /// is measured in the agent's running time, so that a second pause does not use up the wait for
    /// a new report.
    stale_since: Option<Duration>,
    pub(crate) stamps: MemberStamps,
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

    /// Raises the timeout for this member's report if the coordinator has become overloaded. A
    /// timeout that has already expired is not raised.
    fn adapt_report_timeout(&mut self, now: Moment, seen: &Membership) {
        let waited = match self.stale_since {
            Some(since) => seen.pauses.running_time.saturating_sub(since),
            None => now.since(self.since),
        };
        if waited < self.report_timeout {
            self.report_timeout = self.report_timeout.max(seen.first_report_timeout());
        }
    }
}

/// A failed deploy attempt that is not recorded in the document yet.
pub(crate) struct DeployFailure {
    pub(crate) attempt: Attempt,
    pub(crate) cause: AttemptFailure,
    /// The last log lines of the failed task, or `None` while they are being read.
    pub(crate) lines: Option<Vec<String>>,
}

/// The spare images of one app, together with the inputs from which their members were chosen. The
/// members are chosen again only when one of these inputs changes.
pub(crate) struct SpareImagePlacement {
    revision: Revision,
    members: BTreeSet<NodeId>,
    nodes: BTreeMap<String, BTreeSet<NodeId>>,
    standbys: BTreeSet<NodeId>,
    pub(crate) spares: SpareImages,
}

/// A result that the background work of a term sends to the coordinator.
pub(crate) enum TermEvent {
    Report {
        node: NodeId,
        report: Box<MemberReport>,
        requested_at: Instant,
    },
    /// An order that continued in the background has succeeded, failed or timed out. This member
    /// can get new orders.
    LateOrderFinished(NodeId),
    /// The coordinator's document now has every write that the member had when it reported this
    /// stamp.
    Pulled(NodeId, SchedulingStamp),
    /// The last log lines for the [`DeployFailure`] of the named app, or `None` if the task's
    /// member did not respond.
    FailureLog(String, Option<Vec<String>>),
}

impl Term {
    pub(crate) fn new() -> Self {
        let (events, event_queue) = mpsc::channel(EVENT_QUEUE_SIZE);
        Self {
            began_at: Instant::now(),
            waiting_since: None,
            members: BTreeMap::new(),
            stamps: StampHistory::default(),
            stamp_changed_at: Instant::now(),
            pause_count: 0,
            planning_time: Duration::ZERO,
            known: KnownApps::new(),
            serials: Serials::default(),
            failures: BTreeMap::new(),
            failure_logs: BTreeMap::new(),
            prefetches: BTreeMap::new(),
            busy_at: BTreeMap::new(),
            progress: ProgressClocks::default(),
            recoveries: RecoveryRateLimiter::default(),
            pending_jobs: BTreeMap::new(),
            ordered_starts: BTreeMap::new(),
            silent_since: BTreeMap::new(),
            futures: JoinSet::new(),
            events,
            event_queue,
        }
    }

    /// Stores the document's `stamps` for the next planning round, and notes the time if the
    /// document has a write that this coordinator did not make.
    pub(crate) fn set_stamps(&mut self, stamps: &StampHistory) {
        // The coordinator's own writes do not count, because it has added their stamps already.
        if stamps.current() != self.stamps.current() {
            self.stamp_changed_at = Instant::now();
        }
        self.stamps.clone_from(stamps);
    }

    /// Returns the members that have been reachable for less than `limit`, and have not reported
    /// yet.
    fn unreported(&self, now: Moment, limit: Duration) -> impl Iterator<Item = &NodeId> {
        let is_new = move |member: &WatchedMember| {
            member.report.is_none() && now.since(member.since) < limit
        };
        self.members.iter().filter(move |(_, member)| is_new(member)).map(|(node, _)| node)
    }

    /// Returns the members whose first report the coordinator must wait for. Planning without those
    /// reports would start their tasks twice.
    pub(crate) fn awaited_members<'a>(
        &self,
        now: Moment,
        seen: &'a Membership,
        records: &AppRecords,
    ) -> Vec<&'a ClusterMember> {
        let mut awaited = Vec::new();
        for (node, watched) in &self.members {
            let waited = now.since(watched.since);
            if watched.report.is_some() || waited >= watched.report_timeout {
                continue;
            }

            let Some(member) = seen.members.get(node) else { continue };
            // A worker could hold up all plans by rejoining again and again, so only a new
            // coordinator waits for workers. A worker without slots has no tasks.
            let has_slots =
                records.values().any(|record| record.observed.worker_slots.contains_key(node));
            let is_new_term = self.began_at.elapsed() < FIRST_REPORT_TIMEOUT;
            if member.role.may(Purpose::DelayDecisions) || (has_slots && is_new_term) {
                awaited.push(member);
            }
        }
        awaited
    }

    /// Builds the planner's input: the view of each app, keyed by name, and the views of the
    /// members.
    pub(crate) fn planner_views(
        &self,
        now: Moment,
        seen: &Membership,
        reports: &KnownReports,
        arrivals: &DeployArrivals,
    ) -> (BTreeMap<String, AppView>, MemberViews) {
        let mut members = MemberViews::new();
        for (node, member) in &seen.members {
            members
                .insert(*node, member.planner_view(reports.get(node).map(|known| &known.report)));
        }

        let hangs =
            |known: &KnownReport| known.report.docker_problem == Some(RuntimeProblem::Hangs);
        let awaits_engine = self.unreported(now, SLOW_REPORT_TIMEOUT).next().is_some()
            || reports.values().any(hangs);
        let outdated_reports = self.outdated_reports(now, seen);
        let unconfirmed_reports = self.unconfirmed_reports();

        let mut views = BTreeMap::new();
        for (name, app) in &self.known {
            let mut view = app.planner_view(name, reports, is_member_missing(app, seen));
            view.outdated_reports.clone_from(&outdated_reports);
            view.unconfirmed_reports.clone_from(&unconfirmed_reports);
            view.ignore_suspects(&members);
            view.ignore_earlier_start_errors(arrivals.age(name, &view.desired));
            let is_quiet = self.is_quiet(now, name, seen);
            views.insert(name.clone(), AppView { awaits_engine, is_quiet, ..view });
        }
        (views, members)
    }

    /// Returns the members whose reports may not reflect the current document. See
    /// [`AppView::outdated_reports`]. The stamp of a worker does not count, because a worker could
    /// lie.
    fn outdated_reports(&self, now: Moment, seen: &Membership) -> BTreeSet<NodeId> {
        let mut outdated: BTreeSet<NodeId> =
            self.unreported(now, SLOW_REPORT_TIMEOUT).copied().collect();
        for (node, member) in &self.members {
            let Some((report, _)) = &member.report else { continue };
            let is_full_member = seen
                .members
                .get(node)
                .is_some_and(|member| member.role.may(Purpose::DelayDecisions));
            if member.has_late_order() || (is_full_member && report.stamp != self.stamps.current())
            {
                outdated.insert(*node);
            }
        }
        outdated
    }

    /// Returns the members whose last report may predate another member's write. See
    /// [`AppView::unconfirmed_reports`].
    ///
    /// A report is recent enough if it has the current stamp. A member with a full disk never gets
    /// that stamp, so a report that was requested after the write counts too.
    fn unconfirmed_reports(&self) -> BTreeSet<NodeId> {
        let mut unconfirmed = BTreeSet::new();
        for (node, member) in &self.members {
            if let Some((report, _)) = &member.report
                && report.stamp != self.stamps.current()
                && member.report_requested_at < self.stamp_changed_at
            {
                unconfirmed.insert(*node);
            }
        }
        unconfirmed
    }

    /// Returns whether neither the members nor the tasks of `app` have changed for [`QUIET_TIME`].
    fn is_quiet(&self, now: Moment, app: &str, seen: &Membership) -> bool {
        let arrivals = self.members.values().map(|member| &member.since);
        arrivals.chain(self.busy_at.get(app)).all(|at| now.since(*at) >= QUIET_TIME)
            && seen.members.values().all(|member| member.status_for >= QUIET_TIME)
    }

    /// Returns a problem for each reachable member that does not report its tasks, or that ignores
    /// its orders.
    pub(crate) fn member_problems(&self, now: Moment, seen: &Membership) -> Vec<Problem> {
        let mut problems = Vec::new();
        for (node, member) in &self.members {
            let Some(ClusterMember { name, .. }) = seen.members.get(node) else { continue };
            let is_silent = match &member.report {
                Some((_, at)) => now.since(*at) > WATCH_TIMEOUT,
                None => now.since(member.since) > FIRST_REPORT_TIMEOUT,
            };

            if is_silent {
                problems.push(unreported_tasks_problem(name));
            } else if member.stamps.stays_ahead(now) {
                let message = format!(
                    "{name} ignores the coordinator's orders, because the coordinator cannot fetch its changes"
                );
                let effect = "checks the clocks, disks and links of the members";
                problems.push(Problem::with_command(
                    Reason::OrdersIgnored,
                    [Subject::member(name)],
                    message,
                    "doctor",
                    effect,
                ));
            }
        }
        problems
    }

    pub(crate) fn has_tasks(&self) -> bool {
        let mut reports = self.members.values().filter_map(|member| member.report.as_ref());
        reports.any(|(report, _)| !report.tasks.is_empty())
    }

    /// Waits for results of the background work, and applies all that have arrived. This method is
    /// cancel-safe.
    pub(crate) async fn receive_events(&mut self, clock: Clock) {
        let mut batch = Vec::new();
        self.event_queue.recv_many(&mut batch, EVENT_QUEUE_SIZE).await;
        for event in batch {
            match event {
                TermEvent::Report { node, report, requested_at } => {
                    self.note_report(clock.now(), node, *report, requested_at);
                }
                TermEvent::LateOrderFinished(node) => {
                    if let Some(member) = self.members.get_mut(&node) {
                        member.late_order = None;
                    }
                }
                TermEvent::Pulled(node, stamp) => {
                    if let Some(member) = self.members.get_mut(&node) {
                        member.stamps.note_pulled(stamp);
                    }
                }
                TermEvent::FailureLog(app, Some(lines)) => {
                    if let Some(failure) = self.failures.get_mut(&app) {
                        failure.lines = Some(lines);
                    }
                }
                // The failure is dropped, because the member may just have died while the revision
                // is good.
                TermEvent::FailureLog(app, None) => drop(self.failures.remove(&app)),
            }
        }
    }

    /// Stores the report of `node`, unless a newer report of the same agent is known.
    pub(crate) fn note_report(
        &mut self,
        now: Moment,
        node: NodeId,
        report: MemberReport,
        requested_at: Instant,
    ) {
        // The response to an order may overtake the report from the watch.
        if let Some(member) = self.members.get_mut(&node)
            && member.report.as_ref().is_none_or(|(known, _)| {
                known.instance != report.instance || known.version <= report.version
            })
        {
            member.report = Some((report, now));
            member.report_requested_at = member.report_requested_at.max(requested_at);
            member.stale_since = None;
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
        requested_at: Instant,
    ) {
        let Some(member) = self.members.get_mut(&node) else { return };
        let starts = orders.iter().filter_map(|order| TaskStart::of(&order.app, &order.step));
        member.late_order = Some(starts.filter(|start| start.node == node).collect());

        let events = self.events.clone();
        let follow = async move {
            // Sending cannot fail, because the term owns this future and the queue.
            if let Some(report) = request.await {
                let _ = events.send(TermEvent::Report { node, report, requested_at }).await;
            }
            let _ = events.send(TermEvent::LateOrderFinished(node)).await;
        };
        self.futures.spawn(follow.boxed());
    }

    /// Restarts the watches of all members after this agent was paused. Another coordinator may
    /// have acted during the pause, and the earlier reports would not show that.
    pub(crate) fn request_new_reports(&mut self, seen: &Membership, link: &Arc<dyn MemberLink>) {
        while self.event_queue.try_recv().is_ok() {}
        // The queue may have held the log for which a failure waits. The next plan finds the
        // failure again.
        self.failures.clear();
        // A deploy must not be blamed for the time in which nobody planned its steps.
        self.progress = ProgressClocks::default();

        for (node, member) in &mut self.members {
            // The queue may also have held the end of a late order.
            member.late_order = None;
            member.watch.abort();
            member.watch = self
                .futures
                .spawn(watch_member(Arc::clone(link), *node, self.events.clone()).boxed());
            if member.stale_since.is_none() {
                member.stale_since = Some(seen.pauses.running_time);
                member.report_timeout = seen.first_report_timeout();
            }
        }
    }

    /// Returns whether a full member has yet to report since a pause of this agent. Suspected
    /// members count too, because the pause itself makes healthy members look unreachable.
    pub(crate) fn awaits_reports_after_pause(&self, seen: &Membership) -> bool {
        self.members.iter().any(|(node, watched)| {
            watched
                .stale_since
                .is_some_and(|since| seen.pauses.running_time < since + watched.report_timeout)
                && seen
                    .members
                    .get(node)
                    .is_some_and(|member| member.role.may(Purpose::DelayDecisions))
        })
    }

    /// Starts watching the reports of each reachable member, and forgets the unreachable members.
    pub(crate) fn watch_members(
        &mut self,
        now: Moment,
        seen: &Membership,
        link: &Arc<dyn MemberLink>,
    ) {
        while self.futures.try_join_next().is_some() {}
        let is_gone =
            |node: &NodeId| !seen.members.get(node).is_some_and(ClusterMember::is_reachable);
        for (_, member) in self.members.extract_if(.., |node, _| is_gone(node)) {
            member.watch.abort();
        }
        self.silent_since.retain(|node, _| is_gone(node));

        for (node, member) in &seen.members {
            if !member.is_reachable() {
                self.silent_since
                    .entry(*node)
                    .or_insert_with(|| wall_clock().before(member.status_for));
            }
            if let Some(watched) = self.members.get_mut(node) {
                // A worker could announce a restart for ever.
                if member.is_restarting && member.role.may(Purpose::DelayDecisions) {
                    watched.since = now;
                }
                watched.adapt_report_timeout(now, seen);
            }
            if member.is_reachable() && !self.members.contains_key(node) {
                let watch = self
                    .futures
                    .spawn(watch_member(Arc::clone(link), *node, self.events.clone()).boxed());
                self.members.insert(
                    *node,
                    WatchedMember {
                        report: None,
                        report_requested_at: Instant::now(),
                        since: now,
                        watch,
                        report_timeout: seen.first_report_timeout(),
                        stale_since: None,
                        stamps: MemberStamps::default(),
                        pull: None,
                        tasks: WorkerTasks::default(),
                        stray_stop: None,
                        late_order: None,
                    },
                );
            }
        }
    }

    /// Compares each member's stamp with the coordinator's stamps, and pulls the documents that may
    /// be ahead.
    pub(crate) fn compare_stamps(&mut self, now: Moment, link: &Arc<dyn MemberLink>) {
        for (node, member) in &mut self.members {
            let Some((report, _)) = &member.report else { continue };
            member.stamps.compare(now, report.stamp, &self.stamps);

            if member.stamps.needs_pull(now)
                && member.pull.as_ref().is_none_or(AbortHandle::is_finished)
            {
                let pull =
                    pull_document(Arc::clone(link), *node, report.stamp, self.events.clone());
                member.pull = Some(self.futures.spawn(pull.boxed()));
            }
        }
    }

    /// Returns the reachable full members. Only their stamps may delay the coordinator, because a
    /// worker could lie.
    pub(crate) fn full_members(&self, seen: &Membership) -> impl Iterator<Item = &WatchedMember> {
        let full = seen
            .members
            .iter()
            .filter(|(_, member)| member.role.may(Purpose::DelayDecisions) && !member.is_suspect);
        full.filter_map(|(node, _)| self.members.get(node))
    }

    /// Returns the conditions that restrict the plan of each app, such as its leases, keyed by app
    /// name.
    pub(crate) fn plan_conditions<'a>(
        &'a self,
        me: NodeId,
        now: Moment,
        seen: &Membership,
        reports: &'a KnownReports,
    ) -> BTreeMap<&'a str, AppConditions<'a>> {
        let mut by_app = BTreeMap::new();
        for (name, app) in &self.known {
            let leases = reports
                .iter()
                .filter_map(|(node, known)| Some((*node, known.report.copies.leases.get(name)?)));
            let conditions = AppConditions {
                record: &app.record,
                leases: leases.collect(),
                may_resume: !awaits_sync_after_boot(&app.record, me, now.elapsed(), seen),
                has_unrecorded_failure: self.failures.contains_key(name),
                idle_time: self.progress.idle_time(now, name),
            };
            by_app.insert(name.as_str(), conditions);
        }
        by_app
    }

    /// Returns the ages of recent member losses and of pending starts, from which the planner
    /// limits the rate of starts.
    pub(crate) fn start_rate_limit_input(
        &self,
        now: Moment,
        seen: &Membership,
    ) -> RescheduleLimitInput {
        let order_ages =
            self.ordered_starts.iter().map(|(start, at)| (start.clone(), now.since(*at)));
        RescheduleLimitInput { loss_ages: seen.loss_ages(), order_ages: order_ages.collect() }
    }

    /// Returns the starts that workers have been sent, but have not confirmed yet.
    pub(crate) fn starts_in_flight(&self) -> Vec<TaskStart> {
        let late_orders = self.members.values().filter_map(|member| member.late_order.as_ref());
        late_orders.flatten().cloned().collect()
    }

    /// Remembers the starts among the orders of a round, and forgets all other starts.
    pub(crate) fn note_starts(&mut self, now: Moment, orders: &[StepDispatch]) {
        let earlier = std::mem::take(&mut self.ordered_starts);
        for order in orders {
            if let Some(start) = TaskStart::of(&order.app, &order.step) {
                let first_ordered_at = earlier.get(&start).copied().unwrap_or(now);
                self.ordered_starts.insert(start, first_ordered_at);
            }
        }
    }

    /// Returns the orders whose preconditions hold. The next round plans the other orders again.
    pub(crate) fn due_orders(
        &mut self,
        now: Moment,
        seen: &Membership,
        orders: Vec<StepDispatch>,
        is_written: bool,
    ) -> Vec<StepDispatch> {
        // After a pause, a member that looks dead may be healthy, and may have run the job
        // meanwhile.
        let is_reconnecting = seen.pauses.has_resumed_within(REPLICATION_TIMEOUT)
            && seen.members.values().any(|member| {
                member.role.may(Purpose::DelayDecisions) && member.status != Status::Alive
            });
        let running_time = seen.pauses.running_time;

        let earlier = std::mem::take(&mut self.pending_jobs);
        let mut due = Vec::new();
        for order in orders {
            if order.needs_write && !is_written {
                continue;
            }
            let Some(job) = &order.job else {
                due.push(order);
                continue;
            };

            let pending = earlier.get(job).copied().unwrap_or(PendingJob {
                recorded_at: now,
                deadline: running_time + REPLICATION_TIMEOUT,
            });
            self.pending_jobs.insert(job.clone(), pending);

            let is_replicated = self
                .full_members(seen)
                .all(|member| member.stamps.has_writes_until(pending.recorded_at));
            if (is_replicated && !is_reconnecting) || running_time >= pending.deadline {
                due.push(order);
            }
        }
        due
    }

    pub(crate) fn known_reports(&self, now: Moment, seen: &Membership) -> KnownReports {
        let mut reports = KnownReports::new();
        for (node, watched) in &self.members {
            if let (Some((report, at)), Some(member)) = (&watched.report, seen.members.get(node)) {
                let name = member.name.clone();
                let report = with_member_name(report, &member.name);
                let may_be_ahead = watched.stamps.may_be_ahead() || watched.has_late_order();
                reports
                    .insert(*node, KnownReport { name, report, age: now.since(*at), may_be_ahead });
            }
        }
        reports
    }

    /// Updates the parsed apps from `records`, remembers the serial numbers of the reported tasks,
    /// and forgets all state of removed apps.
    pub(crate) fn update_apps(
        &mut self,
        records: &AppRecords,
        vault: &Vault,
        reports: &KnownReports,
    ) {
        self.known = KnownApp::read_all(records, vault, &self.known);
        for task in reports.values().flat_map(|known| &known.report.tasks) {
            self.serials.remember(&task.report.id);
        }

        self.serials.retain_apps(|app| records.contains_key(app));
        self.failures.retain(|app, _| records.contains_key(app));
        self.busy_at.retain(|app, _| records.contains_key(app));
        self.failure_logs.retain(|app, _| records.contains_key(app));
        self.prefetches.retain(|app, _| records.contains_key(app));
    }

    /// Translates a step of a plan into the member that must act and its order. Returns `None` if
    /// the step is no order for a member, or names an unknown app or an invalid task.
    pub(crate) fn order_for_step(&self, app: &str, step: &Step) -> Option<(NodeId, TaskAction)> {
        match step {
            Step::Fetch { service, slot, revision, node } => {
                let order = self.known.get(app)?.fetch_order(app, revision, service, *slot);
                Some((*node, TaskAction::Fetch(order)))
            }
            Step::Start { service, slot, revision, node } => {
                let action = TaskAction::Start {
                    app: app.to_owned(),
                    service: service.clone(),
                    slot: *slot,
                    last_serial: self.serials.last(app, service, *slot),
                    revision: revision.clone(),
                    fingerprint: self.known.get(app)?.fingerprint(revision, service),
                };
                Some((*node, action))
            }
            Step::Resume { task, node } => {
                Some((*node, TaskAction::Resume { task: task.parse().ok()? }))
            }
            Step::Drain { task, node } => {
                Some((*node, TaskAction::Drain { task: task.parse().ok()? }))
            }
            Step::Stop { task, node } => {
                Some((*node, TaskAction::Stop { task: task.parse().ok()? }))
            }
            Step::Cancel { task, node } => {
                Some((*node, TaskAction::Cancel { task: task.parse().ok()? }))
            }
            Step::Accept { .. } | Step::Fail { .. } => None,
        }
    }

    /// Makes the member that would take over each service of `app` download its image, so that it
    /// can start at once.
    pub(crate) fn prefetch_spare_images(
        &mut self,
        app: &str,
        views: &BTreeMap<String, AppView>,
        members: &MemberViews,
        link: &Arc<dyn MemberLink>,
    ) {
        let view = &views[app];
        let open = members.iter().filter(|(_, member)| {
            member.is_alive && !member.is_drained && member.has_docker && !member.is_disk_full
        });
        let open: BTreeSet<NodeId> = open.map(|(node, _)| *node).collect();
        let revision = view.target_revision().clone();
        let nodes = serving_nodes(view);
        let standbys: BTreeSet<NodeId> = self.known[app]
            .record
            .ownership
            .standbys
            .values()
            .flatten()
            .filter(|node| open.contains(node))
            .copied()
            .collect();

        let is_same = |last: &SpareImagePlacement| {
            last.revision == revision
                && last.members == open
                && last.nodes == nodes
                && last.standbys == standbys
        };
        if let Some(spec) = self.known[app].target_spec()
            && !self.prefetches.get(app).is_some_and(is_same)
        {
            let members =
                members_with_load(members, views.values().filter(|other| other.name != app));
            let spares =
                SpareImages::maintain_copies(spec, view, &nodes, &standbys, &members, link);
            self.prefetches.insert(
                app.to_owned(),
                SpareImagePlacement { revision, members: open, nodes, standbys, spares },
            );
        }
    }
}

/// Polls `node` for its reports, and sends each to the term.
async fn watch_member(link: Arc<dyn MemberLink>, node: NodeId, events: mpsc::Sender<TermEvent>) {
    let mut version = 0;
    loop {
        let requested_at = Instant::now();
        match timeout(WATCH_TIMEOUT, link.next_report(node, version)).await {
            // Version 0 means that the member does not know its own tasks yet.
            Ok(Ok(MemberReport { version: 0, .. })) | Err(_) => {}
            Ok(Ok(report)) => {
                version = report.version;
                let report = Box::new(report);
                if events.send(TermEvent::Report { node, report, requested_at }).await.is_err() {
                    return;
                }
            }
            Ok(Err(error)) => {
                tracing::debug!(%error, "a member does not report its tasks");
                sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

/// Pulls the document of `node`, which has reported `stamp`. Then sleeps for [`PULL_INTERVAL`],
/// because no other pull from that member starts until this future has finished.
async fn pull_document(
    link: Arc<dyn MemberLink>,
    node: NodeId,
    stamp: SchedulingStamp,
    events: mpsc::Sender<TermEvent>,
) {
    match link.pull(node).await {
        Ok(()) => drop(events.send(TermEvent::Pulled(node, stamp)).await),
        Err(error) => {
            tracing::debug!(%error, "the document of a member cannot be pulled");
        }
    }
    sleep(PULL_INTERVAL).await;
}

/// Reads the last log lines of the failed `task` from `node`, and sends them to the term.
pub(crate) async fn read_failure_log(
    link: Arc<dyn MemberLink>,
    app: String,
    task: String,
    node: NodeId,
    events: mpsc::Sender<TermEvent>,
) {
    let lines = timeout(MEMBER_RESPONSE_TIMEOUT, link.last_lines(node, &task))
        .await
        .ok()
        .and_then(Result::ok);
    if lines.is_none() {
        sleep(RETRY_INTERVAL).await;
    }
    // Sending cannot fail, because the term owns this future and the queue.
    let _ = events.send(TermEvent::FailureLog(app, lines)).await;
}

/// Returns whether the app may lack something that is on an unreachable member. That is the case if
/// any member was lost within [`LOSS_GRACE`], or if a member that owns data of the app is down.
fn is_member_missing(app: &KnownApp, seen: &Membership) -> bool {
    seen.members.iter().any(|(node, member)| {
        // An agent that has just started sees the others as booting until it hears of them.
        matches!(member.status, Status::Failed | Status::Booting)
            && (member.status_for < LOSS_GRACE
                || app.record.owners.values().any(|owner| owner == node))
    })
}
