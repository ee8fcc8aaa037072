//! The snapshot repositories that this member keeps. Each has a directory `APP.OWNER` with the
//! restic repository, its password, and a catalog.
//!
//! Only the snapshots in the catalog count, so a draft or an interrupted upload is never offered.
//! Nothing is deleted from a repository while a session is open, and a session that has expired
//! cannot add to the catalog.

pub(crate) mod handover;
mod isolation;
mod origin;
pub(crate) mod rekey;
mod shares;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::replace;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, io};

use anyhow::Context as _;
use data_encoding::HEXLOWER;
use raptor_api::AgentError;
use raptor_api::snapshots::{OpenRepository, RepositoryCheck, RepositorySession, SessionOutcome};
use raptor_model::migration::{FormatVersion, convert_snapshots};
use raptor_model::snapshot::{
    RepositoryId, RepositoryReport, Snapshot, SnapshotKind, is_plain_name,
};
use raptor_model::time::millis;
use raptor_model::volume_history::AppVolumeHistories;
use raptor_model::{EventKind, NodeId, Purpose, Status, Timestamp};
use raptor_planner::services::forks::{ForkSearch, ForkedUntil};
use raptor_planner::services::replication::{
    RetentionInput, expire_snapshots, is_past_grace, unreplaced_copies, volume_group,
};
use raptor_planner::services::volumes::data_name;
use raptor_runtime::NamedLocks;
use raptor_snapshots::{LocalRepository, is_low_on_space};
use raptor_sys::clock::{random_bytes, wall_clock};
use raptor_sys::files::{create_directory, sync_directory, write_atomic};
use raptor_sys::sync::lock;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::{Notify, OwnedMutexGuard};
use tokio::time::{Instant, sleep};

use crate::cluster::controller_driver::{Backoff, Controller, ReconcileResult, Requeue};
use crate::cluster::facts::Fact;
use crate::cluster::faults::{Fault, Subsystem};
use crate::cluster::view::ClusterView;
use crate::host::copier::{CheckSnapshotsJob, CreateRepositoryJob, PruneJob};
use crate::peers::caller::Caller;
use crate::volumes::copier::CopyJob;
use crate::volumes::forks::removed_app_fork_fault;
use crate::volumes::recovery::list_all_repositories;
use crate::volumes::rejection::check_accepts_data;
use crate::volumes::repositories::isolation::{WorkerUpkeep, author_role};
use crate::volumes::repositories::shares::RepositoryDiskUsage;
use crate::volumes::{VolumeContext, holdings, run_blocking_io, unavailable, worker_access};

/// How long a session stays open without a request.
const SESSION_TIMEOUT: Duration = Duration::from_secs(120);

/// The maximum number of sessions that one caller may have open with one repository. This bounds
/// the memory that a volume's owner can use up on this member.
const SESSIONS_MAX: usize = 16;
const SNAPSHOTS_MAX: usize = 500;
/// The limit in bytes for the JSON description of one snapshot.
const SNAPSHOT_SIZE_MAX: usize = 64 * 1024;

const UPKEEP_INTERVAL: Duration = Duration::from_secs(60);
const SESSION_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long sessions may block the upkeep of a repository before `status` reports that.
const BUSY_WARNING_AFTER: Duration = Duration::from_secs(6 * 3600);

/// How long a requested check waits for the open sessions to finish.
const CHECK_WAIT_MAX: Duration = Duration::from_secs(600);

/// The number of expired snapshots at which a repository is pruned at once. A prune reads all
/// trees, so it is not worth running for every snapshot.
const EXPIRED_MIN: usize = 6;
/// How long after the last prune a repository with fewer expired snapshots is pruned.
const PRUNE_INTERVAL: Duration = Duration::from_secs(3600);

const CHECK_INTERVAL: Duration = Duration::from_secs(7 * 24 * 3600);

/// The shortest time between two automatic checks of a repository, however often owners report
/// damage or a check fails.
const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(600);

const DAY: Duration = Duration::from_secs(24 * 3600);

/// A shorter period would multiply one large write into a huge estimate of the daily traffic.
const TRAFFIC_PERIOD_MIN: Duration = Duration::from_secs(3600);

/// The list of a repository's valid snapshots, and the state of its upkeep. It is saved as
/// `catalog.json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Catalog {
    version: FormatVersion<1>,
    snapshots: Vec<Snapshot>,
    forked_until: ForkedUntil,
    /// The current id of each snapshot, keyed by the id that it had before the repository got a new
    /// key. See [`RepositorySession::new_ids`].
    new_ids: BTreeMap<String, String>,
    /// How many snapshots have left the catalog since the last prune. Damaged and forgotten
    /// snapshots count several times, so that a prune follows at once.
    expired: usize,
    pruned_at: Timestamp,
    checked_at: Timestamp,
    is_check_wanted: bool,
    /// The latest message for the operator about this repository. It is shown for a day.
    notice: Option<Notice>,
    /// The time and the size in bytes of each upload during the last day.
    traffic: Vec<(Timestamp, u64)>,
    /// The ids of the snapshots that each other member has received from this repository.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    handed_over: BTreeMap<NodeId, BTreeSet<String>>,
}

/// A message for the operator about a repository.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Notice {
    at: Timestamp,
    text: String,
    /// Whether a successful change of the repository's key removes this notice.
    #[serde(default)]
    is_rekey_failure: bool,
}

impl Notice {
    fn new(at: Timestamp, text: String) -> Self {
        Self { at, text, is_rekey_failure: false }
    }
}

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

    /// Opens a session with a repository, after waiting for any upkeep. With `may_create`, a
    /// missing or broken repository is created anew.
    pub(crate) async fn open_session(
        &self,
        agent: &VolumeContext,
        OpenRepository { repository, may_create }: OpenRepository,
    ) -> Result<RepositorySession, AgentError> {
        worker_access::check_may_open_repository(agent, &repository, may_create)?;
        let _no_upkeep = self.upkeep_locks.lock(&repository.to_string()).await;
        if may_create {
            let notice = self.set_aside_if_broken(&repository).await?;
            if !self.path(&repository, "").exists() {
                self.create(agent, &repository, rekey::new_password(agent)?, notice).await?;
                lock(&self.shares).invalidate(&repository);
            }
        }

        let catalog = self.catalog(&repository).await?;
        let password = self.password(&repository).await?;
        let whole = catalog.snapshots.into_iter().filter(|snapshot| !snapshot.is_damaged);
        let latest = whole.max_by_key(|snapshot| snapshot.kind.is_of_live_data());
        let space = if may_create {
            self.upload_allowance(&repository, author_role(agent, &repository)).await?
        } else {
            None
        };

        if !self.has_free_session(&repository, agent.caller) {
            return Err(AgentError::Unavailable("too many sessions use the repository".to_owned()));
        }
        let id = random_text()?;
        let caller = agent.caller;
        let is_read_only = matches!(caller, Caller::Worker(_)) && !may_create;
        let now = Instant::now();
        let session = OpenSession {
            repository,
            caller,
            is_read_only,
            opened_at: now,
            used_at: now,
            received_bytes: 0,
        };
        lock(&self.sessions).insert(id.clone(), session);
        Ok(RepositorySession { id, password, latest, space, new_ids: catalog.new_ids })
    }

    /// Renames a repository that has lost its catalog or its password, so that a new repository can
    /// take its place. Returns a notice for the operator in that case.
    async fn set_aside_if_broken(
        &self,
        repository: &RepositoryId,
    ) -> Result<Option<String>, AgentError> {
        let name = format!("broken.{}.{repository}", wall_clock().as_millis());
        let place = self.path(repository, "");
        let aside = self.directory.join(name);
        run_blocking_io(move || {
            let read = |name: &str| match fs::read(place.join(name)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
                read => read,
            };
            let has_catalog = serde_json::from_slice::<Value>(&read("catalog.json")?).is_ok();
            if !place.exists() || (has_catalog && !read("password")?.is_empty()) {
                return Ok(None);
            }

            fs::rename(place, &aside)?;
            Ok(Some(format!(
                "the earlier snapshots have lost their catalog or key; see {}",
                aside.display()
            )))
        })
        .await
    }

    /// Creates an empty repository. It is built under a temporary name, so a crash leaves no
    /// partial repository.
    async fn create(
        &self,
        agent: &VolumeContext,
        repository: &RepositoryId,
        password: String,
        notice: Option<String>,
    ) -> Result<(), AgentError> {
        let new = self.directory.join(format!(".new-{repository}"));
        let place = self.path(repository, "");
        let directory = new.clone();
        let now = wall_clock();
        let notice = notice.map(|text| Notice::new(now, text));
        let catalog = Catalog { pruned_at: now, checked_at: now, notice, ..Catalog::default() };
        let job =
            CreateRepositoryJob { password: password.clone(), directory: new.join("repository") };

        run_blocking_io(move || {
            // An agent that died may have left a partial directory.
            let _ = fs::remove_dir_all(&directory);
            let catalog = serde_json::to_vec(&catalog)?;
            create_directory(&directory)
                .and_then(|()| write_atomic(&directory.join("password"), password.as_bytes()))
                .and_then(|()| write_atomic(&directory.join("catalog.json"), &catalog))
                .map_err(io::Error::other)
        })
        .await?;
        job.run(&*agent.host, &mut ()).await.map_err(|error| unavailable(&error))?;

        run_blocking_io(move || {
            fs::rename(&new, place)?;
            new.ancestors().skip(1).take(2).try_for_each(sync_directory).map_err(io::Error::other)
        })
        .await
    }

    /// Removes all expired sessions, and returns the caller of each session that is open with
    /// `repository`.
    fn users_of(&self, repository: &RepositoryId) -> Vec<Caller> {
        let mut sessions = lock(&self.sessions);
        sessions.retain(|_, session| session.used_at.elapsed() < SESSION_TIMEOUT);
        let open = sessions.values().filter(|session| session.repository == *repository);
        open.map(|session| session.caller).collect()
    }

    /// Returns whether `caller` may open another session. The sessions of each caller count
    /// separately, so that a worker cannot lock out a restore or a backup.
    fn has_free_session(&self, repository: &RepositoryId, caller: Caller) -> bool {
        self.users_of(repository).into_iter().filter(|user| *user == caller).count() < SESSIONS_MAX
    }

    /// Marks a session as used now, and returns it. Fails if it is not open, or belongs to another
    /// caller.
    fn renew(&self, agent: &VolumeContext, session: &str) -> Result<OpenSession, AgentError> {
        let mut sessions = lock(&self.sessions);
        let open = sessions.get_mut(session).filter(|open| open.caller == agent.caller);
        let open = open.ok_or_else(|| AgentError::Conflict("its session has ended".to_owned()))?;
        open.used_at = Instant::now();
        Ok(open.clone())
    }

    /// Returns the repository of a session, for reading.
    pub(crate) fn repository_of_session(
        &self,
        agent: &VolumeContext,
        session: &str,
    ) -> Result<LocalRepository, AgentError> {
        let open = self.renew(agent, session)?;
        Ok(LocalRepository(self.path(&open.repository, "repository")))
    }

    /// Returns the repository of a session, if the session may add a file of this many bytes.
    pub(crate) async fn admit_file(
        &self,
        agent: &VolumeContext,
        session: &str,
        bytes: u64,
    ) -> Result<LocalRepository, AgentError> {
        let open = self.renew(agent, session)?;
        if open.is_read_only {
            return Err(AgentError::Forbidden(
                "the repository was opened only for reading".to_owned(),
            ));
        }

        self.count_received(session, bytes);
        self.claim_space(&open.repository, author_role(agent, &open.repository), bytes).await?;
        self.repository_of_session(agent, session)
    }

    /// Lets a worker transfer one file per repository at a time, because each file is held in
    /// memory. The turn lasts until the guard is dropped. Other callers do not wait, and get no
    /// guard.
    pub(crate) async fn acquire_transfer_lock(
        &self,
        agent: &VolumeContext,
        session: &str,
    ) -> Result<Option<OwnedMutexGuard<()>>, AgentError> {
        let open = self.renew(agent, session)?;
        if !matches!(open.caller, Caller::Worker(_)) {
            return Ok(None);
        }
        Ok(Some(self.transfer_locks.lock(&open.repository.to_string()).await))
    }

    fn count_received(&self, session: &str, bytes: u64) {
        if let Some(open) = lock(&self.sessions).get_mut(session) {
            open.received_bytes += bytes;
        }
    }

    /// Closes a session, and records its `outcome` in the catalog. Returns an estimate of the bytes
    /// that the repository receives per day, or `None` if there is no estimate yet.
    pub(crate) async fn close_session(
        &self,
        agent: &VolumeContext,
        session: &str,
        mut outcome: SessionOutcome,
    ) -> Result<Option<u64>, AgentError> {
        let OpenSession { repository, opened_at, received_bytes, .. } =
            self.renew(agent, session)?;
        let adds_snapshot =
            matches!(outcome, SessionOutcome::Added { .. } | SessionOutcome::Copied { .. });
        let close = |catalog: &mut Catalog| {
            let age = opened_at.elapsed();
            worker_access::sanitize_session_outcome(
                agent,
                &repository,
                &catalog.snapshots,
                age,
                &mut outcome,
            )?;
            if adds_snapshot {
                check_accepts_data(agent)?;
            }
            // An upload that adds no snapshot has used the link all the same.
            if received_bytes > 0 && !adds_snapshot {
                catalog.traffic.push((wall_clock(), received_bytes));
            }
            catalog.close(outcome, wall_clock())
        };
        let closed = self.change(&repository, close).await;
        lock(&self.sessions).remove(session);
        let noted = self.try_publish(agent).await;
        self.changed.notify_one();

        // Without its note, the snapshot would not keep this machine from being destroyed.
        if adds_snapshot {
            noted?;
        }
        closed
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

    /// Fails if sessions have kept [`Self::exclusive`] from succeeding for longer than `limit`. The
    /// sessions stay open, because an honest transfer over a slow link can take days.
    fn check_upkeep_not_blocked(
        &self,
        repository: &RepositoryId,
        limit: Duration,
    ) -> Result<(), AgentError> {
        let held_for =
            lock(&self.busy_since).get(repository).map_or(Duration::ZERO, Instant::elapsed);
        if held_for <= limit {
            return Ok(());
        }
        Err(AgentError::Unavailable(format!(
            "transfers have kept the repository open for more than {} minutes, which delays its pruning, \
             checks and key changes",
            limit.as_secs() / 60
        )))
    }

    /// Checks a repository once its sessions have closed, and returns its paths and its damaged
    /// snapshots. With `only_locates`, the check is skipped.
    pub(crate) async fn check_now(
        &self,
        agent: &VolumeContext,
        repository: &RepositoryId,
        only_locates: bool,
    ) -> Result<RepositoryCheck, AgentError> {
        if !only_locates {
            let _exclusive_lock = loop {
                if let Some(exclusive_lock) = self.exclusive(repository).await {
                    break exclusive_lock;
                }
                self.check_upkeep_not_blocked(repository, CHECK_WAIT_MAX)?;
                sleep(SESSION_POLL_INTERVAL).await;
            };
            let checked = self.check(agent, repository).await;
            self.publish(agent).await;
            self.changed.notify_one();
            checked?;
        }

        let mut snapshots = self.catalog(repository).await?.snapshots;
        snapshots.retain(|snapshot| snapshot.is_damaged);
        Ok(RepositoryCheck {
            repository: self.path(repository, "repository").display().to_string(),
            password_file: self.path(repository, "password").display().to_string(),
            damaged: snapshots
                .iter()
                .map(|snapshot| snapshot.name_or_short_id().to_owned())
                .collect(),
        })
    }

    /// Verifies the data of a repository, and marks or removes its damaged snapshots. The caller
    /// must have exclusive use of the repository.
    async fn check(
        &self,
        agent: &VolumeContext,
        repository: &RepositoryId,
    ) -> Result<(), AgentError> {
        let begin = |catalog: &mut Catalog| {
            catalog.checked_at = wall_clock();
            catalog.is_check_wanted = true;
            Ok(catalog.ids())
        };
        let kept = self.change(repository, begin).await?;
        let directory = self.path(repository, "repository");
        let job = CheckSnapshotsJob { password: self.password(repository).await?, directory, kept };
        let damaged =
            self.run_job(agent, repository, job).await.map_err(|error| unavailable(&error))?;

        let notice = format!("a check has found {} damaged snapshots", damaged.len());
        if !damaged.is_empty() {
            agent.journal.record_agent_action(
                EventKind::Volume,
                &repository.app,
                notice.clone(),
                None,
            );
        }

        self.change(repository, |catalog| {
            catalog.snapshots.retain_mut(|snapshot| {
                let Some(remainder) = damaged.get(&snapshot.id) else { return true };
                // A damaged snapshot stays only if the check could save a part of it under a new
                // id.
                let Some(new_id) = remainder else { return false };
                snapshot.is_damaged = true;
                snapshot.id.clone_from(new_id);
                true
            });
            catalog.expired += damaged.len() * EXPIRED_MIN;
            catalog.notice =
                if damaged.is_empty() { None } else { Some(Notice::new(wall_clock(), notice)) };
            catalog.is_check_wanted = false;
            Ok(())
        })
        .await
    }

    /// Marks a snapshot as a fork if it has writes that the current data lacks. Returns the names
    /// of the volumes whose latest copy may be in `repository` ([`RetentionInput::needed`]).
    ///
    /// Both steps use the same state of the document, so that no fork expires before it is
    /// recognised.
    async fn review(
        &self,
        agent: &VolumeContext,
        repository: &RepositoryId,
    ) -> Result<BTreeSet<String>, AgentError> {
        let members = agent.cluster.members().await?;
        let apps = agent.cluster.apps_with_removed();
        let Some(record) = apps.get(&repository.app) else { return Ok(BTreeSet::new()) };

        let alive = members.iter().filter(|member| member.status == Status::Alive);
        let reachable: BTreeSet<NodeId> = alive.map(|member| member.id).collect();
        let owner = members.iter().find(|member| member.id == repository.owner);
        let owner_name =
            owner.map_or_else(|| repository.owner.short(), |owner| owner.name.to_string());
        let review =
            ForkSearch { repository, owner_name: &owner_name, record, reachable: &reachable };
        let mark = |catalog: &mut Catalog| {
            Ok(review.mark_forks(&mut catalog.snapshots, &mut catalog.forked_until))
        };
        let mut needed = self.change(repository, mark).await?;

        // While an owner is unreachable, nobody knows whether its standby has a later copy.
        let stranded =
            record.ownership.volumes.iter().filter(|(_, owner)| !reachable.contains(owner));
        needed.extend(stranded.map(|(key, _)| data_name(&repository.app, key)));

        if record
            .ownership
            .standbys
            .get(&repository.owner)
            .is_some_and(|standbys| standbys.contains(&agent.cluster.me()))
            && let Some(group) = volume_group(&repository.app, record, repository.owner)
        {
            needed.extend(group.volumes.into_iter().map(|volume| volume.name));
        }

        // A volume may not fit on its present standby. The other members are asked only once that
        // matters.
        let snapshots = self.catalog(repository).await?.snapshots;
        let own = RepositoryReport {
            id: repository.clone(),
            holder: agent.cluster.me(),
            snapshots,
            notice: None,
        };
        let mut unreplaced = unreplaced_copies(record, &own, &[]);
        let may_expire = own
            .snapshots
            .iter()
            .any(|snapshot| snapshot.kind.expires() && is_past_grace(snapshot, wall_clock()));
        if may_expire && !unreplaced.is_subset(&needed) {
            let known = list_all_repositories(agent).await?.repositories;
            unreplaced = unreplaced_copies(record, &own, &known);
        }
        needed.extend(unreplaced);
        Ok(needed)
    }

    /// Expires old snapshots, and then removes, checks or prunes the repository if that is due.
    async fn perform_upkeep(
        &self,
        agent: &VolumeContext,
        repository: &RepositoryId,
    ) -> Result<(), AgentError> {
        let needed = self.review(agent, repository).await?;
        let Some(_exclusive_lock) = self.exclusive(repository).await else {
            return self.check_upkeep_not_blocked(repository, BUSY_WARNING_AFTER);
        };

        let now = wall_clock();
        let directory = self.path(repository, "repository");
        let is_short_of_space = is_low_on_space(&directory);
        let retention = RetentionInput { now, needed };
        let catalog =
            self.change(repository, |catalog| Ok(catalog.expire(&retention).clone())).await?;
        let since_check = now.since(catalog.checked_at);
        let since_prune = now.since(catalog.pruned_at);

        if catalog.snapshots.is_empty()
            && retention.needed.is_empty()
            && since_prune > SESSION_TIMEOUT
        {
            let place = self.path(repository, "");
            let old = self.directory.join(format!(".new-{repository}"));
            let remove = move || fs::rename(place, &old).and_then(|()| fs::remove_dir_all(old));
            let removed = run_blocking_io(remove).await;
            lock(&self.shares).invalidate(repository);
            return removed;
        }

        if since_check > CHECK_INTERVAL
            || (catalog.is_check_wanted && since_check > CHECK_INTERVAL_MIN)
        {
            return self.check(agent, repository).await;
        }

        let needs_space = is_short_of_space || lock(&self.shares).has_overflowed(repository);
        // Without a snapshot, a prune would delete what an interrupted first upload continues from.
        let is_worth_it = catalog.expired >= EXPIRED_MIN
            || (catalog.expired > 0 && (since_prune > PRUNE_INTERVAL || needs_space))
            || (needs_space && since_prune > UPKEEP_INTERVAL);
        if !is_worth_it {
            return Ok(());
        }

        let password = self.password(repository).await?;
        let kept = catalog.ids();
        let job = PruneJob { password, directory, kept, has_room: !is_short_of_space };
        let pruned =
            self.run_job(agent, repository, job).await.map_err(|error| unavailable(&error));
        self.change(repository, |after| {
            after.expired = after.expired.saturating_sub(catalog.expired);
            after.pruned_at = now;
            after.is_check_wanted |= pruned.is_err();
            Ok(())
        })
        .await?;
        pruned
    }
}

/// Selects the snapshots that this member reports to the coordinator: the latest copy of each
/// volume, the newest snapshot that never expires, and all forks and damaged snapshots. Input and
/// result are ordered oldest first.
fn snapshots_to_report(snapshots: Vec<Snapshot>) -> Vec<Snapshot> {
    let mut covered_volumes = BTreeSet::new();
    let mut has_kept = false;
    let mut reported = Vec::new();

    for snapshot in snapshots.into_iter().rev() {
        let is_live = snapshot.kind.is_of_live_data();
        let is_latest =
            is_live && snapshot.volumes.keys().any(|name| !covered_volumes.contains(name));
        if is_live && !snapshot.is_damaged {
            covered_volumes.extend(snapshot.volumes.keys().cloned());
        }

        let is_kept = !snapshot.kind.expires();
        let is_newest_kept = is_kept && !has_kept;
        has_kept |= is_kept;

        let is_problem = snapshot.is_damaged || snapshot.kind == SnapshotKind::Fork;
        if is_latest || is_newest_kept || is_problem {
            reported.push(snapshot);
        }
    }

    reported.reverse();
    reported
}

impl Catalog {
    fn ids(&self) -> BTreeSet<String> {
        self.snapshots.iter().map(|snapshot| snapshot.id.clone()).collect()
    }

    /// Gives each snapshot the id that it has in a re-encrypted copy of the repository. The old ids
    /// are remembered, because requests in progress still use them.
    fn change_ids(&mut self, new_ids: &BTreeMap<String, String>) -> Result<(), AgentError> {
        for snapshot in &mut self.snapshots {
            let missing =
                || AgentError::Bug(format!("the snapshot {} was not copied", snapshot.id));
            snapshot.id = new_ids.get(&snapshot.id).cloned().ok_or_else(missing)?;
        }

        for (first, previous) in replace(&mut self.new_ids, new_ids.clone()) {
            if let Some(present) = new_ids.get(&previous) {
                self.new_ids.insert(first, present.clone());
            }
        }
        Ok(())
    }

    fn forget(&mut self, id: &str) -> Result<(), AgentError> {
        let id = self.new_ids.get(id).map_or(id, String::as_str);
        let count = self.snapshots.len();
        self.snapshots.retain(|snapshot| snapshot.id != id);
        if self.snapshots.len() == count {
            return Err(AgentError::Conflict(format!(
                "the repository has no snapshot {id:.8}; run `raptor volume history` to list the snapshots"
            )));
        }

        // This triggers a prune, because whoever deletes a snapshot wants its data gone, or its
        // space back.
        self.expired += EXPIRED_MIN;
        Ok(())
    }

    /// Records the outcome of a session, and returns the result of [`Self::update_daily_traffic`].
    fn close(
        &mut self,
        outcome: SessionOutcome,
        now: Timestamp,
    ) -> Result<Option<u64>, AgentError> {
        match outcome {
            SessionOutcome::Nothing => {}
            SessionOutcome::FoundDamage if self.is_check_wanted => {}
            SessionOutcome::FoundDamage => {
                self.is_check_wanted = true;
                self.checked_at = now.before(DAY);
                self.notice = Some(Notice::new(
                    now,
                    "some data cannot be read, so a check follows".to_owned(),
                ));
            }
            SessionOutcome::Unchanged { id, age } => {
                let same = self
                    .snapshots
                    .iter_mut()
                    .find(|snapshot| snapshot.id == id && !snapshot.is_damaged);
                let same =
                    same.ok_or_else(|| AgentError::Conflict("its snapshot is gone".to_owned()))?;
                same.current_at = now.before(age);
                self.traffic.push((now, 0));
            }
            SessionOutcome::Copied { snapshots, forked_until } => {
                self.add_copies(snapshots, forked_until, now)?;
            }
            SessionOutcome::Added { snapshot, age } => {
                self.check_addition(&snapshot, 1)?;

                let at = now.before(age);
                self.traffic.push((now, snapshot.sent_bytes));
                self.snapshots.push(Snapshot {
                    at,
                    current_at: at,
                    is_damaged: false,
                    ..*snapshot
                });
            }
        }
        Ok(self.update_daily_traffic(now))
    }

    /// Fails if `snapshot` is malformed, or if the catalog has no space for `count` more snapshots.
    fn check_addition(&self, snapshot: &Snapshot, count: usize) -> Result<(), AgentError> {
        let is_valid = is_plain_name(&snapshot.id)
            && is_plain_name(&snapshot.name)
            && serde_json::to_vec(snapshot).is_ok_and(|json| json.len() < SNAPSHOT_SIZE_MAX);
        if !is_valid {
            return Err(AgentError::Invalid("the snapshot is malformed".to_owned()));
        }
        if self.snapshots.len() + count > SNAPSHOTS_MAX {
            let reason = "the repository has reached its limit of snapshots; run `raptor volume forget` to \
                 delete one";
            return Err(AgentError::Invalid(reason.to_owned()));
        }
        Ok(())
    }

    /// Forgets uploads that are older than a day, and estimates from the others how many bytes
    /// arrive per day. Returns `None` if they are too few for that.
    fn update_daily_traffic(&mut self, now: Timestamp) -> Option<u64> {
        let excess = self.traffic.len().saturating_sub(SNAPSHOTS_MAX);
        self.traffic.drain(..excess);
        self.traffic.retain(|(at, _)| now.since(*at) < DAY);

        // The bytes of the first upload do not count, because they were sent before the period that
        // is measured.
        let ((first_at, _), later) = self.traffic.split_first()?;
        if now.since(*first_at) < TRAFFIC_PERIOD_MIN && self.traffic.len() < SNAPSHOTS_MAX {
            return None;
        }

        let bytes: u128 = later.iter().map(|(_, bytes)| u128::from(*bytes)).sum();
        let per_day = (bytes * DAY.as_millis()).checked_div(millis(now.since(*first_at)).into())?;
        per_day.try_into().ok()
    }

    fn expire(&mut self, retention: &RetentionInput) -> &Self {
        let count = self.snapshots.len();
        expire_snapshots(&mut self.snapshots, retention);
        self.expired += count - self.snapshots.len();

        let ids = self.ids();
        self.new_ids.retain(|_, id| ids.contains(id.as_str()));
        for sent in self.handed_over.values_mut() {
            sent.retain(|id| ids.contains(id));
        }
        self.handed_over.retain(|_, sent| !sent.is_empty());
        self
    }
}

fn random_text() -> Result<String, AgentError> {
    Ok(HEXLOWER.encode(&random_bytes::<32>().map_err(|error| unavailable(&error))?))
}

/// Performs the upkeep of one repository. A failure becomes the repository's notice, and its entry
/// in `failures`.
async fn perform_upkeep_and_report(
    agent: VolumeContext,
    repository: RepositoryId,
    failures: UpkeepFailures,
) {
    let repositories = &agent.copies.repositories;
    if let Err(error) = repositories.perform_upkeep(&agent, &repository).await {
        tracing::warn!(store = %repository, %error, "cannot maintain a snapshot repository");
        lock(&failures).insert(repository.clone(), error.to_string());
        let notice = Some(Notice::new(wall_clock(), error.to_string()));
        // If the catalog cannot be changed because it is unreadable, the report of the repositories
        // says so.
        let _ = repositories
            .change(&repository, |catalog| Ok(replace(&mut catalog.notice, notice)))
            .await;
    } else {
        lock(&failures).remove(&repository);
    }
}

/// The error of each repository whose last upkeep has failed. It is shared, because the upkeep of a
/// worker's repository may continue in the background.
type UpkeepFailures = Arc<Mutex<BTreeMap<RepositoryId, String>>>;

/// The controller that expires snapshots, and checks and prunes all repositories on this member.
pub(crate) struct RepositoryUpkeep {
    agent: VolumeContext,
    worker_upkeep: WorkerUpkeep,
    failures: UpkeepFailures,
}

impl RepositoryUpkeep {
    pub(crate) fn new(agent: &VolumeContext) -> Self {
        Self {
            agent: agent.clone(),
            worker_upkeep: WorkerUpkeep::default(),
            failures: Arc::default(),
        }
    }
}

impl Controller for RepositoryUpkeep {
    const NAME: &'static str = "snapshot-repositories";
    const BACKOFF: Backoff = Backoff::constant(UPKEEP_INTERVAL);
    type Input = BTreeMap<String, AppVolumeHistories>;

    fn input(view: &ClusterView) -> Self::Input {
        view.document
            .apps
            .iter()
            .map(|(name, app)| (name.clone(), app.ownership.data.clone()))
            .collect()
    }

    async fn reconcile(&mut self, _: &Self::Input) -> ReconcileResult {
        let agent = &self.agent;
        let repositories = &agent.copies.repositories;
        repositories.publish(agent).await;

        let ids = repositories.own_ids(agent).await;
        for repository in ids.iter().flatten() {
            // A record that this version cannot read may need any snapshot.
            let apps = agent.cluster.apps();
            if apps.get(&repository.app).is_some_and(|app| app.current_specs().next().is_none()) {
                continue;
            }

            let upkeep = perform_upkeep_and_report(
                agent.clone(),
                repository.clone(),
                Arc::clone(&self.failures),
            );
            if author_role(agent, repository).may(Purpose::SendUnlimitedSnapshots) {
                upkeep.await;
            } else {
                self.worker_upkeep.start_unless_busy(repository.owner, upkeep).await;
            }
        }
        repositories.publish(agent).await;
        holdings::record_guests_and_snapshots(agent).await;

        let ids = ids.context("cannot list the snapshot repositories")?;
        lock(&self.failures).retain(|repository, _| ids.contains(repository));
        Ok(Requeue::After(UPKEEP_INTERVAL))
    }

    async fn next_event(&mut self) {
        self.agent.copies.repositories.changed.notified().await;
    }

    fn lasting_failure(&self) -> Option<String> {
        lock(&self.failures)
            .first_key_value()
            .map(|(repository, error)| format!("{repository}: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn worker_that_holds_its_store_open_is_reported_and_locks_nobody_out() {
        let home = tempfile::tempdir().unwrap();
        let repositories = Repositories::new(home.path().to_owned());
        let repository = RepositoryId { app: "shop".to_owned(), owner: key(1).node_id() };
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
    fn daily_traffic_is_estimated_only_after_an_hour() {
        let at = |seconds: u64| Timestamp::from_millis(seconds * 1000);
        let mut catalog =
            Catalog { traffic: vec![(at(0), 9), (at(10), 100)], ..Catalog::default() };
        assert_eq!(catalog.update_daily_traffic(at(30)), None);
        assert_eq!(catalog.update_daily_traffic(at(3600)), Some(2400));
    }

    #[test]
    fn snapshot_is_found_by_its_id_from_before_two_key_changes() {
        let snapshot = Snapshot { id: "a".to_owned(), ..Snapshot::default() };
        let mut catalog = Catalog { snapshots: vec![snapshot], ..Catalog::default() };
        for (old, new) in [("a", "b"), ("b", "c")] {
            catalog.change_ids(&[(old.to_owned(), new.to_owned())].into()).unwrap();
        }

        assert!(catalog.forget("unknown").is_err());
        catalog.forget("a").unwrap();
        assert!(catalog.snapshots.is_empty());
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
