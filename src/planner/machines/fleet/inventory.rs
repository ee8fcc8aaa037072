//! Lists every machine and every member once, with its state.

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_model::{Labels, MachineRecord, Name, NodeId, RequestId, Selectable, Status, Timestamp};

use crate::machines::cluster_state::ADOPTED;
use crate::machines::fleet::view::{FleetView, SeenMember};

/// State of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MachinePhase {
    /// Its member answers.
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
    /// It is being created.
    Creating,
    /// It was requested, and no member creates it.
    Unclaimed,
    /// It is to be removed.
    Destroying,
    /// Rules ignore it: it was never meant to be a member, or a person evicted it.
    Unmanaged,
}

/// How long the answer to a direct check counts.
const ANSWER_HOLDS: Duration = Duration::from_secs(60);

/// How long a failed member is checked directly. Afterwards it is replaced, even if it answers.
pub(super) const VISITS_LAST: Duration = Duration::from_secs(600);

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
            state: if is_left_over(view, member) {
                MachinePhase::Destroying
            } else {
                member_state(view, member, None, mass_failure)
            },
        });
    }
    units
}

/// Whether a member without a record belongs to a machine that was destroyed or created again.
fn is_left_over(view: &FleetView, member: &SeenMember) -> bool {
    let Some(request_id) = member.request_id else { return false };
    let has_another = view.machines.get(&request_id).is_some_and(|record| record.node.is_some());
    has_another || view.tombstones.contains_key(&request_id)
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
    let is_tended = record.lifecycle.lease.is_some();
    let boot_timeout = Duration::from_millis(view.limits.node_startup_timeout_ms);
    match member {
        Some(member) => member_state(view, member, Some(record), mass_failure),
        None if record.lifecycle.evicted_for.is_some() => MachinePhase::Destroying,
        None if is_tended => MachinePhase::Creating,
        // A person evicted its member.
        None if record.node.is_some() => MachinePhase::Unmanaged,
        None if view.since(record.created_at) < boot_timeout => MachinePhase::Creating,
        None => MachinePhase::Unclaimed,
    }
}

fn member_state(
    view: &FleetView,
    member: &SeenMember,
    record: Option<&MachineRecord>,
    mass_failure: bool,
) -> MachinePhase {
    let is_tended = record.is_some_and(|record| record.lifecycle.lease.is_some());
    let is_stopped = record.is_some_and(|record| record.lifecycle.stopped_at.is_some());
    if let Some(left) = view.restarts_within(member).filter(|_| !is_tended && !is_stopped) {
        return MachinePhase::Restarting { left };
    }
    match member.status {
        Status::Alive => MachinePhase::Alive,
        // Two signs agree: it does not answer, and its compute type lists it as stopped.
        Status::Suspect if is_stopped => MachinePhase::Dead,
        Status::Suspect => MachinePhase::Suspect,
        Status::Booting if is_tended => MachinePhase::Creating,
        Status::Booting if !is_stopped && !view.is_missing(member) => MachinePhase::Creating,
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
    let answered = record.lifecycle.answered_at.filter(|_| member.status_for < VISITS_LAST);
    answered.map(|at| ANSWER_HOLDS.saturating_sub(view.since(at))).unwrap_or_default()
}
