//! The guard pauses the writers of some volumes, and lets them go on in time whatever becomes of the copier
//! and the agent. It is the process `raptor agent task pause`.

use std::collections::BTreeSet;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use hyper::Method;
use raptor_api::AgentError;
use raptor_api::error::chain;
use raptor_runtime::process::running_tasks;
use raptor_snapshots::{Pause, SnapshotError, Source};
use raptor_sys::docker::{DockerClient, DockerError};
use raptor_sys::error::SystemError;
use raptor_sys::files::OWN_PROGRAM;
use raptor_sys::process::{families, is_stopped};
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::AgentContext;
use crate::services::copies::{blocking, unavailable};
use crate::services::{DOCKER, data_guard};

/// How long the writers may take to come to a halt.
const HALT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WriterList {
    containers: Vec<String>,
    process_groups: Vec<i32>,
}

/// All that runs and can write one of `sources`, also containers that are no tasks.
pub(super) async fn find_writers(
    agent: &AgentContext,
    sources: &[Source],
) -> Result<WriterList, AgentError> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Container {
        id: String,
        state: String,
        mounts: Option<Vec<Mount>>,
    }
    #[derive(Deserialize)]
    struct Mount {
        #[serde(rename = "Name", default)]
        name: String,
        #[serde(rename = "Source", default)]
        source: PathBuf,
        #[serde(rename = "RW")]
        is_written: bool,
    }
    let tasks = agent.services_folder().join("tasks");
    let mut processes = blocking(move || running_tasks(&tasks)).await?;
    let is_source = |name: &str| sources.iter().any(|source| source.name == name);
    processes.retain(|(spec, _)| data_guard::volumes(spec).iter().any(|it| is_source(&it.2)));
    let client = DockerClient::new(DOCKER);
    let listed = async { client.engine().await?.get::<Vec<Container>>("/containers/json").await };
    let mut containers = match listed.await {
        Err(DockerError::System(SystemError::ProgramMissing { .. })) => Vec::new(),
        Err(error) if error.has_no_engine() => Vec::new(),
        listed => listed.map_err(|error| unavailable(&error))?.unwrap_or_default(),
    };
    let writes = |mount: &Mount| {
        let is_inside = sources.iter().any(|source| mount.source.starts_with(&source.folder));
        mount.is_written
            && (is_inside || (mount.source.as_os_str().is_empty() && is_source(&mount.name)))
    };
    containers.retain(|it| it.state == "running" && it.mounts.iter().flatten().any(writes));
    Ok(WriterList {
        containers: containers.into_iter().map(|container| container.id).collect(),
        process_groups: processes.into_iter().map(|(_, group)| group).collect(),
    })
}

pub(super) async fn check_unwritten(
    agent: &AgentContext,
    sources: &[Source],
) -> Result<(), AgentError> {
    let writers = find_writers(agent, sources).await?;
    Err(AgentError::Conflict(match (writers.containers.first(), writers.process_groups.first()) {
        (Some(id), _) => {
            format!("the container {id:.12} still writes to it; `docker stop` it first")
        }
        (None, Some(pid)) => format!("the process {pid} still writes to it; end it first"),
        (None, None) => return Ok(()),
    }))
}

/// The first line of the guard's input. The pause ends with that input, or after `limit`.
#[derive(Serialize, Deserialize)]
struct Order {
    writers: WriterList,
    limit: Duration,
    /// Lists the writers while they may be paused. The next guard lets them go on if this one is killed.
    note: PathBuf,
}

pub(super) fn note_in(scratch: &Path) -> PathBuf {
    scratch.join("paused.json")
}

/// The copier's end of a guard.
pub(super) struct Guard {
    child: Child,
    answers: BufReader<ChildStdout>,
}

impl Guard {
    /// Returns when all `writers` are paused.
    pub(super) fn pause(
        writers: WriterList,
        limit: Duration,
        scratch: &Path,
    ) -> Result<Self, SnapshotError> {
        let order = Order { writers, limit, note: note_in(scratch) };
        let start = || {
            let mut command = Command::new(OWN_PROGRAM);
            command.args(["agent", "task", "pause"]).stderr(Stdio::null());
            let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
            let pipes = child.stdin.as_mut().zip(child.stdout.take());
            let (input, answers) = pipes.ok_or(io::ErrorKind::BrokenPipe)?;
            input.write_all((serde_json::to_string(&order)? + "\n").as_bytes())?;
            Ok(Self { child, answers: BufReader::new(answers) })
        };
        let mut guard = start().map_err(|error: io::Error| failed(&error.to_string()))?;
        guard.answer::<()>()?;
        Ok(guard)
    }

    pub(super) fn resume(mut self) -> Result<Pause, SnapshotError> {
        drop(self.child.stdin.take());
        self.answer()
    }

    fn answer<T: serde::de::DeserializeOwned>(&mut self) -> Result<T, SnapshotError> {
        let mut line = String::new();
        let answer =
            self.answers.read_line(&mut line).ok().and_then(|_| serde_json::from_str(&line).ok());
        let answer: Result<T, String> =
            answer.unwrap_or_else(|| Err("its guard has ended".to_owned()));
        answer.map_err(|why| failed(&why))
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        // This closes its input first, which ends the pause.
        let _ = self.child.wait();
    }
}

fn failed(why: &str) -> SnapshotError {
    SnapshotError::Unavailable(format!("cannot pause its tasks: {why}"))
}

/// Carries out the [`Order`] on standard input. Prints one line when the writers have paused, and one when
/// they go on.
pub fn serve_guard() -> io::Result<()> {
    // Whoever kills the copier's group must not kill this.
    let _ = rustix::process::setsid();
    let mut line = String::new();
    io::stdin().read_line(&mut line)?;
    let Order { writers, limit, note } = serde_json::from_str(&line)?;
    let (ended, input_end) = std::sync::mpsc::channel();
    std::thread::Builder::new().spawn(move || ended.send(io::stdin().read_line(&mut line)))?;
    // The copier may be dead, and the writers must go on all the same.
    let say = |answer: serde_json::Value| drop(writeln!(io::stdout(), "{answer}"));
    let (runtime, client) = (
        tokio::runtime::Builder::new_current_thread().enable_all().build()?,
        DockerClient::new(DOCKER),
    );
    if let Some(earlier) = std::fs::read(&note).ok().and_then(|it| serde_json::from_slice(&it).ok())
    {
        runtime.block_on(resume(&client, &earlier)).map_err(io::Error::other)?;
    }
    std::fs::write(&note, serde_json::to_vec(&writers)?)?;
    if !writers.containers.is_empty() {
        // Finding the engine takes a process, which must not count as a part of the pause.
        runtime.block_on(client.engine()).map_err(io::Error::other)?;
    }
    let started = Instant::now();
    let paused = runtime.block_on(pause(&client, &writers));
    say(serde_json::json!(paused));
    let is_in_time = paused.is_ok() && input_end.recv_timeout(limit).is_ok();
    let resumed = runtime.block_on(resume(&client, &writers));
    let lasted = started.elapsed();
    // An engine that has not answered may still pause them.
    if resumed.is_ok() && paused.is_ok() {
        std::fs::remove_file(&note)?;
    }
    say(serde_json::json!(resumed.and_then(|were_paused| match (is_in_time, were_paused) {
        (false, _) => Ok(Pause::Expired),
        (true, true) => Ok(Pause::Lasted(lasted)),
        (true, false) => Err("one was stopped meanwhile".to_owned()),
    })));
    Ok(())
}

async fn engine_call(client: &DockerClient, id: &str, action: &str) -> Result<(), DockerError> {
    let path = format!("/containers/{id}/{action}");
    client.engine().await?.call(Method::POST, &path, None).await?.done(action).await.map(drop)
}

fn signal(pids: &BTreeSet<i32>, signal: Signal) {
    for pid in pids.iter().filter_map(|pid| Pid::from_raw(*pid)) {
        // It may have ended.
        let _ = kill_process(pid, signal);
    }
}

async fn pause(client: &DockerClient, writers: &WriterList) -> Result<(), String> {
    let containers = join_all(writers.containers.iter().map(|id| engine_call(client, id, "pause")));
    let processes = async {
        // One may start another before it stops.
        let mut stopped = BTreeSet::new();
        while !writers.process_groups.is_empty() {
            let all = families(&writers.process_groups);
            if all.is_subset(&stopped) {
                break;
            }
            signal(&all, Signal::STOP);
            sleep(Duration::from_millis(1)).await;
            stopped = all.into_iter().filter(|pid| is_stopped(*pid)).collect();
        }
    };
    let halted = timeout(HALT_TIMEOUT, async { tokio::join!(containers, processes).0 }).await;
    let answers = halted.map_err(|_| "they do not come to a halt".to_owned())?;
    answers.into_iter().try_for_each(|answer| answer.map_err(|error| chain(&error)))
}

/// Returns false if a container was not paused any more.
async fn resume(client: &DockerClient, writers: &WriterList) -> Result<bool, String> {
    if !writers.process_groups.is_empty() {
        signal(&families(&writers.process_groups), Signal::CONT);
    }
    let calls = writers.containers.iter().map(|id| engine_call(client, id, "unpause"));
    let mut were_paused = true;
    for error in join_all(calls).await.into_iter().filter_map(Result::err) {
        let needs_nothing = |why: &str| {
            ["not paused", "not running", "No such container"].iter().any(|it| why.contains(it))
        };
        if !error.refusal().is_some_and(needs_nothing) {
            return Err(chain(&error));
        }
        were_paused = false;
    }
    Ok(were_paused)
}
