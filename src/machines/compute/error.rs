//! Errors of compute types, and what to do next.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;
use std::{fmt, io};

use raptor_model::Name;
use raptor_sys::docker::DockerError;
use raptor_sys::error::SystemError;
use raptor_sys::files::FileError;

use crate::compute::DRIVERS;
use crate::compute::cloud::error::CloudCause;
use crate::compute::plugin::error::PluginCause;

/// A step of a driver that failed. The cause is its source.
#[derive(Debug, thiserror::Error)]
pub struct ComputeError {
    pub compute_type: String,
    /// The machine, if the step was about one.
    pub machine: Option<Name>,
    /// The step as an infinitive: `start the container`.
    pub step: &'static str,
    #[source]
    pub cause: Box<ComputeCause>,
}

impl ComputeError {
    /// `compute_type` could not do `step` for `machine` because of `cause`.
    pub fn new(
        compute_type: &str,
        machine: Option<&Name>,
        step: &'static str,
        cause: ComputeCause,
    ) -> Self {
        let compute_type = compute_type.to_owned();
        Self { compute_type, machine: machine.cloned(), step, cause: Box::new(cause) }
    }

    /// What to do next, in one sentence.
    pub fn hint(&self) -> String {
        self.cause.hint()
    }
}

impl fmt::Display for ComputeError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}: ", self.compute_type)?;
        if let Some(machine) = &self.machine {
            write!(formatter, "machine {machine}: ")?;
        }
        write!(formatter, "could not {}", self.step)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum ComputeCause {
    #[error("{driver:?} is not a driver ({})", DRIVERS.join(", "))]
    UnknownDriver { driver: String },
    #[error("{path}: {message}")]
    Settings {
        /// The setting's path, `.` for all of them.
        path: String,
        message: String,
    },
    #[error("{what} {why}")]
    Request { what: &'static str, why: &'static str },
    /// Something else has the machine's name or folder.
    #[error("{holder} is already in use by something else")]
    NameTaken {
        /// The container's name, or the folder.
        holder: String,
    },
    /// The machine was created and stopped before its sshd answered.
    #[error("it stopped while booting: {console}")]
    DidNotBoot {
        /// Its last lines.
        console: String,
    },
    #[error("the container runs, but this computer cannot reach {address}: {why}")]
    ContainerUnreachable {
        address: IpAddr,
        /// Known problems of the engine's setup.
        why: String,
    },
    #[error(transparent)]
    Cloud(#[from] CloudCause),
    #[error(transparent)]
    Plugin(#[from] PluginCause),
    #[error(transparent)]
    Docker(#[from] DockerError),
    #[error(transparent)]
    System(#[from] SystemError),
}

impl From<FileError> for ComputeCause {
    fn from(error: FileError) -> Self {
        Self::io(error.action, error.path, error.source)
    }
}

impl ComputeCause {
    pub(crate) fn io(action: &'static str, path: impl Into<PathBuf>, source: io::Error) -> Self {
        SystemError::io(action, path, source).into()
    }

    pub(crate) fn timed_out(what: String, after: Duration) -> Self {
        SystemError::TimedOut { what, after }.into()
    }

    /// What to do next, in one sentence.
    pub fn hint(&self) -> String {
        match self {
            Self::UnknownDriver { .. } => {
                format!("set the compute type's driver to one of: {}", DRIVERS.join(", "))
            }
            Self::Settings { path, .. } => format!("correct {path} in the compute type's settings"),
            Self::Request { what, .. } => format!("correct {what} and try again"),
            Self::Docker(DockerError::ImageUnavailable { .. }) => {
                "check the connection to the registry, or set `image` of the compute type to a local \
                 image with sshd (`docker image ls`)"
                .to_owned()
            }
            Self::NameTaken { holder } => format!("remove or rename {holder}, or choose another name"),
            Self::DidNotBoot { .. } => {
                "the image needs /bin/sh, ssh-keygen and sshd: choose another `image`".to_owned()
            }
            Self::ContainerUnreachable { .. } => {
                "use an engine that runs as root on this computer, or another compute type such as \
                 `local`"
                    .to_owned()
            }
            Self::Cloud(cause) => cause.hint(),
            Self::Plugin(cause) => cause.hint(),
            Self::System(cause) | Self::Docker(DockerError::System(cause)) => {
                let addition = match cause {
                    SystemError::ProgramMissing { .. } => ", or choose another compute type such as `local`",
                    SystemError::DoesNotEnd { .. } => {
                        ", such as a disk that does not answer; when it has ended, run `raptor destroy` again"
                    }
                    _ => "",
                };
                cause.hint() + addition
            }
            Self::Docker(cause) => cause.hint(),
        }
    }
}
