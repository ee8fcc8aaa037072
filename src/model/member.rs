//! Members as commands show and select them, with their status and role.

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::facts::NatKind;
use crate::identity::NodeId;
use crate::label::{Labels, Selectable};
use crate::name::Name;
use crate::time::Timestamp;

/// The liveness of a member, as the failure detector sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    /// The member is reachable.
    Alive,
    /// The member is unreachable, both directly and through other members. It still has time to prove that it is
    /// alive.
    Suspect,
    /// The member has stayed unreachable for too long.
    Failed,
    /// The member has announced its departure.
    Left,
    /// The member has been admitted, but has not been seen yet.
    Booting,
}

impl Status {
    /// Every status that a member can have.
    pub const ALL: [Self; 5] =
        [Self::Alive, Self::Suspect, Self::Failed, Self::Left, Self::Booting];
}

impl fmt::Display for Status {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Alive => "alive",
            Self::Suspect => "suspect",
            Self::Failed => "failed",
            Self::Left => "left",
            Self::Booting => "booting",
        })
    }
}

/// The privileges of a member. Only full members write the document and run commands on other
/// members.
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
pub enum Role {
    /// A member that has the whole document, and may create and destroy machines.
    #[default]
    Full,
    /// A member that only runs tasks and forwards packets.
    Worker,
}

impl fmt::Display for Role {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Full => "full",
            Self::Worker => "worker",
        })
    }
}

impl FromStr for Role {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "full" => Ok(Self::Full),
            "worker" => Ok(Self::Worker),
            _ => Err("expected `full` or `worker`"),
        }
    }
}

/// The attributes of a member that placement constraints can refer to. For a worker, the full members have recorded
/// these values, so the worker cannot choose them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberAttributes {
    /// The member's id, matched by `node.id`.
    pub id: NodeId,
    /// The member's name, matched by `node.hostname`.
    pub name: Name,
    /// The member's role, matched by `node.role`.
    pub role: Role,
    /// The member's labels, matched by `node.labels.KEY`.
    pub labels: Labels,
}

impl From<&Member> for MemberAttributes {
    fn from(member: &Member) -> Self {
        Self {
            id: member.id,
            name: member.name.clone(),
            role: member.role,
            labels: member.labels.clone(),
        }
    }
}

impl Selectable for MemberAttributes {
    fn attribute(&self, key: &str) -> Option<String> {
        match key {
            "name" => Some(self.name.to_string()),
            "id" => Some(self.id.to_string()),
            label => self.labels.get(label).cloned(),
        }
    }

    fn role(&self) -> Role {
        self.role
    }
}

/// One row of `raptor members`. The JSON keys are a stable interface (`-o json`).
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Member {
    /// The member's id, which is its public key.
    pub id: NodeId,
    /// The member's name, which is also a DNS label.
    pub name: Name,
    /// The member's IPv6 address in the mesh.
    pub address: Ipv6Addr,
    /// The member's IPv4 address in the mesh. `None` if the address range is exhausted.
    #[serde(default)]
    pub ipv4: Option<Ipv4Addr>,
    /// Whether the member is reachable.
    pub status: Status,
    /// Whether this is a full member or a worker.
    #[serde(default)]
    pub role: Role,
    /// The server type (list of modules) that the member is provisioned with.
    #[serde(rename = "type")]
    pub server_type: String,
    /// The version of raptor that the member runs.
    pub build: String,
    /// The version of the member's network protocol.
    pub protocol: u32,
    /// The name of the cluster, shown in the column `DC`.
    pub dc: Name,
    /// The compute type that created the member's machine.
    pub compute_type: String,
    /// The member inside whose machine this member runs, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inside: Option<Name>,
    /// Whether a rule created this machine inside another member, because no better compute type was available.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stand_in: bool,
    /// Whether the member gets no new tasks, as after `raptor drain`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub drained: bool,
    /// The UDP addresses at which other members may reach this member.
    pub endpoints: Vec<SocketAddr>,
    /// The kind of NAT in front of the member.
    #[serde(default)]
    pub nat: NatKind,
    /// The first relay on the route to this member. `None` if the link is direct.
    pub via: Option<Name>,
    /// The round-trip time to this member in milliseconds, if it has been measured.
    pub rtt_ms: Option<f64>,
    /// When the member joined the cluster.
    pub joined_at: Timestamp,
    /// The labels by which selectors and placement constraints choose the member.
    pub labels: Labels,
    /// The milliseconds since the member stopped for a restart. `None` if it has announced no restart, or is back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restarting_for_ms: Option<u64>,
    /// When the listing agent lost contact with this member. `None` while the member is alive, and if the agent has
    /// not seen the member since the agent started.
    #[serde(default)]
    pub last_seen_at: Option<Timestamp>,
    /// Whether the member is a host of its own whose agent is not root. Its process tasks then run as the agent's
    /// user.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_rootless: bool,
}

/// Returns whether at least half of the members have failed. The observer may then be the one that is cut off.
pub fn is_mass_failure(failed: usize, members: usize) -> bool {
    failed > 0 && failed * 2 >= members
}

impl Selectable for Member {
    fn attribute(&self, key: &str) -> Option<String> {
        match key {
            "name" => Some(self.name.to_string()),
            "id" => Some(self.id.to_string()),
            "status" => Some(self.status.to_string()),
            "compute_type" => Some(self.compute_type.clone()),
            "server_type" => Some(self.server_type.clone()),
            label => self.labels.get(label).cloned(),
        }
    }

    fn role(&self) -> Role {
        self.role
    }
}
