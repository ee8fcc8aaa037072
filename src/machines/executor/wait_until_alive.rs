//! Connects to an agent that was just started, and waits until the members see it. Also detects
//! that the machine has died meanwhile, so that nobody waits in vain.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use raptor_api::error::format_error_chain;
use raptor_api::{ApiClient, ClientError};
use raptor_model::{Member, NodeId, Status};
use tokio::time::Instant;

use crate::compute::SupervisorRecord;
use crate::config::Home;
use crate::executor::WithHint;
use crate::executor::batch::BatchContext;
use crate::executor::batch::job::MachineToAdd;
use crate::executor::create::startup_error_in;
use crate::executor::ssh_tunnel::{SshTunnel, TunnelError};
use crate::infrastructure::Infrastructure;
use crate::ssh::{Command, Host};

/// How long the members may take to see one more machine. The timeout restarts whenever another
/// member appears, because a busy host sees many new machines one after the other.
const BECOME_ALIVE_TIMEOUT: Duration = Duration::from_secs(30);

const SEEN_INTERVAL: Duration = Duration::from_millis(20);

/// Waits until the member behind `client` reports `node` as alive.
///
/// # Errors
///
/// Fails if `node` is still not alive after 30 seconds in which no other member has become alive
/// either.
pub async fn wait_until_alive(client: &ApiClient, node: NodeId) -> Result<()> {
    wait_until_alive_in_batch(client, node, || false).await
}

/// Waits like [`wait_until_alive`], but the timeout does not run while `are_others_joining` returns
/// `true`. The machine may be able to reach the cluster only through newer members.
pub(super) async fn wait_until_alive_in_batch(
    client: &ApiClient,
    node: NodeId,
    are_others_joining: impl Fn() -> bool,
) -> Result<()> {
    let mut deadline = Instant::now() + BECOME_ALIVE_TIMEOUT;
    let mut most_alive = 0;
    loop {
        let mut alive_count = 0;
        let last_status = match client.members().await {
            Ok(members) => {
                alive_count = members.iter().filter(|member| is_alive(member)).count();
                match members.iter().find(|member| member.id == node) {
                    Some(member) if is_alive(member) => return Ok(()),
                    Some(member) => format!("its status is {}", member.status),
                    None => "it is not listed".to_owned(),
                }
            }
            Err(error) => format_error_chain(&error),
        };

        let now = Instant::now();
        if are_others_joining() || alive_count > most_alive {
            deadline = now + BECOME_ALIVE_TIMEOUT;
        }
        most_alive = most_alive.max(alive_count);

        if now > deadline {
            let seconds = BECOME_ALIVE_TIMEOUT.as_secs();
            let reason = format!("the members do not see it after {seconds} s: {last_status}");
            return Err(anyhow!(reason).context("wait for the members").with_hint(
                "its agent is running, but UDP to the members seems to be blocked; open their UDP port \
                 (4863, or the one in mesh.listen) in both directions",
            ));
        }
        tokio::time::sleep(SEEN_INTERVAL).await;
    }
}

impl BatchContext {
    /// Adds the driver's advice to the `error` that the members do not see a machine, if the driver
    /// knows what blocks it.
    pub(super) async fn add_driver_hint(
        &self,
        job: &MachineToAdd,
        error: anyhow::Error,
    ) -> anyhow::Error {
        let Ok(compute) = self.executor.driver(&job.record.compute_type) else { return error };
        match compute.obstacles().await {
            Ok(obstacles) if !obstacles.is_empty() => error.with_hint(obstacles.join("; ")),
            _ => error,
        }
    }
}

/// Returns whether a member is alive and has reported its facts, which may arrive a moment after
/// its status.
fn is_alive(member: &Member) -> bool {
    member.status == Status::Alive && member.protocol > 0
}

/// The time between two checks of a local machine's processes.
const LOCAL_INTERVAL: Duration = Duration::from_millis(100);

/// The time between two checks whether a machine is still reachable through SSH.
const REMOTE_INTERVAL: Duration = Duration::from_secs(3);

/// The number of consecutive failed checks after which a machine counts as unreachable.
const MISSES_MAX: u32 = 2;

/// A watcher that notices when the processes of a newly started local machine exit.
pub(super) struct LocalProcessWatch<'a> {
    home: &'a Home,
    /// The supervisor record from before this start, which must not be mistaken for the new one.
    before: Option<SupervisorRecord>,
    /// The offset in the agent's log, in bytes, at which the output of this start begins.
    pub(super) log_start: u64,
}

impl<'a> LocalProcessWatch<'a> {
    /// Starts the agent of the local machine in `home`, and returns a watcher for its processes.
    pub(super) fn start(infrastructure: &dyn Infrastructure, home: &'a Home) -> Result<Self> {
        let before = SupervisorRecord::read(home.root());
        Ok(Self { home, before, log_start: infrastructure.start_agent(home)? })
    }

    /// Waits until all processes of the machine have exited, and returns an error that says why. If
    /// only the agent dies, its supervisor restarts it.
    pub(super) async fn wait_for_exit(&self) -> anyhow::Error {
        let mut is_started = false;
        loop {
            let record = SupervisorRecord::read(self.home.root());
            let is_alive = record.is_some_and(|record| record.is_alive(self.home.root()));
            is_started |= is_alive || record != self.before;
            if is_started && !is_alive {
                let startup_error = startup_error_in(&self.home.log_file(), self.log_start);
                let cause = startup_error.unwrap_or_else(|| "its processes have exited".to_owned());
                return anyhow!(cause).context("wait for its agent");
            }
            tokio::time::sleep(LOCAL_INTERVAL).await;
        }
    }
}

/// Waits until `host` fails two checks in a row, and returns the last error. A check fails if the
/// open connection does not respond and no new connection can be made.
///
/// The agent's death is not detected, because the machine restarts its agent.
pub(super) async fn wait_until_unreachable(host: &dyn Host) -> anyhow::Error {
    let mut misses = 0;
    loop {
        tokio::time::sleep(REMOTE_INTERVAL).await;
        let failure = match host.run(Command::new(["true"])).await {
            Ok(_) => None,
            Err(_) => host.reconnect().await.err(),
        };
        let Some(error) = failure else {
            misses = 0;
            continue;
        };

        misses += 1;
        if misses == MISSES_MAX {
            return anyhow::Error::from(error).context("wait for the members");
        }
    }
}

/// How long a new agent may take until its API responds. A host that starts a hundred agents at
/// once is slow. The timeout is shortened if the agent logs a startup error.
const AGENT_START_TIMEOUT: Duration = Duration::from_secs(120);

/// How long to keep waiting for an agent that has logged a startup error. Its supervisor tries
/// again, and the previous agent may have caused the error.
const STARTUP_ERROR_TIMEOUT: Duration = Duration::from_secs(2);

const OPEN_INTERVAL: Duration = Duration::from_millis(10);

/// Where an agent runs, and so how to connect to it.
pub enum AgentLocation {
    /// The agent of a local machine, which is reached through its Unix socket.
    Local {
        /// The factory for the agent's client.
        infrastructure: Arc<dyn Infrastructure>,
        /// The agent's home directory, which has its socket and its log.
        home: Home,
        /// The offset in the agent's log, in bytes, from which to search for startup errors.
        log_start: u64,
    },
    /// An agent on another host, which is reached through SSH.
    Host {
        /// The open connection to the host.
        host: Arc<dyn Host>,
        /// Whether sudo is needed, because the agent runs as root and the login user is not root.
        sudo: bool,
    },
}

/// The reason why [`open_agent`] could not reach an agent.
#[derive(Debug, thiserror::Error)]
pub enum OpenAgentError {
    /// The agent was unreachable, or rejected the request for its status.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The local socket for the SSH tunnel could not be created.
    #[error("{}; {}", .0, TunnelError::HINT)]
    Tunnel(TunnelError),
    /// The agent is not running, for the reason that its log or the SSH session gives.
    #[error("{0}")]
    NotStarted(String),
}

/// Connects to an agent that may still be starting, and waits up to two minutes until its API
/// responds.
///
/// # Errors
///
/// Fails if the agent does not respond in time, rejects the request or logs a startup error, or if
/// SSH can never reach it.
pub async fn open_agent(location: AgentLocation) -> Result<ApiClient, OpenAgentError> {
    match location {
        AgentLocation::Local { infrastructure, home, log_start } => {
            let client = infrastructure.agent_client(&home)?;
            wait_until_ready(&client, Some((home.log_file(), log_start)), || None).await?;
            Ok(client)
        }
        AgentLocation::Host { host, sudo } => {
            let tunnel = SshTunnel::open(host, sudo).await.map_err(OpenAgentError::Tunnel)?;
            let client = tunnel.client()?;
            wait_until_ready(&client, None, || tunnel.permanent_failure()).await?;
            Ok(client)
        }
    }
}

/// Polls the agent's status until it responds. `log` is the path of its log, and the byte offset
/// from which to search for startup errors. `permanent_failure` returns a reason to give up at
/// once.
async fn wait_until_ready(
    client: &ApiClient,
    log: Option<(PathBuf, u64)>,
    permanent_failure: impl Fn() -> Option<String>,
) -> Result<(), OpenAgentError> {
    let mut deadline = Instant::now() + AGENT_START_TIMEOUT;
    let mut startup_error = None;
    loop {
        let error = match client.status().await {
            Ok(_) => return Ok(()),
            Err(error @ ClientError::Rejected(_)) => return Err(error.into()),
            Err(error) => error,
        };

        if let Some(reason) = permanent_failure() {
            return Err(OpenAgentError::NotStarted(reason));
        }
        if Instant::now() > deadline {
            return Err(startup_error.map_or_else(|| error.into(), OpenAgentError::NotStarted));
        }

        tokio::time::sleep(OPEN_INTERVAL).await;
        if startup_error.is_none() {
            startup_error = log.as_ref().and_then(|(path, start)| startup_error_in(path, *start));
            if startup_error.is_some() {
                deadline = deadline.min(Instant::now() + STARTUP_ERROR_TIMEOUT);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::{Arc, Mutex};

    use async_trait::async_trait;
    use raptor_api::transport::{RawRequest, RawResponse, json_response};
    use raptor_api::{ClientError, Transport};
    use raptor_model::identity::testing::key;
    use raptor_sys::process::ProcessStat;
    use tokio::time::{Instant, timeout};

    use super::*;
    use crate::executor::error_cause;
    use crate::ssh::host::BoxedStream;
    use crate::ssh::{CommandOutput, HostError, Script, SshCause, Upload, UploadOutcome};

    const COUNT: u8 = 9;

    /// A fake cluster whose members become alive one by one, `pause` apart.
    struct SlowCluster {
        began: Instant,
        pause: Duration,
    }

    fn node(number: u8) -> NodeId {
        key(number.into()).node_id()
    }

    impl SlowCluster {
        fn member(&self, number: u8) -> Member {
            let is_seen = self.began.elapsed() > self.pause * u32::from(number + 1);
            Member {
                role: raptor_model::Role::Full,
                id: node(number),
                name: format!("m{number}").parse().unwrap(),
                address: node(number).address(),
                status: if is_seen { Status::Alive } else { Status::Booting },
                server_type: String::new(),
                build: String::new(),
                protocol: 1,
                dc: "default".parse().unwrap(),
                compute_type: "local".to_owned(),
                endpoints: Vec::new(),
                nat: raptor_model::NatKind::default(),
                via: None,
                rtt_ms: None,
                joined_at: raptor_model::Timestamp::from_millis(0),
                labels: [].into(),
                restarting_for_ms: None,
                last_seen_at: None,
                is_rootless: false,
                ipv4: None,
                inside: None,
                stand_in: false,
                drained: false,
            }
        }
    }

    #[async_trait::async_trait]
    impl Transport for SlowCluster {
        async fn send(&self, _: RawRequest) -> Result<RawResponse, ClientError> {
            json_response(&(0..COUNT).map(|number| self.member(number)).collect::<Vec<_>>())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_for_a_machine_continues_while_others_become_alive() {
        let slow = SlowCluster { began: Instant::now(), pause: BECOME_ALIVE_TIMEOUT / 2 };
        wait_until_alive(&ApiClient::with_transport(Arc::new(slow)), node(COUNT - 1))
            .await
            .unwrap();
        let began = Instant::now();
        let standing = ApiClient::with_transport(Arc::new(SlowCluster {
            began,
            pause: BECOME_ALIVE_TIMEOUT * 2,
        }));
        let failure = wait_until_alive(&standing, node(COUNT - 1)).await.unwrap_err();
        assert!(error_cause(&failure).ends_with("its status is booting"), "{failure:?}");
        assert!(began.elapsed() < BECOME_ALIVE_TIMEOUT * 2);
    }

    fn record_of(child: &std::process::Child) -> SupervisorRecord {
        let process = ProcessStat::read(i32::try_from(child.id()).unwrap()).unwrap();
        SupervisorRecord { version: 1, pid: process.pid, start_ticks: process.start_ticks }
    }

    fn sleeper() -> std::process::Child {
        use std::os::unix::process::CommandExt;
        std::process::Command::new("sleep").arg("60").process_group(0).spawn().unwrap()
    }

    #[tokio::test]
    async fn waiting_for_a_local_machine_ends_when_its_processes_end() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::create_dir(directory.path().join("agent")).unwrap();
        let home = Home::new(directory.path());
        let mut earlier = sleeper();
        let record = record_of(&earlier);
        earlier.kill().and_then(|()| earlier.wait()).unwrap();
        record.write(directory.path()).unwrap();

        // A record of an earlier run does not count, and neither does a running machine.
        let before = SupervisorRecord::read(directory.path());
        let processes = LocalProcessWatch { home: &home, before, log_start: 0 };
        let pause = LOCAL_INTERVAL * 3;
        assert!(timeout(pause, processes.wait_for_exit()).await.is_err());
        let mut leader = sleeper();
        record_of(&leader).write(directory.path()).unwrap();
        assert!(timeout(pause, processes.wait_for_exit()).await.is_err());

        leader.kill().and_then(|()| leader.wait()).unwrap();
        let failure = timeout(Duration::from_secs(20), processes.wait_for_exit()).await.unwrap();
        assert_eq!(error_cause(&failure), "its processes have exited");
        std::fs::write(home.log_file(), "error: UDP port 7 is in use\n").unwrap();
        let failure = processes.wait_for_exit().await;
        assert_eq!(error_cause(&failure), "its agent failed to start: UDP port 7 is in use");
    }

    /// A host on which every command fails. The list says whether each reconnection succeeds.
    struct UnresponsiveHost(Mutex<Vec<bool>>);

    fn unreachable() -> HostError {
        let cause = SshCause::Unreachable { detail: "no route".to_owned() };
        HostError::new("m", "asking", cause)
    }

    #[async_trait]
    impl Host for UnresponsiveHost {
        fn name(&self) -> &'static str {
            "m"
        }
        async fn run(&self, _: Command) -> Result<CommandOutput, HostError> {
            Err(unreachable())
        }
        async fn reconnect(&self) -> Result<(), HostError> {
            let succeeds = self.0.lock().unwrap().remove(0);
            if succeeds { Ok(()) } else { Err(unreachable()) }
        }
        async fn script(&self, _: Script) -> Result<CommandOutput, HostError> {
            unimplemented!()
        }
        async fn upload(&self, _: Upload) -> Result<UploadOutcome, HostError> {
            unimplemented!()
        }
        async fn bridge(&self, _: Vec<String>, _: bool) -> Result<BoxedStream, HostError> {
            unimplemented!()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_for_a_remote_machine_ends_when_it_stays_unreachable() {
        let host = UnresponsiveHost(Mutex::new(vec![true, false, true, false, false]));
        let began = Instant::now();
        let failure = wait_until_unreachable(&host).await;
        assert!(error_cause(&failure).contains("no route"), "{failure:?}");
        assert_eq!(began.elapsed(), REMOTE_INTERVAL * 5, "it let in twice");
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_for_an_agent_ends_when_its_log_shows_a_startup_error() {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("agent.log");
        let earlier = "error: an old story\n";
        let text = format!("{earlier}INFO it begins\nerror: UDP port 7 is in use\n");
        std::fs::write(&log, text).unwrap();
        let client = ApiClient::new(&directory.path().join("agent.sock")).unwrap();
        let started = Instant::now();
        let start = u64::try_from(earlier.len()).unwrap();
        let error =
            wait_until_ready(&client, Some((log.clone(), start)), || None).await.unwrap_err();
        assert_eq!(error.to_string(), "its agent failed to start: UDP port 7 is in use");
        assert!(started.elapsed() < AGENT_START_TIMEOUT / 2);
        assert_eq!(startup_error_in(&log, start + 100), None);
    }

    /// Accepts one request and responds with an error. The test only checks that the client waits
    /// for a response.
    async fn refuse_one(socket: &Path) {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let listener = tokio::net::UnixListener::bind(socket).unwrap();
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.read_u8().await.unwrap();
        let response = b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\n\r\n";
        stream.write_all(response).await.unwrap();
        stream.read_to_end(&mut Vec::new()).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn slowly_starting_agent_is_waited_for() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("agent.sock");
        let client = ApiClient::new(&socket).unwrap();
        let agent = tokio::spawn(async move {
            tokio::time::sleep(Duration::from_secs(60)).await;
            // From here on, time passes by itself.
            tokio::time::resume();
            refuse_one(&socket).await;
        });
        let response = wait_until_ready(&client, None, || None).await;
        agent.abort();
        assert!(
            matches!(response, Err(OpenAgentError::Client(ClientError::Rejected(_)))),
            "{response:?}"
        );
    }
}
