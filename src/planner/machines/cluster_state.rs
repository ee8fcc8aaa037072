//! What is known when a plan is made, and which machine or member a user named.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use raptor_model::pool::POOL;
use raptor_model::{
    MachineRecord, MachineRecords, Name, NodeId, Plan, PlanAction, RequestId, Role, Status,
};

/// Compute type of machines that were taken over.
pub const ADOPTED: &str = "adopted";

/// Whether the machines of a compute type existed before raptor, and are reached with their owner's SSH key.
pub fn is_existing_host(compute_type: &str) -> bool {
    compute_type == ADOPTED || compute_type == POOL
}

/// Shortest prefix of an id that identifies a member.
const ID_PREFIX_LENGTH_MIN: usize = 4;
const SUGGESTIONS: usize = 3;
/// Least similarity (Jaro-Winkler, 0 to 1) of a suggested name.
const LIKENESS_MIN: f64 = 0.7;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownMember {
    pub name: Name,
    pub role: Role,
    pub status: Status,
    /// Time since its status changed; none when that is unknown and long enough ago.
    pub status_for: Option<Duration>,
    /// Time since it stopped for a restart, if it announced one.
    pub restarting_for: Option<Duration>,
    pub checked: Checked,
    /// If it is a stand-in, the member inside whose machine it runs.
    pub stand_in_host: Option<Name>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Checked {
    /// It was not checked, or the check proves nothing.
    #[default]
    Unknown,
    Answers,
    /// Its compute type says that its machine does not run.
    NotRunning,
}

impl KnownMember {
    pub fn is_alive(&self) -> bool {
        matches!(self.status, Status::Alive | Status::Suspect)
    }
}

/// The machines and members of the document, and the status of the members.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterState {
    pub is_founded: bool,
    pub machines: MachineRecords,
    pub members: BTreeMap<NodeId, KnownMember>,
    /// The member that executes plans. It is removed last, if at all.
    pub executor: Option<NodeId>,
    /// The members that have data of services, and a list of it for people.
    pub data: BTreeMap<NodeId, String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MachineRef {
    pub name: Name,
    pub request_id: Option<RequestId>,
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

    /// Returns the host of the stand-in `subject`, unless that host is down or its name is ambiguous.
    pub(super) fn stand_in_host(&self, subject: &MachineRef) -> Option<MachineRef> {
        let name = self.members.get(&subject.node?)?.stand_in_host.as_ref()?;
        let host = self.resolve(name.as_str()).ok()?;
        self.members.get(&host.node?)?.is_alive().then_some(host)
    }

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
        let mut names = BTreeSet::new();
        for record in self.machines.values() {
            if record.compute_type != ADOPTED || record.node.as_ref().is_none_or(is_there) {
                names.insert(record.name.clone());
            }
        }
        for member in self.members.values() {
            if member.status != Status::Left {
                names.insert(member.name.clone());
            }
        }
        names
    }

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

    /// Plans to evict a subject's member and destroy its machine. A machine that was taken over stays,
    /// without raptor if the command `uninstalls` it.
    pub(super) fn retire(
        &self,
        plan: &mut Plan,
        subject: &MachineRef,
        reason: &str,
        uninstalls: bool,
    ) {
        let (name, first) = (&subject.name, plan.steps.len());
        if let Some(node) = subject.node {
            // One that joined by itself has no record, and so no other step that says it.
            let is_only = uninstalls && subject.request_id.is_none();
            let also = if is_only { "; raptor is uninstalled from it" } else { "" };
            plan.push(PlanAction::Evict { node, name: name.clone() }, format!("{reason}{also}"));
        }
        for (request_id, record) in self.records(subject) {
            if record.compute_type == ADOPTED {
                plan.push(
                    PlanAction::Forget { request_id, name: name.clone(), uninstalls },
                    format!("{reason}; the machine itself stays"),
                );
            } else {
                let compute_type = record.compute_type.clone();
                plan.push(
                    PlanAction::Destroy { request_id, name: name.clone(), compute_type },
                    reason,
                );
            }
        }
        if let (Some(step), Some(data)) = (plan.steps.get_mut(first), self.data_of(subject)) {
            step.reason = format!("{}; it has data: {data}", step.reason);
        }
    }

    /// Also of a machine whose member was evicted.
    fn data_of(&self, subject: &MachineRef) -> Option<&String> {
        self.data.get(&subject.node.or_else(|| self.record(subject)?.1.node)?)
    }

    /// The data that the cluster loses with the machines of `plan`, for people.
    pub fn lost_data(&self, plan: &Plan) -> Vec<String> {
        let is_removed = |subject: &MachineRef| {
            plan.steps.iter().any(|step| match &step.action {
                PlanAction::Evict { node, .. } => Some(*node) == subject.node,
                PlanAction::Destroy { request_id, .. } | PlanAction::Forget { request_id, .. } => {
                    Some(*request_id) == subject.request_id
                }
                _ => false,
            })
        };
        let describe = |subject: &MachineRef| {
            let data = self.data_of(subject).filter(|_| is_removed(subject))?;
            Some(format!("{data} on {}", subject.name))
        };
        self.subjects().iter().filter_map(describe).collect()
    }

    /// The machine or member that `text` names: by its name, by its node id or at least four characters of
    /// its beginning, or by its machine request id.
    pub fn resolve(&self, text: &str) -> Result<MachineRef, ResolveError> {
        let subjects = self.subjects();
        let named = subjects.iter().filter(|subject| self.has_name(subject, text));
        let mut matching: Vec<&MachineRef> = named.collect();
        if matching.is_empty() {
            matching = subjects.iter().filter(|subject| self.has_id(subject, text)).collect();
        }
        match matching.as_slice() {
            [] => Err(ResolveError::Unknown {
                text: text.to_owned(),
                nearest: nearest(text, &subjects),
            }),
            [subject] => Ok((*subject).clone()),
            several => Err(ResolveError::Ambiguous {
                text: text.to_owned(),
                candidates: several.iter().map(|subject| describe(subject)).collect(),
            }),
        }
    }

    fn has_name(&self, subject: &MachineRef, text: &str) -> bool {
        subject.name.as_str() == text
            || self.records(subject).any(|(_, record)| record.name.as_str() == text)
    }

    fn has_id(&self, subject: &MachineRef, text: &str) -> bool {
        let is_node = text.len() >= ID_PREFIX_LENGTH_MIN
            && subject.node.is_some_and(|node| node.to_string().starts_with(text));
        is_node || self.records(subject).any(|(request_id, _)| request_id.to_string() == text)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ResolveError {
    #[error("no machine or member is called {text:?}{}", Suggestions(nearest))]
    Unknown { text: String, nearest: Vec<Name> },
    #[error("{text:?} matches {}; give the full id", CandidateList(candidates))]
    Ambiguous {
        text: String,
        /// Name and id of each match.
        candidates: Vec<String>,
    },
}

struct Suggestions<'a>(&'a [Name]);

impl fmt::Display for Suggestions<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return Ok(());
        }
        let names: Vec<String> = self.0.iter().map(Name::to_string).collect();
        write!(formatter, "; similar: {}", names.join(", "))
    }
}

struct CandidateList<'a>(&'a [String]);

impl fmt::Display for CandidateList<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0.join(" or "))
    }
}

fn describe(subject: &MachineRef) -> String {
    let id = match (subject.node, subject.request_id) {
        (Some(node), _) => node.to_string(),
        (None, Some(request_id)) => request_id.to_string(),
        (None, None) => String::new(),
    };
    format!("{} ({id})", subject.name)
}

fn nearest(text: &str, subjects: &[MachineRef]) -> Vec<Name> {
    let mut scored: Vec<(f64, &Name)> = subjects
        .iter()
        .map(|subject| (strsim::jaro_winkler(text, subject.name.as_str()), &subject.name))
        .filter(|(likeness, _)| *likeness >= LIKENESS_MIN)
        .collect();
    scored.sort_by(|(left, _), (right, _)| right.total_cmp(left));
    scored.into_iter().take(SUGGESTIONS).map(|(_, name)| name.clone()).collect()
}
