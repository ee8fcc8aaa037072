//! What the planner knows about an app.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use raptor_model::service::{FailureAction, Placement};
use raptor_model::{Attempt, Fingerprint, NodeId, Revision};
use serde::{Deserialize, Serialize};

use crate::services::desired::is_job;

/// A task that ended so often since it last stayed ready is tried on another member.
const FAILING_RESTARTS: u32 = 5;

/// One app on all members that answer.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AppView {
    pub name: String,
    /// The member that the last deploy talked to. Folders of the machine are there.
    pub home: Option<NodeId>,
    /// The member that has the data of each volume or folder.
    pub volumes: BTreeMap<String, NodeId>,
    /// The members to which services move.
    pub moves: BTreeMap<String, NodeId>,
    /// True if members were lost a moment ago. What does not become ready may miss them, so that no attempt
    /// is called failed.
    pub is_member_missing: bool,
    pub desired: Attempt,
    pub last_good: Option<Revision>,
    pub failed: BTreeSet<Attempt>,
    /// The services of these revisions, by revision and name.
    pub revisions: BTreeMap<Revision, BTreeMap<String, ServiceTarget>>,
    pub tasks: Vec<TaskView>,
}

impl AppView {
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

    /// The memory that each task of a service reserves.
    pub(super) fn reserved_bytes(&self, service: &str) -> u64 {
        self.service(service).map_or(0, |target| target.reserved_memory_bytes)
    }

    /// True if the last good revision asks the same of a service.
    pub(super) fn is_unchanged(&self, service: &str) -> bool {
        self.good_service(service) == self.service(service)
    }

    fn good_service(&self, name: &str) -> Option<&ServiceTarget> {
        self.revisions.get(self.last_good.as_ref()?)?.get(name)
    }

    /// True for a job that ran for the last good revision, and whose member or task has gone since.
    pub(super) fn is_past_job(&self, service: &str) -> bool {
        let good = self.good_service(service).map(|target| &target.fingerprint);
        is_job(service)
            && good == self.service(service).map(|target| &target.fingerprint)
            && !self.tasks.iter().any(|task| task.service == service)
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
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum HostResource {
    /// A volume, by its name on the machine.
    Volume(String),
    Folder(String),
    /// The right to run a service that must never run twice.
    Exclusive(String),
    /// A port on which the task itself listens.
    Port(u16),
}

impl HostResource {
    /// Its key in [`AppView::volumes`].
    pub fn key(&self) -> String {
        match self {
            Self::Volume(name) | Self::Folder(name) | Self::Exclusive(name) => name.clone(),
            Self::Port(port) => port.to_string(),
        }
    }
}

/// A dependency on another service of the app.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Need {
    pub service: String,
    pub condition: Condition,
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
}

impl TaskView {
    pub fn is_alive(&self) -> bool {
        !matches!(self.state, TaskState::Ended { .. })
    }

    pub fn is_ending(&self) -> bool {
        self.traffic != Traffic::Open || self.state == TaskState::Stopping
    }

    /// True if it has been tried often enough on its member.
    pub fn is_failing(&self) -> bool {
        matches!(self.state, TaskState::Unready { has_failed: true, .. })
            || self.restarts >= FAILING_RESTARTS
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
