//! Restarts, stops, starts or scales a service of a deployed app.
//!
//! The agent checks each change first, and its preview serves as the plan. A change asks about its
//! risks right before it is sent.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use raptor_api::{ApiClient, WriteRequest};
use raptor_model::limits::REPLICAS_MAX;
use raptor_model::{AppName, AppRecord, EventKind, JobState, ServiceName, Timestamp};
use raptor_planner::services::commands::{AppChange, AppCommand, ServiceAction};
use raptor_planner::services::desired::{is_scaled_to_zero, min_ready_time};
use raptor_planner::services::status::{AppStatus, ServiceReport};
use raptor_planner::services::survey::shared_writes_after_scaling;
use raptor_sys::clock;
use serde::Serialize;
use tokio::time::Instant;

use crate::apps::readiness::{Readiness, WatchedTasks};
use crate::apps::unreachable::UnconfirmedMembers;
use crate::apps::waiting::{
    CHANGE_TIMEOUT, WaitOutcome, interrupted_error, wait_while_advancing, watch_condition,
};
use crate::apps::{check_tasks_known, commands, jobs};
use crate::confirm::{Consent, Risk, confirm_risks};
use crate::error::{CommandError, ErrorKind};
use crate::interrupt::Interrupt;
use crate::journal::{self, AuditEvent};
use crate::session::Session;

const UNDO_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A service together with the app that it belongs to.
pub type AppService<'s> = (&'s AppStatus, &'s ServiceReport);

/// Returns the qualified name of a service, `APP/SERVICE`.
pub fn qualified_service_name(target: AppService<'_>) -> String {
    let (app, service) = target;
    format!("{}/{}", app.app, service.service)
}

/// A change of one service, and the condition under which it has taken effect.
pub struct ServiceWrite {
    app: AppName,
    service: ServiceName,
    command: AppCommand,
    /// The write that the agent would make, which a dry run shows as the plan.
    pub request: WriteRequest,
    /// The effects of the change that `--yes` does not confirm.
    pub risks: Vec<Risk>,
    event: AuditEvent,
    /// What the user is told before the write.
    remark: Option<String>,
    /// The timestamp of the job run that this change requests. `None` if the change does not run a
    /// job.
    trigger: Option<Timestamp>,
    /// The report of the service before the change, if it is a job with zero replicas. Such a job
    /// disappears from the app's status when its run finishes.
    dropped_job: Option<ServiceReport>,
    /// The service before the change.
    before: ServiceReport,
    /// Whether the service was stopped before a scale or a restart. For a restart, a service that
    /// was scaled to zero counts as stopped too.
    was_stopped: bool,
    /// The tasks that must keep running for the change to succeed. `None` if it starts no tasks.
    watched: Option<WatchedTasks>,
    /// Returns whether a report of the service shows that the change has taken effect.
    is_done: Box<dyn Fn(&ServiceReport) -> bool + Send + Sync>,
}

impl ServiceWrite {
    /// Lets the agent check `action`, which has taken effect as soon as a report of the service
    /// passes `is_done`. `event` describes it for the journal.
    pub(crate) async fn prepare(
        client: &ApiClient,
        target: AppService<'_>,
        action: ServiceAction,
        event: &str,
        is_done: impl Fn(&ServiceReport) -> bool + Send + Sync + 'static,
    ) -> Result<Self, CommandError> {
        let (app, service) = target;
        let command = commands::new(
            &app.app,
            AppChange::Service { service: service.service.clone(), action },
        );
        let is_dropped_job = service.job.is_some() && service.desired_replicas() == Some(0);

        Ok(Self {
            app: app.app.clone(),
            service: service.service.clone(),
            request: commands::preview(client, &command).await?,
            command,
            risks: Vec::new(),
            event: AuditEvent::new(EventKind::Deploy, &app.app, event),
            remark: None,
            trigger: None,
            dropped_job: is_dropped_job.then(|| service.clone()),
            before: service.clone(),
            was_stopped: false,
            watched: None,
            is_done: Box::new(is_done),
        })
    }

    /// Sends the change and records it in the journal, without waiting for the effect.
    ///
    /// # Errors
    ///
    /// Fails if the user does not accept a risk, or if the agent is unreachable or rejects the
    /// change.
    pub async fn write(&self, session: &Session, client: &ApiClient) -> Result<(), CommandError> {
        confirm_risks(session, &self.risks).await?;
        if let Some(remark) = &self.remark {
            session.note(remark);
        }
        client.call(&self.command).await?;
        journal::record(session, client, vec![self.event.clone()]).await;
        Ok(())
    }

    /// Writes the change, and waits until it has taken effect.
    ///
    /// # Errors
    ///
    /// Fails if the write fails, if the user interrupts, if the service is removed, if its job
    /// fails or its new tasks crash, or if the change is undone or stops making progress.
    pub async fn perform(
        &self,
        session: &Session,
        client: &ApiClient,
        interrupt: &Interrupt,
    ) -> Result<ServiceChanged, CommandError> {
        self.write(session, client).await?;
        tokio::select! {
            changed = self.wait(session, client, interrupt) => changed,
            error = self.wait_until_undone(client) => Err(error),
        }
    }

    /// Polls the document until another command or the coordinator has undone the change, and
    /// returns the error for that. Never returns otherwise.
    async fn wait_until_undone(&self, client: &ApiClient) -> CommandError {
        let action = match &self.command.change {
            AppChange::Service { action, .. } if self.trigger.is_none() => action,
            // A requested run of a job cannot be undone.
            _ => return std::future::pending().await,
        };
        loop {
            tokio::time::sleep(UNDO_POLL_INTERVAL).await;
            // `wait` handles an unreachable agent and a removed app.
            let Ok(document) = client.app_sections().await else { continue };
            let Some(record) = document.deployed_app(&self.app) else {
                continue;
            };

            if is_undone(action, &self.service, self.was_stopped, &record) {
                let note = &self.request.note;
                return CommandError::user(format!("could not {note}: the change was undone"))
                    .with_hint("run `raptor events --kind deploy` to see why, and `raptor services` to see \
                         the service's state");
            }
        }
    }

    /// Waits until the written change has taken effect, then asks the members to confirm it.
    async fn wait(
        &self,
        session: &Session,
        client: &ApiClient,
        interrupt: &Interrupt,
    ) -> Result<ServiceChanged, CommandError> {
        let name = format!("{}/{}", self.app, self.service);
        let mut last: Option<ServiceReport> = None;
        let mut first_ready_at = None;
        let waited = loop {
            let waiting = wait_while_advancing(client, &self.app, interrupt, |app| {
                let report = app.and_then(|app| {
                    app.services.iter().find(|report| report.service == self.service)
                });
                let Some(report) = report else {
                    // A job that the app has dropped is listed only while it runs.
                    if app.is_some()
                        && let Some(job) = &self.dropped_job
                    {
                        return Some(Ok(job.clone()));
                    }
                    return Some(Err(CommandError::user(format!(
                        "{name} was removed while this command was running"
                    ))));
                };
                last = Some(report.clone());
                (self.readiness(report) != Readiness::Pending).then(|| Ok(report.clone()))
            });
            let waited = waiting.await?;
            let WaitOutcome::Done(Ok(report)) = &waited else { break waited };

            // A service that keeps changing between ready and unready must not hold the command.
            let ready_at = *first_ready_at.get_or_insert_with(Instant::now);
            match self.confirm_readiness(client, report, interrupt).await? {
                WaitOutcome::Done(true) => break waited,
                WaitOutcome::Done(false) if ready_at.elapsed() < CHANGE_TIMEOUT => {}
                WaitOutcome::Done(false) | WaitOutcome::TimedOut => break WaitOutcome::TimedOut,
                WaitOutcome::Interrupted => break WaitOutcome::Interrupted,
            }
        };

        match waited {
            WaitOutcome::Done(service) => {
                let service = service?;
                if let Readiness::Failed { reason } = self.readiness(&service) {
                    let message = format!("{name} is not ready: {reason}");
                    return Err(self.record_failure(session, client, message).await);
                }
                if let Some(Err(failure)) =
                    self.trigger.and_then(|at| jobs::requested_run_outcome(&service, at))
                {
                    return Err(CommandError::user(format!("{}/{failure}", self.app))
                        .with_hint(format!("run `raptor logs {name}` to see its output")));
                }

                let unconfirmed = if service.desired_replicas() == Some(0) {
                    UnconfirmedMembers::after_stop(
                        client,
                        &self.app,
                        &[self.before.clone(), service.clone()],
                    )
                    .await?
                } else {
                    UnconfirmedMembers::after_update(
                        client,
                        &self.app,
                        std::slice::from_ref(&service),
                    )
                    .await?
                };
                Ok(ServiceChanged { name, service, unconfirmed })
            }
            WaitOutcome::Interrupted => Err(interrupted_error()),
            WaitOutcome::TimedOut => {
                let is_running = |service: &ServiceReport| {
                    service.job.as_ref().is_some_and(|job| job.state == Some(JobState::Running))
                };
                let message = match last {
                    Some(service) if self.trigger.is_some() && is_running(&service) => {
                        format!("{name}: {}", jobs::NO_PROGRESS)
                    }
                    Some(service) if service.desired_replicas() == Some(0) => {
                        format!("{name} has not stopped")
                    }
                    Some(service) if !service.note.is_empty() => {
                        format!("{name} is not ready: {}", service.note)
                    }
                    _ => format!("{name} is not ready"),
                };
                Err(self.record_failure(session, client, message).await)
            }
        }
    }

    fn readiness(&self, report: &ServiceReport) -> Readiness {
        let is_done = (self.is_done)(report);
        match self.watched {
            Some(watched) if report.job.is_none() => {
                watched.readiness(&self.before.tasks, &report.tasks, is_done)
            }
            _ if is_done => Readiness::Done,
            _ => Readiness::Pending,
        }
    }

    /// Watches the service for as long as a deploy watches a new task, and returns whether the
    /// readiness of the report `first` has held.
    ///
    /// A program that crashes is often ready for a moment. One that has exited may be about to be
    /// recognised as a job.
    async fn confirm_readiness(
        &self,
        client: &ApiClient,
        first: &ServiceReport,
        interrupt: &Interrupt,
    ) -> Result<WaitOutcome<bool>, CommandError> {
        let readiness = self.readiness(first);
        if readiness == Readiness::Done {
            return Ok(WaitOutcome::Done(true));
        }

        let record = deployed_record(client, &self.app).await?;
        let services = record.current_specs().filter_map(|spec| spec.services.get(&self.service));
        let watch_time = services.map(min_ready_time).max().unwrap_or(Duration::ZERO);
        let holds = |app: Option<&AppStatus>| {
            let mut reports = app.iter().flat_map(|app| &app.services);
            let report = reports.find(|report| report.service == self.service);
            report.is_some_and(|report| readiness.holds_in(&self.readiness(report)))
        };
        watch_condition(client, &self.app, interrupt, watch_time, holds).await
    }

    /// Records in the journal that the change has failed, and returns the error for that.
    async fn record_failure(
        &self,
        session: &Session,
        client: &ApiClient,
        message: String,
    ) -> CommandError {
        let event = self.event.clone().with_error(Some(&message));
        journal::record(session, client, vec![event]).await;
        let hint = format!("see `raptor status` and `raptor logs {}/{}`", self.app, self.service);
        CommandError::user(message).with_hint(hint)
    }
}

/// Returns whether `record` no longer asks for what `action` has written.
fn is_undone(
    action: &ServiceAction,
    service: &ServiceName,
    was_stopped: bool,
    record: &AppRecord,
) -> bool {
    let is_stopped = record.is_stopped(service);
    let wants_no_tasks = is_stopped || is_scaled_to_zero(record, service);
    let intent = &record.intent;
    match action {
        ServiceAction::Stop => !is_stopped,
        ServiceAction::Start => wants_no_tasks,
        ServiceAction::Restart { .. } => wants_no_tasks && !was_stopped,
        ServiceAction::Scale(count) => {
            record.scale.get(service) != Some(count) || is_stopped != was_stopped
        }
        // A deploy clears `moved`, but lets a move in progress continue.
        ServiceAction::Move(node) => {
            intent.moves.get(service).or(intent.moved.get(service)) != Some(node)
        }
        ServiceAction::Run { .. } => false,
    }
}

/// Prepares a change that runs a job once more, and is complete when that run has finished.
async fn run_again(
    client: &ApiClient,
    target: AppService<'_>,
) -> Result<ServiceWrite, CommandError> {
    let (app, service) = target;
    // The user has decided not to wait for a member that may still be running the job.
    let abandons_last_run =
        service.job.as_ref().is_some_and(|job| job.state == Some(JobState::Unknown));
    let action = ServiceAction::Run { revision: app.revision.clone(), abandons_last_run };
    let event = format!("ran {}", qualified_service_name(target));
    let write = ServiceWrite::prepare(client, target, action, &event, |_| false).await?;

    let at = write.command.at;
    let is_done =
        Box::new(move |report: &ServiceReport| jobs::requested_run_outcome(report, at).is_some());
    Ok(ServiceWrite { trigger: Some(at), is_done, ..write })
}

/// Prepares a change that replaces all tasks of a service, or runs a job again.
///
/// # Errors
///
/// Fails if the tasks of the app are unknown, or if the agent is unreachable or rejects the change.
pub async fn prepare_restart(
    client: &ApiClient,
    target: AppService<'_>,
) -> Result<ServiceWrite, CommandError> {
    let (app, service) = target;
    // Without the list of the old tasks, the restart would seem complete before it has begun.
    check_tasks_known(app)?;

    if service.job.is_some() {
        return run_again(client, target).await;
    }

    let name = qualified_service_name(target);
    let record = deployed_record(client, &app.app).await?;
    let remark = if is_scaled_to_zero(&record, &service.service) {
        Some(format!("{name} is scaled to 0; {}", scale_up_hint(&name)))
    } else if record.is_stopped(&service.service) {
        Some(stays_stopped_remark(&name))
    } else {
        None
    };
    let was_stopped = remark.is_some();

    let token = clock::random_id()
        .map_err(|error| CommandError::from_error_chain(ErrorKind::User, &error))?;
    let old: BTreeSet<String> = service.tasks.iter().map(|task| task.id.to_string()).collect();
    // A service that another command has stopped has lost its old tasks too.
    let needs_tasks = !was_stopped && service.wants_tasks();
    let is_done = move |report: &ServiceReport| {
        report.is_ready()
            && (report.wants_tasks() || !needs_tasks)
            && report.tasks.iter().all(|task| !old.contains(&task.id.to_string()))
    };
    let event = format!("restarted {name}");
    let write =
        ServiceWrite::prepare(client, target, ServiceAction::Restart { token }, &event, is_done)
            .await?;
    Ok(ServiceWrite { remark, was_stopped, watched: Some(WatchedTasks::New), ..write })
}

fn scale_up_hint(name: &str) -> String {
    format!("run `raptor service scale {name}=1` to give it a task")
}

fn stays_stopped_remark(name: &str) -> String {
    format!("{name} stays stopped until you run `raptor service start {name}`")
}

/// Prepares a change that stops all tasks of a service, or pauses a scheduled job.
///
/// # Errors
///
/// Fails if the agent is unreachable or rejects the change.
pub async fn prepare_stop(
    client: &ApiClient,
    target: AppService<'_>,
) -> Result<ServiceWrite, CommandError> {
    let is_done =
        |report: &ServiceReport| report.desired_replicas() == Some(0) && report.tasks.is_empty();
    let event = format!("stopped {}", qualified_service_name(target));
    ServiceWrite::prepare(client, target, ServiceAction::Stop, &event, is_done).await
}

/// Prepares a change that starts a stopped service, or runs a job again.
///
/// # Errors
///
/// Fails if the agent is unreachable or rejects the change, or if the service is scaled to zero.
/// Also fails if the state of the app is unknown, because only that state tells a job from a
/// long-running service.
pub async fn prepare_start(
    client: &ApiClient,
    target: AppService<'_>,
) -> Result<ServiceWrite, CommandError> {
    let (app, service) = target;
    check_tasks_known(app)?;

    // A scheduled job is only resumed, and runs at its next scheduled time.
    if service.job.as_ref().is_some_and(|job| job.schedule.is_none()) {
        return run_again(client, target).await;
    }

    let name = qualified_service_name(target);
    let record = deployed_record(client, &app.app).await?;
    if is_scaled_to_zero(&record, &service.service) {
        let error =
            CommandError::user(format!("{name} is scaled to 0, so it has no task to start"));
        return Err(error.with_hint(scale_up_hint(&name)));
    }

    let is_done = |report: &ServiceReport| report.wants_tasks() && report.is_ready();
    let event = format!("started {name}");
    let write =
        ServiceWrite::prepare(client, target, ServiceAction::Start, &event, is_done).await?;
    Ok(ServiceWrite { watched: Some(WatchedTasks::All), ..write })
}

/// The error for a requested number of tasks that is above the limit.
#[derive(Debug, thiserror::Error)]
#[error("at most {REPLICAS_MAX} tasks")]
pub struct TooManyReplicas;

/// Checks the number of tasks that a user asks for.
///
/// # Errors
///
/// Fails if `count` is above the limit.
pub fn checked_replicas(count: u32) -> Result<u32, TooManyReplicas> {
    if count > REPLICAS_MAX { Err(TooManyReplicas) } else { Ok(count) }
}

/// Prepares a change that sets the number of tasks of a service to `count`.
///
/// # Errors
///
/// Fails if the agent is unreachable, or if the app was removed.
pub async fn prepare_scale(
    client: &ApiClient,
    target: AppService<'_>,
    count: u32,
) -> Result<ServiceWrite, CommandError> {
    let (app, service) = target;
    let record = deployed_record(client, &app.app).await?;
    let shared = shared_writes_after_scaling(&record, &service.service, count);

    let tasks = if count == 1 { "task" } else { "tasks" };
    let name = qualified_service_name(target);
    let event = format!("scaled {name} to {count} {tasks}");
    // A stopped service gets that number when it is started.
    let is_stopped = record.is_stopped(&service.service);
    let expected = if is_stopped { 0 } else { count };
    let is_done = move |report: &ServiceReport| {
        let has_tasks = report.is_ready() && report.tasks.len() == expected as usize;
        report.desired_replicas() == Some(expected) && (report.job.is_some() || has_tasks)
    };
    let write =
        ServiceWrite::prepare(client, target, ServiceAction::Scale(count), &event, is_done).await?;

    let risks = shared.iter().map(|writes| Risk::new(Consent::SharedWrites, writes.to_string()));
    Ok(ServiceWrite {
        risks: risks.collect(),
        remark: is_stopped.then(|| stays_stopped_remark(&name)),
        was_stopped: is_stopped,
        watched: Some(WatchedTasks::New),
        ..write
    })
}

async fn deployed_record(
    client: &ApiClient,
    app: &AppName,
) -> Result<Arc<AppRecord>, CommandError> {
    let record = client.app_sections().await?.deployed_app(app);
    record.ok_or_else(|| CommandError::user(format!("{app} was removed")))
}

/// The result of a change to a service that has taken effect.
#[derive(Debug, Serialize)]
pub struct ServiceChanged {
    /// The qualified name of the service, `APP/SERVICE`.
    #[serde(skip)]
    pub name: String,
    /// The state of the service after the change.
    #[serde(flatten)]
    pub service: ServiceReport,
    /// The members that have not confirmed the change.
    #[serde(flatten)]
    pub unconfirmed: UnconfirmedMembers,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apps::rollback::default_rollback_target;
    use raptor_model::{AppIntent, AttemptFailure, Revision};

    #[test]
    fn later_scale_stop_or_start_undoes_a_change() {
        let web = ServiceName::from("web");
        let mut record = AppRecord { scale: [(web.clone(), 6)].into(), ..AppRecord::default() };
        let undone = |record: &AppRecord| {
            let actions = [ServiceAction::Scale(6), ServiceAction::Stop, ServiceAction::Start];
            actions.map(|action| is_undone(&action, &web, false, record))
        };
        assert_eq!(undone(&record), [false, true, false]);

        record.intent.stopped.insert(web.clone(), true);
        assert_eq!(undone(&record), [true, false, true]);
        assert!(!is_undone(&ServiceAction::Scale(6), &web, true, &record));

        record.intent.stopped.clear();
        record.scale.insert(web.clone(), 2);
        assert_eq!(undone(&record), [true, true, false]);
    }

    #[test]
    fn rollback_during_a_deploy_returns_to_the_revision_that_still_runs() {
        let good = |text: &str| Some(Revision::from(text));
        let mut record = AppRecord {
            intent: AppIntent { desired: "b".into(), ..AppIntent::default() },
            ..AppRecord::default()
        };
        assert_eq!(default_rollback_target(&record), None, "the first deploy");
        record.last_good = good("a");
        assert_eq!(default_rollback_target(&record), good("a").as_ref());
        record.failed = [("b".into(), AttemptFailure::default())].into();
        assert_eq!(default_rollback_target(&record), None, "it was rolled back already");
        record = AppRecord {
            intent: AppIntent { desired: "b.2".into(), ..AppIntent::default() },
            last_good: good("b"),
            previous_good: good("a"),
            ..AppRecord::default()
        };
        assert_eq!(default_rollback_target(&record), good("a").as_ref());
    }
}
