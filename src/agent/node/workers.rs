//! Applies the limits on workers and the `accept` settings: which members are trusted, and what
//! each may do.

use std::sync::Arc;

use raptor_api::AgentError;
use raptor_machines::compute::LOCAL_DRIVER;
use raptor_machines::config::{AcceptConfig, load};
use raptor_machines::executor::create::home_for_new_machines;
use raptor_model::{Facts, MemberAttributes, NodeId, Problem, Purpose, Role, Status, Timestamp};
use raptor_planner::problems::members::MemberCondition;
use raptor_planner::workers::Worker;
use serde_json::{Value, json};

use crate::node::Core;
use crate::peers::table::MemberTrust;

/// The key in a member's facts that lists its `accept` settings that are false. It is absent if all
/// are true.
const ACCEPT: &str = "accept";

impl Core {
    /// Returns the role of `node`. A machine that has no document yet counts as a full member.
    pub(crate) fn role_of(&self, node: NodeId) -> Role {
        self.document_members().members.get(&node).map_or(Role::Full, |member| member.role)
    }

    pub(crate) fn own_role(&self) -> Role {
        self.role_of(self.me())
    }

    /// Fails if this member is a worker. The other members would drop its changes without any
    /// explanation.
    pub(crate) fn check_full_role(&self) -> Result<(), AgentError> {
        if self.own_role().may(Purpose::WriteDocument) {
            Ok(())
        } else {
            Err(worker_rejection(&self.own_name()))
        }
    }

    /// Updates the peer table with the workers and with what each worker may access (its grant). A
    /// new worker is listed even before its record is on disk, but a grant counts only once it is
    /// on disk.
    pub(crate) fn publish_workers(&self) {
        let document = self.document_members();
        let mut recorded = MemberTrust::default();
        for (&id, description) in self.staged.workers.iter() {
            let member = MemberAttributes {
                id,
                name: document.members[&id].name.clone(),
                role: Role::Worker,
                labels: description.labels.clone(),
            };
            let grant = self.committed.grants.get(&id).cloned().unwrap_or_default();
            let is_local = description.compute_type == LOCAL_DRIVER;
            recorded.workers.insert(id, Arc::new(Worker { member, grant, is_local }));
        }
        for (id, member) in document.members.iter().chain(&document.evicted) {
            recorded.names.insert(*id, member.name.clone());
            if member.role.may(Purpose::SendUnlimitedSnapshots) && !member.stolen {
                recorded.trusted_authors.insert(*id);
            }
        }

        self.parts.peer_table.set_trust(recorded);
    }

    /// Returns the current time on the neighbours' clocks. Workers are excluded, because a single
    /// neighbour can move the document's clock ahead.
    pub(crate) fn neighbours_clocks(&self) -> Vec<Timestamp> {
        let table = &self.parts.peer_table;
        self.parts.mesh.neighbours_clocks(self.now(), |address| table.may_vouch_from(address))
    }

    pub(crate) fn accept_facts(&self) -> Option<(String, Value)> {
        let accept = self.parts.features.tasks.accept;
        if accept == AcceptConfig::default() {
            return None;
        }

        let mut rejected = json!(accept);
        rejected.as_object_mut()?.retain(|_, is_accepted| *is_accepted == false);
        Some((ACCEPT.to_owned(), rejected))
    }

    /// Returns a problem if the machine's owner has restricted `accept` since the agent started.
    /// The owner must not believe that the machine rejects requests which it still accepts.
    pub(crate) fn accept_problem(&self) -> Option<Problem> {
        let home = &self.parts.home;
        let in_force = self.parts.features.tasks.accept;
        if in_force
            .intersection(load::read_accept_section(home))
            .intersection(load::read_accept_section(&home_for_new_machines(home)))
            == in_force
        {
            return None;
        }

        Some(MemberCondition::AcceptNotApplied { home: home.root() }.on(&self.own_name()))
    }

    pub(crate) fn no_full_member_problem(&self) -> Option<Problem> {
        let mut members = self.document_members().members.iter();
        let is_lost = !self.own_role().may(Purpose::Coordinate)
            && members.all(|(node, member)| {
                !member.role.may(Purpose::Coordinate)
                    || matches!(self.status_of(*node), Some(Status::Failed | Status::Left))
            });
        if !is_lost {
            return None;
        }

        Some(MemberCondition::NoFullMember.on(&self.own_name()))
    }
}

pub(crate) fn worker_rejection(name: &impl std::fmt::Display) -> AgentError {
    AgentError::Forbidden(format!("{name} is a worker; only full members may do that"))
}

pub(super) fn accept_config_of(facts: &Facts) -> AcceptConfig {
    // Read each key separately, because a newer version may have more keys.
    let accepts = |key: &str| facts.rest.get(ACCEPT).is_none_or(|accept| accept[key] != false);
    let [commands, hooks, tasks, upgrades] =
        ["commands", "hooks", "tasks", "upgrades"].map(accepts);
    AcceptConfig { commands, hooks, tasks, upgrades }
}
