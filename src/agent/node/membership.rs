//! Who is a member. Applies the document's members to mesh, gossip and streams, admits and evicts members,
//! leaves gracefully, and detects a second machine with this machine's key.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use raptor_api::member_overview::{self, AdmittedMember, ObservedMember};
use raptor_api::{AdmitRequest, AgentError, BootstrapInfo, MemberCount, fields};
use raptor_mesh::{JoinRequestId, Peer};
use raptor_model::label::ID_PREFIX_LENGTH_MIN;
use raptor_model::{
    Facts, FieldChange, FleetLimits, Member, Moment, Name, NodeId, PROTOCOL, Role, SignedFacts,
    Status, Timestamp,
};
use raptor_planner::services::evacuation::{UnreachableMember, may_run_unseen};
use raptor_store::document::{MemberRecord, TicketRecord};
use raptor_sys::clock::wall_clock;
use raptor_sys::task::spawn;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::cluster::document::{Description, DocumentMembers};
use crate::cluster::faults::Subsystem;
use crate::cluster::handle::ReplySender;
use crate::node::endpoints::JOIN_PEERS_MAX;
use crate::node::eviction_notice::{self, EVICTION_PROOF};
use crate::node::fleet::is_restarting;
use crate::node::join::{JoinRefusal, JoinRequest, JoinResponse, TicketCheck};
use crate::node::{Core, CoreEvent, StopReason};

/// How long members still talk to an evicted member. It has to learn of the eviction, and to send everybody's
/// facts to its neighbours, which may know no other member. It usually leaves within a second.
const EVICTION_GRACE: Duration = Duration::from_secs(10);

/// How long after the start an old member may take to answer.
const MISSING_AFTER: Duration = Duration::from_secs(10);

const PEER_ENDPOINTS_MAX: usize = 24;

/// Limit for passing everything on. A machine that is being destroyed is killed after a while. Unit tests run
/// many agents in one process, and must not depend on its speed.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 8 } else { 2 });

/// How long an evicted grantor stays for an owner that has no other. It is longer than the interval between an
/// owner's requests, and shorter than [`EVICTION_GRACE`].
const LEASE_RELEASE_TIME: Duration = Duration::from_secs(7);

const LEAVE_POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) const INSTANCE: &str = "instance";

impl Core {
    /// Updates mesh, gossip and streams with the members and their facts.
    pub(crate) fn refresh_members(&mut self) {
        let now = self.now();
        let me = self.me();
        let document = self.document_members();
        if document.evicted.contains_key(&me) {
            if !self.committed.admissions.evicted.contains_key(&me) {
                // The disk may still reject the eviction. Either outcome causes another refresh.
                return;
            }
            // Finish sending updates first: one of them may be the eviction itself.
            return self.leave(StopReason::Evicted, false);
        }
        let admissions = &document.members;
        let mut roles: BTreeMap<NodeId, Role> =
            admissions.iter().map(|(node, admission)| (*node, admission.role)).collect();
        let mut peers: BTreeMap<NodeId, Vec<SocketAddr>> = admissions
            .iter()
            .map(|(node, admission)| (*node, admission.endpoints.clone()))
            .collect();
        let is_out = |node: &&NodeId| document.evicted.contains_key(*node);
        let evicted: BTreeSet<NodeId> = self.introduced.keys().filter(is_out).copied().collect();
        let invitations = self.invitations();
        if !admissions.contains_key(&me) {
            // Without the document, or without our own admission in it, the only known members are those that
            // were named when this machine joined. Their roles are unknown, so they get the least rights.
            for peer in &self.parts.file.peers {
                roles.entry(peer.id).or_insert(Role::Worker);
                peers.entry(peer.id).or_default();
            }
            roles.insert(me, Role::Full);
        }
        self.introduced.retain(|node, until| *until > now && !evicted.contains(node));
        for (node, until) in &self.introduced {
            roles.entry(*node).or_insert(Role::Worker);
            peers.entry(*node).or_default();
            self.refresh_at = Some(self.refresh_at.map_or(*until, |due| due.min(*until)));
        }
        // After a restart there are no facts yet, so use the first known addresses.
        for peer in &self.parts.file.peers {
            if let Some(known) = peers.get_mut(&peer.id) {
                known.extend(&peer.endpoints);
            }
        }
        self.keep_evicted_neighbours();
        // A thief gets no grace period, only the eviction notice.
        let mut recent = std::mem::take(&mut self.recently_evicted);
        let evicted = &self.document_members().evicted;
        recent.retain(|node, until| *until > now && evicted.get(node).is_none_or(|it| !it.stolen));
        self.recently_evicted = recent;
        for (node, until) in &self.recently_evicted {
            roles.entry(*node).or_insert(Role::Worker);
            peers.entry(*node).or_default();
            self.refresh_at = Some(self.refresh_at.map_or(*until, |due| due.min(*until)));
        }
        self.publish_facts();
        self.update_peer_cache();
        self.parts.gossip.set_members(now, &roles.keys().copied().collect());
        let peers = peers.into_iter().map(|(id, announced)| self.peer(id, &announced)).collect();
        self.parts.mesh.set_parent(now, self.parent());
        self.parts.mesh.set_peers(now, peers);
        self.parts.mesh.set_invitations(invitations);
        let notices = eviction_notice::notices(&self.committed.admissions.evicted);
        self.parts.mesh.set_eviction_notices(notices);
        self.publish_workers();
        self.parts.gossip.set_workers(self.staged.workers.keys().copied());
        let flapping = self.members_with(&[Subsystem::Flapping]);
        self.parts.gossip.set_flapping_members(&flapping);
        self.parts.peer_table.replace(roles);
        self.parts.streams.drop_untrusted();
        self.refresh_interface();
        self.publish_names();
        self.correct_ipv4_addresses();
        self.refresh_secrets();
        self.record_module_data();
        self.await_restarts();
        self.drain_outputs();
    }

    /// Keeps talking to neighbours that were evicted just now, for a short time.
    fn keep_evicted_neighbours(&mut self) {
        let is_new = |node: &NodeId| {
            // Gossip forgets it when that time is over.
            self.parts.gossip.status(*node).is_some() && !self.recently_evicted.contains_key(node)
        };
        let evicted = self.document_members().evicted.keys().copied();
        let leaving: Vec<NodeId> = evicted.filter(is_new).collect();
        if leaving.is_empty() {
            return;
        }
        let (neighbours, until) = (self.neighbours(), self.now() + EVICTION_GRACE);
        let leaving = leaving.into_iter().filter(|node| neighbours.contains(node));
        self.recently_evicted.extend(leaving.map(|node| (node, until)));
    }

    /// The ticket keys that may request to join here. Only the member that created a ticket accepts it,
    /// because only that one can count its uses. A used ticket is still answered, either with an error or
    /// with the same admission again.
    fn invitations(&self) -> BTreeSet<NodeId> {
        let (me, wall) = (self.me(), wall_clock());
        let tickets = self.staged.tickets.values();
        tickets
            .filter(|ticket| ticket.created_by == me && ticket.expires_at >= wall)
            .map(|ticket| ticket.key)
            .collect()
    }

    /// A member as the mesh needs it: the addresses from its own facts first, then those from the document.
    fn peer(&self, id: NodeId, announced: &[SocketAddr]) -> Peer {
        let facts = self.parts.gossip.facts(id);
        let mut endpoints = facts.map(|facts| facts.endpoints.clone()).unwrap_or_default();
        let remembered = self.parts.remembered.get(&id);
        for endpoint in announced.iter().chain(remembered.into_iter().flatten()) {
            if !endpoints.contains(endpoint) {
                endpoints.push(*endpoint);
            }
        }
        endpoints.truncate(PEER_ENDPOINTS_MAX);
        let gone = matches!(self.parts.gossip.status(id), Some(Status::Failed | Status::Left));
        let link_mode = facts.map(|facts| facts.link_mode).unwrap_or_default();
        Peer { id, endpoints, alive: !gone, link_mode }
    }

    /// The only member that this machine links to in the link mode `leaf`. Never the machine itself.
    pub(crate) fn parent(&self) -> Option<NodeId> {
        let me = self.me();
        self.parts
            .link_policy
            .parent_among(&self.document_members().members)
            .filter(|parent| *parent != me)
    }

    fn publish_facts(&mut self) {
        let me = self.me();
        let last = self.parts.gossip.facts(me);
        let file = &self.parts.file;
        let description = &file.description;
        let mut facts = Facts {
            node: me,
            version: self.facts_version,
            name: self.own_name(),
            build: raptor_model::BUILD.to_owned(),
            protocol: PROTOCOL,
            compute_type: description.compute_type.clone(),
            server_type: description.server_type.clone(),
            labels: description.labels.clone(),
            endpoints: self.endpoints(),
            nat: self.endpoint_tracker.kind,
            link_mode: self.parts.link_policy.link_mode,
            parent: self.parent(),
            ssh_port: description.ssh_port,
            ssh_user: description.ssh_user.clone(),
            os: self.os.clone(),
            arch: std::env::consts::ARCH.to_owned(),
            joined_at: file.joined_at.unwrap_or(self.started_at),
            started_at: self.started_at,
            rest: self.fleet_facts(),
        };
        if last == Some(&facts) && !self.facts_outdated {
            return;
        }
        self.facts_version = wall_clock().as_millis().max(self.facts_version.saturating_add(1));
        facts.version = self.facts_version;
        self.facts_outdated = false;
        match SignedFacts::sign(&facts, &self.parts.key) {
            Ok(signed) => {
                self.facts_problem = None;
                let now = self.now();
                self.parts.gossip.set_own_facts(now, &signed);
            }
            Err(error) => self.facts_problem = Some(error.to_string()),
        }
    }

    pub(crate) fn living(&self) -> Vec<NodeId> {
        let me = self.me();
        self.parts
            .gossip
            .statuses()
            .into_iter()
            .filter(|(node, (status, _))| *node != me && *status == Status::Alive)
            .map(|(node, _)| node)
            .collect()
    }

    /// The status of a member. If an old member has not answered since this agent started, it is missing, not
    /// booting.
    pub(crate) fn status_of(&self, node: NodeId) -> Option<Status> {
        let status = self.parts.gossip.status(node)?;
        if self.awaited_restarts.contains(&node) {
            return Some(Status::Suspect);
        }
        let is_missing = status == Status::Booting
            && self.known_before.contains(&node)
            && self.now() >= Moment::at(MISSING_AFTER);
        Some(if is_missing { Status::Failed } else { status })
    }

    pub(crate) fn members(&self) -> Vec<Member> {
        self.members_where(|_| true)
    }

    pub(crate) fn members_where(&self, is_wanted: impl Fn(NodeId) -> bool) -> Vec<Member> {
        let admissions = &self.document_members().members;
        let names: BTreeMap<NodeId, Name> =
            admissions.iter().map(|(node, admission)| (*node, admission.name.clone())).collect();
        let report = self.parts.mesh.report();
        let (me, now) = (self.me(), self.now());
        let statuses = self.parts.gossip.statuses();
        let computers = self.computers();
        let mut members: Vec<Member> = admissions
            .iter()
            .filter(|(node, _)| is_wanted(**node))
            .map(|(node, admission)| {
                let route = report.route(*node);
                let facts = self.parts.gossip.facts(*node);
                let since = statuses.get(node).map(|(_, since)| now.since(*since));
                let observed = ObservedMember {
                    status: if *node == me { Some(Status::Alive) } else { self.status_of(*node) },
                    facts,
                    restarting_for: since.filter(|_| facts.is_some_and(is_restarting)),
                    last_seen_at: self.contacts.lost_at(*node),
                    via: route.map(|route| route.first_hop).filter(|hop| hop != node),
                    rtt_ms: route.map(|route| route.rtt_ms),
                };
                let admitted = AdmittedMember {
                    name: admission.name.clone(),
                    endpoints: admission.endpoints.clone(),
                    added_at: admission.added_at,
                    role: admission.role,
                };
                let cluster = &self.parts.genesis.name;
                let member = Member {
                    ipv4: self.document_members().ipv4.members.get(node).copied(),
                    inside: computers
                        .host_of(*node)
                        .and_then(|host| Some(admissions.get(&host)?.name.clone())),
                    stand_in: self.committed.stand_ins.contains(node),
                    drained: self.committed.drained.contains(node),
                    ..member_overview::member(*node, cluster, &admitted, &observed, &names)
                };
                match self.staged.workers.get(node).cloned() {
                    Some(Description { compute_type, server_type, labels }) => {
                        let joined_at = admission.added_at;
                        Member { compute_type, server_type, labels, joined_at, ..member }
                    }
                    None => member,
                }
            })
            .collect();
        members.sort_by(|left, right| left.name.cmp(&right.name));
        members
    }

    pub(crate) fn member_count(&self) -> MemberCount {
        let members = self.members();
        let count =
            |status: Status| members.iter().filter(|member| member.status == status).count();
        let (alive, failed) = (count(Status::Alive), count(Status::Failed));
        MemberCount { all: members.len(), alive, failed }
    }

    /// Admits a key and returns endpoints of up to `peers_max` members. A repeated request gets the same
    /// answer.
    pub(crate) fn admit(
        &mut self,
        request: &AdmitRequest,
        ticket_use: Vec<FieldChange>,
        peers_max: usize,
        reply: ReplySender<BootstrapInfo>,
    ) {
        let withdrawn = request.request_id.and_then(|request_id| self.withdrawn(request_id));
        if let Some(refusal) = withdrawn.or_else(|| self.role_conflict(request)) {
            let _ = reply.send(Err(refusal));
            return;
        }
        let (admissions, is_self_named) =
            (&self.document_members().members, !ticket_use.is_empty());
        let name = match admissions.get(&request.node) {
            Some(known) => known.name.clone(),
            None => member_overview::free_name(&request.name, &|name| {
                // Files may name a former full member, and must not give its apps to whoever has a ticket.
                let is_reserved = |gone: &MemberRecord| {
                    is_self_named
                        && request.role.is_worker()
                        && !gone.role.is_worker()
                        && gone.name == *name
                };
                // Commands accept a name or an id, so this name would attract another member's commands.
                let is_other_id = |id: &NodeId| {
                    name.as_str().len() >= ID_PREFIX_LENGTH_MIN
                        && id.to_string().starts_with(name.as_str())
                };
                admissions.values().any(|admission| admission.name == *name)
                    || admissions.keys().any(is_other_id)
                    || self.document_members().evicted.values().any(is_reserved)
            }),
        };
        let mut changes = ticket_use;
        let record = fields::member(request.node);
        if admissions.contains_key(&request.node) {
            changes.push(record.endpoints().set(&request.endpoints));
        } else {
            // Eviction notices tell the admissions of a key apart by this time, so it must increase.
            let mut added_at = wall_clock();
            if let Some(earlier) = self.document_members().evicted.get(&request.node) {
                added_at = added_at.max(earlier.added_at.after(Duration::from_millis(1)));
            }
            let mut admission = json!({
                "name": name,
                "role": request.role,
                "added_at": added_at,
                "added_by": self.me(),
                "endpoints": request.endpoints,
            });
            if let Some(address) = self.document_members().ipv4.free_address(request.node) {
                admission["ipv4"] = json!(address);
            }
            if let Some(request_id) = request.request_id {
                admission["request_id"] = json!(request_id);
            }
            changes.push(FieldChange::Set { path: record.path().clone(), value: admission });
        }
        if let Some(request_id) = request.request_id {
            changes.push(fields::machine(request_id).node().set(&Some(request.node)));
        }
        let bootstrap = self.bootstrap(name.clone(), peers_max);
        let note = format!("admit {name}");
        self.write(
            &note,
            &changes,
            Box::new(move |_, outcome| {
                let _ = reply.send(outcome.map(|()| bootstrap));
            }),
        );
    }

    /// A key keeps its role: that of a full member can write for ever, and that of a worker was less guarded.
    fn role_conflict(&self, request: &AdmitRequest) -> Option<AgentError> {
        let DocumentMembers { members, evicted, .. } = self.document_members();
        let known = members.get(&request.node).or_else(|| evicted.get(&request.node));
        if let Some(MemberRecord { name, stolen: true, .. }) = known {
            return Some(AgentError::Conflict(format!(
                "this is the key of {name}, which was stolen: install the machine anew, or run `raptor clean` \
                 on it"
            )));
        }
        let was_full = self.parts.document.is_admitted(request.node);
        let role = if was_full { Role::Full } else { known?.role };
        let name = known.map_or(&request.name, |known| &known.name);
        let kind = if role.is_worker() { "worker" } else { "full member" };
        (role != request.role).then(|| {
            AgentError::Conflict(format!(
                "{name} has the key of a {kind}, and another role needs a new key: run `raptor clean` on it \
                 and add it again, or keep its role with `--role {role}`"
            ))
        })
    }

    /// Records on which machines `evicted` may have put data that it could not report. A later removal of such a
    /// machine then checks its disk.
    fn unknown_data_marks(&self, evicted: &Member) -> Vec<FieldChange> {
        let records = &self.committed;
        let limits = FleetLimits::deserialize(&records.config["fleet"]).unwrap_or_default();
        let is_unreachable = may_run_unseen(evicted.id, evicted.status, &records.machines);
        let since = self.statuses().get(&evicted.id).map_or(self.now(), |(_, since)| *since);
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

    /// Evicts a member: removes its key from the document and informs it.
    pub(crate) fn evict(&mut self, name_or_id: &str, reply: ReplySender<Member>) {
        let member = match self.check_full_role().and_then(|()| self.find(name_or_id)) {
            Ok(member) => member,
            Err(error) => {
                let _ = reply.send(Err(error));
                return;
            }
        };
        // It is contacted a little longer, so that it learns about it from the document.
        if member.id != self.me() {
            self.recently_evicted.insert(member.id, self.now() + EVICTION_GRACE);
        }
        let record = fields::member(member.id);
        let mut changes = vec![record.evicted().set(&true)];
        if let Some(admission) = self.admission_of(member.id) {
            let value = admission.sign_eviction(&self.parts.key);
            changes.push(FieldChange::Set { path: record.path().join(EVICTION_PROOF), value });
        }
        // Its facts go with it, but a later `destroy` must know who runs inside its machine.
        if let Some((machine, guests)) =
            self.computers().unrecorded_guests(member.id, &self.committed.machines)
        {
            changes.push(fields::machine(machine).guests().set(&guests));
        }
        changes.extend(self.unknown_data_marks(&member));
        let note = format!("evict {}", member.name);
        self.write(
            &note,
            &changes,
            Box::new(move |core, outcome| {
                // Best effort: the others refuse it in any case.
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
        request: &[u8],
    ) {
        let me = self.me();
        let made_here = |ticket: &TicketRecord| ticket.key == invitation && ticket.created_by == me;
        let ticket = self.staged.tickets.iter().find(|(_, ticket)| made_here(ticket));
        let Some((id, ticket)) = ticket.map(|(id, ticket)| (id.clone(), ticket.clone())) else {
            let refusal = JoinRefusal::Other("the ticket was revoked".to_owned());
            return self.refuse_join_request(join_request, refusal);
        };
        if let Some(TicketCheck { newcomer }) = TicketCheck::read(request) {
            let known =
                newcomer.is_some_and(|node| self.document_members().members.contains_key(&node));
            let fault = member_overview::ticket_fault(&ticket, wall_clock()).filter(|_| !known);
            let answer =
                fault.map(JoinRefusal::Other).map_or(JoinResponse::Holds, JoinResponse::Refused);
            return self.answer_join_request(join_request, &answer);
        }
        let asked = match JoinRequest::read(request, &self.parts.genesis.cluster_id(), invitation) {
            Ok(asked) => asked,
            Err(refusal) => return self.refuse_join_request(join_request, refusal),
        };
        let known = self.document_members().members.contains_key(&asked.node);
        if let Some(why) = member_overview::ticket_fault(&ticket, wall_clock()).filter(|_| !known) {
            return self.refuse_join_request(join_request, JoinRefusal::Other(why));
        }
        let uses_left = ticket.uses_left.saturating_sub(1);
        let used = fields::ticket(&id).uses_left().set(&uses_left);
        let ticket_use = if known { Vec::new() } else { vec![used] };
        let admit = AdmitRequest {
            node: asked.node,
            name: asked.name,
            role: ticket.role,
            endpoints: asked.endpoints,
            request_id: None,
        };
        let (reply, answer) = tokio::sync::oneshot::channel();
        self.admit(&admit, ticket_use, JOIN_PEERS_MAX, reply);
        let inbox = self.inbox.clone();
        spawn(async move {
            let answer = match answer.await {
                Ok(Ok(bootstrap)) => JoinResponse::Admitted(bootstrap),
                Ok(Err(error)) => JoinResponse::Refused(JoinRefusal::Other(error.to_string())),
                Err(_) => return,
            };
            let _ = inbox.send(CoreEvent::JoinDecided(join_request, answer)).await;
        });
    }

    fn refuse_join_request(&mut self, join_request: JoinRequestId, refusal: JoinRefusal) {
        self.answer_join_request(join_request, &JoinResponse::Refused(refusal));
    }

    pub(crate) fn answer_join_request(
        &mut self,
        join_request: JoinRequestId,
        answer: &JoinResponse,
    ) {
        let now = self.now();
        self.parts.mesh.answer_join(now, join_request, answer.write());
        self.flush_mesh();
    }
}

#[derive(Debug)]
pub(crate) struct LeaveState {
    why: StopReason,
    leave: bool,
    /// True if a signal started it.
    is_signalled: bool,
    deadline: Moment,
    /// The agent stays until then, even if everything has been passed on.
    earliest_stop: Moment,
    check_at: Moment,
    /// Neighbours that still need everybody's facts. They get the document first, because they drop facts
    /// about members that it does not name.
    unconfirmed: BTreeSet<NodeId>,
}

/// The graceful leave. Before the goodbyes the machine passes on what it knows, because a member that
/// joined through it may know no other.
impl Core {
    /// Leaves once each neighbour has all members, their endpoints and the document.
    pub(crate) fn leave(&mut self, why: StopReason, leave: bool) {
        if let Some(leaving) = &mut self.leaving {
            leaving.leave |= leave;
            if why == StopReason::Evicted || leaving.why == StopReason::Restart {
                leaving.why = why;
            }
            return;
        }
        let now = self.now();
        let (unconfirmed, deadline) = (self.neighbours(), now + HAND_OVER_TIMEOUT);
        let neighbours = unconfirmed.clone();
        let must_release = why == StopReason::Evicted && self.is_last_grantor(&neighbours);
        self.leaving = Some(LeaveState {
            why,
            leave,
            is_signalled: false,
            deadline,
            earliest_stop: if must_release { now + LEASE_RELEASE_TIME } else { now },
            check_at: now,
            unconfirmed,
        });
        // The neighbours also get the facts about the restart.
        self.publish_facts();
        for node in neighbours {
            self.sync_with(node);
        }
        self.check_leave();
    }

    /// Returns whether only this member can still release the lease of a neighbour. Without a release, the
    /// lease would expire, and the neighbour would kill its healthy tasks.
    fn is_last_grantor(&self, neighbours: &BTreeSet<NodeId>) -> bool {
        let members = &self.document_members().members;
        let is_unreachable = |node| {
            node != self.me()
                && members.contains_key(&node)
                && self.status_of(node) != Some(Status::Alive)
        };

        let mut leases = self.committed.apps.values().flat_map(|app| app.possible_grantors());
        leases.any(|(owner, grantors)| {
            neighbours.contains(&owner)
                && grantors.all().any(|node| node == self.me())
                && grantors.all().any(is_unreachable)
        })
    }

    /// Handles a signal: the first one leaves gracefully, the second one stops at once.
    pub fn end(&mut self) {
        self.leave(StopReason::Asked, false);
        let Some(leaving) = &mut self.leaving else { return };
        if std::mem::replace(&mut leaving.is_signalled, true) {
            let (why, leave) = (leaving.why, leaving.leave);
            self.stop(why, leave);
        }
    }

    pub(crate) fn is_evicted(&self) -> bool {
        self.leaving.as_ref().is_some_and(|leaving| leaving.why == StopReason::Evicted)
    }

    /// True if the machine's init system will start the agent again, now or at the next boot. No init system
    /// does that for machines that are processes.
    pub(crate) fn announces_restart(&self) -> bool {
        let leaving = self.leaving.as_ref();
        leaving.is_some_and(|leaving| leaving.why == StopReason::Asked && !leaving.leave)
            && !self.parts.file.description.is_local()
    }

    pub(crate) fn exchanged(&mut self, node: NodeId) {
        self.exchanging.remove(&node);
        if !self.syncing.contains_key(&node) {
            self.send_last_facts(node);
        }
    }

    /// Sends everybody's facts to a neighbour that has the document, if this machine is leaving. A running
    /// exchange only covers what was known when it began, so this waits for its end.
    pub(crate) fn send_last_facts(&mut self, node: NodeId) {
        let is_free = !self.exchanging.contains(&node);
        let leaving = self.leaving.as_mut().filter(|_| is_free);
        if leaving.is_some_and(|leaving| leaving.unconfirmed.remove(&node)) {
            self.exchange_with(node);
        }
    }

    pub(crate) fn leave_check(&self) -> Option<Moment> {
        self.leaving.as_ref().filter(|_| self.stopping.is_none()).map(|leaving| leaving.check_at)
    }

    /// Stops if everything was passed on or the time is over. Neighbours that have left are ignored.
    pub(crate) fn check_leave(&mut self) {
        let Some(leaving) = self.leaving.as_ref().filter(|_| self.stopping.is_none()) else {
            return;
        };
        let now = self.now();
        let is_busy = |node: &NodeId| {
            self.exchanging.contains(node)
                || self.syncing.contains_key(node)
                || self.pushing.contains(node)
        };
        let is_done = self.pending.is_empty() && !self.neighbours().iter().any(is_busy);
        let (why, leave) = (leaving.why, leaving.leave);
        if now >= leaving.earliest_stop && (is_done || now >= leaving.deadline) {
            self.stop(why, leave);
        } else if let Some(leaving) = &mut self.leaving {
            leaving.check_at = now + LEAVE_POLL_INTERVAL;
        }
    }

    /// Members with a link to this one.
    pub(crate) fn neighbours(&self) -> BTreeSet<NodeId> {
        self.parts.mesh.neighbours().collect()
    }
}

/// One run of an agent. Each run publishes a random id in its facts, so that two machines with the same key,
/// such as a disk and its copy, detect each other.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentInstance {
    id: u64,
    /// True if it runs on the machine that was admitted, judged by the hardware.
    is_original: bool,
    /// Id of another run with the same key, if one was seen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    answers: Option<u64>,
}

impl AgentInstance {
    pub fn new(id: u64, is_original: bool) -> Self {
        Self { id, is_original, answers: None }
    }

    /// Records another run with the same key. Returns true if that run has answered this one: then it is
    /// running, and one of the two must stop. Both always answer, whichever sees the other first.
    fn meet(&mut self, other: &Self) -> bool {
        self.answers = Some(other.id);
        other.answers == Some(self.id)
    }

    /// True if this run keeps the key. Both runs get the same result: the admitted machine wins, otherwise
    /// the one that has run longer.
    fn outranks(&self, started_at: Timestamp, other: &Self, others_start: Timestamp) -> bool {
        let rank = |instance: &Self, start| (instance.is_original, Reverse(start), instance.id);
        rank(self, started_at) > rank(other, others_start)
    }
}

impl Core {
    /// Handles facts with this machine's key that this run did not publish last.
    pub(crate) fn meet_own_facts(&mut self, facts: &Facts) {
        let instance =
            facts.rest.get(INSTANCE).cloned().map(serde_json::from_value::<AgentInstance>);
        let other = instance.and_then(Result::ok).filter(|other| other.id != self.instance.id);
        let answered = self.instance.answers;
        // Earlier runs of this machine never answer.
        if let Some(other) = other.filter(|other| self.instance.meet(other)) {
            if !self.instance.outranks(self.started_at, &other, facts.started_at) {
                tracing::warn!("another machine uses the same key and keeps it; this one stops");
                return self.stop(StopReason::Copied, false);
            }
            if !std::mem::replace(&mut self.is_copied, true) {
                tracing::warn!("another machine uses the same key and must stop");
            }
        }
        // The members keep the latest facts only, and the other machine has to read this one's answer.
        // Versions are milliseconds, so both runs can publish the same one. The members then keep whichever
        // came first, and this run must publish again too.
        if facts.version >= self.facts_version || self.instance.answers != answered {
            self.facts_version = self.facts_version.max(facts.version);
            self.facts_outdated = true;
            self.refresh_soon();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_agents_with_the_same_key_agree_which_one_keeps_running() {
        let (early, late) = (Timestamp::from_millis(1), Timestamp::from_millis(2));
        let runs = [
            (AgentInstance::new(1, true), late),
            (AgentInstance::new(2, false), early),
            (AgentInstance::new(4, false), late),
            (AgentInstance::new(3, false), late),
        ];
        for (index, (winner, start)) in runs.iter().enumerate() {
            for (loser, others_start) in &runs[index + 1..] {
                assert!(winner.outranks(*start, loser, *others_start));
                assert!(!loser.outranks(*others_start, winner, *start));
            }
        }
    }

    #[test]
    fn two_agents_with_the_same_key_detect_each_other_in_any_order() {
        for first in [0, 1] {
            let mut runs = [AgentInstance::new(1, true), AgentInstance::new(2, false)];
            let mut has_answer = [false, false];
            for turn in 0..4 {
                let hearer = (first + turn) % 2;
                let facts = runs[1 - hearer].clone();
                has_answer[hearer] |= runs[hearer].meet(&facts);
            }
            assert_eq!(has_answer, [true, true]);
        }
    }
}
