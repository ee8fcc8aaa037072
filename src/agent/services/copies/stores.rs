//! The stores that this member keeps. Each is a folder `APP.OWNER` with a restic repository, its password,
//! and a catalog.
//!
//! Only the snapshots in the catalog count, so a draft or an interrupted upload is never offered. Nothing is
//! deleted from a repository while a session is open, and a session that has ended cannot add to the catalog.

pub(super) mod rekey;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::replace;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;
use std::{fs, io};

use data_encoding::HEXLOWER;
use raptor_api::AgentError;
use raptor_api::snapshots::{OpenStore, SessionOutcome, StoreCheck, StoreSession};
use raptor_model::snapshot::{Snapshot, SnapshotKind, StoreId, StoreReport, is_plain_name};
use raptor_model::time::millis;
use raptor_model::{AppRecords, EventKind, NodeId, Status, Timestamp};
use raptor_planner::services::copies::{
    Retention, is_past_grace, retain, unreplaced_copies, volume_group,
};
use raptor_planner::services::forks::{ForkedUntil, StoreReview};
use raptor_planner::services::volumes::data_name;
use raptor_runtime::NamedLocks;
use raptor_snapshots::{StoreFolder, is_short_of_room, store_space};
use raptor_sys::clock::{random, wall_clock};
use raptor_sys::files::{create_folder, sync_folder, write_atomic};
use raptor_sys::sync::lock;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::{Notify, OwnedMutexGuard};
use tokio::time::{Instant, sleep, timeout};

use crate::AgentContext;
use crate::core::problems::Subsystem;
use crate::handle::{Command, Fact};
use crate::http::peers::Caller;
use crate::services::copies::copier::Job;
use crate::services::copies::forks::fork_of_removed_app;
use crate::services::copies::{blocking, list_all, records, unavailable, worker_access};

const SESSION_TIMEOUT: Duration = Duration::from_secs(120);

/// Limits for what one owner can make this member remember.
const SESSIONS_MAX: usize = 16;
const SNAPSHOTS_MAX: usize = 500;
const SNAPSHOT_SIZE_MAX: usize = 64 * 1024;

const UPKEEP_INTERVAL: Duration = Duration::from_secs(60);
const SESSION_POLL_INTERVAL: Duration = Duration::from_millis(200);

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
    notice: Option<(Timestamp, String)>,
    /// When each snapshot of the last day arrived, and its bytes.
    traffic: Vec<(Timestamp, u64)>,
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
    sessions: Mutex<BTreeMap<String, OpenSession>>,
    changed: Notify,
}

impl Stores {
    pub(super) fn new(folder: PathBuf) -> Self {
        rekey::undo_interrupted_swaps(&folder);
        Self {
            folder,
            catalog_locks: NamedLocks::default(),
            upkeep_locks: NamedLocks::default(),
            sessions: Mutex::default(),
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
                    (snapshots, notice.filter(|it| wall_clock().since(it.0) < DAY).map(|it| it.1))
                }
                Err(error) => (Vec::new(), Some(error.to_string())),
            };
            reports.push(StoreReport { id, holder: me, snapshots, notice });
        }
        Ok(reports)
    }

    async fn publish(&self, agent: &AgentContext) {
        let _in_order = self.catalog_locks.lock("").await;
        let listed = self.list(agent.me()).await;
        let is_complete = listed.is_ok();
        let failure =
            listed.as_ref().err().map(|error| format!("{error}; mount or repair that disk"));
        let mut stores = listed.unwrap_or_default();
        let fork = fork_of_removed_app(&stores, &records(agent));
        // These fail only while the agent stops.
        let _ = agent.handle().set_fact(Fact::Problem(Subsystem::Stores, failure)).await;
        let _ = agent.handle().set_fact(Fact::Problem(Subsystem::Forks, fork)).await;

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
        agent.apps().copies.send_if_modified(|report| {
            let was_complete = replace(&mut report.is_complete, is_complete);
            let is_new = was_complete != is_complete
                || report.stores != stores
                || report.is_short_of_room != is_short;
            (report.stores, report.is_short_of_room) = (stores, is_short);
            is_new
        });
    }

    pub(crate) async fn open(
        &self,
        agent: &AgentContext,
        OpenStore { store, may_create }: OpenStore,
    ) -> Result<StoreSession, AgentError> {
        worker_access::check_open(agent, &store, may_create)?;
        let _no_upkeep = self.upkeep_locks.lock(&store.to_string()).await;
        if may_create {
            let notice = self.set_aside_if_broken(&store).await?;
            if !self.path(&store, "").exists() {
                self.create(&store, rekey::new_password(agent)?, notice).await?;
            }
        }
        let (catalog, password) = (self.catalog(&store).await?, self.password(&store).await?);
        let whole = catalog.snapshots.into_iter().filter(|snapshot| !snapshot.is_damaged);
        let latest = whole.max_by_key(|snapshot| snapshot.kind.is_of_live_data());
        if self.open_sessions(&store) >= SESSIONS_MAX {
            return Err(AgentError::Unavailable("too many sessions use the store".to_owned()));
        }
        let (id, caller) = (random_text()?, agent.caller());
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
        Ok(StoreSession {
            id,
            password,
            latest,
            space: store_space(&self.folder),
            new_ids: catalog.new_ids,
        })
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
        store: &StoreId,
        password: String,
        notice: Option<String>,
    ) -> Result<(), AgentError> {
        let (new, place) = (self.folder.join(format!(".new-{store}")), self.path(store, ""));
        let folder = new.clone();
        let now = wall_clock();
        let notice = notice.map(|text| (now, text));
        let catalog = Catalog { pruned_at: now, checked_at: now, notice, ..Catalog::default() };
        let job = Job::Create { password: password.clone(), folder: new.join("repository") };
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
        job.run::<()>(&mut ()).await.map_err(|error| unavailable(&error))?;
        blocking(move || {
            fs::rename(&new, place)?;
            new.ancestors().skip(1).take(2).try_for_each(sync_folder).map_err(io::Error::other)
        })
        .await
    }

    fn open_sessions(&self, store: &StoreId) -> usize {
        let mut sessions = lock(&self.sessions);
        sessions.retain(|_, session| session.used_at.elapsed() < SESSION_TIMEOUT);
        sessions.values().filter(|session| session.store == *store).count()
    }

    fn renew(&self, agent: &AgentContext, session: &str) -> Result<OpenSession, AgentError> {
        let mut sessions = lock(&self.sessions);
        let open = sessions.get_mut(session).filter(|open| open.caller == agent.caller());
        let open = open.ok_or_else(|| AgentError::Conflict("its session has ended".to_owned()))?;
        open.used_at = Instant::now();
        Ok(open.clone())
    }

    /// The repository of a session. To `write` to it needs room.
    pub(crate) fn files(
        &self,
        agent: &AgentContext,
        session: &str,
        write: bool,
    ) -> Result<StoreFolder, AgentError> {
        let open = self.renew(agent, session)?;
        if write && open.is_read_only {
            return Err(AgentError::Forbidden("the store was opened only for reading".to_owned()));
        }

        let folder = self.path(&open.store, "repository");
        if write && is_short_of_room(&folder) {
            return Err(AgentError::Unavailable(
                "its disk has no room for snapshots; free space there, or add a member".to_owned(),
            ));
        }
        Ok(StoreFolder(folder))
    }

    pub(crate) fn count_received(&self, session: &str, bytes: usize) {
        if let Some(open) = lock(&self.sessions).get_mut(session) {
            open.received_bytes += bytes as u64;
        }
    }

    /// Returns the bytes that the store gets in a day.
    pub(crate) async fn close(
        &self,
        agent: &AgentContext,
        session: &str,
        mut outcome: SessionOutcome,
    ) -> Result<Option<u64>, AgentError> {
        let OpenSession { store, opened_at, received_bytes, .. } = self.renew(agent, session)?;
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
        self.publish(agent).await;
        self.changed.notify_one();
        closed
    }

    pub(crate) async fn forget(
        &self,
        agent: &AgentContext,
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
        (self.open_sessions(store) == 0).then_some(alone)
    }

    pub(crate) async fn check_now(
        &self,
        agent: &AgentContext,
        store: &StoreId,
        only_locates: bool,
    ) -> Result<StoreCheck, AgentError> {
        if !only_locates {
            let _alone = loop {
                match self.exclusive(store).await {
                    Some(alone) => break alone,
                    None => sleep(SESSION_POLL_INTERVAL).await,
                }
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

    async fn check(&self, agent: &AgentContext, store: &StoreId) -> Result<(), AgentError> {
        let begin = |catalog: &mut Catalog| {
            (catalog.checked_at, catalog.is_check_wanted) = (wall_clock(), true);
            Ok(catalog.ids())
        };
        let (kept, folder) = (self.change(store, begin).await?, self.path(store, "repository"));
        let job = Job::Check { password: self.password(store).await?, folder, kept };
        let damaged: BTreeMap<String, Option<String>> =
            job.run(&mut ()).await.map_err(|error| unavailable(&error))?;
        let notice = format!("a check has found {} damaged snapshots", damaged.len());
        if !damaged.is_empty() {
            agent.journal().record(EventKind::Volume, &store.app, notice.clone(), None);
        }
        self.change(store, |catalog| {
            catalog.snapshots.retain_mut(|snapshot| {
                let Some(rest) = damaged.get(&snapshot.id) else { return true };
                snapshot.is_damaged = true;
                rest.as_ref().map(|id| snapshot.id.clone_from(id)).is_some()
            });
            catalog.expired += damaged.len() * EXPIRED_MIN;
            catalog.notice = (!damaged.is_empty()).then(|| (wall_clock(), notice));
            catalog.is_check_wanted = false;
            Ok(())
        })
        .await
    }

    /// Turns the snapshots whose writes the current data lacks into forks. Returns [`Retention::needed`].
    /// Both follow from one reading of the document, so that no fork expires before it is recognised.
    async fn review(
        &self,
        agent: &AgentContext,
        store: &StoreId,
    ) -> Result<BTreeSet<String>, AgentError> {
        let members = agent.handle().ask(Command::Members).await?;
        let apps = agent.handle().ask(Command::AppsWithRemoved).await?;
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
        let stranded = record.volumes.iter().filter(|(_, owner)| !reachable.contains(owner));
        needed.extend(stranded.map(|(key, _)| data_name(&store.app, key)));

        if record.standbys.get(&store.owner).is_some_and(|standbys| standbys.contains(&agent.me()))
            && let Some(group) = volume_group(&store.app, record, store.owner)
        {
            needed.extend(group.volumes.into_iter().map(|volume| volume.name));
        }

        // A volume may not fit on its present standby. The other members are asked only once that matters.
        let snapshots = self.catalog(store).await?.snapshots;
        let own = StoreReport { id: store.clone(), holder: agent.me(), snapshots, notice: None };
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
    async fn keep_up(&self, agent: &AgentContext, store: &StoreId) -> Result<(), AgentError> {
        let needed = self.review(agent, store).await?;
        let Some(_alone) = self.exclusive(store).await else { return Ok(()) };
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
            return blocking(move || {
                fs::rename(place, &old).and_then(|()| fs::remove_dir_all(old))
            })
            .await;
        }
        if since_check > CHECK_INTERVAL
            || (catalog.is_check_wanted && since_check > CHECK_INTERVAL_MIN)
        {
            return self.check(agent, store).await;
        }
        // Without a snapshot, a prune would delete what an interrupted first upload continues from.
        let is_worth_it = catalog.expired >= EXPIRED_MIN
            || (catalog.expired > 0 && (since_prune > PRUNE_INTERVAL || is_short_of_room))
            || (is_short_of_room && since_prune > UPKEEP_INTERVAL);
        if !is_worth_it {
            return Ok(());
        }
        let (password, kept) = (self.password(store).await?, catalog.ids());
        let job = Job::Prune { password, folder, kept, has_room: !is_short_of_room };
        let pruned = job.run::<()>(&mut ()).await.map_err(|error| unavailable(&error));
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
                self.notice =
                    Some((now, "some data cannot be read, so a check follows".to_owned()));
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

/// Returns when an app was deployed or removed, or the history of a volume differs from that in `known`.
async fn histories_changed(agent: &AgentContext, known: &AppRecords) {
    let is_known = |apps: &AppRecords| {
        let known = known.iter().map(|(name, app)| (name, &app.data));
        apps.iter().map(|(name, app)| (name, &app.data)).eq(known)
    };
    let mut records = agent.apps().records.subscribe();
    drop(records.wait_for(|apps| !apps.as_deref().is_none_or(is_known)).await);
}

/// Keeps up all stores, as long as the agent runs.
pub(super) async fn run(agent: &AgentContext) {
    let stores = &agent.copies().stores;
    // Without the document, no snapshot would seem to be needed.
    drop(agent.apps().records.subscribe().wait_for(Option::is_some).await);
    loop {
        let known = records(agent);
        stores.publish(agent).await;
        for store in stores.ids().unwrap_or_default() {
            // A record that this version cannot read may need any snapshot.
            if records(agent).get(&store.app).is_some_and(|it| it.current_specs().next().is_none())
            {
                continue;
            }
            if let Err(error) = stores.keep_up(agent, &store).await {
                tracing::warn!(%store, %error, "a store of snapshots cannot be kept up");
                let notice = Some((wall_clock(), error.to_string()));
                // The report tells if the catalog is at fault.
                let _ = stores.change(&store, |it| Ok(replace(&mut it.notice, notice))).await;
            }
        }
        stores.publish(agent).await;
        super::holdings::record(agent).await;
        tokio::select! {
            _ = timeout(UPKEEP_INTERVAL, stores.changed.notified()) => {}
            () = histories_changed(agent, &known) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
