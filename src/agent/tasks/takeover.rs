//! Performs this member's part of a takeover: stops Docker Compose's containers before the first
//! task starts, and restarts them if the deploy fails.
//!
//! The state of the containers is saved on disk before they are changed, so they can be restored
//! even if the deploy command or this agent has exited.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hyper::{Method, StatusCode};
use raptor_api::error::format_error_chain;
use raptor_model::service::Runtime;
use raptor_model::{
    AppName, AppRecord, AppRecords, AppSpec, ClusterId, DataKey, NodeId, ServiceName, Takeover,
};
use raptor_planner::problems::faults::Fault;
use raptor_planner::services::survey::written_data_keys;
use raptor_runtime::DEFAULT_STOP_GRACE;
use raptor_sys::docker::{DockerClient, DockerError};
use raptor_sys::error::SystemError;
use raptor_sys::files::{FileError, create_directory, read_bounded, write_atomic};
use raptor_sys::task::spawn_blocking;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::task::JoinError;

use crate::cluster::Cluster;
use crate::cluster::controller_driver::{Backoff, Controller, ReconcileResult, Requeue};
use crate::cluster::facts::Fact;
use crate::cluster::faults::Subsystem;
use crate::cluster::view::ClusterView;
use crate::tasks::foreign_containers::{self, ForeignContainer};
use crate::tasks::handle::TasksHandle;

const NOTES_FILE: &str = "takeovers.json";
const NOTES_SIZE_MAX: u64 = 4 * 1024 * 1024;

/// How often to check whether the tasks of a failed takeover have stopped.
const TASK_STOP_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long to wait before retrying after an error.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// How often to check that Compose's containers stay stopped after a successful takeover.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The saved state of one app's takeover on this member. It is kept even after `service rm`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct SavedTakeover {
    pub(crate) takeover: Takeover,
    /// Whether the deploy has succeeded, so that Compose's containers will not be restarted.
    pub(crate) was_accepted: bool,
    /// The containers to restore if the deploy fails. Each container comes before those on which it
    /// depends.
    pub(crate) stopped: Vec<StoppedContainer>,
}

/// A Compose container that a takeover has stopped, with the settings that are needed to restore
/// it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct StoppedContainer {
    id: String,
    name: String,
    restart_policy: Value,
    was_running: bool,
    grace_seconds: u64,
    /// The length of the longest dependency chain of the container's service.
    depth: usize,
}

/// A failure to stop or restore Compose's containers. The message includes the causes, because it
/// becomes a part of other messages.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TakeoverError {
    #[error("the takeover from Compose has ended")]
    Ended,
    #[error(
        "Compose's container {container} writes {data}; run `docker stop {container}` to stop it"
    )]
    StillWritten { container: String, data: String },
    #[error("cannot stop Compose's containers: {0}")]
    NotStopped(Box<Self>),
    #[error("{container}: {}", format_error_chain(error))]
    NotChanged { container: String, error: DockerError },
    #[error("{}", format_error_chain(.0))]
    Engine(DockerError),
    #[error("{path} is damaged: {error}; remove it")]
    DamagedNotes { path: PathBuf, error: serde_json::Error },
    #[error("{}", format_error_chain(.0))]
    NotesFile(FileError),
    #[error("{0}")]
    EncodeNotes(serde_json::Error),
    #[error("{0}")]
    Interrupted(JoinError),
}

/// The saved takeovers, keyed by app name.
type Notes = BTreeMap<AppName, SavedTakeover>;

/// Reads the saved takeovers from `directory`. The result is empty if none has been saved.
pub(crate) fn read_saved_takeovers(directory: &Path) -> Result<Notes, TakeoverError> {
    let path = directory.join(NOTES_FILE);
    match read_bounded(&path, NOTES_SIZE_MAX) {
        Ok(text) => serde_json::from_slice(&text)
            .map_err(|error| TakeoverError::DamagedNotes { path, error }),
        Err(error) if error.source.kind() == ErrorKind::NotFound => Ok(Notes::new()),
        Err(error) => Err(TakeoverError::NotesFile(error)),
    }
}

/// Stops and restores the Docker Compose containers that apps take over on this member.
pub(crate) struct Takeovers {
    me: NodeId,
    cluster: ClusterId,
    /// The `services` directory in raptor's home directory.
    directory: PathBuf,
    apps: TasksHandle,
    docker: DockerClient,
    /// The lock that is held while the notes or Compose's containers are changed.
    lock: Mutex<()>,
}

/// Watches the outcome of each takeover, and restores Compose's containers if the deploy fails.
pub(crate) struct TakeoverController {
    pub(crate) takeovers: Arc<Takeovers>,
    pub(crate) cluster: Cluster,
}

impl Controller for TakeoverController {
    const NAME: &'static str = "compose-takeover";
    const BACKOFF: Backoff = Backoff::constant(RETRY_INTERVAL);
    type Input = Arc<AppRecords>;

    fn input(view: &ClusterView) -> Self::Input {
        Arc::clone(&view.document.apps)
    }

    async fn reconcile(&mut self, _: &Self::Input) -> ReconcileResult {
        // A task that has not seen the failure yet may be about to write its first note.
        let lock = self.takeovers.lock.lock().await;
        let notes = read_saved_takeovers(&self.takeovers.directory);
        drop(lock);

        let mut requeue = Requeue::OnChange;
        let mut problems = Vec::new();
        if let Err(error) = &notes {
            problems.push(takeover_failed(error));
        }
        for (app, _) in notes.iter().flatten() {
            match self.takeovers.reconcile_app(app).await {
                Ok(next) => requeue = requeue.min(next),
                Err(problem) => problems.push(problem),
            }
        }

        let texts: Vec<String> = problems.iter().map(ToString::to_string).collect();
        self.cluster.announce_fact(Fact::Faults(Subsystem::Takeover, problems)).await;
        if texts.is_empty() { Ok(requeue) } else { Err(anyhow::Error::msg(texts.join("; "))) }
    }
}

fn takeover_failed(error: &TakeoverError) -> Fault {
    match error {
        TakeoverError::DamagedNotes { path, error } => Fault::TakeoverNotesDamaged {
            path: path.display().to_string(),
            cause: error.to_string(),
        },
        other => Fault::TakeoverFailed { cause: other.to_string() },
    }
}

impl Takeovers {
    pub(crate) fn new(
        me: NodeId,
        cluster: ClusterId,
        directory: PathBuf,
        apps: TasksHandle,
        docker: DockerClient,
    ) -> Arc<Self> {
        Arc::new(Self { me, cluster, directory, apps, docker, lock: Mutex::default() })
    }

    /// Returns the record and the takeover of `app`, or `None` if the app takes over no project on
    /// this member.
    fn record(&self, app: &AppName) -> Option<(Arc<AppRecord>, Takeover)> {
        let records = self.apps.view.apps();
        let record = records.get(app)?;
        let takeover =
            record.intent.takeover.as_ref().filter(|takeover| takeover.node == self.me)?;
        Some((record.clone(), takeover.clone()))
    }

    /// Stops the Compose project that `app` takes over, and fails if a Compose container still
    /// writes the data of `service`.
    ///
    /// This future must not be dropped, because Docker would complete a stop after the container
    /// has been restored.
    pub(crate) async fn stop_compose_writers(
        &self,
        app: &AppSpec,
        service: &ServiceName,
    ) -> Result<(), TakeoverError> {
        // Check for writers even without a takeover. The deploy may not have seen this member, or
        // Compose may have been started later.
        let mut project = app.name.clone();
        if self.record(&app.name).is_some() {
            let _lock = self.lock.lock().await;
            let known = self.record(&app.name).filter(|(record, _)| !record.is_takeover_failed());
            let Some((record, takeover)) = known else {
                return Err(TakeoverError::Ended);
            };
            if record.last_good.is_none() {
                let stopped = self.stop_project(app, &takeover).await;
                stopped.map_err(|error| TakeoverError::NotStopped(Box::new(error)))?;
            }
            project = takeover.project.into();
        } else if app.services.get(service).is_some_and(|spec| spec.runtime == Runtime::Process) {
            return Ok(());
        }

        let records = self.apps.view.apps();
        let data = records.get(&app.name).map(|record| written_data_keys(app, record, service));
        let Some(data) = data.filter(|data| !data.is_empty()) else { return Ok(()) };

        let docker = &self.docker;
        let inspect = move |id: String| async move {
            foreign_containers::inspect(docker.engine().await?, &id).await
        };
        let found = self.list().await?;
        check_writers(&found, &project, &data, inspect).await
    }

    /// Saves the state of the project's containers, and stops them in reverse dependency order.
    /// This is idempotent: after a crash, a second call stops the remaining containers.
    async fn stop_project(&self, app: &AppSpec, takeover: &Takeover) -> Result<(), TakeoverError> {
        let before = read_saved_takeovers(&self.directory)?.remove(&app.name);
        let mut note = SavedTakeover {
            takeover: takeover.clone(),
            was_accepted: before
                .as_ref()
                .is_some_and(|earlier| earlier.was_accepted && earlier.takeover == *takeover),
            stopped: before.as_ref().map_or_default(|earlier| earlier.stopped.clone()),
        };

        let depths = dependency_depths(app);
        let engine = self.docker.engine().await.map_err(TakeoverError::Engine)?;
        for found in self.list().await? {
            let container = &found.container;
            if !found.is_replaced_by(takeover)
                || note.stopped.iter().any(|stopped| stopped.id == container.id)
            {
                continue;
            }
            let details = foreign_containers::inspect(engine, &container.id).await;
            let details = details.map_err(TakeoverError::Engine)?;
            let grace = details["Config"]["StopTimeout"].as_u64();
            note.stopped.push(StoppedContainer {
                id: container.id.clone(),
                name: container.name.clone(),
                restart_policy: details["HostConfig"]["RestartPolicy"].clone(),
                was_running: container.is_running,
                grace_seconds: grace
                    .unwrap_or(DEFAULT_STOP_GRACE.as_secs())
                    .min(u64::from(u32::MAX)),
                depth: depths.get(&container.service).copied().unwrap_or_default(),
            });
        }

        note.stopped.sort_by_key(|container| Reverse(container.depth));
        if before.as_ref() != Some(&note) {
            self.save(&app.name, &note).await?;
        }

        let levels: Vec<&[StoppedContainer]> =
            note.stopped.chunk_by(|left, right| left.depth == right.depth).collect();
        for level in levels {
            let mut stops = Vec::new();
            for container in level {
                stops.push(self.update_container(container, json!({"Name": "no"}), Some("stop")));
            }
            join_all(stops).await.into_iter().collect::<Result<(), TakeoverError>>()?;
        }
        Ok(())
    }

    /// Sets a container's restart policy, and then performs `action` (`stop` or `start`). Succeeds
    /// if the container no longer exists.
    async fn update_container(
        &self,
        container: &StoppedContainer,
        policy: Value,
        action: Option<&'static str>,
    ) -> Result<(), TakeoverError> {
        let StoppedContainer { id, name, grace_seconds, .. } = container;
        let change = async {
            let engine = self.docker.engine().await?;
            let path = format!("/containers/{id}/update");
            let body = json!({"RestartPolicy": policy});
            let response = engine.call(Method::POST, &path, Some(&body)).await?;
            if response.status() == StatusCode::NOT_FOUND {
                return Ok(());
            }
            response.into_body("update").await?;
            if let Some(action) = action {
                let path = format!("/containers/{id}/{action}");
                let grace = Duration::from_secs(*grace_seconds);
                engine
                    .call_with_extra_timeout(grace, Method::POST, &path)
                    .await?
                    .into_body(action)
                    .await?;
            }
            Ok::<(), DockerError>(())
        };
        change.await.map_err(|error| TakeoverError::NotChanged { container: name.clone(), error })
    }

    async fn list(&self) -> Result<Vec<ForeignContainer>, TakeoverError> {
        let engine = match self.docker.engine().await {
            Err(DockerError::System(SystemError::ProgramMissing { .. })) => return Ok(Vec::new()),
            found => found.map_err(TakeoverError::Engine)?,
        };
        foreign_containers::list(engine, self.cluster).await.map_err(TakeoverError::Engine)
    }

    async fn save(&self, app: &AppName, note: &SavedTakeover) -> Result<(), TakeoverError> {
        let directory = self.directory.clone();
        let mut notes = read_saved_takeovers(&self.directory)?;
        notes.insert(app.to_owned(), note.clone());
        let text = serde_json::to_vec(&notes).map_err(TakeoverError::EncodeNotes)?;
        let write = move || {
            create_directory(&directory)
                .and_then(|()| write_atomic(&directory.join(NOTES_FILE), &text))
        };
        let written = spawn_blocking(write).await.map_err(TakeoverError::Interrupted)?;
        written.map_err(TakeoverError::NotesFile)
    }

    /// Accepts or undoes the takeover of `app` according to the outcome of its deploy, and returns
    /// when to check again. The error is shown by `raptor status`.
    async fn reconcile_app(&self, app: &AppName) -> Result<Requeue, Fault> {
        let lock = self.lock.lock().await;
        let mut notes =
            read_saved_takeovers(&self.directory).map_err(|error| takeover_failed(&error))?;
        let Some(mut note) = notes.remove(app) else {
            return Ok(Requeue::OnChange);
        };
        match self.record(app).filter(|(record, _)| !record.is_takeover_failed()) {
            Some((record, _)) if record.last_good.is_none() => Ok(Requeue::OnChange),
            Some((record, _)) => {
                if !note.was_accepted || !note.stopped.is_empty() {
                    note.was_accepted = true;
                    note.stopped = Vec::new();
                    self.save(app, &note).await.map_err(|error| takeover_failed(&error))?;
                }
                drop(lock);
                self.check_stopped(app, &record, &note.takeover)
                    .await
                    .map(|()| Requeue::After(CHECK_INTERVAL))
            }
            None if note.stopped.is_empty() => Ok(Requeue::OnChange),
            None if !self.has_no_tasks_or_ports(app) => Ok(Requeue::After(TASK_STOP_POLL_INTERVAL)),
            None => match self.restore_containers(app, note).await {
                Ok(()) => Ok(Requeue::OnChange),
                Err(error) => {
                    Err(Fault::ComposeNotRestored { app: app.to_owned(), cause: error.to_string() })
                }
            },
        }
    }

    /// Returns whether it is certain that `app` has neither tasks nor published ports on this
    /// member.
    fn has_no_tasks_or_ports(&self, app: &AppName) -> bool {
        let own = self.apps.own.borrow();
        let prefix = format!("{app}/");
        own.version > 0
            && own.docker_problem.is_none()
            && own.tasks.keys().all(|id| id.app() != app)
            && own.listeners.iter().all(|listener| !listener.name.starts_with(&prefix))
    }

    /// Restores the restart policies of Compose's containers, and starts those that were running. A
    /// container that fails stays in the note, and does not prevent the others from starting.
    async fn restore_containers(
        &self,
        app: &AppName,
        mut note: SavedTakeover,
    ) -> Result<(), TakeoverError> {
        let mut outcome = Ok(());
        let count = note.stopped.len();
        for container in std::mem::take(&mut note.stopped).into_iter().rev() {
            let action = if container.was_running { Some("start") } else { None };
            let changed =
                self.update_container(&container, container.restart_policy.clone(), action).await;
            if changed.is_err() {
                note.stopped.insert(0, container);
                outcome = changed;
            }
        }
        if note.stopped.len() < count {
            self.save(app, &note).await?;
        }
        outcome
    }

    /// Fails if a container of the replaced Compose project is running again, or could write the
    /// app's volumes.
    async fn check_stopped(
        &self,
        app: &AppName,
        record: &AppRecord,
        takeover: &Takeover,
    ) -> Result<(), Fault> {
        // An unavailable Docker engine is reported as a separate problem.
        let mut running = self.list().await.unwrap_or_default();
        running.retain(|found| {
            let shares_data = record.owners.keys().any(|key| found.container.writes(key.as_str()));
            (found.container.is_running && found.is_replaced_by(takeover))
                || (found.project == takeover.project && shares_data)
        });
        if running.is_empty() {
            return Ok(());
        }
        let containers = running.into_iter().map(|found| found.container.name).collect();
        Err(Fault::ComposeStillRuns { app: app.to_owned(), containers })
    }
}

/// Fails if a running container of the Compose project `project` writes any of the volumes or paths
/// in `data`.
async fn check_writers<F: Future<Output = Result<Value, DockerError>>>(
    found: &[ForeignContainer],
    project: &str,
    data: &[DataKey],
    inspect: impl Fn(String) -> F,
) -> Result<(), TakeoverError> {
    for ForeignContainer { container, project: own, .. } in found {
        let Some(key) = data.iter().find(|key| own == project && container.writes(key.as_str()))
        else {
            continue;
        };
        // Docker's list shows a container as running for a moment after its stop has returned.
        let details = inspect(container.id.clone()).await.map_err(TakeoverError::Engine)?;
        if details["State"]["Running"] == true {
            return Err(TakeoverError::StillWritten {
                container: container.name.clone(),
                data: key.to_string(),
            });
        }
    }
    Ok(())
}

/// Returns the length of the longest dependency chain of each service, keyed by service name.
fn dependency_depths(app: &AppSpec) -> BTreeMap<ServiceName, usize> {
    let mut depths: BTreeMap<ServiceName, usize> = BTreeMap::new();
    for _ in 0..app.services.len() {
        for (name, service) in &app.services {
            let below = service.depends_on.keys().filter_map(|other| depths.get(other)).max();
            let depth = below.map_or(0, |depth| depth + 1);
            depths.insert(name.clone(), depth);
        }
    }
    depths
}

#[cfg(test)]
mod tests {
    use raptor_model::ServiceSpec;
    use raptor_model::service::Dependency;
    use raptor_planner::services::survey::{Container, ContainerMount};

    use super::*;

    #[test]
    fn dependents_are_deeper_than_what_they_need() {
        let mut app = AppSpec::default();
        for (name, needs) in [("a", &["b", "c"][..]), ("b", &["c"]), ("c", &[])] {
            let depends_on =
                needs.iter().map(|need| ((*need).into(), Dependency::default())).collect();
            app.services.insert(name.into(), ServiceSpec { depends_on, ..ServiceSpec::default() });
        }
        assert_eq!(dependency_depths(&app).into_values().collect::<Vec<_>>(), [2, 1, 0]);
    }

    #[tokio::test]
    async fn only_a_writer_of_the_same_project_that_still_runs_stops_a_start() {
        let source = "shop_db".to_owned();
        let target = "/db".to_owned();
        let mounts = vec![ContainerMount { source, target, is_written: true }];
        let found = [ForeignContainer {
            container: Container { is_running: true, mounts, ..Container::default() },
            project: "shop".to_owned(),
            directory: String::new(),
            file: String::new(),
            is_service: true,
        }];
        for (project, key, is_running, is_refused) in [
            ("shop", "shop_db", true, true),
            ("blog", "shop_db", true, false),
            ("shop", "shop_logs", true, false),
            // The container has stopped, but the list lags behind.
            ("shop", "shop_db", false, false),
        ] {
            let inspect =
                |_: String| std::future::ready(Ok(json!({"State": {"Running": is_running}})));
            let checked = check_writers(&found, project, &[key.into()], inspect).await;
            assert_eq!(checked.is_err(), is_refused, "{project} {key} {is_running}");
            assert!(checked.err().is_none_or(|error| error.to_string().contains("writes shop_db")));
        }
    }

    #[test]
    fn damaged_notes_are_not_taken_for_none() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(read_saved_takeovers(directory.path()).unwrap(), Notes::new());
        std::fs::write(directory.path().join(NOTES_FILE), "{").unwrap();
        assert!(
            read_saved_takeovers(directory.path()).unwrap_err().to_string().contains("is damaged")
        );
    }
}
