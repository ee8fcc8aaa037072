//! Combines an app's record with the reports of the members, for the planner and for the API.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_api::{
    AppReport, MemberReport, MemberTask, ReportedState, ServiceKind, ServiceReport, TaskCounts,
    TaskReport, UnpublishedPort,
};
use raptor_model::exposure::OpenPorts;
use raptor_model::gateway::ListenerError;
use raptor_model::service::Runtime;
use raptor_model::{
    AppRecord, JobRun, JobState, Name, NodeId, Problem, Reason, ServiceSpec, Subject, TaskId,
    Timestamp,
};
use raptor_planner::services::exposure::{self, Site};
use raptor_planner::services::plan::{FetchView, HostResource};
use raptor_planner::services::{AppView, ServicePlan, ServiceTarget, TaskState, TaskView};
use raptor_sys::clock::wall_clock;

use crate::ingress::publish::{ListenerKey, place};
use crate::scheduler::jobs;
use crate::tasks::known_app::KnownApp;

impl KnownApp {
    pub(crate) fn view(
        &self,
        name: &str,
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
            volumes: self.record.ownership.volumes.clone(),
            moves: self.record.intent.moves.clone(),
            is_member_missing,
            is_quiet: false,
            awaits_engine: false,
            outdated_reports: BTreeSet::new(),
            unconfirmed_reports: BTreeSet::new(),
            takeover: self.record.pending_takeover().map(|takeover| takeover.node),
            stopped: self
                .record
                .intent
                .stopped
                .iter()
                .filter(|it| *it.1)
                .map(|it| it.0.clone())
                .collect(),
            job_triggers: jobs::triggers(&self.record, wall_clock()),
            job_runs: jobs::runs(&self.record),
            desired: self.record.intent.desired.clone(),
            last_good: self.record.observed.last_good.clone(),
            failed: self.record.observed.failed.keys().cloned().collect(),
            revisions: self.targets().clone(),
            tasks: tasks.collect(),
            fetches: fetches_of(name, members),
        }
    }

    fn task(&self, node: NodeId, member: &KnownReport, task: &MemberTask) -> TaskView {
        let TaskReport { id, revision, problem, .. } = &task.report;
        let revision = self.revision_of_task(revision);
        let target = self.targets().get(revision).and_then(|targets| targets.get(id.service()));
        // A busy engine is silent for seconds, and the program may have crashed meanwhile.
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
            holds: target.map(|target| target.holds.clone()).unwrap_or_default(),
            problem: problem.clone(),
            program: task.program,
            age: task.age + member.age,
        }
    }

    pub(crate) fn report(
        &self,
        name: &str,
        plan: &ServicePlan,
        members: &KnownReports,
        now: Timestamp,
    ) -> AppReport {
        let spec = self.specs.get(&plan.revision);
        let mut services: BTreeMap<_, _> = spec.into_iter().flat_map(|it| &it.services).collect();
        // A job goes on after a rollback or a deploy that removes it, and a person may have to stop it.
        let is_active = |runs: &BTreeMap<_, JobRun>| runs.values().any(|run| run.state.is_active());
        let unknown = ServiceSpec::default();
        for (job, _) in self.record.observed.job_runs.iter().filter(|(_, runs)| is_active(runs)) {
            services.entry(job).or_insert(&unknown);
        }
        let tasks = AppTasks::new(name, members);
        let report = |(service, spec): (&String, &ServiceSpec)| {
            self.service_report(&tasks, service, spec, plan, now)
        };
        AppReport {
            revision: plan.revision.clone(),
            attempt: self.record.intent.desired.clone(),
            is_complete: plan.is_complete
                && tasks_of(name, members)
                    .all(|(.., it)| it.report.state != ReportedState::Unknown),
            is_settled: plan.is_settled,
            services: services.into_iter().map(report).collect(),
            log: Vec::new(),
            volumes: Vec::new(),
            problems: self.deaf_servers(name, members),
        }
    }

    /// Whether a task may have opened ports of its machine itself, and is about to end.
    fn releases_ports(&self, task: &TaskReport) -> bool {
        let spec = self.specs.get(&task.revision);
        let service = spec.and_then(|spec| spec.services.get(task.id.service()));
        matches!(task.state, ReportedState::Draining | ReportedState::Stopping)
            && service.is_none_or(ServiceSpec::may_open_host_ports)
    }

    /// Without a port or a check in the file, a task is ready as soon as it runs.
    fn deaf_servers(&self, app: &str, members: &KnownReports) -> Vec<Problem> {
        let deaf = tasks_of(app, members).filter(|(_, member, task)| {
            let state = aged(task.condition, member.age);
            let is_old = matches!(state, TaskState::Ready { lasted } if lasted >= LISTEN_TIME);
            is_old
                && !task.is_listening
                && self.record.observed.servers.contains_key(task.report.id.service())
        });
        deaf.map(|(.., task)| {
            let service = Subject::service(app, task.report.id.service());
            let name = &service.name;
            let message = format!("{name} has listened on a port before, and listens on none now");
            Problem::with_command(
                Reason::StoppedListening,
                [service.clone()],
                message,
                &format!("logs {name}"),
                "usually says why",
            )
            .warning()
        })
        .collect()
    }

    fn service_report(
        &self,
        app_tasks: &AppTasks<'_>,
        service: &str,
        spec: &ServiceSpec,
        plan: &ServicePlan,
        now: Timestamp,
    ) -> ServiceReport {
        let AppTasks { app, members, .. } = *app_tasks;
        let target = self.targets().get(&plan.revision).and_then(|services| services.get(service));
        let has_ports = target.is_some_and(|target| target.has_ports);
        let is_ready = |task: &MemberTask| match task.condition {
            TaskState::Ready { .. } => true,
            TaskState::Ended { exit_code } => exit_code == 0 && !has_ports,
            _ => false,
        };
        let (mut tasks, mut ready, mut problem) = (Vec::new(), 0, None);
        for (member, task) in app_tasks.by_service.get(service).into_iter().flatten() {
            let is_in_start_period = is_in_start_period(member, task, spec);
            tasks.push(TaskReport { is_in_start_period, ..task_report(member, task) });
            if target.is_none_or(|target| task.fingerprint != target.fingerprint)
                || task.report.id.is_one_off()
            {
                // It is listed, and says nothing about the revision that is on its way.
                continue;
            }
            if is_ready(task) && task.report.state != ReportedState::Unknown {
                ready += 1;
            } else if !task.report.problem.is_empty() {
                problem.get_or_insert_with(|| task.report.problem.clone());
            }
        }
        let replicas = plan.replicas.get(service).copied().unwrap_or_default();
        let job = target.is_none_or(|target| target.job.is_some());
        let job = job.then(|| jobs::report(&self.record, (service, spec), plan, members, now));
        if let Some(job) = &job {
            let is_due = self.record.intent.job_triggers.get(service).is_some_and(|trigger| {
                !trigger.is_scheduled && trigger.awaits_run(&plan.revision, job.at)
            });
            let is_done = matches!(job.state, None | Some(JobState::Succeeded | JobState::Stopped));
            ready = if is_done && !is_due { replicas } else { 0 };
            problem = problem.filter(|_| !is_done);
        }
        let kind = match ServiceKind::of(spec) {
            ServiceKind::Free if target.is_some_and(ServiceTarget::is_bound) => ServiceKind::Pinned,
            kind => kind,
        };
        let (published, open, mut unpublished) = places(&self.record, app, service, spec, members);
        for port in &mut unpublished {
            port.awaits_old_task = matches!(port.cause, ListenerError::Taken { .. })
                && tasks_of(app, members).any(|(.., task)| self.releases_ports(&task.report));
        }
        let waiting = plan.waiting.iter().filter(|waiting| waiting.service == service);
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
            engine_problems: engine_problems(app_tasks, service, Some(spec)),
            unreachable_nodes: BTreeSet::new(),
            depends_on: target.map(|target| dependencies(app, target)).unwrap_or_default(),
            note: notes.join("; "),
            tasks,
        }
    }
}

/// See [`ServiceReport::depends_on`].
fn dependencies(app: &str, target: &ServiceTarget) -> BTreeSet<Subject> {
    let mut subjects: BTreeSet<Subject> =
        target.needs.iter().map(|need| Subject::service(app, &need.service)).collect();

    // With `network_mode: service:NAME`, a task cannot start before the owner of its network.
    if let Some(network_owner) = &target.beside {
        subjects.insert(Subject::service(app, network_owner));
    }

    // Unlike `holds`, `binds` includes the volumes that the service only reads.
    for resource in &target.binds {
        if let HostResource::Volume(name) = resource {
            subjects.insert(Subject::volume(name));
        }
    }
    subjects
}

/// How long a server may run before it is odd that it does not listen.
const LISTEN_TIME: Duration = Duration::from_secs(20);

#[derive(Debug, Clone)]
pub(crate) struct KnownReport {
    pub(crate) name: Name,
    pub(crate) report: MemberReport,
    /// Time since then.
    pub(crate) age: Duration,
    /// Whether the member may have writes that the coordinator lacks, or tasks from an unconfirmed order.
    pub(crate) may_be_ahead: bool,
}

/// The members that take part, with what they run.
pub(crate) type KnownReports = BTreeMap<NodeId, KnownReport>;

/// The tasks of one app in the members' reports.
struct AppTasks<'a> {
    app: &'a str,
    members: &'a KnownReports,
    by_service: BTreeMap<&'a str, Vec<(&'a KnownReport, &'a MemberTask)>>,
}

impl<'a> AppTasks<'a> {
    fn new(app: &'a str, members: &'a KnownReports) -> Self {
        let mut by_service: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (_, member, task) in tasks_of(app, members) {
            by_service.entry(task.report.id.service()).or_default().push((member, task));
        }
        Self { app, members, by_service }
    }
}

/// The tasks of an app, with their members.
fn tasks_of<'a>(
    app: &'a str,
    members: &'a KnownReports,
) -> impl Iterator<Item = (NodeId, &'a KnownReport, &'a MemberTask)> {
    let of_member = move |(node, member): (&'a NodeId, &'a KnownReport)| {
        let tasks = member.report.tasks.iter().filter(move |task| task.report.id.app() == app);
        tasks.map(move |task| (*node, member, task))
    };
    members.iter().flat_map(of_member)
}

fn fetches_of(app: &str, members: &KnownReports) -> Vec<FetchView> {
    let mut fetches = Vec::new();
    for (node, member) in members {
        for fetch in member.report.fetches.iter().filter(|fetch| fetch.order.app == app) {
            fetches.push(FetchView {
                service: fetch.order.service.clone(),
                slot: fetch.order.slot,
                node: *node,
                fingerprint: fetch.order.fingerprint.clone(),
                state: fetch.state.clone(),
                has_unnamed_volumes: fetch.has_unnamed_volumes,
            });
        }
    }
    fetches
}

pub(super) fn apps_with_tasks(members: &KnownReports) -> BTreeSet<&str> {
    let tasks = members.values().flat_map(|member| &member.report.tasks);
    tasks.map(|task| task.report.id.app()).collect()
}

/// The state `age` later. How long a task is not ready, only its member can say.
fn aged(state: TaskState, age: Duration) -> TaskState {
    match state {
        TaskState::Ready { lasted } => TaskState::Ready { lasted: lasted + age },
        other => other,
    }
}

/// An app that was removed from the document, and still has tasks.
pub(super) fn removed_app(app: &str, members: &KnownReports) -> AppReport {
    let tasks = AppTasks::new(app, members);
    let report = |service: &str| ServiceReport {
        service: service.to_owned(),
        counts: Some(TaskCounts { ready: 0, replicas: 0 }),
        kind: ServiceKind::Free,
        job: None,
        is_uneven: false,
        published: Vec::new(),
        open: Vec::new(),
        hash_key: None,
        unpublished: Vec::new(),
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

/// See [`ServiceReport::engine_problems`]. A member without containers needs no engine.
fn engine_problems(
    tasks: &AppTasks<'_>,
    service: &str,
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

    let problem =
        |member: &KnownReport| Some(member.report.docker_problem.as_ref()?.of_engine(&member.name));
    affected.into_iter().filter_map(problem).collect()
}

/// See [`TaskReport::is_in_start_period`].
fn is_in_start_period(member: &KnownReport, task: &MemberTask, spec: &ServiceSpec) -> bool {
    let start_period = Duration::from_millis(spec.healthcheck.start_period_ms.unwrap_or(0));
    task.report.state == ReportedState::Starting
        && task.failures == 0
        && !task.report.id.is_one_off()
        && task.age + member.age < start_period
}

fn task_report(member: &KnownReport, task: &MemberTask) -> TaskReport {
    TaskReport { node: Some(member.name.clone()), ..task.report.clone() }
}

/// Where a service is published, who reaches it there, and why some members do not publish it.
fn places(
    record: &AppRecord,
    app: &str,
    service: &str,
    spec: &ServiceSpec,
    members: &KnownReports,
) -> (Vec<String>, Vec<OpenPorts>, Vec<UnpublishedPort>) {
    let (mut places, mut open) = (Vec::new(), Vec::new());
    let mut problems = BTreeMap::<&ListenerError, BTreeSet<Name>>::new();
    for port in &spec.ports {
        let listener = ListenerKey::Published { app, service, port }.to_string();
        let reports = members.iter().filter_map(|(node, member)| {
            Some((*node, member, member.report.listeners.iter().find(|it| it.name == listener)?))
        });
        // A member reports a port of the last revision until it has heard of this one.
        let reports = reports.filter_map(|(node, member, report)| {
            let mut site = Site::of(record, service, node, &member.report.network);
            let is_own = |id: &TaskId| id.app() == app && id.service() == service;
            site.runs_service |= member.report.tasks.iter().any(|task| is_own(&task.report.id));
            site.opening(port).map(|_| (site, member, report))
        });
        let is_open = reports.clone().any(|(.., report)| report.address.is_some());
        let has_failed = reports.clone().any(|(.., report)| report.error.is_some());
        for (site, member, report) in reports {
            let network = &member.report.network;
            // All members try an address, because it may move between them.
            let is_elsewhere = is_open && port.host_ip.is_some_and(|ip| !network.has(ip));
            match &report.error {
                Some(ListenerError::Failed { .. }) if is_elsewhere => {}
                Some(why) => {
                    problems.entry(why).or_default().insert(member.name.clone());
                }
                None => {}
            }
            // The socket of a conflict is open, but leads to the other service.
            let Some(address) = report.address.filter(|_| report.error.is_none()) else { continue };
            open.push((site, port));
            let place = place(port, address, network, has_failed);
            if !places.contains(&place) {
                places.push(place);
            }
        }
    }
    let unpublished = |(cause, names): (&ListenerError, BTreeSet<Name>)| {
        let message = if names.len() == members.len() {
            cause.to_string()
        } else {
            format!("{cause} on {}", names.iter().map(Name::as_str).collect::<Vec<_>>().join(", "))
        };
        UnpublishedPort { message, cause: cause.clone(), members: names, awaits_old_task: false }
    };
    (places, exposure::open_ports(open), problems.into_iter().map(unpublished).collect())
}
