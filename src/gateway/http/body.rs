//! Bodies on their way through the gateway. They are passed on piece by piece.

use std::error::Error;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use hyper::body::{Body, Bytes, Frame, Incoming, SizeHint};
use tokio::time::{Instant, Sleep, sleep, timeout};

use crate::http::connections::Http1Sender;
use crate::target::Lease;

/// How long a client may pause in the middle of a body.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Longest body that is kept so that it can be sent a second time, in bytes.
const BUFFERED_MAX: u64 = 16 * 1024;

type BoxError = Box<dyn Error + Send + Sync>;

/// The body of a request.
#[derive(Debug)]
pub(super) enum RequestBody {
    /// All of it.
    Buffered(Bytes),
    /// As it comes from the client.
    Stream(Incoming, Option<Pin<Box<Sleep>>>),
}

impl RequestBody {
    /// Reads a short body whole if `is_repeatable`.
    pub(super) async fn new(mut body: Incoming, is_repeatable: bool) -> Result<Self, BoxError> {
        if body.is_end_stream() {
            return Ok(Self::Buffered(Bytes::new()));
        }
        if !is_repeatable || body.size_hint().upper().is_none_or(|size| size > BUFFERED_MAX) {
            return Ok(Self::Stream(body, None));
        }
        let mut buffer = Vec::new();
        while let Some(frame) = timeout(
            STALL_TIMEOUT,
            std::future::poll_fn(|context| Pin::new(&mut body).poll_frame(context)),
        )
        .await?
        {
            if let Ok(data) = frame?.into_data() {
                buffer.extend_from_slice(&data);
            }
        }
        Ok(Self::Buffered(buffer.into()))
    }

    /// Whether all of it is here.
    pub(super) fn is_buffered(&self) -> bool {
        matches!(self, Self::Buffered(_))
    }

    /// The same body again, if all of it is here.
    pub(super) fn copy(&self) -> Option<Self> {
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
        let (body, stall) = match &mut *self {
            Self::Buffered(bytes) if bytes.is_empty() => return Poll::Ready(None),
            Self::Buffered(bytes) => {
                return Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes)))));
            }
            Self::Stream(body, stall) => (body, stall),
        };
        if let Poll::Ready(frame) = Pin::new(body).poll_frame(context) {
            *stall = None;
            return Poll::Ready(frame.map(|frame| frame.map_err(Into::into)));
        }
        let stall = stall.get_or_insert_with(|| Box::pin(sleep(STALL_TIMEOUT)));
        ready!(stall.as_mut().poll(context));
        Poll::Ready(Some(Err("the client stopped in the middle of the request".into())))
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Buffered(bytes) => bytes.is_empty(),
            Self::Stream(body, _) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Buffered(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Self::Stream(body, _) => body.size_hint(),
        }
    }
}

/// The body of an answer.
pub(crate) enum AnswerBody {
    /// The gateway's own.
    Text(Bytes),
    /// A backend's.
    Backend(BackendBody),
}

/// The body of a backend's answer. The request is open until this is dropped.
pub(crate) struct BackendBody {
    body: Incoming,
    is_complete: bool,
    /// The HTTP/1.1 connection that it comes from, which can be used again afterwards.
    sender: Option<Http1Sender>,
    lease: Lease,
    /// Ends when the member dies from which it comes. Nobody else would tell for half a minute.
    member_died: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl BackendBody {
    pub(super) fn new(body: Incoming, sender: Option<Http1Sender>, lease: Lease) -> Self {
        let is_far = lease.target().is_member() && !body.is_end_stream();
        let member_died = is_far.then(|| Box::pin(lease.member_died()) as _);
        Self { body, is_complete: false, sender, lease, member_died }
    }

    fn poll_frame(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) {
            self.is_complete |= frame.is_none();
            return Poll::Ready(frame.map(|frame| frame.map_err(Into::into)));
        }
        let Some(member_died) = &mut self.member_died else { return Poll::Pending };
        ready!(member_died.as_mut().poll(context));
        self.member_died = None;
        Poll::Ready(Some(Err("the machine of the task does not answer any more".into())))
    }
}

impl Drop for BackendBody {
    fn drop(&mut self) {
        if (self.is_complete || self.body.is_end_stream())
            && let Some(sender) = self.sender.take()
        {
            self.lease.target().give_back(sender, Instant::now());
        }
    }
}

impl Body for AnswerBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match &mut *self {
            Self::Text(bytes) if bytes.is_empty() => Poll::Ready(None),
            Self::Text(bytes) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
            Self::Backend(backend) => backend.poll_frame(context),
        }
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
