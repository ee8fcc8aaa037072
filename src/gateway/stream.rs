//! Connections to backends: to a task over TCP, or to another member through the agent's unix socket.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use raptor_model::gateway::{BackendAddress, MemberPort};
use raptor_sys::files::SocketPath;
use rustix::net::{RecvFlags, recv};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, Interest, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::{sleep, timeout};

use crate::tcp;

/// How long a task may take to accept a connection. It is on this machine.
const TASK_TIMEOUT: Duration = Duration::from_secs(2);

/// How long another member may take until one of its tasks has accepted, and the same if there are other
/// backends to try.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);
const MEMBER_TIMEOUT_SHORT: Duration = Duration::from_millis(400);

const HEAD_SIZE_MAX: usize = 1024;

/// Pause before another poll for the rest of the head.
const HEAD_INTERVAL: Duration = Duration::from_millis(1);

#[derive(Debug)]
pub(crate) enum Stream {
    Tcp(TcpStream),
    Unix(UnixStream),
}

/// Connects to a backend. `is_hurried`: there are others to try.
pub(crate) async fn connect(address: &BackendAddress, is_hurried: bool) -> io::Result<Stream> {
    match address {
        BackendAddress::Task(address) => {
            let stream = timeout(TASK_TIMEOUT, TcpStream::connect(*address)).await??;
            tcp::prepare(&stream);
            Ok(Stream::Tcp(stream))
        }
        BackendAddress::Member(port) => {
            let limit = if is_hurried { MEMBER_TIMEOUT_SHORT } else { MEMBER_TIMEOUT };
            timeout(limit, connect_member(port)).await?.map(Stream::Unix)
        }
    }
}

/// Whether a member answers at all. The stream may well be refused.
pub(crate) async fn does_answer(port: &MemberPort) -> bool {
    timeout(MEMBER_TIMEOUT_SHORT, connect_member(port)).await.is_ok()
}

/// Asks the agent for a stream to another member. It exists as soon as a task there is ready for it.
async fn connect_member(MemberPort { node, port, agent }: &MemberPort) -> io::Result<UnixStream> {
    let socket = SocketPath::new(agent)?;
    let mut stream = UnixStream::connect(socket.as_path()).await?;
    let request = format!(
        "GET /v1/service-ports/{node}/{port} HTTP/1.1\r\nhost: raptor\r\n\
         connection: upgrade\r\nupgrade: raptor-stream\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await?;
    let mut head = [0; HEAD_SIZE_MAX];
    loop {
        // What follows the head is the task's.
        let peek = || -> io::Result<usize> { Ok(recv(&stream, &mut head, RecvFlags::PEEK)?.1) };
        let length = stream.async_io(Interest::READABLE, peek).await?;
        if length == 0 || !head.starts_with(&b"HTTP/1.1 101 "[..length.min(13)]) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        if let Some(end) = head[..length].windows(4).position(|bytes| bytes == b"\r\n\r\n") {
            stream.read_exact(&mut head[..end + 4]).await?;
            return Ok(stream);
        }
        if length == head.len() {
            return Err(io::ErrorKind::InvalidData.into());
        }
        sleep(HEAD_INTERVAL).await;
    }
}

impl Stream {
    pub(crate) async fn readable(&self) -> io::Result<()> {
        match self {
            Self::Tcp(stream) => stream.readable().await,
            Self::Unix(stream) => stream.readable().await,
        }
    }

    /// Waits until the peer has sent something or ended, and leaves it in the socket. [`Self::readable`] also
    /// returns when nothing has come since the last read.
    pub(crate) async fn until_data_or_end(&self) -> io::Result<()> {
        let peek = || -> io::Result<()> { Ok(recv(self, &mut [0], RecvFlags::PEEK).map(drop)?) };
        match self {
            Self::Tcp(stream) => stream.async_io(Interest::READABLE, peek).await,
            Self::Unix(stream) => stream.async_io(Interest::READABLE, peek).await,
        }
    }

    pub(crate) async fn writable(&self) -> io::Result<()> {
        match self {
            Self::Tcp(stream) => stream.writable().await,
            Self::Unix(stream) => stream.writable().await,
        }
    }

    pub(crate) fn try_read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Tcp(stream) => stream.try_read(buffer),
            Self::Unix(stream) => stream.try_read(buffer),
        }
    }

    pub(crate) fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Tcp(stream) => stream.try_write(bytes),
            Self::Unix(stream) => stream.try_write(bytes),
        }
    }
}

impl AsFd for Stream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Self::Tcp(stream) => stream.as_fd(),
            Self::Unix(stream) => stream.as_fd(),
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_read(context, buffer),
            Self::Unix(stream) => Pin::new(stream).poll_read(context, buffer),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_write(context, bytes),
            Self::Unix(stream) => Pin::new(stream).poll_write(context, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_write_vectored(context, pieces),
            Self::Unix(stream) => Pin::new(stream).poll_write_vectored(context, pieces),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Sockets of the system have no buffer of their own here.
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_shutdown(context),
            Self::Unix(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }
}
