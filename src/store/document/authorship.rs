//! Who wrote what the document says now, and what it would say without them (decision 36).
//!
//! The signed batches tell the authors, so a thief cannot hide a change by filling the history. The history
//! is only needed for earlier values.

use std::collections::BTreeSet;

use raptor_model::{FieldChange, FieldPath, NodeId, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::document::{Document, HistoryEntry, Hlc, MEMBERS, RecordedValue};

/// What members write by themselves, and what opens no way in. `*` is any key; all below a path counts too.
const ROUTINE: [&str; 9] = [
    "volumes * histories * checks",
    "apps * nodes|slots|worker_slots|servers|unready|global_volumes|host_paths",
    "apps * standbys|grantors|snapshot_holders",
    "apps * job_triggers|job_runs|observed_jobs|last_good|previous_good|failed|moved|moves|restarts",
    "secrets * values * keys|recovery|exposed",
    "members * endpoints|ipv4|former_ipv4",
    "machines * lease|driver_scope|answered_at|renewed_at|warned_at",
    "certificates|backups|retired|revoked_ssh_keys",
    "cluster|version",
];

/// The same for a value that replaces none. To move data, a change must replace one.
const ROUTINE_ADDITIONS: [&str; 2] =
    ["apps * unnamed_volumes", "machines * machine|node|left_data|module_data"];

/// The same for removals.
const ROUTINE_REMOVALS: [&str; 3] =
    ["apps * revisions|deploys *", "secrets * values *", "tickets|machines|ssh_keys *"];

/// A value, or a removal, that no later change has replaced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthoredChange {
    pub path: Vec<String>,
    pub author: NodeId,
    /// The id of its write, as in the history.
    pub id: String,
    /// By its author's clock.
    pub time: Timestamp,
    pub note: String,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Authorship {
    /// The oldest first.
    pub changes: Vec<AuthoredChange>,
    /// The newest first.
    pub history: Vec<HistoryEntry>,
}

fn matches(patterns: &[&str], path: &[&str]) -> bool {
    patterns.iter().any(|pattern| {
        let mut keys = path.iter();
        pattern.split(' ').all(|choices| {
            keys.next().is_some_and(|key| choices == "*" || choices.split('|').any(|it| it == *key))
        })
    })
}

impl Document {
    /// Without the routine work of members.
    pub fn authored(&self, is_meant: impl Fn(&NodeId) -> bool) -> Vec<AuthoredChange> {
        let mut found = Vec::new();
        for batch in self.merged.batches(Hlc::default(), Hlc(u64::MAX)) {
            let Some(author) = self.admitted.get(batch.author()).filter(|it| is_meant(it)) else {
                continue;
            };
            batch.visit(|path, _, change| {
                let current =
                    self.merged.find(path).and_then(|node| self.merged.change(node.change?));
                let is_routine = matches(&ROUTINE, path)
                    || (change.saw.is_none() && matches(&ROUTINE_ADDITIONS, path))
                    || (change.value.is_none() && matches(&ROUTINE_REMOVALS, path));
                if !is_routine && current.is_some_and(|(winner, _)| winner.id() == batch.id()) {
                    found.push(AuthoredChange {
                        path: path.iter().map(|key| (*key).to_owned()).collect(),
                        author: *author,
                        id: batch.id().to_string(),
                        time: batch.time().timestamp(),
                        note: batch.note().to_owned(),
                    });
                }
            });
        }
        found
    }
}

impl Authorship {
    /// False if the history lacks the write, or the value that it replaced.
    pub fn has_before(&self, change: &AuthoredChange) -> bool {
        let entry = self.history.iter().find(|entry| entry.id == change.id);
        entry.is_some_and(|it| {
            it.changes.iter().all(|it| !matches!(it.before, RecordedValue::TooLong(_)))
        })
    }

    /// The members whose records `node` has written, those whose records these have written, and so on.
    pub fn descendants(&self, node: NodeId) -> BTreeSet<NodeId> {
        let (mut found, mut waiting) = (BTreeSet::from([node]), vec![node]);
        while let Some(author) = waiting.pop() {
            let own = self.changes.iter().filter(|change| change.author == author);
            let admitted = own.filter_map(|change| match change.path.as_slice() {
                [section, member, ..] if section == MEMBERS => member.parse().ok(),
                _ => None,
            });
            waiting.extend(admitted.filter(|member| found.insert(*member)));
        }
        found
    }

    /// The value at `path` before the latest suspect writes. None if there was none, or the history does not
    /// have it.
    pub fn before(
        &self,
        path: &FieldPath,
        is_suspect: impl Fn(&HistoryEntry) -> bool,
    ) -> Option<Value> {
        // Below a key, so that a change can also replace or remove the whole value.
        let (top, mut tree, mut is_reached) = (FieldPath::root().join("value"), Value::Null, false);
        for entry in &self.history {
            for change in &entry.changes {
                let Ok(changed) = change.path.parse::<FieldPath>() else { continue };
                let (inside, around) = (changed.relative_to(path), path.relative_to(&changed));
                if !is_suspect(entry) {
                    if is_reached && around.is_some() {
                        return top.find(&tree).cloned();
                    }
                    continue;
                }
                let before = || match &change.before {
                    RecordedValue::Json(text) => serde_json::from_str::<Value>(text).ok(),
                    RecordedValue::Nothing | RecordedValue::TooLong(_) => None,
                };
                let (place, value) = match (around, inside) {
                    (Some(rest), _) => {
                        (top.clone(), before().and_then(|old| rest.find(&old).cloned()))
                    }
                    (None, Some(rest)) if is_reached => (rest.under(&top), before()),
                    _ => continue,
                };
                is_reached = true;
                let undo = match value {
                    Some(value) => FieldChange::Set { path: place, value },
                    None => FieldChange::Unset { path: place },
                };
                // It fails below a value that is no object, where there is nothing to undo.
                let _ = undo.apply(&mut tree);
            }
        }
        top.find(&tree).cloned()
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use serde_json::json;

    use super::*;
    use crate::document::RecordedChange;

    #[test]
    fn earlier_value_is_one_that_the_thief_has_not_written() {
        let (owner, thief) = (key(1).node_id(), key(2).node_id());
        let entry = |author, path: &str, before: Option<Value>| HistoryEntry {
            id: String::new(),
            author,
            time: Timestamp::default(),
            note: String::new(),
            changes: vec![RecordedChange {
                path: path.to_owned(),
                before: before
                    .map_or(RecordedValue::Nothing, |it| RecordedValue::Json(it.to_string())),
                after: RecordedValue::Nothing,
            }],
        };
        let history = vec![
            entry(thief, "hook", Some(json!({"command": "evil 2", "planted": 1, "event": "own"}))),
            entry(thief, "hook.planted", None),
            entry(thief, "hook.command", Some(json!("evil 1"))),
            entry(thief, "hook.command", Some(json!("own"))),
            entry(owner, "hook", Some(json!({"command": "older"}))),
            entry(thief, "hook", None),
        ];
        let authorship = Authorship { changes: Vec::new(), history };
        let before =
            |path: &str| authorship.before(&path.parse().unwrap(), |it| it.author == thief);
        assert_eq!(before("hook"), Some(json!({"command": "own", "event": "own"})));
        assert_eq!(before("hook.command"), Some(json!("own")));
        assert_eq!((before("hook.planted"), before("other")), (None, None));
    }
}
