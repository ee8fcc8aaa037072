//! Requests about the pool's spare hosts, about destroying a machine through a member, and about
//! hypothetical outages.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::pool::SpareState;
use raptor_model::{Name, NodeId, RequestId};
use raptor_planner::machines::fleet::forecast::MachineForecast;
use raptor_planner::services::plan::forecast::AppForecast;
use serde::{Deserialize, Serialize};

/// Asks what would happen if some members failed. The coordinator responds, and changes nothing.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PlanWithout {
    /// The members that are assumed to fail.
    pub members: BTreeSet<NodeId>,
}

/// The response to [`PlanWithout`]: how the cluster would react to the loss of some members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailureForecast {
    /// The members assumed to be down: the requested members, those that run inside them, and those
    /// that are already down.
    pub without: BTreeSet<Name>,
    /// What the fleet rules would do about the lost machines.
    pub machines: MachineForecast,
    /// What would happen to the apps.
    #[serde(flatten)]
    pub apps: AppForecast,
}

/// Makes the full members log in to some spare hosts now, to check them or to change the pool's SSH
/// key there.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct VisitSpareHosts {
    /// The hosts to log in to. All of them must be listed in the pool.
    pub hosts: BTreeSet<String>,
    /// What to do on each host.
    pub purpose: VisitPurpose,
    /// The pool's current public key. A member that still has an older key visits no host.
    pub public_key: String,
    /// True if another member has forwarded this request. The receiver then tries by itself, and
    /// does not forward it again.
    #[serde(default)]
    pub is_forwarded: bool,
}

/// Why a member logs in to a spare host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VisitPurpose {
    /// To find out whether the host is usable and free. This skips quarantined hosts.
    Check,
    /// To install the pool's current SSH key in place of older keys. This includes quarantined
    /// hosts.
    ReplaceKey,
    /// To remove the pool's SSH key. This includes quarantined hosts.
    RemoveKey,
}

/// The most informative result for each host, by the host's name.
pub type SpareReports = BTreeMap<String, SpareReport>;

/// The result of one member's login to a spare host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpareReport {
    /// What the member found on the host. The visit has done its work if
    /// [`SpareState::was_inspected`] is true.
    pub state: SpareState,
    /// Why the host is not free. This may be empty.
    pub detail: String,
    /// The member that logged in to the host.
    pub member: NodeId,
}

/// Destroys a machine through a member that can use its driver. The machine's member must have been
/// evicted.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DestroyMachine {
    /// The id of the machine request that created the machine.
    pub request_id: RequestId,
    /// True if another member has forwarded this request. The receiver then tries by itself, and
    /// does not forward it again.
    #[serde(default)]
    pub is_forwarded: bool,
}

/// Changes the pool's SSH keys in the document. The response is the current key, as a line of
/// `authorized_keys`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "change", rename_all = "snake_case")]
pub enum ChangePoolKey {
    /// Creates the first key, unless there is one.
    Create,
    /// Adds a new key, which becomes the current key.
    Rotate {
        /// True if a member has been stolen. The rotation then succeeds even if the old keys cannot
        /// be read.
        after_theft: bool,
    },
    /// Deletes the older keys, unless another rotation has replaced `current`.
    ForgetOlder {
        /// The public key that the caller expects to be the current key.
        current: String,
    },
}
