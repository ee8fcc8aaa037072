//! Compute types and server types.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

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
