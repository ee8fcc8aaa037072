//! Chooses the member for a one-off task.

use std::collections::BTreeMap;

use raptor_model::NodeId;

use crate::services::plan::placement::{MemberViews, PlacementError, Placer};
use crate::services::plan::view::{AppView, HostResource};

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum OneOffError {
    #[error("the revision that runs lacks it")]
    UnknownService,
    #[error("it must not run twice; `raptor service stop {app}/{service}` first")]
    Exclusive { app: String, service: String },
    #[error(transparent)]
    Placement(#[from] PlacementError),
}

/// The member with the service's data, else one that runs the service, else the one that a new task would
/// get. Also returns the data that has no member yet, which must be recorded first.
///
/// # Errors
///
/// Fails if no member can run the task now.
pub fn place_one_off(
    view: &AppView,
    members: &MemberViews,
    service: &str,
) -> Result<(NodeId, BTreeMap<String, NodeId>), OneOffError> {
    let mut target = view.service(service).ok_or(OneOffError::UnknownService)?.clone();
    let mut near = members.clone();
    near.retain(|node, _| {
        view.tasks.iter().any(|it| it.service == service && it.node == *node && it.is_alive())
    });
    let is_exclusive = target.holds.iter().any(|it| matches!(it, HostResource::Exclusive(_)));
    if is_exclusive && !near.is_empty() {
        return Err(OneOffError::Exclusive { app: view.name.clone(), service: service.to_owned() });
    }
    // It is no replica, and needs no room of its own.
    target.holds.clear();
    (target.reserved_memory_bytes, target.placement.max_per_member) = (0, 0);
    let place = |members: &MemberViews| {
        let mut placer = Placer::new(view, members);
        let node = placer.place((service, 0), &target, &[])?;
        Ok((node, placer.volumes))
    };
    place(&near).or_else(|_| place(members))
}
