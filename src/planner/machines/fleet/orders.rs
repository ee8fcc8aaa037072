//! Plans the removals that commands have ordered, and tells a command how far they have come.
//!
//! The member that recorded an order evicts, and then gives the machine a removal mark. From there
//! on the machine leaves like any other, even if the command is killed.

use std::time::Duration;

use raptor_model::pool::POOL_COMPUTE_TYPE;
use raptor_model::removal_order::{
    ORDER_LIFETIME, OrderId, OrderedRemoval, RemovalOrder, RemovalProgress,
};
use raptor_model::{MachineRecord, NodeId, PlanAction, RequestId};
use serde::{Deserialize, Serialize};

use crate::machines::fleet::assign::choose_staying;
use crate::machines::fleet::executor::FleetStep;
use crate::machines::fleet::plan::{BlockReason, FleetAction, PlanBuilder};
use crate::machines::fleet::view::FleetView;

/// The reason in the mark and in the tombstone of a machine that a command removes.
pub const ORDERED_REASON: &str = "destroyed by a user";

/// An order, as the planning member sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SeenOrder {
    /// The order in the document.
    pub order: RemovalOrder,
    /// How long this member has known the latest renewal, by its own clock.
    pub known_for: Duration,
}

/// Identifies one removal of an order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RemovalKey {
    /// The id of the order.
    pub order: OrderId,
    /// The key in [`RemovalOrder::removals`].
    pub position: usize,
}

/// The choice of the member that destroys a machine for a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Destroyer {
    Member(NodeId),
    /// A member is still checking its drivers. Choosing now could make two members act at once.
    Undecided,
    Nobody,
}

impl FleetView {
    /// Returns whether the order `id` exists and has not expired.
    pub fn has_order(&self, id: OrderId) -> bool {
        self.orders.get(&id).is_some_and(|seen| !self.has_expired(seen))
    }

    /// Only the member that recorded an order compares its time with the wall clock. That keeps it
    /// from acting on an old order after a restart. The others wait longer, and need no common
    /// clock.
    fn has_expired(&self, seen: &SeenOrder) -> bool {
        match seen.order.by {
            // A late write has brought back a part of a deleted order. That part names no machine,
            // so it would look like a finished removal.
            None => true,
            Some(recorder) if recorder == self.me => {
                seen.known_for.max(self.since(seen.order.renewed_at)) >= ORDER_LIFETIME
            }
            Some(_) => seen.known_for >= 2 * ORDER_LIFETIME,
        }
    }

    pub(super) fn ordered_removal(&self, key: RemovalKey) -> Option<&OrderedRemoval> {
        self.orders.get(&key.order)?.order.removals.get(&key.position)
    }

    /// Returns the removal that has marked the machine, while its order exists.
    pub(super) fn removal_key_of(&self, request_id: RequestId) -> Option<RemovalKey> {
        let order = self.machines.get(&request_id)?.lifecycle.ordered_by()?;
        let mut removals = self.orders.get(&order)?.order.removals.iter();
        let (position, _) = removals.find(|(_, removal)| removal.destroy == Some(request_id))?;
        Some(RemovalKey { order, position: *position })
    }

    /// Returns whether `step` evicts or destroys for a command that is still running.
    pub fn is_awaited_by_command(&self, step: &FleetStep) -> bool {
        let mut removals = self.orders.values().flat_map(|seen| seen.order.removals.values());
        match step {
            FleetStep::Evict { node, .. } => removals.any(|removal| removal.evict == Some(*node)),
            FleetStep::Destroy { request_id, .. } => self.removal_key_of(*request_id).is_some(),
            _ => false,
        }
    }

    /// Returns how far a removal has come. Only the member that recorded its order can tell.
    pub fn removal_progress(&self, key: RemovalKey) -> RemovalProgress {
        let Some(removal) = self.ordered_removal(key).filter(|_| self.has_order(key.order)) else {
            return RemovalProgress::Expired;
        };
        let failure = removal.failures.values().next().cloned();
        if self.is_member(removal) || self.lacks_record_of_eviction(key, removal) {
            return failure
                .map_or(RemovalProgress::Evicting, |reason| RemovalProgress::Refused { reason });
        }

        let machine = removal.destroy.and_then(|id| Some((id, self.machines.get(&id)?)));
        let Some((request_id, record)) = machine else { return RemovalProgress::Done };
        let has_given_up = match self.destroyer(request_id, record, |_| true) {
            Destroyer::Nobody => true,
            Destroyer::Undecided => false,
            // Members reach different hosts of the pool, so each of them tries.
            Destroyer::Member(node) if record.compute_type == POOL_COMPUTE_TYPE => {
                removal.failures.contains_key(&node)
            }
            Destroyer::Member(_) => failure.is_some(),
        };
        if has_given_up {
            RemovalProgress::LeftToCommand { failure }
        } else {
            RemovalProgress::Destroying
        }
    }

    fn is_member(&self, removal: &OrderedRemoval) -> bool {
        removal.evict.is_some_and(|node| self.members.contains_key(&node))
    }

    /// Returns whether a record must still be deleted, or get the mark of this order.
    fn lacks_record_of_eviction(&self, key: RemovalKey, removal: &OrderedRemoval) -> bool {
        let destroyed = removal.destroy.and_then(|id| self.machines.get(&id));
        // Two commands must not keep replacing each other's mark.
        let is_marked = |order| order == key.order || self.orders.contains_key(&order);
        removal.forget.iter().any(|id| self.machines.contains_key(id))
            || destroyed.is_some_and(|record| !record.lifecycle.ordered_by().is_some_and(is_marked))
    }

    /// Chooses the member that destroys a machine which a command has marked. It prefers the member
    /// that recorded the order, then members that have not failed yet, and then those that stay.
    fn destroyer(
        &self,
        request_id: RequestId,
        record: &MachineRecord,
        stays: impl Fn(&NodeId) -> bool,
    ) -> Destroyer {
        // Without a scope, a member's driver may look at another account, and find nothing there.
        let scope = record.lifecycle.driver_scope.as_deref();
        if scope.is_none_or(str::is_empty) && record.lifecycle.rule.is_none() {
            return Destroyer::Nobody;
        }

        let key = self.removal_key_of(request_id);
        let removal = key.and_then(|key| self.ordered_removal(key));
        let has_failed =
            |node: &NodeId| removal.is_some_and(|removal| removal.failures.contains_key(node));
        let mut able: Vec<NodeId> = self.members_with_driver(&record.compute_type, scope).collect();
        able.retain(|node| Some(*node) != record.node);
        if !able.iter().all(has_failed) {
            able.retain(|node| !has_failed(node));
        }

        let recorder = key.and_then(|key| self.orders.get(&key.order)?.order.by);
        if let Some(recorder) = recorder.filter(|recorder| able.contains(recorder)) {
            return Destroyer::Member(recorder);
        }
        if self.member_checking_sources().is_some() {
            return Destroyer::Undecided;
        }
        choose_staying(&request_id.to_string(), &able, None, stays)
            .map_or(Destroyer::Nobody, Destroyer::Member)
    }
}

/// Plans the next step of each order, and the destruction of the machines that orders have marked.
pub(super) fn plan_orders(builder: &mut PlanBuilder<'_>) {
    let view = builder.view;
    for (&id, seen) in &view.orders {
        let is_own = seen.order.by == Some(view.me);
        if view.has_expired(seen) {
            let chosen =
                if is_own { None } else { builder.choose_member(&id.to_string(), seen.order.by) };
            let action = FleetAction::DeleteOrder { order: id };
            builder.push(chosen.unwrap_or(view.me), action, None, "its command has ended");
        } else if is_own {
            for (&position, removal) in &seen.order.removals {
                plan_eviction(builder, RemovalKey { order: id, position }, removal);
            }
        }
    }

    for (&request_id, record) in &view.machines {
        if record.lifecycle.ordered_by().is_some() {
            plan_destruction(builder, request_id, record);
        }
    }
}

fn plan_eviction(builder: &mut PlanBuilder<'_>, removal_key: RemovalKey, removal: &OrderedRemoval) {
    let view = builder.view;
    if !removal.is_released || !removal.failures.is_empty() {
        return;
    }

    let name = removal.name.clone();
    let action = if view.is_member(removal) {
        FleetAction::EvictForOrder { removal_key, name }
    } else if view.lacks_record_of_eviction(removal_key, removal) {
        FleetAction::RecordEviction { removal_key, name }
    } else {
        return;
    };
    builder.push(view.me, action, None, ORDERED_REASON);
}

fn plan_destruction(builder: &mut PlanBuilder<'_>, request_id: RequestId, record: &MachineRecord) {
    let view = builder.view;
    let name = record.name.clone();
    match view.destroyer(request_id, record, |node| builder.stays(node)) {
        Destroyer::Member(by) if by == view.me && view.busy.contains(&request_id) => {}
        Destroyer::Member(by) => {
            let compute_type = record.compute_type.clone();
            let action = PlanAction::Destroy { request_id, name, compute_type };
            builder.push(by, FleetAction::Machine(action), None, ORDERED_REASON);
        }
        Destroyer::Undecided => {
            let message = format!("{name} will be destroyed once the members know who can do that");
            builder.push_blocked(None, BlockReason::Stabilizing, message);
        }
        Destroyer::Nobody => builder.push_lacks_driver(record),
    }
}
