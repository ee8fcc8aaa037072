//! Serves HTTP/1.1 and HTTP/2 on one port. For a host that is published as `https`, the gateway answers
//! plain HTTP itself: the challenges of ACME (RFC 8555, 8.3), and a redirect for everything else.

mod forward;
mod headers;

use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hyper::body::{Bytes, Incoming};
use hyper::header::{CONTENT_TYPE, HeaderValue, LOCATION};
use hyper::http::request::Parts;
use hyper::http::uri::Scheme;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use raptor_model::gateway::{ACME_CHALLENGE_PATH, HTTPS_PORT};
use raptor_sys::os::set_tcp_user_timeout;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::server::TlsStream;

use crate::http::forward::AnswerBody;
use crate::listener::ConnectionGuard;
use crate::route::{Clients, Routes};
use crate::target::Lease;
use crate::tls;

pub(crate) use forward::BackendConnections;
pub(crate) use headers::Visitor;

/// How long a client may take for the header of a request, and stay idle before it.
const HEADER_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a client may take no more of an answer, in milliseconds.
const SEND_TIMEOUT_MS: u32 = 120_000;

/// Longest header of a request, in bytes.
const HEADER_SIZE_MAX: u16 = u16::MAX;

/// Limit of open requests of an HTTP/2 connection.
const STREAMS_MAX: u32 = 128;

/// How much of a body waits in the gateway for each HTTP/2 request, and for all of a connection, in bytes.
const STREAM_WINDOW: u32 = 256 * 1024;
const CONNECTION_WINDOW: u32 = 1024 * 1024;

/// How often the gateway asks a silent HTTP/2 client whether it is there.
const PING_INTERVAL: Duration = Duration::from_secs(30);

/// What the first bytes of an HTTP/2 connection are. No method of HTTP/1.1 begins so.
const HTTP2_PREFACE: &[u8] = b"PRI ";

/// What the first bytes of an HTTP/1.1 connection are.
const METHODS: [&[u8]; 7] =
    [b"GET /", b"HEAD /", b"POST /", b"PUT /", b"DELETE /", b"OPTIONS /", b"PATCH /"];

/// How often to poll for more of the first bytes. Nearly all clients send them at once.
const START_POLLS: usize = 100;

/// How many bytes identify the protocol.
const START_LENGTH: usize = 16;

#[derive(Debug)]
pub(crate) struct HttpConnection {
    pub(crate) routes: Arc<Routes>,
    pub(crate) visitor: Visitor,
    /// The address of this machine at which the visitor has arrived.
    pub(crate) dialed: IpAddr,
    pub(crate) guard: ConnectionGuard,
    /// The task because of which another member's gateway was told that one is ready. It takes the first
    /// request even if it drains by then: the other gateway may have no copy to send elsewhere.
    pub(crate) reserved: Mutex<Option<Lease>>,
}

pub(crate) async fn serve(stream: TcpStream, connection: HttpConnection) {
    // Nothing is allocated for a client that sends nothing.
    let Ok(Ok(is_http2)) = timeout(HEADER_TIMEOUT, begins(&stream, is_preface)).await else {
        return;
    };
    // Without it, a client that reads nothing would hold its answer for ever. Older systems refuse the
    // option.
    let _ = set_tcp_user_timeout(&stream, SEND_TIMEOUT_MS);
    let connection = Arc::new(connection);
    // Errors are the client's: it sent no HTTP, or went away.
    if is_http2 {
        let _ = serve_http2(stream, connection).await;
    } else {
        let _ = serve_http1(stream, connection).await;
    }
}

/// The same over TLS, in whose handshake the client has chosen its protocol.
pub(crate) async fn serve_tls(stream: TlsStream<TcpStream>, connection: HttpConnection) {
    let _ = set_tcp_user_timeout(stream.get_ref().0, SEND_TIMEOUT_MS);
    let connection = Arc::new(connection);
    if tls::is_http2(&stream) {
        let _ = serve_http2(stream, connection).await;
    } else {
        let _ = serve_http1(stream, connection).await;
    }
}

/// Whether the client speaks HTTP/1.1. Waits for its first bytes, and leaves them in the socket.
pub(crate) async fn is_http1(stream: &TcpStream) -> io::Result<bool> {
    begins(stream, is_request).await
}

/// Peeks at the first bytes of a connection until `is_it` knows.
async fn begins(stream: &TcpStream, is_it: fn(&[u8]) -> Option<bool>) -> io::Result<bool> {
    let mut start = [0; START_LENGTH];
    for _ in 0..START_POLLS {
        let length = stream.peek(&mut start).await?;
        if length == 0 {
            return Ok(false);
        }
        if let Some(known) = is_it(&start[..length]) {
            return Ok(known);
        }
        // `peek` does not wait for more.
        sleep(Duration::from_millis(10)).await;
    }
    Ok(false)
}

fn is_preface(start: &[u8]) -> Option<bool> {
    known_prefix(start, HTTP2_PREFACE)
}

/// A method and a path: other protocols have commands such as `GET`, too.
fn is_request(start: &[u8]) -> Option<bool> {
    let answers = METHODS.map(|method| known_prefix(start, method));
    let is_one = answers.contains(&Some(true));
    (is_one || !answers.contains(&None)).then_some(is_one)
}

/// None: `start` is too short to tell.
fn known_prefix(start: &[u8], prefix: &[u8]) -> Option<bool> {
    let length = start.len().min(prefix.len());
    (length == prefix.len() || start[..length] != prefix[..length])
        .then(|| start.starts_with(prefix))
}

async fn serve_http1(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    connection: Arc<HttpConnection>,
) -> hyper::Result<()> {
    let service = service_fn(move |request: Request<Incoming>| {
        let connection = Arc::clone(&connection);
        async move { Ok::<_, Infallible>(forward::answer(&connection, request).await) }
    });
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_header_size(usize::from(HEADER_SIZE_MAX))
        .max_buf_size(usize::from(HEADER_SIZE_MAX));
    builder.serve_connection(TokioIo::new(stream), service).with_upgrades().await
}

async fn serve_http2(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    connection: Arc<HttpConnection>,
) -> hyper::Result<()> {
    let guard = connection.guard.clone();
    let service = service_fn(move |request: Request<Incoming>| {
        let connection = Arc::clone(&connection);
        async move { Ok::<_, Infallible>(forward::answer(&connection, request).await) }
    });
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        .keep_alive_interval(PING_INTERVAL)
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(u32::from(HEADER_SIZE_MAX))
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW);
    let mut serving = std::pin::pin!(builder.serve_connection(TokioIo::new(stream), service));
    tokio::select! {
        ended = serving.as_mut() => return ended,
        () = guard.leaving() => serving.as_mut().graceful_shutdown(),
    }
    serving.await
}

/// The gateway's own answer; none if the request is for a service.
fn own_answer(connection: &HttpConnection, parts: &Parts) -> Option<Response<AnswerBody>> {
    let certificates = connection.guard.certificates();
    if connection.visitor.scheme != Scheme::HTTP
        || certificates.is_empty()
        || connection.routes.clients() == Clients::Gateways
    {
        return None;
    }
    let host = headers::host_name(&headers::host(parts).ok()?);
    let tls = certificates.host(&host)?;
    let path = parts.uri.path();
    if let (Some(token), Some(thumbprint)) = (challenge_token(path), &tls.acme_thumbprint) {
        let mut answer = Response::new(text(format!("{token}.{thumbprint}")));
        answer.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
        return Some(answer);
    }
    if connection.routes.find(&host, path).is_some() {
        return None;
    }
    let target = parts.uri.path_and_query().map_or("/", |target| target.as_str());
    let port = if tls.port == HTTPS_PORT { String::new() } else { format!(":{}", tls.port) };
    let place = HeaderValue::try_from(format!("https://{host}{port}{target}")).ok()?;
    let mut answer = Response::new(text(String::new()));
    // Unlike 301, this keeps the method and the body.
    *answer.status_mut() = StatusCode::PERMANENT_REDIRECT;
    answer.headers_mut().insert(LOCATION, place);
    Some(answer)
}

fn text(text: String) -> AnswerBody {
    AnswerBody::Text(Bytes::from(text))
}

/// The token of a challenge. Only characters of base64url are sent back.
fn challenge_token(path: &str) -> Option<&str> {
    let token = path.strip_prefix(ACME_CHALLENGE_PATH)?;
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    (!token.is_empty() && token.bytes().all(is_valid)).then_some(token)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_bytes_tell_the_protocol() {
        for (start, expected) in [
            ("GET / HTTP/1.1", Some(true)),
            ("PO", None),
            ("POST /x", Some(true)),
            ("GET key", Some(false)),
            ("\x16\x03", Some(false)),
            ("PRI * HTTP/2.0", Some(false)),
        ] {
            assert_eq!(is_request(start.as_bytes()), expected, "{start}");
        }
        assert_eq!(
            [is_preface(b"PR"), is_preface(b"PRI * H"), is_preface(b"PUT")],
            [None, Some(true), Some(false)]
        );
    }

    #[test]
    fn only_a_token_of_base64url_is_sent_back() {
        for (path, expected) in [
            ("/.well-known/acme-challenge/aB3-_", Some("aB3-_")),
            ("/.well-known/acme-challenge/", None),
            ("/.well-known/acme-challenge/<script>", None),
            ("/.well-known/acme-challenge/a/b", None),
            ("/x/.well-known/acme-challenge/a", None),
        ] {
            assert_eq!(challenge_token(path), expected, "{path}");
        }
    }
}
