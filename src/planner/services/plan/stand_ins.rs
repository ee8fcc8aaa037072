//! Keeps data away from stand-ins, because a stand-in with data cannot be removed.
//!
//! The `VOLUME` lines of an image are unknown until a member has that image. A stand-in therefore
//! fetches the image before it gets the task, and reports whether the task would have volumes.

use std::borrow::Cow;

use raptor_model::{NodeId, ServiceName};

use crate::services::plan::placement::{MemberView, MemberViews, PlacementError, Placer};
use crate::services::plan::view::AppView;

impl AppView {
    /// Returns whether data of `service` may be placed on `member`.
    ///
    /// This is always true unless the member is a stand-in. A stand-in qualifies only if the
    /// service's placement rules name it, or if it already has data of the service.
    pub(super) fn allows_data(
        &self,
        service: &ServiceName,
        node: NodeId,
        member: &MemberView,
    ) -> bool {
        if !member.is_stand_in {
            return true;
        }

        let mut named = self.network_group(service).flat_map(|target| &target.placement.members);
        named.any(|name| name == member.name.as_str()) || self.has_data_on(service, node)
    }

    /// Returns whether a task of `service` would bring data to a stand-in that
    /// [`Self::allows_data`] forbids.
    pub(super) fn would_pin_stand_in(
        &self,
        service: &ServiceName,
        node: NodeId,
        member: &MemberView,
    ) -> bool {
        !self.allows_data(service, node, member)
            && self
                .network_group(service)
                .any(|target| target.has_data || target.is_pinned_to_member())
    }
}

/// Returns why `service` cannot move away from the stand-ins on which it runs, if a deploy gives it
/// data that they may not have. Returns `None` if it can move or need not move. An error fails the
/// deploy before any task is stopped.
pub(super) fn obstacle_to_leaving(
    view: &AppView,
    members: &MemberViews,
    service: &ServiceName,
) -> Option<PlacementError> {
    if view.has_identical_settings(service) {
        return None;
    }

    let leader = view.service(service)?.network_of.as_ref().unwrap_or(service);
    let mut tasks =
        view.tasks.iter().filter(|task| task.service == *leader && task.is_alive()).peekable();
    let must_leave = tasks.peek().is_some()
        && tasks.all(|task| {
            members
                .get(&task.node)
                .is_some_and(|member| view.would_pin_stand_in(leader, task.node, member))
        });
    if !must_leave {
        return None;
    }

    Placer::new(view, members).place(leader, 1, view.service(leader)?, &[]).err()
}

/// Sets [`super::ServiceTarget::has_data`] for the services in whose image a stand-in has found
/// volumes. The document records those volumes only when a task has started elsewhere.
pub(super) fn mark_image_volumes_as_data(view: &mut Cow<'_, AppView>, members: &MemberViews) {
    let mut found = Vec::new();
    for fetch in view.fetches.iter().filter(|fetch| !fetch.unnamed_volume_paths.is_empty()) {
        let is_current = view
            .service(&fetch.service)
            .is_some_and(|target| target.fingerprint == fetch.fingerprint);
        if is_current && members.get(&fetch.node).is_some_and(|member| member.is_stand_in) {
            found.push(fetch.service.clone());
        }
    }

    for service in found {
        let revision = view.target_revision().clone();
        if let Some(services) = view.to_mut().revisions.get_mut(&revision)
            && let Some(target) = services.get_mut(&service)
        {
            target.has_data = true;
        }
    }
}
