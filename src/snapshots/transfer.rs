//! Copies snapshots from one repository into another, which has its own key.

use std::collections::{BTreeMap, BTreeSet};

use crate::error::SnapshotError;
use crate::repository::SnapshotRepository;
use crate::verify::{check_distinct_ids, verify_trees};

impl SnapshotRepository {
    /// Copies the snapshots with these `ids` into `target`, and returns each snapshot's new ID,
    /// keyed by its old ID. Only the data that `target` lacks is written.
    ///
    /// # Errors
    ///
    /// Fails if one of the snapshots cannot be read, or if `target` cannot be written.
    pub fn copy_snapshots(
        &self,
        ids: &BTreeSet<String>,
        target: &Self,
    ) -> Result<BTreeMap<String, String>, SnapshotError> {
        self.with_open(|source| {
            check_distinct_ids(&source)?;
            let mut snapshots = source.get_all_snapshots()?;
            snapshots.retain(|snapshot| ids.contains(snapshot.id.to_hex().as_str()));
            if snapshots.len() != ids.len() {
                return Err(SnapshotError::Damaged("a snapshot is missing".to_owned()));
            }
            // An ID is the hash of the encrypted file, so each copy must carry its old ID.
            for snapshot in &mut snapshots {
                snapshot.description = Some(snapshot.id.to_hex().to_string());
            }

            // The copy would silently skip whatever the index lacks.
            let source = source.to_indexed()?;
            verify_trees(&source, snapshots.iter().map(|snapshot| snapshot.tree).collect())?;

            target.with_open(|target| {
                let target = target.to_indexed_ids()?;
                source.copy(&target, &snapshots)?;

                let mut new_ids = BTreeMap::new();
                for copy in target.get_all_snapshots()? {
                    if let Some(old_id) = copy.description
                        && ids.contains(&old_id)
                    {
                        new_ids.insert(old_id, copy.id.to_hex().to_string());
                    }
                }
                Ok(new_ids)
            })
        })
    }
}
