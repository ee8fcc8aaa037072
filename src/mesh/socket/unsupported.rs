//! Stubs for the functions of `linux.rs`, for operating systems that cannot be members.

use std::net::UdpSocket;
use std::os::fd::OwnedFd;

use rustix::io::{Errno, Result};

pub(crate) fn eventfd() -> Result<OwnedFd> {
    Err(Errno::NOSYS)
}

pub(crate) fn force_buffer_sizes(_socket: &UdpSocket, _bytes: usize) {}
