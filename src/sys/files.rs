//! Files that only their owner may read and that are never half-written; logs; the paths of the running
//! program and of unix sockets.

use std::fs::{self, DirBuilder, File, Metadata, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, fchown, lchown};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use data_encoding::HEXLOWER;
use ring::digest::{Context, SHA256};

use crate::disk::{Flush, flush};
use crate::{os, simulation};

#[derive(Debug, thiserror::Error)]
#[error("cannot {action} {path}")]
pub struct FileError {
    /// The operation: `read`, `write`, ...
    pub action: &'static str,
    pub path: PathBuf,
    #[source]
    pub source: io::Error,
}

impl FileError {
    pub fn new(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self { action, path, source }
    }

    pub fn is_disk_full(&self) -> bool {
        matches!(
            self.source.kind(),
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge
        )
    }
}

/// Creates a folder and its parents with mode 0700. New folders belong to the owner of the folder above.
pub fn create_folder(path: &Path) -> Result<(), FileError> {
    let missing: Vec<&Path> = path.ancestors().take_while(|path| !path.exists()).collect();
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(FileError::new("create folder", path))?;
    missing.into_iter().rev().for_each(give_to_owner);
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

/// The home of the user for that of a `local` machine, which is in its `machines/CLUSTER/NAME`. Otherwise
/// `home` itself.
pub fn outermost_home(home: &Path) -> &Path {
    let is_machines = |path: &&Path| path.file_name().is_some_and(|name| name == "machines");
    home.ancestors().nth(2).filter(is_machines).and_then(Path::parent).unwrap_or(home)
}

/// Gives a new file or folder that root created to the owner of its parent folder, who could not use it
/// otherwise. If that fails, it stays root's.
pub fn give_to_owner(path: &Path) {
    if !rustix::process::geteuid().is_root() {
        return;
    }
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    if let Ok(owner) = fs::metadata(folder.unwrap_or(Path::new(".")))
        && owner.uid() != 0
    {
        let _ = lchown(path, Some(owner.uid()), Some(owner.gid()));
    }
}

/// Replaces a file so that a crash leaves the old or the new content, never a mixture: writes a temporary
/// file (mode 0600), syncs it, renames it, syncs the folder. The file keeps its owner; a new one belongs to
/// the owner of the folder. After an error the old content stays. Of several writers at once, the last to
/// finish wins.
pub fn write_atomic(path: &Path, content: &[u8]) -> Result<(), FileError> {
    static WRITES: AtomicU64 = AtomicU64::new(0);
    let folder = path.parent().unwrap_or(Path::new("."));
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let number = WRITES.fetch_add(1, Ordering::Relaxed);
    let temporary = folder.join(format!(".{name}.{}-{number}.new", std::process::id()));
    let before = fs::symlink_metadata(path).ok().filter(|found| found.uid() != 0);

    // The error names the destination, because the temporary file is gone when a user reads it.
    let created = write_new(&temporary, content).map_err(FileError::new("write", path));
    let written = created.and_then(|file| {
        keep_owner(&file, folder, before.as_ref());
        fs::rename(&temporary, path).map_err(FileError::new("replace", path))?;
        sync_folder(folder)
    });
    if written.is_err() {
        // Only a leftover; the caller gets the original error.
        let _ = fs::remove_file(&temporary);
    }
    written
}

/// Opens a file for reading and writing. A new one is empty and has mode 0600.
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

fn write_new(path: &Path, content: &[u8]) -> io::Result<File> {
    // A process with the same id may have left a file. A link at this place is not followed.
    let _ = fs::remove_file(path);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(content)?;
    flush(&file, Flush::File)?;
    Ok(file)
}

/// Gives root's new file to the owner of the file `before`, or else to the owner of `folder`.
fn keep_owner(file: &File, folder: &Path, before: Option<&Metadata>) {
    if !rustix::process::geteuid().is_root() {
        return;
    }
    let folder = if folder.as_os_str().is_empty() { Path::new(".") } else { folder };
    let owner = before.cloned().or_else(|| fs::metadata(folder).ok());
    if let Some(owner) = owner.filter(|owner| owner.uid() != 0) {
        // Some file systems do not store owners; that is fine.
        let _ = fchown(file, Some(owner.uid()), Some(owner.gid()));
    }
}

/// Waits until a folder's entries are on disk.
pub fn sync_folder(folder: &Path) -> Result<(), FileError> {
    let folder = if folder.as_os_str().is_empty() { Path::new(".") } else { folder };
    File::open(folder)
        .and_then(|handle| flush(&handle, Flush::File))
        .map_err(FileError::new("write folder", folder))
}

/// Reads a file of at most `size_max` bytes. A longer one is an error of kind `FileTooLarge`.
pub fn read_bounded(path: &Path, size_max: u64) -> Result<Vec<u8>, FileError> {
    use std::io::Read;
    let fail = || FileError::new("read", path);
    let file = File::open(path).map_err(fail())?;
    let mut content = Vec::new();
    file.take(size_max.saturating_add(1)).read_to_end(&mut content).map_err(fail())?;
    if u64::try_from(content.len()).unwrap_or(u64::MAX) > size_max {
        let why = format!("longer than {size_max} bytes");
        return Err(fail()(io::Error::new(io::ErrorKind::FileTooLarge, why)));
    }
    Ok(content)
}

/// The SHA-256 of all that `reader` returns, in hexadecimal.
pub fn sha256(reader: impl Read) -> io::Result<String> {
    sha256_of_copy(reader, |_| Ok(()))
}

/// The same, while `write` gets all these bytes.
pub fn sha256_of_copy(
    mut reader: impl Read,
    mut write: impl FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<String> {
    // Programs and images pass here. Without instructions for SHA, `ring` is faster than `sha2`.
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

/// The same text for all paths that lead to one file or folder of one computer: `BOOT:DEVICE:INODE`.
pub fn file_id(path: &Path) -> Option<String> {
    let metadata = fs::metadata(path).ok()?;
    if let Some(kernel) = simulation::current() {
        return Some(kernel.file_id(path));
    }
    Some(format!("{}:{}:{}", crate::process::boot_id(), metadata.dev(), metadata.ino()))
}

/// The log is rotated at this size, in bytes.
pub const LOG_SIZE_MAX: u64 = 4 * 1024 * 1024;

/// Renames a large log to `PATH.1`.
pub fn rotate_log(path: &Path) -> io::Result<()> {
    rotated(path).map_or(Ok(()), |rotated| fs::rename(path, rotated))
}

/// `PATH.1`, if the log is large enough to be moved there.
fn rotated(path: &Path) -> Option<PathBuf> {
    let is_large = fs::metadata(path).is_ok_and(|metadata| metadata.len() > LOG_SIZE_MAX);
    let mut rotated = path.as_os_str().to_owned();
    rotated.push(".1");
    is_large.then(|| rotated.into())
}

/// Moves a large log to `PATH.1` while it is in use. It copies the content and empties the file, because the
/// agent has it open for appending.
pub fn shorten_log(path: &Path) -> io::Result<()> {
    let Some(rotated) = rotated(path) else { return Ok(()) };
    fs::copy(path, rotated)?;
    fs::OpenOptions::new().write(true).open(path)?.set_len(0)
}

/// Starts this program again. The link also works after its file was replaced or removed.
pub const OWN_PROGRAM: &str = "/proc/self/exe";

/// In the arguments of [`OWN_PROGRAM`] in a terminal request, the agent replaces this word with its home.
pub const OWN_HOME: &str = "{home}";

/// Tells builds of raptor apart without reading all of the program: the first page of an ELF file has the
/// linker's build id and the sizes of the segments. Empty if it cannot be read.
pub fn build_id() -> &'static str {
    static ID: std::sync::OnceLock<String> = std::sync::OnceLock::new();
    ID.get_or_init(|| {
        File::open(OWN_PROGRAM).and_then(|file| sha256(file.take(4096))).unwrap_or_default()
    })
}

/// The file to which the link `program` leads, for systemd: it cannot follow [`OWN_PROGRAM`]. After an
/// upgrade this is the new program.
pub fn installed_program(program: &Path) -> io::Result<PathBuf> {
    let path = std::fs::read_link(program)?;
    let text = path.to_string_lossy();
    Ok(text.strip_suffix(" (deleted)").map_or_else(|| path.clone(), PathBuf::from))
}

/// Longest path that is used unchanged, in bytes.
const PATH_LENGTH_MAX: usize = 100;

/// A path that fits into a socket address: 108 bytes on Linux, 104 on macOS (`sun_path`, unix(7)). A longer
/// one goes through another name of its folder, so it is valid as long as this value exists.
#[derive(Debug)]
pub struct SocketPath {
    path: PathBuf,
    _folder: Option<os::PathGuard>,
}

impl SocketPath {
    pub fn new(path: &Path) -> io::Result<Self> {
        let (Some(folder), Some(name)) = (path.parent(), path.file_name()) else {
            return Ok(Self { path: path.to_owned(), _folder: None });
        };
        if path.as_os_str().len() <= PATH_LENGTH_MAX {
            return Ok(Self { path: path.to_owned(), _folder: None });
        }
        let (folder, guard) = os::short_path(folder)?;
        Ok(Self { path: folder.join(name), _folder: Some(guard) })
    }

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
    fn created_files_and_folders_are_accessible_only_to_their_owner() {
        let folder = tempfile::tempdir().unwrap();
        let inner = folder.path().join("a/b");
        create_folder(&inner).unwrap();
        create_folder(&inner).unwrap();
        let file = inner.join("f");
        write_atomic(&file, b"one").unwrap();
        write_atomic(&file, b"two").unwrap();
        assert_eq!(fs::read(&file).unwrap(), b"two");
        assert_eq!((mode(&inner), mode(&file)), (0o700, 0o600));
        assert_eq!(fs::read_dir(&inner).unwrap().count(), 1);
    }

    #[test]
    fn threads_can_replace_one_file_at_once() {
        let folder = tempfile::tempdir().unwrap();
        let file = &folder.path().join("f");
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
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    #[test]
    fn files_that_root_writes_get_the_owner_of_their_folder() {
        let folder = tempfile::tempdir().unwrap();
        let owner = |path: &Path| fs::metadata(path).unwrap().uid();
        let own = owner(folder.path());
        let users = if rustix::process::geteuid().is_root() { 1234 } else { own };
        std::os::unix::fs::chown(folder.path(), Some(users), None).unwrap();
        let inner = folder.path().join("a/b");
        create_folder(&inner).unwrap();
        write_atomic(&inner.join("new"), b"1").unwrap();
        open_or_create(&inner.join("lock")).unwrap();
        for path in ["a", "a/b", "a/b/new", "a/b/lock"] {
            assert_eq!(owner(&folder.path().join(path)), users, "{path}");
        }
        if users != own {
            std::os::unix::fs::chown(inner.join("new"), Some(77), None).unwrap();
            write_atomic(&inner.join("new"), b"2").unwrap();
            assert_eq!(owner(&inner.join("new")), 77, "the file keeps its owner");
        }
    }

    #[test]
    fn failed_write_names_the_file_and_leaves_no_temporary_file() {
        let folder = tempfile::tempdir().unwrap();
        let target = folder.path().join("taken");
        create_folder(&target.join("not empty")).unwrap();
        let error = write_atomic(&target, b"x").unwrap_err();
        assert!(error.to_string().ends_with("taken"), "{error}");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    #[test]
    fn file_over_the_length_limit_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("f");
        write_atomic(&file, b"12345").unwrap();
        assert_eq!(read_bounded(&file, 5).unwrap(), b"12345");
        assert!(read_bounded(&file, 4).is_err());
    }

    #[test]
    fn large_log_file_is_rotated() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("agent.log");
        rotate_log(&path).unwrap();
        fs::write(&path, vec![b'x'; 100]).unwrap();
        rotate_log(&path).unwrap();
        assert!(path.exists());
        fs::write(&path, vec![b'x'; 4 * 1024 * 1024 + 1]).unwrap();
        let mut writer = fs::OpenOptions::new().append(true).open(&path).unwrap();
        shorten_log(&path).unwrap();
        writer.write_all(b"on").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"on");
        fs::write(&path, vec![b'x'; 4 * 1024 * 1024 + 1]).unwrap();
        rotate_log(&path).unwrap();
        assert!(!path.exists() && folder.path().join("agent.log.1").exists());
    }

    #[test]
    fn unix_socket_with_a_too_long_path_is_reachable() {
        let folder = tempfile::tempdir().unwrap();
        let deep = folder.path().join("a".repeat(80)).join("b".repeat(80));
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
