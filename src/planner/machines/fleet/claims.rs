//! Plans the claims on machine requests: which member creates a machine, for how long, and which
//! member continues if the first one fails.
//!
//! Several members may request a machine for the same shortage. Each request therefore waits until
//! all members know all requests, and surplus requests are withdrawn. The members never create more
//! machines than the document asks for.

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_model::pool::POOL_COMPUTE_TYPE;
use raptor_model::{CreationClaim, MachineRecord, Purpose, RequestId, ScalingRule, Status};

use crate::machines::fleet::plan::{BlockReason, FleetAction, PlanBuilder};
use crate::machines::fleet::view::{FleetView, MachinePhase, MachineState};

/// The maximum number of members that try, one after the other, to create the same machine.
const ATTEMPTS_MAX: u32 = 4;

/// How long a request must be known before its machine is created. Changes reach all members in
/// well under half of this time.
const REQUEST_PROPAGATION: Duration = Duration::from_secs(1);

/// How long members may take to report which compute types they can use. Until then, each member
/// knows only its own compute types, and would conclude that it has to act.
const DRIVER_REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Plans the next action for every open machine request, and releases the claims of fulfilled
/// requests.
pub(super) fn plan_claims(builder: &mut PlanBuilder<'_>) {
    let surplus = surplus_requests(builder);
    for machine in builder.inventory.clone() {
        let Some((request_id, record)) = machine.managed_record() else { continue };
        match (&record.lifecycle.claim, machine.phase) {
            (Some(claim), MachinePhase::Alive) => {
                release_claim(builder, &machine, request_id, claim);
            }
            (Some(_), MachinePhase::Creating)
                if surplus.contains(&request_id) && is_unstarted(builder, &machine) =>
            {
                withdraw(builder, &machine, request_id);
            }
            (Some(claim), MachinePhase::Creating) => {
                plan_claimed(builder, &machine, request_id, record, claim);
            }
            (None, MachinePhase::Creating | MachinePhase::RequestNotRenewed) => {
                plan_unclaimed(builder, &machine, request_id, record);
            }
            _ => {}
        }
    }
}

/// Handles a machine that is being created but has no claim. Either an operator's command is
/// creating it, or it has joined and this member has not seen it yet.
///
/// If a joined machine stays unreachable, another member lets it join again, because the members
/// that it knew may have died.
fn plan_unclaimed(
    builder: &mut PlanBuilder<'_>,
    machine: &MachineState<'_>,
    request_id: RequestId,
    record: &MachineRecord,
) {
    let name = machine.name.clone();
    let (Some(rule), Some(member)) = (record.lifecycle.rule.as_deref(), machine.member) else {
        let message = format!(
            "{name} was requested with `raptor spawn` and has not joined yet; if that command is no \
             longer running, remove the machine with `raptor destroy {name}`"
        );
        return builder.push_blocked(None, BlockReason::HeldByPerson, message);
    };

    let claim_timeout = Duration::from_millis(builder.view.limits.claim_ms);
    let scope = record.lifecycle.driver_scope.as_deref();
    let by = builder.choose_member_with_driver(
        &request_id.to_string(),
        &record.compute_type,
        scope,
        machine.node,
    );
    if let Some(by) = by
        && member.status_for >= claim_timeout
    {
        let action = FleetAction::AcquireLease { request_id, name, attempt: 1 };
        builder.push(by, action, Some(rule), "it was created, but is unreachable");
    } else {
        let message = format!("{name} was created, but is not reachable yet");
        builder.push_blocked(Some(rule), BlockReason::AwaitingRecovery, message);
    }
}

/// Returns whether this member has taken on the machine's creation, but has not begun to work on it
/// yet.
fn is_unstarted(builder: &PlanBuilder<'_>, machine: &MachineState<'_>) -> bool {
    let view = builder.view;
    let record = machine.record;
    let claimant =
        record.and_then(|record| record.lifecycle.claim.as_ref()).map(|claim| claim.claimant);
    let is_busy = machine.request_id.is_some_and(|request_id| view.busy.contains(&request_id));
    claimant == Some(view.me) && machine.node.is_none() && !is_busy
}

fn withdraw(builder: &mut PlanBuilder<'_>, machine: &MachineState<'_>, request_id: RequestId) {
    let rule = machine.record.and_then(|record| record.lifecycle.rule.as_deref());
    let action =
        FleetAction::MarkForRemoval { request_id, name: machine.name.clone(), failed: false };
    builder.push(
        builder.view.me,
        action,
        rule,
        "enough machines are running or were requested earlier",
    );
}

fn release_claim(
    builder: &mut PlanBuilder<'_>,
    machine: &MachineState<'_>,
    request_id: RequestId,
    claim: &CreationClaim,
) {
    let view = builder.view;
    let claimant = view.members.get(&claim.claimant).filter(|claimant| claimant.can_act());
    // A creator that is still working on the machine releases the claim itself.
    let by = match claimant {
        Some(_) if claim.claimant == view.me && view.busy.contains(&request_id) => return,
        Some(_) => Some(claim.claimant),
        None => builder.choose_member(&request_id.to_string(), None),
    };
    let action = FleetAction::ReleaseLease { request_id, name: machine.name.clone() };
    if let Some(by) = by {
        builder.push(by, action, None, "it is a running member");
    }
}

/// Plans the next action for a claimed request: create the machine, renew the claim, wait, or
/// reassign the claim.
fn plan_claimed(
    builder: &mut PlanBuilder<'_>,
    machine: &MachineState<'_>,
    request_id: RequestId,
    record: &MachineRecord,
    claim: &CreationClaim,
) {
    let view = builder.view;
    let name = machine.name.clone();
    let rule = record.lifecycle.rule.as_deref();
    let known_for = view.claim_known_for.get(&request_id).copied().unwrap_or_default();
    let claim_timeout = Duration::from_millis(view.limits.claim_ms);
    // Members that plan at the same time choose the same pool host, and only one of them can
    // acquire that host.
    let may_be_surplus =
        rule.is_some() && claim.attempt == 0 && record.compute_type != POOL_COMPUTE_TYPE;

    if claim.claimant == view.me {
        if view.busy.contains(&request_id) {
            if known_for * 2 >= claim_timeout {
                builder.push(
                    view.me,
                    FleetAction::RenewLease { request_id, name },
                    rule,
                    "it is still being created",
                );
            }
        } else if known_for >= claim_timeout * ATTEMPTS_MAX {
            give_up(builder, machine, request_id, rule, "its compute type is not responding");
        } else if may_be_surplus && !has_propagated(view, known_for) {
            let message =
                format!("{name} will be created once the other members have seen the request");
            builder.push_blocked(rule, BlockReason::Stabilizing, message);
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

    let claimant = view.members.get(&claim.claimant);
    let claimant_name = view.name_of(claim.claimant);
    let claimant_problem = match claimant.map(|claimant| claimant.status) {
        Some(Status::Alive | Status::Booting) if known_for < claim_timeout => {
            let message = format!("{name} is being created by {claimant_name}");
            builder.push_blocked(rule, BlockReason::HeldByOther, message);
            return;
        }
        Some(Status::Suspect) => {
            let message =
                format!("{name} is being created by {claimant_name}, which is not responding");
            builder.push_blocked(rule, BlockReason::Suspect, message);
            return;
        }
        Some(Status::Alive | Status::Booting) => "reports no progress",
        Some(Status::Failed | Status::Left) => "is gone",
        None => "was evicted",
    };

    let attempt = claim.attempt + 1;
    let subject = format!("{request_id} {attempt}");
    let scope = record.lifecycle.driver_scope.as_deref();
    let next = builder.choose_member_with_driver(
        &subject,
        &record.compute_type,
        scope,
        Some(claim.claimant),
    );
    match next {
        Some(by) if attempt < ATTEMPTS_MAX => {
            let reason = format!("{claimant_name} {claimant_problem}");
            builder.push(by, FleetAction::AcquireLease { request_id, name, attempt }, rule, reason);
        }
        _ => {
            give_up(
                builder,
                machine,
                request_id,
                rule,
                &format!("{claimant_name} {claimant_problem}"),
            );
        }
    }
}

/// Marks a request as failed because no other member can create its machine. A new request then
/// replaces it.
fn give_up(
    builder: &mut PlanBuilder<'_>,
    machine: &MachineState<'_>,
    request_id: RequestId,
    rule: Option<&str>,
    reason: &str,
) {
    let by = builder.choose_member(&request_id.to_string(), machine.node);
    let action =
        FleetAction::MarkForRemoval { request_id, name: machine.name.clone(), failed: true };
    if let Some(by) = by {
        builder.push(by, action, rule, format!("{reason}, and no other member can create it"));
    }
}

/// Returns whether a machine request that has been known for `known_for` is old enough to act on.
/// The delay lets competing requests from other members arrive. It does not apply if no other full
/// member is running.
pub(super) fn has_propagated(view: &FleetView, known_for: Duration) -> bool {
    let may_request = |status| matches!(status, Status::Alive | Status::Suspect);
    let mut others = view.members.iter().filter(|(node, _)| **node != view.me);
    known_for >= REQUEST_PROPAGATION
        || !others.any(|(_, member)| {
            member.role.may(Purpose::ManageMachines) && may_request(member.status)
        })
}

/// Returns the name of a running full member that has not reported its compute types yet. Returns
/// `None` once [`DRIVER_REPORT_TIMEOUT`] has passed.
pub(super) fn member_without_driver_report(view: &FleetView) -> Option<String> {
    if view.managed_for >= DRIVER_REPORT_TIMEOUT {
        return None;
    }
    view.members
        .values()
        .find(|member| {
            member.role.may(Purpose::ManageMachines)
                && member.status == Status::Alive
                && member.driver_scopes.is_none()
        })
        .map(|member| member.name.to_string())
}

/// Returns the open requests that no rule needs. Among competing requests, the oldest are kept. A
/// member that may still come back needs no replacement.
pub(super) fn surplus_requests(builder: &PlanBuilder<'_>) -> BTreeSet<RequestId> {
    let mut surplus = BTreeSet::new();
    for machine in &builder.inventory {
        let Some(record) = machine.record else { continue };
        if machine.phase == MachinePhase::Creating
            && record.lifecycle.rule.is_some()
            && record.lifecycle.claim.is_some()
            && let Some(request_id) = machine.request_id
        {
            surplus.insert(request_id);
        }
    }
    if surplus.is_empty() {
        return surplus;
    }

    for (name, rule) in &builder.view.rules {
        let counted = builder.machines_counted_for(rule);
        // A request that replaces a stand-in is needed too.
        let mut lasting = counted.clone();
        lasting.retain(|index| !builder.inventory[*index].is_temporary(builder.view, name));

        for request_id in
            [counted, lasting].iter().flat_map(|indices| needed_requests(builder, rule, indices))
        {
            surplus.remove(&request_id);
        }
    }
    surplus
}

/// Returns the pending machine requests that `rule` needs to reach its minimum. Machines that an
/// operator is creating are counted first, because their requests are never withdrawn.
fn needed_requests(
    builder: &PlanBuilder<'_>,
    rule: &ScalingRule,
    counted: &[usize],
) -> Vec<RequestId> {
    let mut existing = 0;
    let mut coming = Vec::new();
    for index in counted {
        let machine = &builder.inventory[*index];
        match machine.phase {
            MachinePhase::Creating => {
                coming.push(machine);
            }
            MachinePhase::Dead | MachinePhase::RequestNotRenewed | MachinePhase::Unclaimed => {}
            _ => existing += 1,
        }
    }

    let existing = existing + builder.cancelled_removal_count(rule);
    let lacking = usize::try_from(rule.min).unwrap_or(usize::MAX).saturating_sub(existing);
    coming.sort_unstable_by_key(|machine| {
        let is_requested_by_rule =
            machine.record.is_some_and(|record| record.lifecycle.rule.is_some());
        (is_requested_by_rule, machine.created_at, machine.request_id)
    });
    coming.into_iter().take(lacking).filter_map(|machine| machine.request_id).collect()
}
