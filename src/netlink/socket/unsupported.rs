//! Replaces `linux.rs` on systems that are never members.

use std::os::fd::OwnedFd;

use rustix::io::{Errno, Result};

use crate::socket::Protocol;

pub(crate) fn open(_protocol: Protocol, _groups: u32) -> Result<OwnedFd> {
    Err(Errno::NOSYS)
}

pub(crate) fn interface_index(_name: &str) -> Result<u32> {
    Err(Errno::NOSYS)
}

pub(crate) fn force_receive_buffer_size(_socket: &OwnedFd, _bytes: usize) {}
