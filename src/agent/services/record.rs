//! What the coordinator writes into the document: where tasks and data are, which revision is good, and which
//! attempt has failed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_api::{DocumentChange, WriteRequest};
use raptor_model::{AppRecord, Attempt, FieldPath, LogQuery, NodeId, Revision, TaskId};
use raptor_runtime::TaskRuntime;
use raptor_store::document::APPS;
use serde_json::json;
use tokio::time::timeout;

use crate::handle::{AgentHandle, Command};
use crate::services::AppsHandle;

/// Revisions that are kept for a rollback.
const REVISIONS_MAX: usize = 5;

/// Lines of a failed task that are kept.
const LINES_MAX: usize = 20;

/// Longest time to read them.
const LINES_TIMEOUT: Duration = Duration::from_secs(3);

/// Longest time until this machine's own change arrives here.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(1);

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
    let volumes = volumes.iter().map(|(key, node)| set(&["volumes", key], json!(node)));
    let moved = nodes.iter().filter(|(name, nodes)| record.nodes.get(*name) != Some(*nodes));
    let moved = moved.map(|(service, nodes)| set(&["nodes", service], json!(nodes)));
    let opened = ports.iter().filter(|(name, ports)| record.ports.get(*name) != Some(*ports));
    let opened = opened.map(|(service, ports)| set(&["ports", service], json!(ports)));
    // The last known members and ports stay while a service has no task: its requests wait there.
    volumes.chain(moved).chain(opened).collect()
}

/// The changes for a revision that is ready. Old revisions are removed.
pub(super) fn accepted(app: &str, record: &AppRecord, revision: &Revision) -> Vec<DocumentChange> {
    let set = |keys: &[&str], value| DocumentChange::Set { path: path(app, keys), value };
    let unset = |keys: &[&str]| DocumentChange::Unset { path: path(app, keys) };
    let mut changes = vec![set(&["last_good"], json!(revision))];
    let previous = record.last_good.as_ref().filter(|last| *last != revision);
    changes.extend(previous.map(|previous| set(&["previous_good"], json!(previous))));
    let mut newest: Vec<_> = record.deploys.iter().map(|(attempt, it)| (it.at, attempt)).collect();
    newest.sort_unstable_by(|one, other| other.cmp(one));
    let newest = newest.iter().map(|(_, attempt)| attempt.revision());
    let mut kept: BTreeSet<&Revision> = [revision, record.desired.revision()].into();
    kept.extend(previous);
    for newer in newest {
        if kept.len() < REVISIONS_MAX {
            kept.insert(newer);
        }
    }
    let is_old = |attempt: &&Attempt| !kept.contains(attempt.revision());
    changes.extend(
        record.revisions.keys().filter(|it| !kept.contains(it)).map(|it| unset(&["revisions", it])),
    );
    changes.extend(record.deploys.keys().filter(is_old).map(|it| unset(&["deploys", it])));
    let is_settled = |attempt: &&Attempt| is_old(attempt) || attempt.revision() == revision;
    changes.extend(record.failed.keys().filter(is_settled).map(|it| unset(&["failed", it])));
    changes
}

/// The change for an attempt that did not become ready.
pub(super) fn failed(app: &str, attempt: &str, reason: &str) -> Vec<DocumentChange> {
    vec![DocumentChange::Set { path: path(app, &["failed", attempt]), value: json!(reason) }]
}

/// Writes, and waits until the coordinator sees the change. Otherwise its next plan would repeat it.
pub(super) async fn write(
    handle: &AgentHandle,
    apps: &AppsHandle,
    note: &str,
    changes: Vec<DocumentChange>,
) {
    let mut records = apps.records.subscribe();
    records.mark_unchanged();
    let request = WriteRequest { note: note.to_owned(), changes };
    match handle.ask(|reply| Command::Write(request, reply)).await {
        Ok(()) => {
            let _ = timeout(ARRIVAL_TIMEOUT, records.changed()).await;
        }
        Err(error) => tracing::warn!(%error, "the state of an app cannot be written"),
    }
}

/// The last lines that a task wrote.
pub(super) async fn last_lines(runtime: &dyn TaskRuntime, id: &TaskId) -> Vec<String> {
    let query = LogQuery { tail: Some(LINES_MAX), ..LogQuery::default() };
    let mut lines = runtime.logs(id, query);
    let mut found = Vec::new();
    let read = async {
        while let Some(line) = lines.recv().await {
            found.push(line.text);
        }
    };
    // A log that is still being read has given its first lines.
    let _ = timeout(LINES_TIMEOUT, read).await;
    found
}
