//! The rules that keep two members from writing one volume after a failover
//! (`docs/internals/data.md`).
//!
//! The owner runs its tasks only while its [`LeaseHolder`] has a lease. Either of the two grantors,
//! the standby and the witness, can renew the lease. A failover requires both grantors to record
//! durably that they will not renew it again. A grantor does that only after it has had no request
//! for longer than the lease lasts.
//!
//! To change the terms, the owner first has one grantor record that it will never agree to a
//! failover under the old lease. Then the owner begins a new lease.

pub mod bucket;
#[cfg(test)]
mod simulation;

use std::time::Duration;

use raptor_model::Moment;
use raptor_model::lease::{Lease, LeaseAction, LeaseState, LeaseTerms};
use serde::{Deserialize, Serialize};

/// The expiry time while the owner has no lease. No failover is possible then, so the tasks may run
/// indefinitely.
const NEVER: Moment = Moment::at(Duration::from_millis(u64::MAX));

/// The state of a lease that the volume's owner keeps on its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LeaseHolderRecord {
    /// The serial number of the owner's latest lease.
    pub serial: u64,
    /// The terms of the latest lease, or `None` if that lease has been released or abandoned.
    pub terms: Option<LeaseTerms>,
}

/// The owner's side of the lease protocol, which determines until when its tasks may run.
#[derive(Debug, Clone, Default)]
pub struct LeaseHolder {
    record: LeaseHolderRecord,
    expiry: Moment,
    /// Whether the standby or the witness has revoked the lease. The owner then asks to have the
    /// lease released, so that it can begin a new lease which both of them renew.
    is_revoked: bool,
}

impl LeaseHolder {
    /// Restores a holder from its stored record.
    ///
    /// `expiry` is the time that an earlier agent has given to the fence since the machine booted,
    /// if any.
    pub fn new(record: LeaseHolderRecord, expiry: Option<Moment>) -> Self {
        Self { record, expiry: expiry.unwrap_or_default(), is_revoked: false }
    }

    /// Returns the state that must be stored on disk.
    pub fn record(&self) -> LeaseHolderRecord {
        self.record
    }

    /// Returns the current lease, even if it has expired, or `None` if there is no lease.
    pub fn lease(&self) -> Option<Lease> {
        Some(Lease { serial: self.record.serial, terms: self.record.terms? })
    }

    /// Returns the record of a new lease on `terms`, or `None` while the holder still has a lease.
    ///
    /// The record must be on disk before the call to [`Self::begin`]. `serial_min` is the lowest
    /// serial number to use, which matters if an earlier record was lost.
    pub fn propose(&self, terms: LeaseTerms, serial_min: u64) -> Option<LeaseHolderRecord> {
        if self.record.terms.is_some() {
            return None;
        }

        let serial = self.record.serial.saturating_add(1).max(serial_min);
        Some(LeaseHolderRecord { serial, terms: Some(terms) })
    }

    /// Begins the lease that [`Self::propose`] has returned.
    ///
    /// The lease is valid at once, because neither the standby nor the witness can be waiting for
    /// it to expire yet. The caller must pass the new expiry to the fence before it sends the first
    /// request.
    pub fn begin(&mut self, record: LeaseHolderRecord, now: Moment) {
        *self = Self::new(record, record.terms.map(|terms| now + terms.duration()));
    }

    /// Drops the lease without having it released. This is for an owner whose period of ownership
    /// is over, or whose standby and witness a user has removed.
    pub fn abandon(&mut self) {
        self.record.terms = None;
    }

    /// Returns the request to send to both grantors, or `None` if there is no lease.
    ///
    /// The request renews the lease if it has the terms `wanted` and is not revoked. Otherwise it
    /// releases the lease.
    pub fn request(&self, wanted: Option<LeaseTerms>) -> Option<(Lease, LeaseAction)> {
        let lease = self.lease()?;
        let is_kept = !self.is_revoked && wanted == Some(lease.terms);
        Some((lease, if is_kept { LeaseAction::Renew } else { LeaseAction::Release }))
    }

    /// Applies a grantor's response to a request about `lease`. A response about any other lease is
    /// ignored.
    ///
    /// A renewal counts from `asked_at`, when the request was sent. That is safe, because the
    /// grantor has begun to wait only after that time.
    pub fn apply_response(&mut self, lease: Lease, asked_at: Moment, response: LeaseState) {
        if self.lease() != Some(lease) {
            return;
        }
        match response {
            LeaseState::Granted => self.expiry = self.expiry.max(asked_at + lease.terms.duration()),
            LeaseState::Released => self.abandon(),
            LeaseState::Revoked => self.is_revoked = true,
        }
    }

    /// Returns the time until which the tasks may run. Without a lease, that time never comes.
    pub fn expiry(&mut self, now: Moment) -> Moment {
        let Some(terms) = self.record.terms else { return NEVER };
        // An agent that died may not have told the fence of a new lease.
        self.expiry = self.expiry.min(now + terms.duration());
        self.expiry
    }
}

/// The state of a lease that a grantor (the standby or the witness) stores, for one owner and
/// app.
///
/// A change must be on disk before the grantor tells any other member about it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrantorRecord {
    /// The newest lease that the grantor has heard of.
    pub lease: Lease,
    /// Whether the grantor has granted, released or revoked that lease.
    pub state: LeaseState,
}

impl GrantorRecord {
    /// Returns the record to store after an owner's request, or `None` if the request is outdated.
    ///
    /// The state in the returned record is the response to the owner.
    pub fn after_request(stored: Option<Self>, lease: Lease, action: LeaseAction) -> Option<Self> {
        let same_or_newer = stored.filter(|stored| {
            let is_same_app =
                stored.lease.terms.tenure.app_created_at == lease.terms.tenure.app_created_at;
            is_same_app && stored.lease.serial >= lease.serial
        });
        let state = match same_or_newer {
            Some(stored) if stored.lease != lease => return None,
            Some(stored) if stored.state != LeaseState::Granted => stored.state,
            _ if action == LeaseAction::Release => LeaseState::Released,
            _ => LeaseState::Granted,
        };
        Some(Self { lease, state })
    }

    /// Returns the record that revokes `lease`, by which the grantor agrees to a failover. Returns
    /// `None` if the grantor must not agree.
    ///
    /// `silence` is the time since the grantor last granted the lease. It counts at most from the
    /// start of the grantor's agent, because the previous agent may have granted the lease just
    /// before.
    pub fn revoked(self, lease: Lease, silence: Duration) -> Option<Self> {
        let is_revocable = self.lease == lease && self.state != LeaseState::Released;
        if is_revocable && silence >= lease.terms.failover_delay() {
            Some(Self { lease, state: LeaseState::Revoked })
        } else {
            None
        }
    }

    /// Returns the record that grants a revoked lease again, or `None` if the lease is not revoked
    /// or `silence` is shorter than the failover timeout.
    ///
    /// Only the member that decides on the failover may call this, and only if the owner is back and the failover has not
    /// happened.
    pub fn reinstated(self, silence: Duration) -> Option<Self> {
        if self.revoked(self.lease, silence) == Some(self) {
            Some(Self { state: LeaseState::Granted, ..self })
        } else {
            None
        }
    }
}
