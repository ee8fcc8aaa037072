//! Defines the [`Host`] trait, the arguments and results of its methods, and the transport that
//! carries their sessions.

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

/// A host on which raptor can run commands. Every error names the machine and the step.
///
/// If a call is dropped or times out, the processes that it has started on the host are terminated.
#[async_trait]
pub trait Host: Send + Sync {
    /// Returns the user's name for the machine.
    fn name(&self) -> &str;

    /// Announces that the given number of calls will follow soon. A remote host then opens their
    /// sessions in the background.
    fn prewarm(&self, _sessions: usize) {}

    /// Runs one command, and returns its output. A non-zero exit status is part of the output, and
    /// not an error.
    ///
    /// # Errors
    ///
    /// Fails if the command cannot be started, times out or prints too much, or if the connection
    /// breaks.
    async fn run(&self, command: Command) -> Result<CommandOutput, HostError>;

    /// Runs a shell script in one session. The script starts only after all of it has arrived. A
    /// non-zero exit status is not an error.
    ///
    /// # Errors
    ///
    /// Fails if the script cannot be started, times out or prints too much, or if the connection
    /// breaks.
    async fn script(&self, script: Script) -> Result<CommandOutput, HostError>;

    /// Tests whether a new login would work, by opening a second, independent connection and
    /// closing it.
    ///
    /// # Errors
    ///
    /// Fails if the new connection cannot be established.
    async fn reconnect(&self) -> Result<(), HostError> {
        Ok(())
    }

    /// Copies a file to the host atomically: writes it under a temporary name, verifies it, and
    /// renames it.
    ///
    /// # Errors
    ///
    /// Fails if the source cannot be read, if the destination cannot be written, or if the transfer
    /// stalls or damages the file.
    async fn upload(&self, upload: Upload) -> Result<UploadOutcome, HostError>;

    /// Runs one command, and connects its standard input and output to the returned stream.
    ///
    /// If the command fails, reading returns an error that wraps an [`SshCause`]. Bytes that are
    /// written after the command has exited are discarded.
    ///
    /// # Errors
    ///
    /// Fails if `argv` is invalid, or if no session can be opened.
    async fn bridge(&self, argv: Vec<String>, sudo: bool) -> Result<BoxedStream, HostError>;

    /// Connects to the socket of the host's agent. Returns only after the login shell and sudo have
    /// started the connection, so the caller's own timeouts need not allow for them.
    ///
    /// # Errors
    ///
    /// Fails if no session can be opened, or if the login shell or sudo does not start the command.
    async fn connect_to_agent(&self, sudo: bool) -> Result<BoxedStream, SshCause> {
        let argv = InstallPaths::default().agent_command("connect", sudo).argv;
        self.bridge(argv, sudo).await.map_err(|error| error.cause)
    }
}

/// The standard input and output of a remote command as one stream.
pub type BoxedStream = Box<dyn Stream>;

/// A bidirectional byte stream that can be moved between tasks.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<Any: AsyncRead + AsyncWrite + Send + Unpin> Stream for Any {}

/// A command to run on a host with [`Host::run`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Command {
    /// The executable and its arguments. They are quoted for the shell automatically.
    pub argv: Vec<String>,
    /// The command's standard input. It must be UTF-8 without NUL bytes.
    pub stdin: Vec<u8>,
    /// Whether to run the command as root. sudo is called only if the login user is not root.
    pub sudo: bool,
    /// How long the command may run before it is terminated.
    pub timeout: Duration,
}

impl Command {
    /// Creates a command without input that runs as the login user, with a timeout of one minute.
    pub fn new<Word: Into<String>>(argv: impl IntoIterator<Item = Word>) -> Self {
        Self {
            argv: argv.into_iter().map(Into::into).collect(),
            stdin: Vec::new(),
            sudo: false,
            timeout: TIMEOUT_DEFAULT,
        }
    }
}

/// A callback that receives each line of a script's standard output as it arrives.
pub type LineObserver = Arc<dyn Fn(&str) + Send + Sync>;

/// A shell script to run on a host with [`Host::script`].
#[derive(Clone)]
pub struct Script {
    /// What the script does, for error messages, such as `probing`.
    pub name: String,
    /// The code for a POSIX shell. It must not contain NUL bytes.
    pub text: String,
    /// Whether to run the script as root. sudo is called only if the login user is not root.
    pub sudo: bool,
    /// How long the script may run before it is terminated.
    pub timeout: Duration,
    /// A callback for each line of standard output, for example to report progress.
    pub observer: Option<LineObserver>,
}

impl Script {
    /// Creates a script that runs as the login user, with a timeout of one minute.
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

/// The exit status and the output of a command or script. Output of the login shell and of sudo is
/// not included.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CommandOutput {
    /// The exit status, which is 128 + N if signal N terminated the command.
    pub status: i32,
    /// Everything that the command wrote to standard output.
    pub stdout: Vec<u8>,
    /// Everything that the command wrote to standard error.
    pub stderr: Vec<u8>,
}

impl CommandOutput {
    /// Returns the last lines of standard error, joined into one line and without control
    /// characters.
    pub fn stderr_summary(&self) -> String {
        last_lines(&String::from_utf8_lossy(&self.stderr))
    }
}

/// The source of the bytes of an [`Upload`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FileContent {
    /// A file on the local host.
    File(PathBuf),
    /// Bytes in memory.
    Bytes(Arc<[u8]>),
}

/// A callback that receives the number of bytes that an upload has sent so far.
pub type ProgressObserver = Arc<dyn Fn(u64) + Send + Sync>;

/// A file to copy to a host with [`Host::upload`].
#[derive(Clone)]
pub struct Upload {
    /// The content of the file.
    pub source: FileContent,
    /// The absolute path of the file on the host. Missing directories are created.
    pub destination: String,
    /// The permission bits of the file, such as `0o755`.
    pub mode: u32,
    /// The SHA-256 of the content in hexadecimal. With `None`, it is computed before the upload.
    pub sha256: Option<String>,
    /// Whether to write the file as root.
    pub sudo: bool,
    /// A callback for the number of bytes sent so far.
    pub observer: Option<ProgressObserver>,
    /// A signal that the upload waits for before it transfers anything. Until then, the call can be
    /// dropped without effect. With `None`, the transfer starts at once.
    pub permission: Option<Arc<Notify>>,
}

impl Upload {
    /// Makes the upload report its transferred bytes to `progress`, under the name `machine`.
    pub(crate) fn with_progress(self, progress: &Arc<dyn Progress>, machine: &str) -> Self {
        let total = match &self.source {
            FileContent::File(path) => path.metadata().ok().map(|metadata| metadata.len()),
            FileContent::Bytes(bytes) => Some(bytes.len() as u64),
        };
        let progress = Arc::clone(progress);
        let machine = machine.to_owned();
        let observer: ProgressObserver =
            Arc::new(move |sent| progress.transferred(&machine, sent, total));
        Self { observer: Some(observer), ..self }
    }
}

/// The result of a successful [`Upload`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UploadOutcome {
    /// Whether the host already had an identical file, so that nothing was sent.
    pub skipped: bool,
}

/// A password for `sudo`. It is wiped from memory when dropped, and never printed.
#[derive(Clone)]
pub struct SudoPassword(Zeroizing<String>);

impl SudoPassword {
    /// Wraps a password, which must not include its line break.
    ///
    /// # Errors
    ///
    /// Fails if the password contains a line break or a NUL byte, which `sudo` cannot read.
    pub fn new(password: Zeroizing<String>) -> Result<Self, &'static str> {
        if password.contains(['\n', '\r', '\0']) {
            return Err("a sudo password cannot contain line breaks or NUL");
        }
        Ok(Self(password))
    }

    /// Returns the password followed by a line break, as `sudo -S` reads it.
    pub(crate) fn line(&self) -> Zeroizing<Vec<u8>> {
        // Allocate the final size at once, because growing would leave a copy of the password in
        // memory.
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

/// The size to request for a session's input pipe, in bytes. The system may allow less
/// (`pipe-max-size` in `pipe(7)`).
const PIPE_BYTES: usize = 1024 * 1024;

/// The raw streams and the exit status of one session on a host.
pub(crate) struct Channel {
    /// The session's standard input. Closing it tells the host that the caller has gone.
    pub(crate) stdin: SessionInput,
    pub(crate) stdout: Box<dyn AsyncRead + Send + Unpin>,
    pub(crate) stderr: Box<dyn AsyncRead + Send + Unpin>,
    /// The exit status, which is 128 + N for signal N. It resolves after both outputs have closed.
    pub(crate) status: BoxFuture<'static, Result<i32, SshCause>>,
}

/// The standard input of a session.
pub(crate) enum SessionInput {
    /// A pipe, which the kernel can fill directly from a file.
    Pipe(pipe::Sender),
    Other(Box<dyn AsyncWrite + Send + Unpin>),
}

impl SessionInput {
    fn writer(&mut self) -> Pin<&mut (dyn AsyncWrite + Send + Unpin)> {
        match self {
            Self::Pipe(pipe) => Pin::new(pipe),
            Self::Other(other) => Pin::new(other.as_mut()),
        }
    }
}

impl AsyncWrite for SessionInput {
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

/// A way to open sessions on a host: over SSH, or as local processes.
#[async_trait]
pub(crate) trait Transport: Send + Sync {
    /// Starts `command_line` in the login shell.
    async fn open(&self, command_line: String) -> Result<Channel, SshCause>;

    fn prewarm(&self, _sessions: usize) {}
}

/// Creates a pipe for a session's input. Returns its writing end, and its reading end for another
/// process.
pub(crate) fn input_pipe() -> io::Result<(pipe::Sender, OwnedFd)> {
    let (sender, receiver) = pipe::pipe()?;
    // Ignore errors, because a smaller pipe only needs more writes.
    let _ = fcntl_setpipe_size(&sender, PIPE_BYTES);
    Ok((sender, receiver.into_blocking_fd()?))
}

/// Moves up to `length` bytes from the current position of `file` into `pipe` with `splice(2)`.
/// Returns the number of bytes moved, which is 0 at the end of the file. Fails with `InvalidInput`
/// if the file system does not support splicing.
pub(crate) async fn splice_into(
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
