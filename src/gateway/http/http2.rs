//! Serves HTTP/2, with a time limit for each state in which a client can rest. Its answers to pings, and its
//! system's to TCP, show only that it is there.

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

/// Limit of open requests of a visitor's connection, and of one that another gateway shares among visitors.
const STREAMS_MAX: u32 = 128;
const SHARED_STREAMS_MAX: u32 = 8192;

/// How much of a body waits in the gateway for each request, and for all of a connection, in bytes.
pub(super) const STREAM_WINDOW: u32 = 256 * 1024;
const CONNECTION_WINDOW: u32 = 1024 * 1024;

/// The same for a connection that visitors share: the most that there is. Those that read nothing must not
/// use up the window of the others.
pub(super) const SHARED_WINDOW: u32 = u32::MAX / 2;

/// How often the gateway asks a silent client whether it is there.
const PING_INTERVAL: Duration = Duration::from_secs(30);

/// How long a client may take for its preface and first request, and then to go when it is told to.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(1);

tokio::task_local! {
    /// Since when a piece of this stream's answer waits for the client's window.
    static OFFERED_AT: Cell<Option<Instant>>;
}

/// Notes whether an answer waits for the client, or for its task. Does nothing for HTTP/1.1.
pub(super) fn note_waiting(is_for_client: bool) {
    let _ = OFFERED_AT.try_with(|at| at.set(is_for_client.then(Instant::now)));
}

async fn until_stalled() {
    loop {
        let offered_at = OFFERED_AT.with(Cell::get);
        sleep_until(offered_at.unwrap_or_else(Instant::now) + SEND_TIMEOUT).await;
        if offered_at.is_some() && offered_at == OFFERED_AT.with(Cell::get) {
            return;
        }
    }
}

/// Runs the streams of one connection, each with a clone. Holds when the last of them ended.
#[derive(Clone, Default)]
struct Streams(Arc<Mutex<(usize, Option<Instant>)>>);

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for Streams {
    fn execute(&self, stream: F) {
        let state = Arc::clone(&self.0);
        lock(&state).0 += 1;
        tokio::spawn(OFFERED_AT.scope(Cell::new(None), async move {
            tokio::select! {
                biased;
                () = stream => {}
                () = until_stalled() => {}
            }
            let mut state = lock(&state);
            *state = (state.0 - 1, Some(Instant::now()));
        }));
    }
}

impl Streams {
    /// Ends when no stream has been open for `limit`, or after `unused` if there never was one.
    async fn until_idle(&self, unused: Duration, limit: Duration) {
        let mut pause = unused;
        while !pause.is_zero() {
            sleep(pause).await;
            pause = match *lock(&self.0) {
                (0, None) => Duration::ZERO,
                (0, Some(ended_at)) => limit.saturating_sub(ended_at.elapsed()),
                _ => limit,
            };
        }
    }
}

pub(super) async fn serve(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    connection: Arc<HttpConnection>,
) -> hyper::Result<()> {
    let (guard, is_shared) = (connection.guard.clone(), connection.visitor.caller.is_some());
    let service = service_fn(move |request: Request<Incoming>| {
        let connection = Arc::clone(&connection);
        async move { Ok::<_, Infallible>(forward::answer(&connection, request).await) }
    });
    let streams = Streams::default();
    let mut builder = Builder::new(streams.clone());
    builder
        .timer(TokioTimer::new())
        .keep_alive_interval(PING_INTERVAL)
        .max_concurrent_streams(if is_shared { SHARED_STREAMS_MAX } else { STREAMS_MAX })
        .max_header_list_size(u32::from(HEADER_SIZE_MAX))
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(if is_shared { SHARED_WINDOW } else { CONNECTION_WINDOW });
    let mut serving = std::pin::pin!(builder.serve_connection(TokioIo::new(stream), service));
    tokio::select! {
        ended = serving.as_mut() => return ended,
        () = guard.leaving() => {}
        () = streams.until_idle(FIRST_REQUEST_TIMEOUT, HEADER_TIMEOUT) => {}
    }
    serving.as_mut().graceful_shutdown();
    tokio::select! {
        ended = serving => ended,
        // The end of the last answer may still be on its way.
        () = streams.until_idle(GOAWAY_TIMEOUT, SEND_TIMEOUT) => Ok(()),
    }
}
