//! Finds members whose addresses have changed. After a power cut machines may have swapped
//! addresses, or the whole cluster may have moved to another network. Then every known address is
//! wrong.
//!
//! Two mechanisms help. First, an unreachable member is also dialled at the known addresses of
//! other unreachable members. Second, a machine that cannot reach some members broadcasts its own
//! addresses to its local networks. These announcements are signed, and encrypted for members of
//! the cluster. They get no response: a receiver only dials the announced addresses.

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
use crate::hole_punch::{HolePunchKind, HolePunchMessage, repeated_dial_waves};
use crate::output::MeshOutput;
use crate::rate_limit::SourceRateLimit;
use crate::timers::Timer;
use crate::wire::write_announcement;

/// The destination that an announcement is signed for: the IPv6 all-nodes multicast address (RFC
/// 4291).
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
/// The delay before the first announcement. The delay doubles after each announcement.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// The longest delay between announcements while this machine has no link at all.
const PAUSE_MAX_ALONE: Duration = Duration::from_secs(30);
/// The longest delay between announcements while this machine has links but cannot reach some
/// member.
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// The maximum number of addresses in an announcement. Every receiver that acts on it dials all of
/// them.
const ADDRESSES_MAX: usize = 4;
/// On average, this many members respond to an announcement by dialling its sender, in addition to
/// the sender's neighbours.
const EXPECTED_DIALLERS: f64 = 8.0;
/// The maximum number of UDP ports that an announcement is broadcast to.
const PORTS_MAX: usize = 4;
/// The maximum number of other unreachable members' addresses that one dial attempt tries.
const SWAPPED_ADDRESSES_MAX: usize = 8;
/// How many addresses of each other unreachable member are tried. The first addresses are the most
/// useful.
const SWAPPED_ADDRESSES_PER_MEMBER: usize = 2;

/// The state for broadcasting this machine's addresses, and for searching members at other members'
/// addresses.
pub(super) struct AddressDiscovery {
    /// The number of announcements sent since a member became unreachable or this machine's address
    /// changed.
    announcement_count: u32,
    was_alone: bool,
    announced_at: Option<Moment>,
    /// Rate limit for checking the signatures of others' announcements.
    rate_limit: SourceRateLimit,
    /// Former addresses of this machine: another member may have them today.
    past: Vec<SocketAddr>,
    /// The last member whose addresses were tried for another member. The next search continues
    /// after it.
    last_borrowed_from: Ipv6Addr,
}

impl AddressDiscovery {
    pub(super) fn new(now: Moment) -> Self {
        Self {
            announcement_count: 0,
            was_alone: false,
            announced_at: None,
            rate_limit: SourceRateLimit::new(now),
            past: Vec::new(),
            last_borrowed_from: Ipv6Addr::UNSPECIFIED,
        }
    }

    pub(super) fn set_former_endpoints(&mut self, endpoints: Vec<SocketAddr>) {
        self.past = endpoints;
    }

    fn pause(&self, is_alone: bool) -> Duration {
        let max = if is_alone { PAUSE_MAX_ALONE } else { PAUSE_MAX };
        backoff(PAUSE_MIN, max, self.announcement_count)
    }
}

impl Mesh {
    /// Schedules the next announcement, or cancels it if all members are reachable.
    pub(super) fn schedule_discovery(&mut self, now: Moment) {
        let is_alone = self.links.live().is_empty();
        let became_alone = is_alone && !std::mem::replace(&mut self.discovery.was_alone, is_alone);
        if self.routes.len() >= self.links.len() {
            self.discovery.announcement_count = 0;
            self.schedule.set(Timer::Discover, None);
            return;
        }

        if became_alone {
            self.discovery.announcement_count = 0;
        }
        let due = now + self.discovery.pause(is_alone);
        self.schedule.set_if_earlier(Timer::Discover, due);
    }

    /// Restarts the announcements after this machine has moved: missing members may be in the new
    /// network.
    pub(super) fn restart_discovery(&mut self, now: Moment) {
        self.discovery.announcement_count = 0;
        self.schedule_discovery(now);
    }

    /// Broadcasts this machine's addresses to its local networks, and schedules the next
    /// announcement.
    pub(super) fn announce(&mut self, now: Moment) {
        self.discovery.announcement_count = self.discovery.announcement_count.saturating_add(1);
        let jitter = self.jitter();
        let pause = with_jitter(self.discovery.pause(self.links.live().is_empty()), jitter);
        self.schedule.set(Timer::Discover, Some(now + pause));

        let own =
            self.addresses.local().iter().copied().filter(|endpoint| !endpoint.ip().is_loopback());
        let candidates: Vec<SocketAddr> = own.take(ADDRESSES_MAX).collect();
        if candidates.is_empty() {
            return;
        }

        let kind = self.addresses.nat_kind();
        let timestamp = self.clock.next(now);
        let message =
            HolePunchMessage { purpose: HolePunchKind::Request, kind, timestamp, candidates };
        let message = message.write(&self.key, self.cluster, ALL_NODES);

        let mut salt = [0u8; 16];
        self.random.fill_bytes(&mut salt);
        let Some(sealed) = seal(self.cluster, &salt, self.key.node_id(), &message) else { return };

        let ports = self.ports();
        let datagram = write_announcement(&salt, &sealed);
        self.discovery.announced_at = Some(now);
        self.outputs.push_back(MeshOutput::Announce { ports, datagram });
    }

    /// Returns whether receivers of the last announcement may still be dialling this machine.
    pub(super) fn has_recently_announced(&self, now: Moment) -> bool {
        self.discovery.announced_at.is_some_and(|at| now.since(at) < Duration::from_secs(5))
    }

    /// Returns the UDP ports that members listen on, the most frequent first.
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

    /// Handles an announcement from this machine's network. If the sender is a member without a
    /// route, this machine dials the announced addresses.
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
        if !self.wants_link(peer) && self.jitter() * f64::from(others) > EXPECTED_DIALLERS {
            return;
        }
        if !self.discovery.rate_limit.take(now, ALL_NODES, peer) {
            return;
        }

        let message = HolePunchMessage::read(&message, self.cluster, source, ALL_NODES);
        let Some(message) = message else { return };
        let Some(link) = self.links.get_mut(&peer) else { return };
        if link.punch.try_record_request(now, &message) {
            link.dial.try_now(now, repeated_dial_waves(link.dial_candidates(now)));
            self.schedule.set_if_earlier(Timer::Link(peer), now);
        }
    }

    /// Returns addresses where `peer` may be if machines have swapped addresses: former addresses
    /// of this machine, and the addresses of other unreachable members. Successive calls rotate
    /// through those members.
    pub(super) fn swapped_address_candidates(&mut self, peer: Ipv6Addr) -> Vec<SocketAddr> {
        let after = (Bound::Excluded(self.discovery.last_borrowed_from), Bound::Unbounded);
        let up_to = (Bound::Unbounded, Bound::Included(self.discovery.last_borrowed_from));
        let others = self.links.range(after).chain(self.links.range(up_to));
        let missing = others
            .filter(|(other, _)| **other != peer && !self.routes.contains_key(*other))
            .take(SWAPPED_ADDRESSES_MAX / SWAPPED_ADDRESSES_PER_MEMBER);

        let past = self
            .discovery
            .past
            .iter()
            .filter(|endpoint| !self.addresses.local().contains(endpoint));
        let mut found: Vec<SocketAddr> = past.copied().take(SWAPPED_ADDRESSES_PER_MEMBER).collect();

        let mut last_borrowed_from = self.discovery.last_borrowed_from;
        for (other, link) in missing {
            last_borrowed_from = *other;
            found.extend(link.endpoints.iter().copied().take(SWAPPED_ADDRESSES_PER_MEMBER));
        }

        self.discovery.last_borrowed_from = last_borrowed_from;
        found
    }
}

/// Encrypts a message from `source`, so that anybody who knows the cluster ID can decrypt it.
fn seal(cluster: ClusterId, salt: &[u8; 16], source: NodeId, message: &[u8]) -> Option<Vec<u8>> {
    let mut text = source.as_bytes().to_vec();
    text.extend_from_slice(message);
    let key = key(cluster, salt)?;
    key.seal_in_place_append_tag(nonce(0), aead::Aad::empty(), &mut text).ok()?;
    Some(text)
}

/// Decrypts the output of [`seal`], and returns the claimed sender and the message. The sender is
/// not yet verified.
fn open(cluster: ClusterId, salt: &[u8; 16], sealed: &[u8]) -> Option<(NodeId, Vec<u8>)> {
    let mut sealed = sealed.to_vec();
    let text = key(cluster, salt)?.open_in_place(nonce(0), aead::Aad::empty(), &mut sealed).ok()?;
    let (source, message) = text.split_first_chunk::<32>()?;
    Some((NodeId::from_bytes(source).ok()?, message.to_vec()))
}

/// Derives the key for one announcement. Outsiders see neither who sent an announcement nor whether
/// two announcements are from the same cluster.
fn key(cluster: ClusterId, salt: &[u8; 16]) -> Option<aead::LessSafeKey> {
    let mut hash = Sha256::new();
    hash.update(b"raptor/1 announcement\0");
    hash.update(cluster.as_bytes());
    let bytes = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &hash.finalize()), salt);
    let key = aead::UnboundKey::new(&aead::CHACHA20_POLY1305, bytes.as_ref()).ok()?;
    Some(aead::LessSafeKey::new(key))
}
