//! Starts an agent from raptor's home directory, runs it and stops it.

mod apps;
pub mod boot_firewall;
pub mod file_jobs;
pub mod system;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use raptor_machines::config::{AcceptConfig, Home};
use raptor_machines::initialise::{self, HomeError, open_document};
use raptor_machines::machine_facts;
use raptor_machines::machine_file::MachineFile;
use raptor_mesh::gossip::{Gossip, GossipSettings};
use raptor_mesh::stream::endpoint::StreamSettings;
use raptor_mesh::stream::packet_channel::packet_channel;
use raptor_mesh::{Mesh, MeshSettings, SocketError, StreamEndpoint, StreamError, interfaces};
use raptor_model::{ClusterId, Genesis, NodeId};
use raptor_store::document::store::RepairNote;
use raptor_store::document::{DocumentStoreError, OpenedStore};
use raptor_sys::clock::{self, Clock, RandomError, wall_clock};
use raptor_sys::file_lock::{FileLock, LockError};
use raptor_sys::task::RuntimeThread;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::alerts::AlertController;
use crate::backups::BackupScheduler;
use crate::blobs::artefact_fetcher::ArtefactFetcher;
use crate::blobs::images::cleaner::ImageCleaner;
use crate::blobs::images::keeper::ImageKeeper;
use crate::blobs::project_fetcher::ProjectFetcher;
use crate::cluster::Cluster;
use crate::cluster::handle::EventLoopHandle;
use crate::cluster::view::ViewWriter;
use crate::daemon::apps::AppController;
use crate::fleet::{FleetContext, FleetController, FleetRequests};
use crate::hooks::{HookQueue, HookRunner};
use crate::host::{Host, Socket};
use crate::ingress::certificates::delivery::{self, CertificateDelivery};
use crate::ingress::certificates::orders::CertificateOrderController;
use crate::journal::hooks::EventHooks;
use crate::monitors::disks::DiskMonitor;
use crate::monitors::engine::EngineMonitor;
use crate::monitors::modules::ModuleHealthAnnouncer;
use crate::net::dns::{DnsHandle, DnsService, DnsSettings};
use crate::net::interface::{Interface, InterfaceSettings};
use crate::net::link_policy::LinkPolicy;
use crate::net::port_mapping::{MappingReport, PortMapping};
use crate::node::endpoints::{first_addresses, own_endpoints};
use crate::node::event_loop::{self, EventSources, LoopExit};
use crate::node::membership::duplicate_key::AgentInstance;
use crate::node::storage::{self, Storage};
use crate::node::{Core, CoreParts, StopReason};
use crate::peers::client::PeerClient;
use crate::peers::table::PeerTable;
use crate::process::supervisor::ExitAction;
use crate::ring::TickWatcher;
use crate::server::context::AgentContext;
use crate::server::peer_streams::PeerServer;
use crate::server::prometheus::MetricsListener;
use crate::tasks::retirement::{RetirementError, retire_tasks};
use crate::usage::UsageRecorder;
use crate::{bans, upgrade};

const CHANNEL_CAPACITY: usize = 1024;

const INBOX_CAPACITY: usize = 64;

const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The settings that an agent reads once, when it starts.
#[derive(Debug, Clone, Default)]
pub struct AgentSettings {
    /// The timers and limits of the encrypted links between members.
    pub mesh: MeshSettings,
    /// The timers of gossip and failure detection.
    pub gossip: GossipSettings,
    /// Whether and how to create the network interface that carries IP traffic between members.
    pub interface: InterfaceSettings,
    /// The settings of the DNS server that resolves the names of members and services.
    pub dns: DnsSettings,
    /// The existing network that the cluster uses, as an interface name or an address range; `None`
    /// for any network.
    pub network: Option<String>,
    /// Whether to ask the router for a port mapping to the mesh port.
    pub maps_port: bool,
    /// The kinds of work that this machine accepts from other members.
    pub accept: AcceptConfig,
    /// The policy that restricts which members this member links to. `mesh` contains a copy.
    pub link_policy: LinkPolicy,
}

/// An agent that has loaded its state and opened its sockets, but does nothing until [`Self::run`]
/// is called.
pub struct StartedAgent {
    /// The thread of the event loop and QUIC. It is dropped first, so that it stops before `lock`
    /// is released.
    network_thread: RuntimeThread,
    home: Home,
    lock: FileLock,
    core: Core,
    sources: EventSources,
    peers: PeerServer,
    streams: StreamEndpoint,
    names: DnsService,
    mapping: Option<PortMapping>,
    queue: FleetRequests,
    /// The shared state that the API's request handlers need.
    pub context: AgentContext,
}

/// The reason why an agent could not start, or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum AgentFailure {
    /// The machine's key or description in the home directory cannot be read or written.
    #[error(transparent)]
    Home(#[from] HomeError),
    /// The home directory cannot be locked, usually because another agent is running.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// The machine has neither founded nor joined a cluster.
    #[error(
        "this machine does not belong to a cluster yet; run `raptor join` to join a cluster, or `raptor \
         spawn` to create one"
    )]
    NoCluster,
    /// The machine was evicted from the named cluster.
    #[error("this machine was evicted from cluster {0}")]
    Evicted(String),
    /// The machine was evicted, but its tasks could not be stopped. The supervisor restarts the
    /// agent to try again.
    #[error("this machine was evicted, but its tasks may still be running")]
    TasksRemain(#[from] RetirementError),
    /// Another running machine uses the key of the named member.
    #[error(
        "another running machine has the same key as {0}: one of the two is a copy; \
         run `raptor clean` on the copy"
    )]
    Copied(String),
    /// The document cannot be loaded from disk.
    #[error(transparent)]
    Store(#[from] DocumentStoreError),
    /// The mesh's UDP socket cannot be opened.
    #[error(transparent)]
    Socket(#[from] SocketError),
    /// The QUIC endpoint for streams between members cannot be created.
    #[error(transparent)]
    Stream(#[from] StreamError),
    /// This machine is not in the network that the cluster uses.
    #[error("this machine has no address in the network {0} (mesh.network)")]
    NoNetwork(String),
    /// The operating system provides no random numbers.
    #[error(transparent)]
    Random(#[from] RandomError),
    /// A system call failed, such as that for starting a thread or installing a signal handler.
    #[error("cannot create a thread or a signal handler; `ulimit -u` shows the limit")]
    System(#[source] std::io::Error),
}

/// Locks the home directory, loads the agent's state and opens its sockets. Nothing is sent yet.
///
/// # Errors
///
/// Fails if another agent holds the lock, if the machine is not a member of a cluster, if its state
/// is unreadable, or if a socket cannot be opened. Nothing stays open after a failure.
pub async fn start(
    host: Arc<dyn Host>,
    home: Home,
    settings: AgentSettings,
) -> Result<StartedAgent, AgentFailure> {
    let (key, mut file) = initialise::load_key_and_machine_file(&home)?;
    let LockedHome { lock, is_original, genesis } =
        lock_home(&*host, &home, &mut file, key.node_id()).await?;
    let OpenedStore { store, document, notes } = open_document(&home, &genesis, &key)?;
    let (storage, stored) = Storage::start(store, home.clone()).map_err(AgentFailure::System)?;

    let network_thread = RuntimeThread::start("network").await.map_err(AgentFailure::System)?;
    let mut socket =
        network_thread.enter(|| bind(&*host, &home, &mut file, settings.network.as_deref()))?;
    let clock = Clock::start();
    let started_at = wall_clock();
    let peer_table = Arc::new(PeerTable::default());
    let (channel, driver) = packet_channel(key.node_id(), CHANNEL_CAPACITY);
    let stream_settings =
        StreamSettings { seed: Some(clock::random_bytes()?), ..StreamSettings::default() };
    let trust = Arc::clone(&peer_table) as _;
    let streams = network_thread
        .enter(|| StreamEndpoint::with_settings(&key, trust, channel, stream_settings))?;

    let (handle, commands) = EventLoopHandle::new();
    let (inbox, reports) = mpsc::channel(INBOX_CAPACITY);
    let PortMapper { moved, mapping, reports: mapped } = map_port(settings.maps_port, &*socket);
    let cluster_id = genesis.cluster_id();
    let random = clock::random_bytes()?;
    let seed = random_number()?;
    let mesh = Mesh::new(key.clone(), cluster_id, settings.mesh, random, clock.now(), started_at)
        .with_entropy(|| clock::random_bytes().ok());
    let interface = open_interface(&settings.interface, &file, &mesh, &mut *socket, clock);
    let is_external = settings.network.is_some();
    let (names, name_handle) =
        start_dns(&settings.dns, &genesis, &file, &interface, is_external, &home).await;

    let client = PeerClient::new(streams.clone(), handle.clone(), Arc::clone(&peer_table));
    let view = ViewWriter::new(key.node_id(), file.description.name.clone());
    let cluster = Cluster::new(genesis.clone(), view.reader(), handle.clone());
    let (context, queue) = AgentContext::new(
        Arc::clone(&host),
        &key,
        handle.clone(),
        cluster,
        client,
        settings.accept,
        &home,
    );
    let peers = PeerServer::new(context.clone(), Arc::clone(&peer_table), &home);

    file.description.ssh_port = machine_facts::listening_ssh_port(file.description.ssh_port).await;
    let saved_endpoints = remembered_endpoints(&home, &file);
    let parts = CoreParts {
        home: home.clone(),
        gossip: Gossip::new(key.node_id(), started_at, settings.gossip, seed),
        own_endpoints: own_endpoints(&*socket, &file, &first_addresses(&saved_endpoints)),
        saved_endpoints,
        last_ran_at: storage::peers_written_at(&home),
        key,
        genesis,
        features: context.features().clone(),
        view,
        file,
        document,
        storage,
        host,
        socket,
        interface,
        names: name_handle,
        link_policy: settings.link_policy,
        is_external,
        moved,
        mesh,
        packet_channel: driver,
        streams: streams.clone(),
        peer_table,
        handle,
        clock,
        seed,
        instance: AgentInstance::new(random_number()?, is_original),
        repairs: log_repairs(&notes),
    };
    Ok(StartedAgent {
        network_thread,
        home,
        lock,
        core: Core::new(parts, started_at, inbox),
        sources: EventSources { commands, stored, inbox: reports, mapped, clock },
        peers,
        streams,
        names,
        mapping,
        queue,
        context,
    })
}

fn random_number() -> Result<u64, AgentFailure> {
    Ok(u64::from_le_bytes(clock::random_bytes()?))
}

/// The result of [`lock_home`].
struct LockedHome {
    lock: FileLock,
    /// Whether this is the machine on which the key was created, rather than a copy of its disk.
    is_original: bool,
    genesis: Genesis,
}

/// Locks the home directory, and checks that the machine is still a member of a cluster.
async fn lock_home(
    host: &dyn Host,
    home: &Home,
    file: &mut MachineFile,
    me: NodeId,
) -> Result<LockedHome, AgentFailure> {
    let lock = FileLock::acquire(&home.lock_file())?;
    if file.evicted
        && let Some(genesis) = &file.genesis
    {
        // The previous agent may have exited before it had stopped all tasks.
        retire(host, home, genesis.cluster_id(), me).await?;
    }

    initialise::apply_next_description(home, file);
    let is_original = initialise::is_on_original_hardware(home, file);
    Ok(LockedHome { lock, is_original, genesis: cluster_of(file)? })
}

/// Stops everything that an evicted machine runs for its cluster.
async fn retire(
    host: &dyn Host,
    home: &Home,
    cluster: ClusterId,
    me: NodeId,
) -> Result<(), AgentFailure> {
    delivery::remove_from_gateway(home, me).await;
    retire_tasks(host, home, cluster, me).await?;
    // This comes last, because a fence kills nothing once its lease file is gone.
    raptor_sys::memory_directory::remove(&home.secrets_directory_link());
    Ok(())
}

fn cluster_of(file: &MachineFile) -> Result<Genesis, AgentFailure> {
    let genesis = file.genesis.clone().ok_or(AgentFailure::NoCluster)?;
    if file.evicted {
        return Err(AgentFailure::Evicted(genesis.name.to_string()));
    }
    if file.copied {
        return Err(AgentFailure::Copied(file.description.name.to_string()));
    }
    Ok(genesis)
}

/// Starts the controllers that every agent runs. Dropping the set stops them.
fn spawn_controllers(agent: &AgentContext, hooks: HookQueue) -> JoinSet<()> {
    let driver = agent.controller_driver();
    let home = agent.home();
    let cluster = agent.cluster();
    let images = agent.images();

    let artefacts =
        ArtefactFetcher { blobs: agent.blobs().clone(), errors: agent.download_errors().clone() };
    let project_files = ProjectFetcher::new(agent.blobs().clone());
    let event_hooks =
        EventHooks { journal: agent.journal().clone(), runner: HookRunner::new(home, cluster) };
    let https_problems = agent.features().https_problems.clone();

    let mut tasks = JoinSet::from_iter([
        AppController::new(agent.clone(), hooks).run().boxed(),
        upgrade::run(agent.upgrade_context(), home.clone(), driver.clone()).boxed(),
        driver.run(artefacts),
        driver.run(project_files),
        driver.run(event_hooks),
        driver.run(TickWatcher::new(agent.ring_context())),
        driver.run(ImageCleaner::new(images.clone())),
        driver.run(ImageKeeper::new(cluster.clone(), images.clone(), agent.tasks().accept)),
        driver.run(EngineMonitor::new(cluster.clone(), images.clone())),
        driver.run(DiskMonitor::new(cluster.clone(), images.clone(), home.root().to_owned())),
        driver.run(ModuleHealthAnnouncer::new(cluster.clone(), home.health_directory())),
        driver.run(CertificateOrderController::new(
            home,
            cluster.clone(),
            Arc::clone(agent.vault()),
        )),
        driver.run(CertificateDelivery::new(
            home,
            cluster,
            Arc::clone(agent.vault()),
            https_problems,
        )),
    ]);
    if agent.host().has_firewall() {
        tasks.spawn(bans::run(agent.ban_context(), driver.clone()).boxed());
    }
    if agent.host().has_usage_counters() {
        tasks.spawn(driver.run(UsageRecorder::new(agent.usage().clone())));
        tasks.spawn(driver.run(MetricsListener::new(agent.clone())));
    }
    tasks
}

/// Starts the controllers that act outside this member: they create machines, write backups and
/// send notifications.
fn spawn_fleet_controllers(
    agent: &AgentContext,
    queue: FleetRequests,
    hooks: HookQueue,
) -> JoinSet<()> {
    let context = FleetContext {
        infrastructure: agent.host().infrastructure(),
        home: agent.home().clone(),
        cluster: agent.cluster().clone(),
        client: agent.api().client(agent.me()),
        vault: Arc::clone(agent.vault()),
        faults: Arc::clone(&agent.features().fleet.faults),
        hooks,
    };
    let fleet = FleetController::new(context, agent.journal().clone(), queue);
    let backups = BackupScheduler {
        home: agent.home().clone(),
        cluster: agent.cluster().clone(),
        vault: Arc::clone(agent.vault()),
    };
    let alerts = AlertController::new(agent.notifier(), agent.journal().clone());

    let driver = agent.controller_driver();
    JoinSet::from_iter([driver.run(fleet), driver.run(backups), driver.run(alerts)])
}

/// Returns the last known endpoints of the other members.
///
/// The endpoints that this machine was given when it joined are the fallback, because a new machine
/// knows no others.
fn remembered_endpoints(home: &Home, file: &MachineFile) -> BTreeMap<NodeId, Vec<SocketAddr>> {
    // A member without endpoints was never seen, so after a restart it is still booting, not
    // missing.
    let saved = storage::load_peers(home).into_iter().filter(|peer| !peer.endpoints.is_empty());
    let introducers = file.peers.iter().cloned().chain(saved);
    introducers.map(|peer| (peer.id, peer.endpoints)).collect()
}

async fn start_dns(
    settings: &DnsSettings,
    genesis: &Genesis,
    file: &MachineFile,
    interface: &Interface,
    is_external: bool,
    home: &Home,
) -> (DnsService, DnsHandle) {
    let is_reachable = is_external || interface.name().is_some();
    let is_local = file.description.is_local();
    let directory = home.agent_directory();
    let cluster = genesis.name.clone();
    DnsService::start(settings, cluster, is_local, interface.name(), is_reachable, &directory).await
}

/// Logs the repairs that loading the document required, and returns them for `raptor status`.
fn log_repairs(notes: &[RepairNote]) -> Vec<RepairNote> {
    for problem in notes {
        tracing::warn!(%problem, "the document was repaired");
    }
    notes.to_vec()
}

impl StartedAgent {
    /// Runs the agent until it stops. All its state is on disk afterwards.
    ///
    /// If `controls_fleet` is set, the agent also creates machines, writes backups and sends
    /// notifications. Returns the lock of the home directory, which keeps other agents from
    /// starting until it is dropped, and the reason for stopping.
    pub async fn run(
        mut self,
        controls_fleet: bool,
    ) -> (FileLock, Result<ExitAction, AgentFailure>) {
        let cluster = self.context.cluster().id();
        let me = self.core.me();

        // The first timers set up the interface, whose addresses the controllers need in their
        // first view.
        self.core.handle_timeout();
        let (hooks, hook_events) = HookQueue::new();
        let hook_runner = HookRunner::new(&self.home, self.context.cluster());
        let mut background = spawn_controllers(&self.context, hooks.clone());
        background.spawn(hook_runner.run_queued(hook_events).boxed());
        background.spawn(self.peers.serve(self.streams.clone()).boxed());
        let fleet = if controls_fleet {
            Some(spawn_fleet_controllers(&self.context, self.queue, hooks))
        } else {
            // Closing the queue makes requests to the fleet controller fail instead of waiting
            // forever.
            drop(self.queue);
            drop(hooks);
            None
        };

        let LoopExit { core, reason } =
            event_loop::run_on(&self.network_thread, self.core, self.sources).await;
        let is_evicted = matches!(reason, Ok(StopReason::Evicted));
        // Record an eviction before the slow steps, so that a reboot cannot bring the tasks back.
        let mut ended = reason.map_err(AgentFailure::System).and_then(|reason| match reason {
            StopReason::Asked => Ok(ExitAction::Stop),
            StopReason::Restart => Ok(ExitAction::Restart),
            StopReason::Evicted | StopReason::Copied => Err(record_exclusion(&self.home, reason)),
        });

        if let Some(mapping) = self.mapping {
            mapping.stop().await;
        }
        // A peer may never confirm that the stream is closed.
        let _ = timeout(CLOSE_TIMEOUT, self.streams.close()).await;

        // The services' tasks keep running, unless this machine was evicted.
        background.abort_all();
        if is_evicted {
            if self.context.host().has_firewall() {
                self.context.ban_context().bans.remove_filter_permanently();
            }
            ended = retire(self.context.host(), &self.home, cluster, me).await.and(ended);
        }

        self.names.close();
        drop(fleet);
        // Dropping the core waits for pending writes to reach the disk.
        drop(core);
        (self.lock, ended)
    }
}

/// Records why the machine is out of the cluster, so that its agent does not start again.
fn record_exclusion(home: &Home, reason: StopReason) -> AgentFailure {
    let saved = initialise::update_machine_file(home, |file| {
        file.evicted |= reason == StopReason::Evicted;
        file.copied |= reason == StopReason::Copied;
    });
    match saved {
        Ok(file) => cluster_of(&file).err().unwrap_or(AgentFailure::NoCluster),
        Err(error) => error.into(),
    }
}

/// The result of [`map_port`].
struct PortMapper {
    /// The signal that the machine's addresses have changed, so that the mapping must be requested
    /// again.
    moved: Arc<Notify>,
    /// The running port mapping, or `None` if none was requested.
    mapping: Option<PortMapping>,
    reports: mpsc::Receiver<MappingReport>,
}

/// Asks the router to forward the port of `socket`, unless that is not wanted or the socket is
/// bound to loopback.
fn map_port(is_wanted: bool, socket: &dyn Socket) -> PortMapper {
    let moved = Arc::<Notify>::default();
    let (report, reports) = mpsc::channel(1);

    let mut mapping = None;
    if let Ok(bound) = socket.local_address()
        && is_wanted
        && !bound.ip().is_loopback()
        && let Some(port) = NonZeroU16::new(bound.port())
    {
        mapping = Some(PortMapping::start(port, Arc::clone(&moved), report));
    }
    PortMapper { moved, mapping, reports }
}

/// Opens the mesh socket on the configured port. Without that setting, tries the previous port and
/// then any free port.
fn bind(
    host: &dyn Host,
    home: &Home,
    file: &mut MachineFile,
    network: Option<&str>,
) -> Result<Box<dyn Socket>, AgentFailure> {
    let mut wanted = file.description.listen;
    if let Some(network) = network {
        let address = interfaces::own_address_in_network(network).map_err(AgentFailure::System)?;
        let address = address.ok_or_else(|| AgentFailure::NoNetwork(network.to_owned()))?;
        wanted = Some(SocketAddr::new(address, wanted.map_or(0, |listen| listen.port())));
    }
    if let Some(listen) = wanted.filter(|listen| listen.port() != 0) {
        return Ok(host.bind(Some(listen))?);
    }

    let wanted_ip = wanted.map(|listen| listen.ip());
    let last = file.chosen_port.and_then(|port| {
        let ip = wanted_ip.unwrap_or(std::net::Ipv6Addr::UNSPECIFIED.into());
        host.bind(Some(SocketAddr::new(ip, port))).ok()
    });
    let socket = match last {
        Some(socket) => socket,
        None => host.bind(wanted)?,
    };

    let port = socket.local_address().map_err(AgentFailure::System)?.port();
    if file.chosen_port != Some(port) {
        file.chosen_port = Some(port);
        initialise::save_machine_file(home, file)?;
    }
    Ok(socket)
}

fn open_interface(
    settings: &InterfaceSettings,
    file: &MachineFile,
    mesh: &Mesh,
    socket: &mut dyn Socket,
    clock: Clock,
) -> Interface {
    let is_local = file.description.is_local();
    Interface::open(settings, is_local, mesh.plane(), socket, clock)
}

#[cfg(test)]
mod tests;
