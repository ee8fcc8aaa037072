//! Cluster membership, failure detection and the distribution of the members' facts, without I/O.
//!
//! [`Gossip`] is the entry point: packets, exchanges and the time go in, packets and changes come
//! out. The foca crate implements the SWIM protocol (`swim.rs`). This module adds the member list
//! from the document (`member_list.rs`), other broadcasts (`broadcast.rs`), and push-pull exchanges
//! that recover updates from lost packets (`push_pull.rs`).

mod broadcast;
mod core;
mod local_health;
mod member_list;
mod packet;
mod push_pull;
mod swim;
mod timers;
mod workers;

use std::num::{NonZeroU8, NonZeroUsize};
use std::time::Duration;

use foca::{Config, PeriodicParams};

use crate::gossip::packet::SWIM_SIZE_MAX;

pub use self::core::{Gossip, GossipOutput};

/// The number of members that are asked for an indirect probe (the `k` of the SWIM paper, section
/// 4.1).
const INDIRECT_PROBES: NonZeroUsize = NonZeroUsize::new(3).unwrap();

/// The intervals and timeouts of failure detection and gossip.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GossipSettings {
    /// How often this member probes another member. The target is suspected if it has not
    /// responded, directly or through others, by the end of the period.
    pub probe_period: Duration,
    /// How long to wait for a direct response before other members are asked to probe the target.
    pub probe_timeout: Duration,
    /// How long a suspected member has to refute the suspicion, in a cluster of up to about thirty
    /// members. Larger clusters wait longer.
    pub suspicion: Duration,
    /// How often pending updates are sent.
    pub gossip_interval: Duration,
    /// The number of members that receive the pending updates in each interval.
    pub gossip_fanout: usize,
    /// How often the state is compared with another member's state while the comparisons find
    /// differences.
    pub exchange_interval: Duration,
    /// The longest interval between state comparisons. The interval grows to this value while no
    /// differences are found.
    pub exchange_interval_max: Duration,
}

impl Default for GossipSettings {
    fn default() -> Self {
        Self {
            probe_period: Duration::from_secs(1),
            probe_timeout: Duration::from_millis(400),
            suspicion: Duration::from_secs(3),
            gossip_interval: Duration::from_millis(200),
            gossip_fanout: 3,
            exchange_interval: Duration::from_secs(2),
            exchange_interval_max: Duration::from_secs(10),
        }
    }
}

impl GossipSettings {
    /// Returns the settings with every value limited to a range in which the protocol works.
    fn clamped(mut self) -> Self {
        self.probe_period = self.probe_period.max(Duration::from_millis(50));
        self.probe_timeout =
            self.probe_timeout.clamp(Duration::from_millis(10), self.probe_period / 2);
        self.suspicion = self.suspicion.max(self.probe_period);
        self.gossip_interval = self.gossip_interval.max(Duration::from_millis(20));
        self.gossip_fanout = self.gossip_fanout.clamp(1, 16);
        self.exchange_interval = self.exchange_interval.max(Duration::from_millis(100));
        self.exchange_interval_max = self.exchange_interval_max.max(self.exchange_interval);
        self
    }

    /// Returns foca's configuration for a cluster of `members`.
    ///
    /// Foca's own periodic announcements are disabled. They stop when no member is alive, which is
    /// when they are needed, so [`Gossip`] sends them instead. Dead members are remembered for as
    /// long as the document lists them.
    fn foca(&self, members: usize) -> Config {
        Config {
            probe_period: self.probe_period,
            probe_rtt: self.probe_timeout,
            num_indirect_probes: INDIRECT_PROBES,
            max_transmissions: transmissions(members),
            suspect_to_down_after: self.suspicion.mul_f64((log_size(members) / 1.5).max(1.0)),
            remove_down_after: None,
            max_packet_size: SWIM_SIZE_MAX,
            notify_down_members: true,
            periodic_announce: None,
            periodic_announce_to_down_members: None,
            periodic_gossip: Some(PeriodicParams {
                frequency: self.gossip_interval,
                num_members: NonZeroUsize::new(self.gossip_fanout).unwrap_or(INDIRECT_PROBES),
            }),
        }
    }
}

/// Returns how many times each member forwards an update: 4 log10(n + 1), as in memberlist. The
/// minimum is 6, so that updates also reach every member of a small cluster on a lossy network.
fn transmissions(members: usize) -> NonZeroU8 {
    let wanted =
        (1..=u8::MAX).take_while(|count| f64::from(*count) < 4.0 * log_size(members)).last();
    NonZeroU8::new(wanted.unwrap_or(1).max(6)).unwrap_or(NonZeroU8::MIN)
}

/// Returns log10(`members` + 1).
fn log_size(members: usize) -> f64 {
    f64::from(u32::try_from(members).unwrap_or(u32::MAX)).ln_1p() / std::f64::consts::LN_10
}

#[cfg(test)]
mod fuzz;
#[cfg(test)]
mod sim;
#[cfg(test)]
mod tests;
