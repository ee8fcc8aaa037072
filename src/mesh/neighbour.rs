//! The state that this machine keeps for every other member: how to dial it, the link's sessions,
//! and the link itself while it is up.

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
use crate::link_state::{ADVERTISEMENT_RATE, SIGNATURE_CHECK_RATE};
use crate::metric::Metric;
use crate::neighbour_selection::TrafficMeter;
use crate::output::Endpoint;
use crate::path_mtu::PathMtu;
use crate::quality::{LinkQuality, Suspicion};
use crate::rate_limit::TokenBucket;
use crate::session::Session;
use crate::settings::MeshSettings;
use crate::wire::Frame;

/// How long this machine keeps dialling back the source of a handshake initiation that had an old
/// timestamp. The time is short, because the sender's router may soon close the port.
const DIAL_BACK_DURATION: Duration = Duration::from_secs(5);

/// Another machine in the document, with everything needed to keep a link to it.
pub struct Neighbour {
    pub id: NodeId,
    /// The X25519 form of the neighbour's key.
    pub static_key: [u8; 32],
    /// The key for the MAC of initiations to the neighbour.
    pub mac_key: hmac::Key,
    /// The neighbour's addresses according to the document.
    pub endpoints: Vec<SocketAddr>,
    /// Whether gossip reports the neighbour as alive.
    pub alive: bool,
    pub mode: LinkMode,
    /// Whether to dial this machine once to look for a path to it, although it is not selected as a
    /// neighbour.
    pub wants_exploratory_dial: bool,
    /// The highest timestamp of a handshake that the neighbour initiated. Older timestamps are
    /// rejected as replays.
    pub timestamp: Option<u64>,
    /// The neighbour's clock in its latest ping or response, in milliseconds since 1970, and when
    /// that arrived.
    pub clock: Option<(u64, Moment)>,
    /// The source address and arrival time of an initiation that may be a replay. This machine
    /// responds with an initiation of its own.
    pub dial_back_source: Option<(SocketAddr, Moment)>,
    /// The source address of the neighbour's last authenticated packet.
    pub last_endpoint: Option<SocketAddr>,
    pub dial: DialState,
    pub punch: HolePunch,
    pub demand: TrafficMeter,
    pub sessions: LinkSessions,
    /// The link to the neighbour, or `None` while it is down.
    pub live: Option<ActiveLink>,
    /// The suspicion history of the previous link, which the next link inherits.
    pub suspicion: Suspicion,
    /// The rate limit for advertisements that the neighbour has signed.
    pub advertisement_limit: TokenBucket,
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
            wants_exploratory_dial: false,
            timestamp: None,
            clock: None,
            dial_back_source: None,
            last_endpoint: None,
            dial: DialState::default(),
            punch: HolePunch::default(),
            demand: TrafficMeter::default(),
            sessions: LinkSessions::default(),
            live: None,
            suspicion: Suspicion::default(),
            advertisement_limit: TokenBucket::new(ADVERTISEMENT_RATE, Moment::START),
        }
    }

    /// Returns whether this machine is dialling the neighbour back after a recent initiation with
    /// an old timestamp.
    pub fn is_dialling_back(&self, now: Moment) -> bool {
        self.dial_back_source.is_some_and(|(_, at)| now.since(at) < DIAL_BACK_DURATION)
    }

    /// Returns the endpoints to dial, in this order: the source of a recent initiation with an old
    /// timestamp, the addresses from hole punching, the last endpoint that worked, and the
    /// addresses in the document.
    pub fn dial_candidates(&self, now: Moment) -> Vec<SocketAddr> {
        let mut candidates = match self.dial_back_source {
            Some((source, _)) if self.is_dialling_back(now) => vec![source],
            _ => Vec::new(),
        };

        let offered = if self.punch.is_active(now) { self.punch.offered_addresses() } else { &[] };
        for endpoint in offered.iter().chain(&self.last_endpoint).chain(&self.endpoints) {
            if !candidates.contains(endpoint) && endpoint.port() != 0 {
                candidates.push(*endpoint);
            }
        }
        candidates.truncate(ENDPOINTS_MAX);
        candidates
    }

    /// Returns whether a link to the neighbour is being established, so that packets to it can be
    /// queued.
    pub fn is_connecting(&self) -> bool {
        self.live.is_none() && (self.dial.is_in_progress() || self.sessions.next.is_some())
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

    /// Splits an encrypted datagram into fragments. Returns `None` if it fits the path.
    pub fn fragment(&self, datagram: &[u8]) -> Option<Fragments> {
        let live = self.live.as_ref()?;
        let datagram_max = live.mtu.datagram_max(live.endpoint.remote);
        self.sessions.current.as_ref()?.hop.sender.fragment(datagram, datagram_max)
    }

    /// Returns when this machine should replace the current key with a new handshake. The responder
    /// of the session waits a twelfth longer, so that usually only one side initiates.
    pub fn rekey_at(&self, settings: &MeshSettings) -> Option<Moment> {
        let session = self.sessions.current.as_ref()?;
        if session.needs_rekey() {
            return Some(session.created_at);
        }
        let grace = u32::from(!session.initiator);
        Some(session.created_at + settings.rekey_after + settings.rekey_after / 12 * grace)
    }
}

/// The sessions of one link. Up to three exist while the keys are being replaced.
#[derive(Default)]
pub struct LinkSessions {
    /// The session that encrypts outgoing packets.
    pub current: Option<Session>,
    /// The previous session, which still decrypts packets sent before the last change of keys.
    pub previous: Option<Session>,
    /// A session that this machine has accepted and the neighbour has not used yet, with the number
    /// that identifies the run of the neighbour's agent. A session from a replayed handshake is
    /// never used, and so never becomes `current`.
    pub next: Option<(Session, u64)>,
    /// The random number that identifies the run of the neighbour's agent in the current session.
    /// It changes with each restart.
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

    /// Returns whether `index` belongs to the session that is not used yet.
    pub fn is_next(&self, index: u32) -> bool {
        self.next.as_ref().is_some_and(|next| next.0.local_index == index)
    }

    /// Makes `session` the current session, or with `decrypt_only` the previous session. Returns
    /// whether the neighbour has restarted, and the index of the displaced session, for the caller
    /// to release.
    pub fn install(
        &mut self,
        session: Session,
        boot: u64,
        decrypt_only: bool,
    ) -> (bool, Option<u32>) {
        let restarted = self.boot.replace(boot).is_some_and(|before| before != boot);
        let dropped = if decrypt_only && !restarted && self.current.is_some() {
            self.previous.replace(session)
        } else {
            let before = self.current.replace(session);
            std::mem::replace(&mut self.previous, before)
        };
        (restarted, dropped.map(|session| session.local_index))
    }

    /// Deletes sessions older than `reject_after`. Returns their indices, for the caller to
    /// release.
    pub fn expire(&mut self, now: Moment, settings: &MeshSettings) -> Vec<u32> {
        let is_expired = |session: &Session| now.since(session.created_at) >= settings.reject_after;
        let current = self.current.take_if(|session| is_expired(session));
        let previous = self.previous.take_if(|session| is_expired(session));
        let next = self.next.take_if(|next| is_expired(&next.0)).map(|next| next.0);
        [current, previous, next].into_iter().flatten().map(|session| session.local_index).collect()
    }

    /// Deletes all sessions. Returns their indices, for the caller to release.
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

/// A link that is up, with its measurements and the state of flooding over it.
#[derive(Debug)]
pub struct ActiveLink {
    /// The source address of the neighbour's last packet, and the local address that it was sent
    /// to.
    pub endpoint: Endpoint,
    pub mtu: PathMtu,
    /// The number of padded pings (path MTU probes) that this machine has sent.
    pub padded_pings: u32,
    /// The number of padded pings that the neighbour reports having sent.
    padded_by_peer: u32,
    pub since: Moment,
    pub received_at: Moment,
    pub quality: LinkQuality,
    /// Whether the neighbour has selected this machine, and so wants to keep the link.
    pub wanted_by_peer: bool,
    /// Whether the neighbour has advertised the link. If it stops doing so, it considers the link
    /// dead.
    pub was_advertised: bool,
    /// When both sides stopped needing the link, or `None` while a side needs it.
    pub unwanted_since: Option<Moment>,
    /// The address at which the neighbour sees this machine.
    pub observed: Option<SocketAddr>,
    /// When to send each advertisement that the neighbour has not acknowledged, keyed by origin.
    pub pending: BTreeMap<Ipv6Addr, Moment>,
    /// The sequence numbers to acknowledge to the neighbour, keyed by origin.
    pub pending_acks: BTreeMap<Ipv6Addr, u64>,
    /// The rate limit for verifying the advertisements that the neighbour forwards.
    pub signature_check_limit: TokenBucket,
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
    /// Creates a link that inherits the suspicion `past` from the previous link. `mtu` limits the
    /// length of IP packets.
    pub fn new(endpoint: Endpoint, now: Moment, past: Suspicion, mtu: usize) -> Self {
        Self {
            endpoint,
            mtu: PathMtu::new(now, mtu),
            padded_pings: 0,
            padded_by_peer: 0,
            since: now,
            received_at: now,
            quality: LinkQuality::new(now, past),
            wanted_by_peer: true,
            was_advertised: false,
            unwanted_since: None,
            observed: None,
            pending: BTreeMap::new(),
            pending_acks: BTreeMap::new(),
            signature_check_limit: TokenBucket::new(SIGNATURE_CHECK_RATE, now),
            bytes_sent: 0,
            bytes_received: 0,
            packets_sent: 0,
            packets_received: 0,
            traffic: Arc::default(),
            counted: TrafficCounts::default(),
        }
    }

    /// Updates the quality from the data packets: they show that the neighbour is alive, and how
    /// many were lost.
    pub fn update_from_traffic(&mut self) {
        let counts = self.traffic.counts();
        let before = std::mem::replace(&mut self.counted, counts);
        self.received_at = self.received_at.max(counts.received_at);
        self.quality.record_received(
            counts.packets_expected.wrapping_sub(before.packets_expected),
            counts.packets_received.wrapping_sub(before.packets_received),
        );
        let total_packets = |counts: TrafficCounts| counts.packets_received + counts.packets_sent;
        self.quality.record_traffic(total_packets(counts).saturating_sub(total_packets(before)));
    }

    /// Records how many padded pings the neighbour has sent. Their loss does not count as loss of
    /// the link.
    pub fn record_padded_pings(&mut self, sent: u32) {
        let before = std::mem::replace(&mut self.padded_by_peer, sent);
        self.quality.exclude_from_loss(sent.saturating_sub(before).into());
    }

    pub fn destination(&self) -> Endpoint {
        Endpoint { offload: self.mtu.outcome().offload, ..self.endpoint }
    }

    /// Records that the neighbour's newest packet came from `source`. Returns whether the neighbour
    /// has moved.
    pub fn update_endpoint(&mut self, now: Moment, source: Endpoint) -> bool {
        let has_moved = !self.endpoint.has_same_addresses(&source);
        if self.endpoint.remote != source.remote {
            self.mtu.restart_search(now);
        }
        self.endpoint = source;
        has_moved
    }

    pub fn metric(&self) -> Metric {
        let metric = self.quality.metric();
        if self.mtu.outcome().is_blocked { metric.marked_suspect() } else { metric }
    }

    pub fn ping_due(&self, settings: &MeshSettings) -> Moment {
        self.quality.ping_due(self.received_at, settings)
    }

    /// Returns whether the link is dead: nothing arrives, or what is sent does not.
    pub fn is_dead(&self, now: Moment, settings: &MeshSettings) -> bool {
        now.since(self.received_at) >= settings.link_timeout
            || self.quality.is_one_way(now, settings)
    }
}

/// The state for every other member, keyed by mesh address.
#[derive(Default)]
pub(super) struct Links {
    neighbours: BTreeMap<Ipv6Addr, Neighbour>,
    by_static_key: BTreeMap<[u8; 32], Ipv6Addr>,
    /// The addresses of the neighbours whose link is up.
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

    /// Marks the link to a neighbour as up. Returns whether it was down before.
    pub(super) fn bring_up(&mut self, peer: Ipv6Addr, link: ActiveLink) -> bool {
        let Some(neighbour) = self.neighbours.get_mut(&peer) else { return false };
        neighbour.last_endpoint = Some(link.endpoint.remote);
        neighbour.live = Some(link);
        self.live.insert(peer)
    }

    /// Marks the link to a neighbour as down. Returns the neighbour, or `None` if the link was
    /// already down.
    pub(super) fn take_down(&mut self, peer: Ipv6Addr) -> Option<&mut Neighbour> {
        let neighbour = self.neighbours.get_mut(&peer)?;
        neighbour.suspicion = neighbour.live.take()?.quality.suspicion();
        self.live.remove(&peer);
        Some(neighbour)
    }
}
