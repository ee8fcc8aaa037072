//! Tests that the document's files survive interrupted writes, damage and full disks.

use std::collections::BTreeSet;
use std::io;

use raptor_model::identity::testing::key;
use raptor_model::{SecretKey, Timestamp};

use super::*;
use crate::document::testing::{genesis, set};

fn open(directory: &Path) -> OpenedStore {
    DocumentStore::open(directory, &genesis(&key(1)), key(1).node_id()).unwrap()
}

fn write(store: &mut DocumentStore, document: &mut Document, path: &str, value: u64) -> Batch {
    let changes = [set(path, value)];
    let batch = document.write(&key(1), Timestamp::default(), "", &changes).unwrap().unwrap();
    store.append(&[vec![batch.clone()]]).unwrap();
    document.commit(std::slice::from_ref(&batch));
    batch
}

/// Returns a store and its document after `count` writes to different keys.
fn store_of(count: u64) -> (tempfile::TempDir, DocumentStore, Document) {
    let directory = tempfile::tempdir().unwrap();
    let OpenedStore { mut store, mut document, notes } = open(directory.path());
    assert!(notes.is_empty());
    for index in 0..count {
        write(&mut store, &mut document, &format!("config.k{index}"), index);
    }
    (directory, store, document)
}

fn ids(document: &Document) -> BTreeSet<String> {
    document.saved_batches().map(|batch| batch.id().to_string()).collect()
}

#[test]
fn acknowledged_writes_are_kept_when_the_store_is_reopened() {
    let (directory, store, document) = store_of(5);
    drop(store);
    let OpenedStore { mut store, document: mut again, notes } = open(directory.path());
    assert!(notes.is_empty(), "{notes:?}");
    assert_eq!((again.value(), again.digest()), (document.value(), document.digest()));
    write(&mut store, &mut again, "config.more", 1);
    assert_eq!(open(directory.path()).document.value(), again.value());
    let other = Genesis { nonce: 9, ..genesis(&key(1)) };
    let error = DocumentStore::open(directory.path(), &other, key(1).node_id()).unwrap_err();
    assert!(matches!(error, DocumentStoreError::OtherCluster { .. }), "{error}");
}

#[test]
fn old_file_takes_no_writes_once_a_failed_rewrite_has_left_a_newer_one() {
    let (directory, mut store, document) = store_of(1);

    // A directory makes the rewrite fail while the path of the next generation exists.
    let next = path_of(directory.path(), 2);
    fs::create_dir(&next).unwrap();
    assert!(store.rewrite(&document.snapshot()).is_err());
    assert!(matches!(store.append(&[batches(&key(1))]), Err(DocumentStoreError::Broken { .. })));

    fs::remove_dir(&next).unwrap();
    store.rewrite(&document.snapshot()).unwrap();
    assert!(!store.is_broken);
}

#[test]
fn a_file_cut_at_any_byte_keeps_all_records_before_and_goes_on() {
    let (directory, store, document) = store_of(4);
    drop(store);
    let path = path_of(directory.path(), 1);
    let content = fs::read(&path).unwrap();
    let sizes: Vec<usize> =
        document.saved_batches().map(|batch| batch.bytes().len() + 13).collect();
    for cut in HEADER_LENGTH..content.len() {
        fs::write(&path, &content[..cut]).unwrap();
        let OpenedStore { mut store, document: mut shorter, notes } = open(directory.path());
        let mut end = HEADER_LENGTH;
        let whole = sizes.iter().take_while(|size| {
            end += **size;
            end <= cut
        });
        let whole = whole.count();
        assert_eq!(shorter.len(), whole, "cut at {cut}");
        let is_clean = HEADER_LENGTH + sizes[..whole].iter().sum::<usize>() == cut;
        assert_eq!(notes.is_empty(), is_clean, "cut at {cut}: {notes:?}");
        write(&mut store, &mut shorter, "config.after", cut as u64);
        let again = open(directory.path());
        assert_eq!(again.document.value(), shorter.value(), "cut at {cut}");
        assert!(again.notes.is_empty());
        for file in fs::read_dir(directory.path()).unwrap() {
            fs::remove_file(file.unwrap().path()).unwrap();
        }
    }
}

#[test]
fn a_flipped_bit_anywhere_costs_at_most_the_record_it_hits() {
    let (directory, store, document) = store_of(3);
    drop(store);
    let content = fs::read(path_of(directory.path(), 1)).unwrap();
    for index in 0..content.len() {
        let fresh = tempfile::tempdir().unwrap();
        let mut flipped = content.clone();
        flipped[index] ^= 0x01;
        fs::write(path_of(fresh.path(), 1), &flipped).unwrap();
        let opened = open(fresh.path());
        assert!(opened.document.len() + 1 >= document.len(), "flip at {index}");
        assert!(ids(&opened.document).is_subset(&ids(&document)));
        assert!(!opened.notes.is_empty(), "flip at {index}");
        // The damage is reported until the caller confirms that nothing is missing.
        let again = open(fresh.path());
        assert_eq!(ids(&again.document), ids(&opened.document));
        assert!(matches!(again.notes[..], [RepairNote::Damaged { .. }]), "{:?}", again.notes);
        again.store.remove_damaged_copies();
        assert!(open(fresh.path()).notes.is_empty());
    }
}

#[test]
fn a_lone_member_repairs_its_file_from_the_one_before() {
    let (directory, mut store, mut document) = store_of(3);
    store.rewrite(&document.snapshot()).unwrap();
    write(&mut store, &mut document, "config.later", 1);
    drop(store);
    let path = path_of(directory.path(), 2);
    let content = fs::read(&path).unwrap();
    let first_records =
        content.len() - (document.saved_batches().last().unwrap().bytes().len() + 13);
    for index in (0..first_records).step_by(7) {
        let fresh = tempfile::tempdir().unwrap();
        fs::copy(path_of(directory.path(), 1), path_of(fresh.path(), 1)).unwrap();
        let mut flipped = content.clone();
        flipped[index] ^= 0x80;
        fs::write(path_of(fresh.path(), 2), &flipped).unwrap();
        let opened = open(fresh.path());
        assert_eq!(opened.document.value(), document.value(), "flip at {index}");
        assert_eq!(opened.notes.len(), 1);
    }
    fs::remove_file(&path).unwrap();
    assert_eq!(open(directory.path()).document.len(), 3);
}

#[test]
fn an_interrupted_group_is_not_there_at_all() {
    let (directory, mut store, document) = store_of(1);
    let start = fs::read(path_of(directory.path(), 1)).unwrap().len();
    let batch = |index: u64| {
        let mut document = Document::new(genesis(&key(1)), key(1).node_id());
        let changes = [set(&format!("config.g{index}"), 1)];
        document.write(&key(1), Timestamp::default(), "", &changes).unwrap().unwrap()
    };
    store.append(&[vec![batch(1), batch(2), batch(3)]]).unwrap();
    drop(store);
    let path = path_of(directory.path(), 1);
    let content = fs::read(&path).unwrap();
    for cut in start..content.len() {
        fs::write(&path, &content[..cut]).unwrap();
        assert_eq!(open(directory.path()).document.value(), document.value(), "cut at {cut}");
    }
    fs::write(&path, &content).unwrap();
    assert_eq!(open(directory.path()).document.len(), 4);
}

#[test]
fn a_newer_version_is_left_alone() {
    let (directory, store, _) = store_of(1);
    drop(store);
    let path = path_of(directory.path(), 1);
    let mut content = fs::read(&path).unwrap();
    content[8] = 2;
    let checksum = crc32fast::hash(&content[..28]).to_le_bytes();
    content[28..32].copy_from_slice(&checksum);
    fs::write(&path, &content).unwrap();
    let error = DocumentStore::open(directory.path(), &genesis(&key(1)), key(1).node_id());
    assert!(matches!(error.unwrap_err(), DocumentStoreError::Newer { version: 2, .. }));
    assert_eq!(fs::read(&path).unwrap(), content);
}

#[test]
fn the_file_stays_small_and_the_last_but_one_is_kept() {
    let (directory, mut store, mut document) = store_of(0);
    let mut rewrites = 0;
    for index in 0..40 {
        let text = format!("{index}").repeat(50_000);
        let changes = [set("config.k", text)];
        let batch = document.write(&key(1), Timestamp::default(), "", &changes).unwrap().unwrap();
        store.append(&[vec![batch.clone()]]).unwrap();
        document.commit(&[batch]);
        if store.is_rewrite_due() {
            store.rewrite(&document.snapshot()).unwrap();
            rewrites += 1;
        }
    }
    assert!((3..6).contains(&rewrites), "{rewrites}");
    assert_eq!(generations(directory.path()).len(), 2);
    assert!(store.verify_current_file().unwrap());
    fs::write(path_of(directory.path(), store.generation), b"gone").unwrap();
    assert!(!store.verify_current_file().unwrap() && store.is_rewrite_due());
    store.rewrite(&document.snapshot()).unwrap();
    assert_eq!(open(directory.path()).document.digest(), document.digest());
}

/// An in-memory file that has a limited capacity, and whose flush can fail.
#[derive(Debug, Default)]
struct SmallDisk {
    content: Vec<u8>,
    capacity: usize,
    flush_fails: bool,
}

impl DiskFile for SmallDisk {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        let fits = bytes.len().min(self.capacity - self.content.len());
        self.content.extend_from_slice(&bytes[..fits]);
        if fits < bytes.len() { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    fn flush_to_disk(&mut self) -> io::Result<()> {
        if self.flush_fails { Err(io::Error::other("bad sector")) } else { Ok(()) }
    }

    fn truncate(&mut self, length: u64) -> io::Result<()> {
        self.content.truncate(usize::try_from(length).unwrap());
        Ok(())
    }
}

fn store_on(disk: SmallDisk) -> DocumentStore<SmallDisk> {
    DocumentStore {
        directory: PathBuf::from("/"),
        cluster: genesis(&key(1)).cluster_id(),
        generation: 1,
        file: disk,
        length: 0,
        initial_length: 0,
        is_broken: false,
    }
}

fn batches(key: &SecretKey) -> Vec<Batch> {
    let mut document = Document::new(genesis(key), key.node_id());
    let mut write = |index: u64| {
        let changes = [set(&format!("config.k{index}"), 1)];
        document.write(key, Timestamp::default(), "", &changes).unwrap().unwrap()
    };
    (0..3).map(&mut write).collect()
}

#[test]
fn full_disk_is_reported_and_leaves_no_partial_record() {
    let batches = batches(&key(1));
    let size = batches[0].bytes().len() + 13;
    for capacity in 0..3 * size {
        let mut store = store_on(SmallDisk { capacity, ..SmallDisk::default() });
        for batch in &batches {
            let is_stored = store.append(&[vec![batch.clone()]]).is_ok();
            assert_eq!(
                is_stored,
                store.file.content.len() as u64 == store.length && {
                    record::scan(&store.file.content, 0).batches.contains(batch)
                }
            );
        }
        assert_eq!(record::scan(&store.file.content, 0).batches, batches[..capacity / size]);
        store.file.capacity = usize::MAX;
        store.append(&[batches[..1].to_vec()]).unwrap();
    }
}

#[test]
fn a_file_is_not_used_after_a_failed_flush() {
    let batches = batches(&key(1));
    let disk = SmallDisk { capacity: usize::MAX, flush_fails: true, ..SmallDisk::default() };
    let mut store = store_on(disk);
    assert!(store.append(std::slice::from_ref(&batches)).is_err());
    store.file.flush_fails = false;
    assert!(matches!(store.append(&[batches]), Err(DocumentStoreError::Broken { .. })));
    assert!(store.is_broken && store.is_rewrite_due());
}

#[test]
fn arbitrary_bytes_never_panic() {
    bolero::check!().with_iterations(2000).for_each(|bytes: &[u8]| {
        record::scan(bytes, 0);
    });
}
