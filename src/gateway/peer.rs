//! Defines the protocol between the gateways of two members.
//!
//! Between members with a mesh interface, the gateways use plain TCP connections over the mesh.
//! Those outlive the agents, and share nothing with the cluster's own requests. Otherwise the
//! agents carry the connections as streams. Either way, the caller sends a [`Hello`] and gets a
//! [`HelloReply`], and then the task's bytes follow.
//!
//! Every process on a member can connect to a mesh address, so the caller must present a token, and
//! the server another token. The caller learns both through a stream, which only members can open.
//! A worker learns a token that is valid only from its own address, and reaches only what the apps
//! grant it.

pub(crate) mod client;
pub(crate) mod server;

use std::io;
use std::net::SocketAddr;

use raptor_mesh::stream::frame::{read_frame, write_frame};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use crate::client_address::Client;

const MESSAGE_SIZE_MAX: usize = 4096;

/// A random secret that authenticates a gateway. Each gateway process generates new tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Token([u64; 2]);

/// The first message on a connection, sent by the calling gateway.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Hello {
    /// The caller's token. `None` on a stream, whose caller the agent has already authenticated.
    pub(crate) token: Option<Token>,
    pub(crate) request: PeerRequest,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum PeerRequest {
    Ping,
    /// Asks for the addresses and the token with which the gateway can be reached over the mesh.
    Endpoints,
    /// Asks for a connection to a task on behalf of `client`.
    Connect {
        /// The service and port to connect to, as [`raptor_model::gateway::service_port_name`]
        /// formats them.
        port: String,
        client: Client,
    },
}

/// The server's response to a [`Hello`], with the token that authenticates the server.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HelloReply {
    pub(crate) token: Token,
    pub(crate) answer: PeerResponse,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PeerResponse {
    Ready,
    /// The member has no ready task. The request does not wait there, because the caller can try
    /// other members.
    NotReady,
    /// A task is running, but does not listen on the port.
    PortClosed,
    Endpoints {
        addresses: Vec<SocketAddr>,
        token: Token,
    },
}

/// Sends a message as one length-prefixed JSON frame, in a single write so that it takes one
/// packet.
pub(crate) async fn send(
    stream: &mut (impl AsyncWrite + Unpin),
    message: &impl Serialize,
) -> io::Result<()> {
    let mut frame = Vec::new();
    write_frame(&mut frame, &serde_json::to_vec(message)?).await.map_err(io::Error::other)?;
    stream.write_all(&frame).await
}

/// Receives one length-prefixed JSON frame, without reading any of the bytes that follow it.
pub(crate) async fn receive<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<T> {
    let frame = read_frame(stream, MESSAGE_SIZE_MAX).await.map_err(io::Error::other)?;
    Ok(serde_json::from_slice(&frame.ok_or(io::ErrorKind::UnexpectedEof)?)?)
}
