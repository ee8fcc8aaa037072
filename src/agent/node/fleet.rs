//! Builds the [`FleetObservation`] for this agent's controllers, publishes this member's capacity
//! in its facts, and reports problems with missing members and with this machine's clock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use raptor_api::AgentError;
use raptor_api::error::format_error_chain;
use raptor_machines::config::usable::config_from_sections;
use raptor_model::pool::SpareState;
use raptor_model::timeouts::CLOCK_DIFFERENCE_IGNORED;
use raptor_model::{
    AppRecord, AppRecords, Facts, Member, Moment, Name, NodeId, Problem, Purpose, RequestId,
    ScalingRule, Status, Timestamp,
};
use raptor_planner::machines::{MachineHostingCapacity, SeenMember};
use raptor_planner::problems::members::MemberCondition;
use raptor_planner::problems::missing_members::{MissingMember, member_problems};
use raptor_planner::services::evacuation::ClusterReachability;
use raptor_planner::services::replication::last_copy_holders;
use raptor_sys::clock::wall_clock;
use raptor_sys::os::total_memory;
use serde::Deserialize as _;
use serde_json::{Value, json};

use crate::cluster::document::MemberSelectionAttributes;
use crate::cluster::faults::{FAULTS_KEY, Subsystem};
use crate::cluster::not_synced_error;
use crate::cluster::observations::{self, FleetObservation};
use crate::fleet::observer::seen_member;
use crate::node::Core;
use crate::node::host_groups::root_fact;
use crate::node::membership::AGENT_INSTANCE_KEY;
use crate::node::succession::{reports_engine, vacancies};
use crate::node::versions::is_switching_binary;
use crate::node::workers::accept_config_of;

/// The key in a member's facts that maps each compute type whose driver works there to its scope.
const DRIVES: &str = "drives";

/// The key in a member's facts that holds its [`MachineHostingCapacity`].
const CAPACITY: &str = "capacity";

/// The key in a member's facts that is set while its agent stops and expects to be restarted by the
/// init system.
const IS_RESTARTING: &str = "is_restarting";

/// The key in a member's facts that is set just after its agent has started. The start time is not
/// enough, because clocks may be wrong.
const IS_STARTING: &str = "is_starting";

/// How long after its start an agent reports a clock that went backwards.
const SET_BACK_REPORTED_FOR: Duration = Duration::from_secs(600);

/// How long before a member's failure was noticed another machine may have joined, and still count
/// as the replacement of that member.
const REPLACEMENT_LEAD: Duration = Duration::from_secs(10);

const UNKNOWN_DATA: &str = "possibly; too few members are reachable to tell";

/// Adds to `data` each member that may have the last copy of a volume, with a description of that
/// copy. See [`last_copy_holders`].
fn with_last_copies(
    mut data: BTreeMap<NodeId, String>,
    apps: &AppRecords,
    members: &BTreeMap<NodeId, SeenMember>,
) -> BTreeMap<NodeId, String> {
    let is_reachable =
        |node| members.get(&node).is_some_and(|member| member.status == Status::Alive);
    for (node, copy) in last_copy_holders(apps, is_reachable) {
        data.entry(node).or_insert(copy);
    }
    data
}

/// Which machines this member can create.
pub(super) struct Hosting {
    /// The compute types whose driver works on this machine, each with the account or host whose
    /// machines it sees. `None` before the first check.
    driver_scopes: Option<BTreeMap<String, String>>,
    capacity: MachineHostingCapacity,
}

impl Hosting {
    pub(super) fn new() -> Self {
        Self { driver_scopes: None, capacity: initial_capacity() }
    }
}

impl Core {
    /// Describes each member of the committed document, from its record, its facts and its gossip
    /// status.
    pub(super) fn seen_members(&self) -> BTreeMap<NodeId, SeenMember> {
        let now = self.now();
        let me = self.me();
        let statuses = self.member_statuses();

        let mut members = BTreeMap::new();
        for (node, admission) in &self.committed.admissions.members {
            let facts = self.parts.gossip.facts(*node);
            let description = match (self.committed.workers.get(node), facts) {
                (Some(recorded), _) => recorded.clone(),
                (None, Some(facts)) => MemberSelectionAttributes {
                    compute_type: facts.compute_type.clone(),
                    server_type: facts.server_type.clone(),
                    labels: facts.labels.clone(),
                },
                (None, None) => MemberSelectionAttributes::default(),
            };
            let seen = SeenMember {
                compute_type: description.compute_type,
                server_type: description.server_type,
                has_engine: self.committed.admissions.had_engine(*node)
                    || facts.is_some_and(reports_engine),
                labels: description.labels,
                driver_scopes: if admission.role.may(Purpose::ManageMachines) {
                    facts.and_then(driver_scopes_of)
                } else {
                    None
                },
                capacity: facts.and_then(capacity_of).unwrap_or_default(),
                is_restarting: facts.is_some_and(is_restarting),
                ..seen_member(me, *node, admission, &statuses, now)
            };
            members.insert(*node, seen);
        }
        members
    }

    pub(crate) fn fleet_observation(&mut self) -> FleetObservation {
        let me = self.me();
        let mut members = self.seen_members();

        let mut accepts = BTreeMap::new();
        for node in members.keys() {
            if let Some(facts) = self.parts.gossip.facts(*node) {
                accepts.insert(*node, accept_config_of(facts));
            }
        }

        let mut unable_to_plan =
            self.members_with_fault_in(&[Subsystem::Document, Subsystem::FullDisk]);
        let mut full = self.members_with_fault_in(&[Subsystem::FullDockerDisk]);
        full.extend(&unable_to_plan);
        unable_to_plan.extend(self.members_with_fault_in(&[Subsystem::Unreadable]));
        let can_plan = |(node, seen): (&NodeId, &SeenMember)| {
            seen.status == Status::Alive
                && seen.role.may(Purpose::Coordinate)
                && !unable_to_plan.contains(node)
        };
        if !members.iter().any(can_plan) {
            unable_to_plan.clear();
        }

        for (_, seen) in members.iter_mut().filter(|(node, _)| unable_to_plan.contains(*node)) {
            seen.driver_scopes = None;
        }
        for (node, seen) in &mut members {
            if full.contains(node) || self.committed.drained.contains(node) {
                seen.capacity.guest_memory_bytes = 0;
            }
        }

        let not_synced = self.not_synced_reason(&members);
        let is_settled = self.is_settled(&members);
        let clocks = self.neighbours_clocks();

        let is_new = |node: &&NodeId| {
            let facts = self.parts.gossip.facts(**node);
            facts.is_none_or(|facts| facts.rest.contains_key(IS_STARTING))
        };
        let started_now = members.keys().filter(is_new).copied().collect();
        let records = &self.committed;
        let mut data =
            with_last_copies(BTreeMap::clone(&records.data), &records.apps_with_removed, &members);

        let alive = members.iter().filter(|(_, member)| member.status == Status::Alive);
        let reachable: BTreeSet<NodeId> = alive.map(|(node, _)| *node).collect();
        let unobserved = self.unobserved_members(&members, &reachable);
        let contact = ClusterReachability {
            members: members.iter().map(|(node, member)| (*node, member.role)).collect(),
            reachable: &reachable,
            unobserved: &unobserved,
            machines: &records.machines,
        };
        for node in contact.members_with_unknown_data(&records.apps_with_removed) {
            data.entry(node).or_insert_with(|| UNKNOWN_DATA.to_owned());
        }

        let host_groups = self.host_groups();
        let data = host_groups.with_nested_data(data);
        FleetObservation {
            me,
            machines: Arc::clone(&records.machines),
            tombstones: Arc::clone(&records.tombstones),
            removal_orders: Arc::clone(&records.removal_orders),
            vacancies: vacancies(&records.admissions.evicted),
            members,
            config: Arc::clone(&records.config),
            not_synced_reason: not_synced,
            is_settled,
            refutation_time: self.parts.gossip.refutation_time(),
            drained: records.drained.clone(),
            serving: records.apps.values().flat_map(|app| members_running_tasks(app)).collect(),
            running_jobs: records.apps.values().flat_map(|app| members_running_jobs(app)).collect(),
            data,
            unobserved,
            just_started: started_now,
            flapping: self.members_with_fault_in(&[Subsystem::Flapping]),
            slowdown: self.parts.gossip.slowdown(),
            suspicion_slowdowns: self.parts.gossip.suspicion_slowdowns().clone(),
            pauses: self.suspension.pauses(self.read_clocks()),
            unable_to_plan,
            with_full_disk: full,
            clocks,
            accepts,
            host_groups,
        }
    }

    /// Returns the members that may have run while this agent was stopped or suspended.
    ///
    /// Facts are kept only in memory, and are passed on to every agent that starts. If the facts of
    /// a member are missing, no running agent has heard from it, not even through others.
    fn unobserved_members(
        &self,
        members: &BTreeMap<NodeId, SeenMember>,
        reachable: &BTreeSet<NodeId>,
    ) -> BTreeSet<NodeId> {
        let gossip = &self.parts.gossip;
        let observed_since = members
            .iter()
            .filter(|(node, member)| {
                reachable.contains(*node) && member.role.may(Purpose::VouchForMembers)
            })
            .filter_map(|(node, _)| Some(gossip.facts(*node)?.started_at))
            .min();

        let mut unobserved = BTreeSet::new();
        for (node, member) in members {
            // A member that was admitted since then has no facts because it never started.
            let is_new = observed_since.is_some_and(|since| since <= member.added_at);
            let is_unheard = !is_new && gossip.facts(*node).is_none();
            let was_missed = !reachable.contains(node)
                && self.suspension.may_have_missed(self.now(), member.status_for);
            if is_unheard || was_missed {
                unobserved.insert(*node);
            }
        }
        unobserved
    }

    fn is_settled(&mut self, members: &BTreeMap<NodeId, SeenMember>) -> bool {
        // The facts contain the members' labels, which decide where tasks may run.
        let has_facts = members.keys().all(|node| self.parts.gossip.facts(*node).is_some());
        self.is_ready()
            && members.contains_key(&self.me())
            && (self.initial_sync.is_over(self.suspension.running_time(self.now()), members)
                || has_facts && self.initial_sync.has_synced_with_all(self.me(), members))
    }

    /// Returns the members whose facts report a fault in one of `subsystems`. This member is judged
    /// by its published facts too, so that all members agree.
    pub(crate) fn members_with_fault_in(&self, subsystems: &[Subsystem]) -> BTreeSet<NodeId> {
        let has_fault =
            |facts: &Facts| subsystems.iter().any(|subsystem| subsystem.has_fault(facts));
        let members = self.document_members().members.keys().copied();
        members.filter(|node| self.parts.gossip.facts(*node).is_some_and(has_fault)).collect()
    }

    fn not_synced_reason(&mut self, members: &BTreeMap<NodeId, SeenMember>) -> Option<String> {
        if !self.is_ready() || !members.contains_key(&self.me()) {
            return Some(not_synced_error().to_string());
        }
        if let Some(error) = self.writes.disk_problem() {
            return Some(format!("changes cannot be saved to disk: {}", format_error_chain(error)));
        }

        let running_for = self.suspension.running_time(self.now());
        if self.initial_sync.is_over(running_for, members) {
            return None;
        }
        let left = observations::INITIAL_SYNC_MAX.saturating_sub(running_for).as_secs().max(1);
        Some(format!("this agent has just started; automatic repair starts within {left} s"))
    }

    /// Returns the problems of the members that are not alive, including whether each has been
    /// replaced.
    pub(crate) fn member_problems(&self) -> Vec<Problem> {
        let mut members = self.members();
        let alive: Vec<Member> =
            members.extract_if(.., |member| member.status == Status::Alive).collect();

        let config = &self.committed.config;
        // The controller ignores single invalid rules, so the others still replace members.
        let mut rules = BTreeMap::new();
        if config.get("rules").is_some() && !members.is_empty() {
            rules = config_from_sections(config, &["rules", "fleet"]).rules;
        }

        let statuses = self.parts.gossip.statuses();
        let is_below_minimum = |rule: &ScalingRule| {
            alive.iter().filter(|other| rule.counts(*other)).count() < rule.min as usize
        };
        let has_successor = |rule: &ScalingRule, member: &Member| {
            let since = statuses.get(&member.id).map_or(self.now(), |(_, since)| *since);
            let lost_for = self.now().since(since) + REPLACEMENT_LEAD;
            alive.iter().any(|other| {
                rule.counts(other)
                    && other.joined_at > member.joined_at
                    && wall_clock().since(other.joined_at) < lost_for
            })
        };

        let describe = |member: Member| {
            let own_rules: Vec<_> = rules.values().filter(|rule| rule.counts(&member)).collect();
            let is_replaced = !own_rules.is_empty()
                && own_rules
                    .iter()
                    .all(|rule| !is_below_minimum(rule) && has_successor(rule, &member));
            MissingMember { member, is_replaced }
        };
        let missing: Vec<MissingMember> = members.into_iter().map(describe).collect();
        member_problems(&missing, wall_clock())
    }

    /// Returns an error if the requested machine cannot join because it has been destroyed in the
    /// meantime.
    pub(crate) fn withdrawn_machine_error(&self, request_id: RequestId) -> Option<AgentError> {
        let tombstone = self.committed.tombstones.get(&request_id)?;
        Some(AgentError::Conflict(format!(
            "{} was destroyed: {}",
            tombstone.name, tombstone.reason
        )))
    }

    pub(crate) fn set_driver_scopes(
        &mut self,
        driver_scopes: BTreeMap<String, String>,
        is_complete: bool,
    ) {
        let is_checking = !is_complete;
        if self.hosting.driver_scopes.as_ref() != Some(&driver_scopes)
            || self.hosting.capacity.is_checking_drivers != is_checking
        {
            self.hosting.driver_scopes = Some(driver_scopes);
            self.hosting.capacity.is_checking_drivers = is_checking;
            self.refresh_members_soon();
        }
    }

    pub(crate) fn set_lacks_consent(&mut self, compute_type: String, lacks: bool) {
        let types = &mut self.hosting.capacity.unprivileged_types;
        let has_changed =
            if lacks { types.insert(compute_type) } else { types.remove(&compute_type) };
        if has_changed {
            self.refresh_members_soon();
        }
    }

    pub(crate) fn set_spare_state(&mut self, name: String, state: Option<SpareState>) {
        let previous = match state {
            Some(state) => self.hosting.capacity.spare_hosts.insert(name, state),
            None => self.hosting.capacity.spare_hosts.remove(&name),
        };
        if previous != state {
            self.refresh_members_soon();
        }
    }

    pub(crate) fn fleet_facts(&self) -> serde_json::Map<String, Value> {
        let mut facts = serde_json::Map::new();
        if let Some(driver_scopes) = &self.hosting.driver_scopes {
            facts.insert(DRIVES.to_owned(), json!(driver_scopes));
            facts.insert(CAPACITY.to_owned(), json!(self.hosting.capacity));
        }
        if self.announces_restart() {
            facts.insert(IS_RESTARTING.to_owned(), json!(true));
        }
        if self.now().elapsed() < observations::INITIAL_SYNC_MAX {
            facts.insert(IS_STARTING.to_owned(), json!(true));
        }
        if let Some(faults) = self.published_faults().to_json() {
            facts.insert(FAULTS_KEY.to_owned(), faults);
        }

        let optional_facts = [
            self.engine_fact(),
            self.module_facts(),
            self.missing_ip_family_facts(),
            self.accept_facts(),
        ];
        facts.extend(optional_facts.into_iter().flatten());
        facts.insert(AGENT_INSTANCE_KEY.to_owned(), json!(self.key_use.instance()));
        facts.extend([root_fact(), self.upgrade_facts()]);
        facts
    }

    /// Passes the wall clock to the mesh, because it may have been changed.
    pub(crate) fn update_mesh_clock(&mut self) {
        let now = self.now();
        self.parts.mesh.set_clock(now, wall_clock());
    }

    pub(crate) fn clock_problem(&self) -> Option<Problem> {
        let name = self.own_name();
        if let Some(problem) = skew_problem(&name, wall_clock(), self.neighbours_clocks()) {
            return Some(problem);
        }
        if self.now() >= Moment::at(SET_BACK_REPORTED_FOR) {
            return None;
        }
        set_back_problem(&name, self.started_at, self.parts.last_ran_at?)
    }
}

fn members_running_tasks(app: &AppRecord) -> impl Iterator<Item = NodeId> {
    app.observed.nodes.values().flatten().copied()
}

fn members_running_jobs(app: &AppRecord) -> impl Iterator<Item = NodeId> {
    let runs = app.job_runs.values().flat_map(BTreeMap::values);
    runs.filter(|run| run.state.is_active()).map(|run| run.node)
}

pub(super) fn is_restarting(facts: &Facts) -> bool {
    facts.rest.get(IS_RESTARTING) == Some(&Value::Bool(true)) || is_switching_binary(facts)
}

/// Returns this member's capacity for hosting other machines, before any driver has been checked.
/// Those machines may use half of the memory, which leaves the other half for the member's own
/// tasks.
fn initial_capacity() -> MachineHostingCapacity {
    MachineHostingCapacity {
        guest_memory_bytes: total_memory().map_or(0, |bytes| bytes / 2),
        ..MachineHostingCapacity::default()
    }
}

fn capacity_of(facts: &Facts) -> Option<MachineHostingCapacity> {
    MachineHostingCapacity::deserialize(facts.rest.get(CAPACITY)?).ok()
}

/// Returns the scope of each compute type that a member can drive, or `None` if its facts have no
/// valid list.
pub(super) fn driver_scopes_of(facts: &Facts) -> Option<BTreeMap<String, String>> {
    let driver_scopes = facts.rest.get(DRIVES)?.as_object()?;

    let mut scopes = BTreeMap::new();
    for (compute_type, scope) in driver_scopes {
        if let Some(scope) = scope.as_str() {
            scopes.insert(compute_type.clone(), scope.to_owned());
        }
    }
    Some(scopes)
}

/// Returns a problem if the time `own` differs by more than [`CLOCK_DIFFERENCE_IGNORED`] from most of the
/// neighbours' `clocks`.
fn skew_problem(name: &Name, own: Timestamp, mut clocks: Vec<Timestamp>) -> Option<Problem> {
    let offset = |theirs: &Timestamp| own.since(*theirs).max(theirs.since(own));
    let agreeing =
        clocks.iter().filter(|theirs| offset(theirs) <= CLOCK_DIFFERENCE_IGNORED).count();
    if agreeing * 2 >= clocks.len() {
        return None;
    }

    clocks.sort_unstable();
    let theirs = clocks
        .get(clocks.len() / 2)
        .copied()
        .filter(|theirs| offset(theirs) > CLOCK_DIFFERENCE_IGNORED)?;
    let skew = MemberCondition::ClockSkewed {
        offset: offset(&theirs),
        is_ahead: own > theirs,
        neighbour_count: clocks.len(),
    };
    Some(skew.on(name))
}

/// Returns a problem if the clock showed an earlier time at this start than during the previous
/// run.
fn set_back_problem(name: &Name, started_at: Timestamp, last_ran_at: Timestamp) -> Option<Problem> {
    let behind = last_ran_at.since(started_at);
    if behind <= CLOCK_DIFFERENCE_IGNORED {
        return None;
    }

    Some(MemberCondition::ClockSetBack { behind }.on(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_clock_is_reported_as_ahead_or_behind() {
        let name: Name = "a".parse().unwrap();
        let at = |minutes: u64| Timestamp::from_millis(minutes * 60_000 + 999);
        assert_eq!(skew_problem(&name, at(500), vec![]), None);
        assert_eq!(skew_problem(&name, at(500), vec![at(501), at(0), at(499)]), None);
        assert_eq!(
            skew_problem(&name, at(500), vec![at(800), at(500)]),
            None,
            "the other is wrong"
        );
        let ahead = skew_problem(&name, at(683), vec![at(500)]).unwrap().message;
        assert!(ahead.starts_with("a's clock is 3h 3m ahead of its neighbour's"), "{ahead}");
        let behind = skew_problem(&name, at(0), vec![at(1440), at(1440), at(0)]).unwrap().message;
        assert!(behind.ends_with("is 1d behind those of its neighbours"), "{behind}");
        assert_eq!(set_back_problem(&name, at(500), at(499)), None);
        assert!(
            set_back_problem(&name, at(320), at(500)).unwrap().message.contains("was 3h behind")
        );
    }
}
