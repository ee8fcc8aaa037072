//! A `VAGRANT_HOME` without the user's Vagrantfile. Vagrant merges `~/.vagrant.d/Vagrantfile` into every
//! project, so the user's folders and scripts would become part of raptor's machines. Boxes and plug-ins are
//! shared with the user's folder.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, io};

use raptor_sys::files::create_folder;

use crate::compute::error::ComputeCause;

/// Name of the folder, next to those of the machines, which are named by request ids.
const FOLDER: &str = ".vagrant-home";

/// The file that Vagrant merges into each project.
const VAGRANTFILE: &str = "Vagrantfile";

/// Shared even if the user has never run Vagrant, so that a box is downloaded once.
const SHARED: [&str; 2] = ["boxes", "data"];

/// The user's own folder: `VAGRANT_HOME`, or `~/.vagrant.d`.
pub(super) fn users_folder() -> Option<PathBuf> {
    let named = std::env::var_os("VAGRANT_HOME").filter(|value| !value.is_empty());
    let home = || Some(PathBuf::from(std::env::var_os("HOME")?).join(".vagrant.d"));
    named.map(PathBuf::from).or_else(home)
}

/// Creates a folder below `root` with links to everything in `users` except its Vagrantfile.
pub(super) fn prepare(root: &Path, users: &Path) -> Result<PathBuf, ComputeCause> {
    let folder = root.join(FOLDER);
    create_folder(&folder)?;
    for name in SHARED {
        let path = users.join(name);
        fs::create_dir_all(&path).map_err(|source| ComputeCause::io("create", &path, source))?;
    }
    let entries = fs::read_dir(users).map_err(|source| ComputeCause::io("read", users, source))?;
    for entry in entries.flatten() {
        let name = entry.file_name();
        if name == VAGRANTFILE {
            continue;
        }
        let link = folder.join(&name);
        if fs::read_link(&link).is_ok_and(|target| target == entry.path()) {
            continue;
        }
        // A link from another `VAGRANT_HOME`. Files that Vagrant itself created here stay.
        let is_link = fs::symlink_metadata(&link).is_ok_and(|found| found.is_symlink());
        if is_link {
            fs::remove_file(&link).map_err(|source| ComputeCause::io("remove", &link, source))?;
        }
        match symlink(entry.path(), &link) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                return Err(ComputeCause::io("link", &link, error));
            }
            _ => {}
        }
    }
    Ok(folder)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vagrant_home_shares_everything_except_the_users_vagrantfile() {
        let place = tempfile::tempdir().unwrap();
        let (root, users) = (place.path().join("vagrant"), place.path().join("users"));
        fs::create_dir_all(root.join("x")).unwrap();
        fs::create_dir_all(users.join("gems")).unwrap();
        fs::write(users.join(VAGRANTFILE), "raise 'merged'").unwrap();
        fs::write(users.join("plugins.json"), "{}").unwrap();
        for _ in 0..2 {
            let folder = prepare(&root, &users).unwrap();
            assert!(!folder.join(VAGRANTFILE).exists());
            for name in ["boxes", "data", "gems", "plugins.json"] {
                assert_eq!(fs::read_link(folder.join(name)).unwrap(), users.join(name));
            }
        }
        let others = place.path().join("others");
        let folder = prepare(&root, &others).unwrap();
        assert_eq!(fs::read_link(folder.join("boxes")).unwrap(), others.join("boxes"));
    }
}
