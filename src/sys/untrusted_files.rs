//! Opens and removes files that a task controls. A task can replace any name with a link, a pipe or
//! a device at any time, and can nest directories to any depth.

use std::collections::BTreeSet;
use std::ffi::{CStr, OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd as _, OwnedFd};
use std::path::{Component, Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Dir, FileType, Mode, OFlags, openat, renameat, statat, unlinkat};
use rustix::io::Errno;

use crate::{clock, os};

const DIRECTORY_FLAGS: OFlags = OFlags::DIRECTORY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// The maximum depth to which a removal recurses. Each level costs two file descriptors and some
/// stack.
const DEPTH_MAX: usize = 32;

/// The maximum number of links that are followed in one path, as in `path_resolution(7)`.
const LINKS_MAX: usize = 40;

/// A path that enters a directory which a task can write, and so may contain planted links. It must
/// be opened with [`locate_below`].
#[derive(Debug, PartialEq, Eq)]
pub struct UntrustedPath {
    /// The real path of the first directory on the way whose entries a task can change.
    pub directory: PathBuf,
    /// The rest of the path, without `..`. It is empty if the path names `directory` itself.
    pub rest: PathBuf,
}

/// A path whose trusted links [`resolve_trusted_links`] has followed, with the directories and
/// links along the way.
#[derive(Debug)]
pub struct ResolvedPath {
    /// The absolute path, without `..` and without the links that were followed.
    pub real: PathBuf,
    /// The real path of each directory in which a name was looked up. Whoever writes one of them
    /// can redirect the path.
    pub traversed: BTreeSet<PathBuf>,
    /// The real path of each link that was followed.
    pub links: Vec<PathBuf>,
    /// The part of the path that a task controls. `None` if the path enters no untrusted directory,
    /// so that it can be opened as usual.
    pub untrusted: Option<UntrustedPath>,
}

/// Why [`locate_below`] could not open a path safely.
#[derive(Debug, thiserror::Error)]
pub enum UntrustedPathError {
    /// The path component with this name is a symbolic link.
    #[error(
        "{} is a link that a task may have planted; remove it, or use the path that it points to",
        .0.display()
    )]
    Link(OsString),
    /// This path is absolute or contains `..`.
    #[error("{} points outside its directory; write the path without `..`", .0.display())]
    Outside(PathBuf),
    /// A component of the path is missing or inaccessible.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<UntrustedPathError> for io::Error {
    fn from(error: UntrustedPathError) -> Self {
        match error {
            UntrustedPathError::Io(error) => error,
            error => Self::other(error),
        }
    }
}

/// Resolves the symbolic links in `path`, but follows none inside an untrusted directory.
/// `is_untrusted` gets the real path of each directory on the way. The path need not exist.
///
/// # Errors
///
/// Fails if the working directory is unknown, or if there are too many links.
pub fn resolve_trusted_links(
    path: &Path,
    is_untrusted: impl Fn(&Path) -> bool,
) -> io::Result<ResolvedPath> {
    let mut traversed = BTreeSet::new();
    let mut remaining = std::path::absolute(path)?;
    let mut resolved = PathBuf::new();
    let mut entered: Option<PathBuf> = None;
    let mut has_left = false;
    let mut links = Vec::new();

    loop {
        let mut components = remaining.components();
        let Some(component) = components.next() else { break };
        let mut rest = components.as_path().to_owned();

        if component == Component::ParentDir {
            resolved.pop();
            has_left |= entered.take_if(|directory| !resolved.starts_with(directory)).is_some();
        } else if component != Component::CurDir {
            if component != Component::RootDir {
                traversed.insert(resolved.clone());
            }
            resolved.push(component);
        }

        if entered.is_none() {
            if is_untrusted(&resolved) && resolved.is_dir() {
                entered = Some(resolved.clone());
            } else if let Ok(destination) = fs::read_link(&resolved) {
                links.push(resolved.clone());
                if links.len() > LINKS_MAX {
                    return Err(Errno::LOOP.into());
                }
                resolved.pop();
                rest = destination.join(rest);
            }
        }
        remaining = rest;
    }

    // The kernel would resolve `link/..` by following the link, so such a path must not be used as
    // written.
    if entered.is_none() && has_left {
        entered = Some(resolved.parent().unwrap_or(&resolved).to_owned());
    }
    let mut untrusted = None;
    if let Some(directory) = entered {
        let rest = resolved.strip_prefix(&directory).map_err(io::Error::other)?.to_owned();
        untrusted = Some(UntrustedPath { directory, rest });
    }
    Ok(ResolvedPath { real: resolved, traversed, links, untrusted })
}

/// Opens the regular file or directory at the relative `path` for reading, without following any
/// link. Returns `None` for other kinds of files.
///
/// # Errors
///
/// Fails if the file cannot be read, or if anything but directories leads to it.
pub fn open_below(top: impl AsFd, path: &Path) -> io::Result<Option<File>> {
    let mut names = path.iter();
    let last = names.next_back().unwrap_or(OsStr::new("."));
    let mut directory = top.as_fd().try_clone_to_owned()?;
    for name in names {
        directory = openat(&directory, name, DIRECTORY_FLAGS, Mode::empty())?;
    }

    let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    open_located(&File::from(openat(&directory, last, flags | os::O_PATH, Mode::empty())?))
}

/// Opens a handle of [`locate_below`] for reading. Returns `None` unless it names a regular file or
/// a directory.
///
/// # Errors
///
/// Fails if the file cannot be read.
pub fn open_located(handle: &File) -> io::Result<Option<File>> {
    // Opening a device has effects: a watchdog reboots the host. `O_PATH` does not reach the
    // driver.
    let metadata = handle.metadata()?;
    if !metadata.is_file() && !metadata.is_dir() {
        return Ok(None);
    }
    os::reopen_for_reading(handle).map(Some)
}

/// Returns a handle that names the file at the relative `path`, whatever happens to that path
/// later. The file can be of any kind but a link. The handle cannot be read or written.
///
/// # Errors
///
/// Fails if the file does not exist, or if any part of `path` is a link or `..`.
pub fn locate_below(top: impl AsFd, path: &Path) -> Result<File, UntrustedPathError> {
    let mut handle = File::from(top.as_fd().try_clone_to_owned()?);
    for component in path.components() {
        let name = match component {
            Component::Normal(name) => name,
            Component::CurDir => continue,
            _ => return Err(UntrustedPathError::Outside(path.to_owned())),
        };

        let flags = os::O_PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        handle = File::from(openat(&handle, name, flags, Mode::empty()).map_err(io::Error::from)?);
        if handle.metadata()?.is_symlink() {
            return Err(UntrustedPathError::Link(name.to_owned()));
        }
    }
    Ok(handle)
}

/// Returns a path that leads to `file` while it is open, whatever happens to its name. Only Linux
/// has it.
pub fn proc_fd_path(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// Removes a directory tree of any depth. [`fs::remove_dir_all`] would run out of file descriptors
/// or overflow the stack in a deep tree.
///
/// # Errors
///
/// Fails if `path` does not exist, or at the first file that cannot be removed.
pub fn remove_tree(path: &Path) -> io::Result<()> {
    if path.is_symlink() {
        return fs::remove_file(path);
    }

    let top = openat(CWD, path, DIRECTORY_FLAGS, Mode::empty())?;
    while remove_entries(&top, &top, 0)? {}
    fs::remove_dir(path)
}

/// Empties `directory`. Directories that are too deep are moved into `top` instead, for a later
/// pass. Returns whether any directory was moved.
fn remove_entries(top: &OwnedFd, directory: &OwnedFd, depth: usize) -> io::Result<bool> {
    let mut has_moved = false;
    for entry in Dir::read_from(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        if name == c"." || name == c".." {
            continue;
        }
        match remove_entry(top, directory, name, depth) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => has_moved |= removed?,
        }
    }
    Ok(has_moved)
}

fn remove_entry(top: &OwnedFd, parent: &OwnedFd, name: &CStr, depth: usize) -> io::Result<bool> {
    let stat = statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
    if !FileType::from_raw_mode(stat.st_mode).is_dir() {
        unlinkat(parent, name, AtFlags::empty())?;
        return Ok(false);
    }
    if depth == DEPTH_MAX {
        let number = u64::from_le_bytes(clock::random_bytes().map_err(io::Error::other)?);
        renameat(parent, name, top, format!("deep-{number}"))?;
        return Ok(true);
    }

    let directory = openat(parent, name, DIRECTORY_FLAGS, Mode::empty())?;
    let has_moved = remove_entries(top, &directory, depth + 1)?;
    unlinkat(parent, name, AtFlags::REMOVEDIR)?;
    Ok(has_moved)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use rustix::fs::mkdirat;

    use super::*;

    #[test]
    fn deep_tree_is_removed_with_a_small_stack_and_without_following_links() {
        let outside = tempfile::tempdir().unwrap();
        let volume = outside.path().join("volume");
        fs::create_dir(&volume).unwrap();
        fs::write(outside.path().join("kept"), "").unwrap();
        symlink(outside.path(), volume.join("link")).unwrap();
        let mut directory = openat(CWD, &volume, DIRECTORY_FLAGS, Mode::empty()).unwrap();
        for _ in 0..3000 {
            mkdirat(&directory, "d", Mode::RWXU).unwrap();
            directory = openat(&directory, "d", DIRECTORY_FLAGS, Mode::empty()).unwrap();
        }
        drop(directory);

        let thread = std::thread::Builder::new().stack_size(256 * 1024);
        thread.spawn(move || remove_tree(&volume)).unwrap().join().unwrap().unwrap();

        assert!(!outside.path().join("volume").exists());
        assert!(outside.path().join("kept").exists());
    }

    #[test]
    fn file_of_a_task_is_not_opened_through_a_link_or_as_a_device() {
        let volume = tempfile::tempdir().unwrap();
        fs::write(volume.path().join("file"), "text").unwrap();
        symlink(".", volume.path().join("link")).unwrap();
        let top = File::open(volume.path()).unwrap();

        let file = open_below(&top, Path::new("file")).unwrap().unwrap();
        assert_eq!(io::read_to_string(file).unwrap(), "text");
        assert!(open_below(&top, Path::new("link/file")).is_err());
        assert!(open_below(File::open("/dev").unwrap(), Path::new("null")).unwrap().is_none());
    }
}
