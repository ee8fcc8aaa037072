//! The encoding and verification of batches. A batch is a set of changes that were written together
//! and signed by their author. Members store and forward batches unchanged.
//!
//! Layout:
//! `version u8 | signature 64 | author 32 | time u64 | previous u64 | note | certificates | changes`.
//! The signature covers the version, the cluster's id, and everything after the signature. See
//! `docs/internals/document.md`.
//!
//! A certificate in a batch admits a new author. It is a permission to write, signed by an author
//! who already has that permission.
//!
//! Every length is checked against the remaining bytes, so no field can make a reader allocate more
//! memory than the size of the message.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::{fmt, thread};

use raptor_model::{
    ClusterId, DEPTH_MAX, Json, KEY_LENGTH_MAX, NodeId, SecretKey, Signature, SigningDomain, json,
};
use sha2::{Digest, Sha256};

use crate::document::clock::Hlc;
use crate::document::{Document, DocumentError};

/// The maximum size of an encoded batch, in bytes.
pub const BATCH_SIZE_MAX: usize = 1024 * 1024;

pub(crate) const BATCH_VERSION: u8 = 2;

pub(crate) const CHANGES_MAX: usize = 65_536;

const CERTIFICATES_MAX: usize = 1_024;

/// The maximum length of a batch's note, in characters. A longer note is truncated when the batch
/// is signed.
const NOTE_LENGTH_MAX: usize = 500;

const SIGNED_START: usize = 1 + Signature::LENGTH;
const AUTHOR_END: usize = SIGNED_START + 32;

const HAS_VALUE: u8 = 1;
const HAS_BIRTH: u8 = 2;
const HAS_SAW: u8 = 4;

/// The JSON of an object without keys, which is the only kind of object that is stored as a leaf.
pub(super) const EMPTY_OBJECT: &str = "{}";

/// The id of a batch: the first 16 bytes of the SHA-256 of its encoding. It is displayed in
/// hexadecimal.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BatchId(pub(super) [u8; 16]);

impl fmt::Display for BatchId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(formatter, "{byte:02x}"))
    }
}

impl fmt::Debug for BatchId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "BatchId({self})")
    }
}

/// Why a batch cannot be encoded or decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    /// The batch has this many bytes, which exceeds [`BATCH_SIZE_MAX`].
    #[error("the update has {0} bytes; the limit is 1 MiB")]
    TooLarge(usize),
    /// The batch has this many changes, which exceeds the limit.
    #[error("the update has {0} changes; the limit is 65536")]
    TooMany(usize),
    /// The batch has this format version, which this build cannot read.
    #[error("the update has format version {0}; this build reads version 2")]
    Version(u8),
    /// The batch violates the format in the way that the text describes.
    #[error("the update is malformed: {0}")]
    Malformed(&'static str),
}

/// The content of a batch before it is encoded and signed.
#[derive(Debug, Clone, Default)]
pub(super) struct UnsignedBatch {
    pub(super) time: Hlc,
    /// The time of the author's previous batch, or 0 if there is none.
    pub(super) previous: Hlc,
    pub(super) note: String,
    pub(super) certificates: Vec<AdmissionProof>,
    /// The changes with their paths, sorted by path. Each path appears once.
    pub(super) changes: Vec<(Vec<String>, UnsignedChange)>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct UnsignedChange {
    /// The new value, which is never an object with keys. `None` deletes the path.
    pub(super) value: Option<Json>,
    /// The creation time of the record that is changed, which decides conflicts. See
    /// [`super::merged_tree::LwwTimestamp`].
    pub(super) birth: Hlc,
    /// The time of the newest change at or below the path that the author knew, or `None` if the
    /// author knew of none.
    pub(super) saw: Option<Hlc>,
}

/// One change of a batch, without its path.
#[derive(Debug, Clone, Copy)]
pub(super) struct ChangeBody<'b> {
    /// The new value as JSON, or `None` for a deletion.
    pub(super) value: Option<&'b str>,
    /// The creation time of the record that is changed, or `None` if it equals the batch's time.
    pub(super) birth: Option<Hlc>,
    /// How much older than the batch, in milliseconds, the newest change was that the author knew
    /// at or below the path.
    pub(super) saw: Option<u64>,
}

/// One signed, atomic write to the document, in its encoded form. Cloning is cheap.
#[derive(Clone, PartialEq, Eq)]
pub struct Batch {
    id: BatchId,
    bytes: Arc<[u8]>,
}

impl Batch {
    /// Encodes `draft`, and signs it with `key` for `cluster`. Fails if the batch would be too
    /// large or malformed.
    pub(super) fn sign(
        draft: &UnsignedBatch,
        cluster: ClusterId,
        key: &SecretKey,
    ) -> Result<Self, BatchError> {
        if draft.changes.len() > CHANGES_MAX {
            return Err(BatchError::TooMany(draft.changes.len()));
        }

        let mut body = Vec::new();
        body.extend_from_slice(key.node_id().as_bytes());
        body.extend_from_slice(&draft.time.0.to_le_bytes());
        body.extend_from_slice(&draft.previous.0.to_le_bytes());
        put_text(&mut body, &draft.note.chars().take(NOTE_LENGTH_MAX).collect::<String>());
        put_count(&mut body, draft.certificates.len());
        for certificate in &draft.certificates {
            body.extend_from_slice(certificate.as_bytes());
        }

        put_count(&mut body, draft.changes.len());
        let mut before: &[String] = &[];
        for (path, change) in &draft.changes {
            let shared = before.iter().zip(path).take_while(|(old, new)| old == new).count();
            put_count(&mut body, shared);
            put_count(&mut body, path.len() - shared);
            path.iter().skip(shared).for_each(|key| put_text(&mut body, key));
            put_change(&mut body, draft.time, change);
            before = path;
        }

        let signature = key.sign(SigningDomain::Document, &signed_message(cluster, &body));
        let mut bytes = Vec::with_capacity(SIGNED_START + body.len());
        bytes.push(BATCH_VERSION);
        bytes.extend_from_slice(&signature.to_bytes());
        bytes.append(&mut body);
        // Decoding applies the same checks as the other members will.
        Self::decode(&bytes)
    }

    /// Parses and validates an encoded batch. This does not verify the signature.
    ///
    /// # Errors
    ///
    /// Fails if `bytes` is too large, has an unknown format version, or is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, BatchError> {
        if bytes.len() > BATCH_SIZE_MAX {
            return Err(BatchError::TooLarge(bytes.len()));
        }
        match bytes.first() {
            None => return Err(BatchError::Malformed("it is empty")),
            Some(&BATCH_VERSION) => {}
            Some(&version) => return Err(BatchError::Version(version)),
        }
        check(bytes)?;
        Ok(Self { id: id_of(bytes), bytes: bytes.into() })
    }

    /// Returns whether the batch names `author` and has that author's signature for `cluster`. All
    /// admission certificates in the batch must have valid signatures too.
    pub(crate) fn is_signed_by(&self, author: NodeId, cluster: ClusterId) -> bool {
        let Some(signature) = self.bytes.get(1..).and_then(<[u8]>::first_chunk) else {
            return false;
        };
        let Some(body) = self.bytes.get(SIGNED_START..) else { return false };

        let message = signed_message(cluster, body);
        author.as_bytes() == self.author()
            && author.verify(SigningDomain::Document, &message, &Signature::from_bytes(*signature))
            && self.certificates().all(|certificate| certificate.is_signed(cluster))
    }

    /// Returns the hash that identifies this batch on all members.
    pub fn id(&self) -> BatchId {
        self.id
    }

    /// Returns the batch's encoding, as it is stored and sent.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the public key that the batch names as its author.
    pub fn author(&self) -> &[u8; 32] {
        const NOBODY: &[u8; 32] = &[0; 32];
        self.bytes.get(SIGNED_START..).and_then(<[u8]>::first_chunk).unwrap_or(NOBODY)
    }

    /// Returns when the batch was written, on the hybrid logical clock.
    pub fn time(&self) -> Hlc {
        Hlc(self.number(AUTHOR_END))
    }

    /// Returns the time of the author's previous batch, or 0 if there is none.
    pub fn previous_batch_time(&self) -> Hlc {
        Hlc(self.number(AUTHOR_END + 8))
    }

    fn number(&self, start: usize) -> u64 {
        let bytes = self.bytes.get(start..).and_then(<[u8]>::first_chunk);
        bytes.map_or(0, |bytes| u64::from_le_bytes(*bytes))
    }

    fn after_times(&self) -> Reader<'_> {
        Reader::new(self.bytes.get(AUTHOR_END + 16..).unwrap_or_default())
    }

    /// Returns the author's note about the purpose of the write.
    pub fn note(&self) -> &str {
        self.after_times().text().unwrap_or_default()
    }

    /// Returns the certificates that admit new authors. A certificate is never revoked, so that all
    /// members accept the same batches in any order.
    pub(super) fn certificates(&self) -> impl Iterator<Item = AdmissionProof> {
        let mut reader = self.after_times();
        let count =
            reader.text().and_then(|_| reader.item_count(AdmissionProof::LENGTH)).unwrap_or(0);
        (0..count).map_while(move |_| reader.array().map(AdmissionProof::from_bytes))
    }

    /// Calls `visit` with the path, the byte offset and the content of each change, in the order of
    /// their paths.
    pub(super) fn for_each_change(&self, mut visit: impl FnMut(&[&str], u32, ChangeBody<'_>)) {
        let mut reader = self.after_times();
        let _ = reader.text();
        let certificates = reader.item_count(AdmissionProof::LENGTH).unwrap_or(0);
        let _ = reader.take(certificates * AdmissionProof::LENGTH);
        let _ = read_changes(&self.bytes, reader, |path, offset, change| {
            visit(path, offset, change);
            Ok(())
        });
    }

    /// Decodes the change at a byte offset that [`Batch::for_each_change`] has reported.
    pub(super) fn change(&self, offset: u32) -> Option<ChangeBody<'_>> {
        read_change(&mut Reader::new(self.bytes.get(offset as usize..)?)).ok()
    }
}

impl fmt::Debug for Batch {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Batch({}, {} bytes)", self.id, self.bytes.len())
    }
}

fn id_of(bytes: &[u8]) -> BatchId {
    let digest = Sha256::digest(bytes);
    let mut id = [0; 16];
    id.copy_from_slice(&digest[..16]);
    BatchId(id)
}

/// Returns the bytes that a batch's signature covers. They include the cluster's id, so that the
/// batch is invalid in any other cluster.
fn signed_message(cluster: ClusterId, body: &[u8]) -> Vec<u8> {
    [&[BATCH_VERSION], cluster.as_bytes().as_slice(), body].concat()
}

fn put_change(out: &mut Vec<u8>, time: Hlc, change: &UnsignedChange) {
    let birth = Some(change.birth).filter(|birth| *birth != time);
    let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
    out.push(
        flag(change.value.is_some(), HAS_VALUE)
            | flag(birth.is_some(), HAS_BIRTH)
            | flag(change.saw.is_some(), HAS_SAW),
    );
    if let Some(birth) = birth {
        out.extend_from_slice(&birth.0.to_le_bytes());
    }
    if let Some(saw) = change.saw {
        let age = time.timestamp().as_millis().saturating_sub(saw.timestamp().as_millis());
        put_varint(out, age);
    }
    if let Some(value) = &change.value {
        put_text(out, value.as_str());
    }
}

const TRUNCATED: BatchError = BatchError::Malformed("it is cut off, or a length is wrong");

fn read_change<'b>(reader: &mut Reader<'b>) -> Result<ChangeBody<'b>, BatchError> {
    let flags = reader.byte().ok_or(TRUNCATED)?;
    if flags & !(HAS_VALUE | HAS_BIRTH | HAS_SAW) != 0 {
        return Err(BatchError::Malformed("it has a change of an unknown kind"));
    }
    let has = |flag| flags & flag != 0;
    let birth = if has(HAS_BIRTH) { Some(Hlc(reader.u64().ok_or(TRUNCATED)?)) } else { None };
    let saw = if has(HAS_SAW) { Some(reader.varint().ok_or(TRUNCATED)?) } else { None };
    let value = if has(HAS_VALUE) { Some(reader.text().ok_or(TRUNCATED)?) } else { None };
    Ok(ChangeBody { value, birth, saw })
}

fn read_changes<'b>(
    bytes: &'b [u8],
    mut reader: Reader<'b>,
    mut visit: impl FnMut(&[&'b str], u32, ChangeBody<'b>) -> Result<(), BatchError>,
) -> Result<(), BatchError> {
    // The shortest change has two counts, an empty key, and its flags.
    let count = reader.item_count(4).ok_or(TRUNCATED)?;
    if count > CHANGES_MAX {
        return Err(BatchError::TooMany(count));
    }

    let mut path: Vec<&str> = Vec::new();
    for _ in 0..count {
        let shared = reader.varint().and_then(|shared| usize::try_from(shared).ok());
        let shared = shared.filter(|shared| *shared <= path.len()).ok_or(TRUNCATED)?;
        let added = reader.item_count(1).ok_or(TRUNCATED)?;
        if added == 0 || shared + added > DEPTH_MAX {
            return Err(BatchError::Malformed("a path has no key of its own, or over 64 keys"));
        }

        let replaced = path.get(shared).copied();
        path.truncate(shared);
        for _ in 0..added {
            let key = reader.text().ok_or(TRUNCATED)?;
            if key.len() > KEY_LENGTH_MAX {
                return Err(BatchError::Malformed("a key has over 1024 bytes"));
            }
            path.push(key);
        }
        // Requiring strictly ascending keys ensures that each path appears once, and shares the
        // longest possible prefix with the previous path.
        if replaced.is_some_and(|replaced| path.get(shared).is_none_or(|key| *key <= replaced)) {
            return Err(BatchError::Malformed("its paths are not sorted"));
        }

        let offset = u32::try_from(bytes.len() - reader.left()).unwrap_or(u32::MAX);
        visit(&path, offset, read_change(&mut reader)?)?;
    }
    if reader.left() > 0 { Err(BatchError::Malformed("bytes follow its end")) } else { Ok(()) }
}

/// Checks everything about an encoded batch except its version and its signatures.
fn check(bytes: &[u8]) -> Result<(), BatchError> {
    let mut reader = Reader::new(bytes);
    reader.take(AUTHOR_END).ok_or(TRUNCATED)?;
    let time = reader.u64().ok_or(TRUNCATED)?;
    if reader.u64().ok_or(TRUNCATED)? >= time {
        return Err(BatchError::Malformed("it is not later than its author's batch before"));
    }

    if reader.text().ok_or(TRUNCATED)?.chars().count() > NOTE_LENGTH_MAX {
        return Err(BatchError::Malformed("its note has over 500 characters"));
    }

    let certificates = reader.item_count(AdmissionProof::LENGTH).ok_or(TRUNCATED)?;
    if certificates > CERTIFICATES_MAX {
        return Err(BatchError::Malformed("it admits over 1024 keys"));
    }
    reader.take(certificates * AdmissionProof::LENGTH).ok_or(TRUNCATED)?;

    read_changes(bytes, reader, |path, _, change| {
        if change.birth.is_some_and(|birth| birth.0 >= time) {
            return Err(BatchError::Malformed("a record is not older than a change to it"));
        }
        let Some(value) = change.value else { return Ok(()) };
        if value.starts_with('{') && value != EMPTY_OBJECT {
            return Err(BatchError::Malformed("a value is an object with keys"));
        }
        json::validate_json(value, DEPTH_MAX - path.len())
            .map_err(|_| BatchError::Malformed("a value is not JSON, or nested too deep"))
    })
}

/// A signed certificate with which an admitted author, the issuer, admits another key, the subject.
///
/// A certificate has no time, so it stays valid when its batch is replaced because the author's
/// clock was wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct AdmissionProof([u8; Self::LENGTH]);

impl AdmissionProof {
    /// The size of a certificate in bytes: the subject's key, the issuer's key and the signature.
    pub(super) const LENGTH: usize = 32 + 32 + Signature::LENGTH;

    pub(super) fn issue(subject: NodeId, cluster: ClusterId, key: &SecretKey) -> Self {
        let signature =
            key.sign(SigningDomain::Admission, &message(cluster, subject.as_bytes())).to_bytes();
        let mut bytes = [0; Self::LENGTH];
        bytes[..32].copy_from_slice(subject.as_bytes());
        bytes[32..64].copy_from_slice(key.node_id().as_bytes());
        bytes[64..].copy_from_slice(&signature);
        Self(bytes)
    }

    pub(super) fn from_bytes(bytes: &[u8; Self::LENGTH]) -> Self {
        Self(*bytes)
    }

    pub(super) fn as_bytes(&self) -> &[u8; Self::LENGTH] {
        &self.0
    }

    fn part(&self, start: usize) -> [u8; 32] {
        let mut part = [0; 32];
        part.copy_from_slice(&self.0[start..start + 32]);
        part
    }

    /// Returns the public key that this certificate admits.
    pub(super) fn subject(&self) -> [u8; 32] {
        self.part(0)
    }

    pub(super) fn issuer(&self) -> [u8; 32] {
        self.part(32)
    }

    pub(super) fn is_signed(&self, cluster: ClusterId) -> bool {
        let mut signature = [0; Signature::LENGTH];
        signature.copy_from_slice(&self.0[64..]);
        let message = message(cluster, &self.subject());
        NodeId::from_bytes(&self.issuer()).is_ok_and(|issuer| {
            issuer.verify(SigningDomain::Admission, &message, &Signature::from_bytes(signature))
        })
    }
}

fn message(cluster: ClusterId, subject: &[u8; 32]) -> Vec<u8> {
    [cluster.as_bytes().as_slice(), subject].concat()
}

impl Document {
    /// Admits each unknown author of `batches` whose batches contain a valid chain of admission
    /// certificates. This is needed when the batch that first admitted the author was replaced,
    /// because its timestamp was too far in the future.
    pub(super) fn admit_certified(&mut self, batches: &[Batch]) {
        let unknown: BTreeSet<&[u8; 32]> = batches
            .iter()
            .filter(|batch| batch.certificates().next().is_some())
            .map(Batch::author)
            .filter(|author| !self.admitted.contains_key(*author))
            .collect();
        for author in unknown {
            let own = batches.iter().filter(|batch| batch.author() == author);
            let certificates: Vec<AdmissionProof> = own.flat_map(Batch::certificates).collect();
            if self.is_certified(author, &certificates)
                && let Ok(node) = NodeId::from_bytes(author)
            {
                self.admitted.insert(*author, node);
            }
        }
    }

    /// Returns whether a chain of `certificates` leads from an admitted key to `author`.
    fn is_certified(&self, author: &[u8; 32], certificates: &[AdmissionProof]) -> bool {
        let mut reached = BTreeSet::new();
        loop {
            let count = reached.len();
            for certificate in certificates {
                let issuer = certificate.issuer();
                if self.admitted.contains_key(&issuer) || reached.contains(&issuer) {
                    reached.insert(certificate.subject());
                }
            }
            if reached.len() == count || reached.contains(author) {
                return reached.contains(author);
            }
        }
    }
}

/// The minimum number of signatures for which another thread is worth starting. One signature takes
/// about 60 microseconds.
const SIGNATURES_PER_THREAD_MIN: usize = 64;

/// Verifies the signatures of `batches`. Returns the valid batches, and an error for each of the
/// others.
///
/// Many batches are verified on all cores, because a new member receives thousands. `known` has the
/// public keys that have already been parsed.
pub(super) fn verify_batch_signatures(
    batches: Vec<Batch>,
    known: &BTreeMap<[u8; 32], NodeId>,
    cluster: ClusterId,
) -> (Vec<Batch>, Vec<DocumentError>) {
    let is_signed = |batch: &Batch| {
        let author = known.get(batch.author()).copied();
        let author = author.or_else(|| NodeId::from_bytes(batch.author()).ok());
        author.is_some_and(|author| batch.is_signed_by(author, cluster))
    };
    let signed: Vec<bool> = if batches.len() <= SIGNATURES_PER_THREAD_MIN {
        batches.iter().map(is_signed).collect()
    } else {
        // Asking for the number of cores reads several cgroup files, which is too slow to do for a
        // single write.
        let threads = thread::available_parallelism().map_or(1, usize::from);
        let chunk_size = batches.len().div_ceil(threads).max(SIGNATURES_PER_THREAD_MIN);
        thread::scope(|scope| {
            let check = |part: &[Batch]| part.iter().map(is_signed).collect::<Vec<bool>>();
            let parts: Vec<_> = batches
                .chunks(chunk_size)
                .map(|part| (part.len(), scope.spawn(move || check(part))))
                .collect();
            let join = |(length, part): (usize, thread::ScopedJoinHandle<'_, Vec<bool>>)| {
                part.join().unwrap_or_else(|_| vec![false; length])
            };
            parts.into_iter().flat_map(join).collect()
        })
    };

    let mut valid = Vec::new();
    let mut forged = Vec::new();
    for (batch, is_signed) in batches.into_iter().zip(signed) {
        if is_signed {
            valid.push(batch);
        } else {
            let author = data_encoding::BASE32_NOPAD.encode(batch.author()).to_ascii_lowercase();
            forged.push(DocumentError::Forged { author: author.chars().take(8).collect() });
        }
    }
    (valid, forged)
}

/// A cursor that reads binary data from the front of a slice. Its methods return `None` if too few
/// bytes remain.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reader<'b> {
    rest: &'b [u8],
}

impl<'b> Reader<'b> {
    pub(crate) fn new(bytes: &'b [u8]) -> Self {
        Self { rest: bytes }
    }

    /// Returns the number of bytes that have not been read.
    pub(crate) fn left(&self) -> usize {
        self.rest.len()
    }

    pub(crate) fn take(&mut self, length: usize) -> Option<&'b [u8]> {
        let (taken, rest) = self.rest.split_at_checked(length)?;
        self.rest = rest;
        Some(taken)
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Option<&'b [u8; N]> {
        let (taken, rest) = self.rest.split_first_chunk::<N>()?;
        self.rest = rest;
        Some(taken)
    }

    pub(crate) fn byte(&mut self) -> Option<u8> {
        self.array::<1>().map(|[byte]| *byte)
    }

    pub(crate) fn u64(&mut self) -> Option<u64> {
        self.array().map(|bytes| u64::from_le_bytes(*bytes))
    }

    /// Reads an unsigned LEB128 number. An encoding that is longer than necessary is rejected, so
    /// that equal content has equal bytes.
    pub(super) fn varint(&mut self) -> Option<u64> {
        let mut number = 0u64;
        for shift in (0..64).step_by(7) {
            let byte = self.byte()?;
            let group = u64::from(byte & 0x7f);
            if (shift == 63 && group > 1) || (byte == 0 && shift > 0) {
                return None;
            }
            number |= group << shift;
            if byte & 0x80 == 0 {
                return Some(number);
            }
        }
        None
    }

    /// Reads the number of items that follow. Returns `None` if that many items of at least `size`
    /// bytes do not fit into the remaining bytes.
    pub(super) fn item_count(&mut self, size: usize) -> Option<usize> {
        let count = usize::try_from(self.varint()?).ok()?;
        (count <= self.left() / size.max(1)).then_some(count)
    }

    /// Reads a UTF-8 string that is prefixed with its length.
    pub(super) fn text(&mut self) -> Option<&'b str> {
        let length = self.item_count(1)?;
        std::str::from_utf8(self.take(length)?).ok()
    }
}

pub(super) fn put_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    out.push(number.to_le_bytes()[0]);
}

pub(super) fn put_count(out: &mut Vec<u8>, count: usize) {
    put_varint(out, count as u64);
}

pub(super) fn put_text(out: &mut Vec<u8>, text: &str) {
    put_count(out, text.len());
    out.extend_from_slice(text.as_bytes());
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn numbers_have_one_form(number in any::<u64>(), shift in 0..64u32) {
            let number = number >> shift;
            let mut bytes = Vec::new();
            put_varint(&mut bytes, number);
            prop_assert_eq!(Reader::new(&bytes).varint(), Some(number));
            if let Some(last) = bytes.last_mut() {
                *last |= 0x80;
            }
            bytes.push(0);
            prop_assert_eq!(Reader::new(&bytes).varint(), None);
        }
    }

    #[test]
    fn a_count_cannot_exceed_what_follows() {
        assert_eq!(Reader::new(&[3, 0, 0, 0]).item_count(1), Some(3));
        assert_eq!(Reader::new(&[4, 0, 0, 0]).item_count(1), None);
        assert_eq!(Reader::new(&[2, 0, 0, 0]).item_count(2), None);
    }
}
