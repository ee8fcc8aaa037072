//! Finds the edits of `mutable_config.json` that a cluster does not have yet
//! (`docs/internals/document.md`). This module does no I/O.
//!
//! This is a three-way merge of the file and the cluster's document. Their common ancestor is the
//! baseline: for each key, the last value on which both agreed.

use std::collections::BTreeSet;
use std::fmt;

use raptor_model::{FieldChange, FieldPath};
use serde_json::Value;

/// A key that the operator has changed in the configuration file, but not yet applied to the
/// cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingEdit {
    /// The path of the key, such as `fleet.max`.
    pub path: FieldPath,
    /// The value in the file, or `None` if the file does not set the key.
    pub in_file: Option<Value>,
    /// The value in the cluster's document, or `None` if the document does not set the key.
    pub in_cluster: Option<Value>,
    /// Whether the key has also been changed in the cluster since the file and the cluster last
    /// agreed.
    pub is_conflict: bool,
}

impl PendingEdit {
    /// Returns the change that applies this edit: it sets the key to the file's value, or unsets
    /// it.
    pub fn to_change(&self) -> FieldChange {
        let path = self.path.clone();
        match &self.in_file {
            Some(value) => FieldChange::Set { path, value: value.clone() },
            None => FieldChange::Unset { path },
        }
    }
}

impl fmt::Display for PendingEdit {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let show = |value: &Option<Value>| {
            value.as_ref().map_or_else(|| "(not set)".to_owned(), Value::to_string)
        };
        write!(formatter, "{}: {} -> {}", self.path, show(&self.in_cluster), show(&self.in_file))?;
        if self.is_conflict {
            formatter.write_str(" (conflict: it was changed in the cluster, too)")?;
        }
        Ok(())
    }
}

/// Returns the edits in `file` that `cluster` does not have yet. `baseline` holds the values on
/// which both last agreed, and is updated for the edits that the cluster already has.
///
/// All three values are configuration layers without comments. `file` has only the keys that can be
/// shared with the cluster.
pub fn pending_edits(baseline: &mut Value, file: &Value, cluster: &Value) -> Vec<PendingEdit> {
    let mut paths = leaf_paths(file);
    for path in leaf_paths(baseline) {
        // A rule is removed as a whole. Keys that were added in the cluster would otherwise remain
        // as a rule.
        let is_of_removed_rule = matches!(path.keys(), [section, _, _] if section == "rules")
            && path.parent().value_in(file).is_none();
        paths.insert(if is_of_removed_rule { path.parent() } else { path });
    }

    let ancestor = baseline.clone();
    let mut edits = Vec::new();
    for path in paths {
        let in_baseline = path.value_in(&ancestor);
        let in_file = path.value_in(file);
        let in_cluster = path.value_in(cluster);
        // For an object, only its existence is compared here. Its keys are compared under their own
        // paths.
        let agrees_with = |other: Option<&Value>| {
            in_file == other
                || (in_file.is_some_and(Value::is_object) && other.is_some_and(Value::is_object))
        };
        if agrees_with(in_baseline) {
            continue;
        }

        let edit = PendingEdit {
            in_file: in_file.cloned(),
            in_cluster: in_cluster.cloned(),
            is_conflict: in_cluster != in_baseline,
            path,
        };
        if agrees_with(in_cluster) {
            // This fails only below a value that another pending edit replaces.
            let _ = edit.to_change().apply(baseline);
        } else {
            edits.push(edit);
        }
    }
    edits
}

/// Returns the paths of all values in `layer` that have no keys below them. An empty entry, such as
/// a server type, counts as a leaf, but an empty top-level section does not.
pub fn leaf_paths(layer: &Value) -> BTreeSet<FieldPath> {
    let mut leaves = BTreeSet::new();
    let mut unvisited = vec![(FieldPath::root(), layer)];
    while let Some((path, value)) = unvisited.pop() {
        match value {
            Value::Object(entries) if !entries.is_empty() || path.keys().len() < 2 => {
                unvisited.extend(entries.iter().map(|(key, value)| (path.join(key), value)));
            }
            _ => {
                leaves.insert(path);
            }
        }
    }
    leaves
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_an_edit_of_the_file_is_pending_and_it_conflicts_with_another_edit() {
        let layer = |max: Option<u32>| max.map_or(json!({}), |max| json!({"fleet": {"max": max}}));
        let values = [None, Some(1), Some(2)];
        for before in values {
            for file in values {
                for cluster in values {
                    let mut baseline = layer(before);
                    let edits = pending_edits(&mut baseline, &layer(file), &layer(cluster));

                    let is_pending = file != before && file != cluster;
                    let conflicts: Vec<bool> = edits.iter().map(|edit| edit.is_conflict).collect();
                    let expected = if is_pending { vec![cluster != before] } else { Vec::new() };
                    assert_eq!(conflicts, expected);
                    assert_eq!(baseline, layer(if is_pending { before } else { file }));
                }
            }
        }
    }

    #[test]
    fn removed_section_spares_the_keys_of_others_but_a_rule_goes_as_a_whole() {
        let mut baseline = json!({"fleet": {"max": 5}, "rules": {"web": {"min": 3}}});
        let cluster =
            json!({"fleet": {"max": 5, "paused": true}, "rules": {"web": {"min": 3, "max": 3}}});
        let edits = pending_edits(&mut baseline, &json!({}), &cluster);

        let found: Vec<_> =
            edits.iter().map(|edit| (edit.path.to_string(), edit.is_conflict)).collect();
        assert_eq!(found, [("fleet.max".to_owned(), false), ("rules.web".to_owned(), true)]);
    }
}
