//! How long a new agent waits before it acts on the fleet.

use std::collections::BTreeMap;
use std::time::Duration;

use raptor_model::{NodeId, Status};
use raptor_planner::machines::SeenMember;

/// Minimum wait, so that the document is up to date.
const LEAST: Duration = Duration::from_secs(3);

/// Maximum wait. Members that have not answered by then count as missing.
pub const MOST: Duration = Duration::from_secs(10);

/// The first sync with the other members. It is complete when all members were alive at the same time, so
/// that a member that is missing later has really gone.
#[derive(Debug, Default)]
pub struct InitialSync {
    is_over: bool,
}

impl InitialSync {
    /// True if an agent may act after running for this long, with these `members`. Once true, it stays true.
    pub fn is_over(
        &mut self,
        running_for: Duration,
        members: &BTreeMap<NodeId, SeenMember>,
    ) -> bool {
        let are_all_there = || members.values().all(|member| member.status == Status::Alive);
        self.is_over |= running_for >= MOST || running_for >= LEAST && are_all_there();
        // There are no other members to wait for.
        self.is_over || members.len() <= 1
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::Moment;
    use raptor_model::identity::testing::key;
    use raptor_store::document::MemberRecord;

    use super::*;
    use crate::controller::observer::seen_member;

    fn members(statuses: &[Status]) -> BTreeMap<NodeId, SeenMember> {
        let nodes = (1..).map(|number| key(number).node_id());
        let seen = nodes.zip(statuses).map(|(node, status)| {
            let admission: MemberRecord = serde_json::from_value(serde_json::json!({
                "name": "local-1", "role": "full", "added_at": "2026-11-22T08:00:00Z", "endpoints": [],
            }))
            .unwrap();
            let statuses = BTreeMap::from([(node, (*status, Moment::START))]);
            let me = key(99).node_id();
            (node, seen_member(me, node, &admission, &statuses, Moment::START))
        });
        seen.collect()
    }

    #[test]
    fn initial_sync_ends_when_all_members_are_alive_or_after_a_timeout() {
        let all = members(&[Status::Alive, Status::Alive]);
        let some = members(&[Status::Alive, Status::Suspect]);
        let mut look = InitialSync::default();
        assert!(!look.is_over(Duration::from_millis(2_999), &all));
        assert!(!look.is_over(Duration::from_secs(9), &some));
        assert!(look.is_over(Duration::from_secs(10), &some));
        let mut look = InitialSync::default();
        assert!(look.is_over(LEAST, &all));
        assert!(look.is_over(LEAST, &some), "who was there is missed");
    }

    #[test]
    fn initial_sync_of_a_single_member_ends_at_once() {
        let mut look = InitialSync::default();
        assert!(look.is_over(Duration::ZERO, &members(&[Status::Alive])));
        assert!(!look.is_over(Duration::ZERO, &members(&[Status::Alive, Status::Alive])));
    }
}
