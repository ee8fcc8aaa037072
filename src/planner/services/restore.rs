//! Describes a restore of snapshots into volumes.

use std::collections::BTreeSet;

use raptor_model::snapshot::{RepositoryId, Snapshot};
use raptor_model::{AppName, DataKey, NodeId};
use serde::{Deserialize, Serialize};

/// Restores volumes for a user, and then records the new owner of each volume that no app uses. The
/// agent completes both steps even if the client disconnects.
#[derive(Debug, Serialize, Deserialize)]
pub struct RestoreVolumes {
    /// The volumes to restore, and the member on which to restore them.
    pub restore: RestoreSnapshots,
    /// The snapshot from which all of the volumes are restored.
    pub snapshot: Snapshot,
}

/// Unpacks snapshots into volumes on one member. The replaced files are first saved as a snapshot,
/// and the tasks that use the volumes are restarted afterwards.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RestoreSnapshots {
    /// The member on which to restore the volumes.
    pub node: NodeId,
    /// The app to which the volumes belong.
    pub app: AppName,
    /// The volumes to restore. A project directory appears once for each snapshot that provides
    /// some of its paths.
    pub volumes: Vec<VolumeRestore>,
    /// How to treat volumes that already exist on the member.
    pub mode: RestoreMode,
    /// The backup target from which to read the snapshots. `None` reads them from the members that
    /// store them.
    #[serde(default)]
    pub from: Option<String>,
}

/// How a restore treats the volumes that already exist on its member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestoreMode {
    /// Replaces the files of existing volumes.
    Replace,
    /// Creates new volumes, and fails if one of them exists.
    Create,
    /// Restores volumes for their next owner. Fails if another recovery has made the member the
    /// owner in the meantime.
    BecomeOwner,
    /// Only unpacks the files in advance, so that the later [`Self::BecomeOwner`] request that
    /// completes a move has little to write. A request without volumes removes the unpacked files.
    Stage,
}

/// One volume to restore, and the snapshot from which to restore it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRestore {
    /// The volume's name on the member where it is restored.
    pub name: String,
    /// True for a Docker volume, and false for a plain directory.
    pub is_container: bool,
    /// The repository that contains the snapshot.
    pub repository: RepositoryId,
    /// The member that has the repository.
    pub holder: NodeId,
    /// The id of the snapshot to restore.
    pub snapshot: String,
    /// The volume's name in the snapshot.
    pub source: String,
    /// The volume's keys in the app's record. Only these paths of a project directory are replaced.
    /// Without keys, the whole volume is replaced.
    #[serde(default)]
    pub keys: BTreeSet<DataKey>,
    /// The paths of a project directory whose files the restore must not touch. The paths that the
    /// deployed app has on that member are kept in any case.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub kept_paths: BTreeSet<DataKey>,
    /// In a recovery, the identity of the host on which the snapshot was taken. See
    /// [`Snapshot::computer`].
    #[serde(default)]
    pub computer: Option<String>,
}
