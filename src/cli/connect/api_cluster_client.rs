//! Uses the API client as the connection through which plans are executed.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use raptor_api::error::chain;
use raptor_api::{
    AdmitRequest, ApiClient, BootstrapInfo, ClientError, Duplex, ExecEvent, ExecRequest, STOPPING,
    WriteRequest,
};
use raptor_machines::executor::local_machine::startup_error_in;
use raptor_machines::executor::{
    AgentConnector, AgentLocation, ClientFuture, ClusterClient, ClusterError,
};
use raptor_model::{Genesis, Member, NodeId};
use serde_json::Value;
use tokio::time::Instant;

use crate::cli::connect::ssh_tunnel::{SshTunnel, TunnelListener};

/// Time limit for the API of a new agent to answer: a computer that starts a hundred agents at once is
/// slow. It is shorter if the agent reports why it does not start.
const OPEN_TIMEOUT: Duration = Duration::from_secs(120);

/// Time limit for an agent that reported why it does not start. Its supervisor tries again, and the
/// cause may have been the previous agent.
const FAULT_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval between two attempts.
const OPEN_INTERVAL: Duration = Duration::from_millis(10);

/// Time limit for a program that is run on a member to read something.
const RUN_TIMEOUT: Duration = Duration::from_secs(10);

/// An agent that is reached through its API.
pub struct ApiClusterClient {
    client: ApiClient,
    /// Keeps the SSH tunnel open.
    _tunnel: Option<TunnelListener>,
}

impl ApiClusterClient {
    /// Uses an existing client.
    pub fn new(client: ApiClient) -> Self {
        Self { client, _tunnel: None }
    }
}

impl ClusterClient for ApiClusterClient {
    fn members(&self) -> ClientFuture<'_, Vec<Member>> {
        Box::pin(async { self.client.members().await.map_err(to_cluster_error) })
    }

    fn artefact(&self, digest: String) -> ClientFuture<'_, Vec<u8>> {
        Box::pin(async move { self.client.artefact(&digest).await.map_err(to_cluster_error) })
    }

    fn genesis(&self) -> ClientFuture<'_, Genesis> {
        Box::pin(async { Ok(self.client.status().await.map_err(to_cluster_error)?.genesis) })
    }

    fn document(&self) -> ClientFuture<'_, Value> {
        Box::pin(async { self.client.document().await.map_err(to_cluster_error) })
    }

    fn write(&self, request: WriteRequest) -> ClientFuture<'_, ()> {
        Box::pin(async move { self.client.write(&request).await.map_err(to_cluster_error) })
    }

    fn admit(&self, request: AdmitRequest) -> ClientFuture<'_, BootstrapInfo> {
        Box::pin(async move { self.client.admit(&request).await.map_err(to_cluster_error) })
    }

    fn introduce(&self, bootstrap: BootstrapInfo) -> ClientFuture<'_, ()> {
        Box::pin(async move { self.client.introduce(&bootstrap).await.map_err(to_cluster_error) })
    }

    fn evict(&self, node: String) -> ClientFuture<'_, ()> {
        Box::pin(async move { self.client.evict(&node).await.map_err(to_cluster_error) })
    }

    fn node(&self) -> ClientFuture<'_, NodeId> {
        Box::pin(async { Ok(self.client.status().await.map_err(to_cluster_error)?.node) })
    }

    fn relay(&self, far: NodeId) -> ClientFuture<'_, Box<dyn Duplex>> {
        Box::pin(async move {
            let stream = self.client.relay(far).await.map_err(to_cluster_error)?;
            Ok(Box::new(stream) as Box<dyn Duplex>)
        })
    }

    fn run(&self, node: NodeId, argv: Vec<String>) -> ClientFuture<'_, Option<i32>> {
        let timeout_ms = u64::try_from(RUN_TIMEOUT.as_millis()).unwrap_or(u64::MAX);
        Box::pin(async move {
            // An empty selector would select all members.
            let Ok(on) = node.to_string().parse() else { return Ok(None) };
            let request = ExecRequest { on, argv, timeout_ms, input: String::new() };
            let mut events = self.client.exec(&request).await.map_err(to_cluster_error)?;
            while let Some(event) = events.next().await.map_err(to_cluster_error)? {
                if let ExecEvent::Finished { exit_status, .. } = event {
                    return Ok(exit_status);
                }
            }
            Ok(None)
        })
    }
}

fn to_cluster_error(error: ClientError) -> ClusterError {
    match error {
        // The agent will not answer the next request.
        ClientError::Refused { error, .. } if error.message == STOPPING => {
            ClusterError::Unreachable(error.message)
        }
        ClientError::Refused { error, .. } => ClusterError::Refused(error),
        other => ClusterError::Unreachable(chain(&other)),
    }
}

/// Connects to agents for the execution of plans.
#[derive(Debug, Clone, Copy, Default)]
pub struct ApiConnector;

impl AgentConnector for ApiConnector {
    fn open(&self, way: AgentLocation) -> ClientFuture<'_, Arc<dyn ClusterClient>> {
        Box::pin(async move {
            let mut log = None;
            let (client, tunnel) = match way {
                AgentLocation::Local { home, log_start } => {
                    log = Some((home.log_file(), log_start));
                    (ApiClient::new(&home.socket_file()).map_err(to_cluster_error)?, None)
                }
                AgentLocation::Host { host, sudo } => {
                    let tunnel = TunnelListener::over(SshTunnel { host, sudo })
                        .map_err(|failure| ClusterError::Unreachable(failure.on_one_line()))?;
                    (ApiClient::new(tunnel.socket()).map_err(to_cluster_error)?, Some(tunnel))
                }
            };
            let lasting = || tunnel.as_ref().and_then(TunnelListener::lasting_failure);
            wait_until_ready(&client, log, lasting).await?;
            Ok(Arc::new(ApiClusterClient { client, _tunnel: tunnel }) as Arc<dyn ClusterClient>)
        })
    }
}

async fn wait_until_ready(
    client: &ApiClient,
    log: Option<(PathBuf, u64)>,
    lasting: impl Fn() -> Option<String>,
) -> Result<(), ClusterError> {
    let mut deadline = Instant::now() + OPEN_TIMEOUT;
    let mut fault = None;
    loop {
        match client.status().await {
            Ok(_) => return Ok(()),
            Err(error @ ClientError::Refused { .. }) => return Err(to_cluster_error(error)),
            Err(_) if lasting().is_some() => {
                return Err(ClusterError::Unreachable(lasting().unwrap_or_default()));
            }
            Err(error) if Instant::now() > deadline => {
                return Err(
                    fault.map_or_else(|| to_cluster_error(error), ClusterError::Unreachable)
                );
            }
            Err(_) => tokio::time::sleep(OPEN_INTERVAL).await,
        }
        if fault.is_none() {
            fault = log.as_ref().and_then(|(path, start)| startup_error_in(path, *start));
            if fault.is_some() {
                deadline = deadline.min(Instant::now() + FAULT_TIMEOUT);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[tokio::test]
    async fn waiting_for_an_agent_ends_when_its_log_shows_a_startup_error() {
        let folder = tempfile::tempdir().unwrap();
        let log = folder.path().join("agent.log");
        let earlier = "error: an old story\n";
        let text = format!("{earlier}INFO it begins\nerror: UDP port 7 is in use\n");
        std::fs::write(&log, text).unwrap();
        let client = ApiClient::new(&folder.path().join("agent.sock")).unwrap();
        let started = Instant::now();
        let start = u64::try_from(earlier.len()).unwrap();
        let error =
            wait_until_ready(&client, Some((log.clone(), start)), || None).await.unwrap_err();
        assert_eq!(error.to_string(), "its agent does not start: UDP port 7 is in use");
        assert!(started.elapsed() < OPEN_TIMEOUT / 2);
        assert_eq!(startup_error_in(&log, start + 100), None);
    }

    /// Sends any answer. The test only checks that the client waits for it.
    async fn refuse_one(socket: &Path) {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let listener = tokio::net::UnixListener::bind(socket).unwrap();
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.read_u8().await.unwrap();
        let answer = b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\n\r\n";
        stream.write_all(answer).await.unwrap();
        stream.read_to_end(&mut Vec::new()).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn slowly_starting_agent_is_waited_for() {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("agent.sock");
        let client = ApiClient::new(&socket).unwrap();
        let agent = tokio::spawn(async move {
            tokio::time::sleep(Duration::from_secs(60)).await;
            // From here on, time passes by itself.
            tokio::time::resume();
            refuse_one(&socket).await;
        });
        let answer = wait_until_ready(&client, None, || None).await;
        agent.abort();
        assert!(matches!(answer, Err(ClusterError::Refused(_))), "{answer:?}");
    }
}
