//! A program on a host, with only its own output: before it starts, the login, its shell files and sudo write
//! to the same two streams.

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
use crate::ssh::host::{Channel, CommandOutput, Input, LineObserver};
use crate::ssh::shell::{Elevation, OutputMark};
use crate::ssh::stderr_parser::{FailedLogin, first_line, refusal};

const OUTPUT_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Most bytes to keep of the text before the mark: its beginning and its end.
const BEFORE_BYTES_MAX: usize = 64 * 1024;

const BEGINNING_BYTES: usize = 4 * 1024;

/// Bytes to read at once until the mark is found.
const READ_BYTES: usize = 8 * 1024;

pub(crate) struct Session {
    pub(crate) stdin: Input,
    pub(crate) stdout: MarkedOutput,
    errors: StderrReader,
    stderr: Option<SessionOutput>,
    status: BoxFuture<'static, Result<i32, SshCause>>,
    elevation: Elevation,
}

/// Standard error. It is read all the time, so that the program never blocks.
type StderrReader = JoinSet<Result<SessionOutput, SshCause>>;

#[derive(Debug, Default)]
struct SessionOutput {
    before: Vec<u8>,
    own: Vec<u8>,
}

impl Session {
    /// Waits for `mark`, which separates the program's output from earlier text, up to a time limit.
    pub(crate) fn new(
        channel: Channel,
        mark: &OutputMark,
        elevation: Elevation,
        begin_timeout: Duration,
    ) -> Self {
        let mut errors = StderrReader::new();
        let mut stderr = MarkedOutput::new(channel.stderr, mark);
        errors.spawn(async move {
            let own = read_bounded(&mut stderr, None).await?;
            Ok(SessionOutput { before: stderr.before, own })
        });
        let mut stdout = MarkedOutput::new(channel.stdout, mark);
        stdout.deadline = Some((Box::pin(tokio::time::sleep(begin_timeout)), begin_timeout));
        let (stdin, status) = (channel.stdin, channel.status);
        Self { stdin, stdout, errors, stderr: None, status, elevation }
    }

    /// Waits until the login shell, and sudo if it is used, have started the program.
    pub(crate) async fn started(&mut self) -> Result<(), SshCause> {
        poll_fn(|context| self.stdout.poll_mark(context)).await.map_err(lost)?;
        if !self.stdout.has_begun {
            poll_fn(|context| self.poll_end(context)).await?;
        }
        Ok(())
    }

    /// Reads both outputs to their end, then the status.
    pub(crate) async fn finish(
        mut self,
        observer: Option<&LineObserver>,
    ) -> Result<CommandOutput, SshCause> {
        let stdout = read_bounded(&mut self.stdout, observer);
        let (stdout, stderr) = tokio::try_join!(stdout, all_of(&mut self.errors))?;
        let status = self.status.await?;
        if !self.stdout.has_begun {
            return Err(refused(&self.stdout, &stderr, status, self.elevation));
        }
        Ok(CommandOutput { status, stdout, stderr: stderr.own })
    }

    /// Like [`Self::finish`], for callers that have read standard output to its end themselves: the status,
    /// and the program's standard error.
    pub(crate) fn poll_end(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<CommandOutput, SshCause>> {
        // Kept between two calls: the status may arrive later.
        if self.stderr.is_none() {
            let stderr = match std::task::ready!(self.errors.poll_join_next(context)) {
                Some(Ok(stderr)) => stderr?,
                _ => SessionOutput::default(),
            };
            self.stderr = Some(stderr);
        }
        let status = std::task::ready!(self.status.as_mut().poll(context))?;
        let stderr = self.stderr.take().unwrap_or_default();
        if !self.stdout.has_begun {
            return Poll::Ready(Err(refused(&self.stdout, &stderr, status, self.elevation)));
        }
        Poll::Ready(Ok(CommandOutput { status, stdout: Vec::new(), stderr: stderr.own }))
    }
}

fn refused(
    stdout: &MarkedOutput,
    stderr: &SessionOutput,
    status: i32,
    elevation: Elevation,
) -> SshCause {
    // Without a mark, all output is the login's.
    let errors = [stderr.before.as_slice(), &stderr.own].concat();
    refusal(&FailedLogin {
        stdout: &String::from_utf8_lossy(&stdout.before),
        stderr: &String::from_utf8_lossy(&errors),
        status,
        elevation,
    })
}

async fn all_of(errors: &mut StderrReader) -> Result<SessionOutput, SshCause> {
    match errors.join_next().await {
        Some(Ok(stderr)) => stderr,
        _ => Ok(SessionOutput::default()),
    }
}

async fn read_bounded(
    source: &mut MarkedOutput,
    observer: Option<&LineObserver>,
) -> Result<Vec<u8>, SshCause> {
    let mut bytes = Vec::new();
    let mut reported = 0;
    loop {
        let length = source.read_buf(&mut bytes).await.map_err(lost)?;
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

/// Why a stream broke: the known cause, or else a lost connection.
pub(crate) fn lost(error: io::Error) -> SshCause {
    let other = |error: io::Error| SshCause::Disconnected { detail: error.to_string() };
    error.downcast::<SshCause>().unwrap_or_else(other)
}

/// An output without the text before its mark.
pub(crate) struct MarkedOutput {
    source: Box<dyn AsyncRead + Send + Unpin>,
    mark: Vec<u8>,
    before: Vec<u8>,
    has_begun: bool,
    /// The time limit for the mark: when it ends, and its length.
    deadline: Option<(Pin<Box<Sleep>>, Duration)>,
    /// Bytes that arrived together with the mark, and how many of them were returned.
    first: Vec<u8>,
    handed_on: usize,
}

impl MarkedOutput {
    fn new(source: Box<dyn AsyncRead + Send + Unpin>, mark: &OutputMark) -> Self {
        Self {
            source,
            mark: mark.line().into_bytes(),
            before: Vec::new(),
            has_begun: false,
            deadline: None,
            first: Vec::new(),
            handed_on: 0,
        }
    }

    /// Reads until the mark has arrived, or until the output is closed.
    fn poll_mark(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.has_begun {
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

    /// Searches the mark in new bytes, and keeps some of the text before it.
    fn find_mark(&mut self, bytes: &[u8]) {
        let length = self.mark.len();
        let start = self.before.len().saturating_sub(length);
        self.before.extend_from_slice(bytes);
        let found = self.before[start..].windows(length).position(|window| window == self.mark);
        if let Some(position) = found {
            self.first = self.before.split_off(start + position + length);
            self.before.truncate(start + position);
            self.has_begun = true;
        } else if self.before.len() > BEFORE_BYTES_MAX {
            self.before.drain(BEGINNING_BYTES..self.before.len() - BEFORE_BYTES_MAX / 2);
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
        if !self.has_begun {
            return Poll::Ready(Ok(()));
        }

        let rest = &self.first[self.handed_on..];
        if rest.is_empty() {
            return Pin::new(&mut self.source).poll_read(context, buffer);
        }
        let length = rest.len().min(buffer.remaining());
        buffer.put_slice(&rest[..length]);
        self.handed_on += length;
        if self.handed_on == self.first.len() {
            (self.first, self.handed_on) = (Vec::new(), 0);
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
        (own.has_begun, output.unwrap(), own.before.len())
    }

    #[tokio::test]
    async fn login_output_before_the_start_marker_is_skipped() {
        let mark = OutputMark::new([7; 8]).line();
        for greeting in
            ["", "hello", "hi\n", "raptor-07", &mark[..mark.len() - 1], &"motd\n".repeat(50_000)]
        {
            let (has_begun, own, before) =
                read(format!("{greeting}{mark}own\nwords").as_bytes()).await;
            assert!(has_begun && before <= BEFORE_BYTES_MAX, "{before}");
            assert_eq!(own, b"own\nwords");
        }
        let (has_begun, own, before) = read(b"This account is not available.\n").await;
        assert_eq!((has_begun, own.len(), before), (false, 0, 31));
    }
}
