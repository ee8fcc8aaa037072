//! Cuts a file into chunks without reading its holes.
//!
//! The result depends only on the file's bytes. Written zeros and holes give the same chunks, so a
//! restored volume has the same content hash as its original.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use crate::repository::CHUNK_SIZE;

const CHUNK_BYTES: u64 = CHUNK_SIZE as u64;

/// The largest chunk that restic itself writes.
const ZERO_CHUNK_SIZE_MAX: usize = 8 << 20;

/// The largest file that a snapshot can hold (4 TiB). Even if sparse, a larger file has too many
/// chunk IDs for memory.
pub(crate) const FILE_LENGTH_MAX: u64 = 4 << 40;

pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    static ZEROS: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROS.len()).all(|block| *block == ZEROS[..block.len()])
}

/// Returns the length of the chunk that begins at `range.start`: [`CHUNK_SIZE`], or less if the
/// range is shorter.
pub(crate) fn chunk_length(range: Range<u64>) -> usize {
    usize::try_from(range.end - range.start).map_or(CHUNK_SIZE, |rest| rest.min(CHUNK_SIZE))
}

/// Returns the first part of `range` that may hold data. If there is none, the result is the empty
/// range at the end. On a file system that does not report holes, everything is data.
pub(crate) fn next_extent(file: &File, range: Range<u64>) -> Range<u64> {
    let start = match seek(file, SeekFrom::Data(range.start)) {
        Ok(start) if start < range.end => start.max(range.start),
        Ok(_) | Err(Errno::NXIO) => return range.end..range.end,
        Err(_) => return range,
    };
    // A writer may punch a hole between the two calls, and the caller must still make progress.
    let end = seek(file, SeekFrom::Hole(start)).unwrap_or(range.end);
    start..end.clamp(start + 1, range.end)
}

pub(crate) enum Chunk<'a> {
    Data(&'a [u8]),
    /// A run of this many zero bytes. The length is a power of two, so a repository has only a few
    /// distinct zero chunks.
    Zeros(usize),
}

pub(crate) struct Chunks<'a> {
    file: &'a File,
    length: u64,
    /// The file offset at which the next chunk starts.
    offset: u64,
    /// The file offset of the bytes in `data`. Everything between `offset` and this offset is zero.
    data_offset: u64,
    data: Vec<u8>,
    extent: Range<u64>,
}

impl<'a> Chunks<'a> {
    pub(crate) fn new(file: &'a File, length: u64) -> Self {
        Self { file, length, offset: 0, data_offset: 0, data: Vec::new(), extent: 0..0 }
    }

    pub(crate) fn next_chunk(&mut self) -> io::Result<Option<Chunk<'_>>> {
        if self.offset == self.length {
            return Ok(None);
        }
        if self.offset == self.data_offset + self.data.len() as u64 {
            self.read_next_data()?;
        }
        if self.offset == self.data_offset {
            self.offset += self.data.len() as u64;
            return Ok(Some(Chunk::Data(&self.data)));
        }

        // Align the runs of zeros, so that they stay the same when a write splits the hole
        // elsewhere.
        let mut size = ZERO_CHUNK_SIZE_MAX;
        while !self.offset.is_multiple_of(size as u64)
            || self.offset + size as u64 > self.data_offset
        {
            size /= 2;
        }
        self.offset += size as u64;
        Ok(Some(Chunk::Zeros(size)))
    }

    /// Finds the next chunk that is not all zeros, or else the file's last, partial chunk.
    fn read_next_data(&mut self) -> io::Result<()> {
        self.data_offset = self.offset;
        loop {
            // Do not skip the seek for small files. On ext4, a seek waits for a write in progress,
            // and a read does not. A stalled write has set the file's times long ago, so nothing
            // else would reveal it.
            if self.data_offset >= self.extent.end {
                self.extent = next_extent(self.file, self.data_offset..self.length);
                self.data_offset = self.extent.start - self.extent.start % CHUNK_BYTES;
            }

            let length = chunk_length(self.data_offset..self.length);
            if length != self.data.len() {
                self.data = vec![0; length];
            }
            self.file.read_exact_at(&mut self.data, self.data_offset)?;
            if length < CHUNK_SIZE || !is_zero(&self.data) {
                return Ok(());
            }
            self.data_offset += CHUNK_BYTES;
        }
    }
}
