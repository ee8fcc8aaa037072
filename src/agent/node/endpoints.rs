//! Tracks the UDP endpoints at which members are reachable.
//!
//! This covers this machine's own endpoints (local, and as seen from outside), the endpoints that a
//! new member gets when it joins, and the other members' endpoints, which are saved for the next
//! start.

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
use crate::node::timers::Timer;
use crate::node::{Core, storage};

/// The minimum time between two announcements of this machine's public addresses. Each announcement
/// goes to all members, some routers keep changing these addresses, and a neighbour may lie about
/// them.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(15);

/// The maximum number of endpoints that a member publishes. A machine with many bridges has more
/// addresses.
const ENDPOINTS_MAX: usize = 16;

/// The delay between an address change and the scan, because the kernel reports one change in
/// several messages.
const SCAN_DELAY: Duration = Duration::from_millis(20);

/// How often this machine's addresses are scanned even if the kernel reports no change.
const SCAN_INTERVAL: Duration = Duration::from_secs(300);

/// The delay before a second scan after an address change, because the default route appears after
/// the address.
const RESCAN_DELAY: Duration = Duration::from_millis(230);

/// The maximum number of peers that a new member is told about through the API or SSH. It covers
/// all machines of one batch, so that the new member can reach at least one of them.
pub(super) const BOOTSTRAP_PEERS_MAX: usize = 100;

/// The maximum number of peers in the response to a join request, which must fit into one packet.
pub(super) const JOIN_PEERS_MAX: usize = 5;

/// The delay before changed endpoints are saved, because many machines may join at once.
const SAVE_DELAY: Duration = Duration::from_secs(1);

/// The maximum number of this machine's current and former endpoints that are saved.
const OWN_ENDPOINTS_MAX: usize = 24;

/// Returns the first address of each member, which is the address that other members use.
pub(crate) fn first_addresses(members: &BTreeMap<NodeId, Vec<SocketAddr>>) -> Vec<IpAddr> {
    members.values().filter_map(|endpoints| endpoints.first()).map(SocketAddr::ip).collect()
}

/// Returns the endpoints on this machine's own interfaces. `members` holds the last known addresses
/// of the other members.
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
        // Members that share a host reach each other over loopback.
        let own = SocketAddr::new(Ipv4Addr::LOCALHOST.into(), bound.port());
        endpoints.main.insert(0, own);
    }
    endpoints
}

/// The state of the detection of this machine's local and public endpoints.
#[derive(Debug, Default)]
pub(crate) struct EndpointTracker {
    pub(crate) kind: NatKind,
    pub(crate) scan_at: Option<Moment>,
    /// Whether a second scan must follow the next scan.
    is_rescan_due: bool,
    /// Whether the kernel reports address changes.
    receives_address_events: bool,
    scanned_at: Moment,
    external: Vec<SocketAddr>,
    announced_at: Option<Moment>,
    mapped: Option<SocketAddr>,
    /// Why there is no port mapping although it is enabled.
    pub(crate) mapping_error: Option<Arc<MappingError>>,
}

impl Core {
    /// Returns this machine's endpoints, best first: its main addresses, its public addresses as
    /// others see them, and finally its addresses in container networks.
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

    pub fn set_addresses_watched(&mut self, receives_address_events: bool) {
        self.endpoint_tracker.receives_address_events = receives_address_events;
    }

    /// Scans this machine's addresses if the kernel does not report changes, or if the last scan is
    /// old. Always checks the addresses that the neighbours see.
    pub(crate) fn poll_addresses(&mut self) {
        let tracker = &self.endpoint_tracker;
        if tracker.receives_address_events && self.now() < tracker.scanned_at + SCAN_INTERVAL {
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

    /// Scans the addresses after a reported change, and schedules a second scan. The neighbours are
    /// contacted even if the addresses are unchanged, because most private networks use the same
    /// addresses.
    pub(crate) fn scan_after_change(&mut self) {
        let now = self.now();
        let is_rescan_due = std::mem::take(&mut self.endpoint_tracker.is_rescan_due);
        self.endpoint_tracker.scan_at = if is_rescan_due { Some(now + RESCAN_DELAY) } else { None };

        self.scan_addresses();
        self.parts.interface.scan_other_networks();
        self.refresh_interface();
        self.parts.moved.notify_one();
        self.parts.mesh.ping_neighbours(now);
    }

    pub fn handle_mapping_report(&mut self, report: MappingReport) {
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
        let members = first_addresses(&self.parts.saved_endpoints);
        let mut own = own_endpoints(&*self.parts.socket, &self.parts.file, &members);
        let has_no_address = own.main.is_empty() && own.inner.is_empty();
        if let Some(mapped) = self.endpoint_tracker.mapped
            && !has_no_address
            && !own.main.contains(&mapped)
        {
            own.main.push(mapped);
        }

        // Without any address, for example between two networks, the old endpoints stay published.
        if !has_no_address && own != self.parts.own_endpoints {
            tracing::info!(endpoints = ?own, "this machine's addresses have changed");
            let now = self.now();
            self.parts.mesh.set_local_endpoints(now, own.all());
            let before = std::mem::replace(&mut self.parts.own_endpoints, own).all();
            self.endpoint_tracker.external.retain(|seen| !before.contains(seen));
            self.endpoint_tracker.announced_at = None;
            self.refresh_members_soon();
        }
        self.check_observed_addresses();
    }

    pub(crate) fn check_observed_addresses(&mut self) {
        let mut seen = self.parts.mesh.nat();
        // In an existing network all addresses are known.
        let is_external = self.parts.is_external;
        seen.external.retain(|endpoint| !is_external && interfaces::is_dialable(endpoint));
        // Without neighbours there is no information, so the last result stays.
        let is_unknown = seen.kind == NatKind::Unknown && seen.external.is_empty();
        let tracker = &self.endpoint_tracker;
        if is_unknown || (seen.kind == tracker.kind && seen.external == tracker.external) {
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
        self.refresh_members_soon();
    }

    /// Returns what a new member needs to join. Its list of peers starts with this member, followed
    /// by the reachable members, those that are still booting, and those that are away.
    ///
    /// The new member may outlive everybody else who knows the address of a member that is away.
    pub(crate) fn bootstrap_info(&self, name: Name, peers_max: usize) -> BootstrapInfo {
        let me = BootstrapPeer { id: self.me(), endpoints: self.endpoints() };
        let living = self.other_alive_members();
        let admissions = &self.document_members().members;
        let unreachable =
            admissions.keys().filter(|node| **node != me.id && !living.contains(node));
        let (away, booting): (Vec<NodeId>, Vec<NodeId>) = unreachable.partition(|node| {
            matches!(self.parts.gossip.status(**node), Some(Status::Failed | Status::Left))
        });
        let others = living.iter().copied().chain(booting).chain(away).filter_map(|id| {
            let newest_first = [
                self.parts.gossip.facts(id).map(|facts| &facts.endpoints),
                self.parts.saved_endpoints.get(&id),
                admissions.get(&id).map(|admission| &admission.endpoints),
            ];
            let endpoints = newest_first.into_iter().flatten().find(|known| !known.is_empty())?;
            Some(BootstrapPeer { id, endpoints: endpoints.clone() })
        });
        let peers = std::iter::once(me.clone()).chain(others).take(peers_max).collect();
        BootstrapInfo { genesis: self.parts.genesis.clone(), name, peers }
    }

    /// Adds the peers that a user supplies after adding this machine to the cluster or finding it
    /// isolated.
    ///
    /// These peers are trusted for a while even if the document does not list them, because the
    /// document may be outdated. That grants nothing new, because the caller could admit them
    /// anyway.
    pub(crate) fn add_bootstrap_peers(
        &mut self,
        bootstrap: &BootstrapInfo,
        reply: ReplySender<()>,
    ) {
        if bootstrap.genesis != self.parts.genesis {
            let reason = format!(
                "this machine belongs to another cluster, {} ({}); run `raptor clean` on it to remove it \
                 from that cluster",
                self.parts.genesis.name,
                self.parts.genesis.cluster_id()
            );
            let _ = reply.send(Err(AgentError::Conflict(reason)));
            return;
        }

        let me = self.me();
        for peer in bootstrap.peers.iter().filter(|peer| peer.id != me).take(BOOTSTRAP_PEERS_MAX) {
            self.trust_for_a_while(peer.clone(), None);
        }
        self.refresh_members();
        let _ = reply.send(Ok(()));
    }

    pub(crate) fn update_peer_cache(&mut self) {
        let me = self.me();
        let mut saved_endpoints = self.parts.saved_endpoints.clone();
        let members = &self.document_members().members;
        if members.contains_key(&me) {
            saved_endpoints.retain(|node, _| members.contains_key(node));
        }
        for node in members.keys().filter(|node| **node != me) {
            if saved_endpoints.len() < storage::PEERS_MAX || saved_endpoints.contains_key(node) {
                let endpoints = saved_endpoints.entry(*node).or_default();
                let facts = self.parts.gossip.facts(*node);
                if let Some(facts) = facts.filter(|facts| !facts.endpoints.is_empty()) {
                    endpoints.clone_from(&facts.endpoints);
                }
            }
        }

        // After a power failure another member may get this machine's old address.
        let mut own = self.endpoints();
        for earlier in saved_endpoints.get(&me).into_iter().flatten() {
            if !own.contains(earlier) {
                own.push(*earlier);
            }
        }
        own.truncate(OWN_ENDPOINTS_MAX);
        saved_endpoints.insert(me, own);

        if saved_endpoints != self.parts.saved_endpoints {
            let has_new =
                saved_endpoints.keys().any(|node| !self.parts.saved_endpoints.contains_key(node));
            self.parts.saved_endpoints = saved_endpoints;
            // At the next boot, the firewall protects only the addresses of saved members. A new
            // member is therefore saved at once, even without endpoints.
            if has_new { self.write_peer_cache() } else { self.schedule_peer_cache() }
        }
    }

    fn schedule_peer_cache(&mut self) {
        self.timers.schedule(Timer::SaveEndpoints, self.now() + SAVE_DELAY);
    }

    pub(crate) fn write_peer_cache(&mut self) {
        let peers = self.parts.saved_endpoints.iter();
        let peers =
            peers.map(|(id, endpoints)| BootstrapPeer { id: *id, endpoints: endpoints.clone() });
        let contents = || storage::PeerCache {
            peers: peers.collect(),
            ipv4: self.protected_ipv4.clone(),
            nearby_workers: self.nearby_workers.clone(),
        };
        if !self.parts.storage.save_peer_cache(contents) {
            self.schedule_peer_cache();
        }
    }
}
