//! Apps: what `raptor deploy` makes of a Compose file. A revision is complete: every member can run it
//! without the files or the variables of the person who deployed it.
//!
//! Values that equal their default are left out of the JSON, so that a new field changes no old revision.

mod app;
mod mount;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

pub use app::{AppSpec, FolderOwner, NetworkSpec, SECRET_REFERENCE, VolumeSpec};
pub use mount::{CarriedFile, Mount, MountSource, SecretMount};

/// What a process writes where it wants the number of a free port: in its command or environment.
pub const PORT_VARIABLE: &str = "$PORT";

/// The network of services that name none.
const DEFAULT_NETWORK: &str = "default";

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceSpec {
    pub runtime: Runtime,
    /// Replaces the image's command. For a process: the program and its arguments.
    #[serde(skip_serializing_if = "is_default")]
    pub command: Option<Vec<String>>,
    /// Replaces the image's entrypoint; an empty list removes it.
    #[serde(skip_serializing_if = "is_default")]
    pub entrypoint: Option<Vec<String>>,
    /// Environment variables. A value `secret://NAME` stands for a secret of the cluster.
    #[serde(skip_serializing_if = "is_default")]
    pub environment: BTreeMap<String, String>,
    /// Flags of `docker run` for everything that raptor only passes on, such as `--shm-size=128m`.
    /// In a fixed order.
    #[serde(skip_serializing_if = "is_default")]
    pub engine_options: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub labels: BTreeMap<String, String>,

    /// How many tasks, and whether one on every member.
    #[serde(skip_serializing_if = "is_default")]
    pub replicas: Replicas,
    /// Which members may run it.
    #[serde(skip_serializing_if = "is_default")]
    pub placement: Placement,
    /// Never run more than one task at once, not even while the network is cut in two.
    #[serde(skip_serializing_if = "is_default")]
    pub exclusive: bool,
    /// Run as a job at these times (cron, UTC) instead of always.
    #[serde(skip_serializing_if = "is_default")]
    pub schedule: Option<Schedule>,

    /// Ports that the gateways open.
    #[serde(skip_serializing_if = "is_default")]
    pub ports: Vec<PublishedPort>,
    /// TCP ports that only other services use.
    #[serde(skip_serializing_if = "is_default")]
    pub expose: BTreeSet<u16>,
    /// Whether it has networks of the app, the machine's own, or none.
    #[serde(skip_serializing_if = "is_default")]
    pub network_mode: NetworkMode,
    /// The service whose network its tasks use instead of their own. Both must run on one member.
    #[serde(skip_serializing_if = "is_default")]
    pub network_of: Option<String>,
    /// The app's networks that it joins: services with one in common reach each other.
    #[serde(skip_serializing_if = "is_default")]
    pub networks: BTreeSet<String>,
    /// Names besides the service's own that lead to it.
    #[serde(skip_serializing_if = "is_default")]
    pub aliases: BTreeSet<String>,

    /// Volumes, folders and files in its file system.
    #[serde(skip_serializing_if = "is_default")]
    pub mounts: Vec<Mount>,
    /// Secrets of the cluster, as files.
    #[serde(skip_serializing_if = "is_default")]
    pub secrets: Vec<SecretMount>,

    /// What must run first, by the name of the service.
    #[serde(skip_serializing_if = "is_default")]
    pub depends_on: BTreeMap<String, Dependency>,
    /// Commands that must succeed before the first task of a revision starts. One member runs them, once.
    #[serde(skip_serializing_if = "is_default")]
    pub pre_start: Vec<LifecycleCommand>,
    /// Commands that run in each task after it started.
    #[serde(skip_serializing_if = "is_default")]
    pub post_start: Vec<LifecycleCommand>,
    /// Commands that run in each task before it is stopped.
    #[serde(skip_serializing_if = "is_default")]
    pub pre_stop: Vec<LifecycleCommand>,

    /// How a task shows that it is ready.
    #[serde(skip_serializing_if = "is_default")]
    pub healthcheck: Healthcheck,
    /// What happens when a task ends.
    #[serde(skip_serializing_if = "is_default")]
    pub restart: RestartPolicy,
    /// How a new revision replaces the old one.
    #[serde(skip_serializing_if = "is_default")]
    pub update: UpdatePolicy,
    /// The signal that stops a task; none: the image's, else SIGTERM.
    #[serde(skip_serializing_if = "is_default")]
    pub stop_signal: Option<String>,
    /// How long a task may take to stop before it is killed; none: 10 s.
    #[serde(skip_serializing_if = "is_default")]
    pub stop_grace_ms: Option<u64>,

    /// Memory that its member must have free, for each task.
    #[serde(skip_serializing_if = "is_default")]
    pub reserved_memory_bytes: u64,
    /// Thousandths of a CPU that its member must have free, for each task.
    #[serde(skip_serializing_if = "is_default")]
    pub reserved_cpu_millis: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "lowercase")]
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
    /// The file names no number: 1, or what `scale` said last.
    #[default]
    Unset,
    /// The number in the file.
    Count(u32),
    /// One on every member that may run it.
    Global,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Placement {
    /// All must hold.
    #[serde(skip_serializing_if = "is_default")]
    pub constraints: Vec<Constraint>,
    /// Names of members, of which it uses any; empty: all.
    #[serde(skip_serializing_if = "is_default")]
    pub members: BTreeSet<String>,
    /// Labels over whose values tasks are spread, the most important first.
    #[serde(skip_serializing_if = "is_default")]
    pub spread: Vec<String>,
    /// Most tasks of the service on one member; 0: no limit.
    #[serde(skip_serializing_if = "is_default")]
    pub max_per_member: u32,
    /// The architectures for which its image exists, as Docker names them; empty: any. A deploy finds them.
    #[serde(skip_serializing_if = "is_default")]
    pub architectures: BTreeSet<String>,
}

/// A condition such as `node.labels.zone == home`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Constraint {
    pub subject: ConstraintSubject,
    /// Whether it must differ from the value (`!=`).
    #[serde(default, skip_serializing_if = "is_default")]
    pub negated: bool,
    pub value: String,
}

/// The property of a member that a constraint compares.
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
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// Five fields of cron, in UTC.
    pub cron: String,
    /// Whether a run may begin while the one before it still runs.
    #[serde(default, skip_serializing_if = "is_default")]
    pub overlap: bool,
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

/// What a service waits for before it starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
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

/// A command at a point in the life of a service or task.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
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
    /// Whether its tasks write to a volume or a folder of the machine. Then they stay where their data is.
    pub fn has_local_data(&self) -> bool {
        self.mounts.iter().any(Mount::is_local_data)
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

    /// The order of an update: the old task stops first if two cannot run side by side. With data, only the
    /// file can say that they can.
    pub fn update_order(&self) -> UpdateOrder {
        if self.exclusive || self.owns_host_port() {
            return UpdateOrder::StopFirst;
        }
        let default =
            if self.has_local_data() { UpdateOrder::StopFirst } else { UpdateOrder::StartFirst };
        self.update.order.unwrap_or(default)
    }

    /// The keys of the app's networks that its tasks join.
    pub fn network_keys(&self) -> impl Iterator<Item = &str> {
        let own = self.networks.iter().map(String::as_str);
        let default = self.networks.is_empty().then_some(DEFAULT_NETWORK);
        let has_networks = self.network_mode == NetworkMode::App;
        own.chain(default).filter(move |_| has_networks)
    }

    /// The port that shows whether a task without a health check is ready: the first published one over TCP,
    /// else the first exposed one.
    pub fn readiness_port(&self) -> Option<u16> {
        let mut published = self.ports.iter().filter(|port| port.protocol == PortProtocol::Tcp);
        published.next().map(|port| port.target).or_else(|| self.expose.first().copied())
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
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
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Healthcheck {
    #[serde(skip_serializing_if = "is_default")]
    pub test: HealthTest,
    /// Time between two tries.
    #[serde(skip_serializing_if = "is_default")]
    pub interval_ms: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub timeout_ms: Option<u64>,
    /// How many failures in a row make it unhealthy.
    #[serde(skip_serializing_if = "is_default")]
    pub retries: Option<u32>,
    /// How long after its start failures do not count.
    #[serde(skip_serializing_if = "is_default")]
    pub start_period_ms: Option<u64>,
    /// Time between two tries in this period.
    #[serde(skip_serializing_if = "is_default")]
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

/// What happens when a task ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RestartPolicy {
    #[serde(skip_serializing_if = "is_default")]
    pub condition: RestartCondition,
    /// Time before a restart; none: 0.5 s, doubling to 1 min.
    #[serde(skip_serializing_if = "is_default")]
    pub delay_ms: Option<u64>,
    /// Most restarts; none: no limit.
    #[serde(skip_serializing_if = "is_default")]
    pub max_attempts: Option<u32>,
    /// How long a task must run for its restarts to be forgotten.
    #[serde(skip_serializing_if = "is_default")]
    pub window_ms: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestartCondition {
    Never,
    /// When its exit status is not 0. Holds for services that name no policy: a server comes back, and a job
    /// that is done stays done.
    #[default]
    OnFailure,
    /// Always (`always`, `unless-stopped`).
    Always,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UpdatePolicy {
    /// The order as written. `ServiceSpec::update_order` also knows the default.
    #[serde(skip_serializing_if = "is_default")]
    pub order: Option<UpdateOrder>,
    /// How many tasks are replaced at once; 0: all.
    pub parallelism: u32,
    /// Time between two groups.
    #[serde(skip_serializing_if = "is_default")]
    pub delay_ms: u64,
    /// How long a new task is watched after it became ready; none: the planner's default.
    #[serde(skip_serializing_if = "is_default")]
    pub monitor_ms: Option<u64>,
    /// What happens when a new task does not become ready.
    #[serde(skip_serializing_if = "is_default")]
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

/// A port that gateways open for a service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PublishedPort {
    /// The address to listen on; none: all.
    #[serde(default, skip_serializing_if = "is_default")]
    pub host_ip: Option<IpAddr>,
    /// The port to listen on; none: any free one, or the usual ones of HTTP if there is a route.
    #[serde(default, skip_serializing_if = "is_default")]
    pub published: Option<u16>,
    /// The port on which the task listens.
    pub target: u16,
    #[serde(default, skip_serializing_if = "is_default")]
    pub protocol: PortProtocol,
    /// Which HTTP requests it gets; none: every connection.
    #[serde(default, skip_serializing_if = "is_default")]
    pub http: Option<HttpRoute>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PortProtocol {
    #[default]
    Tcp,
    Udp,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HttpRoute {
    /// The host name of the request; empty: any.
    #[serde(skip_serializing_if = "is_default")]
    pub host: String,
    /// The beginning of the path; empty: any.
    #[serde(skip_serializing_if = "is_default")]
    pub path: String,
    /// Whether the gateway speaks TLS, with a certificate for the host.
    #[serde(skip_serializing_if = "is_default")]
    pub https: bool,
}

impl fmt::Display for PortProtocol {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        })
    }
}

#[cfg(test)]
mod tests;
