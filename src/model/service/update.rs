use serde::{Deserialize, Serialize};

use crate::service::is_default;

/// What happens when a task ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RestartPolicy {
    /// When it is started again.
    #[serde(skip_serializing_if = "is_default")]
    pub condition: RestartCondition,
    /// Time before a restart; none: 0.5 s, doubling to 1 min.
    #[serde(skip_serializing_if = "is_default")]
    pub delay_ms: Option<u64>,
    /// Most restarts; none: no limit.
    #[serde(skip_serializing_if = "is_default")]
    pub max_attempts: Option<u32>,
    /// How long a task must run for its restarts to be forgotten.
    #[serde(skip_serializing_if = "is_default")]
    pub window_ms: Option<u64>,
}

/// When a task is started again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestartCondition {
    /// Never.
    Never,
    /// When its exit status is not 0. Holds for services that name no policy: a server comes back, and a job
    /// that is done stays done.
    #[default]
    OnFailure,
    /// Always (`always`, `unless-stopped`).
    Always,
}

/// How a new revision replaces the old one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UpdatePolicy {
    /// The order as written. `ServiceSpec::update_order` also knows the default.
    #[serde(skip_serializing_if = "is_default")]
    pub order: Option<UpdateOrder>,
    /// How many tasks are replaced at once; 0: all.
    pub parallelism: u32,
    /// Time between two groups.
    #[serde(skip_serializing_if = "is_default")]
    pub delay_ms: u64,
    /// How long a new task is watched after it became ready; none: the planner's default.
    #[serde(skip_serializing_if = "is_default")]
    pub monitor_ms: Option<u64>,
    /// What happens when a new task does not become ready.
    #[serde(skip_serializing_if = "is_default")]
    pub failure_action: FailureAction,
}

impl Default for UpdatePolicy {
    fn default() -> Self {
        Self {
            order: None,
            parallelism: 1,
            delay_ms: 0,
            monitor_ms: None,
            failure_action: FailureAction::Rollback,
        }
    }
}

/// Which task goes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UpdateOrder {
    /// The new one starts and is ready before the old one stops.
    StartFirst,
    /// The old one stops before the new one starts.
    StopFirst,
}

/// What happens when a new task does not become ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailureAction {
    /// The old revision comes back.
    #[default]
    Rollback,
    /// The update stops where it is.
    Pause,
    /// The update goes on.
    Continue,
}
