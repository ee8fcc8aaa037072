//! Machines: what raptor requests from a compute type, what it gets, and what the members record about its
//! lifecycle: the rule it serves, who creates it, when it is removed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use data_encoding::BASE32_NOPAD;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};
use sha2::{Digest as _, Sha256};

use crate::cluster::ClusterId;
use crate::identity::NodeId;
use crate::label::Labels;
use crate::member::Role;
use crate::name::Name;
use crate::service::is_default;
use crate::ssh::{JumpHosts, SshDestination};
use crate::time::Timestamp;

/// Id of a machine request. It is recorded before the machine is created, and the machine carries it as a
/// label: 80 random bits as 16 lower-case base32 characters.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct RequestId([u8; 10]);

impl RequestId {
    pub fn from_bytes(bytes: [u8; 10]) -> Self {
        Self(bytes)
    }

    /// Binds the request to a spare host, by replacing the last 32 bits with a hash of the host's name.
    ///
    /// A driver finds a machine by the id alone, and a host that is off cannot be asked whose claim it has.
    #[must_use]
    pub fn bound_to(mut self, spare_host: &str) -> Self {
        self.0[6..].copy_from_slice(&Sha256::digest(spare_host)[..4]);
        self
    }

    pub fn is_bound_to(self, spare_host: &str) -> bool {
        self.bound_to(spare_host) == self
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&BASE32_NOPAD.encode(&self.0).to_ascii_lowercase())
    }
}

impl fmt::Debug for RequestId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "RequestId({self})")
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not a machine request id (16 base32 characters)")]
pub struct RequestIdError;

impl FromStr for RequestId {
    type Err = RequestIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let bytes = BASE32_NOPAD
            .decode(text.to_ascii_uppercase().as_bytes())
            .map_err(|_| RequestIdError)?;
        bytes.try_into().map(Self).map_err(|_| RequestIdError)
    }
}

impl TryFrom<String> for RequestId {
    type Error = RequestIdError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<RequestId> for String {
    fn from(id: RequestId) -> Self {
        id.to_string()
    }
}

#[derive(Debug, Clone, PartialEq)]
pub struct MachineSpec {
    pub request_id: RequestId,
    pub cluster: ClusterId,
    pub name: Name,
    /// Labels besides those for request and cluster.
    pub labels: Labels,
    /// Public SSH keys that may log in (OpenSSH lines); empty where the driver needs none.
    pub authorized_keys: Vec<String>,
    /// When a Docker or Vagrant machine ends by itself, if nobody has destroyed it: seconds since 1970.
    pub ends_at: Option<u64>,
    /// The rights that it gets; empty unless it is a container.
    pub needs: Needs,
}

/// What a module needs of its machine, and a container does not have by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Need {
    /// It runs containers.
    Nesting,
    /// It has a firewall, or uses the mesh's interface.
    Network,
    /// An init system, with its logs and timers.
    Init,
    /// A kernel of its own, whose settings it changes.
    Kernel,
}

pub type Needs = BTreeSet<Need>;

/// A machine as its compute type lists it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// Id at the compute type: a container id, a folder, a cloud's server number.
    pub id: String,
    /// Id of its machine request, from its label.
    pub request_id: RequestId,
    /// Its cluster, from its label.
    pub cluster: ClusterId,
    pub name: Name,
    pub running: bool,
    /// How to access it; none while the compute type does not know yet.
    pub access: Option<MachineAccess>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum MachineAccess {
    /// A process group on this computer, with its own home folder.
    Local { home: PathBuf },
    Ssh {
        destination: SshDestination,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        via: Option<JumpHosts>,
        /// The secret key file to use when the user's own keys are not accepted.
        identity_file: Option<PathBuf>,
        /// Host keys known beforehand (OpenSSH `TYPE BASE64`): the first connection is already verified.
        #[serde(default)]
        host_keys: Vec<String>,
    },
}

/// A machine in the document, from its request until it is destroyed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineRecord {
    pub name: Name,
    /// Its compute type; `adopted` when it was taken over.
    pub compute_type: String,
    pub server_type: String,
    #[serde(default)]
    pub labels: Labels,
    #[serde(default, skip_serializing_if = "is_default")]
    pub role: Role,
    pub created_at: Timestamp,
    /// Its id at the compute type, once it exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
    #[serde(default, deserialize_with = "whole", skip_serializing_if = "Option::is_none")]
    pub access: Option<MachineAccess>,
    /// Its key, once its agent has one. Unknown values are left out of the document: a member that adopts an
    /// unknown machine must not overwrite what others know about it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
    #[serde(flatten)]
    pub lifecycle: Lifecycle,
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

/// The key in [`MachineRecord::rest`] that says whether the machine should become a member.
const JOIN_KEY: &str = "join";

impl MachineRecord {
    /// Whether the machine should become a member. Only `--no-join` prevents it.
    pub fn is_meant_to_join(&self) -> bool {
        self.rest.get(JOIN_KEY) != Some(&Value::Bool(false))
    }

    pub fn tombstone(&self, now: Timestamp, reason: &str, failed: bool) -> Tombstone {
        Tombstone {
            name: self.name.clone(),
            compute_type: self.compute_type.clone(),
            rule: self.lifecycle.rule.clone(),
            created_at: self.created_at,
            at: now,
            reason: reason.to_owned(),
            failed,
            rest: Map::new(),
        }
    }

    pub fn set_meant_to_join(&mut self, join: bool) {
        self.rest.insert(JOIN_KEY.to_owned(), Value::Bool(join));
    }
}

pub type Tombstones = BTreeMap<RequestId, Tombstone>;

pub type MachineRecords = BTreeMap<RequestId, MachineRecord>;

/// The lifecycle of one machine. Empty for a machine that a person created and no rule manages.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Lifecycle {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rule: Option<String>,
    /// Whether the rule created the machine inside a member, because no better compute type was available.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stand_in: bool,
    /// The member that creates it; none once it has joined.
    #[serde(default, deserialize_with = "whole", skip_serializing_if = "Option::is_none")]
    pub lease: Option<CreationLease>,
    /// The computer or account that owns the machine. Only members that use the same one can list it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub driver_scope: Option<String>,
    /// Why it is to be removed. Written before anything is destroyed.
    #[serde(default, deserialize_with = "whole", skip_serializing_if = "Option::is_none")]
    pub removal: Option<RemovalMark>,
    /// Why its member was evicted, if it was because the machine is to be removed. Then the machine is
    /// destroyed even if another member cancelled the removal meanwhile. A machine whose member a person
    /// evicted stays.
    #[serde(default, deserialize_with = "whole", skip_serializing_if = "Option::is_none")]
    pub evicted_for: Option<RemovalMark>,
    /// Whether a member was evicted while it was unreachable, and so could not report data on this machine. That
    /// is the machine's own member, or a member that may have completed the machine's creation.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_have_unknown_data: bool,
    /// When its compute type listed it as stopped, or not at all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stopped_at: Option<Timestamp>,
    /// When its agent last answered a direct check while its member counted as failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answered_at: Option<Timestamp>,
    /// When the command that creates it last showed that it still runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renewed_at: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<Timestamp>,
    /// When that was announced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warned_at: Option<Timestamp>,
    /// The volumes and paths that apps have left on it, each with its app. No rule removes it then.
    /// This includes data without a volume history: the absolute paths, external volumes and global
    /// volumes of removed apps.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub left_data: BTreeMap<String, String>,
}

/// Reads an object inside a record. It counts as removed if a part of it is missing: one member removed it
/// while another one changed it. The rest of the record stays readable.
pub(super) fn whole<'de, D, T>(deserializer: D) -> Result<Option<T>, D::Error>
where
    D: Deserializer<'de>,
    T: DeserializeOwned,
{
    Ok(serde_json::from_value(Value::deserialize(deserializer)?).ok())
}

impl Lifecycle {
    /// Why the machine is to be removed; none when it is not.
    pub fn ending(&self) -> Option<&RemovalMark> {
        self.removal.as_ref().or(self.evicted_for.as_ref())
    }
}

/// The right to create a machine, with an expiry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreationLease {
    pub holder: NodeId,
    /// Its start, by that member's clock: distinguishes one lease from the next.
    pub at: Timestamp,
    /// How many members had one before.
    #[serde(default)]
    pub attempt: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovalMark {
    pub reason: String,
    pub at: Timestamp,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub failed: bool,
}

/// `retired.<machine request id>`: the record of a destroyed machine, so that it never comes back.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tombstone {
    pub name: Name,
    pub compute_type: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rule: Option<String>,
    pub created_at: Timestamp,
    pub at: Timestamp,
    pub reason: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub failed: bool,
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn half_removed_lease_counts_as_removed() {
        let lease = json!({"at": "2026-11-21T07:30:46.442Z"});
        let lifecycle = json!({"rule": "web", "lease": lease, "removal": {"failed": true}});
        let expected = Lifecycle { rule: Some("web".to_owned()), ..Lifecycle::default() };
        assert_eq!(serde_json::from_value::<Lifecycle>(lifecycle).unwrap(), expected);
    }
}
