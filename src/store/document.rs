//! The replicated document: the desired state of the cluster. Every member has a copy, and any can write.
//!
//! A [`Document`] is in memory and pure: no clock, no randomness, no file. Every write is a signed
//! [`Batch`]; the same batches give the same document in any order. Rules and formats: `docs/internals/document.md`.
//!
//! [`Document::write`] and [`Document::receive`] return batches to store. Other members get them after
//! [`Document::commit`]; if the disk refuses them, [`Document::abort`] undoes them. The [`store`] has the
//! files.

mod authorship;
mod batch;
mod batch_builder;
mod batch_sync;
mod changed_paths;
mod clock;
mod history;
mod ipv4_addresses;
mod merged_tree;
mod records;
mod stamp;
pub mod store;
#[doc(hidden)]
pub mod testing;
mod typed_records;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::OnceLock;

use raptor_model::{
    ClusterId, FieldChange, FieldChangeError, FieldPath, Genesis, Json, NodeId, SecretKey,
    Timestamp,
};
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::document::batch::{AdmissionProof, EMPTY_OBJECT, UnsignedBatch};
use crate::document::batch_builder::BatchBuilder;
use crate::document::batch_sync::{UnadmittedBatches, UnsavedBatches, VersionVector};
use crate::document::history::HistoryRecorder;
use crate::document::merged_tree::{LwwTimestamp, MergedTree};

pub use authorship::{AuthoredChange, Authorship};
pub(crate) use batch::Reader;
pub use batch::{BATCH_SIZE_MAX, Batch, BatchError, BatchId};
pub use batch_sync::{
    BatchReceiver, MESSAGE_SIZE_MAX, SyncError, SyncRequest, SyncResponse, frames,
};
pub use changed_paths::ChangedPaths;
pub use clock::{Hlc, LEAD_MAX, agreed};
pub use history::{HistoryEntry, LostUpdate, RecordedChange, RecordedValue, RevertError};
pub use ipv4_addresses::Ipv4Addresses;
pub use records::{Malformed, Records};
pub use store::{DocumentStore, DocumentStoreError, OpenedStore};
pub use typed_records::{
    ANCESTORS, APPS, BACKUPS, CERTIFICATES, CONFIG, DRAINED, HOST_KEYS, MACHINES, MEMBERS,
    MemberRecord, RECOVERY, RESTORING, RETIRED, REVOKED_SSH_KEYS, SECRETS, SSH_KEYS, THROWAWAY,
    TICKETS, TicketRecord, UPGRADES, VOLUMES,
};

/// Most bytes of batches. Writes that would exceed it are refused; what other members have is taken.
pub(crate) const DOCUMENT_SIZE_MAX: usize = 64 * 1024 * 1024;

pub struct Document {
    genesis: Genesis,
    cluster: ClusterId,
    me: NodeId,
    merged: MergedTree,
    staging: UnsavedBatches,
    /// Every key that was ever admitted.
    admitted: BTreeMap<[u8; 32], NodeId>,
    unadmitted: UnadmittedBatches,
    authors: VersionVector,
    /// The newest time that was written or seen.
    newest: Hlc,
    digest: OnceLock<[u8; 32]>,
    changes: ChangedPaths,
}

#[derive(Debug, Default)]
pub struct ReceiveResult {
    /// New batches. Store them, then call [`Document::commit`].
    pub batches: Vec<Batch>,
    /// Why others were refused.
    pub refused: Vec<DocumentError>,
    /// How many were refused because they are too far in the future. Their author keeps them; notify the
    /// sender.
    pub ahead: usize,
    /// Members that wrote without knowing an earlier write of their own: their state went back in time, or
    /// two machines use one key.
    pub reverted: BTreeSet<NodeId>,
}

#[derive(Debug, Default)]
pub struct CommitResult {
    /// One entry for each batch that changed a value, for the history.
    pub entries: Vec<HistoryEntry>,
    /// Recent writes of this member that were replaced by somebody who did not know of them.
    pub lost: Vec<LostUpdate>,
}

impl Document {
    /// Creates the empty document of the cluster `genesis` for the member `me`. The founder may write at
    /// once, others after a batch admits them.
    pub fn new(genesis: Genesis, me: NodeId) -> Self {
        let cluster = genesis.cluster_id();
        let admitted = BTreeMap::from([(*genesis.founder.as_bytes(), genesis.founder)]);
        Self {
            genesis,
            cluster,
            me,
            merged: MergedTree::default(),
            staging: UnsavedBatches::default(),
            admitted,
            unadmitted: UnadmittedBatches::default(),
            authors: VersionVector::default(),
            newest: Hlc::default(),
            digest: OnceLock::new(),
            changes: ChangedPaths::Everything,
        }
    }

    pub fn genesis(&self) -> &Genesis {
        &self.genesis
    }

    /// Whether the key was ever that of a full member. Then its changes count for ever.
    pub fn is_admitted(&self, node: NodeId) -> bool {
        self.admitted.contains_key(node.as_bytes())
    }

    /// Returns the paths that have changed since the last call, including changes that are not on disk yet.
    pub fn take_changes(&mut self) -> ChangedPaths {
        std::mem::replace(&mut self.changes, ChangedPaths::NOTHING)
    }

    /// Call this after replacing the merged tree.
    fn invalidate_all(&mut self) {
        self.digest.take();
        self.changes = ChangedPaths::Everything;
    }

    /// Whether the document has the effect of `batch`: it is there, or all of it was replaced.
    pub fn covers(&self, batch: &Batch) -> bool {
        self.merged.contains(batch) || !self.would_change(batch)
    }

    /// Whether something of `batch` would count.
    fn would_change(&self, batch: &Batch) -> bool {
        let mut counts = batch.certificates().next().is_some();
        batch.visit(|path, _, change| {
            counts = counts || self.merged.would_count(path, &LwwTimestamp::of(batch, &change));
        });
        counts
    }

    pub fn len(&self) -> usize {
        self.merged.len()
    }

    pub fn is_empty(&self) -> bool {
        self.merged.len() == 0
    }

    /// Bytes of all batches.
    pub fn size(&self) -> usize {
        self.merged.size()
    }

    #[cfg(test)]
    pub(crate) fn waiting_count(&self) -> usize {
        self.unadmitted.len()
    }

    pub fn is_staged(&self) -> bool {
        !self.staging.is_empty()
    }

    /// The whole document. Numbers are rounded to what [`Value`] can hold.
    pub fn value(&self) -> Value {
        self.text().to_value()
    }

    /// The whole document as text, with all digits of its numbers.
    pub fn text(&self) -> Json {
        self.json(&FieldPath::root()).unwrap_or_else(|| Json::from_checked(EMPTY_OBJECT))
    }

    /// Like [`Self::text`], but with only the top-level keys `sections`, if they are given.
    pub fn text_of(&self, sections: Option<&BTreeSet<String>>) -> Json {
        let Some(sections) = sections else { return self.text() };

        let mut entries = Vec::new();
        for section in sections {
            if let Some(value) = self.json(&FieldPath::root().join(section)) {
                entries.push(format!("{}:{}", Value::from(section.as_str()), value.as_str()));
            }
        }
        Json::from_checked(&format!("{{{}}}", entries.join(",")))
    }

    /// The value at `path`, also inside lists.
    pub fn get(&self, path: &FieldPath) -> Option<Value> {
        self.json(path).map(|json| json.to_value())
    }

    /// The value at `path` as text, with all digits of its numbers.
    pub fn json(&self, path: &FieldPath) -> Option<Json> {
        let way = self.merged.way(path.keys());
        let depth = way.len() - 1;
        let node = *way.last()?;
        // The path leaves the tree here, so it can only lead into a list. Do not serialise a whole object to learn that.
        if depth < path.keys().len()
            && self.merged.own_value(node).is_none_or(|value| value == EMPTY_OBJECT)
        {
            return None;
        }

        let text = self.merged.json(node);
        let text = text.or_else(|| path.is_root().then(|| EMPTY_OBJECT.to_owned()))?;
        let rest = FieldPath::from_keys(path.keys().iter().skip(depth).cloned()).ok()?;
        Json::from_checked(&text).find(&rest)
    }

    /// Signs `changes` as one batch. Store it, then call [`Document::commit`]. None when the changes make no
    /// difference; while [`Document::is_staged`], that is only true once everything before is on disk.
    /// An error changes nothing.
    pub fn write(
        &mut self,
        key: &SecretKey,
        now: Timestamp,
        note: &str,
        changes: &[FieldChange],
    ) -> Result<Option<Batch>, DocumentError> {
        let author = key.node_id();
        if !self.is_admitted(author) {
            return Err(DocumentError::NotAdmitted { author });
        }
        let time = Hlc::next(now, self.newest);
        let plan = BatchBuilder::new(&self.merged, changes, time)?;
        let new = plan.full_members().into_iter().filter(|node| !self.is_admitted(*node));
        let certificates = new.map(|node| AdmissionProof::issue(node, self.cluster, key)).collect();
        let draft = UnsignedBatch {
            time,
            previous: self.authors.newest(author.as_bytes()),
            note: note.to_owned(),
            certificates,
            changes: plan.into_changes(),
        };
        if draft.changes.is_empty() {
            return Ok(None);
        }
        let batch = Batch::sign(&draft, self.cluster, key)?;
        let adds_values = draft.changes.iter().any(|(_, change)| change.value.is_some());
        if adds_values && self.size() + batch.bytes().len() > DOCUMENT_SIZE_MAX {
            return Err(DocumentError::Full(self.size()));
        }
        self.authors.add(&batch);
        self.stage(&batch, author, true);
        Ok(Some(batch))
    }

    /// Applies a batch that is not on disk yet. `is_news` is false for what a newcomer takes over.
    fn stage(&mut self, batch: &Batch, author: NodeId, is_news: bool) {
        self.admit(batch);
        self.newest = self.newest.max(batch.time());
        let mut outcome = CommitResult::default();
        if is_news && author != self.me {
            outcome.lost = history::lost(&self.merged, batch, author, self.me);
        }
        let recording = is_news.then(|| HistoryRecorder::start(&self.merged, batch, author));
        self.merged.apply(batch);
        outcome.entries.extend(recording.and_then(|recording| recording.finish(&self.merged)));
        self.staging.add(batch.id(), outcome, self.merged.take_dropped());
        self.digest.take();
        batch.visit(|path, _, _| self.changes.insert(path));
    }

    fn admit(&mut self, batch: &Batch) {
        for certificate in batch.certificates() {
            let key = certificate.subject();
            // A key that is not valid cannot sign anything.
            if !self.admitted.contains_key(&key)
                && let Ok(node) = NodeId::from_bytes(&key)
            {
                self.admitted.insert(key, node);
            }
        }
    }

    /// Checks batches from other members. `now` is the clock to go by: see [`agreed`].
    pub fn receive(&mut self, batches: Vec<Batch>, now: Timestamp) -> ReceiveResult {
        let mut received = ReceiveResult::default();
        let horizon = Hlc::horizon(now);
        let is_news = !self.is_empty();
        let mut seen = BTreeSet::new();
        let mut new = batches;
        new.retain(|batch| !self.merged.contains(batch) && seen.insert(batch.id()));
        let count = new.len();
        new.retain(|batch| batch.time() <= horizon);
        received.ahead = count - new.len();
        let (mut new, forged) = batch::verify(new, &self.admitted, self.cluster);
        received.refused = forged;
        new.extend(self.unadmitted.take());
        new.sort_by_key(|batch| (batch.time(), batch.id()));
        // Who may write follows from all batches, in whatever order they came.
        loop {
            self.admit_certified(&new);
            let count = new.len();
            for batch in std::mem::take(&mut new) {
                match self.admitted.get(batch.author()).copied() {
                    Some(author) => self.accept(batch, author, is_news, &mut received),
                    None => new.push(batch),
                }
            }
            if new.len() == count {
                break;
            }
        }
        for batch in new {
            if !self.unadmitted.insert(batch) {
                received.refused.push(DocumentError::StrangersFull);
            }
        }
        received
    }

    fn accept(
        &mut self,
        batch: Batch,
        author: NodeId,
        is_news: bool,
        received: &mut ReceiveResult,
    ) {
        // A newcomer gets its own earlier writes like all others.
        let is_own_and_unknown = author == self.me
            && !self.authors.0.is_empty()
            && batch.time() > self.authors.newest(author.as_bytes());
        if self.authors.add(&batch) || is_own_and_unknown {
            received.reverted.insert(author);
        }
        self.newest = self.newest.max(batch.time());
        // What is replaced already need not go to disk.
        if self.would_change(&batch) {
            self.stage(&batch, author, is_news);
            received.batches.push(batch);
        }
    }

    /// Call this when batches are on disk, in the order in which they were returned.
    pub fn commit(&mut self, batches: &[Batch]) -> CommitResult {
        self.digest.take();
        self.staging.confirm(batches)
    }

    /// Undoes all batches that are not on disk, because it refused one of them. Later ones build on earlier
    /// ones, so the store must refuse them, too.
    pub fn abort(&mut self) {
        let stored: Vec<Batch> = self.batches().cloned().collect();
        self.staging = UnsavedBatches::default();
        self.merged = MergedTree::default();
        self.admitted.retain(|_, node| *node == self.genesis.founder);
        self.restore(&stored);
    }

    /// Takes over batches from this machine's disk. They were checked before they were stored.
    pub fn restore(&mut self, batches: &[Batch]) {
        for batch in batches {
            self.admit(batch);
            self.authors.add(batch);
            self.newest = self.newest.max(batch.time());
            self.merged.apply(batch);
        }
        self.merged.take_dropped();
        // The batch that admitted an author can be lost to a damaged disk.
        for author in self.authors.0.keys() {
            if let Ok(node) = NodeId::from_bytes(author) {
                self.admitted.insert(*author, node);
            }
        }
        self.invalidate_all();
    }

    /// All batches that are on disk, oldest first: what other members may get.
    pub fn batches(&self) -> impl Iterator<Item = &Batch> {
        self.batches_between(Hlc::default(), Hlc(u64::MAX)).into_iter()
    }

    fn batches_between(&self, from: Hlc, to: Hlc) -> Vec<&Batch> {
        let mut batches: Vec<&Batch> = self.merged.batches(from, to).collect();
        if self.is_staged() {
            batches.retain(|batch| !self.staging.contains(batch.id()));
            let replaced = self.staging.replaced();
            batches.extend(replaced.filter(|batch| (from..=to).contains(&batch.time())));
            batches.sort_unstable_by_key(|batch| (batch.time(), batch.id()));
        }
        batches
    }

    /// SHA-256 over the ids of [`Document::batches`]. Equal documents have equal digests.
    pub fn digest(&self) -> [u8; 32] {
        *self.digest.get_or_init(|| {
            let mut hash = Sha256::new();
            self.batches().for_each(|batch| hash.update(batch.id().0));
            hash.finalize().into()
        })
    }

    /// Takes over what the store read. All of it was checked before it was stored.
    fn load(&mut self, snapshot: Snapshot) {
        for (author, latest) in snapshot.authors.0 {
            self.authors.merge(author, latest);
            self.newest = self.newest.max(latest.time);
        }
        self.restore(&snapshot.batches);
    }

    /// What the store needs to write the document anew. It shares memory with the document. Batches that wait
    /// for the disk are in it, so give it to the store after them.
    pub fn snapshot(&self) -> Snapshot {
        let batches = self.merged.batches(Hlc::default(), Hlc(u64::MAX)).cloned().collect();
        Snapshot { authors: self.authors.clone(), batches }
    }
}

impl fmt::Debug for Document {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Document")
            .field("cluster", &self.cluster)
            .field("batches", &self.len())
            .field("is_staged", &self.is_staged())
            .finish_non_exhaustive()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DocumentError {
    #[error(transparent)]
    Change(#[from] FieldChangeError),
    #[error(transparent)]
    Batch(#[from] BatchError),
    /// Signed by somebody else, or for another cluster.
    #[error("an update that names {author} as its author is not signed by it for this cluster")]
    Forged { author: String },
    /// This machine is not a member, so nobody would accept what it writes.
    #[error("{author:?} is not admitted to the cluster and cannot write its document")]
    NotAdmitted { author: NodeId },
    /// Too many batches wait for the admission of their authors.
    #[error("too many updates of unknown authors wait; dropped one")]
    StrangersFull,
    /// The document has reached its limit. Removing or replacing values still works.
    #[error("the document has {0} bytes; the limit is 64 MiB")]
    Full(usize),
}

#[derive(Debug, Clone)]
pub struct Snapshot {
    authors: VersionVector,
    batches: Vec<Batch>,
}

#[cfg(test)]
mod convergence_tests;
#[cfg(test)]
mod exchange_tests;
#[cfg(test)]
mod test_vectors;
#[cfg(test)]
mod tests;
