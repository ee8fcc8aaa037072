//! Detects changes of the membership as this member sees them, and queues the hooks of the fleet's
//! events.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_machines::hooks;
use raptor_model::{HookEvent, MachineRecord, Moment, NodeId, RequestId, Status};
use raptor_planner::machines::SeenMember;
use serde_json::json;

use crate::fleet::step_runner::StepRunner;

/// How long the membership must be stable before a change is reported, so that a burst of changes
/// causes one event.
const DEBOUNCE_TIME: Duration = Duration::from_secs(1);

/// Turns changes of the set of reachable members into debounced hook events.
#[derive(Debug, Default)]
pub(crate) struct MembershipWatcher {
    /// The reachable members at the last event. `None` until this member has joined the mesh.
    reported: Option<BTreeSet<NodeId>>,
    /// The changed set of members that has not been reported yet, and when it was first seen.
    pending: Option<(BTreeSet<NodeId>, Moment)>,
}

impl MembershipWatcher {
    /// Records the current `members`, as the member `me` sees them. Returns the hook event that is
    /// due, if any.
    pub(crate) fn observe(
        &mut self,
        now: Moment,
        me: NodeId,
        members: &BTreeMap<NodeId, SeenMember>,
    ) -> Option<HookEvent> {
        let is_reachable =
            |seen: &SeenMember| matches!(seen.status, Status::Alive | Status::Suspect);
        let alive: BTreeSet<NodeId> =
            members.iter().filter(|(_, seen)| is_reachable(seen)).map(|(node, _)| *node).collect();
        let Some(reported) = &self.reported else {
            // A cluster's only member has joined immediately. Any other member has joined once it
            // sees a peer.
            let has_joined = members.contains_key(&me) && (members.len() == 1 || alive.len() > 1);
            if !has_joined {
                return None;
            }
            self.reported = Some(alive);
            return Some(HookEvent::AfterMesh);
        };
        if *reported == alive {
            self.pending = None;
            return None;
        }

        match &self.pending {
            Some((pending, since)) if *pending == alive => {
                if now.since(*since) < DEBOUNCE_TIME {
                    return None;
                }
                self.reported = self.pending.take().map(|(pending, _)| pending);
                Some(HookEvent::ClusterChange)
            }
            _ => {
                self.pending = Some((alive, now));
                None
            }
        }
    }

    /// Returns whether a membership change has been seen but not yet reported.
    pub(crate) fn has_pending_change(&self) -> bool {
        self.pending.is_some()
    }
}

impl StepRunner {
    pub(crate) fn queue_hooks(
        &self,
        event: HookEvent,
        machine: Option<(RequestId, &MachineRecord)>,
    ) {
        // A large fleet has many events. Those without a hook must not fill the queue while a slow
        // hook runs.
        let configured = &self.executor().config().hooks;
        if configured.values().all(|hook| hook.event != event) {
            return;
        }

        let machine =
            machine.map(|(request_id, record)| hooks::machine_payload(request_id, record));
        self.hooks.enqueue(event, json!({"machine": machine}));
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_model::{Role, Timestamp};

    use super::*;

    fn members(statuses: &[Status]) -> BTreeMap<NodeId, SeenMember> {
        let member = |(number, status): (u64, &Status)| {
            let seen = SeenMember {
                name: format!("m{number}").parse().unwrap(),
                role: Role::Full,
                status: *status,
                status_for: Duration::ZERO,
                added_at: Timestamp::from_millis(0),
                request_id: None,
                compute_type: String::new(),
                server_type: String::new(),
                labels: BTreeMap::new(),
                driver_scopes: None,
                has_engine: false,
                is_restarting: false,
                capacity: raptor_planner::machines::MachineHostingCapacity::default(),
            };
            (key(number).node_id(), seen)
        };
        (1..).zip(statuses).map(member).collect()
    }

    #[test]
    fn lasting_membership_change_triggers_one_event() {
        let me = key(1).node_id();
        let mut events = MembershipWatcher::default();
        let mut at = |second: u64, statuses: &[Status]| {
            events.observe(Moment::at(Duration::from_secs(second)), me, &members(statuses))
        };
        let alive = Status::Alive;
        let failed = Status::Failed;
        let suspect = Status::Suspect;
        assert_eq!(at(0, &[alive, Status::Booting]), None, "it sees nobody yet");
        assert_eq!(at(1, &[alive, alive]), Some(HookEvent::AfterMesh));
        assert_eq!(at(2, &[alive, suspect]), None);
        assert_eq!(at(3, &[alive, failed]), None);
        assert_eq!(at(3, &[alive, alive]), None, "it was nothing");
        assert_eq!(at(4, &[alive, failed]), None);
        assert_eq!(at(5, &[alive, failed]), Some(HookEvent::ClusterChange));
        assert_eq!(at(6, &[alive, failed]), None);
        assert_eq!(at(7, &[alive, failed, alive]), None);
        assert_eq!(at(9, &[alive, failed, alive]), Some(HookEvent::ClusterChange));

        let mut first = MembershipWatcher::default();
        assert_eq!(
            first.observe(Moment::START, me, &members(&[alive])),
            Some(HookEvent::AfterMesh)
        );
        assert!(!first.has_pending_change());
    }
}
