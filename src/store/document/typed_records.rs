//! The top-level keys of the document, and the records that only the document defines.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};

use raptor_model::{FieldPath, Name, NodeId, Role, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::document::Document;

/// The document's top-level key for the members, by node id.
pub const MEMBERS_SECTION: &str = "members";
/// The document's top-level key for the machines, by the id of their machine request.
pub const MACHINES_SECTION: &str = "machines";
/// The document's top-level key for the tombstones of destroyed machines, by the id of their
/// machine request.
pub const TOMBSTONES_SECTION: &str = "retired";
/// The document's top-level key for the join tickets, by id.
pub const TICKETS_SECTION: &str = "tickets";
/// The document's top-level key for the known SSH host keys, by host.
pub const HOST_KEYS_SECTION: &str = "host_keys";
/// The document's top-level key for the encrypted secrets, by name.
pub const SECRETS_SECTION: &str = "secrets";

/// The document's top-level key for the public SSH keys that new machines accept, by the key's
/// owner.
pub const SSH_KEYS_SECTION: &str = "ssh_keys";
/// The document's top-level key for the revoked public SSH keys, by digest.
pub const REVOKED_SSH_KEYS_SECTION: &str = "revoked_ssh_keys";

/// The document's top-level key for the recovery keys, by public key.
pub const RECOVERY_KEYS_SECTION: &str = "recovery";

/// The document's top-level key for the flag that allows the recovery key to be deleted when the
/// cluster is destroyed.
pub const THROWAWAY_FLAG_SECTION: &str = "throwaway";

/// The document's top-level key for the result of the last backup, by the name of the backup
/// target.
pub const BACKUPS_SECTION: &str = "backups";

/// The document's top-level key for the clusters from whose backups this cluster was restored. It
/// maps each cluster's id to the time of the restore.
pub const ANCESTOR_CLUSTERS_SECTION: &str = "ancestors";

/// The document's top-level key for the `DOCKER-USER` rules of the members of those earlier clusters,
/// by node id.
pub const FORMER_PORT_RULES_SECTION: &str = "former_port_rules";

/// The document's top-level key that exists until the `raptor restore` that created this cluster
/// has finished.
pub const RESTORING_SECTION: &str = "restoring";

/// The document's top-level key for the cluster-wide settings, which are the last layer of the
/// configuration.
pub const CONFIG_SECTION: &str = "config";

/// The document's top-level key for the apps, by name.
pub const APPS_SECTION: &str = "apps";

/// The document's top-level key for the histories of volumes, by the name of their app. The
/// histories outlive the app.
pub const VOLUME_HISTORIES_SECTION: &str = "volumes";

/// The document's top-level key for the drained members, whose tasks must move to other members. It
/// maps each node id to when and by whom the member was drained.
pub const DRAINED_MEMBERS_SECTION: &str = "drained";

/// The document's top-level key for the records of TLS certificates, by host name.
pub const CERTIFICATES_SECTION: &str = "certificates";

/// The document's top-level key for the upgrades of raptor, by id. Only the latest upgrade is in
/// effect.
pub const UPGRADES_SECTION: &str = "upgrades";

/// Returns the number of keys that lead to the record which contains `path`, if that record is
/// created once under a random id. Returns `None` for any other path.
///
/// Changes inside such a record are ordered by the record's birth first, so they cannot bring it
/// back after its removal. This must never cover names that users choose, because two members can
/// create the same name concurrently.
pub(super) fn record_depth(path: &[String]) -> Option<usize> {
    let depth = match path.first()?.as_str() {
        MACHINES_SECTION | TOMBSTONES_SECTION | TICKETS_SECTION => 2,
        MEMBERS_SECTION if path.get(2).is_some_and(|key| key == "endpoints") => 2,
        SECRETS_SECTION if path.get(2).is_some_and(|key| key == "values") => 4,
        _ => return None,
    };
    if depth < path.len() { Some(depth) } else { None }
}

/// Parses the `key` and the JSON `record` of an entry in [`MEMBERS_SECTION`]. Returns the member's
/// id if it is a full member that has not been evicted.
pub(super) fn parse_full_member_id(key: &str, record: &str) -> Option<NodeId> {
    let admission: MemberRecord = serde_json::from_str(record).ok()?;
    let may_write = admission.role == Role::Full && !admission.evicted;
    if !may_write {
        return None;
    }
    key.parse().ok()
}

/// The document's record of one member, at `members.<node id>`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRecord {
    /// The name under which the member was admitted.
    pub name: Name,
    /// Whether the member is a full member or a worker.
    #[serde(default)]
    pub role: Role,
    /// The UDP addresses at which the member was first reached.
    #[serde(default)]
    pub endpoints: Vec<SocketAddr>,
    /// When the member was admitted to the cluster.
    pub added_at: Timestamp,
    /// The member's IPv4 address in the mesh. [`super::Ipv4Assignments`] decides whether the
    /// address is valid.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv4: Option<Ipv4Addr>,
    /// The member's previous IPv4 addresses, which no other member may get.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub former_ipv4: BTreeSet<Ipv4Addr>,
    /// Whether the member was evicted. Its record is kept, so that its writes can still be
    /// attributed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub evicted: bool,
    /// Whether the member's key has been stolen. Such a member is evicted permanently.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stolen: bool,
    /// The ids of a stolen member's writes that an operator has reviewed.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub reviewed: BTreeSet<String>,
    /// All other fields of the record, such as those that newer versions have added.
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

/// The document's record of a ticket with which machines can join, at `tickets.<id>`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TicketRecord {
    /// The ticket's public key. A join request is only accepted from a machine that has the
    /// matching secret key.
    pub key: NodeId,
    /// When the ticket stops being valid.
    pub expires_at: Timestamp,
    /// How many more machines can join with the ticket.
    pub uses_left: u32,
    /// The role of the machines that join with the ticket.
    #[serde(default)]
    pub role: Role,
    /// The member that created the ticket.
    pub created_by: NodeId,
    /// When the ticket was created.
    pub created_at: Timestamp,
    /// All other fields of the record, such as the time of a revocation.
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

impl Document {
    /// Returns the public keys of the cluster's recovery keys.
    pub fn recovery_keys(&self) -> BTreeSet<String> {
        match self.get(&FieldPath::root().join(RECOVERY_KEYS_SECTION)) {
            Some(Value::Object(keys)) => keys.into_iter().map(|(key, _)| key).collect(),
            _ => BTreeSet::new(),
        }
    }

    /// Returns the cluster-wide settings, which are the last layer of the configuration. The result
    /// is an empty object if nothing is set.
    pub fn config_layer(&self) -> Value {
        match self.get(&FieldPath::root().join(CONFIG_SECTION)) {
            Some(layer @ Value::Object(_)) => layer,
            _ => Value::Object(Map::new()),
        }
    }

    /// Returns the drained members, whose tasks must move to other members.
    pub fn drained(&self) -> BTreeSet<NodeId> {
        let drained = self.get(&FieldPath::root().join(DRAINED_MEMBERS_SECTION));
        let nodes = drained.as_ref().and_then(Value::as_object).into_iter().flatten();
        nodes.filter_map(|(node, _)| node.parse().ok()).collect()
    }
}
