//! Leases of machine requests: who creates a machine, for how long, and who takes over.
//!
//! Several members may request a machine for the same shortage. So each request waits until all members know
//! all requests, and surplus requests are withdrawn. Never more machines are created than the document asks
//! for.

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_model::pool::POOL;
use raptor_model::{CreationLease, MachineRecord, RequestId, Role, ScalingRule, Status};

use crate::machines::fleet::plan::{BlockReason, FleetAction, PlanBuilder};
use crate::machines::fleet::view::{FleetView, MachinePhase, MachineState};

/// Members that may try to create one machine, one after the other.
const ATTEMPTS_MAX: u32 = 4;

/// How long a request is known before its machine is created. Changes reach all members in well under half of
/// that.
const REQUEST_PROPAGATION: Duration = Duration::from_secs(1);

/// How long members may take to report which compute types they can use. Until then each member knows only
/// its own, and each would think that it has to act.
const DRIVER_REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Plans the next action for every open request, and for those just fulfilled.
pub(super) fn plan_leases(builder: &mut PlanBuilder<'_>) {
    let surplus = surplus(builder);
    for unit in builder.units.clone() {
        let Some((request_id, record)) = unit.ours() else { continue };
        match (&record.lifecycle.lease, unit.state) {
            (Some(lease), MachinePhase::Alive) => release(builder, &unit, request_id, lease),
            (Some(_), MachinePhase::Creating)
                if surplus.contains(&request_id) && is_unstarted(builder, &unit) =>
            {
                withdraw(builder, &unit, request_id);
            }
            (Some(lease), MachinePhase::Creating) => {
                create(builder, &unit, request_id, record, lease);
            }
            (None, MachinePhase::Creating | MachinePhase::Late) => {
                wait_for(builder, &unit, request_id, record);
            }
            _ => {}
        }
    }
}

/// Handles a machine in creation that no member works on: a person creates it, or it joined and this member
/// has not seen it. If that lasts, another member lets it join again, since the members that it knew may have
/// died.
fn wait_for(
    builder: &mut PlanBuilder<'_>,
    unit: &MachineState<'_>,
    request_id: RequestId,
    record: &MachineRecord,
) {
    let name = unit.name.clone();
    let (Some(rule), Some(member)) = (record.lifecycle.rule.as_deref(), unit.member) else {
        let message = format!(
            "{name} was requested with `raptor spawn` and has not joined yet; if that command has ended, \
             `raptor destroy {name}` removes it"
        );
        return builder.wait(None, BlockReason::HeldByPerson, message);
    };
    let lease_time = Duration::from_millis(builder.view.limits.lease_ms);
    let scope = record.lifecycle.driver_scope.as_deref();
    let by = builder.chosen_driver(&request_id.to_string(), &record.compute_type, scope, unit.node);
    if let Some(by) = by.filter(|_| member.status_for >= lease_time) {
        let action = FleetAction::AcquireLease { request_id, name, attempt: 1 };
        builder.push(by, action, Some(rule), "it was created, but does not answer");
    } else {
        let message = format!("{name} was created, and has not answered yet");
        builder.wait(Some(rule), BlockReason::AwaitingRecovery, message);
    }
}

/// Whether this member holds a request and has not started to create its machine or let it join.
fn is_unstarted(builder: &PlanBuilder<'_>, unit: &MachineState<'_>) -> bool {
    let (view, record) = (builder.view, unit.record);
    let holder =
        record.and_then(|record| record.lifecycle.lease.as_ref()).map(|lease| lease.holder);
    let is_busy = unit.request_id.is_some_and(|request_id| view.busy.contains(&request_id));
    holder == Some(view.me) && unit.node.is_none() && !is_busy
}

fn withdraw(builder: &mut PlanBuilder<'_>, unit: &MachineState<'_>, request_id: RequestId) {
    let rule = unit.record.and_then(|record| record.lifecycle.rule.as_deref());
    let action = FleetAction::MarkForRemoval { request_id, name: unit.name.clone(), failed: false };
    builder.push(builder.view.me, action, rule, "enough machines run or were requested before it");
}

fn release(
    builder: &mut PlanBuilder<'_>,
    unit: &MachineState<'_>,
    request_id: RequestId,
    lease: &CreationLease,
) {
    let view = builder.view;
    let holder = view.members.get(&lease.holder).filter(|holder| holder.can_act());
    // Its creator releases the lease itself while it still works on it.
    let by = match holder {
        Some(_) if lease.holder == view.me && view.busy.contains(&request_id) => return,
        Some(_) => Some(lease.holder),
        None => builder.chosen(&request_id.to_string(), None),
    };
    let action = FleetAction::ReleaseLease { request_id, name: unit.name.clone() };
    if let Some(by) = by {
        builder.push(by, action, None, "it is a running member");
    }
}

fn create(
    builder: &mut PlanBuilder<'_>,
    unit: &MachineState<'_>,
    request_id: RequestId,
    record: &MachineRecord,
    lease: &CreationLease,
) {
    let view = builder.view;
    let (name, rule) = (unit.name.clone(), record.lifecycle.rule.as_deref());
    let known_for = view.lease_known_for.get(&request_id).copied().unwrap_or_default();
    let lease_time = Duration::from_millis(view.limits.lease_ms);
    // Members that plan at the same time choose the same spare host, and only one claim succeeds there.
    let may_be_surplus = rule.is_some() && lease.attempt == 0 && record.compute_type != POOL;
    if lease.holder == view.me {
        if view.busy.contains(&request_id) {
            if known_for * 2 >= lease_time {
                builder.push(
                    view.me,
                    FleetAction::RenewLease { request_id, name },
                    rule,
                    "it is still being created",
                );
            }
        } else if known_for >= lease_time * ATTEMPTS_MAX {
            give_up(builder, unit, request_id, rule, "its compute type does not answer");
        } else if may_be_surplus && !has_propagated(view, known_for) {
            let message = format!("{name} is created once the other members know of it");
            builder.wait(rule, BlockReason::Stabilizing, message);
        } else {
            builder.push(
                view.me,
                FleetAction::CreateMachine { request_id, name },
                rule,
                "it is assigned to this member",
            );
        }
        return;
    }
    let holder = view.members.get(&lease.holder);
    let holder_name = view.name_of(lease.holder);
    let gone = match holder.map(|holder| holder.status) {
        Some(Status::Alive | Status::Booting) if known_for < lease_time => {
            let message = format!("{name} is being created by {holder_name}");
            builder.wait(rule, BlockReason::HeldByOther, message);
            return;
        }
        Some(Status::Suspect) => {
            let message =
                format!("{name} is being created by {holder_name}, which does not respond");
            builder.wait(rule, BlockReason::Suspect, message);
            return;
        }
        Some(Status::Alive | Status::Booting) => "reports no progress",
        Some(Status::Failed | Status::Left) => "is gone",
        None => "was evicted",
    };
    let attempt = lease.attempt + 1;
    let subject = format!("{request_id} {attempt}");
    let scope = record.lifecycle.driver_scope.as_deref();
    let next = builder.chosen_driver(&subject, &record.compute_type, scope, Some(lease.holder));
    match next.filter(|_| attempt < ATTEMPTS_MAX) {
        Some(by) => {
            let reason = format!("{holder_name} {gone}");
            builder.push(by, FleetAction::AcquireLease { request_id, name, attempt }, rule, reason);
        }
        None => give_up(builder, unit, request_id, rule, &format!("{holder_name} {gone}")),
    }
}

/// No other member can take over: withdraws the request, and a new one replaces it.
fn give_up(
    builder: &mut PlanBuilder<'_>,
    unit: &MachineState<'_>,
    request_id: RequestId,
    rule: Option<&str>,
    why: &str,
) {
    let by = builder.chosen(&request_id.to_string(), unit.node);
    let action = FleetAction::MarkForRemoval { request_id, name: unit.name.clone(), failed: true };
    if let Some(by) = by {
        builder.push(by, action, rule, format!("{why}, and no other member can create it"));
    }
}

/// Whether other members had time to see a request and write theirs. A single member does not wait.
pub(super) fn has_propagated(view: &FleetView, known_for: Duration) -> bool {
    let may_request = |status| matches!(status, Status::Alive | Status::Suspect);
    let mut others = view.members.iter().filter(|(node, _)| **node != view.me);
    known_for >= REQUEST_PROPAGATION
        || !others.any(|(_, seen)| seen.role == Role::Full && may_request(seen.status))
}

/// A running member that has not yet reported which compute types it can use, while it still may.
pub(super) fn unreported(view: &FleetView) -> Option<String> {
    if view.tended_for >= DRIVER_REPORT_TIMEOUT {
        return None;
    }
    view.members
        .values()
        .find(|seen| {
            seen.role == Role::Full && seen.status == Status::Alive && seen.drives.is_none()
        })
        .map(|seen| seen.name.to_string())
}

/// Requests that no rule needs. Of requests written at the same time, the oldest stay. Members that may still
/// come back are not replaced either.
pub(super) fn surplus(builder: &PlanBuilder<'_>) -> BTreeSet<RequestId> {
    let mut surplus = BTreeSet::new();
    for unit in &builder.units {
        let Some(record) = unit.record else { continue };
        if unit.state == MachinePhase::Creating
            && record.lifecycle.rule.is_some()
            && record.lifecycle.lease.is_some()
        {
            surplus.extend(unit.request_id);
        }
    }
    if surplus.is_empty() {
        return surplus;
    }
    for (name, rule) in &builder.view.rules {
        let counted = builder.counted(rule);
        // A request that replaces a stand-in is needed too.
        let mut lasting = counted.clone();
        lasting.retain(|index| !builder.units[*index].is_temporary(builder.view, name));

        for request_id in [counted, lasting].iter().flat_map(|units| needed(builder, rule, units)) {
            surplus.remove(&request_id);
        }
    }
    surplus
}

/// The machines in creation that `rule` needs to fill its shortage. Those that a person creates come first:
/// they are not withdrawn.
fn needed(builder: &PlanBuilder<'_>, rule: &ScalingRule, counted: &[usize]) -> Vec<RequestId> {
    let mut there = 0;
    let mut coming = Vec::new();
    for index in counted {
        let unit = &builder.units[*index];
        match unit.state {
            MachinePhase::Creating => {
                let is_asked_for =
                    unit.record.is_some_and(|record| record.lifecycle.rule.is_some());
                coming.push((is_asked_for, unit.born_at, unit.request_id));
            }
            MachinePhase::Dead | MachinePhase::Late | MachinePhase::Unclaimed => {}
            _ => there += 1,
        }
    }
    let there = there + builder.kept(rule);
    let lacking = usize::try_from(rule.min).unwrap_or(usize::MAX).saturating_sub(there);
    coming.sort_unstable();
    coming.into_iter().take(lacking).filter_map(|(_, _, request_id)| request_id).collect()
}
