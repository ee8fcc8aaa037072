//! The path of a data packet: the keys and routes that the mesh publishes, how a packet is encrypted,
//! received or forwarded with them, and the events that go back to the mesh.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use raptor_model::Moment;

use crate::data_plane::e2e_session::E2eSession;
use crate::data_plane::fragment::{self, Fragments};
use crate::data_plane::header::{self, Header, OVERHEAD, PayloadType, is_carried, write_ttl};
use crate::data_plane::hop_mac::{CheckedPacket, HopSigner, HopVerifier};
use crate::output::Endpoint;
use crate::wire::DATAGRAM_LENGTH_MAX;

/// Datagrams longer than this count as long. The pings that prove a link are much shorter.
const LONG: usize = 1_000;

/// Counts of the data packets on one link. They stay when the link's keys change.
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
    /// Whether anything was sent since the last answered ping.
    is_loaded: AtomicBool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TrafficCounts {
    /// When the last authentic datagram arrived.
    pub received_at: Moment,
    pub packets_received: u64,
    /// Datagrams that the neighbour has sent, according to their counters.
    pub packets_expected: u64,
    pub bytes_received: u64,
    pub packets_sent: u64,
    pub bytes_sent: u64,
}

impl Traffic {
    /// Counts a datagram whose counter is `advance` above the highest one before.
    pub(super) fn received(&self, now: Moment, length: usize, advance: u64) {
        let micros = u64::try_from(now.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.received_at_us.fetch_max(micros, Ordering::Relaxed);
        self.packets_received.fetch_add(1, Ordering::Relaxed);
        self.packets_expected.fetch_add(advance, Ordering::Relaxed);
        self.bytes_received.fetch_add(length as u64, Ordering::Relaxed);
    }

    pub(super) fn sent(&self, length: usize) {
        self.packets_sent.fetch_add(1, Ordering::Relaxed);
        self.bytes_sent.fetch_add(length as u64, Ordering::Relaxed);
        if length > LONG && !self.is_long.load(Ordering::Relaxed) {
            self.is_long.store(true, Ordering::Relaxed);
        }
    }

    /// Whether a long datagram was sent since the last call. Some paths drop those.
    pub(crate) fn was_long(&self) -> bool {
        self.is_long.swap(false, Ordering::Relaxed)
    }

    /// Records that something is about to be sent. Returns whether it is the first since the last answered
    /// ping.
    pub(super) fn load(&self) -> bool {
        !self.is_loaded.load(Ordering::Relaxed) && !self.is_loaded.swap(true, Ordering::Relaxed)
    }

    pub(crate) fn proved(&self) {
        self.is_loaded.store(false, Ordering::Relaxed);
    }

    pub fn counts(&self) -> TrafficCounts {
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

#[derive(Clone)]
pub struct OutboundLink {
    pub keys: Arc<HopSigner>,
    pub endpoint: Endpoint,
    /// Longest datagram for the link, in bytes.
    pub datagram_max: usize,
    pub traffic: Arc<Traffic>,
}

pub(super) struct InboundLink {
    pub(super) peer: Ipv6Addr,
    pub(super) keys: Arc<HopVerifier>,
}

/// Addresses are stored as numbers, which are faster to compare.
#[derive(Default)]
pub(super) struct ForwardingTables {
    pub(super) inbound: BTreeMap<u32, InboundLink>,
    outbound: BTreeMap<u128, OutboundLink>,
    routes: BTreeMap<u128, u128>,
    /// Sessions that decrypt, by local index.
    pub(super) opening: BTreeMap<u32, Arc<E2eSession>>,
    /// Sessions that encrypt, by destination.
    sealing: BTreeMap<u128, Arc<E2eSession>>,
}

impl ForwardingTables {
    pub(super) fn outbound(&self, peer: Ipv6Addr) -> Option<&OutboundLink> {
        self.outbound.get(&peer.to_bits())
    }

    pub(super) fn first_hop(&self, destination: Ipv6Addr) -> Option<(Ipv6Addr, &OutboundLink)> {
        let hop = self.routes.get(&destination.to_bits())?;
        Some((Ipv6Addr::from_bits(*hop), self.outbound.get(hop)?))
    }

    pub(super) fn sealing(&self, destination: Ipv6Addr) -> Option<&Arc<E2eSession>> {
        self.sealing.get(&destination.to_bits())
    }
}

/// The keys, routes and sessions for data packets, shared by the mesh and the threads that move packets.
pub struct DataPlane {
    pub(super) own: Ipv6Addr,
    pub(super) rekey_after: Duration,
    pub(super) reject_after: Duration,
    tables: RwLock<ForwardingTables>,
    events: Mutex<PendingEvents>,
    has_events: AtomicBool,
}

impl DataPlane {
    /// The data plane of the machine with the address `own`. Sessions must be replaced after `rekey_after`
    /// and encrypt nothing after `reject_after`.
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

    pub fn own(&self) -> Ipv6Addr {
        self.own
    }

    pub(crate) fn take_events(&self) -> Vec<PlaneEvent> {
        if !self.has_events.swap(false, Ordering::AcqRel) {
            return Vec::new();
        }
        self.events.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Whether there are pending events. The threads that move packets check this after each batch and wake
    /// the mesh.
    pub fn has_events(&self) -> bool {
        self.has_events.load(Ordering::Acquire)
    }

    pub(super) fn push(&self, event: PlaneEvent) {
        self.events.lock().unwrap_or_else(PoisonError::into_inner).push(event);
        self.has_events.store(true, Ordering::Release);
    }

    /// Updates a link: how to send over it if it works, and the keys that are accepted.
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

    /// Longest payload to `destination` that needs no fragments, in bytes. If the route has more than one hop
    /// this assumes common links, because the MTU of the others is unknown here.
    pub fn payload_max(&self, destination: Ipv6Addr) -> usize {
        let tables = self.read();
        let hop = tables.first_hop(destination);
        let datagram_max = hop.map_or(DATAGRAM_LENGTH_MAX, |(hop, outbound)| {
            let others = if hop == destination { usize::MAX } else { DATAGRAM_LENGTH_MAX };
            outbound.datagram_max.min(others)
        });
        datagram_max.saturating_sub(OVERHEAD)
    }

    pub fn set_routes(&self, routes: impl IntoIterator<Item = (Ipv6Addr, Ipv6Addr)>) {
        let bits = |(one, other): (Ipv6Addr, Ipv6Addr)| (one.to_bits(), other.to_bits());
        let routes = routes.into_iter().map(bits).collect();
        self.write().routes = routes;
    }

    /// Sets the sessions with one peer: the one that encrypts, and those that decrypt.
    pub fn set_sessions(
        &self,
        peer: Ipv6Addr,
        sealing: Option<Arc<E2eSession>>,
        opening: impl IntoIterator<Item = Arc<E2eSession>>,
        gone: impl IntoIterator<Item = u32>,
    ) {
        let mut tables = self.write();
        for index in gone {
            tables.opening.remove(&index);
        }
        for session in opening {
            tables.opening.insert(session.local_index, session);
        }
        match sealing {
            Some(session) => tables.sealing.insert(peer.to_bits(), session),
            None => tables.sealing.remove(&peer.to_bits()),
        };
    }

    pub(super) fn read(&self) -> RwLockReadGuard<'_, ForwardingTables> {
        self.tables.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, ForwardingTables> {
        self.tables.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// A sender for `destination`. Returns None if there is no route or no session. The mesh is then asked to
    /// create a session, and the caller queues or drops the packet.
    pub fn sender(&self, now: Moment, destination: Ipv6Addr) -> Option<PacketEncryptor> {
        let tables = self.read();
        let session = tables.sealing(destination).cloned();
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
        let usable = age.is_some_and(|age| age < self.reject_after);
        let aged = session.as_ref().is_none_or(|session| {
            let grace = u32::from(!session.initiator);
            let rekey_after = self.rekey_after + self.rekey_after / GRACE_SHARE * grace;
            now.since(session.created_at) >= rekey_after || session.needs_rekey()
        });
        if aged && destination != self.own {
            self.push(PlaneEvent::SessionWanted(destination));
        }
        let session = session.filter(|_| usable)?;
        let (peer, hop) = hop?;
        if hop.keys.needs_rekey() {
            self.push(PlaneEvent::LinkRekeyDue(peer));
        }
        if hop.traffic.load() {
            self.push(PlaneEvent::LinkLoaded(peer));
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
        if !is_carried(datagram) {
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
            return self.pass_on(&tables, peer, &header, datagram);
        }
        let Some(session) = tables.opening.get(&header.session) else {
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
            let (peer, index) = (session.peer, session.local_index);
            self.push(PlaneEvent::SessionUsed { peer, index });
        }
        match opened.protocol {
            None | Some(PayloadType::Nothing) => PacketAction::Drop,
            Some(protocol) => {
                PacketAction::Deliver { source: session.peer, protocol, payload: opened.payload }
            }
        }
    }

    /// Authenticates the hop. Returns the neighbour.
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
        self.note(tables, now, source, inbound, datagram.len(), checked);
        Some(inbound.peer)
    }

    pub(super) fn note(
        &self,
        tables: &ForwardingTables,
        now: Moment,
        source: Endpoint,
        inbound: &InboundLink,
        length: usize,
        checked: CheckedPacket,
    ) {
        let (peer, index) = (inbound.peer, inbound.keys.index());
        if checked.first {
            self.push(PlaneEvent::LinkUsed { peer, index, source });
        }
        if let Some(outbound) = tables.outbound(peer) {
            outbound.traffic.received(now, length, checked.advance);
            if checked.newest && !outbound.endpoint.is_at(&source) {
                self.push(PlaneEvent::LinkMoved { peer, index, source });
            }
        }
    }

    fn pass_on<'a>(
        &self,
        tables: &ForwardingTables,
        came_from: Ipv6Addr,
        header: &Header,
        datagram: &mut [u8],
    ) -> PacketAction<'a> {
        if header.ttl <= 1 || header.source == self.own {
            return PacketAction::Drop;
        }
        // A route leads back only while members disagree about the links.
        let hop = tables.first_hop(header.destination).filter(|(hop, _)| *hop != came_from);
        let Some((peer, outbound)) = hop else { return PacketAction::Drop };
        write_ttl(datagram, header.ttl - 1);
        if outbound.keys.sign(datagram).is_none() {
            return PacketAction::Drop;
        }
        if outbound.keys.needs_rekey() {
            self.push(PlaneEvent::LinkRekeyDue(peer));
        }
        if outbound.traffic.load() {
            self.push(PlaneEvent::LinkLoaded(peer));
        }
        outbound.traffic.sent(datagram.len());
        let fragments = outbound.keys.fragment(datagram, outbound.datagram_max);
        PacketAction::Forward { destination: outbound.endpoint, fragments }
    }
}

/// The responder of a session waits a twelfth longer before replacing it, so that usually only one side
/// begins.
const GRACE_SHARE: u32 = 12;

/// Sends payloads to one destination. Keep it for one batch only, because keys and routes change.
pub struct PacketEncryptor {
    own: Ipv6Addr,
    session: Arc<E2eSession>,
    hop: OutboundLink,
}

impl PacketEncryptor {
    /// Free bytes needed before the payload in a datagram.
    pub const HEADROOM: usize = header::HEADROOM;
    /// Free bytes needed after it.
    pub const TAILROOM: usize = header::TAILROOM;

    pub fn endpoint(&self) -> Endpoint {
        self.hop.endpoint
    }

    /// Longest payload that fits into a datagram to the first hop, in bytes.
    pub fn payload_max(&self) -> usize {
        self.hop.datagram_max.saturating_sub(OVERHEAD)
    }

    /// Encrypts `datagram`, which consists of [`Self::HEADROOM`] free bytes, the payload and
    /// [`Self::TAILROOM`] free bytes. Returns None if a key is used up or the datagram is too short.
    pub fn seal(&self, protocol: PayloadType, datagram: &mut [u8]) -> Option<()> {
        self.session.seal(self.own, protocol, datagram)?;
        self.hop.keys.sign(datagram)?;
        self.hop.traffic.sent(datagram.len());
        Some(())
    }

    /// Splits an encrypted datagram into fragments. Returns None if it fits the path to the first hop.
    pub fn fragment(&self, datagram: &[u8]) -> Option<Fragments> {
        self.hop.keys.fragment(datagram, self.hop.datagram_max)
    }
}

#[derive(Debug, PartialEq, Eq)]
pub enum PacketAction<'a> {
    /// Deliver it: it is for this machine, authentic and new.
    Deliver { source: Ipv6Addr, protocol: PayloadType, payload: &'a mut [u8] },
    /// Forward it: it was rewritten in place for the next hop.
    Forward {
        destination: Endpoint,
        /// Its fragments to send instead, if it is longer than the path allows.
        fragments: Option<Fragments>,
    },
    /// This datagram was the last fragment. Handle the complete one as if it had arrived in one piece.
    Whole(Vec<u8>),
    /// It is of another kind: pass it to the mesh.
    Control,
    /// Drop it: it is forged, repeated, invalid or has no route.
    Drop,
}

/// Most events kept of one kind. More are dropped; the next packets cause them again.
const EVENTS_MAX: usize = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlaneEvent {
    /// There is a packet for this member, but no session, or one that must be replaced.
    SessionWanted(Ipv6Addr),
    /// The peer has used a session for the first time.
    SessionUsed {
        peer: Ipv6Addr,
        index: u32,
    },
    /// A packet arrived for a session that does not exist here.
    SessionUnknown {
        /// Its unverified source.
        peer: Ipv6Addr,
        neighbour: Ipv6Addr,
    },
    /// A neighbour has used a link's keys for the first time.
    LinkUsed {
        peer: Ipv6Addr,
        index: u32,
        source: Endpoint,
    },
    /// A neighbour's newest packet came from a new address.
    LinkMoved {
        peer: Ipv6Addr,
        index: u32,
        source: Endpoint,
    },
    LinkRekeyDue(Ipv6Addr),
    /// The first packet since the last answered ping was sent over a link.
    LinkLoaded(Ipv6Addr),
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
            Self::LinkLoaded(_) => 6,
        }
    }

    fn about(&self) -> Ipv6Addr {
        match self {
            Self::SessionWanted(peer)
            | Self::SessionUsed { peer, .. }
            | Self::SessionUnknown { peer, .. }
            | Self::LinkUsed { peer, .. }
            | Self::LinkMoved { peer, .. }
            | Self::LinkRekeyDue(peer)
            | Self::LinkLoaded(peer) => *peer,
        }
    }
}

/// Pending events: for each machine at most the latest of each kind.
#[derive(Debug, Default)]
pub(super) struct PendingEvents([BTreeMap<Ipv6Addr, PlaneEvent>; 7]);

impl PendingEvents {
    pub(super) fn push(&mut self, event: PlaneEvent) {
        let events = &mut self.0[usize::from(event.kind())];
        if events.len() < EVENTS_MAX || events.contains_key(&event.about()) {
            events.insert(event.about(), event);
        }
    }

    pub(super) fn take(&mut self) -> Vec<PlaneEvent> {
        self.0.iter_mut().flat_map(|events| std::mem::take(events).into_values()).collect()
    }
}
