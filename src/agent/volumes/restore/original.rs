//! Restores a snapshot into an original host directory, on the member that owns it.
//!
//! The directory may be a mount point, on a much larger disk than raptor's own. So the snapshot is
//! unpacked inside it, which is safe only after its writers have stopped. Then the entries are
//! exchanged one by one, while a marker keeps the tasks from starting.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use raptor_api::{AgentError, VolumeDriver};
use raptor_model::host_directory::FILE_ENTRY;
use raptor_model::shell::quote_for_hint;
use raptor_planner::services::restore::{RestoreMode, RestoreSnapshots, VolumeRestore};
use raptor_planner::services::volumes::restore_marker_name;
use raptor_sys::untrusted_files::remove_tree;
use serde::{Deserialize, Serialize};

use crate::process::file_job::{FileJob, LONG_TIMEOUT};
use crate::tasks::data_directories::RemoveDirectory;
use crate::tasks::host_directories::{Original, RestoreDirectories, holds_single_file};
use crate::tasks::task_directories::TaskDirectories;
use crate::volumes::local::OwnVolumes;
use crate::volumes::restore::{Destination, unpack_into};
use crate::volumes::{VolumeContext, unavailable};

/// Returns whether `request` writes `volume` to its own path on this member.
pub(super) fn replaces_original(
    own: &OwnVolumes,
    request: &RestoreSnapshots,
    volume: &VolumeRestore,
) -> bool {
    let uses = own.uses(VolumeDriver::Directory, &volume.name);
    request.mode == RestoreMode::Replace
        && uses.iter().any(|used| used.is_original && used.node == Some(own.me))
}

/// Fails if the original of `volume` cannot be replaced. Call this before any task stops.
pub(super) async fn check_replaceable(
    own: &OwnVolumes,
    request: &RestoreSnapshots,
    volume: &VolumeRestore,
) -> Result<(), AgentError> {
    let name = &volume.name;
    let record = own.apps.get(&request.app).cloned().unwrap_or_default();
    let inspected = own.guard.inspect_original(name, &request.app, &record).await;
    let reason = match inspected.map_err(|error| unavailable(&error))?.0 {
        Original::Missing => return Ok(()),
        Original::Found(found) => match found.obstacle {
            Some(path) => format!("it contains {}", path.display()),
            None => return Ok(()),
        },
        Original::Unmounted(point) => {
            return Err(AgentError::Conflict(format!(
                "nothing is mounted at {}; mount a disk there, or run `raptor volume create {}` to \
                 use the directory without one, and try again",
                point.display(),
                quote_for_hint(name)
            )));
        }
        Original::Foreign => "it is not on a disk of this member".to_owned(),
        Original::Unreadable => "the agent may not read it".to_owned(),
    };
    Err(AgentError::Conflict(format!(
        "{name} cannot be replaced, because {reason}; unpack the snapshot with `raptor volume \
         restore --as NEW` and copy its files"
    )))
}

/// A snapshot that has been unpacked in or beside the original that it replaces.
pub(super) struct UnpackedOriginal {
    name: String,
    unpacked: PathBuf,
}

impl UnpackedOriginal {
    /// Unpacks the snapshot for `volume`, and adds its warnings to `warnings`. The directory must
    /// have no writers.
    pub(super) async fn unpack(
        agent: &VolumeContext,
        request: &RestoreSnapshots,
        volume: &VolumeRestore,
        warnings: &mut Vec<String>,
    ) -> Result<Self, AgentError> {
        let name = volume.name.clone();
        let prepare = PrepareOriginal { home: agent.home.root().to_owned(), path: name.clone() };
        let unpacked = prepare.run().await.map_err(|error| unavailable(&error))?;

        let destination =
            Destination { directory: unpacked.clone(), base: None, spares_reserve: false };
        let original = Self { name, unpacked };
        match unpack_into(agent, request, volume, destination).await {
            Ok(new) => warnings.extend(new),
            Err(error) => {
                original.discard().await;
                return Err(error);
            }
        }
        Ok(original)
    }

    /// Deletes the unpacked files.
    pub(super) async fn discard(self) {
        if let Err(error) = RemoveDirectory(self.unpacked).run().await {
            tracing::warn!(directory = self.name, %error, "the next restore removes the unpacked files");
        }
    }

    /// Gives the original the unpacked files, and deletes its present files.
    pub(super) async fn put_in_place(self, own: &OwnVolumes) -> Result<(), AgentError> {
        let marker = restore_marker_name(&self.name);
        own.create(VolumeDriver::Directory, &marker).await?;
        let job = ReplaceOriginal { path: self.name.clone(), unpacked: self.unpacked };
        job.run().await.map_err(|error| unavailable(&error))?;
        own.guard.forget_baselines(&self.name).await.map_err(|error| unavailable(&error))?;
        own.remove(VolumeDriver::Directory, &marker).await
    }
}

/// Creates and returns the empty directory into which the snapshot for the original at `path` is
/// unpacked.
#[derive(Serialize, Deserialize)]
pub(crate) struct PrepareOriginal {
    home: PathBuf,
    path: String,
}

impl FileJob for PrepareOriginal {
    const NAME: &'static str = "prepare-original";
    const TIMEOUT: Duration = LONG_TIMEOUT;
    type Output = PathBuf;

    fn perform(self) -> anyhow::Result<Self::Output> {
        let path = Path::new(&self.path);
        TaskDirectories::load(&self.home)?.reject_planted_link(path)?;

        let real = real_path(path)?;
        let place = if real.is_dir() { &real } else { real.parent().unwrap_or(&real) };
        let unpacked = place.join(RestoreDirectories::of(&self.path).unpacked);
        remove_if_present(&unpacked)?;
        fs::create_dir_all(&unpacked)?;
        Ok(unpacked)
    }
}

/// Replaces the original at `path` with the files in `unpacked`, which [`PrepareOriginal`] has
/// returned.
#[derive(Serialize, Deserialize)]
pub(crate) struct ReplaceOriginal {
    path: String,
    unpacked: PathBuf,
}

impl FileJob for ReplaceOriginal {
    const NAME: &'static str = "replace-original";
    const TIMEOUT: Duration = LONG_TIMEOUT;
    type Output = ();

    fn perform(self) -> anyhow::Result<Self::Output> {
        let Self { path, unpacked } = self;
        let real = real_path(Path::new(&path))?;
        let place = unpacked.parent().unwrap_or(&unpacked);
        let is_inside = place == real;

        if holds_single_file(&unpacked) && !is_inside {
            fs::rename(unpacked.join(FILE_ENTRY), &real)?;
            fs::remove_dir(&unpacked)?;
        } else if holds_single_file(&unpacked) {
            remove_tree(&unpacked)?;
            anyhow::bail!("{path} is a directory, but was a file; delete it, and restore again");
        } else if is_inside {
            exchange_entries(&real, &RestoreDirectories::of(&path))?;
        } else {
            fs::rename(&unpacked, &real)?;
        }
        Ok(File::open(place)?.sync_all()?)
    }
}

/// Resolves the links in `path`, unless it does not exist.
fn real_path(path: &Path) -> io::Result<PathBuf> {
    match path.canonicalize() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(path.to_owned()),
        resolved => resolved,
    }
}

fn remove_if_present(directory: &Path) -> io::Result<()> {
    match remove_tree(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Replaces the entries, the owner and the mode of `directory` with those of its subdirectory
/// [`RestoreDirectories::unpacked`].
fn exchange_entries(directory: &Path, names: &RestoreDirectories) -> io::Result<()> {
    let unpacked = directory.join(&names.unpacked);
    let replaced = directory.join(&names.replaced);
    remove_if_present(&replaced)?;
    fs::create_dir(&replaced)?;

    let move_entries = |from: &Path, to: &Path| -> io::Result<()> {
        for entry in fs::read_dir(from)?.collect::<io::Result<Vec<_>>>()? {
            if entry.path() != unpacked && entry.path() != replaced {
                fs::rename(entry.path(), to.join(entry.file_name()))?;
            }
        }
        Ok(())
    };
    move_entries(directory, &replaced)?;
    move_entries(&unpacked, directory)?;

    let wanted = fs::metadata(&unpacked)?;
    let present = fs::metadata(directory)?;
    if rustix::process::geteuid().is_root() {
        chown(directory, Some(wanted.uid()), Some(wanted.gid()))?;
    }
    if present.mode() != wanted.mode() {
        fs::set_permissions(directory, wanted.permissions())?;
    }
    fs::remove_dir(&unpacked)?;
    remove_tree(&replaced)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Restores a snapshot with the single entry `name` to `path`.
    fn restore(path: &Path, name: &str) -> anyhow::Result<()> {
        let home = tempfile::tempdir().unwrap();
        let path = path.display().to_string();
        let unpacked =
            PrepareOriginal { home: home.path().into(), path: path.clone() }.perform()?;
        fs::write(unpacked.join(name), "restored").unwrap();
        ReplaceOriginal { path, unpacked }.perform()
    }

    fn names(directory: &Path) -> Vec<String> {
        let entries = fs::read_dir(directory).unwrap();
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
    }

    #[test]
    fn directory_keeps_its_inode_and_gets_only_the_restored_entries() {
        let root = tempfile::tempdir().unwrap();
        let photos = root.path().join("srv/photos");
        restore(&photos, "old").unwrap();
        assert_eq!(names(&photos), ["old"]);

        let inode = photos.metadata().unwrap().ino();
        restore(&photos, "new").unwrap();
        assert_eq!(names(&photos), ["new"]);
        assert_eq!(photos.metadata().unwrap().ino(), inode);
        assert_eq!(names(&root.path().join("srv")), ["photos"]);
    }

    #[test]
    fn single_file_replaces_a_file_but_no_directory() {
        let root = tempfile::tempdir().unwrap();
        let file = root.path().join("app.db");
        fs::write(&file, "present").unwrap();
        restore(&file, FILE_ENTRY).unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), "restored");

        assert!(restore(root.path(), FILE_ENTRY).is_err());
        assert_eq!(names(root.path()), ["app.db"]);
    }
}
