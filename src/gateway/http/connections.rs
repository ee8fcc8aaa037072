//! HTTP connections to backends, which are used again.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1, http2};
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use raptor_sys::sync::lock;
use tokio::time::{Instant, sleep, timeout};

use crate::http::forward::RequestBody;
use crate::target::{Lease, Target};

/// How long an idle connection is kept. Some servers close theirs after 5 s, and a request must not meet
/// that.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);

/// The same for requests that cannot be sent twice.
const IDLE_TIMEOUT_ONCE: Duration = Duration::from_secs(1);

/// Limit of idle connections to one backend.
const IDLE_MAX: usize = 256;

/// How long a backend may take to get ready for the next request, after it answered one.
const READY_TIMEOUT: Duration = Duration::from_millis(20);

/// Largest buffer of a connection to a backend, and so the longest header of an answer, in bytes.
const BUFFER_MAX: usize = 64 * 1024;

pub(super) type Http1Sender = http1::SendRequest<RequestBody>;
type Http2Sender = http2::SendRequest<RequestBody>;

/// The connections to one backend that no request uses.
#[derive(Debug, Default)]
pub(crate) struct BackendConnections {
    idle: Mutex<Idle>,
    /// gRPC requests share one connection.
    http2: Mutex<Option<Http2Sender>>,
}

#[derive(Debug, Default)]
struct Idle {
    connections: Vec<(Http1Sender, Instant)>,
    /// Whether a task closes the old ones.
    is_swept: bool,
}

/// A connection that takes one request.
pub(super) enum Sender {
    Http1(Http1Sender),
    Http2(Http2Sender),
}

impl Sender {
    /// Sends a request. The error gives it back if no byte of it was written.
    pub(super) async fn send(
        &mut self,
        request: Request<RequestBody>,
    ) -> Result<Response<Incoming>, TrySendError<Request<RequestBody>>> {
        match self {
            Self::Http1(sender) => sender.try_send_request(request).await,
            Self::Http2(sender) => sender.try_send_request(request).await,
        }
    }

    /// The part that can be used again after the answer.
    pub(super) fn into_http1(self) -> Option<Http1Sender> {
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

    fn take(&self, idle_timeout: Duration) -> Option<Http1Sender> {
        let (sender, since) = lock(&self.idle).connections.pop()?;
        (since.elapsed() < idle_timeout).then_some(sender)
    }
}

impl Lease {
    /// An idle connection if the request may use one, else a new one, and whether it is new.
    pub(super) async fn connect_http(
        &self,
        is_http2: bool,
        is_repeatable: bool,
        may_reuse: bool,
    ) -> io::Result<(Sender, bool)> {
        if is_http2 {
            return self.connect_http2().await;
        }
        let idle_timeout = if is_repeatable { IDLE_TIMEOUT } else { IDLE_TIMEOUT_ONCE };
        while may_reuse && let Some(mut sender) = self.target().http.take(idle_timeout) {
            let is_ready = sender.is_ready()
                || (!sender.is_closed()
                    && matches!(timeout(READY_TIMEOUT, sender.ready()).await, Ok(Ok(()))));
            if is_ready {
                return Ok((Sender::Http1(sender), false));
            }
        }
        let stream = self.connect().await?;
        let mut builder = http1::Builder::new();
        builder.max_buf_size(BUFFER_MAX);
        let (sender, connection) =
            builder.handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
        // Whoever sent a request hears of its errors.
        tokio::spawn(async move { connection.with_upgrades().await.ok() });
        Ok((Sender::Http1(sender), true))
    }

    async fn connect_http2(&self) -> io::Result<(Sender, bool)> {
        let target = self.target();
        let shared = lock(&target.http.http2).clone().filter(|sender| !sender.is_closed());
        if let Some(sender) = shared {
            return Ok((Sender::Http2(sender), false));
        }
        let stream = self.connect().await?;
        let builder = http2::Builder::new(TokioExecutor::new());
        let (sender, connection) =
            builder.handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
        tokio::spawn(async move { connection.await.ok() });
        if !target.is_draining() {
            *lock(&target.http.http2) = Some(sender.clone());
        }
        Ok((Sender::Http2(sender), true))
    }
}

impl Target {
    /// Keeps a connection for the next request.
    pub(super) fn give_back(self: &Arc<Self>, sender: Http1Sender, now: Instant) {
        let mut idle = lock(&self.http.idle);
        if sender.is_closed() || self.is_draining() || idle.connections.len() >= IDLE_MAX {
            return;
        }
        idle.connections.push((sender, now));
        if !std::mem::replace(&mut idle.is_swept, true) {
            tokio::spawn(sweep(Arc::clone(self)));
        }
    }
}

/// Closes old connections, and ends with the last.
async fn sweep(target: Arc<Target>) {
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
