//! Runtime `docker`: a task is a container. Its name is made from the task's id, so that the engine itself
//! prevents two for one task.
//!
//! The client program creates containers and pulls images, because users configure it; everything else goes
//! through the engine's socket (`docs/decisions/0002-docker-through-its-cli.md`).

mod archive;
mod arguments;
mod health;
mod image;
mod images;
mod logs;
mod networks;
mod open_ports;
mod status;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use hyper::{Method, StatusCode};
use raptor_model::service::Runtime;
use raptor_model::{
    ClusterId, LogLine, LogQuery, NodeId, Progress, TaskId, TaskPhase, TaskSpec, TaskStatus,
};
use raptor_sys::docker::{DockerClient, DockerCommand, DockerError, Engine, HOME_LABEL, encode};
use serde::Deserialize;
use serde_json::json;
use tokio::sync::{Mutex, OnceCell, mpsc, watch};
use tokio::time::sleep;

use crate::docker::arguments::{ContainerArguments, container_name};
use crate::docker::health::HealthMonitors;
use crate::docker::open_ports::OpenPorts;
use crate::docker::status::{Container, NODE_LABEL};
use crate::{LOG_QUEUE, TaskCause, TaskError, TaskFuture, TaskRuntime};

pub use archive::{ImageFile, ImageFiles};
pub use image::Image;
pub use images::{DockerImages, ImageRequest, ImageSource, Stage, Turns};

/// Containers to describe at the same time.
const LOOKS_AT_ONCE: usize = 8;
/// Pause before events are asked for again after the engine has gone.
const EVENTS_PAUSE: Duration = Duration::from_millis(500);
/// The events that change a task's status. Others come with each health check.
const EVENTS: [&str; 7] = ["create", "start", "die", "stop", "destroy", "pause", "unpause"];

/// Whose containers the runtime `docker` runs.
#[derive(Debug, Clone)]
pub struct DockerRuntimeSettings {
    /// The client program.
    pub program: String,
    /// The member: others on this computer may use the same engine.
    pub node: NodeId,
    /// The home of its agent. Whoever removes it finds the containers by this path.
    pub home: PathBuf,
}

/// The runtime `docker`. It looks for an engine when it is first used.
#[derive(Clone)]
pub struct DockerRuntime {
    shared: Arc<Shared>,
}

struct Shared {
    client: DockerClient,
    images: DockerImages,
    /// The other members, as a source of images.
    source: Option<Arc<dyn ImageSource>>,
    node: NodeId,
    home: PathBuf,
    engine: OnceCell<Engine>,
    health: HealthMonitors,
    open_ports: Mutex<OpenPorts>,
    has_adopted: AtomicBool,
    changes: watch::Sender<()>,
    /// Locked while networks are created: the engine takes two of the same name at once.
    networks: Mutex<()>,
}

impl DockerRuntime {
    /// Makes the runtime.
    pub fn new(settings: &DockerRuntimeSettings) -> Self {
        Self::with_images(settings, DockerImages::new(&settings.program), None)
    }

    /// Makes the runtime with `images` of the same engine. Other members give what no registry gives.
    pub fn with_images(
        settings: &DockerRuntimeSettings,
        images: DockerImages,
        source: Option<Arc<dyn ImageSource>>,
    ) -> Self {
        let shared = Shared {
            client: DockerClient::new(&settings.program),
            images,
            source,
            node: settings.node,
            home: settings.home.clone(),
            engine: OnceCell::new(),
            health: HealthMonitors::default(),
            open_ports: Mutex::default(),
            has_adopted: AtomicBool::new(false),
            networks: Mutex::default(),
            changes: watch::channel(()).0,
        };
        Self { shared: Arc::new(shared) }
    }

    /// Checks whether the engine answers.
    ///
    /// # Errors
    /// There is none, or this user has no access to it.
    pub async fn check(&self) -> Result<(), TaskError> {
        let answer = async { self.engine().await?.call(Method::GET, "/_ping", None).await };
        answer.await.map(drop).map_err(TaskError::new(None, "use the Docker engine"))
    }

    /// Removes the networks of an app that has no tasks left here. Those that other members on this computer
    /// use stay.
    ///
    /// # Errors
    /// The engine does not answer.
    pub async fn remove_networks(&self, cluster: ClusterId, app: &str) -> Result<(), TaskError> {
        self.remove_app_networks(cluster, app)
            .await
            .map_err(TaskError::new(None, "remove the app's networks"))
    }

    async fn remove_app_networks(&self, cluster: ClusterId, app: &str) -> Result<(), DockerError> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Network {
            id: String,
        }
        let engine = self.engine().await?;
        let labels = [format!("raptor.app={app}"), format!("raptor.cluster={cluster}")];
        let filters = json!({"label": labels}).to_string();
        let path = format!("/networks?filters={}", encode(&filters));
        for Network { id } in engine.get::<Vec<Network>>(&path).await?.unwrap_or_default() {
            let path = format!("/networks/{id}");
            let answer = engine.call(Method::DELETE, &path, None).await?;
            if ![StatusCode::FORBIDDEN, StatusCode::NOT_FOUND].contains(&answer.status()) {
                answer.done("remove a network").await?;
            }
        }
        Ok(())
    }

    async fn engine(&self) -> Result<&Engine, DockerError> {
        let find = async || {
            let engine = self.shared.client.engine().await?.clone();
            let weak = Arc::downgrade(&self.shared);
            let events = engine.clone();
            tokio::spawn(async move {
                while let Some(shared) = weak.upgrade() {
                    let (node, changes) = (shared.node, shared.changes.clone());
                    drop(shared);
                    follow_events(&events, node, &changes).await;
                    sleep(EVENTS_PAUSE).await;
                }
            });
            Ok(engine)
        };
        self.shared.engine.get_or_try_init(find).await
    }

    fn container(&self, id: &TaskId) -> String {
        container_name(id, &self.shared.node)
    }

    async fn start_task(&self, spec: &TaskSpec, progress: &dyn Progress) -> Result<(), TaskCause> {
        let Runtime::Docker { image, pull } = &spec.service.runtime else {
            let message = "its service runs processes".to_owned();
            return Err(TaskCause::Settings { path: "runtime".to_owned(), message });
        };
        let engine = self.engine().await?;
        let name = self.container(&spec.id);
        let path = format!("/containers/{name}/json");
        if let Some(found) = engine.get::<Container>(&path).await? {
            // An agent died after it had created the container.
            return if found.is_new() { Ok(self.finish_start(spec, &name).await?) } else { Ok(()) };
        }
        let networks = arguments::networks(spec);
        let options = spec.service.engine_options.iter();
        let request = ImageRequest {
            image,
            policy: *pull,
            platform: options.filter_map(|it| it.strip_prefix("--platform=")).next_back(),
            logins: spec.registry_logins.as_deref(),
        };
        let task = spec.id.to_string();
        let stage = |text: &str| progress.stage(&task, text);
        let found = self.shared.images.get(request, self.shared.source.as_deref(), &stage).await?;
        // Not before: a task without an image must leave nothing behind.
        self.create_networks((spec.cluster, spec.id.app()), &networks).await?;
        let readiness = arguments::readiness(spec, found.healthcheck().as_ref());
        let mut container = arguments::container(spec, &found.name, &self.shared.node, &readiness)?;
        let home = format!("--label={HOME_LABEL}={}", self.shared.home.display());
        container.arguments.insert(0, home);
        if let Some(service) = &spec.service.network_of {
            let name = self.container_of(spec.id.app(), service).await?;
            container.arguments.insert(0, format!("--network=container:{name}"));
        }
        let initial_files = self.new_volumes(spec).await?;
        if networks.len() <= 1 && initial_files.is_empty() {
            return Ok(self.create(&["run", "--detach"], &container).await?);
        }
        self.create(&["create"], &container).await?;
        for (source, target) in initial_files {
            let target = format!("{name}:{target}");
            let arguments = ["cp", "--archive", &source, &target];
            self.shared.client.run(DockerCommand::new(&arguments)).await?;
        }
        Ok(self.finish_start(spec, &name).await?)
    }

    /// The newest container of a service, whose network another service uses.
    async fn container_of(&self, app: &str, service: &str) -> Result<String, TaskCause> {
        let tasks = self.list_tasks().await?;
        let is_it = |task: &&TaskStatus| {
            let is_running = task.phase == TaskPhase::Running;
            is_running && task.id.app() == app && task.id.service() == service
        };
        match tasks.iter().filter(is_it).max_by_key(|task| task.id.serial()) {
            Some(task) => Ok(self.container(&task.id)),
            None => Err(TaskCause::Settings {
                path: "network_mode".to_owned(),
                message: format!("the service {service} does not run on this machine"),
            }),
        }
    }

    /// Runs the client program with the container's arguments.
    async fn create(
        &self,
        verb: &[&str],
        container: &ContainerArguments,
    ) -> Result<(), DockerError> {
        let words = container.arguments.iter().map(String::as_str);
        let words: Vec<&str> = verb.iter().copied().chain(words).collect();
        let call = DockerCommand::new(&words)
            .input(container.environment_file.as_bytes())
            .environment(&container.environment);
        self.shared.client.run(call).await.map(drop)
    }

    /// Connects a new container to its other networks and starts it.
    async fn finish_start(&self, spec: &TaskSpec, name: &str) -> Result<(), DockerError> {
        let engine = self.engine().await?;
        for network in arguments::networks(spec).iter().skip(1) {
            let path = format!("/networks/{}/connect", network.name);
            let endpoint = json!({"Aliases": arguments::aliases(spec)});
            let body = json!({"Container": name, "EndpointConfig": endpoint});
            let answer = engine.call(Method::POST, &path, Some(&body)).await?;
            // An agent that died may have connected it already.
            if answer.status() != StatusCode::FORBIDDEN {
                answer.done(format!("connect to the network {}", network.name)).await?;
            }
        }
        let path = format!("/containers/{name}/start");
        engine.call(Method::POST, &path, None).await?.done("start the container").await.map(drop)
    }

    /// The volumes that do not exist yet and begin with files: the folder, and where it is copied to.
    async fn new_volumes(&self, spec: &TaskSpec) -> Result<Vec<(String, String)>, TaskCause> {
        let mut found = Vec::new();
        for (name, target) in arguments::named_volumes(spec) {
            let path = format!("/volumes/{}", encode(&name.text));
            let is_there =
                self.engine().await?.get::<serde::de::IgnoredAny>(&path).await?.is_some();
            if !is_there && name.is_external {
                let message = format!(
                    "the volume {} does not exist; `raptor volume create` makes it",
                    name.text
                );
                return Err(TaskCause::Settings { path: target, message });
            }
            if let Some(folder) = spec.carried.get(&target).filter(|_| !is_there) {
                let folder = folder.display();
                if spec.service.engine_options.iter().any(|option| option == "--read-only") {
                    // Only the volume can be written: the content is copied without the folder.
                    found.push((format!("{folder}/."), target));
                    continue;
                }
                // The folder has the target's name. Copied over the target, it brings its owner and mode.
                let parent = target.rsplit_once('/').map_or("", |(parent, _)| parent);
                found.push((folder.to_string(), format!("{parent}/")));
            }
        }
        Ok(found)
    }

    async fn list_tasks(&self) -> Result<Vec<TaskStatus>, DockerError> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Listed {
            id: String,
        }
        let shared = &self.shared;
        let engine = self.engine().await?;
        let filters = json!({"label": [format!("{NODE_LABEL}={}", shared.node)]}).to_string();
        let path = format!("/containers/json?all=true&filters={}", encode(&filters));
        let listed: Vec<Listed> = engine.get(&path).await?.unwrap_or_default();
        let containers: Vec<Option<Container>> = stream::iter(listed)
            .map(async |Listed { id }| engine.get(&format!("/containers/{id}/json")).await)
            .buffer_unordered(LOOKS_AT_ONCE)
            .try_collect()
            .await?;
        let containers: Vec<Container> = containers.into_iter().flatten().collect();
        shared.health.update(engine, &containers, &shared.changes);
        if !shared.has_adopted.swap(true, Ordering::Relaxed) {
            shared.health.adopt().await;
        }
        let (mut tasks, started_at) = (Vec::new(), engine.started_at());
        for mut container in containers {
            let health = shared.health.health(&container);
            if let Some(pid) = container.network_process() {
                container.open_ports = shared.open_ports.lock().await.of(pid, health).await;
            }
            if let Some(started_at) = started_at {
                container.note_engine_start(started_at);
            }
            tasks.extend(container.status(health));
        }
        tasks.sort_by(|one, other| one.id.cmp(&other.id));
        Ok(tasks)
    }
}

/// Reports changes until the engine ends.
async fn follow_events(engine: &Engine, node: NodeId, changes: &watch::Sender<()>) {
    let label = format!("{NODE_LABEL}={node}");
    let filters = json!({"type": ["container"], "label": [label], "event": EVENTS}).to_string();
    let path = format!("/events?filters={}", encode(&filters));
    if let Ok(mut events) = engine.call(Method::GET, &path, None).await {
        // Something may have changed before.
        changes.send_replace(());
        while let Ok(Some(_)) = events.chunk().await {
            changes.send_replace(());
        }
        changes.send_replace(());
    }
}

impl TaskRuntime for DockerRuntime {
    fn start<'a>(&'a self, spec: &'a TaskSpec, progress: &'a dyn Progress) -> TaskFuture<'a, ()> {
        Box::pin(async move {
            match self.start_task(spec, progress).await {
                // Another call for the same task was faster.
                Ok(()) | Err(TaskCause::Docker(DockerError::NameTaken)) => Ok(()),
                Err(cause) => Err(TaskError::new(spec.id.clone(), "start its container")(cause)),
            }
        })
    }

    fn stop<'a>(&'a self, id: &'a TaskId, grace: Duration) -> TaskFuture<'a, ()> {
        Box::pin(async move {
            let seconds = grace.as_millis().div_ceil(1000);
            let path = format!("/containers/{}/stop?t={seconds}", self.container(id));
            let stop = async {
                let answer = self.engine().await?.call_within(grace, Method::POST, &path).await?;
                if answer.status() == StatusCode::NOT_FOUND {
                    return Ok(());
                }
                answer.done("stop the container").await.map(drop)
            };
            stop.await.map_err(TaskError::new(id.clone(), "stop its container"))
        })
    }

    fn remove<'a>(&'a self, id: &'a TaskId) -> TaskFuture<'a, ()> {
        Box::pin(async move {
            let path = format!("/containers/{}?force=true&v=true", self.container(id));
            let remove = async {
                let answer = self.engine().await?.call(Method::DELETE, &path, None).await?;
                // The engine may be removing it already.
                if [StatusCode::NOT_FOUND, StatusCode::CONFLICT].contains(&answer.status()) {
                    return Ok(());
                }
                answer.done("remove the container").await.map(drop)
            };
            remove.await.map_err(TaskError::new(id.clone(), "remove its container"))
        })
    }

    fn list(&self) -> TaskFuture<'_, Vec<TaskStatus>> {
        Box::pin(async move {
            self.list_tasks().await.map_err(TaskError::new(None, "list the containers"))
        })
    }

    fn changes(&self) -> watch::Receiver<()> {
        self.shared.changes.subscribe()
    }

    fn logs(&self, id: &TaskId, query: LogQuery) -> mpsc::Receiver<LogLine> {
        let (sender, receiver) = mpsc::channel(LOG_QUEUE);
        let (runtime, name) = (self.clone(), self.container(id));
        tokio::spawn(async move {
            let read =
                async { logs::send_lines(runtime.engine().await?, &name, query, &sender).await };
            if let Err(error) = read.await {
                tracing::debug!(%error, name, "cannot read a log");
            }
        });
        receiver
    }

    fn exec_command(&self, id: &TaskId, argv: &[String], has_terminal: bool) -> Vec<String> {
        let (container, tty) = (self.container(id), format!("--tty={has_terminal}"));
        let words = [self.shared.client.program(), "exec", "--interactive", &tty, &container];
        words.into_iter().map(str::to_owned).chain(argv.iter().cloned()).collect()
    }
}
