//! Computes rates from two samples of the kernel's counters.

use std::collections::BTreeMap;
use std::time::Duration;

use raptor_api::metrics::count_to_sample_value;
use raptor_api::usage::{MachineUsage, OwnTaskUsage, OwnUsage, Usage, round_bytes, round_percent};
use raptor_model::{Moment, TaskId};
use raptor_sys::disk::DiskSpace;
use raptor_sys::usage::Counters;

/// The counters of the machine and of its running tasks at one moment. In the default value, all
/// are unknown.
#[derive(Debug, Default)]
pub(super) struct CounterSample {
    pub(super) at: Moment,
    pub(super) machine: Counters,
    /// The size and free space of the file system that contains raptor's home directory.
    pub(super) disk: Option<DiskSpace>,
    pub(super) tasks: BTreeMap<TaskId, TaskCounters>,
}

#[derive(Debug)]
pub(super) struct TaskCounters {
    /// The id of the task's first process. It changes when the task restarts, which also resets the
    /// counters.
    pub(super) pid: u32,
    pub(super) counters: Counters,
}

impl CounterSample {
    /// Returns the usage between `earlier` and this sample. A task that started in between has no
    /// rates yet.
    pub(super) fn usage_since(&self, earlier: &Self) -> OwnUsage {
        let elapsed = self.at.since(earlier.at);
        let machine = MachineUsage {
            usage: usage_between(&earlier.machine, &self.machine, elapsed),
            disk_free_bytes: self.disk.map(|disk| disk.free_bytes),
            disk_size_bytes: self.disk.map(|disk| disk.total_bytes),
        };

        let mut tasks = Vec::new();
        for (id, task) in &self.tasks {
            let before = match earlier.tasks.get(id) {
                Some(before) if before.pid == task.pid => before.counters,
                _ => Counters::default(),
            };
            let usage = usage_between(&before, &task.counters, elapsed);
            tasks.push(OwnTaskUsage { id: id.clone(), usage });
        }
        OwnUsage { machine, tasks }
    }
}

fn usage_between(before: &Counters, after: &Counters, elapsed: Duration) -> Usage {
    let rate = |counter: fn(&Counters) -> Option<f64>| {
        let increase = counter(after)? - counter(before)?;

        // A total falls when a part of it disappears, such as an interface. The rate is then
        // unknown.
        if increase < 0.0 || elapsed.is_zero() {
            return None;
        }
        Some(increase / elapsed.as_secs_f64())
    };
    let byte_rate = |counter| rate(counter).map(round_bytes);
    let percent = |cores: f64| round_percent(cores * 100.0);

    Usage {
        cpu_percent: rate(|counters| Some(counters.cpu_time?.as_secs_f64())).map(percent),
        cpu_limit_percent: after.cpu_limit_cores.map(percent),
        memory_bytes: after.memory_bytes,
        memory_limit_bytes: after.memory_limit_bytes,
        disk_read_bytes_per_s: byte_rate(|counters| {
            Some(count_to_sample_value(counters.disk?.in_bytes))
        }),
        disk_written_bytes_per_s: byte_rate(|counters| {
            Some(count_to_sample_value(counters.disk?.out_bytes))
        }),
        network_received_bytes_per_s: byte_rate(|counters| {
            Some(count_to_sample_value(counters.network?.in_bytes))
        }),
        network_sent_bytes_per_s: byte_rate(|counters| {
            Some(count_to_sample_value(counters.network?.out_bytes))
        }),
    }
}

#[cfg(test)]
mod tests {
    use raptor_sys::usage::IoBytes;

    use super::*;

    /// Returns a reading with one task, whose CPU time in milliseconds and whose received bytes are
    /// both `total`.
    fn sample(second: u64, pid: u32, total: u64) -> CounterSample {
        let counters = Counters {
            cpu_time: Some(Duration::from_millis(total)),
            memory_bytes: Some(4096),
            network: Some(IoBytes { in_bytes: total, out_bytes: 0 }),
            ..Counters::default()
        };
        CounterSample {
            at: Moment::at(Duration::from_secs(second)),
            tasks: [("shop.web.1.1".parse().unwrap(), TaskCounters { pid, counters })].into(),
            ..CounterSample::default()
        }
    }

    #[test]
    fn rates_are_per_second_and_missing_counters_stay_unknown() {
        let usage = sample(12, 7, 4_000).usage_since(&sample(10, 7, 1_000));

        let expected = Usage {
            cpu_percent: Some(150.0),
            memory_bytes: Some(4096),
            network_received_bytes_per_s: Some(1_500),
            network_sent_bytes_per_s: Some(0),
            ..Usage::default()
        };
        assert_eq!(usage.tasks[0].usage, expected);
        assert_eq!(usage.machine, MachineUsage::default());
    }

    #[test]
    fn restarted_task_and_falling_counter_have_no_rate() {
        let earlier = sample(10, 7, 1_000);

        for later in [sample(12, 8, 4_000), sample(12, 7, 500)] {
            let usage = later.usage_since(&earlier).tasks[0].usage;
            assert_eq!(usage.cpu_percent, None);
            assert_eq!(usage.network_received_bytes_per_s, None);
            assert_eq!(usage.memory_bytes, Some(4096));
        }
    }
}
