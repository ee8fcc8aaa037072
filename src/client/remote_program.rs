//! Runs a command on a member, and connects it to local streams.

use std::pin::pin;

use futures_util::{Stream, StreamExt as _, stream};
use raptor_api::request::OpenTerminal;
use raptor_api::{
    ApiClient, ClientFrame, FrameDecoder, ServerFrame, TerminalFrame as _, TerminalRequest,
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::error::{CommandError, VERSION_MISMATCH_HINT};

const BUFFER_SIZE: usize = 16 * 1024;

/// The size of a terminal window, in characters.
#[derive(Debug, Clone, Copy)]
pub struct WindowSize {
    /// The number of lines.
    pub rows: u16,
    /// The number of characters in a line.
    pub columns: u16,
}

/// Runs `argv` on the member `node` without a terminal, and returns its exit status.
///
/// # Errors
///
/// Fails if the member is unreachable, or if the session is interrupted before the process exits.
pub async fn run_without_terminal(
    client: &ApiClient,
    node: &str,
    argv: Vec<String>,
    input: impl AsyncRead + Unpin,
    output: impl AsyncWrite + Unpin,
    errors: &mut Vec<u8>,
) -> Result<i32, CommandError> {
    let request = TerminalRequest { rows: 0, columns: 0, term: String::new(), argv };
    let stream = client.upgrade(&OpenTerminal::new(node, request)).await?;
    relay_session(node, stream, input, output, errors, stream::empty()).await
}

/// Relays input, output and window sizes over the `stream` of a terminal session on `node`, until
/// the remote process exits. Returns its exit status.
///
/// # Errors
///
/// Fails if the stream closes early or has invalid data, or if the local output cannot be written.
pub async fn relay_session(
    node: &str,
    stream: impl AsyncRead + AsyncWrite,
    input: impl AsyncRead + Unpin,
    output: impl AsyncWrite + Unpin,
    errors: impl AsyncWrite + Unpin,
    resizes: impl Stream<Item = WindowSize>,
) -> Result<i32, CommandError> {
    let (reader, writer) = tokio::io::split(stream);
    tokio::select! {
        // Only the remote side ends a session: the input may end long before the output.
        status = receive(node, reader, output, errors) => status,
        error = send(writer, input, resizes) => Err(error),
    }
}

/// Writes the remote process's output to `output` and `errors`, and returns its exit status.
async fn receive(
    node: &str,
    mut reader: impl AsyncRead + Unpin,
    mut output: impl AsyncWrite + Unpin,
    mut errors: impl AsyncWrite + Unpin,
) -> Result<i32, CommandError> {
    let broken = |cause: &str| {
        CommandError::remote(format!("{node}: the session was interrupted{cause}")).with_hint(
            format!("check the member with `raptor members` or `raptor net ping {node}`"),
        )
    };
    let mut decoder = FrameDecoder::default();
    let mut buffer = vec![0; BUFFER_SIZE];
    loop {
        while let Some(frame) = decoder.next_frame::<ServerFrame>().map_err(|error| {
            CommandError::remote(format!("{node}: the agent sent invalid data: {error}"))
                .with_hint(VERSION_MISMATCH_HINT)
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

/// Sends the input and the window sizes. This never returns: if the stream breaks, [`receive`]
/// reports that.
async fn send(
    mut writer: impl AsyncWrite + Unpin,
    mut input: impl AsyncRead + Unpin,
    resizes: impl Stream<Item = WindowSize>,
) -> CommandError {
    let mut resizes = pin!(resizes.fuse());
    let mut input_open = true;
    let mut buffer = vec![0; BUFFER_SIZE];
    loop {
        let frame = tokio::select! {
            read = input.read(&mut buffer), if input_open => match read {
                Ok(length) if length > 0 => ClientFrame::Data(buffer[..length].to_vec()),
                _ => {
                    input_open = false;
                    ClientFrame::EndOfInput
                }
            },
            Some(WindowSize { rows, columns }) = resizes.next() => ClientFrame::Resize { rows, columns },
            else => std::future::pending().await,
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
            let mut response = Vec::new();
            ServerFrame::Data(typed).encode(&mut response);
            ServerFrame::Error(b"wrong".to_vec()).encode(&mut response);
            ServerFrame::Exit(7).encode(&mut response);
            far.write_all(&response).await.unwrap();
            far
        });
        let mut output = Vec::new();
        let mut errors = Vec::new();
        let session = relay_session(
            "a",
            near,
            b"hello".as_slice(),
            &mut output,
            &mut errors,
            stream::empty(),
        );
        assert_eq!(session.await.unwrap(), 7);
        assert_eq!((output.as_slice(), errors.as_slice()), (&b"hello"[..], &b"wrong"[..]));
        drop(machine.await.unwrap());
    }

    #[tokio::test]
    async fn session_without_an_exit_status_is_reported_as_interrupted() {
        let (near, far) = tokio::io::duplex(64);
        drop(far);
        let error =
            relay_session("a", near, tokio::io::empty(), Vec::new(), Vec::new(), stream::empty())
                .await
                .unwrap_err();
        assert!(error.render(false).contains("was interrupted"));
    }
}
