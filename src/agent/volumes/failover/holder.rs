//! Keeps the lease of each app whose data on this member fails over, and tells its expiry to the fence.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, io};

use futures_util::FutureExt as _;
use raptor_api::AgentError;
use raptor_api::snapshots::RequestLease;
use raptor_model::lease::{Lease, LeaseAction, LeaseReport, LeaseState, LeaseTerms};
use raptor_model::snapshot::StoreId;
use raptor_model::{AppRecord, AppRecords, Moment, NodeId, TaskPhase};
use raptor_planner::services::copies::{
    lease_terms, lost_volumes, may_fail_over, needs_lease, shared_volume, tenure,
};
use raptor_planner::services::lease::{HolderRecord, LeaseHolder};
use raptor_runtime::RuntimeKind;
use raptor_sys::clock::wall_clock;
use raptor_sys::lease_file::{self, uptime};
use raptor_sys::retry::retry_until;
use raptor_sys::sync::lock;
use rustix::process::geteuid;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use crate::cluster::controller_driver::{Controller, ReconcileResult, Requeue};
use crate::cluster::view::ClusterView;
use crate::scheduler::membership::{ClusterMember, Membership};
use crate::tasks::gate::lease_path;
use crate::tasks::known_task::KnownTask;
use crate::tasks::task_spec::in_memory_folder;
use crate::volumes::restore::tasks_with;
use crate::volumes::{VolumeContext, write_json};

/// How often to look whether a lease can begin, and whether the fence runs.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

const FENCE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The services of a move are down meanwhile.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long `service rm` has to store the removal. If the command is killed, failover resumes afterwards.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);

/// By app, what its [`Keeper`] shares with a move or a removal.
#[derive(Default)]
pub(crate) struct Holders(Mutex<BTreeMap<String, Arc<SharedHolder>>>);

struct SharedHolder {
    holder: tokio::sync::Mutex<LeaseHolder>,
    /// The number of [`Suspension`]s.
    suspensions: AtomicUsize,
    /// No lease begins before this time, because a command is about to remove the app.
    removal_deadline: Mutex<Option<Instant>>,
    changed: Notify,
}

impl SharedHolder {
    fn is_suspended(&self) -> bool {
        self.suspensions.load(Ordering::SeqCst) > 0
            || lock(&self.removal_deadline).is_some_and(|deadline| Instant::now() < deadline)
    }
}

/// While this exists, the app's lease is released and no other lease begins.
#[must_use]
pub(crate) struct Suspension(Arc<SharedHolder>);

impl Suspension {
    fn begin(shared: &Arc<SharedHolder>) -> Self {
        shared.suspensions.fetch_add(1, Ordering::SeqCst);
        shared.changed.notify_one();
        Self(Arc::clone(shared))
    }
}

impl Drop for Suspension {
    fn drop(&mut self) {
        self.0.suspensions.fetch_sub(1, Ordering::SeqCst);
    }
}

fn record_path(agent: &VolumeContext, app: &str) -> PathBuf {
    agent.copies.scratch(app).join("lease.json")
}

fn shared_holder(agent: &VolumeContext, app: &str) -> Arc<SharedHolder> {
    let load = || {
        let read =
            fs::read(record_path(agent, app)).and_then(|it| Ok(serde_json::from_slice(&it)?));
        let record = match read {
            Err(error) if error.kind() == io::ErrorKind::NotFound => HolderRecord::default(),
            // It may have had a lease. No grantor renews this one, so a person must decide.
            read => read.unwrap_or_else(|_| {
                let terms = agent
                    .cluster
                    .apps()
                    .get(app)
                    .and_then(|it| lease_terms((app, it), agent.cluster.me()));
                HolderRecord { serial: 0, terms }
            }),
        };
        let file =
            lease_file::open(&lease_path(&agent.home.services_folder(), agent.cluster.me(), app));
        let holder = LeaseHolder::new(record, file.as_ref().map(lease_file::expiry));
        Arc::new(SharedHolder {
            holder: holder.into(),
            suspensions: AtomicUsize::new(0),
            removal_deadline: Mutex::default(),
            changed: Notify::new(),
        })
    };
    let mut all = lock(&agent.copies.holders.0);
    // Forget the holders that neither a keeper nor a suspension uses.
    all.retain(|name, shared| name == app || Arc::strong_count(shared) > 1);
    Arc::clone(all.entry(app.to_owned()).or_insert_with(load))
}

/// Nothing of the app fails over from this member until the result is dropped. Otherwise grantors that have
/// not heard of a move could give the data to a third member.
pub(crate) async fn suspend(agent: &VolumeContext, app: &str) -> Result<Suspension, AgentError> {
    let shared = shared_holder(agent, app);
    let suspension = Suspension::begin(&shared);
    let is_released =
        || ready(shared.holder.try_lock().is_ok_and(|it| it.lease().is_none()).then_some(()));
    let why = "neither its standby nor its witness releases its lease";
    let released = retry_until(RELEASE_TIMEOUT, POLL_INTERVAL, is_released).await;
    released.ok_or_else(|| AgentError::Unavailable(why.to_owned()))?;
    Ok(suspension)
}

/// Like [`suspend`], but lasts until the app is removed, or for [`REMOVAL_TIMEOUT`].
///
/// # Errors
///
/// Fails if no grantor releases the lease.
pub(crate) async fn suspend_for_removal(
    agent: &VolumeContext,
    app: &str,
) -> Result<(), AgentError> {
    // The name becomes part of a path.
    if !agent.cluster.apps().contains_key(app) {
        return Ok(());
    }

    let _suspension = suspend(agent, app).await?;
    *lock(&shared_holder(agent, app).removal_deadline) = Some(Instant::now() + REMOVAL_TIMEOUT);
    Ok(())
}

/// Runs a [`Keeper`] for each app that fails over, or has done so.
pub(crate) struct LeaseKeepers {
    agent: VolumeContext,
    has_started: bool,
    /// The apps that have a task in `keepers`.
    running: BTreeSet<String>,
    keepers: JoinSet<String>,
}

impl LeaseKeepers {
    pub(crate) fn new(agent: &VolumeContext) -> Self {
        Self {
            agent: agent.clone(),
            has_started: false,
            running: BTreeSet::new(),
            keepers: JoinSet::new(),
        }
    }

    /// Returns the apps for which an earlier agent has left a lease on disk.
    fn inherited_leases(&self, apps: &AppRecords) -> BTreeSet<String> {
        let path = lease_path(&self.agent.home.services_folder(), self.agent.cluster.me(), "");
        let files = path.parent().into_iter().flat_map(fs::read_dir).flatten().flatten();
        let app_of = |file: fs::DirEntry| {
            Some(file.path().to_str()?.strip_prefix(path.to_str()?)?.to_owned())
        };

        let mut inherited: BTreeSet<String> = files.filter_map(app_of).collect();
        inherited.extend(apps.keys().filter(|app| record_path(&self.agent, app).exists()).cloned());
        inherited
    }
}

impl Controller for LeaseKeepers {
    const NAME: &'static str = "volume-leases";
    type Input = Arc<AppRecords>;

    fn input(view: &ClusterView) -> Self::Input {
        Arc::clone(&view.document.apps)
    }

    async fn reconcile(&mut self, apps: &Self::Input) -> ReconcileResult {
        let mut wanted =
            if self.has_started { BTreeSet::new() } else { self.inherited_leases(apps) };
        self.has_started = true;
        wanted.extend(apps.keys().filter(|app| may_fail_over(&apps[*app])).cloned());

        for app in wanted {
            if self.running.insert(app.clone()) {
                self.keepers.spawn(Keeper::new(&self.agent, app).run().boxed());
            }
        }
        Ok(Requeue::OnChange)
    }

    async fn next_event(&mut self) {
        match self.keepers.join_next().await {
            Some(Ok(app)) => drop(self.running.remove(&app)),
            _ => std::future::pending().await,
        }
    }
}

/// A grantor, the lease, when the request went out, and the answer if one came.
type Answer = (NodeId, Lease, Moment, Option<LeaseState>);

struct Keeper {
    agent: VolumeContext,
    app: String,
    path: PathBuf,
    shared: Arc<SharedHolder>,
    /// What the disk has, if it is known.
    stored: Option<HolderRecord>,
    store_error: Option<String>,
    last_request: Option<(Lease, LeaseAction)>,
    next_request_at: Instant,
    requests: JoinSet<Answer>,
    /// Since when it asks for this lease, and when each grantor has granted it last.
    since: Moment,
    granted_at: BTreeMap<NodeId, Moment>,
}

impl Keeper {
    fn new(agent: &VolumeContext, app: String) -> Self {
        Self {
            agent: agent.clone(),
            path: lease_path(&agent.home.services_folder(), agent.cluster.me(), &app),
            shared: shared_holder(agent, &app),
            app,
            stored: None,
            store_error: None,
            last_request: None,
            next_request_at: Instant::now(),
            requests: JoinSet::new(),
            since: uptime(),
            granted_at: BTreeMap::new(),
        }
    }

    /// Returns the app when that fails over no more, and has neither a lease nor tasks that need one.
    async fn run(mut self) -> String {
        let (agent, shared) = (self.agent.clone(), Arc::clone(&self.shared));
        let mut tasks = agent.tasks.own.subscribe();
        loop {
            let apps = agent.cluster.apps();
            let record = apps.get(&self.app).cloned().unwrap_or_default();
            let report = self.reconcile(&mut *shared.holder.lock().await, &record).await;
            agent.tasks.copies.send_if_modified(|all| match &report {
                Some(report) => {
                    all.leases.insert(self.app.clone(), report.clone()).as_ref() != Some(report)
                }
                None => all.leases.remove(&self.app).is_some(),
            });
            if report.is_none() && !may_fail_over(&record) {
                return self.app;
            }
            tokio::select! {
                () = agent.cluster.view().apps_changed(&apps) => {}
                Ok(()) = tasks.changed() => {}
                () = shared.changed.notified() => {}
                () = sleep_until(self.next_request_at), if report.is_some() => {}
                Some(Ok((grantor, lease, asked_at, answer))) = self.requests.join_next() => {
                    let mut holder = shared.holder.lock().await;
                    if holder.lease() == Some(lease) && answer == Some(LeaseState::Granted) {
                        self.granted_at.insert(grantor, uptime());
                    }
                    if let Some(answer) = answer {
                        holder.take_answer(lease, asked_at, answer);
                    }
                }
            }
        }
    }

    /// None if this member needs no lease.
    async fn reconcile(
        &mut self,
        holder: &mut LeaseHolder,
        record: &AppRecord,
    ) -> Option<LeaseReport> {
        let (me, seen) =
            (self.agent.cluster.me(), self.agent.link.membership().await.unwrap_or_default());
        // The volume of a removed app can block the standby too.
        let apps = self.agent.cluster.apps_with_removed();
        self.stored.get_or_insert(holder.record());
        let is_removed = |node| seen.members.contains_key(&me) && !seen.members.contains_key(&node);
        // The grantors may not know of a removal, so the fence stays armed until the tasks have stopped.
        let is_stopping = record.is_removed() && self.is_needed(record);
        let is_over = |terms: LeaseTerms| {
            (terms.tenure != tenure(record, me) && !is_stopping)
                || terms.grantors.all().all(is_removed)
        };
        if holder.record().terms.is_some_and(is_over) {
            holder.abandon();
        }
        if record.is_removed() {
            *lock(&self.shared.removal_deadline) = None;
        }
        // Release the lease of an evicted grantor at once, without waiting for a coordinator.
        let wanted = lease_terms((&self.app, record), me)
            .filter(|terms| !terms.grantors.all().any(is_removed));
        let obstacle = if wanted.is_some() { self.obstacle(&apps) } else { None };
        let wanted = if self.shared.is_suspended() || obstacle.is_some() { None } else { wanted };
        let is_due = self.next_request_at <= Instant::now();
        // No more often, so that a grantor that revokes each new lease causes no flood.
        let next = wanted.filter(|terms| is_due && can_begin(terms, &seen));
        let stored = self.store(holder, next).await;
        if is_due || stored.is_err() {
            self.store_error = stored.err().map(|error| format!("it cannot be stored: {error}"));
        }
        if holder.lease().is_none() && !self.is_needed(record) {
            // Its fence ends then, and kills nothing.
            let _ = fs::remove_file(&self.path);
            return None;
        }
        let expiry = holder.expiry(uptime());
        let told =
            if self.has_deposed_tasks(record) { Ok(()) } else { self.tell_fence(expiry).await };
        // Without a fence nothing may fail over.
        let request = holder.request(if told.is_ok() { wanted } else { None });
        if is_due || (request.is_some() && request != self.last_request) {
            self.ask(request);
        }
        let error = told.err().map(|it| format!("its fence does not work: {it}"));
        let error = error.or_else(|| self.store_error.clone());
        let is_expired = expiry <= uptime();
        Some(LeaseReport { is_expired, obstacle, error, ..self.report(holder.lease()) })
    }

    /// Says for people what a fence would leave running.
    fn obstacle(&self, apps: &AppRecords) -> Option<String> {
        let unfenced = |task: &KnownTask| {
            let (app, service) =
                task.app().zip(task.service()).filter(|it| it.1.has_own_volume())?;
            if matches!(task.phase(), Some(TaskPhase::Exited { .. })) {
                None
            } else if !needs_lease(app, service) {
                Some(format!("{} has run since before `failover`", task.id))
            } else {
                (task.runtime == RuntimeKind::Docker && !geteuid().is_root())
                    .then(|| "its agent is not root, and cannot kill containers".to_owned())
            }
        };
        let shared = shared_volume(apps, &self.app, self.agent.cluster.me());
        let own = self.agent.tasks.own.borrow();
        shared
            .or_else(|| own.tasks.values().filter(|it| it.id.app() == self.app).find_map(unfenced))
    }

    /// Begins a lease on the terms `wanted` if there is none, or notes the end of the last one.
    async fn store(
        &mut self,
        holder: &mut LeaseHolder,
        wanted: Option<LeaseTerms>,
    ) -> Result<(), AgentError> {
        let proposed = wanted.and_then(|terms| holder.propose(terms, wall_clock().as_millis()));
        let (record, path) =
            (proposed.unwrap_or(holder.record()), record_path(&self.agent, &self.app));
        if self.stored == Some(record) {
            return Ok(());
        }
        write_json(path, record).await?;
        self.stored = Some(record);
        if proposed.is_some() {
            (self.since, self.granted_at) = (uptime(), BTreeMap::new());
            holder.begin(record, self.since);
        }
        Ok(())
    }

    /// A new task knows of an unnamed volume before the document does. An agent that has just started does
    /// not know its tasks.
    fn is_needed(&self, record: &AppRecord) -> bool {
        let own = self.agent.tasks.own.borrow();
        own.tasks.values().any(|task| task.id.app() == self.app && task.needs_lease)
            || (may_fail_over(record)
                && record.ownership.volumes.values().any(|node| *node == self.agent.cluster.me()))
            || (own.version == 0 && self.path.exists())
    }

    /// Whether tasks that a fence has killed are still here, although another member has their data or their app
    /// was removed. They would start again if the lease file came back.
    fn has_deposed_tasks(&self, record: &AppRecord) -> bool {
        if self.path.exists() {
            return false;
        }
        if record.is_removed() {
            return true;
        }

        let lost = lost_volumes(&self.app, record, self.agent.cluster.me());
        let are_unknown = self.agent.tasks.own.borrow().version == 0;
        !lost.is_empty() && (are_unknown || !tasks_with(&self.agent, &lost).is_empty())
    }

    async fn tell_fence(&self, expiry: Moment) -> io::Result<()> {
        if uptime() < expiry {
            in_memory_folder(&self.agent.home.services_folder(), || {
                lease_file::write(&self.path, expiry)
            })?;
        }
        let lacks_fence =
            || lease_file::open(&self.path).is_some_and(|it| !lease_file::is_enforced(&it));
        if !lacks_fence() {
            return Ok(());
        }
        self.agent.host.start_fence(&self.agent.home, &self.path)?;
        retry_until(FENCE_TIMEOUT, POLL_INTERVAL, || ready((!lacks_fence()).then_some(())))
            .await
            .ok_or_else(|| io::Error::other("its process does not start"))
    }

    /// Does not wait for earlier answers: a request that hangs says nothing about the next one.
    fn ask(&mut self, request: Option<(Lease, LeaseAction)>) {
        let interval = request.map_or(IDLE_INTERVAL, |(lease, _)| lease.terms.renewal_interval());
        (self.last_request, self.next_request_at) = (request, Instant::now() + interval);
        let Some((lease, action)) = request else { return };
        let store = StoreId { app: self.app.clone(), owner: self.agent.cluster.me() };
        for grantor in lease.terms.grantors.all() {
            let (agent, request) =
                (self.agent.clone(), RequestLease { store: store.clone(), lease, action });
            let asked_at = uptime();
            self.requests.spawn(async move {
                let answer = timeout(10 * interval, agent.api.call(grantor, &request)).await;
                (grantor, lease, asked_at, answer.ok().and_then(Result::ok))
            });
        }
    }

    fn report(&self, lease: Option<Lease>) -> LeaseReport {
        let Some(Lease { terms, .. }) = lease else { return LeaseReport::default() };
        let (grantors, patience) = (terms.grantors, 6 * terms.renewal_interval());
        let is_recent = |at: &Moment| uptime().since(*at) < patience;
        let (granted_by, mut silent): (BTreeSet<_>, BTreeSet<_>) =
            grantors.all().partition(|node| self.granted_at.get(node).is_some_and(is_recent));
        silent.retain(|_| !is_recent(&self.since));
        LeaseReport { grantors: Some(grantors), granted_by, silent, ..LeaseReport::default() }
    }
}

/// A lease from members that do not answer would only stop the tasks.
fn can_begin(terms: &LeaseTerms, seen: &Membership) -> bool {
    terms.grantors.all().all(|node| seen.members.get(&node).is_some_and(ClusterMember::answers))
}
