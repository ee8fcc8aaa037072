//! Asks the Docker engine through its socket: a call takes one millisecond instead of the 25 of the client
//! program (`docs/decisions/0002-docker-through-its-cli.md`).

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use raptor_model::Timestamp;
use raptor_sys::docker::{Client, DockerCommand};
use raptor_sys::error::SystemError;
use raptor_sys::files::SocketPath;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::net::UnixStream;
use tokio::time::timeout;

/// An engine that takes longer hangs.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// The description of a container has some kilobytes.
const ANSWER_SIZE_MAX: usize = 16 * 1024 * 1024;

/// Where engines listen if no client program knows: Docker and podman.
const SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/podman/podman.sock"];

/// An engine on this computer.
#[derive(Debug, Clone)]
pub(super) struct Engine {
    socket: PathBuf,
}

/// An answer with its body as a stream.
pub(super) struct Answer {
    response: Response<Incoming>,
}

/// The engine's own error text.
#[derive(Deserialize)]
struct Refusal {
    message: String,
}

impl Engine {
    /// The engine that the client program uses.
    ///
    /// # Errors
    /// There is none, or it is on another computer, where the containers' addresses are not reachable.
    pub(super) async fn find(client: &Client) -> Result<Self, SystemError> {
        let arguments = ["context", "inspect", "--format", "{{.Endpoints.docker.Host}}"];
        let host = match client.run(DockerCommand::new(&arguments)).await {
            Ok(answer) => String::from_utf8_lossy(&answer).trim().to_owned(),
            // podman has no contexts.
            Err(SystemError::Command { .. }) => {
                let socket = SOCKETS.iter().find(|path| Path::new(path).exists());
                format!("unix://{}", socket.unwrap_or(&SOCKETS[0]))
            }
            Err(cause) => return Err(cause),
        };
        let socket =
            host.strip_prefix("unix://").ok_or_else(|| SystemError::EngineUnreachable {
                said: format!("it is at {host}, and tasks need one on this computer"),
            })?;
        Ok(Self { socket: PathBuf::from(socket) })
    }

    /// Its address for `DOCKER_HOST`.
    pub(super) fn host(&self) -> String {
        format!("unix://{}", self.socket.display())
    }

    /// When it started. Its API does not tell, but it writes its process id beside its socket then. With
    /// systemd, the socket is as old as the boot.
    pub(super) fn started_at(&self) -> Option<Timestamp> {
        let files = [self.socket.with_extension("pid"), self.socket.clone()];
        let times = files.iter().filter_map(|file| file.metadata().ok()?.modified().ok());
        times.max().map(Timestamp::from)
    }

    /// Sends a request. The path has its query, encoded.
    pub(super) async fn call(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Answer, SystemError> {
        let sent = self.send(method.clone(), path, body, None);
        self.answer_within(ANSWER_TIMEOUT, &method, path, sent).await
    }

    /// Asks for something that the engine asks a registry for. `login` is the header `X-Registry-Auth`.
    pub(super) async fn call_with_login(
        &self,
        after: Duration,
        path: &str,
        login: Option<&str>,
    ) -> Result<Answer, SystemError> {
        let sent = self.send(Method::GET, path, None, login);
        self.answer_within(after, &Method::GET, path, sent).await
    }

    /// Like [`Self::call`], for what may take `work` longer.
    pub(super) async fn call_within(
        &self,
        work: Duration,
        method: Method,
        path: &str,
    ) -> Result<Answer, SystemError> {
        let sent = self.send(method.clone(), path, None, None);
        self.answer_within(ANSWER_TIMEOUT + work, &method, path, sent).await
    }

    async fn answer_within(
        &self,
        after: Duration,
        method: &Method,
        path: &str,
        sent: impl Future<Output = io::Result<Response<Incoming>>>,
    ) -> Result<Answer, SystemError> {
        let what = format!("{method} {}", path.split('?').next().unwrap_or_default());
        let answer =
            timeout(after, sent).await.map_err(|_| SystemError::TimedOut { what, after })?;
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

    fn unreachable(&self, error: &io::Error) -> SystemError {
        let said = format!("{}: {error}", self.socket.display());
        match error.kind() {
            io::ErrorKind::PermissionDenied => SystemError::EngineDenied { said },
            _ => SystemError::EngineUnreachable { said },
        }
    }

    /// The JSON at `path`; none if the object does not exist.
    pub(super) async fn get<T: DeserializeOwned>(
        &self,
        path: &str,
    ) -> Result<Option<T>, SystemError> {
        let answer = self.call(Method::GET, path, None).await?;
        if answer.status() == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        answer.json(path).await.map(Some)
    }
}

impl Answer {
    pub(super) fn status(&self) -> StatusCode {
        self.response.status()
    }

    /// The next bytes of the body; none at its end.
    pub(super) async fn chunk(&mut self) -> Option<Bytes> {
        loop {
            let frame = std::future::poll_fn(|context| {
                hyper::body::Body::poll_frame(std::pin::Pin::new(self.response.body_mut()), context)
            });
            // Trailers hold nothing.
            if let Ok(data) = frame.await?.ok()?.into_data() {
                return Some(data);
            }
        }
    }

    async fn body(mut self) -> Vec<u8> {
        let mut body = Vec::new();
        while body.len() <= ANSWER_SIZE_MAX
            && let Some(chunk) = self.chunk().await
        {
            body.extend_from_slice(&chunk);
        }
        body
    }

    /// Checks that the engine did what it was asked for. `what` names the request in errors.
    pub(super) async fn done(self, what: impl fmt::Display) -> Result<Vec<u8>, SystemError> {
        let status = self.status();
        let body = self.body().await;
        if status.is_success() || status == StatusCode::NOT_MODIFIED {
            return Ok(body);
        }
        let refusal = serde_json::from_slice(&body).map(|Refusal { message }| message);
        let said = refusal.unwrap_or_else(|_| String::from_utf8_lossy(&body).into_owned());
        Err(SystemError::Command {
            command: format!("docker: {what}"),
            status: Some(i32::from(status.as_u16())),
            said,
        })
    }

    pub(super) async fn json<T: DeserializeOwned>(self, path: &str) -> Result<T, SystemError> {
        let command = path.split('?').next().unwrap_or_default().to_owned();
        let body = self.done(&command).await?;
        serde_json::from_slice(&body).map_err(|source| SystemError::Answer { command, source })
    }
}

/// `text` as a part of a query (RFC 3986, section 2.1).
pub(super) fn encode(text: &str) -> String {
    text.bytes().fold(String::new(), |mut encoded, byte| {
        use fmt::Write as _;
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            encoded.push(char::from(byte));
        } else {
            // Writing to a text cannot fail.
            let _ = write!(encoded, "%{byte:02X}");
        }
        encoded
    })
}
