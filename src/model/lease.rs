//! The lease under which an owner runs the tasks of volumes that fail over (decision 42).

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::identity::NodeId;
use crate::name::Name;
use crate::time::Timestamp;

/// The shortest `failover` that a file may ask for. A restart of the agent must fit into its lease.
pub const FAILOVER_MIN: Duration = Duration::from_secs(20);

const RENEWAL_INTERVAL_MAX: Duration = Duration::from_secs(5);

/// The members that grant a lease. One of them is enough to renew it, and a failover needs both. They are an
/// array in the document, so that no merge mixes two pairs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "(NodeId, Option<NodeId>)", into = "(NodeId, Option<NodeId>)")]
pub struct Grantors {
    pub standby: NodeId,
    /// A full member; none if the cluster has no third one.
    pub witness: Option<NodeId>,
}

impl Grantors {
    pub fn all(self) -> impl Iterator<Item = NodeId> {
        [self.standby].into_iter().chain(self.witness)
    }

    /// The one that decides a failover and carries it out.
    pub fn decider(self) -> NodeId {
        self.witness.unwrap_or(self.standby)
    }
}

impl From<(NodeId, Option<NodeId>)> for Grantors {
    fn from((standby, witness): (NodeId, Option<NodeId>)) -> Self {
        Self { standby, witness }
    }
}

impl From<Grantors> for (NodeId, Option<NodeId>) {
    fn from(grantors: Grantors) -> Self {
        (grantors.standby, grantors.witness)
    }
}

/// A time in which a member has lost no data of an app to a move or a recovery. A lease ends with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct Tenure {
    pub app_created_at: Timestamp,
    /// The number of generations that name the member as the previous owner.
    pub losses: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseTerms {
    pub grantors: Grantors,
    /// How long both grantors must have had no request before a failover.
    pub failover_ms: u64,
    pub tenure: Tenure,
}

impl LeaseTerms {
    pub fn failover(&self) -> Duration {
        Duration::from_millis(self.failover_ms)
    }

    /// How long a lease lasts from the request. The last quarter is for clock drift and the end of the tasks.
    pub fn duration(&self) -> Duration {
        self.failover() / 4 * 3
    }

    pub fn renewal_interval(&self) -> Duration {
        (self.failover() / 24).min(RENEWAL_INTERVAL_MAX)
    }
}

/// Its terms never change. For others, the owner releases it and begins one with a higher serial.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    pub serial: u64,
    pub terms: LeaseTerms,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LeaseAction {
    Renew,
    /// Asks for the promise that this lease leads to no failover.
    Release,
}

/// What a grantor has stored about a lease, and its answer to a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LeaseState {
    Granted,
    Released,
    /// It has agreed to a failover, or knows of a later lease or owner.
    Revoked,
}

/// What an owner tells the coordinator about its lease.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LeaseReport {
    /// None while it has no lease, so that nothing can fail over.
    pub grantors: Option<Grantors>,
    /// Those that have granted it lately.
    pub granted_by: BTreeSet<NodeId>,
    /// Those that have had the time to do so, and have not.
    pub silent: BTreeSet<NodeId>,
    /// True while its tasks must not run.
    pub is_expired: bool,
    /// Why it asks for no lease, although its file does.
    pub obstacle: Option<String>,
    /// What fails on the owner itself.
    pub error: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverStatus {
    pub after_ms: u64,
    pub witness: Option<Name>,
    /// Whether the volume would fail over if its owner died now.
    pub is_ready: bool,
}
