//! The requests that snapshot, restore, move and back up volumes, and those that manage leases for
//! failover.
//!
//! An agent forwards a request that has a `node` field to that member.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_model::lease::{Lease, LeaseAction};
use raptor_model::snapshot::{
    DataName, OmissionReason, RepositoryId, RepositoryReport, RepositorySpace, Snapshot,
    SnapshotKind,
};
use raptor_model::{AppName, Name, NodeId, ServiceName, TaskId, Timestamp};
use raptor_planner::services::evacuation::HistoryCopy;
use raptor_planner::services::forks::ForkedUntil;
use raptor_planner::services::plan::DataMove;
use raptor_planner::services::replication::{RecoveryPlan, VolumeGroup};
use serde::{Deserialize, Serialize};

use crate::WriteRequest;

/// Requests the snapshot repositories of all members, with their snapshots.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListSnapshots;

/// A list of snapshot repositories, either on the members or at a backup target.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct SnapshotList {
    /// The repositories that were found, with their snapshots.
    pub repositories: Vec<RepositoryReport>,
    /// The unreachable members, which may have more repositories.
    pub silent: Vec<Name>,
}

/// Requests the snapshot repositories of the member that receives this request.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListOwnSnapshots;

/// Takes a snapshot of those volumes of an app that one member owns.
#[derive(Debug, Serialize, Deserialize)]
pub struct TakeSnapshot {
    /// The member that owns the volumes.
    pub node: NodeId,
    /// The app whose volumes to snapshot.
    pub app: AppName,
    /// Why the snapshot is taken.
    pub kind: SnapshotKind,
    /// The name to give the snapshot.
    pub name: String,
    /// The volume that the operator has named. No size limit applies to it, and the request fails
    /// if the snapshot cannot include it.
    #[serde(default)]
    pub required: Option<String>,
    /// The full member that stores the snapshot instead of the standbys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holder: Option<NodeId>,
    /// The names of the kept volumes to snapshot instead of the volumes that services mount.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub kept: BTreeSet<String>,
}

impl TakeSnapshot {
    /// Creates a request that requires no particular volume, and that stores the snapshot on the
    /// standbys.
    pub fn new(node: NodeId, app: &AppName, kind: SnapshotKind, name: &str) -> Self {
        Self {
            node,
            app: app.to_owned(),
            kind,
            name: name.to_owned(),
            required: None,
            holder: None,
            kept: BTreeSet::new(),
        }
    }

    /// Creates a request like [`Self::new`] for `group`, whose volumes may be kept volumes.
    pub fn of(group: &VolumeGroup, kind: SnapshotKind, name: &str) -> Self {
        let kept = group.volumes.iter().filter(|volume| volume.services.is_empty());
        Self {
            kept: kept.map(|volume| volume.name.clone()).collect(),
            ..Self::new(group.owner, &group.app, kind, name)
        }
    }
}

/// The response to [`TakeSnapshot`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct SnapshotReceipt {
    /// The members that have stored the snapshot.
    pub holders: Vec<NodeId>,
    /// The volumes that the snapshot does not include, by name, with the reason for each.
    pub left_out: BTreeMap<DataName, OmissionReason>,
}

/// Asks which members share a host.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetHosts;

/// Asks a member for the id of its Docker engine. The response is `None` if no engine responds.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetEngineId;

/// Asks which data must move before some members are removed, and which data would be lost.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct PlanEvacuation {
    /// The members to be removed, including already evicted members whose machines are to be
    /// destroyed.
    pub leaving: BTreeMap<NodeId, Name>,
    /// The leaving members whose machines will be destroyed, together with any members that run
    /// inside those machines.
    pub destroyed: BTreeSet<NodeId>,
    /// The leaving members whose machines no longer exist, according to their compute driver.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub vanished: BTreeSet<NodeId>,
    /// The members in [`Self::destroyed`] whose disks the caller does not check for data. The plan
    /// reports "unknown data" for such a member if it is unreachable.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unchecked: BTreeSet<NodeId>,
    /// True if the members are removed right after this request. They are first sent
    /// [`RejectData`], so that no new data arrives and a plan without moves and losses stays valid.
    /// The request also copies the snapshots that have reached them until then.
    #[serde(default)]
    pub is_final: bool,
    /// True if the snapshot history on an unreachable standby does not count as a loss. A rule
    /// must be able to replace a dead machine without an operator.
    #[serde(default)]
    pub gives_up_unreachable_history: bool,
}

impl PlanEvacuation {
    /// Builds the request for evicting one member. With `destroys_machine`, the member must be
    /// reachable, and the plan includes the members that run inside its machine.
    pub fn of_member(node: NodeId, name: Name, destroys_machine: bool) -> Self {
        let mut request = Self { leaving: [(node, name)].into(), ..Self::default() };
        request.gives_up_unreachable_history = true;
        if destroys_machine {
            request.destroyed.insert(node);
            request.unchecked.insert(node);
        }
        request
    }
}

/// Makes a member that is about to be removed accept no new data for a minute.
///
/// The request fails with a conflict if services have data on `node`, as far as the receiver or
/// `node` itself knows. If `node` is alive, it must confirm the request. If `node` is unreachable,
/// only the receiver's document counts.
#[derive(Debug, Serialize, Deserialize)]
pub struct RejectData {
    /// The member that is about to be removed.
    pub node: NodeId,
}

/// Asks a full member whether it currently rejects new data because of a [`RejectData`] request.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetDataRejection;

/// Deletes one snapshot from a repository.
#[derive(Debug, Serialize, Deserialize)]
pub struct ForgetSnapshot {
    /// The member that has the repository.
    pub node: NodeId,
    /// The repository that contains the snapshot.
    pub repository: RepositoryId,
    /// The id of the snapshot to delete.
    pub id: String,
}

/// Verifies all data in a snapshot repository, and removes what is damaged.
#[derive(Debug, Serialize, Deserialize)]
pub struct CheckRepository {
    /// The member that has the repository.
    pub node: NodeId,
    /// The repository to verify.
    pub repository: RepositoryId,
    /// Whether to only return the repository's location, without verifying it.
    #[serde(default)]
    pub only_locates: bool,
}

/// Adds the snapshots of a repository to the same repository on another member. The response is the
/// member that has received them.
#[derive(Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct CopyHistory(pub HistoryCopy);

/// The response to [`CheckRepository`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RepositoryCheck {
    /// The repository's directory on its member, for use with restic.
    pub repository: String,
    /// The path of the file with the repository's password, on the same member.
    pub password_file: String,
    /// The snapshots that have lost data, as [`Snapshot::name_or_short_id`] names them.
    pub damaged: Vec<String>,
}

/// The result of restoring snapshots into volumes.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct VolumeRestoreResult {
    /// The snapshots that have the replaced files. Only a move or a recovery can create more than
    /// one.
    pub saved_as: Vec<DataName>,
    /// Messages for the user about problems that did not stop the restore.
    pub warnings: Vec<String>,
    /// The volumes that stay as they are, because their last owner uses the same Docker engine.
    #[serde(default)]
    pub shared: BTreeSet<String>,
    /// The tasks that were stopped while the data of their volumes was replaced. A late report can
    /// still show them as ready, so a caller that waits for the services must ignore them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub stopped_tasks: BTreeSet<TaskId>,
}

/// Recovers a volume from its latest snapshot on another member, together with the app's other
/// volumes that had the same owner.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RecoverVolume {
    /// The name of the volume to recover.
    pub volume: String,
    /// The member that becomes the owner. `None` chooses the member that has the snapshot, if that
    /// member is suitable.
    pub target: Option<NodeId>,
    /// Whether to only return the plan, without changing anything.
    pub is_dry_run: bool,
    /// The backup target from which to take the snapshots. `None` uses the snapshots on the
    /// members.
    #[serde(default)]
    pub from: Option<String>,
    /// The user who requests the recovery, as `USER@HOST`, for the journal. `None` for an automatic
    /// failover.
    #[serde(default)]
    pub operator: Option<String>,
}

/// The response to [`RecoverVolume`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct VolumeRecoveryResult {
    /// Which snapshots the recovery uses, and which member becomes the owner.
    #[serde(flatten)]
    pub plan: RecoveryPlan,
    /// The result of restoring those snapshots.
    #[serde(flatten)]
    pub restored: VolumeRestoreResult,
}

/// A volume owner's request to renew or release the lease that allows it to run its tasks. It is
/// sent to one of the two members that grant the lease.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RequestLease {
    /// Identifies the app and the owner to which the lease applies.
    #[serde(flatten, with = "crate::migration")]
    pub repository: RepositoryId,
    /// The lease that the request is about.
    pub lease: Lease,
    /// What the grantor should do with the lease.
    pub action: LeaseAction,
}

/// Releases a lease before its app is removed, so that the app cannot fail over if a partition
/// hides the removal.
#[derive(Debug, Serialize, Deserialize)]
pub struct SuspendFailover {
    /// Identifies the app and the owner to which the lease applies.
    pub repository: RepositoryId,
    /// The member that releases the lease. If it is the owner, it also requests no new lease for a
    /// minute.
    pub node: NodeId,
}

/// Prepares this member for a shutdown of its machine. It releases its leases, and moves the data of
/// apps with automatic failover to their standbys. The response describes the outcome for each app.
#[derive(Debug, Serialize, Deserialize)]
pub struct HandOver;

/// The witness's request that the standby revoke an owner's lease, so that a failover can start. If
/// the standby rejects it, the error explains why to the user.
#[derive(Debug, Serialize, Deserialize)]
pub struct RevokeLease {
    /// Identifies the app and the owner to which the lease applies.
    pub repository: RepositoryId,
    /// The lease to revoke.
    pub lease: Lease,
    /// The time since the witness last granted the lease.
    pub silence: Duration,
}

/// Uploads the latest snapshots, project directories and local images of all apps to a backup
/// target.
#[derive(Debug, Serialize, Deserialize)]
pub struct BackUpVolumes {
    /// The name of the backup target in `backup.targets`, or of a
    /// [`crate::relayed_target::RelayedTarget`] on the receiving member.
    pub target: String,
}

/// The response to [`BackUpVolumes`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct VolumeBackupResult {
    /// The number of bytes that were uploaded.
    pub sent_bytes: u64,
    /// The point in time of each volume's data at the backup target, by volume name.
    pub volumes: BTreeMap<String, Timestamp>,
    /// Messages that say what could not be backed up, and why.
    pub errors: Vec<String>,
    /// Why outdated files could not be deleted from the backup target.
    pub left: Option<String>,
}

/// Requests the snapshot repositories at a backup target. They include those of the clusters from
/// which this cluster was restored.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListBackedUpSnapshots {
    /// The name of the backup target in `backup.targets`.
    pub target: String,
}

/// Downloads from a backup target the project directories and local images that no member has. The
/// response is a list of warnings.
#[derive(Debug, Serialize, Deserialize)]
pub struct FetchAppFiles {
    /// The name of the backup target in `backup.targets`.
    pub target: String,
}

/// Asks the coordinator to plan moves of data between members, without performing them.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PlanMoves {
    /// Plans the move of one service's data.
    Service {
        /// The name of the service's app.
        app: AppName,
        /// The service whose data should move.
        service: ServiceName,
        /// The member that should get the data. The caller must check that this member is not
        /// drained, because the coordinator may not know yet that a drain has just been cancelled.
        target: NodeId,
    },
    /// Plans the moves that take all data off some members.
    Drain {
        /// The member to drain, and the members that run inside its machine.
        sources: BTreeSet<NodeId>,
        /// Whether the caller will skip the moves. That affects the plan for the services without
        /// data.
        leaves_data: bool,
    },
    /// Plans the moves that take all data off one member, and limits where the data may go.
    Evacuate {
        /// The member whose data should move.
        source: NodeId,
        /// The only members that may get the data.
        targets: BTreeSet<NodeId>,
    },
}

/// Performs a planned move of data. If the caller disconnects before the services have stopped, the
/// move is cancelled.
#[derive(Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MoveData(pub DataMove);

/// Marks a member as drained, and performs the moves in order, even if the caller disconnects. No
/// further move begins once the mark is removed. The response has the result of each move.
#[derive(Debug, Serialize, Deserialize)]
pub struct DrainMember {
    /// The write that marks the member as drained in the document.
    pub mark: WriteRequest,
    /// The moves to perform, in order.
    pub moves: Vec<DataMove>,
}

/// The result of moving volumes to another member.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct VolumeMoveResult {
    /// The number of bytes that were transferred.
    pub sent_bytes: u64,
    /// The milliseconds from stopping the tasks until the target member was allowed to start them.
    pub handover_ms: u64,
    /// The volumes that the source has deleted, because a snapshot has their last state.
    pub removed: BTreeSet<String>,
    /// The result of restoring the volumes on the target member.
    #[serde(flatten)]
    pub restored: VolumeRestoreResult,
}

/// Opens a session on a snapshot repository of the receiving member. Nothing is deleted from the
/// repository while a session is open.
#[derive(Debug, Serialize, Deserialize)]
pub struct OpenRepository {
    /// The repository to open.
    pub repository: RepositoryId,
    /// Whether to create the repository if it does not exist.
    pub may_create: bool,
}

/// An open session on a snapshot repository. It does not implement `Debug`, so that the password
/// cannot end up in a log.
#[derive(Clone, Serialize, Deserialize)]
pub struct RepositorySession {
    /// The session's random id. The session expires after two minutes without a request.
    pub id: String,
    /// The password that decrypts the repository.
    pub password: String,
    /// The latest undamaged snapshot in the repository.
    pub latest: Option<Snapshot>,
    /// How many bytes an upload may add. `None` without [`OpenRepository::may_create`], or if the
    /// disk does not report its size.
    pub space: Option<RepositorySpace>,
    /// Maps the id that a snapshot had before the repository got a new key to the snapshot's
    /// current id.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub new_ids: BTreeMap<String, String>,
}

/// Lists the files of one kind in a snapshot repository. The response has the id and the size in
/// bytes of each file.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListRepositoryFiles {
    /// The id of an open [`RepositorySession`].
    pub session: String,
    /// The kind of the files: `config`, `key`, `index`, `snapshot` or `pack`.
    pub kind: String,
}

/// Downloads one file from a snapshot repository.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetRepositoryFile {
    /// The id of an open [`RepositorySession`].
    pub session: String,
    /// The kind of the file: `config`, `key`, `index`, `snapshot` or `pack`.
    pub kind: String,
    /// The file's id, as [`ListRepositoryFiles`] returns it.
    pub id: String,
}

/// Uploads one file, which is the request's body, to a snapshot repository.
#[derive(Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PutRepositoryFile(pub GetRepositoryFile);

/// Closes a session on a snapshot repository. The response is the repository's incoming traffic in
/// bytes per day, or `None` if there is no estimate.
#[derive(Debug, Serialize, Deserialize)]
pub struct CloseRepository {
    /// The id of the [`RepositorySession`] to close.
    pub session: String,
    /// What the caller has done or found during the session.
    pub outcome: SessionOutcome,
}

/// What a session has done to a snapshot repository.
///
/// Ages are measured by the owner's monotonic clock, so that a wrong wall clock has no effect.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SessionOutcome {
    /// The session has nothing to record.
    Nothing,
    /// The session has uploaded a snapshot. The snapshot only becomes valid when the session is
    /// closed with this outcome.
    Added {
        /// The snapshot that was uploaded.
        snapshot: Box<Snapshot>,
        /// The time since the snapshot was taken.
        age: Duration,
    },
    /// No snapshot was needed, because the volumes still matched an existing snapshot.
    Unchanged {
        /// The id of the snapshot that the volumes matched.
        id: String,
        /// The time since the volumes were compared with the snapshot.
        age: Duration,
    },
    /// The session has copied snapshots from the same repository on another member.
    Copied {
        /// The snapshots, oldest first, with the ids that they have in this repository.
        snapshots: Vec<Snapshot>,
        /// Which of the snapshots the other member has already searched for forks.
        forked_until: ForkedUntil,
    },
    /// The caller has found damaged data, so the repository should be verified.
    FoundDamage,
}
