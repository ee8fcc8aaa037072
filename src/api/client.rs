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
use raptor_model::{MachineRecords, Member, NodeId};
use raptor_store::document::{APPS, MACHINES, VOLUMES};
use raptor_sys::wait::announced;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::fields::{self, Field};
use crate::request::{Evict, GetDocument, GetStatus, ListApps, ListMembers, WatchApps};
use crate::transport::{Body, RawRequest, RawResponse, SocketTransport};
use crate::{
    AgentError, AgentStatus, AppStatus, ClientError, Duplex, ExecEvent, ExecRequest, JsonLines,
    Request, Transport, WriteRequest,
};

/// Time limit for a program of [`ApiClient::run`].
const RUN_TIMEOUT_MS: u64 = 10_000;

/// Pause before a watch is repeated that failed.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A raw stream after an upgrade.
pub type UpgradedStream = Box<dyn Duplex>;

/// A client for one agent. Cheap to clone.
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
    /// A client for the agent at a unix socket. It does not connect yet.
    pub fn new(socket: &Path) -> Result<Self, ClientError> {
        Self::through(socket, (), Duration::ZERO)
    }

    /// The same for the socket of a `tunnel`, which is kept as long as the client and its copies.
    /// `tunnel_delay` is added to the timeout of each request.
    pub fn through(
        socket: &Path,
        tunnel: impl Any + Send + Sync,
        tunnel_delay: Duration,
    ) -> Result<Self, ClientError> {
        Ok(Self::over(Arc::new(SocketTransport::new(socket, Box::new(tunnel), tunnel_delay)?)))
    }

    pub fn over(transport: Arc<dyn Transport>) -> Self {
        Self { transport }
    }

    /// Sends a request whose answer is JSON.
    pub async fn call<R>(&self, request: &R) -> Result<R::Answer, ClientError>
    where
        R: Request<Answer: DeserializeOwned>,
    {
        let request = RawRequest::new(request)?;
        let path = request.path.clone();
        let bytes = self.read(request).await?;
        let json: &[u8] = if bytes.is_empty() { b"null" } else { &bytes };
        serde_json::from_slice(json)
            .map_err(|error| ClientError::Malformed { request: path, why: error.to_string() })
    }

    /// Sends a request whose answer is one JSON value per line.
    pub async fn lines<R, T>(&self, request: &R) -> Result<JsonLines<T>, ClientError>
    where
        R: Request<Answer = JsonLines<T>>,
        T: DeserializeOwned,
    {
        let response = self.send(RawRequest::new(request)?).await?;
        let name = R::PATH.rsplit('/').next().unwrap_or_default();
        Ok(JsonLines::new(response.into_body(), name))
    }

    /// Sends a request that turns its connection into a stream.
    pub async fn upgrade<R>(&self, request: &R) -> Result<UpgradedStream, ClientError>
    where
        R: Request<Answer = UpgradedStream>,
    {
        let mut request = RawRequest::new(request)?;
        request.upgrade = Some(R::PROTOCOL);
        let path = request.path.clone();
        match hyper::upgrade::on(self.send(request).await?).await {
            Ok(stream) => Ok(Box::new(TokioIo::new(stream))),
            Err(error) => Err(ClientError::broken_off(&path, &error)),
        }
    }

    /// Sends a request whose answer is a file.
    pub async fn download<R>(&self, request: &R) -> Result<Vec<u8>, ClientError>
    where
        R: Request<Answer = Bytes>,
    {
        Ok(self.read(RawRequest::new(request)?).await?.into())
    }

    /// Sends a request whose body is a file: its bytes, or a [`crate::transport::file_body`].
    pub async fn upload<R>(&self, request: &R, file: impl Into<Body>) -> Result<(), ClientError>
    where
        R: Request<Answer = ()>,
    {
        let mut request = RawRequest::new(request)?;
        request.body = file.into();
        self.read(request).await.map(drop)
    }

    /// Sends a request as it is, and turns an error status into the agent's error.
    pub async fn send(&self, request: RawRequest) -> Result<RawResponse, ClientError> {
        let (path, upgrades) = (request.path.clone(), request.upgrade.is_some());
        let response = self.transport.send(request).await?;
        let status = response.status();
        let is_accepted =
            if upgrades { status == StatusCode::SWITCHING_PROTOCOLS } else { status.is_success() };
        if is_accepted {
            return Ok(response);
        }
        let body = response.into_body().collect().await.ok();
        let error = body.and_then(|body| serde_json::from_slice(&body.to_bytes()).ok());
        Err(ClientError::Refused(error.unwrap_or_else(|| {
            let message = format!("the agent answered {path} with status {status}");
            match status {
                // Its own errors have a body, so it does not know the request.
                StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED => AgentError::NotFound(
                    format!("{message}: its raptor may be older than this one; `raptor members` shows the versions"),
                ),
                _ => AgentError::Bug(message),
            }
        })))
    }

    /// Sends a request as it is, and reads its answer to the end.
    pub async fn read(&self, request: RawRequest) -> Result<Bytes, ClientError> {
        let path = request.path.clone();
        let what =
            format!("the cluster to answer ({})", path.split('/').nth(2).unwrap_or_default());
        match announced(&what, self.send(request)).await?.into_body().collect().await {
            Ok(body) => Ok(body.to_bytes()),
            Err(error) => Err(ClientError::broken_off(&path, &error)),
        }
    }
}

/// Short forms of the most frequent requests, and those that take more than one call.
impl ApiClient {
    pub async fn status(&self) -> Result<AgentStatus, ClientError> {
        self.call(&GetStatus).await
    }

    pub async fn members(&self) -> Result<Vec<Member>, ClientError> {
        self.call(&ListMembers).await
    }

    pub async fn document(&self) -> Result<Value, ClientError> {
        self.call(&GetDocument::default()).await
    }

    /// Returns a document that has only the top-level keys `sections`. The whole document grows with every app.
    ///
    /// # Errors
    ///
    /// Fails if the agent does not respond, as do the three methods below.
    pub async fn sections(&self, sections: &[&str]) -> Result<Value, ClientError> {
        self.call(&GetDocument { sections: Some(sections.join(",")) }).await
    }

    /// Returns the sections that [`crate::deploy::records`] reads.
    pub async fn app_sections(&self) -> Result<Value, ClientError> {
        self.sections(&[APPS, VOLUMES]).await
    }

    /// Returns the value of one field, or `None` if the value is missing or has another type.
    pub async fn field<T: DeserializeOwned>(
        &self,
        field: &Field<T>,
    ) -> Result<Option<T>, ClientError> {
        let sections = field.path().keys().first().cloned();
        Ok(field.get(&self.call(&GetDocument { sections }).await?))
    }

    /// Returns the machines, without the records that cannot be read.
    pub async fn machines(&self) -> Result<MachineRecords, ClientError> {
        Ok(fields::machines().entries(&self.sections(&[MACHINES]).await?))
    }

    pub async fn apps(&self) -> Result<Vec<AppStatus>, ClientError> {
        self.call(&ListApps).await
    }

    /// Changes the document. The change is on disk when this returns.
    pub async fn write(&self, request: &WriteRequest) -> Result<(), ClientError> {
        self.call(request).await
    }

    /// Evicts a member whatever data it has. The caller must have checked that data, or given it up.
    pub async fn force_evict(&self, node: &str) -> Result<(), ClientError> {
        self.send_eviction(Evict { node: node.to_owned(), force: true, destroys_machine: false })
            .await
    }

    /// Sends the request, and repeats it if the response is lost.
    ///
    /// # Errors
    /// Fails if the member is unknown, or if it has data and the request is not forced.
    pub async fn send_eviction(&self, request: Evict) -> Result<(), ClientError> {
        match self.read(RawRequest::new(&request)?).await {
            // An SSH connection may break under load. Repeating is safe: if the member is gone, the first
            // request evicted it.
            Err(ClientError::BrokenOff { .. }) => match self.read(RawRequest::new(&request)?).await
            {
                Ok(_) | Err(ClientError::Refused(AgentError::NotFound(_))) => Ok(()),
                Err(error) => Err(error),
            },
            answer => answer.map(drop),
        }
    }

    /// Runs a short program on a member. Returns its exit status, or `None` if the member does not answer.
    pub async fn run(&self, node: NodeId, argv: Vec<String>) -> Result<Option<i32>, ClientError> {
        // An empty selector would select all members.
        let Ok(on) = node.to_string().parse() else { return Ok(None) };
        let request = ExecRequest { on, argv, timeout_ms: RUN_TIMEOUT_MS, input: String::new() };
        let mut events = self.lines(&request).await?;
        while let Some(event) = events.next().await? {
            if let ExecEvent::Finished { exit_status, .. } = event {
                return Ok(exit_status);
            }
        }
        Ok(None)
    }

    /// Gives `app`, or else all apps, to `check` until it returns a value: at once, after each change, and every
    /// [`crate::request::WATCH_TIME`] without one. States that follow each other quickly may be seen as one.
    ///
    /// An agent that restarts is waited for, up to `outage_max` at a time. There is no other time limit; the
    /// future can be dropped at any point.
    pub async fn wait_until<T>(
        &self,
        app: Option<&str>,
        outage_max: Duration,
        mut check: impl FnMut(Vec<AppStatus>) -> Option<T>,
    ) -> Result<T, ClientError> {
        let mut request = WatchApps { app: app.map(str::to_owned), after: None };
        let mut failing_since = None;
        loop {
            match self.call(&request).await {
                Ok(answer) => {
                    failing_since = None;
                    request.after = Some(answer.version);
                    if let Some(value) = check(answer.apps) {
                        return Ok(value);
                    }
                }
                Err(error) => {
                    let outage = failing_since.get_or_insert_with(Instant::now).elapsed();
                    if !error.is_temporary() || outage >= outage_max {
                        return Err(error);
                    }
                    // The agent's return must end the outage, also if nothing has changed.
                    request.after = None;
                    sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
