//! The machine on which an agent runs: its socket, its signals, and the other programs that work for the agent.
//!
//! `daemon::system::System` is the real machine. The simulation in `tests/sim` has the other implementation. Clocks, randomness
//! and disks are replaced one level lower, by [`raptor_sys::simulation`].

pub mod copier;
pub(crate) mod disk_space;
pub mod gateway;
pub mod webhook;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::stream::BoxStream;
use raptor_api::AgentError;
use raptor_api::notify::DeliveryError;
use raptor_machines::config::Home;
use raptor_machines::infrastructure::Infrastructure;
use raptor_mesh::Endpoint;
use raptor_mesh::interfaces::{InterfacesError, LocalEndpoints};
use raptor_mesh::socket::data_socket::DataSocket;
use raptor_mesh::socket::{SocketCounters, SocketError};
use raptor_model::{ClusterId, NodeId, TaskSpec};
use raptor_planner::services::survey::Found;
use raptor_runtime::{TaskError, TaskRuntime};
use raptor_snapshots::SnapshotError;
use serde_json::Value;
use tokio::sync::mpsc;

use crate::host::copier::{CopierHandler, CopierJob};
use crate::host::gateway::Gateway;
use crate::host::webhook::WebhookRequest;
use crate::process::program::ProcessEvent;

#[async_trait]
pub trait Host: Send + Sync {
    /// Binds the mesh's socket to `listen`, or to any free port of all addresses.
    ///
    /// # Errors
    ///
    /// Fails if the address is in use, forbidden, or not an address of this machine.
    fn bind(&self, listen: Option<SocketAddr>) -> Result<Box<dyn Socket>, SocketError>;

    /// Subscribes to signals and to changes of the machine.
    ///
    /// # Errors
    ///
    /// Fails if the operating system rejects a signal handler or a timer.
    fn subscribe(&self) -> io::Result<Subscription>;

    /// Whether the machine has a packet filter and a login history. Without them, the agent neither enforces
    /// bans nor writes firewall rules.
    fn has_firewall(&self) -> bool;

    /// Whether the machine has a kernel that counts the usage of CPU, memory, disk and network. Without one, all usage
    /// is unknown, and the agent neither records a history nor opens the port for Prometheus.
    fn has_usage_counters(&self) -> bool;

    /// The name or the path of Docker's client. It need not be installed.
    fn docker_binary(&self) -> &'static str;

    /// Opens the runtime of process tasks, which resumes the tasks that a reboot has interrupted.
    ///
    /// # Errors
    ///
    /// Fails if the runtime's directory cannot be created.
    fn open_process_runtime(&self, home: &Home) -> Result<Arc<dyn TaskRuntime>, TaskError>;

    /// Lists the process tasks whose program is running, each with its process group.
    ///
    /// # Errors
    ///
    /// Fails if the runtime's directory cannot be read.
    async fn running_processes(&self, home: &Home) -> Result<Vec<(TaskSpec, i32)>, AgentError>;

    /// Returns the gateway through which the member `me` publishes its ports.
    fn gateway(&self, home: &Home, cluster: ClusterId, me: NodeId) -> Arc<dyn Gateway>;

    /// Returns the drivers with which this member creates and destroys machines.
    fn infrastructure(&self) -> Arc<dyn Infrastructure>;

    /// Runs a program for `raptor exec`. [`crate::process::program::run`] describes the arguments.
    async fn run_program(
        &self,
        home: &Home,
        argv: &[String],
        input: &[u8],
        limit: Duration,
        events: mpsc::Sender<ProcessEvent>,
    );

    /// Tells which of `paths` exist, and whether they contain data.
    ///
    /// # Errors
    ///
    /// Fails if the file system does not respond.
    async fn inspect_paths(
        &self,
        paths: BTreeSet<String>,
    ) -> Result<BTreeMap<String, Found>, AgentError>;

    /// Runs a copier, whose requests go to `handler`. Dropping the future terminates the copier.
    ///
    /// # Errors
    ///
    /// Fails if the job fails, or if the copier exits early.
    async fn run_copier(
        &self,
        job: CopierJob,
        handler: &mut dyn CopierHandler,
    ) -> Result<Value, SnapshotError>;

    /// Makes an HTTP request to a notification target.
    ///
    /// # Errors
    ///
    /// Fails unless the target accepts the request in time.
    async fn send_webhook(&self, request: WebhookRequest) -> Result<(), DeliveryError>;

    /// Starts a fence, which locks the file `lease` and kills the lease's tasks when it expires.
    ///
    /// # Errors
    ///
    /// Fails if the fence's process cannot be started.
    fn start_fence(&self, home: &Home, lease: &Path) -> io::Result<()>;
}

pub struct Subscription {
    pub events: BoxStream<'static, HostEvent>,
    /// If this is false, [`HostEvent::AddressesChanged`] never arrives, and the agent must poll.
    pub reports_addresses: bool,
}

#[derive(Debug, Clone, Copy)]
pub enum HostEvent {
    AddressesChanged,
    /// The wall clock has jumped by this much, in either direction.
    ClockJumped(Duration),
    /// The agent has received `SIGTERM` or `SIGINT`.
    Terminate,
}

/// The mesh's UDP socket. [`raptor_mesh::socket::MeshSocket`] documents the methods and their errors.
#[async_trait]
pub trait Socket: Send + Sync {
    fn local_address(&self) -> io::Result<SocketAddr>;

    /// See [`raptor_mesh::interfaces::local_endpoints`].
    fn local_endpoints(&self, members: &[IpAddr]) -> Result<LocalEndpoints, InterfacesError>;

    async fn ready(&self) -> io::Result<()>;

    fn receive(&mut self, handle: &mut dyn FnMut(Endpoint, &mut [u8])) -> io::Result<usize>;

    fn send(&mut self, destination: Endpoint, datagram: &[u8]);

    fn flush(&mut self);

    fn counters(&self) -> SocketCounters;

    fn leave_receiving(&mut self) -> io::Result<DataSocket>;
}
