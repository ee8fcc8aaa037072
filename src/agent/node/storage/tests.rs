use raptor_model::Timestamp;
use raptor_model::identity::testing::key;
use raptor_store::document::testing::{genesis, set};
use raptor_store::document::{Document, OpenedStore};

use super::*;

fn open(directory: &std::path::Path) -> OpenedStore {
    DocumentStore::open(&directory.join("document"), &genesis(&key(1)), key(1).node_id()).unwrap()
}

fn handle_all(mut worker: StorageWorker, mut queue: mpsc::UnboundedReceiver<StorageJob>) {
    while let Ok(job) = queue.try_recv() {
        worker.handle(job, &mut queue);
    }
}

/// Runs the worker with all `jobs` queued, and returns their results.
fn work(directory: &std::path::Path, jobs: Vec<StorageJob>) -> Vec<Outcome> {
    let OpenedStore { mut store, document, .. } = open(directory);
    store.rewrite(&document.snapshot()).unwrap();
    let (outcomes, mut receiver) = mpsc::unbounded_channel();
    let (sender, queue) = mpsc::unbounded_channel();
    for job in jobs {
        sender.send(job).unwrap();
    }
    drop(sender);
    let home = Home::new(directory);
    std::fs::create_dir_all(home.agent_directory()).unwrap();
    handle_all(StorageWorker::new(store, home, outcomes, Arc::default()), queue);
    std::iter::from_fn(|| receiver.try_recv().ok()).map(outcome).collect()
}

fn batch(document: &mut Document, path: &str, value: &str) -> Batch {
    document.write(&key(1), Timestamp::default(), "", &[set(path, value)]).unwrap().unwrap()
}

/// A [`StorageResult`] that can be compared.
#[derive(Debug, Clone, PartialEq)]
enum Outcome {
    Appended { is_rewrite_due: bool },
    Rewritten,
}

fn outcome(result: StorageResult) -> Outcome {
    match result {
        StorageResult::Appended { outcome: Ok(()), is_rewrite_due } => stored(is_rewrite_due),
        StorageResult::Rewritten(Ok(())) => Outcome::Rewritten,
        failed => panic!("{failed:?}"),
    }
}

fn stored(is_rewrite_due: bool) -> Outcome {
    Outcome::Appended { is_rewrite_due }
}

#[test]
fn what_waits_around_a_rewrite_is_there_afterwards() {
    let directory = tempfile::tempdir().unwrap();
    let mut document = Document::new(genesis(&key(1)), key(1).node_id());
    let long = "x".repeat(600_000);
    let before = vec![
        batch(&mut document, "config.a", &long),
        batch(&mut document, "config.b", &long),
        batch(&mut document, "config.a", "short"),
    ];
    let snapshot = document.snapshot();
    let after = batch(&mut document, "config.after", "1");
    let jobs = vec![
        StorageJob::Append { batches: before, attempt: 0 },
        StorageJob::Rewrite { snapshot, attempt: 0 },
        StorageJob::Append { batches: vec![after], attempt: 0 },
        StorageJob::Export(document.text()),
    ];
    assert_eq!(work(directory.path(), jobs), [stored(true), Outcome::Rewritten, stored(false)]);
    let opened = open(directory.path());
    assert_eq!(opened.document.value(), document.value());
    assert!(opened.notes.is_empty(), "{:?}", opened.notes);
    assert!(Home::new(directory.path()).exported_settings_file().exists());
}

#[test]
fn each_append_in_a_group_gets_its_own_response() {
    let directory = tempfile::tempdir().unwrap();
    let mut document = Document::new(genesis(&key(1)), key(1).node_id());
    let jobs = (0..=GROUP_COMMIT_MAX * 2)
        .map(|index| batch(&mut document, "config.a", &index.to_string()))
        .map(|batch| StorageJob::Append { batches: vec![batch], attempt: 0 })
        .collect();
    assert_eq!(work(directory.path(), jobs), vec![stored(false); GROUP_COMMIT_MAX * 2 + 1]);
    assert_eq!(open(directory.path()).document.value(), document.value());
}

#[test]
fn what_builds_on_a_refused_change_is_refused_until_the_agent_goes_on() {
    let directory = tempfile::tempdir().unwrap();
    let (outcomes, mut receiver) = mpsc::unbounded_channel();
    let home = Home::new(directory.path());
    let OpenedStore { mut store, document, .. } = open(directory.path());
    store.rewrite(&document.snapshot()).unwrap();
    let mut worker = StorageWorker::new(store, home, outcomes, Arc::default());
    worker.refused = Some(3);
    let mut document = Document::new(genesis(&key(1)), key(1).node_id());
    let batches = vec![batch(&mut document, "config.a", "1")];
    let (sender, queue) = mpsc::unbounded_channel();
    sender.send(StorageJob::Append { batches: batches.clone(), attempt: 3 }).unwrap();
    sender.send(StorageJob::Append { batches, attempt: 4 }).unwrap();
    drop(sender);
    handle_all(worker, queue);
    assert!(matches!(receiver.try_recv(), Ok(StorageResult::Appended { outcome: Err(_), .. })));
    assert_eq!(receiver.try_recv().map(outcome), Ok(stored(false)));
}

#[test]
fn one_export_and_one_rewrite_wait_at_most() {
    let (jobs, queue) = mpsc::unbounded_channel();
    let storage =
        Storage { jobs, attempt: 0, waiting: Arc::default(), _worker: QueueThread::default() };
    let document = Document::new(genesis(&key(1)), key(1).node_id());
    assert!(storage.export_settings(|| document.text()));
    assert!(!storage.export_settings(|| unreachable!("it is not asked for")));
    storage.rewrite_log(|| document.snapshot());
    storage.rewrite_log(|| unreachable!("it is not asked for"));
    assert_eq!(queue.len(), 2);
}

#[test]
fn saved_peers_are_loaded_and_damaged_peer_files_are_ignored() {
    let directory = tempfile::tempdir().unwrap();
    let home = Home::new(directory.path());
    std::fs::create_dir(home.agent_directory()).unwrap();
    assert!(load_peers(&home).is_empty());
    let mut counter = 0u64;
    let key = raptor_model::SecretKey::generate(|seed| {
        counter += 1;
        seed[..8].copy_from_slice(&counter.to_le_bytes());
    });
    let endpoints = vec!["192.0.2.1:4863".parse().unwrap()];
    let peers = vec![BootstrapPeer { id: key.node_id(), endpoints }];
    save_peers(&home, PeerCache { peers: peers.clone(), ..PeerCache::default() }).unwrap();
    assert_eq!(load_peers(&home), peers);
    for damaged in ["", "{", r#"{"version":2,"peers":[]}"#] {
        std::fs::write(home.peers_file(), damaged).unwrap();
        assert!(load_peers(&home).is_empty(), "{damaged}");
    }
}
