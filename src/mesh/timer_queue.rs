//! Timers by purpose. Finding the earliest one does not need a scan.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;

use raptor_model::Moment;

/// The purpose of a timer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Timer {
    /// Maintain the link to one machine.
    Link(Ipv6Addr),
    /// Maintain the end-to-end sessions with one member.
    Sessions(Ipv6Addr),
    /// Send pending link state.
    Flood,
    /// Sign the own link state again.
    Advertise,
    /// Dial an unreachable member.
    Explore,
    /// Announce this machine to its networks if a member is unreachable.
    Discover,
    /// Send or drop queued packets.
    Queue,
    /// Count the traffic to each member.
    Demand,
    /// Continue this machine's join request.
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
    /// Sets or clears a timer.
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
    pub fn set_by(&mut self, timer: Timer, time: Moment) {
        if self.times.get(&timer).is_none_or(|before| time < *before) {
            self.set(timer, Some(time));
        }
    }

    /// When the earliest timer is due.
    pub fn next(&self) -> Option<Moment> {
        self.order.first().map(|(time, _)| *time)
    }

    /// Returns one timer that is due.
    pub fn pop(&mut self, now: Moment) -> Option<Timer> {
        let (time, timer) = *self.order.first()?;
        (time <= now).then(|| {
            self.set(timer, None);
            timer
        })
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
