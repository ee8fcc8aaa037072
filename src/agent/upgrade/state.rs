//! `agent/upgrade.json`: how far this member is with an upgrade. The old and the new program both use it.

use std::collections::BTreeSet;
use std::path::PathBuf;

use raptor_api::error::chain;
use raptor_machines::config::Home;
use raptor_planner::upgrade::{UpgradePhase, UpgradeProgress};
use raptor_sys::files::{FileError, read_bounded, write_atomic};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

const SIZE_MAX: u64 = 1 << 20;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct UpgradeState {
    pub(crate) progress: UpgradeProgress,
    pub(crate) trial: Option<Trial>,
}

/// A run of the new program as the child of the old one.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Trial {
    /// Its name in the library.
    pub(crate) release: String,
    pub(crate) sha256: String,
    pub(crate) timeout_ms: u64,
    /// How often it has begun.
    pub(crate) starts: u32,
    /// The tasks that were ready before, and the faults that the old agent had too.
    pub(crate) ready_tasks: BTreeSet<String>,
    pub(crate) known_faults: BTreeSet<String>,
    /// Why the new agent does not find itself healthy yet.
    pub(crate) fault: Option<String>,
    /// Fields of the other version.
    #[serde(flatten)]
    pub(crate) rest: Map<String, Value>,
}

impl UpgradeState {
    /// Without a readable file the member keeps the current program, and follows the document anew.
    pub(crate) fn load(home: &Home) -> Self {
        let path = file_of(home);
        if !path.exists() {
            return Self::default();
        }
        let text = read_bounded(&path, SIZE_MAX).map_err(|error| chain(&error));
        let state =
            text.and_then(|text| serde_json::from_slice(&text).map_err(|it| it.to_string()));
        state.unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), error, "file ignored, because it is not valid");
            Self::default()
        })
    }

    pub(crate) fn save(&self, home: &Home) -> Result<(), FileError> {
        let path = file_of(home);
        let text = serde_json::to_vec_pretty(self)
            .map_err(|error| FileError::new("write", &path)(error.into()))?;
        write_atomic(&path, &text)
    }

    /// The state after the upgrade has ended here, with `failure` if it has one.
    pub(crate) fn ended(upgrade: &str, failure: Option<String>) -> Self {
        let phase = if failure.is_some() { UpgradePhase::Failed } else { UpgradePhase::Done };
        let (upgrade, reason) = (upgrade.to_owned(), failure.unwrap_or_default());
        Self { progress: UpgradeProgress { upgrade, phase, reason }, trial: None }
    }

    /// The state after an upgrade to the program that runs here anyway.
    pub(crate) fn unchanged(upgrade: &str) -> Self {
        let mut state = Self::ended(upgrade, None);
        "it had this program already".clone_into(&mut state.progress.reason);
        state
    }
}

fn file_of(home: &Home) -> PathBuf {
    home.agent_folder().join("upgrade.json")
}
