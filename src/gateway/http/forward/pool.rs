//! Opens connections to backends, and keeps the idle ones.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1, http2};
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use raptor_sys::sync::lock;
use raptor_sys::task::spawn;
use tokio::time::{Instant, sleep, timeout};

use crate::client_address::Client;
use crate::http::HEADERS_MAX;
use crate::http::forward::bodies::RequestBody;
use crate::http::http2::{SHARED_CONNECTION_WINDOW, STREAM_WINDOW};
use crate::target::{BackendGuard, Target};

/// How long an idle backend connection is kept. Some servers close theirs after 5 seconds, and a
/// request must not race with that.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);

/// The maximum idle time of a pooled connection that is used for a request which cannot be retried.
const IDLE_TIMEOUT_WITHOUT_RETRY: Duration = Duration::from_secs(1);

/// The maximum number of idle connections to one backend.
const IDLE_MAX: usize = 256;

/// How long a pooled connection may take to become ready for the next request.
const READY_TIMEOUT: Duration = Duration::from_millis(20);

/// The maximum buffer size of a backend connection in bytes, which also limits the size of a
/// response's headers.
const BUFFER_MAX: usize = 64 * 1024;

pub(crate) type Http1Sender = http1::SendRequest<RequestBody>;

type Http2Sender = http2::SendRequest<RequestBody>;

/// The pool of reusable HTTP connections to one backend.
#[derive(Debug, Default)]
pub(crate) struct BackendConnections {
    idle: Mutex<IdlePool>,
    /// The HTTP/2 connection that gRPC requests share.
    http2: Mutex<Option<Http2Sender>>,
}

#[derive(Debug, Default)]
struct IdlePool {
    /// The idle connections, each with the time at which it became idle.
    connections: Vec<(Http1Sender, Instant)>,
    /// Whether a background task is running that closes old connections.
    is_swept: bool,
}

/// A backend connection that is ready to send one request.
pub(crate) enum Sender {
    Http1(Http1Sender),
    Http2(Http2Sender),
}

impl Sender {
    /// Sends a request. The error contains the request if none of it was written.
    #[expect(clippy::result_large_err, reason = "this is hyper's own result")]
    pub(crate) async fn send(
        &mut self,
        request: Request<RequestBody>,
    ) -> Result<Response<Incoming>, TrySendError<Request<RequestBody>>> {
        match self {
            Self::Http1(sender) => sender.try_send_request(request).await,
            Self::Http2(sender) => sender.try_send_request(request).await,
        }
    }

    /// Returns the connection if it uses HTTP/1.1, so that it can be pooled after the response.
    pub(crate) fn into_http1(self) -> Option<Http1Sender> {
        match self {
            Self::Http1(sender) => Some(sender),
            Self::Http2(_) => None,
        }
    }
}

impl BackendConnections {
    pub(crate) fn close_idle(&self) {
        lock(&self.idle).connections.clear();
        *lock(&self.http2) = None;
    }

    /// Takes the most recently used idle connection. Returns `None` if there is none, or if it has
    /// been idle for `idle_timeout`.
    fn take(&self, idle_timeout: Duration) -> Option<Http1Sender> {
        let (sender, since) = lock(&self.idle).connections.pop()?;
        if since.elapsed() < idle_timeout { Some(sender) } else { None }
    }
}

impl BackendGuard {
    /// Returns a connection to the backend, and whether that connection is new. A pooled connection
    /// is used only if `may_reuse` is set.
    pub(crate) async fn connect_http(
        &self,
        is_http2: bool,
        is_retryable: bool,
        may_reuse: bool,
    ) -> io::Result<(Sender, bool)> {
        if is_http2 {
            return self.connect_http2(may_reuse).await;
        }
        let idle_timeout = if is_retryable { IDLE_TIMEOUT } else { IDLE_TIMEOUT_WITHOUT_RETRY };
        while may_reuse && let Some(mut sender) = self.target().http.take(idle_timeout) {
            let is_ready = sender.is_ready()
                || (!sender.is_closed()
                    && matches!(timeout(READY_TIMEOUT, sender.ready()).await, Ok(Ok(()))));
            if is_ready {
                return Ok((Sender::Http1(sender), false));
            }
        }

        let stream = self.connect(&Client::PROXY).await?;
        let mut builder = http1::Builder::new();
        builder
            .max_buf_size(BUFFER_MAX)
            .max_headers(HEADERS_MAX)
            .title_case_headers(true)
            .allow_obsolete_multiline_headers_in_responses(true)
            .allow_spaces_after_header_name_in_responses(true);
        let (sender, connection) =
            builder.handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
        // Errors of the connection are reported to whoever sent a request on it.
        spawn(async move { connection.with_upgrades().await.ok() });
        Ok((Sender::Http1(sender), true))
    }

    async fn connect_http2(&self, may_reuse: bool) -> io::Result<(Sender, bool)> {
        let target = self.target();
        let shared = lock(&target.http.http2).clone().filter(|sender| !sender.is_closed());
        if may_reuse && let Some(sender) = shared {
            return Ok((Sender::Http2(sender), false));
        }

        let stream = self.connect(&Client::PROXY).await?;
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(SHARED_CONNECTION_WINDOW);
        let (sender, connection) =
            builder.handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
        spawn(async move { connection.await.ok() });
        if !target.is_draining() {
            *lock(&target.http.http2) = Some(sender.clone());
        }
        Ok((Sender::Http2(sender), true))
    }
}

impl Target {
    /// Returns a connection to the pool, unless it is closed, the backend is draining, or the pool
    /// is full.
    pub(crate) fn return_to_pool(self: &Arc<Self>, sender: Http1Sender, now: Instant) {
        let mut idle = lock(&self.http.idle);
        if sender.is_closed() || self.is_draining() || idle.connections.len() >= IDLE_MAX {
            return;
        }
        idle.connections.push((sender, now));
        if !std::mem::replace(&mut idle.is_swept, true) {
            spawn(close_expired_connections(Arc::clone(self)));
        }
    }
}

/// Regularly closes the backend's expired idle connections. Returns when none are left.
async fn close_expired_connections(target: Arc<Target>) {
    loop {
        sleep(IDLE_TIMEOUT / 2).await;
        let mut idle = lock(&target.http.idle);
        idle.connections
            .retain(|(sender, since)| !sender.is_closed() && since.elapsed() < IDLE_TIMEOUT);
        if idle.connections.is_empty() {
            idle.connections = Vec::new();
            idle.is_swept = false;
            return;
        }
    }
}
