//! Relays TCP connections between clients and backends, without changing their bytes.

use std::cell::RefCell;
use std::io::{self, ErrorKind};
use std::mem::take;
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Bytes;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::task::coop::consume_budget;
use tokio::time::Instant;

use crate::client_address::Client;
use crate::connections::ConnectionGuard;
use crate::route::{ActiveRoute, BACKEND_WAIT_TIMEOUT, Routes};
use crate::stream::Stream;
use crate::target::{BackendGuard, PortClosed, TrafficKind};

/// How long a connection may be idle before the kernel sends the first keep-alive probe.
const KEEPALIVE_TIME: Duration = Duration::from_secs(60);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
const KEEPALIVE_RETRIES: u32 = 4;

/// The maximum number of backends that are tried if the requested port is closed on them. Trying
/// several helps if one task is still starting.
const CLOSED_TRIES_MAX: usize = 3;

/// The minimum time for which other backends are tried after a failure, even if the caller does not
/// wait for a backend to become ready.
const RETRY_TIME_MIN: Duration = Duration::from_secs(3);

/// The size of the read buffer, in bytes. The largest datagram fits.
const BUFFER_SIZE: usize = 64 * 1024;

thread_local! {
    /// The read buffer that all connections of a thread share, so that an idle connection needs
    /// none.
    static BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Disables Nagle's algorithm and enables keep-alive probes.
pub(crate) fn set_nodelay_and_keepalive(stream: &TcpStream) {
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_TIME)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(KEEPALIVE_RETRIES);
    // Setting options fails if the peer has already closed the connection. The next read reports
    // that.
    let _ = stream.set_nodelay(true);
    let _ = SockRef::from(stream).set_tcp_keepalive(&keepalive);
}

/// Relays a client's connection to a backend until both sides have closed it. Resets the connection
/// if no backend accepts.
pub(crate) async fn serve(
    stream: TcpStream,
    client: &Client,
    routes: &Routes,
    guard: &ConnectionGuard,
) {
    match connect_backend_for_client(routes, client).await {
        Some((backend_guard, backend)) => {
            relay(Stream::Tcp(stream).into(), backend.into(), &backend_guard, guard).await;
        }
        None => set_reset_on_close(&stream),
    }
}

/// An established connection to a backend, with the guard that counts it.
pub(crate) type Connected = (BackendGuard, Stream);

/// Waits for a backend that accepts the connection, and counts it in the route's totals. Returns
/// `None` if none accepts.
pub(crate) async fn connect_backend_for_client(
    routes: &Routes,
    client: &Client,
) -> Option<Connected> {
    let route = routes.single_route()?;
    let started = Instant::now();
    let connected = connect_any(&route, client, started + BACKEND_WAIT_TIMEOUT).await;
    route.totals.record_request(
        started.elapsed(),
        matches!(connected, Err(BackendConnectError::NoneReady)),
    );
    connected.ok()
}

/// The reason why no backend of a route accepted a connection.
#[derive(Debug, Clone, Copy)]
pub(crate) enum BackendConnectError {
    NoneReady,
    /// The tasks are running, but do not listen on the requested port.
    PortClosed,
}

/// Tries the route's backends until one accepts. Waits until `deadline` for a backend to become
/// ready.
pub(crate) async fn connect_any(
    route: &ActiveRoute,
    client: &Client,
    deadline: Instant,
) -> Result<Connected, BackendConnectError> {
    let mut closed = Vec::new();
    let last_try = deadline.max(Instant::now() + RETRY_TIME_MIN);
    loop {
        let backend_guard =
            route.upstream.wait_and_claim(TrafficKind::Connection, closed.last(), deadline).await;
        let backend_guard = backend_guard.map_err(|_| BackendConnectError::NoneReady)?;
        match backend_guard.connect(client).await {
            Ok(backend) => return Ok((backend_guard, backend)),
            Err(error) if PortClosed::is(&error) => {
                let is_again =
                    closed.iter().any(|other| Arc::ptr_eq(other, backend_guard.target()));
                closed.push(Arc::clone(backend_guard.target()));
                let has_other = route.upstream.has_alternative_to(backend_guard.target());
                if is_again || !has_other || closed.len() >= CLOSED_TRIES_MAX {
                    return Err(BackendConnectError::PortClosed);
                }
            }
            // Without this limit, backends that fail slowly would take turns for ever.
            Err(_) if Instant::now() >= last_try => return Err(BackendConnectError::NoneReady),
            Err(_) => {}
        }
    }
}

/// One side of a relayed connection. Unless the relay completes, dropping it resets the connection,
/// so that a broken transfer does not look complete.
pub(crate) struct RelaySide {
    stream: Stream,
    /// The bytes that have already been read from the stream, and must be relayed first.
    read: Bytes,
    is_complete: bool,
}

impl RelaySide {
    pub(crate) fn new(stream: Stream, read: Bytes) -> Self {
        Self { stream, read, is_complete: false }
    }
}

impl From<Stream> for RelaySide {
    fn from(stream: Stream) -> Self {
        Self::new(stream, Bytes::new())
    }
}

impl Drop for RelaySide {
    fn drop(&mut self) {
        if !self.is_complete {
            set_reset_on_close(&self.stream);
        }
    }
}

/// Copies bytes in both directions until both sides have closed the connection, or the backend's
/// traffic is aborted.
pub(crate) async fn relay(
    mut client: RelaySide,
    mut backend: RelaySide,
    backend_guard: &BackendGuard,
    guard: &ConnectionGuard,
) {
    let from_client = take(&mut client.read);
    let from_backend = take(&mut backend.read);
    let copying = async {
        tokio::try_join!(
            copy(&client.stream, &backend.stream, from_client, guard),
            copy(&backend.stream, &client.stream, from_backend, guard)
        )
    };
    let is_complete = tokio::select! {
        biased;
        () = backend_guard.wait_for_abort() => false,
        copied = copying => copied.is_ok(),
    };
    client.is_complete = is_complete;
    backend.is_complete = is_complete;
}

/// Makes the socket send a reset when it is closed.
pub(crate) fn set_reset_on_close(stream: &impl AsFd) {
    // If setting the option fails, the connection is already gone.
    let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
}

/// Writes `first`, copies one direction of a connection until end of file, and then half-closes
/// `to`.
async fn copy(from: &Stream, to: &Stream, first: Bytes, guard: &ConnectionGuard) -> io::Result<()> {
    write(to, &first).await?;
    drop(first);
    loop {
        from.readable().await?;
        // Yield regularly, so that a sender that never pauses does not starve other connections.
        consume_budget().await;
        guard.touch();
        match transfer(from, to) {
            Ok(Transfer::Done) => {}
            Ok(Transfer::Rest(rest)) => write(to, &rest).await?,
            Ok(Transfer::End) => break,
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
    match SockRef::from(to).shutdown(Shutdown::Write) {
        Err(error) if error.kind() != ErrorKind::NotConnected => Err(error),
        _ => Ok(()),
    }
}

/// The result of one non-blocking read and write.
enum Transfer {
    Done,
    /// The receiver could not take these bytes yet.
    Rest(Vec<u8>),
    /// The sender has closed its side of the connection.
    End,
}

/// Calls `action` with this thread's shared read buffer.
pub(crate) fn with_buffer<T>(action: impl FnOnce(&mut [u8]) -> T) -> T {
    BUFFER.with_borrow_mut(|buffer| {
        buffer.resize(BUFFER_SIZE, 0);
        action(buffer)
    })
}

fn transfer(from: &Stream, to: &Stream) -> io::Result<Transfer> {
    with_buffer(|buffer| {
        let length = from.try_read(buffer)?;
        if length == 0 {
            return Ok(Transfer::End);
        }
        let written = match to.try_write(&buffer[..length]) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => 0,
            written => written?,
        };
        let rest = &buffer[written..length];
        Ok(if rest.is_empty() { Transfer::Done } else { Transfer::Rest(rest.to_vec()) })
    })
}

async fn write(to: &Stream, mut rest: &[u8]) -> io::Result<()> {
    while !rest.is_empty() {
        to.writable().await?;
        match to.try_write(rest) {
            Ok(length) => rest = &rest[length..],
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
