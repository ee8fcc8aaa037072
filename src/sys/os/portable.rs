//! What the command line needs works in another way. What only members need fails.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;
use rustix::io::{Errno, Result};
use rustix::net::{RecvFlags, SendFlags};
use rustix::process::{Gid, Pid, Uid};
use rustix::time::ClockId;

pub use rustix::fs::fchown;

/// Opens for reading, without waiting for the writer of a pipe.
pub const O_PATH: OFlags = OFlags::NONBLOCK;
pub const CLOCK_BOOTTIME: ClockId = ClockId::Monotonic;
pub const MSG_CMSG_CLOEXEC: RecvFlags = RecvFlags::empty();
pub const MSG_NOSIGNAL: SendFlags = SendFlags::empty();

pub fn anonymous_file() -> io::Result<File> {
    tempfile::tempfile()
}

/// A link in `/tmp`: the `$TMPDIR` of macOS takes half of a socket's address.
pub fn short_path(folder: &Path) -> io::Result<(PathBuf, PathGuard)> {
    let target = folder.canonicalize()?;
    let link = |path: &Path| std::os::unix::fs::symlink(&target, path);
    let link = tempfile::Builder::new().prefix("raptor-").make_in("/tmp", link)?.into_temp_path();
    Ok((link.to_path_buf(), link))
}

pub type PathGuard = tempfile::TempPath;

/// The caller then copies.
pub fn splice(_file: &File, _pipe: impl AsFd, _length: usize) -> Result<usize> {
    Err(Errno::INVAL)
}

pub fn fcntl_setpipe_size(_pipe: impl AsFd, _bytes: usize) -> Result<usize> {
    Err(Errno::NOSYS)
}

pub fn times_mapped_writes(_file: impl AsFd) -> bool {
    false
}

pub fn mknod(_path: &Path, _kind: rustix::fs::FileType, _device: u64) -> io::Result<()> {
    Err(Errno::NOSYS.into())
}

pub fn syncfs(_file: impl AsFd) -> Result<()> {
    Err(Errno::NOSYS)
}

pub fn set_tcp_user_timeout(_socket: impl AsFd, _milliseconds: u32) -> Result<()> {
    Err(Errno::NOSYS)
}

pub fn mkfifo(_path: &Path) -> Result<()> {
    Err(Errno::NOSYS)
}

pub fn pidfd_open(_pid: Pid) -> Result<OwnedFd> {
    Err(Errno::NOSYS)
}

pub fn clock_change_timer() -> Result<OwnedFd> {
    Err(Errno::NOSYS)
}

pub fn enter_network_namespace(_namespace: &File) -> Result<()> {
    Err(Errno::NOSYS)
}

pub fn set_thread_user(_user: Uid, _group: Gid, _groups: &[Gid]) -> Result<()> {
    Err(Errno::NOSYS)
}

pub fn allow_search(_folder: &File, _user: Uid) -> io::Result<()> {
    Err(Errno::NOSYS.into())
}

pub fn keep_only_file_capabilities() -> Result<()> {
    Err(Errno::NOSYS)
}

pub fn keep_only_network_capabilities(_id: u32) -> Result<()> {
    Err(Errno::NOSYS)
}

pub fn is_mount_point(_directory: impl AsFd, _name: &OsStr) -> bool {
    false
}

pub fn mount_tmpfs(_target: &Path) -> Result<()> {
    Err(Errno::NOSYS)
}

pub fn mount_bind(_source: &Path, _target: &Path) -> Result<()> {
    Err(Errno::NOSYS)
}

pub fn unmount_tree(_target: &Path) -> Result<()> {
    Err(Errno::NOSYS)
}

pub fn end_with_parent() -> Result<()> {
    Err(Errno::NOSYS)
}

pub fn has_cap_net_admin() -> bool {
    false
}

pub fn allow_foreign_address(_socket: &socket2::Socket, _is_ipv6: bool) -> io::Result<()> {
    Err(Errno::NOSYS.into())
}

pub fn total_memory() -> Option<u64> {
    None
}

pub fn reopen_for_reading(handle: &File) -> io::Result<File> {
    handle.try_clone()
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::{UnixListener, UnixStream};

    use super::*;

    #[test]
    fn socket_in_a_deep_folder_is_reached_through_a_link_that_leaves_no_trace() {
        let folder = tempfile::tempdir().unwrap();
        let deep = folder.path().join("a".repeat(120));
        std::fs::create_dir(&deep).unwrap();
        let (short, guard) = short_path(&deep).unwrap();
        let _listener = UnixListener::bind(short.join("s")).unwrap();
        UnixStream::connect(short_path(&deep).unwrap().0.join("s")).unwrap();
        drop(guard);
        assert!(short.symlink_metadata().is_err() && deep.join("s").exists());
        assert_eq!(short_path(&deep.join("no")).unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn splice_fails_in_the_way_that_makes_an_upload_copy() {
        let file = anonymous_file().unwrap();
        let error = io::Error::from(splice(&file, &file, 1).unwrap_err());
        assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
    }
}
