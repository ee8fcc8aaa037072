//! Separates the output of a command on a host from what was printed before it started.
//!
//! The login, its shell startup files and sudo write to the same two streams as the command. The
//! command therefore first prints a random mark on both streams.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};
use tokio::task::JoinSet;
use tokio::time::Sleep;

use crate::ssh::error::SshCause;
use crate::ssh::host::{Channel, CommandOutput, LineObserver, SessionInput};
use crate::ssh::shell::{Elevation, OutputMark};
use crate::ssh::stderr_parser::{FailedLogin, classify_failed_login, first_line};

const OUTPUT_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The maximum number of bytes that are kept of what the login prints before the command starts.
/// Beyond that, the middle is dropped.
const LOGIN_OUTPUT_BYTES_MAX: usize = 64 * 1024;

/// How many bytes at the start of the login's output are always kept when that output is shortened.
const LOGIN_OUTPUT_HEAD_BYTES: usize = 4 * 1024;

/// How many bytes are read at once while searching for the [`OutputMark`], which precedes the
/// command's own output.
const READ_BYTES: usize = 8 * 1024;

/// One running command on a host, with its streams and its exit status.
pub(crate) struct Session {
    pub(crate) stdin: SessionInput,
    pub(crate) stdout: MarkedOutput,
    stderr_reader: StderrReader,
    stderr: Option<SessionOutput>,
    status: BoxFuture<'static, Result<i32, SshCause>>,
    elevation: Elevation,
}

/// The task that reads standard error continuously, so that the command never blocks on it.
type StderrReader = JoinSet<Result<SessionOutput, SshCause>>;

/// One output stream of a session, split into what the login printed and what the command itself
/// printed.
#[derive(Debug, Default)]
struct SessionOutput {
    /// What the login and sudo printed before the command started.
    before: Vec<u8>,
    /// What the command itself printed.
    own: Vec<u8>,
}

impl Session {
    /// Wraps the streams of a command that prints `mark` first. Reading fails if the mark does not
    /// arrive within `begin_timeout`.
    pub(crate) fn new(
        channel: Channel,
        mark: &OutputMark,
        elevation: Elevation,
        begin_timeout: Duration,
    ) -> Self {
        let mut stderr_reader = StderrReader::new();
        let mut stderr = MarkedOutput::new(channel.stderr, mark);
        stderr_reader.spawn(async move {
            let own = read_bounded(&mut stderr, None).await?;
            Ok(SessionOutput { before: stderr.before, own })
        });
        let mut stdout = MarkedOutput::new(channel.stdout, mark);
        stdout.deadline = Some((Box::pin(tokio::time::sleep(begin_timeout)), begin_timeout));
        Self {
            stdin: channel.stdin,
            stdout,
            stderr_reader,
            stderr: None,
            status: channel.status,
            elevation,
        }
    }

    /// Waits until the login shell, and sudo if it is used, have started the command.
    pub(crate) async fn wait_until_started(&mut self) -> Result<(), SshCause> {
        poll_fn(|context| self.stdout.poll_mark(context)).await.map_err(stream_error)?;
        if !self.stdout.has_seen_mark {
            poll_fn(|context| self.poll_exit(context)).await?;
        }
        Ok(())
    }

    /// Reads both outputs to their end, and then the exit status.
    pub(crate) async fn finish(
        mut self,
        observer: Option<&LineObserver>,
    ) -> Result<CommandOutput, SshCause> {
        let stdout = read_bounded(&mut self.stdout, observer);
        let (stdout, stderr) = tokio::try_join!(stdout, join_stderr(&mut self.stderr_reader))?;
        let status = self.status.await?;
        if !self.stdout.has_seen_mark {
            return Err(startup_failure(&self.stdout, &stderr, status, self.elevation));
        }
        Ok(CommandOutput { status, stdout, stderr: stderr.own })
    }

    /// Polls for the exit status and the standard error of the command. This replaces
    /// [`Self::finish`] for callers that have read standard output themselves.
    pub(crate) fn poll_exit(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<CommandOutput, SshCause>> {
        // Keep the output between polls, because the status may arrive later.
        if self.stderr.is_none() {
            let stderr = match std::task::ready!(self.stderr_reader.poll_join_next(context)) {
                Some(Ok(stderr)) => stderr?,
                _ => SessionOutput::default(),
            };
            self.stderr = Some(stderr);
        }
        let status = std::task::ready!(self.status.as_mut().poll(context))?;
        let stderr = self.stderr.take().unwrap_or_default();
        if !self.stdout.has_seen_mark {
            return Poll::Ready(Err(startup_failure(
                &self.stdout,
                &stderr,
                status,
                self.elevation,
            )));
        }
        Poll::Ready(Ok(CommandOutput { status, stdout: Vec::new(), stderr: stderr.own }))
    }
}

/// Returns why a session exited before its command had started.
fn startup_failure(
    stdout: &MarkedOutput,
    stderr: &SessionOutput,
    status: i32,
    elevation: Elevation,
) -> SshCause {
    // Without a mark, all output comes from the login.
    let all_stderr = [stderr.before.as_slice(), &stderr.own].concat();
    classify_failed_login(&FailedLogin {
        stdout: &String::from_utf8_lossy(&stdout.before),
        stderr: &String::from_utf8_lossy(&all_stderr),
        status,
        elevation,
    })
}

async fn join_stderr(stderr_reader: &mut StderrReader) -> Result<SessionOutput, SshCause> {
    match stderr_reader.join_next().await {
        Some(Ok(stderr)) => stderr,
        _ => Ok(SessionOutput::default()),
    }
}

/// Reads `source` to its end, and passes each line to `observer`. Fails if the output is too long.
async fn read_bounded(
    source: &mut MarkedOutput,
    observer: Option<&LineObserver>,
) -> Result<Vec<u8>, SshCause> {
    let mut bytes = Vec::new();
    let mut reported = 0;
    loop {
        let length = source.read_buf(&mut bytes).await.map_err(stream_error)?;
        if bytes.len() > OUTPUT_BYTES_MAX {
            return Err(SshCause::OutputTooLong { limit: OUTPUT_BYTES_MAX });
        }
        if let Some(observer) = observer {
            while let Some(end) = bytes[reported..].iter().position(|&byte| byte == b'\n') {
                observer(&String::from_utf8_lossy(&bytes[reported..reported + end]));
                reported += end + 1;
            }
        }
        if length == 0 {
            return Ok(bytes);
        }
    }
}

/// Converts the I/O error of a session's stream into the [`SshCause`] that it wraps, or else into a
/// lost connection.
pub(crate) fn stream_error(error: io::Error) -> SshCause {
    let other = |error: io::Error| SshCause::Disconnected { detail: error.to_string() };
    error.downcast::<SshCause>().unwrap_or_else(other)
}

/// An output stream of a session that returns only the command's own output. It skips everything up
/// to and including the [`OutputMark`], a random word that the command prints first.
pub(crate) struct MarkedOutput {
    source: Box<dyn AsyncRead + Send + Unpin>,
    mark: Vec<u8>,
    /// The output before the mark, which is kept for error messages.
    before: Vec<u8>,
    /// Whether the mark has arrived.
    has_seen_mark: bool,
    /// The timer that limits the wait for the mark, and its duration for the error message.
    deadline: Option<(Pin<Box<Sleep>>, Duration)>,
    /// The command's output that arrived in the same read as the mark.
    pending: Vec<u8>,
    /// How many bytes of `pending` have already been returned to the reader.
    pending_offset: usize,
}

impl MarkedOutput {
    fn new(source: Box<dyn AsyncRead + Send + Unpin>, mark: &OutputMark) -> Self {
        Self {
            source,
            mark: mark.line().into_bytes(),
            before: Vec::new(),
            has_seen_mark: false,
            deadline: None,
            pending: Vec::new(),
            pending_offset: 0,
        }
    }

    /// Reads until the mark has arrived, or until the output is closed.
    fn poll_mark(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.has_seen_mark {
            let mut buffer = [0u8; READ_BYTES];
            let mut chunk = ReadBuf::new(&mut buffer);
            let read = Pin::new(&mut self.source).poll_read(context, &mut chunk);
            if read.is_pending()
                && let Some((deadline, after)) = &mut self.deadline
                && deadline.as_mut().poll(context).is_ready()
            {
                let message = first_line(&String::from_utf8_lossy(&self.before));
                return Poll::Ready(Err(io::Error::other(SshCause::ShellStuck {
                    after: *after,
                    message,
                })));
            }

            std::task::ready!(read)?;
            if chunk.filled().is_empty() {
                break;
            }
            self.find_mark(chunk.filled());
        }
        Poll::Ready(Ok(()))
    }

    /// Searches for the mark in newly read `bytes`, and keeps some of the output before it.
    fn find_mark(&mut self, bytes: &[u8]) {
        let length = self.mark.len();
        let start = self.before.len().saturating_sub(length);
        self.before.extend_from_slice(bytes);
        let found = self.before[start..].windows(length).position(|window| window == self.mark);
        if let Some(position) = found {
            self.pending = self.before.split_off(start + position + length);
            self.before.truncate(start + position);
            self.has_seen_mark = true;
        } else if self.before.len() > LOGIN_OUTPUT_BYTES_MAX {
            self.before
                .drain(LOGIN_OUTPUT_HEAD_BYTES..self.before.len() - LOGIN_OUTPUT_BYTES_MAX / 2);
        }
    }
}

impl AsyncRead for MarkedOutput {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        std::task::ready!(self.poll_mark(context))?;
        if !self.has_seen_mark {
            return Poll::Ready(Ok(()));
        }

        let rest = &self.pending[self.pending_offset..];
        if rest.is_empty() {
            return Pin::new(&mut self.source).poll_read(context, buffer);
        }
        let length = rest.len().min(buffer.remaining());
        buffer.put_slice(&rest[..length]);
        self.pending_offset += length;
        if self.pending_offset == self.pending.len() {
            self.pending = Vec::new();
            self.pending_offset = 0;
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn read(text: &[u8]) -> (bool, Vec<u8>, usize) {
        let mark = OutputMark::new([7; 8]);
        let (near, mut far) = tokio::io::duplex(100);
        let mut own = MarkedOutput::new(Box::new(near), &mark);
        let text = text.to_vec();
        let write = async move {
            // In chunks, so that the mark is split between two.
            for piece in text.chunks(13) {
                tokio::io::AsyncWriteExt::write_all(&mut far, piece).await.unwrap();
            }
        };
        let (output, ()) = tokio::join!(read_bounded(&mut own, None), write);
        (own.has_seen_mark, output.unwrap(), own.before.len())
    }

    #[tokio::test]
    async fn login_output_before_the_start_marker_is_skipped() {
        let mark = OutputMark::new([7; 8]).line();
        for greeting in
            ["", "hello", "hi\n", "raptor-07", &mark[..mark.len() - 1], &"motd\n".repeat(50_000)]
        {
            let (has_seen_mark, own, before) =
                read(format!("{greeting}{mark}own\nwords").as_bytes()).await;
            assert!(has_seen_mark && before <= LOGIN_OUTPUT_BYTES_MAX, "{before}");
            assert_eq!(own, b"own\nwords");
        }
        let (has_seen_mark, own, before) = read(b"This account is not available.\n").await;
        assert_eq!((has_seen_mark, own.len(), before), (false, 0, 31));
    }
}
