//! Limits how often a member advertises new costs when nothing else about its links has changed.
//!
//! Every advertisement goes to all members, so the limit for one member depends on the size of the cluster.
//! When many machines are busy at once, for example while a hundred members start, all costs change for a
//! short time. The limit does not apply to links that come, go, become suspect or lose packets.

use std::time::Duration;

use raptor_model::Moment;

use crate::quality::METRIC_INTERVALS;
use crate::settings::MeshSettings;

/// While all costs keep changing, all members together advertise about once in this time.
const TOGETHER: Duration = Duration::from_secs(1);

/// When costs were last advertised, and when they may be advertised again.
#[derive(Debug)]
pub struct MetricDamping {
    advertised_at: Moment,
    /// The next pause is the shortest pause times 2 to the power of this.
    doublings: u32,
}

impl MetricDamping {
    /// Nothing has been advertised yet.
    pub fn new(now: Moment) -> Self {
        Self { advertised_at: now, doublings: 0 }
    }

    /// Whether costs may be advertised to this many members. If so, the next pause is twice as long, or the
    /// shortest again if four pauses passed without a change.
    pub fn take(&mut self, now: Moment, settings: &MeshSettings, members: usize) -> bool {
        let least = settings.ping_interval * METRIC_INTERVALS;
        let members = u32::try_from(members).unwrap_or(u32::MAX);
        let most = TOGETHER.saturating_mul(members).min(settings.advertise_interval).max(least);
        let pause = least.saturating_mul(1 << self.doublings).min(most);
        let passed = now.since(self.advertised_at);
        if passed < pause {
            return false;
        }
        if passed >= pause * 4 {
            self.doublings = 0;
        } else if pause < most {
            self.doublings += 1;
        }
        self.advertised_at = now;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn updates_sent(members: usize, seconds: u64) -> usize {
        let mut news = MetricDamping::new(Moment::START);
        let settings = MeshSettings::default();
        let at = |second| Moment::at(Duration::from_secs(second));
        (0..seconds).filter(|second| news.take(at(*second), &settings, members)).count()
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
        let mut news = MetricDamping::new(at(0));
        let times: Vec<u64> =
            (0..300).filter(|time| news.take(at(*time), &settings, 1_000)).collect();
        assert_eq!(times, [4, 12, 28, 60, 124, 252]);
        assert!(news.take(at(252 + 1_024), &settings, 1_000));
        assert!(news.take(at(252 + 1_028), &settings, 1_000));
    }
}
