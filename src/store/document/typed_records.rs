//! The top-level keys of the document, and the records that only the document defines.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};

use raptor_model::{FieldPath, Name, NodeId, Role, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::document::Document;

/// Top-level key of the members, by node id.
pub const MEMBERS: &str = "members";
/// Top-level key of the machines, by machine request id.
pub const MACHINES: &str = "machines";
/// Top-level key of the tombstones of destroyed machines, by machine request id.
pub const RETIRED: &str = "retired";
/// Top-level key of the tickets, by id.
pub const TICKETS: &str = "tickets";
/// Top-level key of the known SSH host keys, by host.
pub const HOST_KEYS: &str = "host_keys";
/// Top-level key of the encrypted secrets, by name.
pub const SECRETS: &str = "secrets";

/// Top-level key of the public SSH keys that new machines accept, by their owner.
pub const SSH_KEYS: &str = "ssh_keys";
/// Top-level key of the public SSH keys that machines must not accept any more, by a digest.
pub const REVOKED_SSH_KEYS: &str = "revoked_ssh_keys";

/// Top-level key of the recovery keys, by public key.
pub const RECOVERY: &str = "recovery";

/// Top-level key that is set while the recovery key may be deleted at the end of the cluster.
pub const THROWAWAY: &str = "throwaway";

/// Top-level key of the results of backups, by target name.
pub const BACKUPS: &str = "backups";

/// Top-level key of the clusters from whose backups this one was restored: time by cluster id.
pub const ANCESTORS: &str = "ancestors";

/// Top-level key that is set until the `raptor restore` that created this cluster has finished.
pub const RESTORING: &str = "restoring";

/// Top-level key of the configuration's last layer.
pub const CONFIG: &str = "config";

/// Top-level key of the apps, by name.
pub const APPS: &str = "apps";

/// Top-level key of the histories of volumes, by the name of their app. They outlive the app.
pub const VOLUMES: &str = "volumes";

/// Top-level key of the members whose tasks must go to others, by id. Each value says since when.
pub const DRAINED: &str = "drained";

/// Top-level key of the orders of certificates, by host.
pub const CERTIFICATES: &str = "certificates";

/// Top-level key of the upgrades, by id. The latest one counts.
pub const UPGRADES: &str = "upgrades";

/// For a path inside a record that is created once under a random id: how many keys lead to the record.
///
/// Changes inside such a record are dated by its birth first, so they cannot bring it back after its removal.
/// This must never include names that people choose: two members can create the same one apart.
pub(super) fn record_depth(path: &[String]) -> Option<usize> {
    let depth = match path.first()?.as_str() {
        MACHINES | RETIRED | TICKETS => 2,
        MEMBERS if path.get(2).is_some_and(|key| key == "endpoints") => 2,
        SECRETS if path.get(2).is_some_and(|key| key == "values") => 4,
        _ => return None,
    };
    (depth < path.len()).then_some(depth)
}

/// The member of a record in [`MEMBERS`] if it may write the document.
pub(super) fn full_member(key: &str, record: &str) -> Option<NodeId> {
    let admission: MemberRecord = serde_json::from_str(record).ok()?;
    let may_write = admission.role == Role::Full && !admission.evicted;
    key.parse().ok().filter(|_| may_write)
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRecord {
    pub name: Name,
    #[serde(default)]
    pub role: Role,
    /// UDP addresses at which it was first reached.
    #[serde(default)]
    pub endpoints: Vec<SocketAddr>,
    pub added_at: Timestamp,
    /// The address that it was given. [`super::Ipv4Addresses`] says whether it is valid.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv4: Option<Ipv4Addr>,
    /// Those that it had before, which nobody else may get.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub former_ipv4: BTreeSet<Ipv4Addr>,
    /// Whether it was evicted. The record stays, so that its writes can still be attributed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub evicted: bool,
    /// Whether a thief has its key. It is evicted for good.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stolen: bool,
    /// The ids of those writes of a stolen member that a person has looked at.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub reviewed: BTreeSet<String>,
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

/// `tickets.<id>`: a ticket, with which machines can join.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TicketRecord {
    /// The ticket's public key. Only holders of its secret key may send a join request.
    pub key: NodeId,
    pub expires_at: Timestamp,
    /// How often it may still be used.
    pub uses_left: u32,
    /// The role of the machines that join with it.
    #[serde(default)]
    pub role: Role,
    pub created_by: NodeId,
    pub created_at: Timestamp,
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

impl Document {
    pub fn recovery_keys(&self) -> BTreeSet<String> {
        match self.get(&FieldPath::root().join(RECOVERY)) {
            Some(Value::Object(keys)) => keys.into_iter().map(|(key, _)| key).collect(),
            _ => BTreeSet::new(),
        }
    }

    /// The configuration's last layer; an empty object when nothing is set.
    pub fn config_layer(&self) -> Value {
        match self.get(&FieldPath::root().join(CONFIG)) {
            Some(layer @ Value::Object(_)) => layer,
            _ => Value::Object(Map::new()),
        }
    }

    /// The members whose tasks must go to others.
    pub fn drained(&self) -> BTreeSet<NodeId> {
        let drained = self.get(&FieldPath::root().join(DRAINED));
        let nodes = drained.as_ref().and_then(Value::as_object).into_iter().flatten();
        nodes.filter_map(|(node, _)| node.parse().ok()).collect()
    }
}
