//! Removes machines: dead ones, expired ones, and those marked for removal. A machine with data goes only
//! when its lifetime ends.
//!
//! Orphans are machines that a compute type lists and the document does not know. They are adopted, or
//! destroyed if they had been destroyed before.

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_model::pool::{POOL, SpareState};
use raptor_model::{Name, PlanAction, RequestId, Status};

use crate::machines::fleet::assign::choose;
use crate::machines::fleet::plan::{BlockReason, FleetAction, PlanBuilder};
use crate::machines::fleet::view::{
    DriverListing, FleetView, ListedMachine, MachinePhase, MachineState, SeenMember,
};

const OVERDUE_AFTER: Duration = Duration::from_secs(60);

/// How long the tasks of a stand-in may take to start elsewhere before it is removed with them.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(600);

/// How often each compute type is asked for its machines.
const LIST_INTERVAL: Duration = Duration::from_secs(60);

/// How old a list with unknown machines may be.
const ORPHAN_LIST_AGE_MAX: Duration = Duration::from_secs(3);

pub(super) fn remove_marked(builder: &mut PlanBuilder<'_>) {
    let needed = needed(builder);
    for (index, unit) in builder.units.clone().into_iter().enumerate() {
        if unit.state != MachinePhase::Destroying {
            continue;
        }

        let rule = unit.record.and_then(|record| record.lifecycle.rule.as_deref());
        match (unit.request_id, unit.node) {
            // The mark is older than the data, or comes from a member that did not know of it.
            (Some(request_id), _) if builder.view.data_to_keep(request_id).is_some() => {
                let action = FleetAction::CancelRemoval { request_id, name: unit.name.clone() };
                if let Some(by) = builder.chosen(&request_id.to_string(), None) {
                    if is_undecided(builder, &unit) {
                        builder.keep(index);
                    }
                    builder.push(by, action, None, "it has data");
                }
            }
            (Some(request_id), _) if needed.contains(&index) => {
                let action = FleetAction::CancelRemoval { request_id, name: unit.name.clone() };
                if let Some(by) = builder.chosen(&request_id.to_string(), None) {
                    builder.keep(index);
                    builder.push(by, action, None, "without it, fewer than min members would run");
                }
            }
            (Some(request_id), _)
                if is_undecided(builder, &unit) && !has_mark_propagated(builder, request_id) =>
            {
                let message =
                    format!("{} is to be removed, once the other members know of it", unit.name);
                builder.wait(rule, BlockReason::Stabilizing, message);
            }
            (Some(request_id), _) if is_draining(builder, &unit, request_id) => {
                let message =
                    format!("{} is removed once its tasks have moved or finished", unit.name);
                builder.wait(rule, BlockReason::Stabilizing, message);
            }
            (None, Some(node)) => {
                let action = PlanAction::Evict { node, name: unit.name.clone() };
                if let Some(by) = builder.chosen(&node.to_string(), Some(node)) {
                    builder.push(by, FleetAction::Machine(action), None, "its machine is gone");
                }
            }
            _ => destroy(builder, &unit),
        }
    }
}

/// Marked machines that run and are needed: several members, or a member and a person, may together have
/// marked too many. The oldest are kept. A machine that a person destroyed is not.
fn needed(builder: &PlanBuilder<'_>) -> BTreeSet<usize> {
    let mut needed = BTreeSet::new();
    for rule in builder.view.rules.values() {
        let lives = |index: &usize| {
            matches!(builder.units[*index].state, MachinePhase::Alive | MachinePhase::Suspect)
        };
        let alive = builder.counted(rule).iter().filter(|index| lives(index)).count();
        let lacking = usize::try_from(rule.min).unwrap_or(usize::MAX).saturating_sub(alive);
        let mut going: Vec<usize> = (0..builder.units.len())
            .filter(|index| is_undecided(builder, &builder.units[*index]))
            .filter(|index| rule.counts(&builder.units[*index]))
            .collect();
        going
            .sort_by_key(|index| (builder.units[*index].born_at, builder.units[*index].request_id));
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
        && !is_expired(view, unit)
        && !view.limits.paused
}

/// Returns whether the removal must wait for the machine's tasks. The coordinator places no new tasks on a machine
/// that is marked for removal.
fn is_draining(builder: &PlanBuilder<'_>, unit: &MachineState<'_>, request_id: RequestId) -> bool {
    let view = builder.view;
    let Some(node) = unit.node else { return false };
    if !is_undecided(builder, unit) {
        return false;
    }

    // A job has no time limit, because an interrupted migration may leave a database half changed.
    if view.running_jobs.contains(&node) {
        return true;
    }

    unit.is_stand_in()
        && view.serving.contains(&node)
        && view.mark_known_for.get(&request_id).is_none_or(|known_for| *known_for < DRAIN_TIMEOUT)
}

/// Whether this member has known the mark of a machine for long enough. Two members that found a surplus at
/// the same moment may have marked each other's machine, and both marks must reach both members first.
fn has_mark_propagated(builder: &PlanBuilder<'_>, request_id: RequestId) -> bool {
    let delay = Duration::from_millis(builder.view.limits.removal_delay_ms);
    builder.view.mark_known_for.get(&request_id).is_some_and(|known_for| *known_for >= delay)
}

fn destroy(builder: &mut PlanBuilder<'_>, unit: &MachineState<'_>) {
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
                let why = format!(
                    "{name} is to be destroyed, but no running member can use the compute type \
                     {compute_type}; run `raptor destroy {name}` on a computer that can"
                );
                (BlockReason::NoDriver, why)
            };
            builder.wait(rule, why, message);
        } else if can_destroy_others(builder, request_id) {
            let message = format!("{name} removes the others first");
            builder.wait(rule, BlockReason::WaitsForOthers, message);
        } else if is_here && is_expired(view, unit) {
            let action = FleetAction::DestroySelf { request_id, name };
            builder.push(
                view.me,
                action,
                rule,
                "its lifetime is over, and no other member is left",
            );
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
    let action = PlanAction::Destroy { request_id, name, compute_type };
    builder.push(by, FleetAction::Machine(action), rule, reason);
}

/// Whether a running member can destroy other machines that are to be removed. A machine can still exist
/// after its member was evicted.
fn can_destroy_others(builder: &mut PlanBuilder<'_>, request_id: RequestId) -> bool {
    let others = builder.units.iter().filter(|other| {
        other.state == MachinePhase::Destroying && other.request_id != Some(request_id)
    });
    let records: Vec<_> = others.filter_map(|other| other.record).collect();
    records.into_iter().any(|record| {
        builder.is_driven(&record.compute_type, record.lifecycle.driver_scope.as_deref())
    })
}

/// Marks dead machines, and requests that nobody fulfils, for removal.
pub(super) fn mark_dead(builder: &mut PlanBuilder<'_>) {
    if builder.view.rules.is_empty() {
        return;
    }
    let limit = Duration::from_millis(builder.view.limits.destroy_stopped_after_ms);
    for unit in builder.units.clone() {
        let Some((request_id, record)) = unit.ours() else { continue };
        let data = unit.node.and_then(|node| builder.view.data.get(&node));
        if let (MachinePhase::Dead, Some(data)) = (unit.state, data) {
            let name = unit.name;
            let message = format!(
                "{name} is down and has data ({data}), so it stays: start it again, or \
                 `raptor destroy --force {name}` deletes both"
            );
            builder.wait(None, BlockReason::HasData, message);
            continue;
        }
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
        let action = FleetAction::MarkForRemoval { request_id, name: unit.name.clone(), failed };
        if let Some(by) = builder.chosen(&request_id.to_string(), unit.node) {
            builder.push(by, action, record.lifecycle.rule.as_deref(), reason);
        }
    }
}

/// The remaining lifetime of a machine; none when it has no time to live.
fn time_left(view: &FleetView, unit: &MachineState<'_>) -> Option<Duration> {
    let end = unit.record?.lifecycle.expires_at?;
    let counted = unit.request_id.and_then(|request_id| view.time_left.get(&request_id).copied());
    Some(counted.unwrap_or_else(|| end.since(view.now)))
}

pub(super) fn is_expired(view: &FleetView, unit: &MachineState<'_>) -> bool {
    time_left(view, unit).is_some_and(|left| left.is_zero())
}

pub(super) fn overdue(view: &FleetView, units: &[MachineState<'_>]) -> Vec<Name> {
    let is_late = |unit: &&MachineState<'_>| {
        let end = unit.record.and_then(|record| record.lifecycle.expires_at);
        is_expired(view, unit) && end.is_some_and(|end| view.now.since(end) > OVERDUE_AFTER)
    };
    units.iter().filter(is_late).map(|unit| unit.name.clone()).collect()
}

/// Plans the announcement and the removal of every machine whose lifetime ends.
pub(super) fn expire(builder: &mut PlanBuilder<'_>) {
    let view = builder.view;
    let notice = Duration::from_millis(view.limits.ttl_warning_ms);
    let over = builder.units.iter().filter(|unit| is_expired(view, unit));
    let leaving = over.filter_map(|unit| unit.node).collect();
    for unit in builder.units.clone() {
        let Some((request_id, record)) = unit.ours() else { continue };
        let Some((expires_at, left)) = record.lifecycle.expires_at.zip(time_left(view, &unit))
        else {
            continue;
        };
        if unit.state == MachinePhase::Destroying {
            continue;
        }
        let name = unit.name.clone();
        let action = match record.lifecycle.warned_at {
            None if left <= notice => FleetAction::AnnounceExpiry { request_id, name, expires_at },
            Some(_) if left.is_zero() => {
                FleetAction::MarkForRemoval { request_id, name, failed: false }
            }
            warned_at => {
                let why = if warned_at.is_some() {
                    BlockReason::Expiring
                } else {
                    BlockReason::NotExpiring
                };
                let message = format!("{name} expires at {expires_at} and is destroyed then");
                builder.wait(record.lifecycle.rule.as_deref(), why, message);
                continue;
            }
        };
        if let Some(by) = builder.chosen_of_staying(&request_id.to_string(), &leaving) {
            let rule = record.lifecycle.rule.clone();
            builder.push(by, action, rule.as_deref(), format!("it expires at {expires_at}"));
        }
    }
}

/// Plans regular lists of this member's compute types, and handles unknown machines on them.
pub(super) fn handle_orphans(builder: &mut PlanBuilder<'_>) {
    let view = builder.view;
    let Some(own) = view.members.get(&view.me).filter(|seen| seen.can_act()) else { return };
    for (compute_type, scope) in own.drives.iter().flatten() {
        let is_responsible = if compute_type == POOL {
            // Members reach different hosts, and listing them takes a login to each.
            let states = &own.capacity.spare_hosts;
            view.unused_spare_hosts()
                .any(|(name, _)| states.get(name) == Some(&SpareState::Claimed))
        } else {
            let subject = format!("{compute_type} {scope}");
            !view.rules.is_empty()
                && choose(&subject, view.drivers(compute_type, Some(scope))) == Some(view.me)
        };
        if !is_responsible {
            continue;
        }

        let listing = view.listings.get(compute_type);
        let orphans = orphans(view, listing);
        let lost = lost(builder, compute_type, scope, listing);
        // Handling an unknown machine changes the list, so an old list is fetched again.
        let lasts =
            if orphans.is_empty() && lost.is_empty() { LIST_INTERVAL } else { ORPHAN_LIST_AGE_MAX };
        if listing.is_none_or(|listing| listing.age >= lasts) {
            list_instances(builder, compute_type);
            continue;
        }
        for (request_id, listed) in orphans {
            decide_orphan(builder, compute_type, request_id, listed);
        }
        for (request_id, name) in lost {
            let reason = "its member was evicted, and its compute type does not list it";
            let action =
                FleetAction::Machine(PlanAction::Forget { request_id, name, uninstalls: false });
            builder.push(view.me, action, None, reason);
        }
    }
}

fn orphans<'v>(
    view: &FleetView,
    listing: Option<&'v DriverListing>,
) -> Vec<(RequestId, &'v ListedMachine)> {
    let listed = listing.into_iter().flat_map(|listing| &listing.machines);
    listed
        .filter(|(request_id, _)| {
            !view.machines.contains_key(request_id) && !view.busy.contains(request_id)
        })
        .map(|(request_id, listed)| (*request_id, listed))
        .collect()
}

/// Records of machines whose members were evicted and that are not listed any more: the member that destroyed
/// them died before it could write that down.
fn lost(
    builder: &PlanBuilder<'_>,
    compute_type: &str,
    scope: &str,
    listing: Option<&DriverListing>,
) -> Vec<(RequestId, Name)> {
    let mut lost = Vec::new();
    let Some(listing) = listing else { return lost };
    // The pool does not list its unreachable hosts.
    if compute_type == POOL {
        return lost;
    }

    for unit in &builder.units {
        let Some((request_id, record)) = unit.ours() else { continue };
        let is_evicted = unit.state == MachinePhase::Unmanaged && unit.node.is_some();
        if is_evicted
            && record.compute_type == compute_type
            && record.lifecycle.driver_scope.as_deref() == Some(scope)
            && builder.view.since(record.created_at) > LIST_INTERVAL
            && !listing.machines.contains_key(&request_id)
        {
            lost.push((request_id, unit.name.clone()));
        }
    }
    lost
}

fn list_instances(builder: &mut PlanBuilder<'_>, compute_type: &str) {
    let me = builder.view.me;
    let action = FleetAction::ListInstances { compute_type: compute_type.to_owned() };
    let is_planned =
        builder.plan().actions.iter().any(|planned| planned.by == me && planned.action == action);
    if !is_planned {
        builder.push(me, action, None, "looking for forgotten machines");
    }
}

fn decide_orphan(
    builder: &mut PlanBuilder<'_>,
    compute_type: &str,
    request_id: RequestId,
    listed: &ListedMachine,
) {
    let view = builder.view;
    let (name, compute_type) = (listed.name.clone(), compute_type.to_owned());
    if view.members.get(&view.me).is_some_and(|own| own.request_id == Some(request_id)) {
        // Other members, if there are any, evict this one first. The last one stays to rebuild them.
        return;
    }
    if let Some(tombstone) = view.tombstones.get(&request_id) {
        let reason = format!("it was removed before: {}", tombstone.reason);
        let action = FleetAction::Machine(PlanAction::Destroy { request_id, name, compute_type });
        builder.push(view.me, action, None, reason);
        return;
    }
    // Its request may still be on the way to this member.
    if listed.listed_for >= Duration::from_millis(view.limits.adopt_after_ms) {
        let reason = "it belongs to this cluster, but has no record";
        builder.push(view.me, FleetAction::Adopt { request_id, name, compute_type }, None, reason);
    }
}
