//! Rules with too few members: requests more machines.

use std::time::Duration;

use raptor_model::{Name, RequestId, ScalingRule, Selectable, Timestamp};

use crate::machines::fleet::assign::new_request_id;
use crate::machines::fleet::inventory::MachinePhase;
use crate::machines::fleet::limits::{self, SkipReason, words};
use crate::machines::fleet::plan::{BlockReason, FleetAction, MachineRequest};
use crate::machines::fleet::plan_builder::PlanBuilder;
use crate::machines::fleet::requests;
use crate::machines::names::with_suffix;

/// Plans a request for each machine that a rule lacks, within the limits.
pub(super) fn plan(builder: &mut PlanBuilder<'_>) {
    for (name, rule) in &builder.view.rules {
        let lacking = lacking(builder, name, rule);
        if lacking > 0 {
            request_machines(builder, name, rule, lacking);
        }
    }
}

/// How many machines `rule` lacks. The plan lists the members that may still come back.
fn lacking(builder: &mut PlanBuilder<'_>, name: &str, rule: &ScalingRule) -> u32 {
    let (mut held, mut doubtful) = (0, Vec::new());
    for place in builder.counted(rule) {
        let unit = &builder.units[place];
        match unit.state {
            MachinePhase::Alive | MachinePhase::Creating => held += 1,
            MachinePhase::Suspect
            | MachinePhase::Unreachable { .. }
            | MachinePhase::Restarting { .. } => {
                doubtful.push(place);
            }
            MachinePhase::Dead
            | MachinePhase::Unclaimed
            | MachinePhase::Destroying
            | MachinePhase::Unmanaged => {}
        }
    }
    held += requested_for(builder, rule) + u32::try_from(builder.kept(rule)).unwrap_or(u32::MAX);
    let missing = rule.min.saturating_sub(held);
    let shown = doubtful.len().min(usize::try_from(missing).unwrap_or(usize::MAX));
    for place in &doubtful[..shown] {
        doubt(builder, name, *place);
    }
    missing.saturating_sub(u32::try_from(doubtful.len()).unwrap_or(u32::MAX))
}

/// Machines requested for earlier rules that also count for this one.
fn requested_for(builder: &PlanBuilder<'_>, rule: &ScalingRule) -> u32 {
    let counts = |act: &FleetAction| match act {
        FleetAction::RequestMachine(request) => rule.select.matches(request.as_ref()),
        _ => false,
    };
    let requested = builder.plan().actions.iter().filter(|planned| counts(&planned.action));
    u32::try_from(requested.count()).unwrap_or(u32::MAX)
}

fn doubt(builder: &mut PlanBuilder<'_>, name: &str, place: usize) {
    let unit = builder.units[place].clone();
    let name_of = unit.name;
    let (why, message) = match unit.state {
        MachinePhase::Restarting { left } => {
            let left = words(left);
            let message = format!(
                "{name_of} was shut down or is rebooting; replacing it in {left} unless it comes back"
            );
            (BlockReason::Restarting, message)
        }
        MachinePhase::Unreachable { left, answers: true } => {
            let left = words(left);
            let message = format!(
                "{name_of} answers a direct check, but not in the mesh; replacing it in {left} \
                 unless it answers again"
            );
            (BlockReason::AwaitingRecovery, message)
        }
        MachinePhase::Unreachable { left, .. } if builder.mass_failure => {
            let left = words(left);
            let message = format!(
                "{name_of} is not responding, nor are half of the members: this machine may be the \
                 one that is cut off; replacing it in {left}"
            );
            (BlockReason::TooManyUnhealthy, message)
        }
        MachinePhase::Unreachable { left, .. } => {
            let left = words(left);
            let message = format!("{name_of} is not responding; replacing it in {left}");
            (BlockReason::AwaitingRecovery, message)
        }
        _ => {
            let message = format!("{name_of} is not responding; checking whether it is down");
            (BlockReason::Suspect, message)
        }
    };
    builder.wait(Some(name), why, message);
}

fn request_machines(builder: &mut PlanBuilder<'_>, name: &str, rule: &ScalingRule, lacking: u32) {
    let view = builder.view;
    if let Some(silent) = requests::unreported(view) {
        let message = format!("{lacking} more needed; {silent} has yet to say what it can create");
        return builder.wait(Some(name), BlockReason::Stabilizing, message);
    }
    let sources = rule.sources(&view.default_compute_type);
    let source = match limits::source(view, name, &sources) {
        Ok(source) => source,
        Err(refusal) => return refuse(builder, name, &sources, lacking, &refusal),
    };
    let allowed = limits::allowed(builder, name, rule, lacking);
    let Some(by) = builder.chosen(&format!("rule {name}"), None) else { return };
    for place in 0..usize::try_from(allowed).unwrap_or_default() {
        let request_id = new_request_id(by, name, view.now, place);
        let holder = builder.chosen_driver(&request_id.to_string(), source, None, None);
        let scope = holder.and_then(|holder| view.members.get(&holder)?.scope(source));
        let (Some(holder), Some(scope)) = (holder, scope) else { return };
        let scope = scope.to_owned();
        let request = MachineRequest {
            request_id,
            name: machine_name(source, request_id),
            compute_type: source.to_owned(),
            server_type: rule.server_type().unwrap_or(&view.default_server_type).to_owned(),
            labels: rule.labels(),
            rule: name.to_owned(),
            holder,
            scope,
            expires_at: rule.ttl_ms.map(|ttl| end(view.now, ttl)),
        };
        let reason = format!("{lacking} missing, {} wanted", rule.min);
        builder.push(by, FleetAction::RequestMachine(Box::new(request)), Some(name), reason);
    }
}

fn refuse(
    builder: &mut PlanBuilder<'_>,
    name: &str,
    sources: &[&str],
    lacking: u32,
    refusal: &SkipReason,
) {
    let listed = sources.join(", ");
    let (why, message) = match refusal {
        SkipReason::Undriven => (
            BlockReason::NoDriver,
            format!("{lacking} more needed, and no running member can create {listed} machines"),
        ),
        SkipReason::BackOff(left) => (
            BlockReason::BackOff,
            format!("{lacking} more needed; {listed} failed, next try in {}", words(*left)),
        ),
    };
    builder.wait(Some(name), why, message);
}

fn end(now: Timestamp, ttl_ms: u64) -> Timestamp {
    now.after(Duration::from_millis(ttl_ms))
}

/// `local-7fqk2`: the suffix keeps names unique when two halves of a split network choose names at the same
/// time.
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
}
