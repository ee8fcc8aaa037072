//! The calls that only Linux has. `unsupported.rs` has the same names for other systems.

use std::os::fd::OwnedFd;

use rustix::io::Result;
use rustix::net::netlink::{NETFILTER, SocketAddrNetlink};
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};

use crate::socket::Protocol;

/// Opens a socket that sends to the kernel and receives the notifications of the multicast
/// `groups`.
pub(crate) fn open(protocol: Protocol, groups: u32) -> Result<OwnedFd> {
    let protocol = match protocol {
        // NETLINK_ROUTE has the number 0, which is the same as no protocol.
        Protocol::Route => None,
        Protocol::Netfilter => Some(NETFILTER),
    };
    let flags = SocketFlags::CLOEXEC;

    let socket =
        rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, protocol)?;
    rustix::net::bind(&socket, &SocketAddrNetlink::new(0, groups))?;
    Ok(socket)
}

pub(crate) fn interface_index(name: &str) -> Result<u32> {
    let socket = rustix::net::socket(AddressFamily::INET, SocketType::DGRAM, None)?;
    rustix::net::netdevice::name_to_index(&socket, name)
}

/// Sets a socket's receive buffer size, even beyond the system's limit. Does nothing without
/// `CAP_NET_ADMIN`.
pub(crate) fn force_receive_buffer_size(socket: &OwnedFd, bytes: usize) {
    let _ = sockopt::set_socket_recv_buffer_size_force(socket, bytes);
}
