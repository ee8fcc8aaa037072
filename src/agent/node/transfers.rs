//! Tracks the transfers with other members, so that each kind has at most one in flight for a member.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::NodeId;
use raptor_store::document::Batch;

use crate::node::document::{PUSH_SIZE_MAX, size};

/// The pushes, document syncs and gossip exchanges that are in flight or waiting.
#[derive(Debug, Default)]
pub(super) struct Transfers {
    unsent: BTreeMap<NodeId, UnsentUpdates>,
    pushes: BTreeSet<NodeId>,
    /// The value says whether another sync must follow.
    syncs: BTreeMap<NodeId, bool>,
    exchanges: BTreeSet<NodeId>,
}

impl Transfers {
    /// Returns the updates that wait for the next push to `node`.
    pub(super) fn unsent_to(&mut self, node: NodeId) -> &mut UnsentUpdates {
        self.unsent.entry(node).or_insert(UnsentUpdates::Batches(Vec::new()))
    }

    /// Takes the updates for a push to `node`. Returns `None` if there are none, or if a push is in
    /// flight.
    pub(super) fn begin_push(&mut self, node: NodeId) -> Option<UnsentUpdates> {
        if self.pushes.contains(&node) {
            return None;
        }
        let updates = self.unsent.remove(&node)?;
        self.pushes.insert(node);
        Some(updates)
    }

    pub(super) fn end_push(&mut self, node: NodeId) {
        self.pushes.remove(&node);
    }

    /// Returns whether a sync with `node` may begin. If one is in flight, another must follow it,
    /// because it may have missed the latest write.
    pub(super) fn begin_sync(&mut self, node: NodeId) -> bool {
        let is_in_flight = self.syncs.contains_key(&node);
        self.syncs.insert(node, is_in_flight);
        !is_in_flight
    }

    /// Returns whether another sync with `node` must follow.
    pub(super) fn end_sync(&mut self, node: NodeId) -> bool {
        self.syncs.remove(&node) == Some(true)
    }

    /// Returns whether an exchange with `node` may begin.
    pub(super) fn begin_exchange(&mut self, node: NodeId) -> bool {
        self.exchanges.insert(node)
    }

    pub(super) fn end_exchange(&mut self, node: NodeId) {
        self.exchanges.remove(&node);
    }

    pub(super) fn is_syncing(&self, node: NodeId) -> bool {
        self.syncs.contains_key(&node)
    }

    pub(super) fn is_exchanging(&self, node: NodeId) -> bool {
        self.exchanges.contains(&node)
    }

    /// Returns whether any transfer with `node` is in flight.
    pub(super) fn is_busy_with(&self, node: NodeId) -> bool {
        self.is_exchanging(node) || self.is_syncing(node) || self.pushes.contains(&node)
    }
}

/// The updates that wait to be sent to one neighbour.
#[derive(Debug)]
pub enum UnsentUpdates {
    Batches(Vec<Batch>),
    /// The updates are too large to push, so the neighbour is told to pull them.
    TooLarge,
}

impl UnsentUpdates {
    pub(super) fn add(&mut self, new: &[Batch]) {
        let Self::Batches(batches) = self else { return };
        if size(batches) + size(new) > PUSH_SIZE_MAX {
            *self = Self::TooLarge;
        } else {
            batches.extend_from_slice(new);
        }
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;

    use super::*;

    #[test]
    fn sync_that_is_requested_during_a_sync_follows_it_once() {
        let node = key(1).node_id();
        let mut transfers = Transfers::default();

        assert!(transfers.begin_sync(node));
        assert!(!transfers.begin_sync(node) && !transfers.begin_sync(node));
        assert!(transfers.end_sync(node));

        assert!(transfers.begin_sync(node));
        assert!(!transfers.end_sync(node));
        assert!(!transfers.is_busy_with(node));
    }

    #[test]
    fn updates_wait_while_a_push_is_in_flight() {
        let node = key(1).node_id();
        let mut transfers = Transfers::default();
        transfers.unsent_to(node);
        assert!(transfers.begin_push(node).is_some());

        transfers.unsent_to(node);
        assert!(transfers.begin_push(node).is_none());
        transfers.end_push(node);
        assert!(transfers.begin_push(node).is_some());
    }
}
