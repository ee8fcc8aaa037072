//! Decides which parts of a worker's report the coordinator believes. This module does no I/O.
//!
//! Plans are based on the tasks that members report. A worker that invented tasks would get their
//! requests, and would cause the real tasks to be stopped. So the document records the slots that
//! each worker was given, and only tasks in those slots count.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::{AppName, AppRecord, AppRecords, ClusterId, FieldChange, NodeId, TaskId};
use raptor_planner::app_fields::ObservedFields;
use raptor_planner::services::desired::owning_service;
use raptor_planner::services::member_report::{MemberReport, MemberTask};
use raptor_planner::services::volumes::unnamed_volume_name;
use raptor_planner::services::{DrainState, Step};
use raptor_planner::workers::{Grant, Grants};

use crate::scheduler::app_status::KnownReports;

/// The number of recorded volumes at which an app gets no more unnamed volumes on workers. Without
/// a limit, a worker could fill the document.
const VOLUMES_MAX: usize = 1000;

/// The coordinator's memory of one worker's tasks.
#[derive(Debug, Default)]
pub(crate) struct WorkerTasks {
    /// The tasks that counted in the last report. After `service rm`, the document no longer has
    /// their slots.
    accepted: BTreeSet<TaskId>,
}

impl WorkerTasks {
    /// Removes from a worker's `report` the tasks that it was not told to run, and the unnamed
    /// volumes that it cannot have created. Returns the tasks that the worker must stop. Even an
    /// honest worker may have started a task just when it lost the task's replica slot.
    pub(crate) fn remove_strays_from_report(
        &mut self,
        cluster: ClusterId,
        node: NodeId,
        grant: &Grant,
        records: &AppRecords,
        report: &mut MemberReport,
    ) -> Vec<TaskId> {
        let mut strays = Vec::new();
        report.tasks.retain_mut(|task| {
            let id = task.report.id.clone();
            let Some(record) = records.get(id.app()) else { return self.accepted.contains(&id) };
            let slots = record
                .observed
                .worker_slots
                .get(&node)
                .and_then(|services| services.get(id.service()));
            // A task of an earlier revision may still finish its requests.
            let counts = slots.is_some_and(|slots| slots.contains(&id.slot()))
                && (grant.runs(id.app(), id.service()) || task.traffic != DrainState::Open);
            if !counts && !id.is_one_off() {
                strays.push(id);
            }
            keep_own_volumes(cluster, record, task);
            counts
        });
        self.accepted = report.tasks.iter().map(|task| task.report.id.clone()).collect();
        strays
    }
}

/// Removes from the report of `task` the unnamed volumes that the task cannot have created. This
/// matters because the coordinator records the task's member as the owner of each volume that
/// remains.
fn keep_own_volumes(cluster: ClusterId, record: &AppRecord, task: &mut MemberTask) {
    let id = &task.report.id;
    let mut remaining = VOLUMES_MAX.saturating_sub(record.owners.len());
    task.unnamed_volumes.retain(|name, volume| {
        remaining = remaining.saturating_sub(1);
        volume.service == owning_service(id.service())
            && [0, id.slot()].contains(&volume.slot)
            && *name == unnamed_volume_name(cluster, id.app(), record, volume)
            && (remaining > 0 || record.ownership.unnamed_volumes.contains_key(name))
    });
}

/// Returns the changes that give workers the slots of the tasks that `steps` start, and take back
/// empty slots.
///
/// An unreachable worker keeps its slots, because its tasks may still be running. So does a worker
/// that may be ahead of its report.
pub(super) fn worker_slot_changes(
    app: &AppName,
    record: &AppRecord,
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
        Step::Start { node, service, slot, .. } => Some((*node, service, *slot)),
        _ => None,
    });
    for (node, service, slot) in
        reported.chain(started).filter(|(node, ..)| grants.contains_key(node))
    {
        let services: &mut BTreeMap<_, _> = wanted.entry(node).or_default();
        services.entry(service.to_owned()).or_default().insert(slot);
    }
    ObservedFields(app).worker_slots().diff_changes(&record.observed.worker_slots, &wanted)
}
