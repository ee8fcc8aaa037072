//! Replacements for the Linux system calls of [`crate::os`], for other systems such as macOS.
//!
//! The calls that the command line needs are implemented differently. The calls that only members
//! need always fail.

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

/// A substitute for Linux's flag, which opens a file for reading without waiting for the writer of
/// a pipe.
pub const O_PATH: OFlags = OFlags::NONBLOCK;
pub(crate) const CLOCK_BOOTTIME: ClockId = ClockId::Monotonic;
/// A substitute for Linux's flag, without any effect.
pub const MSG_CMSG_CLOEXEC: RecvFlags = RecvFlags::empty();
/// A substitute for Linux's flag, without any effect.
pub const MSG_NOSIGNAL: SendFlags = SendFlags::empty();

/// Creates a temporary file that has no name in any directory.
///
/// # Errors
///
/// Fails if the temporary directory is not writable.
pub fn anonymous_file() -> io::Result<File> {
    tempfile::tempfile()
}

/// Returns a short path that leads to `directory`, and the guard that keeps this path valid. The
/// path is a link in `/tmp`, because the `$TMPDIR` of macOS would take up half of a socket address.
pub(crate) fn short_path(directory: &Path) -> io::Result<(PathBuf, PathGuard)> {
    let target = directory.canonicalize()?;
    let link = |path: &Path| std::os::unix::fs::symlink(&target, path);
    let link = tempfile::Builder::new().prefix("raptor-").make_in("/tmp", link)?.into_temp_path();
    Ok((link.to_path_buf(), link))
}

pub(crate) type PathGuard = tempfile::TempPath;

/// Stands in for `splice(2)`.
///
/// # Errors
///
/// Always fails with `EINVAL`, which makes the caller copy the data instead.
pub fn splice(_file: &File, _pipe: impl AsFd, _length: usize) -> Result<usize> {
    Err(Errno::INVAL)
}

/// Stands in for resizing a pipe.
///
/// # Errors
///
/// Always fails with `ENOSYS`.
pub fn fcntl_setpipe_size(_pipe: impl AsFd, _bytes: usize) -> Result<usize> {
    Err(Errno::NOSYS)
}

/// Returns `false`, because it is unknown whether writes to a mapped file update its modification
/// time.
pub fn mmap_writes_update_mtime(_file: impl AsFd) -> bool {
    false
}

/// Stands in for creating a named pipe or a device node.
///
/// # Errors
///
/// Always fails with `ENOSYS`.
pub fn mknod(_path: &Path, _kind: rustix::fs::FileType, _device: u64) -> io::Result<()> {
    Err(Errno::NOSYS.into())
}

/// Stands in for flushing a whole file system.
///
/// # Errors
///
/// Always fails with `ENOSYS`.
pub fn syncfs(_file: impl AsFd) -> Result<()> {
    Err(Errno::NOSYS)
}

/// Stands in for setting `TCP_USER_TIMEOUT`.
///
/// # Errors
///
/// Always fails with `ENOSYS`.
pub fn set_tcp_user_timeout(_socket: impl AsFd, _milliseconds: u32) -> Result<()> {
    Err(Errno::NOSYS)
}

/// Stands in for creating a named pipe.
///
/// # Errors
///
/// Always fails with `ENOSYS`.
pub fn mkfifo(_path: &Path) -> Result<()> {
    Err(Errno::NOSYS)
}

/// Stands in for opening a process descriptor.
///
/// # Errors
///
/// Always fails with `ENOSYS`.
pub fn pidfd_open(_pid: Pid) -> Result<OwnedFd> {
    Err(Errno::NOSYS)
}

pub(crate) fn clock_change_timer() -> Result<OwnedFd> {
    Err(Errno::NOSYS)
}

/// Stands in for entering a network namespace.
///
/// # Errors
///
/// Always fails with `ENOSYS`.
pub fn enter_network_namespace(_namespace: &File) -> Result<()> {
    Err(Errno::NOSYS)
}

/// Stands in for switching the user of a thread.
///
/// # Errors
///
/// Always fails with `ENOSYS`.
pub fn set_thread_user(_user: Uid, _group: Gid, _groups: &[Gid]) -> Result<()> {
    Err(Errno::NOSYS)
}

/// Stands in for adding a user to the ACL of a directory.
///
/// # Errors
///
/// Always fails with `ENOSYS`.
pub fn grant_traverse_acl(_directory: &File, _user: Uid) -> io::Result<()> {
    Err(Errno::NOSYS.into())
}

/// Stands in for adding a group to the ACL of a directory.
///
/// # Errors
///
/// Always fails with `ENOSYS`.
pub fn grant_group_traverse_acl(_directory: &File, _group: Gid) -> io::Result<()> {
    Err(Errno::NOSYS.into())
}

/// Stands in for dropping all capabilities but those for files.
///
/// # Errors
///
/// Always fails with `ENOSYS`.
pub fn keep_only_file_capabilities() -> Result<()> {
    Err(Errno::NOSYS)
}

/// Stands in for dropping all capabilities but those for the network.
///
/// # Errors
///
/// Always fails with `ENOSYS`.
pub fn keep_only_network_capabilities(_id: u32) -> Result<()> {
    Err(Errno::NOSYS)
}

/// Returns `false`, because mount points are detected only on Linux.
pub fn is_mount_point(_directory: impl AsFd, _name: &OsStr) -> bool {
    false
}

pub(crate) fn mount_tmpfs(_target: &Path) -> Result<()> {
    Err(Errno::NOSYS)
}

pub(crate) fn mount_bind(_source: &Path, _target: &Path) -> Result<()> {
    Err(Errno::NOSYS)
}

pub(crate) fn unmount_tree(_target: &Path) -> Result<()> {
    Err(Errno::NOSYS)
}

/// Stands in for requesting a signal when the parent exits.
///
/// # Errors
///
/// Always fails with `ENOSYS`.
pub fn kill_on_parent_exit() -> Result<()> {
    Err(Errno::NOSYS)
}

/// Returns `false`, because only Linux has capabilities.
pub fn has_cap_net_admin() -> bool {
    false
}

/// Stands in for letting a socket bind to a foreign address.
///
/// # Errors
///
/// Always fails with `ENOSYS`.
pub fn allow_nonlocal_bind(_socket: &socket2::Socket, _is_ipv6: bool) -> io::Result<()> {
    Err(Errno::NOSYS.into())
}

/// Returns `None`, because the total memory is read only on Linux.
pub fn total_memory() -> Option<u64> {
    None
}

pub(crate) fn reopen_for_reading(handle: &File) -> io::Result<File> {
    handle.try_clone()
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::{UnixListener, UnixStream};

    use super::*;

    #[test]
    fn socket_in_a_deep_directory_is_reached_through_a_link_that_leaves_no_trace() {
        let directory = tempfile::tempdir().unwrap();
        let deep = directory.path().join("a".repeat(120));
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
