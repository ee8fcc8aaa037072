//! What only the tasks can tell the document: the unnamed volumes, which depend on the image; the members on
//! which global services have data; and which services listen on a port.

use std::collections::{BTreeMap, BTreeSet};

use raptor_api::deploy::{app_path, set};
use raptor_api::{DocumentChange, MemberTask};
use raptor_model::service::Replicas;
use raptor_model::{NodeId, UnnamedVolume};
use raptor_planner::services::TaskState;
use raptor_planner::services::volumes::data_keys;
use serde_json::json;

use crate::services::app::{KnownApp, KnownReports};

pub(super) fn changed_data(
    app: &str,
    known: &KnownApp,
    reports: &KnownReports,
) -> Vec<DocumentChange> {
    let mut tasks = Vec::new();
    for (node, member) in reports {
        let own = member.report.tasks.iter().filter(|task| task.report.id.app() == app);
        tasks.extend(own.map(|task| (*node, task)));
    }
    let listening =
        tasks.iter().filter(|(_, task)| task.is_listening && !task.report.id.is_one_off());
    let mut servers: BTreeSet<&str> = listening.map(|(_, task)| task.report.id.service()).collect();
    servers.retain(|service| !known.record.servers.contains_key(*service));
    let servers =
        servers.iter().map(|service| set(app, &["servers", service], json!(true))).collect();
    [unnamed_changes(app, known, &tasks), global_changes(app, known, &tasks), servers].concat()
}

fn unnamed_changes(
    app: &str,
    known: &KnownApp,
    tasks: &[(NodeId, &MemberTask)],
) -> Vec<DocumentChange> {
    let record = &known.record;
    let mut recorded: Vec<&UnnamedVolume> = record.unnamed_volumes.values().collect();
    let mut changes = Vec::new();
    for (node, task) in tasks {
        for (name, volume) in &task.unnamed_volumes {
            if !recorded.contains(&volume) {
                recorded.push(volume);
                changes.push(set(app, &["unnamed_volumes", name], json!(volume)));
                changes
                    .extend((volume.slot != 0).then(|| set(app, &["volumes", name], json!(node))));
            }
        }
    }
    // Until then a rollback may need any of them.
    let accepted = record.last_good.as_ref().filter(|good| *good == record.desired.revision());
    let Some(accepted) = accepted else { return changes };
    for (name, volume) in &record.unnamed_volumes {
        let is_settled = tasks.iter().any(|(_, task)| {
            let id = &task.report.id;
            id.service() == volume.service
                && id.slot() != 0
                && [0, id.slot()].contains(&volume.slot)
                && matches!(task.condition, TaskState::Ready { .. })
                && task.fingerprint == known.fingerprint(accepted, id.service())
        });
        // Its entry in `volumes` stays until `volume rm`, so that no rule removes the machine.
        if is_settled && !tasks.iter().any(|(_, task)| task.unnamed_volumes.contains_key(name)) {
            changes.push(DocumentChange::Unset { path: app_path(app, &["unnamed_volumes", name]) });
        }
    }
    changes
}

fn global_changes(
    app: &str,
    known: &KnownApp,
    tasks: &[(NodeId, &MemberTask)],
) -> Vec<DocumentChange> {
    let mut found: BTreeMap<String, BTreeSet<NodeId>> = BTreeMap::new();
    for (node, task) in tasks.iter().filter(|(_, task)| task.report.started_at.is_some()) {
        let Some(spec) = known.specs.get(known.revision_of_task(&task.report.revision)) else {
            continue;
        };
        let service = spec.services.get(task.report.id.service());
        let Some(service) = service.filter(|it| it.replicas == Replicas::Global) else { continue };
        for key in data_keys(spec, service).into_iter().chain(task.unnamed_volumes.keys().cloned())
        {
            found.entry(key).or_default().insert(*node);
        }
    }
    let mut changes = Vec::new();
    for (key, mut nodes) in found {
        let recorded = known.record.global_volumes.get(&key);
        nodes.extend(recorded.into_iter().flatten());
        if recorded != Some(&nodes) {
            changes.push(set(app, &["global_volumes", &key], json!(nodes)));
        }
    }
    changes
}
