//! The only way in which raptor talks to Docker.
//!
//! [`DockerClient`] runs the `docker` command, which knows the user's contexts, logins and flags.
//! [`Engine`] sends HTTP requests to the daemon's socket, which takes one millisecond instead of 25
//! (`docs/internals/design.md`).
//!
//! Calls of the client have a timeout and a limit on their output. Dropping a call kills the
//! `docker` process.

mod diagnosis;
mod engine;

use std::io::{self, PipeReader, PipeWriter};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, BufReader,
};
use tokio::process::{Child, Command};
use tokio::sync::OnceCell;

use crate::engine_profile::UnsupportedEngine;
use crate::error::SystemError;
use crate::process::{last_bytes, last_lines};
use crate::terminal_lines::{OutputTerminal, read_lines};
use crate::wait::announce_if_slow;

pub use engine::{Engine, EngineResponse, PODMAN_SOCKET, percent_encode};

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

#[cfg(test)]
mod tests {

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
}
