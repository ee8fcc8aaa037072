//! The mesh's timers, and what they do: links are dialled, pinged, rekeyed and closed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv6Addr, SocketAddr};
use std::time::Duration;

use rand::Rng;
use raptor_model::Moment;
use raptor_model::time::with_jitter;

use crate::cookie::write_initiation;
use crate::core::{Mesh, SessionIndexOwner};
use crate::dial::{DialAttempt, DialStep, in_turn};
use crate::handshake::HandshakePurpose;
use crate::hole_punch::waves;
use crate::metric::SUSPECT_COST_US;
use crate::neighbour::ActiveLink;
use crate::neighbour_selection::FAILURES_PASSED;
use crate::output::{Endpoint, MeshOutput};
use crate::route;
use crate::settings::MeshSettings;
use crate::wire::{Frame, PingPayload};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Timer {
    Link(Ipv6Addr),
    Sessions(Ipv6Addr),
    Flood,
    /// Sign the own link state again.
    Advertise,
    /// Dial an unreachable member.
    Explore,
    /// Announce this machine to its networks if a member is unreachable.
    Discover,
    /// Send or drop queued packets.
    Queue,
    Demand,
    Join,
    /// Continue others' join requests.
    PendingJoins,
}

/// Pending timers, at most one for each purpose.
#[derive(Debug, Default)]
pub struct TimerQueue {
    times: BTreeMap<Timer, Moment>,
    order: BTreeSet<(Moment, Timer)>,
}

impl TimerQueue {
    pub fn set(&mut self, timer: Timer, time: Option<Moment>) {
        if let Some(before) = self.times.remove(&timer) {
            self.order.remove(&(before, timer));
        }
        if let Some(time) = time {
            self.times.insert(timer, time);
            self.order.insert((time, timer));
        }
    }

    /// Sets a timer unless it is already due earlier.
    pub(crate) fn set_by(&mut self, timer: Timer, time: Moment) {
        if self.times.get(&timer).is_none_or(|before| time < *before) {
            self.set(timer, Some(time));
        }
    }

    pub fn next(&self) -> Option<Moment> {
        self.order.first().map(|(time, _)| *time)
    }

    pub fn pop(&mut self, now: Moment) -> Option<Timer> {
        let (time, timer) = *self.order.first()?;
        (time <= now).then(|| {
            self.set(timer, None);
            timer
        })
    }
}

/// When to close a link that is not needed since `since`. All such links of this machine close together, so
/// that one advertisement covers them.
fn closes_at(since: Moment, linger: Duration) -> Moment {
    let together = (linger / 3).max(Duration::from_millis(1));
    let over = (since + linger).elapsed().as_nanos() % together.as_nanos();
    let rest = Duration::from_nanos(u64::try_from(over).unwrap_or(0));
    since + linger + together.saturating_sub(rest)
}

impl Mesh {
    pub fn handle_timeout(&mut self, now: Moment) {
        while let Some(timer) = self.schedule.pop(now) {
            match timer {
                Timer::Link(peer) => self.maintain_link(now, peer),
                Timer::Sessions(peer) => self.maintain_sessions(now, peer),
                Timer::Flood => self.flood(now),
                Timer::Advertise => {
                    let jitter = self.jitter();
                    let pause = with_jitter(self.settings.advertise_interval, jitter);
                    self.schedule.set(Timer::Advertise, Some(now + pause));
                    self.schedule_own_links(now);
                }
                Timer::Explore => self.explore(now),
                Timer::Discover => self.announce(now),
                Timer::Demand => self.measure_demand(now),
                Timer::Queue => self.release_waiting(now),
                Timer::Join => self.continue_join(now),
                Timer::PendingJoins => self.continue_pending_joins(now),
            }
        }
        self.handle_plane_events(now);
    }

    fn maintain_link(&mut self, now: Moment, peer: Ipv6Addr) {
        self.maintain_active_link(now, peer);
        self.maintain_dial(now, peer);
        self.reschedule(now, peer);
    }

    fn maintain_active_link(&mut self, now: Moment, peer: Ipv6Addr) {
        let Some(link) = self.links.get_mut(&peer) else { return };
        let expired = link.sessions.expire(now, &self.settings);
        if let Some(live) = &mut link.live {
            live.update_from_traffic();
        }
        if !expired.is_empty() {
            self.publish_link(peer);
        }
        self.indices.release(expired);
        let Some(link) = self.links.get_mut(&peer) else { return };
        let Some(live) = &mut link.live else { return };
        if live.is_dead(now, &self.settings) || link.sessions.current.is_none() {
            self.take_down_dead(now, peer);
            return;
        }
        if self.is_surplus(peer) {
            self.transmit(peer, &Frame::Close);
            self.take_down(now, peer);
            return;
        }
        let Some(live) = self.links.active_mut(peer) else { return };
        if live.ping_due(&self.settings) <= now {
            if live.quality.doubt(now) {
                self.own_links_changed(now, self.settings.alarm_delay);
            }
            self.ping(now, peer);
        }
        self.continue_mtu_search(now, peer);
        self.close_if_unwanted(now, peer);
    }

    /// Closes a link that neither side has needed for a while, unless it is the only path to `peer`.
    fn close_if_unwanted(&mut self, now: Moment, peer: Ipv6Addr) {
        let keeps = self.keeps(peer);
        let linger = self.settings.linger;
        let Some(live) = self.links.active_mut(peer) else { return };
        if keeps || live.wanted_there {
            live.unwanted_since = None;
            return;
        }
        let since = *live.unwanted_since.get_or_insert(now);
        if now < closes_at(since, linger) {
            return;
        }
        live.unwanted_since = Some(now);
        let mut links = self.link_metrics();
        links.remove(&peer);
        let routes = route::compute(self.own, &links, self.link_state.db(), &self.routes);
        if routes.contains_key(&peer) {
            self.transmit(peer, &Frame::Close);
            self.take_down(now, peer);
        }
    }

    pub(super) fn ping(&mut self, now: Moment, peer: Ipv6Addr) {
        let token = self.random.next_u32();
        let wanted = self.keeps(peer);
        let Some(live) = self.links.active_mut(peer) else { return };
        // The local address may have lost its route, so every second ping after an unanswered one leaves from
        // the system's choice.
        let is_free = live.quality.unanswered() % 2 == 1;
        live.quality.pinged(token, now);
        let observed = live.endpoint.remote;
        let (local, padded) = (live.endpoint.local.take_if(|_| is_free), live.padded);
        let clock = self.clock.shows(now);
        self.transmit(peer, &Frame::Ping(PingPayload { token, wanted, observed, padded, clock }));
        let live = self.links.active_mut(peer);
        if let (Some(live), true) = (live, is_free) {
            live.endpoint.local = local;
        }
    }

    /// Whether to start a handshake with `peer`.
    fn is_dialled(&self, now: Moment, peer: Ipv6Addr) -> bool {
        let Some(link) = self.links.get(&peer) else { return false };
        if self.handshaker.is_none() {
            return false;
        }
        let punches = link.punch.is_active(now) || link.is_called_back(now);
        if link.live.is_some() {
            return punches || link.rekey_at(&self.settings).is_some_and(|time| time <= now);
        }
        let begins = (self.keeps(peer) || link.explored) && self.may_dial(peer);
        (begins || punches) && !link.candidates(now).is_empty()
    }

    fn maintain_dial(&mut self, now: Moment, peer: Ipv6Addr) {
        if !self.is_dialled(now, peer) {
            return;
        }
        let jitter = self.jitter();
        let Some(link) = self.links.get_mut(&peer) else { return };
        match link.dial.step(now, &self.settings, jitter) {
            DialStep::Wait => {}
            DialStep::Begin => self.dial(now, peer),
            DialStep::Try(wave) => {
                let failures = link.dial.failures();
                if let Some(attempt) = link.dial.attempt_mut() {
                    let datagram = attempt.datagram.clone();
                    self.transmit_wave(wave, &datagram, failures);
                }
                self.call(now, peer);
            }
            DialStep::Failed => {
                link.explored = false;
                if link.punch.is_active(now) {
                    link.dial.postpone(now + self.settings.backoff_min);
                }
                if link.dial.failures() == FAILURES_PASSED {
                    self.choose(now);
                }
                self.call(now, peer);
            }
        }
    }

    fn dial(&mut self, now: Moment, peer: Ipv6Addr) {
        let (index, seed) = (self.indices.unused(&mut self.random), self.seed());
        let (timestamp, boot) = (self.clock.next(now), self.boot);
        let has_failed = self.links.get(&peer).is_some_and(|link| link.dial.failures() > 0);
        let is_lost = has_failed && !self.routes.contains_key(&peer);
        let elsewhere = if is_lost { self.elsewhere(peer) } else { Vec::new() };
        let (Some(link), Some(handshaker)) = (self.links.get_mut(&peer), &self.handshaker) else {
            return;
        };
        let begun =
            handshaker.initiate(&link.static_key, HandshakePurpose::Link, timestamp, boot, seed);
        let Some((initiated, message)) = begun else {
            link.dial.postpone(now + self.settings.backoff_max);
            return;
        };
        let datagram = write_initiation(index, &message, &link.mac_key);
        let attempt = DialAttempt::new(index, initiated, datagram.clone());
        let candidates = link.candidates(now);
        let punches = link.punch.is_active(now);
        let mut waves = if punches { waves(candidates) } else { in_turn(candidates) };
        if !elsewhere.is_empty() {
            waves.insert(waves.len().min(1), elsewhere);
        }
        let failures = link.dial.failures();
        let (first, before) = link.dial.begin(now, attempt, waves, &self.settings);
        self.indices.release(before);
        self.indices.insert(index, SessionIndexOwner::Link(peer));
        self.transmit_wave(first, &datagram, failures);
    }

    /// Sends an initiation to all these endpoints. After `failures` it also leaves from other local
    /// addresses, because the firewall of `peer` may allow only one of them.
    pub(super) fn transmit_wave(&mut self, wave: Vec<SocketAddr>, datagram: &[u8], failures: u32) {
        for remote in wave {
            // Another machine's address may also exist here: container software creates the same networks
            // everywhere.
            if self.addresses.local().contains(&remote) {
                continue;
            }
            let destination =
                Endpoint::new(remote, self.addresses.source_in_turn(remote, failures));
            let datagram = datagram.to_vec();
            self.outputs.push_back(MeshOutput::Transmit { destination, datagram });
        }
    }

    /// Sets the timer of one machine to the earliest thing that is due.
    pub(super) fn reschedule(&mut self, now: Moment, peer: Ipv6Addr) {
        let mut next = self.is_dialled(now, peer).then_some(Moment::START);
        let keeps = self.keeps(peer);
        if let Some(link) = self.links.get(&peer) {
            next = next.map(|_| link.dial.due());
            if let Some(live) = &link.live {
                let times = [
                    Some(live.received_at + self.settings.link_timeout),
                    Some(live.ping_due(&self.settings)),
                    Some(live.mtu.due()),
                    link.rekey_at(&self.settings).filter(|time| *time > now),
                    (!keeps && !live.wanted_there)
                        .then_some(live.unwanted_since)
                        .map(|since| since.map_or(now, |at| closes_at(at, self.settings.linger))),
                ];
                next = next.into_iter().chain(times.into_iter().flatten()).min();
            }
        }
        self.schedule.set(Timer::Link(peer), next);
    }

    /// Handles a new link, or one whose neighbour was restarted.
    pub(super) fn bring_up(&mut self, now: Moment, peer: Ipv6Addr, endpoint: Endpoint) {
        let Some(link) = self.links.get_mut(&peer) else { return };
        let mut live = ActiveLink::new(endpoint, now, link.suspicion, self.settings.mtu);
        let state = self.link_state.db().get(peer);
        live.was_named = state.is_some_and(|state| state.neighbours.contains_key(&self.own));
        let id = link.id;
        if self.links.bring_up(peer, live) {
            self.outputs.push_back(MeshOutput::LinkUp(id));
        }
        self.exchange_states(now, peer);
        self.choose(now);
        if self.selection.is_parent(peer) {
            self.schedule_all_links(now);
        }
        let way = self.routes.get(&peer);
        let was_reached = way.is_some_and(|way| way.cost_us < u64::from(SUSPECT_COST_US));
        let MeshSettings { flood_delay, detour_delay, .. } = self.settings;
        self.own_links_changed(now, if was_reached { detour_delay } else { flood_delay });
        self.reschedule(now, peer);
    }

    pub(super) fn take_down(&mut self, now: Moment, peer: Ipv6Addr) {
        let Some(link) = self.links.take_down(peer) else { return };
        self.indices.release(link.sessions.clear().into_iter().chain(link.dial.stop()));
        self.outputs.push_back(MeshOutput::LinkDown(link.id));
        self.publish_link(peer);
        self.choose(now);
        self.own_links_changed(now, self.settings.alarm_delay);
        self.schedule.set_by(Timer::Link(peer), now);
    }

    /// Like [`Self::take_down`], but keeps a session that this machine has just answered. The neighbour may have
    /// noticed the failure first, and already uses that session. Without it, both sides would time out again.
    fn take_down_dead(&mut self, now: Moment, peer: Ipv6Addr) {
        let timeout = self.settings.link_timeout;
        let Some(link) = self.links.get_mut(&peer) else { return };
        let answered =
            link.sessions.next.take_if(|(session, _)| now.since(session.created_at) < timeout);

        self.take_down(now, peer);

        if let Some(link) = self.links.get_mut(&peer) {
            link.sessions.next = answered;
        }
        self.publish_link(peer);
    }

    /// Updates the routes at once, and notifies the neighbours after `delay`.
    pub(super) fn own_links_changed(&mut self, now: Moment, delay: Duration) {
        self.schedule_own_links(now + delay);
        self.refresh_routes(now);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn mesh_timers_fire_once_and_in_order() {
        let at = |seconds| Moment::at(Duration::from_secs(seconds));
        let mut schedule = TimerQueue::default();
        schedule.set(Timer::Flood, Some(at(5)));
        schedule.set_by(Timer::Flood, at(9));
        schedule.set_by(Timer::Explore, at(3));
        schedule.set(Timer::Advertise, Some(at(1)));
        schedule.set(Timer::Advertise, None);
        assert_eq!(schedule.next(), Some(at(3)));
        assert_eq!(schedule.pop(at(2)), None);
        assert_eq!(schedule.pop(at(6)), Some(Timer::Explore));
        assert_eq!(schedule.pop(at(6)), Some(Timer::Flood));
        assert_eq!(schedule.pop(at(6)), None);
        assert_eq!(schedule.next(), None);
    }
}
