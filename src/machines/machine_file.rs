//! `agent/agent.json`: the machine's own data, which the agent keeps between two runs.

use std::net::SocketAddr;

use raptor_api::BootstrapPeer;
use raptor_model::{Challenge, Genesis, Labels, Name, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The format version of `agent.json`. raptor rejects a home with any other version, so a change that would misread
/// an existing document must increase this number too.
pub(crate) const MACHINE_FILE_VERSION: u32 = 2;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineDescription {
    pub name: Name,
    pub compute_type: String,
    pub server_type: String,
    #[serde(default)]
    pub labels: Labels,
    /// The UDP address to listen on. With `None` the system chooses a port once.
    #[serde(default)]
    pub listen: Option<SocketAddr>,
    /// Port of the machine's `sshd` for `raptor ssh`, if there is one.
    #[serde(default)]
    pub ssh_port: Option<u16>,
    /// The login user for `raptor ssh`.
    #[serde(default)]
    pub ssh_user: Option<String>,
}

impl MachineDescription {
    /// True if the machine is a process on a shared computer.
    pub fn is_local(&self) -> bool {
        self.compute_type == "local"
    }
}

/// The content of the file. Unknown fields of newer versions are kept.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineFile {
    pub version: u32,
    #[serde(flatten)]
    pub description: MachineDescription,
    /// The port that the system chose.
    #[serde(default)]
    pub chosen_port: Option<u16>,
    /// The genesis of its cluster; `None` until it joins.
    #[serde(default)]
    pub genesis: Option<Genesis>,
    /// Members to connect to while there is no document.
    #[serde(default)]
    pub peers: Vec<BootstrapPeer>,
    #[serde(default)]
    pub joined_at: Option<Timestamp>,
    /// True after an eviction. The agent does not start again by itself then.
    #[serde(default)]
    pub evicted: bool,
    /// True after another machine with the same key was seen and kept the key.
    #[serde(default)]
    pub copied: bool,
    /// The hardware when the machine joined. A copy of its disk runs on other hardware.
    #[serde(default)]
    pub hardware: Option<String>,
    /// Unknown fields of newer versions.
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

/// The standard input of `agent init`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitRequest {
    #[serde(flatten)]
    pub description: MachineDescription,
    /// The cluster to create; only for its first machine.
    #[serde(default)]
    pub found: Option<NewCluster>,
    /// True to leave another cluster for the new one.
    #[serde(default)]
    pub force: bool,
    /// The machine signs it to prove that it has its key.
    #[serde(default)]
    pub challenge: Option<Challenge>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewCluster {
    pub cluster: Name,
    /// Random number that makes the cluster's id unique.
    pub nonce: u64,
    /// Public half of the recovery key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<String>,
}
