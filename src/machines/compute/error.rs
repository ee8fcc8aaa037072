//! Errors of compute types, and what to do next.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;
use std::{fmt, io};

use raptor_model::Name;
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
    /// Why.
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

/// Why a step failed. `said` is the end of the program's output.
#[derive(Debug, thiserror::Error)]
pub enum ComputeCause {
    /// The configuration names an unknown driver.
    #[error("{driver:?} is not a driver ({})", DRIVERS.join(", "))]
    UnknownDriver { driver: String },
    /// A setting of the compute type is wrong.
    #[error("{path}: {message}")]
    Settings {
        /// The setting's path, `.` for all of them.
        path: String,
        message: String,
    },
    /// The machine request cannot be fulfilled.
    #[error("{what} {why}")]
    Request {
        /// The part of the request.
        what: &'static str,
        /// What is wrong with it.
        why: &'static str,
    },
    /// The client program is not installed.
    #[error("cannot find the program {program:?}")]
    ClientMissing { program: String },
    #[error("the Docker engine does not answer: {said}")]
    EngineUnreachable { said: String },
    #[error("this user has no access to the Docker engine: {said}")]
    EngineDenied { said: String },
    /// The image is missing and cannot be pulled or built.
    #[error("cannot get the image {image}: {said}")]
    ImageUnavailable { image: String, said: String },
    /// Something else has the machine's name or folder.
    #[error("{holder} is already in use by something else")]
    NameTaken {
        /// The container's name, or the folder.
        holder: String,
    },
    /// The disk or a quota is full.
    #[error("no space left on the disk: {said}")]
    NoSpace {
        /// The message of the program or the system.
        said: String,
    },
    /// A time limit was exceeded.
    #[error("{what} took longer than {} s", after.as_secs_f64())]
    TimedOut { what: String, after: Duration },
    /// A command failed for another reason.
    #[error(
        "`{command}` failed with {}: {said}",
        status.map_or("a signal".to_owned(), |status| format!("status {status}"))
    )]
    Command {
        command: String,
        /// Its exit status; none after a signal.
        status: Option<i32>,
        said: String,
    },
    /// A command's output has an unexpected format.
    #[error("cannot read the output of `{command}`")]
    Answer {
        command: String,
        #[source]
        source: serde_json::Error,
    },
    /// The machine was created and stopped before its sshd answered.
    #[error("it stopped while booting: {said}")]
    DidNotBoot {
        /// The last lines of its console.
        said: String,
    },
    #[error("the container runs, but this computer cannot reach {address}: {why}")]
    ContainerUnreachable {
        address: IpAddr,
        /// Known problems of the engine's setup.
        why: String,
    },
    /// A cloud provider failed.
    #[error(transparent)]
    Cloud(#[from] CloudCause),
    /// A plug-in failed.
    #[error(transparent)]
    Plugin(#[from] PluginCause),
    /// Its processes survived `SIGKILL`.
    #[error("its process {pid} cannot be killed")]
    DoesNotEnd { pid: i32 },
    /// A file or process operation failed.
    #[error("cannot {action} {path:?}")]
    Io {
        /// The operation: `write`.
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

impl From<FileError> for ComputeCause {
    fn from(error: FileError) -> Self {
        Self::io(error.action, error.path, error.source)
    }
}

impl ComputeCause {
    /// An I/O error with its operation; a full disk becomes [`ComputeCause::NoSpace`].
    pub(crate) fn io(action: &'static str, path: impl Into<PathBuf>, source: io::Error) -> Self {
        let path = path.into();
        match source.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                Self::NoSpace { said: format!("cannot {action} {}: {source}", path.display()) }
            }
            _ => Self::Io { action, path, source },
        }
    }

    /// What to do next, in one sentence.
    pub fn hint(&self) -> String {
        match self {
            Self::UnknownDriver { .. } => {
                format!("set the compute type's driver to one of: {}", DRIVERS.join(", "))
            }
            Self::Settings { path, .. } => format!("correct {path} in the compute type's settings"),
            Self::Request { what, .. } => format!("correct {what} and try again"),
            Self::ClientMissing { program } => {
                format!("install {program}, or choose another compute type such as `local`")
            }
            Self::EngineUnreachable { .. } => {
                "start the Docker engine, or set DOCKER_HOST or `docker context use` to one that \
                 runs"
                .to_owned()
            }
            Self::EngineDenied { .. } => {
                "join the engine's group (`usermod -aG docker $USER`, then log in again), or run as \
                 root"
                .to_owned()
            }
            Self::ImageUnavailable { .. } => {
                "check the connection to the registry, or set `image` of the compute type to a local \
                 image with sshd (`docker image ls`)"
                .to_owned()
            }
            Self::NameTaken { holder } => format!("remove or rename {holder}, or choose another name"),
            Self::NoSpace { .. } => {
                "free some disk space (`docker system df` shows Docker's share), then try again".to_owned()
            }
            Self::TimedOut { .. } => "check whether the computer is overloaded, then try again".to_owned(),
            Self::Command { command, .. } => format!("run `{command}` yourself to see more"),
            Self::Answer { .. } => "check whether there is a newer version of raptor".to_owned(),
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
            Self::DoesNotEnd { pid } => {
                format!(
                    "`ps -o stat,wchan:32 -p {pid}` shows what it waits for, such as a disk that does \
                     not answer; when it has ended, run `raptor destroy` again"
                )
            }
            Self::Io { path, .. } => {
                format!("check that you own {} and its parents and can write to them", path.display())
            }
        }
    }
}

impl From<SystemError> for ComputeCause {
    fn from(error: SystemError) -> Self {
        match error {
            SystemError::Settings { path, message } => Self::Settings { path, message },
            SystemError::ClientMissing { program } => Self::ClientMissing { program },
            SystemError::EngineUnreachable { said } => Self::EngineUnreachable { said },
            SystemError::EngineDenied { said } => Self::EngineDenied { said },
            SystemError::ImageUnavailable { image, said } => Self::ImageUnavailable { image, said },
            SystemError::NameTaken { holder } => Self::NameTaken { holder },
            SystemError::NoSpace { said } => Self::NoSpace { said },
            SystemError::TimedOut { what, after } => Self::TimedOut { what, after },
            SystemError::Command { command, status, said } => {
                Self::Command { command, status, said }
            }
            SystemError::Answer { command, source } => Self::Answer { command, source },
            SystemError::DoesNotEnd { pid } => Self::DoesNotEnd { pid },
            SystemError::Io { action, path, source } => Self::Io { action, path, source },
        }
    }
}
