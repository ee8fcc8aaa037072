//! Keeps the engine from starting a container after a boot, before what it depends on is there, or before
//! this member knows that it still owns the container's volumes.
//!
//! Docker has no restart policy for "when it ends, but not at a boot". So such a container mounts an empty
//! file that lives in memory. After a boot the file is gone, the engine's start fails, and the container
//! waits until raptor has made the file again and resumes it. While the machine is up, the engine restarts
//! it as usual, also without the agent.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use raptor_model::TaskSpec;
use raptor_model::service::{RestartCondition, Runtime};
use raptor_runtime::{BOOT_MARKER, BOOT_MARKER_PREFIX};
use raptor_sys::memory_folder::is_tmpfs;
use raptor_sys::pinned_mounts::PINS_DIRECTORY;
use rustix::process::geteuid;
use serde::{Deserialize, Serialize};

use crate::process::file_job::FileJob;
use crate::process::program::is_systemd_unit;

/// The option of `docker create` that makes a container wait at a boot. None if it needs not wait, or if
/// the file cannot be made.
pub(super) async fn option(spec: &TaskSpec, is_job: bool) -> Option<String> {
    let service = &spec.service;
    // With an SELinux label, the engine would replace a missing pin with an empty directory.
    let has_pins = spec.carried.values().any(|path| path.starts_with(PINS_DIRECTORY));
    let waits = (is_job || !service.depends_on.is_empty() || service.has_own_volume() || has_pins)
        && service.runtime != Runtime::Process
        && service.restart.condition != RestartCondition::Never;
    if !waits {
        return None;
    }
    let source = ensure().await?;
    Some(format!("--mount=type=bind,source={},target={BOOT_MARKER},readonly", source.display()))
}

/// In its sandbox the agent sees `/run`, but cannot write there.
pub(super) async fn ensure() -> Option<PathBuf> {
    if !is_systemd_unit() || path_in(Path::new("/run")).exists() {
        return create();
    }
    CreateBootMarker.run().await.unwrap_or_else(|error| {
        tracing::warn!(%error, "a container may not wait for its dependencies at a boot");
        None
    })
}

fn path_in(folder: &Path) -> PathBuf {
    folder.join(format!("{BOOT_MARKER_PREFIX}-{}", geteuid().as_raw()))
}

/// All members of a user share the file. `/run` comes first, because other users cannot write there.
fn create() -> Option<PathBuf> {
    let user = geteuid().as_raw();
    let in_memory = ["/run", "/dev/shm"].into_iter().map(Path::new).filter(|it| is_tmpfs(it));
    in_memory.map(path_in).find(|path| {
        // It is there already for all tasks but the first.
        let _ = OpenOptions::new().write(true).create_new(true).open(path);
        fs::symlink_metadata(path).is_ok_and(|file| file.is_file() && file.uid() == user)
    })
}

/// Creates the boot marker, and returns its path.
#[derive(Serialize, Deserialize)]
pub(crate) struct CreateBootMarker;

impl FileJob for CreateBootMarker {
    const NAME: &'static str = "create-boot-marker";
    type Output = Option<PathBuf>;

    fn perform(self) -> anyhow::Result<Self::Output> {
        Ok(create())
    }
}
