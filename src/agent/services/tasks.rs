//! What the controller remembers about each task: since when it is ready, and whether it drains.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raptor_model::service::{DependencyCondition, HealthTest, RestartCondition};
use raptor_model::{
    AppSpec, Fingerprint, Health, Moment, Revision, ServiceSpec, TaskExit, TaskId, TaskPhase,
    TaskStatus,
};
use raptor_planner::services::{TaskState, Traffic};

/// A task that could not be started is tried again after this time.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Longest time for the open requests of a task that is replaced.
const DRAIN_MAX: Duration = Duration::from_secs(30);

/// The same if its successor waits for its end. New requests wait, too, and its program may finish the open
/// ones after its signal.
const BRIEF_DRAIN_MAX: Duration = Duration::from_secs(1);

/// A task that has been ready for so long has recovered.
const RECOVERY_TIME: Duration = Duration::from_secs(10);

/// A task that ended so often since it last stayed ready is called failing.
const FAILING_RESTARTS: u32 = 5;

/// One task.
#[derive(Debug, Clone, PartialEq)]
#[allow(clippy::struct_excessive_bools)] // They are independent of each other.
pub(super) struct KnownTask {
    /// Its runtime's last word; none while it is being started.
    pub(super) status: Option<TaskStatus>,
    /// Whether it is a container.
    pub(super) is_docker: bool,
    /// The revision of the app with which it was started.
    pub(super) revision: Revision,
    /// What it runs. See [`raptor_planner::services::ServiceTarget::fingerprint`].
    pub(super) fingerprint: Fingerprint,
    /// Its app. The task needs it until it has stopped, when the document may have another or none.
    app: Option<Arc<AppSpec>>,
    /// The port that shows that it is ready, if its service names no other check.
    readiness_port: Option<u16>,
    /// When its runtime starts it again, without a limit.
    comes_back: RestartCondition,
    /// What its start does now, such as pulling the image.
    pub(super) stage: String,
    /// Why it could not be started, and when.
    pub(super) start_error: Option<(String, Moment)>,
    pub(super) is_starting: bool,
    pub(super) is_stopping: bool,
    /// Since when it drains.
    pub(super) draining: Option<Moment>,
    pub(super) is_drained: bool,
    is_ready: bool,
    was_ready: bool,
    /// How its program ended last.
    last_exit: Option<TaskExit>,
    /// How often it had been started again when it last stayed ready, and whether a hook knows that it fails.
    restarts_when_ready: u32,
    is_told: bool,
    /// Since when it is ready or not.
    since: Moment,
    /// How long it was seen not to be ready, in whole seconds.
    unready_for: Duration,
}

impl KnownTask {
    /// A task that this controller starts now.
    pub(super) fn starting(
        now: Moment,
        is_docker: bool,
        revision: &str,
        fingerprint: &str,
    ) -> Self {
        Self {
            status: None,
            is_docker,
            revision: revision.into(),
            fingerprint: fingerprint.into(),
            app: None,
            readiness_port: None,
            comes_back: RestartCondition::Never,
            stage: String::new(),
            start_error: None,
            is_starting: true,
            is_stopping: false,
            draining: None,
            is_drained: false,
            is_ready: false,
            was_ready: false,
            last_exit: None,
            restarts_when_ready: 0,
            is_told: false,
            since: now,
            unready_for: Duration::ZERO,
        }
    }

    /// Notes what its app says about it.
    pub(super) fn set_app(&mut self, id: &TaskId, app: &Arc<AppSpec>) {
        let Some(service) = app.services.get(id.service()) else { return };
        let mut waits =
            app.services.values().filter_map(|other| other.depends_on.get(id.service()));
        let runs_once =
            waits.any(|wait| wait.condition == DependencyCondition::CompletedSuccessfully);
        if service.restart.max_attempts.is_none() && !runs_once {
            self.comes_back = service.restart.condition;
        }
        self.readiness_port =
            service.readiness_port().filter(|_| service.healthcheck.test == HealthTest::Default);
        self.app = Some(Arc::clone(app));
    }

    /// Its service; `id` is its own.
    pub(super) fn service(&self, id: &TaskId) -> Option<&ServiceSpec> {
        self.app.as_ref()?.services.get(id.service())
    }

    fn observe(&mut self, now: Moment, status: TaskStatus) {
        let is_ready = status.phase == TaskPhase::Running && status.health == Health::Healthy;
        let restarts = self.status.as_ref().map(|status| status.restarts);
        let was_new = self.status.as_ref().is_some_and(|known| known.phase == TaskPhase::Starting);
        let has_begun = was_new && status.phase != TaskPhase::Starting;
        // It may have ended and started between two looks.
        if is_ready != self.is_ready || restarts != Some(status.restarts) || has_begun {
            self.since = now;
        }
        self.is_ready = is_ready;
        self.was_ready |= is_ready;
        // What an earlier agent saw is forgotten.
        if is_ready && (restarts.is_none() || now.since(self.since) >= RECOVERY_TIME) {
            (self.restarts_when_ready, self.is_told) = (status.restarts, false);
        }
        if let TaskPhase::Restarting { exit } | TaskPhase::Exited { exit } = &status.phase {
            self.last_exit = Some(exit.clone());
        }
        self.status = Some(status);
    }

    /// Notes that its runtime was asked just now. Only this makes the time of an unready task pass: a busy
    /// engine is silent for seconds, and the task may have become ready meanwhile.
    pub(super) fn note_look(&mut self, now: Moment) {
        let seconds = if self.is_ready { 0 } else { now.since(self.since).as_secs() };
        if !matches!(self.state(now), TaskState::Ended { .. } | TaskState::Starting) {
            self.unready_for = Duration::from_secs(seconds);
        }
    }

    /// How often its program was started again since it last stayed ready.
    pub(super) fn failures(&self) -> u32 {
        let restarts = self.status.as_ref().map_or(0, |status| status.restarts);
        restarts.saturating_sub(self.restarts_when_ready)
    }

    /// True once when it has ended many times without becoming ready.
    pub(super) fn begins_to_fail(&mut self) -> bool {
        let is_new = !self.is_told && self.failures() >= FAILING_RESTARTS;
        self.is_told |= is_new;
        is_new
    }

    /// Its state for the planner.
    pub(super) fn state(&self, now: Moment) -> TaskState {
        let lasted = if self.is_ready { now.since(self.since) } else { self.unready_for };
        let phase = self.status.as_ref().map(|status| &status.phase);
        if self.is_stopping {
            return TaskState::Stopping;
        }
        if let Some(TaskPhase::Exited { exit }) = phase {
            // Nobody saw how it ended: it has failed.
            let exit_code = exit.code.unwrap_or(255);
            return match self.comes_back {
                RestartCondition::OnFailure if exit_code == 0 && exit.reason.is_none() => {
                    TaskState::Ended { exit_code }
                }
                RestartCondition::Never => TaskState::Ended { exit_code },
                // The engine gave up, such as when it could not start the container after a reboot.
                _ => TaskState::Unready { lasted, was_ready: true, has_failed: true },
            };
        }
        if self.is_ready {
            return TaskState::Ready { lasted };
        }
        let is_created = self.is_starting && phase == Some(&TaskPhase::Starting);
        if is_created || (self.status.is_none() && self.start_error.is_none()) {
            return TaskState::Starting;
        }
        let is_unhealthy = self.status.as_ref().is_some_and(|it| it.health == Health::Unhealthy);
        let cannot_start = match phase {
            Some(TaskPhase::Restarting { exit }) => exit.code.is_none() && exit.reason.is_some(),
            _ => self.start_error.is_some(),
        };
        let has_failed = cannot_start || (is_unhealthy && !self.was_ready);
        TaskState::Unready { lasted, was_ready: self.was_ready, has_failed }
    }

    pub(super) fn traffic(&self) -> Traffic {
        match (self.draining, self.is_drained) {
            (None, _) => Traffic::Open,
            (Some(_), false) => Traffic::Draining,
            (Some(_), true) => Traffic::Drained,
        }
    }

    /// Notes how many requests are open. None if the gateway does not know. `is_awaited`: its successor
    /// starts when it has ended.
    pub(super) fn note_open(&mut self, now: Moment, open: Option<u64>, is_awaited: bool) {
        let longest = if is_awaited { BRIEF_DRAIN_MAX } else { DRAIN_MAX };
        if let Some(since) = self.draining {
            self.is_drained |= open == Some(0) || now.since(since) >= longest;
        }
    }

    /// Why it is not ready, in a few words.
    pub(super) fn problem(&self) -> String {
        if let Some((error, _)) = &self.start_error {
            return error.clone();
        }
        let Some(status) = &self.status else { return self.stage.clone() };
        match &status.phase {
            TaskPhase::Restarting { exit } | TaskPhase::Exited { exit } => explain(exit),
            TaskPhase::Starting => "starts".to_owned(),
            TaskPhase::Running if self.is_ready => String::new(),
            TaskPhase::Running if self.failures() > 0 && self.last_exit.is_some() => {
                self.last_exit.as_ref().map(explain).unwrap_or_default()
            }
            TaskPhase::Running => match self.readiness_port {
                // The image may have a check.
                Some(port) if self.is_docker => {
                    format!("its health check or port {port} does not answer")
                }
                Some(port) => format!("port {port} does not accept connections"),
                None if status.health == Health::Unhealthy => "its health check fails".to_owned(),
                None => "its health check does not answer".to_owned(),
            },
        }
    }
}

/// How a program ended, in a few words.
fn explain(exit: &TaskExit) -> String {
    match (&exit.reason, exit.code) {
        (Some(reason), _) => reason.clone(),
        (None, Some(code)) => format!("exited {code}"),
        (None, None) => "ended".to_owned(),
    }
}

/// All tasks of this member.
#[derive(Debug, Default)]
pub(super) struct KnownTasks {
    pub(super) tasks: BTreeMap<TaskId, KnownTask>,
    /// The highest serial of each slot, so that no id is used twice.
    serials: BTreeMap<(String, String, u32), u64>,
}

impl KnownTasks {
    /// Takes over all tasks that a runtime lists.
    pub(super) fn observe(&mut self, now: Moment, is_docker: bool, statuses: Vec<TaskStatus>) {
        let of_runtime = self.tasks.iter().filter(|(_, task)| task.is_docker == is_docker);
        let mut gone: Vec<TaskId> = of_runtime.map(|(id, _)| id.clone()).collect();
        for status in statuses {
            gone.retain(|id| *id != status.id);
            self.remember_serial(&status.id);
            let known = self.tasks.entry(status.id.clone()).or_insert_with(|| KnownTask {
                is_starting: false,
                ..KnownTask::starting(now, is_docker, &status.revision, &status.fingerprint)
            });
            known.observe(now, status);
        }
        for id in gone {
            let Some(task) = self.tasks.get(&id) else { continue };
            let waits = match &task.start_error {
                Some((_, at)) => now.since(*at) < RETRY_INTERVAL,
                None => task.is_starting || task.is_stopping,
            };
            if !waits {
                self.tasks.remove(&id);
            }
        }
    }

    fn remember_serial(&mut self, id: &TaskId) {
        let slot = (id.app().to_owned(), id.service().to_owned(), id.slot());
        let last = self.serials.entry(slot).or_default();
        *last = id.serial().max(*last);
    }

    /// A new id for a task in a slot. `last_serial` is the highest on any member.
    pub(super) fn next_id(
        &mut self,
        app: &str,
        service: &str,
        slot: u32,
        last_serial: u64,
    ) -> Option<TaskId> {
        let key = (app.to_owned(), service.to_owned(), slot);
        let own = self.serials.get(&key).copied().unwrap_or_default();
        let serial = own.max(last_serial).saturating_add(1);
        let id = TaskId::new(app, service, slot, serial).ok()?;
        self.remember_serial(&id);
        Some(id)
    }

    /// The tasks of an app.
    pub(super) fn of<'a>(
        &'a self,
        app: &'a str,
    ) -> impl Iterator<Item = (&'a TaskId, &'a KnownTask)> {
        self.tasks.iter().filter(move |(id, _)| id.app() == app)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(restarts: u32, phase: TaskPhase) -> TaskStatus {
        TaskStatus {
            id: "shop.web.1.1".parse().unwrap(),
            revision: "".into(),
            fingerprint: "".into(),
            phase,
            health: Health::Healthy,
            addresses: BTreeMap::new(),
            restarts,
            started_at: None,
        }
    }

    #[test]
    fn slow_engine_does_not_use_up_the_time_of_a_new_task() {
        let at = |seconds| Moment::at(Duration::from_secs(seconds));
        let unready = |seconds| TaskState::Unready {
            lasted: Duration::from_secs(seconds),
            was_ready: false,
            has_failed: false,
        };
        let mut task = KnownTask::starting(at(0), true, "", "");
        let mut look = |seconds, phase| {
            task.observe(at(seconds), TaskStatus { health: Health::Starting, ..status(0, phase) });
            task.note_look(at(seconds));
            task.state(at(seconds + 7))
        };
        assert_eq!(look(1, TaskPhase::Starting), TaskState::Starting);
        assert_eq!(look(9, TaskPhase::Running), unready(0));
        assert_eq!(look(19, TaskPhase::Running), unready(10));
    }

    #[test]
    fn task_recovers_only_when_it_stays_ready() {
        let exit = TaskExit { code: Some(3), ..TaskExit::default() };
        let at = |seconds| Moment::at(Duration::from_secs(seconds));
        let mut task = KnownTask::starting(at(0), false, "", "");
        for restarts in 0..5 {
            let seconds = u64::from(restarts) * 10;
            task.observe(at(seconds), status(restarts, TaskPhase::Running));
            task.observe(at(seconds + 9), status(restarts, TaskPhase::Running));
            assert_eq!(task.failures(), restarts);
        }
        task.observe(at(60), status(5, TaskPhase::Restarting { exit }));
        assert!(task.begins_to_fail());
        task.observe(at(61), status(5, TaskPhase::Running));
        task.observe(at(71), status(5, TaskPhase::Running));
        assert_eq!((task.failures(), task.begins_to_fail()), (0, false));
    }

    #[test]
    fn task_that_its_runtime_should_have_restarted_has_not_ended_for_good() {
        let exit = TaskExit { code: Some(128), ..TaskExit::default() };
        let now = Moment::START;
        let mut task = KnownTask::starting(now, true, "", "");
        task.observe(now, status(0, TaskPhase::Exited { exit }));
        assert_eq!(task.state(now), TaskState::Ended { exit_code: 128 });
        task.comes_back = RestartCondition::OnFailure;
        assert!(matches!(task.state(now), TaskState::Unready { was_ready: true, .. }));
    }

    #[test]
    fn open_connections_do_not_hold_up_a_successor_that_waits() {
        let at = |seconds| Moment::at(Duration::from_secs(seconds));
        let mut task = KnownTask::starting(at(0), false, "", "");
        task.draining = Some(at(0));
        task.note_open(at(2), Some(1), false);
        assert_eq!(task.traffic(), Traffic::Draining);
        task.note_open(at(2), Some(1), true);
        assert_eq!(task.traffic(), Traffic::Drained);
    }
}
