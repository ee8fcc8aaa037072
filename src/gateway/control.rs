//! Serves the control socket, which only processes of the same user can reach, and implements both
//! sides of a handover.
//!
//! In a handover, a newer gateway receives the listening sockets of an older one. Both gateways
//! share the same sockets for a moment, so no connection is refused. With separate sockets
//! (`SO_REUSEPORT`), the connections in the old socket's accept queue would be reset.

use std::fs::Permissions;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raptor_model::RELEASE_VERSION;
use raptor_model::gateway::{GatewayRequest, GatewayResponse, GatewayStatus, RoutingTablePart};
use raptor_model::version::is_newer;
use raptor_sys::files::{FileError, SocketPath};
use raptor_sys::os::{MSG_CMSG_CLOEXEC, MSG_NOSIGNAL};
use raptor_sys::task::spawn;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, SendAncillaryBuffer, SendAncillaryMessage, recvmsg,
    sendmsg,
};
use tokio::io::{BufReader, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{sleep, timeout};

use crate::client::{GatewayConnection, read_message, write_message};
use crate::running::{Gateway, InheritedSocket};
use crate::tls::TlsParts;

/// How long the other gateway may take for each step of a handover.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// Binds the control socket at `path`, atomically replacing any socket that is already there.
pub(crate) fn listen(path: &Path) -> Result<UnixListener, FileError> {
    // Other users cannot enter the directory, so nobody can connect before the mode is set.
    let staging = path.with_extension("sock.new");
    let bind = || -> io::Result<UnixListener> {
        let _ = std::fs::remove_file(&staging);
        let listener = UnixListener::bind(SocketPath::new(&staging)?.as_path())?;
        std::fs::set_permissions(&staging, Permissions::from_mode(0o600))?;
        std::fs::rename(&staging, path)?;
        Ok(listener)
    };
    bind().map_err(FileError::new("listen on", path))
}

pub(crate) async fn serve(listener: UnixListener, gateway: Arc<Gateway>) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let gateway = Arc::clone(&gateway);
                spawn(async move {
                    if let Err(error) = serve_connection(&gateway, stream).await {
                        tracing::debug!(%error, "a control connection failed");
                    }
                });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a control connection");
                sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

/// Serves the requests of one control connection until the client closes it.
async fn serve_connection(gateway: &Gateway, stream: UnixStream) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let mut is_successor = false;
    loop {
        let request = match read_message(&mut stream).await {
            Ok(Some(request)) => request,
            Ok(None) => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                let why = error.to_string();
                return write_message(&mut stream, GatewayResponse::Refused { why }).await;
            }
            Err(error) => return Err(error),
        };

        if gateway.has_left() && !is_successor {
            return write_message(&mut stream, GatewayResponse::Moved).await;
        }
        if let GatewayRequest::Peer { owner, worker } = &request {
            let Some(server) = gateway.peer_server(owner) else { return Ok(()) };
            return server.serve_stream(stream, *worker).await;
        }
        if request == GatewayRequest::StartHandover {
            hand_over(gateway, &mut stream).await?;
            is_successor = true;
            continue;
        }
        let response = respond(gateway, request).await;
        write_message(&mut stream, response).await?;
    }
}

async fn respond(gateway: &Gateway, request: GatewayRequest) -> GatewayResponse {
    match request {
        GatewayRequest::Put { owner, part } => match gateway.put_part(owner, *part).await {
            Ok(listeners) => GatewayResponse::Held { listeners },
            Err(error) => GatewayResponse::Refused { why: error.to_string() },
        },
        GatewayRequest::PutTls { owner, tls } => match gateway.put_tls(owner, tls).await {
            Ok(listeners) => GatewayResponse::Held { listeners },
            Err(error) => GatewayResponse::Refused { why: error.to_string() },
        },
        GatewayRequest::Status => GatewayResponse::Status(gateway.status().await),
        GatewayRequest::Peer { .. }
        | GatewayRequest::StartHandover
        | GatewayRequest::TakeOver
        | GatewayRequest::Sockets
        | GatewayRequest::Leave => {
            GatewayResponse::Refused { why: "no handover is in progress".to_owned() }
        }
    }
}

/// Hands the listening sockets over to a newer gateway.
///
/// The table is locked meanwhile, so that the successor reads the latest table from disk. If the
/// successor fails, this gateway continues as if nothing had happened.
async fn hand_over(gateway: &Gateway, stream: &mut BufReader<UnixStream>) -> io::Result<()> {
    let mut state = gateway.lock_state().await;
    let sockets = state.duplicate_sockets()?;
    let list = sockets.iter().map(|(handed, _)| handed.clone()).collect();
    let tls = state.tls.clone();
    write_message(stream, GatewayResponse::HandOver { sockets: list, tls }).await?;

    expect(stream, &GatewayRequest::Sockets).await?;
    send_sockets(stream.get_ref(), &sockets).await?;
    drop(sockets);
    expect(stream, &GatewayRequest::Leave).await?;
    gateway.stop_accepting_and_drain(&mut state);
    write_message(stream, GatewayResponse::Held { listeners: Vec::new() }).await
}

/// Reads the successor's next request, and fails unless it is `wanted`.
async fn expect(stream: &mut BufReader<UnixStream>, wanted: &GatewayRequest) -> io::Result<()> {
    match timeout(STEP_TIMEOUT, read_message(stream)).await?? {
        Some(GatewayRequest::Put { .. } | GatewayRequest::PutTls { .. }) | None => {
            Err(io::ErrorKind::UnexpectedEof.into())
        }
        Some(request) if request == *wanted => Ok(()),
        Some(_) => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// The reason why the running gateway did not hand over its sockets.
#[derive(Debug, thiserror::Error)]
pub enum HandoverError {
    /// The connection to the running gateway failed or timed out.
    #[error("the connection to it failed")]
    Io(#[from] io::Error),
    /// The running gateway sent this unexpected response.
    #[error("it sent the unexpected response {0}")]
    Unexpected(String),
}

/// The sockets and certificates that a new gateway receives from its predecessor. Empty if there is
/// no predecessor.
#[derive(Debug, Default)]
pub(crate) struct InheritedResources {
    pub(crate) sockets: Vec<InheritedSocket>,
    pub(crate) tls: TlsParts,
    pub(crate) predecessor: Option<Predecessor>,
}

impl InheritedResources {
    /// Requests a handover from the gateway that listens on `socket`. Returns `None` if that
    /// gateway should keep running, because it is not older and `replace` is not set.
    pub(crate) async fn request_handover(
        socket: &Path,
        replace: bool,
    ) -> Result<Option<Self>, HandoverError> {
        // Nothing is listening, so this is the first gateway.
        let Ok(mut connection) = GatewayConnection::open(socket).await else {
            return Ok(Some(Self::default()));
        };

        match connection.ask(&GatewayRequest::Status).await? {
            GatewayResponse::Status(status)
                if !replace && !is_newer(RELEASE_VERSION, &status.build) =>
            {
                return Ok(None);
            }
            GatewayResponse::Status(_) => {}
            other => return Err(unexpected(&other)),
        }

        let mut response = connection.ask(&GatewayRequest::StartHandover).await?;
        if matches!(response, GatewayResponse::Refused { .. }) {
            // A gateway closes the connection after a request that it does not know.
            connection = GatewayConnection::open(socket).await?;
            response = connection.ask(&GatewayRequest::TakeOver).await?;
        }
        let (handed, tls) = match response {
            GatewayResponse::HandOver { sockets, tls } => (sockets, tls),
            other => return Err(unexpected(&other)),
        };
        let descriptors = connection.receive(handed.len()).await?;
        let sockets = handed.into_iter().zip(descriptors).collect();
        Ok(Some(Self { sockets, tls, predecessor: Some(Predecessor { connection }) }))
    }
}

fn unexpected(response: &GatewayResponse) -> HandoverError {
    HandoverError::Unexpected(format!("{response:?}"))
}

/// A connection to the previous gateway, which is finishing its open connections. It still receives
/// changes to the table, because its open connections can still bring requests.
#[derive(Debug)]
pub(crate) struct Predecessor {
    connection: GatewayConnection,
}

impl Predecessor {
    /// Tells the predecessor to stop accepting connections. Returns `None` if it has exited.
    pub(crate) async fn stop_accepting(mut self) -> Option<Self> {
        self.connection.ask(&GatewayRequest::Leave).await.ok().map(|_| self)
    }

    /// Forwards a member's new part of the routing table to the previous gateway. Returns `None` if
    /// that gateway has exited.
    pub(crate) async fn put_part(mut self, owner: String, part: RoutingTablePart) -> Option<Self> {
        let part = Box::new(part);
        self.connection.ask(&GatewayRequest::Put { owner, part }).await.ok().map(|_| self)
    }

    /// Returns the predecessor's status, including its in-flight traffic, or `None` if it has
    /// exited.
    pub(crate) async fn status(&mut self) -> Option<GatewayStatus> {
        match self.connection.ask(&GatewayRequest::Status).await {
            Ok(GatewayResponse::Status(status)) => Some(status),
            _ => None,
        }
    }
}

impl GatewayConnection {
    /// Requests the listening sockets, and receives `count` file descriptors, one with each byte.
    async fn receive(&mut self, count: usize) -> io::Result<Vec<OwnedFd>> {
        self.send_one_way(&GatewayRequest::Sockets).await?;
        let stream = self.stream().get_ref();
        let mut descriptors = Vec::new();
        while descriptors.len() < count {
            let receiving = stream.async_io(Interest::READABLE, || receive_fd(stream));
            descriptors.push(timeout(STEP_TIMEOUT, receiving).await??);
        }
        Ok(descriptors)
    }
}

/// Receives one byte from a Unix socket, and returns the file descriptor attached to it.
pub(crate) fn receive_fd(stream: impl AsFd) -> io::Result<OwnedFd> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut byte = [0];
    let buffers = &mut [IoSliceMut::new(&mut byte)];
    recvmsg(stream, buffers, &mut control, MSG_CMSG_CLOEXEC)?;
    let descriptors = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    descriptors.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

/// Sends the file descriptors of `sockets`, one with each byte.
async fn send_sockets(stream: &UnixStream, sockets: &[InheritedSocket]) -> io::Result<()> {
    for (_, socket) in sockets {
        let sending = stream.async_io(Interest::WRITABLE, || send_fd(stream, socket.as_fd()));
        timeout(STEP_TIMEOUT, sending).await??;
    }
    Ok(())
}

/// Sends one byte on a Unix socket, with `socket` attached as a file descriptor.
pub(crate) fn send_fd(stream: impl AsFd, socket: BorrowedFd<'_>) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let sockets = [socket];
    control.push(SendAncillaryMessage::ScmRights(&sockets));
    sendmsg(stream, &[IoSlice::new(b".")], &mut control, MSG_NOSIGNAL)?;
    Ok(())
}
