//! The jobs and the calls of the child process that copies volumes. `volumes/copier.rs` has the output of each job.
//!
//! No job implements `Debug`, so that no log gets a password.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use raptor_api::AgentError;
use raptor_snapshots::{FileKind, Privileges, SnapshotRequest};
use serde::{Deserialize, Serialize};
use serde_json::Value;

#[derive(Serialize, Deserialize)]
pub enum CopierJob {
    Take(TakeJob),
    Unpack(UnpackJob),
    Resume(ResumeJob),
    Create(CreateJob),
    Rekey(RekeyJob),
    Prune(PruneJob),
    Check(CheckJob),
    /// A job on a store that a worker may have forged. Its memory is limited.
    Untrusted(Box<CopierJob>),
}

/// Takes a snapshot, and writes it to the store of the [`CopierHandler`].
#[derive(Serialize, Deserialize)]
pub struct TakeJob {
    pub password: String,
    pub request: SnapshotRequest,
    pub pause_max: Duration,
}

/// Unpacks one volume of a snapshot from the store of the [`CopierHandler`].
#[derive(Serialize, Deserialize)]
pub struct UnpackJob {
    pub password: String,
    pub scratch: PathBuf,
    /// The snapshot that `folder` has now.
    pub base: Option<String>,
    pub snapshot: String,
    pub volume: String,
    pub folder: PathBuf,
    pub privileges: Privileges,
}

/// Resumes the writers that a killed guard has left paused.
#[derive(Serialize, Deserialize)]
pub struct ResumeJob {
    pub scratch: PathBuf,
}

/// Creates an empty store.
#[derive(Serialize, Deserialize)]
pub struct CreateJob {
    pub password: String,
    pub folder: PathBuf,
}

/// Copies the `kept` snapshots to a store with a new key.
#[derive(Serialize, Deserialize)]
pub struct RekeyJob {
    pub password: String,
    pub folder: PathBuf,
    pub kept: BTreeSet<String>,
    pub new_password: String,
    pub new_folder: PathBuf,
}

/// Removes everything that the `kept` snapshots do not need.
#[derive(Serialize, Deserialize)]
pub struct PruneJob {
    pub password: String,
    pub folder: PathBuf,
    pub kept: BTreeSet<String>,
    pub has_room: bool,
}

/// Finds the damaged snapshots among the `kept` ones.
#[derive(Serialize, Deserialize)]
pub struct CheckJob {
    pub password: String,
    pub folder: PathBuf,
    pub kept: BTreeSet<String>,
}

/// What a copier asks of its agent.
#[derive(Serialize, Deserialize)]
pub enum CopierRequest {
    List(FileKind),
    Read(FileKind, String),
    Write(FileKind, String),
    /// The answer is a `WriterList`. No new writer starts until the next call.
    FindWriters,
    Resumed,
}

pub type Answer = Result<(Value, Bytes), AgentError>;

/// What the agent does for a copier.
#[async_trait]
pub trait CopierHandler: Send {
    async fn answer(&mut self, call: CopierRequest, content: Bytes) -> Answer;
}

/// For the jobs that need nothing but the files of this machine.
#[async_trait]
impl CopierHandler for () {
    async fn answer(&mut self, _: CopierRequest, _: Bytes) -> Answer {
        Err(AgentError::Bug("this job has no session".to_owned()))
    }
}
