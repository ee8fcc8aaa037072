//! The records with which the document admits machines to the cluster: members and join tickets.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::{Name, NodeId, Role, Timestamp};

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
    /// The member's IPv4 address in the mesh. The store's `Ipv4Assignments` decides whether the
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
