//! Implements [`Host`] with the real operating system. The simulation has its own implementation.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::StreamExt as _;
use futures_util::stream::unfold;
use raptor_api::AgentError;
use raptor_api::notify::DeliveryError;
use raptor_machines::config::Home;
use raptor_machines::infrastructure::{Infrastructure, RealInfrastructure};
use raptor_machines::program;
use raptor_machines::program::{ProcessEvent, is_systemd_unit};
use raptor_mesh::Endpoint;
use raptor_mesh::interfaces::{self, AddressWatch, InterfacesError, LocalEndpoints};
use raptor_mesh::socket::data_socket::DataSocket;
use raptor_mesh::socket::{MeshSocket, SocketCounters, SocketError};
use raptor_model::{ClusterId, NodeId, TaskSpec};
use raptor_planner::services::survey::FoundContents;
use raptor_runtime::process::running_tasks;
use raptor_runtime::{ProcessRuntime, ProcessSettings, TaskError, TaskRuntime};
use raptor_snapshots::SnapshotError;
use raptor_sys::clock::ClockJumpDetector;
use raptor_sys::files::OWN_BINARY;
use serde_json::Value;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

use crate::host::copier::{CopierHandler, CopierJob};
use crate::host::gateway::Gateway;
use crate::host::webhook::{self, WebhookRequest};
use crate::host::{Host, HostEvent, HostSubscription, Socket};
use crate::ingress::gateway::LocalGateway;
use crate::volumes::failover::fence;
use crate::volumes::{self, survey};

/// The machine on which this process runs.
#[derive(Debug, Clone, Copy)]
pub struct SystemHost;

#[async_trait]
impl Host for SystemHost {
    fn bind(&self, listen: Option<SocketAddr>) -> Result<Box<dyn Socket>, SocketError> {
        Ok(Box::new(MeshSocket::bind(listen)?))
    }

    fn subscribe(&self) -> io::Result<HostSubscription> {
        let watches = HostEventSources {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            addresses: AddressWatch::open(),
            clock: ClockJumpDetector::open()?,
        };

        let reports_addresses = watches.addresses.is_open();
        let events =
            unfold(watches, |mut watches| async move { Some((watches.next().await, watches)) });
        Ok(HostSubscription { events: events.boxed(), reports_addresses })
    }

    fn has_firewall(&self) -> bool {
        true
    }

    fn has_usage_counters(&self) -> bool {
        true
    }

    fn os_name(&self) -> String {
        raptor_machines::machine_facts::os_name()
    }

    fn docker_binary(&self) -> &'static str {
        "docker"
    }

    fn open_process_runtime(&self, home: &Home) -> Result<Arc<dyn TaskRuntime>, TaskError> {
        let settings = ProcessSettings {
            tasks: tasks_directory(home),
            volumes: home.volumes_directory(),
            binary: OWN_BINARY.into(),
            through_systemd: is_systemd_unit(),
        };
        Ok(Arc::new(ProcessRuntime::open(&settings)?))
    }

    async fn running_processes(&self, home: &Home) -> Result<Vec<(TaskSpec, i32)>, AgentError> {
        let tasks = tasks_directory(home);
        volumes::run_blocking_io(move || running_tasks(&tasks)).await
    }

    fn gateway(&self, home: &Home, cluster: ClusterId, me: NodeId) -> Arc<dyn Gateway> {
        Arc::new(LocalGateway::new(home, cluster, me))
    }

    fn infrastructure(&self) -> Arc<dyn Infrastructure> {
        Arc::new(RealInfrastructure)
    }

    async fn run_program(
        &self,
        home: &Home,
        argv: &[String],
        input: &[u8],
        limit: Duration,
        events: mpsc::Sender<ProcessEvent>,
    ) {
        program::run(home, argv, input, limit, events).await;
    }

    async fn inspect_paths(
        &self,
        paths: BTreeSet<String>,
    ) -> Result<BTreeMap<String, FoundContents>, AgentError> {
        survey::inspect_paths(paths).await
    }

    async fn run_copier(
        &self,
        job: CopierJob,
        handler: &mut dyn CopierHandler,
    ) -> Result<Value, SnapshotError> {
        job.run_in_child(OWN_BINARY, handler).await
    }

    async fn send_webhook(&self, request: WebhookRequest) -> Result<(), DeliveryError> {
        webhook::send(request).await
    }

    fn start_fence(&self, home: &Home, lease: &Path) -> io::Result<()> {
        fence::start_fence(lease, &tasks_directory(home))
    }
}

fn tasks_directory(home: &Home) -> PathBuf {
    home.services_directory().join("tasks")
}

/// The sources of [`HostEvent`]s: signals, address changes and clock jumps.
struct HostEventSources {
    terminate: Signal,
    interrupt: Signal,
    addresses: AddressWatch,
    clock: ClockJumpDetector,
}

impl HostEventSources {
    async fn next(&mut self) -> HostEvent {
        tokio::select! {
            _ = self.terminate.recv() => HostEvent::Terminate,
            _ = self.interrupt.recv() => HostEvent::Terminate,
            () = self.addresses.changed() => HostEvent::AddressesChanged,
            jump = self.clock.wait_for_jump() => HostEvent::ClockJumped(jump),
        }
    }
}

#[async_trait]
impl Socket for MeshSocket {
    fn local_address(&self) -> io::Result<SocketAddr> {
        Self::local_address(self)
    }

    fn local_endpoints(&self, members: &[IpAddr]) -> Result<LocalEndpoints, InterfacesError> {
        let Ok(bound) = self.local_address() else { return Ok(LocalEndpoints::default()) };
        interfaces::local_endpoints(bound, members)
    }

    fn broadcast_destinations(&self, ports: &[u16]) -> Vec<SocketAddr> {
        interfaces::broadcast_destinations(ports)
    }

    async fn ready(&self) -> io::Result<()> {
        Self::ready(self).await
    }

    fn receive(&mut self, handle: &mut dyn FnMut(Endpoint, &mut [u8])) -> io::Result<usize> {
        Self::receive(self, handle)
    }

    fn send(&mut self, destination: Endpoint, datagram: &[u8]) {
        Self::send(self, destination, datagram);
    }

    fn flush(&mut self) {
        Self::flush(self);
    }

    fn counters(&self) -> SocketCounters {
        Self::counters(self)
    }

    fn hand_over_receiving(&mut self) -> io::Result<DataSocket> {
        Self::hand_over_receiving(self)
    }
}
