//! Tasks: the running replicas of a service, as the planner orders them and a runtime reports them.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::app::{Fingerprint, Revision, UnnamedVolume};
use crate::app_names::{AppName, ServiceName};
use crate::cluster::ClusterId;
use crate::service::{NetworkSpec, ServiceSpec, VolumeSpec};
use crate::time::Timestamp;

/// The maximum length of the name of an app or a service. Task ids become the names of directories
/// and containers.
const NAME_LENGTH_MAX: usize = 100;

/// The id of a task, written as `APP.SERVICE.SLOT.SERIAL`. The id is chosen before the task starts,
/// and a runtime starts each id only once.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TaskId {
    app: AppName,
    service: ServiceName,
    slot: u32,
    serial: u64,
}

/// The error for a string or a name that does not form a valid [`TaskId`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not the id of a task (APP.SERVICE.SLOT.SERIAL)")]
pub struct TaskIdError {
    text: String,
}

impl TaskId {
    /// Creates the id of the task with this `serial` number in `slot` of a service. The slots of
    /// replicas count from 1.
    ///
    /// # Errors
    ///
    /// Fails if the name of the app or the service is empty, too long, or not safe as a file name.
    pub fn new(
        app: &AppName,
        service: &ServiceName,
        slot: u32,
        serial: u64,
    ) -> Result<Self, TaskIdError> {
        let is_name = |name: &str, extra: &[u8]| {
            (1..=NAME_LENGTH_MAX).contains(&name.len())
                && name.as_bytes()[0].is_ascii_alphanumeric()
                && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || extra.contains(&byte))
        };
        if is_name(app, b"_-") && is_name(service, b"_-.") {
            Ok(Self { app: app.to_owned(), service: service.to_owned(), slot, serial })
        } else {
            let text = format!("{app}.{service}.{slot}.{serial}");
            Err(TaskIdError { text: text.chars().take(2 * NAME_LENGTH_MAX).collect() })
        }
    }

    /// Returns the name of the task's app.
    pub fn app(&self) -> &AppName {
        &self.app
    }

    /// Returns the name of the task's service.
    pub fn service(&self) -> &ServiceName {
        &self.service
    }

    /// Returns the number of the replica that this task runs, counting from 1. A one-off task has
    /// the slot 0.
    pub fn slot(&self) -> u32 {
        self.slot
    }

    /// Returns whether `service run` has started this task. Such a task is not a replica.
    pub fn is_one_off(&self) -> bool {
        self.slot == 0
    }

    /// Returns the task's sequence number among the successive tasks of one replica. An update
    /// replaces a task with a task that has a higher number.
    pub fn serial(&self) -> u64 {
        self.serial
    }
}

impl fmt::Display for TaskId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}.{}.{}.{}", self.app, self.service, self.slot, self.serial)
    }
}

impl FromStr for TaskId {
    type Err = TaskIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match parse_task_id(text) {
            // Numbers such as `01` and `+1` parse too, but each id must have only one spelling.
            Some(id) if id.to_string() == text => Ok(id),
            _ => Err(TaskIdError { text: text.chars().take(2 * NAME_LENGTH_MAX).collect() }),
        }
    }
}

fn parse_task_id(text: &str) -> Option<TaskId> {
    let (app, rest) = text.split_once('.')?;

    // The name of a service may contain dots, so the numbers are split off from the right.
    let (rest, serial) = rest.rsplit_once('.')?;
    let (service, slot) = rest.rsplit_once('.')?;
    TaskId::new(&app.into(), &service.into(), slot.parse().ok()?, serial.parse().ok()?).ok()
}

impl TryFrom<String> for TaskId {
    type Error = TaskIdError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<TaskId> for String {
    fn from(id: TaskId) -> Self {
        id.to_string()
    }
}

/// Everything that a runtime needs to start one task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskSpec {
    /// The app, service, slot and serial number of the task.
    pub id: TaskId,
    /// The cluster that the task belongs to.
    pub cluster: ClusterId,
    /// The revision of the app for which the task is started.
    pub revision: Revision,
    /// The hash of the task's settings, which shows whether a later revision can keep the task.
    #[serde(default)]
    pub fingerprint: Fingerprint,
    /// The specification of the task's service. [`Self::environment`] replaces the environment
    /// variables in it.
    pub service: ServiceSpec,
    /// The app's volumes that the service mounts, by key.
    #[serde(default)]
    pub volumes: BTreeMap<String, VolumeSpec>,
    /// The anonymous volumes among [`Self::volumes`], whose key is also their name.
    #[serde(default)]
    pub unnamed_volumes: BTreeMap<String, UnnamedVolume>,
    /// The app's networks that the service joins, by key.
    #[serde(default)]
    pub networks: BTreeMap<String, NetworkSpec>,
    /// The local source paths of the mounts that the agent has prepared, by the mount's target.
    /// These are project files, inline configs, and mounts that the agent protects against symbolic
    /// links (see [`crate::nested_mounts`]).
    #[serde(default)]
    pub carried: BTreeMap<String, PathBuf>,
    /// The environment variables of the task. For a container, they include the values of secrets.
    #[serde(default)]
    pub environment: BTreeMap<String, String>,
    /// For a process, the file in memory with the environment variables whose values are secrets,
    /// as a JSON object. They are kept apart because this specification is written to disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_variables: Option<PathBuf>,
    /// The directory with the service's secrets. Each secret has one file, with its final mode and
    /// owner.
    #[serde(default)]
    pub secrets: Option<PathBuf>,
    /// A directory with a Docker `config.json` whose logins are used to pull the image.
    #[serde(default)]
    pub registry_logins: Option<PathBuf>,
    /// The host names that resolve to fixed addresses in the task, such as other services behind
    /// the gateway.
    #[serde(default)]
    pub hosts: BTreeMap<String, IpAddr>,
    /// The file that says when the member's lease expires, and the task must stop. `None` unless
    /// the task's data has automatic failover.
    #[serde(default)]
    pub lease: Option<PathBuf>,
}

/// The state of one task, as its runtime reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskStatus {
    /// The app, service, slot and serial number of the task.
    pub id: TaskId,
    /// The revision of the app for which the task was started.
    pub revision: Revision,
    /// The hash of the settings with which the task was started.
    #[serde(default)]
    pub fingerprint: Fingerprint,
    /// Whether the task is starting, running or has exited.
    pub phase: TaskPhase,
    /// Whether the task is ready, according to its health check or else to whether its port accepts
    /// connections.
    #[serde(default)]
    pub health: Health,
    /// The address at which the gateway reaches each of the service's ports. A container also has
    /// an entry for [`crate::gateway::SAME_PORT_AS_CLIENT`].
    #[serde(default)]
    pub addresses: BTreeMap<u16, SocketAddr>,
    /// Whether the task is known to listen on a port.
    #[serde(default)]
    pub is_listening: bool,
    /// The number of times that the task was restarted after it had exited.
    #[serde(default)]
    pub restarts: u32,
    /// When the task's process started. `None` if it has not started.
    #[serde(default)]
    pub started_at: Option<Timestamp>,
    /// The anonymous volumes that the task mounts, by name.
    #[serde(default)]
    pub unnamed_volumes: BTreeMap<String, UnnamedVolume>,
    /// The path of a container's network namespace file. Each start creates a new namespace.
    #[serde(skip)]
    pub namespace: Option<PathBuf>,
}

/// The stage of a task's lifecycle.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "name", rename_all = "snake_case")]
pub enum TaskPhase {
    /// The task is recorded, but its process is not running yet.
    Starting,
    /// The task's process is running.
    Running,
    /// The task's process has exited, and the runtime will restart it after a delay.
    Restarting {
        /// How the process last exited.
        exit: TaskExit,
    },
    /// The task's process has exited, and the runtime will not restart it.
    Exited {
        /// How the process exited.
        exit: TaskExit,
    },
}

/// The details of how a task's process has exited.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TaskExit {
    /// The exit status, which is 128 plus the signal's number after a signal. `None` if the process
    /// never started, or if its exit was not observed.
    #[serde(default)]
    pub code: Option<i32>,
    /// Why the task could not start, or a note that it ran out of memory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Whether the task exited with status 0 after `docker stop`. Such a status does not mean that
    /// its work is done.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_stopped: bool,
    /// Whether the kernel's OOM killer has caused this exit. It is false if the task survived the
    /// kill of a child process.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_out_of_memory: bool,
    /// When the process exited, if that is known.
    #[serde(default)]
    pub at: Option<Timestamp>,
}

/// The result of a task's health check. Without a check, a task is healthy as soon as its port
/// accepts connections, or as soon as it runs if it has no port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Health {
    /// The check has not succeeded yet.
    #[default]
    Starting,
    /// The check succeeds, so the task is ready for traffic.
    Healthy,
    /// The check has failed too many times.
    Unhealthy,
}

/// One line of a task's output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLine {
    /// When the task wrote the line.
    pub at: Timestamp,
    /// Whether the line went to standard output or to standard error.
    pub stream: LogStream,
    /// The text of the line, without the line ending.
    pub text: String,
}

/// The output stream that a [`LogLine`] was written to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LogStream {
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
}

/// The selection of the log lines to read from a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LogQuery {
    /// The time before which lines are skipped. `None` means from the beginning.
    pub since: Option<Timestamp>,
    /// The maximum number of lines to return from the end of the log. `None` means all.
    pub tail: Option<usize>,
    /// Whether to keep waiting for new lines until the task is removed or exits for good.
    pub follow: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_id_survives_text_even_when_the_service_has_dots() {
        for text in ["shop.web.1.1", "my_shop.api.v2.3.40", "a.b.0.18446744073709551615"] {
            let id: TaskId = text.parse().unwrap();
            assert_eq!(id.to_string(), text);
        }
        let id: TaskId = "my_shop.api.v2.3.40".parse().unwrap();
        assert_eq!(
            (id.app().as_str(), id.service().as_str(), id.slot(), id.serial()),
            ("my_shop", "api.v2", 3, 40)
        );
    }

    #[test]
    fn text_that_could_leave_a_directory_is_no_task_id() {
        let long = format!("{}.web.1.1", "a".repeat(101));
        for text in
            ["", "a.b.1", "../x.b.1.1", "a.../b.1.1", "a.b.01.1", "a.b.1.+1", "a b.c.1.1", &long]
        {
            assert!(text.parse::<TaskId>().is_err(), "{text}");
        }
    }
}
