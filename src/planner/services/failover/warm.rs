//! Decides which snapshots a standby keeps unpacked, so that a failover has little to do.

use std::collections::BTreeSet;

use raptor_model::snapshot::{RepositoryId, RepositoryReport};
use raptor_model::{AppName, AppRecord, NodeId};

use crate::services::failover::may_fail_over;
use crate::services::replication::{latest_copy, volume_group};
use crate::services::restore::VolumeRestore;

/// The newest snapshots of the volumes that would fail over from one owner.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WarmCopy {
    /// The app and the owner.
    pub id: RepositoryId,
    /// The snapshot of each volume that has one.
    pub volumes: Vec<WarmVolume>,
}

/// The newest snapshot of one volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WarmVolume {
    /// The snapshot, as a failover would request it.
    pub restore: VolumeRestore,
    /// The size of the unpacked files.
    pub size_bytes: u64,
}

/// Returns the owners whose volumes would fail over to `standby`.
pub fn owners_protected_by(record: &AppRecord, standby: NodeId) -> impl Iterator<Item = NodeId> {
    let grantors = record.ownership.grantors.iter();
    let own = grantors.filter(move |(_, grantors)| grantors.standby == standby);
    own.filter(|_| may_fail_over(record)).map(|(owner, _)| *owner)
}

/// Returns whether `standby` has a use for the unpacked snapshot `volume`.
pub fn is_kept_warm(record: &AppRecord, standby: NodeId, volume: &VolumeRestore) -> bool {
    let app = &volume.repository.app;
    let mut groups =
        owners_protected_by(record, standby).filter_map(|owner| volume_group(app, record, owner));
    groups.any(|group| {
        group
            .volumes
            .iter()
            .any(|used| used.name == volume.name && used.is_docker_volume == volume.is_container)
    })
}

/// Returns the snapshots that `standby` should have unpacked. `repositories` are its own.
pub fn warm_copies(
    app: &AppName,
    record: &AppRecord,
    standby: NodeId,
    repositories: &[RepositoryReport],
) -> Vec<WarmCopy> {
    let mut names = BTreeSet::new();
    let mut copies = Vec::new();
    for owner in owners_protected_by(record, standby) {
        let Some(group) = volume_group(app, record, owner) else { continue };
        let mut volumes = Vec::new();
        for volume in group.volumes {
            let Some((repository, snapshot)) = latest_copy(record, &volume, repositories) else {
                continue;
            };
            // Several owners may have parts of the project directory, which has one staged volume.
            if snapshot.is_damaged || !names.insert(volume.name.clone()) {
                continue;
            }

            let size_bytes = snapshot.volumes[&volume.name].size_bytes;
            let restore = VolumeRestore {
                source: volume.name.clone(),
                name: volume.name,
                is_container: volume.is_docker_volume,
                repository: repository.id.clone(),
                holder: repository.holder,
                snapshot: snapshot.id.clone(),
                keys: volume.ownership_keys,
                kept_paths: BTreeSet::new(),
                computer: snapshot.computer.clone(),
            };
            volumes.push(WarmVolume { restore, size_bytes });
        }
        copies.push(WarmCopy { id: RepositoryId { app: app.clone(), owner }, volumes });
    }
    copies
}
