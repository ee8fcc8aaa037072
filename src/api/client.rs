//! The client of an agent's API. It sends any [`Request`] over any [`Transport`].

use std::any::Any;
use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::StatusCode;
use hyper_util::rt::TokioIo;
use raptor_model::sections::{APPS_SECTION, MACHINES_SECTION, VOLUME_HISTORIES_SECTION};
use raptor_model::{AppName, ClusterRecords, MachineRecords, Member, NodeId};
use raptor_planner::fields::Field;
use raptor_planner::services::status::AppStatus;
use raptor_sys::wait::announce_if_slow;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use crate::request::{Evict, GetDocument, GetStatus, ListApps, ListMembers, WatchApps};
use crate::transport::{Body, RawRequest, RawResponse, SocketTransport};
use crate::{
    AgentError, AgentStatus, ClientError, Duplex, ExecEvent, ExecRequest, JsonLines, Request,
    Transport, WriteRequest,
};

/// The timeout for a command that [`ApiClient::run_on_member`] runs, in milliseconds.
const RUN_TIMEOUT_MS: u64 = 10_000;

/// How long a waiting command tolerates an unreachable agent, which may be restarting or upgrading.
pub const AGENT_OUTAGE_MAX: Duration = Duration::from_secs(30);

/// The delay before [`ApiClient::watch_apps_until`] retries a failed request.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The two-way byte stream that an HTTP connection becomes after a protocol upgrade.
pub type UpgradedStream = Box<dyn Duplex>;

/// A client for the API of one agent. Cloning is cheap, and clones share their connections.
#[derive(Clone)]
pub struct ApiClient {
    transport: Arc<dyn Transport>,
}

impl fmt::Debug for ApiClient {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("ApiClient").finish_non_exhaustive()
    }
}

impl ApiClient {
    /// Creates a client for the agent that listens on the Unix socket `socket`. The first request
    /// connects.
    ///
    /// # Errors
    ///
    /// Fails with [`ClientError::Unreachable`] if the socket's path is unusable, or if the HTTP
    /// client cannot be set up.
    pub fn new(socket: &Path) -> Result<Self, ClientError> {
        Self::with_tunnel(socket, (), Duration::ZERO)
    }

    /// Creates a client for an agent whose Unix socket is forwarded to `socket` by `tunnel`.
    ///
    /// The tunnel is dropped with the last clone of the client. `tunnel_delay` is added to the
    /// timeout of each request.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`Self::new`].
    pub fn with_tunnel(
        socket: &Path,
        tunnel: impl Any + Send + Sync,
        tunnel_delay: Duration,
    ) -> Result<Self, ClientError> {
        Ok(Self::with_transport(Arc::new(SocketTransport::new(
            socket,
            Box::new(tunnel),
            tunnel_delay,
        )?)))
    }

    /// Creates a client that sends its requests over `transport`.
    pub fn with_transport(transport: Arc<dyn Transport>) -> Self {
        Self { transport }
    }

    /// Sends a request and parses its JSON response.
    ///
    /// # Errors
    ///
    /// Fails if the agent is unreachable, times out or rejects the request, or if the response
    /// cannot be parsed.
    pub async fn call<R>(&self, request: &R) -> Result<R::Response, ClientError>
    where
        R: Request<Response: DeserializeOwned>,
    {
        let request = RawRequest::new(request)?;
        let path = request.path.clone();
        let bytes = self.send_and_read_body(request).await?;
        let json: &[u8] = if bytes.is_empty() { b"null" } else { &bytes };
        serde_json::from_slice(json)
            .map_err(|error| ClientError::Malformed { request: path, why: error.to_string() })
    }

    /// Sends a request whose response is a stream with one JSON value per line.
    ///
    /// # Errors
    ///
    /// Fails if the agent is unreachable or rejects the request. [`JsonLines::next`] reports later
    /// failures.
    pub async fn stream_json_lines<R, T>(&self, request: &R) -> Result<JsonLines<T>, ClientError>
    where
        R: Request<Response = JsonLines<T>>,
        T: DeserializeOwned,
    {
        let response = self.send(RawRequest::new(request)?).await?;
        let name = R::PATH.rsplit('/').next().unwrap_or_default();
        Ok(JsonLines::new(response.into_body(), name))
    }

    /// Sends a request that upgrades its connection to a two-way byte stream.
    ///
    /// # Errors
    ///
    /// Fails if the agent is unreachable or rejects the request, or if the connection breaks during
    /// the upgrade.
    pub async fn upgrade<R>(&self, request: &R) -> Result<UpgradedStream, ClientError>
    where
        R: Request<Response = UpgradedStream>,
    {
        let mut request = RawRequest::new(request)?;
        request.upgrade = Some(R::PROTOCOL);
        let path = request.path.clone();
        match hyper::upgrade::on(self.send(request).await?).await {
            Ok(stream) => Ok(Box::new(TokioIo::new(stream))),
            Err(error) => Err(ClientError::disconnected(&path, &error)),
        }
    }

    /// Sends a request whose response is a file, and reads the whole file into memory.
    ///
    /// # Errors
    ///
    /// Fails if the agent is unreachable or rejects the request, or if the connection breaks during
    /// the download.
    pub async fn download<R>(&self, request: &R) -> Result<Vec<u8>, ClientError>
    where
        R: Request<Response = Bytes>,
    {
        Ok(self.send_and_read_body(RawRequest::new(request)?).await?.into())
    }

    /// Sends a request with `file` as its body. `file` is either bytes or a
    /// [`crate::transport::file_body`].
    ///
    /// # Errors
    ///
    /// Fails if the agent is unreachable or rejects the file, or if the connection breaks during
    /// the upload.
    pub async fn upload<R>(&self, request: &R, file: impl Into<Body>) -> Result<(), ClientError>
    where
        R: Request<Response = ()>,
    {
        let mut request = RawRequest::new(request)?;
        request.body = file.into();
        self.send_and_read_body(request).await.map(drop)
    }

    /// Sends an encoded request, and returns the response without reading its body.
    ///
    /// # Errors
    ///
    /// Fails if the transport fails. An HTTP error status becomes [`ClientError::Rejected`] with
    /// the agent's error.
    pub async fn send(&self, request: RawRequest) -> Result<RawResponse, ClientError> {
        let path = request.path.clone();
        let is_upgrade = request.upgrade.is_some();
        let response = self.transport.send(request).await?;

        let status = response.status();
        let is_accepted = if is_upgrade {
            status == StatusCode::SWITCHING_PROTOCOLS
        } else {
            status.is_success()
        };
        if is_accepted {
            return Ok(response);
        }

        let body = response.into_body().collect().await.ok();
        let error = body.and_then(|body| serde_json::from_slice(&body.to_bytes()).ok());
        Err(ClientError::Rejected(error.unwrap_or_else(|| {
            let message = format!("the agent responded to {path} with status {status}");
            match status {
// The agent's own errors have a JSON body, so this status means that it lacks the route.
                StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED => AgentError::NotFound(
                    format!("{message}: its raptor may be older than this one; run `raptor members` to see \
                         the versions"),
                ),
                _ => AgentError::Bug(message),
            }
        })))
    }

    /// Sends an encoded request, and reads the whole body of the response.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::send`], or if the connection breaks before the body is complete.
    pub async fn send_and_read_body(&self, request: RawRequest) -> Result<Bytes, ClientError> {
        let path = request.path.clone();
        let what =
            format!("the cluster to respond ({})", path.split('/').nth(2).unwrap_or_default());
        match announce_if_slow(&what, self.send(request)).await?.into_body().collect().await {
            Ok(body) => Ok(body.to_bytes()),
            Err(error) => Err(ClientError::disconnected(&path, &error)),
        }
    }
}

/// Shortcuts for the most frequent requests, and operations that take several requests.
impl ApiClient {
    /// Returns the status of the agent.
    ///
    /// # Errors
    ///
    /// Fails if the agent is unreachable or rejects the request.
    pub async fn status(&self) -> Result<AgentStatus, ClientError> {
        self.call(&GetStatus).await
    }

    /// Returns all members of the cluster, as the agent sees them.
    ///
    /// # Errors
    ///
    /// Fails if the agent is unreachable or rejects the request.
    pub async fn members(&self) -> Result<Vec<Member>, ClientError> {
        self.call(&ListMembers).await
    }

    /// Returns the whole document. Prefer [`Self::sections`], whose response is smaller.
    ///
    /// # Errors
    ///
    /// Fails if the agent is unreachable or rejects the request.
    pub async fn document(&self) -> Result<ClusterRecords, ClientError> {
        self.call(&GetDocument::default()).await
    }

    /// Returns a document that has only the top-level keys `sections`. The whole document grows
    /// with every app.
    ///
    /// # Errors
    ///
    /// Fails if the agent is unreachable or rejects the request.
    pub async fn sections(&self, sections: &[&str]) -> Result<ClusterRecords, ClientError> {
        self.call(&GetDocument { sections: Some(sections.join(",")) }).await
    }

    /// Returns the sections of the document that [`ClusterRecords::all_apps`] reads.
    ///
    /// # Errors
    ///
    /// Fails if the agent is unreachable or rejects the request.
    pub async fn app_sections(&self) -> Result<ClusterRecords, ClientError> {
        self.sections(&[APPS_SECTION, VOLUME_HISTORIES_SECTION]).await
    }

    /// Returns the value of one field of the document, or `None` if the value is missing or has
    /// another type.
    ///
    /// # Errors
    ///
    /// Fails if the agent is unreachable or rejects the request.
    pub async fn field<T: DeserializeOwned>(
        &self,
        field: &Field<T>,
    ) -> Result<Option<T>, ClientError> {
        let sections = field.path().keys().first().cloned();
        Ok(field.get(&self.call(&GetDocument { sections }).await?))
    }

    /// Returns the machine records in the document, without those that cannot be parsed.
    ///
    /// # Errors
    ///
    /// Fails if the agent is unreachable or rejects the request.
    pub async fn machines(&self) -> Result<MachineRecords, ClientError> {
        Ok(self.sections(&[MACHINES_SECTION]).await?.machines())
    }

    /// Returns the status of every app.
    ///
    /// # Errors
    ///
    /// Fails if the agent is unreachable or rejects the request.
    pub async fn apps(&self) -> Result<Vec<AppStatus>, ClientError> {
        self.call(&ListApps).await
    }

    /// Changes the document. The change is on the agent's disk when this returns.
    ///
    /// # Errors
    ///
    /// Fails if the change is too large, or if the agent rejects it or does not respond. If the
    /// response is lost, the change may still have been written.
    pub async fn write_document(&self, request: &WriteRequest) -> Result<(), ClientError> {
        self.call(request).await
    }

    /// Evicts a member even if it has data. The caller must have checked that data, or accepted its
    /// loss.
    ///
    /// # Errors
    ///
    /// Fails if the member is unknown, or if the agent is unreachable or rejects the request.
    pub async fn force_evict(&self, node: &str) -> Result<(), ClientError> {
        self.send_eviction(Evict { node: node.to_owned(), force: true, destroys_machine: false })
            .await
    }

    /// Sends an eviction request, and repeats it once if the response is lost.
    ///
    /// # Errors
    ///
    /// Fails if the agent is unreachable, if the member is unknown, or if the member has data and
    /// the request is not forced.
    pub async fn send_eviction(&self, request: Evict) -> Result<(), ClientError> {
        match self.send_and_read_body(RawRequest::new(&request)?).await {
            // An SSH connection may break under load. Repeating is safe: if the member is gone, the
            // first request evicted it.
            Err(ClientError::Disconnected { .. }) => {
                match self.send_and_read_body(RawRequest::new(&request)?).await {
                    Ok(_) | Err(ClientError::Rejected(AgentError::NotFound(_))) => Ok(()),
                    Err(error) => Err(error),
                }
            }
            response => response.map(drop),
        }
    }

    /// Runs a short command on the member `node`. Returns the exit status, or `None` if the command
    /// did not run, for example because that member is unreachable.
    ///
    /// # Errors
    ///
    /// Fails if this client's agent is unreachable or rejects the request, or if the response
    /// breaks off.
    pub async fn run_on_member(
        &self,
        node: NodeId,
        argv: Vec<String>,
    ) -> Result<Option<i32>, ClientError> {
        // An empty selector would select all members.
        let Ok(on) = node.to_string().parse() else { return Ok(None) };
        let request = ExecRequest { on, argv, timeout_ms: RUN_TIMEOUT_MS, input: String::new() };
        let mut events = self.stream_json_lines(&request).await?;

        while let Some(event) = events.next().await? {
            if let ExecEvent::Finished { exit_status, .. } = event {
                return Ok(exit_status);
            }
        }
        Ok(None)
    }

    /// Watches the status of `app`, or of all apps, until `check` returns a value.
    ///
    /// `check` is called at once, after each change, and every
    /// [`crate::request::LONG_POLL_DURATION`] without a change. It may miss states that last only
    /// briefly. There is no overall timeout, and the future can be dropped at any point.
    ///
    /// # Errors
    ///
    /// Fails on a permanent error, or if temporary errors, such as a restart of the agent, last for
    /// `outage_max`.
    pub async fn watch_apps_until<T>(
        &self,
        app: Option<&AppName>,
        outage_max: Duration,
        mut check: impl FnMut(Vec<AppStatus>) -> Option<T>,
    ) -> Result<T, ClientError> {
        let mut request = WatchApps { app: app.cloned(), after: None };
        let mut failing_since = None;
        loop {
            match self.call(&request).await {
                Ok(response) => {
                    failing_since = None;
                    request.after = Some(response.version);
                    if let Some(value) = check(response.apps) {
                        return Ok(value);
                    }
                }
                Err(error) => {
                    let outage = failing_since.get_or_insert_with(Instant::now).elapsed();
                    if !error.is_temporary() || outage >= outage_max {
                        return Err(error);
                    }
                    // Ask for an immediate response, so that the outage is over as soon as the
                    // agent is back, even if no app has changed.
                    request.after = None;
                    sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
