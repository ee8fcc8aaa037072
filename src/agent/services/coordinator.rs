//! Plans all apps and orders the members to run them. One living member does this for the cluster.
//!
//! Nothing of a plan is remembered. If the coordinator dies, the next one continues from the tasks that run.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use raptor_api::{AppReport, MemberReport, PrefetchImage};
use raptor_model::service::Runtime;
use raptor_model::{AppRecords, Moment, NodeId, Revision, Role, ServiceSpec, Status, TaskId};
use raptor_planner::machines::SeenMember;
use raptor_planner::machines::fleet::assign::choose;
use raptor_planner::services::plan::{MemberView, MemberViews, plan_all, successor, with_load};
use raptor_planner::services::{AppView, ServicePlan, TaskView};
use raptor_sys::clock::Clock;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::AgentContext;
use crate::controller::FleetObservation;
use crate::handle::Command;
use crate::secrets::Vault;
use crate::services::AppsHandle;
use crate::services::app::KnownApp;
use crate::services::app_report::{KnownReport, KnownReports, apps_with_tasks, removed_app};
use crate::services::hooks::AppHooks;
use crate::services::member_link::{MemberLink, Serials, watch_member};

/// What the coordinator is chosen for.
const SUBJECT: &str = "apps";

/// Time between two rounds: while something changes, and otherwise.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

/// How long to wait for the first report of a member that answers others.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// After a member was lost, no deploy is called failed for this long: what it needs may be away.
const DISTURBANCE: Duration = Duration::from_secs(60);

/// Limit of reports that wait.
const REPORTS: usize = 256;

/// The member that plans, among those that answer. One whose agent has just started does not know enough yet.
pub(crate) fn coordinator(seen: &FleetObservation) -> Option<NodeId> {
    let may_plan = |(_, member): &(&NodeId, &SeenMember)| {
        member.status == Status::Alive && member.role == Role::Full
    };
    let able = || seen.members.iter().filter(may_plan).map(|(node, _)| *node);
    let settled = able().filter(|node| !seen.started_now.contains(node));
    choose(SUBJECT, settled).or_else(|| choose(SUBJECT, able()))
}

/// The last word of a member.
struct MemberState {
    report: Option<(MemberReport, Moment)>,
    /// Since when it answers the other members.
    since: Moment,
    /// Waits for its next report; none for this member itself.
    watch: Option<JoinHandle<()>>,
}

impl Drop for MemberState {
    fn drop(&mut self) {
        if let Some(watch) = &self.watch {
            watch.abort();
        }
    }
}

/// The coordinator's end of each agent. It sleeps unless this member is chosen.
pub(super) struct Coordinator {
    pub(super) me: NodeId,
    pub(super) services: AgentContext,
    pub(super) apps: AppsHandle,
    pub(super) hooks: AppHooks,
    pub(super) vault: Arc<Vault>,
    pub(super) clock: Clock,
}

/// What it knows between two rounds.
struct Round {
    members: BTreeMap<NodeId, MemberState>,
    known: BTreeMap<String, KnownApp>,
    /// The last lines of the task because of which an app's last attempt failed.
    failure_logs: BTreeMap<String, Vec<String>>,
    reports: mpsc::Sender<(NodeId, MemberReport)>,
    /// The highest serial of each slot, by app, service and slot: no id is used twice.
    serials: Serials,
    /// The revision and the members for which each app's images were fetched beforehand.
    prefetched: BTreeMap<String, (Revision, BTreeSet<NodeId>)>,
}

impl Coordinator {
    pub(super) async fn run(self) {
        let (reports, mut reported) = mpsc::channel(REPORTS);
        let mut records = self.apps.records.subscribe();
        let mut own = self.apps.own.subscribe();
        let mut round: Option<Round> = None;
        loop {
            let wanted = records.borrow_and_update().clone();
            own.borrow_and_update();
            if round.is_none() && wanted.as_ref().is_none_or(|wanted| wanted.is_empty()) {
                // Most clusters have no apps.
                if records.changed().await.is_err() {
                    return;
                }
                continue;
            }
            let seen = self.services.handle().ask(Command::Fleet).await.ok();
            let is_chosen = seen
                .as_ref()
                .is_some_and(|seen| seen.is_settled && coordinator(seen) == Some(self.me));
            let wait = match (seen, wanted) {
                (Some(seen), Some(wanted)) if is_chosen && has_work(&wanted, round.as_ref()) => {
                    let round = round.get_or_insert_with(|| Round {
                        members: BTreeMap::new(),
                        known: BTreeMap::new(),
                        failure_logs: BTreeMap::new(),
                        reports: reports.clone(),
                        serials: Serials::new(),
                        prefetched: BTreeMap::new(),
                    });
                    self.round(round, &seen, &wanted).await
                }
                (seen, _) => {
                    round = None;
                    // A dry run must not go by members that have changed since.
                    self.apps.views.send_replace(Arc::default());
                    self.apps.reports.send_replace(is_chosen.then(Arc::default));
                    let is_settled = seen.is_some_and(|seen| seen.is_settled);
                    if is_settled { IDLE_INTERVAL } else { BUSY_INTERVAL }
                }
            };
            tokio::select! {
                changed = records.changed() => {
                    if changed.is_err() {
                        return;
                    }
                }
                _ = own.changed() => {}
                () = self.apps.changed.notified() => {}
                Some((node, report)) = reported.recv() => self.note(round.as_mut(), node, report),
                () = sleep(wait) => {}
            }
            while let Ok((node, report)) = reported.try_recv() {
                self.note(round.as_mut(), node, report);
            }
        }
    }

    fn note(&self, round: Option<&mut Round>, node: NodeId, report: MemberReport) {
        let member = round.and_then(|round| round.members.get_mut(&node));
        let Some(member) = member else { return };
        let is_newer = |(known, _): &(MemberReport, Moment)| known.version <= report.version;
        if member.report.as_ref().is_none_or(is_newer) {
            member.report = Some((report, self.clock.now()));
        }
    }

    /// Looks, plans, and gives the orders that are due. Returns the longest time until the next round.
    async fn round(
        &self,
        round: &mut Round,
        seen: &FleetObservation,
        records: &Arc<AppRecords>,
    ) -> Duration {
        let now = self.clock.now();
        self.watch_members(now, round, seen);
        let is_missing =
            |it: &MemberState| it.report.is_none() && now.since(it.since) < FIRST_REPORT_TIMEOUT;
        if round.members.values().any(is_missing) {
            return BUSY_INTERVAL;
        }
        let reports = known_reports(now, round, seen);
        let members = member_views(&reports, seen);
        self.read_apps(round, records);
        let removed = apps_with_tasks(&reports).into_iter();
        let removed = removed.filter(|app| !records.contains_key(*app));
        let mut results: BTreeMap<String, AppReport> =
            removed.map(|app| (app.to_owned(), removed_app(app, &reports))).collect();
        let view = |(name, app): (&String, &KnownApp)| {
            (name.clone(), app.view(name, &reports, is_member_missing(app, seen)))
        };
        let views: BTreeMap<String, AppView> = round.known.iter().map(view).collect();
        let plans = plan_all(&views, &members);
        let mut wait = IDLE_INTERVAL;
        for (name, plan) in &plans {
            wait = wait.min(interval(&views[name], plan));
            let mut report = round.known[name].report(name, plan, &reports);
            report.log = round.failure_logs.get(name).cloned().unwrap_or_default();
            for step in &plan.steps {
                tracing::info!(app = name, ?step, "app: step");
            }
            results.insert(name.clone(), report);
        }
        self.apps.reports.send_if_modified(|known| {
            let is_new = known.as_deref() != Some(&results);
            if is_new {
                *known = Some(Arc::new(results));
            }
            is_new
        });
        let link = MemberLink { me: self.me, services: &self.services, apps: &self.apps };
        // Where data is must be known before a task creates it.
        let logs = link.record(&round.known, &views, &plans, &reports, &self.hooks).await;
        round.failure_logs.extend(logs);
        remember_serials(&mut round.serials, &views);
        let answers = link.perform(&round.known, &round.serials, &plans).await;
        for (node, report) in answers {
            self.note(Some(round), node, report);
        }
        self.fetch_beforehand(round, &views, &plans, &members);
        self.apps.views.send_replace(Arc::new((views, members)));
        wait
    }

    /// Lets the member that would take over a service get its image, once for each revision and set of
    /// members.
    fn fetch_beforehand(
        &self,
        round: &mut Round,
        views: &BTreeMap<String, AppView>,
        plans: &BTreeMap<String, ServicePlan>,
        members: &MemberViews,
    ) {
        let open = members.iter().filter(|(_, member)| member.is_alive && !member.is_drained);
        let open: BTreeSet<NodeId> = open.map(|(node, _)| *node).collect();
        for (name, view) in views.iter().filter(|(name, _)| plans[*name].is_complete) {
            let state = (view.target().clone(), open.clone());
            if round.prefetched.get(name) == Some(&state) {
                continue;
            }
            round.prefetched.insert(name.clone(), state);
            let members = with_load(members, views.values().filter(|other| other.name != *name));
            for (node, image) in successor_images(&round.known[name], view, &members) {
                tokio::spawn(prefetch(self.services.clone(), self.me, node, image));
            }
        }
    }

    /// Keeps a watch on each member that answers, and forgets the others.
    fn watch_members(&self, now: Moment, round: &mut Round, seen: &FleetObservation) {
        round.members.retain(|node, _| seen.members.get(node).is_some_and(is_there));
        for (node, member) in &seen.members {
            if !is_there(member) || round.members.contains_key(node) {
                continue;
            }
            let watch = (*node != self.me).then(|| {
                let (services, reports) = (self.services.clone(), round.reports.clone());
                tokio::spawn(watch_member(services, *node, reports))
            });
            round.members.insert(*node, MemberState { report: None, since: now, watch });
        }
        if let Some(own) = round.members.get_mut(&self.me) {
            let report = self.apps.own.borrow().report(now);
            // The worker has not looked yet.
            own.report = Some((report, now)).filter(|(report, _)| report.version > 0);
        }
    }

    fn read_apps(&self, round: &mut Round, records: &AppRecords) {
        let vault = Arc::clone(&self.vault);
        let secret_version = move |name: &str| vault.version(name).unwrap_or_default();
        let earlier = std::mem::take(&mut round.known);
        let read = |(name, app): (&String, _)| {
            (name.clone(), KnownApp::read(app, &secret_version, earlier.get(name)))
        };
        round.known = records.iter().map(read).collect();
        round.failure_logs.retain(|name, _| records.contains_key(name));
    }
}

/// The image of each service, for the member that would run it next.
fn successor_images(
    app: &KnownApp,
    view: &AppView,
    members: &MemberViews,
) -> Vec<(NodeId, String)> {
    let services = app.target_spec().into_iter().flat_map(|spec| &spec.services);
    let image = |(name, service): (&String, &ServiceSpec)| match &service.runtime {
        Runtime::Docker { image, .. } => Some((successor(view, members, name)?, image.clone())),
        Runtime::Process => None,
    };
    services.filter_map(image).collect()
}

/// Lets a member get an image, so that it can take over at once. If it fails, the member gets it when needed.
async fn prefetch(services: AgentContext, me: NodeId, node: NodeId, image: String) {
    let done = if node == me {
        services.images().prefetch(&image).await
    } else {
        services.call(node, &PrefetchImage { image: image.clone() }).await
    };
    if let Err(error) = done {
        tracing::debug!(%error, image, "an image is not fetched beforehand");
    }
}

fn remember_serials(serials: &mut Serials, views: &BTreeMap<String, AppView>) {
    serials.retain(|(app, ..), _| views.contains_key(app));
    for task in views.values().flat_map(|view| &view.tasks) {
        let Ok(id) = task.id.parse::<TaskId>() else { continue };
        let slot = (id.app().to_owned(), id.service().to_owned(), id.slot());
        let last = serials.entry(slot).or_default();
        *last = id.serial().max(*last);
    }
}

/// Whether there are apps, or tasks of removed ones.
fn has_work(records: &AppRecords, round: Option<&Round>) -> bool {
    let reports = round.into_iter().flat_map(|round| round.members.values());
    let mut reports = reports.filter_map(|member| member.report.as_ref());
    !records.is_empty() || reports.any(|(report, _)| !report.tasks.is_empty())
}

fn is_there(member: &SeenMember) -> bool {
    matches!(member.status, Status::Alive | Status::Suspect)
}

fn known_reports(now: Moment, round: &Round, seen: &FleetObservation) -> KnownReports {
    let known = |(node, state): (&NodeId, &MemberState)| {
        let (report, at) = state.report.as_ref()?;
        let name = seen.members.get(node)?.name.clone();
        Some((*node, KnownReport { name, report: report.clone(), age: now.since(*at) }))
    };
    round.members.iter().filter_map(known).collect()
}

/// The members before any has said what it runs. They may have Docker.
pub(super) fn possible_members(seen: &FleetObservation) -> MemberViews {
    let mut members = member_views(&KnownReports::new(), seen);
    for (node, member) in &mut members {
        member.is_alive = seen.members.get(node).is_some_and(is_there);
        member.has_docker = true;
    }
    members
}

/// All members as places for tasks. The planner adds their load.
fn member_views(reports: &KnownReports, seen: &FleetObservation) -> MemberViews {
    let view = |(node, member): (&NodeId, &SeenMember)| {
        let report = reports.get(node).map(|known| &known.report);
        let view = MemberView {
            name: member.name.clone(),
            labels: member.labels.clone(),
            is_alive: is_there(member) && report.is_some(),
            is_drained: seen.drained.contains(node),
            has_docker: report.is_some_and(|report| report.has_docker),
            architecture: report.map(|it| it.architecture.clone()).unwrap_or_default(),
            memory_bytes: report.map_or(0, |report| report.memory_bytes),
            reserved_bytes: 0,
            tasks: 0,
        };
        (*node, view)
    };
    seen.members.iter().map(view).collect()
}

/// True if the app may miss something that is away: a member was lost a moment ago, or one with its data is.
fn is_member_missing(app: &KnownApp, seen: &FleetObservation) -> bool {
    let lost = seen.members.iter().filter(|(_, member)| member.status == Status::Failed);
    let lost: BTreeMap<&NodeId, Duration> =
        lost.map(|(node, member)| (node, member.status_for)).collect();
    let data: BTreeSet<&NodeId> = app.record.volumes.values().collect();
    lost.iter().any(|(node, lost_for)| *lost_for < DISTURBANCE || data.contains(node))
}

/// The longest time until the app must be looked at again. Members report what changes.
fn interval(view: &AppView, plan: &ServicePlan) -> Duration {
    if plan.revision.is_empty() {
        // The revision is missing, or this version cannot read it.
        IDLE_INTERVAL
    } else if !plan.steps.is_empty()
        || view.is_attempt()
        || view.tasks.iter().any(TaskView::is_ending)
    {
        BUSY_INTERVAL
    } else {
        IDLE_INTERVAL
    }
}
