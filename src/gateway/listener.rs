//! Listening sockets, the connections that they accept, and who has a port that is taken.

use std::fmt;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hyper::http::uri::Scheme;
use raptor_model::gateway::{ListenerError, ListenerReport, Protocol};
use raptor_sys::{process, sockets};
use rustix::io::Errno;
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::{AbortHandle, spawn_blocking};
use tokio::time::sleep;
use tokio_rustls::TlsAcceptor;

use crate::http::{self, HttpConnection, Visitor};
use crate::route::{Clients, Routes};
use crate::tcp;
use crate::tls::{self, CertificateStore};
use crate::udp::{self, UdpListener};

/// Limit of open connections of one listener. Others wait in the system's queue.
const CONNECTIONS_MAX: usize = 8192;

/// How many connections the system accepts for the gateway before it does.
const BACKLOG: i32 = 1024;

/// Pause after the system had no descriptor or memory for a connection.
const EXHAUSTED_PAUSE: Duration = Duration::from_millis(100);

/// Counts what is open, and notifies connections when a newer gateway has taken over.
pub(crate) struct Connections {
    open: AtomicUsize,
    is_leaving: watch::Sender<bool>,
    pub(crate) certificates: Arc<CertificateStore>,
    /// None: this program cannot speak TLS.
    tls: Option<TlsAcceptor>,
}

impl fmt::Debug for Connections {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Connections").field("open", &self.open).finish_non_exhaustive()
    }
}

impl Connections {
    pub(crate) fn new() -> Arc<Self> {
        let certificates = Arc::<CertificateStore>::default();
        let tls = tls::acceptor(Arc::clone(&certificates));
        let tls = tls.inspect_err(|error| tracing::error!(%error, "there is no https"));
        let (open, is_leaving) = (AtomicUsize::new(0), watch::Sender::new(false));
        Arc::new(Self { open, is_leaving, certificates, tls: tls.ok() })
    }

    pub(crate) fn open(&self) -> usize {
        self.open.load(Ordering::Relaxed)
    }

    /// From now on each connection ends as soon as nothing is lost by it.
    pub(crate) fn leave(&self) {
        self.is_leaving.send_replace(true);
    }
}

/// Belongs to an open connection. The process does not end before the last of them.
#[derive(Debug, Clone)]
pub(crate) struct ConnectionGuard(Arc<Open>);

#[derive(Debug)]
struct Open {
    connections: Arc<Connections>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl ConnectionGuard {
    pub(crate) fn new(
        connections: &Arc<Connections>,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Self {
        connections.open.fetch_add(1, Ordering::Relaxed);
        Self(Arc::new(Open { connections: Arc::clone(connections), _permit: permit }))
    }

    pub(crate) fn is_leaving(&self) -> bool {
        *self.0.connections.is_leaving.borrow()
    }

    /// The hosts that are published as `https`.
    pub(crate) fn certificates(&self) -> &CertificateStore {
        &self.0.connections.certificates
    }

    /// Ends when a newer gateway has taken over.
    pub(crate) async fn leaving(&self) {
        let mut is_leaving = self.0.connections.is_leaving.subscribe();
        // The sender lives as long as this guard.
        let _ = is_leaving.wait_for(|is_leaving| *is_leaving).await;
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.connections.open.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A socket on which the gateway listens. Dropping it ends only that, not the open connections.
#[derive(Debug)]
pub(crate) struct Listening {
    pub(crate) address: SocketAddr,
    socket: ListeningSocket,
    task: AbortHandle,
}

#[derive(Debug)]
enum ListeningSocket {
    Tcp(Arc<TcpListener>),
    Udp(Arc<UdpListener>),
}

impl Drop for Listening {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl AsFd for Listening {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match &self.socket {
            ListeningSocket::Tcp(listener) => listener.as_fd(),
            ListeningSocket::Udp(listener) => listener.socket.as_fd(),
        }
    }
}

/// Binds a socket. `::` covers IPv4 as well, also where the machine has no IPv6.
pub(crate) fn bind(address: SocketAddr, is_udp: bool) -> io::Result<OwnedFd> {
    let no_ipv6 = [Errno::AFNOSUPPORT, Errno::ADDRNOTAVAIL].map(|errno| Some(errno.raw_os_error()));
    match bind_exactly(address, is_udp) {
        Err(error)
            if address.ip() == Ipv6Addr::UNSPECIFIED && no_ipv6.contains(&error.raw_os_error()) =>
        {
            bind_exactly((Ipv4Addr::UNSPECIFIED, address.port()).into(), is_udp)
        }
        bound => bound,
    }
}

fn bind_exactly(address: SocketAddr, is_udp: bool) -> io::Result<OwnedFd> {
    let kind = if is_udp { Type::DGRAM } else { Type::STREAM };
    let socket = Socket::new(Domain::for_address(address), kind, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    if !is_udp {
        // Connections of the last gateway that still close must not keep this one from listening.
        socket.set_reuse_address(true)?;
    }
    socket.bind(&address.into())?;
    if !is_udp {
        socket.listen(BACKLOG)?;
    }
    Ok(socket.into())
}

impl Listening {
    pub(crate) fn start(
        socket: OwnedFd,
        routes: Arc<Routes>,
        connections: &Arc<Connections>,
    ) -> io::Result<Self> {
        let connections = Arc::clone(connections);
        if routes.protocol() == Protocol::Udp && routes.clients() != Clients::Gateways {
            let socket = std::net::UdpSocket::from(socket);
            socket.set_nonblocking(true)?;
            let listener = Arc::new(UdpListener::new(UdpSocket::from_std(socket)?)?);
            let address = listener.socket.local_addr()?;
            let serving = udp::serve(Arc::clone(&listener), routes, connections);
            let task = tokio::spawn(serving).abort_handle();
            return Ok(Self { address, socket: ListeningSocket::Udp(listener), task });
        }
        let socket = std::net::TcpListener::from(socket);
        socket.set_nonblocking(true)?;
        let listener = Arc::new(TcpListener::from_std(socket)?);
        let address = listener.local_addr()?;
        let accepting = accept(Arc::clone(&listener), routes, connections);
        let task = tokio::spawn(accepting).abort_handle();
        Ok(Self { address, socket: ListeningSocket::Tcp(listener), task })
    }
}

async fn accept(listener: Arc<TcpListener>, routes: Arc<Routes>, connections: Arc<Connections>) {
    let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let Ok(place) = Arc::clone(&places).acquire_owned().await else { return };
        match listener.accept().await {
            Ok((stream, client)) => {
                let guard = ConnectionGuard::new(&connections, Some(place));
                tokio::spawn(serve(stream, client, Arc::clone(&routes), guard));
            }
            // The client went away before it was accepted.
            Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                sleep(EXHAUSTED_PAUSE).await;
            }
        }
    }
}

async fn serve(
    mut stream: TcpStream,
    client: SocketAddr,
    routes: Arc<Routes>,
    guard: ConnectionGuard,
) {
    let Ok(dialed) = stream.local_addr().map(|own| own.ip()) else { return };
    if !routes.admits(client.ip(), dialed) {
        return tcp::abort(&stream);
    }
    tcp::prepare(&stream);
    let clients = routes.clients();
    if clients == Clients::Gateways && routes.protocol() == Protocol::Udp {
        let connections = Arc::clone(&guard.0.connections);
        tokio::select! {
            // An error means that one side went away.
            _ = udp::serve_stream(stream, routes, connections) => {}
            // The next datagram opens a stream to the newer gateway. A busy one would never end.
            () = guard.leaving() => {}
        }
        return;
    }
    let mut first = None;
    if clients == Clients::Gateways {
        first = tcp::greet(&mut stream, &routes).await;
        if first.is_none() {
            return;
        }
    }
    let protocol = routes.protocol();
    let is_tcp = protocol == Protocol::Tcp;
    let (stream, reserved) = if is_tcp {
        let Some(stream) = tcp::serve(stream, &routes, first).await else { return };
        (stream, Mutex::default())
    } else {
        (stream, Mutex::new(first.map(|(lease, _)| lease)))
    };
    let address = client.ip().to_canonical();
    // A web server or a tunnel of this machine may be in front of the gateway. Behind a TCP port, the task
    // decides whom it believes.
    let is_trusted = is_tcp || address.is_loopback();
    let is_direct = clients != Clients::Anybody;
    if protocol != Protocol::Https {
        let visitor = Visitor { address, scheme: Scheme::HTTP, is_trusted, is_direct };
        return http::serve(stream, HttpConnection { routes, visitor, dialed, guard, reserved })
            .await;
    }
    let Some(acceptor) = guard.0.connections.tls.clone() else { return };
    let visitor = Visitor { address, scheme: Scheme::HTTPS, is_trusted, is_direct };
    if let Some(stream) = tls::accept(&acceptor, stream).await {
        http::serve_tls(stream, HttpConnection { routes, visitor, dialed, guard, reserved }).await;
    }
}

/// The name and process id of who listens on the port, if this user may know it.
fn port_owner(port: u16, is_udp: bool) -> Option<String> {
    let inodes =
        if is_udp { sockets::udp_sockets_at(port) } else { sockets::tcp_listeners_at(port) };
    let owner = process::all().find(|process| process.has_socket(&inodes))?;
    Some(format!("{} (process {})", owner.name()?, owner.pid))
}

/// Looks up who has the taken ports. This reads much of `/proc`.
pub(crate) async fn name_port_owners(reports: Vec<ListenerReport>) -> Vec<ListenerReport> {
    let named = spawn_blocking(|| reports.into_iter().map(name_port_owner).collect());
    named.await.unwrap_or_default()
}

fn name_port_owner(mut report: ListenerReport) -> ListenerReport {
    if let Some(ListenerError::Taken { port, by }) = &mut report.error {
        *by = port_owner(*port, false).or_else(|| port_owner(*port, true));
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
