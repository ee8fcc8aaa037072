//! Predicts what the rules could do if members died.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use raptor_model::display::abridged_list;
use raptor_model::{Name, NodeId, ScalingRule, Status};
use serde::{Deserialize, Serialize};

use crate::machines::fleet::plan::{BlockReason, FleetPlan, PlanBuilder};
use crate::machines::fleet::reconcile;
use crate::machines::fleet::sources::{RankedSources, Source};
use crate::machines::fleet::view::{FleetView, MachinePhase, MachineState};

/// A duration that exceeds every delay that the `fleet` settings allow.
const LONG_AGO: Duration = Duration::from_secs(30 * 86_400);

/// The maximum number of names in one message.
pub(super) const NAMES_SHOWN: usize = 5;

/// A forecast of how the machines of one rule could be replaced if they died.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplacementForecast {
    /// The sources that have free capacity, best first.
    pub sources: Vec<ReplacementSource>,
    /// The machines whose death would permanently leave the rule with too few members.
    pub irreplaceable: Vec<Name>,
    /// Whether a member is still checking its drivers, so that more sources may appear.
    pub is_provisional: bool,
}

/// A compute type from which a rule could get a replacement machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplacementSource {
    /// The name of the compute type.
    pub compute_type: String,
    /// Whether the replacement would be a stand-in: a temporary machine inside another member's
    /// machine.
    pub stand_in: bool,
    /// The names of the members that can create a machine of this compute type.
    pub creators: BTreeSet<String>,
}

impl fmt::Display for ReplacementSource {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let creators = abridged_list(&self.creators, NAMES_SHOWN);
        let kind = if self.stand_in { "stand-ins inside" } else { "machines, created by" };
        write!(formatter, "{} {kind} {creators}", self.compute_type)
    }
}

/// Plans like [`reconcile`], and also computes the [`ReplacementForecast`] of each rule, which the
/// control loop does not need.
pub fn plan_with_replacements(view: &FleetView) -> FleetPlan {
    let mut plan = reconcile(view);
    let builder = PlanBuilder::new(view);
    for (state, (name, rule)) in plan.rules.iter_mut().zip(&view.rules) {
        state.replacements = Some(replacements(&builder, name, rule));
    }
    plan
}

fn replacements<'v>(
    builder: &PlanBuilder<'v>,
    name: &str,
    rule: &'v ScalingRule,
) -> ReplacementForecast {
    let view = builder.view;
    let supply = RankedSources::of(builder, name, rule);

    let counted =
        builder.machines_counted_for(rule).into_iter().map(|index| &builder.inventory[index]);
    let coming = counted.clone().filter(|machine| machine.phase == MachinePhase::Creating).count();
    let running: Vec<&MachineState<'_>> = counted
        .filter(|machine| matches!(machine.phase, MachinePhase::Alive | MachinePhase::Suspect))
        .collect();
    let nodes: BTreeSet<NodeId> = running.iter().filter_map(|machine| machine.node).collect();
    let expected = running.len() + coming;
    let is_growing = running.len() < rule.min as usize;

    let mut irreplaceable = Vec::new();
    for machine in running {
        let dead = view.host_groups.with_guests(machine.node);
        let needed =
            (rule.min as usize).saturating_sub(expected - dead.intersection(&nodes).count());
        // The machines that are about to join can use the same accounts and pool hosts.
        let outlives_creators = |source: &Source<'_>| {
            is_growing && !view.sources.guest_kinds.contains_key(source.compute_type)
        };
        let slots = slots_without(&supply, machine, &dead, outlives_creators);
        // The same death may leave other rules short. Only the planner knows which rule gets a
        // scarce slot.
        let is_contested = needed > 0
            && !is_growing
            && view.rules.len() > 1
            && slots < dead.len() * view.rules.len();
        if slots < needed || (is_contested && runs_out_of_sources(view, name, &dead)) {
            irreplaceable.push(machine.name.clone());
        }
    }
    irreplaceable.sort();

    let usable = supply.sources.iter().filter(|source| source.free_slots() > 0);
    ReplacementForecast {
        sources: usable.map(|source| describe(view, source)).collect(),
        irreplaceable,
        is_provisional: view.member_checking_sources().is_some(),
    }
}

/// Returns whether the rule `name` would find no source for a machine after the members in `dead`
/// have died.
fn runs_out_of_sources(view: &FleetView, name: &str, dead: &BTreeSet<NodeId>) -> bool {
    let plan = reconcile(&after_deaths(view.clone(), dead));
    plan.waits
        .iter()
        .any(|wait| wait.rule.as_deref() == Some(name) && wait.why == BlockReason::NoDriver)
}

/// Returns how many machines the other members could create after `machine` has died, together with
/// the rest of `dead`.
fn slots_without(
    supply: &RankedSources<'_>,
    machine: &MachineState<'_>,
    dead: &BTreeSet<NodeId>,
    outlives_creators: impl Fn(&Source<'_>) -> bool,
) -> usize {
    let scope = machine.record.and_then(|record| record.lifecycle.driver_scope.as_deref());
    let mut slots = 0_usize;
    for source in &supply.sources {
        for backend in &source.backends {
            if outlives_creators(source)
                || backend.creators.iter().any(|creator| !dead.contains(creator))
            {
                let frees_slot = machine.is_stand_in() && scope == Some(backend.scope);
                slots = slots.saturating_add(backend.free_slots).saturating_add(frees_slot.into());
            }
        }
    }
    slots
}

fn describe(view: &FleetView, source: &Source<'_>) -> ReplacementSource {
    let backends = source.backends.iter().filter(|backend| backend.free_slots > 0);
    let creators = backends.flat_map(|backend| &backend.creators);
    ReplacementSource {
        compute_type: source.compute_type.to_owned(),
        stand_in: source.is_stand_in,
        creators: creators.map(|node| view.name_of(*node)).collect(),
    }
}

/// A forecast of what the rules would do after some members have died.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineForecast {
    /// The machines that the rules would request as replacements.
    pub created: Vec<CreatedMachine>,
    /// Sentences that say why other machines would not be replaced.
    pub blocked: Vec<String>,
}

/// A machine that a rule would create in a [`MachineForecast`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreatedMachine {
    /// The name of the rule that would request the machine.
    pub rule: String,
    /// The compute type that would provide the machine.
    pub compute_type: String,
    /// The server type that the machine would be provisioned as.
    pub server_type: String,
    /// Whether the machine would get a Docker engine in addition to its server type.
    #[serde(default)]
    pub needs_engine: bool,
    /// Whether the machine would be a stand-in: a temporary machine inside another member's
    /// machine.
    pub stand_in: bool,
    /// The name of the pool host that would be used. `None` for a newly created machine.
    pub spare_host: Option<String>,
    /// The name of the member that creates the machine.
    pub by: String,
}

/// Returns `view` as if the members in `dead` had failed long ago, and no rule had a cooldown.
fn after_deaths(mut view: FleetView, dead: &BTreeSet<NodeId>) -> FleetView {
    for (_, member) in view.members.iter_mut().filter(|(node, _)| dead.contains(node)) {
        member.status = Status::Failed;
        member.status_for = LONG_AGO;
    }
    for rule in view.rules.values_mut() {
        rule.cooldown_ms = 0;
    }
    view
}

/// Runs the fleet planner as if the members in `dead` had failed, and all delays had passed.
pub fn forecast_machines_without(view: FleetView, dead: &BTreeSet<NodeId>) -> MachineForecast {
    let view = after_deaths(view, dead);
    let plan = reconcile(&view);

    let mut forecast = MachineForecast::default();
    for request in plan.requests() {
        forecast.created.push(CreatedMachine {
            rule: request.rule.clone(),
            compute_type: request.compute_type.clone(),
            server_type: request.server_type.clone(),
            needs_engine: request.needs_engine,
            stand_in: request.stand_in,
            spare_host: request.spare_host.clone(),
            by: view.name_of(request.claimant),
        });
    }

    if view.rules.is_empty() {
        forecast.blocked.push("there is no rule; run `raptor scale N` to add one".to_owned());
    }
    let is_short =
        |rule: &str| plan.rules.iter().any(|state| state.rule == rule && state.alive < state.min);
    for wait in &plan.waits {
        if matches!(wait.why, BlockReason::Expiring | BlockReason::NotExpiring) {
            continue;
        }
        match (&wait.rule, &wait.why) {
            (Some(rule), _) if is_short(rule) => {
                forecast.blocked.push(format!("rule {rule}: {}", wait.message));
            }
            (None, BlockReason::Paused | BlockReason::NotSynced) => {
                forecast.blocked.push(wait.message.clone());
            }
            _ => {}
        }
    }
    forecast
}
