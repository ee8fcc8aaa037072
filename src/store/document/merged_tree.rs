//! The merged batches: which of their changes count, by path.
//!
//! A change counts unless one with a greater stamp stands at its path or above. This depends only on the set
//! of batches, not on their order. A batch of which nothing counts is dropped: whatever it could hide is also
//! hidden by what hides it.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::sync::Arc;

use crate::document::batch::{Batch, BatchId, ChangeBody};
use crate::document::changed_paths::ChangedPaths;
use crate::document::clock::Hlc;

/// Decides between two changes: the greater one counts. Birth is first, so removing a record beats a
/// change to it by somebody who did not know. The author and the id only decide between equal times.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LwwTimestamp {
    pub(super) birth: Hlc,
    pub(super) time: Hlc,
    pub(super) author: [u8; 32],
    pub(super) id: BatchId,
}

impl LwwTimestamp {
    pub(super) fn of(batch: &Batch, change: &ChangeBody<'_>) -> Self {
        let time = batch.time();
        let birth = change.birth.unwrap_or(time);
        Self { birth, time, author: *batch.author(), id: batch.id() }
    }
}

/// Where a change is: its batch's slot, and the place in that batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ChangeLocation {
    slot: u32,
    offset: NonZeroU32,
}

/// A place in the tree. One without a change has nodes below it.
#[derive(Debug, Clone, Copy)]
pub(super) struct TreeNode {
    id: u32,
    pub(super) change: Option<ChangeLocation>,
}

const ROOT: TreeNode = TreeNode { id: 0, change: None };

#[derive(Debug)]
struct StoredBatch {
    batch: Batch,
    /// How many of its changes count. One more for a batch with certificates: admissions are never forgotten.
    live: u32,
}

/// All batches that count, and the tree of their changes.
#[derive(Debug, Default)]
pub(super) struct MergedTree {
    /// By the id of the node above, and the number of the key. One flat map takes less memory than a map in
    /// each node: most nodes are leaves.
    nodes: BTreeMap<(u32, u32), TreeNode>,
    names: StringInterner,
    node_count: u32,
    free_nodes: Vec<u32>,
    slots: Vec<Option<StoredBatch>>,
    free_slots: Vec<u32>,
    order: BTreeMap<(Hlc, BatchId), u32>,
    size: usize,
    /// Batches that were dropped since [`MergedTree::take_dropped`].
    dropped: Vec<Batch>,
}

impl MergedTree {
    /// Adds a batch. False when it is there already, or nothing of it counts.
    pub(super) fn apply(&mut self, batch: &Batch) -> bool {
        let key = (batch.time(), batch.id());
        if self.order.contains_key(&key) {
            return false;
        }
        let live = u32::from(batch.certificates().next().is_some());
        let held = Some(StoredBatch { batch: batch.clone(), live });
        let next = u32::try_from(self.slots.len()).unwrap_or(u32::MAX);
        let slot = self.free_slots.pop().unwrap_or(next);
        match self.slots.get_mut(slot as usize) {
            Some(place) => *place = held,
            None => self.slots.push(held),
        }
        self.order.insert(key, slot);
        self.size += batch.bytes().len();
        batch.visit(|path, offset, change| {
            if let Some(offset) = NonZeroU32::new(offset) {
                self.put(path, ChangeLocation { slot, offset }, &LwwTimestamp::of(batch, &change));
            }
        });
        let counts = self.held(slot).is_some_and(|held| held.live > 0);
        if !counts {
            self.drop_batch(slot);
        }
        counts
    }

    fn put(&mut self, path: &[&str], place: ChangeLocation, stamp: &LwwTimestamp) {
        if !self.would_count(path, stamp) {
            return;
        }
        let (mut key, mut node) = ((0, 0), ROOT);
        for name in path {
            (key, node) = self.ensure(node.id, name);
        }
        if let Some(found) = self.nodes.get_mut(&key) {
            found.change = Some(place);
        }
        if let Some(held) = self.slots.get_mut(place.slot as usize).and_then(Option::as_mut) {
            held.live += 1;
        }
        if let Some(old) = node.change {
            self.release(old.slot);
        }
        self.remove_older_below(node.id, stamp);
    }

    /// Whether nothing newer stands at `path` or above.
    pub(super) fn would_count(&self, path: &[&str], stamp: &LwwTimestamp) -> bool {
        let mut node = ROOT;
        for name in path {
            let Some(next) = self.child(node, name) else { return true };
            if next.change.is_some_and(|place| self.stamp(place).is_some_and(|old| old > *stamp)) {
                return false;
            }
            node = next;
        }
        true
    }

    fn ensure(&mut self, parent: u32, name: &str) -> ((u32, u32), TreeNode) {
        if let Some(number) = self.names.find(name)
            && let Some(node) = self.nodes.get(&(parent, number))
        {
            return ((parent, number), *node);
        }
        let key = (parent, self.names.take(name));
        let id = self.free_nodes.pop().unwrap_or_else(|| {
            self.node_count += 1;
            self.node_count
        });
        let node = TreeNode { id, change: None };
        self.nodes.insert(key, node);
        (key, node)
    }

    fn remove_older_below(&mut self, parent: u32, stamp: &LwwTimestamp) {
        let range = self.nodes.range((parent, 0)..=(parent, u32::MAX));
        let below: Vec<((u32, u32), TreeNode)> = range.map(|(key, node)| (*key, *node)).collect();
        for (key, node) in below {
            self.remove_older_below(node.id, stamp);
            let is_older =
                |place: &ChangeLocation| self.stamp(*place).is_none_or(|old| old < *stamp);
            let old = node.change.filter(is_older);
            if let Some(old) = old {
                self.release(old.slot);
            }
            if node.change.is_some() && old.is_none() {
                continue;
            }
            if self.has_children(node) {
                self.nodes.insert(key, TreeNode { change: None, ..node });
            } else {
                self.nodes.remove(&key);
                self.names.release(key.1);
                self.free_nodes.push(node.id);
            }
        }
    }

    fn release(&mut self, slot: u32) {
        let Some(held) = self.slots.get_mut(slot as usize).and_then(Option::as_mut) else { return };
        held.live -= 1;
        if held.live == 0 {
            self.drop_batch(slot);
        }
    }

    fn drop_batch(&mut self, slot: u32) {
        let Some(held) = self.slots.get_mut(slot as usize).and_then(Option::take) else { return };
        self.order.remove(&(held.batch.time(), held.batch.id()));
        self.size -= held.batch.bytes().len();
        self.free_slots.push(slot);
        self.dropped.push(held.batch);
    }

    /// Takes the batches of which nothing counts.
    pub(super) fn take_dropped(&mut self) -> Vec<Batch> {
        std::mem::take(&mut self.dropped)
    }

    fn held(&self, slot: u32) -> Option<&StoredBatch> {
        self.slots.get(slot as usize)?.as_ref()
    }

    // ---- reading ----

    pub(super) fn contains(&self, batch: &Batch) -> bool {
        self.order.contains_key(&(batch.time(), batch.id()))
    }

    pub(super) fn batches(&self, from: Hlc, to: Hlc) -> impl Iterator<Item = &Batch> {
        let ids = (BatchId([0; 16]), BatchId([0xff; 16]));
        let range = (from <= to).then(|| self.order.range((from, ids.0)..=(to, ids.1)));
        range.into_iter().flatten().filter_map(|(_, slot)| Some(&self.held(*slot)?.batch))
    }

    pub(super) fn len(&self) -> usize {
        self.order.len()
    }

    /// Bytes of all batches.
    pub(super) fn size(&self) -> usize {
        self.size
    }

    fn child(&self, node: TreeNode, name: &str) -> Option<TreeNode> {
        self.nodes.get(&(node.id, self.names.find(name)?)).copied()
    }

    fn has_children(&self, node: TreeNode) -> bool {
        self.nodes.range((node.id, 0)..=(node.id, u32::MAX)).next().is_some()
    }

    pub(super) fn children(&self, node: TreeNode) -> Vec<(&str, TreeNode)> {
        let range = self.nodes.range((node.id, 0)..=(node.id, u32::MAX));
        let mut children: Vec<_> =
            range.map(|((_, name), node)| (self.names.text(*name), *node)).collect();
        children.sort_unstable_by_key(|(name, _)| *name);
        children
    }

    /// The nodes on the way to `path`, as far as there are any. The root comes first.
    pub(super) fn way<K: AsRef<str>>(&self, path: &[K]) -> Vec<TreeNode> {
        let mut way = vec![ROOT];
        for key in path {
            let next = way.last().and_then(|node| self.child(*node, key.as_ref()));
            let Some(next) = next else { break };
            way.push(next);
        }
        way
    }

    pub(super) fn find<K: AsRef<str>>(&self, path: &[K]) -> Option<TreeNode> {
        self.way(path).get(path.len()).copied()
    }

    pub(super) fn change(&self, place: ChangeLocation) -> Option<(&Batch, ChangeBody<'_>)> {
        let batch = &self.held(place.slot)?.batch;
        Some((batch, batch.change(place.offset.get())?))
    }

    pub(super) fn stamp(&self, place: ChangeLocation) -> Option<LwwTimestamp> {
        self.change(place).map(|(batch, change)| LwwTimestamp::of(batch, &change))
    }

    /// Appends the JSON at `node`: the object of its children, or else its own value. Returns false if it has neither.
    pub(super) fn write_json(&self, node: TreeNode, out: &mut String) -> bool {
        if self.write_object(self.children(node), out) {
            return true;
        }

        let Some(value) = self.own_value(node) else { return false };
        out.push_str(value);
        true
    }

    /// Returns the JSON that was written at `node` itself. Values below the node take precedence over it.
    pub(super) fn own_value(&self, node: TreeNode) -> Option<&str> {
        self.change(node.change?)?.1.value
    }

    /// Appends a JSON object. Returns false, and appends nothing, if none of the `fields` has a value.
    fn write_object(&self, fields: Vec<(&str, TreeNode)>, out: &mut String) -> bool {
        let mut is_empty = true;
        for (name, child) in fields {
            let before = out.len();
            out.push(if is_empty { '{' } else { ',' });
            out.push_str(&serde_json::Value::from(name).to_string());
            out.push(':');
            if self.write_json(child, out) {
                is_empty = false;
            } else {
                out.truncate(before);
            }
        }
        if !is_empty {
            out.push('}');
        }
        !is_empty
    }

    /// Returns the JSON object at `node` without one of its fields, or `None` if it has no other fields.
    pub(super) fn object_without(&self, node: TreeNode, omitted: &str) -> Option<String> {
        let mut fields = self.children(node);
        fields.retain(|(name, _)| *name != omitted);

        let mut out = String::new();
        self.write_object(fields, &mut out).then_some(out)
    }

    /// Returns the keys of a top-level `section` that `changes`, the changes of that section, may have affected.
    /// After [`ChangedPaths::Everything`], keys that no longer exist are missing.
    pub(super) fn changed_keys<'a>(
        &'a self,
        section: &str,
        changes: &'a ChangedPaths,
    ) -> Vec<&'a str> {
        match changes {
            ChangedPaths::Below(children) => children.keys().map(String::as_str).collect(),
            ChangedPaths::Everything => {
                let Some(section) = self.find(&[section]) else { return Vec::new() };
                self.children(section).into_iter().map(|(key, _)| key).collect()
            }
        }
    }

    pub(super) fn json_at(&self, path: &[&str]) -> Option<String> {
        self.json(self.find(path)?)
    }

    pub(super) fn json(&self, node: TreeNode) -> Option<String> {
        let mut out = String::new();
        self.write_json(node, &mut out).then_some(out)
    }
}

/// The keys of the document, each stored once: ten thousand machines have the same ten fields. A number is
/// free again when nothing uses it.
#[derive(Debug, Default)]
pub(super) struct StringInterner {
    numbers: BTreeMap<Arc<str>, u32>,
    /// By number: the text, and how often it is used.
    texts: Vec<(Arc<str>, u32)>,
    free: Vec<u32>,
}

impl StringInterner {
    pub(super) fn find(&self, text: &str) -> Option<u32> {
        self.numbers.get(text).copied()
    }

    pub(super) fn text(&self, number: u32) -> &str {
        self.texts.get(number as usize).map_or("", |(text, _)| text)
    }

    /// The number of `text`, which is used once more.
    pub(super) fn take(&mut self, text: &str) -> u32 {
        let known = self.find(text);
        let next = u32::try_from(self.texts.len()).unwrap_or(u32::MAX);
        let number = known.or_else(|| self.free.pop()).unwrap_or(next);
        if known.is_none() {
            let text: Arc<str> = text.into();
            self.numbers.insert(Arc::clone(&text), number);
            match self.texts.get_mut(number as usize) {
                Some(place) => *place = (text, 0),
                None => self.texts.push((text, 0)),
            }
        }
        if let Some((_, uses)) = self.texts.get_mut(number as usize) {
            *uses += 1;
        }
        number
    }

    pub(super) fn release(&mut self, number: u32) {
        let Some((text, uses)) = self.texts.get_mut(number as usize) else { return };
        *uses -= 1;
        if *uses == 0 {
            self.numbers.remove(text);
            *text = Arc::default();
            self.free.push(number);
        }
    }
}
