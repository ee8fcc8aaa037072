use serde::{Deserialize, Serialize};

use crate::service::is_default;

/// How a task shows that it is ready. What is none comes from the image, else it is the engine's default:
/// every 30 s, 30 s at most, 3 failures.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Healthcheck {
    /// What is tried.
    #[serde(skip_serializing_if = "is_default")]
    pub test: HealthTest,
    /// Time between two tries.
    #[serde(skip_serializing_if = "is_default")]
    pub interval_ms: Option<u64>,
    /// How long one try may take.
    #[serde(skip_serializing_if = "is_default")]
    pub timeout_ms: Option<u64>,
    /// How many failures in a row make it unhealthy.
    #[serde(skip_serializing_if = "is_default")]
    pub retries: Option<u32>,
    /// How long after its start failures do not count.
    #[serde(skip_serializing_if = "is_default")]
    pub start_period_ms: Option<u64>,
    /// Time between two tries in this period.
    #[serde(skip_serializing_if = "is_default")]
    pub start_interval_ms: Option<u64>,
}

/// What a health check tries.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HealthTest {
    /// The test of the image; without one, whether its port accepts.
    #[default]
    Default,
    /// Only whether its port accepts, whatever the image says.
    Disabled,
    /// A program and its arguments, run in the task.
    Command(Vec<String>),
    /// A command line for the task's shell.
    Shell(String),
    /// `GET` of this path on the task's port gives a status below 400.
    Http(String),
}
