//! Defends against malicious snapshots, whose contents a worker or a container may have chosen.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use rustic_core::repofile::{BlobType, Node};
use rustic_core::{IndexedFullStatus, Repository, TreeId};
use serde::{Deserialize, Serialize};

use crate::error::SnapshotError;
use crate::files::{FileKind, LocalRepository, RepositoryFiles, id_of};

/// The bits `ModeSetuid` and `ModeSetgid` of Go's `io/fs`, the format in which restic stores file
/// modes.
const GO_SET_ID_BITS: u32 = (1 << 23) | (1 << 22);

/// Prefixes of the extended attributes that any owner of a file may set (xattr(7)).
const UNPRIVILEGED_ATTRIBUTES: [&str; 2] = ["user.", "system.posix_acl_"];

/// The number of bytes that a prune or copy may write even if the source repository is empty.
const REWRITE_BYTES_MIN: u64 = 1 << 20;

/// Whether unpacked files keep their setuid and setgid bits, capabilities and security labels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PrivilegePolicy {
    /// Keep them. Use this only if the snapshot's author could run any command on this host anyway.
    Keep,
    /// Remove them, because the snapshot's author is not trusted with root access to this host.
    Drop,
}

/// Removes setuid and setgid bits and privileged extended attributes from `node`. Returns whether
/// it had any.
pub(crate) fn drop_privileges(node: &mut Node) -> bool {
    let old_mode = node.meta.mode;
    // On a directory, setgid only chooses the group of new files.
    if !node.is_dir() {
        node.meta.mode = old_mode.map(|mode| mode & !GO_SET_ID_BITS);
    }

    let attributes = &mut node.meta.extended_attributes;
    let old_count = attributes.len();
    attributes.retain(|attribute| {
        UNPRIVILEGED_ATTRIBUTES.iter().any(|prefix| attribute.name.starts_with(prefix))
    });

    attributes.len() < old_count || node.meta.mode != old_mode
}

/// Checks that a directory's listing has the hash by which the snapshot refers to it.
///
/// `rustic_core` trusts the index here. An owner can add index files at any time, so without this
/// check it could change the snapshots that it took before it was compromised.
pub(crate) fn verify_tree(
    repository: &Repository<IndexedFullStatus>,
    tree: TreeId,
) -> Result<(), SnapshotError> {
    let id = tree.to_hex();
    if id_of(&repository.cat_blob(BlobType::Tree, &id)?) != *id {
        return Err(SnapshotError::Damaged("a directory does not match its hash".to_owned()));
    }
    Ok(())
}

/// The repository that a prune or a copy writes to. It rejects further writes once their total is
/// slightly above the size of the source repository.
///
/// A forged index can list the same bytes under any number of IDs. Writing each of them would fill
/// the disk.
pub(crate) struct RewriteTarget {
    target: LocalRepository,
    bytes_max: u64,
    written_bytes: AtomicU64,
}

impl RewriteTarget {
    pub(crate) fn new(
        source: &LocalRepository,
        target: LocalRepository,
    ) -> Result<Self, SnapshotError> {
        let mut bytes = 0;
        for kind in [FileKind::Index, FileKind::Snapshot, FileKind::Pack] {
            let files = source.list(kind).map_err(SnapshotError::file("list", &source.0))?;
            bytes += files.iter().map(|(_, size)| u64::from(*size)).sum::<u64>();
        }

        // A copy compresses the data again, which may give a larger result.
        let bytes_max = REWRITE_BYTES_MIN + bytes + bytes / 4;
        Ok(Self { target, bytes_max, written_bytes: AtomicU64::new(0) })
    }
}

impl RepositoryFiles for RewriteTarget {
    fn list(&self, kind: FileKind) -> io::Result<Vec<(String, u32)>> {
        self.target.list(kind)
    }

    fn read(&self, kind: FileKind, id: &str) -> io::Result<Bytes> {
        self.target.read(kind, id)
    }

    fn write(&self, kind: FileKind, id: &str, content: Bytes) -> io::Result<()> {
        let bytes = content.len() as u64;
        if self.written_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > self.bytes_max {
            return Err(io::Error::other(
                "the repository's index lists more data than the repository contains",
            ));
        }
        self.target.write(kind, id, content)
    }

    fn remove(&self, kind: FileKind, id: &str) -> io::Result<()> {
        self.target.remove(kind, id)
    }
}
