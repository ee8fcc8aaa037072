//! TCP connections to this machine and to its services, and copying bytes between two connections.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional_with_sizes};
use tokio::net::TcpStream;

/// The buffer size for each direction of a forwarded connection, in bytes. When a slow reader lets
/// the buffer fill up, the writer has to wait. The buffer is small, because a busy service has
/// thousands of mostly idle connections.
const BUFFER_SIZE: usize = 16 * 1024;

/// An error from connecting to a port of this machine.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DialError {
    /// Nothing listens on any of the machine's own addresses.
    #[error("nothing listens on port {port}")]
    Refused { port: u16 },
    #[error("cannot connect to {address}")]
    Failed {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
}

/// Connects to `port` of this machine. It tries the loopback addresses first, then the mesh address
/// `own`, because some services only listen there. [`DialError::Refused`] means that nothing
/// listens on any of them.
pub(crate) async fn dial(own: Ipv6Addr, port: u16) -> Result<TcpStream, DialError> {
    let addresses: [IpAddr; 3] =
        [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into(), own.into()];
    let mut failure = None;
    for address in addresses {
        let address = SocketAddr::new(address, port);
        match TcpStream::connect(address).await {
            Ok(socket) => {
                // Disable Nagle's algorithm, because the connection may be interactive.
                let _ = socket.set_nodelay(true);
                return Ok(socket);
            }
            Err(error) if means_no_listener(&error) => {}
            Err(source) => failure = failure.or(Some(DialError::Failed { address, source })),
        }
    }
    Err(failure.unwrap_or(DialError::Refused { port }))
}

/// Returns whether a connection error means that nothing listens on the address, or that the
/// machine does not have the address. IPv6 may be disabled, or the mesh may have no network
/// interface.
fn means_no_listener(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::ConnectionRefused
            | ErrorKind::AddrNotAvailable
            | ErrorKind::NetworkUnreachable
            | ErrorKind::HostUnreachable
    ) || error.raw_os_error() == Some(rustix::io::Errno::AFNOSUPPORT.raw_os_error())
}

/// Copies bytes in both directions until both sides have closed their stream.
/// If one side closes, the other side sees the end of the stream and can still send.
///
/// # Errors
///
/// Fails as soon as reading from or writing to either side fails.
pub async fn copy_bidirectional(
    mut left: impl AsyncRead + AsyncWrite + Unpin,
    mut right: impl AsyncRead + AsyncWrite + Unpin,
) -> io::Result<()> {
    copy_bidirectional_with_sizes(&mut left, &mut right, BUFFER_SIZE, BUFFER_SIZE).await.map(drop)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    const NOWHERE: Ipv6Addr = Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, 1);

    #[tokio::test]
    #[ignore = "needs IPv6 on loopback: run by ./runtests.sh"]
    async fn dial_tries_the_ipv4_and_ipv6_loopback_addresses() {
        for address in ["127.0.0.1:0", "[::1]:0"] {
            let listener = TcpListener::bind(address).await.unwrap();
            let here = listener.local_addr().unwrap();
            let socket = dial(NOWHERE, here.port()).await.unwrap();
            assert_eq!(socket.peer_addr().unwrap(), here);
        }
    }

    #[tokio::test]
    async fn connection_to_a_port_without_a_listener_is_refused() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        drop(listener);
        assert!(
            matches!(dial(NOWHERE, port).await, Err(DialError::Refused { port: refused }) if refused == port)
        );
    }

    #[tokio::test]
    async fn after_one_side_closes_the_other_side_can_still_send() {
        let (mut caller, near) = tokio::io::duplex(16);
        let (far, mut responder) = tokio::io::duplex(16);
        tokio::spawn(copy_bidirectional(near, far));
        caller.write_all(b"question").await.unwrap();
        caller.shutdown().await.unwrap();
        let mut request = Vec::new();
        responder.read_to_end(&mut request).await.unwrap();
        assert_eq!(request, b"question");
        responder.write_all(b"answer after the end").await.unwrap();
        responder.shutdown().await.unwrap();
        let mut response = Vec::new();
        caller.read_to_end(&mut response).await.unwrap();
        assert_eq!(response, b"answer after the end");
    }
}
