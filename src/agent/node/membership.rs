//! Manages who is a member of the cluster.
//!
//! This module applies the document's member list to the mesh, gossip and streams. It also admits
//! and evicts members, leaves gracefully, and detects a second machine with this machine's key.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use raptor_api::{AdmitRequest, AgentError, BootstrapInfo, MemberCount};
use raptor_machines::join::{JoinRejection, JoinRequest, JoinResponse, TicketCheck};
use raptor_mesh::{JoinRequestId, Peer};
use raptor_model::label::ID_PREFIX_LENGTH_MIN;
use raptor_model::{
    Facts, FieldChange, FleetLimits, Member, MemberRecord, Moment, Name, NodeId, PROTOCOL, Purpose,
    Role, SignedFacts, Status, TicketRecord, Timestamp,
};
use raptor_planner::member_overview::{AdmittedMember, ObservedMember};
use raptor_planner::services::evacuation::{UnreachableMember, may_run_unseen};
use raptor_planner::{fields, member_overview};
use raptor_sys::clock::wall_clock;
use raptor_sys::task::spawn;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::cluster::document::{DocumentMembers, MemberSelectionAttributes};
use crate::cluster::faults::Subsystem;
use crate::cluster::handle::ReplySender;
use crate::node::endpoints::JOIN_PEERS_MAX;
use crate::node::eviction_notice::{self, Admission, EVICTION_PROOF_FIELD};
use crate::node::fleet::is_restarting;
use crate::node::introduction::{
    ADMISSION_PROOF_FIELD, Introduced, own_introduction, sign_admission,
};
use crate::node::{Core, CoreEvent, StopReason};

/// How long members keep talking to a member after its eviction. In that time, the evicted member
/// learns of its eviction, and hands the gossip facts of all members to its neighbours, which may
/// know no other member. It usually leaves within a second.
const EVICTION_GRACE: Duration = Duration::from_secs(10);

/// How long after this agent's start a previously known member may take to respond before it counts
/// as failed.
const MISSING_AFTER: Duration = Duration::from_secs(10);

const PEER_ENDPOINTS_MAX: usize = 24;

/// How long a leaving agent may take to hand its state to its neighbours. The time is short because
/// a machine that is being destroyed is soon killed. Unit tests get longer, because they run many
/// agents in one process.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 8 } else { 2 });

/// How long an evicted member keeps running if it is the last reachable grantor of a volume's
/// lease. The time is longer than the interval between the owner's requests, and shorter than
/// [`EVICTION_GRACE`].
const LEASE_RELEASE_TIME: Duration = Duration::from_secs(7);

const LEAVE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The key in a member's facts that holds its [`AgentInstance`].
pub(super) const AGENT_INSTANCE_KEY: &str = "instance";

/// The key in a member's facts that is set if [`Member::is_rootless`] is true.
const ROOTLESS: &str = "rootless";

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
        let evicted =
            self.introduced.iter().filter(|(node, trust)| trust.is_evicted(**node, document));
        let evicted: BTreeSet<NodeId> = evicted.map(|(node, _)| *node).collect();
        let introduction = own_introduction(me, document);
        let invitations = self.invitations();
        if !admissions.contains_key(&me) {
            // Without the document, or without our own admission in it, the only known members are
            // those that were named when this machine joined. Their roles are unknown, so they get
            // the least rights.
            for peer in &self.parts.file.peers {
                roles.entry(peer.id).or_insert(Role::Worker);
                peers.entry(peer.id).or_default();
            }
            roles.insert(me, Role::Full);
        }

        self.introduced.retain(|node, trust| trust.until > now && !evicted.contains(node));
        for (node, Introduced { until, .. }) in &self.introduced {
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
        recent.retain(|node, until| {
            *until > now && evicted.get(node).is_none_or(|member| !member.stolen)
        });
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
        self.parts.mesh.set_parent(now, self.leaf_parent());
        self.parts.mesh.set_peers(now, peers);
        self.parts.mesh.set_invitations(invitations);
        self.parts.mesh.set_introduction(introduction);
        let notices = eviction_notice::notices(&self.committed.admissions.evicted);
        self.parts.mesh.set_eviction_notices(notices);
        self.publish_workers();
        self.parts.gossip.set_workers(self.staged.workers.keys().copied());
        let flapping = self.members_with_fault_in(&[Subsystem::Flapping]);
        self.parts.gossip.set_flapping_members(&flapping);
        self.parts.peer_table.replace(roles);
        self.parts.streams.drop_untrusted();

        self.refresh_interface();
        self.publish_dns_zone();
        self.correct_ipv4_addresses();
        self.refresh_secrets();
        self.record_module_data();
        self.record_engines();
        self.convert_document();
        self.record_upgrade_restarts();
        self.drain_outputs();
    }

    /// Starts [`EVICTION_GRACE`] for each neighbour that has just been evicted, so that this member
    /// stays in contact with it for that time.
    fn keep_evicted_neighbours(&mut self) {
        let is_new = |node: &NodeId| {
            // Gossip forgets a member after its grace period, so the period does not start twice.
            self.parts.gossip.status(*node).is_some() && !self.recently_evicted.contains_key(node)
        };
        let evicted = self.document_members().evicted.keys().copied();
        let leaving: Vec<NodeId> = evicted.filter(is_new).collect();
        if leaving.is_empty() {
            return;
        }

        let neighbours = self.neighbours();
        let until = self.now() + EVICTION_GRACE;
        let leaving = leaving.into_iter().filter(|node| neighbours.contains(node));
        self.recently_evicted.extend(leaving.map(|node| (node, until)));
    }

    /// Returns the public keys of the tickets that this member accepts join requests for.
    ///
    /// Only the issuer accepts a ticket, because only the issuer can count its uses. A used-up
    /// ticket still gets a response, which is either an error or the same admission again.
    fn invitations(&self) -> BTreeSet<NodeId> {
        let me = self.me();
        let wall = wall_clock();
        let tickets = self.staged.tickets.values();
        tickets
            .filter(|ticket| ticket.created_by == me && ticket.expires_at >= wall)
            .map(|ticket| ticket.key)
            .collect()
    }

    /// Describes a member for the mesh. The endpoints from its facts come before those in
    /// `announced` and the cache.
    fn peer(&self, id: NodeId, announced: &[SocketAddr]) -> Peer {
        let facts = self.parts.gossip.facts(id);
        let mut endpoints = facts.map_or_default(|facts| facts.endpoints.clone());
        let saved_endpoints = self.parts.saved_endpoints.get(&id);
        for endpoint in announced.iter().chain(saved_endpoints.into_iter().flatten()) {
            if !endpoints.contains(endpoint) {
                endpoints.push(*endpoint);
            }
        }
        endpoints.truncate(PEER_ENDPOINTS_MAX);
        let gone = matches!(self.parts.gossip.status(id), Some(Status::Failed | Status::Left));
        let link_mode = facts.map_or_default(|facts| facts.link_mode);
        Peer { id, endpoints, alive: !gone, link_mode }
    }

    /// Returns the only member that this machine links to in the link mode `leaf`. It is never this
    /// machine itself.
    pub(crate) fn leaf_parent(&self) -> Option<NodeId> {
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
            build: raptor_model::RELEASE_VERSION.to_owned(),
            protocol: PROTOCOL,
            compute_type: description.compute_type.clone(),
            server_type: description.server_type.clone(),
            labels: description.labels.clone(),
            endpoints: self.endpoints(),
            nat: self.endpoint_tracker.kind,
            link_mode: self.parts.link_policy.link_mode,
            parent: self.leaf_parent(),
            ssh_port: description.ssh_port,
            ssh_user: description.ssh_user.clone(),
            os: self.os.clone(),
            arch: std::env::consts::ARCH.to_owned(),
            joined_at: file.joined_at.unwrap_or(self.started_at),
            started_at: self.started_at,
            rest: self.fleet_facts(),
        };
        if self.parts.host.has_firewall()
            && !self.shares_host()
            && !rustix::process::geteuid().is_root()
        {
            facts.rest.insert(ROOTLESS.to_owned(), true.into());
        }
        facts.rest.extend(self.link_local_facts());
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

    /// Returns the other members that gossip considers alive.
    pub(crate) fn other_alive_members(&self) -> Vec<NodeId> {
        let me = self.me();
        self.parts
            .gossip
            .statuses()
            .into_iter()
            .filter(|(node, (status, _))| *node != me && *status == Status::Alive)
            .map(|(node, _)| node)
            .collect()
    }

    /// Returns the status of a member. A member that has run before and has not responded since this
    /// agent started counts as failed instead of booting.
    pub(crate) fn status_of(&self, node: NodeId) -> Option<Status> {
        let status = self.parts.gossip.status(node)?;
        if self.awaited_restarts.contains(&node) {
            return Some(Status::Suspect);
        }
        let is_missing = status == Status::Booting
            && self.now() >= Moment::at(MISSING_AFTER)
            && self.has_run_before(node);
        Some(if is_missing { Status::Failed } else { status })
    }

    /// Returns whether this member knew `node` when its agent started, or joined after `node` did.
    fn has_run_before(&self, node: NodeId) -> bool {
        if self.members_at_start.contains(&node) {
            return true;
        }

        let members = &self.document_members().members;
        let Some(other) = members.get(&node) else { return false };
        let Some(own) = members.get(&self.me()) else { return false };
        other.added_at < own.added_at
            && may_run_unseen(node, Status::Booting, &self.committed.machines)
    }

    pub(crate) fn members(&self) -> Vec<Member> {
        self.members_where(|_| true)
    }

    pub(crate) fn members_where(&self, is_wanted: impl Fn(NodeId) -> bool) -> Vec<Member> {
        let admissions = &self.document_members().members;
        let names: BTreeMap<NodeId, Name> =
            admissions.iter().map(|(node, admission)| (*node, admission.name.clone())).collect();
        let report = self.parts.mesh.report();
        let me = self.me();
        let now = self.now();
        let statuses = self.parts.gossip.statuses();
        let host_groups = self.host_groups();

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
                    restarting_for: if facts.is_some_and(is_restarting) { since } else { None },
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
                    inside: host_groups
                        .host_of(*node)
                        .and_then(|host| Some(admissions.get(&host)?.name.clone())),
                    stand_in: self.committed.stand_ins.contains(node),
                    drained: self.committed.drained.contains(node),
                    is_rootless: self
                        .parts
                        .gossip
                        .facts(*node)
                        .is_some_and(|facts| facts.rest.contains_key(ROOTLESS)),
                    ..member_overview::build_member_row(
                        *node, cluster, &admitted, &observed, &names,
                    )
                };
                match self.staged.workers.get(node).cloned() {
                    Some(MemberSelectionAttributes { compute_type, server_type, labels }) => {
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
        MemberCount {
            all: members.len(),
            alive: count(Status::Alive),
            failed: count(Status::Failed),
        }
    }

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
            self.recently_evicted.insert(member.id, self.now() + EVICTION_GRACE);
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

/// The progress of a graceful stop.
#[derive(Debug)]
pub(crate) struct LeaveState {
    reason: StopReason,
    /// Whether to announce that this member has left for good.
    leave: bool,
    /// Whether a termination signal has been received. A second signal stops the agent at once.
    is_signalled: bool,
    deadline: Moment,
    /// The time until which the agent keeps running, even if the neighbours already have all its
    /// state.
    earliest_stop: Moment,
    check_at: Moment,
    /// The neighbours that still need the facts of all members. They get the document first,
    /// because they drop facts about members that their document does not list.
    unconfirmed: BTreeSet<NodeId>,
}

/// The graceful stop. Before it closes its links, the agent hands its state to its neighbours,
/// because a member that joined through this member may know no other.
impl Core {
    /// Starts a graceful stop, which ends once each neighbour has the document and the endpoints of
    /// all members.
    pub(crate) fn leave(&mut self, reason: StopReason, leave: bool) {
        if let Some(leaving) = &mut self.leaving {
            leaving.leave |= leave;
            if reason == StopReason::Evicted || leaving.reason == StopReason::Restart {
                leaving.reason = reason;
            }
            return;
        }

        let now = self.now();
        let unconfirmed = self.neighbours();
        let deadline = now + HAND_OVER_TIMEOUT;
        let neighbours = unconfirmed.clone();
        let must_release = reason == StopReason::Evicted && self.is_last_grantor(&neighbours);
        self.leaving = Some(LeaveState {
            reason,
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
        self.finish_leave_if_ready();
    }

    /// Returns whether this member is the last reachable grantor (standby or witness) of a
    /// neighbour's volume lease. If it left without releasing the lease, the lease would expire,
    /// and the neighbour would kill its healthy tasks.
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

    /// Starts a graceful stop on the first termination signal, and stops at once on the second.
    pub fn handle_termination_signal(&mut self) {
        self.leave(StopReason::Asked, false);
        let Some(leaving) = &mut self.leaving else { return };
        if std::mem::replace(&mut leaving.is_signalled, true) {
            let LeaveState { reason, leave, .. } = *leaving;
            self.stop(reason, leave);
        }
    }

    pub(crate) fn is_evicted(&self) -> bool {
        self.leaving.as_ref().is_some_and(|leaving| leaving.reason == StopReason::Evicted)
    }

    /// Returns whether the agent is stopping, but its init system will start it again, now or at
    /// the next boot. Local members are plain processes, which no init system restarts.
    pub(crate) fn announces_restart(&self) -> bool {
        let leaving = self.leaving.as_ref();
        leaving.is_some_and(|leaving| leaving.reason == StopReason::Asked && !leaving.leave)
            && !self.parts.file.description.is_local()
    }

    pub(crate) fn handle_exchange_finished(&mut self, node: NodeId) {
        self.exchanging.remove(&node);
        if !self.syncing.contains_key(&node) {
            self.send_last_facts(node);
        }
    }

    /// Sends the facts of all members to the neighbour `node`, if this agent is stopping and has
    /// not done so yet.
    ///
    /// A running exchange covers only what was known when it began, so this does nothing until that
    /// has finished.
    pub(crate) fn send_last_facts(&mut self, node: NodeId) {
        if !self.exchanging.contains(&node)
            && let Some(leaving) = &mut self.leaving
            && leaving.unconfirmed.remove(&node)
        {
            self.exchange_with(node);
        }
    }

    /// Returns when [`Self::finish_leave_if_ready`] is next due, or `None` unless a graceful stop
    /// is in progress.
    pub(crate) fn next_leave_check_at(&self) -> Option<Moment> {
        if self.stopping.is_some() {
            return None;
        }
        self.leaving.as_ref().map(|leaving| leaving.check_at)
    }

    /// Finishes a graceful stop once the neighbours have all state or the deadline has passed.
    /// Neighbours that have left are ignored.
    pub(crate) fn finish_leave_if_ready(&mut self) {
        if self.stopping.is_some() {
            return;
        }
        let Some(leaving) = &self.leaving else { return };

        let now = self.now();
        let is_busy = |node: &NodeId| {
            self.exchanging.contains(node)
                || self.syncing.contains_key(node)
                || self.pushing.contains(node)
        };
        let is_done = self.pending.is_empty() && !self.neighbours().iter().any(is_busy);
        let LeaveState { reason, leave, .. } = *leaving;
        if now >= leaving.earliest_stop && (is_done || now >= leaving.deadline) {
            self.stop(reason, leave);
        } else if let Some(leaving) = &mut self.leaving {
            leaving.check_at = now + LEAVE_POLL_INTERVAL;
        }
    }

    /// Returns the members that have a direct link to this member.
    pub(crate) fn neighbours(&self) -> BTreeSet<NodeId> {
        self.parts.mesh.neighbours().collect()
    }
}

/// One run of an agent. Each run publishes a random id in its facts, so that two machines with the
/// same key, such as a disk and its copy, detect each other.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentInstance {
    id: u64,
    /// Whether the hardware shows that this run is on the machine that was admitted, rather than on
    /// a copy.
    is_original: bool,
    /// The id of another run with the same key that this run has seen and thereby acknowledges.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    answers: Option<u64>,
}

impl AgentInstance {
    pub fn new(id: u64, is_original: bool) -> Self {
        Self { id, is_original, answers: None }
    }

    /// Acknowledges another run with the same key. Returns whether that run has acknowledged this
    /// run too, which proves that both are running and that one must stop. It does not matter which
    /// run sees the other first.
    fn meet(&mut self, other: &Self) -> bool {
        self.answers = Some(other.id);
        other.answers == Some(self.id)
    }

    /// Returns whether this agent keeps running when `other` runs with the same key. Both agents
    /// reach the same verdict: the original machine wins over a copy, and otherwise the agent that
    /// started first wins.
    fn outranks(&self, started_at: Timestamp, other: &Self, others_start: Timestamp) -> bool {
        let rank = |instance: &Self, start| (instance.is_original, Reverse(start), instance.id);
        rank(self, started_at) > rank(other, others_start)
    }
}

impl Core {
    /// Handles facts that are signed with this machine's key, but are not the latest facts of this
    /// run. They come from an earlier run or from a copy of this machine.
    pub(crate) fn handle_facts_with_own_key(&mut self, facts: &Facts) {
        let instance = facts
            .rest
            .get(AGENT_INSTANCE_KEY)
            .cloned()
            .map(serde_json::from_value::<AgentInstance>);
        let other = instance.and_then(Result::ok).filter(|other| other.id != self.instance.id);
        let acknowledged_before = self.instance.answers;
        // Earlier runs of this machine never acknowledge this run.
        if let Some(other) = other
            && self.instance.meet(&other)
        {
            if !self.instance.outranks(self.started_at, &other, facts.started_at) {
                tracing::warn!(
                    "another machine uses the same key and keeps it; this agent is stopping"
                );
                return self.stop(StopReason::Copied, false);
            }
            if !std::mem::replace(&mut self.is_copied, true) {
                tracing::warn!("another machine uses the same key and must stop");
            }
        }

        // The members keep only the latest facts, and the other machine has to read this run's
        // acknowledgement. Versions are milliseconds, so both runs can publish the same one. The
        // members then keep whichever came first, and this run must publish again too.
        if facts.version >= self.facts_version || self.instance.answers != acknowledged_before {
            self.facts_version = self.facts_version.max(facts.version);
            self.facts_outdated = true;
            self.refresh_members_soon();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_agents_with_the_same_key_agree_which_one_keeps_running() {
        let early = Timestamp::from_millis(1);
        let late = Timestamp::from_millis(2);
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
            let mut has_detected = [false, false];
            for turn in 0..4 {
                let hearer = (first + turn) % 2;
                let facts = runs[1 - hearer].clone();
                has_detected[hearer] |= runs[hearer].meet(&facts);
            }
            assert_eq!(has_detected, [true, true]);
        }
    }
}
