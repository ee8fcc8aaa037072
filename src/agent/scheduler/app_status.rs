//! Combines an app's record with the reports of the members, for the planner and for the API.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_model::gateway::ListenerError;
use raptor_model::service::Runtime;
use raptor_model::{
    AppName, DataKey, JobRun, JobState, Name, NodeId, Problem, ServiceName, ServiceSpec, Subject,
    Timestamp,
};
use raptor_planner::problems::apps::AppCondition;
use raptor_planner::problems::members::MemberCondition;
use raptor_planner::services::host_directories::binding_owners;
use raptor_planner::services::member_report::{MemberReport, MemberTask};
use raptor_planner::services::plan::FetchView;
use raptor_planner::services::status::{
    AppReport, ServiceKind, ServiceReport, TaskCounts, TaskReport, TaskStateSummary,
};
use raptor_planner::services::{AppView, ServicePlan, ServiceTarget, TaskState, TaskView};
use raptor_sys::clock::wall_clock;

use crate::scheduler::jobs;
use crate::scheduler::port_status::{PortStatus, port_status};
use crate::tasks::known_app::KnownApp;

impl KnownApp {
    /// Builds the planner's view of the app `name` from its record and the members' reports.
    pub(crate) fn planner_view(
        &self,
        name: &AppName,
        members: &KnownReports,
        is_member_missing: bool,
    ) -> AppView {
        // A one-off task of `service run` belongs to its caller.
        let tasks = tasks_of(name, members)
            .filter(|(.., task)| !task.report.id.is_one_off())
            .map(|(node, member, task)| self.task(node, member, task));
        AppView {
            name: name.to_owned(),
            home: self.record.intent.node,
            volumes: binding_owners(&self.record),
            moves: self.record.intent.moves.clone(),
            is_member_missing,
            is_quiet: false,
            takeover: self.record.pending_takeover().map(|takeover| takeover.node),
            stopped: self
                .record
                .intent
                .stopped
                .iter()
                .filter(|(_, is_stopped)| **is_stopped)
                .map(|(service, _)| service.clone())
                .collect(),
            job_triggers: jobs::triggers(&self.record, wall_clock()),
            job_runs: jobs::last_runs(&self.record),
            desired: self.record.intent.desired.clone(),
            last_good: self.record.last_good.clone(),
            failed: self.record.failed.keys().cloned().collect(),
            revisions: self.service_targets().clone(),
            tasks: tasks.collect(),
            fetches: fetches_of(name, members),
        }
    }

    fn task(&self, node: NodeId, member: &KnownReport, task: &MemberTask) -> TaskView {
        let TaskReport { id, revision, problem, .. } = &task.report;
        let revision = self.revision_of_task(revision);
        let target =
            self.service_targets().get(revision).and_then(|targets| targets.get(id.service()));
        // The time since the engine's last confirmation does not count. A busy engine may not
        // respond for seconds, and the task may have crashed meanwhile.
        let state = match (task.condition, task.confirmed_for) {
            (TaskState::Ready { .. }, Some(lasted)) => TaskState::Ready { lasted },
            (state, _) => aged(state, member.age),
        };
        TaskView {
            id: id.to_string(),
            node,
            service: id.service().to_owned(),
            slot: id.slot(),
            fingerprint: task.fingerprint.clone(),
            state,
            traffic: task.traffic,
            restarts: task.failures,
            holds: target.map_or_default(|target| target.holds.clone()),
            problem: problem.clone(),
            program: task.program,
            age: task.age + member.age,
            has_failed_hook: task.report.has_failed_hook,
            last_output: task.last_output,
        }
    }

    /// Describes the state of the app `name` and its services for the API.
    pub(crate) fn report(
        &self,
        name: &AppName,
        plan: &ServicePlan,
        members: &KnownReports,
        now: Timestamp,
    ) -> AppReport {
        let spec = self.specs.get(&plan.revision);
        let mut services: BTreeMap<_, _> =
            spec.into_iter().flat_map(|spec| &spec.services).collect();
        // A job keeps running after a rollback or a deploy that removes it, and an operator may
        // have to stop it.
        let is_active = |runs: &BTreeMap<_, JobRun>| runs.values().any(|run| run.state.is_active());
        let unknown = ServiceSpec::default();
        for (job, _) in self.record.job_runs.iter().filter(|(_, runs)| is_active(runs)) {
            services.entry(job).or_insert(&unknown);
        }

        let tasks = AppTasks::new(name, members);
        let report = |(service, spec): (&ServiceName, &ServiceSpec)| {
            self.service_report(&tasks, service, spec, plan, now)
        };
        AppReport {
            revision: plan.revision.clone(),
            attempt: self.record.intent.desired.clone(),
            is_complete: plan.is_complete
                && tasks_of(name, members)
                    .all(|(.., task)| task.report.state != TaskStateSummary::Unknown),
            is_settled: plan.is_settled,
            pace: plan.pace,
            services: services.into_iter().map(report).collect(),
            log: Vec::new(),
            volumes: Vec::new(),
            problems: self.stopped_listening_warnings(name, members),
        }
    }

    /// Returns whether `task` is shutting down and may have opened host ports itself, which will
    /// then be free.
    fn releases_ports(&self, task: &TaskReport) -> bool {
        let spec = self.specs.get(&task.revision);
        let service = spec.and_then(|spec| spec.services.get(task.id.service()));
        matches!(task.state, TaskStateSummary::Draining | TaskStateSummary::Stopping)
            && service.is_none_or(ServiceSpec::may_open_host_ports)
    }

    /// Warns of each task that listens on no port, although its service has listened before.
    /// Nothing else would show that, because a task without a port or a health check in the Compose
    /// file is ready as soon as it runs.
    fn stopped_listening_warnings(&self, app: &AppName, members: &KnownReports) -> Vec<Problem> {
        let mut warnings = Vec::new();
        for (_, member, task) in tasks_of(app, members) {
            let state = aged(task.condition, member.age);
            let is_old = matches!(state, TaskState::Ready { lasted } if lasted >= LISTEN_TIME);
            let has_listened = self.record.observed.servers.contains_key(task.report.id.service());
            if !is_old || task.is_listening || !has_listened {
                continue;
            }

            warnings
                .push(AppCondition::StoppedListening { service: task.report.id.service() }.of(app));
        }
        warnings
    }

    fn service_report(
        &self,
        app_tasks: &AppTasks<'_>,
        service: &ServiceName,
        spec: &ServiceSpec,
        plan: &ServicePlan,
        now: Timestamp,
    ) -> ServiceReport {
        let AppTasks { app, members, .. } = *app_tasks;
        let target =
            self.service_targets().get(&plan.revision).and_then(|services| services.get(service));
        let has_ports = target.is_some_and(|target| target.has_ports);
        let is_ready = |task: &MemberTask| match task.condition {
            TaskState::Ready { .. } => true,
            TaskState::Ended { exit_code } => exit_code == 0 && !has_ports,
            _ => false,
        };

        let mut tasks = Vec::new();
        let mut ready = 0;
        let mut problem = None;
        for (member, task) in app_tasks.by_service.get(service).into_iter().flatten() {
            let is_in_start_period = is_in_start_period(member, task, spec);
            tasks.push(TaskReport { is_in_start_period, ..task_report(member, task) });
            if target.is_none_or(|target| task.fingerprint != target.fingerprint)
                || task.report.id.is_one_off()
            {
                // The task is listed, but says nothing about the revision that is being deployed.
                continue;
            }
            if is_ready(task) && task.report.state != TaskStateSummary::Unknown {
                ready += 1;
            } else if !task.report.problem.is_empty() {
                problem.get_or_insert_with(|| task.report.problem.clone());
            }
        }

        let replicas = plan.replicas.get(service).copied().unwrap_or_default();
        let is_job = target.is_none_or(|target| target.job.is_some());
        let job = if is_job {
            Some(jobs::last_run_report(&self.record, service, spec, plan, members, now))
        } else {
            None
        };
        if let Some(job) = &job {
            let is_due = self.record.intent.job_triggers.get(service).is_some_and(|trigger| {
                !trigger.is_scheduled && trigger.awaits_run(&plan.revision, job.at)
            });
            let is_done = matches!(job.state, None | Some(JobState::Succeeded | JobState::Stopped));
            ready = if is_done && !is_due { replicas } else { 0 };
            if is_done {
                problem = None;
            }
        }

        let kind = match ServiceKind::of(spec) {
            ServiceKind::Free if target.is_some_and(ServiceTarget::is_pinned_to_member) => {
                ServiceKind::Pinned
            }
            kind => kind,
        };
        let PortStatus { published, open, mut unpublished, opening_on } =
            port_status(&self.record, app, service, spec, members);
        for port in &mut unpublished {
            port.awaits_old_task = matches!(port.cause, ListenerError::Taken { .. })
                && tasks_of(app, members).any(|(.., task)| self.releases_ports(&task.report));
        }

        let waiting = plan.waiting.iter().filter(|waiting| waiting.service == *service);
        let mut notes: Vec<String> =
            waiting.map(|waiting| waiting.reason.clone()).chain(problem).collect();
        notes.dedup();

        ServiceReport {
            service: service.to_owned(),
            counts: Some(TaskCounts { ready, replicas }),
            kind,
            job,
            is_uneven: plan.uneven.contains(service),
            published,
            open,
            hash_key: spec.hash_key.as_ref().map(ToString::to_string),
            unpublished,
            opening_on,
            engine_problems: engine_problems(app_tasks, service, Some(spec)),
            unreachable_nodes: BTreeSet::new(),
            depends_on: target.map_or_default(|target| dependencies(app, target)),
            note: notes.join("; "),
            tasks,
        }
    }
}

/// Returns the services and volumes that a service needs. See [`ServiceReport::depends_on`].
fn dependencies(app: &AppName, target: &ServiceTarget) -> BTreeSet<Subject> {
    let mut subjects: BTreeSet<Subject> =
        target.needs.iter().map(|need| Subject::service(app, &need.service)).collect();

    // With `network_mode: service:NAME`, a task cannot start before the owner of its network.
    if let Some(network_owner) = &target.network_of {
        subjects.insert(Subject::service(app, network_owner));
    }

    // Unlike `holds`, `binds` includes the volumes that the service only reads.
    for key in &target.binds {
        if let DataKey::Volume(name) = key {
            subjects.insert(Subject::volume(name));
        }
    }
    subjects
}

/// How long a server may be ready without listening on a port before that causes a warning.
const LISTEN_TIME: Duration = Duration::from_secs(20);

/// The latest report that the coordinator has of one member.
#[derive(Debug, Clone)]
pub(crate) struct KnownReport {
    pub(crate) name: Name,
    pub(crate) report: MemberReport,
    /// How long ago the report arrived.
    pub(crate) age: Duration,
    /// Whether the member may be ahead of what the coordinator knows. It may have document writes
    /// that the coordinator lacks, or tasks from an order that it has not confirmed.
    pub(crate) may_be_ahead: bool,
}

/// The latest report of each reachable member that has sent one.
pub(crate) type KnownReports = BTreeMap<NodeId, KnownReport>;

/// The tasks of one app in the members' reports.
struct AppTasks<'a> {
    app: &'a AppName,
    members: &'a KnownReports,
    by_service: BTreeMap<&'a ServiceName, Vec<(&'a KnownReport, &'a MemberTask)>>,
}

impl<'a> AppTasks<'a> {
    fn new(app: &'a AppName, members: &'a KnownReports) -> Self {
        let mut by_service: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (_, member, task) in tasks_of(app, members) {
            by_service.entry(task.report.id.service()).or_default().push((member, task));
        }
        Self { app, members, by_service }
    }
}

/// Iterates over the tasks of `app`, each with the id and the report of its member.
fn tasks_of<'a>(
    app: &'a AppName,
    members: &'a KnownReports,
) -> impl Iterator<Item = (NodeId, &'a KnownReport, &'a MemberTask)> {
    let of_member = move |(node, member): (&'a NodeId, &'a KnownReport)| {
        let tasks = member.report.tasks.iter().filter(move |task| task.report.id.app() == app);
        tasks.map(move |task| (*node, member, task))
    };
    members.iter().flat_map(of_member)
}

fn fetches_of(app: &AppName, members: &KnownReports) -> Vec<FetchView> {
    let mut fetches = Vec::new();
    for (node, member) in members {
        for fetch in member.report.fetches.iter().filter(|fetch| fetch.order.app == *app) {
            fetches.push(FetchView {
                service: fetch.order.service.clone(),
                slot: fetch.order.slot,
                node: *node,
                fingerprint: fetch.order.fingerprint.clone(),
                state: fetch.state.clone(),
                unnamed_volume_paths: fetch.unnamed_volume_paths.clone(),
            });
        }
    }
    fetches
}

pub(super) fn apps_with_tasks(members: &KnownReports) -> BTreeSet<&AppName> {
    let tasks = members.values().flat_map(|member| &member.report.tasks);
    tasks.map(|task| task.report.id.app()).collect()
}

/// Returns the `state` of a task as it is `age` after it was reported. Only the time in the ready
/// state advances, because only the task's member can tell how long the task has been unready.
fn aged(state: TaskState, age: Duration) -> TaskState {
    match state {
        TaskState::Ready { lasted } => TaskState::Ready { lasted: lasted + age },
        other => other,
    }
}

/// Builds the report for an app that was removed from the document, but still has tasks.
pub(super) fn removed_app_report(app: &AppName, members: &KnownReports) -> AppReport {
    let tasks = AppTasks::new(app, members);
    let report = |service: &ServiceName| ServiceReport {
        service: service.to_owned(),
        counts: Some(TaskCounts { ready: 0, replicas: 0 }),
        kind: ServiceKind::Free,
        job: None,
        is_uneven: false,
        published: Vec::new(),
        open: Vec::new(),
        hash_key: None,
        unpublished: Vec::new(),
        opening_on: BTreeSet::new(),
        engine_problems: engine_problems(&tasks, service, None),
        unreachable_nodes: BTreeSet::new(),
        depends_on: BTreeSet::new(),
        note: String::new(),
        tasks: tasks.by_service[service]
            .iter()
            .map(|(member, task)| task_report(member, task))
            .collect(),
    };
    AppReport {
        services: tasks.by_service.keys().copied().map(report).collect(),
        ..AppReport::default()
    }
}

/// Returns the problems of the Docker engines that `service` needs. A member that runs none of its
/// containers usually does not count. See [`ServiceReport::engine_problems`].
fn engine_problems(
    tasks: &AppTasks<'_>,
    service: &ServiceName,
    spec: Option<&ServiceSpec>,
) -> BTreeSet<Problem> {
    let own_tasks = tasks.by_service.get(service).into_iter().flatten();
    let containers = own_tasks.filter(|(_, task)| task.report.is_container);
    let mut affected: Vec<&KnownReport> = containers.map(|(member, _)| *member).collect();

    if let Some(spec) = spec
        && spec.runtime != Runtime::Process
    {
        let is_nowhere = tasks.members.values().all(|member| !member.report.has_docker);
        let named = &spec.placement.members;
        affected.extend(
            tasks
                .members
                .values()
                .filter(|member| is_nowhere || named.contains(member.name.as_str())),
        );
    }

    let problem = |member: &KnownReport| {
        Some(MemberCondition::EngineFails(member.report.docker_problem.as_ref()?).on(&member.name))
    };
    affected.into_iter().filter_map(problem).collect()
}

/// Returns whether `task` is still in its health check's start period. See
/// [`TaskReport::is_in_start_period`].
fn is_in_start_period(member: &KnownReport, task: &MemberTask, spec: &ServiceSpec) -> bool {
    let start_period = Duration::from_millis(spec.healthcheck.start_period_ms.unwrap_or(0));
    task.report.state == TaskStateSummary::Starting
        && task.failures == 0
        && !task.report.id.is_one_off()
        && task.age + member.age < start_period
}

fn task_report(member: &KnownReport, task: &MemberTask) -> TaskReport {
    TaskReport { node: Some(member.name.clone()), ..task.report.clone() }
}
