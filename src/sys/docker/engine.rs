//! Requests to the Docker engine through its socket.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fmt, io};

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
use tokio::net::UnixStream;
use tokio::time::timeout;

use crate::docker::client::parse_json;
use crate::docker::{DockerClient, DockerError};
use crate::error::SystemError;
use crate::files::SocketPath;

/// An engine that takes longer hangs.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// The description of a container has some kilobytes.
const ANSWER_SIZE_MAX: usize = 16 * 1024 * 1024;

/// Where engines listen if no client program knows: Docker and podman.
const SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/podman/podman.sock"];

/// An engine on this computer.
#[derive(Debug, Clone)]
pub struct Engine {
    socket: PathBuf,
}

/// An answer with its body as a stream.
pub struct Answer {
    response: Response<Incoming>,
}

/// The engine's own error text.
#[derive(Deserialize)]
struct Refusal {
    message: String,
}

impl Engine {
    /// An engine on another computer is refused: its containers' addresses are not reachable from here.
    pub(super) async fn find(client: &DockerClient) -> Result<Self, DockerError> {
        let host = match client.endpoint().await {
            Ok(host) => host,
            // podman has no contexts.
            Err(DockerError::System(SystemError::Command { .. })) => {
                let socket = SOCKETS.iter().find(|path| Path::new(path).exists());
                format!("unix://{}", socket.unwrap_or(&SOCKETS[0]))
            }
            Err(cause) => return Err(cause),
        };
        let socket =
            host.strip_prefix("unix://").ok_or_else(|| DockerError::EngineUnreachable {
                message: format!("it is at {host}, and tasks need one on this computer"),
            })?;
        Ok(Self { socket: PathBuf::from(socket) })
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
            if body.len() > ANSWER_SIZE_MAX {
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
