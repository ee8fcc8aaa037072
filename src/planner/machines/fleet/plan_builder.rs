//! Builds a plan.

use std::collections::BTreeSet;

use raptor_model::{NodeId, ScalingRule};

use crate::machines::fleet::assign::choose;
use crate::machines::fleet::eligibility::{EligibleMembers, choose_staying};
use crate::machines::fleet::inventory::{MachinePhase, MachineState, inventory};
use crate::machines::fleet::plan::{
    BlockReason, BlockedAction, FleetAction, FleetPlan, PlannedAction, RuleState,
};
use crate::machines::fleet::view::FleetView;

/// Subject under which members that are all to be removed choose who goes last.
const LAST: &str = "the last to go";

/// The plan so far, and the view that it is based on.
pub(super) struct PlanBuilder<'v> {
    pub(super) view: &'v FleetView,
    pub(super) units: Vec<MachineState<'v>>,
    /// Whether half of the members or more have failed.
    pub(super) mass_failure: bool,
    /// Members whose machines are to be removed. They act only when nobody else can.
    going: BTreeSet<NodeId>,
    /// Indices of units that were to be removed and are kept after all.
    kept: BTreeSet<usize>,
    eligible: EligibleMembers<'v>,
    plan: FleetPlan,
}

impl<'v> PlanBuilder<'v> {
    pub(super) fn new(view: &'v FleetView) -> Self {
        let mass_failure = view.is_mass_failure();
        let units = inventory(view, mass_failure);
        let mut plan = FleetPlan::default();
        for (name, rule) in &view.rules {
            plan.rules.push(state(name, rule, &units));
        }
        let going = units.iter().filter(|unit| unit.state == MachinePhase::Destroying);
        let going = going.filter_map(|unit| unit.node).collect();
        let (kept, eligible) = (BTreeSet::new(), EligibleMembers::new(view));
        Self { view, units, mass_failure, going, kept, eligible, plan }
    }

    pub(super) fn finish(self) -> FleetPlan {
        self.plan
    }

    /// The plan so far.
    pub(super) fn plan(&self) -> &FleetPlan {
        &self.plan
    }

    /// Adds an action.
    pub(super) fn push(
        &mut self,
        by: NodeId,
        act: FleetAction,
        rule: Option<&str>,
        reason: impl Into<String>,
    ) {
        let planned = PlannedAction {
            action: act,
            by,
            by_name: self.view.name_of(by),
            rule: rule.map(str::to_owned),
            reason: reason.into(),
        };
        self.plan.actions.push(planned);
    }

    /// Records why something is not done.
    pub(super) fn wait(&mut self, rule: Option<&str>, why: BlockReason, message: String) {
        self.plan.waits.push(BlockedAction { rule: rule.map(str::to_owned), why, message });
    }

    /// The member that handles `subject`, not `except`.
    pub(super) fn chosen(&self, subject: &str, except: Option<NodeId>) -> Option<NodeId> {
        choose_staying(subject, self.eligible.actors(), except, |node| !self.going.contains(node))
    }

    /// The member that handles `subject` and can use its compute type; not `except`, the member on the
    /// machine.
    pub(super) fn chosen_driver(
        &mut self,
        subject: &str,
        compute_type: &str,
        scope: Option<&str>,
        except: Option<NodeId>,
    ) -> Option<NodeId> {
        let going = &self.going;
        let stays = |node: &NodeId| !going.contains(node);
        self.eligible.chosen_driver(subject, (compute_type, scope), except, stays)
    }

    /// The member that marks the machines of `leaving` for removal: one that stays, if there is any. All
    /// machines get the same one: two members that marked each other would both be removed.
    pub(super) fn chosen_of_staying(
        &self,
        subject: &str,
        leaving: &BTreeSet<NodeId>,
    ) -> Option<NodeId> {
        let able = self.eligible.actors();
        let stays = |node: &NodeId| !leaving.contains(node) && !self.going.contains(node);
        let staying = able.iter().copied().filter(stays);
        choose(subject, staying).or_else(|| choose(LAST, able.iter().copied()))
    }

    /// The member that destroys the machine of a request; `node` is the member on it. When every able member
    /// is to be removed, one of them destroys the others, and nobody destroys that one: two that evicted each
    /// other would both stop half-way.
    pub(super) fn chosen_destroyer(
        &mut self,
        subject: &str,
        compute_type: &str,
        scope: Option<&str>,
        node: Option<NodeId>,
    ) -> Option<NodeId> {
        let able = self.eligible.drivers(compute_type, scope);
        let staying = able.iter().copied().filter(|by| !self.going.contains(by));
        let last = || choose(LAST, able.iter().copied()).filter(|last| Some(*last) != node);
        choose(subject, staying).or_else(last)
    }

    /// Keeps a unit that was to be removed.
    pub(super) fn keep(&mut self, place: usize) {
        self.kept.insert(place);
    }

    /// How many of the units kept after all count for `rule`.
    pub(super) fn kept(&self, rule: &ScalingRule) -> usize {
        self.kept.iter().filter(|place| rule.select.matches(&self.units[**place])).count()
    }

    /// Whether a member that can act can use the compute type.
    pub(super) fn is_driven(&mut self, compute_type: &str, scope: Option<&str>) -> bool {
        !self.eligible.drivers(compute_type, scope).is_empty()
    }

    /// Indices of the units that count for `rule`: those it selects, without those to be removed.
    pub(super) fn counted(&self, rule: &ScalingRule) -> Vec<usize> {
        let counts = |unit: &MachineState<'_>| {
            !matches!(unit.state, MachinePhase::Destroying | MachinePhase::Unmanaged)
                && rule.select.matches(unit)
        };
        (0..self.units.len()).filter(|place| counts(&self.units[*place])).collect()
    }
}

fn state(name: &str, rule: &ScalingRule, units: &[MachineState<'_>]) -> RuleState {
    let (mut alive, mut coming) = (0, 0);
    for unit in units.iter().filter(|unit| rule.select.matches(*unit)) {
        match unit.state {
            MachinePhase::Alive | MachinePhase::Suspect => alive += 1,
            MachinePhase::Creating => coming += 1,
            _ => {}
        }
    }
    let (rule, min, max, note) = (name.to_owned(), rule.min, rule.max, rule.note.clone());
    RuleState { rule, alive, coming, min, max, note }
}
