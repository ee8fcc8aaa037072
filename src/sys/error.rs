//! Failures of programs and files on this computer.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use crate::files::FileError;

#[derive(Debug, thiserror::Error)]
pub enum SystemError {
    #[error("cannot find the program {program:?}")]
    ProgramMissing { program: String },
    /// The disk or a quota is full.
    #[error("no space left on the disk: {message}")]
    NoSpace { message: String },
    #[error("{what} took longer than {} s", after.as_secs_f64())]
    TimedOut { what: String, after: Duration },
    #[error(
        "`{command}` failed with {}: {stderr}",
        exit_code.map_or("a signal".to_owned(), |code| format!("status {code}"))
    )]
    Command {
        command: String,
        /// None after a signal.
        exit_code: Option<i32>,
        /// Its last lines.
        stderr: String,
    },
    #[error("cannot read the output of `{command}`")]
    UnreadableOutput { command: String, source: serde_json::Error },
    /// A process survived `SIGKILL`.
    #[error("its process {pid} cannot be killed")]
    DoesNotEnd { pid: i32 },
    /// `action` is a verb: `write`.
    #[error("cannot {action} {path:?}")]
    Io { action: &'static str, path: PathBuf, source: io::Error },
}

/// Whether an error that has become text, such as one of another program or member, is about a full disk.
pub fn mentions_full_disk(error: &str) -> bool {
    let error = error.to_ascii_lowercase();
    error.contains("no space left") || error.contains("disk quota exceeded")
}

impl From<FileError> for SystemError {
    fn from(error: FileError) -> Self {
        Self::io(error.action, error.path, error.source)
    }
}

impl SystemError {
    /// A full disk becomes [`Self::NoSpace`].
    pub fn io(action: &'static str, path: impl Into<PathBuf>, source: io::Error) -> Self {
        let path = path.into();
        match source.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                Self::NoSpace { message: format!("cannot {action} {}: {source}", path.display()) }
            }
            _ => Self::Io { action, path, source },
        }
    }

    pub fn cannot_run(program: &str, source: io::Error) -> Self {
        match source.kind() {
            io::ErrorKind::NotFound => Self::ProgramMissing { program: program.to_owned() },
            _ => Self::io("run", program, source),
        }
    }

    /// What to do next, in one sentence. Callers that know an alternative append it.
    pub fn hint(&self) -> String {
        match self {
            Self::ProgramMissing { program } => format!("install {program}"),
            Self::NoSpace { .. } => {
                "free some disk space (`docker system df` shows Docker's share), then try again"
                    .to_owned()
            }
            Self::TimedOut { .. } => {
                "check whether the computer is overloaded, then try again".to_owned()
            }
            Self::Command { command, .. } => format!("run `{command}` yourself to see more"),
            Self::UnreadableOutput { .. } => {
                "check whether there is a newer version of raptor".to_owned()
            }
            Self::DoesNotEnd { pid } => {
                format!("`ps -o stat,wchan:32 -p {pid}` shows what it waits for")
            }
            Self::Io { path, .. } => {
                format!(
                    "check that you own {} and its parents and can write to them",
                    path.display()
                )
            }
        }
    }
}
