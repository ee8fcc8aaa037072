//! What one member knows when it plans: the document, the state of the other members, and the machines that
//! its own compute types list.
//!
//! From it follows the inventory: every machine and every member once, with its phase.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_model::pool::{POOL, SpareHost, machine_on};
use raptor_model::{
    FleetLimits, Labels, MachineRecord, MachineRecords, Name, NodeId, RequestId, Role,
    ScalingRules, Selectable, Status, Timestamp, Tombstones, is_mass_failure,
};

use crate::computers::Computers;
use crate::machines::cluster_state::ADOPTED;
use crate::machines::fleet::sources::{Capacity, SourceSettings};

/// How long a member may take to check all its drivers and spare hosts. Vagrant needs seconds to start.
pub const SOURCE_CHECK_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, PartialEq)]
pub struct FleetView {
    /// The member that plans.
    pub me: NodeId,
    /// The wall clock.
    pub now: Timestamp,
    pub rules: ScalingRules,
    pub limits: FleetLimits,
    /// Compute type for rules without one.
    pub default_compute_type: String,
    /// Server type for rules without one.
    pub default_server_type: String,
    pub sources: SourceSettings,
    pub computers: Computers,
    pub machines: MachineRecords,
    pub tombstones: Tombstones,
    /// The members in the document, without evicted ones.
    pub members: BTreeMap<NodeId, SeenMember>,
    /// How long this member has known the current lease of each request, by its own clock: a wrong clock
    /// elsewhere must not cause an early takeover.
    pub lease_known_for: BTreeMap<RequestId, Duration>,
    /// How long this member has known, by its own clock, that a machine is marked for removal.
    pub mark_known_for: BTreeMap<RequestId, Duration>,
    /// Remaining lifetime of machines with a time to live. For a machine that is missing here, the wall
    /// clock decides.
    pub time_left: BTreeMap<RequestId, Duration>,
    /// Latest list of each compute type that this member can use.
    pub listings: BTreeMap<String, DriverListing>,
    /// Requests that this member is working on.
    pub busy: BTreeSet<RequestId>,
    /// The members that have data of services, and a list of it for people.
    pub data: BTreeMap<NodeId, String>,
    /// The members that run tasks.
    pub serving: BTreeSet<NodeId>,
    /// The members on which a job is running or about to start.
    pub running_jobs: BTreeSet<NodeId>,
    /// Time since the members last changed.
    pub settled_for: Duration,
    /// How long this member has known that there is something to manage.
    pub tended_for: Duration,
    /// Why this member does not know enough to act; none when it does.
    pub not_synced: Option<String>,
}

/// A member as this one sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SeenMember {
    pub name: Name,
    pub role: Role,
    pub status: Status,
    pub status_for: Duration,
    pub added_at: Timestamp,
    /// Id of its machine's request, if it joined with one.
    pub request_id: Option<RequestId>,
    pub compute_type: String,
    pub server_type: String,
    pub labels: Labels,
    /// The compute types that it can use, and the scope of each; none from a member that does not manage the
    /// fleet.
    pub drives: Option<BTreeMap<String, String>>,
    pub capacity: Capacity,
    /// Whether it announced a restart: its machine reboots, or its service was stopped.
    pub is_restarting: bool,
}

impl SeenMember {
    /// Whether it can act: it answers, may write, and manages the fleet.
    pub(crate) fn can_act(&self) -> bool {
        self.status == Status::Alive && self.role == Role::Full && self.drives.is_some()
    }

    /// The scope in which it can use `compute_type`, if it can.
    pub fn scope(&self, compute_type: &str) -> Option<&str> {
        self.drives.as_ref()?.get(compute_type).map(String::as_str)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DriverListing {
    pub age: Duration,
    /// The cluster's machines on it.
    pub machines: BTreeMap<RequestId, ListedMachine>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedMachine {
    pub name: Name,
    pub running: bool,
    /// How long this member's lists have contained it.
    pub listed_for: Duration,
}

impl FleetView {
    /// Whether the cluster has a worker, or a rule that wants one.
    pub(super) fn has_workers(&self) -> bool {
        let members = self.members.values().map(|member| member.role);
        members.chain(self.rules.values().map(|rule| rule.role)).any(Role::is_worker)
    }

    /// Whether there are no rules and no spare hosts, and no machine expires, stands in or must be removed.
    pub fn has_nothing_to_tend(&self) -> bool {
        let is_left_alone = |MachineRecord { lifecycle, .. }: &MachineRecord| {
            lifecycle.removal.is_none() && lifecycle.expires_at.is_none() && !lifecycle.stand_in
        };
        self.rules.is_empty()
            && self.sources.spare_hosts.is_empty()
            && self.machines.values().all(is_left_alone)
    }

    pub(super) fn is_stand_in(&self, member: &SeenMember) -> bool {
        let record = member.request_id.and_then(|request_id| self.machines.get(&request_id));
        record.is_some_and(|record| record.lifecycle.stand_in)
    }

    /// The spare hosts for which the document has no machine.
    pub fn unused_spare_hosts(&self) -> impl Iterator<Item = (&String, &SpareHost)> {
        self.sources
            .spare_hosts
            .iter()
            .filter(|(name, _)| machine_on(&self.machines, name).is_none())
    }

    /// A member that has not yet reported everything that it can create, while it still may.
    pub(super) fn member_checking_sources(&self) -> Option<&Name> {
        let is_checking = |member: &SeenMember| {
            let is_unchecked = |name| !member.capacity.spare_hosts.contains_key(name);
            member.drives.is_none()
                || member.capacity.is_checking_drivers
                || (member.scope(POOL).is_some()
                    && self.unused_spare_hosts().any(|(name, _)| is_unchecked(name)))
        };
        self.members
            .values()
            .filter(|member| member.role == Role::Full && member.status == Status::Alive)
            .filter(|member| self.tended_for.min(member.status_for) < SOURCE_CHECK_TIMEOUT)
            .find(|member| is_checking(member))
            .map(|member| &member.name)
    }

    /// Time since `time`. A time in the future, beyond normal clock differences, counts as long ago: a wrong
    /// clock must not block the fleet for ever.
    pub fn since(&self, time: Timestamp) -> Duration {
        const SKEW_MAX: Duration = Duration::from_secs(300);
        if time.since(self.now) > SKEW_MAX { Duration::MAX } else { self.now.since(time) }
    }

    pub(crate) fn actors<'v>(
        &'v self,
        wanted: impl Fn(NodeId, &SeenMember) -> bool + 'v,
    ) -> impl Iterator<Item = NodeId> + 'v {
        let able =
            self.members.iter().filter(move |(node, seen)| seen.can_act() && wanted(**node, seen));
        able.map(|(node, _)| *node)
    }

    /// The members that can act and use `compute_type`, in `scope` when it is known.
    pub fn drivers<'v>(
        &'v self,
        compute_type: &'v str,
        scope: Option<&'v str>,
    ) -> impl Iterator<Item = NodeId> + 'v {
        self.actors(move |_, seen| {
            let drives = seen.scope(compute_type);
            drives.is_some_and(|drives| scope.is_none_or(|scope| scope == drives))
        })
    }

    /// The data of the member on a machine, unless a person has destroyed the machine or its lifetime ends.
    pub(super) fn data_to_keep(&self, request_id: RequestId) -> Option<&String> {
        let record = self.machines.get(&request_id)?;
        let node = record.node.filter(|node| self.members.contains_key(node))?;
        if self.ends_with_its_data(request_id) { None } else { self.data.get(&node) }
    }

    /// Whether an operator has destroyed the machine, or its lifetime ends.
    pub(super) fn ends_with_its_data(&self, request_id: RequestId) -> bool {
        let record = self.machines.get(&request_id);
        record.is_some_and(|record| record.lifecycle.warned_at.is_some())
            || self.tombstones.contains_key(&request_id)
    }

    pub fn name_of(&self, node: NodeId) -> String {
        self.members.get(&node).map_or_else(|| node.short(), |seen| seen.name.to_string())
    }

    /// Whether a member is missing: it failed, or it was there before this member started and has not been
    /// seen since.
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

    /// How much longer to wait for a member that announced a restart; none without an announcement, after its
    /// return, or after too long.
    pub(crate) fn restarts_within(&self, member: &SeenMember) -> Option<Duration> {
        let limit = Duration::from_millis(self.limits.replace_stopped_after_ms);
        let left = limit.checked_sub(member.status_for).filter(|left| !left.is_zero());
        left.filter(|_| member.is_restarting && member.status != Status::Alive)
    }

    /// Whether half of the members or more are missing: then this member may be the one that is cut off.
    /// Members that announced a shutdown or a restart do not count.
    pub fn is_mass_failure(&self) -> bool {
        let dead = |seen: &&SeenMember| {
            seen.status != Status::Left && !seen.is_restarting && self.is_missing(seen)
        };
        let dead = self.members.values().filter(dead).count();
        is_mass_failure(dead, self.members.len())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MachinePhase {
    Alive,
    /// Its member does not answer, but has not failed yet.
    Suspect,
    /// Its member failed, but not long enough ago to be replaced.
    Unreachable {
        /// Time until it is replaced.
        left: Duration,
        /// Whether its agent answered a direct check.
        answers: bool,
    },
    /// Its member announced a restart and is expected back.
    Restarting {
        /// Time until it is replaced.
        left: Duration,
    },
    /// Its member failed for good, or is suspected and its machine is stopped.
    Dead,
    Creating,
    /// The command that requested it is silent, and may have been killed. No rule waits for it.
    Late,
    /// It was requested, and no member creates it.
    Unclaimed,
    Destroying,
    /// Rules ignore it: it was never meant to be a member, or a person evicted it.
    Unmanaged,
}

/// How long rules count a machine after a person's command has requested it, or renewed the request.
const COMMAND_COUNTS_FOR: Duration = Duration::from_secs(30);

/// How long the answer to a direct check counts.
const ANSWER_HOLDS: Duration = Duration::from_secs(60);

/// How long a failed member is checked directly. Afterwards it is replaced, even if it answers.
pub(super) const PROBE_DURATION: Duration = Duration::from_secs(600);

/// A machine, its member, or both.
#[derive(Debug, Clone)]
pub(super) struct MachineState<'v> {
    pub(super) name: &'v Name,
    pub(super) request_id: Option<RequestId>,
    pub(super) record: Option<&'v MachineRecord>,
    pub(super) node: Option<NodeId>,
    pub(super) member: Option<&'v SeenMember>,
    pub(super) born_at: Timestamp,
    pub(super) state: MachinePhase,
}

impl<'v> MachineState<'v> {
    /// The record and its request id, when one of our compute types created the machine.
    pub(super) fn ours(&self) -> Option<(RequestId, &'v MachineRecord)> {
        let record = self.record.filter(|record| record.compute_type != ADOPTED)?;
        Some((self.request_id?, record))
    }

    pub(super) fn is_running(&self) -> bool {
        self.member.is_some_and(|member| matches!(member.status, Status::Alive | Status::Suspect))
    }

    pub(super) fn is_stand_in(&self) -> bool {
        self.record.is_some_and(|record| record.lifecycle.stand_in)
    }

    /// Whether the rule `name` removes this machine as soon as it has a better one. A stand-in with data stays.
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

/// Every machine and every member of the view. `mass_failure` is [`FleetView::is_mass_failure`].
pub(super) fn inventory(view: &FleetView, mass_failure: bool) -> Vec<MachineState<'_>> {
    let mut units = Vec::with_capacity(view.machines.len());
    let mut paired = BTreeSet::new();
    for (request_id, record) in &view.machines {
        let member = record.node.and_then(|node| view.members.get(&node));
        paired.extend(record.node);
        let mut unit = MachineState {
            name: &record.name,
            request_id: Some(*request_id),
            record: Some(record),
            node: record.node,
            member,
            born_at: record.created_at,
            state: MachinePhase::Unmanaged,
        };
        unit.state = recorded_state(view, *request_id, record, member, mass_failure);
        units.push(unit);
    }
    for (node, member) in view.members.iter().filter(|(node, _)| !paired.contains(node)) {
        units.push(MachineState {
            name: &member.name,
            request_id: None,
            record: None,
            node: Some(*node),
            member: Some(member),
            born_at: member.added_at,
            state: if is_left_over(view, *node, member) {
                MachinePhase::Destroying
            } else if member.status == Status::Booting
                && !view.is_missing(member)
                && member
                    .request_id
                    .and_then(|id| view.machines.get(&id))
                    .is_some_and(|it| is_late(view, it))
            {
                MachinePhase::Late
            } else {
                member_state(view, member, None, mass_failure)
            },
        });
    }
    units
}

/// Whether a member without a record belongs to a machine that was destroyed or created again.
fn is_left_over(view: &FleetView, node: NodeId, member: &SeenMember) -> bool {
    let Some(request_id) = member.request_id else { return false };
    let has_another = view.machines.get(&request_id).is_some_and(|record| record.node.is_some());
    (has_another && !view.data.contains_key(&node)) || view.tombstones.contains_key(&request_id)
}

fn is_late(view: &FleetView, record: &MachineRecord) -> bool {
    let is_of_command = record.lifecycle.lease.is_none() && record.node.is_none();
    let heard_at = record.lifecycle.renewed_at.unwrap_or(record.created_at);
    is_of_command && view.since(heard_at) >= COMMAND_COUNTS_FOR
}

fn recorded_state(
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
    let has_lease = record.lifecycle.lease.is_some();
    let boot_timeout = Duration::from_millis(view.limits.node_startup_timeout_ms);
    match member {
        Some(member) => member_state(view, member, Some(record), mass_failure),
        None if record.lifecycle.evicted_for.is_some() => MachinePhase::Destroying,
        None if has_lease => MachinePhase::Creating,
        // A person evicted its member.
        None if record.node.is_some() => MachinePhase::Unmanaged,
        None if view.since(record.created_at) >= boot_timeout => MachinePhase::Unclaimed,
        None if is_late(view, record) => MachinePhase::Late,
        None => MachinePhase::Creating,
    }
}

fn member_state(
    view: &FleetView,
    member: &SeenMember,
    record: Option<&MachineRecord>,
    mass_failure: bool,
) -> MachinePhase {
    let has_lease = record.is_some_and(|record| record.lifecycle.lease.is_some());
    let is_stopped = record.is_some_and(|record| record.lifecycle.stopped_at.is_some());
    if let Some(left) = view.restarts_within(member).filter(|_| !has_lease && !is_stopped) {
        return MachinePhase::Restarting { left };
    }
    // One with data has run. As a machine in creation it could be given up.
    let is_new =
        record.and_then(|record| record.node).is_none_or(|node| !view.data.contains_key(&node));
    match member.status {
        Status::Alive => MachinePhase::Alive,
        // Two signs agree: it does not answer, and its compute type lists it as stopped.
        Status::Suspect if is_stopped => MachinePhase::Dead,
        Status::Suspect => MachinePhase::Suspect,
        Status::Booting if is_new && has_lease => MachinePhase::Creating,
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
            let held = record.map(|record| holds_for(view, member, record)).unwrap_or_default();
            let (left, answers) = (left.max(held), !held.is_zero());
            if is_stopped || left.is_zero() {
                MachinePhase::Dead
            } else {
                MachinePhase::Unreachable { left, answers }
            }
        }
    }
}

/// How much longer a failed member counts as running because it answered a direct check.
fn holds_for(view: &FleetView, member: &SeenMember, record: &MachineRecord) -> Duration {
    let answered = record.lifecycle.answered_at.filter(|_| member.status_for < PROBE_DURATION);
    answered.map(|at| ANSWER_HOLDS.saturating_sub(view.since(at))).unwrap_or_default()
}
