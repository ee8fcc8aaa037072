//! The content of the document's file.

use crate::document::clock::Hlc;
use crate::document::version_vector::VersionVector;
use crate::document::{Batch, Document};

/// What the store needs to write the document anew.
#[derive(Debug, Clone)]
pub struct Snapshot {
    pub(super) authors: VersionVector,
    pub(super) batches: Vec<Batch>,
}

impl Document {
    /// Takes over what the store read. All of it was checked before it was stored.
    pub(super) fn load(&mut self, snapshot: Snapshot) {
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
