//! Finds the members that a rule's new machines replace, so that each replacement can run what its
//! predecessor could run.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_model::{MachineRecords, NodeId, ScalingRule, ScalingRules, Status, Timestamp};
use serde::{Deserialize, Serialize};

use crate::machines::fleet::plan::PlanBuilder;
use crate::machines::fleet::sources::PLAIN_SERVER_TYPE;
use crate::machines::fleet::view::{MachinePhase, MachineState, SeenMember};

/// What a machine needs in order to run the services of the member that it replaces.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Equipment<'v> {
    /// The server type, or `None` if the rule's usual server type will do.
    pub(super) server_type: Option<&'v str>,
    pub(super) has_engine: bool,
}

impl<'v> Equipment<'v> {
    fn new(server_type: &'v str, has_engine: bool) -> Self {
        // The plain server type installs nothing that services need, so it does not override a
        // `default_server_type` that the operator has chosen since.
        let is_usual = server_type.is_empty() || server_type == PLAIN_SERVER_TYPE;
        Self { server_type: if is_usual { None } else { Some(server_type) }, has_engine }
    }

    /// Returns this equipment, followed by the parts of it that a limited machine may still get.
    /// The engine is given up last, because most services need nothing else.
    pub(super) fn with_fallbacks(self) -> [Self; 3] {
        [self, Self { server_type: None, ..self }, Self { has_engine: false, ..self }]
    }
}

/// A lost member for which no machine has been requested yet.
#[derive(Debug, Clone, Copy)]
pub(super) struct Predecessor<'v> {
    pub(super) node: NodeId,
    pub(super) equipment: Equipment<'v>,
    lost_for: Duration,
}

/// The place that an evicted member has left open. The eviction records it, because the member's
/// facts and the record of its machine may be gone before a replacement is available.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vacancy {
    /// The names of the rules that have too few members without the evicted member.
    pub rules: BTreeSet<String>,
    /// The server type of the evicted member. Empty if it is unknown.
    pub server_type: String,
    /// Whether the evicted member had a container engine.
    pub has_engine: bool,
    /// When the member was lost.
    pub since: Timestamp,
}

impl Vacancy {
    /// Returns the vacancy that the eviction of `node` would leave, or `None` if no rule needs a
    /// replacement for it.
    pub fn left_by(
        node: NodeId,
        members: &BTreeMap<NodeId, SeenMember>,
        machines: &MachineRecords,
        rules: &ScalingRules,
        now: Timestamp,
    ) -> Option<Self> {
        let records: BTreeMap<NodeId, _> =
            machines.values().filter_map(|record| Some((record.node?, record))).collect();
        let machine_of = |node: NodeId| {
            Some(MachineState::of_member(node, members.get(&node)?, records.get(&node).copied()))
        };
        let leaving = machine_of(node).filter(|machine| !machine.is_stand_in())?;

        let others = members.keys().filter(|other| **other != node);
        let mut staying: Vec<_> = others.filter_map(|other| machine_of(*other)).collect();
        staying.retain(|machine| machine.is_running() && !machine.is_stand_in());
        let is_short = |rule: &ScalingRule| {
            let count = staying.iter().filter(|machine| rule.counts(*machine)).count();
            rule.counts(&leaving) && count < rule.min as usize
        };
        let short = rules.iter().filter(|(_, rule)| is_short(rule));
        let rules: BTreeSet<String> = short.map(|(name, _)| name.clone()).collect();
        if rules.is_empty() {
            return None;
        }

        Some(Self {
            rules,
            server_type: leaving.server_type().to_owned(),
            has_engine: leaving.has_engine(),
            since: now.before(lost_for(leaving.member?)),
        })
    }
}

fn lost_for(member: &SeenMember) -> Duration {
    if member.status == Status::Alive { Duration::ZERO } else { member.status_for }
}

/// Returns the members that the next machines of the rule `name` replace, in order.
///
/// The most recent loss comes first, because an operator may have made up for older losses by hand.
/// The members for which only a stand-in runs come last.
pub(super) fn predecessors<'v>(
    builder: &PlanBuilder<'v>,
    name: &str,
    rule: &ScalingRule,
) -> Vec<Predecessor<'v>> {
    let view = builder.view;
    let mut lost = BTreeMap::new();
    for (&node, vacancy) in view.vacancies.iter().filter(|(_, open)| open.rules.contains(name)) {
        let equipment = Equipment::new(&vacancy.server_type, vacancy.has_engine);
        lost.insert(node, Predecessor { node, equipment, lost_for: view.since(vacancy.since) });
    }

    let is_gone = |machine: &MachineState<'_>| {
        matches!(
            machine.phase,
            MachinePhase::Dead | MachinePhase::Destroying | MachinePhase::Unmanaged
        )
    };
    for machine in builder.inventory.iter().filter(|machine| is_gone(machine)) {
        // A stand-in may lack some equipment, and a machine that never worked has replaced nobody.
        // Their own predecessors count again instead.
        let mark = machine.record.and_then(|record| record.lifecycle.pending_removal());
        if machine.is_stand_in() || mark.is_some_and(|mark| mark.failed) || !rule.counts(machine) {
            continue;
        }
        if let Some((node, member)) = machine.node.zip(machine.member) {
            let equipment = Equipment::new(machine.server_type(), machine.has_engine());
            lost.insert(node, Predecessor { node, equipment, lost_for: lost_for(member) });
        }
    }

    let mut replaced: BTreeSet<NodeId> =
        builder.plan().requests().filter_map(|request| request.replaces).collect();
    let mut with_stand_in = BTreeSet::new();
    for machine in &builder.inventory {
        let Some(node) = machine.record.and_then(|record| record.lifecycle.replaces) else {
            continue;
        };
        let is_predecessor_itself = machine.node.is_some_and(|own| lost.contains_key(&own));
        if is_gone(machine) && !is_predecessor_itself {
            continue;
        }
        if machine.is_stand_in() {
            with_stand_in.insert(node);
        } else {
            replaced.insert(node);
        }
    }

    let mut open: Vec<_> = lost.into_values().collect();
    open.retain(|predecessor| !replaced.contains(&predecessor.node));
    open.sort_by_key(|Predecessor { node, equipment, lost_for }| {
        (with_stand_in.contains(node), lost_for.as_secs(), !equipment.has_engine)
    });
    open
}
