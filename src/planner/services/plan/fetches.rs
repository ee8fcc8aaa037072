//! Keeps a task running until the member of its successor has the image and the files
//! (`docs/internals/scheduling.md`).
//!
//! A successor that starts first fetches them by itself. Every part of a plan that stops
//! something *before* its successor starts must pass the [`FetchGate`]. So must a start on a
//! stand-in; see [`super::stand_ins`].

use raptor_model::{AttemptFailure, ServiceName};
use std::collections::BTreeSet;

use raptor_model::NodeId;
use raptor_model::service::FailureAction;

use crate::services::plan::placement::{MemberViews, Placer};
use crate::services::plan::view::{AppView, FetchState, JobKind, ServiceTarget, TaskView};
use crate::services::plan::{BlockedService, ServicePlan, Step, is_met, volumes_from};

/// A task that has not been started yet.
#[derive(Debug, Clone, Copy)]
pub(super) struct UnstartedTask<'a> {
    pub(super) service: &'a ServiceName,
    pub(super) slot: u32,
    pub(super) node: NodeId,
}

/// A fetch that has not succeeded yet.
struct PendingFetch<'a> {
    /// The service whose update waits for the fetch.
    blocked: &'a ServiceName,
    successor: UnstartedTask<'a>,
    /// The progress of the fetch, or `None` if the member has not begun it.
    state: Option<&'a FetchState>,
}

/// Delays stops and starts until the necessary images and files are fetched, and collects those
/// fetches for one plan.
pub(super) struct FetchGate<'a> {
    view: &'a AppView,
    members: &'a MemberViews,
    awaited: Vec<PendingFetch<'a>>,
}

impl<'a> FetchGate<'a> {
    pub(super) fn new(view: &'a AppView, members: &'a MemberViews) -> Self {
        Self { view, members, awaited: Vec::new() }
    }

    /// Returns whether the task `old` may stop now. It may once the images and files are downloaded
    /// for `successor`, and for all other services that must start before the outage is over.
    pub(super) fn may_stop(
        &mut self,
        old: &'a TaskView,
        successor: UnstartedTask<'a>,
        placer: &Placer<'a>,
    ) -> bool {
        let mut is_fetched = self.require(successor.service, successor);
        for service in self.services_in_outage(&old.service) {
            if service != successor.service {
                is_fetched &= self.require_service(successor.service, service, old.node, placer);
            }
        }
        is_fetched
    }

    /// Returns whether `task` may start. A container on a stand-in must wait for the download of
    /// its image, which shows whether the image declares volumes.
    pub(super) fn may_start(&mut self, task: UnstartedTask<'a>) -> bool {
        let has_image = self.view.service(task.service).is_some_and(|target| target.needs_docker);
        let member = self.members.get(&task.node);
        if !has_image
            || member.is_none_or(|member| self.view.allows_data(task.service, task.node, member))
        {
            return true;
        }
        self.require(task.service, task)
    }

    /// Returns whether the app's tasks may start. The first task of a takeover stops all of
    /// Compose's containers, so it must wait until the images and files of all services are
    /// downloaded.
    pub(super) fn may_start_tasks(&mut self, placer: &Placer<'a>) -> bool {
        let Some(node) = self.view.takeover else { return true };
        if !self.view.tasks.is_empty() {
            return true;
        }

        let mut is_fetched = true;
        for (service, _) in self.view.services() {
            is_fetched &= self.require_service(service, service, node, placer);
        }
        is_fetched
    }

    /// Returns whether `volumes_from` is known to share all volumes in the target revision. No task
    /// of a new revision starts before that; see [`volumes_from`].
    pub(super) fn can_share_volumes(&mut self, placer: &Placer<'a>) -> bool {
        let view = self.view;
        if view.last_good.as_ref() == Some(view.target_revision()) {
            return true;
        }

        let mut is_fetched = true;
        for service in volumes_from::unchecked_services(view) {
            // A service without a member does not start, so nothing can lack its volumes yet.
            let Some(node) = placer.predict(service, 1) else { continue };
            is_fetched &= self.require_service(service, service, node, placer);
        }
        is_fetched && volumes_from::find_lack(view).is_none()
    }

    /// Returns true if a failed fetch blocks `service`, and the deploy goes on without that
    /// service.
    pub(super) fn is_stuck(&self, service: &ServiceName) -> bool {
        let mut own = self.awaited.iter().filter(|awaited| awaited.blocked == service);
        own.any(|awaited| matches!(awaited.state, Some(FetchState::Failed { .. })))
            && !self.fails_deploy(service)
    }

    /// Adds the fetch steps and the reasons for waiting to `plan`. Returns a failure if a failed
    /// fetch fails the deploy.
    pub(super) fn finish(self, plan: &mut ServicePlan) -> Option<AttemptFailure> {
        let mut failure = None;
        for awaited in &self.awaited {
            let UnstartedTask { service, slot, node } = awaited.successor;
            let member =
                self.members.get(&node).map_or("its member", |member| member.name.as_str());

            let reason = match awaited.state {
                Some(FetchState::Failed { reason }) => {
                    let reason =
                        format!("{member} cannot prepare the new task of {service}: {reason}");
                    if failure.is_none() && self.fails_deploy(awaited.blocked) {
                        failure = Some(AttemptFailure::new(awaited.blocked, reason.clone()));
                    }
                    reason
                }
                Some(FetchState::Running { stage }) if !stage.is_empty() => {
                    format!("{member} is preparing the new task of {service}: {stage}")
                }
                _ => format!("{member} is preparing the new task of {service}"),
            };
            let waiting = BlockedService { service: awaited.blocked.to_owned(), reason };
            if !plan.waiting.contains(&waiting) {
                plan.waiting.push(waiting);
            }

            let step = Step::Fetch {
                service: service.to_owned(),
                slot,
                revision: plan.revision.clone(),
                node,
            };
            if awaited.state.is_none() && !plan.steps.contains(&step) {
                plan.steps.push(step);
            }
        }
        failure
    }

    /// Returns true if the member of `successor` has its image and files. Otherwise records that
    /// the service `blocked` waits for that fetch.
    fn require(&mut self, blocked: &'a ServiceName, successor: UnstartedTask<'a>) -> bool {
        let state = self.view.fetch_state(successor.service, successor.slot, successor.node);
        if state == Some(&FetchState::Done) {
            return true;
        }

        self.awaited.push(PendingFetch { blocked, successor, state });
        false
    }

    /// Like [`Self::require`], for the first replica of `service`, which starts later in the
    /// update.
    ///
    /// Returns true if nothing has to wait for that fetch. `fallback` is the member to assume if no
    /// placement can be predicted.
    fn require_service(
        &mut self,
        blocked: &'a ServiceName,
        service: &'a ServiceName,
        fallback: NodeId,
        placer: &Placer<'a>,
    ) -> bool {
        let Some(target) = self.view.service(service) else { return true };
        let slot = 1;
        let node = placer.predict(service, slot).unwrap_or(fallback);

        let is_allowed = self
            .members
            .get(&node)
            .is_some_and(|member| member.meets_placement_rules(node, target));
        let has_failed =
            matches!(self.view.fetch_state(service, slot, node), Some(FetchState::Failed { .. }));
        if target.replicas == 0 || !is_allowed || (has_failed && is_optional(target)) {
            return true;
        }
        self.require(blocked, UnstartedTask { service, slot, node })
    }

    /// Returns the services that must start before the outage of `stopped` is over.
    ///
    /// These are `stopped` itself, its unmet dependencies, such as migrations, and the services
    /// that share its network.
    fn services_in_outage(&self, stopped: &'a ServiceName) -> BTreeSet<&'a ServiceName> {
        let mut found = BTreeSet::new();
        let mut queue = vec![stopped];
        while let Some(service) = queue.pop() {
            let Some(target) = self.view.service(service) else { continue };
            if !found.insert(service) {
                continue;
            }

            let unmet = target.needs.iter().filter(|need| !is_met(need, self.view));
            queue.extend(unmet.map(|need| &need.service));
            let followers = self
                .view
                .services()
                .filter(|(_, other)| other.network_of.as_deref() == Some(service));
            queue.extend(followers.map(|(name, _)| name));
        }
        found
    }

    fn fails_deploy(&self, service: &ServiceName) -> bool {
        let Some(target) = self.view.service(service) else { return false };
        !is_optional(target) && (target.job.is_some() || self.view.needs_new_tasks(service))
    }
}

/// Returns whether a deploy continues if this service fails.
fn is_optional(target: &ServiceTarget) -> bool {
    target.on_failure == FailureAction::Continue || target.job == Some(JobKind::Scheduled)
}

#[cfg(test)]
mod tests;
