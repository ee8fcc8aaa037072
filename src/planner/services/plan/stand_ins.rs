//! Keeps data away from stand-ins, because a stand-in with data cannot be removed (decision 53).
//!
//! The `VOLUME` lines of an image are unknown until a member has that image. A stand-in therefore fetches the image
//! before it gets the task, and reports whether the task would have volumes.

use std::borrow::Cow;

use raptor_model::NodeId;

use crate::services::plan::placement::{MemberView, MemberViews};
use crate::services::plan::view::{AppView, ServiceTarget};

pub(super) const ONLY_STAND_INS: &str =
    "it has data, and only stand-ins could run it; name one in `x-machines` to allow that";

impl AppView {
    /// Whether `member` may get data of `service`. A stand-in may if the operator has named it in the placement,
    /// or has already put such data there.
    pub(super) fn allows_data(&self, service: &str, node: NodeId, member: &MemberView) -> bool {
        if !member.is_stand_in {
            return true;
        }

        self.network_group(service).any(|target| {
            let is_named = target.placement.members.iter().any(|name| name == member.name.as_str());
            let mut data = target.binds.iter().chain(target.slot_binds.values().flatten());
            is_named || data.any(|resource| self.volumes.get(&resource.key()) == Some(&node))
        })
    }

    /// Whether a task of `service` on `member` would bring data that [`Self::allows_data`] forbids.
    pub(super) fn would_pin_stand_in(
        &self,
        service: &str,
        node: NodeId,
        member: &MemberView,
    ) -> bool {
        !self.allows_data(service, node, member)
            && self.network_group(service).any(|target| target.has_data || target.is_bound())
    }

    /// Returns `service` and the services that share its network. All of them run on the same member.
    fn network_group<'a>(&'a self, service: &'a str) -> impl Iterator<Item = &'a ServiceTarget> {
        let leader =
            self.service(service).and_then(|target| target.beside.as_deref()).unwrap_or(service);
        self.services()
            .filter(move |(name, target)| {
                *name == leader || target.beside.as_deref() == Some(leader)
            })
            .map(|(_, target)| target)
    }
}

/// Sets [`ServiceTarget::has_data`] for the services in whose image a stand-in has found volumes. The document
/// records those volumes only when a task has started elsewhere.
pub(super) fn note_image_volumes(view: &mut Cow<'_, AppView>, members: &MemberViews) {
    let mut found = Vec::new();
    for fetch in view.fetches.iter().filter(|fetch| fetch.has_unnamed_volumes) {
        let is_current = view
            .service(&fetch.service)
            .is_some_and(|target| target.fingerprint == fetch.fingerprint);
        if is_current && members.get(&fetch.node).is_some_and(|member| member.is_stand_in) {
            found.push(fetch.service.clone());
        }
    }

    for service in found {
        let revision = view.target().clone();
        if let Some(services) = view.to_mut().revisions.get_mut(&revision)
            && let Some(target) = services.get_mut(&service)
        {
            target.has_data = true;
        }
    }
}
