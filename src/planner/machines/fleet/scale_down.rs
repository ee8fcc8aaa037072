//! Rules with too many members: removes the newest, once the number of members is stable. Those with data of
//! services stay, because a rule must not delete it.

use std::cmp::Reverse;
use std::time::Duration;

use raptor_model::ScalingRule;

use crate::machines::fleet::inventory::MachinePhase;
use crate::machines::fleet::limits::words;
use crate::machines::fleet::plan::{BlockReason, FleetAction};
use crate::machines::fleet::plan_builder::PlanBuilder;

/// Plans the removal of every surplus.
pub(super) fn plan(builder: &mut PlanBuilder<'_>) {
    let mut retired = Vec::new();
    for (name, rule) in &builder.view.rules {
        let Some(max) = rule.max else { continue };
        let counted = builder.counted(rule);
        let living = |builder: &PlanBuilder<'_>, place: &usize| {
            builder.units[*place].state == MachinePhase::Alive && !retired.contains(place)
        };
        let alive: Vec<usize> =
            counted.iter().copied().filter(|place| living(builder, place)).collect();
        let most = usize::try_from(max).unwrap_or(usize::MAX);
        if alive.len() <= most || !is_at_rest(builder, name, &counted, alive.len() - most) {
            continue;
        }
        retired.extend(retire(builder, name, alive, most));
    }
}

/// Whether nothing is in progress that could change the surplus.
fn is_at_rest(
    builder: &mut PlanBuilder<'_>,
    name: &str,
    counted: &[usize],
    surplus: usize,
) -> bool {
    let rest = Duration::from_millis(builder.view.limits.stabilization_window_ms);
    let left = rest.saturating_sub(builder.view.settled_for);
    let is_moving = |place: &usize| {
        matches!(
            builder.units[*place].state,
            MachinePhase::Creating | MachinePhase::Suspect | MachinePhase::Unreachable { .. }
        )
    };
    let moving = counted.iter().copied().find(|place| is_moving(place));
    let (why, message) = if builder.mass_failure {
        let message = "half of the members are not responding, so nothing is removed".to_owned();
        (BlockReason::TooManyUnhealthy, message)
    } else if let Some(place) = moving {
        let unit = &builder.units[place];
        let what =
            if unit.state == MachinePhase::Creating { "being created" } else { "not responding" };
        let message =
            format!("{surplus} too many; removing them later, as {} is {what}", unit.name);
        (BlockReason::Stabilizing, message)
    } else if !left.is_zero() {
        let left = words(left);
        (BlockReason::Stabilizing, format!("{surplus} too many; removing {surplus} in {left}"))
    } else {
        return true;
    };
    builder.wait(Some(name), why, message);
    false
}

/// Marks the newest of `alive` beyond `most` for removal, and returns them.
fn retire(
    builder: &mut PlanBuilder<'_>,
    name: &str,
    mut alive: Vec<usize>,
    most: usize,
) -> Vec<usize> {
    let surplus = alive.len() - most;
    alive.sort_by_key(|place| {
        let unit = &builder.units[*place];
        Reverse((unit.born_at, unit.request_id, unit.node))
    });
    let (mut retired, mut acts, mut needed, mut holding) = (Vec::new(), Vec::new(), None, None);
    for place in alive {
        if retired.len() == surplus {
            break;
        }
        let unit = builder.units[place].clone();
        let Some((request_id, _)) = unit.ours() else { continue };
        if let Some(by) = needed_by(builder, name, place, &retired) {
            needed = needed.or(Some(by));
            continue;
        }
        let data = unit.node.and_then(|node| builder.view.data.get(&node));
        if let Some(data) = data {
            holding = holding.or(Some((unit.name, data)));
            continue;
        }
        acts.push(FleetAction::MarkForRemoval {
            request_id,
            name: unit.name.clone(),
            failed: false,
        });
        retired.push(place);
    }
    let leaving = retired.iter().filter_map(|place| builder.units[*place].node).collect();
    if let Some(by) = builder.chosen_of_staying(&format!("rule {name}"), &leaving) {
        for act in acts {
            let reason = format!("{surplus} too many, the newest go first");
            builder.push(by, act, Some(name), reason);
        }
    }
    let kept = surplus - retired.len();
    match (needed, holding) {
        _ if kept == 0 => {}
        (_, Some((machine, data))) => {
            let message = format!(
                "{kept} too many, but {machine} has data ({data}): `raptor destroy {machine}` deletes both"
            );
            builder.wait(Some(name), BlockReason::HasData, message);
        }
        (Some((other, min)), None) => {
            let message = format!(
                "rules {name} and {other} contradict each other: {name} allows at most {most} \
                 machines, {other} needs {min} of the same; `raptor scale {min} --rule {name}` \
                 allows as many"
            );
            builder.wait(Some(name), BlockReason::NeededElsewhere, message);
        }
        (None, None) => {
            let message = format!(
                "{kept} too many, added by hand: rules do not remove those, `raptor destroy` does"
            );
            builder.wait(Some(name), BlockReason::Unmanaged, message);
        }
    }
    retired
}

/// Another rule that would have too few members without this machine, and how many it needs.
fn needed_by<'v>(
    builder: &PlanBuilder<'v>,
    name: &str,
    place: usize,
    retired: &[usize],
) -> Option<(&'v str, u32)> {
    let lives = |other: &usize| {
        builder.units[*other].state == MachinePhase::Alive
            && !retired.contains(other)
            && *other != place
    };
    let short = |rule: &ScalingRule| {
        let counted = builder.counted(rule);
        let left = counted.iter().filter(|other| lives(other)).count();
        counted.contains(&place) && left < usize::try_from(rule.min).unwrap_or(usize::MAX)
    };
    let mut rules = builder.view.rules.iter();
    let found = rules.find(|(other, rule)| *other != name && short(rule));
    found.map(|(other, rule)| (other.as_str(), rule.min))
}
