//! Snapshots of the event loop's state. They are requested instead of published, because time alone
//! changes them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use raptor_machines::config::AcceptConfig;
use raptor_model::removal_order::RemovalOrders;
use raptor_model::{
    ClusterId, Event, MachineRecords, Name, NodeId, Purpose, Role, Status, Timestamp, Tombstones,
};
use raptor_planner::host_groups::HostGroups;
use raptor_planner::machines::{SeenMember, Vacancy};
use raptor_planner::upgrade::UpgradeView;
use raptor_store::bans::ProtectedAddresses;
use raptor_store::journal::{AuthorKey, SignedEvent};
use serde_json::Value;

/// The longest time that a starting agent waits for the other members. Members that have not
/// responded by then count as missing.
pub(crate) const INITIAL_SYNC_MAX: Duration = Duration::from_secs(10);

/// The machines and members of the cluster at one moment, including who is reachable.
#[derive(Debug)]
pub struct FleetObservation {
    pub me: NodeId,
    pub machines: Arc<MachineRecords>,
    pub tombstones: Arc<Tombstones>,
    pub removal_orders: Arc<RemovalOrders>,
    pub vacancies: BTreeMap<NodeId, Vacancy>,
    pub members: BTreeMap<NodeId, SeenMember>,
    pub config: Arc<Value>,
    /// The reason why this member's document may be too old to act on, or `None` once it is in
    /// sync.
    pub not_synced_reason: Option<String>,
    /// Whether this member has run long enough to know which members are reachable.
    pub is_settled: bool,
    /// The time that a running member needs to refute the suspicion that it is dead, if no packets
    /// are lost.
    pub refutation_time: Duration,
    /// The members whose tasks must move to other members.
    pub drained: BTreeSet<NodeId>,
    /// The members that run tasks. See `FleetView::members_with_tasks`.
    pub serving: BTreeSet<NodeId>,
    /// The members on which a job is running or about to start.
    pub running_jobs: BTreeSet<NodeId>,
    /// A description of the service data on each member that has any. See `FleetView::data`.
    pub data: BTreeMap<NodeId, String>,
    /// The members that may have run while all reachable members were down.
    pub unobserved: BTreeSet<NodeId>,
    /// The members whose agents have run for less than [`INITIAL_SYNC_MAX`].
    pub just_started: BTreeSet<NodeId>,
    /// The members that were repeatedly declared dead in the last minutes, although they were
    /// running.
    pub flapping: BTreeSet<NodeId>,
    /// The factor by which this member lengthens its timeouts because of overload, from 1 to 8.
    pub slowdown: u32,
    /// The value that `slowdown` had when each suspected member was first suspected.
    pub suspicion_slowdowns: BTreeMap<NodeId, u32>,
    pub pauses: PauseHistory,
    /// The members that must not act as planners, because they cannot write to disk or cannot read
    /// all records. The set is empty if no other member could plan either.
    pub unable_to_plan: BTreeSet<NodeId>,
    /// The members with a full disk, even if only Docker's disk is full.
    pub with_full_disk: BTreeSet<NodeId>,
    /// The current time on each neighbour's clock.
    pub clocks: Vec<Timestamp>,
    /// The `accept` settings of each member whose settings are known. They limit what the cluster
    /// may do there.
    pub accepts: BTreeMap<NodeId, AcceptConfig>,
    pub host_groups: HostGroups,
}

/// How long this agent has run, and how often it was paused. During a pause, such as `SIGSTOP` or
/// the sleep of a laptop, other members may have taken over its duties.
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

    pub fn accept_config_of(&self, node: NodeId) -> AcceptConfig {
        self.accepts.get(&node).copied().unwrap_or_default()
    }
}

/// The event loop's state that is needed to decide which addresses to ban.
#[derive(Debug)]
pub struct BanView {
    pub cluster: ClusterId,
    pub role: Role,
    /// Whether this member shares its host, and therefore the packet filter, with other members.
    pub shares_host: bool,
    pub mesh_port: u16,
    pub own: ProtectedAddresses,
    /// All members, including this member.
    pub members: Vec<(NodeId, Name, Status)>,
    pub neighbours: Vec<NodeId>,
    pub workers: BTreeSet<NodeId>,
}

/// The event loop's state that the journal needs.
#[derive(Debug)]
pub struct JournalView {
    pub now: Timestamp,
    /// The time before which events have expired.
    pub cutoff: Timestamp,
    /// All members, including evicted members, by the key that signs their events.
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
    /// Returns the role of `node`, or `None` if it is unknown or evicted.
    pub(crate) fn role(&self, node: NodeId) -> Option<Role> {
        let member = self.members.get(node.as_bytes())?;
        if member.is_evicted { None } else { Some(member.role) }
    }

    /// Returns whether `node` is a current member that may send events.
    pub(crate) fn may_write(&self, node: NodeId) -> bool {
        self.role(node).is_some_and(|role| role.may(Purpose::WriteJournal))
    }

    /// Returns the current or former full member that has `key`. Only full members may write
    /// events.
    pub(crate) fn writer_with_key(&self, key: &AuthorKey) -> Option<NodeId> {
        let member = self.members.get(key)?;
        if member.role.may(Purpose::WriteJournal) { Some(member.node) } else { None }
    }

    /// Returns the time at which the newest of the current members was admitted.
    pub(crate) fn last_admission_time(&self) -> Timestamp {
        let members = self.members.values().filter(|member| !member.is_evicted);
        members.map(|member| member.added_at).max().unwrap_or_default()
    }

    /// Converts a stored event into its API form, which names the author.
    pub(crate) fn to_api_event(&self, signed: SignedEvent) -> Event {
        let member = match self.members.get(&signed.header.series.author) {
            Some(author) => author.name.clone(),
            None => Name::from_hostname("unknown"),
        };
        Event { time: signed.header.time, member, content: signed.content }
    }
}

/// The event loop's state that is needed to perform an upgrade and to judge its success.
#[derive(Debug)]
pub struct UpgradeObservation {
    pub(crate) view: UpgradeView,
    /// Descriptions of this member's faults that its binary could have caused, each under a stable
    /// key.
    pub(crate) faults: BTreeMap<String, String>,
    pub(crate) is_cut_off: bool,
    /// Whether this member has run long enough to learn of an upgrade that was cancelled while it
    /// was down.
    pub(crate) is_settled: bool,
}
