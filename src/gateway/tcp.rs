//! Passes on TCP connections as they are.

use std::cell::RefCell;
use std::io::{self, ErrorKind};
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::time::Duration;

use hyper::body::Bytes;
use raptor_model::gateway::{NOT_READY_BYTE, READY_BYTE};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use crate::http;
use crate::route::{ActiveRoute, NoneReady, Routes, WAITING_TIME};
use crate::stream::Stream;
use crate::target::{Lease, LeaseKind};

/// When and how often a silent peer is asked whether it is there.
const KEEPALIVE_TIME: Duration = Duration::from_secs(60);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
const KEEPALIVE_RETRIES: u32 = 4;

/// How long to wait for the client's first bytes before the backend is asked. Most clients send them at once.
const FIRST_BYTES: Duration = Duration::from_millis(2);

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

/// Passes on a client's connection until both sides have ended it. Gives it back if it brings HTTP/1.1
/// requests: most published ports do, and such a connection outlives its task if each request is passed on
/// by itself. `first`: a backend that has accepted already.
pub(crate) async fn serve(
    client: TcpStream,
    routes: &Routes,
    mut first: Option<Connected>,
) -> Option<TcpStream> {
    let mut started = Instant::now();
    let is_early = timeout(FIRST_BYTES, http::is_http1(&client)).await;
    if let Ok(Ok(true)) = is_early {
        return Some(client);
    }
    let route = routes.only()?;
    let (lease, backend) = loop {
        let connected = match first.take() {
            Some(first) => Ok(first),
            None => connect_any(&route, started + WAITING_TIME).await,
        };
        let Ok((lease, backend)) = connected else {
            route.totals.add(started.elapsed(), true);
            abort(&client);
            return None;
        };
        if is_early.is_ok() {
            break (lease, backend);
        }
        match first_speaker(&client, &backend, &lease).await {
            Ok(Speaker::Http) => return Some(client),
            Ok(Speaker::Tcp) => break (lease, backend),
            Ok(Speaker::Nobody) => started = Instant::now(),
            Err(_) => {
                abort(&client);
                abort(&backend);
                return None;
            }
        }
    };
    route.totals.add(started.elapsed(), false);
    drop(route);
    let client = (Stream::Tcp(client), Bytes::new());
    join(client, (backend, Bytes::new()), lease.member_died()).await;
    drop(lease);
    None
}

enum Speaker {
    /// The client, with an HTTP/1.1 request.
    Http,
    /// The backend, or the client with something else.
    Tcp,
    /// The backend drains, or its member has died. Nothing was sent, so another can take its place.
    Nobody,
}

/// Fails if either side resets its connection.
async fn first_speaker(client: &TcpStream, backend: &Stream, lease: &Lease) -> io::Result<Speaker> {
    let drains = lease.target().drains.notified();
    if lease.target().is_draining() {
        return Ok(Speaker::Nobody);
    }
    tokio::select! {
        biased;
        is_http = http::is_http1(client) => Ok(if is_http? { Speaker::Http } else { Speaker::Tcp }),
        () = drains => Ok(Speaker::Nobody),
        () = lease.member_died() => Ok(Speaker::Nobody),
        // In some protocols the server speaks first.
        spoken = backend.until_data_or_end() => spoken.map(|()| Speaker::Tcp),
    }
}

pub(crate) type Connected = (Lease, Stream);

async fn connect_any(route: &ActiveRoute, deadline: Instant) -> Result<Connected, NoneReady> {
    loop {
        let lease = route.upstream.wait(LeaseKind::Connection, None, deadline).await?;
        if let Ok(backend) = lease.connect().await {
            return Ok((lease, backend));
        }
    }
}

/// Notifies another member's gateway that a task is ready, or ends the connection. Returns the task that has
/// accepted.
pub(crate) async fn greet(client: &mut TcpStream, routes: &Routes) -> Option<Connected> {
    let route = routes.only()?;
    let connected = connect_any(&route, Instant::now()).await.ok();
    let answer = if connected.is_some() { READY_BYTE } else { NOT_READY_BYTE };
    client.write_all(&[answer]).await.ok()?;
    connected
}

/// Copies in both directions until both have ended, or the backend's member dies. The bytes were read from
/// the stream beside them already.
pub(crate) async fn join(
    client: (Stream, Bytes),
    backend: (Stream, Bytes),
    member_died: impl Future<Output = ()>,
) {
    let (client, from_client) = client;
    let (backend, from_backend) = backend;
    let copying = async {
        tokio::try_join!(
            copy(&client, &backend, from_client),
            copy(&backend, &client, from_backend)
        )
    };
    let is_complete = tokio::select! {
        copied = copying => copied.is_ok(),
        () = member_died => false,
    };
    if !is_complete {
        abort(&client);
        abort(&backend);
    }
}

/// Closes with a reset, so that a broken transfer does not look complete.
pub(crate) fn abort(stream: &impl AsFd) {
    // If the option is refused, the connection is gone.
    let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
}

async fn copy(from: &Stream, to: &Stream, first: Bytes) -> io::Result<()> {
    write(to, &first).await?;
    drop(first);
    loop {
        from.readable().await?;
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
