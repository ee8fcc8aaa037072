//! Sends this member's table of published ports to the host's gateway, and starts the gateway if
//! necessary.
//!
//! The gateway is a separate process and may hang. Tables are therefore numbered, and a dedicated
//! future sends the latest one. Code that depends on a table waits until its number has been
//! published.

use std::collections::BTreeSet;
use std::future::pending;
use std::io;
use std::net::Ipv4Addr;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use async_trait::async_trait;
use raptor_api::error::format_error_chain;
use raptor_gateway::client::{GatewayClient, GatewayClientError};
use raptor_machines::config::{GatewayConfig, Home};
use raptor_machines::fence_notice::FenceNotice;
use raptor_machines::program::is_systemd_unit;
use raptor_model::gateway::{GatewayStatus, Listener, ListenerReport, RoutingTablePart};
use raptor_model::timeouts::GATEWAY_START_TIMEOUT;
use raptor_model::version::is_newer;
use raptor_model::{ClusterId, NodeId, RELEASE_VERSION, TaskId};
use raptor_sys::clock::wall_clock;
use raptor_sys::files::{OWN_BINARY, build_id, create_directory, installed_binary, outermost_home};
use raptor_sys::retry::{Backoff, Retryable as _};
use raptor_sys::systemd::{SystemdRun, UnitRole};
use tokio::process::Command;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::host::gateway::{Gateway, GatewayTable};
use crate::ingress::url_check::UrlChecks;
use crate::process::supervisor;

const START_INTERVAL: Duration = Duration::from_millis(10);

/// The delay before a gateway that has exited is restarted.
const RESTART_DELAY: Duration = Duration::from_millis(50);

/// How often to retry opening a port that is in use by another process.
const PORT_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The delay before retrying after a table could not be sent to the gateway.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How often to poll the gateway for the open requests of a draining task.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How often to check that the gateway still responds.
const PING_INTERVAL: Duration = Duration::from_secs(3);

/// How long the gateway must keep failing before a problem is reported. A short failure may just
/// mean a busy host.
const FAILURE_GRACE_PERIOD: Duration = Duration::from_secs(20);

/// The name prefix of the gateway's systemd unit. The gateway has its own unit so that it outlives
/// the agent.
const UNIT: &str = "raptor-gateway";

/// The outcome of sending a table of listeners to the gateway.
#[derive(Debug, Default)]
pub(crate) struct PublishOutcome {
    /// The sequence number of the table, or 0 if no table has been sent yet.
    pub(crate) table: u64,
    pub(crate) listeners: Vec<Listener>,
    /// See [`GatewayTable::port_owners`].
    pub(crate) port_owners: BTreeSet<TaskId>,
    /// Whether the settings trust a proxy on this host, which should then forward ports 80 and 443.
    pub(crate) has_local_proxy: bool,
    /// The gateway's report for each listener, in the same order. `None` if the gateway has not
    /// accepted the table.
    pub(crate) reports: Option<Vec<ListenerReport>>,
    /// The error from sending the table, if the gateway has not accepted it.
    pub(crate) error: Option<String>,
}

impl PublishOutcome {
    /// Pairs each listener with the gateway's report. Yields nothing if the gateway has not
    /// accepted the table.
    pub(crate) fn outcomes(&self) -> impl Iterator<Item = (&Listener, &ListenerReport)> {
        self.listeners.iter().zip(self.reports.iter().flatten())
    }
}

/// A handle that keeps the gateway's table up to date and monitors the gateway. Clones share their
/// state.
#[derive(Clone)]
pub(crate) struct GatewayLink {
    gateway: Arc<dyn Gateway>,
    /// The sequence number and the content of the latest table. The first table has number 1.
    wanted: watch::Sender<(u64, GatewayTable)>,
    published: watch::Sender<Arc<PublishOutcome>>,
    problem: watch::Sender<Option<String>>,
    is_root: watch::Sender<bool>,
    peer_ports: watch::Sender<BTreeSet<u16>>,
    url_checks: UrlChecks,
}

/// The kind of traffic that must finish before a task counts as drained.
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
            Self::All => status.in_flight(task),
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
            peer_ports: watch::Sender::default(),
            url_checks: UrlChecks::default(),
        }
    }

    /// Queues a table for the gateway, and returns its sequence number without waiting.
    /// A table that equals the previous one keeps the same number.
    pub(crate) fn publish(&self, next: GatewayTable) -> u64 {
        self.wanted.send_if_modified(|(number, table)| {
            let is_new = *number == 0 || *table != next;
            if is_new {
                *number += 1;
                *table = next;
            }
            is_new
        });
        self.wanted.borrow().0
    }

    pub(crate) fn last_publish_outcome(&self) -> Arc<PublishOutcome> {
        Arc::clone(&self.published.borrow())
    }

    /// Returns the reports in `published`, with the results of [`Self::check_urls`].
    pub(crate) fn checked_reports(&self, published: &PublishOutcome) -> Vec<ListenerReport> {
        self.url_checks.reports(published)
    }

    /// Keeps checking the URLs whose ports the gateway does not have. Never returns.
    pub(crate) async fn check_urls(self, wake: Arc<Notify>) {
        self.url_checks.clone().run(self.published.subscribe(), wake).await;
    }

    /// Returns the gateway's lasting failure, if any. See
    /// [`raptor_planner::services::member_report::MemberReport::gateway_problem`].
    pub(crate) fn problem(&self) -> Option<String> {
        self.problem.borrow().clone()
    }

    /// Returns whether the gateway runs as root. See [`raptor_planner::services::member_report::MemberReport::is_gateway_root`].
    pub(crate) fn is_root(&self) -> bool {
        *self.is_root.borrow()
    }

    /// Returns the ports on the mesh at which the gateway serves the gateways of other members.
    pub(crate) fn peer_ports(&self) -> BTreeSet<u16> {
        self.peer_ports.borrow().clone()
    }

    /// Asks the gateway for [`Self::peer_ports`], which only the rules for workers need.
    async fn update_peer_ports(&self, table: &GatewayTable) {
        if table.workers.is_empty()
            || table.listeners.is_empty()
            || table.machine.mesh_addresses.is_empty()
        {
            self.peer_ports.send_replace(BTreeSet::new());
        } else if let Ok(status) = self.gateway.status().await {
            let is_own =
                |address: &&SocketAddr| table.machine.mesh_addresses.contains(&address.ip());
            let own = status.peer_addresses.iter().filter(is_own);
            self.peer_ports.send_replace(own.map(SocketAddr::port).collect());
        }
    }

    /// Pings the gateway while this member has listeners, and notifies `wake` when its state
    /// changes. Never returns. Only a ping detects a hanging gateway, because its sockets stay
    /// open.
    pub(crate) async fn ping_periodically(self, wake: Arc<Notify>) {
        let mut failing_since: Option<Instant> = None;
        let mut web_ports = GatewayStatus::default().web_ports;
        loop {
            sleep(PING_INTERVAL).await;
            let is_needed = !self.wanted.borrow().1.listeners.is_empty();
            let status = if is_needed { Some(self.gateway.status().await) } else { None };
            let is_root = matches!(status, Some(Ok(GatewayStatus { is_root: true, .. })));
            if let Some(Ok(status)) = &status
                && status.web_ports != web_ports
            {
                // The listeners may have moved. Sending the table again yields their new addresses.
                web_ports = status.web_ports;
                self.wanted.send_modify(|_| {});
            }

            let error = status.and_then(|status| match status {
                Ok(_) => self.last_publish_outcome().error.clone(),
                Err(error) => Some(format_error_chain(&error)),
            });

            if error.is_some() {
                failing_since.get_or_insert_with(Instant::now);
            } else {
                failing_since = None;
            }
            let is_lasting =
                failing_since.is_some_and(|since| since.elapsed() >= FAILURE_GRACE_PERIOD);
            let problem = if is_lasting { error } else { None };

            let previous_problem = self.problem.send_replace(problem.clone());
            let was_root = self.is_root.send_replace(is_root);
            if previous_problem != problem || was_root != is_root {
                wake.notify_one();
            }
        }
    }

    /// Waits until the gateway has no open `traffic` to `task`.
    /// `table` is the number of the first table that marks the task as draining.
    pub(crate) async fn wait_until_drained(&self, table: u64, task: &TaskId, traffic: OpenTraffic) {
        let mut published = self.published.subscribe();
        loop {
            // Until the gateway has that table, the task may get new requests. Waiting cannot fail,
            // because `self` keeps the sender.
            drop(
                published
                    .wait_for(|latest| latest.table >= table && latest.reports.is_some())
                    .await,
            );
            if self.last_publish_outcome().listeners.is_empty()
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

    /// Sends each new table to the gateway, and notifies `wake` of the outcome. Never returns.
    pub(crate) async fn run(self, wake: Arc<Notify>) {
        let mut wanted = self.wanted.subscribe();
        // Until the first table is ready, the gateway keeps using the table of the previous agent.
        drop(wanted.wait_for(|(number, _)| *number > 0).await);
        loop {
            let (number, table) = wanted.borrow_and_update().clone();
            let response = self.gateway.put(&table).await;
            self.update_peer_ports(&table).await;
            let mut failure = None;
            if let Err(error) = &response {
                tracing::warn!(error = %format_error_chain(error), "ports are not published");
                failure = Some(format_error_chain(error));
            }
            let mut proxies = table.config.trusted_proxies.iter();
            let published = Arc::new(PublishOutcome {
                table: number,
                listeners: table.listeners,
                port_owners: table.port_owners,
                has_local_proxy: proxies.any(|range| range.contains(Ipv4Addr::LOCALHOST.into())),
                reports: response.ok(),
                error: failure,
            });
            self.published.send_replace(Arc::clone(&published));
            wake.notify_one();
            tokio::select! {
                Ok(()) = wanted.changed() => {}
                () = self.wait_until_resend_is_due(&published) => {}
            }
        }
    }

    /// Waits until an unchanged table must be sent again: after a failure, a port conflict or the
    /// gateway's exit.
    async fn wait_until_resend_is_due(&self, published: &PublishOutcome) {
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
        let limit = if is_taken { PORT_RETRY_INTERVAL } else { Duration::MAX };
        let _ = timeout(limit, self.gateway.ended()).await;
        sleep(RESTART_DELAY).await;
    }
}

/// The gateway process on this host, which is started on demand.
pub(crate) struct LocalGateway {
    client: GatewayClient,
    home: Home,
    cluster: ClusterId,
    me: NodeId,
    /// Whether this agent has checked that the gateway runs the same binary as the agent.
    is_checked: AtomicBool,
}

impl LocalGateway {
    pub(crate) fn new(home: &Home, cluster: ClusterId, me: NodeId) -> Self {
        let client = GatewayClient::new(&home.gateway_directory());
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
            // There is nothing to publish, and no running gateway to remove listeners from.
            return Ok(Vec::new());
        }

        // The old gateway keeps running during the trial of an upgrade, so that a rollback does not
        // affect it.
        let replace = running.as_ref().is_ok_and(|status| {
            !is_checked && !supervisor::is_upgrade_trial() && is_outdated(&self.home, status)
        });
        if (running.is_err() || replace)
            && let Err(error) = start_gateway(&self.home, replace)
        {
            tracing::warn!(%error, "the gateway cannot be started");
        }

        let GatewayTable {
            listeners,
            dead,
            mut ownership,
            machine,
            config,
            containers,
            workers,
            ..
        } = table.clone();
        if let Some(notice) = FenceNotice::load(&self.home, self.cluster, self.me) {
            notice.add_to(&mut ownership, table.added_at);
        }
        let GatewayConfig { trusted_proxies, proxy_protocol_ports } = config;
        let owner = self.me.to_string();
        let part = RoutingTablePart {
            cluster: self.cluster.to_string(),
            listeners,
            dead,
            machine,
            trusted_proxies,
            proxy_protocol_ports,
            containers,
            workers,
            ownership,
        };

        let reports = (|| self.client.put_part(&owner, &part))
            .retry(Backoff::constant(START_INTERVAL).delays_within(GATEWAY_START_TIMEOUT))
            .when(|error| matches!(error, GatewayClientError::Unreachable { .. }))
            .await?;
        warn_of_missing_names(&part.listeners, &reports);
        Ok(reports)
    }

    async fn status(&self) -> Result<GatewayStatus, GatewayClientError> {
        self.client.status().await
    }

    async fn ended(&self) {
        self.client.wait_for_exit().await;
    }
}

/// Logs a warning if the gateway could not open a listener for service discovery.
/// Containers then find only the services on the same host, through Docker's own DNS.
fn warn_of_missing_names(listeners: &[Listener], reports: &[ListenerReport]) {
    let mut names =
        listeners.iter().zip(reports).filter(|(listener, _)| listener.network.is_some());
    if let Some(error) = names.find_map(|(_, report)| report.error.as_ref()) {
        tracing::warn!(%error, "the names of services do not resolve to the gateway");
    }
}

/// Returns whether the running gateway should be replaced by this agent's binary.
/// `local` members share one gateway, and never replace a newer version.
pub(crate) fn is_outdated(home: &Home, gateway: &GatewayStatus) -> bool {
    let is_shared = outermost_home(home.root()) != home.root();
    gateway.build_id != build_id() && !(is_shared && is_newer(&gateway.build, RELEASE_VERSION))
}

/// Starts a gateway process. Unless `replace` is set, it replaces a running gateway only if that is
/// an older version.
pub(crate) fn start_gateway(home: &Home, replace: bool) -> io::Result<()> {
    let mut command = if is_systemd_unit() {
        // During a handover, two gateways run at once and need different unit names. An upgraded
        // agent keeps its process ID, so the name contains the time instead.
        static NAME: LazyLock<String> =
            LazyLock::new(|| format!("{UNIT}-{}", wall_clock().as_millis()));
        let unit = SystemdRun::new(&NAME, UnitRole::Gateway);
        let mut command = unit.property("User=root").property("LimitNOFILE=1048576").command();
        command.arg(installed_binary(Path::new(OWN_BINARY))?);
        command
    } else {
        let mut command = Command::new(OWN_BINARY);
        // A signal to the agent's process group must not terminate the gateway.
        command.as_std_mut().arg0("raptor").process_group(0);
        command
    };
    command.arg("--home").arg(home.root()).args(["agent", "gateway"]).current_dir("/");
    if replace {
        command.arg("--replace");
    }

    // The gateway must start even if the disk is full and it cannot have a log file.
    let _ = create_directory(&home.gateway_directory());
    let log = home.gateway_directory().join(raptor_gateway::LOG_NAME);
    let log = std::fs::File::options().append(true).create(true).open(log);
    command.stdin(Stdio::null()).stdout(Stdio::null());
    command.stderr(log.map_or_else(|_| Stdio::null(), Stdio::from));
    command.spawn().map(drop)
}
