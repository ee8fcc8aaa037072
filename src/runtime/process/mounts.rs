//! What a process task finds in its working folder: links to its files, folders and volumes.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Component, Path, PathBuf};

use raptor_model::TaskSpec;
use raptor_model::service::{Mount, MountSource};
use raptor_sys::error::SystemError;
use raptor_sys::files::create_folder;

use crate::TaskCause;
use crate::names::volume_name;

/// Fills the working folder `work`. Volumes are folders below `volumes`.
pub(super) fn prepare(work: &Path, volumes: &Path, spec: &TaskSpec) -> Result<(), TaskCause> {
    for mount in &spec.service.mounts {
        let target = Path::new(&mount.target);
        let source = source(volumes, spec, mount)?;
        if source.as_deref() == Some(target) {
            continue;
        }
        let is_inside = target.components().all(|part| matches!(part, Component::Normal(_)));
        if !is_inside || mount.target.is_empty() {
            return Err(TaskCause::Settings {
                path: mount.target.clone(),
                message: "a process has its mounts in its working folder: write a relative path \
                          without `..`"
                    .to_owned(),
            });
        }
        let place = work.join(target);
        match source {
            Some(source) => {
                create_folder(place.parent().unwrap_or(work))?;
                let linked = symlink(&source, &place);
                linked.map_err(|error| SystemError::io("create", place, error))?;
            }
            None => create_folder(&place)?,
        }
    }
    Ok(())
}

/// The path of what is mounted; none for a new folder.
fn source(volumes: &Path, spec: &TaskSpec, mount: &Mount) -> Result<Option<PathBuf>, TaskCause> {
    Ok(match &mount.source {
        MountSource::Volume { name, .. } if name.is_empty() => None,
        MountSource::Volume { name, subpath } => {
            let folder = volumes.join(volume_name(spec, name));
            let is_new = !folder.exists();
            create_folder(&folder)?;
            if let Some(initial) = spec.carried.get(&mount.target).filter(|_| is_new) {
                copy(initial, &folder).map_err(|error| SystemError::io("fill", &folder, error))?;
            }
            Some(subpath.as_ref().map_or(folder.clone(), |subpath| folder.join(subpath)))
        }
        MountSource::HostPath { path } => Some(PathBuf::from(path)),
        MountSource::File { .. } | MountSource::Folder { .. } => {
            let path = spec.carried.get(&mount.target);
            Some(path.cloned().ok_or_else(|| missing(&mount.target))?)
        }
        MountSource::Tmpfs { .. } => None,
    })
}

/// The error for a file that should have travelled with the revision.
pub(crate) fn missing(target: &str) -> TaskCause {
    let message = "its content is not on this machine".to_owned();
    TaskCause::Settings { path: target.to_owned(), message }
}

fn copy(from: &Path, to: &Path) -> std::io::Result<()> {
    for entry in walkdir::WalkDir::new(from).min_depth(1) {
        let entry = entry?;
        let place = to.join(entry.path().strip_prefix(from).map_err(std::io::Error::other)?);
        if entry.file_type().is_dir() {
            fs::create_dir_all(&place)?;
        } else {
            fs::copy(entry.path(), &place)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::spec;

    fn mount(target: &str, source: MountSource) -> Mount {
        Mount { target: target.to_owned(), source, read_only: false, options: Vec::new() }
    }

    fn volume(target: &str) -> Mount {
        mount(target, MountSource::Volume { name: "db".to_owned(), subpath: None })
    }

    #[test]
    fn volumes_outlive_tasks_and_begin_with_their_files() {
        let folder = tempfile::tempdir().unwrap();
        let (work, volumes) = (folder.path().join("work"), folder.path().join("volumes"));
        let initial = folder.path().join("initial");
        fs::create_dir_all(initial.join("a")).unwrap();
        fs::write(initial.join("a/b"), "first").unwrap();
        let mut spec = spec("shop.db.1.1", &["true"]);
        spec.service.mounts = vec![volume("var/data")];
        spec.carried.insert("var/data".to_owned(), initial);
        for content in ["first", "changed"] {
            fs::create_dir(&work).unwrap();
            prepare(&work, &volumes, &spec).unwrap();
            let file = work.join("var/data/a/b");
            assert_eq!(fs::read_to_string(&file).unwrap(), content);
            fs::write(&file, "changed").unwrap();
            fs::remove_dir_all(&work).unwrap();
        }
        assert!(volumes.join("shop_db/a/b").exists());
    }

    #[test]
    fn mount_outside_the_working_folder_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let mut spec = spec("shop.db.1.1", &["true"]);
        for target in ["/data", "../data", "a/../../b", ""] {
            spec.service.mounts = vec![volume(target)];
            let error = prepare(folder.path(), &folder.path().join("v"), &spec).unwrap_err();
            assert!(matches!(error, TaskCause::Settings { .. }), "{target}: {error}");
        }
        let source = MountSource::HostPath { path: "/etc/hosts".to_owned() };
        spec.service.mounts = vec![mount("/etc/hosts", source)];
        prepare(folder.path(), folder.path(), &spec).unwrap();
    }
}
