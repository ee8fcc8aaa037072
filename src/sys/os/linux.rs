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

pub const CLOCK_BOOTTIME: ClockId = ClockId::Boottime;

/// Opens a file only to name it. That has no effect on a pipe or a device.
pub const O_PATH: OFlags = OFlags::PATH;
pub const MSG_CMSG_CLOEXEC: RecvFlags = RecvFlags::CMSG_CLOEXEC;
pub const MSG_NOSIGNAL: SendFlags = SendFlags::NOSIGNAL;

/// Whether the file system sets a file's time when a program writes to a mapped page that was flushed.
/// These are ext2 to ext4, XFS, btrfs, F2FS, and an overlay, which nearly always lies on one of them.
pub fn times_mapped_writes(file: impl AsFd) -> bool {
    const MAGIC_NUMBERS: [i128; 5] = [0xEF53, 0x5846_5342, 0x9123_683E, 0xF2F5_2010, 0x794C_7630];
    let kind = rustix::fs::fstatfs(file).map(|system| i128::from(system.f_type) & 0xFFFF_FFFF);
    kind.is_ok_and(|kind| MAGIC_NUMBERS.contains(&kind))
}

/// Creates a pipe or a device that only this user may open.
pub fn mknod(path: &Path, kind: rustix::fs::FileType, device: u64) -> io::Result<()> {
    Ok(rustix::fs::mknodat(CWD, path, kind, Mode::RUSR | Mode::WUSR, device)?)
}

/// A file without a name, in memory.
pub fn anonymous_file() -> io::Result<File> {
    Ok(rustix::fs::memfd_create("raptor", MemfdFlags::CLOEXEC)?.into())
}

/// A short path of `folder`, and what keeps it valid.
pub fn short_path(folder: &Path) -> io::Result<(PathBuf, PathGuard)> {
    let flags = O_PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let folder = rustix::fs::open(folder, flags, Mode::empty())?;
    Ok((format!("/proc/self/fd/{}", folder.as_raw_fd()).into(), folder))
}

pub type PathGuard = OwnedFd;

/// Opens the very file that `handle` names, which was opened with [`O_PATH`].
pub fn reopen_for_reading(handle: &File) -> io::Result<File> {
    // Without `NONBLOCK`, the holder of a lease on the file could delay this call.
    let flags = OFlags::NONBLOCK | OFlags::CLOEXEC;
    let path = format!("/proc/self/fd/{}", handle.as_raw_fd());
    Ok(rustix::fs::open(path, flags, Mode::empty())?.into())
}

/// Also for a file that was opened with [`O_PATH`].
pub fn fchown(file: impl AsFd, user: Option<Uid>, group: Option<Gid>) -> Result<()> {
    rustix::fs::chownat(file, "", user, group, AtFlags::EMPTY_PATH)
}

/// Does not block. `EINVAL` if the file cannot be spliced.
pub fn splice(file: &File, pipe: impl AsFd, length: usize) -> Result<usize> {
    rustix::pipe::splice(file, None, pipe, None, length, SpliceFlags::NONBLOCK)
}

/// A named pipe for this user only.
pub fn mkfifo(path: &Path) -> Result<()> {
    rustix::fs::mkfifoat(CWD, path, Mode::RUSR | Mode::WUSR)
}

/// Also for a mount of another mount namespace. Before Linux 5.8 only the devices can be compared, which
/// misses a bind mount within one file system.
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

/// Mounts an empty file system in memory that only root can enter.
pub fn mount_tmpfs(target: &Path) -> Result<()> {
    mount("raptor", target, "tmpfs", MountFlags::empty(), c"mode=700")
}

/// Like `mount --rbind`.
pub fn mount_bind(source: &Path, target: &Path) -> Result<()> {
    mount_bind_recursive(source, target)
}

/// Detaches the mount at `target` with all mounts below it.
pub fn unmount_tree(target: &Path) -> Result<()> {
    // Otherwise, unmounting the copy of a shared mount would unmount the original too (mount_namespaces(7)).
    mount_change(target, MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
    unmount(target, UnmountFlags::DETACH)
}

pub fn pidfd_open(pid: Pid) -> Result<OwnedFd> {
    rustix::process::pidfd_open(pid, PidfdFlags::NONBLOCK)
}

/// Becomes readable each time that the wall clock is set, and after the machine has slept.
pub fn clock_change_timer() -> Result<OwnedFd> {
    let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
    let timer = timerfd_create(TimerfdClockId::Realtime, flags)?;
    let [it_interval, it_value] =
        [0, i32::MAX].map(|seconds| Timespec { tv_sec: seconds.into(), tv_nsec: 0 });
    let flags = TimerfdTimerFlags::ABSTIME | TimerfdTimerFlags::CANCEL_ON_SET;
    timerfd_settime(&timer, flags, &Itimerspec { it_interval, it_value })?;
    Ok(timer)
}

/// Moves only the calling thread.
pub fn enter_network_namespace(namespace: &File) -> Result<()> {
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
}

/// Makes the calling thread, and the programs that it starts, this user's. Root stays its saved user, so that
/// the user cannot trace the process. Setuid bits and file capabilities give those programs no privileges.
pub fn set_thread_user(user: Uid, group: Gid, groups: &[Gid]) -> Result<()> {
    set_no_new_privs(true)?;
    let is_dumpable = dumpable_behavior()?;
    set_thread_groups(groups)?;
    set_thread_res_gid(group, group, Gid::ROOT)?;
    set_thread_res_uid(user, user, Uid::ROOT)?;
    // The change has hidden the whole process from root in a container.
    let _ = set_dumpable_behavior(is_dumpable);
    Ok(())
}

/// Lets `user` pass through a folder without listing it, by an entry in its access list (acl(5)). The caller
/// keeps others from changing the list meanwhile.
pub fn allow_search(folder: &File, user: Uid) -> io::Result<()> {
    const NAME: &str = "system.posix_acl_access";
    // Tags, in the order that the kernel demands (`include/uapi/linux/posix_acl.h`).
    let [owner, named, group, mask, others] = [1u16, 2, 4, 0x10, 0x20];
    let mode = folder.metadata()?.mode();
    let bits = |shift: u32| u16::from((mode >> shift & 7).to_le_bytes()[0]);
    let mut entries: BTreeMap<(u16, u32), u16> = [(owner, 6), (group, 3), (mask, 3), (others, 0)]
        .map(|(tag, shift)| ((tag, u32::MAX), bits(shift)))
        .into();
    let mut list = vec![0; 64 * 1024];
    let length = match fgetxattr(folder, NAME, &mut list[..]) {
        Err(rustix::io::Errno::NODATA) => 0,
        length => length?,
    };
    for &[a, b, c, d, e, f, g, h] in list.get(4..length).unwrap_or_default().as_chunks().0 {
        let key = (u16::from_le_bytes([a, b]), u32::from_le_bytes([e, f, g, h]));
        entries.insert(key, u16::from_le_bytes([c, d]));
    }
    for key in [(named, user.as_raw()), (mask, u32::MAX)] {
        *entries.entry(key).or_default() |= 1;
    }
    // The version of the format.
    let mut list = 2u32.to_le_bytes().to_vec();
    for ((tag, id), rights) in entries {
        list.extend([&tag.to_le_bytes()[..], &rights.to_le_bytes(), &id.to_le_bytes()].concat());
    }
    Ok(fsetxattr(folder, NAME, &list, XattrFlags::empty())?)
}

/// Leaves the calling thread the rights to write any file and to change its root folder.
pub fn keep_only_file_capabilities() -> Result<()> {
    let kept = CapabilitySet::CHOWN
        | CapabilitySet::DAC_OVERRIDE
        | CapabilitySet::FOWNER
        | CapabilitySet::SYS_CHROOT;
    let inheritable = CapabilitySet::empty();
    set_capabilities(None, CapabilitySets { effective: kept, permitted: kept, inheritable })
}

/// Gives the calling thread this user and group for good. Of root's rights it keeps those for low ports and
/// for changes to the network, and no program that it starts gets any.
pub fn keep_only_network_capabilities(id: u32) -> Result<()> {
    let wanted = CapabilitySet::NET_BIND_SERVICE | CapabilitySet::NET_ADMIN;
    let kept = capabilities(None)?.permitted & wanted;
    let (user, group) = (Uid::from_raw(id), Gid::from_raw(id));
    set_no_new_privs(true)?;
    set_keep_capabilities(true)?;
    set_thread_groups(&[])?;
    set_thread_res_gid(group, group, group)?;
    set_thread_res_uid(user, user, user)?;
    let inheritable = CapabilitySet::empty();
    set_capabilities(None, CapabilitySets { effective: kept, permitted: kept, inheritable })
}

pub fn has_cap_net_admin() -> bool {
    capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::NET_ADMIN))
}

/// Lets a socket bind an address that no interface has. For IPv4 it needs `CAP_NET_ADMIN`.
pub fn allow_foreign_address(socket: &socket2::Socket, is_ipv6: bool) -> io::Result<()> {
    if is_ipv6 { socket.set_freebind_v6(true) } else { socket.set_ip_transparent_v4(true) }
}

/// In bytes. None if the system does not say.
pub fn total_memory() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/meminfo").ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    Some(line.trim().strip_suffix(" kB")?.parse::<u64>().ok()? * 1024)
}

/// Asks for SIGKILL when the parent ends.
pub fn end_with_parent() -> Result<()> {
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))
}
