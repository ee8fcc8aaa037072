//! The timer queue of gossip, which compensates for pauses and overload of the process.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;
use std::time::Duration;

use foca::{Incarnation, Timer};
use raptor_model::Moment;

use crate::gossip::swim::MemberIdentity;

/// A timer that fires this late means that the process was paused or got no CPU time.
const PAUSE_MIN: Duration = Duration::from_millis(150);

/// Extra time after a pause, in which waiting packets are read before any timeout applies.
const GRACE: Duration = Duration::from_millis(50);

#[derive(Debug, Clone)]
pub(super) enum GossipTimer {
    Swim(Timer<MemberIdentity>),
    Broadcasts,
    /// Contact members that are not alive.
    ContactUnreachable,
    Exchange,
    /// Notify a member again that it is suspected because it did not respond to a probe.
    NotifySuspect {
        identity: MemberIdentity,
        incarnation: Incarnation,
        repeats: u8,
    },
    /// Contact a member again that a worker has reported as dead, or declare it dead after the last
    /// attempt.
    VerifyReportedDead {
        identity: MemberIdentity,
        greetings: u8,
    },
}

impl GossipTimer {
    /// Returns whether the timer only sends pending updates. Without updates, such a timer waits
    /// for the next other timer, so that an idle process can sleep longer.
    fn only_sends_updates(&self) -> bool {
        matches!(self, Self::Swim(Timer::PeriodicGossip(_)))
    }
}

/// The pending timers, ordered by due time. Their clock stops while the process is paused, and runs
/// slowly while it is overloaded.
#[derive(Debug)]
pub(super) struct Timers {
    queue: BTreeMap<(Moment, u64), GossipTimer>,
    sequence: u64,
    slowdown: u32,
}

impl Default for Timers {
    fn default() -> Self {
        Self { queue: BTreeMap::new(), sequence: 0, slowdown: 1 }
    }
}

impl Timers {
    pub(super) fn slowdown(&self) -> u32 {
        self.slowdown
    }

    /// Multiplies all delays by `factor`. This includes the remaining time of running timers, so
    /// that a suspicion from before an overload gets longer, and a suspicion from within it does
    /// not outlast it.
    pub(super) fn set_slowdown(&mut self, now: Moment, factor: u32) {
        let previous = std::mem::replace(&mut self.slowdown, factor);
        if previous == factor {
            return;
        }

        for ((due, sequence), event) in self.queue.split_off(&(now, 0)) {
            let due = now + due.since(now) * factor / previous;
            self.queue.insert((due, sequence), event);
        }
    }

    pub(super) fn insert(&mut self, now: Moment, delay: Duration, event: GossipTimer) {
        let due = now + delay * self.slowdown;
        self.sequence = self.sequence.wrapping_add(1);
        self.queue.insert((due, self.sequence), event);
    }

    /// Adds a timer like [`Self::insert`], and cancels the other timers of the same type.
    pub(super) fn replace(&mut self, now: Moment, delay: Duration, event: GossipTimer) {
        let kind = std::mem::discriminant(&event);
        self.queue.retain(|_, queued| std::mem::discriminant(queued) != kind);
        self.insert(now, delay, event);
    }

    /// Postpones the start of the next probe, which is also when the current probe fails.
    pub(super) fn postpone_next_probe(&mut self, delay: Duration) {
        let probes = self.queue.extract_if(.., |_, timer| {
            matches!(timer, GossipTimer::Swim(Timer::ProbeRandomMember(_)))
        });
        for ((due, sequence), timer) in probes.collect::<Vec<_>>() {
            self.queue.insert((due + delay * self.slowdown, sequence), timer);
        }
    }

    pub(super) fn contains(&self, event: &GossipTimer) -> bool {
        let kind = std::mem::discriminant(event);
        self.queue.values().any(|queued| std::mem::discriminant(queued) == kind)
    }

    pub(super) fn is_verifying(&self, address: Ipv6Addr) -> bool {
        let mut timers = self.queue.values();
        timers.any(
            |timer| matches!(timer, GossipTimer::VerifyReportedDead { identity, .. } if identity.address == address),
        )
    }

    /// Cancels the timers that would declare `member` dead. Returns whether there was such a timer.
    pub(super) fn cancel_suspicion(&mut self, member: MemberIdentity) -> bool {
        let count = self.queue.len();
        self.queue.retain(|_, timer| {
            !matches!(timer, GossipTimer::Swim(Timer::ChangeSuspectToDown { member_id, .. }) if *member_id == member)
        });
        self.queue.len() < count
    }

    /// Returns when the next timer is due. The timer that sends updates counts only if `has_news`
    /// is set.
    pub(super) fn next_due(&self, has_news: bool) -> Option<Moment> {
        let mut wanted =
            self.queue.iter().filter(|(_, event)| has_news || !event.only_sends_updates());
        wanted.next().map(|((due, _), _)| *due)
    }

    pub(super) fn pop_due(&mut self, now: Moment) -> Option<GossipTimer> {
        let entry = self.queue.first_entry()?;
        if entry.key().0 > now {
            return None;
        }
        Some(entry.remove())
    }

    pub(super) fn clear(&mut self) {
        self.queue.clear();
    }

    /// Detects that the process was paused, and delays all timers by the length of the pause.
    /// Responses that arrived in time may still be unread in the socket, so the other members must
    /// not be suspected. See the Lifeguard paper, section IV-A.
    pub(super) fn compensate_for_pause(&mut self, now: Moment) {
        let Some(due) = self.next_due(false) else { return };
        let late = now.since(due);
        if late >= PAUSE_MIN {
            let queue = std::mem::take(&mut self.queue);
            self.queue = queue
                .into_iter()
                .map(|((due, sequence), event)| ((due + late + GRACE, sequence), event))
                .collect();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Moment {
        Moment::at(Duration::from_millis(millis))
    }

    #[test]
    fn gossip_timers_fire_in_order_of_due_time() {
        let mut timers = Timers::default();
        timers.insert(at(0), Duration::from_millis(20), GossipTimer::Broadcasts);
        timers.insert(at(0), Duration::from_millis(10), GossipTimer::Exchange);
        assert_eq!(timers.next_due(true), Some(at(10)));
        assert!(timers.pop_due(at(9)).is_none());
        assert!(matches!(timers.pop_due(at(20)), Some(GossipTimer::Exchange)));
        assert!(matches!(timers.pop_due(at(20)), Some(GossipTimer::Broadcasts)));
    }

    #[test]
    fn periodic_gossip_timer_is_ignored_without_pending_updates() {
        let mut timers = Timers::default();
        timers.insert(
            at(0),
            Duration::from_millis(10),
            GossipTimer::Swim(Timer::PeriodicGossip(0)),
        );
        assert_eq!(timers.next_due(false), None);
        timers.insert(at(0), Duration::from_millis(1_000), GossipTimer::Exchange);
        assert_eq!(
            (timers.next_due(false), timers.next_due(true)),
            (Some(at(1_000)), Some(at(10)))
        );
        timers.compensate_for_pause(at(1_000));
        assert_eq!(timers.next_due(true), Some(at(10)), "to wait for news is no pause");
        assert!(matches!(timers.pop_due(at(1_000)), Some(GossipTimer::Swim(_))));
    }

    #[test]
    fn long_pause_of_the_process_postpones_gossip_timers() {
        let mut timers = Timers::default();
        timers.insert(at(0), Duration::from_millis(100), GossipTimer::Exchange);
        timers.insert(at(0), Duration::from_millis(500), GossipTimer::Broadcasts);
        timers.compensate_for_pause(at(200));
        assert_eq!(timers.next_due(true), Some(at(100)), "a small delay is no pause");
        timers.compensate_for_pause(at(2_100));
        assert_eq!(timers.next_due(true), Some(at(2_150)));
        assert!(timers.pop_due(at(2_150)).is_some());
        assert_eq!(timers.next_due(true), Some(at(2_550)));
    }

    #[test]
    fn slowdown_applies_to_the_remaining_time_of_running_timers() {
        let mut timers = Timers::default();
        timers.insert(at(0), Duration::from_secs(3), GossipTimer::Exchange);

        timers.set_slowdown(at(1_000), 4);
        assert_eq!(timers.next_due(true), Some(at(9_000)));

        timers.set_slowdown(at(5_000), 1);
        assert_eq!(timers.next_due(true), Some(at(6_000)));
    }
}
