//! The history for people: who changed what, when, why, and what was there before. Each member records what
//! it applies. The document never needs it.

use std::time::Duration;

use raptor_model::{FieldChange, FieldPath, Json, NodeId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::document::batch::Batch;
use crate::document::merged_tree::{LwwTimestamp, MergedTree, TreeNode};

/// Longest recorded value in bytes.
const VALUE_LENGTH_MAX: usize = 4 * 1024;

const CHANGES_MAX: usize = 1_000;

/// An author is notified of lost writes that are younger than this.
const LOSS_AGE_MAX: Duration = Duration::from_secs(30 * 24 * 60 * 60);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryEntry {
    /// Identifies the write on all members: 32 hexadecimal characters.
    pub id: String,
    pub author: NodeId,
    pub time: Timestamp,
    pub note: String,
    /// What it changed, at most 1,000 paths.
    pub changes: Vec<RecordedChange>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedChange {
    pub path: String,
    pub before: RecordedValue,
    pub after: RecordedValue,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecordedValue {
    Nothing,
    Json(String),
    /// It has this many bytes, too many for the history.
    TooLong(usize),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RevertError {
    /// The history does not have the old value.
    #[error(
        "the old value of {path} is not in the history: it has {bytes} bytes, the limit is 4096"
    )]
    TooLong { path: String, bytes: usize },
    /// The history was changed by hand, or by a newer version.
    #[error("the history of {path} cannot be read")]
    Unreadable { path: String },
}

impl HistoryEntry {
    pub fn revert(&self) -> Result<Vec<FieldChange>, RevertError> {
        let mut changes = Vec::new();
        for change in &self.changes {
            let unreadable = || RevertError::Unreadable { path: change.path.clone() };
            let path: FieldPath = change.path.parse().map_err(|_| unreadable())?;
            changes.push(match &change.before {
                RecordedValue::Nothing => FieldChange::Unset { path },
                RecordedValue::Json(text) => FieldChange::SetExact {
                    path,
                    value: Json::parse(text).map_err(|_| unreadable())?,
                },
                RecordedValue::TooLong(bytes) => {
                    return Err(RevertError::TooLong { path: change.path.clone(), bytes: *bytes });
                }
            });
        }
        Ok(changes)
    }
}

/// A write of this member that somebody replaced without knowing it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostUpdate {
    pub path: FieldPath,
    /// The lost value; none when a removal was undone.
    pub value: Option<Json>,
    pub written_at: Timestamp,
    pub by: NodeId,
    pub replaced_at: Timestamp,
    pub note: String,
}

pub(super) struct HistoryRecorder {
    entry: HistoryEntry,
    paths: Vec<Vec<String>>,
}

impl HistoryRecorder {
    pub(super) fn start(merged: &MergedTree, batch: &Batch, author: NodeId) -> Self {
        let mut paths: Vec<Vec<String>> = Vec::new();
        batch.visit(|path, _, _| {
            // The value of a path contains what is below it, which follows it here.
            let is_inside = paths.last().is_some_and(|last| {
                last.len() <= path.len() && last.iter().zip(path).all(|(a, b)| a == b)
            });
            if !is_inside && paths.len() < CHANGES_MAX {
                paths.push(path.iter().map(|key| (*key).to_owned()).collect());
            }
        });
        let before = |keys: &Vec<String>| RecordedChange {
            path: FieldPath::from_keys(keys.iter().cloned()).unwrap_or_default().to_string(),
            before: recorded(merged, keys),
            after: RecordedValue::Nothing,
        };
        let entry = HistoryEntry {
            id: batch.id().to_string(),
            author,
            time: batch.time().timestamp(),
            note: batch.note().to_owned(),
            changes: paths.iter().map(before).collect(),
        };
        Self { entry, paths }
    }

    /// The entry, unless the batch changed nothing.
    pub(super) fn finish(mut self, merged: &MergedTree) -> Option<HistoryEntry> {
        for (change, keys) in self.entry.changes.iter_mut().zip(&self.paths) {
            change.after = recorded(merged, keys);
        }
        self.entry.changes.retain(|change| change.before != change.after);
        (!self.entry.changes.is_empty()).then_some(self.entry)
    }
}

fn recorded(merged: &MergedTree, keys: &[String]) -> RecordedValue {
    match merged.find(keys).and_then(|node| merged.json(node)) {
        None => RecordedValue::Nothing,
        Some(json) if json.len() > VALUE_LENGTH_MAX => RecordedValue::TooLong(json.len()),
        Some(json) => RecordedValue::Json(json),
    }
}

/// The recent writes of `me` that `batch` will replace although its author did not know of them.
pub(super) fn lost(merged: &MergedTree, batch: &Batch, by: NodeId, me: NodeId) -> Vec<LostUpdate> {
    let mut lost = Vec::new();
    let replaced_at = batch.time().timestamp();
    batch.visit(|path, _, change| {
        let stamp = LwwTimestamp::of(batch, &change);
        let Some(node) = merged.find(path).filter(|_| merged.would_count(path, &stamp)) else {
            return;
        };
        let known_until = change.saw.map(|age| replaced_at.as_millis().saturating_sub(age));
        let mut inspect = |place: &[String], node: TreeNode| {
            let Some((own, old)) = node.change.and_then(|place| merged.change(place)) else {
                return;
            };
            let written_at = own.time().timestamp();
            let is_known = known_until.is_some_and(|until| written_at.as_millis() <= until);
            let is_same = place.len() == path.len() && old.value == change.value;
            if own.author() == me.as_bytes()
                && LwwTimestamp::of(own, &old) < stamp
                && replaced_at.since(written_at) <= LOSS_AGE_MAX
                && !is_known
                && !is_same
                && lost.len() < CHANGES_MAX
            {
                let path = FieldPath::from_keys(place.iter().cloned()).unwrap_or_default();
                let value = old.value.map(Json::from_checked);
                lost.push(LostUpdate {
                    path,
                    value,
                    written_at,
                    by,
                    replaced_at,
                    note: batch.note().to_owned(),
                });
            }
        };
        let mut keys: Vec<String> = path.iter().map(|key| (*key).to_owned()).collect();
        walk(merged, &mut keys, node, &mut inspect);
    });
    lost
}

fn walk(
    merged: &MergedTree,
    keys: &mut Vec<String>,
    node: TreeNode,
    visit: &mut impl FnMut(&[String], TreeNode),
) {
    visit(keys, node);
    for (key, child) in merged.children(node) {
        keys.push(key.to_owned());
        walk(merged, keys, child, visit);
        keys.pop();
    }
}
