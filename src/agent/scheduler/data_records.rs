//! Records the facts in the document that only running tasks reveal: the unnamed volumes, which
//! depend on the image; the members on which global services have data; and which services listen
//! on a port.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_model::service::Replicas;
use raptor_model::{AppName, AppRecord, DataKey, FieldChange, NodeId, UnnamedVolume};
use raptor_planner::app_fields::{ObservedFields, OwnershipFields};
use raptor_planner::services::TaskState;
use raptor_planner::services::desired::command_hash;
use raptor_planner::services::history_changes::HistoryChangeBuilder;
use raptor_planner::services::member_report::MemberTask;
use raptor_planner::services::volumes::{data_keys, is_used_globally};

use crate::scheduler::app_status::KnownReports;
use crate::tasks::known_app::KnownApp;

/// How old a listening task must be to count as a server. A job may listen for a moment, for
/// example while it initialises a database.
const SERVER_AGE: Duration = Duration::from_secs(10);

/// Returns the document changes that record the unnamed volumes, global data and servers that the
/// app's tasks report.
pub(super) fn reported_data_changes(
    app: &AppName,
    known: &KnownApp,
    reports: &KnownReports,
) -> Vec<FieldChange> {
    let mut tasks = Vec::new();
    for (node, member) in reports {
        let own = member.report.tasks.iter().filter(|task| task.report.id.app() == app);
        tasks.extend(own.map(|task| (*node, task)));
    }

    let mut changes = unnamed_volume_changes(app, known, &tasks);
    changes.extend(global_data_changes(app, known, &tasks));
    changes.extend(formerly_global_changes(app, &known.record));
    changes.extend(server_changes(app, known, &tasks));
    changes
}

/// Returns the changes that record which services are servers rather than jobs. A service counts as
/// a server once one of its tasks listens on a port and is older than [`SERVER_AGE`].
fn server_changes(
    app: &AppName,
    known: &KnownApp,
    tasks: &[(NodeId, &MemberTask)],
) -> Vec<FieldChange> {
    // Only one revision counts, because the tasks of two revisions would keep overwriting each
    // other's record.
    let revision =
        known.record.last_good.as_ref().unwrap_or(known.record.intent.desired.revision());
    let Some(spec) = known.specs.get(revision) else { return Vec::new() };

    let mut servers = BTreeMap::new();
    for (_, task) in tasks.iter().filter(|(_, task)| task.is_listening) {
        let name = task.report.id.service();
        if task.age >= SERVER_AGE
            && task.fingerprint == known.fingerprint(revision, name)
            && let Some(hash) = spec.services.get(name).and_then(command_hash)
        {
            servers.insert(name, hash);
        }
    }

    let mut changes = Vec::new();
    for (name, hash) in servers {
        if known.record.observed.servers.get(name) != Some(&hash) {
            changes.push(ObservedFields(app).servers().entry(name).set(&hash));
            changes.push(ObservedFields(app).observed_jobs().entry(name).unset());
        }
    }
    changes
}

/// Returns the changes that record new unnamed volumes with their owners, and forget those that no
/// task uses any more.
fn unnamed_volume_changes(
    app: &AppName,
    known: &KnownApp,
    tasks: &[(NodeId, &MemberTask)],
) -> Vec<FieldChange> {
    let record = &known.record;
    let mut recorded: Vec<&UnnamedVolume> = record.ownership.unnamed_volumes.values().collect();
    let mut changes = Vec::new();
    for (node, task) in tasks {
        for (name, volume) in &task.unnamed_volumes {
            if !recorded.contains(&volume) {
                recorded.push(volume);
                changes.push(OwnershipFields(app).unnamed_volumes().entry(name).set(volume));
                let key = DataKey::Volume(name.clone());
                if volume.slot != 0 && !record.owners.contains_key(&key) {
                    changes.extend(HistoryChangeBuilder { app, record }.set_owner(&key, *node));
                }
            }
        }
    }

    // No volume is forgotten until the desired revision is accepted, because a rollback may need
    // any of them.
    let accepted =
        record.last_good.as_ref().filter(|good| *good == record.intent.desired.revision());
    let Some(accepted) = accepted else { return changes };
    for (name, volume) in &record.ownership.unnamed_volumes {
        let is_settled = tasks.iter().any(|(_, task)| {
            let id = &task.report.id;
            id.service() == &volume.service
                && id.slot() != 0
                && [0, id.slot()].contains(&volume.slot)
                && matches!(task.condition, TaskState::Ready { .. })
                && task.fingerprint == known.fingerprint(accepted, id.service())
        });
        // The volume's history stays until `volume rm`, so that no scaling rule removes its
        // machine.
        if is_settled && !tasks.iter().any(|(_, task)| task.unnamed_volumes.contains_key(name)) {
            changes.push(OwnershipFields(app).unnamed_volumes().entry(name).unset());
        }
    }
    changes
}

/// Returns the changes that stop listing the owner of a volume among the members with global data,
/// once no global service uses the volume. The owner could otherwise never be rid of that data.
fn formerly_global_changes(app: &AppName, record: &AppRecord) -> Vec<FieldChange> {
    let mut changes = Vec::new();
    for (key, nodes) in &record.ownership.global_volumes {
        let Some(owner) = record.owners.get(key) else { continue };
        if nodes.contains(owner) && !is_used_globally(record, key) {
            let others = nodes - &BTreeSet::from([*owner]);
            changes.push(OwnershipFields(app).global_volumes().entry(key).set(&others));
        }
    }
    changes
}

/// Returns the changes that add each member on which a global service has started to the locations
/// of its data.
fn global_data_changes(
    app: &AppName,
    known: &KnownApp,
    tasks: &[(NodeId, &MemberTask)],
) -> Vec<FieldChange> {
    let mut found: BTreeMap<DataKey, BTreeSet<NodeId>> = BTreeMap::new();
    for (node, task) in tasks.iter().filter(|(_, task)| task.report.started_at.is_some()) {
        let Some(spec) = known.specs.get(known.revision_of_task(&task.report.revision)) else {
            continue;
        };
        let service = spec.services.get(task.report.id.service());
        let Some(service) = service.filter(|service| service.replicas == Replicas::Global) else {
            continue;
        };
        let unnamed = task.unnamed_volumes.keys().cloned().map(DataKey::Volume);
        for key in data_keys(spec, service).into_iter().chain(unnamed) {
            found.entry(key).or_default().insert(*node);
        }
    }

    let mut changes = Vec::new();
    for (key, mut nodes) in found {
        let recorded = known.record.ownership.global_volumes.get(&key);
        nodes.extend(recorded.into_iter().flatten());
        if recorded != Some(&nodes) {
            changes.push(OwnershipFields(app).global_volumes().entry(&key).set(&nodes));
        }
    }
    changes
}
