//! The stores that this member keeps. Each is a folder `APP.OWNER` with a restic repository, its password,
//! and a catalog.
//!
//! Only the snapshots in the catalog count, so a draft or an interrupted upload is never offered. Nothing is
//! deleted from a repository while a session is open, and a session that has ended cannot add to the catalog.

mod isolation;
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
use raptor_api::snapshots::{OpenStore, SessionOutcome, StoreCheck, StoreSession};
use raptor_model::snapshot::{Snapshot, SnapshotKind, StoreId, StoreReport, is_plain_name};
use raptor_model::time::millis;
use raptor_model::volume_history::DataRecord;
use raptor_model::{EventKind, NodeId, Status, Timestamp};
use raptor_planner::services::copies::{
    Retention, is_past_grace, retain, unreplaced_copies, volume_group,
};
use raptor_planner::services::forks::{ForkedUntil, StoreReview};
use raptor_planner::services::volumes::data_name;
use raptor_runtime::NamedLocks;
use raptor_snapshots::{StoreFolder, is_short_of_room};
use raptor_sys::clock::{random, wall_clock};
use raptor_sys::files::{create_folder, sync_folder, write_atomic};
use raptor_sys::sync::lock;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::{Notify, OwnedMutexGuard};
use tokio::time::{Instant, sleep};

use crate::cluster::controller_driver::{Backoff, Controller, ReconcileResult, Requeue};
use crate::cluster::facts::Fact;
use crate::cluster::faults::{Fault, Subsystem};
use crate::cluster::view::ClusterView;
use crate::host::copier::{CheckJob, CreateJob, PruneJob};
use crate::peers::caller::Caller;
use crate::volumes::copier::CopyJob;
use crate::volumes::forks::fork_of_removed_app;
use crate::volumes::recovery::list_all;
use crate::volumes::stores::isolation::{WorkerUpkeep, author_role};
use crate::volumes::stores::shares::Shares;
use crate::volumes::{VolumeContext, blocking, holdings, unavailable, worker_access};

const SESSION_TIMEOUT: Duration = Duration::from_secs(120);

/// Limits for what one owner can make this member remember.
const SESSIONS_MAX: usize = 16;
const SNAPSHOTS_MAX: usize = 500;
const SNAPSHOT_SIZE_MAX: usize = 64 * 1024;

const UPKEEP_INTERVAL: Duration = Duration::from_secs(60);
const SESSION_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long sessions may keep a store from its upkeep before `status` reports that.
const BUSY_WARNING_AFTER: Duration = Duration::from_secs(6 * 3600);

/// How long a requested check waits for the open sessions to finish.
const CHECK_WAIT_MAX: Duration = Duration::from_secs(600);

/// A prune reads all trees, so it waits until it is worth that.
const EXPIRED_MIN: usize = 6;
const PRUNE_INTERVAL: Duration = Duration::from_secs(3600);

const CHECK_INTERVAL: Duration = Duration::from_secs(7 * 24 * 3600);

/// However often owners ask for a check, or one fails.
const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(600);

const DAY: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Catalog {
    snapshots: Vec<Snapshot>,
    forked_until: ForkedUntil,
    /// See [`StoreSession::new_ids`].
    new_ids: BTreeMap<String, String>,
    /// How many have left it since the last prune.
    expired: usize,
    pruned_at: Timestamp,
    checked_at: Timestamp,
    is_check_wanted: bool,
    /// It is shown for a day.
    notice: Option<Notice>,
    /// When each snapshot of the last day arrived, and its bytes.
    traffic: Vec<(Timestamp, u64)>,
}

/// Something that the operator should know about a store.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Notice {
    at: Timestamp,
    text: String,
    /// Whether a successful change of the store's key removes this notice.
    #[serde(default)]
    is_rekey_failure: bool,
}

impl Notice {
    fn new(at: Timestamp, text: String) -> Self {
        Self { at, text, is_rekey_failure: false }
    }
}

#[derive(Clone)]
struct OpenSession {
    store: StoreId,
    caller: Caller,
    /// A worker may read its snapshots on members to which it may no longer send any.
    is_read_only: bool,
    opened_at: Instant,
    used_at: Instant,
    received_bytes: u64,
}

pub(crate) struct Stores {
    folder: PathBuf,
    /// By the id of a store: for a change of its catalog, and for a prune or a check.
    catalog_locks: NamedLocks,
    upkeep_locks: NamedLocks,
    /// See [`Self::transfer_turn`].
    transfer_locks: NamedLocks,
    sessions: Mutex<BTreeMap<String, OpenSession>>,
    /// Since when every attempt at upkeep has found each store in use.
    busy_since: Mutex<BTreeMap<StoreId, Instant>>,
    shares: Mutex<Shares>,
    changed: Notify,
}

impl Stores {
    pub(crate) fn new(folder: PathBuf) -> Self {
        rekey::undo_interrupted_swaps(&folder);
        Self {
            folder,
            catalog_locks: NamedLocks::default(),
            upkeep_locks: NamedLocks::default(),
            transfer_locks: NamedLocks::default(),
            sessions: Mutex::default(),
            busy_since: Mutex::default(),
            shares: Mutex::default(),
            changed: Notify::new(),
        }
    }

    fn path(&self, store: &StoreId, name: &str) -> PathBuf {
        self.folder.join(store.to_string()).join(name)
    }

    fn ids(&self) -> io::Result<BTreeSet<StoreId>> {
        let mut ids = BTreeSet::new();
        let entries = match fs::read_dir(&self.folder) {
            // A dangling link leads to a disk that is not mounted, and that may have stores.
            Err(error) if error.kind() == io::ErrorKind::NotFound && !self.folder.is_symlink() => {
                return Ok(ids);
            }
            entries => entries?,
        };
        for entry in entries {
            if let Ok(id) = entry?.file_name().to_string_lossy().parse::<StoreId>() {
                ids.insert(id);
            }
        }
        Ok(ids)
    }

    async fn catalog(&self, store: &StoreId) -> Result<Catalog, AgentError> {
        let path = self.path(store, "catalog.json");
        let read = blocking(move || Ok(serde_json::from_slice(&fs::read(path)?)?)).await;
        read.map_err(|error| {
            AgentError::Unavailable(format!("cannot read catalog.json of the store: {error}"))
        })
    }

    async fn password(&self, store: &StoreId) -> Result<String, AgentError> {
        let path = self.path(store, "password");
        blocking(move || fs::read_to_string(path)).await
    }

    /// The change is on disk when this returns.
    async fn change<T>(
        &self,
        store: &StoreId,
        change: impl FnOnce(&mut Catalog) -> Result<T, AgentError>,
    ) -> Result<T, AgentError> {
        let alone = self.catalog_locks.lock(&store.to_string()).await;
        let before = self.catalog(store).await?;
        let (mut catalog, path) = (before.clone(), self.path(store, "catalog.json"));
        let result = change(&mut catalog)?;
        if catalog != before {
            let write = move || {
                let _alone = alone;
                write_atomic(&path, &serde_json::to_vec(&catalog)?).map_err(io::Error::other)
            };
            blocking(write).await?;
        }
        Ok(result)
    }

    pub(crate) async fn list(&self, me: NodeId) -> Result<Vec<StoreReport>, AgentError> {
        let ids = self.ids().map_err(|error| {
            let folder = self.folder.display();
            AgentError::Unavailable(format!("cannot list the snapshots in {folder}: {error}"))
        })?;

        let mut reports = Vec::new();
        for id in ids {
            let (snapshots, notice) = match self.catalog(&id).await {
                Ok(Catalog { snapshots, notice, .. }) => {
                    let recent = notice.filter(|notice| wall_clock().since(notice.at) < DAY);
                    (snapshots, recent.map(|notice| notice.text))
                }
                Err(error) => (Vec::new(), Some(error.to_string())),
            };
            reports.push(StoreReport { id, holder: me, snapshots, notice });
        }
        Ok(reports)
    }

    async fn publish(&self, agent: &VolumeContext) {
        if let Err(error) = self.try_publish(agent).await {
            tracing::warn!(%error, "cannot record which snapshots would be lost with this member");
        }
    }

    /// Updates the report of the stores and their data notes. Only the notes can fail.
    async fn try_publish(&self, agent: &VolumeContext) -> Result<(), AgentError> {
        let _in_order = self.catalog_locks.lock("").await;
        let listed = self.list(agent.cluster.me()).await;
        let is_complete = listed.is_ok();
        let failure =
            listed.as_ref().err().map(|error| Fault::StoresUnreadable { cause: error.to_string() });
        let mut stores = listed.unwrap_or_default();
        let fork = fork_of_removed_app(&stores, &agent.cluster.apps());
        agent.cluster.announce(Fact::Faults(Subsystem::Stores, Vec::from_iter(failure))).await;
        agent.cluster.announce(Fact::Faults(Subsystem::Forks, Vec::from_iter(fork))).await;

        let noted =
            if is_complete { holdings::note_snapshots(agent, &stores).await } else { Ok(()) };

        for StoreReport { snapshots, .. } in &mut stores {
            let (mut covered, mut told, mut has_kept) = (BTreeSet::new(), Vec::new(), false);
            for snapshot in snapshots.drain(..).rev() {
                let is_live = snapshot.kind.is_of_live_data();
                let is_latest = is_live && snapshot.volumes.keys().any(|it| !covered.contains(it));
                covered.extend(
                    snapshot.volumes.keys().filter(|_| is_live && !snapshot.is_damaged).cloned(),
                );
                let is_first_kept = !snapshot.kind.expires() && !replace(&mut has_kept, true);
                let is_problem = snapshot.is_damaged || snapshot.kind == SnapshotKind::Fork;
                if is_latest || is_first_kept || is_problem {
                    told.insert(0, snapshot);
                }
            }
            *snapshots = told;
        }
        let is_short = is_short_of_room(&self.folder);
        agent.tasks.copies.send_if_modified(|report| {
            let was_complete = replace(&mut report.is_complete, is_complete);
            let is_new = was_complete != is_complete
                || report.stores != stores
                || report.is_short_of_room != is_short;
            (report.stores, report.is_short_of_room) = (stores, is_short);
            is_new
        });
        noted
    }

    pub(crate) async fn open(
        &self,
        agent: &VolumeContext,
        OpenStore { store, may_create }: OpenStore,
    ) -> Result<StoreSession, AgentError> {
        worker_access::check_open(agent, &store, may_create)?;
        let _no_upkeep = self.upkeep_locks.lock(&store.to_string()).await;
        if may_create {
            let notice = self.set_aside_if_broken(&store).await?;
            if !self.path(&store, "").exists() {
                self.create(agent, &store, rekey::new_password(agent)?, notice).await?;
                lock(&self.shares).invalidate(&store);
            }
        }
        let (catalog, password) = (self.catalog(&store).await?, self.password(&store).await?);
        let whole = catalog.snapshots.into_iter().filter(|snapshot| !snapshot.is_damaged);
        let latest = whole.max_by_key(|snapshot| snapshot.kind.is_of_live_data());
        let space = if may_create {
            self.space_for(&store, author_role(agent, &store)).await?
        } else {
            None
        };
        if !self.has_free_session(&store, agent.caller) {
            return Err(AgentError::Unavailable("too many sessions use the store".to_owned()));
        }
        let (id, caller) = (random_text()?, agent.caller);
        let is_read_only = matches!(caller, Caller::Worker(_)) && !may_create;
        let now = Instant::now();
        let session = OpenSession {
            store,
            caller,
            is_read_only,
            opened_at: now,
            used_at: now,
            received_bytes: 0,
        };
        lock(&self.sessions).insert(id.clone(), session);
        Ok(StoreSession { id, password, latest, space, new_ids: catalog.new_ids })
    }

    /// Makes way for a new store if this one has lost its catalog or its password. Returns a notice then.
    async fn set_aside_if_broken(&self, store: &StoreId) -> Result<Option<String>, AgentError> {
        let name = format!("broken.{}.{store}", wall_clock().as_millis());
        let (place, aside) = (self.path(store, ""), self.folder.join(name));
        blocking(move || {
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
                "the earlier ones have lost their catalog or key; see {}",
                aside.display()
            )))
        })
        .await
    }

    async fn create(
        &self,
        agent: &VolumeContext,
        store: &StoreId,
        password: String,
        notice: Option<String>,
    ) -> Result<(), AgentError> {
        let (new, place) = (self.folder.join(format!(".new-{store}")), self.path(store, ""));
        let folder = new.clone();
        let now = wall_clock();
        let notice = notice.map(|text| Notice::new(now, text));
        let catalog = Catalog { pruned_at: now, checked_at: now, notice, ..Catalog::default() };
        let job = CreateJob { password: password.clone(), folder: new.join("repository") };
        blocking(move || {
            // An agent that died may have left one.
            let _ = fs::remove_dir_all(&folder);
            let catalog = serde_json::to_vec(&catalog)?;
            create_folder(&folder)
                .and_then(|()| write_atomic(&folder.join("password"), password.as_bytes()))
                .and_then(|()| write_atomic(&folder.join("catalog.json"), &catalog))
                .map_err(io::Error::other)
        })
        .await?;
        job.run(&*agent.host, &mut ()).await.map_err(|error| unavailable(&error))?;
        blocking(move || {
            fs::rename(&new, place)?;
            new.ancestors().skip(1).take(2).try_for_each(sync_folder).map_err(io::Error::other)
        })
        .await
    }

    /// Returns the caller of each open session.
    fn users_of(&self, store: &StoreId) -> Vec<Caller> {
        let mut sessions = lock(&self.sessions);
        sessions.retain(|_, session| session.used_at.elapsed() < SESSION_TIMEOUT);
        let open = sessions.values().filter(|session| session.store == *store);
        open.map(|session| session.caller).collect()
    }

    /// A worker's sessions count separately, so that it cannot lock out a restore or a backup.
    fn has_free_session(&self, store: &StoreId, caller: Caller) -> bool {
        self.users_of(store).into_iter().filter(|user| *user == caller).count() < SESSIONS_MAX
    }

    fn renew(&self, agent: &VolumeContext, session: &str) -> Result<OpenSession, AgentError> {
        let mut sessions = lock(&self.sessions);
        let open = sessions.get_mut(session).filter(|open| open.caller == agent.caller);
        let open = open.ok_or_else(|| AgentError::Conflict("its session has ended".to_owned()))?;
        open.used_at = Instant::now();
        Ok(open.clone())
    }

    /// Returns the repository of a session, for reading.
    pub(crate) fn files(
        &self,
        agent: &VolumeContext,
        session: &str,
    ) -> Result<StoreFolder, AgentError> {
        let open = self.renew(agent, session)?;
        Ok(StoreFolder(self.path(&open.store, "repository")))
    }

    /// Returns the repository of a session, if the session may add a file of this many bytes.
    pub(crate) async fn admit_file(
        &self,
        agent: &VolumeContext,
        session: &str,
        bytes: u64,
    ) -> Result<StoreFolder, AgentError> {
        let open = self.renew(agent, session)?;
        if open.is_read_only {
            return Err(AgentError::Forbidden("the store was opened only for reading".to_owned()));
        }

        self.count_received(session, bytes);
        self.claim_space(&open.store, author_role(agent, &open.store), bytes).await?;
        self.files(agent, session)
    }

    /// Lets a worker transfer one file per store at a time, because each file is held in memory. The turn
    /// lasts until the guard is dropped. Other callers do not wait, and get no guard.
    pub(crate) async fn transfer_turn(
        &self,
        agent: &VolumeContext,
        session: &str,
    ) -> Result<Option<OwnedMutexGuard<()>>, AgentError> {
        let open = self.renew(agent, session)?;
        if !matches!(open.caller, Caller::Worker(_)) {
            return Ok(None);
        }
        Ok(Some(self.transfer_locks.lock(&open.store.to_string()).await))
    }

    fn count_received(&self, session: &str, bytes: u64) {
        if let Some(open) = lock(&self.sessions).get_mut(session) {
            open.received_bytes += bytes;
        }
    }

    /// Returns the bytes that the store gets in a day.
    pub(crate) async fn close(
        &self,
        agent: &VolumeContext,
        session: &str,
        mut outcome: SessionOutcome,
    ) -> Result<Option<u64>, AgentError> {
        let OpenSession { store, opened_at, received_bytes, .. } = self.renew(agent, session)?;
        let adds_snapshot = matches!(outcome, SessionOutcome::Added { .. });
        let close = |catalog: &mut Catalog| {
            let age = opened_at.elapsed();
            worker_access::check_outcome(agent, &store, &catalog.snapshots, age, &mut outcome)?;
            // An upload that adds no snapshot has used the link all the same.
            if received_bytes > 0 && !matches!(outcome, SessionOutcome::Added { .. }) {
                catalog.traffic.push((wall_clock(), received_bytes));
            }
            catalog.close(outcome, wall_clock())
        };
        let closed = self.change(&store, close).await;
        lock(&self.sessions).remove(session);
        let noted = self.try_publish(agent).await;
        self.changed.notify_one();

        // Without its note, the snapshot would not keep this machine from being destroyed.
        if adds_snapshot {
            noted?;
        }
        closed
    }

    pub(crate) async fn forget(
        &self,
        agent: &VolumeContext,
        store: &StoreId,
        id: &str,
    ) -> Result<(), AgentError> {
        self.change(store, |catalog| catalog.forget(id)).await?;
        self.publish(agent).await;
        self.changed.notify_one();
        Ok(())
    }

    /// None while a session is open.
    async fn exclusive(&self, store: &StoreId) -> Option<OwnedMutexGuard<()>> {
        let alone = self.upkeep_locks.lock(&store.to_string()).await;
        if self.users_of(store).is_empty() {
            lock(&self.busy_since).remove(store);
            return Some(alone);
        }

        lock(&self.busy_since).entry(store.clone()).or_insert_with(Instant::now);
        None
    }

    /// Fails if sessions have kept [`Self::exclusive`] from succeeding for longer than `limit`. The sessions stay
    /// open, because an honest transfer over a slow link can take days.
    fn check_not_held(&self, store: &StoreId, limit: Duration) -> Result<(), AgentError> {
        let held_for = lock(&self.busy_since).get(store).map_or(Duration::ZERO, Instant::elapsed);
        if held_for <= limit {
            return Ok(());
        }
        Err(AgentError::Unavailable(format!(
            "transfers have kept the store open for more than {} minutes, which delays its pruning, \
             checks and key changes",
            limit.as_secs() / 60
        )))
    }

    pub(crate) async fn check_now(
        &self,
        agent: &VolumeContext,
        store: &StoreId,
        only_locates: bool,
    ) -> Result<StoreCheck, AgentError> {
        if !only_locates {
            let _alone = loop {
                if let Some(alone) = self.exclusive(store).await {
                    break alone;
                }
                self.check_not_held(store, CHECK_WAIT_MAX)?;
                sleep(SESSION_POLL_INTERVAL).await;
            };
            let checked = self.check(agent, store).await;
            self.publish(agent).await;
            self.changed.notify_one();
            checked?;
        }
        let mut snapshots = self.catalog(store).await?.snapshots;
        snapshots.retain(|snapshot| snapshot.is_damaged);
        Ok(StoreCheck {
            repository: self.path(store, "repository").display().to_string(),
            password_file: self.path(store, "password").display().to_string(),
            damaged: snapshots.iter().map(|snapshot| snapshot.label().to_owned()).collect(),
        })
    }

    async fn check(&self, agent: &VolumeContext, store: &StoreId) -> Result<(), AgentError> {
        let begin = |catalog: &mut Catalog| {
            (catalog.checked_at, catalog.is_check_wanted) = (wall_clock(), true);
            Ok(catalog.ids())
        };
        let (kept, folder) = (self.change(store, begin).await?, self.path(store, "repository"));
        let job = CheckJob { password: self.password(store).await?, folder, kept };
        let damaged = self.run_job(agent, store, job).await.map_err(|error| unavailable(&error))?;
        let notice = format!("a check has found {} damaged snapshots", damaged.len());
        if !damaged.is_empty() {
            agent.journal.record(EventKind::Volume, &store.app, notice.clone(), None);
        }
        self.change(store, |catalog| {
            catalog.snapshots.retain_mut(|snapshot| {
                let Some(rest) = damaged.get(&snapshot.id) else { return true };
                snapshot.is_damaged = true;
                rest.as_ref().map(|id| snapshot.id.clone_from(id)).is_some()
            });
            catalog.expired += damaged.len() * EXPIRED_MIN;
            catalog.notice = (!damaged.is_empty()).then(|| Notice::new(wall_clock(), notice));
            catalog.is_check_wanted = false;
            Ok(())
        })
        .await
    }

    /// Turns the snapshots whose writes the current data lacks into forks. Returns [`Retention::needed`].
    /// Both follow from one reading of the document, so that no fork expires before it is recognised.
    async fn review(
        &self,
        agent: &VolumeContext,
        store: &StoreId,
    ) -> Result<BTreeSet<String>, AgentError> {
        let members = agent.cluster.members().await?;
        let apps = agent.cluster.apps_with_removed();
        let Some(record) = apps.get(&store.app) else { return Ok(BTreeSet::new()) };

        let alive = members.iter().filter(|member| member.status == Status::Alive);
        let reachable: BTreeSet<NodeId> = alive.map(|member| member.id).collect();
        let owner = members.iter().find(|member| member.id == store.owner);
        let owner_name = owner.map_or_else(|| store.owner.short(), |owner| owner.name.to_string());
        let review = StoreReview { store, owner_name: &owner_name, record, reachable: &reachable };
        let mark = |catalog: &mut Catalog| {
            Ok(review.mark_forks(&mut catalog.snapshots, &mut catalog.forked_until))
        };
        let mut needed = self.change(store, mark).await?;

        // While an owner is unreachable, nobody knows whether its standby has a later copy.
        let stranded =
            record.ownership.volumes.iter().filter(|(_, owner)| !reachable.contains(owner));
        needed.extend(stranded.map(|(key, _)| data_name(&store.app, key)));

        if record
            .ownership
            .standbys
            .get(&store.owner)
            .is_some_and(|standbys| standbys.contains(&agent.cluster.me()))
            && let Some(group) = volume_group(&store.app, record, store.owner)
        {
            needed.extend(group.volumes.into_iter().map(|volume| volume.name));
        }

        // A volume may not fit on its present standby. The other members are asked only once that matters.
        let snapshots = self.catalog(store).await?.snapshots;
        let own =
            StoreReport { id: store.clone(), holder: agent.cluster.me(), snapshots, notice: None };
        let mut unreplaced = unreplaced_copies(record, &own, &[]);
        let may_expire = own
            .snapshots
            .iter()
            .any(|snapshot| snapshot.kind.expires() && is_past_grace(snapshot, wall_clock()));
        if may_expire && !unreplaced.is_subset(&needed) {
            let known = list_all(agent).await?.stores;
            unreplaced = unreplaced_copies(record, &own, &known);
        }
        needed.extend(unreplaced);
        Ok(needed)
    }

    /// Lets snapshots expire, and prunes or checks the store if that is due.
    async fn keep_up(&self, agent: &VolumeContext, store: &StoreId) -> Result<(), AgentError> {
        let needed = self.review(agent, store).await?;
        let Some(_alone) = self.exclusive(store).await else {
            return self.check_not_held(store, BUSY_WARNING_AFTER);
        };
        let (now, folder) = (wall_clock(), self.path(store, "repository"));
        let is_short_of_room = is_short_of_room(&folder);
        let retention = Retention { now, needed };
        let catalog = self.change(store, |catalog| Ok(catalog.expire(&retention).clone())).await?;
        let since_check = now.since(catalog.checked_at);
        let since_prune = now.since(catalog.pruned_at);
        if catalog.snapshots.is_empty()
            && retention.needed.is_empty()
            && since_prune > SESSION_TIMEOUT
        {
            let (place, old) = (self.path(store, ""), self.folder.join(format!(".new-{store}")));
            let remove = move || fs::rename(place, &old).and_then(|()| fs::remove_dir_all(old));
            let removed = blocking(remove).await;
            lock(&self.shares).invalidate(store);
            return removed;
        }
        if since_check > CHECK_INTERVAL
            || (catalog.is_check_wanted && since_check > CHECK_INTERVAL_MIN)
        {
            return self.check(agent, store).await;
        }
        let needs_space = is_short_of_room || lock(&self.shares).has_overflowed(store);
        // Without a snapshot, a prune would delete what an interrupted first upload continues from.
        let is_worth_it = catalog.expired >= EXPIRED_MIN
            || (catalog.expired > 0 && (since_prune > PRUNE_INTERVAL || needs_space))
            || (needs_space && since_prune > UPKEEP_INTERVAL);
        if !is_worth_it {
            return Ok(());
        }
        let (password, kept) = (self.password(store).await?, catalog.ids());
        let job = PruneJob { password, folder, kept, has_room: !is_short_of_room };
        let pruned = self.run_job(agent, store, job).await.map_err(|error| unavailable(&error));
        self.change(store, |after| {
            (after.expired, after.pruned_at) = (after.expired.saturating_sub(catalog.expired), now);
            after.is_check_wanted |= pruned.is_err();
            Ok(())
        })
        .await?;
        pruned
    }
}

impl Catalog {
    fn ids(&self) -> BTreeSet<String> {
        self.snapshots.iter().map(|snapshot| snapshot.id.clone()).collect()
    }

    /// Gives each snapshot its id in a copy of the store. Requests that are under way still use the old ids.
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
                "the store has no snapshot {id:.8}; `raptor volume history` lists its snapshots"
            )));
        }

        // Whoever deletes a snapshot wants its data gone, or its room back.
        self.expired += EXPIRED_MIN;
        Ok(())
    }

    fn close(
        &mut self,
        outcome: SessionOutcome,
        now: Timestamp,
    ) -> Result<Option<u64>, AgentError> {
        match outcome {
            SessionOutcome::Nothing => {}
            SessionOutcome::FoundDamage if self.is_check_wanted => {}
            SessionOutcome::FoundDamage => {
                (self.is_check_wanted, self.checked_at) = (true, now.before(DAY));
                self.notice = Some(Notice::new(
                    now,
                    "some data cannot be read, so a check follows".to_owned(),
                ));
            }
            SessionOutcome::Unchanged { id, age } => {
                let same = self.snapshots.iter_mut().find(|it| it.id == id && !it.is_damaged);
                same.ok_or_else(|| AgentError::Conflict("its snapshot is gone".to_owned()))?
                    .current_at = now.before(age);
                self.traffic.push((now, 0));
            }
            SessionOutcome::Added { snapshot, age } => {
                let is_sound = is_plain_name(&snapshot.id)
                    && is_plain_name(&snapshot.name)
                    && serde_json::to_vec(&snapshot)
                        .is_ok_and(|json| json.len() < SNAPSHOT_SIZE_MAX);
                if !is_sound {
                    return Err(AgentError::Invalid("the snapshot is malformed".to_owned()));
                }
                if self.snapshots.len() >= SNAPSHOTS_MAX {
                    let why =
                        "the store takes no more snapshots; `raptor volume forget` deletes one";
                    return Err(AgentError::Invalid(why.to_owned()));
                }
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
        let recent =
            self.traffic.iter().rev().take(SNAPSHOTS_MAX).filter(|it| now.since(it.0) < DAY);
        self.traffic = recent.copied().collect::<Vec<_>>().into_iter().rev().collect();
        // The first one was sent before the time that the others cover.
        let Some(((first, _), later)) = self.traffic.split_first() else { return Ok(None) };
        let bytes: u128 = later.iter().map(|(_, bytes)| u128::from(*bytes)).sum();
        let per_day = (bytes * DAY.as_millis()).checked_div(millis(now.since(*first)).into());
        Ok(per_day.and_then(|bytes| bytes.try_into().ok()))
    }

    fn expire(&mut self, retention: &Retention) -> &Self {
        let count = self.snapshots.len();
        retain(&mut self.snapshots, retention);
        self.expired += count - self.snapshots.len();

        let ids = self.ids();
        self.new_ids.retain(|_, id| ids.contains(id.as_str()));
        self
    }
}

fn random_text() -> Result<String, AgentError> {
    Ok(HEXLOWER.encode(&random::<32>().map_err(|error| unavailable(&error))?))
}

/// Keeps up one store. A failure becomes the store's notice, and its entry in `failures`.
async fn keep_up_or_note(agent: VolumeContext, store: StoreId, failures: UpkeepFailures) {
    let stores = &agent.copies.stores;
    if let Err(error) = stores.keep_up(&agent, &store).await {
        tracing::warn!(%store, %error, "a store of snapshots cannot be kept up");
        lock(&failures).insert(store.clone(), error.to_string());
        let notice = Some(Notice::new(wall_clock(), error.to_string()));
        // The report tells if the catalog is at fault.
        let _ = stores.change(&store, |catalog| Ok(replace(&mut catalog.notice, notice))).await;
    } else {
        lock(&failures).remove(&store);
    }
}

/// Why the last upkeep of each store has failed. The upkeep of a worker's store may outlast a run.
type UpkeepFailures = Arc<Mutex<BTreeMap<StoreId, String>>>;

/// Checks and prunes all stores.
pub(crate) struct StoreUpkeep {
    agent: VolumeContext,
    worker_upkeep: WorkerUpkeep,
    failures: UpkeepFailures,
}

impl StoreUpkeep {
    pub(crate) fn new(agent: &VolumeContext) -> Self {
        Self {
            agent: agent.clone(),
            worker_upkeep: WorkerUpkeep::default(),
            failures: Arc::default(),
        }
    }
}

impl Controller for StoreUpkeep {
    const NAME: &'static str = "snapshot-stores";
    const BACKOFF: Backoff = Backoff::constant(UPKEEP_INTERVAL);
    type Input = BTreeMap<String, DataRecord>;

    fn input(view: &ClusterView) -> Self::Input {
        view.document
            .apps
            .iter()
            .map(|(name, app)| (name.clone(), app.ownership.data.clone()))
            .collect()
    }

    async fn reconcile(&mut self, _: &Self::Input) -> ReconcileResult {
        let agent = &self.agent;
        let stores = &agent.copies.stores;
        stores.publish(agent).await;

        let ids = stores.ids();
        for store in ids.iter().flatten() {
            // A record that this version cannot read may need any snapshot.
            let apps = agent.cluster.apps();
            if apps.get(&store.app).is_some_and(|app| app.current_specs().next().is_none()) {
                continue;
            }

            let upkeep = keep_up_or_note(agent.clone(), store.clone(), Arc::clone(&self.failures));
            if author_role(agent, store).is_worker() {
                self.worker_upkeep.take_turn(store.owner, upkeep).await;
            } else {
                upkeep.await;
            }
        }
        stores.publish(agent).await;
        holdings::record(agent).await;

        let ids = ids.context("cannot list the stores")?;
        lock(&self.failures).retain(|store, _| ids.contains(store));
        Ok(Requeue::After(UPKEEP_INTERVAL))
    }

    async fn next_event(&mut self) {
        self.agent.copies.stores.changed.notified().await;
    }

    fn lasting_failure(&self) -> Option<String> {
        lock(&self.failures).first_key_value().map(|(store, error)| format!("{store}: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn worker_that_holds_its_store_open_is_reported_and_locks_nobody_out() {
        let home = tempfile::tempdir().unwrap();
        let stores = Stores::new(home.path().to_owned());
        let store = StoreId { app: "shop".to_owned(), owner: key(1).node_id() };
        let worker = Caller::Worker(store.owner);
        let session = OpenSession {
            store: store.clone(),
            caller: worker,
            is_read_only: true,
            opened_at: Instant::now(),
            used_at: Instant::now(),
            received_bytes: 0,
        };
        for number in 0..SESSIONS_MAX {
            lock(&stores.sessions).insert(number.to_string(), session.clone());
        }
        assert!(!stores.has_free_session(&store, worker));
        assert!(stores.has_free_session(&store, Caller::Owner));

        let limit = SESSION_TIMEOUT / 4;
        assert!(stores.exclusive(&store).await.is_none());
        tokio::time::advance(2 * limit).await;
        assert!(stores.exclusive(&store).await.is_none());
        assert!(stores.check_not_held(&store, limit).is_err());

        lock(&stores.sessions).clear();
        assert!(stores.exclusive(&store).await.is_some());
        assert!(stores.check_not_held(&store, limit).is_ok());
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
        let stores = Stores::new(home.path().join("snapshots"));
        assert!(stores.ids().unwrap().is_empty());

        std::os::unix::fs::symlink(home.path().join("unmounted"), &stores.folder).unwrap();
        assert!(stores.ids().is_err());
    }
}
