//! Starts an agent from its home, runs it and stops it.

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
use crate::backups::scheduler::BackupScheduler;
use crate::blobs::artefact_fetcher::ArtefactFetcher;
use crate::blobs::images::ImageCleaner;
use crate::blobs::project_fetcher::ProjectFetcher;
use crate::cluster::Cluster;
use crate::cluster::handle::AgentHandle;
use crate::cluster::view::ViewWriter;
use crate::daemon::apps::AppController;
use crate::fleet::{FleetContext, FleetController, FleetRequests};
use crate::hooks::{HookQueue, HookRunner};
use crate::host::{Host, Socket};
use crate::ingress::certificates::delivery::{self, Delivery};
use crate::ingress::certificates::orders::Orders;
use crate::journal::hooks::EventHooks;
use crate::monitors::disks::DiskMonitor;
use crate::monitors::modules::ModuleMonitor;
use crate::net::dns::{DnsHandle, DnsService, DnsSettings};
use crate::net::interface::{Interface, InterfaceSettings};
use crate::net::link_policy::LinkPolicy;
use crate::net::port_mapping::{MappingReport, PortMapping};
use crate::node::endpoints::{first_addresses, own_endpoints};
use crate::node::event_loop::{self, EventSources, LoopExit};
use crate::node::membership::AgentInstance;
use crate::node::storage::{self, Storage};
use crate::node::{Core, CoreParts, StopReason};
use crate::peers::client::PeerClient;
use crate::peers::table::PeerTable;
use crate::process::supervisor::Ending;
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

#[derive(Debug, Clone, Default)]
pub struct AgentSettings {
    pub mesh: MeshSettings,
    pub gossip: GossipSettings,
    pub interface: InterfaceSettings,
    pub names: DnsSettings,
    /// The existing network that the cluster uses, as an interface name or an address range; `None` for any
    /// network.
    pub network: Option<String>,
    pub maps_port: bool,
    pub accept: AcceptConfig,
    /// The link policy; `mesh` contains it as well.
    pub pin: LinkPolicy,
}

pub struct StartedAgent {
    /// Runs the event loop and QUIC. It is dropped first, so that it stops before the home is unlocked.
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
    pub context: AgentContext,
}

#[derive(Debug, thiserror::Error)]
pub enum AgentFailure {
    #[error(transparent)]
    Home(#[from] HomeError),
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error(
        "this machine does not belong to a cluster yet; `raptor join` or `raptor spawn` changes that"
    )]
    NoCluster,
    #[error("this machine was evicted from cluster {0}")]
    Evicted(String),
    /// The supervisor restarts the agent, which tries again.
    #[error("this machine was evicted, but its tasks may still be running")]
    TasksRemain(#[from] RetirementError),
    /// Another machine uses the same key.
    #[error(
        "another running machine has the same key as {0}: one of the two is a copy; \
         run `raptor clean` on the copy"
    )]
    Copied(String),
    #[error(transparent)]
    Store(#[from] DocumentStoreError),
    #[error(transparent)]
    Socket(#[from] SocketError),
    #[error(transparent)]
    Stream(#[from] StreamError),
    /// This machine is not in the network that the cluster uses.
    #[error("this machine has no address in the network {0} (mesh.network)")]
    NoNetwork(String),
    #[error(transparent)]
    Random(#[from] RandomError),
    #[error(
        "the operating system refused a thread or a signal handler; `ulimit -u` shows the limit"
    )]
    System(#[source] std::io::Error),
}

/// Locks the home, loads the state and opens the sockets. Nothing is sent yet. Nothing stays open after a
/// failure.
pub async fn start(
    host: Arc<dyn Host>,
    home: Home,
    settings: AgentSettings,
) -> Result<StartedAgent, AgentFailure> {
    let (key, mut file) = initialise::load(&home)?;
    let (lock, is_original, genesis) = lock_home(&*host, &home, &mut file, key.node_id()).await?;
    let OpenedStore { store, document, notes } = open_document(&home, &genesis, &key)?;
    let (storage, stored) = Storage::start(store, home.clone()).map_err(AgentFailure::System)?;
    let network_thread = RuntimeThread::start("network").await.map_err(AgentFailure::System)?;
    let mut socket =
        network_thread.enter(|| bind(&*host, &home, &mut file, settings.network.as_deref()))?;
    let (clock, started_at) = (Clock::start(), wall_clock());
    let peer_table = Arc::new(PeerTable::default());
    let (channel, driver) = packet_channel(key.node_id(), CHANNEL_CAPACITY);
    let stream_settings =
        StreamSettings { seed: Some(clock::random()?), ..StreamSettings::default() };
    let trust = Arc::clone(&peer_table) as _;
    let streams = network_thread
        .enter(|| StreamEndpoint::with_settings(&key, trust, channel, stream_settings))?;
    let (handle, commands) = AgentHandle::new();
    let (inbox, reports) = mpsc::channel(INBOX_CAPACITY);
    let (moved, mapping, mapped) = map_port(settings.maps_port, &*socket);
    let (cluster, random, seed) = (genesis.cluster_id(), clock::random()?, random_number()?);
    let mesh = Mesh::new(key.clone(), cluster, settings.mesh, random, clock.now(), started_at)
        .with_entropy(|| clock::random().ok());
    let interface = interface(&settings.interface, &file, &mesh, &mut *socket, clock);
    let is_external = settings.network.is_some();
    let names = names(&settings.names, &genesis, &file, &interface, is_external, &home);
    let (names, name_handle) = names.await;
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
    file.description.ssh_port = machine_facts::answering_ssh_port(file.description.ssh_port).await;
    let remembered = remembered(&home, &file);
    let parts = CoreParts {
        home: home.clone(),
        gossip: Gossip::new(key.node_id(), started_at, settings.gossip, seed),
        own_endpoints: own_endpoints(&*socket, &file, &first_addresses(&remembered)),
        remembered,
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
        link_policy: settings.pin,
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
        repairs: repairs(&notes),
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
    Ok(u64::from_le_bytes(clock::random()?))
}

/// Locks and loads the home. The result also says whether the machine is the original, not a copy, and names
/// its cluster.
async fn lock_home(
    host: &dyn Host,
    home: &Home,
    file: &mut MachineFile,
    me: NodeId,
) -> Result<(FileLock, bool, Genesis), AgentFailure> {
    let lock = FileLock::acquire(&home.lock_file())?;
    if file.evicted
        && let Some(genesis) = &file.genesis
    {
        // The previous agent may not have finished.
        retire(host, home, genesis.cluster_id(), me).await?;
    }

    initialise::apply_next_description(home, file);
    let is_original = initialise::is_original(home, file);
    Ok((lock, is_original, cluster_of(file)?))
}

/// Stops everything that an evicted machine runs for its cluster.
async fn retire(
    host: &dyn Host,
    home: &Home,
    cluster: ClusterId,
    me: NodeId,
) -> Result<(), AgentFailure> {
    delivery::retire(home, me).await;
    retire_tasks(host, home, cluster, me).await?;
    // This comes last, because a fence kills nothing once its lease file is gone.
    raptor_sys::memory_folder::remove(&home.memory_link());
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
    let driver = agent.driver();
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
        upgrade::run(agent.upgrade(), home.clone(), driver.clone()).boxed(),
        driver.run(artefacts),
        driver.run(project_files),
        driver.run(event_hooks),
        driver.run(TickWatcher::new(agent.ring())),
        driver.run(ImageCleaner::new(images.clone())),
        driver.run(DiskMonitor::new(cluster.clone(), images.clone(), home.root().to_owned())),
        driver.run(ModuleMonitor::new(cluster.clone(), home.health_folder())),
        driver.run(Orders::new(home, cluster.clone(), Arc::clone(agent.vault()))),
        driver.run(Delivery::new(home, cluster, Arc::clone(agent.vault()), https_problems)),
    ]);
    if agent.host().has_firewall() {
        tasks.spawn(bans::run(agent.bans(), driver.clone()).boxed());
    }
    if agent.host().has_usage_counters() {
        tasks.spawn(driver.run(UsageRecorder::new(agent.usage().clone())));
        tasks.spawn(driver.run(MetricsListener::new(agent.clone())));
    }
    tasks
}

/// Starts the controllers that act outside this member: they create machines, write backups and send notifications.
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

    let driver = agent.driver();
    JoinSet::from_iter([driver.run(fleet), driver.run(backups), driver.run(alerts)])
}

/// The last endpoints of the other members. The members that were named when this machine joined are first: a
/// new machine knows no others.
fn remembered(home: &Home, file: &MachineFile) -> BTreeMap<NodeId, Vec<SocketAddr>> {
    // A member without endpoints was never seen, so after a restart it is still booting, not missing.
    let saved = storage::load_peers(home).into_iter().filter(|peer| !peer.endpoints.is_empty());
    let introducers = file.peers.iter().cloned().chain(saved);
    introducers.map(|peer| (peer.id, peer.endpoints)).collect()
}

async fn names(
    settings: &DnsSettings,
    genesis: &Genesis,
    file: &MachineFile,
    interface: &Interface,
    is_external: bool,
    home: &Home,
) -> (DnsService, DnsHandle) {
    let is_reachable = is_external || interface.name().is_some();
    let (is_local, folder) = (file.description.is_local(), home.agent_folder());
    let cluster = genesis.name.clone();
    DnsService::start(settings, cluster, is_local, interface.name(), is_reachable, &folder).await
}

/// Damage that was found on disk, for the log and `raptor status`.
fn repairs(notes: &[RepairNote]) -> Vec<RepairNote> {
    for problem in notes {
        tracing::warn!(%problem, "the document was repaired");
    }
    notes.to_vec()
}

impl StartedAgent {
    /// Runs the event loop until the agent stops, and the fleet controller if it `controls_fleet`.
    /// Everything is on disk afterwards. Returns the lock: nobody else can start in the home until it is
    /// dropped.
    pub async fn run(mut self, controls_fleet: bool) -> (FileLock, Result<Ending, AgentFailure>) {
        let cluster = self.context.cluster().id();
        let me = self.core.me();

        // The first timers set up the interface, whose addresses the controllers need in their first view.
        self.core.handle_timeout();
        let (hooks, hook_events) = HookQueue::new();
        let hook_runner = HookRunner::new(&self.home, self.context.cluster());
        let mut background = spawn_controllers(&self.context, hooks.clone());
        background.spawn(hook_runner.serve(hook_events).boxed());
        background.spawn(self.peers.serve(self.streams.clone()).boxed());
        let fleet =
            controls_fleet.then(|| spawn_fleet_controllers(&self.context, self.queue, hooks));

        let LoopExit { core, why } =
            event_loop::run_on(&self.network_thread, self.core, self.sources).await;
        let is_evicted = matches!(why, Ok(StopReason::Evicted));
        // Record an eviction before the slow steps, so that a reboot cannot bring the tasks back.
        let mut ended = why.map_err(AgentFailure::System).and_then(|why| match why {
            StopReason::Asked => Ok(Ending::Stop),
            StopReason::Restart => Ok(Ending::Restart),
            StopReason::Evicted | StopReason::Copied => Err(record_exclusion(&self.home, why)),
        });
        if let Some(mapping) = self.mapping {
            mapping.end().await;
        }
        // A peer may never confirm that the stream is closed.
        let _ = timeout(CLOSE_TIMEOUT, self.streams.close()).await;
        // The tasks of services go on, unless the cluster does not want this machine.
        background.abort_all();
        if is_evicted {
            if self.context.host().has_firewall() {
                self.context.bans().bans.retire();
            }
            ended = retire(self.context.host(), &self.home, cluster, me).await.and(ended);
        }
        self.names.close();
        drop(fleet);
        // This waits for the disk.
        drop(core);
        (self.lock, ended)
    }
}

/// Records why the machine is out of the cluster, so that its agent does not start again.
fn record_exclusion(home: &Home, why: StopReason) -> AgentFailure {
    let noted = initialise::load(home).and_then(|(_, mut file)| {
        file.evicted |= why == StopReason::Evicted;
        file.copied |= why == StopReason::Copied;
        initialise::save_machine_file(home, &file)?;
        Ok(file)
    });
    match noted {
        Ok(file) => cluster_of(&file).err().unwrap_or(AgentFailure::NoCluster),
        Err(error) => error.into(),
    }
}

/// Requests a port mapping, unless nobody outside could use it. The results arrive at the receiver.
fn map_port(
    is_wanted: bool,
    socket: &dyn Socket,
) -> (Arc<Notify>, Option<PortMapping>, mpsc::Receiver<MappingReport>) {
    let moved = Arc::<Notify>::default();
    let (report, reports) = mpsc::channel(1);
    let bound = socket.local_address().ok().filter(|bound| is_wanted && !bound.ip().is_loopback());
    let port = bound.and_then(|bound| NonZeroU16::new(bound.port()));
    let mapping = port.map(|port| PortMapping::start(port, Arc::clone(&moved), report));
    (moved, mapping, reports)
}

/// Binds the configured address, otherwise the last port, otherwise any free port.
fn bind(
    host: &dyn Host,
    home: &Home,
    file: &mut MachineFile,
    network: Option<&str>,
) -> Result<Box<dyn Socket>, AgentFailure> {
    let mut wanted = file.description.listen;
    if let Some(network) = network {
        let address = interfaces::address_in(network).map_err(AgentFailure::System)?;
        let address = address.ok_or_else(|| AgentFailure::NoNetwork(network.to_owned()))?;
        wanted = Some(SocketAddr::new(address, wanted.map_or(0, |listen| listen.port())));
    }
    if let Some(listen) = wanted.filter(|listen| listen.port() != 0) {
        return Ok(host.bind(Some(listen))?);
    }
    let anywhere = wanted.map(|listen| listen.ip());
    let last = file.chosen_port.and_then(|port| {
        let ip = anywhere.unwrap_or(std::net::Ipv6Addr::UNSPECIFIED.into());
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

fn interface(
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
