//! The coordinator plans all apps and orders the members to run them. One elected member does this
//! for the cluster.
//!
//! No plan is remembered. If the coordinator dies, its successor continues from the tasks that are
//! running. A planning round waits only for the document and for members to accept their orders.
//! Work that needs a runtime, such as reading a log or fetching an image, runs in the background
//! and is cancelled with the [`Term`].
//!
//! A coordinator may have missed writes. Stamps keep it from acting on an outdated document: see
//! [`raptor_planner::services::trust`].
//!
//! The coordinator records in the document where tasks and data are, which revision is good, and
//! which deploy attempt has failed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use raptor_api::request::PerformActions;
use raptor_api::{AgentError, WriteRequest};
use raptor_model::snapshot::VolumeProtectionStatus;
use raptor_model::timeouts::MEMBER_RESPONSE_TIMEOUT;
use raptor_model::{
    AppName, AppRecords, ClusterId, HookEvent, NodeId, Purpose, ServiceName, Status,
};
use raptor_planner::services::host_directories::assess_shared_paths;
use raptor_planner::services::member_report::{MemberReport, TaskAction};
use raptor_planner::services::plan::MemberViews;
use raptor_planner::services::plan::round::{
    Round, RoundInput, StepDispatch, plan_round, plan_spares,
};
use raptor_planner::services::status::{AppReport, AppReports};
use raptor_planner::services::trust::{ReportTrust, RoundScope, StampHistory};
use raptor_planner::services::{AppView, ServicePlan, Step};
use raptor_planner::workers::Grant;
use raptor_store::secrets::Vault;
use raptor_sys::clock::{Clock, wall_clock};
use serde_json::json;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use crate::cluster::controller_driver::{Backoff, Controller, ReconcileResult, Requeue};
use crate::cluster::view::{ClusterView, ViewReader, send_if_changed};
use crate::hooks::HookQueue;
use crate::scheduler::app_status::{KnownReports, apps_with_tasks, removed_app_report};
use crate::scheduler::data_records::reported_data_changes;
use crate::scheduler::decisions::{
    Decisions, JournalEvent, RolloutId, acceptance_changes, hash_slot_changes, placement_changes,
    serving_nodes, unready_mark_changes,
};
use crate::scheduler::handle::SchedulerHandle;
use crate::scheduler::member_link::MemberLink;
use crate::scheduler::member_trouble::{
    add_full_disk_notes, engine_warnings, firewall_warning, gateway_problem,
    note_unreachable_members, plugin_warnings, privilege_warnings, process_runtime_problem,
    security_warnings,
};
use crate::scheduler::membership::{ClusterMember, Membership};
use crate::scheduler::replication_records::{
    assess_copies, leftover_check_changes, standby_changes,
};
use crate::scheduler::term::{DeployFailure, RETRY_INTERVAL, Term, read_failure_log};
use crate::scheduler::watches::{MemberEvent, OrderRequest};
use crate::scheduler::{jobs, worker_reports};

/// The longest time between two planning rounds while something is changing.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
/// The longest time between two planning rounds while nothing is changing.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

/// The coordinator rests after a round for this many times the time that planning took, up to
/// [`COOLDOWN_MAX`]. Otherwise a stream of reports could leave the event loop no time to respond to
/// probes.
const COOLDOWN_FACTOR: u32 = 3;
const COOLDOWN_MAX: Duration = Duration::from_millis(500);

/// How long a planning round waits for a worker to confirm its orders. Workers are untrusted, and a
/// slow response would delay all apps.
const WORKER_WAIT: Duration = Duration::from_millis(500);

/// How long planning may wait for a member before the reported state of the apps counts as
/// outdated.
const REPORT_AGE_MAX: Duration = Duration::from_secs(5);

/// Schedules the tasks of all apps. Every agent runs a coordinator, but only the elected one is
/// active.
pub(crate) struct Coordinator {
    pub(crate) me: NodeId,
    pub(crate) cluster: ClusterId,
    pub(crate) link: Arc<dyn MemberLink>,
    pub(crate) scheduler: SchedulerHandle,
    pub(crate) view: ViewReader,
    pub(crate) clock: Clock,
    pub(crate) hooks: HookQueue,
    pub(crate) vault: Arc<Vault>,
    /// The state of the current term, or `None` unless this member is elected.
    pub(crate) term: Option<Term>,
}

/// The part of the cluster view whose changes trigger a planning round.
#[derive(PartialEq)]
pub(crate) struct CoordinatorInput {
    apps: Arc<AppRecords>,
    stamps: StampHistory,
    membership_version: u64,
}

enum WriteOutcome {
    Stored,
    /// The document has changed since the round began, so its plans may be wrong.
    Outdated,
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
        self.scheduler.deploy_arrivals.record_new_attempts(&input.apps);
        if input.apps.is_empty() && !self.scheduler.has_had_apps() {
            return Ok(Requeue::OnChange);
        }
        self.scheduler.has_had_apps.store(true, Ordering::Relaxed);

        // An agent that is stopping is not elected.
        let seen = self.link.membership().await.unwrap_or_default();
        let is_elected = seen.coordinator == Some(self.me);
        // A new coordinator must ask even without apps, because the tasks of the last app may still
        // run.
        let is_new = self.scheduler.reports.borrow().is_none();
        let has_work = is_new
            || !input.apps.is_empty()
            || self.term.as_ref().is_some_and(|term| term.watches.has_tasks());

        if !is_elected || !has_work {
            self.term = None;
            // A dry run must not rely on a view of the members that is no longer updated.
            self.scheduler.views.send_replace(Arc::default());
            self.scheduler.reports.send_replace(is_elected.then(Arc::default));
            let coordinator = seen.coordinator.and_then(|node| seen.members.get(&node));
            let interval = match coordinator.map(|member| member.status) {
                Some(Status::Alive) => IDLE_INTERVAL,
                // A suspected coordinator loses its role after a while, without a change of the
                // view.
                Some(_) => RETRY_INTERVAL,
                None => BUSY_INTERVAL,
            };
            return Ok(Requeue::After(interval));
        }

        let mut term =
            self.term.take().unwrap_or_else(|| Term::new(self.clock, Arc::clone(&self.link)));
        term.watches.set_stamps(&input.stamps);
        let result = self.round(&mut term, &seen, &input.apps).await;
        self.term = Some(term);
        result.map(Requeue::After).context("cannot record the state of the apps")
    }

    async fn next_event(&mut self) {
        match &mut self.term {
            Some(term) => term.receive_events().await,
            None => std::future::pending().await,
        }
    }

    fn cooldown(&self) -> Duration {
        let planning_time = self.term.as_ref().map_or(Duration::ZERO, |term| term.planning_time);
        (planning_time * COOLDOWN_FACTOR).min(COOLDOWN_MAX)
    }
}

impl Coordinator {
    /// Plans all apps, and sends the orders that are due. Returns the longest time to wait until
    /// the next round.
    ///
    /// # Errors
    ///
    /// Fails if the decisions cannot be written. The orders that need no write have been sent even
    /// then.
    async fn round(
        &self,
        term: &mut Term,
        seen: &Membership,
        records: &AppRecords,
    ) -> Result<Duration, AgentError> {
        let now = self.clock.now();
        let scope = term.begin_round(now, seen, records);
        if scope == RoundScope::Nothing {
            self.report_wait(term, seen);
            return Ok(BUSY_INTERVAL);
        }

        let mut reports = term.watches.known_reports(now, seen);
        let grants = Arc::clone(&self.view.document().grants);
        for (node, known) in reports
            .iter_mut()
            .filter(|(node, _)| !seen.members[*node].role.may(Purpose::ReportTasksAndData))
        {
            let grant = grants.get(node).cloned().unwrap_or_default();
            self.check_worker(term, *node, &grant, records, &mut known.report);
        }
        term.update_apps(records, &self.vault, &reports);
        let (views, mut members) =
            term.planner_views(now, seen, &reports, &self.scheduler.deploy_arrivals);
        if scope == RoundScope::Spares {
            self.report_wait(term, seen);
            self.start_spare_replicas(term, seen, &views, &members).await?;
            return Ok(BUSY_INTERVAL);
        }
        term.waiting_since = None;
        term.progress.observe(now, &views);

        let Round { plans, orders, is_changing } = plan_round(&RoundInput {
            views: &views,
            members: &members,
            conditions: term.plan_conditions(self.me, now, seen, &reports),
            reschedule_limit: term.start_rate_limit_input(now, seen),
            starts_in_flight: term.watches.starts_in_flight(),
        });

        let mut decisions = Decisions::default();
        let is_in_doubt =
            |member: &ClusterMember| member.status == Status::Suspect && !member.is_suspect;
        let is_unsettled = seen.members.values().any(is_in_doubt)
            || term.watches.members.values().any(|member| member.tracker.is_catching_up(now));
        let wait = if is_unsettled || is_changing { BUSY_INTERVAL } else { IDLE_INTERVAL };
        for (name, plan) in &plans {
            let record = &term.known[name].record;
            let view = &views[name];
            let standbys = standby_changes(record, view, &members, seen, &reports);
            decisions.add(format!("choose the standbys of {name}"), standbys);
            let checks = leftover_check_changes(name, record, &reports);
            decisions.add(format!("former owners have checked their volumes of {name}"), checks);
            if !plan.steps.is_empty() || term.failures.contains_key(name) {
                term.busy_at.insert(name.clone(), now);
            }
            term.progress.note_pace(now, view, plan.pace);
            self.decide(term, view, plan, &reports, &mut decisions);
        }

        // Dry runs and forecasts simulate the members, whose reports are then always current.
        for member in members.values_mut().filter(|member| member.is_alive) {
            member.trust = ReportTrust::Current;
        }
        // The views must come first, because a current report tells `last_plan_input` that they are
        // current too.
        let planned = Arc::new((views, members));
        self.scheduler.views.send_replace(Arc::clone(&planned));
        self.report(term, seen, &plans, &reports);
        term.planning_time = self.clock.now().since(now);

        let written = self.write(term, decisions).await;
        if matches!(written, Ok(WriteOutcome::Outdated)) {
            return Ok(BUSY_INTERVAL);
        }

        let due = term.due_orders(now, seen, orders, written.is_ok());
        self.order(term, seen, &due).await;

        let (views, members) = planned.as_ref();
        for (name, _) in plans.iter().filter(|(_, plan)| plan.is_complete) {
            term.prefetch_spare_images(name, views, members, &self.link);
        }
        written.map(|_| wait)
    }

    /// Starts spare replicas of services while full planning still waits for the report of a
    /// suspected member. See [`RoundScope::Spares`].
    async fn start_spare_replicas(
        &self,
        term: &mut Term,
        seen: &Membership,
        views: &BTreeMap<AppName, AppView>,
        members: &MemberViews,
    ) -> Result<WriteOutcome, AgentError> {
        let mut decisions = Decisions::default();
        for (app, view) in views {
            let services = view.services_with_spares();
            let mut nodes = serving_nodes(view);
            nodes.retain(|service, _| services.contains(service));
            let changes = placement_changes(app, &term.known[app].record, &BTreeMap::new(), &nodes);
            decisions.add(format!("place {app}"), changes);
        }

        let orders =
            plan_spares(views, members, &term.start_rate_limit_input(self.clock.now(), seen));
        self.order(term, seen, &orders).await;
        self.write(term, decisions).await
    }

    /// Removes the tasks that the worker `node` may not run from its `report`, and orders it to
    /// stop them.
    fn check_worker(
        &self,
        term: &mut Term,
        node: NodeId,
        grant: &Grant,
        records: &AppRecords,
        report: &mut MemberReport,
    ) {
        let Some(member) = term.watches.members.get_mut(&node) else { return };
        let strays =
            member.tasks.remove_strays_from_report(self.cluster, node, grant, records, report);

        // No round waits for this order, because a worker could respond slowly on purpose.
        if !strays.is_empty()
            && !member.tracker.may_be_ahead(self.clock.now())
            && member.stray_stop.as_ref().is_none_or(AbortHandle::is_finished)
        {
            let actions = strays.into_iter().map(|task| TaskAction::Stop { task }).collect();
            let request = PerformActions {
                actions,
                stamps: member.tracker.covered_stamps(&term.watches.stamps),
            };
            let link = Arc::clone(&self.link);
            let order = async move {
                drop(timeout(MEMBER_RESPONSE_TIMEOUT, link.order(node, request)).await);
            };
            member.stray_stop = Some(term.futures.spawn(order.boxed()));
        }
    }

    /// Adds the document changes that follow from `plan` to `decisions`: where tasks and data are,
    /// and whether the deploy attempt has succeeded or failed.
    fn decide(
        &self,
        term: &mut Term,
        view: &AppView,
        plan: &ServicePlan,
        reports: &KnownReports,
        decisions: &mut Decisions,
    ) {
        let app = &view.name;
        let known = &term.known[app];
        let mut changes =
            placement_changes(app, &known.record, &plan.volumes, &serving_nodes(view));
        changes.extend(hash_slot_changes(known, view));
        let may_recover = |service: &ServiceName| {
            let rollout = RolloutId {
                app: app.clone(),
                service: service.to_owned(),
                attempt: known.record.intent.desired.clone(),
            };
            let is_allowed = term.recoveries.allows(self.clock.now(), &rollout);
            if is_allowed {
                decisions.recovered.push(rollout);
            }
            is_allowed
        };
        changes.extend(unready_mark_changes(&known.record, view, may_recover));
        changes.extend(reported_data_changes(app, known, reports));
        let grants = Arc::clone(&self.view.document().grants);
        changes.extend(worker_reports::worker_slot_changes(
            app,
            &known.record,
            &plan.steps,
            &grants,
            reports,
        ));
        decisions.add(format!("place {app}"), changes);
        decisions.add(
            format!("jobs of {app}"),
            jobs::job_record_changes(known, view, plan, self.me, wall_clock()),
        );
        for (service, outcome) in &plan.ended_moves {
            decisions.end_move(app, service, outcome);
        }

        for step in &plan.steps {
            tracing::info!(app = app.as_str(), ?step, "app: step");
            match step {
                Step::Accept { revision } => {
                    term.failure_logs.remove(app);
                    let changes = acceptance_changes(app, &term.known[app].record, revision);
                    decisions.add(format!("{app} {revision} is ready"), changes);
                    decisions
                        .hooks
                        .push((HookEvent::Deployed, json!({"app": app, "revision": revision})));
                }
                Step::Fail { attempt, task, failure } => {
                    // Without a task there is no log to wait for.
                    let lines = if task.is_none() { Some(Vec::new()) } else { None };
                    let failure =
                        DeployFailure { attempt: attempt.clone(), cause: failure.clone(), lines };
                    term.failures.insert(app.clone(), failure);
                    if let Some((task, node)) = task.clone() {
                        let link = Arc::clone(&self.link);
                        let events = term.events.clone();
                        term.futures
                            .spawn(read_failure_log(link, app.clone(), task, node, events).boxed());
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

        // A failure is recorded only once the task's log has been read.
        if term.failures.get(app).is_some_and(|failure| failure.lines.is_some())
            && let Some(DeployFailure { attempt, cause, lines }) = term.failures.remove(app)
        {
            term.failure_logs.insert(app.clone(), lines.unwrap_or_default());
            decisions.add_failure(view, &attempt, &cause);
            let details = json!({"app": app, "revision": attempt, "reason": cause.to_string()});
            decisions.hooks.push((HookEvent::DeployFailed, details));
        }
    }

    /// Publishes the state of all apps for the API, and runs the hooks for copies that have become
    /// late.
    fn report(
        &self,
        term: &Term,
        seen: &Membership,
        plans: &BTreeMap<AppName, ServicePlan>,
        members: &KnownReports,
    ) {
        let mut reports: BTreeMap<AppName, AppReport> = BTreeMap::new();
        for app in apps_with_tasks(members).into_iter().filter(|app| !plans.contains_key(*app)) {
            reports.insert(app.to_owned(), removed_app_report(app, members));
        }

        let member_problems = term.watches.problems(self.clock.now(), seen);
        for (name, plan) in plans {
            let log = term.failure_logs.get(name).cloned().unwrap_or_default();
            let spares = term
                .prefetches
                .get(name)
                .into_iter()
                .flat_map(|prefetch| prefetch.spares.warnings());
            let gateways = members.values().filter_map(gateway_problem);
            let report = term.known[name].report(name, plan, members, wall_clock());
            let record = &term.known[name].record;
            let (volumes, mut problems) = assess_copies(
                name,
                record,
                seen,
                members,
                &term.watches.silent_since,
                wall_clock(),
            );
            let all = term.known.iter().map(|(app, known)| (app, &*known.record));
            problems.extend(assess_shared_paths(name, record, &all));
            self.queue_late_copy_hooks(name, &volumes);

            let mut report = AppReport { log, volumes, ..report };
            report.problems.extend(
                members.values().filter_map(|member| process_runtime_problem(name, member)),
            );
            report.problems.extend(problems);
            report.problems.extend(member_problems.iter().cloned().chain(gateways).chain(spares));
            report.problems.extend(members.values().flat_map(security_warnings));
            if let Some(app) = term.known[name].target_spec() {
                report
                    .problems
                    .extend(members.values().flat_map(|member| privilege_warnings(app, member)));
                report
                    .problems
                    .extend(members.values().filter_map(|member| firewall_warning(app, member)));
                report.problems.extend(plugin_warnings(app, record, members));
                report.problems.extend(engine_warnings(app, seen, members));
            }
            add_full_disk_notes(&mut report, plan, seen);
            note_unreachable_members(&mut report, record, seen, members);
            reports.insert(name.clone(), report);
        }

        let reports = AppReports { by_app: reports, ..AppReports::default() };
        send_if_changed(&self.scheduler.reports, &Some(Arc::new(reports)));
    }

    /// Adds the reasons why planning waits to the last reports, and marks those as outdated after a
    /// while.
    fn report_wait(&self, term: &mut Term, seen: &Membership) {
        let now = self.clock.now();
        let waiting_since = *term.waiting_since.get_or_insert(now);
        let is_outdated = now.since(waiting_since) >= REPORT_AGE_MAX;
        let wait_problems = term.watches.problems(now, seen);

        self.scheduler.reports.send_if_modified(|reports| {
            let Some(reports) = reports else { return false };
            if reports.is_outdated == is_outdated && reports.wait_problems == wait_problems {
                return false;
            }

            let reports = Arc::make_mut(reports);
            reports.is_outdated = is_outdated;
            reports.wait_problems = wait_problems;
            true
        });
    }

    /// Queues the [`HookEvent::CopyLate`] hooks for each volume whose replication is late now, but
    /// was not late in the previous report.
    fn queue_late_copy_hooks(&self, app: &AppName, volumes: &[VolumeProtectionStatus]) {
        let last = self.scheduler.reports.borrow();
        let last = last.as_ref().and_then(|reports| reports.by_app.get(app));
        for VolumeProtectionStatus { volume, copied_at, .. } in
            volumes.iter().filter(|status| status.is_late)
        {
            let was_late = last.is_some_and(|last| {
                last.volumes.iter().any(|status| status.volume == *volume && status.is_late)
            });
            if !was_late {
                let details = json!({"app": app, "volume": volume, "copied_at": copied_at});
                self.hooks.enqueue(HookEvent::CopyLate, details);
            }
        }
    }

    /// Writes `decisions` to the document unless that has changed since the round began. After a
    /// successful write, records the decisions' journal events and runs their hooks.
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
        let Some(stamp) =
            self.link.write_if_current(request, term.watches.stamps.current()).await?
        else {
            return Ok(WriteOutcome::Outdated);
        };
        // This write may reach a member before the orders of the same round.
        term.watches.stamps.push(stamp);
        term.recoveries.record(self.clock.now(), recovered);

        for JournalEvent { kind, app, text, error } in events {
            self.link.record(kind, &app, text, error);
        }
        for (event, details) in hooks {
            self.hooks.enqueue(event, details);
        }
        Ok(WriteOutcome::Stored)
    }

    /// Sends each member its orders in one request. A member that does not respond gets them again
    /// in the next round.
    async fn order(&self, term: &mut Term, seen: &Membership, orders: &[StepDispatch]) {
        term.note_starts(self.clock.now(), orders);

        let mut by_member: BTreeMap<NodeId, Vec<TaskAction>> = BTreeMap::new();
        for (node, action) in
            orders.iter().filter_map(|order| term.order_for_step(&order.app, &order.step))
        {
            by_member.entry(node).or_default().push(action);
        }

        let requested_at = self.clock.now();
        let mut deliveries = Vec::new();
        for (node, actions) in by_member {
            let Some(member) = term.watches.members.get(&node) else { continue };
            if member.has_late_order() {
                continue;
            }

            let order = PerformActions {
                actions,
                stamps: member.tracker.covered_stamps(&term.watches.stamps),
            };
            let may_delay = seen
                .members
                .get(&node)
                .is_none_or(|member| member.role.may(Purpose::DelayDecisions));
            deliveries.push(async move { (node, self.deliver(node, order, may_delay).await) });
        }

        for (node, delivery) in join_all(deliveries).await {
            match delivery {
                OrderDeliveryResult::Confirmed(report) => {
                    term.watches.apply(node, MemberEvent::Report { report, requested_at });
                }
                OrderDeliveryResult::Failed => {}
                OrderDeliveryResult::Late(request) => {
                    term.watches.follow_late_order(node, orders, request, requested_at);
                }
            }
        }
    }

    async fn deliver(
        &self,
        node: NodeId,
        order: PerformActions,
        may_delay: bool,
    ) -> OrderDeliveryResult {
        let mut request = send_order(Arc::clone(&self.link), node, order).boxed();
        tokio::select! {
            biased;
            report = &mut request => report.map_or(OrderDeliveryResult::Failed, OrderDeliveryResult::Confirmed),
            () = sleep(WORKER_WAIT), if !may_delay => OrderDeliveryResult::Late(request),
        }
    }
}

/// The result of sending orders to one member.
enum OrderDeliveryResult {
    /// The member has responded with a report that shows the effect of the orders.
    Confirmed(Box<MemberReport>),
    Failed,
    /// A worker has not responded within [`WORKER_WAIT`]. The caller must keep polling this
    /// request.
    Late(OrderRequest),
}

async fn send_order(
    link: Arc<dyn MemberLink>,
    node: NodeId,
    order: PerformActions,
) -> Option<Box<MemberReport>> {
    match timeout(MEMBER_RESPONSE_TIMEOUT, link.order(node, order)).await {
        Ok(Ok(report)) => Some(Box::new(report)),
        Ok(Err(error)) => {
            tracing::warn!(%error, "a member is not accepting orders");
            None
        }
        Err(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::{AppObservations, AppRecord, Moment};

    use super::*;
    use crate::scheduler::decisions::RECOVERIES_MAX;
    use crate::scheduler::decisions::RecoveryRateLimiter;

    #[test]
    fn task_that_flaps_causes_few_writes() {
        let record = AppRecord {
            observed: AppObservations {
                unready: [("web".into(), true)].into(),
                ..AppObservations::default()
            },
            ..AppRecord::default()
        };
        let mut recoveries = RecoveryRateLimiter::default();
        let mut writes = |seconds: u64, attempt: &str| {
            let now = Moment::at(Duration::from_secs(seconds));
            let rollout =
                RolloutId { app: "shop".into(), service: "web".into(), attempt: attempt.into() };
            let count = unready_mark_changes(&record, &AppView::default(), |_| {
                recoveries.allows(now, &rollout)
            })
            .len();
            recoveries.record(now, vec![rollout; count]);
            count
        };
        assert_eq!((0..7200).map(|second| writes(second, "a")).sum::<usize>(), 2 * RECOVERIES_MAX);
        assert_eq!(writes(7199, "b"), 1);
    }
}
