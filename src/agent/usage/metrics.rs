//! Converts the kernel's counters to metrics for Prometheus. Unknown values are omitted.

use raptor_api::metrics::count_to_sample_value;
use raptor_api::{MetricFamily, MetricKind};
use raptor_sys::usage::Counters;

use crate::usage::sample::CounterSample;

/// A metric that exists as both `raptor_member_SUFFIX` and `raptor_task_SUFFIX`.
struct Metric {
    suffix: &'static str,
    kind: MetricKind,
    help: &'static str,
    value: fn(&Counters) -> Option<f64>,
}

const METRICS: [Metric; 8] = [
    Metric {
        suffix: "cpu_seconds_total",
        kind: MetricKind::Counter,
        help: "CPU time, summed over all cores.",
        value: |counters| Some(counters.cpu_time?.as_secs_f64()),
    },
    Metric {
        suffix: "cpu_limit_cores",
        kind: MetricKind::Gauge,
        help: "The number of cores that may be used.",
        value: |counters| counters.cpu_limit_cores,
    },
    Metric {
        suffix: "memory_bytes",
        kind: MetricKind::Gauge,
        help: "Memory in use, without the page cache that can be reclaimed.",
        value: |counters| counters.memory_bytes.map(count_to_sample_value),
    },
    Metric {
        suffix: "memory_limit_bytes",
        kind: MetricKind::Gauge,
        help: "Memory that may be used.",
        value: |counters| counters.memory_limit_bytes.map(count_to_sample_value),
    },
    Metric {
        suffix: "disk_read_bytes_total",
        kind: MetricKind::Counter,
        help: "Bytes read from disks.",
        value: |counters| Some(count_to_sample_value(counters.disk?.in_bytes)),
    },
    Metric {
        suffix: "disk_written_bytes_total",
        kind: MetricKind::Counter,
        help: "Bytes written to disks.",
        value: |counters| Some(count_to_sample_value(counters.disk?.out_bytes)),
    },
    Metric {
        suffix: "network_received_bytes_total",
        kind: MetricKind::Counter,
        help: "Bytes received from the network.",
        value: |counters| Some(count_to_sample_value(counters.network?.in_bytes)),
    },
    Metric {
        suffix: "network_sent_bytes_total",
        kind: MetricKind::Counter,
        help: "Bytes sent to the network.",
        value: |counters| Some(count_to_sample_value(counters.network?.out_bytes)),
    },
];

pub(super) fn families(sample: &CounterSample) -> Vec<MetricFamily> {
    let mut families = Vec::new();

    for Metric { suffix, kind, help, value } in METRICS {
        let mut member = MetricFamily::new(&format!("raptor_member_{suffix}"), kind, help);
        if let Some(value) = value(&sample.machine) {
            member = member.with_sample(&[], value);
        }

        let mut tasks = MetricFamily::new(&format!("raptor_task_{suffix}"), kind, help);
        for (id, task) in &sample.tasks {
            let Some(value) = value(&task.counters) else { continue };
            let name = id.to_string();
            let labels = [
                ("app", id.app().as_str()),
                ("service", id.service().as_str()),
                ("task", name.as_str()),
            ];
            tasks = tasks.with_sample(&labels, value);
        }
        families.extend([member, tasks]);
    }

    if let Some(disk) = sample.disk {
        let gauge = |name, help, bytes| {
            MetricFamily::new(name, MetricKind::Gauge, help)
                .with_sample(&[], count_to_sample_value(bytes))
        };
        families.push(gauge(
            "raptor_member_disk_free_bytes",
            "Free space of the file system that contains raptor's home.",
            disk.free_bytes,
        ));
        families.push(gauge(
            "raptor_member_disk_size_bytes",
            "Size of the file system that contains raptor's home.",
            disk.total_bytes,
        ));
    }

    families.retain(|family| !family.samples.is_empty());
    families
}
