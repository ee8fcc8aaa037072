//! Records in the document what the replacement of a member will need. A member's facts are not
//! enough, because they are lost when all agents restart.

use std::collections::BTreeMap;

use raptor_machines::compute::LOCAL_DRIVER;
use raptor_machines::config::usable::config_from_sections;
use raptor_model::{Facts, FieldChange, MemberRecord, NodeId, Purpose};
use raptor_planner::fields;
use raptor_planner::machines::Vacancy;
use raptor_sys::clock::wall_clock;
use serde::Deserialize as _;
use serde_json::{Value, json};

use crate::cluster::document::HAS_ENGINE;
use crate::node::Core;

/// The field of an evicted member's record that holds its [`Vacancy`].
const VACANCY_FIELD: &str = "vacancy";

/// Whether a container engine has responded on this machine since the agent started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OwnEngine {
    NotSeen,
    Seen,
}

pub(super) fn reports_engine(facts: &Facts) -> bool {
    facts.rest.contains_key(HAS_ENGINE)
}

pub(super) fn vacancies(evicted: &BTreeMap<NodeId, MemberRecord>) -> BTreeMap<NodeId, Vacancy> {
    let vacancy =
        |member: &MemberRecord| Vacancy::deserialize(member.rest.get(VACANCY_FIELD)?).ok();
    evicted.iter().filter_map(|(node, member)| Some((*node, vacancy(member)?))).collect()
}

impl Core {
    pub(crate) fn set_has_engine(&mut self) {
        self.engine = OwnEngine::Seen;
        self.refresh_members_soon();
    }

    pub(super) fn engine_fact(&self) -> Option<(String, Value)> {
        if self.engine == OwnEngine::Seen {
            Some((HAS_ENGINE.to_owned(), json!(true)))
        } else {
            None
        }
    }

    /// Records the engines that members report. Each full member records its own, and the first
    /// full member also records those of the workers.
    pub(super) fn record_engines(&mut self) {
        let me = self.me();
        if !self.own_role().may(Purpose::WriteDocument) || self.writes.disk_problem().is_some() {
            return;
        }
        let others = self.other_alive_members();
        let writes_for_workers = others
            .iter()
            .all(|other| *other > me || !self.role_of(*other).may(Purpose::WriteDocument));

        let mut changes = Vec::new();
        let document = self.document_members();
        for (node, member) in &document.members {
            let is_writer =
                *node == me || (!member.role.may(Purpose::WriteDocument) && writes_for_workers);
            // The engine of a `local` member belongs to its host.
            let has_own_engine =
                |facts: &Facts| reports_engine(facts) && facts.compute_type != LOCAL_DRIVER;
            if is_writer
                && !document.had_engine(*node)
                && self.parts.gossip.facts(*node).is_some_and(has_own_engine)
            {
                let path = fields::member(*node).path().join(HAS_ENGINE);
                changes.push(FieldChange::Set { path, value: json!(true) });
            }
        }
        if !changes.is_empty() {
            self.write_correction("note a container engine", &changes);
        }
    }

    /// Returns the change that records the vacancy which the eviction of `node` leaves, if any.
    pub(super) fn vacancy_change(&self, node: NodeId) -> Option<FieldChange> {
        let rules = config_from_sections(&self.committed.config, &["rules", "fleet"]).rules;
        let machines = &self.committed.machines;
        let vacancy = Vacancy::left_by(node, &self.seen_members(), machines, &rules, wall_clock())?;

        let path = fields::member(node).path().join(VACANCY_FIELD);
        Some(FieldChange::Set { path, value: json!(vacancy) })
    }
}
