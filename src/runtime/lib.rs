//! Runtimes, which run the tasks of services: as containers or as supervised processes.
//!
//! Tasks outlive the agent. A runtime records a task before it starts it and finds it again by label or
//! folder, so that an agent that died starts nothing twice. Runtimes decide nothing: they know
//! neither the document nor the other members.

mod docker;
pub mod error;
mod health;
mod oom;
pub mod process;
pub mod restart;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use raptor_model::gateway::ContainerNetwork;
use raptor_model::service::{LifecycleCommand, NetworkSpec, Runtime};
use raptor_model::{
    AppSpec, ClusterId, Labels, LogLine, LogQuery, ServiceSpec, TaskExit, TaskId, TaskSpec,
    TaskStatus,
};
use tokio::sync::{mpsc, watch};

pub use docker::{
    DockerImages, DockerRuntime, DockerRuntimeSettings, FailedCopy, Image, ImageCopyError,
    ImageFile, ImageFiles, ImageRequest, ImageSource, NamedLocks, Stage,
};
pub use error::{TaskCause, TaskError};
pub use process::{ProcessRuntime, ProcessSettings};

/// How long a program may take to stop if its service says nothing. Compose has the same default.
pub const STOP_GRACE: Duration = Duration::from_secs(10);

/// Where a container mounts the file without which the engine cannot start it after a boot.
pub const BOOT_MARKER: &str = "/dev/.raptor-boot";

/// The beginning of the name that the file of [`BOOT_MARKER`] has on the host.
pub const BOOT_MARKER_PREFIX: &str = "raptor-boot";

/// Like [`BOOT_MARKER`], for [`TaskSpec::lease`], which is removed when the lease expires.
pub const LEASE_MARKER: &str = "/dev/.raptor-lease";

/// The exit code that a shell and Docker report for `SIGKILL`.
const EXIT_KILLED: i32 = 128 + 9;

/// Why a task does not run while that file is missing.
pub const NO_LEASE: &str = "its member has no lease on its data";

/// In the path of each secret's file. They are in memory, so the engine misses them after a boot, too.
const SECRETS_PATH: &str = "/services/memory/";

/// Lines that wait for a slow reader.
const LOG_QUEUE: usize = 256;

/// Runs tasks. Each call can be repeated.
///
/// A task begins in three steps, so that its owner can take it back until the last one: [`Self::fetch`],
/// [`Self::create`], [`Self::start`]. Only the first may be dropped halfway. An engine finishes what it has
/// begun although its client is gone, so that the caller of the others would not know what is left.
#[async_trait]
pub trait TaskRuntime: Send + Sync {
    /// Gets what a task needs from elsewhere, such as its image. This can take hours.
    async fn fetch(&self, _spec: &TaskSpec, _stage: Stage<'_>) -> Result<(), TaskError> {
        Ok(())
    }

    /// Where the image of a task, once it is fetched, asks for volumes.
    async fn image_volumes(&self, _spec: &TaskSpec) -> Result<Vec<String>, TaskError> {
        Ok(Vec::new())
    }

    /// None if its engine lacks the volume.
    async fn volume_labels(&self, _name: &str) -> Result<Option<Labels>, TaskError> {
        Ok(None)
    }

    /// Returns the driver options with which a volume was created, or `None` if the engine lacks the volume.
    async fn volume_options(
        &self,
        _name: &str,
    ) -> Result<Option<BTreeMap<String, String>>, TaskError> {
        Ok(None)
    }

    /// Whether a read-only mount also protects the file systems that are mounted below its source.
    async fn is_read_only_recursive(&self) -> Result<bool, TaskError> {
        Ok(false)
    }

    /// Sets a task up. Nothing of it runs, also after a reboot.
    async fn create(&self, _spec: &TaskSpec) -> Result<(), TaskError> {
        Ok(())
    }

    /// Starts a task's program, once for each id. After an error it may run all the same.
    async fn start(&self, spec: &TaskSpec) -> Result<(), TaskError>;

    /// Starts the program of a task that has ended, in the same container. Processes are replaced instead.
    async fn resume(&self, _id: &TaskId) -> Result<(), TaskError> {
        Ok(())
    }

    /// Stops a task, and waits until it has ended. After `grace` its whole process group is killed. The
    /// task and its log stay.
    async fn stop(&self, id: &TaskId, grace: Duration) -> Result<(), TaskError>;

    /// Removes a task with its log. One that runs is killed.
    async fn remove(&self, id: &TaskId) -> Result<(), TaskError>;

    /// All tasks of this member, also those that an earlier agent started.
    async fn list(&self) -> Result<Vec<TaskStatus>, TaskError>;

    /// A question that costs nothing, and that even a busy runtime answers.
    async fn ping(&self) -> Result<(), TaskError> {
        Ok(())
    }

    /// How a task's program ended last, for runtimes that start it again too quickly for a listing.
    fn last_exit(&self, _id: &TaskId) -> Option<TaskExit> {
        None
    }

    /// Returns the containers as the latest [`Self::list`] found them, without waiting for the engine.
    fn containers(&self) -> Vec<ContainerSummary> {
        Vec::new()
    }

    /// Changes when the phase or health of a task does. Ports that a program opens cause no event.
    fn changes(&self) -> watch::Receiver<()>;

    /// The lines that a task wrote, the oldest first. Ends when there are no more; nothing for an unknown
    /// task.
    fn logs(&self, id: &TaskId, query: LogQuery) -> mpsc::Receiver<LogLine>;

    /// The command that runs `argv` inside a task. It contains no secrets.
    fn exec_command(&self, id: &TaskId, argv: &[String], has_terminal: bool) -> Vec<String>;

    /// The command that runs a `post_start` or `pre_stop` inside a task.
    fn lifecycle_command(&self, id: &TaskId, command: &LifecycleCommand) -> Vec<String> {
        let variables = command.environment.iter().map(|(key, value)| format!("{key}={value}"));
        let program = (!command.environment.is_empty()).then(|| "env".to_owned());
        let argv: Vec<String> =
            program.into_iter().chain(variables).chain(command.command.iter().cloned()).collect();
        self.exec_command(id, &argv, false)
    }

    /// Instead of [`Self::start`], for a one-off task: the command that runs its program with the caller's
    /// input and output. It contains no secrets.
    async fn attach_command(&self, spec: &TaskSpec) -> Result<Vec<String>, TaskError> {
        // A supervisor passes no input on. So the task only waits, and the program runs in it.
        let mut idle = spec.clone();
        let command = idle.service.command.replace(vec!["sleep".to_owned(), i32::MAX.to_string()]);
        let argv =
            [idle.service.entrypoint.take(), command].map(Option::unwrap_or_default).concat();
        self.start(&idle).await?;
        Ok(self.exec_command(&spec.id, &argv, false))
    }

    /// The app's network `key`, which is created if it is not there. None if the gateway can have no
    /// addresses in it.
    async fn shared_network(
        &self,
        _cluster: ClusterId,
        _app: &AppSpec,
        _key: &str,
    ) -> Result<Option<ContainerNetwork>, TaskError> {
        Ok(None)
    }

    /// The bridges of the apps' networks in which no task asks for the cloud's metadata.
    async fn bridges_without_metadata(&self) -> Result<BTreeSet<String>, TaskError> {
        Ok(BTreeSet::new())
    }

    /// The file of this machine that is a task's `/etc/hosts`.
    async fn hosts_file(&self, _id: &TaskId) -> Result<Option<std::path::PathBuf>, TaskError> {
        Ok(None)
    }

    /// Removes the networks of an app that has no tasks left here. Those that other members on this computer
    /// use stay.
    async fn remove_networks(&self, _cluster: ClusterId, _app: &str) -> Result<(), TaskError> {
        Ok(())
    }
}

/// What is needed to measure the container of a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerSummary {
    pub task: TaskId,
    /// The engine's id of the container, which is part of the name of its cgroup.
    pub id: String,
    /// The container's first process, or `None` if the container is not running.
    pub pid: Option<u32>,
    /// False if the container uses the network of the host or of another container.
    pub has_own_network: bool,
    pub memory_limit_bytes: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RuntimeKind {
    Process,
    Docker,
}

impl RuntimeKind {
    pub const ALL: [Self; 2] = [Self::Process, Self::Docker];

    pub fn of(service: &ServiceSpec) -> Self {
        match service.runtime {
            Runtime::Docker { .. } => Self::Docker,
            Runtime::Process => Self::Process,
        }
    }
}

#[derive(Clone)]
pub struct Runtimes {
    pub process: Arc<dyn TaskRuntime>,
    pub docker: Arc<dyn TaskRuntime>,
}

impl Runtimes {
    pub fn get(&self, kind: RuntimeKind) -> &Arc<dyn TaskRuntime> {
        match kind {
            RuntimeKind::Process => &self.process,
            RuntimeKind::Docker => &self.docker,
        }
    }
}

/// The name of the volume `key`, as Compose names it: `APP_KEY`, unless it has a name of its own.
fn volume_name(spec: &TaskSpec, key: &str) -> String {
    let volume = spec.volumes.get(key);
    let own = volume.and_then(|volume| volume.name.clone());
    let is_external = volume.is_some_and(|volume| volume.external);
    let composed = || if is_external { key.to_owned() } else { format!("{}_{key}", spec.id.app()) };
    own.unwrap_or_else(composed)
}

/// The name of the network `key`. Two clusters on one computer may have an app of the same name, whose
/// services must not meet.
fn network_name(
    cluster: ClusterId,
    app: &str,
    networks: &BTreeMap<String, NetworkSpec>,
    key: &str,
) -> String {
    let own = networks.get(key).and_then(|network| network.name.clone());
    own.unwrap_or_else(|| {
        let cluster: String = cluster.to_string().chars().take(8).collect();
        format!("{app}_{key}_{cluster}")
    })
}

/// A longer line becomes several. Escaped as JSON it may be six times as long, and members accept 1 MiB.
pub(crate) const LINE_LENGTH_MAX: usize = 128 * 1024;

/// Takes the first part off a line that is too long. It never cuts a UTF-8 character in two.
pub(crate) fn take_overlong(line: &mut Vec<u8>) -> Option<Vec<u8>> {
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
