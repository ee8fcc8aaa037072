//! Apps: their states, plans, tasks and logs. The coordinator knows all of them; other members ask it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, Query, State};
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use bytes::Bytes;
use raptor_api::{
    AgentError, AppReport, AppState, AppStatus, CertificateStatus, CommandRequest, LogsRequest,
    MemberReport, PlanRequest, ReportedState, ServiceKind, ServiceReport, TaskAction, TaskCommand,
    TaskReport,
};
use raptor_model::{AppRecord, Attempt, Member, Name, NodeId, ServiceSpec, Status};
use raptor_planner::services::Step;
use raptor_planner::services::desired::with_jobs;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep, timeout};

use crate::AgentContext;
use crate::certificates::add_notes;
use crate::handle::Command;
use crate::http::server::{ErrorResponse, JsonResult, body};
use crate::http::{app_logs, volumes};
use crate::services::coordinator;

/// How long to wait for a new coordinator, and the time between two questions.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(7);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// How long one answer may take. A member that died is called failed only after some seconds.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// The states of all apps by name, as the coordinator reports them.
type Reports = BTreeMap<String, AppReport>;

pub(super) fn routes() -> Router<AgentContext> {
    Router::new()
        .route("/v1/apps", get(apps))
        .route("/v1/apps/reports", get(reports))
        .route("/v1/apps/member", get(member).post(orders))
        .route("/v1/apps/member/log", get(task_log))
        .route("/v1/certificates", get(certificates))
        .route("/v1/apps/{app}/plan", post(plan))
        .route("/v1/apps/{app}/command", post(command))
        .route("/v1/apps/{app}/task-command", post(own_command))
        .route("/v1/apps/{app}/logs", get(logs).post(own_logs))
        .route("/v1/volumes/own", get(volumes::own))
        .route("/v1/volumes", get(volumes::list).post(volumes::create).delete(volumes::remove))
}

/// Which report of a member is known.
#[derive(Deserialize)]
struct After {
    after: u64,
}

/// Which task.
#[derive(Deserialize)]
struct OneTask {
    task: String,
}

async fn member(
    State(services): State<AgentContext>,
    Query(After { after }): Query<After>,
) -> Json<MemberReport> {
    Json(services.apps().own_report(after).await)
}

async fn orders(State(services): State<AgentContext>, bytes: Bytes) -> JsonResult<MemberReport> {
    let actions: Vec<TaskAction> = body(&bytes)?;
    Ok(Json(services.apps().act(actions).await?))
}

async fn task_log(
    State(services): State<AgentContext>,
    Query(OneTask { task }): Query<OneTask>,
) -> Json<Vec<String>> {
    Json(services.apps().last_lines(&task).await)
}

/// What this member knows as the coordinator.
async fn reports(State(services): State<AgentContext>) -> JsonResult<Reports> {
    Ok(Json(own_reports(&services)?))
}

fn own_reports(services: &AgentContext) -> Result<Reports, AgentError> {
    let reports = services.apps().reports.borrow().clone();
    let has_no_apps = services.apps().records.borrow().as_ref().is_some_and(|it| it.is_empty());
    match reports {
        Some(reports) => Ok(Arc::unwrap_or_clone(reports)),
        None if has_no_apps => Ok(Reports::new()),
        None => Err(AgentError::Unavailable("this member does not plan the apps".to_owned())),
    }
}

/// Asks the coordinator, wherever it is. Waits while a new one gets ready.
async fn ask_coordinator<T: DeserializeOwned>(
    services: &AgentContext,
    method: Method,
    path: &str,
    body: Bytes,
    own: impl Fn() -> Result<T, AgentError>,
) -> Result<T, AgentError> {
    let deadline = Instant::now() + COORDINATOR_TIMEOUT;
    loop {
        let seen = services.handle().ask(Command::Fleet).await?;
        let answer = match coordinator(&seen) {
            Some(node) if node != services.me() => {
                let answer = services.ask_member(node, method.clone(), path, body.clone());
                let late = || AgentError::Unavailable(format!("{} does not answer", node.short()));
                timeout(ANSWER_TIMEOUT, answer).await.unwrap_or_else(|_| Err(late()))
            }
            _ => own(),
        };
        match answer {
            Err(AgentError::Unavailable(_)) if Instant::now() < deadline => {}
            answer => return answer,
        }
        sleep(RETRY_INTERVAL).await;
    }
}

async fn all_reports(services: &AgentContext) -> Result<Reports, AgentError> {
    let own = || own_reports(services);
    ask_coordinator(services, Method::GET, "/v1/apps/reports", Bytes::new(), own).await
}

async fn apps(State(services): State<AgentContext>) -> JsonResult<Vec<AppStatus>> {
    let records = services.handle().ask(Command::Apps).await?;
    let reports = all_reports(&services).await.ok();
    let removed = reports.iter().flatten().filter(|(app, _)| !records.contains_key(*app));
    let removed: Vec<AppStatus> = removed.map(|(app, report)| removing(app, report)).collect();
    let status = |(app, record): (&String, &AppRecord)| status(app, record, reports.as_ref());
    let mut apps: Vec<AppStatus> = records.iter().map(status).chain(removed).collect();
    add_notes(&mut apps, &services.certificates());
    Ok(Json(apps))
}

async fn certificates(State(services): State<AgentContext>) -> Json<Vec<CertificateStatus>> {
    Json(services.certificates())
}

/// The members that have tasks.
fn nodes(report: &AppReport) -> Vec<Name> {
    let tasks = report.services.iter().flat_map(|service| &service.tasks);
    let nodes: BTreeSet<&Name> = tasks.filter_map(|task| task.node.as_ref()).collect();
    nodes.into_iter().cloned().collect()
}

/// `known` are the reports of the coordinator; none if it does not answer.
fn status(app: &str, record: &AppRecord, known: Option<&Reports>) -> AppStatus {
    let empty = AppReport::default();
    let report = known.and_then(|reports| reports.get(app)).unwrap_or(&empty);
    let is_good = record.last_good.as_ref() == Some(record.desired.revision());
    let failure = record.failed.get(&record.desired);
    let is_current = report.attempt == record.desired;
    let (state, error) = match failure {
        _ if known.is_none() => {
            let error = "no member answers that knows; `raptor members` shows why".to_owned();
            (AppState::Unreachable, Some(error))
        }
        Some(why) if record.last_good.is_none() => (AppState::Failed, Some(why.clone())),
        Some(why) if is_current && report.is_settled => (AppState::RolledBack, Some(why.clone())),
        Some(why) => (AppState::RollingBack, Some(why.clone())),
        None if is_good && is_current && report.is_complete => (AppState::Ready, None),
        None if is_good && is_current => (AppState::Degraded, None),
        None => (AppState::Deploying, None),
    };
    AppStatus {
        app: app.to_owned(),
        nodes: nodes(report),
        desired: record.desired.clone(),
        by: record.deploys.get(&record.desired).map(|deploy| deploy.by.clone()),
        state,
        is_settled: report.is_settled,
        error,
        log: if failure.is_some() { report.log.clone() } else { Vec::new() },
        revision: report.revision.clone(),
        services: if known.is_none() { unknown(record) } else { report.services.clone() },
    }
}

/// The services of an app while nobody knows how they are.
fn unknown(record: &AppRecord) -> Vec<ServiceReport> {
    let spec = record.spec(record.desired.revision()).map(with_jobs);
    let service = |(name, spec): (String, ServiceSpec)| ServiceReport {
        service: name,
        ready: 0,
        replicas: 0,
        kind: ServiceKind::of(&spec),
        published: Vec::new(),
        unpublished: Vec::new(),
        note: "unknown".to_owned(),
        tasks: Vec::new(),
    };
    spec.into_iter().flat_map(|spec| spec.services).map(service).collect()
}

fn removing(app: &str, report: &AppReport) -> AppStatus {
    AppStatus {
        app: app.to_owned(),
        nodes: nodes(report),
        desired: Attempt::default(),
        by: None,
        state: AppState::Removing,
        is_settled: false,
        error: None,
        log: Vec::new(),
        revision: report.revision.clone(),
        services: report.services.clone(),
    }
}

async fn plan(
    State(services): State<AgentContext>,
    Path(app): Path<String>,
    bytes: Bytes,
) -> JsonResult<Vec<Step>> {
    let request: PlanRequest = body(&bytes)?;
    let records = services.handle().ask(Command::Apps).await?;
    let seen = services.handle().ask(Command::Fleet).await?;
    let own = || {
        own_reports(&services)?;
        services.dry_run(&app, records.get(&app), &request, &seen)
    };
    let path = format!("/v1/apps/{app}/plan");
    Ok(Json(ask_coordinator(&services, Method::POST, &path, bytes.clone(), own).await?))
}

async fn own_command(
    State(services): State<AgentContext>,
    Path(app): Path<String>,
    bytes: Bytes,
) -> JsonResult<TaskCommand> {
    let request: CommandRequest = body(&bytes)?;
    let argv = services.apps().command(&app, &request)?;
    Ok(Json(TaskCommand { node: services.me(), argv }))
}

/// The command for a task of this member, else of another.
async fn command(
    State(services): State<AgentContext>,
    Path(app): Path<String>,
    bytes: Bytes,
) -> Result<Response, ErrorResponse> {
    let request: CommandRequest = body(&bytes)?;
    let missing = match services.apps().command(&app, &request) {
        Err(error @ AgentError::NotFound(_)) => error,
        argv => return Ok(Json(TaskCommand { node: services.me(), argv: argv? }).into_response()),
    };
    let reports = all_reports(&services).await?;
    let tasks = reports.get(&app).into_iter().flat_map(|report| &report.services);
    let tasks = tasks.flat_map(|service| &service.tasks);
    let is_meant = |task: &&TaskReport| {
        task.id.service() == request.target || task.id.to_string() == request.target
    };
    let task = tasks.filter(is_meant).min_by_key(|task| task.state != ReportedState::Ready);
    let name = task.and_then(|task| task.node.clone()).ok_or(missing)?;
    let node = services.handle().ask(|reply| Command::Find(name.to_string(), reply)).await?;
    let path = format!("/v1/apps/{app}/task-command");
    let answer: TaskCommand = services.ask_member(node.id, Method::POST, &path, bytes).await?;
    Ok((StatusCode::OK, Json(answer)).into_response())
}

async fn own_logs(
    State(services): State<AgentContext>,
    Path(app): Path<String>,
    bytes: Bytes,
) -> Result<Response, ErrorResponse> {
    let query: LogsRequest = body(&bytes)?;
    Ok(app_logs::own(services.apps().logs(&app, &query)))
}

async fn logs(
    State(services): State<AgentContext>,
    Path(app): Path<String>,
    Query(query): Query<LogsRequest>,
) -> Result<Response, ErrorResponse> {
    let reports = all_reports(&services).await?;
    let unknown = || AgentError::NotFound(format!("there is no app {app:?}"));
    let report = reports.get(&app).ok_or_else(unknown)?;
    let is_known = |name: &&String| report.services.iter().any(|known| known.service == **name);
    if let Some(service) = query.service.as_ref().filter(|name| !is_known(name)) {
        return Err(AgentError::NotFound(format!("{app} has no service {service:?}")).into());
    }
    let names = nodes(report);
    let members = services.handle().ask(Command::Members).await?;
    // Tasks that are gone may have run anywhere.
    let is_asked = |member: &&Member| {
        names.contains(&member.name) || (query.previous && member.status == Status::Alive)
    };
    let nodes: BTreeSet<NodeId> = members.iter().filter(is_asked).map(|it| it.id).collect();
    Ok(app_logs::merged(services, app, query, nodes))
}
