//! Restores selected written paths from an unpacked snapshot of a project directory. All functions
//! block.
//!
//! The snapshot is untrusted, and tasks have written the current directory, so no link is followed
//! in either.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use raptor_model::manifest::path_in_app_directory;
use raptor_sys::files::FileError;
use raptor_sys::os::syncfs;
use raptor_sys::untrusted_files::{open_below, proc_fd_path, remove_tree};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::tasks::data_directories::{refuse_mounts_in, swap_with_renames};
use crate::tasks::project_directory::{MergeBase, STATE_FILE};

/// Selects which written paths, such as `./data`, are restored from a snapshot. If paths are
/// nested, the innermost path decides about a file.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct PathSelection {
    /// The paths that come from the snapshot.
    pub(crate) taken: BTreeSet<String>,
    /// The paths that keep their current files.
    pub(crate) kept: BTreeSet<String>,
}

/// The differences between the paths in a snapshot and the paths that were selected for restoring.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SelectionMismatch {
    /// The taken paths that the snapshot lacks.
    pub(crate) missing: BTreeSet<String>,
    /// The other paths that services have written, according to the snapshot. These names are
    /// untrusted.
    pub(crate) dropped: BTreeSet<String>,
}

impl PathSelection {
    /// Deletes everything but the taken paths from the unpacked snapshot `root`. A path that a
    /// later deploy adds would otherwise start with files that the snapshot's author has planted.
    pub(crate) fn prune(&self, root: &Path) -> io::Result<SelectionMismatch> {
        let unpacked = MergeBase::read(root)?;
        let mut dropped = unpacked.written.clone();
        dropped
            .retain(|path| !self.takes(path_in_app_directory(path)) && !self.kept.contains(path));

        self.prune_below(root, Path::new(""))?;
        let mut applied = MergeBase::default();
        self.transfer_state(unpacked, &mut applied);
        applied.write(root)?;

        let mut missing = self.taken.clone();
        missing.retain(|path| !exists_below(root, Path::new(&path_in_app_directory(path))));
        Ok(SelectionMismatch { missing, dropped })
    }

    fn prune_below(&self, root: &Path, directory: &Path) -> io::Result<()> {
        for name in names_in(&root.join(directory))? {
            let entry = directory.join(name);
            if self.takes(&entry) {
                continue;
            }

            let path = root.join(&entry);
            let found = path.symlink_metadata()?;
            if found.is_dir() && has_path_below(&self.taken, &entry) {
                self.prune_below(root, &entry)?;
            } else if found.is_dir() {
                remove_tree(&path)?;
            } else if !found.is_file() || entry != Path::new(STATE_FILE) {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }

    /// Exchanges the taken paths of the project directory `old` with those of the snapshot `new`.
    /// The kept paths never move, so a crash cannot lose them.
    pub(crate) fn exchange(&self, old: &Path, new: &Path) -> io::Result<()> {
        refuse_mounts_in(old).map_err(io::Error::other)?;
        let mut applied = MergeBase::read(old)?;
        self.transfer_state(MergeBase::read(new)?, &mut applied);
        let entries = self.entries_to_exchange([old, new], Path::new(""))?;

        syncfs(File::open(new)?)?;
        for entry in entries {
            let parent = entry.parent().unwrap_or(Path::new(""));
            let name = entry.file_name().unwrap_or_default();
            let old_parent = create_directories(old, parent)?;
            let new_parent = create_directories(new, parent)?;
            exchange_entry(
                &proc_fd_path(&old_parent).join(name),
                &proc_fd_path(&new_parent).join(name),
            )?;
        }
        syncfs(File::open(old)?)?;
        applied.write(old)
    }

    /// Lists the files and directories below `directory` that are restored from the snapshot as a
    /// whole. It descends into a directory only if some of its content is restored and some is
    /// kept. Also creates their parent directories in both `roots`.
    fn entries_to_exchange(&self, roots: [&Path; 2], directory: &Path) -> io::Result<Vec<PathBuf>> {
        let mut names = BTreeSet::new();
        for root in roots {
            let opened = create_directories(root, directory)?;
            names.extend(names_in(&proc_fd_path(&opened))?);
        }

        let mut entries = Vec::new();
        for name in names {
            let entry = directory.join(name);
            let is_taken = self.takes(&entry);
            let exceptions = if is_taken { &self.kept } else { &self.taken };
            if has_path_below(exceptions, &entry) {
                entries.extend(self.entries_to_exchange(roots, &entry)?);
            } else if is_taken {
                entries.push(entry);
            }
        }
        Ok(entries)
    }

    /// Returns whether `entry`, which is relative to the project directory, is restored from the
    /// snapshot.
    fn takes(&self, entry: impl AsRef<Path>) -> bool {
        let innermost = |paths: &BTreeSet<String>| {
            let places = paths.iter().map(|path| path_in_app_directory(path));
            places.filter(|place| entry.as_ref().starts_with(place)).map(|place| place.len()).max()
        };
        innermost(&self.taken) > innermost(&self.kept)
    }

    /// For the restored paths, copies the record of which files came from a deploy. The next deploy
    /// needs that record to tell those files from the files that a service has changed.
    fn transfer_state(&self, from: MergeBase, to: &mut MergeBase) {
        self.replace_selected_entries(from.entries, &mut to.entries);
        self.replace_selected_entries(from.digests, &mut to.digests);
        self.replace_selected_entries(from.pending, &mut to.pending);
        to.written.extend(
            from.written.into_iter().filter(|path| self.takes(path_in_app_directory(path))),
        );
    }

    fn replace_selected_entries<T>(&self, from: BTreeMap<String, T>, to: &mut BTreeMap<String, T>) {
        to.retain(|entry, _| !self.takes(entry));
        to.extend(from.into_iter().filter(|(entry, _)| self.takes(entry)));
    }
}

/// Creates `path` in `root`, and opens it. The handle stays valid even if a task replaces the
/// directory with a link.
fn create_directories(root: &Path, path: &Path) -> io::Result<File> {
    let mut directory = File::open(root)?;
    for name in path {
        if let Err(error) = fs::create_dir(proc_fd_path(&directory).join(name))
            && error.kind() != ErrorKind::AlreadyExists
        {
            return Err(error);
        }

        directory = match open_below(&directory, Path::new(name))? {
            Some(inner) if inner.metadata()?.is_dir() => inner,
            _ => {
                let error =
                    FileError::new("open", &root.join(path))(ErrorKind::NotADirectory.into());
                return Err(io::Error::other(error));
            }
        };
    }
    Ok(directory)
}

fn has_path_below(paths: &BTreeSet<String>, entry: &Path) -> bool {
    let mut places = paths.iter().map(|path| PathBuf::from(path_in_app_directory(path)));
    places.any(|place| place.starts_with(entry) && place != entry)
}

fn names_in(directory: &Path) -> io::Result<Vec<OsString>> {
    fs::read_dir(directory)?.map(|entry| entry.map(|entry| entry.file_name())).collect()
}

fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

fn exists_below(root: &Path, entry: &Path) -> bool {
    let mut parents = entry.ancestors().skip(1);
    parents.all(|parent| !root.join(parent).is_symlink()) && exists(&root.join(entry))
}

/// Swaps two directory entries. If only one of them exists, it is moved to the other path.
fn exchange_entry(old: &Path, new: &Path) -> io::Result<()> {
    if !exists(old) {
        return fs::rename(new, old);
    }
    if !exists(new) {
        return fs::rename(old, new);
    }

    match renameat_with(CWD, old, CWD, new, RenameFlags::EXCHANGE) {
        // The file system cannot exchange entries in one step.
        Err(Errno::INVAL) => swap_with_renames(old, new).map_err(io::Error::other),
        result => result.map_err(io::Error::from),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use tempfile::TempDir;

    use super::*;

    /// Creates a project directory in which each of `paths` has a file with `text`, which is also
    /// the path's digest.
    fn project(paths: &[&str], text: &str) -> TempDir {
        let root = tempfile::tempdir().unwrap();
        let mut applied = MergeBase::default();
        for path in paths {
            let directory = root.path().join(path_in_app_directory(path));
            fs::create_dir_all(&directory).unwrap();
            fs::write(directory.join("file"), text).unwrap();
            applied.digests.insert(path_in_app_directory(path), text.to_owned());
            applied.written.insert((*path).to_owned());
        }
        applied.write(root.path()).unwrap();
        root
    }

    fn set(paths: &[&str]) -> BTreeSet<String> {
        paths.iter().map(|path| (*path).to_owned()).collect()
    }

    #[test]
    fn planted_files_and_links_are_deleted_from_a_snapshot() {
        let outside = project(&["./x"], "outside");
        let new = project(&["./up", "./admin"], "new");
        symlink(outside.path().join("files"), new.path().join("files/link")).unwrap();
        let selection = PathSelection { taken: set(&["./up", "./link/x"]), kept: set(&[]) };

        let pruned = selection.prune(new.path()).unwrap();

        assert_eq!(names_in(&new.path().join("files")).unwrap(), ["up"]);
        assert_eq!(MergeBase::read(new.path()).unwrap().written, set(&["./up"]));
        assert_eq!(pruned.missing, set(&["./link/x"]));
        assert_eq!(pruned.dropped, set(&["./admin"]));
        assert!(outside.path().join("files/x/file").exists());
    }

    #[test]
    fn path_is_not_replaced_through_a_link() {
        let outside = project(&["./x"], "outside");
        let old = project(&["./other"], "old");
        let new = project(&["./link/x"], "new");
        symlink(outside.path().join("files"), old.path().join("files/link")).unwrap();
        let selection = PathSelection { taken: set(&["./link/x"]), kept: set(&["./other"]) };

        assert!(selection.exchange(old.path(), new.path()).is_err());
        assert_eq!(fs::read_to_string(outside.path().join("files/x/file")).unwrap(), "outside");
    }

    #[test]
    fn only_the_taken_path_is_replaced_even_if_paths_are_nested() {
        let paths = ["./data", "./data/sub", "./other"];
        for taken in paths {
            let old = project(&paths, "old");
            let new = project(&paths, "new");
            let mut selection = PathSelection { taken: set(&[taken]), kept: set(&paths) };
            selection.kept.remove(taken);

            selection.prune(new.path()).unwrap();
            selection.exchange(old.path(), new.path()).unwrap();

            for path in paths {
                let expected = if path == taken { "new" } else { "old" };
                let file = old.path().join(path_in_app_directory(path)).join("file");
                assert_eq!(fs::read_to_string(file).unwrap(), expected, "{path} after {taken}");
                assert_eq!(
                    MergeBase::read(old.path()).unwrap().digests[&path_in_app_directory(path)],
                    expected
                );
            }
        }
    }
}
