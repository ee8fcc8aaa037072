//! Decides which snapshots a full member accepts from a worker.
//!
//! Restores and recoveries choose a snapshot by its volumes, epoch, kind and name. The member that
//! keeps the repository therefore checks these against the document before the snapshot enters its
//! catalog.

use std::collections::BTreeSet;

use raptor_model::snapshot::{
    BEFORE_RESTORE_PREFIX, REPLACED_FILES_PREFIX, Snapshot, SnapshotKind, is_valid_name,
};
use raptor_model::{AppName, AppRecord, NodeId, Timestamp};

use crate::services::forks::leftovers;
use crate::services::replication::{current_epoch, generations, kept_volumes};
use crate::services::volumes::{AppVolume, volumes_of};
use crate::workers::Worker;

/// The number of hexadecimal digits in a snapshot's id.
const ID_DIGITS: usize = 64;

/// The number of hexadecimal digits in the hash of a volume's content.
const CONTENT_DIGITS: usize = 32;

/// The most forks that a worker's repository may have. The same limit applies to snapshots from
/// before a restore.
const SET_ASIDE_MAX: usize = 10;

/// The reason why a full member rejects a worker's upload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UploadError {
    /// The receiving member is neither a standby nor a volume owner of the app.
    #[error("a worker may send snapshots only to the app's standbys and volume owners")]
    WrongDestination,
    /// The worker has no right to send this kind of snapshot of the volume.
    #[error("a worker may send snapshots only of its own volumes")]
    NotOwner,
    /// The snapshot has a later epoch than the volume has in the document.
    #[error("the worker's snapshot claims a history of the volume that this member does not know")]
    UnknownHistory,
    /// The snapshot has no volumes, or an invalid id, name or content hash.
    #[error("the worker's snapshot has an invalid id, name or content hash")]
    Malformed,
    /// The repository has reached its limit of forks, or of snapshots from before a restore.
    #[error(
        "the worker has too many snapshots of this kind; delete one with `raptor volume forget`"
    )]
    TooMany,
}

/// Returns the members to which a worker may send snapshots of an app. Only the full members among
/// them keep repositories.
pub fn destinations_for_workers(record: &AppRecord) -> BTreeSet<NodeId> {
    let standbys = record.ownership.standbys.values().flatten();
    standbys.chain(record.owners.values()).copied().collect()
}

/// A worker's attempt to write to its repository on the full member `holder`.
#[derive(Debug, Clone, Copy)]
pub struct WorkerUpload<'a> {
    /// The worker that sends the snapshot.
    pub worker: &'a Worker,
    /// The full member that stores the repository.
    pub holder: NodeId,
    /// The name of the app whose volumes the repository has.
    pub app: &'a AppName,
    /// The app's record in the document, against which the upload is checked.
    pub record: &'a AppRecord,
}

impl WorkerUpload<'_> {
    /// Checks that the worker may write to the repository at all.
    ///
    /// # Errors
    ///
    /// Fails if the holder has no part in the app's data, or if the worker has never owned any of
    /// that data.
    pub fn check_access(&self) -> Result<(), UploadError> {
        // A kept volume has no standby, so any full member may have to take its snapshot.
        if kept_volumes(self.app, self.record).iter().any(|volume| self.owns(volume)) {
            return Ok(());
        }
        if !destinations_for_workers(self.record).contains(&self.holder) {
            return Err(UploadError::WrongDestination);
        }
        if !volumes_of(self.app, self.record).iter().any(|volume| self.has_owned(volume)) {
            return Err(UploadError::NotOwner);
        }
        Ok(())
    }

    /// Checks a snapshot that the worker adds, or that it declares to be still current.
    ///
    /// # Errors
    ///
    /// Fails if the snapshot could be chosen in place of another member's snapshot.
    pub fn check_snapshot(&self, snapshot: &Snapshot) -> Result<(), UploadError> {
        self.check_access()?;

        // restic would resolve a prefix, or `latest`, to a snapshot that the worker writes later.
        if !is_digest(&snapshot.id, ID_DIGITS)
            || !self.has_valid_name(snapshot)
            || snapshot.volumes.is_empty()
        {
            return Err(UploadError::Malformed);
        }

        // A former owner only sets its own writes aside, and a user must ask for those by name.
        let is_allowed = |volume: &&AppVolume| match snapshot.kind {
            SnapshotKind::Fork => self.has_leftover(volume),
            SnapshotKind::BeforeRestore => self.has_owned(volume),
            SnapshotKind::Scheduled | SnapshotKind::BeforeDeploy | SnapshotKind::Manual => {
                self.owns(volume)
            }
        };
        let mut volumes = kept_volumes(self.app, self.record);
        if destinations_for_workers(self.record).contains(&self.holder) {
            volumes.extend(volumes_of(self.app, self.record));
        }
        for (name, taken) in &snapshot.volumes {
            let allowed = volumes.iter().filter(|volume| volume.name == *name).filter(is_allowed);
            let Some(current_epoch) =
                allowed.map(|volume| current_epoch(self.record, volume)).max()
            else {
                return Err(UploadError::NotOwner);
            };
            if taken.epoch > current_epoch {
                return Err(UploadError::UnknownHistory);
            }
            // A recovery copies the hash into the document.
            if !is_digest(&taken.content, CONTENT_DIGITS) {
                return Err(UploadError::Malformed);
            }
        }
        Ok(())
    }

    /// Checks a snapshot that the worker adds to a repository which already has the snapshots
    /// `known`.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::check_snapshot`], or if the worker already has too many forks or
    /// snapshots from before a restore. Those never expire.
    pub fn check_addition(
        &self,
        snapshot: &Snapshot,
        known: &[Snapshot],
    ) -> Result<(), UploadError> {
        self.check_snapshot(snapshot)?;

        let same_kind = known.iter().filter(|earlier| earlier.kind == snapshot.kind);
        if !snapshot.kind.is_of_live_data() && same_kind.count() >= SET_ASIDE_MAX {
            return Err(UploadError::TooMany);
        }
        Ok(())
    }

    fn has_leftover(&self, volume: &AppVolume) -> bool {
        leftovers(self.app, self.record).iter().any(|leftover| {
            leftover.name == volume.name && leftover.generation.owner == self.worker.member.id
        })
    }

    fn owns(&self, volume: &AppVolume) -> bool {
        volume.node == Some(self.worker.member.id)
    }

    fn has_owned(&self, volume: &AppVolume) -> bool {
        self.owns(volume)
            || generations(self.record, volume).any(|former| former.owner == self.worker.member.id)
    }

    /// Returns whether the name of `snapshot` is valid for its kind.
    ///
    /// Forks and snapshots from before a restore must be named `KIND-WORKER-TIME`, so that they
    /// cannot pass for another member's snapshots.
    fn has_valid_name(&self, snapshot: &Snapshot) -> bool {
        let kind = match snapshot.kind {
            SnapshotKind::Scheduled => return snapshot.name.is_empty(),
            SnapshotKind::Manual | SnapshotKind::BeforeDeploy => {
                return is_valid_name(&snapshot.name);
            }
            SnapshotKind::Fork => "fork",
            SnapshotKind::BeforeRestore if snapshot.name.starts_with(REPLACED_FILES_PREFIX) => {
                REPLACED_FILES_PREFIX
            }
            SnapshotKind::BeforeRestore => BEFORE_RESTORE_PREFIX,
        };

        let prefix = format!("{kind}-{}-", self.worker.member.name);
        let Some(time) = snapshot.name.strip_prefix(&prefix) else { return false };
        is_valid_name(time) && time.len() == Timestamp::default().format_compact().len()
    }
}

fn is_digest(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}
