//! The status of apps, services and tasks, as the coordinator reports it to users.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::exposure::OpenPorts;
use raptor_model::gateway::ListenerError;
use raptor_model::snapshot::VolumeProtectionStatus;
use raptor_model::{
    AppName, Attempt, JobState, Name, Problem, Revision, ServiceName, ServiceSpec, Severity,
    Subject, TaskId, Timestamp,
};
use serde::{Deserialize, Serialize};

use crate::services::plan::Pace;
use crate::services::{DrainState, TaskState};

/// The host that [`ServiceReport::published`] shows for a port that is open on all addresses of the
/// members.
pub const ANY_ADDRESS: &str = "0.0.0.0";

/// The status of one app, as `GET /v1/apps` returns it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AppStatus {
    /// The app's name.
    pub app: AppName,
    /// The members that run the app's tasks.
    pub nodes: Vec<Name>,
    /// The most recently requested deploy attempt: a revision, or `REVISION.N` if that revision is
    /// being retried.
    pub desired: Attempt,
    /// The user who requested the desired attempt, as `USER@HOST`.
    pub by: Option<String>,
    /// The progress of the latest deploy, and the app's overall health.
    pub state: AppState,
    /// True if no work is in progress, so that waiting will not make more tasks ready. See
    /// [`crate::services::ServicePlan::is_settled`].
    #[serde(default)]
    pub is_settled: bool,
    /// Whether the app is changing, and whether that change is within its deadline.
    #[serde(default)]
    pub pace: Pace,
    /// Why the app is not ready, if an error is known.
    pub error: Option<String>,
    /// The service that caused the desired attempt to fail.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_service: Option<ServiceName>,
    /// Whether the desired attempt has failed because no member could run that service.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_no_member: bool,
    /// The last log lines of the task that caused the last attempt to fail.
    pub log: Vec<String>,
    /// The revision that is running or being rolled out.
    pub revision: Revision,
    /// The status of each of the app's services.
    pub services: Vec<ServiceReport>,
    /// The replication status of those volumes that are copied to other members.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<VolumeProtectionStatus>,
    /// The app's problems that cannot be derived from `services`. [`crate::problems`] builds the
    /// complete list.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<Problem>,
}

impl AppStatus {
    /// Describes the services that are down, or returns `None` if there are none. Only the services
    /// in `only` count, unless it is empty.
    pub fn describe_down_services(&self, only: &[ServiceName]) -> Option<String> {
        let mut causes = Vec::new();
        for service in self.services.iter().filter(|service| service.is_down()) {
            if only.is_empty() || only.contains(&service.service) {
                causes.push(format!("{} is not ready: {}", service.service, service.note));
            }
        }
        if causes.is_empty() { None } else { Some(causes.join("; ")) }
    }

    /// Returns false if the coordinator has not responded. The services then have no tasks and no
    /// counts.
    pub fn has_known_tasks(&self) -> bool {
        self.state != AppState::Unreachable
    }

    /// Returns what keeps an app that has never been ready from starting now, if that differs from
    /// the reason for which its deploy has failed. raptor keeps trying, so the cause can change.
    pub fn later_failure(&self) -> Option<String> {
        if self.state != AppState::Failed {
            return None;
        }
        let service = self.blamed_service().filter(|service| !service.is_ready())?;
        let task_notes = service.tasks.iter().map(|task| &task.note);
        let note =
            std::iter::once(&service.note).chain(task_notes).find(|note| !note.is_empty())?;

        if self.error.as_ref()?.contains(note.as_str()) {
            return None;
        }
        Some(format!("{}: {note}", service.service))
    }

    /// Returns the service that caused the last deploy to fail, if one is known.
    pub fn blamed_service(&self) -> Option<&ServiceReport> {
        // Without a response from the coordinator, the app's error is about the coordinator and not
        // about a service.
        if !self.has_known_tasks() {
            return None;
        }
        self.services.iter().find(|service| self.failed_service.as_ref() == Some(&service.service))
    }
}

/// The progress of an app's latest deploy, and the app's overall health.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AppState {
    /// The desired revision is being rolled out.
    Deploying,
    /// All tasks of the desired revision are ready.
    Ready,
    /// The desired revision became ready, but some of its tasks are no longer ready.
    Degraded,
    /// The desired revision did not become ready, and the last good revision is being restored.
    RollingBack,
    /// The desired revision did not become ready, and the last good revision runs again.
    RolledBack,
    /// The first revision did not become ready.
    Failed,
    /// The state is unknown, because the coordinator does not respond or is waiting for another
    /// member.
    Unreachable,
    /// The app has been removed, and its last tasks are stopping.
    Removing,
}

/// The coordinator's reports on all apps, as `GET /v1/apps/reports` returns them.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct AppReports {
    /// The report of each app by name, from the last scheduling round in which the coordinator was
    /// able to make a plan.
    pub by_app: BTreeMap<AppName, AppReport>,
    /// True if the coordinator has been waiting for a member for some seconds. `by_app` is from
    /// before that wait.
    pub is_outdated: bool,
    /// One problem for each member that the coordinator is waiting for, because that member sends
    /// no report or accepts no orders. The status of every app includes these problems.
    pub wait_problems: Vec<Problem>,
}

/// What the coordinator knows about one app.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AppReport {
    /// The revision that the coordinator's plan is rolling out or keeping running.
    pub revision: Revision,
    /// The desired deploy attempt according to the coordinator's copy of the document.
    pub attempt: Attempt,
    /// True if all tasks of `revision` are ready, and no other task receives requests.
    pub is_complete: bool,
    /// True if no work is in progress. See [`crate::services::ServicePlan::is_settled`].
    pub is_settled: bool,
    /// Whether the app is changing, and whether that change is within its deadline.
    pub pace: Pace,
    /// The status of each of the app's services.
    pub services: Vec<ServiceReport>,
    /// The last log lines of the task that caused the last attempt to fail.
    pub log: Vec<String>,
    /// The replication status of those volumes that are copied to other members.
    pub volumes: Vec<VolumeProtectionStatus>,
    /// The app's problems that cannot be derived from `services`.
    pub problems: Vec<Problem>,
}

/// The status of one service of an app.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ServiceReport {
    /// The service's name within its app.
    pub service: ServiceName,
    /// The numbers of ready and desired tasks, or `None` while the coordinator does not respond. In
    /// JSON, `ready` and `replicas` are then `null`.
    #[serde(flatten, with = "nullable_counts")]
    pub counts: Option<TaskCounts>,
    /// Whether the service is stateless, stateful or exclusive.
    pub kind: ServiceKind,
    /// Where the gateways publish the service. Each entry is a URL or `ADDRESS:PORT/PROTOCOL`.
    pub published: Vec<String>,
    /// The members and addresses on which the service's ports are open.
    #[serde(default)]
    pub open: Vec<OpenPorts>,
    /// The part of a request that selects its task, such as `path`. `None` unless the service has
    /// `balance: hash`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hash_key: Option<String>,
    /// The ports that some or all members could not open.
    #[serde(default)]
    pub unpublished: Vec<UnpublishedPort>,
    /// The members that should open a port of the service, and have not yet reported the result.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub opening_on: BTreeSet<Name>,
    /// One problem for each member that runs or should run the service's containers, and whose
    /// Docker engine does not respond.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub engine_problems: BTreeSet<Problem>,
    /// The unreachable members on which the service was last seen. Their tasks are not listed, and
    /// may still be running.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unreachable_nodes: BTreeSet<Name>,
    /// The services and volumes that this service needs in order to start.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub depends_on: BTreeSet<Subject>,
    /// What is wrong with the service, or what it is waiting for. Empty if there is nothing to
    /// report.
    pub note: String,
    /// The last run if the service is a job, or `None` for a long-running service. A job counts as
    /// ready unless it is about to run, is running or has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<JobReport>,
    /// True if one member runs several replicas of the service although another member could take
    /// some.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_uneven: bool,
    /// The service's tasks on the reachable members.
    pub tasks: Vec<TaskReport>,
}

impl ServiceReport {
    /// Returns the desired number of tasks, or `None` if the coordinator has not responded.
    pub fn desired_replicas(&self) -> Option<u32> {
        self.counts.map(|counts| counts.replicas)
    }

    /// Returns true if the service is no job, and none of its wanted tasks is known to be ready.
    pub fn is_down(&self) -> bool {
        self.job.is_none()
            && self.wants_tasks()
            && self.counts.is_some_and(|counts| counts.ready == 0)
    }

    /// Returns true if the service is known to want at least one task.
    pub fn wants_tasks(&self) -> bool {
        self.counts.is_some_and(|counts| counts.replicas > 0)
    }

    /// Returns true if all wanted tasks are known to be ready.
    pub fn is_ready(&self) -> bool {
        self.counts.is_some_and(|counts| counts.ready >= counts.replicas)
    }

    /// Counts the ready replicas of all revisions. [`TaskCounts::ready`] leaves out the tasks that
    /// are being replaced.
    pub fn serving_count(&self) -> usize {
        let is_serving =
            |task: &&TaskReport| task.state == TaskStateSummary::Ready && !task.id.is_one_off();
        self.tasks.iter().filter(is_serving).count()
    }

    /// Returns true if a task may be running that raptor cannot observe. Tasks outlive their agent
    /// and their Docker engine, and keep accepting writes.
    pub fn has_unobservable_tasks(&self) -> bool {
        let lacks_engine = |member: &Name| {
            self.engine_problems.iter().any(|problem| problem.is_about_member(member.as_str()))
        };
        let is_unobservable = |task: &TaskReport| {
            let was_running = task.started_at.is_some() && task.state != TaskStateSummary::Ended;
            task.state == TaskStateSummary::Unknown
                || (task.is_container && was_running && task.node.iter().any(lacks_engine))
        };
        !self.unreachable_nodes.is_empty() || self.tasks.iter().any(is_unobservable)
    }
}

/// How many tasks of a service are ready, and how many it must have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TaskCounts {
    /// The number of ready tasks, without those that are being replaced.
    pub ready: u32,
    /// The desired number of tasks.
    pub replicas: u32,
}

/// Serialises `Option<TaskCounts>` as two keys that are either both numbers or both `null`.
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

/// The schedule of a job, and the state of its last run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent JSON keys")]
pub struct JobReport {
    /// The state of the last run, or `None` if the job has never run. The state is `unknown` while
    /// the member that runs the job is unreachable.
    pub state: Option<JobState>,
    /// When the last run was requested.
    pub at: Option<Timestamp>,
    /// The job's five-field cron expression, or `None` if the job has no schedule.
    pub schedule: Option<String>,
    /// True if the job could not start at its last scheduled time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_missed: bool,
    /// True if the current run takes so long that two later runs have been skipped.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_hanging: bool,
    /// True if `raptor service stop` has paused the job's schedule.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_paused: bool,
    /// True if the job is running now, and either its previous run or the current run of another
    /// replica has failed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_retry: bool,
    /// True if the job's last run was started for a revision that the app no longer runs, for
    /// example before a rollback.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_from_other_revision: bool,
}

/// Whether a service could run on another member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServiceKind {
    /// A stateless service, which writes to no volume or directory and can run on any member.
    Free,
    /// A stateful service, which is tied to the member that has its data.
    Pinned,
    /// An exclusive service, of which two tasks must never run at the same time.
    Single,
}

impl ServiceKind {
    /// Classifies `service` by its specification.
    pub fn of(service: &ServiceSpec) -> Self {
        if service.exclusive {
            Self::Single
        } else if service.has_local_data() {
            Self::Pinned
        } else {
            Self::Free
        }
    }

    /// Returns the word that users see for this kind.
    pub fn name(self) -> &'static str {
        match self {
            Self::Free => "stateless",
            Self::Pinned => "stateful",
            Self::Single => "exclusive",
        }
    }
}

/// The status of one task, as users see it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[allow(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct TaskReport {
    /// The task's id, which includes its app, service and slot.
    pub id: TaskId,
    /// The name of the member that runs the task, if it is known.
    pub node: Option<Name>,
    /// The task's readiness and lifecycle state.
    pub state: TaskStateSummary,
    /// True for a container, false for a process.
    pub is_container: bool,
    /// The app's revision for which the task was started.
    pub revision: Revision,
    /// How many times the task's process has been restarted.
    pub restarts: u32,
    /// When the task's process started, if it has started.
    pub started_at: Option<Timestamp>,
    /// Why the task is not ready. Empty if there is nothing to report.
    pub problem: String,
    /// Messages about changes to the user's files that were not applied when the task started, with
    /// the reasons.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notices: Vec<String>,
    /// What has recently gone wrong, even if the task is ready: its restarts with the last reason,
    /// or a failure to stop it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub note: String,
    /// The severity of what `note` describes, or `None` if it happened long ago.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub severity: Option<Severity>,
    /// True if several attempts to stop the task have failed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unstoppable: bool,
    /// True if the kernel has recently killed the task's process for lack of memory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_out_of_memory: bool,
    /// Whether the task could not be started because a disk of its member is full.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_disk_full: bool,
    /// True during the task's first start, until the `start_period` of its health check is over.
    /// The coordinator sets this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_in_start_period: bool,
    /// True if a `post_start` command has failed, so that the task will never be ready.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_failed_hook: bool,
}

/// A port that some or all members could not publish, with the reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnpublishedPort {
    /// The cause as a sentence for users. It names the affected members, unless all members are
    /// affected.
    pub message: String,
    /// The error that the members' gateways have reported.
    pub cause: ListenerError,
    /// The members whose gateways have reported the error.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub members: BTreeSet<Name>,
    /// True while a task of an earlier revision, which may still be using the port, is stopping.
    #[serde(default)]
    pub awaits_old_task: bool,
    /// Set if the gateway listens on another port instead, to which a web server must forward.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forwarding: Option<ForwardingFault>,
}

/// Why requests for port 80 or 443 are not known to reach the gateway on its own port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ForwardingFault {
    /// The web server does not forward the requests, or changes their host name or path.
    Failed,
    /// The web server asks for a login, which hides where the requests go.
    BehindLogin,
}

/// A one-word summary of a task's [`TaskState`] and [`DrainState`], for users.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TaskStateSummary {
    /// The task has not been ready yet.
    Starting,
    /// The task accepts requests.
    Ready,
    /// The task was ready, but is no longer.
    Unhealthy,
    /// The task receives no new requests.
    Draining,
    /// The task has been ordered to stop.
    Stopping,
    /// The task's process has exited and will not be restarted.
    Ended,
    /// The task's member or Docker engine does not respond.
    Unknown,
}

impl TaskStateSummary {
    /// Summarises the lifecycle state of a task and whether it receives requests.
    pub fn of(state: TaskState, traffic: DrainState) -> Self {
        match (state, traffic) {
            (TaskState::Stopping, _) => Self::Stopping,
            (TaskState::Ended { .. }, _) => Self::Ended,
            (_, DrainState::DrainPending | DrainState::Draining | DrainState::Drained) => {
                Self::Draining
            }
            (TaskState::Ready { .. }, _) => Self::Ready,
            (TaskState::Unready { was_ready: true, .. }, _) => Self::Unhealthy,
            (TaskState::Starting | TaskState::Held | TaskState::Unready { .. }, _) => {
                Self::Starting
            }
        }
    }

    /// Returns the word that users see for this state.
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
