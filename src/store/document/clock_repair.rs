//! Repairs what a member wrote while its clock was ahead.

use std::collections::BTreeMap;

use raptor_model::{Json, SecretKey, Timestamp};

use crate::document::Document;
use crate::document::batch::{Batch, UnsignedBatch, UnsignedChange};
use crate::document::clock::Hlc;
use crate::document::error::DocumentError;
use crate::document::merged_tree::MergedTree;

impl Document {
    /// Number of batches that are too far in the future for other members.
    pub fn ahead_count(&self, now: Timestamp) -> usize {
        self.merged.batches(Hlc(Hlc::horizon(now).0.saturating_add(1)), Hlc(u64::MAX)).count()
    }

    /// Replaces the batches from the future by new ones, dated back by the error of the clock. Call it when
    /// the clock is right again: `now` must agree with the neighbours' clocks. Members with a right clock
    /// have not taken the old ones. Write [`Document::snapshot`] to disk before anything else; returns
    /// whether there is a need.
    ///
    /// # Errors
    /// [`DocumentError`]; then nothing is changed.
    pub fn redate(&mut self, key: &SecretKey, now: Timestamp) -> Result<bool, DocumentError> {
        let author = key.node_id();
        if self.is_staged() || self.ahead_count(now) == 0 {
            return Ok(false);
        }
        if !self.is_admitted(author) {
            return Err(DocumentError::NotAdmitted { author });
        }
        let horizon = Hlc::horizon(now);
        let newest = self.batches().last().map_or(horizon, Batch::time);
        let error = newest.0.saturating_sub(Hlc::at(now).0);
        let mut kept = MergedTree::default();
        let mut previous = Hlc::default();
        for batch in self.merged.batches(Hlc::default(), horizon) {
            kept.apply(batch);
            if batch.author() == author.as_bytes() {
                previous = previous.max(batch.time());
            }
        }
        for batch in self.batches().filter(|batch| batch.author() == author.as_bytes()) {
            // The last one before the clock went wrong may be replaced already.
            previous = previous
                .max(Some(batch.previous()).filter(|time| *time <= horizon).unwrap_or_default());
        }
        // A record's birth is the time of the batch that created it.
        let mut births = BTreeMap::new();
        let mut last = previous;
        for batch in self.merged.batches(Hlc(horizon.0.saturating_add(1)), Hlc(u64::MAX)) {
            let back = Hlc(batch.time().0.saturating_sub(error));
            let time = back.max(Hlc(last.0.saturating_add(1)));
            births.insert(batch.time(), time);
            let mut draft = UnsignedBatch {
                time,
                previous: last,
                note: batch.note().to_owned(),
                certificates: batch.certificates().collect(),
                changes: Vec::new(),
            };
            batch.visit(|path, _, change| {
                let birth = change.birth.unwrap_or(batch.time());
                let birth = births.get(&birth).copied().unwrap_or(birth).min(time);
                let value = change.value.map(Json::from_checked);
                let path = path.iter().map(|key| (*key).to_owned()).collect();
                draft.changes.push((path, UnsignedChange { value, birth, saw: Some(time) }));
            });
            kept.apply(&Batch::sign(&draft, self.cluster, key)?);
            last = time;
        }
        kept.take_dropped();
        self.merged = kept;
        self.newest = last.max(Hlc::at(now));
        self.authors.0.retain(|_, latest| latest.time <= horizon);
        let all: Vec<Batch> = self.batches().cloned().collect();
        for batch in &all {
            self.authors.add(batch);
        }
        self.touch();
        Ok(true)
    }
}
