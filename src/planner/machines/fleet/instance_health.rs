//! Finds out why members are unreachable.
//!
//! The driver is asked whether the member's machine is running. A stopped machine is replaced at
//! once, and only a stopped machine is destroyed. A running machine whose member has failed is
//! probed directly, because only the mesh may have failed.

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_model::pool::POOL_COMPUTE_TYPE;
use raptor_model::{MachineRecord, RequestId, Timestamp};

use crate::machines::fleet::plan::{FleetAction, PlanBuilder, PlannedAction};
use crate::machines::fleet::view::{MachinePhase, MachineState, PROBE_DURATION, SeenMember};

/// How often a driver is queried again about unreachable machines that it lists as running.
const LIST_INTERVAL: Duration = Duration::from_secs(5);

/// The minimum time between two driver queries about suspected members. On a bad network, some
/// member is always suspected.
const SUSPECT_LIST_INTERVAL: Duration = Duration::from_millis(500);

/// How long the record of a reachable member may say "stopped" before the record counts as wrong.
/// The writer of the record may have seen the member fail before gossip reports that here.
const GOSSIP_DELAY: Duration = Duration::from_secs(5);

/// How often a machine that responds to a direct probe is probed again.
const PROBE_INTERVAL: Duration = Duration::from_secs(20);

/// The maximum number of direct probes in one plan. The remaining machines are probed later.
const PROBES_MAX: usize = 32;

/// Plans driver queries and direct probes for suspected and failed members, and plans to record the
/// results.
pub(super) fn plan_health_checks(builder: &mut PlanBuilder<'_>) {
    if builder.view.rules.is_empty() {
        return;
    }

    let mut queried = BTreeSet::new();
    for machine in builder.inventory.clone() {
        let Some((request_id, record)) = machine.managed_record() else { continue };
        // A pool host that is powered off cannot be distinguished from one behind a network
        // partition.
        if record.compute_type == POOL_COMPUTE_TYPE {
            continue;
        }

        let stopped_at = record.lifecycle.stopped_at;
        let is_recorded_as_stopped = stopped_at.is_some();
        match machine.phase {
            MachinePhase::Alive
                if stopped_at.is_some_and(|at| is_reachable_again(builder, &machine, at)) =>
            {
                let action = FleetAction::RecordPowerState {
                    request_id,
                    name: machine.name.clone(),
                    stopped: false,
                };
                if let Some(by) = builder.choose_member(&request_id.to_string(), None) {
                    builder.push(by, action, None, "its member is reachable again");
                }
            }
            MachinePhase::Creating
                if !is_recorded_as_stopped && is_overdue(builder, &machine, record) =>
            {
                investigate(builder, &machine, request_id, record, &mut queried);
            }
            MachinePhase::Suspect
            | MachinePhase::Unreachable { .. }
            | MachinePhase::Restarting { .. }
            | MachinePhase::Dead
                if !is_recorded_as_stopped =>
            {
                investigate(builder, &machine, request_id, record, &mut queried);
            }
            _ => {}
        }
    }
}

/// Returns whether the "stopped" entry in the record of a reachable machine is out of date. That is
/// so if the entry is at least [`GOSSIP_DELAY`] old, or if the member's status has changed since
/// `stopped_at`.
fn is_reachable_again(
    builder: &PlanBuilder<'_>,
    machine: &MachineState<'_>,
    stopped_at: Timestamp,
) -> bool {
    let recorded_for = builder.view.since(stopped_at);
    recorded_for >= GOSSIP_DELAY
        || machine.member.is_some_and(|member| member.status_for < recorded_for)
}

/// Returns whether a machine that nobody is creating any more has had its current status for at
/// least `replace_after_ms`. This detects machines that died before this member started, and that
/// it has therefore never seen.
fn is_overdue(
    builder: &PlanBuilder<'_>,
    machine: &MachineState<'_>,
    record: &MachineRecord,
) -> bool {
    let limit = Duration::from_millis(builder.view.limits.replace_after_ms);
    record.lifecycle.claim.is_none()
        && machine.member.is_some_and(|member| member.status_for >= limit)
}

/// Plans the next step in finding out whether an unreachable machine is running, such as a query to
/// its driver. `queried` identifies the driver queries that the plan already has, so that none is
/// added twice.
fn investigate(
    builder: &mut PlanBuilder<'_>,
    machine: &MachineState<'_>,
    request_id: RequestId,
    record: &MachineRecord,
    queried: &mut BTreeSet<String>,
) {
    let Some(member) = machine.member else { return };
    let view = builder.view;
    let compute_type = &record.compute_type;
    let scope = record.lifecycle.driver_scope.as_deref();
    let subject =
        scope.map_or_else(|| request_id.to_string(), |scope| format!("{compute_type} {scope}"));
    let Some(by) = builder.choose_member_with_driver(&subject, compute_type, scope, machine.node)
    else {
        return;
    };

    // A listing from before the failure proves nothing.
    let listing = view
        .listings
        .get(compute_type)
        .filter(|listing| by == view.me && listing.age < member.status_for);
    let is_suspect = machine.phase == MachinePhase::Suspect;
    let is_stopped = listing.is_some_and(|listing| match listing.machines.get(&request_id) {
        // A machine that reboots may be listed as stopped for a moment.
        Some(listed) => !listed.running && view.remaining_restart_wait(member).is_none(),
        // Without a scope the machine may have been created elsewhere. A machine missing from a
        // list is weaker evidence than a stopped one, so a suspected member gets its full time.
        None => scope.is_some() && !is_suspect,
    });

    if is_stopped {
        let action =
            FleetAction::RecordPowerState { request_id, name: machine.name.clone(), stopped: true };
        builder.push(by, action, None, format!("its member is {}", member.status));
        return;
    }

    let runs = listing
        .and_then(|listing| listing.machines.get(&request_id))
        .is_some_and(|listed| listed.running);
    if runs && !is_suspect && is_probe_due(builder, member, record) {
        let action = FleetAction::Probe { request_id, name: machine.name.clone() };
        let reason =
            format!("its member is {}, but its compute type lists it as running", member.status);
        builder.push(by, action, None, reason);
    }

    let is_too_soon = is_suspect && by == view.me && {
        let last = view.listings.get(compute_type);
        last.is_some_and(|last| last.age < SUSPECT_LIST_INTERVAL)
    };
    let is_old = listing.is_none_or(|listing| listing.age >= LIST_INTERVAL);
    if is_old && !is_too_soon && queried.insert(subject) {
        let action = FleetAction::ListInstances { compute_type: compute_type.clone() };
        builder.push(by, action, None, format!("{} is {}", machine.name, member.status));
    }
}

fn is_probe_due(builder: &PlanBuilder<'_>, member: &SeenMember, record: &MachineRecord) -> bool {
    let is_probe = |planned: &&PlannedAction| matches!(planned.action, FleetAction::Probe { .. });
    let since_response = record.lifecycle.answered_at.map(|at| builder.view.since(at));
    member.status_for < PROBE_DURATION
        && since_response.is_none_or(|ago| ago >= PROBE_INTERVAL)
        && builder.plan().actions.iter().filter(is_probe).count() < PROBES_MAX
}
