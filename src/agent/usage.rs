//! Measures the CPU, memory, disk and network usage of this member and its tasks
//! (`docs/internals/design.md`).
//!
//! [`UsageMeter`] reads the kernel's counters on request. [`UsageRecorder`] uses it to fill the
//! history of the last 24 hours, which stays in this agent's memory.

mod history;
mod metrics;
mod process_totals;
mod sample;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raptor_api::usage::{GetOwnUsageHistory, OwnUsage, UsageHistory};
use raptor_api::{AgentError, MetricFamily};
use raptor_machines::config::Home;
use raptor_model::{Moment, TaskId};
use raptor_runtime::ContainerSummary;
use raptor_sys::clock::wall_clock;
use raptor_sys::sync::lock;
use raptor_sys::task::spawn_blocking;
use raptor_sys::usage::{UsageReader, process_group_counters};
use tokio::time::sleep;

use crate::cluster::controller_driver::{Controller, ReconcileResult, Requeue};
use crate::cluster::view::ClusterView;
use crate::host::Host;
use crate::tasks::handle::TasksHandle;
use crate::usage::history::History;
use crate::usage::process_totals::ProcessTotals;
use crate::usage::sample::{CounterSample, TaskCounters};

/// The time between the two samples of a live measurement. `docker stats` uses the same time.
const MEASURING_TIME: Duration = Duration::from_secs(1);

const RECORDING_INTERVAL: Duration = Duration::from_secs(15);

/// Measures the resource usage of this member and its tasks. Clones share the history.
#[derive(Clone)]
pub(crate) struct UsageMeter {
    host: Arc<dyn Host>,
    home: Home,
    tasks: TasksHandle,
    history: Arc<Mutex<History>>,
    process_totals: Arc<Mutex<ProcessTotals>>,
}

impl UsageMeter {
    pub(crate) fn new(host: Arc<dyn Host>, home: Home, tasks: TasksHandle) -> Self {
        let history = Arc::new(Mutex::new(History::new()));
        Self { host, home, tasks, history, process_totals: Arc::default() }
    }

    /// Measures the usage for one second, and returns it.
    ///
    /// # Errors
    ///
    /// Fails if the directory of the process tasks cannot be read, or if the agent is stopping.
    pub(crate) async fn measure(&self) -> Result<OwnUsage, AgentError> {
        let first = self.read().await?;
        sleep(MEASURING_TIME).await;
        Ok(self.read().await?.usage_since(&first))
    }

    /// Returns the current counters as metrics. Prometheus computes the rates itself.
    ///
    /// # Errors
    ///
    /// Fails if the counters cannot be read.
    pub(crate) async fn metrics(&self) -> Result<Vec<MetricFamily>, AgentError> {
        Ok(metrics::families(&self.read().await?))
    }

    pub(crate) fn history(&self, request: &GetOwnUsageHistory) -> UsageHistory {
        let period = request.since_ms.map_or(Duration::MAX, Duration::from_millis);
        lock(&self.history).export(wall_clock(), period, request.app.as_ref())
    }

    async fn read(&self) -> Result<CounterSample, AgentError> {
        if !self.host.has_usage_counters() {
            return Ok(CounterSample::default());
        }

        let mut containers = Vec::new();
        let mut processes = BTreeMap::new();
        if let Some(local) = self.tasks.local.get() {
            containers = local.runtimes.docker.containers();
            for (spec, group) in self.host.running_processes(&self.home).await? {
                processes.insert(spec.id, group);
            }
        }

        let home = self.home.clone();
        let clock = self.tasks.clock;
        let totals = Arc::clone(&self.process_totals);
        let sample = spawn_blocking(move || {
            // The lock keeps concurrent measurements in order.
            let mut totals = lock(&totals);
            read_kernel(clock.now(), &home, containers, processes, &mut totals)
        });
        sample.await.map_err(|_| AgentError::stopping())
    }
}

/// Reads the kernel's counters for the machine and its tasks. `processes` has the process group of
/// each process task. This function blocks.
fn read_kernel(
    at: Moment,
    home: &Home,
    containers: Vec<ContainerSummary>,
    processes: BTreeMap<TaskId, i32>,
    totals: &mut ProcessTotals,
) -> CounterSample {
    let files = UsageReader::open();
    let machine = files.machine_counters();
    let mut tasks = BTreeMap::new();

    for container in containers {
        let Some(pid) = container.pid else { continue };
        let mut counters = files.container_counters(&container.id, pid);
        if !container.has_own_network {
            counters.network = None;
        }
        tasks.insert(container.task, TaskCounters { pid, counters });
    }

    let groups: Vec<i32> = processes.values().copied().collect();
    totals.retain(&groups);
    for ((id, group), sums) in processes.into_iter().zip(process_group_counters(&groups)) {
        let counters = totals.update(group, sums);
        tasks.insert(id, TaskCounters { pid: group.unsigned_abs(), counters });
    }

    let disk = raptor_sys::disk::space(home.root()).filter(|disk| disk.total_bytes > 0);
    CounterSample { at, machine, disk, tasks }
}

/// The controller that adds a usage sample to the history every 15 seconds.
pub(crate) struct UsageRecorder {
    meter: UsageMeter,
    previous: CounterSample,
}

impl UsageRecorder {
    pub(crate) fn new(meter: UsageMeter) -> Self {
        Self { meter, previous: CounterSample::default() }
    }
}

impl Controller for UsageRecorder {
    const NAME: &'static str = "usage";
    const NEEDS_DOCUMENT: bool = false;
    type Input = ();

    fn input(_: &ClusterView) {}

    async fn reconcile(&mut self, (): &Self::Input) -> ReconcileResult {
        let sample = self.meter.read().await?;
        let usage = sample.usage_since(&self.previous);
        lock(&self.meter.history).record(wall_clock(), &usage);

        self.previous = sample;
        Ok(Requeue::After(RECORDING_INTERVAL))
    }
}
