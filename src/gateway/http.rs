//! Serves HTTP/1.1 and HTTP/2 on one port. For a host that is published as `https`, the gateway answers
//! plain HTTP itself: the challenges of ACME (RFC 8555, 8.3), and a redirect for everything else.

mod admission;
mod forward;
mod framing;
mod headers;
mod http2;
pub(crate) mod path;
mod refused;

use std::convert::Infallible;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hyper::body::{Bytes, Incoming};
use hyper::header::{CONTENT_TYPE, HeaderValue, LOCATION};
use hyper::http::request::Parts;
use hyper::http::uri::{PathAndQuery, Scheme};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use raptor_model::gateway::{ACME_CHALLENGE_PATH, HTTPS_PORT};
use raptor_sys::os::set_tcp_user_timeout;
use rustix::net::{RecvFlags, recv};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::server::TlsStream;

use crate::client_address::Client;
use crate::connections::ConnectionGuard;
use crate::http::forward::AnswerBody;
use crate::route::{Clients, Routes};
use crate::stream::Stream;
use crate::target::Lease;
use crate::tls;

pub(crate) use forward::BackendConnections;
pub(crate) use headers::Visitor;

/// How long a client may take for the header of a request, and stay idle before it.
const HEADER_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a client may take no more of an answer, in milliseconds.
const SEND_TIMEOUT_MS: u32 = 120_000;
const SEND_TIMEOUT: Duration = Duration::from_millis(SEND_TIMEOUT_MS as u64);

/// Longest header of a request, in bytes.
const HEADER_SIZE_MAX: u16 = u16::MAX;

/// Most headers of a request or an answer over HTTP/1.1. Room for all is set up for each message.
const HEADERS_MAX: usize = 256;

/// What the first bytes of an HTTP/2 connection are. No method of HTTP/1.1 begins so.
const HTTP2_PREFACE: &[u8] = b"PRI ";

/// How often to poll for more of the first bytes. Nearly all clients send them at once.
const START_POLLS: usize = 100;

/// How many bytes identify the protocol.
const START_LENGTH: usize = 16;

#[derive(Debug)]
pub(crate) struct HttpConnection {
    pub(crate) routes: Arc<Routes>,
    pub(crate) visitor: Visitor,
    /// The other end of the connection: the visitor, or a proxy that has named the visitor.
    pub(crate) peer: Client,
    pub(crate) guard: ConnectionGuard,
    /// The task because of which another member's gateway was told that one is ready. It takes the first
    /// request even if it drains by then: the other gateway may have no copy to send elsewhere.
    pub(crate) reserved: Mutex<Option<Lease>>,
}

pub(crate) async fn serve(stream: Stream, connection: HttpConnection) {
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
        let _ = http2::serve(stream, connection).await;
    } else {
        let may_half_close = has_one_request(&stream);
        let _ = serve_http1(stream, connection, may_half_close).await;
    }
}

/// The same over TLS, in whose handshake the client has chosen its protocol.
pub(crate) async fn serve_tls(stream: TlsStream<TcpStream>, connection: HttpConnection) {
    let _ = set_tcp_user_timeout(stream.get_ref().0, SEND_TIMEOUT_MS);
    let connection = Arc::new(connection);
    if tls::is_http2(&stream) {
        let _ = http2::serve(stream, connection).await;
    } else {
        let _ = serve_http1(stream, connection, false).await;
    }
}

/// Peeks at the first bytes of a connection until `is_it` knows.
async fn begins(stream: &Stream, is_it: fn(&[u8]) -> Option<bool>) -> io::Result<bool> {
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

/// None: `start` is too short to tell.
fn known_prefix(start: &[u8], prefix: &[u8]) -> Option<bool> {
    let length = start.len().min(prefix.len());
    (length == prefix.len() || start[..length] != prefix[..length])
        .then(|| start.starts_with(prefix))
}

/// Whether the client says that its first request is its last. Such a one may end its half of the connection
/// and wait for the answer, as `nc` does. Of any other that means that it has gone.
fn has_one_request(stream: &Stream) -> bool {
    let mut start = [0; 512];
    let length = recv(stream, &mut start, RecvFlags::PEEK).map_or(0, |(length, _)| length);
    let lines = start[..length].split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii_end);
    let mut head = lines.take_while(|line| !line.is_empty());
    head.any(|line| line.ends_with(b" HTTP/1.0") || line.eq_ignore_ascii_case(b"connection: close"))
}

async fn serve_http1(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    connection: Arc<HttpConnection>,
    may_half_close: bool,
) -> hyper::Result<()> {
    let service = service_fn(move |request: Request<Incoming>| {
        let connection = Arc::clone(&connection);
        async move { Ok::<_, Infallible>(forward::answer(&connection, request).await) }
    });
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .half_close(may_half_close)
        .title_case_headers(true)
        .max_headers(HEADERS_MAX)
        .header_read_timeout(HEADER_TIMEOUT)
        .max_header_size(usize::from(HEADER_SIZE_MAX))
        .max_buf_size(usize::from(HEADER_SIZE_MAX));
    builder.serve_connection(TokioIo::new(stream), service).with_upgrades().await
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
    if connection.routes.find(&host, &path::without_dots(path)).is_some() {
        return None;
    }
    let port = if tls.port == HTTPS_PORT { String::new() } else { format!(":{}", tls.port) };
    redirect(&format!("https://{host}{port}"), parts)
}

/// Sends the client to the same target at `origin`.
fn redirect(origin: &str, parts: &Parts) -> Option<Response<AnswerBody>> {
    let target = parts.uri.path_and_query().map(PathAndQuery::as_str);
    let target = target.filter(|target| target.starts_with('/')).unwrap_or("/");
    let place = HeaderValue::try_from(format!("{origin}{target}")).ok()?;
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
