//! Tells a slow upload from a silent server.
//!
//! reqwest's read timeout runs from the start of a request to the head of its response, so it
//! would limit the duration of an upload. An upload is alive here as long as the connection takes
//! more of the body, or the kernel's send queue changes. That queue can hold minutes of data.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use hyper::http::Extensions;
use hyper_util::client::legacy::connect::{Connection, HttpInfo};
use tokio::time::sleep;

use crate::sockets::unsent_bytes;
use crate::sync::lock;
use crate::task::spawn_blocking;

const FRAME_BYTES: usize = 16 * 1024;

/// How often an upload's progress is checked within one timeout.
const CHECKS: u32 = 4;

/// A proxy may still be passing on an upload that has left this machine. From this size on, the
/// server therefore gets [`LARGE_UPLOAD_TIMEOUTS`] timeouts to respond after the last byte.
const LARGE_UPLOAD_BYTES: usize = 1 << 20;
const LARGE_UPLOAD_TIMEOUTS: u32 = 3;

const CONNECTIONS_MAX: usize = 64;

/// The local addresses of a client's most recent connections.
#[derive(Debug, Clone, Default)]
pub(super) struct Connections(Arc<Mutex<VecDeque<SocketAddr>>>);

impl Connections {
    /// Remembers a new `connection`, and returns it.
    pub(super) fn record<C: Connection>(&self, connection: C) -> C {
        let mut extras = Extensions::new();
        connection.connected().get_extras(&mut extras);
        if let Some(info) = extras.get::<HttpInfo>() {
            let mut addresses = lock(&self.0);
            addresses.push_front(info.local_addr());
            addresses.truncate(CONNECTIONS_MAX);
        }
        connection
    }

    async fn unsent_bytes(&self) -> u64 {
        let addresses: Vec<SocketAddr> = lock(&self.0).iter().copied().collect();
        spawn_blocking(move || unsent_bytes(&addresses)).await.unwrap_or(0)
    }
}

/// The progress of a request's body.
pub(super) struct Upload {
    size: usize,
    taken: Arc<AtomicUsize>,
}

impl Upload {
    /// Returns the progress, and the body that reports to it.
    pub(super) fn of(bytes: Bytes) -> (Self, reqwest::Body) {
        let upload = Self { size: bytes.len(), taken: Arc::default() };
        let body = CountedBody { rest: bytes, taken: Arc::clone(&upload.taken) };
        (upload, reqwest::Body::wrap(body))
    }

    /// Completes once the upload has made no progress for `timeout`, and returns the time waited.
    pub(super) async fn silence(&self, connections: &Connections, timeout: Duration) -> Duration {
        let interval = timeout / CHECKS;
        let mut last = (0, 0);
        let mut quiet_checks = 0;
        loop {
            sleep(interval).await;
            let progress = (self.taken.load(Ordering::Relaxed), connections.unsent_bytes().await);
            quiet_checks = if progress == last { quiet_checks + 1 } else { 0 };
            last = progress;

            let may_be_in_a_proxy = self.size >= LARGE_UPLOAD_BYTES && progress == (self.size, 0);
            let timeouts = if may_be_in_a_proxy { LARGE_UPLOAD_TIMEOUTS } else { 1 };
            if quiet_checks >= CHECKS * timeouts {
                return timeout * timeouts;
            }
        }
    }
}

/// A body of known length that counts the bytes which the connection has taken.
struct CountedBody {
    rest: Bytes,
    taken: Arc<AtomicUsize>,
}

impl Body for CountedBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if self.rest.is_empty() {
            return Poll::Ready(None);
        }
        let length = self.rest.len().min(FRAME_BYTES);
        self.taken.fetch_add(length, Ordering::Relaxed);
        Poll::Ready(Some(Ok(Frame::data(self.rest.split_to(length)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.rest.len() as u64)
    }
}
