//! Keeps the volumes that a move has unpacked in advance.

use std::path::{Path, PathBuf};
use std::time::Duration;

use raptor_api::snapshots::VolumeRestoreResult;
use raptor_api::{AgentError, VolumeDriver};
use raptor_model::AppName;
use raptor_planner::services::restore::{RestoreMode, RestoreSnapshots, VolumeRestore};
use raptor_sys::async_fs;
use raptor_sys::retry::{Backoff, Retryable as _};
use raptor_sys::sync::lock;
use tokio::time::{Instant, sleep};

use crate::volumes::local::OwnVolumes;
use crate::volumes::restore::{driver, remove_unused, unpack};
use crate::volumes::{VolumeContext, write_json};

/// How often the removal of abandoned staged volumes is attempted. After a boot, the Docker engine
/// may start later than the agent.
const CLEAN_UP_TRIES: usize = 30;

const CLEAN_UP_INTERVAL: Duration = Duration::from_secs(10);

/// How long the staged volumes of a move are kept after the last request from the move's source.
const STAGE_TIMEOUT: Duration = Duration::from_secs(3600);

/// The snapshots that an app's staged volumes contain, complete and unmodified, and when they were
/// unpacked.
pub(crate) struct StagedSnapshots {
    pub(super) volumes: Vec<VolumeRestore>,
    pub(super) at: Instant,
}

impl StagedSnapshots {
    /// Returns the id of the snapshot that was last unpacked for `volume` from the same repository,
    /// if there is one.
    pub(super) fn snapshot_of(&self, volume: &VolumeRestore) -> Option<String> {
        let earlier = self.volumes.iter().find(|earlier| {
            staging_volume_name(earlier) == staging_volume_name(volume)
                && earlier.is_container == volume.is_container
                && earlier.repository == volume.repository
                && earlier.holder == volume.holder
        })?;
        Some(earlier.snapshot.clone())
    }
}

/// Returns the name of the temporary volume into which the snapshot for `volume` is unpacked.
pub(crate) fn staging_volume_name(volume: &VolumeRestore) -> String {
    format!("{}.raptor-unpacking", volume.name)
}

/// Returns the path of the file that lists an app's staged volumes, so that the next agent finds
/// them after a crash.
pub(crate) fn staged_list_path(agent: &VolumeContext, app: &AppName) -> PathBuf {
    agent.copies.scratch(app).join("staged.json")
}

async fn write_staged_list(
    agent: &VolumeContext,
    request: &RestoreSnapshots,
) -> Result<(), AgentError> {
    let volumes: Vec<_> = request
        .volumes
        .iter()
        .map(|volume| (driver(volume), staging_volume_name(volume)))
        .collect();
    write_json(staged_list_path(agent, &request.app), volumes).await
}

/// Removes the staged volumes that the file `list` names, and then that file. The caller must hold
/// the app's lock. Returns `false` if something could not be removed. `volume ls` shows such a
/// volume.
pub(super) async fn remove_staged(own: &OwnVolumes, list: &Path) -> bool {
    let json = async_fs::read(list).await.unwrap_or_default();
    let volumes: Vec<(VolumeDriver, String)> = serde_json::from_slice(&json).unwrap_or_default();
    let mut are_gone = true;
    for (driver, name) in volumes {
        are_gone &= own.remove(driver, &name).await.is_ok()
            || matches!(own.locate_files(driver, &name).await, Ok(None));
    }
    are_gone && async_fs::remove_file(list).await.is_ok()
}

/// Removes the staged volumes of `app` that were left behind when the previous agent or the source
/// of a move died.
pub(crate) async fn remove_staged_volumes(agent: VolumeContext, app: AppName) {
    let list = staged_list_path(&agent, &app);
    let attempt = || async {
        if !list.exists() {
            return Ok(());
        }
        let _app_lock = agent.copies.work.lock(&app).await;
        if lock(&agent.copies.staged).contains_key(&app) {
            return Ok(());
        }
        let own = OwnVolumes::of(&agent);
        if remove_staged(&own, &list).await { Ok(()) } else { Err(()) }
    };
    let delays = Backoff::constant(CLEAN_UP_INTERVAL).delays().take(CLEAN_UP_TRIES - 1);
    let _ = attempt.retry(delays).await;
}

/// Unpacks each snapshot beside its volume. No task stops, and no volume that is in use changes.
pub(super) async fn stage(
    agent: &VolumeContext,
    own: &OwnVolumes,
    request: &RestoreSnapshots,
    earlier: Option<&StagedSnapshots>,
    restored: &mut VolumeRestoreResult,
) -> Result<(), AgentError> {
    if earlier.is_none() {
        remove_staged(own, &staged_list_path(agent, &request.app)).await;
        if request.mode == RestoreMode::Stage {
            remove_unused(agent, own, request, restored).await?;
        }
        write_staged_list(agent, request).await?;
    }

    for volume in &request.volumes {
        let base = earlier.and_then(|earlier| earlier.snapshot_of(volume));
        let mut unpacked = unpack(agent, own, request, volume, base.clone()).await;
        if unpacked.is_err() && base.is_some() {
            unpacked = unpack(agent, own, request, volume, None).await;
        }
        restored.warnings.extend(unpacked?);
    }
    Ok(())
}

/// Waits for [`STAGE_TIMEOUT`], and then removes the app's staged volumes unless the move has used
/// them again. The source of a move may die without asking for that.
pub(super) async fn expire(agent: VolumeContext, app: AppName) {
    sleep(STAGE_TIMEOUT).await;
    lock(&agent.copies.staged).retain(|_, staged| staged.at.elapsed() < STAGE_TIMEOUT);
    remove_staged_volumes(agent, app).await;
}
