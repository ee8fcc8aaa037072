//! The state that a coordinator keeps for as long as it is elected: its watches of the members, and
//! its own pending work.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use raptor_model::timeouts::MEMBER_RESPONSE_TIMEOUT;
use raptor_model::{
    AppName, AppRecords, Attempt, AttemptFailure, Moment, NodeId, Purpose, Revision, ServiceName,
    Status,
};
use raptor_planner::services::member_report::TaskAction;
use raptor_planner::services::plan::round::{
    AppConditions, RescheduleLimitInput, ServiceSlot, StepDispatch, TaskStart,
};
use raptor_planner::services::plan::{MemberView, MemberViews, ProgressClocks, members_with_load};
use raptor_planner::services::trust::RoundScope;
use raptor_planner::services::{AppView, Step};
use raptor_store::secrets::Vault;
use raptor_sys::clock::Clock;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::scheduler::app_status::KnownReports;
use crate::scheduler::decisions::{RecoveryRateLimiter, serving_nodes};
use crate::scheduler::deploy_arrivals::DeployArrivals;
use crate::scheduler::member_link::MemberLink;
use crate::scheduler::membership::Membership;
use crate::scheduler::replication_records::awaits_sync_after_boot;
use crate::scheduler::spare_images::SpareImages;
use crate::scheduler::watches::{MemberEvent, MemberWatches};
use crate::tasks::known_app::{KnownApp, KnownApps};
use crate::tasks::known_task::Serials;

/// The delay before a failed request to a member is repeated.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// How long the start of a job waits until all full members know of its run.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(15);

/// How long after the loss of a member no deploy is marked as failed, because it may need something
/// on that member.
const LOSS_GRACE: Duration = Duration::from_secs(60);

/// How long the members and an app's tasks must have been unchanged before its replicas are
/// rebalanced.
const QUIET_TIME: Duration = Duration::from_secs(30);

const EVENT_QUEUE_SIZE: usize = 256;

/// The state of an elected coordinator. Dropping it cancels its background work.
pub(crate) struct Term {
    /// When planning began to wait for a member. This is `None` if the last round was able to plan.
    pub(crate) waiting_since: Option<Moment>,
    pub(crate) watches: MemberWatches,
    /// How long the last round computed before it wrote or ordered anything.
    pub(crate) planning_time: Duration,
    pub(crate) known: KnownApps,
    serials: Serials,
    /// The failed deploy attempts that are not recorded in the document yet, keyed by app name.
    pub(crate) failures: BTreeMap<AppName, DeployFailure>,
    /// The last log lines of the task that made each app's last attempt fail, keyed by app name.
    pub(crate) failure_logs: BTreeMap<AppName, Vec<String>>,
    /// The spare images of each app, keyed by app name.
    pub(crate) prefetches: BTreeMap<AppName, SpareImagePlacement>,
    /// When the plan for each app last had steps, keyed by app name.
    pub(crate) busy_at: BTreeMap<AppName, Moment>,
    pub(crate) progress: ProgressClocks,
    pub(crate) recoveries: RecoveryRateLimiter,
    pending_jobs: BTreeMap<ServiceSlot, PendingJob>,
    /// The tasks that the last round told members to start. Rounds repeat an order until the task
    /// exists, and the value is the time of the first order.
    ordered_starts: BTreeMap<TaskStart, Moment>,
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
    nodes: BTreeMap<ServiceName, BTreeSet<NodeId>>,
    standbys: BTreeSet<NodeId>,
    pub(crate) spares: SpareImages,
}

/// A result that the background work of a term sends to the coordinator.
pub(crate) enum TermEvent {
    Member(NodeId, MemberEvent),
    /// The last log lines for the [`DeployFailure`] of the named app, or `None` if the task's
    /// member did not respond.
    FailureLog(AppName, Option<Vec<String>>),
}

impl Term {
    pub(crate) fn new(clock: Clock, link: Arc<dyn MemberLink>) -> Self {
        let (events, event_queue) = mpsc::channel(EVENT_QUEUE_SIZE);
        Self {
            waiting_since: None,
            watches: MemberWatches::new(clock, link, events.clone()),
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
            futures: JoinSet::new(),
            events,
            event_queue,
        }
    }

    /// Brings the knowledge of the members up to date, and returns what this round may plan.
    pub(crate) fn begin_round(
        &mut self,
        now: Moment,
        seen: &Membership,
        records: &AppRecords,
    ) -> RoundScope {
        while self.futures.try_join_next().is_some() {}
        if self.watches.restart_after_pause(now, seen) {
            // The queue may hold the log for which a failure waits. The next plan finds the failure
            // again.
            while self.event_queue.try_recv().is_ok() {}
            self.failures.clear();
            // A deploy must not be blamed for the time in which nobody planned its steps.
            self.progress = ProgressClocks::default();
        }
        self.watches.advance(now, seen, records)
    }

    /// Builds the planner's input: the view of each app, keyed by name, and the views of the
    /// members.
    pub(crate) fn planner_views(
        &self,
        now: Moment,
        seen: &Membership,
        reports: &KnownReports,
        arrivals: &DeployArrivals,
    ) -> (BTreeMap<AppName, AppView>, MemberViews) {
        let mut members = MemberViews::new();
        for (node, member) in &seen.members {
            let view = member.planner_view(reports.get(node).map(|known| &known.report));
            members.insert(*node, MemberView { trust: self.watches.trust_in(*node), ..view });
        }

        let mut views = BTreeMap::new();
        for (name, app) in &self.known {
            let mut view = app.planner_view(name, reports, is_member_missing(app, seen));
            view.ignore_suspects(&members);
            view.ignore_earlier_start_errors(arrivals.age(name, &view.desired));
            let is_quiet = self.is_quiet(now, name, seen);
            views.insert(name.clone(), AppView { is_quiet, ..view });
        }
        (views, members)
    }

    /// Returns whether neither the members nor the tasks of `app` have changed for [`QUIET_TIME`].
    fn is_quiet(&self, now: Moment, app: &AppName, seen: &Membership) -> bool {
        let changes = self.watches.arrivals().chain(self.busy_at.get(app).copied());
        changes.max().is_none_or(|at| now.since(at) >= QUIET_TIME)
            && seen.members.values().all(|member| member.status_for >= QUIET_TIME)
    }

    /// Waits for results of the background work, and applies all that have arrived. This method is
    /// cancel-safe.
    pub(crate) async fn receive_events(&mut self) {
        let mut batch = Vec::new();
        self.event_queue.recv_many(&mut batch, EVENT_QUEUE_SIZE).await;
        for event in batch {
            match event {
                TermEvent::Member(node, event) => self.watches.apply(node, event),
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

    /// Returns the conditions that restrict the plan of each app, such as its leases, keyed by app
    /// name.
    pub(crate) fn plan_conditions<'a>(
        &'a self,
        me: NodeId,
        now: Moment,
        seen: &Membership,
        reports: &'a KnownReports,
    ) -> BTreeMap<&'a AppName, AppConditions<'a>> {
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
            by_app.insert(name, conditions);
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

            let is_replicated = self.watches.have_writes_until(seen, pending.recorded_at);
            if (is_replicated && !is_reconnecting) || running_time >= pending.deadline {
                due.push(order);
            }
        }
        due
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
    pub(crate) fn order_for_step(
        &self,
        app: &AppName,
        step: &Step,
    ) -> Option<(NodeId, TaskAction)> {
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
        app: &AppName,
        views: &BTreeMap<AppName, AppView>,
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
                members_with_load(members, views.values().filter(|other| other.name != *app));
            let spares =
                SpareImages::maintain_copies(spec, view, &nodes, &standbys, &members, link);
            self.prefetches.insert(
                app.to_owned(),
                SpareImagePlacement { revision, members: open, nodes, standbys, spares },
            );
        }
    }
}

/// Reads the last log lines of the failed `task` from `node`, and sends them to the term.
pub(crate) async fn read_failure_log(
    link: Arc<dyn MemberLink>,
    app: AppName,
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
