//! Paths of unix sockets beyond the system's length limit.
//!
//! A socket address holds 108 bytes (`sun_path`, unix(7)). A longer path goes through a descriptor of its
//! folder: `/proc/self/fd/N/agent.sock` is always short.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};

/// Longest path that is used unchanged, in bytes.
const PATH_LENGTH_MAX: usize = 100;

/// A path that fits into a socket address. It is valid as long as this value exists.
#[derive(Debug)]
pub struct SocketPath {
    path: PathBuf,
    _folder: Option<OwnedFd>,
}

impl SocketPath {
    /// Shortens `path` if needed.
    ///
    /// # Errors
    /// When the folder of a long path cannot be opened.
    pub fn new(path: &Path) -> io::Result<Self> {
        let (Some(folder), Some(name)) = (path.parent(), path.file_name()) else {
            return Ok(Self { path: path.to_owned(), _folder: None });
        };
        if path.as_os_str().len() <= PATH_LENGTH_MAX {
            return Ok(Self { path: path.to_owned(), _folder: None });
        }
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let folder = rustix::fs::open(folder, flags, Mode::empty())?;
        let path = PathBuf::from(format!("/proc/self/fd/{}", folder.as_raw_fd())).join(name);
        Ok(Self { path, _folder: Some(folder) })
    }

    /// The path to bind or connect to.
    pub fn as_path(&self) -> &Path {
        &self.path
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::{UnixListener, UnixStream};

    use super::*;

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
