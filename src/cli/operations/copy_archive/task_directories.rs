//! Recognizes the paths of a host that lead into a directory that tasks can write.
//!
//! `raptor cp` follows the links in a path that the operator names, as scp does. Inside a volume, a task may
//! have planted such a link to make root read or overwrite a file of the host, so there it follows none.

use std::io;
use std::path::{Path, PathBuf};

use clap::Args;
use raptor_machines::config::Home;
use raptor_sys::pinned_mounts::PINS_DIRECTORY;
use raptor_sys::untrusted_files::{UntrustedPath, split_at_untrusted};

#[derive(Debug, Clone, Default, Args)]
pub struct TaskDirectories {
    /// A directory of the host that a service can write; volumes need not be named
    #[arg(long = "task-directory", value_name = "PATH")]
    pub host_paths: Vec<PathBuf>,
    /// Follow all links, because this command has only the rights of a task
    #[arg(long)]
    pub as_task: bool,
}

impl TaskDirectories {
    /// Resolves `path` up to the first directory that tasks can write. Returns `None` if it enters none.
    pub(super) fn split(&self, path: &Path) -> io::Result<Option<UntrustedPath>> {
        if self.as_task {
            return Ok(None);
        }
        let host_paths: Vec<PathBuf> =
            self.host_paths.iter().filter_map(|path| path.canonicalize().ok()).collect();

        split_at_untrusted(path, |directory| {
            host_paths.iter().any(|known| known == directory) || is_made_for_tasks(directory)
        })
    }
}

/// Recognizes volumes and the files of tasks by the layout of their path. Asking the engine would miss other
/// engines, and fail while it is down.
fn is_made_for_tasks(directory: &Path) -> bool {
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
