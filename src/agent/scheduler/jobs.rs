//! Translates the triggers and runs of an app's jobs between the document, the planner and the API.

use std::collections::BTreeMap;
use std::time::Duration;

use raptor_model::{
    AppName, AppRecord, FieldChange, JobRun, JobState, JobTrigger, NodeId, RecordedRuns, Revision,
    Schedule, ServiceName, ServiceSpec, Timestamp,
};
use raptor_planner::app_fields::{IntentFields, ObservedFields};
use raptor_planner::services::plan::JobRuns;
use raptor_planner::services::status::JobReport;
use raptor_planner::services::{AppView, ServicePlan};

use crate::scheduler::app_status::KnownReports;
use crate::tasks::known_app::KnownApp;

/// How long after its scheduled time a run may still begin. A run that has not begun by then is
/// skipped.
const SCHEDULE_WINDOW: Duration = Duration::from_secs(60);

/// Returns the trigger of each job, keyed by service name, without scheduled triggers that have
/// expired.
pub(super) fn triggers(record: &AppRecord, now: Timestamp) -> BTreeMap<ServiceName, JobTrigger> {
    let mut triggers = record.intent.job_triggers.clone();
    triggers.retain(|_, trigger| !trigger.is_scheduled || now.since(trigger.at) < SCHEDULE_WINDOW);
    triggers
}

/// Returns the last run of each replica of each job, in the form that the planner uses.
pub(super) fn last_runs(record: &AppRecord) -> JobRuns {
    let mut runs = JobRuns::new();
    for (service, slots) in &record.job_runs {
        let slots = slots.iter().filter_map(|(slot, run)| Some((slot.parse().ok()?, *run)));
        runs.extend(slots.map(|(slot, run)| ((service.clone(), slot), run)));
    }
    runs
}

/// Returns the document changes that record what `plan` has decided about jobs, and that trigger
/// the jobs that are due.
pub(super) fn job_record_changes(
    app: &KnownApp,
    view: &AppView,
    plan: &ServicePlan,
    coordinator: NodeId,
    now: Timestamp,
) -> Vec<FieldChange> {
    let name = &view.name;
    let mut changes = changed_runs(&app.record, view, plan, coordinator);
    for service in &plan.observed_jobs {
        changes.push(ObservedFields(name).observed_jobs().entry(service).set(&true));
    }
    changes.extend(scheduled_triggers(app, view, now));
    changes
}

/// Returns the changes that request a run of each scheduled job that is due at `now`.
///
/// A job must not run during a deploy, because the services that it needs may not be ready. So each
/// trigger names the last good revision. The planner ignores that trigger while it deploys another
/// revision, and `raptor status` reports the run as skipped.
fn scheduled_triggers(app: &KnownApp, view: &AppView, now: Timestamp) -> Vec<FieldChange> {
    let Some(revision) = &view.last_good else { return Vec::new() };
    let Some(spec) = app.specs.get(revision) else { return Vec::new() };

    let mut changes = Vec::new();
    for (service, spec) in &spec.services {
        let Some(schedule) = &spec.schedule else { continue };

        // A deploy that removes the schedule may have written a trigger of its own.
        let new_spec = app.target_spec().and_then(|target| target.services.get(service));
        if new_spec.is_none_or(|new_spec| new_spec.schedule.is_none()) {
            continue;
        }

        // A stopped job has no replicas either.
        let target =
            view.revisions.get(view.target_revision()).and_then(|targets| targets.get(service));
        if target.is_none_or(|target| target.replicas == 0) {
            continue;
        }

        let previous = app.record.intent.job_triggers.get(service);
        let last_run_trigger =
            last_runs_of(&app.record, service).filter_map(|run| run.trigger).max();
        if let Some(trigger) =
            JobTrigger::next_scheduled(schedule, now, revision, previous, last_run_trigger)
        {
            changes.push(IntentFields(&view.name).job_triggers().entry(service).set(&trigger));
        }
    }
    changes
}

/// Deletes the scheduled triggers whose times are not in the schedules of the accepted `revision`.
/// They would count as missed runs.
pub(super) fn delete_obsolete_triggers(
    app: &AppName,
    record: &AppRecord,
    revision: &Revision,
) -> Vec<FieldChange> {
    let Some(spec) = record.spec(revision) else { return Vec::new() };

    let mut changes = Vec::new();
    for (service, trigger) in &record.intent.job_triggers {
        let schedule = spec.services.get(service).and_then(|service| service.schedule.as_ref());
        let is_in_schedule =
            schedule.is_some_and(|schedule| schedule.due_minute(trigger.at, None).is_some());
        if trigger.is_scheduled && !is_in_schedule {
            changes.push(IntentFields(app).job_triggers().entry(service).unset());
        }
    }
    changes
}

/// Returns the last run of each replica of a job.
pub(super) fn last_runs_of<'a>(
    record: &'a AppRecord,
    service: &ServiceName,
) -> impl Iterator<Item = &'a JobRun> + use<'a> {
    record.job_runs.get(service).into_iter().flat_map(BTreeMap::values)
}

/// Returns the changes that record each job run whose state, after `plan`, differs from the latest
/// recorded state.
///
/// A run that has won a merge of concurrent records is recorded again, because the losing run would
/// otherwise be the latest once the trigger changes.
fn changed_runs(
    record: &AppRecord,
    view: &AppView,
    plan: &ServicePlan,
    coordinator: NodeId,
) -> Vec<FieldChange> {
    let mut current = view.job_runs.clone();
    current.extend(plan.job_runs.clone());

    let mut changes = Vec::new();
    for ((service, slot), run) in current {
        let slot = slot.to_string();
        let recorded =
            record.observed.recorded_runs.get(&service).and_then(|slots| slots.get(&slot));
        let recorded = recorded.cloned().unwrap_or_default();
        if recorded.latest() != Some(run) {
            let runs = ObservedFields(&view.name).recorded_runs().entry(&service).entry(&slot);
            changes.push(runs.of_coordinator(coordinator).set(&recorded.next_entry(run)));
        }
    }
    changes
}

/// Describes the last run of a job. If the job has several replicas, the one that needs the most
/// attention is reported.
pub(super) fn last_run_report(
    record: &AppRecord,
    service: &ServiceName,
    spec: &ServiceSpec,
    plan: &ServicePlan,
    members: &KnownReports,
    now: Timestamp,
) -> JobReport {
    let state_of = |run: &JobRun| {
        let is_lost = run.state.is_active() && !members.contains_key(&run.node);
        if is_lost { JobState::Unknown } else { run.state }
    };
    let last = last_runs_of(record, service).max_by_key(|run| {
        let state = state_of(run);
        (run.trigger, state.is_active(), state != JobState::Succeeded)
    });
    let at = last.and_then(|run| run.trigger);
    let state = last.map(state_of);

    let trigger = record.intent.job_triggers.get(service);
    let has_replicas = plan.replicas.get(service) != Some(&0);
    let is_overdue = |trigger: &JobTrigger| {
        trigger.is_scheduled
            && at != Some(trigger.at)
            && (trigger.follows_miss || now.since(trigger.at) >= SCHEDULE_WINDOW)
    };

    // A replica that has just failed counts too, because a replica that still runs hides its state.
    let mut recorded =
        record.observed.recorded_runs.get(service).into_iter().flat_map(BTreeMap::values);
    let has_failure = recorded.any(RecordedRuns::is_retry)
        || last_runs_of(record, service)
            .any(|run| run.trigger == at && run.state == JobState::Failed);

    let is_hanging = match (state, &spec.schedule, at) {
        (Some(JobState::Running), Some(schedule), Some(at)) => skips_two_runs(schedule, at, now),
        _ => false,
    };

    JobReport {
        state,
        at,
        schedule: spec.schedule.as_ref().map(|schedule| schedule.cron.clone()),
        is_missed: spec.schedule.is_some() && has_replicas && trigger.is_some_and(is_overdue),
        is_hanging,
        is_paused: spec.schedule.is_some() && record.is_stopped(service),
        is_retry: has_failure && state.is_some_and(JobState::is_active),
        is_from_other_revision: trigger
            .is_some_and(|trigger| at == Some(trigger.at) && trigger.revision != plan.revision),
    }
}

/// Returns whether a run that was requested `at`, and still runs `now`, has kept two later runs from
/// starting.
pub(super) fn skips_two_runs(schedule: &Schedule, at: Timestamp, now: Timestamp) -> bool {
    let second = schedule.next_after(at).and_then(|first| schedule.next_after(first));
    second.is_some_and(|due| now.since(due) >= SCHEDULE_WINDOW)
}
