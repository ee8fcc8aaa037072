//! A client for the HTTP API on the Docker engine's socket.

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

use crate::docker::{DockerClient, DockerError, WAITING_FOR, parse_json};
use crate::engine_profile::{EngineProfile, UnsupportedEngine};
use crate::error::SystemError;
use crate::files::SocketPath;
use crate::wait::announce_if_slow;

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
    pub(super) async fn find(client: &DockerClient) -> Result<Self, DockerError> {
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
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::UnixListener;

    use super::*;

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
