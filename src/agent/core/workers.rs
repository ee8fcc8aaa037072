//! What the event loop does about workers and about members that refuse things: whose word counts, and what
//! each may have.

use std::collections::BTreeMap;
use std::sync::Arc;

use raptor_api::AgentError;
use raptor_machines::compute::LOCAL_DRIVER;
use raptor_machines::config::{AcceptConfig, load};
use raptor_machines::executor::create::sibling_home;
use raptor_model::shell::hint_argument;
use raptor_model::{
    Facts, Labels, MemberAttributes, NodeId, Problem, ProblemKind, Role, Status, Timestamp,
};
use raptor_planner::machines::ADOPTED;
use raptor_planner::workers::{Grant, Grants, Worker};
use serde_json::{Value, json};

use crate::core::{Core, send_if_changed};
use crate::net::peer::server::RecordedMembers;

/// Key in the facts: `accept` of the member's own file, if it refuses anything.
const ACCEPT: &str = "accept";

/// What rules and placements select a member by.
#[derive(Debug, Default)]
pub(super) struct Description {
    pub(super) compute_type: String,
    pub(super) server_type: String,
    pub(super) labels: Labels,
}

impl Core {
    pub(super) fn is_worker(&self, node: NodeId) -> bool {
        self.document_members().members.get(&node).is_some_and(|it| it.role.is_worker())
    }

    pub(super) fn own_role(&self) -> Role {
        if self.is_worker(self.me()) { Role::Worker } else { Role::Full }
    }

    /// Says why not, before the others would refuse in silence.
    pub(super) fn check_full_role(&self) -> Result<(), AgentError> {
        if self.own_role().is_worker() { Err(worker_refusal(&self.own_name())) } else { Ok(()) }
    }

    /// By worker, what full members have recorded about its machine. Its own facts could attract tasks.
    pub(super) fn worker_descriptions(&self) -> BTreeMap<NodeId, Description> {
        let members = self.document_members().members.iter();
        let unknown = || Description { compute_type: ADOPTED.to_owned(), ..Description::default() };
        let workers = members.filter(|(_, member)| member.role.is_worker());
        let mut workers: BTreeMap<_, _> = workers.map(|(node, _)| (*node, unknown())).collect();
        if workers.is_empty() {
            return workers;
        }
        for record in self.fleet_records().machines.values() {
            if let Some(description) = record.node.and_then(|node| workers.get_mut(&node)) {
                *description = Description {
                    compute_type: record.compute_type.clone(),
                    server_type: record.server_type.clone(),
                    labels: record.labels.clone(),
                };
            }
        }
        workers
    }

    pub(super) fn publish_grants(&self) {
        let (document, mut grants) = (self.document_members(), Grants::new());
        let mut recorded = RecordedMembers::default();
        for (id, Description { labels, compute_type, .. }) in self.worker_descriptions() {
            let name = document.members[&id].name.clone();
            let worker = MemberAttributes { id, name, role: Role::Worker, labels };
            let mut grant = Grant::of(&worker, &self.fleet_records().apps);
            let ipv4 = document.ipv4.members.get(&id).map(|address| (*address).into());
            grant.access.addresses = ipv4.into_iter().chain([id.address().into()]).collect();
            grants.insert(id, grant.clone());

            let is_local = compute_type == LOCAL_DRIVER;
            recorded.workers.insert(id, Arc::new(Worker { member: worker, grant, is_local }));
        }
        for (id, member) in document.members.iter().chain(&document.evicted) {
            if member.role == Role::Full && !member.stolen {
                recorded.trusted_authors.insert(*id);
            }
        }

        self.parts.peer_table.set_recorded(recorded);
        send_if_changed(&self.parts.controller.apps.grants, &Arc::new(grants));
    }

    /// Without those of workers: a single neighbour can move the document's clock ahead.
    pub(super) fn neighbours_clocks(&self) -> Vec<Timestamp> {
        let table = &self.parts.peer_table;
        self.parts.mesh.neighbours_clocks(self.now(), |address| !table.is_worker_at(address))
    }

    pub(super) fn accept_facts(&self) -> Option<(String, Value)> {
        let accept = self.parts.controller.apps.accept;
        let mut refused = json!(accept);
        refused.as_object_mut()?.retain(|_, is_accepted| *is_accepted == false);
        (accept != AcceptConfig::default()).then(|| (ACCEPT.to_owned(), refused))
    }

    /// Its owner must not believe that the machine is closed while it is not.
    pub(super) fn accept_problem(&self) -> Option<Problem> {
        let (home, in_force) = (&self.parts.home, self.parts.controller.apps.accept);
        (in_force.and(load::accept(home)).and(load::accept(&sibling_home(home))) != in_force).then(
            || {
                let message = "this member still accepts what `accept` in its file refuses";
                let raptor = format!("raptor --home {}", hint_argument(home.root().display()));
                let remedy =
                    format!("restart its agent: `{raptor} agent stop; {raptor} agent start`");
                Problem::new(ProblemKind::Configuration, message, remedy)
            },
        )
    }

    pub(super) fn no_full_member_problem(&self) -> Option<Problem> {
        let mut members = self.document_members().members.iter();
        let is_lost = self.own_role().is_worker()
            && members.all(|(node, member)| {
                member.role.is_worker()
                    || matches!(self.status_of(*node), Some(Status::Failed | Status::Left))
            });
        is_lost.then(|| {
            let message =
                "no full member answers: tasks keep running, but none is moved or replaced";
            let remedy =
                "start a full member; if all are lost, `raptor restore` needs the recovery key";
            Problem::new(ProblemKind::Member, message, remedy)
        })
    }
}

pub(crate) fn worker_refusal(name: &impl std::fmt::Display) -> AgentError {
    AgentError::Forbidden(format!("{name} is a worker; only full members may do that"))
}

pub(super) fn accept_of(facts: &Facts) -> AcceptConfig {
    // Key by key: a newer version may have more.
    let accepts = |key: &str| facts.rest.get(ACCEPT).is_none_or(|accept| accept[key] != false);
    let [commands, hooks, tasks, upgrades] =
        ["commands", "hooks", "tasks", "upgrades"].map(accepts);
    AcceptConfig { commands, hooks, tasks, upgrades }
}
