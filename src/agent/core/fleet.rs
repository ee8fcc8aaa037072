//! What this agent knows about the fleet for its controller, and what it publishes for the others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raptor_api::AgentError;
use raptor_api::member_overview::{self, RecoveryForecast};
use raptor_machines::config::usable::of_document;
use raptor_model::{Facts, Member, NodeId, RequestId, Status};
use raptor_planner::machines::SeenMember;
use raptor_sys::clock::wall_clock;
use serde_json::{Value, json};

use crate::certificates;
use crate::controller::observer::seen_member;
use crate::controller::{FleetObservation, initial_sync};
use crate::core::duplicate_key::INSTANCE;
use crate::core::{Core, not_synced};

/// Key in the facts: the compute types whose driver works on this member, and the scope of each.
const DRIVES: &str = "drives";

/// Key in the facts: the agent stops, and its init system starts it again.
const IS_RESTARTING: &str = "is_restarting";

impl Core {
    /// What the event loop knows about the fleet.
    pub(super) fn fleet_inputs(&mut self) -> FleetObservation {
        let now = self.now();
        let me = self.me();
        let statuses = self.parts.gossip.statuses();
        let members = self.document_members().members.iter().map(|(node, admission)| {
            let facts = self.parts.gossip.facts(*node);
            let text = |word: fn(&Facts) -> &String| facts.map(word).cloned().unwrap_or_default();
            let seen = SeenMember {
                compute_type: text(|facts| &facts.compute_type),
                server_type: text(|facts| &facts.server_type),
                labels: facts.map(|facts| facts.labels.clone()).unwrap_or_default(),
                drives: facts.and_then(drives_of),
                is_restarting: facts.is_some_and(is_restarting),
                ..seen_member(me, *node, admission, &statuses, now)
            };
            (*node, seen)
        });
        let members: BTreeMap<_, _> = members.collect();
        let not_synced = self.not_synced_reason(&members);
        let is_settled = self.is_ready()
            && members.contains_key(&me)
            && self.initial_sync.is_over(self.now().elapsed(), &members);
        let clocks = self.parts.mesh.neighbours_clocks(now);
        let time = wall_clock();
        let is_new = |node: &&NodeId| {
            let facts = self.parts.gossip.facts(**node);
            facts.is_none_or(|facts| time.since(facts.started_at) < initial_sync::MOST)
        };
        let started_now = members.keys().filter(is_new).copied().collect();
        let records = self.fleet_records();
        FleetObservation {
            me,
            machines: records.machines.clone(),
            tombstones: records.tombstones.clone(),
            members,
            config: Arc::clone(&records.config),
            not_synced,
            is_settled,
            drained: records.drained.clone(),
            data: records.data.clone(),
            started_now,
            clocks,
        }
    }

    fn not_synced_reason(&mut self, members: &BTreeMap<NodeId, SeenMember>) -> Option<String> {
        if !self.is_ready() || !members.contains_key(&self.me()) {
            return Some(not_synced().to_string());
        }
        if let Some(why) = &self.disk_problem {
            return Some(format!("changes cannot be saved to disk: {why}"));
        }
        let running_for = self.now().elapsed();
        let is_early = !self.initial_sync.is_over(running_for, members);
        is_early.then(|| {
            let left = initial_sync::MOST.saturating_sub(running_for).as_secs().max(1);
            format!("this agent has just started; automatic repair starts within {left} s")
        })
    }

    /// What the agent's controllers report.
    pub(super) fn controller_problems(&self) -> Vec<String> {
        let controller = &self.parts.controller;
        let mut problems: Vec<String> = controller.backups.borrow().problems().collect();
        problems.extend(controller.faults.borrow().iter().cloned());
        problems.extend(certificates::problems(controller));
        problems
    }

    /// Tells the gateway which members have died. An announced restart makes no difference: other members
    /// reach its tasks only through its agent.
    pub(super) fn tell_deaths(&self) {
        let statuses = self.parts.gossip.statuses().into_iter();
        let failed = statuses.filter(|(_, (status, _))| *status == Status::Failed);
        let dead: BTreeSet<NodeId> = failed.map(|(node, _)| node).collect();
        let told = &self.parts.controller.apps.dead_members;
        told.send_if_modified(|known| {
            let is_new = *known != dead;
            *known = dead;
            is_new
        });
    }

    /// The current problems with members, and what happens to members that do not answer.
    pub(super) fn troubles(&self) -> Vec<String> {
        let config = &self.fleet_records().config;
        // The controller ignores single invalid rules, so the others still replace members.
        let has_rules = config.get("rules").is_some()
            && !of_document(config, &["rules", "fleet"]).rules.is_empty();
        let outlook = |member: &Member| match self.parts.gossip.facts(member.id) {
            Some(facts) if is_restarting(facts) => RecoveryForecast::Restarts,
            _ if has_rules => RecoveryForecast::IsReplaced,
            _ => RecoveryForecast::Unknown,
        };
        let members = self.members();
        members
            .iter()
            .filter_map(|member| member_overview::trouble(member, outlook(member)))
            .collect()
    }

    /// Why the machine of a request cannot join: it was destroyed meanwhile.
    pub(super) fn withdrawn(&self, request_id: RequestId) -> Option<AgentError> {
        let tombstone = self.fleet_records().tombstones.get(&request_id)?;
        Some(AgentError::Conflict(format!(
            "{} was destroyed: {}",
            tombstone.name, tombstone.reason
        )))
    }

    /// Sets and publishes the compute types whose driver works here.
    pub(super) fn set_drives(&mut self, drives: BTreeMap<String, String>) {
        if self.drives.as_ref() != Some(&drives) {
            self.drives = Some(drives);
            self.refresh_soon();
        }
    }

    /// The facts that the controllers of other members need.
    pub(super) fn fleet_facts(&self) -> serde_json::Map<String, Value> {
        let drives = self.drives.iter().map(|drives| (DRIVES.to_owned(), json!(drives)));
        let restarts = self.announces_restart().then(|| (IS_RESTARTING.to_owned(), json!(true)));
        let instance = (INSTANCE.to_owned(), json!(self.instance));
        drives.chain(restarts).chain([instance]).collect()
    }
}

/// True if a member announced a restart before it stopped.
pub(super) fn is_restarting(facts: &Facts) -> bool {
    facts.rest.get(IS_RESTARTING) == Some(&Value::Bool(true))
}

/// The compute types in a member's facts. Invalid facts count as none.
fn drives_of(facts: &Facts) -> Option<BTreeMap<String, String>> {
    let drives = facts.rest.get(DRIVES)?.as_object()?;
    let pair = |(name, scope): (&String, &Value)| Some((name.clone(), scope.as_str()?.to_owned()));
    Some(drives.iter().filter_map(pair).collect())
}
