//! The CPU, memory, disk and network usage of members and tasks, now and over the last 24 hours.
//!
//! An unknown value is `None`, never zero. `docs/guides/monitoring.md` says how each value is measured.

use std::collections::BTreeSet;

use raptor_model::{Name, TaskId, Timestamp};
use serde::{Deserialize, Serialize};

/// How long a member keeps its history, in seconds.
pub const RETENTION_S: u64 = 24 * 3600;

/// The resolution of a machine's history, in seconds.
pub const MACHINE_STEP_S: u64 = 60;

/// The resolution of a service's history, in seconds.
pub const SERVICE_STEP_S: u64 = 300;

/// The most services in the history of one member.
pub const SERVICES_MAX: usize = 64;

/// Measures members and their tasks, which takes about a second.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct GetUsage {
    /// Limits the response to this member: a name, an id, or a unique prefix of an id.
    pub node: Option<String>,
    /// Limits the tasks in the response to those of this app.
    pub app: Option<String>,
}

/// Like [`GetUsage`], but only for the member that receives this request.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetOwnUsage;

/// Returns what one member has recorded about itself and about the services on it.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetUsageHistory {
    /// A name, an id, or a unique prefix of an id.
    pub node: String,
    /// Limits the services in the response to those of this app.
    pub app: Option<String>,
    /// How far back the response goes. The default and the maximum is 24 hours.
    pub since_ms: Option<u64>,
}

/// Like [`GetUsageHistory`], but only for the member that receives this request.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetOwnUsageHistory {
    pub app: Option<String>,
    pub since_ms: Option<u64>,
}

/// What a member or a task uses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Usage {
    /// One busy core is 100 percent, as in `docker stats`.
    pub cpu_percent: Option<f64>,
    /// `None` for a task without a limit.
    pub cpu_limit_percent: Option<f64>,
    pub memory_bytes: Option<u64>,
    /// `None` for a task without a limit.
    pub memory_limit_bytes: Option<u64>,
    pub disk_read_bytes_per_s: Option<u64>,
    pub disk_written_bytes_per_s: Option<u64>,
    pub network_received_bytes_per_s: Option<u64>,
    pub network_sent_bytes_per_s: Option<u64>,
}

/// What a whole machine uses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct MachineUsage {
    #[serde(flatten)]
    pub usage: Usage,
    /// The free space of the file system that contains raptor's home.
    pub disk_free_bytes: Option<u64>,
    pub disk_size_bytes: Option<u64>,
}

/// The response to [`GetOwnUsage`]. It names no member, so that no member can speak for another.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct OwnUsage {
    pub machine: MachineUsage,
    /// The tasks whose program is running, sorted by id.
    pub tasks: Vec<OwnTaskUsage>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct OwnTaskUsage {
    pub id: TaskId,
    pub usage: Usage,
}

/// The response to [`GetUsage`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ClusterUsage {
    pub at: Timestamp,
    pub members: Vec<MemberUsage>,
    pub tasks: Vec<TaskUsage>,
    /// The members that are missing from `members`. Their tasks are missing too.
    pub unreachable: Vec<UnreachableMember>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MemberUsage {
    pub node: Name,
    #[serde(flatten)]
    pub machine: MachineUsage,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TaskUsage {
    pub id: TaskId,
    pub app: String,
    pub service: String,
    pub node: Name,
    #[serde(flatten)]
    pub usage: Usage,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnreachableMember {
    pub node: Name,
    pub error: String,
}

/// The response to [`GetUsageHistory`]. It has at most 1,440 values per column for the machine, and 288 for each of at
/// most 64 services.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct UsageHistory {
    pub machine: UsageSeries,
    pub services: Vec<ServiceHistory>,
    /// How many running services have no history, because the member records only a limited number.
    pub omitted_services: usize,
}

impl UsageHistory {
    /// Returns whether the history has the documented resolutions and sizes. A worker could send any other.
    pub fn is_well_formed(&self) -> bool {
        let names: BTreeSet<_> =
            self.services.iter().map(|history| (&history.app, &history.service)).collect();
        names.len() == self.services.len()
            && names.len() <= SERVICES_MAX
            && self.machine.is_well_formed(MACHINE_STEP_S)
            && self.services.iter().all(|history| history.series.is_well_formed(SERVICE_STEP_S))
    }
}

/// The sum of a service's tasks on one member. It continues when those tasks are replaced.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ServiceHistory {
    pub app: String,
    pub service: String,
    /// Whether the service still ran on the member at the latest sample.
    pub is_running: bool,
    #[serde(flatten)]
    pub series: UsageSeries,
}

/// Columns of equal length. The value at index `i` is the average over the interval that begins at
/// `start + i * step_s`. The units are those of [`Usage`].
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct UsageSeries {
    pub start: Timestamp,
    pub step_s: u64,
    pub cpu_percent: Vec<Option<f64>>,
    pub memory_bytes: Vec<Option<u64>>,
    pub disk_read_bytes_per_s: Vec<Option<u64>>,
    pub disk_written_bytes_per_s: Vec<Option<u64>>,
    pub network_received_bytes_per_s: Vec<Option<u64>>,
    pub network_sent_bytes_per_s: Vec<Option<u64>>,
    /// Only machines have this column.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_free_bytes: Option<Vec<Option<u64>>>,
}

impl UsageSeries {
    fn is_well_formed(&self, step_s: u64) -> bool {
        let length = self.cpu_percent.len();
        let byte_columns = [
            &self.memory_bytes,
            &self.disk_read_bytes_per_s,
            &self.disk_written_bytes_per_s,
            &self.network_received_bytes_per_s,
            &self.network_sent_bytes_per_s,
        ];
        self.step_s == step_s
            && length as u64 <= RETENTION_S / step_s
            && byte_columns
                .into_iter()
                .chain(&self.disk_free_bytes)
                .all(|column| column.len() == length)
    }
}

/// Rounds a measured number of bytes, which is never negative.
#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
pub fn round_bytes(bytes: f64) -> u64 {
    bytes.round() as u64
}

/// Rounds a percentage to two decimal places. Further digits are noise, and make responses larger.
pub fn round_percent(percent: f64) -> f64 {
    (percent * 100.0).round() / 100.0
}
