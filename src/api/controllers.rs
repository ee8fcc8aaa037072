//! The status of an agent's controllers, which are the background loops of its features.

use raptor_model::Timestamp;
use serde::{Deserialize, Serialize};

/// Statistics about one controller of an agent, since that agent started.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControllerStatus {
    /// The name that identifies the controller.
    pub name: String,
    /// The number of finished runs.
    pub runs: u64,
    /// The number of consecutive runs that have failed. It determines the delay before the next
    /// run.
    pub consecutive_failures: u32,
    /// When the current run began, or `None` between runs.
    pub running_since: Option<Timestamp>,
    /// The most recent finished run, or `None` until the first run has finished.
    pub last_run: Option<ControllerRun>,
}

/// The outcome of one finished run of a controller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControllerRun {
    /// When the run finished.
    pub finished_at: Timestamp,
    /// How long the run took, in milliseconds.
    pub duration_ms: u64,
    /// Why the run failed, or an earlier failure that still lasts.
    pub error: Option<String>,
}
