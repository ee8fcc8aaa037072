//! The problems of a cluster, as data. `raptor status`, the web UI and notifications all show these
//! values, and so does `raptor doctor`. Only `raptor_planner::problems` chooses their words.

mod reason;
mod remedy;
mod subject;

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

pub use crate::problem::reason::Reason;
pub use crate::problem::remedy::Remedy;
pub use crate::problem::subject::{Subject, SubjectKind};

/// Something that is wrong with the cluster, with advice on how to fix it.
///
/// Scripts identify a problem by its `kind`, `reason` and `subjects`. Its `message` and `remedy`
/// are only for users, and may change while the problem lasts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Problem {
    /// Whether this is an actual problem or only a warning.
    pub severity: Severity,
    /// The broad category, which follows from [`Self::reason`].
    pub kind: ProblemKind,
    /// One sentence that describes the problem and names the affected member or service.
    pub message: String,
    /// How the user can fix the problem.
    #[serde(flatten)]
    pub remedy: Remedy,
    /// The arguments of the `raptor` command that the remedy suggests, if a user can paste that
    /// command on any host. A command that loses data asks for confirmation.
    #[serde(default)]
    pub command: Option<String>,
    /// The machine-readable code of the problem.
    #[serde(default)]
    pub reason: Reason,
    /// The affected members, services and other objects. Empty if the problem is about the whole
    /// cluster.
    #[serde(default)]
    pub subjects: BTreeSet<Subject>,
    /// The problems that this problem causes, the worst first. They have no consequences
    /// themselves.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub consequences: Vec<Problem>,
}

/// The stable identity of one subject's problem, for as long as the problem lasts. A [`Problem`]
/// can have several keys, because subjects with the same fault share a problem.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ProblemKey {
    /// The machine-readable code of the problem.
    pub reason: Reason,
    /// The affected object, or `None` if the problem is about the whole cluster.
    pub subject: Option<Subject>,
}

/// How urgent a [`Problem`] is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// Something is broken or at risk now.
    Problem,
    /// Something deserves attention, but nothing is at risk now.
    Warning,
}

/// The category of a [`Problem`]. Causes sort before their effects. `docs/reference/problems.md`
/// describes each kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProblemKind {
    /// A member was stolen, and it knows a secret or has made changes that no user has reviewed.
    Theft,
    /// A member is unreachable, has left or is unstable.
    Member,
    /// A disk is full, or rejects writes.
    Disk,
    /// Docker is not running, hangs or is missing.
    Engine,
    /// A member's clock is wrong.
    Clock,
    /// The mesh interface, its routes, its firewall rules or DNS do not work.
    Network,
    /// The document has not arrived, was damaged, or has lost a change.
    Document,
    /// The journal may lack events.
    Journal,
    /// A setting or a configuration file is invalid.
    Configuration,
    /// An upgrade is incomplete, or members run different versions.
    Upgrade,
    /// A scaling rule is not met, or machines cannot be created or destroyed.
    Fleet,
    /// A deploy has failed or is stuck.
    Deploy,
    /// A volume is unavailable, or is not protected by snapshots as requested.
    Volume,
    /// A service has fewer ready tasks than it should.
    Service,
    /// A task keeps restarting, or cannot be stopped.
    Task,
    /// A job has failed, or did not run as scheduled.
    Job,
    /// A published port cannot be opened or reached.
    Port,
    /// A TLS certificate cannot be ordered or served.
    Certificate,
    /// A container image has no spare copy on a second member.
    Image,
    /// The replicas of a service are unevenly distributed.
    Spread,
    /// A backup has failed or is late, or a restore is incomplete.
    Backup,
    /// A member cannot enforce the bans of IP addresses.
    Bans,
    /// Notifications fail or are muted.
    Notify,
    /// A provisioning module reports that it is unhealthy.
    Module,
    /// Something could not be checked, or a newer version has reported an unknown kind.
    #[serde(other)]
    Unknown,
}

impl Problem {
    /// Creates a problem with the severity [`Severity::Problem`], and without a command or
    /// consequences.
    pub fn new(
        reason: Reason,
        subjects: impl IntoIterator<Item = Subject>,
        message: impl Into<String>,
        remedy: impl Into<Remedy>,
    ) -> Self {
        Self {
            severity: Severity::Problem,
            kind: reason.kind(),
            message: message.into(),
            remedy: remedy.into(),
            command: None,
            reason,
            subjects: subjects.into_iter().collect(),
            consequences: Vec::new(),
        }
    }

    /// Creates a problem whose remedy is "`raptor COMMAND` EFFECT". The command is also stored for
    /// users to paste, as by [`Self::with_suggested_command`].
    pub fn with_command(
        reason: Reason,
        subjects: impl IntoIterator<Item = Subject>,
        message: impl Into<String>,
        command: &str,
        effect: &str,
    ) -> Self {
        Self::new(reason, subjects, message, format!("`raptor {command}` {effect}"))
            .with_suggested_command(command)
    }

    /// Appends `steps` to the remedy.
    pub fn then(self, steps: impl Into<Remedy>) -> Self {
        Self { remedy: self.remedy.then(steps), ..self }
    }

    /// Sets [`Self::command`], unless a shell would interpret a part of `command`.
    pub fn with_suggested_command(self, command: &str) -> Self {
        // Parts of the command come from other machines, and a user pastes it into a shell.
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b" ._-/".contains(&byte);
        Self { command: command.bytes().all(is_plain).then(|| command.to_owned()), ..self }
    }

    /// Lowers the severity to [`Severity::Warning`].
    pub fn into_warning(self) -> Self {
        self.into_warning_if(true)
    }

    /// Lowers the severity to [`Severity::Warning`] if `is_harmless` is true.
    pub fn into_warning_if(self, is_harmless: bool) -> Self {
        Self { severity: if is_harmless { Severity::Warning } else { self.severity }, ..self }
    }

    /// Returns whether the severity is [`Severity::Warning`].
    pub fn is_warning(&self) -> bool {
        self.severity == Severity::Warning
    }

    /// Returns the names of the subjects of one kind.
    pub fn subject_names(&self, kind: SubjectKind) -> impl Iterator<Item = &str> {
        let subjects = self.subjects.iter().filter(move |subject| subject.kind == kind);
        subjects.map(|subject| subject.name.as_str())
    }

    /// Returns whether the member called `name` is one of the problem's subjects.
    pub fn is_about_member(&self, name: &str) -> bool {
        self.subject_names(SubjectKind::Member).any(|member| member == name)
    }

    /// Returns this problem, followed by its consequences.
    pub fn iter_with_consequences(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.consequences)
    }

    /// Returns one key for each subject. The members count only if there are no other subjects,
    /// because a service or a volume keeps its problem when it moves to another member.
    pub fn keys(&self) -> Vec<ProblemKey> {
        // A suspected member soon counts as failed, but its outage is still the same.
        let reason = if self.reason.is_outage() { Reason::MemberFailed } else { self.reason };

        // A port only adds detail to its service. A module or an interface exists once on each
        // member, and a worker could create any number of keys with their names.
        let is_detail = |subject: &&Subject| {
            matches!(subject.kind, SubjectKind::Port | SubjectKind::Module | SubjectKind::Interface)
        };
        let mut subjects: Vec<&Subject> =
            self.subjects.iter().filter(|subject| !is_detail(subject)).collect();

        // A fork is one problem, however many volumes it contains.
        let is_snapshot = |subject: &&Subject| subject.kind == SubjectKind::Snapshot;
        if subjects.iter().any(is_snapshot) {
            subjects.retain(is_snapshot);
        }

        let (members, others): (Vec<&Subject>, Vec<&Subject>) =
            subjects.into_iter().partition(|subject| subject.kind == SubjectKind::Member);
        let subjects = if others.is_empty() { members } else { others };
        if subjects.is_empty() {
            return vec![ProblemKey { reason, subject: None }];
        }
        subjects
            .into_iter()
            .map(|subject| ProblemKey { reason, subject: Some(subject.clone()) })
            .collect()
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}; {}", self.message, self.remedy)
    }
}

/// An error that has been converted to text, in order to be stored or sent. The advice is kept
/// separate from the cause, because a [`Problem`] shows them separately.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ErrorWithAdvice {
    /// The description of what went wrong.
    pub cause: String,
    /// Advice for the user on how to fix the error, if there is any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
}

impl std::error::Error for ErrorWithAdvice {}

impl fmt::Display for ErrorWithAdvice {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.remedy {
            Some(remedy) => write!(formatter, "{}; {remedy}", self.cause),
            None => formatter.write_str(&self.cause),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_plain_command_is_offered() {
        let offered =
            |command| Problem::with_command(Reason::TaskRestarts, [], "", command, "").command;
        assert_eq!(offered("logs shop/web").as_deref(), Some("logs shop/web"));
        assert_eq!(offered("logs a && reboot"), None);
    }

    #[test]
    fn fork_has_one_key() {
        let fork = Subject::new(SubjectKind::Snapshot, "fork-b");
        let subjects = [Subject::volume("db"), Subject::volume("files"), fork.clone()];
        let keys = Problem::new(Reason::ForkKept, subjects, "", "").keys();
        assert_eq!(keys, [ProblemKey { reason: Reason::ForkKept, subject: Some(fork) }]);
    }

    #[test]
    fn json_has_the_documented_keys() {
        let subjects = [Subject::service("shop", "db"), Subject::member("b")];
        let problem = Problem::new(Reason::PluginMissing, subjects, "it lacks it", "install it");
        let expected = json!({
            "severity": "problem", "kind": "service", "message": "it lacks it", "remedy": "install it",
            "steps": ["install it"], "command": null, "reason": "plugin_missing",
            "subjects": [{"type": "member", "name": "b"}, {"type": "service", "name": "shop/db"}],
        });
        assert_eq!(json!(problem), expected);
    }

    #[test]
    fn words_of_a_newer_version_are_unknown() {
        let newer = json!({
            "severity": "problem", "kind": "flood", "message": "b is wet", "remedy": "dry it",
            "reason": "burst_pipe", "since": 1,
            "subjects": [{"type": "room", "floor": 0}, {"type": "member", "name": "b"}],
        });
        let problem: Problem = serde_json::from_value(newer).unwrap();
        assert_eq!(problem.kind, ProblemKind::Unknown);
        assert_eq!(problem.reason, Reason::Unknown);
        assert!(problem.is_about_member("b"));
    }
}
