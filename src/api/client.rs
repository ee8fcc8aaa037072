//! The client of an agent's API, over its unix socket.

mod apps;
mod artefacts;
pub(crate) mod diagnostics;
mod images;

use std::any::Any;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use raptor_model::root_cause::innermost;
use raptor_model::{Member, NodeId};
use raptor_store::document::{BATCH_SIZE_MAX, HistoryEntry};
use raptor_sys::files::SocketPath;
use reqwest::{Method, StatusCode, Url};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::exec_events::ExecEvents;
use crate::types::{
    API_VERSION, AdmitRequest, AgentStatus, ApiError, BODY_SIZE_MAX, BootstrapInfo,
    DocumentLogLine, ExecRequest, IssuedTicket, SshInfo, TerminalRequest, TicketRequest, TicketRow,
    WriteRequest,
};

/// Time limit for connecting and for answers that need no other machine.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Time limit for requests that involve other machines or the disk.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Limit of idle connections. Each may be a session on an SSH connection, and `sshd` allows ten.
const IDLE_CONNECTIONS_MAX: usize = 3;

/// `Upgrade` token of a terminal session.
pub const TERMINAL_PROTOCOL: &str = "raptor-terminal";

/// `Upgrade` token of a plain byte stream.
pub const STREAM_PROTOCOL: &str = "raptor-stream";

/// A raw stream after an upgrade.
pub type UpgradedStream = reqwest::Upgraded;

/// Why a request failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClientError {
    /// Nothing listens on the socket, or it cannot be opened.
    #[error("no agent answers at {}: {why}", socket.display())]
    Unreachable {
        /// Path of the socket.
        socket: PathBuf,
        /// The innermost cause.
        why: String,
    },
    /// The agent did not answer in time.
    #[error("the agent at {} did not answer {request} in time", socket.display())]
    TimedOut {
        /// Path of the socket.
        socket: PathBuf,
        /// The request.
        request: String,
    },
    /// The connection ended before the answer was complete.
    #[error("the agent closed the connection while answering {request}: {why}")]
    BrokenOff {
        /// The request.
        request: String,
        /// The innermost cause.
        why: String,
    },
    /// The change is larger than the document accepts.
    #[error("the change has {bytes} bytes; the limit is {BATCH_SIZE_MAX}")]
    TooLarge {
        /// Size of the request in bytes.
        bytes: usize,
    },
    /// The agent refused the request.
    #[error("{}", error.message)]
    Refused {
        /// The HTTP status.
        status: u16,
        /// The error in the answer.
        error: ApiError,
    },
    /// The answer is not valid, or comes from an incompatible version.
    #[error("the agent's answer to {request} is not valid: {why}")]
    Malformed {
        /// The request.
        request: String,
        /// What is wrong with the answer.
        why: String,
    },
}

impl ClientError {
    pub(crate) fn broken_off(request: &str, error: &reqwest::Error) -> Self {
        Self::BrokenOff { request: request.to_owned(), why: innermost(error) }
    }
}

/// TLS without root certificates: a unix socket needs none, and loading the system's takes time.
fn no_tls() -> Result<rustls::ClientConfig, rustls::Error> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    Ok(rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(rustls::RootCertStore::empty())
        .with_no_client_auth())
}

/// An HTTP client for one agent. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ApiClient {
    http: reqwest::Client,
    /// The start of every URL. Its host name is never looked up.
    base: Url,
    socket: PathBuf,
    /// What the socket needs: its shortened path, and perhaps an SSH tunnel.
    held: Arc<dyn Any + Send + Sync>,
}

impl ApiClient {
    /// Creates a client without connecting.
    ///
    /// # Errors
    /// The socket's folder cannot be opened.
    pub fn new(socket: &Path) -> Result<Self, ClientError> {
        let unreachable = |why: String| ClientError::Unreachable { socket: socket.to_owned(), why };
        let path = SocketPath::new(socket).map_err(|error| unreachable(error.to_string()))?;
        let tls = no_tls().map_err(|error| unreachable(error.to_string()))?;
        let http = reqwest::Client::builder()
            .tls_backend_preconfigured(tls)
            .unix_socket(path.as_path())
            .connect_timeout(ANSWER_TIMEOUT)
            .pool_max_idle_per_host(IDLE_CONNECTIONS_MAX)
            .build()
            .map_err(|error| unreachable(innermost(&error)))?;
        let base = Url::parse("http://agent").map_err(|error| unreachable(error.to_string()))?;
        Ok(Self { http, base, socket: socket.to_owned(), held: Arc::new(path) })
    }

    /// Keeps `tunnel` as long as the client and its copies.
    pub fn through(self, tunnel: impl Any + Send + Sync) -> Self {
        Self { held: Arc::new((self.held, tunnel)), ..self }
    }

    /// The agent's status.
    pub async fn status(&self) -> Result<AgentStatus, ClientError> {
        self.get(&["status"]).await
    }

    /// All members in the document.
    pub async fn members(&self) -> Result<Vec<Member>, ClientError> {
        self.get(&["members"]).await
    }

    /// Adds a machine's key to the cluster.
    pub async fn admit(&self, request: &AdmitRequest) -> Result<BootstrapInfo, ClientError> {
        self.post(&["members"], request).await
    }

    /// Gives a machine without a document the endpoints of members. Errors as above.
    #[allow(clippy::missing_errors_doc)]
    pub async fn introduce(&self, bootstrap: &BootstrapInfo) -> Result<(), ClientError> {
        self.change(Method::POST, &["peers"], Some(bootstrap)).await
    }

    /// Evicts a member.
    pub async fn evict(&self, node: &str) -> Result<(), ClientError> {
        let path = ["members", node];
        let ask = || self.change(Method::DELETE, &path, None::<&()>);
        match ask().await {
            // An SSH connection may break under load. Repeating is safe: if the member is gone, the first
            // request evicted it.
            Err(ClientError::BrokenOff { .. }) => match ask().await {
                Err(ClientError::Refused { status: 404, .. }) => Ok(()),
                asked => asked,
            },
            asked => asked,
        }
    }

    /// Makes the agent reconnect to missing members at once.
    pub async fn rejoin(&self) -> Result<(), ClientError> {
        self.change(Method::POST, &["rejoin"], None::<&()>).await
    }

    /// The whole document.
    pub async fn document(&self) -> Result<Value, ClientError> {
        self.get(&["document"]).await
    }

    /// The whole document as text, with all digits of its numbers.
    pub async fn document_text(&self) -> Result<Box<RawValue>, ClientError> {
        self.get(&["document"]).await
    }

    /// One change of the document, by its id or the unique start of it.
    pub async fn document_entry(&self, id: &str) -> Result<HistoryEntry, ClientError> {
        self.get(&["document", "log", id]).await
    }

    /// Changes the document. The change is on disk when this returns.
    pub async fn write(&self, request: &WriteRequest) -> Result<(), ClientError> {
        // An agent closes the connection on a request that is too large, without a reason.
        let bytes = serde_json::to_vec(request).map_or(0, |body| body.len());
        if bytes > BODY_SIZE_MAX {
            return Err(ClientError::TooLarge { bytes });
        }
        self.change(Method::POST, &["document"], Some(request)).await
    }

    /// The latest `limit` changes of the document, newest first.
    pub async fn document_log(&self, limit: u32) -> Result<Vec<DocumentLogLine>, ClientError> {
        let mut url = self.url(&["document", "log"]);
        url.query_pairs_mut().append_pair("limit", &limit.to_string());
        let response = self.send(Method::GET, url, None::<&()>, Some(ANSWER_TIMEOUT)).await?;
        read(response, "document log").await
    }

    /// The valid tickets.
    pub async fn tickets(&self) -> Result<Vec<TicketRow>, ClientError> {
        self.get(&["tickets"]).await
    }

    /// Creates a ticket.
    pub async fn create_ticket(
        &self,
        request: &TicketRequest,
    ) -> Result<IssuedTicket, ClientError> {
        self.post(&["tickets"], request).await
    }

    /// Revokes a ticket.
    pub async fn revoke_ticket(&self, id: &str) -> Result<(), ClientError> {
        self.change(Method::DELETE, &["tickets", id], None::<&()>).await
    }

    /// How to reach a member's `sshd`.
    pub async fn ssh_info(&self, node: &str) -> Result<SshInfo, ClientError> {
        self.get(&["ssh", node]).await
    }

    /// Runs a program on members and streams its events.
    pub async fn exec(&self, request: &ExecRequest) -> Result<ExecEvents, ClientError> {
        let response = self.send(Method::POST, self.url(&["exec"]), Some(request), None).await?;
        Ok(ExecEvents::new(response, "exec"))
    }

    /// Opens a terminal on a member. The stream carries [`crate::terminal_frame`] frames.
    pub async fn terminal(
        &self,
        node: &str,
        request: &TerminalRequest,
    ) -> Result<UpgradedStream, ClientError> {
        let mut url = self.url(&["terminal", node]);
        let argv = Value::from(request.argv.clone()).to_string();
        url.query_pairs_mut()
            .append_pair("rows", &request.rows.to_string())
            .append_pair("columns", &request.columns.to_string())
            .append_pair("term", &request.term)
            .append_pair("argv", &argv);
        self.upgrade(url, TERMINAL_PROTOCOL).await
    }

    /// Opens a byte stream to a TCP port of a member.
    pub async fn connect(&self, node: &str, port: u16) -> Result<UpgradedStream, ClientError> {
        self.upgrade(self.url(&["connect", node, &port.to_string()]), STREAM_PROTOCOL).await
    }

    /// Opens a stream of datagrams between the agent and the member `far`. See
    /// [`raptor_agent::net::udp_over_stream`].
    pub async fn relay(&self, far: NodeId) -> Result<UpgradedStream, ClientError> {
        self.upgrade(self.url(&["relay", &far.to_string()]), STREAM_PROTOCOL).await
    }

    /// Stops the agent. With `leave` it first tells the others that it will not restart by itself.
    pub async fn stop(&self, leave: bool) -> Result<(), ClientError> {
        let body = serde_json::json!({ "leave": leave });
        self.change(Method::POST, &["stop"], Some(&body)).await
    }

    /// The URL of an API path.
    fn url(&self, path: &[&str]) -> Url {
        let mut url = self.base.clone();
        if let Ok(mut segments) = url.path_segments_mut() {
            segments.push(&format!("v{API_VERSION}")).extend(path);
        }
        url
    }

    async fn get<T: DeserializeOwned>(&self, path: &[&str]) -> Result<T, ClientError> {
        let response =
            self.send(Method::GET, self.url(path), None::<&()>, Some(ANSWER_TIMEOUT)).await?;
        read(response, &path.join("/")).await
    }

    async fn post<B: Serialize, T: DeserializeOwned>(
        &self,
        path: &[&str],
        body: &B,
    ) -> Result<T, ClientError> {
        let response =
            self.send(Method::POST, self.url(path), Some(body), Some(CHANGE_TIMEOUT)).await?;
        read(response, &path.join("/")).await
    }

    /// Sends a request whose answer has no content.
    async fn change<B: Serialize>(
        &self,
        method: Method,
        path: &[&str],
        body: Option<&B>,
    ) -> Result<(), ClientError> {
        self.send(method, self.url(path), body, Some(CHANGE_TIMEOUT)).await.map(drop)
    }

    /// Sends a request and turns an error status into a [`ClientError`].
    async fn send<B: Serialize>(
        &self,
        method: Method,
        url: Url,
        body: Option<&B>,
        timeout: Option<Duration>,
    ) -> Result<reqwest::Response, ClientError> {
        let request = url.path().to_owned();
        let mut builder = self.http.request(method, url);
        if let Some(body) = body {
            builder = builder.json(body);
        }
        if let Some(timeout) = timeout {
            builder = builder.timeout(timeout);
        }
        let response = builder.send().await.map_err(|error| self.failed(&request, &error))?;
        if response.status().is_success() {
            return Ok(response);
        }
        Err(refusal(response, &request).await)
    }

    async fn upgrade(&self, url: Url, protocol: &str) -> Result<UpgradedStream, ClientError> {
        let request = url.path().to_owned();
        let sent = self
            .http
            .get(url)
            .header(reqwest::header::CONNECTION, "Upgrade")
            .header(reqwest::header::UPGRADE, protocol)
            .send();
        let response = sent.await.map_err(|error| self.failed(&request, &error))?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(refusal(response, &request).await);
        }
        response.upgrade().await.map_err(|error| ClientError::broken_off(&request, &error))
    }

    fn failed(&self, request: &str, error: &reqwest::Error) -> ClientError {
        if error.is_connect() {
            ClientError::Unreachable { socket: self.socket.clone(), why: innermost(error) }
        } else if error.is_timeout() {
            ClientError::TimedOut { socket: self.socket.clone(), request: request.to_owned() }
        } else {
            ClientError::broken_off(request, error)
        }
    }
}

async fn read<T: DeserializeOwned>(
    response: reqwest::Response,
    request: &str,
) -> Result<T, ClientError> {
    let bytes = response.bytes().await.map_err(|error| ClientError::broken_off(request, &error))?;
    serde_json::from_slice(&bytes).map_err(|error| ClientError::Malformed {
        request: request.to_owned(),
        why: error.to_string(),
    })
}

/// Reads the body of a 4xx or 5xx answer. Without an [`ApiError`] the message names the status.
async fn refusal(response: reqwest::Response, request: &str) -> ClientError {
    let status = response.status();
    let error = match response.bytes().await.ok().map(|bytes| serde_json::from_slice(&bytes)) {
        Some(Ok(error)) => error,
        _ => ApiError {
            code: if status == StatusCode::NOT_FOUND { "not_found" } else { "bug" }.to_owned(),
            message: format!("the agent answered {request} with status {status}"),
            hint: None,
        },
    };
    ClientError::Refused { status: status.as_u16(), error }
}

#[cfg(test)]
mod tests;
