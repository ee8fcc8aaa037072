//! Computes the [`Stamp`] of a document.

use std::collections::BTreeMap;

use raptor_model::Stamp;
use sha2::{Digest as _, Sha256};

use super::merged_tree::TreeNode;
use super::{APPS, BatchId, DRAINED, Document, Hlc, MEMBERS, SECRETS, VOLUMES};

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
        let mut writes = BTreeMap::new();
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
        for write in writes.keys() {
            hash.update(write.0);
        }
        let digest = hash.finalize();
        Stamp {
            hash: u64::from_le_bytes(std::array::from_fn(|index| digest[index])),
            newest_write: writes.values().max().map_or(0, |time| time.0),
        }
    }

    fn collect_writes(&self, node: TreeNode, writes: &mut BTreeMap<BatchId, Hlc>) {
        writes.extend(self.write_at(node));
        for (_, child) in self.merged.children(node) {
            self.collect_writes(child, writes);
        }
    }

    fn write_at(&self, node: TreeNode) -> Option<(BatchId, Hlc)> {
        let (batch, _) = self.merged.change(node.change?)?;
        Some((batch.id(), batch.time()))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::document::testing::{at, meet, pair, set, unset, write};

    #[test]
    fn stamp_follows_the_wishes_and_never_repeats() {
        let (key, mut document, _, mut other) = pair();
        write(&mut document, &key, &[set("apps.shop.desired", "one")]);
        let first = document.stamp();

        write(
            &mut document,
            &key,
            &[set("apps.shop.nodes.web", json!([])), set("config.user.a", 1)],
        );
        assert_eq!(document.stamp(), first);

        write(&mut document, &key, &[set("apps.shop.scale.web", 3)]);
        write(&mut document, &key, &[unset("apps.shop.scale")]);
        assert_ne!(document.stamp().hash, first.hash);

        meet(&mut document, &mut other);
        assert_eq!(document.stamp(), other.stamp());
    }

    #[test]
    fn committed_copy_lacks_a_write_that_waits_for_the_disk() {
        let (key, mut document, ..) = pair();
        write(&mut document, &key, &[set("apps.shop.desired", "one")]);
        let stored = document.stamp();

        document.write(&key, at(100), "", &[unset("apps.shop")]).unwrap();
        assert_ne!(document.stamp(), stored);
        assert_eq!(document.committed().stamp(), stored);
    }
}
