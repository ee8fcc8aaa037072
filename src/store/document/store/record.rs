//! The checksummed records that make up the files of the document and of the journal. Damage to one
//! record loses only that record.
//!
//! Layout, little-endian:
//! `length u32 | length with all bits inverted u32 | crc32 u32 | kind u8 | content`. The length
//! counts only the content, and the checksum covers the kind and the content. The inverted length
//! distinguishes a damaged record from a record whose write was interrupted.

use crate::document::batch::{BATCH_SIZE_MAX, Batch, Reader};
use crate::document::batch_sync::{LatestBatchTimes, VersionVector};
use crate::document::clock::Hlc;

/// The number of bytes that precede a record's content.
pub(crate) const RECORD_HEADER_SIZE: usize = 13;
/// The maximum length of a record's content, which is enough for one batch or for about 20,000
/// authors.
const LENGTH_MAX: usize = BATCH_SIZE_MAX;

/// The kind of a record that has the times of each author's newest batch.
const AUTHORS: u8 = 1;
/// The kind of a record with a batch that is followed by more batches of the same atomic write.
const BATCH: u8 = 2;
/// The kind of a record with the last batch of an atomic write.
const LAST_BATCH: u8 = 3;

/// Appends `batches` to `out` as one atomic write.
pub(super) fn put_batches(out: &mut Vec<u8>, batches: &[Batch]) {
    for (index, batch) in batches.iter().enumerate() {
        put(out, if index + 1 == batches.len() { LAST_BATCH } else { BATCH }, batch.bytes());
    }
}

pub(super) fn put_authors(out: &mut Vec<u8>, authors: &VersionVector) {
    let entries = authors.0.iter().map(|(author, latest)| {
        [&author[..], &latest.time.0.to_le_bytes(), &latest.previous.0.to_le_bytes()].concat()
    });
    let entries: Vec<Vec<u8>> = entries.collect();
    // Split the authors over several records, so that none exceeds the limit.
    entries.chunks(LENGTH_MAX / 48).for_each(|part| put(out, AUTHORS, &part.concat()));
}

/// Appends one record to `out`.
pub(crate) fn put(out: &mut Vec<u8>, kind: u8, content: &[u8]) {
    let length = u32::try_from(content.len()).unwrap_or(u32::MAX);
    let mut hash = crc32fast::Hasher::new();
    hash.update(&[kind]);
    hash.update(content);
    out.extend_from_slice(&length.to_le_bytes());
    out.extend_from_slice(&(!length).to_le_bytes());
    out.extend_from_slice(&hash.finalize().to_le_bytes());
    out.push(kind);
    out.extend_from_slice(content);
}

/// Everything that could be read from one file of the document.
#[derive(Debug, Default)]
pub(super) struct FileScan {
    pub(super) authors: VersionVector,
    pub(super) batches: Vec<Batch>,
    /// The offset of the end of the last complete write.
    pub(super) length: usize,
    /// The offset of the first damaged byte or record, if there is any.
    pub(super) damaged_at: Option<usize>,
}

/// What [`record_at`] has found at one offset of a file.
pub(crate) enum ScannedRecord<'b> {
    Record {
        kind: u8,
        content: &'b [u8],
        end: usize,
    },
    /// The file ends before the record does.
    CutOff,
    Damaged,
}

/// Reads all records from the offset `start` on. After a damaged record, it continues with the next
/// intact record.
pub(super) fn scan(bytes: &[u8], start: usize) -> FileScan {
    let mut scan = FileScan { length: start, ..FileScan::default() };
    let mut offset = start;
    let mut complete_batches = 0;
    while offset < bytes.len() {
        match record_at(bytes, offset) {
            ScannedRecord::Record { kind, content, end } if scan.add(kind, content) => {
                offset = end;
                if kind != BATCH {
                    scan.length = end;
                    complete_batches = scan.batches.len();
                }
            }
            ScannedRecord::CutOff if scan.damaged_at.is_none() => break,
            _ => {
                scan.damaged_at.get_or_insert(offset);
                offset += 1;
            }
        }
    }
    if scan.damaged_at.is_none() {
        // The rest of the last write never reached the disk, so that write was never acknowledged.
        scan.batches.truncate(complete_batches);
    }
    scan
}

impl FileScan {
    /// Adds the content of one record to the scan. Returns false if the kind is unknown or the
    /// batch is invalid.
    fn add(&mut self, kind: u8, content: &[u8]) -> bool {
        match kind {
            BATCH | LAST_BATCH => {
                let Ok(batch) = Batch::decode(content) else { return false };
                self.batches.push(batch);
            }
            AUTHORS => {
                let mut reader = Reader::new(content);
                while let (Some(author), Some(time), Some(previous)) =
                    (reader.array::<32>(), reader.u64(), reader.u64())
                {
                    self.authors.merge(
                        *author,
                        LatestBatchTimes { time: Hlc(time), previous: Hlc(previous) },
                    );
                }
            }
            _ => return false,
        }
        true
    }
}

/// Parses and verifies the record that starts at `offset` in `bytes`.
pub(crate) fn record_at(bytes: &[u8], offset: usize) -> ScannedRecord<'_> {
    let rest = bytes.get(offset..).unwrap_or_default();
    let number = |start: usize| {
        let bytes = rest.get(start..).and_then(<[u8]>::first_chunk);
        bytes.map(|bytes| u32::from_le_bytes(*bytes))
    };
    let (Some(length), Some(inverted), Some(checksum)) = (number(0), number(4), number(8)) else {
        return ScannedRecord::CutOff;
    };
    if length != !inverted || length as usize > LENGTH_MAX {
        // Some file systems extend a file before its data is written.
        let is_blank = length == 0 && inverted == 0 && rest.iter().all(|byte| *byte == 0);
        return if is_blank { ScannedRecord::CutOff } else { ScannedRecord::Damaged };
    }
    let end = RECORD_HEADER_SIZE + length as usize;
    match rest.get(RECORD_HEADER_SIZE - 1..end) {
        None => ScannedRecord::CutOff,
        Some(checked) if crc32fast::hash(checked) != checksum => ScannedRecord::Damaged,
        Some(checked) => {
            let (kind, content) = checked.split_first().unwrap_or((&0, &[]));
            ScannedRecord::Record { kind: *kind, content, end: offset + end }
        }
    }
}
