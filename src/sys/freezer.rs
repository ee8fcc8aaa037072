//! Pauses a container through the kernel's cgroup freezer, with cgroup v1 or v2.
//!
//! `docker pause` does the same, but if an `exec` starts at that moment, the engine keeps the
//! container's lock while it waits for the frozen process. Then `docker unpause` hangs for ever
//! (seen with Docker 20.10).

use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};

const ROOT: &str = "/sys/fs/cgroup";

/// How many levels of cgroups are searched. Rootless engines under systemd put their containers six
/// levels down.
const DEPTH_MAX: usize = 8;

/// The freezer of one container, identified by the directory of its cgroup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Freezer(PathBuf);

impl Freezer {
    /// Finds the cgroup of the container with the full id `id`. Engines name the cgroup `ID` or
    /// `docker-ID.scope`.
    pub fn of_container(id: &str) -> Option<Self> {
        let is_container = |directory: &&PathBuf| {
            let name = directory.file_name().unwrap_or_default().to_string_lossy();
            // Podman's monitor process has a separate cgroup, whose name also contains the id.
            name.contains(id) && !name.contains("conmon")
        };

        let v1 = Path::new(ROOT).join("freezer");
        let mut level = vec![if v1.exists() { v1 } else { ROOT.into() }];
        for _ in 0..DEPTH_MAX {
            let entries = level.iter().flat_map(fs::read_dir).flatten().flatten();
            let directories =
                entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
            level = directories.map(|entry| entry.path()).collect();
            if let Some(found) = level.iter().find(is_container) {
                return Some(Self(found.clone()));
            }
        }
        None
    }

    /// Starts to freeze or thaw the container, without waiting for the result. With cgroup v1,
    /// processes that have just started need another call.
    ///
    /// # Errors
    ///
    /// Fails if the cgroup is gone, or if this process may not write to it.
    pub fn set_frozen(&self, is_frozen: bool) -> io::Result<()> {
        let v1_state = self.0.join("freezer.state");
        if v1_state.exists() {
            fs::write(v1_state, if is_frozen { "FROZEN" } else { "THAWED" })
        } else {
            fs::write(self.0.join("cgroup.freeze"), if is_frozen { "1" } else { "0" })
        }
    }

    /// Returns whether all processes of the container have come to a halt.
    pub fn is_frozen(&self) -> bool {
        let has = |file: &str, wanted: &str| {
            fs::read_to_string(self.0.join(file))
                .is_ok_and(|text| text.lines().any(|line| line == wanted))
        };
        has("freezer.state", "FROZEN") || has("cgroup.events", "frozen 1")
    }

    /// Returns whether the freezer of cgroup v1 is still waiting for a process. Unlike the freezer
    /// of v2, it may wait for ever.
    pub fn may_be_stuck(&self) -> bool {
        self.0.join("freezer.state").exists() && !self.is_frozen()
    }

    /// Returns the ids of the container's processes, including those in nested cgroups.
    ///
    /// # Errors
    ///
    /// Fails if a cgroup cannot be read, for example because the container has exited.
    pub fn processes(&self) -> io::Result<Vec<i32>> {
        let mut processes = Vec::new();
        let mut groups = vec![self.0.clone()];
        while let Some(group) = groups.pop() {
            for line in fs::read_to_string(group.join("cgroup.procs"))?.lines() {
                processes.push(line.parse().map_err(io::Error::other)?);
            }
            for entry in fs::read_dir(&group)? {
                let entry = entry?;
                if entry.file_type()?.is_dir() {
                    groups.push(entry.path());
                }
            }
        }
        Ok(processes)
    }

    /// Returns whether the cgroup no longer exists, because the container has exited.
    pub fn is_gone(&self) -> bool {
        !self.0.exists()
    }
}
