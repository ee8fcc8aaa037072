//! Prunes unused data from a repository, and finds and repairs damage. Both need exclusive access
//! to the repository.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use rustic_core::jiff::Span;
use rustic_core::repofile::SnapshotFile;
use rustic_core::{LimitOption, PruneOptions, RepairIndexOptions, RepairSnapshotsOptions};

use crate::error::SnapshotError;
use crate::files::{FileKind, LocalRepository, RepositoryFiles, id_of};
use crate::repository::SnapshotRepository;
use crate::untrusted::RewriteTarget;
use crate::verify::check_distinct_ids;

/// The percentage of a repository that may be unused before a prune rewrites packs.
const UNUSED_MAX: u64 = 15;

impl LocalRepository {
    /// Deletes all snapshots whose IDs are not in `kept`, including drafts, and all data that is
    /// then unused, including the remains of interrupted uploads. `has_free_space` allows repacking
    /// 50 % of the repository instead of 5 %.
    ///
    /// # Errors
    ///
    /// Fails if files cannot be deleted or written, or if the repository is damaged or has a forged
    /// index.
    pub fn prune(
        &self,
        password: &str,
        kept: &BTreeSet<String>,
        has_free_space: bool,
    ) -> Result<(), SnapshotError> {
        self.keep_only(kept).map_err(SnapshotError::file("clean", &self.0))?;

        let mut options = PruneOptions::default();
        options.instant_delete = true;
        options.keep_marked = Span::new();
        options.fast_repack = true;
        options.max_unused = LimitOption::Percentage(UNUSED_MAX);
        options.max_repack = LimitOption::Percentage(if has_free_space { 50 } else { 5 });

        SnapshotRepository::new(RewriteTarget::new(self, self.clone())?, password, None).with_open(
            |repository| {
                check_distinct_ids(&repository)?;
                Ok(repository.prune(&options, repository.prune_plan(&options)?)?)
            },
        )
    }

    fn keep_only(&self, kept: &BTreeSet<String>) -> io::Result<()> {
        self.remove_partial_files()?;
        for (id, _) in self.list(FileKind::Snapshot)? {
            if !kept.contains(&id) {
                self.remove(FileKind::Snapshot, &id)?;
            }
        }
        Ok(())
    }

    /// Verifies all data, and deletes damaged files and all snapshots whose IDs are not in `kept`.
    ///
    /// Returns the damaged snapshots of `kept`. Each ID maps to the ID of a new snapshot with the
    /// surviving data, or to `None` if the snapshot is lost entirely.
    ///
    /// # Errors
    ///
    /// Fails if the repository's files cannot be listed or deleted, or if it is too damaged to be
    /// opened and repaired.
    pub fn verify_and_remove_damaged(
        &self,
        password: &str,
        kept: &BTreeSet<String>,
    ) -> Result<BTreeMap<String, Option<String>>, SnapshotError> {
        let cleaned = self.keep_only(kept).and_then(|()| self.remove_damaged_files());
        cleaned.map_err(SnapshotError::file("check", &self.0))?;
        SnapshotRepository::new(self.clone(), password, None).with_open(|repository| {
            repository.repair_index(&RepairIndexOptions::default(), false)?;
            let before = repository.get_all_snapshots()?;
            let repository = repository.to_indexed()?;

            let mut options = RepairSnapshotsOptions::default();
            options.delete = false;
            ".damaged".clone_into(&mut options.suffix);
            repository.repair_snapshots(&options, before.clone(), false)?;

            let name = |snapshot: &SnapshotFile| snapshot.id.to_hex().to_string();
            let first_id = |snapshot: &SnapshotFile| snapshot.original.unwrap_or(snapshot.id);
            let mut repaired = repository.get_all_snapshots()?;
            repaired.retain(|snapshot| !kept.contains(&name(snapshot)));
            let mut damaged: BTreeMap<_, _> = kept.iter().map(|id| (id.clone(), None)).collect();
            for old in &before {
                match repaired.iter().find(|new| first_id(new) == first_id(old)) {
                    Some(new) => damaged.insert(name(old), Some(name(new))),
                    None => damaged.remove(&name(old)),
                };
            }
            Ok(damaged)
        })
    }

    fn remove_damaged_files(&self) -> io::Result<()> {
        for kind in [FileKind::Snapshot, FileKind::Index, FileKind::Pack] {
            for (id, _) in self.list(kind)? {
                let is_damaged = match self.read(kind, &id) {
                    Err(error)
                        if error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error()) =>
                    {
                        true
                    }
                    read => id_of(&read?) != id,
                };
                if is_damaged {
                    self.remove(kind, &id)?;
                }
            }
        }
        Ok(())
    }
}
