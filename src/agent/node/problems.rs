//! The problems that an agent knows. Members tell each other their faults in their facts, because
//! `raptor status` asks only one of them.

use std::collections::BTreeMap;

use raptor_model::root_cause::innermost_message;
use raptor_model::{Name, NodeId, Problem, Role};
use raptor_planner::problems::cluster::ClusterCondition;
use raptor_planner::problems::faults::Fault;
use raptor_planner::problems::members::MemberCondition;
use raptor_planner::problems::missing_members::evicted_machine_warnings;
use raptor_planner::services::deletions::deletion_problems;
use raptor_planner::services::forks::{FormerOwner, leftover_problems, lost_fork_problems};
use raptor_planner::services::replication::volume_groups;
use raptor_planner::{fields, port_rules};
use raptor_sys::clock::wall_clock;

use crate::cluster::document::DocumentView;
use crate::cluster::faults::{FAULTS_KEY, Faults, Subsystem};
use crate::ingress::{certificates, logins};
use crate::monitors::panics::LastPanic;
use crate::net::port_mapping::MappingError;
use crate::node::{Core, CoreParts};

/// What is wrong with this member, as it tells the others.
pub(super) struct OwnProblems {
    /// The faults that features have announced, which this member publishes in its facts.
    faults: Faults,
    last_panic: Option<LastPanic>,
}

impl OwnProblems {
    pub(super) fn new(parts: &CoreParts) -> Self {
        Self { faults: Faults::default(), last_panic: LastPanic::read(&parts.home) }
    }
}

impl Core {
    pub(crate) fn set_faults(
        &mut self,
        subsystem: Subsystem,
        faults: impl IntoIterator<Item = Fault>,
    ) {
        if self.own_problems.faults.set(subsystem, faults) {
            self.refresh_members_soon();
        }
    }

    /// Schedules a refresh of this member's gossip facts if its faults differ from those that it
    /// has published.
    pub(crate) fn publish_problems(&mut self) {
        let facts = self.parts.gossip.facts(self.me());
        let published = facts.and_then(|facts| facts.rest.get(FAULTS_KEY));
        if published != self.published_faults().to_json().as_ref() {
            self.refresh_members_soon();
        }
    }

    /// Returns the faults that this member tells the others. This reads the configuration files.
    pub(crate) fn published_faults(&self) -> Faults {
        let mut faults = self.own_faults();
        let problems = self.machine_problems();
        faults.set(Subsystem::Machine, problems.iter().filter_map(Fault::from_machine_problem));
        faults
    }

    /// Returns the faults that features have announced, and those that the event loop sees itself.
    pub(crate) fn own_faults(&self) -> Faults {
        let mut faults = self.own_problems.faults.clone();

        // Only the root cause: the names of files differ each time, and new facts go to all
        // members.
        let cause = self.writes.disk_problem().map(|error| innermost_message(error));
        faults.set(Subsystem::Document, cause.map(|cause| Fault::ChangesNotSaved { cause }));

        faults.set(Subsystem::Interface, self.parts.interface.faults());
        faults.set(Subsystem::Ipv4, self.parts.interface.ipv4_overlap_fault().cloned());
        faults.set(Subsystem::Names, self.parts.names.report().problem);
        faults.set(Subsystem::Https, self.parts.features.https_problems.borrow().clone());
        faults.set(
            Subsystem::Panic,
            self.own_problems.last_panic.as_ref().and_then(|panic| panic.fault(wall_clock())),
        );
        if self.parts.gossip.is_flapping(self.now()) {
            faults.set(Subsystem::Flapping, [Fault::Flapping]);
        }
        faults
    }

    /// Describes the faults of this member and of all reachable members. Members with the same
    /// fault share a problem.
    fn fault_problems(&self) -> Vec<Problem> {
        let mut members_by_fault = BTreeMap::<(Fault, Role), Vec<Name>>::new();

        // `local_problems` describes the journal's faults in more detail.
        let mut own = self.own_faults();
        own.set(Subsystem::Journal, []);
        for fault in own.into_list() {
            members_by_fault.entry((fault, Role::Full)).or_default().push(self.own_name());
        }

        for facts in
            self.other_alive_members().into_iter().filter_map(|node| self.parts.gossip.facts(node))
        {
            // Use the name from the document. With the name in its facts, a member could blame
            // another member.
            let Some(member) = self.document_members().members.get(&facts.node) else { continue };
            let Some(faults) = facts.rest.get(FAULTS_KEY) else { continue };
            for fault in Faults::from_json(faults).into_list() {
                let names = members_by_fault.entry((fault, member.role)).or_default();
                if !names.contains(&member.name) {
                    names.push(member.name.clone());
                }
            }
        }

        members_by_fault
            .iter()
            .map(|((fault, role), names)| fault.to_problem(names, *role))
            .collect()
    }

    /// Returns the problems of volumes that no app uses any more. They follow from the document
    /// alone, so they are known without a coordinator.
    fn old_volume_problems(&self) -> Vec<Problem> {
        let name_of = |node: NodeId| Some(self.document_members().members.get(&node)?.name.clone());
        let find_member = |node: NodeId| {
            Some(FormerOwner {
                name: name_of(node)?,
                is_reachable: node == self.me() || self.other_alive_members().contains(&node),
            })
        };
        let apps = &self.committed.apps_with_removed;

        let mut problems = leftover_problems(apps, find_member, wall_clock());
        problems.extend(lost_fork_problems(apps, name_of));
        problems.extend(deletion_problems(apps, name_of));
        problems
    }

    fn restore_problem(&self) -> Option<Problem> {
        let backup =
            self.parts.document.get(&fields::restore_in_progress().path().join("backup"))?;
        Some(ClusterCondition::RestoreUnfinished { backup: &backup.to_string() }.into_problem())
    }

    fn mute_warning(&self) -> Option<Problem> {
        let now = wall_clock();
        let until = self.committed.notify.muted_until.filter(|until| *until > now)?;
        Some(ClusterCondition::NotificationsMuted { until, now }.into_problem())
    }

    /// Returns the problems with this machine's clock, key and settings. See
    /// [`Subsystem::Machine`].
    fn machine_problems(&self) -> Vec<Problem> {
        let name = self.own_name();
        let mut problems = Vec::new();

        if self.key_use.is_copied() {
            problems.push(MemberCondition::KeyCopied.on(&name));
        }

        let link_mode =
            |node| self.parts.gossip.facts(node).map_or_default(|facts| facts.link_mode);
        let members = &self.document_members().members;
        problems.extend(self.parts.link_policy.problem(members, self.me(), &name, link_mode));

        problems.extend(self.clock_problem());
        problems.extend(self.accept_problem());
        problems.extend(self.parts.features.fleet.faults.borrow().iter().cloned());
        problems
    }

    /// Returns the other problems that only this member can describe.
    fn local_problems(&self) -> Vec<Problem> {
        let name = self.own_name();
        let mut problems = Vec::new();

        if let Some(cause) = self.own_facts.rejection() {
            problems.push(MemberCondition::FactsRejected { cause }.on(&name));
        }
        if !self.is_ready() {
            problems.push(MemberCondition::DocumentNotReceived.on(&name));
        }
        problems.extend(self.dated_ahead_problem());
        for repair in &self.parts.repairs {
            problems.push(
                MemberCondition::DocumentRepaired { description: &repair.describe(name.as_str()) }
                    .on(&name),
            );
        }
        problems.extend(self.parts.features.journal.problems(&name));
        problems.extend(self.recent_document_warnings());
        problems.extend(self.mapping_problem());
        problems.extend(self.no_full_member_problem());
        problems
    }

    fn mapping_problem(&self) -> Option<Problem> {
        let cause = match &**self.endpoint_tracker.mapping_error.as_ref()? {
            MappingError::NoRouter => None,
            error => Some(error.to_string()),
        };
        Some(MemberCondition::PortNotMapped { cause: cause.as_deref() }.on(&self.own_name()))
    }

    /// Returns all problems for `raptor status`, except those of the apps, the modules and the
    /// fleet plan.
    pub(crate) fn known_problems(&self) -> Vec<Problem> {
        let features = &self.parts.features;
        let mut problems: Vec<Problem> = self.committed.backups.problems().collect();
        let mut apps = self.committed.apps.iter();
        if apps.any(|(app, record)| !volume_groups(app, record).is_empty()) {
            problems.extend(self.committed.backups.undecided_targets());
        }
        problems.extend(self.member_problems());
        problems.extend(self.isolation_problem());

        problems.extend(self.machine_problems());
        problems.extend(self.local_problems());
        problems.extend(self.old_volume_problems());
        problems.extend(self.undone_command_warnings());
        problems.extend(self.restore_problem());
        problems.extend(self.mute_warning());
        problems.extend(self.ipv4_problem());
        problems.extend(self.theft_problems());
        problems.extend(self.upgrade_view().problems());
        problems.extend(certificates::problems(&self.committed, &features.vault));
        let DocumentView { former_port_rules, apps, .. } = &*self.committed;
        problems.extend(port_rules::warnings(former_port_rules, apps));
        problems.extend(logins::problems(&self.committed, &features.vault));

        let evicted = &self.document_members().evicted;
        let orders = &self.committed.removal_orders;
        problems.extend(evicted_machine_warnings(&self.committed.machines, evicted, orders));
        problems.extend(self.fault_problems());
        problems
    }
}
