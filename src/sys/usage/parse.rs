//! Parses the text of the kernel's files, as proc(5) and cgroups(7) describe it. These functions do
//! no I/O.

use std::path::Path;

use crate::usage::IoBytes;

/// The unit of `/proc/diskstats`, which is the same for every disk whatever the size of its
/// sectors.
const SECTOR_BYTES: u64 = 512;

#[derive(Debug, Clone, Copy)]
pub(super) struct HostCpu {
    pub(super) busy_ticks: u64,
    pub(super) cores: u32,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct HostMemory {
    pub(super) used_bytes: u64,
    pub(super) total_bytes: u64,
}

/// One line of `/proc/PID/cgroup`.
pub(super) struct CgroupMembership<'a> {
    /// The controllers of the hierarchy, joined by commas. This is empty for cgroup v2.
    pub(super) controllers: &'a str,
    pub(super) path: &'a Path,
}

/// Returns the number after `key` in a file whose lines have the form `KEY NUMBER`.
pub(super) fn number_after_key(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        if words.next()? == key { words.next()?.parse().ok() } else { None }
    })
}

fn numbers(text: &str) -> Option<Vec<u64>> {
    text.split_whitespace().map(|word| word.parse().ok()).collect()
}

/// Parses `/proc/stat`.
pub(super) fn host_cpu(text: &str) -> Option<HostCpu> {
    let totals = numbers(text.lines().next()?.strip_prefix("cpu ")?)?;
    let [user, nice, system, _idle, _iowait, irq, softirq, ..] = totals[..] else { return None };

    let cores = text.lines().skip(1).take_while(|line| line.starts_with("cpu")).count();
    Some(HostCpu {
        busy_ticks: user + nice + system + irq + softirq,
        cores: u32::try_from(cores).ok()?,
    })
}

/// Parses `/proc/meminfo`. Used memory is the memory that is not available, as in `free` since
/// procps 4.
pub(super) fn host_memory(text: &str) -> Option<HostMemory> {
    let total_bytes = number_after_key(text, "MemTotal:")? * 1024;
    let available_bytes = number_after_key(text, "MemAvailable:")? * 1024;
    Some(HostMemory { used_bytes: total_bytes.saturating_sub(available_bytes), total_bytes })
}

/// Sums the disks of `/proc/diskstats` whose names `is_included` accepts. Returns `None` if there
/// is no such disk.
pub(super) fn total_disk_io(text: &str, is_included: impl Fn(&str) -> bool) -> Option<IoBytes> {
    IoBytes::total(text.lines().filter_map(|line| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let [_, _, name, _, _, sectors_read, _, _, _, sectors_written, ..] = words[..] else {
            return None;
        };
        if !is_included(name) {
            return None;
        }

        Some(IoBytes {
            in_bytes: sectors_read.parse::<u64>().ok()? * SECTOR_BYTES,
            out_bytes: sectors_written.parse::<u64>().ok()? * SECTOR_BYTES,
        })
    }))
}

/// Sums the interfaces of `/proc/net/dev` whose names `is_included` accepts. Returns `None` if
/// there is no such interface.
pub(super) fn total_network_io(text: &str, is_included: impl Fn(&str) -> bool) -> Option<IoBytes> {
    IoBytes::total(text.lines().filter_map(|line| {
        let (name, columns) = line.split_once(':')?;
        if !is_included(name.trim()) {
            return None;
        }

        // Eight columns for received traffic precede those for sent traffic.
        let columns = numbers(columns)?;
        Some(IoBytes { in_bytes: *columns.first()?, out_bytes: *columns.get(8)? })
    }))
}

/// Parses `/proc/PID/io`.
pub(super) fn process_io(text: &str) -> Option<IoBytes> {
    Some(IoBytes {
        in_bytes: number_after_key(text, "read_bytes:")?,
        out_bytes: number_after_key(text, "write_bytes:")?,
    })
}

/// Parses `/proc/PID/cgroup`.
pub(super) fn cgroup_memberships(text: &str) -> impl Iterator<Item = CgroupMembership<'_>> {
    text.lines().filter_map(|line| {
        let (_hierarchy, rest) = line.split_once(':')?;
        let (controllers, path) = rest.split_once(':')?;
        Some(CgroupMembership { controllers, path: Path::new(path) })
    })
}

/// Converts a quota and its period to cores. Returns `None` for the quotas `max` and `-1`, which
/// mean no limit.
pub(super) fn cpu_limit_cores(quota: &str, period: &str) -> Option<f64> {
    let quota: u32 = quota.trim().parse().ok()?;
    let period: u32 = period.trim().parse().ok().filter(|period| *period > 0)?;
    Some(f64::from(quota) / f64::from(period))
}

/// Parses `io.stat` of cgroup v2, which lists a disk only after the cgroup has used it.
pub(super) fn io_stat(text: &str) -> IoBytes {
    let sum = |key: &str| {
        let values = text.split_whitespace().filter_map(|word| word.strip_prefix(key));
        values.filter_map(|value| value.parse::<u64>().ok()).sum()
    };
    IoBytes { in_bytes: sum("rbytes="), out_bytes: sum("wbytes=") }
}

/// Parses `blkio.throttle.io_service_bytes_recursive` of cgroup v1. Returns `None` if the file
/// lists no disk, because recent kernels count nothing there until a disk has a throttling rule.
pub(super) fn io_service_bytes(text: &str) -> Option<IoBytes> {
    IoBytes::total(text.lines().filter_map(|line| {
        let words: Vec<&str> = line.split_whitespace().collect();
        match words[..] {
            [_, "Read", bytes] => Some(IoBytes { in_bytes: bytes.parse().ok()?, out_bytes: 0 }),
            [_, "Write", bytes] => Some(IoBytes { in_bytes: 0, out_bytes: bytes.parse().ok()? }),
            _ => None,
        }
    }))
}
