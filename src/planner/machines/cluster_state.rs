//! Describes the cluster as a command sees it, and resolves the names that a user gives to machines
//! and members.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use raptor_model::pool::POOL_COMPUTE_TYPE;
use raptor_model::{
    MachineRecord, MachineRecords, Name, NodeId, Plan, PlanAction, RequestId, Role, Status,
};

/// The compute type of existing machines that an operator added to the cluster.
pub const ADOPTED_COMPUTE_TYPE: &str = "adopted";

/// Returns whether the machines of a compute type existed before raptor, and are reached with their
/// owner's SSH key.
pub fn is_existing_host(compute_type: &str) -> bool {
    compute_type == ADOPTED_COMPUTE_TYPE || compute_type == POOL_COMPUTE_TYPE
}

/// The minimum length of a node id prefix that is accepted in place of a name.
const ID_PREFIX_LENGTH_MIN: usize = 4;

/// The maximum number of similar names that are suggested for an unknown name.
const SUGGESTIONS_MAX: usize = 3;

/// The minimum Jaro-Winkler similarity (0 to 1) of a suggested name.
const SIMILARITY_MIN: f64 = 0.7;

/// A member's state, as far as the planning of a command needs it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownMember {
    /// The member's name in the cluster.
    pub name: Name,
    /// Whether the member is a full member or a worker.
    pub role: Role,
    /// The member's status according to the failure detector.
    pub status: Status,
    /// The time since the status changed. `None` means an unknown time, which counts as long ago.
    pub status_for: Option<Duration>,
    /// The time since the member stopped for a restart. `None` if it announced no restart.
    pub restarting_for: Option<Duration>,
    /// The result of checking the member directly, without the mesh.
    pub checked: DirectCheckResult,
    /// The member inside whose machine this stand-in runs. `None` if this member is not a stand-in.
    pub stand_in_host: Option<Name>,
}

/// The result of checking an unreachable member directly, without the mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DirectCheckResult {
    /// The member was not checked, or the check was inconclusive.
    #[default]
    Unknown,
    /// The member's agent responded.
    Reachable,
    /// The driver reports that the member's machine is not running.
    NotRunning,
}

impl KnownMember {
    /// Returns whether the member is alive or only suspected of having failed.
    pub fn is_alive(&self) -> bool {
        matches!(self.status, Status::Alive | Status::Suspect)
    }
}

/// The machines and members of the document, and the status of the members.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterState {
    /// Whether the cluster exists. If not, the first machine founds it.
    pub is_founded: bool,
    /// The machine records of the document, by request id.
    pub machines: MachineRecords,
    /// The members that have not been evicted.
    pub members: BTreeMap<NodeId, KnownMember>,
    /// The member through which the command executes its plan. That member is removed last, if at
    /// all.
    pub executor: Option<NodeId>,
    /// A human-readable description of the service data on each member that has any.
    pub data: BTreeMap<NodeId, String>,
}

/// A reference to a machine, a member, or a machine together with its member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MachineRef {
    /// The name of the machine, or of the member if there is no machine record.
    pub name: Name,
    /// The id of the machine's record. `None` for a member without a record.
    pub request_id: Option<RequestId>,
    /// The id of the member. `None` if the machine is not a member.
    pub node: Option<NodeId>,
}

impl ClusterState {
    /// Returns every machine and every member once, sorted by name, except that the executor comes
    /// last.
    pub fn machine_refs(&self) -> Vec<MachineRef> {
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

    /// Returns the host of the stand-in `subject`, unless that host is down or its name is
    /// ambiguous.
    pub(super) fn live_host_of_stand_in(&self, subject: &MachineRef) -> Option<MachineRef> {
        let name = self.members.get(&subject.node?)?.stand_in_host.as_ref()?;
        let host = self.resolve(name.as_str()).ok()?;
        self.members.get(&host.node?)?.is_alive().then_some(host)
    }

    /// Returns the names of all machines and members.
    pub(super) fn names(&self) -> BTreeSet<Name> {
        let machines = self.machines.values().map(|record| record.name.clone());
        machines.chain(self.members.values().map(|member| member.name.clone())).collect()
    }

    /// Returns the names that a newly added machine cannot use.
    ///
    /// The name of a member with the status `left` stays available unless raptor created its
    /// machine, because the same machine may be returning. Its node key and its SSH host key show
    /// whether that is so when it joins.
    pub(super) fn reserved_names(&self) -> BTreeSet<Name> {
        let is_present = |node: &NodeId| {
            self.members.get(node).is_some_and(|member| member.status != Status::Left)
        };

        let mut names = BTreeSet::new();
        for record in self.machines.values() {
            if record.compute_type != ADOPTED_COMPUTE_TYPE
                || record.node.as_ref().is_none_or(is_present)
            {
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

    /// Returns all machine records of `subject`. A member has several if it was added under
    /// different addresses.
    pub(super) fn records(
        &self,
        subject: &MachineRef,
    ) -> impl Iterator<Item = (RequestId, &MachineRecord)> {
        let request_id = subject.request_id;
        let node = subject.node;
        let belongs_to_subject = move |id: RequestId, record: &MachineRecord| {
            Some(id) == request_id || (node.is_some() && record.node == node)
        };
        let machines = self.machines.iter().map(|(id, record)| (*id, record));
        machines.filter(move |(id, record)| belongs_to_subject(*id, record))
    }

    /// Adds the steps that evict the member of `subject` and destroy its machine. An existing
    /// machine that an operator added is only forgotten, and raptor is removed from it if
    /// `uninstalls` is set.
    pub(super) fn plan_removal(
        &self,
        plan: &mut Plan,
        subject: &MachineRef,
        reason: &str,
        uninstalls: bool,
    ) {
        let name = &subject.name;
        let first_step = plan.steps.len();

        if let Some(node) = subject.node {
            // A member that joined by itself has no record, so no later step would mention the
            // uninstallation.
            let is_only_step = uninstalls && subject.request_id.is_none();
            let also = if is_only_step { "; raptor is uninstalled from it" } else { "" };
            plan.push(PlanAction::Evict { node, name: name.clone() }, format!("{reason}{also}"));
        }

        for (request_id, record) in self.records(subject) {
            if record.compute_type == ADOPTED_COMPUTE_TYPE {
                plan.push(
                    PlanAction::Forget { request_id, name: name.clone(), uninstalls },
                    format!("{reason}; the machine itself is not destroyed"),
                );
            } else {
                let compute_type = record.compute_type.clone();
                plan.push(
                    PlanAction::Destroy { request_id, name: name.clone(), compute_type },
                    reason,
                );
            }
        }

        if let (Some(step), Some(data)) = (plan.steps.get_mut(first_step), self.data_of(subject)) {
            step.reason = format!("{}; it has data: {data}", step.reason);
        }
    }

    /// Returns the description of the service data on `subject`, even if its member was evicted.
    fn data_of(&self, subject: &MachineRef) -> Option<&String> {
        self.data.get(&subject.node.or_else(|| self.record(subject)?.1.node)?)
    }

    /// Describes the service data that the cluster would lose with the machines that `plan`
    /// removes.
    pub fn describe_lost_data(&self, plan: &Plan) -> Vec<String> {
        let is_removed = |subject: &MachineRef| {
            plan.steps.iter().any(|step| match &step.action {
                PlanAction::Evict { node, .. } => Some(*node) == subject.node,
                PlanAction::Destroy { request_id, .. } | PlanAction::Forget { request_id, .. } => {
                    Some(*request_id) == subject.request_id
                }
                _ => false,
            })
        };

        let mut lost = Vec::new();
        for subject in self.machine_refs() {
            if let Some(data) = self.data_of(&subject)
                && is_removed(&subject)
            {
                lost.push(format!("{data} on {}", subject.name));
            }
        }
        lost
    }

    /// Finds the machine or member that `text` refers to. `text` is a name, a machine request id,
    /// or at least the first four characters of a node id.
    ///
    /// # Errors
    ///
    /// Fails if nothing matches `text`, or if several machines or members do.
    pub fn resolve(&self, text: &str) -> Result<MachineRef, ResolveError> {
        let subjects = self.machine_refs();
        let named = subjects.iter().filter(|subject| self.has_name(subject, text));
        let mut matching: Vec<&MachineRef> = named.collect();
        if matching.is_empty() {
            matching = subjects.iter().filter(|subject| self.has_id(subject, text)).collect();
        }

        match matching.as_slice() {
            [] => Err(ResolveError::Unknown {
                text: text.to_owned(),
                nearest: similar_names(text, &subjects),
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

/// The reason why a name or id does not identify exactly one machine or member.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ResolveError {
    /// No machine or member matches.
    #[error("no machine or member is called {text:?}{}", Suggestions(nearest))]
    Unknown {
        /// The name or id that the user gave.
        text: String,
        /// Similar names to suggest, the most similar first.
        nearest: Vec<Name>,
    },
    /// Several machines or members match.
    #[error("{text:?} matches {}; give the full id", CandidateList(candidates))]
    Ambiguous {
        /// The name or id that the user gave.
        text: String,
        /// Each match, formatted as `NAME (ID)`.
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

/// Returns the names that resemble `text`, the most similar first.
fn similar_names(text: &str, subjects: &[MachineRef]) -> Vec<Name> {
    let mut scored: Vec<(f64, &Name)> = subjects
        .iter()
        .map(|subject| (strsim::jaro_winkler(text, subject.name.as_str()), &subject.name))
        .filter(|(similarity, _)| *similarity >= SIMILARITY_MIN)
        .collect();
    scored.sort_by(|(left, _), (right, _)| right.total_cmp(left));
    scored.into_iter().take(SUGGESTIONS_MAX).map(|(_, name)| name.clone()).collect()
}
