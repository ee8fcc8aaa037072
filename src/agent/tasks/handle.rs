//! The handle through which the rest of the agent reads the state of this member's tasks, and sends
//! them orders.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use raptor_api::metrics::count_to_sample_value;
use raptor_api::request::PerformActions;
use raptor_api::{AgentError, CommandRequest, MetricFamily, MetricKind};
use raptor_machines::config::AcceptConfig;
use raptor_model::gateway::GatewayStatus;
use raptor_model::snapshot::MemberReplicationReport;
use raptor_model::{
    AppName, AppRecords, ClusterId, LogQuery, Moment, NodeId, SchedulingStamp, TaskPhase,
};
use raptor_planner::docker_user::PortRules;
use raptor_planner::services::member_report::{MemberReport, TaskAction};
use raptor_planner::services::status::TaskStateSummary;
use raptor_planner::services::{DrainState, TaskState};
use raptor_runtime::Runtimes;
use raptor_sys::clock::{Clock, wall_clock};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

use crate::cluster::view::ViewReader;
use crate::host::gateway::Gateway;
use crate::ingress::published_ports::PublishedPorts;
use crate::tasks::gate::StartGates;
use crate::tasks::known_task::OwnTasks;
use crate::tasks::logs::{AccessLogs, PreviousLogs};
use crate::tasks::one_off::{OneOffOrder, exec_with_options};

/// How long a request for this member's report waits for the report to change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(25);

/// The number of log lines that are shown for a task that made a deploy fail, and the timeout for
/// reading them.
const LAST_LINES_MAX: usize = 20;
const LAST_LINES_TIMEOUT: Duration = Duration::from_secs(3);

/// Connects the task manager with the event loop and the API.
#[derive(Clone)]
pub struct TasksHandle {
    pub(crate) view: ViewReader,
    /// The protocol numbers and ports that containers may reach on members.
    pub published_ports: Arc<watch::Sender<PublishedPorts>>,
    /// The `DOCKER-USER` rules of this member's host.
    pub(crate) port_rules: Arc<watch::Sender<PortRules>>,
    /// The kinds of work that this machine accepts, according to its local configuration file.
    pub accept: AcceptConfig,
    /// The state of this member's volume replication and leases.
    pub(crate) copies: Arc<watch::Sender<MemberReplicationReport>>,
    pub(crate) gates: StartGates,
    /// The latest state of this member's tasks, as the task manager publishes it.
    pub(crate) own: Arc<watch::Sender<OwnTasks>>,
    /// When a coordinator last requested this member's report.
    pub(crate) asked_at: Arc<watch::Sender<Moment>>,
    /// The runtimes and the task manager's queue. This is unset until the cluster has its first
    /// app, so that clusters without apps never open a runtime.
    pub(crate) local: Arc<OnceLock<LocalTasks>>,
    pub(crate) clock: Clock,
}

/// The parts of the agent that run tasks. They exist only once the cluster has an app.
pub(crate) struct LocalTasks {
    pub(crate) cluster: ClusterId,
    pub(crate) orders: mpsc::Sender<Orders>,
    pub(crate) runtimes: Runtimes,
    pub(crate) gateway: Arc<dyn Gateway>,
    pub(crate) previous_logs: PreviousLogs,
    pub(crate) access_logs: AccessLogs,
}

/// A batch of orders for the task manager.
pub(crate) struct Orders {
    pub(crate) actions: Vec<TaskAction>,
    /// The document stamps for which the actions are valid; see [`PerformActions::stamps`]. This is
    /// `None` for orders that this member gives itself.
    pub(crate) stamps: Option<BTreeSet<SchedulingStamp>>,
    pub(crate) one_off: Option<OneOffOrder>,
    /// Signalled when this member's report shows the effect of the orders.
    pub(crate) done: oneshot::Sender<()>,
}

impl TasksHandle {
    pub(crate) fn new(view: ViewReader, accept: AcceptConfig) -> Self {
        Self {
            view,
            accept,
            published_ports: Arc::default(),
            port_rules: Arc::default(),
            copies: Arc::default(),
            gates: StartGates::default(),
            own: Arc::default(),
            asked_at: Arc::default(),
            local: Arc::default(),
            clock: Clock::start(),
        }
    }

    /// Returns the apps that the controllers see, or `None` until this member has the document.
    pub fn app_records(&self) -> Option<Arc<AppRecords>> {
        let view = self.view.current();
        view.has_document.then(|| Arc::clone(&view.document.apps))
    }

    /// Returns the report of this member's tasks, once its version differs from `after` or the long
    /// poll times out. A report with version 0 means that the tasks are not known yet.
    pub async fn own_report(&self, after: u64) -> MemberReport {
        self.asked_at.send_replace(self.clock.now());
        let mut own = self.own.subscribe();
        let _ =
            timeout(CHANGE_TIMEOUT, own.wait_for(|own| own.version != after && own.version > 0))
                .await;
        own.borrow_and_update().report(self.clock.now())
    }

    /// Returns whether each task that should receive requests is ready, keyed by task id. Returns
    /// `None` until this member has listed its tasks.
    pub(crate) fn task_readiness(&self) -> Option<BTreeMap<String, bool>> {
        let report = self.own.borrow().report(self.clock.now());
        if report.version == 0 {
            return None;
        }

        let mut readiness = BTreeMap::new();
        for task in &report.tasks {
            if task.traffic == DrainState::Open
                && !matches!(task.condition, TaskState::Ended { .. })
            {
                let is_ready = matches!(task.condition, TaskState::Ready { .. });
                readiness.insert(task.report.id.to_string(), is_ready);
            }
        }
        Some(readiness)
    }

    /// Passes the coordinator's orders to the task manager, and returns the first report that shows
    /// their effect.
    ///
    /// # Errors
    ///
    /// Fails if the task manager has not started yet, or if the agent is stopping.
    pub async fn perform_coordinator_orders(
        &self,
        order: PerformActions,
    ) -> Result<MemberReport, AgentError> {
        self.perform(order.actions, Some(order.stamps)).await
    }

    /// Performs actions that this member has decided on itself, and returns the first report that
    /// shows their effect.
    ///
    /// # Errors
    ///
    /// Fails if the task manager has not started yet, or if the agent is stopping.
    pub async fn perform_own_actions(
        &self,
        actions: Vec<TaskAction>,
    ) -> Result<MemberReport, AgentError> {
        self.perform(actions, None).await
    }

    async fn perform(
        &self,
        actions: Vec<TaskAction>,
        stamps: Option<BTreeSet<SchedulingStamp>>,
    ) -> Result<MemberReport, AgentError> {
        let Some(local) = self.local.get() else {
            return Err(AgentError::Unavailable(
                "this member does not run services yet".to_owned(),
            ));
        };

        let (done, is_done) = oneshot::channel();
        let orders = Orders { actions, stamps, one_off: None, done };
        local.orders.send(orders).await.map_err(|_| AgentError::stopping())?;
        is_done.await.map_err(|_| AgentError::stopping())?;
        Ok(self.own.borrow().report(self.clock.now()))
    }

    /// Returns the last log lines of the task with the id `task`. The list is empty if this member
    /// has no such task.
    pub async fn last_log_lines(&self, task: &str) -> Vec<String> {
        let (Ok(id), Some(local)) = (task.parse(), self.local.get()) else { return Vec::new() };
        let Some(kind) = self.own.borrow().tasks.get(&id).map(|task| task.runtime) else {
            return Vec::new();
        };

        let query = LogQuery { tail: Some(LAST_LINES_MAX), ..LogQuery::default() };
        let mut lines = local.runtimes.get(kind).logs(&id, query);
        let mut found = Vec::new();
        let read = async {
            while let Some(line) = lines.recv().await {
                found.push(line.text);
            }
        };
        // After a timeout, the lines that have been read so far are still useful.
        let _ = timeout(LAST_LINES_TIMEOUT, read).await;
        found
    }

    /// Returns the command line that executes `request` in a running task of `app` on this member.
    /// If several tasks match, a ready task is preferred.
    ///
    /// # Errors
    ///
    /// Fails if no matching task is running, or if the request has container options and the task
    /// is a process.
    pub fn exec_command(
        &self,
        app: &AppName,
        request: &CommandRequest,
    ) -> Result<Vec<String>, AgentError> {
        let own = self.own.borrow();
        let now = self.clock.now();
        let task = own
            .tasks
            .values()
            .filter(|task| task.id.app() == app && task.phase() == Some(&TaskPhase::Running))
            .filter(|task| {
                // A deploy finishes while its old tasks are still draining. Skip them, because they
                // are about to stop.
                let is_current = task.traffic == DrainState::Open && !task.is_stopping;
                (is_current && task.id.service() == request.target.as_str())
                    || task.id.to_string() == request.target
            })
            .min_by_key(|task| match task.state(now) {
                TaskState::Ready { .. } => 0,
                TaskState::Unready { .. } => 1,
                _ => 2,
            });
        let (Some(task), Some(local)) = (task, self.local.get()) else {
            return Err(AgentError::NotFound(format!(
                "no task of {app}/{} is running",
                request.target
            )));
        };
        exec_with_options(task.runtime, request, |argv| {
            local.runtimes.get(task.runtime).exec_command(&task.id, argv, request.has_terminal)
        })
    }

    /// Returns the metrics of this member's tasks, and of this cluster's routes in the host's
    /// gateway. `is_on_other_host` returns whether a standby is on another host, so that its copy
    /// protects the data.
    pub async fn metrics(&self, is_on_other_host: impl Fn(NodeId) -> bool) -> Vec<MetricFamily> {
        let own = self.own.borrow().report(self.clock.now());
        if own.tasks.is_empty() && own.listeners.is_empty() {
            return Vec::new();
        }

        let mut ready = MetricFamily::new(
            "raptor_task_ready",
            MetricKind::Gauge,
            "1 if a task is ready, else 0.",
        );
        let mut restarts = MetricFamily::new(
            "raptor_task_restarts_total",
            MetricKind::Counter,
            "How often a task's process was restarted.",
        );
        for task in own.tasks.iter().map(|task| &task.report) {
            let id = task.id.to_string();
            let labels = [
                ("app", task.id.app().as_str()),
                ("service", task.id.service().as_str()),
                ("task", id.as_str()),
            ];
            ready = ready
                .with_sample(&labels, f64::from(u8::from(task.state == TaskStateSummary::Ready)));
            restarts = restarts.with_sample(&labels, f64::from(task.restarts));
        }

        let mut ages = MetricFamily::new(
            "raptor_volume_copy_age_seconds",
            MetricKind::Gauge,
            "Age of the newest copy of an app's volumes on another host; without a copy, the time spent \
             waiting for it.",
        );
        let owned = self.copies.borrow().owned.clone();
        for (app, report) in &owned {
            let copies = report.copied_at.iter().filter(|(standby, _)| is_on_other_host(**standby));
            let newest = copies.map(|(_, at)| at).max().or(report.since.values().min());
            let Some(newest) = newest else { continue };
            ages = ages.with_sample(&[("app", app)], wall_clock().since(*newest).as_secs_f64());
        }

        let mut families = vec![ready, restarts];
        if !owned.is_empty() {
            families.push(ages);
        }
        if let Some(LocalTasks { cluster, gateway, .. }) = self.local.get() {
            let status = gateway.status().await.unwrap_or_default();
            families.extend(route_metrics(&cluster.to_string(), &status));
        }
        families
    }
}

fn route_metrics(cluster: &str, status: &GatewayStatus) -> Vec<MetricFamily> {
    let family = |name: &str, help: &str| MetricFamily::new(name, MetricKind::Counter, help);
    let mut requests = family(
        "raptor_route_requests_total",
        "HTTP requests, TCP connections or UDP sources of a published port.",
    );
    let mut errors = family(
        "raptor_route_errors_total",
        "Requests that the gateway could not pass on, and responses with status 500 to 599.",
    );
    let mut seconds =
        family("raptor_route_seconds_total", "Sum of the times until the responses began.");
    for route in status.routes.iter().filter(|route| route.cluster == cluster) {
        let listener = route.listener.to_string();
        let labels = [
            ("service", route.service.as_str()),
            ("listener", listener.as_str()),
            ("host", route.host.as_deref().unwrap_or_default()),
            ("path", route.path.as_str()),
        ];
        requests = requests.with_sample(&labels, count_to_sample_value(route.requests));
        errors = errors.with_sample(&labels, count_to_sample_value(route.errors));
        seconds = seconds.with_sample(&labels, route.seconds);
    }
    vec![requests, errors, seconds]
}
