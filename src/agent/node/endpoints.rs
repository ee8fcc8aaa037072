//! Endpoints: those of this machine (its own addresses, and those that others see), those that a new member
//! gets when it joins, and those of the other members that are saved for the next start.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use raptor_api::{AgentError, BootstrapInfo, BootstrapPeer};
use raptor_machines::machine_file::MachineFile;
use raptor_mesh::{LocalEndpoints, interfaces};
use raptor_model::{Moment, Name, NatKind, NodeId, Status};

use crate::cluster::handle::ReplySender;
use crate::host::Socket;
use crate::net::port_mapping::{MappingError, MappingReport};
use crate::node::{Core, storage};

/// Minimum time between two updates of the addresses that others see. Each update goes to all members, behind
/// some routers these addresses keep changing, and a neighbour may lie.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(15);

/// Limit of published endpoints. A machine with many bridges has more.
const ENDPOINTS_MAX: usize = 16;

/// The kernel reports one change in several messages.
const SCAN_DELAY: Duration = Duration::from_millis(20);

/// How often to check the own addresses even if the kernel reports no change.
const SCAN_INTERVAL: Duration = Duration::from_secs(300);

/// The default route appears after the address, so check again.
const RESCAN_DELAY: Duration = Duration::from_millis(230);

/// Limit of endpoints sent through the API or SSH. It covers all machines of one batch, so that the new
/// member can reach at least one of them.
pub(super) const BOOTSTRAP_PEERS_MAX: usize = 100;

/// Limit of endpoints in the single packet that answers a join request.
pub(super) const JOIN_PEERS_MAX: usize = 5;

/// How long introduced members are trusted before the document lists them.
const INTRODUCED_FOR: Duration = Duration::from_secs(60);

/// Changes are collected for this long, because many machines may join at once.
const SAVE_DELAY: Duration = Duration::from_secs(1);

/// Limit of own addresses that are saved, the current ones first.
const OWN_ENDPOINTS_MAX: usize = 24;

/// The first address of each member: the one that others use.
pub(crate) fn first_addresses(members: &BTreeMap<NodeId, Vec<SocketAddr>>) -> Vec<IpAddr> {
    members.values().filter_map(|endpoints| endpoints.first()).map(SocketAddr::ip).collect()
}

/// The endpoints of this machine, as far as it knows them itself. `members` are its last known addresses of
/// others.
pub(crate) fn own_endpoints(
    socket: &dyn Socket,
    file: &MachineFile,
    members: &[IpAddr],
) -> LocalEndpoints {
    let Ok(bound) = socket.local_address() else { return LocalEndpoints::default() };
    let mut endpoints = socket.local_endpoints(members).unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot read the machine's own addresses");
        LocalEndpoints::default()
    });
    if file.description.is_local() && bound.ip().is_unspecified() {
        // Machines that share a computer use the loopback interface.
        let own = SocketAddr::new(Ipv4Addr::LOCALHOST.into(), bound.port());
        endpoints.main.insert(0, own);
    }
    endpoints
}

#[derive(Debug, Default)]
pub(crate) struct EndpointTracker {
    pub(crate) kind: NatKind,
    pub(crate) scan_at: Option<Moment>,
    /// True if a second check follows.
    is_rescan_due: bool,
    /// Whether the kernel reports changes, and the time of the last check.
    are_watched: bool,
    scanned_at: Moment,
    external: Vec<SocketAddr>,
    announced_at: Option<Moment>,
    mapped: Option<SocketAddr>,
    /// Why there is no port mapping although it is enabled.
    pub(crate) mapping_error: Option<Arc<MappingError>>,
}

impl Core {
    /// Endpoints of this machine, best first: its own addresses, those that others see, and last those of
    /// container networks.
    pub(crate) fn endpoints(&self) -> Vec<SocketAddr> {
        let own = &self.parts.own_endpoints;
        let mut endpoints = own.main.clone();
        for endpoint in self.endpoint_tracker.external.iter().chain(&own.inner) {
            if !endpoints.contains(endpoint) {
                endpoints.push(*endpoint);
            }
        }
        endpoints.truncate(ENDPOINTS_MAX);
        endpoints
    }

    pub fn watch_addresses(&mut self, are_watched: bool) {
        self.endpoint_tracker.are_watched = are_watched;
    }

    /// Checks the own addresses if the kernel does not report changes, and rarely otherwise. Always checks
    /// what the neighbours see.
    pub(crate) fn poll_addresses(&mut self) {
        let tracker = &self.endpoint_tracker;
        if tracker.are_watched && self.now() < tracker.scanned_at + SCAN_INTERVAL {
            self.check_observed_addresses();
        } else {
            self.scan_addresses();
        }
    }

    pub fn addresses_changed(&mut self) {
        let due = self.now() + SCAN_DELAY;
        self.endpoint_tracker.scan_at.get_or_insert(due);
        self.endpoint_tracker.is_rescan_due = true;
    }

    /// Checks now and once more later. Contacts the neighbours even if the addresses are the same, because
    /// most private networks use the same ones.
    pub(crate) fn scan_after_change(&mut self) {
        let now = self.now();
        let again = std::mem::take(&mut self.endpoint_tracker.is_rescan_due);
        self.endpoint_tracker.scan_at = again.then(|| now + RESCAN_DELAY);
        self.scan_addresses();
        self.parts.interface.scan();
        self.refresh_interface();
        self.parts.moved.notify_one();
        self.parts.mesh.greet(now);
    }

    pub fn port_mapped(&mut self, report: MappingReport) {
        match &report {
            Ok(endpoint) => tracing::info!(%endpoint, "port mapping created"),
            Err(why) => tracing::warn!(%why, "no port mapping"),
        }
        self.endpoint_tracker.mapped = report.as_ref().ok().copied();
        self.endpoint_tracker.mapping_error = report.err();
        self.scan_addresses();
    }

    fn scan_addresses(&mut self) {
        self.endpoint_tracker.scanned_at = self.now();
        let members = first_addresses(&self.parts.remembered);
        let mut own = own_endpoints(&*self.parts.socket, &self.parts.file, &members);
        let is_nowhere = own.main.is_empty() && own.inner.is_empty();
        let mapped = self
            .endpoint_tracker
            .mapped
            .filter(|endpoint| !is_nowhere && !own.main.contains(endpoint));
        own.main.extend(mapped);
        // Without any address, for example between two networks, the old endpoints stay published.
        if !is_nowhere && own != self.parts.own_endpoints {
            tracing::info!(endpoints = ?own, "this machine's addresses have changed");
            let now = self.now();
            self.parts.mesh.set_local_endpoints(now, own.all());
            let before = std::mem::replace(&mut self.parts.own_endpoints, own).all();
            self.endpoint_tracker.external.retain(|seen| !before.contains(seen));
            self.endpoint_tracker.announced_at = None;
            self.refresh_soon();
        }
        self.check_observed_addresses();
    }

    pub(crate) fn check_observed_addresses(&mut self) {
        let mut seen = self.parts.mesh.nat();
        // In an existing network all addresses are known.
        let is_external = self.parts.is_external;
        seen.external.retain(|endpoint| !is_external && interfaces::is_dialable(endpoint));
        // Without neighbours there is no information, so the last result stays.
        let nothing = seen.kind == NatKind::Unknown && seen.external.is_empty();
        let tracker = &self.endpoint_tracker;
        if nothing || (seen.kind == tracker.kind && seen.external == tracker.external) {
            return;
        }
        let now = self.now();
        if tracker.announced_at.is_some_and(|last| now < last + ANNOUNCE_INTERVAL) {
            // `scan_addresses` tries again.
            return;
        }
        tracing::info!(nat = %seen.kind, external = ?seen.external, "seen from outside");
        self.endpoint_tracker.kind = seen.kind;
        self.endpoint_tracker.external = seen.external;
        self.endpoint_tracker.announced_at = Some(now);
        self.refresh_soon();
    }

    /// The data for a new member: this member first, then others that answer, then members that are still
    /// starting.
    pub(crate) fn bootstrap(&self, name: Name, peers_max: usize) -> BootstrapInfo {
        let me = BootstrapPeer { id: self.me(), endpoints: self.endpoints() };
        let living = self.living();
        let is_coming = |status| !matches!(status, Some(Status::Failed | Status::Left));
        let admissions = &self.document_members().members;
        let coming = admissions.iter().filter(|(node, _)| {
            **node != me.id && !living.contains(node) && is_coming(self.parts.gossip.status(**node))
        });
        let coming = coming.map(|(node, _)| *node);
        let others = living.iter().copied().chain(coming).filter_map(|id| {
            let facts = self.parts.gossip.facts(id).map(|facts| facts.endpoints.clone());
            let admitted = || admissions.get(&id).map(|admission| admission.endpoints.clone());
            let endpoints = facts.or_else(admitted)?;
            (!endpoints.is_empty()).then_some(BootstrapPeer { id, endpoints })
        });
        let peers = std::iter::once(me.clone()).chain(others).take(peers_max).collect();
        BootstrapInfo { genesis: self.parts.genesis.clone(), name, peers }
    }

    /// Adds endpoints of members, from whoever added this machine to the cluster or found it alone. These
    /// members are trusted for a while even if the document does not list them, because it may be outdated.
    /// The caller could admit them as well.
    pub(crate) fn add_bootstrap_peers(
        &mut self,
        bootstrap: &BootstrapInfo,
        reply: ReplySender<()>,
    ) {
        if bootstrap.genesis != self.parts.genesis {
            let why = format!(
                "this machine belongs to another cluster, {} ({}); `raptor clean` on it removes it \
                 from there",
                self.parts.genesis.name,
                self.parts.genesis.cluster_id()
            );
            let _ = reply.send(Err(AgentError::Conflict(why)));
            return;
        }
        let me = self.me();
        let until = self.now() + INTRODUCED_FOR;
        for peer in bootstrap.peers.iter().filter(|peer| peer.id != me).take(BOOTSTRAP_PEERS_MAX) {
            let known = &mut self.parts.file.peers;
            known.retain(|known| known.id != peer.id);
            known.push(peer.clone());
            self.introduced.insert(peer.id, until);
        }
        let surplus = self.parts.file.peers.len().saturating_sub(BOOTSTRAP_PEERS_MAX);
        self.parts.file.peers.drain(..surplus);
        while self.introduced.len() > BOOTSTRAP_PEERS_MAX {
            self.introduced.pop_first();
        }
        self.refresh_members();
        let _ = reply.send(Ok(()));
    }

    pub(crate) fn update_peer_cache(&mut self) {
        let me = self.me();
        let mut remembered = self.parts.remembered.clone();
        let members = &self.document_members().members;
        if members.contains_key(&me) {
            remembered.retain(|node, _| members.contains_key(node));
        }
        for node in members.keys().filter(|node| **node != me) {
            if remembered.len() < storage::PEERS_MAX || remembered.contains_key(node) {
                let endpoints = remembered.entry(*node).or_default();
                let facts = self.parts.gossip.facts(*node);
                if let Some(facts) = facts.filter(|facts| !facts.endpoints.is_empty()) {
                    endpoints.clone_from(&facts.endpoints);
                }
            }
        }
        // After a power failure another member may get this machine's old address.
        let mut own = self.endpoints();
        for earlier in remembered.get(&me).into_iter().flatten() {
            if !own.contains(earlier) {
                own.push(*earlier);
            }
        }
        own.truncate(OWN_ENDPOINTS_MAX);
        remembered.insert(me, own);
        if remembered != self.parts.remembered {
            let has_new = remembered.keys().any(|node| !self.parts.remembered.contains_key(node));
            self.parts.remembered = remembered;
            // At the next boot only the addresses of saved members are protected, so each is saved at once,
            // also without endpoints.
            if has_new { self.write_peer_cache() } else { self.schedule_peer_cache() }
        }
    }

    fn schedule_peer_cache(&mut self) {
        if self.remember_at.is_none() {
            self.remember_at = Some(self.now() + SAVE_DELAY);
        }
    }

    pub(crate) fn write_peer_cache(&mut self) {
        let peers = self.parts.remembered.iter();
        let peers = peers.map(|(id, at)| BootstrapPeer { id: *id, endpoints: at.clone() });
        if !self.parts.storage.remember(|| (peers.collect(), self.protected_ipv4.clone())) {
            self.schedule_peer_cache();
        }
    }
}
