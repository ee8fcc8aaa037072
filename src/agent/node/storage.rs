//! Writes the agent's state to disk. A separate thread does all writing, so that a slow disk never
//! delays a heartbeat.
//!
//! `agent/peers.json` has the last endpoints of the other members. Otherwise they are only in
//! memory, and a cluster whose agents all stopped at once could not reconnect.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use raptor_api::BootstrapPeer;
use raptor_api::error::format_error_chain;
use raptor_machines::config::Home;
use raptor_model::{Json, Timestamp};
use raptor_planner::nearby_workers::NearbyWorkers;
use raptor_store::document::store::{self, HistoryLimits, HistoryWriter};
use raptor_store::document::{Batch, DocumentStore, DocumentStoreError, HistoryEntry, Snapshot};
use raptor_sys::clock::wall_clock;
use raptor_sys::files::{FileError, read_bounded, write_atomic};
use raptor_sys::task::QueueThread;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};

use crate::net::interface::ProtectedIpv4;

const VERSION: u32 = 1;

/// The maximum number of members whose endpoints are saved. Among that many, some will still have
/// their old address.
pub(super) const PEERS_MAX: usize = 1_000;

const SIZE_MAX: u64 = 4 * 1024 * 1024;

#[derive(Debug, Default, Serialize, Deserialize)]
struct PeersFile {
    version: u32,
    peers: Vec<BootstrapPeer>,
    #[serde(default)]
    ipv4: ProtectedIpv4,
    #[serde(default, skip_serializing_if = "NearbyWorkers::is_empty")]
    nearby_workers: NearbyWorkers,
}

/// Loads the saved members. The file is optional: if it is missing, damaged or newer than this
/// version, the result is empty.
pub(crate) fn load_peers(home: &Home) -> Vec<BootstrapPeer> {
    load(home).peers
}

pub(crate) fn load_protected_ipv4(home: &Home) -> ProtectedIpv4 {
    load(home).ipv4
}

pub(super) fn load_nearby_workers(home: &Home) -> NearbyWorkers {
    load(home).nearby_workers
}

fn load(home: &Home) -> PeersFile {
    let path = home.peers_file();
    if !path.exists() {
        return PeersFile::default();
    }
    let read = read_bounded(&path, SIZE_MAX).ok();
    let file = read.and_then(|text| serde_json::from_slice::<PeersFile>(&text).ok());
    let Some(mut file) = file.filter(|file| file.version == VERSION) else {
        tracing::warn!(path = %path.display(), "file ignored, because it is not valid");
        return PeersFile::default();
    };
    file.peers.truncate(PEERS_MAX);
    file
}

pub(crate) fn peers_written_at(home: &Home) -> Option<Timestamp> {
    let written = std::fs::metadata(home.peers_file()).and_then(|metadata| metadata.modified());
    written.ok().map(Timestamp::from)
}

fn save_peers(home: &Home, cache: PeerCache) -> Result<(), FileError> {
    let PeerCache { peers, ipv4, nearby_workers } = cache;
    // Encoding cannot fail, and an empty file would be ignored.
    let file = PeersFile { version: VERSION, peers, ipv4, nearby_workers };
    write_atomic(&home.peers_file(), &serde_json::to_vec(&file).unwrap_or_default())
}

/// The contents of `agent/peers.json`, which let the next agent reconnect and protect the members'
/// addresses.
#[derive(Debug, Default)]
pub(super) struct PeerCache {
    pub(super) peers: Vec<BootstrapPeer>,
    pub(super) ipv4: ProtectedIpv4,
    pub(super) nearby_workers: NearbyWorkers,
}

/// The maximum number of appends that share one flush to disk.
const GROUP_COMMIT_MAX: usize = 64;

#[derive(Debug)]
enum StorageJob {
    /// Appends these batches and flushes them. Each such job yields one
    /// [`StorageResult::Appended`], in order.
    Append {
        batches: Vec<Batch>,
        attempt: u64,
    },
    /// Replaces the document's log with a snapshot. The job yields a [`StorageResult::Rewritten`].
    Rewrite {
        snapshot: Snapshot,
        attempt: u64,
    },
    Record(Vec<HistoryEntry>),
    /// Tells a reader of the history that all earlier jobs are done.
    Confirm(oneshot::Sender<()>),
    Export(Json),
    Peers(PeerCache),
    /// Deletes the copies of damaged files, which are not needed once another member has an equal
    /// document.
    ForgetDamage,
}

/// Why a change is not on disk. All changes that share a flush get a clone of the error.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StorageError {
    #[error(transparent)]
    Store(Arc<DocumentStoreError>),
    #[error("an earlier change could not be written")]
    EarlierChangeFailed,
    #[error("the thread that writes to disk has crashed")]
    ThreadCrashed,
}

#[derive(Debug)]
pub enum StorageResult {
    /// The oldest pending append has reached the disk or has failed.
    Appended {
        outcome: Result<(), StorageError>,
        is_rewrite_due: bool,
    },
    Rewritten(Result<(), StorageError>),
}

/// The handle of the thread that writes to disk.
///
/// The queue is unbounded, so the caller must limit the number of appends and history readers. Each
/// other kind of job is queued at most once.
#[derive(Debug)]
pub struct Storage {
    /// The queue of jobs. It must be dropped before the worker, which exits only once the queue is
    /// closed.
    jobs: mpsc::UnboundedSender<StorageJob>,
    /// A counter that increases after each failed append. Jobs with an older value build on that
    /// append, and fail too.
    attempt: u64,
    waiting: Arc<QueuedJobs>,
    _worker: QueueThread,
}

/// Whether a job of each kind is waiting in the queue, for the kinds that are queued at most once.
#[derive(Debug, Default)]
struct QueuedJobs {
    export: AtomicBool,
    rewrite: AtomicBool,
    peers: AtomicBool,
}

impl Storage {
    /// Starts the thread. The receiver returns the results in the order of the jobs.
    pub fn start(
        store: DocumentStore,
        home: Home,
    ) -> std::io::Result<(Self, mpsc::UnboundedReceiver<StorageResult>)> {
        let (jobs, queue) = mpsc::unbounded_channel();
        // Each queued append yields one result, so the limit on appends also bounds this channel.
        let (outcomes, receiver) = mpsc::unbounded_channel();
        let waiting = Arc::new(QueuedJobs::default());
        let mut worker = StorageWorker::new(store, home, outcomes, Arc::clone(&waiting));
        let worker =
            QueueThread::start("storage", queue, move |job, queue| worker.handle(job, queue))?;
        Ok((Self { jobs, attempt: 0, waiting, _worker: worker }, receiver))
    }

    /// Writes and flushes `batches` after everything that was queued before. Returns false if the
    /// thread has crashed.
    pub fn append(&self, batches: Vec<Batch>) -> bool {
        self.queue(StorageJob::Append { batches, attempt: self.attempt })
    }

    /// Returns the attempt number with which new appends are queued. If an append fails, all later
    /// appends with the same number fail too, because they build on it.
    pub fn current_attempt(&self) -> u64 {
        self.attempt
    }

    /// Starts a new attempt after a failed append. The jobs that are already queued still fail.
    pub fn start_new_attempt(&mut self) {
        self.attempt += 1;
    }

    /// Replaces the document's log with a snapshot, unless such a job is already queued.
    pub fn rewrite_log(&self, snapshot: impl FnOnce() -> Snapshot) {
        if !self.waiting.rewrite.swap(true, Ordering::AcqRel) {
            self.queue(StorageJob::Rewrite { snapshot: snapshot(), attempt: self.attempt });
        }
    }

    /// Appends entries to the document's history. Call this at most once per append, so that the
    /// queue stays bounded.
    pub fn append_history(&self, entries: Vec<HistoryEntry>) {
        if !entries.is_empty() {
            self.queue(StorageJob::Record(entries));
        }
    }

    /// Returns a receiver that completes when all history recorded so far is on disk, or when the
    /// thread has crashed. Writes are acknowledged before their history is on disk.
    pub fn history_flushed(&self) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        self.queue(StorageJob::Confirm(sender));
        receiver
    }

    /// Removes the copies of damaged files.
    pub fn remove_damaged_copies(&self) {
        self.queue(StorageJob::ForgetDamage);
    }

    /// Writes a copy of the document's settings. Returns false if an earlier copy is still queued.
    pub fn export_settings(&self, json: impl FnOnce() -> Json) -> bool {
        !self.waiting.export.swap(true, Ordering::AcqRel) && self.queue(StorageJob::Export(json()))
    }

    /// Saves the endpoints of the other members. Returns false if an earlier list is still queued.
    pub(super) fn save_peer_cache(&self, peers: impl FnOnce() -> PeerCache) -> bool {
        !self.waiting.peers.swap(true, Ordering::AcqRel) && self.queue(StorageJob::Peers(peers()))
    }

    fn queue(&self, job: StorageJob) -> bool {
        self.jobs.send(job).is_ok()
    }
}

struct StorageWorker {
    store: DocumentStore,
    history: HistoryWriter,
    home: Home,
    outcomes: mpsc::UnboundedSender<StorageResult>,
    waiting: Arc<QueuedJobs>,
    /// The highest attempt number with which an append has failed. Jobs with this or a lower number
    /// are rejected.
    refused: Option<u64>,
}

impl StorageWorker {
    fn new(
        store: DocumentStore,
        home: Home,
        outcomes: mpsc::UnboundedSender<StorageResult>,
        waiting: Arc<QueuedJobs>,
    ) -> Self {
        let history = HistoryWriter::new(&home.document_directory(), HistoryLimits::default());
        Self { store, history, home, outcomes, waiting, refused: None }
    }

    fn handle(&mut self, job: StorageJob, jobs: &mut mpsc::UnboundedReceiver<StorageJob>) {
        let mut next = Some(job);
        while let Some(job) = next {
            next = match job {
                StorageJob::Append { batches, attempt } => self.append(batches, attempt, jobs),
                other => {
                    self.perform_maintenance(other);
                    None
                }
            };
        }
    }

    /// Performs any job other than an append.
    fn perform_maintenance(&mut self, job: StorageJob) {
        match job {
            StorageJob::Append { .. } => {}
            StorageJob::Rewrite { snapshot, attempt } => {
                let outcome = self.attempt(attempt, |store| store.rewrite(&snapshot));
                self.waiting.rewrite.store(false, Ordering::Release);
                let _ = self.outcomes.send(StorageResult::Rewritten(outcome));
            }
            StorageJob::Record(entries) => {
                let written = self.history.append(&entries, wall_clock());
                log_failure("history", written);
            }
            StorageJob::Confirm(reader) => {
                let _ = reader.send(());
            }
            StorageJob::Export(json) => {
                self.waiting.export.store(false, Ordering::Release);
                let written = store::write_pretty_json(&json, &self.home.exported_settings_file());
                log_failure("copy of the settings", written);
            }
            StorageJob::Peers(cache) => {
                self.waiting.peers.store(false, Ordering::Release);
                let saved = save_peers(&self.home, cache);
                log_failure("list of members' endpoints", saved);
            }
            StorageJob::ForgetDamage => self.store.remove_damaged_copies(),
        }
    }

    /// Runs `work` on the store, unless an earlier append of the same attempt has failed.
    fn attempt(
        &mut self,
        attempt: u64,
        work: impl FnOnce(&mut DocumentStore) -> Result<(), DocumentStoreError>,
    ) -> Result<(), StorageError> {
        if self.refused >= Some(attempt) {
            return Err(StorageError::EarlierChangeFailed);
        }
        work(&mut self.store).map_err(|error| StorageError::Store(Arc::new(error)))
    }

    /// Appends `batches` and the appends that directly follow in the queue, with a single flush.
    /// Returns the first other job that was taken from the queue, which the caller must perform
    /// next.
    fn append(
        &mut self,
        batches: Vec<Batch>,
        attempt: u64,
        jobs: &mut mpsc::UnboundedReceiver<StorageJob>,
    ) -> Option<StorageJob> {
        let mut groups = vec![batches];
        let mut next = None;
        while groups.len() < GROUP_COMMIT_MAX {
            match jobs.try_recv() {
                Ok(StorageJob::Append { batches, attempt: same }) if same == attempt => {
                    groups.push(batches);
                }
                Ok(other) => {
                    next = Some(other);
                    break;
                }
                Err(_) => break,
            }
        }

        let outcome = self.attempt(attempt, |store| store.append(&groups));
        if outcome.is_err() {
            self.refused = self.refused.max(Some(attempt));
        }
        let is_rewrite_due = self.store.is_rewrite_due();
        for _ in 0..groups.len() {
            let _ = self
                .outcomes
                .send(StorageResult::Appended { outcome: outcome.clone(), is_rewrite_due });
        }
        next
    }
}

/// Logs the failure of a job that nobody waits for. The next job of the same kind makes up for it.
fn log_failure(what: &str, done: Result<(), impl std::error::Error>) {
    if let Err(error) = done {
        tracing::warn!(error = %format_error_chain(&error), "the {what} could not be written");
    }
}

#[cfg(test)]
mod tests;
