//! Moves volumes to another member without losing a write. The volumes' owner performs the move, so
//! that a single member decides whether the tasks restart on the owner or start on the target.
//!
//! The owner sends draft snapshots while the tasks run, until a draft is sent quickly. Then it
//! stops the tasks, sends the remaining changes, and writes the new generation to the document.
//! After any failure before that write, the coordinator restarts the tasks on the owner.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use raptor_api::snapshots::VolumeMoveResult;
use raptor_api::{AgentError, VolumeDriver, WriteRequest};
use raptor_model::manifest::{is_within, path_in_app_directory};
use raptor_model::shell::quote_for_hint;
use raptor_model::snapshot::{OmissionReason, RepositoryId, Snapshot};
use raptor_model::time::millis;
use raptor_model::volume_history::DataOrigin;
use raptor_model::{AppRecord, DataKey, EventKind, ServiceName, TaskPhase};
use raptor_planner::services::DrainState;
use raptor_planner::services::history_changes::HistoryChangeBuilder;
use raptor_planner::services::member_report::TaskAction;
use raptor_planner::services::plan::DataMove;
use raptor_planner::services::replication::volume_groups;
use raptor_planner::services::restore::{RestoreMode, RestoreSnapshots, VolumeRestore};
use raptor_planner::services::volumes::{AppVolume, data_name, project_volume_name};
use raptor_snapshots::{ConsistencyMethod, SnapshotRequest, SourceVolume};
use raptor_sys::task::spawn;
use tokio::sync::{OwnedMutexGuard, OwnedRwLockWriteGuard, oneshot};
use tokio::time::{Instant, sleep, timeout};

use crate::host::copier::TakeSnapshotJob;
use crate::scheduler::member_link::fetch_on;
use crate::scheduler::membership::ClusterMember;
use crate::tasks::known_app::KnownApp;
use crate::tasks::known_task::{KnownTask, OwnTasks};
use crate::tasks::project_directory::written_paths;
use crate::tasks::runner::STOP_FIRST_REQUEST_TIMEOUT;
use crate::volumes::VolumeContext;
use crate::volumes::failover::lease_holder::suspend_failover;
use crate::volumes::failover::shutdown::is_shutting_down;
use crate::volumes::guard::check_no_writers;
use crate::volumes::local::OwnVolumes;
use crate::volumes::owner::{SnapshotPlan, host_id, standbys};
use crate::volumes::restore::is_needed_here;
use crate::volumes::restore::stopping::{stop_tasks, tasks_using_volumes};
use crate::volumes::session::Session;

/// A move stops sending draft snapshots once a draft takes less than this time, because little data
/// is then left to send while the tasks are stopped.
const FAST_DRAFT_TIME: Duration = Duration::from_secs(2);
const ROUNDS_MAX: usize = 5;

/// How long sending the last changes may take, on top of three times the duration of the last
/// draft. Afterwards the move fails, and the tasks restart on this member.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(60);

const MEMBER_POLL_INTERVAL: Duration = Duration::from_millis(500);
const JOB_TIMEOUT: Duration = Duration::from_secs(60);
const DISCARD_TIMEOUT: Duration = Duration::from_secs(60);

/// Moves the volumes in `plan` from this member to the target, and records the outcome in the
/// journal. Dropping the future cancels the move, unless the tasks have begun to stop.
pub(crate) async fn move_data(
    agent: VolumeContext,
    plan: DataMove,
) -> Result<VolumeMoveResult, AgentError> {
    let (_caller, hang_up) = oneshot::channel::<()>();
    let moving = spawn(async move {
        let _one_move = agent.copies.work.lock(&format!("{}/move", plan.app)).await;
        let moved = run(&agent, &plan, hang_up).await;

        let volumes: Vec<&str> = if plan.volumes.is_empty() {
            plan.services.iter().map(ServiceName::as_str).collect()
        } else {
            plan.volumes.iter().map(String::as_str).collect()
        };
        let DataMove { app, source_name, target_name, .. } = &plan;
        let verb = if moved.is_ok() { "moved" } else { "could not move" };
        let text = format!("{verb} {} from {source_name} to {target_name}", volumes.join(", "));
        let error = moved.as_ref().err().map(ToString::to_string);
        agent.journal.record_agent_action(EventKind::Volume, app, text, error);
        moved
    });
    moving.await.map_err(|error| AgentError::Bug(error.to_string()))?
}

/// Performs a move. `hang_up` completes when the caller has gone, which cancels the move until the
/// final phase.
async fn run(
    agent: &VolumeContext,
    plan: &DataMove,
    hang_up: oneshot::Receiver<()>,
) -> Result<VolumeMoveResult, AgentError> {
    let (record, volumes) = current(agent, plan).await?;

    // A worker keeps no repository. It reads the drafts from its own repository on this member,
    // which holds no other data.
    let is_to_worker = agent.peers.table().worker_record(plan.target).is_some();
    let holder = if is_to_worker { agent.cluster.me() } else { plan.target };
    let owner = if is_to_worker { plan.target } else { agent.cluster.me() };
    let repository = RepositoryId { app: plan.app.clone(), owner };
    // No prune removes the drafts as long as the session is open.
    let session = Session::open(agent, holder, &repository, true).await?;

    // The volumes are deleted here afterwards, so the first round reads every file. An earlier
    // snapshot can lack a write whose timestamps a power cut has lost. A shutdown cannot wait for that,
    // so its move keeps the volumes, and the fork check reads them after the boot.
    let keeps_volumes = is_shutting_down(agent);
    let parent = session.repository.latest.clone().filter(|_| keeps_volumes);
    let mut transfer = MoveInProgress {
        agent,
        plan,
        record,
        volumes,
        repository,
        session,
        parent,
        keeps_volumes,
        moved: VolumeMoveResult::default(),
    };
    let last_round = tokio::select! {
        biased;
        _ = hang_up => Err(AgentError::Conflict("the command that started the move has exited".to_owned())),
        sent = transfer.send_while_tasks_run() => sent,
    };
    let moved = async { transfer.hand_over(last_round?).await }.await;
    if moved.is_err() {
        let agent = agent.clone();
        let request = transfer.request(RestoreMode::Stage, Vec::new());
        // An empty request makes the target discard what it has unpacked. Otherwise it would do so
        // after an hour.
        spawn(
            async move { timeout(DISCARD_TIMEOUT, agent.api.call(request.node, &request)).await },
        );
    }
    moved.map(|()| transfer.moved)
}

/// Returns the app's current record, and the volumes that `plan` moves. Fails if the plan no longer
/// fits the record.
async fn current(
    agent: &VolumeContext,
    plan: &DataMove,
) -> Result<(Arc<AppRecord>, Vec<AppVolume>), AgentError> {
    let apps = agent.cluster.staged_apps().await?;
    let found = apps
        .get(&plan.app)
        .and_then(|record| Some((record.clone(), plan.current_volumes(record)?)));
    found.ok_or_else(|| {
        AgentError::Conflict(format!("{} was deployed, moved or removed in the meantime", plan.app))
    })
}

/// The state of a move in progress, on the member that the data leaves.
struct MoveInProgress<'a> {
    agent: &'a VolumeContext,
    plan: &'a DataMove,
    /// The app's record from before the move.
    record: Arc<AppRecord>,
    volumes: Vec<AppVolume>,
    repository: RepositoryId,
    session: Session<'a>,
    /// The last snapshot that was sent for the target. The snapshots of a move are in no catalog.
    parent: Option<Snapshot>,
    /// Whether the volumes stay on this member after the move.
    keeps_volumes: bool,
    moved: VolumeMoveResult,
}

impl MoveInProgress<'_> {
    /// Waits until the target has the images and the files of all services that move.
    async fn fetch_services(&mut self) -> Result<(), AgentError> {
        let DataMove { app, services, target, target_name, .. } = self.plan;
        let known = KnownApp::read(&self.record, &self.agent.vault, None);
        let Some(revision) = known.target_revision() else { return Ok(()) };

        for service in services {
            let order = known.fetch_order(app, revision, service, 1);
            let fetched =
                self.session.keep_open_during(fetch_on(&*self.agent.link, *target, order)).await;
            fetched.map_err(|error| {
                AgentError::Unavailable(format!(
                    "{target_name} cannot prepare the new task of {service}: {error}"
                ))
            })?;
        }
        Ok(())
    }

    /// Sends the images, the project files and most of the data while the tasks run. Returns how
    /// long the last draft has taken.
    async fn send_while_tasks_run(&mut self) -> Result<Duration, AgentError> {
        self.fetch_services().await?;
        let mut last = Duration::MAX;
        for _ in 0..ROUNDS_MAX {
            let started = Instant::now();
            let app_lock = self.agent.copies.lock_app(&self.plan.app).await;
            let volumes = self.send(ConsistencyMethod::Draft).await?;
            drop(app_lock);
            self.unpack(RestoreMode::Stage, volumes).await?;

            let before = std::mem::replace(&mut last, started.elapsed());
            // If the drafts stop getting faster, the tasks write about as fast as the link can
            // carry the data.
            if last <= FAST_DRAFT_TIME || last > before / 4 * 3 {
                break;
            }
        }
        Ok(last)
    }

    /// Returns all moving volumes that exist, without a size limit. Fails if a volume is missing or
    /// cannot be read.
    async fn sources(&self) -> Result<Vec<SourceVolume>, AgentError> {
        let plan = SnapshotPlan::new(&self.plan.app, &self.record, &self.volumes);
        let (sources, left_out) = plan.partition_copyable_volumes(self.agent).await?;
        for (name, reason) in left_out {
            return Err(AgentError::Conflict(match reason {
                OmissionReason::NotCreated | OmissionReason::TooLarge => continue,
                OmissionReason::Missing => {
                    format!(
                        "the volume {name} is missing; run `raptor volume recover {}` to restore it",
                        quote_for_hint(&name)
                    )
                }
                OmissionReason::Unreadable => {
                    format!("only root can read {name}, and the agent is not root")
                }
                reason => format!("cannot move {name}: {reason}"),
            }));
        }
        Ok(sources.into_iter().map(|source| SourceVolume { size_max: None, ..source }).collect())
    }

    /// Takes a snapshot into the repository of the move, and returns what the target must unpack.
    async fn send(
        &mut self,
        consistency: ConsistencyMethod,
    ) -> Result<Vec<VolumeRestore>, AgentError> {
        let sources = self.sources().await?;
        if consistency == ConsistencyMethod::Stopped {
            check_no_writers(self.agent, &sources).await?;
        }

        let request = SnapshotRequest {
            sources: sources.clone(),
            consistency,
            scratch: self.agent.copies.scratch(&self.plan.app),
            parent: self.parent.take().map(|snapshot| snapshot.id),
            unless_listing: None,
            space: self.session.repository.space,
            may_leave_out: false,
            may_leave_out_slowest: false,
            host: self.plan.source_name.to_string(),
            tag: "move".to_owned(),
        };
        let password = self.session.repository.password.clone();
        let job = TakeSnapshotJob { password, request, pause_max: Duration::ZERO };
        let taken = self.session.run_copier_job(job).await?;
        if let Some((name, reason)) = taken.left_out.first_key_value() {
            return Err(AgentError::Conflict(format!("cannot move {name}: {reason}")));
        }

        self.parent = taken.snapshot;
        let Some(snapshot) = &self.parent else { return Ok(Vec::new()) };
        self.moved.sent_bytes += snapshot.sent_bytes;
        let is_sent = |volume: &&AppVolume| sources.iter().any(|source| source.name == volume.name);
        let sent = self.volumes.iter().filter(is_sent);
        // The target drops every path of a project directory that the request does not name.
        let keys_of = |volume: &AppVolume| -> BTreeSet<DataKey> {
            let moving = self
                .plan
                .keys
                .iter()
                .filter(|key| data_name(&volume.app, &self.record, key) == volume.name);
            moving.chain(&volume.ownership_keys).cloned().collect()
        };
        let restore = |volume: &AppVolume| VolumeRestore {
            name: volume.name.clone(),
            is_container: volume.is_docker_volume,
            repository: self.repository.clone(),
            holder: self.session.holder,
            snapshot: snapshot.id.clone(),
            source: volume.name.clone(),
            keys: keys_of(volume),
            kept_paths: BTreeSet::new(),
            computer: host_id(),
        };
        Ok(sent.map(restore).collect())
    }

    fn request(&self, mode: RestoreMode, volumes: Vec<VolumeRestore>) -> RestoreSnapshots {
        RestoreSnapshots {
            node: self.plan.target,
            app: self.plan.app.clone(),
            volumes,
            mode,
            from: None,
        }
    }

    /// Asks the target to unpack `volumes`, and merges its response into the result of the move.
    async fn unpack(
        &mut self,
        mode: RestoreMode,
        volumes: Vec<VolumeRestore>,
    ) -> Result<(), AgentError> {
        let request = self.request(mode, volumes);
        let mut new = self
            .session
            .keep_open_during(self.agent.api.call_member(request.node, &request))
            .await?;
        new.warnings.retain(|warning| !self.moved.restored.warnings.contains(warning));
        new.warnings.append(&mut self.moved.restored.warnings);
        new.saved_as.append(&mut self.moved.restored.saved_as);
        self.moved.restored = new;
        Ok(())
    }

    /// Stops the tasks, sends the last changes, and makes the target the owner. `last_round` is how
    /// long the last draft has taken.
    async fn hand_over(&mut self, last_round: Duration) -> Result<(), AgentError> {
        let agent = self.agent;
        let plan = self.plan;
        let (_app_lock, gate) =
            self.session.keep_open_during(close_gate(agent, plan, &self.volumes)).await?;
        let started = Instant::now();
        current(agent, plan).await?;
        self.session.keep_open_during(drain_and_stop(agent, &self.volumes)).await?;
        let stopped_at = Instant::now();

        let limit = HANDOVER_TIMEOUT + 3 * last_round;
        let rest = async {
            let volumes = self.send(ConsistencyMethod::Stopped).await?;
            self.unpack(RestoreMode::BecomeOwner, volumes).await
        };
        let late = format!("the last changes did not arrive in {} s", limit.as_secs());
        tokio::select! {
            sent = timeout(limit, rest) => sent.unwrap_or(Err(AgentError::Unavailable(late)))?,
            error = wait_for_target_failure(agent, plan) => return Err(error),
        }

        self.transfer_ownership().await?;
        drop(gate);
        self.moved.handover_ms = millis(started.elapsed());

        if !self.keeps_volumes
            && let Err(error) = self.keep_copy(stopped_at).await
        {
            let source = &plan.source_name;
            let target = &plan.target_name;
            self.moved.restored.warnings.push(format!(
                "until the first snapshot of {target}, a recovery lacks the last writes on {source}: {error}"
            ));
        }
        Ok(())
    }

    /// Makes the target the owner by writing the new generations. Returns once no task can start
    /// here any more.
    async fn transfer_ownership(&self) -> Result<(), AgentError> {
        let agent = self.agent;
        let plan = self.plan;
        let DataMove { app, target, .. } = plan;

        // Another command may have removed the target since it received the data.
        if !agent.cluster.members().await?.iter().any(|member| member.id == *target) {
            return Err(AgentError::Conflict(format!("{} has left the cluster", plan.target_name)));
        }

        let _no_failover = suspend_failover(agent, app).await?;
        let (record, _) = current(agent, plan).await?;
        let sent = self.parent.as_ref().map_or_default(|snapshot| snapshot.volumes.clone());
        let history = HistoryChangeBuilder { app, record: &record };
        let changes = plan.keys.iter().map(|key| {
            let name = data_name(app, &record, key);
            let parent = history.current_generation_id(key);
            let origin = if self.moved.restored.shared.contains(&name) {
                DataOrigin::SameVolume { parent }
            } else {
                let content = sent.get(&name).map_or("", |volume| &volume.content).to_owned();
                DataOrigin::Move { parent, content }
            };
            history.add_generation(key, *target, origin)
        });
        let note = format!("move data of {app} to {}", plan.target_name);
        let request = WriteRequest { note, changes: changes.collect() };
        let written = agent.cluster.write(request).await;

        // The view decides, not the result: another write may have changed the owner as well.
        let is_still_here = agent.cluster.apps().get(app).is_some_and(|record| {
            plan.keys.iter().all(|key| record.owners.get(key) == Some(&plan.source))
        });
        if is_still_here {
            return Err(written
                .err()
                .unwrap_or(AgentError::Conflict("the write was undone".into())));
        }
        Ok(())
    }

    /// Returns whether `name` is the app's project volume, and may contain a written path for which
    /// the document records no owner. The move's target drops such a path, so its files exist only
    /// on this member.
    async fn has_unrecorded_paths(&self, own: &OwnVolumes, name: &str) -> bool {
        if name != project_volume_name(&self.plan.app) {
            return false;
        }
        let Ok(written) = written_paths(own.directory.join(name)).await else { return true };

        let is_recorded = |path: &String| {
            let mut recorded = self.record.owners.keys().filter(|key| key.is_project_path());
            recorded.any(|key| {
                is_within(&path_in_app_directory(path), &path_in_app_directory(key.as_str()))
            })
        };
        !written.iter().all(is_recorded)
    }

    /// Saves a final snapshot of the moved volumes, and then deletes the volumes that it contains
    /// from this member.
    ///
    /// The snapshot is kept on a member other than the target, because the target may die before
    /// its first snapshot. The volumes are deleted because a later deploy could mistake them for
    /// the app's data.
    async fn keep_copy(&mut self, stopped_at: Instant) -> Result<(), AgentError> {
        let agent = self.agent;
        let plan = self.plan;
        let mut copied: Vec<AppVolume> = volume_groups(&plan.app, &self.record)
            .into_iter()
            .flat_map(|group| group.volumes)
            .collect();
        copied.retain(|volume| {
            self.volumes.contains(volume) && !self.moved.restored.shared.contains(&volume.name)
        });

        let snapshot = SnapshotPlan {
            stopped_at: Some(stopped_at),
            ..SnapshotPlan::new(&plan.app, &self.record, &copied)
        };
        let holders = standbys(agent, &self.record).into_iter().filter(|node| *node != plan.target);
        let (_, round) = snapshot.take_anywhere(agent, holders).await?;

        let own = OwnVolumes::of(agent);
        for volume in &copied {
            let is_saved = round.age.is_some() && !round.left_out.contains_key(&volume.name);
            // An original host directory belongs to the user.
            if !is_saved || volume.is_original {
                continue;
            }

            let driver = VolumeDriver::of(volume);
            let name = &volume.name;
            if !is_needed_here(&own, &plan.app, driver, name)
                && !self.has_unrecorded_paths(&own, name).await
                && own.remove_saved(driver, name).await
            {
                self.moved.removed.insert(volume.name.clone());
            }
        }
        Ok(())
    }
}

/// Takes the app's lock and closes its gate, so that no task of the app starts. Fails if a job
/// still uses `volumes` after [`JOB_TIMEOUT`], because a move never interrupts a job.
async fn close_gate(
    agent: &VolumeContext,
    plan: &DataMove,
    volumes: &[AppVolume],
) -> Result<(OwnedMutexGuard<()>, OwnedRwLockWriteGuard<()>), AgentError> {
    let running_job = || {
        let users = tasks_using_volumes(agent, volumes);
        let own = agent.tasks.own.borrow();
        let has_ended = |task: &KnownTask| matches!(task.phase(), Some(TaskPhase::Exited { .. }));
        users.into_iter().find(|id| {
            own.tasks
                .get(id)
                .is_some_and(|task| (task.is_job || id.is_one_off()) && !has_ended(task))
        })
    };
    let mut changes = agent.tasks.own.subscribe();
    let wait = async { while running_job().is_some() && changes.changed().await.is_ok() {} };
    let _ = timeout(JOB_TIMEOUT, wait).await;

    let locks = (agent.copies.lock_app(&plan.app).await, agent.tasks.gates.close(&plan.app).await);
    if let Some(task) = running_job() {
        return Err(AgentError::Conflict(format!(
            "{task} is using the data; try again when it has finished"
        )));
    }
    Ok(locks)
}

/// Waits until the target becomes unreachable, and returns that as an error. A request to the
/// target would take longer to time out, and the services are down meanwhile.
async fn wait_for_target_failure(agent: &VolumeContext, plan: &DataMove) -> AgentError {
    loop {
        sleep(MEMBER_POLL_INTERVAL).await;
        let members = agent.link.membership().await.unwrap_or_default().members;
        if !members.get(&plan.target).is_some_and(ClusterMember::is_reachable) {
            return AgentError::Unavailable(format!("{} is unreachable", plan.target_name));
        }
    }
}

/// Stops the tasks that use `volumes`, after giving their open requests time to finish. The
/// gateways hold new requests meanwhile.
pub(super) async fn drain_and_stop(
    agent: &VolumeContext,
    volumes: &[AppVolume],
) -> Result<(), AgentError> {
    let mut own = agent.tasks.own.subscribe();
    let mut tasks = tasks_using_volumes(agent, volumes);
    if tasks.is_empty() {
        return Ok(());
    }

    let ready = agent.tasks.task_readiness().unwrap_or_default();
    tasks.retain(|id| ready.get(&id.to_string()) == Some(&true));
    agent
        .tasks
        .perform_own_actions(tasks.iter().cloned().map(|task| TaskAction::Drain { task }).collect())
        .await?;
    let are_drained = |own: &OwnTasks| {
        tasks
            .iter()
            .all(|id| own.tasks.get(id).is_none_or(|task| task.traffic == DrainState::Drained))
    };
    let _ = timeout(STOP_FIRST_REQUEST_TIMEOUT, own.wait_for(are_drained)).await;
    stop_tasks(agent, volumes).await
}
