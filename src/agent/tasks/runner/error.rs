//! The errors that can prevent a task from starting.

use raptor_api::error::format_error_chain;
use raptor_runtime::{NO_LEASE_EXIT_REASON, TaskError};
use tokio::task::JoinError;

use crate::process::file_job::FileJobError;
use crate::tasks::data_guard::DataError;
use crate::tasks::nested_mounts::PinError;
use crate::tasks::nested_mounts::claims::MountConflict;
use crate::tasks::noexec::NoexecMount;
use crate::tasks::project_directory::FilesUnavailableError;
use crate::tasks::runtime_watch::format_runtime_error;
use crate::tasks::takeover::TakeoverError;
use crate::tasks::task_spec::SecretsError;

/// The reason why a task could not be started. The task's report shows this error with all its
/// sources.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    #[error("{}", format_runtime_error(.0))]
    Runtime(TaskError),
    /// The runtime has failed to start a task whose project files cannot be executed.
    #[error("{}; {mount}", format_error_chain(error))]
    Noexec { error: TaskError, mount: NoexecMount },
    #[error(transparent)]
    Files(#[from] FilesUnavailableError),
    #[error(transparent)]
    Secrets(#[from] SecretsError),
    #[error(transparent)]
    Data(#[from] DataError),
    #[error(transparent)]
    Takeover(#[from] TakeoverError),
    #[error(transparent)]
    Pin(#[from] PinError),
    #[error("{0}")]
    MountConflict(MountConflict),
    #[error(transparent)]
    Job(#[from] FileJobError),
    #[error(transparent)]
    Interrupted(#[from] JoinError),
    #[error("its data has moved to another member")]
    DataMoved,
    #[error("its member has been evicted")]
    Evicted,
    #[error("{NO_LEASE_EXIT_REASON}")]
    NoLease,
    #[error(
        "its member cannot turn off `failover` until its standby or witness is reachable; bring one back, \
         or evict them"
    )]
    LeaseNotReleased,
    /// The client of a one-off task has not attached to it.
    #[error("no client attached to it within a minute")]
    NotAttached,
}

impl From<TaskError> for StartError {
    fn from(error: TaskError) -> Self {
        Self::Runtime(error)
    }
}

/// The reason why a step of a task's start did not finish.
pub(crate) enum StepAbort {
    /// The task was ordered to stop.
    Stopped,
    Failed(StartError),
}

impl<E: Into<StartError>> From<E> for StepAbort {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}
