//! The fleet controller: a loop that observes, plans and runs this member's steps whenever something changes.
//!
//! [`raptor_planner::machines`] makes the decisions, [`raptor_machines::executor`] performs them.

pub(crate) mod backup_scheduler;
pub(crate) mod fingerprint;
pub(crate) mod hooks;
pub(crate) mod observer;
mod spare_hosts;
mod step_events;
pub(crate) mod step_runner;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raptor_api::ApiClient;
use raptor_machines::config::{Home, LoadedConfig, load};
use raptor_machines::executor::create::sibling_home;
use raptor_machines::executor::{ExecutorContext, ExecutorSettings, MachineExecutor};
use raptor_machines::infrastructure::Infrastructure;
use raptor_machines::ssh::SudoAuth;
use raptor_model::{
    ClusterId, EventKind, Genesis, Moment, NoProgress, NodeId, Problem, ProblemKind,
};
use raptor_planner::machines::fleet::reconcile;
use raptor_planner::machines::{BlockReason, FleetExecutor, FleetView, OperationId, StepOutcome};
use raptor_planner::upgrade::Upgrade;
use raptor_sys::clock::{Clock, wall_clock};
use raptor_sys::task::spawn;
use tokio::sync::{Notify, mpsc, oneshot, watch};

use crate::AgentContext;
use crate::artefact_fetcher::RequiredArtefacts;
use crate::certificates::CertificatesHandle;
use crate::configuration_problems::{is_of_absent_module, to_cluster_problem};
use crate::controller::backup_scheduler::{BackupScheduler, BackupState};
use crate::controller::fingerprint::DriverFingerprints;
use crate::controller::hooks::{HookQueue, MembershipWatcher};
use crate::controller::observer::FleetObserver;
use crate::controller::spare_hosts::SpareHostMonitor;
use crate::controller::step_events::StepEvents;
use crate::controller::step_runner::{StepResult, StepRunner};
use crate::core::problems::Subsystem;
use crate::handle::{AgentHandle, Command, Fact};
use crate::journal::JournalHandle;
use crate::secrets::Vault;
use crate::services::AppsHandle;

pub use observer::{FleetObservation, InitialSync};

/// Time between two rounds: while steps are running, with rules, and without rules.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
const CALM_INTERVAL: Duration = Duration::from_secs(15);
const IDLE_INTERVAL: Duration = Duration::from_secs(300);

/// Minimum time between two rounds, so that changes are batched.
const BATCH_DELAY: Duration = Duration::from_millis(20);

const CONCURRENT: usize = 8;

pub struct FleetController {
    infrastructure: Arc<dyn Infrastructure>,
    home: Home,
    genesis: Genesis,
    handle: AgentHandle,
    client: ApiClient,
    controller: ControllerHandle,
    queue: ControllerQueue,
    clock: Clock,
}

impl FleetController {
    pub fn new(
        agent: &AgentContext,
        genesis: Genesis,
        controller: ControllerHandle,
        queue: ControllerQueue,
    ) -> Self {
        Self {
            infrastructure: agent.host().infrastructure(),
            home: agent.home().clone(),
            genesis,
            handle: agent.handle().clone(),
            client: agent.api_of(agent.me()),
            controller,
            queue,
            clock: Clock::start(),
        }
    }

    pub async fn run(self) {
        let vault = Arc::clone(&self.controller.vault);
        let backups = BackupScheduler {
            home: self.home.clone(),
            handle: self.handle.clone(),
            vault: &vault,
            spec: self.controller.backups.subscribe(),
        };
        tokio::join!(self.reconcile(), backups.run());
    }

    async fn reconcile(self) {
        let (reports, mut reported) = mpsc::channel(CONCURRENT * 2);
        // There are no interruptions: the task is cancelled instead.
        let (_running, interrupt) = watch::channel(false);
        let mut work = ControllerState {
            executor: FleetExecutor::new(CONCURRENT),
            observer: FleetObserver::new(),
            runner: None,
            fingerprints: DriverFingerprints::new(),
            spare_hosts: SpareHostMonitor::default(),
            membership: MembershipWatcher::default(),
            hook_queue: Arc::default(),
            step_events: StepEvents::default(),
            journal: self.controller.journal,
            reports,
            interrupt,
        };
        let (changed, mut queue) = (Arc::clone(&self.controller.changed), self.queue.0);
        let shared = ControllerContext {
            infrastructure: self.infrastructure,
            home: self.home,
            genesis: self.genesis,
            handle: self.handle,
            client: self.client,
            vault: self.controller.vault,
            faults: self.controller.faults,
        };
        loop {
            let wait = work.round(&shared, self.clock).await;
            tokio::select! {
                () = changed.notified() => {}
                Some((id, done)) = reported.recv() => work.report(self.clock.now(), id, done),
                Some(reply) = queue.recv() => {
                    if let Some(view) = work.observe(&shared, self.clock.now()).await {
                        let executor = work.runner.as_ref().map(|runner| runner.executor().clone());
                        let cluster = shared.genesis.cluster_id();
                        let _ = reply.send(FleetSnapshot { view, cluster, executor });
                    }
                }
                () = tokio::time::sleep(wait) => {}
            }
            tokio::time::sleep(BATCH_DELAY).await;
        }
    }
}

/// Values that stay the same while an agent runs.
struct ControllerContext {
    infrastructure: Arc<dyn Infrastructure>,
    home: Home,
    genesis: Genesis,
    handle: AgentHandle,
    client: ApiClient,
    vault: Arc<Vault>,
    faults: Arc<watch::Sender<Vec<Problem>>>,
}

struct ControllerState {
    executor: FleetExecutor,
    observer: FleetObserver,
    runner: Option<StepRunner>,
    fingerprints: DriverFingerprints,
    spare_hosts: SpareHostMonitor,
    membership: MembershipWatcher,
    hook_queue: Arc<HookQueue>,
    step_events: StepEvents,
    journal: JournalHandle,
    reports: mpsc::Sender<(OperationId, StepResult)>,
    interrupt: watch::Receiver<bool>,
}

impl ControllerState {
    /// Observes, plans and starts the steps that are due. Returns the longest time until the next round.
    async fn round(&mut self, shared: &ControllerContext, clock: Clock) -> Duration {
        let now = clock.now();
        let Some(view) = self.observe(shared, now).await else {
            return BUSY_INTERVAL;
        };
        let plan = reconcile(&view);
        self.spare_hosts.update(&view, self.runner.as_ref(), &shared.handle);
        self.step_events.forget_obsolete(&view, &plan);
        let failing = self.step_events.failing(now);
        let _ = shared.handle.set_fact(Fact::Problem(Subsystem::Fleet, failing)).await;
        if view.has_nothing_to_tend() {
            return if self.membership.is_unsteady() { BUSY_INTERVAL } else { IDLE_INTERVAL };
        }
        if view.members.get(&view.me).is_some_and(|me| me.role.is_worker()) {
            return IDLE_INTERVAL;
        }
        if let Some(runner) = &self.runner {
            let is_local = sibling_home(&shared.home) != shared.home;
            if plan.waits.iter().any(|wait| wait.why == BlockReason::NoDriver) {
                self.fingerprints.hurry(now);
            }
            self.fingerprints.poll(now, &shared.handle, runner, is_local);
            for order in self.executor.advance(now, &view, &plan) {
                tracing::info!(step = ?order.step, "fleet: step started");
                self.step_events.started(order.id, &order.step, &view);
                let (runner, reports) = (runner.clone(), self.reports.clone());
                spawn(async move {
                    let done = runner.perform(order.step).await;
                    let _ = reports.send((order.id, done)).await;
                });
            }
        }
        let is_calm = plan.is_calm() && !self.membership.is_unsteady();
        if is_calm && self.executor.busy().is_empty() { CALM_INTERVAL } else { BUSY_INTERVAL }
    }

    /// The observed state. `None` while the agent cannot answer.
    async fn observe(&mut self, shared: &ControllerContext, now: Moment) -> Option<FleetView> {
        let inputs = shared.handle.ask(Command::Fleet).await.ok()?;
        let me = inputs.me;
        let event = self.membership.observe(now, me, &inputs.members);
        self.observer.set_config_layer(&inputs.config);
        if self.observer.config_changed() || self.runner.is_none() {
            self.runner = self.open_runner(shared, me);
            self.fingerprints.renew(now);
        }
        if let (Some(event), Some(runner)) = (event, &self.runner) {
            runner.run_hooks(event, None);
        }
        Some(self.observer.view(now, wall_clock(), inputs, self.executor.busy()))
    }

    fn open_runner(&mut self, shared: &ControllerContext, me: NodeId) -> Option<StepRunner> {
        let shared_home = sibling_home(&shared.home);
        let loaded = load::load(&shared_home, None, Some(self.observer.config_layer()));
        let LoadedConfig { modules, mut config, warnings, .. } = match loaded {
            Ok(loaded) => loaded,
            Err(error) => {
                // Only a local file can be the reason. Report it and read it again later.
                let why = format!("this member does not manage the fleet: {error}");
                let why = Problem::new(ProblemKind::Configuration, why, "correct that file");
                if *shared.faults.borrow() != [why.clone()] {
                    tracing::warn!("{why}");
                    shared.faults.send_replace(vec![why]);
                }
                return None;
            }
        };
        let problems = warnings.iter().filter(|problem| !is_of_absent_module(problem));
        let faults: Vec<Problem> = problems.map(to_cluster_problem).collect();
        if *shared.faults.borrow() != faults {
            for fault in &faults {
                tracing::warn!("{fault}");
            }
            shared.faults.send_replace(faults);
        }

        // A `local` member reads the operator's file, and a pending edit there must not rent a machine.
        if shared_home != shared.home
            && let Ok(applied) =
                load::load_without_file(&shared_home, Some(self.observer.config_layer()))
        {
            config.default_compute_type = applied.config.default_compute_type;
        }
        self.observer.set_defaults(&config, &modules);

        let settings = ExecutorSettings {
            concurrent: usize::from(config.spawn.concurrent),
            identity_file: None,
            sudo: SudoAuth::default(),
            force: false,
            confirm: None,
            member: Some(me),
        };
        let executor = MachineExecutor::new(ExecutorContext {
            infrastructure: Arc::clone(&shared.infrastructure),
            home: shared_home,
            cluster: shared.genesis.name.clone(),
            config,
            modules,
            secrets: shared.vault.source(),
            settings,
            progress: Arc::new(NoProgress),
            interrupt: self.interrupt.clone(),
        });
        Some(StepRunner::new(executor, shared, Arc::clone(&self.hook_queue)))
    }

    fn report(&mut self, now: Moment, id: OperationId, done: StepResult) {
        if let StepOutcome::Failed(why) = &done.outcome {
            tracing::warn!(%why, "fleet: step failed");
        }
        let event = self.step_events.finished(now, id, &done.outcome, done.was_needless);
        if let Some((machine, text, error)) = event {
            self.journal.record(EventKind::Machine, &machine, text, error);
        }
        if let Some((compute_type, machines)) = done.listed {
            self.observer.listed(now, compute_type, machines);
        }
        if let Some(request_id) = done.gone {
            self.observer.mark_destroyed(request_id);
        }
        self.executor.finished(now, id, &done.outcome);
    }
}

const ASKS: usize = 8;

/// The controller's current state, for the handlers of requests.
pub struct FleetSnapshot {
    pub view: FleetView,
    pub cluster: ClusterId,
    /// `None` while this member's own configuration file is invalid.
    pub executor: Option<MachineExecutor>,
}

#[derive(Clone)]
pub struct ControllerHandle {
    /// Notified by the event loop when the document or the members change.
    pub changed: Arc<Notify>,
    /// The same, for the bans.
    pub bans_changed: Arc<Notify>,
    /// Changed by the event loop when the document, the members or the routes change.
    pub watchers: watch::Sender<()>,
    /// The secrets that this machine may read.
    pub vault: Arc<Vault>,
    pub backups: Arc<watch::Sender<BackupState>>,
    pub artefacts: Arc<watch::Sender<RequiredArtefacts>>,
    /// Why the last download of each missing artefact has failed, by its SHA-256.
    pub download_errors: Arc<watch::Sender<BTreeMap<String, String>>>,
    pub upgrade: Arc<watch::Sender<Option<Upgrade>>>,
    /// Problems of the configuration.
    pub faults: Arc<watch::Sender<Vec<Problem>>>,
    pub apps: AppsHandle,
    pub certificates: CertificatesHandle,
    pub journal: JournalHandle,
    asks: mpsc::Sender<oneshot::Sender<FleetSnapshot>>,
}

/// The controller's end of a [`ControllerHandle`].
pub struct ControllerQueue(pub(crate) mpsc::Receiver<oneshot::Sender<FleetSnapshot>>);

impl ControllerHandle {
    pub fn new(vault: Vault, journal: JournalHandle) -> (Self, ControllerQueue) {
        let (asks, queue) = mpsc::channel(ASKS);
        (
            Self {
                changed: Arc::default(),
                bans_changed: Arc::default(),
                watchers: watch::Sender::default(),
                vault: Arc::new(vault),
                backups: Arc::default(),
                artefacts: Arc::default(),
                download_errors: Arc::default(),
                upgrade: Arc::default(),
                faults: Arc::default(),
                apps: AppsHandle::default(),
                certificates: CertificatesHandle::default(),
                journal,
                asks,
            },
            ControllerQueue(queue),
        )
    }

    /// Returns `None` if no controller is running.
    pub async fn snapshot(&self) -> Option<FleetSnapshot> {
        let (reply, answer) = oneshot::channel();
        self.asks.send(reply).await.ok()?;
        answer.await.ok()
    }
}
