//! Facts that a machine reports about itself. It signs them; others only store them.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::identity::{NodeId, SecretKey, Signature, SigningDomain};
use crate::label::Labels;
use crate::link_mode::LinkMode;
use crate::name::Name;
use crate::nat::NatKind;
use crate::time::Timestamp;

/// One machine's facts. `rest` keeps fields of newer versions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Facts {
    /// The machine.
    pub node: NodeId,
    /// Grows with every change, also across restarts: the time of the change in milliseconds since 1970, or
    /// one more than the last version.
    pub version: u64,
    /// The machine's name.
    pub name: Name,
    /// Version of the running program.
    pub build: String,
    /// Version of its network protocol.
    pub protocol: u32,
    /// The machine's compute type: `local`, `docker`, ...; `adopted` when it was taken over.
    pub compute_type: String,
    /// Its server type.
    pub server_type: String,
    /// Labels given by the user.
    #[serde(default)]
    pub labels: Labels,
    /// UDP addresses at which others may reach it, best first.
    #[serde(default)]
    pub endpoints: Vec<SocketAddr>,
    /// The kind of NAT in front of it.
    #[serde(default)]
    pub nat: NatKind,
    /// Which links it has.
    #[serde(default, deserialize_with = "LinkMode::lenient")]
    pub link_mode: LinkMode,
    /// The only member that a `leaf` machine connects to.
    #[serde(default)]
    pub parent: Option<NodeId>,
    /// The port of its `sshd`, if it has one.
    #[serde(default)]
    pub ssh_port: Option<u16>,
    /// Login that `raptor ssh` should use.
    #[serde(default)]
    pub ssh_user: Option<String>,
    /// Operating system, for people: `Debian GNU/Linux 13 (trixie)`.
    #[serde(default)]
    pub os: String,
    /// Processor architecture: `x86_64`.
    #[serde(default)]
    pub arch: String,
    /// When it first joined the cluster.
    pub joined_at: Timestamp,
    /// When its agent started.
    pub started_at: Timestamp,
    /// Fields of newer versions.
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

/// Facts as members send them: the owner's own bytes and signature. So members that forward them cannot forge
/// or drop anything.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedFacts {
    node: NodeId,
    version: u64,
    json: Vec<u8>,
    signature: Vec<u8>,
}

/// Largest encoded facts to accept, in bytes.
pub const FACTS_SIZE_MAX: usize = 16 * 1024;

/// Why facts are refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FactsError {
    /// Longer than [`FACTS_SIZE_MAX`].
    #[error("facts of {0} bytes; at most 16 KiB are accepted")]
    TooLarge(usize),
    /// Not signed by their owner.
    #[error("the facts of {0:?} are not signed by it")]
    Forged(NodeId),
    /// Not JSON of the known shape, or the header contradicts the body.
    #[error("the facts of {node:?} cannot be read: {why}")]
    Malformed {
        /// Whose facts.
        node: NodeId,
        /// What is wrong.
        why: String,
    },
}

impl SignedFacts {
    /// Signs `facts` with their owner's key.
    ///
    /// # Errors
    /// [`FactsError::TooLarge`], or [`FactsError::Malformed`] when `rest` cannot be written.
    pub fn sign(facts: &Facts, key: &SecretKey) -> Result<Self, FactsError> {
        let json = serde_json::to_vec(facts)
            .map_err(|error| FactsError::Malformed { node: facts.node, why: error.to_string() })?;
        if json.len() > FACTS_SIZE_MAX {
            return Err(FactsError::TooLarge(json.len()));
        }
        let signature = key.sign(SigningDomain::Facts, &json).to_bytes().to_vec();
        Ok(Self { node: facts.node, version: facts.version, json, signature })
    }

    /// The machine named in the header; not verified.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// The version in the header; not verified.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Checks size and signature, then decodes the facts.
    pub fn open(&self) -> Result<Facts, FactsError> {
        if self.json.len() > FACTS_SIZE_MAX {
            return Err(FactsError::TooLarge(self.json.len()));
        }
        let signature: [u8; Signature::LENGTH] =
            self.signature.as_slice().try_into().map_err(|_| FactsError::Forged(self.node))?;
        let signature = Signature::from_bytes(signature);
        if !self.node.verify(SigningDomain::Facts, &self.json, &signature) {
            return Err(FactsError::Forged(self.node));
        }
        let malformed = |why: String| FactsError::Malformed { node: self.node, why };
        let facts: Facts =
            serde_json::from_slice(&self.json).map_err(|error| malformed(error.to_string()))?;
        if facts.node != self.node || facts.version != self.version {
            return Err(malformed("header and body disagree".to_owned()));
        }
        Ok(facts)
    }
}
