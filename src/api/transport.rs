//! Encodes requests as HTTP, sends them over a Unix socket, and reads streamed responses.
//!
//! A streamed response, such as the events of `POST /v1/exec`, has one JSON value per line.
//! [`JsonLines`] reads it.

use std::any::Any;
use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use http_body_util::BodyExt as _;
use hyper::Method;
use hyper::header::{CONNECTION, HOST, UPGRADE};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use raptor_model::root_cause::innermost_message;
use raptor_sys::files::SocketPath;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use tokio::time::timeout;

use crate::{AgentError, BODY_SIZE_MAX, ClientError, Request};

pub use reqwest::Body;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of idle connections to an agent. Each may be a session on an SSH connection,
/// of which `sshd` allows ten.
const IDLE_CONNECTIONS_MAX: usize = 3;
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// The size of the chunks in which a file is read, in bytes.
const CHUNK_SIZE: usize = 64 * 1024;

/// The characters that are percent-encoded in a URL: all but the unreserved characters of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// An agent's HTTP response, whose body has not been read yet.
pub type RawResponse = hyper::Response<Body>;

/// Carries requests to one agent: over its socket, over the mesh, or within its process.
#[async_trait]
pub trait Transport: Send + Sync {
    /// Sends `request`, and returns the response even if it has an error status.
    /// [`crate::ApiClient`] interprets the status.
    ///
    /// # Errors
    ///
    /// Fails if the agent is unreachable or does not respond in time, or if the connection breaks.
    async fn send(&self, request: RawRequest) -> Result<RawResponse, ClientError>;
}

/// An encoded [`Request`] of any type, ready to be sent over a [`Transport`].
#[derive(Debug)]
pub struct RawRequest {
    method: Method,
    route: &'static str,
    pub(crate) path: String,
    /// The fields whose values are in the path.
    path_fields: Map<String, Value>,
    query: String,
    pub(crate) body: Body,
    pub(crate) upgrade: Option<&'static str>,
    timeout: Option<Duration>,
}

impl RawRequest {
    /// Encodes the fields of `request` into a path and either a query string or a JSON body.
    ///
    /// # Errors
    ///
    /// Fails with [`ClientError::TooLarge`] if the body exceeds [`BODY_SIZE_MAX`], or if `request`
    /// cannot be serialised.
    pub fn new<R: Request>(request: &R) -> Result<Self, ClientError> {
        let fields = serde_json::to_value(request).map_err(|error| encoding_error(&error))?;
        Self::encode(R::METHOD, R::PATH, R::TIMEOUT, R::USES_QUERY, fields)
    }

    fn encode(
        method: Method,
        route: &'static str,
        timeout: Option<Duration>,
        uses_query: bool,
        mut fields: Value,
    ) -> Result<Self, ClientError> {
        let mut segments = Vec::new();
        let mut path_fields = Map::new();
        for segment in route.split('/') {
            let name = segment.trim_matches(['{', '*', '}']);
            let field = match fields.as_object_mut() {
                Some(object) if name != segment => object.remove(name),
                _ => None,
            };
            match field {
                Some(field) => {
                    segments.push(field_text(&field));
                    path_fields.insert(name.to_owned(), field);
                }
                None => segments.push(segment.to_owned()),
            }
        }

        let mut pairs = Vec::new();
        let mut body = String::new();
        match fields {
            Value::Null => {}
            Value::Object(fields) if uses_query || fields.is_empty() => {
                for (name, field) in fields.iter().filter(|(_, field)| !field.is_null()) {
                    pairs.push(format!("{name}={}", field_text(field)));
                }
            }
            fields => body = fields.to_string(),
        }

        // An agent may close the connection on an oversized body before the caller can read the
        // error, so check the size here.
        if body.len() > BODY_SIZE_MAX {
            return Err(ClientError::TooLarge { bytes: body.len() });
        }

        let path = segments.join("/");
        let query = pairs.join("&");
        Ok(Self {
            method,
            route,
            path,
            path_fields,
            query,
            body: body.into(),
            upgrade: None,
            timeout,
        })
    }

    /// Returns whether this request has the method and route of the request type `R`.
    pub fn is<R: Request>(&self) -> bool {
        self.method == R::METHOD && self.route == R::PATH
    }

    /// Decodes this request as an `R`. Returns `None` if it is another request, or if it has no
    /// JSON body.
    pub fn parse<R: Request>(&self) -> Option<R> {
        if !self.is::<R>() {
            return None;
        }

        let body = self.body.as_bytes()?;
        let mut fields: Value = serde_json::from_slice(body).ok()?;
        if let Some(fields) = fields.as_object_mut() {
            fields.extend(self.path_fields.clone());
        }
        serde_json::from_slice(fields.to_string().as_bytes()).ok()
    }

    /// Returns the URL path, with the request's values in place of the placeholders.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Returns how long a caller should wait for the response, or `None` if the request may take
    /// any time.
    pub fn timeout(&self) -> Option<Duration> {
        self.timeout
    }

    /// Converts this request into an HTTP request with a relative URI.
    ///
    /// # Errors
    ///
    /// Fails if the path and query do not form a valid URI, which would be a bug.
    pub fn into_http(self) -> Result<hyper::Request<Body>, ClientError> {
        self.into_http_at("")
    }

    fn into_http_at(self, origin: &str) -> Result<hyper::Request<Body>, ClientError> {
        let separator = if self.query.is_empty() { "" } else { "?" };
        let uri = format!("{origin}{}{separator}{}", self.path, self.query);
        let mut request = hyper::Request::builder()
            .method(self.method)
            .uri(uri)
            .header(HOST, "agent")
            .header(hyper::header::CONTENT_TYPE, "application/json");
        if let Some(protocol) = self.upgrade {
            request = request.header(CONNECTION, "Upgrade").header(UPGRADE, protocol);
        }
        request.body(self.body).map_err(|error| encoding_error(&error))
    }
}

/// Percent-encodes `text` for use as a path segment or a query value in a URL.
pub fn escape(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

fn field_text(field: &Value) -> String {
    field.as_str().map_or_else(|| escape(&field.to_string()), escape)
}

fn encoding_error(error: &dyn std::error::Error) -> ClientError {
    AgentError::Bug(format!("a request cannot be encoded: {error}")).into()
}

/// Returns an HTTP body that reads `file` while the body is sent.
pub fn file_body(file: impl tokio::io::AsyncRead + Send + 'static) -> Body {
    Body::wrap_stream(tokio_util::io::ReaderStream::with_capacity(file, CHUNK_SIZE))
}

/// Returns a successful response with `response` as its JSON body, for a transport that serves a
/// request itself.
///
/// # Errors
///
/// Fails if `response` cannot be serialised.
pub fn json_response(response: &impl Serialize) -> Result<RawResponse, ClientError> {
    let body = serde_json::to_vec(response).map_err(|error| encoding_error(&error))?;
    Ok(RawResponse::new(body.into()))
}

/// A transport that sends HTTP requests over a Unix socket, with a pool of connections.
pub(crate) struct SocketTransport {
    http: reqwest::Client,
    socket: PathBuf,
    tunnel_delay: Duration,
    /// The resources that keep the socket reachable: its shortened path, and possibly an SSH
    /// tunnel.
    _held: (SocketPath, Box<dyn Any + Send + Sync>),
}

impl SocketTransport {
    pub(crate) fn new(
        socket: &Path,
        tunnel: Box<dyn Any + Send + Sync>,
        tunnel_delay: Duration,
    ) -> Result<Self, ClientError> {
        let unreachable = |why: String| ClientError::Unreachable { socket: socket.to_owned(), why };
        let path = SocketPath::new(socket).map_err(|error| unreachable(error.to_string()))?;
        let tls = no_tls().map_err(|error| unreachable(error.to_string()))?;
        let http = reqwest::Client::builder()
            .tls_backend_preconfigured(tls)
            .unix_socket(path.as_path())
            .connect_timeout(CONNECT_TIMEOUT)
            .pool_max_idle_per_host(IDLE_CONNECTIONS_MAX)
            .pool_idle_timeout(IDLE_TIMEOUT)
            .build()
            .map_err(|error| unreachable(innermost_message(&error)))?;
        Ok(Self { http, socket: socket.to_owned(), tunnel_delay, _held: (path, tunnel) })
    }
}

#[async_trait]
impl Transport for SocketTransport {
    async fn send(&self, request: RawRequest) -> Result<RawResponse, ClientError> {
        let path = request.path.clone();
        let timeout = request.timeout;

        // The host name is never looked up.
        let request = reqwest::Request::try_from(request.into_http_at("http://agent")?);
        let mut request = request.map_err(|error| encoding_error(&error))?;
        *request.timeout_mut() = timeout.map(|timeout| timeout + self.tunnel_delay);

        match self.http.execute(request).await {
            Ok(response) => Ok(response.into()),
            Err(error) if error.is_connect() => Err(ClientError::Unreachable {
                socket: self.socket.clone(),
                why: innermost_message(&error),
            }),
            Err(error) if error.is_timeout() => {
                Err(ClientError::TimedOut { socket: self.socket.clone(), request: path })
            }
            Err(error) => Err(ClientError::disconnected(&path, &error)),
        }
    }
}

/// Returns a TLS configuration without root certificates. A Unix socket needs none, and loading the
/// system's certificates takes time.
fn no_tls() -> Result<rustls::ClientConfig, rustls::Error> {
    let provider = raptor_sys::http::crypto_provider();
    Ok(rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(rustls::RootCertStore::empty())
        .with_no_client_auth())
}

/// The default maximum length of a line, in bytes. It leaves ample space for 64 KiB of output,
/// which is 88 KiB in base64.
const LINE_LENGTH_MAX: usize = 1024 * 1024;

/// A buffer that splits a byte stream into lines.
#[derive(Debug, Default)]
struct LineSplitter {
    buffer: Vec<u8>,
    start: usize,
}

impl LineSplitter {
    fn push(&mut self, bytes: &[u8]) {
        self.buffer.drain(..self.start);
        self.start = 0;
        self.buffer.extend_from_slice(bytes);
    }

    fn next_line(&mut self) -> Option<&[u8]> {
        let rest = self.buffer.get(self.start..).unwrap_or_default();
        let length = rest.iter().position(|byte| *byte == b'\n')?;
        let start = self.start;
        self.start += length + 1;
        self.buffer.get(start..start + length)
    }

    /// Returns the number of buffered bytes that have not been returned as a line.
    fn pending(&self) -> usize {
        self.buffer.len().saturating_sub(self.start)
    }
}

/// A streamed response that has one JSON value of type `T` per line.
#[derive(Debug)]
pub struct JsonLines<T> {
    body: Body,
    request: &'static str,
    lines: LineSplitter,
    line_length_max: usize,
    silence_max: Option<Duration>,
    value: PhantomData<T>,
}

impl<T: DeserializeOwned> JsonLines<T> {
    /// Creates a reader for the lines of `body`. `request` is the name by which errors refer to the
    /// request.
    pub fn new(body: Body, request: &'static str) -> Self {
        Self {
            body,
            request,
            lines: LineSplitter::default(),
            line_length_max: LINE_LENGTH_MAX,
            silence_max: None,
            value: PhantomData,
        }
    }

    /// Sets the maximum length of a line in bytes, and an idle timeout, for a stream that sends
    /// heartbeats.
    ///
    /// Every received byte resets the timeout, so a line may take longer than `silence_max` on a
    /// slow link.
    pub fn with_limits(self, line_length_max: usize, silence_max: Duration) -> Self {
        Self { line_length_max, silence_max: Some(silence_max), ..self }
    }

    /// Waits for the next value. Returns `None` at the end of the response.
    ///
    /// # Errors
    ///
    /// Fails if a line is invalid, incomplete or too long, if the connection breaks, or if the idle
    /// timeout expires.
    pub async fn next(&mut self) -> Result<Option<T>, ClientError> {
        loop {
            if let Some(line) = self.lines.next_line() {
                if line.is_empty() {
                    continue;
                }
                return read_line(line, self.request).map(Some);
            }

            if self.lines.pending() > self.line_length_max {
                let why = format!("a line is longer than {} MiB", self.line_length_max >> 20);
                return Err(malformed(self.request, why));
            }

            let frame = match self.silence_max {
                None => self.body.frame().await,
                Some(limit) => timeout(limit, self.body.frame()).await.map_err(|_| {
                    let why = format!("it has sent nothing for {} s", limit.as_secs());
                    ClientError::Disconnected { request: self.request.to_owned(), why }
                })?,
            };
            match frame {
                Some(Ok(frame)) => self.lines.push(&frame.into_data().unwrap_or_default()),
                None if self.lines.pending() > 0 => {
                    return Err(malformed(self.request, "the last line is incomplete".to_owned()));
                }
                None => return Ok(None),
                Some(Err(error)) => return Err(ClientError::disconnected(self.request, &error)),
            }
        }
    }
}

fn read_line<T: DeserializeOwned>(line: &[u8], request: &str) -> Result<T, ClientError> {
    serde_json::from_slice(line).map_err(|error| malformed(request, error.to_string()))
}

fn malformed(request: &str, why: String) -> ClientError {
    ClientError::Malformed { request: request.to_owned(), why }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ExecEvent;

    #[test]
    fn lines_split_across_reads_are_reassembled() {
        let text = b"one\n\ntwo\nthr";
        for step in 1..=text.len() {
            let mut lines = LineSplitter::default();
            let mut found = Vec::new();
            for piece in text.chunks(step) {
                lines.push(piece);
                while let Some(line) = lines.next_line() {
                    found.push(String::from_utf8(line.to_vec()).unwrap());
                }
            }
            assert_eq!(found, ["one", "", "two"]);
            assert_eq!(lines.pending(), 3);
        }
    }

    #[test]
    fn arbitrary_exec_event_lines_never_panic() {
        bolero::check!().with_iterations(2000).for_each(|bytes: &[u8]| {
            let _ = read_line::<ExecEvent>(bytes, "exec");
        });
    }
}
