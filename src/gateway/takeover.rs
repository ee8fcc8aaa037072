//! A newer gateway takes over the listening sockets from an older one. Both have the same sockets for a
//! moment, so that no connection is refused; with sockets of their own (`SO_REUSEPORT`) those that wait
//! would be reset.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::Duration;

use raptor_model::BUILD;
use raptor_model::gateway::{GatewayAnswer, GatewayPart, GatewayRequest, GatewayStatus};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use tokio::io::Interest;
use tokio::net::UnixStream;
use tokio::time::timeout;

use crate::client::GatewayConnection;
use crate::running::InheritedSocket;
use crate::tls::TlsParts;

/// Time limit for one step.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// Why the running gateway did not hand over.
#[derive(Debug, thiserror::Error)]
pub enum TakeoverError {
    /// The connection failed.
    #[error("the connection to it failed")]
    Io(#[from] io::Error),
    /// It answered something else.
    #[error("it answered {0}")]
    Unexpected(String),
}

/// What a new gateway starts with.
#[derive(Debug, Default)]
pub(crate) struct Inherited {
    pub(crate) sockets: Vec<InheritedSocket>,
    pub(crate) tls: TlsParts,
    pub(crate) predecessor: Option<Predecessor>,
}

impl Inherited {
    /// Takes over from the gateway that answers on the socket. None: it shall go on.
    pub(crate) async fn take(socket: &Path, replace: bool) -> Result<Option<Self>, TakeoverError> {
        // Nothing listens: this is the first.
        let Ok(mut connection) = GatewayConnection::open(socket).await else {
            return Ok(Some(Self::default()));
        };
        match connection.ask(&GatewayRequest::Status).await? {
            GatewayAnswer::Status(status) if !replace && !is_newer(BUILD, &status.build) => {
                return Ok(None);
            }
            GatewayAnswer::Status(_) => {}
            other => return Err(unexpected(&other)),
        }
        let (handed, tls) = match connection.ask(&GatewayRequest::TakeOver).await? {
            GatewayAnswer::HandOver { sockets, tls } => (sockets, tls),
            other => return Err(unexpected(&other)),
        };
        let descriptors = connection.receive(handed.len()).await?;
        let sockets = handed.into_iter().zip(descriptors).collect();
        Ok(Some(Self { sockets, tls, predecessor: Some(Predecessor { connection }) }))
    }
}

fn unexpected(answer: &GatewayAnswer) -> TakeoverError {
    TakeoverError::Unexpected(format!("{answer:?}"))
}

/// Compares versions such as `0.10.2`.
fn is_newer(version: &str, other: &str) -> bool {
    let numbers = |text: &str| -> Vec<u64> {
        text.split(['.', '-', '+']).map_while(|part| part.parse().ok()).collect()
    };
    numbers(version) > numbers(other)
}

/// The gateway before, which finishes its connections. It hears of changes to the table, because a
/// connection that is open there can still bring a request.
#[derive(Debug)]
pub(crate) struct Predecessor {
    connection: GatewayConnection,
}

impl Predecessor {
    /// Tells it to accept no more connections.
    pub(crate) async fn leave(mut self) -> Option<Self> {
        self.connection.ask(&GatewayRequest::Leave).await.ok().map(|_| self)
    }

    /// Passes a part on. None: it has ended.
    pub(crate) async fn put(mut self, owner: String, part: GatewayPart) -> Option<Self> {
        self.connection.ask(&GatewayRequest::Put { owner, part }).await.ok().map(|_| self)
    }

    /// What is open there. None: it has ended.
    pub(crate) async fn status(&mut self) -> Option<GatewayStatus> {
        match self.connection.ask(&GatewayRequest::Status).await {
            Ok(GatewayAnswer::Status(status)) => Some(status),
            _ => None,
        }
    }
}

impl GatewayConnection {
    /// Receives descriptors, one with each byte.
    async fn receive(&mut self, count: usize) -> io::Result<Vec<OwnedFd>> {
        self.send(&GatewayRequest::Sockets).await?;
        let stream = self.stream().get_ref();
        let mut descriptors = Vec::new();
        while descriptors.len() < count {
            let receiving = stream.async_io(Interest::READABLE, || receive_one(stream));
            descriptors.push(timeout(STEP_TIMEOUT, receiving).await??);
        }
        Ok(descriptors)
    }
}

fn receive_one(stream: &UnixStream) -> io::Result<OwnedFd> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut byte = [0];
    let buffers = &mut [IoSliceMut::new(&mut byte)];
    recvmsg(stream, buffers, &mut control, RecvFlags::CMSG_CLOEXEC)?;
    let descriptors = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    descriptors.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

/// Sends descriptors, one with each byte.
pub(crate) async fn send(stream: &UnixStream, sockets: &[InheritedSocket]) -> io::Result<()> {
    for (_, socket) in sockets {
        let sending = stream.async_io(Interest::WRITABLE, || send_one(stream, socket.as_fd()));
        timeout(STEP_TIMEOUT, sending).await??;
    }
    Ok(())
}

fn send_one(stream: &UnixStream, socket: BorrowedFd<'_>) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let sockets = [socket];
    control.push(SendAncillaryMessage::ScmRights(&sockets));
    sendmsg(stream, &[IoSlice::new(b".")], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_by_number() {
        assert!(is_newer("0.10.0", "0.9.9") && is_newer("1.0.0", "0.9"));
        assert!(!is_newer("0.1.0", "0.1.0") && !is_newer("0.1.0", "0.2.0"));
    }
}
