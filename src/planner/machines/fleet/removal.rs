//! Removes machines: dead ones, and those marked for removal.

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_model::{PlanAction, RequestId, Status};

use crate::machines::fleet::inventory::{MachinePhase, MachineState};
use crate::machines::fleet::plan::{BlockReason, FleetAction};
use crate::machines::fleet::plan_builder::PlanBuilder;
use crate::machines::fleet::ttl::is_over;
use crate::machines::fleet::view::SeenMember;

/// How long a running machine is marked before it is removed. Two members that found a surplus at the same
/// moment may have marked each other's machine. Both marks must reach both members first, which takes well
/// under a second.
const MARKS_MEET: Duration = Duration::from_secs(2);

/// Plans the removal of every machine that is marked for it.
pub(super) fn carry_out(builder: &mut PlanBuilder<'_>) {
    let needed = needed(builder);
    for (place, unit) in builder.units.clone().into_iter().enumerate() {
        if unit.state != MachinePhase::Destroying {
            continue;
        }
        match (unit.request_id, unit.node) {
            (Some(request_id), _) if needed.contains(&place) => {
                let act = FleetAction::CancelRemoval { request_id, name: unit.name.clone() };
                if let Some(by) = builder.chosen(&request_id.to_string(), None) {
                    builder.keep(place);
                    builder.push(by, act, None, "without it, fewer than min members would run");
                }
            }
            (Some(request_id), _)
                if is_undecided(builder, &unit) && !have_marks_met(builder, request_id) =>
            {
                let message =
                    format!("{} is to be removed, once the other members know of it", unit.name);
                let rule = unit.record.and_then(|record| record.lifecycle.rule.as_deref());
                builder.wait(rule, BlockReason::Stabilizing, message);
            }
            (None, Some(node)) => {
                let act = PlanAction::Evict { node, name: unit.name.clone() };
                if let Some(by) = builder.chosen(&node.to_string(), Some(node)) {
                    builder.push(by, FleetAction::Machine(act), None, "its machine is gone");
                }
            }
            _ => give_back(builder, &unit),
        }
    }
}

/// Marked machines that run and are needed: several members, or a member and a person, may together have
/// marked too many. The oldest are kept. A machine that a person destroyed is not.
fn needed(builder: &PlanBuilder<'_>) -> BTreeSet<usize> {
    let mut needed = BTreeSet::new();
    for rule in builder.view.rules.values() {
        let lives = |place: &usize| {
            matches!(builder.units[*place].state, MachinePhase::Alive | MachinePhase::Suspect)
        };
        let alive = builder.counted(rule).iter().filter(|place| lives(place)).count();
        let lacking = usize::try_from(rule.min).unwrap_or(usize::MAX).saturating_sub(alive);
        let mut going: Vec<usize> = (0..builder.units.len())
            .filter(|place| is_undecided(builder, &builder.units[*place]))
            .filter(|place| rule.select.matches(&builder.units[*place]))
            .collect();
        going
            .sort_by_key(|place| (builder.units[*place].born_at, builder.units[*place].request_id));
        needed.extend(going.into_iter().take(lacking));
    }
    needed
}

/// Whether a marked machine can still be kept.
fn is_undecided(builder: &PlanBuilder<'_>, unit: &MachineState<'_>) -> bool {
    let view = builder.view;
    // This member may already be removing it.
    let is_marked_only = unit.request_id.is_some_and(|request_id| {
        !view.tombstones.contains_key(&request_id) && !view.busy.contains(&request_id)
    });
    let lives = unit.member.is_some_and(|member| member.status == Status::Alive);
    unit.state == MachinePhase::Destroying
        && is_marked_only
        && lives
        && !is_over(view, unit)
        && !view.limits.paused
}

/// Whether this member has known the mark of a machine for long enough.
fn have_marks_met(builder: &PlanBuilder<'_>, request_id: RequestId) -> bool {
    builder.view.mark_known_for.get(&request_id).is_some_and(|known_for| *known_for >= MARKS_MEET)
}

fn give_back(builder: &mut PlanBuilder<'_>, unit: &MachineState<'_>) {
    let (Some(request_id), Some(record)) = (unit.request_id, unit.record) else { return };
    let view = builder.view;
    let (compute_type, scope) = (&record.compute_type, record.lifecycle.driver_scope.as_deref());
    let by = builder.chosen_destroyer(&request_id.to_string(), compute_type, scope, unit.node);
    let (name, rule) = (unit.name.clone(), record.lifecycle.rule.as_deref());
    let Some(by) = by else {
        let is_here = unit.node == Some(view.me);
        if view.actors(|node, _| Some(node) != unit.node).next().is_some() {
            let driven = builder.is_driven(compute_type, scope);
            let (why, message) = if driven {
                (BlockReason::WaitsForOthers, format!("{name} removes the others first"))
            } else {
                let why =
                    format!("no running member can reach the {compute_type} on which {name} is");
                (BlockReason::NoDriver, why)
            };
            builder.wait(rule, why, message);
        } else if others_can_be_given_back(builder, request_id) {
            let message = format!("{name} removes the others first");
            builder.wait(rule, BlockReason::WaitsForOthers, message);
        } else if is_here && is_over(view, unit) {
            let act = FleetAction::DestroySelf { request_id, name };
            builder.push(view.me, act, rule, "its lifetime is over, and no other member is left");
        } else {
            let message = format!("{name} is the last; `raptor destroy --all` ends the cluster");
            builder.wait(rule, BlockReason::WaitsForOthers, message);
        }
        return;
    };
    let reason = match (record.lifecycle.ending(), view.tombstones.get(&request_id)) {
        (Some(retire), _) => retire.reason.clone(),
        (None, Some(tombstone)) => tombstone.reason.clone(),
        (None, None) => return,
    };
    if by == view.me && view.busy.contains(&request_id) {
        return;
    }
    let compute_type = compute_type.clone();
    let act = PlanAction::Destroy { request_id, name, compute_type };
    builder.push(by, FleetAction::Machine(act), rule, reason);
}

/// Whether a running member can destroy other machines that are to be removed. A machine can still exist
/// after its member was evicted.
fn others_can_be_given_back(builder: &mut PlanBuilder<'_>, request_id: RequestId) -> bool {
    let others = builder.units.iter().filter(|other| {
        other.state == MachinePhase::Destroying && other.request_id != Some(request_id)
    });
    let records: Vec<_> = others.filter_map(|other| other.record).collect();
    records.into_iter().any(|record| {
        builder.is_driven(&record.compute_type, record.lifecycle.driver_scope.as_deref())
    })
}

/// Marks dead machines, and requests that nobody fulfils, for removal.
pub(super) fn decide(builder: &mut PlanBuilder<'_>) {
    if builder.view.rules.is_empty() {
        return;
    }
    let limit = Duration::from_millis(builder.view.limits.destroy_stopped_after_ms);
    for unit in builder.units.clone() {
        let Some((request_id, record)) = unit.ours() else { continue };
        let (reason, failed) = match unit.state {
            MachinePhase::Unclaimed => ("nobody has created it since it was requested", true),
            MachinePhase::Dead if record.lifecycle.stopped_at.is_some() => {
                // A suspected member may still answer.
                let may_return = |member: &SeenMember| {
                    member.status == Status::Suspect || member.status_for < limit
                };
                if unit.member.is_some_and(may_return) {
                    continue;
                }
                ("it failed, and its machine is stopped", false)
            }
            MachinePhase::Dead => {
                let message = format!(
                    "{} is down, and its machine may still run; `raptor prune` removes it",
                    unit.name
                );
                builder.wait(None, BlockReason::AwaitingRecovery, message);
                continue;
            }
            _ => continue,
        };
        let act = FleetAction::MarkForRemoval { request_id, name: unit.name.clone(), failed };
        if let Some(by) = builder.chosen(&request_id.to_string(), unit.node) {
            builder.push(by, act, record.lifecycle.rule.as_deref(), reason);
        }
    }
}
