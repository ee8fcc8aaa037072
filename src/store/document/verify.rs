//! Checks many signatures on all processors: a newcomer has thousands to check.

use std::collections::BTreeMap;
use std::thread;

use raptor_model::{ClusterId, NodeId};

use crate::document::DocumentError;
use crate::document::batch::Batch;

/// Fewer signatures than this are checked on the caller's thread: some 60 microseconds each.
const SHARE_MIN: usize = 64;

/// Separates the batches that their authors signed from the errors of the others. `known` are keys that were
/// checked before.
pub(super) fn verify(
    batches: Vec<Batch>,
    known: &BTreeMap<[u8; 32], NodeId>,
    cluster: ClusterId,
) -> (Vec<Batch>, Vec<DocumentError>) {
    let is_signed = |batch: &Batch| {
        let author = known.get(batch.author()).copied();
        let author = author.or_else(|| NodeId::from_bytes(batch.author()).ok());
        author.is_some_and(|author| batch.is_signed_by(author, cluster))
    };
    let threads = thread::available_parallelism().map_or(1, usize::from);
    let share = batches.len().div_ceil(threads).max(SHARE_MIN);
    let signed: Vec<bool> = if batches.len() <= share {
        batches.iter().map(is_signed).collect()
    } else {
        thread::scope(|scope| {
            let check = |part: &[Batch]| part.iter().map(is_signed).collect::<Vec<bool>>();
            let parts: Vec<_> = batches
                .chunks(share)
                .map(|part| (part.len(), scope.spawn(move || check(part))))
                .collect();
            let join = |(length, part): (usize, thread::ScopedJoinHandle<'_, Vec<bool>>)| {
                part.join().unwrap_or_else(|_| vec![false; length])
            };
            parts.into_iter().flat_map(join).collect()
        })
    };
    let (mut valid, mut forged) = (Vec::new(), Vec::new());
    for (batch, is_signed) in batches.into_iter().zip(signed) {
        if is_signed {
            valid.push(batch);
        } else {
            let author = data_encoding::BASE32_NOPAD.encode(batch.author()).to_ascii_lowercase();
            forged.push(DocumentError::Forged { author: author.chars().take(8).collect() });
        }
    }
    (valid, forged)
}
