//! The planner's input for one app: its revisions, its tasks, and the locations of its data.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use raptor_model::service::{FailureAction, Placement};
use raptor_model::{
    AppName, Attempt, DataKey, Fingerprint, JobRun, JobTrigger, Name, NodeId, Revision, ServiceName,
};
use serde::{Deserialize, Serialize};

use crate::services::plan::VolumesFrom;

/// A task that has restarted this many times without staying ready counts as failing, and is tried
/// on another member.
const FAILING_RESTARTS: u32 = 5;

/// The exit status that stands for a process whose exit nobody has observed.
pub const EXIT_UNKNOWN: i32 = -1;

/// The last run of each replica of each job, by service and slot.
pub type JobRuns = BTreeMap<(ServiceName, u32), JobRun>;

/// The desired state of one app, and its tasks on all reachable members.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AppView {
    /// The name of the app.
    pub name: AppName,
    /// The member to which the last deploy connected. Placement prefers it for tasks with
    /// directories, and in a tie.
    pub home: Option<NodeId>,
    /// The owner of each volume, written path and exclusive service.
    pub volumes: BTreeMap<DataKey, NodeId>,
    /// The destination of each `service move` in progress, by service name.
    pub moves: BTreeMap<ServiceName, NodeId>,
    /// Whether members were lost a moment ago. No attempt is declared failed then, because their
    /// absence may be why a task does not become ready.
    pub is_member_missing: bool,
    /// Whether the members and the app's tasks have been unchanged for a while, so that replicas
    /// may be rebalanced.
    pub is_quiet: bool,
    /// The member whose Compose project the app takes over. This is set only until the first
    /// revision is ready.
    pub takeover: Option<NodeId>,
    /// The services that a user has stopped.
    pub stopped: BTreeSet<ServiceName>,
    /// The latest request to run each job, by service name.
    pub job_triggers: BTreeMap<ServiceName, JobTrigger>,
    /// The last recorded run of each job replica.
    pub job_runs: JobRuns,
    /// The latest deploy attempt, which names the revision that the user wants.
    pub desired: Attempt,
    /// The last revision that became ready, or `None` if no revision has.
    pub last_good: Option<Revision>,
    /// The attempts that are recorded as failed.
    pub failed: BTreeSet<Attempt>,
    /// The desired state of the services in each relevant revision, by revision and service name.
    pub revisions: BTreeMap<Revision, BTreeMap<ServiceName, ServiceTarget>>,
    /// The app's tasks, as the members report them.
    pub tasks: Vec<TaskView>,
    /// The downloads for future tasks, as the members report them.
    pub fetches: Vec<FetchView>,
}

impl AppView {
    /// Clears the failure of each task that was created before the current deploy attempt and never
    /// started, so that it does not fail this attempt. The operator may have fixed the cause, and
    /// the task's member retries within seconds.
    pub fn ignore_earlier_start_errors(&mut self, attempt_age: Duration) {
        if !self.is_deploying() {
            return;
        }
        for task in &mut self.tasks {
            if task.age > attempt_age
                && task.program == ProgramState::NotBegun
                && let TaskState::Unready { has_failed, .. } = &mut task.state
            {
                *has_failed = false;
            }
        }
    }

    /// Returns the target revision, which must run: the desired revision, or the last good revision
    /// after a failure.
    pub fn target_revision(&self) -> &Revision {
        let has_failed = self.failed.contains(&self.desired);
        match &self.last_good {
            Some(good) if has_failed && self.revisions.contains_key(good) => good,
            _ => self.desired.revision(),
        }
    }

    /// Returns the service `name` of the target revision.
    pub(super) fn service(&self, name: &ServiceName) -> Option<&ServiceTarget> {
        self.revisions.get(self.target_revision())?.get(name)
    }

    /// Returns all services of the target revision, with their names.
    pub(super) fn services(&self) -> impl Iterator<Item = (&ServiceName, &ServiceTarget)> {
        self.revisions.get(self.target_revision()).into_iter().flatten()
    }

    /// Returns `service` and the services that share its network. All of them run on the same
    /// member.
    pub(super) fn network_group<'a>(
        &'a self,
        service: &'a ServiceName,
    ) -> impl Iterator<Item = &'a ServiceTarget> {
        let leader = self
            .service(service)
            .and_then(|target| target.network_of.as_deref())
            .unwrap_or(service);
        self.services()
            .filter(move |(name, target)| {
                *name == leader || target.network_of.as_deref() == Some(leader)
            })
            .map(|(_, target)| target)
    }

    /// Returns whether `node` has data of `service`, or of a service that shares its network.
    pub(super) fn has_data_on(&self, service: &ServiceName, node: NodeId) -> bool {
        self.network_group(service).any(|target| {
            target.all_pinning_resources().any(|key| self.volumes.get(key) == Some(&node))
        })
    }

    /// Returns the progress of the fetch on `node` for a replica of the target revision, or `None`
    /// if it has not begun.
    pub(super) fn fetch_state(
        &self,
        service: &ServiceName,
        slot: u32,
        node: NodeId,
    ) -> Option<&FetchState> {
        let target = self.service(service)?;
        let fetch = self.fetches.iter().find(|fetch| {
            fetch.service == *service
                && fetch.slot == slot
                && fetch.node == node
                && fetch.fingerprint == target.fingerprint
        })?;
        Some(&fetch.state)
    }

    /// Records that `node` has fetched the image and files for a replica, as a dry run or a
    /// simulation assumes.
    pub(super) fn assume_fetched(&mut self, service: &ServiceName, slot: u32, node: NodeId) {
        let Some(target) = self.service(service) else { return };
        let fingerprint = target.fingerprint.clone();
        self.fetches.push(FetchView {
            service: service.to_owned(),
            slot,
            node,
            fingerprint,
            state: FetchState::Done,
            unnamed_volume_paths: BTreeSet::new(),
        });
    }

    /// Returns the memory that each task of `service` reserves, or 0 for an unknown service.
    pub(super) fn reserved_bytes(&self, service: &ServiceName) -> u64 {
        self.service(service).map_or(0, |target| target.reserved_memory_bytes)
    }

    /// Returns whether all settings of `service` are the same in the target revision and the last
    /// good revision.
    ///
    /// This is stricter than the opposite of [`Self::needs_new_tasks`], which ignores settings such
    /// as the replicas and the placement.
    pub(super) fn has_identical_settings(&self, service: &ServiceName) -> bool {
        self.last_good_service(service) == self.service(service)
    }

    /// Returns the service `name` of the last good revision.
    pub(super) fn last_good_service(&self, name: &ServiceName) -> Option<&ServiceTarget> {
        self.revisions.get(self.last_good.as_ref()?)?.get(name)
    }

    /// Returns whether the target revision adds `service`, or changes what its tasks run.
    pub(super) fn needs_new_tasks(&self, service: &ServiceName) -> bool {
        let fingerprint =
            |target: Option<&ServiceTarget>| target.map(|target| target.fingerprint.clone());
        fingerprint(self.last_good_service(service)) != fingerprint(self.service(service))
    }

    /// Returns the tasks of `service` that match its fingerprint in the target revision.
    pub(super) fn current_tasks<'a>(
        &'a self,
        service: &'a ServiceName,
    ) -> impl Iterator<Item = &'a TaskView> {
        let fingerprint = self.service(service).map(|target| &target.fingerprint);
        self.tasks
            .iter()
            .filter(move |task| task.service == *service && Some(&task.fingerprint) == fingerprint)
    }

    /// Returns whether `service` keeps the tasks of a failed update, because it has
    /// `failure_action: pause`.
    pub(super) fn is_paused(&self, service: &ServiceName) -> bool {
        let desired =
            self.revisions.get(self.desired.revision()).and_then(|services| services.get(service));
        let (Some(new), Some(good)) = (desired, self.last_good_service(service)) else {
            return false;
        };
        let is_new =
            |task: &TaskView| task.service == *service && task.fingerprint == new.fingerprint;
        self.failed.contains(&self.desired)
            && new.on_failure == FailureAction::Pause
            && new.fingerprint != good.fingerprint
            && self.tasks.iter().any(is_new)
    }

    /// Returns whether a deploy is in progress: the desired revision has neither become ready nor
    /// failed.
    pub(super) fn is_deploying(&self) -> bool {
        let is_good = self.last_good.as_ref() == Some(self.desired.revision());
        !is_good && !self.failed.contains(&self.desired)
    }
}

/// The desired state of one service in one revision.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[allow(clippy::struct_excessive_bools)] // They are independent of each other.
pub struct ServiceTarget {
    /// The number of tasks to run. For a global service, this only matters if it is 0, which stops
    /// the service.
    pub replicas: u32,
    /// Whether the service runs one task on every eligible member.
    pub is_global: bool,
    /// Whether the tasks are containers, and so need a member with a Docker engine.
    pub needs_docker: bool,
    /// The runtime plug-in that a member must have to run the service, if any.
    pub plugin: Option<Name>,
    /// Whether the tasks listen on a port. Such a task has failed if it exits, whatever its exit
    /// status.
    pub has_ports: bool,
    /// The rules that select the members which may run the service.
    pub placement: Placement,
    /// The memory that a member must have free for each task.
    pub reserved_memory_bytes: u64,
    /// A hash of what the tasks run. A task with the same fingerprint is not replaced.
    pub fingerprint: Fingerprint,
    /// The number of tasks that an update replaces at a time, or 0 for all at once.
    pub parallelism: u32,
    /// Whether an old task must stop before its replacement starts.
    pub is_stop_first: bool,
    /// The data that the tasks write, and the host ports on which they listen. An old task must
    /// free these first.
    pub holds: BTreeSet<HostResource>,
    /// The resources that tie all tasks to one member. [`AppView::volumes`] has their owners.
    pub binds: BTreeSet<DataKey>,
    /// The service whose network the tasks use, if any. The tasks must run on the member of that
    /// service.
    pub network_of: Option<ServiceName>,
    /// The dependencies that must be met before a task starts.
    pub needs: Vec<ServiceDependency>,
    /// The time that a task may take to become ready.
    pub ready_timeout: Duration,
    /// The time for which the first new task must stay ready before other tasks are replaced.
    pub monitor: Duration,
    /// The time for which each new task must stay ready before the next task is replaced.
    pub delay: Duration,
    /// The time that the Compose file gives a task to exit, or zero if it sets none.
    pub stop_grace: Duration,
    /// The reaction to a new task that does not become ready.
    pub on_failure: FailureAction,
    /// Whether the tasks write data that must not be lost.
    pub has_data: bool,
    /// Whether the Compose file defines a health check for the service.
    pub has_healthcheck: bool,
    /// The unnamed volumes of each slot. They tie only the task of that slot to a member.
    pub slot_binds: BTreeMap<u32, BTreeSet<DataKey>>,
    /// The members that lack an absolute path which the service mounts.
    pub members_lacking_paths: BTreeSet<NodeId>,
    /// The destination of the last `raptor service move` of this service. The next deploy clears
    /// it.
    pub moved_to: Option<NodeId>,
    /// The kind of job, or `None` for a long-running server.
    pub job: Option<JobKind>,
    /// Whether the service would count as a job if its tasks exited with status 0.
    pub may_be_job: bool,
    /// The volumes that the service expects from other services, if it has `volumes_from`.
    pub volumes_from: Option<VolumesFrom>,
    /// The reason why the service cannot run as specified, whatever the members do. A deploy of such
    /// a service fails at once.
    pub defect: Option<String>,
}

impl ServiceTarget {
    /// Returns the resources that tie any replica of the service to a member.
    pub(super) fn all_pinning_resources(&self) -> impl Iterator<Item = &DataKey> {
        self.binds.iter().chain(self.slot_binds.values().flatten())
    }

    /// Returns the resources that tie the task of `slot` to a member.
    pub(super) fn pinning_resources_of(&self, slot: u32) -> impl Iterator<Item = &DataKey> {
        self.binds.iter().chain(self.slot_binds.get(&slot).into_iter().flatten())
    }

    /// Returns whether data or exclusivity ties any task of the service to its member.
    pub fn is_pinned_to_member(&self) -> bool {
        !self.binds.is_empty() || !self.slot_binds.is_empty()
    }
}

/// The reason why a service counts as a job, which runs to completion instead of being kept
/// running.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobKind {
    /// A deploy waits for the job to succeed, because another service waits for it or because its
    /// `mode` declares it as a job.
    Awaited,
    /// Only the job's schedule or a user starts it.
    Scheduled,
    /// The service is not declared as a job, but its tasks have exited with status 0 before.
    Observed,
}

/// Something on a member that a task occupies.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum HostResource {
    /// A volume or a path that the task writes.
    Data(DataKey),
    /// The right to run a service that must never run twice.
    Exclusive(ServiceName),
    /// A port on which the task itself listens.
    Port(u16),
    /// Any ports that a container with host networking may open, although the Compose file does not
    /// list them.
    UnknownPorts,
}

impl HostResource {
    /// Returns whether both resources are or may be the same, or one directory is inside the other.
    pub(super) fn overlaps(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Data(one), Self::Data(other)) => one.overlaps(other),
            (Self::UnknownPorts, Self::Port(_)) | (Self::Port(_), Self::UnknownPorts) => true,
            _ => self == other,
        }
    }
}

/// A dependency on another service of the app.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceDependency {
    /// The name of the service to wait for.
    pub service: ServiceName,
    /// The state that the service must reach.
    pub condition: Condition,
    /// Whether the dependent service keeps waiting even after this dependency has failed.
    pub is_required: bool,
}

impl fmt::Display for ServiceDependency {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = match self.condition {
            Condition::Started => "starts",
            Condition::Ready => "is ready",
            Condition::Completed => "has completed",
        };
        write!(formatter, "waits until {} {state}", self.service)
    }
}

/// The state that a dependency must reach before the dependent service starts, as in `depends_on`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// A task of the dependency has started (`service_started`).
    Started,
    /// A task of the dependency is ready (`service_healthy`).
    Ready,
    /// The dependency has exited with status 0 (`service_completed_successfully`).
    Completed,
}

/// A member's download of the image and the files for a task that has not been started yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchView {
    /// The service of the future task.
    pub service: ServiceName,
    /// The replica number of the future task, starting at 1.
    pub slot: u32,
    /// The member that downloads.
    pub node: NodeId,
    /// The fingerprint of the future task. The planner ignores a fetch for any other version of the
    /// service.
    pub fingerprint: Fingerprint,
    /// The progress of the download.
    pub state: FetchState,
    /// The paths at which the task would get volumes that the Compose file does not name. This is
    /// empty until the fetch is done.
    pub unnamed_volume_paths: BTreeSet<String>,
}

/// The progress of a member's download of an image and files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FetchState {
    /// The download is in progress.
    Running {
        /// A description of the current stage for the user. It may be empty.
        stage: String,
    },
    /// The member has everything that the task needs to start.
    Done,
    /// The member could not get the image or the files.
    Failed {
        /// The error message for the user.
        reason: String,
    },
}

/// The state of one task, as its member has reported it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskView {
    /// The id of the task. After a network partition, tasks on two members may have the same id.
    pub id: String,
    /// The member that has the task.
    pub node: NodeId,
    /// The name of the task's service.
    pub service: ServiceName,
    /// The task's replica number within its service, starting at 1.
    pub slot: u32,
    /// The fingerprint that the service had when the task was started.
    pub fingerprint: Fingerprint,
    /// The task's stage between starting and stopping.
    pub state: TaskState,
    /// Whether the task gets requests or is being drained.
    pub traffic: DrainState,
    /// The number of times that the task's process has restarted since the task last stayed ready
    /// for a while.
    pub restarts: u32,
    /// The data and the host ports that the task occupies.
    pub holds: BTreeSet<HostResource>,
    /// The reason why the task is not ready, or an empty string if no reason is known.
    pub problem: String,
    /// Whether the task's process has started or exited.
    pub program: ProgramState,
    /// The time since the task was ordered, or since its member's agent started.
    pub age: Duration,
    /// Whether a `post_start` command has failed, so that the task will never be ready.
    pub has_failed_hook: bool,
    /// A hash of the last line in the log of a job or an unready task, if it is known.
    pub last_output: Option<u64>,
}

/// The state of a task's main process, which shows whether the task may already have had side
/// effects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProgramState {
    /// The process has never started.
    #[default]
    NotBegun,
    /// The member has accepted a cancellation, so the process will never start.
    Cancelled,
    /// The runtime may have started the process, but has not confirmed that yet.
    Starting,
    /// The runtime has confirmed that the process runs.
    Running,
    /// The process has run and exited. It may be restarted.
    Exited,
}

impl TaskView {
    /// Returns false if the task has exited and will not be restarted.
    pub fn is_alive(&self) -> bool {
        !matches!(self.state, TaskState::Ended { .. })
    }

    /// Returns whether the task is being drained or stopped.
    pub(super) fn is_draining_or_stopping(&self) -> bool {
        self.traffic != DrainState::Open || self.state == TaskState::Stopping
    }

    /// Returns whether the task was cancelled, so that its process will never start.
    pub(super) fn is_cancelled(&self) -> bool {
        self.program == ProgramState::Cancelled
    }

    /// Returns whether the task has failed for good on its member, or keeps restarting there.
    pub(super) fn is_failing(&self) -> bool {
        matches!(self.state, TaskState::Unready { has_failed: true, .. })
            || self.restarts >= FAILING_RESTARTS
    }

    /// Returns whether the task has exited, keeps failing, or has missed the deadline for becoming
    /// ready.
    pub(super) fn has_given_up(&self, target: &ServiceTarget) -> bool {
        match self.state {
            TaskState::Unready { lasted, .. } if lasted >= target.ready_timeout => true,
            TaskState::Ended { .. } => true,
            _ => self.is_failing(),
        }
    }

    /// Returns whether the task is ready and is not being drained.
    pub fn is_serving(&self) -> bool {
        matches!(self.state, TaskState::Ready { .. }) && self.traffic == DrainState::Open
    }
}

/// The stage of a task between its start and its removal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskState {
    /// The image is being fetched, or the container is being created. The process has not run yet.
    Starting,
    /// The task is starting up, restarting, or failing its health check.
    Unready {
        /// The time for which the task has been unready.
        lasted: Duration,
        /// Whether the task has been ready before.
        was_ready: bool,
        /// Whether waiting is pointless, because the task cannot be started or its health check
        /// failed too often.
        has_failed: bool,
    },
    /// The engine has left the task stopped, for example after a reboot. The task waits for
    /// [`super::Step::Resume`].
    Held,
    /// The task can take requests.
    Ready {
        /// The time for which the task has been ready.
        lasted: Duration,
    },
    /// The process has exited and will not be restarted.
    Ended {
        /// The exit status of the process, or [`EXIT_UNKNOWN`].
        exit_code: i32,
    },
    /// The task was ordered to stop.
    Stopping,
}

/// The progress of draining a task, which decides whether the gateway sends requests to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DrainState {
    /// The task gets requests whenever it is ready.
    Open,
    /// The task was ordered to drain, but gets requests until the gateway learns of that.
    DrainPending,
    /// The task gets no new requests, and finishes those in flight.
    Draining,
    /// The task's last request has finished or timed out.
    Drained,
}
