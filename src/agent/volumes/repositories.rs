//! The snapshot repositories that this member keeps. Each has a directory `APP.OWNER` with the
//! restic repository, its password, and a catalog.
//!
//! Only the snapshots in the catalog count, so a draft or an interrupted upload is never offered.
//! Nothing is deleted from a repository while a session is open, and a session that has expired
//! cannot add to the catalog.

mod catalog;
pub(crate) mod handover;
mod isolation;
mod origin;
pub(crate) mod rekey;
mod sessions;
mod shares;
pub(crate) mod upkeep;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::replace;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;
use std::{fs, io};

use data_encoding::HEXLOWER;
use raptor_api::AgentError;
use raptor_model::migration::convert_snapshots;
use raptor_model::snapshot::{RepositoryId, RepositoryReport};
use raptor_model::time::DAY;
use raptor_planner::problems::faults::Fault;
use raptor_runtime::NamedLocks;
use raptor_snapshots::is_low_on_space;
use raptor_sys::clock::{random_bytes, wall_clock};
use raptor_sys::files::write_atomic;
use raptor_sys::sync::lock;
use tokio::sync::{Notify, OwnedMutexGuard};
use tokio::time::Instant;

use crate::cluster::facts::Fact;
use crate::cluster::faults::Subsystem;
use crate::peers::caller::Caller;
use crate::volumes::forks::removed_app_fork_fault;
use crate::volumes::repositories::catalog::{Catalog, snapshots_to_report};
use crate::volumes::repositories::shares::RepositoryDiskUsage;
use crate::volumes::{VolumeContext, holdings, run_blocking_io, unavailable};

/// How long a session stays open without a request.
const SESSION_TIMEOUT: Duration = Duration::from_secs(120);

/// The maximum number of sessions that one caller may have open with one repository. This bounds
/// the memory that a volume's owner can use up on this member.
const SESSIONS_MAX: usize = 16;
const SESSION_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long sessions may block the upkeep of a repository before `status` reports that.
const BUSY_WARNING_AFTER: Duration = Duration::from_secs(6 * 3600);

/// A session that a member has opened with one of this member's repositories.
#[derive(Clone)]
struct OpenSession {
    repository: RepositoryId,
    caller: Caller,
    /// Whether the session may only read. A worker may read its snapshots on members to which it
    /// may no longer upload.
    is_read_only: bool,
    opened_at: Instant,
    used_at: Instant,
    received_bytes: u64,
}

/// The snapshot repositories on this member, and the sessions that use them.
pub(crate) struct Repositories {
    directory: PathBuf,
    /// One lock per repository id, held while its catalog changes. The lock with the empty name is
    /// held while this member's report of all repositories is updated.
    catalog_locks: NamedLocks,
    /// One lock per repository id, held during a prune, a check or a key change, and while a
    /// session is being opened.
    upkeep_locks: NamedLocks,
    /// One lock per repository id, held while a worker transfers a file. See
    /// [`Self::acquire_transfer_lock`].
    transfer_locks: NamedLocks,
    /// The open sessions, keyed by their random ids.
    sessions: Mutex<BTreeMap<String, OpenSession>>,
    /// For each repository whose upkeep is blocked by sessions, the time of the first blocked
    /// attempt.
    busy_since: Mutex<BTreeMap<RepositoryId, Instant>>,
    shares: Mutex<RepositoryDiskUsage>,
    changed: Notify,
}

impl Repositories {
    pub(crate) fn new(directory: PathBuf) -> Self {
        rekey::undo_interrupted_swaps(&directory);
        Self {
            directory,
            catalog_locks: NamedLocks::default(),
            upkeep_locks: NamedLocks::default(),
            transfer_locks: NamedLocks::default(),
            sessions: Mutex::default(),
            busy_since: Mutex::default(),
            shares: Mutex::default(),
            changed: Notify::new(),
        }
    }

    fn path(&self, repository: &RepositoryId, name: &str) -> PathBuf {
        self.directory.join(repository.to_string()).join(name)
    }

    /// Returns the ids of all repositories on the disk, including those of other clusters.
    fn ids(&self) -> io::Result<BTreeSet<RepositoryId>> {
        let mut ids = BTreeSet::new();
        let entries = match fs::read_dir(&self.directory) {
            // A dangling link leads to a disk that is not mounted, which may have repositories.
            Err(error)
                if error.kind() == io::ErrorKind::NotFound && !self.directory.is_symlink() =>
            {
                return Ok(ids);
            }
            entries => entries?,
        };
        for entry in entries {
            if let Ok(id) = entry?.file_name().to_string_lossy().parse::<RepositoryId>() {
                ids.insert(id);
            }
        }
        Ok(ids)
    }

    async fn catalog(&self, repository: &RepositoryId) -> Result<Catalog, AgentError> {
        let path = self.path(repository, "catalog.json");
        let read = run_blocking_io(move || {
            let mut catalog: Catalog = serde_json::from_slice(&fs::read(path)?)?;
            convert_snapshots(&mut catalog.snapshots);
            Ok(catalog)
        });
        read.await.map_err(|error| {
            AgentError::Unavailable(format!("cannot read catalog.json of the repository: {error}"))
        })
    }

    async fn password(&self, repository: &RepositoryId) -> Result<String, AgentError> {
        let path = self.path(repository, "password");
        run_blocking_io(move || fs::read_to_string(path)).await
    }

    /// Applies `change` to a repository's catalog, and returns once the result is on disk. Nothing
    /// is written if `change` fails.
    async fn change<T>(
        &self,
        repository: &RepositoryId,
        change: impl FnOnce(&mut Catalog) -> Result<T, AgentError>,
    ) -> Result<T, AgentError> {
        let exclusive_lock = self.catalog_locks.lock(&repository.to_string()).await;
        let before = self.catalog(repository).await?;
        let mut catalog = before.clone();
        let path = self.path(repository, "catalog.json");
        let result = change(&mut catalog)?;

        if catalog != before {
            let write = move || {
                // The lock must be held until the write has finished, even if this future is
                // dropped.
                let _exclusive_lock = exclusive_lock;
                write_atomic(&path, &serde_json::to_vec(&catalog)?).map_err(io::Error::other)
            };
            run_blocking_io(write).await?;
        }
        Ok(result)
    }

    /// Lists this cluster's repositories with their snapshots. A repository whose catalog cannot be
    /// read has no snapshots, and the error as its notice.
    pub(crate) async fn list(
        &self,
        agent: &VolumeContext,
    ) -> Result<Vec<RepositoryReport>, AgentError> {
        let me = agent.cluster.me();
        let mut reports = Vec::new();
        for id in self.own_ids(agent).await? {
            let (snapshots, notice) = match self.catalog(&id).await {
                Ok(Catalog { snapshots, notice, .. }) => {
                    let recent = notice.filter(|notice| wall_clock().since(notice.at) < DAY);
                    (snapshots, recent.map(|notice| notice.text))
                }
                Err(error) => (Vec::new(), Some(error.to_string())),
            };
            reports.push(RepositoryReport { id, holder: me, snapshots, notice });
        }
        Ok(reports)
    }

    async fn publish(&self, agent: &VolumeContext) {
        if let Err(error) = self.try_publish(agent).await {
            tracing::warn!(%error, "cannot record which snapshots would be lost with this member");
        }
    }

    /// Updates this member's report of its repositories, and the marker files that say which
    /// snapshots its disk holds. Fails only if the marker files cannot be saved.
    async fn try_publish(&self, agent: &VolumeContext) -> Result<(), AgentError> {
        let _in_order = self.catalog_locks.lock("").await;
        let listed = self.list(agent).await;
        let is_complete = listed.is_ok();
        let failure = listed
            .as_ref()
            .err()
            .map(|error| Fault::RepositoriesUnreadable { cause: error.to_string() });
        let mut repositories = listed.unwrap_or_default();
        let fork = removed_app_fork_fault(&repositories, &agent.cluster.apps());
        agent
            .cluster
            .announce_fact(Fact::Faults(Subsystem::Repositories, Vec::from_iter(failure)))
            .await;
        agent.cluster.announce_fact(Fact::Faults(Subsystem::Forks, Vec::from_iter(fork))).await;

        let noted = if is_complete {
            holdings::update_snapshot_notes(agent, &repositories).await
        } else {
            Ok(())
        };

        for RepositoryReport { snapshots, .. } in &mut repositories {
            *snapshots = snapshots_to_report(std::mem::take(snapshots));
        }
        let is_short = is_low_on_space(&self.directory);
        agent.tasks.copies.send_if_modified(|report| {
            let was_complete = replace(&mut report.is_complete, is_complete);
            let is_new = was_complete != is_complete
                || report.repositories != repositories
                || report.is_short_of_room != is_short;
            report.repositories = repositories;
            report.is_short_of_room = is_short;
            is_new
        });
        noted
    }

    /// Removes the snapshot `id` from a repository's catalog. The next prune deletes its data.
    pub(crate) async fn forget_snapshot(
        &self,
        agent: &VolumeContext,
        repository: &RepositoryId,
        id: &str,
    ) -> Result<(), AgentError> {
        self.change(repository, |catalog| catalog.forget(id)).await?;
        self.publish(agent).await;
        self.changed.notify_one();
        Ok(())
    }

    /// Locks a repository for upkeep, or returns `None` while a session is open. No session opens
    /// under the lock.
    async fn exclusive(&self, repository: &RepositoryId) -> Option<OwnedMutexGuard<()>> {
        let exclusive_lock = self.upkeep_locks.lock(&repository.to_string()).await;
        if self.users_of(repository).is_empty() {
            lock(&self.busy_since).remove(repository);
            return Some(exclusive_lock);
        }

        lock(&self.busy_since).entry(repository.clone()).or_insert_with(Instant::now);
        None
    }
}

fn random_text() -> Result<String, AgentError> {
    Ok(HEXLOWER.encode(&random_bytes::<32>().map_err(|error| unavailable(&error))?))
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn worker_that_holds_its_store_open_is_reported_and_locks_nobody_out() {
        let home = tempfile::tempdir().unwrap();
        let repositories = Repositories::new(home.path().to_owned());
        let repository = RepositoryId { app: "shop".into(), owner: key(1).node_id() };
        let worker = Caller::Worker(repository.owner);
        let session = OpenSession {
            repository: repository.clone(),
            caller: worker,
            is_read_only: true,
            opened_at: Instant::now(),
            used_at: Instant::now(),
            received_bytes: 0,
        };
        for number in 0..SESSIONS_MAX {
            lock(&repositories.sessions).insert(number.to_string(), session.clone());
        }
        assert!(!repositories.has_free_session(&repository, worker));
        assert!(repositories.has_free_session(&repository, Caller::Owner));

        let limit = SESSION_TIMEOUT / 4;
        assert!(repositories.exclusive(&repository).await.is_none());
        tokio::time::advance(2 * limit).await;
        assert!(repositories.exclusive(&repository).await.is_none());
        assert!(repositories.check_upkeep_not_blocked(&repository, limit).is_err());

        lock(&repositories.sessions).clear();
        assert!(repositories.exclusive(&repository).await.is_some());
        assert!(repositories.check_upkeep_not_blocked(&repository, limit).is_ok());
    }

    #[test]
    fn link_to_a_missing_disk_is_not_an_empty_list_of_stores() {
        let home = tempfile::tempdir().unwrap();
        let repositories = Repositories::new(home.path().join("snapshots"));
        assert!(repositories.ids().unwrap().is_empty());

        std::os::unix::fs::symlink(home.path().join("unmounted"), &repositories.directory).unwrap();
        assert!(repositories.ids().is_err());
    }
}
