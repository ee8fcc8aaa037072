//! Accepts the web UI's connections on a loopback port.
//!
//! Every user of this host can connect, so the number of connections is limited. At the limit, a
//! connection that has not presented the token is closed in favour of the new one.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderValue, Request};
use axum::response::IntoResponse as _;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use raptor_client::error::CommandError;
use raptor_model::timeouts::ACCEPT_PAUSE;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};

use crate::cli::web::guard::SECURITY_HEADERS;
use crate::cli::web::{Server, routes};

pub const DEFAULT_PORT: u16 = 4864;

/// The maximum number of open connections, which is far below the usual limit of 1,024 open files.
const CONNECTIONS_MAX: usize = 256;

/// The maximum size of a request's headers, and of the output that is buffered for a slow tab, in
/// bytes.
const BUFFER_SIZE_MAX: usize = 64 * 1024;

/// A connection without a request is closed after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Binds to `port` on loopback, and returns the listener and its actual port.
///
/// If `port` is `None`, uses [`DEFAULT_PORT`], or any free port if that is taken.
pub async fn bind(port: Option<u16>) -> Result<(TcpListener, u16), CommandError> {
    let open = async |port: u16| -> io::Result<_> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
        let port = listener.local_addr()?.port();
        Ok((listener, port))
    };
    let wanted = port.unwrap_or(DEFAULT_PORT);
    let opened = match open(wanted).await {
        Err(_) if port.is_none() => open(0).await,
        opened => opened,
    };
    opened.map_err(|error| {
        CommandError::user(format!("cannot listen on 127.0.0.1:{wanted}: {error}"))
            .with_hint("choose another port, or use --port 0 for any free port")
    })
}

/// A connection that is being served.
struct OpenConnection {
    task: AbortHandle,
    /// Whether the client has presented the token on this connection.
    is_authenticated: Arc<AtomicBool>,
}

/// Accepts and serves connections forever. Dropping the future closes all connections.
pub async fn serve(listener: TcpListener, server: Arc<Server>) -> Infallible {
    let mut tasks = JoinSet::new();
    // The oldest connection is at the front.
    let mut open: VecDeque<OpenConnection> = VecDeque::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };

        while tasks.try_join_next().is_some() {}
        open.retain(|connection| !connection.task.is_finished());
        if open.len() >= CONNECTIONS_MAX {
            let oldest_anonymous = open
                .iter()
                .position(|connection| !connection.is_authenticated.load(Ordering::Relaxed));
            let Some(evicted) = oldest_anonymous.and_then(|index| open.remove(index)) else {
                continue;
            };
            evicted.task.abort();
        }

        let is_authenticated = Arc::new(AtomicBool::new(false));
        let task = tasks.spawn(serve_connection(
            stream,
            Arc::clone(&server),
            Arc::clone(&is_authenticated),
        ));
        open.push_back(OpenConnection { task, is_authenticated });
    }
}

/// Serves the HTTP requests on one connection, and sets `is_authenticated` once a request has a
/// valid token.
async fn serve_connection(
    stream: TcpStream,
    server: Arc<Server>,
    is_authenticated: Arc<AtomicBool>,
) {
    // The streamed lines are short, and each should arrive immediately.
    let _ = stream.set_nodelay(true);
    let service = service_fn(move |request: Request<Incoming>| {
        let server = Arc::clone(&server);
        let (head, body) = request.into_parts();
        let route = server.guard.check(&head);
        if route.as_ref().is_ok_and(|route| route.needs_token()) {
            is_authenticated.store(true, Ordering::Relaxed);
        }
        async move {
            let result = match route {
                Ok(route) => routes::respond(server, route, head.uri, Body::new(body)).await,
                Err(rejection) => Err(rejection),
            };
            let mut response = result.into_response();
            for (name, value) in SECURITY_HEADERS {
                response.headers_mut().insert(name, HeaderValue::from_static(value));
            }
            Ok::<_, Infallible>(response)
        }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT).max_buf_size(BUFFER_SIZE_MAX);
    // A tab may close at any time, so errors are ignored.
    let _ = http.serve_connection(TokioIo::new(stream), service).await;
}
