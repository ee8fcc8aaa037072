//! Watches the room on the disks with raptor's home and with Docker's data.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use raptor_sys::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use crate::AgentContext;
use crate::core::problems::Subsystem;
use crate::handle::Fact;
use crate::services::file_work::FileWork;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How often an engine is looked for, until there is one.
const SEARCH_INTERVAL: Duration = Duration::from_secs(60);

/// How often a disk is checked that the agent's sandbox hides, as below `/home`. Each check costs a process.
const HIDDEN_INTERVAL: Duration = Duration::from_secs(60);

/// Younger layers may be on their way to or from another machine.
const TRANSFER_TIME: Duration = Duration::from_secs(10 * 60);

const MIB: u64 = 1 << 20;

/// With fewer, a change of the document cannot be written.
const FREE_FILES_MIN: u64 = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fill {
    Roomy,
    NearlyFull,
    Full,
}

impl Fill {
    /// A tenth suits most disks, but is too late on a tiny one and too early on a huge one. A level is left
    /// later than it is reached, because each change goes to all members.
    fn of((free, size): (u64, u64), before: Self) -> Self {
        let low = (size / 10).clamp(32 * MIB, 20 * 1024 * MIB).min(size / 4);
        let is_below = |limit: u64, level: Self| {
            free < if before >= level { limit + limit / 4 } else { limit }
        };
        if is_below((low / 16).min(256 * MIB), Self::Full) {
            Self::Full
        } else if is_below(low, Self::NearlyFull) {
            Self::NearlyFull
        } else {
            Self::Roomy
        }
    }
}

/// The free bytes and the size of the disk with `path`. None if this user cannot see it.
pub(crate) async fn space(path: &Path) -> Option<(u64, u64)> {
    let path = path.to_owned();
    spawn_blocking(move || read_space(&path)).await.ok()?
}

pub(crate) fn read_space(path: &Path) -> Option<(u64, u64)> {
    let disk = raptor_sys::disk::space(path)?;
    let has_no_files_left = disk.free_files.is_some_and(|files| files < FREE_FILES_MIN);
    let free = if has_no_files_left { 0 } else { disk.free_bytes };
    (disk.total_bytes > 0).then_some((free, disk.total_bytes))
}

async fn measure(path: &Path, before: Fill) -> Fill {
    space(path).await.map_or(Fill::Roomy, |space| Fill::of(space, before))
}

pub(crate) async fn run(agent: AgentContext, home: PathBuf) {
    let docker_root = OnceLock::<PathBuf>::new();
    let search = async {
        sleep(CHECK_INTERVAL).await;
        loop {
            if let Some(root) = agent.images().docker_root().await {
                docker_root.get_or_init(|| root);
                return;
            }
            sleep(SEARCH_INTERVAL).await;
        }
    };
    tokio::join!(search, watch(&agent, &home, &docker_root));
}

async fn watch(agent: &AgentContext, home: &Path, docker_root: &OnceLock<PathBuf>) {
    let (mut own, mut docker) = (Fill::Roomy, Fill::Roomy);
    let (mut hidden, mut next_look) = (None, Instant::now());
    loop {
        match measure(home, own).await {
            Fill::Roomy => {}
            Fill::NearlyFull => agent.images().free_layers(&[], TRANSFER_TIME),
            Fill::Full => agent.images().free_layers(&[], CHECK_INTERVAL),
        }
        let before = (own, docker);
        own = measure(home, own).await;
        if let Some(root) = docker_root.get() {
            let seen = space(root).await;
            if seen.is_none() && Instant::now() >= next_look {
                next_look = Instant::now() + HIDDEN_INTERVAL;
                hidden = FileWork::Space(root.clone()).run().await.unwrap_or(hidden);
            }
            docker = seen.or(hidden).map_or(Fill::Roomy, |space| Fill::of(space, docker));
        }
        if (own, docker) != before {
            let place = if own >= docker { "raptor's home" } else { "Docker's data" };
            for (subsystem, is_so) in [
                (Subsystem::FullDisk, own == Fill::Full),
                (Subsystem::FullDockerDisk, docker == Fill::Full && own != Fill::Full),
                (Subsystem::LowDisk, own.max(docker) == Fill::NearlyFull),
            ] {
                let problem = is_so.then(|| place.to_owned());
                // It fails only if the agent stops.
                let _ = agent.handle().set_fact(Fact::Problem(subsystem, problem)).await;
            }
        }
        sleep(CHECK_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_suit_tiny_and_huge_disks() {
        for (free, size, expected) in [
            (20, 60, Fill::Roomy),
            (14, 60, Fill::NearlyFull),
            (0, 60, Fill::Full),
            (2_100, 20_000, Fill::Roomy),
            (1_900, 20_000, Fill::NearlyFull),
            (100, 20_000, Fill::Full),
            (50_000, 2_000_000, Fill::Roomy),
            (1_000, 2_000_000, Fill::NearlyFull),
            (200, 2_000_000, Fill::Full),
        ] {
            assert_eq!(
                Fill::of((free * MIB, size * MIB), Fill::Roomy),
                expected,
                "{free} of {size}"
            );
        }
    }

    #[test]
    fn disk_at_a_limit_keeps_its_level() {
        assert_eq!(Fill::of((16 * MIB, 60 * MIB), Fill::NearlyFull), Fill::NearlyFull);
        assert_eq!(Fill::of((20 * MIB, 60 * MIB), Fill::Full), Fill::Roomy);
    }
}
