//! The specification of an app and its services, which `raptor deploy` derives from a Compose file.
//!
//! A revision is self-contained: every member can run it without the files or the environment
//! variables of the user who deployed it.
//!
//! Values that equal their default are left out of the JSON, so that adding a field does not change
//! the hash of an old revision.

mod mounts;
mod placement;
mod policies;
mod ports;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use crate::app_names::{AppName, ServiceName};
use crate::hash_key::HashKey;
use crate::image::BuildRecord;
use crate::member::MemberAttributes;
use crate::migration::RemovedKey;
use crate::name::Name;
use crate::purpose::Purpose;
use crate::schedule::Schedule;
use crate::snapshot::SnapshotPolicy;
use crate::{Json, Revision};

pub use mounts::{Mount, MountSource, SecretMount, paths_overlap};
pub use placement::{Constraint, ConstraintSubject, Placement, is_architecture_compatible};
pub use policies::{
    FailureAction, HealthTest, Healthcheck, RestartCondition, RestartPolicy, UpdateOrder,
    UpdatePolicy,
};
pub use ports::{HttpRoute, PortProtocol, PublishedPort, UserCertificate};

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
    pub network_of: Option<ServiceName>,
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
    pub volumes_from: BTreeSet<ServiceName>,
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
    pub depends_on: BTreeMap<ServiceName, Dependency>,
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
    /// excludes global services.
    pub fn has_recoverable_data(&self) -> bool {
        self.replicas != Replicas::Global && self.has_local_data()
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
    pub name: AppName,
    /// The app's services, by name.
    #[serde_with(skip_apply)]
    pub services: BTreeMap<ServiceName, ServiceSpec>,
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
    /// Returns the name on a member of the volume that the Compose file calls `key`: its `name`, or
    /// else `APP_KEY`.
    pub fn volume_name(&self, key: &str) -> String {
        let own = self.volumes.get(key).and_then(|volume| volume.name.clone());
        own.unwrap_or_else(|| format!("{}_{key}", self.name))
    }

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

#[cfg(test)]
mod tests;
