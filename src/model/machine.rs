//! Machines: what raptor requests from a compute type, what the compute type returns, and what the
//! document records about each machine from its request until it is destroyed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use data_encoding::BASE32_NOPAD;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};
use sha2::{Digest as _, Sha256};

use crate::AppName;
use crate::cluster::ClusterId;
use crate::identity::NodeId;
use crate::label::Labels;
use crate::member::Role;
use crate::name::Name;
use crate::removal_order::OrderId;
use crate::service::is_default;
use crate::ssh::{JumpHosts, SshDestination};
use crate::time::Timestamp;

/// The id of a machine request: 80 random bits, written as 16 lower-case base32 characters. The id
/// is recorded before the machine is created, and the machine carries it as a label.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct RequestId([u8; 10]);

impl RequestId {
    /// Creates an id from random bytes.
    pub fn from_bytes(bytes: [u8; 10]) -> Self {
        Self(bytes)
    }

    /// Returns this id with its last 32 bits replaced by a hash of `spare_host`. That ties the
    /// machine request to one host of the pool.
    ///
    /// A driver must find a machine by the id alone, and a host that is switched off cannot be
    /// asked who has claimed it.
    #[must_use]
    pub fn bound_to(mut self, spare_host: &str) -> Self {
        self.0[6..].copy_from_slice(&Sha256::digest(spare_host)[..4]);
        self
    }

    /// Returns whether this id has been [bound](Self::bound_to) to the pool host named
    /// `spare_host`.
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

/// The error for a string that is not a valid [`RequestId`].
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

/// The description of a machine that a driver is asked to create.
#[derive(Debug, Clone, PartialEq)]
pub struct MachineSpec {
    /// The id that the machine must carry as a label.
    pub request_id: RequestId,
    /// The cluster that the machine is for, which it must also carry as a label.
    pub cluster: ClusterId,
    /// The name of the new machine.
    pub name: Name,
    /// The user's labels, in addition to the labels for the request and the cluster.
    pub labels: Labels,
    /// The public SSH keys that may log in, as OpenSSH lines. Empty if the driver needs none.
    pub authorized_keys: Vec<String>,
    /// When a Docker or Vagrant machine shuts itself down if it has not been destroyed, in seconds
    /// since 1970.
    pub ends_at: Option<u64>,
    /// The extra capabilities that the machine gets. Empty unless the machine is a container.
    pub needs: MachineCapabilities,
}

/// A capability that a module needs from its machine, and that an ordinary container lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MachineCapability {
    /// The ability to run containers.
    Nesting,
    /// The ability to configure a firewall or to use the mesh interface.
    Network,
    /// An init system, with its logs and timers.
    Init,
    /// A kernel of its own, whose settings the module can change.
    Kernel,
}

/// The capabilities that the modules of a machine need.
pub type MachineCapabilities = BTreeSet<MachineCapability>;

/// A machine as its compute type lists it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// The compute type's own id for the machine, such as a container id, a directory or a cloud's
    /// server number.
    pub id: String,
    /// The id of the request that created the machine, read from the machine's label.
    pub request_id: RequestId,
    /// The cluster that the machine belongs to, read from the machine's label.
    pub cluster: ClusterId,
    /// The name of the machine.
    pub name: Name,
    /// Whether the compute type reports the machine as running, as opposed to stopped.
    pub running: bool,
    /// How to run commands on the machine. `None` while the compute type does not know yet.
    pub access: Option<MachineAccess>,
}

/// The way to run commands on a machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum MachineAccess {
    /// The machine is a process group on this host, with its own home directory.
    Local {
        /// The machine's home directory.
        home: PathBuf,
    },
    /// The machine is reached over SSH.
    Ssh {
        /// The user, host and port to log in to.
        destination: SshDestination,
        /// The jump hosts to connect through, if the machine is not directly reachable.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        via: Option<JumpHosts>,
        /// The secret key file to use when the user's own keys are not accepted.
        identity_file: Option<PathBuf>,
        /// The host keys that are known in advance, as `TYPE BASE64`, so that even the first
        /// connection is verified.
        #[serde(default)]
        host_keys: Vec<String>,
    },
}

/// A machine in the document, from its request until it is destroyed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineRecord {
    /// The name of the machine.
    pub name: Name,
    /// The compute type that created the machine, or `adopted` if raptor did not create it.
    pub compute_type: String,
    /// The server type (list of modules) that the machine is provisioned with.
    pub server_type: String,
    /// The labels by which selectors and scaling rules choose the machine.
    #[serde(default)]
    pub labels: Labels,
    /// Whether the machine joins as a full member or as a worker.
    #[serde(default, skip_serializing_if = "is_default")]
    pub role: Role,
    /// When the machine was requested.
    pub created_at: Timestamp,
    /// The compute type's own id for the machine. `None` until the machine exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
    /// How to run commands on the machine. `None` while that is unknown.
    #[serde(
        default,
        deserialize_with = "none_if_incomplete",
        skip_serializing_if = "Option::is_none"
    )]
    pub access: Option<MachineAccess>,
    /// The machine's member id. `None` until its agent has a key.
    ///
    /// Unknown values are left out of the document, so that a member that adopts an unknown machine
    /// does not overwrite what other members know about it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
    /// The state of the machine's creation, expiry and removal.
    #[serde(flatten)]
    pub lifecycle: Lifecycle,
    /// The fields that have no counterpart in this struct, such as those of newer versions.
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

/// The key in [`MachineRecord::rest`] that says whether the machine should become a member.
const JOIN_KEY: &str = "join";

impl MachineRecord {
    /// Returns whether the machine should become a member, which is true unless the user passed
    /// `--no-join`.
    pub fn is_meant_to_join(&self) -> bool {
        self.rest.get(JOIN_KEY) != Some(&Value::Bool(false))
    }

    /// Returns the tombstone that replaces this record when the machine is destroyed at `now`.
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

    /// Records whether the machine should become a member.
    pub fn set_meant_to_join(&mut self, join: bool) {
        self.rest.insert(JOIN_KEY.to_owned(), Value::Bool(join));
    }
}

/// The destroyed machines, by the id of their request.
pub type Tombstones = BTreeMap<RequestId, Tombstone>;

/// The existing and requested machines, by the id of their request.
pub type MachineRecords = BTreeMap<RequestId, MachineRecord>;

/// The state of a machine's creation, expiry and removal. Empty for a machine that a user created
/// and no rule manages.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Lifecycle {
    /// The name of the scaling rule that manages the machine, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rule: Option<String>,
    /// Whether the machine is a stand-in: a scaling rule created it inside a member, because no
    /// better compute type was available.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stand_in: bool,
    /// The member in whose place a scaling rule has requested this machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<NodeId>,
    /// Whether the machine gets a Docker engine in addition to its server type, because the member
    /// that it replaces had an engine.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_engine: bool,
    /// The claim of the member that is creating the machine. `None` once the machine has joined.
    #[serde(
        default,
        deserialize_with = "none_if_incomplete",
        skip_serializing_if = "Option::is_none"
    )]
    pub claim: Option<CreationClaim>,
    /// The host or cloud account that owns the machine. Only members that use the same host or
    /// account can list it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub driver_scope: Option<String>,
    /// Why the machine is to be removed. This mark is written before anything is destroyed.
    #[serde(
        default,
        deserialize_with = "none_if_incomplete",
        skip_serializing_if = "Option::is_none"
    )]
    pub removal: Option<RemovalMark>,
    /// Why the machine's member was evicted, if that was done in order to remove the machine. Once
    /// this is set, the machine is destroyed even if another member has cancelled the removal
    /// meanwhile. If a user evicts the member, this stays `None` and the machine is kept.
    #[serde(
        default,
        deserialize_with = "none_if_incomplete",
        skip_serializing_if = "Option::is_none"
    )]
    pub evicted_for: Option<RemovalMark>,
    /// Whether the machine may hold data that the document does not record. This is set when an
    /// unreachable member is evicted, because that member cannot report its data. The evicted
    /// member is either the machine's own member, or a member that may have completed the machine's
    /// creation.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_have_unknown_data: bool,
    /// When the compute type listed the machine as stopped, or stopped listing it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stopped_at: Option<Timestamp>,
    /// When the machine's agent last responded to a direct check while its member counted as
    /// failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answered_at: Option<Timestamp>,
    /// The last heartbeat of the command that is creating the machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renewed_at: Option<Timestamp>,
    /// When the machine's lifetime ends and it is destroyed. `None` means never.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<Timestamp>,
    /// When the warning about the machine's expiry was given.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warned_at: Option<Timestamp>,
    /// The volumes and paths that apps have left on the machine, each mapped to its app. No rule
    /// removes a machine with such data.
    ///
    /// This includes data without a volume history: the absolute paths, external volumes and global
    /// volumes of removed apps.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub left_data: BTreeMap<String, AppName>,
}

/// Deserialises a nested object, and returns `None` if the object is incomplete.
///
/// That happens when one member removes the object while another member changes it. The object then
/// counts as removed, and the rest of the record stays readable.
pub(super) fn none_if_incomplete<'de, D, T>(deserializer: D) -> Result<Option<T>, D::Error>
where
    D: Deserializer<'de>,
    T: DeserializeOwned,
{
    Ok(serde_json::from_value(Value::deserialize(deserializer)?).ok())
}

impl Lifecycle {
    /// Returns why the machine is to be removed, or `None` if no removal is pending.
    pub fn pending_removal(&self) -> Option<&RemovalMark> {
        self.removal.as_ref().or(self.evicted_for.as_ref())
    }

    /// Returns the order for which the machine's member was evicted, if a command removes it.
    pub fn ordered_by(&self) -> Option<OrderId> {
        self.evicted_for.as_ref()?.order
    }
}

/// A member's claim: its time-limited, exclusive right to create a requested machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreationClaim {
    /// The member that is creating the machine.
    pub claimant: NodeId,
    /// When the claim began, by the clock of `claimant`. This time distinguishes one claim from the
    /// next.
    pub at: Timestamp,
    /// The number of earlier claims for this machine.
    #[serde(default)]
    pub attempt: u32,
}

/// The record that a machine is to be removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovalMark {
    /// Why the machine is removed, as a message for users.
    pub reason: String,
    /// When the machine was marked for removal.
    pub at: Timestamp,
    /// Whether the machine is removed because its creation has failed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub failed: bool,
    /// The order of the command that removes the machine. `None` if the members have decided so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub order: Option<OrderId>,
}

/// The record of a destroyed machine at `retired.<request id>`, which keeps the machine from being
/// adopted or created again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tombstone {
    /// The name that the machine had.
    pub name: Name,
    /// The compute type that created the machine.
    pub compute_type: String,
    /// The scaling rule that managed the machine, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rule: Option<String>,
    /// When the machine was requested.
    pub created_at: Timestamp,
    /// When the machine was destroyed.
    pub at: Timestamp,
    /// Why the machine was destroyed, as a message for users.
    pub reason: String,
    /// Whether the machine was destroyed because its creation had failed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub failed: bool,
    /// The fields that this version of raptor does not know, preserved for newer versions.
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn half_removed_claim_counts_as_removed() {
        let claim = json!({"at": "2026-11-21T07:30:46.442Z"});
        let lifecycle = json!({"rule": "web", "claim": claim, "removal": {"failed": true}});
        let expected = Lifecycle { rule: Some("web".to_owned()), ..Lifecycle::default() };
        assert_eq!(serde_json::from_value::<Lifecycle>(lifecycle).unwrap(), expected);
    }
}
