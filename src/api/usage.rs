//! The CPU, memory, disk and network usage of members and tasks, now and over the last 24 hours.
//!
//! An unknown value is `None`, never zero. `docs/guides/monitoring.md` says how each value is
//! measured.

use std::collections::BTreeSet;

use raptor_model::{AppName, Name, ServiceName, TaskId, Timestamp};
use serde::{Deserialize, Serialize};

/// How long a member keeps its usage history, in seconds.
pub const RETENTION_S: u64 = 24 * 3600;

/// The resolution of a machine's history, in seconds.
pub const MACHINE_STEP_S: u64 = 60;

/// The resolution of a service's history, in seconds.
pub const SERVICE_STEP_S: u64 = 300;

/// The maximum number of services in the usage history of one member.
pub const SERVICES_MAX: usize = 64;

/// Measures members and their tasks, which takes about a second.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct GetUsage {
    /// Limits the response to this member: a name, an id, or a unique prefix of an id.
    pub node: Option<String>,
    /// Limits the tasks in the response to those of this app.
    pub app: Option<AppName>,
}

/// Measures only the member that receives this request, and its tasks. Unlike [`GetUsage`], it is
/// never forwarded.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetOwnUsage;

/// Requests the usage history that one member has recorded of its machine and its services.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetUsageHistory {
    /// The member whose history to return: a name, an id, or a unique prefix of an id.
    pub node: String,
    /// Limits the services in the response to those of this app.
    pub app: Option<AppName>,
    /// How far back the response goes, in milliseconds. The default and the maximum are 24 hours.
    pub since_ms: Option<u64>,
}

/// Requests the usage history of the member that receives this request. Unlike [`GetUsageHistory`],
/// it is never forwarded.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetOwnUsageHistory {
    /// Limits the services in the response to those of this app.
    pub app: Option<AppName>,
    /// How far back the response goes, in milliseconds. The default and the maximum are 24 hours.
    pub since_ms: Option<u64>,
}

/// The current CPU, memory, disk and network usage of a member or a task. An unknown value is
/// `None`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Usage {
    /// The CPU usage. One busy core is 100 percent, as in `docker stats`.
    pub cpu_percent: Option<f64>,
    /// The available CPU, where one core is 100 percent. `None` for a task without a limit.
    pub cpu_limit_percent: Option<f64>,
    /// The memory in use.
    pub memory_bytes: Option<u64>,
    /// The maximum memory that can be used. `None` for a task without a limit.
    pub memory_limit_bytes: Option<u64>,
    /// The rate of reads from disk.
    pub disk_read_bytes_per_s: Option<u64>,
    /// The rate of writes to disk.
    pub disk_written_bytes_per_s: Option<u64>,
    /// The rate of incoming network traffic.
    pub network_received_bytes_per_s: Option<u64>,
    /// The rate of outgoing network traffic.
    pub network_sent_bytes_per_s: Option<u64>,
}

/// The resource usage of a whole machine, including its disk space.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct MachineUsage {
    /// The machine's CPU, memory, disk and network usage.
    #[serde(flatten)]
    pub usage: Usage,
    /// The free space of the file system that contains raptor's home directory.
    pub disk_free_bytes: Option<u64>,
    /// The total size of the file system that contains raptor's home directory.
    pub disk_size_bytes: Option<u64>,
}

/// The response to [`GetOwnUsage`]. It names no member, so that no member can speak for another.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct OwnUsage {
    /// The usage of the member's whole machine.
    pub machine: MachineUsage,
    /// The usage of each task whose process is running, sorted by task id.
    pub tasks: Vec<OwnTaskUsage>,
}

/// The usage of one task, as its own member reports it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct OwnTaskUsage {
    /// The task that was measured.
    pub id: TaskId,
    /// The task's CPU, memory, disk and network usage.
    pub usage: Usage,
}

/// The response to [`GetUsage`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ClusterUsage {
    /// When the usage was measured.
    pub at: Timestamp,
    /// The usage of each member that has responded.
    pub members: Vec<MemberUsage>,
    /// The usage of the running tasks on the members that have responded.
    pub tasks: Vec<TaskUsage>,
    /// The members that did not report their usage. They and their tasks are missing from the other
    /// lists.
    pub unreachable: Vec<UnreachableMember>,
}

/// The usage of one member's machine in a [`ClusterUsage`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MemberUsage {
    /// The member's name.
    pub node: Name,
    /// The usage of the member's whole machine.
    #[serde(flatten)]
    pub machine: MachineUsage,
}

/// The usage of one task in a [`ClusterUsage`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TaskUsage {
    /// The task that was measured.
    pub id: TaskId,
    /// The name of the task's app.
    pub app: AppName,
    /// The name of the task's service.
    pub service: ServiceName,
    /// The member that runs the task.
    pub node: Name,
    /// The task's CPU, memory, disk and network usage.
    #[serde(flatten)]
    pub usage: Usage,
}

/// A member that did not report its usage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnreachableMember {
    /// The member's name.
    pub node: Name,
    /// Why the request to the member failed.
    pub error: String,
}

/// The response to [`GetUsageHistory`]. It has at most 1,440 values per column for the machine, and
/// 288 for each of at most 64 services.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct UsageHistory {
    /// The usage history of the member's whole machine.
    pub machine: UsageSeries,
    /// The usage history of each service that has run on the member.
    pub services: Vec<ServiceHistory>,
    /// How many running services have no history, because the member records only a limited number.
    pub omitted_services: usize,
}

impl UsageHistory {
    /// Returns whether the history has the documented resolutions and sizes. A worker could send
    /// any other.
    pub fn is_well_formed(&self) -> bool {
        let names: BTreeSet<_> =
            self.services.iter().map(|history| (&history.app, &history.service)).collect();
        names.len() == self.services.len()
            && names.len() <= SERVICES_MAX
            && self.machine.is_well_formed(MACHINE_STEP_S)
            && self.services.iter().all(|history| history.series.is_well_formed(SERVICE_STEP_S))
    }
}

/// The combined usage history of a service's tasks on one member. The history continues when those
/// tasks are replaced.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ServiceHistory {
    /// The name of the service's app.
    pub app: AppName,
    /// The service's name within its app.
    pub service: ServiceName,
    /// Whether the service still ran on the member at the latest sample.
    pub is_running: bool,
    /// The sum of the usage of the service's tasks in each interval.
    #[serde(flatten)]
    pub series: UsageSeries,
}

/// A time series of resource usage, stored as columns of equal length.
///
/// The value at index `i` is the average over the interval that begins at `start + i * step_s`, or
/// `None` if it is unknown. The units are those of [`Usage`].
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct UsageSeries {
    /// When the first interval begins.
    pub start: Timestamp,
    /// The length of each interval, in seconds.
    pub step_s: u64,
    /// The CPU usage in each interval. One busy core is 100 percent.
    pub cpu_percent: Vec<Option<f64>>,
    /// The memory in use in each interval.
    pub memory_bytes: Vec<Option<u64>>,
    /// The rate of reads from disk in each interval.
    pub disk_read_bytes_per_s: Vec<Option<u64>>,
    /// The rate of writes to disk in each interval.
    pub disk_written_bytes_per_s: Vec<Option<u64>>,
    /// The rate of incoming network traffic in each interval.
    pub network_received_bytes_per_s: Vec<Option<u64>>,
    /// The rate of outgoing network traffic in each interval.
    pub network_sent_bytes_per_s: Vec<Option<u64>>,
    /// The free disk space in each interval. `None` in the series of a service, because only
    /// machines have this column.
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
