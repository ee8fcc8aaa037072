//! Watches the owners about whose failover this member decides, and performs that failover.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use raptor_api::AgentError;
use raptor_api::snapshots::{RecoverVolume, RevokeLease};
use raptor_model::lease::{Grantor, Lease, LeaseState, LeaseTerms};
use raptor_model::snapshot::RepositoryId;
use raptor_model::time::backoff;
use raptor_model::timeouts::MEMBER_QUERY_TIMEOUT;
use raptor_model::{AppRecord, AppRecords, EventKind, NodeId, Status};
use raptor_planner::services::failover::lease::GrantorRecord;
use raptor_planner::services::failover::lease::bucket::BucketWatch;
use raptor_planner::services::failover::{
    UnreachableOwner, lease_terms, plan_failover, shared_volume_obstacle, tenure,
};
use raptor_planner::services::replication::{RecoveryPlan, volume_group};
use raptor_planner::services::volumes::project_volume_name;
use raptor_sys::clock::wall_clock;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::controller_driver::{Controller, ReconcileResult, Requeue};
use crate::cluster::observations::FleetObservation;
use crate::cluster::view::ClusterView;
use crate::volumes::VolumeContext;
use crate::volumes::failover::bucket::BucketWatcher;
use crate::volumes::failover::grantor::{GrantedLease, set_failover_error};
use crate::volumes::recovery::{commit, prepare, unpack_on_new_owner};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The delay after the first failed attempt at a failover. It grows up to [`RETRY_INTERVAL_MAX`].
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(120);

/// Runs a watcher for each owner about whose failover this member decides.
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

/// Returns whether `me` has revoked the lease as its decider, but no failover has followed. Such a
/// revocation must be taken back, even if the document no longer asks for failover.
fn is_revocation_unfinished(
    id: &RepositoryId,
    app: &AppRecord,
    record: GrantorRecord,
    me: NodeId,
) -> bool {
    let terms = record.lease.terms;
    record.state == LeaseState::Revoked
        && terms.grantors.decider() == me
        && terms.tenure == tenure(app, id.owner)
}

/// Returns whether `me` decides on the failover of the owner in `id`, or still has a revocation to
/// take back.
fn decides_failover(
    id: &RepositoryId,
    app: &AppRecord,
    record: Option<GrantorRecord>,
    me: NodeId,
) -> bool {
    lease_terms(&id.app, app, id.owner).is_some_and(|terms| terms.grantors.decider() == me)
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
    let mut bucket = BucketWatcher::default();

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
        if terms.grantors.decider() != me {
            continue;
        }

        if let Grantor::Bucket(witness) = terms.grantors.witness
            && let Some(known) = known
            && let Some(record) = record.filter(|record| record.lease.terms == terms)
        {
            let error = bucket.error.clone();
            bucket.update(&agent, &id, witness, record.lease, known.granted_at.elapsed()).await;
            if bucket.error != error {
                set_failover_error(&agent, &id, bucket.error.clone());
                // The owner must not stay down for longer than the bucket does.
                failures = 0;
                retry_at = Instant::now();
            }
            if bucket.error.is_some() {
                continue;
            }
        }
        if !is_unreachable || Instant::now() < retry_at {
            continue;
        }

        let owner = describe_unreachable_owner(&seen, terms, known, &bucket);
        let error = match plan_failover(terms, owner) {
            Ok(Some(lease)) if bucket.is_renewed(lease) => {
                Some("its owner still renews its lease at the backup bucket".to_owned())
            }
            Ok(Some(lease)) => match fail_over(&agent, &id, lease, &bucket).await {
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

/// Collects what the planner needs to know about an unreachable owner and the other grantor.
fn describe_unreachable_owner(
    seen: &FleetObservation,
    terms: LeaseTerms,
    known: Option<GrantedLease>,
    bucket: &BucketWatcher,
) -> UnreachableOwner {
    let record =
        known.and_then(|known| known.record).filter(|record| record.state != LeaseState::Released);
    let standby =
        seen.members.get(&terms.grantors.standby).filter(|member| member.status == Status::Alive);
    UnreachableOwner {
        lease: record.map(|record| record.lease),
        silence: known.map_or_default(|known| known.granted_at.elapsed()),
        grantor_reachable_for: match terms.grantors.witness {
            Grantor::Member(_) => standby.map(|member| member.status_for),
            Grantor::Bucket(_) => bucket.watch.as_ref().map(BucketWatch::readable_for),
        },
    }
}

fn is_unreachable(seen: &FleetObservation, node: NodeId) -> bool {
    seen.members
        .get(&node)
        .is_some_and(|member| !matches!(member.status, Status::Alive | Status::Suspect))
}

/// Revokes `lease` at the other grantor and on this member, and then recovers the owner's volumes on
/// the standby.
async fn fail_over(
    agent: &VolumeContext,
    id: &RepositoryId,
    lease: Lease,
    bucket: &BucketWatcher,
) -> Result<(), AgentError> {
    let reject = |reason: &str| AgentError::Conflict(reason.to_owned());
    let apps = agent.cluster.apps();
    let granted = &agent.copies.granted;
    if let Some(obstacle) = shared_volume_obstacle(&apps, &id.app, id.owner) {
        return Err(reject(&obstacle));
    }

    let standby = lease.terms.grantors.standby;
    if let Grantor::Bucket(witness) = lease.terms.grantors.witness {
        granted.require_fresh_copies(agent, id, bucket.renewed_at).await?;
        bucket.revoke(agent, id, witness, lease).await?;
    } else {
        let heard_at = granted.all().await.get(id).map_or_default(|known| known.heard_at);
        let request =
            RevokeLease { repository: id.clone(), lease, silence: wall_clock().since(heard_at) };
        timeout(MEMBER_QUERY_TIMEOUT, agent.api.call_member(standby, &request))
            .await
            .map_err(|_| reject("its standby did not respond in time"))??;
    }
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
