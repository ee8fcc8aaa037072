//! The stream with which a client follows the cluster.

use std::time::Duration;

use raptor_model::{Event, Member, Name};
use raptor_planner::machines::FleetPlan;
use serde::{Deserialize, Serialize};

use crate::{AgentStatus, AppStatus};

/// Longest time without a line.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);

/// `GET /v1/watch`: the topics to follow. Each is sent at once, and again when it changes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[allow(clippy::struct_excessive_bools)] // A query has no lists.
pub struct WatchRequest {
    pub members: bool,
    pub apps: bool,
    /// The agent's status and the plan for the machines.
    pub status: bool,
    pub graph: bool,
    /// How many of the latest events come first. None: events are not followed.
    pub events: Option<usize>,
    pub presence: bool,
    /// With `activity`: this person counts as present while the stream is open.
    pub operator: Option<String>,
    /// What the person does: `chat`, `ui`, `ssh web-1`.
    pub activity: Option<String>,
}

/// One line of the answer to a [`WatchRequest`]. All but `Events` replace what was sent before.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type", content = "data", rename_all = "snake_case")]
pub enum Update {
    Members(Vec<Member>),
    Apps(Vec<AppStatus>),
    Status(Box<AgentStatus>),
    Plan(FleetPlan),
    Graph(MeshGraph),
    /// Events that this stream has not had yet, oldest first. The first such line is sent also if empty.
    Events(Vec<Event>),
    Presence(Vec<Presence>),
    /// Sent while nothing else is, so that a client can tell a calm cluster from an agent that hangs.
    Heartbeat,
}

/// A person who has a long-running command open.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Presence {
    /// `USER@COMPUTER`, as the person claims.
    pub operator: String,
    pub activity: String,
    /// The member that the command talks to.
    pub member: Name,
}

/// All links of the mesh.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct MeshGraph {
    /// All members, also failed ones, in the order of ring 0.
    pub ring: Vec<Name>,
    pub links: Vec<GraphLink>,
}

/// A link between the members with the indices `a` and `b` in [`MeshGraph::ring`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct GraphLink {
    pub a: usize,
    pub b: usize,
    pub rtt_ms: Option<f64>,
    /// True if one of the two suspects that the link is dead.
    pub suspect: bool,
}
