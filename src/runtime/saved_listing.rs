//! Saves a runtime's last listing of tasks, so that the next agent knows them before the runtime
//! responds.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use raptor_model::{Health, TaskStatus};
use raptor_sys::files::create_private;
use raptor_sys::process::boot_id;

use crate::RuntimeKind;

/// Returns the file in the `services` directory that stores a runtime's last listing.
pub fn listing_file(services: &Path, kind: RuntimeKind) -> PathBuf {
    services.join(format!("listing-{kind:?}.json").to_lowercase())
}

/// Reads the tasks that the previous agent saw. After a reboot they still hold their ids and
/// volumes, but they are not known to be ready, and the runtime may have given their addresses to
/// other tasks.
pub fn load_listing(file: &Path) -> Vec<TaskStatus> {
    read_listing(file).1
}

/// Returns the id of the boot during which the listing was saved, and [`load_listing`]'s result.
pub fn read_listing(file: &Path) -> (String, Vec<TaskStatus>) {
    let (boot, mut tasks): (String, Vec<TaskStatus>) =
        serde_json::from_slice(&fs::read(file).unwrap_or_default()).unwrap_or_default();
    if boot != boot_id() {
        for task in &mut tasks {
            task.health = Health::Starting;
            task.addresses.clear();
        }
    }
    (boot, tasks)
}

/// Saves a listing for the next agent. The file is not synced, because no task survives a power
/// failure anyway. It is private, because process tasks can reach its directory.
/// Saves `tasks` with the id of this boot. A failure only delays the next agent.
pub fn save_listing(file: &Path, tasks: &[TaskStatus]) {
    let staging = file.with_extension("new");
    let content = serde_json::to_vec(&(boot_id(), tasks)).unwrap_or_default();
    let written = create_private(&staging).and_then(|mut staged| staged.write_all(&content));
    if let Err(error) = written.and_then(|()| fs::rename(&staging, file)) {
        tracing::debug!(%error, "the next agent must wait for the runtime to know its tasks");
    }
}
