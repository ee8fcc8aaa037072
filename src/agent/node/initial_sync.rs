//! Keeps an agent that has just started from acting before it has heard from the other members.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_model::{NodeId, Status};
use raptor_planner::machines::SeenMember;

use crate::cluster::observations::INITIAL_SYNC_MAX;

/// The shortest time that a starting agent waits before it acts, so that its document is up to
/// date.
const INITIAL_SYNC_MIN: Duration = Duration::from_secs(3);

/// Tracks a starting agent's first contact with the other members. The phase is over once all
/// members have been alive at the same time, so that a member that is missing later has really
/// gone.
#[derive(Debug, Default)]
pub struct InitialSync {
    is_over: bool,
    /// The members with which the document has been synced since the start.
    compared: BTreeSet<NodeId>,
}

impl InitialSync {
    pub fn record_sync_with(&mut self, node: NodeId) {
        if !self.is_over {
            self.compared.insert(node);
        }
    }

    /// Returns whether all other members are alive and synced, so that waiting longer would bring
    /// nothing new.
    pub fn has_synced_with_all(&self, me: NodeId, members: &BTreeMap<NodeId, SeenMember>) -> bool {
        let mut others = members.iter().filter(|(node, _)| **node != me);
        others.all(|(node, member)| member.status == Status::Alive && self.compared.contains(node))
    }

    /// Returns whether an agent that has run for `running_for` may act. Once the phase is over, it
    /// stays over.
    pub fn is_over(
        &mut self,
        running_for: Duration,
        members: &BTreeMap<NodeId, SeenMember>,
    ) -> bool {
        let are_all_alive = || members.values().all(|member| member.status == Status::Alive);
        self.is_over |=
            running_for >= INITIAL_SYNC_MAX || running_for >= INITIAL_SYNC_MIN && are_all_alive();
        // There are no other members to wait for.
        self.is_over || members.len() <= 1
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;

    use super::*;
    use crate::fleet::observer::tests::members;

    #[test]
    fn initial_sync_ends_when_all_members_are_alive_or_after_a_timeout() {
        let all = members(&[Status::Alive, Status::Alive]);
        let some = members(&[Status::Alive, Status::Suspect]);
        let mut sync = InitialSync::default();
        assert!(!sync.is_over(Duration::from_millis(2_999), &all));
        assert!(!sync.is_over(Duration::from_secs(9), &some));
        assert!(sync.is_over(Duration::from_secs(10), &some));
        let mut sync = InitialSync::default();
        assert!(sync.is_over(INITIAL_SYNC_MIN, &all));
        assert!(sync.is_over(INITIAL_SYNC_MIN, &some), "who was there is missed");
    }

    #[test]
    fn nobody_is_left_to_ask_when_the_document_was_compared_with_all_members() {
        let all = members(&[Status::Alive; 3]);
        let me = key(1).node_id();
        let mut sync = InitialSync::default();
        sync.record_sync_with(key(2).node_id());
        assert!(!sync.has_synced_with_all(me, &all));
        sync.record_sync_with(key(3).node_id());
        assert!(sync.has_synced_with_all(me, &all));
        assert!(!sync.has_synced_with_all(me, &members(&[Status::Alive, Status::Suspect])));
    }

    #[test]
    fn initial_sync_of_a_single_member_ends_at_once() {
        let mut sync = InitialSync::default();
        assert!(sync.is_over(Duration::ZERO, &members(&[Status::Alive])));
        assert!(!sync.is_over(Duration::ZERO, &members(&[Status::Alive, Status::Alive])));
    }
}
