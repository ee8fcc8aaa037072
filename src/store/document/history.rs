//! The document's change history for users: who changed what, when and why, and what the previous
//! value was.
//!
//! Each member records the batches that it applies. The document itself never depends on the
//! history.

use std::time::Duration;

use raptor_model::{FieldChange, FieldPath, Json, NodeId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::document::batch::Batch;
use crate::document::later_command::WriteOrigin;
use crate::document::merged_tree::{LwwTimestamp, MergedTree, TreeNode};

/// The maximum size of a value that the history records, in bytes.
const VALUE_LENGTH_MAX: usize = 4 * 1024;

const CHANGES_MAX: usize = 1_000;

/// The maximum age of an overwritten write for which its author is still notified.
const LOSS_AGE_MAX: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// One write in the document's change history, with the old and new value of each path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryEntry {
    /// The write's id, which is the same on all members. It has 32 hexadecimal digits.
    pub id: String,
    /// The member that made the write.
    pub author: NodeId,
    /// When the write was made, by its author's clock.
    pub time: Timestamp,
    /// The author's note about the purpose of the write.
    pub note: String,
    /// The values that the write has changed. At most 1,000 paths are recorded.
    pub changes: Vec<RecordedChange>,
}

/// The change of one path of the document, as the history records it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedChange {
    /// The path, with dots between its keys.
    pub path: String,
    /// The value before the write.
    pub before: RecordedValue,
    /// The value after the write.
    pub after: RecordedValue,
}

/// A value of the document, as the history records it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecordedValue {
    /// The path had no value.
    Nothing,
    /// The value, as JSON text.
    Json(String),
    /// The value had this many bytes, which is too many to record.
    TooLong(usize),
}

/// Why a write in the history cannot be reverted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RevertError {
    /// An old value was too large for the history to record.
    #[error(
        "the old value of {path} is not in the history: it has {bytes} bytes, the limit is 4096"
    )]
    TooLong {
        /// The path whose old value is missing.
        path: String,
        /// The size of the old value.
        bytes: usize,
    },
    /// A path or an old value cannot be parsed. The history was edited by hand, or written by a
    /// newer version.
    #[error("the history of {path} cannot be read")]
    Unreadable {
        /// The path of the change that cannot be parsed.
        path: String,
    },
}

impl HistoryEntry {
    /// Returns the changes that restore the values from before this write.
    ///
    /// # Errors
    ///
    /// Fails if an old value was too large to be recorded, or cannot be parsed.
    pub fn reverting_changes(&self) -> Result<Vec<FieldChange>, RevertError> {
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

/// A write by this member that another member has overwritten without knowing of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostUpdate {
    /// The path that was overwritten.
    pub path: FieldPath,
    /// The value that was lost, or `None` if this member had deleted the path.
    pub value: Option<Json>,
    /// This member's write.
    pub write: WriteOrigin,
    /// The write that has replaced the value.
    pub replaced_by: WriteOrigin,
}

/// Builds the history entry of a batch, from the document's values before and after the batch is
/// applied.
pub(super) struct HistoryRecorder {
    entry: HistoryEntry,
    paths: Vec<Vec<String>>,
}

impl HistoryRecorder {
    /// Records the current values at the paths that `batch` changes. Call this before applying the
    /// batch.
    pub(super) fn start(merged: &MergedTree, batch: &Batch, author: NodeId) -> Self {
        let mut paths: Vec<Vec<String>> = Vec::new();
        batch.for_each_change(|path, _, _| {
            // The value of a path includes everything below it, and the paths are sorted, so skip
            // the descendants of the previous path.
            let is_inside = paths.last().is_some_and(|last| {
                last.len() <= path.len() && last.iter().zip(path).all(|(a, b)| a == b)
            });
            if !is_inside && paths.len() < CHANGES_MAX {
                paths.push(path.iter().map(|key| (*key).to_owned()).collect());
            }
        });

        let before = |keys: &Vec<String>| RecordedChange {
            path: FieldPath::from_keys(keys.iter().cloned()).unwrap_or_default().to_string(),
            before: recorded_value(merged, keys),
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

    /// Records the new values after the batch was applied. Returns `None` if the batch changed
    /// nothing.
    pub(super) fn finish(mut self, merged: &MergedTree) -> Option<HistoryEntry> {
        for (change, keys) in self.entry.changes.iter_mut().zip(&self.paths) {
            change.after = recorded_value(merged, keys);
        }
        self.entry.changes.retain(|change| change.before != change.after);
        if self.entry.changes.is_empty() { None } else { Some(self.entry) }
    }
}

fn recorded_value(merged: &MergedTree, keys: &[String]) -> RecordedValue {
    match merged.find(keys).and_then(|node| merged.json(node)) {
        None => RecordedValue::Nothing,
        Some(json) if json.len() > VALUE_LENGTH_MAX => RecordedValue::TooLong(json.len()),
        Some(json) => RecordedValue::Json(json),
    }
}

/// Returns the recent writes of `me` that `batch` will overwrite although its author did not know
/// of them.
pub(super) fn find_lost_updates(merged: &MergedTree, batch: &Batch, me: NodeId) -> Vec<LostUpdate> {
    let mut lost = Vec::new();
    let replaced_at = batch.time().timestamp();
    batch.for_each_change(|path, _, change| {
        let stamp = LwwTimestamp::of(batch, &change);
        let Some(node) = merged.find(path) else { return };
        if !merged.would_take_effect(path, &stamp) {
            return;
        }

        let known_until = change.saw.map(|age| replaced_at.as_millis().saturating_sub(age));
        let mut inspect = |node_path: &[String], node: TreeNode| {
            let Some((old_batch, old)) = node.change.and_then(|location| merged.change(location))
            else {
                return;
            };
            let written_at = old_batch.time().timestamp();
            let is_known = known_until.is_some_and(|until| written_at.as_millis() <= until);
            let is_same = node_path.len() == path.len() && old.value == change.value;
            if old_batch.author() == me.as_bytes()
                && LwwTimestamp::of(old_batch, &old) < stamp
                && replaced_at.since(written_at) <= LOSS_AGE_MAX
                && !is_known
                && !is_same
                && lost.len() < CHANGES_MAX
                && let Some(write) = WriteOrigin::of(old_batch)
                && let Some(replaced_by) = WriteOrigin::of(batch)
            {
                let path = FieldPath::from_keys(node_path.iter().cloned()).unwrap_or_default();
                let value = old.value.map(Json::from_checked);
                lost.push(LostUpdate { path, value, write, replaced_by });
            }
        };

        let mut keys: Vec<String> = path.iter().map(|key| (*key).to_owned()).collect();
        walk(merged, &mut keys, node, &mut inspect);
    });
    lost
}

/// Calls `visit` for `node` and all nodes below it. `keys` is the path of `node`.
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
