//! What the rest of the agent knows about the tasks of this member, and can order them to do.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use raptor_api::metrics::count;
use raptor_api::request::PerformActions;
use raptor_api::{
    AgentError, CommandRequest, MemberReport, MetricFamily, MetricKind, ReportedState, TaskAction,
};
use raptor_machines::config::AcceptConfig;
use raptor_model::gateway::GatewayStatus;
use raptor_model::snapshot::CopyReport;
use raptor_model::{AppRecords, ClusterId, LogQuery, Moment, NodeId, Stamp, TaskPhase};
use raptor_planner::services::{TaskState, Traffic};
use raptor_runtime::Runtimes;
use raptor_sys::clock::{Clock, wall_clock};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

use crate::cluster::view::ViewReader;
use crate::host::gateway::Gateway;
use crate::ingress::published_ports::PublishedPorts;
use crate::tasks::gate::Gates;
use crate::tasks::known_task::OwnTasks;
use crate::tasks::logs::{AccessLogs, PreviousLogs};
use crate::tasks::one_off::{OneOff, exec_with_options};

/// How long the answer with a member's tasks waits for a change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(25);

/// Limits for the last lines of a task that made a deploy fail.
const LAST_LINES_MAX: usize = 20;
const LAST_LINES_TIMEOUT: Duration = Duration::from_secs(3);

/// Connects the task manager with the event loop and the API.
#[derive(Clone)]
pub struct TasksHandle {
    pub(crate) view: ViewReader,
    /// The protocol numbers and ports that containers may reach on members.
    pub published_ports: Arc<watch::Sender<PublishedPorts>>,
    /// From this machine's own file.
    pub accept: AcceptConfig,
    /// Of this member.
    pub(crate) copies: Arc<watch::Sender<CopyReport>>,
    pub(crate) gates: Gates,
    pub(crate) own: Arc<watch::Sender<OwnTasks>>,
    /// When a coordinator asked for `own` last.
    pub(crate) asked_at: Arc<watch::Sender<Moment>>,
    /// Empty until the cluster has its first app. Most never do, and their members open no runtime.
    pub(crate) local: Arc<OnceLock<LocalTasks>>,
    pub(crate) clock: Clock,
}

pub(crate) struct LocalTasks {
    pub(crate) cluster: ClusterId,
    pub(crate) orders: mpsc::Sender<Orders>,
    pub(crate) runtimes: Runtimes,
    pub(crate) gateway: Arc<dyn Gateway>,
    pub(crate) previous_logs: PreviousLogs,
    pub(crate) access_logs: AccessLogs,
}

pub(crate) struct Orders {
    pub(crate) actions: Vec<TaskAction>,
    /// See [`PerformActions::stamps`]. `None` for this member's own orders.
    pub(crate) stamps: Option<BTreeSet<Stamp>>,
    pub(crate) one_off: Option<OneOff>,
    pub(crate) done: oneshot::Sender<()>,
}

impl TasksHandle {
    pub(crate) fn new(view: ViewReader, accept: AcceptConfig) -> Self {
        Self {
            view,
            accept,
            published_ports: Arc::default(),
            copies: Arc::default(),
            gates: Gates::default(),
            own: Arc::default(),
            asked_at: Arc::default(),
            local: Arc::default(),
            clock: Clock::start(),
        }
    }

    /// Returns the apps that the controllers see, or `None` until this member has the document.
    pub fn records(&self) -> Option<Arc<AppRecords>> {
        let view = self.view.current();
        view.has_document.then(|| Arc::clone(&view.document.apps))
    }

    /// What this member runs. Waits for a while if that is version `after`. Version 0 says nothing yet.
    pub async fn own_report(&self, after: u64) -> MemberReport {
        self.asked_at.send_replace(self.clock.now());
        let mut own = self.own.subscribe();
        let _ =
            timeout(CHANGE_TIMEOUT, own.wait_for(|own| own.version != after && own.version > 0))
                .await;
        own.borrow_and_update().report(self.clock.now())
    }

    /// The tasks of this member that should take requests, and whether each does. None until it has looked.
    pub(crate) fn task_readiness(&self) -> Option<BTreeMap<String, bool>> {
        let report = self.own.borrow().report(self.clock.now());
        let open = report.tasks.iter().filter(|task| task.traffic == Traffic::Open);
        let readiness =
            open.filter(|task| !matches!(task.condition, TaskState::Ended { .. })).map(|task| {
                (task.report.id.to_string(), matches!(task.condition, TaskState::Ready { .. }))
            });
        (report.version > 0).then(|| readiness.collect())
    }

    /// Passes on the orders of the coordinator, and returns the first report that shows them.
    pub async fn obey(&self, order: PerformActions) -> Result<MemberReport, AgentError> {
        self.perform(order.actions, Some(order.stamps)).await
    }

    /// Like [`Self::obey`], for what this member has decided itself.
    pub async fn act(&self, actions: Vec<TaskAction>) -> Result<MemberReport, AgentError> {
        self.perform(actions, None).await
    }

    async fn perform(
        &self,
        actions: Vec<TaskAction>,
        stamps: Option<BTreeSet<Stamp>>,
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

    /// The last lines that a task of this member wrote.
    pub async fn last_lines(&self, task: &str) -> Vec<String> {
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
        // A log that is still being read has given its first lines.
        let _ = timeout(LAST_LINES_TIMEOUT, read).await;
        found
    }

    /// The command that runs a program in a task of this member. Of several, a ready one is chosen.
    pub fn command(&self, app: &str, request: &CommandRequest) -> Result<Vec<String>, AgentError> {
        let (own, now) = (self.own.borrow(), self.clock.now());
        let task = own
            .tasks
            .values()
            .filter(|task| task.id.app() == app && task.phase() == Some(&TaskPhase::Running))
            .filter(|task| {
                // A deploy ends while its old tasks still drain. They are about to stop.
                let stays = task.traffic == Traffic::Open && !task.is_stopping;
                (stays && task.id.service() == request.target)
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

    /// The metrics of this member's tasks, and those of its cluster's routes in the computer's gateway.
    /// `protects` tells whether a standby is on another computer.
    pub async fn metrics(&self, protects: impl Fn(NodeId) -> bool) -> Vec<MetricFamily> {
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
            "How often a task's program was started again.",
        );
        for task in own.tasks.iter().map(|task| &task.report) {
            let id = task.id.to_string();
            let labels =
                [("app", task.id.app()), ("service", task.id.service()), ("task", id.as_str())];
            ready = ready.with(&labels, f64::from(u8::from(task.state == ReportedState::Ready)));
            restarts = restarts.with(&labels, f64::from(task.restarts));
        }
        let mut ages = MetricFamily::new(
            "raptor_volume_copy_age_seconds",
            MetricKind::Gauge,
            "Age of the newest copy of an app's volumes on another computer; without one, the time waited for it.",
        );
        let owned = self.copies.borrow().owned.clone();
        for (app, report) in &owned {
            let copies = report.copied_at.iter().filter(|(standby, _)| protects(**standby));
            let newest = copies.map(|(_, at)| at).max().or(report.since.values().min());
            let Some(newest) = newest else { continue };
            ages = ages.with(&[("app", app)], wall_clock().since(*newest).as_secs_f64());
        }
        let mut families = vec![ready, restarts];
        families.extend((!owned.is_empty()).then_some(ages));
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
        "Requests that the gateway could not pass on, and answers with status 500 to 599.",
    );
    let mut seconds =
        family("raptor_route_seconds_total", "Sum of the times until the answers began.");
    for route in status.routes.iter().filter(|route| route.cluster == cluster) {
        let listener = route.listener.to_string();
        let labels = [
            ("service", route.service.as_str()),
            ("listener", listener.as_str()),
            ("host", route.host.as_deref().unwrap_or_default()),
            ("path", route.path.as_str()),
        ];
        requests = requests.with(&labels, count(route.requests));
        errors = errors.with(&labels, count(route.errors));
        seconds = seconds.with(&labels, route.seconds);
    }
    vec![requests, errors, seconds]
}
