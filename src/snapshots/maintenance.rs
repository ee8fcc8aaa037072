//! Deletes what no snapshot needs, and finds damage. Nobody else may use the store meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use rustic_core::jiff::Span;
use rustic_core::repofile::SnapshotFile;
use rustic_core::{LimitOption, PruneOptions, RepairIndexOptions, RepairSnapshotsOptions};

use crate::error::SnapshotError;
use crate::files::{FileKind, StoreFiles, StoreFolder, id_of};
use crate::store::Store;
use crate::untrusted::RewriteTarget;
use crate::verify::check_distinct_ids;

/// How much of a store may be unused before packs are written anew, in percent.
const UNUSED_MAX: u64 = 15;

impl StoreFolder {
    /// Deletes all snapshots but `kept`, which includes drafts and what interrupted uploads have left. With
    /// `has_room` it also merges packs, for which it needs some.
    pub fn prune(
        &self,
        password: &str,
        kept: &BTreeSet<String>,
        has_room: bool,
    ) -> Result<(), SnapshotError> {
        self.keep_only(kept).map_err(SnapshotError::file("clean", &self.0))?;
        let mut options = PruneOptions::default();
        (options.instant_delete, options.keep_delete, options.fast_repack) =
            (true, Span::new(), true);
        options.max_unused = LimitOption::Percentage(UNUSED_MAX);
        options.max_repack = LimitOption::Percentage(if has_room { 50 } else { 5 });
        Store::new(RewriteTarget::new(self, self.clone())?, password, None).with(|repository| {
            check_distinct_ids(&repository)?;
            Ok(repository.prune(&options, repository.prune_plan(&options)?)?)
        })
    }

    fn keep_only(&self, kept: &BTreeSet<String>) -> io::Result<()> {
        self.remove_partial_files()?;
        let mut others =
            self.list(FileKind::Snapshot)?.into_iter().filter(|it| !kept.contains(&it.0));
        others.try_for_each(|(id, _)| self.remove(FileKind::Snapshot, &id))
    }

    /// Reads all data, and removes the files that are damaged. Returns each of `kept` that has lost
    /// something, with the id of a new snapshot that has the rest, if there is any.
    pub fn check(
        &self,
        password: &str,
        kept: &BTreeSet<String>,
    ) -> Result<BTreeMap<String, Option<String>>, SnapshotError> {
        let cleaned = self.keep_only(kept).and_then(|()| self.remove_damaged_files());
        cleaned.map_err(SnapshotError::file("check", &self.0))?;
        Store::new(self.clone(), password, None).with(|repository| {
            repository.repair_index(&RepairIndexOptions::default(), false)?;
            let (before, repository) = (repository.get_all_snapshots()?, repository.to_indexed()?);
            let mut options = RepairSnapshotsOptions::default();
            (options.delete, options.suffix) = (false, ".damaged".to_owned());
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
