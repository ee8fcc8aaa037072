//! Runtimes, which run the tasks of services: as containers or as supervised processes.
//!
//! Tasks outlive the agent. A runtime records a task before it starts it and finds it again by label or
//! folder, so that an agent that died starts nothing twice.

mod docker;
pub mod error;
#[cfg(test)]
mod fixtures;
mod health;
mod long_lines;
mod names;
pub mod process;
mod restart;
mod signals;

use std::time::Duration;

use futures_util::future::BoxFuture;
use raptor_model::service::Runtime;
use raptor_model::{LogLine, LogQuery, Progress, TaskId, TaskSpec, TaskStatus};
use tokio::sync::{mpsc, watch};

pub use docker::{
    DockerImages, DockerRuntime, DockerRuntimeSettings, Image, ImageFile, ImageFiles, ImageRequest,
    ImageSource, Stage, Turns,
};
pub use error::{TaskCause, TaskError};
pub use process::{ProcessRuntime, ProcessSettings};

/// How long a program may take to stop if its service says nothing. Compose has the same default.
pub const STOP_GRACE: Duration = Duration::from_secs(10);

/// Lines that wait for a slow reader.
const LOG_QUEUE: usize = 256;

/// The future result of a runtime.
pub type TaskFuture<'a, T> = BoxFuture<'a, Result<T, TaskError>>;

/// Runs tasks. Every future may be dropped at any point; the same call then continues what was started.
pub trait TaskRuntime: Send + Sync {
    /// Records and starts a task. Does nothing for a task that it knows already. `progress` gets long
    /// steps, such as pulling an image.
    fn start<'a>(&'a self, spec: &'a TaskSpec, progress: &'a dyn Progress) -> TaskFuture<'a, ()>;

    /// Stops a task, and waits until it has ended. After `grace` its whole process group is killed. The
    /// task and its log stay.
    fn stop<'a>(&'a self, id: &'a TaskId, grace: Duration) -> TaskFuture<'a, ()>;

    /// Removes a task with its log. One that runs is killed.
    fn remove<'a>(&'a self, id: &'a TaskId) -> TaskFuture<'a, ()>;

    /// All tasks of this member, also those that an earlier agent started.
    fn list(&self) -> TaskFuture<'_, Vec<TaskStatus>>;

    /// Changes whenever [`Self::list`] may give something else.
    fn changes(&self) -> watch::Receiver<()>;

    /// The lines that a task wrote, the oldest first. Ends when there are no more; nothing for an unknown
    /// task.
    fn logs(&self, id: &TaskId, query: LogQuery) -> mpsc::Receiver<LogLine>;

    /// The command that runs `argv` inside a task. It contains no secrets.
    fn exec_command(&self, id: &TaskId, argv: &[String], has_terminal: bool) -> Vec<String>;
}

/// All runtimes of a member.
pub struct Runtimes {
    /// Runs processes.
    pub process: ProcessRuntime,
    /// Runs containers.
    pub docker: DockerRuntime,
}

impl Runtimes {
    /// The runtime for the tasks of a service.
    pub fn of(&self, runtime: &Runtime) -> &dyn TaskRuntime {
        match runtime {
            Runtime::Docker { .. } => &self.docker,
            Runtime::Process => &self.process,
        }
    }
}
