//! The link state: each member's signed and numbered list of its links. Only the newest
//! advertisement of each known member is kept.
//!
//! Changes are flooded: batched, sent to every neighbour that may not have them, and repeated until
//! the neighbour acknowledges them.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;
use std::time::Duration;

use raptor_model::{ClusterId, Moment, NodeId, SecretKey, Signature, SigningDomain, Timestamp};

use crate::core::{Mesh, output_datagram};
use crate::metric::Metric;
use crate::quality::METRIC_INTERVALS;
use crate::rate_limit::{Rate, TokenBucket};
use crate::report::AdvertisementReport;
use crate::settings::MeshSettings;
use crate::timers::Timer;
use crate::wire::{ACK_ENTRIES_MAX, FRAME_LENGTH_MAX, Frame, Reader};

pub const NEIGHBOURS_MAX: usize = 64;

/// The highest sequence number that is accepted. A key that has signed it cannot advertise anything
/// new.
pub(crate) const SEQUENCE_MAX: u64 = u64::MAX - 1;

const VERSION: u8 = 1;

/// A member's signed list of its links, which is flooded to all members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Advertisement {
    /// The mesh address of the member that signed the advertisement.
    pub origin: Ipv6Addr,
    /// A number that increases with every advertisement of the same origin.
    pub sequence: u64,
    /// The metric of each link, keyed by the neighbour's mesh address.
    pub neighbours: BTreeMap<Ipv6Addr, Metric>,
    /// The signed message, forwarded without changes.
    pub bytes: Vec<u8>,
}

impl Advertisement {
    /// Signs a list of links. Only the first 64 neighbours are included.
    pub fn sign(
        key: &SecretKey,
        cluster: ClusterId,
        sequence: u64,
        neighbours: &BTreeMap<Ipv6Addr, Metric>,
    ) -> Self {
        let origin = key.node_id().address();
        let neighbours: BTreeMap<_, _> =
            neighbours.iter().take(NEIGHBOURS_MAX).map(|(peer, link)| (*peer, *link)).collect();

        let mut bytes = vec![VERSION];
        bytes.extend_from_slice(&origin.octets());
        bytes.extend_from_slice(&sequence.to_be_bytes());
        bytes.push(u8::try_from(neighbours.len()).unwrap_or(0));
        for (peer, link) in &neighbours {
            bytes.extend_from_slice(&peer.octets());
            bytes.extend_from_slice(&link.to_bits().to_be_bytes());
        }

        let signature = key.sign(SigningDomain::LinkState, &signed_bytes(cluster, &bytes));
        bytes.extend_from_slice(&signature.to_bytes());
        Self { origin, sequence, neighbours, bytes }
    }

    /// Returns the origin and the sequence number without verifying the signature, so that known
    /// advertisements can be skipped cheaply.
    pub fn peek(bytes: &[u8]) -> Option<(Ipv6Addr, u64)> {
        let mut reader = Reader::new(bytes);
        if reader.u8()? != VERSION {
            return None;
        }

        let origin = reader.address()?;
        let sequence = reader.u64()?;
        if sequence > SEQUENCE_MAX {
            return None;
        }
        Some((origin, sequence))
    }

    /// Verifies the signature of `origin` and decodes the advertisement. Returns `None` if anything
    /// is invalid.
    pub fn verify_and_decode(bytes: &[u8], origin: NodeId, cluster: ClusterId) -> Option<Self> {
        let (body, signature) = bytes.split_last_chunk::<{ Signature::LENGTH }>()?;
        let mut reader = Reader::new(body);
        if reader.u8()? != VERSION || reader.address()? != origin.address() {
            return None;
        }

        let signature = Signature::from_bytes(*signature);
        if !origin.verify(SigningDomain::LinkState, &signed_bytes(cluster, body), &signature) {
            return None;
        }

        let sequence = reader.u64()?;
        let count = usize::from(reader.u8()?);
        if count > NEIGHBOURS_MAX {
            return None;
        }

        let mut neighbours = BTreeMap::new();
        for _ in 0..count {
            let peer = reader.address()?;
            let metric = Metric::from_bits(reader.u32()?);
            neighbours.insert(peer, metric);
        }
        if !reader.rest().is_empty() || neighbours.len() != count {
            return None;
        }

        Some(Self { origin: origin.address(), sequence, neighbours, bytes: bytes.to_vec() })
    }

    fn classify_change(&self, new: &Self) -> LinkStateChange {
        if self.neighbours == new.neighbours {
            return LinkStateChange::None;
        }
        let worse = self.neighbours.iter().any(|(peer, before)| {
            new.neighbours.get(peer).is_none_or(|link| link.cost_us() / 2 > before.cost_us())
        });
        if worse { LinkStateChange::Worse } else { LinkStateChange::Better }
    }
}

/// How a new advertisement differs from the previous advertisement of the same member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LinkStateChange {
    /// The links and their metrics are the same.
    None,
    /// There is a new link, or a cost has changed a little.
    Better,
    /// A link is gone, or its cost has more than doubled.
    Worse,
}

fn signed_bytes(cluster: ClusterId, body: &[u8]) -> Vec<u8> {
    [cluster.as_bytes().as_slice(), body].concat()
}

/// The newest advertisement of each member.
#[derive(Debug, Default)]
pub struct LinkStateDb {
    entries: BTreeMap<Ipv6Addr, Advertisement>,
}

impl LinkStateDb {
    /// Returns the sequence number of the stored advertisement of `origin`.
    pub fn sequence(&self, origin: Ipv6Addr) -> Option<u64> {
        self.entries.get(&origin).map(|entry| entry.sequence)
    }

    /// Returns the stored advertisement of the member with the mesh address `origin`.
    pub fn get(&self, origin: Ipv6Addr) -> Option<&Advertisement> {
        self.entries.get(&origin)
    }

    /// Stores an advertisement, and returns how it differs from the advertisement that it replaces.
    pub fn insert(&mut self, advertisement: Advertisement) -> LinkStateChange {
        let change = match self.entries.get(&advertisement.origin) {
            None => LinkStateChange::Better,
            Some(before) => before.classify_change(&advertisement),
        };
        self.entries.insert(advertisement.origin, advertisement);
        change
    }

    /// Removes the advertisement of `origin`. Returns whether there was one.
    pub fn remove(&mut self, origin: Ipv6Addr) -> bool {
        self.entries.remove(&origin).is_some()
    }

    /// Iterates over the advertisements in the order of their origins' addresses.
    pub fn iter(&self) -> impl Iterator<Item = &Advertisement> {
        self.entries.values()
    }
}

/// The maximum number of datagrams of one kind that a neighbour gets in one batch. The rest follows
/// in the next batch.
const BATCH_DATAGRAMS_MAX: usize = 32;
const PENDING_ACKS_MAX: usize = 8_192;
/// The rate limit for this machine's own advertisements.
const OWN_ADVERTISEMENT_RATE: Rate = Rate { burst: 8, per_second: 2 };
/// The rate limit for accepting advertisements of one origin. It is higher than the limit for
/// sending, because delayed advertisements can arrive together.
pub(super) const ADVERTISEMENT_RATE: Rate = Rate { burst: 32, per_second: 4 };
/// Rate limit for checking signatures of advertisements from one neighbour.
pub(super) const SIGNATURE_CHECK_RATE: Rate = Rate { burst: 2_048, per_second: 256 };
/// How long a new neighbour has to list the advertisements that it holds, before it is sent all
/// others.
const EXCHANGE_DELAY: Duration = Duration::from_millis(200);

/// The link state of all members, and what this machine advertises about its own links.
pub(super) struct LinkStateFlooding {
    db: LinkStateDb,
    own_sequence: u64,
    /// When to advertise this machine's links next, or `None` if no advertisement is pending.
    own_due: Option<Moment>,
    own_advertisement_limit: TokenBucket,
    damping: MetricDamping,
    counts: AdvertisementReport,
}

impl LinkStateFlooding {
    pub(super) fn new(now: Moment, wall: Timestamp) -> Self {
        Self {
            db: LinkStateDb::default(),
            own_sequence: wall.as_millis(),
            own_due: None,
            own_advertisement_limit: TokenBucket::new(OWN_ADVERTISEMENT_RATE, now),
            damping: MetricDamping::new(now),
            counts: AdvertisementReport::default(),
        }
    }

    pub(super) fn db(&self) -> &LinkStateDb {
        &self.db
    }

    pub(super) fn counts(&self) -> AdvertisementReport {
        self.counts
    }

    pub(super) fn forget(&mut self, origin: Ipv6Addr) {
        self.db.remove(origin);
    }
}

impl Mesh {
    /// Tells a new neighbour which advertisements this machine holds, and schedules sending those
    /// that the neighbour lacks.
    pub(super) fn sync_link_state(&mut self, now: Moment, peer: Ipv6Addr) {
        let Some(live) = self.links.active_mut(peer) else { return };
        live.pending_acks =
            self.link_state.db.iter().map(|state| (state.origin, state.sequence)).collect();
        live.pending =
            self.link_state.db.iter().map(|state| (state.origin, now + EXCHANGE_DELAY)).collect();
        self.schedule.set_if_earlier(Timer::Flood, now + self.settings.flood_delay);
    }

    /// Asks the neighbours for the link state of machines that have just become known.
    pub(super) fn request_advertisements(&mut self, now: Moment, origins: &[Ipv6Addr]) {
        for origin in origins.iter().filter(|origin| self.link_state.db.get(**origin).is_none()) {
            self.links.for_each_active(|_, live| {
                live.pending_acks.insert(*origin, 0);
            });
        }
        if !origins.is_empty() && !self.links.live().is_empty() {
            self.schedule.set_if_earlier(Timer::Flood, now + self.settings.flood_delay);
        }
    }

    pub(super) fn request_missing_advertisements(&mut self, now: Moment) {
        let lacks = |peer: &Ipv6Addr| self.link_state.db.get(*peer).is_none();
        let living = self.links.iter().filter(|(_, link)| link.alive).map(|(peer, _)| *peer);
        let missing: Vec<_> = living.filter(lacks).take(ACK_ENTRIES_MAX).collect();
        self.request_advertisements(now, &missing);
    }

    /// Stores and acknowledges the advertisements that the neighbour `peer` has sent.
    pub(super) fn receive_advertisements(&mut self, now: Moment, peer: Ipv6Addr, states: &[&[u8]]) {
        let mut change = LinkStateChange::None;
        for bytes in states {
            let Some((origin, sequence)) = Advertisement::peek(bytes) else { continue };
            self.link_state.counts.received += 1;
            if self.known_sequence(origin).is_none_or(|held| held < sequence) {
                // A rate-limited advertisement is not acknowledged, so the neighbour will repeat
                // it.
                let Some(new_change) = self.receive_new_advertisement(now, peer, origin, bytes)
                else {
                    continue;
                };
                change = change.max(new_change);
            }

            let held = self.known_sequence(origin);
            let Some(live) = self.links.active_mut(peer) else { return };
            if held.is_some_and(|held| held > sequence) {
                live.pending.entry(origin).or_insert(now);
            } else {
                live.pending.remove(&origin);
            }
            // Confirm advertisements of unknown origin too, or the neighbour would repeat them for
            // ever. When the origin becomes known, this machine asks for them.
            if live.pending_acks.len() < PENDING_ACKS_MAX {
                live.pending_acks.insert(origin, sequence);
            }
        }

        let delay = match change {
            LinkStateChange::Worse => self.settings.urgent_flood_delay,
            LinkStateChange::None | LinkStateChange::Better => self.settings.flood_delay,
        };
        self.schedule.set_if_earlier(Timer::Flood, now + delay);
    }

    /// Returns the highest known sequence number of `origin`.
    fn known_sequence(&self, origin: Ipv6Addr) -> Option<u64> {
        if origin == self.own {
            Some(self.link_state.own_sequence)
        } else {
            self.link_state.db.sequence(origin)
        }
    }

    /// Handles an advertisement that is newer than the stored one. Returns `None` if its origin or
    /// the neighbour exceeds its rate limit: checking costs a signature here, and forwarding costs
    /// every member.
    fn receive_new_advertisement(
        &mut self,
        now: Moment,
        peer: Ipv6Addr,
        origin: Ipv6Addr,
        bytes: &[u8],
    ) -> Option<LinkStateChange> {
        let id = match self.links.get(&origin) {
            Some(link) => link.id,
            None if origin == self.own => self.key.node_id(),
            None => return Some(LinkStateChange::None),
        };
        if !self.links.active_mut(peer)?.signature_check_limit.take(now) {
            return None;
        }

        let Some(advertisement) = Advertisement::verify_and_decode(bytes, id, self.cluster) else {
            return Some(LinkStateChange::None);
        };

        let Some(link) = self.links.get_mut(&origin) else {
            // The advertisement is from before this machine restarted. The next own one needs a
            // higher sequence.
            self.link_state.own_sequence = advertisement.sequence;
            self.schedule_own_advertisement(now + self.settings.flood_delay);
            return Some(LinkStateChange::None);
        };

        if !link.advertisement_limit.take(now) {
            return None;
        }

        if let Some(live) = &mut link.live {
            live.was_advertised |= advertisement.neighbours.contains_key(&self.own);
        }

        self.link_state.counts.new += 1;
        let change = self.link_state.db.insert(advertisement);
        if change != LinkStateChange::None {
            self.routes.invalidate();
        }
        self.queue_for_neighbours(now, origin, Some(peer));
        Some(change)
    }

    /// Queues the advertisement of `origin` for all neighbours but `except`.
    fn queue_for_neighbours(&mut self, now: Moment, origin: Ipv6Addr, except: Option<Ipv6Addr>) {
        self.links.for_each_active(|peer, live| {
            if Some(peer) != except {
                live.pending.insert(origin, now);
            }
        });
    }

    /// Handles a neighbour's list of the advertisements that it holds. Stops repeating those, and
    /// queues any newer versions.
    pub(super) fn receive_state_acks(
        &mut self,
        now: Moment,
        peer: Ipv6Addr,
        held: &[(Ipv6Addr, u64)],
    ) {
        for (origin, sequence) in held {
            let Some(ours) = self.link_state.db.sequence(*origin) else { continue };
            let Some(live) = self.links.active_mut(peer) else { return };
            if *sequence >= ours {
                live.pending.remove(origin);
            } else {
                live.pending.entry(*origin).or_insert(now);
                self.schedule.set_if_earlier(Timer::Flood, now + self.settings.flood_delay);
            }
        }
    }

    /// Handles the flood timer: recomputes stale routes, and sends the advertisements and
    /// acknowledgements that are due.
    pub(super) fn handle_flood_timer(&mut self, now: Moment) {
        let mut next = self.refresh_stale_routes(now);
        if let Some(due) = self.link_state.own_due {
            if due <= now && self.link_state.own_advertisement_limit.take(now) {
                self.advertise(now);
            } else {
                let soon = now + Duration::from_secs(1) / OWN_ADVERTISEMENT_RATE.per_second;
                let later = if due <= now { soon } else { due };
                next = earliest(next, Some(later));
            }
        }

        for peer in self.links.live().clone() {
            let has_confirmed_all = self.send_acks(peer);
            next = earliest(next, self.send_advertisements(now, peer));
            if !has_confirmed_all {
                next = earliest(next, Some(now + self.settings.flood_delay));
            }
        }

        if let Some(next) = next {
            self.schedule.set_if_earlier(Timer::Flood, next.max(now + self.settings.flood_delay));
        }
    }

    /// Signs a new advertisement of this machine's links, and queues it for all neighbours.
    fn advertise(&mut self, now: Moment) {
        self.link_state.own_due = None;
        self.link_state.counts.own += 1;
        self.link_state.own_sequence =
            self.link_state.own_sequence.saturating_add(1).min(SEQUENCE_MAX);

        let mut neighbours: Vec<(usize, Ipv6Addr, Metric)> = Vec::new();
        for peer in self.links.live() {
            let Some(live) = self.links.active(*peer) else { continue };
            let degree = self.link_state.db.get(*peer).map_or(0, |state| state.neighbours.len());
            neighbours.push((degree, *peer, live.metric()));
        }

        // There may be more links than fit into an advertisement. Members with few other links
        // depend most on this machine, so they come first.
        neighbours.sort_unstable_by_key(|(degree, peer, _)| (*degree, *peer));
        let neighbours = neighbours
            .into_iter()
            .take(NEIGHBOURS_MAX)
            .map(|(_, peer, link)| (peer, link))
            .collect();

        let cluster = self.cluster;
        let sequence = self.link_state.own_sequence;
        self.link_state.db.insert(Advertisement::sign(&self.key, cluster, sequence, &neighbours));
        self.queue_for_neighbours(now, self.own, None);
    }

    /// Sends pending acknowledgements to `peer`. Returns `false` if some may be left for the next
    /// batch.
    fn send_acks(&mut self, peer: Ipv6Addr) -> bool {
        for _ in 0..BATCH_DATAGRAMS_MAX {
            let Some(live) = self.links.active_mut(peer) else { return true };
            let mut acks = Vec::new();
            while acks.len() < ACK_ENTRIES_MAX
                && let Some(entry) = live.pending_acks.pop_first()
            {
                acks.push(entry);
            }
            if acks.is_empty() {
                return true;
            }
            self.send_to_neighbour(peer, &Frame::LinkStateAck(acks));
        }
        false
    }

    /// Sends the advertisements that are due. Returns when the next one is due.
    fn send_advertisements(&mut self, now: Moment, peer: Ipv6Addr) -> Option<Moment> {
        let link = self.links.get_mut(&peer)?;
        let live = link.live.as_mut()?;
        live.pending.retain(|origin, _| self.link_state.db.get(*origin).is_some());

        let mut frames: Vec<Vec<&[u8]>> = Vec::new();
        let mut free_bytes = 0;
        for (origin, due) in live.pending.iter_mut().filter(|(_, due)| **due <= now) {
            let Some(state) = self.link_state.db.get(*origin) else { continue };
            if free_bytes < state.bytes.len() + 2 {
                if frames.len() == BATCH_DATAGRAMS_MAX {
                    break;
                }
                frames.push(Vec::new());
                free_bytes = FRAME_LENGTH_MAX - 1;
            }
            free_bytes = free_bytes.saturating_sub(state.bytes.len() + 2);
            frames.last_mut()?.push(&state.bytes);
            *due = now + self.settings.flood_retry;
        }

        let next = live.pending.values().min().copied();
        for states in frames {
            self.link_state.counts.sent += states.len() as u64;
            self.link_state.counts.bytes_sent +=
                states.iter().map(|state| state.len() as u64).sum::<u64>();
            if let Some((destination, datagram)) = link.seal(&Frame::LinkStateUpdate(states)) {
                let fragments = link.fragment(&datagram);
                output_datagram(&mut self.outputs, destination, datagram, fragments);
            }
        }
        next
    }

    /// Advertises all changed costs at once, unless costs were advertised recently.
    pub(super) fn advertise_costs(&mut self, now: Moment) {
        if !self.link_state.damping.try_advertise(now, &self.settings, self.links.len()) {
            return;
        }

        let settings = &self.settings;
        let mut differs = false;
        self.links.for_each_active(|_, live| {
            differs |= live.quality.advertise_if_changed(now, settings);
        });
        if differs {
            self.link_state.counts.own_costs += 1;
            self.own_metric_changed(now);
        }
    }

    pub(super) fn own_metric_changed(&mut self, now: Moment) {
        self.routes.invalidate();
        self.schedule_own_advertisement(now + self.settings.flood_delay);
    }

    /// Handles the first measurement of a new link. If the link has not been advertised yet, the
    /// measurement goes out with that advertisement.
    pub(super) fn own_link_measured(&mut self, now: Moment) {
        self.routes.invalidate();
        let soon = now + self.settings.flood_delay;
        self.schedule.set_if_earlier(Timer::Flood, soon);
        self.schedule_own_advertisement(self.link_state.own_due.unwrap_or(soon));
    }

    /// Schedules the next advertisement of this machine's links for `time` or earlier.
    pub(super) fn schedule_own_advertisement(&mut self, time: Moment) {
        self.link_state.own_due =
            Some(self.link_state.own_due.map_or(time, |before| before.min(time)));
        self.schedule.set_if_earlier(Timer::Flood, time);
    }
}

/// Returns the earlier of two optional times.
fn earliest(first: Option<Moment>, second: Option<Moment>) -> Option<Moment> {
    [first, second].into_iter().flatten().min()
}

/// The target interval between cost advertisements in the whole cluster, while all costs keep
/// changing.
const CLUSTER_COST_INTERVAL: Duration = Duration::from_secs(1);

/// Limits how often a member advertises new costs when nothing else about its links has changed.
///
/// Every advertisement goes to all members, so the limit for one member depends on the size of the
/// cluster. When many machines are busy at once, for example while a hundred members start, all
/// costs change for a short time. The limit does not apply to links that come, go, become suspect
/// or lose packets.
#[derive(Debug)]
pub struct MetricDamping {
    advertised_at: Moment,
    /// How many times the delay between two advertisements has been doubled.
    doublings: u32,
}

impl MetricDamping {
    pub fn new(now: Moment) -> Self {
        Self { advertised_at: now, doublings: 0 }
    }

    /// Returns whether costs may be advertised now in a cluster of this many members. If so,
    /// doubles the next delay, or resets it if four delays have passed without a change.
    pub fn try_advertise(&mut self, now: Moment, settings: &MeshSettings, members: usize) -> bool {
        let min_pause = settings.ping_interval * METRIC_INTERVALS;
        let members = u32::try_from(members).unwrap_or(u32::MAX);
        let max_pause = CLUSTER_COST_INTERVAL
            .saturating_mul(members)
            .min(settings.advertise_interval)
            .max(min_pause);
        let pause = min_pause.saturating_mul(1 << self.doublings).min(max_pause);

        let elapsed = now.since(self.advertised_at);
        if elapsed < pause {
            return false;
        }

        if elapsed >= pause * 4 {
            self.doublings = 0;
        } else if pause < max_pause {
            self.doublings += 1;
        }
        self.advertised_at = now;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{cluster, key};

    #[test]
    fn link_state_with_a_wrong_signature_or_cluster_is_rejected() {
        let links = BTreeMap::from([(key(1).node_id().address(), Metric::new(1500, 0))]);
        let advertisement = Advertisement::sign(&key(0), cluster(0), 7, &links);
        let bytes = &advertisement.bytes;
        let origin = key(0).node_id();
        assert_eq!(Advertisement::peek(bytes), Some((origin.address(), 7)));
        assert_eq!(
            Advertisement::verify_and_decode(bytes, origin, cluster(0)),
            Some(advertisement.clone())
        );
        assert_eq!(Advertisement::verify_and_decode(bytes, origin, cluster(1)), None);
        assert_eq!(Advertisement::verify_and_decode(bytes, key(1).node_id(), cluster(0)), None);
        for index in 0..bytes.len() {
            let mut altered = bytes.clone();
            altered[index] ^= 1;
            assert_eq!(
                Advertisement::verify_and_decode(&altered, origin, cluster(0)),
                None,
                "byte {index}"
            );
            assert_eq!(Advertisement::verify_and_decode(&bytes[..index], origin, cluster(0)), None);
        }
    }

    #[test]
    fn link_state_omits_neighbours_beyond_the_maximum() {
        let links = (0..100u128).map(|peer| (Ipv6Addr::from(peer), Metric::new(1, 0))).collect();
        let advertisement = Advertisement::sign(&key(0), cluster(0), 1, &links);
        assert_eq!(advertisement.neighbours.len(), NEIGHBOURS_MAX);
        assert!(advertisement.bytes.len() + 3 <= crate::wire::FRAME_LENGTH_MAX);
        assert!(
            Advertisement::verify_and_decode(&advertisement.bytes, key(0).node_id(), cluster(0))
                .is_some()
        );
    }

    fn updates_sent(members: usize, seconds: u64) -> usize {
        let mut damping = MetricDamping::new(Moment::START);
        let settings = MeshSettings::default();
        let at = |second| Moment::at(Duration::from_secs(second));
        (0..seconds).filter(|second| damping.try_advertise(at(*second), &settings, members)).count()
    }

    #[test]
    fn members_of_large_clusters_advertise_link_costs_less_often() {
        assert_eq!(updates_sent(3, 400), 99, "every four seconds");
        assert_eq!(updates_sent(100, 1_200), 15, "in the end every hundred seconds");
        assert!(updates_sent(10_000, 36_000) < 60, "{}", updates_sent(10_000, 36_000));
    }

    #[test]
    fn cost_change_after_a_long_quiet_time_is_advertised_at_once() {
        let settings = MeshSettings::default();
        let at = |second| Moment::at(Duration::from_secs(second));
        let mut damping = MetricDamping::new(at(0));
        let times: Vec<u64> =
            (0..300).filter(|time| damping.try_advertise(at(*time), &settings, 1_000)).collect();
        assert_eq!(times, [4, 12, 28, 60, 124, 252]);
        assert!(damping.try_advertise(at(252 + 1_024), &settings, 1_000));
        assert!(damping.try_advertise(at(252 + 1_028), &settings, 1_000));
    }
}
