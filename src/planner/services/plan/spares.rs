//! Starts the successor of a service's only task while its member is still suspected
//! (`docs/internals/scheduling.md`).
//!
//! The member counts as failed only seconds later. If it responds again, the next plan finds two
//! tasks in one slot and keeps the older task.

use std::collections::BTreeSet;

use raptor_model::ServiceName;

use crate::services::plan::placement::MemberViews;
use crate::services::plan::view::AppView;

impl AppView {
    /// Returns the services that get a second, spare task on another member as soon as their member
    /// is suspected.
    ///
    /// These are servers with a single replica and no data. A second task does no harm to them,
    /// because a rolling update starts one as well.
    pub fn services_with_spares(&self) -> BTreeSet<ServiceName> {
        let mut with_spares = BTreeSet::new();
        if self.is_deploying() {
            return with_spares;
        }

        let followed: BTreeSet<&ServiceName> =
            self.services().flat_map(|(_, target)| &target.network_of).collect();
        for (name, target) in self.services() {
            let is_single_server = target.replicas == 1
                && target.has_ports
                && target.job.is_none()
                && !target.is_global;
            let may_run_twice = !target.is_stop_first
                && !target.has_data
                && !target.is_pinned_to_member()
                && target.holds.is_empty();
            let shares_network = target.network_of.is_some() || followed.contains(name);
            if is_single_server && may_run_twice && !shares_network && !self.is_paused(name) {
                with_spares.insert(name.clone());
            }
        }
        with_spares
    }

    /// Removes the tasks of [`Self::services_with_spares`] on suspected members from the view, so
    /// that the next plan replaces them.
    pub fn ignore_suspects(&mut self, members: &MemberViews) {
        if members.values().any(|member| member.is_suspect) {
            let services = self.services_with_spares();
            self.tasks.retain(|task| {
                !services.contains(&task.service)
                    || !members.get(&task.node).is_some_and(|member| member.is_suspect)
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::DataKey;

    use super::*;
    use crate::services::plan::placement::testing::{members, node};
    use crate::services::plan::tests::{ready, target, update};
    use crate::services::plan::{HostResource, JobKind, ServiceTarget, Step, plan};

    fn steps(change: fn(&mut ServiceTarget)) -> Vec<Step> {
        let mut web = ServiceTarget { has_ports: true, ..target(1, "1") };
        change(&mut web);
        let tasks = (1..=web.replicas).map(|slot| ready(slot, "1")).collect();
        let mut view = AppView { desired: "a".into(), ..update(web.clone(), web, tasks) };
        let mut members = members(2);
        members.get_mut(&node(1)).unwrap().is_suspect = true;
        view.ignore_suspects(&members);
        assert_eq!(view.tasks.is_empty(), !view.services_with_spares().is_empty());
        if view.tasks.is_empty() { plan(&view, &members).steps } else { Vec::new() }
    }

    #[test]
    fn only_task_on_a_suspected_member_gets_a_spare_if_it_may_run_twice() {
        let service = "web".into();
        let revision = "a".into();
        assert_eq!(steps(|_| {}), [Step::Start { service, slot: 1, revision, node: node(2) }]);
        let others: [fn(&mut ServiceTarget); 8] = [
            |web| web.replicas = 2,
            |web| web.has_ports = false,
            |web| web.is_stop_first = true,
            |web| web.has_data = true,
            |web| web.is_global = true,
            |web| web.job = Some(JobKind::Scheduled),
            |web| web.binds = [DataKey::ExclusiveService("web".to_owned())].into(),
            |web| web.holds = [HostResource::Port(80)].into(),
        ];
        for (index, change) in others.into_iter().enumerate() {
            assert_eq!(steps(change), [], "{index}");
        }
    }
}
