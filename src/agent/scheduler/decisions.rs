//! Turns the results of a planning round into changes to the document, journal events and hooks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_model::service::FailureAction;
use raptor_model::{
    AppName, AppRecord, Attempt, AttemptFailure, DataKey, EventKind, FieldChange, HookEvent,
    Moment, NodeId, Revision, ServiceName,
};
use raptor_planner::app_fields::{IntentFields, ObservedFields};
use raptor_planner::services::deploy::acceptance_change;
use raptor_planner::services::desired::owning_service;
use raptor_planner::services::history_changes::HistoryChangeBuilder;
use raptor_planner::services::plan::{MoveOutcome, ProgramState};
use raptor_planner::services::{AppView, DrainState, TaskState, TaskView};
use serde_json::Value;

use crate::scheduler::jobs;
use crate::tasks::known_app::KnownApp;

/// How long connections wait for a running task to become ready. Afterwards they are sent to it
/// even if it is not ready.
const UNREADY_TIME: Duration = Duration::from_secs(2);

/// The most times within [`RECOVERIES_WINDOW`] that a service is recorded as ready again. A task
/// that keeps opening and closing its port would otherwise push everything else out of the
/// document's history.
pub(crate) const RECOVERIES_MAX: usize = 6;

const RECOVERIES_WINDOW: Duration = Duration::from_secs(3600);

/// The identity of one service within one deploy attempt.
#[derive(Clone, PartialEq)]
pub(crate) struct RolloutId {
    pub(crate) app: AppName,
    pub(crate) service: ServiceName,
    pub(crate) attempt: Attempt,
}

/// Limits how often a service is recorded as ready again.
#[derive(Default)]
pub(crate) struct RecoveryRateLimiter {
    recent: Vec<Recovery>,
}

/// One occasion on which a service was recorded as ready again.
struct Recovery {
    at: Moment,
    rollout: RolloutId,
}

impl RecoveryRateLimiter {
    /// Returns whether `rollout` is below its rate limit, so that another recovery may be recorded.
    pub(crate) fn allows(&mut self, now: Moment, rollout: &RolloutId) -> bool {
        self.recent.retain(|recovery| now.since(recovery.at) < RECOVERIES_WINDOW);
        self.recent.iter().filter(|recovery| recovery.rollout == *rollout).count() < RECOVERIES_MAX
    }

    pub(crate) fn record(&mut self, now: Moment, rollouts: Vec<RolloutId>) {
        self.recent.extend(rollouts.into_iter().map(|rollout| Recovery { at: now, rollout }));
    }
}

/// An event that the coordinator records in the journal.
pub(crate) struct JournalEvent {
    pub(crate) kind: EventKind,
    pub(crate) app: AppName,
    pub(crate) text: String,
    /// The cause of the failure, or `None` if the event reports no failure.
    pub(crate) error: Option<String>,
}

/// The changes to the document from one planning round, and what must happen once they are written.
#[derive(Default)]
pub(crate) struct Decisions {
    /// Descriptions of the changes, for the document's history.
    pub(crate) notes: Vec<String>,
    pub(crate) changes: Vec<FieldChange>,
    /// The events to record once the changes are written.
    pub(crate) events: Vec<JournalEvent>,
    /// The hooks to run once the changes are written, each with its details.
    pub(crate) hooks: Vec<(HookEvent, Value)>,
    /// The services that were failing and are now ready. [`RecoveryRateLimiter`] counts them once
    /// the changes are written.
    pub(crate) recovered: Vec<RolloutId>,
}

impl Decisions {
    /// Adds `changes`, which `note` describes. The note is dropped if there are no changes.
    pub(crate) fn add(&mut self, note: String, changes: Vec<FieldChange>) {
        if !changes.is_empty() {
            self.notes.push(note);
            self.changes.extend(changes);
        }
    }

    /// Removes the finished move of `service` from the document, and adds a journal event if the
    /// move was abandoned.
    pub(crate) fn end_move(&mut self, app: &AppName, service: &ServiceName, outcome: &MoveOutcome) {
        let mut changes = vec![IntentFields(app).moves().entry(service).unset()];

        if let MoveOutcome::Abandoned { reason } = outcome {
            // The replicas may spread again. A command that waits for the move reads this as its
            // failure.
            changes.push(IntentFields(app).moved().entry(service).unset());
            let text = format!("gave up moving {app}/{service}");
            self.events.push(JournalEvent {
                kind: EventKind::Deploy,
                app: app.to_owned(),
                text,
                error: Some(reason.clone()),
            });
        }
        self.add(format!("end the move of {app}/{service}"), changes);
    }

    /// Marks a deploy attempt as failed, and adds a journal event that says whether the app is
    /// rolled back.
    pub(crate) fn add_failure(
        &mut self,
        view: &AppView,
        attempt: &Attempt,
        failure: &AttemptFailure,
    ) {
        let app = &view.name;
        let change = ObservedFields(app).failed().entry(attempt).set(failure);
        self.add(format!("{app} {attempt} is not ready"), vec![change]);

        let good = view.last_good.as_ref().filter(|good| view.revisions.contains_key(*good));
        let mut services = view.revisions.get(attempt.revision()).into_iter().flatten();
        let pauses = services.any(|(_, target)| target.on_failure == FailureAction::Pause);
        // A later deploy may have replaced the attempt meanwhile.
        let rolls_back = view.desired == *attempt && !pauses;

        let event = if rolls_back && let Some(good) = good {
            let text = format!("rolled {app} back to {good}, because {attempt} failed: {failure}");
            JournalEvent { kind: EventKind::Rollback, app: app.clone(), text, error: None }
        } else {
            let text = format!("gave up revision {attempt} of {app}");
            JournalEvent {
                kind: EventKind::Deploy,
                app: app.clone(),
                text,
                error: Some(failure.to_string()),
            }
        };
        self.events.push(event);
    }
}

/// Returns the members on which each service has a live task that is not draining, keyed by service
/// name.
pub(crate) fn serving_nodes(view: &AppView) -> BTreeMap<ServiceName, BTreeSet<NodeId>> {
    let mut nodes: BTreeMap<ServiceName, BTreeSet<NodeId>> = BTreeMap::new();
    for task in view.tasks.iter().filter(|task| task.is_alive() && task.traffic == DrainState::Open)
    {
        nodes.entry(task.service.clone()).or_default().insert(task.node);
    }
    nodes
}

/// Returns the changes that record the owners of new data (`volumes`, keyed by data key), and the
/// members of each service (`nodes`) where those differ from the document.
pub(super) fn placement_changes(
    app: &AppName,
    record: &AppRecord,
    volumes: &BTreeMap<DataKey, NodeId>,
    nodes: &BTreeMap<ServiceName, BTreeSet<NodeId>>,
) -> Vec<FieldChange> {
    let mut changes = Vec::new();
    for (key, node) in volumes {
        changes.extend(HistoryChangeBuilder { app, record }.set_owner(key, *node));
    }

    // A service without tasks keeps its last known members, because its requests wait there.
    for (service, nodes) in
        nodes.iter().filter(|(name, nodes)| record.observed.nodes.get(*name) != Some(*nodes))
    {
        changes.push(ObservedFields(app).nodes().entry(service).set(nodes));
    }
    changes
}

/// Returns the changes that update which services the document marks as unready. A service is
/// marked if it has no serving task, and a running task has been unready for [`UNREADY_TIME`]. The
/// mark of any other service is removed if `may_recover` returns `true` for the service's name.
pub(crate) fn unready_mark_changes(
    record: &AppRecord,
    view: &AppView,
    mut may_recover: impl FnMut(&ServiceName) -> bool,
) -> Vec<FieldChange> {
    let is_late = |task: &&TaskView| {
        matches!(task.state, TaskState::Unready { lasted, .. } if lasted >= UNREADY_TIME)
            && task.program == ProgramState::Running
    };
    let mut unready: BTreeSet<&ServiceName> =
        view.tasks.iter().filter(is_late).map(|task| &task.service).collect();
    for task in view.tasks.iter().filter(|task| task.is_serving()) {
        unready.remove(&task.service);
    }

    let mut changes = Vec::new();
    for service in record.observed.unready.keys() {
        if !unready.contains(service) && may_recover(service) {
            changes.push(ObservedFields(&view.name).unready().entry(service).unset());
        }
    }
    for service in unready {
        if !record.observed.unready.contains_key(service) {
            changes.push(ObservedFields(&view.name).unready().entry(service).set(&true));
        }
    }
    changes
}

/// Returns the changes that record which member runs each slot of the services with
/// `balance: hash`. The slots of other services are not recorded, which saves writes.
pub(crate) fn hash_slot_changes(app: &KnownApp, view: &AppView) -> Vec<FieldChange> {
    let Some(spec) = app.target_spec() else { return Vec::new() };
    let is_hashed =
        |name: &str| spec.services.get(name).is_some_and(|service| service.hash_key.is_some());
    let mut slots: BTreeMap<&str, BTreeSet<(u32, NodeId)>> = BTreeMap::new();
    for task in &view.tasks {
        if task.is_alive() && task.traffic == DrainState::Open && is_hashed(&task.service) {
            slots.entry(&task.service).or_default().insert((task.slot, task.node));
        }
    }

    let mut changes = Vec::new();
    for service in app.record.observed.slots.keys().filter(|service| !is_hashed(service)) {
        changes.push(ObservedFields(&view.name).slots().entry(service).unset());
    }
    for (service, slots) in slots {
        if app.record.observed.slots.get(service) != Some(&slots) {
            changes.push(ObservedFields(&view.name).slots().entry(service).set(&slots));
        }
    }
    changes
}

/// Returns the changes that accept `revision` as good, and delete the records of jobs and failures
/// that it makes obsolete.
pub(super) fn acceptance_changes(
    app: &AppName,
    record: &AppRecord,
    revision: &Revision,
) -> Vec<FieldChange> {
    let mut changes = vec![acceptance_change(app, record, revision)];
    changes.extend(jobs::delete_obsolete_triggers(app, record, revision));

    let has_service = |name: &&ServiceName| {
        let service = owning_service(name);
        record.all_specs().any(|spec| spec.services.contains_key(&service))
    };
    for (job, runs) in record.job_runs.iter().filter(|(job, _)| !has_service(job)) {
        if !runs.values().any(|run| run.state.is_active()) {
            changes.extend([
                ObservedFields(app).recorded_runs().entry(job).unset(),
                IntentFields(app).job_triggers().entry(job).unset(),
                ObservedFields(app).observed_jobs().entry(job).unset(),
            ]);
        }
    }

    for attempt in record.failed.keys() {
        // Earlier failures of the accepted revision no longer apply.
        if !record.intent.revisions.contains_key(attempt.revision())
            || attempt.revision() == revision
        {
            changes.push(ObservedFields(app).failed().entry(attempt).unset());
        }
    }
    changes
}
