//! Knows the directories of this host in which a task may have planted a symbolic link.
//!
//! Such a link could make root read, write or mount any file of the host. `raptor cp` and the check of mounts
//! therefore follow no link inside these directories, even after the task is gone.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Component, Path, PathBuf};

use raptor_machines::config::Home;
use raptor_model::nested_mounts::is_system_directory;
use raptor_sys::file_lock::wait_for_folder;
use raptor_sys::files::{outermost_home, write_atomic};
use raptor_sys::mount_table::MountTable;
use raptor_sys::pinned_mounts::PINS_DIRECTORY;
use raptor_sys::untrusted_files::{
    LocateError, ResolvedPath, UntrustedPath, locate_below, resolve,
};
use serde::de::DeserializeOwned;

/// The volumes and files of all tasks, and the directories of the host that tasks have been allowed to write.
#[derive(Debug, Clone, Default)]
pub struct TaskDirectories {
    /// Real paths, with their aliases.
    pub(super) written: BTreeSet<PathBuf>,
}

impl TaskDirectories {
    /// Reads what the member in `home`, and the `local` members beside it, have remembered.
    ///
    /// # Errors
    ///
    /// Fails if the list exists, but cannot be read.
    pub fn load(home: &Path) -> io::Result<Self> {
        let written = read_list(&Home::new(outermost_home(home)))?;
        Ok(Self { written: with_aliases(&written, &MountTable::read()) })
    }

    /// Adds real paths to the list. `local` members share one list, because a link outlives its member too.
    ///
    /// # Errors
    ///
    /// Fails if the list cannot be read or written.
    pub fn remember(home: &Path, directories: BTreeSet<PathBuf>) -> io::Result<()> {
        let home = Home::new(outermost_home(home));
        if directories.is_subset(&read_list(&home)?) {
            return Ok(());
        }

        let _alone = wait_for_folder(&list_directory(&home)).map_err(io::Error::other)?;
        let mut written = read_list(&home)?;
        written.extend(directories);
        write_atomic(&list_file(&home), &serde_json::to_vec(&written)?).map_err(io::Error::other)
    }

    /// Follows the links in `path` up to the first of these directories; see [`resolve`].
    ///
    /// # Errors
    ///
    /// Fails if the path cannot be resolved.
    pub fn resolve(&self, path: &Path) -> io::Result<ResolvedPath> {
        resolve(path, |directory| self.written.contains(directory) || is_made_for_tasks(directory))
    }

    /// Fails if `path` leads through a link in one of these directories. The path need not exist.
    pub(super) fn reject_planted_link(&self, path: &Path) -> io::Result<()> {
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

        let opened = File::open(directory).map_err(LocateError::Io);
        match opened.and_then(|directory| locate_below(directory, &rest)) {
            Ok(_) => Ok(()),
            // The engine reports a missing path.
            Err(LocateError::Io(error)) if error.kind() == ErrorKind::NotFound => Ok(()),
            // This includes a directory that the agent may not read. The engine would follow a link in there.
            Err(error) => reject(&error.to_string()),
        }
    }
}

/// Adds the other paths at which the host's bind mounts show `directories`.
pub(super) fn with_aliases(
    directories: &BTreeSet<PathBuf>,
    mounts: &MountTable,
) -> BTreeSet<PathBuf> {
    let aliases = directories.iter().flat_map(|directory| mounts.aliases(directory));
    let aliases = aliases.filter(|alias| !is_system_directory(&alias.to_string_lossy()));
    aliases.chain(directories.iter().cloned()).collect()
}

/// Recognizes volumes and the files of tasks by the layout of their path. Asking the engine would miss other
/// engines, and fail while it is down.
pub(super) fn is_made_for_tasks(directory: &Path) -> bool {
    let names: Vec<&str> = directory.iter().map(|name| name.to_str().unwrap_or("?")).collect();
    let is_in_home = |levels: usize| {
        let home = directory.ancestors().nth(levels);
        home.is_some_and(|home| Home::new(home).agent_folder().exists())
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

fn list_directory(home: &Home) -> PathBuf {
    home.services_folder().join("written-paths")
}

fn list_file(home: &Home) -> PathBuf {
    list_directory(home).join("directories.json")
}

fn read_list(home: &Home) -> io::Result<BTreeSet<PathBuf>> {
    Ok(read_json(&list_file(home))?.unwrap_or_default())
}

/// Returns `None` if the file does not exist. An error names the file.
pub(super) fn read_json<T: DeserializeOwned>(file: &Path) -> io::Result<Option<T>> {
    let value = match fs::read(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        read => read.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)),
    };
    value.map_err(|error| io::Error::other(format!("{}: {error}", file.display())))
}
