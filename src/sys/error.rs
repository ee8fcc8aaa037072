//! The errors of external commands and files on this host.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use crate::files::FileError;

/// A failure of an external command or of a file operation on this host.
#[derive(Debug, thiserror::Error)]
pub enum SystemError {
    /// An executable is not installed.
    #[error("cannot find the executable {program:?}")]
    ProgramMissing {
        /// The name or path of the executable.
        program: String,
    },
    /// The disk or a quota is full.
    #[error("no space left on the disk: {message}")]
    NoSpace {
        /// The underlying error message.
        message: String,
    },
    /// An operation did not finish within its timeout.
    #[error("{what} took longer than {} s", after.as_secs_f64())]
    TimedOut {
        /// A description of the operation.
        what: String,
        /// The timeout that was exceeded.
        after: Duration,
    },
    /// A command has exited with an error, or was killed by a signal.
    #[error(
        "`{command}` failed with {}: {stderr}",
        exit_code.map_or("a signal".to_owned(), |code| format!("status {code}"))
    )]
    Command {
        /// The command line, which may be shortened.
        command: String,
        /// The exit status, or `None` if a signal has killed the process.
        exit_code: Option<i32>,
        /// The last lines of the command's standard error.
        stderr: String,
    },
    /// A command has printed something other than the expected JSON.
    #[error("cannot read the output of `{command}`")]
    UnreadableOutput {
        /// The command line, which may be shortened.
        command: String,
        /// The parser's error.
        source: serde_json::Error,
    },
    /// A process survived `SIGKILL`.
    #[error("its process {pid} cannot be killed")]
    DoesNotEnd {
        /// The id of the process.
        pid: i32,
    },
    /// A file operation has failed.
    #[error("cannot {action} {path:?}")]
    Io {
        /// The operation as a verb, such as `write`.
        action: &'static str,
        /// The file or directory that the operation was applied to.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
}

/// Returns whether a full disk has caused `error`.
pub fn is_full_disk(error: &(dyn std::error::Error + 'static)) -> bool {
    std::iter::successors(Some(error), |error| error.source()).any(|cause| {
        if let Some(cause) = cause.downcast_ref::<io::Error>()
            && matches!(cause.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
        {
            return true;
        }
        // Container engines pass on the kernel's error only as text.
        mentions_full_disk(&cause.to_string())
    })
}

/// Returns whether the `output` of another program has the kernel's words for a full disk.
pub fn mentions_full_disk(output: &str) -> bool {
    let output = output.to_ascii_lowercase();
    output.contains("no space left") || output.contains("disk quota exceeded")
}

impl From<FileError> for SystemError {
    fn from(error: FileError) -> Self {
        Self::io(error.action, error.path, error.source)
    }
}

impl SystemError {
    /// Wraps the I/O error from performing `action` on `path`. A full disk becomes
    /// [`Self::NoSpace`].
    pub fn io(action: &'static str, path: impl Into<PathBuf>, source: io::Error) -> Self {
        let path = path.into();
        match source.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                Self::NoSpace { message: format!("cannot {action} {}: {source}", path.display()) }
            }
            _ => Self::Io { action, path, source },
        }
    }

    /// Wraps the I/O error from running `program`. A missing executable becomes
    /// [`Self::ProgramMissing`].
    pub fn cannot_run(program: &str, source: io::Error) -> Self {
        match source.kind() {
            io::ErrorKind::NotFound => Self::ProgramMissing { program: program.to_owned() },
            _ => Self::io("run", program, source),
        }
    }

    /// Returns one sentence of advice for the user. Callers that know an alternative append it.
    pub fn hint(&self) -> String {
        match self {
            Self::ProgramMissing { program } => format!("install {program}"),
            Self::NoSpace { .. } => {
                "free some disk space (`docker system df` shows Docker's share), then try again"
                    .to_owned()
            }
            Self::TimedOut { .. } => {
                "check whether the host is overloaded, then try again".to_owned()
            }
            Self::Command { command, .. } => format!("run `{command}` yourself to see more"),
            Self::UnreadableOutput { .. } => {
                "check whether there is a newer version of raptor".to_owned()
            }
            Self::DoesNotEnd { pid } => {
                format!("run `ps -o stat,wchan:32 -p {pid}` to see what the process is waiting for")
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
