//! The `docker` runtime, which runs each task as a container. A container's name is derived from
//! its task's ID, so the engine itself prevents two containers for one task.
//!
//! The Docker CLI creates containers and pulls images, because users configure it. Everything else
//! goes through the engine's API socket (`docs/internals/design.md`).

mod archive;
mod arguments;
mod events;
mod health;
mod images;
mod logs;
mod networks;
mod podman_pull;
mod progress;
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
    AppName, AppSpec, ClusterId, Labels, LogLine, LogQuery, NodeId, ServiceName, TaskExit, TaskId,
    TaskPhase, TaskSpec, TaskStatus,
};
use raptor_sys::docker::{
    DockerClient, DockerCommand, DockerError, Engine, HOME_LABEL, percent_encode,
};
use raptor_sys::engine_profile::EngineProfile;
use raptor_sys::sync::lock;
use raptor_sys::task::spawn;
use serde::Deserialize;
use serde_json::json;
use tokio::sync::{Mutex, OnceCell, mpsc, watch};
use tokio::time::sleep;

use crate::docker::arguments::{ContainerArguments, container_name};
use crate::docker::events::{ContainerCache, Events};
use crate::docker::health::{HealthMonitors, ListeningPortsCache};
use crate::docker::status::Container;
use crate::{ContainerSummary, LOG_QUEUE, TaskError, TaskErrorCause, TaskRuntime};

pub use archive::{ImageFile, ImageFiles};
pub use images::{
    DockerImages, FailedCopy, Image, ImageCopyError, ImageRequest, ImageSource, NamedLocks,
    ProgressCallback,
};

/// The delay before resubscribing to the engine's events after the connection was lost.
const EVENTS_RECONNECT_DELAY: Duration = Duration::from_millis(500);

/// The value of [`TaskError::step`] for errors from fetching, creating or starting a container,
/// which users see as one step.
const START_STEP: &str = "start its container";

/// The configuration of a [`DockerRuntime`].
#[derive(Debug, Clone)]
pub struct DockerRuntimeSettings {
    /// The name or path of the Docker CLI binary.
    pub cli_binary: String,
    /// The ID of this member, with which its containers are labelled. Several members on a host may
    /// share an engine.
    pub node: NodeId,
    /// The agent's home directory. Containers are labelled with this path, so that they can be
    /// found and removed together with the directory.
    pub home: PathBuf,
    /// The file that is locked while networks are created. Members that share an engine must use
    /// the same path. The file and its directory are created when they are needed.
    pub network_lock: PathBuf,
}

/// The runtime that runs tasks as Docker or Podman containers. It connects to the engine on first
/// use.
#[derive(Clone)]
pub struct DockerRuntime {
    shared: Arc<Shared>,
}

struct Shared {
    client: DockerClient,
    images: DockerImages,
    /// Copies images from other members if no registry provides them.
    source: Option<Arc<dyn ImageSource>>,
    node: NodeId,
    home: PathBuf,
    engine: OnceCell<Engine>,
    profile: OnceCell<EngineProfile>,
    health: HealthMonitors,
    open_ports: Mutex<ListeningPortsCache>,
    has_adopted: AtomicBool,
    containers: Mutex<ContainerCache>,
    /// The result of the latest listing. Unlike `containers`, it is never locked during a request
    /// to the engine.
    summaries: std::sync::Mutex<Vec<ContainerSummary>>,
    events: Arc<Events>,
    /// Held while networks are created, because the engine accepts concurrent requests for the same
    /// network name.
    networks: Mutex<()>,
    /// The lock file that extends the `networks` lock to the other members that share the engine.
    network_lock: PathBuf,
}

/// The fields that raptor uses from the engine's response to `GET /volumes/NAME`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Volume {
    labels: Option<Labels>,
    options: Option<BTreeMap<String, String>>,
}

impl DockerRuntime {
    /// Creates a runtime that gets missing images only from registries.
    pub fn new(settings: &DockerRuntimeSettings) -> Self {
        Self::with_images(settings, DockerImages::new(&settings.cli_binary), None)
    }

    /// Creates a runtime that manages images through `images`, which must use the same engine. If
    /// no registry provides an image, the runtime copies it from `source`.
    pub fn with_images(
        settings: &DockerRuntimeSettings,
        images: DockerImages,
        source: Option<Arc<dyn ImageSource>>,
    ) -> Self {
        let shared = Shared {
            client: DockerClient::new(&settings.cli_binary),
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

    async fn remove_app_networks(
        &self,
        cluster: ClusterId,
        app: &AppName,
    ) -> Result<(), DockerError> {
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
        let path = format!("/networks?filters={}", percent_encode(&filters));
        for Network { id } in engine.get::<Vec<Network>>(&path).await?.unwrap_or_default() {
            let path = format!("/networks/{id}");
            let response = engine.call(Method::DELETE, &path, None).await?;
            if ![in_use, StatusCode::NOT_FOUND].contains(&response.status()) {
                response.into_body("remove a network").await?;
            }
        }
        Ok(())
    }

    async fn profile(&self) -> Result<EngineProfile, DockerError> {
        let engine = self.shared.client.engine().await?;
        self.shared.profile.get_or_try_init(|| engine.fetch_profile()).await.copied()
    }

    /// Returns the engine. The first call connects to it and starts following its events in the
    /// background.
    async fn engine(&self) -> Result<&Engine, DockerError> {
        let find = async || {
            let engine = self.shared.client.engine().await?.clone();
            let weak = Arc::downgrade(&self.shared);
            let followed = engine.clone();
            spawn(async move {
                while let Some(shared) = weak.upgrade() {
                    let node = shared.node;
                    let events = Arc::clone(&shared.events);
                    drop(shared);
                    events.follow(&followed, node).await;
                    sleep(EVENTS_RECONNECT_DELAY).await;
                }
            });
            Ok(engine)
        };
        self.shared.engine.get_or_try_init(find).await
    }

    fn container(&self, id: &TaskId) -> String {
        container_name(id, &self.shared.node)
    }

    async fn fetch_image(
        &self,
        spec: &TaskSpec,
        stage: ProgressCallback<'_>,
    ) -> Result<(), TaskErrorCause> {
        // The engine's settings may have changed since the agent started.
        self.engine().await?.fetch_profile().await?;
        let request = image_request(spec)?;
        self.shared.images.ensure_available(request, self.shared.source.as_deref(), stage).await?;
        Ok(())
    }

    /// Creates the task's container without starting it, unless it already exists.
    ///
    /// `docker run` is avoided because it would start the container eventually, even if the task
    /// was cancelled or the agent died in the meantime.
    async fn create_container(&self, spec: &TaskSpec) -> Result<(), TaskErrorCause> {
        let name = self.container(&spec.id);
        let path = format!("/containers/{name}/json");
        if self.engine().await?.get::<Container>(&path).await?.is_some() {
            return Ok(());
        }

        let found = self.shared.images.find_after_fetch(image_request(spec)?.image).await?;
        // Create networks only after finding the image, so that a task without an image leaves
        // nothing behind.
        self.create_networks(spec.cluster, spec.id.app(), &arguments::networks(spec)).await?;

        let readiness = arguments::readiness_check(spec, found.healthcheck().as_ref());
        let profile = self.profile().await?;
        let mut container = arguments::container_create_arguments(
            spec,
            &found.name,
            &self.shared.node,
            &readiness,
            profile,
        )?;
        let home = format!("--label={HOME_LABEL}={}", self.shared.home.display());
        container.arguments.insert(0, home);
        if let Some(service) = &spec.service.network_of {
            let name = self.container_of(spec.id.app(), service).await?;
            container.arguments.insert(0, format!("--network=container:{name}"));
        }

        let _label_file = container.write_label_file()?;
        let _profiles = seccomp::write_profiles(&mut container.arguments, &spec.service)?;
        self.check_external_volumes(spec).await?;
        if profile.is_podman {
            self.create_volumes(spec).await?;
        }

        let Err(error) = self.run_create(&container).await else { return Ok(()) };
        // A concurrent call, or that of a previous agent, may have created the container meanwhile.
        if let Ok(Some(_)) = self.engine().await?.get::<Container>(&path).await {
            return Ok(());
        }
        Err(TaskErrorCause::from_create_error(error))
    }

    /// Returns the name of the newest running container of `service`, so that another container can
    /// join its network.
    async fn container_of(
        &self,
        app: &AppName,
        service: &ServiceName,
    ) -> Result<String, TaskErrorCause> {
        let tasks = self.list_tasks().await?;
        let is_candidate = |task: &&TaskStatus| {
            let is_running = task.phase == TaskPhase::Running;
            is_running && task.id.app() == app && task.id.service() == service
        };
        match tasks.iter().filter(is_candidate).max_by_key(|task| task.id.serial()) {
            Some(task) => Ok(self.container(&task.id)),
            None => Err(TaskErrorCause::Settings {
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
        let engine = self.engine().await?;
        let name = self.container(&spec.id);
        let found = engine.get::<Container>(&format!("/containers/{name}/json")).await?;
        if found.is_some_and(|container| !container.is_never_started()) {
            // Starting a container that has already run would repeat a finished job.
            return Ok(());
        }
        self.connect_networks(spec).await?;
        let path = format!("/containers/{name}/start");
        engine
            .call(Method::POST, &path, None)
            .await?
            .into_body("start the container")
            .await
            .map(drop)
    }

    async fn connect_networks(&self, spec: &TaskSpec) -> Result<(), DockerError> {
        let engine = self.engine().await?;
        let name = self.container(&spec.id);
        for network in arguments::networks(spec).iter().skip(1) {
            let path = format!("/networks/{}/connect", network.name);
            let endpoint = json!({"Aliases": arguments::dns_aliases(spec, &network.key)});
            let body = json!({"Container": name, "EndpointConfig": endpoint});
            let response = engine.call(Method::POST, &path, Some(&body)).await?;
            // The engine returns 403 if a previous agent already connected the container before it
            // died.
            if response.status() != StatusCode::FORBIDDEN {
                response.into_body(format!("connect to the network {}", network.name)).await?;
            }
        }
        Ok(())
    }

    async fn create_volumes(&self, spec: &TaskSpec) -> Result<(), DockerError> {
        let engine = self.engine().await?;
        for request in arguments::volume_requests(spec) {
            let response = engine.call(Method::POST, "/volumes/create", Some(&request)).await?;
            response.into_body("create a volume").await?;
        }
        Ok(())
    }

    async fn find_volume(&self, name: &str) -> Result<Option<Volume>, TaskError> {
        let path = format!("/volumes/{}", percent_encode(name));
        let found = async { self.engine().await?.get::<Volume>(&path).await };
        found.await.map_err(TaskError::new(None, "look for a volume"))
    }

    async fn check_external_volumes(&self, spec: &TaskSpec) -> Result<(), TaskErrorCause> {
        for (name, target) in arguments::external_volumes(spec) {
            let path = format!("/volumes/{}", percent_encode(&name));
            if self.engine().await?.get::<serde::de::IgnoredAny>(&path).await?.is_none() {
                let message = format!(
                    "the volume {name} does not exist; create it with `raptor volume create`"
                );
                return Err(TaskErrorCause::Settings { path: target, message });
            }
        }
        Ok(())
    }

    async fn list_tasks(&self) -> Result<Vec<TaskStatus>, DockerError> {
        let shared = &self.shared;
        let engine = self.engine().await?;
        // An unsupported engine must not look usable to the scheduler.
        self.profile().await?;

        // Hold the lock until the end, so that an older listing cannot cancel the health checks of
        // a newer container.
        let mut cache = shared.containers.lock().await;
        let containers = cache.list(engine, shared.node, &shared.events).await?;
        *lock(&shared.summaries) = containers.iter().filter_map(Container::summary).collect();
        shared.health.update(engine, &containers, &shared.events.changes);
        if !shared.has_adopted.swap(true, Ordering::Relaxed) {
            shared.health.wait_for_first_results().await;
        }

        let mut tasks = Vec::new();
        let started_at = engine.started_at();
        for mut container in containers {
            let health = shared.health.health(&container);
            if let Some(pid) = container.network_namespace_pid() {
                container.open_ports =
                    shared.open_ports.lock().await.ports_of_process(pid, health).await;
            }
            if let Some(started_at) = started_at {
                container.mark_exit_before_engine_start(started_at);
            }
            if container.task().is_some_and(|task| shared.events.was_signalled(&task)) {
                container.mark_stopped_by_signal();
            }
            if let Some(status) = container.status(health) {
                tasks.push(status);
            }
        }
        tasks.sort_by(|left, right| left.id.cmp(&right.id));
        Ok(tasks)
    }
}

fn image_request(spec: &TaskSpec) -> Result<ImageRequest<'_>, TaskErrorCause> {
    let Runtime::Docker { image, pull } = &spec.service.runtime else {
        let message = "its service runs processes".to_owned();
        return Err(TaskErrorCause::Settings { path: "runtime".to_owned(), message });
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
    async fn fetch(&self, spec: &TaskSpec, stage: ProgressCallback<'_>) -> Result<(), TaskError> {
        self.fetch_image(spec, stage).await.map_err(TaskError::new(spec.id.clone(), START_STEP))
    }

    async fn image_volumes(&self, spec: &TaskSpec) -> Result<Vec<String>, TaskError> {
        let request = image_request(spec).map_err(TaskError::new(spec.id.clone(), START_STEP))?;
        let image = self.shared.images.find_after_fetch(request.image).await;
        image.map(|image| image.volumes()).map_err(TaskError::new(spec.id.clone(), START_STEP))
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
            self.profile().await.map_err(TaskError::new(None, "get the engine's version"))?;
        Ok(profile.is_read_only_recursive)
    }

    async fn create(&self, spec: &TaskSpec) -> Result<(), TaskError> {
        self.create_container(spec).await.map_err(TaskError::new(spec.id.clone(), START_STEP))
    }

    async fn start(&self, spec: &TaskSpec) -> Result<(), TaskError> {
        self.start_container(spec).await.map_err(TaskError::new(spec.id.clone(), START_STEP))
    }

    async fn resume(&self, id: &TaskId) -> Result<(), TaskError> {
        let path = format!("/containers/{}/start", self.container(id));
        let start = async {
            let response = self.engine().await?.call(Method::POST, &path, None).await?;
            response.into_body("start the container").await.map(drop)
        };
        start.await.map_err(TaskError::new(id.clone(), START_STEP))
    }

    async fn attach_command(&self, spec: &TaskSpec) -> Result<Vec<String>, TaskError> {
        self.connect_networks(spec).await.map_err(TaskError::new(spec.id.clone(), START_STEP))?;
        let program = self.shared.client.program();
        let container = self.container(&spec.id);
        Ok([program, "start", "--attach", "--interactive", &container].map(str::to_owned).into())
    }

    async fn stop(&self, id: &TaskId, grace: Duration) -> Result<(), TaskError> {
        let seconds = grace.as_millis().div_ceil(1000);
        let path = format!("/containers/{}/stop?t={seconds}", self.container(id));
        let stop = async {
            let response =
                self.engine().await?.call_with_extra_timeout(grace, Method::POST, &path).await?;
            if response.status() == StatusCode::NOT_FOUND {
                return Ok(());
            }
            response.into_body("stop the container").await.map(drop)
        };
        stop.await.map_err(TaskError::new(id.clone(), "stop its container"))
    }

    async fn remove(&self, id: &TaskId) -> Result<(), TaskError> {
        let path = format!("/containers/{}?force=true&v=true", self.container(id));
        let remove = async {
            let response = self.engine().await?.call(Method::DELETE, &path, None).await?;
            // The engine may be removing it already.
            if [StatusCode::NOT_FOUND, StatusCode::CONFLICT].contains(&response.status()) {
                return Ok(());
            }
            response.into_body("remove the container").await.map(drop)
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
        let found = self.ensure_gateway_network(cluster, &app.name, &network).await;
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

    async fn remove_networks(&self, cluster: ClusterId, app: &AppName) -> Result<(), TaskError> {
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
        let runtime = self.clone();
        let name = self.container(id);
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
        let container = self.container(id);
        let tty = format!("--tty={has_terminal}");
        let words = [self.shared.client.program(), "exec", "--interactive", &tty, &container];
        words.into_iter().map(str::to_owned).chain(argv.iter().cloned()).collect()
    }
}
