//! Set reconciliation: two members find out in two round trips which batches the other lacks.
//!
//! | sender | message | built by |
//! |---|---|---|
//! | client | offer: its clock, and the digest of all its batches | [`Document::build_sync_offer`] |
//! | server | summary: a fingerprint for each time range, or empty if the digests are equal | [`Document::build_sync_summary`] |
//! | client | request: the short ids of its batches in each range that differs | [`Document::build_sync_request`] |
//! | server | the short ids that it wants, and frames of the batches that the client lacks | [`Document::respond_to_sync`] |
//! | client | frames of the batches that the server wants | [`Document::requested_batches`] |
//!
//! Each step only reads the document. Both sides apply the received batches at once, after the last
//! frame. Fingerprints and short ids depend on a random salt, so an attacker cannot prepare two
//! batches that collide.
//!
//! This file also has the queues in which a batch waits for its author's admission, or for the
//! disk.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::Timestamp;
use sha2::{Digest, Sha256};

use crate::document::batch::{Batch, BatchError, BatchId, Reader, put_count, put_varint};
use crate::document::clock::Hlc;
use crate::document::{CommitResult, DOCUMENT_SIZE_MAX, Document};

/// The maximum size of one message of the sync protocol, in bytes.
pub const MESSAGE_SIZE_MAX: usize = 4 * 1024 * 1024;

/// The approximate size in bytes of a message that carries batches. It is small enough for a slow
/// link to make progress within a timeout.
const FRAME_SIZE: usize = 512 * 1024;

/// The maximum number of bytes of batches that one exchange accepts. It is above the document's
/// limit, because both sides of a network partition may have written a lot.
const EXCHANGE_SIZE_MAX: usize = 2 * DOCUMENT_SIZE_MAX;

/// The maximum number of short ids in one message. The next exchange handles the remaining ranges.
const SHORT_IDS_MAX: usize = 500_000;

const FINGERPRINT_LENGTH: usize = 8;

const SHORT_ID_LENGTH: usize = 6;

/// Why a sync of the document with another member has failed. No received batch is applied then.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SyncError {
    /// A message from the other member violates the protocol.
    #[error("the other member's document cannot be read: its message is malformed")]
    Malformed,
    /// The other member has sent more batches than one exchange accepts.
    #[error("the other member sends over 128 MiB of updates")]
    TooLarge,
    /// A batch cannot be decoded, perhaps because a newer version wrote it. Skipping it would make
    /// the members diverge.
    #[error("cannot take over the other member's document: {0}")]
    Batch(#[from] BatchError),
}

/// The client's second message of a sync, as [`Document::build_sync_request`] builds it.
#[derive(Debug)]
pub struct SyncRequest {
    /// The encoded message, which lists the client's batches in the time ranges that differ.
    pub message: Vec<u8>,
    /// The number of the client's batches that the server does not accept yet, because they are too
    /// far ahead of its clock.
    pub ahead: usize,
}

/// The server's response to a [`SyncRequest`].
#[derive(Debug)]
pub struct SyncResponse {
    /// The encoded message that lists the batches which the server lacks.
    pub wanted: Vec<u8>,
    /// The batches that the client lacks. Send them as [`encode_batch_frames`].
    pub batches: Vec<Batch>,
}

/// An inclusive range of time, with the short ids of batches in that range.
#[derive(Debug, PartialEq)]
struct SyncRange {
    from: Hlc,
    to: Hlc,
    ids: BTreeSet<u64>,
}

impl Document {
    /// Builds the client's first message of a sync, which has its clock and its digest. Send it
    /// every few seconds.
    pub fn build_sync_offer(&self, now: Timestamp) -> Vec<u8> {
        [now.as_millis().to_le_bytes().as_slice(), &self.digest()].concat()
    }

    /// Builds the server's response to an `offer`: fingerprints of its batches by time range, or an
    /// empty message if both documents are equal. `salt` must be random.
    ///
    /// # Errors
    ///
    /// Fails if `offer` is malformed.
    pub fn build_sync_summary(
        &self,
        offer: &[u8],
        now: Timestamp,
        salt: u64,
    ) -> Result<Vec<u8>, SyncError> {
        let mut reader = Reader::new(offer);
        let their_clock = reader.u64().map(Timestamp::from_millis).ok_or(SyncError::Malformed)?;
        let digest = reader.array::<32>().ok_or(SyncError::Malformed)?;
        if reader.left() > 0 {
            return Err(SyncError::Malformed);
        }
        if *digest == self.digest() {
            return Ok(Vec::new());
        }

        // Leave out the batches that are too far ahead for either side. They would be rejected and
        // sent again each time.
        let horizon = Hlc::latest_acceptable(now.min(their_clock));
        let mut starts = vec![Hlc::default()];
        let mut last = Hlc::default();
        let mut count = 0;
        let batches = self.batches_between(Hlc::default(), horizon);
        let length = range_length(batches.len());
        for batch in batches {
            if count >= length && batch.time() > last {
                starts.push(batch.time());
                count = 0;
            }
            count += 1;
            last = batch.time();
        }

        let mut message = Vec::new();
        message.extend_from_slice(&salt.to_le_bytes());
        message.extend_from_slice(&horizon.0.to_le_bytes());
        put_count(&mut message, starts.len());
        for (from, to) in ranges(&starts, horizon) {
            message.extend_from_slice(&from.0.to_le_bytes());
            message.extend_from_slice(&self.fingerprint(salt, from, to));
        }
        Ok(message)
    }

    /// Compares the server's `summary` with this document, and builds the client's request for the
    /// time ranges that differ.
    ///
    /// # Errors
    ///
    /// Fails if `summary` is malformed.
    pub fn build_sync_request(&self, summary: &[u8]) -> Result<SyncRequest, SyncError> {
        let mut reader = Reader::new(summary);
        let salt = reader.u64().ok_or(SyncError::Malformed)?;
        let horizon = reader.u64().map(Hlc).ok_or(SyncError::Malformed)?;
        let count = reader.item_count(8 + FINGERPRINT_LENGTH).ok_or(SyncError::Malformed)?;
        let mut starts = Vec::new();
        let mut fingerprints = Vec::new();
        for _ in 0..count {
            let start = reader.u64().map(Hlc).ok_or(SyncError::Malformed)?;
            if starts.last().is_some_and(|last| start <= *last) || start > horizon {
                return Err(SyncError::Malformed);
            }
            starts.push(start);
            fingerprints.push(reader.array().ok_or(SyncError::Malformed)?);
        }

        let mut differing = Vec::new();
        let mut id_count = 0;
        for ((from, to), theirs) in ranges(&starts, horizon).zip(fingerprints) {
            if self.fingerprint(salt, from, to) == *theirs {
                continue;
            }
            let ids: BTreeSet<u64> = self
                .batches_between(from, to)
                .into_iter()
                .map(|batch| short_id(salt, batch))
                .collect();
            id_count += ids.len();
            if id_count > SHORT_IDS_MAX && !differing.is_empty() {
                break;
            }
            differing.push(SyncRange { from, to, ids });
        }

        let ahead = self.batches_between(Hlc(horizon.0.saturating_add(1)), Hlc(u64::MAX)).len();
        Ok(SyncRequest { message: write_ranges(salt, &differing), ahead })
    }

    /// Builds the server's response to the client's `request`: the batches that the client lacks,
    /// and the ids of those that the server lacks.
    ///
    /// # Errors
    ///
    /// Fails if `request` is malformed.
    pub fn respond_to_sync(&self, request: &[u8]) -> Result<SyncResponse, SyncError> {
        let (salt, mut ranges) = read_ranges(request)?;
        let mut batches = Vec::new();
        for range in &mut ranges {
            for batch in self.batches_between(range.from, range.to) {
                if !range.ids.remove(&short_id(salt, batch)) {
                    batches.push(batch.clone());
                }
            }
        }
        ranges.retain(|range| !range.ids.is_empty());
        Ok(SyncResponse { wanted: write_ranges(salt, &ranges), batches })
    }

    /// Returns the batches that the server has asked for in the message `wanted`. Send them as
    /// [`encode_batch_frames`].
    ///
    /// # Errors
    ///
    /// Fails if `wanted` is malformed.
    pub fn requested_batches(&self, wanted: &[u8]) -> Result<Vec<Batch>, SyncError> {
        let (salt, ranges) = read_ranges(wanted)?;
        let mut batches = Vec::new();
        for range in &ranges {
            for batch in self.batches_between(range.from, range.to) {
                if range.ids.contains(&short_id(salt, batch)) {
                    batches.push(batch.clone());
                }
            }
        }
        Ok(batches)
    }

    fn fingerprint(&self, salt: u64, from: Hlc, to: Hlc) -> [u8; FINGERPRINT_LENGTH] {
        let mut hash = Sha256::new();
        hash.update(salt.to_le_bytes());
        for batch in self.batches_between(from, to) {
            hash.update(batch.id().0);
        }
        let digest = hash.finalize();
        let mut fingerprint = [0; FINGERPRINT_LENGTH];
        fingerprint.copy_from_slice(&digest[..FINGERPRINT_LENGTH]);
        fingerprint
    }

    /// Returns whether an author of `batches` has written earlier batches that this document has
    /// not seen.
    ///
    /// The caller should then run a full sync instead of applying `batches`. The earlier batches
    /// may have been lost in transit, and may belong to the same operation.
    pub fn lacks_earlier(&self, batches: &[Batch]) -> bool {
        let mut batches: Vec<&Batch> = batches.iter().collect();
        batches.sort_by_key(|batch| batch.time());
        let mut newest = BTreeMap::new();
        batches.into_iter().any(|batch| {
            let author = batch.author();
            let known = newest.entry(*author).or_insert_with(|| self.authors.newest(author));
            let is_gap = batch.previous_batch_time() > *known;
            *known = batch.time().max(*known);
            is_gap
        })
    }
}

/// Returns how many batches to group into one fingerprinted time range, if the document has `count`
/// batches.
///
/// Longer ranges shorten the summary (16 bytes per range) but lengthen the request (6 bytes per
/// batch). The result makes both equally long if two ranges differ, which is what one changed value
/// causes: the ranges of the old and of the new batch.
fn range_length(count: usize) -> usize {
    (count * 4 / 3).isqrt().max(1)
}

/// Turns the ascending `starts` of time ranges into inclusive ranges, the last of which ends at
/// `horizon`.
fn ranges(starts: &[Hlc], horizon: Hlc) -> impl Iterator<Item = (Hlc, Hlc)> {
    let ends = starts.iter().skip(1).map(|next| Hlc(next.0 - 1)).chain([horizon]);
    starts.iter().copied().zip(ends)
}

fn short_id(salt: u64, batch: &Batch) -> u64 {
    let mut hash = Sha256::new();
    hash.update(salt.to_le_bytes());
    hash.update(batch.id().0);
    let digest = hash.finalize();
    let mut short = [0; 8];
    short[..SHORT_ID_LENGTH].copy_from_slice(&digest[..SHORT_ID_LENGTH]);
    u64::from_le_bytes(short)
}

fn write_ranges(salt: u64, ranges: &[SyncRange]) -> Vec<u8> {
    let mut message = salt.to_le_bytes().to_vec();
    put_count(&mut message, ranges.len());
    for range in ranges {
        message.extend_from_slice(&range.from.0.to_le_bytes());
        message.extend_from_slice(&range.to.0.to_le_bytes());
        put_count(&mut message, range.ids.len());
        for id in &range.ids {
            message.extend_from_slice(&id.to_le_bytes()[..SHORT_ID_LENGTH]);
        }
    }
    message
}

/// Decodes a message of [`write_ranges`] into its salt and its ranges.
fn read_ranges(message: &[u8]) -> Result<(u64, Vec<SyncRange>), SyncError> {
    let mut reader = Reader::new(message);
    let mut read = || {
        let salt = reader.u64()?;
        let mut ranges: Vec<SyncRange> = Vec::new();
        for _ in 0..reader.item_count(17)? {
            let from = Hlc(reader.u64()?);
            let to = Hlc(reader.u64()?);
            // The ranges must be sorted and disjoint, so that no batch is examined twice.
            if from > to || ranges.last().is_some_and(|last| from <= last.to) {
                return None;
            }
            let count = reader.item_count(SHORT_ID_LENGTH)?;
            let ids = (0..count).map(|_| read_short_id(&mut reader)).collect::<Option<_>>()?;
            ranges.push(SyncRange { from, to, ids });
        }
        if reader.left() > 0 {
            return None;
        }
        Some((salt, ranges))
    };
    read().ok_or(SyncError::Malformed)
}

fn read_short_id(reader: &mut Reader<'_>) -> Option<u64> {
    let mut short = [0; 8];
    short[..SHORT_ID_LENGTH].copy_from_slice(reader.array::<SHORT_ID_LENGTH>()?);
    Some(u64::from_le_bytes(short))
}

/// Encodes `batches` as a sequence of messages of limited size, for a sync or a push.
///
/// A message starts with 1 if more messages follow, and otherwise with 0. Then comes each batch
/// with its length. There is always at least one message, even without batches.
pub fn encode_batch_frames(batches: &[Batch]) -> impl Iterator<Item = Vec<u8>> {
    let mut rest = Some(batches);
    std::iter::from_fn(move || {
        let batches = rest.take()?;
        let mut size = 0;
        let fits = |batch: &&Batch| {
            let is_first = size == 0;
            size += batch.bytes().len() + 4;
            is_first || size <= FRAME_SIZE
        };
        let (now, later) = batches.split_at(batches.iter().take_while(fits).count());
        let mut frame = vec![u8::from(!later.is_empty())];
        for batch in now {
            put_varint(&mut frame, batch.bytes().len() as u64);
            frame.extend_from_slice(batch.bytes());
        }
        if !later.is_empty() {
            rest = Some(later);
        }
        Some(frame)
    })
}

/// Collects the batches from the messages that [`encode_batch_frames`] has encoded.
#[derive(Debug, Default)]
pub struct BatchReceiver {
    batches: Vec<Batch>,
    size: usize,
}

impl BatchReceiver {
    /// Decodes the batches in one frame. Returns true if more frames follow.
    ///
    /// # Errors
    ///
    /// Fails if the frame or one of its batches is malformed, or if the exchange has become too
    /// large. The whole exchange must then be abandoned.
    pub fn add(&mut self, frame: &[u8]) -> Result<bool, SyncError> {
        self.size = self.size.saturating_add(frame.len());
        if self.size > EXCHANGE_SIZE_MAX {
            return Err(SyncError::TooLarge);
        }
        let mut reader = Reader::new(frame);
        let more = reader.byte().filter(|more| *more <= 1).ok_or(SyncError::Malformed)?;
        // An empty frame that announces more frames could be repeated forever.
        if more == 1 && reader.left() == 0 {
            return Err(SyncError::Malformed);
        }

        while reader.left() > 0 {
            let length = reader.item_count(1).ok_or(SyncError::Malformed)?;
            let bytes = reader.take(length).ok_or(SyncError::Malformed)?;
            self.batches.push(Batch::decode(bytes)?);
        }
        Ok(more == 1)
    }

    /// Returns all received batches, in the order of their arrival.
    pub fn into_batches(self) -> Vec<Batch> {
        self.batches
    }
}

/// The time of an author's newest batch, and the time of that author's previous batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LatestBatchTimes {
    pub(super) time: Hlc,
    pub(super) previous: Hlc,
}

/// The times of each author's newest batch, by public key. They reveal when an author's disk was
/// reset to an older state, for example from a disk image.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct VersionVector(pub(super) BTreeMap<[u8; 32], LatestBatchTimes>);

impl VersionVector {
    /// Records a batch. If its author has forked its own history, by writing a batch without knowing
    /// one of its earlier batches, returns the time of that earlier batch.
    ///
    /// Each batch names the time of its author's previous batch. An author with an intact disk
    /// therefore never causes this, even if its batches arrive out of order or with gaps.
    pub(super) fn record_and_detect_fork(&mut self, batch: &Batch) -> Option<Hlc> {
        let new = LatestBatchTimes { time: batch.time(), previous: batch.previous_batch_time() };
        let Some(known) = self.0.get_mut(batch.author()) else {
            self.0.insert(*batch.author(), new);
            return None;
        };
        let (older, newer) = if new.time < known.time { (new, *known) } else { (*known, new) };
        *known = newer;
        let is_forked = newer.previous < older.time && older.time < newer.time;
        is_forked.then_some(older.time)
    }

    /// Records `latest` for `author`, unless a newer batch of that author is already known.
    pub(super) fn merge(&mut self, author: [u8; 32], latest: LatestBatchTimes) {
        let known = self.0.entry(author).or_insert(latest);
        *known = latest.max(*known);
    }

    /// Returns the time of the newest known batch of `author`, or 0 if there is none.
    pub(super) fn newest(&self, author: &[u8; 32]) -> Hlc {
        self.0.get(author).map_or(Hlc::default(), |latest| latest.time)
    }
}

const UNADMITTED_BYTES_MAX: usize = 2 * 1024 * 1024;

const UNADMITTED_COUNT_MAX: usize = 1024;

/// The verified batches whose author has not been admitted yet. Their number and size are limited,
/// because anyone can create any number of keys.
#[derive(Debug, Default)]
pub(super) struct UnadmittedBatches {
    batches: Vec<Batch>,
    bytes: usize,
}

impl UnadmittedBatches {
    /// Adds a batch. Returns false if the queue is full.
    pub(super) fn insert(&mut self, batch: Batch) -> bool {
        let size = batch.bytes().len();
        if self.batches.len() >= UNADMITTED_COUNT_MAX || self.bytes + size > UNADMITTED_BYTES_MAX {
            return false;
        }
        if !self.batches.contains(&batch) {
            self.bytes += size;
            self.batches.push(batch);
        }
        true
    }

    /// Removes and returns all batches, so that their authors can be checked again.
    pub(super) fn take(&mut self) -> Vec<Batch> {
        self.bytes = 0;
        std::mem::take(&mut self.batches)
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.batches.len()
    }
}

/// The batches that have been applied locally but are not on disk yet, in order. No other member
/// gets them, and they are undone if they cannot be saved.
#[derive(Debug, Default)]
pub(super) struct UnsavedBatches {
    /// The sequence number of each unsaved batch.
    numbers: BTreeMap<BatchId, u64>,
    /// What each unsaved batch has changed, by sequence number.
    outcomes: BTreeMap<u64, CommitResult>,
    next: u64,
    /// The batches that an unsaved batch has replaced, each with the sequence number of that
    /// unsaved batch. They take effect again if it cannot be saved.
    replaced: Vec<(u64, Batch)>,
}

impl UnsavedBatches {
    pub(super) fn add(&mut self, id: BatchId, outcome: CommitResult, replaced: Vec<Batch>) {
        self.replaced.extend(replaced.into_iter().map(|batch| (self.next, batch)));
        self.numbers.insert(id, self.next);
        self.outcomes.insert(self.next, outcome);
        self.next += 1;
    }

    /// Records that `batches` and all earlier batches are on disk. Returns what `batches` have
    /// changed.
    pub(super) fn mark_saved(&mut self, batches: &[Batch]) -> CommitResult {
        let mut committed = CommitResult::default();
        let mut last = None;
        for number in batches.iter().filter_map(|batch| self.numbers.remove(&batch.id())) {
            if let Some(outcome) = self.outcomes.remove(&number) {
                committed.entries.extend(outcome.entries);
                committed.lost.extend(outcome.lost);
            }
            last = last.max(Some(number));
        }
        self.replaced.retain(|(replacing, _)| Some(*replacing) > last);
        committed
    }

    pub(super) fn is_empty(&self) -> bool {
        self.numbers.is_empty()
    }

    pub(super) fn contains(&self, id: BatchId) -> bool {
        self.numbers.contains_key(&id)
    }

    /// Returns the batches that are on disk but have been replaced by unsaved batches.
    pub(super) fn replaced(&self) -> impl Iterator<Item = &Batch> {
        let batches = self.replaced.iter().map(|(_, batch)| batch);
        batches.filter(|batch| !self.contains(batch.id()))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use raptor_model::identity::testing::key;

    use super::*;
    use crate::document::testing::draft;

    fn chain(times: &[u64]) -> Vec<Batch> {
        let times: Vec<Hlc> = [0].iter().chain(times).map(|time| Hlc(*time)).collect();
        times.windows(2).map(|pair| draft(&key(1), pair[0], pair[1])).collect()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn honest_chains_raise_no_alarm_and_forks_do(
            times in prop::collection::btree_set(1..1000u64, 8),
            order in Just((0..8usize).collect::<Vec<_>>()).prop_shuffle(),
            kept in 2..8usize,
            fork in 0..6usize,
            other in 1001..1100u64,
        ) {
            let times: Vec<u64> = times.into_iter().collect();
            let batches = chain(&times);
            let mut authors = VersionVector::default();
            for index in order.iter().take(kept) {
                prop_assert!(authors.record_and_detect_fork(&batches[*index]).is_none());
            }
            // The author's disk is reset to the batch `fork`, and the author continues from there.
            let forked = draft(&key(1), Hlc(times[fork]), Hlc(other));
            for pair in [[&batches[fork + 1], &forked], [&forked, &batches[fork + 1]]] {
                let mut authors = VersionVector::default();
                prop_assert!(authors.record_and_detect_fork(pair[0]).is_none());
                prop_assert!(authors.record_and_detect_fork(pair[1]).is_some());
            }
        }
    }
}
