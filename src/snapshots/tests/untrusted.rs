//! Tests snapshots that a compromised owner has forged.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use aes256ctr_poly1305aes::Aes256CtrPoly1305Aes;
use aes256ctr_poly1305aes::aead::Aead as _;
use rustic_core::repofile::{MasterKey, Metadata, Node, NodeType, SnapshotFile};
use rustic_core::{BackupOptions, FileType};
use serde_json::json;

use super::{Fixture, Forged};
use crate::files::id_of;
use crate::untrusted::RewriteTarget;
use crate::verify::check_distinct_ids;
use crate::{FileKind, LocalRepository, PrivilegePolicy, RepositoryFiles as _, SnapshotError};

fn forge(fixture: &Fixture, nodes: Vec<(&'static str, Node)>) -> SnapshotFile {
    let forged = fixture.repository().with_open(|repository| {
        let options = BackupOptions::default();
        let repository = repository.to_indexed_ids()?;
        Ok(repository.archive(
            &options,
            &Forged(nodes),
            SnapshotFile::default(),
            &["/db".into()],
        )?)
    });
    forged.unwrap()
}

fn entry(name: &'static str, kind: NodeType) -> (&'static str, Node) {
    (name, Node::new_node(name.as_ref(), kind, Metadata::default()))
}

#[test]
fn snapshot_of_a_worker_brings_no_setuid_program_and_no_device() {
    let fixture = Fixture::new();
    let (name, mut program) = entry("program", NodeType::File);
    program.meta.mode = Some((1 << 23) | (1 << 22) | 0o755);
    let attributes = json!([{"name": "trusted.mark", "value": "AA=="}]);
    program.meta.extended_attributes = serde_json::from_value(attributes).unwrap();
    let nodes = vec![entry("disk", NodeType::Dev { device: 0x800 }), (name, program)];
    let id = forge(&fixture, nodes).id.to_hex();

    let copy = &fixture.volume;
    let warnings = fixture
        .repository()
        .unpack_over(None, &id, "db", copy, PrivilegePolicy::Drop.into())
        .unwrap();

    assert_eq!(warnings.len(), 2, "{warnings:?}");
    assert!(!copy.join("disk").exists());
    assert_eq!(copy.join(name).metadata().unwrap().mode() & 0o7777, 0o755);
    assert!(rustix::fs::getxattr(copy.join(name), "trusted.mark", &mut [0; 4]).is_err());
}

/// Encrypts `index` with the repository's key, and stores it as an index file.
fn write_index(fixture: &Fixture, key: &MasterKey, index: &str) {
    let key = [&key.encrypt[..], &key.mac.k[..], &key.mac.r[..]].concat();
    let cipher = Aes256CtrPoly1305Aes::new(key.as_slice().into());
    let nonce = [1; 16];
    let sealed = cipher.encrypt(&nonce.into(), index.as_bytes()).unwrap();
    let file = [nonce.to_vec(), sealed].concat();
    fixture.link.directory.write(FileKind::Index, &id_of(&file), file.into()).unwrap();
}

#[test]
fn chunk_with_the_id_of_a_tree_is_found_in_every_list_of_an_index() {
    for list in ["packs", "packs_to_delete", "packs_to_recover"] {
        let fixture = Fixture::new();
        let tree = forge(&fixture, vec![entry("honest", NodeType::File)]).tree;
        let chunk = json!({"id": tree, "type": "data", "offset": 0, "length": 32});
        let mut index = json!({"packs": []});
        index[list] = json!([{"id": "1".repeat(64), "blobs": [chunk]}]);

        let checked = fixture.repository().with_open(|repository| {
            check_distinct_ids(&repository).unwrap();
            write_index(&fixture, &repository.key(), &index.to_string());
            check_distinct_ids(&repository)
        });

        let error = checked.expect_err(list).to_string();
        assert!(error.contains("a file with the id of a directory"), "{list}: {error}");
    }
}

#[test]
fn forged_index_cannot_change_an_earlier_snapshot() {
    let fixture = Fixture::new();
    let honest = forge(&fixture, vec![entry("honest", NodeType::File)]);
    let forged = forge(&fixture, vec![entry("forged", NodeType::File)]);

    // Rewrite the index, so that the honest snapshot's tree leads to the forged tree.
    let files = &fixture.link.directory;
    let rewritten = fixture.repository().with_open(|repository| {
        for (id, _) in files.list(FileKind::Index).unwrap() {
            let index = String::from_utf8_lossy(&repository.cat_file(FileType::Index, &id)?)
                .replace(&*honest.tree.to_hex(), &"1".repeat(64))
                .replace(&*forged.tree.to_hex(), &honest.tree.to_hex());
            write_index(&fixture, &repository.key(), &index);
            files.remove(FileKind::Index, &id).unwrap();
        }
        Ok(())
    });
    rewritten.unwrap();

    let error =
        fixture.repository().unpack(&honest.id.to_hex(), "db", &fixture.volume).unwrap_err();
    assert!(matches!(&error, SnapshotError::Damaged(reason) if reason.contains("hash")), "{error}");
    assert_eq!(fs::read_dir(&fixture.volume).unwrap().count(), 0);
}

#[test]
fn rewrite_of_a_store_cannot_multiply_its_size() {
    let directory = tempfile::tempdir().unwrap();
    let repository = LocalRepository(directory.path().join("repository"));
    let pack = bytes::Bytes::from(vec![0_u8; 2 << 20]);
    let id = id_of(&pack);
    repository.write(FileKind::Pack, &id, pack.clone()).unwrap();

    let target = RewriteTarget::new(&repository, repository.clone()).unwrap();

    target.write(FileKind::Pack, &id, pack.clone()).unwrap();
    target.write(FileKind::Pack, &id, pack).unwrap_err();
}
