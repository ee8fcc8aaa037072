//! Keeps the usage counters of process tasks from decreasing.
//!
//! The counters of such a task are sums over its living processes. When an orphaned process exits,
//! no process of the task inherits its share. Prometheus would take the lower sum for a restart,
//! and count the whole total again.

use std::collections::BTreeMap;
use std::time::Duration;

use raptor_sys::usage::{Counters, IoBytes};

/// The totals of each running process task, keyed by its process group.
#[derive(Debug, Default)]
pub(super) struct ProcessTotals(BTreeMap<i32, Totals>);

#[derive(Debug, Default)]
struct Totals {
    cpu_millis: MonotonicCounter,
    read_bytes: MonotonicCounter,
    written_bytes: MonotonicCounter,
}

/// A monotonic counter that adds up the increases of a sum which may also decrease.
#[derive(Debug, Default)]
struct MonotonicCounter {
    last_sum: u64,
    total: u64,
}

impl MonotonicCounter {
    fn update(&mut self, sum: u64) -> u64 {
        self.total = self.total.saturating_add(sum.saturating_sub(self.last_sum));
        self.last_sum = sum;
        self.total
    }
}

impl ProcessTotals {
    /// Returns `sums` with totals that never fall. The calls must be in the order of the
    /// measurements.
    pub(super) fn update(&mut self, group: i32, sums: Counters) -> Counters {
        let totals = self.0.entry(group).or_default();
        let cpu_time = sums.cpu_time.map(|time| {
            Duration::from_millis(totals.cpu_millis.update(raptor_model::time::millis(time)))
        });
        let disk = sums.disk.map(|disk| IoBytes {
            in_bytes: totals.read_bytes.update(disk.in_bytes),
            out_bytes: totals.written_bytes.update(disk.out_bytes),
        });
        Counters { cpu_time, disk, ..sums }
    }

    /// Forgets all tasks except those with these process groups.
    pub(super) fn retain(&mut self, groups: &[i32]) {
        self.0.retain(|group, _| groups.contains(group));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_of_an_orphan_stays_in_the_total() {
        let mut totals = ProcessTotals::default();
        let seconds = [1, 4, 2, 3].map(|sum| {
            let sums = Counters { cpu_time: Some(Duration::from_secs(sum)), ..Counters::default() };
            totals.update(7, sums).cpu_time.unwrap().as_secs()
        });
        assert_eq!(seconds, [1, 4, 4, 5]);
    }
}
