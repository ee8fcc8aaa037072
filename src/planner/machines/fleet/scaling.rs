//! Keeps the number of members of each rule between its minimum and its maximum.
//!
//! A rule with too few members requests more machines, within the rate limits. A rule with too many
//! waits until the number is stable, and then removes machines with a limited lifetime first, and
//! the newest next. Machines with service data stay, because a rule must not delete data. Stand-ins
//! are removed as soon as their rule is satisfied without them.

use std::cmp::Reverse;
use std::time::Duration;

use raptor_model::display::format_duration;
use raptor_model::pool::POOL_COMPUTE_TYPE;
use raptor_model::time::HOUR;
use raptor_model::{Name, NodeId, RequestId, Role, ScalingRule, Selectable, Timestamp};

use crate::machines::fleet::assign::new_request_id;
use crate::machines::fleet::claims;
use crate::machines::fleet::plan::{BlockReason, FleetAction, MachineRequest, PlanBuilder};
use crate::machines::fleet::sources::{Obstacle, RankedSources, Source};
use crate::machines::fleet::succession::{Equipment, predecessors};
use crate::machines::fleet::view::{FleetView, MachinePhase, MachineState};
use crate::machines::spawn::with_suffix;

/// The number of machines that a rule lacks.
#[derive(Debug, Clone, Copy)]
struct Shortage {
    missing: usize,
    /// How many machines would be missing if the rule's stand-ins were gone.
    without_stand_ins: usize,
}

/// Plans a request for each machine that a rule lacks, within the limits.
pub(super) fn scale_up(builder: &mut PlanBuilder<'_>) {
    for (name, rule) in &builder.view.rules {
        let shortage = shortage(builder, name, rule);
        if shortage.without_stand_ins > 0 {
            request_machines(builder, name, rule, shortage);
        }
    }
}

/// Counts the machines that `rule` lacks. For each unreachable member that the rule needs and that
/// may still come back, also adds a [`BlockReason`] to the plan.
fn shortage(builder: &mut PlanBuilder<'_>, name: &str, rule: &ScalingRule) -> Shortage {
    let mut secured = 0;
    let mut stand_ins = 0;
    let mut may_recover = Vec::new();
    for index in builder.machines_counted_for(rule) {
        let machine = &builder.inventory[index];
        match machine.phase {
            MachinePhase::Alive => {
                secured += 1;
                stand_ins += usize::from(machine.is_temporary(builder.view, name));
            }
            MachinePhase::Creating => secured += 1,
            MachinePhase::Suspect
            | MachinePhase::Unreachable { .. }
            | MachinePhase::Restarting { .. } => {
                may_recover.push(index);
            }
            MachinePhase::Dead
            | MachinePhase::RequestNotRenewed
            | MachinePhase::Unclaimed
            | MachinePhase::Destroying
            | MachinePhase::Unmanaged => {}
        }
    }

    // Machines that earlier rules have requested may also count for this rule.
    secured += builder.plan().requests().filter(|request| rule.counts(*request)).count();
    secured += builder.cancelled_removal_count(rule);

    let wanted = rule.min as usize;
    for index in may_recover.iter().take(wanted.saturating_sub(secured)) {
        wait_for_recovery(builder, name, *index);
    }

    let expected = secured + may_recover.len();
    Shortage {
        missing: wanted.saturating_sub(expected),
        without_stand_ins: wanted.saturating_sub(expected - stand_ins),
    }
}

/// Records in the plan why the unreachable machine at `index` is not replaced yet.
fn wait_for_recovery(builder: &mut PlanBuilder<'_>, name: &str, index: usize) {
    let machine = builder.inventory[index].clone();
    let machine_name = machine.name;
    let (why, message) = match machine.phase {
        MachinePhase::Restarting { left } => {
            let left = time_left(left);
            let message = format!(
                "{machine_name} was shut down or is rebooting; replacing it in {left} unless it comes back"
            );
            (BlockReason::Restarting, message)
        }
        MachinePhase::Unreachable { left, responds_to_probe: true } => {
            let left = time_left(left);
            let message = format!(
                "{machine_name} responds to a direct check, but is unreachable in the mesh; replacing it \
                 in {left} unless it reconnects"
            );
            (BlockReason::AwaitingRecovery, message)
        }
        MachinePhase::Unreachable { left, .. } if builder.mass_failure => {
            let left = time_left(left);
            let message = format!(
                "{machine_name} is not responding, nor are half of the members, so this machine itself \
                 may be cut off; replacing it in {left}"
            );
            (BlockReason::TooManyUnhealthy, message)
        }
        MachinePhase::Unreachable { left, .. } => {
            let left = time_left(left);
            let message = format!("{machine_name} is not responding; replacing it in {left}");
            (BlockReason::AwaitingRecovery, message)
        }
        _ => {
            let message = format!("{machine_name} is not responding; checking whether it is down");
            (BlockReason::Suspect, message)
        }
    };
    builder.push_blocked(Some(name), why, message);
}

/// Requests machines from the rule's sources, best first, until the shortage is covered or a limit
/// is reached.
fn request_machines<'v>(
    builder: &mut PlanBuilder<'v>,
    name: &str,
    rule: &'v ScalingRule,
    shortage: Shortage,
) {
    let view = builder.view;
    let mut requested = 0;

    // The supply is computed again for each source, because Vagrant and Docker share a member's
    // memory.
    loop {
        let missing = shortage.missing.saturating_sub(requested);
        let predecessors = predecessors(builder, name, rule);
        let equipment_of = |index: usize| {
            predecessors.get(index).map_or_else(Equipment::default, |lost| lost.equipment)
        };
        let supply = RankedSources::of(builder, name, rule);
        let source = supply.best_for(view, rule, equipment_of(0));

        // A slow check must not cause a stand-in where a better machine is available.
        let mut checking = claims::member_without_driver_report(view);
        if source.as_ref().is_some_and(|source| source.is_stand_in) {
            checking = view.member_checking_sources().map(Name::to_string);
        }
        if let Some(member) = checking {
            if missing > 0 {
                let message = format!(
                    "{missing} more needed; {member} is still checking where it can create machines"
                );
                builder.push_blocked(Some(name), BlockReason::Stabilizing, message);
            }
            return;
        }

        let Some(source) = source else {
            if missing > 0 {
                explain_shortage(builder, name, rule, missing, supply.obstacle);
            }
            return;
        };

        let needed = if source.replaces_stand_ins {
            shortage.without_stand_ins - requested
        } else {
            missing
        };
        let alike = (0..needed).take_while(|index| equipment_of(*index) == equipment_of(0));
        let wanted = alike.count().min(source.free_slots());
        if wanted == 0 {
            return;
        }
        let replaced: Vec<Option<NodeId>> =
            (0..wanted).map(|index| predecessors.get(index).map(|lost| lost.node)).collect();

        let reason = if missing > 0 {
            format!("{} missing, {} wanted", shortage.missing, rule.min)
        } else {
            "it replaces a stand-in".to_owned()
        };
        let granted = request_from(builder, name, rule, source, &replaced, &reason);
        requested += granted;
        if granted < wanted || granted == needed {
            return;
        }
    }
}

/// Requests one machine for each entry of `replaced`, which names the member that the machine
/// replaces, if any. Returns how many machines the limits have allowed.
fn request_from(
    builder: &mut PlanBuilder<'_>,
    name: &str,
    rule: &ScalingRule,
    mut source: Source<'_>,
    replaced: &[Option<NodeId>],
    reason: &str,
) -> usize {
    let view = builder.view;
    let Some(by) = builder.choose_member(&format!("rule {name}"), None) else { return 0 };
    let allowed = cap_to_limits(builder, name, rule, count(replaced.iter())) as usize;
    let planned = builder.plan().requests().filter(|request| request.rule == name).count();
    let first_serial = request_times(view, Some(name)).count() + planned;

    for (index, replaces) in replaced.iter().copied().enumerate().take(allowed) {
        // The creator does not depend on the time, so that `plan --without` can name it. It does
        // change with each attempt, so that one broken member cannot block the rule.
        let serial = first_serial + index;
        let subject = format!("rule {name} {serial}");
        let Some(slot) = source.take_slot(&subject, |node| builder.stays(node)) else {
            return index;
        };

        let mut request_id = new_request_id(by, name, view.now, serial);
        if let Some(host) = slot.spare_host {
            request_id = request_id.bound_to(host);
        }
        let request = MachineRequest {
            request_id,
            name: machine_name(source.compute_type, request_id),
            compute_type: source.compute_type.to_owned(),
            server_type: source.server_type.to_owned(),
            needs_engine: source.needs_engine,
            replaces,
            labels: rule.required_labels(),
            role: rule.role,
            rule: name.to_owned(),
            claimant: slot.creator,
            scope: slot.scope.to_owned(),
            expires_at: rule.machine_expiry(view.now),
            stand_in: source.is_stand_in,
            spare_host: slot.spare_host.map(str::to_owned),
        };
        builder.push(by, FleetAction::RequestMachine(Box::new(request)), Some(name), reason);
    }
    allowed
}

/// Records in the plan why no compute type can provide the `missing` machines.
fn explain_shortage(
    builder: &mut PlanBuilder<'_>,
    name: &str,
    rule: &ScalingRule,
    missing: usize,
    obstacle: Option<Obstacle<'_>>,
) {
    let view = builder.view;
    let why = match obstacle {
        None | Some(Obstacle::NoConsent) => BlockReason::NoDriver,
        Some(_) => BlockReason::BackOff,
    };
    let message = match obstacle {
        None => {
            let sources = rule.candidate_compute_types(&view.default_compute_type);
            let has_pool =
                sources.contains(&POOL_COMPUTE_TYPE) && !view.sources.spare_hosts.is_empty();
            let hint = if has_pool { "; run `raptor pool ls` to list the spare hosts" } else { "" };
            format!(
                "{missing} more needed, and no running member can create {} machines{hint}",
                sources.join(", ")
            )
        }
        Some(Obstacle::NoConsent) => format!(
            "{missing} more needed, but they would be privileged containers, which have root access to \
             their host; run `raptor config set rules.{name}.privileged true` to allow that for full \
             members"
        ),
        Some(Obstacle::FailedMachines(names)) => format!(
            "{missing} more needed, but {} failed to join and must be destroyed first; run `raptor \
             destroy` to do that, or to see why it fails",
            names.join(", ")
        ),
        Some(Obstacle::BackOff { compute_type, left }) => {
            format!("{missing} more needed; {compute_type} failed, next try in {}", time_left(left))
        }
    };
    builder.push_blocked(Some(name), why, message);
}

/// Returns a name such as `local-7fqk2`. The suffix keeps names unique when both sides of a network
/// partition choose names at the same time.
fn machine_name(compute_type: &str, request_id: RequestId) -> Name {
    let digits: String = request_id.to_string().chars().take(5).collect();
    with_suffix(compute_type, &digits)
}

impl Selectable for MachineRequest {
    fn attribute(&self, key: &str) -> Option<String> {
        match key {
            "compute_type" => Some(self.compute_type.clone()),
            "server_type" => Some(self.server_type.clone()),
            label => self.labels.get(label).cloned(),
        }
    }

    fn role(&self) -> Role {
        self.role
    }
}

/// Marks the surplus machines of each rule for removal.
pub(super) fn scale_down(builder: &mut PlanBuilder<'_>) {
    let mut retired = Vec::new();
    for (name, rule) in &builder.view.rules {
        let counted = builder.machines_counted_for(rule);
        let mut alive = counted.clone();
        alive.retain(|index| {
            builder.inventory[*index].phase == MachinePhase::Alive && !retired.contains(index)
        });

        // Stand-ins go first, and on their own, because another surplus machine may be their host.
        let is_temporary = |machine: &MachineState<'_>| machine.is_temporary(builder.view, name);
        let running = alive.len();
        let has_stand_ins =
            builder.inventory.iter().any(|machine| is_temporary(machine) && machine.is_running());
        let surplus = if has_stand_ins {
            alive.retain(|index| is_temporary(&builder.inventory[*index]));
            running.saturating_sub(rule.min as usize).min(alive.len())
        } else {
            rule.max.map_or(0, |max| running.saturating_sub(max as usize))
        };

        if surplus > 0 && is_stable(builder, name, &counted, surplus) {
            retired.extend(mark_surplus(builder, name, alive, surplus, running - surplus));
        }
    }
}

/// Returns whether the surplus machines of the rule `name` may be removed now. If not, records the
/// reason in the plan: a mass failure, a recent change of membership, or a machine that is
/// unreachable or still being created.
fn is_stable(builder: &mut PlanBuilder<'_>, name: &str, counted: &[usize], surplus: usize) -> bool {
    let window = Duration::from_millis(builder.view.limits.stabilization_window_ms);
    let left = window.saturating_sub(builder.view.settled_for);
    let is_unsettled = |index: &usize| {
        matches!(
            builder.inventory[*index].phase,
            MachinePhase::Creating | MachinePhase::Suspect | MachinePhase::Unreachable { .. }
        )
    };
    let unsettled = counted.iter().copied().find(|index| is_unsettled(index));

    let (why, message) = if builder.mass_failure {
        let message = "half of the members are not responding, so nothing is removed".to_owned();
        (BlockReason::TooManyUnhealthy, message)
    } else if let Some(index) = unsettled {
        let machine = &builder.inventory[index];
        let what = if machine.phase == MachinePhase::Creating {
            "being created"
        } else {
            "not responding"
        };
        let message =
            format!("{surplus} too many; removing them later, as {} is {what}", machine.name);
        (BlockReason::Stabilizing, message)
    } else if !left.is_zero() {
        let left = time_left(left);
        (BlockReason::Stabilizing, format!("{surplus} too many; removing {surplus} in {left}"))
    } else {
        return true;
    };
    builder.push_blocked(Some(name), why, message);
    false
}

fn has_limited_lifetime(machine: &MachineState<'_>) -> bool {
    machine.record.is_some_and(|record| record.lifecycle.expires_at.is_some())
}

/// Marks up to `surplus` of the machines in `alive` for removal, and returns their indices.
/// `remaining` is the number that should remain.
///
/// Machines with a limited lifetime go first, because the cluster could otherwise be left with
/// machines that all expire. The newest machines go next.
fn mark_surplus(
    builder: &mut PlanBuilder<'_>,
    name: &str,
    mut alive: Vec<usize>,
    surplus: usize,
    remaining: usize,
) -> Vec<usize> {
    alive.sort_by_key(|index| {
        let machine = &builder.inventory[*index];
        Reverse((
            has_limited_lifetime(machine),
            machine.created_at,
            machine.request_id,
            machine.node,
        ))
    });

    let is_mixed = alive.windows(2).any(|pair| {
        has_limited_lifetime(&builder.inventory[pair[0]])
            != has_limited_lifetime(&builder.inventory[pair[1]])
    });
    let first = if alive.iter().all(|index| builder.inventory[*index].is_stand_in()) {
        "stand-ins"
    } else if is_mixed {
        "machines with a limited lifetime"
    } else {
        "the newest"
    };

    let mut retired = Vec::new();
    let mut actions = Vec::new();
    let mut conflicting_rule = None;
    let mut machine_with_data = None;
    for index in alive {
        if retired.len() == surplus {
            break;
        }
        let machine = builder.inventory[index].clone();
        let Some((request_id, _)) = machine.managed_record() else { continue };
        if let Some(other_rule) = needed_by(builder, name, index, &retired) {
            conflicting_rule = conflicting_rule.or(Some(other_rule));
            continue;
        }
        let data = machine.node.and_then(|node| builder.view.data.get(&node));
        if let Some(data) = data {
            machine_with_data = machine_with_data.or(Some((machine.name, data)));
            continue;
        }
        actions.push(FleetAction::MarkForRemoval {
            request_id,
            name: machine.name.clone(),
            failed: false,
        });
        retired.push(index);
    }

    let leaving = retired.iter().filter_map(|index| builder.inventory[*index].node).collect();
    if let Some(by) = builder.choose_staying_member(&format!("rule {name}"), &leaving) {
        for action in actions {
            let reason = format!("{surplus} too many, {first} are removed first");
            builder.push(by, action, Some(name), reason);
        }
    }

    let kept = surplus - retired.len();
    match (conflicting_rule, machine_with_data) {
        _ if kept == 0 => {}
        (_, Some((machine, data))) => {
            let message = format!(
                "{kept} too many, but {machine} has data ({data}): run `raptor destroy {machine}`, which \
                 moves the data first or explains how to save it"
            );
            builder.push_blocked(Some(name), BlockReason::HasData, message);
        }
        (Some((other, min)), None) => {
            let message = format!(
                "rules {name} and {other} contradict each other: {name} allows at most {remaining} \
                 machines, but {other} needs {min} of the same machines; run `raptor scale {min} --rule \
                 {name}` to allow that many"
            );
            builder.push_blocked(Some(name), BlockReason::NeededElsewhere, message);
        }
        (None, None) => {
            let message = format!(
                "{kept} too many, but rules do not remove machines that were added by hand; use `raptor destroy`"
            );
            builder.push_blocked(Some(name), BlockReason::Unmanaged, message);
        }
    }
    retired
}

/// Returns the name and minimum of another rule that would have too few members without the machine
/// at `index`.
fn needed_by<'v>(
    builder: &PlanBuilder<'v>,
    name: &str,
    index: usize,
    retired: &[usize],
) -> Option<(&'v str, u32)> {
    for (other, rule) in &builder.view.rules {
        if other == name {
            continue;
        }
        let mut left = builder.machines_counted_for(rule);
        if !left.contains(&index) {
            continue;
        }
        left.retain(|other_index| {
            *other_index != index
                && !retired.contains(other_index)
                && builder.inventory[*other_index].phase == MachinePhase::Alive
        });
        if left.len() < usize::try_from(rule.min).unwrap_or(usize::MAX) {
            return Some((other.as_str(), rule.min));
        }
    }
    None
}

/// Returns how many of the `wanted` machines the limits allow `rule` to request. If that is fewer,
/// records in the plan which limit applies.
pub(super) fn cap_to_limits(
    builder: &mut PlanBuilder<'_>,
    name: &str,
    rule: &ScalingRule,
    wanted: u32,
) -> u32 {
    let view = builder.view;
    let last = request_times(view, Some(name)).map(|time| view.since(time)).min();
    if let Some(left) = last.and_then(|last| rule.cooldown().checked_sub(last)) {
        let message = format!(
            "{wanted} more needed; the next request is in {} (cooldown_ms)",
            time_left(left)
        );
        builder.push_blocked(Some(name), BlockReason::Cooldown, message);
        return 0;
    }

    let in_last_hour =
        |rule_name| count(request_times(view, rule_name).filter(|time| view.since(*time) < HOUR));
    let planned = count(builder.plan().requests());
    let planned_for_rule = count(builder.plan().requests().filter(|request| request.rule == name));
    let by_rule =
        rule.max_creates_per_hour.saturating_sub(in_last_hour(Some(name)) + planned_for_rule);
    let by_fleet = view.limits.max_creates_per_hour.saturating_sub(in_last_hour(None) + planned);
    let by_maximum = view.limits.max.saturating_sub(count(builder.inventory.iter()) + planned);
    let allowed = wanted.min(by_rule).min(by_fleet).min(by_maximum);
    if allowed == wanted {
        return allowed;
    }

    let (why, cap) = if allowed == by_maximum {
        (BlockReason::FleetMaximum, format!("at most {} machines (fleet.max)", view.limits.max))
    } else if allowed == by_rule {
        let cap = rule.max_creates_per_hour;
        (BlockReason::RateLimited, format!("at most {cap} requests an hour (max_creates_per_hour)"))
    } else {
        let cap = view.limits.max_creates_per_hour;
        (
            BlockReason::RateLimited,
            format!("at most {cap} requests an hour (fleet.max_creates_per_hour)"),
        )
    };
    builder.push_blocked(
        Some(name),
        why,
        format!("{wanted} more needed, {allowed} allowed: {cap}"),
    );
    allowed
}

/// Returns when `rule` requested each of its machines, including destroyed ones. `None` selects all
/// rules.
fn request_times<'v>(
    view: &'v FleetView,
    rule: Option<&'v str>,
) -> impl Iterator<Item = Timestamp> + 'v {
    let serves = move |requesting_rule: &Option<String>| match rule {
        Some(rule) => requesting_rule.as_deref() == Some(rule),
        None => requesting_rule.is_some(),
    };
    let existing = view.machines.values().map(|record| (&record.lifecycle.rule, record.created_at));
    let destroyed =
        view.tombstones.values().map(|tombstone| (&tombstone.rule, tombstone.created_at));
    existing
        .chain(destroyed)
        .filter(move |(requesting_rule, _)| serves(requesting_rule))
        .map(|(_, time)| time)
}

fn count(items: impl Iterator) -> u32 {
    u32::try_from(items.count()).unwrap_or(u32::MAX)
}

/// Formats the rest of a wait. A long wait is rounded up to minutes, so that the plan does not change
/// every second.
fn time_left(left: Duration) -> String {
    format_duration(match left.as_secs() {
        seconds @ 0..=180 => Duration::from_secs(seconds.max(1)),
        seconds => Duration::from_secs(seconds.next_multiple_of(60)),
    })
}
