//! Plans the removal of machines that are dead, expired, or marked for removal. A machine with
//! service data is removed only when its lifetime expires.
//!
//! This module also handles orphans: machines that a driver lists and the document lacks. An orphan
//! is adopted, or destroyed if it has a tombstone.

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_model::pool::{POOL_COMPUTE_TYPE, SpareState};
use raptor_model::{Name, PlanAction, RequestId, Status};

use crate::machines::fleet::assign::choose_responsible_member;
use crate::machines::fleet::plan::{BlockReason, FleetAction, PlanBuilder};
use crate::machines::fleet::view::{
    DriverListing, FleetView, ListedMachine, MachinePhase, MachineState, SeenMember,
};

/// How long a machine may outlive its expiry before it is reported as overdue.
const OVERDUE_AFTER: Duration = Duration::from_secs(60);

/// How long the tasks of a stand-in may take to start elsewhere before it is removed with them.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(600);

/// How often each driver is asked to list its machines.
const LIST_INTERVAL: Duration = Duration::from_secs(60);

/// The maximum age of a driver's listing that may be used to act on an orphan or a lost machine.
const ORPHAN_LIST_AGE_MAX: Duration = Duration::from_secs(3);

/// Plans the next step for each machine that is marked for removal: cancel the removal, wait, or
/// destroy the machine.
pub(super) fn plan_marked_removals(builder: &mut PlanBuilder<'_>) {
    let needed_machines = needed_machines(builder);
    for (index, machine) in builder.inventory.clone().into_iter().enumerate() {
        let order = machine.record.and_then(|record| record.lifecycle.ordered_by());
        if machine.phase != MachinePhase::Destroying || order.is_some() {
            continue;
        }

        let rule = machine.record.and_then(|record| record.lifecycle.rule.as_deref());
        match (machine.request_id, machine.node) {
            // The mark is older than the data, or comes from a member that did not know of it.
            (Some(request_id), _) if builder.view.data_blocking_removal(request_id).is_some() => {
                let action = FleetAction::CancelRemoval { request_id, name: machine.name.clone() };
                if let Some(by) = builder.choose_member(&request_id.to_string(), None) {
                    if is_cancellable(builder, &machine) {
                        builder.record_cancelled_removal(index);
                    }
                    builder.push(by, action, None, "it has data");
                }
            }
            (Some(request_id), _) if needed_machines.contains(&index) => {
                let action = FleetAction::CancelRemoval { request_id, name: machine.name.clone() };
                if let Some(by) = builder.choose_member(&request_id.to_string(), None) {
                    builder.record_cancelled_removal(index);
                    builder.push(
                        by,
                        action,
                        None,
                        "without it, a rule would have fewer members than its minimum",
                    );
                }
            }
            (Some(request_id), _)
                if is_cancellable(builder, &machine)
                    && !has_mark_propagated(builder, request_id) =>
            {
                let message = format!(
                    "{} will be removed once the other members have seen the request",
                    machine.name
                );
                builder.push_blocked(rule, BlockReason::Stabilizing, message);
            }
            (Some(request_id), _) if is_draining(builder, &machine, request_id) => {
                let message = format!(
                    "{} will be removed once its tasks have moved or finished",
                    machine.name
                );
                builder.push_blocked(rule, BlockReason::Stabilizing, message);
            }
            (None, Some(node)) => {
                let action = PlanAction::Evict { node, name: machine.name.clone() };
                if let Some(by) = builder.choose_member(&node.to_string(), Some(node)) {
                    builder.push(by, FleetAction::Machine(action), None, "its machine is gone");
                }
            }
            _ => destroy(builder, &machine),
        }
    }
}

/// Returns the indices of running machines that are marked for removal, but that a rule needs for
/// its minimum.
///
/// Several members, or a member and an operator, may together have marked too many machines. The
/// oldest are kept. A machine that an operator has destroyed is never kept.
fn needed_machines(builder: &PlanBuilder<'_>) -> BTreeSet<usize> {
    let mut needed_machines = BTreeSet::new();
    for rule in builder.view.rules.values() {
        let is_alive = |index: &usize| {
            matches!(builder.inventory[*index].phase, MachinePhase::Alive | MachinePhase::Suspect)
        };
        let alive =
            builder.machines_counted_for(rule).iter().filter(|index| is_alive(index)).count();
        let lacking = usize::try_from(rule.min).unwrap_or(usize::MAX).saturating_sub(alive);
        let mut cancellable: Vec<usize> = (0..builder.inventory.len())
            .filter(|index| is_cancellable(builder, &builder.inventory[*index]))
            .filter(|index| rule.counts(&builder.inventory[*index]))
            .collect();
        cancellable.sort_by_key(|index| {
            (builder.inventory[*index].created_at, builder.inventory[*index].request_id)
        });
        needed_machines.extend(cancellable.into_iter().take(lacking));
    }
    needed_machines
}

/// Returns whether the removal of a marked machine can still be cancelled.
fn is_cancellable(builder: &PlanBuilder<'_>, machine: &MachineState<'_>) -> bool {
    let view = builder.view;
    // This member may already be removing it.
    let is_marked_only = machine.request_id.is_some_and(|request_id| {
        !view.tombstones.contains_key(&request_id) && !view.busy.contains(&request_id)
    });
    let is_alive = machine.member.is_some_and(|member| member.status == Status::Alive);
    machine.phase == MachinePhase::Destroying
        && is_marked_only
        && is_alive
        && !is_expired(view, machine)
        && !view.limits.paused
}

/// Returns whether a machine's removal must wait because the machine still runs a job, or is a
/// stand-in whose tasks are still moving away. Only the wait for a stand-in has a time limit,
/// [`DRAIN_TIMEOUT`].
fn is_draining(
    builder: &PlanBuilder<'_>,
    machine: &MachineState<'_>,
    request_id: RequestId,
) -> bool {
    let view = builder.view;
    let Some(node) = machine.node else { return false };
    if !is_cancellable(builder, machine) {
        return false;
    }

    // A job has no time limit, because an interrupted migration may leave a database half changed.
    if view.running_jobs.contains(&node) {
        return true;
    }

    machine.is_stand_in()
        && view.members_with_tasks.contains(&node)
        && view.mark_known_for.get(&request_id).is_none_or(|known_for| *known_for < DRAIN_TIMEOUT)
}

/// Returns whether this member has known a machine's removal mark for long enough to act on it. Two
/// members that found a surplus at the same moment may have marked each other's machine, and both
/// marks must reach both members first.
fn has_mark_propagated(builder: &PlanBuilder<'_>, request_id: RequestId) -> bool {
    let delay = Duration::from_millis(builder.view.limits.removal_delay_ms);
    builder.view.mark_known_for.get(&request_id).is_some_and(|known_for| *known_for >= delay)
}

/// Plans the destruction of a marked machine, or explains why no member can destroy it yet.
fn destroy(builder: &mut PlanBuilder<'_>, machine: &MachineState<'_>) {
    let (Some(request_id), Some(record)) = (machine.request_id, machine.record) else { return };
    let view = builder.view;
    let compute_type = &record.compute_type;
    let scope = record.lifecycle.driver_scope.as_deref();
    let by = builder.choose_destroyer(&request_id.to_string(), compute_type, scope, machine.node);
    let name = machine.name.clone();
    let rule = record.lifecycle.rule.as_deref();

    let Some(by) = by else {
        let is_here = machine.node == Some(view.me);
        if view.actors(|node, _| Some(node) != machine.node).next().is_some() {
            if builder.has_driver(compute_type, scope) {
                let message = format!("{name} must remove the other machines first");
                builder.push_blocked(rule, BlockReason::WaitsForOthers, message);
            } else {
                builder.push_lacks_driver(record);
            }
        } else if can_destroy_others(builder, request_id) {
            let message = format!("{name} must remove the other machines first");
            builder.push_blocked(rule, BlockReason::WaitsForOthers, message);
        } else if is_here && is_expired(view, machine) {
            let action = FleetAction::DestroySelf { request_id, name };
            builder.push(view.me, action, rule, "it has expired, and no other member is left");
        } else {
            let message = format!(
                "{name} is the last member; run `raptor destroy --all` to destroy the cluster"
            );
            builder.push_blocked(rule, BlockReason::WaitsForOthers, message);
        }
        return;
    };

    let reason = match (record.lifecycle.pending_removal(), view.tombstones.get(&request_id)) {
        (Some(mark), _) => mark.reason.clone(),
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

/// Returns whether a running member can destroy any other machine that is marked for removal. A
/// machine can still exist after its member was evicted.
fn can_destroy_others(builder: &mut PlanBuilder<'_>, request_id: RequestId) -> bool {
    let others = builder.inventory.iter().filter(|other| {
        other.phase == MachinePhase::Destroying && other.request_id != Some(request_id)
    });
    let records: Vec<_> = others.filter_map(|other| other.record).collect();
    records.into_iter().any(|record| {
        builder.has_driver(&record.compute_type, record.lifecycle.driver_scope.as_deref())
    })
}

/// Marks dead machines, and requests that no member fulfils, for removal.
pub(super) fn mark_dead(builder: &mut PlanBuilder<'_>) {
    if builder.view.rules.is_empty() {
        return;
    }

    let limit = Duration::from_millis(builder.view.limits.destroy_stopped_after_ms);
    for machine in builder.inventory.clone() {
        let Some((request_id, record)) = machine.managed_record() else { continue };
        let data = machine.node.and_then(|node| builder.view.data.get(&node));
        if let (MachinePhase::Dead, Some(data)) = (machine.phase, data) {
            let name = machine.name;
            let message = format!(
                "{name} is down and has data ({data}), so it is kept: start it again, or run `raptor \
                 destroy --force {name}` to delete the machine and its data"
            );
            builder.push_blocked(None, BlockReason::HasData, message);
            continue;
        }

        let (reason, failed) = match machine.phase {
            MachinePhase::Unclaimed => ("it was requested, but never created", true),
            MachinePhase::Dead if record.lifecycle.stopped_at.is_some() => {
                // A suspected member may still respond.
                let may_return = |member: &SeenMember| {
                    member.status == Status::Suspect || member.status_for < limit
                };
                if machine.member.is_some_and(may_return) {
                    continue;
                }
                ("it failed, and its machine is stopped", false)
            }
            MachinePhase::Dead => {
                let message = format!(
                    "{} is down, but its machine may still be running; run `raptor prune` to remove it",
                    machine.name
                );
                builder.push_blocked(None, BlockReason::AwaitingRecovery, message);
                continue;
            }
            _ => continue,
        };

        let action = FleetAction::MarkForRemoval { request_id, name: machine.name.clone(), failed };
        if let Some(by) = builder.choose_member(&request_id.to_string(), machine.node) {
            builder.push(by, action, record.lifecycle.rule.as_deref(), reason);
        }
    }
}

/// Returns the remaining lifetime of a machine, or `None` if its lifetime is unlimited.
fn time_left(view: &FleetView, machine: &MachineState<'_>) -> Option<Duration> {
    let end = machine.record?.lifecycle.expires_at?;
    let counted =
        machine.request_id.and_then(|request_id| view.time_left.get(&request_id).copied());
    Some(counted.unwrap_or_else(|| end.since(view.now)))
}

pub(super) fn is_expired(view: &FleetView, machine: &MachineState<'_>) -> bool {
    time_left(view, machine).is_some_and(|left| left.is_zero())
}

/// Returns the names of the machines that expired more than [`OVERDUE_AFTER`] ago.
pub(super) fn overdue_machine_names(view: &FleetView, inventory: &[MachineState<'_>]) -> Vec<Name> {
    let is_late = |machine: &&MachineState<'_>| {
        let end = machine.record.and_then(|record| record.lifecycle.expires_at);
        is_expired(view, machine) && end.is_some_and(|end| view.now.since(end) > OVERDUE_AFTER)
    };
    inventory.iter().filter(is_late).map(|machine| machine.name.clone()).collect()
}

/// Plans the announcement and the removal of every machine whose lifetime is expiring.
pub(super) fn plan_expiry(builder: &mut PlanBuilder<'_>) {
    let view = builder.view;
    let notice = Duration::from_millis(view.limits.ttl_warning_ms);
    let expired = builder.inventory.iter().filter(|machine| is_expired(view, machine));
    let leaving = expired.filter_map(|machine| machine.node).collect();
    for machine in builder.inventory.clone() {
        let Some((request_id, record)) = machine.managed_record() else { continue };
        let Some((expires_at, left)) = record.lifecycle.expires_at.zip(time_left(view, &machine))
        else {
            continue;
        };
        if machine.phase == MachinePhase::Destroying {
            continue;
        }

        let name = machine.name.clone();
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
                let message = format!("{name} expires at {expires_at} and will then be destroyed");
                builder.push_blocked(record.lifecycle.rule.as_deref(), why, message);
                continue;
            }
        };

        if let Some(by) = builder.choose_staying_member(&request_id.to_string(), &leaving) {
            let rule = record.lifecycle.rule.clone();
            builder.push(by, action, rule.as_deref(), format!("it expires at {expires_at}"));
        }
    }
}

/// Plans regular listings of this member's compute types, and handles the orphans and lost machines
/// that they reveal.
pub(super) fn handle_orphans(builder: &mut PlanBuilder<'_>) {
    let view = builder.view;
    let Some(own) = view.members.get(&view.me).filter(|member| member.can_act()) else { return };
    for (compute_type, scope) in own.driver_scopes.iter().flatten() {
        let is_responsible = if compute_type == POOL_COMPUTE_TYPE {
            // Members reach different hosts, and listing them takes a login to each.
            let states = &own.capacity.spare_hosts;
            view.unused_spare_hosts()
                .any(|(name, _)| states.get(name) == Some(&SpareState::Claimed))
        } else {
            let subject = format!("{compute_type} {scope}");
            !view.rules.is_empty()
                && choose_responsible_member(
                    &subject,
                    view.members_with_driver(compute_type, Some(scope)),
                ) == Some(view.me)
        };
        if !is_responsible {
            continue;
        }

        let listing = view.listings.get(compute_type);
        let orphans = orphans(view, listing);
        let lost_machines = lost_machines(builder, compute_type, scope, listing);
        // Handling an orphan changes the listing, so an old listing is fetched again first.
        let max_age = if orphans.is_empty() && lost_machines.is_empty() {
            LIST_INTERVAL
        } else {
            ORPHAN_LIST_AGE_MAX
        };
        if listing.is_none_or(|listing| listing.age >= max_age) {
            list_instances(builder, compute_type);
            continue;
        }

        for (request_id, listed) in orphans {
            decide_orphan(builder, compute_type, request_id, listed);
        }
        for (request_id, name) in lost_machines {
            let reason = "its member was evicted, and its compute type does not list it";
            let action =
                FleetAction::Machine(PlanAction::Forget { request_id, name, uninstalls: false });
            builder.push(view.me, action, None, reason);
        }
    }
}

/// Returns the listed machines that have no record, and that this member is not working on.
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

/// Returns the recorded machines whose members were evicted and that the driver no longer lists.
/// The member that destroyed such a machine died before it could record that.
fn lost_machines(
    builder: &PlanBuilder<'_>,
    compute_type: &str,
    scope: &str,
    listing: Option<&DriverListing>,
) -> Vec<(RequestId, Name)> {
    let mut lost_machines = Vec::new();
    let Some(listing) = listing else { return lost_machines };
    // The pool does not list its unreachable hosts.
    if compute_type == POOL_COMPUTE_TYPE {
        return lost_machines;
    }

    for machine in &builder.inventory {
        let Some((request_id, record)) = machine.managed_record() else { continue };
        let is_evicted = machine.phase == MachinePhase::Unmanaged && machine.node.is_some();
        if is_evicted
            && record.compute_type == compute_type
            && record.lifecycle.driver_scope.as_deref() == Some(scope)
            && builder.view.since(record.created_at) > LIST_INTERVAL
            && !listing.machines.contains_key(&request_id)
        {
            lost_machines.push((request_id, machine.name.clone()));
        }
    }
    lost_machines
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

/// Plans to destroy an orphan that has a tombstone, or to adopt one that has been listed for long
/// enough.
fn decide_orphan(
    builder: &mut PlanBuilder<'_>,
    compute_type: &str,
    request_id: RequestId,
    listed: &ListedMachine,
) {
    let view = builder.view;
    let name = listed.name.clone();
    let compute_type = compute_type.to_owned();
    if view.members.get(&view.me).is_some_and(|own| own.request_id == Some(request_id)) {
        // The orphan is this member's own machine. Any other members evict this member first. The
        // last member stays, so that it can rebuild the others.
        return;
    }
    if let Some(tombstone) = view.tombstones.get(&request_id) {
        let reason = format!("it was removed before: {}", tombstone.reason);
        let action = FleetAction::Machine(PlanAction::Destroy { request_id, name, compute_type });
        builder.push(view.me, action, None, reason);
        return;
    }

    // Wait, because the machine's request may still be on its way to this member.
    if listed.listed_for >= Duration::from_millis(view.limits.adopt_after_ms) {
        let reason = "it belongs to this cluster, but has no record";
        builder.push(view.me, FleetAction::Adopt { request_id, name, compute_type }, None, reason);
    }
}
