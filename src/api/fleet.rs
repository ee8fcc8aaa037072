//! Requests about spare hosts, about machines that only a member can reach, and about assumed outages.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::pool::SpareState;
use raptor_model::{Name, NodeId, RequestId};
use raptor_planner::machines::fleet::forecast::MachineForecast;
use raptor_planner::services::plan::forecast::AppForecast;
use serde::{Deserialize, Serialize};

/// Asks what would happen if these members died. The coordinator responds, and changes nothing.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PlanWithout {
    pub members: BTreeSet<NodeId>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forecast {
    /// The requested members, the members that run inside them, and those that are already down.
    pub without: BTreeSet<Name>,
    pub machines: MachineForecast,
    #[serde(flatten)]
    pub apps: AppForecast,
}

/// Makes the full members log in to spare hosts now. All hosts must be listed in the pool.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct VisitSpareHosts {
    pub hosts: BTreeSet<String>,
    pub purpose: VisitPurpose,
    /// The pool's current public key. A member that still has an older key visits no host.
    pub public_key: String,
    /// Whether only the member that gets this request should try.
    #[serde(default)]
    pub is_forwarded: bool,
}

/// Unlike a check, the other two visits include quarantined hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VisitPurpose {
    Check,
    ReplaceKey,
    RemoveKey,
}

/// The most informative result for each host, by the host's name.
pub type SpareReports = BTreeMap<String, SpareReport>;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpareReport {
    /// The visit has done its work if [`SpareState::was_inspected`] is true.
    pub state: SpareState,
    /// Why the host is not free. This may be empty.
    pub detail: String,
    /// The member that made the visit.
    pub member: NodeId,
}

/// Destroys a machine through a member that can use its driver. The machine's member must have been evicted.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DestroyMachine {
    pub request_id: RequestId,
    /// Whether only the member that gets this request should try.
    #[serde(default)]
    pub is_forwarded: bool,
}

/// Changes the pool's SSH keys in the document. The response is the current key, as a line of `authorized_keys`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "change", rename_all = "snake_case")]
pub enum ChangePoolKey {
    /// Creates the first key, unless there is one.
    Create,
    /// Adds a new key. After a theft, this succeeds even if the old keys cannot be read.
    Rotate { after_theft: bool },
    /// Forgets the older keys, unless another rotation has replaced `current`.
    ForgetOlder { current: String },
}
