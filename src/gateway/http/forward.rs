//! Passes a request on to a backend, and the answer back. Bodies go through piece by piece, and connections
//! to backends are used again.

use std::error::Error;
use std::future::poll_fn;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use hyper::body::{Body, Bytes, Frame, Incoming, SizeHint};
use hyper::client::conn::{TrySendError, http1, http2};
use hyper::header::{CONNECTION, CONTENT_TYPE, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use hyper::http::request::Parts;
use hyper::http::uri::Scheme;
use hyper::upgrade::OnUpgrade;
use hyper::{Request, Response, StatusCode, Version};
use hyper_util::rt::{TokioExecutor, TokioIo};
use raptor_sys::sync::lock;
use raptor_sys::task::spawn;
use tokio::io::copy_bidirectional;
use tokio::time::{Instant, Sleep, sleep, timeout};

use crate::client_address::Client;
use crate::connections::ConnectionGuard;
use crate::hashing::hash_request;
use crate::http::framing::{frame_request, frame_response};
use crate::http::headers;
use crate::http::http2::{SHARED_WINDOW, STREAM_WINDOW, note_waiting};
use crate::http::refused::Refused;
use crate::http::{HEADERS_MAX, HttpConnection, admission, own_answer, redirect};
use crate::picker::Picker;
use crate::route::{ActiveRoute, Clients, RouteSettings, Upstream, WAITING_TIME};
use crate::stream::Stream;
use crate::table::RouteKey;
use crate::target::{Lease, Target};
use crate::tcp::{self, Side};

/// Further gRPC calls to one replica share a connection: all services share the streams between two members.
const CHECKED_CALLS_MAX: u64 = 32;

/// How often a request is sent again after a backend got it. One that crashes or overloads its backend must
/// not do that to them all.
const REPEATS_MAX: u32 = 2;

/// Distinguishes the answer [`Refused::NotHere`] of a gateway from one of a task.
const NOT_HERE_HEADER: &str = "raptor-not-here";

/// How long a client may pause in the middle of a body.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// How much of that time a byte gives back, so that a trickle does not hold a request for ever.
const PATIENCE_PER_BYTE: Duration = Duration::from_millis(10);

/// Longest body that is kept so that it can be sent a second time, in bytes.
const BUFFERED_MAX: u64 = 16 * 1024;

pub(super) async fn answer(
    connection: &HttpConnection,
    request: Request<Incoming>,
) -> Response<AnswerBody> {
    let started = Instant::now();
    connection.guard.touch();
    let version = request.version();
    let (mut parts, body) = request.into_parts();
    let own = own_answer(connection, &parts);
    let mut answer = match own.map_or_else(|| find(connection, &mut parts).map_err(text), Err) {
        Err(answer) => answer,
        Ok((route, host, client)) => {
            let settings = route.settings();
            let name = host.to_str().unwrap_or_default();
            let mut entry = settings.log.as_ref().map(|log| log.begin(client, name, &parts));
            let request = Routed { route: &route, settings: &settings, host, client };
            let passed = pass_on(connection, request, parts, body).await;
            let why = passed.as_ref().err().map_or("", |refused| refused.message());
            let answer = passed.unwrap_or_else(text);
            if let Some(entry) = &mut entry {
                (entry.status, entry.why) = (Some(answer.status()), why);
            }
            route.totals.add(started.elapsed(), answer.status().is_server_error());
            answer
        }
    };
    let is_upgraded = answer.status() == StatusCode::SWITCHING_PROTOCOLS;
    if version < Version::HTTP_2 && !is_upgraded && connection.guard.is_leaving() {
        // An idle connection stays open: the client could be sending a request just now.
        answer.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    answer
}

fn text(refused: Refused) -> Response<AnswerBody> {
    let status = refused.status();
    let why = refused.message();
    let mut answer = Response::new(AnswerBody::Text(Bytes::from(format!("{why}\n"))));
    *answer.status_mut() = status;
    let headers = answer.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    if status == StatusCode::SERVICE_UNAVAILABLE {
        headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
    }
    if status == StatusCode::UNAUTHORIZED {
        let challenge = HeaderValue::from_static("Basic realm=\"restricted\", charset=\"UTF-8\"");
        headers.insert(WWW_AUTHENTICATE, challenge);
    }
    if refused == Refused::NotHere {
        headers.insert(NOT_HERE_HEADER, HeaderValue::from_static("1"));
    }
    answer
}

/// The route, the host and the client of a request.
type Found = (Arc<ActiveRoute>, HeaderValue, IpAddr);

fn find(connection: &HttpConnection, parts: &mut Parts) -> Result<Found, Refused> {
    headers::check(parts)?;
    let host = headers::host(parts)?;
    let route = admission::route(&connection.routes, &headers::host_name(&host), parts)?;
    let Client { source, destination, .. } = connection.peer;
    let client = connection.visitor.client(&parts.headers, |it| connection.routes.is_trusted(it));
    let route = route.filter(|it| {
        let RouteKey { access, host, .. } = &it.key;
        access.admits(source.ip(), destination.ip())
            && (host.is_none() || access.admits_forwarded(source.ip(), client))
    });
    // The listener for other members goes with the last task, and their connections stay.
    let is_internal = connection.routes.clients() == Clients::Gateways;
    Ok((route.ok_or(if is_internal { Refused::NotHere } else { Refused::NoRoute })?, host, client))
}

/// What is known about a request once it has a route.
struct Routed<'a> {
    route: &'a ActiveRoute,
    settings: &'a RouteSettings,
    host: HeaderValue,
    client: IpAddr,
}

/// The same scheme and port at another host.
fn origin(scheme: &Scheme, host: &HeaderValue, other: &str) -> String {
    let port = host.to_str().ok().and_then(|host| host.rsplit_once(':')?.1.parse::<u16>().ok());
    format!("{scheme}://{other}{}", port.map(|port| format!(":{port}")).unwrap_or_default())
}

async fn pass_on(
    connection: &HttpConnection,
    Routed { route, settings, host, client: address }: Routed<'_>,
    mut parts: Parts,
    body: Incoming,
) -> Result<Response<AnswerBody>, Refused> {
    for options in &settings.options {
        if let Some(other) = &options.redirect_to {
            return redirect(&origin(&connection.visitor.scheme, &host, other), &parts)
                .ok_or(Refused::NoRoute);
        }
        admission::admit(options, address, &parts.headers)?;
    }
    let protocol = headers::wanted_upgrade(&parts);
    let client = parts.extensions.remove::<OnUpgrade>().filter(|_| protocol.is_some());
    parts.extensions.clear();
    let client_version = parts.version;
    let is_http2 = headers::is_grpc(&parts);
    // PUT and DELETE have an effect: a late copy could undo what their client did next.
    let is_repeatable = parts.method.is_safe();
    let is_bound = headers::binds_connection(&parts.headers);
    let strips = settings.options.iter().any(|options| options.strip_prefix);
    let prefix = strips.then(|| admission::strip_prefix(route, &mut parts)).transpose()?;
    headers::to_backend(&mut parts, &connection.visitor, host, protocol, is_http2)?;
    if let Some(prefix) = prefix {
        headers::add_prefix(&mut parts.headers, &prefix);
    }
    let hashing = route.upstream.hashing();
    let hash = hashing.and_then(|it| hash_request(&it.key, &parts, address));
    let body = RequestBody::new(body, client_version, is_http2).await?;
    frame_request(&mut parts, body.size_hint().exact());
    let fault = body.fault();
    let request = Request::from_parts(parts, body);
    let is_internal = connection.routes.clients() == Clients::Gateways;
    let waiting_time = if is_internal { Duration::ZERO } else { WAITING_TIME };
    let deadline = Instant::now() + waiting_time;
    let reserved = if is_internal { lock(&connection.reserved).take() } else { None };
    let picker = Picker::new(&route.upstream, hash, deadline, reserved);
    let sent = send(picker, request, is_http2, is_repeatable).await;
    let sent = sent.map_err(|why| fault.and_then(|it| it.get().copied()).unwrap_or(why));
    let (answer, sender, lease) = sent.map_err(|why| {
        if is_internal && why == Refused::NoneReady { Refused::NotHere } else { why }
    })?;

    let (mut head, body) = answer.into_parts();
    head.version = Version::HTTP_11;
    if head.status == StatusCode::SWITCHING_PROTOCOLS {
        let backend = head.extensions.remove::<OnUpgrade>();
        let (Some(client), Some(backend)) = (client, backend) else {
            return Err(Refused::BrokenOff);
        };
        headers::to_client(&mut head.headers, true);
        spawn(join(client, backend, lease.into_connection(), connection.guard.clone()));
        return Ok(Response::from_parts(head, AnswerBody::Text(Bytes::new())));
    }
    frame_response(&mut head.headers)?;
    headers::to_client(&mut head.headers, false);
    let body = BackendBody::new(body, sender.into_http1().filter(|_| !is_bound), lease);
    Ok(Response::from_parts(head, AnswerBody::Backend(body)))
}

/// Sends the request to one backend after another until one answers. A request of which a backend got a part
/// is only sent again if that does no harm.
async fn send(
    mut picker: Picker<'_>,
    mut request: Request<RequestBody>,
    is_http2: bool,
    is_repeatable: bool,
) -> Result<(Response<Incoming>, Sender, Lease), Refused> {
    let upstream = picker.upstream;
    let mut repeats = 0;
    loop {
        let lease = picker.next().await.map_err(|_| Refused::NoneReady)?;
        let target = lease.target();
        let copy = if is_repeatable || target.is_member() { copy(&request) } else { None };
        // A member may have no ready task any more. A new connection shows that before the request is sent.
        // gRPC pays for that only if it asks for one replica, which is missing more often than all.
        let is_checked = picker.is_hashed() && target.open().0 <= CHECKED_CALLS_MAX;
        let may_reuse = copy.is_some() || !target.is_member() || (is_http2 && !is_checked);
        let connected = lease.connect_http(is_http2, is_repeatable, may_reuse).await;
        let (mut sender, is_new) = match connected {
            Ok(connected) => connected,
            Err(error) => {
                picker.failed(target, error.kind() == io::ErrorKind::TimedOut);
                continue;
            }
        };
        let started = upstream.has_members().then(Instant::now);
        let may_move = is_repeatable && copy.is_some() && repeats < REPEATS_MAX;
        let others = may_move.then_some(upstream);
        let mut failure = match send_watched(&mut sender, request, &lease, others).await {
            Some(Ok(answer)) if !is_not_here(&answer, target) => {
                target.mark_healthy();
                if let Some(started) = started.filter(|_| !answer.status().is_server_error()) {
                    upstream.record_latency(target, started, started.elapsed());
                }
                return Ok((answer, sender, lease));
            }
            Some(Err(failure)) => failure,
            Some(Ok(_)) => {
                picker.failed(target, false);
                request = copy.ok_or(Refused::NoneReady)?;
                continue;
            }
            // Its task may have begun with the request.
            None => {
                picker.failed(target, true);
                request = copy.filter(|_| may_move).ok_or(Refused::MemberDied)?;
                repeats += 1;
                continue;
            }
        };
        let is_answered = failure.error().is_parse();
        request = match (failure.take_message(), copy.filter(|_| is_repeatable)) {
            (Some(unsent), _) => {
                if is_new {
                    target.mark_failed();
                }
                unsent
            }
            (None, Some(copy)) if repeats < REPEATS_MAX && !is_answered => {
                repeats += 1;
                copy
            }
            _ => {
                return Err(if is_answered {
                    Refused::UnreadableResponse
                } else {
                    Refused::BrokenOff
                });
            }
        };
        picker.broke_off(target, is_new);
    }
}

/// Sends a request. None: the member does not answer any more. A request that may go to one of `others` is
/// given up when the member is slower than usual and another backend is there; any other only when the
/// members agree that it has died.
async fn send_watched(
    sender: &mut Sender,
    request: Request<RequestBody>,
    lease: &Lease,
    others: Option<&Upstream>,
) -> Option<Result<Response<Incoming>, TrySendError<Request<RequestBody>>>> {
    let target = lease.target();
    if !target.is_member() {
        return Some(sender.send(request).await);
    }
    let moving = async {
        loop {
            target.until_unresponsive().await;
            if others.is_some_and(|others| others.has_other(target)) {
                return;
            }
        }
    };
    tokio::select! {
        sent = sender.send(request) => Some(sent),
        () = moving, if others.is_some() => {
            target.http.close_idle();
            None
        }
        () = lease.member_died() => None,
    }
}

/// Whether another member's gateway says that it has no ready task. Then no task has seen the request.
fn is_not_here(answer: &Response<Incoming>, target: &Target) -> bool {
    answer.status() == StatusCode::MISDIRECTED_REQUEST
        && target.is_member()
        && answer.headers().contains_key(NOT_HERE_HEADER)
}

fn copy(request: &Request<RequestBody>) -> Option<Request<RequestBody>> {
    let mut copy = Request::new(request.body().copy()?);
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.version_mut() = request.version();
    copy.headers_mut().clone_from(request.headers());
    Some(copy)
}

/// Connects client and backend after both changed their protocol.
async fn join(client: OnUpgrade, backend: OnUpgrade, lease: Lease, guard: ConnectionGuard) {
    let Ok((client, backend)) = tokio::try_join!(client, backend) else { return };
    let copying = async {
        match client.downcast::<TokioIo<Stream>>() {
            Ok(client) => {
                if let Ok(backend) = backend.downcast::<TokioIo<Stream>>() {
                    let client = Side::new(client.io.into_inner(), client.read_buf);
                    let backend = Side::new(backend.io.into_inner(), backend.read_buf);
                    tcp::join(client, backend, &lease, &guard).await;
                }
            }
            // TLS. An error means that one side went away.
            Err(client) => {
                let (mut client, mut backend) = (TokioIo::new(client), TokioIo::new(backend));
                tokio::select! {
                    _ = copy_bidirectional(&mut client, &mut backend) => {}
                    () = lease.member_died() => {}
                }
            }
        }
    };
    guard.until_evicted(copying).await;
}

type BoxError = Box<dyn Error + Send + Sync>;

#[derive(Debug)]
pub(super) enum RequestBody {
    /// All of it.
    Buffered(Bytes),
    Stream(ClientBody),
}

/// A body as it comes from the client.
#[derive(Debug)]
pub(super) struct ClientBody {
    body: Incoming,
    /// The protocol in which the client sends the body.
    version: Version,
    /// How long the client may pause now. None: as long as it likes.
    patience: Option<Duration>,
    pause: Option<Pin<Box<Sleep>>>,
    /// What the client has done wrong. The task's connection only knows that the body broke off.
    fault: Arc<OnceLock<Refused>>,
}

impl ClientBody {
    fn poll_frame(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Refused>>> {
        let fault = match (Pin::new(&mut self.body).poll_frame(context), &mut self.patience) {
            // hyper reports a stream that was reset with `NO_ERROR` as complete. The task must not take a
            // part of an upload for all of it.
            (Poll::Ready(None), _)
                if self.version == Version::HTTP_2 && !self.body.is_end_stream() =>
            {
                Refused::BodyBroken
            }
            (Poll::Ready(None), _) => return Poll::Ready(None),
            (Poll::Ready(Some(Ok(frame))), patience) => {
                if let Some(patience) = patience {
                    let left = |it: Pin<Box<Sleep>>| it.deadline().duration_since(Instant::now());
                    let bytes = frame.data_ref().map_or(0, Bytes::len);
                    let earned = PATIENCE_PER_BYTE * u32::try_from(bytes).unwrap_or(u32::MAX);
                    *patience =
                        STALL_TIMEOUT.min(self.pause.take().map_or(*patience, left) + earned);
                }
                return Poll::Ready(Some(Ok(frame)));
            }
            (Poll::Ready(Some(Err(_))), _) => Refused::BodyBroken,
            (Poll::Pending, None) => return Poll::Pending,
            (Poll::Pending, Some(patience)) => {
                let pause = self.pause.get_or_insert_with(|| Box::pin(sleep(*patience)));
                ready!(pause.as_mut().poll(context));
                Refused::BodyStalled
            }
        };
        Poll::Ready(Some(Err(*self.fault.get_or_init(|| fault))))
    }
}

impl RequestBody {
    /// Reads a short body whole: then it can be sent again, and no task sees one of the wrong length. A gRPC
    /// client may send one message and then listen for hours.
    async fn new(body: Incoming, version: Version, is_grpc: bool) -> Result<Self, Refused> {
        if body.is_end_stream() {
            return Ok(Self::Buffered(Bytes::new()));
        }
        let is_short = body.size_hint().upper().is_some_and(|size| size <= BUFFERED_MAX);
        let patience = (is_short || !is_grpc).then_some(STALL_TIMEOUT);
        let mut body = ClientBody { body, version, patience, pause: None, fault: Arc::default() };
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

    fn fault(&self) -> Option<Arc<OnceLock<Refused>>> {
        match self {
            Self::Buffered(_) => None,
            Self::Stream(body) => Some(Arc::clone(&body.fault)),
        }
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
        match &mut *self {
            Self::Buffered(bytes) if bytes.is_empty() => Poll::Ready(None),
            Self::Buffered(bytes) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
            Self::Stream(body) => {
                body.poll_frame(context).map_err(|refused| refused.message().into())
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

pub(crate) enum AnswerBody {
    /// The gateway's own.
    Text(Bytes),
    Backend(BackendBody),
}

/// The body of a backend's answer. The request is open until this is dropped.
pub(crate) struct BackendBody {
    body: Incoming,
    is_complete: bool,
    /// The HTTP/1.1 connection that it comes from, which can be used again afterwards.
    sender: Option<Http1Sender>,
    lease: Lease,
    /// Ends when the member dies from which it comes. Nothing else would notice for half a minute.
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
        let frame = match &mut *self {
            Self::Text(bytes) if bytes.is_empty() => Poll::Ready(None),
            Self::Text(bytes) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
            Self::Backend(backend) => backend.poll_frame(context),
        };
        note_waiting(frame.is_ready());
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

/// How long an idle connection is kept. Some servers close theirs after 5 s, and a request must not meet
/// that.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);

/// The same for requests that cannot be sent twice.
const IDLE_TIMEOUT_ONCE: Duration = Duration::from_secs(1);

const IDLE_MAX: usize = 256;

/// How long a backend may take to get ready for the next request, after it answered one.
const READY_TIMEOUT: Duration = Duration::from_millis(20);

/// Largest buffer of a connection to a backend, and so the longest header of an answer, in bytes.
const BUFFER_MAX: usize = 64 * 1024;

pub(super) type Http1Sender = http1::SendRequest<RequestBody>;
type Http2Sender = http2::SendRequest<RequestBody>;

/// The connections to one backend that no request uses.
#[derive(Debug, Default)]
pub(crate) struct BackendConnections {
    idle: Mutex<Idle>,
    /// gRPC requests share one connection.
    http2: Mutex<Option<Http2Sender>>,
}

#[derive(Debug, Default)]
struct Idle {
    connections: Vec<(Http1Sender, Instant)>,
    /// Whether a task closes the old ones.
    is_swept: bool,
}

/// A connection that takes one request.
pub(super) enum Sender {
    Http1(Http1Sender),
    Http2(Http2Sender),
}

impl Sender {
    /// Sends a request. The error gives it back if no byte of it was written.
    pub(super) async fn send(
        &mut self,
        request: Request<RequestBody>,
    ) -> Result<Response<Incoming>, TrySendError<Request<RequestBody>>> {
        match self {
            Self::Http1(sender) => sender.try_send_request(request).await,
            Self::Http2(sender) => sender.try_send_request(request).await,
        }
    }

    /// The part that can be used again after the answer.
    pub(super) fn into_http1(self) -> Option<Http1Sender> {
        match self {
            Self::Http1(sender) => Some(sender),
            Self::Http2(_) => None,
        }
    }
}

impl BackendConnections {
    pub(crate) fn close_idle(&self) {
        lock(&self.idle).connections.clear();
        *lock(&self.http2) = None;
    }

    fn take(&self, idle_timeout: Duration) -> Option<Http1Sender> {
        let (sender, since) = lock(&self.idle).connections.pop()?;
        (since.elapsed() < idle_timeout).then_some(sender)
    }
}

impl Lease {
    /// An idle connection if the request may use one, else a new one, and whether it is new.
    pub(super) async fn connect_http(
        &self,
        is_http2: bool,
        is_repeatable: bool,
        may_reuse: bool,
    ) -> io::Result<(Sender, bool)> {
        if is_http2 {
            return self.connect_http2(may_reuse).await;
        }
        let idle_timeout = if is_repeatable { IDLE_TIMEOUT } else { IDLE_TIMEOUT_ONCE };
        while may_reuse && let Some(mut sender) = self.target().http.take(idle_timeout) {
            let is_ready = sender.is_ready()
                || (!sender.is_closed()
                    && matches!(timeout(READY_TIMEOUT, sender.ready()).await, Ok(Ok(()))));
            if is_ready {
                return Ok((Sender::Http1(sender), false));
            }
        }
        let stream = self.connect(&Client::PROXY).await?;
        let mut builder = http1::Builder::new();
        builder
            .max_buf_size(BUFFER_MAX)
            .max_headers(HEADERS_MAX)
            .title_case_headers(true)
            .allow_obsolete_multiline_headers_in_responses(true)
            .allow_spaces_after_header_name_in_responses(true);
        let (sender, connection) =
            builder.handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
        // Whoever sent a request hears of its errors.
        spawn(async move { connection.with_upgrades().await.ok() });
        Ok((Sender::Http1(sender), true))
    }

    async fn connect_http2(&self, may_reuse: bool) -> io::Result<(Sender, bool)> {
        let target = self.target();
        let shared = lock(&target.http.http2).clone().filter(|sender| !sender.is_closed());
        if let Some(sender) = shared.filter(|_| may_reuse) {
            return Ok((Sender::Http2(sender), false));
        }
        let stream = self.connect(&Client::PROXY).await?;
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(SHARED_WINDOW);
        let (sender, connection) =
            builder.handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
        spawn(async move { connection.await.ok() });
        if !target.is_draining() {
            *lock(&target.http.http2) = Some(sender.clone());
        }
        Ok((Sender::Http2(sender), true))
    }
}

impl Target {
    pub(super) fn give_back(self: &Arc<Self>, sender: Http1Sender, now: Instant) {
        let mut idle = lock(&self.http.idle);
        if sender.is_closed() || self.is_draining() || idle.connections.len() >= IDLE_MAX {
            return;
        }
        idle.connections.push((sender, now));
        if !std::mem::replace(&mut idle.is_swept, true) {
            spawn(sweep(Arc::clone(self)));
        }
    }
}

/// Closes old connections, and ends with the last.
async fn sweep(target: Arc<Target>) {
    loop {
        sleep(IDLE_TIMEOUT / 2).await;
        let mut idle = lock(&target.http.idle);
        idle.connections
            .retain(|(sender, since)| !sender.is_closed() && since.elapsed() < IDLE_TIMEOUT);
        if idle.connections.is_empty() {
            idle.connections = Vec::new();
            idle.is_swept = false;
            return;
        }
    }
}
