//! Runs one task: a single future prepares, starts, drains, stops and removes it.
//!
//! No other code calls the runtime to change the task, so these steps cannot overtake each other.
//! The task is reported for as long as the future lives, and the future completes only when no part
//! of the task can run any more. The planner relies on this when it gives a volume to a successor.

mod error;
mod hooks;
mod mounts;
mod one_off;
mod output;

use std::future::pending;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use raptor_machines::fence_notice::FenceNotice;
use raptor_model::gateway::DRAIN_TIMEOUT;
use raptor_model::manifest::Manifest;
use raptor_model::service::{LifecycleCommand, Mount, Replicas, RestartCondition, Runtime};
use raptor_model::snapshot::MemberReplicationReport;
use raptor_model::{AppRecord, AppRecords, AppSpec, NodeId, TaskId, TaskPhase, TaskSpec};
use raptor_planner::services::DrainState;
use raptor_planner::services::desired::{owning_service, stops_first};
use raptor_planner::services::failover::needs_lease;
use raptor_planner::services::replication::has_volume_moved_away;
use raptor_planner::services::volumes::{mounted_host_directories, name_unnamed_volumes};
use raptor_runtime::{DEFAULT_STOP_GRACE, TaskError, TaskErrorCause};
use raptor_sys::lease_file;
use raptor_sys::retry::retry_until;
use raptor_sys::task::spawn_blocking;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use crate::cluster::view::ViewReader;
use crate::ingress::cloud_metadata::MetadataGuard;
use crate::ingress::gateway::{GatewayLink, OpenTraffic};
use crate::tasks::data_guard::{DataGuard, mounted_volumes};
use crate::tasks::gate::{StartGates, lease_path};
use crate::tasks::known_task::{KnownTask, StartFailure};
use crate::tasks::logs::PreviousLogs;
use crate::tasks::marker::TaskMarker;
use crate::tasks::noexec::NoexecMount;
use crate::tasks::project_directory::TaskFiles;
use crate::tasks::runner::error::{StartError, StepAbort};
use crate::tasks::runtime_watch::{RuntimeWatch, format_runtime_error};
use crate::tasks::takeover::Takeovers;
use crate::tasks::task_spec::{TaskPreparer, apply_secret_permissions};
use crate::tasks::{boot_marker, nested_mounts};

pub(crate) use hooks::PostStart;

/// How long a task that could not be started reports its error, before it disappears to allow
/// another attempt.
const START_RETRY_DELAY: Duration = Duration::from_secs(10);

/// How long a finished fetch is reported if its task does not start. After that, somebody may have
/// pruned the image.
const FETCH_VALIDITY: Duration = Duration::from_secs(300);

/// How long a task waits for the document to name this member as the owner of its data, and for a
/// volume lease.
const OWNER_TIMEOUT: Duration = Duration::from_secs(30);
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(50);

const STOP_RETRY_DELAY: Duration = Duration::from_secs(2);

/// How long a start that an earlier agent began may take to finish by itself.
const ADOPTED_START_TIMEOUT: Duration = Duration::from_secs(5);

/// How long open HTTP requests may drain if the task must stop before its replacement can start.
/// This is used instead of [`DRAIN_TIMEOUT`], because the gateway holds new requests for only 10 s,
/// and the restart needs a part of that time.
pub(crate) const STOP_FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(7);

/// How long connections other than HTTP requests may drain if the task must stop before its
/// replacement can start. They are often idle, as in a database's pool, and would only prolong the
/// outage.
const STOP_FIRST_CONNECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// The dependencies that all task runners of a member share.
pub(crate) struct RunnerContext {
    pub(crate) me: NodeId,
    pub(crate) preparer: TaskPreparer,
    pub(crate) guard: DataGuard,
    pub(crate) metadata: MetadataGuard,
    pub(crate) previous_logs: PreviousLogs,
    pub(crate) gateway: GatewayLink,
    pub(crate) view: ViewReader,
    pub(crate) takeovers: Arc<Takeovers>,
    pub(crate) gates: StartGates,
    pub(crate) copies: Arc<watch::Sender<MemberReplicationReport>>,
    /// Wakes the task manager, so that it updates the routing table and the report.
    pub(crate) wake: Arc<Notify>,
}

/// Performs the whole life cycle of one task.
pub(crate) struct TaskRunner {
    pub(crate) id: TaskId,
    /// The shared state of the task. The manager writes orders and the runtime's status, and the
    /// runner its progress.
    pub(crate) task: watch::Sender<KnownTask>,
    pub(crate) watch: RuntimeWatch,
    pub(crate) context: Arc<RunnerContext>,
}

/// A task whose image, files and secrets are on this member.
struct FetchedTask {
    spec: TaskSpec,
    manifest: Manifest,
}

/// A task that can be created in its runtime.
struct PreparedTask {
    spec: TaskSpec,
    /// The mount that keeps the task from executing its executable project files.
    noexec: Option<NoexecMount>,
}

impl TaskRunner {
    /// Runs a task that the coordinator has ordered.
    pub(crate) async fn run_new(self, app: Arc<AppSpec>) {
        TaskMarker::Stopping.clear(&self.context.preparer.home, &self.id);
        match self.prepare(app).await {
            Ok(PreparedTask { spec, noexec }) => self.run_prepared(&spec, noexec).await,
            Err(StepAbort::Stopped) => {}
            // The task was never created, and the runtime may not be installed, so a stop must not
            // call the runtime.
            Err(StepAbort::Failed(error)) => {
                drop(self.report_failure(StartFailure::new(&error)).await);
            }
        }
        self.context.preparer.remove_task_files(&self.id).await;
    }

    /// Runs a placeholder for a task that was ordered before the runtime's first listing.
    ///
    /// The runtime may have a task with the same volume that the coordinator does not know, so the
    /// placeholder never starts. It exits once the runtime has responded, and the coordinator then
    /// plans again.
    pub(crate) async fn run_placeholder(self) {
        self.update(|task| "waiting for its runtime to respond".clone_into(&mut task.stage));
        if let Ok(Err(reason)) = self.unless_stopped(self.watch.check_available()).await {
            drop(self.report_failure(StartFailure::new(&reason)).await);
        }
    }

    /// Supervises a task that an earlier agent has created.
    pub(crate) async fn run_adopted(self) {
        if self.task.borrow().is_starting {
            drop(self.unless_stopped(self.await_adopted_start()).await);
        }
        let post_start = self.unfinished_post_start();
        let supervision = async {
            tokio::select! {
                () = self.supervise(&post_start) => {}
                () = self.restore_claim() => {}
            }
        };
        if self.unless_stopped(supervision).await.is_err() {
            self.remove().await;
        }
        self.context.preparer.remove_task_files(&self.id).await;
    }

    /// Downloads the image and files of a task without starting it, and reports the outcome for a
    /// while.
    pub(crate) async fn run_fetch(self, app: Arc<AppSpec>) {
        let outcome = self.fetch_and_inspect(app).await;
        self.context.preparer.remove_task_files(&self.id).await;

        let report_time = match outcome {
            Ok(()) => {
                self.update(|task| task.is_starting = false);
                FETCH_VALIDITY
            }
            Err(StepAbort::Failed(error)) => {
                self.update(|task| task.start_error = Some(StartFailure::new(&error)));
                START_RETRY_DELAY
            }
            Err(StepAbort::Stopped) => return,
        };
        drop(self.unless_stopped(sleep(report_time)).await);
    }

    /// Downloads what the task needs, and records where the task would have unnamed volumes.
    async fn fetch_and_inspect(&self, app: Arc<AppSpec>) -> Result<(), StepAbort> {
        let FetchedTask { mut spec, .. } = self.fetch(app).await?;

        let image_volumes = self.unless_stopped(self.watch.runtime.image_volumes(&spec)).await??;
        name_unnamed_volumes(&mut spec, &self.record(), &image_volumes);
        let paths = spec.unnamed_volumes.into_values().map(|volume| volume.target).collect();
        self.update(|task| task.unnamed_volume_paths = paths);
        Ok(())
    }

    /// Downloads the task's project files and image, and writes its secrets. This touches no data,
    /// so the task's predecessor may still be running.
    async fn fetch(&self, app: Arc<AppSpec>) -> Result<FetchedTask, StepAbort> {
        let preparer = self.context.preparer.clone();
        let stage = |stage: &str| self.update(|task| stage.clone_into(&mut task.stage));
        let arrival =
            preparer.projects.wait_for_files(&app, self.id.service(), &preparer.vault, &stage);
        let manifest = self.unless_stopped(arrival).await??;

        // A stop must wait for this thread. It cannot be cancelled, and would write secrets after
        // their removal.
        let task = self.task.borrow().clone();
        let mut spec = spawn_blocking(move || preparer.prepare(&task, &app)).await??;
        apply_secret_permissions(&spec).await?;

        // A job is restarted only if its Compose file asks for a restart on failure.
        if self.task.borrow().is_job
            && spec.service.restart.condition != RestartCondition::OnFailure
        {
            spec.service.restart.condition = RestartCondition::Never;
        }

        self.unless_stopped(self.watch.runtime.fetch(&spec, &stage)).await??;
        Ok(FetchedTask { spec, manifest })
    }

    /// Performs all steps that come before the task is created in its runtime. An order to stop
    /// aborts them immediately, even in the middle of an image pull.
    async fn prepare(&self, revision: Arc<AppSpec>) -> Result<PreparedTask, StepAbort> {
        let FetchedTask { mut spec, manifest } = self.fetch(Arc::clone(&revision)).await?;
        self.pass_gate(&spec).await?;
        let runtime = self.watch.runtime.as_ref();
        let record = self.record();
        let admitted =
            self.context.guard.verify_task_data(runtime, &record, self.context.me, &mut spec);
        self.unless_stopped(admitted).await??;

        let has_data = spec.service.has_local_data() || !mounted_volumes(&spec).is_empty();
        if needs_lease(&revision, &spec.service) && has_data {
            self.update(|task| task.needs_lease = true);
            spec.lease = Some(self.unless_stopped(self.await_lease()).await??);
        }
        if spec.lease.is_none() && spec.service.has_recoverable_data() {
            self.unless_stopped(self.await_lease_release()).await??;
        }

        spec.hosts = self.unless_stopped(self.wait_for(|task| task.hosts.clone())).await?;
        self.claim_mounts(&revision).await?;

        let takeovers = &self.context.takeovers;
        takeovers.stop_compose_writers(&revision, self.id.service()).await?;
        let noexec = self.apply_files(&mut spec, manifest).await?;

        let pinned = nested_mounts::pin_mounts(&self.context.preparer.home, &self.id).await;
        spec.carried.extend(pinned?);
        Ok(PreparedTask { spec, noexec })
    }

    /// Waits until no pause, restore or move of the app's volumes is in progress, and this member
    /// owns them.
    ///
    /// An order that is older than a move must not start a second writer. An order that is newer
    /// than this member's document waits for the document to arrive. A member that is cut off
    /// knows of a recovery or an eviction only from its [`FenceNotice`].
    async fn pass_gate(&self, spec: &TaskSpec) -> Result<(), StepAbort> {
        let app = self.id.app();
        let service = owning_service(self.id.service());
        let mut names: Vec<String> =
            mounted_volumes(spec).into_iter().map(|(.., name)| name).collect();
        // The mounts in `spec` may already lead to stored copies.
        if let Some(declared) = self.task.borrow().service() {
            let directories = mounted_host_directories(app, &self.record(), declared);
            names.extend(directories.into_iter().map(|volume| volume.name));
        }
        if spec.service.replicas == Replicas::Global {
            // Each member has its own volumes of a global service, regardless of who owned them
            // before.
            names.clear();
        }
        let me = self.context.me;
        let notice = || FenceNotice::load(&self.context.preparer.home, spec.cluster, me);
        let is_here = |apps: &AppRecords| {
            let record = apps.get(app);
            !record.is_some_and(|record| {
                has_volume_moved_away(app, record, &service, &names, me)
                    || notice().is_some_and(|notice| notice.reveals_lost_data(&self.id, record))
            })
        };
        let view = &self.context.view;
        let is_evicted = || {
            let current = view.current();
            let added_at = current.document.admissions.members.get(&me).map(|own| own.added_at);
            notice().is_some_and(|notice| notice.ends_admission(added_at))
        };

        self.unless_stopped(async {
            loop {
                if spec.service.mounts.iter().any(Mount::is_local_data) {
                    self.context.gates.wait_until_data_is_accepted().await;
                }
                self.context.gates.wait_and_hold_open(app).await;
                if is_evicted() {
                    return Err(StepAbort::Failed(StartError::Evicted));
                }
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

    /// Waits until this member holds the lease on the app's volumes, and returns the path of the
    /// lease file.
    async fn await_lease(&self) -> Result<PathBuf, StartError> {
        let path = lease_path(
            &self.context.preparer.home.services_directory(),
            self.context.me,
            self.id.app(),
        );
        let is_held = || std::future::ready(lease_file::is_held(&path).then_some(()));
        retry_until(OWNER_TIMEOUT, LEASE_POLL_INTERVAL, is_held)
            .await
            .ok_or(StartError::NoLease)?;
        Ok(path)
    }

    /// Waits until the volume lease of an earlier revision has been released. No fence would stop a
    /// task without `failover`, so it must not start while that lease exists.
    async fn await_lease_release(&self) -> Result<(), StartError> {
        let mut copies = self.context.copies.subscribe();
        let is_over = |report: &MemberReplicationReport| {
            report.leases.get(self.id.app()).is_none_or(|lease| lease.grantors.is_none())
        };
        let waited = timeout(OWNER_TIMEOUT, copies.wait_for(is_over)).await;
        waited.map(drop).map_err(|_| StartError::LeaseNotReleased)
    }

    /// Returns whether the task was probably started under a failover lease: its service needs a
    /// lease, and this member owns a volume of the app. Docker cannot restart such a task without
    /// the lease file.
    fn had_lease(&self) -> bool {
        let task = self.task.borrow();
        task.app().zip(task.service()).is_some_and(|(app, service)| needs_lease(app, service))
            && self.record().owners.values().any(|node| *node == self.context.me)
    }

    /// Copies or merges the project files that the task mounts. This changes data, so it comes as
    /// late as possible before the task is created, and an order to stop waits for it to finish.
    async fn apply_files(
        &self,
        spec: &mut TaskSpec,
        manifest: Manifest,
    ) -> Result<Option<NoexecMount>, StepAbort> {
        if spec.service.mounts.is_empty() {
            return Ok(None);
        }
        let projects = &self.context.preparer.projects;
        self.update(|task| "preparing its files".clone_into(&mut task.stage));
        let _guard = self.unless_stopped(projects.lock(self.id.app())).await?;
        let mut noexec = NoexecMount::find(self.context.preparer.home.root(), &manifest);
        let files = projects.put_in_place(spec, manifest, AppRecord::clone(&self.record())).await;
        let TaskFiles { sources, mut notices } = files?;
        spec.carried = sources;
        if spec.carried.is_empty() {
            noexec = None;
        }
        notices.extend(noexec.as_ref().map(NoexecMount::to_string));
        self.update(|task| {
            task.stage = String::new();
            task.notices = notices;
        });
        Ok(noexec)
    }

    async fn run_prepared(&self, spec: &TaskSpec, noexec: Option<NoexecMount>) {
        if !spec.service.post_start.is_empty() {
            TaskMarker::PostStart.set(&self.context.preparer.home, &self.id);
            self.update(|task| task.post_start = PostStart::Running);
        }

        let ended = match self.start(spec, noexec).await {
            Ok(()) => self.unless_stopped(self.supervise(&spec.service.post_start)).await,
            Err(StepAbort::Failed(error)) => self.report_failure(StartFailure::new(&error)).await,
            Err(StepAbort::Stopped) => Err(StepAbort::Stopped),
        };
        if ended.is_err() {
            self.remove().await;
        }
    }

    /// Creates and starts the task in its runtime. An order to stop waits for each of these two
    /// calls, because Docker would complete a dropped call after the task has been removed.
    async fn start(&self, spec: &TaskSpec, noexec: Option<NoexecMount>) -> Result<(), StepAbort> {
        self.create_with_data(spec).await?;
        self.pass_gate(spec).await?;

        self.update(KnownTask::begin_unless_cancelled);
        if self.task.borrow().is_cancelled() {
            // The coordinator stops the task when it has seen the cancellation.
            return self.unless_stopped(pending()).await;
        }

        let Err(error) = self.watch.runtime.start(spec).await else { return Ok(()) };
        match noexec {
            Some(mount) => Err(StartError::Noexec { error, mount }.into()),
            None => Err(error.into()),
        }
    }

    /// Creates the task in its runtime, and records its volumes with the data guard.
    async fn create_with_data(&self, spec: &TaskSpec) -> Result<(), StepAbort> {
        self.create(spec).await?;
        if spec.service.runtime != Runtime::Process {
            self.unless_stopped(self.context.metadata.update()).await??;
        }
        let runtime = self.watch.runtime.as_ref();
        let record = self.record();
        let noted = self.context.guard.record_task_data(runtime, &record, spec);
        Ok(self.unless_stopped(noted).await??)
    }

    async fn create(&self, spec: &TaskSpec) -> Result<(), TaskError> {
        let is_job = self.task.borrow().is_job;
        if let Some(option) = boot_marker::mount_option(spec, is_job).await {
            let mut marked = spec.clone();
            marked.service.engine_options.push(option);
            match self.watch.runtime.create(&marked).await {
                // Docker sees a different file system than the agent, as with Docker Desktop. Go on
                // without the marker.
                Err(error) if matches!(*error.cause, TaskErrorCause::BootMarkerHidden(_)) => {}
                created => return created,
            }
        }
        self.watch.runtime.create(spec).await
    }

    /// Restarts the stopped task each time that it is ordered to resume. Never returns.
    async fn resume(&self) {
        self.wait_for(|task| (task.must_resume || task.service().is_some()).then_some(())).await;
        if let Err(error) = self.restore_secrets().await {
            self.update(|task| task.start_error = Some(StartFailure::new(&error)));
        }
        loop {
            self.wait_for(|task| task.must_resume.then_some(())).await;
            if self.had_lease() {
                drop(self.await_lease().await);
            }
            boot_marker::ensure().await;
            self.context.gates.wait_and_hold_open(self.id.app()).await;
            let error = self.start_again().await.err().map(|error| StartFailure::new(&error));
            self.watch.fresh_task_status(&self.id).await;
            self.update(|task| {
                task.must_resume = false;
                task.may_resume = false;
                task.start_error = error;
            });
        }
    }

    /// Restores the secrets and pinned mounts that a reboot has removed, and starts the task's
    /// container.
    async fn start_again(&self) -> Result<(), StartError> {
        self.restore_secrets().await?;
        nested_mounts::pin_mounts(&self.context.preparer.home, &self.id).await?;
        Ok(self.watch.runtime.resume(&self.id).await?)
    }

    async fn restore_secrets(&self) -> Result<(), StartError> {
        let service = self.task.borrow().service().cloned().unwrap_or_default();
        Ok(self.context.preparer.restore_secrets(&self.id, &service).await?)
    }

    /// Reports that the task could not be started, and returns when it is time for another attempt.
    /// Whatever the runtime has kept of the task, such as a container whose executable is missing,
    /// stays until the coordinator stops the task.
    async fn report_failure(&self, failure: StartFailure) -> Result<(), StepAbort> {
        tracing::warn!(task = %self.id, error = %failure.message, "a task could not be started");
        self.update(|task| {
            task.is_starting = false;
            task.start_error = Some(failure);
        });
        self.watch.request_listing();
        let next_try = async {
            sleep(START_RETRY_DELAY).await;
            self.watch.wait_until_removed(&self.id).await;
        };
        // Docker may have started the task although the call failed. It is then drained like any
        // other task.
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

    /// Waits for an adopted task to start, and marks it for removal if it does not.
    ///
    /// An agent that crashed between `create` and `start` leaves a container that never starts, and
    /// whose files may be incomplete. After the removal, the coordinator orders a new task.
    async fn await_adopted_start(&self) {
        let has_begun =
            |task: &KnownTask| (task.phase() != Some(&TaskPhase::Starting)).then_some(());
        if timeout(ADOPTED_START_TIMEOUT, self.wait_for(has_begun)).await.is_err() {
            let status = self.watch.fresh_task_status(&self.id).await;
            if status.is_some_and(|status| status.phase == TaskPhase::Starting) {
                self.update(|task| task.is_stopping = true);
            }
        }
    }

    /// Runs the `post_start` commands of a started task, and handles orders to drain or resume it.
    /// Returns only if something else removes the task from the runtime.
    async fn supervise(&self, post_start: &[LifecycleCommand]) {
        let begin = async {
            // Wait for a fresh status. Otherwise a slow Docker engine would count as time in which
            // the task is unready.
            self.watch.fresh_task_status(&self.id).await;
            self.update(|task| task.is_starting = false);
            self.run_post_start(post_start).await;
        };
        let handle_orders = async {
            tokio::join!(begin, self.drain(), self.resume(), self.release_mounts_when_finished());
        };
        tokio::select! {
            () = self.watch.wait_until_removed(&self.id) => {}
            () = handle_orders => {}
            () = self.watch_output() => {}
        }
    }

    /// Waits for the order to drain the task, and then for its open requests to finish.
    async fn drain(&self) {
        let table = self.wait_for(|task| task.drain_table).await;
        let gateway = &self.context.gateway;
        let all_closed = gateway.wait_until_drained(table, &self.id, OpenTraffic::All);

        // Requests that take longer are left to the task, which receives its stop signal next.
        if self.successor_waits() {
            let requests_done = gateway.wait_until_drained(table, &self.id, OpenTraffic::Requests);
            let _ = tokio::join!(
                timeout(STOP_FIRST_CONNECTION_TIMEOUT, all_closed),
                timeout(STOP_FIRST_REQUEST_TIMEOUT, requests_done),
            );
        } else {
            let _ = timeout(DRAIN_TIMEOUT, all_closed).await;
        }
        self.update(|task| task.traffic = DrainState::Drained);
    }

    /// Returns whether the task's successor cannot start until this task has stopped, according to
    /// the task's own revision or the desired revision.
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
        TaskMarker::Stopping.set(&self.context.preparer.home, &self.id);
        self.run_pre_stop(&service.pre_stop).await;
        let grace = service.stop_grace_ms.map_or(DEFAULT_STOP_GRACE, Duration::from_millis);
        loop {
            match self.try_remove(grace).await {
                Ok(()) if self.watch.fresh_task_status(&self.id).await.is_none() => return,
                // Docker is still removing the container.
                Ok(()) => {}
                Err(error) => {
                    tracing::warn!(task = %self.id, error = %format_runtime_error(&error), "a task could not be stopped");
                    self.update(|task| task.note_failed_stop(format_runtime_error(&error)));
                }
            }
            sleep(STOP_RETRY_DELAY).await;
        }
    }

    async fn try_remove(&self, grace: Duration) -> Result<(), TaskError> {
        let runtime = self.watch.runtime.as_ref();
        runtime.stop(&self.id, grace).await?;
        if !self.id.is_one_off() {
            self.context.previous_logs.save(runtime, &self.id).await;
        }
        runtime.remove(&self.id).await
    }

    /// Runs `work`, but cancels it and returns [`StepAbort::Stopped`] as soon as the task is
    /// ordered to stop.
    async fn unless_stopped<T>(&self, work: impl Future<Output = T>) -> Result<T, StepAbort> {
        tokio::select! {
            biased;
            () = self.wait_for(|task| task.is_stopping.then_some(())) => Err(StepAbort::Stopped),
            result = work => Ok(result),
        }
    }

    /// Waits until `find` returns a value for the state of the task.
    async fn wait_for<T>(&self, find: impl Fn(&KnownTask) -> Option<T>) -> T {
        let mut task = self.task.subscribe();
        loop {
            if let Some(found) = find(&task.borrow_and_update()) {
                return found;
            }
            // This cannot fail, because `self` keeps the sender alive.
            let _ = task.changed().await;
        }
    }

    /// Returns the document's current record of the task's app, or an empty record if the app has
    /// been removed.
    fn record(&self) -> Arc<AppRecord> {
        self.context.view.apps().get(self.id.app()).cloned().unwrap_or_default()
    }

    fn update(&self, change: impl FnOnce(&mut KnownTask)) {
        self.task.send_modify(change);
        self.context.wake.notify_one();
    }
}
