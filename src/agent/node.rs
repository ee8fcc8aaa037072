//! The agent's state and everything that changes it. The event loop owns [`Core`], and nothing here blocks.
//!
//! This file has the state and its timers. The modules beside it add the methods for one subject each.

mod bans;
mod commands;
mod computers;
mod contacts;
mod diagnostics;
mod document;
pub(crate) mod endpoints;
pub(crate) mod event_loop;
mod eviction_notice;
mod fleet;
mod initial_sync;
mod ipv4;
pub mod join;
mod journal;
pub(crate) mod membership;
mod modules;
mod packet_dispatch;
mod problems;
mod secret_recipients;
pub(crate) mod storage;
mod suspension;
mod theft;
mod versions;
mod view;
pub(crate) mod workers;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use raptor_api::{AgentError, EchoReport};
use raptor_machines::config::Home;
use raptor_machines::machine_file::MachineFile;
use raptor_mesh::gossip::Gossip;
use raptor_mesh::{
    EchoToken, JoinRequestId, LocalEndpoints, Mesh, PacketChannelDriver, StreamEndpoint,
};
use raptor_model::{Genesis, Moment, Name, NodeId, Problem, SecretKey, Timestamp};
use raptor_planner::machines::{Capacity, UnknownHolders};
use raptor_planner::upgrade::UpgradeProgress;
use raptor_store::document::store::RepairNote;
use raptor_store::document::{Document, Records};
use raptor_sys::clock::{Clock, wall_clock};
use tokio::sync::{Notify, mpsc, watch};

use crate::cluster::document::DocumentView;
use crate::cluster::facts::ModuleReport;
use crate::cluster::faults::{Fault, Faults};
use crate::cluster::handle::{AgentHandle, ReplySender};
use crate::cluster::observations::INITIAL_SYNC_MAX;
use crate::cluster::view::ViewWriter;
use crate::fleet::FleetHandle;
use crate::host::{Host, Socket};
use crate::ingress::published_ports::PublishedPorts;
use crate::journal::JournalHandle;
use crate::monitors::panics::LastPanic;
use crate::net::dns::DnsHandle;
use crate::net::interface::{Interface, ProtectedIpv4};
use crate::net::link_policy::LinkPolicy;
use crate::node::contacts::Contacts;
use crate::node::document::{PendingWrite, UnsentUpdates};
use crate::node::endpoints::EndpointTracker;
use crate::node::initial_sync::InitialSync;
use crate::node::join::JoinResponse;
use crate::node::membership::{AgentInstance, LeaveState};
use crate::node::storage::{Storage, StorageError};
use crate::node::suspension::{ClockReading, SuspensionDetector};
use crate::peers::client::{PeerClient, SyncResult};
use crate::peers::table::PeerTable;
use crate::secrets::Vault;
use crate::tasks::handle::TasksHandle;

/// How often the document is compared with a random member's, in case a pushed update was lost.
const SYNC_INTERVAL: Duration = Duration::from_secs(10);

/// Minimum delay before the list of members is rebuilt, so that changes are batched.
const REFRESH_DELAY: Duration = Duration::from_millis(10);

/// The delay is at least this many times the duration of the last rebuild, which limits its CPU time.
const REFRESH_SHARE: u32 = 10;

/// A rebuild seems to last as long as the process or its machine was suspended in the middle of it. All
/// controllers have an outdated list of members until the next rebuild.
const REFRESH_DELAY_MAX: Duration = Duration::from_secs(2);

/// The state of the features that the event loop reads or updates.
#[derive(Clone)]
pub struct FeatureHandles {
    /// The event loop sends a signal when the document, the members or the routes change.
    pub(crate) watchers: watch::Sender<()>,
    /// The secrets that this machine may read.
    pub(crate) vault: Arc<Vault>,
    pub(crate) fleet: FleetHandle,
    pub(crate) tasks: TasksHandle,
    pub(crate) journal: JournalHandle,
    /// Why this member's gateway cannot serve `https`.
    pub(crate) https_problems: watch::Sender<Vec<Fault>>,
}

pub struct CoreParts {
    pub home: Home,
    pub key: SecretKey,
    pub genesis: Genesis,
    pub file: MachineFile,
    pub document: Document,
    pub storage: Storage,
    pub host: Arc<dyn Host>,
    pub socket: Box<dyn Socket>,
    /// The network interface. If there is one, its threads also read the socket.
    pub interface: Interface,
    pub names: DnsHandle,
    /// Which links this machine may have.
    pub link_policy: LinkPolicy,
    /// True if the cluster uses an existing network and its addresses.
    pub is_external: bool,
    /// Notified when this machine may be behind another router.
    pub moved: Arc<Notify>,
    pub mesh: Mesh,
    pub gossip: Gossip,
    pub packet_channel: PacketChannelDriver,
    pub streams: StreamEndpoint,
    pub peer_table: Arc<PeerTable>,
    pub handle: AgentHandle,
    pub features: FeatureHandles,
    pub view: ViewWriter,
    pub clock: Clock,
    pub own_endpoints: LocalEndpoints,
    /// Random seed for choices that need no secrecy.
    pub seed: u64,
    pub instance: AgentInstance,
    /// Repairs of the document, until another member has the same.
    pub repairs: Vec<RepairNote>,
    /// The clock's time when an agent last saved the endpoints of the others.
    pub last_ran_at: Option<Timestamp>,
    /// The last known endpoints of the other members.
    pub remembered: BTreeMap<NodeId, Vec<SocketAddr>>,
}

pub struct Core {
    parts: CoreParts,
    client: PeerClient,
    initial_sync: InitialSync,
    suspension: SuspensionDetector,
    /// The factor by which timeouts are lengthened because the event loop lags.
    lag_factor: u32,
    endpoint_tracker: EndpointTracker,
    started_at: Timestamp,
    facts_version: u64,
    /// True if others have newer facts of this machine than it has.
    facts_outdated: bool,
    /// Writes that are not on disk yet, in order.
    pending: VecDeque<PendingWrite>,
    /// Updates that are not sent yet, by neighbour.
    outbox: BTreeMap<NodeId, UnsentUpdates>,
    /// Neighbours that are receiving updates.
    pushing: BTreeSet<NodeId>,
    /// Members whose document is being compared; true if it must be compared again afterwards.
    syncing: BTreeMap<NodeId, bool>,
    /// Members with an open gossip exchange.
    exchanging: BTreeSet<NodeId>,
    refresh_at: Option<Moment>,
    refresh_delay: Duration,
    sync_at: Moment,
    export_at: Option<Moment>,
    /// When the endpoints of the others must be saved.
    remember_at: Option<Moment>,
    /// What is saved with them.
    protected_ipv4: ProtectedIpv4,
    rng_state: u64,
    stopping: Option<StopReason>,
    leaving: Option<LeaveState>,
    /// True if the previous run was killed, crashed or lost power.
    is_after_crash: bool,
    last_panic: Option<LastPanic>,
    /// Members that existed before this agent started.
    known_before: BTreeSet<NodeId>,
    contacts: Contacts,
    /// Evicted members that are still contacted, with the end of that time.
    recently_evicted: BTreeMap<NodeId, Moment>,
    /// Machines without a record that can read a secret.
    unknown_holders: UnknownHolders,
    /// Members that are trusted although the document does not list them yet, with the end of that time.
    introduced: BTreeMap<NodeId, Moment>,
    /// A member that does not take the latest changes yet, because this machine's clock is ahead.
    ahead_of: Option<NodeId>,
    /// What happened to the document lately, for `raptor status`.
    notices: VecDeque<(Timestamp, Problem)>,
    disk_problem: Option<StorageError>,
    instance: AgentInstance,
    /// True if another machine with the same key was seen.
    is_copied: bool,
    facts_problem: Option<String>,
    /// What this member tells the others in its facts.
    faults: Faults,
    module_reports: Vec<ModuleReport>,
    /// The parsed records from which `staged` is derived.
    records: Records,
    /// How many records this agent has parsed since it started.
    parsed_record_count: u64,
    /// The document, including the writes that wait for the disk.
    staged: Arc<DocumentView>,
    /// The document as it is on disk.
    committed: Arc<DocumentView>,
    /// Callers that wait for a ping's answer.
    pending_pings: BTreeMap<EchoToken, ReplySender<EchoReport>>,
    /// The cluster's SSH key that is installed on this machine, or is being installed.
    authorized: Option<String>,
    /// The compute types whose driver works here, once known.
    drives: Option<BTreeMap<String, String>>,
    capacity: Capacity,
    /// Members that restart for an upgrade and count as suspect, although gossip says that they have failed.
    awaited_restarts: BTreeSet<NodeId>,
    upgrade_progress: UpgradeProgress,
    os: String,
    inbox: mpsc::Sender<CoreEvent>,
}

/// Messages from the agent's own tasks to its event loop.
#[derive(Debug)]
pub enum CoreEvent {
    /// A neighbour has received its updates, or sending failed. So many are too far ahead of its clock.
    Pushed(NodeId, usize),
    /// The result of asking a neighbour to pull this member's updates of the document.
    ///
    /// Updates are normally pushed. If they are too large for one message, the agent sends a `Notify` request
    /// instead, and the neighbour fetches them itself. This event arrives when that pull has finished or failed.
    Notified(NodeId, Result<(), AgentError>),
    /// The comparison with a member's document has ended; `None` if it failed.
    Synced(NodeId, Option<SyncResult>),
    Exchanged(NodeId),
    NotAuthorized,
    JoinDecided(JoinRequestId, JoinResponse),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopReason {
    /// A user or a signal stopped it.
    Asked,
    /// An upgrade needs it.
    Restart,
    Evicted,
    /// Another machine has the same key and keeps it.
    Copied,
}

impl Core {
    pub fn new(
        mut parts: CoreParts,
        started_at: Timestamp,
        inbox: mpsc::Sender<CoreEvent>,
    ) -> Self {
        let client = PeerClient::new(
            parts.streams.clone(),
            parts.handle.clone(),
            Arc::clone(&parts.peer_table),
        );
        let now = parts.clock.now();
        parts.mesh.set_local_endpoints(now, parts.own_endpoints.all());
        let mut core = Self {
            client,
            initial_sync: InitialSync::default(),
            suspension: SuspensionDetector::default(),
            lag_factor: 1,
            endpoint_tracker: EndpointTracker::default(),
            started_at,
            facts_version: 0,
            facts_outdated: false,
            pending: VecDeque::new(),
            outbox: BTreeMap::new(),
            pushing: BTreeSet::new(),
            syncing: BTreeMap::new(),
            exchanging: BTreeSet::new(),
            refresh_delay: REFRESH_DELAY,
            refresh_at: Some(now),
            sync_at: now + SYNC_INTERVAL,
            export_at: Some(now),
            remember_at: None,
            protected_ipv4: ProtectedIpv4::default(),
            rng_state: parts.seed,
            stopping: None,
            // An agent that stops normally removes its socket.
            is_after_crash: parts.home.socket_file().exists(),
            last_panic: LastPanic::read(&parts.home),
            known_before: parts.remembered.keys().copied().collect(),
            contacts: Contacts::default(),
            recently_evicted: BTreeMap::new(),
            unknown_holders: UnknownHolders::default(),
            introduced: BTreeMap::new(),
            leaving: None,
            ahead_of: None,
            notices: VecDeque::new(),
            disk_problem: None,
            instance: parts.instance.clone(),
            is_copied: false,
            facts_problem: None,
            faults: Faults::default(),
            module_reports: Vec::new(),
            records: Records::default(),
            parsed_record_count: 0,
            staged: Arc::default(),
            committed: Arc::default(),
            pending_pings: BTreeMap::new(),
            authorized: None,
            drives: None,
            capacity: fleet::initial_capacity(),
            upgrade_progress: crate::upgrade::stored_progress(&parts.home),
            awaited_restarts: BTreeSet::new(),
            os: raptor_machines::machine_facts::os_name(),
            inbox,
            parts,
        };

        // The API may read the view before the event loop runs.
        core.update_staged();
        core.commit_view(Arc::clone(&core.staged));
        core
    }

    pub fn me(&self) -> NodeId {
        self.parts.key.node_id()
    }

    /// Why the event loop must end; `None` while it runs.
    pub fn stopping(&self) -> Option<StopReason> {
        self.stopping
    }

    pub fn now(&self) -> Moment {
        self.parts.clock.now()
    }

    pub fn host(&self) -> &dyn Host {
        &*self.parts.host
    }

    /// Multiplies the timeouts of the mesh and of gossip by `factor`.
    pub fn set_lag_factor(&mut self, factor: u32) {
        if std::mem::replace(&mut self.lag_factor, factor) != factor {
            tracing::info!(factor, "adapting the timeouts to the lag of the event loop");
            let now = self.now();
            self.parts.mesh.set_slowdown(factor);
            self.parts.gossip.set_slowdown(now, factor);
        }
    }

    /// The sources of packets that the event loop waits for.
    pub fn waits(&mut self) -> (&dyn Socket, &mut PacketChannelDriver, &mut Interface) {
        (&*self.parts.socket, &mut self.parts.packet_channel, &mut self.parts.interface)
    }

    /// Changes when other ports are published.
    pub fn published_ports(&self) -> watch::Receiver<PublishedPorts> {
        self.parts.features.tasks.published_ports.subscribe()
    }

    /// Sends goodbyes and stops, without passing on anything else.
    pub fn stop(&mut self, why: StopReason, leave: bool) {
        let now = self.now();
        if leave {
            self.parts.gossip.leave(now);
        }
        self.drain_outputs();
        self.parts.mesh.shutdown(now);
        self.flush_mesh();
        self.stopping = Some(why);
    }

    pub fn next_timeout(&self) -> Moment {
        [
            self.parts.mesh.poll_timeout(),
            self.parts.gossip.poll_timeout(),
            self.refresh_at,
            self.export_at,
            self.remember_at,
            self.endpoint_tracker.scan_at,
            self.leave_check(),
            Some(self.sync_at),
        ]
        .into_iter()
        .flatten()
        .min()
        .unwrap_or(self.sync_at)
    }

    /// Runs the due timers, and records that the agent is not paused.
    pub fn handle_timeout(&mut self) {
        self.suspension.record_timer(self.read_clocks());
        self.run_due_timers();

        let until_next = self.next_timeout().since(self.now());
        self.suspension.expect_timer(until_next);
    }

    fn read_clocks(&self) -> ClockReading {
        ClockReading { monotonic: self.now(), wall: wall_clock() }
    }

    pub fn run_due_timers(&mut self) {
        let now = self.now();
        if self.parts.mesh.poll_timeout().is_some_and(|due| due <= now) {
            self.parts.mesh.handle_timeout(now);
        }
        if self.parts.gossip.poll_timeout().is_some_and(|due| due <= now) {
            // A worker could advertise a link to a dead member, and so delay its failover.
            let is_trusted = |address| !self.parts.peer_table.is_worker_at(address);
            let link_health = |address| self.parts.mesh.link_health(address, is_trusted);
            self.parts.gossip.handle_timeout(now, link_health);
        }
        if self.refresh_at.is_some_and(|due| due <= now) {
            self.refresh_at = None;
            self.refresh_members();
            self.publish_membership();
            self.wake_watchers();
            if now.elapsed() < INITIAL_SYNC_MAX {
                // The facts must then say that the agent has started.
                self.refresh_by(Moment::at(INITIAL_SYNC_MAX));
            }
            self.refresh_delay = refresh_delay(self.now().since(now));
        }
        if self.export_at.is_some_and(|due| due <= now) {
            self.export_at = None;
            self.export_settings();
        }
        if self.remember_at.is_some_and(|due| due <= now) {
            self.remember_at = None;
            self.write_peer_cache();
        }
        if self.endpoint_tracker.scan_at.is_some_and(|due| due <= now) {
            self.scan_after_change();
        }
        if self.sync_at <= now {
            self.sync_at = now + SYNC_INTERVAL;
            self.sync_with_random_member();
            self.retry_storage();
            self.maintain_journal();
            self.redate();
            self.check_interface();
            self.publish_problems();
            self.poll_addresses();
            self.report_clock();
        }
        if self.leave_check().is_some_and(|due| due <= now) {
            self.check_leave();
        }
        self.drain_outputs();
    }

    /// Schedules a rebuild of the list of members. Many changes cause one rebuild.
    pub fn refresh_soon(&mut self) {
        self.refresh_by(self.now() + self.refresh_delay);
    }

    fn refresh_by(&mut self, due: Moment) {
        self.refresh_at = Some(self.refresh_at.map_or(due, |earlier| earlier.min(due)));
    }

    /// A random number for choices that need no secrecy (the constants are from Knuth's MMIX generator).
    fn pick(&mut self, count: usize) -> usize {
        self.rng_state = self
            .rng_state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        let high = usize::try_from(self.rng_state >> 33).unwrap_or_default();
        if count == 0 { 0 } else { high % count }
    }

    pub fn handle_inbox(&mut self, message: CoreEvent) {
        match message {
            CoreEvent::Pushed(node, ahead) => self.pushed(node, ahead),
            CoreEvent::Notified(node, result) => self.notified(node, result),
            CoreEvent::Synced(node, synced) => self.synced(node, synced),
            CoreEvent::Exchanged(node) => self.exchanged(node),
            CoreEvent::NotAuthorized => self.authorized = None,
            CoreEvent::JoinDecided(join_request, answer) => {
                self.answer_join_request(join_request, &answer);
            }
        }
        self.check_leave();
    }

    fn own_name(&self) -> Name {
        let me = self.me();
        self.document_members().members.get(&me).map_or_else(
            || self.parts.file.description.name.clone(),
            |admission| admission.name.clone(),
        )
    }

    /// True if this machine has received the cluster's document.
    fn is_ready(&self) -> bool {
        !self.parts.document.is_empty()
    }
}

fn refresh_delay(last_rebuild: Duration) -> Duration {
    (last_rebuild * REFRESH_SHARE).clamp(REFRESH_DELAY, REFRESH_DELAY_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_that_was_suspended_during_a_rebuild_follows_the_members_again_within_seconds() {
        let delay = |millis| refresh_delay(Duration::from_millis(millis)).as_millis();
        assert_eq!([0, 30, 25_000].map(delay), [10, 300, 2_000]);
    }
}
