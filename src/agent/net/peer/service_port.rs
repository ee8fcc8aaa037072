//! Streams from other members' gateways to the tasks of this member.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use raptor_api::AgentError;
use raptor_api::error::chain;
use raptor_mesh::stream::frame::write_frame;
use raptor_model::gateway::READY_BYTE;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::net::peer::client::unavailable;
use crate::net::peer::request::ConnectResult;
use crate::net::tcp_forward::carry;

/// How long the gateway may take to find a task that accepts.
const READY_TIMEOUT: Duration = Duration::from_secs(3);

/// Connects a stream to a ready task behind the gateway's internal listener at `address`. Refuses it if there
/// is no listener or no ready task.
pub(super) async fn serve(
    address: Option<SocketAddr>,
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
) -> Result<(), AgentError> {
    let (answer, socket) = match address {
        None => (ConnectResult::Refused, None),
        Some(address) => match timeout(READY_TIMEOUT, connect(address)).await {
            Ok(Ok(Some(socket))) => (ConnectResult::Open, Some(socket)),
            Ok(Ok(None)) | Err(_) => (ConnectResult::Refused, None),
            Ok(Err(error)) => (ConnectResult::Failed { reason: chain(&error) }, None),
        },
    };
    write_frame(&mut stream, &answer.encode()).await.map_err(|error| unavailable(&error))?;
    match socket {
        Some(socket) => carry(stream, socket).await.map_err(|error| unavailable(&error)),
        None => stream.shutdown().await.map_err(|error| unavailable(&error)),
    }
}

/// None: no task is ready.
async fn connect(address: SocketAddr) -> io::Result<Option<TcpStream>> {
    let mut socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    let mut first = [0];
    let length = socket.read(&mut first).await?;
    Ok(Some(socket).filter(|_| length == 1 && first == [READY_BYTE]))
}

#[cfg(test)]
mod tests {
    use raptor_mesh::stream::frame::read_frame;
    use tokio::io::duplex;
    use tokio::net::TcpListener;

    use super::*;

    /// What the caller hears if the gateway begins with `greeting`.
    async fn answer(greeting: &'static [u8]) -> (ConnectResult, Vec<u8>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.write_all(greeting).await.unwrap();
        });
        let (mut near, far) = duplex(1024);
        tokio::spawn(serve(Some(address), far));
        let result = read_frame(&mut near, 1024).await.unwrap().unwrap();
        let mut rest = Vec::new();
        near.shutdown().await.unwrap();
        near.read_to_end(&mut rest).await.unwrap();
        (serde_json::from_slice(&result).unwrap(), rest)
    }

    #[tokio::test]
    async fn stream_opens_only_if_the_gateway_has_a_ready_task() {
        assert_eq!(answer(b"+hello").await, (ConnectResult::Open, b"hello".to_vec()));
        assert_eq!(answer(b"").await, (ConnectResult::Refused, Vec::new()));
    }
}
