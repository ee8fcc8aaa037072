//! The rules that keep two members from writing one volume after a failover (decision 42).
//!
//! The owner runs the tasks while its [`LeaseHolder`] has a lease. Either grantor renews it. A failover
//! needs both to store that they renew it no more, which each does only after a time without requests that is
//! longer than the lease. To change anything, the owner gets one grantor to store that it will never agree to
//! a failover under the old lease, and then begins a new one.

#[cfg(test)]
mod simulation;

use std::time::Duration;

use raptor_model::Moment;
use raptor_model::lease::{Lease, LeaseAction, LeaseState, LeaseTerms};
use serde::{Deserialize, Serialize};

/// The expiry while there is no lease: then nobody can take the data.
pub const NEVER: Moment = Moment::at(Duration::from_millis(u64::MAX));

/// What the owner keeps on its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct HolderRecord {
    /// That of its last lease.
    pub serial: u64,
    /// None if that has ended.
    pub terms: Option<LeaseTerms>,
}

#[derive(Debug, Clone, Default)]
pub struct LeaseHolder {
    record: HolderRecord,
    expiry: Moment,
    /// A grantor has revoked the lease. With the other one's release, a new lease has both again.
    is_revoked: bool,
}

impl LeaseHolder {
    /// `expiry` is what an earlier agent has told the fence since the boot.
    pub fn new(record: HolderRecord, expiry: Option<Moment>) -> Self {
        Self { record, expiry: expiry.unwrap_or_default(), is_revoked: false }
    }

    pub fn record(&self) -> HolderRecord {
        self.record
    }

    pub fn lease(&self) -> Option<Lease> {
        Some(Lease { serial: self.record.serial, terms: self.record.terms? })
    }

    /// What must be on the disk before [`Self::begin`]. `serial_min` helps if an earlier record was lost.
    pub fn propose(&self, terms: LeaseTerms, serial_min: u64) -> Option<HolderRecord> {
        let serial = self.record.serial.saturating_add(1).max(serial_min);
        self.record.terms.is_none().then_some(HolderRecord { serial, terms: Some(terms) })
    }

    /// A new lease needs no answer: no grantor has begun to wait. The fence must know the new expiry before a
    /// request goes out.
    pub fn begin(&mut self, record: HolderRecord, now: Moment) {
        *self = Self::new(record, record.terms.map(|terms| now + terms.duration()));
    }

    /// Ends the lease without a release, because its tenure is over or a person has removed its grantors.
    pub fn abandon(&mut self) {
        self.record.terms = None;
    }

    /// What to ask both grantors, if the owner should have a lease on the terms `wanted`.
    pub fn request(&self, wanted: Option<LeaseTerms>) -> Option<(Lease, LeaseAction)> {
        let lease = self.lease()?;
        let is_kept = !self.is_revoked && wanted == Some(lease.terms);
        Some((lease, if is_kept { LeaseAction::Renew } else { LeaseAction::Release }))
    }

    /// `asked_at` is when the request went out. The grantor has waited only since some time after that.
    pub fn take_answer(&mut self, lease: Lease, asked_at: Moment, answer: LeaseState) {
        if self.lease() != Some(lease) {
            return;
        }
        match answer {
            LeaseState::Granted => self.expiry = self.expiry.max(asked_at + lease.terms.duration()),
            LeaseState::Released => self.abandon(),
            LeaseState::Revoked => self.is_revoked = true,
        }
    }

    /// Until when the tasks may run.
    pub fn expiry(&mut self, now: Moment) -> Moment {
        let Some(terms) = self.record.terms else { return NEVER };
        // An agent that died may not have told the fence of a new lease.
        self.expiry = self.expiry.min(now + terms.duration());
        self.expiry
    }
}

/// What a grantor keeps on its disk for one owner and app. A change must be there before it is told.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrantorRecord {
    pub lease: Lease,
    pub state: LeaseState,
}

impl GrantorRecord {
    /// The record after a request; its state is the answer. None if the request is outdated.
    pub fn after(stored: Option<Self>, lease: Lease, action: LeaseAction) -> Option<Self> {
        let same_app =
            |it: &Self| it.lease.terms.tenure.app_created_at == lease.terms.tenure.app_created_at;
        let state = match stored.filter(same_app).filter(|it| it.lease.serial >= lease.serial) {
            Some(stored) if stored.lease != lease => return None,
            Some(stored) if stored.state != LeaseState::Granted => stored.state,
            _ if action == LeaseAction::Release => LeaseState::Released,
            _ => LeaseState::Granted,
        };
        Some(Self { lease, state })
    }

    /// The record with which it agrees to a failover; none if it must not. `silence` is the time since it has
    /// granted the lease, or since its agent has started: the one before may have granted it just then.
    pub fn revoked(self, lease: Lease, silence: Duration) -> Option<Self> {
        let may = self.lease == lease && self.state != LeaseState::Released;
        (may && silence >= lease.terms.failover())
            .then_some(Self { lease, state: LeaseState::Revoked })
    }

    /// For the witness alone, if the owner is back and the failover has not happened.
    pub fn reinstated(self, silence: Duration) -> Option<Self> {
        let may = self.revoked(self.lease, silence) == Some(self);
        may.then_some(Self { state: LeaseState::Granted, ..self })
    }
}
