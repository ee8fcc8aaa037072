//! Pauses a container through the kernel's freezer, of control groups v1 or v2.
//!
//! `docker pause` does the same, but if an `exec` starts at that moment, the engine keeps the container's
//! lock while it waits for the frozen process. Then `docker unpause` hangs for ever (seen with Docker 20.10).

use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};

const ROOT: &str = "/sys/fs/cgroup";

/// Rootless engines under systemd have theirs six folders down.
const DEPTH_MAX: usize = 8;

/// The folder of a control group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Freezer(PathBuf);

impl Freezer {
    /// Engines name a container's group after its full id: `ID`, or `docker-ID.scope`.
    pub fn of_container(id: &str) -> Option<Self> {
        let v1 = Path::new(ROOT).join("freezer");
        let mut level = vec![if v1.exists() { v1 } else { ROOT.into() }];
        let is_it = |folder: &&PathBuf| {
            let name = folder.file_name().unwrap_or_default().to_string_lossy();
            // Podman's monitor has a group of its own.
            name.contains(id) && !name.contains("conmon")
        };
        for _ in 0..DEPTH_MAX {
            let entries = level.iter().flat_map(fs::read_dir).flatten().flatten();
            let folders = entries.filter(|entry| entry.file_type().is_ok_and(|it| it.is_dir()));
            level = folders.map(|entry| entry.path()).collect();
            if let Some(found) = level.iter().find(is_it) {
                return Some(Self(found.clone()));
            }
        }
        None
    }

    /// Only begins to freeze. With v1, processes that have just started need another call.
    pub fn set_frozen(&self, is_frozen: bool) -> io::Result<()> {
        let (v1, v2) = if is_frozen { ("FROZEN", "1") } else { ("THAWED", "0") };
        let state = self.0.join("freezer.state");
        if state.exists() {
            fs::write(state, v1)
        } else {
            fs::write(self.0.join("cgroup.freeze"), v2)
        }
    }

    /// True when all its processes have come to a halt.
    pub fn is_frozen(&self) -> bool {
        let has = |file: &str, wanted: &str| {
            fs::read_to_string(self.0.join(file))
                .is_ok_and(|text| text.lines().any(|it| it == wanted))
        };
        has("freezer.state", "FROZEN") || has("cgroup.events", "frozen 1")
    }

    /// True while the freezer of v1 waits for a process. It may do so for ever; that of v2 does not.
    pub fn may_be_stuck(&self) -> bool {
        self.0.join("freezer.state").exists() && !self.is_frozen()
    }

    /// The ids of its processes, including those in nested groups.
    ///
    /// # Errors
    ///
    /// Fails if a group cannot be read, for example because its container has exited.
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

    /// True after its container has ended.
    pub fn is_gone(&self) -> bool {
        !self.0.exists()
    }
}
