//! Apps: what `raptor deploy` makes of a Compose file. A revision is complete: every member can run it
//! without the files or the variables of the person who deployed it.
//!
//! Values that equal their default are left out of the JSON, so that a new field changes no old revision.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::path::{Component, Path};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::app::Revision;
use crate::exposure::PortLimits;
use crate::hash_key::HashKey;
use crate::json::Json;
use crate::label::Selector;
use crate::member::MemberAttributes;
use crate::name::Name;
use crate::route_options::RouteOptions;
use crate::schedule::Schedule;
use crate::snapshot::CopyPolicy;

/// What a process writes where it wants the number of a free port: in its command or environment.
pub const PORT_VARIABLE: &str = "$PORT";

/// The flag in [`ServiceSpec::engine_options`] that a seccomp profile follows, as JSON.
pub const SECCOMP_FLAG: &str = "--security-opt=seccomp=";

/// A range may have thousands of ports, and all are tried again and again.
const READINESS_PORTS_MAX: usize = 64;

/// The network of services that name none.
const DEFAULT_NETWORK: &str = "default";

#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default")])]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ServiceSpec {
    #[serde_with(skip_apply)]
    pub runtime: Runtime,
    /// For a process: the runtime plug-in through which all its commands run (`docs/guides/runtime-plugins.md`).
    pub plugin: Option<Name>,
    /// Replaces the image's command. For a process: the program and its arguments.
    pub command: Option<Vec<String>>,
    /// Replaces the image's entrypoint; an empty list removes it.
    pub entrypoint: Option<Vec<String>>,
    /// Environment variables. A value `secret://NAME` stands for a secret of the cluster.
    pub environment: BTreeMap<String, String>,
    /// Flags of `docker run` for everything that raptor only passes on, such as `--shm-size=128m`.
    /// In a fixed order.
    pub engine_options: Vec<String>,
    /// Whether a process without a [`Self::user`] runs as `nobody` where its agent is root. Older revisions
    /// lack it: they stay root, and keep the names of their [secrets' files](Self::secret_files).
    pub drops_root: bool,
    pub labels: BTreeMap<String, String>,

    pub replicas: Replicas,
    pub placement: Placement,
    /// Never run more than one task at once, not even while the network is cut in two.
    pub exclusive: bool,
    /// Run as a job at these times instead of always.
    pub schedule: Option<Schedule>,

    /// Ports that the gateways open.
    pub ports: Vec<PublishedPort>,
    /// `balance: hash`: requests on its HTTP routes with the same key go to the same task.
    pub hash_key: Option<HashKey>,
    /// TCP ports that only other services use.
    pub expose: BTreeSet<u16>,
    pub network_mode: NetworkMode,
    /// The service whose network its tasks use instead of their own. Both must run on one member.
    pub network_of: Option<String>,
    /// The app's networks that it joins: services with one in common reach each other.
    pub networks: BTreeSet<String>,
    /// Names besides the service's own that lead to it in all its networks.
    pub aliases: BTreeSet<String>,
    /// By the key of a network, the names that lead to it only there.
    pub network_aliases: BTreeMap<String, BTreeSet<String>>,
    /// Whether its networks reach the cloud's metadata service on the members where it runs.
    pub cloud_metadata: bool,

    pub mounts: Vec<Mount>,
    /// For each mount whose source a task of the app can replace, by its target: the outermost path above the
    /// source that a task writes. A deploy sets this, so that a new writer changes the fingerprint of the tasks
    /// that it endangers; see [`crate::nested_mounts`].
    pub nested_mounts: BTreeMap<String, String>,
    /// Secrets of the cluster, as files.
    pub secrets: Vec<SecretMount>,
    /// The secret with its [sealed values](crate::sealed). None once they are in their places.
    pub sealed: Option<String>,

    /// What must run first, by the name of the service.
    pub depends_on: BTreeMap<String, Dependency>,
    /// Commands that must succeed before the first task of a revision starts. One member runs them, once.
    pub pre_start: Vec<LifecycleCommand>,
    /// Commands that run in each task after it started.
    pub post_start: Vec<LifecycleCommand>,
    /// Commands that run in each task before it is stopped.
    pub pre_stop: Vec<LifecycleCommand>,

    pub healthcheck: Healthcheck,
    pub restart: RestartPolicy,
    pub update: UpdatePolicy,
    /// The signal that stops a task; none: the image's, else SIGTERM.
    pub stop_signal: Option<String>,
    /// How long a task may take to stop before it is killed; none: 10 s.
    pub stop_grace_ms: Option<u64>,

    /// Memory that its member must have free, for each task.
    pub reserved_memory_bytes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "lowercase", deny_unknown_fields)]
pub enum Runtime {
    Docker {
        /// The image. `deploy` pins it to its digest.
        image: String,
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

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PullPolicy {
    /// When the machine does not have it.
    #[default]
    Missing,
    /// At each deploy, even if it is there.
    Always,
    /// Never: it must be there.
    Never,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Replicas {
    /// The file names no number: 1, or what `scale` set last.
    #[default]
    Unset,
    /// The number in the file.
    Count(u32),
    /// One on every member that may run it.
    Global,
}

#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default")])]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Placement {
    /// All must hold.
    pub constraints: Vec<Constraint>,
    /// Names of members, of which it uses any; empty: all.
    pub members: BTreeSet<String>,
    /// Labels over whose values tasks are spread, the most important first.
    pub spread: Vec<String>,
    /// Most tasks of the service on one member; 0: no limit.
    pub max_per_member: u32,
    /// The architectures for which its image exists, as Docker names them; empty: any. A deploy finds them.
    pub architectures: BTreeSet<String>,
    /// The workers that may run it, besides those that `members` or a constraint names.
    pub workers: Option<Selector>,
    /// The workers that publish its ports without running it.
    pub ingress_workers: Option<Selector>,
}

impl Placement {
    /// An empty `architecture` is unknown, and is taken to fit.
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
            && (!member.role.is_worker() || self.asks_for(member))
    }

    /// Whether the file asks for a worker that fits its conditions. A label alone does not: its author may
    /// never have thought of workers.
    fn asks_for(&self, worker: &MemberAttributes) -> bool {
        use ConstraintSubject::{Id, Name, Role};
        !self.members.is_empty()
            || self
                .constraints
                .iter()
                .any(|it| !it.negated && matches!(it.subject, Name | Id | Role))
            || self.workers.as_ref().is_some_and(|workers| workers.matches(worker))
    }
}

/// A condition such as `node.labels.zone == home`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Constraint {
    pub subject: ConstraintSubject,
    /// Whether it must differ from the value (`!=`).
    #[serde(default, skip_serializing_if = "is_default")]
    pub negated: bool,
    pub value: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ConstraintSubject {
    /// `node.hostname`, `node.name`.
    Name,
    /// `node.id`.
    Id,
    /// `node.platform.arch`, as Docker names it: `amd64`, `arm64`.
    Architecture,
    /// `node.platform.os`.
    OperatingSystem,
    /// `node.labels.KEY`.
    Label(String),
    /// `node.role`: `full` or `worker`. It is never negated.
    Role,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NetworkMode {
    /// Networks of the app.
    #[default]
    App,
    /// The machine's: its ports are the machine's ports.
    Host,
    None,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Dependency {
    #[serde(default, skip_serializing_if = "is_default")]
    pub condition: DependencyCondition,
    /// Restart this service after the other one was replaced.
    #[serde(default, skip_serializing_if = "is_default")]
    pub restart: bool,
    /// Whether it waits for ever; otherwise it starts without the other one if that fails.
    #[serde(default = "yes", skip_serializing_if = "is_true")]
    pub required: bool,
}

impl Default for Dependency {
    fn default() -> Self {
        Self { condition: DependencyCondition::Started, restart: false, required: true }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DependencyCondition {
    /// It runs.
    #[default]
    Started,
    /// It is ready.
    Healthy,
    /// It ended with exit status 0.
    CompletedSuccessfully,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LifecycleCommand {
    /// The program and its arguments; empty: the image's command.
    pub command: Vec<String>,
    /// Only for `pre_start`: another image than the service's.
    #[serde(skip_serializing_if = "is_default")]
    pub image: Option<String>,
    /// Variables besides the service's.
    #[serde(skip_serializing_if = "is_default")]
    pub environment: BTreeMap<String, String>,
    /// Flags of `docker run` and `docker exec`: `--user=..`, `--workdir=..`, `--privileged`.
    #[serde(skip_serializing_if = "is_default")]
    pub engine_options: Vec<String>,
}

impl ServiceSpec {
    /// Whether `member` may open one of its ports. A worker sees the traffic of what it opens.
    pub fn is_published_by(&self, port: &PublishedPort, member: &MemberAttributes) -> bool {
        let name = member.name.as_str();
        if !port.limits.members.is_empty() {
            return port.limits.members.contains(name);
        }
        !member.role.is_worker()
            || self.placement.allows(member, "")
            || self.placement.ingress_workers.as_ref().is_some_and(|it| it.matches(member))
    }

    /// The names of the secrets that its tasks get, as files or variables.
    pub fn task_secrets(&self) -> impl Iterator<Item = &str> {
        let hooks = self.pre_start.iter().flat_map(|command| command.environment.values());
        let variables = self.environment.values().chain(hooks);
        let files = self.secrets.iter().map(|mount| mount.secret.as_str());
        files
            .chain(self.sealed.as_deref())
            .chain(variables.filter_map(|value| value.strip_prefix(SECRET_REFERENCE)))
    }

    /// Its own image, and those of its `pre_start` commands.
    pub fn images(&self) -> impl Iterator<Item = &str> {
        let own = match &self.runtime {
            Runtime::Docker { image, .. } => Some(image.as_str()),
            Runtime::Process => None,
        };
        own.into_iter().chain(self.pre_start.iter().filter_map(|command| command.image.as_deref()))
    }

    /// Whether its tasks write to a volume or a folder of the machine. Then they stay where their data is.
    pub fn has_local_data(&self) -> bool {
        self.mounts.iter().any(Mount::is_local_data)
    }

    /// Whether it writes data that a recovery can give to another member.
    pub fn has_own_volume(&self) -> bool {
        let is_of_machine = |mount: &Mount| matches!(mount.source, MountSource::HostPath { .. });
        self.replicas != Replicas::Global
            && self.mounts.iter().any(|mount| mount.is_local_data() && !is_of_machine(mount))
    }

    /// `USER` or `USER:GROUP`, by name or number, if the file says so.
    pub fn user(&self) -> Option<&str> {
        let mut options = self.engine_options.iter().rev();
        options.find_map(|option| option.strip_prefix("--user=")).filter(|user| !user.is_empty())
    }

    pub fn http_routes(&self) -> impl Iterator<Item = &HttpRoute> {
        self.ports.iter().filter_map(|port| port.http.as_ref())
    }

    /// Whether the file itself says how a task must show that it is ready.
    pub fn has_healthcheck(&self) -> bool {
        !matches!(self.healthcheck.test, HealthTest::Default | HealthTest::Disabled)
    }

    /// Whether a task listens on a port of the machine itself, so that two cannot run on one machine.
    pub fn owns_host_port(&self) -> bool {
        if self.ports.is_empty() && self.expose.is_empty() {
            return false;
        }
        match self.runtime {
            Runtime::Docker { .. } => self.network_mode == NetworkMode::Host,
            Runtime::Process => !self.takes_any_port(),
        }
    }

    /// Whether a process listens on the port that it is given: its command or a variable contains
    /// [`PORT_VARIABLE`], which the runtime replaces by the number of a free port.
    pub fn takes_any_port(&self) -> bool {
        let command = self.command.iter().flatten();
        self.runtime == Runtime::Process
            && command.chain(self.environment.values()).any(|text| text.contains(PORT_VARIABLE))
    }

    /// Whether a task may listen on a port of the machine. A container in the machine's network can open
    /// any, also one that the file does not name.
    pub fn may_open_host_ports(&self) -> bool {
        self.network_mode == NetworkMode::Host || self.owns_host_port()
    }

    /// The order of an update: the old task stops first if two cannot run side by side. With data, or in the
    /// machine's network, only the file can say that they can.
    pub fn update_order(&self) -> UpdateOrder {
        if self.exclusive || self.owns_host_port() {
            return UpdateOrder::StopFirst;
        }
        let may_collide = self.has_local_data() || self.may_open_host_ports();
        let default = if may_collide { UpdateOrder::StopFirst } else { UpdateOrder::StartFirst };
        self.update.order.unwrap_or(default)
    }

    pub fn network_keys(&self) -> impl Iterator<Item = &str> {
        let own = self.networks.iter().map(String::as_str);
        let default = self.networks.is_empty().then_some(DEFAULT_NETWORK);
        let has_networks = self.network_mode == NetworkMode::App;
        own.chain(default).filter(move |_| has_networks)
    }

    /// Its names besides its own in the network with this key.
    pub fn aliases_in(&self, network: &str) -> impl Iterator<Item = &str> {
        let own = self.network_aliases.get(network).into_iter().flatten();
        self.aliases.iter().chain(own).map(String::as_str)
    }

    /// A task without a health check is ready when one of these ports accepts: the published ones over TCP,
    /// else the exposed ones.
    pub fn readiness_ports(&self) -> Vec<u16> {
        let published = self.ports.iter().filter(|port| port.protocol == PortProtocol::Tcp);
        let mut ports: Vec<u16> = published.map(|port| port.target).collect();
        if ports.is_empty() {
            ports.extend(&self.expose);
        }
        let mut seen = BTreeSet::new();
        ports.into_iter().filter(|port| seen.insert(*port)).take(READINESS_PORTS_MAX).collect()
    }

    /// The first of them: the port of an HTTP check, and of [`PORT_VARIABLE`].
    pub fn readiness_port(&self) -> Option<u16> {
        self.readiness_ports().first().copied()
    }

    /// Its secrets with the names of their files on the member. Each mount has its own mode and owner.
    pub fn secret_files(&self) -> impl Iterator<Item = (String, &SecretMount)> {
        // A process reads the files by these names, so they must stay when a value changes.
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

    /// A mount that a process cannot have, with the reason and the remedy. Its mounts are links in its
    /// working folder, unless a path of the machine is mounted at itself.
    pub fn misplaced_process_mount(&self) -> Option<(&Mount, String)> {
        let is_link = |mount: &&Mount| match &mount.source {
            MountSource::HostPath { path } => *path != mount.target,
            _ => true,
        };
        let links = || self.mounts.iter().filter(is_link);
        links().find_map(|mount| {
            let target = Path::new(&mount.target);
            let is_inside = target.components().all(|part| matches!(part, Component::Normal(_)));
            if !is_inside || mount.target.is_empty() {
                let why = "a process has its mounts in its working folder: write a relative path \
                           without `..`";
                return Some((mount, why.to_owned()));
            }
            let is_shared = |outer: &&Mount| match &outer.source {
                MountSource::Volume { name, .. } => !name.is_empty(),
                source => !matches!(source, MountSource::Tmpfs { .. }),
            };
            let mut others = links().filter(|it| !std::ptr::eq(*it, mount)).filter(is_shared);
            let outer = &others.find(|outer| target.starts_with(&outer.target))?.target;
            Some((
                mount,
                format!("a process cannot have a mount inside another one: put it beside {outer}"),
            ))
        })
    }
}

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

/// How a task shows that it is ready. What is none comes from the image, else it is the engine's default:
/// every 30 s, 30 s at most, 3 failures.
#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default")])]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Healthcheck {
    pub test: HealthTest,
    pub interval_ms: Option<u64>,
    pub timeout_ms: Option<u64>,
    pub retries: Option<u32>,
    /// How long after its start failures do not count.
    pub start_period_ms: Option<u64>,
    pub start_interval_ms: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HealthTest {
    /// The test of the image; without one, whether its port accepts.
    #[default]
    Default,
    /// Only whether its port accepts, whatever the image says.
    Disabled,
    /// A program and its arguments, run in the task.
    Command(Vec<String>),
    /// A command line for the task's shell.
    Shell(String),
    /// `GET` of this path on the task's port gives a status below 400.
    Http(String),
}

#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default")])]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RestartPolicy {
    pub condition: RestartCondition,
    /// Time before a restart; none: 0.5 s, doubling to 1 min.
    pub delay_ms: Option<u64>,
    /// Most restarts; none: no limit.
    pub max_attempts: Option<u32>,
    /// How long a task must run for its restarts to be forgotten.
    pub window_ms: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestartCondition {
    /// The file names no policy: a server comes back when it fails, and a job runs once.
    #[default]
    Unset,
    Never,
    /// When its exit status is not 0.
    OnFailure,
    /// Always (`always`, `unless-stopped`).
    Always,
}

#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default")])]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct UpdatePolicy {
    /// The order as written. `ServiceSpec::update_order` also knows the default.
    pub order: Option<UpdateOrder>,
    /// How many tasks are replaced at once; 0: all.
    #[serde_with(skip_apply)]
    pub parallelism: u32,
    pub delay_ms: u64,
    /// How long a new task is watched after it became ready; none: the planner's default.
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

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UpdateOrder {
    /// The new one starts and is ready before the old one stops.
    StartFirst,
    /// The old one stops before the new one starts.
    StopFirst,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailureAction {
    /// The old revision comes back.
    #[default]
    Rollback,
    /// The update stops where it is.
    Pause,
    /// The update goes on.
    Continue,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PublishedPort {
    /// The address to listen on; none: all. `0.0.0.0` and `::` are all of one family.
    #[serde(default, skip_serializing_if = "is_default")]
    pub host_ip: Option<IpAddr>,
    /// The port to listen on; none: any free one, or the usual ones of HTTP if there is a route.
    #[serde(default, skip_serializing_if = "is_default")]
    pub published: Option<u16>,
    pub target: u16,
    #[serde(default, skip_serializing_if = "is_default")]
    pub protocol: PortProtocol,
    /// Which HTTP requests it gets; none: every connection.
    #[serde(default, skip_serializing_if = "is_default")]
    pub http: Option<HttpRoute>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub limits: PortLimits,
    /// Whether the task expects a header of the PROXY protocol on `target`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub proxy_protocol: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PortProtocol {
    #[default]
    Tcp,
    Udp,
}

#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default")])]
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HttpRoute {
    /// The host name of the request; empty: any.
    pub host: String,
    /// The beginning of the path; empty: any.
    pub path: String,
    /// Whether the gateway speaks TLS, with a certificate for the host.
    pub https: bool,
    /// None: the cluster gets one for the host.
    pub certificate: Option<OwnCertificate>,
    pub options: RouteOptions,
}

/// The secrets of the cluster that hold a certificate, as PEM. One may hold both parts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OwnCertificate {
    pub chain: String,
    pub key: String,
}

impl HttpRoute {
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        let certificate = self.certificate.iter().flat_map(|own| [&own.chain, &own.key]);
        certificate.chain(self.options.basic_auth.iter().map(|it| &it.secret)).map(String::as_str)
    }

    pub fn secrets_mut(&mut self) -> impl Iterator<Item = &mut String> {
        let certificate =
            self.certificate.iter_mut().flat_map(|own| [&mut own.chain, &mut own.key]);
        certificate.chain(self.options.basic_auth.iter_mut().map(|it| &mut it.secret))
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

/// What begins the value of a variable that is a secret of the cluster: `secret://NAME`.
pub const SECRET_REFERENCE: &str = "secret://";

const REVISION_DIGITS: usize = 12;

/// One revision of an app.
#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default")])]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AppSpec {
    /// The app's name. Services, volumes and networks of other apps may have the same names as its own.
    #[serde_with(skip_apply)]
    pub name: String,
    #[serde_with(skip_apply)]
    pub services: BTreeMap<String, ServiceSpec>,
    /// Its volumes by the name that mounts use.
    pub volumes: BTreeMap<String, VolumeSpec>,
    /// By the key of a volume. The empty key has the defaults, also for volumes without a key.
    pub copy_policies: BTreeMap<String, CopyPolicy>,
    /// Its networks by the name that services use.
    pub networks: BTreeMap<String, NetworkSpec>,
    /// The SHA-256 of the manifest of its project folder; none if it mounts nothing of it.
    pub manifest: Option<String>,
    /// The secret with the key of that manifest and its packs; none if they are from before they were sealed.
    pub files_key: Option<String>,
}

#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default")])]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct VolumeSpec {
    /// A name of its own, the same for all apps; none: the app's name and the key.
    pub name: Option<String>,
    /// Whether it must exist already, and outlives the app.
    pub external: bool,
    /// The engine's driver; none: a folder on the machine.
    pub driver: Option<String>,
    /// Options of the driver, such as the address of an NFS server.
    pub driver_options: BTreeMap<String, String>,
    /// It gets them when it is created.
    pub labels: BTreeMap<String, String>,
}

impl VolumeSpec {
    /// The folder of the machine that its options bind, and whether with the file systems below it.
    pub fn bound_folder(&self) -> Option<(&str, bool)> {
        let options = &self.driver_options;
        let kind = options.get("o")?.split(',').find(|it| ["bind", "rbind"].contains(it))?;
        Some((options.get("device")?, kind == "rbind"))
    }
}

#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default")])]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NetworkSpec {
    /// A name of its own: apps that use the same one share the network.
    pub name: Option<String>,
    /// Whether it has no way out.
    pub internal: bool,
    /// It gets them when it is created.
    pub labels: BTreeMap<String, String>,
}

impl AppSpec {
    /// The canonical JSON: sorted keys, no spaces. Equal content gives equal text.
    pub fn to_canonical_json(&self) -> String {
        // Every map has keys of text, so that this cannot fail.
        let value = serde_json::to_value(self).unwrap_or(Value::Null);
        Json::from(&value).as_str().to_owned()
    }

    /// The name of the revision: the first digits of the SHA-256 of its canonical JSON.
    pub fn revision(&self) -> Revision {
        let digest = Sha256::digest(self.to_canonical_json().as_bytes());
        let mut name = data_encoding::HEXLOWER.encode(&digest);
        name.truncate(REVISION_DIGITS);
        name.into()
    }

    pub fn secrets(&self) -> BTreeSet<&str> {
        let services = self.services.values();
        services
            .flat_map(|service| {
                service.task_secrets().chain(service.http_routes().flat_map(HttpRoute::secrets))
            })
            .chain(self.files_key.as_deref())
            .collect()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Mount {
    /// Where. For a process, a relative path is below its working folder.
    pub target: String,
    pub source: MountSource,
    #[serde(default, skip_serializing_if = "is_default")]
    pub read_only: bool,
    /// The engine's options for this mount, such as `z`, `rslave`, `nocopy` or `exec`, and fields of
    /// `--mount`, such as `bind-recursive=disabled`. With `nocreate`, a missing source is an error.
    #[serde(default, skip_serializing_if = "is_default")]
    pub options: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case", deny_unknown_fields)]
pub enum MountSource {
    Volume {
        /// Its key in `AppSpec::volumes`; empty: each replica has one of its own.
        name: String,
        /// A folder inside it.
        #[serde(default, skip_serializing_if = "is_default")]
        subpath: Option<String>,
    },
    /// A file or folder that every machine has by itself, such as `/etc/localtime`.
    HostPath {
        /// An absolute path.
        path: String,
    },
    /// A file or folder of the app's project folder.
    Project {
        /// `.`, `./data` or `../shared`: without `.` or `..` after its first name, and without a last `/`.
        path: String,
        /// The hash of what the person has there. Another one replaces the tasks.
        #[serde(default, skip_serializing_if = "is_default")]
        digest: String,
        /// Whether a service writes, or has written, here, above or below. Then it is data of one member.
        #[serde(default, skip_serializing_if = "is_default")]
        is_written: bool,
    },
    /// A config whose text is in the Compose file or in a variable.
    Inline {
        text: String,
        mode: u32,
        #[serde(default, skip_serializing_if = "is_default")]
        uid: Option<u32>,
        #[serde(default, skip_serializing_if = "is_default")]
        gid: Option<u32>,
    },
    Tmpfs {
        /// Its size; 0: the engine's default.
        #[serde(default, skip_serializing_if = "is_default")]
        size_bytes: u64,
        /// Its permissions; 0: the engine's default.
        #[serde(default, skip_serializing_if = "is_default")]
        mode: u32,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SecretMount {
    pub secret: String,
    /// The file: an absolute path.
    pub target: String,
    /// Its owner; none: the user that the task runs as, who could not read it otherwise.
    #[serde(default, skip_serializing_if = "is_default")]
    pub uid: Option<u32>,
    /// Its group; none: that of this user.
    #[serde(default, skip_serializing_if = "is_default")]
    pub gid: Option<u32>,
    pub mode: u32,
    /// Whether the file is binary. The cluster stores only text.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_base64: bool,
}

impl Mount {
    pub fn is_of_project(&self) -> bool {
        matches!(self.source, MountSource::Project { .. })
    }

    /// The key of the app's volume, if it is one that lasts.
    pub fn volume(&self) -> Option<&str> {
        match &self.source {
            MountSource::Volume { name, .. } if !name.is_empty() => Some(name),
            _ => None,
        }
    }

    /// Whether a task writes data here that must not get lost.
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
                MountSource::Inline { .. } | MountSource::Tmpfs { .. } => false,
            }
    }
}

/// Whether two paths are equal, or one is inside the other. Both are absolute, or as in
/// [`MountSource::Project`].
pub fn paths_overlap(one: &str, other: &str) -> bool {
    let is_inside = |inner: &str, outer: &str| {
        let rest = inner.strip_prefix(outer.trim_end_matches('/'));
        rest.is_some_and(|rest| {
            rest.is_empty() || (rest.starts_with('/') && !rest.starts_with("/../"))
        })
    };
    is_inside(one, other) || is_inside(other, one)
}

#[cfg(test)]
mod tests;
