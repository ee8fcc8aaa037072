//! Set reconciliation: two members find out which batches the other lacks, in two round trips.
//!
//! | step | message | made by |
//! |---|---|---|
//! | client | offer: clock, digest of all batches | [`Document::offer`] |
//! | server | empty if equal, else a summary: fingerprints of ranges of time | [`Document::summarise`] |
//! | client | request: for each range that differs, short ids of its batches | [`Document::request`] |
//! | server | wanted: short ids of what it lacks; frames of what the client lacks | [`Document::answer`] |
//! | client | frames of what the server wanted | [`Document::wanted`] |
//!
//! Each step only reads the document. Both sides apply what they got in one step, after the last frame.
//! Fingerprints and short ids depend on a salt of this exchange, so nobody can prepare two batches that are
//! taken for one.
//!
//! A received batch may have to wait: for the admission of its author, or for the disk.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::Timestamp;
use sha2::{Digest, Sha256};

use crate::document::batch::{Batch, BatchError, BatchId, Reader, put_count, put_varint};
use crate::document::clock::Hlc;
use crate::document::{CommitResult, DOCUMENT_SIZE_MAX, Document};

/// Largest message in bytes.
pub const MESSAGE_SIZE_MAX: usize = 4 * 1024 * 1024;

/// Batches are sent in messages of about this size, so that a slow link makes progress within a time limit.
const FRAME_SIZE: usize = 512 * 1024;

/// Most bytes of batches that one exchange takes in. A document can exceed its limit when two members were
/// apart and both wrote much.
const EXCHANGE_SIZE_MAX: usize = 2 * DOCUMENT_SIZE_MAX;

/// Most short ids in one message. The next exchange continues.
const SHORT_IDS_MAX: usize = 500_000;

const FINGERPRINT_LENGTH: usize = 8;

const SHORT_ID_LENGTH: usize = 6;

/// Why an exchange ends early. Nothing is applied then.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SyncError {
    #[error("the other member's document cannot be read: its message is malformed")]
    Malformed,
    #[error("the other member sends over 128 MiB of updates")]
    TooLarge,
    /// A batch cannot be read. A newer version may have written it; skipping it would make members differ.
    #[error("cannot take over the other member's document: {0}")]
    Batch(#[from] BatchError),
}

#[derive(Debug)]
pub struct SyncRequest {
    pub message: Vec<u8>,
    /// Batches that the other member does not take yet, because they are too far ahead of its clock.
    pub ahead: usize,
}

#[derive(Debug)]
pub struct SyncResponse {
    /// The message that lists what the server lacks.
    pub wanted: Vec<u8>,
    /// What the client lacks; send it as [`frames`].
    pub batches: Vec<Batch>,
}

/// A range of time, both ends included, and short ids of batches in it.
#[derive(Debug, PartialEq)]
struct SyncRange {
    from: Hlc,
    to: Hlc,
    ids: BTreeSet<u64>,
}

impl Document {
    /// The client's first message. Send it every few seconds.
    pub fn offer(&self, now: Timestamp) -> Vec<u8> {
        [now.as_millis().to_le_bytes().as_slice(), &self.digest()].concat()
    }

    /// Answers an offer: an empty message when both have the same. `salt` is a random number.
    pub fn summarise(&self, offer: &[u8], now: Timestamp, salt: u64) -> Result<Vec<u8>, SyncError> {
        let mut reader = Reader::new(offer);
        let theirs = reader.u64().map(Timestamp::from_millis);
        let (Some(theirs), Some(digest), 0) = (theirs, reader.array::<32>(), reader.left()) else {
            return Err(SyncError::Malformed);
        };
        if *digest == self.digest() {
            return Ok(Vec::new());
        }
        // What one of both would refuse is not compared: it would be sent again each time.
        let horizon = Hlc::horizon(now.min(theirs));
        let mut starts = vec![Hlc::default()];
        let (mut last, mut count) = (Hlc::default(), 0);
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

    pub fn request(&self, summary: &[u8]) -> Result<SyncRequest, SyncError> {
        let mut reader = Reader::new(summary);
        let (Some(salt), Some(horizon)) = (reader.u64(), reader.u64().map(Hlc)) else {
            return Err(SyncError::Malformed);
        };
        let count = reader.count(8 + FINGERPRINT_LENGTH).ok_or(SyncError::Malformed)?;
        let (mut starts, mut fingerprints) = (Vec::new(), Vec::new());
        for _ in 0..count {
            let start = reader.u64().map(Hlc).ok_or(SyncError::Malformed)?;
            if starts.last().is_some_and(|last| start <= *last) || start > horizon {
                return Err(SyncError::Malformed);
            }
            starts.push(start);
            fingerprints.push(reader.array().ok_or(SyncError::Malformed)?);
        }
        let (mut differing, mut id_count) = (Vec::new(), 0);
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

    /// The server's answer to a request.
    pub fn answer(&self, request: &[u8]) -> Result<SyncResponse, SyncError> {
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

    /// The batches that the server wanted; send them as [`frames`].
    pub fn wanted(&self, wanted: &[u8]) -> Result<Vec<Batch>, SyncError> {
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

    /// Whether an author of `batches` wrote others before them that are not known here. Then compare the
    /// documents instead of applying them: the earlier ones may be lost, and belong to the same work.
    pub fn lacks_earlier(&self, batches: &[Batch]) -> bool {
        let mut batches: Vec<&Batch> = batches.iter().collect();
        batches.sort_by_key(|batch| batch.time());
        let mut newest = BTreeMap::new();
        batches.into_iter().any(|batch| {
            let author = batch.author();
            let known = newest.entry(*author).or_insert_with(|| self.authors.newest(author));
            let is_gap = batch.previous() > *known;
            *known = batch.time().max(*known);
            is_gap
        })
    }
}

/// How many batches share a fingerprint, so that a summary is as long as the request for two ranges: the
/// first has 16 bytes a range, the second 6 bytes a batch. A changed value differs in two: the old and the
/// new batch.
fn range_length(count: usize) -> usize {
    (count * 4 / 3).isqrt().max(1)
}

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

fn read_ranges(message: &[u8]) -> Result<(u64, Vec<SyncRange>), SyncError> {
    let mut reader = Reader::new(message);
    let mut read = || {
        let salt = reader.u64()?;
        let mut ranges: Vec<SyncRange> = Vec::new();
        for _ in 0..reader.count(17)? {
            let (from, to) = (Hlc(reader.u64()?), Hlc(reader.u64()?));
            // Sorted and apart, so that no batch is looked at twice.
            if from > to || ranges.last().is_some_and(|last| from <= last.to) {
                return None;
            }
            let count = reader.count(SHORT_ID_LENGTH)?;
            let ids = (0..count).map(|_| read_short_id(&mut reader)).collect::<Option<_>>()?;
            ranges.push(SyncRange { from, to, ids });
        }
        (reader.left() == 0).then_some((salt, ranges))
    };
    read().ok_or(SyncError::Malformed)
}

fn read_short_id(reader: &mut Reader<'_>) -> Option<u64> {
    let mut short = [0; 8];
    short[..SHORT_ID_LENGTH].copy_from_slice(reader.array::<SHORT_ID_LENGTH>()?);
    Some(u64::from_le_bytes(short))
}

/// Messages with batches: whether more follow (1 or 0), then each batch with its length. There is always a
/// last one, even without batches. A push is such a sequence, too.
pub fn frames(batches: &[Batch]) -> impl Iterator<Item = Vec<u8>> {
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
        rest = (!later.is_empty()).then_some(later);
        Some(frame)
    })
}

#[derive(Debug, Default)]
pub struct BatchReceiver {
    batches: Vec<Batch>,
    size: usize,
}

impl BatchReceiver {
    /// Adds a frame. True when more follow. After an error the exchange has failed as a whole.
    pub fn add(&mut self, frame: &[u8]) -> Result<bool, SyncError> {
        self.size = self.size.saturating_add(frame.len());
        if self.size > EXCHANGE_SIZE_MAX {
            return Err(SyncError::TooLarge);
        }
        let mut reader = Reader::new(frame);
        let more = reader.byte().filter(|more| *more <= 1).ok_or(SyncError::Malformed)?;
        // A frame that announces more and has nothing could be repeated for ever.
        if more == 1 && reader.left() == 0 {
            return Err(SyncError::Malformed);
        }
        while reader.left() > 0 {
            let length = reader.count(1).ok_or(SyncError::Malformed)?;
            let bytes = reader.take(length).ok_or(SyncError::Malformed)?;
            self.batches.push(Batch::decode(bytes)?);
        }
        Ok(more == 1)
    }

    pub fn into_batches(self) -> Vec<Batch> {
        self.batches
    }
}

/// Times of an author's newest batch, and of the one before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LatestBatchTimes {
    pub(super) time: Hlc,
    pub(super) previous: Hlc,
}

/// The newest batch of each author, by public key. It shows when an author's state went back in time: a disk
/// image or a reverted snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct VersionVector(pub(super) BTreeMap<[u8; 32], LatestBatchTimes>);

impl VersionVector {
    /// Records a batch. True when its author wrote it without knowing a batch of its own that is known here.
    ///
    /// Honest authors never do, in whatever order and with whatever gaps their batches arrive: each batch
    /// names the time of the one before.
    pub(super) fn add(&mut self, batch: &Batch) -> bool {
        let new = LatestBatchTimes { time: batch.time(), previous: batch.previous() };
        let Some(known) = self.0.get_mut(batch.author()) else {
            self.0.insert(*batch.author(), new);
            return false;
        };
        let (older, newer) = if new.time < known.time { (new, *known) } else { (*known, new) };
        *known = newer;
        newer.previous < older.time && older.time < newer.time
    }

    pub(super) fn merge(&mut self, author: [u8; 32], latest: LatestBatchTimes) {
        let known = self.0.entry(author).or_insert(latest);
        *known = latest.max(*known);
    }

    pub(super) fn newest(&self, author: &[u8; 32]) -> Hlc {
        self.0.get(author).map_or(Hlc::default(), |latest| latest.time)
    }
}

const BYTES_MAX: usize = 2 * 1024 * 1024;

const COUNT_MAX: usize = 1024;

/// Signed batches whose author's admission has not arrived, in limited memory. Keys cost nothing, so somebody
/// may create many.
#[derive(Debug, Default)]
pub(super) struct UnadmittedBatches {
    batches: Vec<Batch>,
    bytes: usize,
}

impl UnadmittedBatches {
    /// Adds a batch; false when there is no room.
    pub(super) fn insert(&mut self, batch: Batch) -> bool {
        let size = batch.bytes().len();
        if self.batches.len() >= COUNT_MAX || self.bytes + size > BYTES_MAX {
            return false;
        }
        if !self.batches.contains(&batch) {
            self.bytes += size;
            self.batches.push(batch);
        }
        true
    }

    /// Takes out everything, to check it again.
    pub(super) fn take(&mut self) -> Vec<Batch> {
        self.bytes = 0;
        std::mem::take(&mut self.batches)
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.batches.len()
    }
}

/// Batches that have an effect here but are not on disk yet, in order. Nobody else gets them, and they are
/// undone if the disk refuses them.
#[derive(Debug, Default)]
pub(super) struct UnsavedBatches {
    numbers: BTreeMap<BatchId, u64>,
    /// What each of them changed.
    outcomes: BTreeMap<u64, CommitResult>,
    next: u64,
    /// Batches that a waiting one has replaced, with its number. They come back if the disk refuses it.
    replaced: Vec<(u64, Batch)>,
}

impl UnsavedBatches {
    pub(super) fn add(&mut self, id: BatchId, outcome: CommitResult, replaced: Vec<Batch>) {
        self.replaced.extend(replaced.into_iter().map(|batch| (self.next, batch)));
        self.numbers.insert(id, self.next);
        self.outcomes.insert(self.next, outcome);
        self.next += 1;
    }

    /// These batches are on disk, and all before them. Returns what they changed.
    pub(super) fn confirm(&mut self, batches: &[Batch]) -> CommitResult {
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

    /// Batches that are on disk and were replaced by waiting ones.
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
                prop_assert!(!authors.add(&batches[*index]));
            }
            // Put back to `fork`, and on from there.
            let forked = draft(&key(1), Hlc(times[fork]), Hlc(other));
            for pair in [[&batches[fork + 1], &forked], [&forked, &batches[fork + 1]]] {
                let mut authors = VersionVector::default();
                prop_assert!(!authors.add(pair[0]));
                prop_assert!(authors.add(pair[1]));
            }
        }
    }
}
