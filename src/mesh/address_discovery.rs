//! Finds members whose addresses have changed. After a power cut machines may have swapped addresses, or the
//! whole cluster may have moved to another network. Then every known address is wrong.
//!
//! Two things help. First, a member that does not answer is also dialled at the known addresses of other
//! missing members. Second, a machine with missing members broadcasts its own addresses to its networks.
//! These announcements are signed, and encrypted for members of the cluster. Nobody answers them; a member
//! only dials the addresses in them.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{Ipv6Addr, SocketAddr};
use std::ops::Bound;
use std::time::Duration;

use rand::Rng;
use raptor_model::time::{backoff, with_jitter};
use raptor_model::{ClusterId, Moment, NodeId};
use ring::{aead, hmac};
use sha2::{Digest, Sha256};

use crate::core::Mesh;
use crate::data_plane::e2e_session::nonce;
use crate::hole_punch::{HolePunchKind, HolePunchMessage, waves};
use crate::output::MeshOutput;
use crate::rate_limit::SourceRateLimit;
use crate::timers::Timer;
use crate::wire::write_announcement;

/// The destination that an announcement is signed for: all nodes of a link (RFC 4291).
const EVERYBODY: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
/// Pause before the first announcement. It doubles each time.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// Longest pause of a machine without any link.
const PAUSE_MAX_ALONE: Duration = Duration::from_secs(30);
/// Longest pause of a machine that has links but still misses a member.
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// Most addresses in an announcement: every receiver that acts on it dials all of them.
const ADDRESSES_MAX: usize = 4;
/// About this many receivers act on an announcement, besides the neighbours of its sender.
const HELPERS: f64 = 8.0;
const PORTS_MAX: usize = 4;
/// Most addresses of other missing members tried in one attempt.
const ELSEWHERE_MAX: usize = 8;
/// Addresses tried of each of those members: the first ones are the most useful.
const ELSEWHERE_EACH: usize = 2;

pub(super) struct AddressDiscovery {
    /// Announcements sent since a member is missing or since this machine moved.
    tries: u32,
    was_alone: bool,
    announced_at: Option<Moment>,
    /// Rate limit for checking the signatures of others' announcements.
    rate_limit: SourceRateLimit,
    /// Former addresses of this machine: another member may have them today.
    past: Vec<SocketAddr>,
    /// The member whose addresses were last tried for another one.
    last_borrowed_from: Ipv6Addr,
}

impl AddressDiscovery {
    pub(super) fn new(now: Moment) -> Self {
        Self {
            tries: 0,
            was_alone: false,
            announced_at: None,
            rate_limit: SourceRateLimit::new(now),
            past: Vec::new(),
            last_borrowed_from: Ipv6Addr::UNSPECIFIED,
        }
    }

    pub(super) fn set_past(&mut self, endpoints: Vec<SocketAddr>) {
        self.past = endpoints;
    }

    fn pause(&self, is_alone: bool) -> Duration {
        let most = if is_alone { PAUSE_MAX_ALONE } else { PAUSE_MAX };
        backoff(PAUSE_MIN, most, self.tries)
    }
}

impl Mesh {
    pub(super) fn schedule_discovery(&mut self, now: Moment) {
        let is_alone = self.links.live().is_empty();
        let became_alone = is_alone && !std::mem::replace(&mut self.discovery.was_alone, is_alone);
        if self.routes.len() >= self.links.len() {
            self.discovery.tries = 0;
            self.schedule.set(Timer::Discover, None);
            return;
        }
        if became_alone {
            self.discovery.tries = 0;
        }
        let due = now + self.discovery.pause(is_alone);
        self.schedule.set_by(Timer::Discover, due);
    }

    /// Restarts the announcements after this machine has moved: missing members may be in the new network.
    pub(super) fn restart_discovery(&mut self, now: Moment) {
        self.discovery.tries = 0;
        self.schedule_discovery(now);
    }

    pub(super) fn announce(&mut self, now: Moment) {
        self.discovery.tries = self.discovery.tries.saturating_add(1);
        let jitter = self.jitter();
        let pause = with_jitter(self.discovery.pause(self.links.live().is_empty()), jitter);
        self.schedule.set(Timer::Discover, Some(now + pause));
        let own =
            self.addresses.local().iter().copied().filter(|endpoint| !endpoint.ip().is_loopback());
        let candidates: Vec<SocketAddr> = own.take(ADDRESSES_MAX).collect();
        if candidates.is_empty() {
            return;
        }
        let (kind, timestamp) = (self.addresses.nat_kind(), self.clock.next(now));
        let message =
            HolePunchMessage { purpose: HolePunchKind::Request, kind, timestamp, candidates };
        let message = message.write(&self.key, self.cluster, EVERYBODY);
        let mut salt = [0u8; 16];
        self.random.fill_bytes(&mut salt);
        let Some(sealed) = seal(self.cluster, &salt, self.key.node_id(), &message) else { return };
        let (ports, datagram) = (self.ports(), write_announcement(&salt, &sealed));
        self.discovery.announced_at = Some(now);
        self.outputs.push_back(MeshOutput::Announce { ports, datagram });
    }

    /// Whether receivers of the last announcement may still be dialling this machine.
    pub(super) fn is_announced(&self, now: Moment) -> bool {
        self.discovery.announced_at.is_some_and(|at| now.since(at) < Duration::from_secs(5))
    }

    /// The UDP ports that members listen on, the most frequent first.
    fn ports(&self) -> Vec<u16> {
        let mut counts = BTreeMap::<u16, usize>::new();
        let others = self.links.values().filter_map(|link| link.endpoints.first());
        for endpoint in self.addresses.local().first().into_iter().chain(others) {
            *counts.entry(endpoint.port()).or_default() += 1;
        }
        let mut ports: Vec<_> = counts.into_iter().filter(|(port, _)| *port != 0).collect();
        ports.sort_by_key(|(port, count)| (Reverse(*count), *port));
        ports.into_iter().map(|(port, _)| port).take(PORTS_MAX).collect()
    }

    /// Handles an announcement from this machine's network. If the sender is a member without a route, this
    /// machine dials the announced addresses.
    pub(super) fn receive_announcement(&mut self, now: Moment, salt: &[u8; 16], sealed: &[u8]) {
        let Some((source, message)) = open(self.cluster, salt, sealed) else { return };
        let peer = source.address();
        let is_missing = self.links.get(&peer).is_some_and(|link| {
            link.id == source && link.live.is_none() && !self.routes.contains_key(&peer)
        });
        if !is_missing || !self.accepts_punch_request(peer) {
            return;
        }
        // In a large cluster it is enough if some of the members dial.
        let others = u32::try_from(self.links.len()).unwrap_or(u32::MAX);
        if !self.keeps(peer) && self.jitter() * f64::from(others) > HELPERS {
            return;
        }
        if !self.discovery.rate_limit.take(now, EVERYBODY, peer) {
            return;
        }
        let message = HolePunchMessage::read(&message, self.cluster, source, EVERYBODY);
        let Some(message) = message else { return };
        let Some(link) = self.links.get_mut(&peer) else { return };
        if link.punch.on_request(now, &message) {
            link.dial.burst(now, waves(link.candidates(now)));
            self.schedule.set_by(Timer::Link(peer), now);
        }
    }

    /// Addresses where `peer` may be because machines have swapped addresses: former addresses of this
    /// machine, and those of other missing members. Each call returns different ones.
    pub(super) fn elsewhere(&mut self, peer: Ipv6Addr) -> Vec<SocketAddr> {
        let after = (Bound::Excluded(self.discovery.last_borrowed_from), Bound::Unbounded);
        let up_to = (Bound::Unbounded, Bound::Included(self.discovery.last_borrowed_from));
        let others = self.links.range(after).chain(self.links.range(up_to));
        let missing = others
            .filter(|(other, _)| **other != peer && !self.routes.contains_key(*other))
            .take(ELSEWHERE_MAX / ELSEWHERE_EACH);
        let past =
            self.discovery.past.iter().filter(|place| !self.addresses.local().contains(place));
        let mut found: Vec<SocketAddr> = past.copied().take(ELSEWHERE_EACH).collect();
        let mut last_borrowed_from = self.discovery.last_borrowed_from;
        for (other, link) in missing {
            last_borrowed_from = *other;
            found.extend(link.endpoints.iter().copied().take(ELSEWHERE_EACH));
        }
        self.discovery.last_borrowed_from = last_borrowed_from;
        found
    }
}

/// Encrypts a message from `source` for everybody who knows the cluster.
fn seal(cluster: ClusterId, salt: &[u8; 16], source: NodeId, message: &[u8]) -> Option<Vec<u8>> {
    let mut text = source.as_bytes().to_vec();
    text.extend_from_slice(message);
    let key = key(cluster, salt)?;
    key.seal_in_place_append_tag(nonce(0), aead::Aad::empty(), &mut text).ok()?;
    Some(text)
}

/// Decrypts the output of [`seal`]. The sender is not yet verified.
fn open(cluster: ClusterId, salt: &[u8; 16], sealed: &[u8]) -> Option<(NodeId, Vec<u8>)> {
    let mut sealed = sealed.to_vec();
    let text = key(cluster, salt)?.open_in_place(nonce(0), aead::Aad::empty(), &mut sealed).ok()?;
    let (source, message) = text.split_first_chunk::<32>()?;
    Some((NodeId::from_bytes(source).ok()?, message.to_vec()))
}

/// The key for one announcement. Outsiders see neither who sent it nor whether two announcements are from the
/// same cluster.
fn key(cluster: ClusterId, salt: &[u8; 16]) -> Option<aead::LessSafeKey> {
    let mut hash = Sha256::new();
    hash.update(b"raptor/1 announcement\0");
    hash.update(cluster.as_bytes());
    let bytes = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &hash.finalize()), salt);
    let key = aead::UnboundKey::new(&aead::CHACHA20_POLY1305, bytes.as_ref()).ok()?;
    Some(aead::LessSafeKey::new(key))
}
