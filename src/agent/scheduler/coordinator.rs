//! Plans all apps and orders the members to run them. One living member does this for the cluster.
//!
//! Nothing of a plan is remembered. If the coordinator dies, the next one continues from the tasks that run.
//! A round waits for the document and for members to take their orders. What needs a runtime, such as a log
//! or an image, is a future of its own that ends with the [`Term`].
//!
//! A coordinator may have missed writes. Stamps keep it from acting on an outdated document: see
//! [`crate::scheduler::stamps`].
//!
//! It writes into the document where tasks and data are, which revision is good, and which attempt has
//! failed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use raptor_api::deploy::{accept, app_path, set, unset};
use raptor_api::problems::unknown;
use raptor_api::request::PerformActions;
use raptor_api::volume_history::HistoryWriter;
use raptor_api::{
    AgentError, AppReport, DocumentChange, MemberReport, RuntimeProblem, TaskAction, WriteRequest,
};
use raptor_model::service::FailureAction;
use raptor_model::snapshot::CopyStatus;
use raptor_model::{
    AppRecord, AppRecords, Attempt, ClusterId, EventKind, HookEvent, Moment, NodeId, Problem,
    ProblemKind, Revision, Stamp, Status, Timestamp,
};
use raptor_planner::services::copies::keep_tasks_until_release;
use raptor_planner::services::desired::owning_service;
use raptor_planner::services::plan::{
    MemberViews, MoveOutcome, ProgramState, brake_rescheduling, plan_all, with_load,
};
use raptor_planner::services::{AppView, ServicePlan, Step, TaskState, TaskView, Traffic};
use raptor_planner::workers::Grant;
use raptor_sys::clock::{Clock, wall_clock};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use crate::cluster::controller_driver::{Backoff, Controller, ReconcileResult, Requeue};
use crate::cluster::view::{ClusterView, StampHistory, ViewReader, send_if_changed};
use crate::scheduler::app_status::{KnownReport, KnownReports, apps_with_tasks, removed_app};
use crate::scheduler::copy_records::{assess, awaits_news, changed_standbys, checked_leftovers};
use crate::scheduler::data_records::changed_data;
use crate::scheduler::deploy_arrivals::DeployArrivals;
use crate::scheduler::handle::SchedulerHandle;
use crate::scheduler::jobs;
use crate::scheduler::member_link::MemberLink;
use crate::scheduler::member_trouble::{
    firewall_warning, gateway_problem, name_member, note_full_members, note_unreachable_members,
    plugin_warnings, privilege_warnings, process_runtime_problem, protection_warnings,
};
use crate::scheduler::membership::{ClusterMember, FIRST_REPORT_TIMEOUT, Membership};
use crate::scheduler::spare_images::SpareImages;
use crate::scheduler::stamps::MemberStamps;
use crate::scheduler::worker_reports::{self, WorkerTasks};
use crate::secrets::Vault;
use crate::tasks::hooks::AppHooks;
use crate::tasks::known_app::{KnownApp, KnownApps};
use crate::tasks::known_task::Serials;

/// Time between two rounds: while something changes, and otherwise.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

/// After a round, the coordinator rests for this many times the time that planning took, up to [`COOLDOWN_MAX`].
/// Otherwise a stream of reports could leave the event loop no time to respond to probes.
const COOLDOWN_FACTOR: u32 = 3;
const COOLDOWN_MAX: Duration = Duration::from_millis(500);

/// How long a deploy waits for the first report of a member if no other member can run a service.
const SLOW_REPORT_TIMEOUT: Duration = Duration::from_secs(60);

const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Longest time until a member answers with a new report, or with the same.
const WATCH_TIMEOUT: Duration = Duration::from_secs(40);

/// Pause after a member did not answer.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Time between two pulls from one member. A worker could report a new stamp at every moment.
const PULL_INTERVAL: Duration = Duration::from_secs(2);

/// How long the start of a job waits until all full members know of its run.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(15);

/// After a member was lost, no deploy is called failed for this long: what it needs may be away.
const LOSS_GRACE: Duration = Duration::from_secs(60);

/// Replicas are spread again when the members and the app's tasks have not changed for this long.
const QUIET_TIME: Duration = Duration::from_secs(30);

/// For so long, connections wait for a task to become ready. Then they go to one that only runs.
const UNREADY_TIME: Duration = Duration::from_secs(2);

/// How often the document learns that a service is ready again, at most, and in which time. A task that
/// opens and closes its port would otherwise push everything else out of the document's history.
const RECOVERIES_MAX: usize = 6;
const RECOVERIES_WINDOW: Duration = Duration::from_secs(3600);

const NEWS_QUEUE: usize = 256;

/// Schedules the tasks of all apps. Every agent runs a coordinator, but only the elected one is active.
pub(crate) struct Coordinator {
    pub(crate) me: NodeId,
    pub(crate) cluster: ClusterId,
    pub(crate) link: Arc<dyn MemberLink>,
    pub(crate) scheduler: SchedulerHandle,
    pub(crate) view: ViewReader,
    pub(crate) clock: Clock,
    pub(crate) hooks: AppHooks,
    pub(crate) vault: Arc<Vault>,
    /// `None` unless this member is elected.
    pub(crate) term: Option<Term>,
}

#[derive(PartialEq)]
pub(crate) struct CoordinatorInput {
    apps: Arc<AppRecords>,
    stamps: StampHistory,
    membership_version: u64,
}

/// What it knows and does for as long as it is chosen.
pub(crate) struct Term {
    members: BTreeMap<NodeId, WatchedMember>,
    /// The stamps of the document on which the present round is based.
    stamps: StampHistory,
    /// How often the agent had been paused when it last restarted its watches of the members.
    pause_count: u64,
    /// How long the last round computed before it wrote or ordered anything.
    planning_time: Duration,
    known: KnownApps,
    serials: Serials,
    /// By app, the attempts that have failed and are not in the document yet.
    failures: BTreeMap<String, Failure>,
    /// By app, the last lines of the task because of which its last attempt failed.
    failure_logs: BTreeMap<String, Vec<String>>,
    prefetches: BTreeMap<String, Prefetch>,
    /// By app, when its last plan had steps.
    busy_at: BTreeMap<String, Moment>,
    recoveries: Recoveries,
    pending_jobs: BTreeMap<JobSlot, PendingJob>,
    /// By member that does not answer.
    silent_since: BTreeMap<NodeId, Timestamp>,
    futures: JoinSet<()>,
    news: mpsc::Sender<News>,
    news_queue: mpsc::Receiver<News>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct JobSlot {
    app: String,
    service: String,
    slot: u32,
}

/// A job that is about to start.
#[derive(Clone, Copy)]
struct PendingJob {
    /// The first round in which the document had its run.
    recorded_at: Moment,
    /// When the job starts even if some members lack its run. This is a running time of the agent, because a paused
    /// agent cannot send the run to anybody.
    deadline: Duration,
}

/// One service in one deploy.
#[derive(Clone, PartialEq)]
struct RolloutId {
    app: String,
    service: String,
    attempt: Attempt,
}

/// Limits how often a service is recorded as ready again.
#[derive(Default)]
struct Recoveries {
    recent: Vec<Recovery>,
}

struct Recovery {
    at: Moment,
    rollout: RolloutId,
}

impl Recoveries {
    fn allows(&mut self, now: Moment, rollout: &RolloutId) -> bool {
        self.recent.retain(|recovery| now.since(recovery.at) < RECOVERIES_WINDOW);
        self.recent.iter().filter(|recovery| recovery.rollout == *rollout).count() < RECOVERIES_MAX
    }

    fn record(&mut self, now: Moment, rollouts: Vec<RolloutId>) {
        self.recent.extend(rollouts.into_iter().map(|rollout| Recovery { at: now, rollout }));
    }
}

struct WatchedMember {
    /// Its last report, and when that came.
    report: Option<(MemberReport, Moment)>,
    /// Since when it answers the other members.
    since: Moment,
    watch: AbortHandle,
    /// How long planning waits for the first report of `watch`.
    report_timeout: Duration,
    /// Since when `report` is known to predate a pause of this agent. This is a running time of the agent, so
    /// that a second pause does not use up the wait for a new report.
    stale_since: Option<Duration>,
    stamps: MemberStamps,
    /// The latest attempt to get the writes that only this member has.
    pull: Option<AbortHandle>,
    /// Only used if it is a worker.
    tasks: WorkerTasks,
    /// The order to stop the tasks that do not count, while it is on its way.
    stopping: Option<AbortHandle>,
}

impl WatchedMember {
    /// Lengthens a running wait for a report. An overload must not resume a wait that has expired.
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

struct Failure {
    attempt: Attempt,
    reason: String,
    /// None while they are read.
    lines: Option<Vec<String>>,
}

/// The members with an app's spare images are chosen once for each revision, set of members and placement.
struct Prefetch {
    revision: Revision,
    members: BTreeSet<NodeId>,
    nodes: BTreeMap<String, BTreeSet<NodeId>>,
    standbys: BTreeSet<NodeId>,
    spares: SpareImages,
}

/// What the futures of a term find out.
enum News {
    Report(NodeId, Box<MemberReport>),
    /// The records now have all that the member had when it reported this stamp.
    Pulled(NodeId, Stamp),
    /// The last lines for the [`Failure`] of an app. None if the task's member does not answer.
    FailureLog(String, Option<Vec<String>>),
}

/// The changes of the document from one round.
#[derive(Default)]
struct Decisions {
    notes: Vec<String>,
    changes: Vec<DocumentChange>,
    /// For the journal, once the changes are written: kind, app, text and error.
    events: Vec<(EventKind, String, String, Option<String>)>,
    /// The hooks to run once the changes are written, each with its details.
    hooks: Vec<(HookEvent, Value)>,
    /// The services that were failing and are now ready. [`Recoveries`] counts them once the changes are written.
    recovered: Vec<RolloutId>,
}

enum WriteOutcome {
    Stored,
    /// The document has changed since the round began, so its plans may be wrong.
    Outdated,
}

impl Decisions {
    fn add(&mut self, note: String, changes: Vec<DocumentChange>) {
        if !changes.is_empty() {
            self.notes.push(note);
            self.changes.extend(changes);
        }
    }

    fn end_move(&mut self, app: &str, service: &str, outcome: &MoveOutcome) {
        let unset = |section| DocumentChange::Unset { path: app_path(app, &[section, service]) };
        let mut changes = vec![unset("moves")];

        if let MoveOutcome::Abandoned { reason } = outcome {
            // The replicas may spread again. A command that waits for the move reads this as its failure.
            changes.push(unset("moved"));
            let text = format!("gave up moving {app}/{service}");
            self.events.push((EventKind::Deploy, app.to_owned(), text, Some(reason.clone())));
        }
        self.add(format!("end the move of {app}/{service}"), changes);
    }

    fn add_failure(&mut self, view: &AppView, attempt: &Attempt, reason: &str) {
        let app = &view.name;
        self.add(format!("{app} {attempt} is not ready"), failed(app, attempt, reason));
        let good = view.last_good.as_ref().filter(|good| view.revisions.contains_key(*good));
        let mut services = view.revisions.get(attempt.revision()).into_iter().flatten();
        let pauses = services.any(|(_, target)| target.on_failure == FailureAction::Pause);
        // A later deploy may have replaced the attempt meanwhile.
        let rolls_back = view.desired == *attempt && !pauses;
        self.events.push(if let Some(good) = good.filter(|_| rolls_back) {
            let text = format!("rolled {app} back to {good}, because {attempt} failed: {reason}");
            (EventKind::Rollback, app.clone(), text, None)
        } else {
            let text = format!("gave up revision {attempt} of {app}");
            (EventKind::Deploy, app.clone(), text, Some(reason.to_owned()))
        });
    }
}

impl Controller for Coordinator {
    const NAME: &'static str = "scheduler";
    // Orders that need no write must not wait long.
    const BACKOFF: Backoff = Backoff { first: BUSY_INTERVAL, max: RETRY_INTERVAL };
    type Input = CoordinatorInput;

    fn input(view: &ClusterView) -> Self::Input {
        CoordinatorInput {
            apps: Arc::clone(&view.document.apps),
            stamps: view.stamps.clone(),
            membership_version: view.membership_version,
        }
    }

    async fn reconcile(&mut self, input: &Self::Input) -> ReconcileResult {
        self.scheduler.deploy_arrivals.note(&input.apps);
        if input.apps.is_empty() && !self.scheduler.has_had_apps() {
            return Ok(Requeue::OnChange);
        }
        self.scheduler.has_had_apps.store(true, Ordering::Relaxed);

        // An agent that is stopping is not elected.
        let seen = self.link.membership().await.unwrap_or_default();
        let is_elected = seen.coordinator == Some(self.me);
        // A new coordinator must ask even without apps, because the tasks of the last app may still run.
        let is_new = self.scheduler.reports.borrow().is_none();
        let has_work =
            is_new || !input.apps.is_empty() || self.term.as_ref().is_some_and(Term::has_tasks);

        if !is_elected || !has_work {
            self.term = None;
            // A dry run must not go by members that have changed since.
            self.scheduler.views.send_replace(Arc::default());
            self.scheduler.reports.send_replace(is_elected.then(Arc::default));
            let coordinator = seen.coordinator.and_then(|node| seen.members.get(&node));
            let interval = match coordinator.map(|member| member.status) {
                Some(Status::Alive) => IDLE_INTERVAL,
                // A suspected coordinator loses its role after a while, without a change of the view.
                Some(_) => RETRY_INTERVAL,
                None => BUSY_INTERVAL,
            };
            return Ok(Requeue::After(interval));
        }

        let mut term = self.term.take().unwrap_or_else(Term::new);
        term.stamps.clone_from(&input.stamps);
        let result = self.round(&mut term, &seen, &input.apps).await;
        self.term = Some(term);
        result.map(Requeue::After).context("cannot record the state of the apps")
    }

    async fn next_event(&mut self) {
        match &mut self.term {
            Some(term) => term.receive_news(self.clock).await,
            None => std::future::pending().await,
        }
    }

    fn cooldown(&self) -> Duration {
        let planning_time = self.term.as_ref().map_or(Duration::ZERO, |term| term.planning_time);
        (planning_time * COOLDOWN_FACTOR).min(COOLDOWN_MAX)
    }
}

impl Coordinator {
    /// Plans, and gives the orders that are due. Returns the longest time until the next round.
    ///
    /// # Errors
    ///
    /// Fails if the decisions cannot be written. The orders that need no write have been given then.
    async fn round(
        &self,
        term: &mut Term,
        seen: &Membership,
        records: &AppRecords,
    ) -> Result<Duration, AgentError> {
        let now = self.clock.now();
        if std::mem::replace(&mut term.pause_count, seen.pauses.pause_count)
            != seen.pauses.pause_count
        {
            term.request_new_reports(seen, &self.link);
        }
        term.watch_members(now, seen, &self.link);
        term.compare_stamps(now, &self.link);
        if term.awaits_reports_after_pause(seen)
            || term.full_members(seen).any(|member| member.stamps.holds_up_plans(now))
        {
            self.add_problems(&term.member_problems(now, seen));
            return Ok(BUSY_INTERVAL);
        }

        let awaited = term.awaited_members(now, seen, records);
        if awaited.iter().any(|member| !member.is_suspect) {
            self.add_problems(&term.member_problems(now, seen));
            return Ok(BUSY_INTERVAL);
        }

        let mut reports = term.known_reports(now, seen);
        let grants = Arc::clone(&self.view.document().grants);
        for (node, known) in reports.iter_mut().filter(|it| seen.members[it.0].role.is_worker()) {
            let grant = grants.get(node).cloned().unwrap_or_default();
            self.check_worker(term, (*node, &grant), records, &mut known.report);
        }
        term.read_apps(records, &self.vault, &reports);
        let (views, members) = term.views(now, seen, &reports, &self.scheduler.deploy_arrivals);
        let mut plans = plan_all(&views, &members);
        for plan in plans.values_mut() {
            // The round would wait for the answer of a suspect.
            plan.steps.retain(|step| step.node().is_none_or(|node| !seen.is_suspect(node)));
        }
        if !awaited.is_empty() {
            self.start_spares(term, &views, plans).await?;
            return Ok(BUSY_INTERVAL);
        }

        brake_rescheduling(&mut plans, &views, &seen.loss_ages());

        let mut decisions = Decisions::default();
        let is_in_doubt = |it: &ClusterMember| it.status == Status::Suspect && !it.is_suspect;
        let is_unsettled = seen.members.values().any(is_in_doubt)
            || term.members.values().any(|member| member.stamps.holds_up_plans(now));
        let mut wait = if is_unsettled { BUSY_INTERVAL } else { IDLE_INTERVAL };
        for (name, plan) in &mut plans {
            let record = &term.known[name].record;
            let view = &views[name];
            wait = wait.min(interval(view, plan));
            if awaits_news(record, (self.me, now.elapsed()), seen) {
                plan.steps.retain(|step| !matches!(step, Step::Resume { .. }));
            }
            for (node, known) in &reports {
                // Only an owner has a lease, whatever another member reports.
                if let Some(lease) = known.report.copies.leases.get(name)
                    && record.standbys.contains_key(node)
                {
                    keep_tasks_until_release(record, *node, lease, plan);
                }
            }
            let standbys = changed_standbys((record, view), &members, seen, &reports);
            decisions.add(format!("choose the standbys of {name}"), standbys);
            let checks = checked_leftovers(name, record, &reports);
            decisions.add(format!("former owners have checked their volumes of {name}"), checks);
            if !plan.steps.is_empty() {
                term.busy_at.insert(name.clone(), now);
            }
            self.decide(term, view, plan, &reports, &mut decisions);
        }

        self.report(term, seen, &plans, &reports);
        term.planning_time = self.clock.now().since(now);

        let written = self.write(term, decisions).await;
        match written {
            Ok(WriteOutcome::Stored) => {}
            Ok(WriteOutcome::Outdated) => return Ok(BUSY_INTERVAL),
            Err(_) => drop_unrecorded_starts(&mut plans, &grants),
        }

        term.hold_back_jobs(now, seen, &mut plans);
        self.order(term, &plans).await;
        for (name, _) in plans.iter().filter(|(_, plan)| plan.is_complete) {
            term.prefetch(name, &views, &members, &self.link);
        }
        self.scheduler.views.send_replace(Arc::new((views, members)));
        written.map(|_| wait)
    }

    /// Does the part of the plans that is right whatever a suspected member runs. It was perhaps the last
    /// coordinator.
    async fn start_spares(
        &self,
        term: &mut Term,
        views: &BTreeMap<String, AppView>,
        mut plans: BTreeMap<String, ServicePlan>,
    ) -> Result<WriteOutcome, AgentError> {
        let grants = Arc::clone(&self.view.document().grants);
        let mut decisions = Decisions::default();
        for (app, plan) in &mut plans {
            let (services, mut nodes) = (views[app].services_with_spares(), nodes(&views[app]));
            plan.steps.retain(|step| {
                matches!(step, Step::Start { service, node, .. }
                    if services.contains(service) && !grants.contains_key(node))
            });
            nodes.retain(|service, _| services.contains(service));
            let changes = placed(app, &term.known[app].record, &BTreeMap::new(), &nodes);
            decisions.add(format!("place {app}"), changes);
        }
        self.order(term, &plans).await;
        self.write(term, decisions).await
    }

    fn check_worker(
        &self,
        term: &mut Term,
        (node, grant): (NodeId, &Grant),
        records: &AppRecords,
        report: &mut MemberReport,
    ) {
        let Some(member) = term.members.get_mut(&node) else { return };
        let strays = member.tasks.check((self.cluster, node), grant, records, report);
        // No round waits for this: a worker could answer slowly on purpose.
        if !strays.is_empty()
            && !member.stamps.may_be_ahead()
            && member.stopping.as_ref().is_none_or(AbortHandle::is_finished)
        {
            let actions = strays.into_iter().map(|task| TaskAction::Stop { task }).collect();
            let request =
                PerformActions { actions, stamps: member.stamps.covered_by(&term.stamps) };
            let link = Arc::clone(&self.link);
            let order =
                async move { drop(timeout(ANSWER_TIMEOUT, link.order(node, request)).await) };
            member.stopping = Some(term.futures.spawn(order.boxed()));
        }
    }

    /// Adds what a plan decides for the document: where tasks and data are, and what became of the attempt.
    fn decide(
        &self,
        term: &mut Term,
        view: &AppView,
        plan: &mut ServicePlan,
        reports: &KnownReports,
        decisions: &mut Decisions,
    ) {
        let app = &view.name;
        if term.failures.contains_key(app) {
            // The attempt has failed, whatever its tasks do while the log is read.
            plan.steps.clear();
            plan.volumes.clear();
            plan.job_runs.clear();
            (plan.is_complete, plan.is_settled) = (false, false);
        }
        let known = &term.known[app];
        let mut placed = placed(app, &known.record, &plan.volumes, &nodes(view));
        placed.extend(changed_slots(known, view));
        let may_recover = |service: &str| {
            let rollout = RolloutId {
                app: app.clone(),
                service: service.to_owned(),
                attempt: known.record.desired.clone(),
            };
            let is_allowed = term.recoveries.allows(self.clock.now(), &rollout);
            if is_allowed {
                decisions.recovered.push(rollout);
            }
            is_allowed
        };
        placed.extend(changed_unready(&known.record, view, may_recover));
        placed.extend(changed_data(app, known, reports));
        let grants = Arc::clone(&self.view.document().grants);
        placed.extend(worker_reports::changed_slots(
            (app, &known.record),
            &plan.steps,
            &grants,
            reports,
        ));
        decisions.add(format!("place {app}"), placed);
        decisions
            .add(format!("jobs of {app}"), jobs::changes(known, view, plan, self.me, wall_clock()));
        for (service, outcome) in &plan.ended_moves {
            decisions.end_move(app, service, outcome);
        }
        for step in &plan.steps {
            tracing::info!(app = app.as_str(), ?step, "app: step");
            match step {
                Step::Accept { revision } => {
                    term.failure_logs.remove(app);
                    let changes = accepted(app, &term.known[app].record, revision);
                    decisions.add(format!("{app} {revision} is ready"), changes);
                    decisions
                        .hooks
                        .push((HookEvent::Deployed, json!({"app": app, "revision": revision})));
                }
                Step::Fail { attempt, task, reason } => {
                    let lines = task.is_none().then(Vec::new);
                    let failure =
                        Failure { attempt: attempt.clone(), reason: reason.clone(), lines };
                    term.failures.insert(app.clone(), failure);
                    if let Some((task, node)) = task.clone() {
                        let (link, news) = (Arc::clone(&self.link), term.news.clone());
                        term.futures
                            .spawn(read_failure_log(link, app.clone(), task, node, news).boxed());
                    }
                }
                Step::Fetch { .. }
                | Step::Start { .. }
                | Step::Resume { .. }
                | Step::Drain { .. }
                | Step::Stop { .. }
                | Step::Cancel { .. } => {}
            }
        }
        if term.failures.get(app).is_some_and(|failure| failure.lines.is_some())
            && let Some(Failure { attempt, reason, lines }) = term.failures.remove(app)
        {
            term.failure_logs.insert(app.clone(), lines.unwrap_or_default());
            decisions.add_failure(view, &attempt, &reason);
            let details = json!({"app": app, "revision": attempt, "reason": reason});
            decisions.hooks.push((HookEvent::DeployFailed, details));
        }
    }

    fn report(
        &self,
        term: &Term,
        seen: &Membership,
        plans: &BTreeMap<String, ServicePlan>,
        members: &KnownReports,
    ) {
        let mut reports: BTreeMap<String, AppReport> = BTreeMap::new();
        for app in apps_with_tasks(members).into_iter().filter(|app| !plans.contains_key(*app)) {
            reports.insert(app.to_owned(), removed_app(app, members));
        }
        let silent = term.member_problems(self.clock.now(), seen);
        for (name, plan) in plans {
            let log = term.failure_logs.get(name).cloned().unwrap_or_default();
            let spares = term.prefetches.get(name).into_iter().flat_map(|it| it.spares.warnings());
            let gateways = members.values().filter_map(gateway_problem);
            let report = term.known[name].report(name, plan, members, wall_clock());
            let app = (name.as_str(), &*term.known[name].record);
            let (volumes, problems) =
                assess(app, (seen, members), &term.silent_since, wall_clock());
            self.notify_late(name, &volumes);
            let mut report = AppReport { log, volumes, ..report };
            report.problems.extend(
                members.values().filter_map(|member| process_runtime_problem(name, member)),
            );
            report.problems.extend(problems);
            report.problems.extend(silent.iter().cloned().chain(gateways).chain(spares));
            report.problems.extend(members.values().flat_map(protection_warnings));
            if let Some(app) = term.known[name].target_spec() {
                report.problems.extend(members.values().flat_map(|it| privilege_warnings(app, it)));
                report.problems.extend(members.values().filter_map(|it| firewall_warning(app, it)));
                report.problems.extend(plugin_warnings(app, &term.known[name].record, members));
            }
            note_full_members(&mut report, plan, seen);
            note_unreachable_members(&mut report, &term.known[name].record, seen, members);
            reports.insert(name.clone(), report);
        }
        self.scheduler.reports.send_if_modified(|known| {
            let is_new = known.as_deref() != Some(&reports);
            if is_new {
                *known = Some(Arc::new(reports));
            }
            is_new
        });
    }

    /// Adds problems to the last reports, which are not updated while planning waits.
    fn add_problems(&self, problems: &[Problem]) {
        if problems.is_empty() {
            return;
        }

        let Some(mut reports) = self.scheduler.reports.borrow().clone() else { return };
        for report in Arc::make_mut(&mut reports).values_mut() {
            report.problems.retain(|known| !problems.contains(known));
            report.problems.extend_from_slice(problems);
        }
        send_if_changed(&self.scheduler.reports, &Some(reports));
    }

    /// Runs the hooks for each volume whose copy was not late in the last report.
    fn notify_late(&self, app: &str, volumes: &[CopyStatus]) {
        let last = self.scheduler.reports.borrow();
        let last = last.as_ref().and_then(|reports| reports.get(app));
        for CopyStatus { volume, copied_at, .. } in volumes.iter().filter(|it| it.is_late) {
            if !last.is_some_and(|last| {
                last.volumes.iter().any(|it| it.volume == *volume && it.is_late)
            }) {
                let details = json!({"app": app, "volume": volume, "copied_at": copied_at});
                self.hooks.notify(HookEvent::CopyLate, details);
            }
        }
    }

    async fn write(
        &self,
        term: &mut Term,
        decisions: Decisions,
    ) -> Result<WriteOutcome, AgentError> {
        let Decisions { notes, changes, events, hooks, recovered } = decisions;
        if changes.is_empty() {
            return Ok(WriteOutcome::Stored);
        }

        let request = WriteRequest { note: notes.join("; "), changes };
        let Some(stamp) = self.link.write_if_current(request, term.stamps.current()).await? else {
            return Ok(WriteOutcome::Outdated);
        };
        // This write may reach a member before the orders of the same round.
        term.stamps.push(stamp);
        term.recoveries.record(self.clock.now(), recovered);

        for (kind, app, text, error) in events {
            self.link.record(kind, &app, text, error);
        }
        for (event, details) in hooks {
            self.hooks.notify(event, details);
        }
        Ok(WriteOutcome::Stored)
    }

    /// Orders the steps of all plans, each member's at once. One that does not answer gets its orders again
    /// in the next round.
    async fn order(&self, term: &mut Term, plans: &BTreeMap<String, ServicePlan>) {
        let mut orders: BTreeMap<NodeId, Vec<TaskAction>> = BTreeMap::new();
        for (name, plan) in plans {
            for (node, action) in plan.steps.iter().filter_map(|step| term.action(name, step)) {
                orders.entry(node).or_default().push(action);
            }
        }
        let mut answers = Vec::new();
        for (node, actions) in orders {
            let Some(member) = term.members.get(&node) else { continue };
            let order = PerformActions { actions, stamps: member.stamps.covered_by(&term.stamps) };
            answers.push(async move {
                (node, timeout(ANSWER_TIMEOUT, self.link.order(node, order)).await)
            });
        }
        for (node, answer) in join_all(answers).await {
            match answer {
                Ok(Ok(report)) => term.note_report(self.clock.now(), node, report),
                Ok(Err(error)) => tracing::warn!(%error, "a member does not take orders"),
                Err(_) => {}
            }
        }
    }
}

impl Term {
    fn new() -> Self {
        let (news, news_queue) = mpsc::channel(NEWS_QUEUE);
        Self {
            members: BTreeMap::new(),
            stamps: StampHistory::default(),
            pause_count: 0,
            planning_time: Duration::ZERO,
            known: KnownApps::new(),
            serials: Serials::default(),
            failures: BTreeMap::new(),
            failure_logs: BTreeMap::new(),
            prefetches: BTreeMap::new(),
            busy_at: BTreeMap::new(),
            recoveries: Recoveries::default(),
            pending_jobs: BTreeMap::new(),
            silent_since: BTreeMap::new(),
            futures: JoinSet::new(),
            news,
            news_queue,
        }
    }

    /// The members that have answered the others for less than `limit`, and have not reported yet.
    fn unreported(&self, now: Moment, limit: Duration) -> impl Iterator<Item = &NodeId> {
        let is_new = move |it: &WatchedMember| it.report.is_none() && now.since(it.since) < limit;
        self.members.iter().filter(move |(_, member)| is_new(member)).map(|(node, _)| node)
    }

    /// The members whose first report the coordinator waits for. Planning without it would start their tasks twice.
    fn awaited_members<'a>(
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
            // A worker must not hold up all plans by coming and going. Without slots, it has no tasks.
            let has_slots = records.values().any(|record| record.worker_slots.contains_key(node));
            let is_new = waited < FIRST_REPORT_TIMEOUT;
            if !member.role.is_worker() || (has_slots && is_new) {
                awaited.push(member);
            }
        }
        awaited
    }

    /// What the planner gets.
    fn views(
        &self,
        now: Moment,
        seen: &Membership,
        reports: &KnownReports,
        arrivals: &DeployArrivals,
    ) -> (BTreeMap<String, AppView>, MemberViews) {
        let mut members = MemberViews::new();
        for (node, member) in &seen.members {
            members.insert(*node, member.view(reports.get(node).map(|known| &known.report)));
        }
        let hangs =
            |known: &KnownReport| known.report.docker_problem == Some(RuntimeProblem::Hangs);
        let awaits_engine = self.unreported(now, SLOW_REPORT_TIMEOUT).next().is_some()
            || reports.values().any(hangs);
        let outdated_reports = self.outdated_reports(now, seen);

        let mut views = BTreeMap::new();
        for (name, app) in &self.known {
            let mut view = app.view(name, reports, is_member_missing(app, seen));
            view.outdated_reports.clone_from(&outdated_reports);
            view.ignore_suspects(&members);
            view.ignore_earlier_start_errors(arrivals.age(name, &view.desired));
            let is_quiet = self.is_quiet(now, name, seen);
            views.insert(name.clone(), AppView { awaits_engine, is_quiet, ..view });
        }
        (views, members)
    }

    /// See [`AppView::outdated_reports`]. The stamp of a worker does not count, because a worker could lie.
    fn outdated_reports(&self, now: Moment, seen: &Membership) -> BTreeSet<NodeId> {
        let mut outdated: BTreeSet<NodeId> =
            self.unreported(now, SLOW_REPORT_TIMEOUT).copied().collect();
        for (node, member) in &self.members {
            if let Some((report, _)) = &member.report
                && report.stamp != self.stamps.current()
                && seen.members.get(node).is_some_and(|member| !member.role.is_worker())
            {
                outdated.insert(*node);
            }
        }
        outdated
    }

    fn is_quiet(&self, now: Moment, app: &str, seen: &Membership) -> bool {
        let arrivals = self.members.values().map(|member| &member.since);
        arrivals.chain(self.busy_at.get(app)).all(|at| now.since(*at) >= QUIET_TIME)
            && seen.members.values().all(|member| member.status_for >= QUIET_TIME)
    }

    /// Describes the reachable members that do not say what they run, or that take no orders.
    fn member_problems(&self, now: Moment, seen: &Membership) -> Vec<Problem> {
        let mut problems = Vec::new();
        for (node, member) in &self.members {
            let Some(ClusterMember { name, .. }) = seen.members.get(node) else { continue };
            let is_silent = match &member.report {
                Some((_, at)) => now.since(*at) > WATCH_TIMEOUT,
                None => now.since(member.since) > FIRST_REPORT_TIMEOUT,
            };

            if is_silent {
                problems.push(unknown(&format!("the tasks on {name}"), "it does not report them"));
            } else if member.stamps.stays_ahead(now) {
                let message = format!(
                    "{name} takes no orders, because the coordinator cannot get its changes"
                );
                let effect = "checks the clocks, disks and links of the members";
                problems.push(Problem::with_command(
                    ProblemKind::Unknown,
                    message,
                    "doctor",
                    effect,
                ));
            }
        }
        problems
    }

    fn has_tasks(&self) -> bool {
        let mut reports = self.members.values().filter_map(|member| member.report.as_ref());
        reports.any(|(report, _)| !report.tasks.is_empty())
    }

    /// Waits for news, and takes in all that there is. May be dropped.
    async fn receive_news(&mut self, clock: Clock) {
        let mut batch = Vec::new();
        self.news_queue.recv_many(&mut batch, NEWS_QUEUE).await;
        for news in batch {
            match news {
                News::Report(node, report) => self.note_report(clock.now(), node, *report),
                News::Pulled(node, stamp) => {
                    if let Some(member) = self.members.get_mut(&node) {
                        member.stamps.note_pulled(stamp);
                    }
                }
                News::FailureLog(app, Some(lines)) => {
                    if let Some(failure) = self.failures.get_mut(&app) {
                        failure.lines = Some(lines);
                    }
                }
                // The member has perhaps just died, and the revision is good.
                News::FailureLog(app, None) => drop(self.failures.remove(&app)),
            }
        }
    }

    fn note_report(&mut self, now: Moment, node: NodeId, report: MemberReport) {
        // The answer to an order may overtake the watch.
        if let Some(member) = self.members.get_mut(&node)
            && member.report.as_ref().is_none_or(|(known, _)| {
                known.instance != report.instance || known.version <= report.version
            })
        {
            member.report = Some((report, now));
            member.stale_since = None;
        }
    }

    /// While this agent was paused, another coordinator may have acted. The reports from before would not show that.
    fn request_new_reports(&mut self, seen: &Membership, link: &Arc<dyn MemberLink>) {
        while self.news_queue.try_recv().is_ok() {}
        // The queue may have held the log for which a failure waits. The next plan finds the failure again.
        self.failures.clear();

        for (node, member) in &mut self.members {
            member.watch.abort();
            member.watch = self
                .futures
                .spawn(watch_member(Arc::clone(link), *node, self.news.clone()).boxed());
            if member.stale_since.is_none() {
                member.stale_since = Some(seen.pauses.running_time);
                member.report_timeout = seen.first_report_timeout();
            }
        }
    }

    /// Returns whether a full member has yet to report since a pause of this agent. Suspected members count too,
    /// because the pause itself makes healthy members look silent.
    fn awaits_reports_after_pause(&self, seen: &Membership) -> bool {
        self.members.iter().any(|(node, watched)| {
            watched
                .stale_since
                .is_some_and(|since| seen.pauses.running_time < since + watched.report_timeout)
                && seen.members.get(node).is_some_and(|member| !member.role.is_worker())
        })
    }

    /// Keeps a watch on each member that answers, and forgets the others.
    fn watch_members(&mut self, now: Moment, seen: &Membership, link: &Arc<dyn MemberLink>) {
        while self.futures.try_join_next().is_some() {}
        let is_gone = |node: &NodeId| !seen.members.get(node).is_some_and(ClusterMember::answers);
        for (_, member) in self.members.extract_if(.., |node, _| is_gone(node)) {
            member.watch.abort();
        }
        self.silent_since.retain(|node, _| is_gone(node));
        for (node, member) in &seen.members {
            if !member.answers() {
                self.silent_since
                    .entry(*node)
                    .or_insert_with(|| wall_clock().before(member.status_for));
            }
            if let Some(watched) = self.members.get_mut(node) {
                if member.is_restarting {
                    watched.since = now;
                }
                watched.adapt_report_timeout(now, seen);
            }
            if member.answers() && !self.members.contains_key(node) {
                let watch = self
                    .futures
                    .spawn(watch_member(Arc::clone(link), *node, self.news.clone()).boxed());
                self.members.insert(
                    *node,
                    WatchedMember {
                        report: None,
                        since: now,
                        watch,
                        report_timeout: seen.first_report_timeout(),
                        stale_since: None,
                        stamps: MemberStamps::default(),
                        pull: None,
                        tasks: WorkerTasks::default(),
                        stopping: None,
                    },
                );
            }
        }
    }

    /// Compares each member's stamp with the own stamps, and pulls the documents that may be ahead.
    fn compare_stamps(&mut self, now: Moment, link: &Arc<dyn MemberLink>) {
        for (node, member) in &mut self.members {
            let Some((report, _)) = &member.report else { continue };
            member.stamps.compare(now, report.stamp, &self.stamps);

            if member.stamps.needs_pull(now)
                && member.pull.as_ref().is_none_or(AbortHandle::is_finished)
            {
                let pull = pull_document(Arc::clone(link), *node, report.stamp, self.news.clone());
                member.pull = Some(self.futures.spawn(pull.boxed()));
            }
        }
    }

    /// The reachable full members. Only their stamps may delay the coordinator, because a worker could lie.
    fn full_members(&self, seen: &Membership) -> impl Iterator<Item = &WatchedMember> {
        let full = seen
            .members
            .iter()
            .filter(|(_, member)| !member.role.is_worker() && !member.is_suspect);
        full.filter_map(|(node, _)| self.members.get(node))
    }

    /// Lets a job start only when the other members know of its run. Otherwise the next coordinator would run the job
    /// again if this member died now. The planner repeats the step for as long as the run is pending.
    fn hold_back_jobs(
        &mut self,
        now: Moment,
        seen: &Membership,
        plans: &mut BTreeMap<String, ServicePlan>,
    ) {
        // After a pause, a member that looks dead may be healthy, and may have run the job meanwhile.
        let is_reconnecting = seen.pauses.has_resumed_within(REPLICATION_TIMEOUT)
            && seen
                .members
                .values()
                .any(|member| !member.role.is_worker() && member.status != Status::Alive);
        let running_time = seen.pauses.running_time;

        let earlier = std::mem::take(&mut self.pending_jobs);
        for (app, plan) in plans {
            plan.steps.retain(|step| {
                let Step::Start { service, slot, revision, .. } = step else { return true };
                if !self.known[app].is_job(revision, service) {
                    return true;
                }
                // The run was only written in this round.
                if plan.job_runs.contains_key(&(service.clone(), *slot)) {
                    return false;
                }

                let job = JobSlot { app: app.clone(), service: service.clone(), slot: *slot };
                let pending = earlier.get(&job).copied().unwrap_or(PendingJob {
                    recorded_at: now,
                    deadline: running_time + REPLICATION_TIMEOUT,
                });
                self.pending_jobs.insert(job, pending);

                let is_replicated = self
                    .full_members(seen)
                    .all(|member| member.stamps.has_writes_until(pending.recorded_at));
                (is_replicated && !is_reconnecting) || running_time >= pending.deadline
            });
        }
    }

    fn known_reports(&self, now: Moment, seen: &Membership) -> KnownReports {
        let mut reports = KnownReports::new();
        for (node, watched) in &self.members {
            if let (Some((report, at)), Some(member)) = (&watched.report, seen.members.get(node)) {
                let (name, report) = (member.name.clone(), name_member(report, &member.name));
                let may_be_ahead = watched.stamps.may_be_ahead();
                reports
                    .insert(*node, KnownReport { name, report, age: now.since(*at), may_be_ahead });
            }
        }
        reports
    }

    fn read_apps(&mut self, records: &AppRecords, vault: &Vault, reports: &KnownReports) {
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

    /// What a step means for its member.
    fn action(&self, app: &str, step: &Step) -> Option<(NodeId, TaskAction)> {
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

    /// Lets the member that would take over each service get its image, so that it can do so at once.
    fn prefetch(
        &mut self,
        app: &str,
        views: &BTreeMap<String, AppView>,
        members: &MemberViews,
        link: &Arc<dyn MemberLink>,
    ) {
        let view = &views[app];
        let open = members.iter().filter(|(_, member)| {
            member.is_alive && !member.is_drained && member.has_docker && !member.is_full
        });
        let open: BTreeSet<NodeId> = open.map(|(node, _)| *node).collect();
        let (revision, nodes) = (view.target().clone(), nodes(view));
        let standbys: BTreeSet<NodeId> = self.known[app]
            .record
            .standbys
            .values()
            .flatten()
            .filter(|it| open.contains(it))
            .copied()
            .collect();
        let is_same = |last: &Prefetch| {
            (&last.revision, &last.members, &last.nodes, &last.standbys)
                == (&revision, &open, &nodes, &standbys)
        };
        if let Some(spec) = self.known[app].target_spec()
            && !self.prefetches.get(app).is_some_and(is_same)
        {
            let members = with_load(members, views.values().filter(|other| other.name != app));
            let spares = SpareImages::keep((&**spec, view), (&nodes, &standbys), &members, link);
            self.prefetches.insert(
                app.to_owned(),
                Prefetch { revision, members: open, nodes, standbys, spares },
            );
        }
    }
}

/// The owner of a volume and the slot of a worker must be in the document before their task starts.
fn drop_unrecorded_starts(
    plans: &mut BTreeMap<String, ServicePlan>,
    grants: &BTreeMap<NodeId, Grant>,
) {
    for plan in plans.values_mut() {
        plan.steps.retain(|step| match step {
            Step::Start { node, .. } => plan.volumes.is_empty() && !grants.contains_key(node),
            _ => true,
        });
    }
}

/// Sends each new report of a member.
async fn watch_member(link: Arc<dyn MemberLink>, node: NodeId, news: mpsc::Sender<News>) {
    let mut version = 0;
    loop {
        match timeout(WATCH_TIMEOUT, link.next_report(node, version)).await {
            // Version 0: the member does not know its own tasks yet.
            Ok(Ok(MemberReport { version: 0, .. })) | Err(_) => {}
            Ok(Ok(report)) => {
                version = report.version;
                if news.send(News::Report(node, Box::new(report))).await.is_err() {
                    return;
                }
            }
            Ok(Err(error)) => {
                tracing::debug!(%error, "a member does not say what it runs");
                sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

async fn pull_document(
    link: Arc<dyn MemberLink>,
    node: NodeId,
    stamp: Stamp,
    news: mpsc::Sender<News>,
) {
    match link.pull(node).await {
        Ok(()) => drop(news.send(News::Pulled(node, stamp)).await),
        Err(error) => {
            tracing::debug!(%error, "the document of a member cannot be pulled");
        }
    }
    sleep(PULL_INTERVAL).await;
}

async fn read_failure_log(
    link: Arc<dyn MemberLink>,
    app: String,
    task: String,
    node: NodeId,
    news: mpsc::Sender<News>,
) {
    let lines =
        timeout(ANSWER_TIMEOUT, link.last_lines(node, &task)).await.ok().and_then(Result::ok);
    if lines.is_none() {
        sleep(RETRY_INTERVAL).await;
    }
    // The term owns this future and the queue.
    let _ = news.send(News::FailureLog(app, lines)).await;
}

fn nodes(view: &AppView) -> BTreeMap<String, BTreeSet<NodeId>> {
    let mut nodes: BTreeMap<String, BTreeSet<NodeId>> = BTreeMap::new();
    for task in view.tasks.iter().filter(|task| task.is_alive() && task.traffic == Traffic::Open) {
        nodes.entry(task.service.clone()).or_default().insert(task.node);
    }
    nodes
}

/// True if the app may miss something that is away: a member was lost a moment ago, or one with its data is.
fn is_member_missing(app: &KnownApp, seen: &Membership) -> bool {
    seen.members.iter().any(|(node, member)| {
        // An agent that has just started sees the others as booting until it hears of them.
        matches!(member.status, Status::Failed | Status::Booting)
            && (member.status_for < LOSS_GRACE
                || app.record.volumes.values().any(|owner| owner == node))
    })
}

/// The longest time until the app must be planned again. Members report what changes, but not that time
/// passes.
fn interval(view: &AppView, plan: &ServicePlan) -> Duration {
    // Without a revision, the document lacks it or this version cannot read it.
    let is_changing = !plan.revision.is_empty()
        && (!plan.steps.is_empty()
            || !plan.job_runs.is_empty()
            || view.is_attempt()
            || !view.moves.is_empty()
            || view.tasks.iter().any(TaskView::is_ending));
    if is_changing { BUSY_INTERVAL } else { IDLE_INTERVAL }
}

/// The changes for data that is created, and for services whose members differ from those in the
/// document.
pub(crate) fn placed(
    app: &str,
    record: &AppRecord,
    volumes: &BTreeMap<String, NodeId>,
    nodes: &BTreeMap<String, BTreeSet<NodeId>>,
) -> Vec<DocumentChange> {
    let mut changes = Vec::new();
    for (key, node) in volumes {
        changes.extend(HistoryWriter { app, record }.set_owner(key, *node));
    }
    // The last known members stay while a service has no task: its requests wait there.
    for (service, nodes) in
        nodes.iter().filter(|(name, nodes)| record.nodes.get(*name) != Some(*nodes))
    {
        changes.push(set(app, &["nodes", service], json!(nodes)));
    }
    changes
}

/// The changes for services whose tasks run while none is ready.
fn changed_unready(
    record: &AppRecord,
    view: &AppView,
    mut may_recover: impl FnMut(&str) -> bool,
) -> Vec<DocumentChange> {
    let is_late = |task: &&TaskView| {
        matches!(task.state, TaskState::Unready { lasted, .. } if lasted >= UNREADY_TIME)
            && task.program == ProgramState::Running
    };
    let mut unready: BTreeSet<&String> =
        view.tasks.iter().filter(is_late).map(|it| &it.service).collect();
    for task in view.tasks.iter().filter(|task| task.is_serving()) {
        unready.remove(&task.service);
    }
    let over = record.unready.keys().filter(|it| !unready.contains(it) && may_recover(it));
    let new = unready.iter().filter(|service| !record.unready.contains_key(**service));
    over.map(|service| DocumentChange::Unset { path: app_path(&view.name, &["unready", service]) })
        .chain(new.map(|service| set(&view.name, &["unready", service], json!(true))))
        .collect()
}

/// The changes for the slots of services with `balance: hash`. Other services cost no such writes.
fn changed_slots(app: &KnownApp, view: &AppView) -> Vec<DocumentChange> {
    let Some(spec) = app.target_spec() else { return Vec::new() };
    let is_hashed = |name: &str| spec.services.get(name).is_some_and(|it| it.hash_key.is_some());
    let mut slots: BTreeMap<&str, BTreeSet<(u32, NodeId)>> = BTreeMap::new();
    for task in &view.tasks {
        if task.is_alive() && task.traffic == Traffic::Open && is_hashed(&task.service) {
            slots.entry(&task.service).or_default().insert((task.slot, task.node));
        }
    }
    let mut changes = Vec::new();
    for service in app.record.slots.keys().filter(|service| !is_hashed(service)) {
        changes.push(DocumentChange::Unset { path: app_path(&view.name, &["slots", service]) });
    }
    for (service, slots) in slots {
        if app.record.slots.get(service) != Some(&slots) {
            changes.push(set(&view.name, &["slots", service], json!(slots)));
        }
    }
    changes
}

pub(crate) fn accepted(app: &str, record: &AppRecord, revision: &Revision) -> Vec<DocumentChange> {
    let mut changes = vec![accept(app, record, revision)];
    let has_service = |name: &&String| {
        let service = owning_service(name);
        record.all_specs().any(|spec| spec.services.contains_key(service))
    };
    for (job, runs) in record.job_runs.iter().filter(|(job, _)| !has_service(job)) {
        if !runs.values().any(|run| run.state.is_active()) {
            changes.extend(
                ["recorded_runs", "job_triggers", "observed_jobs"]
                    .map(|field| unset(app, &[field, job])),
            );
        }
    }
    for attempt in record.failed.keys() {
        // Earlier failures of this revision are over.
        if !record.revisions.contains_key(attempt.revision()) || attempt.revision() == revision {
            changes.push(unset(app, &["failed", attempt]));
        }
    }
    changes
}

pub(crate) fn failed(app: &str, attempt: &Attempt, reason: &str) -> Vec<DocumentChange> {
    vec![set(app, &["failed", attempt], json!(reason))]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_that_flaps_causes_few_writes() {
        let record =
            AppRecord { unready: [("web".to_owned(), true)].into(), ..AppRecord::default() };
        let mut recoveries = Recoveries::default();
        let mut writes = |seconds: u64, attempt: &str| {
            let now = Moment::at(Duration::from_secs(seconds));
            let rollout = RolloutId {
                app: "shop".to_owned(),
                service: "web".to_owned(),
                attempt: attempt.into(),
            };
            let count =
                changed_unready(&record, &AppView::default(), |_| recoveries.allows(now, &rollout))
                    .len();
            recoveries.record(now, vec![rollout; count]);
            count
        };
        assert_eq!((0..7200).map(|second| writes(second, "a")).sum::<usize>(), 2 * RECOVERIES_MAX);
        assert_eq!(writes(7199, "b"), 1);
    }
}
