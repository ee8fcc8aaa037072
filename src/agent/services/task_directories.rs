//! Knows the directories of this host in which a task may have planted a symbolic link.
//!
//! Such a link could make root read, write or mount any file of the host. `raptor cp` and the check of mounts
//! therefore follow no link inside these directories, even after the task is gone.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use raptor_machines::config::Home;
use raptor_sys::file_lock::wait_for_folder;
use raptor_sys::files::{outermost_home, write_atomic};
use raptor_sys::pinned_mounts::PINS_DIRECTORY;
use raptor_sys::untrusted_files::{UntrustedPath, split_at_untrusted};

/// The volumes and files of all tasks, and the directories of the host that tasks have been allowed to write.
#[derive(Debug, Clone, Default)]
pub struct TaskDirectories {
    /// Real paths.
    written: BTreeSet<PathBuf>,
}

impl TaskDirectories {
    /// Reads what the member in `home`, and the `local` members beside it, have remembered.
    ///
    /// # Errors
    ///
    /// Fails if one of their lists exists, but cannot be read.
    pub fn load(home: &Path) -> io::Result<Self> {
        let outermost = Home::new(outermost_home(home));
        let mut written = read_list(&outermost)?;
        for cluster in subdirectories(&outermost.machines_folder()) {
            for machine in subdirectories(&cluster) {
                written.extend(read_list(&Home::new(machine))?);
            }
        }
        Ok(Self { written })
    }

    /// Adds real paths to the list of the member in `home`.
    ///
    /// # Errors
    ///
    /// Fails if the list cannot be read or written.
    pub fn remember(home: &Path, directories: BTreeSet<PathBuf>) -> io::Result<()> {
        let home = Home::new(home);
        if directories.is_subset(&read_list(&home)?) {
            return Ok(());
        }

        let _alone = wait_for_folder(&list_directory(&home)).map_err(io::Error::other)?;
        let mut written = read_list(&home)?;
        written.extend(directories);
        write_atomic(&list_file(&home), &serde_json::to_vec(&written)?).map_err(io::Error::other)
    }

    /// Follows the links in `path` up to the first of these directories; see [`split_at_untrusted`].
    ///
    /// # Errors
    ///
    /// Fails if the path cannot be resolved.
    pub fn split(&self, path: &Path) -> io::Result<Option<UntrustedPath>> {
        split_at_untrusted(path, |directory| {
            self.written.contains(directory) || is_made_for_tasks(directory)
        })
    }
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
    let file = list_file(home);
    let list = match fs::read(&file) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(BTreeSet::new()),
        read => read.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)),
    };
    list.map_err(|error| io::Error::other(format!("{}: {error}", file.display())))
}

fn subdirectories(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).filter(|path| path.is_dir()).collect()
}
