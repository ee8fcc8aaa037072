//! The agent's API: HTTP/1.1 over a unix socket that only the agent's user can open.

use std::convert::Infallible;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{FromRequestParts, Path, Query, State};
use axum::http::header::{CONNECTION, CONTENT_TYPE, UPGRADE};
use axum::http::{Request, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, post};
use axum::{Json, Router};
use bytes::Bytes;
use futures_util::stream::unfold;
use hyper_util::rt::TokioIo;
use raptor_api::{
    AdmitRequest, AgentError, BODY_SIZE_MAX, BootstrapInfo, Duplex, EchoRequest, ExecRequest,
    TerminalRequest, TicketRequest, WriteRequest, metrics,
};
use raptor_machines::config::Home;
use raptor_model::NodeId;
use raptor_planner::machines::FleetPlan;
use raptor_store::document::HistoryEntry;
use raptor_sys::files::{SocketPath, give_to_owner};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::net::UnixListener;

use crate::AgentContext;
use crate::handle::{Command, ReplySender};
use crate::http::{apps, artefacts, images};
use crate::net::tcp_forward::carry;
use crate::net::udp_over_stream;

/// Default number of lines in the document's log.
const LOG_LIMIT: usize = 100;

/// Serves the API on `listener` until `stop` completes.
///
/// # Errors
/// When the listener fails.
pub async fn serve(
    listener: UnixListener,
    services: AgentContext,
    stop: impl Future<Output = ()> + Send + 'static,
) -> std::io::Result<()> {
    axum::serve(listener, router(services)).with_graceful_shutdown(stop).await
}

fn router(services: AgentContext) -> Router {
    Router::new()
        .route("/v1/status", get(status))
        .route("/v1/members", get(members).post(admit))
        .route("/v1/members/{node}", delete(evict))
        .route("/v1/peers", post(introduce))
        .route("/v1/rejoin", post(rejoin))
        .route("/v1/document", get(document).post(write))
        .route("/v1/document/log", get(log))
        .route("/v1/document/log/{id}", get(log_entry))
        .route("/v1/plan", get(plan))
        .route("/v1/tickets", get(tickets).post(create_ticket))
        .route("/v1/tickets/{id}", delete(revoke_ticket))
        .route("/v1/ssh/{node}", get(ssh_info))
        .route("/v1/mesh", get(mesh))
        .route("/v1/echo", post(echo))
        .route("/v1/metrics", get(metric_families))
        .route("/metrics", get(prometheus))
        .route("/v1/exec", post(exec))
        .route("/v1/terminal/{node}", get(terminal))
        .route("/v1/connect/{node}/{port}", get(connect))
        .route("/v1/service-ports/{node}/{*port}", get(service_port))
        .route("/v1/relay/{node}", get(relay))
        .route("/v1/artefacts/{digest}", get(artefacts::give).put(artefacts::put))
        .merge(apps::routes())
        .merge(images::routes())
        .route("/v1/stop", post(stop))
        .layer(axum::extract::DefaultBodyLimit::max(BODY_SIZE_MAX))
        .with_state(services)
}

/// An error as an HTTP answer.
pub(super) struct ErrorResponse(pub(super) AgentError);

impl From<AgentError> for ErrorResponse {
    fn from(error: AgentError) -> Self {
        Self(error)
    }
}

impl IntoResponse for ErrorResponse {
    fn into_response(self) -> Response {
        let status = match self.0 {
            AgentError::NotFound(_) => StatusCode::NOT_FOUND,
            AgentError::Conflict(_) => StatusCode::CONFLICT,
            AgentError::Invalid(_) => StatusCode::BAD_REQUEST,
            AgentError::Refused(_) => StatusCode::BAD_GATEWAY,
            AgentError::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
            AgentError::Forbidden(_) => StatusCode::FORBIDDEN,
            AgentError::Bug(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        (status, Json(self.0.to_api())).into_response()
    }
}

pub(super) type JsonResult<T> = Result<Json<T>, ErrorResponse>;

/// Parses a JSON body; an error becomes an API error.
pub(super) fn body<T: DeserializeOwned>(bytes: &Bytes) -> Result<T, ErrorResponse> {
    serde_json::from_slice(bytes)
        .map_err(|error| ErrorResponse(AgentError::Invalid(format!("the request's body: {error}"))))
}

async fn ask<T: Serialize>(
    services: &AgentContext,
    make: impl FnOnce(ReplySender<T>) -> Command,
) -> JsonResult<T> {
    Ok(Json(services.handle().ask(make).await?))
}

async fn status(State(services): State<AgentContext>) -> impl IntoResponse {
    ask(&services, Command::Status).await
}

async fn members(State(services): State<AgentContext>) -> impl IntoResponse {
    ask(&services, Command::Members).await
}

async fn admit(
    State(services): State<AgentContext>,
    bytes: Bytes,
) -> Result<Response, ErrorResponse> {
    let request: AdmitRequest = body(&bytes)?;
    Ok(ask(&services, |reply| Command::Admit(request, reply)).await?.into_response())
}

async fn introduce(
    State(services): State<AgentContext>,
    bytes: Bytes,
) -> Result<Response, ErrorResponse> {
    let bootstrap: BootstrapInfo = body(&bytes)?;
    Ok(ask(&services, |reply| Command::Introduce(bootstrap, reply)).await?.into_response())
}

async fn evict(
    State(services): State<AgentContext>,
    Path(node): Path<String>,
) -> impl IntoResponse {
    ask(&services, |reply| Command::Evict(node, reply)).await
}

async fn rejoin(State(services): State<AgentContext>) -> impl IntoResponse {
    ask(&services, Command::Rejoin).await
}

async fn document(State(services): State<AgentContext>) -> Result<Response, ErrorResponse> {
    let text = services.handle().ask(Command::DocumentText).await?;
    // As text: a JSON value would round long numbers.
    Ok(([(CONTENT_TYPE, "application/json")], text.as_str().to_owned()).into_response())
}

async fn write(
    State(services): State<AgentContext>,
    bytes: Bytes,
) -> Result<Response, ErrorResponse> {
    let request: WriteRequest = body(&bytes)?;
    Ok(ask(&services, |reply| Command::Write(request, reply)).await?.into_response())
}

async fn plan(State(services): State<AgentContext>) -> JsonResult<FleetPlan> {
    Ok(Json(services.plan().await?))
}

#[derive(Deserialize)]
struct LogQuery {
    limit: Option<usize>,
}

async fn log(
    State(services): State<AgentContext>,
    Query(query): Query<LogQuery>,
) -> impl IntoResponse {
    let limit = query.limit.unwrap_or(LOG_LIMIT);
    ask(&services, |reply| Command::Log(limit, reply)).await
}

async fn log_entry(
    State(services): State<AgentContext>,
    Path(id): Path<String>,
) -> JsonResult<HistoryEntry> {
    ask(&services, |reply| Command::Entry(id, reply)).await
}

async fn tickets(State(services): State<AgentContext>) -> impl IntoResponse {
    ask(&services, Command::Tickets).await
}

async fn create_ticket(
    State(services): State<AgentContext>,
    bytes: Bytes,
) -> Result<Response, ErrorResponse> {
    let request: TicketRequest = body(&bytes)?;
    Ok(ask(&services, |reply| Command::CreateTicket(request, reply)).await?.into_response())
}

async fn revoke_ticket(
    State(services): State<AgentContext>,
    Path(id): Path<String>,
) -> impl IntoResponse {
    ask(&services, |reply| Command::RevokeTicket(id, reply)).await
}

async fn ssh_info(
    State(services): State<AgentContext>,
    Path(node): Path<String>,
) -> impl IntoResponse {
    ask(&services, |reply| Command::SshInfo(node, reply)).await
}

#[derive(Deserialize)]
struct MeshQuery {
    node: Option<String>,
}

async fn mesh(
    State(services): State<AgentContext>,
    Query(query): Query<MeshQuery>,
) -> Result<Response, ErrorResponse> {
    Ok(Json(services.mesh(query.node).await?).into_response())
}

async fn echo(
    State(services): State<AgentContext>,
    bytes: Bytes,
) -> Result<Response, ErrorResponse> {
    let request: EchoRequest = body(&bytes)?;
    Ok(Json(services.echo(request).await?).into_response())
}

async fn metric_families(State(services): State<AgentContext>) -> impl IntoResponse {
    Ok::<_, ErrorResponse>(Json(services.metrics().await?))
}

async fn prometheus(State(services): State<AgentContext>) -> Result<Response, ErrorResponse> {
    let families = services.metrics().await?;
    let head = [(CONTENT_TYPE, metrics::CONTENT_TYPE)];
    Ok((head, metrics::render(&families)).into_response())
}

async fn exec(
    State(services): State<AgentContext>,
    bytes: Bytes,
) -> Result<Response, ErrorResponse> {
    let request: ExecRequest = body(&bytes)?;
    let events = services.exec(request).await?;
    let lines = unfold(events, |mut events| async {
        let event = events.recv().await?;
        let mut line = serde_json::to_vec(&event).ok()?;
        line.push(b'\n');
        Some((Ok::<_, Infallible>(Bytes::from(line)), events))
    });
    Ok(([(CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(lines)).into_response())
}

#[derive(Deserialize)]
struct TerminalQuery {
    rows: u16,
    columns: u16,
    term: String,
    #[serde(default)]
    argv: String,
}

async fn terminal(
    State(services): State<AgentContext>,
    Path(node): Path<String>,
    Query(query): Query<TerminalQuery>,
    request: Request<Body>,
) -> Result<Response, ErrorResponse> {
    let argv = if query.argv.is_empty() {
        Vec::new()
    } else {
        serde_json::from_str(&query.argv)
            .map_err(|error| AgentError::Invalid(format!("argv is not a JSON list: {error}")))?
    };
    let wanted =
        TerminalRequest { rows: query.rows, columns: query.columns, term: query.term, argv };
    let stream = services.terminal(node, wanted).await?;
    upgrade(request, "raptor-terminal", stream).await
}

async fn connect(
    State(services): State<AgentContext>,
    Path((node, port)): Path<(String, u16)>,
    request: Request<Body>,
) -> Result<Response, ErrorResponse> {
    let stream = services.connect(node, port).await?;
    upgrade(request, "raptor-stream", stream).await
}

/// For the gateway of this computer.
async fn service_port(
    State(services): State<AgentContext>,
    Path((node, port)): Path<(String, String)>,
    request: Request<Body>,
) -> Result<Response, ErrorResponse> {
    let stream = services.service_port(member_id(&node)?, port).await?;
    upgrade(request, "raptor-stream", stream).await
}

fn member_id(text: &str) -> Result<NodeId, AgentError> {
    text.parse().map_err(|_| AgentError::Invalid(format!("{text} is no member id")))
}

async fn relay(
    State(services): State<AgentContext>,
    Path(node): Path<String>,
    request: Request<Body>,
) -> Result<Response, ErrorResponse> {
    let stream = udp_over_stream::open(services.handle().clone(), member_id(&node)?).await?;
    upgrade(request, "raptor-stream", Box::new(stream)).await
}

/// Answers with status 101 and copies bytes between the caller and `stream`.
async fn upgrade(
    request: Request<Body>,
    protocol: &'static str,
    stream: Box<dyn Duplex>,
) -> Result<Response, ErrorResponse> {
    let (mut parts, _) = request.into_parts();
    let asked = parts.headers.get(UPGRADE).is_some_and(|value| value == protocol);
    let upgrade = axum::Extension::<hyper::upgrade::OnUpgrade>::from_request_parts(&mut parts, &())
        .await
        .ok()
        .filter(|_| asked)
        .ok_or_else(|| AgentError::Invalid(format!("this path needs `Upgrade: {protocol}`")))?;
    tokio::spawn(async move {
        if let Ok(upgraded) = upgrade.0.await {
            // Either end may close at any time, so an error has no meaning.
            let _ = carry(TokioIo::new(upgraded), stream).await;
        }
    });
    let headers = [(CONNECTION, "Upgrade"), (UPGRADE, protocol)];
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
}

#[derive(Deserialize)]
struct StopRequest {
    #[serde(default)]
    leave: bool,
}

async fn stop(
    State(services): State<AgentContext>,
    bytes: Bytes,
) -> Result<Response, ErrorResponse> {
    let request: StopRequest = body(&bytes)?;
    let leave = request.leave;
    Ok(ask(&services, |reply| Command::Stop { leave, reply }).await?.into_response())
}

/// How long open answers may take when the agent stops.
pub const STOP_GRACE: Duration = Duration::from_secs(1);

/// Opens the API's socket for this user only. The caller has the home's lock, so an existing socket belongs
/// to a dead agent.
///
/// # Errors
/// When the old socket cannot be removed or the new one cannot be created.
pub fn listen(home: &Home) -> std::io::Result<UnixListener> {
    let path = home.socket_file();
    match std::fs::remove_file(&path) {
        Ok(()) => {}
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    // The folder has mode 0700, so nobody can connect before the socket has mode 0600.
    std::fs::set_permissions(home.agent_folder(), Permissions::from_mode(0o700))?;
    let short = SocketPath::new(&path)?;
    let listener = UnixListener::bind(short.as_path())?;
    std::fs::set_permissions(&path, Permissions::from_mode(0o600))?;
    give_to_owner(&path);
    Ok(listener)
}
