//! Finds out why members do not answer. Compute types are asked whether the machine runs: a stopped machine
//! is replaced at once, and only a stopped one is destroyed. A running machine whose member failed is checked
//! directly, since only the mesh may have failed.

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_model::pool::POOL;
use raptor_model::{MachineRecord, RequestId, Timestamp};

use crate::machines::fleet::plan::{FleetAction, PlanBuilder, PlannedAction};
use crate::machines::fleet::view::{MachinePhase, MachineState, PROBE_DURATION, SeenMember};

/// How often a compute type is asked again about machines that it lists as running.
const LIST_INTERVAL: Duration = Duration::from_secs(5);

/// Least time between two questions about suspected members. On a bad network there is always one.
const SUSPECT_LIST_INTERVAL: Duration = Duration::from_millis(500);

/// How long the record of a member that is alive here may say "stopped" before it counts as wrong. The member
/// that wrote it may know of a suspicion that has not arrived here yet.
const GOSSIP_DELAY: Duration = Duration::from_secs(5);

/// How often a machine that answers a direct check is checked again.
const PROBE_INTERVAL: Duration = Duration::from_secs(20);

/// Most machines to check directly at the same time; the others follow.
const PROBES_MAX: usize = 32;

/// Plans the questions about suspected and failed members, and records the answers.
pub(super) fn check_health(builder: &mut PlanBuilder<'_>) {
    if builder.view.rules.is_empty() {
        return;
    }
    let mut asked = BTreeSet::new();
    for unit in builder.units.clone() {
        let Some((request_id, record)) = unit.ours() else { continue };
        // Nothing can tell a spare host that is off from one behind a network partition.
        if record.compute_type == POOL {
            continue;
        }
        let stopped_at = record.lifecycle.stopped_at;
        let is_noted = stopped_at.is_some();
        match unit.state {
            MachinePhase::Alive
                if stopped_at.is_some_and(|at| answers_again(builder, &unit, at)) =>
            {
                let action = FleetAction::RecordPowerState {
                    request_id,
                    name: unit.name.clone(),
                    stopped: false,
                };
                if let Some(by) = builder.chosen(&request_id.to_string(), None) {
                    builder.push(by, action, None, "its member answers again");
                }
            }
            MachinePhase::Creating if !is_noted && is_overdue(builder, &unit, record) => {
                ask(builder, &unit, request_id, record, &mut asked);
            }
            MachinePhase::Suspect
            | MachinePhase::Unreachable { .. }
            | MachinePhase::Restarting { .. }
            | MachinePhase::Dead
                if !is_noted =>
            {
                ask(builder, &unit, request_id, record, &mut asked);
            }
            _ => {}
        }
    }
}

/// Whether a member that is alive here proves its "stopped" record wrong.
fn answers_again(
    builder: &PlanBuilder<'_>,
    unit: &MachineState<'_>,
    stopped_at: Timestamp,
) -> bool {
    let noted_for = builder.view.since(stopped_at);
    noted_for >= GOSSIP_DELAY || unit.member.is_some_and(|member| member.status_for < noted_for)
}

/// Whether a created machine has not answered for so long that its member may have died before this member
/// started: a member that has just started has not seen any other yet.
fn is_overdue(builder: &PlanBuilder<'_>, unit: &MachineState<'_>, record: &MachineRecord) -> bool {
    let limit = Duration::from_millis(builder.view.limits.replace_after_ms);
    let unheard = unit.member.filter(|_| record.lifecycle.lease.is_none());
    unheard.is_some_and(|member| member.status_for >= limit)
}

fn ask(
    builder: &mut PlanBuilder<'_>,
    unit: &MachineState<'_>,
    request_id: RequestId,
    record: &MachineRecord,
    asked: &mut BTreeSet<String>,
) {
    let Some(member) = unit.member else { return };
    let view = builder.view;
    let (compute_type, scope) = (&record.compute_type, record.lifecycle.driver_scope.as_deref());
    let subject =
        scope.map_or_else(|| request_id.to_string(), |scope| format!("{compute_type} {scope}"));
    let Some(by) = builder.chosen_driver(&subject, compute_type, scope, unit.node) else { return };
    // A list from before the failure proves nothing.
    let listing = view
        .listings
        .get(compute_type)
        .filter(|listing| by == view.me && listing.age < member.status_for);
    let is_suspect = unit.state == MachinePhase::Suspect;
    let is_stopped = listing.is_some_and(|listing| match listing.machines.get(&request_id) {
        // A machine that reboots may be listed as stopped for a moment.
        Some(listed) => !listed.running && view.restarts_within(member).is_none(),
        // Without a scope the machine may have been created elsewhere. A machine missing from a list is
        // weaker evidence than a stopped one, so a suspected member gets its full time.
        None => scope.is_some() && !is_suspect,
    });
    if is_stopped {
        let action =
            FleetAction::RecordPowerState { request_id, name: unit.name.clone(), stopped: true };
        builder.push(by, action, None, format!("its member is {}", member.status));
        return;
    }
    let runs = listing
        .and_then(|listing| listing.machines.get(&request_id))
        .is_some_and(|listed| listed.running);
    if runs && !is_suspect && is_probe_due(builder, member, record) {
        let action = FleetAction::Probe { request_id, name: unit.name.clone() };
        let reason =
            format!("its member is {}, but its compute type lists it as running", member.status);
        builder.push(by, action, None, reason);
    }
    let is_too_soon = is_suspect && by == view.me && {
        let last = view.listings.get(compute_type);
        last.is_some_and(|last| last.age < SUSPECT_LIST_INTERVAL)
    };
    let is_old = listing.is_none_or(|listing| listing.age >= LIST_INTERVAL);
    if is_old && !is_too_soon && asked.insert(subject) {
        let action = FleetAction::ListInstances { compute_type: compute_type.clone() };
        builder.push(by, action, None, format!("{} is {}", unit.name, member.status));
    }
}

fn is_probe_due(builder: &PlanBuilder<'_>, member: &SeenMember, record: &MachineRecord) -> bool {
    let is_probe = |planned: &&PlannedAction| matches!(planned.action, FleetAction::Probe { .. });
    let answered = record.lifecycle.answered_at.map(|at| builder.view.since(at));
    member.status_for < PROBE_DURATION
        && answered.is_none_or(|ago| ago >= PROBE_INTERVAL)
        && builder.plan().actions.iter().filter(is_probe).count() < PROBES_MAX
}
