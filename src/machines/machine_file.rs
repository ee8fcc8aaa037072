//! Defines `agent/agent.json`, in which an agent keeps the machine's own data between runs, and the
//! request that creates that file.

use std::net::SocketAddr;

use raptor_api::BootstrapPeer;
use raptor_model::{Challenge, Genesis, Labels, Name, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The format version of `agent.json`. It is also the version of the member's document, so a
/// change that would misread an existing document needs a new number and a migration.
pub const MACHINE_FILE_VERSION: u32 = 3;

/// The properties of a machine that are chosen when it is created or added.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineDescription {
    /// The machine's name. The cluster may assign a different one when the machine joins.
    pub name: Name,
    /// The compute type that created the machine, or the one that stands for existing machines.
    pub compute_type: String,
    /// The server type with which the machine was provisioned.
    pub server_type: String,
    /// The labels that the user or a rule has given the machine.
    #[serde(default)]
    pub labels: Labels,
    /// The UDP address to listen on. With `None`, the system chooses a port at the first start, and
    /// the agent keeps it.
    #[serde(default)]
    pub listen: Option<SocketAddr>,
    /// The port of the machine's `sshd` for `raptor ssh`, or `None` if the machine has no SSH
    /// access.
    #[serde(default)]
    pub ssh_port: Option<u16>,
    /// The login user for `raptor ssh`, if one is known.
    #[serde(default)]
    pub ssh_user: Option<String>,
}

impl MachineDescription {
    /// Returns whether the machine is a group of processes on a shared host.
    pub fn is_local(&self) -> bool {
        self.compute_type == "local"
    }
}

/// The content of `agent.json`. Unknown fields of newer versions are preserved.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineFile {
    /// The version of the file format. An earlier version stays until the document is converted.
    pub version: u32,
    /// The machine's name, types, labels and ports.
    #[serde(flatten)]
    pub description: MachineDescription,
    /// The UDP port that the system chose, because the description names none.
    #[serde(default)]
    pub chosen_port: Option<u16>,
    /// The founding record of the machine's cluster, or `None` until the machine joins.
    #[serde(default)]
    pub genesis: Option<Genesis>,
    /// The members to connect to while the machine has no document yet.
    #[serde(default)]
    pub peers: Vec<BootstrapPeer>,
    /// When the machine joined its cluster, or `None` until it does.
    #[serde(default)]
    pub joined_at: Option<Timestamp>,
    /// Whether the machine was evicted. Its agent then does not start again by itself.
    #[serde(default)]
    pub evicted: bool,
    /// Whether another machine with the same key was found, as after a disk was copied, and that
    /// machine stays the member. This machine's agent then does not start again.
    #[serde(default)]
    pub copied: bool,
    /// The hardware fingerprint of the machine, once it is recorded. A copy of the disk runs on
    /// hardware with a different fingerprint.
    #[serde(default)]
    pub hardware: Option<String>,
    /// Unknown fields of newer versions.
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

/// The standard input of `raptor agent init`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentInitRequest {
    /// The properties that the machine should have.
    #[serde(flatten)]
    pub description: MachineDescription,
    /// The cluster to bootstrap. Only the first machine of a cluster gets one.
    #[serde(default)]
    pub found: Option<NewCluster>,
    /// Whether to leave a previous cluster in order to bootstrap the new one.
    #[serde(default)]
    pub force: bool,
    /// A random value that the machine signs to prove that it has its key, or `None` if no proof is
    /// needed.
    #[serde(default)]
    pub challenge: Option<Challenge>,
}

/// The data from which a machine bootstraps a new cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewCluster {
    /// The name of the cluster.
    pub cluster: Name,
    /// A random number that makes the cluster's id unique.
    pub nonce: u64,
    /// The public half of the cluster's recovery key, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<String>,
}
