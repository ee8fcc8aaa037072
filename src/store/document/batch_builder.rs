//! Turns changes into a batch: only what differs from what is visible is written, so that what others write
//! into the same object at the same time is kept. [`is_always_written`] names the exceptions.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::field_path::kind;
use raptor_model::{FieldChange, FieldChangeError, FieldPath, Json, NodeId};

use crate::document::batch::{EMPTY_OBJECT, UnsignedChange};
use crate::document::clock::Hlc;
use crate::document::merged_tree::{MergedTree, TreeNode};
use crate::document::typed_records::{self, APPS, DRAINED, MEMBERS, SECRETS, VOLUMES};

/// The part of the document that a write can see and change.
#[derive(Debug, Clone, Default)]
struct WorkingCopy {
    /// The leaf at this place.
    own: Option<Json>,
    birth: Hlc,
    /// The newest change here that others made.
    newest: Option<Hlc>,
    below: BTreeMap<String, WorkingCopy>,
}

/// What a place shows.
#[derive(Debug, PartialEq)]
enum VisibleValue {
    Nothing,
    Leaf(Json),
    Object,
}

impl WorkingCopy {
    fn copy(merged: &MergedTree, node: TreeNode) -> Self {
        let mut copy = Self::at(merged, node);
        for (name, child) in merged.children(node) {
            copy.below.insert(name.to_owned(), Self::copy(merged, child));
        }
        copy
    }

    /// A node without what is below it.
    fn at(merged: &MergedTree, node: TreeNode) -> Self {
        let Some((batch, change)) = node.change.and_then(|place| merged.change(place)) else {
            return Self::default();
        };
        Self {
            own: change.value.map(Json::from_checked),
            birth: change.birth.unwrap_or(batch.time()),
            newest: Some(batch.time()),
            below: BTreeMap::new(),
        }
    }

    /// Copies the subtree at `path`, and the values on the way to it.
    fn take(&mut self, merged: &MergedTree, path: &[String]) {
        let way = merged.way(path);
        let mut here = self;
        for (depth, key) in path.iter().enumerate() {
            let Some(node) = way.get(depth + 1) else { return };
            if depth + 1 == path.len() {
                here.below.insert(key.clone(), Self::copy(merged, *node));
                return;
            }
            here = here.below.entry(key.clone()).or_insert_with(|| {
                let mut on_the_way = Self::at(merged, *node);
                if on_the_way.own.as_ref().is_some_and(|own| !is_empty(own))
                    && merged.json(*node).is_some_and(|json| json.starts_with('{'))
                {
                    // Somebody wrote below this value without knowing it: an object is visible.
                    on_the_way.own = Some(Json::from_checked(EMPTY_OBJECT));
                }
                on_the_way
            });
        }
    }

    fn find(&self, path: &[String]) -> Option<&Self> {
        path.iter().try_fold(self, |here, key| here.below.get(key))
    }

    fn shown(&self) -> VisibleValue {
        if self.below.values().any(|below| below.shown() != VisibleValue::Nothing) {
            return VisibleValue::Object;
        }
        self.own.clone().map_or(VisibleValue::Nothing, VisibleValue::Leaf)
    }

    fn youngest(&self) -> Hlc {
        self.below.values().map(Self::youngest).fold(self.birth, Hlc::max)
    }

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

fn is_empty(json: &Json) -> bool {
    json.as_str() == EMPTY_OBJECT
}

pub(super) struct BatchBuilder {
    time: Hlc,
    working_copy: WorkingCopy,
    changes: BTreeMap<Vec<String>, UnsignedChange>,
}

impl BatchBuilder {
    /// Works out what `changes` mean for a batch at `time`, applied one after the other.
    pub(super) fn new(
        merged: &MergedTree,
        changes: &[FieldChange],
        time: Hlc,
    ) -> Result<Self, FieldChangeError> {
        let mut working_copy = WorkingCopy::default();
        for change in changes {
            change.check()?;
            let keys = change.path().keys();
            working_copy.take(merged, keys.get(..extent(keys)).unwrap_or(keys));
        }
        let mut plan = Self { time, working_copy, changes: BTreeMap::new() };
        let changes: Vec<&FieldChange> =
            changes.iter().filter(|change| !plan.is_for_removed_app(change, changes)).collect();
        for change in changes {
            let keys = change.path().keys();
            let birth = plan.birth_for(keys);
            match change.json() {
                Some(json) => {
                    plan.prepare_parents(keys, birth)?;
                    plan.put(keys.to_vec(), &json, birth);
                }
                None if is_always_written(keys) || plan.shown(keys) != VisibleValue::Nothing => {
                    plan.emit(keys.to_vec(), None, birth);
                }
                None => {}
            }
        }
        Ok(plan)
    }

    /// Whether `change` was planned before its app was removed. The removal beats the change, as it
    /// would on another member. Only a write that sets `created_at` brings the app back.
    fn is_for_removed_app(&self, change: &FieldChange, write: &[FieldChange]) -> bool {
        let Some(app) = enclosing_app(change.path().keys()) else { return false };
        let creates_app = |other: &FieldChange| {
            let field = other.path().keys().strip_prefix(app);
            field.is_some_and(|field| field.is_empty() || field == ["created_at"])
        };
        self.working_copy.find(app).is_some_and(|record| record.shown() == VisibleValue::Nothing)
            && !write.iter().any(creates_app)
    }

    /// A change inside a record has the record's birth; all others have that of the batch.
    fn birth_for(&self, keys: &[String]) -> Hlc {
        if let Some(app) = enclosing_app(keys) {
            // The birth of an app is the time of its last removal, or zero. Two members that create the
            // same app therefore agree on its birth, and the next removal beats all their changes.
            let section = self.working_copy.below.get(APPS).map(|section| section.birth);
            let record = self.working_copy.find(app).map(WorkingCopy::youngest);
            return section.max(record).unwrap_or_default();
        }

        let Some(path) = typed_records::record_depth(keys).and_then(|depth| keys.get(..depth))
        else {
            return self.time;
        };
        match self.working_copy.find(path) {
            Some(record) if record.shown() != VisibleValue::Nothing => record.youngest(),
            _ => self.time,
        }
    }

    fn shown(&self, path: &[String]) -> VisibleValue {
        self.working_copy.find(path).map_or(VisibleValue::Nothing, WorkingCopy::shown)
    }

    /// Makes sure that only objects are above `path`. Null gives way.
    fn prepare_parents(&mut self, path: &[String], birth: Hlc) -> Result<(), FieldChangeError> {
        for depth in 1..path.len() {
            let above = &path[..depth];
            match self.shown(above) {
                VisibleValue::Leaf(json) if json.as_str() == "null" => {
                    self.emit(above.to_vec(), None, birth);
                }
                VisibleValue::Leaf(json) if !is_empty(&json) => {
                    let path = FieldPath::from_keys(above.iter().cloned()).unwrap_or_default();
                    return Err(FieldChangeError::NotAnObject {
                        path,
                        found: kind(&json.to_value()),
                    });
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn put(&mut self, path: Vec<String>, json: &Json, birth: Hlc) {
        let shown = self.shown(&path);
        let Some(members) = json.members().filter(|members| !members.is_empty()) else {
            if is_always_written(&path) || shown != VisibleValue::Leaf(json.clone()) {
                self.emit(path, Some(json.clone()), birth);
            }
            return;
        };
        let below = |key: &String| path.iter().chain([key]).cloned().collect::<Vec<String>>();
        match shown {
            VisibleValue::Leaf(old) if !is_empty(&old) => {
                self.emit(path.clone(), Some(Json::from_checked(EMPTY_OBJECT)), birth);
            }
            VisibleValue::Object => {
                let known = self.working_copy.find(&path).map(|here| &here.below);
                let surplus = known.into_iter().flatten().filter(|(key, below)| {
                    !members.contains_key(*key) && below.shown() != VisibleValue::Nothing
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

    /// Adds a change. It replaces earlier ones at or below its path.
    fn emit(&mut self, path: Vec<String>, value: Option<Json>, birth: Hlc) {
        let mut here = &mut self.working_copy;
        for key in &path {
            here = here.below.entry(key.clone()).or_default();
        }
        let saw = here.newest();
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

    /// The full members that are written here.
    pub(super) fn full_members(&self) -> Vec<NodeId> {
        let keys =
            self.changes.keys().filter(|path| path.first().is_some_and(|key| key == MEMBERS));
        let touched: BTreeSet<Option<&String>> = keys.map(|path| path.get(1)).collect();
        let members = self.working_copy.below.get(MEMBERS).map(|members| &members.below);
        members
            .into_iter()
            .flatten()
            .filter(|(key, _)| touched.contains(&Some(*key)) || touched.contains(&None))
            .filter_map(|(key, record)| typed_records::full_member(key, &record.json()?))
            .collect()
    }

    pub(super) fn into_changes(self) -> Vec<(Vec<String>, UnsignedChange)> {
        self.changes.into_iter().collect()
    }
}

/// The path of the app that contains `keys`.
fn enclosing_app(keys: &[String]) -> Option<&[String]> {
    match keys {
        [section, _app, _field, ..] if section == APPS => keys.get(..2),
        _ => None,
    }
}

/// Whether a change is written even if it makes no difference on this member. `service start` must beat
/// an earlier `service stop` that has not arrived yet, and an object that is written in part would be
/// left incomplete by a concurrent deletion.
fn is_always_written(keys: &[String]) -> bool {
    match keys {
        // A new value must not outlive the fields that say who may read it.
        [section, _name, field, ..] if section == SECRETS => field == "owner" || field == "select",
        [section, _, ..] => [APPS, VOLUMES, DRAINED].contains(&section.as_str()),
        _ => false,
    }
}

/// How many keys of a path lead to what a write must know: a whole record for a change inside one.
fn extent(keys: &[String]) -> usize {
    let is_member_or_app = keys.first().is_some_and(|key| key == MEMBERS || key == APPS);
    let depth = if is_member_or_app { Some(2) } else { typed_records::record_depth(keys) };
    depth.map_or(keys.len(), |depth| depth.min(keys.len()))
}
