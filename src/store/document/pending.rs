//! Batches that wait: for the admission of their author, or for the disk.

use std::collections::BTreeMap;

use crate::document::CommitResult;
use crate::document::batch::{Batch, BatchId};

const BYTES_MAX: usize = 2 * 1024 * 1024;

const COUNT_MAX: usize = 1024;

/// Signed batches whose author's admission has not arrived, in limited memory. Keys cost nothing, so somebody
/// may create many.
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

    /// Takes out everything, to check it again.
    pub(super) fn take(&mut self) -> Vec<Batch> {
        self.bytes = 0;
        std::mem::take(&mut self.batches)
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.batches.len()
    }
}

/// Batches that have an effect here but are not on disk yet, in order. Nobody else gets them, and they are
/// undone if the disk refuses them.
#[derive(Debug, Default)]
pub(super) struct UnsavedBatches {
    numbers: BTreeMap<BatchId, u64>,
    /// What each of them changed.
    outcomes: BTreeMap<u64, CommitResult>,
    next: u64,
    /// Batches that a waiting one has replaced, with its number. They come back if the disk refuses it.
    replaced: Vec<(u64, Batch)>,
}

impl UnsavedBatches {
    pub(super) fn add(&mut self, id: BatchId, outcome: CommitResult, replaced: Vec<Batch>) {
        self.replaced.extend(replaced.into_iter().map(|batch| (self.next, batch)));
        self.numbers.insert(id, self.next);
        self.outcomes.insert(self.next, outcome);
        self.next += 1;
    }

    /// These batches are on disk, and all before them. Returns what they changed.
    pub(super) fn confirm(&mut self, batches: &[Batch]) -> CommitResult {
        let mut committed = CommitResult::default();
        let mut last = None;
        for number in batches.iter().filter_map(|batch| self.numbers.remove(&batch.id())) {
            if let Some(outcome) = self.outcomes.remove(&number) {
                committed.entries.extend(outcome.entries);
                committed.lost.extend(outcome.lost);
            }
            last = last.max(Some(number));
        }
        self.replaced.retain(|(replacing, _)| Some(*replacing) > last);
        committed
    }

    pub(super) fn is_empty(&self) -> bool {
        self.numbers.is_empty()
    }

    pub(super) fn contains(&self, id: BatchId) -> bool {
        self.numbers.contains_key(&id)
    }

    /// Batches that are on disk and were replaced by waiting ones.
    pub(super) fn replaced(&self) -> impl Iterator<Item = &Batch> {
        let batches = self.replaced.iter().map(|(_, batch)| batch);
        batches.filter(|batch| !self.contains(batch.id()))
    }
}
