//! The fake runtime of process tasks. A call only records what is requested, and
//! [`Engine::advance`] carries it out later, so a start or a stop completes even if the agent dies
//! meanwhile.
//!
//! A task's command says how it behaves: `sleep N` exits with status 0 after N seconds, `false`
//! fails after a moment, and any other command runs until it is stopped.

use std::collections::BTreeMap;
use std::time::Duration;

use async_trait::async_trait;
use raptor_model::{Health, LogLine, LogQuery, TaskExit, TaskId, TaskPhase, TaskSpec, TaskStatus};
use raptor_runtime::restart::RestartCounter;
use raptor_runtime::{NO_LEASE_EXIT_REASON, TaskError, TaskRuntime};
use raptor_sys::clock::wall_clock;
use raptor_sys::lease_file;
use tokio::sync::{mpsc, watch};

use super::Machine;
use crate::history::Fault;

const READY_AFTER: Duration = Duration::from_millis(200);
/// A crashing task looks healthy at first.
const CRASH_AFTER: Duration = Duration::from_millis(600);
const SHUTDOWN_TIME: Duration = Duration::from_millis(300);
/// The exit status after `SIGKILL`.
const KILLED: i32 = 137;
/// The exit status after `SIGTERM`.
const TERMINATED: i32 = 143;

#[derive(Default)]
pub struct Engine {
    now: Duration,
    tasks: BTreeMap<TaskId, Task>,
    /// After a boot, nothing runs until an agent has opened the runtime.
    lacks_supervisors: bool,
    changes: watch::Sender<()>,
    /// What has happened since the invariants were last checked.
    pub events: Vec<TaskEvent>,
}

pub struct Task {
    pub spec: TaskSpec,
    status: TaskStatus,
    restarts: RestartCounter,
    /// When the process has started, or will start again.
    starts_at: Duration,
    stops_at: Option<Duration>,
}

pub struct TaskEvent {
    pub kind: TaskEventKind,
    pub spec: TaskSpec,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TaskEventKind {
    /// The agent has asked for a new task.
    Created,
    Started,
    Ready,
    /// The gateway has been told to send no more requests to a running task.
    Draining,
    /// The agent has asked a running task to stop.
    Stopping,
    Exited,
    /// A fault or a fence has killed the task's process.
    Killed,
}

impl Engine {
    pub fn running(&self) -> impl Iterator<Item = &Task> {
        self.tasks.values().filter(|task| task.is_running())
    }

    /// Returns the tasks that are running, or that will be restarted.
    pub fn supervised(&self) -> impl Iterator<Item = &Task> {
        self.tasks.values().filter(|task| {
            matches!(task.status.phase, TaskPhase::Running | TaskPhase::Restarting { .. })
        })
    }

    pub fn advance(&mut self, now: Duration) {
        self.now = now;
        if self.lacks_supervisors {
            return;
        }

        for task in self.tasks.values_mut() {
            let was_running = task.is_running();
            if !task.advance(now) {
                continue;
            }

            self.changes.send_replace(());
            if task.is_running() != was_running {
                let kind = if was_running { TaskEventKind::Exited } else { TaskEventKind::Started };
                self.events.push(task.event(kind));
            } else if task.status.health == Health::Healthy {
                self.events.push(task.event(TaskEventKind::Ready));
            }
        }
    }

    pub fn kill_if(&mut self, is_victim: impl Fn(&Task) -> bool) {
        // After a power cut, no supervisor has seen the exit status.
        let code = if self.lacks_supervisors { None } else { Some(KILLED) };
        for task in self.tasks.values_mut().filter(|task| task.is_running() && is_victim(task)) {
            task.exit(self.now, code);
            self.events.push(task.event(TaskEventKind::Killed));
            self.changes.send_replace(());
        }
    }

    pub fn power_off(&mut self) {
        self.lacks_supervisors = true;
        self.kill_if(|_| true);
    }

    pub fn resume_supervisors(&mut self) {
        self.lacks_supervisors = false;
    }

    /// Returns whether the task has stopped for good.
    fn request_stop(&mut self, id: &TaskId) -> bool {
        let Some(task) = self.tasks.get_mut(id) else { return true };
        if task.stops_at.is_none() {
            task.stops_at = Some(self.now + SHUTDOWN_TIME);
            if task.is_running() {
                self.events.push(task.event(TaskEventKind::Stopping));
            }
        }
        matches!(task.status.phase, TaskPhase::Exited { .. })
    }
}

impl Task {
    fn is_running(&self) -> bool {
        self.status.phase == TaskPhase::Running
    }

    pub fn is_stopping(&self) -> bool {
        self.stops_at.is_some()
    }

    pub fn event(&self, kind: TaskEventKind) -> TaskEvent {
        TaskEvent { kind, spec: self.spec.clone() }
    }

    /// Returns whether the status has changed.
    fn advance(&mut self, now: Duration) -> bool {
        let ran_for = now.saturating_sub(self.starts_at);
        match self.status.phase {
            TaskPhase::Exited { .. } => return false,
            _ if self.stops_at.is_some_and(|at| at <= now) => self.exit(now, Some(TERMINATED)),
            TaskPhase::Running => match self.exit_code_after(ran_for) {
                Some(code) => self.exit(now, Some(code)),
                None if ran_for >= READY_AFTER && self.status.health != Health::Healthy => {
                    self.status.health = Health::Healthy;
                }
                None => return false,
            },
            _ if now < self.starts_at || self.is_stopping() => return false,
            _ => return self.start(now),
        }
        true
    }

    fn exit_code_after(&self, ran_for: Duration) -> Option<i32> {
        let command = self.spec.service.command.as_ref()?;
        match command[0].as_str() {
            "false" if ran_for >= CRASH_AFTER => Some(1),
            "sleep" if ran_for.as_secs() >= command[1].parse().unwrap() => Some(0),
            _ => None,
        }
    }

    /// Returns whether the status has changed.
    fn start(&mut self, now: Duration) -> bool {
        if self.spec.lease.as_deref().is_some_and(|lease| !lease_file::is_held(lease)) {
            let exit = TaskExit {
                code: Some(KILLED),
                reason: Some(NO_LEASE_EXIT_REASON.to_owned()),
                ..TaskExit::default()
            };
            let before = std::mem::replace(&mut self.status.phase, TaskPhase::Restarting { exit });
            return before != self.status.phase;
        }

        if self.status.started_at.is_some() {
            self.status.restarts += 1;
        }
        self.status.phase = TaskPhase::Running;
        self.status.started_at = Some(wall_clock());
        self.starts_at = now;
        true
    }

    fn exit(&mut self, now: Duration, code: Option<i32>) {
        let exit = TaskExit { code, ..TaskExit::default() };
        let ran_for = now.saturating_sub(self.starts_at);
        self.status.health = Health::Starting;

        match self.restarts.record_exit_and_backoff(&self.spec.service.restart, code, ran_for) {
            Some(delay) if !self.is_stopping() => {
                self.status.phase = TaskPhase::Restarting { exit };
                self.starts_at = now + delay;
            }
            _ => self.status.phase = TaskPhase::Exited { exit },
        }
    }
}

#[async_trait]
impl TaskRuntime for Machine {
    async fn start(&self, spec: &TaskSpec) -> Result<(), TaskError> {
        self.call_delay(Fault::HangEngine).await;
        let mut engine = self.engine();
        if engine.tasks.contains_key(&spec.id) {
            return Ok(());
        }

        let ports = spec.service.ports.iter().map(|port| port.target);
        let status = TaskStatus {
            id: spec.id.clone(),
            revision: spec.revision.clone(),
            fingerprint: spec.fingerprint.clone(),
            phase: TaskPhase::Starting,
            health: Health::Starting,
            is_listening: !spec.service.ports.is_empty(),
            addresses: ports.map(|port| (port, ([127, 0, 0, 1], port).into())).collect(),
            restarts: 0,
            started_at: None,
            unnamed_volumes: BTreeMap::new(),
            namespace: None,
        };
        let task = Task {
            spec: spec.clone(),
            status,
            restarts: RestartCounter::default(),
            starts_at: engine.now,
            stops_at: None,
        };
        engine.events.push(task.event(TaskEventKind::Created));
        engine.tasks.insert(spec.id.clone(), task);
        Ok(())
    }

    async fn stop(&self, id: &TaskId, _grace: Duration) -> Result<(), TaskError> {
        self.call_delay(Fault::HangEngine).await;
        let mut changes = self.changes();
        while !self.engine().request_stop(id) {
            changes.changed().await.unwrap();
        }
        Ok(())
    }

    async fn remove(&self, id: &TaskId) -> Result<(), TaskError> {
        self.stop(id, Duration::ZERO).await?;
        self.engine().tasks.remove(id);
        Ok(())
    }

    async fn list(&self) -> Result<Vec<TaskStatus>, TaskError> {
        // A slow response is also an outdated response.
        let tasks = self.engine().tasks.values().map(|task| task.status.clone()).collect();
        self.call_delay(Fault::HangEngine).await;
        Ok(tasks)
    }

    fn changes(&self) -> watch::Receiver<()> {
        self.engine().changes.subscribe()
    }

    fn logs(&self, _id: &TaskId, _query: LogQuery) -> mpsc::Receiver<LogLine> {
        mpsc::channel(1).1
    }

    fn exec_command(&self, _id: &TaskId, _argv: &[String], _has_terminal: bool) -> Vec<String> {
        Vec::new()
    }
}
