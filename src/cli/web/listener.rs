//! The port on loopback and its connections. Every user of this computer can open them, so they are limited,
//! and those that have not shown the token make room for new ones.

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
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};

use crate::cli::web::guard::HEADERS;
use crate::cli::web::{Server, routes};

pub const DEFAULT_PORT: u16 = 4864;

/// Far below the usual limit of 1,024 open files.
const CONNECTIONS_MAX: usize = 256;

/// Limit of a request's head, and of what waits for a slow tab.
const BUFFER_SIZE_MAX: usize = 64 * 1024;

/// A connection without a request is closed after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Opens `port`; without one the default port, or any free one if that is taken.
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
            .with_hint("choose another port; --port 0 takes any free one")
    })
}

/// Dropping the future closes all connections.
pub async fn serve(listener: TcpListener, server: Arc<Server>) -> Infallible {
    let mut tasks = JoinSet::new();
    // Oldest first, each with whether it has shown the token.
    let mut open: VecDeque<(AbortHandle, Arc<AtomicBool>)> = VecDeque::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        while tasks.try_join_next().is_some() {}
        open.retain(|(task, _)| !task.is_finished());
        if open.len() >= CONNECTIONS_MAX {
            let stranger = open.iter().position(|(_, is_known)| !is_known.load(Ordering::Relaxed));
            let Some((task, _)) = stranger.and_then(|index| open.remove(index)) else { continue };
            task.abort();
        }
        let is_known = Arc::new(AtomicBool::new(false));
        let task = tasks.spawn(converse(stream, Arc::clone(&server), Arc::clone(&is_known)));
        open.push_back((task, is_known));
    }
}

async fn converse(stream: TcpStream, server: Arc<Server>, is_known: Arc<AtomicBool>) {
    // Lines are short, and each is wanted at once.
    let _ = stream.set_nodelay(true);
    let service = service_fn(move |request: Request<Incoming>| {
        let (server, (head, body)) = (Arc::clone(&server), request.into_parts());
        let route = server.guard.check(&head);
        if route.as_ref().is_ok_and(|route| route.needs_token()) {
            is_known.store(true, Ordering::Relaxed);
        }
        async move {
            let answer = match route {
                Ok(route) => routes::answer(server, route, head.uri, Body::new(body)).await,
                Err(refusal) => Err(refusal),
            };
            let mut response = answer.into_response();
            for (name, value) in HEADERS {
                response.headers_mut().insert(name, HeaderValue::from_static(value));
            }
            Ok::<_, Infallible>(response)
        }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT).max_buf_size(BUFFER_SIZE_MAX);
    // A tab may close at any time, so an error has no meaning.
    let _ = http.serve_connection(TokioIo::new(stream), service).await;
}
