//! Runs an interactive command on this machine for a remote caller, with a terminal or with pipes.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use raptor_api::{ClientFrame, FrameDecoder, ServerFrame, TerminalFrame, TerminalRequest};
use raptor_machines::config::Home;
use raptor_machines::program;
use raptor_machines::program::{
    ChildGroup, UnitStdio, exit_code, raptor_variable_names, read_output,
};
use raptor_sys::files::{OWN_BINARY, OWN_HOME_PLACEHOLDER};
use tokio::io::{
    AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf, join, split,
};
use tokio::process::ChildStdin;
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

/// The most bytes that are read from the command at once.
const CHUNK_SIZE: usize = 8 * 1024;

/// The exit status that a shell reports for a command that cannot be started.
const CANNOT_START: i32 = 127;

/// Control-D, which a terminal turns into the end of the input.
const END_OF_TRANSMISSION: u8 = 4;

/// How long a `raptor` command may keep running after the caller has disconnected. It notices that
/// its pipes are closed, cleans up and exits.
const CLEAN_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs the command in `request`, and connects it to the caller on `stream`. Returns once the
/// caller has disconnected.
///
/// A request without a command runs the login shell, and a request with zero rows uses pipes
/// instead of a terminal. If the caller disconnects early, the command and everything that it has
/// started are killed.
pub async fn serve<S: AsyncRead + AsyncWrite>(stream: S, request: TerminalRequest, home: Home) {
    let request = with_home(request, home.root());
    let (mut reader, mut writer) = split(stream);
    let needs_cleanup_time = request.argv.iter().any(|word| word == OWN_BINARY);
    match open(&request, &home) {
        Ok(session) => {
            if let Some(status) = relay(&mut reader, &mut writer, session, needs_cleanup_time).await
            {
                send_exit_status(reader, writer, status).await;
            }
        }
        Err(error) => reject(join(reader, writer), &error.to_string()).await,
    }
}

/// Replaces the placeholder [`OWN_HOME_PLACEHOLDER`] with `home` in the options of a request that
/// runs raptor itself.
fn with_home(mut request: TerminalRequest, home: &Path) -> TerminalRequest {
    if request.argv.first().is_some_and(|program| program == OWN_BINARY) {
        for word in request.argv.iter_mut().take_while(|word| *word != "--") {
            if word == OWN_HOME_PLACEHOLDER {
                *word = home.display().to_string();
            }
        }
    }
    request
}

/// Tells the caller why its command cannot be started, and closes the session with exit status 127.
pub async fn reject<S: AsyncRead + AsyncWrite>(stream: S, reason: &str) {
    let (reader, mut writer) = split(stream);
    let text = format!("raptor: cannot start the command: {reason}\r\n").into_bytes();
    if send(&mut writer, &ServerFrame::Data(text)).await.is_some() {
        send_exit_status(reader, writer, CANNOT_START).await;
    }
}

async fn send_exit_status<S: AsyncRead + AsyncWrite>(
    mut reader: ReadHalf<S>,
    mut writer: WriteHalf<S>,
    status: i32,
) {
    let _ = send(&mut writer, &ServerFrame::Exit(status)).await;
    let _ = writer.shutdown().await;
    // Drain the input before closing. If input in transit hit a closed stream, the agent that
    // relays the session would give up, and drop the last output and the exit status.
    let _ = tokio::io::copy(&mut reader, &mut tokio::io::sink()).await;
}

struct TerminalSession {
    group: ChildGroup,
    input: ProgramInput,
    output: Box<dyn AsyncRead + Send + Unpin>,
    errors: Box<dyn AsyncRead + Send + Unpin>,
}

enum ProgramInput {
    Terminal(pty_process::OwnedWritePty),
    Pipe(Option<ChildStdin>),
}

fn open(request: &TerminalRequest, home: &Home) -> Result<TerminalSession, pty_process::Error> {
    let shell = std::env::var("SHELL").unwrap_or_else(|_| "/bin/sh".to_owned());
    let login = [shell, "-l".to_owned()];
    let argv = if request.argv.is_empty() { &login[..] } else { &request.argv[..] };

    if request.rows == 0 {
        let mut group = ChildGroup::spawn(argv, |command| {
            command.envs(program::member_variables(home));
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        })?;
        let input = ProgramInput::Pipe(group.child.stdin.take());
        let output = group.child.stdout.take().map_or_else(empty_reader, boxed);
        let errors = group.child.stderr.take().map_or_else(empty_reader, boxed);
        return Ok(TerminalSession { group, input, output, errors });
    }

    let (pty, pts) = pty_process::open()?;
    pty.resize(pty_process::Size::new(request.rows, request.columns))?;
    let launch = program::command_outside_sandbox(argv, UnitStdio::Terminal(&request.term))?;
    let (program, arguments) =
        launch.argv.split_first().ok_or(std::io::Error::from(std::io::ErrorKind::InvalidInput))?;
    let mut command = pty_process::Command::new(program).args(arguments);
    for name in raptor_variable_names() {
        command = command.env_remove(name);
    }

    // With a terminal, the command leads a new session and therefore a new process group.
    let child = command
        .envs(program::member_variables(home))
        .env("TERM", &request.term)
        // Otherwise systemd-run would colour the caller's terminal.
        .env("SYSTEMD_TINT_BACKGROUND", "0")
        .kill_on_drop(true)
        .spawn(pts)?;
    let (output, input) = pty.into_split();
    Ok(TerminalSession {
        group: ChildGroup::new(child, launch.unit),
        input: ProgramInput::Terminal(input),
        output: boxed(output),
        errors: empty_reader(),
    })
}

fn boxed(reader: impl AsyncRead + Send + Unpin + 'static) -> Box<dyn AsyncRead + Send + Unpin> {
    Box::new(reader)
}

fn empty_reader() -> Box<dyn AsyncRead + Send + Unpin> {
    Box::new(tokio::io::empty())
}

/// Copies bytes in both directions independently, because a command may wait for its output to be
/// read. Returns the exit status, or `None` if the caller disconnected first.
async fn relay(
    reader: impl AsyncRead + Unpin,
    writer: &mut (impl AsyncWrite + Unpin),
    session: TerminalSession,
    needs_cleanup_time: bool,
) -> Option<i32> {
    let TerminalSession { mut group, input, output, errors } = session;
    let exited = CancellationToken::new();
    let writer = Mutex::new(writer);
    let finished = async {
        let (status, stdout_copied, stderr_copied) = tokio::join!(
            async {
                let status = group.child.wait().await;
                exited.cancel();
                status
            },
            send_output(output, &writer, &exited, ServerFrame::Data),
            send_output(errors, &writer, &exited, ServerFrame::Error),
        );
        stdout_copied.and(stderr_copied)?;
        status.ok().map(exit_code)
    };
    let status = tokio::select! {
        status = finished => status,
        () = forward_input(reader, input) => None,
    };
    if status.is_some() {
        group.detach();
    } else if needs_cleanup_time {
        let _ = tokio::time::timeout(CLEAN_UP_TIMEOUT, group.child.wait()).await;
    }
    status
}

/// Sends the command's output to the caller. Returns `None` if the caller has disconnected.
async fn send_output<W: AsyncWrite + Unpin>(
    mut output: impl AsyncRead + Unpin,
    writer: &Mutex<&mut W>,
    exited: &CancellationToken,
    frame: impl Fn(Vec<u8>) -> ServerFrame,
) -> Option<()> {
    let mut buffer = vec![0u8; CHUNK_SIZE];
    while let Some(length) = read_output(&mut output, &mut buffer, exited).await {
        let frame = frame(buffer[..length].to_vec());
        send(&mut **writer.lock().await, &frame).await?;
    }
    Some(())
}

/// Passes the caller's input to the command, until the caller disconnects or sends an invalid
/// frame.
async fn forward_input(mut reader: impl AsyncRead + Unpin, mut input: ProgramInput) {
    let mut frames = FrameDecoder::default();
    let mut buffer = vec![0u8; CHUNK_SIZE];
    while let Some(length) = reader.read(&mut buffer).await.ok().filter(|length| *length > 0) {
        frames.push(&buffer[..length]);
        loop {
            match frames.next_frame() {
                Ok(Some(frame)) => apply_frame(&mut input, frame).await,
                Ok(None) => break,
                Err(_) => return,
            }
        }
    }
}

/// Passes one frame from the caller to the command. Errors are ignored, because a command that has
/// closed its input may still write output.
async fn apply_frame(input: &mut ProgramInput, frame: ClientFrame) {
    let _ = match (input, frame) {
        (ProgramInput::Terminal(pty), ClientFrame::Data(data)) => pty.write_all(&data).await,
        (ProgramInput::Terminal(pty), ClientFrame::Resize { rows, columns }) => {
            pty.resize(pty_process::Size::new(rows, columns)).map_err(std::io::Error::other)
        }
        (ProgramInput::Terminal(pty), ClientFrame::EndOfInput) => {
            pty.write_all(&[END_OF_TRANSMISSION]).await
        }
        (ProgramInput::Pipe(Some(pipe)), ClientFrame::Data(data)) => pipe.write_all(&data).await,
        (ProgramInput::Pipe(pipe), ClientFrame::EndOfInput) => {
            *pipe = None;
            Ok(())
        }
        (ProgramInput::Pipe(_), _) => Ok(()),
    };
}

async fn send(stream: &mut (impl AsyncWrite + Unpin), frame: &ServerFrame) -> Option<()> {
    let mut bytes = Vec::new();
    frame.encode(&mut bytes);
    stream.write_all(&bytes).await.ok()?;
    stream.flush().await.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn session(rows: u16, argv: &[&str], typed: &[ClientFrame]) -> (String, i32) {
        let request = TerminalRequest {
            rows,
            columns: 80,
            term: "xterm".to_owned(),
            argv: argv.iter().map(|&word| word.to_owned()).collect(),
        };
        let (mut near, far) = tokio::io::duplex(4096);
        let serving = tokio::spawn(serve(far, request, Home::new("home")));
        let mut bytes = Vec::new();
        for frame in typed {
            frame.encode(&mut bytes);
        }
        near.write_all(&bytes).await.unwrap();
        let mut received = Vec::new();
        near.read_to_end(&mut received).await.unwrap();
        near.write_all(b"late").await.expect("input after the end is accepted");
        drop(near);
        serving.await.unwrap();
        let mut frames = FrameDecoder::default();
        frames.push(&received);
        let mut text = Vec::new();
        let mut status = None;
        while let Some(frame) = frames.next_frame().unwrap() {
            match frame {
                ServerFrame::Data(data) | ServerFrame::Error(data) => text.extend(data),
                ServerFrame::Exit(code) => status = Some(code),
            }
        }
        (String::from_utf8(text).unwrap(), status.unwrap())
    }

    #[tokio::test]
    async fn a_program_gets_a_terminal_of_the_callers_size() {
        let (text, status) = session(33, &["sh", "-c", "stty size; echo $TERM; exit 5"], &[]).await;
        assert_eq!(text, "33 80\r\nxterm\r\n");
        assert_eq!(status, 5);
    }

    #[tokio::test]
    async fn program_without_a_terminal_gets_pipes_and_end_of_input() {
        let typed = [ClientFrame::Data(b"hello".to_vec()), ClientFrame::EndOfInput];
        let (text, status) = session(0, &["sh", "-c", "cat; test -t 0"], &typed).await;
        assert_eq!(text, "hello");
        assert_eq!(status, 1);
    }

    #[tokio::test]
    async fn terminal_session_reports_a_missing_program() {
        let (text, status) = session(24, &["/nonexistent"], &[]).await;
        assert!(text.contains("cannot start the command"), "{text}");
        assert_eq!(status, CANNOT_START);
    }

    #[tokio::test]
    async fn standard_error_of_a_program_without_a_terminal_is_returned() {
        let (text, _) = session(0, &["sh", "-c", "echo wrong >&2"], &[]).await;
        assert_eq!(text, "wrong\n");
    }

    #[tokio::test]
    async fn output_is_received_while_large_input_is_still_being_sent() {
        let request = TerminalRequest {
            rows: 0,
            columns: 0,
            term: String::new(),
            argv: vec!["cat".to_owned()],
        };
        let (near, far) = tokio::io::duplex(1024);
        let serving = tokio::spawn(serve(far, request, Home::new("home")));
        let (mut reader, mut writer) = split(near);
        let typing = async {
            let mut bytes = Vec::new();
            ClientFrame::Data(vec![b'x'; 1_000_000]).encode(&mut bytes);
            ClientFrame::EndOfInput.encode(&mut bytes);
            writer.write_all(&bytes).await.unwrap();
        };
        let mut received = Vec::new();
        let exchange = async { tokio::join!(typing, reader.read_to_end(&mut received)) };
        let limit = std::time::Duration::from_secs(30);
        tokio::time::timeout(limit, exchange).await.expect("both sides wait").1.unwrap();
        assert!(received.len() > 1_000_000);
        drop((reader, writer));
        serving.await.unwrap();
    }

    #[tokio::test]
    async fn closing_the_session_kills_the_program_and_its_children() {
        for rows in [0, 24] {
            let script = "sleep 1000 & echo $!; wait";
            let argv = ["sh", "-c", script].map(str::to_owned).to_vec();
            let request = TerminalRequest { rows, columns: 80, term: "xterm".to_owned(), argv };
            let (mut near, far) = tokio::io::duplex(1024);
            let serving = tokio::spawn(serve(far, request, Home::new("home")));
            let mut frames = FrameDecoder::default();
            let mut text = String::new();
            while !text.ends_with('\n') {
                let mut buffer = [0; 64];
                let length = near.read(&mut buffer).await.unwrap();
                frames.push(&buffer[..length]);
                while let Some(ServerFrame::Data(data)) = frames.next_frame().unwrap() {
                    text.push_str(&String::from_utf8(data).unwrap());
                }
            }
            drop(near);
            serving.await.unwrap();
            let stat = format!("/proc/{}/stat", text.trim());
            let is_gone =
                || std::fs::read_to_string(&stat).map_or(true, |text| text.contains(") Z "));
            let gone = async {
                while !is_gone() {
                    tokio::time::sleep(std::time::Duration::from_millis(10)).await;
                }
            };
            let limit = std::time::Duration::from_secs(20);
            tokio::time::timeout(limit, gone).await.expect("it survived");
        }
    }
}
