//! Hands this member's published ports to the gateway of the computer, and starts it if there is none.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use raptor_api::error::chain;
use raptor_gateway::client::{GatewayClient, GatewayClientError};
use raptor_machines::config::Home;
use raptor_model::gateway::{GatewayPart, GatewayStatus, Listener, ListenerReport};
use raptor_model::{BUILD, ClusterId, NodeId};
use raptor_sys::files::{OWN_PROGRAM, installed_program};
use raptor_sys::systemd::SystemdRun;
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};

use crate::exec::is_systemd_unit;
use crate::net::ServicePorts;

/// How long a new gateway may take until it answers.
const START_TIMEOUT: Duration = Duration::from_secs(10);
const START_INTERVAL: Duration = Duration::from_millis(10);

/// Pause before a gateway that has ended is started again.
const RESTART_DELAY: Duration = Duration::from_millis(50);

/// How often to ask whether a taken port has become free.
const TAKEN_INTERVAL: Duration = Duration::from_secs(5);

/// Its unit, if systemd runs the agent: the gateway outlives it.
const UNIT: &str = "raptor-gateway";

/// The connection to the gateway.
pub(super) struct GatewayLink {
    client: GatewayClient,
    home: Home,
    owner: String,
    part: GatewayPart,
    service_ports: ServicePorts,
    /// What the gateway said about the part; none if it does not have it.
    reports: Option<Vec<ListenerReport>>,
    /// Whether this agent has checked that the gateway is not older than itself.
    is_checked: bool,
}

impl GatewayLink {
    pub(super) fn new(
        home: &Home,
        cluster: ClusterId,
        me: NodeId,
        service_ports: &ServicePorts,
    ) -> Self {
        let part = GatewayPart { cluster: cluster.to_string(), ..GatewayPart::default() };
        Self {
            client: GatewayClient::new(&home.gateway_folder()),
            home: home.clone(),
            owner: me.to_string(),
            part,
            service_ports: service_ports.clone(),
            reports: None,
            is_checked: false,
        }
    }

    /// What became of each listener.
    pub(super) fn reports(&self) -> &[ListenerReport] {
        self.reports.as_deref().unwrap_or_default()
    }

    /// Publishes exactly these listeners, and ends what is open to members that have died.
    pub(super) async fn publish(&mut self, listeners: Vec<Listener>, dead: BTreeSet<NodeId>) {
        let is_same = self.part.listeners == listeners && self.part.dead == dead;
        let is_known = self.reports.is_some() && is_same;
        let has_none = listeners.is_empty() && self.part.listeners.is_empty() && self.is_checked;
        if !is_known && !has_none {
            self.part.listeners = listeners;
            self.part.dead = dead;
            self.reports = None;
            match self.put().await {
                Ok(reports) => {
                    self.service_ports.set(internal_ports(&self.part.listeners, &reports));
                    tell_missing_names(&self.part.listeners, &reports);
                    self.reports = Some(reports);
                }
                Err(error) => tracing::warn!(error = %chain(&error), "ports are not published"),
            }
        }
    }

    async fn put(&mut self) -> Result<Vec<ListenerReport>, GatewayClientError> {
        let running = self.client.status().await;
        let is_current =
            running.as_ref().is_ok_and(|status| self.is_checked || status.build == BUILD);
        self.is_checked = true;
        if !is_current {
            if self.part.listeners.is_empty() && running.is_err() {
                return Ok(Vec::new());
            }
            if let Err(error) = start_gateway(&self.home) {
                tracing::warn!(%error, "the gateway cannot be started");
            }
        }
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            match self.client.put(&self.owner, &self.part).await {
                Err(GatewayClientError::Unreachable { .. }) if Instant::now() < deadline => {
                    sleep(START_INTERVAL).await;
                }
                answer => return answer,
            }
        }
    }

    /// Waits until the ports must be published again: the gateway has ended, or a taken port may be free.
    pub(super) async fn outdated(&mut self) {
        if self.reports().is_empty() {
            return std::future::pending().await;
        }
        let mut both = self.part.listeners.iter().zip(self.reports());
        let is_taken =
            both.any(|(listener, report)| listener.network.is_none() && report.error.is_some());
        let limit = if is_taken { TAKEN_INTERVAL } else { Duration::MAX };
        let _ = timeout(limit, self.client.ended()).await;
        self.reports = None;
        sleep(RESTART_DELAY).await;
    }

    /// True if the gateway does not have the published ports yet.
    pub(super) fn is_behind(&self) -> bool {
        self.reports.is_none() && !self.part.listeners.is_empty()
    }

    /// What is open to the tasks; none if that is unknown.
    pub(super) async fn open_requests(&self) -> Option<GatewayStatus> {
        if self.part.listeners.is_empty() {
            return Some(GatewayStatus::default());
        }
        if self.is_behind() {
            // A task that drains may still get new requests.
            return None;
        }
        self.client.status().await.ok()
    }
}

fn internal_ports(
    listeners: &[Listener],
    reports: &[ListenerReport],
) -> BTreeMap<String, SocketAddr> {
    let both = listeners.iter().zip(reports).filter(|(listener, _)| listener.is_internal);
    both.filter_map(|(listener, report)| Some((listener.name.clone(), report.address?))).collect()
}

/// Containers then find only those services that run beside them, by Docker's own names.
fn tell_missing_names(listeners: &[Listener], reports: &[ListenerReport]) {
    let mut names =
        listeners.iter().zip(reports).filter(|(listener, _)| listener.network.is_some());
    if let Some(error) = names.find_map(|(_, report)| report.error.as_ref()) {
        tracing::warn!(%error, "the names of services do not lead to the gateway");
    }
}

/// Starts a gateway. It ends by itself if a current one is running, and takes over from an older one.
pub(crate) fn start_gateway(home: &Home) -> io::Result<()> {
    let mut command = if is_systemd_unit() {
        // A gateway that takes over runs beside its predecessor for a while.
        let unit = SystemdRun::new(&format!("{UNIT}-{}", std::process::id()));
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
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.spawn().map(drop)
}
