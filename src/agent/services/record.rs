//! What the coordinator writes into the document: where tasks and data are, which revision is good, and which
//! attempt has failed.

use std::collections::{BTreeMap, BTreeSet};

use raptor_api::DocumentChange;
use raptor_model::{AppRecord, Attempt, FieldPath, NodeId, Revision};
use raptor_store::document::APPS;
use serde_json::json;

/// Revisions that are kept for a rollback.
const REVISIONS_MAX: usize = 5;

fn path(app: &str, keys: &[&str]) -> String {
    let root = FieldPath::root().join(APPS).join(app);
    keys.iter().fold(root, |path, key| path.join(*key)).to_string()
}

/// The changes for data that is created, and for services whose members or ports differ from those in the
/// document.
pub(super) fn placed(
    app: &str,
    record: &AppRecord,
    volumes: &BTreeMap<String, NodeId>,
    nodes: &BTreeMap<String, BTreeSet<NodeId>>,
    ports: &BTreeMap<String, BTreeSet<u16>>,
) -> Vec<DocumentChange> {
    let set = |keys: &[&str], value| DocumentChange::Set { path: path(app, keys), value };
    let mut changes = Vec::new();
    for (key, node) in volumes {
        changes.push(set(&["volumes", key], json!(node)));
    }
    // The last known members and ports stay while a service has no task: its requests wait there.
    for (service, nodes) in
        nodes.iter().filter(|(name, nodes)| record.nodes.get(*name) != Some(*nodes))
    {
        changes.push(set(&["nodes", service], json!(nodes)));
    }
    for (service, ports) in
        ports.iter().filter(|(name, ports)| record.ports.get(*name) != Some(*ports))
    {
        changes.push(set(&["ports", service], json!(ports)));
    }
    changes
}

/// The changes for a revision that is ready. Old revisions are removed.
pub(super) fn accepted(app: &str, record: &AppRecord, revision: &Revision) -> Vec<DocumentChange> {
    let set = |keys: &[&str], value| DocumentChange::Set { path: path(app, keys), value };
    let unset = |keys: &[&str]| DocumentChange::Unset { path: path(app, keys) };
    let mut changes = vec![set(&["last_good"], json!(revision))];
    let previous = record.last_good.as_ref().filter(|last| *last != revision);
    changes.extend(previous.map(|previous| set(&["previous_good"], json!(previous))));
    let mut kept: BTreeSet<&Revision> = [revision, record.desired.revision()].into();
    kept.extend(previous);
    let mut deploys: Vec<_> =
        record.deploys.iter().map(|(attempt, deploy)| (deploy.at, attempt)).collect();
    deploys.sort_unstable();
    for (_, attempt) in deploys.iter().rev() {
        if kept.len() < REVISIONS_MAX {
            kept.insert(attempt.revision());
        }
    }
    for old in record.revisions.keys().filter(|old| !kept.contains(old)) {
        changes.push(unset(&["revisions", old]));
    }
    for attempt in record.deploys.keys().filter(|attempt| !kept.contains(attempt.revision())) {
        changes.push(unset(&["deploys", attempt]));
    }
    for attempt in record.failed.keys() {
        // Earlier failures of this revision are over.
        if !kept.contains(attempt.revision()) || attempt.revision() == revision {
            changes.push(unset(&["failed", attempt]));
        }
    }
    changes
}

/// The change for an attempt that did not become ready.
pub(super) fn failed(app: &str, attempt: &Attempt, reason: &str) -> Vec<DocumentChange> {
    vec![DocumentChange::Set { path: path(app, &["failed", attempt]), value: json!(reason) }]
}
