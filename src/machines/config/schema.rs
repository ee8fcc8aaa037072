//! The configuration as Rust types. Their doc comments are the descriptions in `raptor config schema`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use raptor_model::gateway::{HTTP_PORT, HTTPS_PORT};
use raptor_model::notification::NotifyFormat;
use raptor_model::route_options::AddressRange;
use raptor_model::{FleetLimits, Hooks, LinkMode, Name, ScalingRules, Timestamp};
use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};

use crate::config::module::InlineModule;

pub(crate) const CONFIG_VERSION: u32 = 1;

/// The configuration of raptor. Every layer may contain any part of it; keys that begin with `_comment` are
/// ignored everywhere.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Version of this file's format: 1.
    pub version: u32,
    /// The cluster that `spawn` creates.
    pub cluster: ClusterConfig,
    /// Default compute type of `spawn`.
    pub default_compute_type: String,
    /// Default server type of new machines.
    pub default_server_type: String,
    /// Ways to get machines, by name.
    pub compute_types: BTreeMap<String, ComputeType>,
    /// What machines can be set up to be, by name.
    pub server_types: BTreeMap<String, ServerType>,
    /// Modules inside the configuration, by name; `raptor module install` writes them.
    pub modules: BTreeMap<String, InlineModule>,
    /// Files that all members keep, by name; `raptor artefact add` writes them.
    pub artefacts: BTreeMap<String, Artefact>,
    /// The encrypted overlay network.
    pub mesh: MeshConfig,
    /// DNS names of the members.
    pub dns: DnsConfig,
    /// How members detect which others are running.
    pub membership: MembershipConfig,
    /// SSH connections to machines.
    pub ssh: SshConfig,
    /// How machines are created.
    pub spawn: SpawnConfig,
    /// How machines are provisioned.
    pub provision: ProvisionConfig,
    /// Where raptor downloads its program for other processors. Only this computer's own file can set this.
    pub release: ReleaseConfig,
    /// Rules for how many machines to keep running, by name. Only rules in the replicated document count.
    pub rules: ScalingRules,
    /// Limits for the whole fleet. Only limits in the replicated document count.
    pub fleet: FleetLimits,
    /// Automatic backups, and the targets of `raptor backup`.
    pub backup: BackupConfig,
    /// Certificates of services that are published as `https`.
    pub certificates: CertificatesConfig,
    /// The gateways, which open the ports of services. Only settings in the replicated document count.
    pub gateway: GatewayConfig,
    /// Metrics for Prometheus. Only settings in the replicated document count.
    pub metrics: MetricsConfig,
    /// Copies of volumes. Only settings in the replicated document count.
    pub volumes: VolumesConfig,
    /// Commands to run after events, by name.
    pub hooks: Hooks,
    /// Who is told about problems; `raptor notify` writes this. Only settings in the replicated document count.
    pub notify: NotifyConfig,
    /// What this machine lets the cluster do on it. Only its own file can set this.
    pub accept: AcceptConfig,
    /// Your own values: stored and replicated, and otherwise ignored by raptor.
    pub user: Map<String, Value>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            version: CONFIG_VERSION,
            cluster: ClusterConfig::default(),
            default_compute_type: raptor_model::Platform::OWN.default_compute_type().to_owned(),
            default_server_type: "headless".to_owned(),
            compute_types: BTreeMap::new(),
            server_types: BTreeMap::new(),
            modules: BTreeMap::new(),
            artefacts: BTreeMap::new(),
            mesh: MeshConfig::default(),
            dns: DnsConfig::default(),
            membership: MembershipConfig::default(),
            ssh: SshConfig::default(),
            spawn: SpawnConfig::default(),
            provision: ProvisionConfig::default(),
            release: ReleaseConfig::default(),
            rules: ScalingRules::new(),
            fleet: FleetLimits::default(),
            backup: BackupConfig::default(),
            certificates: CertificatesConfig::default(),
            gateway: GatewayConfig::default(),
            metrics: MetricsConfig::default(),
            volumes: VolumesConfig::default(),
            hooks: Hooks::new(),
            notify: NotifyConfig::default(),
            accept: AcceptConfig::default(),
            user: Map::new(),
        }
    }
}

impl Config {
    /// The hooks that this machine's agent runs.
    pub fn accepted_hooks(&self) -> Hooks {
        if self.accept.hooks { self.hooks.clone() } else { Hooks::new() }
    }
}

/// What this machine lets the cluster do on it. The agent reads this when it starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
#[allow(clippy::struct_excessive_bools)] // They are independent settings.
pub struct AcceptConfig {
    /// Whether other members may run programs, open terminals and connect to ports here, and whether the
    /// agent creates machines, makes backups and calls notification targets.
    pub commands: bool,
    /// Whether the agent runs hooks.
    pub hooks: bool,
    /// Whether it starts tasks of apps.
    pub tasks: bool,
    /// Whether `raptor upgrade` may replace raptor here. It may not either while any of the others is false.
    pub upgrades: bool,
}

impl AcceptConfig {
    /// Whoever chooses the program can do all that the other settings refuse.
    pub fn takes_upgrades(self) -> bool {
        self == Self::default()
    }

    /// What both accept.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self {
            commands: self.commands && other.commands,
            hooks: self.hooks && other.hooks,
            tasks: self.tasks && other.tasks,
            upgrades: self.upgrades && other.upgrades,
        }
    }
}

impl Default for AcceptConfig {
    fn default() -> Self {
        Self { commands: true, hooks: true, tasks: true, upgrades: true }
    }
}

/// The JSON Schema of the configuration, which a test generates from the types.
pub fn schema() -> Value {
    serde_json::from_str(include_str!("schema/schema.json")).unwrap_or_default()
}

/// The cluster that `spawn` creates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct ClusterConfig {
    /// Its name: 1 to 63 of a-z, 0-9 and inner hyphens.
    #[cfg_attr(test, schemars(with = "String"))]
    pub name: Name,
}

impl Default for ClusterConfig {
    fn default() -> Self {
        // "default" is a valid name; a test checks the defaults.
        Self { name: Name::from_hostname("default") }
    }
}

/// Backups of all that is needed to restore the cluster, encrypted for the recovery key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct BackupConfig {
    /// Milliseconds between two automatic backups; 0 turns them off.
    pub every_ms: u64,
    /// Number of backups to keep at each target. 1 to 10000.
    pub keep: u32,
    /// Where backups are stored, by name.
    pub targets: BTreeMap<String, BackupTarget>,
}

impl Default for BackupConfig {
    fn default() -> Self {
        Self { every_ms: 0, keep: 7, targets: BTreeMap::new() }
    }
}

/// A place for backups.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct BackupTarget {
    /// A folder, or an address: `http(s)://`, `webdav(s)://`, `s3://`, `sftp://`, `couchdb(s)://`.
    pub url: String,
    /// The cluster's secret with the credentials.
    pub secret: Option<String>,
    /// Whether it also gets the snapshots of volumes, the project folders of apps, and their local images.
    /// Every full member must reach it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub volumes: bool,
}

/// Who is told about problems.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct NotifyConfig {
    /// The URLs that get messages or heartbeats, by name.
    pub targets: BTreeMap<String, NotifyTarget>,
    /// No messages are sent before this time, such as `2030-01-31T12:00:00Z`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(with = "Option<String>"))]
    pub muted_until: Option<Timestamp>,
}

/// A URL that gets messages or heartbeats.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct NotifyTarget {
    /// What the URL expects.
    pub format: NotifyFormat,
    /// The cluster's secret that holds the URL.
    pub secret: String,
}

/// The encrypted overlay network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct MeshConfig {
    /// UDP address and port of the agent. A `local` machine uses a free port instead.
    #[cfg_attr(test, schemars(with = "String"))]
    pub listen: SocketAddr,
    /// Number of rings that link the members: each member has at most twice as many links. 1 to 8.
    pub rings: u8,
    /// Milliseconds between two pings on an idle link.
    pub ping_interval_ms: u64,
    /// Milliseconds without an answer after which a link is down.
    pub link_timeout_ms: u64,
    /// Largest IP packet between two members, in bytes with headers. The agent finds out what each path
    /// supports, up to this size. 576 to 9000.
    pub mtu: u16,
    /// The network from which members get their IPv4 addresses, /8 to /30. Members whose address is outside
    /// a new one get another at once. Only the shared configuration counts.
    pub ipv4_range: String,
    /// The network interface through which any program reaches the members.
    pub interface: InterfaceConfig,
    /// Whether an agent asks its router to forward a port to it (PCP, NAT-PMP or `UPnP`), so that members
    /// elsewhere can connect. Removed when the agent stops. Takes effect at its next start.
    pub port_mapping: bool,
    /// The network between the members.
    pub engine: MeshEngine,
    /// For the engine `external`: the interface's name (`tun0`) or its address range (`200::/7`).
    pub network: String,
    /// Which links this machine has: `full`, `outbound` (it dials others, and nobody dials it) or `leaf`
    /// (one link, to `mesh.parent`). Only the machine's own file can set this.
    pub link_mode: LinkMode,
    /// The member that a `leaf` machine links to. Only the machine's own file can set this.
    pub parent: String,
}

impl Default for MeshConfig {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from((std::net::Ipv6Addr::UNSPECIFIED, 4863)),
            rings: 3,
            ping_interval_ms: 800,
            link_timeout_ms: 4_000,
            mtu: 9_000,
            ipv4_range: raptor_model::Ipv4Range::default().to_string(),
            interface: InterfaceConfig::default(),
            port_mapping: false,
            engine: MeshEngine::Raptor,
            network: String::new(),
            link_mode: LinkMode::Full,
            parent: String::new(),
        }
    }
}

/// The network between the members.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum MeshEngine {
    /// Raptor's own mesh, over any networks that the machines have.
    Raptor,
    /// Only one existing network, such as yggdrasil, `WireGuard` or Tailscale: members listen at their
    /// address in it (`mesh.network`).
    External,
}

/// DNS names of the members: `NODE.raptor` and `NODE.CLUSTER.raptor`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct DnsConfig {
    /// Whether an agent answers DNS queries for them.
    #[serde(deserialize_with = "or_bool")]
    pub enabled: DnsMode,
    /// Address and port of the DNS server, for UDP and TCP.
    #[cfg_attr(test, schemars(with = "String"))]
    pub listen: SocketAddr,
    /// How the system's resolver is configured to ask the agent.
    pub resolver: DnsResolver,
}

impl Default for DnsConfig {
    fn default() -> Self {
        Self {
            enabled: DnsMode::Auto,
            listen: SocketAddr::from(([127, 0, 0, 153], 53)),
            resolver: DnsResolver::Auto,
        }
    }
}

/// When an agent answers DNS queries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum DnsMode {
    /// If it has permission, except on `local` machines, which share their computer.
    Auto,
    /// Always; `raptor status` reports what prevents it.
    On,
    /// Never.
    Off,
}

/// How the system's resolver is configured to ask the agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum DnsResolver {
    /// Through systemd-resolved if it runs, for the mesh interface; otherwise in `/etc/resolv.conf`, which is
    /// restored when the agent stops.
    Auto,
    /// Only through systemd-resolved.
    Resolved,
    /// Not at all.
    Off,
}

/// The network interface of a machine in the mesh.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct InterfaceConfig {
    /// Its name: 1 to 15 letters, digits, `-`, `_` or `.`.
    pub name: String,
    /// Whether an agent creates it.
    #[serde(deserialize_with = "or_bool")]
    pub enabled: InterfaceMode,
    /// Whether `raptor status` names a problem when the machine's own firewall drops packets from members.
    pub check_firewall: bool,
}

impl Default for InterfaceConfig {
    fn default() -> Self {
        Self { name: "raptor0".to_owned(), enabled: InterfaceMode::Auto, check_firewall: true }
    }
}

/// When an agent creates the network interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum InterfaceMode {
    /// If it has permission, except on `local` machines, which share their computer.
    Auto,
    /// Always; `raptor status` reports what prevents it.
    On,
    /// Never.
    Off,
}

/// How members detect which others are running.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct MembershipConfig {
    /// Milliseconds between two probes of a random member.
    pub probe_period_ms: u64,
    /// Milliseconds to wait for an answer before other members are asked to probe; less than the period.
    pub probe_timeout_ms: u64,
    /// Milliseconds in which a suspected member can prove that it is running.
    pub suspicion_ms: u64,
}

impl Default for MembershipConfig {
    fn default() -> Self {
        Self { probe_period_ms: 1_000, probe_timeout_ms: 400, suspicion_ms: 3_000 }
    }
}

/// SSH connections to machines. Raptor uses your own `ssh`, so `~/.ssh/config` applies, too.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct SshConfig {
    /// Milliseconds that an SSH login may take, and that its shell and sudo may take to start a command.
    pub connect_timeout_ms: u64,
    /// Most connections to set up at the same time. 1 to 1024.
    pub concurrent_handshakes: u16,
    /// Secret key to use besides your own.
    pub identity_file: Option<PathBuf>,
    /// Configuration file for `ssh` instead of `~/.ssh/config`.
    pub config_file: Option<PathBuf>,
    /// More options for `ssh`, as in `ssh_config(5)`: name and value.
    pub options: BTreeMap<String, String>,
}

impl Default for SshConfig {
    fn default() -> Self {
        Self {
            connect_timeout_ms: 60_000,
            concurrent_handshakes: 32,
            identity_file: None,
            config_file: None,
            options: BTreeMap::new(),
        }
    }
}

/// How machines are created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct SpawnConfig {
    /// Most machines to create at the same time. 1 to 1024.
    pub concurrent: u16,
    /// Milliseconds until a new machine must be ready.
    pub timeout_ms: u64,
}

impl Default for SpawnConfig {
    fn default() -> Self {
        Self { concurrent: 16, timeout_ms: 300_000 }
    }
}

/// How machines are provisioned.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct ProvisionConfig {
    /// Milliseconds for provisioning one machine.
    pub timeout_ms: u64,
    /// Milliseconds for one step, unless its module sets another limit.
    pub step_timeout_ms: u64,
    /// Megabytes that must be free on a machine before it is provisioned.
    pub free_disk_mb: u64,
    /// Most milliseconds between a machine's clock and this one's.
    pub clock_skew_ms: u64,
    /// Values of provisioning modules' variables, by module.
    pub variables: BTreeMap<String, Map<String, Value>>,
}

impl Default for ProvisionConfig {
    fn default() -> Self {
        Self {
            timeout_ms: 1_800_000,
            step_timeout_ms: 600_000,
            free_disk_mb: 100,
            clock_skew_ms: 300_000,
            variables: BTreeMap::new(),
        }
    }
}

/// Where raptor downloads its program for other processors.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct ReleaseConfig {
    /// Address of the folder with a release's files; `{version}` stands for the version. Empty: as built in.
    pub url: String,
    /// The SSH public key that signs releases. Empty: as built in.
    pub public_key: String,
}

impl SshConfig {
    pub fn connect_timeout(&self) -> Duration {
        Duration::from_millis(self.connect_timeout_ms)
    }
}

/// A way to get machines.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ComputeType {
    /// The driver: `local`, `docker`, `vagrant`, `plugin`, or a cloud such as `digitalocean`.
    pub driver: String,
    /// Whether it may be used.
    pub available: bool,
    /// A description for people.
    pub description: String,
    /// Settings of the driver.
    #[serde(flatten)]
    pub parameters: Map<String, Value>,
}

impl Default for ComputeType {
    fn default() -> Self {
        Self {
            driver: String::new(),
            available: true,
            description: String::new(),
            parameters: Map::new(),
        }
    }
}

/// What a machine is set up to be.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct ServerType {
    /// A description for people.
    pub description: String,
    /// Provisioning modules, in the order in which they run.
    pub modules: Vec<String>,
    /// Values of the modules' variables, by module; they override `provision.variables`.
    pub variables: BTreeMap<String, Map<String, Value>>,
}

/// The gateways, which open the ports of services.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct GatewayConfig {
    /// Addresses or ranges of proxies that may say whom they forward for. Loopback always may.
    #[cfg_attr(test, schemars(with = "Vec<String>"))]
    pub trusted_proxies: Vec<AddressRange>,
    /// The ports on which connections of these proxies begin with a header of the PROXY protocol.
    pub proxy_protocol_ports: Vec<u16>,
}

/// Metrics for Prometheus.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct MetricsConfig {
    /// The TCP port on 127.0.0.1 at which each full member serves the metrics of all members; 0 opens no port.
    pub port: u16,
}

/// Copies of volumes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct VolumesConfig {
    /// The most bytes per second that a member sends to its standbys; 0: no limit.
    pub max_rate: u64,
}

const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";

/// Certificates of services that are published as `https`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct CertificatesConfig {
    /// Who issues them.
    pub issuer: CertificateIssuer,
    /// URL of the ACME server's directory.
    pub directory: String,
    /// Root certificate of a private ACME server, as PEM; empty for public ones.
    pub directory_root: String,
    /// E-mail address that the ACME server may write to; may be empty.
    pub contact: String,
    /// Port on which machines listen for HTTP requests to port 80, if a router forwards that to another port.
    pub http_port: u16,
    /// The same for port 443.
    pub https_port: u16,
}

impl Default for CertificatesConfig {
    fn default() -> Self {
        Self {
            issuer: CertificateIssuer::Acme,
            directory: LETS_ENCRYPT.to_owned(),
            directory_root: String::new(),
            contact: String::new(),
            http_port: HTTP_PORT,
            https_port: HTTPS_PORT,
        }
    }
}

/// Who issues certificates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum CertificateIssuer {
    /// An ACME server such as Let's Encrypt. Names such as `shop.local` get theirs from the cluster.
    Acme,
    /// The cluster's own authority. Visitors must trust what `raptor service certificates --root` prints.
    Internal,
}

pub const ARTEFACT_BYTES_MAX: u64 = 256 * 1024 * 1024;

pub const ARTEFACTS_MAX: usize = 64;

/// A file that all members keep; `raptor artefact add` writes it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct Artefact {
    /// SHA-256 of its bytes, in hexadecimal.
    pub sha256: String,
    /// Size in bytes.
    pub bytes: u64,
    /// For a raptor program: its architecture, such as `aarch64`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// For a raptor program: its version.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The secret that decrypts it; absent when it is not encrypted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sealed_with: Option<String>,
}

/// Whether `text` is a SHA-256 of 64 lower-case hexadecimal digits.
pub(crate) fn is_digest(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// Reads such a setting: true is `on`, false is `off`.
fn or_bool<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: DeserializeOwned,
{
    let value = match Value::deserialize(deserializer)? {
        Value::Bool(true) => Value::from("on"),
        Value::Bool(false) => Value::from("off"),
        value => value,
    };
    serde_json::from_value(value.clone()).map_err(|_| {
        D::Error::custom(format!("expected \"auto\", \"on\" or \"off\", found {value}"))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::compute::cloud::{CloudSettings, DRIVERS as CLOUDS};
    use crate::compute::docker::DockerSettings;
    use crate::compute::local::LocalSettings;
    use crate::compute::plugin::PluginSettings;
    use crate::compute::pool::PoolSettings;
    use crate::compute::vagrant::VagrantSettings;
    use crate::compute::{DRIVERS, LOCAL_DRIVER};

    /// The schema of [`Config`], in which a compute type also has the settings of its driver.
    fn generated() -> Value {
        let mut generator = schemars::SchemaGenerator::default();
        let drivers = [
            (vec![LOCAL_DRIVER], generator.subschema_for::<LocalSettings>()),
            (vec!["docker"], generator.subschema_for::<DockerSettings>()),
            (vec!["vagrant"], generator.subschema_for::<VagrantSettings>()),
            (vec!["plugin"], generator.subschema_for::<PluginSettings>()),
            (vec!["pool"], generator.subschema_for::<PoolSettings>()),
            (CLOUDS.to_vec(), generator.subschema_for::<CloudSettings>()),
        ];
        let mut described: Vec<&str> =
            drivers.iter().flat_map(|(names, _)| names.clone()).collect();
        described.sort_unstable();
        assert_eq!(described, DRIVERS);
        let mut schema = Value::from(generator.into_root_schema_for::<Config>());
        let mut cases = Vec::new();
        for (names, reference) in drivers {
            let reference = Value::from(reference);
            let pointer = reference["$ref"].as_str().unwrap().trim_start_matches('#');
            // The keys that all compute types have stand beside those of the driver.
            schema.pointer_mut(pointer).unwrap()["additionalProperties"] = json!(true);
            let chosen = json!({"properties": {"driver": {"enum": names}}, "required": ["driver"]});
            cases.push(json!({"if": chosen, "then": reference}));
        }
        schema["$defs"]["ComputeType"]["allOf"] = Value::Array(cases);
        schema
    }

    /// `config set` finds the type of a setting without knowing the driver.
    #[test]
    fn setting_has_the_same_type_in_all_drivers() {
        let schema = generated();
        let mut types = BTreeMap::new();
        for driver in ["Docker", "Vagrant", "Plugin", "Cloud"] {
            let settings = &schema["$defs"][format!("{driver}Settings")]["properties"];
            for (key, setting) in settings.as_object().unwrap() {
                let kind = setting["type"].get(0).unwrap_or(&setting["type"]);
                assert_eq!(*types.entry(key).or_insert(kind), kind, "{driver}: {key}");
            }
        }
    }

    #[test]
    fn schema_file_matches_the_types() {
        let schema = generated();
        if schema != super::schema() {
            let path = concat!(env!("CARGO_MANIFEST_DIR"), "/config/schema/schema.json");
            std::fs::write(path, format!("{schema:#}\n")).unwrap();
            panic!("the configuration has changed, and this test has updated {path}: build again");
        }
    }

    #[test]
    fn mode_setting_accepts_booleans_and_lists_choices_for_other_values() {
        let read = |value: Value| or_bool::<_, InterfaceMode>(value);
        assert_eq!(read(json!(false)).unwrap(), InterfaceMode::Off);
        assert_eq!(read(json!(true)).unwrap(), InterfaceMode::On);
        assert_eq!(read(json!("auto")).unwrap(), InterfaceMode::Auto);
        let error = read(json!(3)).unwrap_err().to_string();
        assert_eq!(error, "expected \"auto\", \"on\" or \"off\", found 3");
    }
}
