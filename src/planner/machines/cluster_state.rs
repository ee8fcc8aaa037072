//! What is known when a plan is made.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_model::{
    MachineRecord, MachineRecords, Name, NodeId, Plan, PlanAction, RequestId, Status,
};

/// Compute type of machines that were taken over.
pub const ADOPTED: &str = "adopted";

/// A member of the document.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownMember {
    /// Its name.
    pub name: Name,
    /// Its status.
    pub status: Status,
    /// Time since its status changed; none when that is unknown and long enough ago.
    pub status_for: Option<Duration>,
    /// Time since it stopped for a restart, if it announced one.
    pub restarting_for: Option<Duration>,
    /// Result of checking it without the other members.
    pub checked: Checked,
}

/// Result of checking a member directly.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Checked {
    /// It was not checked, or the check proves nothing.
    #[default]
    Unknown,
    /// Its agent answers.
    Answers,
    /// Its compute type says that its machine does not run.
    NotRunning,
}

impl KnownMember {
    /// Whether it runs, as far as the others know.
    pub fn is_alive(&self) -> bool {
        matches!(self.status, Status::Alive | Status::Suspect)
    }
}

/// The machines and members of the document, and the status of the members.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterState {
    /// Whether the cluster exists.
    pub is_founded: bool,
    /// The machine records.
    pub machines: MachineRecords,
    /// The members.
    pub members: BTreeMap<NodeId, KnownMember>,
    /// The member that executes plans. It is removed last, if at all.
    pub executor: Option<NodeId>,
}

/// A machine, its member, or both.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MachineRef {
    /// Its name.
    pub name: Name,
    /// Id of its machine request, if the document has one.
    pub request_id: Option<RequestId>,
    /// The member on it, if any.
    pub node: Option<NodeId>,
}

impl ClusterState {
    /// Every machine and every member once, sorted by name; the executor last.
    pub fn subjects(&self) -> Vec<MachineRef> {
        let mut subjects = Vec::new();
        let mut paired = BTreeSet::new();
        for (request_id, record) in &self.machines {
            let node = record.node.filter(|node| self.members.contains_key(node));
            // Two records of one member describe one machine.
            if node.is_some_and(|node| !paired.insert(node)) {
                continue;
            }
            subjects.push(MachineRef {
                name: record.name.clone(),
                request_id: Some(*request_id),
                node,
            });
        }
        for (node, member) in self.members.iter().filter(|(node, _)| !paired.contains(node)) {
            subjects.push(MachineRef {
                name: member.name.clone(),
                request_id: None,
                node: Some(*node),
            });
        }
        subjects.sort_by_key(|subject| {
            let is_executor = subject.node.is_some() && subject.node == self.executor;
            (is_executor, subject.name.clone())
        });
        subjects
    }

    /// The names in use.
    pub(super) fn names(&self) -> BTreeSet<Name> {
        let machines = self.machines.values().map(|record| record.name.clone());
        machines.chain(self.members.values().map(|member| member.name.clone())).collect()
    }

    /// The names that an added machine cannot have. It may be a machine that left: when it joins, its key
    /// and its host key tell.
    pub(super) fn names_of_others(&self) -> BTreeSet<Name> {
        let is_there = |node: &NodeId| {
            self.members.get(node).is_some_and(|member| member.status != Status::Left)
        };
        let machines = self.machines.values().filter(|record| {
            record.compute_type != ADOPTED || record.node.as_ref().is_none_or(is_there)
        });
        let members = self.members.iter().filter(|(node, _)| is_there(node));
        let names = members.map(|(_, member)| member.name.clone());
        machines.map(|record| record.name.clone()).chain(names).collect()
    }

    /// The record of a subject.
    pub(super) fn record(&self, subject: &MachineRef) -> Option<(RequestId, &MachineRecord)> {
        let request_id = subject.request_id?;
        self.machines.get(&request_id).map(|record| (request_id, record))
    }

    /// All records of a subject: a member may have been added twice, under two addresses.
    pub(super) fn records(
        &self,
        subject: &MachineRef,
    ) -> impl Iterator<Item = (RequestId, &MachineRecord)> {
        let (request_id, node) = (subject.request_id, subject.node);
        let is_its = move |id: RequestId, record: &MachineRecord| {
            Some(id) == request_id || (node.is_some() && record.node == node)
        };
        let machines = self.machines.iter().map(|(id, record)| (*id, record));
        machines.filter(move |(id, record)| is_its(*id, record))
    }

    /// Plans to evict a subject's member and destroy its machine. For a machine that was taken over, only the
    /// record is removed.
    pub(super) fn retire(&self, plan: &mut Plan, subject: &MachineRef, reason: &str) {
        let name = &subject.name;
        if let Some(node) = subject.node {
            plan.push(PlanAction::Evict { node, name: name.clone() }, reason);
        }
        for (request_id, record) in self.records(subject) {
            if record.compute_type == ADOPTED {
                plan.push(
                    PlanAction::Forget { request_id, name: name.clone() },
                    format!("{reason}; raptor did not create the machine, so it stays"),
                );
            } else {
                let compute_type = record.compute_type.clone();
                plan.push(
                    PlanAction::Destroy { request_id, name: name.clone(), compute_type },
                    reason,
                );
            }
        }
    }
}
