//! The jobs of an app between the document, the planner and the API.

use std::collections::BTreeMap;
use std::time::Duration;

use raptor_api::JobReport;
use raptor_api::app_fields::{IntentFields, ObservedFields};
use raptor_model::{
    AppRecord, FieldChange, JobState, JobTrigger, NodeId, RecordedRuns, ServiceSpec, Timestamp,
};
use raptor_planner::services::plan::JobRuns;
use raptor_planner::services::{AppView, ServicePlan};

use crate::scheduler::app_status::KnownReports;
use crate::tasks::known_app::KnownApp;

/// A scheduled run that has not begun within this time is skipped.
const SCHEDULE_WINDOW: Duration = Duration::from_secs(60);

pub(super) fn triggers(record: &AppRecord, now: Timestamp) -> BTreeMap<String, JobTrigger> {
    let mut triggers = record.intent.job_triggers.clone();
    triggers.retain(|_, trigger| !trigger.is_scheduled || now.since(trigger.at) < SCHEDULE_WINDOW);
    triggers
}

pub(super) fn runs(record: &AppRecord) -> JobRuns {
    let mut runs = JobRuns::new();
    for (service, slots) in &record.observed.job_runs {
        let slots = slots.iter().filter_map(|(slot, run)| Some((slot.parse().ok()?, *run)));
        runs.extend(slots.map(|(slot, run)| ((service.clone(), slot), run)));
    }
    runs
}

/// What a plan has decided about jobs, and the triggers of those whose time has come.
pub(super) fn changes(
    app: &KnownApp,
    view: &AppView,
    plan: &ServicePlan,
    coordinator: NodeId,
    now: Timestamp,
) -> Vec<FieldChange> {
    let (name, record) = (&view.name, &app.record);
    let mut changes = changed_runs(record, view, plan, coordinator);
    for service in &plan.observed_jobs {
        changes.push(ObservedFields(name).observed_jobs().entry(service).set(&true));
    }
    // A revision that is on its way, or has never been ready, may lack what its jobs need.
    let accepted = app.target_spec().filter(|_| view.last_good.as_ref() == Some(view.target()));
    for (service, spec) in accepted.into_iter().flat_map(|spec| &spec.services) {
        let previous = record.intent.job_triggers.get(service);
        let last = previous.map(|trigger| trigger.at);
        if let Some(at) = spec.schedule.as_ref().and_then(|schedule| schedule.due(now, last))
            && !view.stopped.contains(service)
        {
            let runs = record.observed.job_runs.get(service).into_iter().flat_map(BTreeMap::values);
            let answered = runs.filter_map(|run| run.trigger).max();
            let trigger = JobTrigger::scheduled(at, view.target().clone(), previous, answered);
            changes.push(IntentFields(name).job_triggers().entry(service).set(&trigger));
        }
    }
    changes
}

/// Records the runs that `plan` has changed. A run that has won a merge is recorded again, because the losing run
/// would otherwise be the latest once the trigger changes.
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
            changes.push(runs.of_coordinator(coordinator).set(&recorded.entry_for(run)));
        }
    }
    changes
}

/// The last run of a job. Of several replicas, the one that needs most attention speaks for all.
pub(super) fn report(
    record: &AppRecord,
    (service, spec): (&str, &ServiceSpec),
    plan: &ServicePlan,
    members: &KnownReports,
    now: Timestamp,
) -> JobReport {
    let runs = record.observed.job_runs.get(service).into_iter().flat_map(BTreeMap::values);
    let states = runs.map(|run| {
        let is_lost = run.state.is_active() && !members.contains_key(&run.node);
        (run.trigger, if is_lost { JobState::Unknown } else { run.state })
    });
    let last =
        states.max_by_key(|(at, state)| (*at, state.is_active(), *state != JobState::Succeeded));
    let at = last.and_then(|(at, _)| at);
    let is_missed = record.intent.job_triggers.get(service).is_some_and(|trigger| {
        trigger.is_scheduled
            && trigger.awaits_run(&plan.revision, at)
            && (trigger.follows_miss || now.since(trigger.at) >= SCHEDULE_WINDOW)
            && !record.intent.stopped.contains_key(service)
    });
    let mut recorded =
        record.observed.recorded_runs.get(service).into_iter().flat_map(BTreeMap::values);
    JobReport {
        is_missed,
        is_retry: recorded.any(RecordedRuns::is_retry),
        state: last.map(|(_, state)| state),
        at,
        schedule: spec.schedule.as_ref().map(|schedule| schedule.cron.clone()),
    }
}
