//! The API's socket, its handlers, and the transport for callers in the agent's own process.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::sync::LazyLock;
use std::time::Duration;

use async_trait::async_trait;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};
use hyper::service::Service as _;
use hyper_util::service::TowerToHyperService;
use raptor_api::request::{
    Evict, GetDocument, GetDocumentEntry, GetDocumentLog, GetFleetPlan, GetMesh, GetMetrics,
    GetSshInfo, GetStatus, ListMembers, ListTickets, OpenPort, OpenRelay, OpenServicePort,
    OpenTerminal, Rejoin, RevokeTicket, StopAgent,
};
use raptor_api::transport::{Body, RawRequest, RawResponse};
use raptor_api::{AgentError, ClientError, Transport, UpgradedStream, metrics};
use raptor_machines::config::Home;
use raptor_sys::files::{SocketPath, give_to_owner};
use tokio::net::UnixListener;

use crate::AgentContext;
use crate::handle::Command;
use crate::http::routes::{Routes, error_response, stream_of};
use crate::http::{apps, files, volumes};
use crate::net::udp_over_stream;

/// How long open answers may take when the agent stops.
pub const STOP_GRACE: Duration = Duration::from_secs(1);

/// Default number of lines in the document's log.
const LOG_LIMIT: u32 = 100;

static ROUTER: LazyLock<Router> = LazyLock::new(|| {
    let parts = [event_loop_routes, routes, apps::routes, volumes::routes, files::routes];
    parts.into_iter().fold(Routes::default(), |routes, add| add(routes)).into_router()
});

/// Opens the API's socket for this user only. The caller has the home's lock, so an existing socket belongs
/// to a dead agent.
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

/// Serves the API on `listener` until `stop` completes.
pub async fn serve(
    listener: UnixListener,
    agent: AgentContext,
    stop: impl Future<Output = ()> + Send + 'static,
) -> std::io::Result<()> {
    axum::serve(listener, ROUTER.clone().layer(Extension(agent))).with_graceful_shutdown(stop).await
}

/// Hands requests to the router without a connection, so it cannot upgrade one.
pub(crate) struct InProcess(pub(crate) AgentContext);

#[async_trait]
impl Transport for InProcess {
    async fn send(&self, request: RawRequest) -> Result<RawResponse, ClientError> {
        let mut request = request.into_http()?;
        request.extensions_mut().insert(self.0.clone());
        let Ok(response) = TowerToHyperService::new(ROUTER.clone()).call(request).await;
        Ok(response.map(|body| Body::wrap_stream(body.into_data_stream())))
    }
}

fn event_loop_routes(routes: Routes) -> Routes {
    routes
        .command(|GetStatus, reply| Command::Status(reply))
        .command(|StopAgent { leave }, reply| Command::Stop { leave, reply })
        .command(|ListMembers, reply| Command::Members(reply))
        .command(Command::Admit)
        .command(|Evict { node }, reply| Command::Evict(node, reply))
        .command(Command::Introduce)
        .command(|Rejoin, reply| Command::Rejoin(reply))
        .command(|ListTickets, reply| Command::Tickets(reply))
        .command(Command::CreateTicket)
        .command(|RevokeTicket { id }, reply| Command::RevokeTicket(id, reply))
        .command(Command::Write)
        .command(|GetDocumentLog { limit }, reply| {
            Command::Log(limit.unwrap_or(LOG_LIMIT) as usize, reply)
        })
        .command(|GetDocumentEntry { id }, reply| Command::Entry(id, reply))
        .command(|GetSshInfo { node }, reply| Command::SshInfo(node, reply))
}

fn routes(routes: Routes) -> Routes {
    routes
        .raw(|agent, GetDocument, _| async move {
            // As text: a JSON value would round long numbers.
            let text = agent.handle().ask(Command::DocumentText).await?;
            Ok(([(CONTENT_TYPE, "application/json")], text.as_str().to_owned()).into_response())
        })
        .json(|agent, GetFleetPlan| async move { agent.plan().await })
        .json(|agent, GetMesh { node }| async move { agent.mesh(node).await })
        .json(|agent, echo| async move { agent.echo(echo).await })
        .json(|agent, GetMetrics| async move { agent.metrics().await })
        .plain("/metrics", get(prometheus))
        .lines(|agent, exec| async move { agent.exec(exec).await.map(stream_of) })
        .upgrade(|agent, request: OpenTerminal| async move {
            let (node, terminal) = request.into_parts().map_err(|error| {
                AgentError::Invalid(format!("argv is not a JSON list: {error}"))
            })?;
            agent.terminal(node, terminal).await
        })
        .upgrade(|agent, OpenPort { node, port }| async move { agent.connect(node, port).await })
        .upgrade(|agent, OpenServicePort { node, port }| async move {
            agent.service_port(node, port).await
        })
        .upgrade(|agent, OpenRelay { node }| async move {
            let stream = udp_over_stream::open(agent.handle().clone(), node).await?;
            Ok(Box::new(stream) as UpgradedStream)
        })
}

async fn prometheus(Extension(agent): Extension<AgentContext>) -> Response {
    match agent.metrics().await {
        Ok(families) => {
            ([(CONTENT_TYPE, metrics::CONTENT_TYPE)], metrics::render(&families)).into_response()
        }
        Err(error) => error_response(error),
    }
}
