//! The rules that select the members on which a service may run.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::label::Selector;
use crate::member::MemberAttributes;
use crate::purpose::Purpose;
use crate::service::is_default;

/// The rules that decide which members may run the tasks of a service.
#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default")])]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Placement {
    /// The conditions that a member must all satisfy.
    pub constraints: Vec<Constraint>,
    /// The names of the members that may run the service. Empty means all members.
    pub members: BTreeSet<String>,
    /// The keys of the labels over whose values tasks are spread, the most important first.
    pub spread: Vec<String>,
    /// The maximum number of the service's tasks on one member. 0 means no limit.
    pub max_per_member: u32,
    /// The CPU architectures for which the image exists, by Docker's names, as found during the
    /// deploy. Empty means any.
    pub architectures: BTreeSet<String>,
    /// The workers that may run the service, in addition to those that `members` or a constraint
    /// names.
    pub workers: Option<Selector>,
    /// The workers that publish the service's ports without running it.
    pub ingress_workers: Option<Selector>,
}

impl Placement {
    /// Returns whether `member`, whose CPU has this `architecture`, may run the service. An empty
    /// `architecture` is unknown, and satisfies every constraint on the architecture.
    pub fn allows(&self, member: &MemberAttributes, architecture: &str) -> bool {
        let is_met = |constraint: &Constraint| {
            let value = match &constraint.subject {
                ConstraintSubject::Name => member.name.to_string(),
                ConstraintSubject::Id => member.id.to_string(),
                ConstraintSubject::Role => member.role.to_string(),
                ConstraintSubject::Architecture if architecture.is_empty() => return true,
                ConstraintSubject::Architecture => architecture.to_owned(),
                ConstraintSubject::OperatingSystem => "linux".to_owned(),
                ConstraintSubject::Label(key) => {
                    member.labels.get(key).cloned().unwrap_or_default()
                }
            };
            (value == constraint.value) != constraint.negated
        };
        (self.members.is_empty() || self.members.contains(member.name.as_str()))
            && self.constraints.iter().all(is_met)
            && member.role.may_with_grant(Purpose::RunTasks, || self.may_run_on_worker(member))
    }

    /// Returns whether the Compose file explicitly opts in to `worker`, which already satisfies the
    /// constraints. A constraint on a label is not enough, because the file's author may never have
    /// thought of workers.
    fn may_run_on_worker(&self, worker: &MemberAttributes) -> bool {
        use ConstraintSubject::{Id, Name, Role};

        let is_explicit = |constraint: &Constraint| {
            !constraint.negated && matches!(constraint.subject, Name | Id | Role)
        };
        !self.members.is_empty()
            || self.constraints.iter().any(is_explicit)
            || self.workers.as_ref().is_some_and(|workers| workers.matches(worker))
    }
}

/// A placement constraint, such as `node.labels.zone == home`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Constraint {
    /// The attribute of the member that is compared.
    pub subject: ConstraintSubject,
    /// Whether the attribute must differ from the value (`!=`) instead of being equal to it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub negated: bool,
    /// The value that the attribute is compared with.
    pub value: String,
}

/// The attribute of a member that a [`Constraint`] compares.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ConstraintSubject {
    /// The member's name: `node.hostname` or `node.name`.
    Name,
    /// The member's id: `node.id`.
    Id,
    /// The CPU architecture by Docker's name, such as `amd64`: `node.platform.arch`.
    Architecture,
    /// The operating system, which is always `linux`: `node.platform.os`.
    OperatingSystem,
    /// The value of the label with this key: `node.labels.KEY`.
    Label(String),
    /// The member's role, `full` or `worker`: `node.role`. A constraint on the role is never
    /// negated.
    Role,
}

/// Returns whether a member of one architecture can run an image of another. A 64-bit CPU also runs
/// its 32-bit form.
pub fn is_architecture_compatible(member: &str, image: &str) -> bool {
    member == image || matches!((member, image), ("amd64", "386") | ("arm64", "arm"))
}
