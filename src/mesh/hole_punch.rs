//! Hole punching, which connects two machines that are both behind NAT routers.
//!
//! If a machine cannot be dialled but is reachable through other members, each side sends the other
//! a signed list of its possible addresses. Both sides then send to all of those addresses several
//! times. An outgoing datagram opens the router for incoming datagrams (RFC 5128, section 3.3).
//! Until the link is up, traffic goes through other members.

use std::net::{Ipv6Addr, SocketAddr};
use std::time::Duration;

use raptor_model::time::{backoff, with_jitter};
use raptor_model::{ClusterId, Moment, NatKind, NodeId, SecretKey, Signature, SigningDomain};

use crate::core::{Mesh, canonical};
use crate::data_plane::TTL;
use crate::timers::Timer;
use crate::wire::{PROTOCOL_HOLE_PUNCH, Reader, RoutedPayload, write_endpoint};

/// How long both sides dial each other after a request.
const PUNCH_DURATION: Duration = Duration::from_secs(5);
/// How many times one hole-punching attempt sends its handshake to each address.
const WAVES: usize = 4;
/// The delay before the second hole-punch request. The delay doubles up to [`REQUEST_PAUSE_MAX`].
const REQUEST_PAUSE_MIN: Duration = Duration::from_secs(2);
/// The longest delay between two hole-punch requests. It also applies if no request is likely to
/// help.
const REQUEST_PAUSE_MAX: Duration = Duration::from_secs(300);
/// The shortest time between two requests accepted from one machine. Each request causes datagrams
/// to the addresses that it lists.
const ACCEPT_INTERVAL: Duration = Duration::from_millis(500);
/// The shortest time between two accepted requests with old timestamps, in place of
/// [`ACCEPT_INTERVAL`]. Such requests may be replays, or come from a clock that was set back.
const ACCEPT_OLD_INTERVAL: Duration = Duration::from_secs(20);

const VERSION: u8 = 1;
/// The maximum number of addresses in one message. This also limits how many datagrams a message
/// can cause at once.
pub const CANDIDATES_MAX: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HolePunchKind {
    /// Asks the receiver to dial the sender and to reply with its own addresses.
    Request,
    /// Replies with the sender's addresses. The sender is already dialling.
    Reply,
}

/// A signed list of the addresses at which a machine wants to be dialled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HolePunchMessage {
    pub purpose: HolePunchKind,
    /// The kind of NAT that the sender is behind.
    pub kind: NatKind,
    /// A timestamp that increases with every message of one sender, so that replays can be
    /// rejected.
    pub timestamp: u64,
    /// The addresses at which the sender may be reachable.
    pub candidates: Vec<SocketAddr>,
}

impl HolePunchMessage {
    /// Encodes the message, signed by `key` for `destination` only.
    pub fn write(&self, key: &SecretKey, cluster: ClusterId, destination: Ipv6Addr) -> Vec<u8> {
        let purpose = match self.purpose {
            HolePunchKind::Request => 1,
            HolePunchKind::Reply => 2,
        };
        let mut bytes = vec![VERSION, purpose, self.kind.to_byte()];
        bytes.extend_from_slice(&self.timestamp.to_be_bytes());
        let candidates = &self.candidates[..self.candidates.len().min(CANDIDATES_MAX)];
        bytes.push(u8::try_from(candidates.len()).unwrap_or_default());
        for candidate in candidates {
            write_endpoint(&mut bytes, *candidate);
        }

        let signed = signed(cluster, key.node_id().address(), destination, &bytes);
        let signature = key.sign(SigningDomain::Rendezvous, &signed);
        bytes.extend_from_slice(&signature.to_bytes());
        bytes
    }

    /// Reads a message from `source` to `destination`. Returns `None` unless `source` has signed it
    /// for exactly this destination; the signature is checked first.
    pub fn read(
        bytes: &[u8],
        cluster: ClusterId,
        source: NodeId,
        destination: Ipv6Addr,
    ) -> Option<Self> {
        let (body, signature) = bytes.split_last_chunk::<{ Signature::LENGTH }>()?;
        let signed = signed(cluster, source.address(), destination, body);
        let signature = Signature::from_bytes(*signature);
        if !source.verify(SigningDomain::Rendezvous, &signed, &signature) {
            return None;
        }

        let mut reader = Reader::new(body);
        if reader.u8()? != VERSION {
            return None;
        }
        let purpose = match reader.u8()? {
            1 => HolePunchKind::Request,
            2 => HolePunchKind::Reply,
            _ => return None,
        };
        let kind = NatKind::from_byte(reader.u8()?);
        let timestamp = reader.u64()?;
        let count = usize::from(reader.u8()?);
        let candidates: Option<Vec<_>> = (0..count).map(|_| reader.endpoint()).collect();

        let mut candidates = candidates?;
        candidates.truncate(CANDIDATES_MAX);
        Some(Self { purpose, kind, timestamp, candidates })
    }
}

/// Returns the bytes to sign. They include both addresses, so that the message is invalid between
/// other machines.
fn signed(cluster: ClusterId, source: Ipv6Addr, destination: Ipv6Addr, body: &[u8]) -> Vec<u8> {
    [cluster.as_bytes().as_slice(), &source.octets(), &destination.octets(), body].concat()
}

/// The state of hole punching with one peer.
#[derive(Debug, Default)]
pub struct HolePunch {
    offered: Vec<SocketAddr>,
    /// The kind of NAT that the peer is behind.
    kind: NatKind,
    /// The timestamp of the last accepted message from the peer.
    last_timestamp: u64,
    received_at: Option<Moment>,
    /// When both sides stop dialling each other.
    until: Option<Moment>,
    /// The number of requests sent without success.
    requests: u32,
    next_request_at: Option<Moment>,
}

impl HolePunch {
    /// Returns whether both sides are dialling each other.
    pub fn is_active(&self, now: Moment) -> bool {
        self.until.is_some_and(|until| now < until)
    }

    /// Returns the addresses that the peer listed in its last message.
    pub fn offered_addresses(&self) -> &[SocketAddr] {
        &self.offered
    }

    pub fn end(&mut self) {
        self.until = None;
        self.requests = 0;
        self.next_request_at = None;
    }

    /// Resets the backoff, so that the next request can be sent at once.
    pub(crate) fn forget_failures(&mut self) {
        self.requests = 0;
        self.next_request_at = None;
    }

    /// Returns whether a request may be sent now. If so, starts the delay before the next request,
    /// which `jitter` in 0.0..1.0 varies by up to a quarter.
    fn try_begin_request(&mut self, now: Moment, own: NatKind, jitter: f64) -> bool {
        if self.next_request_at.is_some_and(|at| now < at) {
            return false;
        }

        // With symmetric NAT on both sides, neither can name a port for the other. Only a shared
        // network could help, and only after a change.
        let both_symmetric = own == NatKind::Symmetric && self.kind == NatKind::Symmetric;
        let pause = backoff(REQUEST_PAUSE_MIN, REQUEST_PAUSE_MAX, self.requests);
        let pause = if both_symmetric { REQUEST_PAUSE_MAX } else { pause };
        self.requests = self.requests.saturating_add(1);
        self.next_request_at = Some(now + with_jitter(pause, jitter));
        true
    }

    /// Records a message from the peer. Returns `false` if the message came too soon after the
    /// previous one and must be ignored.
    pub(super) fn try_record_request(&mut self, now: Moment, message: &HolePunchMessage) -> bool {
        let is_old = message.timestamp <= self.last_timestamp;
        let interval = if is_old { ACCEPT_OLD_INTERVAL } else { ACCEPT_INTERVAL };
        if self.received_at.is_some_and(|at| now < at + interval) {
            return false;
        }

        self.last_timestamp = message.timestamp;
        self.received_at = Some(now);
        self.kind = message.kind;
        let offered = message.candidates.iter().copied().map(canonical);
        self.offered = offered.filter(|endpoint| endpoint.port() != 0).collect();
        self.until = Some(now + PUNCH_DURATION);
        true
    }
}

/// Returns the dial schedule for hole punching, in which all `candidates` are tried together
/// [`WAVES`] times. The first datagram may arrive before the other side's router is open.
pub(crate) fn repeated_dial_waves(candidates: Vec<SocketAddr>) -> Vec<Vec<SocketAddr>> {
    vec![candidates; WAVES]
}

impl Mesh {
    /// Sends a hole-punch request to a machine that has not responded to dialling, if other members
    /// can reach it and the backoff has expired.
    pub(super) fn request_hole_punch(&mut self, now: Moment, peer: Ipv6Addr) {
        if !self.routes.contains_key(&peer) {
            return;
        }
        let own = self.addresses.nat_kind();
        let jitter = self.jitter();
        let Some(link) = self.links.get_mut(&peer) else { return };
        if link.live.is_none() && link.punch.try_begin_request(now, own, jitter) {
            self.send_rendezvous(now, peer, HolePunchKind::Request);
        }
    }

    /// Sends this machine's addresses to `peer` through other members.
    fn send_rendezvous(&mut self, now: Moment, peer: Ipv6Addr, purpose: HolePunchKind) {
        let report = self.nat();
        let mut candidates = report.external;
        for endpoint in self.addresses.local().iter().chain(&report.per_observer) {
            if !candidates.contains(endpoint) {
                candidates.push(*endpoint);
            }
        }

        // There can be many local addresses, and the external ones must be included.
        candidates.truncate(CANDIDATES_MAX);

        let timestamp = self.clock.next(now);
        let message = HolePunchMessage { purpose, kind: report.kind, timestamp, candidates };
        let payload = message.write(&self.key, self.cluster, peer);
        let source = self.own;
        let protocol = PROTOCOL_HOLE_PUNCH;
        let routed =
            RoutedPayload { ttl: TTL, destination: peer, source, protocol, payload: &payload };
        self.forward(now, &routed, None);
    }

    /// Handles a hole-punch message that `neighbour` delivered and that claims to be from `source`.
    pub(super) fn receive_hole_punch(
        &mut self,
        now: Moment,
        neighbour: Ipv6Addr,
        source: Ipv6Addr,
        payload: &[u8],
    ) {
        let Some(id) = self.links.get(&source).map(|link| link.id) else { return };
        if !self.accepts_punch_request(source) {
            return;
        }

        // Checking a signature costs as much as a handshake.
        if !self.punch_rate_limit.take(now, neighbour, source) {
            return;
        }
        let Some(message) = HolePunchMessage::read(payload, self.cluster, id, self.own) else {
            return;
        };

        let recent = self.settings.ping_interval * 2;
        let Some(link) = self.links.get_mut(&source) else { return };
        let received_at = link.live.as_mut().map(|live| {
            live.update_from_traffic();
            live.received_at
        });
        // The link came up while the message was on its way.
        let is_link_working = received_at.is_some_and(|at| now.since(at) < recent);
        if is_link_working || !link.punch.try_record_request(now, &message) {
            return;
        }

        link.dial.try_now(now, repeated_dial_waves(link.dial_candidates(now)));
        if message.purpose == HolePunchKind::Request {
            self.send_rendezvous(now, source, HolePunchKind::Reply);
        }
        self.schedule.set_if_earlier(Timer::Link(source), now);
    }

    /// Allows new requests after this machine's address has changed: members that were unreachable
    /// may be reachable.
    pub(super) fn restart_hole_punching(&mut self, now: Moment) {
        let peers: Vec<Ipv6Addr> = self.links.keys().copied().collect();
        for peer in peers {
            let is_wanted = self.wants_link(peer);
            let Some(link) = self.links.get_mut(&peer) else { continue };
            link.punch.forget_failures();
            if is_wanted && link.live.is_none() {
                link.dial.skip_backoff();
                self.schedule.set_if_earlier(Timer::Link(peer), now);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{cluster, key};

    fn message(timestamp: u64, kind: NatKind) -> HolePunchMessage {
        let candidates = vec!["192.0.2.1:1".parse().unwrap(), "192.0.2.1:0".parse().unwrap()];
        HolePunchMessage { purpose: HolePunchKind::Request, kind, timestamp, candidates }
    }

    fn at(millis: u64) -> Moment {
        Moment::at(Duration::from_millis(millis))
    }

    /// Requests sent within an hour by a machine behind this kind of NAT.
    fn calls_in_an_hour(own: NatKind, theirs: NatKind) -> usize {
        let mut punch = HolePunch::default();
        punch.try_record_request(at(0), &message(1, theirs));
        (0..3_600).filter(|second| punch.try_begin_request(at(1_000 * second), own, 0.5)).count()
    }

    #[test]
    fn hole_punch_requests_get_rarer_most_between_symmetric_nats() {
        let hopeful = calls_in_an_hour(NatKind::Symmetric, NatKind::Easy);
        let both_symmetric = calls_in_an_hour(NatKind::Symmetric, NatKind::Symmetric);
        assert!((15..=22).contains(&hopeful), "{hopeful}");
        assert_eq!(both_symmetric, 12);
    }

    #[test]
    fn repeated_and_too_frequent_hole_punch_requests_are_ignored() {
        let mut punch = HolePunch::default();
        assert!(punch.try_record_request(at(0), &message(5, NatKind::Easy)));
        assert_eq!(punch.offered_addresses().len(), 1);
        assert!(punch.is_active(at(4_999)) && !punch.is_active(at(5_000)));
        assert!(!punch.try_record_request(at(100), &message(6, NatKind::Easy)));
        assert!(!punch.try_record_request(at(9_000), &message(5, NatKind::Easy)));
        assert!(punch.try_record_request(at(9_000), &message(6, NatKind::Easy)));
    }

    fn sample_message() -> HolePunchMessage {
        HolePunchMessage {
            purpose: HolePunchKind::Request,
            kind: NatKind::Easy,
            timestamp: 7,
            candidates: vec!["192.0.2.1:4863".parse().unwrap(), "[2001:db8::1]:9".parse().unwrap()],
        }
    }

    #[test]
    fn rendezvous_message_is_bound_to_its_sender_and_destination() {
        let [from, to, other] = [0, 1, 2].map(|index| key(index).node_id());
        let bytes = sample_message().write(&key(0), cluster(0), to.address());
        let read = |bytes: &[u8], of, source, to: NodeId| {
            HolePunchMessage::read(bytes, cluster(of), source, to.address())
        };
        assert_eq!(read(&bytes, 0, from, to), Some(sample_message()));
        assert_eq!(read(&bytes, 1, from, to), None);
        assert_eq!(read(&bytes, 0, other, to), None);
        assert_eq!(read(&bytes, 0, from, other), None);
        for index in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[index] ^= 1;
            assert_eq!(read(&changed, 0, from, to), None, "byte {index}");
            assert_eq!(read(&bytes[..index], 0, from, to), None, "cut at {index}");
        }
    }

    /// The bytes in `docs/internals/mesh.md`, written out so that encoder and decoder cannot be
    /// wrong together.
    #[test]
    fn rendezvous_message_has_the_documented_format() {
        let to = key(1).node_id().address();
        let bytes = sample_message().write(&key(0), cluster(0), to);
        let head = [1, 1, 2, 0, 0, 0, 0, 0, 0, 0, 7, 2];
        assert_eq!(bytes[..12], head);
        let mapped = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, 192, 0, 2, 1, 0x12, 0xff];
        assert_eq!(bytes[12..30], mapped);
        assert_eq!(bytes.len(), 12 + 2 * 18 + 64);
    }

    #[test]
    fn signed_but_malformed_rendezvous_message_is_rejected() {
        let to = key(1).node_id();
        let body = [1u8, 1, 2, 0, 0, 0, 0, 0, 0, 0, 7, 200];
        let signed = signed(cluster(0), key(0).node_id().address(), to.address(), &body);
        let signature = key(0).sign(SigningDomain::Rendezvous, &signed).to_bytes();
        let bytes = [&body[..], &signature].concat();
        let from = key(0).node_id();
        assert_eq!(HolePunchMessage::read(&bytes, cluster(0), from, to.address()), None);
    }
}
