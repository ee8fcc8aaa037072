//! The facts about this machine that the agent's subsystems publish to all members through gossip.

use std::collections::BTreeMap;

use raptor_model::pool::SpareState;
use raptor_model::{Name, Problem, Role};
use raptor_planner::problems::faults::Fault;
use raptor_planner::problems::members::ModuleCondition;
use raptor_planner::upgrade::UpgradeProgress;
use serde::{Deserialize, Serialize};

use crate::cluster::faults::Subsystem;

/// Something that a feature has found out about this machine, and that gossip carries to all
/// members.
#[derive(Debug)]
pub enum Fact {
    /// The compute types whose driver works on this machine. `scopes` maps each compute type to its
    /// scope: the account or host whose machines the driver sees.
    DriverScopes {
        scopes: BTreeMap<String, String>,
        is_complete: bool,
    },
    /// Whether a compute type lacks the operator's consent to create privileged containers, which
    /// it needs for machines that run containers themselves.
    LacksConsent {
        compute_type: String,
        lacks: bool,
    },
    /// The state in which this member found a pool host. `None` withdraws an earlier finding.
    SpareHost {
        name: String,
        state: Option<SpareState>,
    },
    /// A container engine has responded on this machine.
    HasEngine,
    /// The current faults of a subsystem, which replace its earlier faults.
    Faults(Subsystem, Vec<Fault>),
    ModuleReports(Vec<ModuleReport>),
    Upgrade(UpgradeProgress),
}

/// The kind of a line in a module's health file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ModuleReportLevel {
    Ok,
    /// The line describes data that users would lose with the machine. An empty text means that
    /// there is none.
    Data,
    Problem,
    Warning,
}

/// One line of the health file that a module writes on this machine.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ModuleReport {
    pub level: ModuleReportLevel,
    pub module: String,
    pub text: String,
    /// The module's advice for fixing a problem or a warning.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
    /// The cause of a problem or a warning, if it is one that raptor knows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<ModuleCause>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ModuleCause {
    /// The module's health file is outdated or unreadable, so the report has no text.
    Silent,
    /// Docker does not respond.
    Engine,
    #[serde(other)]
    Unknown,
}

impl ModuleReport {
    pub(crate) fn new(level: ModuleReportLevel, module: &str, text: &str) -> Self {
        Self { level, module: module.to_owned(), text: text.to_owned(), remedy: None, cause: None }
    }

    /// Converts the report into a problem of `members`, which all have sent this report and have
    /// this `role`.
    pub(crate) fn to_problem(&self, members: &[Name], role: Role) -> Problem {
        let condition = match self.cause {
            Some(ModuleCause::Silent) => ModuleCondition::Silent,
            cause => ModuleCondition::Unhealthy {
                text: &self.text,
                advice: self.remedy.as_deref(),
                lacks_engine: cause == Some(ModuleCause::Engine),
            },
        };
        condition
            .on(&self.module, members, role)
            .into_warning_if(self.level == ModuleReportLevel::Warning)
    }
}
