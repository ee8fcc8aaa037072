//! Failures of programs, of the Docker engine and of files on this computer.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use crate::files::FileError;

#[derive(Debug, thiserror::Error)]
pub enum SystemError {
    /// A setting of the compute type is wrong.
    #[error("{path}: {message}")]
    Settings {
        /// The setting's path, `.` for all of them.
        path: String,
        message: String,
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

impl From<FileError> for SystemError {
    fn from(error: FileError) -> Self {
        Self::io(error.action, error.path, error.source)
    }
}

impl SystemError {
    pub fn io(action: &'static str, path: impl Into<PathBuf>, source: io::Error) -> Self {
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
            Self::Settings { path, .. } => format!("correct {path} in the compute type's settings"),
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
