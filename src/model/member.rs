//! Members as they are shown and selected.

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::facts::NatKind;
use crate::identity::NodeId;
use crate::label::{Labels, Selectable};
use crate::name::Name;
use crate::time::Timestamp;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    Alive,
    /// It does not answer, neither directly nor through others. It can still prove that it runs.
    Suspect,
    /// It did not answer in time.
    Failed,
    /// It left the cluster in an orderly way.
    Left,
    /// It was admitted and has not been seen yet.
    Booting,
}

impl Status {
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

/// What a member may do. Only `Full` members write the document and run commands on others.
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
    /// Has the whole document and may create and destroy machines.
    #[default]
    Full,
    /// Runs tasks and forwards packets.
    Worker,
}

impl Role {
    pub fn is_worker(self) -> bool {
        self == Self::Worker
    }
}

impl fmt::Display for Role {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(if self.is_worker() { "worker" } else { "full" })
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

/// A member as the placement of a service sees it. Full members have recorded all of this for a worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberAttributes {
    pub id: NodeId,
    pub name: Name,
    pub role: Role,
    pub labels: Labels,
}

impl From<&Member> for MemberAttributes {
    fn from(member: &Member) -> Self {
        let (name, labels) = (member.name.clone(), member.labels.clone());
        Self { id: member.id, name, role: member.role, labels }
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

/// One row of `raptor members`. Programs rely on the keys (`-o json`).
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Member {
    pub id: NodeId,
    pub name: Name,
    pub address: Ipv6Addr,
    /// None if the range is used up.
    #[serde(default)]
    pub ipv4: Option<Ipv4Addr>,
    pub status: Status,
    #[serde(default)]
    pub role: Role,
    #[serde(rename = "type")]
    pub server_type: String,
    /// Version of its program.
    pub build: String,
    pub protocol: u32,
    pub dc: Name,
    pub compute_type: String,
    /// The member inside whose machine this one runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inside: Option<Name>,
    /// See [`crate::Lifecycle::stand_in`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stand_in: bool,
    /// Whether it gets no new tasks, as after `raptor drain`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub drained: bool,
    /// UDP addresses at which others may reach it.
    pub endpoints: Vec<SocketAddr>,
    #[serde(default)]
    pub nat: NatKind,
    /// The first member on the way to it; none when the link is direct.
    pub via: Option<Name>,
    /// Round-trip time of the path in milliseconds.
    pub rtt_ms: Option<f64>,
    pub joined_at: Timestamp,
    pub labels: Labels,
    /// Milliseconds since it stopped for a restart; none if it announced none or is back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restarting_for_ms: Option<u64>,
    /// When the member that lists it lost contact. `None` while it is alive, and if the listing agent has not seen it
    /// since its own start.
    #[serde(default)]
    pub last_seen_at: Option<Timestamp>,
}

/// Whether half of the members or more have failed: then the member that sees this may be cut off itself.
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
