//! The other machines as possible neighbours: the sessions with each, and the link while it works.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv6Addr, SocketAddr};
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use raptor_model::{LinkMode, Moment, NodeId};
use ring::hmac;

use crate::data_plane::{Fragments, Traffic, TrafficCounts};
use crate::dial::{DialState, ENDPOINTS_MAX};
use crate::hole_punch::HolePunch;
use crate::link_state::{CHECKS, NEWS};
use crate::metric::Metric;
use crate::neighbour_selection::TrafficMeter;
use crate::output::Endpoint;
use crate::path_mtu::PathMtu;
use crate::quality::{LinkQuality, Suspicion};
use crate::rate_limit::TokenBucket;
use crate::session::Session;
use crate::settings::MeshSettings;
use crate::wire::Frame;

/// How long this machine dials the source address of an initiation with an old timestamp: the router there
/// may soon close the port.
const CALL_BACK_TIME: Duration = Duration::from_secs(5);

/// A machine that the document names, and everything needed to connect to it.
pub struct Neighbour {
    pub id: NodeId,
    /// The X25519 form of its key.
    pub static_key: [u8; 32],
    /// The key of the mac over initiations to it.
    pub mac_key: hmac::Key,
    /// Its addresses in the document.
    pub endpoints: Vec<SocketAddr>,
    /// Whether gossip reports it as alive.
    pub alive: bool,
    pub mode: LinkMode,
    /// Whether to try it once although the rings do not select it.
    pub explored: bool,
    /// Highest timestamp of a handshake that it began. Older ones are refused as copies.
    pub timestamp: Option<u64>,
    /// The neighbour's clock in its latest ping or response, in milliseconds since 1970, and when that arrived.
    pub clock: Option<(u64, Moment)>,
    /// The source address and time of an initiation that may be a copy. This machine answers with an
    /// initiation of its own.
    pub called_from: Option<(SocketAddr, Moment)>,
    /// The source address of its last authenticated packet.
    pub last_endpoint: Option<SocketAddr>,
    pub dial: DialState,
    pub punch: HolePunch,
    pub demand: TrafficMeter,
    pub sessions: LinkSessions,
    pub live: Option<ActiveLink>,
    /// The suspicion that the last link left.
    pub suspicion: Suspicion,
    /// Rate limit for its advertisements.
    pub news: TokenBucket,
}

impl Neighbour {
    pub fn new(id: NodeId, mac_key: hmac::Key) -> Self {
        Self {
            id,
            static_key: id.to_x25519(),
            mac_key,
            endpoints: Vec::new(),
            alive: true,
            mode: LinkMode::Full,
            explored: false,
            timestamp: None,
            clock: None,
            called_from: None,
            last_endpoint: None,
            dial: DialState::default(),
            punch: HolePunch::default(),
            demand: TrafficMeter::default(),
            sessions: LinkSessions::default(),
            live: None,
            suspicion: Suspicion::default(),
            news: TokenBucket::new(NEWS, Moment::START),
        }
    }

    /// Whether it has recently sent an initiation with an old timestamp, which proves nothing.
    pub fn is_called_back(&self, now: Moment) -> bool {
        self.called_from.is_some_and(|(_, at)| now.since(at) < CALL_BACK_TIME)
    }

    /// Endpoints to dial, in this order: the source of its last initiation, the addresses from hole punching,
    /// the last one that worked, those in the document.
    pub fn candidates(&self, now: Moment) -> Vec<SocketAddr> {
        let called_from = self.called_from.filter(|_| self.is_called_back(now));
        let mut candidates: Vec<SocketAddr> =
            called_from.into_iter().map(|(source, _)| source).collect();
        let offered = if self.punch.is_active(now) { self.punch.offered() } else { &[] };
        for endpoint in offered.iter().chain(&self.last_endpoint).chain(&self.endpoints) {
            if !candidates.contains(endpoint) && endpoint.port() != 0 {
                candidates.push(*endpoint);
            }
        }
        candidates.truncate(ENDPOINTS_MAX);
        candidates
    }

    /// Whether packets to it can be queued because a link is being established.
    pub fn is_connecting(&self) -> bool {
        self.live.is_none() && (self.dial.is_under_way() || self.sessions.next.is_some())
    }

    pub fn seal(&mut self, frame: &Frame<'_>) -> Option<(Endpoint, Vec<u8>)> {
        self.seal_padded(frame, 0)
    }

    /// Encrypts a frame into a datagram of at least `length` bytes.
    pub fn seal_padded(&mut self, frame: &Frame<'_>, length: usize) -> Option<(Endpoint, Vec<u8>)> {
        let live = self.live.as_mut()?;
        let datagram = self.sessions.current.as_mut()?.seal_padded(frame, length)?;
        live.bytes_sent += datagram.len() as u64;
        live.packets_sent += 1;
        Some((live.destination(), datagram))
    }

    /// Splits an encrypted datagram into fragments. Returns None if it fits the path.
    pub fn fragment(&self, datagram: &[u8]) -> Option<Fragments> {
        let live = self.live.as_ref()?;
        let datagram_max = live.mtu.datagram_max(live.endpoint.remote);
        self.sessions.current.as_ref()?.hop.sender.fragment(datagram, datagram_max)
    }

    /// When this machine should replace the current key with a new handshake. The responder of the session
    /// waits a twelfth longer, so that usually only one side begins.
    pub fn rekey_at(&self, settings: &MeshSettings) -> Option<Moment> {
        let session = self.sessions.current.as_ref()?;
        if session.needs_rekey() {
            return Some(session.created_at);
        }
        let grace = u32::from(!session.initiator);
        Some(session.created_at + settings.rekey_after + settings.rekey_after / 12 * grace)
    }
}

#[derive(Default)]
pub struct LinkSessions {
    /// Encrypts what is sent.
    pub current: Option<Session>,
    /// Decrypts what was sent before the last change of keys.
    pub previous: Option<Session>,
    /// A session that this machine has answered and the neighbour has not used yet, with the neighbour's boot
    /// number. A copy of an old handshake never gets further than this.
    pub next: Option<(Session, u64)>,
    /// The neighbour's boot number in the current session.
    pub boot: Option<u64>,
}

impl LinkSessions {
    pub fn by_index(&mut self, index: u32) -> Option<&mut Session> {
        [self.current.as_mut(), self.previous.as_mut(), self.next.as_mut().map(|next| &mut next.0)]
            .into_iter()
            .flatten()
            .find(|session| session.local_index == index)
    }

    pub fn iter(&self) -> impl Iterator<Item = &Session> {
        let next = self.next.as_ref().map(|next| &next.0);
        [self.current.as_ref(), self.previous.as_ref(), next].into_iter().flatten()
    }

    /// Whether `index` belongs to the session that is not used yet.
    pub fn is_next(&self, index: u32) -> bool {
        self.next.as_ref().is_some_and(|next| next.0.local_index == index)
    }

    /// Makes `session` the current one, or with `aside` only lets it decrypt. Returns whether the neighbour
    /// was restarted, and the index that is free again.
    pub fn install(&mut self, session: Session, boot: u64, aside: bool) -> (bool, Option<u32>) {
        let restarted = self.boot.replace(boot).is_some_and(|before| before != boot);
        let dropped = if aside && !restarted && self.current.is_some() {
            self.previous.replace(session)
        } else {
            let before = self.current.replace(session);
            std::mem::replace(&mut self.previous, before)
        };
        (restarted, dropped.map(|session| session.local_index))
    }

    /// Deletes sessions older than `reject_after`. Returns the indices that are free again.
    pub fn expire(&mut self, now: Moment, settings: &MeshSettings) -> Vec<u32> {
        let old = |session: &Session| now.since(session.created_at) >= settings.reject_after;
        let current = self.current.take_if(|session| old(session));
        let previous = self.previous.take_if(|session| old(session));
        let next = self.next.take_if(|next| old(&next.0)).map(|next| next.0);
        [current, previous, next].into_iter().flatten().map(|session| session.local_index).collect()
    }

    /// Deletes all sessions. Returns the indices that are free again.
    pub fn clear(&mut self) -> Vec<u32> {
        let next = self.next.take().map(|next| next.0);
        self.boot = None;
        [self.current.take(), self.previous.take(), next]
            .into_iter()
            .flatten()
            .map(|session| session.local_index)
            .collect()
    }
}

#[derive(Debug)]
pub struct ActiveLink {
    /// The source address of the neighbour's last packet, and the local address that it was sent to.
    pub endpoint: Endpoint,
    pub mtu: PathMtu,
    /// Padded pings sent, and those that the neighbour reports to have sent.
    pub padded: u32,
    padded_there: u32,
    pub since: Moment,
    pub received_at: Moment,
    pub quality: LinkQuality,
    /// Whether the neighbour's own selection keeps the link.
    pub wanted_there: bool,
    /// Whether the neighbour has advertised the link. If it stops doing so, it considers the link dead.
    pub was_named: bool,
    /// Since when neither side needs the link.
    pub unwanted_since: Option<Moment>,
    pub observed: Option<SocketAddr>,
    /// Advertisements that the neighbour has not confirmed, and when to send each again.
    pub pending: BTreeMap<Ipv6Addr, Moment>,
    /// Sequences to confirm to the neighbour.
    pub confirmations: BTreeMap<Ipv6Addr, u64>,
    /// Rate limit for the advertisements that it forwards.
    pub checks: TokenBucket,
    pub bytes_sent: u64,
    pub bytes_received: u64,
    pub packets_sent: u64,
    pub packets_received: u64,
    /// Counts of data packets, updated where they are sent and received.
    pub traffic: Arc<Traffic>,
    /// The counts that `quality` already includes.
    counted: TrafficCounts,
}

impl ActiveLink {
    /// A new link. `past` is the suspicion of the previous one. `mtu` limits the length of packets.
    pub fn new(endpoint: Endpoint, now: Moment, past: Suspicion, mtu: usize) -> Self {
        Self {
            endpoint,
            mtu: PathMtu::new(now, mtu),
            padded: 0,
            padded_there: 0,
            since: now,
            received_at: now,
            quality: LinkQuality::new(now, past),
            wanted_there: true,
            was_named: false,
            unwanted_since: None,
            observed: None,
            pending: BTreeMap::new(),
            confirmations: BTreeMap::new(),
            checks: TokenBucket::new(CHECKS, now),
            bytes_sent: 0,
            bytes_received: 0,
            packets_sent: 0,
            packets_received: 0,
            traffic: Arc::default(),
            counted: TrafficCounts::default(),
        }
    }

    /// Updates the quality from the data packets: they show that the neighbour is alive, and how many were
    /// lost.
    pub fn update_from_traffic(&mut self) {
        let counts = self.traffic.counts();
        let before = std::mem::replace(&mut self.counted, counts);
        self.received_at = self.received_at.max(counts.received_at);
        self.quality.counted(
            counts.packets_expected.wrapping_sub(before.packets_expected),
            counts.packets_received.wrapping_sub(before.packets_received),
        );
        let both = |counts: TrafficCounts| counts.packets_received + counts.packets_sent;
        self.quality.carried(both(counts).saturating_sub(both(before)));
    }

    /// Records how many padded pings the neighbour has sent. Their loss does not count as loss of the link.
    pub fn record_padded(&mut self, sent: u32) {
        let before = std::mem::replace(&mut self.padded_there, sent);
        self.quality.excluded(sent.saturating_sub(before).into());
    }

    pub fn destination(&self) -> Endpoint {
        Endpoint { offload: self.mtu.outcome().offload, ..self.endpoint }
    }

    /// Records that the neighbour's newest packet came from `source`. Returns whether the neighbour has
    /// moved.
    pub fn follow(&mut self, now: Moment, source: Endpoint) -> bool {
        let has_moved = !self.endpoint.is_at(&source);
        if self.endpoint.remote != source.remote {
            self.mtu.moved(now);
        }
        self.endpoint = source;
        has_moved
    }

    pub fn metric(&self) -> Metric {
        let metric = self.quality.metric();
        if self.mtu.outcome().is_blocked { metric.suspected() } else { metric }
    }

    pub fn ping_due(&self, settings: &MeshSettings) -> Moment {
        self.quality.ping_due(self.received_at, settings)
    }

    /// Whether the link is dead: nothing arrives, or what is sent does not.
    pub fn is_dead(&self, now: Moment, settings: &MeshSettings) -> bool {
        now.since(self.received_at) >= settings.link_timeout
            || self.quality.is_one_way(now, settings)
    }
}

/// All possible neighbours, by address.
#[derive(Default)]
pub(super) struct Links {
    neighbours: BTreeMap<Ipv6Addr, Neighbour>,
    by_static_key: BTreeMap<[u8; 32], Ipv6Addr>,
    /// Those with a working link.
    live: BTreeSet<Ipv6Addr>,
}

impl Deref for Links {
    type Target = BTreeMap<Ipv6Addr, Neighbour>;

    fn deref(&self) -> &Self::Target {
        &self.neighbours
    }
}

impl Links {
    pub(super) fn get_mut(&mut self, peer: &Ipv6Addr) -> Option<&mut Neighbour> {
        self.neighbours.get_mut(peer)
    }

    pub(super) fn live(&self) -> &BTreeSet<Ipv6Addr> {
        &self.live
    }

    pub(super) fn active(&self, peer: Ipv6Addr) -> Option<&ActiveLink> {
        self.neighbours.get(&peer)?.live.as_ref()
    }

    pub(super) fn active_mut(&mut self, peer: Ipv6Addr) -> Option<&mut ActiveLink> {
        self.neighbours.get_mut(&peer)?.live.as_mut()
    }

    pub(super) fn for_each_active(&mut self, mut change: impl FnMut(Ipv6Addr, &mut ActiveLink)) {
        for peer in &self.live {
            if let Some(live) = self.neighbours.get_mut(peer).and_then(|link| link.live.as_mut()) {
                change(*peer, live);
            }
        }
    }

    pub(super) fn by_static_key(&self, key: &[u8; 32]) -> Option<Ipv6Addr> {
        self.by_static_key.get(key).copied()
    }

    pub(super) fn add(&mut self, neighbour: Neighbour) {
        let address = neighbour.id.address();
        self.by_static_key.insert(neighbour.static_key, address);
        self.neighbours.insert(address, neighbour);
    }

    pub(super) fn remove(&mut self, peer: Ipv6Addr) -> Option<Neighbour> {
        let neighbour = self.neighbours.remove(&peer)?;
        self.by_static_key.remove(&neighbour.static_key);
        self.live.remove(&peer);
        Some(neighbour)
    }

    /// Sets the working link to a neighbour. Returns whether there was none.
    pub(super) fn bring_up(&mut self, peer: Ipv6Addr, link: ActiveLink) -> bool {
        let Some(neighbour) = self.neighbours.get_mut(&peer) else { return false };
        neighbour.last_endpoint = Some(link.endpoint.remote);
        neighbour.live = Some(link);
        self.live.insert(peer)
    }

    /// Removes the working link to a neighbour. Returns the neighbour if there was one.
    pub(super) fn take_down(&mut self, peer: Ipv6Addr) -> Option<&mut Neighbour> {
        let neighbour = self.neighbours.get_mut(&peer)?;
        neighbour.suspicion = neighbour.live.take()?.quality.suspicion();
        self.live.remove(&peer);
        Some(neighbour)
    }
}
