//! What is wrong with a cluster. Every view shows these values, and none words a problem of its own.

use std::fmt;

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Problem {
    pub severity: Severity,
    pub kind: ProblemKind,
    /// One sentence, which names the member or the service.
    pub message: String,
    pub remedy: String,
    /// What follows `raptor` in the remedy, if a person can paste it on any computer and lose nothing.
    #[serde(default)]
    pub command: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    Problem,
    /// It threatens nothing now.
    Warning,
}

/// Causes come before their effects. `docs/status.md` describes each kind.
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
    Module,
    /// Something could not be checked, or a newer version uses another word.
    #[serde(other)]
    Unknown,
}

impl Problem {
    pub fn new(kind: ProblemKind, message: impl Into<String>, remedy: impl Into<String>) -> Self {
        let (message, remedy) = (message.into(), remedy.into());
        Self { severity: Severity::Problem, kind, message, remedy, command: None }
    }

    /// The remedy is "`raptor COMMAND` EFFECT".
    pub fn with_command(
        kind: ProblemKind,
        message: impl Into<String>,
        command: &str,
        effect: &str,
    ) -> Self {
        // Parts of it come from other machines, and a person pastes it into a shell.
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b" ._-/".contains(&byte);
        let offered = command.bytes().all(is_plain).then(|| command.to_owned());
        Self {
            command: offered,
            ..Self::new(kind, message, format!("`raptor {command}` {effect}"))
        }
    }

    /// From an error, whose hint follows its first semicolon. `remedy` is for one without a hint.
    pub fn from_error(kind: ProblemKind, error: &str, remedy: &str) -> Self {
        let (message, remedy) = error.split_once("; ").unwrap_or((error, remedy));
        Self::new(kind, message, remedy)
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

    /// Puts in the name of the member that has worded it: the reader sits at another machine.
    pub fn of_member(self, name: &str) -> Self {
        let named = |text: &str| text.replace("this machine", name).replace("this member", name);
        Self { message: named(&self.message), remedy: named(&self.remedy), ..self }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}; {}", self.message, self.remedy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_plain_command_is_offered() {
        let offered = |command| Problem::with_command(ProblemKind::Task, "", command, "").command;
        assert_eq!(offered("logs shop/web").as_deref(), Some("logs shop/web"));
        assert_eq!(offered("logs a && reboot"), None);
    }

    #[test]
    fn error_of_another_machine_gets_its_name_and_keeps_its_hint() {
        let error = "this machine is deaf; restart this member; or not";
        let problem = Problem::from_error(ProblemKind::Network, error, "wait").of_member("c");
        assert_eq!([problem.message, problem.remedy], ["c is deaf", "restart c; or not"]);
        assert_eq!(Problem::from_error(ProblemKind::Network, "deaf", "wait").remedy, "wait");
    }

    #[test]
    fn kind_of_a_newer_version_is_unknown() {
        assert_eq!(serde_json::from_str::<ProblemKind>("\"flood\"").unwrap(), ProblemKind::Unknown);
    }
}
