//! Errors of runtimes, and what to do next.

use std::fmt;

use raptor_model::TaskId;
use raptor_sys::error::SystemError;

/// A step for a task that failed. The cause is its source.
#[derive(Debug, thiserror::Error)]
pub struct TaskError {
    /// The task, if the step was about one.
    pub task: Option<TaskId>,
    /// The step as an infinitive: `start its container`.
    pub step: &'static str,
    /// Why.
    #[source]
    pub cause: Box<SystemError>,
}

impl TaskError {
    /// Makes an error of `cause` in `step` of `task`.
    pub(super) fn new<C: Into<SystemError>>(
        task: impl Into<Option<TaskId>>,
        step: &'static str,
    ) -> impl FnOnce(C) -> Self {
        let task = task.into();
        move |cause| Self { task, step, cause: Box::new(cause.into()) }
    }

    /// What to do next, in one sentence.
    pub fn hint(&self) -> String {
        match &*self.cause {
            SystemError::ClientMissing { program } => {
                format!("install {program} on the machine, or run the service on another one")
            }
            SystemError::ImageUnavailable { image, .. } => {
                format!(
                    "check the name {image}, the connection to its registry, and the login there"
                )
            }
            SystemError::DoesNotEnd { pid } => {
                format!("`ps -o stat,wchan:32 -p {pid}` shows what it waits for")
            }
            cause => cause.hint(),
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
