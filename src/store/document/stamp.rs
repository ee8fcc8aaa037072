//! Computes the [`SchedulingStamp`] of a document.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raptor_model::SchedulingStamp;
use raptor_model::sections::{
    APPS_SECTION, DRAINED_MEMBERS_SECTION, MEMBERS_SECTION, SECRETS_SECTION,
    VOLUME_HISTORIES_SECTION,
};
use sha2::{Digest as _, Sha256};

use super::ChangedPaths;
use super::merged_tree::{MergedTree, TreeNode};

/// The sections that decide which tasks must run.
const SECTIONS: [&str; 5] = [
    APPS_SECTION,
    DRAINED_MEMBERS_SECTION,
    MEMBERS_SECTION,
    SECRETS_SECTION,
    VOLUME_HISTORIES_SECTION,
];

/// The fields of an app that are left out of the scheduling hash, because they only repeat what
/// members have reported. Otherwise every placement would make all members report again.
const OBSERVED_FIELDS: [&str; 3] = ["nodes", "slots", "unready"];

/// The hashes of the writes that affect scheduling, one for each record. A write therefore only has
/// to rehash the records that it touches.
///
/// The ids of the writes are hashed, not the values. Otherwise, after `scale` from 2 to 3 and back,
/// a member that knows both writes would look like a member that knows neither.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct RecordStamps {
    /// The stamps by section and key. A record without relevant writes has no entry.
    sections: BTreeMap<&'static str, Arc<BTreeMap<String, SchedulingStamp>>>,
    combined: SchedulingStamp,
}

impl RecordStamps {
    pub(super) fn combined(&self) -> SchedulingStamp {
        self.combined
    }

    pub(super) fn update(&mut self, tree: &MergedTree, changes: &ChangedPaths) {
        if !SECTIONS.iter().any(|section| changes.affects(&[section])) {
            return;
        }

        let mut parts = Vec::new();
        for section in SECTIONS {
            let stamps = self.sections.entry(section).or_default();
            if let Some(changes) = changes.child(section) {
                update_section(Arc::make_mut(stamps), tree, section, changes);
            }
            parts.extend(tree.find(&[section]).and_then(|node| write_at(tree, node)));
            parts.extend(stamps.values());
        }
        self.combined = combine(parts);
    }
}

fn update_section(
    stamps: &mut BTreeMap<String, SchedulingStamp>,
    tree: &MergedTree,
    section: &str,
    changes: &ChangedPaths,
) {
    if *changes == ChangedPaths::Everything {
        stamps.clear();
    }

    for key in tree.possibly_changed_keys(section, changes) {
        stamps.remove(key);
        let Some(record) = tree.find(&[section, key]) else { continue };

        let mut writes = BTreeSet::from_iter(write_at(tree, record));
        for (name, field) in tree.children(record) {
            if section != APPS_SECTION || !OBSERVED_FIELDS.contains(&name) {
                collect_writes(tree, field, &mut writes);
            }
        }
        if !writes.is_empty() {
            stamps.insert(key.to_owned(), combine(writes));
        }
    }
}

fn collect_writes(tree: &MergedTree, node: TreeNode, writes: &mut BTreeSet<SchedulingStamp>) {
    writes.extend(write_at(tree, node));
    for (_, child) in tree.children(node) {
        collect_writes(tree, child, writes);
    }
}

/// Returns the scheduling hash of the single write that has set or removed `node`.
fn write_at(tree: &MergedTree, node: TreeNode) -> Option<SchedulingStamp> {
    let (batch, _) = tree.change(node.change?)?;
    Some(SchedulingStamp { hash: truncate(&batch.id().0), newest_write: batch.time().0 })
}

fn combine(stamps: impl IntoIterator<Item = SchedulingStamp>) -> SchedulingStamp {
    let mut hash = Sha256::new();
    let mut newest_write = 0;
    for stamp in stamps {
        hash.update(stamp.hash.to_le_bytes());
        newest_write = newest_write.max(stamp.newest_write);
    }
    SchedulingStamp { hash: truncate(&hash.finalize()), newest_write }
}

fn truncate(digest: &[u8]) -> u64 {
    u64::from_le_bytes(std::array::from_fn(|index| digest[index]))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::document::Records;
    use crate::document::testing::{meet, pair, set, unset, write};

    #[test]
    fn stamp_follows_the_wishes_and_never_repeats() {
        let (key, mut document, _, mut other) = pair();
        write(&mut document, &key, &[set("apps.shop.desired", "one")]);
        let first = Records::read(&document).scheduling_stamp();

        write(
            &mut document,
            &key,
            &[set("apps.shop.nodes.web", json!([])), set("config.user.a", 1)],
        );
        assert_eq!(Records::read(&document).scheduling_stamp(), first);

        write(&mut document, &key, &[set("apps.shop.scale.web", 3)]);
        write(&mut document, &key, &[unset("apps.shop.scale")]);
        assert_ne!(Records::read(&document).scheduling_stamp().hash, first.hash);

        meet(&mut document, &mut other);
        assert_eq!(
            Records::read(&document).scheduling_stamp(),
            Records::read(&other).scheduling_stamp()
        );
    }
}
