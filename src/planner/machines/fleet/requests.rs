//! Machine requests before their machines are created. Several members may request a machine for the same
//! shortage. So each request waits until all members know all requests, and surplus requests are withdrawn.
//! Never more machines are created than the document asks for.

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_model::{RequestId, Role, ScalingRule, Status};

use crate::machines::fleet::inventory::{MachinePhase, MachineState};
use crate::machines::fleet::plan_builder::PlanBuilder;
use crate::machines::fleet::view::FleetView;

/// How long a request is known before its machine is created. Changes reach all members in well under half of
/// that.
const REQUESTS_MEET: Duration = Duration::from_secs(1);

/// How long members may take to report which compute types they can use. Until then each member knows only
/// its own, and each would think that it has to act.
const DRIVERS_TELL: Duration = Duration::from_secs(5);

/// Whether other members had time to see a request and write theirs. A single member does not wait.
pub(super) fn has_met(view: &FleetView, known_for: Duration) -> bool {
    let may_request = |status| matches!(status, Status::Alive | Status::Suspect);
    let mut others = view.members.iter().filter(|(node, _)| **node != view.me);
    known_for >= REQUESTS_MEET
        || !others.any(|(_, seen)| seen.role == Role::Full && may_request(seen.status))
}

/// A running member that has not yet reported which compute types it can use, while it still may.
pub(super) fn unreported(view: &FleetView) -> Option<String> {
    if view.tended_for >= DRIVERS_TELL {
        return None;
    }
    let lacks_report = |role, status, has_drivers: bool| {
        role == Role::Full && status == Status::Alive && !has_drivers
    };
    let mut members = view.members.values();
    let silent = members.find(|seen| lacks_report(seen.role, seen.status, seen.drives.is_some()));
    silent.map(|seen| seen.name.to_string())
}

/// Requests that no rule needs. Of requests written at the same time, the oldest stay. Members that may still
/// come back are not replaced either.
pub(super) fn surplus(builder: &PlanBuilder<'_>) -> BTreeSet<RequestId> {
    let is_request = |unit: &MachineState<'_>| {
        let lifecycle = unit.record.map(|record| &record.lifecycle);
        unit.state == MachinePhase::Creating
            && lifecycle
                .is_some_and(|lifecycle| lifecycle.rule.is_some() && lifecycle.lease.is_some())
    };
    let requests = builder.units.iter().filter(|unit| is_request(unit));
    let mut surplus: BTreeSet<RequestId> = requests.filter_map(|unit| unit.request_id).collect();
    if surplus.is_empty() {
        return surplus;
    }
    for rule in builder.view.rules.values() {
        for request_id in needed(builder, rule) {
            surplus.remove(&request_id);
        }
    }
    surplus
}

/// The machines in creation that `rule` needs to fill its shortage. Those that a person creates come first:
/// they are not withdrawn.
fn needed(builder: &PlanBuilder<'_>, rule: &ScalingRule) -> Vec<RequestId> {
    let (mut there, mut coming) = (0, Vec::new());
    for place in builder.counted(rule) {
        let unit = &builder.units[place];
        match unit.state {
            MachinePhase::Creating => {
                let is_asked_for =
                    unit.record.is_some_and(|record| record.lifecycle.rule.is_some());
                coming.push((is_asked_for, unit.born_at, unit.request_id));
            }
            MachinePhase::Dead | MachinePhase::Unclaimed => {}
            _ => there += 1,
        }
    }
    let there = there + builder.kept(rule);
    let lacking = usize::try_from(rule.min).unwrap_or(usize::MAX).saturating_sub(there);
    coming.sort_unstable();
    coming.into_iter().take(lacking).filter_map(|(_, _, request_id)| request_id).collect()
}
