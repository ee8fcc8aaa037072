//! Driver `docker`: a machine is a container with an sshd, reached at its address or at a published port.
//!
//! raptor runs the Docker command-line client (`docs/decisions/0002-docker-through-its-cli.md`). A
//! container's name is `raptor-<request id>`, so the engine itself prevents two for one request.

mod container;
mod published_ssh;
mod service_containers;

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use data_encoding::HEXLOWER;
use futures_util::{StreamExt, TryStreamExt, stream};
use raptor_model::data_note::DataNote;
use raptor_model::{ClusterId, Machine, MachineAccess, MachineSpec, RequestId};
use raptor_sys::docker::{DockerClient, DockerCommand, DockerError};
use raptor_sys::retry::retry_until;
use serde::Deserialize;
use serde_json::Value;
use sha2::{Digest, Sha256};
use tokio::net::TcpStream;
use tokio::sync::{Mutex, OnceCell};
use tokio::time::timeout;

use crate::compute::docker::container::Container;
use crate::compute::{
    Availability, ComputeCause, ComputeError, Driver, container_rights, host_key_parser,
};
use crate::config::Home;
use crate::ssh::InstallPaths;

pub(super) use container::CLUSTER_LABEL;
pub use service_containers::remove_service_containers;

/// The first process of a container.
pub(super) const BOOT_SCRIPT: &str = include_str!("../../../compute_types/docker/boot.sh");

/// Waits until sshd answers, at most `$1` times 20 ms, and prints the host keys.
const HOST_KEYS_SCRIPT: &str = "\
tries=0
until [ -s /run/sshd.pid ]; do
    tries=$((tries + 1))
    [ $tries -lt \"$1\" ] || exit 75
    sleep 0.02
done
cat /etc/ssh/ssh_host_*_key.pub";

/// The last line that [`BOOT_SCRIPT`] prints, after the host keys: sshd answers.
const ANSWERS: &str = "raptor: sshd answers";

/// 30 s for a new machine: its sshd answers in under one second on an idle computer.
const BOOT_TRIES: &str = "1500";
const LOG_TIMEOUT: Duration = Duration::from_secs(30);
/// An older machine booted long ago, or is not ready at all.
const CHECK_TRIES: &str = "50";

/// How long a container that another process is creating for the same request may take to appear.
const ADOPT_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Containers to read host keys from at the same time.
const CONCURRENT_CHECKS: usize = 8;

/// All keys together; a line of `authorized_keys` has some hundred bytes.
const AUTHORIZED_KEYS_SIZE_MAX: usize = 64 * 1024;

/// The environment variable with the authorized keys for [`BOOT_SCRIPT`].
pub(super) const AUTHORIZED_KEYS_VARIABLE: &str = "RAPTOR_AUTHORIZED_KEYS";

/// A machine's disk may be large.
const IMAGE_TIMEOUT: Duration = Duration::from_secs(900);

/// How long a new container may be unreachable: another one may have had its address a moment ago.
const REACH_TIMEOUT: Duration = Duration::from_secs(10);

const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
const ATTEMPT_PAUSE: Duration = Duration::from_millis(200);

/// Since this version, engines report unknown system calls as missing (moby/moby #42681). Programs of Debian
/// 12 and later cannot start threads under older ones.
const THREADS_SINCE: [u64; 3] = [20, 10, 10];

const DEFAULT_NETWORK: &str = "bridge";

#[derive(Debug)]
pub struct DockerDriver {
    compute_type: String,
    client: DockerClient,
    image: DockerImage,
    settings: DockerSettings,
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

    /// Checks the image only if the engine lacks it: this saves one call for each machine.
    async fn start(
        &self,
        spec: &MachineSpec,
    ) -> Result<StartedContainer, (&'static str, ComputeCause)> {
        let keys = joined_keys(&spec.authorized_keys).map_err(|cause| ("start it", cause))?;
        let name = self.image.name().await.map_err(|cause| ("read its Dockerfile", cause))?;
        let mut made = self.run(spec, &name, &keys).await;
        if matches!(made, Err(ComputeCause::Docker(DockerError::ImageUnavailable { .. }))) {
            self.image.ensure(&self.client).await.map_err(|cause| ("get its image", cause))?;
            made = self.run(spec, &name, &keys).await;
        }
        match made {
            Ok(id) => Ok(StartedContainer::New(id)),
            Err(ComputeCause::Docker(DockerError::NameTaken)) => Ok(StartedContainer::Before),
            Err(cause) => {
                self.remove_unstarted(spec).await;
                Err(("start its container", cause))
            }
        }
    }

    /// Removes a container that was created and not started. Without force, a running one is never removed.
    async fn remove_unstarted(&self, spec: &MachineSpec) {
        let name = container_name(spec.request_id);
        let _ = self.client.run(DockerCommand::new(&["rm", "--volumes", &name])).await;
    }

    /// Starts the container with the rights that this engine can grant, and returns its id.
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

            let rejected = container_rights::dispensable_argument(
                &spec.needs,
                error.refusal().unwrap_or_default(),
            );
            let Some(index) = rights.iter().position(|right| Some(*right) == rejected) else {
                return result;
            };
            rights.remove(index);
            self.remove_unstarted(spec).await;
        }
    }

    /// `docker run`; returns the container's id.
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
        let ending = if spec.ends_at.is_some() { "--rm" } else { "--restart=unless-stopped" };
        arguments.extend([ending, "--name", &name]);
        arguments.extend(["--hostname", spec.name.as_str()]);
        arguments.extend(labels.iter().flat_map(|label| ["--label", label.as_str()]));
        // Without a value, the client takes it from its own environment. So it does not appear on a command
        // line.
        arguments.extend(["--env", AUTHORIZED_KEYS_VARIABLE]);
        if let Some(network) = &self.settings.network {
            arguments.extend(["--network", network]);
        }
        arguments.extend_from_slice(rights);
        arguments.extend(self.publishes_ssh().await.then_some(published_ssh::PUBLISH));
        arguments.extend(self.settings.run_arguments.iter().map(String::as_str));
        arguments.extend(["--entrypoint", "/bin/sh", image, "-c", BOOT_SCRIPT]);
        let ends_at = spec.ends_at.map(|seconds| seconds.to_string());
        arguments.extend(ends_at.iter().flat_map(|seconds| ["sh", seconds.as_str()]));
        let variables = [(AUTHORIZED_KEYS_VARIABLE.to_owned(), keys.to_owned())];
        let call = DockerCommand::new(&arguments).environment(&variables);
        let answer = self.client.run(call).await?;
        let text = String::from_utf8_lossy(&answer);
        Ok(text.lines().last().unwrap_or_default().trim().to_owned())
    }

    /// Waits until the sshd of a new container answers. If `is_new`, it follows the container's log, which
    /// costs the engine a third of running a command inside.
    async fn booted(
        &self,
        spec: &MachineSpec,
        id: &str,
        is_new: bool,
    ) -> Result<Machine, (&'static str, ComputeCause)> {
        let subject = [id];
        let keys = async {
            let console = if is_new { self.logged_host_keys(id).await } else { None };
            match console {
                Some(keys) => Ok(keys),
                None => self.host_keys(id, BOOT_TRIES).await,
            }
        };
        let (inspected, keys) = tokio::join!(self.inspect(&subject), keys);
        let keys = match keys {
            Ok(keys) => keys,
            Err(cause) => return Err(("boot it", self.give_up(id, cause).await)),
        };
        let container = inspected.map_err(|cause| ("inspect its container", cause))?.pop();
        let machine = container.and_then(|container| container.machine(keys));
        machine.ok_or_else(|| {
            let holder = format!("container {}", container_name(spec.request_id));
            ("inspect its container", ComputeCause::NameTaken { holder })
        })
    }

    /// Like [`Self::booted`], and removes a new container that cannot be reached.
    async fn booted_in_reach(
        &self,
        spec: &MachineSpec,
        id: &str,
    ) -> Result<Machine, (&'static str, ComputeCause)> {
        let machine = self.booted(spec, id, true).await?;
        if let Err(cause) = self.reach(&machine).await {
            let _ = self.client.run(DockerCommand::new(&["rm", "--force", "--volumes", id])).await;
            return Err(("reach its container", cause));
        }
        Ok(machine)
    }

    /// Removes a container that does not boot. Returns the end of its log, or else `seen`.
    async fn give_up(&self, id: &str, seen: ComputeCause) -> ComputeCause {
        let ended = self.has_ended(id).await;
        let console =
            self.client.run_merged(DockerCommand::new(&["logs", "--tail", "12", id])).await;
        let _ = self.client.run(DockerCommand::new(&["rm", "--force", "--volumes", id])).await;
        match console {
            Ok(console) if ended => ComputeCause::DidNotBoot { console },
            Err(_) if self.inspect(&[id]).await.is_ok_and(|found| found.is_empty()) => {
                ComputeCause::DidNotBoot { console: "without --ttl, its log is shown".to_owned() }
            }
            _ => seen,
        }
    }

    /// The name of its image, which the engine has afterwards.
    pub(super) async fn ready_image(&self) -> Result<String, ComputeCause> {
        self.settings.check()?;
        self.image.ensure(&self.client).await?;
        self.image.name().await
    }

    /// The host keys of a container in which somebody else started [`BOOT_SCRIPT`].
    pub(super) async fn wait_for_sshd(&self, id: &str) -> Result<Vec<String>, ComputeCause> {
        let keys = self.host_keys(id, BOOT_TRIES).await;
        if keys.is_ok() || !self.has_ended(id).await {
            return keys;
        }
        let arguments = ["logs", "--tail", "12", id];
        let console = self.client.run_merged(DockerCommand::new(&arguments)).await?;
        Err(ComputeCause::DidNotBoot { console })
    }

    /// Reads the data notes in the container `id`, which need not run.
    pub(super) async fn read_data_notes(&self, id: &str) -> Result<Vec<DataNote>, ComputeCause> {
        /// How Docker 20, later versions and Podman report a missing path or container.
        const MISSING: [&str; 3] =
            ["no such container", "could not find the file", "could not be found"];

        let notes = Home::new(InstallPaths::default().home()).data_notes_folder();
        let source = format!("{id}:{}", notes.display());
        let archive = match self.client.run(DockerCommand::new(&["cp", &source, "-"])).await {
            Ok(archive) => archive,
            Err(error) => {
                let message = error.refusal().unwrap_or_default().to_ascii_lowercase();
                let is_missing = MISSING.iter().any(|phrase| message.contains(phrase));
                return if is_missing { Ok(Vec::new()) } else { Err(error.into()) };
            }
        };

        notes_in_archive(&archive).map_err(|error| ComputeCause::io("read", notes, error))
    }

    /// Whether it ended at least once: the engine may have restarted it.
    async fn has_ended(&self, id: &str) -> bool {
        let found = self.inspect(&[id]).await.unwrap_or_default();
        found.iter().any(|found| found.state.status != "running" || found.restart_count > 0)
    }

    /// Uses the container that an earlier call, or another process, created for the same request.
    async fn adopt(&self, spec: &MachineSpec) -> Result<Machine, (&'static str, ComputeCause)> {
        let step = "use the container that exists already";
        let holder = || format!("container {}", container_name(spec.request_id));
        let request = spec.request_id.to_string();
        let find = || async {
            let found = self.containers(container::REQUEST_LABEL, &request).await;
            found.map(|mut containers| containers.pop()).transpose()
        };
        let found = retry_until(ADOPT_TIMEOUT, POLL_INTERVAL, find).await.transpose();
        let found = found.map_err(|cause| (step, cause))?;

        let Some(container) = found.filter(|container| container.cluster() == Some(spec.cluster))
        else {
            return Err((step, ComputeCause::NameTaken { holder: holder() }));
        };
        self.switch_on(&container).await.map_err(|cause| (step, cause))?;
        self.booted(spec, &container.id, false).await
    }

    /// Starts a container that is stopped or paused.
    async fn switch_on(&self, container: &Container) -> Result<(), ComputeCause> {
        let verb = match (container.state.status.as_str(), container.state.running) {
            ("paused", _) => "unpause",
            (_, false) => "start",
            (_, true) => return Ok(()),
        };
        self.client.run(DockerCommand::new(&[verb, &container.id])).await?;
        Ok(())
    }

    /// Reads the host keys from the container's log; none if the log cannot be read or ends before.
    async fn logged_host_keys(&self, id: &str) -> Option<Vec<String>> {
        let arguments = ["logs", "--follow", id];
        let call = DockerCommand::new(&arguments).timeout(LOG_TIMEOUT);
        let console = self.client.lines_until(call, ANSWERS).await.ok()??;
        Some(host_key_parser::parse(&console)).filter(|keys| !keys.is_empty())
    }

    async fn host_keys(&self, id: &str, tries: &str) -> Result<Vec<String>, ComputeCause> {
        let arguments = ["exec", id, "/bin/sh", "-c", HOST_KEYS_SCRIPT, "sh", tries];
        let answer = self.client.run(DockerCommand::new(&arguments)).await?;
        Ok(host_key_parser::parse(&String::from_utf8_lossy(&answer)))
    }

    /// Raptor's containers, in any state, whose label `key` is `value`.
    async fn containers(&self, key: &str, value: &str) -> Result<Vec<Container>, ComputeCause> {
        let filter = format!("label={key}={value}");
        let arguments = ["ps", "--all", "--quiet", "--no-trunc", "--filter", &filter];
        let answer = self.client.run(DockerCommand::new(&arguments)).await?;
        let text = String::from_utf8_lossy(&answer);
        let ids: Vec<&str> = text.split_ascii_whitespace().collect();
        self.inspect(&ids).await
    }

    /// Inspects these containers; those that are gone meanwhile are left out.
    async fn inspect(&self, ids: &[&str]) -> Result<Vec<Container>, ComputeCause> {
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        let mut arguments = vec!["inspect", "--type", "container"];
        arguments.extend(ids);
        Ok(self.client.inspect(DockerCommand::new(&arguments)).await?)
    }

    /// The machine in a container; without access while its sshd does not answer.
    async fn machine_of(&self, container: Container) -> Option<Machine> {
        let keys = if container.state.running {
            self.host_keys(&container.id, CHECK_TRIES).await.ok()
        } else {
            None
        };
        let known = keys.is_some();
        let machine = container.machine(keys.unwrap_or_default())?;
        Some(Machine { access: machine.access.filter(|_| known), ..machine })
    }

    async fn machines(&self, key: &str, value: &str) -> Result<Vec<Machine>, ComputeCause> {
        let containers = self.containers(key, value).await?;
        let checks = stream::iter(containers).map(|container| self.machine_of(container));
        let inspected: Vec<Option<Machine>> =
            checks.buffer_unordered(CONCURRENT_CHECKS).collect().await;
        let mut machines: Vec<Machine> = inspected.into_iter().flatten().collect();
        machines.sort_by(|left, right| left.name.cmp(&right.name));
        Ok(machines)
    }

    /// Removes the containers with both the request id and the cluster of `machine`, whatever their id.
    async fn remove(&self, machine: &Machine) -> Result<(), ComputeCause> {
        let found =
            self.containers(container::REQUEST_LABEL, &machine.request_id.to_string()).await?;
        let ours = found.into_iter().filter(|found| found.cluster() == Some(machine.cluster));
        stream::iter(ours.map(Ok))
            .try_for_each(|container| async move { self.remove_container(&container.id).await })
            .await
    }

    async fn remove_container(&self, id: &str) -> Result<(), ComputeCause> {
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

    /// Waits until this computer can connect to the sshd of a container.
    async fn reach(&self, machine: &Machine) -> Result<(), ComputeCause> {
        let Some(MachineAccess::Ssh { destination, .. }) = &machine.access else { return Ok(()) };
        let Ok(address) = destination.host.parse::<IpAddr>() else { return Ok(()) };
        let place = (address, destination.port.unwrap_or(22));
        let connect =
            || async move { timeout(ATTEMPT_TIMEOUT, TcpStream::connect(place)).await.ok()?.ok() };
        if retry_until(REACH_TIMEOUT, ATTEMPT_PAUSE, connect).await.is_some() {
            return Ok(());
        }
        let mut why = self.engine_obstacles().await;
        if why.is_empty() {
            why.push("this computer's firewall may drop packets to containers".to_owned());
        }
        Err(ComputeCause::ContainerUnreachable { address, why: why.join("; ") })
    }

    /// Known problems of the engine's setup.
    async fn engine_obstacles(&self) -> Vec<String> {
        let info = self.client.query("info").await.unwrap_or_default();
        let endpoint = self.client.endpoint().await.unwrap_or_default();
        let name = self.settings.network.as_deref().unwrap_or(DEFAULT_NETWORK);
        let network = ["network", "inspect", name];
        let network = self.client.run(DockerCommand::new(&network)).await.unwrap_or_default();
        let network = serde_json::from_slice(&network).unwrap_or_default();
        let mut found = obstacles(&info, &endpoint, name, &network);
        let why = published_ssh::why_unreachable(raptor_model::Platform::OWN, &info);
        let why = why.filter(|_| self.settings.publish_ssh == Some(false));
        found
            .extend(why.map(|why| format!("{why}: set `publish_ssh` of the compute type to true")));
        found
    }
}

enum StartedContainer {
    /// The id of a new container.
    New(String),
    /// It existed before.
    Before,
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
        let (engine, image) = (engine.map_err(|cause| fail(cause.into()))?, image.map_err(fail)?);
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
        let made = match self.start(spec).await {
            Ok(StartedContainer::New(id)) => self.booted_in_reach(spec, &id).await,
            Ok(StartedContainer::Before) => self.adopt(spec).await,
            Err(failure) => Err(failure),
        };
        made.map_err(|(step, cause)| self.error(Some(&spec.name), step, cause))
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

    /// The image must not contain the labels and variables that identify a machine of raptor.
    async fn create_image(&self, machine: &Machine, image: &str) -> Result<bool, ComputeError> {
        let labels = [container::REQUEST_LABEL, container::CLUSTER_LABEL, container::NAME_LABEL];
        let mut changes: Vec<String> =
            labels.iter().map(|label| format!("LABEL {label}=")).collect();
        changes.push(format!("ENV {AUTHORIZED_KEYS_VARIABLE}="));
        // An entrypoint cannot be removed. This one runs any command.
        changes.push("ENTRYPOINT [\"/usr/bin/env\"]".to_owned());
        changes.push("CMD [\"/bin/sh\"]".to_owned());
        let mut arguments = vec!["commit", "--message", "created by raptor"];
        arguments.extend(changes.iter().flat_map(|change| ["--change", change.as_str()]));
        arguments.extend([machine.id.as_str(), image]);
        let call = DockerCommand::new(&arguments).timeout(IMAGE_TIMEOUT);
        let made = self.client.run(call).await;
        made.map(|_| true)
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
                self.switch_on(&container).await?;
            }
            Ok(true)
        };
        started.await.map_err(|cause| self.error(Some(&machine.name), "start it", cause))
    }

    async fn destroy(&self, machine: &Machine) -> Result<(), ComputeError> {
        let done = self.remove(machine).await;
        done.map_err(|cause| self.error(Some(&machine.name), "remove its container", cause))
    }

    async fn data_notes(&self, machine: &Machine) -> Result<Option<Vec<DataNote>>, ComputeError> {
        let found = self.read_data_notes(&machine.id).await.map(Some);
        found.map_err(|cause| self.error(Some(&machine.name), "look for its data", cause))
    }
}

/// Reads the output of `docker cp` for the directory of the data notes.
fn notes_in_archive(archive: &[u8]) -> std::io::Result<Vec<DataNote>> {
    let mut archive = tar::Archive::new(archive);
    let mut entries = archive.entries()?;
    let top = entries.next().ok_or(std::io::ErrorKind::UnexpectedEof)??;
    if !top.header().entry_type().is_dir() {
        return Err(std::io::ErrorKind::NotADirectory.into());
    }

    let mut notes = Vec::new();
    for entry in entries {
        let path = entry?.path()?.into_owned();
        notes.push(DataNote::from_file_name(
            &path.file_name().unwrap_or_default().to_string_lossy(),
        ));
    }
    Ok(notes)
}

fn container_name(request_id: RequestId) -> String {
    format!("raptor-{request_id}")
}

/// The text of `authorized_keys`; each key must be one line.
fn joined_keys(keys: &[String]) -> Result<String, ComputeCause> {
    let what = "the list of authorized keys";
    if keys.iter().any(|key| key.chars().any(char::is_control)) {
        return Err(ComputeCause::Request { what, why: "contains a key that is not one line" });
    }
    let text = keys.join("\n");
    if text.len() > AUTHORIZED_KEYS_SIZE_MAX {
        return Err(ComputeCause::Request { what, why: "is longer than 64 KiB" });
    }
    Ok(text)
}

fn obstacles(info: &Value, endpoint: &str, network_name: &str, network: &Value) -> Vec<String> {
    let mut found = Vec::new();
    let text = |key: &str| info.get(key).and_then(Value::as_str).unwrap_or_default();
    if !endpoint.is_empty() && !endpoint.starts_with("unix://") {
        found.push(format!("the engine is on another computer ({endpoint})"));
    }
    let apart = network.pointer("/0/Options/com.docker.network.bridge.enable_icc");
    if apart.and_then(Value::as_str) == Some("false") {
        found.push(format!(
            "the network {network_name} isolates containers from each other (enable_icc=false): \
             set `network` of the compute type to another one"
        ));
    }
    let version = text("ServerVersion");
    if is_too_old(version) {
        found.push(format!(
            "the engine ({version}) is too old for Debian 12 and later: their programs cannot start \
             threads; update it, or set `base_image` to debian:bullseye"
        ));
    }
    found
}

fn is_too_old(version: &str) -> bool {
    let plain = version.split(['-', '+']).next().unwrap_or_default();
    let parts: Vec<u64> = plain.split('.').map_while(|part| part.parse().ok()).collect();
    parts.len() == THREADS_SINCE.len() && parts[..] < THREADS_SINCE[..]
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct DockerSettings {
    /// The client program: `docker`, `podman`, or a path.
    pub program: String,
    /// A ready image with `/bin/sh`, `sshd` and `ssh-keygen`. It is pulled if the engine lacks it. Without
    /// it, an image is built from the Dockerfile.
    pub image: Option<String>,
    /// A Dockerfile to use instead of the built-in one. It is built without a context.
    pub dockerfile: Option<PathBuf>,
    /// The base image of the Dockerfile: its `BASE` argument.
    pub base_image: String,
    /// The network of the machines; default: the engine's default.
    pub network: Option<String>,
    /// More arguments for `docker run`, such as `--memory=1g` or `--cap-add=NET_ADMIN`.
    pub run_arguments: Vec<String>,
    /// Whether machines are reached at a port on 127.0.0.1 instead of their address; default: on a Mac, with
    /// Docker Desktop and with a rootless engine.
    pub publish_ssh: Option<bool>,
}

impl Default for DockerSettings {
    fn default() -> Self {
        Self {
            program: "docker".to_owned(),
            image: None,
            dockerfile: None,
            base_image: "debian:trixie".to_owned(),
            network: None,
            run_arguments: Vec::new(),
            publish_ssh: None,
        }
    }
}

impl DockerSettings {
    /// The image that a member runs, and the one that it pulls for that. Members lack `dockerfile`.
    pub fn images(&self) -> (String, String) {
        let built = || (name_of_built(DOCKERFILE, &self.base_image), self.base_image.clone());
        self.image.as_ref().map_or_else(built, |image| (image.clone(), image.clone()))
    }

    /// Refuses names that the client would treat as options.
    pub(crate) fn check(&self) -> Result<(), ComputeCause> {
        let refuse = |path: &str, value: &str, what: &str| {
            let message = format!("{value:?} is not a valid {what}");
            Err(ComputeCause::Settings { path: path.to_owned(), message })
        };
        let unsafe_word = |word: &str| {
            word.is_empty()
                || word.starts_with('-')
                || word.chars().any(|character| character.is_whitespace() || character.is_control())
        };
        if self.program.is_empty() {
            return refuse("program", &self.program, "program");
        }
        for (path, image) in
            [("image", self.image.as_ref()), ("base_image", Some(&self.base_image))]
        {
            if let Some(image) = image.filter(|image| unsafe_word(image)) {
                return refuse(path, image, "image name");
            }
        }
        if let Some(network) = self.network.as_ref().filter(|network| unsafe_word(network)) {
            return refuse("network", network, "network name");
        }
        Ok(())
    }
}

const DOCKERFILE: &str = include_str!("../../../compute_types/docker/Dockerfile");

/// A slow connection needs minutes for 120 MB.
const GET_TIMEOUT: Duration = Duration::from_secs(30 * 60);

#[derive(Debug)]
struct DockerImage {
    source: ImageSource,
    /// When many machines are created at once, one gets the image and the others wait.
    one_gets_it: Mutex<()>,
}

#[derive(Debug)]
enum ImageSource {
    Ready { image: String },
    Built { dockerfile: Option<PathBuf>, base_image: String },
}

impl DockerImage {
    fn new(settings: &DockerSettings) -> Self {
        let source = match &settings.image {
            Some(image) => ImageSource::Ready { image: image.clone() },
            None => ImageSource::Built {
                dockerfile: settings.dockerfile.clone(),
                base_image: settings.base_image.clone(),
            },
        };
        Self { source, one_gets_it: Mutex::new(()) }
    }

    /// The image's name. For a built image, it contains a hash of everything that it is built from, so an
    /// image with this name is always up to date.
    async fn name(&self) -> Result<String, ComputeCause> {
        match &self.source {
            ImageSource::Ready { image } => Ok(image.clone()),
            ImageSource::Built { dockerfile, base_image } => {
                Ok(name_of_built(&read_dockerfile(dockerfile.as_ref()).await?, base_image))
            }
        }
    }

    async fn ensure(&self, client: &DockerClient) -> Result<(), ComputeCause> {
        let _one = self.one_gets_it.lock().await;
        let name = self.name().await?;
        if is_here(client, &name).await? {
            return Ok(());
        }
        let got = match &self.source {
            ImageSource::Ready { image } => {
                let arguments = ["pull", "--quiet", image];
                client.run(DockerCommand::new(&arguments).timeout(GET_TIMEOUT)).await
            }
            ImageSource::Built { dockerfile, base_image } => {
                let text = read_dockerfile(dockerfile.as_ref()).await?;
                let base = format!("BASE={base_image}");
                let arguments = ["build", "--quiet", "--tag", &name, "--build-arg", &base, "-"];
                let call =
                    DockerCommand::new(&arguments).input(text.as_bytes()).timeout(GET_TIMEOUT);
                client.run(call).await
            }
        };
        let Err(error) = got else { return Ok(()) };
        Err(ComputeCause::Docker(match error.refusal() {
            Some(why) => DockerError::ImageUnavailable {
                image: name,
                message: without_deprecation_notice(why).to_owned(),
            },
            None => error,
        }))
    }

    /// For people: its name and whether the engine has it.
    async fn describe(&self, client: &DockerClient) -> Result<String, ComputeCause> {
        let name = self.name().await?;
        let state = match (&self.source, is_here(client, &name).await?) {
            (_, true) => "is ready",
            (ImageSource::Ready { .. }, false) => "will be pulled",
            (ImageSource::Built { .. }, false) => "will be built",
        };
        Ok(format!("image {name} {state}"))
    }
}

/// Without `buildx`, the output of `docker build` begins with a paragraph that would hide the cause of a failure.
fn without_deprecation_notice(output: &str) -> &str {
    match output.split_once("\n\n") {
        Some((notice, rest)) if notice.starts_with("DEPRECATED:") => rest,
        _ => output,
    }
}

async fn is_here(client: &DockerClient, name: &str) -> Result<bool, ComputeCause> {
    let arguments = ["image", "inspect", name];
    let found: Vec<Value> = client.inspect(DockerCommand::new(&arguments)).await?;
    Ok(!found.is_empty())
}

async fn read_dockerfile(path: Option<&PathBuf>) -> Result<String, ComputeCause> {
    match path {
        None => Ok(DOCKERFILE.to_owned()),
        Some(path) => tokio::fs::read_to_string(path)
            .await
            .map_err(|source| ComputeCause::io("read", path, source)),
    }
}

fn name_of_built(dockerfile: &str, base_image: &str) -> String {
    let digest = Sha256::new().chain_update(base_image).chain_update([0]).chain_update(dockerfile);
    let digest = HEXLOWER.encode(&digest.finalize());
    format!("raptor-machine:{}", &digest[..16])
}

#[cfg(test)]
mod tests;
