//! Leases for automatic failover.
//!
//! The owner of a volume may run the volume's tasks only while it holds a lease. Its two grantors
//! agree to a failover only after the lease has expired, so the volume never has two writers.

use std::collections::BTreeSet;
use std::str::FromStr;
use std::time::Duration;

use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};
use serde_with::{DeserializeFromStr, SerializeDisplay};
use sha2::{Digest as _, Sha256};

use crate::identity::NodeId;
use crate::time::Timestamp;

/// The shortest `failover` delay that a Compose file may set. The lease must outlast a restart of
/// the agent.
pub const FAILOVER_DELAY_MIN: Duration = Duration::from_secs(20);

const RENEWAL_INTERVAL_MAX: Duration = Duration::from_secs(5);

/// Identifies the bucket of a backup target by a hash of its URL, so that a target with a new URL is
/// a different witness. It is written as `bucket-` and 16 hexadecimal digits.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    derive_more::Display,
    SerializeDisplay,
    DeserializeFromStr,
)]
#[display("bucket-{}", HEXLOWER.encode(_0))]
pub struct BucketId([u8; 8]);

impl BucketId {
    /// Returns the id of the backup target at `url`, or `None` if that target is not an S3 bucket.
    pub fn of_target(url: &str) -> Option<Self> {
        url.starts_with("s3://").then(|| Sha256::digest(url).first_chunk().copied().map(Self))?
    }
}

impl FromStr for BucketId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let bytes = text.strip_prefix("bucket-").and_then(|id| HEXLOWER.decode(id.as_bytes()).ok());
        bytes.and_then(|bytes| bytes.try_into().ok()).map(Self).ok_or("not the id of a bucket")
    }
}

/// The result of a member's test of whether a bucket can be a witness.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BucketTest {
    /// The member's first test has not finished yet.
    Running,
    /// The store rejects a write whose condition does not hold.
    Passed,
    /// The store has accepted a write whose condition did not hold.
    IgnoresConditions,
    /// The test ended with this error.
    Failed(String),
}

/// One of the two parties that grant a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Grantor {
    /// A full member.
    Member(NodeId),
    /// A backup bucket, in which the owner and the standby change one object by conditional writes.
    Bucket(BucketId),
}

impl Grantor {
    /// What messages call a bucket that grants a lease.
    pub const BUCKET_NAME: &str = "the backup bucket";

    /// Returns the member, or `None` for a bucket.
    pub fn member(self) -> Option<NodeId> {
        match self {
            Self::Member(node) => Some(node),
            Self::Bucket(_) => None,
        }
    }
}

impl From<NodeId> for Grantor {
    fn from(node: NodeId) -> Self {
        Self::Member(node)
    }
}

/// The two parties that grant a lease. Either can renew the lease, but a failover needs both. The
/// document stores them as an array, so that a merge never mixes two pairs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "(NodeId, Grantor)", into = "(NodeId, Grantor)")]
pub struct Grantors {
    /// The member that keeps snapshots of the owner's volumes.
    pub standby: NodeId,
    /// A third full member, or a bucket.
    pub witness: Grantor,
}

impl Grantors {
    /// Returns the standby and then the witness.
    pub fn all(self) -> impl Iterator<Item = Grantor> {
        [self.standby.into(), self.witness].into_iter()
    }

    /// Returns the standby, and then the witness if it is a member.
    pub fn members(self) -> impl Iterator<Item = NodeId> {
        self.all().filter_map(Grantor::member)
    }

    /// Returns the member that decides on a failover and carries it out. That is the witness, unless
    /// the witness is a bucket.
    pub fn decider(self) -> NodeId {
        self.witness.member().unwrap_or(self.standby)
    }
}

impl<Witness: Into<Grantor>> From<(NodeId, Witness)> for Grantors {
    fn from((standby, witness): (NodeId, Witness)) -> Self {
        Self { standby, witness: witness.into() }
    }
}

impl From<Grantors> for (NodeId, Grantor) {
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
    /// The standby and the witness.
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

    /// Returns how often the owner renews the lease at a bucket while the standby does not respond.
    /// This is slower than [`Self::renewal_interval`], because stores charge for writes and limit
    /// their rate.
    pub fn bucket_renewal_interval(&self) -> Duration {
        self.duration() / 6
    }
}

/// The time-limited right of a volume's owner to run its tasks. The terms of a lease never change:
/// to change them, the owner releases the lease and requests a new lease with a higher serial.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// A number that increases with each new lease of the owner.
    pub serial: u64,
    /// The grantors, the failover delay, and the period of ownership in which the lease is valid.
    pub terms: LeaseTerms,
}

/// What the owner of a volume asks a grantor to do with its lease.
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
    pub granted_by: BTreeSet<Grantor>,
    /// The grantors that have had enough time to renew the lease, but have not.
    pub silent: BTreeSet<Grantor>,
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
    /// The name of the witness, which is [`Grantor::BUCKET_NAME`] for a bucket, or `None` if there is
    /// no witness.
    pub witness: Option<String>,
    /// Whether the volume would fail over if its owner died now.
    pub is_ready: bool,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::identity::testing::key;

    #[test]
    fn witness_is_stored_as_the_id_of_a_member_or_of_a_bucket() {
        let [standby, member] = [1, 2].map(|number| key(number).node_id());
        let bucket = BucketId::of_target("s3://backups/raptor").unwrap();

        for (witness, stored) in [
            (Grantor::Member(member), json!([standby, member])),
            (Grantor::Bucket(bucket), json!([standby, "bucket-8de3f059aa1816c4"])),
        ] {
            let grantors = Grantors { standby, witness };
            assert_eq!(json!(grantors), stored);
            assert_eq!(serde_json::from_value::<Grantors>(stored).unwrap(), grantors);
        }
        assert_eq!(BucketId::of_target("sftp://nas/backups"), None);
    }
}
