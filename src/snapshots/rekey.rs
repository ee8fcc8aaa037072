//! Copies a repository into a new repository with another master key. Changing only the password
//! would keep the old key.

use std::collections::{BTreeMap, BTreeSet};

use crate::error::{SnapshotError, display_path};
use crate::files::{FileKind, LocalRepository, RepositoryFiles as _};
use crate::repository::SnapshotRepository;
use crate::room::fits_beside_reserve;
use crate::untrusted::RewriteTarget;
use crate::verify::verify_snapshots;

impl LocalRepository {
    /// Creates the repository `target` with a new master key, and copies the snapshots in `kept`
    /// into it. Returns each snapshot's new ID, keyed by its old ID. This repository is only read,
    /// and both must be on the same disk.
    ///
    /// # Errors
    ///
    /// Fails if the disk has no space for a second copy, or if one of the snapshots cannot be read.
    pub fn copy_with_new_key(
        &self,
        password: &str,
        kept: &BTreeSet<String>,
        target: Self,
        new_password: &str,
    ) -> Result<BTreeMap<String, String>, SnapshotError> {
        let packs = self.list(FileKind::Pack).map_err(SnapshotError::file("list", &self.0))?;
        let size = packs.iter().map(|(_, size)| u64::from(*size)).sum();
        if !fits_beside_reserve(&self.0, size) {
            return Err(SnapshotError::NoRoom(display_path(&self.0)));
        }

        let target = SnapshotRepository::new(RewriteTarget::new(self, target)?, new_password, None);
        target.create()?;
        let source = SnapshotRepository::new(self.clone(), password, None);
        let new_ids = source.copy_snapshots(kept, &target)?;

        // The caller is about to delete the old repository.
        target.with_open(|target| verify_snapshots(&target.to_indexed()?))?;
        Ok(new_ids)
    }
}
