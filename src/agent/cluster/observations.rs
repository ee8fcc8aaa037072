//! What the event loop knows at one moment. Features request these values, because time alone changes them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use raptor_machines::config::AcceptConfig;
use raptor_model::{
    ClusterId, Event, MachineRecords, Name, NodeId, Role, Status, Timestamp, Tombstones,
};
use raptor_planner::computers::Computers;
use raptor_planner::machines::SeenMember;
use raptor_planner::upgrade::UpgradeView;
use raptor_store::bans::ProtectedAddresses;
use raptor_store::journal::{AuthorKey, SignedEvent};
use serde_json::Value;

/// Maximum wait. Members that have not answered by then count as missing.
pub(crate) const INITIAL_SYNC_MAX: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub struct FleetObservation {
    pub me: NodeId,
    pub machines: Arc<MachineRecords>,
    pub tombstones: Arc<Tombstones>,
    pub members: BTreeMap<NodeId, SeenMember>,
    pub config: Arc<Value>,
    /// Why this member must not act yet.
    pub not_synced: Option<String>,
    /// Whether this member has had time to see who answers.
    pub is_settled: bool,
    /// How long a suspected member that runs needs to say so, unless packets are lost.
    pub refutation_time: Duration,
    /// The members whose tasks must go to others.
    pub drained: BTreeSet<NodeId>,
    /// See [`FleetView::serving`].
    pub serving: BTreeSet<NodeId>,
    /// The members on which a job is running or about to start.
    pub running_jobs: BTreeSet<NodeId>,
    /// See [`FleetView::data`].
    pub data: BTreeMap<NodeId, String>,
    /// The members that may have run while all reachable members were down.
    pub unobserved: BTreeSet<NodeId>,
    /// The members whose agents have run for less than [`INITIAL_SYNC_MAX`].
    pub started_now: BTreeSet<NodeId>,
    /// The members that were repeatedly declared dead in the last minutes, although they were running.
    pub flapping: BTreeSet<NodeId>,
    /// The factor by which this member lengthens its timeouts because of overload, from 1 to 8.
    pub slowdown: u32,
    /// For each suspected member, the slowdown at the start of the suspicion.
    pub suspicion_slowdowns: BTreeMap<NodeId, u32>,
    pub pauses: PauseHistory,
    /// The members that must not plan, because their disks take no changes or they cannot read all records.
    /// Empty if no other could.
    pub unable_to_plan: BTreeSet<NodeId>,
    /// The members with a full disk, also if it is only Docker's.
    pub full: BTreeSet<NodeId>,
    /// Current times of the neighbours' clocks.
    pub clocks: Vec<Timestamp>,
    /// What the members' own files let the cluster do there, as far as is known.
    pub accepts: BTreeMap<NodeId, AcceptConfig>,
    pub computers: Computers,
}

/// How long this agent has run, and how often it was paused. During a pause, such as `SIGSTOP` or the sleep of a
/// laptop, other members may have taken over its duties.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PauseHistory {
    pub pause_count: u64,
    /// How long the agent has run since its start, without pauses.
    pub running_time: Duration,
    /// The running time at the end of the latest pause.
    pub resumed_after: Option<Duration>,
}

impl PauseHistory {
    /// Returns whether the agent has run for less than `time` since a pause.
    pub fn has_resumed_within(&self, time: Duration) -> bool {
        self.resumed_after.is_some_and(|resumed_after| self.running_time < resumed_after + time)
    }
}

impl FleetObservation {
    /// Returns how long `node` gets to refute its current suspicion.
    pub fn refutation_time_of(&self, node: NodeId) -> Duration {
        self.refutation_time * self.suspicion_slowdowns.get(&node).copied().unwrap_or(1)
    }

    pub fn accept(&self, node: NodeId) -> AcceptConfig {
        self.accepts.get(&node).copied().unwrap_or_default()
    }
}

/// What the event loop knows that bans depend on.
#[derive(Debug)]
pub struct BanView {
    pub cluster: ClusterId,
    pub role: Role,
    /// The packet filter is not this member's alone.
    pub shares_computer: bool,
    pub mesh_port: u16,
    pub own: ProtectedAddresses,
    /// With this one.
    pub members: Vec<(NodeId, Name, Status)>,
    pub neighbours: Vec<NodeId>,
    pub workers: BTreeSet<NodeId>,
}

/// What the journal needs from the event loop.
#[derive(Debug)]
pub struct JournalView {
    pub now: Timestamp,
    pub cutoff: Timestamp,
    /// With the evicted ones.
    pub members: BTreeMap<AuthorKey, JournalMember>,
    pub neighbours: BTreeSet<NodeId>,
}

#[derive(Debug)]
pub struct JournalMember {
    pub node: NodeId,
    pub name: Name,
    pub role: Role,
    pub is_evicted: bool,
    pub added_at: Timestamp,
}

impl JournalView {
    /// `None` for an evicted member, too.
    pub(crate) fn role(&self, node: NodeId) -> Option<Role> {
        self.members.get(node.as_bytes()).filter(|it| !it.is_evicted).map(|it| it.role)
    }

    pub(crate) fn writer(&self, key: &AuthorKey) -> Option<NodeId> {
        self.members.get(key).filter(|it| it.role == Role::Full).map(|it| it.node)
    }

    pub(crate) fn last_admission(&self) -> Timestamp {
        let members = self.members.values().filter(|member| !member.is_evicted);
        members.map(|member| member.added_at).max().unwrap_or_default()
    }

    pub(crate) fn event(&self, signed: SignedEvent) -> Event {
        let author = self.members.get(&signed.header.series.author);
        let member = author.map_or_else(|| Name::from_hostname("unknown"), |it| it.name.clone());
        Event { time: signed.header.time, member, content: signed.content }
    }
}

#[derive(Debug)]
pub struct UpgradeObservation {
    pub(crate) view: UpgradeView,
    /// What does not work on this member and could be the fault of its program, by a key that stays the same.
    pub(crate) faults: BTreeMap<String, String>,
    pub(crate) is_cut_off: bool,
    /// Whether it has had time to learn that an upgrade was stopped while it was away.
    pub(crate) is_settled: bool,
}
