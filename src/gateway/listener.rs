//! Binds listening sockets, accepts their connections, and finds out which process occupies a port.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hyper::http::uri::Scheme;
use raptor_model::gateway::{ListenerError, ListenerReport, Protocol};
use raptor_model::route_options::AddressRange;
use raptor_sys::retry::retry_until;
use raptor_sys::sync::lock;
use raptor_sys::task::{spawn, spawn_blocking};
use raptor_sys::{process, sockets};
use rustix::io::Errno;
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use crate::client_address::{Client, Locality};
use crate::connections::{ConnectionGuard, Connections, Transport};
use crate::helper::PrivilegedStep;
use crate::http::{self, AcceptedLogin, HttpConnection};
use crate::route::Routes;
use crate::stream::Stream;
use crate::udp::{self, UdpListener};
use crate::{proxy_protocol, tcp, tls};

/// The length of the kernel's queue of connections that the gateway has not accepted yet.
pub(crate) const BACKLOG: i32 = 4096;

const PROXY_HEADER_TIMEOUT: Duration = Duration::from_secs(10);

const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The delay before accepting again after an error, such as running out of file descriptors or
/// memory.
const EXHAUSTED_PAUSE: Duration = Duration::from_millis(100);

/// An open listening socket with the task that serves it. Dropping it stops listening, but keeps
/// the accepted connections open.
#[derive(Debug)]
pub(crate) struct OpenListener {
    pub(crate) address: SocketAddr,
    socket: ListeningSocket,
    task: AbortHandle,
}

#[derive(Debug, Clone)]
enum ListeningSocket {
    Tcp(Arc<TcpListener>),
    Udp(Arc<UdpListener>),
}

impl Drop for OpenListener {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl AsFd for OpenListener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match &self.socket {
            ListeningSocket::Tcp(listener) => listener.as_fd(),
            ListeningSocket::Udp(listener) => listener.socket.as_fd(),
        }
    }
}

/// Binds a non-blocking socket. Unless `is_ipv6_only` is set, `::` also covers IPv4, even on a host
/// without IPv6.
pub(crate) fn bind(address: SocketAddr, is_udp: bool, is_ipv6_only: bool) -> io::Result<OwnedFd> {
    let no_ipv6 = [Errno::AFNOSUPPORT, Errno::ADDRNOTAVAIL].map(|errno| Some(errno.raw_os_error()));
    let takes_ipv4 = address.ip() == Ipv6Addr::UNSPECIFIED && !is_ipv6_only;
    match bind_exactly(address, is_udp, is_ipv6_only) {
        Err(error) if takes_ipv4 && no_ipv6.contains(&error.raw_os_error()) => {
            bind_exactly((Ipv4Addr::UNSPECIFIED, address.port()).into(), is_udp, false)
        }
        bound => bound,
    }
}

fn bind_exactly(address: SocketAddr, is_udp: bool, is_ipv6_only: bool) -> io::Result<OwnedFd> {
    let kind = if is_udp { Type::DGRAM } else { Type::STREAM };
    let socket = Socket::new(Domain::for_address(address), kind, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(is_ipv6_only)?;
    }
    if !is_udp {
        // Connections of a previous gateway that are still closing must not keep this gateway from
        // listening.
        socket.set_reuse_address(true)?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    if !is_udp {
        socket.listen(BACKLOG)?;
    }
    Ok(socket.into())
}

impl OpenListener {
    /// Stops listening, and waits up to [`CLOSE_TIMEOUT`] until the tasks that use the socket have
    /// released the port.
    pub(crate) async fn close(self) {
        let socket = self.socket.clone();
        drop(self);
        let is_shared = || match &socket {
            ListeningSocket::Tcp(listener) => Arc::strong_count(listener) > 1,
            ListeningSocket::Udp(listener) => Arc::strong_count(listener) > 1,
        };
        let is_closed = || std::future::ready(if is_shared() { None } else { Some(()) });
        retry_until(CLOSE_TIMEOUT, Duration::from_millis(1), is_closed).await;
    }

    /// Starts to serve a bound socket according to `routes`.
    pub(crate) fn start(
        socket: OwnedFd,
        routes: Arc<Routes>,
        connections: &Arc<Connections>,
    ) -> io::Result<Self> {
        let connections = Arc::clone(connections);
        if routes.protocol() == Protocol::Udp {
            let socket = std::net::UdpSocket::from(socket);
            let listener = Arc::new(UdpListener::new(UdpSocket::from_std(socket)?, false)?);
            let address = listener.socket.local_addr()?;
            let serving = udp::serve(Arc::clone(&listener), routes, connections);
            let task = spawn(serving).abort_handle();
            return Ok(Self { address, socket: ListeningSocket::Udp(listener), task });
        }

        let listener = Arc::new(TcpListener::from_std(socket.into())?);
        let address = listener.local_addr()?;
        let accepting = accept(Arc::clone(&listener), move |stream, source| {
            let Ok(destination) = stream.local_addr() else { return };
            let client = Client::visitor(source, destination);
            if !routes.admits(client.source.ip(), client.destination.ip()) {
                return tcp::set_reset_on_close(&stream);
            }
            let guard = connections.admit(Transport::Tcp, client.source.ip());
            let routes = Arc::clone(&routes);
            spawn(async move {
                guard.until_evicted(serve(stream, client, routes, &guard)).await;
            });
        });
        let task = spawn(accepting).abort_handle();
        Ok(Self { address, socket: ListeningSocket::Tcp(listener), task })
    }
}

/// Accepts connections for ever, and calls `serve` for each.
pub(crate) async fn accept(listener: Arc<TcpListener>, serve: impl Fn(TcpStream, SocketAddr)) {
    loop {
        match listener.accept().await {
            Ok((stream, client)) => serve(stream, client),
            // The client disconnected before it was accepted.
            Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                sleep(EXHAUSTED_PAUSE).await;
            }
        }
    }
}

/// Returns the real client of a connection: `peer` itself, or the client in its PROXY protocol
/// header if `peer` is a configured proxy. Returns `None` if a required header is missing or
/// invalid.
async fn resolve_client(
    stream: &mut TcpStream,
    peer: Client,
    connections: &Connections,
) -> Option<Client> {
    let is_sender = |(port, range): &(u16, AddressRange)| {
        *port == peer.destination.port() && range.contains(peer.source.ip())
    };
    if !lock(&connections.proxy_senders).iter().any(is_sender) {
        return Some(peer);
    }
    match timeout(PROXY_HEADER_TIMEOUT, proxy_protocol::read(stream)).await.ok()? {
        Ok(None) => Some(peer),
        Ok(Some([source, destination])) => {
            let claimed = Client { locality: Locality::Outside, source, destination };
            Some(connections.task_sockets.sanitise_reported(claimed))
        }
        // Load balancers check a port by opening and closing it.
        Err(error) if error.kind() != ErrorKind::InvalidData => None,
        Err(error) => {
            let port = peer.destination.port();
            tracing::warn!(proxy = %peer.source.ip(), port, %error, "see gateway.proxy_protocol_ports");
            None
        }
    }
}

async fn serve(mut stream: TcpStream, peer: Client, routes: Arc<Routes>, guard: &ConnectionGuard) {
    tcp::set_nodelay_and_keepalive(&stream);
    let Some(client) = resolve_client(&mut stream, peer, guard.connections()).await else { return };
    let protocol = routes.protocol();
    if protocol == Protocol::Tcp {
        return tokio::select! {
            () = tcp::serve(stream, &client, &routes, guard) => {}
            () = routes.wait_until_closed_to(peer.source.ip(), peer.destination.ip()) => {}
        };
    }
    // The HTTP future is large. Boxing it keeps idle TCP connections small.
    Box::pin(serve_http(stream, peer, client, routes, guard.clone())).await;
}

async fn serve_http(
    stream: TcpStream,
    peer: Client,
    client: Client,
    routes: Arc<Routes>,
    guard: ConnectionGuard,
) {
    let is_https = routes.protocol() == Protocol::Https;
    let connection = HttpConnection {
        routes,
        address: client.source.ip(),
        scheme: if is_https { Scheme::HTTPS } else { Scheme::HTTP },
        caller: None,
        peer,
        guard,
        reserved: Mutex::default(),
        login: AcceptedLogin::default(),
    };
    if !is_https {
        return http::serve(Stream::Tcp(stream), connection).await;
    }

    let Some(acceptor) = connection.guard.connections().tls.clone() else { return };
    if let Some(stream) = tls::accept(&acceptor, stream).await {
        http::serve_tls(stream, connection).await;
    }
}

/// Returns the name and id of the process that listens on `port`, if this user is allowed to see
/// it.
pub(crate) fn port_owner(port: u16, is_udp: bool) -> Option<String> {
    let inodes =
        if is_udp { sockets::udp_sockets_at(port) } else { sockets::tcp_listeners_at(port) };
    let owner = process::all().find(|process| process.has_socket(&inodes))?;
    Some(format!("{} (process {})", owner.name()?, owner.pid))
}

/// Fills in which process occupies each port that is reported as taken. This reads much of `/proc`,
/// on a blocking thread.
pub(crate) async fn fill_in_port_owners(reports: Vec<ListenerReport>) -> Vec<ListenerReport> {
    let named = spawn_blocking(|| reports.into_iter().map(name_port_owner).collect());
    named.await.unwrap_or_default()
}

fn name_port_owner(mut report: ListenerReport) -> ListenerReport {
    if let Some(ListenerError::Taken { port, by }) = &mut report.error {
        let found = PrivilegedStep::FindPortOwner(*port).run_blocking();
        *by = found.ok().map(|found| found.text).filter(|text| !text.is_empty());
    }
    report
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn program_that_holds_a_port_is_named() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let owner = port_owner(listener.local_addr().unwrap().port(), false).unwrap();
        assert!(owner.contains(&format!("process {}", std::process::id())), "{owner}");
    }
}
