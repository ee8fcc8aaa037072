//! Abstracts the machine on which an agent runs: its socket, its signals, and the processes that
//! work for the agent.
//!
//! `daemon::system::SystemHost` implements [`Host`] for a real machine, and `tests/sim` for a
//! simulated machine. Clocks, randomness and disks are replaced one level lower, by
//! [`raptor_sys::simulation`].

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
use raptor_machines::program::ProcessEvent;
use raptor_mesh::Endpoint;
use raptor_mesh::interfaces::{InterfacesError, LocalEndpoints};
use raptor_mesh::socket::data_socket::DataSocket;
use raptor_mesh::socket::{SocketCounters, SocketError};
use raptor_model::{ClusterId, NodeId, TaskSpec};
use raptor_planner::services::survey::FoundContents;
use raptor_runtime::{TaskError, TaskRuntime};
use raptor_snapshots::SnapshotError;
use serde_json::Value;
use tokio::sync::mpsc;

use crate::host::copier::{CopierHandler, CopierJob};
use crate::host::gateway::Gateway;
use crate::host::webhook::WebhookRequest;

/// The operating system services that an agent uses, and that the simulation replaces.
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
    fn subscribe(&self) -> io::Result<HostSubscription>;

    /// Returns whether the machine has a packet filter and a login history. Without them, the agent
    /// neither enforces bans nor writes firewall rules.
    fn has_firewall(&self) -> bool;

    /// Returns whether the kernel counts the usage of CPU, memory, disk and network. If not, all
    /// usage is unknown, and the agent neither records a history nor opens the port for Prometheus.
    fn has_usage_counters(&self) -> bool;

    /// Returns the name of the operating system, such as `Debian GNU/Linux 13 (trixie)`.
    fn os_name(&self) -> String;

    /// Returns the name or the path of the Docker client. The client need not be installed.
    fn docker_binary(&self) -> &'static str;

    /// Opens the runtime of process tasks, which resumes the tasks that a reboot has interrupted.
    ///
    /// # Errors
    ///
    /// Fails if the runtime's directory cannot be created.
    fn open_process_runtime(&self, home: &Home) -> Result<Arc<dyn TaskRuntime>, TaskError>;

    /// Lists the process tasks that are running, each with the id of its process group.
    ///
    /// # Errors
    ///
    /// Fails if the runtime's directory cannot be read.
    async fn running_processes(&self, home: &Home) -> Result<Vec<(TaskSpec, i32)>, AgentError>;

    /// Returns the gateway through which the member `me` publishes its ports.
    fn gateway(&self, home: &Home, cluster: ClusterId, me: NodeId) -> Arc<dyn Gateway>;

    /// Returns the drivers with which this member creates and destroys machines.
    fn infrastructure(&self) -> Arc<dyn Infrastructure>;

    /// Runs `argv` for `raptor exec` with `input` on standard input, and sends its output and exit
    /// status to `events`.
    ///
    /// The command is killed after `limit`, when `events` is closed, or when the future is dropped.
    /// A `raptor` command that it runs uses the member in `home`.
    async fn run_program(
        &self,
        home: &Home,
        argv: &[String],
        input: &[u8],
        limit: Duration,
        events: mpsc::Sender<ProcessEvent>,
    );

    /// Returns which of `paths` exist, and whether they contain data.
    ///
    /// # Errors
    ///
    /// Fails if the file system does not respond.
    async fn inspect_paths(
        &self,
        paths: BTreeSet<String>,
    ) -> Result<BTreeMap<String, FoundContents>, AgentError>;

    /// Runs `job` in a copier, the child process that works on volume snapshots. `handler` serves
    /// the copier's requests. Dropping the future terminates the copier.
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

    /// Starts a fence: a process that locks the file `lease`, and kills the lease's tasks when the
    /// lease expires.
    ///
    /// # Errors
    ///
    /// Fails if the fence's process cannot be started.
    fn start_fence(&self, home: &Home, lease: &Path) -> io::Result<()>;
}

/// A subscription to the signals and changes of a machine.
pub struct HostSubscription {
    /// The events, in the order in which they occur.
    pub events: BoxStream<'static, HostEvent>,
    /// Whether the machine reports address changes. If not, [`HostEvent::AddressesChanged`] never
    /// arrives, and the agent must poll.
    pub reports_addresses: bool,
}

/// A signal or a change of the machine to which the agent must react.
#[derive(Debug, Clone, Copy)]
pub enum HostEvent {
    /// The IP addresses of the machine's network interfaces may have changed.
    AddressesChanged,
    /// The wall clock has jumped by this much, in either direction.
    ClockJumped(Duration),
    /// The agent has received `SIGTERM` or `SIGINT`.
    Terminate,
}

/// The mesh's UDP socket. [`raptor_mesh::socket::MeshSocket`] is the real implementation.
#[async_trait]
pub trait Socket: Send + Sync {
    /// Returns the bound address, with the port that the system has chosen.
    ///
    /// # Errors
    ///
    /// Fails if the operating system cannot report the socket's address.
    fn local_address(&self) -> io::Result<SocketAddr>;

    /// Returns the addresses at which other members can reach this socket. Addresses that share a
    /// network with one of `members` come first.
    ///
    /// # Errors
    ///
    /// Fails if the machine's network interfaces cannot be listed.
    fn local_endpoints(&self, members: &[IpAddr]) -> Result<LocalEndpoints, InterfacesError>;

    /// Returns the addresses that reach `ports` on all machines in the local networks.
    fn broadcast_destinations(&self, ports: &[u16]) -> Vec<SocketAddr>;

    /// Waits until [`Self::receive`] has datagrams, or [`Self::flush`] can send. This method is
    /// cancel safe.
    ///
    /// # Errors
    ///
    /// Fails if the socket cannot be polled. The socket is then unusable.
    async fn ready(&self) -> io::Result<()>;

    /// Calls `handle` for each datagram of one batch, and returns their number. This method does
    /// not block.
    ///
    /// # Errors
    ///
    /// Fails if reading from the socket fails. The socket is then unusable.
    fn receive(&mut self, handle: &mut dyn FnMut(Endpoint, &mut [u8])) -> io::Result<usize>;

    /// Queues a datagram for [`Self::flush`]. If the queue is full, the datagram is dropped.
    fn send(&mut self, destination: Endpoint, datagram: &[u8]);

    /// Sends queued datagrams until the kernel's buffer is full. This method does not block.
    fn flush(&mut self);

    /// Returns the socket's traffic counters, including the traffic of the data plane.
    fn counters(&self) -> SocketCounters;

    /// Hands receiving over to the threads of the data plane, and returns a socket for them. This
    /// socket then only sends.
    ///
    /// # Errors
    ///
    /// Fails if the socket for the data plane cannot be set up. This socket then keeps receiving.
    fn hand_over_receiving(&mut self) -> io::Result<DataSocket>;
}
