//! Runtime `docker`: a task is a container. Its name is made from the task's id, so that the engine itself
//! prevents two for one task.
//!
//! The client program creates containers and pulls images, because users configure it; everything else goes
//! through the engine's socket (`docs/decisions/0002-docker-through-its-cli.md`).

mod archive;
mod arguments;
mod events;
mod health;
mod images;
mod logs;
mod networks;
mod seccomp;
mod status;
mod time;

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use hyper::{Method, StatusCode};
use raptor_model::gateway::ContainerNetwork;
use raptor_model::service::{LifecycleCommand, Runtime};
use raptor_model::{
    AppSpec, ClusterId, Labels, LogLine, LogQuery, NodeId, TaskExit, TaskId, TaskPhase, TaskSpec,
    TaskStatus,
};
use raptor_sys::docker::{DockerClient, DockerCommand, DockerError, Engine, HOME_LABEL, encode};
use raptor_sys::engine_profile::EngineProfile;
use raptor_sys::sync::lock;
use raptor_sys::task::spawn;
use serde::Deserialize;
use serde_json::json;
use tokio::sync::{Mutex, OnceCell, mpsc, watch};
use tokio::time::sleep;

use crate::docker::arguments::{ContainerArguments, container_name};
use crate::docker::events::{ContainerCache, Events};
use crate::docker::health::{HealthMonitors, OpenPorts};
use crate::docker::status::Container;
use crate::{ContainerSummary, LOG_QUEUE, TaskCause, TaskError, TaskRuntime};

pub use archive::{ImageFile, ImageFiles};
pub use images::{
    DockerImages, FailedCopy, Image, ImageCopyError, ImageRequest, ImageSource, NamedLocks, Stage,
};

/// Pause before events are asked for again after the engine has gone.
const EVENTS_PAUSE: Duration = Duration::from_millis(500);

/// For people, fetching, creating and starting are one step.
const START: &str = "start its container";

#[derive(Debug, Clone)]
pub struct DockerRuntimeSettings {
    /// The client program.
    pub program: String,
    /// The member: others on this computer may use the same engine.
    pub node: NodeId,
    /// The home of its agent. Whoever removes it finds the containers by this path.
    pub home: PathBuf,
    /// The file that is locked while networks are created. Members that share an engine must use the same
    /// path. The file and its directory are created when they are needed.
    pub network_lock: PathBuf,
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
    profile: OnceCell<EngineProfile>,
    health: HealthMonitors,
    open_ports: Mutex<OpenPorts>,
    has_adopted: AtomicBool,
    containers: Mutex<ContainerCache>,
    /// The result of the latest listing. Unlike `containers`, it is never locked during a request to the engine.
    summaries: std::sync::Mutex<Vec<ContainerSummary>>,
    events: Arc<Events>,
    /// Locked while networks are created: the engine takes two of the same name at once.
    networks: Mutex<()>,
    /// Extends the lock `networks` to the other members that use the engine.
    network_lock: PathBuf,
}

/// The needed parts of `GET /volumes/NAME`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Volume {
    labels: Option<Labels>,
    options: Option<BTreeMap<String, String>>,
}

impl DockerRuntime {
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
            profile: OnceCell::new(),
            health: HealthMonitors::default(),
            open_ports: Mutex::default(),
            has_adopted: AtomicBool::new(false),
            networks: Mutex::default(),
            network_lock: settings.network_lock.clone(),
            containers: Mutex::default(),
            summaries: std::sync::Mutex::default(),
            events: Arc::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    async fn remove_app_networks(&self, cluster: ClusterId, app: &str) -> Result<(), DockerError> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Network {
            id: String,
        }
        let engine = self.engine().await?;
        let in_use = if self.profile().await?.is_podman {
            StatusCode::INTERNAL_SERVER_ERROR
        } else {
            StatusCode::FORBIDDEN
        };
        let labels = [format!("raptor.app={app}"), format!("raptor.cluster={cluster}")];
        let filters = json!({"label": labels}).to_string();
        let path = format!("/networks?filters={}", encode(&filters));
        for Network { id } in engine.get::<Vec<Network>>(&path).await?.unwrap_or_default() {
            let path = format!("/networks/{id}");
            let answer = engine.call(Method::DELETE, &path, None).await?;
            if ![in_use, StatusCode::NOT_FOUND].contains(&answer.status()) {
                answer.done("remove a network").await?;
            }
        }
        Ok(())
    }

    async fn profile(&self) -> Result<EngineProfile, DockerError> {
        let engine = self.shared.client.engine().await?;
        self.shared.profile.get_or_try_init(|| engine.profile()).await.copied()
    }

    async fn engine(&self) -> Result<&Engine, DockerError> {
        let find = async || {
            let engine = self.shared.client.engine().await?.clone();
            let weak = Arc::downgrade(&self.shared);
            let followed = engine.clone();
            spawn(async move {
                while let Some(shared) = weak.upgrade() {
                    let (node, events) = (shared.node, Arc::clone(&shared.events));
                    drop(shared);
                    events.follow(&followed, node).await;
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

    async fn fetch_image(&self, spec: &TaskSpec, stage: Stage<'_>) -> Result<(), TaskCause> {
        // The engine's settings may have changed since the agent started.
        self.engine().await?.profile().await?;
        let request = image_request(spec)?;
        self.shared.images.get(request, self.shared.source.as_deref(), stage).await?;
        Ok(())
    }

    /// Not `docker run`: it would start the container whenever it gets that far, also if the task is not
    /// wanted any more, or its agent is dead.
    async fn create_container(&self, spec: &TaskSpec) -> Result<(), TaskCause> {
        let name = self.container(&spec.id);
        let path = format!("/containers/{name}/json");
        if self.engine().await?.get::<Container>(&path).await?.is_some() {
            return Ok(());
        }
        let found = self.shared.images.fetched(image_request(spec)?.image).await?;
        // Not before: a task without an image must leave nothing behind.
        self.create_networks((spec.cluster, spec.id.app()), &arguments::networks(spec)).await?;
        let readiness = arguments::readiness(spec, found.healthcheck().as_ref());
        let profile = self.profile().await?;
        let mut container =
            arguments::container(spec, &found.name, &self.shared.node, &readiness, profile)?;
        let home = format!("--label={HOME_LABEL}={}", self.shared.home.display());
        container.arguments.insert(0, home);
        if let Some(service) = &spec.service.network_of {
            let name = self.container_of(spec.id.app(), service).await?;
            container.arguments.insert(0, format!("--network=container:{name}"));
        }
        let _profiles = seccomp::write_profiles(&mut container.arguments, &spec.service)?;
        self.check_external_volumes(spec).await?;
        if profile.is_podman {
            self.create_volumes(spec).await?;
        }
        self.run_create(&container).await.map_err(TaskCause::of_create)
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

    async fn run_create(&self, container: &ContainerArguments) -> Result<(), DockerError> {
        let mut words = vec!["create"];
        words.extend(container.arguments.iter().map(String::as_str));
        let call = DockerCommand::new(&words)
            .input(container.environment_file.as_bytes())
            .environment(&container.environment);
        self.shared.client.run(call).await.map(drop)
    }

    /// Connects a new container to its other networks and starts it.
    async fn start_container(&self, spec: &TaskSpec) -> Result<(), DockerError> {
        let (engine, name) = (self.engine().await?, self.container(&spec.id));
        let found = engine.get::<Container>(&format!("/containers/{name}/json")).await?;
        if found.is_some_and(|container| !container.is_new()) {
            // The engine would run a job again.
            return Ok(());
        }
        self.connect_networks(spec).await?;
        let path = format!("/containers/{name}/start");
        engine.call(Method::POST, &path, None).await?.done("start the container").await.map(drop)
    }

    async fn connect_networks(&self, spec: &TaskSpec) -> Result<(), DockerError> {
        let (engine, name) = (self.engine().await?, self.container(&spec.id));
        for network in arguments::networks(spec).iter().skip(1) {
            let path = format!("/networks/{}/connect", network.name);
            let endpoint = json!({"Aliases": arguments::aliases(spec, &network.key)});
            let body = json!({"Container": name, "EndpointConfig": endpoint});
            let answer = engine.call(Method::POST, &path, Some(&body)).await?;
            // An agent that died may have connected it already.
            if answer.status() != StatusCode::FORBIDDEN {
                answer.done(format!("connect to the network {}", network.name)).await?;
            }
        }
        Ok(())
    }

    async fn create_volumes(&self, spec: &TaskSpec) -> Result<(), DockerError> {
        let engine = self.engine().await?;
        for request in arguments::volume_requests(spec) {
            let response = engine.call(Method::POST, "/volumes/create", Some(&request)).await?;
            response.done("create a volume").await?;
        }
        Ok(())
    }

    async fn find_volume(&self, name: &str) -> Result<Option<Volume>, TaskError> {
        let path = format!("/volumes/{}", encode(name));
        let found = async { self.engine().await?.get::<Volume>(&path).await };
        found.await.map_err(TaskError::new(None, "look for a volume"))
    }

    async fn check_external_volumes(&self, spec: &TaskSpec) -> Result<(), TaskCause> {
        for (name, target) in arguments::external_volumes(spec) {
            let path = format!("/volumes/{}", encode(&name));
            if self.engine().await?.get::<serde::de::IgnoredAny>(&path).await?.is_none() {
                let message =
                    format!("the volume {name} does not exist; `raptor volume create` makes it");
                return Err(TaskCause::Settings { path: target, message });
            }
        }
        Ok(())
    }

    async fn list_tasks(&self) -> Result<Vec<TaskStatus>, DockerError> {
        let shared = &self.shared;
        let engine = self.engine().await?;
        // An unsupported engine must not look usable to the scheduler.
        self.profile().await?;
        // Held to the end: an older answer must not end the health checks of a newer container.
        let mut cache = shared.containers.lock().await;
        let containers = cache.list(engine, shared.node, &shared.events).await?;
        *lock(&shared.summaries) = containers.iter().filter_map(Container::summary).collect();
        shared.health.update(engine, &containers, &shared.events.changes);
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
            if container.task().is_some_and(|task| shared.events.was_signalled(&task)) {
                container.note_signal();
            }
            tasks.extend(container.status(health));
        }
        tasks.sort_by(|one, other| one.id.cmp(&other.id));
        Ok(tasks)
    }
}

fn image_request(spec: &TaskSpec) -> Result<ImageRequest<'_>, TaskCause> {
    let Runtime::Docker { image, pull } = &spec.service.runtime else {
        let message = "its service runs processes".to_owned();
        return Err(TaskCause::Settings { path: "runtime".to_owned(), message });
    };
    let options = spec.service.engine_options.iter();
    Ok(ImageRequest {
        image,
        policy: *pull,
        platform: options.filter_map(|option| option.strip_prefix("--platform=")).next_back(),
        logins: spec.registry_logins.as_deref(),
    })
}

#[async_trait]
impl TaskRuntime for DockerRuntime {
    async fn fetch(&self, spec: &TaskSpec, stage: Stage<'_>) -> Result<(), TaskError> {
        self.fetch_image(spec, stage).await.map_err(TaskError::new(spec.id.clone(), START))
    }

    async fn image_volumes(&self, spec: &TaskSpec) -> Result<Vec<String>, TaskError> {
        let request = image_request(spec).map_err(TaskError::new(spec.id.clone(), START))?;
        let image = self.shared.images.fetched(request.image).await;
        image.map(Image::volumes).map_err(TaskError::new(spec.id.clone(), START))
    }

    async fn volume_labels(&self, name: &str) -> Result<Option<Labels>, TaskError> {
        Ok(self.find_volume(name).await?.map(|volume| volume.labels.unwrap_or_default()))
    }

    async fn volume_options(
        &self,
        name: &str,
    ) -> Result<Option<BTreeMap<String, String>>, TaskError> {
        Ok(self.find_volume(name).await?.map(|volume| volume.options.unwrap_or_default()))
    }

    async fn is_read_only_recursive(&self) -> Result<bool, TaskError> {
        let profile =
            self.profile().await.map_err(TaskError::new(None, "ask for the engine's version"))?;
        Ok(profile.is_read_only_recursive)
    }

    async fn create(&self, spec: &TaskSpec) -> Result<(), TaskError> {
        match self.create_container(spec).await {
            // Another call for the same task was faster.
            Ok(()) | Err(TaskCause::Docker(DockerError::NameTaken)) => Ok(()),
            Err(cause) => Err(TaskError::new(spec.id.clone(), START)(cause)),
        }
    }

    async fn start(&self, spec: &TaskSpec) -> Result<(), TaskError> {
        self.start_container(spec).await.map_err(TaskError::new(spec.id.clone(), START))
    }

    async fn resume(&self, id: &TaskId) -> Result<(), TaskError> {
        let path = format!("/containers/{}/start", self.container(id));
        let start = async {
            let answer = self.engine().await?.call(Method::POST, &path, None).await?;
            answer.done("start the container").await.map(drop)
        };
        start.await.map_err(TaskError::new(id.clone(), START))
    }

    async fn attach_command(&self, spec: &TaskSpec) -> Result<Vec<String>, TaskError> {
        self.connect_networks(spec).await.map_err(TaskError::new(spec.id.clone(), START))?;
        let (program, container) = (self.shared.client.program(), self.container(&spec.id));
        Ok([program, "start", "--attach", "--interactive", &container].map(str::to_owned).into())
    }

    async fn stop(&self, id: &TaskId, grace: Duration) -> Result<(), TaskError> {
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
    }

    async fn remove(&self, id: &TaskId) -> Result<(), TaskError> {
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
    }

    async fn list(&self) -> Result<Vec<TaskStatus>, TaskError> {
        self.list_tasks().await.map_err(TaskError::new(None, "list the containers"))
    }

    async fn ping(&self) -> Result<(), TaskError> {
        let ping = async { self.engine().await?.call(Method::GET, "/_ping", None).await };
        ping.await.map(drop).map_err(TaskError::new(None, "reach the engine"))
    }

    fn last_exit(&self, id: &TaskId) -> Option<TaskExit> {
        let summaries = lock(&self.shared.summaries);
        let container = summaries.iter().find(|container| container.task == *id);
        let memory_limit_bytes = container.and_then(|container| container.memory_limit_bytes);
        self.shared.events.last_exit(id, memory_limit_bytes)
    }

    fn containers(&self) -> Vec<ContainerSummary> {
        lock(&self.shared.summaries).clone()
    }

    async fn shared_network(
        &self,
        cluster: ClusterId,
        app: &AppSpec,
        key: &str,
    ) -> Result<Option<ContainerNetwork>, TaskError> {
        let network = arguments::app_network(cluster, &app.name, &app.networks, key);
        let found = self.find_network((cluster, &app.name), &network).await;
        found.map_err(TaskError::new(None, "create the app's networks"))
    }

    async fn bridges_without_metadata(&self) -> Result<BTreeSet<String>, TaskError> {
        let found = self.find_bridges_without_metadata().await;
        found.map_err(TaskError::new(None, "list the networks of apps"))
    }

    async fn hosts_file(&self, id: &TaskId) -> Result<Option<std::path::PathBuf>, TaskError> {
        let found = self.find_hosts_file(&self.container(id)).await;
        found.map_err(TaskError::new(None, "find a container's /etc/hosts"))
    }

    async fn remove_networks(&self, cluster: ClusterId, app: &str) -> Result<(), TaskError> {
        let removed = self.remove_app_networks(cluster, app).await;
        removed.map_err(TaskError::new(None, "remove the app's networks"))
    }

    fn changes(&self) -> watch::Receiver<()> {
        self.shared.events.changes.subscribe()
    }

    fn lifecycle_command(&self, id: &TaskId, command: &LifecycleCommand) -> Vec<String> {
        let mut words = vec![self.shared.client.program().to_owned(), "exec".to_owned()];
        words.extend(command.engine_options.iter().cloned());
        words.extend(command.environment.iter().map(|(key, value)| format!("--env={key}={value}")));
        words.push(self.container(id));
        words.extend(command.command.iter().cloned());
        words
    }

    fn logs(&self, id: &TaskId, query: LogQuery) -> mpsc::Receiver<LogLine> {
        let (sender, receiver) = mpsc::channel(LOG_QUEUE);
        let (runtime, name) = (self.clone(), self.container(id));
        spawn(async move {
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
