//! Plans the replication of volumes: which volumes are copied, which snapshots are kept, how well
//! each volume is protected, and what a recovery does.

mod coverage;
mod handover;
mod kept;
mod project_paths;
mod protection;
mod recovery;
mod retention;
mod status;
#[cfg(test)]
mod tests;
mod workers;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_model::snapshot::{RepositoryReport, Snapshot, SnapshotPolicy};
use raptor_model::volume_history::{Generation, VolumeHistory};
use raptor_model::{AppName, AppRecord, AppRecords, DataKey, NodeId, ServiceName};

use crate::services::volumes::{AppVolume, histories_of, volumes_of};

pub use coverage::{
    Exclusion, copy_exclusions, copy_exclusions_by_name, copy_policy, first_copy_size_max,
    grown_volumes, is_copied_at_any_size, volume_exclusion,
};
pub(crate) use handover::unique_snapshots;
pub use handover::{history_destinations, merge_history, missing_snapshots};
pub use kept::{
    KeptCopy, KeptCopyState, KeptProtection, StorageMembers, assess_kept_group, choose_kept_holder,
    holders_of_kept_volume, holders_of_kept_volumes, is_kept_with_copies, kept_copies,
    kept_copy_state, kept_volume_groups, kept_volumes,
};
pub(crate) use project_paths::split_by_path;
pub use project_paths::{paths_owned_by_author, written_paths_on};
pub use protection::{
    MissingCopy, assess_protection, missing_copies, protecting_standbys, unprotected_snapshots,
};
pub use recovery::{
    RecoveredVolume, RecoveryError, RecoveryPlan, plan_recovery, plan_recovery_in_place,
    snapshot_origin,
};
pub use retention::{RetentionInput, expire_snapshots, is_past_grace, unreplaced_copies};
pub use status::{MemberWithCopyReport, assess_replication};
pub use workers::{UploadError, WorkerUpload, destinations_for_workers};

/// How long a standby may be unreachable before it is replaced.
pub const STANDBY_ABSENCE_MAX: Duration = Duration::from_secs(600);

/// The time between two snapshots, unless the Compose file sets `every`.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(300);

/// The longest time for which a snapshot may pause tasks, unless the Compose file sets a limit.
const DEFAULT_PAUSE: Duration = Duration::from_secs(1);

/// The extra time for an upload before a copy counts as late. Two short intervals may be less than
/// an upload takes.
const UPLOAD_TIME: Duration = Duration::from_secs(20);

/// The replicated volumes of one app on one member.
///
/// Each snapshot covers all of them, so that a database stays consistent with the files that users
/// have uploaded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeGroup {
    /// The name of the app.
    pub app: AppName,
    /// The member that has the current data and takes the snapshots.
    pub owner: NodeId,
    /// The volumes in the group. There is at least one.
    pub volumes: Vec<AppVolume>,
    /// The copy policy of each entry of `volumes`, in the same order.
    pub(crate) policies: Vec<SnapshotPolicy>,
}

impl VolumeGroup {
    fn empty(app: &AppName, owner: NodeId) -> Self {
        Self { app: app.to_owned(), owner, volumes: Vec::new(), policies: Vec::new() }
    }

    /// Returns the number of standbys that the group needs: the highest `copies` among its volumes,
    /// or 1 by default.
    pub fn required_standbys(&self) -> usize {
        self.policies.iter().filter_map(|policy| policy.copies).max().unwrap_or(1) as usize
    }

    /// Returns the shortest snapshot interval among the volumes. A volume without `every` counts as
    /// five minutes.
    pub fn interval(&self) -> Duration {
        let interval = |policy: &SnapshotPolicy| {
            policy.every_ms.map_or(DEFAULT_INTERVAL, Duration::from_millis)
        };
        self.policies.iter().map(interval).min().unwrap_or(DEFAULT_INTERVAL)
    }

    /// Returns the age above which a standby's copy is reported as late.
    pub(super) fn age_max(&self) -> Duration {
        self.interval().saturating_mul(2).saturating_add(UPLOAD_TIME)
    }

    /// Returns for how long a snapshot may pause tasks: the highest limit among the volumes, or one
    /// second by default.
    pub fn max_pause(&self) -> Duration {
        let longest_ms = self.policies.iter().filter_map(|policy| policy.pause_ms).max();
        longest_ms.map_or(DEFAULT_PAUSE, Duration::from_millis)
    }

    /// Returns whether any of the volumes asks for automatic failover.
    pub fn asks_for_failover(&self) -> bool {
        self.policies.iter().any(|policy| policy.failover_ms.is_some())
    }

    /// Returns the names of the services that mount any volume of the group.
    pub fn services(&self) -> BTreeSet<&ServiceName> {
        self.volumes.iter().flat_map(|volume| &volume.services).collect()
    }
}

/// Groups the replicated volumes of an app by their owner. Volumes that have no owner yet are left
/// out.
pub fn volume_groups(app: &AppName, record: &AppRecord) -> Vec<VolumeGroup> {
    if record.owners.is_empty() {
        return Vec::new();
    }

    let mut groups = BTreeMap::new();
    for volume in
        volumes_of(app, record).into_iter().filter(|volume| coverage::is_copied(record, volume))
    {
        let Some(owner) = volume.node else { continue };
        let group = groups.entry(owner).or_insert_with(|| VolumeGroup::empty(app, owner));
        group.policies.push(copy_policy(record, &volume));
        group.volumes.push(volume);
    }
    groups.into_values().collect()
}

/// Returns the replicated volumes of an app on `owner`, or `None` if that member owns none.
pub fn volume_group(app: &AppName, record: &AppRecord, owner: NodeId) -> Option<VolumeGroup> {
    volume_groups(app, record).into_iter().find(|group| group.owner == owner)
}

/// Returns the epoch (the sequence number) of the current period of ownership of `volume`, or 0 if
/// the volume has no history.
pub fn current_epoch(record: &AppRecord, volume: &AppVolume) -> u64 {
    let generations = volume.ownership_keys.iter().filter_map(|key| record.volume_generation(key));
    generations.map(|generation| generation.epoch).max().unwrap_or(0)
}

/// Returns whether a move or a recovery has given a volume of `service` to a member other than
/// `node`.
///
/// `names` are the volumes that the service's task on `node` mounts.
pub fn has_volume_moved_away(
    app: &AppName,
    record: &AppRecord,
    service: &ServiceName,
    names: &[String],
    node: NodeId,
) -> bool {
    record.data.histories.values().any(|history| history.generations.len() > 1)
        && volumes_of(app, record).iter().any(|volume| {
            names.contains(&volume.name)
                && volume.services.iter().any(|name| name == service)
                && volume.node.is_some_and(|owner| owner != node)
                && generations(record, volume).count() > volume.ownership_keys.len()
        })
}

/// Returns all past and current generations (periods of ownership) of `volume`.
fn generations<'a>(
    record: &'a AppRecord,
    volume: &'a AppVolume,
) -> impl Iterator<Item = &'a Generation> {
    let histories = volume.ownership_keys.iter().filter_map(|key| record.data.histories.get(key));
    histories.flat_map(|history| history.generations.values())
}

/// Returns the volumes of an app that `node` once owned, and that another member owns now.
pub fn formerly_owned_volumes(app: &AppName, record: &AppRecord, node: NodeId) -> Vec<AppVolume> {
    let volumes = volumes_of(app, record);
    let is_lost = |volume: &&AppVolume| {
        volume.node.is_some()
            && generations(record, volume).any(|generation| generation.owner == node)
            && !volumes.iter().any(|used| used.name == volume.name && used.node == Some(node))
    };
    volumes.iter().filter(is_lost).cloned().collect()
}

/// Returns the content hashes of the earlier states from which the current data of an app's volumes
/// descends.
pub fn ancestor_content_hashes(record: &AppRecord) -> BTreeSet<String> {
    record
        .data
        .histories
        .values()
        .flat_map(VolumeHistory::earlier_content_hashes)
        .cloned()
        .collect()
}

/// Returns whether the current owner took `snapshot` after it last received `volume`.
///
/// The owner may also have snapshots from an earlier period in which it owned the volume.
fn is_of_present_data(record: &AppRecord, volume: &AppVolume, snapshot: &Snapshot) -> bool {
    let arrivals = generations(record, volume).filter(|generation| {
        let is_resumption = generation.previous_owner == Some(generation.owner);
        !is_resumption
    });
    let arrival_epoch = arrivals
        .filter(|arrival| Some(arrival.owner) == volume.node)
        .map(|arrival| arrival.epoch)
        .max();
    snapshot
        .volumes
        .get(&volume.name)
        .is_some_and(|taken| taken.epoch >= arrival_epoch.unwrap_or(0))
}

/// Returns the snapshot from which `volume` would be recovered, with its repository, or `None` if
/// there is no copy.
///
/// Undamaged snapshots come first. Among them, a snapshot of the current data beats all snapshots
/// of earlier owners, and a later epoch beats an earlier epoch, whatever the clocks say. For a
/// project directory, the snapshot has at least one of the written paths, but perhaps not all (see
/// `split_by_path`).
pub fn latest_copy<'a>(
    record: &AppRecord,
    volume: &AppVolume,
    repositories: impl IntoIterator<Item = &'a RepositoryReport>,
) -> Option<(&'a RepositoryReport, &'a Snapshot)> {
    let is_owner = |repository: &RepositoryReport| Some(repository.id.owner) == volume.node;
    let repositories = repositories.into_iter().filter(|repository| {
        repository.id.app == volume.app
            && (is_owner(repository)
                || generations(record, volume).any(|former| former.owner == repository.id.owner))
    });

    let histories = volume.ownership_keys.iter().filter_map(|key| record.data.histories.get(key));
    let first_epoch = histories.map(VolumeHistory::first_epoch).min().unwrap_or(0);
    let is_usable = |snapshot: &&Snapshot| {
        snapshot.kind.is_of_live_data()
            && snapshot.volumes.get(&volume.name).is_some_and(|taken| taken.epoch >= first_epoch)
    };
    let is_project = volume.ownership_keys.iter().any(DataKey::is_project_path);

    // `max_by_key` returns the last of equal elements, which is the newest snapshot of a
    // repository.
    let latest = repositories.filter_map(|repository| {
        let usable = repository.snapshots.iter().filter(is_usable).filter(|snapshot| {
            !is_project
                || !paths_owned_by_author(record, &repository.id, snapshot)
                    .is_disjoint(&volume.ownership_keys)
        });
        Some((repository, usable.max_by_key(|snapshot| !snapshot.is_damaged)?))
    });
    latest.max_by_key(|(repository, snapshot)| {
        let epoch = snapshot.volumes.get(&volume.name).map(|taken| taken.epoch);
        let is_present = is_owner(repository) && is_of_present_data(record, volume, snapshot);
        (!snapshot.is_damaged, is_present, epoch, snapshot.current_at)
    })
}

/// Makes the newest snapshots usable after the document was restored from a backup that predates a
/// move or a recovery of a volume.
///
/// Such snapshots belong to an owner that `apps` does not know, so this relabels their repositories
/// with the owner that `apps` records. Call this only for the repositories of a backup target,
/// which members have checked.
pub fn reattribute_repositories(apps: &AppRecords, repositories: &mut [RepositoryReport]) {
    for (app, record) in apps {
        for volume in volume_groups(app, record).iter().flat_map(|group| &group.volumes) {
            // If several members own paths of a project directory, an epoch does not tell which
            // have moved.
            let mut owners =
                histories_of(app, record, &volume.name).filter_map(VolumeHistory::owner);
            if owners.any(|owner| Some(owner) != volume.node) {
                continue;
            }

            let newest_known = latest_copy(record, volume, &*repositories)
                .map(|(_, snapshot)| snapshot.current_at);
            let is_later = |snapshot: &Snapshot| {
                let taken = snapshot.volumes.get(&volume.name);
                Some(snapshot.current_at) > newest_known
                    && taken.is_some_and(|taken| taken.epoch > current_epoch(record, volume))
            };
            for repository in repositories.iter_mut().filter(|repository| repository.id.app == *app)
            {
                if let Some(owner) = volume.node
                    && repository.snapshots.iter().any(is_later)
                {
                    repository.id.owner = owner;
                }
            }
        }
    }
}

/// Returns the members that no rule may remove because they may have the last copy of some data.
///
/// These are the standbys or predecessors of unreachable owners, and the members with snapshots
/// that never expire. Each member comes with a description of that data for the user.
pub fn last_copy_holders(
    apps: &AppRecords,
    is_reachable: impl Fn(NodeId) -> bool,
) -> Vec<(NodeId, String)> {
    let mut copies = Vec::new();
    for (app, record) in apps {
        for (owner, standbys) in
            record.ownership.standbys.iter().filter(|(owner, _)| !is_reachable(**owner))
        {
            let others = standbys.iter().filter(|node| *node != owner);
            copies.extend(others.map(|node| (*node, format!("the last copy of {app}'s data"))));
        }

        // A volume without standbys still has the old files that a move has left behind.
        for (key, history) in &record.data.histories {
            if let Some(owner) = history.owner()
                && !is_reachable(owner)
                && !record.ownership.standbys.contains_key(&owner)
                && let Some(former) = history.lineage().find(|earlier| earlier.owner != owner)
            {
                copies.push((former.owner, format!("the old files of {key} of {app}")));
            }
        }

        let holders = record.ownership.snapshot_holders.iter();
        copies.extend(holders.map(|node| (*node, format!("named snapshots of {app}"))));
    }
    copies
}
