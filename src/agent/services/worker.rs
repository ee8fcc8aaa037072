//! Carries out what the coordinator orders on this member, watches its tasks, and publishes all ports.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use raptor_api::TaskAction;
use raptor_api::error::chain;
use raptor_model::service::{Runtime, UpdateOrder};
use raptor_model::{AppRecords, HookEvent, Moment, NodeId, Progress, ServiceSpec, TaskId};
use raptor_planner::services::{TaskState, Traffic};
use raptor_runtime::{STOP_GRACE, TaskError, TaskRuntime};
use serde_json::json;
use tokio::sync::mpsc;

use crate::services::app::{KnownApp, endpoints};
use crate::services::gateway::GatewayLink;
use crate::services::hooks::AppHooks;
use crate::services::own_tasks::OwnTasks;
use crate::services::publish::{Publisher, listeners};
use crate::services::service_names::ServiceNames;
use crate::services::task_spec::{TaskOrder, TaskPreparer};
use crate::services::tasks::{KnownTask, KnownTasks};
use crate::services::{AppsHandle, StepResult, lifecycle};

/// Time between two looks: while a task starts, drains or stops, while one is not ready, and otherwise.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
const UNREADY_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_INTERVAL: Duration = Duration::from_secs(60);

/// How long a ready task is watched more closely.
const SETTLING_TIME: Duration = Duration::from_secs(30);

/// A task that is not ready after this time is looked at less often.
const START_USUAL: Duration = Duration::from_secs(60);

/// How long a new task may take until its program runs, and how long it takes to ask whether one runs.
const START_TIMEOUT: Duration = Duration::from_secs(10);
const LOOK_TIMEOUT: Duration = Duration::from_secs(1);

/// Pause after a task could not be stopped.
const STOP_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Who the worker is for the other members.
pub(super) struct MemberPlace {
    pub(super) me: NodeId,
    /// The socket of the agent's API.
    pub(super) socket: PathBuf,
}

/// The tasks of this member.
pub(super) struct TaskWorker {
    place: MemberPlace,
    apps: AppsHandle,
    hooks: AppHooks,
    preparer: TaskPreparer,
    pub(super) gateway: GatewayLink,
    names: ServiceNames,
    results: mpsc::Sender<StepResult>,
    /// Tasks that start as soon as the gateway answers under the names that they know.
    orders: Vec<TaskOrder>,
    tasks: KnownTasks,
    /// All apps of the document, with their parsed revisions.
    known: BTreeMap<String, KnownApp>,
    /// Whether the Docker engine answered.
    has_docker: bool,
    /// Apps that are not in the document, and whose last tasks or networks are still here.
    removed: BTreeSet<String>,
}

impl TaskWorker {
    pub(super) fn new(
        place: MemberPlace,
        apps: AppsHandle,
        hooks: AppHooks,
        preparer: TaskPreparer,
        (gateway, names): (GatewayLink, ServiceNames),
        results: mpsc::Sender<StepResult>,
    ) -> Self {
        Self {
            place,
            apps,
            hooks,
            preparer,
            gateway,
            names,
            results,
            orders: Vec::new(),
            tasks: KnownTasks::default(),
            known: BTreeMap::new(),
            // An earlier agent may have left containers.
            has_docker: true,
            removed: BTreeSet::new(),
        }
    }

    /// Looks at the tasks and publishes the ports. Returns the longest time until the next look.
    pub(super) async fn run(&mut self, records: &Arc<AppRecords>) -> Duration {
        self.read_apps(records);
        let now = self.observe().await;
        for (id, task) in &mut self.tasks.tasks {
            if task.begins_to_fail() {
                let (app, service, reason) = (id.app(), id.service(), task.problem());
                let details = json!({"app": app, "service": service, "task": id, "reason": reason});
                self.hooks.tell(HookEvent::TaskFailing, details);
            }
        }
        self.end_removed(now);
        self.publish(now).await;
        self.count_open(now).await;
        self.tell();
        let wait = self.tasks.tasks.values().map(|task| interval(now, task)).min();
        let wait = wait.unwrap_or(IDLE_INTERVAL);
        if self.gateway.is_behind() { wait.min(UNREADY_INTERVAL) } else { wait }
    }

    fn read_apps(&mut self, records: &AppRecords) {
        let vault = Arc::clone(&self.preparer.vault);
        let secret_version = move |name: &str| vault.version(name).unwrap_or_default();
        let earlier = std::mem::take(&mut self.known);
        let read = |(name, app): (&String, _)| {
            (name.clone(), KnownApp::read(app, &secret_version, earlier.get(name)))
        };
        self.known = records.iter().map(read).collect();
    }

    /// Returns the time after the look, which takes seconds if Docker is busy.
    async fn observe(&mut self) -> Moment {
        self.list_tasks().await;
        let now = self.apps.clock.now();
        for (id, task) in &mut self.tasks.tasks {
            task.note_look(now);
            let Some(app) = self.known.get(id.app()).filter(|_| task.service(id).is_none()) else {
                continue;
            };
            if let Some(spec) = app.specs.get(app.revision_of_task(&task.revision)) {
                task.set_app(id, spec);
            }
        }
        now
    }

    async fn list_tasks(&mut self) {
        let Some(runtimes) = self.apps.runtimes() else { return };
        match runtimes.process.list().await {
            Ok(statuses) => self.tasks.observe(self.apps.clock.now(), false, statuses),
            Err(error) => tracing::warn!(error = %chain(&error), "cannot list the processes"),
        }
        let mut services = self
            .known
            .values()
            .flat_map(|app| app.specs.values())
            .flat_map(|spec| spec.services.values());
        let is_needed = services.any(|service| matches!(service.runtime, Runtime::Docker { .. }));
        let has_containers = self.tasks.tasks.values().any(|task| task.is_docker);
        if !is_needed && !has_containers && !self.has_docker {
            return;
        }
        match runtimes.docker.list().await {
            Ok(statuses) => {
                self.has_docker = true;
                self.tasks.observe(self.apps.clock.now(), true, statuses);
            }
            Err(error) => {
                if std::mem::take(&mut self.has_docker) && has_containers {
                    tracing::warn!(error = %chain(&error), "cannot list the containers");
                }
            }
        }
    }

    /// Ends the tasks of apps that are not in the document.
    fn end_removed(&mut self, now: Moment) {
        let is_removed = |id: &TaskId| !self.known.contains_key(id.app());
        let removed = self.tasks.tasks.keys().filter(|id| is_removed(id));
        for id in removed.cloned().collect::<Vec<_>>() {
            self.removed.insert(id.app().to_owned());
            let Some(task) = self.tasks.tasks.get_mut(&id) else { continue };
            match (task.state(now), task.traffic()) {
                (TaskState::Stopping, _) | (TaskState::Ready { .. }, Traffic::Draining) => {}
                (TaskState::Ready { .. }, Traffic::Open) => task.draining = Some(now),
                _ => self.stop(id),
            }
        }
        let is_over = |app: &String| self.tasks.of(app).next().is_none();
        let over: Vec<String> = self.removed.iter().filter(|app| is_over(app)).cloned().collect();
        for app in over {
            self.removed.remove(&app);
            if self.has_docker && !self.known.contains_key(&app) {
                self.remove_networks(app);
            }
        }
    }

    fn remove_networks(&self, app: String) {
        let (apps, cluster) = (self.apps.clone(), self.preparer.cluster);
        tokio::spawn(async move {
            let Some(runtimes) = apps.runtimes() else { return };
            if let Err(error) = runtimes.docker.remove_networks(cluster, &app).await {
                tracing::warn!(error = %chain(&error), app, "the networks of an app stay");
            }
        });
    }

    pub(super) async fn publish(&mut self, now: Moment) {
        let mut ports = Vec::new();
        for (name, app) in &self.known {
            let Some(spec) = app.target_spec() else { continue };
            let tasks = &endpoints(now, name, &self.tasks);
            let (me, socket) = (self.place.me, &self.place.socket);
            let publisher = Publisher { app: spec, tasks, record: &app.record, me, socket };
            ports.extend(listeners(&publisher));
            // Containers look for names only where they run.
            let runs_here = self.tasks.of(name).next().is_some();
            if let Some(runtimes) = self.apps.runtimes().filter(|_| runs_here) {
                self.names.find_networks(&runtimes.docker, self.preparer.cluster, spec).await;
                ports.extend(self.names.listeners(&publisher));
            }
        }
        let dead = self.apps.dead_members.borrow().clone();
        self.gateway.publish(ports, dead).await;
        for order in std::mem::take(&mut self.orders) {
            let reports = self.gateway.reports();
            let hosts = self.names.hosts(&order.app, order.id.service(), reports);
            self.launch(TaskOrder { hosts, ..order });
        }
    }

    /// Asks the gateway for the open requests of tasks that drain. It must know that they do.
    async fn count_open(&mut self, now: Moment) {
        if self.tasks.tasks.values().any(|task| task.traffic() == Traffic::Draining) {
            let open = self.gateway.open_requests().await;
            for (id, task) in &mut self.tasks.tasks {
                let order = task.service(id).map(ServiceSpec::update_order);
                let open = open.as_ref().map(|open| open.open(&id.to_string()));
                task.note_open(now, open, order == Some(UpdateOrder::StopFirst));
            }
        }
    }

    /// Performs what the coordinator ordered. Its effect can be seen when this returns.
    pub(super) async fn act(&mut self, now: Moment, actions: Vec<TaskAction>) {
        let mut is_published = true;
        for action in actions {
            tracing::debug!(?action, "app: order");
            match action {
                TaskAction::Start { .. } => {
                    self.start(now, action);
                    is_published = false;
                }
                TaskAction::Drain { task } => {
                    if let Some(task) = self.tasks.tasks.get_mut(&task) {
                        task.draining = task.draining.or(Some(now));
                        is_published = false;
                    }
                }
                TaskAction::Stop { task } => self.stop(task),
            }
        }
        if !is_published {
            self.publish(now).await;
        }
        self.tell();
    }

    /// Shows the tasks to the coordinator and to this member's API.
    fn tell(&self) {
        let next = OwnTasks {
            version: 0,
            has_docker: self.has_docker,
            tasks: self.tasks.tasks.clone(),
            listeners: self.gateway.reports().to_vec(),
        };
        self.apps.own.send_if_modified(|known| known.replace(next));
    }

    fn start(&mut self, now: Moment, action: TaskAction) {
        let TaskAction::Start { app, service, slot, last_serial, revision, fingerprint } = action
        else {
            return;
        };
        // The document, or a secret, is on its way to this member. The coordinator will ask again.
        let Some(known) = self.known.get(&app) else { return };
        let Some(spec) = known.specs.get(&revision).cloned() else { return };
        if known.fingerprint(&revision, &service) != fingerprint {
            return;
        }
        let is_there = |(id, task): (&TaskId, &KnownTask)| {
            id.service() == service
                && id.slot() == slot
                && task.fingerprint == fingerprint
                && task.traffic() == Traffic::Open
                && !task.is_stopping
        };
        if self.tasks.of(&app).any(is_there) {
            return;
        }
        let Some(id) = self.tasks.next_id(&app, &service, slot, last_serial) else { return };
        let runtime = spec.services.get(&service).map(|service| &service.runtime);
        let is_docker = matches!(runtime, Some(Runtime::Docker { .. }));
        let task = KnownTask::starting(now, is_docker, &revision, &fingerprint);
        self.tasks.tasks.insert(id.clone(), task);
        let hosts = BTreeMap::new();
        self.orders.push(TaskOrder { id, revision, fingerprint, app: spec, hosts });
    }

    /// Starts a task beside the loop.
    fn launch(&self, order: TaskOrder) {
        let (apps, preparer, results) =
            (self.apps.clone(), self.preparer.clone(), self.results.clone());
        let id = order.id.clone();
        tokio::spawn(async move {
            let progress = Stages(id.clone(), results.clone());
            preparer.wait_for_files(&order).await;
            let made = tokio::task::spawn_blocking(move || preparer.prepare(order)).await;
            let outcome = match (made, apps.runtimes()) {
                (Ok(Ok(spec)), Some(runtimes)) => {
                    let runtime = runtimes.of(&spec.service.runtime);
                    let started = runtime.start(&spec, &progress).await;
                    let outcome = started.map_err(|error| explain(&error));
                    let is_started = outcome.is_ok();
                    let _ = results.send(StepResult::Started(id.clone(), outcome)).await;
                    if is_started {
                        lifecycle::run(
                            runtime,
                            &id,
                            "post_start",
                            &spec.service.post_start,
                            START_TIMEOUT,
                        )
                        .await;
                    }
                    return;
                }
                (Ok(Err(error)), _) => Err(error),
                (Err(error), _) => Err(error.to_string()),
                (_, None) => Err("the agent is stopping".to_owned()),
            };
            let _ = results.send(StepResult::Started(id, outcome)).await;
        });
    }

    fn stop(&mut self, id: TaskId) {
        let Some(task) = self.tasks.tasks.get_mut(&id).filter(|task| !task.is_stopping) else {
            return;
        };
        if task.status.is_none() && task.start_error.is_some() {
            // It never ran, perhaps because its runtime is missing.
            self.tasks.tasks.remove(&id);
            self.preparer.forget(&id);
            return;
        }
        task.is_stopping = true;
        let (is_docker, service) = (task.is_docker, task.service(&id));
        let pre_stop = service.map(|service| service.pre_stop.clone()).unwrap_or_default();
        let grace = service.and_then(|service| service.stop_grace_ms);
        let grace = grace.map_or(STOP_GRACE, Duration::from_millis);
        let (apps, preparer, results) =
            (self.apps.clone(), self.preparer.clone(), self.results.clone());
        tokio::spawn(async move {
            let Some(runtimes) = apps.runtimes() else { return };
            let runtime: &dyn TaskRuntime =
                if is_docker { &runtimes.docker } else { &runtimes.process };
            lifecycle::run(runtime, &id, "pre_stop", &pre_stop, LOOK_TIMEOUT).await;
            let outcome = match runtime.stop(&id, grace).await {
                Ok(()) => {
                    if let Some(logs) = apps.previous.get() {
                        logs.keep(runtime, &id).await;
                    }
                    runtime.remove(&id).await
                }
                Err(error) => Err(error),
            };
            preparer.forget(&id);
            if outcome.is_err() {
                tokio::time::sleep(STOP_RETRY_INTERVAL).await;
            }
            let outcome = outcome.map_err(|error| explain(&error));
            let _ = results.send(StepResult::Stopped(id, outcome)).await;
        });
    }

    /// Notes the result of a step that ran beside the loop.
    pub(super) fn finished(&mut self, now: Moment, result: StepResult) {
        match result {
            StepResult::Stage(id, stage) => {
                if let Some(task) = self.tasks.tasks.get_mut(&id) {
                    task.stage = stage;
                }
            }
            StepResult::Started(id, outcome) => {
                let Some(task) = self.tasks.tasks.get_mut(&id) else { return };
                task.is_starting = false;
                if let Err(error) = outcome {
                    tracing::warn!(task = %id, %error, "a task could not be started");
                    task.start_error = Some((error, now));
                }
            }
            StepResult::Stopped(id, Ok(())) => {
                self.tasks.tasks.remove(&id);
            }
            StepResult::Stopped(id, Err(error)) => {
                tracing::warn!(task = %id, %error, "a task could not be stopped");
                if let Some(task) = self.tasks.tasks.get_mut(&id) {
                    task.is_stopping = false;
                }
            }
        }
    }
}

/// The longest time until a task must be looked at again. Its runtime tells most changes at once.
fn interval(now: Moment, task: &KnownTask) -> Duration {
    match (task.state(now), task.traffic()) {
        (TaskState::Starting | TaskState::Stopping, _)
        | (_, Traffic::Draining | Traffic::Drained) => BUSY_INTERVAL,
        (TaskState::Unready { lasted, was_ready: false, .. }, _) if lasted < START_USUAL => {
            BUSY_INTERVAL
        }
        (TaskState::Unready { .. }, _) => UNREADY_INTERVAL,
        // It may still open further ports.
        (TaskState::Ready { lasted }, _) if lasted < SETTLING_TIME => UNREADY_INTERVAL,
        _ => IDLE_INTERVAL,
    }
}

fn explain(error: &TaskError) -> String {
    let text = chain(error);
    match error.hint() {
        hint if hint.is_empty() => text,
        hint => format!("{text}; {hint}"),
    }
}

/// Passes on what a start does.
struct Stages(TaskId, mpsc::Sender<StepResult>);

impl Progress for Stages {
    fn stage(&self, _machine: &str, stage: &str) {
        // If the queue is full, the next stage will do.
        let _ = self.1.try_send(StepResult::Stage(self.0.clone(), stage.to_owned()));
    }

    fn done(&self, _machine: &str, _summary: &str) {}

    fn failed(&self, _machine: &str, _summary: &str) {}
}
