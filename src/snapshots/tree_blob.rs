//! Reads and writes restic's trees, the listings of directories, one node at a time.
//!
//! The tree of a directory with a million files is 300 MB of JSON, so only its compressed form is
//! ever in memory. Each node is on a line of its own, which is still the JSON that restic expects.

use std::io::{BufRead, Write as _};
use std::path::Path;

use rustic_core::Id;
use rustic_core::repofile::Node;
use sha2::{Digest as _, Sha256};

use crate::error::{SnapshotError, display_path};
use crate::files::LocalRepository;
use crate::packs::{Blob, COMPRESSION_LEVEL, PackStore};
use crate::repository::PACK_SIZE;

/// The first bytes of every tree, including the trees that `rustic_core` writes.
pub(crate) const TREE_PREFIX: &[u8] = b"{\"nodes\":";

const FIRST_LINE: &[u8] = b"{\"nodes\":[\n";
const LAST_LINE: &[u8] = b"]}\n";

/// The limit for a compressed tree, in bytes. A tree cannot be split, and may share its pack with
/// others.
pub(crate) const TREE_SIZE_MAX: usize = LocalRepository::FILE_SIZE_MAX - 2 * PACK_SIZE as usize;

/// The limit in bytes for a tree's uncompressed JSON, which a restore and a prune hold in memory.
const JSON_SIZE_MAX: usize = 1 << 30;

/// The number of bytes of a tree's JSON that are compressed at a time. Most trees are smaller, and
/// need no streaming encoder.
const BUFFER_SIZE: usize = 256 << 10;

pub(crate) struct TreeReader {
    /// The tree's remaining JSON, or `None` after the last node has been read.
    json: Option<Box<dyn BufRead>>,
    line: Vec<u8>,
}

impl TreeReader {
    /// Opens the tree `id` for reading. Returns `None` if [`TreeWriter`] did not write it, as with
    /// a repaired tree.
    pub(crate) fn open(packs: &PackStore, id: Id) -> Result<Option<Self>, SnapshotError> {
        let mut json = packs.read_tree(id)?;
        let mut line = vec![0; FIRST_LINE.len()];
        json.read_exact(&mut line).map_err(SnapshotError::damaged)?;
        if line != FIRST_LINE {
            return Ok(None);
        }
        Ok(Some(Self { json: Some(json), line }))
    }

    pub(crate) fn next_node(&mut self) -> Result<Option<Node>, SnapshotError> {
        let Some(json) = &mut self.json else { return Ok(None) };
        self.line.clear();
        json.read_until(b'\n', &mut self.line).map_err(SnapshotError::damaged)?;
        if self.line == LAST_LINE {
            self.json = None;
            return Ok(None);
        }

        let node = self.line.strip_prefix(b",").unwrap_or(&self.line);
        serde_json::from_slice(node).map(Some).map_err(SnapshotError::damaged)
    }
}

#[derive(Default)]
pub(crate) struct TreeWriter {
    buffer: Vec<u8>,
    has_nodes: bool,
    /// The compressor for the JSON that has been flushed from `buffer`. `hash` and `length` cover
    /// the same bytes.
    encoder: Option<zstd::Encoder<'static, Vec<u8>>>,
    hash: Sha256,
    length: usize,
}

impl TreeWriter {
    /// Appends a node to the tree. Nodes must be added in name order. `directory` is used only in
    /// error messages.
    pub(crate) fn add(&mut self, directory: &Path, node: &Node) -> Result<(), SnapshotError> {
        self.buffer.extend_from_slice(if self.has_nodes { b"," } else { FIRST_LINE });
        self.has_nodes = true;
        serde_json::to_writer(&mut self.buffer, node).map_err(SnapshotError::encoding)?;
        self.buffer.push(b'\n');
        if self.buffer.len() < BUFFER_SIZE {
            return Ok(());
        }

        let mut encoder = match self.encoder.take() {
            Some(encoder) => encoder,
            None => zstd::Encoder::new(Vec::new(), COMPRESSION_LEVEL)
                .map_err(SnapshotError::encoding)?,
        };
        encoder.write_all(&self.buffer).map_err(SnapshotError::encoding)?;
        self.hash.update(&self.buffer);
        self.length += self.buffer.len();
        self.buffer.clear();

        if encoder.get_ref().len() > TREE_SIZE_MAX || self.length > JSON_SIZE_MAX {
            return Err(SnapshotError::ExceedsFormat(display_path(directory)));
        }
        self.encoder = Some(encoder);
        Ok(())
    }

    /// Adds the tree to the repository, and returns its ID.
    pub(crate) fn finish(mut self, packs: &mut PackStore) -> Result<Id, SnapshotError> {
        if !self.has_nodes {
            self.buffer.extend_from_slice(FIRST_LINE);
        }
        self.buffer.extend_from_slice(LAST_LINE);
        self.hash.update(&self.buffer);

        let compressed = match self.encoder {
            Some(mut encoder) => {
                encoder.write_all(&self.buffer).map_err(SnapshotError::encoding)?;
                encoder.finish().map_err(SnapshotError::encoding)?
            }
            None => packs.compress(&self.buffer)?,
        };
        packs.add_tree(Blob {
            hash: self.hash.finalize().into(),
            uncompressed_length: self.length + self.buffer.len(),
            compressed,
        })
    }
}
