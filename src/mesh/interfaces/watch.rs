//! Watches for changes of the machine's network addresses through the kernel's notifications (rtnetlink(7)),
//! so that no polling is needed.

use std::io::{self, ErrorKind};

use tokio::net::UnixDatagram;

/// Notifies when an interface or an address appears or disappears. If the kernel provides no notifications,
/// it never fires, and callers see changes only when they poll.
#[derive(Debug)]
pub struct AddressWatch(Option<UnixDatagram>);

impl AddressWatch {
    /// Starts to watch. Needs a tokio runtime.
    pub fn open() -> Self {
        Self(open().ok())
    }

    /// Whether the kernel provides notifications.
    pub fn is_open(&self) -> bool {
        self.0.is_some()
    }

    /// Waits for a change. It is safe to cancel.
    pub async fn changed(&self) {
        let Some(socket) = &self.0 else { return std::future::pending().await };
        loop {
            let Ok(()) = socket.readable().await else { return std::future::pending().await };
            match take(socket) {
                Ok(0) => return std::future::pending().await,
                Ok(_) => return,
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                // The kernel's queue has overflowed, so something has changed.
                Err(error) if error.raw_os_error() == Some(overrun()) => return,
                Err(_) => return std::future::pending().await,
            }
        }
    }
}

/// Reads one notification. Its content does not matter: the caller lists the addresses again.
fn take(socket: &UnixDatagram) -> io::Result<usize> {
    let mut buffer = [0u8; 4096];
    socket.try_recv(&mut buffer)
}

fn overrun() -> i32 {
    rustix::io::Errno::NOBUFS.raw_os_error()
}

#[cfg(target_os = "linux")]
fn open() -> io::Result<UnixDatagram> {
    use rustix::net::netlink::SocketAddrNetlink;
    use rustix::net::{AddressFamily, SocketFlags, SocketType};

    /// Links, IPv4 addresses and IPv6 addresses: rtnetlink(7).
    const GROUPS: u32 = 0x1 | 0x10 | 0x100;

    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    // NETLINK_ROUTE has the number 0, which is the same as no protocol.
    let socket = rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, None)?;
    rustix::net::bind(&socket, &SocketAddrNetlink::new(0, GROUPS))?;
    // The socket is only read with recv(2), which works as for any datagram socket.
    UnixDatagram::from_std(std::os::unix::net::UnixDatagram::from(socket))
}

#[cfg(not(target_os = "linux"))]
fn open() -> io::Result<UnixDatagram> {
    Err(io::ErrorKind::Unsupported.into())
}
