//! Serves HTTP/2, with a timeout for every state in which a client can stall. Responses to pings
//! and TCP keep-alives show only that the client exists, not that it makes progress.

use std::cell::Cell;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hyper::Request;
use hyper::body::Incoming;
use hyper::rt::Executor;
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use raptor_sys::sync::lock;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, sleep, sleep_until};

use crate::http::{HEADER_SIZE_MAX, HEADER_TIMEOUT, HttpConnection, SEND_TIMEOUT, forward};

/// The maximum number of concurrent requests on a visitor's connection.
const STREAMS_MAX: u32 = 128;
/// The maximum number of concurrent requests on a connection that another gateway shares among
/// visitors.
const SHARED_STREAMS_MAX: u32 = 8192;

/// The flow-control window of one request: how many bytes of its body the gateway buffers.
pub(super) const STREAM_WINDOW: u32 = 256 * 1024;
/// The flow-control window of a visitor's whole connection, in bytes.
const CONNECTION_WINDOW: u32 = 1024 * 1024;

/// The flow-control window of a connection that visitors share. It is the largest possible value,
/// so that visitors who read nothing cannot use up the window of the others.
pub(super) const SHARED_CONNECTION_WINDOW: u32 = u32::MAX / 2;

/// How often the gateway pings an idle client.
const PING_INTERVAL: Duration = Duration::from_secs(30);

/// How long a client may take to send its preface and its first request.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client without any request may take to disconnect after a `GOAWAY` frame.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(1);

tokio::task_local! {
    /// The time since which a frame of this stream's response has been waiting for the client's
    /// flow-control window.
    static OFFERED_AT: Cell<Option<Instant>>;
}

/// Records whether the current stream's response is waiting for the client, or for the backend.
/// Does nothing for HTTP/1.1.
pub(super) fn set_waiting_for_client(is_for_client: bool) {
    let _ = OFFERED_AT.try_with(|offered_at| {
        offered_at.set(if is_for_client { Some(Instant::now()) } else { None });
    });
}

/// Waits until the client has not accepted a frame of the current stream for [`SEND_TIMEOUT`].
async fn until_stalled() {
    loop {
        let offered_at = OFFERED_AT.with(Cell::get);
        sleep_until(offered_at.unwrap_or_else(Instant::now) + SEND_TIMEOUT).await;
        if offered_at.is_some() && offered_at == OFFERED_AT.with(Cell::get) {
            return;
        }
    }
}

/// An executor that spawns the streams of one connection, and tracks their activity to detect an
/// idle connection.
#[derive(Clone, Default)]
struct StreamExecutor(Arc<Mutex<StreamActivity>>);

#[derive(Clone, Copy, Default)]
struct StreamActivity {
    open: usize,
    /// When the most recent stream finished. `None` if none has finished yet.
    last_finished_at: Option<Instant>,
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        let state = Arc::clone(&self.0);
        lock(&state).open += 1;
        tokio::spawn(OFFERED_AT.scope(Cell::new(None), async move {
            tokio::select! {
                biased;
                () = stream => {}
                () = until_stalled() => {}
            }
            let mut state = lock(&state);
            state.open -= 1;
            state.last_finished_at = Some(Instant::now());
        }));
    }
}

impl StreamExecutor {
    /// Waits until no stream has been open for `limit`, or for `unused` if there never was a
    /// stream.
    async fn until_idle(&self, unused: Duration, limit: Duration) {
        let mut pause = unused;
        while !pause.is_zero() {
            sleep(pause).await;
            pause = match *lock(&self.0) {
                StreamActivity { open: 0, last_finished_at: None } => Duration::ZERO,
                StreamActivity { open: 0, last_finished_at: Some(finished_at) } => {
                    limit.saturating_sub(finished_at.elapsed())
                }
                _ => limit,
            };
        }
    }
}

pub(super) async fn serve(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    connection: Arc<HttpConnection>,
) -> hyper::Result<()> {
    let guard = connection.guard.clone();
    let is_shared = connection.caller.is_some();
    let service = service_fn(move |request: Request<Incoming>| {
        let connection = Arc::clone(&connection);
        async move { Ok::<_, Infallible>(forward::handle_request(&connection, request).await) }
    });

    let streams = StreamExecutor::default();
    let mut builder = Builder::new(streams.clone());
    builder
        .timer(TokioTimer::new())
        .keep_alive_interval(PING_INTERVAL)
        .max_concurrent_streams(if is_shared { SHARED_STREAMS_MAX } else { STREAMS_MAX })
        .max_header_list_size(u32::from(HEADER_SIZE_MAX))
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(if is_shared {
            SHARED_CONNECTION_WINDOW
        } else {
            CONNECTION_WINDOW
        });

    let mut serving = std::pin::pin!(builder.serve_connection(TokioIo::new(stream), service));
    tokio::select! {
        result = serving.as_mut() => return result,
        () = guard.wait_for_handover() => {}
        () = streams.until_idle(FIRST_REQUEST_TIMEOUT, HEADER_TIMEOUT) => {}
    }

    serving.as_mut().graceful_shutdown();
    tokio::select! {
        result = serving => result,
        // The end of the last response may still be on its way.
        () = streams.until_idle(GOAWAY_TIMEOUT, SEND_TIMEOUT) => Ok(()),
    }
}
