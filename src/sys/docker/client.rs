//! Runs the Docker client, with limits for time and output. Dropping a call kills the client.

use std::io::{self, PipeReader, PipeWriter};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::OnceCell;

use crate::docker::{DockerError, Engine};
use crate::error::SystemError;
use crate::stderr_tail::{last_bytes, last_lines};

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
        let work = tokio::task::spawn_blocking(move || work(input, output));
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

    /// The output of a client command as JSON.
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
        match tokio::time::timeout(after, self.finish(call)).await {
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

pub(super) fn parse_json<T: DeserializeOwned>(
    command: String,
    json: &[u8],
) -> Result<T, DockerError> {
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

#[cfg(test)]
mod tests {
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
}
