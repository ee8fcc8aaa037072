//! Leaves the cluster gracefully. Before the goodbyes the machine passes on what it knows, because a member
//! that joined through it may know nobody else.

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_model::{Moment, NodeId};

use crate::core::{Core, StopReason};

/// Limit for passing everything on. A machine that is being destroyed is killed after a while.
const HAND_OVER: Duration = Duration::from_secs(2);

/// Time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// State of a graceful leave.
#[derive(Debug)]
pub(super) struct LeaveState {
    why: StopReason,
    leave: bool,
    /// True if a signal started it.
    is_signalled: bool,
    deadline: Moment,
    check_at: Moment,
    /// Neighbours that still need everybody's facts. They get the document first, because they drop facts
    /// about members that it does not name.
    unconfirmed: BTreeSet<NodeId>,
}

impl Core {
    /// Leaves once each neighbour has all members, their endpoints and the document.
    pub(super) fn leave(&mut self, why: StopReason, leave: bool) {
        if let Some(leaving) = &mut self.leaving {
            leaving.leave |= leave;
            if why == StopReason::Evicted {
                leaving.why = why;
            }
            return;
        }
        let now = self.now();
        let (unconfirmed, deadline) = (self.neighbours(), now + HAND_OVER);
        let neighbours = unconfirmed.clone();
        self.leaving = Some(LeaveState {
            why,
            leave,
            is_signalled: false,
            deadline,
            check_at: now,
            unconfirmed,
        });
        // The neighbours also get the facts about the restart.
        self.publish_facts();
        for node in neighbours {
            self.sync_with(node);
        }
        self.check_leave();
    }

    /// Handles a signal: the first one leaves gracefully, the second one stops at once.
    pub fn end(&mut self) {
        self.leave(StopReason::Asked, false);
        let Some(leaving) = &mut self.leaving else { return };
        if std::mem::replace(&mut leaving.is_signalled, true) {
            let (why, leave) = (leaving.why, leaving.leave);
            self.stop(why, leave);
        }
    }

    /// True if this machine leaves because it was evicted.
    pub(super) fn is_evicted(&self) -> bool {
        self.leaving.as_ref().is_some_and(|leaving| leaving.why == StopReason::Evicted)
    }

    /// True if the machine's init system will start the agent again, now or at the next boot. No init system
    /// does that for machines that are processes.
    pub(super) fn announces_restart(&self) -> bool {
        let leaving = self.leaving.as_ref();
        leaving.is_some_and(|leaving| leaving.why == StopReason::Asked && !leaving.leave)
            && !self.parts.file.description.is_local()
    }

    /// A gossip exchange has ended.
    pub(super) fn exchanged(&mut self, node: NodeId) {
        self.exchanging.remove(&node);
        if !self.syncing.contains_key(&node) {
            self.send_last_facts(node);
        }
    }

    /// Sends everybody's facts to a neighbour that has the document, if this machine is leaving. A running
    /// exchange only covers what was known when it began, so this waits for its end.
    pub(super) fn send_last_facts(&mut self, node: NodeId) {
        let is_free = !self.exchanging.contains(&node);
        let leaving = self.leaving.as_mut().filter(|_| is_free);
        if leaving.is_some_and(|leaving| leaving.unconfirmed.remove(&node)) {
            self.exchange_with(node);
        }
    }

    /// When [`Self::check_leave`] is due.
    pub(super) fn leave_check(&self) -> Option<Moment> {
        self.leaving.as_ref().filter(|_| self.stopping.is_none()).map(|leaving| leaving.check_at)
    }

    /// Stops if everything was passed on or the time is over. Neighbours that have left are ignored.
    pub(super) fn check_leave(&mut self) {
        let Some(leaving) = self.leaving.as_ref().filter(|_| self.stopping.is_none()) else {
            return;
        };
        let now = self.now();
        let is_busy = |node: &NodeId| {
            self.exchanging.contains(node)
                || self.syncing.contains_key(node)
                || self.pushing.contains(node)
        };
        let is_done = self.pending.is_empty() && !self.neighbours().iter().any(is_busy);
        let (why, leave) = (leaving.why, leaving.leave);
        if is_done || now >= leaving.deadline {
            self.stop(why, leave);
        } else if let Some(leaving) = &mut self.leaving {
            leaving.check_at = now + CHECK_INTERVAL;
        }
    }

    /// Members with a link to this one.
    pub(super) fn neighbours(&self) -> BTreeSet<NodeId> {
        self.parts.mesh.report().links.iter().map(|link| link.peer).collect()
    }
}
