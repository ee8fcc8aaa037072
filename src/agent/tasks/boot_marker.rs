//! Prevents Docker from starting a container after a reboot before its dependencies run, or before
//! this member knows that it still owns the container's volumes.
//!
//! Docker has no restart policy for "restart on exit, but not at boot". Such a container therefore
//! mounts the boot marker, an empty file on a tmpfs. After a reboot the file is gone, so Docker
//! fails to start the container until raptor has recreated the file and resumes the container.
//! While the machine is up, Docker restarts the container as usual, even if the agent is not
//! running.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use raptor_machines::program::is_systemd_unit;
use raptor_model::TaskSpec;
use raptor_model::service::{RestartCondition, Runtime};
use raptor_runtime::{BOOT_MARKER, BOOT_MARKER_PREFIX};
use raptor_sys::memory_directory::is_tmpfs;
use raptor_sys::pinned_mounts::PINS_DIRECTORY;
use rustix::process::geteuid;
use serde::{Deserialize, Serialize};

use crate::process::file_job::FileJob;

/// Returns the `docker create` option that mounts the boot marker. Returns `None` if the container
/// may start at boot, or if the marker cannot be created.
pub(super) async fn mount_option(spec: &TaskSpec, is_job: bool) -> Option<String> {
    let service = &spec.service;
    // With an SELinux label, the engine would replace a missing pin with an empty directory.
    let has_pins = spec.carried.values().any(|path| path.starts_with(PINS_DIRECTORY));
    let must_wait =
        (is_job || !service.depends_on.is_empty() || service.has_recoverable_data() || has_pins)
            && service.runtime != Runtime::Process
            && service.restart.condition != RestartCondition::Never;
    if !must_wait {
        return None;
    }

    let source = ensure().await?;
    Some(format!("--mount=type=bind,source={},target={BOOT_MARKER},readonly", source.display()))
}

/// Creates the boot marker if it is missing, and returns its path. Returns `None` if it cannot be
/// created.
pub(super) async fn ensure() -> Option<PathBuf> {
    // The agent's systemd sandbox can read `/run`, but cannot write there.
    if !is_systemd_unit() || marker_path(Path::new("/run")).exists() {
        return create();
    }
    CreateBootMarker.run().await.unwrap_or_else(|error| {
        tracing::warn!(%error, "a container may not wait for its dependencies at a boot");
        None
    })
}

fn marker_path(directory: &Path) -> PathBuf {
    directory.join(format!("{BOOT_MARKER_PREFIX}-{}", geteuid().as_raw()))
}

/// Creates the boot marker on the first tmpfs that allows it, and returns its path.
///
/// All members that run as the same user share the file. `/run` is preferred, because other users
/// cannot write there.
fn create() -> Option<PathBuf> {
    let user = geteuid().as_raw();
    let in_memory =
        ["/run", "/dev/shm"].into_iter().map(Path::new).filter(|directory| is_tmpfs(directory));
    in_memory.map(marker_path).find(|path| {
        // Creation fails if the file exists, as it does for every task but the first.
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
