//! The only unsafe code of the mesh: system calls for TUN devices and sockets that no safe wrapper
//! provides (the kernel's `include/uapi/linux/if_tun.h`, `in.h` and `in6.h`).
#![allow(unsafe_code)]

use std::os::fd::{AsRawFd as _, BorrowedFd};

use rustix::io::Errno;
use rustix::ioctl::{self, Opcode};

/// `TUNSETIFF`: creates the device for a file descriptor. Takes a `struct ifreq`.
const SET_INTERFACE: Opcode = 0x4004_54ca;
/// `TUNSETOFFLOAD`: selects the work that the kernel may leave to this process. Takes the flags by
/// value.
const SET_OFFLOAD: Opcode = 0x4004_54d0;

/// `IFF_TUN | IFF_NO_PI | IFF_VNET_HDR | IFF_TUN_EXCL`: IP packets with a virtio header, and an
/// error if the device already exists.
const FLAGS: u16 = 0x0001 | 0x1000 | 0x4000 | 0x8000;

/// `TUN_F_CSUM | TUN_F_TSO4 | TUN_F_TSO6 | TUN_F_TSO_ECN`.
const OFFLOAD_TCP: usize = 0x01 | 0x02 | 0x04 | 0x08;
/// `TUN_F_USO4 | TUN_F_USO6`. The kernel accepts them only together.
const OFFLOAD_UDP: usize = 0x20 | 0x40;

/// The maximum length of an interface name, including the terminating zero byte.
const NAME_LENGTH: usize = 16;

/// The part of `struct ifreq` that `TUNSETIFF` reads. The padding covers the union's longest
/// member.
#[repr(C)]
struct InterfaceRequest {
    name: [u8; NAME_LENGTH],
    flags: u16,
    rest: [u8; 22],
}

/// Creates the device `name` for the newly opened `tun`. It exists until the descriptor and its
/// copies are closed. Fails with `EPERM` without permission, `EBUSY` if the name is taken, `EINVAL`
/// for an invalid name.
pub(super) fn make_device(tun: BorrowedFd<'_>, name: &str) -> Result<(), Errno> {
    let mut request = InterfaceRequest { name: [0; NAME_LENGTH], flags: FLAGS, rest: [0; 22] };
    if name.is_empty() || name.len() >= NAME_LENGTH {
        return Err(Errno::INVAL);
    }
    request.name[..name.len()].copy_from_slice(name.as_bytes());
    // SAFETY: `TUNSETIFF` reads one `struct ifreq` (40 bytes) from the pointer and writes the name
    // back into it; `InterfaceRequest` has that size and layout and outlives the call.
    unsafe { ioctl::ioctl(tun, ioctl::Updater::<SET_INTERFACE, _>::new(&mut request)) }
}

/// Tells the kernel to leave segmentation and checksums to this process. Returns whether this
/// includes UDP. Fails if the kernel cannot even do so for TCP.
pub(super) fn set_offload(tun: BorrowedFd<'_>) -> Result<bool, Errno> {
    match set_offload_flags(tun, OFFLOAD_TCP | OFFLOAD_UDP) {
        // Linux before 6.2 does not support this for UDP.
        Err(Errno::INVAL) => set_offload_flags(tun, OFFLOAD_TCP).map(|()| false),
        set => set.map(|()| true),
    }
}

fn set_offload_flags(tun: BorrowedFd<'_>, flags: usize) -> Result<(), Errno> {
    // SAFETY: `TUNSETOFFLOAD` takes an integer instead of a pointer and does not access this
    // process's memory.
    unsafe { ioctl::ioctl(tun, ioctl::IntegerSetter::<SET_OFFLOAD>::new_usize(flags)) }
}

/// Lets the kernel fragment a UDP socket's datagrams again, which `quinn_udp` disables.
pub fn allow_fragments(socket: BorrowedFd<'_>) {
    /// `IP_MTU_DISCOVER` and `IPV6_MTU_DISCOVER` with the default `PMTUDISC_WANT`; `IPV6_DONTFRAG`.
    const OPTIONS: [(i32, i32, i32); 3] =
        [(libc::IPPROTO_IP, 10, 1), (libc::IPPROTO_IPV6, 23, 1), (libc::IPPROTO_IPV6, 62, 0)];
    for (level, name, value) in OPTIONS {
        // SAFETY: the kernel reads the four bytes of `value`, which outlives the call. An IPv4
        // socket rejects the IPv6 options, and does not need them.
        unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, (&raw const value).cast(), 4) };
    }
}
