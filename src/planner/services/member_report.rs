//! What a member reports to the coordinator, and the orders that it gets.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_model::exposure::MemberNetwork;
use raptor_model::gateway::ListenerReport;
use raptor_model::service::PortProtocol;
use raptor_model::snapshot::MemberReplicationReport;
use raptor_model::{
    AppName, ErrorWithAdvice, Fingerprint, Name, Revision, SchedulingStamp, ServiceName, TaskId,
    UnnamedVolume,
};
use serde::{Deserialize, Serialize};

use crate::services::plan::{FetchState, ProgramState};
use crate::services::status::TaskReport;
use crate::services::{DrainState, TaskState};

/// A published port that is blocked by the `firewall` module of a member, or because of a
/// `DOCKER-USER` rule that is not understood.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockedPort {
    /// The service that publishes the port, as `APP/SERVICE`.
    pub service: String,
    /// The number of the published port.
    pub port: u16,
    /// The transport protocol of the published port.
    pub protocol: PortProtocol,
    /// The text of the `DOCKER-USER` rule, or `None` if the `firewall` module blocks the port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unclear_rule: Option<String>,
}

/// A member's report to the coordinator about its tasks, runtimes and gateway.
///
/// `GET /v1/apps/member?after=VERSION` returns the report as soon as it differs from `VERSION`, or
/// after some seconds. `POST /v1/apps/member` performs [`TaskAction`]s and then returns the report.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
#[allow(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct MemberReport {
    /// A random number that identifies this run of the agent.
    pub instance: u32,
    /// A counter that increases with each change of the report. Versions of different instances
    /// cannot be compared.
    pub version: u64,
    /// Whether the member has a Docker engine that responds.
    pub has_docker: bool,
    /// The names of the member's runtime plug-ins.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub plugins: BTreeSet<Name>,
    /// Why the Docker engine does not list its containers. The coordinator then plans with their
    /// last known state.
    pub docker_problem: Option<RuntimeProblem>,
    /// Why the member cannot list its process tasks. The report then has their last known state.
    pub process_problem: Option<RuntimeProblem>,
    /// Why the member's gateway has not responded, or has not accepted its listeners, for a long
    /// time.
    pub gateway_problem: Option<String>,
    /// True if the gateway may not change the machine's network configuration. Tasks then do not
    /// see the addresses of their clients.
    #[serde(default)]
    pub is_unprivileged: bool,
    /// True if the gateway handles traffic from the internet while running as root.
    #[serde(default)]
    pub is_gateway_root: bool,
    /// Why the member cannot block its containers' access to the cloud's metadata service.
    #[serde(default)]
    pub metadata_problem: Option<String>,
    /// The published ports that the member's firewall blocks.
    #[serde(default)]
    pub blocked_ports: Vec<BlockedPort>,
    /// The member's CPU architecture as Docker names it, such as `amd64`.
    pub architecture: String,
    /// The member's total memory, or 0 if that is unknown.
    pub memory_bytes: u64,
    /// The tasks on this member.
    pub tasks: Vec<MemberTask>,
    /// The current and recent downloads for tasks that have not been started yet.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub fetches: Vec<FetchReport>,
    /// The ports that the member's gateway publishes.
    pub listeners: Vec<ListenerReport>,
    /// The member's network addresses, from which it has decided who can reach its published ports.
    pub network: MemberNetwork,
    /// The state of the volume snapshots that this member takes or stores.
    pub copies: MemberReplicationReport,
    /// A digest of the scheduling-related writes in the member's document at the time of the
    /// report. It tells the coordinator which state the report is based on.
    pub stamp: SchedulingStamp,
}

/// Why a runtime, such as Docker, cannot list its tasks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum RuntimeProblem {
    /// The runtime neither responds nor returns an error.
    #[error("it hangs; restart it there")]
    Hangs,
    /// The runtime is missing, or has returned this error.
    #[error("{0}")]
    #[serde(untagged)]
    Failed(ErrorWithAdvice),
}

/// One task in a [`MemberReport`], with the details that the coordinator needs for planning.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MemberTask {
    /// The part of the task's status that users see.
    #[serde(flatten)]
    pub report: TaskReport,
    /// A hash of the task's configuration, which tells whether the task must be replaced.
    pub fingerprint: Fingerprint,
    /// The task's lifecycle state, in more detail than [`TaskReport::state`].
    pub condition: TaskState,
    /// How long the runtime has confirmed that the task is ready. This is only set while a newly
    /// ready task is still being monitored for failures.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirmed_for: Option<Duration>,
    /// The state of the task's process, as opposed to its readiness.
    #[serde(default)]
    pub program: ProgramState,
    /// The time since the task was ordered, or since the agent started.
    #[serde(default)]
    pub age: Duration,
    /// Whether the gateways send requests to the task.
    pub traffic: DrainState,
    /// How many times the task's process has been restarted since the task last stayed ready.
    pub failures: u32,
    /// A hash of the last line in the log of a job or an unready task, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_output: Option<u64>,
    /// Whether the task is known to listen on a port.
    #[serde(default)]
    pub is_listening: bool,
    /// The task's anonymous volumes, which the Compose file does not name. The key is a volume's
    /// name on the member.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unnamed_volumes: BTreeMap<String, UnnamedVolume>,
}

/// An order to download the image and the files of a task that will be started later.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchOrder {
    /// The name of the task's app.
    pub app: AppName,
    /// The name of the task's service.
    pub service: ServiceName,
    /// The task's replica number within the service.
    pub slot: u32,
    /// The revision that specifies the task.
    pub revision: Revision,
    /// The hash of the configuration that the coordinator expects the task to have.
    pub fingerprint: Fingerprint,
}

/// A member's progress on a [`FetchOrder`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchReport {
    /// The order that started the download.
    pub order: FetchOrder,
    /// How far the download has got.
    pub state: FetchState,
    /// The paths at which the task would get volumes that the Compose file does not name. This is
    /// empty until the fetch is done.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unnamed_volume_paths: BTreeSet<String>,
}

/// An order from the coordinator to a member about one task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "snake_case")]
pub enum TaskAction {
    /// Downloads what a task needs, without starting the task. Does nothing if a download for the
    /// same replica exists already.
    Fetch(FetchOrder),
    /// Starts a task. Does nothing if the replica already has a task with this fingerprint (the
    /// hash of its configuration).
    Start {
        /// The name of the task's app.
        app: AppName,
        /// The name of the task's service.
        service: ServiceName,
        /// The task's replica number within the service.
        slot: u32,
        /// The highest sequence number that a task of this replica has had on any member.
        last_serial: u64,
        /// The revision that specifies the task.
        revision: Revision,
        /// The hash of the configuration that the coordinator expects the task to have. A member
        /// that computes another hash has a different secret or revision, and waits for the
        /// document to catch up.
        fingerprint: Fingerprint,
    },
    /// Starts the process of a task that the Docker engine has left stopped.
    Resume {
        /// The task to resume.
        task: TaskId,
    },
    /// Stops sending new requests to a task.
    Drain {
        /// The task to drain.
        task: TaskId,
    },
    /// Stops a task and removes it.
    Stop {
        /// The task to stop.
        task: TaskId,
    },
    /// Prevents a task's process from starting, or does nothing if the process may have started.
    ///
    /// A cancelled task is reported until [`Self::Stop`] arrives, so that the coordinator cannot
    /// miss the outcome.
    Cancel {
        /// The task to cancel.
        task: TaskId,
    },
}
