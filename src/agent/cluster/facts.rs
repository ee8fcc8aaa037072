//! What a feature tells all members about this machine.

use std::collections::BTreeMap;

use raptor_model::pool::SpareState;
use raptor_model::{Problem, ProblemKind};
use raptor_planner::upgrade::UpgradeProgress;
use serde::{Deserialize, Serialize};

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
    /// What is wrong with a subsystem.
    Problem(Subsystem, Option<String>),
    ModuleReports(Vec<ModuleReport>),
    Upgrade(UpgradeProgress),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Subsystem {
    Bans,
    Journal,
    /// The disk refuses changes of the document.
    Document,
    /// The disk with raptor's home.
    FullDisk,
    FullDockerDisk,
    LowDisk,
    Interface,
    /// One of the machine's networks overlaps the members' IPv4 range.
    Ipv4,
    Names,
    Https,
    Fleet,
    Takeover,
    /// The member keeps forks of a removed app. The coordinator reports those of deployed apps.
    Forks,
    /// The directory with the stores of snapshots cannot be read.
    Stores,
    /// The document has a record that this version cannot read.
    Unreadable,
    /// The agent has restarted after a panic.
    Panic,
    RepeatedPanic,
    /// The member was repeatedly declared dead, although its agent was running.
    Flapping,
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
}

impl ModuleReport {
    /// `names` are the members that have said it.
    pub(crate) fn problem(&self, names: &str) -> Problem {
        // A worker chooses the name too, and could blame another member or forge a remedy with it.
        let module = self.module.replace(|it: char| !it.is_ascii_alphanumeric() && it != '-', "_");
        let text = format!("{module} on {names}: {}", self.text);
        Problem::from_error(ProblemKind::Module, &text, "see the module's log there")
            .warning_if(self.level == Level::Warning)
            .of_member(names)
    }
}
