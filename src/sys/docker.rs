//! The only way in which raptor talks to Docker.
//!
//! [`DockerClient`] runs the `docker` command, which knows the user's contexts, logins and flags.
//! [`Engine`] sends HTTP requests to the daemon's socket, which takes one millisecond instead of 25
//! (`docs/internals/design.md`).
//!
//! Calls of the client have a timeout and a limit on their output. Dropping a call kills the
//! `docker` process.

mod diagnosis;

use std::fmt;
use std::io::{self, PipeReader, PipeWriter};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use raptor_model::Timestamp;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::sync::OnceCell;
use tokio::time::timeout;

use crate::engine_profile::{EngineProfile, UnsupportedEngine};
use crate::error::SystemError;
use crate::files::SocketPath;
use crate::process::{last_bytes, last_lines};
use crate::terminal_lines::{OutputTerminal, read_lines};
use crate::wait::announce_if_slow;

/// The container label whose value is the home directory of the agent that started the container.
pub const HOME_LABEL: &str = "raptor.home";

/// Why a Docker command or a request to the Docker engine has failed.
#[derive(Debug, thiserror::Error)]
pub enum DockerError {
    /// The engine is not running, or the connection to it broke.
    #[error("the Docker engine is unreachable: {message}")]
    EngineUnreachable {
        /// The underlying error message.
        message: String,
    },
    /// The current user may not use the engine's socket.
    #[error("this user has no access to the Docker engine: {message}")]
    EngineDenied {
        /// The underlying error message.
        message: String,
    },
    /// The engine runs, but raptor cannot run tasks on it.
    #[error(transparent)]
    Unsupported(#[from] UnsupportedEngine),
    /// The image is missing and cannot be pulled or built.
    #[error("cannot get the image {image}: {message}")]
    ImageUnavailable {
        /// The reference of the image.
        image: String,
        /// Docker's error message.
        message: String,
    },
    /// The engine has responded to a request on its socket with an error status.
    #[error("`docker: {request}` failed with status {}: {message}", status.as_u16())]
    Refused {
        /// A short description of the request.
        request: String,
        /// The HTTP status of the response.
        status: hyper::StatusCode,
        /// The engine's error message.
        message: String,
    },
    /// A failure that any external command can have: it is missing, hangs or exits with an error.
    #[error(transparent)]
    System(#[from] SystemError),
}

impl DockerError {
    /// Returns whether the error means that no usable engine exists, as opposed to one failed
    /// operation.
    pub fn has_no_engine(&self) -> bool {
        matches!(
            self,
            Self::EngineUnreachable { .. }
                | Self::EngineDenied { .. }
                | Self::Unsupported(_)
                | Self::System(SystemError::ProgramMissing { .. })
        )
    }

    /// Returns Docker's own error message if Docker understood the request but did not carry it
    /// out.
    pub fn rejection_message(&self) -> Option<&str> {
        match self {
            Self::ImageUnavailable { message, .. }
            | Self::Refused { message, .. }
            | Self::System(SystemError::Command { stderr: message, .. }) => Some(message),
            _ => None,
        }
    }

    /// Returns one sentence of advice for the user on how to fix the error.
    pub fn hint(&self) -> String {
        match self {
            Self::EngineUnreachable { .. } => {
                "start the Docker engine, or select a running engine with DOCKER_HOST or `docker context use`"
                    .to_owned()
            }
            Self::EngineDenied { .. } => {
                "join the docker group (`usermod -aG docker $USER`, then log in again), or run as root"
                    .to_owned()
            }
            Self::ImageUnavailable { image, .. } => {
                format!(
                    "check the name {image}, the connection to its registry, and the registry login; for \
                     a local image, run `raptor deploy` to send it again"
                )
            }
            Self::Unsupported(reason) => reason.hint().to_owned(),
            // The error has only the first words of the command, so the user cannot be told to
            // repeat it.
            Self::Refused { .. } | Self::System(SystemError::Command { .. }) => {
                "check the Docker engine's log for details".to_owned()
            }
            Self::System(error) => error.hint(),
        }
    }
}

/// The default timeout of a command. A `docker run` on a busy host takes a few seconds, so after
/// this time the engine is assumed to hang.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);
/// The maximum size of a command's output, in bytes. The description of a thousand containers has
/// about 8 MB.
const OUTPUT_SIZE_MAX: usize = 64 * 1024 * 1024;
/// The maximum number of bytes that [`DockerClient::run_until_line`] reads.
const LINES_SIZE_MAX: u64 = 64 * 1024;

/// The template with which `docker context inspect` prints the engine's address.
const ENDPOINT_FORMAT: &str = "{{.Endpoints.docker.Host}}";

/// A wrapper around the `docker` command, or around a compatible command such as `podman`.
#[derive(Debug)]
pub struct DockerClient {
    program: String,
    engine: OnceCell<Engine>,
}

/// The arguments, environment, input and timeout for one run of the `docker` command.
pub struct DockerCommand<'a> {
    arguments: &'a [&'a str],
    environment: &'a [(String, String)],
    input: &'a [u8],
    timeout: Duration,
}

impl<'a> DockerCommand<'a> {
    /// Creates a call with no extra environment, no input and a timeout of two minutes.
    pub fn new(arguments: &'a [&'a str]) -> Self {
        Self { arguments, environment: &[], input: &[], timeout: COMMAND_TIMEOUT }
    }

    /// Sets the environment variables to add to the command's environment.
    pub fn environment(self, variables: &'a [(String, String)]) -> Self {
        Self { environment: variables, ..self }
    }

    /// Sets the bytes to write to the command's standard input.
    pub fn input(self, input: &'a [u8]) -> Self {
        Self { input, ..self }
    }

    /// Sets the time after which the command is killed.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }
}

struct DockerOutput {
    status: Option<i32>,
    stdout: Vec<u8>,
    stderr: Vec<u8>,
}

/// The end of the message "waiting for ...", which the user sees when a call to Docker is slow.
const WAITING_FOR: &str = "Docker to respond";

impl DockerClient {
    /// Creates a client that runs the executable `program`. Nothing is run yet.
    pub fn new(program: &str) -> Self {
        Self { program: program.to_owned(), engine: OnceCell::new() }
    }

    /// Returns the name or path of the executable that this client runs.
    pub fn program(&self) -> &str {
        &self.program
    }

    /// Returns the engine that the `docker` command uses, for direct requests. The result is
    /// cached.
    ///
    /// # Errors
    ///
    /// Fails if the command is missing, or if the engine has no socket on this host.
    pub async fn engine(&self) -> Result<&Engine, DockerError> {
        self.engine.get_or_try_init(|| Engine::find(self)).await
    }

    /// Returns the engine's address in the current Docker context, such as
    /// `unix:///var/run/docker.sock`.
    ///
    /// # Errors
    ///
    /// Fails if `docker context inspect` fails, as it does with Podman 4.
    pub async fn endpoint(&self) -> Result<String, DockerError> {
        let call = DockerCommand::new(&["context", "inspect", "--format", ENDPOINT_FORMAT]);
        let command = self.command_text(&call);
        // The client reads only its own files, so the engine has no part in a failure.
        let DockerOutput { status, stdout, stderr } = self.call(call).await?;
        if status != Some(0) {
            let stderr = last_lines(&stderr);
            return Err(SystemError::Command { command, exit_code: status, stderr }.into());
        }
        Ok(String::from_utf8_lossy(&stdout).trim_end().to_owned())
    }

    /// Runs a command, and returns its standard output without trailing line breaks.
    ///
    /// # Errors
    ///
    /// Fails if the command cannot be started, times out or exits with an error.
    pub async fn run_for_text(&self, arguments: &[&str]) -> Result<String, DockerError> {
        let stdout = self.run(DockerCommand::new(arguments)).await?;
        Ok(String::from_utf8_lossy(&stdout).trim_end_matches('\n').to_owned())
    }

    /// Runs a command that the user watches: without a timeout, in the terminal's process group,
    /// and with its progress going to `stderr`.
    ///
    /// # Errors
    ///
    /// Fails if the command cannot be started or waited for. An unsuccessful exit status is not an
    /// error.
    pub async fn run_in_foreground(
        &self,
        call: DockerCommand<'_>,
        stderr: Stdio,
    ) -> Result<ExitStatus, DockerError> {
        let child = self.command(&call).stdout(Stdio::null()).stderr(stderr).spawn();
        let mut child = child.map_err(|source| self.failed(source))?;
        if let Some(mut stdin) = child.stdin.take() {
            // If the client exits without reading its input, it reports the reason itself.
            let _ = stdin.write_all(call.input).await;
        }
        child.wait().await.map_err(|source| self.failed(source))
    }

    /// Runs a command, and returns its standard output.
    ///
    /// # Errors
    ///
    /// Fails if the command cannot be started, times out, prints too much or exits with an error.
    pub async fn run(&self, call: DockerCommand<'_>) -> Result<Vec<u8>, DockerError> {
        let command = self.command_text(&call);
        let DockerOutput { status, stdout, stderr } = self.call(call).await?;
        if status != Some(0) {
            return Err(self.diagnose(command, status, &stderr).await);
        }
        Ok(stdout)
    }

    /// Runs a command, and calls `on_line` for each line of its standard output as soon as the line
    /// arrives. If possible, that output is a pseudo-terminal, because `docker pull` otherwise prints
    /// nothing while it downloads a layer.
    ///
    /// # Errors
    ///
    /// Fails if the command cannot be started, times out or exits with an error.
    pub async fn run_with_lines(
        &self,
        call: DockerCommand<'_>,
        on_line: impl FnMut(&str),
    ) -> Result<(), DockerError> {
        let command = self.command_text(&call);
        let after = call.timeout;
        let work = async {
            let (stdout, terminal) = match OutputTerminal::open() {
                Ok(OutputTerminal { reader, stdout }) => (stdout, Some(reader)),
                Err(_) => (Stdio::piped(), None),
            };
            let mut child = self.start_with_output(&call, stdout, Stdio::piped())?;
            let pipe = child.stdout.take();
            let errors = child.stderr.take();

            let forward_lines = async {
                match (terminal, pipe) {
                    (Some(terminal), _) => read_lines(terminal, on_line).await,
                    (None, Some(pipe)) => read_lines(pipe, on_line).await,
                    (None, None) => Ok(()),
                }
            };
            let read = async { tokio::try_join!(forward_lines, last_bytes(errors)) };
            let (read, status) = tokio::join!(read, child.wait());

            let ((), stderr) = read.map_err(|source| self.failed(source))?;
            let status = status.map_err(|source| self.failed(source))?.code();
            if status != Some(0) {
                return Err(self.diagnose(command.clone(), status, &stderr).await);
            }
            Ok(())
        };
        let what = format!("`{command}`");
        tokio::time::timeout(after, work)
            .await
            .map_err(|_| SystemError::TimedOut { what, after })?
    }

    /// Runs a command, while `work` writes its standard input and reads its standard output on a
    /// separate thread.
    ///
    /// # Errors
    ///
    /// Fails if the command cannot be started, times out or exits with an error, or if `work`
    /// fails.
    pub async fn run_piped<T: Send + 'static>(
        &self,
        call: DockerCommand<'_>,
        work: impl FnOnce(PipeWriter, PipeReader) -> io::Result<T> + Send + 'static,
    ) -> Result<T, DockerError> {
        let command = self.command_text(&call);
        let fail = |source| self.failed(source);
        let (output, child_stdout) = io::pipe().map_err(fail)?;
        let (child_stdin, input) = io::pipe().map_err(fail)?;
        let mut child = Command::new(&self.program)
            .args(call.arguments)
            .stdin(child_stdin)
            .stdout(child_stdout)
            .stderr(Stdio::piped())
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .map_err(fail)?;
        let errors = child.stderr.take();

        let work = crate::task::spawn_blocking(move || work(input, output));
        let finish = async { tokio::join!(last_bytes(errors), child.wait(), work) };
        let what = format!("`{command}`");
        let after = call.timeout;
        let finished = tokio::time::timeout(after, finish).await;
        let (stderr, status, joined) =
            finished.map_err(|_| SystemError::TimedOut { what, after })?;

        let stderr = stderr.map_err(fail)?;
        let status = status.map_err(fail)?.code();
        let result = joined.unwrap_or_else(|error| Err(io::Error::other(error)));

        // When either side fails, the other side only reports a broken pipe. So the command's error
        // is preferred, unless `work` has filled the disk.
        let is_disk_full =
            result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::StorageFull);
        if status != Some(0) && !is_disk_full {
            return Err(self.diagnose(command, status, &stderr).await);
        }
        Ok(result.map_err(|source| SystemError::io("use the archive of", &self.program, source))?)
    }

    /// Runs a command, and returns the last lines of its standard output followed by its standard
    /// error.
    ///
    /// # Errors
    ///
    /// Fails if the command cannot be started, times out or exits with an error.
    pub async fn run_merged(&self, call: DockerCommand<'_>) -> Result<String, DockerError> {
        let command = self.command_text(&call);
        let DockerOutput { status, mut stdout, stderr } = self.call(call).await?;
        if status != Some(0) {
            return Err(self.diagnose(command, status, &stderr).await);
        }
        stdout.extend(stderr);
        Ok(last_lines(&stdout))
    }

    /// Runs a command until it prints the line `last`, kills it, and returns the output before that
    /// line. Returns `None` if the output ends without that line.
    ///
    /// # Errors
    ///
    /// Fails if the command cannot be started or times out.
    pub async fn run_until_line(
        &self,
        call: DockerCommand<'_>,
        last: &str,
    ) -> Result<Option<String>, DockerError> {
        let what = format!("`{}`", self.command_text(&call));
        let mut child = self.start(&call, Stdio::null())?;
        let lines = async {
            let mut source = BufReader::new(child.stdout.take()?.take(LINES_SIZE_MAX));
            let mut text = String::new();
            loop {
                let start = text.len();
                if source.read_line(&mut text).await.ok()? == 0 {
                    return None;
                }
                if text[start..].trim_end() == last {
                    text.truncate(start);
                    return Some(text);
                }
            }
        };
        let after = call.timeout;
        let lines = tokio::time::timeout(after, lines).await;
        Ok(lines.map_err(|_| SystemError::TimedOut { what, after })?)
    }

    /// Runs an `inspect` command, and parses the JSON array that it prints. Objects that do not
    /// exist are omitted.
    ///
    /// # Errors
    ///
    /// Fails if the engine is unreachable, or if the command prints no such array.
    pub async fn inspect<T: DeserializeOwned>(
        &self,
        call: DockerCommand<'_>,
    ) -> Result<Vec<T>, DockerError> {
        let command = self.command_text(&call);
        let DockerOutput { status, stdout, stderr } = self.call(call).await?;
        let found = parse_json(command.clone(), &stdout);
        if status == Some(0) {
            return found;
        }

        // If an object is missing, the command fails but still prints the other objects.
        match self.diagnose(command, status, &stderr).await {
            DockerError::System(SystemError::Command { .. }) if found.is_ok() => found,
            error => Err(error),
        }
    }

    /// Returns the engine's version for use in a message, or "of an unknown version" if it reports
    /// none.
    ///
    /// # Errors
    ///
    /// Fails if `docker version` fails, for example because the engine is not running.
    pub async fn engine_version(&self) -> Result<String, DockerError> {
        let version = self.run_for_json("version").await?;
        let text = version.pointer("/Server/Version").and_then(Value::as_str);
        Ok(text.unwrap_or("of an unknown version").to_owned())
    }

    /// Returns the engine's id. Podman has no id, so its host name is returned instead.
    ///
    /// # Errors
    ///
    /// Fails if `docker info` fails, for example because the engine is not running.
    pub async fn engine_id(&self) -> Result<String, DockerError> {
        let info = self.run_for_json("info").await?;
        let id = info.get("ID").or_else(|| info.pointer("/host/hostname")).and_then(Value::as_str);
        Ok(id.unwrap_or_default().to_owned())
    }

    /// Runs `docker COMMAND` with JSON output, such as `info` or `version`, and parses the output.
    ///
    /// # Errors
    ///
    /// Fails if the command fails, or if its output is not JSON.
    pub async fn run_for_json(&self, command: &str) -> Result<Value, DockerError> {
        let arguments = [command, "--format", "{{json .}}"];
        let call = DockerCommand::new(&arguments);
        let command = self.command_text(&call);
        let output = self.run(call).await?;
        parse_json(command, &output)
    }

    /// Returns the executable and the first two arguments, to name the command in messages.
    fn command_text(&self, call: &DockerCommand<'_>) -> String {
        let words = call.arguments.iter().take(2).copied();
        [self.program.as_str()].into_iter().chain(words).collect::<Vec<_>>().join(" ")
    }

    /// Runs a command to its exit within its timeout. An unsuccessful exit status is not an error
    /// here.
    async fn call(&self, call: DockerCommand<'_>) -> Result<DockerOutput, DockerError> {
        let what = format!("`{}`", self.command_text(&call));
        let after = call.timeout;
        match tokio::time::timeout(after, announce_if_slow(WAITING_FOR, self.finish(call))).await {
            Ok(output) => output,
            Err(_) => Err(SystemError::TimedOut { what, after }.into()),
        }
    }

    /// Converts an I/O error from starting or talking to the `docker` process.
    fn failed(&self, source: io::Error) -> DockerError {
        SystemError::cannot_run(&self.program, source).into()
    }

    fn command(&self, call: &DockerCommand<'_>) -> Command {
        let mut command = Command::new(&self.program);
        command
            .args(call.arguments)
            .envs(call.environment.iter().map(|(key, value)| (key, value)))
            .stdin(if call.input.is_empty() { Stdio::null() } else { Stdio::piped() })
            .kill_on_drop(true);
        command
    }

    fn start(&self, call: &DockerCommand<'_>, stderr: Stdio) -> Result<Child, DockerError> {
        self.start_with_output(call, Stdio::piped(), stderr)
    }

    fn start_with_output(
        &self,
        call: &DockerCommand<'_>,
        stdout: Stdio,
        stderr: Stdio,
    ) -> Result<Child, DockerError> {
        self.command(call)
            .stdout(stdout)
            .stderr(stderr)
            // In its own process group, the client does not get the terminal's Ctrl-C, which raptor
            // handles itself.
            .process_group(0)
            .spawn()
            .map_err(|source| self.failed(source))
    }

    /// Starts a command, feeds its input, and collects its output and exit status, without a
    /// timeout.
    async fn finish(&self, call: DockerCommand<'_>) -> Result<DockerOutput, DockerError> {
        let fail = |source| self.failed(source);
        let mut child = self.start(&call, Stdio::piped())?;
        let input = child.stdin.take();
        let output = child.stdout.take();
        let errors = child.stderr.take();

        let feed = async {
            if let Some(mut input) = input {
                // If the client exits without reading its input, it reports the reason itself.
                let _ = input.write_all(call.input).await;
            }
        };
        let read = async { tokio::try_join!(read_bounded(output), last_bytes(errors)) };
        let ((), read, status) = tokio::join!(feed, read, child.wait());
        let (stdout, stderr) = read.map_err(fail)?;
        Ok(DockerOutput { status: status.map_err(fail)?.code(), stdout, stderr })
    }
}

/// Reads `source` to its end. Fails if it has more than [`OUTPUT_SIZE_MAX`] bytes.
async fn read_bounded(source: Option<impl AsyncRead + Unpin>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if let Some(source) = source {
        source.take(OUTPUT_SIZE_MAX as u64 + 1).read_to_end(&mut bytes).await?;
    }
    if bytes.len() > OUTPUT_SIZE_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the response is too large"));
    }
    Ok(bytes)
}

fn parse_json<T: DeserializeOwned>(command: String, json: &[u8]) -> Result<T, DockerError> {
    serde_json::from_slice(json)
        .map_err(|source| SystemError::UnreadableOutput { command, source }.into())
}

/// The time after which an engine that has not responded is assumed to hang.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum size of a buffered response body, in bytes. The description of a container has a few
/// kilobytes.
const RESPONSE_SIZE_MAX: usize = 16 * 1024 * 1024;

/// The path of Podman's socket when Podman runs as root.
pub const PODMAN_SOCKET: &str = "/run/podman/podman.sock";

/// The default sockets of Docker and Podman, which are tried if the client does not know the
/// engine's address.
const SOCKETS: [&str; 2] = ["/var/run/docker.sock", PODMAN_SOCKET];

/// A container engine on this host, reached through the HTTP API on its Unix socket.
#[derive(Debug, Clone)]
pub struct Engine {
    socket: PathBuf,
}

/// An HTTP response from an [`Engine`], whose body has not been read yet.
pub struct EngineResponse {
    response: Response<Incoming>,
}

/// The JSON body of an error response.
#[derive(Deserialize)]
struct ErrorBody {
    message: String,
}

impl Engine {
    /// Finds the socket of the engine that `client` uses. An engine on another host is rejected,
    /// because the addresses of its containers are unreachable from here.
    async fn find(client: &DockerClient) -> Result<Self, DockerError> {
        // A missing client means that there is no engine to use, whatever `DOCKER_HOST` says.
        let binary = Path::new(&client.program);
        if binary.is_absolute() && !binary.exists() {
            return Err(client.failed(io::ErrorKind::NotFound.into()));
        }

        let host = match client.endpoint().await {
            Ok(host) if !host.is_empty() => host,
            // Podman has no contexts: version 4 fails, and version 5 prints nothing.
            Ok(_) | Err(DockerError::System(SystemError::Command { .. })) => {
                let Some(socket) = SOCKETS.iter().find(|path| Path::new(path).exists()) else {
                    return Err(UnsupportedEngine::NoSocket.into());
                };
                format!("unix://{socket}")
            }
            Err(cause) => return Err(cause),
        };
        let socket =
            host.strip_prefix("unix://").ok_or_else(|| DockerError::EngineUnreachable {
                message: format!("it is at {host}, but tasks need an engine on this host"),
            })?;
        Ok(Self { socket: PathBuf::from(socket) })
    }

    /// Asks the engine whether it is Docker or Podman, and for the settings that affect tasks.
    ///
    /// # Errors
    ///
    /// Fails if the engine is unreachable, or with [`DockerError::Unsupported`] if it cannot run
    /// tasks.
    pub async fn fetch_profile(&self) -> Result<EngineProfile, DockerError> {
        let info: Value = self.call(Method::GET, "/info", None).await?.json("/info").await?;
        Ok(EngineProfile::from_info(&info)?)
    }

    /// Returns the engine's address in the format of `DOCKER_HOST`.
    pub fn docker_host(&self) -> String {
        format!("unix://{}", self.socket.display())
    }

    /// Returns when the engine started, or `None` if that cannot be determined.
    ///
    /// The API does not report this time, so it is taken from the pid file beside the socket. The
    /// socket's own time is not enough, because systemd creates the socket at boot.
    pub fn started_at(&self) -> Option<Timestamp> {
        let files = [self.socket.with_extension("pid"), self.socket.clone()];
        let times = files.iter().filter_map(|file| file.metadata().ok()?.modified().ok());
        times.max().map(Timestamp::from)
    }

    /// Sends a request, and waits for the headers of the response. `path` includes the
    /// percent-encoded query.
    ///
    /// # Errors
    ///
    /// Fails if the engine is unreachable or does not respond in time. An HTTP error status is not
    /// an error here.
    pub async fn call(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<EngineResponse, DockerError> {
        let sent = self.send(method.clone(), path, body, None);
        self.response_within(RESPONSE_TIMEOUT, &method, path, sent).await
    }

    /// Sends a request for which the engine must contact a registry. `login` is the value of the
    /// header `X-Registry-Auth`.
    ///
    /// # Errors
    ///
    /// Fails if the engine is unreachable, or does not respond within the timeout `after`.
    pub async fn call_with_registry_auth(
        &self,
        after: Duration,
        method: Method,
        path: &str,
        login: Option<&str>,
    ) -> Result<EngineResponse, DockerError> {
        let sent = self.send(method.clone(), path, None, login);
        self.response_within(after, &method, path, sent).await
    }

    /// Sends a request like [`Self::call`], but extends the timeout by `work` for a slow operation.
    ///
    /// # Errors
    ///
    /// Fails if the engine is unreachable or does not respond in time.
    pub async fn call_with_extra_timeout(
        &self,
        work: Duration,
        method: Method,
        path: &str,
    ) -> Result<EngineResponse, DockerError> {
        let sent = self.send(method.clone(), path, None, None);
        self.response_within(RESPONSE_TIMEOUT + work, &method, path, sent).await
    }

    async fn response_within(
        &self,
        after: Duration,
        method: &Method,
        path: &str,
        sent: impl Future<Output = io::Result<Response<Incoming>>>,
    ) -> Result<EngineResponse, DockerError> {
        let what = format!("{method} {}", path.split('?').next().unwrap_or_default());
        let response = timeout(after, announce_if_slow(WAITING_FOR, sent))
            .await
            .map_err(|_| SystemError::TimedOut { what, after })?;
        Ok(EngineResponse { response: response.map_err(|error| self.unreachable(&error))? })
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
        login: Option<&str>,
    ) -> io::Result<Response<Incoming>> {
        let short = SocketPath::new(&self.socket)?;
        let stream = UnixStream::connect(short.as_path()).await?;
        let (mut sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
        // This task finishes when the body of the response has been read or dropped.
        tokio::spawn(connection);
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", "docker")
            .header("content-type", "application/json");
        let request = match login {
            Some(login) => request.header("x-registry-auth", login),
            None => request,
        };
        let request =
            request.body(body.map_or_default(ToString::to_string)).map_err(io::Error::other)?;
        sender.send_request(request).await.map_err(io::Error::other)
    }

    fn unreachable(&self, error: &io::Error) -> DockerError {
        let message = format!("{}: {error}", self.socket.display());
        match error.kind() {
            io::ErrorKind::PermissionDenied => DockerError::EngineDenied { message },
            _ => DockerError::EngineUnreachable { message },
        }
    }

    /// Fetches and parses the JSON at `path`. Returns `None` if the object does not exist.
    ///
    /// # Errors
    ///
    /// Fails if the engine is unreachable, responds with another error than 404, or sends
    /// unexpected JSON.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, DockerError> {
        let response = self.call(Method::GET, path, None).await?;
        if response.status() == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        response.json(path).await.map(Some)
    }
}

impl EngineResponse {
    /// Returns the HTTP status of the response.
    pub fn status(&self) -> StatusCode {
        self.response.status()
    }

    /// Returns the next bytes of the body, or `None` at its end.
    ///
    /// # Errors
    ///
    /// Fails if the connection breaks before the body is complete.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, DockerError> {
        while let Some(frame) = self.response.body_mut().frame().await {
            let frame = frame.map_err(|error| DockerError::EngineUnreachable {
                message: format!("its response was interrupted: {error}"),
            })?;
            // Other frames are trailers, which are not needed.
            if let Ok(data) = frame.into_data() {
                return Ok(Some(data));
            }
        }
        Ok(None)
    }

    async fn body(mut self) -> Result<Vec<u8>, DockerError> {
        let mut body = Vec::new();
        while let Some(chunk) = self.next_chunk().await? {
            body.extend_from_slice(&chunk);
            if body.len() > RESPONSE_SIZE_MAX {
                let source = io::Error::new(io::ErrorKind::InvalidData, "it is too large");
                return Err(SystemError::io("read the response of", "docker", source).into());
            }
        }
        Ok(body)
    }

    /// Checks that the request has succeeded, and returns the body. `what` names the request in
    /// errors.
    ///
    /// # Errors
    ///
    /// Fails with [`DockerError::Refused`] if the status is an error. Also fails if the body is
    /// incomplete, too large or too slow.
    pub async fn into_body(self, what: impl fmt::Display) -> Result<Vec<u8>, DockerError> {
        let request = what.to_string();
        let status = self.status();
        let Ok(body) = timeout(RESPONSE_TIMEOUT, self.body()).await else {
            return Err(SystemError::TimedOut { what: request, after: RESPONSE_TIMEOUT }.into());
        };
        let body = body?;
        if status.is_success() || status == StatusCode::NOT_MODIFIED {
            return Ok(body);
        }

        let message = match serde_json::from_slice(&body) {
            Ok(ErrorBody { message }) => message,
            Err(_) => String::from_utf8_lossy(&body).into_owned(),
        };
        Err(DockerError::Refused { request, status, message })
    }

    /// Checks that the request has succeeded, and parses the body as JSON. `path` names the request
    /// in errors.
    ///
    /// # Errors
    ///
    /// Fails if [`Self::into_body`] fails, or if the body is not the expected JSON.
    pub async fn json<T: DeserializeOwned>(self, path: &str) -> Result<T, DockerError> {
        let request = path.split('?').next().unwrap_or_default().to_owned();
        let body = self.into_body(&request).await?;
        parse_json(request, &body)
    }
}

/// Percent-encodes `text` for use in a path or a query. Only the unreserved characters of RFC 3986
/// are kept.
pub fn percent_encode(text: &str) -> String {
    const RESERVED: &AsciiSet =
        &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(text, RESERVED).to_string()
}

#[cfg(test)]
mod tests {
    use tokio::net::UnixListener;

    use super::*;

    #[tokio::test]
    async fn missing_hanging_and_failing_docker_clients_are_reported() {
        let missing = DockerClient::new("no-such-docker-client");
        let error = missing.run(DockerCommand::new(&["version"])).await.unwrap_err();
        assert!(
            matches!(error, DockerError::System(SystemError::ProgramMissing { .. })),
            "{error}"
        );

        let shell = DockerClient::new("/bin/sh");
        let hanging = DockerCommand::new(&["-c", "sleep 100"]).timeout(Duration::from_millis(50));
        let error = shell.run(hanging).await.unwrap_err();
        assert!(matches!(error, DockerError::System(SystemError::TimedOut { .. })), "{error}");

        let failing = DockerCommand::new(&["-c", "yes stderr | head -c 1000000 >&2; exit 3"]);
        assert_eq!(shell.call(failing).await.unwrap().status, Some(3));

        let variables = [("KEY".to_owned(), "k".to_owned())];
        let reading = DockerCommand::new(&["-c", "cat; echo \"$KEY\""])
            .input(b"in\n")
            .environment(&variables);
        assert_eq!(shell.run(reading).await.unwrap(), b"in\nk\n");
    }

    /// Sends a request to a fake engine that writes `response` and closes the connection.
    async fn get_from(response: &str) -> Result<Option<Value>, DockerError> {
        let directory = tempfile::tempdir().unwrap();
        let engine = Engine { socket: directory.path().join("docker.sock") };
        let listener = UnixListener::bind(&engine.socket).unwrap();
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert!(stream.read(&mut [0; 4096]).await.unwrap() > 0);
            stream.write_all(response.as_bytes()).await.unwrap();
        };
        tokio::join!(engine.get("/x?y"), serve).0
    }

    #[tokio::test]
    async fn body_that_breaks_off_is_an_error() {
        let start = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\n[]\r\n";
        assert!(get_from(&format!("{start}0\r\n\r\n")).await.unwrap().is_some());
        let error = get_from(start).await.unwrap_err();
        assert!(matches!(error, DockerError::EngineUnreachable { .. }), "{error}");
    }

    #[tokio::test]
    async fn rejection_keeps_its_status_and_message() {
        let response = "HTTP/1.1 403 Forbidden\r\ncontent-length: 16\r\n\r\n{\"message\":\"no\"}";
        let error = get_from(response).await.unwrap_err();
        assert!(
            matches!(error, DockerError::Refused { status: StatusCode::FORBIDDEN, .. }),
            "{error}"
        );
        assert_eq!(error.rejection_message(), Some("no"));
    }
}
