//! Chooses the words of every [`Problem`]. No other module creates one.
//!
//! This file derives the problems that follow from the status of the apps and the fleet. Other code
//! reports what it has found as a *condition*: a variant that carries facts, from the module for
//! [`members`], [`apps`], [`volumes`], the [`cluster`], or the [`hosts`] that `doctor` examines.

pub mod apps;
mod causes;
pub mod cluster;
pub mod faults;
pub mod hosts;
mod jobs;
pub mod members;
pub mod missing_members;
pub mod upgrade;
pub mod volumes;

use std::collections::BTreeSet;
use std::fmt::Display;

use raptor_model::gateway::{HTTP_PORT, HTTPS_PORT, ListenerError};
use raptor_model::{Name, Problem, Reason, Remedy, Severity, Subject, SubjectKind, steps};

use crate::machines::{BlockReason, BlockedAction, FleetPlan};
use crate::problems::causes::{Dependencies, group_by_cause};
use crate::problems::jobs::{has_failed_the_deploy, job_problem};
use crate::services::plan::Pace;
use crate::services::status::{
    AppState, AppStatus, ForwardingFault, ServiceReport, TaskCounts, TaskReport, TaskStateSummary,
    UnpublishedPort,
};

/// Returns the advice for a port that is closed because no user has agreed to open it on a public
/// address.
pub fn consent_remedy() -> Remedy {
    steps![
        "run `raptor deploy`, which asks whether to open it",
        "to keep it closed, set `x-scope: private` on the port",
    ]
}

/// Returns the advice if port 80 or 443 does not lead to the gateway.
pub fn share_web_ports() -> Remedy {
    steps![
        "leave the port to raptor, or make sure that the web server on it is running and forwards all \
         other host names to the ports in certificates.http_port and certificates.https_port",
        "the guide \"Run beside nginx or Caddy\" has the configuration, including \
         gateway.proxy_protocol_ports",
    ]
}

const CHANGE_RANGE_REMEDY: &str =
    "choose another range with `raptor config set mesh.ipv4_range NETWORK`";

/// The advice for a rule that would be unable to replace a failed machine.
pub const REPLACEMENT_REMEDY: &str = "add a spare host with `raptor pool add USER@HOST`, install Docker \
    on two hosts, or name a cloud with `raptor scale N --compute-type TYPE`";

/// The arguments of the `raptor` command that resumes the fleet's self-healing.
const RESUME_HEALING: &str = "config set fleet.paused false";

/// Returns one problem for each root cause, the worst first, followed by the warnings.
///
/// `agent_problems` are those that the agent of `member` has found by itself. `fleet` and `apps` are
/// `None` if that agent did not send them in time.
pub fn cluster_problems(
    member: &Name,
    agent_problems: &[Problem],
    fleet: Option<&FleetPlan>,
    apps: Option<&[AppStatus]>,
) -> Vec<Problem> {
    let too_late = format!("{member} did not respond in time");
    let mut problems = agent_problems.to_vec();
    match fleet {
        Some(fleet) => problems.extend(fleet_problems(fleet)),
        None => problems.push(unknown(Reason::MachinesUnknown, None, "the machines", &too_late)),
    }
    match apps {
        Some(apps) => problems.extend(apps.iter().flat_map(app_problems)),
        None => problems.push(unknown(Reason::AppsUnknown, None, "the apps", &too_late)),
    }

    problems.sort();
    problems.dedup();
    // The same fault can be a problem for one service and a warning for another.
    let urgent = problems.iter().filter(|problem| !problem.is_warning());
    let redundant: BTreeSet<Problem> = urgent.cloned().map(Problem::into_warning).collect();
    problems.retain(|problem| !redundant.contains(problem));
    let apps = apps.unwrap_or_default();
    group_by_cause(&problems, &dependencies(apps), &unobservable_services(apps))
}

/// Returns the services that may be running, even if none of their tasks is known to be ready.
fn unobservable_services(apps: &[AppStatus]) -> BTreeSet<Subject> {
    let mut subjects = BTreeSet::new();
    for app in apps {
        for service in app.services.iter().filter(|service| service.has_unobservable_tasks()) {
            subjects.insert(Subject::service(&app.app, &service.service));
        }
    }
    subjects
}

fn dependencies(apps: &[AppStatus]) -> Dependencies {
    let mut dependencies = Dependencies::new();
    for app in apps {
        for service in &app.services {
            let subject = Subject::service(&app.app, &service.service);
            dependencies.insert(subject, service.depends_on.clone());
        }
    }
    dependencies
}

/// Returns the problem that a client reports when its agent is unreachable. `why` is the
/// connection's error.
pub fn unreachable_agent_problem(why: &str) -> Problem {
    unknown(Reason::AgentUnreachable, None, "the cluster", why)
}

/// Returns a problem which says that the state of `what` is unknown, for the reason `why`.
fn unknown(reason: Reason, subject: Option<Subject>, what: &str, why: &str) -> Problem {
    let message = format!("the state of {what} is unknown: {why}");
    Problem::with_command(reason, subject, message, "members", "shows which members are reachable")
}

/// Returns the problems and warnings about rules that are not met, overdue machines, and blocked
/// fleet actions.
fn fleet_problems(fleet: &FleetPlan) -> Vec<Problem> {
    let problem =
        |reason, subject: Option<Subject>, message: String, advice: Option<FleetAdvice>| {
            let advice = advice.unwrap_or(FleetAdvice::new(
                "plan",
                "shows what the cluster is doing about it",
                &[],
            ));
            let later: Remedy = advice.later.iter().map(|step| (*step).to_owned()).collect();
            Problem::with_command(reason, subject, message, advice.command, advice.effect)
                .then(later)
        };
    let rule_subject = |rule: &String| Subject::new(SubjectKind::Rule, rule);

    let mut problems = Vec::new();
    for rule in fleet.rules.iter().filter(|rule| !rule.is_satisfied()) {
        let mut waits =
            fleet.waits.iter().filter(|wait| wait.rule.iter().all(|of| *of == rule.rule));
        let remedy = waits.find_map(fleet_remedy);
        let mut not_met =
            problem(Reason::RuleNotMet, Some(rule_subject(&rule.rule)), rule.to_string(), remedy);
        not_met.subjects.extend(rule.unreachable.iter().map(Subject::member));
        problems.push(not_met.into_warning_if(rule.alive >= rule.min));
    }

    // The problem of an unmet rule already covers what that rule waits for. Without rules, no user
    // expects the fleet to act.
    let should_report_waits = problems.is_empty() && !fleet.rules.is_empty();
    for rule in fleet.rules.iter().filter(|rule| rule.is_satisfied()) {
        if let Some(warning) = rule.replacement_warning() {
            let message = format!("rule {}: {warning}", rule.rule);
            let subjects = [rule_subject(&rule.rule)];
            problems.push(
                Problem::new(Reason::RuleCannotReplace, subjects, message, REPLACEMENT_REMEDY)
                    .into_warning(),
            );
        }
    }

    for name in &fleet.overdue {
        let message = format!("{name} has expired, but has not been destroyed");
        let command = format!("destroy {name}");
        let effect = "destroys it, or says why it cannot";
        problems.push(Problem::with_command(
            Reason::MachineOverdue,
            [Subject::member(name)],
            message,
            &command,
            effect,
        ));
    }

    for wait in &fleet.waits {
        let is_planned = matches!(wait.why, BlockReason::NotExpiring | BlockReason::Expiring);
        if wait.why == BlockReason::HasData || (should_report_waits && !is_planned) {
            let rule = wait.rule.as_ref().map(rule_subject);
            let waits = problem(Reason::FleetWaits, rule, wait.message.clone(), fleet_remedy(wait));
            problems.push(waits.into_warning());
        }
    }
    problems
}

/// The command that unblocks a fleet action, what it does, and what the user does next.
struct FleetAdvice {
    command: &'static str,
    effect: &'static str,
    later: &'static [&'static str],
}

impl FleetAdvice {
    fn new(command: &'static str, effect: &'static str, later: &'static [&'static str]) -> Self {
        Self { command, effect, later }
    }
}

/// Returns the advice for a blocked fleet action, or `None` if the user need not act.
fn fleet_remedy(wait: &BlockedAction) -> Option<FleetAdvice> {
    Some(match wait.why {
        BlockReason::Paused => FleetAdvice::new(RESUME_HEALING, "resumes healing", &[]),
        BlockReason::NoDriver | BlockReason::BackOff => FleetAdvice::new(
            "plan",
            "says why",
            &["check that a member can use the rule's compute type"],
        ),
        BlockReason::FleetMaximum | BlockReason::RateLimited => {
            FleetAdvice::new("rule ls", "shows the rule", &["lower it, or raise the limit"])
        }
        BlockReason::TooManyUnhealthy => FleetAdvice::new(
            "members",
            "shows which members have failed",
            &["start them, or remove them with `raptor prune`"],
        ),
        BlockReason::HasData => FleetAdvice::new(
            "volume ls",
            "shows the data",
            &["`raptor destroy NODE` moves the data off that member, or says how to save it"],
        ),
        BlockReason::Unmanaged | BlockReason::NeededElsewhere => FleetAdvice::new(
            "plan",
            "names the machine",
            &["remove it yourself, or change the rule"],
        ),
        _ => return None,
    })
}

fn app_problems(app: &AppStatus) -> Vec<Problem> {
    let name = &app.app;
    let why = app.error.as_deref().unwrap_or_default();
    let deploy = |reason, message: String, command: &str| {
        Problem::with_command(reason, [Subject::app(name)], message, command, "shows more")
            .then("correct the cause, and deploy again")
    };

    let mut problems = app.problems.clone();
    match app.state {
        AppState::Unreachable => {
            let why = "the coordinator is slow or unreachable";
            // These problems name the members that the coordinator is waiting for.
            problems.retain(|problem| {
                matches!(problem.reason, Reason::TasksUnknown | Reason::OrdersIgnored)
            });
            problems.push(unknown(Reason::AppsUnknown, None, "the apps", why));
            return problems;
        }
        AppState::Failed => {
            let why = app.later_failure().unwrap_or_else(|| why.to_owned());
            let message = format!("{name} has never been ready: {why}");
            problems.push(deploy(Reason::NeverReady, message, &format!("logs {name}")));
        }
        AppState::RollingBack | AppState::RolledBack => {
            let message = format!("the last deploy of {name} failed: {why}");
            let command = format!("logs {name} --previous");
            let mut warning = deploy(Reason::RolledBack, message, &command).into_warning();

            // This warning replaces the problem of the failed job. Naming the job as a subject
            // keeps an earlier failure of that job from being reported as resolved.
            let failed_job =
                app.services.iter().find(|service| has_failed_the_deploy(app, service));
            warning.subjects.extend(failed_job.map(|job| Subject::service(name, &job.service)));
            problems.push(warning);
        }
        AppState::Deploying | AppState::Ready | AppState::Degraded | AppState::Removing => {}
    }

    for service in &app.services {
        problems.extend(service_problems(app, service));
    }
    problems
}

fn service_problems(app: &AppStatus, service: &ServiceReport) -> Vec<Problem> {
    let subject = Subject::service(&app.app, &service.service);
    let name = &subject.name;

    let mut problems: Vec<Problem> = service.engine_problems.iter().cloned().collect();
    problems.extend(task_problem(&subject, service));
    match &service.job {
        Some(job) => problems.extend(job_problem(&subject, app, service, job)),
        None => problems.extend(readiness_problem(&subject, app, service)),
    }
    problems.extend(service.unpublished.iter().map(|port| port_problem(&subject, port)));

    for closed in service.open.iter().filter(|ports| ports.awaits_consent) {
        let message = format!("{name}: {} is closed to the internet", closed.describe_exposure());
        let ports = closed.ports.iter().map(|port| Subject::new(SubjectKind::Port, port));
        let members = closed.members.iter().map(Subject::member);
        let subjects = ports.chain(members).chain([subject.clone()]);
        problems.push(
            Problem::new(Reason::PortAwaitsConsent, subjects, message, consent_remedy())
                .into_warning(),
        );
    }
    if service.is_uneven {
        let message = format!(
            "{name}: several replicas run on the same member or host, although another is available"
        );
        let remedy = "raptor rebalances them when the cluster is stable";
        problems
            .push(Problem::new(Reason::ReplicasUneven, [subject], message, remedy).into_warning());
    }
    problems
}

fn port_problem(service: &Subject, port: &UnpublishedPort) -> Problem {
    let problem = |reason, place: &dyn Display, remedy: Remedy| {
        let members = port.members.iter().map(Subject::member);
        let subjects = members.chain([service.clone(), Subject::new(SubjectKind::Port, place)]);
        Problem::new(reason, subjects, format!("{}: {}", service.name, port.message), remedy)
    };

    match &port.cause {
        ListenerError::Taken { port: number, .. }
            if port.forwarding == Some(ForwardingFault::BehindLogin) =>
        {
            let remedy = steps![
                "let the web server forward OPTIONS requests with the header Raptor-Probe without a login",
                "they never reach the app",
            ];
            problem(Reason::PortTaken, number, remedy).into_warning()
        }
        ListenerError::Taken { port: port @ (HTTP_PORT | HTTPS_PORT), .. } => {
            problem(Reason::PortTaken, port, share_web_ports())
        }
        ListenerError::Taken { port, .. } => problem(
            Reason::PortTaken,
            port,
            steps!["stop the process that uses the port, or publish another port"],
        ),
        ListenerError::Conflict { address, .. } => problem(
            Reason::PortConflict,
            address,
            steps!["give one of the two services another port, host or path"],
        ),
        ListenerError::Denied { address } => problem(
            Reason::PortDenied,
            address,
            steps![
                "publish port 1024 or higher, or name members with root in the port's `x-machines`"
            ],
        ),
        ListenerError::Failed { address, .. } => problem(
            Reason::PortFailed,
            address,
            steps![
                "check the address, or name the members that have it in the port's `x-machines`"
            ],
        ),
    }
}

/// Returns the problem of the service's most severely troubled task, which represents all its
/// tasks.
fn task_problem(subject: &Subject, service: &ServiceReport) -> Option<Problem> {
    let troubled = service.tasks.iter().filter_map(|task| Some((task.severity?, task)));
    let (severity, task) = troubled.min_by_key(|(severity, _)| *severity)?;

    let name = &subject.name;
    let place = task.node.as_ref().map_or_default(|node| format!(" on {node}"));
    let message = format!("{name}{place}: {}", task.note);
    let subjects = task.node.iter().map(Subject::member).chain([subject.clone()]);
    let reason = if task.is_unstoppable { Reason::TaskNotStopped } else { Reason::TaskRestarts };
    let TaskAdvice { remedy, command } = task_remedy(name, task);
    let problem = Problem::new(reason, subjects, message, remedy).with_suggested_command(&command);
    Some(problem.into_warning_if(severity == Severity::Warning))
}

/// What the user should do about a problem.
struct TaskAdvice {
    /// The advice, which quotes the command.
    remedy: Remedy,
    /// The arguments of the suggested `raptor` command.
    command: String,
}

/// Returns the remedy for a `task` of `service` that is not ready, or that keeps restarting.
fn task_remedy(service: &str, task: &TaskReport) -> TaskAdvice {
    if task.is_unstoppable {
        let command = format!("service tasks {service}");
        let remedy = steps![
            "restart Docker or the machine that runs the task (`raptor {command}` names it)"
        ];
        return TaskAdvice { remedy, command };
    }

    if task.is_out_of_memory {
        let command = format!("top {} --since 1h", task.id.app());
        let mut remedy =
            format!("free memory on its member (`raptor {command}` shows the memory usage)");
        // A process task has no memory limit.
        if task.is_container {
            remedy = format!("raise its `mem_limit` and run `raptor deploy`, or {remedy}");
        }
        return TaskAdvice { remedy: remedy.into(), command };
    }

    if task.state == TaskStateSummary::Ended {
        let command = format!("service restart {service}");
        let remedy = steps![
            "run `raptor {command}` to start it again (`raptor logs {service}` shows why it exited)"
        ];
        return TaskAdvice { remedy, command };
    }

    let command = format!("logs {service}");
    if task.state == TaskStateSummary::Starting && task.restarts == 0 {
        let remedy = steps![
            "wait if it starts slowly",
            "otherwise correct the cause that `raptor {command}` shows"
        ];
        return TaskAdvice { remedy, command };
    }

    // Only the task's own process knows why it fails, so no raptor command is certain to fix it.
    let remedy = steps![
        "correct the cause that `raptor {command}` shows, then run `raptor deploy`, or \
         `raptor service restart {service}` if the app has not changed"
    ];
    TaskAdvice { remedy, command }
}

/// Returns the problem of a long-running service that has fewer ready tasks than it should.
fn readiness_problem(
    subject: &Subject,
    app: &AppStatus,
    service: &ServiceReport,
) -> Option<Problem> {
    let ServiceReport { note, tasks, .. } = service;
    let TaskCounts { ready, replicas } = service.counts?;
    if ready >= replicas || app.state == AppState::Failed {
        return None;
    }

    let serving = service.serving_count();
    let is_deploying = app.state == AppState::Deploying;
    let starting = tasks.iter().filter(|task| task.is_in_start_period).count();
    // Old tasks keep serving while a restart hangs, but somebody must learn that it hangs.
    let is_stalled = app.pace == Pace::Stalled && starting == 0;
    let is_harmless =
        serving > 0 && !is_stalled && (is_deploying || serving + starting >= replicas as usize);

    let name = &subject.name;
    let why = if note.is_empty() { "its tasks are not ready yet" } else { note };
    let (reason, message) = if serving == 0 && service.has_unobservable_tasks() {
        (Reason::ServiceDown, format!("the state of {name} is unknown: {why}"))
    } else if serving == 0 {
        (Reason::ServiceDown, format!("{name} is down: {why}"))
    } else {
        (Reason::TooFewReady, format!("{name} has {ready} of {replicas} tasks ready: {why}"))
    };

    let unready = tasks.iter().filter(|task| task.state != TaskStateSummary::Ready);
    let TaskAdvice { remedy, command } = match unready.clone().find(|task| !task.id.is_one_off()) {
        Some(task) if service.engine_problems.is_empty() => task_remedy(name, task),
        _ => {
            let command = format!("service inspect {name}");
            TaskAdvice {
                remedy: steps!["run `raptor {command}` to see what it is waiting for"],
                command,
            }
        }
    };

    let members = unready.filter_map(|task| task.node.as_ref()).chain(&service.unreachable_nodes);
    let mut subjects: Vec<Subject> =
        members.map(Subject::member).chain([subject.clone()]).collect();
    if tasks.is_empty() {
        // The service cannot start on these members, so none of its tasks names them.
        subjects
            .extend(service.engine_problems.iter().flat_map(|problem| problem.subjects.clone()));
    }

    let problem = Problem::new(reason, subjects, message, remedy).with_suggested_command(&command);
    Some(problem.into_warning_if(is_harmless))
}

#[cfg(test)]
mod tests;
