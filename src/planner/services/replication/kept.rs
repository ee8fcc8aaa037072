//! Finds the last snapshots of kept volumes, which no service mounts any more, and decides when a lost
//! snapshot is replaced. These snapshots stay on their members and in backups until the volumes are
//! deleted.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::snapshot::{RepositoryReport, Snapshot, SnapshotKind, SnapshotPolicy};
use raptor_model::{AppName, AppRecord, NodeId};

use crate::host_groups::HostGroups;
use crate::services::host_directories::is_managed;
use crate::services::replication::{VolumeGroup, current_epoch, latest_copy};
use crate::services::volumes::{AppVolume, data_name, volumes_of};

/// The last snapshot of a kept volume, or of one path of a kept project directory.
#[derive(Debug, Clone)]
pub struct KeptCopy<'a> {
    /// The name of the volume.
    pub name: String,
    /// The member that has the volume.
    pub owner: NodeId,
    /// The repository that has the snapshot.
    pub repository: &'a RepositoryReport,
    /// The snapshot, which may be damaged.
    pub snapshot: &'a Snapshot,
}

/// Returns the volumes that `app` still owns although it was removed, or has stopped mounting them.
/// A project directory has an entry for each path. The driver of a kept volume is not recorded, so
/// [`AppVolume::is_docker_volume`] is always false.
pub fn kept_volumes(app: &AppName, record: &AppRecord) -> Vec<AppVolume> {
    if record.owners.is_empty() {
        return Vec::new();
    }
    let mounted = volumes_of(app, record);

    let mut kept = Vec::new();
    for (key, owner) in &record.owners {
        let name = data_name(app, record, key);
        if is_managed(record, key) && mounted.iter().all(|volume| volume.name != name) {
            kept.push(AppVolume {
                app: app.to_owned(),
                services: Vec::new(),
                key: String::new(),
                name,
                is_docker_volume: false,
                is_external: false,
                is_original: false,
                node: Some(*owner),
                ownership_keys: [key.clone()].into(),
            });
        }
    }
    kept
}

/// Returns the latest snapshot in `repositories` of each of the [`kept_volumes`] that has any.
pub fn kept_copies<'a>(
    app: &AppName,
    record: &AppRecord,
    repositories: impl IntoIterator<Item = &'a RepositoryReport> + Clone,
) -> impl Iterator<Item = KeptCopy<'a>> {
    kept_volumes(app, record).into_iter().filter_map(move |volume| {
        let (repository, snapshot) = latest_copy(record, &volume, repositories.clone())?;
        Some(KeptCopy { owner: volume.node?, name: volume.name, repository, snapshot })
    })
}

/// How the latest snapshot of a kept volume relates to the volume's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeptCopyState {
    /// The snapshot has the data.
    Current,
    /// A restore has replaced the data since the snapshot.
    Outdated,
    /// There is no snapshot.
    Missing,
}

/// Judges the latest snapshot of the kept `volume` in `repositories`.
///
/// A restore on the owner first saves the old data, and a restore elsewhere starts a new epoch.
pub fn kept_copy_state(
    record: &AppRecord,
    volume: &AppVolume,
    repositories: &[RepositoryReport],
) -> KeptCopyState {
    let Some((_, latest)) = latest_copy(record, volume, repositories) else {
        return KeptCopyState::Missing;
    };
    let epoch = latest.volumes.get(&volume.name).map(|taken| taken.epoch);

    let of_owner = repositories.iter().filter(|repository| {
        repository.id.app == volume.app && Some(repository.id.owner) == volume.node
    });
    let is_restored = of_owner.flat_map(|repository| &repository.snapshots).any(|snapshot| {
        snapshot.kind == SnapshotKind::BeforeRestore
            && snapshot.volumes.contains_key(&volume.name)
            && snapshot.at > latest.current_at
    });

    if is_restored || epoch < Some(current_epoch(record, volume)) {
        KeptCopyState::Outdated
    } else {
        KeptCopyState::Current
    }
}

/// Returns the members that have recorded snapshots of the kept volume `name`, including members that
/// are gone. The result is empty if the volume was never replicated.
pub fn holders_of_kept_volume<'a>(
    record: &'a AppRecord,
    name: &'a str,
) -> impl Iterator<Item = NodeId> + 'a {
    let holders = record.data.kept_snapshots.iter();
    holders.filter(move |(_, kept)| kept.volumes.contains(name)).map(|(holder, _)| *holder)
}

/// Returns whether the kept volume `name` was replicated while it was in use.
pub fn is_kept_with_copies(record: &AppRecord, name: &str) -> bool {
    holders_of_kept_volume(record, name).next().is_some()
}

/// The full members that may store snapshots.
pub struct StorageMembers<'a> {
    /// The members that are reachable.
    pub available: BTreeSet<NodeId>,
    /// The members that are unreachable, but not yet for so long that they are replaced.
    pub awaited: BTreeSet<NodeId>,
    /// Which members share a host.
    pub host_groups: &'a HostGroups,
}

/// What a group of kept volumes needs in order to have a copy on another member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeptProtection {
    /// The best available member has a copy, and no copy was lost.
    Complete,
    /// A member with a copy is unreachable, and may return soon.
    AwaitsHolder,
    /// The copy is lost, and no other member could store a new one.
    NoHolder,
    /// A new snapshot is needed.
    NeedsSnapshot {
        /// The member that should store the snapshot.
        holder: NodeId,
        /// The members whose copies are lost. The remaining copies may be older than those.
        lost: BTreeSet<NodeId>,
    },
}

/// Returns the members that have recorded snapshots of any of the kept `volumes`.
pub fn holders_of_kept_volumes(record: &AppRecord, volumes: &[AppVolume]) -> BTreeSet<NodeId> {
    volumes.iter().flat_map(|volume| holders_of_kept_volume(record, &volume.name)).collect()
}

/// Chooses the member that stores a snapshot of the kept volumes in `group`. Another host is best,
/// and then a member that has earlier snapshots, because it needs only the differences.
pub fn choose_kept_holder(
    record: &AppRecord,
    group: &VolumeGroup,
    members: &StorageMembers<'_>,
) -> Option<NodeId> {
    let holders = holders_of_kept_volumes(record, &group.volumes);
    members.available.iter().copied().min_by_key(|node| {
        let is_beside = members.host_groups.are_on_same_host(*node, group.owner);
        (is_beside, *node == group.owner, !holders.contains(node))
    })
}

/// Decides what the kept volumes in `group` need in order to have a copy on another member.
pub fn assess_kept_group(
    record: &AppRecord,
    group: &VolumeGroup,
    members: &StorageMembers<'_>,
) -> KeptProtection {
    let holders = holders_of_kept_volumes(record, &group.volumes);
    if !holders.is_disjoint(&members.awaited) {
        return KeptProtection::AwaitsHolder;
    }

    let lost = &holders - &members.available;
    let chosen = choose_kept_holder(record, group, members);
    let Some(holder) = chosen.filter(|node| *node != group.owner) else {
        return if lost.is_empty() { KeptProtection::Complete } else { KeptProtection::NoHolder };
    };

    let has_all = group
        .volumes
        .iter()
        .all(|volume| holders_of_kept_volume(record, &volume.name).any(|node| node == holder));
    // The owner stores a snapshot itself while no other member can, so its snapshot may be the newest.
    if has_all && lost.is_empty() && !holders.contains(&group.owner) {
        return KeptProtection::Complete;
    }
    KeptProtection::NeedsSnapshot { holder, lost }
}

/// Groups the [`kept_volumes`] that `is_selected` accepts by their owner, for a requested snapshot.
pub fn kept_volume_groups(
    app: &AppName,
    record: &AppRecord,
    is_selected: impl Fn(&AppVolume) -> bool,
) -> Vec<VolumeGroup> {
    let mut groups = BTreeMap::new();
    for volume in kept_volumes(app, record).into_iter().filter(is_selected) {
        let Some(owner) = volume.node else { continue };
        let group = groups.entry(owner).or_insert_with(|| VolumeGroup::empty(app, owner));

        if let Some(project) = group.volumes.iter_mut().find(|known| known.name == volume.name) {
            project.ownership_keys.extend(volume.ownership_keys);
        } else {
            group.volumes.push(volume);
            group.policies.push(SnapshotPolicy::default());
        }
    }
    groups.into_values().collect()
}
