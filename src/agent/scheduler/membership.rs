//! The members as the scheduler sees them, and the election of the coordinator.

use std::collections::BTreeMap;
use std::time::Duration;

use raptor_model::{Labels, Name, NodeId, Purpose, Role, Status};
use raptor_planner::host_groups::HostGroups;
use raptor_planner::machines::fleet::assign::choose_responsible_member;
use raptor_planner::services::member_report::{MemberReport, RuntimeProblem};
use raptor_planner::services::plan::{MemberView, MemberViews};
use raptor_planner::services::trust::{FIRST_REPORT_TIMEOUT, ReportTrust};

use crate::cluster::observations::{FleetObservation, PauseHistory};

/// The subject that is passed to [`choose_responsible_member`], so that all members elect the same
/// coordinator.
const ELECTION_KEY: &str = "apps";

/// Elects the coordinator among the reachable full members that can store changes.
///
/// An agent that has just started does not know enough yet, and a flapping member would keep losing
/// the role. They are elected only if there is no other candidate.
pub(crate) fn elect_coordinator(seen: &FleetObservation) -> Option<NodeId> {
    let mut candidates = Vec::new();
    for (node, member) in &seen.members {
        // A new coordinator asks every member for a report. Under overload, that is too costly for
        // one lost probe.
        let may_be_slow = member.status == Status::Suspect
            && !member.is_restarting
            && seen.suspicion_slowdowns.get(node).is_some_and(|factor| *factor > 1)
            && member.status_for < seen.refutation_time_of(*node);
        let is_reachable = member.status == Status::Alive || may_be_slow;
        if is_reachable
            && member.role.may(Purpose::Coordinate)
            && !seen.unable_to_plan.contains(node)
        {
            candidates.push(*node);
        }
    }

    let drawbacks =
        |node: &NodeId| (seen.just_started.contains(node), seen.flapping.contains(node));
    let least = candidates.iter().map(drawbacks).min()?;
    choose_responsible_member(
        ELECTION_KEY,
        candidates.into_iter().filter(|node| drawbacks(node) == least),
    )
}

/// The state of all members, as this member sees it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Membership {
    /// The elected coordinator, or `None` if there is no candidate or this member has not had time
    /// to see who is reachable.
    pub(crate) coordinator: Option<NodeId>,
    pub(crate) members: BTreeMap<NodeId, ClusterMember>,
    pub(crate) host_groups: HostGroups,
    pub(crate) pauses: PauseHistory,
    /// The factor by which this member lengthens its timeouts because of overload.
    pub(crate) slowdown: u32,
}

/// The properties and the state of one member that matter for scheduling.
#[derive(Debug, Clone)]
#[allow(clippy::struct_excessive_bools)] // They are independent.
pub(crate) struct ClusterMember {
    pub(crate) name: Name,
    pub(crate) labels: Labels,
    pub(crate) role: Role,
    /// The member that represents this member's host. See [`MemberView::host`].
    pub(crate) host: NodeId,
    pub(crate) is_stand_in: bool,
    pub(crate) rejects_tasks: bool,
    pub(crate) status: Status,
    /// For how long the member has had its `status`.
    pub(crate) status_for: Duration,
    /// Whether the member is unreachable only because its agent is restarting. It will report the
    /// same tasks again.
    pub(crate) is_restarting: bool,
    /// Whether the member is suspected, and has had time to refute the suspicion without doing so.
    pub(crate) is_suspect: bool,
    pub(crate) is_flapping: bool,
    pub(crate) is_drained: bool,
    /// Whether the member's disk is full.
    pub(crate) is_disk_full: bool,
    /// Whether a container engine has ever worked on the member.
    pub(crate) had_engine: bool,
}

impl ClusterMember {
    /// Returns whether the member is alive or merely suspected.
    pub(crate) fn is_reachable(&self) -> bool {
        matches!(self.status, Status::Alive | Status::Suspect)
    }

    /// Builds the planner's view of this member, without the load of its tasks, which the planner
    /// adds. A member without a `report` does not count as alive.
    pub(crate) fn planner_view(&self, report: Option<&MemberReport>) -> MemberView {
        MemberView {
            name: self.name.clone(),
            labels: self.labels.clone(),
            role: self.role,
            host: self.host,
            is_stand_in: self.is_stand_in,
            rejects_tasks: self.rejects_tasks,
            is_alive: self.is_reachable() && report.is_some(),
            is_suspect: self.is_suspect,
            trust: if report.is_some() { ReportTrust::Current } else { ReportTrust::Silent },
            has_hanging_engine: report
                .is_some_and(|report| report.docker_problem == Some(RuntimeProblem::Hangs)),
            is_flapping: self.is_flapping,
            is_drained: self.is_drained,
            has_docker: report.is_some_and(|report| report.has_docker),
            docker_problem: report
                .and_then(|report| report.docker_problem.as_ref())
                .map(ToString::to_string),
            plugins: report.map_or_default(|report| report.plugins.clone()),
            is_disk_full: self.is_disk_full,
            architecture: report.map_or_default(|report| report.architecture.clone()),
            memory_bytes: report.map_or(0, |report| report.memory_bytes),
            reserved_bytes: 0,
            tasks: 0,
        }
    }
}

impl Membership {
    pub(crate) fn from_observation(seen: &FleetObservation) -> Self {
        let mut members = BTreeMap::new();
        for (node, member) in &seen.members {
            let machine = member.request_id.and_then(|request_id| seen.machines.get(&request_id));
            let member = ClusterMember {
                name: member.name.clone(),
                labels: member.labels.clone(),
                role: member.role,
                host: seen.host_groups.representative(*node),
                is_stand_in: machine.is_some_and(|machine| machine.lifecycle.stand_in),
                rejects_tasks: !seen.accept_config_of(*node).tasks,
                status: member.status,
                status_for: member.status_for,
                is_restarting: member.is_restarting && member.status == Status::Suspect,
                is_suspect: member.status == Status::Suspect
                    && !member.is_restarting
                    && member.status_for >= seen.refutation_time_of(*node),
                is_flapping: seen.flapping.contains(node),
                is_drained: seen.drained.contains(node),
                is_disk_full: seen.with_full_disk.contains(node),
                had_engine: member.has_engine,
            };
            members.insert(*node, member);
        }
        Self {
            coordinator: if seen.is_settled { elect_coordinator(seen) } else { None },
            members,
            host_groups: seen.host_groups.clone(),
            pauses: seen.pauses,
            slowdown: seen.slowdown,
        }
    }

    pub(crate) fn first_report_timeout(&self) -> Duration {
        FIRST_REPORT_TIMEOUT * self.slowdown.max(1)
    }

    /// Returns how long each failed or suspected member has had that status. The tasks of these
    /// members are being replaced.
    pub(crate) fn loss_ages(&self) -> Vec<Duration> {
        let lost = self
            .members
            .values()
            .filter(|member| member.is_suspect || member.status == Status::Failed);
        lost.map(|member| member.status_for).collect()
    }

    /// Returns views of all members for use before they have reported. Every member is assumed to
    /// have Docker.
    pub(crate) fn assumed_member_views(&self) -> MemberViews {
        let report = MemberReport { has_docker: true, ..MemberReport::default() };
        self.members
            .iter()
            .map(|(node, member)| (*node, member.planner_view(Some(&report))))
            .collect()
    }
}
