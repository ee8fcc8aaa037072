//! Turns a list of changes into the changes of a batch.
//!
//! Only values that differ from the current document are written, so that concurrent writes to
//! other keys of the same object survive. [`is_always_written`] has the exceptions.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::field_path::describe_json_type;
use raptor_model::sections::{
    APPS_SECTION, DRAINED_MEMBERS_SECTION, MEMBERS_SECTION, SECRETS_SECTION,
    VOLUME_HISTORIES_SECTION,
};
use raptor_model::{FieldChange, FieldChangeError, FieldPath, Json, NodeId};

use crate::document::batch::{EMPTY_OBJECT, UnsignedChange};
use crate::document::clock::Hlc;
use crate::document::merged_tree::{MergedTree, TreeNode};
use crate::document::typed_records;

/// A mutable copy of the part of the document that a write reads and changes.
#[derive(Debug, Clone, Default)]
struct WorkingCopy {
    /// The value that was written at this node itself.
    own: Option<Json>,
    birth: Hlc,
    /// The time of the latest change at this node before the current write.
    newest: Option<Hlc>,
    below: BTreeMap<String, WorkingCopy>,
}

/// What a reader of the document sees at one path.
#[derive(Debug, PartialEq)]
enum VisibleValue {
    Nothing,
    Leaf(Json),
    Object,
}

impl WorkingCopy {
    /// Copies `node` and everything below it.
    fn copy(merged: &MergedTree, node: TreeNode) -> Self {
        let mut copy = Self::at(merged, node);
        for (name, child) in merged.children(node) {
            copy.below.insert(name.to_owned(), Self::copy(merged, child));
        }
        copy
    }

    /// Copies `node` without its children.
    fn at(merged: &MergedTree, node: TreeNode) -> Self {
        let Some((batch, change)) = node.change.and_then(|location| merged.change(location)) else {
            return Self::default();
        };
        Self {
            own: change.value.map(Json::from_checked),
            birth: change.birth.unwrap_or(batch.time()),
            newest: Some(batch.time()),
            below: BTreeMap::new(),
        }
    }

    /// Adds the subtree at `path` to this working copy, together with the values of its ancestors.
    fn take(&mut self, merged: &MergedTree, path: &[String]) {
        let nodes = merged.nodes_along(path);
        let mut here = self;
        for (depth, key) in path.iter().enumerate() {
            let Some(node) = nodes.get(depth + 1) else { return };
            if depth + 1 == path.len() {
                here.below.insert(key.clone(), Self::copy(merged, *node));
                return;
            }
            here = here.below.entry(key.clone()).or_insert_with(|| {
                let mut ancestor = Self::at(merged, *node);
                if ancestor.own.as_ref().is_some_and(|own| !is_empty_object(own))
                    && merged.json(*node).is_some_and(|json| json.starts_with('{'))
                {
                    // Another member has concurrently written below this value, so readers see an
                    // object.
                    ancestor.own = Some(Json::from_checked(EMPTY_OBJECT));
                }
                ancestor
            });
        }
    }

    fn find(&self, path: &[String]) -> Option<&Self> {
        path.iter().try_fold(self, |here, key| here.below.get(key))
    }

    /// Returns what a reader sees at this node. Visible children take precedence over the node's
    /// own value.
    fn visible_value(&self) -> VisibleValue {
        if self.below.values().any(|below| below.visible_value() != VisibleValue::Nothing) {
            return VisibleValue::Object;
        }
        self.own.clone().map_or(VisibleValue::Nothing, VisibleValue::Leaf)
    }

    /// Returns the latest record creation time (`birth`) among the changes at or below this node.
    fn youngest(&self) -> Hlc {
        self.below.values().map(Self::youngest).fold(self.birth, Hlc::max)
    }

    /// Returns the time of the latest change at or below this node before the current write.
    fn newest(&self) -> Option<Hlc> {
        self.below.values().map(Self::newest).fold(self.newest, Option::max)
    }

    fn json(&self) -> Option<String> {
        let below: Vec<String> = self
            .below
            .iter()
            .filter_map(|(key, below)| {
                Some(format!("{}:{}", serde_json::Value::from(key.as_str()), below.json()?))
            })
            .collect();
        if below.is_empty() {
            return self.own.as_ref().map(|own| own.as_str().to_owned());
        }
        Some(format!("{{{}}}", below.join(",")))
    }
}

fn is_empty_object(json: &Json) -> bool {
    json.as_str() == EMPTY_OBJECT
}

/// Computes the changes that one write must put into its batch.
pub(super) struct BatchBuilder {
    time: Hlc,
    working_copy: WorkingCopy,
    changes: BTreeMap<Vec<String>, UnsignedChange>,
}

impl BatchBuilder {
    /// Applies `changes` in order to a working copy of `merged`, and collects the resulting changes
    /// for a batch at `time`.
    pub(super) fn new(
        merged: &MergedTree,
        changes: &[FieldChange],
        time: Hlc,
    ) -> Result<Self, FieldChangeError> {
        let mut working_copy = WorkingCopy::default();
        for change in changes {
            change.check()?;
            let keys = change.path().keys();
            working_copy.take(merged, keys.get(..subtree_depth(keys)).unwrap_or(keys));
        }

        let mut builder = Self { time, working_copy, changes: BTreeMap::new() };
        let changes: Vec<&FieldChange> =
            changes.iter().filter(|change| !builder.is_for_removed_app(change, changes)).collect();
        for change in changes {
            let keys = change.path().keys();
            let birth = builder.birth_for(keys);
            match change.new_value() {
                Some(json) => {
                    builder.prepare_parents(keys, birth)?;
                    builder.put(keys.to_vec(), &json, birth);
                }
                None if is_always_written(keys)
                    || builder.visible_value(keys) != VisibleValue::Nothing =>
                {
                    builder.emit(keys.to_vec(), None, birth);
                }
                None => {}
            }
        }
        Ok(builder)
    }

    /// Returns whether `change` was planned before its app was removed.
    ///
    /// The removal then wins over the change, as it would on another member. Only a write that sets
    /// `created_at` brings the app back.
    fn is_for_removed_app(&self, change: &FieldChange, write: &[FieldChange]) -> bool {
        let Some(app) = enclosing_app(change.path().keys()) else { return false };
        let creates_app = |other: &FieldChange| {
            let field = other.path().keys().strip_prefix(app);
            field.is_some_and(|field| field.is_empty() || field == ["created_at"])
        };
        self.working_copy
            .find(app)
            .is_some_and(|record| record.visible_value() == VisibleValue::Nothing)
            && !write.iter().any(creates_app)
    }

    /// Returns the `birth` timestamp for a change at `keys`, which decides conflicts. It is the
    /// creation time of the enclosing record, or the batch's time for a change outside a record.
    /// Inside an app, it is the time of the app's last removal.
    fn birth_for(&self, keys: &[String]) -> Hlc {
        if let Some(app) = enclosing_app(keys) {
            // The birth of an app is the time of its last removal, or zero. Two members that create
            // the same app therefore agree on its birth, and the next removal hides all their
            // changes.
            let section = self.working_copy.below.get(APPS_SECTION).map(|section| section.birth);
            let record = self.working_copy.find(app).map(WorkingCopy::youngest);
            return section.max(record).unwrap_or_default();
        }

        let Some(path) = typed_records::record_depth(keys).and_then(|depth| keys.get(..depth))
        else {
            return self.time;
        };
        match self.working_copy.find(path) {
            Some(record) if record.visible_value() != VisibleValue::Nothing => record.youngest(),
            _ => self.time,
        }
    }

    fn visible_value(&self, path: &[String]) -> VisibleValue {
        self.working_copy.find(path).map_or(VisibleValue::Nothing, WorkingCopy::visible_value)
    }

    /// Checks that all ancestors of `path` are objects or missing. An ancestor that is `null` is
    /// deleted.
    fn prepare_parents(&mut self, path: &[String], birth: Hlc) -> Result<(), FieldChangeError> {
        for depth in 1..path.len() {
            let above = &path[..depth];
            match self.visible_value(above) {
                VisibleValue::Leaf(json) if json.as_str() == "null" => {
                    self.emit(above.to_vec(), None, birth);
                }
                VisibleValue::Leaf(json) if !is_empty_object(&json) => {
                    let path = FieldPath::from_keys(above.iter().cloned()).unwrap_or_default();
                    return Err(FieldChangeError::NotAnObject {
                        path,
                        found: describe_json_type(&json.to_value()),
                    });
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Sets `path` to `json`. An object is split into one change for each leaf that differs, and
    /// one deletion for each key that it lacks.
    fn put(&mut self, path: Vec<String>, json: &Json, birth: Hlc) {
        let visible = self.visible_value(&path);
        let Some(members) = json.object_entries().filter(|members| !members.is_empty()) else {
            if is_always_written(&path) || visible != VisibleValue::Leaf(json.clone()) {
                self.emit(path, Some(json.clone()), birth);
            }
            return;
        };

        let below = |key: &String| path.iter().chain([key]).cloned().collect::<Vec<String>>();
        match visible {
            VisibleValue::Leaf(old) if !is_empty_object(&old) => {
                self.emit(path.clone(), Some(Json::from_checked(EMPTY_OBJECT)), birth);
            }
            VisibleValue::Object => {
                let known = self.working_copy.find(&path).map(|here| &here.below);
                let surplus = known.into_iter().flatten().filter(|(key, below)| {
                    !members.contains_key(*key) && below.visible_value() != VisibleValue::Nothing
                });
                let surplus: Vec<_> = surplus.map(|(key, _)| below(key)).collect();
                for path in surplus {
                    self.emit(path, None, birth);
                }
            }
            _ => {}
        }
        for (key, value) in &members {
            self.put(below(key), value, birth);
        }
    }

    /// Adds a change to the batch and to the working copy. The change replaces earlier changes at
    /// or below its path.
    fn emit(&mut self, path: Vec<String>, value: Option<Json>, birth: Hlc) {
        let mut here = &mut self.working_copy;
        for key in &path {
            here = here.below.entry(key.clone()).or_default();
        }
        // The coordinator writes to an app all the time. Only `desired` tells whether the removal of
        // an app knew of its last deploy.
        let is_app = matches!(&path[..], [section, _] if section == APPS_SECTION);
        let saw = match here.below.get("desired") {
            Some(desired) if is_app => desired.newest(),
            _ => here.newest(),
        };
        *here = WorkingCopy { own: value.clone(), birth, newest: saw, below: BTreeMap::new() };

        let replaced = self.changes.range(path.clone()..);
        let replaced: Vec<_> = replaced
            .take_while(|(other, _)| other.starts_with(&path))
            .map(|(other, _)| other.clone())
            .collect();
        for other in &replaced {
            self.changes.remove(other);
        }
        self.changes.insert(path, UnsignedChange { value, birth, saw });
    }

    /// Returns the full members whose records this write changes.
    pub(super) fn changed_full_members(&self) -> Vec<NodeId> {
        let keys = self
            .changes
            .keys()
            .filter(|path| path.first().is_some_and(|key| key == MEMBERS_SECTION));
        let touched: BTreeSet<Option<&String>> = keys.map(|path| path.get(1)).collect();
        let members = self.working_copy.below.get(MEMBERS_SECTION).map(|members| &members.below);
        members
            .into_iter()
            .flatten()
            .filter(|(key, _)| touched.contains(&Some(*key)) || touched.contains(&None))
            .filter_map(|(key, record)| typed_records::parse_full_member_id(key, &record.json()?))
            .collect()
    }

    pub(super) fn into_changes(self) -> Vec<(Vec<String>, UnsignedChange)> {
        self.changes.into_iter().collect()
    }
}

/// Returns the path of the app that contains the path `keys`, or `None` if `keys` is not inside an
/// app.
fn enclosing_app(keys: &[String]) -> Option<&[String]> {
    match keys {
        [section, _app, _field, ..] if section == APPS_SECTION => keys.get(..2),
        _ => None,
    }
}

/// Returns whether a change at `keys` is written even if it makes no difference on this member.
///
/// For example, `service start` must win over an earlier `service stop` that has not arrived yet.
/// Also, a concurrent deletion would leave a partly written object incomplete.
fn is_always_written(keys: &[String]) -> bool {
    match keys {
        // A new value must not outlive the fields that say who may read it.
        [section, _name, field, ..] if section == SECRETS_SECTION => {
            field == "owner" || field == "select"
        }
        [section, _, ..] => [APPS_SECTION, VOLUME_HISTORIES_SECTION, DRAINED_MEMBERS_SECTION]
            .contains(&section.as_str()),
        _ => false,
    }
}

/// Returns how many leading keys of a path select the subtree that a write must read. For a change
/// inside a record, that subtree is the whole record.
fn subtree_depth(keys: &[String]) -> usize {
    let is_member_or_app =
        keys.first().is_some_and(|key| key == MEMBERS_SECTION || key == APPS_SECTION);
    let depth = if is_member_or_app { Some(2) } else { typed_records::record_depth(keys) };
    depth.map_or(keys.len(), |depth| depth.min(keys.len()))
}
