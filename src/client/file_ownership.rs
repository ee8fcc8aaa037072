//! Transfers the files that root creates in another user's directory to that user. Otherwise,
//! running raptor with `sudo` once would lock users out of their own cluster.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use raptor_model::shell::quote_for_hint;
use raptor_sys::os::{O_PATH, fchown};
use rustix::fs::{Dir, Mode, OFlags, Stat};
use rustix::process::{Gid, Uid};

const MAX_DEPTH: usize = 32;

const MAX_FILES: usize = 100_000;

/// The non-root user who owns raptor's home directory while raptor runs as root.
#[derive(Debug)]
pub struct HomeOwner {
    /// The open parent directory of `name`. It stays open, so that nobody can replace it in the
    /// meantime.
    directory: OwnedFd,
    /// The name of the home directory, or of the topmost directory on its path that does not exist
    /// yet.
    name: OsString,
    owner: (Uid, Gid),
}

impl HomeOwner {
    /// Returns the owner of `home`, or of the directory in which it will be created. Returns `None`
    /// if this process is not root, or if root owns that directory.
    pub fn of(home: &Path) -> Option<Self> {
        if !rustix::process::geteuid().is_root() {
            return None;
        }

        let existing = home.ancestors().find(|directory| directory.exists())?;
        let real = fs::canonicalize(existing).ok()?;
        let (directory, name) = match home.strip_prefix(existing).ok()?.components().next() {
            Some(missing) => (real.as_path(), missing.as_os_str()),
            None => (real.parent()?, real.file_name()?),
        };
        let metadata = fs::metadata(&real).ok().filter(|metadata| metadata.uid() != 0)?;

        let flags = O_PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let directory = rustix::fs::open(directory, flags, Mode::empty()).ok()?;
        let owner = (Uid::from_raw(metadata.uid()), Gid::from_raw(metadata.gid()));
        Some(Self { directory, name: name.to_owned(), owner })
    }

    /// Changes the owner of the files that root has created in the home directory to this user.
    pub fn restore_ownership(&self) {
        self.chown_recursively(&self.directory, &self.name, MAX_DEPTH, &mut 0);
    }

    /// Changes the owner of root's files at and below `name` in `directory`. `seen` counts the
    /// visited files.
    ///
    /// The user may move files in the meantime, so this follows no symbolic links, and only checks
    /// and changes files that are open.
    fn chown_recursively(&self, directory: &OwnedFd, name: &OsStr, depth: usize, seen: &mut usize) {
        *seen += 1;
        let flags = O_PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let Ok(entry) = rustix::fs::openat(directory, name, flags, Mode::empty()) else { return };
        let Ok(stat) = rustix::fs::fstat(&entry) else { return };
        let is_directory = rustix::fs::FileType::from_raw_mode(stat.st_mode).is_dir();
        if should_change_owner(&stat, is_directory) {
            let (user, group) = self.owner;
            // Some file systems store no owners, so a failure is ignored.
            let _ = fchown(&entry, Some(user), Some(group));
        }

        if !is_directory || depth == 0 {
            return;
        }

        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let Ok(inner) = rustix::fs::openat(directory, name, flags, Mode::empty()) else { return };
        let Ok(entries) = Dir::read_from(&inner) else { return };
        for entry in entries.flatten() {
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            if name != "." && name != ".." && *seen < MAX_FILES {
                self.chown_recursively(&inner, name, depth - 1, seen);
            }
        }
    }
}

/// Returns a hint with a `chown` command if `path` is in one of this user's directories but belongs
/// to another user. Returns `None` if the ownership is not the problem.
pub(crate) fn chown_hint(path: &Path) -> Option<String> {
    let user = rustix::process::geteuid();
    let is_own =
        |path: &&Path| fs::metadata(path).is_ok_and(|metadata| metadata.uid() == user.as_raw());
    let own = path.ancestors().skip(1).find(is_own)?;
    let first = own.join(path.strip_prefix(own).ok()?.components().next()?);
    // If the user owns the file, the problem is its permissions, not its owner.
    fs::symlink_metadata(&first).ok().filter(|metadata| metadata.uid() != user.as_raw())?;
    let target = if first == path { own } else { first.as_path() };
    let target = quote_for_hint(target.display());
    let user = user.as_raw();
    let group = rustix::process::getegid().as_raw();
    Some(format!("run `sudo chown -R {user}:{group} {target}` to make yourself the owner again"))
}

/// Returns whether a file belongs to root and is safe to hand over. A file with several hard links
/// may be any file of the system, so it is left alone.
fn should_change_owner(stat: &Stat, is_directory: bool) -> bool {
    stat.st_uid == 0 && (is_directory || stat.st_nlink == 1)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{chown, lchown, symlink};

    use super::*;

    fn owner(path: &Path) -> u32 {
        fs::symlink_metadata(path).unwrap().uid()
    }

    #[test]
    fn chown_hint_names_the_first_directory_not_owned_by_the_user() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("contexts.json");
        let inner = directory.path().join("state/raptor");
        fs::write(&file, "").unwrap();
        fs::create_dir_all(&inner).unwrap();
        assert_eq!(chown_hint(&file), None);
        if rustix::process::geteuid().is_root() {
            chown(&file, Some(77), None).unwrap();
            chown(directory.path().join("state"), Some(77), None).unwrap();
            let hint = chown_hint(&file).unwrap();
            assert!(hint.contains(&format!(" {}` to make", directory.path().display())), "{hint}");
            // The nearest directory that belongs to this user decides.
            chown(&inner, Some(77), None).unwrap();
            let hint = chown_hint(&inner.join("contexts.json")).unwrap();
            assert!(hint.contains("/state` to make"), "{hint}");
        }
    }

    #[test]
    fn home_that_belongs_to_root_is_given_to_nobody() {
        assert!(HomeOwner::of(Path::new("/")).is_none());
    }

    #[test]
    #[ignore = "needs root: run by ./runtests.sh"]
    fn only_files_that_root_creates_in_a_users_home_are_given_to_the_user() {
        let directory = tempfile::tempdir().unwrap();
        let ann = directory.path().join("ann");
        let system = directory.path().join("system");
        fs::create_dir(&ann).unwrap();
        fs::write(&system, "").unwrap();
        assert!(HomeOwner::of(&ann).is_none(), "root's own directory");
        chown(&ann, Some(1234), Some(1234)).unwrap();

        let home = ann.join("state/raptor");
        let ownership = HomeOwner::of(&home).unwrap();
        fs::create_dir_all(home.join("agent")).unwrap();
        fs::write(home.join("agent/log"), "").unwrap();
        fs::write(home.join("bob"), "").unwrap();
        lchown(home.join("bob"), Some(77), None).unwrap();
        fs::hard_link(&system, home.join("hard")).unwrap();
        symlink(&system, home.join("soft")).unwrap();
        ownership.restore_ownership();
        for path in ["state", "state/raptor/agent", "state/raptor/agent/log", "state/raptor/soft"] {
            assert_eq!(owner(&ann.join(path)), 1234, "{path}");
        }
        assert_eq!((owner(&home.join("bob")), owner(&system)), (77, 0));
        assert_eq!(owner(directory.path()), 0);

        fs::write(home.join("contexts.json"), "").unwrap();
        HomeOwner::of(&home).unwrap().restore_ownership();
        assert_eq!(owner(&home.join("contexts.json")), 1234);
    }
}
