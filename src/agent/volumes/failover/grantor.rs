//! Renews the leases of owners as their standby or witness, and performs the failover of an
//! unreachable owner.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::FutureExt as _;
use raptor_api::AgentError;
use raptor_api::snapshots::{RecoverVolume, RequestLease, RevokeLease};
use raptor_machines::config::Home;
use raptor_model::lease::{Lease, LeaseAction, LeaseState};
use raptor_model::snapshot::RepositoryId;
use raptor_model::time::{backoff, millis};
use raptor_model::timeouts::MEMBER_QUERY_TIMEOUT;
use raptor_model::{AppRecord, AppRecords, EventKind, NodeId, Status, Timestamp};
use raptor_planner::services::failover::lease::GrantorRecord;
use raptor_planner::services::failover::{
    UnreachableOwner, has_fresh_copies, lease_terms, plan_failover, shared_volume_obstacle, tenure,
};
use raptor_planner::services::replication::{RecoveryPlan, volume_group};
use raptor_planner::services::volumes::project_volume_name;
use raptor_sys::clock::wall_clock;
use raptor_sys::task::spawn_blocking;
use tokio::sync::{Mutex, Notify};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::controller_driver::{Controller, ReconcileResult, Requeue};
use crate::cluster::observations::FleetObservation;
use crate::cluster::view::ClusterView;
use crate::peers::caller::Caller;
use crate::volumes::recovery::{commit, prepare, unpack_on_new_owner};
use crate::volumes::{VolumeContext, write_json};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often the time of the last renewal is saved as the modification time of the lease's file.
/// Each save is a write to the disk.
const TOUCH_INTERVAL: Duration = Duration::from_secs(30);

/// The delay after the first failed attempt at a failover. It grows up to [`RETRY_INTERVAL_MAX`].
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(120);

/// The leases that this member grants to owners. Each lease is saved in a file named `APP.OWNER`.
pub(crate) struct GrantedLeases {
    directory: PathBuf,
    /// The lease of each app and owner, or `None` until the files have been read.
    leases: Mutex<Option<BTreeMap<RepositoryId, GrantedLease>>>,
    changed: Notify,
}

#[derive(Clone, Copy)]
struct GrantedLease {
    /// The record that is on disk, or `None` if no record has been written successfully yet.
    record: Option<GrantorRecord>,
    /// When the lease was last granted, or when this agent read it from disk.
    granted_at: Instant,
    /// When the lease was last granted, by the wall clock. Unlike `granted_at`, this survives a
    /// restart, because it is saved as the file's modification time. It is only used to judge how
    /// fresh the standby's snapshots are.
    heard_at: Timestamp,
}

impl GrantedLease {
    fn new(record: Option<GrantorRecord>, heard_at: Timestamp) -> Self {
        Self { record, granted_at: Instant::now(), heard_at }
    }
}

impl GrantedLeases {
    pub(crate) fn new(home: &Home) -> Self {
        let directory = home.services_directory().join("granted-leases");
        Self { directory, leases: Mutex::default(), changed: Notify::new() }
    }

    fn read(&self) -> BTreeMap<RepositoryId, GrantedLease> {
        let read = |file: fs::DirEntry| {
            let record = serde_json::from_slice(&fs::read(file.path()).ok()?).ok();
            let heard_at = file.metadata().and_then(|metadata| metadata.modified()).ok()?.into();
            Some((file.file_name().to_str()?.parse().ok()?, GrantedLease::new(record, heard_at)))
        };
        fs::read_dir(&self.directory).into_iter().flatten().flatten().filter_map(read).collect()
    }

    async fn all(&self) -> BTreeMap<RepositoryId, GrantedLease> {
        self.leases.lock().await.get_or_insert_with(|| self.read()).clone()
    }

    async fn write(&self, id: &RepositoryId, record: GrantorRecord) -> Result<(), AgentError> {
        write_json(self.directory.join(id.to_string()), record).await
    }

    /// Replaces the record of the lease `id` with the result of `change`, and saves it. `change`
    /// gets the record and the time since the last renewal. Returns `false` if there is no record,
    /// or if `change` returns `None`.
    async fn change(
        &self,
        id: &RepositoryId,
        change: impl FnOnce(GrantorRecord, Duration) -> Option<GrantorRecord>,
    ) -> Result<bool, AgentError> {
        let mut leases = self.leases.lock().await;
        let Some(lease) = leases.get_or_insert_with(|| self.read()).get_mut(id) else {
            return Ok(false);
        };
        let Some(record) = lease.record.and_then(|old| change(old, lease.granted_at.elapsed()))
        else {
            return Ok(false);
        };

        if lease.record != Some(record) {
            self.write(id, record).await?;
            lease.record = Some(record);
        }
        Ok(true)
    }

    /// Handles an owner's request to renew or release its lease, and returns the resulting state of
    /// the lease.
    pub(crate) async fn handle_request(
        &self,
        agent: &VolumeContext,
        RequestLease { repository: id, lease, action }: RequestLease,
    ) -> Result<LeaseState, AgentError> {
        if let Caller::Worker(node) = agent.caller {
            let has_app = agent
                .cluster
                .document()
                .grants
                .get(&node)
                .is_some_and(|grant| grant.apps.contains(&id.app));
            if id.owner != node || !has_app {
                return Err(AgentError::Forbidden(
                    "a worker may only request its own leases".to_owned(),
                ));
            }
        }

        let apps = agent.cluster.apps();
        let app =
            apps.get(&id.app).ok_or_else(|| AgentError::NotFound(format!("no app {}", id.app)))?;
        let mut leases = self.leases.lock().await;
        let entry = leases.get_or_insert_with(|| self.read()).entry(id.clone());
        let known = entry.or_insert_with(|| GrantedLease::new(None, wall_clock()));
        let Some(mut record) = GrantorRecord::after_request(known.record, lease, action) else {
            return Ok(LeaseState::Revoked);
        };
        if lease.terms.tenure < tenure(app, id.owner) {
            return Ok(LeaseState::Revoked);
        }

        if known.record != Some(record) {
            let written = self.write(&id, record).await;
            let error = written.as_ref().err();
            set_failover_error(
                agent,
                &id,
                error.map(|error| format!("a grantor cannot store its lease: {error}")),
            );
            match written {
                Ok(()) => known.record = Some(record),
                // A full disk must not stop the app. A lease that is not stored leads to no
                // failover.
                Err(_) => record.state = LeaseState::Granted,
            }
            self.changed.notify_one();
        }

        if record.state == LeaseState::Granted {
            let period = |at: Timestamp| at.as_millis() / millis(TOUCH_INTERVAL);
            if period(known.heard_at) != period(wall_clock()) {
                let path = self.directory.join(id.to_string());
                let now = SystemTime::UNIX_EPOCH + Duration::from_millis(wall_clock().as_millis());
                // If this fails, a copy may seem fresher than it is after a restart.
                let _detached = spawn_blocking(move || fs::File::open(path)?.set_modified(now));
            }
            known.granted_at = Instant::now();
            known.heard_at = wall_clock();
        }
        Ok(record.state)
    }

    /// Revokes an owner's lease at the witness's request, by which this standby agrees to a
    /// failover.
    ///
    /// # Errors
    ///
    /// Fails if this member has not granted that lease, has renewed it recently, or lacks a fresh
    /// copy of a volume.
    pub(crate) async fn revoke(
        &self,
        agent: &VolumeContext,
        RevokeLease { repository: id, lease, silence }: RevokeLease,
    ) -> Result<(), AgentError> {
        let reject = |reason: &str| Err(AgentError::Conflict(reason.to_owned()));
        let apps = agent.cluster.apps();
        let repositories = agent.copies.repositories.list(agent).await?;
        let found = apps
            .get(&id.app)
            .and_then(|record| Some((record, volume_group(&id.app, record, id.owner)?)));
        let (Some((record, group)), Some(known)) = (found, self.all().await.remove(&id)) else {
            return reject("its owner had no lease from its standby yet");
        };

        let silent_since = wall_clock().before(silence).max(known.heard_at);
        if !has_fresh_copies(record, &group, &repositories, silent_since) {
            return reject(
                "its standby had no recent copy of each volume when its owner became unreachable",
            );
        }

        if self.change(&id, |record, silence| record.revoked(lease, silence)).await? {
            return Ok(());
        }
        reject("its standby has renewed the lease recently, or has a different lease")
    }

    /// Releases the lease without a request from its owner, so that this member agrees to no
    /// failover.
    ///
    /// # Errors
    ///
    /// Fails if this member has already agreed to a failover, or cannot store the release.
    pub(crate) async fn release(
        &self,
        agent: &VolumeContext,
        id: &RepositoryId,
    ) -> Result<(), AgentError> {
        let current = agent.cluster.apps().get(&id.app).map(|record| tenure(record, id.owner));
        let mut has_agreed = false;
        self.change(id, |record, _| {
            has_agreed =
                record.state == LeaseState::Revoked && current == Some(record.lease.terms.tenure);
            GrantorRecord::after_request(Some(record), record.lease, LeaseAction::Release)
        })
        .await?;

        if has_agreed {
            return Err(AgentError::Conflict("a failover has begun".to_owned()));
        }
        Ok(())
    }

    async fn forget(&self, id: &RepositoryId) {
        let mut leases = self.leases.lock().await;
        // If the file cannot be removed, the next agent reads it and tries again.
        let _ = fs::remove_file(self.directory.join(id.to_string()));
        leases.get_or_insert_with(|| self.read()).remove(id);
    }
}

/// Reports why the data of `id` cannot fail over. `None` clears the error.
fn set_failover_error(agent: &VolumeContext, id: &RepositoryId, error: Option<String>) {
    agent.tasks.copies.send_if_modified(|report| match error {
        Some(error) => report.failover_errors.insert(id.clone(), error.clone()) != Some(error),
        None => report.failover_errors.remove(id).is_some(),
    });
}

/// Runs a watcher for each owner whose witness this member is. The witness decides about a
/// failover.
pub(crate) struct OwnerWatchers {
    agent: VolumeContext,
    /// The owners that have a task in `watchers`.
    running: BTreeSet<RepositoryId>,
    watchers: JoinSet<RepositoryId>,
}

impl OwnerWatchers {
    pub(crate) fn new(agent: &VolumeContext) -> Self {
        Self { agent: agent.clone(), running: BTreeSet::new(), watchers: JoinSet::new() }
    }
}

impl Controller for OwnerWatchers {
    const NAME: &'static str = "volume-failover";
    type Input = Arc<AppRecords>;

    fn input(view: &ClusterView) -> Self::Input {
        Arc::clone(&view.document.apps)
    }

    async fn reconcile(&mut self, apps: &Self::Input) -> ReconcileResult {
        let agent = &self.agent;
        let granted = &agent.copies.granted;
        let leases = granted.all().await;
        for id in leases.keys().filter(|id| !apps.contains_key(&id.app)) {
            granted.forget(id).await;
            set_failover_error(agent, id, None);
        }

        let named = apps.iter().flat_map(|(app, record)| {
            record
                .ownership
                .grantors
                .keys()
                .map(|owner| RepositoryId { app: app.clone(), owner: *owner })
        });
        for id in named.chain(leases.keys().cloned()) {
            let record = leases.get(&id).and_then(|lease| lease.record);
            if apps
                .get(&id.app)
                .is_some_and(|app| decides_failover(&id, app, record, agent.cluster.me()))
                && self.running.insert(id.clone())
            {
                self.watchers.spawn(watch_owner(agent.clone(), id).boxed());
            }
        }
        Ok(Requeue::OnChange)
    }

    async fn next_event(&mut self) {
        tokio::select! {
            () = self.agent.copies.granted.changed.notified() => {}
            Some(Ok(id)) = self.watchers.join_next() => drop(self.running.remove(&id)),
        }
    }
}

/// Returns whether the witness `me` has revoked the lease, but no failover has followed. Such a
/// revocation must be taken back, even if the document no longer asks for failover.
fn is_revocation_unfinished(
    id: &RepositoryId,
    app: &AppRecord,
    record: GrantorRecord,
    me: NodeId,
) -> bool {
    let terms = record.lease.terms;
    record.state == LeaseState::Revoked
        && terms.grantors.witness == me
        && terms.tenure == tenure(app, id.owner)
}

/// Returns whether `me` is the witness of the owner in `id`, or still has a revocation to take
/// back.
fn decides_failover(
    id: &RepositoryId,
    app: &AppRecord,
    record: Option<GrantorRecord>,
    me: NodeId,
) -> bool {
    lease_terms(&id.app, app, id.owner).is_some_and(|terms| terms.grantors.witness == me)
        || record.is_some_and(|record| is_revocation_unfinished(id, app, record, me))
}

/// Watches the owner in `id`, and fails its data over if it stays unreachable. Returns `id` once
/// this member no longer decides about that failover.
async fn watch_owner(agent: VolumeContext, id: RepositoryId) -> RepositoryId {
    let granted = &agent.copies.granted;
    let me = agent.cluster.me();
    let mut failures = 0;
    let mut was_unreachable = false;
    let mut retry_at = Instant::now();

    loop {
        sleep(POLL_INTERVAL).await;
        let apps = agent.cluster.apps();
        let Ok(seen) = agent.cluster.observe_fleet().await else { return id };
        let known = granted.all().await.remove(&id);
        let record = known.and_then(|known| known.record);
        let Some(app) = apps.get(&id.app).filter(|app| decides_failover(&id, app, record, me))
        else {
            set_failover_error(&agent, &id, None);
            return id;
        };

        let is_unreachable = is_unreachable(&seen, id.owner);
        if was_unreachable && !is_unreachable {
            failures = 0;
            retry_at = Instant::now();
            set_failover_error(&agent, &id, None);
        }
        was_unreachable = is_unreachable;

        if !is_unreachable
            && record.is_some_and(|record| is_revocation_unfinished(&id, app, record, me))
        {
            // After a failure the next iteration tries again. Meanwhile the owner reports that it
            // has no lease.
            let _ = granted.change(&id, GrantorRecord::reinstated).await;
        }

        let Some(terms) = lease_terms(&id.app, app, id.owner) else { continue };
        if terms.grantors.witness != me || !is_unreachable || Instant::now() < retry_at {
            continue;
        }

        let owner = describe_unreachable_owner(&seen, terms.grantors.standby, known);
        let error = match plan_failover(terms, owner) {
            Ok(Some(lease)) => match fail_over(&agent, &id, lease).await {
                Ok(()) => None,
                Err(error) => {
                    tracing::warn!(app = id.app.as_str(), %error, "a failover has failed");
                    retry_at =
                        Instant::now() + backoff(RETRY_INTERVAL, RETRY_INTERVAL_MAX, failures);
                    failures += 1;
                    Some(error.to_string())
                }
            },
            Ok(None) => None,
            Err(obstacle) => Some(obstacle.to_owned()),
        };
        set_failover_error(&agent, &id, error);
    }
}

/// Collects what the planner needs to know about an unreachable owner and its standby.
fn describe_unreachable_owner(
    seen: &FleetObservation,
    standby: NodeId,
    known: Option<GrantedLease>,
) -> UnreachableOwner {
    let record =
        known.and_then(|known| known.record).filter(|record| record.state != LeaseState::Released);
    let standby = seen.members.get(&standby).filter(|member| member.status == Status::Alive);
    UnreachableOwner {
        lease: record.map(|record| record.lease),
        silence: known.map_or_default(|known| known.granted_at.elapsed()),
        standby_reachable_for: standby.map(|member| member.status_for),
    }
}

fn is_unreachable(seen: &FleetObservation, node: NodeId) -> bool {
    seen.members
        .get(&node)
        .is_some_and(|member| !matches!(member.status, Status::Alive | Status::Suspect))
}

/// Revokes `lease` on the standby and on this witness, and then recovers the owner's volumes on the
/// standby.
async fn fail_over(
    agent: &VolumeContext,
    id: &RepositoryId,
    lease: Lease,
) -> Result<(), AgentError> {
    let reject = |reason: &str| AgentError::Conflict(reason.to_owned());
    let apps = agent.cluster.apps();
    let granted = &agent.copies.granted;
    if let Some(obstacle) = shared_volume_obstacle(&apps, &id.app, id.owner) {
        return Err(reject(&obstacle));
    }

    let heard_at = granted.all().await.get(id).map_or_default(|known| known.heard_at);
    let request =
        RevokeLease { repository: id.clone(), lease, silence: wall_clock().since(heard_at) };
    let standby = lease.terms.grantors.standby;
    timeout(MEMBER_QUERY_TIMEOUT, agent.api.call_member(standby, &request))
        .await
        .map_err(|_| reject("its standby did not respond in time"))??;
    if !granted.change(id, |record, silence| record.revoked(lease, silence)).await? {
        return Err(reject("its owner has renewed the lease"));
    }

    // The request names the project directory only as a last resort, because several members may
    // own a part of it.
    let group = apps.get(&id.app).and_then(|app| volume_group(&id.app, app, id.owner));
    let volumes = group.into_iter().flat_map(|group| group.volumes);
    let volume = volumes
        .map(|volume| volume.name)
        .min_by_key(|name| *name == project_volume_name(&id.app))
        .unwrap_or_default();
    let request = RecoverVolume {
        volume,
        target: Some(standby),
        is_dry_run: false,
        from: None,
        operator: None,
    };
    let prepared = prepare(agent, &request).await?;
    let RecoveryPlan { app, previous_owner, owner, .. } = &prepared.plan;
    if (app, *previous_owner, *owner, prepared.tenure)
        != (&id.app, id.owner, standby, lease.terms.tenure)
    {
        return Err(reject("another unreachable member has a volume of the same name"));
    }

    // The failover is abandoned if the owner returns, because the owner's own data is better than
    // any copy.
    let restored = tokio::select! {
        restored = unpack_on_new_owner(agent, &prepared.plan, None) => restored?,
        () = wait_for_return(agent, id.owner) => return Err(reject("its owner is back")),
    };

    let old = agent.cluster.find_member(id.owner.to_string()).await?.name;
    let new = commit(agent, prepared, restored).await?.plan.owner_name;
    let text = format!("did a failover of {} from {old} to {new}", id.app);
    agent.journal.record_agent_action(EventKind::Volume, &id.app, text, None);
    Ok(())
}

/// Waits until `owner` is reachable again, or until this agent stops.
async fn wait_for_return(agent: &VolumeContext, owner: NodeId) {
    while agent.cluster.observe_fleet().await.is_ok_and(|seen| is_unreachable(&seen, owner)) {
        sleep(POLL_INTERVAL).await;
    }
}
