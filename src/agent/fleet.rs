//! The fleet controller, which creates and destroys machines according to the rules. Whenever
//! something changes, it observes the cluster, plans, and runs the steps that are assigned to this
//! member.
//!
//! [`raptor_planner::machines`] makes the decisions, and [`raptor_machines::executor`] performs
//! them.

mod fingerprint;
mod hooks;
pub(crate) mod observer;
mod spare_hosts;
mod step_events;
mod step_runner;

use std::sync::Arc;
use std::time::Duration;

use raptor_api::{AgentError, ApiClient};
use raptor_machines::compute::secret_lookup;
use raptor_machines::config::problem_wording::{is_of_absent_module, to_cluster_problem};
use raptor_machines::config::{Home, LoadedConfig, load};
use raptor_machines::executor::create::home_for_new_machines;
use raptor_machines::executor::{ExecutorContext, ExecutorSettings, MachineExecutor};
use raptor_machines::infrastructure::Infrastructure;
use raptor_machines::ssh::SudoAuth;
use raptor_model::{ClusterId, Moment, NoProgress, NodeId, Problem, Purpose, Role};
use raptor_planner::machines::fleet::reconcile;
use raptor_planner::machines::{BlockReason, FleetExecutor, FleetView, OperationId, StepOutcome};
use raptor_planner::problems::faults::Fault;
use raptor_store::secrets::Vault;
use raptor_sys::clock::{Clock, wall_clock};
use raptor_sys::task::spawn;
use tokio::sync::{mpsc, oneshot, watch};

use crate::cluster::Cluster;
use crate::cluster::controller_driver::{Controller, ReconcileResult, Requeue};
use crate::cluster::document::DocumentView;
use crate::cluster::facts::Fact;
use crate::cluster::faults::Subsystem;
use crate::cluster::view::ClusterView;
use crate::fleet::fingerprint::DriverFingerprints;
use crate::fleet::hooks::MembershipWatcher;
use crate::fleet::observer::FleetObserver;
use crate::fleet::spare_hosts::SpareHostMonitor;
use crate::fleet::step_events::StepEvents;
use crate::fleet::step_runner::{StepResult, StepRunner};
use crate::hooks::HookQueue;
use crate::journal::JournalHandle;

/// The interval between two planning rounds while steps are running or changes are pending.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between two planning rounds while the fleet matches its rules.
const CALM_INTERVAL: Duration = Duration::from_secs(15);
/// The interval between two planning rounds while this member has no machines to manage.
const IDLE_INTERVAL: Duration = Duration::from_secs(300);

/// The minimum interval between two planning rounds, so that changes are batched.
const BATCH_DELAY: Duration = Duration::from_millis(20);

const CONCURRENT_STEPS: usize = 8;

/// The parts of the agent that the fleet controller uses.
pub(crate) struct FleetContext {
    pub(crate) infrastructure: Arc<dyn Infrastructure>,
    pub(crate) home: Home,
    pub(crate) cluster: Cluster,
    pub(crate) client: ApiClient,
    pub(crate) vault: Arc<Vault>,
    pub(crate) hooks: HookQueue,
    pub(crate) faults: Arc<watch::Sender<Vec<Problem>>>,
}

/// The controller that plans and runs the steps that create and destroy machines.
pub(crate) struct FleetController {
    context: FleetContext,
    clock: Clock,
    executor: FleetExecutor,
    observer: FleetObserver,
    /// Runs the steps. `None` before the first round, and while the local configuration file is
    /// invalid.
    runner: Option<StepRunner>,
    fingerprints: DriverFingerprints,
    spare_hosts: SpareHostMonitor,
    membership: MembershipWatcher,
    step_events: StepEvents,
    journal: JournalHandle,
    reports: mpsc::Sender<(OperationId, StepResult)>,
    finished_steps: mpsc::Receiver<(OperationId, StepResult)>,
    requests: FleetRequests,
    /// The pending requests for a [`FleetSnapshot`], which the next round responds to.
    received_requests: Vec<oneshot::Sender<FleetSnapshot>>,
    /// The interrupt signal that the executor requires. It is never sent, because the agent cancels
    /// steps instead.
    interrupt: watch::Sender<bool>,
}

/// The part of the cluster view whose changes trigger a planning round.
#[derive(PartialEq)]
pub(crate) struct FleetInput {
    document: Arc<DocumentView>,
    membership_version: u64,
}

impl Controller for FleetController {
    const NAME: &'static str = "fleet";
    const NEEDS_DOCUMENT: bool = false;
    type Input = FleetInput;

    fn input(view: &ClusterView) -> Self::Input {
        FleetInput {
            document: Arc::clone(&view.document),
            membership_version: view.membership_version,
        }
    }

    async fn reconcile(&mut self, _: &Self::Input) -> ReconcileResult {
        let now = self.clock.now();
        let view = self.observe(now).await?;
        for reply in self.received_requests.drain(..) {
            let executor = self.runner.as_ref().map(|runner| runner.executor().clone());
            let _ = reply.send(FleetSnapshot {
                view: view.clone(),
                cluster: self.context.cluster.id(),
                executor,
            });
        }

        Ok(Requeue::After(self.start_due_steps(now, view).await))
    }

    async fn next_event(&mut self) {
        tokio::select! {
            Some((id, result)) = self.finished_steps.recv() => self.report(self.clock.now(), id, result),
            Some(reply) = self.requests.0.recv() => self.received_requests.push(reply),
        }
    }

    fn cooldown(&self) -> Duration {
        BATCH_DELAY
    }

    fn lasting_failure(&self) -> Option<String> {
        if self.runner.is_none() {
            return self.context.faults.borrow().first().map(ToString::to_string);
        }
        self.step_events.repeated_failure_fault(self.clock.now()).map(|fault| fault.to_string())
    }
}

impl FleetController {
    pub(crate) fn new(
        context: FleetContext,
        journal: JournalHandle,
        requests: FleetRequests,
    ) -> Self {
        let (reports, finished_steps) = mpsc::channel(CONCURRENT_STEPS * 2);
        Self {
            context,
            clock: Clock::start(),
            executor: FleetExecutor::new(CONCURRENT_STEPS),
            observer: FleetObserver::new(),
            runner: None,
            fingerprints: DriverFingerprints::new(),
            spare_hosts: SpareHostMonitor::default(),
            membership: MembershipWatcher::default(),
            step_events: StepEvents::default(),
            journal,
            reports,
            finished_steps,
            requests,
            received_requests: Vec::new(),
            interrupt: watch::Sender::new(false),
        }
    }

    /// Plans, and starts the steps that are due. Returns the longest time until the next run.
    async fn start_due_steps(&mut self, now: Moment, view: FleetView) -> Duration {
        let plan = reconcile(&view);
        self.spare_hosts.update(&view, self.runner.as_ref(), &self.context.cluster);
        self.step_events.forget_obsolete(&view, &plan);
        let failing = Vec::from_iter(self.step_events.repeated_failure_fault(now));
        self.context.cluster.announce_fact(Fact::Faults(Subsystem::Fleet, failing)).await;

        if view.has_nothing_to_manage() {
            return if self.membership.has_pending_change() {
                BUSY_INTERVAL
            } else {
                IDLE_INTERVAL
            };
        }
        if view.members.get(&view.me).is_some_and(|me| !me.role.may(Purpose::ManageMachines)) {
            return IDLE_INTERVAL;
        }

        if let Some(runner) = &self.runner {
            let is_local = home_for_new_machines(&self.context.home) != self.context.home;
            if plan.waits.iter().any(|wait| wait.why == BlockReason::NoDriver) {
                self.fingerprints.check_soon(now);
            }
            let has_rules = !view.rules.is_empty();
            self.fingerprints.poll(now, &self.context.cluster, runner, is_local, has_rules);
            for order in self.executor.advance(now, &view, &plan) {
                tracing::info!(step = ?order.step, "fleet: step started");
                self.step_events.record_start(order.id, &order.step, &view);
                let runner = runner.clone();
                let reports = self.reports.clone();
                spawn(async move {
                    let result = runner.perform(order.step).await;
                    let _ = reports.send((order.id, result)).await;
                });
            }
        }

        let is_calm = plan.is_idle() && !self.membership.has_pending_change();
        if is_calm && self.executor.machines_in_progress().is_empty() {
            CALM_INTERVAL
        } else {
            BUSY_INTERVAL
        }
    }

    async fn observe(&mut self, now: Moment) -> Result<FleetView, AgentError> {
        let inputs = self.context.cluster.observe_fleet().await?;
        let me = inputs.me;
        let event = self.membership.observe(now, me, &inputs.members);
        self.observer.set_config_layer(&inputs.config);
        if self.observer.take_config_changed() || self.runner.is_none() {
            self.runner = self.build_runner(me);
            self.fingerprints.restart_check(now);
        }
        if let (Some(event), Some(runner)) = (event, &self.runner) {
            runner.queue_hooks(event, None);
        }
        Ok(self.observer.view(now, wall_clock(), inputs, self.executor.machines_in_progress()))
    }

    /// Loads the configuration and builds a step runner from it. Returns `None` if the
    /// configuration is invalid.
    fn build_runner(&mut self, me: NodeId) -> Option<StepRunner> {
        let shared_home = home_for_new_machines(&self.context.home);
        let loaded = load::load(&shared_home, None, Some(self.observer.config_layer()));
        let LoadedConfig { modules, mut config, warnings, .. } = match loaded {
            Ok(loaded) => loaded,
            Err(error) => {
                // Only a local file can cause this error. The next round reads the file again.
                let name = self.context.cluster.own_name();
                let problem = Fault::LocalFileInvalid.to_problem(&[name], Role::Full);
                if *self.context.faults.borrow() != [problem.clone()] {
                    // The error may quote a secret from that file, so it stays out of the journal
                    // and of notifications.
                    tracing::warn!(%error, "a configuration file is invalid");
                    self.context.faults.send_replace(vec![problem]);
                }
                return None;
            }
        };
        let problems = warnings.iter().filter(|problem| !is_of_absent_module(problem));
        let faults: Vec<Problem> = problems.map(to_cluster_problem).collect();
        if *self.context.faults.borrow() != faults {
            for fault in &faults {
                tracing::warn!("{fault}");
            }
            self.context.faults.send_replace(faults);
        }

        // A `local` member reads the operator's file, and a pending edit there must not rent a
        // machine.
        if shared_home != self.context.home
            && let Ok(applied) =
                load::load_without_file(&shared_home, Some(self.observer.config_layer()))
        {
            config.default_compute_type = applied.config.default_compute_type;
        }
        self.observer.set_defaults(&config, &modules);

        let settings = ExecutorSettings {
            max_parallel: usize::from(config.spawn.concurrent),
            identity_file: None,
            sudo: SudoAuth::default(),
            force: false,
            confirm: None,
            member: Some(me),
        };
        let executor = MachineExecutor::new(ExecutorContext {
            infrastructure: Arc::clone(&self.context.infrastructure),
            home: shared_home,
            cluster: self.context.cluster.genesis().name.clone(),
            config,
            modules,
            secrets: secret_lookup(&self.context.vault),
            settings,
            progress: Arc::new(NoProgress),
            interrupt: self.interrupt.subscribe(),
        });
        Some(StepRunner::new(executor, &self.context))
    }

    /// Records the result of a finished step in the journal, the observer and the executor.
    fn report(&mut self, now: Moment, id: OperationId, result: StepResult) {
        if let StepOutcome::Failed(why) = &result.outcome {
            tracing::warn!(%why, "fleet: step failed");
        }
        let event = self.step_events.record_outcome(now, id, &result.outcome, result.was_needless);
        if let Some(event) = event {
            self.journal.record_event(event);
        }
        if let Some((compute_type, machines)) = result.listing {
            self.observer.record_listing(now, compute_type, machines);
        }
        if let Some(request_id) = result.destroyed {
            self.observer.mark_destroyed(request_id);
        }
        self.executor.record_outcome(now, id, &result.outcome);
    }
}

const REQUEST_QUEUE_SIZE: usize = 8;

/// A copy of the fleet controller's current state, for request handlers.
pub struct FleetSnapshot {
    pub view: FleetView,
    pub cluster: ClusterId,
    /// `None` while this member's own configuration file is invalid.
    pub executor: Option<MachineExecutor>,
}

/// The receiver through which the fleet controller gets the requests of a [`FleetHandle`].
pub struct FleetRequests(pub(crate) mpsc::Receiver<oneshot::Sender<FleetSnapshot>>);

/// Connects the fleet controller with the API and the event loop.
#[derive(Clone)]
pub(crate) struct FleetHandle {
    /// The problems that the controller has found in the configuration.
    pub(crate) faults: Arc<watch::Sender<Vec<Problem>>>,
    requests: mpsc::Sender<oneshot::Sender<FleetSnapshot>>,
}

impl FleetHandle {
    pub(crate) fn new() -> (Self, FleetRequests) {
        let (requests, queue) = mpsc::channel(REQUEST_QUEUE_SIZE);
        (Self { faults: Arc::default(), requests }, FleetRequests(queue))
    }

    /// Requests the controller's current state. Returns `None` if no controller is running.
    pub(crate) async fn snapshot(&self) -> Option<FleetSnapshot> {
        let (reply, response) = oneshot::channel();
        self.requests.send(reply).await.ok()?;
        response.await.ok()
    }
}
