//! Serves the API on the unix socket, to other members, and to callers in the agent's own process.
//!
//! A handler receives a parsed request and returns a typed response. Only this file knows their
//! HTTP encoding.

use std::convert::Infallible;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::body::to_bytes;
use axum::extract::{Query, RawPathParams, Request as HttpRequest};
use axum::http::header::{CONNECTION, CONTENT_TYPE, UPGRADE};
use axum::http::{Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, MethodRouter, get, on};
use axum::{Extension, Json, Router};
use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt as _};
use http_body_util::LengthLimitError;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use raptor_api::request::{
    GetAuthorship, GetDocument, GetDocumentEntry, GetDocumentLog, GetFleetPlan, GetMetrics,
    GetSshInfo, GetStatus, GetUpgrade, ListControllers, ListMembers, ListTickets, OpenGateway,
    OpenRelay, Rejoin, RenewPresence, RevokeTicket, StopAgent,
};
use raptor_api::ring::OfferToken;
use raptor_api::transport::{Body, RawRequest, RawResponse, escape};
use raptor_api::{
    AgentError, BODY_SIZE_MAX, ClientError, JsonLines, Request, UpgradedStream, metrics,
};
use raptor_machines::config::Home;
use raptor_sys::files::{SocketPath, chown_to_parent_owner};
use raptor_sys::sync::lock;
use raptor_sys::task::spawn;
use serde::Serialize;
use serde_json::{Map, Value};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixListener;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::alerts::delivery::{self, Notifier};
use crate::cluster::handle::{Command, ReplySender};
use crate::net::tcp_forward::copy_bidirectional;
use crate::net::udp_over_stream;
use crate::peers::caller::Caller;
use crate::peers::client::with_timeout;
use crate::ring::{self, RingContext};
use crate::server::context::AgentContext;
use crate::server::{
    access, app_commands, apps, bans, evacuation, exec, files, fleet, remote_access,
    removal_orders, snapshots, usage, volumes, watch,
};

/// How long another member may take to send the head of a request.
const PEER_HEAD_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a worker may take to send a JSON body. Full members may need longer, for example for
/// the input of `exec`.
const WORKER_BODY_TIMEOUT: Duration = Duration::from_secs(30);

const LOG_LIMIT: u32 = 100;

static ROUTER: LazyLock<Router> = LazyLock::new(|| {
    let parts = [
        event_loop_routes,
        routes,
        apps::routes,
        app_commands::routes,
        feature_routes,
        evacuation::routes,
        exec::routes,
        files::routes,
        fleet::routes,
        removal_orders::routes,
        remote_access::routes,
        usage::routes,
        watch::routes,
    ];
    parts.into_iter().fold(Routes::default(), |routes, add| add(routes)).into_router()
});

/// Creates the API's unix socket, which only the owner of the home directory may use.
///
/// The caller must hold the lock of the home directory. An existing socket then belongs to a dead
/// agent, and is replaced.
///
/// # Errors
///
/// Fails if the old socket cannot be removed, or if the new socket cannot be bound or given its
/// permissions.
pub fn listen(home: &Home) -> std::io::Result<UnixListener> {
    let path = home.socket_file();
    match std::fs::remove_file(&path) {
        Ok(()) => {}
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }

    // The directory has mode 0700, so nobody can connect before the socket has mode 0600.
    std::fs::set_permissions(home.agent_directory(), Permissions::from_mode(0o700))?;
    let short = SocketPath::new(&path)?;
    let listener = UnixListener::bind(short.as_path())?;
    std::fs::set_permissions(&path, Permissions::from_mode(0o600))?;
    chown_to_parent_owner(&path);
    Ok(listener)
}

/// Serves the API on `listener` until `stop` completes and all open connections have closed.
///
/// # Errors
///
/// Passes on an I/O error of the HTTP server. A failure of a single connection is not an error.
pub async fn serve(
    listener: UnixListener,
    agent: AgentContext,
    stop: impl Future<Output = ()> + Send + 'static,
) -> std::io::Result<()> {
    axum::serve(listener, ROUTER.clone().layer(Extension(agent))).with_graceful_shutdown(stop).await
}

/// Serves the API on one connection from another member. `agent` must identify that member as its
/// caller.
pub(super) async fn serve_peer(
    agent: AgentContext,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> hyper::Result<()> {
    let router = TowerToHyperService::new(ROUTER.clone());
    let service = service_fn(move |mut request: hyper::Request<Incoming>| {
        request.extensions_mut().insert(agent.clone());
        router.call(request)
    });
    http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(PEER_HEAD_TIMEOUT)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades()
        .await
}

/// Handles a request from this process. There is no connection that could be upgraded.
pub(super) async fn dispatch_in_process(
    agent: AgentContext,
    request: RawRequest,
) -> Result<RawResponse, ClientError> {
    let mut request = request.into_http()?;
    request.extensions_mut().insert(agent);
    let Ok(response) = TowerToHyperService::new(ROUTER.clone()).call(request).await;
    Ok(response.map(|body| Body::wrap_stream(body.into_data_stream())))
}

fn feature_routes(routes: Routes) -> Routes {
    routes
        .feature(AgentContext::ban_context, bans::routes)
        .feature(AgentContext::notifier, notify_routes)
        .feature(AgentContext::ring_context, ring_routes)
        .feature(AgentContext::volume_context, volumes::routes)
        .feature(AgentContext::volume_context, snapshots::routes)
}

fn notify_routes(routes: Routes<Notifier>) -> Routes<Notifier> {
    routes.json(delivery::send_to_target).json(delivery::send_test_message)
}

fn ring_routes(routes: Routes<RingContext>) -> Routes<RingContext> {
    routes
        .json_lines(ring::watch_laps)
        .json(ring::next_lap)
        .json(|agent, OfferToken| async move { Ok(agent.ring.challenge()) })
        .json(ring::receive_token)
}

fn event_loop_routes(routes: Routes) -> Routes {
    routes
        .event_loop_command(|GetStatus, reply| Command::Status(reply))
        .event_loop_command(|StopAgent { leave }, reply| Command::Stop { leave, reply })
        .event_loop_command(|ListMembers, reply| Command::Members(reply))
        .event_loop_command(Command::Admit)
        .event_loop_command(Command::DeliverEviction)
        .event_loop_command(Command::AddBootstrapPeers)
        .event_loop_command(|Rejoin, reply| Command::Rejoin(reply))
        .event_loop_command(|ListTickets, reply| Command::Tickets(reply))
        .event_loop_command(Command::CreateTicket)
        .event_loop_command(|RevokeTicket { id }, reply| Command::RevokeTicket(id, reply))
        .event_loop_command(Command::Write)
        .event_loop_command(|GetDocumentLog { limit, only_config }, reply| Command::Log {
            limit: limit.unwrap_or(LOG_LIMIT) as usize,
            only_config,
            reply,
        })
        .event_loop_command(|GetDocumentEntry { id }, reply| Command::DocumentEntry(id, reply))
        .event_loop_command(|GetAuthorship, reply| Command::Authorship(reply))
        .event_loop_command(|GetSshInfo { node }, reply| Command::SshInfo(node, reply))
}

fn routes(routes: Routes) -> Routes {
    routes
        .raw(|agent, GetDocument { sections }, _| async move {
            let sections = sections.map(|names| names.split(',').map(str::to_owned).collect());
            // The document is sent as text, because a JSON value would round long numbers.
            let text =
                agent.event_loop().ask(|reply| Command::DocumentText(sections, reply)).await?;
            Ok(([(CONTENT_TYPE, "application/json")], text.as_str().to_owned()).into_response())
        })
        .json(|agent, GetFleetPlan| async move { agent.fleet_plan().await })
        .json(|agent, GetUpgrade| async move {
            Ok(agent.event_loop().ask(Command::Upgrade).await?.view)
        })
        .json(|agent, echo| async move { agent.ping_member(echo).await })
        .json(|agent, GetMetrics| async move { agent.metrics().await })
        .json(|agent, ListControllers| async move { Ok(agent.controller_driver().statuses()) })
        .json(|agent, events| async move { agent.journal().list(events).await })
        .json(|agent, event| async move { agent.journal().append(event).await })
        .json(|agent, renewal: RenewPresence| async move {
            Ok(lock(agent.presence()).renew(renewal, Instant::now()))
        })
        .untyped("/metrics", get(prometheus))
        .upgrade(|agent, OpenGateway { node }| async move { agent.open_gateway_stream(node).await })
        .upgrade(|agent, OpenRelay { node }| async move {
            let stream = udp_over_stream::open(agent.event_loop().clone(), node).await?;
            Ok(Box::new(stream) as UpgradedStream)
        })
}

async fn prometheus(Extension(agent): Extension<AgentContext>) -> Response {
    let families = async {
        access::authorize_route(&agent, &Method::GET, "/metrics")?;
        agent.metrics().await
    };
    match families.await {
        Ok(families) => {
            ([(CONTENT_TYPE, metrics::CONTENT_TYPE)], metrics::render(&families)).into_response()
        }
        Err(error) => error_response(error),
    }
}

/// A handler whose request type is erased. It parses the encoded fields, and fails if they are
/// invalid.
type Handler = Arc<
    dyn Fn(AgentContext, &[u8], HttpRequest) -> Result<ResponseFuture, AgentError> + Send + Sync,
>;

type ResponseFuture = BoxFuture<'static, Result<Response, AgentError>>;

/// Returns a URI whose query string has all fields of the request, including those in its path.
fn fields_as_query(in_path: &RawPathParams, http: &HttpRequest) -> String {
    let mut pairs: Vec<String> = http.uri().query().map(str::to_owned).into_iter().collect();
    pairs.extend(in_path.iter().map(|(name, value)| format!("{name}={}", escape(value))));
    format!("/?{}", pairs.join("&"))
}

/// Reads the JSON body of the request, and adds the fields in its path.
async fn fields_as_json(
    in_path: &RawPathParams,
    http: &mut HttpRequest,
) -> Result<Vec<u8>, AgentError> {
    let body = to_bytes(std::mem::take(http.body_mut()), BODY_SIZE_MAX).await;
    let body = body.map_err(|error| {
        let cause = error.into_inner();
        if !cause.is::<LengthLimitError>() {
            return invalid("body", &cause);
        }
        let limit = BODY_SIZE_MAX >> 20;
        AgentError::TooLarge(format!("the request's body is larger than the limit of {limit} MiB"))
    })?;
    if in_path.iter().next().is_none() {
        return Ok(body.into());
    }

    let mut fields: Map<String, Value> = if body.is_empty() {
        Map::new()
    } else {
        serde_json::from_slice(&body).map_err(|error| invalid("body", &error))?
    };
    fields.extend(in_path.iter().map(|(name, value)| (name.to_owned(), value.into())));
    Ok(Value::Object(fields).to_string().into())
}

/// Parses the output of [`fields_as_query`] or [`fields_as_json`]. The conditions are constants, so
/// each request type is compiled with only the parser that it needs.
fn parse_fields<R: Request>(fields: &[u8]) -> Result<R, AgentError> {
    if const { size_of::<R>() == 0 } {
        // A request without fields is a unit struct, which serde only reads from `null`.
        serde_json::from_slice(b"null").map_err(|error| invalid("body", &error))
    } else if R::USES_QUERY {
        let uri = Uri::try_from(fields).map_err(|error| invalid("query", &error))?;
        let Query(request) = Query::try_from_uri(&uri).map_err(|error| invalid("query", &error))?;
        Ok(request)
    } else {
        serde_json::from_slice(fields).map_err(|error| invalid("body", &error))
    }
}

/// Builds a JSON response. Using axum's `Json` instead would compile every serializer again for
/// axum's writer type.
fn response_from_json(json: serde_json::Result<Vec<u8>>) -> Result<Response, AgentError> {
    let json = json.map_err(|error| AgentError::Bug(error.to_string()))?;
    Ok(([(CONTENT_TYPE, "application/json")], json).into_response())
}

fn invalid(part: &str, error: &dyn std::fmt::Display) -> AgentError {
    AgentError::Invalid(format!("the request's {part}: {error}"))
}

pub(super) fn error_response(error: AgentError) -> Response {
    (error.status(), Json(error)).into_response()
}

pub(super) fn stream_of<T: Send>(mut items: mpsc::Receiver<T>) -> impl Stream<Item = T> + Send {
    futures_util::stream::poll_fn(move |context| items.poll_recv(context))
}

/// Responds with status 101, and then copies bytes between the caller and `stream`.
fn upgrade(
    mut http: HttpRequest,
    protocol: &'static str,
    stream: UpgradedStream,
) -> Result<Response, AgentError> {
    if http.headers().get(UPGRADE).is_none_or(|value| value != protocol) {
        return Err(AgentError::Invalid(format!("this path needs `Upgrade: {protocol}`")));
    }
    let upgrade = hyper::upgrade::on(&mut http);
    spawn(async move {
        if let Ok(upgraded) = upgrade.await {
            // Either end may close at any time, so an error has no meaning.
            let _ = copy_bidirectional(TokioIo::new(upgraded), stream).await;
        }
    });
    let headers = [(CONNECTION, "Upgrade"), (UPGRADE, protocol)];
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
}

/// Builds a router whose handlers get a context of type `C`. Its requests must carry the
/// [`AgentContext`] as an extension.
pub(crate) struct Routes<C = AgentContext> {
    router: Router,
    context: fn(&AgentContext) -> C,
}

impl Default for Routes {
    fn default() -> Self {
        Self { router: Router::new(), context: AgentContext::clone }
    }
}

impl Routes {
    /// Adds the routes of a feature. Their handlers get only the feature's `context`.
    fn feature<C>(self, context: fn(&AgentContext) -> C, add: fn(Routes<C>) -> Routes<C>) -> Self {
        let added = add(Routes { router: self.router, context });
        Self { router: added.router, context: self.context }
    }

    pub(crate) fn into_router(self) -> Router {
        // Builds each route once, instead of for every request.
        self.router.with_state(())
    }

    /// Adds a route whose requests `command` turns into commands for the event loop.
    pub(crate) fn event_loop_command<R>(
        self,
        command: fn(R, ReplySender<R::Response>) -> Command,
    ) -> Self
    where
        R: Request<Response: Serialize + Send>,
    {
        self.json(move |agent, request: R| async move {
            agent.event_loop().ask(|reply| command(request, reply)).await
        })
    }
}

impl<C: Send + 'static> Routes<C> {
    /// Adds a route that is not part of the typed API.
    pub(crate) fn untyped(self, path: &str, route: MethodRouter) -> Self {
        Self { router: self.router.route(path, route), ..self }
    }

    /// Adds a route that responds with the handler's result as JSON.
    pub(crate) fn json<R, F>(
        self,
        handler: impl Fn(C, R) -> F + Copy + Send + Sync + 'static,
    ) -> Self
    where
        R: Request<Response: Serialize>,
        F: Future<Output = Result<R::Response, AgentError>> + Send + 'static,
    {
        self.raw(move |agent, request: R, _| async move {
            let response = handler(agent, request).await?;
            response_from_json(serde_json::to_vec(&response))
        })
    }

    /// Adds a route that responds with one line of JSON for each item of the handler's stream.
    pub(crate) fn json_lines<R, T, S, F>(
        self,
        handler: impl Fn(C, R) -> F + Copy + Send + Sync + 'static,
    ) -> Self
    where
        R: Request<Response = JsonLines<T>>,
        T: Serialize,
        S: Stream<Item = T> + Send + 'static,
        F: Future<Output = Result<S, AgentError>> + Send + 'static,
    {
        self.raw(move |agent, request: R, _| async move {
            let lines = handler(agent, request).await?.map(|item| {
                let mut line = serde_json::to_vec(&item).unwrap_or_default();
                line.push(b'\n');
                Ok::<_, Infallible>(line)
            });
            Ok(([(CONTENT_TYPE, "application/x-ndjson")], axum::body::Body::from_stream(lines))
                .into_response())
        })
    }

    /// Adds a route that upgrades the caller's connection, and connects it to the stream that the
    /// handler returns.
    pub(crate) fn upgrade<R, F>(
        self,
        handler: impl Fn(C, R) -> F + Copy + Send + Sync + 'static,
    ) -> Self
    where
        R: Request<Response = UpgradedStream>,
        F: Future<Output = Result<UpgradedStream, AgentError>> + Send + 'static,
    {
        self.raw(move |agent, request: R, http| async move {
            upgrade(http, R::PROTOCOL, handler(agent, request).await?)
        })
    }

    /// Adds a route whose handler builds the HTTP response itself. The handler also gets the HTTP
    /// request, in which the body of a `PUT` is still unread.
    pub(crate) fn raw<R, F>(
        self,
        handler: impl Fn(C, R, HttpRequest) -> F + Copy + Send + Sync + 'static,
    ) -> Self
    where
        R: Request,
        F: Future<Output = Result<Response, AgentError>> + Send + 'static,
    {
        let context = self.context;
        let handler: Handler = Arc::new(move |agent, fields, http| {
            let request = parse_fields(fields)?;
            Ok(Box::pin(handler(context(&agent), request, http)))
        });
        self.add(R::METHOD, R::PATH, R::USES_QUERY, handler)
    }

    /// Registers a handler with axum. This function is not generic, so that axum's extractors and
    /// services are compiled once instead of once per route.
    fn add(self, method: Method, path: &'static str, uses_query: bool, handler: Handler) -> Self {
        // The filter has every standard method.
        let filter = MethodFilter::try_from(method.clone()).unwrap_or(MethodFilter::GET);

        let route = move |Extension(agent): Extension<AgentContext>,
                          in_path: RawPathParams,
                          mut http: HttpRequest| async move {
            let response = async move {
                access::authorize_route(&agent, &method, path)?;
                let fields = if uses_query {
                    fields_as_query(&in_path, &http).into_bytes()
                } else if matches!(agent.caller(), Caller::Worker(_)) {
                    with_timeout(WORKER_BODY_TIMEOUT, fields_as_json(&in_path, &mut http)).await?
                } else {
                    fields_as_json(&in_path, &mut http).await?
                };
                handler(agent, &fields, http)?.await
            };
            response.await.unwrap_or_else(error_response)
        };
        self.untyped(path, on(filter, route))
    }
}
