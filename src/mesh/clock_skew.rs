//! Wrong clocks, here and on other machines. Handshakes carry timestamps so that copies can be refused.
//!
//! If a machine restarts with its clock set back, its initiations look like copies of old ones. To tell the
//! two apart, the receiver starts a handshake of its own towards the sender's address. Only the holder of the
//! key can answer it, and a router that let the initiation out also lets this handshake in.

use std::net::{Ipv6Addr, SocketAddr};
use std::time::Duration;

use raptor_model::{Moment, Timestamp};

use crate::core::Mesh;
use crate::timer_queue::Timer;

/// Shortest time between two handshakes started because of old timestamps from one machine. Each sends a
/// datagram to an address that is not proven.
const CALL_BACK_INTERVAL: Duration = Duration::from_millis(500);

/// Timestamps for handshakes: the last reading of the wall clock plus the time since. Each is unique.
pub(super) struct HandshakeClock {
    wall: Timestamp,
    read_at: Moment,
    last: u64,
}

impl HandshakeClock {
    pub(super) fn new(wall: Timestamp, now: Moment) -> Self {
        Self { wall, read_at: now, last: 0 }
    }

    pub(super) fn next(&mut self, now: Moment) -> u64 {
        self.last = self.shows(now).max(self.last.saturating_add(1));
        self.last
    }

    /// The current wall clock time in milliseconds.
    pub(super) fn shows(&self, now: Moment) -> u64 {
        self.wall.after(now.since(self.read_at)).as_millis()
    }
}

impl Mesh {
    /// Sets the wall clock time, which somebody may have changed.
    pub fn set_clock(&mut self, now: Moment, wall: Timestamp) {
        let last = self.clock.last;
        self.clock = HandshakeClock { last, ..HandshakeClock::new(wall, now) };
    }

    /// The current clock times of the neighbours that have reported one.
    pub fn neighbours_clocks(&self, now: Moment) -> Vec<Timestamp> {
        let clock = |peer| {
            let (millis, at) = self.links.get(peer)?.clock?;
            Some(Timestamp::from_millis(millis).after(now.since(at)))
        };
        self.links.live().iter().filter_map(clock).collect()
    }

    /// Handles an initiation from `source` whose `timestamp` is older than the newest one of `peer`: a copy,
    /// or the clock of `peer` was set back. Starts one handshake in the other direction, with a datagram that
    /// is not longer than the received one.
    pub(super) fn call_back(
        &mut self,
        now: Moment,
        peer: Ipv6Addr,
        source: SocketAddr,
        timestamp: u64,
    ) {
        if !self.admits_link(now, peer) {
            return;
        }
        let Some(link) = self.links.get_mut(&peer) else { return };
        // A machine with several addresses sends the same message over several paths.
        let is_same = link.timestamp == Some(timestamp);
        let is_hasty = link.called_from.is_some_and(|(_, at)| now < at + CALL_BACK_INTERVAL);
        if is_same || is_hasty || link.live.is_some() {
            return;
        }
        link.called_from = Some((source, now));
        link.dial.burst(now, vec![vec![source]]);
        self.schedule.set_by(Timer::Link(peer), now);
    }
}
