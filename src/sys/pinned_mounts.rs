//! Gives a file that a task can replace a second path that no task can change.
//!
//! A container engine resolves the source of a bind mount at every start, and follows links. A pin
//! is a bind mount of a file that was opened without following any link, so the engine can resolve
//! it safely at any time. The kubelet does the same for `subPath`, since CVE-2017-1002101.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use ring::digest::{SHA256, digest};
use rustix::fs::CWD;
use serde::{Deserialize, Serialize};

use crate::os;
use crate::untrusted_files::{locate_below, proc_fd_path};

/// The directory that holds the protective bind mounts (pins) of all members on this host. It is
/// outside raptor's home directories, so that deleting one of those never descends into a mounted
/// directory. `uninstall.sh` knows this layout too.
pub const PINS_DIRECTORY: &str = "/run/raptor-mounts";

/// The subdirectory in which the pins appear once all of them are mounted. Until then the engine
/// fails to start the container, instead of starting it on an empty directory.
const READY: &str = "ready";

/// The pins of one task: bind mounts that give the sources of its mounts a path that no task can
/// replace with a link. They last until they are removed or the host reboots.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct MountPins {
    directory: PathBuf,
}

impl MountPins {
    /// Returns a handle for the pins of `task`, which belongs to the agent in `home`. The pins need
    /// not exist.
    pub fn of_task(home: &Path, task: &str) -> Self {
        Self { directory: Path::new(PINS_DIRECTORY).join(format!("{}{task}", name_prefix(home))) }
    }

    /// Finds the pins of all tasks of the agent in `home`.
    pub fn of_home(home: &Path) -> Vec<Self> {
        let prefix = name_prefix(home);
        let entries = fs::read_dir(PINS_DIRECTORY).into_iter().flatten().flatten();
        entries
            .filter(|entry| entry.file_name().as_bytes().starts_with(prefix.as_bytes()))
            .map(|entry| Self { directory: entry.path() })
            .collect()
    }

    /// Returns the directory that contains this task's pins.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns whether the directory of the pins exists.
    pub fn exist(&self) -> bool {
        self.directory.exists()
    }

    /// Returns the safe path of the source that was at `index` in the call of [`Self::create`].
    pub fn pinned_path(&self, index: usize) -> PathBuf {
        self.directory.join(READY).join(index.to_string())
    }

    /// Pins the files that are currently at the real paths `sources`, and replaces any earlier pins
    /// of the task.
    ///
    /// # Errors
    ///
    /// Fails if a source is missing or leads through a link, or if this process may not mount.
    pub fn create(&self, sources: &[PathBuf]) -> io::Result<()> {
        let files =
            sources.iter().map(|source| locate(source)).collect::<io::Result<Vec<File>>>()?;
        self.unmount()?;

        DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
        os::mount_tmpfs(&self.directory)?;
        let staging = self.directory.join("new");
        fs::create_dir(&staging)?;

        for (index, file) in files.iter().enumerate() {
            let mount_point = staging.join(index.to_string());
            if file.metadata()?.is_dir() {
                fs::create_dir(&mount_point)?;
            } else {
                File::create_new(&mount_point)?;
            }
            os::mount_bind(&proc_fd_path(file), &mount_point)?;
        }
        fs::rename(staging, self.directory.join(READY))
    }

    /// Removes the pins, if there are any. The pinned files stay, and so do the mounts of a running
    /// container.
    ///
    /// # Errors
    ///
    /// Fails if this process may not unmount.
    pub fn remove(&self) -> io::Result<()> {
        if !self.exist() {
            return Ok(());
        }
        self.unmount()?;
        fs::remove_dir(&self.directory)
    }

    fn unmount(&self) -> io::Result<()> {
        if os::is_mount_point(CWD, self.directory.as_os_str()) {
            os::unmount_tree(&self.directory)?;
        }
        Ok(())
    }
}

/// Opens a handle for the absolute path `source`, without following any link.
fn locate(source: &Path) -> io::Result<File> {
    let located = locate_below(File::open("/")?, source.strip_prefix("/").unwrap_or(source));
    located.map_err(|error| io::Error::other(format!("{}: {error}", source.display())))
}

/// Returns the prefix that distinguishes the pins of the agent in `home` from those of other
/// agents.
fn name_prefix(home: &Path) -> String {
    let hash = digest(&SHA256, home.as_os_str().as_bytes());
    format!("{}.", HEXLOWER.encode(&hash.as_ref()[..8]))
}
