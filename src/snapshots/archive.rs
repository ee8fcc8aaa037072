//! Compares scanned volumes with the trees of a repository, and writes the trees and chunks that
//! the repository lacks.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::ErrorKind;
use std::mem::replace;
use std::path::Path;

use rustic_core::jiff::Timestamp;
use rustic_core::repofile::Node;
use rustic_core::{DataId, Id};
use sha2::{Digest as _, Sha256};

use crate::capture::{NodeReader, OpenNode, WriteActivity};
use crate::chunks::{Chunk, Chunks};
use crate::error::{SnapshotError, SnapshotFailure};
use crate::listing::FileStamp;
use crate::packs::PackStore;
use crate::scan::{Directory, Entry, EntryState, ScannedVolume};
use crate::shadow::ShadowDirectory;
use crate::tree_blob::{TREE_PREFIX, TreeReader, TreeWriter};

/// Compares `directory` recursively with the restic tree `id`, and marks each unchanged entry as
/// [`EntryState::Stored`].
pub(crate) fn mark_unchanged_entries(
    directory: &mut Directory,
    id: Id,
    packs: &PackStore,
) -> Result<(), SnapshotError> {
    let Some(mut tree) = TreeReader::open(packs, id)? else { return Ok(()) };
    let mut hash = Sha256::new();
    let mut subtrees = Vec::new();
    let mut entries = directory.entries.iter_mut().peekable();

    while let Some(node) = tree.next_node()? {
        hash_content(&mut hash, &node)?;
        let name = node.name();
        while entries.next_if(|entry| *entry.name < *name).is_some() {}
        let Some(entry) = entries.next_if(|entry| *entry.name == *name) else {
            directory.has_removals = true;
            continue;
        };

        if FileStamp::from(&node).fingerprint() == entry.fingerprint
            && node.content.iter().flatten().all(|chunk| packs.has_chunk(**chunk))
        {
            entry.state = EntryState::Stored;
        }
        if let Some(inner) = &mut entry.directory
            && let Some(subtree) = node.subtree
        {
            subtrees.push((inner, subtree));
        }
    }
    directory.stored = Some(id);
    directory.content_hash = hash.finalize().into();

    // Close this tree before descending, so that only one is in memory however deep the directories
    // are.
    drop(tree);
    for (inner, subtree) in subtrees {
        mark_unchanged_entries(inner, *subtree, packs)?;
    }
    Ok(())
}

fn hash_content(hash: &mut Sha256, node: &Node) -> Result<(), SnapshotError> {
    let Node { name, node_type, meta, content, .. } = node;
    let facts =
        (name, node_type, meta.mode, meta.uid, meta.gid, &meta.extended_attributes, content);
    hash.update(serde_json::to_vec(&facts).map_err(SnapshotError::encoding)?);
    Ok(())
}

/// Writes the volumes to the repository, and returns the ID of the root tree. `volumes` must be
/// sorted by name.
///
/// Captured entries are read from their copies in the shadow directory, and changed entries from
/// the volume itself. Afterwards, an entry is [`EntryState::Stored`] if a later write would be
/// detected, and otherwise [`EntryState::Changed`].
pub(crate) fn archive_volumes(
    volumes: &mut [ScannedVolume],
    phase: WriteActivity,
    packs: &mut PackStore,
) -> Result<Id, SnapshotFailure> {
    let mut root = TreeWriter::default();
    for volume in &mut *volumes {
        let count = volume.count_entries(|entry| matches!(entry.state, EntryState::Changed));
        let mut archiver = Archiver {
            packs,
            reader: NodeReader::new(&volume.root, phase, volume.trusts_times, count),
            shadow: &volume.shadow,
            zero_chunks: BTreeMap::new(),
        };
        let path = Path::new("");
        archiver
            .write_subtrees(&mut volume.tree, path)
            .map_err(SnapshotFailure::in_volume(&volume.name))?;
        archiver
            .write_nodes(&mut volume.tree, path, &mut root)
            .map_err(SnapshotFailure::in_volume(&volume.name))?;
    }

    let id = root.finish(packs)?;
    packs.flush()?;
    for volume in volumes {
        volume.tree.stored = Some(id);
    }
    Ok(id)
}

struct Archiver<'a> {
    packs: &'a mut PackStore,
    reader: NodeReader<'a>,
    shadow: &'a ShadowDirectory,
    /// The IDs of all-zero chunks, keyed by length in bytes, so that each is hashed only once.
    zero_chunks: BTreeMap<usize, Id>,
}

impl Archiver<'_> {
    /// Writes the trees that have changed below `directory`. Returns whether there were any.
    fn write_subtrees(
        &mut self,
        directory: &mut Directory,
        path: &Path,
    ) -> Result<bool, SnapshotError> {
        let mut has_written = false;
        for entry in &mut directory.entries {
            let Some(inner) = &mut entry.directory else { continue };
            let path = path.join(&*entry.name);
            let has_new_subtrees = self.write_subtrees(inner, &path)?;
            if has_new_subtrees || needs_new_tree(inner) {
                let mut tree = TreeWriter::default();
                self.write_nodes(inner, &path, &mut tree)?;
                inner.stored = Some(tree.finish(self.packs)?);
                has_written = true;
            }
        }
        Ok(has_written)
    }

    fn write_nodes(
        &mut self,
        directory: &mut Directory,
        path: &Path,
        tree: &mut TreeWriter,
    ) -> Result<(), SnapshotError> {
        let mut old_tree = match directory.stored {
            Some(id) => TreeReader::open(self.packs, id)?,
            None => None,
        };
        let mut hash = Sha256::new();
        for entry in &mut directory.entries {
            let node = match entry.state {
                EntryState::Stored => Some(find_node(old_tree.as_mut(), &entry.name)?),
                _ => self.write_entry(&path.join(&*entry.name), entry)?,
            };
            let Some(mut node) = node else { continue };

            node.subtree = entry.directory.as_ref().and_then(|inner| inner.stored).map(Into::into);
            hash_content(&mut hash, &node)?;
            tree.add(path, &node)?;
        }

        directory.content_hash = hash.finalize().into();
        directory.has_removals = false;
        Ok(())
    }

    /// Stores the content of an entry. Returns `None` if a running writer has removed or truncated
    /// it.
    fn write_entry(
        &mut self,
        path: &Path,
        entry: &mut Entry,
    ) -> Result<Option<Node>, SnapshotError> {
        let opened = match replace(&mut entry.state, EntryState::Changed) {
            EntryState::Captured(read) if read.node.meta.size == 0 => {
                Some(OpenNode { read: *read, file: None })
            }
            EntryState::Captured(read) => {
                let copy = File::open(self.shadow.path_of_copy(path))
                    .map_err(SnapshotError::file("read", path))?;
                Some(OpenNode { read: *read, file: Some(copy) })
            }
            _ => self.reader.open(path, entry)?,
        };
        let Some(OpenNode { read, file }) = opened else { return Ok(None) };

        let mut node = read.node;
        if let Some(file) = file {
            node.content = self.write_chunks(path, &file, node.meta.size)?;
            if node.content.is_none() {
                self.reader.tolerate_change(path)?;
                return Ok(None);
            }
        } else if node.is_file() {
            node.content = Some(Vec::new());
        }

        if read.is_settled {
            entry.state = EntryState::Stored;
        } else {
            // The file may still change unnoticed. Record a ctime that matches no real one, so that
            // the next snapshot reads it again. A restore never sets the ctime.
            node.meta.ctime = Some(Timestamp::now());
        }
        Ok(Some(node))
    }

    /// Stores the first `length` bytes of `file` and returns the IDs of their chunks, or `None` if
    /// the file is shorter.
    fn write_chunks(
        &mut self,
        path: &Path,
        file: &File,
        length: u64,
    ) -> Result<Option<Vec<DataId>>, SnapshotError> {
        let mut chunks = Chunks::new(file, length);
        let mut ids = Vec::new();
        loop {
            let id = match chunks.next_chunk() {
                // Split this chunk, because `rustic_core` cannot tell a chunk from a tree with the
                // same bytes.
                Ok(Some(Chunk::Data(data))) if data.starts_with(TREE_PREFIX) => {
                    ids.push(self.packs.add_chunk(&data[..1])?.into());
                    self.packs.add_chunk(&data[1..])?
                }
                Ok(Some(Chunk::Data(data))) => self.packs.add_chunk(data)?,
                Ok(Some(Chunk::Zeros(length))) => self.zero_chunk(length)?,
                Ok(None) => return Ok(Some(ids)),
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(None),
                Err(error) => return Err(SnapshotError::file("read", path)(error)),
            };
            ids.push(id.into());
        }
    }

    fn zero_chunk(&mut self, length: usize) -> Result<Id, SnapshotError> {
        if let Some(id) = self.zero_chunks.get(&length) {
            return Ok(*id);
        }
        let id = self.packs.add_chunk(&vec![0; length])?;
        self.zero_chunks.insert(length, id);
        Ok(id)
    }
}

/// Returns whether the directory's direct entries differ from its tree in the repository.
pub(crate) fn needs_new_tree(directory: &Directory) -> bool {
    directory.stored.is_none()
        || directory.has_removals
        || directory.entries.iter().any(|entry| !matches!(entry.state, EntryState::Stored))
}

/// Advances `tree` to the node called `name` and returns that node. Fails if the tree has no such
/// node.
fn find_node(tree: Option<&mut TreeReader>, name: &OsStr) -> Result<Node, SnapshotError> {
    if let Some(tree) = tree {
        while let Some(node) = tree.next_node()? {
            if node.name() == name {
                return Ok(node);
            }
        }
    }
    Err(SnapshotError::damaged("a file of the last snapshot is lost"))
}
