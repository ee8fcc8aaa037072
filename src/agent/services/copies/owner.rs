//! Takes the snapshots of this member's volumes: on their schedule, on request, and as a fork when another
//! member has taken a volume over.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::PathBuf;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use raptor_api::snapshots::{SessionOutcome, TakeSnapshot};
use raptor_api::{AgentError, VolumeDriver};
use raptor_model::snapshot::{
    LeftOut, OwnerReport, Snapshot, SnapshotKind, StoreId, UNASKED_SIZE_MAX,
};
use raptor_model::time::backoff;
use raptor_model::{AppRecord, EventKind, NodeId};
use raptor_planner::services::copies::{
    LostVolume, VolumeGroup, epoch, lost_volumes, policy, volume_group,
};
use raptor_planner::services::volumes::{AppVolume, restore_marker};
use raptor_snapshots::{Consistency, SnapshotRequest, SourceVolume, TakenSnapshot};
use raptor_sys::clock::wall_clock;
use raptor_sys::files::{create_folder, file_id, write_atomic};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout_at};

use crate::AgentContext;
use crate::handle::Command;
use crate::services::copies::copier::Job;
use crate::services::copies::guard::check_unwritten;
use crate::services::copies::omissions::Omissions;
use crate::services::copies::restore::{clean_up, tasks_with};
use crate::services::copies::session::{Session, resume_writers};
use crate::services::copies::{blocking, records, unavailable};
use crate::services::volumes::{Content, OwnVolumes};

/// The first snapshot after a deploy, a restore or the agent's start waits so long, for the tasks to settle.
const FIRST_DELAY: Duration = Duration::from_secs(3);

/// The pause after a first failure. It doubles up to the interval.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// A single failure is usually a task that has restarted.
const FAILURES_TOLD: u32 = 2;

/// What one snapshot is made of.
pub(super) struct SnapshotPlan<'a> {
    pub(super) app: &'a str,
    pub(super) record: &'a AppRecord,
    pub(super) volumes: &'a [AppVolume],
    pub(super) kind: SnapshotKind,
    pub(super) name: &'a str,
    pub(super) pause_max: Duration,
    /// A fork of which all volumes have one of these contents is dropped.
    pub(super) known_contents: &'a BTreeSet<String>,
    /// When the tasks stopped, if they have. The snapshot has the data of that moment.
    pub(super) stopped_at: Option<Instant>,
}

#[derive(Default)]
pub(super) struct Round {
    pub(super) left_out: BTreeMap<String, LeftOut>,
    pub(super) is_added: bool,
    /// How long ago the volumes were as the store has them; none if it got nothing.
    pub(super) age: Option<Duration>,
    pause_ms: u64,
    sent_bytes_per_day: Option<u64>,
}

impl<'a> SnapshotPlan<'a> {
    /// A scheduled one, which may not pause.
    pub(super) fn new(app: &'a str, record: &'a AppRecord, volumes: &'a [AppVolume]) -> Self {
        static NONE: BTreeSet<String> = BTreeSet::new();
        Self {
            app,
            record,
            volumes,
            kind: SnapshotKind::Scheduled,
            name: "",
            pause_max: Duration::ZERO,
            known_contents: &NONE,
            stopped_at: None,
        }
    }

    /// The volumes that can be copied, and why the others cannot.
    pub(super) async fn sources(
        &self,
        agent: &AgentContext,
    ) -> Result<(Vec<SourceVolume>, BTreeMap<String, LeftOut>), AgentError> {
        let own = OwnVolumes::of(agent).await?;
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
                Some(folder) if is_unreadable(&folder) && volume.is_container => {
                    LeftOut::Unreadable
                }
                Some(folder) => {
                    let is_asked = !is_live || policy(self.record, volume).copies.is_some();
                    let size_max = (!is_asked).then_some(UNASKED_SIZE_MAX);
                    sources.push(SourceVolume { name: name.clone(), folder, size_max });
                    continue;
                }
            };
            left_out.insert(name.clone(), why);
        }
        Ok((sources, left_out))
    }

    /// Takes the snapshot into the store on `holder`. Needs the app's lock.
    pub(super) async fn take(
        &self,
        agent: &AgentContext,
        holder: NodeId,
    ) -> Result<Round, AgentError> {
        let (sources, mut left_out) = self.sources(agent).await?;
        if sources.is_empty() {
            return Ok(Round { left_out, ..Round::default() });
        }
        if !self.kind.is_of_live_data() {
            check_unwritten(agent, &sources).await?;
        }
        let store = StoreId { app: self.app.to_owned(), owner: agent.me() };
        let mut session = Session::open(agent, (holder, &store), true).await?;
        let latest = session.store.latest.clone();
        let is_same = |it: &&Snapshot| {
            self.kind == SnapshotKind::Scheduled && self.describe((*it).clone()) == **it
        };
        let request = SnapshotRequest {
            sources: sources.clone(),
            consistency: self.stopped_at.map_or(Consistency::Pause, |_| Consistency::Stopped),
            scratch: agent.copies().scratch(self.app),
            parent: latest.as_ref().map(|snapshot| snapshot.id.clone()),
            unless_listing: latest.as_ref().filter(is_same).and_then(|it| it.listing.clone()),
            space: session.store.space,
            may_leave_out: self.kind.is_of_live_data() && self.stopped_at.is_none(),
            host: agent.handle().ask(Command::Status).await?.name.to_string(),
            tag: if self.name.is_empty() { "scheduled" } else { self.name }.to_owned(),
        };
        let (password, count) = (session.store.password.clone(), sources.len());
        (session.sources, session.closes_gate) =
            (sources, self.kind != SnapshotKind::BeforeRestore);
        let TakenSnapshot { snapshot, age, left_out: omitted } =
            session.run(Job::Take { password, request, pause_max: self.pause_max }).await?;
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
                let new = Snapshot { kind: self.kind, name: self.name.to_owned(), ..new };
                SessionOutcome::Added { snapshot: Box::new(self.describe(new)), age }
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
    fn describe(&self, mut snapshot: Snapshot) -> Snapshot {
        snapshot.computer = computer();
        snapshot.app_created_at = self.record.created_at.unwrap_or_default();
        for volume in self.volumes {
            if let Some(taken) = snapshot.volumes.get_mut(&volume.name) {
                (taken.epoch, taken.is_container) =
                    (epoch(self.record, volume), volume.is_container);
            }
        }
        snapshot
    }

    /// Tries each of `holders` and then this member, and returns the one that has the snapshot.
    pub(super) async fn take_anywhere(
        &self,
        agent: &AgentContext,
        holders: impl IntoIterator<Item = NodeId>,
    ) -> Result<(NodeId, Round), AgentError> {
        for holder in holders.into_iter().collect::<Vec<_>>() {
            match self.take(agent, holder).await {
                Ok(round) => return Ok((holder, round)),
                Err(error) => tracing::warn!(app = self.app, %error, "a snapshot has failed"),
            }
        }
        Ok((agent.me(), self.take(agent, agent.me()).await?))
    }
}

/// See [`Snapshot::computer`].
pub(super) fn computer() -> Option<String> {
    file_id("/".as_ref())
}

fn is_unreadable(folder: &std::path::Path) -> bool {
    !rustix::process::geteuid().is_root() && File::open(folder).is_err()
}

pub(super) fn standbys(agent: &AgentContext, record: &AppRecord) -> Vec<NodeId> {
    record.standbys.get(&agent.me()).into_iter().flatten().copied().collect()
}

/// The file that says that a lost volume has no writes left to save.
fn checked_note(
    agent: &AgentContext,
    (app, record): (&str, &AppRecord),
    lost: &LostVolume,
) -> PathBuf {
    let (name, created) = (&lost.volume.name, record.created_at.unwrap_or_default().as_millis());
    agent.copies().scratch(app).join(format!("lost.{name}.{created}.{}", lost.epoch))
}

/// The volumes that this member has lost, and that may have a fork.
pub(super) fn unchecked_volumes(
    agent: &AgentContext,
    app: &str,
    record: &AppRecord,
) -> Vec<LostVolume> {
    let mut lost = lost_volumes(app, record, agent.me());
    lost.retain(|lost| !checked_note(agent, (app, record), lost).exists());
    lost
}

pub(super) fn note_checked(
    agent: &AgentContext,
    (app, record): (&str, &AppRecord),
    lost: &[LostVolume],
) -> Result<(), AgentError> {
    let write = |lost| write_atomic(&checked_note(agent, (app, record), lost), b"");
    let written =
        create_folder(&agent.copies().scratch(app)).and_then(|()| lost.iter().try_for_each(write));
    written.map_err(|error| unavailable(&error))
}

/// Takes a snapshot that a person or a deploy asks for, on each standby.
pub(crate) async fn take_now(
    agent: &AgentContext,
    TakeSnapshot { app, kind, name, .. }: &TakeSnapshot,
) -> Result<Vec<NodeId>, AgentError> {
    let _alone = agent.copies().work.lock(app).await;
    let apps = records(agent);
    let found =
        apps.get(app).and_then(|record| Some((record, volume_group(app, record, agent.me())?)));
    let (record, group) = found.filter(|_| kind.is_of_live_data()).ok_or_else(|| {
        AgentError::Conflict(format!("this member has no volume of {app} that is copied"))
    })?;
    let (kind, pause_max) = (*kind, group.pause_max());
    let plan =
        SnapshotPlan { kind, name, pause_max, ..SnapshotPlan::new(app, record, &group.volumes) };
    let mut rounds = BTreeMap::new();
    // A second try costs less than a snapshot that lies only beside its data.
    for standby in standbys(agent, record).repeat(2) {
        if let Entry::Vacant(place) = rounds.entry(standby) {
            match plan.take(agent, standby).await {
                Ok(round) => drop(place.insert(round)),
                Err(error) => tracing::warn!(app, %error, "a snapshot has failed"),
            }
        }
    }
    if rounds.is_empty() {
        rounds.insert(agent.me(), plan.take(agent, agent.me()).await?);
    }
    if rounds.values().all(|round| round.age.is_none()) {
        let why = format!("no volume of {app} can be copied; `raptor status` says why");
        return Err(AgentError::Conflict(why));
    }
    Ok(rounds.into_keys().collect())
}

/// Keeps a [`Schedule`] for each app that has or has had data here, as long as the agent runs.
pub(super) async fn run(agent: &AgentContext) {
    let folder = agent.copies().scratch("");
    let known = || -> Vec<String> {
        let entries = fs::read_dir(&folder).into_iter().flatten().flatten();
        entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
    };
    join_all(known().iter().map(|app| resume_writers(agent, app))).await;
    let (mut changes, mut futures) = (agent.apps().records.subscribe(), JoinSet::new());
    let mut schedules = BTreeMap::<String, AbortHandle>::new();
    drop(changes.wait_for(Option::is_some).await);
    for app in known() {
        futures.spawn(clean_up(agent.clone(), app).boxed());
    }
    loop {
        let (apps, me) = (records(agent), agent.me());
        let is_concerned = |app: &String| {
            apps.get(app).is_some_and(|record| {
                record.volumes.values().any(|node| *node == me)
                    || !lost_volumes(app, record, me).is_empty()
            })
        };
        while futures.try_join_next().is_some() {}
        for (app, schedule) in schedules.extract_if(.., |app, _| !is_concerned(app)) {
            schedule.abort();
            agent.apps().copies.send_modify(|report| drop(report.owned.remove(&app)));
        }
        for app in apps.keys().filter(|app| is_concerned(app)) {
            let start = || futures.spawn(Schedule::new(agent, app).run().boxed());
            schedules.entry(app.clone()).or_insert_with(start);
        }
        for app in known().into_iter().filter(|app| !apps.contains_key(app)) {
            let scratch = agent.copies().scratch(&app);
            resume_writers(agent, &app).await;
            // What stays is removed the next time.
            let _ = blocking(move || fs::remove_dir_all(scratch)).await;
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// The epoch of each volume, the interval, and whether the app has been ready.
type Basis = (Vec<(String, u64)>, Duration, bool);

struct Schedule {
    agent: AgentContext,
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
    fn new(agent: &AgentContext, app: &str) -> Self {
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
        let (mut changes, mut restored) =
            (agent.apps().records.subscribe(), agent.copies().restored.subscribe());
        loop {
            changes.mark_unchanged();
            let record = records(&agent).get(&self.app).cloned().unwrap_or_default();
            let group = volume_group(&self.app, &record, agent.me());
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
                let is_standby = |apps: &Option<std::sync::Arc<raptor_model::AppRecords>>| {
                    let record = apps.as_ref().and_then(|apps| apps.get(&app));
                    record.is_some_and(|it| standbys(&agent, it).contains(&standby))
                };
                tokio::select! {
                    () = self.copy(&record, &group, standby) => {}
                    () = is_restored => self.basis = None,
                    () = async { drop(changes.wait_for(|apps| !is_standby(apps)).await) } => {}
                }
                continue;
            }
            let wake =
                next.map(|it| it.0).into_iter().chain(has_fork.then_some(self.fork_due.0)).min();
            let news = async {
                tokio::select! {
                    _ = changes.changed() => {}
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
        let basis = Some((epochs, group.interval(), record.last_good.is_some()));
        if self.basis != basis {
            (self.basis, self.due) = (basis, BTreeMap::new());
        }
        // A database that is half set up would not start from its copy.
        let delay = if record.last_good.is_some() { FIRST_DELAY } else { group.interval() };
        for standby in standbys {
            self.report.since.entry(standby).or_insert_with(wall_clock);
            self.due.entry(standby).or_insert_with(|| (Instant::now() + delay, 0));
        }
    }

    fn publish(&self) {
        self.agent.apps().copies.send_if_modified(|all| {
            all.owned.insert(self.app.clone(), self.report.clone()).as_ref() != Some(&self.report)
        });
    }

    async fn copy(&mut self, record: &AppRecord, group: &VolumeGroup, standby: NodeId) {
        let copies = self.agent.copies();
        let _turn = (copies.copiers.acquire().await, copies.work.lock(&self.app).await);
        let plan = SnapshotPlan {
            pause_max: group.pause_max(),
            ..SnapshotPlan::new(&self.app, record, &group.volumes)
        };
        let (started, interval) = (Instant::now(), group.interval());
        let due = match plan.take(&self.agent, standby).await {
            Ok(round) => {
                let report = &mut self.report;
                report.errors.remove(&standby);
                report.copied_at.extend(round.age.map(|age| (standby, wall_clock().before(age))));
                (report.pause_ms, report.sent_bytes_per_day) =
                    (round.pause_ms, round.sent_bytes_per_day);
                self.omissions.record(report, standby, round.left_out, wall_clock());
                // `status` should soon tell that a volume is there again.
                let is_awaited =
                    |why: &LeftOut| matches!(why, LeftOut::NotCreated | LeftOut::Missing);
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
        let lost = unchecked_volumes(&self.agent, &self.app, record);
        if lost.is_empty() {
            self.report.fork_error = None;
        }
        if lost.is_empty() || Instant::now() < self.fork_due.0 {
            return !lost.is_empty();
        }
        let saved = async {
            self.save_fork(record, &lost).await?;
            note_checked(&self.agent, (&self.app, record), &lost)
        };
        let (error, failures) = (saved.await.err(), self.fork_due.1);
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

    /// The volumes stay as they are, so a fork has two copies.
    async fn save_fork(&self, record: &AppRecord, lost: &[LostVolume]) -> Result<(), AgentError> {
        let (agent, app) = (&self.agent, self.app.as_str());
        let me = agent.handle().ask(Command::Status).await?.name;
        let known_contents = &lost.iter().flat_map(|it| it.known_contents.clone()).collect();
        let volumes: &Vec<AppVolume> = &lost.iter().map(|lost| lost.volume.clone()).collect();
        let (name, kind) = (&format!("fork-{me}-{}", wall_clock().compact()), SnapshotKind::Fork);
        let plan =
            SnapshotPlan { kind, name, known_contents, ..SnapshotPlan::new(app, record, volumes) };
        // The coordinator stops their tasks, which may write until they are gone, or even start.
        let (sources, deadline) =
            (plan.sources(agent).await?.0, Instant::now() + 6 * RETRY_INTERVAL);
        while Instant::now() < deadline
            && (!tasks_with(agent, volumes).is_empty()
                || check_unwritten(agent, &sources).await.is_err())
        {
            sleep(RETRY_INTERVAL / 10).await;
        }
        let _alone = agent.copies().work.lock(app).await;
        // A move has had the lock, and has handed all over.
        if unchecked_volumes(agent, app, record).is_empty() {
            return Ok(());
        }
        // The new owner usually has most of the data in its store.
        let owners: BTreeSet<NodeId> = volumes.iter().filter_map(|volume| volume.node).collect();
        if plan.take_anywhere(agent, owners).await?.1.is_added {
            let text = format!("kept the newer writes of {app} on {me} as {name}");
            agent.journal().record(EventKind::Volume, app, text, None);
        }
        Ok(())
    }
}
