//! The protocol between an agent and the child process that copies volumes.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use raptor_api::AgentError;
use raptor_snapshots::{FileKind, Privileges, SnapshotError, SnapshotRequest};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// `perform` shows the answer to each. It has no `Debug`, so that no log gets a password.
#[derive(Serialize, Deserialize)]
#[allow(clippy::unsafe_derive_deserialize)] // It sees the inside of `join!`.
pub enum CopierJob {
    Take {
        password: String,
        request: SnapshotRequest,
        pause_max: Duration,
    },
    Unpack {
        password: String,
        scratch: PathBuf,
        /// The snapshot that the folder has now.
        base: Option<String>,
        snapshot: String,
        volume: String,
        folder: PathBuf,
        privileges: Privileges,
    },
    /// Lets go on what a killed guard has left paused.
    Resume {
        scratch: PathBuf,
    },
    Create {
        password: String,
        folder: PathBuf,
    },
    Rekey {
        password: String,
        folder: PathBuf,
        kept: BTreeSet<String>,
        new_password: String,
        new_folder: PathBuf,
    },
    Prune {
        password: String,
        folder: PathBuf,
        kept: BTreeSet<String>,
        has_room: bool,
    },
    Check {
        password: String,
        folder: PathBuf,
        kept: BTreeSet<String>,
    },
    /// A job on a store that a worker may have forged. Its memory is limited.
    Untrusted(Box<CopierJob>),
}

#[derive(Serialize, Deserialize)]
pub enum CopierRequest {
    List(FileKind),
    Read(FileKind, String),
    Write(FileKind, String),
    /// The answer is a `WriterList`. No new writer starts until the next call.
    FindWriters,
    Resumed,
    Done(Result<Value, SnapshotError>),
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
