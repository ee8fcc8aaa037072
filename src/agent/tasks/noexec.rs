//! Explains why a task cannot execute its project files. Under Docker Compose, those files stay in
//! the user's directory. raptor keeps them in its home directory, which may be mounted with `noexec`.

use std::fmt;
use std::path::{Path, PathBuf};

use raptor_model::manifest::{EntryContent, Manifest};
use raptor_sys::disk::is_noexec;

/// raptor's home directory, if it is on a file system that is mounted with `noexec`.
#[derive(Debug)]
pub(crate) struct NoexecMount {
    home: PathBuf,
}

impl NoexecMount {
    /// Returns `None` if the files in `home` can be executed, or if `manifest` has no executable file.
    pub(crate) fn find(home: &Path, manifest: &Manifest) -> Option<Self> {
        (is_noexec(home) && has_executable_file(manifest)).then(|| Self { home: home.to_owned() })
    }
}

impl fmt::Display for NoexecMount {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "project files cannot be executed, because {} is mounted with noexec; mount it with \
             exec, or start scripts through their interpreter, as in `sh run.sh`",
            self.home.display()
        )
    }
}

/// Returns whether any file in `manifest` has an execute permission.
fn has_executable_file(manifest: &Manifest) -> bool {
    let trees = manifest.copies.values().chain([&manifest.written]);
    trees
        .flat_map(|tree| tree.values())
        .any(|entry| matches!(entry.content, EntryContent::File { .. }) && entry.mode & 0o111 != 0)
}
