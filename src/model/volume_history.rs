//! `volumes.<app>` in the document: which members have owned each volume, and what they started
//! from.
//!
//! The histories are stored apart from the app's record, so they outlive `service rm`. A change of
//! owner only adds an entry. If both sides of a network partition change the owner, the merged
//! history is a tree, and every member picks the same branch.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::UnnamedVolume;
use crate::data_key::DataKey;
use crate::identity::NodeId;
use crate::time::Timestamp;

/// The histories of all data that has been deployed under one app name.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AppVolumeHistories {
    /// The ownership history of each volume.
    pub histories: BTreeMap<DataKey, VolumeHistory>,
    /// When the app was last removed. This tells successive apps of the same name apart.
    pub app_removed_at: Option<Timestamp>,
    /// The snapshots that each member has kept after a removal of the app.
    #[serde(deserialize_with = "readable_entries", skip_serializing_if = "BTreeMap::is_empty")]
    pub kept_snapshots: BTreeMap<NodeId, KeptSnapshots>,
    /// The volumes that the last removal of the app has yet to delete.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pending_deletions: Vec<PendingDeletion>,
    /// The volumes whose last restore was from a fork.
    #[serde(deserialize_with = "readable_entries", skip_serializing_if = "BTreeMap::is_empty")]
    pub restored_forks: BTreeMap<DataKey, RestoredFork>,
    /// Where the app mounted its anonymous volumes when it was removed, so that the next deploy
    /// reuses them. The keys are the names of the volumes.
    #[serde(deserialize_with = "readable_entries", skip_serializing_if = "BTreeMap::is_empty")]
    pub kept_unnamed_volumes: BTreeMap<String, UnnamedVolume>,
}

/// The record that a user has replaced the data of a volume with a fork.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredFork {
    /// The name of the fork that was restored.
    pub name: String,
    /// The id of the volume's ownership period ([`Generation`]) that was current when the fork was
    /// restored.
    pub generation: String,
}

/// A volume that a user has asked `service rm --volumes` to delete.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingDeletion {
    /// The name of the volume on its member.
    pub name: String,
    /// The member that has the volume.
    pub node: NodeId,
    /// True for a Docker volume, and false for a directory that raptor manages.
    pub is_container: bool,
}

/// The snapshots that one member keeps of a removed app, or of volumes that the app no longer mounts.
/// The removal records them, and the member keeps the record up to date.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KeptSnapshots {
    /// Whether the member has named snapshots or forks.
    pub has_named: bool,
    /// The owners whose volumes the member has snapshots of.
    pub owners: BTreeSet<NodeId>,
    /// The names of the kept volumes that the member has snapshots of. If the member is lost, this
    /// still tells that the user has not excluded them from replication.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub volumes: BTreeSet<String>,
}

/// Reads a map, and skips the entries that are malformed.
fn readable_entries<'de, D, K, V>(deserializer: D) -> Result<BTreeMap<K, V>, D::Error>
where
    D: serde::Deserializer<'de>,
    K: std::str::FromStr + Ord,
    V: DeserializeOwned,
{
    Ok(entries_of(&Value::deserialize(deserializer)?))
}

/// Returns the well-formed entries of a JSON object. Any other JSON value gives an empty map.
fn entries_of<K: std::str::FromStr + Ord, V: DeserializeOwned>(map: &Value) -> BTreeMap<K, V> {
    let entries = map.as_object().into_iter().flatten();
    entries
        .filter_map(|(key, value)| Some((key.parse::<K>().ok()?, V::deserialize(value).ok()?)))
        .collect()
}

impl AppVolumeHistories {
    /// Returns the readable parts of a malformed record, so that the known owners stay protected.
    pub(crate) fn salvage(json: &str) -> Self {
        let record: Value = serde_json::from_str(json).unwrap_or_default();
        let mut histories = BTreeMap::new();
        for (key, history) in record["histories"].as_object().into_iter().flatten() {
            let generations = entries_of(&history["generations"]);
            let checks = entries_of(&history["checks"]);
            histories.insert(key.as_str().into(), VolumeHistory { generations, checks });
        }

        Self {
            histories,
            app_removed_at: serde_json::from_value(record["app_removed_at"].clone()).ok(),
            kept_snapshots: entries_of(&record["kept_snapshots"]),
            pending_deletions: Vec::new(),
            restored_forks: BTreeMap::new(),
            kept_unnamed_volumes: entries_of(&record["kept_unnamed_volumes"]),
        }
    }

    /// Returns whether the current data of the volume `key` descends from the fork `name`. That is
    /// no longer true if a recovery has discarded the restore.
    pub fn continues_fork(&self, key: &DataKey, name: &str) -> bool {
        let Some(restored) = self.restored_forks.get(key) else { return false };
        let Some(history) = self.histories.get(key) else { return false };
        let Some(generation) = history.generations.get(&restored.generation) else { return false };
        restored.name == name
            && generation.epoch >= history.first_epoch()
            && history.includes_writes_of(generation)
    }

    /// Returns the ownership periods of all volumes of the app.
    pub fn generations(&self) -> impl Iterator<Item = &Generation> {
        self.histories.values().flat_map(|history| history.generations.values())
    }

    /// Returns whether the volume `key` already existed when the app was last removed.
    pub fn predates_app_removal(&self, key: &DataKey) -> bool {
        let Some(history) = self.histories.get(key) else { return false };
        let first_epoch = history.first_epoch();
        history.owner().is_some()
            && history.generations.values().any(|generation| {
                generation.epoch >= first_epoch && generation.app_removed_at != self.app_removed_at
            })
    }
}

/// The history of the owners of one volume.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeHistory {
    /// Every period of ownership, by its [`Generation::id`].
    pub generations: BTreeMap<String, Generation>,
    /// The results of checking former owners' files for writes that the current data lacks. The key
    /// is the [`Generation::id`] of the period in which the files were written. A malformed entry
    /// is ignored, which only causes a new check.
    #[serde(deserialize_with = "readable_entries")]
    pub checks: BTreeMap<String, ForkCheck>,
}

impl VolumeHistory {
    /// Returns the ownership period whose data the services use: the period with the highest epoch,
    /// and then the highest id. Clocks play no part, so a member that was cut off cannot win the
    /// volume back with a later write.
    pub fn current(&self) -> Option<&Generation> {
        self.generations.values().max_by_key(|generation| generation.epoch)
    }

    /// Returns the member that has the current data, or `None` if the volume has
    /// [ended](DataOrigin::Ended).
    pub fn owner(&self) -> Option<NodeId> {
        self.current().filter(|current| !current.is_end()).map(|current| current.owner)
    }

    /// Returns the [`Generation::epoch`] at which the present volume began. Earlier epochs belong
    /// to a deleted volume of the same name.
    pub fn first_epoch(&self) -> u64 {
        self.generations
            .values()
            .filter(|generation| matches!(generation.origin, DataOrigin::Recreated { .. }))
            .map(|generation| generation.epoch)
            .max()
            .unwrap_or(0)
    }

    /// Returns whether `node` owns the volume or has ever owned it.
    pub fn was_ever_owned_by(&self, node: NodeId) -> bool {
        self.generations.values().any(|generation| generation.owner == node)
    }

    /// Returns the latest period in which `node` owned the volume. The files that `node` has, or
    /// had last, were written in that period.
    pub fn last_generation_owned_by(&self, node: NodeId) -> Option<&Generation> {
        let own = self.generations.values().filter(|generation| generation.owner == node);
        own.max_by_key(|generation| generation.epoch)
    }

    /// Returns the current ownership period, followed by the periods that its data descends from,
    /// newest first.
    pub fn lineage(&self) -> impl Iterator<Item = &Generation> {
        std::iter::successors(self.current(), |child| {
            let parent = self.generations.get(child.origin.parent()?)?;
            // A malformed history must not form a cycle.
            (parent.epoch < child.epoch).then_some(parent)
        })
    }

    /// Returns the content hashes of earlier states of the current data. Files with such a hash
    /// hold no writes that the current data lacks.
    pub fn earlier_content_hashes(&self) -> impl Iterator<Item = &String> {
        self.lineage().filter_map(|generation| match &generation.origin {
            DataOrigin::Move { content, .. } | DataOrigin::Snapshot { content, .. } => {
                Some(content)
            }
            DataOrigin::Unrelated
            | DataOrigin::SameVolume { .. }
            | DataOrigin::Ended { .. }
            | DataOrigin::Recreated { .. } => None,
        })
    }

    /// Returns whether the current data includes every write that was made during `generation`.
    pub fn includes_writes_of(&self, generation: &Generation) -> bool {
        self.current() == Some(generation)
            || self.lineage().any(|later| later.continues(generation))
    }

    /// Returns the recorded result of checking the files of `generation` for writes that the
    /// current data lacks. Returns `None` if there is no result, or if it is outdated because a
    /// later recovery has gone back to older data.
    pub fn valid_fork_check(&self, generation: &Generation) -> Option<&ForkCheck> {
        let check = self.checks.get(&generation.id())?;
        self.lineage().any(|later| later.id() == check.compared_with).then_some(check)
    }
}

/// A period during which one member owns a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Generation {
    /// A counter that orders the ownership periods of a volume. It is greater than the epoch of
    /// every period that the writer of this entry knew.
    pub epoch: u64,
    /// The member that has the volume during this period.
    pub owner: NodeId,
    /// The member that owned the volume before this period, and whose failover lease therefore
    /// ends. `None` if there was no owner, or if the owner stays and keeps its lease.
    pub previous_owner: Option<NodeId>,
    /// The data with which the owner started.
    pub origin: DataOrigin,
    /// The value of [`AppVolumeHistories::app_removed_at`] when the generation began.
    pub app_removed_at: Option<Timestamp>,
    /// For a host path, the [host directory](crate::host_directory) whose stored copy has the files.
    /// That is the path itself, or a parent. `None` if the owner uses the original.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored_in: Option<String>,
}

impl Generation {
    /// Returns the generation's id, which is `EPOCH-OWNER`.
    pub fn id(&self) -> String {
        Self::id_of(self.epoch, self.owner)
    }

    /// Formats the id `EPOCH-OWNER`. A snapshot records both parts, so it identifies the generation
    /// in which it was taken.
    pub fn id_of(epoch: u64, owner: NodeId) -> String {
        format!("{epoch}-{}", owner.short())
    }

    /// Returns whether this entry marks the [end](DataOrigin::Ended) of the volume.
    pub fn is_end(&self) -> bool {
        matches!(self.origin, DataOrigin::Ended { .. })
    }

    /// Returns whether this ownership period directly follows `earlier`, in such a way that no
    /// write of `earlier` counts as lost. That is false after a recovery from a snapshot.
    pub fn continues(&self, earlier: &Self) -> bool {
        match &self.origin {
            DataOrigin::SameVolume { parent }
            | DataOrigin::Ended { parent }
            | DataOrigin::Recreated { parent }
            | DataOrigin::Move { parent, .. } => *parent == earlier.id(),
            DataOrigin::Unrelated | DataOrigin::Snapshot { .. } => false,
        }
    }
}

/// The data with which a [`Generation`] started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum DataOrigin {
    /// The data has no known predecessor: the owner started with an empty volume, or with whatever
    /// files it had under that name.
    Unrelated,
    /// The new period uses the same files as the previous period. Either the owner stays the same,
    /// or both owners use one Docker engine.
    SameVolume {
        /// The id of the generation that wrote the files.
        parent: String,
    },
    /// A copy that was made after the previous owner had stopped its tasks.
    Move {
        /// The id of the generation that wrote the copied data.
        parent: String,
        /// The [content hash](crate::snapshot::SnapshotVolume::content) of the copy.
        content: String,
    },
    /// A snapshot. The writes that followed the snapshot are missing.
    Snapshot {
        /// The id of the generation in which the snapshot was taken.
        parent: String,
        /// The [content hash](crate::snapshot::SnapshotVolume::content) of the snapshot.
        content: String,
        /// When the snapshot was taken.
        taken_at: Timestamp,
        /// The last time at which the volume was known to be unchanged since the snapshot.
        current_at: Timestamp,
    },
    /// The volume has no owner any more: a user has deleted it, or another app has adopted it. The
    /// history stays, because former owners may still have outdated files.
    Ended {
        /// The id of the volume's last generation.
        parent: String,
    },
    /// A new volume with the name of a volume that has [ended](Self::Ended). Whatever it starts
    /// with, the writes of the old volume do not count as missing.
    Recreated {
        /// The id of the generation that ended the old volume.
        parent: String,
    },
}

impl DataOrigin {
    /// Returns the id of the generation that this origin follows, or `None` for
    /// [`Self::Unrelated`].
    pub fn parent(&self) -> Option<&String> {
        match self {
            Self::Unrelated => None,
            Self::SameVolume { parent }
            | Self::Ended { parent }
            | Self::Recreated { parent }
            | Self::Move { parent, .. }
            | Self::Snapshot { parent, .. } => Some(parent),
        }
    }
}

/// The record that a former owner's files contain no writes that could still be lost. There are
/// four ways to reach that result: the files were saved as a fork, they equal an earlier state of
/// the current data, a user deleted them, or they did not exist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForkCheck {
    /// The id of the volume's ownership period ([`Generation`]) that was current when the files
    /// were checked.
    pub compared_with: String,
    /// Whether the former owner still had the files. If not, a snapshot may be the only trace of
    /// their writes.
    pub had_files: bool,
    /// True if the fork lacks some paths, which therefore exist only in the old volume.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_partial: bool,
    /// The member that received the fork, if the files needed a fork.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fork_holder: Option<NodeId>,
}
