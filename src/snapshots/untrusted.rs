//! Checks on the content of a snapshot, which a worker or a container may have chosen (decision 46).

use rustic_core::repofile::{BlobType, Node};
use rustic_core::{IndexedFullStatus, Repository, TreeId};
use serde::{Deserialize, Serialize};

use crate::error::SnapshotError;
use crate::files::id_of;

/// `ModeSetuid` and `ModeSetgid` of Go's `io/fs`, in which restic stores modes.
const GO_SET_ID_BITS: u32 = (1 << 23) | (1 << 22);

/// Prefixes of the extended attributes that any owner of a file may set (xattr(7)).
const UNPRIVILEGED_ATTRIBUTES: [&str; 2] = ["user.", "system.posix_acl_"];

/// Whether unpacked files keep their setuid and setgid bits, capabilities and security labels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Privileges {
    /// For a snapshot whose author could run any program on this host anyway.
    Keep,
    Drop,
}

/// Removes what [`Privileges`] lists. Returns `false` if the node had none of it.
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
/// `rustic_core` trusts the index here. An owner can add index files at any time, so without this check it
/// could change the snapshots that it took before it was compromised.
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
