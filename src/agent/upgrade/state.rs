//! The file `agent/upgrade.json`, which stores this member's upgrade progress. The old and the new
//! binary both use it.

use std::collections::BTreeSet;
use std::path::PathBuf;

use raptor_api::error::format_error_chain;
use raptor_machines::config::Home;
use raptor_planner::upgrade::{UpgradePhase, UpgradeProgress};
use raptor_sys::files::{FileError, read_bounded, write_atomic};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

const SIZE_MAX: u64 = 1 << 20;

/// This member's progress with the latest upgrade, which survives restarts of the agent.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct UpgradeState {
    pub(crate) progress: UpgradeProgress,
    pub(crate) trial: Option<Trial>,
}

/// A trial run of a new binary as a child of the old binary.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Trial {
    /// The name of the new release in the library.
    pub(crate) release: String,
    pub(crate) sha256: String,
    pub(crate) timeout_ms: u64,
    /// The number of times that this trial has been started.
    pub(crate) starts: u32,
    /// The IDs of the tasks that were ready under the old agent.
    pub(crate) ready_tasks: BTreeSet<String>,
    /// The keys of the faults that the old agent already had, which do not fail the trial.
    pub(crate) known_faults: BTreeSet<String>,
    /// The latest reason why the new agent did not consider itself healthy.
    pub(crate) fault: Option<String>,
    /// Unknown fields, which are preserved for the other version of raptor.
    #[serde(flatten)]
    pub(crate) rest: Map<String, Value>,
}

impl UpgradeState {
    /// Loads the state, or returns the default if the file is missing or invalid. The member then
    /// keeps its current binary, and starts the document's upgrade from the beginning.
    pub(crate) fn load(home: &Home) -> Self {
        let path = file_path(home);
        if !path.exists() {
            return Self::default();
        }

        let text = read_bounded(&path, SIZE_MAX).map_err(|error| format_error_chain(&error));
        let state =
            text.and_then(|text| serde_json::from_slice(&text).map_err(|error| error.to_string()));
        state.unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), error, "file ignored, because it is not valid");
            Self::default()
        })
    }

    pub(crate) fn save(&self, home: &Home) -> Result<(), FileError> {
        let path = file_path(home);
        let text = serde_json::to_vec_pretty(self)
            .map_err(|error| FileError::new("write", &path)(error.into()))?;
        write_atomic(&path, &text)
    }

    /// Returns the state of a finished upgrade. `failure` is the error message if the upgrade has
    /// failed.
    pub(crate) fn finished(upgrade: &str, failure: Option<String>) -> Self {
        let phase = if failure.is_some() { UpgradePhase::Failed } else { UpgradePhase::Done };
        let progress = UpgradeProgress {
            upgrade: upgrade.to_owned(),
            phase,
            reason: failure.unwrap_or_default(),
        };
        Self { progress, trial: None }
    }

    /// Returns the state of a finished upgrade to the binary that this member was already running.
    pub(crate) fn unchanged(upgrade: &str) -> Self {
        let mut state = Self::finished(upgrade, None);
        "it already had this binary".clone_into(&mut state.progress.reason);
        state
    }
}

fn file_path(home: &Home) -> PathBuf {
    home.agent_directory().join("upgrade.json")
}
