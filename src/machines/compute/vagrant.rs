//! The `vagrant` driver. Vagrant creates the machines, with any of its providers.
//!
//! Each machine has a directory that is named after its request id, in which Vagrant keeps its
//! state. The machine is found and destroyed through that directory. Dropping a future does not
//! interrupt `vagrant up`, because its result would then be unknown. The next caller waits for it
//! instead.

mod boxes;
mod definition;
mod output;
mod project;
mod provider;
mod settings;

use std::env::consts::ARCH;
use std::fs::{self, File};
use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use futures_util::{StreamExt as _, stream};
use raptor_model::data_marker::DataMarker;
use raptor_model::timeouts::SSHD_GREETING_TIMEOUT;
use raptor_model::{ClusterId, Machine, MachineSpec, RequestId};
use raptor_sys::docker::DockerError;
use raptor_sys::error::SystemError;
use raptor_sys::process::{ProcessGroup, ProcessStat, is_installed, last_lines};
use raptor_sys::sync::lock;
use rustix::process::Signal;
use serde_json::Value;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::sync::OnceCell;

use crate::compute::docker::DockerDriver;
use crate::compute::docker::settings::DockerSettings;
use crate::compute::local::lock_machines;
use crate::compute::vagrant::boxes::{BoxChoice, BoxState, CATALOGS_URL};
use crate::compute::vagrant::definition::{DockerHostFacts, HostFacts, vagrant_json};
use crate::compute::vagrant::output::{Failure, MACHINE_READABLE, Output};
use crate::compute::vagrant::project::{Project, SshAddress};
use crate::compute::vagrant::provider::{DOCKER, LIBVIRT, Provider};
use crate::compute::{Availability, ComputeCause, ComputeError, Driver, FailedStep};

pub use settings::VagrantSettings;

/// The maximum number of runs of a command that fails with [`Failure::ContainerInspection`].
const INSPECTION_TRIES_MAX: u32 = 5;

/// The name of the step that chooses Vagrant's provider, for error messages.
const CHOOSE_STEP: &str = "find a usable provider";

/// The name of the step that finds and downloads a machine's box, for error messages.
const BOX_STEP: &str = "get its box";

const CHECKSUM_HINT: &str = "the download was damaged or altered, and has been deleted: try again, \
                             and tell the box's publisher if it fails again";

/// The timeout for Vagrant commands that only read information.
const QUERY_TIMEOUT: Duration = Duration::from_secs(60);

/// How long Vagrant may clean up after `SIGINT` before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// The interval between two attempts while another Vagrant process is working on the same machine.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);

const CONCURRENT_CHECKS: usize = 16;

/// The maximum number of bytes to keep from the end of a Vagrant log.
const LOG_SIZE_MAX: usize = 64 * 1024;

/// The driver that creates machines by running Vagrant.
#[derive(Debug)]
pub struct VagrantDriver {
    compute_type: String,
    /// The directory that contains one Vagrant project for each machine.
    root: PathBuf,
    settings: VagrantSettings,
    /// The Vagrant provider for new machines, which is chosen on first use.
    provider: OnceCell<Provider>,
    /// The architecture of this host, and therefore of its machines, such as `x86_64`.
    architecture: &'static str,
    /// The user's own `VAGRANT_HOME`, whose boxes and plug-ins raptor shares.
    users_home: Option<PathBuf>,
    /// The URL of the directory with the catalogs of the default box's publisher.
    catalogs_url: String,
    /// The driver that prepares the image for Vagrant's `docker` provider, and waits for its containers to boot.
    docker: DockerDriver,
    /// The Vagrant processes that this driver has started, with the request of each. Some may have exited.
    working: Mutex<Vec<(RequestId, ProcessStat)>>,
}

impl VagrantDriver {
    /// Creates the driver for `compute_type`. The directory `root` is created when it is first needed.
    pub fn new(compute_type: &str, settings: VagrantSettings, root: &Path) -> Self {
        let own_image = settings.provider_settings.get("image").and_then(Value::as_str);
        let image = own_image.map(str::to_owned).or_else(|| settings.docker.image.clone());
        // Vagrant always runs `docker`, even if the compute type `docker` uses another client.
        let docker =
            DockerSettings { program: DOCKER.to_owned(), image, ..settings.docker.clone() };
        Self {
            compute_type: compute_type.to_owned(),
            root: root.to_owned(),
            settings,
            provider: OnceCell::new(),
            architecture: ARCH,
            users_home: project::user_vagrant_home(),
            catalogs_url: CATALOGS_URL.to_owned(),
            docker: DockerDriver::new(compute_type, docker),
            working: Mutex::default(),
        }
    }

    /// Prepares the directory to use as `VAGRANT_HOME`. Returns `None` if that fails, and Vagrant then uses the user's.
    fn home(&self) -> Option<PathBuf> {
        // Every agent checks this driver, which must leave nothing on a machine without Vagrant.
        if !is_installed(&self.settings.program) {
            return None;
        }
        let prepared = project::prepare_vagrant_home(&self.root, self.users_home.as_ref()?);
        prepared.inspect_err(|cause| tracing::warn!(%cause, "the user's VAGRANT_HOME is used")).ok()
    }

    /// Builds a Vagrant command that runs in `directory` and in its own process group.
    fn command(&self, directory: &Path, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.settings.program);
        command
            .args(arguments)
            .current_dir(directory)
            .envs(raptor_sys::http::Environment::current().variables())
            .env("VAGRANT_CHECKPOINT_DISABLE", "1")
            .envs(self.settings.provider.as_ref().map(|name| ("VAGRANT_DEFAULT_PROVIDER", name)))
            .envs(self.home().map(|home| ("VAGRANT_HOME", home)))
            .env_remove("VAGRANT_CWD")
            .env_remove("VAGRANT_VAGRANTFILE")
            .env_remove("VAGRANT_DOTFILE_PATH")
            .stdin(Stdio::null())
            .process_group(0);
        command
    }

    fn cannot_run(&self, source: io::Error) -> ComputeCause {
        SystemError::cannot_run(&self.settings.program, source).into()
    }

    /// Runs a short Vagrant command that changes nothing, and returns its standard output.
    async fn query(&self, directory: &Path, arguments: &[&str]) -> Result<String, ComputeCause> {
        let command = format!("vagrant {}", arguments[0]);
        let mut call = self.command(directory, arguments);
        call.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let timed = tokio::time::timeout(QUERY_TIMEOUT, call.output()).await;
        let Ok(result) = timed else {
            return Err(ComputeCause::timed_out(format!("`{command}`"), QUERY_TIMEOUT));
        };
        let output = result.map_err(|source| self.cannot_run(source))?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        let printed = [output.stdout, output.stderr].concat();
        let stderr = last_lines(Output::parse(&String::from_utf8_lossy(&printed)).text.as_bytes());
        Err(ComputeCause::System(SystemError::Command {
            command,
            exit_code: output.status.code(),
            stderr,
        }))
    }

    /// Runs a Vagrant command that changes a machine or adds its box, and returns the last of its messages.
    ///
    /// The command keeps running even if this future is dropped. It is retried while another Vagrant process is
    /// working on the same machine.
    async fn run_action(
        &self,
        project: &Project,
        arguments: &[&str],
    ) -> Result<String, ComputeCause> {
        let command = format!("vagrant {}", arguments[0]);
        let after = self.settings.create_timeout();
        let deadline = Instant::now() + after;
        let mut inspection_tries = 1;
        loop {
            let log = project.new_log_path(arguments[0])?;
            let file =
                File::create(&log).map_err(|source| ComputeCause::io("write", &log, source))?;
            let copy =
                file.try_clone().map_err(|source| ComputeCause::io("write", &log, source))?;
            let mut call = self.command(&project.directory, arguments);
            call.arg(MACHINE_READABLE);
            // The output goes to a file, so that Vagrant can continue after raptor exits.
            let mut child =
                call.stdout(file).stderr(copy).spawn().map_err(|source| self.cannot_run(source))?;
            self.track_process(project.record.request_id, &child);
            let left = deadline.saturating_duration_since(Instant::now());
            let Ok(ended) = tokio::time::timeout(left, child.wait()).await else {
                // Send `SIGINT` first, because Vagrant cleans up when it is interrupted.
                if let Some(group) = ProcessGroup::of(&child) {
                    group.terminate(&mut child, Signal::INT, STOP_TIMEOUT).await;
                }
                return Err(ComputeCause::timed_out(format!("`{command}`"), after));
            };
            let status = ended.map_err(|source| self.cannot_run(source))?;
            let output = Output::parse(&read_log_tail(&log));
            let _ = fs::remove_file(&log);
            if status.success() {
                return Ok(output.text);
            }

            let stderr = last_lines(output.explanation().as_bytes());
            let exit_code = status.code();
            let error = SystemError::Command { command: command.clone(), exit_code, stderr };
            let with_hint = |hint| ComputeCause::Vagrant { problem: error.to_string(), hint };
            match output.failure() {
                Failure::Busy => {}
                Failure::ContainerInspection if inspection_tries < INSPECTION_TRIES_MAX => {
                    inspection_tries += 1;
                }
                Failure::BoxExists => return Ok(output.text),
                Failure::BoxUnavailable => return Err(with_hint(self.box_hint())),
                Failure::ChecksumMismatch => return Err(with_hint(CHECKSUM_HINT.to_owned())),
                Failure::ContainerInspection | Failure::Other => return Err(error.into()),
            }
            tokio::time::sleep(BUSY_INTERVAL).await;
        }
    }

    /// Records that `child` is working on the machine of `request_id`, so that it can be interrupted even if the
    /// future that started it has been dropped.
    fn track_process(&self, request_id: RequestId, child: &Child) {
        let id = child.id().and_then(|id| i32::try_from(id).ok());
        if let Some(leader) = id.and_then(ProcessStat::read) {
            let mut working = lock(&self.working);
            working.push((request_id, leader));
        }
    }

    /// Returns the Vagrant processes that are still working on the machine of `request_id`.
    fn running_processes(&self, request_id: RequestId) -> Vec<ProcessStat> {
        let mut working = lock(&self.working);
        working.retain(|(_, leader)| {
            let seen = ProcessStat::read(leader.pid).filter(|seen| !seen.ended);
            seen.is_some_and(|seen| seen.start_ticks == leader.start_ticks)
        });
        let for_request = working.iter().filter(|(other, _)| *other == request_id);
        for_request.map(|(_, leader)| *leader).collect()
    }

    /// Boots the machine of `project` with `vagrant up`, unless its sshd is already reachable.
    async fn boot(&self, project: &Project) -> Result<Machine, FailedStep> {
        if let Some(endpoint) = project.saved_ssh_address()
            && is_sshd_reachable(&endpoint).await
        {
            return Ok(project.to_machine(Some(endpoint), true));
        }

        // Always provision: an earlier run may have been killed, and provisioning prints the host
        // key.
        let mut arguments = vec!["up", "--provision"];
        let definition = project.definition();
        if let Some(provider) = definition["provider"].as_str() {
            arguments.extend(["--provider", provider]);
        }
        let up = self.run_action(project, &arguments).await;
        let up = up.map_err(|cause| FailedStep::new("boot it", cause))?;

        let host_keys = match project.container_id() {
            Some(id) if definition["runs_boot_script"] == true => self
                .docker
                .wait_for_sshd(&id)
                .await
                .map_err(|cause| FailedStep::new("boot it", cause))?,
            _ => project::host_keys_in(&up),
        };

        let step = "read its SSH address";
        let ssh_config = self.query(&project.directory, &["ssh-config", "--no-tty"]).await;
        let ssh_config = ssh_config.map_err(|cause| FailedStep::new(step, cause))?;
        let endpoint = SshAddress::parse_ssh_config(&ssh_config, host_keys).ok_or_else(|| {
            let command = "vagrant ssh-config".to_owned();
            FailedStep::new(
                step,
                ComputeCause::System(SystemError::Command {
                    command,
                    exit_code: Some(0),
                    stderr: last_lines(ssh_config.as_bytes()),
                }),
            )
        })?;
        project.save_ssh_address(&endpoint).map_err(|cause| FailedStep::new(step, cause))?;
        Ok(project.to_machine(Some(endpoint), true))
    }

    /// Prepares the image, and gathers the other facts about this host that Vagrant's `docker` provider needs.
    async fn container_facts(&self) -> Result<DockerHostFacts, ComputeCause> {
        let provider_settings = &self.settings.provider_settings;
        let is_built = provider_settings.contains_key("build_dir")
            || provider_settings.contains_key("git_repo");
        let image = if is_built { None } else { Some(self.docker.ensure_image().await?) };
        let free = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|free| free.local_addr());
        let port =
            free.map_err(|source| ComputeCause::io("listen on", "127.0.0.1", source))?.port();
        // On other systems the engine runs in a virtual machine, which has both TUN devices and
        // IPv6.
        let has = |path: &str| !cfg!(target_os = "linux") || Path::new(path).exists();
        let allows_interface = has("/dev/net/tun") && has("/proc/sys/net/ipv6");
        Ok(DockerHostFacts { image, port, allows_interface })
    }

    /// Adds a hint about the relevant settings to the error of a failed creation. The hint cannot point to the
    /// machine's directory, because that is about to be removed.
    fn with_hint(&self, cause: ComputeCause) -> ComputeCause {
        let setting_path = format!("compute_types.{}", self.compute_type);
        let provider = self.provider.get().map_or("", |provider| provider.name.as_str());
        let hint = match &cause {
            ComputeCause::Docker(DockerError::ImageUnavailable { .. })
            | ComputeCause::DidNotBoot { .. } => format!(
                "run `raptor config set {setting_path}.provider_settings.image NAME` to choose another \
                 image; the image needs /bin/sh, ssh-keygen and sshd (`docker image ls` lists the local \
                 images)"
            ),
            ComputeCause::System(SystemError::TimedOut { .. }) => {
                format!("if it only needs more time, raise {setting_path}.create_timeout_ms")
            }
            ComputeCause::System(SystemError::Command { .. }) => match provider {
                DOCKER if self.settings.starts_own_sshd() => format!(
                    "with `has_ssh` or `cmd` in {setting_path}.provider_settings, the image must start sshd and \
                     accept Vagrant's key; without them raptor sets up the login"
                ),
                DOCKER => format!("check {setting_path}.provider_settings"),
                LIBVIRT => {
                    format!("check {setting_path}.box and that you are in the group libvirt")
                }
                _ => format!("check {setting_path}.box and {setting_path}.provider_settings"),
            },
            _ => return cause,
        };
        ComputeCause::Vagrant { problem: cause.to_string(), hint }
    }

    /// Gathers the facts about this host that the definition of a machine of `provider` depends on.
    async fn host_facts(&self, provider: &Provider) -> Result<HostFacts, FailedStep> {
        let mut host =
            HostFacts { architecture: self.architecture, container: None, firmware: None };
        if provider.name == DOCKER {
            let container = self.container_facts().await;
            host.container =
                Some(container.map_err(|cause| FailedStep::new("get its image", cause))?);
        }
        if provider.name == LIBVIRT && self.architecture == "aarch64" {
            let firmware = self.arm_firmware().await;
            host.firmware =
                firmware.map_err(|cause| FailedStep::new("find its firmware", cause))?;
        }
        Ok(host)
    }

    async fn create_machine(&self, spec: &MachineSpec) -> Result<Machine, FailedStep> {
        let provider =
            self.provider().await.map_err(|cause| FailedStep::new(CHOOSE_STEP, cause))?;
        let host = self.host_facts(provider).await?;

        let box_step = |cause| FailedStep::new(BOX_STEP, cause);
        let box_lock = match provider.name.as_str() {
            DOCKER => None,
            _ => Some(self.lock_boxes().await.map_err(box_step)?),
        };
        let choice = self.choose_box(&provider.name).await.map_err(box_step)?;
        let box_name = choice.as_ref().map(|choice| choice.name.as_str());
        let definition = vagrant_json(spec, &self.settings, provider, &host, box_name);
        let project = self.create_project(spec, &definition).await?;
        if let Some(BoxChoice { name, state: BoxState::InCatalog(catalog) }) = &choice {
            let added = self.add_published_box(&project, name, catalog, &provider.name).await;
            added.map_err(box_step)?;
        }

        // Boot alone if `vagrant up` still has to download the box, or to upload it to libvirt.
        let boots_alone = choice.is_some_and(|choice| match choice.state {
            BoxState::LeftToVagrant => true,
            BoxState::InCatalog(_) => provider.name == LIBVIRT,
            BoxState::Installed => provider.name == LIBVIRT && !project.has_booted_twin(&self.root),
        });
        if !boots_alone {
            drop(box_lock);
        }
        self.boot(&project).await
    }

    async fn create_project(
        &self,
        spec: &MachineSpec,
        definition: &Value,
    ) -> Result<Project, FailedStep> {
        let step = "create its directory";
        let project = {
            let lock =
                lock_machines(&self.root).await.map_err(|cause| FailedStep::new(step, cause))?;
            let result = Project::find_or_create(&self.root, spec, definition, &lock);
            result.map_err(|cause| FailedStep::new(step, cause))?
        };
        if project.record.cluster != spec.cluster {
            let holder = project.directory.display().to_string();
            return Err(FailedStep::new(step, ComputeCause::NameTaken { holder }));
        }
        Ok(project)
    }

    async fn remove(&self, machine: &Machine) -> Result<(), ComputeCause> {
        let Some(project) = Project::find(&self.root, machine.request_id)? else { return Ok(()) };
        if project.record.cluster != machine.cluster {
            return Ok(());
        }
        // A running `vagrant up` cleans up when it is interrupted. The machine can be destroyed
        // after that.
        for leader in self.running_processes(machine.request_id) {
            if let Some(group) = ProcessGroup::led_by(leader.pid) {
                group.signal(Signal::INT);
            }
        }
        let arguments = ["destroy", "--force"];
        let mut destroyed = self.run_action(&project, &arguments).await;
        // Vagrant stops a container and then removes it. That fails if the container has `--rm`,
        // because the engine is removing it already.
        if destroyed.is_err()
            && let Some(container) = project.container_id()
            && self.docker.remove_container(&container).await.is_ok()
        {
            destroyed = self.run_action(&project, &arguments).await;
        }
        // If nothing was ever created, a missing provider does not matter.
        if project.has_machine() {
            destroyed.map_err(|cause| with_directory_hint(cause, &project))?;
        }
        let lock = lock_machines(&self.root).await?;
        project.remove(&self.root, &lock)
    }

    async fn machine_of(&self, project: Project) -> Machine {
        let endpoint = project.saved_ssh_address();
        let running = match &endpoint {
            Some(endpoint) => is_sshd_reachable(endpoint).await,
            None => false,
        };
        project.to_machine(endpoint, running)
    }
}

/// Returns whether an sshd at `endpoint` sends its banner. Asking Vagrant for the machine's state instead would
/// take two seconds of CPU time.
async fn is_sshd_reachable(endpoint: &SshAddress) -> bool {
    let destination = &endpoint.destination;
    let address = (destination.host.as_str(), destination.port.unwrap_or(22));
    let greeting = async {
        let mut stream = TcpStream::connect(address).await.ok()?;
        let mut start = [0; 4];
        stream.read_exact(&mut start).await.ok()?;
        Some(start)
    };
    let greeting = tokio::time::timeout(SSHD_GREETING_TIMEOUT, greeting).await;
    greeting.ok().flatten().as_ref() == Some(b"SSH-")
}

/// Adds a hint to the error of a failed Vagrant command, which says in which directory the user can repeat it.
fn with_directory_hint(cause: ComputeCause, project: &Project) -> ComputeCause {
    let ComputeCause::System(SystemError::Command { command, .. }) = &cause else { return cause };
    let hint = format!("run `{command}` in {} to see more", project.directory.display());
    ComputeCause::Vagrant { problem: cause.to_string(), hint }
}

fn read_log_tail(log: &Path) -> String {
    let bytes = fs::read(log).unwrap_or_default();
    let start = bytes.len().saturating_sub(LOG_SIZE_MAX);
    String::from_utf8_lossy(&bytes[start..]).into_owned()
}

#[async_trait]
impl Driver for VagrantDriver {
    fn name(&self) -> &str {
        &self.compute_type
    }

    async fn title(&self) -> String {
        match self.provider().await {
            Ok(provider) => format!("{}, {provider}", self.compute_type),
            Err(_) => self.compute_type.clone(),
        }
    }

    async fn check(&self) -> Result<Availability, ComputeError> {
        let output = self.query(Path::new("/"), &["--version"]).await;
        let version = output.map_err(|cause| self.error(None, "run Vagrant", cause))?;
        let provider =
            self.provider().await.map_err(|cause| self.error(None, CHOOSE_STEP, cause))?;
        Ok(Availability { summary: format!("{}, {provider}", version.trim()) })
    }

    async fn makes_containers(&self) -> bool {
        self.provider().await.is_ok_and(|provider| provider.name == DOCKER)
    }

    async fn scope(&self) -> Result<String, ComputeError> {
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        Ok(format!("{host}:{}", self.root.display()))
    }

    async fn create(&self, spec: &MachineSpec) -> Result<Machine, ComputeError> {
        let result = self.create_machine(spec).await;
        result.map_err(|FailedStep { step, cause }| {
            self.error(Some(&spec.name), step, self.with_hint(cause))
        })
    }

    async fn find(&self, request_id: RequestId) -> Result<Option<Machine>, ComputeError> {
        let found = Project::find(&self.root, request_id);
        let found = found.map_err(|cause| self.error(None, "find a machine", cause))?;
        match found {
            Some(project) => Ok(Some(self.machine_of(project).await)),
            None => Ok(None),
        }
    }

    async fn list(&self, cluster: ClusterId) -> Result<Vec<Machine>, ComputeError> {
        let found = Project::all(&self.root);
        let found = found.map_err(|cause| self.error(None, "list the machines", cause))?;
        let ours = found.into_iter().filter(|project| project.record.cluster == cluster);
        let checks = stream::iter(ours).map(|project| self.machine_of(project));
        Ok(checks.buffered(CONCURRENT_CHECKS).collect().await)
    }

    async fn power_on(&self, machine: &Machine) -> Result<bool, ComputeError> {
        let to_error = |step, cause| self.error(Some(&machine.name), step, cause);
        let found = Project::find(&self.root, machine.request_id);
        if let Some(project) = found.map_err(|cause| to_error("look for it", cause))? {
            self.boot(&project).await.map_err(|FailedStep { step, cause }| {
                to_error(step, with_directory_hint(cause, &project))
            })?;
        }
        Ok(true)
    }

    async fn destroy(&self, machine: &Machine) -> Result<(), ComputeError> {
        let done = self.remove(machine).await;
        done.map_err(|cause| self.error(Some(&machine.name), "destroy it", cause))
    }

    async fn data_markers(
        &self,
        machine: &Machine,
    ) -> Result<Option<Vec<DataMarker>>, ComputeError> {
        let to_error = |cause| self.error(Some(&machine.name), "look for its data", cause);
        let project = Project::find(&self.root, machine.request_id).map_err(to_error)?;
        match project.and_then(|project| project.container_id()) {
            Some(container) => {
                self.docker.read_data_markers(&container).await.map(Some).map_err(to_error)
            }
            None => Ok(None),
        }
    }
}

#[cfg(test)]
mod tests;
