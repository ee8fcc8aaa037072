//! Reads how much CPU, memory, disk and network a machine, a container or a process group uses.
//!
//! All values come from `/proc` and `/sys`, so reading them starts no process and needs no
//! capability. The functions block. A value that the kernel does not provide is `None`. On systems
//! other than Linux, every value is `None`.

mod cgroup;
mod parse;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use procfs_core::process::Stat;

use crate::mount_table::MountTable;
use crate::process;
use crate::usage::cgroup::Cgroup;

/// The prefixes of interfaces whose traffic stays on the machine, or also passes another interface.
const INTERNAL_INTERFACES: [&str; 6] = ["lo", "raptor", "docker", "podman", "br-", "veth"];

/// The resource usage of a machine, a container or a process group at one moment. CPU time and
/// transfers are totals since its start.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Counters {
    /// The CPU time used, summed over all cores.
    pub cpu_time: Option<Duration>,
    /// The number of cores that may be used. `None` if there is no limit, or if it is unknown.
    pub cpu_limit_cores: Option<f64>,
    /// The memory in use, excluding the page cache that the kernel can reclaim.
    pub memory_bytes: Option<u64>,
    /// The memory that may be used. `None` if there is no limit, or if it is unknown.
    pub memory_limit_bytes: Option<u64>,
    /// The bytes read from and written to disks.
    pub disk: Option<IoBytes>,
    /// The bytes received and sent over the network.
    pub network: Option<IoBytes>,
}

/// The traffic of disks or of network interfaces.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct IoBytes {
    /// The bytes that were read or received.
    pub in_bytes: u64,
    /// The bytes that were written or sent.
    pub out_bytes: u64,
}

impl IoBytes {
    /// Returns the sum of `transfers`, or `None` if there are none.
    fn total(transfers: impl IntoIterator<Item = Self>) -> Option<Self> {
        transfers.into_iter().reduce(|sum, next| Self {
            in_bytes: sum.in_bytes.saturating_add(next.in_bytes),
            out_bytes: sum.out_bytes.saturating_add(next.out_bytes),
        })
    }
}

/// Returns how many processes the kernel has killed for lack of memory since the host booted.
pub fn oom_kills() -> Option<u64> {
    parse::number_after_key(&fs::read_to_string("/proc/vmstat").ok()?, "oom_kill")
}

/// A reader of the usage counters in `/proc` and `/sys`. It knows the cgroup hierarchies that were
/// mounted when it was created.
#[derive(Debug)]
pub struct UsageReader {
    /// The directory that contains `proc` and `sys`. Tests replace it with recorded files.
    root: PathBuf,
    mounts: MountTable,
}

impl UsageReader {
    /// Creates a reader for this system, by looking up where the cgroup hierarchies are mounted.
    pub fn open() -> Self {
        Self::below(Path::new("/"))
    }

    fn below(root: &Path) -> Self {
        let table = fs::read(root.join("proc/self/mountinfo")).unwrap_or_default();
        let mounts = MountTable::parse(&String::from_utf8_lossy(&table));
        Self { root: root.to_owned(), mounts }
    }

    /// Returns the counters of this machine. If the machine is itself a container, they are those
    /// of the container, and the host's capacity takes the place of any limit that the container
    /// lacks.
    pub fn machine_counters(&self) -> Counters {
        let host = self.host();
        let container = Cgroup::of_own_container(self).counters();

        let cpu_limits = [container.cpu_limit_cores, host.cpu_limit_cores];
        let memory_limits = [container.memory_limit_bytes, host.memory_limit_bytes];
        Counters {
            cpu_time: container.cpu_time.or(host.cpu_time),
            cpu_limit_cores: cpu_limits.into_iter().flatten().reduce(f64::min),
            memory_bytes: container.memory_bytes.or(host.memory_bytes),
            memory_limit_bytes: memory_limits.into_iter().flatten().min(),
            // The host's disks also serve other containers.
            disk: if container.cpu_time.is_some() { container.disk } else { host.disk },
            network: host.network,
        }
    }

    /// Returns the counters of the container `id`, whose first process is `pid`. All values are
    /// unknown if that process has exited, even if another process has its id by now.
    pub fn container_counters(&self, id: &str, pid: u32) -> Counters {
        let Some(cgroup) = Cgroup::of_container(self, id, pid) else {
            return Counters::default();
        };

        let interfaces = self.read(format!("/proc/{pid}/net/dev"));
        let network =
            interfaces.and_then(|text| parse::total_network_io(&text, is_external_interface));
        Counters { network, ..cgroup.counters() }
    }

    fn host(&self) -> Counters {
        let cpu = self.read("/proc/stat").and_then(|text| parse::host_cpu(&text));
        let memory = self.read("/proc/meminfo").and_then(|text| parse::host_memory(&text));

        // Partitions, RAID arrays and encrypted volumes have no device, and would count the same
        // bytes again.
        let is_physical = |disk: &str| self.exists(format!("/sys/block/{disk}/device"));
        let disk =
            self.read("/proc/diskstats").and_then(|text| parse::total_disk_io(&text, is_physical));

        Counters {
            cpu_time: cpu.map(|cpu| ticks_to_duration(cpu.busy_ticks)),
            cpu_limit_cores: cpu.map(|cpu| f64::from(cpu.cores)),
            memory_bytes: memory.map(|memory| memory.used_bytes),
            memory_limit_bytes: memory.map(|memory| memory.total_bytes),
            disk,
            network: self.host_network(),
        }
    }

    fn host_network(&self) -> Option<IoBytes> {
        let text = self.read("/proc/net/dev")?;
        let is_physical = |name: &str| self.exists(format!("/sys/class/net/{name}/device"));

        // A machine that is a container has only virtual interfaces.
        parse::total_network_io(&text, is_physical)
            .or_else(|| parse::total_network_io(&text, is_external_interface))
    }

    fn read(&self, path: impl AsRef<Path>) -> Option<String> {
        fs::read_to_string(self.resolve(path.as_ref())).ok()
    }

    fn exists(&self, path: impl AsRef<Path>) -> bool {
        self.resolve(path.as_ref()).exists()
    }

    fn resolve(&self, path: &Path) -> PathBuf {
        self.root.join(path.strip_prefix("/").unwrap_or(path))
    }
}

fn is_external_interface(name: &str) -> bool {
    !INTERNAL_INTERFACES.iter().any(|prefix| name.starts_with(prefix))
}

/// Returns the counters of each process group together with its descendants, in the order of
/// `groups`.
///
/// Memory is the sum of the resident sets, so a page that several processes share counts several
/// times. The kernel does not count network traffic by process, and shows disk traffic only to
/// callers that may trace the process.
pub fn process_group_counters(groups: &[i32]) -> Vec<Counters> {
    if groups.is_empty() {
        return Vec::new();
    }

    let processes = process::all_stats();
    let measure = |group: &i32| {
        let pids = process::groups_with_descendants_in(&processes, &[*group]);
        let family = processes.iter().filter(|process| pids.contains(&process.pid));
        sum_of_processes(&family.collect::<Vec<_>>())
    };
    groups.iter().map(measure).collect()
}

fn sum_of_processes(processes: &[&Stat]) -> Counters {
    if processes.is_empty() {
        return Counters::default();
    }

    let mut ticks = 0;
    let mut pages = 0;
    let mut transfers = Vec::new();
    for process in processes {
        // The time of an exited child moves to its parent, which keeps the sum from falling.
        let ticks_of_children = (process.cutime + process.cstime).unsigned_abs();
        ticks += process.utime + process.stime + ticks_of_children;
        pages += process.rss;

        let io = fs::read_to_string(format!("/proc/{}/io", process.pid)).ok();
        transfers.push(io.and_then(|text| parse::process_io(&text)));
    }

    let transfers: Option<Vec<IoBytes>> = transfers.into_iter().collect();
    Counters {
        cpu_time: Some(ticks_to_duration(ticks)),
        memory_bytes: Some(pages * rustix::param::page_size() as u64),
        disk: transfers.and_then(IoBytes::total),
        ..Counters::default()
    }
}

fn ticks_to_duration(ticks: u64) -> Duration {
    Duration::from_millis(ticks.saturating_mul(1000) / rustix::param::clock_ticks_per_second())
}

#[cfg(test)]
mod tests;
