//! Applies the document's members to mesh, gossip and streams; admits and evicts members.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use raptor_api::member_overview::{self, AdmittedMember, ObservedMember};
use raptor_api::{AdmitRequest, BootstrapInfo, MemberCount};
use raptor_mesh::{JoinRequestId, Peer};
use raptor_model::{
    Facts, FieldChange, FieldPath, Member, Moment, Name, NodeId, Role, SignedFacts, Status,
};
use raptor_store::document::{MACHINES, MEMBERS, TicketRecord};
use raptor_sys::clock::wall_clock;
use serde_json::{Value, json};

use crate::PROTOCOL;
use crate::core::bootstrap_peers::JOIN_PEERS_MAX;
use crate::core::commands::ticket_path;
use crate::core::fleet::is_restarting;
use crate::core::{Core, CoreEvent, StopReason};
use crate::handle::ReplySender;
use crate::join::{JoinRequest, JoinResponse, TicketCheck};

/// How long members still talk to an evicted member. It has to learn of the eviction, and to send everybody's
/// facts to its neighbours, which may know no other member. It usually leaves within a second.
const FAREWELL: Duration = Duration::from_secs(10);

/// How long after the start an old member may take to answer.
const MISSING_AFTER: Duration = Duration::from_secs(10);

/// Limit of addresses that are tried for one member.
const PEER_ENDPOINTS_MAX: usize = 24;

impl Core {
    /// Updates mesh, gossip and streams with the members and their facts.
    pub(super) fn refresh_members(&mut self) {
        let now = self.now();
        let me = self.me();
        let document = self.document_members();
        if document.evicted.contains_key(&me) {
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
            // were named when this machine joined.
            for peer in &self.parts.file.peers {
                roles.entry(peer.id).or_insert(Role::Full);
                peers.entry(peer.id).or_default();
            }
            roles.insert(me, Role::Full);
        }
        self.introduced.retain(|node, until| *until > now && !evicted.contains(node));
        for (node, until) in &self.introduced {
            roles.entry(*node).or_insert(Role::Full);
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
        self.recently_evicted.retain(|_, until| *until > now);
        for (node, until) in &self.recently_evicted {
            roles.entry(*node).or_insert(Role::Worker);
            peers.entry(*node).or_default();
            self.refresh_at = Some(self.refresh_at.map_or(*until, |due| due.min(*until)));
        }
        self.publish_facts();
        self.update_peer_cache();
        self.parts.gossip.set_members(now, &roles.keys().copied().collect());
        self.publish_names();
        let peers = peers.into_iter().map(|(id, announced)| self.peer(id, &announced)).collect();
        self.parts.mesh.set_parent(now, self.parent());
        self.parts.mesh.set_peers(now, peers);
        self.parts.mesh.set_invitations(invitations);
        self.parts.directory.replace(roles);
        self.parts.streams.drop_untrusted();
        self.refresh_interface();
        self.refresh_secrets();
        self.refresh_backups();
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
        let (neighbours, until) = (self.neighbours(), self.now() + FAREWELL);
        let leaving = leaving.into_iter().filter(|node| neighbours.contains(node));
        self.recently_evicted.extend(leaving.map(|node| (node, until)));
    }

    /// The ticket keys that may request to join here. Only the member that created a ticket accepts it,
    /// because only that one can count its uses. A used ticket is still answered, either with an error or
    /// with the same admission again.
    fn invitations(&self) -> BTreeSet<NodeId> {
        let (me, wall) = (self.me(), wall_clock());
        let tickets = self.document_members().tickets.values();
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
    pub(super) fn parent(&self) -> Option<NodeId> {
        let me = self.me();
        self.parts.pin.parent_among(&self.document_members().members).filter(|parent| *parent != me)
    }

    /// Publishes this machine's facts if they changed.
    pub(super) fn publish_facts(&mut self) {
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
            link_mode: self.parts.pin.link_mode,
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

    /// Members that answer, without this one.
    pub(super) fn living(&self) -> Vec<NodeId> {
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
    fn status_of(&self, node: NodeId) -> Option<Status> {
        let status = self.parts.gossip.status(node)?;
        let is_missing = status == Status::Booting
            && self.known_before.contains(&node)
            && self.now() >= Moment::at(MISSING_AFTER);
        Some(if is_missing { Status::Failed } else { status })
    }

    /// All members by name, as `raptor members` shows them.
    pub(super) fn members(&self) -> Vec<Member> {
        let admissions = &self.document_members().members;
        let names: BTreeMap<NodeId, Name> =
            admissions.iter().map(|(node, admission)| (*node, admission.name.clone())).collect();
        let report = self.parts.mesh.report();
        let (me, now) = (self.me(), self.now());
        let statuses = self.parts.gossip.statuses();
        let mut members: Vec<Member> = admissions
            .iter()
            .map(|(node, admission)| {
                let route = report.route(*node);
                let facts = self.parts.gossip.facts(*node);
                let since = statuses.get(node).map(|(_, since)| now.since(*since));
                let observed = ObservedMember {
                    status: if *node == me { Some(Status::Alive) } else { self.status_of(*node) },
                    facts,
                    restarting_for: since.filter(|_| facts.is_some_and(is_restarting)),
                    via: route.map(|route| route.first_hop).filter(|hop| hop != node),
                    rtt_ms: route.map(|route| route.rtt_ms),
                };
                let admitted = AdmittedMember {
                    name: admission.name.clone(),
                    endpoints: admission.endpoints.clone(),
                    added_at: admission.added_at,
                };
                member_overview::member(
                    *node,
                    &self.parts.genesis.name,
                    &admitted,
                    &observed,
                    &names,
                )
            })
            .collect();
        members.sort_by(|left, right| left.name.cmp(&right.name));
        members
    }

    /// How many members this one sees.
    pub(super) fn member_count(&self) -> MemberCount {
        let members = self.members();
        let count =
            |status: Status| members.iter().filter(|member| member.status == status).count();
        let (alive, failed) = (count(Status::Alive), count(Status::Failed));
        MemberCount { all: members.len(), alive, failed }
    }

    /// Admits a key and returns endpoints of up to `peers_max` members. A repeated request gets the same
    /// answer.
    pub(super) fn admit(
        &mut self,
        request: &AdmitRequest,
        extra: Vec<FieldChange>,
        peers_max: usize,
        reply: ReplySender<BootstrapInfo>,
    ) {
        if let Some(withdrawn) =
            request.request_id.and_then(|request_id| self.withdrawn(request_id))
        {
            let _ = reply.send(Err(withdrawn));
            return;
        }
        let admissions = &self.document_members().members;
        let name = match admissions.get(&request.node) {
            Some(known) => known.name.clone(),
            None => member_overview::free_name(&request.name, &|name| {
                admissions.values().any(|admission| admission.name == *name)
            }),
        };
        let mut changes = extra;
        let mut set =
            |path: FieldPath, value: Value| changes.push(FieldChange::Set { path, value });
        if admissions.contains_key(&request.node) {
            set(member_path(request.node).join("endpoints"), json!(request.endpoints));
        } else {
            let mut admission = json!({
                "name": name,
                "role": request.role,
                "added_at": wall_clock(),
                "added_by": self.me(),
                "endpoints": request.endpoints,
            });
            if let Some(request_id) = request.request_id {
                admission["request_id"] = json!(request_id);
            }
            set(member_path(request.node), admission);
        }
        if let Some(request_id) = request.request_id {
            let machine = FieldPath::root().join(MACHINES).join(request_id.to_string());
            set(machine.join("node"), json!(request.node));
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

    /// Evicts a member: removes its key from the document and informs it.
    pub(super) fn evict(&mut self, word: &str, reply: ReplySender<Member>) {
        let members = self.members();
        let member = match member_overview::find(&members, word) {
            Ok(member) => member.clone(),
            Err(error) => {
                let _ = reply.send(Err(error));
                return;
            }
        };
        // It is contacted a little longer, so that it learns about it from the document.
        if member.id != self.me() {
            self.recently_evicted.insert(member.id, self.now() + FAREWELL);
        }
        let changes =
            [FieldChange::Set { path: member_path(member.id).join("evicted"), value: json!(true) }];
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

    /// Handles a join request with a ticket's key.
    pub(super) fn handle_join_request(
        &mut self,
        join_request: JoinRequestId,
        invitation: NodeId,
        request: &[u8],
    ) {
        let me = self.me();
        let made_here = |ticket: &TicketRecord| ticket.key == invitation && ticket.created_by == me;
        let ticket = self.document_members().tickets.iter().find(|(_, ticket)| made_here(ticket));
        let Some((id, ticket)) = ticket.map(|(id, ticket)| (id.clone(), ticket.clone())) else {
            return self.refuse_join_request(join_request, "the ticket was revoked");
        };
        if let Some(TicketCheck { newcomer }) = TicketCheck::read(request) {
            let known =
                newcomer.is_some_and(|node| self.document_members().members.contains_key(&node));
            let fault = member_overview::ticket_fault(&ticket, wall_clock()).filter(|_| !known);
            let answer = fault.map_or(JoinResponse::Holds, JoinResponse::Refused);
            return self.answer_join_request(join_request, &answer);
        }
        let asked = match JoinRequest::read(request, &self.parts.genesis.cluster_id(), invitation) {
            Ok(asked) => asked,
            Err(error) => return self.refuse_join_request(join_request, &error.to_string()),
        };
        let known = self.document_members().members.contains_key(&asked.node);
        if let Some(why) = member_overview::ticket_fault(&ticket, wall_clock()).filter(|_| !known) {
            return self.refuse_join_request(join_request, &why);
        }
        let path = ticket_path(&id).join("uses_left");
        let used = FieldChange::Set { path, value: json!(ticket.uses_left.saturating_sub(1)) };
        let extra = if known { Vec::new() } else { vec![used] };
        let admit = AdmitRequest {
            node: asked.node,
            name: asked.name,
            role: Role::Full,
            endpoints: asked.endpoints,
            request_id: None,
        };
        let (reply, answer) = tokio::sync::oneshot::channel();
        self.admit(&admit, extra, JOIN_PEERS_MAX, reply);
        let inbox = self.inbox.clone();
        tokio::spawn(async move {
            let answer = match answer.await {
                Ok(Ok(bootstrap)) => JoinResponse::Admitted(bootstrap),
                Ok(Err(error)) => JoinResponse::Refused(error.to_string()),
                Err(_) => return,
            };
            let _ = inbox.send(CoreEvent::JoinDecided(join_request, answer)).await;
        });
    }

    fn refuse_join_request(&mut self, join_request: JoinRequestId, why: &str) {
        self.answer_join_request(join_request, &JoinResponse::Refused(why.to_owned()));
    }

    pub(super) fn answer_join_request(
        &mut self,
        join_request: JoinRequestId,
        answer: &JoinResponse,
    ) {
        let now = self.now();
        self.parts.mesh.answer_join(now, join_request, answer.write());
        self.flush_mesh();
    }
}

fn member_path(node: NodeId) -> FieldPath {
    FieldPath::root().join(MEMBERS).join(node.to_string())
}
