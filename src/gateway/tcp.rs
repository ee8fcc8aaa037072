//! Passes on TCP connections as they are.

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
use crate::route::{ActiveRoute, Routes, WAITING_TIME};
use crate::stream::Stream;
use crate::target::{Lease, LeaseKind, PortClosed};

/// When and how often a silent peer is asked whether it is there.
const KEEPALIVE_TIME: Duration = Duration::from_secs(60);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
const KEEPALIVE_RETRIES: u32 = 4;

/// How many backends are asked for a port that is closed. One of them may be starting.
const CLOSED_TRIES_MAX: usize = 3;

/// How long other backends are tried after a failure, also by a caller that waits for none to become ready.
const TRYING_TIME_MIN: Duration = Duration::from_secs(3);

/// How much is read at once, in bytes. The largest datagram fits.
const BUFFER_SIZE: usize = 64 * 1024;

thread_local! {
    /// All connections read into this buffer, so that one that is idle has none.
    static BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

pub(crate) fn prepare(stream: &TcpStream) {
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_TIME)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(KEEPALIVE_RETRIES);
    // A connection that the peer has closed already refuses options. The next read reports it.
    let _ = stream.set_nodelay(true);
    let _ = SockRef::from(stream).set_tcp_keepalive(&keepalive);
}

/// Passes on a client's connection until both sides have ended it.
pub(crate) async fn serve(
    stream: TcpStream,
    client: &Client,
    routes: &Routes,
    guard: &ConnectionGuard,
) {
    match connect_client(routes, client).await {
        Some((lease, backend)) => {
            join(Stream::Tcp(stream).into(), backend.into(), &lease, guard).await;
        }
        None => abort(&stream),
    }
}

pub(crate) type Connected = (Lease, Stream);

/// Waits for a backend that accepts, and counts the connection.
pub(crate) async fn connect_client(routes: &Routes, client: &Client) -> Option<Connected> {
    let (route, started) = (routes.only()?, Instant::now());
    let connected = connect_any(&route, client, started + WAITING_TIME).await;
    route.totals.add(started.elapsed(), matches!(connected, Err(Unreachable::NoneReady)));
    connected.ok()
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Unreachable {
    NoneReady,
    /// See [`PortClosed`].
    PortClosed,
}

pub(crate) async fn connect_any(
    route: &ActiveRoute,
    client: &Client,
    deadline: Instant,
) -> Result<Connected, Unreachable> {
    let (mut closed, last_try) = (Vec::new(), deadline.max(Instant::now() + TRYING_TIME_MIN));
    loop {
        let lease = route.upstream.wait(LeaseKind::Connection, closed.last(), deadline).await;
        let lease = lease.map_err(|_| Unreachable::NoneReady)?;
        match lease.connect(client).await {
            Ok(backend) => return Ok((lease, backend)),
            Err(error) if PortClosed::is(&error) => {
                let is_again = closed.iter().any(|other| Arc::ptr_eq(other, lease.target()));
                closed.push(Arc::clone(lease.target()));
                let has_other = route.upstream.has_other(lease.target());
                if is_again || !has_other || closed.len() >= CLOSED_TRIES_MAX {
                    return Err(Unreachable::PortClosed);
                }
            }
            // Backends that fail slowly would take turns for ever.
            Err(_) if Instant::now() >= last_try => return Err(Unreachable::NoneReady),
            Err(_) => {}
        }
    }
}

/// One side of a connection that is passed on. Unless all went well it is closed with a reset, so that a
/// broken transfer does not look complete.
pub(crate) struct Side {
    stream: Stream,
    /// What has been read from it already.
    read: Bytes,
    is_complete: bool,
}

impl Side {
    pub(crate) fn new(stream: Stream, read: Bytes) -> Self {
        Self { stream, read, is_complete: false }
    }
}

impl From<Stream> for Side {
    fn from(stream: Stream) -> Self {
        Self::new(stream, Bytes::new())
    }
}

impl Drop for Side {
    fn drop(&mut self) {
        if !self.is_complete {
            abort(&self.stream);
        }
    }
}

/// Copies in both directions until both have ended, or the backend's member dies.
pub(crate) async fn join(
    mut client: Side,
    mut backend: Side,
    lease: &Lease,
    guard: &ConnectionGuard,
) {
    let (from_client, from_backend) = (take(&mut client.read), take(&mut backend.read));
    let copying = async {
        tokio::try_join!(
            copy(&client.stream, &backend.stream, from_client, guard),
            copy(&backend.stream, &client.stream, from_backend, guard)
        )
    };
    let is_complete = tokio::select! {
        copied = copying => copied.is_ok(),
        () = lease.member_died() => false,
    };
    (client.is_complete, backend.is_complete) = (is_complete, is_complete);
}

pub(crate) fn abort(stream: &impl AsFd) {
    // If the option is refused, the connection is gone.
    let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
}

async fn copy(from: &Stream, to: &Stream, first: Bytes, guard: &ConnectionGuard) -> io::Result<()> {
    write(to, &first).await?;
    drop(first);
    loop {
        from.readable().await?;
        // A sender that never pauses must leave time for the others.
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

enum Transfer {
    Done,
    /// The receiver did not take this.
    Rest(Vec<u8>),
    End,
}

/// Lends the buffer of this thread.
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
