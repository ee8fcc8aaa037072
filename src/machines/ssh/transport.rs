//! One session on a host: a command line for the login shell, and its three streams.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::task::{Context, Poll};

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use rustix::pipe::{SpliceFlags, fcntl_setpipe_size, splice};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::unix::pipe;

use crate::ssh::error::SshCause;

/// Most bytes in the pipe, if the system allows it (`pipe-max-size`, `pipe(7)`).
const PIPE_BYTES: usize = 1024 * 1024;

/// A running command line.
pub(crate) struct Channel {
    /// Its standard input. Closing it tells the host that nobody waits any more.
    pub(crate) stdin: Input,
    pub(crate) stdout: Box<dyn AsyncRead + Send + Unpin>,
    pub(crate) stderr: Box<dyn AsyncRead + Send + Unpin>,
    /// Its exit status; 128 + N for signal N. Resolves after both outputs ended.
    pub(crate) status: BoxFuture<'static, Result<i32, SshCause>>,
}

pub(crate) enum Input {
    /// A pipe that the system can fill from files.
    Pipe(pipe::Sender),
    Other(Box<dyn AsyncWrite + Send + Unpin>),
}

impl Input {
    fn writer(&mut self) -> Pin<&mut (dyn AsyncWrite + Send + Unpin)> {
        match self {
            Self::Pipe(pipe) => Pin::new(pipe),
            Self::Other(other) => Pin::new(other.as_mut()),
        }
    }
}

impl AsyncWrite for Input {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.writer().poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer().poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer().poll_shutdown(context)
    }
}

/// Starts command lines on a host.
#[async_trait]
pub(crate) trait Transport: Send + Sync {
    /// Starts `command_line` in the login shell.
    async fn open(&self, command_line: String) -> Result<Channel, SshCause>;

    fn prewarm(&self, _sessions: usize) {}
}

/// The end to write to, and the end for another process.
pub(crate) fn input_pipe() -> io::Result<(pipe::Sender, OwnedFd)> {
    let (sender, receiver) = pipe::pipe()?;
    // A smaller pipe only takes more steps.
    let _as_it_was = fcntl_setpipe_size(&sender, PIPE_BYTES);
    Ok((sender, receiver.into_blocking_fd()?))
}

/// Moves up to `length` bytes from the current position of `file` into the pipe (`splice(2)`). Returns their
/// number, 0 at the end. `InvalidInput` if the file system does not support it.
pub(crate) async fn move_into(
    pipe: &mut pipe::Sender,
    file: &File,
    length: usize,
) -> io::Result<usize> {
    loop {
        pipe.writable().await?;
        let moved =
            pipe.try_io(|| Ok(splice(file, None, &*pipe, None, length, SpliceFlags::NONBLOCK)?));
        match moved {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            moved => return moved,
        }
    }
}
