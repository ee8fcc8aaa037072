//! Takes the snapshots of this member's volumes: on their schedule, and on request.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use raptor_api::snapshots::{SessionOutcome, SnapshotReceipt, TakeSnapshot};
use raptor_api::{AgentError, VolumeDriver};
use raptor_model::snapshot::{
    DataName, LeftOut, OwnerReport, Snapshot, SnapshotKind, StoreId, UNASKED_SIZE_MAX,
};
use raptor_model::time::backoff;
use raptor_model::{AppRecord, AppRecords, NodeId, Timestamp};
use raptor_planner::services::copies::{
    VolumeGroup, epoch, holders_for_workers, policy, volume_group,
};
use raptor_planner::services::volumes::{AppVolume, restore_marker};
use raptor_snapshots::{
    Consistency, SnapshotRequest, SourceVolume, TakenSnapshot, is_short_of_room,
};
use raptor_sys::clock::wall_clock;
use raptor_sys::files::file_id;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, timeout_at};

use crate::cluster::controller_driver::{Controller, ReconcileResult, Requeue};
use crate::cluster::view::ClusterView;
use crate::host::copier::TakeJob;
use crate::tasks::project_folder::has_lost_path;
use crate::volumes::guard::check_unwritten;
use crate::volumes::local::{Content, OwnVolumes};
use crate::volumes::omissions::Omissions;
use crate::volumes::restore::clean_up;
use crate::volumes::session::{Session, resume_writers};
use crate::volumes::{VolumeContext, blocking, forks};

/// The first snapshot after a deploy, a restore or the agent's start waits so long, for the tasks to settle.
const FIRST_DELAY: Duration = Duration::from_secs(3);

/// The pause after a first failure. It doubles up to the interval.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// A single failure is usually a task that has restarted.
const FAILURES_TOLD: u32 = 2;

/// What one snapshot is made of.
pub(crate) struct SnapshotPlan<'a> {
    pub(crate) app: &'a str,
    pub(crate) record: &'a AppRecord,
    pub(crate) volumes: &'a [AppVolume],
    pub(crate) kind: SnapshotKind,
    pub(crate) name: &'a str,
    pub(crate) pause_max: Duration,
    /// A fork of which all volumes have one of these contents is dropped.
    pub(crate) known_contents: &'a BTreeSet<String>,
    /// When the tasks stopped, if they have. The snapshot has the data of that moment.
    pub(crate) stopped_at: Option<Instant>,
    /// See [`TakeSnapshot::required`].
    pub(crate) required: Option<&'a str>,
    /// See [`Snapshot::requested_at`].
    pub(crate) requested_at: Timestamp,
}

#[derive(Default)]
pub(crate) struct Round {
    pub(crate) left_out: BTreeMap<String, LeftOut>,
    pub(crate) is_added: bool,
    /// How long ago the volumes were as the store has them; none if it got nothing.
    pub(crate) age: Option<Duration>,
    pause_ms: u64,
    sent_bytes_per_day: Option<u64>,
}

impl Round {
    /// Like [`Self::age`], but `None` if the store lacks some of the data.
    fn age_of_whole_copy(&self) -> Option<Duration> {
        let is_whole = self.left_out.values().all(|why| *why == LeftOut::NotCreated);
        if is_whole { self.age } else { None }
    }
}

impl<'a> SnapshotPlan<'a> {
    /// A scheduled one, which may not pause.
    pub(crate) fn new(app: &'a str, record: &'a AppRecord, volumes: &'a [AppVolume]) -> Self {
        static NONE: BTreeSet<String> = BTreeSet::new();
        Self {
            app,
            record,
            volumes,
            kind: SnapshotKind::Scheduled,
            name: "",
            requested_at: wall_clock(),
            pause_max: Duration::ZERO,
            known_contents: &NONE,
            stopped_at: None,
            required: None,
        }
    }

    /// The size in bytes above which a volume is left out. There is no limit if somebody has asked for the copy.
    fn size_max(&self, volume: &AppVolume) -> Option<u64> {
        let is_asked = !self.kind.is_of_live_data()
            || self.required == Some(volume.name.as_str())
            || policy(self.record, volume).copies.is_some();
        (!is_asked).then_some(UNASKED_SIZE_MAX)
    }

    /// The volumes that can be copied, and why the others cannot.
    pub(crate) async fn sources(
        &self,
        agent: &VolumeContext,
    ) -> Result<(Vec<SourceVolume>, BTreeMap<String, LeftOut>), AgentError> {
        let own = OwnVolumes::of(agent);
        let (mut sources, mut left_out) = (Vec::new(), BTreeMap::new());
        for volume in self.volumes {
            let (driver, name) = (VolumeDriver::of(volume), &volume.name);
            let (folder, identity) = match own.find(driver, name).await? {
                Some(Content::Folder(folder, identity)) => (Some(folder), Some(identity)),
                _ => (None, None),
            };
            let (key, is_live) = (own.guard.key(driver, name), self.kind.is_of_live_data());
            let is_lost = is_live
                && (own.guard.is_lost(&key, (self.app, self.record), identity.as_deref()).await
                    || own.find(driver, &restore_marker(name)).await?.is_some());
            let why = match folder {
                _ if is_lost => LeftOut::Missing,
                None => LeftOut::NotCreated,
                Some(folder) if is_live && has_lost_path(folder.clone(), Some(volume)).await => {
                    LeftOut::PathMissing
                }
                Some(folder) if is_unreadable(&folder) && volume.is_container => {
                    LeftOut::Unreadable
                }
                Some(folder) => {
                    let size_max = self.size_max(volume);
                    sources.push(SourceVolume { name: name.clone(), folder, size_max });
                    continue;
                }
            };
            left_out.insert(name.clone(), why);
        }
        if let Some(name) = self.required
            && sources.iter().all(|source| source.name != name)
        {
            let why = left_out.get(name).unwrap_or(&LeftOut::Missing);
            return Err(AgentError::Conflict(format!("cannot take a snapshot of {name}: {why}")));
        }
        Ok((sources, left_out))
    }

    fn check_required(&self, left_out: &BTreeMap<String, LeftOut>) -> Result<(), AgentError> {
        if let Some(name) = self.required
            && let Some(why) = left_out.get(name)
        {
            let why = why.with_remedy();
            return Err(AgentError::Conflict(format!("cannot take a snapshot of {name}: {why}")));
        }
        Ok(())
    }

    /// Fails if a written path has vanished since [`Self::sources`], because the new snapshot may lack it.
    async fn check_paths_remain(&self, sources: &[SourceVolume]) -> Result<(), AgentError> {
        for SourceVolume { name, folder, .. } in sources {
            let volume = self.volumes.iter().find(|volume| volume.name == *name);
            if self.kind.is_of_live_data() && has_lost_path(folder.clone(), volume).await {
                let why = LeftOut::PathMissing;
                return Err(AgentError::Conflict(format!(
                    "cannot take a snapshot of {name}: {why}"
                )));
            }
        }
        Ok(())
    }

    /// A pause needs space for a shadow. Volumes without writers need no pause, so an operator or a restore
    /// can save a volume that has filled its disk.
    async fn consistency(&self, agent: &VolumeContext, sources: &[SourceVolume]) -> Consistency {
        if self.stopped_at.is_some() || self.kind == SnapshotKind::BeforeRestore {
            return Consistency::Stopped;
        }

        // A task that starts meanwhile fails such a snapshot, so a pause is better while there is space.
        if self.required.is_some()
            && is_short_of_room(&agent.copies.scratch(self.app))
            && check_unwritten(agent, sources).await.is_ok()
        {
            return Consistency::Stopped;
        }
        Consistency::Pause
    }

    /// Takes the snapshot into the store on `holder`. Needs the app's lock.
    pub(crate) async fn take(
        &self,
        agent: &VolumeContext,
        holder: NodeId,
    ) -> Result<Round, AgentError> {
        let (sources, mut left_out) = self.sources(agent).await?;
        if sources.is_empty() {
            return Ok(Round { left_out, ..Round::default() });
        }
        if !self.kind.is_of_live_data() {
            check_unwritten(agent, &sources).await?;
        }
        let store = StoreId { app: self.app.to_owned(), owner: agent.cluster.me() };
        let mut session = Session::open(agent, (holder, &store), true).await?;
        let consistency = self.consistency(agent, &sources).await;
        let latest = session.store.latest.clone();
        let is_same = |it: &&Snapshot| {
            self.kind == SnapshotKind::Scheduled && self.describe(agent, (*it).clone()) == **it
        };

        // A fork reads every file. It often follows a power cut, which can lose the timestamps of the last writes.
        let parent = if self.kind == SnapshotKind::Fork { None } else { latest.as_ref() };
        let may_leave_out_slowest = agent
            .tasks
            .copies
            .borrow()
            .owned
            .get(self.app)
            .is_some_and(|report| keeps_failing(report, holder));
        let request = SnapshotRequest {
            sources: sources.clone(),
            consistency,
            scratch: agent.copies.scratch(self.app),
            parent: parent.map(|snapshot| snapshot.id.clone()),
            unless_listing: latest.as_ref().filter(is_same).and_then(|it| it.listing.clone()),
            space: session.store.space,
            may_leave_out: self.kind.is_of_live_data() && self.stopped_at.is_none(),
            may_leave_out_slowest,
            host: agent.cluster.own_name().to_string(),
            tag: if self.name.is_empty() { "scheduled" } else { self.name }.to_owned(),
        };
        let (password, count) = (session.store.password.clone(), sources.len());
        (session.sources, session.closes_gate) =
            (sources, self.kind != SnapshotKind::BeforeRestore);
        let TakenSnapshot { snapshot, age, left_out: omitted } =
            session.run(TakeJob { password, request, pause_max: self.pause_max }).await?;
        // Only closing the session adds the snapshot, so a failed command leaves none behind.
        self.check_required(&omitted)?;
        self.check_paths_remain(&session.sources).await?;

        let absent = omitted.values().filter(|why| !matches!(why, LeftOut::Incomplete { .. }));
        let has_volumes = absent.count() < count;
        // An error lets the caller try another member's store.
        if !has_volumes
            && self.kind != SnapshotKind::Scheduled
            && let Some((name, why)) = omitted.iter().find(|(_, why)| **why != LeftOut::TooLarge)
        {
            return Err(AgentError::Unavailable(format!(
                "cannot take a snapshot of {name}: {why}"
            )));
        }

        let age = self.stopped_at.map_or(age, |at| at.elapsed());
        let pause_ms = snapshot.as_ref().map_or(0, |snapshot| snapshot.pause_ms);
        let outcome = match (snapshot, latest) {
            (Some(new), _)
                if new.volumes.values().all(|it| self.known_contents.contains(&it.content)) =>
            {
                SessionOutcome::Nothing
            }
            (Some(new), _) => {
                let taken_at = wall_clock().before(age);
                let new = Snapshot { kind: self.kind, name: self.name.to_owned(), taken_at, ..new };
                SessionOutcome::Added { snapshot: Box::new(self.describe(agent, new)), age }
            }
            (None, Some(latest)) if has_volumes => SessionOutcome::Unchanged { id: latest.id, age },
            (None, _) => SessionOutcome::Nothing,
        };
        left_out.extend(omitted);
        let is_added = matches!(outcome, SessionOutcome::Added { .. });
        let age = (!matches!(outcome, SessionOutcome::Nothing)).then_some(age);
        let sent_bytes_per_day = session.close(outcome).await?;
        Ok(Round { left_out, is_added, age, pause_ms, sent_bytes_per_day })
    }

    /// Adds what the document says about the volumes.
    fn describe(&self, agent: &VolumeContext, mut snapshot: Snapshot) -> Snapshot {
        // The standby would remove a remote worker's host, and its snapshots would never seem unchanged.
        let may_share_host =
            agent.peers.table().worker(agent.cluster.me()).is_none_or(|worker| worker.is_local);
        snapshot.computer = if may_share_host { computer() } else { None };
        if self.kind == SnapshotKind::Manual {
            snapshot.requested_at = Some(self.requested_at);
        }
        for volume in self.volumes {
            if let Some(taken) = snapshot.volumes.get_mut(&volume.name) {
                (taken.epoch, taken.is_container) =
                    (epoch(self.record, volume), volume.is_container);
            }
        }
        snapshot
    }

    /// Tries each of `holders` and then this member, and returns the one that has the snapshot. A worker keeps
    /// no store, so it falls back to the app's other full members instead.
    pub(crate) async fn take_anywhere(
        &self,
        agent: &VolumeContext,
        holders: impl IntoIterator<Item = NodeId>,
    ) -> Result<(NodeId, Round), AgentError> {
        let is_full = |node: &NodeId| agent.peers.table().worker(*node).is_none();
        let mut holders: Vec<NodeId> = holders.into_iter().filter(is_full).collect();
        let mut fallback = agent.cluster.me();
        if !is_full(&fallback) {
            holders.extend(holders_for_workers(self.record).into_iter().filter(is_full));
            fallback = holders.pop().unwrap_or(fallback);
        }

        for holder in holders {
            match self.take(agent, holder).await {
                Ok(round) => return Ok((holder, round)),
                Err(error) => tracing::warn!(app = self.app, %error, "a snapshot has failed"),
            }
        }
        Ok((fallback, self.take(agent, fallback).await?))
    }
}

/// Whether snapshots for `holder` have failed repeatedly, for any cause, or a volume is already left out as too
/// slow. A single slow pause must not separate volumes that belong together, such as a database and its log.
fn keeps_failing(report: &OwnerReport, holder: NodeId) -> bool {
    let is_too_slow = |why: &LeftOut| matches!(why, LeftOut::PauseTooShort { .. });
    report.errors.contains_key(&holder) || report.left_out.values().any(is_too_slow)
}

/// See [`Snapshot::computer`].
pub(super) fn computer() -> Option<String> {
    file_id("/".as_ref())
}

fn is_unreadable(folder: &std::path::Path) -> bool {
    !rustix::process::geteuid().is_root() && File::open(folder).is_err()
}

pub(super) fn standbys(agent: &VolumeContext, record: &AppRecord) -> Vec<NodeId> {
    record.ownership.standbys.get(&agent.cluster.me()).into_iter().flatten().copied().collect()
}

/// Takes a snapshot that a person or a deploy asks for, on each standby or on the requested holder.
pub(crate) async fn take_now(
    agent: &VolumeContext,
    TakeSnapshot { app, kind, name, required, holder, .. }: &TakeSnapshot,
) -> Result<SnapshotReceipt, AgentError> {
    let _alone = agent.copies.work.lock(app).await;
    let apps = agent.cluster.apps();
    let found = apps
        .get(app)
        .and_then(|record| Some((record, volume_group(app, record, agent.cluster.me())?)));
    let (record, group) = found.filter(|_| kind.is_of_live_data()).ok_or_else(|| {
        AgentError::Conflict(format!("this member has no volume of {app} that is copied"))
    })?;
    let (kind, pause_max) = (*kind, group.pause_max());
    let plan = SnapshotPlan {
        kind,
        name,
        pause_max,
        required: required.as_deref(),
        ..SnapshotPlan::new(app, record, &group.volumes)
    };
    let mut rounds = BTreeMap::new();
    // A second try costs less than a snapshot that lies only beside its data.
    let attempts = match holder {
        Some(holder) => vec![*holder],
        None => standbys(agent, record).repeat(2),
    };
    for standby in attempts {
        if let Entry::Vacant(place) = rounds.entry(standby) {
            match plan.take(agent, standby).await {
                Ok(round) => drop(place.insert(round)),
                Err(error) => tracing::warn!(app, %error, "a snapshot has failed"),
            }
        }
    }
    if rounds.is_empty() {
        let fallback = holder.unwrap_or(agent.cluster.me());
        rounds.insert(fallback, plan.take(agent, fallback).await?);
    }

    let mut receipt = SnapshotReceipt::default();
    for (holder, round) in rounds {
        if round.age.is_some() {
            receipt.holders.push(holder);
        }
        for (volume, reason) in round.left_out {
            let volume = DataName::try_from(volume)
                .map_err(|error| AgentError::Invalid(error.to_string()))?;
            receipt.left_out.insert(volume, reason);
        }
    }
    if receipt.holders.is_empty() {
        let why = format!("no volume of {app} can be copied; `raptor status` says why");
        return Err(AgentError::Conflict(why));
    }
    Ok(receipt)
}

/// Cleans up after the previous agent, and then takes snapshots for as long as the agent runs.
pub(super) async fn run(agent: &VolumeContext) {
    join_all(apps_with_scratch(agent).iter().map(|app| resume_writers(agent, app))).await;
    agent.cluster.view().wait_for(|view| view.has_document).await;

    let cleanups =
        apps_with_scratch(agent).into_iter().map(|app| clean_up(agent.clone(), app).boxed());
    let scheduler = SnapshotScheduler {
        agent: agent.clone(),
        schedules: BTreeMap::new(),
        tasks: cleanups.collect(),
    };
    agent.driver.run(scheduler).await;
}

/// Returns the apps that have a scratch directory on this member.
fn apps_with_scratch(agent: &VolumeContext) -> Vec<String> {
    let entries = fs::read_dir(agent.copies.scratch("")).into_iter().flatten().flatten();
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

/// Runs a [`Schedule`] for each app that has or has had data here.
struct SnapshotScheduler {
    agent: VolumeContext,
    /// The task of each app's schedule.
    schedules: BTreeMap<String, AbortHandle>,
    tasks: JoinSet<()>,
}

impl Controller for SnapshotScheduler {
    const NAME: &'static str = "snapshots";
    type Input = Arc<AppRecords>;

    fn input(view: &ClusterView) -> Self::Input {
        Arc::clone(&view.document.apps)
    }

    async fn reconcile(&mut self, apps: &Self::Input) -> ReconcileResult {
        let agent = &self.agent;
        let me = agent.cluster.me();
        let is_concerned = |app: &String| {
            apps.get(app).is_some_and(|record| {
                record.ownership.volumes.values().any(|node| *node == me)
                    || !forks::own_leftovers(app, record, me).is_empty()
            })
        };
        while self.tasks.try_join_next().is_some() {}
        for (app, schedule) in self.schedules.extract_if(.., |app, _| !is_concerned(app)) {
            schedule.abort();
            agent.tasks.copies.send_modify(|report| drop(report.owned.remove(&app)));
        }
        for app in apps.keys().filter(|app| is_concerned(app)) {
            let start = || self.tasks.spawn(Schedule::new(agent, app).run().boxed());
            self.schedules.entry(app.clone()).or_insert_with(start);
        }

        for app in apps_with_scratch(agent).into_iter().filter(|app| !apps.contains_key(app)) {
            let scratch = agent.copies.scratch(&app);
            resume_writers(agent, &app).await;
            // What stays is removed the next time.
            let _ = blocking(move || fs::remove_dir_all(scratch)).await;
        }
        Ok(Requeue::OnChange)
    }
}

/// The epoch of each volume, the interval, and whether the app has been ready.
type Basis = (Vec<(String, u64)>, Duration, bool);

struct Schedule {
    agent: VolumeContext,
    app: String,
    report: OwnerReport,
    omissions: Omissions,
    /// By standby, when its next snapshot is due, and how many in a row have failed.
    due: BTreeMap<NodeId, (Instant, u32)>,
    /// When one of these changes, a snapshot is due soon.
    basis: Option<Basis>,
    /// The same as in `due`, while a fork cannot be saved.
    fork_due: (Instant, u32),
}

impl Schedule {
    fn new(agent: &VolumeContext, app: &str) -> Self {
        Self {
            agent: agent.clone(),
            app: app.to_owned(),
            report: OwnerReport::default(),
            omissions: Omissions::default(),
            due: BTreeMap::new(),
            basis: None,
            fork_due: (Instant::now(), 0),
        }
    }

    async fn run(mut self) {
        let agent = self.agent.clone();
        let view = agent.cluster.view();
        let mut restored = agent.copies.restored.subscribe();
        loop {
            let apps = view.apps();
            let record = apps.get(&self.app).cloned().unwrap_or_default();
            let group = volume_group(&self.app, &record, agent.cluster.me());
            self.plan(&record, group.as_ref());
            let has_fork = self.save_forks(&record).await;
            self.publish();
            let next = self.due.iter().map(|(node, (at, _))| (*at, *node)).min();
            let app = self.app.clone();
            let is_restored = async {
                while restored.changed().await.is_ok() && *restored.borrow_and_update() != app {}
            };
            if let Some((group, (_, standby))) = group.zip(next.filter(|it| it.0 <= Instant::now()))
            {
                let is_standby = |apps: &AppRecords| {
                    apps.get(&app).is_some_and(|record| standbys(&agent, record).contains(&standby))
                };
                tokio::select! {
                    () = self.copy(&record, &group, standby) => {}
                    () = is_restored => self.basis = None,
                    () = view.wait_for_apps(|apps| !is_standby(apps)) => {}
                }
                continue;
            }
            let wake =
                next.map(|it| it.0).into_iter().chain(has_fork.then_some(self.fork_due.0)).min();
            let news = async {
                tokio::select! {
                    () = view.apps_changed(&apps) => {}
                    () = is_restored => self.basis = None,
                }
            };
            let _ =
                timeout_at(wake.unwrap_or(Instant::now() + Duration::from_secs(3600)), news).await;
        }
    }

    fn plan(&mut self, record: &AppRecord, group: Option<&VolumeGroup>) {
        let standbys = group.map(|_| standbys(&self.agent, record)).unwrap_or_default();
        self.due.retain(|node, _| standbys.contains(node));
        self.report.errors.retain(|node, _| standbys.contains(node));
        self.report.copied_at.retain(|node, _| standbys.contains(node));
        self.report.since.retain(|node, _| standbys.contains(node));
        let Some(group) = group else { return };
        let epochs = group.volumes.iter().map(|it| (it.name.clone(), epoch(record, it))).collect();
        let basis = Some((epochs, group.interval(), record.observed.last_good.is_some()));
        if self.basis != basis {
            (self.basis, self.due) = (basis, BTreeMap::new());
        }
        // A database that is half set up would not start from its copy.
        let delay =
            if record.observed.last_good.is_some() { FIRST_DELAY } else { group.interval() };
        for standby in standbys {
            self.report.since.entry(standby).or_insert_with(wall_clock);
            self.due.entry(standby).or_insert_with(|| (Instant::now() + delay, 0));
        }
    }

    fn publish(&self) {
        self.agent.tasks.copies.send_if_modified(|all| {
            all.owned.insert(self.app.clone(), self.report.clone()).as_ref() != Some(&self.report)
        });
    }

    async fn copy(&mut self, record: &AppRecord, group: &VolumeGroup, standby: NodeId) {
        let copies = &self.agent.copies;
        let _turn = (copies.copiers.acquire().await, copies.work.lock(&self.app).await);
        let plan = SnapshotPlan {
            pause_max: group.pause_max(),
            ..SnapshotPlan::new(&self.app, record, &group.volumes)
        };

        // The snapshot of a recovered volume may take minutes. `status` must not advise another recovery meanwhile.
        if self.report.left_out.values().any(|why| *why == LeftOut::Missing)
            && let Ok((_, left_out)) = plan.sources(&self.agent).await
        {
            self.report
                .left_out
                .retain(|name, why| *why != LeftOut::Missing || left_out.contains_key(name));
            self.publish();
        }

        let (started, interval) = (Instant::now(), group.interval());
        let due = match plan.take(&self.agent, standby).await {
            Ok(round) => {
                let report = &mut self.report;
                report.errors.remove(&standby);
                if let Some(age) = round.age_of_whole_copy() {
                    report.copied_at.insert(standby, wall_clock().before(age));
                }
                (report.pause_ms, report.sent_bytes_per_day) =
                    (round.pause_ms, round.sent_bytes_per_day);
                self.omissions.record(report, standby, round.left_out, wall_clock());
                // `status` should soon tell that a volume is there again.
                let is_awaited = |why: &LeftOut| {
                    matches!(why, LeftOut::NotCreated | LeftOut::Missing | LeftOut::PathMissing)
                };
                let wait = if report.left_out.values().any(is_awaited) {
                    interval.min(6 * RETRY_INTERVAL)
                } else {
                    interval
                };
                // A slow link gets a rest between two uploads.
                ((started + wait).max(Instant::now() + wait / 10), 0)
            }
            Err(error) => {
                tracing::warn!(app = self.app, %error, "a snapshot has failed");
                if let Ok((_, left_out)) = plan.sources(&self.agent).await {
                    self.report.left_out.retain(|_, why| *why == LeftOut::TooLarge);
                    self.report.left_out.extend(left_out);
                }
                let failures = self.due.get(&standby).map_or(0, |due| due.1);
                if failures + 1 >= FAILURES_TOLD {
                    self.report.errors.insert(standby, error.to_string());
                }
                (Instant::now() + backoff(RETRY_INTERVAL, interval, failures), failures + 1)
            }
        };
        self.due.insert(standby, due);
    }

    /// Returns true if one is still to be saved.
    async fn save_forks(&mut self, record: &AppRecord) -> bool {
        let has_leftovers =
            !forks::own_leftovers(&self.app, record, self.agent.cluster.me()).is_empty();
        if !has_leftovers {
            self.report.fork_error = None;
        }
        if !has_leftovers || Instant::now() < self.fork_due.0 {
            return has_leftovers;
        }

        let checked = forks::check_leftovers(&self.agent, &self.app, record).await;
        let error = checked.map(|checks| self.report.fork_checks = checks).err();
        let failures = self.fork_due.1;
        self.fork_due = match &error {
            Some(_) => (
                Instant::now() + backoff(RETRY_INTERVAL, 60 * RETRY_INTERVAL, failures),
                failures + 1,
            ),
            None => (Instant::now(), 0),
        };
        self.report.fork_error = error.as_ref().map(ToString::to_string);
        error.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_that_an_operator_names_has_no_size_limit() {
        let volume = |name: &str| AppVolume {
            app: "shop".to_owned(),
            services: Vec::new(),
            key: String::new(),
            name: name.to_owned(),
            is_container: false,
            is_external: false,
            node: None,
            placed_by: BTreeSet::new(),
        };
        let record = AppRecord::default();
        let plan =
            SnapshotPlan { required: Some("media"), ..SnapshotPlan::new("shop", &record, &[]) };

        assert_eq!(plan.size_max(&volume("media")), None);
        assert_eq!(plan.size_max(&volume("other")), Some(UNASKED_SIZE_MAX));
    }

    #[test]
    fn snapshot_fails_only_without_the_volume_that_an_operator_names() {
        let record = AppRecord::default();
        let plan =
            SnapshotPlan { required: Some("media"), ..SnapshotPlan::new("shop", &record, &[]) };
        let why = LeftOut::DoesNotFit { needed_bytes: 2, free_bytes: 1 };

        assert!(plan.check_required(&[("other".to_owned(), why.clone())].into()).is_ok());
        assert!(plan.check_required(&[("media".to_owned(), why)].into()).is_err());
    }

    #[test]
    fn snapshot_that_lacks_data_does_not_reset_the_age_of_the_copy() {
        let mut round = Round { age: Some(Duration::ZERO), ..Round::default() };
        round.left_out.insert("unused".to_owned(), LeftOut::NotCreated);
        assert_eq!(round.age_of_whole_copy(), round.age);

        round.left_out.insert("media".to_owned(), LeftOut::TooLarge);
        assert_eq!(round.age_of_whole_copy(), None);
    }
}
