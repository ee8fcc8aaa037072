//! Driver `vagrant`: Vagrant creates the machines, with any of its providers.
//!
//! Each machine has a folder named by its request id, in which Vagrant keeps its state. The machine is found
//! and destroyed through that folder. `vagrant up` is never interrupted, since its result would then be
//! unknown; the next caller waits for it.

mod definition;
mod project;
mod provider;

use std::env::consts::ARCH;
use std::fs::{self, File};
use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use futures_util::{StreamExt, stream};
use raptor_model::data_note::DataNote;
use raptor_model::{ClusterId, Machine, MachineSpec, RequestId};
use raptor_sys::docker::DockerError;
use raptor_sys::error::SystemError;
use raptor_sys::process::{ProcessGroup, ProcessStat, last_lines};
use raptor_sys::sync::lock;
use rustix::process::Signal;
use serde::Deserialize;
use serde_json::{Map, Value};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::sync::OnceCell;

use crate::compute::docker::{DockerDriver, DockerSettings};
use crate::compute::local::lock_machines;
use crate::compute::vagrant::definition::{ContainerFacts, default_box, definition};
use crate::compute::vagrant::project::{Project, SshAddress};
use crate::compute::vagrant::provider::{DOCKER, LIBVIRT, Provider};
use crate::compute::{Availability, ComputeCause, ComputeError, Driver};

/// How often `vagrant up` may run if containers of others disappear meanwhile.
const UP_TRIES_MAX: u32 = 5;

const CHOOSE_STEP: &str = "find a usable provider";

const TIMEOUT: Duration = Duration::from_secs(60);
const GREETING_TIMEOUT: Duration = Duration::from_secs(3);
/// How long Vagrant may clean up after Ctrl-C before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// Time between two attempts while another Vagrant works on the same machine.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
const CONCURRENT_CHECKS: usize = 16;
/// Vagrant's messages for a machine, and for a box, that another Vagrant works on (2.2 to 2.4). The last is
/// Docker's for a container with `--rm`, which `vagrant destroy` first stops and then removes.
const BUSY: [&str; 3] = [
    "is already executing an action on the machine",
    "location already in progress",
    "is already in progress",
];
/// Most bytes to read from the end of a log.
const LOG_SIZE_MAX: usize = 64 * 1024;

#[derive(Debug)]
pub struct VagrantDriver {
    compute_type: String,
    root: PathBuf,
    settings: VagrantSettings,
    provider: OnceCell<Provider>,
    /// Two Vagrants would download a box into the same file.
    download: tokio::sync::Mutex<()>,
    /// Gets the image for the provider `docker`, and watches its containers boot.
    docker: DockerDriver,
    /// Process group leaders that work on machines. Some may have ended.
    working: Mutex<Vec<(RequestId, ProcessStat)>>,
}

impl VagrantDriver {
    /// Opens `compute_type` with the folder `root`, which is created when first needed.
    pub fn new(compute_type: &str, settings: VagrantSettings, root: &Path) -> Self {
        let own = settings.provider_settings.get("image").and_then(Value::as_str);
        let image = own.map(str::to_owned).or_else(|| settings.docker.image.clone());
        // Vagrant knows no other client.
        let docker =
            DockerSettings { program: DOCKER.to_owned(), image, ..settings.docker.clone() };
        Self {
            compute_type: compute_type.to_owned(),
            root: root.to_owned(),
            settings,
            provider: OnceCell::new(),
            download: tokio::sync::Mutex::default(),
            docker: DockerDriver::new(compute_type, docker),
            working: Mutex::default(),
        }
    }

    /// The folder for `VAGRANT_HOME`. None if it cannot be created: then Vagrant uses the user's own.
    fn home(&self) -> Option<PathBuf> {
        let prepared = project::prepare_home(&self.root, &project::users_home()?);
        prepared.inspect_err(|cause| tracing::warn!(%cause, "the user's VAGRANT_HOME is used")).ok()
    }

    /// A Vagrant command with plain output, in a process group of its own.
    fn command(&self, folder: &Path, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.settings.program);
        command
            .args(arguments)
            .current_dir(folder)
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

    async fn ask(&self, folder: &Path, arguments: &[&str]) -> Result<String, ComputeCause> {
        let command = format!("vagrant {}", arguments[0]);
        let mut call = self.command(folder, arguments);
        call.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let timed = tokio::time::timeout(TIMEOUT, call.output()).await;
        let Ok(answered) = timed else {
            return Err(ComputeCause::timed_out(format!("`{command}`"), TIMEOUT));
        };
        let output = answered.map_err(|source| self.cannot_run(source))?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        let stderr = last_lines(&[output.stdout, output.stderr].concat());
        Err(ComputeCause::System(SystemError::Command {
            command,
            exit_code: output.status.code(),
            stderr,
        }))
    }

    /// Runs Vagrant on a machine until it ends, even if the caller is gone. If another Vagrant works on that
    /// machine, it waits. Returns the output.
    async fn act(&self, project: &Project, arguments: &[&str]) -> Result<String, ComputeCause> {
        let command = format!("vagrant {}", arguments[0]);
        let after = self.settings.create_timeout();
        let deadline = Instant::now() + after;
        loop {
            let log = project.log_file(arguments[0])?;
            let file =
                File::create(&log).map_err(|source| ComputeCause::io("write", &log, source))?;
            let copy =
                file.try_clone().map_err(|source| ComputeCause::io("write", &log, source))?;
            let mut call = self.command(&project.folder, arguments);
            // Into a file, so that it can continue after this process ends.
            let mut child =
                call.stdout(file).stderr(copy).spawn().map_err(|source| self.cannot_run(source))?;
            self.note(project.record.request_id, &child);
            let left = deadline.saturating_duration_since(Instant::now());
            let Ok(ended) = tokio::time::timeout(left, child.wait()).await else {
                // Vagrant cleans up after Ctrl-C.
                if let Some(group) = ProcessGroup::of(&child) {
                    group.end(&mut child, Signal::INT, STOP_TIMEOUT).await;
                }
                return Err(ComputeCause::timed_out(format!("`{command}`"), after));
            };
            let status = ended.map_err(|source| self.cannot_run(source))?;
            let stderr = end_of(&log);
            let _ = fs::remove_file(&log);
            if status.success() {
                return Ok(stderr);
            }
            let words = stderr.split_whitespace().collect::<Vec<_>>().join(" ");
            if !BUSY.iter().any(|busy| words.contains(busy)) {
                // Vagrant quotes a failed program after its arguments, which may be a whole script.
                let quoted = stderr.rsplit_once("\nStderr: ").map(|(_, quoted)| quoted);
                let quoted = quoted.map(|quoted| quoted.trim_end().trim_end_matches("Stdout:"));
                let quoted = quoted.filter(|quoted| !quoted.trim().is_empty());
                let stderr = last_lines(quoted.unwrap_or(&stderr).as_bytes());
                return Err(ComputeCause::System(SystemError::Command {
                    command,
                    exit_code: status.code(),
                    stderr,
                }));
            }
            tokio::time::sleep(BUSY_INTERVAL).await;
        }
    }

    /// Remembers a process that works on a machine, in case nobody waits for it any more.
    fn note(&self, request_id: RequestId, child: &Child) {
        let id = child.id().and_then(|id| i32::try_from(id).ok());
        if let Some(leader) = id.and_then(ProcessStat::read) {
            let mut working = lock(&self.working);
            working.push((request_id, leader));
        }
    }

    /// The processes that still work on a machine.
    fn at_work(&self, request_id: RequestId) -> Vec<ProcessStat> {
        let mut working = lock(&self.working);
        working.retain(|(_, leader)| {
            let seen = ProcessStat::read(leader.pid).filter(|seen| !seen.ended);
            seen.is_some_and(|seen| seen.start_ticks == leader.start_ticks)
        });
        let of_it = working.iter().filter(|(other, _)| *other == request_id);
        of_it.map(|(_, leader)| *leader).collect()
    }

    /// Boots the machine in its folder, unless its sshd answers already.
    async fn boot(&self, project: &Project) -> Result<Machine, (&'static str, ComputeCause)> {
        if let Some(endpoint) = project.endpoint()
            && greets(&endpoint).await
        {
            return Ok(project.machine(Some(endpoint), true));
        }
        // Always provision: an earlier run may have been killed, and provisioning prints the host key.
        let mut arguments = vec!["up", "--no-tty", "--no-color", "--provision"];
        let definition = project.definition();
        if let Some(provider) = definition["provider"].as_str() {
            arguments.extend(["--provider", provider]);
        }
        let mut up = self.act(project, &arguments).await;
        // The provider `docker` inspects every container that it listed, and one may disappear in between.
        let mut tries = 1;
        while let Err(ComputeCause::System(SystemError::Command { stderr, .. })) = &up
            && stderr.contains("No such object")
            && tries < UP_TRIES_MAX
        {
            tries += 1;
            up = self.act(project, &arguments).await;
        }
        let up = up.map_err(|cause| ("boot it", cause))?;
        let host_keys = match project.container() {
            Some(id) if definition["runs_boot_script"] == true => {
                self.docker.wait_for_sshd(&id).await.map_err(|cause| ("boot it", cause))?
            }
            _ => project::host_keys_in(&up),
        };
        let step = "read its SSH address";
        let ssh_config = self.ask(&project.folder, &["ssh-config", "--no-tty"]).await;
        let ssh_config = ssh_config.map_err(|cause| (step, cause))?;
        let endpoint = SshAddress::read(&ssh_config, host_keys).ok_or_else(|| {
            let command = "vagrant ssh-config".to_owned();
            (
                step,
                ComputeCause::System(SystemError::Command {
                    command,
                    exit_code: Some(0),
                    stderr: last_lines(ssh_config.as_bytes()),
                }),
            )
        })?;
        project.keep(&endpoint).map_err(|cause| (step, cause))?;
        Ok(project.machine(Some(endpoint), true))
    }

    async fn container_facts(&self) -> Result<ContainerFacts, ComputeCause> {
        let own = &self.settings.provider_settings;
        let is_built = own.contains_key("build_dir") || own.contains_key("git_repo");
        let image = if is_built { None } else { Some(self.docker.ready_image().await?) };
        let free = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|free| free.local_addr());
        let port =
            free.map_err(|source| ComputeCause::io("listen on", "127.0.0.1", source))?.port();
        // On other systems the engine runs in a virtual machine, which has both.
        let has = |path: &str| !cfg!(target_os = "linux") || Path::new(path).exists();
        let allows_interface = has("/dev/net/tun") && has("/proc/sys/net/ipv6");
        Ok(ContainerFacts { image, port, allows_interface })
    }

    /// Gives a failed creation a hint that names settings: the machine's folder is about to be removed.
    fn with_hint(&self, cause: ComputeCause) -> ComputeCause {
        let own = format!("compute_types.{}", self.compute_type);
        let provider = self.provider.get().map_or("", |provider| provider.name.as_str());
        let hint = match &cause {
            ComputeCause::Docker(DockerError::ImageUnavailable { .. })
            | ComputeCause::DidNotBoot { .. } => format!(
                "`raptor config set {own}.provider_settings.image NAME` chooses another image; it \
                 needs /bin/sh, ssh-keygen and sshd (`docker image ls` lists the local ones)"
            ),
            ComputeCause::System(SystemError::TimedOut { .. }) => {
                format!("if it only needs more time, raise {own}.create_timeout_ms")
            }
            ComputeCause::System(SystemError::Command { .. }) => match provider {
                DOCKER if self.settings.starts_own_sshd() => format!(
                    "with `has_ssh` or `cmd` in {own}.provider_settings, the image must start sshd and \
                     accept Vagrant's key; without them raptor sets up the login"
                ),
                DOCKER => format!("check {own}.provider_settings"),
                LIBVIRT => format!("check {own}.box and that you are in the group libvirt"),
                _ => format!("check {own}.box and {own}.provider_settings"),
            },
            _ => return cause,
        };
        ComputeCause::Vagrant { problem: cause.to_string(), hint }
    }

    async fn make(&self, spec: &MachineSpec) -> Result<Machine, (&'static str, ComputeCause)> {
        let provider = self.provider().await.map_err(|cause| (CHOOSE_STEP, cause))?;
        let container = match provider.name.as_str() {
            DOCKER => Some(self.container_facts().await.map_err(|cause| ("get its image", cause))?),
            _ => None,
        };
        let definition = definition(spec, &self.settings, provider, container.as_ref(), ARCH);
        let step = "create its folder";
        let project = {
            let lock = lock_machines(&self.root).await.map_err(|cause| (step, cause))?;
            let made = Project::make(&self.root, spec, &definition, &lock);
            made.map_err(|cause| (step, cause))?
        };
        if project.record.cluster != spec.cluster {
            let holder = project.folder.display().to_string();
            return Err((step, ComputeCause::NameTaken { holder }));
        }
        let turn = self.download.lock().await;
        let _turn = definition["box"].as_str().is_some_and(project::lacks_box).then_some(turn);
        self.boot(&project).await
    }

    async fn remove(&self, machine: &Machine) -> Result<(), ComputeCause> {
        let Some(project) = Project::find(&self.root, machine.request_id)? else { return Ok(()) };
        if project.record.cluster != machine.cluster {
            return Ok(());
        }
        // A running `vagrant up` cleans up when it is asked to end. Then we can destroy the machine.
        for leader in self.at_work(machine.request_id) {
            if let Some(group) = ProcessGroup::led_by(leader.pid) {
                group.signal(Signal::INT);
            }
        }
        let destroyed = self.act(&project, &["destroy", "--force", "--no-tty", "--no-color"]).await;
        // If nothing was ever created, a missing provider does not matter.
        if project.holds_machine() {
            destroyed.map_err(|cause| in_folder(cause, &project))?;
        }
        let lock = lock_machines(&self.root).await?;
        project.remove(&self.root, &lock)
    }

    async fn machine_of(&self, project: Project) -> Machine {
        let endpoint = project.endpoint();
        let running = match &endpoint {
            Some(endpoint) => greets(endpoint).await,
            None => false,
        };
        project.machine(endpoint, running)
    }
}

/// Whether an sshd answers there. Asking Vagrant takes two seconds of processor time for each machine.
async fn greets(endpoint: &SshAddress) -> bool {
    let destination = &endpoint.destination;
    let address = (destination.host.as_str(), destination.port.unwrap_or(22));
    let greeting = async {
        let mut stream = TcpStream::connect(address).await.ok()?;
        let mut start = [0; 4];
        stream.read_exact(&mut start).await.ok()?;
        Some(start)
    };
    let greeting = tokio::time::timeout(GREETING_TIMEOUT, greeting).await;
    greeting.ok().flatten().as_ref() == Some(b"SSH-")
}

/// Tells where to repeat a failed command of Vagrant, for a machine whose folder stays.
fn in_folder(cause: ComputeCause, project: &Project) -> ComputeCause {
    let ComputeCause::System(SystemError::Command { command, .. }) = &cause else { return cause };
    let hint = format!("run `{command}` in {} to see more", project.folder.display());
    ComputeCause::Vagrant { problem: cause.to_string(), hint }
}

fn end_of(log: &Path) -> String {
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
        let output = self.ask(Path::new("/"), &["--version"]).await;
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
        let made = self.make(spec).await;
        made.map_err(|(step, cause)| self.error(Some(&spec.name), step, self.with_hint(cause)))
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
            self.boot(&project)
                .await
                .map_err(|(step, cause)| to_error(step, in_folder(cause, &project)))?;
        }
        Ok(true)
    }

    async fn destroy(&self, machine: &Machine) -> Result<(), ComputeError> {
        let done = self.remove(machine).await;
        done.map_err(|cause| self.error(Some(&machine.name), "destroy it", cause))
    }

    async fn data_notes(&self, machine: &Machine) -> Result<Option<Vec<DataNote>>, ComputeError> {
        let to_error = |cause| self.error(Some(&machine.name), "look for its data", cause);
        let project = Project::find(&self.root, machine.request_id).map_err(to_error)?;
        match project.and_then(|project| project.container()) {
            Some(container) => {
                self.docker.read_data_notes(&container).await.map(Some).map_err(to_error)
            }
            None => Ok(None),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct VagrantSettings {
    /// The program: `vagrant`, or a path.
    pub program: String,
    /// Vagrant's provider. Default: `VAGRANT_DEFAULT_PROVIDER`, else libvirt, virtualbox or docker.
    pub provider: Option<String>,
    /// The box to start. Default for libvirt and virtualbox: Debian 12. Not for docker.
    #[serde(rename = "box")]
    pub box_name: Option<String>,
    /// The version of the box. Default: the newest.
    pub box_version: Option<String>,
    /// Address or file of the box, if it is not in Vagrant's catalogue.
    pub box_url: Option<String>,
    /// Megabytes of memory. Default for libvirt and virtualbox: 1024.
    pub memory_mb: Option<u64>,
    /// Number of processors.
    pub cpus: Option<u64>,
    /// Settings of the provider, by their names in a Vagrantfile.
    pub provider_settings: Map<String, Value>,
    /// Milliseconds for creating a machine, including the download of its box.
    pub create_timeout_ms: u64,
    /// Milliseconds until a new machine must accept Vagrant's login. Default: 300000; for docker 60000.
    pub boot_timeout_ms: Option<u64>,
    /// Those of the compute type `docker`, whose image the provider `docker` uses.
    #[serde(skip)]
    pub docker: DockerSettings,
}

impl Default for VagrantSettings {
    fn default() -> Self {
        Self {
            program: "vagrant".to_owned(),
            provider: None,
            box_name: None,
            box_version: None,
            box_url: None,
            memory_mb: None,
            cpus: None,
            provider_settings: Map::new(),
            create_timeout_ms: 1_800_000,
            boot_timeout_ms: None,
            docker: DockerSettings::default(),
        }
    }
}

impl VagrantSettings {
    /// Refuses values that would be more than data in the Vagrantfile or on a command line.
    pub(crate) fn check(&self) -> Result<(), ComputeCause> {
        let refuse = |path: &str, message: String| {
            Err(ComputeCause::Settings { path: path.to_owned(), message })
        };
        if self.program.is_empty() {
            return refuse("program", "expected a program".to_owned());
        }
        if let Some(provider) = self.provider.as_ref().filter(|provider| !is_word(provider)) {
            return refuse("provider", format!("{provider:?} is not a valid provider name"));
        }
        if let Some(key) = self.provider_settings.keys().find(|key| !is_word(key)) {
            return refuse("provider_settings", format!("{key:?} is not a valid setting name"));
        }
        if self.create_args().is_none() {
            return refuse(
                "provider_settings.create_args",
                "expected a list of strings".to_owned(),
            );
        }
        Ok(())
    }

    /// Refuses a box that `provider` would ignore, and the lack of one that it needs.
    fn check_for(&self, compute_type: &str, provider: &str) -> Result<(), ComputeCause> {
        let setting = format!("compute_types.{compute_type}.box");
        let has_default = self.box_url.is_none() && default_box(provider, ARCH).is_some();
        let (problem, hint) = if provider == DOCKER && self.has_box() {
            (
                "takes no box",
                format!("remove {setting}, box_url and box_version (`raptor config unset`)"),
            )
        } else if provider != DOCKER && self.box_name.is_none() && !has_default {
            ("needs the name of a box", format!("run `raptor config set {setting} NAME`"))
        } else {
            return Ok(());
        };
        Err(ComputeCause::Vagrant { problem: format!("{provider} {problem}"), hint })
    }

    fn has_box(&self) -> bool {
        self.box_name.is_some() || self.box_url.is_some() || self.box_version.is_some()
    }

    fn has_own_image(&self) -> bool {
        ["image", "build_dir", "git_repo"]
            .iter()
            .any(|key| self.provider_settings.contains_key(*key))
    }

    /// Whether a container is made for Vagrant: it starts sshd, and accepts Vagrant's login.
    fn starts_own_sshd(&self) -> bool {
        let own = &self.provider_settings;
        own.contains_key("cmd")
            || (self.has_own_image() && own.get("has_ssh") == Some(&Value::Bool(true)))
    }

    /// The user's arguments of `docker run`; none if they are no list of strings.
    fn create_args(&self) -> Option<Vec<String>> {
        let own = self.provider_settings.get("create_args");
        own.map_or(Some(Vec::new()), |list| serde_json::from_value(list.clone()).ok())
    }

    fn create_timeout(&self) -> Duration {
        Duration::from_millis(self.create_timeout_ms)
    }
}

fn is_word(text: &str) -> bool {
    (1..=63).contains(&text.len())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_')
        && !text.starts_with(|character: char| character.is_ascii_digit())
}

#[cfg(test)]
mod tests;
