//! Serves HTTP/1.1 and HTTP/2 on the same port.
//!
//! For a hostname that is published with HTTPS, the gateway responds to plain HTTP itself: it
//! answers ACME challenges (RFC 8555, 8.3), and redirects everything else.

mod admission;
mod forward;
mod framing;
mod headers;
mod http2;
mod logins;
pub(crate) mod path;
mod refused;

use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hyper::body::{Bytes, Incoming};
use hyper::header::{CONTENT_TYPE, HeaderValue, LOCATION};
use hyper::http::request::Parts;
use hyper::http::uri::{PathAndQuery, Scheme};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use raptor_model::gateway::{ACME_CHALLENGE_PATH, HTTPS_PORT, PROBE_HEADER, PROBE_PATH_HEADER};
use raptor_sys::os::set_tcp_user_timeout;
use rustix::net::{RecvFlags, recv};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::server::TlsStream;

use crate::client_address::{CallerRole, Client};
use crate::connections::ConnectionGuard;
use crate::http::forward::bodies::ResponseBody;
use crate::http::headers::Visitor;
use crate::route::{ClientKind, Routes};
use crate::stream::Stream;
use crate::target::BackendGuard;
use crate::tls;

pub(crate) use forward::pool::BackendConnections;
pub(crate) use logins::{AcceptedLogin, FailedLogins};

/// How long a client may take to send the headers of a request, including the idle time before
/// them.
const HEADER_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a client may stop reading a response before it is disconnected, in milliseconds.
const SEND_TIMEOUT_MS: u32 = 120_000;
const SEND_TIMEOUT: Duration = Duration::from_millis(SEND_TIMEOUT_MS as u64);

/// The maximum total size of a request's headers, in bytes.
const HEADER_SIZE_MAX: u16 = u16::MAX;

/// The maximum number of headers in an HTTP/1.1 request or response. hyper reserves space for this
/// many for each message.
const HEADERS_MAX: usize = 256;

/// The first bytes of an HTTP/2 connection. No HTTP/1.1 method begins with them.
const HTTP2_PREFACE: &[u8] = b"PRI ";

/// The maximum number of polls for the bytes that identify the protocol. Nearly all clients send
/// those bytes at once.
const START_POLLS: usize = 100;

/// The number of bytes that are peeked to identify the protocol.
const START_LENGTH: usize = 16;

/// The state that all requests on one client connection share.
#[derive(Debug)]
pub(crate) struct HttpConnection {
    pub(crate) routes: Arc<Routes>,
    /// The address of the visitor.
    pub(crate) address: IpAddr,
    pub(crate) scheme: Scheme,
    /// The kind of member, if the visitor is another member's gateway.
    pub(crate) caller: Option<CallerRole>,
    /// The other end of the connection: the visitor, or a proxy that has reported the visitor's
    /// address.
    pub(crate) peer: Client,
    pub(crate) guard: ConnectionGuard,
    /// The task that was reserved when this member told another member's gateway that it is ready.
    /// That task takes the first request even if it is draining by then, because the other gateway
    /// may be unable to retry the request elsewhere.
    pub(crate) reserved: Mutex<Option<BackendGuard>>,
    pub(crate) login: AcceptedLogin,
}

impl HttpConnection {
    /// Returns the sender of the next request. Trust is decided for each request, so that a proxy
    /// which is removed from the list loses it on its open connections too.
    fn visitor(&self) -> Visitor {
        Visitor {
            address: self.address,
            scheme: self.scheme.clone(),
            is_trusted: self.caller.is_some() || self.routes.is_trusted_proxy(self.address),
            caller: self.caller,
        }
    }
}

/// Serves a plain-text connection, and detects the HTTP version from its first bytes.
pub(crate) async fn serve(stream: Stream, connection: HttpConnection) {
    // Nothing is allocated for a client that sends nothing.
    let Ok(Ok(is_http2)) = timeout(HEADER_TIMEOUT, sniff(&stream, is_preface)).await else {
        return;
    };

    // Without this timeout, a client that reads nothing would hold its response for ever. Older
    // kernels reject the option.
    let _ = set_tcp_user_timeout(&stream, SEND_TIMEOUT_MS);
    let connection = Arc::new(connection);
    // Errors are ignored, because they mean that the client sent invalid HTTP or disconnected.
    if is_http2 {
        let _ = http2::serve(stream, connection).await;
    } else {
        let may_half_close = has_one_request(&stream);
        let _ = serve_http1(stream, connection, may_half_close).await;
    }
}

/// Serves a TLS connection, whose handshake has already selected the HTTP version.
pub(crate) async fn serve_tls(stream: TlsStream<TcpStream>, connection: HttpConnection) {
    let _ = set_tcp_user_timeout(stream.get_ref().0, SEND_TIMEOUT_MS);
    let connection = Arc::new(connection);
    if tls::is_http2(&stream) {
        let _ = http2::serve(stream, connection).await;
    } else {
        let _ = serve_http1(stream, connection, false).await;
    }
}

/// Peeks at the first bytes of a connection until `classify` can classify them. Returns `false` if
/// too few bytes arrive.
async fn sniff(stream: &Stream, classify: fn(&[u8]) -> Option<bool>) -> io::Result<bool> {
    let mut start = [0; START_LENGTH];
    for _ in 0..START_POLLS {
        let length = stream.peek(&mut start).await?;
        if length == 0 {
            return Ok(false);
        }
        if let Some(known) = classify(&start[..length]) {
            return Ok(known);
        }
        // `peek` returns at once while any bytes are buffered, so poll for more.
        sleep(Duration::from_millis(10)).await;
    }
    Ok(false)
}

fn is_preface(start: &[u8]) -> Option<bool> {
    known_prefix(start, HTTP2_PREFACE)
}

/// Returns whether `start` begins with `prefix`, or `None` if `start` is too short to tell.
fn known_prefix(start: &[u8], prefix: &[u8]) -> Option<bool> {
    let length = start.len().min(prefix.len());
    if start[..length] != prefix[..length] {
        Some(false)
    } else if length == prefix.len() {
        Some(true)
    } else {
        None
    }
}

/// Returns whether the client announces that its first request is also its last.
///
/// Such a client may half-close the connection and then wait for the response, as `nc` does. For
/// any other client, a half-close means that it has disconnected.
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
        async move { Ok::<_, Infallible>(forward::handle_request(&connection, request).await) }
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

/// Returns the response to a probe or an ACME challenge, or a redirect to HTTPS. Returns `None` if
/// the request must be routed to a service.
fn own_response(connection: &HttpConnection, parts: &Parts) -> Option<Response<ResponseBody>> {
    if connection.routes.client_kind() == ClientKind::Gateways {
        return None;
    }
    if parts.method == Method::OPTIONS && parts.headers.contains_key(PROBE_HEADER) {
        return probe_response(&connection.scheme, parts);
    }
    let certificates = connection.guard.certificates();
    if connection.scheme != Scheme::HTTP || certificates.is_empty() {
        return None;
    }

    let host = headers::host_name(&headers::host(parts).ok()?);
    let tls = certificates.host(&host)?;
    let path = parts.uri.path();
    if let (Some(token), Some(thumbprint)) = (challenge_token(path), &tls.acme_thumbprint) {
        let mut response = Response::new(text(format!("{token}.{thumbprint}")));
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
        return Some(response);
    }

    if connection.routes.find(&host, &path::without_dots(path)).is_some() {
        return None;
    }
    let port = if tls.port == HTTPS_PORT { String::new() } else { format!(":{}", tls.port) };
    redirect(&format!("https://{host}{port}"), parts)
}

/// Returns the response to a request with the [`PROBE_HEADER`]. Every host name gets one, so that
/// the response does not reveal private routes.
fn probe_response(scheme: &Scheme, parts: &Parts) -> Option<Response<ResponseBody>> {
    let host = headers::host_name(&headers::host(parts).ok()?);
    let origin = HeaderValue::try_from(format!("{scheme}://{host}")).ok()?;
    let path = HeaderValue::try_from(parts.uri.path()).ok()?;

    let mut response = Response::new(text(String::new()));
    *response.status_mut() = StatusCode::NO_CONTENT;
    response.headers_mut().insert(PROBE_HEADER, origin);
    response.headers_mut().insert(PROBE_PATH_HEADER, path);
    Some(response)
}

/// Returns a permanent redirect to the same path and query at `origin`.
fn redirect(origin: &str, parts: &Parts) -> Option<Response<ResponseBody>> {
    let target = parts.uri.path_and_query().map(PathAndQuery::as_str);
    let target = target.filter(|target| target.starts_with('/')).unwrap_or("/");
    let location = HeaderValue::try_from(format!("{origin}{target}")).ok()?;
    let mut response = Response::new(text(String::new()));
    // Unlike 301, this keeps the method and the body.
    *response.status_mut() = StatusCode::PERMANENT_REDIRECT;
    response.headers_mut().insert(LOCATION, location);
    Some(response)
}

fn text(text: String) -> ResponseBody {
    ResponseBody::Text(Bytes::from(text))
}

/// Extracts the token from the path of an ACME challenge. The token is echoed to the client, so
/// only base64url characters are accepted.
fn challenge_token(path: &str) -> Option<&str> {
    let token = path.strip_prefix(ACME_CHALLENGE_PATH)?;
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    if !token.is_empty() && token.bytes().all(is_valid) { Some(token) } else { None }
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
