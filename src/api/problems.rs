//! The cluster's list of problems, which `status`, `plan` and the web page show. Pure.

use raptor_model::gateway::ListenerError;
use raptor_model::{JobState, Problem, ProblemKind, Severity};
use raptor_planner::machines::{BlockReason, BlockedAction, FleetPlan};

use crate::{
    AgentStatus, AppState, AppStatus, JobReport, ReportedState, ServiceReport, UnpublishedPort,
};

/// For a port that nobody has agreed to open on a public address.
pub const CONSENT_REMEDY: &str =
    "`raptor deploy` asks whether to open it; `x-scope: private` at the port keeps it closed";

/// For a rule whose machines could not be replaced.
pub const REPLACEMENT_REMEDY: &str = "add a spare host with `raptor pool add USER@HOST`, install Docker on two \
    computers, or name a cloud with `raptor scale N --compute-type TYPE`";

/// Problems first, then warnings. `fleet` and `apps` are none if the agent did not tell them in time.
pub fn cluster_problems(
    agent: &AgentStatus,
    fleet: Option<&FleetPlan>,
    apps: Option<&[AppStatus]>,
) -> Vec<Problem> {
    let untold = |what: &str| vec![unknown(what, &format!("{} did not tell in time", agent.name))];
    let mut problems = agent.own_problems();
    problems.extend(fleet.map_or_else(|| untold("the machines"), fleet_problems));
    problems.extend(
        apps.map_or_else(
            || untold("the apps"),
            |apps| apps.iter().flat_map(app_problems).collect(),
        ),
    );
    problems.sort();
    problems.dedup();
    problems
}

/// For what could not be checked.
pub fn unknown(what: &str, why: &str) -> Problem {
    let message = format!("the state of {what} is unknown: {why}");
    Problem::with_command(ProblemKind::Unknown, message, "members", "shows who answers")
}

fn fleet_problems(fleet: &FleetPlan) -> Vec<Problem> {
    let problem = |message: String, remedy: Option<(&str, &str)>| {
        let (command, effect) = remedy.unwrap_or(("plan", "shows what the members do about it"));
        Problem::with_command(ProblemKind::Fleet, message, command, effect)
    };
    let mut problems = Vec::new();
    for rule in fleet.rules.iter().filter(|rule| !rule.holds()) {
        let mut waits =
            fleet.waits.iter().filter(|wait| wait.rule.iter().all(|of| *of == rule.rule));
        let remedy = waits.find_map(fleet_remedy);
        problems.push(problem(rule.to_string(), remedy).warning_if(rule.alive >= rule.min));
    }
    // A rule that does not hold stands for what it waits for. Without rules, nobody has asked for anything.
    let are_waits_news = problems.is_empty() && !fleet.rules.is_empty();
    for rule in fleet.rules.iter().filter(|rule| rule.holds()) {
        if let Some(warning) = rule.replacement_warning() {
            let message = format!("rule {}: {warning}", rule.rule);
            problems.push(Problem::new(ProblemKind::Fleet, message, REPLACEMENT_REMEDY).warning());
        }
    }
    for name in &fleet.overdue {
        let (message, command) =
            (format!("{name} has expired, but is not destroyed"), format!("destroy {name}"));
        problems.push(problem(message, Some((&command, "destroys it, or says why it cannot"))));
    }
    for wait in &fleet.waits {
        let is_planned = matches!(wait.why, BlockReason::NotExpiring | BlockReason::Expiring);
        if wait.why == BlockReason::HasData || (are_waits_news && !is_planned) {
            problems.push(problem(wait.message.clone(), fleet_remedy(wait)).warning());
        }
    }
    problems
}

/// A command and its effect; none if the members see to it.
fn fleet_remedy(wait: &BlockedAction) -> Option<(&'static str, &'static str)> {
    Some(match wait.why {
        BlockReason::Paused => ("config set fleet.paused false", "resumes healing"),
        BlockReason::NoDriver | BlockReason::BackOff => {
            ("plan", "says why; check that a member can use the rule's compute type")
        }
        BlockReason::FleetMaximum | BlockReason::RateLimited => {
            ("rule ls", "shows the rule; lower it, or raise the limit")
        }
        BlockReason::TooManyUnhealthy => {
            ("members", "shows who has failed; start them, or remove them with `raptor prune`")
        }
        BlockReason::HasData => (
            "volume ls",
            "shows the data; save it, then destroy the machine. `raptor volume rm PATH` forgets an absolute \
             path of a removed app",
        ),
        BlockReason::Unmanaged | BlockReason::NeededElsewhere => {
            ("plan", "names the machine; remove it yourself, or change the rule")
        }
        _ => return None,
    })
}

fn app_problems(app: &AppStatus) -> Vec<Problem> {
    let (name, why) = (&app.app, app.error.as_deref().unwrap_or_default());
    let deploy = |message: String| {
        let (command, effect) =
            (format!("logs {name} --previous"), "shows more; then deploy again");
        Problem::with_command(ProblemKind::Deploy, message, &command, effect)
    };
    let mut problems = app.problems.clone();
    match app.state {
        AppState::Unreachable => {
            return vec![unknown("the apps", "the coordinator is slow or unreachable")];
        }
        AppState::Failed => problems.push(deploy(format!("{name} has never been ready: {why}"))),
        AppState::RollingBack | AppState::RolledBack => {
            problems.push(deploy(format!("the last deploy of {name} failed: {why}")).warning());
        }
        AppState::Deploying | AppState::Ready | AppState::Degraded | AppState::Removing => {}
    }
    for service in &app.services {
        let name = format!("{name}/{}", service.service);
        let engine = |error: &String| Problem::from_error(ProblemKind::Engine, error, "restart it");
        problems.extend(service.engine_problems.iter().map(engine));
        problems.extend(task_problems(&name, service));
        match &service.job {
            Some(job) => problems.extend(job_problem(&name, app, service, job)),
            None => problems.extend(readiness_problem(&name, app, service)),
        }
        problems.extend(service.unpublished.iter().map(|port| port_problem(&name, port)));
        for closed in service.open.iter().filter(|ports| ports.awaits_consent) {
            let message = format!("{name}: {} is closed to the internet", closed.place());
            problems.push(Problem::new(ProblemKind::Port, message, CONSENT_REMEDY).warning());
        }
        if service.is_uneven {
            let message = format!(
                "{name}: one member or computer has several replicas that another could take"
            );
            let remedy = "they are spread again when the cluster is quiet";
            problems.push(Problem::new(ProblemKind::Spread, message, remedy).warning());
        }
    }
    problems
}

fn port_problem(name: &str, port: &UnpublishedPort) -> Problem {
    let remedy = match port.cause {
        ListenerError::Taken { .. } => {
            "stop the program that has the port, or publish another port"
        }
        ListenerError::Conflict { .. } => "give one of the two services another port, host or path",
        ListenerError::Denied { .. } => {
            "publish port 1024 or higher, or name members with root in the port's `x-machines`"
        }
        ListenerError::Failed { .. } => {
            "check the address, or name the members that have it in the port's `x-machines`"
        }
    };
    Problem::new(ProblemKind::Port, format!("{name}: {}", port.message), remedy)
}

fn with_logs(kind: ProblemKind, message: String, name: &str) -> Problem {
    Problem::with_command(kind, message, &format!("logs {name}"), "usually says why")
}

/// The worst of its tasks stands for all of them.
fn task_problems(name: &str, service: &ServiceReport) -> Option<Problem> {
    let troubled = service.tasks.iter().filter_map(|task| Some((task.severity?, task)));
    let (severity, task) = troubled.min_by_key(|(severity, _)| *severity)?;
    let place = task.node.as_ref().map(|node| format!(" on {node}")).unwrap_or_default();
    let problem = with_logs(ProblemKind::Task, format!("{name}{place}: {}", task.note), name);
    Some(problem.warning_if(severity == Severity::Warning))
}

fn readiness_problem(name: &str, app: &AppStatus, service: &ServiceReport) -> Option<Problem> {
    let ServiceReport { ready, replicas, note, tasks, .. } = service;
    if ready >= replicas || app.state == AppState::Failed {
        return None;
    }
    // `ready` leaves out the tasks that are being replaced, although they serve.
    let serving = tasks.iter().filter(|task| task.state == ReportedState::Ready).count();
    let is_deploying = app.state == AppState::Deploying;
    let is_harmless = serving >= *replicas as usize || (is_deploying && serving > 0);
    let why = if note.is_empty() { "its tasks are on their way" } else { note };
    let message = format!("{name} {ready}/{replicas}: {why}");
    let problem = if tasks.is_empty() || !service.engine_problems.is_empty() {
        let command = format!("service inspect {name}");
        Problem::with_command(ProblemKind::Service, message, &command, "shows what it waits for")
    } else {
        with_logs(ProblemKind::Service, message, name)
    };
    Some(problem.warning_if(is_harmless))
}

fn job_problem(
    name: &str,
    app: &AppStatus,
    service: &ServiceReport,
    job: &JobReport,
) -> Option<Problem> {
    let is_blamed = matches!(app.state, AppState::RollingBack | AppState::RolledBack)
        && app.error.as_ref().is_some_and(|why| why.starts_with(&format!("{}: ", service.service)));
    let what = match job.state {
        Some(JobState::Unknown) => "the outcome of its last run is unknown",
        Some(JobState::Failed) if !is_blamed => "its last run has failed",
        Some(JobState::Running) if job.is_missed => {
            let message =
                format!("{name}: a scheduled run was skipped, because the last one goes on");
            let command = format!("service stop {name}");
            return Some(
                Problem::with_command(ProblemKind::Job, message, &command, "ends it").warning(),
            );
        }
        _ if job.is_missed => "it could not begin at its last scheduled time",
        _ => return None,
    };
    let remedy = format!(
        "`raptor service restart {name}` runs it again, `raptor service stop {name}` gives it up"
    );
    Some(Problem::new(ProblemKind::Job, format!("{name}: {what}"), remedy))
}

#[cfg(test)]
mod tests;
