//! The guard pauses the writers of some volumes, and lets them go on in time whatever becomes of the copier
//! and the agent. It is the process `raptor agent task pause`.
//!
//! Its messages have the format of [`crate::process::job`]. Unlike a job, it must outlive its parent.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use raptor_api::AgentError;
use raptor_snapshots::{Pause, SnapshotError, SourceVolume};
use raptor_sys::docker::{DockerClient, DockerError};
use raptor_sys::error::SystemError;
use raptor_sys::files::OWN_PROGRAM;
use raptor_sys::freezer::Freezer;
use raptor_sys::process::{families, is_stopped};
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};

use crate::process::job::{read_message, write_message};
use crate::tasks::data_guard;
use crate::volumes::{VolumeContext, unavailable};

const HALT_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The freezer of control groups v1 never halts a process that is in `execve` and waits for the end of its
/// other threads, which are frozen. Each `docker exec` and health check has such a moment. So a container
/// that has not halted after this time runs for [`THAW_TIME`], as in runc. The time doubles, because the
/// container may also be waiting for a slow disk.
const FIRST_FREEZE_TIMEOUT: Duration = Duration::from_millis(100);
const THAW_TIME: Duration = Duration::from_millis(20);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WriterList {
    containers: Vec<String>,
    process_groups: Vec<i32>,
}

/// All that runs and can write one of `sources`, also containers that are no tasks.
pub(super) async fn find_writers(
    agent: &VolumeContext,
    sources: &[SourceVolume],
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
    let mut processes = agent.host.running_processes(&agent.home).await?;
    let is_source = |name: &str| sources.iter().any(|source| source.name == name);
    processes.retain(|(spec, _)| data_guard::volumes(spec).iter().any(|it| is_source(&it.2)));
    let client = DockerClient::new(agent.host.docker_binary());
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
    agent: &VolumeContext,
    sources: &[SourceVolume],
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

/// The only message on the guard's input. The pause ends with that input, or after `limit`.
#[derive(Serialize, Deserialize)]
struct PauseRequest {
    writers: WriterList,
    limit: Duration,
    /// Lists the writers while they may be paused. The next guard lets them go on if this one is killed.
    note: PathBuf,
}

/// Why a pause has failed. It crosses from the guard to the copier, so its causes are text.
#[derive(Debug, thiserror::Error, Serialize, Deserialize)]
enum PauseError {
    #[error("the container {container:.12} has no control group")]
    NoControlGroup { container: String },
    #[error("they do not come to a halt in time; set a longer `pause` in the volume's `x-raptor`")]
    TooSlow,
    #[error("one was stopped meanwhile")]
    Interrupted,
    #[error("its guard has ended")]
    GuardExited,
    /// The guard cannot be started, or cannot write to a freezer.
    #[error("{0}")]
    Io(String),
}

impl From<io::Error> for PauseError {
    fn from(error: io::Error) -> Self {
        Self::Io(error.to_string())
    }
}

pub(super) fn note_in(scratch: &Path) -> PathBuf {
    scratch.join("paused.json")
}

/// The copier's end of a guard.
pub(crate) struct PauseGuard {
    child: Child,
    answers: BufReader<ChildStdout>,
    /// All paused processes, if the guard could list them.
    pub(crate) processes: Option<BTreeSet<i32>>,
}

impl PauseGuard {
    /// Returns when all `writers` are paused.
    pub(crate) fn pause(
        writers: WriterList,
        limit: Duration,
        scratch: &Path,
    ) -> Result<Self, SnapshotError> {
        let request = PauseRequest { writers, limit, note: note_in(scratch) };
        let start = || {
            let mut command = Command::new(OWN_PROGRAM);
            command.args(["agent", "task", "pause"]).stderr(Stdio::null());
            let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
            let pipes = child.stdin.as_mut().zip(child.stdout.take());
            let (input, answers) = pipes.ok_or(io::ErrorKind::BrokenPipe)?;
            write_message(input, &request, &[])?;
            Ok(Self { child, answers: BufReader::new(answers), processes: None })
        };
        let mut guard = start().map_err(|error: io::Error| failed(&error.into()))?;
        guard.processes = guard.answer()?;
        Ok(guard)
    }

    pub(crate) fn resume(mut self) -> Result<Pause, SnapshotError> {
        drop(self.child.stdin.take());
        self.answer()
    }

    fn answer<T: serde::de::DeserializeOwned>(&mut self) -> Result<T, SnapshotError> {
        match read_message::<Result<T, PauseError>>(&mut self.answers) {
            Ok((answer, _)) => answer.map_err(|error| failed(&error)),
            Err(_) => Err(failed(&PauseError::GuardExited)),
        }
    }
}

impl Drop for PauseGuard {
    fn drop(&mut self) {
        // This closes its input first, which ends the pause.
        let _ = self.child.wait();
    }
}

fn failed(error: &PauseError) -> SnapshotError {
    SnapshotError::Unavailable(format!("cannot pause its tasks: {error}"))
}

/// Sends a result to the copier. The copier may be dead, and the writers must resume all the same.
fn report<T: Serialize>(result: &Result<T, &PauseError>) {
    let _ = write_message(&mut io::stdout().lock(), result, &[]);
}

/// Carries out the [`PauseRequest`] on standard input. Sends one message when the writers have paused, and
/// another when they resume.
pub fn serve_guard() -> io::Result<()> {
    // Whoever kills the copier's group must not kill this.
    let _ = rustix::process::setsid();
    let (PauseRequest { writers, limit, note }, _) = read_message(&mut io::stdin().lock())?;
    let (ended, input_end) = std::sync::mpsc::channel();
    std::thread::Builder::new()
        .spawn(move || ended.send(io::stdin().read_line(&mut String::new())))?;
    if let Some(earlier) =
        fs::read(&note).ok().and_then(|it| serde_json::from_slice::<Halt>(&it).ok())
    {
        earlier.resume()?;
    }
    let groups = writers.containers.iter().map(|id| {
        Freezer::of_container(id)
            .ok_or_else(|| PauseError::NoControlGroup { container: id.clone() })
    });
    let halt = match groups.collect() {
        Ok(containers) => Halt { containers, process_groups: writers.process_groups },
        Err(error) => {
            report::<()>(&Err(&error));
            return Ok(());
        }
    };
    fs::write(&note, serde_json::to_vec(&halt)?)?;
    let started = Instant::now();
    let left = || limit.saturating_sub(started.elapsed());
    let paused = halt.pause(left);
    report(&paused.as_ref().map(|()| halt.all_processes()));
    let is_in_time = paused.is_ok() && input_end.recv_timeout(left()).is_ok();
    let has_held = halt.containers.iter().all(Freezer::is_frozen);
    halt.resume()?;
    let lasted = started.elapsed();
    fs::remove_file(&note)?;
    report(&match (is_in_time, has_held) {
        (false, _) => Ok(Pause::Expired),
        (true, true) => Ok(Pause::Lasted(lasted)),
        (true, false) => Err(&PauseError::Interrupted),
    });
    Ok(())
}

/// The writers, as the kernel knows them. No pause waits for the Docker engine.
#[derive(Serialize, Deserialize)]
struct Halt {
    containers: Vec<Freezer>,
    process_groups: Vec<i32>,
}

impl Halt {
    /// `left` is the time that the pause may still take.
    fn pause(&self, left: impl Fn() -> Duration) -> Result<(), PauseError> {
        // One process may start another before it stops.
        let mut stopped = BTreeSet::new();
        let (mut attempt_began, mut freeze_timeout) = (Instant::now(), FIRST_FREEZE_TIMEOUT);
        loop {
            let all = self.processes();
            if all.is_subset(&stopped) && self.containers.iter().all(Freezer::is_frozen) {
                return Ok(());
            }
            if left().is_zero() {
                return Err(PauseError::TooSlow);
            }
            if attempt_began.elapsed() >= freeze_timeout {
                let mut stuck = self.containers.iter().filter(|it| it.may_be_stuck());
                stuck.try_for_each(|container| container.set_frozen(false))?;
                std::thread::sleep(THAW_TIME);
                (attempt_began, freeze_timeout) = (Instant::now(), 2 * freeze_timeout);
                continue;
            }
            self.containers.iter().try_for_each(|container| container.set_frozen(true))?;
            signal(&all, Signal::STOP);
            std::thread::sleep(HALT_POLL_INTERVAL);
            stopped = all.into_iter().filter(|pid| is_stopped(*pid)).collect();
        }
    }

    /// Lets all go on, also if one fails.
    fn resume(&self) -> io::Result<()> {
        let thaw = |it: &Freezer| it.set_frozen(false).err().filter(|_| !it.is_gone());
        let errors: Vec<io::Error> = self.containers.iter().filter_map(thaw).collect();
        signal(&self.processes(), Signal::CONT);
        errors.into_iter().next().map_or(Ok(()), Err)
    }

    /// Includes the processes of the containers. Returns `None` if those cannot be listed.
    fn all_processes(&self) -> Option<BTreeSet<i32>> {
        let mut processes = self.processes();
        for container in &self.containers {
            processes.extend(container.processes().ok()?);
        }
        Some(processes)
    }

    fn processes(&self) -> BTreeSet<i32> {
        if self.process_groups.is_empty() {
            BTreeSet::new()
        } else {
            families(&self.process_groups)
        }
    }
}

pub(super) fn signal(pids: &BTreeSet<i32>, signal: Signal) {
    for pid in pids.iter().filter_map(|pid| Pid::from_raw(*pid)) {
        // It may have ended.
        let _ = kill_process(pid, signal);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn container_that_is_stuck_in_the_freezer_of_v1_is_thawed_for_a_moment() {
        let (v1, v2) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let halt = json!({"containers": [v1.path(), v2.path()], "process_groups": []});
        let halt: Halt = serde_json::from_value(halt).unwrap();
        let read = |path: &Path| fs::read_to_string(path).unwrap_or_default();
        let (state, started) = (v1.path().join("freezer.state"), Instant::now());
        // This plays the kernel. The other container is slow, and halts only after that thaw.
        let left = || {
            assert_ne!(read(&v2.path().join("cgroup.freeze")), "0");
            if read(&state) == "THAWED" {
                fs::write(v2.path().join("cgroup.events"), "frozen 1").unwrap();
            }
            fs::write(&state, "FREEZING").unwrap();
            Duration::from_secs(30).saturating_sub(started.elapsed())
        };
        halt.pause(left).unwrap();
        assert_eq!(read(&state), "FROZEN");
    }
}
