//! Tracks the state of each task on this member, from its orders, its runner's progress and its
//! runtime's status. The member's report for the coordinator is derived from that state.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use raptor_api::error::format_error_chain;
use raptor_model::exposure::MemberNetwork;
use raptor_model::gateway::ListenerReport;
use raptor_model::service::{HealthTest, RestartCondition};
use raptor_model::snapshot::MemberReplicationReport;
use raptor_model::{
    AppName, AppSpec, Fingerprint, Health, Moment, Name, Revision, SchedulingStamp, ServiceName,
    ServiceSpec, Severity, TaskExit, TaskId, TaskPhase, TaskStatus,
};
use raptor_planner::services::desired::min_ready_time;
use raptor_planner::services::member_report::{
    BlockedPort, FetchReport, MemberReport, MemberTask, RuntimeProblem,
};
use raptor_planner::services::plan::{EXIT_UNKNOWN, ProgramState};
use raptor_planner::services::status::{TaskReport, TaskStateSummary};
use raptor_planner::services::{DrainState, TaskState};
use raptor_runtime::RuntimeKind;
use raptor_sys::error::is_full_disk;
use raptor_sys::os::total_memory;

use crate::ingress::publish::RoutedTask;
use crate::tasks::restarts::Restarts;
use crate::tasks::runner::PostStart;

/// How long a task must stay ready to count as recovered from its restarts.
const RECOVERY_TIME: Duration = Duration::from_secs(10);

/// A task counts as failing after this many restarts, either since it last recovered or within a
/// few minutes.
const FAILING_RESTARTS: u32 = 5;

/// The number of failed attempts to stop a task after which the task is reported as a problem.
const FAILING_STOPS: u32 = 3;

/// How long an unready task is reported as starting before its health check is blamed. Even a task
/// without a health check or a port may be unready for this long.
const FIRST_CHECK_TIME: Duration = Duration::from_secs(5);

/// How long a task is polled after it became ready, because it may still open more ports.
const SETTLING_TIME: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How often to poll a task that is still monitored after [`SETTLING_TIME`].
/// `update_config.monitor` can last for hours.
const LONG_WATCH_POLL_INTERVAL: Duration = Duration::from_secs(3);

/// Why a task could not be started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StartFailure {
    pub(crate) message: String,
    is_disk_full: bool,
}

impl StartFailure {
    pub(crate) fn new(error: &(dyn std::error::Error + 'static)) -> Self {
        Self { message: format_error_chain(error), is_disk_full: is_full_disk(error) }
    }
}

/// Everything that this member knows about one task. The task manager and the task's runner share
/// this state.
#[derive(Debug, Clone, PartialEq)]
#[allow(clippy::struct_excessive_bools)] // They are independent of each other.
pub(crate) struct KnownTask {
    pub(crate) id: TaskId,
    pub(crate) runtime: RuntimeKind,
    /// The revision with which the task was started.
    pub(crate) revision: Revision,
    pub(crate) fingerprint: Fingerprint,
    /// The definition of the task's app. The task needs it until it has stopped, even if the
    /// document has changed or removed the app by then.
    app: Option<Arc<AppSpec>>,
    /// The ports that are probed for readiness if the service defines no health check.
    readiness_ports: Vec<u16>,
    /// The condition under which the runtime restarts the task without a limit. This is `Never` for
    /// a job, and for a service with `max_attempts`.
    unlimited_restart: RestartCondition,
    pub(crate) is_job: bool,
    created: Moment,

    // Orders for the runner.
    /// The host names that resolve to the gateway. The runner does not create the task while this
    /// is `None`.
    pub(crate) hosts: Option<BTreeMap<String, IpAddr>>,
    /// The number of the first gateway routing table that marks the task as draining.
    pub(crate) drain_table: Option<u64>,
    pub(crate) is_stopping: bool,
    pub(crate) must_resume: bool,
    /// Whether the task has stayed ready since it was last started. If not, it is replaced instead
    /// of resumed.
    pub(crate) may_resume: bool,

    // The runner's progress.
    pub(crate) is_starting: bool,
    /// The state of the task's process until the runtime confirms its start. The state leaves
    /// `NotBegun` only once, so either the start or a cancellation wins.
    unconfirmed_program: ProgramState,
    /// Whether the task may run only under a volume lease. This is known only if this agent has
    /// started the task.
    pub(crate) needs_lease: bool,
    /// See [`FetchReport::unnamed_volume_paths`]. Only a fetch sets this.
    pub(crate) unnamed_volume_paths: BTreeSet<String>,
    pub(crate) post_start: PostStart,
    /// See [`MemberTask::last_output`].
    pub(crate) last_output: Option<u64>,
    /// A description of the current step of the task's start, such as pulling the image.
    pub(crate) stage: String,
    pub(crate) start_error: Option<StartFailure>,
    pub(crate) notices: Vec<String>,
    pub(crate) traffic: DrainState,
    /// The number of failed attempts to stop the task.
    failed_stops: u32,
    /// The error of the last failed attempt to stop the task.
    last_stop_error: String,

    // The status from the runtime.
    pub(crate) status: Option<TaskStatus>,
    is_ready: bool,
    /// How long the runtime has confirmed that the task is ready, in whole seconds; see
    /// [`MemberTask::confirmed_for`].
    confirmed_for: Option<Duration>,
    was_ready: bool,
    last_exit: Option<TaskExit>,
    recent_restarts: Restarts,
    /// The task's restart count when it last stayed ready for [`RECOVERY_TIME`].
    restarts_when_ready: u32,
    is_failure_notified: bool,
    /// When the task last started, or changed between ready and unready.
    since: Moment,
    /// How long the task has been observed to be unready. This is rounded down to whole seconds, so
    /// that not every listing causes a new report.
    unready_for: Duration,
}

impl KnownTask {
    pub(crate) fn new(
        now: Moment,
        id: TaskId,
        runtime: RuntimeKind,
        revision: Revision,
        fingerprint: Fingerprint,
    ) -> Self {
        Self {
            id,
            runtime,
            revision,
            fingerprint,
            app: None,
            readiness_ports: Vec::new(),
            unlimited_restart: RestartCondition::Never,
            is_job: false,
            created: now,
            hosts: None,
            drain_table: None,
            is_stopping: false,
            must_resume: false,
            may_resume: false,
            is_starting: true,
            unconfirmed_program: ProgramState::NotBegun,
            needs_lease: false,
            unnamed_volume_paths: BTreeSet::new(),
            post_start: PostStart::Done,
            last_output: None,
            stage: String::new(),
            start_error: None,
            notices: Vec::new(),
            traffic: DrainState::Open,
            failed_stops: 0,
            last_stop_error: String::new(),
            status: None,
            is_ready: false,
            confirmed_for: None,
            was_ready: false,
            last_exit: None,
            recent_restarts: Restarts::default(),
            restarts_when_ready: 0,
            is_failure_notified: false,
            since: now,
            unready_for: Duration::ZERO,
        }
    }

    /// Creates the state of a task that an earlier agent has started.
    pub(crate) fn adopted(now: Moment, runtime: RuntimeKind, status: TaskStatus) -> Self {
        let revision = status.revision.clone();
        let fingerprint = status.fingerprint.clone();
        let mut task = Self::new(now, status.id.clone(), runtime, revision, fingerprint);
        task.is_starting = status.phase == TaskPhase::Starting;
        task.hosts = Some(BTreeMap::new());
        task.begin_unless_cancelled();
        task.may_resume = true;
        task.record_status(now, status, Duration::ZERO);
        task
    }

    /// Returns a copy of this task in the state that it had just before it became ready.
    pub(crate) fn before_ready(&self) -> Self {
        Self { is_ready: false, was_ready: false, confirmed_for: None, ..self.clone() }
    }

    /// Stores the definition of the task's app. Does nothing if `app` lacks the task's service.
    pub(crate) fn set_app(&mut self, app: &Arc<AppSpec>, is_job: bool) {
        let name = self.id.service();
        let Some(service) = app.services.get(name) else { return };
        self.is_job = is_job;
        if service.restart.max_attempts.is_none() && !is_job {
            self.unlimited_restart = service.restart.condition;
        }
        if matches!(service.healthcheck.test, HealthTest::Default | HealthTest::Disabled) {
            self.readiness_ports = service.readiness_ports();
        }
        self.app = Some(Arc::clone(app));
    }

    pub(crate) fn app(&self) -> Option<&AppSpec> {
        self.app.as_deref()
    }

    /// Returns a shared pointer to the definition of the task's app, which a caller can keep across
    /// an `await`.
    pub(crate) fn shared_app(&self) -> Option<Arc<AppSpec>> {
        self.app.clone()
    }

    pub(crate) fn service(&self) -> Option<&ServiceSpec> {
        self.app()?.services.get(self.id.service())
    }

    /// Returns whether the task's process has exited, and neither the runtime nor the coordinator
    /// will restart it.
    pub(crate) fn is_finished(&self) -> bool {
        let (Some(TaskPhase::Exited { exit }), Some(service)) = (self.phase(), self.service())
        else {
            return false;
        };
        // A restart of Docker gives a failed job more attempts. It also resumes any other service,
        // whose exit may have been part of a shutdown.
        match service.restart.condition {
            RestartCondition::Never => true,
            RestartCondition::OnFailure => self.is_job && exit.code == Some(0),
            RestartCondition::Unset | RestartCondition::Always => self.is_job,
        }
    }

    /// Returns the information that the gateway needs to route traffic to this task.
    pub(crate) fn routing_state(&self, now: Moment) -> RoutedTask {
        RoutedTask {
            id: self.id.clone(),
            traffic: self.traffic,
            is_running: self.phase() == Some(&TaskPhase::Running),
            is_ready: matches!(self.state(now), TaskState::Ready { .. }),
            ports: self.service().map_or_default(|service| service.ports.clone()),
            addresses: self.status.as_ref().map_or_default(|status| status.addresses.clone()),
        }
    }

    pub(crate) fn phase(&self) -> Option<&TaskPhase> {
        self.status.as_ref().map(|status| &status.phase)
    }

    pub(crate) fn drain(&mut self) {
        if self.traffic == DrainState::Open {
            self.traffic = DrainState::Draining;
        }
    }

    pub(crate) fn resume(&mut self) {
        self.must_resume = true;
    }

    pub(crate) fn stop(&mut self) {
        self.is_stopping = true;
    }

    /// Prevents the task's process from starting. Does nothing if the start has already begun.
    pub(crate) fn cancel_start(&mut self) {
        if self.unconfirmed_program == ProgramState::NotBegun {
            self.unconfirmed_program = ProgramState::Cancelled;
        }
    }

    pub(crate) fn begin_unless_cancelled(&mut self) {
        if !self.is_cancelled() {
            self.unconfirmed_program = ProgramState::Starting;
        }
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.unconfirmed_program == ProgramState::Cancelled
    }

    /// Updates the task from the `status` that its runtime has reported up to `delay` ago. The time
    /// since then counts neither as ready nor as unready, because the task may have crashed or
    /// recovered meanwhile.
    pub(crate) fn record_status(&mut self, now: Moment, status: TaskStatus, delay: Duration) {
        let observed_at = Moment::at(now.elapsed().saturating_sub(delay));
        let is_ready = status.phase == TaskPhase::Running
            && status.health == Health::Healthy
            && self.post_start == PostStart::Done;
        let restarts = self.status.as_ref().map(|status| status.restarts);
        let has_begun =
            self.phase() == Some(&TaskPhase::Starting) && status.phase != TaskPhase::Starting;

        // A changed restart count means that the task has exited and restarted between two
        // listings.
        if is_ready != self.is_ready || restarts != Some(status.restarts) || has_begun {
            self.since = now;
        }
        // The time to become ready begins after the `post_start` commands.
        if self.post_start == PostStart::Running {
            self.since = now;
        }
        self.is_ready = is_ready;

        // The service of an adopted task is unknown at first.
        let watch_time = self.service().map_or(SETTLING_TIME, min_ready_time);
        let lasted = observed_at.since(self.since);
        self.confirmed_for = if is_ready && lasted < watch_time {
            Some(Duration::from_secs(lasted.as_secs()))
        } else {
            None
        };
        self.was_ready |= is_ready;
        self.may_resume |= is_ready && lasted >= RECOVERY_TIME;
        // Restarts from before this agent's first listing do not count as failures.
        if is_ready && (restarts.is_none() || lasted >= RECOVERY_TIME) {
            self.restarts_when_ready = status.restarts;
        }

        self.recent_restarts
            .add(now, restarts.map_or(0, |seen| status.restarts.saturating_sub(seen)));
        if let TaskPhase::Restarting { exit } | TaskPhase::Exited { exit } = &status.phase {
            self.last_exit = Some(exit.clone());
        }
        if is_ready {
            self.start_error = None;
        }
        self.status = Some(status);
        self.update_unready_time(observed_at);
    }

    /// Updates how long the task has been unready. Call this only when the runtime has responded or
    /// failed, because a busy Docker engine can take seconds to respond, and the task may have
    /// become ready meanwhile.
    pub(crate) fn update_unready_time(&mut self, now: Moment) {
        if !matches!(self.state(now), TaskState::Ended { .. } | TaskState::Starting) {
            let seconds = if self.is_ready { 0 } else { now.since(self.since).as_secs() };
            self.unready_for = Duration::from_secs(seconds);
        }
    }

    /// Returns how often the runtime must be polled for this task, or `None` if the runtime's
    /// events are enough.
    ///
    /// No event says that a task is still unready, that it is still ready, or that it has opened a
    /// port.
    pub(crate) fn poll_interval(&self, now: Moment) -> Option<Duration> {
        match self.state(now) {
            TaskState::Unready { .. } => Some(POLL_INTERVAL),
            TaskState::Ready { lasted } if lasted < SETTLING_TIME => Some(POLL_INTERVAL),
            TaskState::Ready { .. } if self.confirmed_for.is_some() => {
                Some(LONG_WATCH_POLL_INTERVAL)
            }
            _ => None,
        }
    }

    /// Returns how often the task has restarted since it last stayed ready.
    pub(crate) fn restarts_since_stable(&self) -> u32 {
        let restarts = self.status.as_ref().map_or(0, |status| status.restarts);
        restarts.saturating_sub(self.restarts_when_ready)
    }

    /// Returns `true` once each time that the task starts to crash repeatedly, even if it is ready
    /// between crashes.
    pub(crate) fn detect_new_crash_loop(&mut self) -> bool {
        let is_failing = self.restarts_since_stable() >= FAILING_RESTARTS
            || self.recent_restarts.count_in_last_burst() >= FAILING_RESTARTS as usize;
        let was_notified = std::mem::replace(&mut self.is_failure_notified, is_failing);
        is_failing && !was_notified
    }

    /// Records an exit that the listings may have missed, because the task restarted immediately.
    pub(crate) fn note_exit(&mut self, exit: Option<TaskExit>) {
        if exit.is_some() && self.phase() == Some(&TaskPhase::Running) {
            self.last_exit = exit;
        }
    }

    pub(crate) fn note_failed_stop(&mut self, reason: String) {
        self.failed_stops = self.failed_stops.saturating_add(1);
        self.last_stop_error = reason;
    }

    /// Returns why the task's process last exited, or "unknown".
    pub(crate) fn last_exit_reason(&self) -> String {
        self.last_exit.as_ref().map_or_else(|| "unknown".to_owned(), describe_exit)
    }

    /// Returns whether the task was recently killed for lack of memory; see
    /// [`TaskReport::is_out_of_memory`].
    fn is_out_of_memory(&self, now: Moment) -> bool {
        // A kill of last week does not explain why the task is unhealthy today.
        let is_old = self.phase() == Some(&TaskPhase::Running)
            && self.recent_restarts.summary(now).is_none();
        !is_old && self.last_exit.as_ref().is_some_and(|exit| exit.is_out_of_memory)
    }

    /// Returns a remark about failed stops or recent restarts, with its severity; see
    /// [`TaskReport::note`].
    fn note(&self, now: Moment) -> (Option<Severity>, String) {
        if self.failed_stops >= FAILING_STOPS {
            return (
                Some(Severity::Problem),
                format!("it cannot be stopped: {}", self.last_stop_error),
            );
        }

        let has_restarted = self.status.as_ref().is_some_and(|status| status.restarts > 0);
        match self.recent_restarts.summary(now) {
            Some((severity, text)) => {
                (Some(severity), format!("{text}, last: {}", self.last_exit_reason()))
            }
            None if has_restarted && self.last_exit.is_some() => {
                (None, format!("last restart: {}", self.last_exit_reason()))
            }
            None => (None, String::new()),
        }
    }

    /// Returns the state of the task as the planner sees it.
    pub(crate) fn state(&self, now: Moment) -> TaskState {
        let lasted = if self.is_ready { now.since(self.since) } else { self.unready_for };
        let phase = self.phase();
        if self.is_stopping {
            return TaskState::Stopping;
        }

        if let Some(TaskPhase::Exited { exit }) = phase {
            return if self.is_final_exit(exit) {
                let code = if exit.is_stopped { None } else { exit.code };
                TaskState::Ended { exit_code: code.unwrap_or(EXIT_UNKNOWN) }
            } else if self.runtime == RuntimeKind::Docker && self.may_resume {
                // Resuming the same container keeps the files that it has written outside its
                // volumes.
                TaskState::Held
            } else {
                TaskState::Unready { lasted, was_ready: true, has_failed: true }
            };
        }

        if self.is_ready {
            return TaskState::Ready { lasted };
        }

        let is_created = self.is_starting && phase == Some(&TaskPhase::Starting);
        if is_created || (self.status.is_none() && self.start_error.is_none()) {
            return TaskState::Starting;
        }

        let is_unhealthy =
            self.status.as_ref().is_some_and(|status| status.health == Health::Unhealthy);
        let cannot_start = match phase {
            Some(TaskPhase::Restarting { exit }) => exit.code.is_none() && exit.reason.is_some(),
            _ => self.start_error.is_some(),
        };
        let has_failed =
            cannot_start || self.has_failed_hook() || (is_unhealthy && !self.was_ready);
        TaskState::Unready { lasted, was_ready: self.was_ready, has_failed }
    }

    fn has_failed_hook(&self) -> bool {
        matches!(self.post_start, PostStart::Failed { .. })
            && self.phase() == Some(&TaskPhase::Running)
    }

    /// Returns whether the task's restart policy lets it stay stopped after `exit`.
    fn is_final_exit(&self, exit: &TaskExit) -> bool {
        // A reboot does not use up one of the service's restart attempts.
        let has_attempts = !self.is_job
            && self
                .service()
                .is_some_and(|service| service.restart.condition != RestartCondition::Never);
        match self.unlimited_restart {
            RestartCondition::Never => {
                let is_shutdown = exit.code.is_none_or(|code| code == 0 && exit.reason.is_some());
                !is_shutdown || !has_attempts || self.runtime == RuntimeKind::Process
            }
            RestartCondition::Unset | RestartCondition::OnFailure => {
                exit.code == Some(0) && exit.reason.is_none()
            }
            RestartCondition::Always => false,
        }
    }

    fn program(&self) -> ProgramState {
        match &self.status {
            Some(TaskStatus { phase: TaskPhase::Running, .. }) => ProgramState::Running,
            Some(TaskStatus { started_at: Some(_), .. }) => ProgramState::Exited,
            _ => self.unconfirmed_program,
        }
    }

    fn report(&self, now: Moment) -> MemberTask {
        let status = self.status.as_ref();
        let state = self.state(now);
        let (severity, note) = self.note(now);
        let redact = |text| match self.app() {
            Some(app) => app.redact(self.id.service(), text),
            None => text,
        };
        MemberTask {
            report: TaskReport {
                id: self.id.clone(),
                node: None,
                state: TaskStateSummary::of(state, self.traffic),
                is_container: self.runtime == RuntimeKind::Docker,
                revision: self.revision.clone(),
                restarts: status.map_or(0, |status| status.restarts),
                started_at: status.and_then(|status| status.started_at),
                problem: redact(self.problem()),
                notices: self.notices.clone(),
                note: redact(note),
                severity,
                is_unstoppable: self.failed_stops >= FAILING_STOPS,
                is_out_of_memory: self.is_out_of_memory(now),
                is_disk_full: self.start_error.as_ref().is_some_and(|error| error.is_disk_full),
                is_in_start_period: false,
                has_failed_hook: self.has_failed_hook(),
            },
            fingerprint: self.fingerprint.clone(),
            condition: state,
            confirmed_for: self.confirmed_for,
            program: self.program(),
            is_listening: status.is_some_and(|status| status.is_listening),
            age: now.since(self.created),
            traffic: self.traffic,
            failures: self.restarts_since_stable(),
            last_output: self.last_output,
            unnamed_volumes: status.map_or_default(|status| status.unnamed_volumes.clone()),
        }
    }

    /// Returns a message that says why the task is not ready, or an empty string if it is ready.
    pub(crate) fn problem(&self) -> String {
        if let Some(error) = &self.start_error {
            return error.message.clone();
        }
        let Some(status) = &self.status else { return self.stage.clone() };
        if status.phase == TaskPhase::Running
            && let Some(problem) = self.post_start.problem()
        {
            return problem.to_owned();
        }
        match &status.phase {
            TaskPhase::Restarting { exit } | TaskPhase::Exited { exit } => describe_exit(exit),
            TaskPhase::Running if self.is_ready => String::new(),
            _ if self.restarts_since_stable() > 0 && self.last_exit.is_some() => {
                self.last_exit.as_ref().map_or_default(describe_exit)
            }
            TaskPhase::Starting => "starting".to_owned(),
            TaskPhase::Running if status.health == Health::Unhealthy => {
                format!("its health check fails{}", self.health_check_advice())
            }
            TaskPhase::Running => self.describe_pending_check(),
        }
    }

    /// Returns a message that names the health check or port that a running task has not passed
    /// yet.
    fn describe_pending_check(&self) -> String {
        let ports: Vec<String> = self.readiness_ports.iter().map(u16::to_string).collect();
        let ports = ports.join(" or ");
        let test = self.service().map_or_default(|service| service.healthcheck.test.clone());
        match test {
            // The image may define a health check.
            HealthTest::Default if !ports.is_empty() && self.runtime == RuntimeKind::Docker => {
                format!("its health check or port {ports} is not responding")
            }
            HealthTest::Default | HealthTest::Disabled if !ports.is_empty() => {
                let advice = if self.unready_for < FIRST_CHECK_TIME {
                    ""
                } else {
                    " (does the service listen on another port?)"
                };
                format!("port {ports} does not accept connections{advice}")
            }
            _ if self.unready_for < FIRST_CHECK_TIME => "starting".to_owned(),
            _ => format!("its health check has not passed yet{}", self.health_check_advice()),
        }
    }

    /// Returns the advice that follows a message about a failing health check, or an empty string.
    ///
    /// The output of a check is in no log. The advice does not quote the command, which may contain
    /// a password.
    fn health_check_advice(&self) -> &'static str {
        match self.service().map(|service| &service.healthcheck.test) {
            Some(HealthTest::Command(_) | HealthTest::Shell(_)) => {
                " (try its command with `raptor service exec`)"
            }
            _ => "",
        }
    }
}

fn describe_exit(exit: &TaskExit) -> String {
    match (&exit.reason, exit.code) {
        (Some(reason), _) => reason.clone(),
        (None, Some(code)) => format!("exited {code}"),
        (None, None) => "ended".to_owned(),
    }
}

/// The state of this member's tasks, runtimes and gateway, from which its [`MemberReport`] is
/// built.
#[derive(Debug, Clone, PartialEq, Default)]
#[allow(clippy::struct_excessive_bools, reason = "they are independent")]
pub(crate) struct OwnTasks {
    /// A random number that identifies this run of the agent; see [`MemberReport::instance`].
    pub(crate) instance: u32,
    /// A number that increases with every change. It is zero until the first report.
    pub(crate) version: u64,
    pub(crate) has_docker: bool,
    pub(crate) plugins: BTreeSet<Name>,
    pub(crate) docker_problem: Option<RuntimeProblem>,
    pub(crate) process_problem: Option<RuntimeProblem>,
    pub(crate) gateway_problem: Option<String>,
    pub(crate) is_unprivileged: bool,
    pub(crate) is_gateway_root: bool,
    pub(crate) metadata_problem: Option<String>,
    pub(crate) blocked_ports: Vec<BlockedPort>,
    pub(crate) tasks: BTreeMap<TaskId, KnownTask>,
    pub(crate) fetches: Vec<FetchReport>,
    pub(crate) listeners: Vec<ListenerReport>,
    pub(crate) network: MemberNetwork,
    pub(crate) copies: MemberReplicationReport,
    pub(crate) stamp: SchedulingStamp,
}

impl OwnTasks {
    /// Replaces the state with `next`, and increases the version. Returns `false` if nothing has
    /// changed.
    pub(crate) fn replace(&mut self, next: Self) -> bool {
        let next = Self { version: self.version, ..next };
        let is_new = self.version == 0 || *self != next;
        if is_new {
            // Each agent starts at a different version, because a caller may still wait with the
            // previous agent's.
            let version = self.version.max(next.instance.into()) + 1;
            *self = Self { version, ..next };
        }
        is_new
    }

    pub(crate) fn report(&self, now: Moment) -> MemberReport {
        let mut tasks: Vec<MemberTask> = self.tasks.values().map(|task| task.report(now)).collect();
        for MemberTask { report, .. } in &mut tasks {
            let is_live =
                matches!(report.state, TaskStateSummary::Ready | TaskStateSummary::Unhealthy);
            if is_live && report.is_container && self.docker_problem.is_some() {
                report.state = TaskStateSummary::Unknown;
            }
        }
        MemberReport {
            instance: self.instance,
            version: self.version,
            has_docker: self.has_docker,
            plugins: self.plugins.clone(),
            docker_problem: self.docker_problem.clone(),
            process_problem: self.process_problem.clone(),
            gateway_problem: self.gateway_problem.clone(),
            is_unprivileged: self.is_unprivileged,
            is_gateway_root: self.is_gateway_root,
            metadata_problem: self.metadata_problem.clone(),
            blocked_ports: self.blocked_ports.clone(),
            architecture: architecture().to_owned(),
            memory_bytes: memory_bytes(),
            tasks,
            fetches: self.fetches.clone(),
            listeners: self.listeners.clone(),
            network: self.network.clone(),
            copies: self.copies.clone(),
            stamp: self.stamp,
        }
    }
}

/// Returns this machine's CPU architecture as Docker names it, such as `amd64`.
pub(crate) fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// Returns the machine's total memory in bytes, or 0 if it cannot be read. The first successful
/// read is cached.
fn memory_bytes() -> u64 {
    static KNOWN: OnceLock<u64> = OnceLock::new();
    if let Some(bytes) = KNOWN.get() {
        return *bytes;
    }
    total_memory().map_or(0, |bytes| *KNOWN.get_or_init(|| bytes))
}

/// The highest serial number used in each slot, keyed by app, service and slot, so that no task id
/// is used twice.
#[derive(Debug, Default)]
pub(crate) struct Serials(BTreeMap<(AppName, ServiceName, u32), u64>);

impl Serials {
    pub(crate) fn last(&self, app: &AppName, service: &ServiceName, slot: u32) -> u64 {
        self.0.get(&(app.to_owned(), service.to_owned(), slot)).copied().unwrap_or_default()
    }

    pub(crate) fn remember(&mut self, id: &TaskId) {
        let last =
            self.0.entry((id.app().to_owned(), id.service().to_owned(), id.slot())).or_default();
        *last = id.serial().max(*last);
    }

    pub(crate) fn retain_apps(&mut self, is_kept: impl Fn(&AppName) -> bool) {
        self.0.retain(|(app, ..), _| is_kept(app));
    }

    /// Allocates the id for a new task in a slot. `last_serial` is the slot's highest serial number
    /// on any member. Returns `None` if the names do not form a valid id.
    pub(crate) fn next_id(
        &mut self,
        app: &AppName,
        service: &ServiceName,
        slot: u32,
        last_serial: u64,
    ) -> Option<TaskId> {
        let serial = self.last(app, service, slot).max(last_serial).saturating_add(1);
        let id = TaskId::new(app, service, slot, serial).ok()?;
        self.remember(&id);
        Some(id)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn status(restarts: u32, phase: TaskPhase) -> TaskStatus {
        TaskStatus {
            is_listening: false,
            id: "shop.web.1.1".parse().unwrap(),
            revision: "".into(),
            fingerprint: "".into(),
            phase,
            health: Health::Healthy,
            addresses: BTreeMap::new(),
            restarts,
            started_at: None,
            unnamed_volumes: BTreeMap::new(),
            namespace: None,
        }
    }

    fn new_task(now: Moment) -> KnownTask {
        let id = "shop.web.1.1".parse().unwrap();
        KnownTask::new(now, id, RuntimeKind::Docker, "".into(), "".into())
    }

    #[test]
    fn slow_engine_does_not_use_up_the_time_of_a_new_task() {
        let at = |seconds| Moment::at(Duration::from_secs(seconds));
        let unready = |seconds| TaskState::Unready {
            lasted: Duration::from_secs(seconds),
            was_ready: false,
            has_failed: false,
        };
        let mut task = new_task(at(0));
        let mut observe = |seconds, phase| {
            task.record_status(
                at(seconds),
                TaskStatus { health: Health::Starting, ..status(0, phase) },
                Duration::ZERO,
            );
            task.state(at(seconds + 7))
        };
        assert_eq!(observe(1, TaskPhase::Starting), TaskState::Starting);
        assert_eq!(observe(9, TaskPhase::Running), unready(0));
        assert_eq!(observe(19, TaskPhase::Running), unready(10));
    }

    #[test]
    fn task_recovers_only_when_it_stays_ready() {
        let exit = TaskExit { code: Some(3), ..TaskExit::default() };
        let at = |seconds| Moment::at(Duration::from_secs(seconds));
        let mut task = new_task(at(0));
        for restarts in 0..5 {
            let seconds = u64::from(restarts) * 10;
            task.record_status(at(seconds), status(restarts, TaskPhase::Running), Duration::ZERO);
            task.record_status(
                at(seconds + 9),
                status(restarts, TaskPhase::Running),
                Duration::ZERO,
            );
            assert_eq!(task.restarts_since_stable(), restarts);
        }
        task.record_status(at(60), status(5, TaskPhase::Restarting { exit }), Duration::ZERO);
        assert!(task.detect_new_crash_loop());
        task.record_status(at(61), status(5, TaskPhase::Running), Duration::ZERO);
        task.record_status(at(71), status(5, TaskPhase::Running), Duration::ZERO);
        assert_eq!((task.restarts_since_stable(), task.detect_new_crash_loop()), (0, false));
    }

    #[test]
    fn task_that_is_killed_every_half_minute_says_why_while_it_is_up_and_fails_once() {
        let reason = Some("it ran out of memory".to_owned());
        let at = |seconds| Moment::at(Duration::from_secs(seconds));
        let mut task = new_task(at(0));
        let mut hooks = Vec::new();
        for restarts in 0..=7 {
            for seconds in [0, 25] {
                let now = at(u64::from(restarts) * 30 + seconds);
                task.record_status(now, status(restarts, TaskPhase::Running), Duration::ZERO);
                task.note_exit(Some(TaskExit {
                    reason: reason.clone(),
                    is_out_of_memory: true,
                    ..TaskExit::default()
                }));
                if task.detect_new_crash_loop() {
                    hooks.push(restarts);
                }
            }
        }
        let report = task.report(at(235)).report;
        assert_eq!(
            (report.state, report.severity),
            (TaskStateSummary::Ready, Some(Severity::Problem))
        );
        assert_eq!(report.note, "restarted 7 times in 4 minutes, last: it ran out of memory");
        assert_eq!(hooks, [5]);
        let later = task.report(at(9_000)).report;
        assert!(report.is_out_of_memory && !later.is_out_of_memory);
        assert_eq!(
            (later.severity, later.note.as_str()),
            (None, "last restart: it ran out of memory")
        );
    }

    #[test]
    fn task_that_starts_again_still_tells_why_it_ended() {
        let exit = TaskExit { code: Some(3), ..TaskExit::default() };
        let mut task = new_task(Moment::START);
        task.record_status(
            Moment::START,
            status(1, TaskPhase::Restarting { exit }),
            Duration::ZERO,
        );
        task.record_status(Moment::START, status(1, TaskPhase::Starting), Duration::ZERO);
        assert_eq!(task.problem(), "exited 3");
    }

    #[test]
    fn health_check_is_not_blamed_before_it_can_have_responded() {
        let mut task = new_task(Moment::START);
        let unready = TaskStatus { health: Health::Starting, ..status(0, TaskPhase::Running) };
        task.record_status(Moment::START, unready.clone(), Duration::ZERO);
        assert_eq!(task.problem(), "starting");
        task.record_status(Moment::at(FIRST_CHECK_TIME), unready, Duration::ZERO);
        assert_eq!(task.problem(), "its health check has not passed yet");
    }

    #[test]
    fn task_that_its_runtime_should_have_restarted_has_not_ended_for_good() {
        let exit = TaskExit { code: Some(128), ..TaskExit::default() };
        let now = Moment::START;
        let mut task = new_task(now);
        task.record_status(now, status(0, TaskPhase::Exited { exit }), Duration::ZERO);
        assert_eq!(task.state(now), TaskState::Ended { exit_code: 128 });
        task.unlimited_restart = RestartCondition::OnFailure;
        assert!(matches!(task.state(now), TaskState::Unready { has_failed: true, .. }));
        task.may_resume = true;
        assert_eq!(task.state(now), TaskState::Held);
    }

    #[test]
    fn listings_confirm_all_of_a_long_monitor() {
        let at = |seconds| Moment::at(Duration::from_secs(seconds));
        let mut web = ServiceSpec::default();
        web.update.monitor_ms = Some(120_000);
        let app = AppSpec { services: [("web".into(), web)].into(), ..AppSpec::default() };
        let mut task = new_task(at(0));
        task.set_app(&Arc::new(app), false);

        for seconds in [0, 100] {
            task.record_status(at(seconds), status(0, TaskPhase::Running), Duration::ZERO);
        }
        assert_eq!(task.confirmed_for, Some(Duration::from_secs(100)));
        assert!(task.poll_interval(at(130)).is_some());

        task.record_status(at(130), status(0, TaskPhase::Running), Duration::ZERO);
        assert_eq!(task.confirmed_for, None);
        assert_eq!(task.poll_interval(at(130)), None);
    }

    #[test]
    fn delay_of_a_listing_counts_neither_as_ready_nor_as_unready() {
        let late = Moment::at(Duration::from_secs(100));
        let observe_twice = |status: TaskStatus| {
            let mut task = KnownTask::adopted(Moment::START, RuntimeKind::Process, status.clone());
            task.record_status(late, status, Duration::from_secs(99));
            task
        };

        let ready = status(0, TaskPhase::Running);
        let unready = TaskStatus { health: Health::Starting, ..ready.clone() };
        assert_eq!(observe_twice(ready).confirmed_for, Some(Duration::from_secs(1)));
        assert_eq!(observe_twice(unready).unready_for, Duration::from_secs(1));
    }
}
