//! The record with which a command asks the cluster to remove machines.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::identity::NodeId;
use crate::machine::RequestId;
use crate::time::Timestamp;

/// How long an order stays in effect unless its command renews it.
pub const ORDER_LIFETIME: Duration = Duration::from_secs(60);

/// The random id of a [`RemovalOrder`].
pub type OrderId = RequestId;

/// The orders of the running commands.
pub type RemovalOrders = BTreeMap<OrderId, RemovalOrder>;

/// A command's intent to remove machines, at `removals.<id>`. The members that it names are drained
/// while it exists.
///
/// Every field has a default, because a write that is concurrent with the deletion of an order
/// brings a part of it back. That part must stay readable, so that it can be deleted too.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RemovalOrder {
    /// The member that recorded the order. Only this member evicts, because it is known to have the
    /// command's earlier writes, such as the moves of data.
    pub by: Option<NodeId>,
    /// When the command last renewed the order, by the clock of `by`.
    pub renewed_at: Timestamp,
    /// The machines to remove, by their position in the command's plan.
    pub removals: BTreeMap<usize, OrderedRemoval>,
}

/// The removal of one machine in a [`RemovalOrder`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct OrderedRemoval {
    /// The machine's name, for messages.
    pub name: String,
    /// The member to evict, if the machine is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub evict: Option<NodeId>,
    /// The machine to destroy, if a driver has created it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub destroy: Option<RequestId>,
    /// The records to delete, if a user has added the machine.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub forget: Vec<RequestId>,
    /// Whether the member stays if it has become the owner of some data.
    pub keeps_new_owner: bool,
    /// Whether the cluster may begin. Until then, the command does its own part, such as
    /// uninstalling raptor, or waits for the machines inside this one.
    pub is_released: bool,
    /// The error of each member that has failed to evict or to destroy.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub failures: BTreeMap<NodeId, String>,
}

/// How far an [`OrderedRemoval`] has come.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum RemovalProgress {
    /// The member has not been evicted yet, so the removal can still be withdrawn.
    Evicting,
    /// The member stays.
    Refused {
        /// Why the member was not evicted.
        reason: String,
    },
    /// The member is evicted, and the members are destroying its machine.
    Destroying,
    /// The member is evicted, but no member can destroy its machine.
    LeftToCommand {
        /// The error of a member that has tried. `None` if no member has the machine's driver.
        failure: Option<String>,
    },
    /// Nothing is left of the machine.
    Done,
    /// The order no longer exists.
    Expired,
}
