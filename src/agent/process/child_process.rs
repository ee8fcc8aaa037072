//! The protocol between an agent and a child process that performs one job for it:
//! `raptor agent task MODE`.
//!
//! The agent sends one request to the child's standard input. The child may then make calls, to
//! which the agent responds one at a time. The child's last message has the result of the job, or
//! reports a panic. Each message is a line of JSON, followed by as many bytes of content as that
//! line announces.
//!
//! The child exits when the agent closes the child's standard output. Every job must survive that.

use std::io::{self, BufRead, Write};
use std::marker::PhantomData;
use std::process::Stdio;
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use raptor_machines::program::{ChildGroup, exit_code};
use raptor_model::display::printable_prefix;
use raptor_sys::process::{last_bytes, last_lines};
use raptor_sys::sync::lock;
use raptor_sys::task::spawn;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{ChildStdin, ChildStdout};
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// The maximum length in bytes of the JSON line of one message from a child.
const LINE_BYTES_MAX: u64 = 16 << 20;

/// The maximum length of a child's panic message, which may quote damaged or forged data.
const PANIC_LENGTH_MAX: usize = 1000;

/// How long a child has to exit by itself after its last message.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// The request that one mode of `raptor agent task` accepts.
pub(crate) trait ChildProcessRequest: Serialize + DeserializeOwned + Sync {
    /// The subcommand of `raptor agent task`.
    const MODE: &'static str;

    /// The most bytes of content that the child may send with one call.
    const CONTENT_BYTES_MAX: usize = 0;

    /// The requests that the child may send to the agent while it works.
    type Call: Serialize + DeserializeOwned + Send;

    /// The error that the job itself can return.
    type Error: Serialize + DeserializeOwned + Send;
}

/// The reason why a job produced no output. Each mode implements `Display` with its own wording.
#[derive(Debug)]
pub(crate) enum ChildError<E> {
    NotStarted(io::Error),
    /// The child was terminated because it exceeded this timeout.
    TimedOut(Duration),
    /// The child has exited without a result, or was killed.
    Crashed {
        /// The exit status as shells report it, if it is known.
        status: Option<i32>,
        /// The last lines of the child's standard error.
        stderr: String,
    },
    /// The child has reported a panic with this message.
    Panicked(String),
    /// The job has returned an error.
    Failed(E),
}

#[derive(Serialize, Deserialize)]
struct Header<T> {
    message: T,
    content_bytes: usize,
}

#[derive(Serialize, Deserialize)]
enum ChildMessage<C, E> {
    Call(C),
    Done(Result<Value, E>),
    Panicked(String),
}

fn header_line(message: &impl Serialize, content: &[u8]) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(&Header { message, content_bytes: content.len() })?;
    line.push(b'\n');
    Ok(line)
}

/// Writes one message and its content. This blocks.
///
/// # Errors
///
/// Fails if the reader is gone.
pub(crate) fn write_message(
    output: &mut impl Write,
    message: &impl Serialize,
    content: &[u8],
) -> io::Result<()> {
    output.write_all(&header_line(message, content)?)?;
    output.write_all(content)?;
    output.flush()
}

/// Reads one message and its content from a trusted writer. This blocks.
///
/// # Errors
///
/// Fails if the writer is gone, or if the message is not a `T`.
pub(crate) fn read_message<T: DeserializeOwned>(
    input: &mut impl BufRead,
) -> io::Result<(T, Bytes)> {
    let mut line = String::new();
    input.read_line(&mut line)?;
    let header: Header<T> = serde_json::from_str(&line)?;

    let mut content = vec![0; header.content_bytes];
    input.read_exact(&mut content)?;
    Ok((header.message, content.into()))
}

/// The next message from a child: a call to the agent, or the job's output.
pub(crate) enum ChildEvent<C> {
    /// The child waits for [`ChildProcess::respond`].
    Call { call: C, content: Bytes },
    /// The job has succeeded with this output.
    Done(Value),
}

/// The result of waiting for a child's next message. After anything but a call, the child has
/// exited, and its [`ChildProcess`] must not be used again.
type JobProgress<R> = Result<
    ChildEvent<<R as ChildProcessRequest>::Call>,
    ChildError<<R as ChildProcessRequest>::Error>,
>;

/// The agent's connection to a child process that performs a job.
///
/// Dropping it terminates the child, but not the processes that the child has started. The guard
/// that resumes paused containers must outlive the copier that started it.
pub(crate) struct ChildProcess<R> {
    /// The child and its pipes, or `None` once the child has exited.
    running: Option<RunningChild>,
    /// The tokio task that reads the child's standard error until the child exits.
    stderr: JoinHandle<io::Result<Vec<u8>>>,
    request: PhantomData<fn(R)>,
}

struct RunningChild {
    program: ChildGroup,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl<R: ChildProcessRequest> ChildProcess<R> {
    /// Starts `binary` outside the agent's sandbox. The child waits for [`Self::send_request`].
    ///
    /// # Errors
    ///
    /// Fails if the process cannot be started.
    pub(crate) fn spawn(binary: &str) -> Result<Self, ChildError<R::Error>> {
        let argv = [binary, "agent", "task", R::MODE].map(str::to_owned);
        Self::spawn_program(&argv).map_err(ChildError::NotStarted)
    }

    fn spawn_program(argv: &[String]) -> io::Result<Self> {
        let mut program = ChildGroup::spawn(argv, |command| {
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        })?;
        let input = program.child.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let output = program.child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let stderr = spawn(last_bytes(program.child.stderr.take()));

        let running = RunningChild { program, input, output: BufReader::new(output) };
        Ok(Self { running: Some(running), stderr, request: PhantomData })
    }

    /// Sends the request. Returns the child's first call, or the output of the job.
    ///
    /// # Errors
    ///
    /// Fails if the job fails, or if the child panics or exits without a result.
    pub(crate) async fn send_request(&mut self, request: &R) -> JobProgress<R> {
        self.exchange(request, &[]).await
    }

    /// Responds to the child's last call. Returns its next call, or the output of the job.
    ///
    /// # Errors
    ///
    /// Fails as [`Self::send_request`] does.
    pub(crate) async fn respond(
        &mut self,
        response: &(impl Serialize + Sync),
        content: &[u8],
    ) -> JobProgress<R> {
        self.exchange(response, content).await
    }

    async fn exchange(
        &mut self,
        message: &(impl Serialize + Sync),
        content: &[u8],
    ) -> JobProgress<R> {
        // Only a request can fail to be encoded: it may have a path that is not UTF-8.
        let line = header_line(message, content).map_err(ChildError::NotStarted)?;

        // Sending fails if the child has exited. One of its threads may have reported an error or a
        // panic while another thread waited for this response, so the child's output must be read
        // in any case.
        let _ = self.send(&line, content).await;

        let result = match self.receive().await {
            Ok((ChildMessage::Call(call), content)) => {
                return Ok(ChildEvent::Call { call, content });
            }
            Ok((ChildMessage::Done(result), _)) => result.map_err(ChildError::Failed),
            Ok((ChildMessage::Panicked(message), _)) => {
                let message = printable_prefix(&message.replace('\n', " "), PANIC_LENGTH_MAX);
                Err(ChildError::Panicked(message))
            }
            Err(_) => {
                let (status, stderr) = self.wait_for_exit().await;
                return Err(ChildError::Crashed { status, stderr });
            }
        };

        self.wait_for_exit().await;
        result.map(ChildEvent::Done)
    }

    async fn receive(&mut self) -> io::Result<(ChildMessage<R::Call, R::Error>, Bytes)> {
        let output = &mut self.running.as_mut().ok_or(io::ErrorKind::BrokenPipe)?.output;
        let mut line = String::new();
        (&mut *output).take(LINE_BYTES_MAX).read_line(&mut line).await?;
        let header: Header<ChildMessage<R::Call, R::Error>> = serde_json::from_str(&line)?;
        if header.content_bytes > R::CONTENT_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }

        let mut content = vec![0; header.content_bytes];
        output.read_exact(&mut content).await?;
        Ok((header.message, content.into()))
    }

    async fn send(&mut self, line: &[u8], content: &[u8]) -> io::Result<()> {
        let input = &mut self.running.as_mut().ok_or(io::ErrorKind::BrokenPipe)?.input;
        input.write_all(line).await?;
        input.write_all(content).await
    }

    /// Stops the child and everything that it has started, and waits for that.
    pub(crate) async fn terminate(mut self) {
        if let Some(running) = self.running.take() {
            running.program.terminate().await;
        }
    }

    /// Returns the child's exit status and the last lines of its standard error.
    async fn wait_for_exit(&mut self) -> (Option<i32>, String) {
        let mut status = None;
        if let Some(running) = &mut self.running
            && let Ok(Ok(exit)) = timeout(EXIT_TIMEOUT, running.program.child.wait()).await
        {
            status = Some(exit_code(exit));
        }
        self.release();

        // The agent cannot wait for a child in a systemd unit, but the child closes this pipe when
        // it exits.
        match (&mut self.stderr).await {
            Ok(Ok(bytes)) => (status, last_lines(&bytes)),
            _ => (status, String::new()),
        }
    }
}

impl<R> ChildProcess<R> {
    /// Closes the pipes and kills the child, but not the processes that the child has started.
    fn release(&mut self) {
        if let Some(running) = self.running.take() {
            running.program.detach();
        }
    }
}

impl<R> Drop for ChildProcess<R> {
    fn drop(&mut self) {
        self.release();
    }
}

/// The lock that a thread of the child holds from its call until the response, so that calls do not
/// interleave.
static CALL_LOCK: Mutex<()> = Mutex::new(());

/// In the child, sends a call to the agent, and returns the response with its content.
///
/// # Errors
///
/// Fails if the agent is gone, or if its response is not a `T`.
pub(crate) fn call_agent<R: ChildProcessRequest, T: DeserializeOwned>(
    call: &R::Call,
    content: &[u8],
) -> io::Result<(T, Bytes)> {
    let _lock = lock(&CALL_LOCK);
    write_message(&mut io::stdout().lock(), &ChildMessage::<_, ()>::Call(call), content)?;
    read_message(&mut io::stdin().lock())
}

/// Runs the child's side of a job: reads the request, performs it, reports the result, and exits
/// the process.
///
/// # Errors
///
/// Returns only if the request cannot be read.
pub(crate) fn serve<R: ChildProcessRequest>(
    perform: impl FnOnce(R) -> Result<Value, R::Error>,
) -> io::Result<()> {
    std::thread::Builder::new().spawn(exit_with_agent)?;

    // Other threads would wait forever for a thread that has panicked, so a panic terminates the
    // process.
    std::panic::set_hook(Box::new(|panic| {
        report_and_exit(&ChildMessage::<(), ()>::Panicked(panic.to_string()), 1)
    }));

    let (request, _) = read_message(&mut io::stdin().lock())?;
    report_and_exit(&ChildMessage::<(), _>::Done(perform(request)), 0)
}

fn report_and_exit(message: &impl Serialize, status: i32) -> ! {
    // The lock keeps other threads from writing after the last message.
    let mut output = io::stdout().lock();
    let is_reported = write_message(&mut output, message, &[]).is_ok();
    std::process::exit(if is_reported { status } else { 1 })
}

/// Waits until the agent has exited, and then exits this process. The next agent does not know
/// about this process, which would otherwise change data while that agent's tasks use it.
fn exit_with_agent() {
    let output = io::stdout();
    // Without flags, this waits until the pipe has no reader.
    while poll(&mut [PollFd::new(&output, PollFlags::empty())], None) == Err(Errno::INTR) {}
    std::process::exit(1);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[derive(Serialize, Deserialize)]
    struct Request;

    impl ChildProcessRequest for Request {
        const MODE: &'static str = "test";
        const CONTENT_BYTES_MAX: usize = 3;
        type Call = String;
        type Error = u32;
    }

    type Message = ChildMessage<String, u32>;

    /// Returns a shell command that sends `message`.
    fn sends(message: &Message, content: &str) -> String {
        let line = String::from_utf8(header_line(message, content.as_bytes()).unwrap()).unwrap();
        format!("printf %s '{line}{content}'")
    }

    fn child(script: &str) -> ChildProcess<Request> {
        ChildProcess::spawn_program(&["sh", "-c", script].map(str::to_owned)).unwrap()
    }

    async fn error_of(script: &str) -> ChildError<u32> {
        child(script).send_request(&Request).await.err().unwrap()
    }

    #[tokio::test]
    async fn call_gets_a_response_before_the_job_finishes() {
        let call = sends(&Message::Call("read".to_owned()), "abc");
        let done = sends(&Message::Done(Ok(json!(7))), "");
        let mut job = child(&format!("read request; {call}; read response && {done}"));

        let Ok(ChildEvent::Call { call, content }) = job.send_request(&Request).await else {
            panic!()
        };
        assert_eq!((call.as_str(), &content[..]), ("read", &b"abc"[..]));

        assert!(matches!(job.respond(&(), &[]).await, Ok(ChildEvent::Done(output)) if output == 7));
    }

    #[tokio::test]
    async fn failure_of_the_job_differs_from_a_crash_of_its_process() {
        let failed = error_of(&sends(&Message::Done(Err(5)), "")).await;
        assert!(matches!(failed, ChildError::Failed(5)), "{failed:?}");

        let killed = error_of("kill -KILL $$").await;
        assert!(matches!(killed, ChildError::Crashed { status: Some(137), .. }), "{killed:?}");

        let too_long = error_of(&sends(&Message::Call(String::new()), "abcd")).await;
        assert!(matches!(too_long, ChildError::Crashed { .. }), "{too_long:?}");
    }

    #[tokio::test]
    async fn text_on_standard_error_is_not_a_report_of_a_panic() {
        let error = error_of("echo cannot read the file panicked >&2; exit 1").await;

        let ChildError::Crashed { status, stderr } = error else { panic!("{error:?}") };
        assert_eq!((status, stderr.as_str()), (Some(1), "cannot read the file panicked"));
    }

    #[tokio::test]
    async fn panic_is_reported_even_if_a_response_cannot_be_delivered() {
        let call = sends(&Message::Call(String::new()), "");
        let panic = sends(&Message::Panicked("at a.rs:\nbad index".to_owned()), "");
        let mut job = child(&format!("exec <&-; {call}; {panic}"));

        assert!(matches!(job.send_request(&Request).await, Ok(ChildEvent::Call { .. })));

        let error = job.respond(&(), &[]).await.err().unwrap();
        assert!(matches!(&error, ChildError::Panicked(text) if text == "at a.rs: bad index"));
    }
}
