//! A session on another machine through its agent: sends keys, prints output, and returns the exit status.

use std::io::IsTerminal;

use raptor_api::request::OpenTerminal;
use raptor_api::{
    ApiClient, ClientFrame, FrameDecoder, ServerFrame, TerminalFrame, TerminalRequest,
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::signal::unix::{SignalKind, signal};

use crate::cli::error::{CliError, ExitStatus, OTHER_VERSION};
use crate::cli::terminal::input::TerminalModeGuard;

/// Maximum number of bytes per read.
const READ_LENGTH: usize = 16 * 1024;

/// Opens a session on `node`, and runs it to its end.
///
/// If standard input or standard output is not a terminal, the remote program gets plain pipes: the
/// request then asks for 0 rows.
pub async fn run(
    client: &ApiClient,
    node: &str,
    argv: Vec<String>,
) -> Result<ExitStatus, CliError> {
    let interactive = std::io::stdin().is_terminal() && std::io::stdout().is_terminal();
    let (rows, columns) = if interactive { size() } else { (0, 0) };
    let term = if interactive { std::env::var("TERM").unwrap_or_default() } else { String::new() };
    let request = TerminalRequest { rows, columns, term, argv };
    let stream = client.upgrade(&OpenTerminal::new(node, request)).await?;
    let raw = interactive.then(TerminalModeGuard::raw).transpose()?;
    let result = tokio::select! {
        result = converse(
            node,
            stream,
            tokio::io::stdin(),
            tokio::io::stdout(),
            tokio::io::stderr(),
            interactive,
        ) => result,
        signal = ended() => Err(signal),
    };
    drop(raw);
    result.map(ExitStatus::of_program)
}

/// Runs a program on `node` with this input, and collects what it writes. Returns its exit status.
pub async fn run_with(
    client: &ApiClient,
    node: &str,
    argv: Vec<String>,
    input: &[u8],
    output: &mut Vec<u8>,
    errors: &mut Vec<u8>,
) -> Result<i32, CliError> {
    let request = TerminalRequest { rows: 0, columns: 0, term: String::new(), argv };
    let stream = client.upgrade(&OpenTerminal::new(node, request)).await?;
    converse(node, stream, input, output, errors, false).await
}

/// The size of this terminal, or the usual size if it is unknown.
fn size() -> (u16, u16) {
    match rustix::termios::tcgetwinsize(std::io::stdout()) {
        Ok(size) if size.ws_row > 0 && size.ws_col > 0 => (size.ws_row, size.ws_col),
        _ => (24, 80),
    }
}

/// Waits for a signal to end this program, so that the terminal is reset first.
async fn ended() -> CliError {
    let kinds = [SignalKind::terminate(), SignalKind::hangup(), SignalKind::interrupt()];
    let [Ok(mut terminate), Ok(mut hang_up), Ok(mut interrupt)] = kinds.map(signal) else {
        return std::future::pending().await;
    };
    tokio::select! {
        _ = terminate.recv() => {}
        _ = hang_up.recv() => {}
        _ = interrupt.recv() => {}
    }
    CliError::interrupted()
}

/// Carries both directions until the remote program ends. Returns its exit status.
async fn converse(
    node: &str,
    stream: impl AsyncRead + AsyncWrite,
    input: impl AsyncRead + Unpin,
    output: impl AsyncWrite + Unpin,
    errors: impl AsyncWrite + Unpin,
    resizes: bool,
) -> Result<i32, CliError> {
    let (reader, writer) = tokio::io::split(stream);
    tokio::select! {
        // Only the remote side ends a session: the input may end long before the output.
        status = receive(node, reader, output, errors) => status,
        error = send(writer, input, resizes) => Err(error),
    }
}

async fn receive(
    node: &str,
    mut reader: impl AsyncRead + Unpin,
    mut output: impl AsyncWrite + Unpin,
    mut errors: impl AsyncWrite + Unpin,
) -> Result<i32, CliError> {
    let broken = |why: &str| {
        CliError::remote(format!("{node}: the session was interrupted{why}")).with_hint(format!(
            "check the member with `raptor members` or `raptor net ping {node}`"
        ))
    };
    let mut decoder = FrameDecoder::default();
    let mut buffer = vec![0; READ_LENGTH];
    loop {
        while let Some(frame) = decoder.next_frame::<ServerFrame>().map_err(|error| {
            CliError::remote(format!("{node}: the agent sent invalid data: {error}"))
                .with_hint(OTHER_VERSION)
        })? {
            match frame {
                ServerFrame::Data(data) => output.write_all(&data).await?,
                ServerFrame::Error(data) => {
                    output.flush().await?;
                    errors.write_all(&data).await?;
                    errors.flush().await?;
                }
                ServerFrame::Exit(status) => {
                    output.flush().await?;
                    return Ok(status);
                }
            }
        }
        output.flush().await?;
        match reader.read(&mut buffer).await {
            Ok(length) if length > 0 => decoder.push(&buffer[..length]),
            Ok(_) => return Err(broken("")),
            Err(error) => return Err(broken(&format!(": {error}"))),
        }
    }
}

/// Sends the input. Returns only if the stream breaks, which `receive` usually notices first.
async fn send(
    mut writer: impl AsyncWrite + Unpin,
    mut input: impl AsyncRead + Unpin,
    resizes: bool,
) -> CliError {
    let mut window_changed = signal(SignalKind::window_change()).ok().filter(|_| resizes);
    let mut input_open = true;
    let mut buffer = vec![0; READ_LENGTH];
    loop {
        let frame = tokio::select! {
            read = input.read(&mut buffer), if input_open => match read {
                Ok(length) if length > 0 => ClientFrame::Data(buffer[..length].to_vec()),
                _ => {
                    input_open = false;
                    ClientFrame::EndOfInput
                }
            },
            () = changed(window_changed.as_mut()) => {
                let (rows, columns) = size();
                ClientFrame::Resize { rows, columns }
            }
        };
        let mut bytes = Vec::new();
        frame.encode(&mut bytes);
        let written = writer.write_all(&bytes).await;
        if written.is_err() || writer.flush().await.is_err() {
            // Print the remaining output before the error: `receive` ends the session.
            return std::future::pending().await;
        }
    }
}

async fn changed(signal: Option<&mut tokio::signal::unix::Signal>) {
    let heard = match signal {
        Some(signal) => signal.recv().await,
        None => None,
    };
    if heard.is_none() {
        std::future::pending::<()>().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn session_sends_input_and_returns_output_and_exit_status() {
        let (near, mut far) = tokio::io::duplex(1024);
        let machine = tokio::spawn(async move {
            let mut decoder = FrameDecoder::default();
            let mut typed = Vec::new();
            'session: loop {
                let mut buffer = [0; 16];
                let length = far.read(&mut buffer).await.unwrap();
                decoder.push(&buffer[..length]);
                while let Some(frame) = decoder.next_frame::<ClientFrame>().unwrap() {
                    match frame {
                        ClientFrame::Data(data) => typed.extend(data),
                        ClientFrame::EndOfInput => break 'session,
                        ClientFrame::Resize { .. } => panic!("nothing was resized"),
                    }
                }
            }
            let mut answer = Vec::new();
            ServerFrame::Data(typed).encode(&mut answer);
            ServerFrame::Error(b"wrong".to_vec()).encode(&mut answer);
            ServerFrame::Exit(7).encode(&mut answer);
            far.write_all(&answer).await.unwrap();
            far
        });
        let (mut output, mut errors) = (Vec::new(), Vec::new());
        let session = converse("a", near, b"hello".as_slice(), &mut output, &mut errors, false);
        assert_eq!(session.await.unwrap(), 7);
        assert_eq!((output.as_slice(), errors.as_slice()), (&b"hello"[..], &b"wrong"[..]));
        drop(machine.await.unwrap());
    }

    #[tokio::test]
    async fn session_without_an_exit_status_is_reported_as_interrupted() {
        let (near, far) = tokio::io::duplex(64);
        drop(far);
        let error = converse("a", near, tokio::io::empty(), Vec::new(), Vec::new(), false)
            .await
            .unwrap_err();
        assert!(error.render(false).contains("was interrupted"));
    }
}
