//! Admits and evicts members.

use std::net::SocketAddr;
use std::time::Duration;

use raptor_api::{AdmitRequest, AgentError, BootstrapInfo};
use raptor_machines::join::{JoinRejection, JoinRequest, JoinResponse, TicketCheck};
use raptor_mesh::JoinRequestId;
use raptor_model::label::ID_PREFIX_LENGTH_MIN;
use raptor_model::{
    FieldChange, FleetLimits, Member, MemberRecord, Name, NodeId, Purpose, Role, Status,
    TicketRecord,
};
use raptor_planner::services::evacuation::{UnreachableMember, may_run_unseen};
use raptor_planner::{fields, member_overview};
use raptor_sys::clock::wall_clock;
use raptor_sys::task::spawn;
use serde::Deserialize as _;
use serde_json::json;

use crate::cluster::document::DocumentMembers;
use crate::cluster::handle::ReplySender;
use crate::node::endpoints::JOIN_PEERS_MAX;
use crate::node::eviction_notice::{Admission, EVICTION_PROOF_FIELD};
use crate::node::introduction::{ADMISSION_PROOF_FIELD, sign_admission};
use crate::node::membership::EVICTION_GRACE;
use crate::node::{Core, CoreEvent};

impl Core {
    /// Admits a machine, and replies with the endpoints of up to `peers_max` members. The request
    /// is idempotent.
    ///
    /// `ticket_use` holds the changes that count the use of a ticket, and is empty if no ticket is
    /// used up.
    pub(crate) fn admit(
        &mut self,
        request: &AdmitRequest,
        ticket_use: Vec<FieldChange>,
        peers_max: usize,
        reply: ReplySender<BootstrapInfo>,
    ) {
        let withdrawn =
            request.request_id.and_then(|request_id| self.withdrawn_machine_error(request_id));
        if let Some(rejection) = withdrawn.or_else(|| self.role_conflict(request)) {
            let _ = reply.send(Err(rejection));
            return;
        }

        let admissions = &self.document_members().members;
        let is_self_named = !ticket_use.is_empty();
        let name = match admissions.get(&request.node) {
            Some(known) => known.name.clone(),
            None => member_overview::free_name(&request.name, &|name| {
                self.is_name_taken(name, request.role, is_self_named)
            }),
        };

        let mut changes = ticket_use;
        let record = fields::member(request.node);
        if admissions.contains_key(&request.node) {
            changes.push(record.endpoints().set(&request.endpoints));
        } else {
            // Eviction notices tell the admissions of a key apart by this time, so it must
            // increase.
            let mut added_at = wall_clock();
            if let Some(earlier) = self.document_members().evicted.get(&request.node) {
                added_at = added_at.max(earlier.added_at.after(Duration::from_millis(1)));
            }
            let cluster = self.parts.genesis.cluster_id();
            let admitted = Admission { cluster, node: request.node, added_at };
            let mut admission = json!({
                "name": name,
                "role": request.role,
                "added_at": added_at,
                "added_by": self.me(),
                "endpoints": request.endpoints,
                ADMISSION_PROOF_FIELD: sign_admission(admitted, request.role, &self.parts.key),
            });
            if let Some(address) = self.document_members().ipv4.free_address(request.node) {
                admission["ipv4"] = json!(address);
            }
            if let Some(request_id) = request.request_id {
                admission["request_id"] = json!(request_id);
            }
            // The host's `DOCKER-USER` rules must keep applying to the services that have left it.
            if let Some(earlier) = self.document_members().evicted.get(&request.node) {
                for key in [fields::PORT_RULES_KEY, fields::FILTERED_SERVICES_KEY] {
                    if let Some(value) = earlier.rest.get(key) {
                        admission[key] = value.clone();
                    }
                }
            }
            changes.push(FieldChange::Set { path: record.path().clone(), value: admission });
        }
        if let Some(request_id) = request.request_id {
            changes.push(fields::machine(request_id).node().set(&Some(request.node)));
        }

        let bootstrap = self.bootstrap_info(name.clone(), peers_max);
        let note = format!("admit {name}");
        self.write_document(
            &note,
            &changes,
            Box::new(move |_, outcome| {
                let _ = reply.send(outcome.map(|()| bootstrap));
            }),
        );
    }

    /// Returns whether a new member with `role` must not get `name`. `is_self_named` means that the
    /// machine chose the name itself, because it joins with a ticket.
    fn is_name_taken(&self, name: &Name, role: Role, is_self_named: bool) -> bool {
        let DocumentMembers { members, evicted, .. } = self.document_members();

        // Compose files may name a former full member, and must not give its apps to whoever has a
        // ticket.
        let is_reserved = |former: &MemberRecord| {
            is_self_named
                && !role.may(Purpose::InheritName)
                && former.role.may(Purpose::InheritName)
                && former.name == *name
        };
        // Commands accept a name or an id, so this name would attract another member's commands.
        let is_other_id = |id: &NodeId| {
            name.as_str().len() >= ID_PREFIX_LENGTH_MIN && id.to_string().starts_with(name.as_str())
        };

        members.values().any(|member| member.name == *name)
            || members.keys().any(is_other_id)
            || evicted.values().any(is_reserved)
    }

    /// Returns an error if the key in `request` was stolen, or was admitted with another role
    /// before.
    ///
    /// A key must keep its role. A full member's key can sign changes forever, and a worker's key
    /// was less protected.
    fn role_conflict(&self, request: &AdmitRequest) -> Option<AgentError> {
        let DocumentMembers { members, evicted, .. } = self.document_members();
        let known = members.get(&request.node).or_else(|| evicted.get(&request.node));
        if let Some(MemberRecord { name, stolen: true, .. }) = known {
            return Some(AgentError::Conflict(format!(
                "this is the key of {name}, which was stolen: reinstall the machine, or run `raptor clean` on it"
            )));
        }

        let was_full = self.parts.document.is_admitted(request.node);
        let role = if was_full { Role::Full } else { known?.role };
        if role == request.role {
            return None;
        }

        let name = known.map_or(&request.name, |known| &known.name);
        let kind = if role == Role::Worker { "worker" } else { "full member" };
        Some(AgentError::Conflict(format!(
            "{name} has the key of a {kind}, and another role needs a new key: run `raptor clean` on it \
             and add it again, or keep its role with `--role {role}`"
        )))
    }

    /// Returns the changes that set `may_have_unknown_data` on the machines where an unreachable
    /// `evicted` member may have put data. A later removal of such a machine then checks its disk.
    /// If the member is alive, the mark is cleared on its own machine instead.
    fn unknown_data_marks(&self, evicted: &Member) -> Vec<FieldChange> {
        let records = &self.committed;
        let limits = FleetLimits::deserialize(&records.config["fleet"]).unwrap_or_default();
        let is_unreachable = may_run_unseen(evicted.id, evicted.status, &records.machines);
        let since = self.member_statuses().get(&evicted.id).map_or(self.now(), |(_, since)| *since);
        let unreachable =
            UnreachableMember { node: evicted.id, unreachable_for: self.now().since(since) };

        let mut changes = Vec::new();
        for (id, machine) in records.machines.iter() {
            let is_affected = if is_unreachable {
                unreachable.may_have_used(machine, wall_clock(), &limits)
            } else {
                evicted.status == Status::Alive && machine.node == Some(evicted.id)
            };
            if is_affected && machine.lifecycle.may_have_unknown_data != is_unreachable {
                let mark = fields::machine(*id).may_have_unknown_data();
                changes.push(mark.set(&is_unreachable));
            }
        }
        changes
    }

    /// Marks a member as evicted in the document, and informs it.
    pub(crate) fn evict(&mut self, name_or_id: &str, reply: ReplySender<Member>) {
        let member = match self.check_full_role().and_then(|()| self.find_member(name_or_id)) {
            Ok(member) => member,
            Err(error) => {
                let _ = reply.send(Err(error));
                return;
            }
        };

        // Stay in contact for a grace period, so that the member learns of its eviction from the
        // document.
        if member.id != self.me() {
            self.member_history.recently_evicted.insert(member.id, self.now() + EVICTION_GRACE);
        }

        let record = fields::member(member.id);
        let mut changes = vec![record.evicted().set(&true)];
        if let Some(admission) = self.admission_of(member.id) {
            let value = admission.sign_eviction(&self.parts.key);
            changes
                .push(FieldChange::Set { path: record.path().join(EVICTION_PROOF_FIELD), value });
        }
        // The member's facts disappear with it, but a later `destroy` must know which guests run
        // inside its machine.
        if let Some((machine, guests)) =
            self.host_groups().guest_record_update(member.id, &self.committed.machines)
        {
            changes.push(fields::machine(machine).guests().set(&guests));
        }
        changes.extend(self.unknown_data_marks(&member));
        changes.extend(self.vacancy_change(member.id));

        let note = format!("evict {}", member.name);
        self.write_document(
            &note,
            &changes,
            Box::new(move |core, outcome| {
                // This is only a courtesy, because the other members reject the evicted member in
                // any case.
                if outcome.is_ok() && member.id != core.me() {
                    core.sync_with(member.id);
                }
                let _ = reply.send(outcome.map(|()| member));
            }),
        );
    }

    pub(crate) fn handle_join_request(
        &mut self,
        join_request: JoinRequestId,
        invitation: NodeId,
        source: SocketAddr,
        request: &[u8],
    ) {
        let me = self.me();
        let made_here = |ticket: &TicketRecord| ticket.key == invitation && ticket.created_by == me;
        let ticket = self.staged.tickets.iter().find(|(_, ticket)| made_here(ticket));
        let Some((id, ticket)) = ticket.map(|(id, ticket)| (id.clone(), ticket.clone())) else {
            let rejection = JoinRejection::Other("the ticket was revoked".to_owned());
            return self.reject_join_request(join_request, rejection);
        };

        if let Some(TicketCheck { newcomer }) = TicketCheck::decode(request) {
            let is_member =
                newcomer.is_some_and(|node| self.document_members().members.contains_key(&node));
            let response = match member_overview::ticket_rejection_reason(&ticket, wall_clock()) {
                Some(reason) if !is_member => JoinResponse::Refused(JoinRejection::Other(reason)),
                _ => JoinResponse::Holds,
            };
            return self.respond_to_join_request(join_request, &response);
        }

        let verified =
            match JoinRequest::decode(request, &self.parts.genesis.cluster_id(), invitation) {
                Ok(verified) => verified,
                Err(rejection) => return self.reject_join_request(join_request, rejection),
            };
        let is_member = self.document_members().members.contains_key(&verified.node);
        if let Some(reason) = member_overview::ticket_rejection_reason(&ticket, wall_clock())
            && !is_member
        {
            return self.reject_join_request(join_request, JoinRejection::Other(reason));
        }

        let uses_left = ticket.uses_left.saturating_sub(1);
        let used = fields::ticket(&id).uses_left().set(&uses_left);
        let ticket_use = if is_member { Vec::new() } else { vec![used] };

        // In an existing network, members recognise a worker's packets by the admitted addresses.
        let mut endpoints = verified.endpoints;
        let source = SocketAddr::new(source.ip().to_canonical(), source.port());
        if self.parts.is_external && endpoints.iter().all(|endpoint| endpoint.ip() != source.ip()) {
            endpoints.insert(0, source);
        }

        let admit = AdmitRequest {
            node: verified.node,
            name: verified.name,
            role: ticket.role,
            endpoints,
            request_id: None,
        };
        let (reply, admission) = tokio::sync::oneshot::channel();
        self.admit(&admit, ticket_use, JOIN_PEERS_MAX, reply);

        let inbox = self.inbox.clone();
        spawn(async move {
            let response = match admission.await {
                Ok(Ok(bootstrap)) => JoinResponse::Admitted(bootstrap),
                Ok(Err(error)) => JoinResponse::Refused(JoinRejection::Other(error.to_string())),
                Err(_) => return,
            };
            let _ = inbox.send(CoreEvent::JoinDecided(join_request, response)).await;
        });
    }

    fn reject_join_request(&mut self, join_request: JoinRequestId, rejection: JoinRejection) {
        self.respond_to_join_request(join_request, &JoinResponse::Refused(rejection));
    }

    pub(crate) fn respond_to_join_request(
        &mut self,
        join_request: JoinRequestId,
        response: &JoinResponse,
    ) {
        let now = self.now();
        self.parts.mesh.respond_to_join(now, join_request, response.encode());
        self.flush_mesh();
    }
}
