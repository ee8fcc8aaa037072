//! Remembers when this member lost contact with each other member.

use std::collections::BTreeMap;

use raptor_model::{NodeId, Status, Timestamp};

/// The time at which contact was lost with each member that this agent has seen alive.
#[derive(Debug, Default)]
pub(crate) struct LostContacts {
    /// The time of the first suspicion of each member, or `None` while the member is alive.
    lost_at: BTreeMap<NodeId, Option<Timestamp>>,
}

impl LostContacts {
    pub(crate) fn record(&mut self, node: NodeId, status: Status, now: Timestamp) {
        if status == Status::Alive {
            self.lost_at.insert(node, None);
        } else if let Some(lost_at) = self.lost_at.get_mut(&node) {
            // The first suspicion is closer to the last contact than the verdict.
            lost_at.get_or_insert(now);
        }
    }

    /// Returns when contact with `node` was lost, or `None` if it is alive or was never seen alive.
    pub(crate) fn lost_at(&self, node: NodeId) -> Option<Timestamp> {
        self.lost_at.get(&node).copied().flatten()
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;

    use super::*;

    #[test]
    fn contact_is_lost_at_the_first_suspicion_and_unknown_without_any_contact() {
        let node = key(1).node_id();
        let mut contacts = LostContacts::default();
        let mut lost_after = |status, millis| {
            contacts.record(node, status, Timestamp::from_millis(millis));
            contacts.lost_at(node).map(Timestamp::as_millis)
        };

        assert_eq!(lost_after(Status::Failed, 1), None);
        assert_eq!(lost_after(Status::Alive, 2), None);
        assert_eq!(lost_after(Status::Suspect, 3), Some(3));
        assert_eq!(lost_after(Status::Failed, 4), Some(3));
        assert_eq!(lost_after(Status::Alive, 5), None);
    }
}
