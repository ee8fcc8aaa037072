//! Machines that a compute type lists and the document does not know. They are adopted, or destroyed if they
//! had been destroyed before.

use std::time::Duration;

use raptor_model::{MachineRecord, Name, PlanAction, RequestId};

use crate::machines::fleet::assign::choose;
use crate::machines::fleet::inventory::MachinePhase;
use crate::machines::fleet::plan::FleetAction;
use crate::machines::fleet::plan_builder::PlanBuilder;
use crate::machines::fleet::view::{DriverListing, FleetView, ListedMachine};

/// How often each compute type is asked for its machines.
const LOOK_EVERY: Duration = Duration::from_secs(60);

/// How old a list with unknown machines may be.
const STRANGERS_LAST: Duration = Duration::from_secs(3);

/// Plans regular lists of this member's compute types, and handles unknown machines on them.
pub(super) fn handle(builder: &mut PlanBuilder<'_>) {
    let view = builder.view;
    let own = view.members.get(&view.me).filter(|seen| seen.can_act());
    let Some(drives) = own.and_then(|seen| seen.drives.as_ref()) else { return };
    if view.rules.is_empty() {
        return;
    }
    for (compute_type, scope) in drives {
        let subject = format!("{compute_type} {scope}");
        if choose(&subject, view.drivers(compute_type, Some(scope))) != Some(view.me) {
            continue;
        }
        let listing = view.listings.get(compute_type);
        let strangers = strangers(view, listing);
        let lost = lost(builder, compute_type, scope, listing);
        // Handling an unknown machine changes the list, so an old list is fetched again.
        let lasts =
            if strangers.is_empty() && lost.is_empty() { LOOK_EVERY } else { STRANGERS_LAST };
        if listing.is_none_or(|listing| listing.age >= lasts) {
            look(builder, compute_type);
            continue;
        }
        for (request_id, listed) in strangers {
            decide(builder, compute_type, request_id, listed);
        }
        for (request_id, name) in lost {
            let reason = "its member was evicted, and its compute type does not list it";
            let act = FleetAction::Machine(PlanAction::Forget { request_id, name });
            builder.push(view.me, act, None, reason);
        }
    }
}

/// Listed machines without a record.
fn strangers<'v>(
    view: &FleetView,
    listing: Option<&'v DriverListing>,
) -> Vec<(RequestId, &'v ListedMachine)> {
    let listed = listing.into_iter().flat_map(|listing| &listing.machines);
    listed
        .filter(|(request_id, _)| {
            !view.machines.contains_key(request_id) && !view.busy.contains(request_id)
        })
        .map(|(request_id, listed)| (*request_id, listed))
        .collect()
}

/// Records of machines whose members were evicted and that are not listed any more: the member that destroyed
/// them died before it could write that down.
fn lost(
    builder: &PlanBuilder<'_>,
    compute_type: &str,
    scope: &str,
    listing: Option<&DriverListing>,
) -> Vec<(RequestId, Name)> {
    let Some(listing) = listing else { return Vec::new() };
    let is_lost = |request_id: &RequestId, record: &MachineRecord| {
        record.compute_type == compute_type
            && record.lifecycle.driver_scope.as_deref() == Some(scope)
            && builder.view.since(record.created_at) > LOOK_EVERY
            && !listing.machines.contains_key(request_id)
    };
    let evicted_for = builder
        .units
        .iter()
        .filter(|unit| unit.state == MachinePhase::Unmanaged && unit.node.is_some());
    let lost = evicted_for.filter_map(|unit| {
        let (request_id, record) = unit.ours()?;
        is_lost(&request_id, record).then(|| (request_id, unit.name.clone()))
    });
    lost.collect()
}

fn look(builder: &mut PlanBuilder<'_>, compute_type: &str) {
    let me = builder.view.me;
    let act = FleetAction::ListInstances { compute_type: compute_type.to_owned() };
    let is_planned =
        builder.plan().actions.iter().any(|planned| planned.by == me && planned.action == act);
    if !is_planned {
        builder.push(me, act, None, "looking for forgotten machines");
    }
}

fn decide(
    builder: &mut PlanBuilder<'_>,
    compute_type: &str,
    request_id: RequestId,
    listed: &ListedMachine,
) {
    let view = builder.view;
    let (name, compute_type) = (listed.name.clone(), compute_type.to_owned());
    if view.members.get(&view.me).is_some_and(|own| own.request_id == Some(request_id)) {
        // Other members, if there are any, evict this one first. The last one stays to rebuild them.
        return;
    }
    if let Some(tombstone) = view.tombstones.get(&request_id) {
        let reason = format!("it was removed before: {}", tombstone.reason);
        let act = FleetAction::Machine(PlanAction::Destroy { request_id, name, compute_type });
        builder.push(view.me, act, None, reason);
        return;
    }
    // Its request may still be on the way to this member.
    if listed.listed_for >= Duration::from_millis(view.limits.adopt_after_ms) {
        let reason = "it belongs to this cluster, but has no record";
        builder.push(view.me, FleetAction::Adopt { request_id, name, compute_type }, None, reason);
    }
}
