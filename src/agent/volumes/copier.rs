//! The copier, which is the process `raptor agent task copy`, reads and writes volumes and
//! repositories.
//!
//! It is a separate process because the agent's sandbox hides the volumes, and because a panic or a
//! large index must not bring down the agent.
//!
//! The copier receives one [`CopierJob`], and then sends [`CopierRequest`]s, to which the agent
//! responds one at a time. So the agent alone decides which repository the copier reaches, and how
//! fast. [`crate::process::child_process`] defines the protocol.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use raptor_api::AgentError;
use raptor_snapshots::{
    FileKind, LocalRepository, PauseOutcome, PrivilegePolicy, RepositoryFiles, SnapshotError,
    SnapshotRepository, TakenSnapshot, UnpackOptions, Writers, take_snapshot,
};
use raptor_sys::file_lock::wait_for_directory;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::host::Host;
use crate::host::copier::{
    CheckSnapshotsJob, CopierHandler, CopierJob, CopierRequest, CreateRepositoryJob, PruneJob,
    RekeyJob, ResumeWritersJob, TakeSnapshotJob, TransferJob, UnpackVolumeJob,
};
use crate::process::child_process;
use crate::process::child_process::{ChildError, ChildEvent, ChildProcess, ChildProcessRequest};
use crate::volumes::guard::{PauseGuard, WriterList};
use crate::volumes::memory_limit;

/// One kind of [`CopierJob`], with the type of its output.
pub(crate) trait CopyJob: Sized + Send {
    type Output: Serialize + DeserializeOwned + Send;

    /// The constructor of the [`CopierJob`] variant that wraps this job.
    const VARIANT: fn(Self) -> CopierJob;

    /// Does the work in the copier. A job locks its directory, because the copier of an earlier
    /// agent may not have exited yet.
    fn perform(self) -> Result<Self::Output, SnapshotError>;

    /// Runs the job in a copier. Dropping the future terminates the copier, which is safe at any
    /// point of any job.
    ///
    /// # Errors
    ///
    /// Fails if the job fails, or if the copier exits early.
    async fn run(
        self,
        host: &dyn Host,
        handler: &mut dyn CopierHandler,
    ) -> Result<Self::Output, SnapshotError> {
        let output = host.run_copier(Self::VARIANT(self), handler).await?;
        serde_json::from_value(output).map_err(|error| snapshot_unavailable(&error))
    }

    /// Runs the job in a copier with limited memory, for a local repository that a worker may have
    /// forged.
    async fn run_with_memory_limit(self, host: &dyn Host) -> Result<Self::Output, SnapshotError> {
        let job = CopierJob::Untrusted(Box::new(Self::VARIANT(self)));
        let output = host.run_copier(job, &mut ()).await?;
        serde_json::from_value(output).map_err(|error| snapshot_unavailable(&error))
    }
}

impl ChildProcessRequest for CopierJob {
    const MODE: &'static str = "copy";
    const CONTENT_BYTES_MAX: usize = LocalRepository::FILE_SIZE_MAX;
    type Call = CopierRequest;
    type Error = SnapshotError;
}

impl CopierJob {
    /// Implements [`Host::run_copier`] for the real machine. `binary` is the path of raptor.
    ///
    /// # Errors
    ///
    /// Fails if the job fails, or if the copier exits early.
    pub async fn run_in_child(
        self,
        binary: &str,
        handler: &mut dyn CopierHandler,
    ) -> Result<Value, SnapshotError> {
        let mut process = ChildProcess::spawn(binary).map_err(snapshot_error)?;
        let mut event = process.send_request(&self).await;
        loop {
            let (call, content) = match event.map_err(snapshot_error)? {
                ChildEvent::Done(output) => return Ok(output),
                ChildEvent::Call { call, content } => (call, content),
            };
            let (response, content) = match handler.handle(call, content).await {
                Ok((value, content)) => (Ok(value), content),
                Err(error) => (Err(error), Bytes::new()),
            };
            event = process.respond(&response, &content).await;
        }
    }
}

fn snapshot_error(error: ChildError<SnapshotError>) -> SnapshotError {
    let cause = match error {
        ChildError::Failed(error) => return error,
        // `rustic_core` panics on some damaged files.
        ChildError::Panicked(message) => return SnapshotError::Damaged(message),
        ChildError::NotStarted(error) => format!("does not start: {error}"),
        ChildError::TimedOut(limit) => format!("timed out after {} s", limit.as_secs()),
        ChildError::Crashed { stderr, .. } => format!("exited early {stderr}"),
    };
    SnapshotError::Unavailable(format!("the copying process {}", cause.trim()))
}

/// The copier's connection to the agent, through which it reaches the repository.
struct AgentConnection;

impl AgentConnection {
    /// Sends a request with `content` to the agent, and returns the response with its content.
    fn call<T: DeserializeOwned>(call: &CopierRequest, content: &[u8]) -> io::Result<(T, Bytes)> {
        match child_process::call_agent::<CopierJob, Result<T, AgentError>>(call, content)? {
            (Ok(response), content) => Ok((response, content)),
            (Err(AgentError::NotFound(_)), _) if matches!(call, CopierRequest::Read(..)) => {
                Err(io::ErrorKind::NotFound.into())
            }
            (Err(error), _) => Err(io::Error::other(error)),
        }
    }
}

impl RepositoryFiles for AgentConnection {
    fn list(&self, kind: FileKind) -> io::Result<Vec<(String, u32)>> {
        Ok(Self::call(&CopierRequest::List(kind), &[])?.0)
    }

    fn read(&self, kind: FileKind, id: &str) -> io::Result<Bytes> {
        Ok(Self::call::<()>(&CopierRequest::Read(kind, id.to_owned()), &[])?.1)
    }

    fn write(&self, kind: FileKind, id: &str, content: Bytes) -> io::Result<()> {
        Self::call::<()>(&CopierRequest::Write(kind, id.to_owned()), &content).map(drop)
    }
}

/// Pauses and resumes the writers of the volumes through a [`PauseGuard`].
struct GuardedWriters<'a> {
    /// The longest time for which the writers may be paused.
    limit: Duration,
    scratch: &'a Path,
    guard: Option<PauseGuard>,
}

fn snapshot_unavailable(error: &dyn std::error::Error) -> SnapshotError {
    SnapshotError::Unavailable(raptor_api::error::format_error_chain(error))
}

impl Writers for GuardedWriters<'_> {
    fn pause(&mut self) -> Result<(), SnapshotError> {
        let (writers, _) = AgentConnection::call(&CopierRequest::FindWriters, &[])
            .map_err(|error| snapshot_unavailable(&error))?;
        if writers != WriterList::default() {
            self.guard = Some(PauseGuard::pause(writers, self.limit, self.scratch)?);
        }
        Ok(())
    }

    fn paused_processes(&self) -> Option<BTreeSet<i32>> {
        self.guard.as_ref()?.processes.clone()
    }

    fn resume(&mut self) -> Result<PauseOutcome, SnapshotError> {
        let pause = self
            .guard
            .take()
            .map_or(Ok(PauseOutcome::Lasted(Duration::ZERO)), PauseGuard::resume)?;
        AgentConnection::call::<()>(&CopierRequest::Resumed, &[])
            .map_err(|error| snapshot_unavailable(&error))?;
        Ok(pause)
    }
}

impl CopyJob for TakeSnapshotJob {
    type Output = TakenSnapshot;
    const VARIANT: fn(Self) -> CopierJob = CopierJob::Take;

    fn perform(self) -> Result<Self::Output, SnapshotError> {
        let scratch = self.request.scratch.as_path();
        let _lock = wait_for_directory(scratch).map_err(|error| snapshot_unavailable(&error))?;

        let repository =
            SnapshotRepository::new(AgentConnection, &self.password, Some(&scratch.join("cache")));
        let mut writers = GuardedWriters { limit: self.pause_max, scratch, guard: None };
        take_snapshot(&repository, &self.request, &mut writers)
    }
}

impl CopyJob for UnpackVolumeJob {
    /// Warnings about owners and attributes that could not be restored.
    type Output = Vec<String>;
    const VARIANT: fn(Self) -> CopierJob = CopierJob::Unpack;

    fn perform(self) -> Result<Self::Output, SnapshotError> {
        if self.privileges == PrivilegePolicy::Drop {
            memory_limit::enforce().map_err(|error| snapshot_unavailable(&error))?;
        }
        let _lock =
            wait_for_directory(&self.scratch).map_err(|error| snapshot_unavailable(&error))?;

        let repository = SnapshotRepository::new(
            AgentConnection,
            &self.password,
            Some(&self.scratch.join("cache")),
        );
        let base = self.base.as_deref();
        let options =
            UnpackOptions { privileges: self.privileges, spares_reserve: self.spares_reserve };
        repository.unpack_over(base, &self.snapshot, &self.volume, &self.directory, options)
    }
}

impl CopyJob for ResumeWritersJob {
    type Output = PauseOutcome;
    const VARIANT: fn(Self) -> CopierJob = CopierJob::Resume;

    fn perform(self) -> Result<Self::Output, SnapshotError> {
        let _lock =
            wait_for_directory(&self.scratch).map_err(|error| snapshot_unavailable(&error))?;
        PauseGuard::pause(WriterList::default(), Duration::ZERO, &self.scratch)?.resume()
    }
}

impl CopyJob for CreateRepositoryJob {
    type Output = ();
    const VARIANT: fn(Self) -> CopierJob = CopierJob::Create;

    fn perform(self) -> Result<Self::Output, SnapshotError> {
        SnapshotRepository::new(LocalRepository(self.directory), &self.password, None).create()
    }
}

impl CopyJob for RekeyJob {
    /// The new id of each snapshot, keyed by its old id.
    type Output = BTreeMap<String, String>;
    const VARIANT: fn(Self) -> CopierJob = CopierJob::Rekey;

    fn perform(self) -> Result<Self::Output, SnapshotError> {
        let _lock =
            wait_for_directory(&self.directory).map_err(|error| snapshot_unavailable(&error))?;
        let source = LocalRepository(self.directory);
        let target = LocalRepository(self.new_directory);
        source.copy_with_new_key(&self.password, &self.kept, target, &self.new_password)
    }
}

impl CopyJob for TransferJob {
    /// The id of each snapshot in the receiving repository, keyed by its local id.
    type Output = BTreeMap<String, String>;
    const VARIANT: fn(Self) -> CopierJob = CopierJob::Transfer;

    /// Takes no lock, because the local repository is only read.
    fn perform(self) -> Result<Self::Output, SnapshotError> {
        if self.is_untrusted {
            memory_limit::enforce().map_err(|error| snapshot_unavailable(&error))?;
        }

        let source = SnapshotRepository::new(LocalRepository(self.directory), &self.password, None);
        let target = SnapshotRepository::new(AgentConnection, &self.target_password, None);
        source.copy_snapshots(&self.snapshots, &target)
    }
}

impl CopyJob for PruneJob {
    type Output = ();
    const VARIANT: fn(Self) -> CopierJob = CopierJob::Prune;

    fn perform(self) -> Result<Self::Output, SnapshotError> {
        let _lock =
            wait_for_directory(&self.directory).map_err(|error| snapshot_unavailable(&error))?;
        LocalRepository(self.directory).prune(&self.password, &self.kept, self.has_room)
    }
}

impl CopyJob for CheckSnapshotsJob {
    /// The damaged snapshots, as [`LocalRepository::verify_and_remove_damaged`] returns them.
    type Output = BTreeMap<String, Option<String>>;
    const VARIANT: fn(Self) -> CopierJob = CopierJob::Check;

    fn perform(self) -> Result<Self::Output, SnapshotError> {
        let _lock =
            wait_for_directory(&self.directory).map_err(|error| snapshot_unavailable(&error))?;
        LocalRepository(self.directory).verify_and_remove_damaged(&self.password, &self.kept)
    }
}

fn dispatch(job: CopierJob) -> Result<Value, SnapshotError> {
    match job {
        CopierJob::Take(job) => perform(job),
        CopierJob::Unpack(job) => perform(job),
        CopierJob::Resume(job) => perform(job),
        CopierJob::Create(job) => perform(job),
        CopierJob::Rekey(job) => perform(job),
        CopierJob::Transfer(job) => perform(job),
        CopierJob::Prune(job) => perform(job),
        CopierJob::Check(job) => perform(job),
        CopierJob::Untrusted(job) => {
            memory_limit::enforce().map_err(|error| snapshot_unavailable(&error))?;
            dispatch(*job)
        }
    }
}

fn perform(job: impl CopyJob) -> Result<Value, SnapshotError> {
    serde_json::to_value(job.perform()?).map_err(|error| snapshot_unavailable(&error))
}

/// Performs the job from standard input, reports its result, and exits.
///
/// # Errors
///
/// Fails if the request cannot be read.
pub fn serve_copier() -> io::Result<()> {
    child_process::serve(dispatch)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_reported_panic_marks_the_store_as_damaged() {
        let panic = snapshot_error(ChildError::Panicked("bad index".to_owned()));
        assert_eq!(panic, SnapshotError::Damaged("bad index".to_owned()));

        let crash =
            snapshot_error(ChildError::Crashed { status: Some(1), stderr: "panicked".to_owned() });
        assert!(matches!(crash, SnapshotError::Unavailable(_)), "{crash}");
    }
}
