//! The path of a data packet: the keys and routes that the mesh publishes, how a packet is
//! encrypted, received or forwarded with them, and the events that go back to the mesh.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use raptor_model::Moment;

use crate::data_plane::e2e_session::E2eSession;
use crate::data_plane::fragment::{self, Fragments};
use crate::data_plane::header::{self, Header, OVERHEAD, PayloadType, is_data_packet, write_ttl};
use crate::data_plane::hop_mac::{CounterComparison, HopSigner, HopVerifier};
use crate::output::Endpoint;
use crate::wire::DATAGRAM_LENGTH_MAX;

/// The length in bytes above which sending a datagram triggers a check of the path MTU. Ordinary
/// pings are much shorter.
const LONG_DATAGRAM_BYTES: usize = 1_000;

/// Counters of the data packets on one link. They are kept when the link's keys change.
#[derive(Debug, Default)]
pub struct Traffic {
    received_at_us: AtomicU64,
    packets_received: AtomicU64,
    packets_expected: AtomicU64,
    bytes_received: AtomicU64,
    packets_sent: AtomicU64,
    bytes_sent: AtomicU64,
    /// Whether a long datagram was sent since the last check.
    is_long: AtomicBool,
    /// Whether anything was sent since the last pong.
    is_in_use: AtomicBool,
}

/// A snapshot of a link's [`Traffic`] counters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TrafficCounts {
    /// When the last authentic datagram arrived.
    pub received_at: Moment,
    pub packets_received: u64,
    /// The number of datagrams that the neighbour has sent, according to the counters in them.
    pub packets_expected: u64,
    pub bytes_received: u64,
    pub packets_sent: u64,
    pub bytes_sent: u64,
}

impl Traffic {
    /// Counts a received datagram whose counter is `advance` above the previous highest counter.
    pub(super) fn record_received(&self, now: Moment, length: usize, advance: u64) {
        let micros = u64::try_from(now.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.received_at_us.fetch_max(micros, Ordering::Relaxed);
        self.packets_received.fetch_add(1, Ordering::Relaxed);
        self.packets_expected.fetch_add(advance, Ordering::Relaxed);
        self.bytes_received.fetch_add(length as u64, Ordering::Relaxed);
    }

    pub(super) fn record_sent(&self, length: usize) {
        self.packets_sent.fetch_add(1, Ordering::Relaxed);
        self.bytes_sent.fetch_add(length as u64, Ordering::Relaxed);
        if length > LONG_DATAGRAM_BYTES && !self.is_long.load(Ordering::Relaxed) {
            self.is_long.store(true, Ordering::Relaxed);
        }
    }

    /// Returns whether a long datagram was sent since the last call. Some paths drop long
    /// datagrams.
    pub(crate) fn take_long_datagram_flag(&self) -> bool {
        self.is_long.swap(false, Ordering::Relaxed)
    }

    /// Records that a packet is about to be sent. Returns whether it is the first since the last
    /// pong.
    pub(super) fn mark_in_use(&self) -> bool {
        !self.is_in_use.load(Ordering::Relaxed) && !self.is_in_use.swap(true, Ordering::Relaxed)
    }

    /// Records that a pong has arrived, which proves that the link works.
    pub(crate) fn record_pong(&self) {
        self.is_in_use.store(false, Ordering::Relaxed);
    }

    pub(crate) fn counts(&self) -> TrafficCounts {
        let get = |count: &AtomicU64| count.load(Ordering::Relaxed);
        TrafficCounts {
            received_at: Moment::at(Duration::from_micros(get(&self.received_at_us))),
            packets_received: get(&self.packets_received),
            packets_expected: get(&self.packets_expected),
            bytes_received: get(&self.bytes_received),
            packets_sent: get(&self.packets_sent),
            bytes_sent: get(&self.bytes_sent),
        }
    }
}

/// Everything that the data plane needs to send packets to one neighbour.
#[derive(Clone)]
pub struct OutboundLink {
    /// The key that authenticates packets on this hop.
    pub keys: Arc<HopSigner>,
    /// The neighbour's address, and the local address to send from.
    pub endpoint: Endpoint,
    /// The length of the longest datagram that needs no fragments on this link, in bytes.
    pub datagram_max: usize,
    /// The link's packet counters, which are shared with the mesh.
    pub traffic: Arc<Traffic>,
}

pub(super) struct InboundLink {
    pub(super) peer: Ipv6Addr,
    pub(super) keys: Arc<HopVerifier>,
}

/// The lookup tables of the data plane. Addresses are stored as integers, which are faster to
/// compare.
#[derive(Default)]
pub(super) struct ForwardingTables {
    /// The keys that authenticate packets from neighbours, keyed by local index.
    pub(super) inbound: BTreeMap<u32, InboundLink>,
    /// The links that are up, keyed by the neighbour's address.
    outbound: BTreeMap<u128, OutboundLink>,
    /// The first hop, keyed by destination.
    routes: BTreeMap<u128, u128>,
    /// The sessions that decrypt incoming packets, keyed by local index.
    pub(super) decrypting: BTreeMap<u32, Arc<E2eSession>>,
    /// The sessions that encrypt outgoing packets, keyed by destination.
    encrypting: BTreeMap<u128, Arc<E2eSession>>,
}

impl ForwardingTables {
    pub(super) fn outbound(&self, peer: Ipv6Addr) -> Option<&OutboundLink> {
        self.outbound.get(&peer.to_bits())
    }

    pub(super) fn first_hop(&self, destination: Ipv6Addr) -> Option<(Ipv6Addr, &OutboundLink)> {
        let hop = self.routes.get(&destination.to_bits())?;
        Some((Ipv6Addr::from_bits(*hop), self.outbound.get(hop)?))
    }

    pub(super) fn sealing_session(&self, destination: Ipv6Addr) -> Option<&Arc<E2eSession>> {
        self.encrypting.get(&destination.to_bits())
    }
}

/// The keys, routes and sessions for data packets, shared by the mesh and the threads that move
/// packets.
pub struct DataPlane {
    pub(super) own: Ipv6Addr,
    pub(super) rekey_after: Duration,
    pub(super) reject_after: Duration,
    tables: RwLock<ForwardingTables>,
    events: Mutex<PendingEvents>,
    has_events: AtomicBool,
}

impl DataPlane {
    /// Creates the data plane of the machine with the mesh address `own`. A session must be
    /// replaced after `rekey_after`, and encrypts nothing after `reject_after`.
    pub fn new(own: Ipv6Addr, rekey_after: Duration, reject_after: Duration) -> Self {
        Self {
            own,
            rekey_after,
            reject_after,
            tables: RwLock::default(),
            events: Mutex::default(),
            has_events: AtomicBool::new(false),
        }
    }

    /// Returns this machine's mesh address.
    pub fn own_address(&self) -> Ipv6Addr {
        self.own
    }

    pub(crate) fn take_events(&self) -> Vec<PlaneEvent> {
        if !self.has_events.swap(false, Ordering::AcqRel) {
            return Vec::new();
        }
        self.events.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Returns whether events are waiting for
    /// [`Mesh::handle_plane_events`](crate::Mesh::handle_plane_events). The threads that move
    /// packets check this after each batch, and wake the mesh.
    pub fn has_events(&self) -> bool {
        self.has_events.load(Ordering::Acquire)
    }

    pub(super) fn push(&self, event: PlaneEvent) {
        self.events.lock().unwrap_or_else(PoisonError::into_inner).push(event);
        self.has_events.store(true, Ordering::Release);
    }

    /// Replaces the entries for the link to `peer`. `outbound` is `None` while the link is down.
    /// `inbound` has the keys with which packets from `peer` are accepted.
    pub fn set_link(
        &self,
        peer: Ipv6Addr,
        outbound: Option<OutboundLink>,
        inbound: impl IntoIterator<Item = Arc<HopVerifier>>,
    ) {
        let mut tables = self.write();
        tables.inbound.retain(|_, known| known.peer != peer);
        for keys in inbound {
            tables.inbound.insert(keys.index(), InboundLink { peer, keys });
        }
        match outbound {
            Some(outbound) => tables.outbound.insert(peer.to_bits(), outbound),
            None => tables.outbound.remove(&peer.to_bits()),
        };
    }

    /// Returns the length of the longest payload to `destination` that needs no fragments, in
    /// bytes. For a route with several hops this assumes an MTU of at most 1,500, because the MTU
    /// of the other links is unknown here.
    pub fn payload_max(&self, destination: Ipv6Addr) -> usize {
        let tables = self.read();
        let hop = tables.first_hop(destination);
        let datagram_max = hop.map_or(DATAGRAM_LENGTH_MAX, |(hop, outbound)| {
            let others = if hop == destination { usize::MAX } else { DATAGRAM_LENGTH_MAX };
            outbound.datagram_max.min(others)
        });
        datagram_max.saturating_sub(OVERHEAD)
    }

    /// Replaces all routes. Each route is a pair of a destination and its first hop.
    pub fn set_routes(&self, routes: impl IntoIterator<Item = (Ipv6Addr, Ipv6Addr)>) {
        let bits = |(destination, first_hop): (Ipv6Addr, Ipv6Addr)| {
            (destination.to_bits(), first_hop.to_bits())
        };
        let routes = routes.into_iter().map(bits).collect();
        self.write().routes = routes;
    }

    /// Updates the sessions with `peer`. `encrypting` encrypts outgoing packets, and the sessions
    /// in `decrypting` decrypt incoming packets. The sessions with the local indices in `removed`
    /// are deleted.
    pub fn set_sessions(
        &self,
        peer: Ipv6Addr,
        encrypting: Option<Arc<E2eSession>>,
        decrypting: impl IntoIterator<Item = Arc<E2eSession>>,
        removed: impl IntoIterator<Item = u32>,
    ) {
        let mut tables = self.write();
        for index in removed {
            tables.decrypting.remove(&index);
        }
        for session in decrypting {
            tables.decrypting.insert(session.local_index, session);
        }
        match encrypting {
            Some(session) => tables.encrypting.insert(peer.to_bits(), session),
            None => tables.encrypting.remove(&peer.to_bits()),
        };
    }

    pub(super) fn read(&self) -> RwLockReadGuard<'_, ForwardingTables> {
        self.tables.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, ForwardingTables> {
        self.tables.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns an encryptor for packets to `destination`, or `None` if there is no route or no
    /// usable session. A missing or old session is requested from the mesh. The caller queues or
    /// drops the packet in the meantime.
    pub fn encryptor_for(&self, now: Moment, destination: Ipv6Addr) -> Option<PacketEncryptor> {
        let tables = self.read();
        let session = tables.sealing_session(destination).cloned();
        let hop = tables.first_hop(destination).map(|(peer, outbound)| (peer, outbound.clone()));
        drop(tables);

        let hop = hop.map(|(peer, mut outbound)| {
            if peer != destination {
                // The MTU of the other links on the path is unknown here.
                outbound.datagram_max = outbound.datagram_max.min(DATAGRAM_LENGTH_MAX);
            }
            (peer, outbound)
        });

        let age = session.as_ref().map(|session| now.since(session.created_at));
        let is_usable = age.is_some_and(|age| age < self.reject_after);
        let needs_new_session = session.as_ref().is_none_or(|session| {
            let grace = u32::from(!session.initiator);
            let rekey_after =
                self.rekey_after + self.rekey_after / RESPONDER_REKEY_DELAY_DIVISOR * grace;
            now.since(session.created_at) >= rekey_after || session.needs_rekey()
        });
        if needs_new_session && destination != self.own {
            self.push(PlaneEvent::SessionWanted(destination));
        }
        if !is_usable {
            return None;
        }

        let session = session?;
        let (peer, hop) = hop?;

        if hop.keys.needs_rekey() {
            self.push(PlaneEvent::LinkRekeyDue(peer));
        }
        if hop.traffic.mark_in_use() {
            self.push(PlaneEvent::LinkInUse(peer));
        }
        Some(PacketEncryptor { own: self.own, session, hop })
    }

    /// Authenticates a datagram, then decrypts it in place or prepares it for the next hop.
    pub fn receive<'a>(
        &self,
        now: Moment,
        source: Endpoint,
        datagram: &'a mut [u8],
    ) -> PacketAction<'a> {
        if !is_data_packet(datagram) {
            return match fragment::FragmentHeader::read(datagram) {
                Some(header) => self.receive_fragment(now, source, &header, datagram),
                None => PacketAction::Control,
            };
        }

        let Some(header) = Header::read(datagram) else { return PacketAction::Drop };
        let tables = self.read();
        let Some(peer) = self.check(&tables, now, source, &header, datagram) else {
            return PacketAction::Drop;
        };
        if header.destination != self.own {
            return self.forward(&tables, peer, &header, datagram);
        }

        let Some(session) = tables.decrypting.get(&header.session) else {
            drop(tables);
            self.push(PlaneEvent::SessionUnknown { peer: header.source, neighbour: peer });
            return PacketAction::Drop;
        };
        if session.peer != header.source || header.source == self.own {
            return PacketAction::Drop;
        }

        let session = Arc::clone(session);
        drop(tables);
        let Some(opened) = session.open(header.session_counter, datagram) else {
            return PacketAction::Drop;
        };

        if opened.first {
            let peer = session.peer;
            let index = session.local_index;
            self.push(PlaneEvent::SessionUsed { peer, index });
        }
        match opened.protocol {
            None | Some(PayloadType::Empty) => PacketAction::Drop,
            Some(protocol) => {
                PacketAction::Deliver { source: session.peer, protocol, payload: opened.payload }
            }
        }
    }

    /// Verifies the hop's MAC and records the packet. Returns the neighbour that sent it, or `None`
    /// if it is forged or replayed.
    fn check(
        &self,
        tables: &ForwardingTables,
        now: Moment,
        source: Endpoint,
        header: &Header,
        datagram: &[u8],
    ) -> Option<Ipv6Addr> {
        let inbound = tables.inbound.get(&header.receiver)?;
        let checked = inbound.keys.check(header.counter, datagram)?;
        self.record_packet(tables, now, source, inbound, datagram.len(), checked);
        Some(inbound.peer)
    }

    /// Counts an authenticated packet, and raises events if it uses new keys or comes from a new
    /// address.
    pub(super) fn record_packet(
        &self,
        tables: &ForwardingTables,
        now: Moment,
        source: Endpoint,
        inbound: &InboundLink,
        length: usize,
        checked: CounterComparison,
    ) {
        let peer = inbound.peer;
        let index = inbound.keys.index();
        if checked.first {
            self.push(PlaneEvent::LinkUsed { peer, index, source });
        }
        if let Some(outbound) = tables.outbound(peer) {
            outbound.traffic.record_received(now, length, checked.advance);
            if checked.newest && !outbound.endpoint.has_same_addresses(&source) {
                self.push(PlaneEvent::LinkMoved { peer, index, source });
            }
        }
    }

    /// Rewrites a packet for another member in place for its next hop.
    fn forward<'a>(
        &self,
        tables: &ForwardingTables,
        came_from: Ipv6Addr,
        header: &Header,
        datagram: &mut [u8],
    ) -> PacketAction<'a> {
        if header.ttl <= 1 || header.source == self.own {
            return PacketAction::Drop;
        }

        // A route leads back to the previous hop only while members disagree about the links.
        let hop = tables.first_hop(header.destination).filter(|(hop, _)| *hop != came_from);
        let Some((peer, outbound)) = hop else { return PacketAction::Drop };

        write_ttl(datagram, header.ttl - 1);
        if outbound.keys.sign(datagram).is_none() {
            return PacketAction::Drop;
        }

        if outbound.keys.needs_rekey() {
            self.push(PlaneEvent::LinkRekeyDue(peer));
        }
        if outbound.traffic.mark_in_use() {
            self.push(PlaneEvent::LinkInUse(peer));
        }

        outbound.traffic.record_sent(datagram.len());
        let fragments = outbound.keys.fragment(datagram, outbound.datagram_max);
        PacketAction::Forward { destination: outbound.endpoint, fragments }
    }
}

/// The responder of a session replaces its keys later than the initiator, by `rekey_after` divided
/// by this number. That way, usually only one side starts the new handshake.
const RESPONDER_REKEY_DELAY_DIVISOR: u32 = 12;

/// Encrypts payloads for one destination. Keep it for one batch only, because keys and routes
/// change.
pub struct PacketEncryptor {
    own: Ipv6Addr,
    session: Arc<E2eSession>,
    hop: OutboundLink,
}

impl PacketEncryptor {
    /// The number of free bytes that a datagram needs before the payload, for the headers.
    pub const HEADROOM: usize = header::HEADROOM;
    /// The number of free bytes that a datagram needs after the payload, for the authentication
    /// tag.
    pub const TAILROOM: usize = header::TAILROOM;

    /// Returns the endpoint of the first hop, to which the datagrams must be sent.
    pub fn endpoint(&self) -> Endpoint {
        self.hop.endpoint
    }

    /// Returns the length of the longest payload that fits into a datagram to the first hop, in
    /// bytes.
    pub fn payload_max(&self) -> usize {
        self.hop.datagram_max.saturating_sub(OVERHEAD)
    }

    /// Encrypts `datagram`, which consists of [`Self::HEADROOM`] free bytes, the payload and
    /// [`Self::TAILROOM`] free bytes. Returns `None` if a key is used up or the datagram is too
    /// short.
    pub fn seal(&self, protocol: PayloadType, datagram: &mut [u8]) -> Option<()> {
        self.session.seal(self.own, protocol, datagram)?;
        self.hop.keys.sign(datagram)?;
        self.hop.traffic.record_sent(datagram.len());
        Some(())
    }

    /// Splits an encrypted datagram into fragments. Returns `None` if it fits the path to the first
    /// hop.
    pub fn fragment(&self, datagram: &[u8]) -> Option<Fragments> {
        self.hop.keys.fragment(datagram, self.hop.datagram_max)
    }
}

/// The action that the caller of [`DataPlane::receive`] must take for a datagram.
#[derive(Debug, PartialEq, Eq)]
pub enum PacketAction<'a> {
    /// Deliver the payload. The packet is addressed to this machine, authentic and not a replay.
    Deliver {
        /// The mesh address of the authenticated sender.
        source: Ipv6Addr,
        /// The type of the payload.
        protocol: PayloadType,
        /// The decrypted payload, within the datagram's buffer.
        payload: &'a mut [u8],
    },
    /// Forward the datagram, which has been rewritten in place for the next hop.
    Forward {
        /// The endpoint of the next hop.
        destination: Endpoint,
        /// The fragments to send instead, if the datagram is longer than the path allows.
        fragments: Option<Fragments>,
    },
    /// Handle this reassembled datagram as if it had arrived in one piece. The received datagram
    /// was its last fragment.
    Reassembled(Vec<u8>),
    /// Pass the datagram to [`Mesh::handle_datagram`](crate::Mesh::handle_datagram), because it is
    /// not a data packet.
    Control,
    /// Do nothing. The datagram is forged, replayed, invalid, unroutable, empty or an incomplete
    /// fragment.
    Drop,
}

/// The maximum number of pending events of one kind. Further events are dropped, and later packets
/// raise them again.
const EVENTS_MAX: usize = 256;

/// A notification from the data plane to the mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlaneEvent {
    /// There is a packet for this member, but the session is missing or must be replaced.
    SessionWanted(Ipv6Addr),
    /// The peer has used a session for the first time.
    SessionUsed { peer: Ipv6Addr, index: u32 },
    /// A packet arrived for a session that does not exist here.
    SessionUnknown {
        /// The packet's unverified source.
        peer: Ipv6Addr,
        neighbour: Ipv6Addr,
    },
    /// A neighbour has used a link's keys for the first time.
    LinkUsed { peer: Ipv6Addr, index: u32, source: Endpoint },
    /// A neighbour's newest packet came from a new address.
    LinkMoved { peer: Ipv6Addr, index: u32, source: Endpoint },
    /// The keys of the link to this neighbour have signed so many packets that they must be
    /// replaced.
    LinkRekeyDue(Ipv6Addr),
    /// The first packet since the last pong was sent over the link to this neighbour.
    LinkInUse(Ipv6Addr),
}

impl PlaneEvent {
    fn kind(&self) -> u8 {
        match self {
            Self::SessionWanted(_) => 0,
            Self::SessionUsed { .. } => 1,
            Self::SessionUnknown { .. } => 2,
            Self::LinkUsed { .. } => 3,
            Self::LinkMoved { .. } => 4,
            Self::LinkRekeyDue(_) => 5,
            Self::LinkInUse(_) => 6,
        }
    }

    fn peer(&self) -> Ipv6Addr {
        match self {
            Self::SessionWanted(peer)
            | Self::SessionUsed { peer, .. }
            | Self::SessionUnknown { peer, .. }
            | Self::LinkUsed { peer, .. }
            | Self::LinkMoved { peer, .. }
            | Self::LinkRekeyDue(peer)
            | Self::LinkInUse(peer) => *peer,
        }
    }
}

/// The events that the mesh has not handled yet. Only the latest event of each kind is kept for
/// each member.
#[derive(Debug, Default)]
pub(super) struct PendingEvents([BTreeMap<Ipv6Addr, PlaneEvent>; 7]);

impl PendingEvents {
    pub(super) fn push(&mut self, event: PlaneEvent) {
        let events = &mut self.0[usize::from(event.kind())];
        if events.len() < EVENTS_MAX || events.contains_key(&event.peer()) {
            events.insert(event.peer(), event);
        }
    }

    pub(super) fn take(&mut self) -> Vec<PlaneEvent> {
        self.0.iter_mut().flat_map(|events| std::mem::take(events).into_values()).collect()
    }
}
