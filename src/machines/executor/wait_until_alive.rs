//! Connects to an agent that was just started, and waits until the members see it. Detects that the machine
//! has ended meanwhile, so that nobody waits in vain.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use raptor_api::error::chain;
use raptor_api::{ApiClient, ClientError};
use raptor_model::{Member, NodeId, Status};
use tokio::time::Instant;

use crate::compute::SupervisorRecord;
use crate::config::Home;
use crate::executor::WithHint;
use crate::executor::batch::{BatchContext, MachineToAdd};
use crate::executor::create::startup_error_in;
use crate::executor::ssh_tunnel::{SshTunnel, TunnelError};
use crate::infrastructure::Infrastructure;
use crate::ssh::{Command, Host};

/// How long the members may take to see one more machine. The time starts again whenever another member
/// appears, because a busy computer sees many new machines one after the other.
const SEEN_TIMEOUT: Duration = Duration::from_secs(30);

const SEEN_INTERVAL: Duration = Duration::from_millis(20);

pub async fn wait_until_alive(client: &ApiClient, node: NodeId) -> Result<()> {
    wait_while_others_come(client, node, || false).await
}

/// Like [`wait_until_alive`], but the time limit does not run while `are_coming` is true: the machine may
/// only be able to reach the members through newer ones.
pub(super) async fn wait_while_others_come(
    client: &ApiClient,
    node: NodeId,
    are_coming: impl Fn() -> bool,
) -> Result<()> {
    let mut deadline = Instant::now() + SEEN_TIMEOUT;
    let mut most = 0;
    loop {
        let mut count = 0;
        let last = match client.members().await {
            Ok(members) => {
                count = members.iter().filter(|member| is_alive(member)).count();
                match members.iter().find(|member| member.id == node) {
                    Some(member) if is_alive(member) => return Ok(()),
                    Some(member) => format!("its status is {}", member.status),
                    None => "it is not listed".to_owned(),
                }
            }
            Err(error) => chain(&error),
        };
        let now = Instant::now();
        if are_coming() || count > most {
            deadline = now + SEEN_TIMEOUT;
        }
        most = most.max(count);
        if now > deadline {
            let seconds = SEEN_TIMEOUT.as_secs();
            let why = format!("the members do not see it after {seconds} s: {last}");
            return Err(anyhow!(why).context("wait for the members").with_hint(
                "its agent runs, but UDP to the members seems to be blocked; open their UDP port \
                 (4863, or the one in mesh.listen) in both directions",
            ));
        }
        tokio::time::sleep(SEEN_INTERVAL).await;
    }
}

impl BatchContext {
    /// Adds what the driver knows about the cause when the members do not see a machine.
    pub(super) async fn explained(
        &self,
        job: &MachineToAdd,
        error: anyhow::Error,
    ) -> anyhow::Error {
        let Ok(compute) = self.executor.compute(&job.record.compute_type) else { return error };
        match compute.obstacles().await {
            Ok(obstacles) if !obstacles.is_empty() => error.with_hint(obstacles.join("; ")),
            _ => error,
        }
    }
}

/// A machine's facts may arrive a moment after its status.
fn is_alive(member: &Member) -> bool {
    member.status == Status::Alive && member.protocol > 0
}

/// Time between two checks of a local machine's processes.
const LOCAL_INTERVAL: Duration = Duration::from_millis(100);

/// Time between two checks of a machine behind SSH.
const REMOTE_INTERVAL: Duration = Duration::from_secs(3);

/// Number of failed checks in a row that count as an end.
const MISSES_MAX: u32 = 2;

pub(super) struct LocalProcessWatch<'a> {
    home: &'a Home,
    before: Option<SupervisorRecord>,
    /// Offset in the log, in bytes, at which this start begins.
    pub(super) log_start: u64,
}

impl<'a> LocalProcessWatch<'a> {
    pub(super) fn start(infrastructure: &dyn Infrastructure, home: &'a Home) -> Result<Self> {
        let before = SupervisorRecord::read(home.root());
        Ok(Self { home, before, log_start: infrastructure.start_agent(home)? })
    }

    /// Waits until all processes of the machine have ended. If only the agent dies, its supervisor restarts
    /// it.
    pub(super) async fn ended(&self) -> anyhow::Error {
        let mut is_started = false;
        loop {
            let record = SupervisorRecord::read(self.home.root());
            let is_alive = record.is_some_and(|record| record.is_alive(self.home.root()));
            is_started |= is_alive || record != self.before;
            if is_started && !is_alive {
                let fault = startup_error_in(&self.home.log_file(), self.log_start);
                let cause = fault.unwrap_or_else(|| "its processes have ended".to_owned());
                return anyhow!(cause).context("wait for its agent");
            }
            tokio::time::sleep(LOCAL_INTERVAL).await;
        }
    }
}

/// Waits until a machine behind SSH fails two checks in a row: no answer on the open connection, and no new
/// connection. If only the agent dies, the machine restarts it.
pub(super) async fn out_of_reach(host: &dyn Host) -> anyhow::Error {
    let mut misses = 0;
    loop {
        tokio::time::sleep(REMOTE_INTERVAL).await;
        let refusal = match host.run(Command::new(["true"])).await {
            Ok(_) => None,
            Err(_) => host.reconnect().await.err(),
        };
        misses = if refusal.is_some() { misses + 1 } else { 0 };
        if let Some(refusal) = refusal.filter(|_| misses == MISSES_MAX) {
            return anyhow::Error::from(refusal).context("wait for the members");
        }
    }
}

/// Time limit for the API of a new agent to answer: a computer that starts a hundred agents at once is
/// slow. It is shorter if the agent reports why it does not start.
const OPEN_TIMEOUT: Duration = Duration::from_secs(120);

/// Time limit for an agent that reported why it does not start. Its supervisor tries again, and the
/// cause may have been the previous agent.
const FAULT_TIMEOUT: Duration = Duration::from_secs(2);

const OPEN_INTERVAL: Duration = Duration::from_millis(10);

pub enum AgentLocation {
    Local {
        infrastructure: Arc<dyn Infrastructure>,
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
    use crate::ssh::{CommandOutput, HostError, Script, SshCause, Upload, Uploaded};

    const COUNT: u8 = 9;

    /// Members that become visible one by one, `pause` apart.
    struct Slow {
        began: Instant,
        pause: Duration,
    }

    fn node(number: u8) -> NodeId {
        key(number.into()).node_id()
    }

    impl Slow {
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
                ipv4: None,
                inside: None,
                stand_in: false,
                drained: false,
            }
        }
    }

    #[async_trait::async_trait]
    impl Transport for Slow {
        async fn send(&self, _: RawRequest) -> Result<RawResponse, ClientError> {
            json_response(&(0..COUNT).map(|number| self.member(number)).collect::<Vec<_>>())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_for_a_machine_continues_while_others_become_alive() {
        let slow = Slow { began: Instant::now(), pause: SEEN_TIMEOUT / 2 };
        wait_until_alive(&ApiClient::over(Arc::new(slow)), node(COUNT - 1)).await.unwrap();
        let began = Instant::now();
        let standing = ApiClient::over(Arc::new(Slow { began, pause: SEEN_TIMEOUT * 2 }));
        let failure = wait_until_alive(&standing, node(COUNT - 1)).await.unwrap_err();
        assert!(error_cause(&failure).ends_with("its status is booting"), "{failure:?}");
        assert!(began.elapsed() < SEEN_TIMEOUT * 2);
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
        let folder = tempfile::tempdir().unwrap();
        std::fs::create_dir(folder.path().join("agent")).unwrap();
        let home = Home::new(folder.path());
        let mut earlier = sleeper();
        let record = record_of(&earlier);
        earlier.kill().and_then(|()| earlier.wait()).unwrap();
        record.write(folder.path()).unwrap();

        // A record of an earlier run does not count, and neither does a running machine.
        let before = SupervisorRecord::read(folder.path());
        let processes = LocalProcessWatch { home: &home, before, log_start: 0 };
        let pause = LOCAL_INTERVAL * 3;
        assert!(timeout(pause, processes.ended()).await.is_err());
        let mut leader = sleeper();
        record_of(&leader).write(folder.path()).unwrap();
        assert!(timeout(pause, processes.ended()).await.is_err());

        leader.kill().and_then(|()| leader.wait()).unwrap();
        let failure = timeout(Duration::from_secs(20), processes.ended()).await.unwrap();
        assert_eq!(error_cause(&failure), "its processes have ended");
        std::fs::write(home.log_file(), "error: UDP port 7 is in use\n").unwrap();
        let failure = processes.ended().await;
        assert_eq!(error_cause(&failure), "its agent does not start: UDP port 7 is in use");
    }

    /// A host that answers no request. The list says whether each reconnection succeeds.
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
            let lets_in = self.0.lock().unwrap().remove(0);
            if lets_in { Ok(()) } else { Err(unreachable()) }
        }
        async fn script(&self, _: Script) -> Result<CommandOutput, HostError> {
            unimplemented!()
        }
        async fn upload(&self, _: Upload) -> Result<Uploaded, HostError> {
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
        let failure = out_of_reach(&host).await;
        assert!(error_cause(&failure).contains("no route"), "{failure:?}");
        assert_eq!(began.elapsed(), REMOTE_INTERVAL * 5, "it let in twice");
    }

    #[tokio::test(start_paused = true)]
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
