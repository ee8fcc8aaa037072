//! What is wrong with a cluster. Every view shows these values, and none words a problem of its own.

mod reason;
mod subject;

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

pub use crate::problem::reason::Reason;
pub use crate::problem::subject::{Subject, SubjectKind};

/// Programs identify a problem by its `kind`, `reason` and `subjects`. Its `message` and `remedy` are only
/// for people, and may change while the problem lasts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Problem {
    pub severity: Severity,
    pub kind: ProblemKind,
    /// One sentence, which names the member or the service.
    pub message: String,
    pub remedy: String,
    /// What follows `raptor` in the remedy, if a user can paste it on any computer. A command that loses data asks
    /// for confirmation.
    #[serde(default)]
    pub command: Option<String>,
    #[serde(default)]
    pub reason: Reason,
    /// Empty if the problem is about the whole cluster.
    #[serde(default)]
    pub subjects: BTreeSet<Subject>,
    /// The problems that this problem causes, the worst first. They have no consequences themselves.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub consequences: Vec<Problem>,
}

/// Identifies what is wrong with one subject, for as long as that lasts. A [`Problem`] can have several keys, because
/// subjects with the same fault share a problem.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ProblemKey {
    pub reason: Reason,
    /// `None` if the problem is about the whole cluster.
    pub subject: Option<Subject>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    Problem,
    /// It threatens nothing now.
    Warning,
}

/// Causes come before their effects. `docs/reference/problems.md` describes each kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProblemKind {
    Theft,
    Member,
    Disk,
    Engine,
    Clock,
    Network,
    Document,
    Journal,
    Configuration,
    Upgrade,
    Fleet,
    Deploy,
    Volume,
    Service,
    Task,
    Job,
    Port,
    Certificate,
    Image,
    Spread,
    Backup,
    Bans,
    Notify,
    Module,
    /// Something could not be checked, or a newer version uses another word.
    #[serde(other)]
    Unknown,
}

impl Problem {
    pub fn new(
        reason: Reason,
        subjects: impl IntoIterator<Item = Subject>,
        message: impl Into<String>,
        remedy: impl Into<String>,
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

    /// The remedy is "`raptor COMMAND` EFFECT".
    pub fn with_command(
        reason: Reason,
        subjects: impl IntoIterator<Item = Subject>,
        message: impl Into<String>,
        command: &str,
        effect: &str,
    ) -> Self {
        Self::new(reason, subjects, message, format!("`raptor {command}` {effect}"))
            .offering(command)
    }

    /// Sets [`Self::command`], unless a shell would interpret a part of `command`.
    pub fn offering(self, command: &str) -> Self {
        // Parts of the command come from other machines, and a user pastes it into a shell.
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b" ._-/".contains(&byte);
        Self { command: command.bytes().all(is_plain).then(|| command.to_owned()), ..self }
    }

    pub fn warning(self) -> Self {
        self.warning_if(true)
    }

    pub fn warning_if(self, is_harmless: bool) -> Self {
        Self { severity: if is_harmless { Severity::Warning } else { self.severity }, ..self }
    }

    pub fn is_warning(&self) -> bool {
        self.severity == Severity::Warning
    }

    /// Returns the names of the subjects of one kind.
    pub fn names_of(&self, kind: SubjectKind) -> impl Iterator<Item = &str> {
        let subjects = self.subjects.iter().filter(move |subject| subject.kind == kind);
        subjects.map(|subject| subject.name.as_str())
    }

    pub fn is_about_member(&self, name: &str) -> bool {
        self.names_of(SubjectKind::Member).any(|member| member == name)
    }

    /// Returns this problem, followed by its consequences.
    pub fn and_consequences(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.consequences)
    }

    /// Returns one key for each subject. The members count only if there are no other subjects, because a service or
    /// a volume keeps its problem when it moves to another member.
    pub fn keys(&self) -> Vec<ProblemKey> {
        // A suspected member soon counts as failed, but its outage is still the same.
        let reason = if self.reason.is_outage() { Reason::MemberFailed } else { self.reason };

        // A port only adds detail to its service. A module or an interface exists once on each member, and a worker
        // could create any number of keys with their names.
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

/// An error that has become text, in order to be stored or sent. Its advice stays apart from its cause, because
/// a [`Problem`] shows them apart.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Failure {
    pub cause: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
}

impl fmt::Display for Failure {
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
            "command": null, "reason": "plugin_missing",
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
