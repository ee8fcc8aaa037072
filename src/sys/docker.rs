//! The one way to Docker. [`DockerClient`] runs the client program, which knows the user's contexts, logins
//! and flags; its [`Engine`] answers through the socket in one millisecond instead of 25
//! (`docs/decisions/0002-docker-through-its-cli.md`).
//!
//! Calls of the client have limits for time and output. Dropping one kills the client.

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
use crate::wait::announced;

/// The label with the home of the agent that started a container.
pub const HOME_LABEL: &str = "raptor.home";

#[derive(Debug, thiserror::Error)]
pub enum DockerError {
    #[error("the Docker engine does not answer: {message}")]
    EngineUnreachable { message: String },
    #[error("this user has no access to the Docker engine: {message}")]
    EngineDenied { message: String },
    #[error(transparent)]
    Unsupported(#[from] UnsupportedEngine),
    /// The image is missing and cannot be pulled or built.
    #[error("cannot get the image {image}: {message}")]
    ImageUnavailable { image: String, message: String },
    #[error("the container's name is already in use by something else")]
    NameTaken,
    /// The engine answered a request on its socket with an error.
    #[error("`docker: {request}` failed with status {}: {message}", status.as_u16())]
    Refused { request: String, status: hyper::StatusCode, message: String },
    /// What can happen to any program: it is missing, hangs or fails.
    #[error(transparent)]
    System(#[from] SystemError),
}

impl DockerError {
    pub fn has_no_engine(&self) -> bool {
        matches!(
            self,
            Self::EngineUnreachable { .. }
                | Self::EngineDenied { .. }
                | Self::Unsupported(_)
                | Self::System(SystemError::ProgramMissing { .. })
        )
    }

    /// Docker's own words, if it understood the request and did not do it.
    pub fn refusal(&self) -> Option<&str> {
        match self {
            Self::ImageUnavailable { message, .. }
            | Self::Refused { message, .. }
            | Self::System(SystemError::Command { stderr: message, .. }) => Some(message),
            _ => None,
        }
    }

    pub fn hint(&self) -> String {
        match self {
            Self::EngineUnreachable { .. } => {
                "start the Docker engine, or set DOCKER_HOST or `docker context use` to one that runs"
                    .to_owned()
            }
            Self::EngineDenied { .. } => {
                "join the group docker (`usermod -aG docker $USER`, then log in again), or run as root"
                    .to_owned()
            }
            Self::ImageUnavailable { image, .. } => {
                format!(
                    "check the name {image}, the connection to its registry, and the login there; `raptor \
                     deploy` sends a local image again"
                )
            }
            Self::Unsupported(reason) => reason.remedy().to_owned(),
            Self::NameTaken => "remove or rename that container".to_owned(),
            // The command is named by its first words only, and nobody could repeat it.
            Self::Refused { .. } | Self::System(SystemError::Command { .. }) => {
                "the log of the Docker engine may say more".to_owned()
            }
            Self::System(error) => error.hint(),
        }
    }
}

/// A `docker run` on a busy computer takes some seconds; after this time the engine hangs.
const TIMEOUT: Duration = Duration::from_secs(120);
/// An answer about a thousand containers has about 8 MB.
const ANSWER_SIZE_MAX: usize = 64 * 1024 * 1024;
/// Most output to read line by line.
const LINES_SIZE_MAX: u64 = 64 * 1024;

#[derive(Debug)]
pub struct DockerClient {
    program: String,
    engine: OnceCell<Engine>,
}

pub struct DockerCommand<'a> {
    arguments: &'a [&'a str],
    environment: &'a [(String, String)],
    input: &'a [u8],
    timeout: Duration,
}

impl<'a> DockerCommand<'a> {
    pub fn new(arguments: &'a [&'a str]) -> Self {
        Self { arguments, environment: &[], input: &[], timeout: TIMEOUT }
    }

    pub fn environment(self, variables: &'a [(String, String)]) -> Self {
        Self { environment: variables, ..self }
    }

    pub fn input(self, input: &'a [u8]) -> Self {
        Self { input, ..self }
    }

    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }
}

struct DockerOutput {
    status: Option<i32>,
    stdout: Vec<u8>,
    stderr: Vec<u8>,
}

/// What a slow call waits for.
const ANSWER: &str = "Docker to answer";

impl DockerClient {
    pub fn new(program: &str) -> Self {
        Self { program: program.to_owned(), engine: OnceCell::new() }
    }

    pub fn program(&self) -> &str {
        &self.program
    }

    /// The socket of the engine that the client program uses. An engine on another computer is an error.
    pub async fn engine(&self) -> Result<&Engine, DockerError> {
        self.engine.get_or_try_init(|| Engine::find(self)).await
    }

    /// The address of the engine in the current context: `unix:///var/run/docker.sock`.
    pub async fn endpoint(&self) -> Result<String, DockerError> {
        self.text(&["context", "inspect", "--format", "{{.Endpoints.docker.Host}}"]).await
    }

    /// The standard output of a command, without the last line break.
    pub async fn text(&self, arguments: &[&str]) -> Result<String, DockerError> {
        let stdout = self.run(DockerCommand::new(arguments)).await?;
        Ok(String::from_utf8_lossy(&stdout).trim_end_matches('\n').to_owned())
    }

    /// Runs a call for a person who watches: without a time limit, in the terminal's process group, and
    /// with its progress going to `stderr`.
    pub async fn run_in_foreground(
        &self,
        call: DockerCommand<'_>,
        stderr: Stdio,
    ) -> Result<ExitStatus, DockerError> {
        let child = self.command(&call).stdout(Stdio::null()).stderr(stderr).spawn();
        let mut child = child.map_err(|source| self.failed(source))?;
        if let Some(mut stdin) = child.stdin.take() {
            // A client that ended without reading its input reports the reason itself.
            let _ = stdin.write_all(call.input).await;
        }
        child.wait().await.map_err(|source| self.failed(source))
    }

    /// Runs a call and returns its standard output.
    pub async fn run(&self, call: DockerCommand<'_>) -> Result<Vec<u8>, DockerError> {
        let command = self.command_text(&call);
        let DockerOutput { status, stdout, stderr } = self.call(call).await?;
        if status == Some(0) { Ok(stdout) } else { Err(classify(command, status, &stderr)) }
    }

    /// Runs a call and passes each line of its standard output on as soon as it is there.
    pub async fn run_with_lines(
        &self,
        call: DockerCommand<'_>,
        mut on_line: impl FnMut(&str),
    ) -> Result<(), DockerError> {
        let command = self.command_text(&call);
        let after = call.timeout;
        let work = async {
            let mut child = self.start(&call, Stdio::piped())?;
            let (output, errors) = (child.stdout.take(), child.stderr.take());
            let read = async {
                let Some(output) = output else { return Ok(()) };
                let mut lines = BufReader::new(output).lines();
                while let Some(line) = lines.next_line().await? {
                    on_line(&line);
                }
                Ok(())
            };
            let read = async { tokio::try_join!(read, last_bytes(errors)) };
            let (read, status) = tokio::join!(read, child.wait());
            let ((), stderr) = read.map_err(|source| self.failed(source))?;
            let status = status.map_err(|source| self.failed(source))?.code();
            if status == Some(0) { Ok(()) } else { Err(classify(command.clone(), status, &stderr)) }
        };
        let what = format!("`{command}`");
        tokio::time::timeout(after, work)
            .await
            .map_err(|_| SystemError::TimedOut { what, after })?
    }

    /// Runs a call whose standard input and output `work` uses, on a thread of its own.
    pub async fn run_piped<T: Send + 'static>(
        &self,
        call: DockerCommand<'_>,
        work: impl FnOnce(PipeWriter, PipeReader) -> io::Result<T> + Send + 'static,
    ) -> Result<T, DockerError> {
        let command = self.command_text(&call);
        let fail = |source| self.failed(source);
        let (output, its_output) = io::pipe().map_err(fail)?;
        let (its_input, input) = io::pipe().map_err(fail)?;
        let mut child = Command::new(&self.program)
            .args(call.arguments)
            .stdin(its_input)
            .stdout(its_output)
            .stderr(Stdio::piped())
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .map_err(fail)?;
        let errors = child.stderr.take();
        let work = crate::task::spawn_blocking(move || work(input, output));
        let finish = async { tokio::join!(last_bytes(errors), child.wait(), work) };
        let (what, after) = (format!("`{command}`"), call.timeout);
        let finished = tokio::time::timeout(after, finish).await;
        let (stderr, status, worked) =
            finished.map_err(|_| SystemError::TimedOut { what, after })?;
        let (stderr, status) = (stderr.map_err(fail)?, status.map_err(fail)?.code());
        let worked = worked.map_err(io::Error::other).and_then(|worked| worked);
        let is_full = |error: &io::Error| error.kind() == io::ErrorKind::StorageFull;
        // When either end fails, the other one only mentions that the pipe broke.
        if status != Some(0) && !worked.as_ref().err().is_some_and(is_full) {
            return Err(classify(command, status, &stderr));
        }
        Ok(worked.map_err(|source| SystemError::io("use the archive of", &self.program, source))?)
    }

    /// Runs a call and returns the last lines of both its outputs.
    pub async fn run_merged(&self, call: DockerCommand<'_>) -> Result<String, DockerError> {
        let command = self.command_text(&call);
        let DockerOutput { status, mut stdout, stderr } = self.call(call).await?;
        if status != Some(0) {
            return Err(classify(command, status, &stderr));
        }
        stdout.extend(stderr);
        Ok(last_lines(&stdout))
    }

    /// Returns the lines that a call prints before the line `last`, and ends the call. None if it never
    /// prints `last`.
    pub async fn lines_until(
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

    /// The JSON list that a call prints. Missing objects are left out.
    pub async fn inspect<T: DeserializeOwned>(
        &self,
        call: DockerCommand<'_>,
    ) -> Result<Vec<T>, DockerError> {
        let command = self.command_text(&call);
        let DockerOutput { status, stdout, stderr } = self.call(call).await?;
        let absent =
            || mentions(&stderr, &["no such container", "no such object", "no such image"]);
        if status != Some(0) && !absent() {
            return Err(classify(command, status, &stderr));
        }
        parse_json(command, &stdout)
    }

    pub async fn engine_version(&self) -> Result<String, DockerError> {
        let version = self.query("version").await?;
        let text = version.pointer("/Server/Version").and_then(Value::as_str);
        Ok(text.unwrap_or("of an unknown version").to_owned())
    }

    /// The engine's id; podman has none, so the host's name is used.
    pub async fn engine_id(&self) -> Result<String, DockerError> {
        let info = self.query("info").await?;
        let id = info.get("ID").or_else(|| info.pointer("/host/hostname")).and_then(Value::as_str);
        Ok(id.unwrap_or_default().to_owned())
    }

    pub async fn query(&self, command: &str) -> Result<Value, DockerError> {
        let arguments = [command, "--format", "{{json .}}"];
        let call = DockerCommand::new(&arguments);
        let command = self.command_text(&call);
        let answer = self.run(call).await?;
        parse_json(command, &answer)
    }

    fn command_text(&self, call: &DockerCommand<'_>) -> String {
        let words = call.arguments.iter().take(2).copied();
        [self.program.as_str()].into_iter().chain(words).collect::<Vec<_>>().join(" ")
    }

    async fn call(&self, call: DockerCommand<'_>) -> Result<DockerOutput, DockerError> {
        let what = format!("`{}`", self.command_text(&call));
        let after = call.timeout;
        match tokio::time::timeout(after, announced(ANSWER, self.finish(call))).await {
            Ok(answer) => answer,
            Err(_) => Err(SystemError::TimedOut { what, after }.into()),
        }
    }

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
        self.command(call)
            .stdout(Stdio::piped())
            .stderr(stderr)
            // With a process group of its own: raptor handles Ctrl-C, not each client.
            .process_group(0)
            .spawn()
            .map_err(|source| self.failed(source))
    }

    async fn finish(&self, call: DockerCommand<'_>) -> Result<DockerOutput, DockerError> {
        let fail = |source| self.failed(source);
        let mut child = self.start(&call, Stdio::piped())?;
        let (input, output, errors) =
            (child.stdin.take(), child.stdout.take(), child.stderr.take());
        let feed = async {
            if let Some(mut input) = input {
                // A client that ended without reading its input reports the reason itself.
                let _ = input.write_all(call.input).await;
            }
        };
        let read = async { tokio::try_join!(first_bytes(output), last_bytes(errors)) };
        let ((), read, status) = tokio::join!(feed, read, child.wait());
        let (stdout, stderr) = read.map_err(fail)?;
        Ok(DockerOutput { status: status.map_err(fail)?.code(), stdout, stderr })
    }
}

/// The output of `source`, up to [`ANSWER_SIZE_MAX`].
async fn first_bytes(source: Option<impl AsyncRead + Unpin>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if let Some(source) = source {
        source.take(ANSWER_SIZE_MAX as u64 + 1).read_to_end(&mut bytes).await?;
    }
    if bytes.len() > ANSWER_SIZE_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the answer is too large"));
    }
    Ok(bytes)
}

fn parse_json<T: DeserializeOwned>(command: String, json: &[u8]) -> Result<T, DockerError> {
    serde_json::from_slice(json)
        .map_err(|source| SystemError::UnreadableOutput { command, source }.into())
}

/// Finds the cause in the client's message. The texts are those of Docker 20.10 to 28 and podman 4 and 5.
fn classify(command: String, status: Option<i32>, stderr: &[u8]) -> DockerError {
    let message = last_lines(stderr);
    let mentions = |phrases: &[&str]| mentions(stderr, phrases);
    if mentions(&["no space left on device", "disk quota exceeded"]) {
        SystemError::NoSpace { message }.into()
    } else if mentions(&["permission denied while trying to connect", "connect: permission denied"])
    {
        DockerError::EngineDenied { message }
    } else if mentions(&[
        "cannot connect to the docker daemon",
        "is the docker daemon running",
        "error during connect",
        "unable to connect to podman",
    ]) {
        DockerError::EngineUnreachable { message }
    } else if mentions(&["is already in use by container", "name is already in use"]) {
        DockerError::NameTaken
    } else if mentions(&["no such image", "unable to find image", "image not known"]) {
        DockerError::ImageUnavailable { image: "of the container".to_owned(), message }
    } else {
        SystemError::Command { command, exit_code: status, stderr: message }.into()
    }
}

fn mentions(stderr: &[u8], phrases: &[&str]) -> bool {
    let text = String::from_utf8_lossy(stderr).to_ascii_lowercase();
    phrases.iter().any(|phrase| text.contains(phrase))
}

/// An engine that takes longer hangs.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// The description of a container has some kilobytes.
const ENGINE_ANSWER_SIZE_MAX: usize = 16 * 1024 * 1024;

/// Where the service of Podman listens if it runs as root.
pub const PODMAN_SOCKET: &str = "/run/podman/podman.sock";

/// Where engines listen if no client program knows: Docker and podman.
const SOCKETS: [&str; 2] = ["/var/run/docker.sock", PODMAN_SOCKET];

/// An engine on this computer.
#[derive(Debug, Clone)]
pub struct Engine {
    socket: PathBuf,
}

pub struct Answer {
    response: Response<Incoming>,
}

#[derive(Deserialize)]
struct Refusal {
    message: String,
}

impl Engine {
    /// An engine on another computer is refused: its containers' addresses are not reachable from here.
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
                message: format!("it is at {host}, and tasks need one on this computer"),
            })?;
        Ok(Self { socket: PathBuf::from(socket) })
    }

    /// Asks the engine for its kind and its settings.
    ///
    /// # Errors
    ///
    /// Fails if the engine is unreachable, or with [`DockerError::Unsupported`] if it cannot run tasks.
    pub async fn profile(&self) -> Result<EngineProfile, DockerError> {
        let info: Value = self.call(Method::GET, "/info", None).await?.json("/info").await?;
        Ok(EngineProfile::from_info(&info)?)
    }

    /// Its address for `DOCKER_HOST`.
    pub fn host(&self) -> String {
        format!("unix://{}", self.socket.display())
    }

    /// When it started. Its API does not say, but it writes its process id beside its socket then. With
    /// systemd, the socket is as old as the boot.
    pub fn started_at(&self) -> Option<Timestamp> {
        let files = [self.socket.with_extension("pid"), self.socket.clone()];
        let times = files.iter().filter_map(|file| file.metadata().ok()?.modified().ok());
        times.max().map(Timestamp::from)
    }

    /// Sends a request. The path has its query, encoded.
    pub async fn call(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Answer, DockerError> {
        let sent = self.send(method.clone(), path, body, None);
        self.answer_within(ANSWER_TIMEOUT, &method, path, sent).await
    }

    /// Asks for something that the engine asks a registry for. `login` is the header `X-Registry-Auth`.
    pub async fn call_with_login(
        &self,
        after: Duration,
        path: &str,
        login: Option<&str>,
    ) -> Result<Answer, DockerError> {
        let sent = self.send(Method::GET, path, None, login);
        self.answer_within(after, &Method::GET, path, sent).await
    }

    /// Like [`Self::call`], for what may take `work` longer.
    pub async fn call_within(
        &self,
        work: Duration,
        method: Method,
        path: &str,
    ) -> Result<Answer, DockerError> {
        let sent = self.send(method.clone(), path, None, None);
        self.answer_within(ANSWER_TIMEOUT + work, &method, path, sent).await
    }

    async fn answer_within(
        &self,
        after: Duration,
        method: &Method,
        path: &str,
        sent: impl Future<Output = io::Result<Response<Incoming>>>,
    ) -> Result<Answer, DockerError> {
        let what = format!("{method} {}", path.split('?').next().unwrap_or_default());
        let answer = timeout(after, announced(ANSWER, sent))
            .await
            .map_err(|_| SystemError::TimedOut { what, after })?;
        Ok(Answer { response: answer.map_err(|error| self.unreachable(&error))? })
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
        // It ends with the answer's body.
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
        let request = request
            .body(body.map(ToString::to_string).unwrap_or_default())
            .map_err(io::Error::other)?;
        sender.send_request(request).await.map_err(io::Error::other)
    }

    fn unreachable(&self, error: &io::Error) -> DockerError {
        let message = format!("{}: {error}", self.socket.display());
        match error.kind() {
            io::ErrorKind::PermissionDenied => DockerError::EngineDenied { message },
            _ => DockerError::EngineUnreachable { message },
        }
    }

    /// The JSON at `path`; none if the object does not exist.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, DockerError> {
        let answer = self.call(Method::GET, path, None).await?;
        if answer.status() == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        answer.json(path).await.map(Some)
    }
}

impl Answer {
    pub fn status(&self) -> StatusCode {
        self.response.status()
    }

    /// The next bytes of the body; none at its end. A connection that breaks before is an error.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, DockerError> {
        while let Some(frame) = self.response.body_mut().frame().await {
            let frame = frame.map_err(|error| DockerError::EngineUnreachable {
                message: format!("its answer broke off: {error}"),
            })?;
            // Trailers hold nothing.
            if let Ok(data) = frame.into_data() {
                return Ok(Some(data));
            }
        }
        Ok(None)
    }

    async fn body(mut self) -> Result<Vec<u8>, DockerError> {
        let mut body = Vec::new();
        while let Some(chunk) = self.chunk().await? {
            body.extend_from_slice(&chunk);
            if body.len() > ENGINE_ANSWER_SIZE_MAX {
                let source = io::Error::new(io::ErrorKind::InvalidData, "it is too large");
                return Err(SystemError::io("read the answer of", "docker", source).into());
            }
        }
        Ok(body)
    }

    /// Checks that the engine did what it was asked for, and returns the body. `what` names the request in
    /// errors.
    pub async fn done(self, what: impl fmt::Display) -> Result<Vec<u8>, DockerError> {
        let (request, status) = (what.to_string(), self.status());
        let Ok(body) = timeout(ANSWER_TIMEOUT, self.body()).await else {
            return Err(SystemError::TimedOut { what: request, after: ANSWER_TIMEOUT }.into());
        };
        let body = body?;
        if status.is_success() || status == StatusCode::NOT_MODIFIED {
            return Ok(body);
        }
        let message = match serde_json::from_slice(&body) {
            Ok(Refusal { message }) => message,
            Err(_) => String::from_utf8_lossy(&body).into_owned(),
        };
        Err(DockerError::Refused { request, status, message })
    }

    pub async fn json<T: DeserializeOwned>(self, path: &str) -> Result<T, DockerError> {
        let request = path.split('?').next().unwrap_or_default().to_owned();
        let body = self.done(&request).await?;
        parse_json(request, &body)
    }
}

/// `text` as a part of a path or a query: all but the unreserved characters of RFC 3986 are encoded.
pub fn encode(text: &str) -> String {
    const RESERVED: &AsciiSet =
        &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(text, RESERVED).to_string()
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::UnixListener;

    use super::*;

    fn cause_of(stderr: &str) -> DockerError {
        classify("docker run".to_owned(), Some(125), stderr.as_bytes())
    }

    #[test]
    fn docker_error_messages_are_mapped_to_causes() {
        assert!(matches!(
            cause_of(
                "Cannot connect to the Docker daemon at unix:///var/run/docker.sock. \
                 Is the docker daemon running?"
            ),
            DockerError::EngineUnreachable { .. }
        ));
        assert!(matches!(
            cause_of("Got permission denied while trying to connect to the Docker daemon socket"),
            DockerError::EngineDenied { .. }
        ));
        assert!(matches!(
            cause_of(
                "docker: Error response from daemon: Conflict. \
                 The container name \"/raptor-x\" is already in use by container \"1\"."
            ),
            DockerError::NameTaken
        ));
        assert!(matches!(
            cause_of("docker: Error response from daemon: No such image: nope:latest."),
            DockerError::ImageUnavailable { .. }
        ));
        assert!(matches!(
            cause_of("write /var/lib/docker/x: no space left on device"),
            DockerError::System(SystemError::NoSpace { .. })
        ));
        assert!(matches!(
            cause_of("unknown flag: --x"),
            DockerError::System(SystemError::Command { .. })
        ));
    }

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
        let error = shell.run(failing).await.unwrap_err();
        assert!(
            matches!(error, DockerError::System(SystemError::Command { exit_code: Some(3), .. })),
            "{error}"
        );

        let variables = [("KEY".to_owned(), "k".to_owned())];
        let reading = DockerCommand::new(&["-c", "cat; echo \"$KEY\""])
            .input(b"in\n")
            .environment(&variables);
        assert_eq!(shell.run(reading).await.unwrap(), b"in\nk\n");
    }

    /// Asks an engine that sends `response` and closes the connection.
    async fn get_from(response: &str) -> Result<Option<Value>, DockerError> {
        let folder = tempfile::tempdir().unwrap();
        let engine = Engine { socket: folder.path().join("docker.sock") };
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
    async fn refusal_keeps_its_status_and_message() {
        let response = "HTTP/1.1 403 Forbidden\r\ncontent-length: 16\r\n\r\n{\"message\":\"no\"}";
        let error = get_from(response).await.unwrap_err();
        assert!(
            matches!(error, DockerError::Refused { status: StatusCode::FORBIDDEN, .. }),
            "{error}"
        );
        assert_eq!(error.refusal(), Some("no"));
    }
}
