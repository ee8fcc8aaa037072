//! Gives a kept volume a new snapshot if its last snapshot was lost with its standby, or if a restore has
//! replaced its data. A volume that no service mounts gets no scheduled snapshots.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use raptor_api::AgentError;
use raptor_api::snapshots::TakeSnapshot;
use raptor_model::shell::quote_for_hint;
use raptor_model::snapshot::{RepositoryReport, SnapshotKind};
use raptor_model::{AppName, AppRecord, AppRecords, NodeId, Purpose, Status};
use raptor_planner::problems::faults::Fault;
use raptor_planner::services::replication::{
    KeptCopyState, KeptProtection, STANDBY_ABSENCE_MAX, StorageMembers, VolumeGroup,
    assess_kept_group, choose_kept_holder, holders_of_kept_volumes, is_kept_with_copies,
    kept_copy_state, kept_volume_groups,
};
use raptor_planner::services::restore::RestoreSnapshots;
use raptor_planner::services::volumes::AppVolume;
use tokio::sync::OwnedMutexGuard;

use crate::cluster::controller_driver::{Backoff, Controller, ReconcileResult, Requeue};
use crate::cluster::facts::Fact;
use crate::cluster::faults::Subsystem;
use crate::cluster::observations::FleetObservation;
use crate::cluster::view::ClusterView;
use crate::volumes::VolumeContext;

/// How often to check whether an unreachable standby has been absent for long enough.
const ABSENCE_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Returns the kept volumes on members that were replicated, and whose copy in `repositories` is in
/// this `state`.
pub(super) fn volumes_whose_copy_is(
    state: KeptCopyState,
    apps: &AppRecords,
    seen: &FleetObservation,
    repositories: &[RepositoryReport],
) -> Vec<VolumeGroup> {
    let mut groups = Vec::new();
    for (app, record) in apps {
        groups.extend(kept_volume_groups(app, record, |volume| {
            is_kept_with_copies(record, &volume.name)
                && kept_copy_state(record, volume, repositories) == state
        }));
    }
    groups.retain(|group| seen.members.contains_key(&group.owner));
    groups
}

/// Returns the other members that have snapshots of the kept `volumes`, unless they are dead or gone.
pub(super) fn reachable_holders(
    agent: &VolumeContext,
    record: &AppRecord,
    volumes: &[AppVolume],
) -> Vec<NodeId> {
    let view = agent.cluster.view().current();
    let mut holders = holders_of_kept_volumes(record, volumes);
    holders.retain(|node| {
        *node != view.me
            && view.document.admissions.members.contains_key(node)
            && !view.dead_members.contains(node)
    });
    holders.into_iter().collect()
}

/// Snapshots `group`, onto another member than its owner if there is one.
pub(super) async fn take_snapshot(
    agent: &VolumeContext,
    seen: &FleetObservation,
    group: &VolumeGroup,
) -> Result<(), AgentError> {
    if seen.members.get(&group.owner).is_none_or(|owner| owner.status != Status::Alive) {
        let reason = "the members with the volume and its snapshots are unreachable";
        return Err(AgentError::Unavailable(reason.to_owned()));
    }
    let record = agent.cluster.apps_with_removed().get(&group.app).cloned().unwrap_or_default();
    let holder = choose_kept_holder(&record, group, &storage_members(seen));
    snapshot_onto(agent, group, holder).await
}

/// Snapshots the kept volumes whose data `restore` has replaced, because their latest snapshot has
/// the discarded data. Returns a warning for each failure.
pub(crate) async fn snapshot_restored_volumes(
    agent: &VolumeContext,
    restore: &RestoreSnapshots,
) -> Result<Vec<String>, AgentError> {
    let is_restored = |volume: &AppVolume| {
        volume.node == Some(restore.node)
            && restore.volumes.iter().any(|restored| restored.name == volume.name)
    };

    let mut warnings = Vec::new();
    for (app, record) in agent.cluster.apps_with_removed().iter() {
        for group in kept_volume_groups(app, record, is_restored) {
            let seen = agent.cluster.observe_fleet().await?;
            if let Err(error) = take_snapshot(agent, &seen, &group).await {
                warnings.push(format!(
                    "the restored data of {app} has no snapshot yet ({error}); run `raptor volume \
                     snapshot {}`",
                    quote_for_hint(&group.volumes[0].name)
                ));
            }
        }
    }
    Ok(warnings)
}

/// Locks the apps that have kept the volume `name`, so that no snapshot records it half deleted.
pub(crate) async fn lock_apps_of(agent: &VolumeContext, name: &str) -> Vec<OwnedMutexGuard<()>> {
    let mut locks = Vec::new();
    for (app, record) in agent.cluster.apps_with_removed().iter() {
        if is_kept_with_copies(record, name) {
            locks.push(agent.copies.lock_app(app).await);
        }
    }
    locks
}

async fn snapshot_onto(
    agent: &VolumeContext,
    group: &VolumeGroup,
    holder: Option<NodeId>,
) -> Result<(), AgentError> {
    let request = TakeSnapshot { holder, ..TakeSnapshot::of(group, SnapshotKind::Scheduled, "") };
    let receipt = agent.api.call_member(group.owner, &request).await?;
    match receipt.left_out.iter().next() {
        Some((volume, reason)) => Err(AgentError::Conflict(format!("{volume}: {reason}"))),
        None => Ok(()),
    }
}

fn storage_members(seen: &FleetObservation) -> StorageMembers<'_> {
    let mut members = StorageMembers {
        available: BTreeSet::new(),
        awaited: BTreeSet::new(),
        host_groups: &seen.host_groups,
    };
    for (node, member) in &seen.members {
        if !member.role.may(Purpose::KeepSnapshots) || !seen.accept_config_of(*node).tasks {
            continue;
        }
        if member.status == Status::Alive {
            members.available.insert(*node);
        } else if member.status_for < STANDBY_ABSENCE_MAX {
            members.awaited.insert(*node);
        }
    }
    members
}

/// The controller that keeps a copy of this member's kept volumes on another member.
pub(super) struct KeptVolumeCopier {
    agent: VolumeContext,
    /// The last assessment that was acted on, by app name.
    handled: BTreeMap<AppName, KeptProtection>,
    announced: Vec<Fault>,
}

impl KeptVolumeCopier {
    pub(super) fn new(agent: &VolumeContext) -> Self {
        Self { agent: agent.clone(), handled: BTreeMap::new(), announced: Vec::new() }
    }

    /// Takes the snapshot that `protection` calls for, unless that has been done already.
    async fn protect(
        &mut self,
        group: &VolumeGroup,
        protection: &KeptProtection,
    ) -> Result<(), AgentError> {
        if let KeptProtection::NeedsSnapshot { holder, .. } = protection
            && self.handled.get(&group.app) != Some(protection)
        {
            snapshot_onto(&self.agent, group, Some(*holder)).await?;
        }
        self.handled.insert(group.app.clone(), protection.clone());
        Ok(())
    }
}

impl Controller for KeptVolumeCopier {
    const NAME: &'static str = "kept-volumes";
    const BACKOFF: Backoff = Backoff::up_to(Duration::from_secs(300));
    /// The records of the apps that have kept snapshots, and the version of the membership.
    type Input = (AppRecords, u64);

    fn input(view: &ClusterView) -> Self::Input {
        let mut apps = AppRecords::new();
        for (app, record) in view.document.apps_with_removed.iter() {
            if !record.data.kept_snapshots.is_empty() {
                apps.insert(app.clone(), Arc::clone(record));
            }
        }
        let membership_version = if apps.is_empty() { 0 } else { view.membership_version };
        (apps, membership_version)
    }

    async fn reconcile(&mut self, (apps, _): &Self::Input) -> ReconcileResult {
        let me = self.agent.cluster.me();
        let mut groups = Vec::new();
        for (app, record) in apps {
            groups.extend(kept_volume_groups(app, record, |volume| {
                volume.node == Some(me) && is_kept_with_copies(record, &volume.name)
            }));
        }
        self.handled.retain(|app, _| groups.iter().any(|group| group.app == *app));

        let mut result = Ok(Requeue::OnChange);
        let mut faults = Vec::new();
        for group in &groups {
            let seen = self.agent.cluster.observe_fleet().await?;
            let protection = assess_kept_group(&apps[&group.app], group, &storage_members(&seen));
            let mut report = |cause: Option<String>| {
                let volumes = group.volumes.iter().map(|volume| volume.name.clone()).collect();
                faults.push(Fault::KeptVolumesNotCopied { volumes, cause });
            };

            if let Err(error) = self.protect(group, &protection).await {
                report(Some(error.to_string()));
                result = Err(anyhow::Error::from(error).context(group.app.clone()));
            } else if protection == KeptProtection::AwaitsHolder {
                result = result.and(Ok(Requeue::After(ABSENCE_CHECK_INTERVAL)));
            } else if protection == KeptProtection::NoHolder {
                report(None);
            }
        }

        if faults != self.announced {
            let fact = Fact::Faults(Subsystem::KeptVolumes, faults.clone());
            self.agent.cluster.announce_fact(fact).await;
            self.announced = faults;
        }
        result
    }
}
