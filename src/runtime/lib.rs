//! Runs the tasks of services on one member, as containers or as supervised processes.
//!
//! Tasks outlive the agent. A runtime records each task before starting it, and finds it again by
//! its container's labels or by its directory, so that a restarted agent starts nothing twice.
//! Runtimes make no scheduling decisions, and know neither the document nor the other members.
//!
//! # Tour
//!
//! - [`TaskRuntime`] is the interface that the agent uses. Its methods fail with a [`TaskError`].
//! - [`DockerRuntime`] implements it for Docker and Podman. [`DockerImages`] pulls, exports and
//!   imports images.
//! - [`ProcessRuntime`], in [`process`], implements it with one supervisor process for each task.
//! - [`restart`] applies restart policies. The private modules `health` and `oom` monitor readiness
//!   and recognise out-of-memory kills for both runtimes.

mod docker;
mod error;
mod health;
mod oom;
pub mod process;
pub mod restart;
pub mod saved_listing;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use raptor_model::gateway::ContainerNetwork;
use raptor_model::service::{LifecycleCommand, NetworkSpec, Runtime};
use raptor_model::{
    AppName, AppSpec, ClusterId, Labels, LogLine, LogQuery, ServiceSpec, TaskExit, TaskId,
    TaskSpec, TaskStatus,
};
use tokio::sync::{mpsc, watch};

pub use docker::{
    DockerImages, DockerRuntime, DockerRuntimeSettings, FailedCopy, Image, ImageCopyError,
    ImageFile, ImageFiles, ImageRequest, ImageSource, NamedLocks, ProgressCallback,
};
pub use error::{TaskError, TaskErrorCause};
pub use process::{ProcessRuntime, ProcessSettings};

/// How long a task may take to exit after its stop signal, unless it sets `stop_grace_period`. This
/// is Compose's default.
pub const DEFAULT_STOP_GRACE: Duration = Duration::from_secs(10);

/// The path in a container of a bind-mounted file that a reboot deletes. Without the file, the
/// engine cannot restart the container by itself.
pub const BOOT_MARKER: &str = "/dev/.raptor-boot";

/// The prefix of the host file name that is mounted at [`BOOT_MARKER`].
pub const BOOT_MARKER_PREFIX: &str = "raptor-boot";

/// The path in a container at which [`TaskSpec::lease`] is mounted. That file is deleted when the
/// volume lease expires, which keeps the engine from restarting the container.
pub const LEASE_MARKER: &str = "/dev/.raptor-lease";

/// The exit code that a shell and Docker report for `SIGKILL`.
const EXIT_KILLED: i32 = 128 + 9;

/// The exit reason of a task that cannot run because its member does not hold the lease on its
/// volumes.
pub const NO_LEASE_EXIT_REASON: &str = "its member has no lease on its data";

/// A substring of the host path of every secret file. Secrets are kept in memory, so an engine
/// error that mentions this path indicates a reboot.
const SECRETS_PATH: &str = "/services/memory/";

/// The number of log lines that are buffered for a slow reader.
const LOG_QUEUE: usize = 256;

/// Starts, stops and observes the tasks of one member. All methods are idempotent.
///
/// A task starts in three steps, and can be cancelled until the last: [`Self::fetch`],
/// [`Self::create`] and [`Self::start`]. Only the future of `fetch` may be dropped before it
/// completes. An engine finishes an operation even if its client is gone, so after dropping one of
/// the others the caller would not know what is left.
#[async_trait]
pub trait TaskRuntime: Send + Sync {
    /// Downloads what the task needs, such as its image. This can take hours.
    async fn fetch(&self, _spec: &TaskSpec, _stage: ProgressCallback<'_>) -> Result<(), TaskError> {
        Ok(())
    }

    /// Returns the paths that the task's image declares with `VOLUME`. The image must have been
    /// fetched.
    async fn image_volumes(&self, _spec: &TaskSpec) -> Result<Vec<String>, TaskError> {
        Ok(Vec::new())
    }

    /// Returns the labels of the engine's volume `name`, or `None` if there is no such volume.
    async fn volume_labels(&self, _name: &str) -> Result<Option<Labels>, TaskError> {
        Ok(None)
    }

    /// Returns the driver options with which a volume was created, or `None` if the engine lacks
    /// the volume.
    async fn volume_options(
        &self,
        _name: &str,
    ) -> Result<Option<BTreeMap<String, String>>, TaskError> {
        Ok(None)
    }

    /// Returns whether a read-only mount also protects the file systems that are mounted below its
    /// source.
    async fn is_read_only_recursive(&self) -> Result<bool, TaskError> {
        Ok(false)
    }

    /// Prepares a task without starting it. The task does not run until [`Self::start`] is called,
    /// even after a reboot.
    async fn create(&self, _spec: &TaskSpec) -> Result<(), TaskError> {
        Ok(())
    }

    /// Starts a task, at most once for each task ID. The task may be running even if this returns
    /// an error.
    async fn start(&self, spec: &TaskSpec) -> Result<(), TaskError>;

    /// Restarts an exited task in its existing container. This does nothing for process tasks,
    /// which are replaced instead.
    async fn resume(&self, _id: &TaskId) -> Result<(), TaskError> {
        Ok(())
    }

    /// Stops a task and waits until it has exited, killing its whole process group after `grace`.
    /// The task's record and log are kept.
    async fn stop(&self, id: &TaskId, grace: Duration) -> Result<(), TaskError>;

    /// Removes a task and its log, killing the task first if it is running.
    async fn remove(&self, id: &TaskId) -> Result<(), TaskError>;

    /// Returns the status of all tasks of this member, including those that an earlier agent
    /// started.
    async fn list(&self) -> Result<Vec<TaskStatus>, TaskError>;

    /// Checks that the runtime is reachable, with a request so cheap that even a busy engine
    /// responds.
    async fn ping(&self) -> Result<(), TaskError> {
        Ok(())
    }

    /// Returns a task's most recent exit, if the runtime records it. An engine can restart a task
    /// so quickly that [`Self::list`] never shows the exit.
    fn last_exit(&self, _id: &TaskId) -> Option<TaskExit> {
        None
    }

    /// Returns the containers as the latest [`Self::list`] found them, without waiting for the
    /// engine.
    fn containers(&self) -> Vec<ContainerSummary> {
        Vec::new()
    }

    /// Returns a receiver that is notified when a task's phase or health changes, but not when a
    /// task opens a port.
    fn changes(&self) -> watch::Receiver<()>;

    /// Streams the task's log lines that match `query`, oldest first. The channel closes after the
    /// last line, and yields nothing for an unknown task.
    fn logs(&self, id: &TaskId, query: LogQuery) -> mpsc::Receiver<LogLine>;

    /// Returns the command line that runs `argv` inside a task. The command line contains no
    /// secrets.
    fn exec_command(&self, id: &TaskId, argv: &[String], has_terminal: bool) -> Vec<String>;

    /// Returns the command line that runs a `post_start` or `pre_stop` hook inside a task.
    fn lifecycle_command(&self, id: &TaskId, command: &LifecycleCommand) -> Vec<String> {
        let mut argv = Vec::new();
        if !command.environment.is_empty() {
            argv.push("env".to_owned());
            argv.extend(command.environment.iter().map(|(key, value)| format!("{key}={value}")));
        }
        argv.extend(command.command.iter().cloned());
        self.exec_command(id, &argv, false)
    }

    /// Returns the command line that runs a one-off task attached to the caller's input and output.
    /// Use this instead of [`Self::start`]. The command line contains no secrets.
    async fn attach_command(&self, spec: &TaskSpec) -> Result<Vec<String>, TaskError> {
        // A supervisor does not forward input, so start a task that only sleeps, and run the real
        // command inside it.
        let mut idle = spec.clone();
        let command = idle.service.command.replace(vec!["sleep".to_owned(), i32::MAX.to_string()]);
        let argv =
            [idle.service.entrypoint.take(), command].map(Option::unwrap_or_default).concat();
        self.start(&idle).await?;
        Ok(self.exec_command(&spec.id, &argv, false))
    }

    /// Returns the app's network `key`, creating it if necessary. Returns `None` if the gateway
    /// cannot have addresses in that network.
    async fn shared_network(
        &self,
        _cluster: ClusterId,
        _app: &AppSpec,
        _key: &str,
    ) -> Result<Option<ContainerNetwork>, TaskError> {
        Ok(None)
    }

    /// Returns the bridge interfaces of the app networks in which no task is allowed to reach the
    /// cloud's metadata service.
    async fn bridges_without_metadata(&self) -> Result<BTreeSet<String>, TaskError> {
        Ok(BTreeSet::new())
    }

    /// Returns the host path of the file that a task sees as `/etc/hosts`, or `None` if the runtime
    /// manages no such file.
    async fn hosts_file(&self, _id: &TaskId) -> Result<Option<std::path::PathBuf>, TaskError> {
        Ok(None)
    }

    /// Removes the networks of an app that has no tasks left on this member, except those that
    /// other members on the same host still use.
    async fn remove_networks(&self, _cluster: ClusterId, _app: &AppName) -> Result<(), TaskError> {
        Ok(())
    }
}

/// The facts about a task's container that are needed to measure its resource usage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerSummary {
    /// The task that runs in the container.
    pub task: TaskId,
    /// The engine's ID of the container, which is part of the name of its cgroup.
    pub id: String,
    /// The PID of the container's main process, or `None` if the container is not running.
    pub pid: Option<u32>,
    /// Whether the container has its own network namespace, rather than that of the host or of
    /// another container.
    pub has_own_network: bool,
    /// The container's memory limit, or `None` if it is unlimited.
    pub memory_limit_bytes: Option<u64>,
}

/// Identifies one of a member's two task runtimes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RuntimeKind {
    /// Tasks run as supervised processes, directly on the host.
    Process,
    /// Tasks run as Docker or Podman containers.
    Docker,
}

impl RuntimeKind {
    /// Every kind of runtime, for iterating over them.
    pub const ALL: [Self; 2] = [Self::Process, Self::Docker];

    /// Returns the kind of runtime that runs the tasks of `service`.
    pub fn of(service: &ServiceSpec) -> Self {
        match service.runtime {
            Runtime::Docker { .. } => Self::Docker,
            Runtime::Process => Self::Process,
        }
    }
}

/// The task runtimes of one member, one for each [`RuntimeKind`].
#[derive(Clone)]
pub struct Runtimes {
    /// The runtime for services that run as plain processes.
    pub process: Arc<dyn TaskRuntime>,
    /// The runtime for services that run as containers.
    pub docker: Arc<dyn TaskRuntime>,
}

impl Runtimes {
    /// Returns the runtime of the given kind.
    pub fn get(&self, kind: RuntimeKind) -> &Arc<dyn TaskRuntime> {
        match kind {
            RuntimeKind::Process => &self.process,
            RuntimeKind::Docker => &self.docker,
        }
    }
}

/// Returns the name of the volume `key` as Compose would: its explicit name, else `KEY` if
/// external, else `APP_KEY`.
fn volume_name(spec: &TaskSpec, key: &str) -> String {
    let volume = spec.volumes.get(key);
    let own = volume.and_then(|volume| volume.name.clone());
    let is_external = volume.is_some_and(|volume| volume.external);
    let composed = || if is_external { key.to_owned() } else { format!("{}_{key}", spec.id.app()) };
    own.unwrap_or_else(composed)
}

/// Returns the engine's name for the network `key`. The default name includes the cluster ID,
/// because two clusters on one host may have apps of the same name, which must stay isolated.
fn network_name(
    cluster: ClusterId,
    app: &AppName,
    networks: &BTreeMap<String, NetworkSpec>,
    key: &str,
) -> String {
    let own = networks.get(key).and_then(|network| network.name.clone());
    own.unwrap_or_else(|| {
        let cluster: String = cluster.to_string().chars().take(8).collect();
        format!("{app}_{key}_{cluster}")
    })
}

/// The maximum length of a log line in bytes; longer lines are split. JSON escaping can make a line
/// six times as long, and members accept messages of up to 1 MiB.
pub(crate) const LINE_LENGTH_MAX: usize = 128 * 1024;

/// Removes and returns the first part of `line` if the line exceeds [`LINE_LENGTH_MAX`]. Never
/// splits a UTF-8 character.
pub(crate) fn split_off_overlong(line: &mut Vec<u8>) -> Option<Vec<u8>> {
    if line.len() <= LINE_LENGTH_MAX {
        return None;
    }
    // A character has at most three bytes of the form 10xxxxxx after its first.
    let end = (LINE_LENGTH_MAX - 3..=LINE_LENGTH_MAX).rfind(|at| line[*at] & 0xC0 != 0x80);
    let rest = line.split_off(end.unwrap_or(LINE_LENGTH_MAX));
    Some(std::mem::replace(line, rest))
}

#[cfg(test)]
mod fixtures;
