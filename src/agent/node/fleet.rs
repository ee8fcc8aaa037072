//! What this agent knows about the fleet for its controller, what it publishes for the other controllers, and
//! the problems that it sees with members and with its own clock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use raptor_api::AgentError;
use raptor_api::error::chain;
use raptor_api::member_overview::{self, MissingMember};
use raptor_machines::config::usable::of_document;
use raptor_model::pool::SpareState;
use raptor_model::{
    AppRecord, AppRecords, Facts, Member, Moment, Name, NodeId, Problem, Reason, RequestId, Role,
    ScalingRule, Status, Subject, Timestamp, is_mass_failure,
};
use raptor_planner::machines::{Capacity, SeenMember};
use raptor_planner::services::copies::last_copies;
use raptor_planner::services::evacuation::Contact;
use raptor_sys::clock::wall_clock;
use raptor_sys::os::total_memory;
use serde::Deserialize as _;
use serde_json::{Value, json};

use crate::cluster::document::Description;
use crate::cluster::faults::{FAULTS_KEY, Subsystem};
use crate::cluster::not_synced;
use crate::cluster::observations::{self, FleetObservation};
use crate::fleet::observer::seen_member;
use crate::node::Core;
use crate::node::computers::root_fact;
use crate::node::membership::INSTANCE;
use crate::node::versions::is_switching;
use crate::node::workers::accept_of;

/// Key in the facts: the compute types whose driver works on this member, and the scope of each.
const DRIVES: &str = "drives";

/// Key in the facts: the member's [`Capacity`].
const CAPACITY: &str = "capacity";

/// Key in the facts: the agent stops, and its init system starts it again.
const IS_RESTARTING: &str = "is_restarting";

/// Key in the facts: the agent has just started. Its start time cannot tell that, because clocks may be wrong.
const IS_STARTING: &str = "is_starting";
/// A smaller difference is not reported.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);

/// How long after its start an agent reports a clock that went backwards.
const SET_BACK_REPORTED_FOR: Duration = Duration::from_secs(600);

/// A machine that joined so long before a failure was noticed may still be its replacement.
const REPLACEMENT_LEAD: Duration = Duration::from_secs(10);

const UNKNOWN_DATA: &str = "possibly; too few members are reachable to tell";

/// See [`last_copies`].
fn with_last_copies(
    mut data: BTreeMap<NodeId, String>,
    apps: &AppRecords,
    members: &BTreeMap<NodeId, SeenMember>,
) -> BTreeMap<NodeId, String> {
    let answers = |node| members.get(&node).is_some_and(|member| member.status == Status::Alive);
    for (node, copy) in last_copies(apps, answers) {
        data.entry(node).or_insert(copy);
    }
    data
}

impl Core {
    pub(crate) fn fleet_inputs(&mut self) -> FleetObservation {
        let now = self.now();
        let me = self.me();
        let statuses = self.statuses();
        let (mut members, mut accepts) = (BTreeMap::new(), BTreeMap::new());
        let workers = &self.committed.workers;
        for (node, admission) in &self.committed.admissions.members {
            let facts = self.parts.gossip.facts(*node);
            let text = |field: fn(&Facts) -> &String| facts.map(field).cloned().unwrap_or_default();
            let Description { compute_type, server_type, labels } =
                workers.get(node).cloned().unwrap_or_else(|| Description {
                    compute_type: text(|facts| &facts.compute_type),
                    server_type: text(|facts| &facts.server_type),
                    labels: facts.map(|facts| facts.labels.clone()).unwrap_or_default(),
                });
            accepts.extend(facts.map(|facts| (*node, accept_of(facts))));
            let seen = SeenMember {
                compute_type,
                server_type,
                labels,
                drives: facts.and_then(drives_of).filter(|_| !admission.role.is_worker()),
                capacity: facts.and_then(capacity_of).unwrap_or_default(),
                is_restarting: facts.is_some_and(is_restarting),
                ..seen_member(me, *node, admission, &statuses, now)
            };
            members.insert(*node, seen);
        }
        let mut unable_to_plan = self.members_with(&[Subsystem::Document, Subsystem::FullDisk]);
        let mut full = self.members_with(&[Subsystem::FullDockerDisk]);
        full.extend(&unable_to_plan);
        unable_to_plan.extend(self.members_with(&[Subsystem::Unreadable]));
        let can_plan = |(node, seen): (&NodeId, &SeenMember)| {
            seen.status == Status::Alive
                && seen.role == Role::Full
                && !unable_to_plan.contains(node)
        };
        if !members.iter().any(can_plan) {
            unable_to_plan.clear();
        }
        for (_, seen) in members.iter_mut().filter(|(node, _)| unable_to_plan.contains(*node)) {
            seen.drives = None;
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
        let contact = Contact {
            members: members.iter().map(|(node, member)| (*node, member.role)).collect(),
            reachable: &reachable,
            unobserved: &unobserved,
            machines: &records.machines,
        };
        for node in contact.members_with_unknown_data(&records.apps_with_removed) {
            data.entry(node).or_insert_with(|| UNKNOWN_DATA.to_owned());
        }

        let computers = self.computers();
        let data = computers.with_nested_data(data);
        FleetObservation {
            me,
            machines: Arc::clone(&records.machines),
            tombstones: Arc::clone(&records.tombstones),
            members,
            config: Arc::clone(&records.config),
            not_synced,
            is_settled,
            refutation_time: self.parts.gossip.refutation_time(),
            drained: records.drained.clone(),
            serving: records.apps.values().flat_map(|app| members_running_tasks(app)).collect(),
            running_jobs: records.apps.values().flat_map(|app| members_running_jobs(app)).collect(),
            data,
            unobserved,
            started_now,
            flapping: self.members_with(&[Subsystem::Flapping]),
            slowdown: self.parts.gossip.slowdown(),
            suspicion_slowdowns: self.parts.gossip.suspicion_slowdowns().clone(),
            pauses: self.suspension.pauses(self.read_clocks()),
            unable_to_plan,
            full,
            clocks,
            accepts,
            computers,
        }
    }

    /// The members that may have run while this agent was stopped or suspended.
    ///
    /// Facts are kept only in memory, and are passed on to every agent that starts. If the facts of a member
    /// are missing, no running agent has heard from it, not even through others.
    fn unobserved_members(
        &self,
        members: &BTreeMap<NodeId, SeenMember>,
        reachable: &BTreeSet<NodeId>,
    ) -> BTreeSet<NodeId> {
        let gossip = &self.parts.gossip;
        let observed_since = members
            .iter()
            .filter(|(node, member)| reachable.contains(*node) && member.role == Role::Full)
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
        // Their labels decide where tasks may run.
        let has_facts = members.keys().all(|node| self.parts.gossip.facts(*node).is_some());
        self.is_ready()
            && members.contains_key(&self.me())
            && (self.initial_sync.is_over(self.suspension.running_time(self.now()), members)
                || has_facts && self.initial_sync.has_asked_all(self.me(), members))
    }

    /// By the facts, also for this member, so that all members agree.
    pub(crate) fn members_with(&self, problems: &[Subsystem]) -> BTreeSet<NodeId> {
        let has_one = |facts: &Facts| problems.iter().any(|problem| problem.has_fault(facts));
        let members = self.document_members().members.keys().copied();
        members.filter(|node| self.parts.gossip.facts(*node).is_some_and(has_one)).collect()
    }

    fn not_synced_reason(&mut self, members: &BTreeMap<NodeId, SeenMember>) -> Option<String> {
        if !self.is_ready() || !members.contains_key(&self.me()) {
            return Some(not_synced().to_string());
        }
        if let Some(error) = &self.disk_problem {
            return Some(format!("changes cannot be saved to disk: {}", chain(error)));
        }
        let running_for = self.suspension.running_time(self.now());
        let is_early = !self.initial_sync.is_over(running_for, members);
        is_early.then(|| {
            let left = observations::INITIAL_SYNC_MAX.saturating_sub(running_for).as_secs().max(1);
            format!("this agent has just started; automatic repair starts within {left} s")
        })
    }

    /// The current problems with members, and what happens to members that do not answer.
    pub(crate) fn member_problems(&self) -> Vec<Problem> {
        let mut members = self.members();
        let alive: Vec<Member> = members.extract_if(.., |it| it.status == Status::Alive).collect();
        let config = &self.committed.config;
        // The controller ignores single invalid rules, so the others still replace members.
        let rules = config.get("rules").filter(|_| !members.is_empty());
        let rules =
            rules.map(|_| of_document(config, &["rules", "fleet"]).rules).unwrap_or_default();
        let statuses = self.parts.gossip.statuses();
        let is_short = |rule: &ScalingRule| {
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

        let failed = members.iter().filter(|member| member.status == Status::Failed).count();
        let may_be_cut_off = is_mass_failure(failed, alive.len() + members.len());

        let describe = |member: Member| {
            let own_rules: Vec<_> = rules.values().filter(|rule| rule.counts(&member)).collect();
            let is_replaced = !own_rules.is_empty()
                && own_rules.iter().all(|rule| !is_short(rule) && has_successor(rule, &member));
            let needs_force = may_be_cut_off || self.committed.data.contains_key(&member.id);
            MissingMember { member, is_replaced, needs_force }
        };
        let missing: Vec<MissingMember> = members.into_iter().map(describe).collect();
        member_overview::member_problems(&missing, wall_clock())
    }

    /// Why the machine of a request cannot join: it was destroyed meanwhile.
    pub(crate) fn withdrawn(&self, request_id: RequestId) -> Option<AgentError> {
        let tombstone = self.committed.tombstones.get(&request_id)?;
        Some(AgentError::Conflict(format!(
            "{} was destroyed: {}",
            tombstone.name, tombstone.reason
        )))
    }

    pub(crate) fn set_drives(&mut self, drives: BTreeMap<String, String>, is_complete: bool) {
        let is_checking = !is_complete;
        if self.drives.as_ref() != Some(&drives) || self.capacity.is_checking_drivers != is_checking
        {
            self.drives = Some(drives);
            self.capacity.is_checking_drivers = is_checking;
            self.refresh_soon();
        }
    }

    pub(crate) fn set_lacks_consent(&mut self, compute_type: String, lacks: bool) {
        let types = &mut self.capacity.unprivileged_types;
        let has_changed =
            if lacks { types.insert(compute_type) } else { types.remove(&compute_type) };
        if has_changed {
            self.refresh_soon();
        }
    }

    pub(crate) fn set_spare_state(&mut self, name: String, state: Option<SpareState>) {
        let previous = match state {
            Some(state) => self.capacity.spare_hosts.insert(name, state),
            None => self.capacity.spare_hosts.remove(&name),
        };
        if previous != state {
            self.refresh_soon();
        }
    }

    pub(crate) fn fleet_facts(&self) -> serde_json::Map<String, Value> {
        let drives = self.drives.iter().flat_map(|drives| {
            [(DRIVES.to_owned(), json!(drives)), (CAPACITY.to_owned(), json!(self.capacity))]
        });
        let restarts = self.announces_restart().then(|| (IS_RESTARTING.to_owned(), json!(true)));
        let is_starting = self.now().elapsed() < observations::INITIAL_SYNC_MAX;
        let starts = is_starting.then(|| (IS_STARTING.to_owned(), json!(true)));
        let instance = (INSTANCE.to_owned(), json!(self.instance));
        let problems =
            self.published_faults().to_json().map(|faults| (FAULTS_KEY.to_owned(), faults));
        drives
            .chain(restarts)
            .chain(starts)
            .chain(problems)
            .chain(self.module_facts())
            .chain(self.family_facts())
            .chain(self.accept_facts())
            .chain([instance, root_fact(), self.upgrade_facts()])
            .collect()
    }

    /// Passes the wall clock to the mesh, because it may have been changed.
    pub(crate) fn report_clock(&mut self) {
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
    let runs = app.observed.job_runs.values().flat_map(BTreeMap::values);
    runs.filter(|run| run.state.is_active()).map(|run| run.node)
}

pub(super) fn is_restarting(facts: &Facts) -> bool {
    facts.rest.get(IS_RESTARTING) == Some(&Value::Bool(true)) || is_switching(facts)
}

/// Guests may use half of the memory, so that the other half is left for the member's own tasks.
pub(super) fn initial_capacity() -> Capacity {
    Capacity {
        guest_memory_bytes: total_memory().map_or(0, |bytes| bytes / 2),
        ..Capacity::default()
    }
}

fn capacity_of(facts: &Facts) -> Option<Capacity> {
    Capacity::deserialize(facts.rest.get(CAPACITY)?).ok()
}

/// The compute types in a member's facts. Invalid facts count as none.
pub(super) fn drives_of(facts: &Facts) -> Option<BTreeMap<String, String>> {
    let drives = facts.rest.get(DRIVES)?.as_object()?;
    let pair = |(name, scope): (&String, &Value)| Some((name.clone(), scope.as_str()?.to_owned()));
    Some(drives.iter().filter_map(pair).collect())
}

/// Compares the own clock with those of the neighbours. No message if at least half of them agree with it.
fn skew_problem(name: &Name, own: Timestamp, mut clocks: Vec<Timestamp>) -> Option<Problem> {
    let off = |theirs: &Timestamp| own.since(*theirs).max(theirs.since(own));
    let agreeing = clocks.iter().filter(|theirs| off(theirs) <= CLOCK_SKEW_MAX).count();
    if agreeing * 2 >= clocks.len() {
        return None;
    }
    clocks.sort_unstable();
    let theirs =
        clocks.get(clocks.len() / 2).copied().filter(|theirs| off(theirs) > CLOCK_SKEW_MAX)?;
    let side = if own > theirs { "ahead of" } else { "behind" };
    let whose = match clocks.len() {
        1 => "its neighbour's, so one of them is wrong",
        _ => "those of its neighbours",
    };
    let message = format!("{name}'s clock is {} {side} {whose}", rounded(off(&theirs)));
    Some(wrong_clock(Reason::ClockSkewed, name, message))
}

/// Reports that the clock showed an earlier time at this start than during the previous run.
fn set_back_problem(name: &Name, started_at: Timestamp, last_ran_at: Timestamp) -> Option<Problem> {
    let behind = last_ran_at.since(started_at);
    if behind <= CLOCK_SKEW_MAX {
        return None;
    }

    let message = format!(
        "when the agent started, {name}'s clock was {} behind the time of its previous run",
        rounded(behind)
    );
    Some(wrong_clock(Reason::ClockSetBack, name, message))
}

fn wrong_clock(reason: Reason, name: &Name, message: String) -> Problem {
    let remedy = format!("run `timedatectl set-ntp true` on {name}");
    Problem::new(reason, [Subject::member(name)], message, remedy)
}

fn rounded(time: Duration) -> humantime::FormattedDuration {
    humantime::format_duration(Duration::from_secs(time.as_secs() / 60 * 60))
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
        assert!(behind.ends_with("is 1day behind those of its neighbours"), "{behind}");
        assert_eq!(set_back_problem(&name, at(500), at(499)), None);
        assert!(
            set_back_problem(&name, at(320), at(500)).unwrap().message.contains("was 3h behind")
        );
    }
}
