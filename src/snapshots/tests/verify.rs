//! Tests repositories from which a prune or a change of the key could silently drop data.

use std::collections::BTreeMap;
use std::fs;

use super::{Fixture, PASSWORD};
use crate::packs::PackStore;
use crate::{FileKind, LocalRepository, RepositoryFiles as _, SnapshotError};

const EMPTY_TREE: &[u8] = b"{\"nodes\":[\n]}\n";

fn rekey(fixture: &Fixture, id: &str) -> Result<BTreeMap<String, String>, SnapshotError> {
    let target = LocalRepository(fixture.root.path().join("rekeyed"));
    fixture.link.directory.copy_with_new_key(PASSWORD, &[id.to_owned()].into(), target, "new")
}

/// Adds a chunk with an index file of its own.
fn add_chunk(fixture: &Fixture, content: &[u8]) {
    let snapshot_repository = fixture.repository();
    let added = snapshot_repository.with_open(|repository| {
        let mut packs = PackStore::open(&repository, snapshot_repository.backend())?;
        packs.add_chunk(content)?;
        packs.flush()
    });
    added.unwrap();
}

#[test]
fn file_with_the_bytes_of_a_tree_survives_a_prune_and_a_new_key() {
    let mut fixture = Fixture::new();
    fs::create_dir(fixture.volume.join("empty")).unwrap();
    fixture.write("file", EMPTY_TREE);
    let snapshot = fixture.take();

    fixture.link.directory.prune(PASSWORD, &[snapshot.id.clone()].into(), true).unwrap();
    rekey(&fixture, &snapshot.id).unwrap();

    assert_eq!(fs::read(fixture.unpack(&snapshot).join("file")).unwrap(), EMPTY_TREE);
}

#[test]
fn store_in_which_a_chunk_has_the_id_of_a_tree_is_left_alone() {
    let mut fixture = Fixture::new();
    fs::create_dir(fixture.volume.join("empty")).unwrap();
    let snapshot = fixture.take();
    add_chunk(&fixture, EMPTY_TREE);

    assert!(fixture.link.directory.prune(PASSWORD, &[snapshot.id.clone()].into(), true).is_err());
    assert!(rekey(&fixture, &snapshot.id).is_err());
    assert!(fixture.unpack(&snapshot).join("empty").is_dir());
}

#[test]
fn store_that_has_lost_an_index_file_gets_no_new_key() {
    let mut fixture = Fixture::new();
    add_chunk(&fixture, b"rows");
    let (index, _) = fixture.link.directory.list(FileKind::Index).unwrap().remove(0);
    fixture.write("table", "rows");
    let snapshot = fixture.take();
    fixture.link.directory.remove(FileKind::Index, &index).unwrap();

    assert!(matches!(rekey(&fixture, &snapshot.id), Err(SnapshotError::Damaged(_))));
}
