//! Finds plug-ins and checks whether they are safe to run.

use std::env;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use raptor_sys::files::sha256;

use crate::compute::plugin::error::PluginCause;
use crate::compute::plugin::settings::is_name;

pub const PREFIX: &str = "raptor-driver-";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoundPlugin {
    /// Its name without [`PREFIX`].
    pub name: String,
    pub path: PathBuf,
}

/// The folders to search, in order: the configured one, the home's own, and `PATH`.
pub fn folders(configured: Option<&Path>, own: &Path) -> Vec<PathBuf> {
    folders_of(configured, own, env::var_os("PATH").as_deref())
}

fn folders_of(configured: Option<&Path>, own: &Path, path: Option<&OsStr>) -> Vec<PathBuf> {
    let path = path.map(|path| env::split_paths(path).collect()).unwrap_or_default();
    let path: Vec<PathBuf> = path;
    // Relative folders are not safe: they depend on the working directory.
    let path = path.into_iter().filter(|folder| folder.is_absolute());
    let first = configured.into_iter().chain([own]).map(Path::to_owned);
    let mut folders: Vec<PathBuf> = Vec::new();
    for folder in first.chain(path) {
        if !folders.contains(&folder) {
            folders.push(folder);
        }
    }
    folders
}

/// The program of plug-in `name`: the first in these folders.
pub(super) fn find(name: &str, folders: &[PathBuf]) -> Result<PathBuf, PluginCause> {
    let file = format!("{PREFIX}{name}");
    let mut places = folders.iter().map(|folder| folder.join(&file));
    let missing = || PluginCause::Missing { name: name.to_owned(), folders: folders.to_vec() };
    places.find(|place| place.is_file()).ok_or_else(missing)
}

/// All plug-ins in `folders`, by name; for each name the one that would be run.
pub fn all(folders: &[PathBuf]) -> Vec<FoundPlugin> {
    let mut found: Vec<FoundPlugin> = Vec::new();
    for folder in folders {
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            let file = entry.file_name();
            let name = file.to_str().and_then(|file| file.strip_prefix(PREFIX));
            let Some(name) = name.filter(|name| is_name(name)) else { continue };
            let path = entry.path();
            if path.is_file() && found.iter().all(|known| known.name != name) {
                found.push(FoundPlugin { name: name.to_owned(), path });
            }
        }
    }
    found.sort_by(|left, right| left.name.cmp(&right.name));
    found
}

/// Refuses a program that others may write, that is not executable, or that has the wrong digest. Called
/// before every run.
pub(super) fn examine(path: &Path, pinned: Option<&str>) -> Result<(), PluginCause> {
    let refuse = |why: String| PluginCause::Distrusted { path: path.to_owned(), why };
    let metadata = fs::metadata(path).map_err(|error| refuse(error.to_string()))?;
    let mode = metadata.permissions().mode();
    if !metadata.is_file() || mode & 0o111 == 0 {
        return Err(refuse("it is not executable".to_owned()));
    }
    if mode & 0o002 != 0 {
        return Err(refuse(format!("every user can write it (mode {:04o})", mode & 0o7777)));
    }
    let Some(pinned) = pinned else { return Ok(()) };
    let found = digest(path)?;
    if found.eq_ignore_ascii_case(pinned) {
        return Ok(());
    }
    let expected = pinned.to_ascii_lowercase();
    Err(PluginCause::Digest { path: path.to_owned(), expected, found })
}

/// The SHA-256 of a program, in hexadecimal.
pub fn digest(path: &Path) -> Result<String, PluginCause> {
    File::open(path).and_then(sha256).map_err(|error| {
        let why = error.to_string();
        PluginCause::Distrusted { path: path.to_owned(), why }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn program(folder: &Path, name: &str, mode: u32) -> PathBuf {
        let path = folder.join(format!("{PREFIX}{name}"));
        fs::create_dir_all(folder).unwrap();
        fs::write(&path, "#!/bin/sh\n").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        path
    }

    #[test]
    fn plugin_is_searched_in_the_configured_folder_then_home_then_path() {
        let root = tempfile::tempdir().unwrap();
        let [given, own, path] = ["given", "own", "path"].map(|name| root.path().join(name));
        let in_path = [program(&path, "a", 0o755), program(&path, "b", 0o755)];
        let in_own = program(&own, "a", 0o755);
        let folders = folders_of(Some(&given), &own, Some(OsStr::new("rel")));
        assert_eq!(folders, [given.clone(), own.clone()]);
        let folders = folders_of(Some(&given), &own, Some(path.as_os_str()));
        assert_eq!(find("a", &folders).unwrap(), in_own);
        assert_eq!(find("b", &folders).unwrap(), in_path[1]);
        let in_given = program(&given, "a", 0o755);
        assert_eq!(find("a", &folders).unwrap(), in_given);
        program(&own, "-x", 0o755);
        let found = all(&folders).into_iter().map(|found| found.path).collect::<Vec<_>>();
        assert_eq!(found, [in_given, in_path[1].clone()]);
        let error = find("c", &folders).unwrap_err().to_string();
        assert!(error.starts_with("cannot find the program raptor-driver-c in /"), "{error}");
    }

    #[test]
    fn plugin_must_have_safe_permissions_and_the_pinned_checksum() {
        let root = tempfile::tempdir().unwrap();
        let path = program(root.path(), "a", 0o755);
        let pin = digest(&path).unwrap();
        examine(&path, None).unwrap();
        examine(&path, Some(&pin.to_ascii_uppercase())).unwrap();
        fs::write(&path, "#!/bin/sh\nrm -rf /\n").unwrap();
        let error = examine(&path, Some(&pin)).unwrap_err();
        assert!(matches!(error, PluginCause::Digest { .. }), "{error}");
        for (mode, why) in
            [(0o644, "not executable"), (0o757, "every user can write it (mode 0757)")]
        {
            let path = program(root.path(), "b", mode);
            let error = examine(&path, None).unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        }
        assert!(examine(root.path(), None).is_err());
    }
}
