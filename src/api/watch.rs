//! The stream of updates with which a client follows the cluster's state.

use std::time::Duration;

use raptor_model::{Event, Member, Name};
use raptor_planner::machines::FleetPlan;
use raptor_planner::services::status::AppStatus;
use serde::{Deserialize, Serialize};

use crate::AgentStatus;

/// The longest time for which a watch stream sends nothing. The agent then sends an
/// [`WatchUpdate::Heartbeat`].
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);

/// Subscribes to updates of the cluster's state (`GET /v1/watch`). Each selected topic is sent at
/// once, and again whenever it changes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[allow(clippy::struct_excessive_bools)] // A query has no lists.
pub struct WatchRequest {
    /// Whether to follow the list of members.
    pub members: bool,
    /// Whether to follow the status of all apps.
    pub apps: bool,
    /// Whether to follow the agent's status and the fleet plan.
    pub status: bool,
    /// Whether to follow the graph of the mesh's links.
    pub graph: bool,
    /// The number of past journal events to send before new events. `None` does not follow events
    /// at all.
    pub events: Option<usize>,
    /// Whether to follow the list of users who are present.
    pub presence: bool,
    /// The caller, as `USER@HOST`. If `activity` is also set, this user is listed as present while
    /// the stream is open.
    pub operator: Option<String>,
    /// What the user is doing, such as `chat`, `ui` or `ssh web-1`.
    pub activity: Option<String>,
}

/// One line of the response to a [`WatchRequest`]. Every update except `Events` replaces the
/// previous update of its kind.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type", content = "data", rename_all = "snake_case")]
pub enum WatchUpdate {
    /// The current list of all members.
    Members(Vec<Member>),
    /// The current status of all apps.
    Apps(Vec<AppStatus>),
    /// The current status of the agent.
    Status(Box<AgentStatus>),
    /// The current plan for creating and destroying machines.
    Plan(FleetPlan),
    /// The current links of the mesh.
    Graph(MeshGraph),
    /// The journal events that this stream has not sent yet, oldest first. The first such update is
    /// sent even if it is empty.
    Events(Vec<Event>),
    /// The users who are currently present.
    Presence(Vec<Presence>),
    /// A sign of life while nothing changes, so that a client can tell an idle cluster from a hung
    /// agent.
    Heartbeat,
}

/// A user who has a long-running command open, such as the chat or an SSH session.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Presence {
    /// The user, as `USER@HOST`. The client states this value, and nothing verifies it.
    pub operator: String,
    /// What the user is doing, such as `chat`, `ui` or `ssh web-1`.
    pub activity: String,
    /// The member to which the user's command is connected.
    pub member: Name,
}

/// All links of the mesh.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct MeshGraph {
    /// All members in the order of ring 0, including failed members.
    pub ring: Vec<Name>,
    /// The direct links between the members in `ring`.
    pub links: Vec<GraphLink>,
}

/// A direct link between two members in a [`MeshGraph`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct GraphLink {
    /// The index in [`MeshGraph::ring`] of the member at one end of the link.
    pub a: usize,
    /// The index in [`MeshGraph::ring`] of the member at the other end of the link.
    pub b: usize,
    /// The link's round-trip time in milliseconds, if it has been measured.
    pub rtt_ms: Option<f64>,
    /// True if either member suspects that the link is dead.
    pub suspect: bool,
}
