//! Turns the results of a round into changes of the document, events and hooks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_api::app_fields::{IntentFields, ObservedFields};
use raptor_api::deploy::accept;
use raptor_api::volume_history::HistoryWriter;
use raptor_model::service::FailureAction;
use raptor_model::{
    AppRecord, Attempt, AttemptFailure, EventKind, FieldChange, HookEvent, Moment, NodeId, Revision,
};
use raptor_planner::services::desired::owning_service;
use raptor_planner::services::plan::{MoveOutcome, ProgramState};
use raptor_planner::services::{AppView, TaskState, TaskView, Traffic};
use serde_json::Value;

use crate::scheduler::jobs;
use crate::tasks::known_app::KnownApp;

/// For so long, connections wait for a task to become ready. Then they go to one that only runs.
const UNREADY_TIME: Duration = Duration::from_secs(2);

/// How often the document learns that a service is ready again, at most, and in which time. A task that
/// opens and closes its port would otherwise push everything else out of the document's history.
pub(crate) const RECOVERIES_MAX: usize = 6;

const RECOVERIES_WINDOW: Duration = Duration::from_secs(3600);

/// One service in one deploy.
#[derive(Clone, PartialEq)]
pub(crate) struct RolloutId {
    pub(crate) app: String,
    pub(crate) service: String,
    pub(crate) attempt: Attempt,
}

/// Limits how often a service is recorded as ready again.
#[derive(Default)]
pub(crate) struct Recoveries {
    recent: Vec<Recovery>,
}

struct Recovery {
    at: Moment,
    rollout: RolloutId,
}

impl Recoveries {
    pub(crate) fn allows(&mut self, now: Moment, rollout: &RolloutId) -> bool {
        self.recent.retain(|recovery| now.since(recovery.at) < RECOVERIES_WINDOW);
        self.recent.iter().filter(|recovery| recovery.rollout == *rollout).count() < RECOVERIES_MAX
    }

    pub(crate) fn record(&mut self, now: Moment, rollouts: Vec<RolloutId>) {
        self.recent.extend(rollouts.into_iter().map(|rollout| Recovery { at: now, rollout }));
    }
}

/// The changes of the document from one round.
#[derive(Default)]
pub(crate) struct Decisions {
    pub(crate) notes: Vec<String>,
    pub(crate) changes: Vec<FieldChange>,
    /// For the journal, once the changes are written: kind, app, text and error.
    pub(crate) events: Vec<(EventKind, String, String, Option<String>)>,
    /// The hooks to run once the changes are written, each with its details.
    pub(crate) hooks: Vec<(HookEvent, Value)>,
    /// The services that were failing and are now ready. [`Recoveries`] counts them once the changes are written.
    pub(crate) recovered: Vec<RolloutId>,
}

impl Decisions {
    pub(crate) fn add(&mut self, note: String, changes: Vec<FieldChange>) {
        if !changes.is_empty() {
            self.notes.push(note);
            self.changes.extend(changes);
        }
    }

    pub(crate) fn end_move(&mut self, app: &str, service: &str, outcome: &MoveOutcome) {
        let mut changes = vec![IntentFields(app).moves().entry(service).unset()];

        if let MoveOutcome::Abandoned { reason } = outcome {
            // The replicas may spread again. A command that waits for the move reads this as its failure.
            changes.push(IntentFields(app).moved().entry(service).unset());
            let text = format!("gave up moving {app}/{service}");
            self.events.push((EventKind::Deploy, app.to_owned(), text, Some(reason.clone())));
        }
        self.add(format!("end the move of {app}/{service}"), changes);
    }

    pub(crate) fn add_failure(
        &mut self,
        view: &AppView,
        attempt: &Attempt,
        failure: &AttemptFailure,
    ) {
        let app = &view.name;
        self.add(format!("{app} {attempt} is not ready"), failed(app, attempt, failure));
        let good = view.last_good.as_ref().filter(|good| view.revisions.contains_key(*good));
        let mut services = view.revisions.get(attempt.revision()).into_iter().flatten();
        let pauses = services.any(|(_, target)| target.on_failure == FailureAction::Pause);
        // A later deploy may have replaced the attempt meanwhile.
        let rolls_back = view.desired == *attempt && !pauses;
        self.events.push(if let Some(good) = good.filter(|_| rolls_back) {
            let text = format!("rolled {app} back to {good}, because {attempt} failed: {failure}");
            (EventKind::Rollback, app.clone(), text, None)
        } else {
            let text = format!("gave up revision {attempt} of {app}");
            (EventKind::Deploy, app.clone(), text, Some(failure.to_string()))
        });
    }
}

pub(crate) fn nodes(view: &AppView) -> BTreeMap<String, BTreeSet<NodeId>> {
    let mut nodes: BTreeMap<String, BTreeSet<NodeId>> = BTreeMap::new();
    for task in view.tasks.iter().filter(|task| task.is_alive() && task.traffic == Traffic::Open) {
        nodes.entry(task.service.clone()).or_default().insert(task.node);
    }
    nodes
}

/// The changes for data that is created, and for services whose members differ from those in the
/// document.
pub(super) fn placed(
    app: &str,
    record: &AppRecord,
    volumes: &BTreeMap<String, NodeId>,
    nodes: &BTreeMap<String, BTreeSet<NodeId>>,
) -> Vec<FieldChange> {
    let mut changes = Vec::new();
    for (key, node) in volumes {
        changes.extend(HistoryWriter { app, record }.set_owner(key, *node));
    }
    // The last known members stay while a service has no task: its requests wait there.
    for (service, nodes) in
        nodes.iter().filter(|(name, nodes)| record.observed.nodes.get(*name) != Some(*nodes))
    {
        changes.push(ObservedFields(app).nodes().entry(service).set(nodes));
    }
    changes
}

/// The changes for services whose tasks run while none is ready.
pub(crate) fn changed_unready(
    record: &AppRecord,
    view: &AppView,
    mut may_recover: impl FnMut(&str) -> bool,
) -> Vec<FieldChange> {
    let is_late = |task: &&TaskView| {
        matches!(task.state, TaskState::Unready { lasted, .. } if lasted >= UNREADY_TIME)
            && task.program == ProgramState::Running
    };
    let mut unready: BTreeSet<&String> =
        view.tasks.iter().filter(is_late).map(|it| &it.service).collect();
    for task in view.tasks.iter().filter(|task| task.is_serving()) {
        unready.remove(&task.service);
    }
    let over = record.observed.unready.keys().filter(|it| !unready.contains(it) && may_recover(it));
    let new = unready.iter().filter(|service| !record.observed.unready.contains_key(**service));
    over.map(|service| ObservedFields(&view.name).unready().entry(service).unset())
        .chain(new.map(|service| ObservedFields(&view.name).unready().entry(*service).set(&true)))
        .collect()
}

/// The changes for the slots of services with `balance: hash`. Other services cost no such writes.
pub(crate) fn changed_slots(app: &KnownApp, view: &AppView) -> Vec<FieldChange> {
    let Some(spec) = app.target_spec() else { return Vec::new() };
    let is_hashed = |name: &str| spec.services.get(name).is_some_and(|it| it.hash_key.is_some());
    let mut slots: BTreeMap<&str, BTreeSet<(u32, NodeId)>> = BTreeMap::new();
    for task in &view.tasks {
        if task.is_alive() && task.traffic == Traffic::Open && is_hashed(&task.service) {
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

pub(super) fn accepted(app: &str, record: &AppRecord, revision: &Revision) -> Vec<FieldChange> {
    let mut changes = vec![accept(app, record, revision)];
    changes.extend(jobs::delete_obsolete_triggers(app, record, revision));

    let has_service = |name: &&String| {
        let service = owning_service(name);
        record.all_specs().any(|spec| spec.services.contains_key(service))
    };
    for (job, runs) in record.observed.job_runs.iter().filter(|(job, _)| !has_service(job)) {
        if !runs.values().any(|run| run.state.is_active()) {
            changes.extend([
                ObservedFields(app).recorded_runs().entry(job).unset(),
                IntentFields(app).job_triggers().entry(job).unset(),
                ObservedFields(app).observed_jobs().entry(job).unset(),
            ]);
        }
    }
    for attempt in record.observed.failed.keys() {
        // Earlier failures of this revision are over.
        if !record.intent.revisions.contains_key(attempt.revision())
            || attempt.revision() == revision
        {
            changes.push(ObservedFields(app).failed().entry(attempt).unset());
        }
    }
    changes
}

fn failed(app: &str, attempt: &Attempt, failure: &AttemptFailure) -> Vec<FieldChange> {
    vec![ObservedFields(app).failed().entry(attempt).set(failure)]
}
