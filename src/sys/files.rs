//! File helpers: private files and directories, atomic writes, hashing, log rotation, and the paths
//! of the running binary and of Unix sockets.

use std::fs::{self, DirBuilder, File, Metadata, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, fchown, lchown};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use data_encoding::HEXLOWER;
use ring::digest::{Context, SHA256};

use crate::disk::{FlushScope, flush};
use crate::{os, simulation};

/// An I/O error, together with the operation and the path that caused it.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action} {path}")]
pub struct FileError {
    /// The operation as a verb, such as `read` or `write`.
    pub action: &'static str,
    /// The file or directory that the operation was applied to.
    pub path: PathBuf,
    /// The error of the operating system.
    #[source]
    pub source: io::Error,
}

impl FileError {
    /// Returns a function for `map_err` that adds `action` and `path` to an I/O error.
    pub fn new(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self { action, path, source }
    }
}

/// Creates a directory and its missing parents with mode 0700. If this process is root, each new
/// directory is given to the owner of its parent.
///
/// # Errors
///
/// Fails if a directory cannot be created. An existing directory is not an error.
pub fn create_directory(path: &Path) -> Result<(), FileError> {
    let missing: Vec<&Path> = path.ancestors().take_while(|path| !path.exists()).collect();
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(FileError::new("create directory", path))?;
    missing.into_iter().rev().for_each(chown_to_parent_owner);
    Ok(())
}

/// Lists a directory in the order of the names. A missing directory counts as empty.
///
/// # Errors
///
/// Fails if the directory exists, but cannot be read.
pub fn list_directory(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut paths = entries.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}

/// Like [`list_directory`], but leaves out files and links.
///
/// # Errors
///
/// Fails if the directory exists, but cannot be read.
pub fn subdirectories(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = list_directory(directory)?;
    paths.retain(|path| path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()));
    Ok(paths)
}

/// Returns the user's own raptor home if `home` belongs to a `local` machine, whose home is
/// `machines/CLUSTER/NAME` inside the user's home. Otherwise returns `home` itself.
pub fn outermost_home(home: &Path) -> &Path {
    let is_machines = |path: &&Path| path.file_name().is_some_and(|name| name == "machines");
    home.ancestors().nth(2).filter(is_machines).and_then(Path::parent).unwrap_or(home)
}

/// Gives a file or directory that root has just created to the owner of its parent directory, who
/// could not use it otherwise. Does nothing unless this process is root, and ignores failures.
pub fn chown_to_parent_owner(path: &Path) {
    if !rustix::process::geteuid().is_root() {
        return;
    }
    let directory = path.parent().filter(|directory| !directory.as_os_str().is_empty());
    if let Ok(owner) = fs::metadata(directory.unwrap_or(Path::new(".")))
        && owner.uid() != 0
    {
        let _ = lchown(path, Some(owner.uid()), Some(owner.gid()));
    }
}

/// Replaces the file at `path` atomically and durably: a crash leaves either the old or the new
/// content.
///
/// This writes a temporary file with mode 0600, syncs it, renames it, and syncs the directory. An
/// existing file keeps its owner, and a new file belongs to the owner of the directory. Of several
/// concurrent writers, the last to finish wins.
///
/// # Errors
///
/// Fails if any of these steps fails, for example because the disk is full. The old content stays
/// unless only the final sync has failed.
pub fn write_atomic(path: &Path, content: &[u8]) -> Result<(), FileError> {
    static WRITES: AtomicU64 = AtomicU64::new(0);
    let directory = path.parent().unwrap_or(Path::new("."));
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let number = WRITES.fetch_add(1, Ordering::Relaxed);
    let temporary = directory.join(format!(".{name}.{}-{number}.new", std::process::id()));
    let before = fs::symlink_metadata(path).ok().filter(|found| found.uid() != 0);

    // The error names the destination, because the temporary file is gone when a user reads it.
    let created = write_new(&temporary, content).map_err(FileError::new("write", path));
    let written = created.and_then(|file| {
        keep_owner(&file, directory, before.as_ref());
        fs::rename(&temporary, path).map_err(FileError::new("replace", path))?;
        sync_directory(directory)
    });
    if written.is_err() {
        // The temporary file is only a leftover, so the caller gets the original error.
        let _ = fs::remove_file(&temporary);
    }
    written
}

/// Opens a file for reading and writing, without truncating it. A missing file is created with
/// mode 0600.
///
/// # Errors
///
/// Fails if the directory does not exist, or if permission is denied.
pub fn open_or_create(path: &Path) -> io::Result<File> {
    let is_new = !path.exists();
    let mut options = OpenOptions::new();
    let file =
        options.read(true).write(true).create(true).truncate(false).mode(0o600).open(path)?;
    if is_new {
        keep_owner(&file, path.parent().unwrap_or(Path::new(".")), None);
    }
    Ok(file)
}

/// Creates an empty file with mode 0600 in place of any file or link at `path`.
///
/// # Errors
///
/// Fails if the directory does not exist, or if permission is denied.
pub fn create_private(path: &Path) -> io::Result<File> {
    // A leftover file may have another mode. `create_new` does not follow a link at this path.
    let _ = fs::remove_file(path);
    OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)
}

/// Creates a file with mode 0600, writes `content`, and syncs the file.
fn write_new(path: &Path, content: &[u8]) -> io::Result<File> {
    let mut file = create_private(path)?;
    file.write_all(content)?;
    flush(&file, FlushScope::File)?;
    Ok(file)
}

/// Changes the owner of the new `file` to that of the file it replaces, whose metadata is `before`.
/// Without `before`, the owner of `directory` is used. Does nothing unless this process is root.
fn keep_owner(file: &File, directory: &Path, before: Option<&Metadata>) {
    if !rustix::process::geteuid().is_root() {
        return;
    }
    let directory = if directory.as_os_str().is_empty() { Path::new(".") } else { directory };
    let owner = before.cloned().or_else(|| fs::metadata(directory).ok());
    if let Some(owner) = owner.filter(|owner| owner.uid() != 0) {
        // Some file systems do not store owners; that is fine.
        let _ = fchown(file, Some(owner.uid()), Some(owner.gid()));
    }
}

/// Waits until the entries of a directory are on disk, which makes a preceding creation or rename
/// durable.
///
/// # Errors
///
/// Fails if the directory cannot be opened or synced.
pub fn sync_directory(directory: &Path) -> Result<(), FileError> {
    let directory = if directory.as_os_str().is_empty() { Path::new(".") } else { directory };
    File::open(directory)
        .and_then(|handle| flush(&handle, FlushScope::File))
        .map_err(FileError::new("write directory", directory))
}

/// Reads a whole file of at most `size_max` bytes.
///
/// # Errors
///
/// Fails if the file cannot be read. A longer file gives an error of the kind `FileTooLarge`.
pub fn read_bounded(path: &Path, size_max: u64) -> Result<Vec<u8>, FileError> {
    use std::io::Read;
    let fail = || FileError::new("read", path);
    let file = File::open(path).map_err(fail())?;
    let mut content = Vec::new();
    file.take(size_max.saturating_add(1)).read_to_end(&mut content).map_err(fail())?;
    if u64::try_from(content.len()).unwrap_or(u64::MAX) > size_max {
        let message = format!("longer than {size_max} bytes");
        return Err(fail()(io::Error::new(io::ErrorKind::FileTooLarge, message)));
    }
    Ok(content)
}

/// Returns the SHA-256 of everything that `reader` yields, in hexadecimal.
///
/// # Errors
///
/// Fails if reading fails.
pub fn sha256(reader: impl Read) -> io::Result<String> {
    copy_with_sha256(reader, |_| Ok(()))
}

/// Passes everything that `reader` yields to `write`, and returns the SHA-256 of those bytes in
/// hexadecimal.
///
/// # Errors
///
/// Fails if reading fails, or if `write` fails.
pub fn copy_with_sha256(
    mut reader: impl Read,
    mut write: impl FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<String> {
    // Whole binaries and images are hashed here. On CPUs without SHA instructions, `ring` is faster
    // than `sha2`.
    let mut hash = Context::new(&SHA256);
    let mut buffer = vec![0; 64 * 1024];
    loop {
        match reader.read(&mut buffer) {
            Ok(0) => return Ok(HEXLOWER.encode(hash.finish().as_ref())),
            Ok(length) => {
                hash.update(&buffer[..length]);
                write(&buffer[..length])?;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

/// Returns the id `BOOT:DEVICE:INODE`, which is equal for all paths that lead to the same file or
/// directory on the same host. Returns `None` if `path` is inaccessible.
pub fn file_id(path: &Path) -> Option<String> {
    let metadata = fs::metadata(path).ok()?;
    if let Some(kernel) = simulation::current() {
        return Some(kernel.file_id(path));
    }
    Some(format!("{}:{}:{}", crate::process::boot_id(), metadata.dev(), metadata.ino()))
}

/// The size in bytes above which a log file is rotated.
pub const LOG_SIZE_MAX: u64 = 4 * 1024 * 1024;

/// Renames the log at `path` to `PATH.1` if it is larger than [`LOG_SIZE_MAX`].
///
/// # Errors
///
/// Fails if the file cannot be renamed. A missing log is not an error.
pub fn rotate_log(path: &Path) -> io::Result<()> {
    let Some(target) = rotation_target(path) else { return Ok(()) };
    fs::rename(path, target)
}

/// Returns `PATH.1` if the log is large enough to be rotated, or else `None`.
fn rotation_target(path: &Path) -> Option<PathBuf> {
    if fs::metadata(path).ok()?.len() <= LOG_SIZE_MAX {
        return None;
    }

    let mut target = path.as_os_str().to_owned();
    target.push(".1");
    Some(target.into())
}

/// Rotates a log that is in use, if it is larger than [`LOG_SIZE_MAX`]. This copies the content to
/// `PATH.1` and truncates the file, because the agent has the file open for appending.
///
/// # Errors
///
/// Fails if the file cannot be copied or truncated.
pub fn copy_and_truncate_log(path: &Path) -> io::Result<()> {
    let Some(target) = rotation_target(path) else { return Ok(()) };
    fs::copy(path, target)?;
    fs::OpenOptions::new().write(true).open(path)?.set_len(0)
}

/// The path with which this process can execute its own binary. It works even after the file was
/// replaced or removed.
pub const OWN_BINARY: &str = "/proc/self/exe";

/// A placeholder in the arguments of [`OWN_BINARY`] in a terminal request, which the agent replaces
/// with its home directory.
pub const OWN_HOME_PLACEHOLDER: &str = "{home}";

/// Returns an id that distinguishes builds of raptor, or an empty string if the binary cannot be
/// read.
///
/// The id is a hash of only the first page of the ELF file, which has the linker's build id and the
/// sizes of the segments.
pub fn build_id() -> &'static str {
    static ID: std::sync::OnceLock<String> = std::sync::OnceLock::new();
    ID.get_or_init(|| {
        File::open(OWN_BINARY).and_then(|file| sha256(file.take(4096))).unwrap_or_default()
    })
}

/// Resolves a link such as [`OWN_BINARY`] to the path of the installed binary, for systemd, which
/// cannot follow that link. After an upgrade, the path leads to the new binary.
///
/// # Errors
///
/// Fails if `binary` is not a readable symbolic link.
pub fn installed_binary(binary: &Path) -> io::Result<PathBuf> {
    let path = std::fs::read_link(binary)?;
    let text = path.to_string_lossy();
    Ok(text.strip_suffix(" (deleted)").map_or_else(|| path.clone(), PathBuf::from))
}

/// The maximum length in bytes of a socket path that is used unchanged.
const PATH_LENGTH_MAX: usize = 100;

/// A path to a Unix socket that fits into a socket address, which has 108 bytes on Linux and 104 on
/// macOS (`sun_path` in unix(7)). A longer path is replaced with an alias of its directory, which
/// is valid only while this value exists.
#[derive(Debug)]
pub struct SocketPath {
    path: PathBuf,
    _alias: Option<os::PathGuard>,
}

impl SocketPath {
    /// Wraps `path`, and shortens it if necessary.
    ///
    /// # Errors
    ///
    /// Fails if the path is too long and no alias for its directory can be made, for example
    /// because the directory does not exist.
    pub fn new(path: &Path) -> io::Result<Self> {
        let (Some(directory), Some(name)) = (path.parent(), path.file_name()) else {
            return Ok(Self { path: path.to_owned(), _alias: None });
        };
        if path.as_os_str().len() <= PATH_LENGTH_MAX {
            return Ok(Self { path: path.to_owned(), _alias: None });
        }
        let (directory, guard) = os::short_path(directory)?;
        Ok(Self { path: directory.join(name), _alias: Some(guard) })
    }

    /// Returns the path to bind or connect to.
    pub fn as_path(&self) -> &Path {
        &self.path
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::os::unix::net::{UnixListener, UnixStream};

    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn created_files_and_directories_are_accessible_only_to_their_owner() {
        let directory = tempfile::tempdir().unwrap();
        let inner = directory.path().join("a/b");
        create_directory(&inner).unwrap();
        create_directory(&inner).unwrap();
        let file = inner.join("f");
        write_atomic(&file, b"one").unwrap();
        write_atomic(&file, b"two").unwrap();
        assert_eq!(fs::read(&file).unwrap(), b"two");
        assert_eq!((mode(&inner), mode(&file)), (0o700, 0o600));
        assert_eq!(fs::read_dir(&inner).unwrap().count(), 1);
    }

    #[test]
    fn threads_can_replace_one_file_at_once() {
        let directory = tempfile::tempdir().unwrap();
        let file = &directory.path().join("f");
        std::thread::scope(|scope| {
            for byte in 0..8 {
                scope.spawn(move || {
                    for _ in 0..10 {
                        write_atomic(file, &[byte; 100]).unwrap();
                        let found = fs::read(file).unwrap();
                        assert_eq!(found, [found[0]; 100]);
                    }
                });
            }
        });
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    #[test]
    fn files_that_root_writes_get_the_owner_of_their_directory() {
        let directory = tempfile::tempdir().unwrap();
        let owner = |path: &Path| fs::metadata(path).unwrap().uid();
        let own = owner(directory.path());
        let users = if rustix::process::geteuid().is_root() { 1234 } else { own };
        std::os::unix::fs::chown(directory.path(), Some(users), None).unwrap();
        let inner = directory.path().join("a/b");
        create_directory(&inner).unwrap();
        write_atomic(&inner.join("new"), b"1").unwrap();
        open_or_create(&inner.join("lock")).unwrap();
        for path in ["a", "a/b", "a/b/new", "a/b/lock"] {
            assert_eq!(owner(&directory.path().join(path)), users, "{path}");
        }
        if users != own {
            std::os::unix::fs::chown(inner.join("new"), Some(77), None).unwrap();
            write_atomic(&inner.join("new"), b"2").unwrap();
            assert_eq!(owner(&inner.join("new")), 77, "the file keeps its owner");
        }
    }

    #[test]
    fn failed_write_names_the_file_and_leaves_no_temporary_file() {
        let directory = tempfile::tempdir().unwrap();
        let target = directory.path().join("taken");
        create_directory(&target.join("not empty")).unwrap();
        let error = write_atomic(&target, b"x").unwrap_err();
        assert!(error.to_string().ends_with("taken"), "{error}");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    #[test]
    fn file_over_the_length_limit_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("f");
        write_atomic(&file, b"12345").unwrap();
        assert_eq!(read_bounded(&file, 5).unwrap(), b"12345");
        assert!(read_bounded(&file, 4).is_err());
    }

    #[test]
    fn large_log_file_is_rotated() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("agent.log");
        rotate_log(&path).unwrap();
        fs::write(&path, vec![b'x'; 100]).unwrap();
        rotate_log(&path).unwrap();
        assert!(path.exists());
        fs::write(&path, vec![b'x'; 4 * 1024 * 1024 + 1]).unwrap();
        let mut writer = fs::OpenOptions::new().append(true).open(&path).unwrap();
        copy_and_truncate_log(&path).unwrap();
        writer.write_all(b"on").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"on");
        fs::write(&path, vec![b'x'; 4 * 1024 * 1024 + 1]).unwrap();
        rotate_log(&path).unwrap();
        assert!(!path.exists() && directory.path().join("agent.log.1").exists());
    }

    #[test]
    fn unix_socket_with_a_too_long_path_is_reachable() {
        let directory = tempfile::tempdir().unwrap();
        let deep = directory.path().join("a".repeat(80)).join("b".repeat(80));
        std::fs::create_dir_all(&deep).unwrap();
        let path = deep.join("agent.sock");
        assert!(UnixListener::bind(&path).is_err(), "the path is not long enough for this test");

        let short = SocketPath::new(&path).unwrap();
        let listener = UnixListener::bind(short.as_path()).unwrap();
        let _client = UnixStream::connect(SocketPath::new(&path).unwrap().as_path()).unwrap();
        listener.accept().unwrap();
    }

    #[test]
    fn short_socket_path_is_used_unchanged() {
        let path = Path::new("/run/raptor/agent.sock");
        assert_eq!(SocketPath::new(path).unwrap().as_path(), path);
    }
}
