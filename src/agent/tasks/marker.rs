//! Records unfinished work on a task as an empty file, so that the next agent can finish it.

use std::fs;
use std::path::PathBuf;

use raptor_machines::config::Home;
use raptor_model::TaskId;

/// A kind of unfinished work.
#[derive(Debug, Clone, Copy)]
pub(super) enum TaskMarker {
    /// The task is being stopped. Without the marker, a server that exits with status 0 on its stop
    /// signal would look like a finished job, and stay down.
    Stopping,
    /// The `post_start` commands have not succeeded yet, so the task must not count as ready.
    PostStart,
}

impl TaskMarker {
    pub(super) const ALL: [Self; 2] = [Self::Stopping, Self::PostStart];

    fn directory(self, home: &Home) -> PathBuf {
        home.services_directory().join(match self {
            Self::Stopping => "stopping",
            Self::PostStart => "post-start",
        })
    }

    /// Sets the marker if possible. A full disk must not keep a task from starting or stopping.
    pub(super) fn set(self, home: &Home, id: &TaskId) {
        let directory = self.directory(home);
        let _ = fs::create_dir_all(&directory);
        let _ = fs::write(directory.join(id.to_string()), "");
    }

    pub(super) fn clear(self, home: &Home, id: &TaskId) {
        // Most tasks have no marker.
        let _ = fs::remove_file(self.directory(home).join(id.to_string()));
    }

    pub(super) fn is_set(self, home: &Home, id: &TaskId) -> bool {
        self.directory(home).join(id.to_string()).exists()
    }
}
