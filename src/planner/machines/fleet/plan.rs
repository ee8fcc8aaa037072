//! Defines the [`FleetPlan`], which lists what the members will do about the fleet and what is
//! blocked, and the builder that assembles it.

use std::collections::BTreeSet;
use std::fmt;

use raptor_model::display::abridged_list;
use raptor_model::removal_order::OrderId;
use raptor_model::{
    Labels, MachineRecord, Name, NodeId, PlanAction, RequestId, Role, ScalingRule, Timestamp,
};
use serde::{Deserialize, Serialize};

use crate::machines::fleet::assign::{EligibleMembers, choose_responsible_member, choose_staying};
use crate::machines::fleet::forecast::{NAMES_SHOWN, ReplacementForecast};
use crate::machines::fleet::orders::RemovalKey;
use crate::machines::fleet::removal;
use crate::machines::fleet::view::{FleetView, MachinePhase, MachineState, inventory};

/// An action that one member takes to satisfy the scaling rules.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "snake_case")]
pub enum FleetAction {
    /// Record a request for a machine, including which member creates it.
    RequestMachine(Box<MachineRequest>),
    /// Create the machine of a request that this member has claimed.
    CreateMachine {
        /// The id of the machine to create.
        request_id: RequestId,
        /// The machine's name, for messages.
        name: Name,
    },
    /// Renew this member's claim on a machine that it is still creating.
    RenewLease {
        /// The id of the claimed machine.
        request_id: RequestId,
        /// The machine's name, for messages.
        name: Name,
    },
    /// Claim a request whose previous creator is gone or makes no progress.
    AcquireLease {
        /// The id of the machine to claim.
        request_id: RequestId,
        /// The machine's name, for messages.
        name: Name,
        /// The number of members that have tried to create the machine before.
        attempt: u32,
    },
    /// Release the claim on a machine that has become a running member.
    ReleaseLease {
        /// The id of the claimed machine.
        request_id: RequestId,
        /// The machine's name, for messages.
        name: Name,
    },
    /// Ask a driver which machines of this cluster it has, and whether they are running.
    ListInstances {
        /// The compute type whose driver is queried.
        compute_type: String,
    },
    /// Probe a machine directly. Its agent may respond although the mesh does not reach it.
    Probe {
        /// The id of the machine to probe.
        request_id: RequestId,
        /// The machine's name, for messages.
        name: Name,
    },
    /// Record whether the compute type lists a machine as stopped.
    RecordPowerState {
        /// The id of the listed machine.
        request_id: RequestId,
        /// The machine's name, for messages.
        name: Name,
        /// Whether the machine is stopped. `false` deletes an earlier "stopped" entry.
        stopped: bool,
    },
    /// Record the warning that a machine's lifetime is about to expire.
    AnnounceExpiry {
        /// The id of the expiring machine.
        request_id: RequestId,
        /// The machine's name, for messages.
        name: Name,
        /// When the machine will be destroyed.
        expires_at: Timestamp,
    },
    /// Mark a machine for removal. A later plan evicts its member and destroys it.
    MarkForRemoval {
        /// The id of the machine to mark.
        request_id: RequestId,
        /// The machine's name, for messages.
        name: Name,
        /// Whether the machine is removed because its creation has failed.
        failed: bool,
    },
    /// Delete a machine's removal mark, because the machine is needed or has data.
    CancelRemoval {
        /// The id of the machine to keep.
        request_id: RequestId,
        /// The machine's name, for messages.
        name: Name,
    },
    /// Destroy this member's own machine, because it has expired and no other member is left.
    DestroySelf {
        /// The id of this member's machine.
        request_id: RequestId,
        /// The machine's name, for messages.
        name: Name,
    },
    /// Evict a member that a command removes.
    EvictForOrder {
        /// The removal that names the member.
        removal_key: RemovalKey,
        /// The member's name, for messages.
        name: String,
    },
    /// Mark the machine of a member that a command has had evicted, or delete its record if a user
    /// added it.
    RecordEviction {
        /// The removal that names the machine.
        removal_key: RemovalKey,
        /// The machine's name, for messages.
        name: String,
    },
    /// Delete an order that its command no longer renews.
    DeleteOrder {
        /// The id of the order.
        order: OrderId,
    },
    /// Add a record for a machine that a driver lists and the document lacks.
    Adopt {
        /// The request id in the machine's tags.
        request_id: RequestId,
        /// The name under which the driver lists the machine.
        name: Name,
        /// The compute type that lists the machine.
        compute_type: String,
    },
    /// Evict a member, destroy a machine with its member, or delete a machine's record, as an
    /// operator's command would.
    #[serde(untagged)]
    Machine(PlanAction),
}

/// A rule's request for one new machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineRequest {
    /// The id that identifies the machine from now on.
    pub request_id: RequestId,
    /// The generated name of the machine, such as `local-7fqk2`.
    pub name: Name,
    /// The compute type that provides the machine.
    pub compute_type: String,
    /// The server type that the machine is provisioned as.
    pub server_type: String,
    /// Whether the machine gets a Docker engine in addition to its server type.
    #[serde(default)]
    pub needs_engine: bool,
    /// The lost member that the machine replaces. `None` if the rule grows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<NodeId>,
    /// The labels that make the machine match the rule's selector.
    pub labels: Labels,
    /// Whether the machine joins as a full member or as a worker.
    #[serde(default)]
    pub role: Role,
    /// The name of the rule that needs the machine. It is serialised as `for_rule`, because the
    /// JSON output flattens this struct into [`PlannedAction`], which also has a `rule`.
    #[serde(rename = "for_rule")]
    pub rule: String,
    /// The member that claims the request and creates the machine.
    pub claimant: NodeId,
    /// The driver scope, such as a cloud account or a Docker engine, in which the machine is
    /// created.
    pub scope: String,
    /// When the machine is destroyed. `None` if its lifetime is unlimited.
    pub expires_at: Option<Timestamp>,
    /// Whether the machine is a stand-in: a temporary machine inside another member's machine.
    #[serde(default)]
    pub stand_in: bool,
    /// The name of the pool host to use. `None` if a new machine is created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spare_host: Option<String>,
}

impl fmt::Display for FleetAction {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RequestMachine(request) => {
                // Each run of the planner generates a different name, so the final name is not
                // known yet.
                let MachineRequest { compute_type, server_type, .. } = request.as_ref();
                let engine = if request.needs_engine { " with Docker" } else { "" };
                if let Some(host) = &request.spare_host {
                    return write!(
                        formatter,
                        "take over the spare host {host} as {server_type}{engine}"
                    );
                }
                let kind = if request.stand_in { "stand-in" } else { "machine" };
                write!(formatter, "create a {kind} on {compute_type} as {server_type}{engine}")
            }
            Self::CreateMachine { name, .. } => write!(formatter, "create {name}"),
            Self::RenewLease { name, .. } => write!(formatter, "continue creating {name}"),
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
            Self::CancelRemoval { name, .. } => write!(formatter, "cancel the removal of {name}"),
            Self::DestroySelf { name, .. } => write!(formatter, "destroy {name}, the last member"),
            Self::EvictForOrder { name, .. } => write!(formatter, "evict {name}"),
            Self::RecordEviction { name, .. } => write!(formatter, "note that {name} is evicted"),
            Self::DeleteOrder { .. } => write!(formatter, "withdraw an order to remove machines"),
            Self::Adopt { name, compute_type, .. } => {
                write!(formatter, "adopt {name} on {compute_type}")
            }
            Self::Machine(action) => write!(formatter, "{action}"),
        }
    }
}

/// A [`FleetAction`] together with the member that performs it and the reason for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedAction {
    /// The action to perform.
    #[serde(flatten)]
    pub action: FleetAction,
    /// The member that performs the action. All other members ignore it.
    pub by: NodeId,
    /// The name of the member `by`, for messages.
    pub by_name: String,
    /// The name of the rule that the action serves, if any.
    pub rule: Option<String>,
    /// A human-readable explanation of why the action is needed.
    pub reason: String,
}

/// The reason why the fleet planner is waiting instead of acting.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "code", rename_all = "snake_case")]
pub enum BlockReason {
    /// An operator has set `fleet.paused`.
    Paused,
    /// The planning member's view of the cluster is too incomplete to act on.
    NotSynced,
    /// No running member can use any of the compute types.
    NoDriver,
    /// The compute type failed and is tried again later.
    BackOff,
    /// The rule requested a machine too recently to request another.
    Cooldown,
    /// The rule or the fleet has reached its `max_creates_per_hour`.
    RateLimited,
    /// The cluster has as many machines as `fleet.max` allows.
    FleetMaximum,
    /// A suspected member may still respond.
    Suspect,
    /// A failed member may still come back.
    AwaitingRecovery,
    /// A member announced a restart and is expected back.
    Restarting,
    /// At least half of the members have failed, so the planning member may be the one that is cut
    /// off.
    TooManyUnhealthy,
    /// Another member has claimed the machine and is creating it.
    HeldByOther,
    /// An operator's command is creating the machine.
    HeldByPerson,
    /// A recent change must settle or reach the other members first.
    Stabilizing,
    /// A surplus machine was added by an operator, so no rule may remove it.
    Unmanaged,
    /// Another rule needs a machine that is surplus to this rule.
    NeededElsewhere,
    /// The machine has service data, which only an operator may delete.
    HasData,
    /// The machine's expiry has been announced, and the machine will be destroyed soon.
    Expiring,
    /// The machine has a limited lifetime, but its expiry is still far away.
    NotExpiring,
    /// The machine is marked for removal, but its member must first remove the other marked
    /// machines, or is the cluster's last member.
    WaitsForOthers,
}

/// Something that the fleet planner is waiting for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockedAction {
    /// The name of the affected rule. `None` if the wait concerns no particular rule.
    pub rule: Option<String>,
    /// The reason for waiting, in machine-readable form.
    #[serde(flatten)]
    pub why: BlockReason,
    /// A human-readable explanation.
    pub message: String,
}

/// How many members a scaling rule has, compared with how many it wants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleState {
    /// The name of the rule.
    pub rule: String,
    /// The number of running members that are not marked for removal, including suspected members.
    pub alive: u32,
    /// The number of machines that are being created.
    pub coming: u32,
    /// The number of running members that are marked for removal. A member stays marked while it
    /// has the last copy of some data.
    #[serde(default)]
    pub leaving: u32,
    /// The minimum number of members that the rule wants.
    pub min: u32,
    /// The maximum number of members. `None` if there is no limit.
    pub max: Option<u32>,
    /// The free-form note of the rule's author. May be empty.
    pub note: String,
    /// How many of the running members are stand-ins.
    #[serde(default)]
    pub stand_ins: u32,
    /// The unreachable members that would otherwise count towards the rule.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unreachable: BTreeSet<Name>,
    /// The forecast of how the rule's machines could be replaced. Only plans that are shown to an
    /// operator include it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replacements: Option<ReplacementForecast>,
}

impl RuleState {
    /// Returns a warning that names the machines that could not be replaced. Returns `None` if all
    /// could be, or if that is not known yet.
    pub fn replacement_warning(&self) -> Option<String> {
        let replacements = self.replacements.as_ref()?;
        if replacements.is_provisional || replacements.irreplaceable.is_empty() {
            return None;
        }
        let names = abridged_list(&replacements.irreplaceable, NAMES_SHOWN);
        Some(format!("no other member could create a replacement for {names}"))
    }

    /// Returns whether the number of members is between the rule's minimum and maximum.
    pub fn is_satisfied(&self) -> bool {
        self.alive >= self.min && self.surplus() == 0
    }

    fn surplus(&self) -> u32 {
        self.max.map_or(0, |max| self.alive.saturating_add(self.leaving).saturating_sub(max))
    }
}

/// The actions that the members will take to satisfy the scaling rules, as one member sees them.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FleetPlan {
    /// The state of each rule, sorted by name.
    pub rules: Vec<RuleState>,
    /// The actions that are due now, for all members.
    pub actions: Vec<PlannedAction>,
    /// The reasons why further actions are not due yet.
    pub waits: Vec<BlockedAction>,
    /// The machines that expired a while ago but still exist.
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
    /// Returns the new machines that the plan requests.
    pub fn requests(&self) -> impl Iterator<Item = &MachineRequest> {
        self.actions.iter().filter_map(|planned| match &planned.action {
            FleetAction::RequestMachine(request) => Some(request.as_ref()),
            _ => None,
        })
    }

    /// Returns whether the plan has nothing to do, now or soon.
    pub fn is_idle(&self) -> bool {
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

/// The key for rendezvous hashing that chooses the member to remove last, if all members are marked
/// for removal.
const LAST_MEMBER_KEY: &str = "the last to go";

/// A [`FleetPlan`] under construction, with the view that it is based on.
pub(super) struct PlanBuilder<'v> {
    pub(super) view: &'v FleetView,
    /// Every machine and member of the view. Other code refers to them by their index.
    pub(super) inventory: Vec<MachineState<'v>>,
    /// Whether half of the members or more have failed.
    pub(super) mass_failure: bool,
    /// The members whose machines are to be removed. They act only when no other member can.
    marked_for_removal: BTreeSet<NodeId>,
    /// The indices in `inventory` of the machines whose removal this plan cancels.
    kept: BTreeSet<usize>,
    eligible: EligibleMembers<'v>,
    plan: FleetPlan,
}

impl<'v> PlanBuilder<'v> {
    pub(super) fn new(view: &'v FleetView) -> Self {
        let mass_failure = view.is_mass_failure();
        let inventory = inventory(view, mass_failure);

        let mut plan = FleetPlan::default();
        for (name, rule) in &view.rules {
            plan.rules.push(rule_state(name, rule, &inventory));
        }
        plan.overdue = removal::overdue_machine_names(view, &inventory);

        let destroying =
            inventory.iter().filter(|machine| machine.phase == MachinePhase::Destroying);
        let ordered = view.orders.values().flat_map(|seen| seen.order.removals.values());
        let marked_for_removal = destroying
            .filter_map(|machine| machine.node)
            .chain(ordered.filter_map(|removal| removal.evict))
            .collect();
        let kept = BTreeSet::new();
        let eligible = EligibleMembers::new(view);
        Self { view, inventory, mass_failure, marked_for_removal, kept, eligible, plan }
    }

    pub(super) fn finish(self) -> FleetPlan {
        self.plan
    }

    pub(super) fn plan(&self) -> &FleetPlan {
        &self.plan
    }

    /// Adds an action that the member `by` must perform.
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

    /// Adds an explanation of why an action cannot be taken yet.
    pub(super) fn push_blocked(&mut self, rule: Option<&str>, why: BlockReason, message: String) {
        self.plan.waits.push(BlockedAction { rule: rule.map(str::to_owned), why, message });
    }

    /// Explains that no member can destroy the marked machine of `record`.
    pub(super) fn push_lacks_driver(&mut self, record: &MachineRecord) {
        let MachineRecord { name, compute_type, lifecycle, .. } = record;
        let message = format!(
            "{name} is to be destroyed, but no running member can use the compute type \
             {compute_type}; run `raptor destroy {name}` on a host that can use it"
        );
        self.push_blocked(lifecycle.rule.as_deref(), BlockReason::NoDriver, message);
    }

    /// Returns whether the machine of `node` is not marked for removal.
    pub(super) fn stays(&self, node: &NodeId) -> bool {
        !self.marked_for_removal.contains(node)
    }

    /// Chooses the member that handles `subject`, other than `except`.
    pub(super) fn choose_member(&self, subject: &str, except: Option<NodeId>) -> Option<NodeId> {
        choose_staying(subject, self.eligible.actors(), except, |node| {
            !self.marked_for_removal.contains(node)
        })
    }

    /// Chooses the member that handles `subject` among those that can use `compute_type`. `except`
    /// is the member on the affected machine, which is never chosen.
    pub(super) fn choose_member_with_driver(
        &mut self,
        subject: &str,
        compute_type: &str,
        scope: Option<&str>,
        except: Option<NodeId>,
    ) -> Option<NodeId> {
        let marked_for_removal = &self.marked_for_removal;
        let stays = |node: &NodeId| !marked_for_removal.contains(node);
        self.eligible.choose_member_with_driver(subject, compute_type, scope, except, stays)
    }

    /// Chooses the member that marks the machines of `leaving` for removal, preferably a member
    /// that stays.
    ///
    /// If no member stays, the same member is chosen for all machines. Two members that marked each
    /// other would both be removed.
    pub(super) fn choose_staying_member(
        &self,
        subject: &str,
        leaving: &BTreeSet<NodeId>,
    ) -> Option<NodeId> {
        let candidates = self.eligible.actors();
        let stays =
            |node: &NodeId| !leaving.contains(node) && !self.marked_for_removal.contains(node);
        let staying = candidates.iter().copied().filter(stays);
        choose_responsible_member(subject, staying)
            .or_else(|| choose_responsible_member(LAST_MEMBER_KEY, candidates.iter().copied()))
    }

    /// Chooses the member that destroys a machine. `node` is the member on that machine.
    ///
    /// If every eligible member is marked for removal, one of them destroys the others, and nobody
    /// destroys that one. Two members that evicted each other would both stop half-way.
    pub(super) fn choose_destroyer(
        &mut self,
        subject: &str,
        compute_type: &str,
        scope: Option<&str>,
        node: Option<NodeId>,
    ) -> Option<NodeId> {
        let candidates = self.eligible.members_with_driver(compute_type, scope);
        let staying = candidates.iter().copied().filter(|by| !self.marked_for_removal.contains(by));
        let last = || {
            choose_responsible_member(LAST_MEMBER_KEY, candidates.iter().copied())
                .filter(|last| Some(*last) != node)
        };
        choose_responsible_member(subject, staying).or_else(last)
    }

    /// Records that this plan cancels the removal of the machine at `index`.
    pub(super) fn record_cancelled_removal(&mut self, index: usize) {
        self.kept.insert(index);
    }

    /// Returns the number of machines that count towards `rule`, and that this plan keeps by
    /// cancelling their removal.
    pub(super) fn cancelled_removal_count(&self, rule: &ScalingRule) -> usize {
        self.kept.iter().filter(|index| rule.counts(&self.inventory[**index])).count()
    }

    /// Returns whether any member that can act is able to use `compute_type` in `scope`.
    pub(super) fn has_driver(&mut self, compute_type: &str, scope: Option<&str>) -> bool {
        !self.eligible.members_with_driver(compute_type, scope).is_empty()
    }

    /// Returns the indices of the machines that count for `rule`: those that it selects, except
    /// unmanaged machines and those marked for removal.
    pub(super) fn machines_counted_for(&self, rule: &ScalingRule) -> Vec<usize> {
        let counts = |machine: &MachineState<'_>| {
            !matches!(machine.phase, MachinePhase::Destroying | MachinePhase::Unmanaged)
                && rule.counts(machine)
        };
        (0..self.inventory.len()).filter(|index| counts(&self.inventory[*index])).collect()
    }
}

fn rule_state(name: &str, rule: &ScalingRule, inventory: &[MachineState<'_>]) -> RuleState {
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
    for machine in inventory.iter().filter(|machine| rule.counts(*machine)) {
        match machine.phase {
            MachinePhase::Alive | MachinePhase::Suspect => {
                state.alive += 1;
                state.stand_ins += u32::from(machine.is_stand_in());
            }
            MachinePhase::Creating => state.coming += 1,
            MachinePhase::Destroying if machine.is_running() => state.leaving += 1,
            MachinePhase::Unreachable { .. }
            | MachinePhase::Restarting { .. }
            | MachinePhase::Dead => {
                state.unreachable.insert(machine.name.clone());
            }
            _ => {}
        }
    }
    state
}
