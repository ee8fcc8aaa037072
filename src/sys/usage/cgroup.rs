//! Finds the cgroup of a container and reads its counters, with cgroup v1, cgroup v2 or a mix of
//! both.
//!
//! The kernel describes the files in `Documentation/admin-guide/cgroup-v1/` and `cgroup-v2.rst`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::mount_table::CgroupMount;
use crate::usage::{Counters, IoBytes, UsageReader, parse};

/// The value from which a memory limit counts as unlimited. cgroup v1 shows a missing limit as the
/// largest multiple of the page size below 2^63.
const UNLIMITED_BYTES: u64 = 1 << 62;

/// One cgroup, which has a directory in each hierarchy.
pub(super) struct Cgroup<'a> {
    files: &'a UsageReader,
    /// The cgroup's directory in each hierarchy. The file names of v1 and v2 differ, so a file is
    /// simply looked for in every directory.
    directories: Vec<PathBuf>,
}

impl<'a> Cgroup<'a> {
    /// Returns the cgroup of the container that this process runs in. On a host, that cgroup has no
    /// files.
    pub(super) fn of_own_container(files: &'a UsageReader) -> Self {
        // A container sees its own cgroup at the top of each mount, where a host sees the root
        // cgroup.
        let is_container = |mount: &CgroupMount<'_>| {
            if mount.is_v2 {
                files.exists(mount.mount_point.join("cgroup.type"))
            } else {
                !files.exists(mount.mount_point.join("release_agent"))
            }
        };

        let mounts = files.mounts.cgroups().filter(is_container);
        Self { files, directories: mounts.map(|mount| mount.mount_point.to_owned()).collect() }
    }

    /// Returns the cgroup of the container `id`, or `None` if the process `pid` does not belong to
    /// that container.
    pub(super) fn of_container(files: &'a UsageReader, id: &str, pid: u32) -> Option<Self> {
        let text = files.read(format!("/proc/{pid}/cgroup"))?;

        let mut directories = Vec::new();
        for membership in parse::cgroup_memberships(&text) {
            // The process may be in a child cgroup, for example if the container runs systemd.
            let is_container = |path: &&Path| {
                path.file_name().is_some_and(|name| name.to_string_lossy().contains(id))
            };
            let Some(path) = membership.path.ancestors().find(is_container) else { continue };

            let mut mounts = files
                .mounts
                .cgroups()
                .filter(|mount| mount.matches_controllers(membership.controllers));
            directories.extend(mounts.find_map(|mount| mount.directory_of(path)));
        }

        if directories.is_empty() { None } else { Some(Self { files, directories }) }
    }

    pub(super) fn counters(&self) -> Counters {
        Counters {
            cpu_time: self.cpu_time(),
            cpu_limit_cores: self.cpu_limit_cores(),
            memory_bytes: self.memory_bytes(),
            memory_limit_bytes: self.memory_limit_bytes(),
            disk: self.disk(),
            network: None,
        }
    }

    fn cpu_time(&self) -> Option<Duration> {
        if let Some(nanoseconds) = self.number("cpuacct.usage") {
            return Some(Duration::from_nanos(nanoseconds));
        }
        self.field("cpu.stat", "usage_usec").map(Duration::from_micros)
    }

    fn cpu_limit_cores(&self) -> Option<f64> {
        if let Some(text) = self.read("cpu.max") {
            let (quota, period) = text.split_once(' ')?;
            return parse::cpu_limit_cores(quota, period);
        }
        parse::cpu_limit_cores(&self.read("cpu.cfs_quota_us")?, &self.read("cpu.cfs_period_us")?)
    }

    /// Returns the memory in use without the inactive page cache, as `docker stats` does.
    fn memory_bytes(&self) -> Option<u64> {
        if let Some(charged) = self.number("memory.current") {
            return Some(charged.saturating_sub(self.field("memory.stat", "inactive_file")?));
        }

        let charged = self.number("memory.usage_in_bytes")?;
        Some(charged.saturating_sub(self.field("memory.stat", "total_inactive_file")?))
    }

    fn memory_limit_bytes(&self) -> Option<u64> {
        let limit = self.number("memory.max").or_else(|| self.number("memory.limit_in_bytes"));
        limit.filter(|bytes| *bytes < UNLIMITED_BYTES)
    }

    fn disk(&self) -> Option<IoBytes> {
        if let Some(text) = self.read("io.stat") {
            return Some(parse::io_stat(&text));
        }
        parse::io_service_bytes(&self.read("blkio.throttle.io_service_bytes_recursive")?)
    }

    fn read(&self, name: &str) -> Option<String> {
        self.directories.iter().find_map(|directory| self.files.read(directory.join(name)))
    }

    fn number(&self, name: &str) -> Option<u64> {
        self.read(name)?.trim().parse().ok()
    }

    fn field(&self, name: &str, key: &str) -> Option<u64> {
        parse::number_after_key(&self.read(name)?, key)
    }
}
