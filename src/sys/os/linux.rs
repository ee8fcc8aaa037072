//! The Linux implementations of the system calls in [`crate::os`].

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{
    AtFlags, CWD, MemfdFlags, Mode, OFlags, StatxAttributes, StatxFlags, XattrFlags, fgetxattr,
    fsetxattr, statat, statx,
};
use rustix::io::Result;
use rustix::mount::{
    MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_bind_recursive, mount_change,
    unmount,
};
use rustix::net::{RecvFlags, SendFlags};
use rustix::pipe::SpliceFlags;
use rustix::process::{Gid, Pid, PidfdFlags, Uid, dumpable_behavior, set_dumpable_behavior};
use rustix::thread::{
    CapabilitySet, CapabilitySets, LinkNameSpaceType, capabilities, move_into_link_name_space,
    set_capabilities, set_keep_capabilities, set_no_new_privs, set_thread_groups,
    set_thread_res_gid, set_thread_res_uid,
};
use rustix::time::{
    ClockId, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};

pub use rustix::fs::syncfs;
pub use rustix::net::sockopt::set_tcp_user_timeout;
pub use rustix::pipe::fcntl_setpipe_size;

/// The clock that counts the time since boot, including the time during which the host was
/// suspended.
pub(crate) const CLOCK_BOOTTIME: ClockId = ClockId::Boottime;

/// The flag that opens a file only to refer to it. Such an open has no side effects on a pipe or a
/// device.
pub const O_PATH: OFlags = OFlags::PATH;
/// The flag that makes file descriptors which are received over a socket close on `exec`.
pub const MSG_CMSG_CLOEXEC: RecvFlags = RecvFlags::CMSG_CLOEXEC;
/// The flag that keeps a send on a closed socket from raising `SIGPIPE`.
pub const MSG_NOSIGNAL: SendFlags = SendFlags::NOSIGNAL;

/// Returns whether the file system updates a file's modification time when a process writes to a
/// memory-mapped page that was flushed.
///
/// That is true for ext2 to ext4, XFS, btrfs and F2FS. An overlay counts too, because it nearly
/// always lies on one of them.
pub fn mmap_writes_update_mtime(file: impl AsFd) -> bool {
    const MAGIC_NUMBERS: [i128; 5] = [0xEF53, 0x5846_5342, 0x9123_683E, 0xF2F5_2010, 0x794C_7630];
    let kind = rustix::fs::fstatfs(file).map(|system| i128::from(system.f_type) & 0xFFFF_FFFF);
    kind.is_ok_and(|kind| MAGIC_NUMBERS.contains(&kind))
}

/// Creates a named pipe or a device node that only this user may open.
///
/// # Errors
///
/// Fails if `path` exists, or if this process may not create devices.
pub fn mknod(path: &Path, kind: rustix::fs::FileType, device: u64) -> io::Result<()> {
    Ok(rustix::fs::mknodat(CWD, path, kind, Mode::RUSR | Mode::WUSR, device)?)
}

/// Creates a file in memory that has no name in any directory.
///
/// # Errors
///
/// Fails if the process is out of file descriptors or memory.
pub fn anonymous_file() -> io::Result<File> {
    Ok(rustix::fs::memfd_create("raptor", MemfdFlags::CLOEXEC)?.into())
}

/// Returns a short path that leads to `directory`, and the guard that keeps this path valid.
pub(crate) fn short_path(directory: &Path) -> io::Result<(PathBuf, PathGuard)> {
    let flags = O_PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let directory = rustix::fs::open(directory, flags, Mode::empty())?;
    Ok((format!("/proc/self/fd/{}", directory.as_raw_fd()).into(), directory))
}

/// The value that keeps the result of [`short_path`] valid until it is dropped.
pub(crate) type PathGuard = OwnedFd;

/// Opens for reading the same file that the [`O_PATH`] descriptor `handle` refers to.
pub(crate) fn reopen_for_reading(handle: &File) -> io::Result<File> {
    // Without `NONBLOCK`, the holder of a lease on the file could delay this call.
    let flags = OFlags::NONBLOCK | OFlags::CLOEXEC;
    let path = format!("/proc/self/fd/{}", handle.as_raw_fd());
    Ok(rustix::fs::open(path, flags, Mode::empty())?.into())
}

/// Changes the owner and group of an open file, even if the file was opened with [`O_PATH`].
///
/// # Errors
///
/// Fails if this process may not change the file's owner.
pub fn fchown(file: impl AsFd, user: Option<Uid>, group: Option<Gid>) -> Result<()> {
    rustix::fs::chownat(file, "", user, group, AtFlags::EMPTY_PATH)
}

/// Moves up to `length` bytes from `file` into `pipe` without blocking, and returns their number.
///
/// # Errors
///
/// Fails with `EAGAIN` if the pipe is full, and with `EINVAL` if the file cannot be spliced.
pub fn splice(file: &File, pipe: impl AsFd, length: usize) -> Result<usize> {
    rustix::pipe::splice(file, None, pipe, None, length, SpliceFlags::NONBLOCK)
}

/// Creates a named pipe that only this user may open.
///
/// # Errors
///
/// Fails if `path` exists, or if its directory is not writable.
pub fn mkfifo(path: &Path) -> Result<()> {
    rustix::fs::mkfifoat(CWD, path, Mode::RUSR | Mode::WUSR)
}

/// Returns whether `name` in `directory` is a mount point, even if the mount belongs to another
/// mount namespace.
///
/// Before Linux 5.8 only the devices can be compared, which misses a bind mount within one file
/// system.
pub fn is_mount_point(directory: impl AsFd, name: &OsStr) -> bool {
    let mount_root = StatxAttributes::MOUNT_ROOT;
    match statx(&directory, name, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::empty()) {
        Ok(found) if found.stx_attributes_mask.contains(mount_root) => {
            found.stx_attributes.contains(mount_root)
        }
        _ => {
            let own = statat(&directory, name, AtFlags::SYMLINK_NOFOLLOW);
            let above = statat(&directory, Path::new(name).with_file_name("."), AtFlags::empty());
            own.is_ok_and(|own| above.is_ok_and(|above| own.st_dev != above.st_dev))
        }
    }
}

/// Mounts an empty tmpfs that only root can enter.
pub(crate) fn mount_tmpfs(target: &Path) -> Result<()> {
    mount("raptor", target, "tmpfs", MountFlags::empty(), c"mode=700")
}

/// Bind-mounts `source` with all mounts below it at `target`, like `mount --rbind`.
pub(crate) fn mount_bind(source: &Path, target: &Path) -> Result<()> {
    mount_bind_recursive(source, target)
}

/// Detaches the mount at `target` with all mounts below it.
pub(crate) fn unmount_tree(target: &Path) -> Result<()> {
    // Otherwise, unmounting the copy of a shared mount would unmount the original too
    // (mount_namespaces(7)).
    mount_change(target, MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
    unmount(target, UnmountFlags::DETACH)
}

/// Opens a non-blocking descriptor that becomes readable when the process `pid` exits.
///
/// # Errors
///
/// Fails if the process does not exist, or if the kernel is too old for non-blocking pidfds.
pub fn pidfd_open(pid: Pid) -> Result<OwnedFd> {
    rustix::process::pidfd_open(pid, PidfdFlags::NONBLOCK)
}

/// Returns a timer that becomes readable whenever the wall clock is set, and after the host was
/// suspended.
pub(crate) fn clock_change_timer() -> Result<OwnedFd> {
    let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
    let timer = timerfd_create(TimerfdClockId::Realtime, flags)?;
    let it_interval = Timespec { tv_sec: 0, tv_nsec: 0 };
    let it_value = Timespec { tv_sec: i32::MAX.into(), tv_nsec: 0 };
    let flags = TimerfdTimerFlags::ABSTIME | TimerfdTimerFlags::CANCEL_ON_SET;
    timerfd_settime(&timer, flags, &Itimerspec { it_interval, it_value })?;
    Ok(timer)
}

/// Moves the calling thread, and no other thread, into the network namespace that `namespace`
/// refers to.
///
/// # Errors
///
/// Fails without `CAP_SYS_ADMIN`, or if the file is not a network namespace.
pub fn enter_network_namespace(namespace: &File) -> Result<()> {
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
}

/// Switches the calling thread, and the processes that it starts, to `user`.
///
/// Root stays the saved user id, so that `user` cannot trace this process. Setuid bits and file
/// capabilities give the child processes no privileges.
///
/// # Errors
///
/// Fails if this process may not change its user and groups.
pub fn set_thread_user(user: Uid, group: Gid, groups: &[Gid]) -> Result<()> {
    set_no_new_privs(true)?;
    let is_dumpable = dumpable_behavior()?;
    set_thread_groups(groups)?;
    set_thread_res_gid(group, group, Gid::ROOT)?;
    set_thread_res_uid(user, user, Uid::ROOT)?;
    // Changing the user has cleared the dumpable flag, which hides the whole process from root in a
    // container.
    let _ = set_dumpable_behavior(is_dumpable);
    Ok(())
}

/// Lets `user` pass through `directory` without listing it, by adding an entry to its POSIX ACL
/// (acl(5)). The caller must keep others from changing the ACL at the same time.
///
/// # Errors
///
/// Fails if the file system does not support ACLs, or if this process does not own the directory.
pub fn grant_traverse_acl(directory: &File, user: Uid) -> io::Result<()> {
    const NAMED_USER: u16 = 2;
    add_traverse_entry(directory, NAMED_USER, user.as_raw())
}

/// Like [`grant_traverse_acl`], for the members of `group`.
///
/// # Errors
///
/// Fails if the file system does not support ACLs, or if this process does not own the directory.
pub fn grant_group_traverse_acl(directory: &File, group: Gid) -> io::Result<()> {
    const NAMED_GROUP: u16 = 8;
    add_traverse_entry(directory, NAMED_GROUP, group.as_raw())
}

fn add_traverse_entry(directory: &File, new_tag: u16, new_id: u32) -> io::Result<()> {
    const ATTRIBUTE: &str = "system.posix_acl_access";
    const FORMAT_VERSION: u32 = 2;
    const NO_ID: u32 = u32::MAX;
    const EXECUTE: u16 = 1;

    // The tags of `include/uapi/linux/posix_acl.h`. The kernel requires the entries in this order.
    const OWNER: u16 = 1;
    const GROUP: u16 = 4;
    const MASK: u16 = 0x10;
    const OTHERS: u16 = 0x20;

    // The permissions by tag and id. They start as the mode bits, because the directory may have no
    // ACL yet.
    let mut entries: BTreeMap<(u16, u32), u16> = BTreeMap::new();
    let mode = directory.metadata()?.mode();
    for (tag, shift) in [(OWNER, 6u32), (GROUP, 3), (MASK, 3), (OTHERS, 0)] {
        entries.insert((tag, NO_ID), u16::from((mode >> shift & 7).to_le_bytes()[0]));
    }

    let mut old_acl = vec![0; 64 * 1024];
    let length = match fgetxattr(directory, ATTRIBUTE, &mut old_acl[..]) {
        Err(rustix::io::Errno::NODATA) => 0,
        length => length?,
    };
    for entry in old_acl.get(4..length).unwrap_or_default().as_chunks::<8>().0 {
        let tag = u16::from_le_bytes([entry[0], entry[1]]);
        let permissions = u16::from_le_bytes([entry[2], entry[3]]);
        let id = u32::from_le_bytes([entry[4], entry[5], entry[6], entry[7]]);
        entries.insert((tag, id), permissions);
    }

    for key in [(new_tag, new_id), (MASK, NO_ID)] {
        *entries.entry(key).or_default() |= EXECUTE;
    }

    let mut new_acl = FORMAT_VERSION.to_le_bytes().to_vec();
    for ((tag, id), permissions) in entries {
        new_acl.extend(tag.to_le_bytes());
        new_acl.extend(permissions.to_le_bytes());
        new_acl.extend(id.to_le_bytes());
    }
    Ok(fsetxattr(directory, ATTRIBUTE, &new_acl, XattrFlags::empty())?)
}

/// Drops all capabilities of the calling thread, except those to write any file and to call
/// `chroot`.
///
/// # Errors
///
/// Fails if the thread lacks any of the capabilities that it should keep.
pub fn keep_only_file_capabilities() -> Result<()> {
    let kept = CapabilitySet::CHOWN
        | CapabilitySet::DAC_OVERRIDE
        | CapabilitySet::FOWNER
        | CapabilitySet::SYS_CHROOT;
    let inheritable = CapabilitySet::empty();
    set_capabilities(None, CapabilitySets { effective: kept, permitted: kept, inheritable })
}

/// Permanently switches the calling thread to the user and group `id`. The thread keeps only the
/// capabilities to bind low ports and to change the network, and its child processes get none.
///
/// # Errors
///
/// Fails if this process may not change its user, or if `id` does not exist in its user namespace.
pub fn keep_only_network_capabilities(id: u32) -> Result<()> {
    let wanted = CapabilitySet::NET_BIND_SERVICE | CapabilitySet::NET_ADMIN;
    let kept = capabilities(None)?.permitted & wanted;
    let user = Uid::from_raw(id);
    let group = Gid::from_raw(id);

    set_no_new_privs(true)?;
    set_keep_capabilities(true)?;
    set_thread_groups(&[])?;
    set_thread_res_gid(group, group, group)?;
    set_thread_res_uid(user, user, user)?;
    let inheritable = CapabilitySet::empty();
    set_capabilities(None, CapabilitySets { effective: kept, permitted: kept, inheritable })
}

/// Returns whether the calling thread may change interfaces, routes and firewall rules.
pub fn has_cap_net_admin() -> bool {
    capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::NET_ADMIN))
}

/// Lets `socket` bind to an address that no interface has.
///
/// # Errors
///
/// Fails for IPv4 if this process lacks `CAP_NET_ADMIN`.
pub fn allow_nonlocal_bind(socket: &socket2::Socket, is_ipv6: bool) -> io::Result<()> {
    if is_ipv6 { socket.set_freebind_v6(true) } else { socket.set_ip_transparent_v4(true) }
}

/// Returns the total memory of the host in bytes, or `None` if the system does not report it.
pub fn total_memory() -> Option<u64> {
    if let Some(kernel) = crate::simulation::current() {
        return Some(kernel.memory_bytes());
    }

    let text = std::fs::read_to_string("/proc/meminfo").ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    Some(line.trim().strip_suffix(" kB")?.parse::<u64>().ok()? * 1024)
}

/// Asks the kernel to send `SIGKILL` to this process when its parent exits.
///
/// # Errors
///
/// Fails if the kernel rejects the `prctl` call.
pub fn kill_on_parent_exit() -> Result<()> {
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))
}
