//! The bodies of forwarded requests and responses.

use std::error::Error;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use hyper::Version;
use hyper::body::{Body, Bytes, Frame, Incoming, SizeHint};
use tokio::time::{Instant, Sleep, sleep};

use crate::http::forward::pool::Http1Sender;
use crate::http::http2::set_waiting_for_client;
use crate::http::refused::Rejection;
use crate::target::BackendGuard;

/// How long a client may pause in the middle of a body.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// How much extra time a client may pause for each byte of the body that it sends, up to
/// [`STALL_TIMEOUT`]. This keeps a slow trickle of bytes from holding a request open for ever.
const PAUSE_EARNED_PER_BYTE: Duration = Duration::from_millis(10);

/// The maximum size in bytes of a request body that is buffered, so that the request can be
/// retried.
const BUFFERED_MAX: u64 = 16 * 1024;

type BoxError = Box<dyn Error + Send + Sync>;

/// The body of a request on its way to a backend.
#[derive(Debug)]
pub(crate) enum RequestBody {
    /// A short body that has been read completely.
    Buffered(Bytes),
    Stream(ClientBody),
}

/// A request body that is streamed from the client, with a timeout for stalls.
#[derive(Debug)]
pub(crate) struct ClientBody {
    body: Incoming,
    /// The protocol in which the client sends the body.
    version: Version,
    /// How long the client may currently pause. `None` means that there is no limit.
    allowed_pause: Option<Duration>,
    /// The timer that runs while the client is pausing.
    pause: Option<Pin<Box<Sleep>>>,
    /// The client's error, if the body failed. The connection to the task only learns that the body
    /// was cut off.
    fault: Arc<OnceLock<Rejection>>,
}

impl ClientBody {
    fn poll_frame(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Rejection>>> {
        let fault = match (Pin::new(&mut self.body).poll_frame(context), &mut self.allowed_pause) {
            // hyper reports a stream that was reset with `NO_ERROR` as complete. The task must not
            // mistake a partial upload for a complete one.
            (Poll::Ready(None), _)
                if self.version == Version::HTTP_2 && !self.body.is_end_stream() =>
            {
                Rejection::BodyBroken
            }
            (Poll::Ready(None), _) => return Poll::Ready(None),
            (Poll::Ready(Some(Ok(frame))), allowed_pause) => {
                if let Some(allowed_pause) = allowed_pause {
                    let left =
                        |timer: Pin<Box<Sleep>>| timer.deadline().duration_since(Instant::now());
                    let bytes = frame.data_ref().map_or(0, Bytes::len);
                    let earned = PAUSE_EARNED_PER_BYTE * u32::try_from(bytes).unwrap_or(u32::MAX);
                    *allowed_pause =
                        STALL_TIMEOUT.min(self.pause.take().map_or(*allowed_pause, left) + earned);
                }
                return Poll::Ready(Some(Ok(frame)));
            }
            (Poll::Ready(Some(Err(_))), _) => Rejection::BodyBroken,
            (Poll::Pending, None) => return Poll::Pending,
            (Poll::Pending, Some(allowed_pause)) => {
                let pause = self.pause.get_or_insert_with(|| Box::pin(sleep(*allowed_pause)));
                ready!(pause.as_mut().poll(context));
                Rejection::BodyStalled
            }
        };
        Poll::Ready(Some(Err(*self.fault.get_or_init(|| fault))))
    }
}

impl RequestBody {
    /// Buffers a short body, so that the request can be retried and no task sees a body of the
    /// wrong length. Longer bodies are streamed.
    ///
    /// A streamed gRPC body has no stall timeout, because a gRPC client may send one message and
    /// then listen for hours.
    pub(super) async fn new(
        body: Incoming,
        version: Version,
        is_grpc: bool,
    ) -> Result<Self, Rejection> {
        if body.is_end_stream() {
            return Ok(Self::Buffered(Bytes::new()));
        }

        let is_short = body.size_hint().upper().is_some_and(|size| size <= BUFFERED_MAX);
        let allowed_pause = if is_short || !is_grpc { Some(STALL_TIMEOUT) } else { None };
        let mut body =
            ClientBody { body, version, allowed_pause, pause: None, fault: Arc::default() };
        if !is_short {
            return Ok(Self::Stream(body));
        }

        let mut buffer = Vec::new();
        while let Some(frame) = poll_fn(|context| body.poll_frame(context)).await {
            if let Ok(data) = frame?.into_data() {
                buffer.extend_from_slice(&data);
            }
        }
        Ok(Self::Buffered(buffer.into()))
    }

    pub(super) fn fault(&self) -> Option<Arc<OnceLock<Rejection>>> {
        match self {
            Self::Buffered(_) => None,
            Self::Stream(body) => Some(Arc::clone(&body.fault)),
        }
    }

    /// Returns a copy of a buffered body, or `None` for a streamed body.
    pub(crate) fn copy(&self) -> Option<Self> {
        match self {
            Self::Buffered(bytes) => Some(Self::Buffered(bytes.clone())),
            Self::Stream(..) => None,
        }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match &mut *self {
            Self::Buffered(bytes) if bytes.is_empty() => Poll::Ready(None),
            Self::Buffered(bytes) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
            Self::Stream(body) => {
                body.poll_frame(context).map_err(|rejection| rejection.message().into())
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Buffered(bytes) => bytes.is_empty(),
            Self::Stream(stream) => stream.body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Buffered(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Self::Stream(stream) => stream.body.size_hint(),
        }
    }
}

/// The body of a response on its way to the client.
pub(crate) enum ResponseBody {
    /// A body that the gateway has generated itself.
    Text(Bytes),
    Backend(BackendBody),
}

/// The body of a backend's response. The request counts as in flight until this is dropped.
pub(crate) struct BackendBody {
    body: Incoming,
    is_complete: bool,
    /// The HTTP/1.1 connection that the body arrives on. It returns to the pool once the body is
    /// complete.
    sender: Option<Http1Sender>,
    backend_guard: BackendGuard,
    /// A future that resolves when the backend's traffic is aborted. It is created when the body
    /// first has to wait, which most bodies never do.
    abort: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl BackendBody {
    pub(crate) fn new(
        body: Incoming,
        sender: Option<Http1Sender>,
        backend_guard: BackendGuard,
    ) -> Self {
        Self { body, is_complete: false, sender, backend_guard, abort: None }
    }

    fn poll_frame(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) {
            self.is_complete |= frame.is_none();
            return Poll::Ready(frame.map(|frame| frame.map_err(Into::into)));
        }
        let abort = self.abort.get_or_insert_with(|| Box::pin(self.backend_guard.wait_for_abort()));
        ready!(abort.as_mut().poll(context));
        self.abort = None;
        Poll::Ready(Some(Err("the task's machine has become unreachable".into())))
    }
}

impl Drop for BackendBody {
    fn drop(&mut self) {
        if (self.is_complete || self.body.is_end_stream())
            && let Some(sender) = self.sender.take()
        {
            self.backend_guard.target().return_to_pool(sender, Instant::now());
        }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let frame = match &mut *self {
            Self::Text(bytes) if bytes.is_empty() => Poll::Ready(None),
            Self::Text(bytes) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
            Self::Backend(backend) => backend.poll_frame(context),
        };
        set_waiting_for_client(frame.is_ready());
        frame
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Text(bytes) => bytes.is_empty(),
            Self::Backend(backend) => backend.body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Text(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Self::Backend(backend) => backend.body.size_hint(),
        }
    }
}
