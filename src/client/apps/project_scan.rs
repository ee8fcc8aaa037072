//! Scans and hashes the paths that services mount from the project directory on this host.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use raptor_compose::ProjectFileError;
use raptor_model::manifest::{Entry, EntryContent, PACK_BYTES_MAX, Tree, path_in_app_directory};
use raptor_sys::files::copy_with_sha256;

use crate::error::CommandError;

/// The maximum number of files, directories and links in all mounted paths together.
const ENTRIES_MAX: usize = 1_000_000;

/// The maximum size of all mounted files together. Any one of them therefore fits into a pack.
const BYTES_MAX: u64 = PACK_BYTES_MAX;

const ON_A_MEMBER: &str = "to mount a path on a member, use its absolute path";

/// A regular file on this host, with the hash and the size in bytes that it had during the scan.
#[derive(Debug, Clone)]
pub struct LocalFile {
    pub path: PathBuf,
    pub sha256: String,
    pub size: u64,
}

/// The files found so far in the mounted paths of a project directory.
#[derive(Debug, Default)]
pub struct Scan {
    directory: PathBuf,
    /// The scanned entries, keyed by their location in the manifest.
    pub tree: Tree,
    /// One file for each distinct content, keyed by its SHA-256 hash.
    pub files: BTreeMap<String, LocalFile>,
    pub warnings: Vec<String>,
}

impl Scan {
    pub fn new(directory: &Path) -> Result<Self, CommandError> {
        let directory = fs::canonicalize(directory)
            .map_err(|error| unreadable_file_error(directory, &error))?;
        Ok(Self { directory, ..Self::default() })
    }

    /// Converts a project-relative `path` to an absolute path, without following symbolic links.
    fn local(&self, path: &str) -> PathBuf {
        let mut local = self.directory.clone();
        for name in path.split('/').filter(|name| *name != ".") {
            if name == ".." {
                local.pop();
            } else {
                local.push(name);
            }
        }
        local
    }

    /// Resolves the symbolic links in the path of a mount, as Docker would. Fails if they lead out
    /// of the project directory.
    pub fn resolve(&self, path: &str) -> Result<String, CommandError> {
        let local = self.local(path);
        let existing = local.ancestors().find(|above| above.symlink_metadata().is_ok());
        let existing = existing.unwrap_or(&local);
        let real =
            fs::canonicalize(existing).map_err(|error| unreadable_file_error(existing, &error))?;
        if real == existing {
            return Ok(path.to_owned());
        }
        let real = real.join(local.strip_prefix(existing).unwrap_or(Path::new("")));
        let Ok(inside) = real.strip_prefix(&self.directory) else {
            let reason =
                format!("{path} points outside the project directory, to {}", real.display());
            return Err(CommandError::usage(reason)
                .with_hint(format!("replace the link with its target; {ON_A_MEMBER}")));
        };
        Ok(format!("./{}", utf8_name(inside, &local)?).trim_end_matches('/').to_owned())
    }

    /// Fails if `paths`, which must come from [`Self::resolve`], together contain too much to be
    /// uploaded. This reads no file, so call it before [`Self::add`].
    pub fn check_size(&self, paths: &[String]) -> Result<(), CommandError> {
        let mut roots: Vec<(PathBuf, &String)> =
            paths.iter().map(|path| (self.local(path), path)).collect();
        roots.sort();
        roots.dedup_by(|(inner, _), (outer, _)| inner.starts_with(outer));

        let mut entries = 0;
        let mut bytes: u64 = 0;
        for (root, path) in roots {
            // `add` reports the entries that cannot be read.
            for found in walkdir::WalkDir::new(root).into_iter().flatten() {
                entries += 1;
                if found.file_type().is_file() {
                    bytes = bytes.saturating_add(found.metadata().map_or(0, |file| file.len()));
                }

                let limit = if entries > ENTRIES_MAX {
                    "a million files"
                } else if bytes > BYTES_MAX {
                    "64 GiB"
                } else {
                    continue;
                };
                let message = format!("with {path}, the mounted paths have more than {limit}");
                return Err(CommandError::usage(message).with_hint(ON_A_MEMBER));
            }
        }
        Ok(())
    }

    /// Scans everything at and below `path`, which must come from [`Self::resolve`]. Does nothing
    /// if the path does not exist.
    pub fn add(&mut self, path: &str) -> Result<(), CommandError> {
        let local = self.local(path);
        let top = path_in_app_directory(path);
        match local.symlink_metadata() {
            _ if self.tree.contains_key(&top) => return Ok(()),
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(unreadable_file_error(&local, &error)),
            Ok(found) if found.is_dir() || found.is_file() => {}
            Ok(_) => {
                let error = CommandError::usage(format!("{path} is a socket, a pipe or a device"));
                return Err(error.with_hint(ON_A_MEMBER));
            }
        }

        for found in walkdir::WalkDir::new(&local).sort_by_file_name() {
            let found = found.map_err(|error| {
                let place = error.path().unwrap_or(&local).to_owned();
                unreadable_file_error(
                    &place,
                    &error.into_io_error().unwrap_or_else(|| ErrorKind::Other.into()),
                )
            })?;
            let place = found.path();
            let inner = utf8_name(place.strip_prefix(&local).unwrap_or(place), place)?;
            let Some(entry) = self.entry(place)? else {
                self.warnings.push(format!(
                    "{path}/{inner} is left out: it is a socket, a pipe or a device"
                ));
                continue;
            };
            self.tree.insert(format!("{top}/{inner}").trim_end_matches('/').to_owned(), entry);
        }
        Ok(())
    }

    /// Returns the manifest entry for `path`, and remembers a regular file in `files`. Returns
    /// `None` for a socket, pipe or device.
    fn entry(&mut self, path: &Path) -> Result<Option<Entry>, CommandError> {
        let failed = |error: io::Error| unreadable_file_error(path, &error);
        let metadata = path.symlink_metadata().map_err(failed)?;
        let content = if metadata.is_dir() {
            EntryContent::Directory
        } else if metadata.is_symlink() {
            EntryContent::Link(utf8_name(&fs::read_link(path).map_err(failed)?, path)?.to_owned())
        } else if !metadata.is_file() {
            return Ok(None);
        } else {
            let mut size = 0;
            let count = |bytes: &[u8]| {
                size += bytes.len() as u64;
                Ok(())
            };
            let sha256 =
                copy_with_sha256(File::open(path).map_err(failed)?, count).map_err(failed)?;
            let file = LocalFile { path: path.to_owned(), sha256: sha256.clone(), size };
            self.files.entry(sha256.clone()).or_insert(file);
            EntryContent::File { sha256, size }
        };
        let seconds = metadata.mtime().saturating_mul(1_000_000_000);
        Ok(Some(Entry {
            content,
            mode: metadata.mode() & 0o7777,
            owner: (metadata.uid(), metadata.gid()),
            mtime_ns: seconds.saturating_add(metadata.mtime_nsec()),
        }))
    }
}

/// Fails if a symbolic link inside `directory` or its Git repository leads `path` out of
/// `directory`. Other links, such as those in `/etc`, belong to the host and are trusted.
pub(crate) fn reject_escaping_symlinks(
    directory: &Path,
    path: &Path,
) -> Result<(), ProjectFileError> {
    // A path that does not exist cannot leak anything.
    let Ok(real) = fs::canonicalize(path) else { return Ok(()) };
    let directory = fs::canonicalize(directory)?;
    let repository =
        directory.ancestors().find(|ancestor| ancestor.join(".git").exists()).unwrap_or(&directory);
    let is_foreign = |link: &Path| {
        let place = link.parent().and_then(|parent| fs::canonicalize(parent).ok());
        link.is_symlink() && place.is_some_and(|place| place.starts_with(repository))
    };
    if real.starts_with(&directory) || !path.ancestors().any(is_foreign) {
        return Ok(());
    }
    Err(ProjectFileError::LinkEscapes { target: real })
}

/// Returns `name` as a string, or an error that names `place` if it is not valid UTF-8.
fn utf8_name<'p>(name: &'p Path, place: &Path) -> Result<&'p str, CommandError> {
    name.to_str().ok_or_else(|| {
        let error =
            CommandError::usage(format!("{} has a name that is not UTF-8", place.display()));
        error.with_hint(format!("rename it; {ON_A_MEMBER}"))
    })
}

pub fn unreadable_file_error(path: &Path, error: &io::Error) -> CommandError {
    CommandError::user(format!("cannot read {}: {error}", path.display())).with_hint(
        "a deploy copies everything in a mounted path: make it readable, or move it away",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounted_paths_have_a_total_size_in_which_each_file_counts_once() {
        let directory = tempfile::tempdir().unwrap();
        for name in ["a", "b"] {
            fs::create_dir(directory.path().join(name)).unwrap();
            let sparse = File::create(directory.path().join(name).join("file")).unwrap();
            sparse.set_len(40 << 30).unwrap();
        }
        let scan = Scan::new(directory.path()).unwrap();

        scan.check_size(&["./a/file", "./a", "./a", "./missing"].map(str::to_owned)).unwrap();
        let error = scan.check_size(&["./a", "./b"].map(str::to_owned)).unwrap_err();
        assert_eq!(error.message(), "with ./b, the mounted paths have more than 64 GiB");
    }
}
