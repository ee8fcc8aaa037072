//! Gives files that root creates in another user's folder to that user. Otherwise, users who type `sudo`
//! once would be locked out of their own cluster.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use raptor_model::shell::hint_argument;
use raptor_sys::os::{O_PATH, fchown};
use rustix::fs::{Dir, Mode, OFlags, Stat};
use rustix::process::{Gid, Uid};

const DEPTH_MAX: usize = 32;

const FILES_MAX: usize = 100_000;

#[derive(Debug)]
pub struct HomeOwner {
    /// The folder that contains the home, or the first existing folder above it. It stays open, so that
    /// nobody can replace it in the meantime.
    folder: OwnedFd,
    name: OsString,
    owner: (Uid, Gid),
}

impl HomeOwner {
    /// The owner of `home`, or of the folder where it will be created. None if this process is not root,
    /// or if the folder is root's own.
    pub fn of(home: &Path) -> Option<Self> {
        if !rustix::process::geteuid().is_root() {
            return None;
        }
        let there = home.ancestors().find(|folder| folder.exists())?;
        let real = fs::canonicalize(there).ok()?;
        let (folder, name) = match home.strip_prefix(there).ok()?.components().next() {
            Some(missing) => (real.as_path(), missing.as_os_str()),
            None => (real.parent()?, real.file_name()?),
        };
        let found = fs::metadata(&real).ok().filter(|found| found.uid() != 0)?;
        let flags = O_PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let folder = rustix::fs::open(folder, flags, Mode::empty()).ok()?;
        let owner = (Uid::from_raw(found.uid()), Gid::from_raw(found.gid()));
        Some(Self { folder, name: name.to_owned(), owner })
    }

    /// Gives the owner the files that root created there.
    pub fn restore(&self) {
        self.give(&self.folder, &self.name, DEPTH_MAX, &mut 0);
    }

    /// Gives `name` in `folder`, and everything below it, to the owner. The user may move files in the
    /// meantime, so this follows no links, and only checks and changes open files.
    fn give(&self, folder: &OwnedFd, name: &OsStr, depth: usize, seen: &mut usize) {
        *seen += 1;
        let flags = O_PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let Ok(entry) = rustix::fs::openat(folder, name, flags, Mode::empty()) else { return };
        let Ok(found) = rustix::fs::fstat(&entry) else { return };
        let is_folder = rustix::fs::FileType::from_raw_mode(found.st_mode).is_dir();
        if is_given(&found, is_folder) {
            let (user, group) = self.owner;
            // Some file systems store no owners; then the file stays as it is.
            let _ = fchown(&entry, Some(user), Some(group));
        }
        if !is_folder || depth == 0 {
            return;
        }
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let Ok(inner) = rustix::fs::openat(folder, name, flags, Mode::empty()) else { return };
        let Ok(entries) = Dir::read_from(&inner) else { return };
        for entry in entries.flatten() {
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            if name != "." && name != ".." && *seen < FILES_MAX {
                self.give(&inner, name, depth - 1, seen);
            }
        }
    }
}

/// A command that gives a file back to this user, if it is in the user's folder but belongs to somebody
/// else. None if it belongs to somebody else rightly.
pub(crate) fn chown_hint(path: &Path) -> Option<String> {
    let user = rustix::process::geteuid();
    let is_own =
        |path: &&Path| fs::metadata(path).is_ok_and(|metadata| metadata.uid() == user.as_raw());
    let own = path.ancestors().skip(1).find(is_own)?;
    let first = own.join(path.strip_prefix(own).ok()?.components().next()?);
    // If the user owns the file, the problem is its permissions, not its owner.
    fs::symlink_metadata(&first).ok().filter(|metadata| metadata.uid() != user.as_raw())?;
    let target = if first == path { own } else { first.as_path() };
    let target = hint_argument(target.display());
    let user = user.as_raw();
    let group = rustix::process::getegid().as_raw();
    Some(format!("`sudo chown -R {user}:{group} {target}` gives it back to you"))
}

/// True if root created the file there. A file with several names may be any file of the system.
fn is_given(found: &Stat, is_folder: bool) -> bool {
    found.st_uid == 0 && (is_folder || found.st_nlink == 1)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{chown, lchown, symlink};

    use super::*;

    fn owner(path: &Path) -> u32 {
        fs::symlink_metadata(path).unwrap().uid()
    }

    #[test]
    fn chown_hint_names_the_first_folder_not_owned_by_the_user() {
        let folder = tempfile::tempdir().unwrap();
        let (file, inner) =
            (folder.path().join("contexts.json"), folder.path().join("state/raptor"));
        fs::write(&file, "").unwrap();
        fs::create_dir_all(&inner).unwrap();
        assert_eq!(chown_hint(&file), None);
        if rustix::process::geteuid().is_root() {
            chown(&file, Some(77), None).unwrap();
            chown(folder.path().join("state"), Some(77), None).unwrap();
            let hint = chown_hint(&file).unwrap();
            assert!(hint.contains(&format!(" {}` gives", folder.path().display())), "{hint}");
            // The nearest folder that belongs to a user decides.
            chown(&inner, Some(77), None).unwrap();
            let hint = chown_hint(&inner.join("contexts.json")).unwrap();
            assert!(hint.contains("/state` gives"), "{hint}");
        }
    }

    #[test]
    fn home_that_belongs_to_root_is_given_to_nobody() {
        assert!(HomeOwner::of(Path::new("/")).is_none());
    }

    #[test]
    #[ignore = "needs root: run by ./runtests.sh"]
    fn only_files_that_root_creates_in_a_users_home_are_given_to_the_user() {
        let folder = tempfile::tempdir().unwrap();
        let (ann, system) = (folder.path().join("ann"), folder.path().join("system"));
        fs::create_dir(&ann).unwrap();
        fs::write(&system, "").unwrap();
        assert!(HomeOwner::of(&ann).is_none(), "root's own folder");
        chown(&ann, Some(1234), Some(1234)).unwrap();

        let home = ann.join("state/raptor");
        let ownership = HomeOwner::of(&home).unwrap();
        fs::create_dir_all(home.join("agent")).unwrap();
        fs::write(home.join("agent/log"), "").unwrap();
        fs::write(home.join("bob"), "").unwrap();
        lchown(home.join("bob"), Some(77), None).unwrap();
        fs::hard_link(&system, home.join("hard")).unwrap();
        symlink(&system, home.join("soft")).unwrap();
        ownership.restore();
        for path in ["state", "state/raptor/agent", "state/raptor/agent/log", "state/raptor/soft"] {
            assert_eq!(owner(&ann.join(path)), 1234, "{path}");
        }
        assert_eq!((owner(&home.join("bob")), owner(&system)), (77, 0));
        assert_eq!(owner(folder.path()), 0);

        fs::write(home.join("contexts.json"), "").unwrap();
        HomeOwner::of(&home).unwrap().restore();
        assert_eq!(owner(&home.join("contexts.json")), 1234);
    }
}
