//! Lets this agent leave or stop, once its neighbours have its last writes.

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_model::{Moment, NodeId, Status};

use crate::node::{Core, StopReason};

/// How long a leaving agent may take to hand its state to its neighbours. The time is short because
/// a machine that is being destroyed is soon killed. Unit tests get longer, because they run many
/// agents in one process.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 8 } else { 2 });

/// How long an evicted member keeps running if it is the last reachable grantor of a volume's
/// lease. The time is longer than the interval between the owner's requests, and shorter than
/// [`EVICTION_GRACE`].
const LEASE_RELEASE_TIME: Duration = Duration::from_secs(7);

const LEAVE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The progress of a graceful stop.
#[derive(Debug)]
pub(crate) struct LeaveState {
    reason: StopReason,
    /// Whether to announce that this member has left for good.
    leave: bool,
    /// Whether a termination signal has been received. A second signal stops the agent at once.
    is_signalled: bool,
    deadline: Moment,
    /// The time until which the agent keeps running, even if the neighbours already have all its
    /// state.
    earliest_stop: Moment,
    check_at: Moment,
    /// The neighbours that still need the facts of all members. They get the document first,
    /// because they drop facts about members that their document does not list.
    unconfirmed: BTreeSet<NodeId>,
}

impl Core {
    /// Starts a graceful stop, which ends once each neighbour has the document and the endpoints of
    /// all members.
    pub(crate) fn leave(&mut self, reason: StopReason, leave: bool) {
        if let Some(leaving) = &mut self.leaving {
            leaving.leave |= leave;
            if reason == StopReason::Evicted || leaving.reason == StopReason::Restart {
                leaving.reason = reason;
            }
            return;
        }

        let now = self.now();
        let unconfirmed = self.neighbours();
        let deadline = now + HAND_OVER_TIMEOUT;
        let neighbours = unconfirmed.clone();
        let must_release = reason == StopReason::Evicted && self.is_last_grantor(&neighbours);
        self.leaving = Some(LeaveState {
            reason,
            leave,
            is_signalled: false,
            deadline,
            earliest_stop: if must_release { now + LEASE_RELEASE_TIME } else { now },
            check_at: now,
            unconfirmed,
        });

        // The neighbours also get the facts about the restart.
        self.publish_facts();
        for node in neighbours {
            self.sync_with(node);
        }
        self.finish_leave_if_ready();
    }

    /// Returns whether this member is the last reachable grantor (standby or witness) of a
    /// neighbour's volume lease. If it left without releasing the lease, the lease would expire,
    /// and the neighbour would kill its healthy tasks.
    fn is_last_grantor(&self, neighbours: &BTreeSet<NodeId>) -> bool {
        let members = &self.document_members().members;
        let is_unreachable = |node| {
            node != self.me()
                && members.contains_key(&node)
                && self.status_of(node) != Some(Status::Alive)
        };

        let mut leases = self.committed.apps.values().flat_map(|app| app.possible_grantors());
        leases.any(|(owner, grantors)| {
            neighbours.contains(&owner)
                && grantors.members().any(|node| node == self.me())
                && grantors.members().any(is_unreachable)
        })
    }

    /// Starts a graceful stop on the first termination signal, and stops at once on the second.
    pub fn handle_termination_signal(&mut self) {
        self.leave(StopReason::Asked, false);
        let Some(leaving) = &mut self.leaving else { return };
        if std::mem::replace(&mut leaving.is_signalled, true) {
            let LeaveState { reason, leave, .. } = *leaving;
            self.stop(reason, leave);
        }
    }

    pub(crate) fn is_evicted(&self) -> bool {
        self.leaving.as_ref().is_some_and(|leaving| leaving.reason == StopReason::Evicted)
    }

    /// Returns whether the agent is stopping, but its init system will start it again, now or at
    /// the next boot. Local members are plain processes, which no init system restarts.
    pub(crate) fn announces_restart(&self) -> bool {
        let leaving = self.leaving.as_ref();
        leaving.is_some_and(|leaving| leaving.reason == StopReason::Asked && !leaving.leave)
            && !self.parts.file.description.is_local()
    }

    pub(crate) fn handle_exchange_finished(&mut self, node: NodeId) {
        self.transfers.end_exchange(node);
        if !self.transfers.is_syncing(node) {
            self.send_last_facts(node);
        }
    }

    /// Sends the facts of all members to the neighbour `node`, if this agent is stopping and has
    /// not done so yet.
    ///
    /// A running exchange covers only what was known when it began, so this does nothing until that
    /// has finished.
    pub(crate) fn send_last_facts(&mut self, node: NodeId) {
        if !self.transfers.is_exchanging(node)
            && let Some(leaving) = &mut self.leaving
            && leaving.unconfirmed.remove(&node)
        {
            self.exchange_with(node);
        }
    }

    /// Returns when [`Self::finish_leave_if_ready`] is next due, or `None` unless a graceful stop
    /// is in progress.
    pub(crate) fn next_leave_check_at(&self) -> Option<Moment> {
        if self.stopping.is_some() {
            return None;
        }
        self.leaving.as_ref().map(|leaving| leaving.check_at)
    }

    /// Finishes a graceful stop once the neighbours have all state or the deadline has passed.
    /// Neighbours that have left are ignored.
    pub(crate) fn finish_leave_if_ready(&mut self) {
        if self.stopping.is_some() {
            return;
        }
        let Some(leaving) = &self.leaving else { return };

        let now = self.now();
        let is_busy = |node: &NodeId| self.transfers.is_busy_with(*node);
        let is_done = self.writes.is_idle() && !self.neighbours().iter().any(is_busy);
        let LeaveState { reason, leave, .. } = *leaving;
        if now >= leaving.earliest_stop && (is_done || now >= leaving.deadline) {
            self.stop(reason, leave);
        } else if let Some(leaving) = &mut self.leaving {
            leaving.check_at = now + LEAVE_POLL_INTERVAL;
        }
    }

    /// Returns the members that have a direct link to this member.
    pub(crate) fn neighbours(&self) -> BTreeSet<NodeId> {
        self.parts.mesh.neighbours().collect()
    }
}
