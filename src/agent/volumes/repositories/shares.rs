//! Limits how much of this member's disk each repository may use.
//!
//! A repository may grow only while the free space beyond the disk's reserve exceeds a fraction of
//! its size. So the largest repository stops first, and leaves space for the others. This is the
//! rule of Choudhury and Hahne, "Dynamic Queue Length Thresholds for Shared-Memory Packet Switches"
//! (1998).

use std::collections::BTreeMap;
use std::io;

use raptor_api::AgentError;
use raptor_model::snapshot::{RepositoryId, RepositorySpace};
use raptor_model::{Purpose, Role};
use raptor_snapshots::{FileKind, LocalRepository, RepositoryFiles as _, space_for_uploads};
use raptor_sys::sync::lock;

use crate::volumes::repositories::Repositories;
use crate::volumes::run_blocking_io;

/// A full member's repository may be this many times as large as the space that it leaves free.
const FULL_MEMBER_RATIO: u64 = 16;

/// A smaller file counts as this many bytes, so that tiny files cannot use up the inodes. By
/// default, ext4 has one inode per 16 KiB.
const FILE_BYTES_MIN: u64 = 16 * 1024;

#[derive(Default)]
struct Usage {
    bytes: u64,
    /// Whether an upload has hit the limit. Its files stay until the next prune.
    has_overflowed: bool,
}

/// The disk usage of each repository. A repository is measured when it is first used, and again
/// after each upkeep job.
#[derive(Default)]
pub(crate) struct RepositoryDiskUsage(BTreeMap<RepositoryId, Usage>);

impl RepositoryDiskUsage {
    /// Returns how many of the disk's `free_bytes` may be added to `repository`. `role` is that of
    /// its owner.
    fn allowance(&self, repository: &RepositoryId, role: Role, free_bytes: u64) -> u64 {
        if !role.may(Purpose::SendUnlimitedSnapshots) {
            // All repositories of a worker count together, and must leave as much space as they
            // use.
            let owned = self.0.iter().filter(|(other, _)| other.owner == repository.owner);
            let used: u64 = owned.map(|(_, usage)| usage.bytes).sum();
            return free_bytes.saturating_sub(used) / 2;
        }

        let used = self.0.get(repository).map_or(0, |usage| usage.bytes);
        free_bytes.saturating_sub(free_bytes.saturating_add(used) / (FULL_MEMBER_RATIO + 1))
    }

    /// Counts a new file. Returns `false` if the file exceeds the repository's allowance.
    fn try_add(
        &mut self,
        repository: &RepositoryId,
        role: Role,
        free_bytes: u64,
        file_bytes: u64,
    ) -> bool {
        let bytes = file_bytes.max(FILE_BYTES_MIN);
        let fits = bytes <= self.allowance(repository, role, free_bytes);

        let usage = self.0.entry(repository.clone()).or_default();
        if fits {
            usage.bytes += bytes;
        } else {
            usage.has_overflowed = true;
        }
        fits
    }

    pub(crate) fn has_overflowed(&self, repository: &RepositoryId) -> bool {
        self.0.get(repository).is_some_and(|usage| usage.has_overflowed)
    }

    /// Forgets the size of `repository`, so that it is measured again. Call this after deleting
    /// some of its files.
    pub(crate) fn invalidate(&mut self, repository: &RepositoryId) {
        self.0.remove(repository);
    }
}

impl Repositories {
    /// Returns what an upload may add to `repository`, or `None` if the disk does not report its
    /// size.
    pub(crate) async fn upload_allowance(
        &self,
        repository: &RepositoryId,
        role: Role,
    ) -> Result<Option<RepositorySpace>, AgentError> {
        self.measure(repository, role).await?;

        let Some(disk) = space_for_uploads(&self.directory) else { return Ok(None) };
        let free_bytes = lock(&self.shares).allowance(repository, role, disk.free_bytes);
        Ok(Some(RepositorySpace { free_bytes, ..disk }))
    }

    /// Counts a new file of `file_bytes` against the repository's [`Self::upload_allowance`], and
    /// fails if the file does not fit. The owner checks the allowance too, but its check may be
    /// wrong or missing.
    pub(crate) async fn claim_space(
        &self,
        repository: &RepositoryId,
        role: Role,
        file_bytes: u64,
    ) -> Result<(), AgentError> {
        self.measure(repository, role).await?;

        let Some(disk) = space_for_uploads(&self.directory) else { return Ok(()) };
        if lock(&self.shares).try_add(repository, role, disk.free_bytes, file_bytes) {
            return Ok(());
        }
        let reason =
            "its disk has no space for snapshots of this app; free up space there, or add a member";
        Err(AgentError::Unavailable(reason.to_owned()))
    }

    /// Returns the size of a repository in bytes, and caches it.
    pub(crate) async fn size_of(&self, id: &RepositoryId) -> Result<u64, AgentError> {
        let known = lock(&self.shares).0.get(id).map(|usage| usage.bytes);
        if let Some(bytes) = known {
            return Ok(bytes);
        }

        let repository = LocalRepository(self.path(id, "repository"));
        let bytes = run_blocking_io(move || counted_bytes(&repository)).await?;
        lock(&self.shares).0.entry(id.clone()).or_insert(Usage { bytes, has_overflowed: false });
        Ok(bytes)
    }

    /// Measures the repositories on which the allowance of `repository` depends, unless their sizes
    /// are known.
    async fn measure(&self, repository: &RepositoryId, role: Role) -> Result<(), AgentError> {
        if role.may(Purpose::SendUnlimitedSnapshots) {
            return self.size_of(repository).await.map(drop);
        }

        let ids = self.ids().map_err(|error| {
            AgentError::Unavailable(format!("cannot list its snapshots: {error}"))
        })?;
        for other in ids {
            if other.owner == repository.owner {
                self.size_of(&other).await?;
            }
        }
        Ok(())
    }
}

fn counted_bytes(repository: &LocalRepository) -> io::Result<u64> {
    let mut bytes = 0;
    for kind in [FileKind::Index, FileKind::Snapshot, FileKind::Pack] {
        for (_, size) in repository.list(kind)? {
            bytes += u64::from(size).max(FILE_BYTES_MIN);
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;

    use super::*;

    const MB: u64 = 1_000_000;

    fn repository(app: &str) -> RepositoryId {
        RepositoryId { app: app.into(), owner: key(1).node_id() }
    }

    /// Uploads until a file is rejected. Returns the bytes that are still free.
    fn fill(shares: &mut RepositoryDiskUsage, app: &str, role: Role, mut free_bytes: u64) -> u64 {
        while shares.try_add(&repository(app), role, free_bytes, MB) {
            free_bytes -= MB;
        }
        free_bytes
    }

    #[test]
    fn worker_fills_at_most_half_of_a_standby_with_all_its_apps() {
        let mut shares = RepositoryDiskUsage::default();

        assert_eq!(fill(&mut shares, "shop", Role::Worker, 1000 * MB), 500 * MB);
        assert_eq!(fill(&mut shares, "blog", Role::Worker, 500 * MB), 500 * MB);
        assert!(shares.has_overflowed(&repository("shop")));
    }

    #[test]
    fn store_that_grows_in_small_steps_leaves_space_for_other_apps() {
        let mut shares = RepositoryDiskUsage::default();
        assert_eq!(shares.allowance(&repository("photos"), Role::Full, 1700 * MB), 1600 * MB);

        assert_eq!(fill(&mut shares, "photos", Role::Full, 1700 * MB), 100 * MB);
        assert!(shares.try_add(&repository("bank"), Role::Full, 100 * MB, 90 * MB));
    }

    #[tokio::test]
    async fn tiny_files_from_before_a_restart_count_against_a_worker() {
        let home = tempfile::tempdir().unwrap();
        let repositories = Repositories::new(home.path().to_owned());
        let index = repositories.path(&repository("shop"), "repository/index");
        std::fs::create_dir_all(&index).unwrap();
        std::fs::write(index.join("0".repeat(64)), "x").unwrap();

        repositories.measure(&repository("blog"), Role::Worker).await.unwrap();

        assert_eq!(
            lock(&repositories.shares).allowance(&repository("blog"), Role::Worker, FILE_BYTES_MIN),
            0
        );
    }
}
