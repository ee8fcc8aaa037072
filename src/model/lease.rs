//! Leases for automatic failover.
//!
//! The owner of a volume may run the volume's tasks only while it holds a lease. Two other members,
//! the grantors, start a failover only after the lease has expired, so the volume never has two
//! writers.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::identity::NodeId;
use crate::name::Name;
use crate::time::Timestamp;

/// The shortest `failover` delay that a Compose file may set. The lease must outlast a restart of
/// the agent.
pub const FAILOVER_DELAY_MIN: Duration = Duration::from_secs(20);

const RENEWAL_INTERVAL_MAX: Duration = Duration::from_secs(5);

/// The two members that grant a lease. Either can renew the lease, but a failover needs both. The
/// document stores them as an array, so that a merge never mixes two pairs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "(NodeId, NodeId)", into = "(NodeId, NodeId)")]
pub struct Grantors {
    /// The member that keeps snapshots of the owner's volumes.
    pub standby: NodeId,
    /// A third full member, which decides on a failover and carries it out.
    pub witness: NodeId,
}

impl Grantors {
    /// Returns the standby and then the witness.
    pub fn all(self) -> impl Iterator<Item = NodeId> {
        [self.standby, self.witness].into_iter()
    }
}

impl From<(NodeId, NodeId)> for Grantors {
    fn from((standby, witness): (NodeId, NodeId)) -> Self {
        Self { standby, witness }
    }
}

impl From<Grantors> for (NodeId, NodeId) {
    fn from(grantors: Grantors) -> Self {
        (grantors.standby, grantors.witness)
    }
}

/// Identifies one period of a member's ownership of an app's volumes. A new period begins whenever
/// the member loses one of those volumes to a move or a recovery. A lease is valid only within one
/// period.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct OwnerTenure {
    /// When the app was created, which distinguishes it from an earlier app of the same name.
    pub app_created_at: Timestamp,
    /// How often the member has lost one of the app's volumes: the number of entries in the volume
    /// histories that name it as the previous owner.
    pub losses: usize,
}

/// The conditions of a lease, on which the owner and its grantors agree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseTerms {
    /// The members that grant the lease.
    pub grantors: Grantors,
    /// The milliseconds for which both grantors must have received no renewal before they start a
    /// failover.
    pub failover_ms: u64,
    /// The period of ownership in which the lease is valid. It ends when the owner loses one of the
    /// app's volumes.
    pub tenure: OwnerTenure,
}

impl LeaseTerms {
    /// Returns how long the grantors wait without a renewal before they start a failover.
    pub fn failover_delay(&self) -> Duration {
        Duration::from_millis(self.failover_ms)
    }

    /// Returns how long the lease is valid after it was requested: three quarters of the failover
    /// delay. The last quarter is a margin for clock drift and for stopping the tasks.
    pub fn duration(&self) -> Duration {
        self.failover_delay() / 4 * 3
    }

    /// Returns how often the owner renews the lease.
    pub fn renewal_interval(&self) -> Duration {
        (self.failover_delay() / 24).min(RENEWAL_INTERVAL_MAX)
    }
}

/// The time-limited right of a volume's owner to run its tasks. The terms of a lease never change:
/// to change them, the owner releases the lease and requests a new lease with a higher serial.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// A number that increases with each new lease of the owner.
    pub serial: u64,
    /// The members that grant the lease, the failover delay, and the period of ownership in which
    /// the lease is valid.
    pub terms: LeaseTerms,
}

/// What the owner of a volume asks a grantor, one of the two members that grant its lease, to do
/// with that lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LeaseAction {
    /// Grants the lease, or extends it.
    Renew,
    /// Gives up the lease. The grantor promises that this lease will not lead to a failover.
    Release,
}

/// The state of a lease as a grantor stores it, which is also the grantor's response to a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LeaseState {
    /// The grantor has granted or renewed the lease.
    Granted,
    /// The owner has given up the lease, so it will not lead to a failover.
    Released,
    /// The grantor has agreed to a failover, or knows of a later lease or owner.
    Revoked,
}

/// The state of an owner's lease, as the owner reports it to the coordinator.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LeaseReport {
    /// The grantors of the lease. `None` while the owner has no lease, in which case no failover
    /// can happen.
    pub grantors: Option<Grantors>,
    /// The grantors that have renewed the lease recently.
    pub granted_by: BTreeSet<NodeId>,
    /// The grantors that have had enough time to renew the lease, but have not.
    pub silent: BTreeSet<NodeId>,
    /// Whether the lease has expired, so that the owner's tasks must not run.
    pub is_expired: bool,
    /// Why the owner requests no lease, although the Compose file asks for automatic failover.
    pub obstacle: Option<String>,
    /// An error on the owner itself that affects the lease.
    pub error: Option<String>,
}

/// The state of automatic failover for one volume, as it is shown to users.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverStatus {
    /// The milliseconds without contact to the owner after which the volume fails over.
    pub after_ms: u64,
    /// The member that would decide on the failover, or `None` if there is no witness.
    pub witness: Option<Name>,
    /// Whether the volume would fail over if its owner died now.
    pub is_ready: bool,
}
