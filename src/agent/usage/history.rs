//! Keeps the usage of the last 24 hours in ring buffers of a fixed size.
//!
//! The machine's buffer takes 40 kB and each service's buffer takes 8 kB, which is at most 560 kB
//! in total.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use raptor_api::metrics::count_to_sample_value;
use raptor_api::usage::{
    MACHINE_STEP_S, OwnUsage, RETENTION_S, SERVICE_STEP_S, SERVICES_MAX, ServiceHistory, Usage,
    UsageHistory, UsageSeries, round_bytes, round_percent,
};
use raptor_model::{AppName, ServiceName, Timestamp};

const RETENTION: Duration = Duration::from_secs(RETENTION_S);

const COLUMN_COUNT: usize = 7;

/// One value for each column of a [`UsageSeries`], in the order of its fields.
#[derive(Debug, Clone, Copy, Default)]
struct Sample([Option<f64>; COLUMN_COUNT]);

impl Sample {
    fn new(usage: &Usage, disk_free_bytes: Option<u64>) -> Self {
        Self([
            usage.cpu_percent,
            usage.memory_bytes.map(count_to_sample_value),
            usage.disk_read_bytes_per_s.map(count_to_sample_value),
            usage.disk_written_bytes_per_s.map(count_to_sample_value),
            usage.network_received_bytes_per_s.map(count_to_sample_value),
            usage.network_sent_bytes_per_s.map(count_to_sample_value),
            disk_free_bytes.map(count_to_sample_value),
        ])
    }

    /// Adds the known values of `other`.
    fn add(&mut self, other: Self) {
        for (sum, value) in self.0.iter_mut().zip(other.0) {
            if let Some(value) = value {
                *sum.get_or_insert(0.0) += value;
            }
        }
    }
}

/// The averages of one interval. NaN stands for an unknown value, because an `Option` would double
/// the size.
type Point = [f32; COLUMN_COUNT];

/// A ring buffer of averages over consecutive intervals. Intervals are numbered from the Unix
/// epoch, so they align across members.
#[derive(Debug)]
struct AverageRingBuffer {
    step_s: u64,
    /// The averages of each interval, oldest first.
    points: VecDeque<Point>,
    /// The number of the interval that follows the newest point.
    end: u64,
    /// How many samples each average of the newest point contains.
    sample_counts: [u16; COLUMN_COUNT],
}

impl AverageRingBuffer {
    fn new(step_s: u64) -> Self {
        let points = VecDeque::with_capacity(Self::capacity(step_s));
        Self { step_s, points, end: 0, sample_counts: [0; COLUMN_COUNT] }
    }

    fn capacity(step_s: u64) -> usize {
        usize::try_from(RETENTION.as_secs() / step_s).unwrap_or(usize::MAX)
    }

    fn interval_of(&self, time: Timestamp) -> u64 {
        time.as_millis() / 1000 / self.step_s
    }

    #[allow(clippy::cast_possible_truncation, reason = "seven digits are enough for a graph")]
    fn record(&mut self, now: Timestamp, sample: Sample) {
        self.move_end_to(self.interval_of(now) + 1);
        let Some(point) = self.points.back_mut() else { return };

        for (column, value) in sample.0.into_iter().enumerate() {
            let Some(value) = value else { continue };
            let samples = self.sample_counts[column].saturating_add(1);
            let average = if samples == 1 { 0.0 } else { point[column] };

            point[column] = average + (value as f32 - average) / f32::from(samples);
            self.sample_counts[column] = samples;
        }
    }

    /// Adds unknown points up to `end`. If the clock was set back, this drops the points that now
    /// lie in the future.
    fn move_end_to(&mut self, end: u64) {
        if end == self.end {
            return;
        }

        let capacity = Self::capacity(self.step_s);
        let distance = usize::try_from(end.abs_diff(self.end)).unwrap_or(usize::MAX);
        if distance >= capacity {
            self.points.clear();
        } else if end < self.end {
            self.points.truncate(self.points.len().saturating_sub(distance));
        } else {
            let excess = (self.points.len() + distance).saturating_sub(capacity);
            self.points.drain(..excess);
            self.points.resize(self.points.len() + distance, [f32::NAN; COLUMN_COUNT]);
        }

        if self.points.is_empty() {
            self.points.push_back([f32::NAN; COLUMN_COUNT]);
        }
        self.end = end;
        self.sample_counts = [0; COLUMN_COUNT];
    }

    /// Returns the points from the interval that contains `since` up to the newest.
    fn export(&self, since: Timestamp) -> UsageSeries {
        let wanted = self.end.saturating_sub(self.interval_of(since));
        let length = usize::try_from(wanted).unwrap_or(usize::MAX).min(self.points.len());
        let first_interval = self.end - length as u64;

        let columns: [Vec<Option<f64>>; COLUMN_COUNT] = std::array::from_fn(|column| {
            let points = self.points.range(self.points.len() - length..);
            let values = points.map(|point| f64::from(point[column]));
            values.map(|value| if value.is_nan() { None } else { Some(value) }).collect()
        });
        let [cpu, memory, read, written, received, sent, free] = columns;
        let bytes = |column: Vec<Option<f64>>| -> Vec<Option<u64>> {
            column.into_iter().map(|value| value.map(round_bytes)).collect()
        };

        UsageSeries {
            start: Timestamp::from_millis(first_interval * self.step_s * 1000),
            step_s: self.step_s,
            cpu_percent: cpu.into_iter().map(|value| value.map(round_percent)).collect(),
            memory_bytes: bytes(memory),
            disk_read_bytes_per_s: bytes(read),
            disk_written_bytes_per_s: bytes(written),
            network_received_bytes_per_s: bytes(received),
            network_sent_bytes_per_s: bytes(sent),
            disk_free_bytes: Some(bytes(free)),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ServiceKey {
    app: AppName,
    service: ServiceName,
}

/// The usage history of one member. It is kept per service rather than per task, because every
/// update replaces the tasks.
#[derive(Debug)]
pub(super) struct History {
    machine: AverageRingBuffer,
    services: BTreeMap<ServiceKey, AverageRingBuffer>,
    /// The services of the latest sample, including those that did not fit.
    running: BTreeSet<ServiceKey>,
}

impl History {
    pub(super) fn new() -> Self {
        Self {
            machine: AverageRingBuffer::new(MACHINE_STEP_S),
            services: BTreeMap::new(),
            running: BTreeSet::new(),
        }
    }

    pub(super) fn record(&mut self, now: Timestamp, usage: &OwnUsage) {
        self.machine.record(now, Sample::new(&usage.machine.usage, usage.machine.disk_free_bytes));

        let mut running: BTreeMap<ServiceKey, Sample> = BTreeMap::new();
        for task in &usage.tasks {
            let key =
                ServiceKey { app: task.id.app().to_owned(), service: task.id.service().to_owned() };
            running.entry(key).or_default().add(Sample::new(&task.usage, None));
        }

        for (key, sample) in &running {
            if self.services.contains_key(key) || self.make_space(&running) {
                let ring = self.services.entry(key.clone());
                ring.or_insert_with(|| AverageRingBuffer::new(SERVICE_STEP_S)).record(now, *sample);
            }
        }
        self.running = running.into_keys().collect();
    }

    /// Makes space for another service, if necessary by dropping the service that stopped first.
    /// Returns `false` if the history is full of running services.
    fn make_space(&mut self, running: &BTreeMap<ServiceKey, Sample>) -> bool {
        if self.services.len() < SERVICES_MAX {
            return true;
        }

        let stopped = self.services.iter().filter(|(key, _)| !running.contains_key(key));
        let Some((oldest, _)) = stopped.min_by_key(|(_, ring)| ring.end) else { return false };
        self.services.remove(&oldest.clone());
        true
    }

    /// Returns the usage during the last `period`, for the machine and for the services that ran in
    /// that period. If `app` is given, only its services are included.
    pub(super) fn export(
        &self,
        now: Timestamp,
        period: Duration,
        app: Option<&AppName>,
    ) -> UsageHistory {
        let since = now.before(period.min(RETENTION));

        let mut services = Vec::new();
        for (key, ring) in &self.services {
            if app.is_some_and(|app| app != &key.app) || ring.end <= ring.interval_of(since) {
                continue;
            }
            services.push(ServiceHistory {
                app: key.app.clone(),
                service: key.service.clone(),
                is_running: self.running.contains(key),
                series: UsageSeries { disk_free_bytes: None, ..ring.export(since) },
            });
        }

        let machine = self.machine.export(since);
        let omitted = self.running.iter().filter(|key| !self.services.contains_key(key));
        UsageHistory { machine, services, omitted_services: omitted.count() }
    }
}

#[cfg(test)]
mod tests;
