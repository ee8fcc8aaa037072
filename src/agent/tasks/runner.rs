//! The owner of one task: a future that prepares, starts, drains, stops and removes it.
//!
//! Nobody else calls the runtime to change the task, so these steps cannot overtake each other. The task is
//! reported for as long as the future lives, and the future ends only when nothing of the task can run any
//! more. The planner relies on this when it gives a volume to a successor.

mod error;
mod mounts;
mod one_off;

use std::future::pending;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use raptor_api::error::chain;
use raptor_model::gateway::DRAIN_TIMEOUT;
use raptor_model::manifest::Manifest;
use raptor_model::service::{LifecycleCommand, Mount, Replicas, RestartCondition, Runtime};
use raptor_model::snapshot::CopyReport;
use raptor_model::{AppRecord, AppRecords, AppSpec, NodeId, TaskId, TaskPhase, TaskSpec};
use raptor_planner::services::Traffic;
use raptor_planner::services::copies::{is_given_away, needs_lease};
use raptor_planner::services::desired::{owning_service, stops_first};
use raptor_planner::services::volumes::name_unnamed_volumes;
use raptor_runtime::{STOP_GRACE, TaskCause, TaskError};
use raptor_sys::lease_file;
use raptor_sys::retry::retry_until;
use raptor_sys::task::spawn_blocking;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use crate::cluster::view::ViewReader;
use crate::ingress::cloud_metadata::MetadataGuard;
use crate::ingress::gateway::{GatewayLink, OpenTraffic};
use crate::process::program::{self, ProgramOutput};
use crate::tasks::data_guard::{DataGuard, volumes};
use crate::tasks::gate::{Gates, lease_path};
use crate::tasks::known_task::KnownTask;
use crate::tasks::logs::PreviousLogs;
use crate::tasks::project_folder::TaskFiles;
use crate::tasks::runner::error::{StartError, StepAbort};
use crate::tasks::runtime_watch::{RuntimeWatch, explain};
use crate::tasks::takeover::Takeovers;
use crate::tasks::task_spec::{TaskPreparer, protect_secrets};
use crate::tasks::{boot_marker, nested_mounts};

/// A task that could not be started shows its error for this long. Then it makes room for another try.
const START_RETRY_DELAY: Duration = Duration::from_secs(10);

/// How long a finished fetch is reported if its task does not start. After that, somebody may have pruned the image.
const FETCH_VALIDITY: Duration = Duration::from_secs(300);

/// How long a task waits for the document to say that its data has come to this member, and for a lease.
const OWNER_TIMEOUT: Duration = Duration::from_secs(30);
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(50);

const STOP_RETRY_DELAY: Duration = Duration::from_secs(2);

/// How long a start that an earlier agent began may take to finish by itself.
const ADOPTED_START_TIMEOUT: Duration = Duration::from_secs(5);

/// Replaces [`DRAIN_TIMEOUT`] for open HTTP requests if the task's successor waits for it to stop. The gateway holds
/// new requests for 10 s, and the restart needs a part of that time.
pub(crate) const STOP_FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(7);

/// The same for other connections. They are often idle, as in a database's pool, and would only prolong the outage.
const STOP_FIRST_CONNECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// How long `post_start` and `pre_stop` wait for the program to run. Without it they are left out.
const POST_START_WAIT: Duration = Duration::from_secs(10);
const PRE_STOP_WAIT: Duration = Duration::from_secs(1);

/// Limits for one of their commands: its time, and the bytes of its output that are logged.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
const COMMAND_OUTPUT_MAX: usize = 4096;

pub(crate) struct RunnerContext {
    pub(crate) me: NodeId,
    pub(crate) preparer: TaskPreparer,
    pub(crate) guard: DataGuard,
    pub(crate) metadata: MetadataGuard,
    pub(crate) previous_logs: PreviousLogs,
    pub(crate) gateway: GatewayLink,
    pub(crate) view: ViewReader,
    pub(crate) takeovers: Arc<Takeovers>,
    pub(crate) gates: Gates,
    pub(crate) copies: Arc<watch::Sender<CopyReport>>,
    /// Makes the manager publish and report again.
    pub(crate) wake: Arc<Notify>,
}

pub(crate) struct TaskRunner {
    pub(crate) id: TaskId,
    /// The manager writes its orders and the runtime's status here, and the runner how far it is.
    pub(crate) task: watch::Sender<KnownTask>,
    pub(crate) watch: RuntimeWatch,
    pub(crate) context: Arc<RunnerContext>,
}

/// A task whose image, files and secrets are on this member.
struct Fetched {
    spec: TaskSpec,
    manifest: Manifest,
}

impl TaskRunner {
    /// Runs a task that the coordinator has ordered.
    pub(crate) async fn run_new(self, app: Arc<AppSpec>) {
        self.context.preparer.note_stopping(&self.id, false);
        match self.prepare(app).await {
            Ok(spec) => self.run_prepared(&spec).await,
            Err(StepAbort::Stopped) => {}
            // The runtime has nothing of it, and may be missing. So a stop does not ask it.
            Err(StepAbort::Failed(error)) => drop(self.show_failure(chain(&error)).await),
        }
        self.context.preparer.forget(&self.id).await;
    }

    /// Stands in for a task that was ordered before the runtime had listed its tasks even once. The
    /// coordinator may not know one that has the same volume, so this one never starts. It ends when the
    /// runtime has answered, and the coordinator plans again.
    pub(crate) async fn run_premature(self) {
        self.update(|task| "waits for its runtime to answer".clone_into(&mut task.stage));
        if let Ok(Err(reason)) = self.unless_stopped(self.watch.answers()).await {
            drop(self.show_failure(reason.to_string()).await);
        }
    }

    pub(crate) async fn run_adopted(self) {
        if self.task.borrow().is_starting {
            drop(self.unless_stopped(self.await_adopted_start()).await);
        }
        let supervision = async {
            tokio::select! {
                () = self.supervise(&[]) => {}
                () = self.restore_claim() => {}
            }
        };
        if self.unless_stopped(supervision).await.is_err() {
            self.remove().await;
        }
        self.context.preparer.forget(&self.id).await;
    }

    /// Performs only the first part of a start, and keeps its outcome in the report for a while.
    pub(crate) async fn run_fetch(self, app: Arc<AppSpec>) {
        let outcome = self.fetch_and_inspect(app).await;
        self.context.preparer.forget(&self.id).await;

        let report_time = match outcome {
            Ok(()) => {
                self.update(|task| task.is_starting = false);
                FETCH_VALIDITY
            }
            Err(StepAbort::Failed(error)) => {
                self.update(|task| task.start_error = Some(chain(&error)));
                START_RETRY_DELAY
            }
            Err(StepAbort::Stopped) => return,
        };
        drop(self.unless_stopped(sleep(report_time)).await);
    }

    /// Like [`Self::fetch`], but also notes whether the task would have unnamed volumes.
    async fn fetch_and_inspect(&self, app: Arc<AppSpec>) -> Result<(), StepAbort> {
        let Fetched { mut spec, .. } = self.fetch(app).await?;

        let of_image = self.unless_stopped(self.watch.runtime.image_volumes(&spec)).await??;
        name_unnamed_volumes(&mut spec, &self.record(), &of_image);
        self.update(|task| task.has_unnamed_volumes = !spec.unnamed_volumes.is_empty());
        Ok(())
    }

    /// Gets everything that the task needs from other machines. This touches no data, so the task's predecessor
    /// may still run.
    async fn fetch(&self, app: Arc<AppSpec>) -> Result<Fetched, StepAbort> {
        let preparer = self.context.preparer.clone();
        let stage = |stage: &str| self.update(|task| stage.clone_into(&mut task.stage));
        let arrival =
            preparer.projects.wait_for_files(&app, self.id.service(), &preparer.vault, &stage);
        let manifest = self.unless_stopped(arrival).await??;
        // A thread cannot be cancelled. It would write secrets after they have been removed.
        let task = self.task.borrow().clone();
        let mut spec = spawn_blocking(move || preparer.prepare(&task, &app)).await??;
        protect_secrets(&spec).await?;
        // A job runs again only if its file asks for that after a failure.
        if self.task.borrow().is_job
            && spec.service.restart.condition != RestartCondition::OnFailure
        {
            spec.service.restart.condition = RestartCondition::Never;
        }
        self.unless_stopped(self.watch.runtime.fetch(&spec, &stage)).await??;
        Ok(Fetched { spec, manifest })
    }

    /// The steps before the runtime knows the task. A stop ends them at once, also in the middle of a pull.
    async fn prepare(&self, revision: Arc<AppSpec>) -> Result<TaskSpec, StepAbort> {
        let Fetched { mut spec, manifest } = self.fetch(Arc::clone(&revision)).await?;
        self.pass_gate(&spec).await?;
        let (runtime, record) = (self.watch.runtime.as_ref(), self.record());
        let admitted = self.context.guard.admit(runtime, &record, &mut spec);
        self.unless_stopped(admitted).await??;
        if needs_lease(&revision, &spec.service) && !volumes(&spec).is_empty() {
            self.update(|task| task.needs_lease = true);
            spec.lease = Some(self.unless_stopped(self.await_lease()).await??);
        }
        if spec.lease.is_none() && spec.service.has_own_volume() {
            self.unless_stopped(self.await_release()).await??;
        }
        spec.hosts = self.unless_stopped(self.wait_for(|task| task.hosts.clone())).await?;
        self.claim_mounts(&revision).await?;

        let takeovers = &self.context.takeovers;
        takeovers.make_room(&revision, self.id.service()).await?;
        self.apply_files(&mut spec, manifest).await?;

        let pinned = nested_mounts::pin(&self.context.preparer.home, &self.id).await;
        spec.carried.extend(pinned?);
        Ok(spec)
    }

    /// Waits for the end of a pause, a restore or a move. An order that is older than a move must not start a
    /// second writer, and one that is newer than this member's document waits for that.
    async fn pass_gate(&self, spec: &TaskSpec) -> Result<(), StepAbort> {
        let (app, service) = (self.id.app(), owning_service(self.id.service()));
        let mut names: Vec<String> = volumes(spec).into_iter().map(|(.., name)| name).collect();
        // Each member has its own, whoever had the only one before.
        names.retain(|_| spec.service.replicas != Replicas::Global);
        let is_here = |apps: &AppRecords| {
            let record = apps.get(app);
            !record.is_some_and(|it| is_given_away((app, it), (service, &names), self.context.me))
        };
        let view = &self.context.view;
        self.unless_stopped(async {
            loop {
                if spec.service.mounts.iter().any(Mount::is_local_data) {
                    self.context.gates.wait_until_data_is_accepted().await;
                }
                self.context.gates.pass(app).await;
                if is_here(&view.apps()) {
                    return Ok(());
                }
                if timeout(OWNER_TIMEOUT, view.wait_for_apps(is_here)).await.is_err() {
                    return Err(StepAbort::Failed(StartError::DataMoved));
                }
            }
        })
        .await?
    }

    /// Returns the lease's file.
    async fn await_lease(&self) -> Result<PathBuf, StartError> {
        let path = lease_path(
            &self.context.preparer.home.services_folder(),
            self.context.me,
            self.id.app(),
        );
        let is_held = || std::future::ready(lease_file::is_held(&path).then_some(()));
        retry_until(OWNER_TIMEOUT, LEASE_POLL_INTERVAL, is_held)
            .await
            .ok_or(StartError::NoLease)?;
        Ok(path)
    }

    /// No fence would end a task without `failover`, so the lease of an earlier revision must be over first.
    async fn await_release(&self) -> Result<(), StartError> {
        let mut copies = self.context.copies.subscribe();
        let is_over =
            |it: &CopyReport| it.leases.get(self.id.app()).is_none_or(|it| it.grantors.is_none());
        let waited = timeout(OWNER_TIMEOUT, copies.wait_for(is_over)).await;
        waited.map(drop).map_err(|_| StartError::LeaseNotReleased)
    }

    /// Whether the task was probably started with a lease. The engine refuses one that lacks it.
    fn had_lease(&self) -> bool {
        let task = self.task.borrow();
        task.app().zip(task.service()).is_some_and(|(app, service)| needs_lease(app, service))
            && self.record().ownership.volumes.values().any(|node| *node == self.context.me)
    }

    /// The last step before the task is created: it changes data. A stop waits for its end.
    async fn apply_files(&self, spec: &mut TaskSpec, manifest: Manifest) -> Result<(), StepAbort> {
        if spec.service.mounts.is_empty() {
            return Ok(());
        }
        let projects = &self.context.preparer.projects;
        self.update(|task| "puts its files in place".clone_into(&mut task.stage));
        let _guard = self.unless_stopped(projects.lock(self.id.app())).await?;
        let files = projects.put_in_place(spec, manifest, AppRecord::clone(&self.record())).await;
        let TaskFiles { sources, notices } = files?;
        spec.carried = sources;
        self.update(|task| (task.stage, task.notices) = (String::new(), notices));
        Ok(())
    }

    async fn run_prepared(&self, spec: &TaskSpec) {
        let ended = match self.start(spec).await {
            Ok(()) => self.unless_stopped(self.supervise(&spec.service.post_start)).await,
            Err(StepAbort::Failed(error)) => self.show_failure(chain(&error)).await,
            Err(StepAbort::Stopped) => Err(StepAbort::Stopped),
        };
        if ended.is_err() {
            self.remove().await;
        }
    }

    /// A stop waits for each of the two calls: the engine would finish a call that was dropped, after the
    /// task has been removed.
    async fn start(&self, spec: &TaskSpec) -> Result<(), StepAbort> {
        self.create_with_data(spec).await?;
        self.pass_gate(spec).await?;

        self.update(KnownTask::begin_unless_cancelled);
        if self.task.borrow().is_cancelled() {
            // The coordinator stops the task when it has seen the cancellation.
            return self.unless_stopped(pending()).await;
        }
        Ok(self.watch.runtime.start(spec).await?)
    }

    async fn create_with_data(&self, spec: &TaskSpec) -> Result<(), StepAbort> {
        self.create(spec).await?;
        if spec.service.runtime != Runtime::Process {
            self.unless_stopped(self.context.metadata.update()).await??;
        }
        let (runtime, record) = (self.watch.runtime.as_ref(), self.record());
        let noted = self.context.guard.note_task(runtime, &record, spec);
        Ok(self.unless_stopped(noted).await??)
    }

    async fn create(&self, spec: &TaskSpec) -> Result<(), TaskError> {
        let is_job = self.task.borrow().is_job;
        if let Some(option) = boot_marker::option(spec, is_job).await {
            let mut marked = spec.clone();
            marked.service.engine_options.push(option);
            match self.watch.runtime.create(&marked).await {
                // The engine sees other files than the agent, as that of Docker Desktop does.
                Err(error) if matches!(*error.cause, TaskCause::BootMarkerHidden(_)) => {}
                created => return created,
            }
        }
        self.watch.runtime.create(spec).await
    }

    /// Starts the program again each time that the coordinator says so.
    async fn resume(&self) {
        self.wait_for(|task| (task.must_resume || task.service().is_some()).then_some(())).await;
        if let Err(error) = self.restore_secrets().await {
            self.update(|task| task.start_error = Some(chain(&error)));
        }
        loop {
            self.wait_for(|task| task.must_resume.then_some(())).await;
            if self.had_lease() {
                drop(self.await_lease().await);
            }
            boot_marker::ensure().await;
            self.context.gates.pass(self.id.app()).await;
            let error = self.start_again().await.err().map(|error| chain(&error));
            self.watch.status(&self.id).await;
            self.update(|task| {
                (task.must_resume, task.may_resume, task.start_error) = (false, false, error);
            });
        }
    }

    /// Restores what a boot has removed, and starts the task's container.
    async fn start_again(&self) -> Result<(), StartError> {
        self.restore_secrets().await?;
        nested_mounts::pin(&self.context.preparer.home, &self.id).await?;
        Ok(self.watch.runtime.resume(&self.id).await?)
    }

    async fn restore_secrets(&self) -> Result<(), StartError> {
        let service = self.task.borrow().service().cloned().unwrap_or_default();
        Ok(self.context.preparer.restore_secrets(&self.id, &service).await?)
    }

    /// Returns when it is time for another try. What the runtime has kept of the task, such as a container
    /// whose program is missing, stays until the coordinator stops it.
    async fn show_failure(&self, reason: String) -> Result<(), StepAbort> {
        tracing::warn!(task = %self.id, error = %reason, "a task could not be started");
        self.update(|task| (task.is_starting, task.start_error) = (false, Some(reason)));
        self.watch.refresh();
        let next_try = async {
            sleep(START_RETRY_DELAY).await;
            self.watch.unlisted(&self.id).await;
        };
        // The engine may have started it although the call failed. Then it is replaced like any other task.
        let drain = async {
            self.drain().await;
            pending::<()>().await;
        };
        self.unless_stopped(async {
            tokio::select! {
                () = next_try => {}
                () = drain => {}
            }
        })
        .await
    }

    /// An agent that died between `create` and `start` leaves a container that never starts, and whose files
    /// may be incomplete. It is removed, so that the coordinator orders another.
    async fn await_adopted_start(&self) {
        let has_begun =
            |task: &KnownTask| (task.phase() != Some(&TaskPhase::Starting)).then_some(());
        if timeout(ADOPTED_START_TIMEOUT, self.wait_for(has_begun)).await.is_err() {
            let status = self.watch.status(&self.id).await;
            if status.is_some_and(|status| status.phase == TaskPhase::Starting) {
                self.update(|task| task.is_stopping = true);
            }
        }
    }

    /// Accompanies a task that has started. Returns only if somebody else removes it from the runtime.
    async fn supervise(&self, post_start: &[LifecycleCommand]) {
        let begin = async {
            // Until then the task may look unready for a time that only the engine has used.
            self.watch.status(&self.id).await;
            self.update(|task| task.is_starting = false);
            self.run_commands("post_start", post_start, POST_START_WAIT).await;
        };
        let accompany = async {
            tokio::join!(begin, self.drain(), self.resume(), self.release_mounts_when_finished());
        };
        tokio::select! {
            () = self.watch.unlisted(&self.id) => {}
            () = accompany => {}
        }
    }

    /// Waits for the order to drain, and then for the end of the open requests.
    async fn drain(&self) {
        let table = self.wait_for(|task| task.drain_table).await;
        let gateway = &self.context.gateway;
        let all_closed = gateway.drained(table, &self.id, OpenTraffic::All);

        // Whatever takes longer is left to the program, which gets its stop signal next.
        if self.successor_waits() {
            let requests_done = gateway.drained(table, &self.id, OpenTraffic::Requests);
            let _ = tokio::join!(
                timeout(STOP_FIRST_CONNECTION_TIMEOUT, all_closed),
                timeout(STOP_FIRST_REQUEST_TIMEOUT, requests_done),
            );
        } else {
            let _ = timeout(DRAIN_TIMEOUT, all_closed).await;
        }
        self.update(|task| task.traffic = Traffic::Drained);
    }

    /// Returns true if the service stops first, in the task's own revision or in the one that replaces it.
    fn successor_waits(&self) -> bool {
        let record = self.record();
        let name = self.id.service();
        let desired =
            record.spec(record.intent.desired.revision()).and_then(|app| app.services.get(name));

        let task = self.task.borrow();
        task.service().into_iter().chain(desired).any(|service| stops_first(&record, name, service))
    }

    /// Stops and removes the task, however long the runtime takes to confirm it.
    async fn remove(&self) {
        let service = self.task.borrow().service().cloned().unwrap_or_default();
        self.context.preparer.note_stopping(&self.id, true);
        self.run_commands("pre_stop", &service.pre_stop, PRE_STOP_WAIT).await;
        let grace = service.stop_grace_ms.map_or(STOP_GRACE, Duration::from_millis);
        loop {
            match self.try_remove(grace).await {
                Ok(()) if self.watch.status(&self.id).await.is_none() => return,
                // The engine is still at it.
                Ok(()) => {}
                Err(error) => {
                    tracing::warn!(task = %self.id, error = %explain(&error), "a task could not be stopped");
                    self.update(|task| task.note_failed_stop(explain(&error)));
                }
            }
            sleep(STOP_RETRY_DELAY).await;
        }
    }

    async fn try_remove(&self, grace: Duration) -> Result<(), TaskError> {
        let runtime = self.watch.runtime.as_ref();
        runtime.stop(&self.id, grace).await?;
        if !self.id.is_one_off() {
            self.context.previous_logs.keep(runtime, &self.id).await;
        }
        runtime.remove(&self.id).await
    }

    /// Runs the commands in the task, one after the other, if its program runs within `wait`. One that fails
    /// is logged and changes nothing else.
    async fn run_commands(
        &self,
        moment: &'static str,
        commands: &[LifecycleCommand],
        wait: Duration,
    ) {
        let runs = |task: &KnownTask| (task.phase() == Some(&TaskPhase::Running)).then_some(());
        if commands.is_empty() || timeout(wait, self.wait_for(runs)).await.is_err() {
            return;
        }
        let id = &self.id;
        for command in commands {
            let argv = self.watch.runtime.lifecycle_command(id, command);
            match program::output(&argv, Stdio::null(), COMMAND_TIMEOUT, COMMAND_OUTPUT_MAX).await {
                Ok(ProgramOutput { status: 0, .. }) => {}
                Ok(ProgramOutput { status, text }) => {
                    tracing::warn!(task = %id, moment, status, output = text.trim(), "a command failed");
                }
                Err(error) => tracing::warn!(task = %id, moment, %error, "a command cannot run"),
            }
        }
    }

    /// Drops `work` when the task must stop.
    async fn unless_stopped<T>(&self, work: impl Future<Output = T>) -> Result<T, StepAbort> {
        tokio::select! {
            biased;
            () = self.wait_for(|task| task.is_stopping.then_some(())) => Err(StepAbort::Stopped),
            result = work => Ok(result),
        }
    }

    async fn wait_for<T>(&self, find: impl Fn(&KnownTask) -> Option<T>) -> T {
        let mut task = self.task.subscribe();
        loop {
            if let Some(found) = find(&task.borrow_and_update()) {
                return found;
            }
            // `self` keeps the sender.
            let _ = task.changed().await;
        }
    }

    /// What the document says about the task's app now.
    fn record(&self) -> Arc<AppRecord> {
        self.context.view.apps().get(self.id.app()).cloned().unwrap_or_default()
    }

    fn update(&self, change: impl FnOnce(&mut KnownTask)) {
        self.task.send_modify(change);
        self.context.wake.notify_one();
    }
}
