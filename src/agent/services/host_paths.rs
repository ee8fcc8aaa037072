//! Checks the absolute paths of a task on the host that runs it (decision 52).
//!
//! A deploy only compares the spelling of paths within one revision. On the host, two spellings can lead to the
//! same directory, and a link outlives the task that has planted it.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use raptor_machines::config::Home;
use raptor_model::nested_mounts::{HostMount, host_mounts, is_system_directory};
use raptor_model::{AppSpec, ServiceSpec};
use raptor_sys::file_lock::wait_for_folder;
use raptor_sys::files::write_atomic;
use raptor_sys::untrusted_files::{UntrustedPath, locate_below, split_at_untrusted};
use serde::{Deserialize, Serialize};

use crate::services::file_work::FileWork;

/// Lists the directories of the host that tasks of this member have been allowed to write.
const LIST_FILE: &str = "directories.json";

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HostPathCheck {
    /// Contains [`LIST_FILE`].
    directory: PathBuf,
    own: Vec<HostMount>,
    /// The mounts of all services of the revision.
    of_app: Vec<HostMount>,
}

/// Fails if a link could lead a mount of the task to another directory. The error is for people.
pub(super) async fn check(home: &Home, app: &AppSpec, service: &ServiceSpec) -> Result<(), String> {
    let check = HostPathCheck {
        directory: home.services_folder().join("written-paths"),
        own: host_mounts(app, service),
        of_app: app.services.values().flat_map(|other| host_mounts(app, other)).collect(),
    };

    let has_writers =
        check.directory.exists() || check.of_app.iter().any(|mount| mount.is_writable);
    if check.own.is_empty() || !has_writers {
        return Ok(());
    }
    FileWork::CheckHostPaths(check).run().await
}

impl HostPathCheck {
    /// Blocks, and needs to see the whole host.
    pub(super) fn perform(&self) -> io::Result<()> {
        self.reject_other_spellings()?;

        let _alone = wait_for_folder(&self.directory).map_err(io::Error::other)?;
        let file = self.directory.join(LIST_FILE);
        let mut written: BTreeSet<PathBuf> = match fs::read(&file) {
            Ok(bytes) => serde_json::from_slice(&bytes)?,
            Err(error) if error.kind() == ErrorKind::NotFound => BTreeSet::new(),
            Err(error) => return Err(error),
        };
        for mount in self.own.iter().filter(|mount| mount.is_of_container) {
            reject_planted_link(&mount.path, &written)?;
        }

        let count = written.len();
        written.extend(self.own.iter().filter_map(written_directory));
        if written.len() > count {
            write_atomic(&file, &serde_json::to_vec(&written)?).map_err(io::Error::other)?;
        }
        Ok(())
    }

    /// Rejects a nested mount that the deploy has not recognized, and that therefore gets no pin.
    fn reject_other_spellings(&self) -> io::Result<()> {
        let written: BTreeSet<PathBuf> = self.of_app.iter().filter_map(written_directory).collect();

        for mount in self.of_app.iter().filter(|mount| mount.is_of_container) {
            let trusted = mount.pinned_below.as_ref().unwrap_or(&mount.path);
            if let Some(UntrustedPath { directory, .. }) = inside(trusted, &written)? {
                return Err(io::Error::other(format!(
                    "{trusted} leads into {}, where a service could plant a link; write both paths as \
                     `realpath` prints them on this member",
                    directory.display()
                )));
            }
        }
        Ok(())
    }
}

/// The real path of a writable mount. A nested mount is left out, because a task may have redirected it.
fn written_directory(mount: &HostMount) -> Option<PathBuf> {
    if !mount.is_writable || mount.pinned_below.is_some() {
        return None;
    }
    let directory = Path::new(&mount.path).canonicalize().ok()?;
    if is_system_directory(&directory.to_string_lossy()) { None } else { Some(directory) }
}

/// Returns where `path` enters one of `directories`, if it leads below one.
fn inside(path: &str, directories: &BTreeSet<PathBuf>) -> io::Result<Option<UntrustedPath>> {
    let found = split_at_untrusted(Path::new(path), |directory| directories.contains(directory))?;
    Ok(found.filter(|found| !found.rest.as_os_str().is_empty()))
}

fn reject_planted_link(path: &str, written: &BTreeSet<PathBuf>) -> io::Result<()> {
    let Some(UntrustedPath { directory, rest }) = inside(path, written)? else { return Ok(()) };
    let Ok(directory) = fs::File::open(directory) else { return Ok(()) };
    match locate_below(directory, &rest) {
        Err(error) if error.raw_os_error().is_none() => {
            Err(io::Error::other(format!("cannot mount {path}: {error}")))
        }
        // The engine reports a missing path. It may also have more rights than this agent.
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// Checks a task that has all `mounts` of its revision. Each is a name in `root`, and whether it is writable.
    fn check(root: &Path, mounts: &[(&str, bool)]) -> io::Result<()> {
        let mount = |(name, is_writable): &(&str, bool)| HostMount {
            path: format!("{}/{name}", root.display()),
            is_writable: *is_writable,
            is_of_container: true,
            pinned_below: None,
        };
        let own: Vec<HostMount> = mounts.iter().map(mount).collect();
        HostPathCheck { directory: root.join("list"), of_app: own.clone(), own }.perform()
    }

    #[test]
    fn nested_mount_with_another_spelling_is_rejected() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("data/sub")).unwrap();
        symlink("data", root.path().join("alias")).unwrap();

        for (outer, inner) in
            [("alias", "data/sub"), ("data", "alias/sub"), ("data", "/./data/sub")]
        {
            let error = check(root.path(), &[(outer, true), (inner, false)]).unwrap_err();
            assert!(error.to_string().contains("realpath"), "{error}");
        }
        check(root.path(), &[("alias", true), ("data", false)]).unwrap();
    }

    #[test]
    fn link_is_not_followed_after_its_writer_is_gone() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("data/real")).unwrap();
        symlink(root.path(), root.path().join("data/sub")).unwrap();
        check(root.path(), &[("data/sub", false)]).unwrap();

        check(root.path(), &[("data", true)]).unwrap();

        assert!(check(root.path(), &[("data/sub", false)]).is_err());
        check(root.path(), &[("data/real", false)]).unwrap();
    }
}
