//! Gives a kept volume a new snapshot if its last snapshot was lost with its standby. A volume that no
//! service mounts gets no scheduled snapshots.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use raptor_api::AgentError;
use raptor_api::snapshots::TakeSnapshot;
use raptor_model::snapshot::{RepositoryReport, SnapshotKind};
use raptor_model::{AppRecords, NodeId, Status};
use raptor_planner::services::copies::{
    KeptProtection, STANDBY_ABSENCE_MAX, StorageMembers, VolumeGroup, assess_kept_group,
    choose_kept_holder, is_kept_with_copies, kept_volume_groups, latest_copy,
};

use crate::cluster::controller_driver::{Backoff, Controller, ReconcileResult, Requeue};
use crate::cluster::facts::Fact;
use crate::cluster::faults::{Fault, Subsystem};
use crate::cluster::observations::FleetObservation;
use crate::cluster::view::ClusterView;
use crate::volumes::VolumeContext;

/// How often to check whether an unreachable standby has been absent for long enough.
const ABSENCE_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Returns the kept volumes on members that were replicated, but have no copy in `repositories`.
pub(super) fn uncopied_volumes(
    apps: &AppRecords,
    seen: &FleetObservation,
    repositories: &[RepositoryReport],
) -> Vec<VolumeGroup> {
    let mut groups = Vec::new();
    for (app, record) in apps {
        groups.extend(kept_volume_groups(app, record, |volume| {
            is_kept_with_copies(record, &volume.name)
                && latest_copy(record, volume, repositories).is_none()
        }));
    }
    groups.retain(|group| seen.members.contains_key(&group.owner));
    groups
}

/// Snapshots `group`, onto another member than its owner if there is one.
pub(super) async fn take_snapshot(
    agent: &VolumeContext,
    seen: &FleetObservation,
    group: &VolumeGroup,
) -> Result<(), AgentError> {
    if seen.members[&group.owner].status != Status::Alive {
        let reason = "the members with the volume and its snapshots are unreachable";
        return Err(AgentError::Unavailable(reason.to_owned()));
    }
    let holder = choose_kept_holder(group.owner, &BTreeSet::new(), &storage_members(seen));
    snapshot_onto(agent, group, holder).await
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
        if member.role.is_worker() || !seen.accept_config_of(*node).tasks {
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
pub(super) struct KeptCopies {
    agent: VolumeContext,
    /// The last need for a snapshot that was met, by app name.
    handled: BTreeMap<String, KeptProtection>,
    announced: Vec<Fault>,
}

impl KeptCopies {
    pub(super) fn new(agent: &VolumeContext) -> Self {
        Self { agent: agent.clone(), handled: BTreeMap::new(), announced: Vec::new() }
    }

    /// Takes the snapshot that `protection` calls for, unless that has been done already.
    async fn protect(
        &mut self,
        group: &VolumeGroup,
        protection: KeptProtection,
    ) -> Result<(), AgentError> {
        if let KeptProtection::NeedsSnapshot { holder, .. } = protection
            && self.handled.get(&group.app) != Some(&protection)
        {
            snapshot_onto(&self.agent, group, Some(holder)).await?;
            self.handled.insert(group.app.clone(), protection);
        }
        Ok(())
    }
}

impl Controller for KeptCopies {
    const NAME: &'static str = "kept-volumes";
    const BACKOFF: Backoff = Backoff::up_to(Duration::from_secs(300));
    /// The records of the apps that have kept snapshots, and the version of the membership.
    type Input = (AppRecords, u64);

    fn input(view: &ClusterView) -> Self::Input {
        let mut apps = AppRecords::new();
        for (app, record) in view.document.apps_with_removed.iter() {
            if !record.ownership.data.kept_snapshots.is_empty() {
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

            if protection == KeptProtection::AwaitsHolder {
                result = result.and(Ok(Requeue::After(ABSENCE_CHECK_INTERVAL)));
            } else if protection == KeptProtection::NoHolder {
                report(None);
            } else if let Err(error) = self.protect(group, protection).await {
                report(Some(error.to_string()));
                result = Err(anyhow::Error::from(error).context(group.app.clone()));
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
