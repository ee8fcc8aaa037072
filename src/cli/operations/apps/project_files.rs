//! The files of the person who deploys: Compose files and what services mount.

use std::fs;
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use raptor_compose::{LocalPath, ProjectFiles};
use raptor_model::service::{CarriedFile, FolderOwner};
use raptor_sys::files::sha256;

/// Largest file that is read as text.
const TEXT_SIZE_MAX: u64 = 4 * 1024 * 1024;

/// Most bytes and files that travel with a revision for one mount.
const FOLDER_SIZE_MAX: u64 = 16 * 1024 * 1024;
const FOLDER_FILES_MAX: usize = 2_000;

/// The files of this computer.
#[derive(Debug, Clone, Copy, Default)]
pub struct Project;

impl ProjectFiles for Project {
    fn read(&self, path: &str) -> Result<Option<String>, String> {
        let file = match fs::File::open(path) {
            Ok(file) => file,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error.to_string()),
        };
        let mut text = String::new();
        let read = file.take(TEXT_SIZE_MAX + 1).read_to_string(&mut text);
        read.map_err(|error| error.to_string())?;
        if text.len() as u64 > TEXT_SIZE_MAX {
            return Err("it is larger than 4 MiB".to_owned());
        }
        Ok(Some(text))
    }

    fn inspect(&self, path: &str) -> Result<LocalPath, String> {
        inspect(Path::new(path)).map_err(|error| error.to_string())
    }
}

fn inspect(path: &Path) -> io::Result<LocalPath> {
    let metadata = match fs::metadata(path) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(LocalPath::Missing),
        Err(error) => return Err(error),
    };
    if metadata.is_file() {
        if metadata.len() > FOLDER_SIZE_MAX {
            return Ok(LocalPath::TooLarge);
        }
        return Ok(LocalPath::File(carried(path, String::new())?));
    }
    if !metadata.is_dir() {
        return Ok(LocalPath::Special);
    }
    let (mut names, mut size) = (Vec::new(), 0);
    for entry in walkdir::WalkDir::new(path).sort_by_file_name() {
        let entry = entry?;
        let metadata = fs::metadata(entry.path());
        // A socket or a broken link in the folder does not travel.
        let Some(metadata) = metadata.ok().filter(fs::Metadata::is_file) else { continue };
        size += metadata.len();
        if size > FOLDER_SIZE_MAX || names.len() >= FOLDER_FILES_MAX {
            return Ok(LocalPath::TooLarge);
        }
        names.push(entry.into_path());
    }
    let file = |name: &PathBuf| {
        let inner = name.strip_prefix(path).map_err(io::Error::other)?;
        carried(name, inner.to_string_lossy().into_owned())
    };
    let is_mine = metadata.uid() == rustix::process::getuid().as_raw();
    let owner = FolderOwner {
        uid: metadata.uid(),
        gid: metadata.gid(),
        mode: metadata.permissions().mode() & 0o7777,
    };
    let owner = if names.is_empty() && is_mine { None } else { Some(owner) };
    Ok(LocalPath::Folder(names.iter().map(file).collect::<io::Result<_>>()?, owner))
}

fn carried(path: &Path, name: String) -> io::Result<CarriedFile> {
    let file = fs::File::open(path)?;
    let metadata = file.metadata()?;
    let mode = metadata.permissions().mode() & 0o777;
    Ok(CarriedFile { path: name, sha256: sha256(file)?, size_bytes: metadata.len(), mode })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folder_travels_unless_it_is_too_large() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name).display().to_string();
        fs::create_dir(path("a")).unwrap();
        fs::write(path("a/b"), "text").unwrap();
        fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o700)).unwrap();
        let LocalPath::Folder(files, Some(owner)) = Project.inspect(&path("")).unwrap() else {
            panic!()
        };
        assert_eq!((files[0].path.as_str(), files[0].size_bytes), ("a/b", 4));
        assert_eq!((owner.uid, owner.mode), (rustix::process::getuid().as_raw(), 0o700));
        fs::create_dir(path("empty")).unwrap();
        assert_eq!(Project.inspect(&path("empty")), Ok(LocalPath::Folder(Vec::new(), None)));
        assert!(matches!(Project.inspect(&path("a/b")), Ok(LocalPath::File(_))));
        assert_eq!(Project.inspect(&path("none")), Ok(LocalPath::Missing));
        assert_eq!(Project.inspect("/dev/null"), Ok(LocalPath::Special));
        let large = fs::File::create(path("large")).unwrap();
        large.set_len(FOLDER_SIZE_MAX + 1).unwrap();
        assert_eq!(Project.inspect(&path("")), Ok(LocalPath::TooLarge));
        assert_eq!(Project.read(&path("none")), Ok(None));
    }
}
