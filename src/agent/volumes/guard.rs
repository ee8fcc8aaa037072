//! The guard, which is the process `raptor agent task pause`, pauses the writers of volumes during
//! a snapshot. It resumes them in time even if the copier or the agent hangs or dies.
//!
//! Its messages have the format of [`crate::process::child_process`]. Unlike a job, the guard must outlive
//! its parent.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use raptor_api::AgentError;
use raptor_model::host_directory::{is_system_path, storage_name};
use raptor_planner::services::host_directories::written_host_paths;
use raptor_snapshots::{PauseOutcome, SnapshotError, SourceVolume};
use raptor_sys::docker::{DockerClient, DockerError};
use raptor_sys::error::SystemError;
use raptor_sys::files::OWN_BINARY;
use raptor_sys::freezer::Freezer;
use raptor_sys::process::{groups_with_descendants, is_stopped};
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};

use crate::process::child_process::{read_message, write_message};
use crate::tasks::data_guard;
use crate::volumes::{VolumeContext, unavailable};

const HALT_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// How long a container may take to freeze before it is thawed for [`THAW_TIME`] and frozen again,
/// as in runc.
///
/// The freezer of control groups v1 never halts a process that is in `execve` and waits for its
/// other threads, which are frozen, to exit. Each `docker exec` and health check has such a moment.
/// The timeout doubles with each attempt, because the container may also be waiting for a slow
/// disk.
const FIRST_FREEZE_TIMEOUT: Duration = Duration::from_millis(100);
const THAW_TIME: Duration = Duration::from_millis(20);

/// The containers and process groups that can write to a set of volumes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WriterList {
    containers: Vec<String>,
    process_groups: Vec<i32>,
}

/// Finds everything that is running and can write to one of `sources`, including containers that
/// are not tasks.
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
    let is_stored = |name: &str| sources.iter().any(|source| storage_name(&source.name) == name);
    let reaches_source = |path: &Path| sources.iter().any(|source| reaches(path, source));
    processes.retain(|(spec, _)| {
        data_guard::mounted_volumes(spec).iter().any(|volume| is_stored(&volume.2))
            || written_host_paths(&spec.service).any(|path| reaches_source(path.as_ref()))
    });

    let client = DockerClient::new(agent.host.docker_binary());
    let listed = async { client.engine().await?.get::<Vec<Container>>("/containers/json").await };
    let mut containers = match listed.await {
        Err(DockerError::System(SystemError::ProgramMissing { .. })) => Vec::new(),
        Err(error) if error.has_no_engine() => Vec::new(),
        listed => listed.map_err(|error| unavailable(&error))?.unwrap_or_default(),
    };
    let writes = |mount: &Mount| {
        mount.is_written
            && (reaches_source(&mount.source)
                || (mount.source.as_os_str().is_empty() && is_source(&mount.name)))
    };
    containers.retain(|container| {
        container.state == "running" && container.mounts.iter().flatten().any(writes)
    });

    Ok(WriterList {
        containers: containers.into_iter().map(|container| container.id).collect(),
        process_groups: processes.into_iter().map(|(_, group)| group).collect(),
    })
}

/// Returns whether a mount of `path` gives access to files of `source`.
///
/// A mount of a parent counts only for a host directory, and not if it is a path of the system. A
/// tool that mounts `/` could otherwise block every move.
fn reaches(path: &Path, source: &SourceVolume) -> bool {
    let real = source.path();
    if source.host.is_none() {
        return path.starts_with(real);
    }

    let is_data = path.is_absolute() && !is_system_path(&path.to_string_lossy());
    let overlaps = |other: &Path| path.starts_with(other) || (is_data && other.starts_with(path));
    overlaps(&real) || overlaps(source.name.as_ref())
}

/// Fails with a conflict if a running container or process can write to one of `sources`.
pub(super) async fn check_no_writers(
    agent: &VolumeContext,
    sources: &[SourceVolume],
) -> Result<(), AgentError> {
    let writers = find_writers(agent, sources).await?;
    let names: Vec<&str> = sources.iter().map(|source| source.name.as_str()).collect();
    let volumes = names.join(" or ");
    if let Some(id) = writers.containers.first() {
        return Err(AgentError::Conflict(format!(
            "the container {id:.12} still writes to {volumes}; run `docker stop {id:.12}` first"
        )));
    }
    if let Some(pid) = writers.process_groups.first() {
        return Err(AgentError::Conflict(format!(
            "the process {pid} still writes to {volumes}; stop that process first"
        )));
    }
    Ok(())
}

/// The only message on the guard's standard input. The pause lasts until that input is closed, or
/// for `limit`.
#[derive(Serialize, Deserialize)]
struct PauseRequest {
    writers: WriterList,
    limit: Duration,
    /// The file that lists the writers while they may be paused. If this guard is killed, the next
    /// guard resumes them.
    note: PathBuf,
}

/// The reason why a pause has failed. The guard sends it to the copier, so its causes are text.
#[derive(Debug, thiserror::Error, Serialize, Deserialize)]
enum PauseError {
    #[error("the container {container:.12} has no control group")]
    NoControlGroup { container: String },
    #[error("they did not pause in time; set a longer `pause` in the volume's `x-raptor`")]
    TooSlow,
    #[error("a task was stopped in the meantime")]
    Interrupted,
    #[error("the guard process has exited")]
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

/// Returns the path of the file in `scratch` that lists the writers while they may be paused.
pub(super) fn pause_note_path(scratch: &Path) -> PathBuf {
    scratch.join("paused.json")
}

/// The copier's handle to a guard process. Dropping the handle resumes the writers.
pub(crate) struct PauseGuard {
    child: Child,
    responses: BufReader<ChildStdout>,
    /// The PIDs of all paused processes, or `None` if the guard could not list them.
    pub(crate) processes: Option<BTreeSet<i32>>,
}

impl PauseGuard {
    /// Starts a guard, and returns once it has paused all `writers`. The pause lasts at most
    /// `limit`.
    pub(crate) fn pause(
        writers: WriterList,
        limit: Duration,
        scratch: &Path,
    ) -> Result<Self, SnapshotError> {
        let request = PauseRequest { writers, limit, note: pause_note_path(scratch) };
        let start = || {
            let mut command = Command::new(OWN_BINARY);
            command.args(["agent", "task", "pause"]).stderr(Stdio::null());
            let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
            let pipes = child.stdin.as_mut().zip(child.stdout.take());
            let (input, responses) = pipes.ok_or(io::ErrorKind::BrokenPipe)?;
            write_message(input, &request, &[])?;
            Ok(Self { child, responses: BufReader::new(responses), processes: None })
        };
        let mut guard = start().map_err(|error: io::Error| pause_failure(&error.into()))?;
        guard.processes = guard.read_response()?;
        Ok(guard)
    }

    /// Resumes the writers. Returns how long the pause lasted, or that it had already expired.
    pub(crate) fn resume(mut self) -> Result<PauseOutcome, SnapshotError> {
        drop(self.child.stdin.take());
        self.read_response()
    }

    fn read_response<T: serde::de::DeserializeOwned>(&mut self) -> Result<T, SnapshotError> {
        match read_message::<Result<T, PauseError>>(&mut self.responses) {
            Ok((response, _)) => response.map_err(|error| pause_failure(&error)),
            Err(_) => Err(pause_failure(&PauseError::GuardExited)),
        }
    }
}

impl Drop for PauseGuard {
    fn drop(&mut self) {
        // `wait` first closes the guard's input, which ends the pause.
        let _ = self.child.wait();
    }
}

fn pause_failure(error: &PauseError) -> SnapshotError {
    SnapshotError::Unavailable(format!("cannot pause its tasks: {error}"))
}

/// Sends a result to the copier. Errors are ignored, because the writers must resume even if the
/// copier has died.
fn report<T: Serialize>(result: &Result<T, &PauseError>) {
    let _ = write_message(&mut io::stdout().lock(), result, &[]);
}

/// Runs the guard: pauses the writers that the request on standard input names, and resumes them
/// when that input is closed or the time limit expires. Writes one message when the writers have
/// paused, and another when they resume.
///
/// # Errors
///
/// Fails if the request cannot be read, if the list of paused writers cannot be written or removed,
/// or if a container cannot be thawed.
pub fn serve_pause_guard() -> io::Result<()> {
    // The guard must survive a signal to the copier's process group.
    let _ = rustix::process::setsid();
    let (PauseRequest { writers, limit, note }, _) = read_message(&mut io::stdin().lock())?;
    let (ended, input_end) = std::sync::mpsc::channel();
    std::thread::Builder::new()
        .spawn(move || ended.send(io::stdin().read_line(&mut String::new())))?;

    // An earlier guard may have been killed during its pause.
    if let Some(earlier) =
        fs::read(&note).ok().and_then(|json| serde_json::from_slice::<KernelWriters>(&json).ok())
    {
        earlier.resume()?;
    }

    let groups = writers.containers.iter().map(|id| {
        Freezer::of_container(id)
            .ok_or_else(|| PauseError::NoControlGroup { container: id.clone() })
    });
    let kernel_writers = match groups.collect() {
        Ok(containers) => KernelWriters { containers, process_groups: writers.process_groups },
        Err(error) => {
            report::<()>(&Err(&error));
            return Ok(());
        }
    };
    fs::write(&note, serde_json::to_vec(&kernel_writers)?)?;

    let started = Instant::now();
    let left = || limit.saturating_sub(started.elapsed());
    let paused = kernel_writers.pause(left);
    report(&paused.as_ref().map(|()| kernel_writers.all_processes()));
    let is_in_time = paused.is_ok() && input_end.recv_timeout(left()).is_ok();
    let has_held = kernel_writers.containers.iter().all(Freezer::is_frozen);

    kernel_writers.resume()?;
    let lasted = started.elapsed();
    fs::remove_file(&note)?;
    report(&match (is_in_time, has_held) {
        (false, _) => Ok(PauseOutcome::Expired),
        (true, true) => Ok(PauseOutcome::Lasted(lasted)),
        (true, false) => Err(&PauseError::Interrupted),
    });
    Ok(())
}

/// The writers as the kernel knows them: control groups and process groups. So a pause never waits
/// for Docker.
#[derive(Serialize, Deserialize)]
struct KernelWriters {
    containers: Vec<Freezer>,
    process_groups: Vec<i32>,
}

impl KernelWriters {
    /// Freezes the containers and stops the processes. `left` returns the time that the pause may
    /// still take.
    fn pause(&self, left: impl Fn() -> Duration) -> Result<(), PauseError> {
        // The processes are listed repeatedly, because a process may start another before it stops.
        let mut stopped = BTreeSet::new();
        let mut attempt_began = Instant::now();
        let mut freeze_timeout = FIRST_FREEZE_TIMEOUT;
        loop {
            let all = self.processes();
            if all.is_subset(&stopped) && self.containers.iter().all(Freezer::is_frozen) {
                return Ok(());
            }
            if left().is_zero() {
                return Err(PauseError::TooSlow);
            }

            if attempt_began.elapsed() >= freeze_timeout {
                for container in &self.containers {
                    if container.may_be_stuck() {
                        container.set_frozen(false)?;
                    }
                }
                std::thread::sleep(THAW_TIME);
                attempt_began = Instant::now();
                freeze_timeout *= 2;
                continue;
            }

            for container in &self.containers {
                container.set_frozen(true)?;
            }
            signal_processes(&all, Signal::STOP);
            std::thread::sleep(HALT_POLL_INTERVAL);
            stopped = all.into_iter().filter(|pid| is_stopped(*pid)).collect();
        }
    }

    /// Resumes all writers, even if a container cannot be thawed. Returns the first error.
    fn resume(&self) -> io::Result<()> {
        let mut first_error = None;
        for container in &self.containers {
            if let Err(error) = container.set_frozen(false)
                && !container.is_gone()
            {
                first_error.get_or_insert(error);
            }
        }

        signal_processes(&self.processes(), Signal::CONT);
        first_error.map_or(Ok(()), Err)
    }

    /// Returns the PIDs of all writers, including those in containers, or `None` if the latter
    /// cannot be listed.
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
            groups_with_descendants(&self.process_groups)
        }
    }
}

pub(super) fn signal_processes(pids: &BTreeSet<i32>, signal: Signal) {
    for pid in pids.iter().filter_map(|pid| Pid::from_raw(*pid)) {
        // The process may have exited already.
        let _ = kill_process(pid, signal);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn container_that_is_stuck_in_the_freezer_of_v1_is_thawed_for_a_moment() {
        let v1 = tempfile::tempdir().unwrap();
        let v2 = tempfile::tempdir().unwrap();
        let kernel_writers = json!({"containers": [v1.path(), v2.path()], "process_groups": []});
        let kernel_writers: KernelWriters = serde_json::from_value(kernel_writers).unwrap();
        let read = |path: &Path| fs::read_to_string(path).unwrap_or_default();
        let state = v1.path().join("freezer.state");
        let started = Instant::now();

        // This closure simulates the kernel. The v2 container is slow, and halts only after the v1
        // container is thawed.
        let left = || {
            assert_ne!(read(&v2.path().join("cgroup.freeze")), "0");
            if read(&state) == "THAWED" {
                fs::write(v2.path().join("cgroup.events"), "frozen 1").unwrap();
            }
            fs::write(&state, "FREEZING").unwrap();
            Duration::from_secs(30).saturating_sub(started.elapsed())
        };
        kernel_writers.pause(left).unwrap();
        assert_eq!(read(&state), "FROZEN");
    }
}
