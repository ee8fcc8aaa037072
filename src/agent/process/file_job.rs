//! Runs file operations that the agent's systemd sandbox forbids: changing a file's owner,
//! accessing the files of other users, and writing outside raptor's home directory. A sandboxed
//! agent runs such a job as `raptor agent task files`, in a separate unit.

use std::path::Path;
use std::time::Duration;
use std::{fmt, io};

use raptor_api::error::format_error_chain;
use raptor_machines::program::is_systemd_unit;
use raptor_sys::files::{OWN_BINARY, installed_binary};
use raptor_sys::task::{spawn, spawn_blocking};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};
use tokio::task::JoinError;
use tokio::time::timeout;

use crate::process::child_process::{ChildError, ChildEvent, ChildProcess, ChildProcessRequest};

/// The timeout of a file job whose duration grows with the amount of data.
pub(crate) const LONG_TIMEOUT: Duration = Duration::from_secs(6 * 60 * 60);

/// The default timeout of a file job.
const SHORT_TIMEOUT: Duration = Duration::from_secs(60);

/// A blocking job that can run in a child process. `daemon/file_jobs.rs` must list every
/// implementation.
pub(crate) trait FileJob: Serialize + DeserializeOwned + Send + 'static {
    /// The name that identifies the job in a request to the child process.
    const NAME: &'static str;
    const TIMEOUT: Duration = SHORT_TIMEOUT;
    type Output: Serialize + DeserializeOwned + Send;

    /// Performs the job on the current thread, which it blocks.
    fn perform(self) -> anyhow::Result<Self::Output>;

    /// Runs the job outside the sandbox. It continues if this future is dropped, and exits with the
    /// agent.
    ///
    /// # Errors
    ///
    /// Fails if the job or its process fails.
    async fn run(self) -> Result<Self::Output, FileJobError> {
        self.run_with_rights(true).await
    }

    /// Runs the job outside the sandbox if `needs_rights` is true. Otherwise the job runs on a
    /// blocking thread of the agent, which saves a process.
    async fn run_with_rights(self, needs_rights: bool) -> Result<Self::Output, FileJobError> {
        if !needs_rights || !is_systemd_unit() {
            let result = spawn_blocking(move || self.perform()).await?;
            return result.map_err(|error| ChildError::Failed(JobFailure::from_error(&*error)));
        }

        let encode = Box::new(move || FileJobRequest::new(&self));
        let output = spawn(run_in_child(encode, Self::TIMEOUT)).await??;
        serde_json::from_value(output)
            .map_err(|error| ChildError::Failed(JobFailure::from_error(&error)))
    }
}

/// A serialised [`FileJob`], as the agent sends it to the child process.
#[derive(Serialize, Deserialize)]
pub(crate) struct FileJobRequest {
    pub(crate) name: String,
    pub(crate) job: Box<RawValue>,
}

impl FileJobRequest {
    pub(crate) fn new<J: FileJob>(job: &J) -> serde_json::Result<Self> {
        Ok(Self { name: J::NAME.to_owned(), job: to_raw_value(job)? })
    }
}

impl ChildProcessRequest for FileJobRequest {
    const MODE: &'static str = "files";
    type Call = NoCall;
    type Error = JobFailure;
}

/// The [`ChildProcessRequest::Call`] type of file jobs. It has no variants, because a file job never sends a
/// request back to the agent.
#[derive(Serialize, Deserialize)]
pub(crate) enum NoCall {}

/// The error that a file job has returned, with its causes flattened to text so that a child
/// process can send it.
#[derive(Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[error("{0}")]
pub(crate) struct JobFailure(String);

impl JobFailure {
    pub(crate) fn from_error(error: &dyn std::error::Error) -> Self {
        Self(format_error_chain(error))
    }
}

pub(crate) type FileJobError = ChildError<JobFailure>;

impl fmt::Display for FileJobError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cause = match self {
            Self::Failed(failure) => return failure.fmt(formatter),
            Self::NotStarted(error) => error.to_string(),
            Self::TimedOut(limit) => {
                format!(
                    "did not finish within {} and was stopped",
                    humantime::format_duration(*limit)
                )
            }
            Self::Crashed { status: Some(status), stderr } => format!("status {status}: {stderr}"),
            Self::Crashed { status: None, stderr } => format!("no response: {stderr}"),
            Self::Panicked(message) => message.clone(),
        };
        write!(formatter, "cannot work on files outside the agent's sandbox: {cause}")
    }
}

impl std::error::Error for FileJobError {}

/// Reports a failed tokio task as a panic. A tokio task is otherwise cancelled only while the agent
/// exits.
impl From<JoinError> for FileJobError {
    fn from(error: JoinError) -> Self {
        Self::Panicked(error.to_string())
    }
}

async fn run_in_child(
    encode: Box<dyn FnOnce() -> serde_json::Result<FileJobRequest> + Send>,
    limit: Duration,
) -> Result<Value, FileJobError> {
    // Serialise on a blocking thread, because a request with a manifest can be large.
    let prepared = spawn_blocking(move || -> io::Result<_> {
        Ok((installed_binary(Path::new(OWN_BINARY))?.display().to_string(), encode()?))
    });
    let (binary, request) = prepared.await?.map_err(ChildError::NotStarted)?;

    let mut process = ChildProcess::spawn(&binary)?;
    let Ok(event) = timeout(limit, process.send_request(&request)).await else {
        process.terminate().await;
        return Err(ChildError::TimedOut(limit));
    };
    match event? {
        ChildEvent::Done(output) => Ok(output),
        ChildEvent::Call { call, .. } => match call {},
    }
}
