//! Connects to an agent that was just started, on this computer or on a host.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use raptor_api::{ApiClient, ClientError};
use tokio::time::Instant;

use crate::config::Home;
use crate::executor::local_machine::startup_error_in;
use crate::executor::ssh_tunnel::{SshTunnel, TunnelError};
use crate::ssh::Host;

/// Time limit for the API of a new agent to answer: a computer that starts a hundred agents at once is
/// slow. It is shorter if the agent reports why it does not start.
const OPEN_TIMEOUT: Duration = Duration::from_secs(120);

/// Time limit for an agent that reported why it does not start. Its supervisor tries again, and the
/// cause may have been the previous agent.
const FAULT_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval between two attempts.
const OPEN_INTERVAL: Duration = Duration::from_millis(10);

/// Where an agent runs.
pub enum AgentLocation {
    Local {
        home: Home,
        /// Offset in its log, in bytes, at which this start begins.
        log_start: u64,
    },
    Host {
        host: Arc<dyn Host>,
        /// True if the agent runs as root and the login user is not root.
        sudo: bool,
    },
}

#[derive(Debug, thiserror::Error)]
pub enum OpenAgentError {
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("{}; {}", .0, TunnelError::HINT)]
    Tunnel(TunnelError),
    /// What the agent's log or SSH gives as the reason.
    #[error("{0}")]
    NotStarted(String),
}

/// Waits until the agent answers, and returns a client for it.
pub async fn open_agent(location: AgentLocation) -> Result<ApiClient, OpenAgentError> {
    match location {
        AgentLocation::Local { home, log_start } => {
            let client = ApiClient::new(&home.socket_file())?;
            wait_until_ready(&client, Some((home.log_file(), log_start)), || None).await?;
            Ok(client)
        }
        AgentLocation::Host { host, sudo } => {
            let tunnel = SshTunnel::open(host, sudo).map_err(OpenAgentError::Tunnel)?;
            let client = tunnel.client()?;
            wait_until_ready(&client, None, || tunnel.permanent_failure()).await?;
            Ok(client)
        }
    }
}

async fn wait_until_ready(
    client: &ApiClient,
    log: Option<(PathBuf, u64)>,
    permanent_failure: impl Fn() -> Option<String>,
) -> Result<(), OpenAgentError> {
    let mut deadline = Instant::now() + OPEN_TIMEOUT;
    let mut fault = None;
    loop {
        let error = match client.status().await {
            Ok(_) => return Ok(()),
            Err(error @ ClientError::Refused(_)) => return Err(error.into()),
            Err(error) => error,
        };
        if let Some(why) = permanent_failure() {
            return Err(OpenAgentError::NotStarted(why));
        }
        if Instant::now() > deadline {
            return Err(fault.map_or_else(|| error.into(), OpenAgentError::NotStarted));
        }
        tokio::time::sleep(OPEN_INTERVAL).await;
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
        assert!(
            matches!(answer, Err(OpenAgentError::Client(ClientError::Refused(_)))),
            "{answer:?}"
        );
    }
}
