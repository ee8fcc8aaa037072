//! The calls that only Linux has. `unsupported.rs` has the same names for other systems.

use std::net::UdpSocket;
use std::os::fd::OwnedFd;

use rustix::event::EventfdFlags;
use rustix::io::Result;
use rustix::net::sockopt;

pub(crate) fn eventfd() -> Result<OwnedFd> {
    rustix::event::eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)
}

/// Sets the socket's buffer sizes beyond the system's limit. This has no effect unless the process
/// is privileged.
pub(crate) fn force_buffer_sizes(socket: &UdpSocket, bytes: usize) {
    let _ = sockopt::set_socket_recv_buffer_size_force(socket, bytes);
    let _ = sockopt::set_socket_send_buffer_size_force(socket, bytes);
}
