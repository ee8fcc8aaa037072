//! What the coordinator believes of a worker's report. Pure.
//!
//! Plans go by the tasks that members report. A worker that made some up would get their requests, and have
//! the real ones stopped. So the document records the slots that each worker was given, and only tasks in
//! these count.

use std::collections::{BTreeMap, BTreeSet};

use raptor_api::app_fields::ObservedFields;
use raptor_api::{MemberReport, MemberTask};
use raptor_model::{AppRecord, AppRecords, ClusterId, FieldChange, NodeId, TaskId};
use raptor_planner::services::desired::owning_service;
use raptor_planner::services::volumes::unnamed_volume_name;
use raptor_planner::services::{Step, Traffic};
use raptor_planner::workers::{Grant, Grants};

use crate::scheduler::app_status::KnownReports;

/// An app with so much recorded data gets no more unnamed volumes on workers, which could fill the document.
const VOLUMES_MAX: usize = 1000;

/// What the coordinator remembers of one worker.
#[derive(Debug, Default)]
pub(crate) struct WorkerTasks {
    /// Those that have counted last. After `service rm` nothing else names them.
    believed: BTreeSet<TaskId>,
}

impl WorkerTasks {
    /// Removes from `report` what does not count. Returns the tasks that the worker must stop: an honest one
    /// may have started some just when it lost their slots.
    pub(crate) fn check(
        &mut self,
        (cluster, node): (ClusterId, NodeId),
        grant: &Grant,
        records: &AppRecords,
        report: &mut MemberReport,
    ) -> Vec<TaskId> {
        let mut strays = Vec::new();
        report.tasks.retain_mut(|task| {
            let id = task.report.id.clone();
            let Some(record) = records.get(id.app()) else { return self.believed.contains(&id) };
            let slots = record.observed.worker_slots.get(&node).and_then(|it| it.get(id.service()));
            // One of an earlier revision may still finish its requests.
            let counts = slots.is_some_and(|slots| slots.contains(&id.slot()))
                && (grant.runs(id.app(), id.service()) || task.traffic != Traffic::Open);
            strays.extend((!counts && !id.is_one_off()).then_some(id));
            keep_own_volumes(cluster, record, task);
            counts
        });
        self.believed = report.tasks.iter().map(|task| task.report.id.clone()).collect();
        strays
    }
}

/// The coordinator records the task's member as the owner of each.
fn keep_own_volumes(cluster: ClusterId, record: &AppRecord, task: &mut MemberTask) {
    let (id, mut room) =
        (&task.report.id, VOLUMES_MAX.saturating_sub(record.ownership.volumes.len()));
    task.unnamed_volumes.retain(|name, volume| {
        room = room.saturating_sub(1);
        volume.service == owning_service(id.service())
            && [0, id.slot()].contains(&volume.slot)
            && *name == unnamed_volume_name(cluster, id.app(), record, volume)
            && (room > 0 || record.ownership.unnamed_volumes.contains_key(name))
    });
}

/// The changes that give workers the slots of the tasks that `steps` start, and take back the empty ones.
/// A silent worker keeps its slots, because its tasks may still run. So does a worker that may be ahead of its report.
pub(super) fn changed_slots(
    (app, record): (&str, &AppRecord),
    steps: &[Step],
    grants: &Grants,
    reports: &KnownReports,
) -> Vec<FieldChange> {
    let mut wanted = record.observed.worker_slots.clone();
    let is_known = |node: &NodeId| reports.get(node).is_some_and(|known| !known.may_be_ahead);
    wanted.retain(|node, _| grants.contains_key(node) && !is_known(node));
    let reported = reports.iter().flat_map(|(node, known)| {
        let ids = known.report.tasks.iter().map(|task| &task.report.id);
        ids.filter(|id| id.app() == app).map(|id| (*node, id.service(), id.slot()))
    });
    let started = steps.iter().filter_map(|step| match step {
        Step::Start { node, service, slot, .. } => Some((*node, service.as_str(), *slot)),
        _ => None,
    });
    for (node, service, slot) in reported.chain(started).filter(|it| grants.contains_key(&it.0)) {
        let services: &mut BTreeMap<_, _> = wanted.entry(node).or_default();
        services.entry(service.to_owned()).or_default().insert(slot);
    }
    ObservedFields(app).worker_slots().update(&record.observed.worker_slots, &wanted)
}
