//! Decides which written paths of a project directory a snapshot may provide.
//!
//! Several members can each own some paths of `APP.project`. A snapshot contains the whole
//! directory of its author, so it lacks the other members' paths, or has outdated or forged files
//! in their place.

use std::collections::BTreeSet;

use raptor_model::snapshot::{RepositoryId, Snapshot};
use raptor_model::volume_history::VolumeHistory;
use raptor_model::{AppRecord, DataKey, NodeId};

use crate::services::volumes::{AppVolume, project_volume_name};

/// Returns the written paths, such as `./data`, that the author of `snapshot` owned when it took
/// the snapshot.
pub fn paths_owned_by_author(
    record: &AppRecord,
    repository: &RepositoryId,
    snapshot: &Snapshot,
) -> BTreeSet<DataKey> {
    let mut paths = BTreeSet::new();
    let Some(taken) = snapshot.volumes.get(&project_volume_name(&repository.app)) else {
        return paths;
    };

    for (key, history) in &record.data.histories {
        let is_authored = if snapshot.kind.is_of_live_data() {
            was_owner(history, repository.owner, taken.epoch)
        } else {
            // A member sets files aside after it has lost their ownership, so the epoch says
            // nothing about them.
            history.was_ever_owned_by(repository.owner)
        };
        if key.is_project_path() && is_authored {
            paths.insert(key.clone());
        }
    }
    paths
}

/// Returns whether `node` owned the volume during `epoch`.
fn was_owner(history: &VolumeHistory, node: NodeId, epoch: u64) -> bool {
    let generations = || history.generations.values();
    let epochs = generations().map(|generation| generation.epoch);
    match epochs.filter(|start| *start <= epoch).max() {
        // Both sides of a network partition may have started a generation in this epoch.
        Some(start) => {
            generations().any(|generation| generation.epoch == start && generation.owner == node)
        }
        // Deleting a volume that has never left its member also deletes its early generations.
        None => generations().all(|generation| generation.owner == node),
    }
}

/// Returns the written paths whose current data is on `node`, including those of global services
/// and of earlier revisions.
pub fn written_paths_on(record: &AppRecord, node: NodeId) -> BTreeSet<DataKey> {
    let pinned = record.owners.iter().filter(|(_, owner)| **owner == node).map(|(key, _)| key);
    let global =
        record.ownership.global_volumes.iter().filter(|(_, owners)| owners.contains(&node));
    pinned.chain(global.map(|(key, _)| key)).filter(|key| key.is_project_path()).cloned().collect()
}

/// Splits a project directory into one volume for each path, because the latest copies of two paths
/// can be in different snapshots. Any other volume is returned as it is.
pub(crate) fn split_by_path(volume: &AppVolume) -> Vec<AppVolume> {
    if volume.ownership_keys.len() < 2
        || !volume.ownership_keys.iter().any(DataKey::is_project_path)
    {
        return vec![volume.clone()];
    }

    let with_key =
        |key: &DataKey| AppVolume { ownership_keys: [key.clone()].into(), ..volume.clone() };
    volume.ownership_keys.iter().map(with_key).collect()
}
