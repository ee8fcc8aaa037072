//! Tracks the directories of this host in which a task may have planted a symbolic link.
//!
//! Such a link could make root read, write or mount any file of the host. `raptor cp` and the check
//! of mounts therefore follow no link inside these directories, even after the task is gone.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Component, Path, PathBuf};

use raptor_machines::config::Home;
use raptor_model::nested_mounts::is_system_directory;
use raptor_sys::files::{outermost_home, write_atomic};
use raptor_sys::mount_table::MountTable;
use raptor_sys::pinned_mounts::PINS_DIRECTORY;
use raptor_sys::untrusted_files::{
    ResolvedPath, UntrustedPath, UntrustedPathError, locate_below, resolve_trusted_links,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The directories in which some tasks can plant links, as real paths.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteAccess {
    /// The directories that tasks have mounted writable.
    pub directories: BTreeSet<PathBuf>,
    /// The sources of read-only mounts that leave the file systems below them writable.
    pub read_only_sources: BTreeSet<PathBuf>,
}

impl WriteAccess {
    /// Returns every path under which a writable directory is visible, given the mounts in `table`.
    pub(crate) fn paths(&self, table: &MountTable) -> BTreeSet<PathBuf> {
        let mut directories = self.directories.clone();
        for source in &self.read_only_sources {
            directories.extend(table.writable_below(source));
        }

        let mut paths: BTreeSet<PathBuf> =
            directories.iter().flat_map(|directory| table.paths_exposing(directory)).collect();
        paths.extend(directories);
        paths.retain(|path| !is_system_directory(&path.to_string_lossy()));
        paths
    }

    pub(crate) fn add(&mut self, other: Self) {
        self.directories.extend(other.directories);
        self.read_only_sources.extend(other.read_only_sources);
    }
}

/// The volumes and files of all tasks, and the directories of the host that tasks have been allowed
/// to write.
#[derive(Debug, Clone, Default)]
pub struct TaskDirectories {
    /// The real paths of the writable directories, including the other paths at which they are
    /// mounted.
    written: BTreeSet<PathBuf>,
}

impl TaskDirectories {
    /// Loads the directories that tasks of the member in `home`, or of the `local` members beside
    /// it, could write.
    ///
    /// # Errors
    ///
    /// Fails if the list exists, but cannot be read.
    pub fn load(home: &Path) -> io::Result<Self> {
        Ok(Self { written: remembered_access(home)?.paths(&MountTable::read()) })
    }

    /// Resolves the links in `path`, but stops at the first directory that a task could write; see
    /// [`resolve_trusted_links`].
    ///
    /// # Errors
    ///
    /// Fails if the path cannot be resolved.
    pub fn resolve(&self, path: &Path) -> io::Result<ResolvedPath> {
        resolve_trusted_links(path, |directory| {
            self.written.contains(directory) || is_made_for_tasks(directory)
        })
    }

    /// Fails if `path` leads through a link in a directory that a task could write. The path need
    /// not exist.
    pub(crate) fn reject_planted_link(&self, path: &Path) -> io::Result<()> {
        let reject =
            |why: &str| Err(io::Error::other(format!("cannot mount {}: {why}", path.display())));
        let Some(UntrustedPath { directory, rest }) = self.resolve(path)?.untrusted else {
            return Ok(());
        };
        // The engine would resolve `link/..` by following the link.
        if path.components().any(|component| component == Component::ParentDir) {
            return reject("write it without `..`");
        }
        if rest.as_os_str().is_empty() {
            return Ok(());
        }

        let opened = File::open(directory).map_err(UntrustedPathError::Io);
        match opened.and_then(|directory| locate_below(directory, &rest)) {
            Ok(_) => Ok(()),
            // The engine reports a missing path.
            Err(UntrustedPathError::Io(error)) if error.kind() == ErrorKind::NotFound => Ok(()),
            // This includes a directory that the agent may not read. The engine would follow a link
            // in there.
            Err(error) => reject(&error.to_string()),
        }
    }
}

/// Returns whether `directory` is a volume or a part of a task's file system, judging by its path
/// alone. Asking Docker would miss other engines, and fail while Docker is down.
pub(super) fn is_made_for_tasks(directory: &Path) -> bool {
    let names: Vec<&str> = directory.iter().map(|name| name.to_str().unwrap_or("?")).collect();
    let is_in_home = |levels: usize| {
        let home = directory.ancestors().nth(levels);
        home.is_some_and(|home| Home::new(home).agent_directory().exists())
    };

    match names.as_slice() {
        [.., "volumes", _, "_data"] | [.., "overlay" | "overlay2", _, "diff" | "merged"] => true,
        // `root`, `cwd` and `fd/N` lead into the files of a process, which may be in a container.
        ["/", "proc", _, _, ..] => directory.is_symlink(),
        [.., "volumes", _] => is_in_home(2),
        [.., "services", "tasks", _] => is_in_home(3),
        _ => directory == Path::new(PINS_DIRECTORY),
    }
}

/// Returns the file that lists the writable directories. All `local` members share it, because a
/// link outlives its member too.
fn list_file(home: &Path) -> PathBuf {
    Home::new(outermost_home(home)).services_directory().join("written-paths.json")
}

/// Reads what all past and present tasks on the host of the member in `home` could write.
pub(super) fn remembered_access(home: &Path) -> io::Result<WriteAccess> {
    Ok(read_json(&list_file(home))?.unwrap_or_default())
}

/// Replaces the list that [`TaskDirectories::load`] reads. The caller must hold the lock of the
/// mount claims.
///
/// # Errors
///
/// Fails if the list cannot be written.
pub fn remember_access(home: &Path, access: &WriteAccess) -> io::Result<()> {
    write_atomic(&list_file(home), &serde_json::to_vec(access)?).map_err(io::Error::other)
}

/// Reads a JSON file. Returns `None` if the file does not exist. An error includes the file's path.
pub(super) fn read_json<T: DeserializeOwned>(file: &Path) -> io::Result<Option<T>> {
    let value = match fs::read(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        read => read.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)),
    };
    value.map_err(|error| io::Error::other(format!("{}: {error}", file.display())))
}
