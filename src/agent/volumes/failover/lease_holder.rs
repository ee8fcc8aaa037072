//! Holds a lease for each app whose data on this member can fail over, and passes the lease's
//! expiry to the fence.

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
use raptor_model::lease::{
    BucketId, BucketTest, Grantor, Lease, LeaseAction, LeaseReport, LeaseState, LeaseTerms,
};
use raptor_model::snapshot::RepositoryId;
use raptor_model::{AppName, AppRecord, AppRecords, Moment, TaskPhase};
use raptor_planner::services::failover::lease::{LeaseHolder, LeaseHolderRecord};
use raptor_planner::services::failover::{
    lease_terms, may_fail_over, needs_lease, shared_volume_obstacle, tenure,
};
use raptor_planner::services::replication::formerly_owned_volumes;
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
use crate::scheduler::membership::Membership;
use crate::tasks::gate::lease_path;
use crate::tasks::known_task::KnownTask;
use crate::tasks::task_spec::with_memory_directory;
use crate::volumes::failover::bucket::{self, Bucket};
use crate::volumes::failover::shutdown::is_shutting_down;
use crate::volumes::restore::stopping::tasks_using_volumes;
use crate::volumes::{VolumeContext, write_json};

/// How often a [`LeaseKeeper`] without a lease checks whether a lease can begin, and whether the
/// fence is running.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

const FENCE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long a suspension waits for a grantor to release the lease. This is short, because the
/// services that are being moved are down meanwhile.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long `service rm` has to store the removal. If the command is killed, failover resumes
/// afterwards.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);

/// The lease state of each app, keyed by app name.
#[derive(Default)]
pub(crate) struct LeaseHolders(Mutex<BTreeMap<AppName, Arc<SharedLeaseHolder>>>);

/// The lease state that an app's [`LeaseKeeper`] shares with a move or a removal of the app.
struct SharedLeaseHolder {
    holder: tokio::sync::Mutex<LeaseHolder>,
    /// The number of [`FailoverSuspension`]s.
    suspensions: AtomicUsize,
    /// No lease begins before this time, because a command is about to remove the app.
    removal_deadline: Mutex<Option<Instant>>,
    changed: Notify,
}

impl SharedLeaseHolder {
    fn is_suspended(&self) -> bool {
        self.suspensions.load(Ordering::SeqCst) > 0
            || lock(&self.removal_deadline).is_some_and(|deadline| Instant::now() < deadline)
    }
}

/// A guard that suspends failover. While it exists, the app's lease is released and no new lease
/// begins.
#[must_use]
pub(crate) struct FailoverSuspension(Arc<SharedLeaseHolder>);

impl FailoverSuspension {
    fn begin(shared: &Arc<SharedLeaseHolder>) -> Self {
        shared.suspensions.fetch_add(1, Ordering::SeqCst);
        shared.changed.notify_one();
        Self(Arc::clone(shared))
    }
}

impl Drop for FailoverSuspension {
    fn drop(&mut self) {
        self.0.suspensions.fetch_sub(1, Ordering::SeqCst);
    }
}

fn record_path(agent: &VolumeContext, app: &AppName) -> PathBuf {
    agent.copies.scratch(app).join("lease.json")
}

/// Reads the [`LeaseHolderRecord`] of `app` from disk.
fn read_record(agent: &VolumeContext, app: &AppName) -> LeaseHolderRecord {
    let read =
        fs::read(record_path(agent, app)).and_then(|json| Ok(serde_json::from_slice(&json)?));
    match read {
        Ok(record) => record,
        Err(error) if error.kind() == io::ErrorKind::NotFound => LeaseHolderRecord::default(),
        // This member may have had a lease. No grantor renews the substitute record, so an operator
        // must decide.
        Err(_) => {
            let apps = agent.cluster.apps();
            let terms =
                apps.get(app).and_then(|record| lease_terms(app, record, agent.cluster.me()));
            LeaseHolderRecord { serial: 0, terms }
        }
    }
}

/// Returns the lease state of `app`, and loads it from disk if nothing is using it yet.
fn shared_holder(agent: &VolumeContext, app: &AppName) -> Arc<SharedLeaseHolder> {
    let load = || {
        let record = read_record(agent, app);
        let file = lease_file::open(&lease_path(
            &agent.home.services_directory(),
            agent.cluster.me(),
            app,
        ));
        let holder = LeaseHolder::new(record, file.as_ref().map(lease_file::expiry));
        Arc::new(SharedLeaseHolder {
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

/// Releases the app's lease, so that none of its data fails over from this member until the result
/// is dropped. Otherwise grantors that have not heard of a move could give the data to a third
/// member.
///
/// # Errors
///
/// Fails if no grantor releases the lease within [`RELEASE_TIMEOUT`].
pub(crate) async fn suspend_failover(
    agent: &VolumeContext,
    app: &AppName,
) -> Result<FailoverSuspension, AgentError> {
    let shared = shared_holder(agent, app);
    let suspension = FailoverSuspension::begin(&shared);

    let is_released = || shared.holder.try_lock().is_ok_and(|holder| holder.lease().is_none());
    if !poll_until(RELEASE_TIMEOUT, is_released).await {
        let reason = "neither its standby nor its witness releases its lease";
        return Err(AgentError::Unavailable(reason.to_owned()));
    }
    Ok(suspension)
}

/// Polls until `condition` holds. Returns `false` if it still does not hold after `limit`.
async fn poll_until(limit: Duration, condition: impl Fn() -> bool) -> bool {
    retry_until(limit, POLL_INTERVAL, || ready(condition().then_some(()))).await.is_some()
}

/// Suspends failover like [`suspend_failover`], but until the app is removed or [`REMOVAL_TIMEOUT`]
/// has passed.
///
/// # Errors
///
/// Fails if no grantor releases the lease.
pub(crate) async fn suspend_failover_for_app_removal(
    agent: &VolumeContext,
    app: &AppName,
) -> Result<(), AgentError> {
    // Only the names of known apps are accepted, because the name becomes part of a path.
    if !agent.cluster.apps().contains_key(app) {
        return Ok(());
    }

    let _suspension = suspend_failover(agent, app).await?;
    *lock(&shared_holder(agent, app).removal_deadline) = Some(Instant::now() + REMOVAL_TIMEOUT);
    Ok(())
}

/// Runs a [`LeaseKeeper`] for each app that can fail over, or for which an earlier agent has left a
/// lease.
pub(crate) struct LeaseKeepers {
    agent: VolumeContext,
    has_started: bool,
    /// The apps that have a task in `keepers`.
    running: BTreeSet<AppName>,
    keepers: JoinSet<AppName>,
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
    fn inherited_leases(&self, apps: &AppRecords) -> BTreeSet<AppName> {
        let path =
            lease_path(&self.agent.home.services_directory(), self.agent.cluster.me(), &"".into());
        let files = path.parent().into_iter().flat_map(fs::read_dir).flatten().flatten();
        let app_of =
            |file: fs::DirEntry| Some(file.path().to_str()?.strip_prefix(path.to_str()?)?.into());

        let mut inherited: BTreeSet<AppName> = files.filter_map(app_of).collect();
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
                self.keepers.spawn(LeaseKeeper::new(&self.agent, app).run().boxed());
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

/// The outcome of one lease request to one grantor.
struct GrantorResponse {
    grantor: Grantor,
    lease: Lease,
    /// The system's uptime when the request was sent.
    requested_at: Moment,
    /// The state of the lease according to the grantor, or `None` if the request failed or timed
    /// out.
    state: Option<LeaseState>,
}

/// Acquires, renews and releases the lease of one app, and keeps the app's fence running.
struct LeaseKeeper {
    agent: VolumeContext,
    app: AppName,
    /// The path of the lease file, which the fence watches.
    path: PathBuf,
    shared: Arc<SharedLeaseHolder>,
    /// The record that is on disk, or `None` before the first reconciliation.
    stored: Option<LeaseHolderRecord>,
    store_error: Option<String>,
    last_request: Option<(Lease, LeaseAction)>,
    next_request_at: Instant,
    requests: JoinSet<GrantorResponse>,
    /// The system's uptime when this keeper began to request the current lease.
    since: Moment,
    /// The system's uptime when each grantor last granted the current lease.
    granted_at: BTreeMap<Grantor, Moment>,
    /// The last request to a bucket, and the system's uptime when it was sent.
    last_bucket_request: Option<((Lease, LeaseAction), Moment)>,
}

impl LeaseKeeper {
    fn new(agent: &VolumeContext, app: AppName) -> Self {
        Self {
            agent: agent.clone(),
            path: lease_path(&agent.home.services_directory(), agent.cluster.me(), &app),
            shared: shared_holder(agent, &app),
            app,
            stored: None,
            store_error: None,
            last_request: None,
            next_request_at: Instant::now(),
            requests: JoinSet::new(),
            since: uptime(),
            granted_at: BTreeMap::new(),
            last_bucket_request: None,
        }
    }

    /// Keeps the lease. Returns the app's name once the app can no longer fail over, and has
    /// neither a lease nor tasks that need a lease.
    async fn run(mut self) -> AppName {
        let agent = self.agent.clone();
        let shared = Arc::clone(&self.shared);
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
                Some(Ok(response)) = self.requests.join_next() => {
                    let GrantorResponse { grantor, lease, requested_at, state } = response;
                    let mut holder = shared.holder.lock().await;
                    if holder.lease() == Some(lease) && state == Some(LeaseState::Granted) {
                        self.granted_at.insert(grantor, uptime());
                    }
                    if let Some(state) = state {
                        holder.apply_response(lease, requested_at, state);
                    }
                }
            }
        }
    }

    /// Begins, renews or releases the lease as the app's record requires, and updates the fence.
    /// Returns the state of the lease, or `None` if this member needs no lease for the app.
    async fn reconcile(
        &mut self,
        holder: &mut LeaseHolder,
        record: &AppRecord,
    ) -> Option<LeaseReport> {
        let me = self.agent.cluster.me();
        let seen = self.agent.link.membership().await.unwrap_or_default();
        // The volume of a removed app can block the standby too.
        let apps = self.agent.cluster.apps_with_removed();
        self.stored.get_or_insert(holder.record());

        let is_removed = |grantor| match grantor {
            Grantor::Member(node) => {
                seen.members.contains_key(&me) && !seen.members.contains_key(&node)
            }
            Grantor::Bucket(bucket) => !is_backup_target(&self.agent, bucket),
        };
        // The grantors may not know of a removal, so the fence stays armed until the tasks have
        // stopped.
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
        let wanted = lease_terms(&self.app, record, me)
            .filter(|terms| !terms.grantors.all().any(is_removed));
        let is_suspended = self.shared.is_suspended() || is_shutting_down(&self.agent);
        let obstacle = if wanted.is_some() { self.obstacle(&apps) } else { None };
        let wanted = if is_suspended || obstacle.is_some() { None } else { wanted };

        // A lease begins only when a request is due, so that a grantor that revokes every new lease
        // causes no flood.
        let is_due = self.next_request_at <= Instant::now();
        let next = wanted.filter(|terms| is_due && can_begin(&self.agent, terms, &seen));
        let stored = self.save_record(holder, next).await;
        if is_due || stored.is_err() {
            self.store_error = stored.err().map(|error| format!("it cannot be stored: {error}"));
        }

        if holder.lease().is_none() && !self.is_needed(record) {
            // Removing the file makes the fence exit without killing anything.
            let _ = fs::remove_file(&self.path);
            return None;
        }

        let expiry = holder.expiry(uptime());
        let fence_update = if self.has_stale_fenced_tasks(record) {
            Ok(())
        } else {
            self.update_fence(expiry).await
        };
        // Without a fence nothing may fail over.
        let request = holder.request(if fence_update.is_ok() { wanted } else { None });
        if is_due || (request.is_some() && request != self.last_request) {
            self.send_request(request, expiry);
        }

        let error = fence_update.err().map(|error| format!("its fence does not work: {error}"));
        let error = error.or_else(|| self.store_error.clone());
        let is_expired = expiry <= uptime();
        Some(LeaseReport { is_expired, obstacle, error, ..self.report(holder.lease()) })
    }

    /// Returns a message for the operator if failover would be unsafe, because the fence would
    /// leave a writer of the app's volumes running.
    fn obstacle(&self, apps: &AppRecords) -> Option<String> {
        let shared = shared_volume_obstacle(apps, &self.app, self.agent.cluster.me());
        if shared.is_some() {
            return shared;
        }

        let own = self.agent.tasks.own.borrow();
        own.tasks.values().filter(|task| task.id.app() == &self.app).find_map(fencing_obstacle)
    }

    /// Writes the lease record of `holder` to disk if it has changed. If `holder` has no lease and
    /// `wanted` gives the terms for one, the new lease begins once the write has succeeded.
    async fn save_record(
        &mut self,
        holder: &mut LeaseHolder,
        wanted: Option<LeaseTerms>,
    ) -> Result<(), AgentError> {
        let proposed = wanted.and_then(|terms| holder.propose(terms, wall_clock().as_millis()));
        let record = proposed.unwrap_or(holder.record());
        let path = record_path(&self.agent, &self.app);
        if self.stored == Some(record) {
            return Ok(());
        }

        write_json(path, record).await?;
        self.stored = Some(record);
        if proposed.is_some() {
            self.since = uptime();
            self.granted_at = BTreeMap::new();
            holder.begin(record, self.since);
        }
        Ok(())
    }

    /// Returns whether this member has, or may have, tasks or volumes of the app that need a lease.
    ///
    /// The tasks count because a new task knows of an unnamed volume before the document does. An
    /// existing lease file counts while an agent that has just started does not know its tasks yet.
    fn is_needed(&self, record: &AppRecord) -> bool {
        let own = self.agent.tasks.own.borrow();
        own.tasks.values().any(|task| task.id.app() == &self.app && task.needs_lease)
            || (may_fail_over(record)
                && record.owners.values().any(|node| *node == self.agent.cluster.me()))
            || (own.version == 0 && self.path.exists())
    }

    /// Returns whether this member may still have tasks that must never start again, because the
    /// app was removed or another member now owns their volumes. A fence has killed those tasks,
    /// but they would restart if the lease file came back.
    fn has_stale_fenced_tasks(&self, record: &AppRecord) -> bool {
        if self.path.exists() {
            return false;
        }
        if record.is_removed() {
            return true;
        }

        let lost = formerly_owned_volumes(&self.app, record, self.agent.cluster.me());
        let are_unknown = self.agent.tasks.own.borrow().version == 0;
        !lost.is_empty() && (are_unknown || !tasks_using_volumes(&self.agent, &lost).is_empty())
    }

    /// Writes `expiry` to the lease file unless it has passed, and starts a fence if the file has
    /// none.
    async fn update_fence(&self, expiry: Moment) -> io::Result<()> {
        if uptime() < expiry {
            with_memory_directory(&self.agent.home.services_directory(), || {
                lease_file::write_expiry(&self.path, expiry)
            })?;
        }

        let lacks_fence =
            || lease_file::open(&self.path).is_some_and(|file| !lease_file::is_enforced(&file));
        if !lacks_fence() {
            return Ok(());
        }

        self.agent.host.start_fence(&self.agent.home, &self.path)?;
        if !poll_until(FENCE_TIMEOUT, || !lacks_fence()).await {
            return Err(io::Error::other("its process does not start"));
        }
        Ok(())
    }

    /// Sends `request`, if there is one, to all grantors in the background, and schedules the next
    /// request. Earlier responses are not awaited, because a request that hangs says nothing about
    /// the next request. `expiry` is when the lease ends.
    fn send_request(&mut self, request: Option<(Lease, LeaseAction)>, expiry: Moment) {
        let interval = request.map_or(IDLE_INTERVAL, |(lease, _)| lease.terms.renewal_interval());
        self.last_request = request;
        self.next_request_at = Instant::now() + interval;

        let Some((lease, action)) = request else { return };
        let repository = RepositoryId { app: self.app.clone(), owner: self.agent.cluster.me() };
        for grantor in lease.terms.grantors.all() {
            if let Grantor::Bucket(_) = grantor {
                if !self.is_bucket_request_due(grantor, lease, action) {
                    continue;
                }
                self.last_bucket_request = Some(((lease, action), uptime()));
            }

            let agent = self.agent.clone();
            let request = RequestLease { repository: repository.clone(), lease, action };
            let requested_at = uptime();
            self.requests.spawn(async move {
                let call = async {
                    match grantor {
                        Grantor::Member(node) => agent.api.call(node, &request).await.ok(),
                        Grantor::Bucket(id) => {
                            let call =
                                async { Bucket::open(&agent, id)?.request(&request, expiry).await };
                            let log =
                                |error: &_| tracing::warn!(%error, "the bucket grants no lease");
                            call.await.inspect_err(log).ok()
                        }
                    }
                };
                let response = timeout(10 * interval, call).await;
                GrantorResponse { grantor, lease, requested_at, state: response.ok().flatten() }
            });
        }
    }

    /// Returns whether the `bucket` must get this request now. While the standby renews the lease, the
    /// bucket is only checked now and then.
    fn is_bucket_request_due(&self, bucket: Grantor, lease: Lease, action: LeaseAction) -> bool {
        let terms = lease.terms;
        let Some((request, sent_at)) = self.last_bucket_request else { return true };
        let has_granted_within = |grantor: Grantor, limit: Duration| {
            self.granted_at.get(&grantor).is_some_and(|at| uptime().since(*at) < limit)
        };

        let is_idle = action == LeaseAction::Renew
            && has_granted_within(terms.grantors.standby.into(), 2 * terms.renewal_interval())
            && has_granted_within(bucket, bucket::IDLE_INTERVAL);
        request != (lease, action)
            || (!is_idle && uptime().since(sent_at) >= terms.bucket_renewal_interval())
    }

    /// Reports which grantors have granted `lease` recently, and which have not.
    fn report(&self, lease: Option<Lease>) -> LeaseReport {
        let Some(Lease { terms, .. }) = lease else { return LeaseReport::default() };
        let grantors = terms.grantors;
        let recent_window = 6 * terms.renewal_interval();
        let is_recent = |grantor: &Grantor| {
            let window = match grantor {
                Grantor::Member(_) => recent_window,
                Grantor::Bucket(_) => {
                    recent_window + bucket::IDLE_INTERVAL.max(terms.bucket_renewal_interval())
                }
            };
            self.granted_at.get(grantor).is_some_and(|at| uptime().since(*at) < window)
        };

        let (granted_by, mut silent): (BTreeSet<_>, BTreeSet<_>) =
            grantors.all().partition(is_recent);
        // The grantors of a new lease have not had time to respond.
        if uptime().since(self.since) < recent_window {
            silent.clear();
        }
        LeaseReport { grantors: Some(grantors), granted_by, silent, ..LeaseReport::default() }
    }
}

/// Returns why a fence could not kill `task`, or `None` if it could, or if the task writes to no
/// volume.
fn fencing_obstacle(task: &KnownTask) -> Option<String> {
    let (app, service) = task.app().zip(task.service())?;
    if !service.has_recoverable_data() || matches!(task.phase(), Some(TaskPhase::Exited { .. })) {
        return None;
    }

    if !needs_lease(app, service) {
        return Some(format!("{} was started before `failover` was turned on", task.id));
    }
    if task.runtime == RuntimeKind::Docker && !geteuid().is_root() {
        return Some("its agent is not root, and cannot kill containers".to_owned());
    }
    None
}

/// Returns whether a lease with `terms` may begin, which needs both its standby and its witness to
/// be reachable. A lease that nobody renews would only stop the tasks.
fn can_begin(agent: &VolumeContext, terms: &LeaseTerms, seen: &Membership) -> bool {
    terms.grantors.all().all(|grantor| match grantor {
        Grantor::Member(node) => seen
            .members
            .get(&node)
            .is_some_and(|member| member.is_reachable() && !member.is_restarting),
        Grantor::Bucket(bucket) => {
            agent.tasks.copies.borrow().bucket_tests.get(&bucket) == Some(&BucketTest::Passed)
        }
    })
}

fn is_backup_target(agent: &VolumeContext, bucket: BucketId) -> bool {
    let document = agent.cluster.document();
    let mut targets = document.backups.config.targets.values();
    targets.any(|target| BucketId::of_target(&target.url) == Some(bucket))
}
