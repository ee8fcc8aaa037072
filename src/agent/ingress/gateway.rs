//! Hands this member's table of published ports to the gateway of the computer, and starts it if there is
//! none.
//!
//! The gateway is another process and may hang. So tables are numbered, a future of its own sends the latest
//! one, and whoever depends on a table waits for its number.

use std::collections::BTreeSet;
use std::future::pending;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use async_trait::async_trait;
use raptor_api::error::chain;
use raptor_gateway::client::{GatewayClient, GatewayClientError};
use raptor_machines::config::{GatewayConfig, Home};
use raptor_model::gateway::{GatewayPart, GatewayStatus, Listener, ListenerReport};
use raptor_model::version::is_newer;
use raptor_model::{BUILD, ClusterId, NodeId, TaskId};
use raptor_sys::clock::wall_clock;
use raptor_sys::files::{OWN_PROGRAM, build_id, create_folder, installed_program, outermost_home};
use raptor_sys::retry::{Backoff, Retryable as _};
use raptor_sys::systemd::{SystemdRun, UnitRole};
use tokio::process::Command;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::host::gateway::{Gateway, GatewayTable};
use crate::process::program::is_systemd_unit;
use crate::process::supervisor;

/// How long a new gateway may take until it answers.
const START_TIMEOUT: Duration = Duration::from_secs(10);
const START_INTERVAL: Duration = Duration::from_millis(10);

/// Pause before a gateway that has ended is started again.
const RESTART_DELAY: Duration = Duration::from_millis(50);

/// How often to ask whether a taken port has become free.
const TAKEN_INTERVAL: Duration = Duration::from_secs(5);

/// Pause after a table could not be sent.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How often to ask for the open requests of a task that drains.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How often to ask whether the gateway still answers.
const PING_INTERVAL: Duration = Duration::from_secs(3);

/// How long it must go on failing after its first failure to be a problem: the computer may be very busy.
const FAILING_TIME: Duration = Duration::from_secs(20);

/// Its unit, if systemd runs the agent: the gateway outlives it.
const UNIT: &str = "raptor-gateway";

/// What became of a table.
#[derive(Debug, Default)]
pub(crate) struct Published {
    /// Its number.
    pub(crate) table: u64,
    pub(crate) listeners: Vec<Listener>,
    /// See [`GatewayTable::port_owners`].
    pub(crate) port_owners: BTreeSet<TaskId>,
    /// One for each listener. None if the gateway has not taken the table.
    pub(crate) reports: Option<Vec<ListenerReport>>,
    /// Why it has not.
    pub(crate) error: Option<String>,
}

impl Published {
    pub(crate) fn outcomes(&self) -> impl Iterator<Item = (&Listener, &ListenerReport)> {
        self.listeners.iter().zip(self.reports.iter().flatten())
    }
}

/// Keeps the gateway up to date. Clones share everything.
#[derive(Clone)]
pub(crate) struct GatewayLink {
    gateway: Arc<dyn Gateway>,
    /// The latest table and its number, from 1.
    wanted: watch::Sender<(u64, GatewayTable)>,
    published: watch::Sender<Arc<Published>>,
    problem: watch::Sender<Option<String>>,
    is_root: watch::Sender<bool>,
}

/// What a drain waits for.
#[derive(Debug, Clone, Copy)]
pub(crate) enum OpenTraffic {
    /// HTTP requests whose response is not complete.
    Requests,
    /// Requests, TCP connections and UDP sources.
    All,
}

impl OpenTraffic {
    fn count(self, status: &GatewayStatus, task: &str) -> u64 {
        match self {
            Self::Requests => {
                let backends = status.backends.iter().filter(|backend| backend.task == task);
                backends.map(|backend| backend.requests).sum()
            }
            Self::All => status.open(task),
        }
    }
}

impl GatewayLink {
    pub(crate) fn new(gateway: Arc<dyn Gateway>) -> Self {
        Self {
            gateway,
            wanted: watch::Sender::default(),
            published: watch::Sender::default(),
            problem: watch::Sender::default(),
            is_root: watch::Sender::default(),
        }
    }

    /// Returns the table's number at once. An equal table keeps its number.
    pub(crate) fn publish(&self, next: GatewayTable) -> u64 {
        self.wanted.send_if_modified(|(number, table)| {
            let is_new = *number == 0 || *table != next;
            if is_new {
                (*number, *table) = (*number + 1, next);
            }
            is_new
        });
        self.wanted.borrow().0
    }

    pub(crate) fn published(&self) -> Arc<Published> {
        Arc::clone(&self.published.borrow())
    }

    /// See [`raptor_api::MemberReport::gateway_problem`].
    pub(crate) fn problem(&self) -> Option<String> {
        self.problem.borrow().clone()
    }

    /// See [`raptor_api::MemberReport::is_gateway_root`].
    pub(crate) fn is_root(&self) -> bool {
        *self.is_root.borrow()
    }

    /// Asks the gateway for ever while this member has listeners, and notifies `wake` of a new problem or
    /// its end. A gateway that hangs keeps its sockets, so nothing else shows it.
    pub(crate) async fn ping(self, wake: Arc<Notify>) {
        let mut failing_since: Option<Instant> = None;
        loop {
            sleep(PING_INTERVAL).await;
            let is_needed = !self.wanted.borrow().1.listeners.is_empty();
            let status = if is_needed { Some(self.gateway.status().await) } else { None };
            let is_root = matches!(status, Some(Ok(GatewayStatus { is_root: true, .. })));
            let error = status.and_then(|status| match status {
                Ok(_) => self.published().error.clone(),
                Err(error) => Some(chain(&error)),
            });
            failing_since = error.is_some().then(|| failing_since.unwrap_or_else(Instant::now));
            let is_lasting = failing_since.is_some_and(|since| since.elapsed() >= FAILING_TIME);
            let problem = error.filter(|_| is_lasting);
            let was =
                (self.problem.send_replace(problem.clone()), self.is_root.send_replace(is_root));
            if was != (problem, is_root) {
                wake.notify_one();
            }
        }
    }

    /// Waits until none of `traffic` is open to a task that drains since `table`.
    pub(crate) async fn drained(&self, table: u64, task: &TaskId, traffic: OpenTraffic) {
        let mut published = self.published.subscribe();
        loop {
            // Before that, the task may still get new requests. `self` keeps the sender.
            drop(published.wait_for(|now| now.table >= table && now.reports.is_some()).await);
            if self.published().listeners.is_empty()
                || self
                    .gateway
                    .status()
                    .await
                    .is_ok_and(|status| traffic.count(&status, &task.to_string()) == 0)
            {
                return;
            }
            sleep(DRAIN_POLL_INTERVAL).await;
        }
    }

    /// Sends each new table for ever, and notifies `wake` of the outcome.
    pub(crate) async fn run(self, wake: Arc<Notify>) {
        let mut wanted = self.wanted.subscribe();
        // Until then the gateway goes on with the table of the agent before.
        drop(wanted.wait_for(|(number, _)| *number > 0).await);
        loop {
            let (number, table) = wanted.borrow_and_update().clone();
            let answer = self.gateway.put(&table).await;
            let mut refusal = None;
            if let Err(error) = &answer {
                tracing::warn!(error = %chain(error), "ports are not published");
                refusal = Some(chain(error));
            }
            let published = Arc::new(Published {
                table: number,
                listeners: table.listeners,
                port_owners: table.port_owners,
                reports: answer.ok(),
                error: refusal,
            });
            self.published.send_replace(Arc::clone(&published));
            wake.notify_one();
            tokio::select! {
                Ok(()) = wanted.changed() => {}
                () = self.outdated(&published) => {}
            }
        }
    }

    /// Waits until the same table must be sent again.
    async fn outdated(&self, published: &Published) {
        if published.reports.is_none() {
            return sleep(RETRY_INTERVAL).await;
        }
        if published.listeners.is_empty() {
            return pending().await;
        }
        // A taken port may become free.
        let is_taken = published
            .outcomes()
            .any(|(listener, report)| listener.network.is_none() && report.error.is_some());
        let _ =
            timeout(if is_taken { TAKEN_INTERVAL } else { Duration::MAX }, self.gateway.ended())
                .await;
        sleep(RESTART_DELAY).await;
    }
}

/// The gateway of this computer.
pub(crate) struct LocalGateway {
    client: GatewayClient,
    home: Home,
    cluster: ClusterId,
    me: NodeId,
    /// Whether this agent has checked that the gateway runs its program.
    is_checked: AtomicBool,
}

impl LocalGateway {
    pub(crate) fn new(home: &Home, cluster: ClusterId, me: NodeId) -> Self {
        let client = GatewayClient::new(&home.gateway_folder());
        Self { client, home: home.clone(), cluster, me, is_checked: AtomicBool::new(false) }
    }
}

#[async_trait]
impl Gateway for LocalGateway {
    async fn put(&self, table: &GatewayTable) -> Result<Vec<ListenerReport>, GatewayClientError> {
        let running = self.client.status().await;
        let is_checked = self.is_checked.swap(true, Ordering::Relaxed);
        if table.listeners.is_empty()
            && matches!(running, Err(GatewayClientError::Unreachable { .. }))
        {
            // Nothing to publish and nothing to take back.
            return Ok(Vec::new());
        }
        // During a trial the old gateway stays, so that going back does not concern it.
        let replace = running.as_ref().is_ok_and(|status| {
            !is_checked && !supervisor::is_trial() && is_outdated(&self.home, status)
        });
        if (running.is_err() || replace)
            && let Err(error) = start_gateway(&self.home, replace)
        {
            tracing::warn!(%error, "the gateway cannot be started");
        }
        let GatewayTable { listeners, dead, machine, config, containers, workers, .. } =
            table.clone();
        let GatewayConfig { trusted_proxies, proxy_protocol_ports } = config;
        let (owner, part) = (
            self.me.to_string(),
            GatewayPart {
                cluster: self.cluster.to_string(),
                listeners,
                dead,
                machine,
                trusted_proxies,
                proxy_protocol_ports,
                containers,
                workers,
            },
        );
        let reports = (|| self.client.put(&owner, &part))
            .retry(Backoff::constant(START_INTERVAL).until(START_TIMEOUT))
            .when(|error| matches!(error, GatewayClientError::Unreachable { .. }))
            .await?;
        warn_of_missing_names(&part.listeners, &reports);
        Ok(reports)
    }

    async fn status(&self) -> Result<GatewayStatus, GatewayClientError> {
        self.client.status().await
    }

    async fn ended(&self) {
        self.client.ended().await;
    }
}

/// Containers then find only those services that run beside them, by Docker's own names.
fn warn_of_missing_names(listeners: &[Listener], reports: &[ListenerReport]) {
    let mut names =
        listeners.iter().zip(reports).filter(|(listener, _)| listener.network.is_some());
    if let Some(error) = names.find_map(|(_, report)| report.error.as_ref()) {
        tracing::warn!(%error, "the names of services do not lead to the gateway");
    }
}

/// Whether a running gateway should be replaced by this program. `local` members share one, and leave a newer
/// one alone.
pub(crate) fn is_outdated(home: &Home, gateway: &GatewayStatus) -> bool {
    let is_shared = outermost_home(home.root()) != home.root();
    gateway.build_id != build_id() && !(is_shared && is_newer(&gateway.build, BUILD))
}

/// Starts a gateway. Unless it shall `replace` a running one, it takes over only from an older version.
pub(crate) fn start_gateway(home: &Home, replace: bool) -> io::Result<()> {
    let mut command = if is_systemd_unit() {
        // A gateway that takes over runs beside its predecessor for a while. An upgraded agent keeps its
        // process id, so the time tells the agents apart.
        static NAME: LazyLock<String> =
            LazyLock::new(|| format!("{UNIT}-{}", wall_clock().as_millis()));
        let unit = SystemdRun::new(&NAME, UnitRole::Gateway);
        let mut command = unit.property("User=root").property("LimitNOFILE=1048576").command();
        command.arg(installed_program(Path::new(OWN_PROGRAM))?);
        command
    } else {
        let mut command = Command::new(OWN_PROGRAM);
        // Whatever ends the agent's process group must not end the gateway.
        command.as_std_mut().arg0("raptor").process_group(0);
        command
    };
    command.arg("--home").arg(home.root()).args(["agent", "gateway"]).current_dir("/");
    command.args(replace.then_some("--replace"));
    // A full disk must not keep the ports closed.
    let _ = create_folder(&home.gateway_folder());
    let log = home.gateway_folder().join(raptor_gateway::LOG_NAME);
    let log = std::fs::File::options().append(true).create(true).open(log);
    command.stdin(Stdio::null()).stdout(Stdio::null());
    command.stderr(log.map_or_else(|_| Stdio::null(), Stdio::from));
    command.spawn().map(drop)
}
