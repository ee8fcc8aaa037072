//! Connections between the gateways of two members.
//!
//! Between members with a network interface they are plain TCP connections over the mesh: they outlive the
//! agents, and share nothing with the cluster's own requests. Otherwise the agents carry them as streams. On
//! both ways the caller sends a [`Hello`], gets a [`Greeting`], and then the task's bytes follow.
//!
//! Every program of a member can connect to a mesh address, so the caller must show a token, and the callee
//! another. The caller learns both through a stream, which only members get. A worker
//! learns a token that counts only from its own address, and reaches only what the apps give it.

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

/// Random, and as old as its gateway's process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Token([u64; 2]);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Hello {
    pub(crate) token: Option<Token>,
    pub(crate) request: PeerRequest,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum PeerRequest {
    Ping,
    /// Asks how the gateway is reached over the mesh.
    Endpoints,
    Connect {
        /// See [`raptor_model::gateway::service_port`].
        port: String,
        client: Client,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Greeting {
    pub(crate) token: Token,
    pub(crate) answer: PeerAnswer,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PeerAnswer {
    Ready,
    /// Nothing waits for a task there: the caller knows other members.
    NotReady,
    /// A task runs, and does not listen on the port.
    PortClosed,
    Endpoints {
        addresses: Vec<SocketAddr>,
        token: Token,
    },
}

/// In one piece, so that it takes one packet.
pub(crate) async fn send(
    stream: &mut (impl AsyncWrite + Unpin),
    message: &impl Serialize,
) -> io::Result<()> {
    let mut frame = Vec::new();
    write_frame(&mut frame, &serde_json::to_vec(message)?).await.map_err(io::Error::other)?;
    stream.write_all(&frame).await
}

/// Reads nothing after the message.
pub(crate) async fn receive<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<T> {
    let frame = read_frame(stream, MESSAGE_SIZE_MAX).await.map_err(io::Error::other)?;
    Ok(serde_json::from_slice(&frame.ok_or(io::ErrorKind::UnexpectedEof)?)?)
}
