//! Manages who is a member of the cluster.
//!
//! This module applies the document's member list to the mesh, gossip and streams. It also admits
//! and evicts members, leaves gracefully, and detects a second machine with this machine's key.

mod admission;
pub mod duplicate_key;
pub(crate) mod leaving;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use raptor_api::MemberCount;
use raptor_mesh::Peer;
use raptor_model::{Facts, Member, Moment, Name, NodeId, PROTOCOL, Role, SignedFacts, Status};
use raptor_planner::member_overview;
use raptor_planner::member_overview::{AdmittedMember, ObservedMember};
use raptor_planner::services::evacuation::may_run_unseen;
use raptor_sys::clock::wall_clock;

use crate::cluster::document::MemberSelectionAttributes;
use crate::cluster::faults::Subsystem;
use crate::node::contacts::LostContacts;
use crate::node::fleet::is_restarting;
use crate::node::introduction::{Introduced, own_introduction};
use crate::node::timers::Timer;
use crate::node::{Core, StopReason};
use crate::node::{CoreParts, eviction_notice};

/// How long members keep talking to a member after its eviction. In that time, the evicted member
/// learns of its eviction, and hands the gossip facts of all members to its neighbours, which may
/// know no other member. It usually leaves within a second.
const EVICTION_GRACE: Duration = Duration::from_secs(10);

/// How long after this agent's start a previously known member may take to respond before it counts
/// as failed.
const MISSING_AFTER: Duration = Duration::from_secs(10);

const PEER_ENDPOINTS_MAX: usize = 24;

/// The key in a member's facts that holds its [`AgentInstance`].
pub(super) const AGENT_INSTANCE_KEY: &str = "instance";

/// The key in a member's facts that is set if [`Member::is_rootless`] is true.
const ROOTLESS: &str = "rootless";

/// The state of the facts that this member gossips.
pub(super) struct OwnFacts {
    version: u64,
    /// Whether this member must gossip its facts again, because other members still have the facts
    /// of another run of this agent.
    is_outdated: bool,
    rejection: Option<String>,
    os: String,
}

impl OwnFacts {
    pub(super) fn new(parts: &CoreParts) -> Self {
        Self { version: 0, is_outdated: false, rejection: None, os: parts.host.os_name() }
    }

    /// Returns why the facts cannot be gossiped, if they cannot.
    pub(super) fn rejection(&self) -> Option<&str> {
        self.rejection.as_deref()
    }
}

/// What this agent remembers of members that it cannot see now.
pub(super) struct MemberHistory {
    /// The members that existed before this agent started.
    at_start: BTreeSet<NodeId>,
    pub(super) contacts: LostContacts,
    /// The evicted members that are still contacted, each with the end of its grace period.
    pub(super) recently_evicted: BTreeMap<NodeId, Moment>,
}

impl MemberHistory {
    pub(super) fn new(parts: &CoreParts) -> Self {
        Self {
            at_start: parts.saved_endpoints.keys().copied().collect(),
            contacts: LostContacts::default(),
            recently_evicted: BTreeMap::new(),
        }
    }
}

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
        let evicted = self
            .introductions
            .trusted
            .iter()
            .filter(|(node, trust)| trust.is_evicted(**node, document));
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

        self.introductions
            .trusted
            .retain(|node, trust| trust.until > now && !evicted.contains(node));
        for (node, Introduced { until, .. }) in &self.introductions.trusted {
            roles.entry(*node).or_insert(Role::Worker);
            peers.entry(*node).or_default();
            self.timers.schedule(Timer::RefreshMembers, *until);
        }

        // After a restart there are no facts yet, so use the first known addresses.
        for peer in &self.parts.file.peers {
            if let Some(known) = peers.get_mut(&peer.id) {
                known.extend(&peer.endpoints);
            }
        }

        self.keep_evicted_neighbours();
        // A thief gets no grace period, only the eviction notice.
        let mut recent = std::mem::take(&mut self.member_history.recently_evicted);
        let evicted = &self.document_members().evicted;
        recent.retain(|node, until| {
            *until > now && evicted.get(node).is_none_or(|member| !member.stolen)
        });
        self.member_history.recently_evicted = recent;
        for (node, until) in &self.member_history.recently_evicted {
            roles.entry(*node).or_insert(Role::Worker);
            peers.entry(*node).or_default();
            self.timers.schedule(Timer::RefreshMembers, *until);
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
            self.parts.gossip.status(*node).is_some()
                && !self.member_history.recently_evicted.contains_key(node)
        };
        let evicted = self.document_members().evicted.keys().copied();
        let leaving: Vec<NodeId> = evicted.filter(is_new).collect();
        if leaving.is_empty() {
            return;
        }

        let neighbours = self.neighbours();
        let until = self.now() + EVICTION_GRACE;
        let leaving = leaving.into_iter().filter(|node| neighbours.contains(node));
        self.member_history.recently_evicted.extend(leaving.map(|node| (node, until)));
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
            version: self.own_facts.version,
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
            os: self.own_facts.os.clone(),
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
        if last == Some(&facts) && !self.own_facts.is_outdated {
            return;
        }

        self.own_facts.version =
            wall_clock().as_millis().max(self.own_facts.version.saturating_add(1));
        facts.version = self.own_facts.version;
        self.own_facts.is_outdated = false;
        match SignedFacts::sign(&facts, &self.parts.key) {
            Ok(signed) => {
                self.own_facts.rejection = None;
                let now = self.now();
                self.parts.gossip.set_own_facts(now, &signed);
            }
            Err(error) => self.own_facts.rejection = Some(error.to_string()),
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
        if self.upgrade.awaits_restart_of(node) {
            return Some(Status::Suspect);
        }
        let is_missing = status == Status::Booting
            && self.now() >= Moment::at(MISSING_AFTER)
            && self.has_run_before(node);
        Some(if is_missing { Status::Failed } else { status })
    }

    /// Returns whether this member knew `node` when its agent started, or joined after `node` did.
    fn has_run_before(&self, node: NodeId) -> bool {
        if self.member_history.at_start.contains(&node) {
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
                    last_seen_at: self.member_history.contacts.lost_at(*node),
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
}
