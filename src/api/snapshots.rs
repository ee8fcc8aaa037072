//! Requests about the snapshots of volumes. One that names a `node` is passed on to that member.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_model::lease::{Lease, LeaseAction};
use raptor_model::snapshot::{
    DataName, LeftOut, Snapshot, SnapshotKind, StoreId, StoreReport, StoreSpace,
};
use raptor_model::{Name, NodeId, Timestamp};
use raptor_planner::services::copies::RecoveryPlan;
use raptor_planner::services::plan::DataMove;
use serde::{Deserialize, Serialize};

use crate::WriteRequest;

/// The stores of all members.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListSnapshots;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct SnapshotList {
    pub stores: Vec<StoreReport>,
    /// The members that do not answer, and may have more.
    pub silent: Vec<Name>,
}

/// The stores of the member that is asked.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListOwnSnapshots;

/// Takes a snapshot of the volumes that `node` owns of an app.
#[derive(Debug, Serialize, Deserialize)]
pub struct TakeSnapshot {
    pub node: NodeId,
    pub app: String,
    pub kind: SnapshotKind,
    pub name: String,
    /// The volume that the operator has named. No size limit applies to it, and the request fails if the
    /// snapshot cannot include it.
    #[serde(default)]
    pub required: Option<String>,
    /// The full member that stores the snapshot instead of the standbys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holder: Option<NodeId>,
}

impl TakeSnapshot {
    /// A request that requires no particular volume.
    pub fn new(node: NodeId, app: &str, kind: SnapshotKind, name: &str) -> Self {
        Self {
            node,
            app: app.to_owned(),
            kind,
            name: name.to_owned(),
            required: None,
            holder: None,
        }
    }
}

/// The response to [`TakeSnapshot`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct SnapshotReceipt {
    /// The members that have stored the snapshot.
    pub holders: Vec<NodeId>,
    /// The volumes that the snapshot lacks, by name.
    pub left_out: BTreeMap<DataName, LeftOut>,
}

/// Asks which members share a computer.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetComputers;

/// Asks a member for the id of its Docker engine. The response is `None` if no engine responds.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetEngineId;

/// Asks which data must move before some members are removed, and which data would be lost.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct PlanEvacuation {
    /// The members that go, including evicted members whose machines go.
    pub leaving: BTreeMap<NodeId, Name>,
    /// Those of them whose machines are destroyed, together with any members that run inside.
    pub destroyed: BTreeSet<NodeId>,
    /// Those of them whose machines no longer exist, according to their compute driver.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub vanished: BTreeSet<NodeId>,
    /// The members in [`Self::destroyed`] whose disks the caller does not check for data. The plan reports
    /// "unknown data" for such a member if it is unreachable.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unchecked: BTreeSet<NodeId>,
    /// True if the removal follows at once. The leaving members get [`RefuseData`] first, so that a plan
    /// without moves and losses stays true.
    #[serde(default)]
    pub is_final: bool,
}

impl PlanEvacuation {
    /// Builds the request for evicting one member. With `destroys_machine`, the member must be reachable, and the
    /// plan includes the members that run inside its machine.
    pub fn of_member(node: NodeId, name: Name, destroys_machine: bool) -> Self {
        let mut request = Self { leaving: [(node, name)].into(), ..Self::default() };
        if destroys_machine {
            request.destroyed.insert(node);
            request.unchecked.insert(node);
        }
        request
    }
}

/// Makes a member that is about to be removed accept no data for a minute.
///
/// The response is a conflict if the receiver or `node` itself knows that services have data on `node`. If
/// `node` is unreachable, only the receiver's document counts. If `node` is alive, it must confirm.
#[derive(Debug, Serialize, Deserialize)]
pub struct RefuseData {
    pub node: NodeId,
}

/// Asks a full member whether a [`RefuseData`] is in effect on it.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetDataRefusal;

#[derive(Debug, Serialize, Deserialize)]
pub struct ForgetSnapshot {
    pub node: NodeId,
    pub store: StoreId,
    pub id: String,
}

/// Reads all data of a store, and removes what is damaged.
#[derive(Debug, Serialize, Deserialize)]
pub struct CheckStore {
    pub node: NodeId,
    pub store: StoreId,
    /// Only asks where it is.
    #[serde(default)]
    pub only_locates: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StoreCheck {
    /// The folder and the file that restic needs, on the store's member.
    pub repository: String,
    pub password_file: String,
    /// The snapshots that have lost data, as [`Snapshot::label`] names them.
    pub damaged: Vec<String>,
}

/// Performs `restore` for a user, and then records the new owner of each volume that no app uses. The agent
/// completes both steps even if the client disconnects.
#[derive(Debug, Serialize, Deserialize)]
pub struct RestoreVolumes {
    pub restore: RestoreSnapshots,
    /// The snapshot from which all of the volumes are restored.
    pub snapshot: Snapshot,
}

/// Unpacks snapshots into volumes of `node`. What they replace is saved first, and the tasks that use it
/// start again afterwards.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RestoreSnapshots {
    pub node: NodeId,
    pub app: String,
    /// A project directory appears once for each snapshot that provides some of its paths.
    pub volumes: Vec<VolumeRestore>,
    pub mode: RestoreMode,
    /// The backup target that has the snapshots; none: their holders do.
    #[serde(default)]
    pub from: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestoreMode {
    Replace,
    /// Refuses if a volume exists.
    Create,
    /// Refuses if the member has become the owner meanwhile, by another recovery.
    TakeOver,
    /// Only unpacks, so that the `TakeOver` which ends a move has little to write. Without volumes, it
    /// removes what was unpacked.
    Stage,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct VolumeRestore {
    pub name: String,
    pub is_container: bool,
    pub store: StoreId,
    pub holder: NodeId,
    pub snapshot: String,
    /// The volume's name in the snapshot.
    pub source: String,
    /// Its keys in the app's record. Only these paths of a project directory are replaced. Without keys, the
    /// whole volume is replaced.
    #[serde(default)]
    pub keys: BTreeSet<String>,
    /// Paths of a project directory that keep their files, besides those that the deployed app has there.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub kept_paths: BTreeSet<String>,
    /// In a recovery, [`Snapshot::computer`].
    #[serde(default)]
    pub computer: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Restored {
    /// The snapshots that have the replaced files. Only a move or a recovery can create more than one.
    pub saved_as: Vec<DataName>,
    pub warnings: Vec<String>,
    /// The volumes that stay as they are, because their last owner uses the same Docker engine.
    #[serde(default)]
    pub shared: BTreeSet<String>,
}

/// Starts a volume from its latest copy, with the others that its app has on the same member.
#[derive(Debug, Serialize, Deserialize)]
pub struct RecoverVolume {
    pub volume: String,
    /// The member that gets it; none: the one that has the copy, if it fits.
    pub target: Option<NodeId>,
    pub is_dry_run: bool,
    /// The backup target whose copies count; none: those of the members.
    #[serde(default)]
    pub from: Option<String>,
    /// Who asks for it, as `USER@COMPUTER`, for the journal. `None` for an automatic failover.
    #[serde(default)]
    pub operator: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Recovery {
    #[serde(flatten)]
    pub plan: RecoveryPlan,
    #[serde(flatten)]
    pub restored: Restored,
}

/// An owner's request to a grantor.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RequestLease {
    /// The app and the owner.
    pub store: StoreId,
    pub lease: Lease,
    pub action: LeaseAction,
}

/// Releases a lease before its app is removed, so that the app cannot fail over if a partition hides the removal.
#[derive(Debug, Serialize, Deserialize)]
pub struct SuspendFailover {
    pub store: StoreId,
    /// The member that releases the lease. If it is the owner, it also requests no new lease for a minute.
    pub node: NodeId,
}

/// The witness asks the standby to agree to a failover. A refusal says why for people.
#[derive(Debug, Serialize, Deserialize)]
pub struct RevokeLease {
    pub store: StoreId,
    pub lease: Lease,
    /// The time since the witness has granted it.
    pub silence: Duration,
}

/// Sends the latest snapshots, project folders and local images of all apps to a backup target.
#[derive(Debug, Serialize, Deserialize)]
pub struct BackUpVolumes {
    /// Its name in `backup.targets`, as in the next two.
    pub target: String,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct VolumesBackedUp {
    pub sent_bytes: u64,
    /// By volume, the moment whose data the target has.
    pub volumes: BTreeMap<String, Timestamp>,
    /// What the target lacks, and why.
    pub errors: Vec<String>,
    /// Why old files could not be deleted.
    pub left: Option<String>,
}

/// The stores at a backup target: of this cluster, and of those from which it was restored.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListBackedUpSnapshots {
    pub target: String,
}

/// Gets the project folders and local images that no member has from a backup target. The answer has
/// warnings.
#[derive(Debug, Serialize, Deserialize)]
pub struct FetchAppFiles {
    pub target: String,
}

/// Asks the coordinator how data could move.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PlanMoves {
    /// The caller checks that the target is not drained: it may have ended that a moment ago.
    Service { app: String, service: String, target: NodeId },
    Drain {
        /// A member, and the members inside its machine.
        sources: BTreeSet<NodeId>,
        /// Whether the caller will skip the moves. That matters for the services without data.
        leaves_data: bool,
    },
    /// Like `Drain`, but only `targets` may get the data.
    Evacuate { source: NodeId, targets: BTreeSet<NodeId> },
}

/// Carries out a planned move. If the caller hangs up before the services have stopped, the move ends.
#[derive(Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MoveData(pub DataMove);

/// Marks a member as drained, and carries out the moves in order, even if the caller hangs up. No further move
/// begins once the mark is removed. The response has the result of each move.
#[derive(Debug, Serialize, Deserialize)]
pub struct DrainMember {
    pub mark: WriteRequest,
    pub moves: Vec<DataMove>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Moved {
    pub sent_bytes: u64,
    /// From the stop of the tasks until the target may start them.
    pub handover_ms: u64,
    /// The volumes that the source has deleted, because a snapshot has their last state.
    pub removed: BTreeSet<String>,
    #[serde(flatten)]
    pub restored: Restored,
}

/// Begins to use a store of the member that is asked. Nothing is deleted from it while a session is open.
#[derive(Debug, Serialize, Deserialize)]
pub struct OpenStore {
    pub store: StoreId,
    pub may_create: bool,
}

/// It has no `Debug`, so that no log gets it.
#[derive(Clone, Serialize, Deserialize)]
pub struct StoreSession {
    /// Random. It ends after two minutes without a request.
    pub id: String,
    pub password: String,
    /// The latest snapshot that is whole.
    pub latest: Option<Snapshot>,
    /// What an upload may add. `None` without [`OpenStore::may_create`], or if the disk does not report its size.
    pub space: Option<StoreSpace>,
    /// The present ids of snapshots, by the ids that they had before the store got a new key.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub new_ids: BTreeMap<String, String>,
}

/// `kind` is `config`, `key`, `index`, `snapshot` or `pack`. The answer has the id and the size of each.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListStoreFiles {
    pub session: String,
    pub kind: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct GetStoreFile {
    pub session: String,
    pub kind: String,
    pub id: String,
}

/// The file is the body.
#[derive(Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PutStoreFile(pub GetStoreFile);

/// The answer is what the store has got in a day, if its snapshots tell that.
#[derive(Debug, Serialize, Deserialize)]
pub struct CloseStore {
    pub session: String,
    pub outcome: SessionOutcome,
}

/// Ages are by the owner's monotonic clock, so that its wall clock decides nothing.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SessionOutcome {
    Nothing,
    /// Only from here on does a snapshot count.
    Added {
        snapshot: Box<Snapshot>,
        age: Duration,
    },
    /// The volumes were still as in the snapshot `id`.
    Unchanged {
        id: String,
        age: Duration,
    },
    /// The store should be checked.
    FoundDamage,
}
