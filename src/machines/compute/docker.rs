//! The `docker` driver. A machine is a container with an sshd, reached at its address or at a
//! published port.
//!
//! raptor runs the Docker command-line client (`docs/internals/design.md`). A container is named
//! `raptor-<request id>`, so the engine itself prevents two containers for one request.

mod container;
mod image;
mod published_ssh;
mod service_containers;
pub mod settings;

use std::net::IpAddr;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use raptor_model::data_marker::DataMarker;
use raptor_model::{ClusterId, Machine, MachineAccess, MachineSpec, RequestId};
use raptor_sys::docker::{DockerClient, DockerCommand};
use raptor_sys::retry::retry_until;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::sync::OnceCell;
use tokio::time::timeout;

use crate::compute::docker::container::Container;
use crate::compute::docker::image::DockerImage;
use crate::compute::docker::settings::DockerSettings;
use crate::compute::{
    Availability, ComputeCause, ComputeError, Driver, FailedStep, container_rights, host_key_parser,
};
use crate::config::Home;
use crate::ssh::InstallPaths;

pub(super) use container::CLUSTER_LABEL;
pub use service_containers::remove_service_containers;

/// The shell script that a machine's container runs as its main process, which starts sshd.
pub(super) const BOOT_SCRIPT: &str = include_str!("../../../compute_types/docker/boot.sh");

/// A shell script that waits until sshd is ready, at most `$1` times 20 ms, and then prints the host keys.
const HOST_KEYS_SCRIPT: &str = "\
tries=0
until [ -s /run/sshd.pid ]; do
    tries=$((tries + 1))
    [ $tries -lt \"$1\" ] || exit 75
    sleep 0.02
done
cat /etc/ssh/ssh_host_*_key.pub";

/// The line that [`BOOT_SCRIPT`] prints after the host keys, once sshd is ready.
const SSHD_READY_LINE: &str = "raptor: sshd answers";

/// The number of 20 ms polls (30 s) to wait for the sshd of a new machine. An idle host needs less than a second.
const NEW_SSHD_POLLS: &str = "1500";

/// How long to follow the log of a new container while waiting for [`SSHD_READY_LINE`].
const LOG_TIMEOUT: Duration = Duration::from_secs(30);

/// The number of 20 ms polls (1 s) to wait for the sshd of an existing machine, which has either booted long ago
/// or is not ready at all.
const EXISTING_SSHD_POLLS: &str = "50";

/// How long to wait for another process that is creating or removing the same container.
const ADOPT_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The maximum number of containers whose host keys are read concurrently.
const CONCURRENT_CHECKS: usize = 8;

/// The maximum total size of a machine's authorized keys, in bytes. One key has a few hundred bytes.
const AUTHORIZED_KEYS_SIZE_MAX: usize = 64 * 1024;

/// The environment variable that passes the authorized keys to [`BOOT_SCRIPT`].
pub(super) const AUTHORIZED_KEYS_VARIABLE: &str = "RAPTOR_AUTHORIZED_KEYS";

/// The timeout for `docker commit`, which is long because a machine's disk may be large.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(900);

/// How long a new container may stay unreachable. Another container may have had its address a moment ago.
const REACH_TIMEOUT: Duration = Duration::from_secs(10);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const CONNECT_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The oldest engine version that reports unknown system calls as missing (moby/moby #42681). Under older engines,
/// processes of Debian 12 and later cannot start threads.
const ENGINE_VERSION_MIN: [u64; 3] = [20, 10, 10];

const DEFAULT_NETWORK: &str = "bridge";

/// The driver that runs each machine as a Docker container.
#[derive(Debug)]
pub(crate) struct DockerDriver {
    compute_type: String,
    client: DockerClient,
    image: DockerImage,
    settings: DockerSettings,
    /// The cached result of detecting whether containers are only reachable through a published port.
    needs_published_ssh: OnceCell<bool>,
}

impl DockerDriver {
    pub fn new(compute_type: &str, settings: DockerSettings) -> Self {
        let client = DockerClient::new(&settings.program);
        let image = DockerImage::new(&settings);
        Self {
            compute_type: compute_type.to_owned(),
            client,
            image,
            settings,
            needs_published_ssh: OnceCell::new(),
        }
    }

    /// Starts the container for `spec`, unless it exists already.
    ///
    /// The image is only pulled or built after a first attempt has failed, which saves a call per machine.
    async fn start(&self, spec: &MachineSpec) -> Result<StartedContainer, FailedStep> {
        let keys = join_authorized_keys(&spec.authorized_keys)
            .map_err(|cause| FailedStep::new("start it", cause))?;
        let name = self
            .image
            .name()
            .await
            .map_err(|cause| FailedStep::new("read its Dockerfile", cause))?;
        let mut result = self.run(spec, &name, &keys).await;
        if matches!(&result, Err(ComputeCause::Docker(error)) if error.rejection_message().is_some())
        {
            if self.is_created(spec).await {
                return Ok(StartedContainer::Existing);
            }
            self.remove_unstarted(spec).await;
            self.image
                .ensure(&self.client)
                .await
                .map_err(|cause| FailedStep::new("get its image", cause))?;
            result = self.run(spec, &name, &keys).await;
        }
        match result {
            Ok(id) => Ok(StartedContainer::New(id)),
            Err(_) if self.is_created(spec).await => Ok(StartedContainer::Existing),
            Err(cause) => {
                self.remove_unstarted(spec).await;
                Err(FailedStep::new("start its container", cause))
            }
        }
    }

    /// Returns whether the container for `spec` exists, and has not failed to start.
    async fn is_created(&self, spec: &MachineSpec) -> bool {
        let found = self.inspect(&[&container_name(spec.request_id)]).await;
        found.is_ok_and(|found| found.iter().any(|container| container.state.error.is_empty()))
    }

    /// Removes a container that was created but not started. A running container stays, because there is no `--force`.
    async fn remove_unstarted(&self, spec: &MachineSpec) {
        let name = container_name(spec.request_id);
        let _ = self.client.run(DockerCommand::new(&["rm", "--volumes", &name])).await;
    }

    /// Starts the container and returns its id. If the engine rejects an optional privilege, it retries without it.
    async fn run(
        &self,
        spec: &MachineSpec,
        image: &str,
        keys: &str,
    ) -> Result<String, ComputeCause> {
        let mut rights = container_rights::run_arguments(&spec.needs);
        loop {
            let result = self.run_with(spec, &rights, image, keys).await;
            let Err(ComputeCause::Docker(error)) = &result else { return result };

            let rejected = container_rights::rejected_optional_argument(
                &spec.needs,
                error.rejection_message().unwrap_or_default(),
            );
            let Some(index) = rights.iter().position(|right| Some(*right) == rejected) else {
                return result;
            };
            rights.remove(index);
            self.remove_unstarted(spec).await;
        }
    }

    /// Runs `docker run` once with the privilege options `rights`, and returns the id of the container.
    async fn run_with(
        &self,
        spec: &MachineSpec,
        rights: &[&str],
        image: &str,
        keys: &str,
    ) -> Result<String, ComputeCause> {
        let name = container_name(spec.request_id);
        let labels = container::labels_for(spec);
        let mut arguments = vec!["run", "--detach", "--init", "--pull=never"];
        // Only the engine can remove a container after all processes of raptor were killed.
        let lifetime = if spec.ends_at.is_some() { "--rm" } else { "--restart=unless-stopped" };
        arguments.extend([lifetime, "--name", &name]);
        arguments.extend(["--hostname", spec.name.as_str()]);
        arguments.extend(labels.iter().flat_map(|label| ["--label", label.as_str()]));
        // Without a value here, the client takes the keys from its own environment, so they do not
        // appear on a command line.
        arguments.extend(["--env", AUTHORIZED_KEYS_VARIABLE]);
        if let Some(network) = &self.settings.network {
            arguments.extend(["--network", network]);
        }
        arguments.extend_from_slice(rights);
        if self.publishes_ssh().await {
            arguments.push(published_ssh::PUBLISH_SSH_OPTION);
        }
        arguments.extend(self.settings.run_arguments.iter().map(String::as_str));
        arguments.extend(["--entrypoint", "/bin/sh", image, "-c", BOOT_SCRIPT]);
        let ends_at = spec.ends_at.map(|seconds| seconds.to_string());
        if let Some(seconds) = &ends_at {
            arguments.extend(["sh", seconds.as_str()]);
        }

        let variables = [(AUTHORIZED_KEYS_VARIABLE.to_owned(), keys.to_owned())];
        let command = DockerCommand::new(&arguments).environment(&variables);
        let output = self.client.run(command).await?;
        let text = String::from_utf8_lossy(&output);
        Ok(text.lines().last().unwrap_or_default().trim().to_owned())
    }

    /// Waits until the sshd in the container `id` is ready, and returns the machine.
    ///
    /// If `is_new`, the host keys are read from the container's log. That is about three times
    /// cheaper for the engine than running a command in the container.
    async fn wait_until_booted(
        &self,
        spec: &MachineSpec,
        id: &str,
        is_new: bool,
    ) -> Result<Machine, FailedStep> {
        let subject = [id];
        let keys = async {
            let console = if is_new { self.logged_host_keys(id).await } else { None };
            match console {
                Some(keys) => Ok(keys),
                None => self.host_keys(id, NEW_SSHD_POLLS).await,
            }
        };
        let (inspected, keys) = tokio::join!(self.inspect(&subject), keys);
        let keys = match keys {
            Ok(keys) => keys,
            Err(cause) => {
                return Err(FailedStep::new(
                    "boot it",
                    self.remove_after_failed_boot(id, cause).await,
                ));
            }
        };
        let container =
            inspected.map_err(|cause| FailedStep::new("inspect its container", cause))?.pop();
        let machine = container.and_then(|container| container.to_machine(keys));
        machine.ok_or_else(|| {
            let holder = format!("container {}", container_name(spec.request_id));
            FailedStep::new("inspect its container", ComputeCause::NameTaken { holder })
        })
    }

    /// Waits until a new container has booted and this host can connect to it. Removes the container if it cannot.
    async fn wait_until_reachable(
        &self,
        spec: &MachineSpec,
        id: &str,
    ) -> Result<Machine, FailedStep> {
        let machine = self.wait_until_booted(spec, id, true).await?;
        if let Err(cause) = self.wait_for_ssh_port(&machine).await {
            let _ = self.client.run(DockerCommand::new(&["rm", "--force", "--volumes", id])).await;
            return Err(FailedStep::new("reach its container", cause));
        }
        Ok(machine)
    }

    /// Removes a container that has failed to boot, and returns the best explanation: the end of its log if it has
    /// exited, and otherwise `original`.
    async fn remove_after_failed_boot(&self, id: &str, original: ComputeCause) -> ComputeCause {
        let ended = self.has_exited(id).await;
        let console =
            self.client.run_merged(DockerCommand::new(&["logs", "--tail", "12", id])).await;
        let _ = self.client.run(DockerCommand::new(&["rm", "--force", "--volumes", id])).await;
        match console {
            Ok(console) if ended => ComputeCause::DidNotBoot { console },
            Err(_) if self.inspect(&[id]).await.is_ok_and(|found| found.is_empty()) => {
                ComputeCause::DidNotBoot {
                    console: "run the command without --ttl to see the container's log".to_owned(),
                }
            }
            _ => original,
        }
    }

    /// Pulls or builds the machines' image if the engine lacks it, and returns the name of the image.
    pub(super) async fn ensure_image(&self) -> Result<String, ComputeCause> {
        self.settings.check()?;
        self.image.ensure(&self.client).await?;
        self.image.name().await
    }

    /// Waits for the sshd of a container that Vagrant has started with [`BOOT_SCRIPT`], and returns its host keys.
    pub(super) async fn wait_for_sshd(&self, id: &str) -> Result<Vec<String>, ComputeCause> {
        let keys = self.host_keys(id, NEW_SSHD_POLLS).await;
        if keys.is_ok() || !self.has_exited(id).await {
            return keys;
        }
        let arguments = ["logs", "--tail", "12", id];
        let console = self.client.run_merged(DockerCommand::new(&arguments)).await?;
        Err(ComputeCause::DidNotBoot { console })
    }

    /// Reads the marker files that say which data the container `id` holds, even if the container
    /// is stopped.
    pub(super) async fn read_data_markers(
        &self,
        id: &str,
    ) -> Result<Vec<DataMarker>, ComputeCause> {
        /// The phrases with which Docker 20, later versions and Podman report a missing path or container.
        const MISSING: [&str; 3] =
            ["no such container", "could not find the file", "could not be found"];

        let notes = Home::new(InstallPaths::default().home()).data_markers_directory();
        let source = format!("{id}:{}", notes.display());
        let archive = match self.client.run(DockerCommand::new(&["cp", &source, "-"])).await {
            Ok(archive) => archive,
            Err(error) => {
                let message = error.rejection_message().unwrap_or_default().to_ascii_lowercase();
                let is_missing = MISSING.iter().any(|phrase| message.contains(phrase));
                return if is_missing { Ok(Vec::new()) } else { Err(error.into()) };
            }
        };

        markers_in_archive(&archive).map_err(|error| ComputeCause::io("read", notes, error))
    }

    /// Returns whether the container is not running, or has exited before and was restarted by the engine.
    async fn has_exited(&self, id: &str) -> bool {
        let found = self.inspect(&[id]).await.unwrap_or_default();
        found.iter().any(|found| found.state.status != "running" || found.restart_count > 0)
    }

    /// Starts and returns the container that an earlier call or another process has created for the same request.
    async fn adopt(&self, spec: &MachineSpec) -> Result<Machine, FailedStep> {
        let step = "use the container that exists already";
        let holder = || format!("container {}", container_name(spec.request_id));
        let request = spec.request_id.to_string();
        let find = || async {
            let found = self.containers(container::REQUEST_LABEL, &request).await;
            found.map(|mut containers| containers.pop()).transpose()
        };
        let found = retry_until(ADOPT_TIMEOUT, POLL_INTERVAL, find).await.transpose();
        let found = found.map_err(|cause| FailedStep::new(step, cause))?;

        let Some(container) = found.filter(|container| container.cluster() == Some(spec.cluster))
        else {
            return Err(FailedStep::new(step, ComputeCause::NameTaken { holder: holder() }));
        };
        self.resume(&container).await.map_err(|cause| FailedStep::new(step, cause))?;
        self.wait_until_booted(spec, &container.id, false).await
    }

    /// Starts a container that is stopped or paused.
    async fn resume(&self, container: &Container) -> Result<(), ComputeCause> {
        let verb = match (container.state.status.as_str(), container.state.running) {
            ("paused", _) => "unpause",
            (_, false) => "start",
            (_, true) => return Ok(()),
        };
        self.client.run(DockerCommand::new(&[verb, &container.id])).await?;
        Ok(())
    }

    /// Reads the host keys from the container's log. Returns `None` if the log is unreadable or ends without them.
    async fn logged_host_keys(&self, id: &str) -> Option<Vec<String>> {
        let arguments = ["logs", "--follow", id];
        let command = DockerCommand::new(&arguments).timeout(LOG_TIMEOUT);
        let console = self.client.run_until_line(command, SSHD_READY_LINE).await.ok()??;
        Some(host_key_parser::parse(&console)).filter(|keys| !keys.is_empty())
    }

    /// Reads the host keys inside the container, after polling up to `tries` times for its sshd to be ready.
    async fn host_keys(&self, id: &str, tries: &str) -> Result<Vec<String>, ComputeCause> {
        let arguments = ["exec", id, "/bin/sh", "-c", HOST_KEYS_SCRIPT, "sh", tries];
        let output = self.client.run(DockerCommand::new(&arguments)).await?;
        Ok(host_key_parser::parse(&String::from_utf8_lossy(&output)))
    }

    /// Returns all containers, running or not, whose label `key` has the given `value`.
    async fn containers(&self, key: &str, value: &str) -> Result<Vec<Container>, ComputeCause> {
        let filter = format!("label={key}={value}");
        let arguments = ["ps", "--all", "--quiet", "--no-trunc", "--filter", &filter];
        let output = self.client.run(DockerCommand::new(&arguments)).await?;
        let text = String::from_utf8_lossy(&output);
        let ids: Vec<&str> = text.split_ascii_whitespace().collect();
        self.inspect(&ids).await
    }

    /// Runs `docker inspect` on the containers `ids`. Containers that no longer exist are left out of the result.
    async fn inspect(&self, ids: &[&str]) -> Result<Vec<Container>, ComputeCause> {
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        let mut arguments = vec!["inspect", "--type", "container"];
        arguments.extend(ids);
        let found: Vec<Container> = self.client.inspect(DockerCommand::new(&arguments)).await?;
        if found.len() == ids.len() {
            return Ok(found);
        }

        // The command also leaves out a container that the engine fails to describe.
        let listing = self.client.run_for_text(&["ps", "--all", "--quiet", "--no-trunc"]).await?;
        let is_found = |id: &str| found.iter().any(|container| container.id == id);
        match listing.lines().find(|id| ids.contains(id) && !is_found(id)) {
            Some(id) => {
                let source = std::io::Error::other("the engine lists it, but does not describe it");
                Err(ComputeCause::io("inspect the container", id, source))
            }
            None => Ok(found),
        }
    }

    /// Converts `container` to a machine, which has no SSH access unless its sshd is ready. Returns `None` if the
    /// container lacks raptor's labels.
    async fn machine_of(&self, container: Container) -> Option<Machine> {
        let keys = if container.state.running {
            self.host_keys(&container.id, EXISTING_SSHD_POLLS).await.ok()
        } else {
            None
        };
        let is_sshd_ready = keys.is_some();
        let mut machine = container.to_machine(keys.unwrap_or_default())?;
        if !is_sshd_ready {
            machine.access = None;
        }
        Some(machine)
    }

    /// Returns the machines whose container has the label `key` with the given `value`, sorted by name.
    async fn machines(&self, key: &str, value: &str) -> Result<Vec<Machine>, ComputeCause> {
        let containers = self.containers(key, value).await?;
        let checks = stream::iter(containers).map(|container| self.machine_of(container));
        let inspected: Vec<Option<Machine>> =
            checks.buffer_unordered(CONCURRENT_CHECKS).collect().await;
        let mut machines: Vec<Machine> = inspected.into_iter().flatten().collect();
        machines.sort_by(|left, right| left.name.cmp(&right.name));
        Ok(machines)
    }

    /// Removes the containers that are labelled with both the request id and the cluster of `machine`. The machine's
    /// container id is not used.
    async fn remove(&self, machine: &Machine) -> Result<(), ComputeCause> {
        let found =
            self.containers(container::REQUEST_LABEL, &machine.request_id.to_string()).await?;
        let ours = found.into_iter().filter(|found| found.cluster() == Some(machine.cluster));
        stream::iter(ours.map(Ok))
            .try_for_each(|container| async move { self.remove_container(&container.id).await })
            .await
    }

    /// Removes the container `id`, or waits until another process has removed it.
    pub(super) async fn remove_container(&self, id: &str) -> Result<(), ComputeCause> {
        let deadline = Instant::now() + ADOPT_TIMEOUT;
        loop {
            let removed =
                self.client.run(DockerCommand::new(&["rm", "--force", "--volumes", id])).await;
            let Err(cause) = removed else { return Ok(()) };
            if self.inspect(&[id]).await?.is_empty() {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(cause.into());
            }
            // Another process is removing it already.
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until this host can open a TCP connection to the sshd of `machine`.
    async fn wait_for_ssh_port(&self, machine: &Machine) -> Result<(), ComputeCause> {
        let Some(MachineAccess::Ssh { destination, .. }) = &machine.access else { return Ok(()) };
        let Ok(address) = destination.host.parse::<IpAddr>() else { return Ok(()) };
        let endpoint = (address, destination.port.unwrap_or(22));
        let connect = || async move {
            timeout(CONNECT_TIMEOUT, TcpStream::connect(endpoint)).await.ok()?.ok()
        };
        if retry_until(REACH_TIMEOUT, CONNECT_RETRY_INTERVAL, connect).await.is_some() {
            return Ok(());
        }

        let mut reasons = self.engine_obstacles().await;
        if reasons.is_empty() {
            reasons.push("this computer's firewall may drop packets to containers".to_owned());
        }
        Err(ComputeCause::ContainerUnreachable { address, why: reasons.join("; ") })
    }

    /// Returns one sentence for each known problem in the setup of the Docker engine.
    async fn engine_obstacles(&self) -> Vec<String> {
        let info = self.client.run_for_json("info").await.unwrap_or_default();
        let endpoint = self.client.endpoint().await.unwrap_or_default();
        let name = self.settings.network.as_deref().unwrap_or(DEFAULT_NETWORK);
        let network = ["network", "inspect", name];
        let network = self.client.run(DockerCommand::new(&network)).await.unwrap_or_default();
        let network = serde_json::from_slice(&network).unwrap_or_default();

        let mut found = obstacles(&info, &endpoint, name, &network);
        if self.settings.publish_ssh == Some(false)
            && let Some(why) =
                published_ssh::why_unreachable(raptor_model::Platform::CURRENT, &info)
        {
            found.push(format!("{why}: set `publish_ssh` of the compute type to true"));
        }
        found
    }
}

/// The outcome of starting the container for a machine request.
enum StartedContainer {
    /// A new container with this id was started.
    New(String),
    /// A container for the same request already exists.
    Existing,
}

#[async_trait]
impl Driver for DockerDriver {
    fn name(&self) -> &str {
        &self.compute_type
    }

    async fn check(&self) -> Result<Availability, ComputeError> {
        let fail = |cause| self.error(None, "connect to the Docker engine", cause);
        let (engine, image) =
            tokio::join!(self.client.engine_version(), self.image.describe(&self.client));
        let engine = engine.map_err(|cause| fail(cause.into()))?;
        let image = image.map_err(fail)?;

        let obstacles = self.engine_obstacles().await;
        let but = if obstacles.is_empty() { "" } else { "; but " };
        let summary = format!("Docker {engine}, {image}{but}{}", obstacles.join("; "));
        Ok(Availability { summary })
    }

    async fn obstacles(&self) -> Result<Vec<String>, ComputeError> {
        Ok(self.engine_obstacles().await)
    }

    async fn scope(&self) -> Result<String, ComputeError> {
        let id = self.client.engine_id().await;
        id.map_err(|cause| self.error(None, "read the id of the Docker engine", cause.into()))
    }

    async fn create(&self, spec: &MachineSpec) -> Result<Machine, ComputeError> {
        let result = match self.start(spec).await {
            Ok(StartedContainer::New(id)) => self.wait_until_reachable(spec, &id).await,
            Ok(StartedContainer::Existing) => self.adopt(spec).await,
            Err(failure) => Err(failure),
        };
        result.map_err(|FailedStep { step, cause }| self.error(Some(&spec.name), step, cause))
    }

    async fn console(&self, machine: &Machine) -> String {
        let arguments = ["logs", "--tail", "12", machine.id.as_str()];
        self.client.run_merged(DockerCommand::new(&arguments)).await.unwrap_or_default()
    }

    async fn makes_containers(&self) -> bool {
        true
    }

    fn has_images(&self) -> bool {
        true
    }

    /// Commits the container as an image, without the labels and variables that identify it as a raptor machine.
    async fn create_image(&self, machine: &Machine, image: &str) -> Result<bool, ComputeError> {
        let labels = [container::REQUEST_LABEL, container::CLUSTER_LABEL, container::NAME_LABEL];
        let mut changes: Vec<String> =
            labels.iter().map(|label| format!("LABEL {label}=")).collect();
        changes.push(format!("ENV {AUTHORIZED_KEYS_VARIABLE}="));
        // An entrypoint cannot be removed, so replace it with one that runs any command.
        changes.push("ENTRYPOINT [\"/usr/bin/env\"]".to_owned());
        changes.push("CMD [\"/bin/sh\"]".to_owned());
        let mut arguments = vec!["commit", "--message", "created by raptor"];
        arguments.extend(changes.iter().flat_map(|change| ["--change", change.as_str()]));
        arguments.extend([machine.id.as_str(), image]);
        let command = DockerCommand::new(&arguments).timeout(COMMIT_TIMEOUT);
        let result = self.client.run(command).await;
        result
            .map(|_| true)
            .map_err(|cause| self.error(Some(&machine.name), "create an image of it", cause.into()))
    }

    async fn find(&self, request_id: RequestId) -> Result<Option<Machine>, ComputeError> {
        let found = self.machines(container::REQUEST_LABEL, &request_id.to_string()).await;
        let found = found.map_err(|cause| self.error(None, "find a container", cause))?;
        Ok(found.into_iter().next())
    }

    async fn list(&self, cluster: ClusterId) -> Result<Vec<Machine>, ComputeError> {
        let found = self.machines(container::CLUSTER_LABEL, &cluster.to_string()).await;
        found.map_err(|cause| self.error(None, "list the containers", cause))
    }

    async fn power_on(&self, machine: &Machine) -> Result<bool, ComputeError> {
        let started = async {
            for container in self.inspect(&[&machine.id]).await? {
                self.resume(&container).await?;
            }
            Ok(true)
        };
        started.await.map_err(|cause| self.error(Some(&machine.name), "start it", cause))
    }

    async fn destroy(&self, machine: &Machine) -> Result<(), ComputeError> {
        let done = self.remove(machine).await;
        done.map_err(|cause| self.error(Some(&machine.name), "remove its container", cause))
    }

    async fn data_markers(
        &self,
        machine: &Machine,
    ) -> Result<Option<Vec<DataMarker>>, ComputeError> {
        let found = self.read_data_markers(&machine.id).await.map(Some);
        found.map_err(|cause| self.error(Some(&machine.name), "look for its data", cause))
    }
}

/// Returns the data markers whose files are in `archive`, the tar file that `docker cp` prints for
/// the directory of the marker files.
fn markers_in_archive(archive: &[u8]) -> std::io::Result<Vec<DataMarker>> {
    let mut archive = tar::Archive::new(archive);
    let mut entries = archive.entries()?;
    let top = entries.next().ok_or(std::io::ErrorKind::UnexpectedEof)??;
    if !top.header().entry_type().is_dir() {
        return Err(std::io::ErrorKind::NotADirectory.into());
    }

    let mut notes = Vec::new();
    for entry in entries {
        let path = entry?.path()?.into_owned();
        notes.push(DataMarker::from_file_name(
            &path.file_name().unwrap_or_default().to_string_lossy(),
        ));
    }
    Ok(notes)
}

fn container_name(request_id: RequestId) -> String {
    format!("raptor-{request_id}")
}

/// Joins `keys` into the content of an `authorized_keys` file. Fails if a key spans lines, or the file is too large.
fn join_authorized_keys(keys: &[String]) -> Result<String, ComputeCause> {
    let what = "the list of authorized keys";
    if keys.iter().any(|key| key.chars().any(char::is_control)) {
        return Err(ComputeCause::Request {
            what,
            why: "contains a key that is not a single line",
        });
    }
    let text = keys.join("\n");
    if text.len() > AUTHORIZED_KEYS_SIZE_MAX {
        return Err(ComputeCause::Request { what, why: "is longer than 64 KiB" });
    }
    Ok(text)
}

/// Returns one sentence for each known problem in an engine's setup, judging by the output of `docker info`, the
/// engine's endpoint, and the output of `docker network inspect`.
fn obstacles(info: &Value, endpoint: &str, network_name: &str, network: &Value) -> Vec<String> {
    let mut found = Vec::new();
    let text = |key: &str| info.get(key).and_then(Value::as_str).unwrap_or_default();
    if !endpoint.is_empty() && !endpoint.starts_with("unix://") {
        found.push(format!("the engine is on another host ({endpoint})"));
    }
    let containers_can_communicate =
        network.pointer("/0/Options/com.docker.network.bridge.enable_icc");
    if containers_can_communicate.and_then(Value::as_str) == Some("false") {
        found.push(format!(
            "the network {network_name} isolates containers from each other (enable_icc=false): set \
             `network` of the compute type to another network"
        ));
    }
    let version = text("ServerVersion");
    if is_too_old(version) {
        found.push(format!(
            "the engine ({version}) is too old for Debian 12 and later: their processes cannot start \
             threads; update the engine, or set `base_image` to debian:bullseye"
        ));
    }
    found
}

fn is_too_old(version: &str) -> bool {
    let plain = version.split(['-', '+']).next().unwrap_or_default();
    let parts: Vec<u64> = plain.split('.').map_while(|part| part.parse().ok()).collect();
    parts.len() == ENGINE_VERSION_MIN.len() && parts[..] < ENGINE_VERSION_MIN[..]
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod wording_tests;
