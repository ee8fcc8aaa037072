//! Unpacks snapshots into staged volumes, and keeps those that a move or a failover will need.
//!
//! Two files in the app's scratch directory describe the staged volumes, so that they outlast the
//! agent. One lists the volumes that may exist. The other lists the snapshots that they are known to
//! contain, and loses an entry before its volume changes.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raptor_api::{AgentError, VolumeDriver};
use raptor_model::AppName;
use raptor_planner::services::failover::warm::is_kept_warm;
use raptor_planner::services::restore::{RestoreMode, RestoreSnapshots, VolumeRestore};
use raptor_planner::services::volumes::staged_volume_name;
use raptor_sys::async_fs;
use raptor_sys::retry::{Backoff, Retryable as _};
use raptor_sys::sync::lock;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use crate::volumes::local::OwnVolumes;
use crate::volumes::restore::{Destination, check_replaceable, driver, unpack_into};
use crate::volumes::{VolumeContext, run_blocking_io, write_json};

/// How often the removal of abandoned staged volumes is attempted. After a boot, the Docker engine
/// may start later than the agent.
const CLEAN_UP_TRIES: usize = 30;

const CLEAN_UP_INTERVAL: Duration = Duration::from_secs(10);

/// How long the staged volumes of a move are kept after the last request from the move's source.
const STAGE_TIMEOUT: Duration = Duration::from_secs(3600);

/// Returns the name of the temporary volume into which the snapshot for `volume` is unpacked.
pub(crate) fn staging_volume_name(volume: &VolumeRestore) -> String {
    staged_volume_name(&volume.name)
}

/// Returns the path of the file that lists an app's staged volumes, so that the next agent finds
/// them after a crash.
pub(crate) fn staged_list_path(agent: &VolumeContext, app: &AppName) -> PathBuf {
    agent.copies.scratch(app).join("staged.json")
}

fn contents_path(agent: &VolumeContext, app: &AppName) -> PathBuf {
    agent.copies.scratch(app).join("staged-snapshots.json")
}

/// Reads a list from `path`. A missing or damaged file is an empty list, which only causes more work.
async fn read_list<T: DeserializeOwned + Default>(path: &Path) -> T {
    serde_json::from_slice(&async_fs::read(path).await.unwrap_or_default()).unwrap_or_default()
}

/// Returns whether a move to this member has staged volumes of `app`, and may still continue.
pub(crate) fn is_move_staged(agent: &VolumeContext, app: &AppName) -> bool {
    lock(&agent.copies.staged_moves).get(app).is_some_and(|at| at.elapsed() < STAGE_TIMEOUT)
}

/// The staged volumes of one app. The caller must hold the app's lock while this value exists.
pub(crate) struct StagedVolumes<'a> {
    agent: &'a VolumeContext,
    own: &'a OwnVolumes,
    app: &'a AppName,
    /// The driver and the name of each staged volume that may exist.
    volumes: BTreeSet<(VolumeDriver, String)>,
    /// The snapshots that the staged volumes contain, complete and unmodified.
    contents: Vec<VolumeRestore>,
}

impl<'a> StagedVolumes<'a> {
    pub(crate) async fn read(
        agent: &'a VolumeContext,
        own: &'a OwnVolumes,
        app: &'a AppName,
    ) -> Self {
        let volumes = read_list(&staged_list_path(agent, app)).await;
        let contents = read_list(&contents_path(agent, app)).await;
        Self { agent, own, app, volumes, contents }
    }

    /// Returns the id of the snapshot that was last unpacked for `volume` from the same repository,
    /// if there is one.
    pub(crate) fn snapshot_of(&self, volume: &VolumeRestore) -> Option<&str> {
        // A task could have planted links in the staged volume, through which root would write.
        if self.own.are_open_to_tasks(driver(volume)) {
            return None;
        }
        let earlier = self.contents.iter().find(|earlier| {
            earlier.name == volume.name
                && earlier.source == volume.source
                && earlier.is_container == volume.is_container
                && earlier.repository == volume.repository
                && earlier.holder == volume.holder
        })?;
        Some(&earlier.snapshot)
    }

    /// Returns whether the staged volume for `volume` exists.
    pub(crate) async fn exists(&self, volume: &VolumeRestore) -> Result<bool, AgentError> {
        Ok(self.own.locate_files(driver(volume), &staging_volume_name(volume)).await?.is_some())
    }

    /// Unpacks the snapshot for `volume` beside that volume, and returns warnings. No task stops, and
    /// no volume that is in use changes. With `spares_reserve`, the disk's reserve stays free.
    pub(crate) async fn unpack(
        &mut self,
        request: &RestoreSnapshots,
        volume: &VolumeRestore,
        spares_reserve: bool,
    ) -> Result<Vec<String>, AgentError> {
        let base = self.snapshot_of(volume).map(str::to_owned);
        self.retain_contents(|known| known.name != volume.name).await?;
        if self.volumes.insert((driver(volume), staging_volume_name(volume))) {
            write_json(staged_list_path(self.agent, self.app), self.volumes.clone()).await?;
        }

        let mut unpacked = self.unpack_over(request, volume, base.clone(), spares_reserve).await;
        if unpacked.is_err() && base.is_some() {
            unpacked = self.unpack_over(request, volume, None, spares_reserve).await;
        }
        let warnings = unpacked?;

        // In the other modes, the staged volume is about to be exchanged.
        if request.mode == RestoreMode::Stage {
            self.contents.push(volume.clone());
            write_json(contents_path(self.agent, self.app), self.contents.clone()).await?;
        }
        Ok(warnings)
    }

    /// Brings the staged volume from the snapshot `base` to the snapshot for `volume`. Without a
    /// base, it starts from an empty volume.
    async fn unpack_over(
        &self,
        request: &RestoreSnapshots,
        volume: &VolumeRestore,
        base: Option<String>,
        spares_reserve: bool,
    ) -> Result<Vec<String>, AgentError> {
        let own = self.own;
        let driver = driver(volume);
        let staged = staging_volume_name(volume);
        if base.is_none() {
            if own.locate_files(driver, &staged).await?.is_some() {
                own.remove(driver, &staged).await?;
            }
            own.create(driver, &staged).await?;
        }
        let directory = own.directory_of(driver, &staged).await?;
        check_replaceable(own, volume, &directory).await?;

        if base.as_ref() == Some(&volume.snapshot) {
            return Ok(Vec::new());
        }
        let destination = Destination { directory, base, spares_reserve };
        unpack_into(self.agent, request, volume, destination).await
    }

    async fn retain_contents(
        &mut self,
        is_kept: impl Fn(&VolumeRestore) -> bool,
    ) -> Result<(), AgentError> {
        if self.contents.iter().all(&is_kept) {
            return Ok(());
        }
        self.contents.retain(is_kept);
        let path = contents_path(self.agent, self.app);
        // Removing the file works even on a full disk.
        if self.contents.is_empty() && async_fs::remove_file(&path).await.is_ok() {
            let directory = self.agent.copies.scratch(self.app);
            let sync = move || std::fs::File::open(directory)?.sync_all();
            return run_blocking_io(sync).await;
        }
        write_json(path, self.contents.clone()).await
    }

    /// Removes the staged volumes that neither a move nor a failover needs. Returns `false` if
    /// something could not be removed. `volume ls` shows such a volume.
    pub(crate) async fn remove_unneeded(&mut self) -> bool {
        let own = self.own;
        let app = self.app;
        let is_moving = is_move_staged(self.agent, app);
        let is_needed = |volume: &VolumeRestore| {
            is_moving
                || own.apps.get(app).is_some_and(|record| is_kept_warm(record, own.me, volume))
        };
        self.remove_unless(is_needed).await
    }

    /// Removes the staged volumes, except those with a known snapshot that `is_needed` accepts.
    pub(crate) async fn remove_unless(
        &mut self,
        is_needed: impl Fn(&VolumeRestore) -> bool,
    ) -> bool {
        if self.retain_contents(is_needed).await.is_err() {
            return false;
        }

        let needed =
            self.contents.iter().map(|volume| (driver(volume), staging_volume_name(volume)));
        let mut left: BTreeSet<_> = needed.collect();
        let mut are_gone = true;
        for (driver, name) in &self.volumes - &left {
            if self.own.remove(driver, &name).await.is_err()
                && !matches!(self.own.locate_files(driver, &name).await, Ok(None))
            {
                are_gone = false;
                left.insert((driver, name));
            }
        }

        let list = staged_list_path(self.agent, self.app);
        let is_saved = if left.is_empty() {
            !list.exists() || async_fs::remove_file(&list).await.is_ok()
        } else {
            left == self.volumes || write_json(list, left.clone()).await.is_ok()
        };
        self.volumes = left;
        are_gone && is_saved
    }
}

/// Removes the staged volumes of `app` that nothing needs any more, for example because the previous
/// agent or the source of a move has died.
pub(crate) async fn remove_staged_volumes(agent: VolumeContext, app: AppName) {
    let list = staged_list_path(&agent, &app);
    let attempt = || async {
        if !list.exists() {
            return Ok(());
        }
        let _app_lock = agent.copies.work.lock(&app).await;
        let own = OwnVolumes::of(&agent);
        let are_gone = StagedVolumes::read(&agent, &own, &app).await.remove_unneeded().await;
        if are_gone { Ok(()) } else { Err(()) }
    };
    let delays = Backoff::constant(CLEAN_UP_INTERVAL).delays().take(CLEAN_UP_TRIES - 1);
    let _ = attempt.retry(delays).await;
}

/// Records that a move has staged volumes of `app`. The returned future removes them after
/// [`STAGE_TIMEOUT`], unless the move has used them again. Its source may die without asking for that.
pub(super) fn keep_for_move(
    agent: &VolumeContext,
    app: &AppName,
) -> impl Future<Output = ()> + use<> {
    lock(&agent.copies.staged_moves).insert(app.clone(), Instant::now());
    let agent = agent.clone();
    let app = app.clone();
    async move {
        sleep(STAGE_TIMEOUT).await;
        lock(&agent.copies.staged_moves).retain(|_, at| at.elapsed() < STAGE_TIMEOUT);
        remove_staged_volumes(agent, app).await;
    }
}
