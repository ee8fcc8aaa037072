//! Detects changes of the membership as this member sees them, and queues the hooks of the fleet's events.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_model::{HookEvent, MachineRecord, Moment, NodeId, RequestId, Status};
use raptor_planner::machines::SeenMember;
use serde_json::json;

use crate::fleet::step_runner::StepRunner;
use crate::process::hooks;

/// The membership must be stable for this long. Many changes cause one event.
const STEADY_FOR: Duration = Duration::from_secs(1);

/// The last reported state, and the time of the last change.
#[derive(Debug, Default)]
pub(crate) struct MembershipWatcher {
    reported: Option<BTreeSet<NodeId>>,
    new: Option<(BTreeSet<NodeId>, Moment)>,
}

impl MembershipWatcher {
    /// The events at `now`, as the member `me` sees the others.
    pub(crate) fn observe(
        &mut self,
        now: Moment,
        me: NodeId,
        members: &BTreeMap<NodeId, SeenMember>,
    ) -> Option<HookEvent> {
        let is_there = |seen: &SeenMember| matches!(seen.status, Status::Alive | Status::Suspect);
        let alive: BTreeSet<NodeId> =
            members.iter().filter(|(_, seen)| is_there(seen)).map(|(node, _)| *node).collect();
        let Some(reported) = &self.reported else {
            // A single member has joined at once; others have when they see another member.
            let has_found = members.contains_key(&me) && (members.len() == 1 || alive.len() > 1);
            return has_found.then(|| {
                self.reported = Some(alive);
                HookEvent::AfterMesh
            });
        };
        if *reported == alive {
            self.new = None;
            return None;
        }
        match &self.new {
            Some((new, since)) if *new == alive => {
                if now.since(*since) < STEADY_FOR {
                    return None;
                }
                self.reported = self.new.take().map(|(new, _)| new);
                Some(HookEvent::ClusterChange)
            }
            _ => {
                self.new = Some((alive, now));
                None
            }
        }
    }

    /// True if a change is not reported yet.
    pub(crate) fn is_unsteady(&self) -> bool {
        self.new.is_some()
    }
}

impl StepRunner {
    pub(crate) fn queue_hooks(
        &self,
        event: HookEvent,
        machine: Option<(RequestId, &MachineRecord)>,
    ) {
        // A large fleet has many events. Those without a hook must not fill the queue while a slow hook runs.
        let configured = &self.executor().config().hooks;
        if configured.values().all(|hook| hook.event != event) {
            return;
        }

        let machine = machine.map(|(request_id, record)| hooks::machine(request_id, record));
        self.hooks.notify(event, json!({"machine": machine}));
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
                drives: None,
                is_restarting: false,
                capacity: raptor_planner::machines::Capacity::default(),
            };
            (key(number).node_id(), seen)
        };
        (1..).zip(statuses).map(member).collect()
    }

    #[test]
    fn lasting_membership_change_triggers_one_event() {
        let (me, mut events) = (key(1).node_id(), MembershipWatcher::default());
        let mut at = |second: u64, statuses: &[Status]| {
            events.observe(Moment::at(Duration::from_secs(second)), me, &members(statuses))
        };
        let (alive, failed, suspect) = (Status::Alive, Status::Failed, Status::Suspect);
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
        let (me, mut first) = (key(1).node_id(), MembershipWatcher::default());
        assert_eq!(
            first.observe(Moment::START, me, &members(&[alive])),
            Some(HookEvent::AfterMesh)
        );
        assert!(!first.is_unsteady());
    }
}
