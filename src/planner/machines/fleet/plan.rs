//! What the members will do about the fleet, and what is waiting and why: plain data, printed as it is, and
//! its builder.

use std::collections::BTreeSet;
use std::fmt;

use raptor_model::display::abridged_list;
use raptor_model::{Labels, Name, NodeId, PlanAction, RequestId, Role, ScalingRule, Timestamp};
use serde::{Deserialize, Serialize};

use crate::machines::fleet::assign::{EligibleMembers, choose, choose_staying};
use crate::machines::fleet::forecast::{NAMES_SHOWN, Replacements};
use crate::machines::fleet::removal;
use crate::machines::fleet::view::{FleetView, MachinePhase, MachineState, inventory};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "snake_case")]
pub enum FleetAction {
    /// Request a machine, and say which member creates it.
    RequestMachine(Box<MachineRequest>),
    /// Create the machine of a request that this member holds.
    CreateMachine {
        request_id: RequestId,
        name: Name,
    },
    RenewLease {
        request_id: RequestId,
        name: Name,
    },
    /// Take over a request whose member is gone or silent.
    AcquireLease {
        request_id: RequestId,
        name: Name,
        /// How many members tried before.
        attempt: u32,
    },
    ReleaseLease {
        request_id: RequestId,
        name: Name,
    },
    ListInstances {
        compute_type: String,
    },
    /// Check a machine directly: its agent may answer although the mesh does not reach it.
    Probe {
        request_id: RequestId,
        name: Name,
    },
    /// Record whether the compute type lists a machine as stopped.
    RecordPowerState {
        request_id: RequestId,
        name: Name,
        /// Whether it is stopped; `false` removes the record.
        stopped: bool,
    },
    AnnounceExpiry {
        request_id: RequestId,
        name: Name,
        expires_at: Timestamp,
    },
    MarkForRemoval {
        request_id: RequestId,
        name: Name,
        failed: bool,
    },
    CancelRemoval {
        request_id: RequestId,
        name: Name,
    },
    /// Destroy this member's own machine: it has expired, and no other member is left.
    DestroySelf {
        request_id: RequestId,
        name: Name,
    },
    /// Add a machine to the document that a compute type lists and the document does not know.
    Adopt {
        /// Id of the request that its tags name.
        request_id: RequestId,
        name: Name,
        compute_type: String,
    },
    /// Evict a member, destroy a machine with its member, or forget its record, as a person does.
    #[serde(untagged)]
    Machine(PlanAction),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineRequest {
    pub request_id: RequestId,
    pub name: Name,
    pub compute_type: String,
    pub server_type: String,
    pub labels: Labels,
    #[serde(default)]
    pub role: Role,
    /// The rule that needs it. JSON output puts these fields beside those of [`PlannedAction`], which has a
    /// rule, too.
    #[serde(rename = "for_rule")]
    pub rule: String,
    /// The member that creates it.
    pub holder: NodeId,
    /// The scope in which that member uses the compute type.
    pub scope: String,
    pub expires_at: Option<Timestamp>,
    /// See [`raptor_model::Lifecycle::stand_in`].
    #[serde(default)]
    pub stand_in: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spare_host: Option<String>,
}

impl fmt::Display for FleetAction {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RequestMachine(request) => {
                // Each run of the planner draws another name, so the one that comes is not known yet.
                let MachineRequest { compute_type, server_type, .. } = request.as_ref();
                if let Some(host) = &request.spare_host {
                    return write!(formatter, "take over the spare host {host} as {server_type}");
                }
                let kind = if request.stand_in { "stand-in" } else { "machine" };
                write!(formatter, "create a {kind} on {compute_type} as {server_type}")
            }
            Self::CreateMachine { name, .. } => write!(formatter, "create {name}"),
            Self::RenewLease { name, .. } => write!(formatter, "continue to create {name}"),
            Self::AcquireLease { name, .. } => {
                write!(formatter, "take over the creation of {name}")
            }
            Self::ReleaseLease { name, .. } => write!(formatter, "note that {name} is created"),
            Self::ListInstances { compute_type } => {
                write!(formatter, "list the machines of {compute_type}")
            }
            Self::Probe { name, .. } => write!(formatter, "check {name} directly"),
            Self::RecordPowerState { name, stopped: true, .. } => {
                write!(formatter, "note that {name} is stopped")
            }
            Self::RecordPowerState { name, .. } => write!(formatter, "note that {name} is running"),
            Self::AnnounceExpiry { name, expires_at, .. } => {
                write!(formatter, "announce that {name} expires at {expires_at}")
            }
            Self::MarkForRemoval { name, .. } => write!(formatter, "remove {name}"),
            Self::CancelRemoval { name, .. } => write!(formatter, "keep {name} after all"),
            Self::DestroySelf { name, .. } => write!(formatter, "destroy {name}, the last member"),
            Self::Adopt { name, compute_type, .. } => {
                write!(formatter, "adopt {name} on {compute_type}")
            }
            Self::Machine(action) => write!(formatter, "{action}"),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedAction {
    #[serde(flatten)]
    pub action: FleetAction,
    pub by: NodeId,
    pub by_name: String,
    pub rule: Option<String>,
    pub reason: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "code", rename_all = "snake_case")]
pub enum BlockReason {
    Paused,
    /// The planning member does not know enough.
    NotSynced,
    /// No running member can use any of the compute types.
    NoDriver,
    /// The compute type failed and is tried again later.
    BackOff,
    /// A machine was requested a moment ago.
    Cooldown,
    RateLimited,
    FleetMaximum,
    /// A suspected member may still answer.
    Suspect,
    /// A failed member may still come back.
    AwaitingRecovery,
    /// A member announced a restart and is expected back.
    Restarting,
    /// Half of the members or more have failed: this one may be cut off.
    TooManyUnhealthy,
    HeldByOther,
    /// A command is creating it.
    HeldByPerson,
    /// The members changed a moment ago.
    Stabilizing,
    /// No compute type of ours created it.
    Unmanaged,
    /// Another rule needs it.
    NeededElsewhere,
    /// It has data of a service. Only a person decides to delete that.
    HasData,
    Expiring,
    /// It expires later; nothing to do for a long time.
    NotExpiring,
    /// It removes the others first.
    WaitsForOthers,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockedAction {
    pub rule: Option<String>,
    #[serde(flatten)]
    pub why: BlockReason,
    pub message: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleState {
    pub rule: String,
    /// Running members that stay, including suspected ones.
    pub alive: u32,
    /// Machines that are being created.
    pub coming: u32,
    /// Running members that are marked for removal. A member stays marked while it has the last copy of some data.
    #[serde(default)]
    pub leaving: u32,
    pub min: u32,
    pub max: Option<u32>,
    pub note: String,
    /// How many of the running members are stand-ins.
    #[serde(default)]
    pub stand_ins: u32,
    /// The members that would count if they were reachable.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unreachable: BTreeSet<Name>,
    /// Only a plan for an operator has this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replacements: Option<Replacements>,
}

impl RuleState {
    /// Says which machines could not be replaced. Returns `None` if all could be, or if that is not known yet.
    pub fn replacement_warning(&self) -> Option<String> {
        let replacements = self.replacements.as_ref()?;
        if replacements.is_provisional || replacements.irreplaceable.is_empty() {
            return None;
        }
        let names = abridged_list(&replacements.irreplaceable, NAMES_SHOWN);
        Some(format!("no other member could create a replacement for {names}"))
    }

    /// Whether the number of members is right.
    pub fn holds(&self) -> bool {
        self.alive >= self.min && self.surplus() == 0
    }

    fn surplus(&self) -> u32 {
        self.max.map_or(0, |max| self.alive.saturating_add(self.leaving).saturating_sub(max))
    }
}

/// What the members will do about the fleet, as one of them sees it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FleetPlan {
    pub rules: Vec<RuleState>,
    pub actions: Vec<PlannedAction>,
    pub waits: Vec<BlockedAction>,
    /// Machines that expired a while ago and are still there.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overdue: Vec<Name>,
}

impl fmt::Display for RuleState {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { rule, alive, coming, leaving, min, max, note, stand_ins, .. } = self;
        write!(formatter, "rule {rule}: {alive} running, ")?;
        if *stand_ins > 0 {
            write!(formatter, "{stand_ins} of them standing in, ")?;
        }
        match max {
            Some(max) if max == min => write!(formatter, "{min} wanted")?,
            Some(max) => write!(formatter, "{min} to {max} wanted")?,
            None => write!(formatter, "at least {min} wanted")?,
        }
        if *coming > 0 {
            write!(formatter, ", {coming} being created")?;
        }
        if *leaving > 0 {
            write!(formatter, ", {leaving} more marked for removal")?;
        }
        if alive < min {
            write!(formatter, ": {} missing", min - alive)?;
        } else if self.surplus() > 0 {
            write!(formatter, ": {} too many", self.surplus())?;
        } else if let Some(warning) = self.replacement_warning() {
            write!(formatter, ", but {warning}")?;
        } else if self.replacements.as_ref().is_some_and(|found| !found.irreplaceable.is_empty()) {
            write!(formatter, "; the members are still checking who could replace them")?;
        } else {
            write!(formatter, ": ok")?;
        }
        if note.is_empty() { Ok(()) } else { write!(formatter, " ({note})") }
    }
}

impl FleetPlan {
    /// The machines that the plan requests.
    pub fn requests(&self) -> impl Iterator<Item = &MachineRequest> {
        self.actions.iter().filter_map(|planned| match &planned.action {
            FleetAction::RequestMachine(request) => Some(request.as_ref()),
            _ => None,
        })
    }

    /// Whether there is nothing to do, now or soon.
    pub fn is_calm(&self) -> bool {
        self.actions.is_empty()
            && self.waits.iter().all(|wait| wait.why == BlockReason::NotExpiring)
    }
}

impl fmt::Display for FleetPlan {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for state in &self.rules {
            writeln!(formatter, "{state}")?;
            for source in state.replacements.iter().flat_map(|replacements| &replacements.sources) {
                writeln!(formatter, "rule {} can use {source}", state.rule)?;
            }
        }
        for PlannedAction { action, by_name, rule, reason, .. } in &self.actions {
            match rule {
                Some(rule) => writeln!(formatter, "{by_name}: {action} (rule {rule}: {reason})")?,
                None => writeln!(formatter, "{by_name}: {action} ({reason})")?,
            }
        }
        for BlockedAction { rule, message, .. } in &self.waits {
            match rule {
                Some(rule) => writeln!(formatter, "waiting: {message} (rule {rule})")?,
                None => writeln!(formatter, "waiting: {message}")?,
            }
        }
        Ok(())
    }
}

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
        plan.overdue = removal::overdue(view, &units);
        let going = units.iter().filter(|unit| unit.state == MachinePhase::Destroying);
        let going = going.filter_map(|unit| unit.node).collect();
        let (kept, eligible) = (BTreeSet::new(), EligibleMembers::new(view));
        Self { view, units, mass_failure, going, kept, eligible, plan }
    }

    pub(super) fn finish(self) -> FleetPlan {
        self.plan
    }

    pub(super) fn plan(&self) -> &FleetPlan {
        &self.plan
    }

    pub(super) fn push(
        &mut self,
        by: NodeId,
        action: FleetAction,
        rule: Option<&str>,
        reason: impl Into<String>,
    ) {
        let planned = PlannedAction {
            action,
            by,
            by_name: self.view.name_of(by),
            rule: rule.map(str::to_owned),
            reason: reason.into(),
        };
        self.plan.actions.push(planned);
    }

    pub(super) fn wait(&mut self, rule: Option<&str>, why: BlockReason, message: String) {
        self.plan.waits.push(BlockedAction { rule: rule.map(str::to_owned), why, message });
    }

    pub(super) fn stays(&self, node: &NodeId) -> bool {
        !self.going.contains(node)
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

    pub(super) fn keep(&mut self, index: usize) {
        self.kept.insert(index);
    }

    /// How many of the units kept after all count for `rule`.
    pub(super) fn kept(&self, rule: &ScalingRule) -> usize {
        self.kept.iter().filter(|index| rule.counts(&self.units[**index])).count()
    }

    /// Whether a member that can act can use the compute type.
    pub(super) fn is_driven(&mut self, compute_type: &str, scope: Option<&str>) -> bool {
        !self.eligible.drivers(compute_type, scope).is_empty()
    }

    /// Indices of the units that count for `rule`: those it selects, without those to be removed.
    pub(super) fn counted(&self, rule: &ScalingRule) -> Vec<usize> {
        let counts = |unit: &MachineState<'_>| {
            !matches!(unit.state, MachinePhase::Destroying | MachinePhase::Unmanaged)
                && rule.counts(unit)
        };
        (0..self.units.len()).filter(|index| counts(&self.units[*index])).collect()
    }
}

fn state(name: &str, rule: &ScalingRule, units: &[MachineState<'_>]) -> RuleState {
    let mut state = RuleState {
        rule: name.to_owned(),
        alive: 0,
        coming: 0,
        leaving: 0,
        min: rule.min,
        max: rule.max,
        note: rule.note.clone(),
        stand_ins: 0,
        unreachable: BTreeSet::new(),
        replacements: None,
    };
    for unit in units.iter().filter(|unit| rule.counts(*unit)) {
        match unit.state {
            MachinePhase::Alive | MachinePhase::Suspect => {
                state.alive += 1;
                state.stand_ins += u32::from(unit.is_stand_in());
            }
            MachinePhase::Creating => state.coming += 1,
            MachinePhase::Destroying if unit.is_running() => state.leaving += 1,
            MachinePhase::Unreachable { .. }
            | MachinePhase::Restarting { .. }
            | MachinePhase::Dead => {
                state.unreachable.insert(unit.name.clone());
            }
            _ => {}
        }
    }
    state
}
