//! Handles the requests about apps: their status, plans, tasks and logs.
//!
//! Only the coordinator knows the state of all tasks, so other members forward these requests to
//! it.

mod one_off;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::scheduler::handle::AssumedDeploy;
use futures_util::Stream;
use futures_util::future::join_all;
use futures_util::stream::unfold;
use raptor_api::fleet::{FailureForecast, PlanWithout};
use raptor_api::request::{
    GetAppReports, GetAppSecrets, GetLastLines, GetMemberReport, GetOwnCommand, GetOwnLogs,
    LONG_POLL_DURATION, ListApps, ListCertificates, PerformActions, PollTasks, PolledMember,
    VersionedApps, WatchApps,
};
use raptor_api::snapshots::PlanMoves;
use raptor_api::{
    AgentError, CommandRequest, LogRecord, LogsRequest, PlanCopies, PlanRequest, TaskCommand,
};
use raptor_model::snapshot::VolumeProtectionStatus;
use raptor_model::timeouts::MEMBER_RESPONSE_TIMEOUT;
use raptor_model::{
    AppName, AppRecord, AppRecords, Attempt, Member, Name, NodeId, Problem, ServiceName,
    ServiceSpec, Status, Subject, SubjectKind,
};
use raptor_planner::problems::apps::AppCondition;
use raptor_planner::problems::volumes::VolumeCondition;
use raptor_planner::services::Step;
use raptor_planner::services::desired::with_pre_start_jobs;
use raptor_planner::services::plan::MovePlan;
use raptor_planner::services::plan::Pace;
use raptor_planner::services::plan::{PlannedCopy, dry_run, plan_copies};
use raptor_planner::services::status::{
    AppReport, AppReports, AppState, AppStatus, ServiceKind, ServiceReport, TaskReport,
    TaskStateSummary,
};
use raptor_sys::clock::wall_clock;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::ingress::certificates::add_problems_to_notes;
use crate::peers::caller::Caller;
use crate::scheduler::handle::{OUTDATED_REPORTS_MESSAGE, check_reports_current};
use crate::scheduler::membership::elect_coordinator;
use crate::secrets::stored_secrets_of_app;
use crate::server::app_logs;
use crate::server::context::AgentContext;
use crate::server::routes::Routes;

/// How long a request is retried while no coordinator is available, and the delay between the
/// attempts.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(7);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The timeout of one request to the coordinator. Failure detection takes several seconds to notice
/// a dead member.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeout of a request for a forecast. It is long because the coordinator first queries the
/// other members.
const FORECAST_TIMEOUT: Duration = Duration::from_secs(20);

/// How long the coordinator delays its response while the reports are unchanged (long polling). The
/// time is short, so that a watch soon notices what the coordinator cannot announce: its own death,
/// a successor, or a new certificate.
const HOLD_TIME: Duration = Duration::from_secs(1);

/// How long a command for a task waits while the app is paused for a snapshot.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(8);

/// How long a deploy may take to reach the coordinator before that is reported as a problem.
const DEPLOY_ARRIVAL_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .json(list)
        .json(watch)
        .json(poll_tasks)
        .json(plan)
        .json(plan_first_copies)
        .json(plan_moves)
        .json(plan_without)
        .json(command)
        .json(|agent, GetAppSecrets { app }| async move {
            stored_secrets_of_app(agent.vault(), &app)
                .await
                .map_err(|error| AgentError::Unavailable(error.to_string()))
        })
        .json_lines(one_off::run)
        .json(one_off::place)
        .json_lines(one_off::start)
        .json_lines(logs)
        .json(|agent, ListCertificates| async move { Ok(agent.certificate_statuses()) })
        .json(reports)
        .json(|agent, GetMemberReport { after }| async move {
            Ok(agent.tasks().own_report(after).await)
        })
        .json(|agent, order: PerformActions| async move {
            agent.tasks().perform_coordinator_orders(order).await
        })
        .json(|agent, GetLastLines { task }| async move {
            Ok(agent.tasks().last_log_lines(&task).await)
        })
        .json(|agent, GetOwnCommand(request)| async move { own_command(&agent, &request).await })
        .json_lines(|agent, GetOwnLogs(query)| async move {
            Ok(app_logs::own_log_stream(agent.tasks().logs(&query.app, &query)))
        })
}

async fn list(agent: AgentContext, _: ListApps) -> Result<Vec<AppStatus>, AgentError> {
    let records = agent.cluster().apps();
    let reports_request = all_reports(&agent, GetAppReports::default());
    // Without apps, the reports could only show a removal, which is not worth waiting for a new
    // coordinator.
    let reports = if records.is_empty() && !agent.scheduler().has_had_apps() {
        timeout(RESPONSE_TIMEOUT, reports_request).await.ok().and_then(Result::ok)
    } else {
        reports_request.await.ok()
    };
    Ok(statuses(&agent, &records, reports.as_ref().map(|reports| &reports.apps)))
}

async fn poll_tasks(agent: AgentContext, _: PollTasks) -> Result<Vec<PolledMember>, AgentError> {
    let members = agent.cluster().members().await?;
    Ok(join_all(members.into_iter().map(|member| poll_member(&agent, member))).await)
}

/// Asks `member` for its tasks. They are `None` in the result if the request fails or times out.
async fn poll_member(agent: &AgentContext, member: Member) -> PolledMember {
    let request = GetMemberReport { after: 0 };
    let tasks = match timeout(MEMBER_RESPONSE_TIMEOUT, agent.api().call_member(member.id, &request))
        .await
    {
        Ok(Ok(report)) => Some(report.tasks.into_iter().map(|task| task.report).collect()),
        Ok(Err(_)) | Err(_) => None,
    };
    PolledMember { name: member.name, tasks }
}

/// Returns the status of the apps once it differs from the version in `request`, or after
/// [`LONG_POLL_DURATION`].
///
/// The status has two sources, this member's document and the coordinator's reports. No change is
/// missed, because the apps are compared with those that were read last, and the reports are
/// requested by version.
async fn watch(
    agent: AgentContext,
    request: WatchApps,
) -> Result<VersionedApps<Vec<AppStatus>>, AgentError> {
    let deadline = Instant::now() + LONG_POLL_DURATION;
    let app = request.app.as_ref();
    let mut reports_version = None;
    let mut may_wait_for_log = true;
    loop {
        let records = select(&agent.cluster().apps(), app);
        let has_changed = |apps: &AppRecords| select(apps, app) != records;
        let is_long_poll = reports_version.is_some();
        let reports_request = GetAppReports {
            app: request.app.clone(),
            after: reports_version.take(),
            omits_known: false,
        };
        // Without reports all tasks would seem to be gone, which is what `drain` and `service rm`
        // wait for.
        let reports = tokio::select! {
            reports = all_reports(&agent, reports_request) => reports?,
            () = agent.cluster().view().wait_for_apps(has_changed), if is_long_poll => continue,
        };
        reports_version = Some(reports.version);

        if reports.apps.is_outdated && Instant::now() < deadline {
            continue;
        }
        check_reports_current(&reports.apps)?;

        let response = VersionedApps::new(statuses(&agent, &records, Some(&reports.apps)));
        if may_wait_for_log && response.apps.iter().any(lacks_failure_log) {
            may_wait_for_log = false;
        } else if request.after.as_ref() != Some(&response.version) || Instant::now() >= deadline {
            return Ok(response);
        }
    }
}

/// Returns the entry of `app`, or all entries if `app` is `None`.
fn select<T: Clone>(by_app: &BTreeMap<AppName, T>, app: Option<&AppName>) -> BTreeMap<AppName, T> {
    let selected = by_app.iter().filter(|(name, _)| app.is_none_or(|app| app == *name));
    selected.map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Streams the status of all apps, first at once and then after each change. While no coordinator
/// responds, the apps are reported as unreachable.
pub(super) fn follow_app_statuses(
    agent: AgentContext,
) -> impl Stream<Item = Vec<AppStatus>> + Send {
    unfold((agent, None, None), |(agent, mut reports, sent)| async move {
        loop {
            let is_idle = agent.cluster().apps().is_empty() && !agent.scheduler().has_had_apps();
            if !is_idle {
                reports = next_reports(&agent, reports).await;
            }
            let records = agent.cluster().apps();
            let apps = statuses(&agent, &records, reports.as_ref().map(|known| &known.apps));
            // The first app may have arrived a moment ago, before any report about it was
            // requested.
            if sent.as_ref() != Some(&apps) && (!is_idle || apps.is_empty()) {
                return Some((apps.clone(), (agent, reports, Some(apps))));
            }
            if is_idle {
                agent.cluster().view().wait_for_apps(|apps| !apps.is_empty()).await;
            } else {
                sleep(RETRY_INTERVAL).await;
            }
        }
    })
}

/// Returns the coordinator's reports once they differ from `known`, or after [`HOLD_TIME`]. Returns
/// `None` if the coordinator does not respond.
async fn next_reports(
    agent: &AgentContext,
    known: Option<VersionedApps<AppReports>>,
) -> Option<VersionedApps<AppReports>> {
    let after = known.as_ref().map(|known| known.version.clone());
    let request = GetAppReports { app: None, after, omits_known: true };
    let response =
        timeout(HOLD_TIME + RESPONSE_TIMEOUT, all_reports(agent, request)).await.ok()?.ok()?;
    match known {
        // An unchanged response omits the reports.
        Some(known) if known.version == response.version => Some(known),
        _ => Some(response),
    }
}

/// Returns whether `app` has failed, but the log of the failure has not arrived yet.
///
/// The failure reaches the document one round before the coordinator reports its log.
/// `raptor deploy` exits when it sees the failure, and would print no log.
fn lacks_failure_log(app: &AppStatus) -> bool {
    app.state == AppState::Failed && app.log.is_empty() && !app.is_settled
}

async fn reports(
    agent: AgentContext,
    request: GetAppReports,
) -> Result<VersionedApps<AppReports>, AgentError> {
    let deadline = Instant::now() + HOLD_TIME;
    let mut changes = agent.scheduler().reports.subscribe();
    loop {
        let mut reports = VersionedApps::new(own_reports(&agent, request.app.as_ref())?);
        if request.after.as_ref() != Some(&reports.version) {
            return Ok(reports);
        }

        // The agent keeps the sender, so `changed` cannot fail.
        if timeout_at(deadline, changes.changed()).await.is_err() {
            if request.omits_known {
                reports.apps.by_app.clear();
            }
            return Ok(reports);
        }
    }
}

/// Returns the report of `app` from this member's own coordinator, or all reports if `app` is
/// `None`.
fn own_reports(agent: &AgentContext, app: Option<&AppName>) -> Result<AppReports, AgentError> {
    let reports = agent.scheduler().reports.borrow().clone();
    let view = agent.cluster().view().current();
    let has_no_apps = view.has_document && view.document.apps.is_empty();
    match reports {
        Some(reports) => {
            let mut by_app = select(&reports.by_app, app);
            if matches!(agent.caller(), Caller::Worker(_)) {
                // A task's output may contain secrets.
                for report in by_app.values_mut() {
                    report.log.clear();
                }
            }
            Ok(AppReports {
                by_app,
                is_outdated: reports.is_outdated,
                wait_problems: reports.wait_problems.clone(),
            })
        }
        None if has_no_apps && !agent.scheduler().has_had_apps() => Ok(AppReports::default()),
        None => Err(AgentError::Unavailable("this member is not the coordinator".to_owned())),
    }
}

/// Returns the coordinator's reports, whether the coordinator is this member or another member.
async fn all_reports(
    agent: &AgentContext,
    request: GetAppReports,
) -> Result<VersionedApps<AppReports>, AgentError> {
    let limit =
        if request.after.is_some() { HOLD_TIME + RESPONSE_TIMEOUT } else { RESPONSE_TIMEOUT };
    retry_while_unavailable(|| async {
        match other_coordinator(agent).await? {
            Some(node) => agent.api().call_with_timeout(limit, node, &request).await,
            None => reports(agent.clone(), request.clone()).await,
        }
    })
    .await
}

/// Returns the coordinator's report of `app`, or `None` if there is no such app. Fails if the
/// report is outdated.
async fn current_report(
    agent: &AgentContext,
    app: &AppName,
) -> Result<Option<AppReport>, AgentError> {
    let request = GetAppReports { app: Some(app.to_owned()), ..GetAppReports::default() };
    let mut reports = all_reports(agent, request).await?.apps;
    check_reports_current(&reports)?;
    Ok(reports.by_app.remove(app))
}

/// Returns the elected coordinator, or `None` if that is this member or there is none.
async fn other_coordinator(agent: &AgentContext) -> Result<Option<NodeId>, AgentError> {
    let seen = agent.cluster().observe_fleet().await?;
    Ok(elect_coordinator(&seen).filter(|node| *node != agent.me()))
}

pub(super) async fn plan_moves(
    agent: AgentContext,
    request: PlanMoves,
) -> Result<MovePlan, AgentError> {
    retry_while_unavailable(|| async {
        if let Some(node) = other_coordinator(&agent).await? {
            return agent.api().call_with_timeout(RESPONSE_TIMEOUT, node, &request).await;
        }
        let seen = agent.cluster().observe_fleet().await?;
        agent.scheduler().plan_moves(&agent.cluster().apps(), &seen, &request)
    })
    .await
}

async fn plan_without(
    agent: AgentContext,
    request: PlanWithout,
) -> Result<FailureForecast, AgentError> {
    retry_while_unavailable(|| async {
        match other_coordinator(&agent).await? {
            Some(node) => agent.api().call_with_timeout(FORECAST_TIMEOUT, node, &request).await,
            None => agent.forecast(&request).await,
        }
    })
    .await
}

/// Repeats a request for up to [`COORDINATOR_TIMEOUT`] while it fails as unavailable, which lets a
/// new coordinator get ready. Other errors are returned at once, because they would only recur.
async fn retry_while_unavailable<T, F>(send_request: impl Fn() -> F) -> Result<T, AgentError>
where
    F: Future<Output = Result<T, AgentError>>,
{
    let deadline = Instant::now() + COORDINATOR_TIMEOUT;
    loop {
        match send_request().await {
            Err(AgentError::Unavailable(_)) if Instant::now() < deadline => {}
            response => return response,
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Builds the status of each app, including apps that are being removed. `reports` is `None` if the
/// coordinator is unreachable.
fn statuses(
    agent: &AgentContext,
    records: &AppRecords,
    reports: Option<&AppReports>,
) -> Vec<AppStatus> {
    let mut apps = Vec::new();
    for (app, record) in records {
        let deploy_age = agent.scheduler().deploy_arrivals.age(app, &record.intent.desired);
        apps.push(status(app, record, reports, deploy_age));
    }
    if let Some(reports) = reports {
        for (app, report) in &reports.by_app {
            if !records.contains_key(app) {
                apps.push(removal_status(app, report, reports));
            }
        }
    }

    add_problems_to_notes(&mut apps, &agent.certificate_statuses());
    let backups = &agent.cluster().document().backups;
    for app in &mut apps {
        for status in &mut app.volumes {
            status.backups = backups.backup_times_of_volume(&status.volume);
            app.problems.extend(newer_backup_problem(status));
        }
    }
    apps
}

/// Returns a warning if a volume's replication is late and a backup target has newer data than any
/// member.
fn newer_backup_problem(status: &VolumeProtectionStatus) -> Option<Problem> {
    let (target, at) = status.newer_backup()?;
    if !status.is_late {
        return None;
    }

    let volume = &status.volume;
    let time = at.format_time_of_day(wall_clock());
    let subjects = [Subject::volume(volume), Subject::new(SubjectKind::BackupTarget, target)];
    Some(VolumeCondition::BackupIsNewer { volume, target, time: &time }.about(subjects))
}

fn nodes(report: &AppReport) -> Vec<Name> {
    let tasks = report.services.iter().flat_map(|service| &service.tasks);
    let nodes: BTreeSet<&Name> = tasks.filter_map(|task| task.node.as_ref()).collect();
    nodes.into_iter().cloned().collect()
}

/// Builds the status of one app. `known` holds the coordinator's reports, or is `None` if it is
/// unreachable.
fn status(
    app: &AppName,
    record: &AppRecord,
    known: Option<&AppReports>,
    deploy_age: Duration,
) -> AppStatus {
    let empty = AppReport::default();
    let report = known.and_then(|reports| reports.by_app.get(app)).unwrap_or(&empty);
    let is_outdated = known.is_some_and(|reports| reports.is_outdated);
    let is_good = record.last_good.as_ref() == Some(record.intent.desired.revision());
    let failure = record.failed.get(&record.intent.desired);
    let is_current = report.attempt == record.intent.desired;
    let (state, error) = match failure {
        _ if known.is_none() => {
            let error =
                "the coordinator is slow or unreachable; run `raptor doctor` to check the members"
                    .to_owned();
            (AppState::Unreachable, Some(error))
        }
        _ if is_outdated => (AppState::Unreachable, Some(OUTDATED_REPORTS_MESSAGE.to_owned())),
        Some(failure) if record.last_good.is_none() => {
            (AppState::Failed, Some(failure.to_string()))
        }
        Some(failure) if is_current && report.is_settled => {
            (AppState::RolledBack, Some(failure.to_string()))
        }
        Some(failure) => (AppState::RollingBack, Some(failure.to_string())),
        None if is_good && is_current && report.is_complete => (AppState::Ready, None),
        None if is_good && is_current => (AppState::Degraded, None),
        None => (AppState::Deploying, None),
    };

    let mut problems = report.problems.clone();
    for problem in known.iter().flat_map(|reports| &reports.wait_problems) {
        if !problems.contains(problem) {
            problems.push(problem.clone());
        }
    }
    if !is_outdated {
        problems.extend(unattended_deploy_problem(app, record, report, deploy_age));
    }

    AppStatus {
        app: app.to_owned(),
        nodes: nodes(report),
        desired: record.intent.desired.clone(),
        by: record.intent.deploys.get(&record.intent.desired).map(|deploy| deploy.by.clone()),
        state,
        is_settled: report.is_settled,
        pace: if is_current && state != AppState::Unreachable { report.pace } else { Pace::AtRest },
        error,
        failed_service: failure.map(|failure| failure.service.clone()),
        has_no_member: failure.is_some_and(|failure| failure.has_no_member),
        log: if failure.is_some() { report.log.clone() } else { Vec::new() },
        revision: report.revision.clone(),
        services: if state == AppState::Unreachable {
            services_in_unknown_state(record)
        } else {
            report.services.clone()
        },
        volumes: report.volumes.clone(),
        problems,
    }
}

/// Returns a problem if a deploy that reached this member `age` ago should have reached the
/// coordinator, but has not.
fn unattended_deploy_problem(
    app: &AppName,
    record: &AppRecord,
    report: &AppReport,
    age: Duration,
) -> Option<Problem> {
    // An attempt that this member does not know must be newer than its own.
    let is_behind = report.attempt != record.intent.desired
        && (report.attempt.is_empty() || record.intent.deploys.contains_key(&report.attempt));
    if !is_behind || age <= DEPLOY_ARRIVAL_TIMEOUT {
        return None;
    }

    Some(AppCondition::DeployUnattended.of(app))
}

/// Returns placeholder reports for the services of an app whose state is unknown.
fn services_in_unknown_state(record: &AppRecord) -> Vec<ServiceReport> {
    let spec = record.spec(record.intent.desired.revision()).map(with_pre_start_jobs);
    let service = |(name, spec): (ServiceName, ServiceSpec)| ServiceReport {
        service: name,
        counts: None,
        kind: ServiceKind::of(&spec),
        job: None,
        is_uneven: false,
        published: Vec::new(),
        open: Vec::new(),
        hash_key: spec.hash_key.as_ref().map(ToString::to_string),
        unpublished: Vec::new(),
        opening_on: BTreeSet::new(),
        engine_problems: BTreeSet::new(),
        unreachable_nodes: BTreeSet::new(),
        depends_on: BTreeSet::new(),
        note: "unknown".to_owned(),
        tasks: Vec::new(),
    };
    spec.into_iter().flat_map(|spec| spec.services).map(service).collect()
}

/// Returns the status of an app that is no longer in the document, but still has a `report` among
/// `reports`.
fn removal_status(app: &AppName, report: &AppReport, reports: &AppReports) -> AppStatus {
    let mut status = AppStatus {
        app: app.to_owned(),
        nodes: nodes(report),
        desired: Attempt::default(),
        by: None,
        state: AppState::Removing,
        is_settled: false,
        pace: Pace::AtRest,
        error: None,
        failed_service: None,
        has_no_member: false,
        log: Vec::new(),
        revision: report.revision.clone(),
        services: report.services.clone(),
        volumes: Vec::new(),
        problems: Vec::new(),
    };
    if reports.is_outdated {
        status.state = AppState::Unreachable;
        status.error = Some(OUTDATED_REPORTS_MESSAGE.to_owned());
        status.services.clear();
    }
    status
}

async fn plan(agent: AgentContext, request: PlanRequest) -> Result<Vec<Step>, AgentError> {
    retry_while_unavailable(|| async {
        if let Some(node) = other_coordinator(&agent).await? {
            return agent.api().call_with_timeout(RESPONSE_TIMEOUT, node, &request).await;
        }
        let AssumedDeploy { view, members, .. } = assume_deploy(&agent, &request).await?;
        Ok(dry_run(view, &members))
    })
    .await
}

async fn plan_first_copies(
    agent: AgentContext,
    request: PlanCopies,
) -> Result<Vec<PlannedCopy>, AgentError> {
    retry_while_unavailable(|| async {
        if let Some(node) = other_coordinator(&agent).await? {
            return agent.api().call_with_timeout(RESPONSE_TIMEOUT, node, &request).await;
        }
        let AssumedDeploy { view, record, members } = assume_deploy(&agent, &request.0).await?;
        Ok(plan_copies(view, record, &members))
    })
    .await
}

async fn assume_deploy(
    agent: &AgentContext,
    request: &PlanRequest,
) -> Result<AssumedDeploy, AgentError> {
    own_reports(agent, Some(&request.app))?;
    let records = agent.cluster().apps();
    let seen = agent.cluster().observe_fleet().await?;
    agent.assume_deploy(&request.app, records.get(&request.app).map(AsRef::as_ref), request, &seen)
}

async fn own_command(
    agent: &AgentContext,
    request: &CommandRequest,
) -> Result<Vec<String>, AgentError> {
    // If the pause lasts longer, the command is tried anyway, and Docker explains why it fails.
    let _ = timeout(PAUSE_TIMEOUT, agent.tasks().gates.wait_and_hold_open(&request.app)).await;
    agent.tasks().exec_command(&request.app, request)
}

/// Returns the command line that runs `request` in a task, and the task's member. Local tasks are
/// preferred.
async fn command(agent: AgentContext, request: CommandRequest) -> Result<TaskCommand, AgentError> {
    match own_command(&agent, &request).await {
        Err(AgentError::NotFound(_)) => {}
        argv => return Ok(TaskCommand { node: agent.me(), argv: argv? }),
    }

    let report = current_report(&agent, &request.app).await?;
    let tasks = report.iter().flat_map(|report| &report.services);
    let tasks = tasks.flat_map(|service| &service.tasks);
    let is_target = |task: &&TaskReport| {
        task.id.service() == request.target.as_str() || task.id.to_string() == request.target
    };
    let mut tasks: Vec<&TaskReport> = tasks.filter(is_target).collect();
    tasks.sort_by_key(|task| task.state != TaskStateSummary::Ready);
    for task in &tasks {
        let Some(name) = task.node.as_ref().map(ToString::to_string) else { continue };
        let member = agent.cluster().find_member(name).await?;
        match agent.api().call(member.id, &GetOwnCommand(request.clone())).await {
            Err(AgentError::NotFound(_)) => {}
            argv => return Ok(TaskCommand { node: member.id, argv: argv? }),
        }
    }

    let reason = match tasks.first() {
        None => "has no task".to_owned(),
        Some(task) if task.state == TaskStateSummary::Ended => {
            format!("has exited ({})", task.problem)
        }
        Some(task) if task.restarts > 0 => format!("is restarting ({})", task.problem),
        Some(_) => "is not running".to_owned(),
    };
    let name = format!("{}/{}", request.app, request.target);
    let remedy = format!("use `raptor service run {name} CMD` to run a command in a new task");
    Err(AgentError::Conflict(format!("{name} {reason}; {remedy}")))
}

async fn logs(
    agent: AgentContext,
    query: LogsRequest,
) -> Result<impl Stream<Item = LogRecord>, AgentError> {
    let app = &query.app;
    let unknown = || AgentError::NotFound(format!("there is no app {app:?}"));
    let report = current_report(&agent, app).await?.ok_or_else(unknown)?;
    let is_known =
        |name: &&ServiceName| report.services.iter().any(|known| known.service == **name);
    if let Some(service) = query.service.as_ref().filter(|name| !is_known(name)) {
        return Err(AgentError::NotFound(format!("{app} has no service {service:?}")));
    }

    let names = nodes(&report);
    let members = agent.cluster().members().await?;
    // Removed tasks may have run on any member, and any member's gateway may have access logs.
    let grants = Arc::clone(&agent.cluster().document().grants);
    let is_asked = |member: &&Member| {
        let has_app = grants.get(&member.id).is_none_or(|grant| grant.apps.contains(app));
        names.contains(&member.name)
            || ((query.previous || query.access) && member.status == Status::Alive && has_app)
    };
    let nodes: BTreeSet<NodeId> = members.iter().filter(is_asked).map(|member| member.id).collect();
    Ok(app_logs::merged_log_stream(agent, query, nodes))
}

#[cfg(test)]
mod tests {
    use axum::body::to_bytes;
    use raptor_api::transport::{RawRequest, RawResponse};
    use raptor_api::{ApiClient, ClientError, Transport};
    use raptor_machines::config::AcceptConfig;
    use raptor_machines::config::Home;
    use raptor_mesh::StreamEndpoint;
    use raptor_mesh::stream::packet_channel::packet_channel;
    use raptor_model::identity::testing::key;
    use raptor_model::{AppIntent, Genesis};

    use super::*;
    use crate::cluster::Cluster;
    use crate::cluster::view::ViewWriter;

    use crate::cluster::handle::EventLoopHandle;
    use crate::server::routes::error_response;

    use crate::peers::client::PeerClient;
    use crate::peers::table::PeerTable;

    /// A coordinator that rejects every request, in the form that its router would use.
    struct Refusing(AgentError);

    #[async_trait::async_trait]
    impl Transport for Refusing {
        async fn send(&self, _: RawRequest) -> Result<RawResponse, ClientError> {
            let (head, body) = error_response(self.0.clone()).into_parts();
            Ok(RawResponse::from_parts(head, to_bytes(body, usize::MAX).await.unwrap().into()))
        }
    }

    async fn ask(rejection: AgentError) -> (AgentError, Duration) {
        let client = ApiClient::with_transport(Arc::new(Refusing(rejection)));
        let began = Instant::now();
        let ask = || async { Ok(client.call(&ListApps).await?) };
        (retry_while_unavailable(ask).await.unwrap_err(), began.elapsed())
    }

    #[test]
    fn deploy_that_the_coordinator_lacks_for_long_is_a_problem() {
        let is_unattended = |age: Duration, planned: &str| {
            // The command began long ago, as after a slow upload.
            let at = raptor_model::Timestamp::default();
            let deploy = raptor_model::DeployRecord::new(String::new(), at, None);
            let deploys = [("a".into(), deploy.clone()), ("b".into(), deploy)].into();
            let record = AppRecord {
                intent: AppIntent { desired: "b".into(), deploys, ..AppIntent::default() },
                ..AppRecord::default()
            };
            let report = AppReport { attempt: planned.into(), ..AppReport::default() };
            unattended_deploy_problem(&"shop".into(), &record, &report, age).is_some()
        };
        let long_ago = 2 * DEPLOY_ARRIVAL_TIMEOUT;
        let found = ["", "a", "b", "newer"].map(|planned| is_unattended(long_ago, planned));
        assert_eq!(found, [true, true, false, false]);
        assert!(!is_unattended(Duration::ZERO, "a"));
    }

    #[tokio::test(start_paused = true)]
    async fn rejection_of_the_coordinator_keeps_its_kind_and_is_not_repeated() {
        let invalid = AgentError::Invalid("cannot read the revision".to_owned());
        assert_eq!(ask(invalid.clone()).await, (invalid, Duration::ZERO));
    }

    #[tokio::test(start_paused = true)]
    async fn successor_of_a_stopping_coordinator_is_waited_for() {
        let (error, waited) = ask(AgentError::Stopping).await;
        assert!(matches!(error, AgentError::Unavailable(_)) && waited >= COORDINATOR_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn watch_fails_if_the_agent_stops_before_it_has_the_reports() {
        let directory = tempfile::tempdir().unwrap();
        let home = Home::new(directory.path());
        let me = key(1).node_id();
        let (channel, _driver) = packet_channel(me, 8);
        let streams =
            StreamEndpoint::new(&key(1), Arc::new(PeerTable::default()), channel).unwrap();
        let (handle, commands) = EventLoopHandle::new();
        let client = PeerClient::new(streams, handle.clone(), Arc::default());
        let genesis = Genesis { founder: me, nonce: 1, name: "test".parse().unwrap() };
        let view = ViewWriter::new(me, "web".parse().unwrap());
        let cluster = Cluster::new(genesis, view.reader(), handle.clone());
        let (agent, _queue) = AgentContext::new(
            Arc::new(crate::daemon::system::SystemHost),
            &key(1),
            handle,
            cluster,
            client,
            AcceptConfig::default(),
            &home,
        );

        // The document has no app, as after `service rm`. Only the reports could show its last
        // tasks.
        view.update(|view| view.has_document = true);
        drop(commands);
        let response = watch(agent, WatchApps::default()).await;
        assert_eq!(response.unwrap_err(), AgentError::Stopping);
    }

    #[test]
    fn outdated_report_makes_the_state_unknown() {
        let report = AppReport { is_complete: true, ..AppReport::default() };
        let silent_member = raptor_planner::problems::members::MemberCondition::TasksUnreported
            .on(&"web".parse().unwrap());
        let reports = AppReports {
            by_app: [("shop".into(), report.clone())].into(),
            is_outdated: true,
            wait_problems: vec![silent_member],
        };

        // The second app was deployed during the wait, so it has no report.
        for app in ["shop", "blog"] {
            let status = status(&app.into(), &AppRecord::default(), Some(&reports), Duration::ZERO);
            assert!(!status.has_known_tasks());
            assert_eq!(status.problems, reports.wait_problems);
        }
        assert!(!removal_status(&"shop".into(), &report, &reports).has_known_tasks());
        assert!(check_reports_current(&reports).is_err());
    }
}
