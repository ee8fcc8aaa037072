//! Services: the coordinator plans the apps of the cluster with `services::plan`, and the worker of each
//! member runs its tasks. Both are tasks of their own beside the event loop.

mod app;
mod app_report;
mod coordinator;
mod gateway;
mod hooks;
mod lifecycle;
mod logs;
mod member_link;
mod metrics;
mod own_tasks;
mod previous_logs;
mod publish;
mod record;
mod requests;
mod service_names;
mod task_spec;
mod tasks;
pub(crate) mod volumes;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use raptor_api::error::chain;
use raptor_api::{AppReport, TaskAction};
use raptor_gateway::client::GatewayClient;
use raptor_machines::config::{ArtefactStore, Home};
use raptor_model::{AppRecords, ClusterId, NodeId, TaskId};
use raptor_runtime::{
    DockerRuntimeSettings, ProcessRuntime, ProcessSettings, Runtimes, TaskRuntime,
};
use raptor_sys::clock::{Clock, wall_clock};
use raptor_sys::files::OWN_PROGRAM;
use tokio::sync::{Notify, mpsc, oneshot, watch};

use crate::AgentContext;
use crate::controller_handle::ControllerHandle;
use crate::exec::is_systemd_unit;
use crate::net::ServicePorts;
use crate::secrets::Vault;
use crate::services::coordinator::Coordinator;
use crate::services::gateway::GatewayLink;
use crate::services::hooks::AppHooks;
use crate::services::own_tasks::OwnTasks;
use crate::services::previous_logs::PreviousLogs;
use crate::services::requests::AppViews;
use crate::services::service_names::ServiceNames;
use crate::services::task_spec::TaskPreparer;
use crate::services::worker::{MemberPlace, TaskWorker};

pub(crate) use coordinator::coordinator;
pub(crate) use gateway::start_gateway;
pub use logs::{LogEvent, MergedLogs};

/// Minimum time between two rounds, so that changes are batched.
const ROUND_DELAY: Duration = Duration::from_millis(10);

/// Time before another attempt to open the runtimes.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Limit of queued results of steps.
const RESULTS: usize = 64;

/// The program that containers are managed with.
const DOCKER: &str = "docker";

/// Limit of orders that wait.
const ORDERS: usize = 16;

/// What the apps do, by name. `None` if another member is the coordinator, or while this one looks.
pub type AppReports = Option<Arc<BTreeMap<String, AppReport>>>;

/// Orders of the coordinator. The answer comes when they have their effect.
type Orders = (Vec<TaskAction>, oneshot::Sender<()>);

/// Connects the coordinator and the worker with the event loop and the API.
#[derive(Clone, Default)]
pub struct AppsHandle {
    /// The apps in the document. `None` until this machine has the document.
    pub records: Arc<watch::Sender<Option<Arc<AppRecords>>>>,
    /// Where the gateway accepts streams from other members.
    pub service_ports: ServicePorts,
    /// Notified by the event loop when the members change.
    pub changed: Arc<Notify>,
    /// The members that have died. Set by the event loop.
    pub dead_members: Arc<watch::Sender<BTreeSet<NodeId>>>,
    /// What the apps do, if this member is the coordinator.
    pub reports: Arc<watch::Sender<AppReports>>,
    views: Arc<watch::Sender<AppViews>>,
    own: Arc<watch::Sender<OwnTasks>>,
    orders: Arc<OnceLock<mpsc::Sender<Orders>>>,
    clock: Clock,
    runtimes: Arc<OnceLock<Runtimes>>,
    previous: Arc<OnceLock<PreviousLogs>>,
    /// The cluster's id and the computer's gateway.
    gateway: Arc<OnceLock<(String, GatewayClient)>>,
}

impl AppsHandle {
    /// The runtimes; none while this member has run no task.
    pub fn runtimes(&self) -> Option<&Runtimes> {
        self.runtimes.get()
    }
}

/// The result of a step that runs beside the loop.
enum StepResult {
    /// A start goes on: it does this now.
    Stage(TaskId, String),
    /// A task was started, or could not be.
    Started(TaskId, Result<(), String>),
    /// A task was stopped and removed, or could not be.
    Stopped(TaskId, Result<(), String>),
}

/// The coordinator and the worker of one agent.
pub struct AppController {
    home: Home,
    cluster: ClusterId,
    me: NodeId,
    services: AgentContext,
    vault: Arc<Vault>,
    apps: AppsHandle,
}

impl AppController {
    /// Creates them for the agent in `home`.
    pub fn new(
        home: Home,
        cluster: ClusterId,
        me: NodeId,
        services: AgentContext,
        controller: &ControllerHandle,
    ) -> Self {
        let (vault, apps) = (Arc::clone(&controller.vault), controller.apps.clone());
        Self { home, cluster, me, services, vault, apps }
    }

    /// Runs as long as the agent.
    pub async fn run(self) {
        self.wait_for_work().await;
        let hooks = AppHooks::start(&self.home, self.services.handle().clone(), self.me);
        let coordinator = Coordinator {
            me: self.me,
            services: self.services.clone(),
            apps: self.apps.clone(),
            hooks: hooks.clone(),
            vault: Arc::clone(&self.vault),
            clock: self.apps.clock,
        };
        tokio::join!(coordinator.run(), self.work(hooks));
    }

    async fn work(self, hooks: AppHooks) {
        while let Err(error) = self.open_runtimes() {
            tracing::error!(%error, "services cannot run on this member");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        let Some(runtimes) = self.apps.runtimes.get() else { return };
        let mut records = self.apps.records.subscribe();
        let mut process = runtimes.process.changes();
        let mut docker = runtimes.docker.changes();
        let mut deaths = self.apps.dead_members.subscribe();
        let (results, mut finished) = mpsc::channel(RESULTS);
        let (sender, mut orders) = mpsc::channel(ORDERS);
        // Only this worker sets it.
        let _ = self.apps.orders.set(sender);
        let preparer = TaskPreparer {
            cluster: self.cluster,
            folder: self.home.services_folder(),
            artefacts: ArtefactStore::new(&self.home),
            vault: Arc::clone(&self.vault),
        };
        let client = GatewayClient::new(&self.home.gateway_folder());
        let _ = self.apps.gateway.set((self.cluster.to_string(), client));
        let gateway = GatewayLink::new(&self.home, self.cluster, self.me, &self.apps.service_ports);
        let names = ServiceNames::new(&self.home.gateway_folder());
        let clock = self.apps.clock;
        let place = MemberPlace { me: self.me, socket: self.home.socket_file() };
        let mut worker =
            TaskWorker::new(place, self.apps.clone(), hooks, preparer, (gateway, names), results);
        loop {
            let wanted = records.borrow_and_update().clone();
            process.borrow_and_update();
            docker.borrow_and_update();
            let wait = match wanted {
                Some(wanted) => worker.run(&wanted).await,
                None => RETRY_INTERVAL,
            };
            tokio::select! {
                changed = records.changed() => {
                    if changed.is_err() {
                        return;
                    }
                }
                _ = process.changed() => {}
                _ = docker.changed() => {}
                () = worker.gateway.outdated() => {}
                // Clients wait for this; the look at the tasks takes longer.
                _ = deaths.changed() => worker.publish(clock.now()).await,
                Some((actions, done)) = orders.recv() => {
                    worker.act(clock.now(), actions).await;
                    // The coordinator may have given up.
                    let _ = done.send(());
                }
                Some(result) = finished.recv() => worker.finished(clock.now(), result),
                () = tokio::time::sleep(wait) => {}
            }
            tokio::time::sleep(ROUND_DELAY).await;
            while let Ok(result) = finished.try_recv() {
                worker.finished(clock.now(), result);
            }
        }
    }

    /// Waits for the first app or for tasks of an earlier agent. Most members never have any.
    async fn wait_for_work(&self) {
        if self.home.services_folder().exists() {
            return;
        }
        let has_work = |records: &Option<Arc<AppRecords>>| {
            records.as_ref().is_some_and(|records| !records.is_empty())
        };
        let mut records = self.apps.records.subscribe();
        if records.wait_for(has_work).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    fn open_runtimes(&self) -> Result<(), String> {
        let folder = self.home.services_folder();
        let settings = ProcessSettings {
            tasks: folder.join("tasks"),
            volumes: self.home.volumes_folder(),
            program: OWN_PROGRAM.into(),
            through_systemd: is_systemd_unit(),
        };
        let process = ProcessRuntime::open(&settings).map_err(|error| chain(&error))?;
        let home = self.home.root().to_owned();
        let docker = DockerRuntimeSettings { program: DOCKER.to_owned(), node: self.me, home };
        let docker = self.services.images().runtime(&docker);
        let runtimes = Runtimes { process, docker };
        let previous = PreviousLogs::new(folder.join("previous-logs"));
        if let Err(error) = previous.clean(wall_clock()) {
            tracing::warn!(%error, "old logs of removed tasks stay");
        }
        // Only this controller sets them.
        let _ = self.apps.previous.set(previous);
        let _ = self.apps.runtimes.set(runtimes);
        Ok(())
    }
}
