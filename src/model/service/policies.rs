//! How the tasks of a service are checked, restarted and updated.

use serde::{Deserialize, Serialize};

use crate::service::is_default;

/// The check that decides whether a task is ready. A field that is `None` comes from the image, or
/// else has Docker's default: an interval of 30 s, a timeout of 30 s and 3 retries.
#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default")])]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Healthcheck {
    /// The probe to run.
    pub test: HealthTest,
    /// The milliseconds between two probes.
    pub interval_ms: Option<u64>,
    /// The milliseconds after which a probe counts as failed.
    pub timeout_ms: Option<u64>,
    /// The number of consecutive failures after which the task is unhealthy.
    pub retries: Option<u32>,
    /// The milliseconds after the task's start during which failures do not count.
    pub start_period_ms: Option<u64>,
    /// The milliseconds between two probes during the start period.
    pub start_interval_ms: Option<u64>,
}

/// The probe of a [`Healthcheck`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HealthTest {
    /// The image's health check is used. If the image has none, the task is ready when its port
    /// accepts connections.
    #[default]
    Default,
    /// The image's health check is ignored. The task is ready when its port accepts connections.
    Disabled,
    /// This executable with its arguments must succeed inside the task.
    Command(Vec<String>),
    /// This command line must succeed in the task's shell.
    Shell(String),
    /// A `GET` request for this path on the task's port must return a status below 400.
    Http(String),
}

/// When and how often a task is restarted after it exits.
#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default")])]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RestartPolicy {
    /// The exits that lead to a restart.
    pub condition: RestartCondition,
    /// The milliseconds to wait before a restart. `None` means exponential backoff from 0.5 s to 1
    /// min.
    pub delay_ms: Option<u64>,
    /// The maximum number of restarts. `None` means no limit.
    pub max_attempts: Option<u32>,
    /// The milliseconds for which a task must run before its restart count is reset.
    pub window_ms: Option<u64>,
}

/// The exits after which a task is restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestartCondition {
    /// The Compose file sets no policy: a server is restarted when it fails, and a job runs once.
    #[default]
    Unset,
    /// The task is never restarted.
    Never,
    /// The task is restarted if its exit status is not 0.
    OnFailure,
    /// The task is restarted after every exit (`always` or `unless-stopped`).
    Always,
}

/// The settings of a rolling update: Compose's `update_config`.
#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default")])]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct UpdatePolicy {
    /// The order that the Compose file sets, if any. [`ServiceSpec::update_order`] returns the
    /// effective order.
    pub order: Option<UpdateOrder>,
    /// The number of tasks that are replaced at once. 0 means all.
    #[serde_with(skip_apply)]
    pub parallelism: u32,
    /// The milliseconds to wait between two batches of tasks.
    pub delay_ms: u64,
    /// The milliseconds for which a new task is monitored after it has become ready. `None` means
    /// the planner's default.
    pub monitor_ms: Option<u64>,
    /// What happens when a new task does not become ready.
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

/// The order in which a rolling update starts a new task and stops the old task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UpdateOrder {
    /// The new task starts and becomes ready before the old task stops.
    StartFirst,
    /// The old task stops before the new task starts.
    StopFirst,
}

/// What a rolling update does when a new task does not become ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailureAction {
    /// The previous revision is restored.
    #[default]
    Rollback,
    /// The update stops, and leaves the tasks as they are.
    Pause,
    /// The update continues with the remaining tasks.
    Continue,
}
