//! Apps with their services, volumes and certificates, as the agent's API shows them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_model::exposure::{MemberNetwork, OpenPorts};
use raptor_model::gateway::{ListenerError, ListenerReport};
use raptor_model::service::PortProtocol;
use raptor_model::snapshot::{CopyReport, CopyStatus};
use raptor_model::{
    Attempt, Failure, Fingerprint, JobState, LogStream, Name, NodeId, Problem, Reason, Revision,
    ServiceSpec, Severity, Stamp, Subject, TaskId, Timestamp, UnnamedVolume,
};
use raptor_planner::services::evacuation::{FoundVolume, VolumeListing};
use raptor_planner::services::plan::{FetchState, ProgramState};
use raptor_planner::services::survey::DataPlan;
use raptor_planner::services::volumes::AppVolume;
use raptor_planner::services::{TaskState, Traffic};
use serde::{Deserialize, Serialize};

use crate::one_off::CommandOptions;

/// The host in [`ServiceReport::published`] if a port is open on all addresses of the members.
pub const ANY_ADDRESS: &str = "0.0.0.0";

/// `GET /v1/apps`: one app.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AppStatus {
    /// Its name.
    pub app: String,
    /// The members that run its tasks.
    pub nodes: Vec<Name>,
    /// The attempt that somebody wanted last: a revision, or `REVISION.N` when it is tried again.
    pub desired: Attempt,
    /// Who wanted it, as `USER@COMPUTER`.
    pub by: Option<String>,
    /// Whether it is ready.
    pub state: AppState,
    /// True if nothing goes on: what is not ready cannot become so now. See
    /// [`raptor_planner::services::ServicePlan::is_settled`].
    #[serde(default)]
    pub is_settled: bool,
    /// Why it is not.
    pub error: Option<String>,
    /// The service because of which the desired attempt has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_service: Option<String>,
    /// The last lines of the task because of which the last attempt failed.
    pub log: Vec<String>,
    /// The revision that runs, or that is on its way.
    pub revision: Revision,
    /// Its services.
    pub services: Vec<ServiceReport>,
    /// Its volumes that are copied.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<CopyStatus>,
    /// Those that its services do not show. [`crate::problems`] makes the whole list.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<Problem>,
}

impl AppStatus {
    /// Returns false if the coordinator has not responded. The services then have no tasks and no counts.
    pub fn has_known_tasks(&self) -> bool {
        self.state != AppState::Unreachable
    }

    /// Returns the service because of which the last deploy has failed.
    pub fn blamed_service(&self) -> Option<&ServiceReport> {
        // The error is then about the coordinator.
        if !self.has_known_tasks() {
            return None;
        }
        self.services.iter().find(|service| self.failed_service.as_ref() == Some(&service.service))
    }
}

/// How far an app is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AppState {
    /// The desired revision is on its way.
    Deploying,
    /// All tasks of the desired revision are ready.
    Ready,
    /// All tasks were ready, and some are not.
    Degraded,
    /// The desired revision did not become ready; the last good one is on its way back.
    RollingBack,
    /// The desired revision did not become ready; the last good one runs.
    RolledBack,
    /// The first revision did not become ready.
    Failed,
    /// The state is unknown, because the coordinator does not respond or is waiting for another member.
    Unreachable,
    /// It was removed, and its last tasks are ending.
    Removing,
}

/// `GET /v1/apps/reports`: what the coordinator knows about the apps.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct AppReports {
    /// The results of the last round that was able to plan.
    pub by_app: BTreeMap<String, AppReport>,
    /// True if the coordinator has been waiting for a member for some seconds. `by_app` is from before that wait.
    pub is_outdated: bool,
    /// While the coordinator waits, this lists the members that send no report or take no orders. The status of every
    /// app includes these problems.
    pub wait_problems: Vec<Problem>,
}

/// What the coordinator knows about one app.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AppReport {
    /// The revision to which its plan leads.
    pub revision: Revision,
    /// The attempt that the coordinator knows.
    pub attempt: Attempt,
    /// True if all tasks of the revision are ready and no other one takes requests.
    pub is_complete: bool,
    /// See [`raptor_planner::services::ServicePlan::is_settled`].
    pub is_settled: bool,
    /// The services.
    pub services: Vec<ServiceReport>,
    /// The last lines of the task because of which the last attempt failed.
    pub log: Vec<String>,
    pub volumes: Vec<CopyStatus>,
    /// See [`AppStatus::problems`].
    pub problems: Vec<Problem>,
}

/// `POST /v1/apps/{app}/plan`: what would happen if this revision were deployed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanRequest {
    /// The app.
    pub app: String,
    /// The name of the revision.
    pub revision: Revision,
    /// Its canonical JSON.
    pub json: String,
    /// The jobs that the deploy would run.
    #[serde(default)]
    pub jobs: BTreeSet<String>,
    /// What the deploy would record about the app's data.
    #[serde(default)]
    pub data: DataPlan,
    /// The member that the deploy would record as the app's.
    pub node: Option<NodeId>,
}

/// `POST /v1/apps/{app}/command`: how to run a program in a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandRequest {
    /// The app.
    pub app: String,
    /// A service, whose first ready task is chosen, or the id of a task.
    pub target: String,
    /// The program and its arguments.
    pub argv: Vec<String>,
    /// Whether it gets a terminal.
    pub has_terminal: bool,
    /// Its user, folder and variables.
    #[serde(default)]
    pub options: CommandOptions,
}

/// The answer to a [`CommandRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskCommand {
    /// The member on which it must run.
    pub node: NodeId,
    /// The command.
    pub argv: Vec<String>,
}

/// One service.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ServiceReport {
    /// Its name.
    pub service: String,
    /// `None` while the coordinator does not respond. In JSON, `ready` and `replicas` are then `null`.
    #[serde(flatten, with = "nullable_counts")]
    pub counts: Option<TaskCounts>,
    /// Whether it may move.
    pub kind: ServiceKind,
    /// Where the gateways publish it: a URL or `ADDRESS:PORT/PROTOCOL`.
    pub published: Vec<String>,
    /// On which members and addresses its ports are open.
    #[serde(default)]
    pub open: Vec<OpenPorts>,
    /// With `balance: hash`: what chooses the task of a request, such as `path`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hash_key: Option<String>,
    /// The ports that some or all members could not open.
    #[serde(default)]
    pub unpublished: Vec<UnpublishedPort>,
    /// One problem for each member that has or must have its containers, and whose Docker engine does not answer.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub engine_problems: BTreeSet<Problem>,
    /// The unreachable members on which it was last seen. Their tasks are not listed, and may still run.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unreachable_nodes: BTreeSet<Name>,
    /// The services and volumes without which it cannot start.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub depends_on: BTreeSet<Subject>,
    /// What is wrong, or what it waits for.
    pub note: String,
    /// None for a server. A job counts as ready unless it is about to run, runs or has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<JobReport>,
    /// True if one member has several of its replicas that another could take.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_uneven: bool,
    /// Its tasks.
    pub tasks: Vec<TaskReport>,
}

impl ServiceReport {
    /// Returns the number of wanted tasks, if it is known.
    pub fn replicas(&self) -> Option<u32> {
        self.counts.map(|counts| counts.replicas)
    }

    /// Returns true if the service is known to want at least one task.
    pub fn wants_tasks(&self) -> bool {
        self.counts.is_some_and(|counts| counts.replicas > 0)
    }

    /// Returns true if all wanted tasks are known to be ready.
    pub fn is_ready(&self) -> bool {
        self.counts.is_some_and(|counts| counts.ready >= counts.replicas)
    }

    /// Counts the ready replicas of all revisions. [`TaskCounts::ready`] leaves out the tasks that are being replaced.
    pub fn serving_count(&self) -> usize {
        let is_serving =
            |task: &&TaskReport| task.state == ReportedState::Ready && !task.id.is_one_off();
        self.tasks.iter().filter(is_serving).count()
    }
}

/// How many tasks of a service are ready, and how many it must have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TaskCounts {
    pub ready: u32,
    pub replicas: u32,
}

/// Writes `Option<TaskCounts>` as two keys that are both numbers or both `null`.
mod nullable_counts {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::TaskCounts;

    #[derive(Serialize, Deserialize)]
    struct Keys {
        ready: Option<u32>,
        replicas: Option<u32>,
    }

    #[allow(clippy::ref_option, reason = "serde passes a reference to the field")]
    pub(super) fn serialize<S: Serializer>(
        counts: &Option<TaskCounts>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let ready = counts.map(|counts| counts.ready);
        let replicas = counts.map(|counts| counts.replicas);
        Keys { ready, replicas }.serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<TaskCounts>, D::Error> {
        let Keys { ready, replicas } = Keys::deserialize(deserializer)?;
        Ok(ready.zip(replicas).map(|(ready, replicas)| TaskCounts { ready, replicas }))
    }
}

/// The last run of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent JSON keys")]
pub struct JobReport {
    /// None if it has never run. `unknown` also while the member that runs it does not answer.
    pub state: Option<JobState>,
    /// When that run was asked for.
    pub at: Option<Timestamp>,
    /// Its five fields of cron, if the clock starts it.
    pub schedule: Option<String>,
    /// True if it could not begin at its last scheduled time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_missed: bool,
    /// True if `raptor service stop` has paused its schedule.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_paused: bool,
    /// True if the job is running now, and either its previous run or the current run of another replica has failed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_retry: bool,
    /// True if the job's last run was started for a revision that the app no longer runs, for example before a rollback.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_from_other_revision: bool,
}

/// Whether a service could run on another member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServiceKind {
    /// It writes to no volume or folder.
    Free,
    /// Its data is on its member.
    Pinned,
    /// There must never be two.
    Single,
}

impl ServiceKind {
    /// The kind of a service.
    pub fn of(service: &ServiceSpec) -> Self {
        if service.exclusive {
            Self::Single
        } else if service.has_local_data() {
            Self::Pinned
        } else {
            Self::Free
        }
    }

    /// Its name for people.
    pub fn name(self) -> &'static str {
        match self {
            Self::Free => "stateless",
            Self::Pinned => "stateful",
            Self::Single => "exclusive",
        }
    }
}

/// One task.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[allow(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct TaskReport {
    /// Its id.
    pub id: TaskId,
    /// Its member.
    pub node: Option<Name>,
    /// Its state.
    pub state: ReportedState,
    /// True for a container, false for a process.
    pub is_container: bool,
    /// The app's revision with which it was started.
    pub revision: Revision,
    /// How often its program was started again.
    pub restarts: u32,
    /// When its program started.
    pub started_at: Option<Timestamp>,
    /// Why it is not ready.
    pub problem: String,
    /// The changes of the person's files that its start has left out, and why.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notices: Vec<String>,
    /// What has gone wrong lately, also while it is ready: its restarts with the last reason, or its stop.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub note: String,
    /// How bad that is; none if it is long ago.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub severity: Option<Severity>,
    /// True if several attempts to stop it have failed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unstoppable: bool,
    /// True if the kernel has recently killed its program for lack of memory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_out_of_memory: bool,
    /// True during its first start, until the `start_period` of its health check is over. The coordinator sets this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_in_start_period: bool,
}

/// Why some members do not publish a port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnpublishedPort {
    /// The cause, with the members if it is not all.
    pub message: String,
    /// What their gateways have reported.
    pub cause: ListenerError,
    /// The members whose gateways have reported it.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub members: BTreeSet<Name>,
    /// True while a task of an earlier revision that may have the port is ending.
    #[serde(default)]
    pub awaits_old_task: bool,
}

/// The [`TaskState`] and [`Traffic`] of a task in one word, for people.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReportedState {
    /// It has not been ready yet.
    Starting,
    /// It takes requests.
    Ready,
    /// It was ready, and is not any more.
    Unhealthy,
    /// It gets no new requests.
    Draining,
    /// It was ordered to stop.
    Stopping,
    /// Its program has ended and is not started again.
    Ended,
    /// Its engine or its member does not answer.
    Unknown,
}

impl ReportedState {
    /// The word for a task in this state.
    pub fn of(state: TaskState, traffic: Traffic) -> Self {
        match (state, traffic) {
            (TaskState::Stopping, _) => Self::Stopping,
            (TaskState::Ended { .. }, _) => Self::Ended,
            (_, Traffic::DrainPending | Traffic::Draining | Traffic::Drained) => Self::Draining,
            (TaskState::Ready { .. }, _) => Self::Ready,
            (TaskState::Unready { was_ready: true, .. }, _) => Self::Unhealthy,
            (TaskState::Starting | TaskState::Held | TaskState::Unready { .. }, _) => {
                Self::Starting
            }
        }
    }

    /// Its name in the output.
    pub fn name(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Ready => "ready",
            Self::Unhealthy => "unhealthy",
            Self::Draining => "draining",
            Self::Stopping => "stopping",
            Self::Ended => "ended",
            Self::Unknown => "unknown",
        }
    }
}

/// A published port that the member's module `firewall` keeps closed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockedPort {
    /// `APP/SERVICE`.
    pub service: String,
    pub port: u16,
    pub protocol: PortProtocol,
}

/// `GET /v1/apps/member?after=VERSION`: what a member runs. The answer comes when there is something newer
/// than VERSION, or after some seconds. `POST /v1/apps/member` performs [`TaskAction`]s, and answers with the
/// same.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
#[allow(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct MemberReport {
    /// A random number that is new at each start of the agent.
    pub instance: u32,
    /// Grows with each change. Versions of different instances cannot be compared.
    pub version: u64,
    /// Whether it has a Docker engine that answers.
    pub has_docker: bool,
    /// Its runtime plug-ins.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub plugins: BTreeSet<Name>,
    /// Why its engine does not list its containers. Plans go by their last known state.
    pub docker_problem: Option<RuntimeProblem>,
    /// Why the member cannot list its process tasks. The report then has their last known state.
    pub process_problem: Option<RuntimeProblem>,
    /// Why its gateway has not answered, or not taken its listeners, for a long time.
    pub gateway_problem: Option<String>,
    /// Its gateway may not change the machine's network: tasks do not see their clients' addresses.
    #[serde(default)]
    pub is_unprivileged: bool,
    /// Its gateway reads the internet as root.
    #[serde(default)]
    pub is_gateway_root: bool,
    /// Why its containers are not kept from a cloud's metadata service.
    #[serde(default)]
    pub metadata_problem: Option<String>,
    #[serde(default)]
    pub blocked_ports: Vec<BlockedPort>,
    /// Its architecture, as Docker names it.
    pub architecture: String,
    /// Its memory; 0 if unknown.
    pub memory_bytes: u64,
    /// Its tasks.
    pub tasks: Vec<MemberTask>,
    /// What it downloads, or has recently downloaded, for tasks that have not been started yet.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub fetches: Vec<FetchReport>,
    /// The ports that it publishes.
    pub listeners: Vec<ListenerReport>,
    /// The addresses by which it has decided who reaches them.
    pub network: MemberNetwork,
    pub copies: CopyReport,
    /// The stamp of its document.
    pub stamp: Stamp,
}

/// Why a runtime does not list its tasks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum RuntimeProblem {
    /// It is silent, but has not failed.
    #[error("it hangs; restart it there")]
    Hangs,
    /// It is missing, or has answered with this error.
    #[error("{0}")]
    #[serde(untagged)]
    Failed(Failure),
}

impl RuntimeProblem {
    /// Describes this as the problem of the Docker engine on `member`.
    pub fn of_engine(&self, member: &Name) -> Problem {
        let (cause, remedy) = match self {
            Self::Hangs => ("it hangs", "restart it there"),
            Self::Failed(Failure { cause, remedy }) => {
                (cause.as_str(), remedy.as_deref().unwrap_or("restart it"))
            }
        };
        let message = format!("Docker does not answer on {member}: {cause}");
        Problem::new(Reason::EngineUnreachable, [Subject::member(member)], message, remedy)
    }
}

/// A task for the coordinator.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MemberTask {
    /// What people see of it.
    #[serde(flatten)]
    pub report: TaskReport,
    /// What it runs.
    pub fingerprint: Fingerprint,
    /// Its state.
    pub condition: TaskState,
    /// While a new task is watched, for how long the answers of its runtime have shown it ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirmed_for: Option<Duration>,
    #[serde(default)]
    pub program: ProgramState,
    /// Time since it was ordered, or since the agent started.
    #[serde(default)]
    pub age: Duration,
    /// Whether it gets requests.
    pub traffic: Traffic,
    /// How often its program was started again since it last stayed ready.
    pub failures: u32,
    /// Whether it is known to listen on a port.
    #[serde(default)]
    pub is_listening: bool,
    /// Its volumes that the file does not name, by their name on the member.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unnamed_volumes: BTreeMap<String, UnnamedVolume>,
}

/// Names the future task for which a member downloads the image and the files. The fields mean the same as in
/// [`TaskAction::Start`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchOrder {
    pub app: String,
    pub service: String,
    pub slot: u32,
    pub revision: Revision,
    pub fingerprint: Fingerprint,
}

/// How far a member is with a [`FetchOrder`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchReport {
    pub order: FetchOrder,
    pub state: FetchState,
    /// Whether the task would get volumes that the Compose file does not name. This is false until the fetch is done.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_unnamed_volumes: bool,
}

/// What the coordinator tells a member to do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "snake_case")]
pub enum TaskAction {
    /// Downloads what a task needs, without starting the task. Does nothing if the slot already has a fetch.
    Fetch(FetchOrder),
    /// Starts a task. Does nothing if the slot has one with this fingerprint.
    Start {
        /// The app.
        app: String,
        /// The service.
        service: String,
        /// Its number within the service.
        slot: u32,
        /// The highest serial of the slot on any member.
        last_serial: u64,
        /// The revision that describes it.
        revision: Revision,
        /// What the coordinator expects it to run. A member that has another secret or revision waits for the
        /// document.
        fingerprint: Fingerprint,
    },
    /// Starts the program of a task that its engine has left stopped.
    Resume {
        /// The task.
        task: TaskId,
    },
    /// Sends no new requests to a task.
    Drain {
        /// The task.
        task: TaskId,
    },
    /// Ends a task and removes it.
    Stop {
        /// The task.
        task: TaskId,
    },
    /// Keeps the task's program from beginning, or does nothing if it may have begun. A cancelled task is
    /// reported until [`Self::Stop`] arrives, so that the coordinator cannot miss the outcome.
    Cancel {
        /// The task.
        task: TaskId,
    },
}

/// `GET /v1/apps/{app}/logs`: which lines.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LogsRequest {
    /// The app.
    pub app: String,
    /// Only this service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// Only the last lines of each task.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tail: Option<usize>,
    /// Only lines of the last so many milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since_ms: Option<u64>,
    /// Whether to wait for new lines and new tasks.
    pub follow: bool,
    /// Instead, the last lines of tasks that were replaced, moved or removed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub previous: bool,
    /// Instead, the HTTP requests that the gateways got. Their `task` has the slot and the serial 0.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub access: bool,
}

/// One line of the answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogRecord {
    /// The task that wrote it.
    pub task: TaskId,
    /// When.
    pub at: Timestamp,
    /// Where to.
    pub stream: LogStream,
    /// The line.
    pub text: String,
}

/// `GET /v1/volumes`: data that outlives tasks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeReport {
    /// Its name; empty in a row that only says why a member's volumes are unknown.
    pub name: String,
    /// Who keeps it.
    pub driver: VolumeDriver,
    /// The member that has it.
    pub node: Option<Name>,
    /// The folder with its data on that member.
    pub path: String,
    /// The apps whose services use it.
    pub apps: Vec<String>,
    /// The size of its files; none if the agent cannot read them.
    #[serde(default)]
    pub size_bytes: Option<u64>,
    /// Why nothing more is known about it: it is missing, or its member or engine does not answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// True if an app expects it on a member that does not have it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_missing: bool,
    /// True if the volume exists, but has replaced the volume that apps have used, or has lost a written path.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_data: bool,
    /// True if it is known to contain only directories. In a row without a name, true if the member has
    /// never created a Docker volume on request, so that the document knows all of its volumes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_empty: bool,
    /// Identifies its Docker engine. Members on one computer may share it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engine: Option<String>,
}

impl VolumeReport {
    /// Converts the reports of one member into the input of a removal plan.
    pub fn listing<'a>(reports: impl IntoIterator<Item = &'a Self>) -> VolumeListing {
        let mut listing = VolumeListing { is_complete: true, ..VolumeListing::default() };
        for report in reports {
            if report.name.is_empty() {
                listing.is_complete = false;
                listing.may_hide_unused |= !report.is_empty;
            } else if report.error.is_none() {
                listing.found.push(FoundVolume {
                    name: report.name.clone(),
                    engine: report.engine.clone(),
                    is_empty: report.is_empty,
                    lacks_data: report.lacks_data,
                });
            }
        }
        listing
    }

    /// A volume of which only the name is known.
    pub fn named(name: &str, driver: VolumeDriver) -> Self {
        Self {
            name: name.to_owned(),
            driver,
            node: None,
            path: String::new(),
            apps: Vec::new(),
            size_bytes: None,
            error: None,
            is_missing: false,
            lacks_data: false,
            is_empty: false,
            engine: None,
        }
    }
}

/// Who keeps a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeDriver {
    /// The Docker engine, for containers.
    Docker,
    /// raptor, for processes.
    Folder,
}

impl VolumeDriver {
    /// The driver of an app's volume.
    pub fn of(volume: &AppVolume) -> Self {
        if volume.is_container { Self::Docker } else { Self::Folder }
    }
}

/// `POST /v1/volumes` and `DELETE /v1/volumes`: one volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRequest {
    /// Its name.
    pub name: String,
    /// Who keeps it.
    pub driver: VolumeDriver,
    /// The member; none: the one that is asked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<Name>,
}

/// `GET /v1/certificates`: the certificate of a host that is published as `https`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateStatus {
    /// The host.
    pub host: String,
    /// Who issued the certificate, or who was asked for it.
    pub issuer: String,
    /// When it ends; none if there is no certificate.
    pub expires_at: Option<Timestamp>,
    /// When the next one is ordered.
    pub renews_at: Option<Timestamp>,
    /// Why there is no new one.
    pub error: Option<String>,
}

impl CertificateStatus {
    /// The issuer of a certificate that comes from the Compose file.
    pub const OWN: &str = "own";

    /// What visitors notice, or will notice; none if all is well.
    pub fn problem(&self) -> Option<String> {
        let Self { host, expires_at, error, .. } = self;
        match (expires_at, error) {
            (None, None) => Some(format!("{host}: self-signed until its certificate is issued")),
            (None, Some(why)) => Some(format!("{host} has only a self-signed certificate: {why}")),
            (Some(_), None) => None,
            (Some(end), Some(why)) => {
                Some(format!("the certificate of {host} ends at {end} and is not renewed: {why}"))
            }
        }
    }
}
