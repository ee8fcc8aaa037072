//! The identity of a cluster: its founder, a nonce, its name, and the id that is derived from them.

use std::fmt;
use std::str::FromStr;

use data_encoding::BASE32_NOPAD;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha512};

use crate::identity::NodeId;
use crate::name::Name;

/// The immutable origin of a cluster, and its root of trust. A document belongs to the cluster if
/// every admission in it is signed by the founder or by a member that was admitted before.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Genesis {
    /// The first member of the cluster.
    pub founder: NodeId,
    /// A random number that distinguishes clusters of the same name.
    pub nonce: u64,
    /// The cluster's name, which `raptor members` shows in the column `DC`.
    pub name: Name,
}

impl Genesis {
    /// Returns the id that is derived from the cluster's nonce and name.
    pub fn cluster_id(&self) -> ClusterId {
        ClusterId::derive(self.nonce, &self.name)
    }
}

/// A cluster's id: 16 bytes of a hash over nonce and name, written as 26 base32 characters.
///
/// It does not depend on the founder, so the first machine can carry it as a label before it has a
/// key. A joining machine trusts the founder because it gets the whole [`Genesis`] from the member
/// that admits it, not because of the id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId([u8; 16]);

impl ClusterId {
    /// Computes the id from the nonce and the name of a [`Genesis`], with SHA-512.
    pub fn derive(nonce: u64, name: &Name) -> Self {
        let mut hash = Sha512::new();
        hash.update(b"raptor/1 cluster\0");
        hash.update(nonce.to_le_bytes());
        hash.update(name.as_str().as_bytes());
        let digest = hash.finalize();
        let mut id = [0u8; 16];
        id.copy_from_slice(&digest[..16]);
        Self(id)
    }

    /// Returns the raw bytes of the id, for use in signed messages.
    pub fn as_bytes(&self) -> &[u8; 16] {
        &self.0
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&BASE32_NOPAD.encode(&self.0).to_ascii_lowercase())
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "ClusterId({self})")
    }
}

/// The error for a string that is not a valid [`ClusterId`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not a cluster id (26 base32 characters)")]
pub struct ClusterIdError;

impl FromStr for ClusterId {
    type Err = ClusterIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let bytes = BASE32_NOPAD
            .decode(text.to_ascii_uppercase().as_bytes())
            .map_err(|_| ClusterIdError)?;
        bytes.try_into().map(Self).map_err(|_| ClusterIdError)
    }
}

impl Serialize for ClusterId {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_str(self)
        } else {
            self.0.serialize(serializer)
        }
    }
}

impl<'de> Deserialize<'de> for ClusterId {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            let text = String::deserialize(deserializer)?;
            text.parse().map_err(serde::de::Error::custom)
        } else {
            <[u8; 16]>::deserialize(deserializer).map(Self)
        }
    }
}
