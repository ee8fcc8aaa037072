//! Computes the [`Stamp`] of a document.

use std::collections::BTreeSet;

use raptor_model::Stamp;
use sha2::{Digest as _, Sha256};

use super::merged_tree::TreeNode;
use super::{APPS, BatchId, DRAINED, Document, MEMBERS, SECRETS, VOLUMES};

/// The sections besides [`APPS`] that decide which tasks must run.
const SECTIONS: [&str; 4] = [DRAINED, MEMBERS, SECRETS, VOLUMES];

/// The fields of an app that only repeat what members have reported. If they counted, every placement would make
/// all members report again.
const OBSERVED_FIELDS: [&str; 3] = ["nodes", "slots", "unready"];

impl Document {
    /// Hashes the ids of the writes on which plans for services depend, including writes that are not on disk yet.
    ///
    /// A hash of the values would not do: after `scale` from 2 to 3 and back, a member that knows both writes would
    /// look like a member that knows neither.
    pub fn stamp(&self) -> Stamp {
        let mut writes = BTreeSet::new();
        for section in SECTIONS.iter().filter_map(|section| self.merged.find(&[section])) {
            self.collect_writes(section, &mut writes);
        }

        if let Some(apps) = self.merged.find(&[APPS]) {
            writes.extend(self.write_at(apps));
            for (_, app) in self.merged.children(apps) {
                writes.extend(self.write_at(app));
                for (name, field) in self.merged.children(app) {
                    if !OBSERVED_FIELDS.contains(&name) {
                        self.collect_writes(field, &mut writes);
                    }
                }
            }
        }

        let mut hash = Sha256::new();
        for write in writes {
            hash.update(write.0);
        }
        let digest = hash.finalize();
        Stamp(u64::from_le_bytes(std::array::from_fn(|index| digest[index])))
    }

    fn collect_writes(&self, node: TreeNode, writes: &mut BTreeSet<BatchId>) {
        writes.extend(self.write_at(node));
        for (_, child) in self.merged.children(node) {
            self.collect_writes(child, writes);
        }
    }

    fn write_at(&self, node: TreeNode) -> Option<BatchId> {
        let (batch, _) = self.merged.change(node.change?)?;
        Some(batch.id())
    }
}
