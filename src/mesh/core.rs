//! The state of one machine's mesh, and its public API. `receive.rs` handles packets, `timers.rs` the timers.

use std::collections::{BTreeSet, VecDeque};
use std::net::{Ipv6Addr, SocketAddr};
use std::sync::Arc;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use raptor_model::{ClusterId, Moment, NodeId, SecretKey, Timestamp};

use crate::address_discovery::AddressDiscovery;
use crate::admission::{JoinClient, JoinServer};
use crate::challenge::InitiationFilter;
use crate::clock_skew::HandshakeClock;
use crate::data_plane::{DataPlane, OVERHEAD};
use crate::echo::Echoes;
use crate::handshake::{Handshaker, LINK_PROLOGUE, mac_key};
use crate::link_state_flooding::LinkStateFlooding;
use crate::links::Links;
use crate::nat::OwnAddresses;
use crate::neighbour::Neighbour;
use crate::neighbour_selection::NeighbourSelection;
use crate::output::{MeshOutput, Peer};
use crate::peer_sessions::PeerSessions;
use crate::rate_limit::SourceRateLimit;
use crate::route_table::RouteTable;
use crate::send::SendQueue;
use crate::session_indices::SessionIndices;
use crate::settings::MeshSettings;
use crate::timer_queue::{Timer, TimerQueue};
use crate::traffic_links;
use crate::wire::{DATAGRAM_LENGTH_MAX, Frame};

/// Longest payload for [`Mesh::send`], in bytes.
pub const SEND_LENGTH_MAX: usize = DATAGRAM_LENGTH_MAX - OVERHEAD;

/// One machine's part of the mesh. Each part owns its state: only its file changes it. `Mesh` connects them.
pub struct Mesh {
    pub(super) key: SecretKey,
    pub(super) own: Ipv6Addr,
    pub(super) cluster: ClusterId,
    pub(super) settings: MeshSettings,
    pub(super) random: StdRng,
    pub(super) boot: u64,
    pub(super) clock: HandshakeClock,
    /// None only if the crypto library does not support the Noise pattern. Then there are no links.
    pub(super) handshaker: Option<Handshaker>,
    pub(super) initiations: InitiationFilter,
    pub(super) links: Links,
    /// The owner of the session behind each receiver index.
    pub(super) indices: SessionIndices<SessionIndexOwner>,
    pub(super) selection: NeighbourSelection,
    pub(super) addresses: OwnAddresses,
    pub(super) discovery: AddressDiscovery,
    /// Rate limit for incoming hole-punch requests.
    pub(super) punch_rate_limit: SourceRateLimit,
    pub(super) link_state: LinkStateFlooding,
    pub(super) routes: RouteTable,
    pub(super) queue: SendQueue,
    pub(super) join_server: JoinServer,
    pub(super) join_client: Option<JoinClient>,
    pub(super) peer_sessions: PeerSessions,
    pub(super) plane: Arc<DataPlane>,
    pub(super) echoes: Echoes,
    pub(super) schedule: TimerQueue,
    pub(super) outputs: VecDeque<MeshOutput>,
}

/// The owner of a session index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SessionIndexOwner {
    Link(Ipv6Addr),
    PendingJoin,
    Joining,
}

impl Mesh {
    /// The mesh of the machine with `key` in `cluster`. All randomness comes from `seed`: never use one
    /// twice. `wall` is the wall clock time at `now`.
    pub fn new(
        key: SecretKey,
        cluster: ClusterId,
        settings: MeshSettings,
        seed: [u8; 32],
        now: Moment,
        wall: Timestamp,
    ) -> Self {
        let mut random = StdRng::from_seed(seed);
        let own = key.node_id().address();
        let mut schedule = TimerQueue::default();
        schedule.set(Timer::Advertise, Some(now + settings.advertise_interval));
        schedule.set(Timer::Demand, Some(now + traffic_links::WINDOW));
        let boot = random.next_u64();
        let own_mac_key = mac_key(&key.node_id(), cluster);
        Self {
            own,
            boot,
            clock: HandshakeClock::new(wall, now),
            handshaker: Handshaker::new(&key, cluster, LINK_PROLOGUE, settings.suites),
            initiations: InitiationFilter::new(own_mac_key, &mut random, now),
            links: Links::default(),
            indices: SessionIndices::default(),
            selection: NeighbourSelection::new(settings.rings),
            addresses: OwnAddresses::default(),
            discovery: AddressDiscovery::new(now),
            punch_rate_limit: SourceRateLimit::new(now),
            link_state: LinkStateFlooding::new(now, wall),
            routes: RouteTable::new(now),
            queue: SendQueue::default(),
            join_server: JoinServer::default(),
            join_client: None,
            peer_sessions: PeerSessions::new(&key, cluster, settings.suites, now),
            plane: Arc::new(DataPlane::new(own, settings.rekey_after, settings.reject_after)),
            echoes: Echoes::new(now),
            schedule,
            outputs: VecDeque::new(),
            cluster,
            random,
            settings,
            key,
        }
    }

    /// Sets the machines that the document names. If a machine is missing from the list, its link is closed
    /// at once and its link state is deleted.
    pub fn set_peers(&mut self, now: Moment, peers: Vec<Peer>) {
        let mut gone: BTreeSet<Ipv6Addr> = self.links.keys().copied().collect();
        let mut added = Vec::new();
        for peer in peers {
            let address = peer.id.address();
            if address == self.own {
                self.discovery.set_past(peer.endpoints);
                continue;
            }
            gone.remove(&address);
            if !self.links.contains_key(&address) {
                self.links.add(Neighbour::new(peer.id, mac_key(&peer.id, self.cluster)));
                added.push(address);
            }
            let Some(link) = self.links.get_mut(&address) else { continue };
            let endpoints: Vec<_> = peer.endpoints.into_iter().map(canonical).collect();
            if link.endpoints != endpoints || (peer.alive && !link.alive) {
                link.endpoints = endpoints;
                link.dial.reset();
                self.schedule.set_by(Timer::Link(address), now);
            }
            link.alive = peer.alive;
            link.mode = peer.link_mode;
        }
        for address in gone {
            self.evict(now, address);
        }
        self.selection.set_members(&self.links);
        self.choose(now);
        self.ask_for_states(now, &added);
        self.refresh_routes(now);
    }

    fn evict(&mut self, now: Moment, address: Ipv6Addr) {
        self.take_down(now, address);
        self.drop_sessions(address);
        self.punch_rate_limit.forget(address);
        if let Some(mut link) = self.links.remove(address) {
            self.indices.release(link.sessions.clear().into_iter().chain(link.dial.stop()));
        }
        self.publish_link(address);
        self.schedule.set(Timer::Link(address), None);
        self.link_state.forget(address);
        self.queue.forget(address);
        self.selection.forget(address);
        self.routes.invalidate();
    }

    /// The data plane, which can be shared with the threads that move packets.
    pub fn plane(&self) -> Arc<DataPlane> {
        Arc::clone(&self.plane)
    }

    /// When to call [`Mesh::handle_timeout`] next.
    pub fn poll_timeout(&self) -> Option<Moment> {
        self.schedule.next()
    }

    /// The next output. After every other call, poll until this returns None.
    pub fn poll_output(&mut self) -> Option<MeshOutput> {
        self.outputs.pop_front()
    }

    /// The current endpoint of a neighbour.
    pub fn link_endpoint(&self, node: NodeId) -> Option<SocketAddr> {
        self.links.active(node.address()).map(|live| live.endpoint.remote)
    }

    /// Closes all links and sessions, and takes new randomness from `seed`. For a machine whose memory went
    /// back in time: it would use the same keys and counters twice. Call [`Mesh::set_peers`] afterwards.
    pub fn renew_keys(&mut self, now: Moment, seed: [u8; 32]) {
        self.random = StdRng::from_seed(seed);
        self.boot = self.random.next_u64();
        self.set_peers(now, Vec::new());
    }

    /// Tells the neighbours that this machine closes its links.
    pub fn shutdown(&mut self, now: Moment) {
        for peer in self.links.live().clone() {
            self.transmit(peer, &Frame::Close);
            self.take_down(now, peer);
        }
        self.schedule = TimerQueue::default();
    }

    /// A random seed for one handshake.
    pub(super) fn seed(&mut self) -> [u8; 32] {
        let mut seed = [0u8; 32];
        self.random.fill_bytes(&mut seed);
        seed
    }

    /// A random number in 0.0..1.0.
    pub(super) fn jitter(&mut self) -> f64 {
        f64::from(self.random.next_u32()) / f64::from(u32::MAX)
    }
}

/// Converts an IPv4-mapped IPv6 address to plain IPv4.
pub(super) fn canonical(endpoint: SocketAddr) -> SocketAddr {
    SocketAddr::new(endpoint.ip().to_canonical(), endpoint.port())
}
