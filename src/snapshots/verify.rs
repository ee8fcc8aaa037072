//! Checks for the cases in which `rustic_core` would drop data without an error.

use std::collections::BTreeSet;

use rustic_core::repofile::{BlobType, IndexFile, IndexId};
use rustic_core::{Id, IndexedFullStatus, Open, Repository, TreeId};

use crate::error::SnapshotError;
use crate::files::id_of;
use crate::untrusted::verify_tree;

/// Fails if a chunk has the same ID as a tree. A prune or a copy would keep only one of the two.
pub(crate) fn check_distinct_ids(repository: &Repository<impl Open>) -> Result<(), SnapshotError> {
    let mut trees = BTreeSet::new();
    visit_index(repository, BlobType::Tree, |id| {
        trees.insert(id);
        Ok(())
    })?;

    visit_index(repository, BlobType::Data, |id| {
        if trees.contains(&id) {
            return Err(SnapshotError::damaged(
                "its owner has sent a file with the id of a directory",
            ));
        }
        Ok(())
    })
}

/// Reads the whole repository, and fails unless every snapshot has all of its trees and chunks.
pub(crate) fn verify_snapshots(
    repository: &Repository<IndexedFullStatus>,
) -> Result<(), SnapshotError> {
    let roots = repository.get_all_snapshots()?.iter().map(|snapshot| snapshot.tree).collect();
    verify_trees(repository, roots)?;

    visit_index(repository, BlobType::Data, |id| {
        let id = id.to_hex();
        if id_of(&repository.cat_blob(BlobType::Data, &id)?) != *id {
            return Err(SnapshotError::damaged("a chunk does not match its hash"));
        }
        Ok(())
    })
}

/// Fails unless the index has all trees and chunks below the `pending` trees.
pub(crate) fn verify_trees(
    repository: &Repository<IndexedFullStatus>,
    mut pending: Vec<TreeId>,
) -> Result<(), SnapshotError> {
    let mut seen = BTreeSet::<Id>::new();
    while let Some(tree) = pending.pop() {
        if !seen.insert(*tree) {
            continue;
        }
        verify_tree(repository, tree)?;
        for node in repository.get_tree(&tree)?.nodes {
            pending.extend(node.subtree);
            for chunk in node.content.iter().flatten() {
                repository.get_index_entry(chunk)?;
            }
        }
    }
    Ok(())
}

/// Calls `visit` with the ID of each blob of one type, pack by pack.
fn visit_index(
    repository: &Repository<impl Open>,
    kind: BlobType,
    mut visit: impl FnMut(Id) -> Result<(), SnapshotError>,
) -> Result<(), SnapshotError> {
    for id in repository.list::<IndexId>()? {
        // Every field is named, so that a list that `rustic_core` adds cannot go unchecked.
        let IndexFile { packs, packs_to_delete, packs_to_recover, supersedes: _ } =
            repository.get_file(&id)?;
        for pack in packs.iter().chain(&packs_to_delete).chain(&packs_to_recover) {
            for blob in pack.blobs.iter().filter(|blob| blob.tpe == kind) {
                visit(*blob.id)?;
            }
        }
    }
    Ok(())
}
