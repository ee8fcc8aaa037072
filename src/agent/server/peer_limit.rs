//! Limits how much of a resource each other member may use at the same time.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use raptor_model::NodeId;
use raptor_sys::sync::lock;

/// A semaphore for each member. Clones share the counts.
#[derive(Clone)]
pub(super) struct PeerLimit {
    permits_max: usize,
    counts: Arc<Mutex<BTreeMap<NodeId, usize>>>,
}

impl PeerLimit {
    pub(super) fn new(permits_max: usize) -> Self {
        Self { permits_max, counts: Arc::default() }
    }

    /// Takes one of the permits of `node`, or returns `None` if that member has reached the limit.
    pub(super) fn try_acquire(&self, node: NodeId) -> Option<PeerPermit> {
        let mut counts = lock(&self.counts);
        let count = counts.entry(node).or_default();
        if *count >= self.permits_max {
            return None;
        }

        *count += 1;
        Some(PeerPermit { node, limit: self.clone() })
    }
}

/// Counts against the limit of a member until it is dropped.
pub(super) struct PeerPermit {
    node: NodeId,
    limit: PeerLimit,
}

impl Drop for PeerPermit {
    fn drop(&mut self) {
        let mut counts = lock(&self.limit.counts);
        if let Some(count) = counts.get_mut(&self.node) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.node);
            }
        }
    }
}
