//! The specification of an app and its services, which `raptor deploy` derives from a Compose file.
//!
//! A revision is self-contained: every member can run it without the files or the environment
//! variables of the user who deployed it.
//!
//! Values that equal their default are left out of the JSON, so that adding a field does not change
//! the hash of an old revision.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::path::{Component, Path};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::app::Revision;
use crate::exposure::PortLimits;
use crate::hash_key::HashKey;
use crate::image::BuildRecord;
use crate::json::Json;
use crate::label::Selector;
use crate::member::MemberAttributes;
use crate::migration::{ListedFiles, RemovedKey};
use crate::name::Name;
use crate::purpose::Purpose;
use crate::route_options::RouteOptions;
use crate::schedule::Schedule;
use crate::snapshot::SnapshotPolicy;

/// The placeholder in the command or environment of a process service that is replaced with a free
/// port number.
pub const PORT_VARIABLE: &str = "$PORT";

/// The flag in [`ServiceSpec::engine_options`] that is followed by a seccomp profile in JSON.
pub const SECCOMP_FLAG: &str = "--security-opt=seccomp=";

/// The maximum number of ports that a readiness check probes. A port range may have thousands of
/// ports, and the check runs repeatedly.
const READINESS_PORTS_MAX: usize = 64;

/// The network of the services that list no networks.
const DEFAULT_NETWORK: &str = "default";

/// The specification of one service of an app, as derived from the Compose file.
#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default")])]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent settings")]
pub struct ServiceSpec {
    /// Whether the service runs as a container or as a plain process.
    #[serde_with(skip_apply)]
    pub runtime: Runtime,
    /// The images that replace the image of [`Self::runtime`] on members with other CPU
    /// architectures, by Docker's name of the architecture.
    pub other_images: BTreeMap<String, String>,
    /// What the image was built from, if a deploy has built it.
    pub build: Option<BuildRecord>,
    /// The digest that a registry had under the image's name when a deploy chose a local image
    /// instead. Only another digest in the registry counts as an update.
    pub shadowed_digest: Option<String>,
    /// The runtime plug-in through which all commands of a process service run
    /// (`docs/guides/runtime-plugins.md`).
    pub plugin: Option<Name>,
    /// The command that overrides the image's command. For a process service, it is the executable
    /// and its arguments.
    pub command: Option<Vec<String>>,
    /// The entrypoint that overrides the image's entrypoint. An empty list removes the entrypoint.
    pub entrypoint: Option<Vec<String>>,
    /// The environment variables. A value `secret://NAME` refers to a secret of the cluster.
    pub environment: BTreeMap<String, String>,
    /// The flags that raptor passes unchanged to `docker run`, such as `--shm-size=128m`, in a
    /// deterministic order.
    pub engine_options: Vec<String>,
    /// Whether a process service without a [`Self::user`] gets a generated user if the agent is root.
    /// This is false in older revisions, which stay root and keep the old names of their
    /// [secret files](Self::secret_files).
    pub drops_root: bool,
    /// The labels to put on the service's containers.
    pub labels: BTreeMap<String, String>,

    /// The number of tasks that the Compose file asks for.
    pub replicas: Replicas,
    /// The rules that decide which members may run the service.
    pub placement: Placement,
    /// Whether at most one task may run at a time, even during a network partition.
    pub exclusive: bool,
    /// The times at which the service runs as a job. `None` if the service is not scheduled.
    pub schedule: Option<Schedule>,
    /// Whether the Compose file declares the service as a job: `mode: replicated-job` or
    /// `global-job`.
    pub is_job: bool,

    /// The ports that the gateways publish for the service.
    pub ports: Vec<PublishedPort>,
    /// The key for `balance: hash`: HTTP requests with the same key go to the same task. `None` if
    /// hashing is off.
    pub hash_key: Option<HashKey>,
    /// The TCP ports that only other services use.
    pub expose: BTreeSet<u16>,
    /// Whether the tasks use the app's networks, the host's network or no network.
    pub network_mode: NetworkMode,
    /// The service whose network namespace the tasks share. Both services must run on the same
    /// member.
    pub network_of: Option<String>,
    /// The keys of the app's networks that the service joins. Services with a common network can
    /// reach each other.
    pub networks: BTreeSet<String>,
    /// Additional DNS names of the service in all its networks.
    pub aliases: BTreeSet<String>,
    /// Additional DNS names that apply in only one network, by the key of that network.
    pub network_aliases: BTreeMap<String, BTreeSet<String>>,
    /// Whether the service's networks may reach the cloud's metadata service on the members where
    /// it runs.
    pub cloud_metadata: bool,

    /// The volumes, host paths, project files and other mounts of each task.
    pub mounts: Vec<Mount>,
    /// The services whose mounts [`Self::mounts`] includes, because `volumes_from` names them.
    pub volumes_from: BTreeSet<String>,
    /// The mounts whose source a task of the app could replace with a symbolic link. The key is the
    /// mount's target, and the value is the outermost writable path above its source.
    ///
    /// A deploy sets this field. If a service starts to write above a mount, the tasks with that
    /// mount therefore get a new fingerprint and are replaced. See [`crate::nested_mounts`].
    pub nested_mounts: BTreeMap<String, String>,
    /// The secrets of the cluster that are mounted as files.
    pub secrets: Vec<SecretMount>,
    /// The name of the secret that holds the service's [encrypted values](crate::sealed). `None`
    /// once those values have been put back in place.
    pub sealed: Option<String>,

    /// The services that must start before this service, by name.
    pub depends_on: BTreeMap<String, Dependency>,
    /// The commands that must succeed before the first task of a revision starts. One member runs
    /// them once.
    pub pre_start: Vec<LifecycleCommand>,
    /// The commands that run in each task after it has started.
    pub post_start: Vec<LifecycleCommand>,
    /// The commands that run in each task before it is stopped.
    pub pre_stop: Vec<LifecycleCommand>,

    /// The check that decides whether a task is ready.
    pub healthcheck: Healthcheck,
    /// When and how often a task is restarted after it exits.
    pub restart: RestartPolicy,
    /// How a rolling update replaces the tasks.
    pub update: UpdatePolicy,
    /// The signal that stops a task. `None` means the image's stop signal, or else `SIGTERM`.
    pub stop_signal: Option<String>,
    /// The milliseconds that a task may take to stop before it is killed. `None` means 10 seconds.
    pub stop_grace_ms: Option<u64>,

    /// The memory that a member must have free for each task, in bytes.
    pub reserved_memory_bytes: u64,
    /// Ignored. Stored revisions may have this key.
    pub reserved_cpu_millis: RemovedKey,
}

/// The mechanism that runs the tasks of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "lowercase", deny_unknown_fields)]
pub enum Runtime {
    /// A Docker container.
    Docker {
        /// The reference of the image, which `raptor deploy` pins to its digest or identity.
        image: String,
        /// When the image is pulled from its registry.
        #[serde(default, skip_serializing_if = "is_default")]
        pull: PullPolicy,
    },
    /// A supervised process on the machine itself.
    Process,
}

impl Default for Runtime {
    fn default() -> Self {
        Self::Docker { image: String::new(), pull: PullPolicy::Missing }
    }
}

/// When an image is pulled from its registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PullPolicy {
    /// The image is pulled if the machine does not have it.
    #[default]
    Missing,
    /// The image is pulled at each deploy, even if the machine has it.
    Always,
    /// The image is never pulled, so it must already be present.
    Never,
}

/// The number of tasks that the Compose file asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Replicas {
    /// The Compose file sets no number. The service has one task, or the number that
    /// `service scale` has set.
    #[default]
    Unset,
    /// The Compose file sets this number of tasks.
    Count(u32),
    /// One task runs on every eligible member.
    Global,
}

/// The rules that decide which members may run the tasks of a service.
#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default")])]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Placement {
    /// The conditions that a member must all satisfy.
    pub constraints: Vec<Constraint>,
    /// The names of the members that may run the service. Empty means all members.
    pub members: BTreeSet<String>,
    /// The keys of the labels over whose values tasks are spread, the most important first.
    pub spread: Vec<String>,
    /// The maximum number of the service's tasks on one member. 0 means no limit.
    pub max_per_member: u32,
    /// The CPU architectures for which the image exists, by Docker's names, as found during the
    /// deploy. Empty means any.
    pub architectures: BTreeSet<String>,
    /// The workers that may run the service, in addition to those that `members` or a constraint
    /// names.
    pub workers: Option<Selector>,
    /// The workers that publish the service's ports without running it.
    pub ingress_workers: Option<Selector>,
}

impl Placement {
    /// Returns whether `member`, whose CPU has this `architecture`, may run the service. An empty
    /// `architecture` is unknown, and satisfies every constraint on the architecture.
    pub fn allows(&self, member: &MemberAttributes, architecture: &str) -> bool {
        let is_met = |constraint: &Constraint| {
            let value = match &constraint.subject {
                ConstraintSubject::Name => member.name.to_string(),
                ConstraintSubject::Id => member.id.to_string(),
                ConstraintSubject::Role => member.role.to_string(),
                ConstraintSubject::Architecture if architecture.is_empty() => return true,
                ConstraintSubject::Architecture => architecture.to_owned(),
                ConstraintSubject::OperatingSystem => "linux".to_owned(),
                ConstraintSubject::Label(key) => {
                    member.labels.get(key).cloned().unwrap_or_default()
                }
            };
            (value == constraint.value) != constraint.negated
        };
        (self.members.is_empty() || self.members.contains(member.name.as_str()))
            && self.constraints.iter().all(is_met)
            && member.role.may_with_grant(Purpose::RunTasks, || self.may_run_on_worker(member))
    }

    /// Returns whether the Compose file explicitly opts in to `worker`, which already satisfies the
    /// constraints. A constraint on a label is not enough, because the file's author may never have
    /// thought of workers.
    fn may_run_on_worker(&self, worker: &MemberAttributes) -> bool {
        use ConstraintSubject::{Id, Name, Role};

        let is_explicit = |constraint: &Constraint| {
            !constraint.negated && matches!(constraint.subject, Name | Id | Role)
        };
        !self.members.is_empty()
            || self.constraints.iter().any(is_explicit)
            || self.workers.as_ref().is_some_and(|workers| workers.matches(worker))
    }
}

/// A placement constraint, such as `node.labels.zone == home`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Constraint {
    /// The attribute of the member that is compared.
    pub subject: ConstraintSubject,
    /// Whether the attribute must differ from the value (`!=`) instead of being equal to it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub negated: bool,
    /// The value that the attribute is compared with.
    pub value: String,
}

/// The attribute of a member that a [`Constraint`] compares.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ConstraintSubject {
    /// The member's name: `node.hostname` or `node.name`.
    Name,
    /// The member's id: `node.id`.
    Id,
    /// The CPU architecture by Docker's name, such as `amd64`: `node.platform.arch`.
    Architecture,
    /// The operating system, which is always `linux`: `node.platform.os`.
    OperatingSystem,
    /// The value of the label with this key: `node.labels.KEY`.
    Label(String),
    /// The member's role, `full` or `worker`: `node.role`. A constraint on the role is never
    /// negated.
    Role,
}

/// The network that the tasks of a service use: Compose's `network_mode`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NetworkMode {
    /// The tasks join the networks of their app.
    #[default]
    App,
    /// The tasks use the host's network, so their ports are the host's ports.
    Host,
    /// The tasks have no network.
    None,
}

/// One entry of a service's `depends_on`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Dependency {
    /// The state that the other service must reach before this service starts.
    #[serde(default, skip_serializing_if = "is_default")]
    pub condition: DependencyCondition,
    /// Whether this service is restarted after the other service has been replaced.
    #[serde(default, skip_serializing_if = "is_default")]
    pub restart: bool,
    /// Whether this service waits indefinitely. If false, it starts even if the other service
    /// fails.
    #[serde(default = "yes", skip_serializing_if = "is_true")]
    pub required: bool,
}

impl Default for Dependency {
    fn default() -> Self {
        Self { condition: DependencyCondition::Started, restart: false, required: true }
    }
}

/// The state that a dependency must reach before the dependent service starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DependencyCondition {
    /// The dependency is running.
    #[default]
    Started,
    /// The dependency is ready.
    Healthy,
    /// The dependency has exited with status 0.
    CompletedSuccessfully,
}

/// A command of `pre_start`, `post_start` or `pre_stop`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LifecycleCommand {
    /// The executable and its arguments. Empty means the image's command.
    pub command: Vec<String>,
    /// The image to use instead of the service's image. Only `pre_start` supports this.
    #[serde(skip_serializing_if = "is_default")]
    pub image: Option<String>,
    /// The pull policy of `image`, if it differs from that of the service's image.
    #[serde(skip_serializing_if = "is_default")]
    pub pull: Option<PullPolicy>,
    /// The environment variables to set in addition to those of the service.
    #[serde(skip_serializing_if = "is_default")]
    pub environment: BTreeMap<String, String>,
    /// The flags for `docker run` or `docker exec`: `--user=..`, `--workdir=..` and `--privileged`.
    #[serde(skip_serializing_if = "is_default")]
    pub engine_options: Vec<String>,
}

impl ServiceSpec {
    /// Returns whether `member` may publish `port` of this service. A worker needs an explicit
    /// permission, because it sees the traffic of the ports that it publishes.
    pub fn may_be_published_by(&self, port: &PublishedPort, member: &MemberAttributes) -> bool {
        if !port.limits.members.is_empty() {
            return port.limits.members.contains(member.name.as_str());
        }

        let ingress_workers = self.placement.ingress_workers.as_ref();
        member.role.may_with_grant(Purpose::PublishPorts, || {
            self.placement.allows(member, "")
                || ingress_workers.is_some_and(|selector| selector.matches(member))
        })
    }

    /// Returns the names of the secrets that the service's tasks get, as files or as environment
    /// variables.
    pub fn task_secrets(&self) -> impl Iterator<Item = &str> {
        let hooks = self.pre_start.iter().flat_map(|command| command.environment.values());
        let variables = self.environment.values().chain(hooks);
        let files = self.secrets.iter().map(|mount| mount.secret.as_str());
        files
            .chain(self.sealed.as_deref())
            .chain(variables.filter_map(|value| value.strip_prefix(SECRET_REFERENCE)))
    }

    /// Returns the service's images for all architectures, followed by the images of its `pre_start` commands.
    pub fn images(&self) -> impl Iterator<Item = &str> {
        self.images_with_policy().map(|(image, _)| image)
    }

    /// Returns the [images](Self::images) of the service, each with its pull policy.
    pub fn images_with_policy(&self) -> impl Iterator<Item = (&str, PullPolicy)> {
        let own = match &self.runtime {
            Runtime::Docker { image, pull } => Some((image.as_str(), *pull)),
            Runtime::Process => None,
        };
        let inherited = own.map_or_default(|(_, pull)| pull);
        let commands = self.pre_start.iter().filter_map(move |command| {
            Some((command.image.as_deref()?, command.pull.unwrap_or(inherited)))
        });
        let others = self.other_images.values().map(move |image| (image.as_str(), inherited));
        own.into_iter().chain(others).chain(commands)
    }

    /// Returns the image that a member with the CPU `architecture` runs, or `None` for a process
    /// service.
    pub fn image_for(&self, architecture: &str) -> Option<&str> {
        let Runtime::Docker { image, .. } = &self.runtime else { return None };
        let is_listed = self.placement.architectures.contains(architecture);
        let compatible = self.other_images.iter().find(|(built_for, _)| {
            *built_for == architecture
                || (!is_listed && is_architecture_compatible(architecture, built_for))
        });
        Some(compatible.map_or(image, |(_, image)| image))
    }

    /// Leaves only the image that a member with the CPU `architecture` runs.
    pub fn select_architecture(&mut self, architecture: &str) {
        let selected = self.image_for(architecture).map(str::to_owned);
        if let (Runtime::Docker { image, .. }, Some(selected)) = (&mut self.runtime, selected) {
            *image = selected;
        }
        self.other_images.clear();
    }

    /// Returns whether the tasks write to a volume or a directory on their machine. Such tasks stay
    /// where their data is.
    pub fn has_local_data(&self) -> bool {
        self.mounts.iter().any(Mount::is_local_data)
    }

    /// Returns whether the service writes data that a recovery can assign to another member. That
    /// excludes host paths and global services.
    pub fn has_recoverable_data(&self) -> bool {
        let is_host_path = |mount: &Mount| matches!(mount.source, MountSource::HostPath { .. });
        self.replicas != Replicas::Global
            && self.mounts.iter().any(|mount| mount.is_local_data() && !is_host_path(mount))
    }

    /// Returns the `USER` or `USER:GROUP`, by name or number, that the Compose file sets for the
    /// tasks.
    pub fn user(&self) -> Option<&str> {
        let mut options = self.engine_options.iter().rev();
        options.find_map(|option| option.strip_prefix("--user=")).filter(|user| !user.is_empty())
    }

    /// Returns the HTTP routes of the service's published ports.
    pub fn http_routes(&self) -> impl Iterator<Item = &HttpRoute> {
        self.ports.iter().filter_map(|port| port.http.as_ref())
    }

    /// Returns whether the Compose file defines its own health check, instead of inheriting or
    /// disabling the image's.
    pub fn has_healthcheck(&self) -> bool {
        !matches!(self.healthcheck.test, HealthTest::Default | HealthTest::Disabled)
    }

    /// Returns whether a task listens on a fixed port of the host, so that two tasks cannot run on
    /// one host.
    pub fn owns_host_port(&self) -> bool {
        if self.ports.is_empty() && self.expose.is_empty() {
            return false;
        }
        match self.runtime {
            Runtime::Docker { .. } => self.network_mode == NetworkMode::Host,
            Runtime::Process => !self.uses_assigned_port(),
        }
    }

    /// Returns whether this is a process service that listens on an assigned port. That is the case
    /// if its command or environment contains [`PORT_VARIABLE`].
    pub fn uses_assigned_port(&self) -> bool {
        let command = self.command.iter().flatten();
        self.runtime == Runtime::Process
            && command.chain(self.environment.values()).any(|text| text.contains(PORT_VARIABLE))
    }

    /// Returns whether a task may listen on a port of the host. A container in the host's network
    /// can open any port, including ports that the Compose file does not declare.
    pub fn may_open_host_ports(&self) -> bool {
        self.network_mode == NetworkMode::Host || self.owns_host_port()
    }

    /// Returns whether an update starts the new task first or stops the old task first.
    ///
    /// The old task always stops first if two tasks cannot run side by side. For a service with
    /// local data or in the host's network, stopping first is the default, which the Compose file
    /// can override.
    pub fn update_order(&self) -> UpdateOrder {
        if self.exclusive || self.owns_host_port() {
            return UpdateOrder::StopFirst;
        }
        let may_collide = self.has_local_data() || self.may_open_host_ports();
        let default = if may_collide { UpdateOrder::StopFirst } else { UpdateOrder::StartFirst };
        self.update.order.unwrap_or(default)
    }

    /// Returns the keys of the app's networks that the tasks join. That is `default` if the service
    /// lists no network, and nothing unless the network mode is [`NetworkMode::App`].
    pub fn network_keys(&self) -> impl Iterator<Item = &str> {
        let keys = if self.network_mode != NetworkMode::App {
            Vec::new()
        } else if self.networks.is_empty() {
            vec![DEFAULT_NETWORK]
        } else {
            self.networks.iter().map(String::as_str).collect()
        };
        keys.into_iter()
    }

    /// Returns the additional DNS names of the service in the network with the key `network`.
    pub fn aliases_in(&self, network: &str) -> impl Iterator<Item = &str> {
        let own = self.network_aliases.get(network).into_iter().flatten();
        self.aliases.iter().chain(own).map(String::as_str)
    }

    /// Returns the ports that show whether a task without a health check is ready: the published
    /// TCP ports, or else the exposed ports. The task is ready when any of them accepts a
    /// connection.
    pub fn readiness_ports(&self) -> Vec<u16> {
        let published = self.ports.iter().filter(|port| port.protocol == PortProtocol::Tcp);
        let mut ports: Vec<u16> = published.map(|port| port.target).collect();
        if ports.is_empty() {
            ports.extend(&self.expose);
        }
        let mut seen = BTreeSet::new();
        ports.into_iter().filter(|port| seen.insert(*port)).take(READINESS_PORTS_MAX).collect()
    }

    /// Returns the first readiness port, which is the port for an HTTP health check and for
    /// [`PORT_VARIABLE`].
    pub fn readiness_port(&self) -> Option<u16> {
        self.readiness_ports().first().copied()
    }

    /// Returns each secret mount with the name of its file on the member. A secret that is mounted
    /// twice gets two files, because each mount has its own mode and owner.
    pub fn secret_files(&self) -> impl Iterator<Item = (String, &SecretMount)> {
        // A process reads the files by these names, so a name must not change when the secret's
        // value changes.
        let name_of = |mount: &SecretMount| match mount.target.rsplit_once('/') {
            Some((_, name)) if self.drops_root => name.to_owned(),
            _ => mount.secret.clone(),
        };
        self.secrets.iter().enumerate().map(move |(index, mount)| {
            let name = name_of(mount);
            let is_repeated = self.secrets.iter().take(index).any(|other| name_of(other) == name);
            (if is_repeated { format!("{name}.{index}") } else { name }, mount)
        })
    }

    /// Finds a mount that a process service cannot have, and returns it with a message that
    /// explains the remedy.
    ///
    /// The mounts of a process are symbolic links in its working directory. The exception is a host
    /// path whose target is the same path.
    pub fn misplaced_process_mount(&self) -> Option<(&Mount, String)> {
        let is_link = |mount: &&Mount| match &mount.source {
            MountSource::HostPath { path } => *path != mount.target,
            _ => true,
        };
        let is_shared = |mount: &&Mount| match &mount.source {
            MountSource::Volume { name, .. } => !name.is_empty(),
            source => !matches!(source, MountSource::Tmpfs { .. }),
        };
        let links = || self.mounts.iter().filter(is_link);

        for mount in links() {
            let target = Path::new(&mount.target);
            let is_inside = target.components().all(|part| matches!(part, Component::Normal(_)));
            if !is_inside || mount.target.is_empty() {
                let message = "the mounts of a process must be inside its working directory: write a relative path \
                     without `..`";
                return Some((mount, message.to_owned()));
            }

            let mut others = links().filter(|other| !std::ptr::eq(*other, mount)).filter(is_shared);
            if let Some(parent) = others.find(|other| target.starts_with(&other.target)) {
                let outer = &parent.target;
                let message = format!(
                    "a process cannot have a mount inside another mount: put it beside {outer}"
                );
                return Some((mount, message));
            }
        }
        None
    }
}

/// Returns whether a member of one architecture can run an image of another. A 64-bit CPU also runs
/// its 32-bit form.
pub fn is_architecture_compatible(member: &str, image: &str) -> bool {
    member == image || matches!((member, image), ("amd64", "386") | ("arm64", "arm"))
}

/// Returns whether `value` equals its default, so that serde can omit it.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

const fn yes() -> bool {
    true
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde calls it with a reference")]
const fn is_true(value: &bool) -> bool {
    *value
}

/// The check that decides whether a task is ready. A field that is `None` comes from the image, or
/// else has Docker's default: an interval of 30 s, a timeout of 30 s and 3 retries.
#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default")])]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Healthcheck {
    /// The probe to run.
    pub test: HealthTest,
    /// The milliseconds between two probes.
    pub interval_ms: Option<u64>,
    /// The milliseconds after which a probe counts as failed.
    pub timeout_ms: Option<u64>,
    /// The number of consecutive failures after which the task is unhealthy.
    pub retries: Option<u32>,
    /// The milliseconds after the task's start during which failures do not count.
    pub start_period_ms: Option<u64>,
    /// The milliseconds between two probes during the start period.
    pub start_interval_ms: Option<u64>,
}

/// The probe of a [`Healthcheck`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HealthTest {
    /// The image's health check is used. If the image has none, the task is ready when its port
    /// accepts connections.
    #[default]
    Default,
    /// The image's health check is ignored. The task is ready when its port accepts connections.
    Disabled,
    /// This executable with its arguments must succeed inside the task.
    Command(Vec<String>),
    /// This command line must succeed in the task's shell.
    Shell(String),
    /// A `GET` request for this path on the task's port must return a status below 400.
    Http(String),
}

/// When and how often a task is restarted after it exits.
#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default")])]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RestartPolicy {
    /// The exits that lead to a restart.
    pub condition: RestartCondition,
    /// The milliseconds to wait before a restart. `None` means exponential backoff from 0.5 s to 1
    /// min.
    pub delay_ms: Option<u64>,
    /// The maximum number of restarts. `None` means no limit.
    pub max_attempts: Option<u32>,
    /// The milliseconds for which a task must run before its restart count is reset.
    pub window_ms: Option<u64>,
}

/// The exits after which a task is restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestartCondition {
    /// The Compose file sets no policy: a server is restarted when it fails, and a job runs once.
    #[default]
    Unset,
    /// The task is never restarted.
    Never,
    /// The task is restarted if its exit status is not 0.
    OnFailure,
    /// The task is restarted after every exit (`always` or `unless-stopped`).
    Always,
}

/// The settings of a rolling update: Compose's `update_config`.
#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default")])]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct UpdatePolicy {
    /// The order that the Compose file sets, if any. [`ServiceSpec::update_order`] returns the
    /// effective order.
    pub order: Option<UpdateOrder>,
    /// The number of tasks that are replaced at once. 0 means all.
    #[serde_with(skip_apply)]
    pub parallelism: u32,
    /// The milliseconds to wait between two batches of tasks.
    pub delay_ms: u64,
    /// The milliseconds for which a new task is monitored after it has become ready. `None` means
    /// the planner's default.
    pub monitor_ms: Option<u64>,
    /// What happens when a new task does not become ready.
    pub failure_action: FailureAction,
}

impl Default for UpdatePolicy {
    fn default() -> Self {
        Self {
            order: None,
            parallelism: 1,
            delay_ms: 0,
            monitor_ms: None,
            failure_action: FailureAction::Rollback,
        }
    }
}

/// The order in which a rolling update starts a new task and stops the old task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UpdateOrder {
    /// The new task starts and becomes ready before the old task stops.
    StartFirst,
    /// The old task stops before the new task starts.
    StopFirst,
}

/// What a rolling update does when a new task does not become ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailureAction {
    /// The previous revision is restored.
    #[default]
    Rollback,
    /// The update stops, and leaves the tasks as they are.
    Pause,
    /// The update continues with the remaining tasks.
    Continue,
}

/// A port of a service that the gateways open to clients: one entry of Compose's `ports`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PublishedPort {
    /// The address to listen on. `None` means all addresses, and `0.0.0.0` or `::` means all
    /// addresses of that family.
    #[serde(default, skip_serializing_if = "is_default")]
    pub host_ip: Option<IpAddr>,
    /// The port to listen on. `None` means any free port, or the standard HTTP ports if there is an
    /// HTTP route.
    #[serde(default, skip_serializing_if = "is_default")]
    pub published: Option<u16>,
    /// The port on which the task listens.
    pub target: u16,
    /// Whether the port uses TCP or UDP.
    #[serde(default, skip_serializing_if = "is_default")]
    pub protocol: PortProtocol,
    /// The HTTP requests that are routed to this port. With `None`, all traffic is forwarded
    /// without parsing it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub http: Option<HttpRoute>,
    /// The restrictions on which members open the port and which clients may connect.
    #[serde(default, skip_serializing_if = "is_default")]
    pub limits: PortLimits,
    /// Whether the task expects a header of the PROXY protocol on `target`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub proxy_protocol: bool,
}

impl PublishedPort {
    /// Returns whether the port is published on `::`, which means all IPv6 addresses and no IPv4
    /// address.
    pub fn is_ipv6_only(&self) -> bool {
        self.host_ip == Some(Ipv6Addr::UNSPECIFIED.into())
    }
}

/// The transport protocol of a [`PublishedPort`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PortProtocol {
    /// TCP, which includes HTTP and HTTPS.
    #[default]
    Tcp,
    /// UDP.
    Udp,
}

/// The host name and path prefix of the HTTP requests that a published port receives.
#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default")])]
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HttpRoute {
    /// The host name to match. Empty matches any host.
    pub host: String,
    /// The path prefix to match. Empty matches any path.
    pub path: String,
    /// Whether the gateway terminates TLS, with a certificate for the host.
    pub https: bool,
    /// The user's own certificate. With `None`, the cluster obtains a certificate for the host.
    pub certificate: Option<UserCertificate>,
    /// The redirects, authentication and path rewriting to apply to the requests.
    pub options: RouteOptions,
}

/// A user-provided TLS certificate, stored in PEM format in secrets of the cluster. One secret may
/// hold both parts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UserCertificate {
    /// The name of the secret that holds the certificate chain.
    pub chain: String,
    /// The name of the secret that holds the private key.
    pub key: String,
}

impl HttpRoute {
    /// Returns the names of the secrets that the route needs for its certificate and for basic
    /// authentication.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        let certificate = self.certificate.iter().flat_map(|own| [&own.chain, &own.key]);
        let logins = self.options.basic_auth.iter().map(|auth| &auth.secret);
        certificate.chain(logins).map(String::as_str)
    }

    /// Returns mutable references to the names that [`Self::secrets`] returns, so that they can be
    /// replaced.
    pub fn secrets_mut(&mut self) -> impl Iterator<Item = &mut String> {
        let certificate =
            self.certificate.iter_mut().flat_map(|own| [&mut own.chain, &mut own.key]);
        let logins = self.options.basic_auth.iter_mut().map(|auth| &mut auth.secret);
        certificate.chain(logins)
    }
}

impl fmt::Display for PortProtocol {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        })
    }
}

/// The prefix of `secret://NAME`, with which an environment variable refers to a secret of the
/// cluster.
pub const SECRET_REFERENCE: &str = "secret://";

/// The number of hexadecimal digits in the id of a revision.
const REVISION_DIGITS: usize = 12;

/// The complete specification of one revision of an app.
#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default")])]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AppSpec {
    /// The app's name. Services, volumes and networks of other apps may have the same names as its
    /// own.
    #[serde_with(skip_apply)]
    pub name: String,
    /// The app's services, by name.
    #[serde_with(skip_apply)]
    pub services: BTreeMap<String, ServiceSpec>,
    /// The app's volumes, by the key with which mounts refer to them.
    pub volumes: BTreeMap<String, VolumeSpec>,
    /// The snapshot settings, by the key of a volume. The empty key holds the defaults, which also
    /// apply to volumes without a key.
    pub copy_policies: BTreeMap<String, SnapshotPolicy>,
    /// The app's networks, by the key with which services refer to them.
    pub networks: BTreeMap<String, NetworkSpec>,
    /// The SHA-256 of the manifest of the project directory. `None` if the app mounts nothing from
    /// that directory.
    pub manifest: Option<String>,
    /// The name of the secret that decrypts the manifest and its packs. `None` for old revisions
    /// with unencrypted files.
    pub files_key: Option<String>,
}

/// A named volume: one entry of Compose's top-level `volumes`.
#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default")])]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct VolumeSpec {
    /// An explicit name, which is not prefixed with the app's name. With `None`, the name is formed
    /// from the app's name and the volume's key.
    pub name: Option<String>,
    /// Whether the volume must already exist, and outlives the app.
    pub external: bool,
    /// The Docker volume driver. `None` means a directory on the machine.
    pub driver: Option<String>,
    /// The options for the driver, such as the address of an NFS server.
    pub driver_options: BTreeMap<String, String>,
    /// The labels that the volume gets when it is created.
    pub labels: BTreeMap<String, String>,
    /// Ignored. Stored revisions may have this key.
    pub initial_files: RemovedKey,
    /// Ignored. Stored revisions may have this key.
    pub owner: RemovedKey,
}

impl VolumeSpec {
    /// Returns the host directory that the driver options bind-mount, and whether the mount is
    /// recursive (`rbind`). Returns `None` if the volume is not a bind mount.
    pub fn bound_directory(&self) -> Option<(&str, bool)> {
        let mut mount_options = self.driver_options.get("o")?.split(',');
        let kind = mount_options.find(|option| ["bind", "rbind"].contains(option))?;
        Some((self.driver_options.get("device")?, kind == "rbind"))
    }
}

/// A network of an app: one entry of Compose's top-level `networks`.
#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default")])]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NetworkSpec {
    /// An explicit name for the network. Apps that use the same name share the network.
    pub name: Option<String>,
    /// Whether the network is cut off from the outside world.
    pub internal: bool,
    /// The labels that the network gets when it is created.
    pub labels: BTreeMap<String, String>,
}

impl AppSpec {
    /// Serialises the app with sorted keys and without whitespace, so that equal content gives
    /// equal text.
    pub fn to_canonical_json(&self) -> String {
        // Every map has keys of text, so that this cannot fail.
        let value = serde_json::to_value(self).unwrap_or(Value::Null);
        Json::from(&value).as_str().to_owned()
    }

    /// Returns the id of this revision: the first 12 digits of the SHA-256 of its canonical JSON.
    pub fn revision(&self) -> Revision {
        let digest = Sha256::digest(self.to_canonical_json().as_bytes());
        let mut name = data_encoding::HEXLOWER.encode(&digest);
        name.truncate(REVISION_DIGITS);
        name.into()
    }

    /// Returns the names of all secrets that the app needs for its tasks, its routes and its
    /// project files.
    pub fn secrets(&self) -> BTreeSet<&str> {
        let services = self.services.values();
        services
            .flat_map(|service| {
                service.task_secrets().chain(service.http_routes().flat_map(HttpRoute::secrets))
            })
            .chain(self.files_key.as_deref())
            .collect()
    }

    /// Returns the names of the secrets that have the logins of the app's routes.
    pub fn login_secrets(&self) -> impl Iterator<Item = &str> {
        let routes = self.services.values().flat_map(ServiceSpec::http_routes);
        routes.filter_map(|route| Some(route.options.basic_auth.as_ref()?.secret.as_str()))
    }
}

/// A volume, directory or file that is mounted into each task of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Mount {
    /// The path at which the task sees the mount. For a process service, a relative path is below
    /// its working directory.
    pub target: String,
    /// The volume, path or content that is mounted.
    pub source: MountSource,
    /// Whether the task is prevented from writing to the mount.
    #[serde(default, skip_serializing_if = "is_default")]
    pub read_only: bool,
    /// Docker's options for this mount, such as `z`, `rslave`, `nocopy` or `exec`, and fields of
    /// `--mount`, such as `bind-recursive=disabled`. With `nocreate`, a missing source is an error.
    #[serde(default, skip_serializing_if = "is_default")]
    pub options: Vec<String>,
}

/// The origin of the content of a [`Mount`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case", deny_unknown_fields)]
pub enum MountSource {
    /// A named or anonymous volume.
    Volume {
        /// The volume's key in [`AppSpec::volumes`]. Empty for an anonymous volume, of which each
        /// replica has its own.
        name: String,
        /// The directory inside the volume to mount. `None` means the whole volume.
        #[serde(default, skip_serializing_if = "is_default")]
        subpath: Option<String>,
    },
    /// A file or directory that each machine provides itself, such as `/etc/localtime`.
    HostPath {
        /// The absolute path on the machine.
        path: String,
    },
    /// A file or directory from the app's project directory.
    Project {
        /// The normalised relative path, such as `.`, `./data` or `../shared`. It has `.` or `..`
        /// only at its start, and no trailing `/`.
        path: String,
        /// The hash of the user's files at this path. A change of the hash replaces the tasks.
        #[serde(default, skip_serializing_if = "is_default")]
        digest: String,
        /// Whether a service writes to this path, or has done so. Writes to a parent directory or
        /// to a path inside it count too. Such a path is data that one member owns.
        #[serde(default, skip_serializing_if = "is_default")]
        is_written: bool,
    },
    /// A config file whose content is in the Compose file or in an environment variable.
    Inline {
        /// The content of the file.
        text: String,
        /// The Unix permission bits of the file.
        mode: u32,
        /// The numeric id of the file's owner, if the Compose file sets it.
        #[serde(default, skip_serializing_if = "is_default")]
        uid: Option<u32>,
        /// The numeric id of the file's group, if the Compose file sets it.
        #[serde(default, skip_serializing_if = "is_default")]
        gid: Option<u32>,
    },
    /// A temporary file system in memory.
    Tmpfs {
        /// The maximum size in bytes. 0 means Docker's default.
        #[serde(default, skip_serializing_if = "is_default")]
        size_bytes: u64,
        /// The Unix permission bits. 0 means Docker's default.
        #[serde(default, skip_serializing_if = "is_default")]
        mode: u32,
    },
    /// Project files in a stored revision that has no manifest. No deploy writes this source.
    #[serde(untagged)]
    Listed(ListedFiles),
}

/// A secret of the cluster that is mounted into a task as a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SecretMount {
    /// The name of the secret.
    pub secret: String,
    /// The absolute path of the file in the task.
    pub target: String,
    /// The numeric id of the file's owner. `None` means the user that the task runs as, who could
    /// not read the file otherwise.
    #[serde(default, skip_serializing_if = "is_default")]
    pub uid: Option<u32>,
    /// The numeric id of the file's group. `None` means the group of the user that the task runs
    /// as.
    #[serde(default, skip_serializing_if = "is_default")]
    pub gid: Option<u32>,
    /// The Unix permission bits of the file.
    pub mode: u32,
    /// Whether the secret holds a binary file in base64.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_base64: bool,
}

impl Mount {
    /// Returns whether the mount's source is in the project directory.
    pub fn is_of_project(&self) -> bool {
        matches!(self.source, MountSource::Project { .. })
    }

    /// Returns the key of the named volume that is mounted, or `None` for an anonymous volume or
    /// any other source.
    pub fn volume(&self) -> Option<&str> {
        match &self.source {
            MountSource::Volume { name, .. } if !name.is_empty() => Some(name),
            _ => None,
        }
    }

    /// Returns whether a task writes data to this mount that must not be lost.
    pub fn is_local_data(&self) -> bool {
        !self.read_only
            && match &self.source {
                MountSource::Volume { .. } => true,
                MountSource::Project { is_written, .. } => *is_written,
                // Sockets and devices hold no data.
                MountSource::HostPath { path } => {
                    !["/var/run/", "/run/", "/dev/", "/proc/", "/sys/"]
                        .iter()
                        .any(|prefix| path.starts_with(prefix))
                }
                MountSource::Inline { .. } | MountSource::Tmpfs { .. } | MountSource::Listed(_) => {
                    false
                }
            }
    }
}

/// Returns whether two paths are equal, or one is inside the other. Both paths must be absolute, or
/// both must be normalised as in [`MountSource::Project`].
pub fn paths_overlap(path: &str, other: &str) -> bool {
    let is_inside = |inner: &str, outer: &str| {
        let rest = inner.strip_prefix(outer.trim_end_matches('/'));
        rest.is_some_and(|rest| {
            rest.is_empty() || (rest.starts_with('/') && !rest.starts_with("/../"))
        })
    };
    is_inside(path, other) || is_inside(other, path)
}

#[cfg(test)]
mod tests;
