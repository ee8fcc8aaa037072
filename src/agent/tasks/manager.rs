//! Manages the tasks of this member. The manager starts a runner for each task, passes on the
//! coordinator's orders, and builds the gateway's routing table and the member's report from the
//! state of the tasks.
//!
//! The manager's loop only waits for events. Every call to a runtime or the gateway runs in a
//! separate future in one of the manager's `JoinSet`s, and is cancelled when the manager is
//! dropped.

mod publishing;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use raptor_machines::config::GatewayConfig;
use raptor_model::exposure::MemberNetwork;
use raptor_model::gateway::{GatewayNetwork, ResolvableServiceNames};
use raptor_model::service::Mount;
use raptor_model::snapshot::MemberReplicationReport;
use raptor_model::{
    AppName, AppRecords, AppSpec, Fingerprint, HookEvent, ImageReference, Name, NodeId, Revision,
    SchedulingStamp, ServiceName, TaskId, TaskPhase, TaskStatus, Timestamp,
};
use raptor_planner::docker_user::PortRules;
use raptor_planner::nearby_workers::NearbyWorkers;
use raptor_planner::port_rules::FormerRules;
use raptor_planner::services::member_report::{BlockedPort, FetchOrder, TaskAction};
use raptor_planner::services::{DrainState, TaskState};
use raptor_planner::workers::Grants;
use raptor_runtime::RuntimeKind;
use raptor_runtime::process::enabled_plugins;
use raptor_runtime::saved_listing::listing_file;
use raptor_sys::clock::{random_bytes, wall_clock};
use serde_json::json;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::{self, JoinError, JoinSet};
use tokio::time::Instant;

use crate::cluster::controller_driver::{Controller, ReconcileResult, Requeue};
use crate::cluster::document::DocumentMembers;
use crate::cluster::view::ClusterView;
use crate::hooks::HookQueue;
use crate::ingress::closed_ports::ClosedPorts;
use crate::ingress::cloud_metadata::MetadataGuard;
use crate::ingress::firewall::Firewall;
use crate::ingress::gateway::GatewayLink;
use crate::ingress::hosts_file::Hosts;
use crate::ingress::service_names::ServiceNames;
use crate::tasks::data_guard::DataGuard;
use crate::tasks::fetches::{FETCH_SERIAL, Fetches};
use crate::tasks::handle::{LocalTasks, Orders, TasksHandle};
use crate::tasks::held_tasks;
use crate::tasks::known_app::{KnownApp, KnownApps};
use crate::tasks::known_task::{KnownTask, Serials};
use crate::tasks::manager::publishing::attach_app;
use crate::tasks::marker::TaskMarker;
use crate::tasks::nested_mounts::claims::MountClaims;
use crate::tasks::one_off::OneOffOrder;
use crate::tasks::runner::PostStart;
use crate::tasks::runner::{RunnerContext, TaskRunner};
use crate::tasks::runtime_watch::{IDLE_POLL_INTERVAL, Listing, RuntimeWatch, watch_plugins};
use crate::tasks::takeover::Takeovers;
use crate::tasks::task_spec::TaskPreparer;

/// How often an unavailable runtime is polled if an app needs it.
const FAILED_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// How long a new agent waits for the networks of its tasks and for the gateway. Its first routing
/// table and its first report replace those of the previous agent, so they should be complete.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(3);

/// How often to check whether a container that a boot has left stopped may start.
const RESUME_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The dependencies from which a [`TaskManager`] is built.
pub(crate) struct ManagerParts {
    pub(crate) me: NodeId,
    /// The socket of the agent's API. The gateway reaches other members through it.
    pub(crate) socket: PathBuf,
    pub(crate) apps: TasksHandle,
    pub(crate) hooks: HookQueue,
    pub(crate) preparer: TaskPreparer,
    pub(crate) guard: DataGuard,
    pub(crate) names: ServiceNames,
    pub(crate) takeovers: Arc<Takeovers>,
}

/// The part of the cluster view on which this member's tasks and its gateway depend.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct ManagerInput {
    apps: Arc<AppRecords>,
    /// The stamp of the document, which also changes when a secret changes.
    stamp: SchedulingStamp,
    grants: Arc<Grants>,
    gateway: GatewayConfig,
    dead_members: BTreeSet<NodeId>,
    admissions: Arc<DocumentMembers>,
    network: MemberNetwork,
    machine: GatewayNetwork,
    nearby_workers: NearbyWorkers,
    former_port_rules: Arc<Vec<FormerRules>>,
}

/// The controller that runs this member's tasks. Dropping it leaves the tasks running for the next
/// agent.
pub(crate) struct TaskManager {
    me: NodeId,
    socket: PathBuf,
    apps: TasksHandle,
    hooks: HookQueue,
    names: ServiceNames,
    context: Arc<RunnerContext>,
    runtimes: BTreeMap<RuntimeKind, RuntimeState>,
    plugins: watch::Sender<BTreeSet<Name>>,
    known: KnownApps,
    /// The input from which `known` was read.
    input: ManagerInput,
    orders: mpsc::Receiver<Orders>,
    copies: watch::Receiver<MemberReplicationReport>,
    /// The futures that watch the runtimes, the gateway and the firewall. The first reconciliation
    /// starts them.
    watchers: JoinSet<()>,
    /// A random number that identifies this run of the agent; see
    /// [`raptor_planner::services::member_report::MemberReport::instance`].
    instance: u32,
    tasks: BTreeMap<TaskId, ManagedTask>,
    serials: Serials,
    runners: JoinSet<()>,
    fetches: Fetches,
    /// The names of removed apps that still have tasks or networks on this member.
    removed: BTreeSet<AppName>,
    /// When [`STARTUP_TIMEOUT`] expires. This is `None` until every runtime has a first listing.
    startup_deadline: Option<Instant>,
    firewall: Firewall,
    port_rules: watch::Receiver<PortRules>,
    closed_ports: ClosedPorts,
    /// The ports that the latest routing table closes because of a rule that is not understood.
    unclear_ports: Vec<BlockedPort>,
}

struct RuntimeState {
    watch: RuntimeWatch,
    /// The last listing that has been applied to the tasks.
    seen: Arc<Listing>,
    /// Whether the runtime itself has listed its tasks since the agent started.
    has_listed: bool,
}

impl RuntimeState {
    fn has_failed(&self) -> bool {
        matches!(*self.seen, Listing::Failed { .. })
    }
}

struct ManagedTask {
    /// The state of the task, shared with its runner.
    known: watch::Sender<KnownTask>,
    runner: task::Id,
    /// The number of the first routing table in which the task is ready, or `None` while it is not
    /// ready.
    ready_table: Option<u64>,
    /// Whether the task was ordered before its runtime's first listing; see
    /// [`TaskRunner::run_placeholder`].
    is_premature: bool,
    hosts: Option<AssignedHosts>,
}

impl ManagedTask {
    /// Returns the service names that this container resolves to the gateway. Returns `None` if the
    /// task is not a running container, or has no such names.
    fn names(&self) -> Option<ResolvableServiceNames> {
        let known = self.known.borrow();
        let status = known.status.as_ref().filter(|status| status.phase == TaskPhase::Running)?;
        let hosts = self.hosts.as_ref().map(|given| &given.hosts).or(known.hosts.as_ref())?;
        let addresses = hosts.iter().filter_map(|(name, address)| match address {
            IpAddr::V4(address) => Some((name.clone(), *address)),
            IpAddr::V6(_) => None,
        });
        let names = ResolvableServiceNames {
            namespace: status.namespace.clone()?,
            addresses: addresses.collect(),
        };
        if names.addresses.is_empty() { None } else { Some(names) }
    }
}

/// The host names that a container has been given, with the routing table and the container start
/// that they are for.
struct AssignedHosts {
    table: u64,
    started_at: Option<Timestamp>,
    hosts: Hosts,
}

impl Controller for TaskManager {
    const NAME: &'static str = "tasks";
    type Input = ManagerInput;

    fn input(view: &ClusterView) -> Self::Input {
        ManagerInput {
            apps: Arc::clone(&view.document.apps),
            stamp: view.document.stamp,
            grants: Arc::clone(&view.document.grants),
            gateway: view.document.gateway.clone(),
            dead_members: view.dead_members.clone(),
            admissions: Arc::clone(&view.document.admissions),
            network: view.network.clone(),
            machine: view.machine.clone(),
            nearby_workers: view.nearby_workers.clone(),
            former_port_rules: Arc::clone(&view.document.former_port_rules),
        }
    }

    async fn reconcile(&mut self, input: &Self::Input) -> ReconcileResult {
        if self.watchers.is_empty() {
            self.watchers = self.spawn_watchers();
        }
        self.set_input(input);
        self.update_tasks();

        let mut requeue = if self.resume_held() {
            Requeue::After(RESUME_CHECK_INTERVAL)
        } else {
            Requeue::OnChange
        };
        if self.is_starting_up()
            && let Some(deadline) = self.startup_deadline
        {
            requeue =
                requeue.min(Requeue::After(deadline.saturating_duration_since(Instant::now())));
        }
        Ok(requeue)
    }

    async fn next_event(&mut self) {
        let has_reported = self.apps.own.borrow().version > 0;
        tokio::select! {
            () = self.context.wake.notified() => {}
            Ok(()) = self.copies.changed() => {}
            Ok(()) = self.port_rules.changed() => {}
            Some(ended) = self.runners.join_next_with_id() => self.forget(ended),
            () = self.fetches.remove_next_finished() => {}
            () = self.names.store_next_found_networks() => {}
            Some(orders) = self.orders.recv(), if has_reported => self.perform_orders(orders),
        }
    }

    fn lasting_failure(&self) -> Option<String> {
        let needed = self.runtimes.iter().filter(|(kind, _)| self.is_needed(**kind));
        let mut problems = needed
            .filter_map(|(kind, runtime)| Some(format!("{kind:?}: {}", runtime.watch.problem()?)));
        problems.next().or_else(|| self.context.gateway.problem())
    }
}

impl TaskManager {
    pub(crate) fn new(
        parts: ManagerParts,
        local: &LocalTasks,
        orders: mpsc::Receiver<Orders>,
    ) -> Self {
        let ManagerParts { me, socket, apps, hooks, preparer, guard, names, takeovers } = parts;
        let process_tasks = preparer.home.services_directory().join("tasks");
        let context = RunnerContext {
            me,
            preparer,
            guard,
            metadata: MetadataGuard::new(
                Arc::clone(&local.runtimes.docker),
                apps.view.clone(),
                process_tasks,
            ),
            previous_logs: local.previous_logs.clone(),
            gateway: GatewayLink::new(Arc::clone(&local.gateway)),
            view: apps.view.clone(),
            takeovers,
            gates: apps.gates.clone(),
            copies: Arc::clone(&apps.copies),
            wake: Arc::new(Notify::new()),
        };
        let mut runtimes = BTreeMap::new();
        for kind in RuntimeKind::ALL {
            let watch = RuntimeWatch::new(Arc::clone(local.runtimes.get(kind)));
            runtimes.insert(kind, RuntimeState { seen: watch.listing(), watch, has_listed: false });
        }
        Self {
            me,
            socket,
            copies: apps.copies.subscribe(),
            port_rules: apps.port_rules.subscribe(),
            closed_ports: ClosedPorts::default(),
            unclear_ports: Vec::new(),
            apps,
            hooks,
            firewall: Firewall::default(),
            names,
            context: Arc::new(context),
            runtimes,
            plugins: watch::Sender::default(),
            known: KnownApps::new(),
            input: ManagerInput::default(),
            orders,
            watchers: JoinSet::new(),
            // This cannot fail in practice, because the agent does not start without a source of
            // randomness.
            instance: random_bytes().map_or(0, u32::from_le_bytes),
            tasks: BTreeMap::new(),
            serials: Serials::default(),
            runners: JoinSet::new(),
            fetches: Fetches::default(),
            removed: BTreeSet::new(),
            startup_deadline: None,
        }
    }

    fn spawn_watchers(&self) -> JoinSet<()> {
        let RunnerContext { preparer, gateway, metadata, wake, .. } = &*self.context;
        let mut watchers = JoinSet::new();
        for (kind, runtime) in &self.runtimes {
            let file = listing_file(&preparer.home.services_directory(), *kind);
            watchers.spawn(runtime.watch.clone().run(file, Arc::clone(wake)).boxed());
            watchers.spawn(runtime.watch.clone().ping_periodically(Arc::clone(wake)).boxed());
            if *kind == RuntimeKind::Docker {
                let watch = runtime.watch.clone();
                let has_containers = move || match &*watch.listing() {
                    Listing::Listed { tasks, .. } => !tasks.is_empty(),
                    _ => false,
                };
                watchers.spawn(metadata.clone().run(has_containers, Arc::clone(wake)).boxed());
            }
        }
        watchers.spawn(gateway.clone().run(Arc::clone(wake)).boxed());
        watchers.spawn(gateway.clone().ping_periodically(Arc::clone(wake)).boxed());
        watchers.spawn(gateway.clone().check_urls(Arc::clone(wake)).boxed());
        watchers.spawn(self.firewall.clone().watch_rules_file(Arc::clone(wake)).boxed());

        // The first report must list the plug-ins, or the planner would move their tasks away after
        // each restart.
        let home = preparer.home.root().to_owned();
        self.plugins.send_replace(enabled_plugins(&home));
        watchers.spawn(watch_plugins(home, self.plugins.clone(), Arc::clone(wake)).boxed());
        watchers
    }

    fn is_starting_up(&self) -> bool {
        self.apps.own.borrow().version == 0
            && self.startup_deadline.is_none_or(|deadline| Instant::now() < deadline)
    }

    /// Applies the latest listings of the runtimes, and then updates the gateway's routing table
    /// and the report.
    fn update_tasks(&mut self) {
        for kind in RuntimeKind::ALL {
            self.observe(kind);
        }
        if self.runtimes.values().any(|runtime| matches!(*runtime.seen, Listing::Pending)) {
            return;
        }
        self.startup_deadline.get_or_insert_with(|| Instant::now() + STARTUP_TIMEOUT);

        self.stop_removed_apps();
        self.set_poll_intervals();
        let local_apps = self.known.iter().filter(|(name, _)| has_tasks(&self.tasks, name));
        self.names.find_networks(local_apps.filter_map(|(_, app)| app.target_spec()));
        if self.is_starting_up() && self.names.is_busy() {
            return;
        }

        let table = self.publish();
        self.notify_tasks_of_table(table);
        self.update_hosts(table);
        if !self.is_starting_up() || self.context.gateway.last_publish_outcome().table >= table {
            self.report();
        }
    }

    /// Resumes the containers that a reboot has left stopped and that may start now. Returns
    /// whether there was any such stopped container, resumed or not.
    fn resume_held(&self) -> bool {
        let now = self.apps.clock.now();
        let known = || self.tasks.values().map(|task| task.known.borrow());
        if !known().any(|task| held_tasks::is_held(&task, now)) {
            return false;
        }
        let tasks: Vec<KnownTask> = known().map(|task| task.clone()).collect();
        for id in held_tasks::resumable_tasks(&tasks, now, *self.apps.asked_at.borrow()) {
            self.update_task(&id, KnownTask::resume);
        }
        true
    }

    fn set_input(&mut self, input: &ManagerInput) {
        let previous = std::mem::replace(&mut self.input, input.clone());
        if previous.stamp != input.stamp || previous.apps != input.apps {
            self.read_apps();
        }
        self.closed_ports.nearby_workers.clone_from(&input.nearby_workers);
        self.closed_ports.former = Arc::clone(&input.former_port_rules);
        self.closed_ports.grants = Arc::clone(&input.grants);
        if previous.admissions != input.admissions {
            self.closed_ports.read_members(&input.admissions, self.me);
        }
    }

    fn read_apps(&mut self) {
        let known = KnownApp::read_all(&self.input.apps, &self.context.preparer.vault, &self.known);
        // An app that was stopped or has moved away still has networks on this member, but no task.
        for (name, app) in std::mem::replace(&mut self.known, known) {
            if !self.known.contains_key(&name) && uses_runtime(&app, RuntimeKind::Docker) {
                self.removed.insert(name);
            }
        }
        for task in self.tasks.values() {
            task.known
                .send_modify(|task| attach_app(task, &self.known, &self.context.preparer.vault));
        }

        self.fetches.cancel_if(|order| !self.is_wanted(order));
        self.names.request_recheck();
        for (kind, runtime) in &self.runtimes {
            // The runtime may have been installed for this deploy.
            if runtime.has_failed() && self.is_needed(*kind) {
                runtime.watch.request_listing();
            }
        }
    }

    fn is_needed(&self, kind: RuntimeKind) -> bool {
        self.known.values().any(|app| uses_runtime(app, kind))
            || self.tasks.values().any(|task| task.known.borrow().runtime == kind)
    }

    /// Updates the tasks from the latest listing of a runtime, and adopts unknown tasks. A task
    /// that is missing from the listing is left to its runner, which knows whether the listing is
    /// recent enough.
    fn observe(&mut self, kind: RuntimeKind) {
        let Some(runtime) = self.runtimes.get_mut(&kind) else { return };
        let listing = runtime.watch.listing();
        if Arc::ptr_eq(&listing, &runtime.seen) {
            return;
        }
        let before = std::mem::replace(&mut runtime.seen, Arc::clone(&listing));
        let is_first_listing = !runtime.has_listed && matches!(*listing, Listing::Listed { .. });
        runtime.has_listed |= is_first_listing;
        let now = self.apps.clock.now();
        let runtime = Arc::clone(&runtime.watch.runtime);
        let statuses = match &*listing {
            Listing::Listed { tasks, .. } | Listing::Remembered(tasks) => tasks,
            Listing::Failed { reason, inherited, .. } => {
                // Containers outlive their engine, so they keep their traffic and their volumes.
                if matches!(*before, Listing::Pending) {
                    for status in inherited {
                        if self.tasks.get(&status.id).is_none_or(|task| task.is_premature) {
                            self.adopt(kind, status);
                        }
                    }
                }
                if !matches!(*before, Listing::Failed { .. }) && self.is_needed(kind) {
                    tracing::warn!(error = %reason, "a runtime is not responding");
                }
                // Otherwise a rolling update would wait forever for a member whose Docker engine
                // has died.
                for task in self.tasks.values().filter(|task| task.known.borrow().runtime == kind) {
                    task.known.send_modify(|task| task.update_unready_time(now));
                }
                return;
            }
            Listing::Pending => return,
        };

        for status in statuses {
            // A premature task got its id before the runtime's ids were known. The real task takes
            // it back.
            let Some(task) = self.tasks.get(&status.id).filter(|task| !task.is_premature) else {
                self.adopt(kind, status);
                continue;
            };
            task.known.send_modify(|task| {
                task.record_status(now, status.clone(), listing.age());
                task.note_exit(runtime.last_exit(&status.id));
                if task.detect_new_crash_loop() {
                    let id = &task.id;
                    let reason = task.last_exit_reason();
                    let details =
                        json!({"app": id.app(), "service": id.service(), "task": id, "reason": reason});
                    self.hooks.enqueue(HookEvent::TaskFailing, details);
                }
            });
        }
        self.names.request_idle_recheck();

        if is_first_listing {
            // An earlier agent may have died before it created a task, or missed the task's
            // removal.
            let exists = |id: &TaskId| self.tasks.get(id).is_some_and(|task| !task.is_premature);
            MountClaims::of(&self.context.preparer.home).retain(kind, exists);
        }
    }

    /// Starts managing a task that an earlier agent has created.
    fn adopt(&mut self, kind: RuntimeKind, status: &TaskStatus) {
        let mut task = KnownTask::adopted(self.apps.clock.now(), kind, status.clone());
        attach_app(&mut task, &self.known, &self.context.preparer.vault);

        let home = &self.context.preparer.home;
        // The client of a one-off task was connected to the previous agent, so it is gone.
        if task.id.is_one_off() || TaskMarker::Stopping.is_set(home, &task.id) {
            task.stop();
        }
        if task.service().is_some() && TaskMarker::PostStart.is_set(home, &task.id) {
            task.post_start = PostStart::Running;
        }
        self.serials.remember(&task.id);
        self.spawn_runner(task, TaskRunner::run_adopted);
    }

    fn spawn_runner<F>(&mut self, task: KnownTask, run: impl FnOnce(TaskRunner) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let id = task.id.clone();
        let watch = self.runtimes[&task.runtime].watch.clone();
        let known = watch::Sender::new(task);
        let context = Arc::clone(&self.context);
        let runner = TaskRunner { id: id.clone(), task: known.clone(), watch, context };
        let runner = self.runners.spawn(run(runner)).id();
        self.tasks.insert(
            id,
            ManagedTask { known, runner, ready_table: None, is_premature: false, hosts: None },
        );
        self.names.request_recheck();
    }

    /// Removes the task whose runner has exited. No other code removes a task from the manager.
    fn forget(&mut self, ended: Result<(task::Id, ()), JoinError>) {
        let runner = match ended {
            Ok((runner, ())) => runner,
            Err(error) => {
                tracing::error!(%error, "the runner of a task has failed; its task is adopted again");
                for runtime in self.runtimes.values_mut() {
                    runtime.seen = Arc::default();
                }
                error.id()
            }
        };
        self.tasks.retain(|_, task| task.runner != runner);
    }

    /// Performs a batch of orders, and signals `done` once the report shows their effect.
    fn perform_orders(&mut self, Orders { mut actions, stamps, one_off, done }: Orders) {
        if done.is_closed() {
            // The coordinator has given up, and may have started the task elsewhere.
            return;
        }
        // The order may depend on a write that has arrived since the last run.
        self.set_input(&Self::input(&self.apps.view.current()));
        if stamps.is_some_and(|stamps| !stamps.contains(&self.input.stamp)) {
            actions.retain(|action| matches!(action, TaskAction::Fetch(_)));
        }
        if let Some(order) = one_off {
            self.start_one_off(order);
        }
        for action in actions {
            tracing::debug!(?action, "app: order");
            match action {
                TaskAction::Fetch(order) => self.fetch(order),
                TaskAction::Start { app, service, slot, last_serial, revision, fingerprint } => {
                    let spec =
                        self.revision_to_start(&app, &service, slot, &revision, &fingerprint);
                    if let Some(spec) = spec
                        && let Some(id) = self.serials.next_id(&app, &service, slot, last_serial)
                    {
                        self.fetches.cancel_if(|order| {
                            order.app == app && order.service == service && order.slot == slot
                        });
                        self.start(id, spec, revision, fingerprint);
                    }
                }
                TaskAction::Resume { task } => self.update_task(&task, KnownTask::resume),
                TaskAction::Drain { task } => self.update_task(&task, KnownTask::drain),
                TaskAction::Stop { task } => self.update_task(&task, KnownTask::stop),
                TaskAction::Cancel { task } => self.update_task(&task, KnownTask::cancel_start),
            }
        }
        self.update_tasks();
        // The coordinator may have given up just now.
        let _ = done.send(());
    }

    fn fetch(&mut self, order: FetchOrder) {
        if !self.is_wanted(&order) {
            return;
        }
        let Some(app) =
            self.open_revision(&order.app, &order.service, &order.revision, &order.fingerprint)
        else {
            return;
        };
        let Some(kind) = app.services.get(&order.service).map(RuntimeKind::of) else { return };
        let Ok(id) = TaskId::new(&order.app, &order.service, order.slot, FETCH_SERIAL) else {
            return;
        };

        let now = self.apps.clock.now();
        let mut task = KnownTask::new(
            now,
            id.clone(),
            kind,
            order.revision.clone(),
            order.fingerprint.clone(),
        );
        task.set_app(&app, false);
        let runner = TaskRunner {
            id,
            task: watch::Sender::new(task),
            watch: self.runtimes[&kind].watch.clone(),
            context: Arc::clone(&self.context),
        };
        self.fetches.begin(order, app, runner);
    }

    /// Returns whether a fetch is still needed. A later deploy, a rollback or a removal can make it
    /// obsolete.
    fn is_wanted(&self, order: &FetchOrder) -> bool {
        let Some(app) = self.known.get(&order.app) else { return false };
        app.target_revision()
            .is_some_and(|revision| app.fingerprint(revision, &order.service) == order.fingerprint)
    }

    fn start_one_off(&mut self, mut order: OneOffOrder) {
        order.app = self.context.preparer.vault.decrypt_service(&order.app, &order.service);
        // No coordinator numbers one-off tasks. Using the time keeps their ids unique across
        // restarts of the agent.
        let id = self.serials.next_id(&order.app.name, &order.service, 0, wall_clock().as_millis());
        let kind = order.app.services.get(&order.service).map(RuntimeKind::of);
        let (Some(id), Some(kind)) = (id, kind) else { return };

        let now = self.apps.clock.now();
        let revision = order.revision.clone();
        let mut task = KnownTask::new(now, id, kind, revision, Fingerprint::default());
        task.set_app(&order.app, true);
        if kind == RuntimeKind::Process {
            task.hosts = Some(BTreeMap::new());
        }
        self.spawn_runner(task, |runner| runner.run_one_off(order));
    }

    fn update_task(&self, id: &TaskId, change: fn(&mut KnownTask)) {
        if let Some(task) = self.tasks.get(id) {
            task.known.send_modify(change);
        }
    }

    /// Returns the app definition from which to start an ordered task. Returns `None` if the task
    /// already exists, or if the revision or a secret has not reached this member yet. The
    /// coordinator then repeats the order.
    fn revision_to_start(
        &self,
        app: &AppName,
        service: &ServiceName,
        slot: u32,
        revision: &Revision,
        fingerprint: &Fingerprint,
    ) -> Option<Arc<AppSpec>> {
        let is_repeated = self.tasks.iter().any(|(id, task)| {
            let task = task.known.borrow();
            (id.app(), id.service(), id.slot()) == (app, service, slot)
                && task.fingerprint == *fingerprint
                && task.traffic == DrainState::Open
                && !task.is_stopping
        });
        if is_repeated {
            return None;
        }
        self.open_revision(app, service, revision, fingerprint)
    }

    /// Returns a revision of `app` with the sealed values of `service` decrypted. Returns `None`
    /// until this member has the revision and its secrets, or if this member does not accept tasks.
    fn open_revision(
        &self,
        app: &AppName,
        service: &ServiceName,
        revision: &Revision,
        fingerprint: &Fingerprint,
    ) -> Option<Arc<AppSpec>> {
        let known = self.known.get(app)?;
        if known.fingerprint(revision, service) != *fingerprint {
            return None;
        }
        if !self.apps.accept.tasks {
            return None;
        }

        let spec = known.specs.get(revision)?;
        let service_spec = spec.services.get(service)?;
        let vault = &self.context.preparer.vault;
        let mounts_project = service_spec.mounts.iter().any(Mount::is_of_project);
        let files_key = if mounts_project { spec.files_key.as_deref() } else { None };
        let mut logins =
            service_spec.images().map(|image| ImageReference::parse(image).login_secret());
        let is_awaited = service_spec
            .task_secrets()
            .chain(files_key)
            .any(|name| vault.is_key_pending(app, name))
            || logins.any(|name| vault.is_key_pending(app, &name));
        if is_awaited {
            return None;
        }
        Some(vault.decrypt_service(spec, service))
    }

    fn start(
        &mut self,
        id: TaskId,
        app: Arc<AppSpec>,
        revision: Revision,
        fingerprint: Fingerprint,
    ) {
        let Some(kind) = app.services.get(id.service()).map(RuntimeKind::of) else { return };
        let is_job =
            self.known.get(id.app()).is_some_and(|known| known.is_job(&revision, id.service()));
        let mut task = KnownTask::new(self.apps.clock.now(), id, kind, revision, fingerprint);
        task.set_app(&app, is_job);
        if kind == RuntimeKind::Process {
            // A process joins no network, so it waits for neither Docker nor the gateway.
            task.hosts = Some(BTreeMap::new());
        }
        if self.runtimes[&kind].has_listed {
            self.spawn_runner(task, |runner| runner.run_new(app));
        } else {
            let id = task.id.clone();
            self.spawn_runner(task, TaskRunner::run_placeholder);
            self.tasks.entry(id).and_modify(|task| task.is_premature = true);
        }
    }

    /// Drains and stops the tasks of removed apps, and then removes their networks. Each member
    /// does this by itself, because the coordinator has no plan for a removed app.
    fn stop_removed_apps(&mut self) {
        let now = self.apps.clock.now();
        for (id, task) in self.tasks.iter().filter(|(id, _)| !self.known.contains_key(id.app())) {
            self.removed.insert(id.app().to_owned());
            task.known.send_modify(|task| match (task.state(now), task.traffic) {
                (TaskState::Ready { .. }, DrainState::Open | DrainState::Draining) => task.drain(),
                _ => task.stop(),
            });
        }
        let has_docker = !self.runtimes[&RuntimeKind::Docker].has_failed();
        self.removed.retain(|app| {
            if self.known.contains_key(app) {
                return false;
            }
            has_tasks(&self.tasks, app) || (has_docker && !self.names.remove_networks(app))
        });
    }

    fn set_poll_intervals(&self) {
        let now = self.apps.clock.now();
        for (kind, runtime) in &self.runtimes {
            let interval = if runtime.has_failed() {
                if self.is_needed(*kind) { Some(FAILED_POLL_INTERVAL) } else { None }
            } else {
                let tasks = self.tasks.values().map(|task| task.known.borrow());
                tasks
                    .filter(|task| task.runtime == *kind)
                    .filter_map(|task| task.poll_interval(now))
                    .min()
            };
            runtime.watch.set_poll_interval(interval.unwrap_or(IDLE_POLL_INTERVAL));
        }
    }
}

fn uses_runtime(app: &KnownApp, kind: RuntimeKind) -> bool {
    let mut services = app.specs.values().flat_map(|spec| spec.services.values());
    services.any(|service| RuntimeKind::of(service) == kind)
}

fn has_tasks(tasks: &BTreeMap<TaskId, ManagedTask>, app: &AppName) -> bool {
    tasks.keys().any(|id| id.app() == app)
}
