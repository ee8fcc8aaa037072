//! Monitors the free space on the disks that hold raptor's home directory and Docker's data.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::FutureExt as _;
use raptor_planner::problems::faults::{Disk, Fault};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::blobs::images::Images;
use crate::cluster::Cluster;
use crate::cluster::controller_driver::{Controller, ReconcileResult, Requeue};
use crate::cluster::facts::Fact;
use crate::cluster::faults::Subsystem;
use crate::cluster::view::ClusterView;
use crate::host::disk_space::{MeasureSpace, free_and_total_bytes};
use crate::process::file_job::FileJob;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How often Docker is asked for its data directories, until it responds.
const DOCKER_ROOT_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// How often a disk is checked if the agent's sandbox hides it, as it does below `/home`. Each
/// check starts a process.
const HIDDEN_DISK_INTERVAL: Duration = Duration::from_secs(60);

/// The age below which an exported image layer may still be in transfer to or from another machine.
const TRANSFER_TIME: Duration = Duration::from_secs(10 * 60);

const MIB: u64 = 1 << 20;

/// How close a disk is to being full.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum FillLevel {
    Normal,
    NearlyFull,
    Full,
}

impl FillLevel {
    /// Classifies a disk with `free` of `size` bytes free, whose level was `before` at the last
    /// check.
    ///
    /// A tenth of the size suits most disks as the threshold, but is too late on a tiny disk and
    /// too early on a huge disk. The thresholds have hysteresis, because each change of the level
    /// is sent to all members.
    fn classify(free: u64, size: u64, before: Self) -> Self {
        let low = (size / 10).clamp(32 * MIB, 20 * 1024 * MIB).min(size / 4);
        let is_below = |limit: u64, level: Self| {
            free < if before >= level { limit + limit / 4 } else { limit }
        };
        if is_below((low / 16).min(256 * MIB), Self::Full) {
            Self::Full
        } else if is_below(low, Self::NearlyFull) {
            Self::NearlyFull
        } else {
            Self::Normal
        }
    }
}

async fn measure(path: &Path, before: FillLevel) -> FillLevel {
    free_and_total_bytes(path)
        .await
        .map_or(FillLevel::Normal, |(free, size)| FillLevel::classify(free, size, before))
}

/// Reports disks that are full or nearly full, and deletes copies of image layers to free space.
pub(crate) struct DiskMonitor {
    cluster: Cluster,
    images: Images,
    home: PathBuf,
    home_fill: FillLevel,
    docker_fill: FillLevel,
    docker_directories: Vec<PathBuf>,
    /// The tokio task that asks Docker for `docker_directories`. It runs separately, because Docker
    /// may hang.
    search: JoinSet<Vec<PathBuf>>,
    /// The free and total bytes at the last check, for each of Docker's directories that the
    /// agent's sandbox hides.
    hidden_space: BTreeMap<PathBuf, Option<(u64, u64)>>,
    next_hidden_check: Instant,
}

impl DiskMonitor {
    pub(crate) fn new(cluster: Cluster, images: Images, home: PathBuf) -> Self {
        Self {
            search: JoinSet::from_iter([find_docker_directories(images.clone()).boxed()]),
            cluster,
            images,
            home,
            home_fill: FillLevel::Normal,
            docker_fill: FillLevel::Normal,
            docker_directories: Vec::new(),
            hidden_space: BTreeMap::new(),
            next_hidden_check: Instant::now(),
        }
    }

    async fn measure_docker(&mut self) -> FillLevel {
        if let Some(Ok(directories)) = self.search.try_join_next() {
            self.docker_directories = directories;
        }

        let may_check_hidden = Instant::now() >= self.next_hidden_check;
        let mut fullest = FillLevel::Normal;
        for directory in &self.docker_directories {
            let visible_space = free_and_total_bytes(directory).await;
            let hidden_space = self.hidden_space.entry(directory.clone()).or_default();
            if visible_space.is_none() && may_check_hidden {
                self.next_hidden_check = Instant::now() + HIDDEN_DISK_INTERVAL;
                *hidden_space =
                    MeasureSpace(directory.clone()).run().await.unwrap_or(*hidden_space);
            }
            if let Some((free, size)) = visible_space.or(*hidden_space) {
                fullest = fullest.max(FillLevel::classify(free, size, self.docker_fill));
            }
        }
        fullest
    }

    async fn announce(&self) {
        let Self { home_fill, docker_fill, .. } = *self;
        let disk = if home_fill >= docker_fill { Disk::Home } else { Disk::Docker };
        for (subsystem, fault, has_fault) in [
            (Subsystem::FullDisk, Fault::DiskFull(Disk::Home), home_fill == FillLevel::Full),
            (
                Subsystem::FullDockerDisk,
                Fault::DiskFull(Disk::Docker),
                docker_fill == FillLevel::Full && home_fill != FillLevel::Full,
            ),
            (
                Subsystem::LowDisk,
                Fault::DiskNearlyFull(disk),
                home_fill.max(docker_fill) == FillLevel::NearlyFull,
            ),
        ] {
            let faults = if has_fault { vec![fault] } else { Vec::new() };
            self.cluster.announce_fact(Fact::Faults(subsystem, faults)).await;
        }
    }
}

impl Controller for DiskMonitor {
    const NAME: &'static str = "disks";
    const NEEDS_DOCUMENT: bool = false;
    type Input = ();

    fn input(_: &ClusterView) {}

    async fn reconcile(&mut self, (): &Self::Input) -> ReconcileResult {
        let mut home_fill = measure(&self.home, self.home_fill).await;
        if home_fill != FillLevel::Normal {
            let age = if home_fill == FillLevel::Full { CHECK_INTERVAL } else { TRANSFER_TIME };
            self.images.delete_exported_layers(&[], age);
            home_fill = measure(&self.home, self.home_fill).await;
        }

        let docker_fill = self.measure_docker().await;
        if home_fill != self.home_fill || docker_fill != self.docker_fill {
            self.home_fill = home_fill;
            self.docker_fill = docker_fill;
            self.announce().await;
        }
        Ok(Requeue::After(CHECK_INTERVAL))
    }
}

async fn find_docker_directories(images: Images) -> Vec<PathBuf> {
    sleep(CHECK_INTERVAL).await;
    loop {
        if let Some(directories) = images.engine_directories().await {
            return directories.to_vec();
        }
        sleep(DOCKER_ROOT_RETRY_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_suit_tiny_and_huge_disks() {
        for (free, size, expected) in [
            (20, 60, FillLevel::Normal),
            (14, 60, FillLevel::NearlyFull),
            (0, 60, FillLevel::Full),
            (2_100, 20_000, FillLevel::Normal),
            (1_900, 20_000, FillLevel::NearlyFull),
            (100, 20_000, FillLevel::Full),
            (50_000, 2_000_000, FillLevel::Normal),
            (1_000, 2_000_000, FillLevel::NearlyFull),
            (200, 2_000_000, FillLevel::Full),
        ] {
            assert_eq!(
                FillLevel::classify(free * MIB, size * MIB, FillLevel::Normal),
                expected,
                "{free} of {size}"
            );
        }
    }

    #[test]
    fn disk_at_a_limit_keeps_its_level() {
        assert_eq!(
            FillLevel::classify(16 * MIB, 60 * MIB, FillLevel::NearlyFull),
            FillLevel::NearlyFull
        );
        assert_eq!(FillLevel::classify(20 * MIB, 60 * MIB, FillLevel::Full), FillLevel::Normal);
    }
}
