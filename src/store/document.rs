//! The replicated document, which is the desired state of the cluster. Every member has a copy, and
//! any full member can write to it.
//!
//! A [`Document`] lives in memory, and uses no clock, randomness or files. Every write is a signed
//! [`Batch`], and the same batches give the same document in any order.
//! `docs/internals/document.md` has the rules and formats.
//!
//! [`Document::write`] and [`Document::receive`] apply batches and return them for the caller to
//! save with the [`store`]. Until then, the batches are "staged". After [`Document::commit`], other
//! members can get them. If they cannot be saved, [`Document::roll_back_unsaved`] undoes them.

mod authorship;
mod batch;
mod batch_builder;
mod batch_sync;
mod changed_paths;
mod clock;
mod history;
mod ipv4_addresses;
mod later_command;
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
    BatchReceiver, MESSAGE_SIZE_MAX, SyncError, SyncRequest, SyncResponse, encode_batch_frames,
};
pub use changed_paths::ChangedPaths;
pub(crate) use clock::CLOCK_LEAD_MAX;
pub use clock::{Hlc, agreed_time};
pub use history::{HistoryEntry, LostUpdate, RecordedChange, RecordedValue, RevertError};
pub use ipv4_addresses::Ipv4Assignments;
pub use later_command::{HiddenCommand, WriteOrigin};
pub use records::{MalformedRecordError, Records};
pub use store::{DocumentStore, DocumentStoreError, OpenedStore};

/// The maximum total size of the document's batches, in bytes. Local writes beyond it are rejected,
/// but batches from other members are still accepted.
pub(crate) const DOCUMENT_SIZE_MAX: usize = 64 * 1024 * 1024;

/// One member's in-memory copy of the cluster's replicated JSON document.
pub struct Document {
    genesis: Genesis,
    cluster: ClusterId,
    me: NodeId,
    merged: MergedTree,
    /// The batches that have been applied but are not on disk yet.
    staging: UnsavedBatches,
    /// Every public key that was ever admitted as an author.
    admitted: BTreeMap<[u8; 32], NodeId>,
    unadmitted: UnadmittedBatches,
    authors: VersionVector,
    /// The latest time that this member has written or seen.
    newest: Hlc,
    /// The cached result of [`Self::digest`].
    digest: OnceLock<[u8; 32]>,
    changes: ChangedPaths,
}

/// What [`Document::receive`] has done with the batches from another member.
#[derive(Debug, Default)]
pub struct ReceiveResult {
    /// The new batches that were applied. Save them to disk, then call [`Document::commit`].
    pub batches: Vec<Batch>,
    /// One error for each batch that was rejected.
    pub refused: Vec<DocumentError>,
    /// The number of batches that were ignored because they are dated too far in the future. Their
    /// author keeps them, and the caller should notify the sender.
    pub ahead: usize,
    /// The members that wrote a batch without knowing one of their own earlier batches. Either
    /// their disk was reset to an older state, or two machines use the same key. Each member
    /// comes with the time of a batch that it has forgotten.
    pub reverted: BTreeMap<NodeId, Timestamp>,
    /// The commands that earlier writes have hidden. Pass each to [`Document::reinstate`].
    pub hidden: Vec<HiddenCommand>,
}

/// The effects of the batches that [`Document::commit`] has confirmed as saved.
#[derive(Debug, Default)]
pub struct CommitResult {
    /// One history entry for each batch that changed a value.
    pub entries: Vec<HistoryEntry>,
    /// This member's recent writes that were overwritten by a member that did not know of them.
    pub lost: Vec<LostUpdate>,
}

impl Document {
    /// Creates the empty document of the cluster `genesis` for the member `me`. The founder may
    /// write at once, and other members after a batch has admitted them.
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

    /// Returns the record of the cluster's founding, which names the first admitted author.
    pub fn genesis(&self) -> &Genesis {
        &self.genesis
    }

    /// Returns whether `node` was ever a full member. The batches of such a member stay valid
    /// forever, even after an eviction.
    pub fn is_admitted(&self, node: NodeId) -> bool {
        self.admitted.contains_key(node.as_bytes())
    }

    /// Returns the paths that have changed since the last call, including changes that are not on
    /// disk yet.
    pub fn take_changes(&mut self) -> ChangedPaths {
        std::mem::replace(&mut self.changes, ChangedPaths::NOTHING)
    }

    /// Clears the cached digest and marks all paths as changed. Call this after replacing the
    /// merged tree.
    fn invalidate_all(&mut self) {
        self.digest.take();
        self.changes = ChangedPaths::Everything;
    }

    /// Returns whether the document already reflects `batch`, because it contains the batch or has
    /// replaced all its changes.
    pub fn covers(&self, batch: &Batch) -> bool {
        self.merged.contains(batch) || !self.would_change(batch)
    }

    /// Returns whether applying `batch` would have an effect: it admits a key, or one of its
    /// changes would win.
    fn would_change(&self, batch: &Batch) -> bool {
        let mut counts = batch.certificates().next().is_some();
        batch.for_each_change(|path, _, change| {
            counts =
                counts || self.merged.would_take_effect(path, &LwwTimestamp::of(batch, &change));
        });
        counts
    }

    /// Returns the number of batches that still have an effect on the document.
    pub fn len(&self) -> usize {
        self.merged.len()
    }

    /// Returns whether the document has no batches at all, as before a new member's first sync.
    pub fn is_empty(&self) -> bool {
        self.merged.len() == 0
    }

    /// Returns the total size of the document's batches, in bytes.
    pub fn size(&self) -> usize {
        self.merged.size()
    }

    #[cfg(test)]
    pub(crate) fn waiting_count(&self) -> usize {
        self.unadmitted.len()
    }

    /// Returns whether any batches have been applied that are not on disk yet.
    pub fn has_unsaved_batches(&self) -> bool {
        !self.staging.is_empty()
    }

    /// Returns the whole document as JSON. Numbers are rounded to what [`Value`] can hold.
    pub fn value(&self) -> Value {
        self.text().to_value()
    }

    /// Returns the whole document as JSON text, in which numbers keep all their digits.
    pub fn text(&self) -> Json {
        self.json(&FieldPath::root()).unwrap_or_else(|| Json::from_checked(EMPTY_OBJECT))
    }

    /// Returns the document as JSON text with only the top-level keys `sections`, or the whole
    /// document for `None`.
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

    /// Returns the value at `path`, which may lead into a list, or `None` if there is no such
    /// value.
    pub fn get(&self, path: &FieldPath) -> Option<Value> {
        self.json(path).map(|json| json.to_value())
    }

    /// Returns the value at `path` as JSON text, in which numbers keep all their digits.
    pub fn json(&self, path: &FieldPath) -> Option<Json> {
        let nodes = self.merged.nodes_along(path.keys());
        let depth = nodes.len() - 1;
        let node = *nodes.last()?;
        // The path leaves the tree here, so it can only lead into a list. Do not serialise a whole
        // object to learn that.
        if depth < path.keys().len()
            && self.merged.own_value(node).is_none_or(|value| value == EMPTY_OBJECT)
        {
            return None;
        }

        let text = match self.merged.json(node) {
            Some(text) => text,
            None if path.is_root() => EMPTY_OBJECT.to_owned(),
            None => return None,
        };
        let rest = FieldPath::from_keys(path.keys().iter().skip(depth).cloned()).ok()?;
        Json::from_checked(&text).find(&rest)
    }

    /// Applies `changes`, and returns them as one signed batch. Save the batch to disk, then call
    /// [`Document::commit`].
    ///
    /// Returns `None` if the changes make no difference. While [`Document::has_unsaved_batches`] is
    /// true, that result only holds once the earlier batches are on disk.
    ///
    /// # Errors
    ///
    /// Fails if `key` is not admitted, if a change is invalid, or if the batch or the document
    /// would be too large. The document is unchanged after an error.
    pub fn write(
        &mut self,
        key: &SecretKey,
        now: Timestamp,
        note: &str,
        changes: &[FieldChange],
    ) -> Result<Option<Batch>, DocumentError> {
        let time = Hlc::next(now, self.newest).timestamp();
        let command_times = later_command::command_time_changes(changes, time);
        self.write_batch(key, now, note, &[changes, &command_times].concat())
    }

    /// Like [`Self::write`], but does not record the time of a command.
    fn write_batch(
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
        let builder = BatchBuilder::new(&self.merged, changes, time)?;
        let new_members =
            builder.changed_full_members().into_iter().filter(|node| !self.is_admitted(*node));
        let certificates =
            new_members.map(|node| AdmissionProof::issue(node, self.cluster, key)).collect();
        let draft = UnsignedBatch {
            time,
            previous: self.authors.newest(author.as_bytes()),
            note: note.to_owned(),
            certificates,
            changes: builder.into_changes(),
        };
        if draft.changes.is_empty() {
            return Ok(None);
        }

        let batch = Batch::sign(&draft, self.cluster, key)?;
        let adds_values = draft.changes.iter().any(|(_, change)| change.value.is_some());
        if adds_values && self.size() + batch.bytes().len() > DOCUMENT_SIZE_MAX {
            return Err(DocumentError::Full(self.size()));
        }

        self.authors.record_and_detect_fork(&batch);
        self.stage(&batch, author, true);
        Ok(Some(batch))
    }

    /// Applies a batch in memory, and records it as not yet saved to disk. `records_history` is
    /// false during a new member's first sync.
    fn stage(&mut self, batch: &Batch, author: NodeId, records_history: bool) {
        self.admit(batch);
        self.newest = self.newest.max(batch.time());

        let mut outcome = CommitResult::default();
        if records_history && author != self.me {
            outcome.lost = history::find_lost_updates(&self.merged, batch, self.me);
        }

        let recorder = if records_history {
            Some(HistoryRecorder::start(&self.merged, batch, author))
        } else {
            None
        };
        self.merged.apply(batch);
        if let Some(entry) = recorder.and_then(|recorder| recorder.finish(&self.merged)) {
            outcome.entries.push(entry);
        }

        self.staging.add(batch.id(), outcome, self.merged.take_superseded_batches());
        self.digest.take();
        batch.for_each_change(|path, _, _| self.changes.insert(path));
    }

    /// Admits the keys for which `batch` has certificates.
    fn admit(&mut self, batch: &Batch) {
        for certificate in batch.certificates() {
            let key = certificate.subject();
            // An invalid public key cannot sign anything, so it need not be admitted.
            if !self.admitted.contains_key(&key)
                && let Ok(node) = NodeId::from_bytes(&key)
            {
                self.admitted.insert(key, node);
            }
        }
    }

    /// Verifies and applies batches from other members. `now` must be the time that [`agreed_time`]
    /// returns.
    pub fn receive(&mut self, batches: Vec<Batch>, now: Timestamp) -> ReceiveResult {
        let mut received = ReceiveResult::default();
        let horizon = Hlc::latest_acceptable(now);
        let records_history = !self.is_empty();

        let mut seen = BTreeSet::new();
        let mut new = batches;
        new.retain(|batch| !self.merged.contains(batch) && seen.insert(batch.id()));
        let count = new.len();
        new.retain(|batch| batch.time() <= horizon);
        received.ahead = count - new.len();

        let (mut new, forged) = batch::verify_batch_signatures(new, &self.admitted, self.cluster);
        received.refused = forged;
        new.extend(self.unadmitted.take());
        new.sort_by_key(|batch| (batch.time(), batch.id()));
        let hidden = new.iter().flat_map(|batch| self.commands_hidden_by(batch)).collect();

        // A batch can admit the author of another batch, and they arrive in any order. Repeat until
        // no more batches are accepted.
        loop {
            self.admit_certified(&new);
            let count = new.len();
            for batch in std::mem::take(&mut new) {
                match self.admitted.get(batch.author()).copied() {
                    Some(author) => self.accept(batch, author, records_history, &mut received),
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

        received.hidden = self.still_hidden(hidden);
        received
    }

    /// Records a verified batch of an admitted author, and stages the batch if it has an effect.
    fn accept(
        &mut self,
        batch: Batch,
        author: NodeId,
        records_history: bool,
        received: &mut ReceiveResult,
    ) {
        // A new member's document is empty, so it is normal for that member to receive its own
        // earlier writes.
        let is_own_and_unknown = author == self.me
            && !self.authors.0.is_empty()
            && batch.time() > self.authors.newest(author.as_bytes());

        let forked_at = self.authors.record_and_detect_fork(&batch);
        let forgotten = if is_own_and_unknown { Some(batch.time()) } else { forked_at };
        if let Some(time) = forgotten {
            received.reverted.insert(author, time.timestamp());
        }
        self.newest = self.newest.max(batch.time());
        // A batch whose changes have all been replaced need not be saved.
        if self.would_change(&batch) {
            self.stage(&batch, author, records_history);
            received.batches.push(batch);
        }
    }

    /// Confirms that `batches` are on disk, so that other members can get them. Commit batches in
    /// the order in which they were returned.
    pub fn commit(&mut self, batches: &[Batch]) -> CommitResult {
        self.digest.take();
        self.staging.mark_saved(batches)
    }

    /// Undoes all batches that are not on disk yet, after one of them could not be saved. Later
    /// batches build on earlier ones, so the store must reject them too.
    pub fn roll_back_unsaved(&mut self) {
        let stored: Vec<Batch> = self.saved_batches().cloned().collect();
        self.staging = UnsavedBatches::default();
        self.merged = MergedTree::default();
        self.admitted.retain(|_, node| *node == self.genesis.founder);
        self.load_saved_batches(&stored);
    }

    /// Applies batches that were read from this machine's disk. They are not verified again,
    /// because they were verified before they were saved.
    pub fn load_saved_batches(&mut self, batches: &[Batch]) {
        for batch in batches {
            self.admit(batch);
            self.authors.record_and_detect_fork(batch);
            self.newest = self.newest.max(batch.time());
            self.merged.apply(batch);
        }
        self.merged.take_superseded_batches();
        // Admit all authors, because the batch that admitted an author may have been lost to disk
        // damage.
        for author in self.authors.0.keys() {
            if let Ok(node) = NodeId::from_bytes(author) {
                self.admitted.insert(*author, node);
            }
        }
        self.invalidate_all();
    }

    /// Returns the batches that are on disk, oldest first. Only these may be sent to other members.
    pub fn saved_batches(&self) -> impl Iterator<Item = &Batch> {
        self.batches_between(Hlc::default(), Hlc(u64::MAX)).into_iter()
    }

    /// Returns the batches on disk whose time is in `from..=to`, oldest first. They include batches
    /// that only a staged batch has replaced.
    fn batches_between(&self, from: Hlc, to: Hlc) -> Vec<&Batch> {
        let mut batches: Vec<&Batch> = self.merged.batches(from, to).collect();
        if self.has_unsaved_batches() {
            batches.retain(|batch| !self.staging.contains(batch.id()));
            let replaced = self.staging.replaced();
            batches.extend(replaced.filter(|batch| (from..=to).contains(&batch.time())));
            batches.sort_unstable_by_key(|batch| (batch.time(), batch.id()));
        }
        batches
    }

    /// Returns the SHA-256 of the ids of [`Document::saved_batches`]. Equal documents have equal
    /// digests.
    pub fn digest(&self) -> [u8; 32] {
        *self.digest.get_or_init(|| {
            let mut hash = Sha256::new();
            self.saved_batches().for_each(|batch| hash.update(batch.id().0));
            hash.finalize().into()
        })
    }

    /// Applies everything that the store has read from disk. The batches were verified before they
    /// were saved.
    fn load(&mut self, snapshot: Snapshot) {
        for (author, latest) in snapshot.authors.0 {
            self.authors.merge(author, latest);
            self.newest = self.newest.max(latest.time);
        }
        self.load_saved_batches(&snapshot.batches);
    }

    /// Returns the state from which the store can rewrite the document's file. The batches are
    /// shared, not copied.
    ///
    /// The snapshot includes staged batches, so pass it to the store only after those batches.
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
            .field("has_unsaved_batches", &self.has_unsaved_batches())
            .finish_non_exhaustive()
    }
}

/// Why the document has rejected a write or a received batch.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DocumentError {
    /// A change is invalid, for example because it writes below a value that is not an object.
    #[error(transparent)]
    Change(#[from] FieldChangeError),
    /// The batch is too large or malformed.
    #[error(transparent)]
    Batch(#[from] BatchError),
    /// The batch was signed by someone other than its author, or for another cluster.
    #[error("an update that names {author} as its author is not signed by it for this cluster")]
    Forged {
        /// The shortened id of the author that the batch names.
        author: String,
    },
    /// This machine has never been a full member, so no member would accept its writes.
    #[error("{author:?} is not admitted to the cluster and cannot write its document")]
    NotAdmitted {
        /// The key that tried to write.
        author: NodeId,
    },
    /// A batch was dropped, because too many batches are already waiting for their authors to be
    /// admitted.
    #[error("too many updates from unknown authors are pending; dropped one")]
    StrangersFull,
    /// The write would exceed the document's size limit. The number is the current size in bytes.
    /// Writes that only delete values still succeed.
    #[error("the document has {0} bytes; the limit is 64 MiB")]
    Full(usize),
}

/// The document's complete state at one moment, from which [`DocumentStore::rewrite`] writes a new
/// file.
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
