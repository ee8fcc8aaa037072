//! Defines the input of the fleet planner: the document, the state of the other members, and the
//! machines that this member's drivers list.
//!
//! `inventory` derives from that view a list of every machine and member, each with its phase.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_model::pool::{POOL_COMPUTE_TYPE, SpareHost, machine_on};
use raptor_model::removal_order::OrderId;
use raptor_model::{
    FleetLimits, Labels, MachineRecord, MachineRecords, Name, NodeId, Purpose, RequestId, Role,
    ScalingRules, Selectable, Status, Timestamp, Tombstones, is_mass_failure,
};

use crate::host_groups::HostGroups;
use crate::machines::cluster_state::ADOPTED_COMPUTE_TYPE;
use crate::machines::fleet::orders::SeenOrder;
use crate::machines::fleet::sources::{MachineHostingCapacity, SourceSettings};
use crate::machines::fleet::succession::Vacancy;

/// How long a member may take to check all its drivers and pool hosts. Vagrant needs seconds to
/// start.
pub const SOURCE_CHECK_TIMEOUT: Duration = Duration::from_secs(20);

/// Everything that one member knows when it plans the fleet.
#[derive(Debug, Clone, PartialEq)]
pub struct FleetView {
    /// The id of the member that is planning.
    pub me: NodeId,
    /// The current wall-clock time.
    pub now: Timestamp,
    /// The scaling rules, by name.
    pub rules: ScalingRules,
    /// The `fleet` settings, which contain the limits and timeouts for all rules.
    pub limits: FleetLimits,
    /// The compute type for rules that name none.
    pub default_compute_type: String,
    /// The server type for rules that name none.
    pub default_server_type: String,
    /// The settings that decide where new machines can come from.
    pub sources: SourceSettings,
    /// The grouping of the members by host.
    pub host_groups: HostGroups,
    /// The machine records of the document, by request id.
    pub machines: MachineRecords,
    /// The records of destroyed machines, by request id.
    pub tombstones: Tombstones,
    /// The orders of the commands that are removing machines.
    pub orders: BTreeMap<OrderId, SeenOrder>,
    /// The places that evicted members have left open, by the evicted member.
    pub vacancies: BTreeMap<NodeId, Vacancy>,
    /// The members in the document, without evicted ones.
    pub members: BTreeMap<NodeId, SeenMember>,
    /// How long this member has known the current claim on each request. This is measured with the
    /// member's own clock, so that a wrong clock elsewhere cannot make a claim expire early.
    pub claim_known_for: BTreeMap<RequestId, Duration>,
    /// How long this member has known, by its own clock, that a machine is marked for removal.
    pub mark_known_for: BTreeMap<RequestId, Duration>,
    /// The remaining lifetime of each machine that expires. For a machine that is missing here, the
    /// wall clock decides.
    pub time_left: BTreeMap<RequestId, Duration>,
    /// The latest listing of each compute type that this member can use, by the name of the compute
    /// type.
    pub listings: BTreeMap<String, DriverListing>,
    /// The machines that this member is currently creating or destroying.
    pub busy: BTreeSet<RequestId>,
    /// A human-readable description of the service data on each member that has any.
    pub data: BTreeMap<NodeId, String>,
    /// The members that run tasks.
    pub members_with_tasks: BTreeSet<NodeId>,
    /// The members on which a job is running or about to start.
    pub running_jobs: BTreeSet<NodeId>,
    /// The time since the membership last changed.
    pub settled_for: Duration,
    /// How long this member has known that there are rules or machines to manage.
    pub managed_for: Duration,
    /// The reason why this member's view is too incomplete to act on. `None` if the member can act.
    pub not_synced: Option<String>,
}

/// A member of the cluster, as the planning member sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SeenMember {
    /// The member's name in the cluster.
    pub name: Name,
    /// Whether the member is a full member or a worker.
    pub role: Role,
    /// The member's status according to the failure detector.
    pub status: Status,
    /// The time since the status last changed.
    pub status_for: Duration,
    /// When the member was added to the document.
    pub added_at: Timestamp,
    /// The request id of the member's machine, if the member joined with one.
    pub request_id: Option<RequestId>,
    /// The compute type that the member reports. The machine's record takes precedence.
    pub compute_type: String,
    /// The server type that the member reports. The machine's record takes precedence.
    pub server_type: String,
    /// Whether a container engine has ever responded on the member.
    pub has_engine: bool,
    /// The member's labels, which rules use if the machine has no record.
    pub labels: Labels,
    /// The scope of each compute type that the member can use, by the name of the compute type.
    /// `None` if the member does not manage the fleet, or has not reported yet.
    pub driver_scopes: Option<BTreeMap<String, String>>,
    /// The resources that the member has for creating machines.
    pub capacity: MachineHostingCapacity,
    /// Whether the member has announced a restart, because its machine reboots or its service was
    /// stopped.
    pub is_restarting: bool,
}

impl SeenMember {
    /// Returns whether the member can perform fleet actions: it is alive, is a full member, and has
    /// reported which compute types it can use.
    pub(crate) fn can_act(&self) -> bool {
        self.status == Status::Alive
            && self.role.may(Purpose::ManageMachines)
            && self.driver_scopes.is_some()
    }

    /// Returns the scope in which the member can use `compute_type`, or `None` if it cannot use
    /// that compute type.
    pub fn scope(&self, compute_type: &str) -> Option<&str> {
        self.driver_scopes.as_ref()?.get(compute_type).map(String::as_str)
    }
}

/// A driver's response when asked which machines of this cluster it has.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DriverListing {
    /// The age of the listing.
    pub age: Duration,
    /// The listed machines, by request id.
    pub machines: BTreeMap<RequestId, ListedMachine>,
}

/// One machine in a [`DriverListing`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedMachine {
    /// The name under which the driver knows the machine.
    pub name: Name,
    /// Whether the machine is running. `false` means that it is stopped.
    pub running: bool,
    /// How long the machine has been appearing in this member's listings.
    pub listed_for: Duration,
}

impl FleetView {
    /// Returns whether the cluster has a worker, or a rule that wants one.
    pub(super) fn has_workers(&self) -> bool {
        let members = self.members.values().map(|member| member.role);
        members.chain(self.rules.values().map(|rule| rule.role)).any(|role| role == Role::Worker)
    }

    /// Returns whether the planner has nothing to manage: there are no rules, pool hosts or orders,
    /// and no machine expires, is a stand-in or is marked for removal.
    pub fn has_nothing_to_manage(&self) -> bool {
        let is_left_alone = |MachineRecord { lifecycle, .. }: &MachineRecord| {
            lifecycle.pending_removal().is_none()
                && lifecycle.expires_at.is_none()
                && !lifecycle.stand_in
        };
        self.rules.is_empty()
            && self.orders.is_empty()
            && self.sources.spare_hosts.is_empty()
            && self.machines.values().all(is_left_alone)
    }

    pub(super) fn is_stand_in(&self, member: &SeenMember) -> bool {
        let record = member.request_id.and_then(|request_id| self.machines.get(&request_id));
        record.is_some_and(|record| record.lifecycle.stand_in)
    }

    /// Returns the pool hosts for which the document has no machine, with their names.
    pub(super) fn unused_spare_hosts(&self) -> impl Iterator<Item = (&String, &SpareHost)> {
        self.sources
            .spare_hosts
            .iter()
            .filter(|(name, _)| machine_on(&self.machines, name).is_none())
    }

    /// Returns a member that is still checking its drivers or pool hosts, and has not exceeded
    /// [`SOURCE_CHECK_TIMEOUT`].
    pub(super) fn member_checking_sources(&self) -> Option<&Name> {
        let is_checking = |member: &SeenMember| {
            let is_unchecked = |name| !member.capacity.spare_hosts.contains_key(name);
            member.driver_scopes.is_none()
                || member.capacity.is_checking_drivers
                || (member.scope(POOL_COMPUTE_TYPE).is_some()
                    && self.unused_spare_hosts().any(|(name, _)| is_unchecked(name)))
        };
        self.members
            .values()
            .filter(|member| {
                member.role.may(Purpose::ManageMachines) && member.status == Status::Alive
            })
            .filter(|member| self.managed_for.min(member.status_for) < SOURCE_CHECK_TIMEOUT)
            .find(|member| is_checking(member))
            .map(|member| &member.name)
    }

    /// Returns the time that has passed since `time`. A time further in the future than normal
    /// clock skew counts as long ago, so that a wrong clock cannot block the fleet for ever.
    pub fn since(&self, time: Timestamp) -> Duration {
        const SKEW_MAX: Duration = Duration::from_secs(300);
        if time.since(self.now) > SKEW_MAX { Duration::MAX } else { self.now.since(time) }
    }

    /// Returns the members that can perform fleet actions and satisfy `wanted`.
    pub(crate) fn actors<'v>(
        &'v self,
        wanted: impl Fn(NodeId, &SeenMember) -> bool + 'v,
    ) -> impl Iterator<Item = NodeId> + 'v {
        let eligible = self
            .members
            .iter()
            .filter(move |(node, member)| member.can_act() && wanted(**node, member));
        eligible.map(|(node, _)| *node)
    }

    /// Returns the members that can act and can use `compute_type` in `scope`, or in any scope if
    /// `scope` is `None`.
    pub fn members_with_driver<'v>(
        &'v self,
        compute_type: &'v str,
        scope: Option<&'v str>,
    ) -> impl Iterator<Item = NodeId> + 'v {
        self.actors(move |_, member| {
            let member_scope = member.scope(compute_type);
            member_scope.is_some_and(|member_scope| scope.is_none_or(|scope| scope == member_scope))
        })
    }

    /// Returns the description of the service data that prevents a machine's removal. Returns
    /// `None` if there is no data, if an operator has destroyed the machine, or if its lifetime is
    /// expiring.
    pub(super) fn data_blocking_removal(&self, request_id: RequestId) -> Option<&String> {
        let record = self.machines.get(&request_id)?;
        let node = record.node.filter(|node| self.members.contains_key(node))?;
        if self.is_removed_despite_data(request_id) { None } else { self.data.get(&node) }
    }

    /// Returns whether the machine is removed even if it has data, because an operator has
    /// destroyed it or its lifetime is expiring.
    pub(super) fn is_removed_despite_data(&self, request_id: RequestId) -> bool {
        let record = self.machines.get(&request_id);
        record.is_some_and(|MachineRecord { lifecycle, .. }| {
            lifecycle.warned_at.is_some() || lifecycle.ordered_by().is_some()
        }) || self.tombstones.contains_key(&request_id)
    }

    /// Returns the name of a member, or its abbreviated id if the member is unknown.
    pub fn name_of(&self, node: NodeId) -> String {
        self.members.get(&node).map_or_else(|| node.short(), |member| member.name.to_string())
    }

    /// Returns whether `member` has failed or left, or has not been seen although its startup
    /// timeout has passed.
    pub fn is_missing(&self, member: &SeenMember) -> bool {
        match member.status {
            Status::Failed | Status::Left => true,
            Status::Booting => {
                let boot_timeout = Duration::from_millis(self.limits.node_startup_timeout_ms);
                self.since(member.added_at) >= boot_timeout
            }
            Status::Alive | Status::Suspect => false,
        }
    }

    /// Returns how much longer to wait for a member that announced a restart. Returns `None` if the
    /// member announced none, is back, or has been away for too long.
    pub(crate) fn remaining_restart_wait(&self, member: &SeenMember) -> Option<Duration> {
        if !member.is_restarting || member.status == Status::Alive {
            return None;
        }

        let limit = Duration::from_millis(self.limits.replace_stopped_after_ms);
        limit.checked_sub(member.status_for).filter(|left| !left.is_zero())
    }

    /// Returns whether at least half of the members are missing, in which case this member may be
    /// the one that is cut off. Members that announced a shutdown or a restart do not count.
    pub fn is_mass_failure(&self) -> bool {
        let dead = |member: &&SeenMember| {
            member.status != Status::Left && !member.is_restarting && self.is_missing(member)
        };
        let dead = self.members.values().filter(dead).count();
        is_mass_failure(dead, self.members.len())
    }
}

/// The stage of its lifecycle that a machine is in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MachinePhase {
    Alive,
    /// The member is unreachable, but has not been declared failed yet.
    Suspect,
    /// The member has failed, but not long enough ago to be replaced.
    Unreachable {
        /// The time until the machine is replaced.
        left: Duration,
        /// Whether the machine's agent responded to a direct probe.
        responds_to_probe: bool,
    },
    /// The member has announced a restart and is expected back.
    Restarting {
        /// The time until the machine is replaced.
        left: Duration,
    },
    /// The member has failed permanently, or is suspected while its machine is stopped.
    Dead,
    Creating,
    /// The command that requested the machine has not renewed the request, and may have been
    /// killed. No rule waits for the machine.
    RequestNotRenewed,
    /// The machine was requested, and no member has created it within the startup timeout.
    Unclaimed,
    Destroying,
    /// Rules ignore the machine, because it was never meant to be a member or an operator has
    /// evicted it.
    Unmanaged,
}

/// How long rules count a machine after an operator's command has requested it, or renewed the
/// request.
const COMMAND_COUNTS_FOR: Duration = Duration::from_secs(30);

/// How long a response to a direct probe delays the replacement of a failed member.
const PROBE_RESPONSE_GRACE: Duration = Duration::from_secs(60);

/// How long a failed member is probed directly. Afterwards it is replaced, even if it responds.
pub(super) const PROBE_DURATION: Duration = Duration::from_secs(600);

/// An entry of the inventory: a machine, a member without a machine record, or a machine with its
/// member.
#[derive(Debug, Clone)]
pub(super) struct MachineState<'v> {
    pub(super) name: &'v Name,
    pub(super) request_id: Option<RequestId>,
    pub(super) record: Option<&'v MachineRecord>,
    pub(super) node: Option<NodeId>,
    pub(super) member: Option<&'v SeenMember>,
    pub(super) created_at: Timestamp,
    pub(super) phase: MachinePhase,
}

impl<'v> MachineState<'v> {
    /// Describes a member outside of a plan. Its phase only says whether the member is alive.
    pub(super) fn of_member(
        node: NodeId,
        member: &'v SeenMember,
        record: Option<&'v MachineRecord>,
    ) -> Self {
        let is_alive = member.status == Status::Alive;
        Self {
            name: &member.name,
            request_id: member.request_id,
            record,
            node: Some(node),
            member: Some(member),
            created_at: member.added_at,
            phase: if is_alive { MachinePhase::Alive } else { MachinePhase::Dead },
        }
    }

    /// Returns the machine's server type, or an empty string if it is unknown.
    pub(super) fn server_type(&self) -> &'v str {
        let recorded = self.record.map(|record| record.server_type.as_str());
        recorded.or(self.member.map(|member| member.server_type.as_str())).unwrap_or_default()
    }

    /// Returns whether the machine has had a container engine, or was requested with one.
    pub(super) fn has_engine(&self) -> bool {
        self.member.is_some_and(|member| member.has_engine)
            || self.record.is_some_and(|record| record.lifecycle.needs_engine)
    }

    /// Returns the request id and the record of a machine that a driver manages. Returns `None` for
    /// a machine that an operator added, or that has no record.
    pub(super) fn managed_record(&self) -> Option<(RequestId, &'v MachineRecord)> {
        let record = self.record.filter(|record| record.compute_type != ADOPTED_COMPUTE_TYPE)?;
        Some((self.request_id?, record))
    }

    pub(super) fn is_running(&self) -> bool {
        self.member.is_some_and(|member| matches!(member.status, Status::Alive | Status::Suspect))
    }

    pub(super) fn is_stand_in(&self) -> bool {
        self.record.is_some_and(|record| record.lifecycle.stand_in)
    }

    /// Returns whether this machine is a stand-in that the rule `name` has created and may replace
    /// with a better machine. A stand-in with service data is never replaced.
    pub(super) fn is_temporary(&self, view: &FleetView, name: &str) -> bool {
        self.is_stand_in()
            && self.record.is_some_and(|record| record.lifecycle.rule.as_deref() == Some(name))
            && self.node.is_none_or(|node| !view.data.contains_key(&node))
    }

    pub(super) fn labels(&self) -> Option<&'v Labels> {
        let recorded = self.record.map(|record| &record.labels);
        recorded.or(self.member.map(|member| &member.labels))
    }
}

impl Selectable for MachineState<'_> {
    fn attribute(&self, key: &str) -> Option<String> {
        let recorded = self.record.map(|record| (&record.compute_type, &record.server_type));
        let reported = self.member.map(|member| (&member.compute_type, &member.server_type));
        match key {
            "compute_type" => recorded.or(reported).map(|(compute_type, _)| compute_type.clone()),
            "server_type" => recorded.or(reported).map(|(_, server_type)| server_type.clone()),
            label => self.labels()?.get(label).cloned(),
        }
    }

    fn role(&self) -> Role {
        let recorded = self.record.map(|record| record.role);
        self.member.map(|member| member.role).or(recorded).unwrap_or_default()
    }
}

/// Lists every machine and every member of the view once. `mass_failure` is
/// [`FleetView::is_mass_failure`].
pub(super) fn inventory(view: &FleetView, mass_failure: bool) -> Vec<MachineState<'_>> {
    let mut inventory = Vec::with_capacity(view.machines.len());
    let mut paired = BTreeSet::new();
    for (request_id, record) in &view.machines {
        let member = record.node.and_then(|node| view.members.get(&node));
        if let Some(node) = record.node {
            paired.insert(node);
        }
        inventory.push(MachineState {
            name: &record.name,
            request_id: Some(*request_id),
            record: Some(record),
            node: record.node,
            member,
            created_at: record.created_at,
            phase: recorded_phase(view, *request_id, record, member, mass_failure),
        });
    }

    for (node, member) in view.members.iter().filter(|(node, _)| !paired.contains(node)) {
        inventory.push(MachineState {
            name: &member.name,
            request_id: None,
            record: None,
            node: Some(*node),
            member: Some(member),
            created_at: member.added_at,
            phase: unrecorded_phase(view, *node, member, mass_failure),
        });
    }
    inventory
}

/// Returns the phase of a member that no machine record refers to.
fn unrecorded_phase(
    view: &FleetView,
    node: NodeId,
    member: &SeenMember,
    mass_failure: bool,
) -> MachinePhase {
    if is_left_over(view, node, member) {
        return MachinePhase::Destroying;
    }

    let request = member.request_id.and_then(|id| view.machines.get(&id));
    if member.status == Status::Booting
        && !view.is_missing(member)
        && request.is_some_and(|record| is_late(view, record))
    {
        return MachinePhase::RequestNotRenewed;
    }

    member_phase(view, member, None, mass_failure)
}

/// Returns whether a member without a record belongs to a machine that was destroyed or created
/// again.
fn is_left_over(view: &FleetView, node: NodeId, member: &SeenMember) -> bool {
    let Some(request_id) = member.request_id else { return false };
    let has_another = view.machines.get(&request_id).is_some_and(|record| record.node.is_some());
    (has_another && !view.data.contains_key(&node)) || view.tombstones.contains_key(&request_id)
}

/// Returns whether the command that requested the machine has not renewed its request in time.
fn is_late(view: &FleetView, record: &MachineRecord) -> bool {
    let is_of_command = record.lifecycle.claim.is_none() && record.node.is_none();
    is_of_command && view.since(requested_at(record)) >= COMMAND_COUNTS_FOR
}

/// Returns when the machine was requested, or when its command last renewed the request. A command
/// does that for as long as it waits, which can be longer than the startup timeout.
fn requested_at(record: &MachineRecord) -> Timestamp {
    record.lifecycle.renewed_at.unwrap_or(record.created_at)
}

fn recorded_phase(
    view: &FleetView,
    request_id: RequestId,
    record: &MachineRecord,
    member: Option<&SeenMember>,
    mass_failure: bool,
) -> MachinePhase {
    if record.lifecycle.removal.is_some() || view.tombstones.contains_key(&request_id) {
        return MachinePhase::Destroying;
    }
    if !record.is_meant_to_join() {
        return MachinePhase::Unmanaged;
    }

    let is_claimed = record.lifecycle.claim.is_some();
    let boot_timeout = Duration::from_millis(view.limits.node_startup_timeout_ms);
    match member {
        Some(member) => member_phase(view, member, Some(record), mass_failure),
        None if record.lifecycle.evicted_for.is_some() => MachinePhase::Destroying,
        None if is_claimed => MachinePhase::Creating,
        // An operator has evicted the machine's member.
        None if record.node.is_some() => MachinePhase::Unmanaged,
        None if view.since(requested_at(record)) >= boot_timeout => MachinePhase::Unclaimed,
        None if is_late(view, record) => MachinePhase::RequestNotRenewed,
        None => MachinePhase::Creating,
    }
}

fn member_phase(
    view: &FleetView,
    member: &SeenMember,
    record: Option<&MachineRecord>,
    mass_failure: bool,
) -> MachinePhase {
    let is_claimed = record.is_some_and(|record| record.lifecycle.claim.is_some());
    let is_stopped = record.is_some_and(|record| record.lifecycle.stopped_at.is_some());
    if !is_claimed
        && !is_stopped
        && let Some(left) = view.remaining_restart_wait(member)
    {
        return MachinePhase::Restarting { left };
    }

    // A machine with data has run before. It must not count as being created, because a creation
    // can be abandoned.
    let is_new =
        record.and_then(|record| record.node).is_none_or(|node| !view.data.contains_key(&node));
    match member.status {
        Status::Alive => MachinePhase::Alive,
        // Two signs agree: the member is unreachable, and its driver lists the machine as stopped.
        Status::Suspect if is_stopped => MachinePhase::Dead,
        Status::Suspect => MachinePhase::Suspect,
        Status::Booting if is_new && is_claimed => MachinePhase::Creating,
        Status::Booting if is_new && !is_stopped && !view.is_missing(member) => {
            MachinePhase::Creating
        }
        Status::Booting | Status::Failed | Status::Left => {
            let millis = if mass_failure {
                view.limits.mass_failure_hold_ms
            } else {
                view.limits.replace_after_ms
            };
            let left = Duration::from_millis(millis).saturating_sub(member.status_for);
            let grace = record.map_or_default(|record| probe_grace_left(view, member, record));
            let left = left.max(grace);
            let responds_to_probe = !grace.is_zero();
            if is_stopped || left.is_zero() {
                MachinePhase::Dead
            } else {
                MachinePhase::Unreachable { left, responds_to_probe }
            }
        }
    }
}

/// Returns how much longer a failed member counts as running because it responded to a direct
/// probe.
fn probe_grace_left(view: &FleetView, member: &SeenMember, record: &MachineRecord) -> Duration {
    match record.lifecycle.answered_at {
        Some(at) if member.status_for < PROBE_DURATION => {
            PROBE_RESPONSE_GRACE.saturating_sub(view.since(at))
        }
        _ => Duration::ZERO,
    }
}
