//! Serves the metrics of all members on a loopback port, if the setting `metrics.port` asks for it.
//!
//! Prometheus cannot scrape a unix socket, and the API's socket would give it control of the
//! cluster. This port has only two read-only routes: `/targets` for service discovery, and
//! `/members/NODE/metrics`.

use std::collections::VecDeque;
use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::Context as _;
use axum::extract::{Path, State};
use axum::http::HeaderMap;
use axum::http::header::{CONTENT_TYPE, HOST};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Json, Router};
use futures_util::FutureExt as _;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use raptor_api::request::GetMetrics;
use raptor_api::{AgentError, metrics};
use raptor_model::timeouts::ACCEPT_PAUSE;
use raptor_model::{Purpose, Status};
use raptor_sys::http::is_loopback_host;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use crate::cluster::controller_driver::{Controller, ReconcileResult, Requeue};
use crate::cluster::view::ClusterView;
use crate::server::context::AgentContext;
use crate::server::routes::error_response;
use crate::server::usage::call_in_time;

/// Any local user can connect, so these two limits keep a client from using up the agent's file
/// descriptors.
const CONNECTIONS_MAX: usize = 64;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(20);

/// Opens and closes the port as the setting changes.
pub(crate) struct MetricsListener {
    agent: AgentContext,
    /// Contains the task that serves the port, while the port is open.
    server: JoinSet<()>,
}

impl MetricsListener {
    pub(crate) fn new(agent: AgentContext) -> Self {
        Self { agent, server: JoinSet::new() }
    }
}

impl Controller for MetricsListener {
    const NAME: &'static str = "metrics-port";
    type Input = Option<u16>;

    fn input(view: &ClusterView) -> Option<u16> {
        // A worker may not request the metrics of other members.
        if !view.own_role().may(Purpose::CommandMembers) {
            return None;
        }
        view.document.metrics_port
    }

    async fn reconcile(&mut self, port: &Option<u16>) -> ReconcileResult {
        self.server.shutdown().await;
        let Some(port) = *port else { return Ok(Requeue::OnChange) };

        // Of several members on one host, only the first gets the port. The others retry, and take
        // over if it exits.
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
            .await
            .with_context(|| format!("cannot listen on 127.0.0.1:{port} (metrics.port)"))?;

        let router = Router::new()
            .route("/targets", get(targets))
            .route("/members/{node}/metrics", get(member_metrics))
            .with_state(self.agent.clone());
        self.server.spawn(serve(listener, router).boxed());
        Ok(Requeue::OnChange)
    }
}

/// Serves HTTP on `listener` forever. Dropping the future closes all open connections.
async fn serve(listener: TcpListener, router: Router) {
    let mut connections = JoinSet::new();
    let mut oldest_first = VecDeque::<AbortHandle>::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };

        while connections.try_join_next().is_some() {}
        oldest_first.retain(|connection| !connection.is_finished());

        // If the new connection had to wait, a few idle connections would make every scrape time
        // out.
        if oldest_first.len() >= CONNECTIONS_MAX
            && let Some(oldest) = oldest_first.pop_front()
        {
            oldest.abort();
        }
        oldest_first.push_back(connections.spawn(serve_connection(stream, router.clone()).boxed()));
    }
}

async fn serve_connection(stream: TcpStream, router: Router) {
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));

    // The client notices a failure itself, and Prometheus records it.
    let _ = timeout(CONNECTION_TIMEOUT, connection).await;
}

/// Lists the members in the format of <https://prometheus.io/docs/prometheus/latest/http_sd/>.
async fn targets(State(agent): State<AgentContext>, headers: HeaderMap) -> Response {
    let response = async {
        let address = loopback_host(&headers)?;

        // A failed member stays a target, so that its metric `up` becomes 0.
        let mut members = agent.cluster().members().await?;
        members.retain(|member| member.status != Status::Booting);

        let groups = members.iter().map(|member| {
            let path = format!("/members/{}/metrics", member.name);
            let labels = json!({"instance": member.name, "__metrics_path__": path});
            json!({"targets": [address], "labels": labels})
        });
        Ok(Json(groups.collect::<Vec<_>>()).into_response())
    };
    response.await.unwrap_or_else(error_response)
}

async fn member_metrics(
    State(agent): State<AgentContext>,
    Path(node): Path<String>,
    headers: HeaderMap,
) -> Response {
    let response = async {
        loopback_host(&headers)?;

        let member = agent.cluster().find_member(node).await?;
        let families = call_in_time(&agent, &member, &GetMetrics).await?;
        Ok(([(CONTENT_TYPE, metrics::CONTENT_TYPE)], metrics::render(&families)).into_response())
    };
    response.await.unwrap_or_else(error_response)
}

/// Returns the request's `Host` header.
///
/// # Errors
///
/// Fails unless the header names the loopback interface. Otherwise a web page could read the
/// metrics through DNS rebinding.
fn loopback_host(headers: &HeaderMap) -> Result<&str, AgentError> {
    let host = headers.get(HOST).and_then(|host| host.to_str().ok());
    host.filter(|host| is_loopback_host(host)).ok_or_else(|| {
        AgentError::Forbidden("the Host header must be 127.0.0.1 or localhost".to_owned())
    })
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn idle_connections_do_not_delay_a_scrape() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut server = JoinSet::new();
        server.spawn(serve(listener, Router::new().route("/", get(async || "metrics"))));

        let mut idle = Vec::new();
        for _ in 0..2 * CONNECTIONS_MAX {
            idle.push(TcpStream::connect(address).await.unwrap());
        }

        let mut scrape = TcpStream::connect(address).await.unwrap();
        scrape.write_all(b"GET / HTTP/1.0\r\n\r\n").await.unwrap();
        let mut response = String::new();
        timeout(CONNECTION_TIMEOUT / 2, scrape.read_to_string(&mut response))
            .await
            .unwrap()
            .unwrap();
        assert!(response.ends_with("metrics"), "{response}");
    }
}
