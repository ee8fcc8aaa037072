//! The errors of task runtimes, with hints on how to fix them.

use std::fmt;

use raptor_model::TaskId;
use raptor_sys::docker::DockerError;
use raptor_sys::error::SystemError;
use raptor_sys::files::FileError;

/// A failed operation of a runtime: the task, the step that failed, and the cause.
#[derive(Debug, thiserror::Error)]
pub struct TaskError {
    /// The affected task, or `None` if the operation did not concern a single task.
    pub task: Option<TaskId>,
    /// The failed step, phrased to follow "could not", such as `start its container`.
    pub step: &'static str,
    /// The underlying error.
    #[source]
    pub cause: Box<TaskErrorCause>,
}

/// The underlying cause of a [`TaskError`].
#[derive(Debug, thiserror::Error)]
pub enum TaskErrorCause {
    /// The service's settings cannot be applied on this member.
    #[error("{path}: {message}")]
    Settings {
        /// The name of the offending setting, or the target of the offending mount.
        path: String,
        /// An explanation for the user of why the setting cannot be applied.
        message: String,
    },
    /// The engine cannot mount [`crate::BOOT_MARKER`], because it sees a different file system from
    /// the agent's.
    #[error(transparent)]
    BootMarkerHidden(DockerError),
    /// The container engine is unreachable or rejected a request.
    #[error(transparent)]
    Docker(#[from] DockerError),
    /// A file operation or a command failed on the member.
    #[error(transparent)]
    System(#[from] SystemError),
}

impl From<FileError> for TaskErrorCause {
    fn from(error: FileError) -> Self {
        Self::System(error.into())
    }
}

impl TaskErrorCause {
    /// Classifies an error of `docker create`. Only the engine's message says which mount it
    /// rejects.
    pub(crate) fn from_create_error(error: DockerError) -> Self {
        if error
            .rejection_message()
            .is_some_and(|message| message.contains(crate::BOOT_MARKER_PREFIX))
        {
            Self::BootMarkerHidden(error)
        } else {
            Self::Docker(error)
        }
    }
}

impl TaskError {
    /// Returns a function for `map_err` that wraps a cause in an error about `task` and `step`.
    pub fn new<C: Into<TaskErrorCause>>(
        task: impl Into<Option<TaskId>>,
        step: &'static str,
    ) -> impl FnOnce(C) -> Self {
        let task = task.into();
        move |cause| Self { task, step, cause: Box::new(cause.into()) }
    }

    /// Returns advice for the user on how to fix the error.
    pub fn hint(&self) -> String {
        match &*self.cause {
            TaskErrorCause::Settings { path, .. } => {
                format!("correct {path} in the service's settings")
            }
            TaskErrorCause::Docker(DockerError::System(SystemError::ProgramMissing {
                program,
            })) => {
                format!("install {program} on the machine, or run the service on another one")
            }
            TaskErrorCause::Docker(cause) | TaskErrorCause::BootMarkerHidden(cause) => cause.hint(),
            TaskErrorCause::System(cause) => cause.hint(),
        }
    }
}

impl fmt::Display for TaskError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(task) = &self.task {
            write!(formatter, "task {task}: ")?;
        }
        write!(formatter, "could not {}", self.step)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_boot_marker_differs_from_other_rejected_mounts() {
        let is_marker = |path: &str| {
            let stderr = format!("invalid mount config: bind source path does not exist: {path}");
            let command = "docker create".to_owned();
            let error = SystemError::Command { command, exit_code: Some(125), stderr };
            matches!(
                TaskErrorCause::from_create_error(error.into()),
                TaskErrorCause::BootMarkerHidden(_)
            )
        };

        assert!(is_marker("/dev/shm/raptor-boot-1000"));
        assert!(!is_marker("/srv/data"));
    }
}
