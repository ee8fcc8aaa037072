//! Selects the neighbours of this machine, and dials members that it cannot reach.
//!
//! Members with the link modes `outbound` and `leaf` are not dialled, and dial fewer members than
//! others do. They are not on the rings, so the links among full members keep the mesh connected.
//! An outbound member dials its neighbours on rings that contain itself and all full members. A
//! leaf dials only its parent.
//!
//! In addition, this machine keeps a direct link to any member to which it sends a lot of traffic.

use std::collections::BTreeSet;
use std::net::Ipv6Addr;
use std::ops::Bound;
use std::time::Duration;

use raptor_model::{LinkMode, Moment, NodeId};

use crate::core::Mesh;
use crate::neighbour::Links;
use crate::ring_topology::RingTopology;
use crate::timers::Timer;

/// The number of failed dial attempts after which the next member on the ring is selected as well.
pub(super) const FAILURES_BEFORE_SKIP: u32 = 2;

/// The maximum number of links kept because of traffic. A thousand members that all talk to each
/// other must not create a million links.
const DEMANDED_MAX: usize = 16;

/// The members to which this machine wants a link, grouped by reason.
pub(super) struct NeighbourSelection {
    rings_alive: RingTopology,
    rings_all: RingTopology,
    /// The neighbours on the hash rings. For a machine with the link mode `leaf`, this is only its
    /// parent.
    wanted: BTreeSet<Ipv6Addr>,
    /// Failed members that this machine keeps dialling.
    failed_neighbours: BTreeSet<Ipv6Addr>,
    /// The only neighbour of a leaf machine, once it is known.
    parent: Option<Ipv6Addr>,
    /// Members that have a link because of their traffic.
    demanded: BTreeSet<Ipv6Addr>,
    /// The unreachable member that was dialled last. The next search continues after it.
    explored_last: Ipv6Addr,
}

impl NeighbourSelection {
    pub(super) fn new(rings: u8) -> Self {
        Self {
            rings_alive: RingTopology::new(rings, []),
            rings_all: RingTopology::new(rings, []),
            wanted: BTreeSet::new(),
            failed_neighbours: BTreeSet::new(),
            parent: None,
            demanded: BTreeSet::new(),
            explored_last: Ipv6Addr::UNSPECIFIED,
        }
    }

    /// Rebuilds the hash rings from the members whose link mode is `full`.
    pub(super) fn set_members(&mut self, links: &Links) {
        let full = || links.iter().filter(|(_, link)| link.mode == LinkMode::Full);
        let living = full().filter(|(_, link)| link.alive).map(|(peer, _)| *peer);
        self.rings_alive.set_members(living.collect());
        self.rings_all.set_members(full().map(|(peer, _)| *peer).collect());
    }

    pub(super) fn forget(&mut self, peer: Ipv6Addr) {
        self.wanted.remove(&peer);
        self.failed_neighbours.remove(&peer);
        self.demanded.remove(&peer);
    }

    pub(super) fn is_parent(&self, peer: Ipv6Addr) -> bool {
        self.parent == Some(peer)
    }

    /// Records whether the traffic to `peer` justifies a direct link. Returns whether the selection
    /// has changed.
    pub(super) fn set_traffic_demand(&mut self, peer: Ipv6Addr, is_demanded: bool) -> bool {
        if is_demanded && self.demanded.len() < DEMANDED_MAX {
            self.demanded.insert(peer)
        } else {
            !is_demanded && self.demanded.remove(&peer)
        }
    }

    /// Deselects the members that were selected for their traffic but no longer have any.
    pub(super) fn retain_demanded(&mut self, has_traffic: impl Fn(&Ipv6Addr) -> bool) {
        self.demanded.retain(has_traffic);
    }

    /// Selects the next reachable member in each direction of each ring. Also selects the failed
    /// members before it, so that this machine notices their return. Returns the members that were
    /// added or removed.
    fn choose(&mut self, own: Ipv6Addr, links: &Links) -> Vec<Ipv6Addr> {
        let is_reachable = |peer: Ipv6Addr| {
            let link = links.get(&peer);
            link.is_some_and(|link| {
                link.live.is_some() || link.dial.failures() < FAILURES_BEFORE_SKIP
            })
        };
        let is_alive = |peer: Ipv6Addr| links.get(&peer).is_some_and(|link| link.alive);
        let (wanted, failed_neighbours) = match self.parent {
            Some(parent) => (BTreeSet::from([parent]), BTreeSet::new()),
            None => (
                self.rings_alive.neighbours(own, is_reachable),
                self.rings_all.failed_neighbours(own, is_alive),
            ),
        };

        let wanted_before = std::mem::replace(&mut self.wanted, wanted);
        let failed_before = std::mem::replace(&mut self.failed_neighbours, failed_neighbours);
        let changed = wanted_before.symmetric_difference(&self.wanted);
        changed
            .chain(failed_before.symmetric_difference(&self.failed_neighbours))
            .copied()
            .collect()
    }
}

/// The number of packets to one member within [`DEMAND_WINDOW`] that justifies a direct link. This
/// is more than gossip and document sync send, and less than a transfer that a user waits for.
const DEMAND_PACKETS: u64 = 64;
/// The interval over which the packets to each member are counted.
pub(super) const DEMAND_WINDOW: Duration = Duration::from_secs(5);
/// How long a link that was created for its traffic is kept after the last busy interval.
const DEMAND_DURATION: Duration = Duration::from_secs(60);

/// Measures whether this machine sends enough packets to one member to justify a direct link.
#[derive(Debug, Clone, Copy, Default)]
pub struct TrafficMeter {
    session: u32,
    packets: u64,
    until: Option<Moment>,
}

impl TrafficMeter {
    /// Records the total number of packets sent in the session with the index `session`. Returns
    /// whether the traffic justifies a direct link.
    fn count(&mut self, now: Moment, session: u32, packets: u64) -> bool {
        let before = if session == self.session { self.packets } else { 0 };
        self.session = session;
        self.packets = packets;
        if packets.saturating_sub(before) >= DEMAND_PACKETS {
            self.until = Some(now + DEMAND_DURATION);
        }
        self.until.is_some_and(|until| now < until)
    }
}

impl Mesh {
    /// Sets the parent of a leaf. Until the parent is known, a leaf behaves like an outbound
    /// member: it needs a link to learn who its parent is.
    pub fn set_parent(&mut self, now: Moment, parent: Option<NodeId>) {
        let is_leaf = self.settings.link_mode == LinkMode::Leaf;
        let parent = if is_leaf { parent.map(|id| id.address()) } else { None };
        if parent == self.selection.parent {
            return;
        }

        self.selection.parent = parent;
        self.reselect_neighbours(now);
        self.schedule_link_checks(now);
    }

    /// Returns whether this machine has selected `peer` as a neighbour.
    pub(super) fn wants_link(&self, peer: Ipv6Addr) -> bool {
        let NeighbourSelection { wanted, failed_neighbours, demanded, .. } = &self.selection;
        wanted.contains(&peer) || failed_neighbours.contains(&peer) || demanded.contains(&peer)
    }

    /// Selects the neighbours again, and schedules a check of the links whose selection has
    /// changed.
    pub(super) fn reselect_neighbours(&mut self, now: Moment) {
        for peer in self.selection.choose(self.own, &self.links) {
            self.schedule.set_if_earlier(Timer::Link(peer), now);
        }
    }

    /// Returns whether the link modes allow this machine to dial `peer` on its own initiative. A
    /// leaf dials only its parent, and other machines dial only members with the link mode `full`.
    pub(super) fn may_dial(&self, peer: Ipv6Addr) -> bool {
        match self.selection.parent {
            Some(parent) => peer == parent,
            None => self.links.get(&peer).is_some_and(|link| link.mode == LinkMode::Full),
        }
    }

    /// Returns whether to accept a link handshake from `peer`.
    ///
    /// A member with the link mode `full` always accepts. Other members accept only from a current
    /// neighbour, during hole punching, or shortly after they have broadcast their addresses.
    pub(super) fn admits_link(&self, now: Moment, peer: Ipv6Addr) -> bool {
        self.settings.link_mode == LinkMode::Full
            || self
                .links
                .get(&peer)
                .is_some_and(|link| link.live.is_some() || link.punch.is_active(now))
            || (self.has_recently_announced(now)
                && self.selection.parent.is_none_or(|parent| parent == peer))
    }

    pub(super) fn accepts_punch_request(&self, peer: Ipv6Addr) -> bool {
        self.settings.link_mode == LinkMode::Full || self.may_dial(peer)
    }

    /// Returns whether this machine is a leaf that does not need its link to `peer`, because the
    /// link to its parent works.
    pub(super) fn is_redundant_for_leaf(&self, peer: Ipv6Addr) -> bool {
        self.selection
            .parent
            .is_some_and(|parent| parent != peer && self.links.live().contains(&parent))
    }

    /// Schedules a check of all links after their selection has changed.
    pub(super) fn schedule_link_checks(&mut self, now: Moment) {
        for peer in self.links.keys() {
            self.schedule.set_if_earlier(Timer::Link(*peer), now);
        }
    }

    /// Dials the next unreachable member, living ones first. A machine without any link tries all
    /// known members.
    pub(super) fn dial_next_unreachable(&mut self, now: Moment) {
        let is_alone = self.links.live().is_empty();
        let is_candidate = |peer: &Ipv6Addr| {
            self.links.get(peer).is_some_and(|link| {
                (link.alive || is_alone)
                    && link.live.is_none()
                    && !link.dial.is_in_progress()
                    && !self.routes.contains_key(peer)
                    && self.may_dial(*peer)
            })
        };

        let after = (Bound::Excluded(self.selection.explored_last), Bound::Unbounded);
        let next = self
            .links
            .range(after)
            .chain(self.links.iter())
            .map(|(peer, _)| *peer)
            .find(is_candidate);

        if let Some(peer) = next {
            self.selection.explored_last = peer;
            if let Some(link) = self.links.get_mut(&peer) {
                link.wants_exploratory_dial = true;
                // Ignore the pause after the last failure.
                link.dial.skip_backoff();
            }
            self.schedule.set_if_earlier(Timer::Link(peer), now);
        }

        self.request_missing_advertisements(now);
        self.schedule_unreachable_dial(now);
    }

    /// Dials all unreachable members at once, without the pauses after failures.
    pub fn dial_missing(&mut self, now: Moment) {
        let missing: Vec<Ipv6Addr> = self
            .links
            .iter()
            .filter(|(peer, link)| {
                link.live.is_none() && !self.routes.contains_key(*peer) && self.may_dial(**peer)
            })
            .map(|(peer, _)| *peer)
            .collect();
        for peer in missing {
            if let Some(link) = self.links.get_mut(&peer) {
                link.wants_exploratory_dial = true;
                link.dial.skip_backoff();
            }
            self.schedule.set_if_earlier(Timer::Link(peer), now);
        }
    }

    /// Schedules the next [`Self::dial_next_unreachable`], or cancels it if all members are
    /// reachable.
    pub(super) fn schedule_unreachable_dial(&mut self, now: Moment) {
        let is_alone = self.links.live().is_empty();
        let missing = self
            .links
            .iter()
            .any(|(peer, link)| (link.alive || is_alone) && !self.routes.contains_key(peer));

        if missing {
            self.schedule.set_if_earlier(Timer::Explore, now + self.settings.explore_interval);
        } else {
            self.schedule.set(Timer::Explore, None);
        }
    }

    /// Finds the members that were sent many packets since the last check, and gives each a direct
    /// link.
    pub(super) fn select_high_traffic_peers(&mut self, now: Moment) {
        self.schedule.set(Timer::Demand, Some(now + DEMAND_WINDOW));
        for (peer, sessions) in self.peer_sessions.iter() {
            let Some(session) = &sessions.current else { continue };
            let Some(link) = self.links.get_mut(peer) else { continue };
            let demand = link.demand.count(now, session.local_index, session.packets_sealed());
            if self.selection.set_traffic_demand(*peer, demand) {
                self.schedule.set_if_earlier(Timer::Link(*peer), now);
            }
        }

        let sessions = &self.peer_sessions;
        self.selection.retain_demanded(|peer| {
            sessions.get(peer).is_some_and(|session| session.current.is_some())
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sustained_traffic_requests_a_direct_link() {
        let at = |seconds| Moment::at(Duration::from_secs(seconds));
        let mut meter = TrafficMeter::default();
        assert!((1..1_000).all(|step| !meter.count(at(5 * step), 1, step * 60)));
        assert!(!meter.count(at(5_000), 2, 63), "another session counts from zero");
        assert!(meter.count(at(5_005), 2, 127));
        assert!(meter.count(at(5_060), 2, 127));
        assert!(!meter.count(at(5_065), 2, 127));
    }
}
