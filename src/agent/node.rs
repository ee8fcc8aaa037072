//! The agent's state and everything that changes it. The event loop owns [`Core`], and nothing here
//! blocks.
//!
//! This file has the state and its timers. Each submodule adds the methods for one subject.

mod bans;
mod commands;
mod conflicts;
mod contacts;
mod diagnostics;
mod document;
pub(crate) mod endpoints;
pub(crate) mod event_loop;
mod eviction_notice;
mod fleet;
mod host_groups;
mod initial_sync;
mod introduction;
mod ipv4;
mod journal;
pub(crate) mod membership;
mod migration;
mod modules;
mod nearby_workers;
mod packet_dispatch;
mod problems;
mod secret_recipients;
pub(crate) mod storage;
mod succession;
mod suspension;
mod theft;
mod timers;
mod transfers;
mod versions;
mod view;
pub(crate) mod workers;

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use raptor_api::{AgentError, EchoReport};
use raptor_machines::config::Home;
use raptor_machines::join::JoinResponse;
use raptor_machines::machine_file::MachineFile;
use raptor_mesh::gossip::Gossip;
use raptor_mesh::{
    EchoToken, JoinRequestId, LocalEndpoints, Mesh, PacketChannelDriver, StreamEndpoint,
};
use raptor_model::{Genesis, Moment, Name, NodeId, Problem, SecretKey, Timestamp};
use raptor_planner::nearby_workers::NearbyWorkers;
use raptor_planner::problems::faults::Fault;
use raptor_store::document::Document;
use raptor_store::document::store::RepairNote;
use raptor_store::secrets::Vault;
use raptor_sys::clock::{Clock, wall_clock};
use tokio::sync::{Notify, mpsc, watch};

use crate::cluster::document::DocumentView;
use crate::cluster::facts::ModuleReport;
use crate::cluster::handle::{EventLoopHandle, ReplySender};
use crate::cluster::observations::INITIAL_SYNC_MAX;
use crate::cluster::view::ViewWriter;
use crate::fleet::FleetHandle;
use crate::host::{Host, Socket};
use crate::ingress::published_ports::PublishedPorts;
use crate::journal::JournalHandle;
use crate::net::dns::DnsHandle;
use crate::net::interface::{Interface, ProtectedIpv4};
use crate::net::link_policy::LinkPolicy;
use crate::node::document::WriteState;
use crate::node::endpoints::EndpointTracker;
use crate::node::fleet::Hosting;
use crate::node::initial_sync::InitialSync;
use crate::node::introduction::Introductions;
use crate::node::membership::duplicate_key::{AgentInstance, KeyUse};
use crate::node::membership::leaving::LeaveState;
use crate::node::membership::{MemberHistory, OwnFacts};
use crate::node::problems::OwnProblems;
use crate::node::secret_recipients::SecretUpkeep;
use crate::node::storage::Storage;
use crate::node::succession::OwnEngine;
use crate::node::suspension::{MonotonicAndWallTime, SuspensionDetector};
use crate::node::timers::{Timer, Timers};
use crate::node::transfers::Transfers;
use crate::node::versions::UpgradeState;
use crate::node::view::ParsedRecords;
use crate::peers::client::{PeerClient, SyncResult};
use crate::peers::table::PeerTable;
use crate::tasks::handle::TasksHandle;

/// How often the document is compared with a random member's, in case a pushed update was lost.
const SYNC_INTERVAL: Duration = Duration::from_secs(10);

/// Minimum delay before the list of members is rebuilt, so that changes are batched.
const REFRESH_DELAY: Duration = Duration::from_millis(10);

/// The member list is rebuilt after a delay of this many times the duration of the last rebuild.
/// That limits the share of CPU time that rebuilds take.
const REFRESH_DELAY_FACTOR: u32 = 10;

/// The longest delay before the member list is rebuilt. A rebuild during which the process was
/// suspended appears to be very slow, and without this limit all controllers would keep an outdated
/// list for a long time.
const REFRESH_DELAY_MAX: Duration = Duration::from_secs(2);

/// The state of the features that the event loop reads or updates.
#[derive(Clone)]
pub(crate) struct FeatureHandles {
    /// The channel that is signalled when the document, the members or the routes change.
    pub(crate) watchers: watch::Sender<()>,
    /// The secrets that this machine may read.
    pub(crate) vault: Arc<Vault>,
    pub(crate) fleet: FleetHandle,
    pub(crate) tasks: TasksHandle,
    pub(crate) journal: JournalHandle,
    /// The reasons why this member's gateway cannot serve HTTPS.
    pub(crate) https_problems: watch::Sender<Vec<Fault>>,
}

/// The resources and initial state from which a [`Core`] is built.
pub(crate) struct CoreParts {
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
    /// The policy that restricts which members this machine links to.
    pub link_policy: LinkPolicy,
    /// Whether the cluster uses an existing network and its addresses instead of mesh addresses.
    pub is_external: bool,
    /// The signal for the port mapping that this machine may have moved behind another router.
    pub moved: Arc<Notify>,
    pub mesh: Mesh,
    pub gossip: Gossip,
    pub packet_channel: PacketChannelDriver,
    pub streams: StreamEndpoint,
    pub peer_table: Arc<PeerTable>,
    pub handle: EventLoopHandle,
    pub features: FeatureHandles,
    pub view: ViewWriter,
    pub clock: Clock,
    pub own_endpoints: LocalEndpoints,
    /// The seed for random choices that need no secrecy.
    pub seed: u64,
    pub instance: AgentInstance,
    /// The repairs made while loading the document. They are reported until another member has an
    /// equal document.
    pub repairs: Vec<RepairNote>,
    /// The wall-clock time at which a previous agent last saved the other members' endpoints.
    pub last_ran_at: Option<Timestamp>,
    /// The last known endpoints of the other members.
    pub saved_endpoints: BTreeMap<NodeId, Vec<SocketAddr>>,
}

/// The state that the event loop owns. Each concern keeps its own state in a type of its module, so
/// that the modules share only the mesh, gossip and the views of the document.
pub(crate) struct Core {
    parts: CoreParts,
    client: PeerClient,
    initial_sync: InitialSync,
    suspension: SuspensionDetector,
    /// The factor by which timeouts are lengthened because the event loop lags.
    lag_factor: u32,
    endpoint_tracker: EndpointTracker,
    started_at: Timestamp,
    refresh_delay: Duration,
    /// The IPv4 addresses that the boot firewall must protect. They are saved together with the
    /// endpoints.
    protected_ipv4: ProtectedIpv4,
    nearby_workers: NearbyWorkers,
    rng_state: u64,
    stopping: Option<StopReason>,
    leaving: Option<LeaveState>,
    /// Whether the previous agent was killed, crashed or lost power.
    is_after_crash: bool,
    /// Recent warnings about the document for `raptor status`, each with the time when it arose.
    notices: VecDeque<(Timestamp, Problem)>,
    module_reports: Vec<ModuleReport>,
    /// The document, including the writes that wait for the disk.
    staged: Arc<DocumentView>,
    /// The document as it is on disk.
    committed: Arc<DocumentView>,
    /// The callers that wait for the response to a ping.
    pending_pings: BTreeMap<EchoToken, ReplySender<EchoReport>>,
    engine: OwnEngine,
    transfers: Transfers,
    timers: Timers,
    own_facts: OwnFacts,
    member_history: MemberHistory,
    key_use: KeyUse,
    introductions: Introductions,
    secrets: SecretUpkeep,
    hosting: Hosting,
    upgrade: UpgradeState,
    parsed: ParsedRecords,
    writes: WriteState,
    own_problems: OwnProblems,
    inbox: mpsc::Sender<CoreEvent>,
}

/// The result of background work that the event loop has started.
#[derive(Debug)]
pub(crate) enum CoreEvent {
    /// Pushing document updates to a neighbour has finished or failed. The number counts the
    /// batches of updates whose timestamps are too far ahead of the neighbour's clock.
    Pushed(NodeId, usize),
    /// The result of asking a neighbour to pull this member's updates of the document.
    ///
    /// Updates are normally pushed. If they are too large for one message, the agent sends a
    /// `Notify` request instead, and the neighbour fetches them itself. This event arrives when
    /// that pull has finished or failed.
    Notified(NodeId, Result<(), AgentError>),
    /// A document sync with a member has finished. The result is `None` if it failed.
    Synced(NodeId, Option<SyncResult>),
    /// A gossip exchange with a member has finished or failed.
    Exchanged(NodeId),
    /// Installing the cluster's SSH key has failed, so it must be tried again.
    NotAuthorized,
    /// The response to a join request is ready to be sent.
    JoinDecided(JoinRequestId, JoinResponse),
}

/// The reason why the event loop exits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StopReason {
    /// A user or a signal has stopped the agent.
    Asked,
    /// The agent restarts for an upgrade.
    Restart,
    Evicted,
    /// Another machine has the same key and takes precedence.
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
        let nearby_workers = storage::load_nearby_workers(&parts.home);
        parts.view.update(|view| view.nearby_workers = nearby_workers.clone());

        let mut timers = Timers::default();
        timers.schedule(Timer::RefreshMembers, now);
        timers.schedule(Timer::ExportSettings, now);
        timers.schedule(Timer::Sync, now + SYNC_INTERVAL);

        let mut core = Self {
            client,
            initial_sync: InitialSync::default(),
            suspension: SuspensionDetector::default(),
            lag_factor: 1,
            endpoint_tracker: EndpointTracker::default(),
            started_at,
            refresh_delay: REFRESH_DELAY,
            protected_ipv4: ProtectedIpv4::default(),
            nearby_workers,
            rng_state: parts.seed,
            stopping: None,
            // An agent that stops normally removes its socket.
            is_after_crash: parts.home.socket_file().exists(),
            leaving: None,
            notices: VecDeque::new(),
            module_reports: Vec::new(),
            staged: Arc::default(),
            committed: Arc::default(),
            pending_pings: BTreeMap::new(),
            engine: OwnEngine::NotSeen,
            transfers: Transfers::default(),
            timers,
            own_facts: OwnFacts::new(&parts),
            member_history: MemberHistory::new(&parts),
            key_use: KeyUse::new(&parts),
            introductions: Introductions::default(),
            secrets: SecretUpkeep::default(),
            hosting: Hosting::new(),
            upgrade: UpgradeState::new(&parts),
            parsed: ParsedRecords::default(),
            writes: WriteState::default(),
            own_problems: OwnProblems::new(&parts),
            inbox,
            parts,
        };

        // The API may read the view before the event loop runs.
        core.update_staged_document();
        core.commit_view(Arc::clone(&core.staged));
        core
    }

    pub fn me(&self) -> NodeId {
        self.parts.key.node_id()
    }

    /// Returns why the event loop must exit, or `None` if it should keep running.
    pub fn stop_reason(&self) -> Option<StopReason> {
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

    /// Returns the sources of packets that the event loop waits for.
    pub fn packet_sources(&mut self) -> (&dyn Socket, &mut PacketChannelDriver, &mut Interface) {
        (&*self.parts.socket, &mut self.parts.packet_channel, &mut self.parts.interface)
    }

    /// Returns a receiver that is signalled when the set of published ports changes.
    pub fn watch_published_ports(&self) -> watch::Receiver<PublishedPorts> {
        self.parts.features.tasks.published_ports.subscribe()
    }

    /// Closes the links and stops at once, without handing over pending updates. If `leave` is set,
    /// gossip first announces that this member has left for good.
    pub fn stop(&mut self, reason: StopReason, leave: bool) {
        let now = self.now();
        if leave {
            self.parts.gossip.leave(now);
        }
        self.drain_outputs();
        self.parts.mesh.shutdown(now);
        self.flush_mesh();
        self.stopping = Some(reason);
    }

    pub fn next_timeout(&self) -> Moment {
        [
            self.parts.mesh.poll_timeout(),
            self.parts.gossip.poll_timeout(),
            self.timers.next(),
            self.endpoint_tracker.scan_at,
            self.next_leave_check_at(),
        ]
        .into_iter()
        .flatten()
        .min()
        .unwrap_or_else(|| self.now() + SYNC_INTERVAL)
    }

    /// Runs the due timers, and records that the agent is not paused.
    pub fn handle_timeout(&mut self) {
        self.suspension.record_timer(self.read_clocks());
        self.run_due_timers();

        let until_next = self.next_timeout().since(self.now());
        self.suspension.expect_timer(until_next);
    }

    fn read_clocks(&self) -> MonotonicAndWallTime {
        MonotonicAndWallTime { monotonic: self.now(), wall: wall_clock() }
    }

    pub fn run_due_timers(&mut self) {
        let now = self.now();
        if self.parts.mesh.poll_timeout().is_some_and(|due| due <= now) {
            self.parts.mesh.handle_timeout(now);
        }
        if self.parts.gossip.poll_timeout().is_some_and(|due| due <= now) {
            // A worker could advertise a link to a dead member, and so delay its failover.
            let is_trusted = |address| self.parts.peer_table.may_vouch_from(address);
            let link_health = |address| self.parts.mesh.link_health(address, is_trusted);
            self.parts.gossip.handle_timeout(now, link_health);
        }
        if self.timers.take_if_due(Timer::RefreshMembers, now) {
            self.refresh_members();
            self.publish_membership();
            self.wake_watchers();
            if now.elapsed() < INITIAL_SYNC_MAX {
                // Refresh again when the start-up phase ends, so that the facts stop announcing it.
                self.refresh_by(Moment::at(INITIAL_SYNC_MAX));
            }
            self.refresh_delay = refresh_delay(self.now().since(now));
        }
        if self.timers.take_if_due(Timer::ExportSettings, now) {
            self.export_settings();
        }
        if self.timers.take_if_due(Timer::SaveEndpoints, now) {
            self.write_peer_cache();
        }
        if self.endpoint_tracker.scan_at.is_some_and(|due| due <= now) {
            self.scan_after_change();
        }
        if self.timers.take_if_due(Timer::Sync, now) {
            self.timers.schedule(Timer::Sync, now + SYNC_INTERVAL);
            self.sync_with_random_member();
            self.retry_storage();
            self.maintain_journal();
            self.correct_future_timestamps();
            self.check_interface();
            self.publish_problems();
            self.poll_addresses();
            self.update_mesh_clock();
        }
        if self.next_leave_check_at().is_some_and(|due| due <= now) {
            self.finish_leave_if_ready();
        }
        self.drain_outputs();
    }

    /// Schedules a rebuild of the list of members. Many changes cause one rebuild.
    pub fn refresh_members_soon(&mut self) {
        self.refresh_by(self.now() + self.refresh_delay);
    }

    fn refresh_by(&mut self, due: Moment) {
        self.timers.schedule(Timer::RefreshMembers, due);
    }

    /// Returns a pseudorandom index below `count`, which is not suitable for secrets. The constants
    /// are those of Knuth's MMIX linear congruential generator.
    fn random_index(&mut self, count: usize) -> usize {
        self.rng_state = self
            .rng_state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        let high = usize::try_from(self.rng_state >> 33).unwrap_or_default();
        if count == 0 { 0 } else { high % count }
    }

    pub fn handle_core_event(&mut self, message: CoreEvent) {
        match message {
            CoreEvent::Pushed(node, ahead) => self.handle_push_finished(node, ahead),
            CoreEvent::Notified(node, result) => self.handle_notify_finished(node, result),
            CoreEvent::Synced(node, synced) => self.handle_sync_finished(node, synced),
            CoreEvent::Exchanged(node) => self.handle_exchange_finished(node),
            CoreEvent::NotAuthorized => self.secrets.retry_authorization(),
            CoreEvent::JoinDecided(join_request, response) => {
                self.respond_to_join_request(join_request, &response);
            }
        }
        self.finish_leave_if_ready();
    }

    fn own_name(&self) -> Name {
        let me = self.me();
        self.document_members().members.get(&me).map_or_else(
            || self.parts.file.description.name.clone(),
            |admission| admission.name.clone(),
        )
    }

    /// Returns whether this machine has received the cluster's document.
    fn is_ready(&self) -> bool {
        !self.parts.document.is_empty()
    }
}

fn refresh_delay(last_rebuild: Duration) -> Duration {
    (last_rebuild * REFRESH_DELAY_FACTOR).clamp(REFRESH_DELAY, REFRESH_DELAY_MAX)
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
