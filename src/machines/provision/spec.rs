//! The input and the result of provisioning a machine.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use raptor_model::{ClusterId, Genesis, Name, NodeId};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::provision::host_check::Requirements;
use crate::provision::module_spec::ModuleInput;
use crate::ssh::InstallPaths;

/// Default time limit for the agent's first answer.
pub const HEALTH_TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);

/// raptor's program for a machine.
#[derive(Debug, Clone)]
pub struct RaptorBinary {
    /// Path of the file.
    pub path: PathBuf,
    /// Its SHA-256 in hexadecimal.
    pub sha256: String,
    pub version: String,
}

/// What to provision on a machine.
#[derive(Debug, Clone)]
pub struct ProvisionSpec {
    /// Where the files go.
    pub layout: InstallPaths,
    /// What the machine must have.
    pub requirements: Requirements,
    /// True if the login is root. The upload can then start before the probe.
    pub is_root: bool,
    /// True if the machine was just created and the login is root. There is then nothing to overwrite.
    pub is_new: bool,
    /// The server type's modules; empty if none are installed.
    pub modules: Vec<ModuleInput>,
    /// The agent to install; `None` if the machine does not join.
    pub join: Option<AgentSpec>,
}

impl ProvisionSpec {
    /// The same with raptor's `program` for the machine's `architecture`.
    pub fn with_program(mut self, architecture: &str, program: RaptorBinary) -> Self {
        architecture.clone_into(&mut self.requirements.architecture);
        if let Some(join) = &mut self.join {
            join.program = program;
        }
        self
    }
}

/// The agent to install on a machine.
#[derive(Debug, Clone)]
pub struct AgentSpec {
    pub program: RaptorBinary,
    /// The input of `agent init`. Without `name` the machine keeps its own; `found` is added
    /// for the machine that bootstraps the cluster.
    pub init: Map<String, Value>,
    /// Time limit for the agent's first answer.
    pub health_timeout: Duration,
}

/// The answer of `agent init`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitResponse {
    /// The machine's public key.
    pub node_id: NodeId,
    /// The cluster that it bootstrapped or belongs to.
    #[serde(default)]
    pub cluster_id: Option<ClusterId>,
    /// The genesis of the cluster that it bootstrapped.
    #[serde(default)]
    pub genesis: Option<Genesis>,
    /// The UDP addresses of its agent.
    #[serde(default)]
    pub endpoints: Vec<SocketAddr>,
    /// Its signature over the challenge in the input.
    #[serde(default)]
    pub proof: Option<String>,
    /// Unknown fields of newer versions.
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

/// A machine that was provisioned.
#[derive(Debug, Clone)]
pub struct Provisioned {
    /// Warnings for the user, as sentences.
    pub notes: Vec<String>,
    pub name: Name,
}
