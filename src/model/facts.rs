//! The facts that a member reports about itself, such as its version, endpoints and NAT type. The
//! member signs its facts, and other members only store and forward them.

use std::fmt;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::identity::{NodeId, SecretKey, Signature, SigningDomain};
use crate::label::Labels;
use crate::name::Name;
use crate::time::Timestamp;

/// The information that a member publishes about itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Facts {
    /// The member that these facts describe.
    pub node: NodeId,
    /// A number that grows with every change, even across restarts: the time of the change in milliseconds since
    /// 1970, or one more than the previous version.
    pub version: u64,
    /// The name of the member.
    pub name: Name,
    /// The version of raptor that the member runs.
    pub build: String,
    /// The version of the member's network protocol.
    pub protocol: u32,
    /// The machine's compute type, such as `local` or `docker`. It is `adopted` if raptor did not create the
    /// machine.
    pub compute_type: String,
    /// The server type (list of modules) that the machine is provisioned with.
    pub server_type: String,
    /// The labels by which selectors and placement constraints choose the member.
    #[serde(default)]
    pub labels: Labels,
    /// The UDP addresses at which other members may reach this member, best first.
    #[serde(default)]
    pub endpoints: Vec<SocketAddr>,
    /// The kind of NAT in front of the member.
    #[serde(default)]
    pub nat: NatKind,
    /// The directions in which the member makes or accepts mesh connections.
    #[serde(default, deserialize_with = "LinkMode::deserialize_leniently")]
    pub link_mode: LinkMode,
    /// The only member that a `leaf` machine connects to.
    #[serde(default)]
    pub parent: Option<NodeId>,
    /// The port of the machine's SSH server, if it is known.
    #[serde(default)]
    pub ssh_port: Option<u16>,
    /// The user name with which `raptor ssh` should log in.
    #[serde(default)]
    pub ssh_user: Option<String>,
    /// The display name of the operating system, such as `Debian GNU/Linux 13 (trixie)`.
    #[serde(default)]
    pub os: String,
    /// The CPU architecture, such as `x86_64`.
    #[serde(default)]
    pub arch: String,
    /// When the member joined the cluster.
    pub joined_at: Timestamp,
    /// When the member's agent last started.
    pub started_at: Timestamp,
    /// The fields that this version of raptor does not know, preserved for newer versions.
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

/// [`Facts`] as they are sent between members: the original JSON bytes with their author's signature. A member that
/// forwards them cannot forge or drop any field.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedFacts {
    node: NodeId,
    version: u64,
    json: Vec<u8>,
    signature: Vec<u8>,
}

/// The maximum size of a member's [`Facts`] as JSON, in bytes.
pub const FACTS_SIZE_MAX: usize = 16 * 1024;

/// Why [`Facts`] could not be signed or verified.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FactsError {
    /// The JSON has this many bytes, which exceeds [`FACTS_SIZE_MAX`].
    #[error("facts of {0} bytes; at most 16 KiB are accepted")]
    TooLarge(usize),
    /// The signature is not from the member that the facts name.
    #[error("the facts of {0:?} are not signed by that member")]
    Forged(NodeId),
    /// The JSON is invalid, or contradicts the unsigned header.
    #[error("the facts of {node:?} cannot be read: {why}")]
    Malformed {
        /// The member that the facts name.
        node: NodeId,
        /// A description of the defect.
        why: String,
    },
}

impl SignedFacts {
    /// Serialises `facts` and signs them with `key`.
    ///
    /// # Errors
    ///
    /// Fails if the JSON cannot be produced or exceeds [`FACTS_SIZE_MAX`].
    pub fn sign(facts: &Facts, key: &SecretKey) -> Result<Self, FactsError> {
        let json = serde_json::to_vec(facts)
            .map_err(|error| FactsError::Malformed { node: facts.node, why: error.to_string() })?;
        if json.len() > FACTS_SIZE_MAX {
            return Err(FactsError::TooLarge(json.len()));
        }
        let signature = key.sign(SigningDomain::Facts, &json).to_bytes().to_vec();
        Ok(Self { node: facts.node, version: facts.version, json, signature })
    }

    /// Returns the member that the header names, without verifying the signature.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Returns the [`Facts::version`] from the header, without verifying the signature.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Verifies the signature and decodes the facts.
    ///
    /// # Errors
    ///
    /// Fails if the facts are too large, wrongly signed or malformed, or if they contradict the header.
    pub fn verify_and_decode(&self) -> Result<Facts, FactsError> {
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

/// How a router translates a machine's addresses, which decides who can connect to the machine. In the terms of
/// RFC 4787, *endpoint-independent mapping* is [`Easy`](Self::Easy), and every endpoint-dependent mapping is
/// [`Symmetric`](Self::Symmetric).
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
#[serde(rename_all = "snake_case")]
pub enum NatKind {
    /// No translation: peers see the machine's own address.
    None,
    /// One public address for all peers: a peer that knows it can connect, once this machine has sent to the
    /// peer.
    Easy,
    /// The router uses a different public port for every peer, so the next port cannot be predicted.
    Symmetric,
    /// Too few peers have reported an address, or a newer version has reported an unknown kind.
    #[default]
    #[serde(other)]
    Unknown,
}

impl NatKind {
    /// Returns the byte that encodes this kind in the network protocol.
    pub fn to_byte(self) -> u8 {
        match self {
            Self::Unknown => 0,
            Self::None => 1,
            Self::Easy => 2,
            Self::Symmetric => 3,
        }
    }

    /// Decodes the result of [`Self::to_byte`]. A value from a newer version becomes [`Self::Unknown`].
    pub fn from_byte(byte: u8) -> Self {
        match byte {
            1 => Self::None,
            2 => Self::Easy,
            3 => Self::Symmetric,
            _ => Self::Unknown,
        }
    }
}

impl fmt::Display for NatKind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Unknown => "unknown",
            Self::None => "none",
            Self::Easy => "easy",
            Self::Symmetric => "symmetric",
        })
    }
}

/// How a member connects to the mesh. In every mode, its links also carry packets for other members.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Default,
    Serialize,
    Deserialize,
    schemars::JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum LinkMode {
    /// The member makes outgoing connections and accepts incoming connections.
    #[default]
    Full,
    /// The member makes only outgoing connections.
    Outbound,
    /// The member makes one outgoing connection, to its parent.
    Leaf,
}

impl LinkMode {
    /// Deserialises a link mode, and treats an unknown mode from a newer version as `full`. That is safe, because
    /// such a member rejects unwanted links itself.
    pub(crate) fn deserialize_leniently<'de, D: serde::Deserializer<'de>>(
        from: D,
    ) -> Result<Self, D::Error> {
        let word = serde_json::Value::deserialize(from)?;
        Ok(serde_json::from_value(word).unwrap_or_default())
    }
}

impl fmt::Display for LinkMode {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Full => "full",
            Self::Outbound => "outbound",
            Self::Leaf => "leaf",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nat_kind_round_trips_as_byte_and_json() {
        for kind in [NatKind::Unknown, NatKind::None, NatKind::Easy, NatKind::Symmetric] {
            assert_eq!(NatKind::from_byte(kind.to_byte()), kind);
            let json = serde_json::to_string(&kind).unwrap();
            assert_eq!(json, format!("\"{kind}\""));
            assert_eq!(serde_json::from_str::<NatKind>(&json).unwrap(), kind);
        }
        assert_eq!(NatKind::from_byte(9), NatKind::Unknown);
        assert_eq!(serde_json::from_str::<NatKind>("\"quantum\"").unwrap(), NatKind::Unknown);
    }
}
