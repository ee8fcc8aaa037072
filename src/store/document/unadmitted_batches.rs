//! Batches of authors that nobody has admitted yet, in limited memory. Keys cost nothing, so somebody may
//! create many.

use crate::document::batch::Batch;

/// Most waiting bytes.
const BYTES_MAX: usize = 2 * 1024 * 1024;

/// Most waiting batches.
const COUNT_MAX: usize = 1024;

/// Signed batches whose author's admission has not arrived.
#[derive(Debug, Default)]
pub(super) struct UnadmittedBatches {
    batches: Vec<Batch>,
    bytes: usize,
}

impl UnadmittedBatches {
    /// Adds a batch; false when there is no room.
    pub(super) fn insert(&mut self, batch: Batch) -> bool {
        let size = batch.bytes().len();
        if self.batches.len() >= COUNT_MAX || self.bytes + size > BYTES_MAX {
            return false;
        }
        if !self.batches.contains(&batch) {
            self.bytes += size;
            self.batches.push(batch);
        }
        true
    }

    /// Takes out everything, to look at it again.
    pub(super) fn take(&mut self) -> Vec<Batch> {
        self.bytes = 0;
        std::mem::take(&mut self.batches)
    }

    pub(super) fn len(&self) -> usize {
        self.batches.len()
    }
}
