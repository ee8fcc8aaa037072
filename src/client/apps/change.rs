//! Changes an app that is deployed: restarts, stops, starts or scales a service, or rolls the app back.
//!
//! Each change is first a value, whose `request` is its plan, and is then performed. Nothing here prints or
//! asks.

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_api::app_fields::{IntentFields, ObservedFields};
use raptor_api::deploy::{self, DeployResult};
use raptor_api::jobs::{cancel_triggers, trigger};
use raptor_api::{ApiClient, AppStatus, ServiceReport, WriteRequest};
use raptor_model::{
    AppRecord, Attempt, Deploy, EventKind, FieldChange, JobState, NodeId, Progress, Revision,
    Timestamp,
};
use raptor_sys::clock::{self, wall_clock};
use serde::Serialize;

use crate::apps::deploy::follow;
use crate::apps::unreachable::Unconfirmed;
use crate::apps::waiting::{CHANGE_TIMEOUT, Waited, interrupted, wait_for_app};
use crate::apps::{check_tasks_known, exposure, jobs};
use crate::error::{CommandError, ErrorKind};
use crate::interrupt::Interrupt;
use crate::journal::{self, AuditEvent, operator};
use crate::session::Session;

const REPLICAS_MAX: u32 = 1_000;

const MOVE_POLL_INTERVAL: Duration = Duration::from_millis(500);

pub type AppService<'s> = (&'s AppStatus, &'s ServiceReport);

pub fn name_of((app, service): AppService<'_>) -> String {
    format!("{}/{}", app.app, service.service)
}

/// One write to the document, and how the service shows that it has had its effect.
pub struct ServiceWrite {
    app: String,
    service: String,
    pub request: WriteRequest,
    event: AuditEvent,
    /// The run of a job that it asks for.
    trigger: Option<Timestamp>,
    dropped_job: Option<ServiceReport>,
    /// The service before the change.
    before: ServiceReport,
    is_done: Box<dyn Fn(&ServiceReport) -> bool + Send + Sync>,
}

impl ServiceWrite {
    /// `verb` is for the plan, and `past` for the journal. `rest` follows the service's name in both.
    pub fn new(
        (app, service): AppService<'_>,
        ([verb, past], rest): ([&str; 2], &str),
        change: FieldChange,
        is_done: impl Fn(&ServiceReport) -> bool + Send + Sync + 'static,
    ) -> Self {
        let name = name_of((app, service));
        let request = WriteRequest { note: format!("{verb} {name}{rest}"), changes: vec![change] };
        Self {
            app: app.app.clone(),
            service: service.service.clone(),
            request,
            event: AuditEvent::new(EventKind::Deploy, &app.app, &format!("{past} {name}{rest}")),
            trigger: None,
            dropped_job: service
                .job
                .is_some()
                .then(|| service.clone())
                .filter(|it| it.replicas() == Some(0)),
            before: service.clone(),
            is_done: Box::new(is_done),
        }
    }

    pub async fn write(&self, session: &Session, client: &ApiClient) -> Result<(), CommandError> {
        Ok(journal::write_document(session, client, &self.request, Some(self.event.clone()))
            .await?)
    }

    /// Writes, and waits for the effect.
    pub async fn perform(
        &self,
        session: &Session,
        client: &ApiClient,
        interrupt: &Interrupt,
    ) -> Result<ServiceChanged, CommandError> {
        self.write(session, client).await?;
        self.wait(session, client, interrupt).await
    }

    /// Like [`Self::perform`], for a move to `destination`.
    ///
    /// # Errors
    ///
    /// Also fails if the coordinator gives the move up, or if another move replaces it.
    pub async fn perform_move(
        &self,
        session: &Session,
        client: &ApiClient,
        destination: NodeId,
        interrupt: &Interrupt,
    ) -> Result<ServiceChanged, CommandError> {
        self.write(session, client).await?;
        tokio::select! {
            changed = self.wait(session, client, interrupt) => changed,
            error = self.failure_of_move(client, destination) => Err(error),
        }
    }

    /// Returns only if the move will not reach `destination`.
    async fn failure_of_move(&self, client: &ApiClient, destination: NodeId) -> CommandError {
        loop {
            tokio::time::sleep(MOVE_POLL_INTERVAL).await;
            // `wait` deals with an agent that is away, and with an app that is removed.
            let Ok(document) = client.app_sections().await else { continue };
            let Some(record) = deploy::records(&document).remove(&self.app) else { continue };

            // A deploy clears `moved`, but lets a move in progress continue.
            let current =
                record.intent.moves.get(&self.service).or(record.intent.moved.get(&self.service));
            if current != Some(&destination) {
                return CommandError::user(format!("could not {}", self.request.note))
                    .with_hint("`raptor events --kind deploy` says why, and `raptor services` shows where it runs");
            }
        }
    }

    async fn wait(
        &self,
        session: &Session,
        client: &ApiClient,
        interrupt: &Interrupt,
    ) -> Result<ServiceChanged, CommandError> {
        let name = format!("{}/{}", self.app, self.service);
        let mut last: Option<ServiceReport> = None;
        let waited = loop {
            let waiting = wait_for_app(client, &self.app, interrupt, CHANGE_TIMEOUT, |app| {
                let now =
                    app.and_then(|app| app.services.iter().find(|now| now.service == self.service));
                let Some(now) = now else {
                    // A job that the app has dropped is listed only while it runs.
                    let ended = self.dropped_job.clone().filter(|_| app.is_some());
                    return Some(ended.ok_or_else(|| {
                        CommandError::user(format!("{name} was removed meanwhile"))
                    }));
                };
                last = Some(now.clone());
                (self.is_done)(now).then(|| Ok(now.clone()))
            });
            let waited = waiting.await?;
            // A job may run for hours.
            let job = last.as_ref().and_then(|service| service.job.as_ref());
            let runs = job
                .is_some_and(|job| job.at == self.trigger && job.state == Some(JobState::Running));
            if !(runs && matches!(waited, Waited::TimedOut)) {
                break waited;
            }
        };
        match waited {
            Waited::Done(service) => {
                let service = service?;
                if let Some(Err(why)) = self.trigger.and_then(|at| jobs::outcome(&service, at)) {
                    return Err(CommandError::user(format!("{}/{why}", self.app))
                        .with_hint(format!("`raptor logs {name}` shows what it wrote")));
                }

                let unconfirmed = if service.replicas() == Some(0) {
                    Unconfirmed::after_stop(
                        client,
                        &self.app,
                        &[self.before.clone(), service.clone()],
                    )
                    .await?
                } else {
                    Unconfirmed::after_update(client, &self.app, std::slice::from_ref(&service))
                        .await?
                };
                Ok(ServiceChanged { name, service, unconfirmed })
            }
            Waited::Interrupted => Err(interrupted()),
            Waited::TimedOut => {
                let why = match last {
                    Some(service) if service.replicas() == Some(0) => {
                        format!("{name} has not stopped")
                    }
                    Some(service) if !service.note.is_empty() => {
                        format!("{name} is not ready: {}", service.note)
                    }
                    _ => format!("{name} is not ready"),
                };
                journal::record(session, client, vec![self.event.clone().with_error(Some(&why))])
                    .await;
                Err(CommandError::user(why)
                    .with_hint(format!("see `raptor status` and `raptor logs {name}`")))
            }
        }
    }
}

/// Runs a job once more, and waits for its end.
fn run_again(target @ (app, service): AppService<'_>) -> ServiceWrite {
    let at = wall_clock();
    let change = IntentFields(&app.app).stopped().entry(&service.service).unset();
    let mut write = ServiceWrite::new(target, (["run", "ran"], ""), change, move |now| {
        jobs::outcome(now, at).is_some()
    });
    write.request.changes = trigger(&app.app, &service.service, &app.revision, at).into();
    // The person has decided not to wait for a member that may still run it.
    if service.job.as_ref().is_some_and(|job| job.state == Some(JobState::Unknown)) {
        write
            .request
            .changes
            .push(ObservedFields(&app.app).recorded_runs().entry(&service.service).unset());
    }
    ServiceWrite { trigger: Some(at), ..write }
}

pub fn restart(target @ (app, service): AppService<'_>) -> Result<ServiceWrite, CommandError> {
    // Without the list of the old tasks, the restart would seem complete before it has begun.
    check_tasks_known(app)?;

    if service.job.is_some() {
        return Ok(run_again(target));
    }
    let nonce = clock::value_id().map_err(|error| CommandError::caused(ErrorKind::User, &error))?;
    let old: BTreeSet<String> = service.tasks.iter().map(|task| task.id.to_string()).collect();
    let words = (["restart", "restarted"], "");
    let change = IntentFields(&app.app).restarts().entry(&service.service).set(&nonce);
    Ok(ServiceWrite::new(target, words, change, move |now| {
        now.is_ready() && now.tasks.iter().all(|task| !old.contains(&task.id.to_string()))
    }))
}

pub fn stop(target @ (app, service): AppService<'_>) -> ServiceWrite {
    let words = (["stop", "stopped"], "");
    let change = IntentFields(&app.app).stopped().entry(&service.service).set(&true);
    let mut write = ServiceWrite::new(target, words, change, |now| {
        now.replicas() == Some(0) && now.tasks.is_empty()
    });

    // Otherwise a run that was skipped before the pause would be reported as missed after the pause.
    if service.job.as_ref().is_some_and(|job| job.schedule.is_some()) {
        let trigger = IntentFields(&app.app).job_triggers().entry(&service.service);
        write.request.changes.push(trigger.unset());
    }
    write
}

/// Starts a stopped service, or runs a job again.
///
/// # Errors
///
/// Fails if the state of the app is unknown, because a job would then be taken for a server.
pub fn start(target @ (app, service): AppService<'_>) -> Result<ServiceWrite, CommandError> {
    check_tasks_known(app)?;

    // A job with a schedule waits for its time again.
    if service.job.as_ref().is_some_and(|job| job.schedule.is_none()) {
        return Ok(run_again(target));
    }
    let words = (["start", "started"], "");
    let change = IntentFields(&app.app).stopped().entry(&service.service).unset();
    Ok(ServiceWrite::new(target, words, change, |now| now.wants_tasks() && now.is_ready()))
}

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

pub fn scale(target @ (app, service): AppService<'_>, count: u32) -> ServiceWrite {
    let tasks = if count == 1 { "task" } else { "tasks" };
    let rest = format!(" to {count} {tasks}");
    let words = (["scale", "scaled"], rest.as_str());
    let change = IntentFields(&app.app).scale().entry(&service.service).set(&count);
    ServiceWrite::new(target, words, change, move |now| {
        now.replicas() == Some(count)
            && (now.job.is_some() || (now.is_ready() && now.tasks.len() == count as usize))
    })
}

#[derive(Debug, Serialize)]
pub struct ServiceChanged {
    #[serde(skip)]
    pub name: String,
    #[serde(flatten)]
    pub service: ServiceReport,
    #[serde(flatten)]
    pub unconfirmed: Unconfirmed,
}

/// The return of an app to an earlier revision.
pub struct Rollback {
    app: String,
    revision: Revision,
    attempt: Attempt,
    pub request: WriteRequest,
}

#[derive(Debug, Serialize)]
pub struct RolledBack {
    pub app: String,
    pub result: DeployResult,
    pub revision: Revision,
    #[serde(flatten)]
    pub unconfirmed: Unconfirmed,
}

impl Rollback {
    /// To the only revision that begins with `prefix`; without one, to the revision before.
    pub async fn prepare(
        client: &ApiClient,
        app: String,
        prefix: Option<String>,
    ) -> Result<Self, CommandError> {
        let apps = deploy::records(&client.app_sections().await?);
        let record =
            apps.get(&app).ok_or_else(|| CommandError::user(format!("{app} was removed")))?;
        let revision = match prefix {
            Some(prefix) => {
                let mut found =
                    record.intent.revisions.keys().filter(|known| known.starts_with(&prefix));
                let (Some(only), None) = (found.next(), found.next()) else {
                    let known = record.intent.revisions.keys().map(Revision::as_str);
                    let hint = format!("`raptor service history {app}` lists them");
                    return Err(CommandError::unknown("revision", &prefix, known, &hint));
                };
                only.clone()
            }
            None => revision_before(record).cloned().ok_or_else(|| {
                let history = format!("`raptor service history {app}` lists its revisions");
                CommandError::user(format!("{app} has had only one revision that was ready"))
                    .with_hint(format!("{history}; `raptor service rm {app}` removes the app"))
            })?,
        };
        if let Some(spec) = record.spec(&revision) {
            exposure::refuse_taken_port(&apps, deploy::running_spec(record), spec)?;
        }
        let attempt = deploy::attempt_name(Some(record), &revision);
        let by = Deploy::new(operator(), wall_clock(), record.observed.last_good.clone());
        let Some(json) = record.intent.revisions.get(&revision) else {
            return Err(CommandError::user(format!("{app} no longer has the revision {revision}"))
                .with_hint(format!("`raptor service history {app}` lists its revisions")));
        };
        let mut changes = deploy::desire(&app, Some(record), &attempt, json, &by, by.at);
        changes.extend(cancel_triggers(&app, record));
        let current = record.intent.desired.revision();
        let note = format!("roll {app} back from {current} to {revision}");
        let request = WriteRequest { note, changes };
        Ok(Self { app, revision, attempt, request })
    }

    fn event(&self, verb: &str) -> AuditEvent {
        let Self { app, revision, .. } = self;
        AuditEvent::new(EventKind::Rollback, app, &format!("{verb} {app} back to {revision}"))
    }

    pub async fn write(&self, session: &Session, client: &ApiClient) -> Result<(), CommandError> {
        Ok(journal::write_document(
            session,
            client,
            &self.request,
            Some(self.event("started to roll")),
        )
        .await?)
    }

    /// Writes, and waits until the revision is ready.
    pub async fn perform(
        self,
        session: &Session,
        client: &ApiClient,
        progress: &dyn Progress,
        interrupt: &Interrupt,
    ) -> Result<RolledBack, CommandError> {
        self.write(session, client).await?;
        self.finish(session, client, progress, interrupt).await
    }

    /// Waits for what was written, and records the outcome.
    pub async fn finish(
        self,
        session: &Session,
        client: &ApiClient,
        progress: &dyn Progress,
        interrupt: &Interrupt,
    ) -> Result<RolledBack, CommandError> {
        let event = self.event("rolled");
        let Self { app, revision, attempt, .. } = self;
        let (outcome, _) = follow(client, &app, &attempt, true, progress, interrupt).await?;
        let outcome = outcome.checking_ports();
        if !outcome.result.is_given_up() {
            journal::record(session, client, vec![event.with_error(outcome.error.as_deref())])
                .await;
        }
        if let Some(error) = outcome.error {
            return Err(CommandError::user(format!("{app} {revision}: {error}")));
        }

        let services = outcome.status.map_or_else(Vec::new, |status| status.services);
        let unconfirmed = Unconfirmed::after_update(client, &app, &services).await?;
        Ok(RolledBack { app, result: outcome.result, revision, unconfirmed })
    }
}

/// The revision that ran before the desired one, or runs until that is ready.
pub(super) fn revision_before(record: &AppRecord) -> Option<&Revision> {
    let is_under_way = !record.observed.failed.contains_key(&record.intent.desired)
        && record.observed.last_good.as_ref() != Some(record.intent.desired.revision());
    if is_under_way {
        record.observed.last_good.as_ref()
    } else {
        record.observed.previous_good.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raptor_model::{AppIntent, AppObservations, AttemptFailure};

    #[test]
    fn rollback_during_a_deploy_returns_to_the_revision_that_still_runs() {
        let good = |text: &str| Some(Revision::from(text));
        let mut record = AppRecord {
            intent: AppIntent { desired: "b".into(), ..AppIntent::default() },
            ..AppRecord::default()
        };
        assert_eq!(revision_before(&record), None, "the first deploy");
        record.observed.last_good = good("a");
        assert_eq!(revision_before(&record), good("a").as_ref());
        record.observed.failed = [("b".into(), AttemptFailure::default())].into();
        assert_eq!(revision_before(&record), None, "it was rolled back already");
        record = AppRecord {
            intent: AppIntent { desired: "b.2".into(), ..AppIntent::default() },
            observed: AppObservations {
                last_good: good("b"),
                previous_good: good("a"),
                ..AppObservations::default()
            },
            ..AppRecord::default()
        };
        assert_eq!(revision_before(&record), good("a").as_ref());
    }
}
