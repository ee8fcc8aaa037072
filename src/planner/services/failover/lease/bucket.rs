//! The rules by which a bucket acts as the witness of a lease.
//!
//! A bucket runs no code and has no clock. It stores one [`GrantorRecord`] for each owner and app,
//! which the owner and the standby read, and then replace only if nobody has written meanwhile. The
//! owner renews its lease by writing. The standby revokes the lease once it has seen the same version
//! for longer than the lease lasts.

use std::time::Duration;

use raptor_model::Moment;
use raptor_model::lease::{Lease, LeaseAction, LeaseState};

use super::GrantorRecord;

/// What an owner does after it has read its record from the bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BucketStep {
    /// Writes this record. If the write succeeds, the record's state is the bucket's response.
    Write(GrantorRecord),
    /// Takes this state as the bucket's response, without writing.
    Accept(LeaseState),
    /// Does without a response, because the record is missing and may have been a revocation.
    GiveUp,
}

/// Decides how the owner performs its request at a bucket that has `stored`.
///
/// `has_expired` is whether the lease had expired when the read finished. Until then, the lease cannot
/// have been revoked.
pub fn plan_bucket_request(
    stored: Option<GrantorRecord>,
    lease: Lease,
    action: LeaseAction,
    has_expired: bool,
) -> BucketStep {
    if stored.is_none() && has_expired {
        return BucketStep::GiveUp;
    }

    match GrantorRecord::after_request(stored, lease, action) {
        None => BucketStep::Accept(LeaseState::Revoked),
        Some(record) if record.state != LeaseState::Granted && stored == Some(record) => {
            BucketStep::Accept(record.state)
        }
        Some(record) => BucketStep::Write(record),
    }
}

/// What a standby has seen of the owner's record in the bucket. `Version` identifies one write.
#[derive(Debug, Clone)]
pub struct BucketWatch<Version> {
    /// The record at the last read.
    pub record: GrantorRecord,
    /// The version at the last read, which is the condition for writing a revocation.
    pub version: Version,
    unchanged_since: Moment,
    readable_since: Moment,
    read_at: Moment,
}

impl<Version: PartialEq> BucketWatch<Version> {
    /// Returns the watch after a read that has finished at `now`.
    pub fn after_read(
        before: Option<&Self>,
        record: GrantorRecord,
        version: Version,
        now: Moment,
    ) -> Self {
        let gap_max = record.lease.terms.failover_delay() / 4;
        let unchanged = before.filter(|before| before.version == version);
        let uninterrupted = before.filter(|before| now.since(before.read_at) <= gap_max);
        Self {
            record,
            unchanged_since: unchanged.map_or(now, |before| before.unchanged_since),
            readable_since: uninterrupted.map_or(now, |before| before.readable_since),
            read_at: now,
            version,
        }
    }

    /// Returns for how long the bucket had been readable without a long gap, at the last read.
    pub fn readable_for(&self) -> Duration {
        self.read_at.since(self.readable_since)
    }

    /// Returns for how long the record had been unchanged at the last read.
    pub fn unchanged_for(&self) -> Duration {
        self.read_at.since(self.unchanged_since)
    }

    /// Returns the record that revokes `lease`, or `None` if the bucket must not agree to a failover.
    pub fn revocation(&self, lease: Lease) -> Option<GrantorRecord> {
        // The standby begins to read only after it has missed renewals, and that delay must not add
        // to the failover time. It is at most a twelfth of that time, and the lease is a quarter
        // shorter.
        let head_start = 2 * lease.terms.renewal_interval();
        self.record.revoked(lease, self.unchanged_for() + head_start)
    }
}
