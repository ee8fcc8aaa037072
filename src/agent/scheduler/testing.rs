//! A cluster for tests with paused time: real coordinators, managers and runners over fake runtimes
//! and gateways.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use raptor_api::request::PerformActions;
use raptor_api::{AgentError, WriteRequest};
use raptor_gateway::client::GatewayClientError;
use raptor_machines::config::{AcceptConfig, Home};
use raptor_model::gateway::{
    BackendAddress, BackendCounts, BackendState, ContainerNetwork, GatewayStatus, ListenerReport,
};
use raptor_model::identity::testing::key;
use raptor_model::{
    AppName, AppRecord, AppSpec, ClusterId, ClusterRecords, EventKind, FieldChange, Health, Labels,
    LogLine, LogQuery, LogStream, MemberAttributes, NodeId, Role, SchedulingStamp, ServiceName,
    ServiceSpec, Status, TaskExit, TaskId, TaskPhase, TaskSpec, TaskStatus, Timestamp,
};
use raptor_planner::services::history_changes::HistoryChangeBuilder;
use raptor_planner::services::member_report::MemberReport;
use raptor_planner::services::status::TaskStateSummary;
use raptor_planner::workers::Grant;
use raptor_runtime::{ProgressCallback, Runtimes, TaskError, TaskRuntime};
use raptor_store::secrets::Vault;
use raptor_sys::docker::{DockerClient, DockerError};
use raptor_sys::sync::lock;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::cluster::controller_driver::ControllerDriver;
use crate::cluster::view::ViewWriter;
use crate::hooks::HookQueue;
use crate::host::gateway::{Gateway, GatewayTable};
use crate::ingress::service_names::ServiceNames;
use crate::scheduler::coordinator::Coordinator;
use crate::scheduler::handle::SchedulerHandle;
use crate::scheduler::member_link::MemberLink;
use crate::scheduler::membership::{ClusterMember, Membership};
use crate::tasks::data_guard::DataGuard;
use crate::tasks::handle::{LocalTasks, TasksHandle};
use crate::tasks::logs::PreviousLogs;
use crate::tasks::manager::{ManagerParts, TaskManager};
use crate::tasks::project_directory::ProjectDirectories;
use crate::tasks::takeover::Takeovers;
use crate::tasks::task_spec::TaskPreparer;

pub(crate) fn cluster() -> ClusterId {
    "a".repeat(26).parse().unwrap()
}

/// Lets `seconds` of the paused clock pass.
pub(crate) async fn pass(seconds: u64) {
    sleep(Duration::from_secs(seconds)).await;
}

/// A kind of call to a [`FakeRuntime`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Call {
    Fetch,
    Create,
    Start,
    Stop,
    Remove,
    List,
    Ping,
    Logs,
    Network,
}

impl Call {
    pub(crate) const ALL: [Self; 9] = [
        Self::Fetch,
        Self::Create,
        Self::Start,
        Self::Stop,
        Self::Remove,
        Self::List,
        Self::Ping,
        Self::Logs,
        Self::Network,
    ];
}

/// An in-memory task runtime. Like a Docker engine, it finishes a `create` or `start` even if the
/// caller has gone. Clones share their state.
#[derive(Clone, Default)]
pub(crate) struct FakeRuntime {
    state: watch::Sender<RuntimeState>,
    hanging: watch::Sender<BTreeSet<Call>>,
    changes: watch::Sender<()>,
}

#[derive(Default)]
struct RuntimeState {
    tasks: BTreeMap<TaskId, TaskStatus>,
    calls: Vec<Call>,
    /// The value of the environment variable `WORD` of each task that was started, in order.
    started: Vec<String>,
    most_running: usize,
    is_down: bool,
    /// The driver options of every volume, or `None` if there are no volumes.
    volume_options: Option<BTreeMap<String, String>>,
}

impl FakeRuntime {
    /// Makes these calls hang from now on, and lets all other calls proceed.
    pub(crate) fn hang(&self, calls: &[Call]) {
        self.hanging.send_replace(calls.iter().copied().collect());
    }

    /// Sets whether the runtime is down. While it is down, all calls fail but its tasks keep
    /// running.
    pub(crate) fn set_down(&self, is_down: bool) {
        self.change(|state| state.is_down = is_down);
    }

    /// Makes every volume exist from now on, bound to the directory `device`.
    pub(crate) fn bind_volumes_to(&self, device: &str) {
        let options = [("type", "none"), ("o", "bind"), ("device", device)];
        let options = options.map(|(key, value)| (key.to_owned(), value.to_owned()));
        self.change(|state| state.volume_options = Some(options.into()));
    }

    pub(crate) fn count(&self, call: Call) -> usize {
        self.state.borrow().calls.iter().filter(|made| **made == call).count()
    }

    pub(crate) fn started(&self) -> Vec<String> {
        self.state.borrow().started.clone()
    }

    /// Returns the highest number of tasks that ever ran at the same time.
    pub(crate) fn most_running(&self) -> usize {
        self.state.borrow().most_running
    }

    pub(crate) fn tasks(&self) -> Vec<String> {
        self.state.borrow().tasks.keys().map(ToString::to_string).collect()
    }

    pub(crate) fn change_tasks(&self, change: impl FnOnce(&mut BTreeMap<TaskId, TaskStatus>)) {
        self.change(|state| change(&mut state.tasks));
    }

    fn change(&self, change: impl FnOnce(&mut RuntimeState)) {
        self.state.send_modify(change);
        self.changes.send_replace(());
    }

    /// Counts `call`, waits while it is set to hang, and fails if the runtime is down.
    async fn enter(&self, call: Call) -> Result<(), TaskError> {
        self.state.send_modify(|state| state.calls.push(call));
        drop(self.hanging.subscribe().wait_for(|calls| !calls.contains(&call)).await);
        if self.state.borrow().is_down {
            let cause = DockerError::EngineUnreachable { message: "it is down".to_owned() };
            return Err(TaskError::new(None, "use the engine")(cause));
        }
        Ok(())
    }

    /// Performs `call` and `change` in a separate task, so that they finish even if the caller is
    /// cancelled.
    async fn detached(
        &self,
        call: Call,
        change: impl FnOnce(&mut RuntimeState) + Send + 'static,
    ) -> Result<(), TaskError> {
        let engine = self.clone();
        tokio::spawn(async move { engine.enter(call).await.map(|()| engine.change(change)) })
            .await
            .unwrap()
    }
}

#[async_trait]
impl TaskRuntime for FakeRuntime {
    /// Fails if the task's `WORD` is `missing`.
    async fn fetch(&self, spec: &TaskSpec, stage: ProgressCallback<'_>) -> Result<(), TaskError> {
        stage("pulling");
        self.enter(Call::Fetch).await?;
        if spec.environment.get("WORD").is_some_and(|word| word == "missing") {
            let cause = DockerError::ImageUnavailable {
                image: "missing".to_owned(),
                message: "no such image".to_owned(),
            };
            return Err(TaskError::new(None, "pull its image")(cause));
        }
        Ok(())
    }

    async fn volume_options(
        &self,
        _name: &str,
    ) -> Result<Option<BTreeMap<String, String>>, TaskError> {
        Ok(self.state.borrow().volume_options.clone())
    }

    async fn create(&self, spec: &TaskSpec) -> Result<(), TaskError> {
        let status = TaskStatus {
            is_listening: false,
            id: spec.id.clone(),
            revision: spec.revision.clone(),
            fingerprint: spec.fingerprint.clone(),
            phase: TaskPhase::Starting,
            health: Health::Starting,
            addresses: [(80, ([127, 0, 0, 1], 80).into())].into(),
            restarts: 0,
            started_at: None,
            unnamed_volumes: BTreeMap::new(),
            namespace: None,
        };
        self.detached(Call::Create, |state| drop(state.tasks.insert(status.id.clone(), status)))
            .await
    }

    /// Starts a task, whose `WORD` selects its behaviour: `crash` exits at once, `deaf` never
    /// becomes ready, and `unconfirmed` runs although the call fails.
    async fn start(&self, spec: &TaskSpec) -> Result<(), TaskError> {
        let id = spec.id.clone();
        let word = spec.environment["WORD"].clone();
        self.detached(Call::Start, move |state| {
            let Some(task) = state.tasks.get_mut(&id) else { return };
            if task.phase != TaskPhase::Starting {
                return;
            }
            (task.phase, task.health) = match word.as_str() {
                "crash" => (exited(3), Health::Starting),
                "deaf" => (TaskPhase::Running, Health::Starting),
                _ => (TaskPhase::Running, Health::Healthy),
            };
            state.started.push(word);
            let running = state.tasks.values().filter(|task| task.phase == TaskPhase::Running);
            state.most_running = state.most_running.max(running.count());
        })
        .await?;
        if spec.environment["WORD"] == "unconfirmed" {
            let cause = DockerError::EngineUnreachable { message: "no answer".to_owned() };
            return Err(TaskError::new(None, "start it")(cause));
        }
        Ok(())
    }

    async fn resume(&self, id: &TaskId) -> Result<(), TaskError> {
        self.change(|state| {
            if let Some(task) = state.tasks.get_mut(id) {
                task.phase = TaskPhase::Running;
                state.started.push(id.service().to_string());
            }
        });
        Ok(())
    }

    async fn stop(&self, id: &TaskId, _grace: Duration) -> Result<(), TaskError> {
        self.enter(Call::Stop).await?;
        self.change_tasks(|tasks| {
            if let Some(task) = tasks.get_mut(id) {
                task.phase = exited(0);
            }
        });
        Ok(())
    }

    async fn remove(&self, id: &TaskId) -> Result<(), TaskError> {
        self.enter(Call::Remove).await?;
        self.change_tasks(|tasks| drop(tasks.remove(id)));
        Ok(())
    }

    async fn list(&self) -> Result<Vec<TaskStatus>, TaskError> {
        // The tasks are read first, so that a slow response is also outdated.
        let tasks = self.state.borrow().tasks.values().cloned().collect();
        self.enter(Call::List).await?;
        Ok(tasks)
    }

    async fn ping(&self) -> Result<(), TaskError> {
        self.enter(Call::Ping).await
    }

    fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    fn logs(&self, _id: &TaskId, _query: LogQuery) -> mpsc::Receiver<LogLine> {
        let (sender, lines) = mpsc::channel(1);
        let engine = self.clone();
        tokio::spawn(async move {
            if engine.enter(Call::Logs).await.is_ok() {
                let line = LogLine {
                    at: Timestamp::default(),
                    stream: LogStream::Stdout,
                    text: "last words".to_owned(),
                };
                let _ = sender.send(line).await;
            }
        });
        lines
    }

    fn exec_command(&self, _id: &TaskId, argv: &[String], _has_terminal: bool) -> Vec<String> {
        argv.to_vec()
    }

    async fn shared_network(
        &self,
        _cluster: ClusterId,
        _app: &AppSpec,
        _key: &str,
    ) -> Result<Option<ContainerNetwork>, TaskError> {
        self.enter(Call::Network).await.map(|()| None)
    }

    async fn remove_networks(&self, _cluster: ClusterId, _app: &AppName) -> Result<(), TaskError> {
        self.enter(Call::Network).await
    }
}

pub(super) fn exited(code: i32) -> TaskPhase {
    TaskPhase::Exited { exit: TaskExit { code: Some(code), ..TaskExit::default() } }
}

#[derive(Default)]
pub(crate) struct FakeGateway {
    pub(crate) table: watch::Sender<GatewayTable>,
    pub(crate) hangs: watch::Sender<bool>,
    /// Whether requests for the gateway's status time out.
    pub(crate) is_silent: AtomicBool,
    /// The number of requests that are open to each task.
    pub(crate) open: AtomicU64,
    /// The number of other connections that are open to each task.
    pub(crate) connections: AtomicU64,
}

impl FakeGateway {
    pub(crate) fn ready(&self) -> BTreeSet<String> {
        let table = self.table.borrow();
        let backends = table
            .listeners
            .iter()
            .flat_map(|listener| &listener.routes)
            .flat_map(|route| &route.backends);
        backends
            .filter(|backend| {
                backend.state == BackendState::Ready
                    && matches!(backend.address, BackendAddress::Task(_))
            })
            .map(|backend| backend.task.clone())
            .collect()
    }
}

#[async_trait]
impl Gateway for FakeGateway {
    async fn put(&self, table: &GatewayTable) -> Result<Vec<ListenerReport>, GatewayClientError> {
        drop(self.hangs.subscribe().wait_for(|hangs| !hangs).await);
        self.table.send_replace(table.clone());
        let names = table.listeners.iter().map(|listener| listener.name.clone());
        Ok(names.map(|name| ListenerReport { name, ..ListenerReport::default() }).collect())
    }

    async fn status(&self) -> Result<GatewayStatus, GatewayClientError> {
        if self.is_silent.load(Ordering::Relaxed) {
            return Err(GatewayClientError::NoResponse(std::io::ErrorKind::TimedOut.into()));
        }

        let mut status = GatewayStatus::default();
        let requests = self.open.load(Ordering::Relaxed);
        for route in self.table.borrow().listeners.iter().flat_map(|listener| &listener.routes) {
            for backend in &route.backends {
                let task = backend.task.clone();
                let address = backend.address.clone();
                let connections = self.connections.load(Ordering::Relaxed);
                status.backends.push(BackendCounts { task, address, requests, connections });
            }
        }
        Ok(status)
    }

    async fn ended(&self) {
        std::future::pending::<()>().await;
    }
}

/// A fake member. Its runtimes and its gateway keep their state when its agent is restarted.
pub(crate) struct Member {
    pub(crate) id: NodeId,
    pub(crate) docker: FakeRuntime,
    pub(crate) process: FakeRuntime,
    pub(crate) gateway: Arc<FakeGateway>,
    /// Whether orders to the member hang.
    pub(crate) ignores_orders: AtomicBool,
    /// Whether the coordinator's requests for the member's report hang.
    pub(crate) withholds_reports: AtomicBool,
    pub(crate) is_disk_full: AtomicBool,
    pub(crate) is_suspect: AtomicBool,
    pub(crate) is_restarting: AtomicBool,
    is_worker: AtomicBool,
    /// A function that falsifies each report before the coordinator gets it.
    pub(crate) lie: Mutex<fn(&mut MemberReport)>,
    /// Whether a prefetch of an image succeeds. With `None`, each prefetch hangs.
    pub(crate) gets_images: Mutex<Option<bool>>,
    directory: TempDir,
    pub(crate) view: ViewWriter,
    agent: Mutex<Option<RunningAgent>>,
}

impl Member {
    pub(crate) fn home(&self) -> Home {
        Home::new(self.directory.path())
    }

    pub(crate) fn scheduler(&self) -> SchedulerHandle {
        lock(&self.agent).as_ref().unwrap().scheduler.clone()
    }

    pub(crate) fn apps(&self) -> TasksHandle {
        lock(&self.agent).as_ref().unwrap().tasks.clone()
    }

    /// Returns the member's tasks, each formatted as `TASK STATE`.
    pub(crate) fn states(&self) -> Vec<String> {
        let apps = self.apps();
        let report = apps.own.borrow().report(apps.clock.now());
        let state = |id, state: TaskStateSummary| format!("{id} {}", state.name());
        report.tasks.into_iter().map(|task| state(task.report.id, task.report.state)).collect()
    }

    fn link(&self) -> Result<TasksHandle, AgentError> {
        lock(&self.agent).as_ref().map(|agent| agent.tasks.clone()).ok_or_else(AgentError::stopping)
    }
}

/// A fake cluster whose members share one document. The first full member whose agent is running is
/// the coordinator.
pub(crate) struct Cluster {
    pub(crate) members: Vec<Member>,
    document: Mutex<Value>,
    /// The kind and the app of each event that a coordinator has recorded in the journal.
    pub(crate) events: Mutex<Vec<(EventKind, String)>>,
    /// A channel with one receiver for each prefetch in progress.
    pub(crate) prefetches: watch::Sender<()>,
}

impl Cluster {
    pub(crate) async fn start(members: u64) -> Arc<Self> {
        let member = |number| Member {
            id: key(number).node_id(),
            docker: FakeRuntime::default(),
            process: FakeRuntime::default(),
            gateway: Arc::default(),
            ignores_orders: AtomicBool::new(false),
            withholds_reports: AtomicBool::new(false),
            is_disk_full: AtomicBool::new(false),
            is_suspect: AtomicBool::new(false),
            is_restarting: AtomicBool::new(false),
            is_worker: AtomicBool::new(false),
            lie: Mutex::new(|_| {}),
            gets_images: Mutex::default(),
            directory: tempfile::tempdir().unwrap(),
            view: ViewWriter::new(key(number).node_id(), "member".parse().unwrap()),
            agent: Mutex::default(),
        };
        let cluster = Arc::new(Self {
            members: (1..=members).map(member).collect(),
            document: Mutex::new(json!({"apps": {}})),
            events: Mutex::default(),
            prefetches: watch::Sender::default(),
        });

        for index in 0..cluster.members.len() {
            cluster.start_agent(index);
        }
        pass(1).await;
        cluster
    }

    /// Starts an agent on the member `index`, and kills its previous agent if there is one.
    pub(crate) fn start_agent(self: &Arc<Self>, index: usize) {
        let member = &self.members[index];
        member.view.update(|view| {
            view.has_document = true;
            view.stamps.push(SchedulingStamp::default());
            view.machine.may_change_network = true;
        });
        let apps = TasksHandle::new(member.view.reader(), AcceptConfig::default());
        let driver = ControllerDriver::new(member.view.reader());
        let me = member.id;
        let directory = member.directory.path();
        let vault = Arc::new(Vault::new(Vec::new()));
        // In a real agent, opening the runtimes creates this directory.
        std::fs::create_dir_all(member.home().services_directory()).unwrap();
        let (hooks, _) = HookQueue::new();
        let runtimes = Runtimes {
            process: Arc::new(member.process.clone()),
            docker: Arc::new(member.docker.clone()),
        };

        let parts = ManagerParts {
            takeovers: Takeovers::new(
                me,
                cluster(),
                directory.to_owned(),
                apps.clone(),
                DockerClient::new("/no/docker"),
            ),
            me,
            socket: directory.join("agent.sock"),
            apps: apps.clone(),
            hooks: hooks.clone(),
            preparer: TaskPreparer {
                cluster: cluster(),
                home: Home::new(directory),
                projects: ProjectDirectories::new(&Home::new(directory)),
                vault: Arc::clone(&vault),
            },
            guard: DataGuard::new(&Home::new(directory)),
            names: ServiceNames::new(directory, Arc::clone(&runtimes.docker), cluster()),
        };

        let (orders, queue) = mpsc::channel(1);
        let gateway = member.gateway.clone();
        let previous_logs = PreviousLogs::new(directory.join("logs"));
        let local = apps.local.get_or_init(|| LocalTasks {
            access_logs: crate::tasks::logs::AccessLogs::default(),
            cluster: cluster(),
            orders,
            runtimes,
            gateway,
            previous_logs,
        });

        let scheduler = SchedulerHandle::default();
        let mut futures = JoinSet::new();
        futures.spawn(driver.run(TaskManager::new(parts, local, queue)));
        futures.spawn(driver.run(Coordinator {
            me,
            cluster: cluster(),
            link: self.clone(),
            scheduler: scheduler.clone(),
            view: apps.view.clone(),
            clock: apps.clock,
            hooks,
            vault,
            term: None,
        }));
        *lock(&member.agent) = Some(RunningAgent { tasks: apps, scheduler, _futures: futures });
        self.edit(|_| {});
    }

    pub(crate) fn kill_agent(&self, index: usize) {
        *lock(&self.members[index].agent) = None;
        self.edit(|_| {});
    }

    /// Lets a member fail and return. It then claims to be restarting, and sends no report.
    pub(crate) async fn rejoin_without_report(self: &Arc<Self>, index: usize) {
        self.kill_agent(index);
        pass(1).await;

        self.members[index].withholds_reports.store(true, Ordering::Relaxed);
        self.members[index].is_restarting.store(true, Ordering::Relaxed);
        self.start_agent(index);
    }

    /// Changes `apps` in the document of all members.
    pub(crate) fn edit(&self, change: impl FnOnce(&mut Value)) {
        self.edit_document(|document| change(&mut document["apps"]));
    }

    fn edit_document(&self, change: impl FnOnce(&mut Value)) {
        let mut document = lock(&self.document);
        change(&mut document);
        for member in &self.members {
            let records = ClusterRecords::from(document.clone()).deployed_apps();
            let all = (0..self.members.len()).map(|index| self.attributes(index));
            let workers = all.filter(|member| member.role == Role::Worker);
            let grants = workers.map(|worker| (worker.id, Grant::of(&worker, &records)));
            let grants = Arc::new(grants.collect());
            member.view.update(|view| {
                let document = Arc::make_mut(&mut view.document);
                document.grants = grants;
                document.apps = Arc::new(records);
                view.membership_version += 1;
            });
        }
    }

    /// Makes a member the owner of the volume `shop_data`.
    pub(crate) async fn give_volume_to(&self, index: usize) {
        let record = ClusterRecords::from(lock(&self.document).clone())
            .deployed_app(&"shop".into())
            .unwrap_or_default();
        let history = HistoryChangeBuilder { app: &"shop".into(), record: &record };
        let changes =
            Vec::from_iter(history.set_owner(&"shop_data".into(), self.members[index].id));
        self.write_if_current(
            WriteRequest { note: String::new(), changes },
            SchedulingStamp::default(),
        )
        .await
        .unwrap();
    }

    pub(crate) fn make_worker(&self, index: usize) {
        self.members[index].is_worker.store(true, Ordering::Relaxed);
        self.edit(|_| {});
    }

    fn attributes(&self, index: usize) -> MemberAttributes {
        let Member { id, is_worker, .. } = &self.members[index];
        let role = if is_worker.load(Ordering::Relaxed) { Role::Worker } else { Role::Full };
        MemberAttributes {
            id: *id,
            name: format!("m{index}").parse().unwrap(),
            role,
            labels: Labels::new(),
        }
    }

    pub(crate) fn deploy(&self, app: &AppName, service: ServiceSpec) {
        self.deploy_services(app, [("main".into(), service)].into());
    }

    pub(crate) fn deploy_services(
        &self,
        app: &AppName,
        services: BTreeMap<ServiceName, ServiceSpec>,
    ) {
        self.deploy_spec(&AppSpec { name: app.to_owned(), services, ..AppSpec::default() });
    }

    pub(crate) fn deploy_spec(&self, spec: &AppSpec) {
        let app = spec.name.as_str();
        self.edit(|apps| {
            apps[app]["revisions"][spec.revision().as_str()] = json!(spec.to_canonical_json());
            apps[app]["desired"] = json!(spec.revision());
        });
    }

    pub(crate) fn remove(&self, app: &AppName) {
        self.edit(|apps| drop(apps.as_object_mut().unwrap().remove(app.as_str())));
    }

    pub(crate) fn record(&self, app: &AppName) -> Arc<AppRecord> {
        ClusterRecords::from(lock(&self.document).clone()).deployed_apps()[app].clone()
    }

    pub(crate) fn is_deployed(&self, app: &AppName) -> bool {
        let record = self.record(app);
        record.last_good.as_ref() == Some(record.intent.desired.revision())
    }

    fn member(&self, node: NodeId) -> &Member {
        self.members.iter().find(|member| member.id == node).unwrap()
    }
}

#[async_trait]
impl MemberLink for Cluster {
    async fn membership(&self) -> Result<Membership, AgentError> {
        let mut seen = Membership::default();
        for (index, member) in self.members.iter().enumerate() {
            let is_suspect = member.is_suspect.load(Ordering::Relaxed);
            let is_alive = member.link().is_ok() && !is_suspect;
            let MemberAttributes { name, role, labels, .. } = self.attributes(index);
            if seen.coordinator.is_none() && is_alive && role == Role::Full {
                seen.coordinator = Some(member.id);
            }
            let state = ClusterMember {
                is_flapping: false,
                name,
                labels,
                role,
                rejects_tasks: false,
                status: match (is_suspect, is_alive) {
                    (true, _) => Status::Suspect,
                    (_, true) => Status::Alive,
                    _ => Status::Failed,
                },
                is_suspect,
                status_for: Duration::ZERO,
                is_restarting: member.is_restarting.load(Ordering::Relaxed),
                is_drained: false,
                is_disk_full: member.is_disk_full.load(Ordering::Relaxed),
                had_engine: true,
                host: member.id,
                is_stand_in: false,
            };
            seen.members.insert(member.id, state);
        }
        Ok(seen)
    }

    fn record(&self, kind: EventKind, app: &AppName, _: String, _: Option<String>) {
        self.events.lock().unwrap().push((kind, app.to_string()));
    }

    async fn pull(&self, _node: NodeId) -> Result<(), AgentError> {
        Ok(())
    }

    async fn write_if_current(
        &self,
        request: WriteRequest,
        expected: SchedulingStamp,
    ) -> Result<Option<SchedulingStamp>, AgentError> {
        self.edit_document(|document| {
            for change in request.changes {
                let (path, value) = match change {
                    FieldChange::Set { path, value } => (path, Some(value)),
                    FieldChange::Unset { path } => (path, None),
                    FieldChange::SetExact { .. } => unreachable!(),
                };
                let (last, keys) = path.keys().split_last().unwrap();
                let parent = keys.iter().fold(&mut *document, |parent, key| &mut parent[key]);
                match value {
                    Some(value) => parent[last] = value,
                    None => drop(parent.as_object_mut().unwrap().remove(last)),
                }
            }
        });
        // A write takes time, as on a disk. Otherwise a coordinator that writes in each round would
        // stop the paused clock.
        sleep(Duration::from_millis(1)).await;
        Ok(Some(expected))
    }

    async fn next_report(&self, node: NodeId, after: u64) -> Result<MemberReport, AgentError> {
        let member = self.member(node);
        while member.withholds_reports.load(Ordering::Relaxed) {
            pass(1).await;
        }
        let mut report = member.link()?.own_report(after).await;
        lock(&member.lie)(&mut report);
        Ok(report)
    }

    async fn order(&self, node: NodeId, order: PerformActions) -> Result<MemberReport, AgentError> {
        let member = self.member(node);
        if member.ignores_orders.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
        member.link()?.perform_coordinator_orders(order).await
    }

    async fn last_lines(&self, node: NodeId, task: &str) -> Result<Vec<String>, AgentError> {
        Ok(self.member(node).link()?.last_log_lines(task).await)
    }

    async fn prefetch(&self, node: NodeId, _image: &str) -> Result<(), AgentError> {
        let gets_images = *lock(&self.member(node).gets_images);
        if let Some(gets_images) = gets_images {
            return if gets_images { Ok(()) } else { Err(AgentError::stopping()) };
        }
        let _under_way = self.prefetches.subscribe();
        std::future::pending().await
    }
}

struct RunningAgent {
    tasks: TasksHandle,
    scheduler: SchedulerHandle,
    _futures: JoinSet<()>,
}
