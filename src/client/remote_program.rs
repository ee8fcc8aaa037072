//! Runs a program on a member, and connects it with local streams.

use std::pin::pin;

use futures_util::{Stream, StreamExt as _, stream};
use raptor_api::request::OpenTerminal;
use raptor_api::{
    ApiClient, ClientFrame, FrameDecoder, ServerFrame, TerminalFrame as _, TerminalRequest,
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::error::{CommandError, OTHER_VERSION};

const READ_LENGTH: usize = 16 * 1024;

#[derive(Debug, Clone, Copy)]
pub struct WindowSize {
    pub rows: u16,
    pub columns: u16,
}

/// Runs a program on `node` with this input, and collects what it writes. Returns its exit status.
pub async fn run_with(
    client: &ApiClient,
    node: &str,
    argv: Vec<String>,
    input: impl AsyncRead + Unpin,
    output: impl AsyncWrite + Unpin,
    errors: &mut Vec<u8>,
) -> Result<i32, CommandError> {
    let request = TerminalRequest { rows: 0, columns: 0, term: String::new(), argv };
    let stream = client.upgrade(&OpenTerminal::new(node, request)).await?;
    converse(node, stream, input, output, errors, stream::empty()).await
}

/// Carries both directions until the remote program ends. Returns its exit status.
pub async fn converse(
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

async fn receive(
    node: &str,
    mut reader: impl AsyncRead + Unpin,
    mut output: impl AsyncWrite + Unpin,
    mut errors: impl AsyncWrite + Unpin,
) -> Result<i32, CommandError> {
    let broken = |why: &str| {
        CommandError::remote(format!("{node}: the session was interrupted{why}")).with_hint(
            format!("check the member with `raptor members` or `raptor net ping {node}`"),
        )
    };
    let mut decoder = FrameDecoder::default();
    let mut buffer = vec![0; READ_LENGTH];
    loop {
        while let Some(frame) = decoder.next_frame::<ServerFrame>().map_err(|error| {
            CommandError::remote(format!("{node}: the agent sent invalid data: {error}"))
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
    resizes: impl Stream<Item = WindowSize>,
) -> CommandError {
    let mut resizes = pin!(resizes.fuse());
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
            let mut answer = Vec::new();
            ServerFrame::Data(typed).encode(&mut answer);
            ServerFrame::Error(b"wrong".to_vec()).encode(&mut answer);
            ServerFrame::Exit(7).encode(&mut answer);
            far.write_all(&answer).await.unwrap();
            far
        });
        let (mut output, mut errors) = (Vec::new(), Vec::new());
        let session =
            converse("a", near, b"hello".as_slice(), &mut output, &mut errors, stream::empty());
        assert_eq!(session.await.unwrap(), 7);
        assert_eq!((output.as_slice(), errors.as_slice()), (&b"hello"[..], &b"wrong"[..]));
        drop(machine.await.unwrap());
    }

    #[tokio::test]
    async fn session_without_an_exit_status_is_reported_as_interrupted() {
        let (near, far) = tokio::io::duplex(64);
        drop(far);
        let error =
            converse("a", near, tokio::io::empty(), Vec::new(), Vec::new(), stream::empty())
                .await
                .unwrap_err();
        assert!(error.render(false).contains("was interrupted"));
    }
}
