//! Tasks: one running copy of a service, as the planner orders it and a runtime reports it.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::app::{Fingerprint, Revision, UnnamedVolume};
use crate::cluster::ClusterId;
use crate::service::{NetworkSpec, ServiceSpec, VolumeSpec};
use crate::time::Timestamp;

/// Longest name of an app or service. Ids become names of folders and containers.
const NAME_LENGTH_MAX: usize = 100;

/// Id of a task: `APP.SERVICE.SLOT.SERIAL`. It is chosen before the task is started, and a runtime starts
/// each id once.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TaskId {
    app: String,
    service: String,
    slot: u32,
    serial: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not the id of a task (APP.SERVICE.SLOT.SERIAL)")]
pub struct TaskIdError {
    text: String,
}

impl TaskId {
    /// The id of the `serial`-th task in `slot` (from 1) of a service.
    pub fn new(app: &str, service: &str, slot: u32, serial: u64) -> Result<Self, TaskIdError> {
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

    pub fn app(&self) -> &str {
        &self.app
    }

    pub fn service(&self) -> &str {
        &self.service
    }

    /// Which of the service's replicas it is.
    pub fn slot(&self) -> u32 {
        self.slot
    }

    /// True for a task of `service run`. It is no replica.
    pub fn is_one_off(&self) -> bool {
        self.slot == 0
    }

    /// Which task of the slot it is: an update replaces a task by one with a higher number.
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
        // The name of a service may contain dots.
        let parse = || {
            let (app, rest) = text.split_once('.')?;
            let mut parts = rest.rsplitn(3, '.');
            let (serial, slot, service) = (parts.next()?, parts.next()?, parts.next()?);
            Self::new(app, service, slot.parse().ok()?, serial.parse().ok()?).ok()
        };
        let id = parse().filter(|id| id.to_string() == text);
        id.ok_or_else(|| TaskIdError { text: text.chars().take(2 * NAME_LENGTH_MAX).collect() })
    }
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

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskSpec {
    pub id: TaskId,
    pub cluster: ClusterId,
    pub revision: Revision,
    #[serde(default)]
    pub fingerprint: Fingerprint,
    /// Its service. [`Self::environment`] replaces the variables in it.
    pub service: ServiceSpec,
    /// The app's volumes that the service mounts, by key.
    #[serde(default)]
    pub volumes: BTreeMap<String, VolumeSpec>,
    /// Those of them that the file does not name. Their key is their name.
    #[serde(default)]
    pub unnamed_volumes: BTreeMap<String, UnnamedVolume>,
    /// The app's networks that the service joins, by key.
    #[serde(default)]
    pub networks: BTreeMap<String, NetworkSpec>,
    /// Where the paths of the project folder, the inline configs and the pins of nested mounts are on this
    /// machine, by the target of their mount.
    #[serde(default)]
    pub carried: BTreeMap<String, PathBuf>,
    /// Environment variables. For a container, they include the values of secrets.
    #[serde(default)]
    pub environment: BTreeMap<String, String>,
    /// For a process, the file in memory with the environment variables whose values are secrets, as a JSON
    /// object. They are kept apart because this specification is written to disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_variables: Option<PathBuf>,
    /// The folder with the service's secrets: one file for each, named as the secret, with its final mode and
    /// owner.
    #[serde(default)]
    pub secrets: Option<PathBuf>,
    /// A folder with a `config.json` of the Docker client, whose logins are used to pull the image.
    #[serde(default)]
    pub registry_logins: Option<PathBuf>,
    /// Names that the task finds at fixed addresses, such as other services at the gateway.
    #[serde(default)]
    pub hosts: BTreeMap<String, IpAddr>,
    /// The file that says until when its member may run it, if its data fails over.
    #[serde(default)]
    pub lease: Option<PathBuf>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskStatus {
    pub id: TaskId,
    pub revision: Revision,
    #[serde(default)]
    pub fingerprint: Fingerprint,
    pub phase: TaskPhase,
    /// Whether it is ready, as its health check says; without one, whether its port accepts.
    #[serde(default)]
    pub health: Health,
    /// Where the gateway reaches it, by the port that the service names. A container is also reached on
    /// [`crate::gateway::EVERY_PORT`].
    #[serde(default)]
    pub addresses: BTreeMap<u16, SocketAddr>,
    /// Whether it is known to listen on a port.
    #[serde(default)]
    pub is_listening: bool,
    /// How often it was started again after it had ended.
    #[serde(default)]
    pub restarts: u32,
    #[serde(default)]
    pub started_at: Option<Timestamp>,
    #[serde(default)]
    pub unnamed_volumes: BTreeMap<String, UnnamedVolume>,
    /// The file of a container's network namespace. Each start makes another.
    #[serde(skip)]
    pub namespace: Option<PathBuf>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "name", rename_all = "snake_case")]
pub enum TaskPhase {
    /// It is recorded, and its program does not run yet.
    Starting,
    Running,
    /// Its program ended, and the runtime starts it again after a pause.
    Restarting {
        exit: TaskExit,
    },
    /// Its program ended, and the runtime does not start it again.
    Exited {
        exit: TaskExit,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TaskExit {
    /// Its exit status; 128 and the signal's number after a signal. None if it never started, or if nobody
    /// saw it end.
    #[serde(default)]
    pub code: Option<i32>,
    /// Why it could not start, or that it ran out of memory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// True if its status 0 followed `docker stop`, and so does not say that its work is done.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_stopped: bool,
    /// Whether the kernel's OOM killer has caused this exit. It is false if the task survived the kill of a child process.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_out_of_memory: bool,
    #[serde(default)]
    pub at: Option<Timestamp>,
}

/// What the health check of a task says. Without a check, the task is healthy as soon as its port accepts
/// connections, or as it runs if it has no port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Health {
    /// It has not succeeded yet.
    #[default]
    Starting,
    Healthy,
    /// It failed too often.
    Unhealthy,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLine {
    pub at: Timestamp,
    pub stream: LogStream,
    /// The line without its end.
    pub text: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LogStream {
    Stdout,
    Stderr,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LogQuery {
    pub since: Option<Timestamp>,
    /// Only this many of the last lines.
    pub tail: Option<usize>,
    /// Whether to wait for new lines until the task is removed or ends for good.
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
        assert_eq!((id.app(), id.service(), id.slot(), id.serial()), ("my_shop", "api.v2", 3, 40));
    }

    #[test]
    fn text_that_could_leave_a_folder_is_no_task_id() {
        let long = format!("{}.web.1.1", "a".repeat(101));
        for text in
            ["", "a.b.1", "../x.b.1.1", "a.../b.1.1", "a.b.01.1", "a.b.1.+1", "a b.c.1.1", &long]
        {
            assert!(text.parse::<TaskId>().is_err(), "{text}");
        }
    }
}
