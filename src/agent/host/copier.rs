//! The jobs and requests of the copier, the child process that works on volume snapshots.
//! `volumes/copier.rs` defines the output of each job.
//!
//! No job implements `Debug`, so that no password ends up in a log.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use raptor_api::AgentError;
use raptor_snapshots::{FileKind, PrivilegePolicy, SnapshotRequest};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A job that a copier process performs.
#[derive(Serialize, Deserialize)]
pub enum CopierJob {
    /// Takes a snapshot of volumes.
    Take(TakeSnapshotJob),
    /// Unpacks one volume of a snapshot into a directory.
    Unpack(UnpackVolumeJob),
    /// Resumes writers that an interrupted snapshot has left paused.
    Resume(ResumeWritersJob),
    /// Creates an empty repository.
    Create(CreateRepositoryJob),
    /// Copies snapshots to a repository with a new key.
    Rekey(RekeyJob),
    /// Copies snapshots to another member.
    Transfer(TransferJob),
    /// Deletes unneeded snapshots and data from a repository.
    Prune(PruneJob),
    /// Finds the damaged snapshots in a repository.
    Check(CheckSnapshotsJob),
    /// Performs a job with limited memory, because a worker may have forged its repository.
    Untrusted(Box<CopierJob>),
}

/// Takes a snapshot, and writes it to the repository of the [`CopierHandler`].
#[derive(Serialize, Deserialize)]
pub struct TakeSnapshotJob {
    /// The password with which the repository is encrypted.
    pub password: String,
    /// The volumes to include, and the other parameters of the snapshot.
    pub request: SnapshotRequest,
    /// The longest time for which the volumes' writers may be paused.
    pub pause_max: Duration,
}

/// Unpacks one volume of a snapshot from the repository of the [`CopierHandler`].
#[derive(Serialize, Deserialize)]
pub struct UnpackVolumeJob {
    /// The password with which the repository is encrypted.
    pub password: String,
    /// The directory for the repository's cache, which is locked during the job.
    pub scratch: PathBuf,
    /// The id of the snapshot that `directory` already contains, if any.
    pub base: Option<String>,
    /// The id of the snapshot to unpack.
    pub snapshot: String,
    /// The name of the volume within the snapshot.
    pub volume: String,
    /// The directory into which the volume is unpacked.
    pub directory: PathBuf,
    /// Whether the unpacked files keep their privileges. They are dropped for an untrusted
    /// snapshot.
    pub privileges: PrivilegePolicy,
    /// Whether the disk's reserve must stay free, because no app needs the files yet.
    pub spares_reserve: bool,
}

/// Resumes the tasks that were paused for a snapshot, if the guard process that should resume them
/// was killed.
#[derive(Serialize, Deserialize)]
pub struct ResumeWritersJob {
    /// The scratch directory of the interrupted [`TakeSnapshotJob`].
    pub scratch: PathBuf,
}

/// Creates an empty repository.
#[derive(Serialize, Deserialize)]
pub struct CreateRepositoryJob {
    /// The password with which the new repository is encrypted.
    pub password: String,
    /// The directory in which the repository is created.
    pub directory: PathBuf,
}

/// Copies the `kept` snapshots to a repository with a new key.
#[derive(Serialize, Deserialize)]
pub struct RekeyJob {
    /// The password of the existing repository.
    pub password: String,
    /// The directory of the existing repository.
    pub directory: PathBuf,
    /// The ids of the snapshots to copy.
    pub kept: BTreeSet<String>,
    /// The password with which the new repository is encrypted.
    pub new_password: String,
    /// The directory of the new repository.
    pub new_directory: PathBuf,
}

/// Copies snapshots from a local repository to the repository of the [`CopierHandler`].
#[derive(Serialize, Deserialize)]
pub struct TransferJob {
    /// The password of the local repository.
    pub password: String,
    /// The directory of the local repository.
    pub directory: PathBuf,
    /// The ids of the snapshots to copy.
    pub snapshots: BTreeSet<String>,
    /// The password of the repository that receives the snapshots.
    pub target_password: String,
    /// Whether the job's memory is limited, because a worker may have forged the local repository.
    pub is_untrusted: bool,
}

/// Removes everything from a repository that the `kept` snapshots do not need.
#[derive(Serialize, Deserialize)]
pub struct PruneJob {
    /// The password with which the repository is encrypted.
    pub password: String,
    /// The directory of the repository.
    pub directory: PathBuf,
    /// The ids of the snapshots to keep.
    pub kept: BTreeSet<String>,
    /// Whether the disk has enough free space to repack a large part of the repository.
    pub has_room: bool,
}

/// Finds out which of the `kept` snapshots in a repository are damaged.
#[derive(Serialize, Deserialize)]
pub struct CheckSnapshotsJob {
    /// The password with which the repository is encrypted.
    pub password: String,
    /// The directory of the repository.
    pub directory: PathBuf,
    /// The ids of the snapshots to check.
    pub kept: BTreeSet<String>,
}

/// A request that a copier sends to its agent during a job.
#[derive(Serialize, Deserialize)]
pub enum CopierRequest {
    /// Lists the repository's files of one kind.
    List(FileKind),
    /// Reads the repository's file with this kind and name.
    Read(FileKind, String),
    /// Writes the request's content to the repository's file with this kind and name.
    Write(FileKind, String),
    /// Asks for the tasks that write the volumes, as a `WriterList`. No new writer starts until the
    /// next request.
    FindWriters,
    /// Reports that the paused writers are running again.
    Resumed,
}

/// The agent's response to a [`CopierRequest`]: a JSON value, and any binary content.
pub type CopierResponse = Result<(Value, Bytes), AgentError>;

/// Serves the requests of a copier on behalf of the agent.
#[async_trait]
pub trait CopierHandler: Send {
    /// Responds to one request. `content` is the file's data for [`CopierRequest::Write`].
    async fn handle(&mut self, call: CopierRequest, content: Bytes) -> CopierResponse;
}

/// A handler that rejects all requests, for jobs that need only local files.
#[async_trait]
impl CopierHandler for () {
    async fn handle(&mut self, _: CopierRequest, _: Bytes) -> CopierResponse {
        Err(AgentError::Bug("this job has no session".to_owned()))
    }
}
