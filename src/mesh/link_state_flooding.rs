//! Spreads link state. Changes are batched, sent to every neighbour that may not have them, and repeated
//! until the neighbour confirms them.

use std::net::Ipv6Addr;
use std::time::Duration;

use raptor_model::{Moment, Timestamp};

use crate::core::Mesh;
use crate::link_state::{
    Advertisement, LinkStateChange, LinkStateDb, NEIGHBOURS_MAX, SEQUENCE_MAX,
};
use crate::metric::Metric;
use crate::metric_damping::MetricDamping;
use crate::report::AdvertisementReport;
use crate::send::transmit;
use crate::timer_queue::Timer;
use crate::token_bucket::{Rate, TokenBucket};
use crate::wire::{FRAME_LENGTH_MAX, Frame, HELD_MAX};

/// Most datagrams of one kind to one neighbour in one batch. The rest follows in the next batch.
const BURST: usize = 32;
/// Most confirmations queued for one neighbour.
const CONFIRMATIONS_MAX: usize = 8_192;
/// How often this machine advertises its links. Others are allowed more, because delayed advertisements can
/// arrive together.
const OWN_NEWS: Rate = Rate { burst: 8, per_second: 2 };
pub(super) const NEWS: Rate = Rate { burst: 32, per_second: 4 };
/// Rate limit for checking signatures of advertisements from one neighbour.
pub(super) const CHECKS: Rate = Rate { burst: 2_048, per_second: 256 };
/// A new neighbour has this long to report the advertisements it has. Then it gets all others.
const EXCHANGE_DELAY: Duration = Duration::from_millis(200);

/// The link state of all members, and what this machine advertises about its own links.
pub(super) struct LinkStateFlooding {
    db: LinkStateDb,
    own_sequence: u64,
    /// When to advertise the own links again, if that is pending.
    own_due: Option<Moment>,
    own_news: TokenBucket,
    damping: MetricDamping,
    counts: AdvertisementReport,
}

impl LinkStateFlooding {
    pub(super) fn new(now: Moment, wall: Timestamp) -> Self {
        Self {
            db: LinkStateDb::default(),
            own_sequence: wall.as_millis(),
            own_due: None,
            own_news: TokenBucket::new(OWN_NEWS, now),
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
    /// Reports to a new neighbour which advertisements are here, and prepares to send it the missing ones.
    pub(super) fn exchange_states(&mut self, now: Moment, peer: Ipv6Addr) {
        let Some(live) = self.links.active_mut(peer) else { return };
        live.confirmations =
            self.link_state.db.iter().map(|state| (state.origin, state.sequence)).collect();
        live.pending =
            self.link_state.db.iter().map(|state| (state.origin, now + EXCHANGE_DELAY)).collect();
        self.schedule.set_by(Timer::Flood, now + self.settings.flood_delay);
    }

    /// Asks the neighbours for the link state of machines that have just become known.
    pub(super) fn ask_for_states(&mut self, now: Moment, origins: &[Ipv6Addr]) {
        for origin in origins.iter().filter(|origin| self.link_state.db.get(**origin).is_none()) {
            self.links.for_each_active(|_, live| {
                live.confirmations.insert(*origin, 0);
            });
        }
        if !origins.is_empty() && !self.links.live().is_empty() {
            self.schedule.set_by(Timer::Flood, now + self.settings.flood_delay);
        }
    }

    /// Asks again for link state that nobody has sent.
    pub(super) fn ask_for_missing_states(&mut self, now: Moment) {
        let lacks = |peer: &Ipv6Addr| self.link_state.db.get(*peer).is_none();
        let living = self.links.iter().filter(|(_, link)| link.alive).map(|(peer, _)| *peer);
        let missing: Vec<_> = living.filter(lacks).take(HELD_MAX).collect();
        self.ask_for_states(now, &missing);
    }

    /// Handles advertisements from a neighbour.
    pub(super) fn receive_states(&mut self, now: Moment, peer: Ipv6Addr, states: &[&[u8]]) {
        let mut change = LinkStateChange::None;
        for bytes in states {
            let Some((origin, sequence)) = Advertisement::peek(bytes) else { continue };
            self.link_state.counts.received += 1;
            if self.held(origin).is_none_or(|held| held < sequence) {
                // If there is no time to process it, it is not confirmed, and the neighbour will repeat it.
                let Some(news) = self.receive_new_state(now, peer, origin, bytes) else { continue };
                change = change.max(news);
            }
            let held = self.held(origin);
            let Some(live) = self.links.active_mut(peer) else { return };
            if held.is_some_and(|held| held > sequence) {
                live.pending.entry(origin).or_insert(now);
            } else {
                live.pending.remove(&origin);
            }
            // Confirm advertisements of unknown origin too, or the neighbour would repeat them for ever. When
            // the origin becomes known, this machine asks for them.
            if live.confirmations.len() < CONFIRMATIONS_MAX {
                live.confirmations.insert(origin, sequence);
            }
        }
        let delay = match change {
            LinkStateChange::Worse => self.settings.alarm_delay,
            LinkStateChange::None | LinkStateChange::Better => self.settings.flood_delay,
        };
        self.schedule.set_by(Timer::Flood, now + delay);
    }

    fn held(&self, origin: Ipv6Addr) -> Option<u64> {
        if origin == self.own {
            Some(self.link_state.own_sequence)
        } else {
            self.link_state.db.sequence(origin)
        }
    }

    /// Handles an advertisement that is newer than the stored one. Returns None if its origin or the
    /// neighbour exceeds its rate limit: checking costs a signature here, and forwarding costs every member.
    fn receive_new_state(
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
        self.links.active_mut(peer)?.checks.take(now).then_some(())?;
        let Some(advertisement) = Advertisement::open(bytes, id, self.cluster) else {
            return Some(LinkStateChange::None);
        };
        let Some(link) = self.links.get_mut(&origin) else {
            // The advertisement is from before this machine restarted. The next own one needs a higher
            // sequence.
            self.link_state.own_sequence = advertisement.sequence;
            self.schedule_own_links(now + self.settings.flood_delay);
            return Some(LinkStateChange::None);
        };
        link.news.take(now).then_some(())?;
        if let Some(live) = &mut link.live {
            live.was_named |= advertisement.neighbours.contains_key(&self.own);
        }
        self.link_state.counts.new += 1;
        let change = self.link_state.db.insert(advertisement);
        if change != LinkStateChange::None {
            self.routes.invalidate();
        }
        self.spread(now, origin, Some(peer));
        Some(change)
    }

    fn spread(&mut self, now: Moment, origin: Ipv6Addr, except: Option<Ipv6Addr>) {
        self.links.for_each_active(|peer, live| {
            if Some(peer) != except {
                live.pending.insert(origin, now);
            }
        });
    }

    /// Handles a neighbour's list of its advertisements: it does not need those, and it needs newer ones.
    pub(super) fn receive_held(&mut self, now: Moment, peer: Ipv6Addr, held: &[(Ipv6Addr, u64)]) {
        for (origin, sequence) in held {
            let Some(ours) = self.link_state.db.sequence(*origin) else { continue };
            let Some(live) = self.links.active_mut(peer) else { return };
            if *sequence >= ours {
                live.pending.remove(origin);
            } else {
                live.pending.entry(*origin).or_insert(now);
                self.schedule.set_by(Timer::Flood, now + self.settings.flood_delay);
            }
        }
    }

    /// Sends pending link state to the neighbours.
    pub(super) fn flood(&mut self, now: Moment) {
        let mut next = self.refresh_stale_routes(now);
        if let Some(due) = self.link_state.own_due {
            if due <= now && self.link_state.own_news.take(now) {
                self.advertise(now);
            } else {
                let soon = now + Duration::from_secs(1) / OWN_NEWS.per_second;
                let later = if due <= now { soon } else { due };
                next = next.into_iter().chain([later]).min();
            }
        }
        for peer in self.links.live().clone() {
            let confirmed_all = self.send_confirmations(peer);
            let due = self.send_states(now, peer);
            let soon = (!confirmed_all).then(|| now + self.settings.flood_delay);
            next = next.into_iter().chain(due).chain(soon).min();
        }
        if let Some(next) = next {
            self.schedule.set_by(Timer::Flood, next.max(now + self.settings.flood_delay));
        }
    }

    fn advertise(&mut self, now: Moment) {
        self.link_state.own_due = None;
        self.link_state.counts.own += 1;
        self.link_state.own_sequence =
            self.link_state.own_sequence.saturating_add(1).min(SEQUENCE_MAX);
        let mut neighbours: Vec<(usize, Ipv6Addr, Metric)> = Vec::new();
        for peer in self.links.live() {
            let live = self.links.active(*peer);
            let degree = self.link_state.db.get(*peer).map_or(0, |state| state.neighbours.len());
            neighbours.extend(live.map(|live| (degree, *peer, live.metric())));
        }
        // There are more links than fit into an advertisement. Members with few other links depend most on
        // this one, so they come first.
        neighbours.sort_unstable_by_key(|(degree, peer, _)| (*degree, *peer));
        let neighbours = neighbours
            .into_iter()
            .take(NEIGHBOURS_MAX)
            .map(|(_, peer, link)| (peer, link))
            .collect();
        let (cluster, sequence) = (self.cluster, self.link_state.own_sequence);
        self.link_state.db.insert(Advertisement::sign(&self.key, cluster, sequence, &neighbours));
        self.spread(now, self.own, None);
    }

    fn send_confirmations(&mut self, peer: Ipv6Addr) -> bool {
        for _ in 0..BURST {
            let Some(live) = self.links.active_mut(peer) else { return true };
            let mut held = Vec::new();
            while held.len() < HELD_MAX
                && let Some(entry) = live.confirmations.pop_first()
            {
                held.push(entry);
            }
            if held.is_empty() {
                return true;
            }
            self.transmit(peer, &Frame::LinkStateAck(held));
        }
        false
    }

    /// Sends the advertisements that are due. Returns when the next one is due.
    fn send_states(&mut self, now: Moment, peer: Ipv6Addr) -> Option<Moment> {
        let link = self.links.get_mut(&peer)?;
        let live = link.live.as_mut()?;
        live.pending.retain(|origin, _| self.link_state.db.get(*origin).is_some());
        let mut frames: Vec<Vec<&[u8]>> = Vec::new();
        let mut room = 0;
        for (origin, due) in live.pending.iter_mut().filter(|(_, due)| **due <= now) {
            let Some(state) = self.link_state.db.get(*origin) else { continue };
            if room < state.bytes.len() + 2 {
                if frames.len() == BURST {
                    break;
                }
                frames.push(Vec::new());
                room = FRAME_LENGTH_MAX - 1;
            }
            room = room.saturating_sub(state.bytes.len() + 2);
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
                transmit(&mut self.outputs, destination, datagram, fragments);
            }
        }
        next
    }

    /// Advertises all changed costs at once, unless costs were advertised recently.
    pub(super) fn advertise_costs(&mut self, now: Moment) {
        if !self.link_state.damping.take(now, &self.settings, self.links.len()) {
            return;
        }
        let (settings, mut differs) = (&self.settings, false);
        self.links.for_each_active(|_, live| {
            differs |= live.quality.advertise_if_changed(now, settings);
        });
        if differs {
            self.link_state.counts.own_costs += 1;
            self.own_metric_changed(now);
        }
    }

    /// Schedules an advertisement because a link's metric has changed.
    pub(super) fn own_metric_changed(&mut self, now: Moment) {
        self.routes.invalidate();
        self.schedule_own_links(now + self.settings.flood_delay);
    }

    /// Advertises a new link together with its first measurement, if the link was not advertised yet.
    pub(super) fn own_link_measured(&mut self, now: Moment) {
        self.routes.invalidate();
        let soon = now + self.settings.flood_delay;
        self.schedule.set_by(Timer::Flood, soon);
        self.schedule_own_links(self.link_state.own_due.unwrap_or(soon));
    }

    /// Schedules the next advertisement of the own links for `time` or earlier.
    pub(super) fn schedule_own_links(&mut self, time: Moment) {
        self.link_state.own_due =
            Some(self.link_state.own_due.map_or(time, |before| before.min(time)));
        self.schedule.set_by(Timer::Flood, time);
    }
}
