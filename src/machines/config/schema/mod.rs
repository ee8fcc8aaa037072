//! The configuration as Rust types. Their doc comments are the descriptions in `raptor config schema`.

pub mod artefact;
pub mod certificates;
pub mod compute;
pub mod sections;
mod tristate;

use std::collections::BTreeMap;

use raptor_model::{FleetLimits, Hooks, ScalingRules};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::config::module::inline_modules::InlineModule;
use crate::config::schema::artefact::Artefact;
use crate::config::schema::certificates::CertificatesConfig;
use crate::config::schema::compute::{ComputeType, ServerType};
use crate::config::schema::sections::{
    BackupConfig, ClusterConfig, DnsConfig, MembershipConfig, MeshConfig, ProvisionConfig,
    SpawnConfig, SshConfig,
};

pub use artefact::{ARTEFACT_BYTES_MAX, ARTEFACTS_MAX};
pub use sections::MeshEngine;

/// Configuration version of this build.
pub const CONFIG_VERSION: u32 = 1;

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
    /// Modules inside the configuration, by name; `raptor install` writes them.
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
    /// Rules for how many machines to keep running, by name. Only rules in the replicated document count.
    pub rules: ScalingRules,
    /// Limits for the whole fleet. Only limits in the replicated document count.
    pub fleet: FleetLimits,
    /// Automatic backups, and the targets of `raptor backup`.
    pub backup: BackupConfig,
    /// Certificates of services that are published as `https`.
    pub certificates: CertificatesConfig,
    /// Commands to run after events, by name.
    pub hooks: Hooks,
    /// Your own values: stored and replicated, and otherwise ignored by raptor.
    pub user: Map<String, Value>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            version: CONFIG_VERSION,
            cluster: ClusterConfig::default(),
            default_compute_type: "local".to_owned(),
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
            rules: ScalingRules::new(),
            fleet: FleetLimits::default(),
            backup: BackupConfig::default(),
            certificates: CertificatesConfig::default(),
            hooks: Hooks::new(),
            user: Map::new(),
        }
    }
}

/// The JSON Schema of the configuration, which a test generates from the types.
pub fn schema() -> Value {
    serde_json::from_str(include_str!("schema.json")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schema_file_matches_the_types() {
        let schema = Value::from(schemars::schema_for!(Config));
        if schema != super::schema() {
            let path = concat!(env!("CARGO_MANIFEST_DIR"), "/config/schema/schema.json");
            std::fs::write(path, format!("{schema:#}\n")).unwrap();
            panic!("the configuration has changed, and this test has updated {path}: build again");
        }
    }
}
