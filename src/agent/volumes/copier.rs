//! The copier is the process `raptor agent task copy`. The agent's sandbox hides the volumes, and a panic
//! or a large index must not take the agent along.
//!
//! It gets one [`CopierJob`] on standard input, and then sends [`CopierRequest`]s, which the agent answers one at a
//! time. So the agent alone decides which store it reaches, and how fast. Each message is a line of JSON with
//! a length, and so many bytes.

use std::collections::BTreeSet;
use std::io::{self, BufRead as _, Read as _, Write as _};
use std::path::Path;
use std::process::Stdio;
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use raptor_api::AgentError;
use raptor_snapshots::{
    FileKind, Pause, Privileges, SnapshotError, Store, StoreFiles, StoreFolder, Writers, take,
};
use raptor_sys::file_lock::wait_for_folder;
use raptor_sys::process::{last_bytes, last_lines};
use raptor_sys::sync::lock;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};

use crate::host::Host;
use crate::host::copier::{CopierHandler, CopierJob, CopierRequest};
use crate::process::file_job::end_with_agent;
use crate::process::program::RunningProgram;
use crate::volumes::guard::{PauseGuard, WriterList};
use crate::volumes::memory_limit;

fn header(message: &impl Serialize, content: &[u8]) -> io::Result<Vec<u8>> {
    Ok((serde_json::to_string(&(message, content.len()))? + "\n").into_bytes())
}

/// Kills only the process that it has started. The guard must live on, and the copier ends with its output.
struct Running(Option<RunningProgram>);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(RunningProgram::release);
    }
}

impl CopierJob {
    /// Dropping the future ends the job. All of them survive that.
    pub(crate) async fn run<T: DeserializeOwned>(
        self,
        host: &dyn Host,
        calls: &mut dyn CopierHandler,
    ) -> Result<T, SnapshotError> {
        let result = host.run_copier(self, calls).await?;
        serde_json::from_value(result).map_err(|error| broken(&error))
    }

    /// Implements [`Host::run_copier`] for the real machine. `binary` is the path of raptor.
    ///
    /// # Errors
    ///
    /// Fails if the job fails, or if the copier exits early.
    pub async fn run_in_child(
        self,
        binary: &str,
        calls: &mut dyn CopierHandler,
    ) -> Result<Value, SnapshotError> {
        let failed = |why: String| SnapshotError::Unavailable(format!("the copying process {why}"));
        let argv = [binary, "agent", "task", "copy"].map(str::to_owned);
        let program = RunningProgram::spawn(&argv, |command| {
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        });
        let mut program = program.map_err(|error| failed(format!("does not start: {error}")))?;
        let child = &mut program.child;
        let (pipes, errors) = (child.stdin.take().zip(child.stdout.take()), child.stderr.take());
        let running = Running(Some(program));
        let converse = async {
            let _running = running;
            let (mut input, output) = pipes.ok_or(io::ErrorKind::BrokenPipe)?;
            let mut output = BufReader::new(output);
            input.write_all(&header(&self, &[])?).await?;
            loop {
                let mut line = String::new();
                output.read_line(&mut line).await?;
                let (call, length): (CopierRequest, usize) = serde_json::from_str(&line)?;
                if let CopierRequest::Done(result) = call {
                    return io::Result::Ok(result);
                }
                let mut content = vec![0; length.min(StoreFolder::FILE_SIZE_MAX)];
                output.read_exact(&mut content).await?;
                let (answer, content) = match calls.answer(call, content.into()).await {
                    Ok((value, content)) => (Ok(value), content),
                    Err(error) => (Err(error), Bytes::new()),
                };
                input.write_all(&header(&answer, &content)?).await?;
                input.write_all(&content).await?;
            }
        };
        match tokio::join!(converse, last_bytes(errors)) {
            (Ok(result), _) => result,
            (Err(_), errors) => {
                let words = last_lines(&errors.unwrap_or_default());
                // `rustic_core` panics on some damaged files.
                Err(if words.contains("panicked") {
                    SnapshotError::Damaged(words)
                } else {
                    failed(format!("has ended early {words}").trim().to_owned())
                })
            }
        }
    }
}

/// Held by a thread of the copier from its request until the response.
static TURN: Mutex<()> = Mutex::new(());

/// The copier's end of the pipes.
struct Agent;

impl Agent {
    fn receive<T: DeserializeOwned>() -> io::Result<(T, Bytes)> {
        let (mut input, mut line) = (io::stdin().lock(), String::new());
        input.read_line(&mut line)?;
        let (message, length): (T, usize) = serde_json::from_str(&line)?;
        let mut content = vec![0; length];
        input.read_exact(&mut content)?;
        Ok((message, content.into()))
    }

    fn send(call: &CopierRequest, content: &[u8]) -> io::Result<()> {
        let mut output = io::stdout().lock();
        output.write_all(&header(call, content)?)?;
        output.write_all(content).and_then(|()| output.flush())
    }

    fn call<T: DeserializeOwned>(call: &CopierRequest, content: &[u8]) -> io::Result<(T, Bytes)> {
        let _turn = lock(&TURN);
        Self::send(call, content)?;
        match Self::receive::<Result<T, AgentError>>()? {
            (Ok(answer), content) => Ok((answer, content)),
            (Err(AgentError::NotFound(_)), _) if matches!(call, CopierRequest::Read(..)) => {
                Err(io::ErrorKind::NotFound.into())
            }
            (Err(error), _) => Err(io::Error::other(error)),
        }
    }
}

impl StoreFiles for Agent {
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

struct GuardedWriters<'a> {
    limit: Duration,
    scratch: &'a Path,
    guard: Option<PauseGuard>,
}

fn broken(error: &dyn std::error::Error) -> SnapshotError {
    SnapshotError::Unavailable(raptor_api::error::chain(error))
}

impl Writers for GuardedWriters<'_> {
    fn pause(&mut self) -> Result<(), SnapshotError> {
        let (writers, _) =
            Agent::call(&CopierRequest::FindWriters, &[]).map_err(|error| broken(&error))?;
        if writers != WriterList::default() {
            self.guard = Some(PauseGuard::pause(writers, self.limit, self.scratch)?);
        }
        Ok(())
    }

    fn paused_processes(&self) -> Option<BTreeSet<i32>> {
        self.guard.as_ref()?.processes.clone()
    }

    fn resume(&mut self) -> Result<Pause, SnapshotError> {
        let pause =
            self.guard.take().map_or(Ok(Pause::Lasted(Duration::ZERO)), PauseGuard::resume)?;
        Agent::call::<()>(&CopierRequest::Resumed, &[]).map_err(|error| broken(&error))?;
        Ok(pause)
    }
}

/// Each job locks its folder, because the copier of an earlier agent may not have ended yet.
fn perform(job: CopierJob) -> Result<Value, SnapshotError> {
    let alone = |folder: &Path| wait_for_folder(folder).map_err(|error| broken(&error));
    Ok(match job {
        CopierJob::Untrusted(job) => {
            memory_limit::enforce().map_err(|error| broken(&error))?;
            perform(*job)?
        }
        CopierJob::Take { password, request, pause_max } => {
            let (_alone, scratch) = (alone(&request.scratch)?, request.scratch.as_path());
            let store = Store::new(Agent, &password, Some(&scratch.join("cache")));
            let mut writers = GuardedWriters { limit: pause_max, scratch, guard: None };
            json!(take(&store, &request, &mut writers)?)
        }
        CopierJob::Unpack { password, scratch, base, snapshot, volume, folder, privileges } => {
            if privileges == Privileges::Drop {
                memory_limit::enforce().map_err(|error| broken(&error))?;
            }
            let (_alone, cache) = (alone(&scratch)?, scratch.join("cache"));
            let store = Store::new(Agent, &password, Some(&cache));
            json!(store.unpack_over(base.as_deref(), &snapshot, &volume, &folder, privileges)?)
        }
        CopierJob::Resume { scratch } => {
            let _alone = alone(&scratch)?;
            json!(PauseGuard::pause(WriterList::default(), Duration::ZERO, &scratch)?.resume()?)
        }
        CopierJob::Create { password, folder } => {
            json!(Store::new(StoreFolder(folder), &password, None).create()?)
        }
        CopierJob::Rekey { password, folder, kept, new_password, new_folder } => {
            let _alone = alone(&folder)?;
            let target = StoreFolder(new_folder);
            json!(StoreFolder(folder).copy_with_new_key(&password, &kept, target, &new_password)?)
        }
        CopierJob::Prune { password, folder, kept, has_room } => {
            let _alone = alone(&folder)?;
            json!(StoreFolder(folder).prune(&password, &kept, has_room)?)
        }
        CopierJob::Check { password, folder, kept } => {
            let _alone = alone(&folder)?;
            json!(StoreFolder(folder).check(&password, &kept)?)
        }
    })
}

/// Does the job that standard input names.
pub fn serve_copier() -> io::Result<()> {
    std::thread::Builder::new().spawn(end_with_agent)?;
    // Other threads of `rustic_core` would wait for ever for one that has panicked.
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::exit(1);
    }));
    let (job, _) = Agent::receive()?;
    let result = perform(job);

    // After an error, another thread may still wait for a response. If this process exited first, the agent
    // would fail to write that response, and would never read the error.
    let _turn = lock(&TURN);
    Agent::send(&CopierRequest::Done(result), &[])
}
