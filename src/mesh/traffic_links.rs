//! Finds the members that this machine exchanges much traffic with. They get a direct link.

use std::time::Duration;

use raptor_model::Moment;

use crate::core::Mesh;
use crate::timer_queue::Timer;

/// Packets to one member within [`WINDOW`] that justify a link: more than gossip and document sync send, less
/// than a transfer that somebody waits for.
const DEMAND_PACKETS: u64 = 64;
/// How often the packets are counted.
pub(super) const WINDOW: Duration = Duration::from_secs(5);
/// How long the link is kept after the last busy window.
const DEMAND_DURATION: Duration = Duration::from_secs(60);

/// Counts the packets sent to one member.
#[derive(Debug, Clone, Copy, Default)]
pub struct TrafficMeter {
    session: u32,
    packets: u64,
    until: Option<Moment>,
}

impl TrafficMeter {
    /// Takes the number of packets sent so far under a session; each session counts from zero. Returns
    /// whether the traffic justifies a link.
    fn count(&mut self, now: Moment, session: u32, packets: u64) -> bool {
        let before = if session == self.session { self.packets } else { 0 };
        (self.session, self.packets) = (session, packets);
        if packets.saturating_sub(before) >= DEMAND_PACKETS {
            self.until = Some(now + DEMAND_DURATION);
        }
        self.until.is_some_and(|until| now < until)
    }
}

impl Mesh {
    /// Finds the members that were sent many packets since the last check, and gives each a direct link.
    pub(super) fn measure_demand(&mut self, now: Moment) {
        self.schedule.set(Timer::Demand, Some(now + WINDOW));
        for (peer, sessions) in self.peer_sessions.iter() {
            let Some(session) = &sessions.current else { continue };
            let Some(link) = self.links.get_mut(peer) else { continue };
            let demand = link.demand.count(now, session.local_index, session.packets_sealed());
            if self.selection.set_demanded(*peer, demand) {
                self.schedule.set_by(Timer::Link(*peer), now);
            }
        }
        let sessions = &self.peer_sessions;
        self.selection
            .retain_demanded(|peer| sessions.get(peer).is_some_and(|it| it.current.is_some()));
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
