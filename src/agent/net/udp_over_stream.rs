//! Tunnels the mesh's datagrams through a stream, for two members between which UDP is blocked.
//!
//! On each member, a UDP socket on loopback stands in for the other member. The agents authenticate
//! and encrypt as on any other link, so the stream does not need to be trusted.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use raptor_api::{AgentError, BootstrapInfo, BootstrapPeer};
use raptor_mesh::stream::frame::{read_frame, write_frame};
use raptor_model::NodeId;
use raptor_sys::task::spawn;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader, BufWriter, DuplexStream};
use tokio::net::UdpSocket;
use tokio::sync::mpsc;

use crate::cluster::handle::{Command, EventLoopHandle};

/// The maximum size of a UDP datagram, in bytes.
const DATAGRAM_SIZE_MAX: usize = 65_535;

/// The maximum number of datagrams that are queued for a slow stream. Further datagrams are
/// dropped.
const QUEUE_LENGTH: usize = 256;

/// The number of bytes that the stream buffers in each direction.
const PIPE_SIZE: usize = 64 * 1024;

/// How often the agent is reminded of the tunnel's endpoint, which it would otherwise forget after
/// a minute.
const INTRODUCTION_INTERVAL: Duration = Duration::from_secs(20);

/// Opens a stream that carries datagrams between this agent and the member `remote`. Closing the
/// stream ends the link. Fails if `remote` is this member.
pub async fn open(handle: EventLoopHandle, remote: NodeId) -> Result<DuplexStream, AgentError> {
    let status = handle.ask(Command::Status).await?;
    if remote == status.node {
        return Err(AgentError::Conflict(format!("{} needs no relay to itself", status.name)));
    }
    let port = status.endpoints.first().map(SocketAddr::port);
    let port = port.ok_or_else(|| AgentError::Unavailable("the agent has no UDP port".into()))?;
    let failed =
        |error: io::Error| AgentError::Unavailable(format!("cannot open a socket: {error}"));

    // A connected socket receives only the agent's datagrams.
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(failed)?;
    socket.connect((Ipv4Addr::LOCALHOST, port)).await.map_err(failed)?;

    let peer = BootstrapPeer { id: remote, endpoints: vec![socket.local_addr().map_err(failed)?] };
    let introduction =
        BootstrapInfo { genesis: status.genesis, name: status.name, peers: vec![peer] };
    handle.ask(|reply| Command::AddBootstrapPeers(introduction.clone(), reply)).await?;

    let (near, stream) = tokio::io::duplex(PIPE_SIZE);
    spawn(async move {
        let (reader, writer) = tokio::io::split(stream);
        tokio::select! {
        result = socket_to_stream(&socket, BufWriter::new(writer)) => log_error(result),
        result = stream_to_socket(BufReader::new(reader), &socket) => log_error(result),
                    () = introduce(&handle, &introduction) => {}
                }
    });
    Ok(near)
}

fn log_error(result: io::Result<()>) {
    if let Err(error) = result {
        tracing::debug!(%error, "a relay has ended");
    }
}

/// Periodically tells the agent the endpoint of the tunnel, until the agent stops.
async fn introduce(handle: &EventLoopHandle, introduction: &BootstrapInfo) {
    loop {
        tokio::time::sleep(INTRODUCTION_INTERVAL).await;
        let asked = handle.ask(|reply| Command::AddBootstrapPeers(introduction.clone(), reply));
        if asked.await.is_err() {
            return;
        }
    }
}

async fn socket_to_stream(
    socket: &UdpSocket,
    mut writer: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let (sender, mut queue) = mpsc::channel::<Vec<u8>>(QUEUE_LENGTH);
    let receiving = async {
        let mut buffer = vec![0; DATAGRAM_SIZE_MAX];
        loop {
            // An error is about an earlier datagram: the agent may be restarting.
            let Ok(length) = socket.recv(&mut buffer).await else {
                tokio::task::yield_now().await;
                continue;
            };
            // If the queue is full, the datagram is dropped, as on a congested network.
            let _ = sender.try_send(buffer[..length].to_vec());
        }
    };
    let writing = async {
        while let Some(datagram) = queue.recv().await {
            write_frame(&mut writer, &datagram).await.map_err(io::Error::other)?;
            if queue.is_empty() {
                writer.flush().await?;
            }
        }
        Ok(())
    };
    tokio::select! {
    result = writing => result,
            () = receiving => Ok(()),
        }
}

async fn stream_to_socket(
    mut reader: impl AsyncRead + Unpin,
    socket: &UdpSocket,
) -> io::Result<()> {
    loop {
        let datagram =
            read_frame(&mut reader, DATAGRAM_SIZE_MAX).await.map_err(io::Error::other)?;
        let Some(datagram) = datagram else { return Ok(()) };
        // If the agent does not listen, the datagram is lost, as on any network.
        let _ = socket.send(&datagram).await;
    }
}
