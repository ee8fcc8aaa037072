//! The state of an agent's controllers.

use raptor_model::Timestamp;
use serde::{Deserialize, Serialize};

/// One controller of an agent, since that agent started.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControllerStatus {
    pub name: String,
    /// The number of finished runs.
    pub runs: u64,
    /// The number of runs in a row that have ended with an error. It determines the delay before the next run.
    pub consecutive_failures: u32,
    /// When the current run began, or `None` between runs.
    pub running_since: Option<Timestamp>,
    /// `None` until the first run has finished.
    pub last_run: Option<ControllerRun>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControllerRun {
    pub finished_at: Timestamp,
    pub duration_ms: u64,
    /// Why the run failed, or an earlier failure that still lasts.
    pub error: Option<String>,
}
