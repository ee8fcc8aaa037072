//! The mesh's timers, and the periodic maintenance of links: dialling, pinging, rekeying and
//! closing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv6Addr, SocketAddr};
use std::time::Duration;

use rand::Rng;
use raptor_model::Moment;
use raptor_model::time::with_jitter;

use crate::cookie::write_initiation;
use crate::core::{Mesh, SessionIndexOwner};
use crate::dial::{DialAttempt, DialStep, one_per_wave};
use crate::handshake::HandshakePurpose;
use crate::hole_punch::repeated_dial_waves;
use crate::metric::SUSPECT_COST_US;
use crate::neighbour::ActiveLink;
use crate::neighbour_selection::FAILURES_BEFORE_SKIP;
use crate::output::{Endpoint, MeshOutput};
use crate::route;
use crate::settings::MeshSettings;
use crate::wire::{Frame, PingPayload};

/// The task that is run when a timer of the mesh fires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Timer {
    /// Dial, ping, rekey or close the link to this member.
    Link(Ipv6Addr),
    /// Retry a handshake or delete expired end-to-end sessions with this member.
    Sessions(Ipv6Addr),
    /// Send pending advertisements and acknowledgements, and recompute stale routes.
    Flood,
    /// Advertise this machine's links again, even if they have not changed.
    Advertise,
    /// Dial an unreachable member.
    Explore,
    /// Announce this machine to its networks if a member is unreachable.
    Discover,
    /// Send or drop queued packets.
    Queue,
    /// Measure which members get enough traffic for a direct link.
    Demand,
    /// Continue this machine's own join request.
    Join,
    /// Continue the join requests of other machines.
    PendingJoins,
}

/// Pending timers, at most one for each purpose.
#[derive(Debug, Default)]
pub struct TimerQueue {
    times: BTreeMap<Timer, Moment>,
    order: BTreeSet<(Moment, Timer)>,
}

impl TimerQueue {
    /// Sets `timer` to `time`, or cancels it if `time` is `None`.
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
    pub(crate) fn set_if_earlier(&mut self, timer: Timer, time: Moment) {
        if self.times.get(&timer).is_none_or(|before| time < *before) {
            self.set(timer, Some(time));
        }
    }

    pub fn next_due(&self) -> Option<Moment> {
        self.order.first().map(|(time, _)| *time)
    }

    pub fn pop(&mut self, now: Moment) -> Option<Timer> {
        let (time, timer) = *self.order.first()?;
        if time > now {
            return None;
        }

        self.set(timer, None);
        Some(timer)
    }
}

/// Returns when to close a link that has not been needed since `since`. The time is rounded up, so
/// that such links close together and one advertisement covers them all.
fn closes_at(since: Moment, linger: Duration) -> Moment {
    let step = (linger / 3).max(Duration::from_millis(1));
    let remainder = (since + linger).elapsed().as_nanos() % step.as_nanos();
    let rest = Duration::from_nanos(u64::try_from(remainder).unwrap_or(0));
    since + linger + step.saturating_sub(rest)
}

impl Mesh {
    /// Runs all timers that are due at `now`.
    pub fn handle_timeout(&mut self, now: Moment) {
        while let Some(timer) = self.schedule.pop(now) {
            match timer {
                Timer::Link(peer) => self.maintain_link(now, peer),
                Timer::Sessions(peer) => self.maintain_sessions(now, peer),
                Timer::Flood => self.handle_flood_timer(now),
                Timer::Advertise => {
                    let jitter = self.jitter();
                    let pause = with_jitter(self.settings.advertise_interval, jitter);
                    self.schedule.set(Timer::Advertise, Some(now + pause));
                    self.schedule_own_advertisement(now);
                }
                Timer::Explore => self.dial_next_unreachable(now),
                Timer::Discover => self.announce(now),
                Timer::Demand => self.select_high_traffic_peers(now),
                Timer::Queue => self.flush_queue(now),
                Timer::Join => self.continue_join(now),
                Timer::PendingJoins => self.continue_pending_joins(now),
            }
        }
        self.handle_plane_events(now);
    }

    fn maintain_link(&mut self, now: Moment, peer: Ipv6Addr) {
        self.maintain_active_link(now, peer);
        self.maintain_dial(now, peer);
        self.reschedule_link_timer(now, peer);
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
        if self.is_redundant_for_leaf(peer) {
            self.send_to_neighbour(peer, &Frame::Close);
            self.take_link_down(now, peer);
            return;
        }

        let Some(live) = self.links.active_mut(peer) else { return };
        if live.ping_due(&self.settings) <= now {
            if live.quality.update_suspicion(now) {
                self.handle_own_links_change(now, self.settings.urgent_flood_delay);
            }
            self.ping(now, peer);
        }

        self.continue_mtu_search(now, peer);
        self.close_if_unwanted(now, peer);
    }

    /// Closes a link that neither side has needed for a while, unless it is the only path to
    /// `peer`.
    fn close_if_unwanted(&mut self, now: Moment, peer: Ipv6Addr) {
        let is_wanted = self.wants_link(peer);
        let linger = self.settings.linger;
        let Some(live) = self.links.active_mut(peer) else { return };
        if is_wanted || live.wanted_by_peer {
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
            self.send_to_neighbour(peer, &Frame::Close);
            self.take_link_down(now, peer);
        }
    }

    pub(super) fn ping(&mut self, now: Moment, peer: Ipv6Addr) {
        let token = self.random.next_u32();
        let wanted = self.wants_link(peer);
        let Some(live) = self.links.active_mut(peer) else { return };

        // The local address may have lost its route. So after a lost ping, every second ping lets
        // the operating system choose the source address.
        let uses_default_source = live.quality.outstanding_ping_count() % 2 == 1;
        live.quality.record_ping(token, now);

        let observed = live.endpoint.remote;
        let local = live.endpoint.local.take_if(|_| uses_default_source);
        let padded_pings = live.padded_pings;
        let clock = self.clock.wall_millis(now);
        self.send_to_neighbour(
            peer,
            &Frame::Ping(PingPayload { token, wanted, observed, padded_pings, clock }),
        );
        if uses_default_source && let Some(live) = self.links.active_mut(peer) {
            live.endpoint.local = local;
        }
    }

    /// Returns whether to start a handshake with `peer`.
    fn should_dial(&self, now: Moment, peer: Ipv6Addr) -> bool {
        let Some(link) = self.links.get(&peer) else { return false };
        if self.handshaker.is_none() {
            return false;
        }

        let is_punching = link.punch.is_active(now) || link.is_dialling_back(now);
        if link.live.is_some() {
            return is_punching || link.rekey_at(&self.settings).is_some_and(|time| time <= now);
        }
        let initiates =
            (self.wants_link(peer) || link.wants_exploratory_dial) && self.may_dial(peer);
        (initiates || is_punching) && !link.dial_candidates(now).is_empty()
    }

    fn maintain_dial(&mut self, now: Moment, peer: Ipv6Addr) {
        if !self.should_dial(now, peer) {
            return;
        }

        let jitter = self.jitter();
        let Some(link) = self.links.get_mut(&peer) else { return };
        match link.dial.step(now, &self.settings, jitter) {
            DialStep::Wait => {}
            DialStep::Begin => self.dial(now, peer),
            DialStep::Try(wave) => {
                self.transmit_attempt(now, peer, &wave);
                self.request_hole_punch(now, peer);
            }
            DialStep::Failed => {
                link.wants_exploratory_dial = false;
                if link.punch.is_active(now) {
                    link.dial.postpone(now + self.settings.backoff_min);
                }
                if link.dial.failures() == FAILURES_BEFORE_SKIP {
                    self.reselect_neighbours(now);
                }
                self.request_hole_punch(now, peer);
            }
        }
    }

    fn dial(&mut self, now: Moment, peer: Ipv6Addr) {
        let index = self.indices.pick_unused(&mut self.random);
        let seed = self.new_handshake_seed();
        let timestamp = self.clock.next(now);
        let boot = self.boot;

        let has_failed = self.links.get(&peer).is_some_and(|link| link.dial.failures() > 0);
        let is_lost = has_failed && !self.routes.contains_key(&peer);
        let elsewhere = if is_lost { self.swapped_address_candidates(peer) } else { Vec::new() };
        let introduction = self.introduction_datagrams(peer);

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
        let mut attempt = DialAttempt::new(index, initiated, datagram);
        attempt.introduction = introduction;
        let candidates = link.dial_candidates(now);
        let is_punching = link.punch.is_active(now);
        let mut waves =
            if is_punching { repeated_dial_waves(candidates) } else { one_per_wave(candidates) };
        if !elsewhere.is_empty() {
            waves.insert(waves.len().min(1), elsewhere);
        }

        let (first, before) = link.dial.begin(now, attempt, waves, &self.settings);
        self.indices.release(before);
        self.indices.insert(index, SessionIndexOwner::Link(peer));
        self.transmit_attempt(now, peer, &first);
    }

    /// Sends the datagrams of the current attempt to dial `peer` to all endpoints in `wave`.
    fn transmit_attempt(&mut self, now: Moment, peer: Ipv6Addr, wave: &[SocketAddr]) {
        let Some(link) = self.links.get_mut(&peer) else { return };
        let failures = link.dial.failures();
        let is_dialling_back = link.is_dialling_back(now);
        let Some(attempt) = link.dial.attempt_mut() else { return };

        // An unverified address must not get more bytes than it has sent.
        let mut datagrams =
            if is_dialling_back { Vec::new() } else { attempt.introduction.clone() };
        datagrams.push(attempt.datagram.clone());
        for datagram in datagrams {
            self.transmit_wave(wave, &datagram, failures);
        }
    }

    /// Sends an initiation to all endpoints in `wave`. After failed attempts, other local addresses
    /// are used as the source, because the peer's firewall may allow only one of them.
    pub(super) fn transmit_wave(&mut self, wave: &[SocketAddr], datagram: &[u8], failures: u32) {
        for &remote in wave {
            // Another machine's address may also exist here: container software creates the same
            // networks everywhere.
            if self.addresses.local().contains(&remote) {
                continue;
            }
            let destination =
                Endpoint::new(remote, self.addresses.source_for_attempt(remote, failures));
            let datagram = datagram.to_vec();
            self.outputs.push_back(MeshOutput::Transmit { destination, datagram });
        }
    }

    /// Sets the timer of the link to `peer` to the earliest time at which the link needs
    /// maintenance.
    pub(super) fn reschedule_link_timer(&mut self, now: Moment, peer: Ipv6Addr) {
        let should_dial = self.should_dial(now, peer);
        let is_wanted = self.wants_link(peer);
        let Some(link) = self.links.get(&peer) else {
            self.schedule.set(Timer::Link(peer), None);
            return;
        };

        let mut next = if should_dial { Some(link.dial.due()) } else { None };
        if let Some(live) = &link.live {
            let close_at = if is_wanted || live.wanted_by_peer {
                None
            } else {
                Some(
                    live.unwanted_since.map_or(now, |since| closes_at(since, self.settings.linger)),
                )
            };
            let times = [
                next,
                Some(live.received_at + self.settings.link_timeout),
                Some(live.ping_due(&self.settings)),
                Some(live.mtu.due()),
                link.rekey_at(&self.settings).filter(|time| *time > now),
                close_at,
            ];
            next = times.into_iter().flatten().min();
        }
        self.schedule.set(Timer::Link(peer), next);
    }

    /// Sets up the state of a new link, or of a link whose neighbour has restarted, and advertises
    /// the link.
    pub(super) fn bring_link_up(&mut self, now: Moment, peer: Ipv6Addr, endpoint: Endpoint) {
        let Some(link) = self.links.get_mut(&peer) else { return };
        let mut live = ActiveLink::new(endpoint, now, link.suspicion, self.settings.mtu);
        let state = self.link_state.db().get(peer);
        live.was_advertised = state.is_some_and(|state| state.neighbours.contains_key(&self.own));
        let id = link.id;

        if self.links.bring_up(peer, live) {
            self.outputs.push_back(MeshOutput::LinkUp(id));
        }

        self.sync_link_state(now, peer);
        self.reselect_neighbours(now);
        if self.selection.is_parent(peer) {
            self.schedule_link_checks(now);
        }

        let route = self.routes.get(&peer);
        let was_reached = route.is_some_and(|route| route.cost_us < u64::from(SUSPECT_COST_US));
        let MeshSettings { flood_delay, new_link_flood_delay, .. } = self.settings;
        self.handle_own_links_change(
            now,
            if was_reached { new_link_flood_delay } else { flood_delay },
        );
        self.reschedule_link_timer(now, peer);
    }

    /// Removes the link to `peer` with its sessions, and updates the routes.
    pub(super) fn take_link_down(&mut self, now: Moment, peer: Ipv6Addr) {
        let Some(link) = self.links.take_down(peer) else { return };
        self.indices.release(link.sessions.clear().into_iter().chain(link.dial.stop()));
        self.outputs.push_back(MeshOutput::LinkDown(link.id));
        self.publish_link(peer);
        self.reselect_neighbours(now);
        self.handle_own_links_change(now, self.settings.urgent_flood_delay);
        self.schedule.set_if_earlier(Timer::Link(peer), now);
    }

    /// Takes a link down like [`Self::take_link_down`], but keeps a session that this machine has
    /// just accepted. The neighbour may have noticed the failure first, and already uses that
    /// session. Without it, both sides would time out again.
    fn take_down_dead(&mut self, now: Moment, peer: Ipv6Addr) {
        let timeout = self.settings.link_timeout;
        let Some(link) = self.links.get_mut(&peer) else { return };
        let accepted =
            link.sessions.next.take_if(|(session, _)| now.since(session.created_at) < timeout);

        self.take_link_down(now, peer);

        if let Some(link) = self.links.get_mut(&peer) {
            link.sessions.next = accepted;
        }
        self.publish_link(peer);
    }

    /// Updates the routes at once, and notifies the neighbours after `delay`.
    pub(super) fn handle_own_links_change(&mut self, now: Moment, delay: Duration) {
        self.schedule_own_advertisement(now + delay);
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
        schedule.set_if_earlier(Timer::Flood, at(9));
        schedule.set_if_earlier(Timer::Explore, at(3));
        schedule.set(Timer::Advertise, Some(at(1)));
        schedule.set(Timer::Advertise, None);
        assert_eq!(schedule.next_due(), Some(at(3)));
        assert_eq!(schedule.pop(at(2)), None);
        assert_eq!(schedule.pop(at(6)), Some(Timer::Explore));
        assert_eq!(schedule.pop(at(6)), Some(Timer::Flood));
        assert_eq!(schedule.pop(at(6)), None);
        assert_eq!(schedule.next_due(), None);
    }
}
