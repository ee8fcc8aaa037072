//! The state of one machine's mesh, and its send path. A payload is encrypted and sent, or queued
//! until there is a session. This module also publishes keys and endpoints to the data plane, and
//! handles the data plane's events.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{Ipv6Addr, SocketAddr};
use std::sync::Arc;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use raptor_model::{ClusterId, Moment, NodeId, SecretKey, Timestamp};

use crate::address_discovery::AddressDiscovery;
use crate::admission::{JoinClient, JoinServer};
use crate::cookie::InitiationFilter;
use crate::data_plane::{
    DataPlane, Fragments, OVERHEAD, OutboundLink, PacketEncryptor, PayloadType, PlaneEvent,
};
use crate::echo::Echoes;
use crate::handshake::{HandshakeClock, Handshaker, LINK_PROLOGUE, mac_key};
use crate::link_state::LinkStateFlooding;
use crate::nat::OwnAddresses;
use crate::neighbour::{Links, Neighbour};
use crate::neighbour_selection::{self, NeighbourSelection};
use crate::output::{AgentProtocol, Endpoint, MeshOutput, Peer, SendError};
use crate::peer_sessions::PeerSessions;
use crate::rate_limit::SourceRateLimit;
use crate::route::RouteTable;
use crate::session::SessionIndices;
use crate::settings::MeshSettings;
use crate::timers::{Timer, TimerQueue};
use crate::wire::{DATAGRAM_LENGTH_MAX, Frame, RoutedPayload};

/// The maximum length of a payload for [`Mesh::send`], in bytes.
pub const SEND_LENGTH_MAX: usize = DATAGRAM_LENGTH_MAX - OVERHEAD;

/// The maximum number of packets queued for one destination.
const QUEUE_LENGTH_MAX: usize = 8;
/// The maximum number of destinations with queued packets.
const QUEUED_DESTINATIONS_MAX: usize = 256;

/// The state machine for one machine's links, routes and end-to-end sessions. It does no I/O.
///
/// Pass it datagrams with [`Mesh::handle_datagram`] and payloads with [`Mesh::send`]. After every
/// call, drain [`Mesh::poll_output`] and set a timer for [`Mesh::poll_timeout`].
pub struct Mesh {
    // The state of each sub-protocol is changed only by the file that defines its type.
    pub(super) key: SecretKey,
    /// This machine's mesh address.
    pub(super) own: Ipv6Addr,
    pub(super) cluster: ClusterId,
    /// The current settings: `base_settings` with the timeouts scaled by [`Mesh::set_slowdown`].
    pub(super) settings: MeshSettings,
    base_settings: MeshSettings,
    pub(super) random: StdRng,
    /// The source of fresh random bytes for handshake keys. See [`Mesh::with_entropy`].
    entropy: fn() -> Option<[u8; 32]>,
    /// A random number that identifies this run of the agent, so that peers notice a restart.
    pub(super) boot: u64,
    pub(super) clock: HandshakeClock,
    /// Performs link handshakes. `None` only if the crypto library lacks the Noise pattern, which
    /// rules out all links.
    pub(super) handshaker: Option<Handshaker>,
    pub(super) initiations: InitiationFilter,
    pub(super) links: Links,
    /// The link or join request to which each session index belongs. Incoming packets carry such an
    /// index.
    pub(super) indices: SessionIndices<SessionIndexOwner>,
    pub(super) selection: NeighbourSelection,
    pub(super) addresses: OwnAddresses,
    pub(super) discovery: AddressDiscovery,
    pub(super) punch_rate_limit: SourceRateLimit,
    pub(super) link_state: LinkStateFlooding,
    pub(super) routes: RouteTable,
    pub(super) queue: SendQueue,
    pub(super) join_server: JoinServer,
    pub(super) join_client: Option<JoinClient>,
    /// The notice that each evicted machine gets when it dials this machine.
    pub(super) eviction_notices: BTreeMap<NodeId, Vec<u8>>,
    /// The parts of the proof of this machine's admission.
    pub(super) introduction: Vec<Vec<u8>>,
    pub(super) peer_sessions: PeerSessions,
    pub(super) plane: Arc<DataPlane>,
    pub(super) echoes: Echoes,
    pub(super) schedule: TimerQueue,
    pub(super) outputs: VecDeque<MeshOutput>,
}

/// The user of a session index. Incoming packets with that index are dispatched to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SessionIndexOwner {
    /// The link to the neighbour with this mesh address.
    Link(Ipv6Addr),
    /// Another machine's join request.
    PendingJoin,
    /// This machine's own join request.
    Joining,
}

impl Mesh {
    /// Creates the mesh of the machine with `key` in `cluster`. All randomness comes from `seed`,
    /// so never use a seed twice. `wall` is the wall clock time at `now`.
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
        schedule.set(Timer::Demand, Some(now + neighbour_selection::DEMAND_WINDOW));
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
            eviction_notices: BTreeMap::new(),
            introduction: Vec::new(),
            peer_sessions: PeerSessions::new(&key, cluster, settings.suites, now),
            plane: Arc::new(DataPlane::new(own, settings.rekey_after, settings.reject_after)),
            echoes: Echoes::new(now),
            schedule,
            outputs: VecDeque::new(),
            cluster,
            random,
            entropy: || None,
            base_settings: settings.clone(),
            settings,
            key,
        }
    }

    /// Mixes fresh bytes from `entropy` into the keys of each handshake. Without them, a copy of
    /// the process's memory would predict future keys, and a machine that resumes from a snapshot
    /// would repeat keys.
    pub fn with_entropy(self, entropy: fn() -> Option<[u8; 32]>) -> Self {
        Self { entropy, ..self }
    }

    /// Multiplies the timeouts by `factor`, which comes from a [`crate::LagMeter`].
    pub fn set_slowdown(&mut self, factor: u32) {
        self.settings = self.base_settings.slowed_by(factor);
    }

    /// Sets the cluster's members, as the document lists them. If a known machine is missing from
    /// `peers`, its link is closed at once and its link state is deleted.
    pub fn set_peers(&mut self, now: Moment, peers: Vec<Peer>) {
        let mut removed: BTreeSet<Ipv6Addr> = self.links.keys().copied().collect();
        let mut added = Vec::new();
        for peer in peers {
            let address = peer.id.address();
            if address == self.own {
                self.discovery.set_former_endpoints(peer.endpoints);
                continue;
            }

            removed.remove(&address);
            if !self.links.contains_key(&address) {
                self.links.add(Neighbour::new(peer.id, mac_key(&peer.id, self.cluster)));
                added.push(address);
            }

            let Some(link) = self.links.get_mut(&address) else { continue };
            let endpoints: Vec<_> = peer.endpoints.into_iter().map(canonical).collect();
            if link.endpoints != endpoints || (peer.alive && !link.alive) {
                link.endpoints = endpoints;
                link.dial.reset_backoff();
                self.schedule.set_if_earlier(Timer::Link(address), now);
            }
            link.alive = peer.alive;
            link.mode = peer.link_mode;
        }

        for address in removed {
            self.evict(now, address);
        }

        self.selection.set_members(&self.links);
        self.reselect_neighbours(now);
        self.request_advertisements(now, &added);
        self.refresh_routes(now);
    }

    /// Sets the notice that each evicted machine gets when it dials this machine. The notice
    /// arrives there as [`MeshOutput::Evicted`].
    ///
    /// Keep a notice below 110 bytes, so that the response is shorter than the initiation.
    pub fn set_eviction_notices(&mut self, notices: BTreeMap<NodeId, Vec<u8>>) {
        self.eviction_notices = notices;
    }

    fn evict(&mut self, now: Moment, address: Ipv6Addr) {
        self.take_link_down(now, address);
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

    /// Returns the data plane, through which other threads can encrypt, decrypt and forward
    /// packets.
    pub fn plane(&self) -> Arc<DataPlane> {
        Arc::clone(&self.plane)
    }

    /// Returns when to call [`Mesh::handle_timeout`] next, or `None` if no timer is set.
    pub fn poll_timeout(&self) -> Option<Moment> {
        self.schedule.next_due()
    }

    /// Returns the next output. After every other call, poll until this returns `None`.
    pub fn poll_output(&mut self) -> Option<MeshOutput> {
        self.outputs.pop_front()
    }

    #[cfg(test)]
    pub(crate) fn link_endpoint(&self, node: NodeId) -> Option<SocketAddr> {
        self.links.active(node.address()).map(|live| live.endpoint.remote)
    }

    /// Closes all links and sessions, and reseeds the random number generator. Call this after the
    /// machine has resumed from a memory snapshot, because it would otherwise use the same keys and
    /// counters twice. Call [`Mesh::set_peers`] afterwards.
    pub fn reset_sessions_and_reseed(&mut self, now: Moment, seed: [u8; 32]) {
        self.random = StdRng::from_seed(seed);
        self.boot = self.random.next_u64();
        self.set_peers(now, Vec::new());
    }

    /// Notifies the neighbours, closes all links and cancels all timers.
    pub fn shutdown(&mut self, now: Moment) {
        for peer in self.links.live().clone() {
            self.send_to_neighbour(peer, &Frame::Close);
            self.take_link_down(now, peer);
        }
        self.schedule = TimerQueue::default();
    }

    /// Returns a random seed for the ephemeral key of one handshake.
    pub(super) fn new_handshake_seed(&mut self) -> [u8; 32] {
        let mut seed = [0u8; 32];
        self.random.fill_bytes(&mut seed);
        for (byte, new) in seed.iter_mut().zip((self.entropy)().unwrap_or_default()) {
            *byte ^= new;
        }
        seed
    }

    /// Returns a random number in 0.0..1.0.
    pub(super) fn jitter(&mut self) -> f64 {
        f64::from(self.random.next_u32()) / f64::from(u32::MAX)
    }

    /// Sends a payload to a member, encrypted end to end and forwarded hop by hop. Like any
    /// datagram, the payload can be lost.
    ///
    /// # Errors
    ///
    /// Fails if `destination` is this machine, and in the same cases as [`Mesh::send_payload`].
    pub fn send(
        &mut self,
        now: Moment,
        destination: NodeId,
        protocol: AgentProtocol,
        payload: &[u8],
    ) -> Result<(), SendError> {
        let address = destination.address();
        if address == self.own {
            return Err(SendError::ToItself);
        }
        if !self.links.contains_key(&address) {
            return Err(SendError::Unknown(destination));
        }
        self.send_payload(now, destination, protocol.into(), payload)
    }

    /// Sends a payload of any type to a member. If there is no session yet, the payload is queued
    /// briefly.
    ///
    /// # Errors
    ///
    /// Fails if the payload is longer than [`SEND_LENGTH_MAX`], if `destination` is not a member or
    /// is unreachable, or if the queue is full.
    pub fn send_payload(
        &mut self,
        now: Moment,
        destination: NodeId,
        protocol: PayloadType,
        payload: &[u8],
    ) -> Result<(), SendError> {
        let limit = SEND_LENGTH_MAX;
        if payload.len() > limit {
            return Err(SendError::TooLong { length: payload.len(), limit });
        }

        let address = destination.address();
        let link = self.links.get(&address).ok_or(SendError::Unknown(destination))?;
        let is_connecting = link.is_connecting();

        let sender = self.plane.encryptor_for(now, address);
        self.handle_plane_events(now);
        if let Some(sender) = sender
            && self.encrypt_and_send(&sender, protocol, payload).is_some()
        {
            return Ok(());
        }

        if !is_connecting && !self.routes.contains_key(&address) {
            return Err(SendError::NoRoute(destination));
        }

        let full = SendError::QueueFull(destination);
        if !self.queue.0.contains_key(&address) && self.queue.0.len() >= QUEUED_DESTINATIONS_MAX {
            return Err(full);
        }
        let queue = self.queue.0.entry(address).or_default();
        if queue.len() >= QUEUE_LENGTH_MAX {
            return Err(full);
        }

        let expires_at = now + self.settings.queue_timeout;
        queue.push_back(QueuedPacket { expires_at, protocol, payload: payload.to_vec() });
        self.schedule.set_if_earlier(Timer::Queue, expires_at);
        Ok(())
    }

    /// Encrypts and sends a payload. Returns `None` if a key is used up.
    pub(super) fn encrypt_and_send(
        &mut self,
        sender: &PacketEncryptor,
        protocol: PayloadType,
        payload: &[u8],
    ) -> Option<()> {
        let mut datagram = vec![0u8; payload.len() + OVERHEAD];
        datagram
            .get_mut(PacketEncryptor::HEADROOM..)?
            .get_mut(..payload.len())?
            .copy_from_slice(payload);

        sender.seal(protocol, &mut datagram)?;
        let fragments = sender.fragment(&datagram);
        output_datagram(&mut self.outputs, sender.endpoint(), datagram, fragments);
        Some(())
    }

    /// Forwards a routed frame to the next neighbour. Returns `false` if there is none.
    pub(super) fn forward(
        &mut self,
        now: Moment,
        routed: &RoutedPayload<'_>,
        came_from: Option<Ipv6Addr>,
    ) -> bool {
        let Some(hop) = self.routes.get(&routed.destination).map(|route| route.first_hop) else {
            return false;
        };
        // A route leads back to the previous hop only while members disagree about the links.
        if Some(hop) == came_from {
            return false;
        }

        self.record_link_use(now, hop);
        self.send_to_neighbour(hop, &Frame::Routed(*routed))
    }

    /// Encrypts a frame and sends it to a neighbour. Returns `false` if there is no usable link.
    pub(super) fn send_to_neighbour(&mut self, peer: Ipv6Addr, frame: &Frame<'_>) -> bool {
        let Some(link) = self.links.get_mut(&peer) else { return false };
        let Some((destination, datagram)) = link.seal(frame) else { return false };
        let fragments = link.fragment(&datagram);
        output_datagram(&mut self.outputs, destination, datagram, fragments);
        true
    }

    /// Sends the queued packets whose destination has a session, requests sessions for the others,
    /// and drops packets that are too old.
    pub(super) fn flush_queue(&mut self, now: Moment) {
        let mut waiting = std::mem::take(&mut self.queue.0);
        for (destination, queue) in &mut waiting {
            let is_unreachable = !self.routes.contains_key(destination)
                && !self.links.get(destination).is_some_and(Neighbour::is_connecting);
            while queue.front().is_some_and(|packet| packet.expires_at <= now)
                && let Some(packet) = queue.pop_front()
            {
                // While a link is being established, the sending process's next attempt can
                // succeed.
                if is_unreachable && packet.protocol.is_ip_packet() {
                    self.outputs.push_back(MeshOutput::Unreachable { packet: packet.payload });
                }
            }

            if queue.is_empty() {
                continue;
            }
            let Some(sender) = self.plane.encryptor_for(now, *destination) else { continue };
            for packet in queue.drain(..) {
                self.encrypt_and_send(&sender, packet.protocol, &packet.payload);
            }
        }

        waiting.retain(|_, queue| !queue.is_empty());
        let next =
            waiting.values().filter_map(|queue| queue.front()).map(|packet| packet.expires_at);
        self.schedule.set(Timer::Queue, next.min());
        self.queue.0 = waiting;
        self.handle_plane_events(now);
    }

    /// Updates the data plane's entry for a neighbour. Call it after every change of its sessions
    /// or endpoint, and when the link comes up or goes down.
    pub(super) fn publish_link(&self, peer: Ipv6Addr) {
        let Some(link) = self.links.get(&peer) else {
            self.plane.set_link(peer, None, []);
            return;
        };

        let outbound = link.live.as_ref().zip(link.sessions.current.as_ref());
        let outbound = outbound.map(|(live, session)| OutboundLink {
            keys: Arc::clone(&session.hop.sender),
            endpoint: live.destination(),
            datagram_max: live.mtu.datagram_max(live.endpoint.remote),
            traffic: Arc::clone(&live.traffic),
        });

        let inbound = link.sessions.iter().map(|session| Arc::clone(&session.hop.receiver));
        self.plane.set_link(peer, outbound, inbound);
    }

    /// Handles the data plane's pending events. Call this whenever [`DataPlane::has_events`]
    /// returns `true`.
    pub fn handle_plane_events(&mut self, now: Moment) {
        for event in self.plane.take_events() {
            match event {
                PlaneEvent::SessionWanted(peer) => self.request_session(now, peer),
                PlaneEvent::SessionUsed { peer, index } => {
                    self.handle_first_session_packet(now, peer, index);
                }
                PlaneEvent::SessionUnknown { peer, neighbour } => {
                    self.handle_unknown_session(now, peer, neighbour);
                }
                PlaneEvent::LinkUsed { peer, index, source } => {
                    self.link_used(now, peer, index, source);
                }
                PlaneEvent::LinkMoved { peer, index, source } => {
                    self.link_moved(now, peer, index, source);
                }
                PlaneEvent::LinkInUse(peer) => self.record_link_use(now, peer),
                PlaneEvent::LinkRekeyDue(peer) => {
                    self.schedule.set_if_earlier(Timer::Link(peer), now);
                }
            }
        }
    }

    /// Records that packets use the link to `peer`, so that the link is pinged soon unless a pong
    /// has just arrived.
    pub(super) fn record_link_use(&mut self, now: Moment, peer: Ipv6Addr) {
        let live = self.links.active_mut(peer);
        if let Some(live) = live
            && live.quality.record_use(now)
        {
            self.schedule.set_if_earlier(Timer::Link(peer), live.ping_due(&self.settings));
        }
    }

    /// Activates the link session `index` if the neighbour has just used it for the first time.
    fn link_used(&mut self, now: Moment, peer: Ipv6Addr, index: u32, source: Endpoint) {
        if self.links.get(&peer).is_some_and(|link| link.sessions.is_next(index)) {
            self.activate_next_session(now, peer, source);
            self.ping(now, peer);
            self.reschedule_link_timer(now, peer);
        }
    }

    /// Updates the endpoint of the link to `peer`, whose newest packet came from `source`.
    fn link_moved(&mut self, now: Moment, peer: Ipv6Addr, index: u32, source: Endpoint) {
        let Some(link) = self.links.get_mut(&peer) else { return };
        let current = link.sessions.current.as_ref();
        if current.is_some_and(|session| session.local_index == index)
            && let Some(live) = &mut link.live
        {
            live.update_endpoint(now, source);
            link.last_endpoint = Some(source.remote);
            self.publish_link(peer);
        }
    }
}

/// Converts an IPv4-mapped IPv6 address to plain IPv4.
pub(super) fn canonical(endpoint: SocketAddr) -> SocketAddr {
    SocketAddr::new(endpoint.ip().to_canonical(), endpoint.port())
}

struct QueuedPacket {
    expires_at: Moment,
    protocol: PayloadType,
    payload: Vec<u8>,
}

/// The packets that wait for a session or a route, keyed by destination.
#[derive(Default)]
pub(super) struct SendQueue(BTreeMap<Ipv6Addr, VecDeque<QueuedPacket>>);

impl SendQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn has_packets_for(&self, destination: Ipv6Addr) -> bool {
        self.0.contains_key(&destination)
    }

    pub(super) fn forget(&mut self, destination: Ipv6Addr) {
        self.0.remove(&destination);
    }
}

/// Outputs a datagram, in fragments if it is longer than the path allows.
pub(super) fn output_datagram(
    outputs: &mut VecDeque<MeshOutput>,
    destination: Endpoint,
    datagram: Vec<u8>,
    fragments: Option<Fragments>,
) {
    match fragments {
        None => outputs.push_back(MeshOutput::Transmit { destination, datagram }),
        Some(fragments) => outputs.extend(
            fragments
                .iter()
                .map(|fragment| MeshOutput::Transmit { destination, datagram: fragment.to_vec() }),
        ),
    }
}
