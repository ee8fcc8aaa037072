//! What the planner knows about an app.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use raptor_model::service::{FailureAction, Placement, paths_overlap};
use raptor_model::{Attempt, Fingerprint, JobRun, JobTrigger, Name, NodeId, Revision};
use serde::{Deserialize, Serialize};

/// A task that ended so often since it last stayed ready is tried on another member.
const FAILING_RESTARTS: u32 = 5;

/// The exit status of a program that nobody saw end.
pub const EXIT_UNKNOWN: i32 = -1;

/// The last run of each replica of each job, by service and slot.
pub type JobRuns = BTreeMap<(String, u32), JobRun>;

/// One app on all members that answer.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AppView {
    pub name: String,
    /// The member that the last deploy talked to.
    pub home: Option<NodeId>,
    /// The member that has the data of each volume or folder.
    pub volumes: BTreeMap<String, NodeId>,
    /// The members to which services move.
    pub moves: BTreeMap<String, NodeId>,
    /// True if members were lost a moment ago. What does not become ready may miss them, so that no attempt
    /// is called failed.
    pub is_member_missing: bool,
    /// True if a member has not said yet whether it could run containers.
    pub awaits_engine: bool,
    /// The reachable members whose report is on its way, or may lack a task because it is older than the document
    /// or than an order.
    pub outdated_reports: BTreeSet<NodeId>,
    /// The members whose report may predate another member's write. It may show a task that was removed before it.
    pub unconfirmed_reports: BTreeSet<NodeId>,
    /// True if neither the members nor the app's tasks have changed for a while.
    pub is_quiet: bool,
    /// The member whose Compose app it replaces, until its first revision is ready.
    pub takeover: Option<NodeId>,
    /// The services that a person has stopped.
    pub stopped: BTreeSet<String>,
    /// By service.
    pub job_triggers: BTreeMap<String, JobTrigger>,
    pub job_runs: JobRuns,
    pub desired: Attempt,
    pub last_good: Option<Revision>,
    pub failed: BTreeSet<Attempt>,
    /// The services of these revisions, by revision and name.
    pub revisions: BTreeMap<Revision, BTreeMap<String, ServiceTarget>>,
    pub tasks: Vec<TaskView>,
    pub fetches: Vec<FetchView>,
}

impl AppView {
    /// Keeps an attempt from failing because of a task that could not be started before the attempt began. The
    /// operator may have removed the cause, and the task's member tries again within seconds.
    pub fn ignore_earlier_start_errors(&mut self, attempt_age: Duration) {
        if !self.is_attempt() {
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

    /// The revision that must run: the desired one, or the last good one if that has failed.
    pub fn target(&self) -> &Revision {
        let has_failed = self.failed.contains(&self.desired);
        match &self.last_good {
            Some(good) if has_failed && self.revisions.contains_key(good) => good,
            _ => self.desired.revision(),
        }
    }

    /// A service of the revision that must run.
    pub(super) fn service(&self, name: &str) -> Option<&ServiceTarget> {
        self.revisions.get(self.target())?.get(name)
    }

    /// All services of the revision that must run.
    pub(super) fn services(&self) -> impl Iterator<Item = (&String, &ServiceTarget)> {
        self.revisions.get(self.target()).into_iter().flatten()
    }

    /// Returns `service` and the services that share its network. All of them run on the same member.
    pub(super) fn network_group<'a>(
        &'a self,
        service: &'a str,
    ) -> impl Iterator<Item = &'a ServiceTarget> {
        let leader =
            self.service(service).and_then(|target| target.beside.as_deref()).unwrap_or(service);
        self.services()
            .filter(move |(name, target)| {
                *name == leader || target.beside.as_deref() == Some(leader)
            })
            .map(|(_, target)| target)
    }

    /// Whether `node` has data of `service`, or of a service that shares its network.
    pub(super) fn has_data_on(&self, service: &str, node: NodeId) -> bool {
        self.network_group(service).any(|target| {
            target.all_binds().any(|resource| self.volumes.get(&resource.key()) == Some(&node))
        })
    }

    /// How far `node` is with the fetch for a replica of the revision that must run. `None` if it has not begun.
    pub(super) fn fetch_state(
        &self,
        service: &str,
        slot: u32,
        node: NodeId,
    ) -> Option<&FetchState> {
        let target = self.service(service)?;
        let fetch = self.fetches.iter().find(|fetch| {
            fetch.service == service
                && fetch.slot == slot
                && fetch.node == node
                && fetch.fingerprint == target.fingerprint
        })?;
        Some(&fetch.state)
    }

    /// Records that `node` has everything for a replica, as a dry run or a simulation assumes.
    pub(super) fn assume_fetched(&mut self, service: &str, slot: u32, node: NodeId) {
        let Some(target) = self.service(service) else { return };
        let fingerprint = target.fingerprint.clone();
        self.fetches.push(FetchView {
            service: service.to_owned(),
            slot,
            node,
            fingerprint,
            state: FetchState::Done,
            has_unnamed_volumes: false,
        });
    }

    /// The memory that each task of a service reserves.
    pub(super) fn reserved_bytes(&self, service: &str) -> u64 {
        self.service(service).map_or(0, |target| target.reserved_memory_bytes)
    }

    /// True if the last good revision asks the same of a service.
    pub(super) fn is_unchanged(&self, service: &str) -> bool {
        self.good_service(service) == self.service(service)
    }

    pub(super) fn good_service(&self, name: &str) -> Option<&ServiceTarget> {
        self.revisions.get(self.last_good.as_ref()?)?.get(name)
    }

    /// True if the revision that must run adds the service, or changes what its tasks run.
    pub(super) fn is_changed(&self, service: &str) -> bool {
        let fingerprint = |target: Option<&ServiceTarget>| target.map(|it| it.fingerprint.clone());
        fingerprint(self.good_service(service)) != fingerprint(self.service(service))
    }

    /// The tasks of a service that run what the revision says.
    pub(super) fn current_tasks<'a>(
        &'a self,
        service: &'a str,
    ) -> impl Iterator<Item = &'a TaskView> {
        let fingerprint = self.service(service).map(|target| &target.fingerprint);
        self.tasks
            .iter()
            .filter(move |task| task.service == service && Some(&task.fingerprint) == fingerprint)
    }

    /// True if a service keeps the tasks of a failed update, because its file says so.
    pub(super) fn is_paused(&self, service: &str) -> bool {
        let desired =
            self.revisions.get(self.desired.revision()).and_then(|services| services.get(service));
        let (Some(new), Some(good)) = (desired, self.good_service(service)) else { return false };
        let is_new =
            |task: &TaskView| task.service == service && task.fingerprint == new.fingerprint;
        self.failed.contains(&self.desired)
            && new.on_failure == FailureAction::Pause
            && new.fingerprint != good.fingerprint
            && self.tasks.iter().any(is_new)
    }

    /// True while it is open whether the desired revision becomes ready.
    pub fn is_attempt(&self) -> bool {
        let is_good = self.last_good.as_ref() == Some(self.desired.revision());
        !is_good && !self.failed.contains(&self.desired)
    }
}

/// What must run of one service.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[allow(clippy::struct_excessive_bools)] // They are independent of each other.
pub struct ServiceTarget {
    pub replicas: u32,
    pub is_global: bool,
    pub needs_docker: bool,
    /// The runtime plug-in that its member must have.
    pub plugin: Option<Name>,
    /// Whether its tasks answer on a port. One that has ended does not, whatever its exit status.
    pub has_ports: bool,
    pub placement: Placement,
    /// Memory that a member must have free for each task.
    pub reserved_memory_bytes: u64,
    /// Identifies what runs. A task with the same fingerprint stays.
    pub fingerprint: Fingerprint,
    /// How many tasks are replaced at a time; 0 for all.
    pub parallelism: u32,
    /// True if the old task must end before the new one starts.
    pub is_stop_first: bool,
    /// Data that its tasks write, and ports on which they listen themselves. An old task must free them
    /// first.
    pub holds: BTreeSet<HostResource>,
    /// What binds all its tasks to one member: each key of [`AppView::volumes`].
    pub binds: BTreeSet<HostResource>,
    /// The service whose network its tasks use. They run on the member of that one.
    pub beside: Option<String>,
    pub needs: Vec<Need>,
    /// How long a task may take until it is ready.
    pub ready_timeout: Duration,
    /// How long the first new task must stay ready before others are replaced.
    pub monitor: Duration,
    /// How long each new task must be ready before the next is replaced.
    pub delay: Duration,
    /// What happens when a new task does not become ready.
    pub on_failure: FailureAction,
    /// Whether its tasks write data that must not get lost.
    pub has_data: bool,
    /// Whether the file itself says how a task shows that it is ready.
    pub has_healthcheck: bool,
    /// The unnamed volumes of each slot. They bind only its task.
    pub slot_binds: BTreeMap<u32, BTreeSet<HostResource>>,
    /// Members that lack a path which it mounts.
    pub lacking: BTreeSet<NodeId>,
    /// The destination of the last `raptor service move` of this service. The next deploy clears it.
    pub moved_to: Option<NodeId>,
    /// None for a server.
    pub job: Option<JobKind>,
    /// Whether ending with status 0 would show it to be a job.
    pub may_be_job: bool,
}

impl ServiceTarget {
    /// The resources that tie any replica of the service to a member.
    pub(super) fn all_binds(&self) -> impl Iterator<Item = &HostResource> {
        self.binds.iter().chain(self.slot_binds.values().flatten())
    }

    /// All that binds the task of a slot to a member.
    pub(super) fn binds_of(&self, slot: u32) -> impl Iterator<Item = &HostResource> {
        self.binds.iter().chain(self.slot_binds.get(&slot).into_iter().flatten())
    }

    /// True if one of its tasks cannot go to another member.
    pub fn is_bound(&self) -> bool {
        !self.binds.is_empty() || !self.slot_binds.is_empty()
    }
}

/// Why a service is a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobKind {
    /// Another service waits for its success, and so does a deploy.
    Awaited,
    /// Only its schedule or a person starts it.
    Scheduled,
    /// It has ended with status 0 before.
    Observed,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum HostResource {
    /// A volume, by its name on the machine.
    Volume(String),
    /// An absolute path, or one of the project folder.
    Folder(String),
    /// The right to run a service that must never run twice.
    Exclusive(String),
    /// A port on which the task itself listens.
    Port(u16),
    /// Ports that a container in the machine's network may open, and that the file does not name.
    UnknownPorts,
}

impl HostResource {
    /// Its key in [`AppView::volumes`].
    pub fn key(&self) -> String {
        match self {
            Self::Volume(name) | Self::Folder(name) | Self::Exclusive(name) => name.clone(),
            Self::Port(port) => port.to_string(),
            Self::UnknownPorts => String::new(),
        }
    }

    /// True if both are or may be the same, or one folder is inside the other.
    pub(super) fn overlaps(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Folder(one), Self::Folder(other)) => paths_overlap(one, other),
            (Self::UnknownPorts, Self::Port(_)) | (Self::Port(_), Self::UnknownPorts) => true,
            _ => self == other,
        }
    }

    /// The members that have it, or a part of it, according to `volumes`.
    pub(super) fn owners<'a>(
        &self,
        volumes: &'a BTreeMap<String, NodeId>,
    ) -> impl Iterator<Item = NodeId> + use<'a> {
        let key = self.key();
        let is_part = move |other: &str| other == key || paths_overlap(other, &key);
        volumes.iter().filter(move |(other, _)| is_part(other)).map(|(_, node)| *node)
    }
}

/// A dependency on another service of the app.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Need {
    pub service: String,
    pub condition: Condition,
    /// Whether it is awaited even after it has failed.
    pub is_required: bool,
}

impl fmt::Display for Need {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = match self.condition {
            Condition::Started => "starts",
            Condition::Ready => "is ready",
            Condition::Completed => "has completed",
        };
        write!(formatter, "waits until {} {state}", self.service)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    Started,
    Ready,
    /// A task has ended with exit status 0.
    Completed,
}

/// A member's download of the image and the files for a task that has not been started yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchView {
    pub service: String,
    pub slot: u32,
    pub node: NodeId,
    pub fingerprint: Fingerprint,
    pub state: FetchState,
    /// Whether the task would get volumes that the Compose file does not name. This is false until the fetch is done.
    pub has_unnamed_volumes: bool,
}

/// How far a fetch is. The texts are for people.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FetchState {
    Running { stage: String },
    Done,
    Failed { reason: String },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskView {
    pub id: String,
    pub node: NodeId,
    pub service: String,
    /// Its number within the service, from 1.
    pub slot: u32,
    pub fingerprint: Fingerprint,
    pub state: TaskState,
    pub traffic: Traffic,
    /// How often its program was started again since it last stayed ready for a while.
    pub restarts: u32,
    /// Data and ports that it uses.
    pub holds: BTreeSet<HostResource>,
    /// Why it is not ready, if that is known.
    pub problem: String,
    pub program: ProgramState,
    /// Time since it was ordered, or since its member's agent started.
    pub age: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProgramState {
    #[default]
    NotBegun,
    /// The member has accepted a cancellation, so the program will never begin.
    Cancelled,
    /// The runtime may have started the program, but has not confirmed that yet.
    Starting,
    Running,
    /// It has run. It may be started again.
    Exited,
}

impl TaskView {
    pub fn is_alive(&self) -> bool {
        !matches!(self.state, TaskState::Ended { .. })
    }

    pub fn is_ending(&self) -> bool {
        self.traffic != Traffic::Open || self.state == TaskState::Stopping
    }

    /// True if its program will never begin.
    pub(super) fn is_cancelled(&self) -> bool {
        self.program == ProgramState::Cancelled
    }

    /// True if it has been tried often enough on its member.
    pub fn is_failing(&self) -> bool {
        matches!(self.state, TaskState::Unready { has_failed: true, .. })
            || self.restarts >= FAILING_RESTARTS
    }

    /// True if it will not become ready in time, or has ended.
    pub(super) fn has_given_up(&self, target: &ServiceTarget) -> bool {
        match self.state {
            TaskState::Unready { lasted, .. } if lasted >= target.ready_timeout => true,
            TaskState::Ended { .. } => true,
            _ => self.is_failing(),
        }
    }

    pub fn is_serving(&self) -> bool {
        matches!(self.state, TaskState::Ready { .. }) && self.traffic == Traffic::Open
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskState {
    /// Its image is fetched, or its container is created. Its program has not run yet.
    Starting,
    /// It starts, restarts, or fails its health check.
    Unready {
        lasted: Duration,
        was_ready: bool,
        /// True if waiting does not help: it cannot be started, or its health check failed too often.
        has_failed: bool,
    },
    /// Its engine has not started it again, as after a boot. It waits for [`super::Step::Resume`].
    Held,
    /// It can take requests.
    Ready { lasted: Duration },
    /// Its program has ended and is not started again.
    Ended { exit_code: i32 },
    /// It was ordered to stop.
    Stopping,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Traffic {
    /// It gets requests as soon as it is ready.
    Open,
    /// It was ordered to drain, and gets requests until the gateway knows.
    DrainPending,
    /// It gets no new requests.
    Draining,
    /// Its last request has ended, or had enough time.
    Drained,
}
