//! The configuration as Rust types.
//!
//! The doc comments of these types are written for users: they become the descriptions in
//! `raptor config schema` and in the reference of settings. After a change, a test updates
//! `schema/schema.json`.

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

/// The only value of the setting `version` that this build accepts.
pub(crate) const CONFIG_VERSION: u32 = 1;

/// The configuration of raptor. It is merged from several layers, and each layer may set any part of it. Keys
/// that begin with `_comment` are ignored everywhere.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// The version of the configuration format. It must be 1.
    pub version: u32,
    /// Settings for the new cluster that `raptor spawn` creates if there is no cluster yet.
    pub cluster: ClusterConfig,
    /// The compute type that `raptor spawn` uses if you do not name one. It must be a key of `compute_types`.
    pub default_compute_type: String,
    /// The server type that new machines get if you do not name one. It must be a key of `server_types`.
    pub default_server_type: String,
    /// The compute types, keyed by name. A compute type says where and how raptor creates machines.
    pub compute_types: BTreeMap<String, ComputeType>,
    /// The server types, keyed by name. A server type lists the modules that provision a new machine.
    pub server_types: BTreeMap<String, ServerType>,
    /// The modules that are stored in the configuration itself, keyed by name. `raptor module install` writes them.
    pub modules: BTreeMap<String, InlineModule>,
    /// The files of which every member keeps a copy, keyed by name. `raptor artefact add` writes these entries.
    /// There can be at most 64.
    pub artefacts: BTreeMap<String, Artefact>,
    /// Settings for the mesh, the encrypted overlay network between the members.
    pub mesh: MeshConfig,
    /// Settings for the DNS server that resolves the names of the members.
    pub dns: DnsConfig,
    /// Settings for failure detection, by which members find out which other members are running.
    pub membership: MembershipConfig,
    /// Settings for the SSH connections that raptor opens to machines.
    pub ssh: SshConfig,
    /// Limits that apply while raptor creates machines.
    pub spawn: SpawnConfig,
    /// Timeouts, preconditions and module variables for provisioning machines.
    pub provision: ProvisionConfig,
    /// Settings for downloading raptor's binary for other CPU architectures. They can only be set in the local
    /// configuration file, not in the replicated document.
    pub release: ReleaseConfig,
    /// The scaling rules, keyed by name. A rule says how many machines to keep running. Only rules in the
    /// replicated document take effect.
    pub rules: ScalingRules,
    /// Limits and delays for creating and destroying machines automatically. Only values in the replicated
    /// document take effect.
    pub fleet: FleetLimits,
    /// The schedule of automatic backups, and the backup targets that they and `raptor backup` write to.
    pub backup: BackupConfig,
    /// Settings for the TLS certificates of services that are published as `https`.
    pub certificates: CertificatesConfig,
    /// Settings for the gateways, the reverse proxies that open the published ports of services. Only values in
    /// the replicated document take effect.
    pub gateway: GatewayConfig,
    /// Settings for the Prometheus metrics endpoint. Only values in the replicated document take effect.
    pub metrics: MetricsConfig,
    /// Settings for the replication of volumes. Only values in the replicated document take effect.
    pub volumes: VolumesConfig,
    /// The hooks, keyed by name. A hook is a shell command that runs after an event in the cluster.
    pub hooks: Hooks,
    /// Settings for notifications about problems, which `raptor notify` writes. Only values in the replicated
    /// document take effect.
    pub notify: NotifyConfig,
    /// The permissions that this machine grants to the rest of the cluster. They can only be set in the machine's
    /// own configuration file.
    pub accept: AcceptConfig,
    /// Any values of your own. raptor stores and replicates them, but does not interpret them.
    pub user: Map<String, Value>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            version: CONFIG_VERSION,
            cluster: ClusterConfig::default(),
            default_compute_type: raptor_model::Platform::CURRENT.default_compute_type().to_owned(),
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
    /// Returns the hooks that this machine's agent may run, which is none if `accept.hooks` is false.
    pub fn accepted_hooks(&self) -> Hooks {
        if self.accept.hooks { self.hooks.clone() } else { Hooks::new() }
    }
}

/// The permissions that a machine grants to the rest of the cluster. The agent reads them when it starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
#[allow(clippy::struct_excessive_bools)] // They are independent settings.
pub struct AcceptConfig {
    /// Whether other members may run commands, open terminals and connect to ports on this machine. If false, this
    /// machine's agent also does not create machines, make backups or send notifications.
    pub commands: bool,
    /// Whether this machine's agent runs the hooks of the configuration.
    pub hooks: bool,
    /// Whether this machine's agent starts tasks of apps.
    pub tasks: bool,
    /// Whether `raptor upgrade` may replace the raptor binary on this machine. Upgrades are also rejected if
    /// `accept.commands`, `accept.hooks` or `accept.tasks` is false.
    pub upgrades: bool,
}

impl AcceptConfig {
    /// Returns whether the cluster may replace this machine's binary.
    ///
    /// This requires all permissions, because whoever chooses the binary can bypass the other restrictions.
    pub fn takes_upgrades(self) -> bool {
        self == Self::default()
    }

    /// Returns only the permissions that both `self` and `other` grant.
    #[must_use]
    pub fn intersection(self, other: Self) -> Self {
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

/// Returns the JSON Schema of the configuration, which a test generates from the types in this module.
pub fn schema() -> Value {
    serde_json::from_str(include_str!("schema/schema.json")).unwrap_or_default()
}

/// Settings for the new cluster that `raptor spawn` creates if there is no cluster yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct ClusterConfig {
    /// The name of a new cluster. It has 1 to 63 lower-case letters, digits and hyphens, and must not begin or end
    /// with a hyphen.
    #[cfg_attr(test, schemars(with = "String"))]
    pub name: Name,
}

impl Default for ClusterConfig {
    fn default() -> Self {
        // "default" is a valid name; a test checks the defaults.
        Self { name: Name::from_hostname("default") }
    }
}

/// Settings for backups. A backup contains everything that is needed to restore the cluster, and is encrypted
/// for the recovery key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct BackupConfig {
    /// The interval between automatic backups, in milliseconds. It must be at least 1000, or 0 to turn automatic
    /// backups off.
    pub every_ms: u64,
    /// The number of backups to keep at each backup target, from 1 to 10000.
    pub keep: u32,
    /// The backup targets, keyed by name. A backup target is a directory or server that stores backups.
    pub targets: BTreeMap<String, BackupTarget>,
}

impl Default for BackupConfig {
    fn default() -> Self {
        Self { every_ms: 0, keep: 7, targets: BTreeMap::new() }
    }
}

/// A directory or server that stores backups.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct BackupTarget {
    /// The location of the backups. It is the path of a directory, or a URL that begins with `http(s)://`,
    /// `webdav(s)://`, `s3://`, `sftp://` or `couchdb(s)://`.
    pub url: String,
    /// The name of the cluster secret that contains the credentials for this backup target.
    pub secret: Option<String>,
    /// Whether this backup target also receives the snapshots of volumes, the project directories of apps, and
    /// their local images. If true, every full member must be able to reach the target. A command that adds a target
    /// sets this to true unless you set it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volumes: Option<bool>,
}

/// Settings for notifications about problems in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct NotifyConfig {
    /// The notification targets, keyed by name. A notification target is a URL that receives messages or heartbeats.
    pub targets: BTreeMap<String, NotifyTarget>,
    /// The time until which raptor sends no notification messages, such as `2030-01-31T12:00:00Z`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(with = "Option<String>"))]
    pub muted_until: Option<Timestamp>,
}

/// A URL that receives notification messages or heartbeats.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct NotifyTarget {
    /// The format of the HTTP requests that raptor sends to this notification target.
    pub format: NotifyFormat,
    /// The name of the cluster secret that contains the URL of this notification target.
    pub secret: String,
}

/// Settings for the mesh, the encrypted overlay network between the members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct MeshConfig {
    /// The IP address and UDP port on which the agent listens for other members. A `local` machine uses a free port
    /// instead.
    #[cfg_attr(test, schemars(with = "String"))]
    pub listen: SocketAddr,
    /// The number of rings in which the members are linked, from 1 to 8. Each member has at most two links per ring.
    pub rings: u8,
    /// The interval between pings on an idle link, in milliseconds, from 50 to 3600000 (one hour).
    pub ping_interval_ms: u64,
    /// The time without a response after which a link counts as down, in milliseconds. It must be greater than
    /// `mesh.ping_interval_ms`, and at most 86400000 (one day).
    pub link_timeout_ms: u64,
    /// The size of the largest IP packet between two members, in bytes including headers, from 576 to 9000. The
    /// agent discovers the MTU of each path, up to this size.
    pub mtu: u16,
    /// The range from which members get their IPv4 addresses in the mesh, in CIDR notation with a prefix from /8 to
    /// /30. If you change it, members outside the new range get a new address at once. Only the value in the
    /// replicated document takes effect.
    pub ipv4_range: String,
    /// Settings for the network interface through which any process on a machine can reach the members.
    pub interface: InterfaceConfig,
    /// Whether the agent asks its router to forward a port to it (with PCP, NAT-PMP or `UPnP`), so that members in
    /// other networks can connect. The port mapping is removed when the agent stops. A change takes effect when the
    /// agent next starts.
    pub port_mapping: bool,
    /// The kind of network that connects the members: raptor's own mesh, or an existing network such as a VPN.
    pub engine: MeshEngine,
    /// The existing network to use if `mesh.engine` is `external`. It is the name of an interface, such as `tun0`,
    /// or an address range, such as `200::/7`.
    pub network: String,
    /// The way this machine links to other members. With `full` it opens and accepts connections, with `outbound` it
    /// only opens them, and with `leaf` it has a single link to `mesh.parent`. This can only be set in the machine's
    /// own configuration file.
    pub link_mode: LinkMode,
    /// The name of the member that this machine links to if `mesh.link_mode` is `leaf`. This can only be set in the
    /// machine's own configuration file.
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

/// The kind of network that connects the members.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum MeshEngine {
    /// The members form raptor's own mesh, over any networks that their machines have.
    Raptor,
    /// The members use only the existing network that `mesh.network` names, such as Yggdrasil, `WireGuard` or
    /// Tailscale. Each member listens on its address in that network.
    External,
}

/// Settings for the DNS server that resolves the names of the members, `NODE.raptor` and `NODE.CLUSTER.raptor`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct DnsConfig {
    /// Whether the agent runs a DNS server for the names of the members: `auto`, `on` or `off`.
    #[serde(deserialize_with = "deserialize_mode")]
    pub enabled: DnsMode,
    /// The IP address and port on which the agent's DNS server listens, for both UDP and TCP.
    #[cfg_attr(test, schemars(with = "String"))]
    pub listen: SocketAddr,
    /// The method by which the agent makes the system's resolver use its DNS server: `auto`, `resolved` or `off`.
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

/// The condition under which an agent runs its DNS server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum DnsMode {
    /// The agent runs its DNS server if it has permission, except on `local` machines, which share a host.
    Auto,
    /// The agent always tries to run its DNS server. If it cannot, `raptor status` reports the reason.
    On,
    /// The agent does not run a DNS server.
    Off,
}

/// The method by which an agent makes the system's resolver use its DNS server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum DnsResolver {
    /// The agent configures systemd-resolved for the mesh interface if that service is running. Otherwise it edits
    /// `/etc/resolv.conf`, and restores the file when it stops.
    Auto,
    /// The agent configures only systemd-resolved, and never edits `/etc/resolv.conf`.
    Resolved,
    /// The agent leaves the system's resolver unchanged.
    Off,
}

/// Settings for the network interface that connects a machine to the mesh.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct InterfaceConfig {
    /// The name of the mesh's network interface. It has 1 to 15 letters, digits, `-`, `_` or `.`.
    pub name: String,
    /// Whether the agent creates the mesh's network interface: `auto`, `on` or `off`.
    #[serde(deserialize_with = "deserialize_mode")]
    pub enabled: InterfaceMode,
    /// Whether `raptor status` reports a problem if the machine's own firewall drops packets from other members.
    pub check_firewall: bool,
}

impl Default for InterfaceConfig {
    fn default() -> Self {
        Self { name: "raptor0".to_owned(), enabled: InterfaceMode::Auto, check_firewall: true }
    }
}

/// The condition under which an agent creates the mesh's network interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum InterfaceMode {
    /// The agent creates the interface if it has permission, except on `local` machines, which share a host.
    Auto,
    /// The agent always tries to create the interface. If it cannot, `raptor status` reports the reason.
    On,
    /// The agent does not create a network interface.
    Off,
}

/// Settings for failure detection, by which members find out which other members are running.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct MembershipConfig {
    /// The interval at which each member probes a random other member, in milliseconds, from 50 to 3600000 (one hour).
    pub probe_period_ms: u64,
    /// The time that a member waits for the response to a probe before it asks other members to probe too, in
    /// milliseconds. It must be at least 10, and less than `membership.probe_period_ms`.
    pub probe_timeout_ms: u64,
    /// The time that a member suspected of having failed gets to prove that it is running, in milliseconds, from 50
    /// to 86400000 (one day).
    pub suspicion_ms: u64,
}

impl Default for MembershipConfig {
    fn default() -> Self {
        Self { probe_period_ms: 1_000, probe_timeout_ms: 400, suspicion_ms: 3_000 }
    }
}

/// Settings for SSH connections to machines. raptor runs your own `ssh` command, so `~/.ssh/config` applies too.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct SshConfig {
    /// The timeout for an SSH login, and for the remote shell and sudo to start a command, in milliseconds, from 100
    /// to 3600000 (one hour).
    pub connect_timeout_ms: u64,
    /// The maximum number of SSH connections that raptor sets up at the same time, from 1 to 1024.
    pub concurrent_handshakes: u16,
    /// The path of a private SSH key that raptor uses in addition to your own keys.
    pub identity_file: Option<PathBuf>,
    /// The path of a configuration file that `ssh` reads instead of `~/.ssh/config`.
    pub config_file: Option<PathBuf>,
    /// Additional options for `ssh`. Each key is the name of an option in `ssh_config(5)`, such as
    /// `ServerAliveInterval`.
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

/// Limits that apply while raptor creates machines.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct SpawnConfig {
    /// The maximum number of machines that raptor creates at the same time, from 1 to 1024.
    pub concurrent: u16,
    /// The time within which a new machine must become ready, in milliseconds, from 1000 to 86400000 (one day).
    pub timeout_ms: u64,
}

impl Default for SpawnConfig {
    fn default() -> Self {
        Self { concurrent: 16, timeout_ms: 300_000 }
    }
}

/// Timeouts, preconditions and module variables for provisioning machines.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct ProvisionConfig {
    /// The timeout for provisioning one machine, in milliseconds, from 1000 to 604800000 (seven days).
    pub timeout_ms: u64,
    /// The timeout for one provisioning step, in milliseconds, from 1000 to 604800000 (seven days). A module can set
    /// its own timeout for a step.
    pub step_timeout_ms: u64,
    /// The free disk space that a machine must have before raptor provisions it, in MiB.
    pub free_disk_mb: u64,
    /// The largest allowed difference between the clock of a new machine and the clock of the machine that provisions
    /// it, in milliseconds, from 1000 to 86400000 (one day).
    pub clock_skew_ms: u64,
    /// The values of the variables of provisioning modules, keyed by module name and then by variable name.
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

/// Settings for downloading raptor's binary for other CPU architectures.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct ReleaseConfig {
    /// The URL of the directory that contains the files of a raptor release. `{version}` in the URL is replaced by
    /// the version. If it is empty, raptor uses the URL that it was built with.
    pub url: String,
    /// The SSH public key with which raptor verifies the signature of a release. If it is empty, raptor uses the key
    /// that it was built with.
    pub public_key: String,
}

impl SshConfig {
    /// Returns the setting `ssh.connect_timeout_ms` as a duration.
    pub fn connect_timeout(&self) -> Duration {
        Duration::from_millis(self.connect_timeout_ms)
    }
}

/// A source of machines: a driver together with its settings.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ComputeType {
    /// The driver that creates the machines: `local`, `docker`, `vagrant`, `plugin`, or a cloud provider such as
    /// `digitalocean`.
    pub driver: String,
    /// Whether raptor may create machines of this compute type.
    pub available: bool,
    /// A free-form description of this compute type, which raptor shows to users.
    pub description: String,
    /// The remaining keys of the compute type, which are the settings of its driver.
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

/// A recipe for provisioning machines: a list of modules and the values of their variables.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct ServerType {
    /// A free-form description of this server type, which raptor shows to users.
    pub description: String,
    /// The names of the provisioning modules of this server type, in the order in which they run.
    pub modules: Vec<String>,
    /// The values of module variables for this server type, keyed by module name and then by variable name. They
    /// override `provision.variables`.
    pub variables: BTreeMap<String, Map<String, Value>>,
}

/// Settings for the gateways, the reverse proxies that open the published ports of services.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct GatewayConfig {
    /// The IP addresses or address ranges of proxies, such as a CDN, that are trusted to report the address of the
    /// original client. A proxy on loopback must be listed too.
    #[cfg_attr(test, schemars(with = "Vec<String>"))]
    pub trusted_proxies: Vec<AddressRange>,
    /// The ports on which connections from trusted proxies begin with a PROXY protocol header.
    pub proxy_protocol_ports: Vec<u16>,
}

/// Settings for the Prometheus metrics endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct MetricsConfig {
    /// The TCP port on 127.0.0.1 on which each full member serves the metrics of all members, from 1 to 65535. The
    /// value 0 turns the endpoint off.
    pub port: u16,
}

/// Settings for the replication of volumes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct VolumesConfig {
    /// The maximum rate at which a member sends volume data to its standbys, in bytes per second. The value 0 means
    /// no limit.
    pub max_rate: u64,
}

/// The URL of Let's Encrypt's production ACME directory.
const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";

/// Settings for the TLS certificates of services that are published as `https`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct CertificatesConfig {
    /// The certificate authority that issues the TLS certificates of services: `acme` or `internal`.
    pub issuer: CertificateIssuer,
    /// The `https://` URL of the ACME server's directory. The default is that of Let's Encrypt.
    pub directory: String,
    /// The root certificate of a private ACME server, in PEM format. Leave it empty for a public server.
    pub directory_root: String,
    /// The email address at which the operator of the ACME server can contact you. It may be empty.
    pub contact: String,
    /// The port on which machines listen for the HTTP requests that visitors send to port 80, from 1 to 65535. Change
    /// it if a router forwards port 80 to another port.
    pub http_port: u16,
    /// The port on which machines listen for the HTTPS requests that visitors send to port 443, from 1 to 65535. Change
    /// it if a router forwards port 443 to another port. It must differ from `certificates.http_port`.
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

/// The certificate authority that issues the TLS certificates of services.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum CertificateIssuer {
    /// An ACME server such as Let's Encrypt issues the certificates. Private names such as `shop.local` get their
    /// certificates from the cluster's own authority instead.
    Acme,
    /// The cluster's own certificate authority issues all certificates. Visitors must trust the root certificate that
    /// `raptor service certificates --root` prints.
    Internal,
}

/// The maximum size of an artefact, in bytes.
pub const ARTEFACT_BYTES_MAX: u64 = 256 * 1024 * 1024;

/// The maximum number of artefacts in a cluster.
pub const ARTEFACTS_MAX: usize = 64;

/// A file of which every member keeps a copy. `raptor artefact add` writes this entry.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct Artefact {
    /// The SHA-256 digest of the artefact's content, as 64 lower-case hexadecimal digits.
    pub sha256: String,
    /// The size of the artefact in bytes, at most 268435456 (256 MiB).
    pub bytes: u64,
    /// The CPU architecture, such as `aarch64`, if the artefact is a raptor binary.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// The version of raptor, if the artefact is a raptor binary.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The name of the cluster secret that decrypts the artefact. It is absent if the artefact is not encrypted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sealed_with: Option<String>,
}

/// Returns whether `text` is a SHA-256 digest written as 64 lower-case hexadecimal digits.
pub(crate) fn is_digest(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// Deserialises an `auto`/`on`/`off` setting, and also accepts `true` for `on` and `false` for `off`.
fn deserialize_mode<'de, D, T>(deserializer: D) -> Result<T, D::Error>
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
    use crate::compute::docker::settings::DockerSettings;
    use crate::compute::local::LocalSettings;
    use crate::compute::plugin::PluginSettings;
    use crate::compute::pool::PoolSettings;
    use crate::compute::vagrant::VagrantSettings;
    use crate::compute::{DRIVERS, LOCAL_DRIVER};

    /// Generates the schema of [`Config`], in which a compute type also has the settings of its driver.
    fn generate_schema() -> Value {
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
            // A compute type has the common keys, such as `driver`, in the same object as the
            // driver's settings.
            schema.pointer_mut(pointer).unwrap()["additionalProperties"] = json!(true);
            let chosen = json!({"properties": {"driver": {"enum": names}}, "required": ["driver"]});
            cases.push(json!({"if": chosen, "then": reference}));
        }
        schema["$defs"]["ComputeType"]["allOf"] = Value::Array(cases);
        schema
    }

    /// Checks that a setting has the same type in all drivers. `config set` relies on that, because
    /// it looks up the type of a setting without knowing the driver.
    #[test]
    fn setting_has_the_same_type_in_all_drivers() {
        let schema = generate_schema();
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
        let schema = generate_schema();
        if schema != super::schema() {
            let path = concat!(env!("CARGO_MANIFEST_DIR"), "/config/schema/schema.json");
            std::fs::write(path, format!("{schema:#}\n")).unwrap();
            panic!("the configuration has changed, and this test has updated {path}: build again");
        }
    }

    #[test]
    fn mode_setting_accepts_booleans_and_lists_choices_for_other_values() {
        let read = |value: Value| deserialize_mode::<_, InterfaceMode>(value);
        assert_eq!(read(json!(false)).unwrap(), InterfaceMode::Off);
        assert_eq!(read(json!(true)).unwrap(), InterfaceMode::On);
        assert_eq!(read(json!("auto")).unwrap(), InterfaceMode::Auto);
        let error = read(json!(3)).unwrap_err().to_string();
        assert_eq!(error, "expected \"auto\", \"on\" or \"off\", found 3");
    }
}
