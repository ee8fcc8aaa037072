//! Gives a kept volume a new snapshot before a backup, if its last snapshot was lost with its
//! standby. Nothing else takes snapshots of a volume that no service mounts.

use std::collections::BTreeSet;

use raptor_api::AgentError;
use raptor_api::snapshots::TakeSnapshot;
use raptor_model::snapshot::{RepositoryReport, SnapshotKind};
use raptor_model::{AppRecords, NodeId, Status};
use raptor_planner::services::copies::{
    VolumeGroup, holders_of_kept_volume, kept_volume_groups, latest_copy,
};

use crate::cluster::observations::FleetObservation;
use crate::volumes::VolumeContext;

/// Returns the kept volumes on members that were replicated, but have no copy in `repositories`.
pub(super) fn uncopied_volumes(
    apps: &AppRecords,
    seen: &FleetObservation,
    repositories: &[RepositoryReport],
) -> Vec<VolumeGroup> {
    let mut groups = Vec::new();
    for (app, record) in apps {
        groups.extend(kept_volume_groups(app, record, |volume| {
            holders_of_kept_volume(record, &volume.name).next().is_some()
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
    let is_alive = |node: &NodeId| seen.members[node].status == Status::Alive;
    if !is_alive(&group.owner) {
        let reason = "the members with the volume and its snapshots are unreachable";
        return Err(AgentError::Unavailable(reason.to_owned()));
    }

    let holders = seen.members.keys().copied().filter(|node| {
        is_alive(node) && !seen.members[node].role.is_worker() && seen.accept_config_of(*node).tasks
    });
    let kept: BTreeSet<String> = group.volumes.iter().map(|volume| volume.name.clone()).collect();
    let request = TakeSnapshot {
        kept,
        holder: holders.min_by_key(|node| {
            (seen.host_groups.are_on_same_host(*node, group.owner), *node == group.owner)
        }),
        ..TakeSnapshot::new(group.owner, &group.app, SnapshotKind::Scheduled, "")
    };
    agent.api.call_member(group.owner, &request).await.map(drop)
}
