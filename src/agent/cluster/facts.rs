//! What a feature tells all members about this machine.

use std::collections::BTreeMap;

use raptor_model::pool::SpareState;
use raptor_model::{Name, Problem, Reason, Role, Subject, SubjectKind};
use raptor_planner::upgrade::UpgradeProgress;
use raptor_planner::workers::{mark_worker_advice, mark_worker_text};
use serde::{Deserialize, Serialize};

use crate::cluster::faults::{Fault, Subsystem, some_names};

/// What a task of the agent has found out about this machine, for all members.
#[derive(Debug)]
pub enum Fact {
    /// The compute types whose driver works here, and the scope of each.
    Drives {
        scopes: BTreeMap<String, String>,
        is_complete: bool,
    },
    /// Whether a compute type would need consent to create a machine that runs containers.
    LacksConsent {
        compute_type: String,
        lacks: bool,
    },
    /// What this member has found on a spare host. `None` withdraws an earlier finding.
    SpareHost {
        name: String,
        state: Option<SpareState>,
    },
    /// Replaces what is wrong with a subsystem.
    Faults(Subsystem, Vec<Fault>),
    ModuleReports(Vec<ModuleReport>),
    Upgrade(UpgradeProgress),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Level {
    Ok,
    /// What users would lose with the machine. An empty text says that there is nothing.
    Data,
    Problem,
    Warning,
}

/// One line of a module's file.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ModuleReport {
    pub level: Level,
    pub module: String,
    pub text: String,
    /// What the module advises for a problem or a warning.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
    /// The cause of a problem or a warning, if it is one that raptor knows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<ModuleCause>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ModuleCause {
    /// The module's file is old or unreadable, so the report has no text.
    Silent,
    /// Docker does not respond.
    Engine,
    #[serde(other)]
    Unknown,
}

impl ModuleReport {
    pub(crate) fn new(level: Level, module: &str, text: &str) -> Self {
        Self { level, module: module.to_owned(), text: text.to_owned(), remedy: None, cause: None }
    }

    /// Returns the problem of `members`, which all have this report and this `role`.
    pub(crate) fn problem(&self, members: &[Name], role: Role) -> Problem {
        // A worker chooses the name too, and could blame another member or forge a remedy with it.
        let is_forbidden = |character: char| !character.is_ascii_alphanumeric() && character != '-';
        let module = self.module.replace(is_forbidden, "_");

        let mut text = self.text.as_str();
        let mut remedy = match &self.remedy {
            Some(advice) if role.is_worker() => mark_worker_advice(advice),
            Some(advice) => advice.clone(),
            None => "see the module's log there".to_owned(),
        };
        let reason = match self.cause {
            Some(ModuleCause::Silent) => {
                text = "its health is unknown, because it has stopped reporting";
                remedy = format!(
                    "`raptor slave` starts it again. If it was removed, delete `health/{module}` in \
                     raptor's home there"
                );
                Reason::ModuleSilent
            }
            Some(ModuleCause::Engine) => Reason::ModuleLacksEngine,
            Some(ModuleCause::Unknown) | None => Reason::ModuleUnhealthy,
        };

        let mut message = format!("{module} on {}: {text}", some_names(members));
        if role.is_worker() {
            message = mark_worker_text(&message);
        }
        let subjects =
            members.iter().map(Subject::member).chain([Subject::new(SubjectKind::Module, module)]);
        Problem::new(reason, subjects, message, remedy).warning_if(self.level == Level::Warning)
    }
}
