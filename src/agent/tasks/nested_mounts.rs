//! Keeps Docker from following a symbolic link that a task has planted at the source of a mount
//! (`docs/internals/security.md`).
//!
//! Before a task is created, it claims the directories that it writes, and the directories through
//! which the engine finds its mounts. No directory may be claimed in both ways. A mount that
//! [`raptor_sys::pinned_mounts`] has pinned needs no claim, because the engine does not resolve its
//! path.

pub(crate) mod claims;
pub(crate) mod request;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use raptor_machines::config::Home;
use raptor_model::TaskId;
use raptor_sys::pinned_mounts::MountPins;
use serde::{Deserialize, Serialize};

use crate::process::file_job::{FileJob, FileJobError};
use crate::tasks::nested_mounts::claims::MountClaims;
use crate::tasks::task_directories::TaskDirectories;

#[derive(Debug, thiserror::Error)]
pub(crate) enum PinError {
    #[error("{0}")]
    UnreadableClaim(io::Error),
    #[error("cannot mount a path that a service can replace")]
    Mount(#[source] FileJobError),
}

/// Pins the mounts that the task's claim selects: bind-mounts each source at a path that no task
/// can replace with a link. The task must not be running. Returns each of these paths, keyed by the
/// mount's target.
pub(super) async fn pin_mounts(
    home: &Home,
    task: &TaskId,
) -> Result<BTreeMap<String, PathBuf>, PinError> {
    let pinned = match MountClaims::of(home).get(task).map_err(PinError::UnreadableClaim)? {
        Some(claim) if !claim.pinned.is_empty() => claim.pinned,
        _ => return Ok(BTreeMap::new()),
    };

    let pins = MountPins::of_task(home.root(), &task.to_string());
    let sources = pinned.values().cloned().collect();
    let work = PinMounts { home: home.root().to_owned(), pins: pins.clone(), sources };
    work.run().await.map_err(PinError::Mount)?;

    Ok(pinned
        .into_keys()
        .enumerate()
        .map(|(index, target)| (target, pins.pinned_path(index)))
        .collect())
}

/// Resolves `sources` and bind-mounts them as `pins`. This must run outside the agent's sandbox.
fn create_pins(home: &Path, pins: &MountPins, sources: &[PathBuf]) -> io::Result<()> {
    let known = TaskDirectories::load(home)?;
    let mut real_paths = Vec::new();
    for source in sources {
        real_paths.push(known.resolve(source)?.real);
    }
    pins.create(&real_paths)
}

/// Removes the mount claim and the pinned mounts of a task that no longer exists.
pub(super) async fn release_claim_and_pins(home: &Home, task: &TaskId) {
    MountClaims::of(home).remove(task);
    unpin_mounts(MountPins::of_task(home.root(), &task.to_string())).await;
}

pub(super) async fn unpin_mounts(pins: MountPins) {
    if pins.exist()
        && let Err(error) = UnpinMounts(pins.clone()).run().await
    {
        let directory = pins.directory().display();
        tracing::warn!(%error, %directory, "cannot unmount the paths of a removed task; the next boot does that");
    }
}

/// Mounts each source at a path that no task can replace.
#[derive(Serialize, Deserialize)]
pub(crate) struct PinMounts {
    home: PathBuf,
    pins: MountPins,
    sources: Vec<PathBuf>,
}

impl FileJob for PinMounts {
    const NAME: &'static str = "pin-mounts";
    type Output = ();

    fn perform(self) -> anyhow::Result<Self::Output> {
        Ok(create_pins(&self.home, &self.pins, &self.sources)?)
    }
}

/// Unmounts the paths that [`PinMounts`] has mounted for a task.
#[derive(Serialize, Deserialize)]
pub(crate) struct UnpinMounts(MountPins);

impl FileJob for UnpinMounts {
    const NAME: &'static str = "unpin-mounts";
    type Output = ();

    fn perform(self) -> anyhow::Result<Self::Output> {
        Ok(self.0.remove()?)
    }
}
