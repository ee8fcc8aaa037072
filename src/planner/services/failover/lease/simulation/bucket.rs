//! The bucket of the simulation, and what the owner and the standby do there.
//!
//! The bucket can be cut off from any member, hang, lose its object, and serve an outdated version.
//! Requests and responses are delayed or lost like all messages.

use super::*;
use crate::services::failover::lease::bucket::{BucketStep, plan_bucket_request};

/// A record and its version.
type Object = (GrantorRecord, u64);

/// An owner's request, and the time at which it began.
type Request = (Lease, LeaseAction, Moment);

#[derive(Default)]
pub(super) struct Bucket {
    object: Option<Object>,
    /// The object before the last write, which a cache may still serve.
    outdated: Option<Object>,
    writes: u64,
}

impl Bucket {
    pub(super) fn record(&self) -> Option<GrantorRecord> {
        Some(self.object?.0)
    }
}

/// A message to or from the bucket. A standby's messages have no [`Request`].
#[derive(Debug, Clone, Copy)]
pub(super) enum BucketMessage {
    Read(Option<Request>),
    Content(Option<Request>, Option<Object>),
    WriteIf(Option<Request>, Option<u64>, GrantorRecord),
    Written(Option<Request>, GrantorRecord),
}

impl World {
    pub(super) fn disturb_bucket(&mut self) {
        let index = self.rng.random_range(0..MEMBERS);
        match self.rng.random_range(0..1000) {
            0..16 => self.cuts.extend([(index, BUCKET), (BUCKET, index)]),
            16..20 => drop(self.cuts.insert((BUCKET, index))),
            20 => self.cuts.extend((0..MEMBERS).map(|member| (member, BUCKET))),
            21..30 => self.cuts.retain(|(from, to)| ![*from, *to].contains(&BUCKET)),
            30 => self.bucket.as_mut().unwrap().object = None,
            // A site loses its uplink.
            31..35 => {
                self.cuts.extend((1..=BUCKET).flat_map(|other| [(OWNER, other), (other, OWNER)]));
            }
            _ => {}
        }
    }

    fn send_to_bucket(&mut self, from: usize, message: BucketMessage) {
        self.send(from, BUCKET, self.members[from].agent, Message::Bucket(message));
    }

    pub(super) fn serve_bucket(&mut self, client: usize, agent: u64, message: BucketMessage) {
        let ignores_conditions = self.takes(OmittedSafeguard::StoreIgnoresConditions);
        let keeps_version = self.takes(OmittedSafeguard::RenewalKeepsVersion);
        let is_cached = self.rng.random_bool(0.01);
        let bucket = self.bucket.as_mut().unwrap();

        let response = match message {
            BucketMessage::Read(request) => BucketMessage::Content(
                request,
                if is_cached { bucket.outdated } else { bucket.object },
            ),
            BucketMessage::WriteIf(request, version, record)
                if ignores_conditions || version == bucket.object.map(|object| object.1) =>
            {
                bucket.writes += u64::from(!keeps_version || bucket.record() != Some(record));
                bucket.outdated = bucket.object.replace((record, bucket.writes));
                BucketMessage::Written(request, record)
            }
            _ => return,
        };
        self.send(BUCKET, client, agent, Message::Bucket(response));
    }

    /// Begins the owner's request. The real owner asks less often while its standby responds.
    pub(super) fn request_at_bucket(&mut self, lease: Lease, action: LeaseAction) {
        if self.rng.random_bool(0.6) {
            self.send_to_bucket(OWNER, BucketMessage::Read(Some((lease, action, self.now(OWNER)))));
        }
    }

    /// Does one step as the standby, which has granted `own`.
    pub(super) fn watch_bucket(&mut self, index: usize, own: GrantorRecord) {
        let lease = own.lease;
        if self.second.is_multiple_of(3) {
            self.send_to_bucket(index, BucketMessage::Read(None));
        }

        let Some(watch) = self.members[index].watch.clone() else { return };
        if own.revoked(lease, self.silence(index)).is_none() {
            return;
        }
        let revocation = if self.takes(OmittedSafeguard::NoWaitAtBucket) {
            watch.record.revoked(lease, Duration::MAX)
        } else {
            watch.revocation(lease)
        };

        if watch.record == (GrantorRecord { lease, state: LeaseState::Revoked }) {
            self.begin_failover(index, lease);
        } else if let Some(revoked) = revocation {
            self.send_to_bucket(index, BucketMessage::WriteIf(None, Some(watch.version), revoked));
        }
    }

    pub(super) fn receive_from_bucket(&mut self, index: usize, message: BucketMessage) {
        let now = self.now(index);
        match message {
            BucketMessage::Content(None, object) => {
                let before = self.members[index].watch.take();
                self.members[index].watch = object.map(|(record, version)| {
                    BucketWatch::after_read(before.as_ref(), record, version, now)
                });
            }
            BucketMessage::Written(None, record) => self.begin_failover(index, record.lease),
            BucketMessage::Content(Some(request), object) => self.continue_request(request, object),
            BucketMessage::Written(Some((lease, _, asked_at)), record) => {
                self.holder.apply_response(lease, asked_at, record.state);
            }
            _ => {}
        }
    }

    fn continue_request(&mut self, request: Request, object: Option<Object>) {
        let (lease, action, asked_at) = request;
        let now = self.now(OWNER);
        let has_expired = self.holder.lease() != Some(lease) || self.holder.expiry(now) <= now;
        let has_expired = has_expired && !self.takes(OmittedSafeguard::MissingRecordCreatedLate);

        let (stored, version) = object.unzip();
        match plan_bucket_request(stored, lease, action, has_expired) {
            BucketStep::Write(record)
                if stored == Some(record) && self.takes(OmittedSafeguard::RenewalWithoutWrite) =>
            {
                self.holder.apply_response(lease, asked_at, record.state);
            }
            BucketStep::Write(record) => {
                self.send_to_bucket(OWNER, BucketMessage::WriteIf(Some(request), version, record));
            }
            BucketStep::Accept(state) => self.holder.apply_response(lease, asked_at, state),
            BucketStep::GiveUp => {}
        }
    }
}
