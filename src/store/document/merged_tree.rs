//! The tree of all changes that are currently in effect, merged from the document's batches.
//!
//! A change is in effect unless a change with a greater [`LwwTimestamp`] exists at its path or
//! above. This depends only on the set of batches, and not on their order. A batch that has no
//! change in effect is dropped, because whatever it could override is also overridden by the
//! changes that replaced it.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::sync::Arc;

use crate::document::batch::{Batch, BatchId, ChangeBody};
use crate::document::changed_paths::ChangedPaths;
use crate::document::clock::Hlc;

/// The "last writer wins" priority of a change. Of two conflicting changes, the greater one is in
/// effect.
///
/// The record's creation time (`birth`) is compared first, so that the removal of a record wins
/// over a concurrent change inside that record. The author and the id only break ties.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LwwTimestamp {
    /// The time at which the changed record was created, or the batch's time for a change outside a
    /// record.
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

/// The location of a change: the slot of its batch, and its byte offset in that batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ChangeLocation {
    slot: u32,
    offset: NonZeroU32,
}

/// One path in the merged tree. A node that has no change of its own always has children.
#[derive(Debug, Clone, Copy)]
pub(super) struct TreeNode {
    id: u32,
    pub(super) change: Option<ChangeLocation>,
}

const ROOT: TreeNode = TreeNode { id: 0, change: None };

#[derive(Debug)]
struct StoredBatch {
    batch: Batch,
    /// The number of the batch's changes that are in effect. A batch with admission certificates
    /// counts one more, so that it is never dropped.
    live: u32,
}

/// The batches that still have an effect, and a tree of their changes by path.
#[derive(Debug, Default)]
pub(super) struct MergedTree {
    /// The nodes by their parent's id and their interned key. One flat map takes less memory than a
    /// map in each node, because most nodes are leaves.
    nodes: BTreeMap<(u32, u32), TreeNode>,
    names: StringInterner,
    node_count: u32,
    free_nodes: Vec<u32>,
    slots: Vec<Option<StoredBatch>>,
    free_slots: Vec<u32>,
    /// The slot of each batch, ordered by the batch's time and id.
    order: BTreeMap<(Hlc, BatchId), u32>,
    size: usize,
    /// The batches that were dropped since the last call of
    /// [`MergedTree::take_superseded_batches`].
    dropped: Vec<Batch>,
}

impl MergedTree {
    /// Merges a batch into the tree. Returns false if the tree already has the batch, or if the
    /// batch has no effect.
    pub(super) fn apply(&mut self, batch: &Batch) -> bool {
        let key = (batch.time(), batch.id());
        if self.order.contains_key(&key) {
            return false;
        }

        let live = u32::from(batch.certificates().next().is_some());
        let stored = Some(StoredBatch { batch: batch.clone(), live });
        let next = u32::try_from(self.slots.len()).unwrap_or(u32::MAX);
        let slot = self.free_slots.pop().unwrap_or(next);
        match self.slots.get_mut(slot as usize) {
            Some(free) => *free = stored,
            None => self.slots.push(stored),
        }
        self.order.insert(key, slot);
        self.size += batch.bytes().len();

        batch.for_each_change(|path, offset, change| {
            if let Some(offset) = NonZeroU32::new(offset) {
                self.put(path, ChangeLocation { slot, offset }, &LwwTimestamp::of(batch, &change));
            }
        });

        let has_effect = self.stored(slot).is_some_and(|stored| stored.live > 0);
        if !has_effect {
            self.drop_batch(slot);
        }
        has_effect
    }

    /// Stores a change at `path` unless a newer change overrides it, and removes the older changes
    /// that it overrides.
    fn put(&mut self, path: &[&str], location: ChangeLocation, stamp: &LwwTimestamp) {
        if !self.would_take_effect(path, stamp) {
            return;
        }

        let mut key = (0, 0);
        let mut node = ROOT;
        for name in path {
            (key, node) = self.get_or_insert_child(node.id, name);
        }
        if let Some(found) = self.nodes.get_mut(&key) {
            found.change = Some(location);
        }
        if let Some(stored) = self.slots.get_mut(location.slot as usize).and_then(Option::as_mut) {
            stored.live += 1;
        }
        if let Some(old) = node.change {
            self.release(old.slot);
        }
        self.remove_older_below(node.id, stamp);
    }

    /// Returns whether a change at `path` with priority `stamp` would take effect, because no newer
    /// change exists at that path or above.
    pub(super) fn would_take_effect(&self, path: &[&str], stamp: &LwwTimestamp) -> bool {
        let mut node = ROOT;
        for name in path {
            let Some(next) = self.child(node, name) else { return true };
            if next.change.is_some_and(|location| {
                self.lww_timestamp(location).is_some_and(|old| old > *stamp)
            }) {
                return false;
            }
            node = next;
        }
        true
    }

    /// Returns the child `name` of the node `parent`, with its key in `nodes`. A missing child is
    /// created.
    fn get_or_insert_child(&mut self, parent: u32, name: &str) -> ((u32, u32), TreeNode) {
        if let Some(number) = self.names.find(name)
            && let Some(node) = self.nodes.get(&(parent, number))
        {
            return ((parent, number), *node);
        }
        let key = (parent, self.names.intern(name));
        let id = self.free_nodes.pop().unwrap_or_else(|| {
            self.node_count += 1;
            self.node_count
        });
        let node = TreeNode { id, change: None };
        self.nodes.insert(key, node);
        (key, node)
    }

    /// Removes all changes below `parent` that are older than `stamp`, and the nodes that become
    /// empty.
    fn remove_older_below(&mut self, parent: u32, stamp: &LwwTimestamp) {
        let range = self.nodes.range((parent, 0)..=(parent, u32::MAX));
        let below: Vec<((u32, u32), TreeNode)> = range.map(|(key, node)| (*key, *node)).collect();
        for (key, node) in below {
            self.remove_older_below(node.id, stamp);
            let is_older = |location: &ChangeLocation| {
                self.lww_timestamp(*location).is_none_or(|old| old < *stamp)
            };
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

    /// Records that one change of the batch in `slot` has been overridden. Drops the batch if that
    /// was its last change in effect.
    fn release(&mut self, slot: u32) {
        let Some(stored) = self.slots.get_mut(slot as usize).and_then(Option::as_mut) else {
            return;
        };
        stored.live -= 1;
        if stored.live == 0 {
            self.drop_batch(slot);
        }
    }

    fn drop_batch(&mut self, slot: u32) {
        let Some(stored) = self.slots.get_mut(slot as usize).and_then(Option::take) else { return };
        self.order.remove(&(stored.batch.time(), stored.batch.id()));
        self.size -= stored.batch.bytes().len();
        self.free_slots.push(slot);
        self.dropped.push(stored.batch);
    }

    /// Returns the batches that have lost all their effect since the last call.
    pub(super) fn take_superseded_batches(&mut self) -> Vec<Batch> {
        std::mem::take(&mut self.dropped)
    }

    fn stored(&self, slot: u32) -> Option<&StoredBatch> {
        self.slots.get(slot as usize)?.as_ref()
    }

    pub(super) fn contains(&self, batch: &Batch) -> bool {
        self.order.contains_key(&(batch.time(), batch.id()))
    }

    /// Returns the batches whose time is in `from..=to`, oldest first.
    pub(super) fn batches(&self, from: Hlc, to: Hlc) -> impl Iterator<Item = &Batch> {
        let first = (from, BatchId([0; 16]));
        let last = (to, BatchId([0xff; 16]));
        // `BTreeMap::range` panics if the range is reversed.
        let range = if from <= to { Some(self.order.range(first..=last)) } else { None };
        range.into_iter().flatten().filter_map(|(_, slot)| Some(&self.stored(*slot)?.batch))
    }

    pub(super) fn len(&self) -> usize {
        self.order.len()
    }

    /// Returns the total size of all batches, in bytes.
    pub(super) fn size(&self) -> usize {
        self.size
    }

    fn child(&self, node: TreeNode, name: &str) -> Option<TreeNode> {
        self.nodes.get(&(node.id, self.names.find(name)?)).copied()
    }

    fn has_children(&self, node: TreeNode) -> bool {
        self.nodes.range((node.id, 0)..=(node.id, u32::MAX)).next().is_some()
    }

    /// Returns the children of `node` with their keys, sorted by key.
    pub(super) fn children(&self, node: TreeNode) -> Vec<(&str, TreeNode)> {
        let range = self.nodes.range((node.id, 0)..=(node.id, u32::MAX));
        let mut children: Vec<_> =
            range.map(|((_, name), node)| (self.names.text(*name), *node)).collect();
        children.sort_unstable_by_key(|(name, _)| *name);
        children
    }

    /// Returns the root, followed by the node for each key of `path` for as long as those nodes
    /// exist.
    pub(super) fn nodes_along<K: AsRef<str>>(&self, path: &[K]) -> Vec<TreeNode> {
        let mut nodes = vec![ROOT];
        for key in path {
            let next = nodes.last().and_then(|node| self.child(*node, key.as_ref()));
            let Some(next) = next else { break };
            nodes.push(next);
        }
        nodes
    }

    pub(super) fn find<K: AsRef<str>>(&self, path: &[K]) -> Option<TreeNode> {
        self.nodes_along(path).get(path.len()).copied()
    }

    pub(super) fn change(&self, location: ChangeLocation) -> Option<(&Batch, ChangeBody<'_>)> {
        let batch = &self.stored(location.slot)?.batch;
        Some((batch, batch.change(location.offset.get())?))
    }

    pub(super) fn lww_timestamp(&self, location: ChangeLocation) -> Option<LwwTimestamp> {
        self.change(location).map(|(batch, change)| LwwTimestamp::of(batch, &change))
    }

    /// Appends the JSON at `node`: the object of its children, or else its own value. Returns false
    /// if it has neither.
    pub(super) fn write_json(&self, node: TreeNode, out: &mut String) -> bool {
        if self.write_object(self.children(node), out) {
            return true;
        }

        let Some(value) = self.own_value(node) else { return false };
        out.push_str(value);
        true
    }

    /// Returns the JSON that was written at `node` itself. Values below the node take precedence
    /// over it.
    pub(super) fn own_value(&self, node: TreeNode) -> Option<&str> {
        self.change(node.change?)?.1.value
    }

    /// Appends a JSON object. Returns false, and appends nothing, if none of the `fields` has a
    /// value.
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

    /// Returns the JSON object at `node` without one of its fields, or `None` if it has no other
    /// fields.
    pub(super) fn object_without(&self, node: TreeNode, omitted: &str) -> Option<String> {
        let mut fields = self.children(node);
        fields.retain(|(name, _)| *name != omitted);

        let mut out = String::new();
        if self.write_object(fields, &mut out) { Some(out) } else { None }
    }

    /// Returns the keys of the top-level `section` that may have changed. `changes` are the changes
    /// below that section.
    ///
    /// For [`ChangedPaths::Everything`], the result has only the keys that still exist.
    pub(super) fn possibly_changed_keys<'a>(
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
        if self.write_json(node, &mut out) { Some(out) } else { None }
    }
}

/// A reference-counted table that stores each distinct key of the document once, and identifies it
/// by a number. For example, ten thousand machines have the same ten field names.
#[derive(Debug, Default)]
pub(super) struct StringInterner {
    numbers: BTreeMap<Arc<str>, u32>,
    /// The text and the reference count of each key, indexed by its number.
    texts: Vec<(Arc<str>, u32)>,
    /// The numbers that are no longer in use.
    free: Vec<u32>,
}

impl StringInterner {
    pub(super) fn find(&self, text: &str) -> Option<u32> {
        self.numbers.get(text).copied()
    }

    pub(super) fn text(&self, number: u32) -> &str {
        self.texts.get(number as usize).map_or("", |(text, _)| text)
    }

    /// Returns the number of `text`, and increments its reference count. A new text is added.
    pub(super) fn intern(&mut self, text: &str) -> u32 {
        let known = self.find(text);
        let next = u32::try_from(self.texts.len()).unwrap_or(u32::MAX);
        let number = known.or_else(|| self.free.pop()).unwrap_or(next);
        if known.is_none() {
            let text: Arc<str> = text.into();
            self.numbers.insert(Arc::clone(&text), number);
            match self.texts.get_mut(number as usize) {
                Some(entry) => *entry = (text, 0),
                None => self.texts.push((text, 0)),
            }
        }
        if let Some((_, uses)) = self.texts.get_mut(number as usize) {
            *uses += 1;
        }
        number
    }

    /// Decrements the reference count of the key `number`, and frees the number when the count
    /// reaches zero.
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
