//! The current keys and routes. The mesh updates them, and packets use them.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use raptor_model::Moment;

use crate::data_plane::e2e_session::E2eSession;
use crate::data_plane::event::{PendingEvents, PlaneEvent};
use crate::data_plane::header::OVERHEAD;
use crate::data_plane::hop_mac::{HopSigner, HopVerifier};
use crate::endpoint::Endpoint;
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

/// [`Traffic`] at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TrafficCounts {
    /// When the last authentic datagram arrived.
    pub received_at: Moment,
    /// Authentic datagrams received.
    pub packets_received: u64,
    /// Datagrams that the neighbour has sent, according to their counters.
    pub packets_expected: u64,
    /// Their bytes.
    pub bytes_received: u64,
    /// Datagrams sent.
    pub packets_sent: u64,
    /// Their bytes.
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
    pub fn was_long(&self) -> bool {
        self.is_long.swap(false, Ordering::Relaxed)
    }

    /// Records that something is about to be sent. Returns whether it is the first since the last answered
    /// ping.
    pub(super) fn load(&self) -> bool {
        !self.is_loaded.load(Ordering::Relaxed) && !self.is_loaded.swap(true, Ordering::Relaxed)
    }

    /// Records that a ping was answered.
    pub fn proved(&self) {
        self.is_loaded.store(false, Ordering::Relaxed);
    }

    /// The current counts.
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

/// How to send to one neighbour.
#[derive(Clone)]
pub struct OutboundLink {
    /// Signs the packets.
    pub keys: Arc<HopSigner>,
    /// Its address.
    pub endpoint: Endpoint,
    /// Longest datagram for the link, in bytes.
    pub datagram_max: usize,
    /// Counts the packets.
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
    /// First hop by destination.
    routes: BTreeMap<u128, u128>,
    /// Sessions that decrypt, by local index.
    pub(super) opening: BTreeMap<u32, Arc<E2eSession>>,
    /// Sessions that encrypt, by destination.
    sealing: BTreeMap<u128, Arc<E2eSession>>,
}

impl ForwardingTables {
    /// How to send to a neighbour.
    pub(super) fn outbound(&self, peer: Ipv6Addr) -> Option<&OutboundLink> {
        self.outbound.get(&peer.to_bits())
    }

    /// The first hop to `destination`, and how to send to it.
    pub(super) fn first_hop(&self, destination: Ipv6Addr) -> Option<(Ipv6Addr, &OutboundLink)> {
        let hop = self.routes.get(&destination.to_bits())?;
        Some((Ipv6Addr::from_bits(*hop), self.outbound.get(hop)?))
    }

    /// The session that encrypts packets to `destination`.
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

    /// This machine's address.
    pub fn own(&self) -> Ipv6Addr {
        self.own
    }

    /// Returns and clears the pending events.
    pub fn take_events(&self) -> Vec<PlaneEvent> {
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

    /// Sets the first hop to each destination.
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
}
