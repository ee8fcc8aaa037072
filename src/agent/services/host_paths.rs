//! Checks the absolute paths of a task on the host that runs it (decision 52).
//!
//! A deploy only compares the spelling of paths within one revision. On the host, two spellings can lead to the
//! same directory, and a link outlives the task that has planted it.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use raptor_model::nested_mounts::{HostMount, host_mounts, is_system_directory};
use raptor_model::{AppSpec, ServiceSpec};
use raptor_sys::untrusted_files::{UntrustedPath, locate_below, split_at_untrusted};
use serde::{Deserialize, Serialize};

use crate::services::file_work::FileWork;
use crate::services::task_directories::{TaskDirectories, is_made_for_tasks};
use crate::services::task_spec::TaskPreparer;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HostPathCheck {
    home: PathBuf,
    own: Vec<HostMount>,
    /// The mounts of all services of the revision.
    of_app: Vec<HostMount>,
}

/// Fails if a link could lead a mount of the task to another directory. The error is for people.
pub(super) async fn check(
    preparer: &TaskPreparer,
    app: &Arc<AppSpec>,
    service: &ServiceSpec,
) -> Result<(), String> {
    let own = host_mounts(app, service);
    if own.is_empty() {
        return Ok(());
    }

    // The `device` of a volume is sealed with the services that use it.
    let mut app = Arc::clone(app);
    if app.volumes.values().any(|volume| !volume.driver_options.is_empty()) {
        for name in app.services.keys().cloned().collect::<Vec<_>>() {
            app = preparer.vault.open_service(&app, &name);
        }
    }

    let of_app = app.services.values().flat_map(|other| host_mounts(&app, other)).collect();
    let home = preparer.home().root().to_owned();
    FileWork::CheckHostPaths(HostPathCheck { home, own, of_app }).run().await
}

impl HostPathCheck {
    /// Blocks, and needs to see the whole host.
    pub(super) fn perform(&self) -> io::Result<()> {
        self.reject_unpinned_nesting()?;

        let known = TaskDirectories::load(&self.home)?;
        for mount in self.own.iter().filter(|mount| mount.is_of_container) {
            reject_planted_link(Path::new(&mount.path), &known)?;
        }
        TaskDirectories::remember(
            &self.home,
            self.own.iter().filter_map(written_directory).collect(),
        )
    }

    /// Rejects a nested mount that the deploy has not recognized, and that therefore gets no pin.
    fn reject_unpinned_nesting(&self) -> io::Result<()> {
        let written: BTreeSet<PathBuf> = self.of_app.iter().filter_map(written_directory).collect();
        let is_untrusted =
            |directory: &Path| written.contains(directory) || is_made_for_tasks(directory);

        for mount in self.of_app.iter().filter(|mount| mount.is_of_container) {
            let trusted = Path::new(mount.pinned_below.as_ref().unwrap_or(&mount.path));
            let Some(UntrustedPath { directory, rest }) =
                split_at_untrusted(trusted, is_untrusted)?
            else {
                continue;
            };
            if !rest.as_os_str().is_empty() || goes_up(trusted) {
                return Err(io::Error::other(format!(
                    "{} leads into {}, where a service could plant a link; write both paths as `realpath` \
                     prints them on this member, or mount a part of a volume with `subpath`",
                    trusted.display(),
                    directory.display()
                )));
            }
        }
        Ok(())
    }
}

/// The real path of a writable mount. For a nested mount this is the outer directory, because a task may have
/// redirected the inner path.
fn written_directory(mount: &HostMount) -> Option<PathBuf> {
    if !mount.is_writable {
        return None;
    }
    let path = mount.pinned_below.as_ref().unwrap_or(&mount.path);
    let directory = Path::new(path).canonicalize().ok()?;
    if is_system_directory(&directory.to_string_lossy()) { None } else { Some(directory) }
}

/// The engine would resolve `link/..` by following the link.
fn goes_up(path: &Path) -> bool {
    path.components().any(|component| component == Component::ParentDir)
}

/// Fails if `path` leads through a link in one of the `known` directories. The path need not exist.
pub(super) fn reject_planted_link(path: &Path, known: &TaskDirectories) -> io::Result<()> {
    let Some(UntrustedPath { directory, rest }) = known.split(path)? else { return Ok(()) };
    if goes_up(path) {
        return Err(io::Error::other(format!(
            "cannot mount {}: write it without `..`",
            path.display()
        )));
    }

    match File::open(directory).and_then(|directory| locate_below(directory, &rest)) {
        Err(error) if error.raw_os_error().is_none() => {
            Err(io::Error::other(format!("cannot mount {}: {error}", path.display())))
        }
        // The engine reports a missing path. It may also have more rights than this agent.
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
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
        HostPathCheck { home: root.join("home"), of_app: own.clone(), own }.perform()
    }

    #[test]
    fn nested_mount_with_another_spelling_is_rejected() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("data/sub")).unwrap();
        symlink("data", root.path().join("alias")).unwrap();

        fs::create_dir_all(root.path().join("volumes/db/_data/sub")).unwrap();

        for (outer, inner) in [
            ("alias", "data/sub"),
            ("data", "alias/sub"),
            ("data", "/./data/sub"),
            ("data", "data/sub/.."),
            ("other", "volumes/db/_data/sub"),
        ] {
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
