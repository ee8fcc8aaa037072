//! The interface of a host, what its calls take and return, and the sessions that carry them.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, io};

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use raptor_model::Progress;
use raptor_sys::os::{fcntl_setpipe_size, splice};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::unix::pipe;
use tokio::sync::Notify;
use zeroize::Zeroizing;

use crate::ssh::InstallPaths;
use crate::ssh::error::{HostError, SshCause};
use crate::ssh::stderr_parser::last_lines;

const TIMEOUT_DEFAULT: Duration = Duration::from_secs(60);

/// A host that can run commands. Every error names the machine and the step.
///
/// Dropping a call, or its time limit, also ends what it started on the host.
#[async_trait]
pub trait Host: Send + Sync {
    /// The user's name for the machine.
    fn name(&self) -> &str;

    /// Announces that so many calls follow soon. A remote host then opens their sessions in the background.
    fn prewarm(&self, _sessions: usize) {}

    /// Runs one program. A status other than 0 is not an error: it is in the output.
    async fn run(&self, command: Command) -> Result<CommandOutput, HostError>;

    /// Runs a shell script in one session. It starts only after all of it has arrived.
    async fn script(&self, script: Script) -> Result<CommandOutput, HostError>;

    /// Opens a second, completely new connection and closes it: tests whether a new login would work.
    async fn reconnect(&self) -> Result<(), HostError> {
        Ok(())
    }

    /// Copies a file to the host: writes it under another name, verifies it, then renames it.
    async fn upload(&self, upload: Upload) -> Result<Uploaded, HostError>;

    /// Runs one program and connects its standard input and output to the returned stream. If the program
    /// fails, reading ends with its [`SshCause`]; what is written after its end is dropped.
    async fn bridge(&self, argv: Vec<String>, sudo: bool) -> Result<BoxedStream, HostError>;

    /// Connects to the socket of the host's agent. It returns only once the login shell and sudo have done
    /// their part, so the caller's own timeouts need not allow for them.
    async fn connect_to_agent(&self, sudo: bool) -> Result<BoxedStream, SshCause> {
        let argv = InstallPaths::default().agent_command("connect", sudo).argv;
        self.bridge(argv, sudo).await.map_err(|error| error.cause)
    }
}

pub type BoxedStream = Box<dyn Stream>;

pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<Any: AsyncRead + AsyncWrite + Send + Unpin> Stream for Any {}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Command {
    /// The program and its arguments; they are quoted automatically.
    pub argv: Vec<String>,
    /// Its input; no NUL bytes.
    pub stdin: Vec<u8>,
    pub sudo: bool,
    pub timeout: Duration,
}

impl Command {
    /// A program without input, run as the login user.
    pub fn new<Word: Into<String>>(argv: impl IntoIterator<Item = Word>) -> Self {
        Self {
            argv: argv.into_iter().map(Into::into).collect(),
            stdin: Vec::new(),
            sudo: false,
            timeout: TIMEOUT_DEFAULT,
        }
    }
}

/// Called with every line of a script's standard output, as it arrives.
pub type LineObserver = Arc<dyn Fn(&str) + Send + Sync>;

#[derive(Clone)]
pub struct Script {
    /// What it does, for messages: `probing`.
    pub name: String,
    /// Its text, for the POSIX shell; no NUL bytes.
    pub text: String,
    pub sudo: bool,
    pub timeout: Duration,
    pub observer: Option<LineObserver>,
}

impl Script {
    pub fn new(name: impl Into<String>, text: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            text: text.into(),
            sudo: false,
            timeout: TIMEOUT_DEFAULT,
            observer: None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CommandOutput {
    /// Exit status; 128 + N when signal N ended it.
    pub status: i32,
    pub stdout: Vec<u8>,
    pub stderr: Vec<u8>,
}

impl CommandOutput {
    /// The last lines of standard error on one line, without control characters.
    pub fn stderr_summary(&self) -> String {
        last_lines(&String::from_utf8_lossy(&self.stderr))
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FileContent {
    File(PathBuf),
    Bytes(Arc<[u8]>),
}

/// Called with the number of bytes sent so far.
pub type ProgressObserver = Arc<dyn Fn(u64) + Send + Sync>;

#[derive(Clone)]
pub struct Upload {
    pub source: FileContent,
    /// Its absolute path on the host.
    pub destination: String,
    /// Its mode, such as `0o755`.
    pub mode: u32,
    /// SHA-256 of the bytes in hexadecimal, if the caller knows it; otherwise it is computed.
    pub sha256: Option<String>,
    /// Whether only root may write there.
    pub sudo: bool,
    pub observer: Option<ProgressObserver>,
    /// If set, nothing changes on the host before it is notified. Until then, the call can be dropped without
    /// effect.
    pub permission: Option<Arc<Notify>>,
}

impl Upload {
    /// Reports its bytes in the current stage of `machine`.
    pub fn with_progress(self, progress: &Arc<dyn Progress>, machine: &str) -> Self {
        let total = match &self.source {
            FileContent::File(path) => path.metadata().ok().map(|metadata| metadata.len()),
            FileContent::Bytes(bytes) => Some(bytes.len() as u64),
        };
        let (progress, machine) = (Arc::clone(progress), machine.to_owned());
        let observer: ProgressObserver =
            Arc::new(move |sent| progress.transferred(&machine, sent, total));
        Self { observer: Some(observer), ..self }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Uploaded {
    /// The host had the same file already; nothing was sent.
    pub skipped: bool,
}

/// A `sudo` password. Wiped when dropped, never printed.
#[derive(Clone)]
pub struct SudoPassword(Zeroizing<String>);

impl SudoPassword {
    /// Wraps a password without its line end. Refuses line ends and NUL, which `sudo` cannot read.
    pub fn new(password: Zeroizing<String>) -> Result<Self, &'static str> {
        if password.contains(['\n', '\r', '\0']) {
            return Err("a sudo password cannot contain line ends or NUL");
        }
        Ok(Self(password))
    }

    /// The password and a line end, as `sudo -S` reads it.
    pub(crate) fn line(&self) -> Zeroizing<Vec<u8>> {
        // One allocation of the right size: growing would leave a copy in memory.
        let mut line = Zeroizing::new(Vec::with_capacity(self.0.len() + 1));
        line.extend_from_slice(self.0.as_bytes());
        line.push(b'\n');
        line
    }
}

impl fmt::Debug for SudoPassword {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("SudoPassword(..)")
    }
}

/// Most bytes in the pipe, if the system allows it (`pipe-max-size`, `pipe(7)`).
const PIPE_BYTES: usize = 1024 * 1024;

pub(crate) struct Channel {
    /// Its standard input. Closing it tells the host that nobody waits any more.
    pub(crate) stdin: Input,
    pub(crate) stdout: Box<dyn AsyncRead + Send + Unpin>,
    pub(crate) stderr: Box<dyn AsyncRead + Send + Unpin>,
    /// Its exit status; 128 + N for signal N. Resolves after both outputs ended.
    pub(crate) status: BoxFuture<'static, Result<i32, SshCause>>,
}

pub(crate) enum Input {
    /// A pipe that the system can fill from files.
    Pipe(pipe::Sender),
    Other(Box<dyn AsyncWrite + Send + Unpin>),
}

impl Input {
    fn writer(&mut self) -> Pin<&mut (dyn AsyncWrite + Send + Unpin)> {
        match self {
            Self::Pipe(pipe) => Pin::new(pipe),
            Self::Other(other) => Pin::new(other.as_mut()),
        }
    }
}

impl AsyncWrite for Input {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.writer().poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer().poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer().poll_shutdown(context)
    }
}

#[async_trait]
pub(crate) trait Transport: Send + Sync {
    /// Starts `command_line` in the login shell.
    async fn open(&self, command_line: String) -> Result<Channel, SshCause>;

    fn prewarm(&self, _sessions: usize) {}
}

/// The end to write to, and the end for another process.
pub(crate) fn input_pipe() -> io::Result<(pipe::Sender, OwnedFd)> {
    let (sender, receiver) = pipe::pipe()?;
    // A smaller pipe only takes more steps.
    let _as_it_was = fcntl_setpipe_size(&sender, PIPE_BYTES);
    Ok((sender, receiver.into_blocking_fd()?))
}

/// Moves up to `length` bytes from the current position of `file` into the pipe (`splice(2)`). Returns their
/// number, 0 at the end. `InvalidInput` if the file system does not support it.
pub(crate) async fn move_into(
    pipe: &mut pipe::Sender,
    file: &File,
    length: usize,
) -> io::Result<usize> {
    loop {
        pipe.writable().await?;
        let moved = pipe.try_io(|| Ok(splice(file, &*pipe, length)?));
        match moved {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            moved => return moved,
        }
    }
}
