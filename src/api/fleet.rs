//! Requests about the pool's spare hosts, about the removal of machines, and about hypothetical
//! outages.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::pool::SpareState;
use raptor_model::removal_order::{OrderId, OrderedRemoval};
use raptor_model::{Name, NodeId};
use raptor_planner::machines::fleet::forecast::MachineForecast;
use raptor_planner::machines::fleet::orders::RemovalKey;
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

/// Changes the order with which a command has the members remove machines.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ChangeRemovalOrder {
    /// The id that the command has chosen for its order.
    pub order: OrderId,
    /// What happens to the order.
    pub change: OrderChange,
}

/// The change in a [`ChangeRemovalOrder`].
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OrderChange {
    /// Creates the order with these removals. The receiving member will carry it out.
    Record(BTreeMap<usize, OrderedRemoval>),
    /// Keeps the order from expiring.
    Renew,
    /// Lets the members begin the removal at this position.
    Release(usize),
    /// Deletes the order. The machines of members that were already evicted are still destroyed.
    Withdraw,
}

/// Asks the member that recorded an order how far one of its removals has come.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct GetRemovalProgress(pub RemovalKey);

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
