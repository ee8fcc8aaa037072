//! What this member knows about its tasks: since when each is ready, how far its runner is, and what follows
//! from that for the planner.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use raptor_api::{
    BlockedPort, FetchReport, MemberReport, MemberTask, ReportedState, RuntimeProblem, TaskReport,
};
use raptor_model::exposure::MemberNetwork;
use raptor_model::gateway::ListenerReport;
use raptor_model::service::{HealthTest, RestartCondition};
use raptor_model::snapshot::CopyReport;
use raptor_model::{
    AppSpec, Fingerprint, Health, Moment, Name, Revision, ServiceSpec, Severity, Stamp, TaskExit,
    TaskId, TaskPhase, TaskStatus,
};
use raptor_planner::services::desired::watch_time;
use raptor_planner::services::plan::{EXIT_UNKNOWN, ProgramState};
use raptor_planner::services::{TaskState, Traffic};
use raptor_runtime::RuntimeKind;
use raptor_sys::os::total_memory;

use crate::ingress::publish::RoutedTask;
use crate::tasks::restarts::Restarts;

/// A task that has been ready for so long has recovered.
const RECOVERY_TIME: Duration = Duration::from_secs(10);

/// A task that ended so often since it last stayed ready, or within minutes, is called failing.
const FAILING_RESTARTS: u32 = 5;

/// A stop that has failed so often is a problem.
const FAILING_STOPS: u32 = 3;

/// For so long, even a task without a check or a port may not be ready.
const FIRST_CHECK_TIME: Duration = Duration::from_secs(5);

/// For so long after it became ready, a task may open further ports.
const SETTLING_TIME: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How often to poll a task that is still monitored after [`SETTLING_TIME`].
/// `update_config.monitor` can last for hours.
const LONG_WATCH_POLL_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, PartialEq)]
#[allow(clippy::struct_excessive_bools)] // They are independent of each other.
pub(crate) struct KnownTask {
    pub(crate) id: TaskId,
    pub(crate) runtime: RuntimeKind,
    /// The revision with which it was started.
    pub(crate) revision: Revision,
    pub(crate) fingerprint: Fingerprint,
    /// The task needs its app until it has stopped, when the document may have another or none.
    app: Option<Arc<AppSpec>>,
    /// The ports that show that it is ready, if its service names no other check.
    readiness_ports: Vec<u16>,
    /// When its runtime starts it again, without a limit.
    comes_back: RestartCondition,
    pub(crate) is_job: bool,
    created: Moment,

    // What its runner must do.
    /// The names that lead to the gateway. It is not created before they are known.
    pub(crate) hosts: Option<BTreeMap<String, IpAddr>>,
    /// The first table of the gateway in which it drains.
    pub(crate) drain_table: Option<u64>,
    pub(crate) is_stopping: bool,
    pub(crate) must_resume: bool,
    /// Whether it has worked since it was last started. One that has not is replaced instead of resumed.
    pub(crate) may_resume: bool,

    // How far its runner is.
    pub(crate) is_starting: bool,
    /// The state of the program until the runtime confirms its start. It leaves `NotBegun` only once, so
    /// either the start or a cancellation wins.
    unconfirmed_program: ProgramState,
    /// Only known of a task that this agent has started.
    pub(crate) needs_lease: bool,
    /// See [`FetchReport::has_unnamed_volumes`]. Only a fetch sets it.
    pub(crate) has_unnamed_volumes: bool,
    /// What its start does now, such as pulling the image.
    pub(crate) stage: String,
    pub(crate) start_error: Option<String>,
    pub(crate) notices: Vec<String>,
    pub(crate) traffic: Traffic,
    /// How often it could not be stopped, and the last reason.
    failed_stops: (u32, String),

    // What its runtime has reported.
    pub(crate) status: Option<TaskStatus>,
    is_ready: bool,
    /// See [`MemberTask::confirmed_for`]. Whole seconds, like `unready_for`.
    confirmed_for: Option<Duration>,
    was_ready: bool,
    last_exit: Option<TaskExit>,
    recent_restarts: Restarts,
    /// How often it had been started again when it last stayed ready.
    restarts_when_ready: u32,
    is_failure_notified: bool,
    /// Since when it is ready or not.
    since: Moment,
    /// How long it was seen not to be ready. Whole seconds, so that not every listing makes a new report.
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
            comes_back: RestartCondition::Never,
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
            has_unnamed_volumes: false,
            stage: String::new(),
            start_error: None,
            notices: Vec::new(),
            traffic: Traffic::Open,
            failed_stops: (0, String::new()),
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

    /// A task that an earlier agent has started.
    pub(crate) fn adopted(now: Moment, runtime: RuntimeKind, status: TaskStatus) -> Self {
        let (revision, fingerprint) = (status.revision.clone(), status.fingerprint.clone());
        let mut task = Self::new(now, status.id.clone(), runtime, revision, fingerprint);
        task.is_starting = status.phase == TaskPhase::Starting;
        task.hosts = Some(BTreeMap::new());
        task.begin_unless_cancelled();
        task.may_resume = true;
        task.observe(now, status, Duration::ZERO);
        task
    }

    /// The task as it was just before it became ready.
    pub(crate) fn before_ready(&self) -> Self {
        Self { is_ready: false, was_ready: false, confirmed_for: None, ..self.clone() }
    }

    pub(crate) fn set_app(&mut self, app: &Arc<AppSpec>, is_job: bool) {
        let name = self.id.service();
        let Some(service) = app.services.get(name) else { return };
        self.is_job = is_job;
        if service.restart.max_attempts.is_none() && !is_job {
            self.comes_back = service.restart.condition;
        }
        if matches!(service.healthcheck.test, HealthTest::Default | HealthTest::Disabled) {
            self.readiness_ports = service.readiness_ports();
        }
        self.app = Some(Arc::clone(app));
    }

    pub(crate) fn app(&self) -> Option<&AppSpec> {
        self.app.as_deref()
    }

    /// Like [`Self::app`], for a caller that keeps the revision across an `await`.
    pub(crate) fn shared_app(&self) -> Option<Arc<AppSpec>> {
        self.app.clone()
    }

    pub(crate) fn service(&self) -> Option<&ServiceSpec> {
        self.app()?.services.get(self.id.service())
    }

    /// Whether its program has exited, and neither its runtime nor the coordinator will start it again.
    pub(crate) fn is_finished(&self) -> bool {
        let (Some(TaskPhase::Exited { exit }), Some(service)) = (self.phase(), self.service())
        else {
            return false;
        };
        // A restart of the engine gives a failed job further attempts. It also resumes any other service, whose
        // exit may have been part of a shutdown.
        match service.restart.condition {
            RestartCondition::Never => true,
            RestartCondition::OnFailure => self.is_job && exit.code == Some(0),
            RestartCondition::Unset | RestartCondition::Always => self.is_job,
        }
    }

    pub(crate) fn routed(&self, now: Moment) -> RoutedTask {
        RoutedTask {
            id: self.id.clone(),
            traffic: self.traffic,
            is_running: self.phase() == Some(&TaskPhase::Running),
            is_ready: matches!(self.state(now), TaskState::Ready { .. }),
            ports: self.service().map(|service| service.ports.clone()).unwrap_or_default(),
            addresses: self
                .status
                .as_ref()
                .map(|status| status.addresses.clone())
                .unwrap_or_default(),
        }
    }

    pub(crate) fn phase(&self) -> Option<&TaskPhase> {
        self.status.as_ref().map(|status| &status.phase)
    }

    pub(crate) fn drain(&mut self) {
        if self.traffic == Traffic::Open {
            self.traffic = Traffic::Draining;
        }
    }

    pub(crate) fn resume(&mut self) {
        self.must_resume = true;
    }

    pub(crate) fn stop(&mut self) {
        self.is_stopping = true;
    }

    pub(crate) fn cancel(&mut self) {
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

    /// Records a status that may be as old as `delay`. That time counts neither as ready nor as unready, because the
    /// task may have crashed or recovered in it.
    pub(crate) fn observe(&mut self, now: Moment, status: TaskStatus, delay: Duration) {
        let observed_at = Moment::at(now.elapsed().saturating_sub(delay));
        let is_ready = status.phase == TaskPhase::Running && status.health == Health::Healthy;
        let restarts = self.status.as_ref().map(|status| status.restarts);
        let has_begun =
            self.phase() == Some(&TaskPhase::Starting) && status.phase != TaskPhase::Starting;
        // It may have ended and started between two listings.
        if is_ready != self.is_ready || restarts != Some(status.restarts) || has_begun {
            self.since = now;
        }
        self.is_ready = is_ready;
        // The service of an adopted task is unknown at first.
        let watch_time = self.service().map_or(SETTLING_TIME, watch_time);
        let lasted = observed_at.since(self.since);
        self.confirmed_for =
            (is_ready && lasted < watch_time).then(|| Duration::from_secs(lasted.as_secs()));
        self.was_ready |= is_ready;
        self.may_resume |= is_ready && lasted >= RECOVERY_TIME;
        // What an earlier agent saw is forgotten.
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
        self.count_unready_time(observed_at);
    }

    /// Only an answer of the runtime, or its failure, makes the time of an unready task pass: a busy engine
    /// is silent for seconds, and the task may have become ready meanwhile.
    pub(crate) fn count_unready_time(&mut self, now: Moment) {
        if !matches!(self.state(now), TaskState::Ended { .. } | TaskState::Starting) {
            let seconds = if self.is_ready { 0 } else { now.since(self.since).as_secs() };
            self.unready_for = Duration::from_secs(seconds);
        }
    }

    /// How often its runtime must be asked for what causes no event: that it is still not ready, that it
    /// stays ready, and which ports it has opened. None if events are enough.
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

    /// How often its program was started again since it last stayed ready.
    pub(crate) fn failures(&self) -> u32 {
        let restarts = self.status.as_ref().map_or(0, |status| status.restarts);
        restarts.saturating_sub(self.restarts_when_ready)
    }

    /// True once when it has ended many times, also if it was ready in between.
    pub(crate) fn begins_to_fail(&mut self) -> bool {
        let is_failing = self.failures() >= FAILING_RESTARTS
            || self.recent_restarts.last_burst() >= FAILING_RESTARTS as usize;
        !std::mem::replace(&mut self.is_failure_notified, is_failing) && is_failing
    }

    /// Takes an exit that no listing may have shown, because the program ran again at once.
    pub(crate) fn note_exit(&mut self, exit: Option<TaskExit>) {
        if exit.is_some() && self.phase() == Some(&TaskPhase::Running) {
            self.last_exit = exit;
        }
    }

    pub(crate) fn note_failed_stop(&mut self, reason: String) {
        self.failed_stops = (self.failed_stops.0.saturating_add(1), reason);
    }

    /// Why its program ended last.
    pub(crate) fn last_reason(&self) -> String {
        self.last_exit.as_ref().map_or_else(|| "unknown".to_owned(), explain)
    }

    /// See [`TaskReport::is_out_of_memory`].
    fn is_out_of_memory(&self, now: Moment) -> bool {
        // A kill of last week does not explain why the task is unhealthy today.
        let is_old = self.phase() == Some(&TaskPhase::Running)
            && self.recent_restarts.summary(now).is_none();
        !is_old && self.last_exit.as_ref().is_some_and(|exit| exit.is_out_of_memory)
    }

    /// See [`TaskReport::note`].
    fn note(&self, now: Moment) -> (Option<Severity>, String) {
        let (stops, why) = &self.failed_stops;
        if *stops >= FAILING_STOPS {
            return (Some(Severity::Problem), format!("it cannot be stopped: {why}"));
        }
        let has_restarted = self.status.as_ref().is_some_and(|status| status.restarts > 0);
        match self.recent_restarts.summary(now) {
            Some((severity, text)) => {
                (Some(severity), format!("{text}, last: {}", self.last_reason()))
            }
            None if has_restarted && self.last_exit.is_some() => {
                (None, format!("last restart: {}", self.last_reason()))
            }
            None => (None, String::new()),
        }
    }

    pub(crate) fn state(&self, now: Moment) -> TaskState {
        let lasted = if self.is_ready { now.since(self.since) } else { self.unready_for };
        let phase = self.phase();
        if self.is_stopping {
            return TaskState::Stopping;
        }
        if let Some(TaskPhase::Exited { exit }) = phase {
            return if self.has_ended_for_good(exit) {
                let code = exit.code.filter(|_| !exit.is_stopped);
                TaskState::Ended { exit_code: code.unwrap_or(EXIT_UNKNOWN) }
            } else if self.runtime == RuntimeKind::Docker && self.may_resume {
                // The same container goes on, with the files that it has outside of volumes.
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
        let has_failed = cannot_start || (is_unhealthy && !self.was_ready);
        TaskState::Unready { lasted, was_ready: self.was_ready, has_failed }
    }

    fn has_ended_for_good(&self, exit: &TaskExit) -> bool {
        // A boot is none of its attempts.
        let has_attempts = !self.is_job
            && self.service().is_some_and(|it| it.restart.condition != RestartCondition::Never);
        match self.comes_back {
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
        let (status, state) = (self.status.as_ref(), self.state(now));
        let (severity, note) = self.note(now);
        let redact = |text| match self.app() {
            Some(app) => app.redact(self.id.service(), text),
            None => text,
        };
        MemberTask {
            report: TaskReport {
                id: self.id.clone(),
                node: None,
                state: ReportedState::of(state, self.traffic),
                is_container: self.runtime == RuntimeKind::Docker,
                revision: self.revision.clone(),
                restarts: status.map_or(0, |status| status.restarts),
                started_at: status.and_then(|status| status.started_at),
                problem: redact(self.problem()),
                notices: self.notices.clone(),
                note: redact(note),
                severity,
                is_unstoppable: self.failed_stops.0 >= FAILING_STOPS,
                is_out_of_memory: self.is_out_of_memory(now),
                is_in_start_period: false,
            },
            fingerprint: self.fingerprint.clone(),
            condition: state,
            confirmed_for: self.confirmed_for,
            program: self.program(),
            is_listening: status.is_some_and(|status| status.is_listening),
            age: now.since(self.created),
            traffic: self.traffic,
            failures: self.failures(),
            unnamed_volumes: status
                .map(|status| status.unnamed_volumes.clone())
                .unwrap_or_default(),
        }
    }

    pub(crate) fn problem(&self) -> String {
        if let Some(error) = &self.start_error {
            return error.clone();
        }
        let Some(status) = &self.status else { return self.stage.clone() };
        match &status.phase {
            TaskPhase::Restarting { exit } | TaskPhase::Exited { exit } => explain(exit),
            TaskPhase::Running if self.is_ready => String::new(),
            _ if self.failures() > 0 && self.last_exit.is_some() => {
                self.last_exit.as_ref().map(explain).unwrap_or_default()
            }
            TaskPhase::Starting => "starts".to_owned(),
            TaskPhase::Running if status.health == Health::Unhealthy => {
                "its health check fails".to_owned()
            }
            TaskPhase::Running => self.awaited_answer(),
        }
    }

    fn awaited_answer(&self) -> String {
        let ports: Vec<String> = self.readiness_ports.iter().map(u16::to_string).collect();
        let ports = ports.join(" or ");
        let test =
            self.service().map(|service| service.healthcheck.test.clone()).unwrap_or_default();
        match test {
            // The image may have a check.
            HealthTest::Default if !ports.is_empty() && self.runtime == RuntimeKind::Docker => {
                format!("its health check or port {ports} does not answer")
            }
            HealthTest::Default | HealthTest::Disabled if !ports.is_empty() => {
                format!("port {ports} does not accept connections")
            }
            _ if self.unready_for < FIRST_CHECK_TIME => "starts".to_owned(),
            _ => "its health check does not answer".to_owned(),
        }
    }
}

fn explain(exit: &TaskExit) -> String {
    match (&exit.reason, exit.code) {
        (Some(reason), _) => reason.clone(),
        (None, Some(code)) => format!("exited {code}"),
        (None, None) => "ended".to_owned(),
    }
}

#[derive(Debug, Clone, PartialEq, Default)]
#[allow(clippy::struct_excessive_bools, reason = "they are independent")]
pub(crate) struct OwnTasks {
    /// See [`MemberReport::instance`].
    pub(crate) instance: u32,
    /// Zero until the first report.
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
    pub(crate) copies: CopyReport,
    pub(crate) stamp: Stamp,
}

impl OwnTasks {
    /// Replaces everything. False if nothing differs.
    pub(crate) fn replace(&mut self, next: Self) -> bool {
        let next = Self { version: self.version, ..next };
        let is_new = self.version == 0 || *self != next;
        if is_new {
            // Each agent counts from another number, because a caller may still wait with the last agent's version.
            let version = self.version.max(next.instance.into()) + 1;
            *self = Self { version, ..next };
        }
        is_new
    }

    pub(crate) fn report(&self, now: Moment) -> MemberReport {
        let mut tasks: Vec<MemberTask> = self.tasks.values().map(|task| task.report(now)).collect();
        for MemberTask { report, .. } in &mut tasks {
            let is_live = matches!(report.state, ReportedState::Ready | ReportedState::Unhealthy);
            if is_live && report.is_container && self.docker_problem.is_some() {
                report.state = ReportedState::Unknown;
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

/// The architecture, as Docker names it.
pub(crate) fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// The machine's memory; 0 if unknown. It is read until it is known.
fn memory_bytes() -> u64 {
    static KNOWN: OnceLock<u64> = OnceLock::new();
    if let Some(bytes) = KNOWN.get() {
        return *bytes;
    }
    total_memory().map_or(0, |bytes| *KNOWN.get_or_init(|| bytes))
}

/// The highest serial of each slot, by app, service and slot, so that no id is used twice.
#[derive(Debug, Default)]
pub(crate) struct Serials(BTreeMap<(String, String, u32), u64>);

impl Serials {
    pub(crate) fn last(&self, app: &str, service: &str, slot: u32) -> u64 {
        self.0.get(&(app.to_owned(), service.to_owned(), slot)).copied().unwrap_or_default()
    }

    pub(crate) fn remember(&mut self, id: &TaskId) {
        let last =
            self.0.entry((id.app().to_owned(), id.service().to_owned(), id.slot())).or_default();
        *last = id.serial().max(*last);
    }

    pub(crate) fn retain_apps(&mut self, is_kept: impl Fn(&str) -> bool) {
        self.0.retain(|(app, ..), _| is_kept(app));
    }

    /// A new id for a task in a slot. `last_serial` is the highest on any member.
    pub(crate) fn next_id(
        &mut self,
        app: &str,
        service: &str,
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
            task.observe(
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
            task.observe(at(seconds), status(restarts, TaskPhase::Running), Duration::ZERO);
            task.observe(at(seconds + 9), status(restarts, TaskPhase::Running), Duration::ZERO);
            assert_eq!(task.failures(), restarts);
        }
        task.observe(at(60), status(5, TaskPhase::Restarting { exit }), Duration::ZERO);
        assert!(task.begins_to_fail());
        task.observe(at(61), status(5, TaskPhase::Running), Duration::ZERO);
        task.observe(at(71), status(5, TaskPhase::Running), Duration::ZERO);
        assert_eq!((task.failures(), task.begins_to_fail()), (0, false));
    }

    #[test]
    fn task_that_is_killed_every_half_minute_says_why_while_it_is_up_and_fails_once() {
        let reason = Some("it ran out of memory".to_owned());
        let at = |seconds| Moment::at(Duration::from_secs(seconds));
        let (mut task, mut hooks) = (new_task(at(0)), Vec::new());
        for restarts in 0..=7 {
            for seconds in [0, 25] {
                let now = at(u64::from(restarts) * 30 + seconds);
                task.observe(now, status(restarts, TaskPhase::Running), Duration::ZERO);
                task.note_exit(Some(TaskExit {
                    reason: reason.clone(),
                    is_out_of_memory: true,
                    ..TaskExit::default()
                }));
                hooks.extend(task.begins_to_fail().then_some(restarts));
            }
        }
        let report = task.report(at(235)).report;
        assert_eq!(
            (report.state, report.severity),
            (ReportedState::Ready, Some(Severity::Problem))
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
        task.observe(Moment::START, status(1, TaskPhase::Restarting { exit }), Duration::ZERO);
        task.observe(Moment::START, status(1, TaskPhase::Starting), Duration::ZERO);
        assert_eq!(task.problem(), "exited 3");
    }

    #[test]
    fn health_check_is_not_blamed_before_it_can_have_answered() {
        let mut task = new_task(Moment::START);
        let unready = TaskStatus { health: Health::Starting, ..status(0, TaskPhase::Running) };
        task.observe(Moment::START, unready.clone(), Duration::ZERO);
        assert_eq!(task.problem(), "starts");
        task.observe(Moment::at(FIRST_CHECK_TIME), unready, Duration::ZERO);
        assert_eq!(task.problem(), "its health check does not answer");
    }

    #[test]
    fn task_that_its_runtime_should_have_restarted_has_not_ended_for_good() {
        let exit = TaskExit { code: Some(128), ..TaskExit::default() };
        let now = Moment::START;
        let mut task = new_task(now);
        task.observe(now, status(0, TaskPhase::Exited { exit }), Duration::ZERO);
        assert_eq!(task.state(now), TaskState::Ended { exit_code: 128 });
        task.comes_back = RestartCondition::OnFailure;
        assert!(matches!(task.state(now), TaskState::Unready { has_failed: true, .. }));
        task.may_resume = true;
        assert_eq!(task.state(now), TaskState::Held);
    }

    #[test]
    fn listings_confirm_all_of_a_long_monitor() {
        let at = |seconds| Moment::at(Duration::from_secs(seconds));
        let mut web = ServiceSpec::default();
        web.update.monitor_ms = Some(120_000);
        let app = AppSpec { services: [("web".to_owned(), web)].into(), ..AppSpec::default() };
        let mut task = new_task(at(0));
        task.set_app(&Arc::new(app), false);

        for seconds in [0, 100] {
            task.observe(at(seconds), status(0, TaskPhase::Running), Duration::ZERO);
        }
        assert_eq!(task.confirmed_for, Some(Duration::from_secs(100)));
        assert!(task.poll_interval(at(130)).is_some());

        task.observe(at(130), status(0, TaskPhase::Running), Duration::ZERO);
        assert_eq!(task.confirmed_for, None);
        assert_eq!(task.poll_interval(at(130)), None);
    }

    #[test]
    fn delay_of_a_listing_counts_neither_as_ready_nor_as_unready() {
        let late = Moment::at(Duration::from_secs(100));
        let observe_twice = |status: TaskStatus| {
            let mut task = KnownTask::adopted(Moment::START, RuntimeKind::Process, status.clone());
            task.observe(late, status, Duration::from_secs(99));
            task
        };

        let ready = status(0, TaskPhase::Running);
        let unready = TaskStatus { health: Health::Starting, ..ready.clone() };
        assert_eq!(observe_twice(ready).confirmed_for, Some(Duration::from_secs(1)));
        assert_eq!(observe_twice(unready).unready_for, Duration::from_secs(1));
    }
}
