//! Renews the leases of owners as their standby or witness, and carries out the failover of a silent one.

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
use raptor_model::snapshot::StoreId;
use raptor_model::time::{backoff, millis};
use raptor_model::{AppRecord, AppRecords, EventKind, NodeId, Status, Timestamp};
use raptor_planner::services::copies::{
    RecoveryPlan, SilentOwner, is_fresh, lease_terms, plan_failover, shared_volume, tenure,
    volume_group,
};
use raptor_planner::services::lease::GrantorRecord;
use raptor_planner::services::volumes::project_volume;
use raptor_sys::clock::wall_clock;
use raptor_sys::task::spawn_blocking;
use tokio::sync::{Mutex, Notify};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::controller_driver::{Controller, ReconcileResult, Requeue};
use crate::cluster::observations::FleetObservation;
use crate::cluster::view::ClusterView;
use crate::peers::caller::Caller;
use crate::volumes::recovery::{commit, prepare, unpack};
use crate::volumes::{VolumeContext, write_json};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a file gets the time of the last request. Each time is a write to the disk.
const TOUCH_INTERVAL: Duration = Duration::from_secs(30);

/// The pause after a first failover that has failed, and the longest.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(120);

/// The leases that this member grants. Each is a file `APP.OWNER`.
pub(crate) struct GrantedLeases {
    folder: PathBuf,
    /// None until the files are read.
    leases: Mutex<Option<BTreeMap<StoreId, GrantedLease>>>,
    changed: Notify,
}

#[derive(Clone, Copy)]
struct GrantedLease {
    /// What the disk has; none until it has taken one.
    record: Option<GrantorRecord>,
    /// When it was granted last, or when this agent has read it.
    granted_at: Instant,
    /// About the same, but it outlives the agent as the time of the file. It only tells how fresh a copy is.
    heard_at: Timestamp,
}

impl GrantedLease {
    fn new(record: Option<GrantorRecord>, heard_at: Timestamp) -> Self {
        Self { record, granted_at: Instant::now(), heard_at }
    }
}

impl GrantedLeases {
    pub(crate) fn new(home: &Home) -> Self {
        let folder = home.services_folder().join("granted-leases");
        Self { folder, leases: Mutex::default(), changed: Notify::new() }
    }

    fn read(&self) -> BTreeMap<StoreId, GrantedLease> {
        let read = |file: fs::DirEntry| {
            let record = serde_json::from_slice(&fs::read(file.path()).ok()?).ok();
            let heard_at = file.metadata().and_then(|it| it.modified()).ok()?.into();
            Some((file.file_name().to_str()?.parse().ok()?, GrantedLease::new(record, heard_at)))
        };
        fs::read_dir(&self.folder).into_iter().flatten().flatten().filter_map(read).collect()
    }

    async fn all(&self) -> BTreeMap<StoreId, GrantedLease> {
        self.leases.lock().await.get_or_insert_with(|| self.read()).clone()
    }

    async fn write(&self, id: &StoreId, record: GrantorRecord) -> Result<(), AgentError> {
        write_json(self.folder.join(id.to_string()), record).await
    }

    /// Stores what `change` makes of a record and the time without requests. False if that is nothing.
    async fn change(
        &self,
        id: &StoreId,
        change: impl FnOnce(GrantorRecord, Duration) -> Option<GrantorRecord>,
    ) -> Result<bool, AgentError> {
        let mut leases = self.leases.lock().await;
        let Some(lease) = leases.get_or_insert_with(|| self.read()).get_mut(id) else {
            return Ok(false);
        };
        let Some(record) = lease.record.and_then(|it| change(it, lease.granted_at.elapsed()))
        else {
            return Ok(false);
        };
        if lease.record != Some(record) {
            self.write(id, record).await?;
            lease.record = Some(record);
        }
        Ok(true)
    }

    pub(crate) async fn answer(
        &self,
        agent: &VolumeContext,
        RequestLease { store: id, lease, action }: RequestLease,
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
                    "a worker asks only for its own leases".to_owned(),
                ));
            }
        }
        let apps = agent.cluster.apps();
        let app =
            apps.get(&id.app).ok_or_else(|| AgentError::NotFound(format!("no app {}", id.app)))?;
        let mut leases = self.leases.lock().await;
        let entry = leases.get_or_insert_with(|| self.read()).entry(id.clone());
        let known = entry.or_insert_with(|| GrantedLease::new(None, wall_clock()));
        let record = GrantorRecord::after(known.record, lease, action);
        let Some(mut record) = record.filter(|_| lease.terms.tenure >= tenure(app, id.owner))
        else {
            return Ok(LeaseState::Revoked);
        };
        if known.record != Some(record) {
            let written = self.write(&id, record).await;
            note_error(
                agent,
                &id,
                written.as_ref().err().map(|it| format!("a grantor cannot store its lease: {it}")),
            );
            match written {
                Ok(()) => known.record = Some(record),
                // A full disk must not stop the app. A lease that is not stored leads to no failover.
                Err(_) => record.state = LeaseState::Granted,
            }
            self.changed.notify_one();
        }
        if record.state == LeaseState::Granted {
            let period = |at: Timestamp| at.as_millis() / millis(TOUCH_INTERVAL);
            if period(known.heard_at) != period(wall_clock()) {
                let path = self.folder.join(id.to_string());
                let now = SystemTime::UNIX_EPOCH + Duration::from_millis(wall_clock().as_millis());
                // If this fails, a copy may seem fresher than it is after a restart.
                let _detached = spawn_blocking(move || fs::File::open(path)?.set_modified(now));
            }
            (known.granted_at, known.heard_at) = (Instant::now(), wall_clock());
        }
        Ok(record.state)
    }

    /// Agrees to a failover as the standby.
    pub(crate) async fn revoke(
        &self,
        agent: &VolumeContext,
        RevokeLease { store: id, lease, silence }: RevokeLease,
    ) -> Result<(), AgentError> {
        let refuse = |why: &str| Err(AgentError::Conflict(why.to_owned()));
        let apps = agent.cluster.apps();
        let stores = agent.copies.stores.list(agent.cluster.me()).await?;
        let found = apps
            .get(&id.app)
            .and_then(|record| Some((record, volume_group(&id.app, record, id.owner)?)));
        let (Some((record, group)), Some(known)) = (found, self.all().await.remove(&id)) else {
            return refuse("its owner had no lease from its standby yet");
        };
        let silent_since = wall_clock().before(silence).max(known.heard_at);
        if !is_fresh((record, &group), &stores, silent_since) {
            return refuse(
                "its standby had no recent copy of each volume when its owner fell silent",
            );
        }
        if self.change(&id, |record, silence| record.revoked(lease, silence)).await? {
            return Ok(());
        }
        refuse("its standby has renewed the lease lately, or has another")
    }

    /// Releases the lease without a request from its owner, so that this member agrees to no failover.
    ///
    /// # Errors
    ///
    /// Fails if this member has already agreed to a failover, or cannot store the release.
    pub(crate) async fn release(
        &self,
        agent: &VolumeContext,
        id: &StoreId,
    ) -> Result<(), AgentError> {
        let current = agent.cluster.apps().get(&id.app).map(|record| tenure(record, id.owner));
        let mut has_agreed = false;
        self.change(id, |record, _| {
            has_agreed =
                record.state == LeaseState::Revoked && current == Some(record.lease.terms.tenure);
            GrantorRecord::after(Some(record), record.lease, LeaseAction::Release)
        })
        .await?;

        if has_agreed {
            return Err(AgentError::Conflict("a failover has begun".to_owned()));
        }
        Ok(())
    }

    async fn forget(&self, id: &StoreId) {
        let mut leases = self.leases.lock().await;
        // What stays is read and removed by the next agent.
        let _ = fs::remove_file(self.folder.join(id.to_string()));
        leases.get_or_insert_with(|| self.read()).remove(id);
    }
}

fn note_error(agent: &VolumeContext, id: &StoreId, error: Option<String>) {
    agent.tasks.copies.send_if_modified(|report| match error {
        Some(error) => report.failover_errors.insert(id.clone(), error.clone()) != Some(error),
        None => report.failover_errors.remove(id).is_some(),
    });
}

/// Watches each owner about whose failover this member decides.
pub(crate) struct OwnerWatchers {
    agent: VolumeContext,
    /// The owners that have a task in `watchers`.
    running: BTreeSet<StoreId>,
    watchers: JoinSet<StoreId>,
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
            note_error(agent, id, None);
        }

        let named = apps.iter().flat_map(|(app, record)| {
            record
                .ownership
                .grantors
                .keys()
                .map(|owner| StoreId { app: app.clone(), owner: *owner })
        });
        for id in named.chain(leases.keys().cloned()) {
            let record = leases.get(&id).and_then(|lease| lease.record);
            if apps.get(&id.app).is_some_and(|app| decides((&id, app), record, agent.cluster.me()))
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

/// A revocation that has led to no failover must be taken back, whatever the document asks for by now.
fn is_unfinished((id, app): (&StoreId, &AppRecord), record: GrantorRecord, me: NodeId) -> bool {
    let terms = record.lease.terms;
    record.state == LeaseState::Revoked
        && terms.grantors.witness == me
        && terms.tenure == tenure(app, id.owner)
}

fn decides((id, app): (&StoreId, &AppRecord), record: Option<GrantorRecord>, me: NodeId) -> bool {
    lease_terms((&id.app, app), id.owner).is_some_and(|terms| terms.grantors.witness == me)
        || record.is_some_and(|record| is_unfinished((id, app), record, me))
}

/// Returns `id` when this member decides about it no more.
async fn watch_owner(agent: VolumeContext, id: StoreId) -> StoreId {
    let (granted, me, mut failures) = (&agent.copies.granted, agent.cluster.me(), 0);
    let (mut was_silent, mut retry_at) = (false, Instant::now());
    loop {
        sleep(POLL_INTERVAL).await;
        let apps = agent.cluster.apps();
        let Ok(seen) = agent.cluster.observe().await else { return id };
        let known = granted.all().await.remove(&id);
        let record = known.and_then(|it| it.record);
        let Some(app) = apps.get(&id.app).filter(|app| decides((&id, app), record, me)) else {
            note_error(&agent, &id, None);
            return id;
        };
        let is_silent = is_silent(&seen, id.owner);
        if std::mem::replace(&mut was_silent, is_silent) && !is_silent {
            (failures, retry_at) = (0, Instant::now());
            note_error(&agent, &id, None);
        }
        if !is_silent && record.is_some_and(|it| is_unfinished((&id, app), it, me)) {
            // It is tried again, and the owner says that it has no lease.
            let _ = granted.change(&id, GrantorRecord::reinstated).await;
        }
        let terms =
            lease_terms((&id.app, app), id.owner).filter(|terms| terms.grantors.witness == me);
        let Some(terms) = terms.filter(|_| is_silent && retry_at <= Instant::now()) else {
            continue;
        };
        let owner = silent_owner(&seen, terms.grantors.standby, known);
        let done = match plan_failover(terms, owner) {
            Ok(Some(lease)) => fail_over(&agent, &id, lease).await.map_err(|error| {
                tracing::warn!(app = id.app, %error, "a failover has failed");
                retry_at = Instant::now() + backoff(RETRY_INTERVAL, RETRY_INTERVAL_MAX, failures);
                failures += 1;
                error.to_string()
            }),
            planned => planned.map(drop).map_err(str::to_owned),
        };
        note_error(&agent, &id, done.err());
    }
}

fn silent_owner(
    seen: &FleetObservation,
    standby: NodeId,
    known: Option<GrantedLease>,
) -> SilentOwner {
    let record = known.and_then(|it| it.record).filter(|it| it.state != LeaseState::Released);
    let standby = seen.members.get(&standby).filter(|it| it.status == Status::Alive);
    SilentOwner {
        lease: record.map(|record| record.lease),
        silence: known.map(|it| it.granted_at.elapsed()).unwrap_or_default(),
        standby_answers_for: standby.map(|member| member.status_for),
    }
}

fn is_silent(seen: &FleetObservation, node: NodeId) -> bool {
    seen.members.get(&node).is_some_and(|it| !matches!(it.status, Status::Alive | Status::Suspect))
}

async fn fail_over(agent: &VolumeContext, id: &StoreId, lease: Lease) -> Result<(), AgentError> {
    let refuse = |why: &str| AgentError::Conflict(why.to_owned());
    let apps = agent.cluster.apps();
    let granted = &agent.copies.granted;
    if let Some(why) = shared_volume(&apps, &id.app, id.owner) {
        return Err(refuse(&why));
    }
    let heard_at = granted.all().await.get(id).map(|it| it.heard_at).unwrap_or_default();
    let request = RevokeLease { store: id.clone(), lease, silence: wall_clock().since(heard_at) };
    let (standby, late) =
        (lease.terms.grantors.standby, |_| Err(refuse("its standby does not answer")));
    timeout(ANSWER_TIMEOUT, agent.api.call_member(standby, &request)).await.unwrap_or_else(late)?;
    if !granted.change(id, |record, silence| record.revoked(lease, silence)).await? {
        return Err(refuse("its owner has renewed the lease"));
    }
    // Several members may have a part of the project folder.
    let group = apps.get(&id.app).and_then(|app| volume_group(&id.app, app, id.owner));
    let volumes = group.into_iter().flat_map(|it| it.volumes);
    let volume = volumes
        .map(|it| it.name)
        .min_by_key(|it| *it == project_volume(&id.app))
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
        return Err(refuse("another member that is silent has a volume of the same name"));
    }
    // The owner's own data is better than any copy.
    let restored = tokio::select! {
        restored = unpack(agent, &prepared.plan, None) => restored?,
        () = return_of(agent, id.owner) => return Err(refuse("its owner is back")),
    };
    let old = agent.cluster.find_member(id.owner.to_string()).await?.name;
    let new = commit(agent, prepared, restored).await?.plan.owner_name;
    let text = format!("did a failover of {} from {old} to {new}", id.app);
    agent.journal.record(EventKind::Volume, &id.app, text, None);
    Ok(())
}

async fn return_of(agent: &VolumeContext, owner: NodeId) {
    while agent.cluster.observe().await.is_ok_and(|seen| is_silent(&seen, owner)) {
        sleep(POLL_INTERVAL).await;
    }
}
