//! Chooses the member for a one-off task.

use std::collections::BTreeMap;

use raptor_model::NodeId;

use crate::services::plan::placement::{MemberViews, Placer};
use crate::services::plan::view::{AppView, HostResource};

/// The member with the service's data, else one that runs the service, else the one that a new task would
/// get. Also returns the data that has no member yet, which must be recorded first. The error is for people.
pub fn place_one_off(
    view: &AppView,
    members: &MemberViews,
    service: &str,
) -> Result<(NodeId, BTreeMap<String, NodeId>), String> {
    let mut target = view.service(service).ok_or("the revision that runs lacks it")?.clone();
    let mut near = members.clone();
    near.retain(|node, _| {
        view.tasks.iter().any(|it| it.service == service && it.node == *node && it.is_alive())
    });
    let is_exclusive = target.holds.iter().any(|it| matches!(it, HostResource::Exclusive(_)));
    if is_exclusive && !near.is_empty() {
        let app = &view.name;
        return Err(format!("it must not run twice; `raptor service stop {app}/{service}` first"));
    }
    // It is no replica, and needs no room of its own.
    target.holds.clear();
    (target.reserved_memory_bytes, target.placement.max_per_member) = (0, 0);
    let place = |members: &MemberViews| {
        let mut placer = Placer::new(view, members);
        let node = placer.place((service, 0), &target, &[])?;
        Ok::<_, String>((node, placer.volumes))
    };
    place(&near).or_else(|_| place(members))
}
