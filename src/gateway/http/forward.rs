//! Forwards an HTTP request to a backend, and the response back to the client. Bodies are streamed,
//! and connections to backends are pooled.

pub(crate) mod bodies;
pub(crate) mod pool;

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::{Body as _, Bytes, Incoming};
use hyper::client::conn::TrySendError;
use hyper::header::{CONNECTION, CONTENT_TYPE, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use hyper::http::request::Parts;
use hyper::http::uri::Scheme;
use hyper::upgrade::OnUpgrade;
use hyper::{Request, Response, StatusCode, Version};
use hyper_util::rt::TokioIo;
use raptor_sys::sync::lock;
use raptor_sys::task::spawn;
use tokio::io::copy_bidirectional;
use tokio::time::Instant;

use crate::client_address::Client;
use crate::connections::ConnectionGuard;
use crate::hashing::hash_request;
use crate::http::forward::bodies::{BackendBody, RequestBody, ResponseBody};
use crate::http::forward::pool::Sender;
use crate::http::framing::{frame_request, frame_response};
use crate::http::headers;
use crate::http::refused::Rejection;
use crate::http::{HttpConnection, admission, logins, own_response, redirect};
use crate::picker::Picker;
use crate::route::{ActiveRoute, BACKEND_WAIT_TIMEOUT, ClientKind, RouteSettings, Upstream};
use crate::stream::Stream;
use crate::table::RouteKey;
use crate::target::{BackendGuard, Target};
use crate::tcp::{self, RelaySide};

/// The maximum number of concurrent gRPC calls to one replica that each get a new connection.
/// Further calls share a connection, because all services share the limited streams between two
/// members.
const CHECKED_CALLS_MAX: u64 = 32;

/// The maximum number of retries after a backend has received a request. A request that crashes or
/// overloads its backend must not do that to all backends.
const RETRIES_MAX: u32 = 2;

/// The header that distinguishes a gateway's [`Rejection::NotHere`] response from a task's response
/// with the same status.
const NOT_HERE_HEADER: &str = "raptor-not-here";

/// Handles one request: responds to it directly or forwards it, and records it in the access log
/// and the totals.
pub(super) async fn handle_request(
    connection: &HttpConnection,
    request: Request<Incoming>,
) -> Response<ResponseBody> {
    let started = Instant::now();
    connection.guard.touch();
    let version = request.version();
    let (mut parts, body) = request.into_parts();

    let mut response = if let Some(response) = own_response(connection, &parts) {
        response
    } else {
        match find_route(connection, &mut parts) {
            Err(rejection) => error_response(rejection),
            Ok(RouteMatch { route, host, client }) => {
                let settings = route.settings();
                let name = host.to_str().unwrap_or_default();
                let mut entry = settings.log.as_ref().map(|log| log.begin(client, name, &parts));

                let request = Routed { route: &route, settings: &settings, host, client };
                let forwarded = forward(connection, request, parts, body).await;
                let reason = forwarded.as_ref().err().map_or("", |rejection| rejection.message());
                let response = forwarded.unwrap_or_else(error_response);

                if let Some(entry) = &mut entry {
                    entry.status = Some(response.status());
                    entry.reason = reason;
                }
                route.totals.record_request(started.elapsed(), response.status().is_server_error());
                response
            }
        }
    };

    let is_upgraded = response.status() == StatusCode::SWITCHING_PROTOCOLS;
    if version < Version::HTTP_2 && !is_upgraded && connection.guard.is_leaving() {
        // Close after a response, never while idle: the client could be sending a request at that
        // moment.
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

fn error_response(rejection: Rejection) -> Response<ResponseBody> {
    let status = rejection.status();
    let reason = rejection.message();
    let mut response = Response::new(ResponseBody::Text(Bytes::from(format!("{reason}\n"))));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    if matches!(status, StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS) {
        headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
    }
    if status == StatusCode::UNAUTHORIZED {
        let challenge = HeaderValue::from_static("Basic realm=\"restricted\", charset=\"UTF-8\"");
        headers.insert(WWW_AUTHENTICATE, challenge);
    }
    if rejection == Rejection::NotHere {
        headers.insert(NOT_HERE_HEADER, HeaderValue::from_static("1"));
    }
    response
}

/// The result of routing a request.
struct RouteMatch {
    route: Arc<ActiveRoute>,
    host: HeaderValue,
    /// The client's address, after skipping trusted proxies.
    client: IpAddr,
}

/// Validates a request, and finds a route that is open to its client.
fn find_route(connection: &HttpConnection, parts: &mut Parts) -> Result<RouteMatch, Rejection> {
    headers::reject_unsupported_request(parts)?;
    let host = headers::host(parts)?;
    let route =
        admission::normalise_and_find_route(&connection.routes, &headers::host_name(&host), parts)?;
    let Client { source, destination, .. } = connection.peer;
    let client = connection
        .visitor()
        .real_client_address(&parts.headers, |address| connection.routes.is_trusted_proxy(address));
    let route = route.filter(|route| {
        let RouteKey { access, host, .. } = &route.key;
        let checks_visitor = host.is_some() || access.is_moved;
        access.admits(source.ip(), destination.ip())
            && (!checks_visitor || access.admits_forwarded(source.ip(), client))
    });

    match route {
        Some(route) => Ok(RouteMatch { route, host, client }),
        // The internal listener is removed with the last task, but other members' connections stay
        // open.
        None if connection.routes.client_kind() == ClientKind::Gateways => Err(Rejection::NotHere),
        None => Err(Rejection::NoRoute),
    }
}

/// A routed request's route, settings, host and client.
struct Routed<'a> {
    route: &'a ActiveRoute,
    settings: &'a RouteSettings,
    host: HeaderValue,
    client: IpAddr,
}

/// Returns the origin of the hostname `other`, with the request's scheme and the port of its `host`
/// header.
fn origin(scheme: &Scheme, host: &HeaderValue, other: &str) -> String {
    let port = host.to_str().ok().and_then(|host| host.rsplit_once(':')?.1.parse::<u16>().ok());
    format!("{scheme}://{other}{}", port.map_or_default(|port| format!(":{port}")))
}

/// Applies the route's options to a request, sends it to a backend, and prepares the backend's
/// response for the client.
async fn forward(
    connection: &HttpConnection,
    routed: Routed<'_>,
    mut parts: Parts,
    body: Incoming,
) -> Result<Response<ResponseBody>, Rejection> {
    let Routed { route, settings, host, client: address } = routed;
    for options in &settings.options {
        if let Some(other) = &options.redirect_to {
            return redirect(&origin(&connection.scheme, &host, other), &parts)
                .ok_or(Rejection::NoRoute);
        }
    }

    let strips = settings.options.iter().any(|options| options.strip_prefix);
    let prefix = if strips { Some(admission::strip_prefix(route, &mut parts)?) } else { None };
    let restrictions = admission::restrictions(settings, parts.uri.path());
    let failures = &connection.guard.connections().failed_logins;
    logins::check_access(&restrictions, address, &parts.headers, failures, &connection.login)
        .await?;

    let protocol = headers::wanted_upgrade(&parts);
    let client = if protocol.is_some() { parts.extensions.remove::<OnUpgrade>() } else { None };
    parts.extensions.clear();
    let client_version = parts.version;
    let is_http2 = headers::is_grpc(&parts);
    // PUT and DELETE are idempotent but not retried, because a late copy could undo what their
    // client did next.
    let is_retryable = parts.method.is_safe();
    let is_bound = headers::uses_connection_auth(&parts.headers);

    headers::rewrite_for_backend(&mut parts, &connection.visitor(), host, protocol, is_http2)?;
    if let Some(prefix) = prefix {
        headers::append_forwarded_prefix(&mut parts.headers, &prefix);
    }

    let hashing = route.upstream.hashing();
    let hash = hashing.and_then(|hashing| hash_request(&hashing.key, &parts, address));
    let body = RequestBody::new(body, client_version, is_http2).await?;
    frame_request(&mut parts, body.size_hint().exact());
    let fault = body.fault();
    let request = Request::from_parts(parts, body);

    let is_internal = connection.routes.client_kind() == ClientKind::Gateways;
    let waiting_time = if is_internal { Duration::ZERO } else { BACKEND_WAIT_TIMEOUT };
    let deadline = Instant::now() + waiting_time;
    let reserved = if is_internal { lock(&connection.reserved).take() } else { None };
    let picker = Picker::new(&route.upstream, hash, deadline, reserved);
    let sent = send(picker, request, is_http2, is_retryable).await;
    let sent =
        sent.map_err(|reason| fault.and_then(|fault| fault.get().copied()).unwrap_or(reason));
    let BackendResponse { response, sender, backend_guard } = sent.map_err(|reason| {
        if is_internal && reason == Rejection::NoneReady { Rejection::NotHere } else { reason }
    })?;

    let (mut head, body) = response.into_parts();
    head.version = Version::HTTP_11;
    if head.status == StatusCode::SWITCHING_PROTOCOLS {
        let backend = head.extensions.remove::<OnUpgrade>();
        let (Some(client), Some(backend)) = (client, backend) else {
            return Err(Rejection::BrokenOff);
        };
        headers::rewrite_for_client(&mut head.headers, true);
        spawn(relay_upgraded(
            client,
            backend,
            backend_guard.into_connection(),
            connection.guard.clone(),
        ));
        return Ok(Response::from_parts(head, ResponseBody::Text(Bytes::new())));
    }

    frame_response(&mut head.headers)?;
    headers::rewrite_for_client(&mut head.headers, false);
    // A connection that is authenticated for one client must not return to the pool.
    let reusable = if is_bound { None } else { sender.into_http1() };
    let body = BackendBody::new(body, reusable, backend_guard);
    Ok(Response::from_parts(head, ResponseBody::Backend(body)))
}

/// A backend's response, with the connection that it arrives on and the guard that counts it as in
/// flight.
struct BackendResponse {
    response: Response<Incoming>,
    sender: Sender,
    backend_guard: BackendGuard,
}

/// Sends the request to one backend after another until one responds. Once a backend has received
/// any part of the request, it is retried only if that is harmless.
async fn send(
    mut picker: Picker<'_>,
    mut request: Request<RequestBody>,
    is_http2: bool,
    is_retryable: bool,
) -> Result<BackendResponse, Rejection> {
    let upstream = picker.upstream;
    let mut retries = 0;
    loop {
        let backend_guard = picker.next().await.map_err(|_| Rejection::NoneReady)?;
        let target = backend_guard.target();
        let copy = if is_retryable || target.is_remote_gateway() { copy(&request) } else { None };

        // A member may no longer have a ready task. A new connection reveals that before the
        // request is sent. gRPC pays for a new connection only if it needs one specific replica,
        // which is missing more often than all replicas.
        let is_checked = picker.is_hashed() && target.in_flight().requests <= CHECKED_CALLS_MAX;
        let may_reuse = copy.is_some() || !target.is_remote_gateway() || (is_http2 && !is_checked);
        let connected = backend_guard.connect_http(is_http2, is_retryable, may_reuse).await;
        let (mut sender, is_new) = match connected {
            Ok(connected) => connected,
            Err(error) => {
                picker.record_failure(target, error.kind() == io::ErrorKind::TimedOut);
                continue;
            }
        };

        let started = if upstream.has_remote_backend() { Some(Instant::now()) } else { None };
        let may_fail_over = is_retryable && copy.is_some() && retries < RETRIES_MAX;
        let others = if may_fail_over { Some(upstream) } else { None };
        let mut failure = match send_watched(&mut sender, request, &backend_guard, others).await {
            Some(Ok(response)) if !is_not_here(&response, target) => {
                target.mark_healthy();
                if let Some(started) = started
                    && !response.status().is_server_error()
                {
                    upstream.record_latency(target, started, started.elapsed());
                }
                return Ok(BackendResponse { response, sender, backend_guard });
            }
            Some(Err(failure)) => failure,
            Some(Ok(_)) => {
                picker.record_failure(target, false);
                request = copy.ok_or(Rejection::NoneReady)?;
                continue;
            }
            // The member has become unreachable, but its task may have started to process the
            // request.
            None => {
                picker.record_failure(target, true);
                request = match copy {
                    Some(copy) if may_fail_over => copy,
                    _ => return Err(Rejection::MemberDied),
                };
                retries += 1;
                continue;
            }
        };

        let is_unparsable = failure.error().is_parse();
        request = match (failure.take_message(), copy) {
            (Some(unsent), _) => {
                if is_new {
                    target.mark_failed();
                }
                unsent
            }
            (None, Some(copy)) if is_retryable && retries < RETRIES_MAX && !is_unparsable => {
                retries += 1;
                copy
            }
            _ => {
                return Err(if is_unparsable {
                    Rejection::UnreadableResponse
                } else {
                    Rejection::BrokenOff
                });
            }
        };
        picker.record_early_close(target, is_new);
    }
}

/// Sends a request while watching the backend's member. Returns `None` if that member becomes
/// unreachable, or if the backend is superseded.
///
/// If `others` is given, the request is abandoned as soon as the member is unusually slow and
/// another backend is available. Otherwise it is abandoned only when the cluster agrees that the
/// member has died.
async fn send_watched(
    sender: &mut Sender,
    request: Request<RequestBody>,
    backend_guard: &BackendGuard,
    others: Option<&Upstream>,
) -> Option<Result<Response<Incoming>, TrySendError<Request<RequestBody>>>> {
    let target = backend_guard.target();
    let moving = async {
        loop {
            target.until_unresponsive().await;
            if others.is_some_and(|others| others.has_alternative_to(target)) {
                return;
            }
        }
    };
    tokio::select! {
        // The backend may have been superseded while the connection was being opened.
        biased;
        () = backend_guard.wait_for_abort() => None,
        sent = sender.send(request) => Some(sent),
        () = moving, if others.is_some() && target.is_remote_gateway() => {
            target.http.close_idle();
            None
        }
    }
}

/// Returns whether another member's gateway reports that it has no ready task. In that case no task
/// has seen the request.
fn is_not_here(response: &Response<Incoming>, target: &Target) -> bool {
    response.status() == StatusCode::MISDIRECTED_REQUEST
        && target.is_remote_gateway()
        && response.headers().contains_key(NOT_HERE_HEADER)
}

/// Clones a request for a retry. Returns `None` if its body is streamed.
fn copy(request: &Request<RequestBody>) -> Option<Request<RequestBody>> {
    let mut copy = Request::new(request.body().copy()?);
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.version_mut() = request.version();
    copy.headers_mut().clone_from(request.headers());
    Some(copy)
}

/// Relays bytes between client and backend after a protocol upgrade, such as to WebSocket.
async fn relay_upgraded(
    client: OnUpgrade,
    backend: OnUpgrade,
    backend_guard: BackendGuard,
    guard: ConnectionGuard,
) {
    let Ok((client, backend)) = tokio::try_join!(client, backend) else { return };
    let copying = async {
        match client.downcast::<TokioIo<Stream>>() {
            Ok(client) => {
                if let Ok(backend) = backend.downcast::<TokioIo<Stream>>() {
                    let client = RelaySide::new(client.io.into_inner(), client.read_buf);
                    let backend = RelaySide::new(backend.io.into_inner(), backend.read_buf);
                    tcp::relay(client, backend, &backend_guard, &guard).await;
                }
            }
            // The client uses TLS. A copy error only means that one side has disconnected.
            Err(client) => {
                let mut client = TokioIo::new(client);
                let mut backend = TokioIo::new(backend);
                tokio::select! {
                    biased;
                    () = backend_guard.wait_for_abort() => {}
                    _ = copy_bidirectional(&mut client, &mut backend) => {}
                }
            }
        }
    };
    guard.until_evicted(copying).await;
}
