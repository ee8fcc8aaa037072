//! Opens and accepts QUIC connections between machines.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{Connection, Endpoint, Incoming, ServerConfig, TokioRuntime, TransportConfig, VarInt};
use raptor_model::{NodeId, SecretKey};
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;

use crate::stream::error::StreamError;
use crate::stream::overlay_socket::{OverlaySocket, overlay_address};
use crate::stream::packet_channel::PacketChannel;
use crate::stream::peer_connections::{CloseCode, ConnectionAttempt, PeerConnections, close};
use crate::stream::tls::{TlsIdentity, peer_of};
use crate::stream::transport::{Side, endpoint_config, transport};
use crate::stream::trust::TrustPolicy;

/// Most handshakes in progress, including those that are complete but not accepted yet. Further ones are
/// ignored, and the other side repeats them.
const HANDSHAKES_MAX: usize = 64;

/// Most bytes buffered for connections whose handshake has not begun.
const PENDING_BYTES_MAX: u64 = 1 << 20;

/// How long closing waits for the last packets to leave.
const CLOSE_LIMIT: Duration = Duration::from_secs(1);

/// TLS requires a server name. Machines are identified by their keys, so the name is not sent.
const SERVER_NAME: &str = "raptor";

/// Timeouts of an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StreamSettings {
    /// Longest time for a handshake, on either side.
    pub handshake_limit: Duration,
    /// An idle connection is closed after this time.
    pub idle_limit: Duration,
}

impl Default for StreamSettings {
    fn default() -> Self {
        Self { handshake_limit: Duration::from_secs(5), idle_limit: Duration::from_secs(30) }
    }
}

/// This machine's QUIC endpoint. Clones share it, and it closes when the last clone is dropped.
///
/// A connection to a machine is reused until it is idle for too long. After the peer has restarted, the old
/// connection fails on its first use ([`quinn::ConnectionError::Reset`]), and the next
/// [`connect`](Self::connect) opens a new one.
///
/// Only the side that has connected opens streams, and all are bidirectional. The other side answers them. A
/// wait longer than the idle limit needs a [`KeepAlive`](crate::stream::keep_alive::KeepAlive).
#[derive(Debug, Clone)]
pub struct StreamEndpoint {
    inner: Arc<Inner>,
}

struct Inner {
    local: NodeId,
    endpoint: Endpoint,
    identity: TlsIdentity,
    trust: Arc<dyn TrustPolicy>,
    handshake_limit: Duration,
    dialler_transport: Arc<TransportConfig>,
    connections: Arc<PeerConnections>,
    accepted: Mutex<mpsc::Receiver<(NodeId, Connection)>>,
}

impl fmt::Debug for Inner {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("StreamEndpoint").field("local", &self.local).finish_non_exhaustive()
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.endpoint.close(VarInt::from_u32(CloseCode::Shutdown as u32), b"shutdown");
    }
}

impl StreamEndpoint {
    /// An endpoint on `channel` with [`StreamSettings::default`]. Needs a tokio runtime and a task that moves
    /// the packets of the channel.
    pub fn new(
        key: &SecretKey,
        trust: Arc<dyn TrustPolicy>,
        channel: PacketChannel,
    ) -> Result<Self, StreamError> {
        Self::with_settings(key, trust, channel, StreamSettings::default())
    }

    /// An endpoint on `channel` with these settings.
    pub fn with_settings(
        key: &SecretKey,
        trust: Arc<dyn TrustPolicy>,
        channel: PacketChannel,
        settings: StreamSettings,
    ) -> Result<Self, StreamError> {
        let identity = TlsIdentity::new(key).map_err(StreamError::Key)?;
        let server = server_config(&identity, Arc::clone(&trust), settings.idle_limit)?;
        let endpoint = Endpoint::new_with_abstract_socket(
            endpoint_config(key),
            Some(server),
            Arc::new(OverlaySocket::new(channel)),
            Arc::new(TokioRuntime),
        )
        .map_err(start_error)?;
        let connections = Arc::new(PeerConnections::default());
        let (sender, accepted) = mpsc::channel(HANDSHAKES_MAX);
        let acceptor = Acceptor {
            trust: Arc::clone(&trust),
            connections: Arc::clone(&connections),
            handshake_limit: settings.handshake_limit,
            sender,
        };
        tokio::spawn(acceptor.run(endpoint.clone()));
        let inner = Inner {
            local: key.node_id(),
            endpoint,
            identity,
            trust,
            handshake_limit: settings.handshake_limit,
            dialler_transport: transport_of(Side::Dialler, settings.idle_limit)?,
            connections,
            accepted: Mutex::new(accepted),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Returns the existing connection to `node`, or opens one and checks the key of `node`. Concurrent calls
    /// share one attempt.
    ///
    /// # Errors
    /// [`StreamError`] with the machine and the reason.
    pub async fn connect(&self, node: NodeId) -> Result<Connection, StreamError> {
        if node == self.inner.local {
            return Err(StreamError::Itself(node));
        }
        if !self.inner.trust.is_trusted(node) {
            return Err(StreamError::Untrusted(node));
        }
        self.inner.connections.dial(node, || self.begin_dial(node)).await
    }

    /// Makes the next [`Self::connect`] to `node` open a new connection, while the streams of the old one go
    /// on. After an outage the old one may wait for seconds before it sends again.
    pub fn replace(&self, node: NodeId) {
        self.inner.connections.replace(node);
    }

    /// The next connection that a member has opened; None once the endpoint is closed.
    pub async fn accept(&self) -> Option<(NodeId, Connection)> {
        self.inner.accepted.lock().await.recv().await
    }

    /// Closes all connections with `node`. It can connect again.
    pub fn close_peer(&self, node: NodeId) {
        self.inner.connections.close_peer(node);
    }

    /// Closes all connections with machines that are not members. Call this after an eviction.
    pub fn drop_untrusted(&self) {
        self.inner.connections.drop_untrusted(&*self.inner.trust);
    }

    /// Closes all connections and notifies the peers, if the packets of the channel are still moved.
    pub async fn close(&self) {
        self.inner.endpoint.close(VarInt::from_u32(CloseCode::Shutdown as u32), b"shutdown");
        // A peer that is gone does not answer, and nothing depends on it.
        let _ = timeout(CLOSE_LIMIT, self.inner.endpoint.wait_idle()).await;
    }

    /// Starts a connection attempt that continues even if all callers give up.
    fn begin_dial(&self, node: NodeId) -> ConnectionAttempt {
        let (inner, limit) = (&self.inner, self.inner.handshake_limit);
        let connecting =
            client_config(&inner.identity, node, &inner.dialler_transport).and_then(|config| {
                inner
                    .endpoint
                    .connect_with(config, overlay_address(node.address()), SERVER_NAME)
                    .map_err(|source| StreamError::from_dial(node, source))
            });
        let dial = async move {
            match timeout(limit, connecting?).await {
                Ok(Ok(connection)) => Ok(connection),
                Ok(Err(source)) => Err(StreamError::from_handshake(node, limit, source)),
                Err(_) => Err(StreamError::Timeout { node, limit }),
            }
        };
        let dial = dial.boxed().shared();
        tokio::spawn(watch_dial(
            node,
            dial.clone(),
            Arc::clone(&inner.connections),
            Arc::clone(&inner.trust),
        ));
        dial
    }
}

/// Waits for a connection attempt and then for the end of the connection.
async fn watch_dial(
    node: NodeId,
    dial: ConnectionAttempt,
    connections: Arc<PeerConnections>,
    trust: Arc<dyn TrustPolicy>,
) {
    if let Ok(connection) = dial.await {
        // A machine that was evicted during the handshake had no connection to close yet, so check again.
        if !trust.is_trusted(node) {
            close(&connection, CloseCode::Untrusted);
        }
        connection.closed().await;
    }
    connections.prune(node);
}

/// Accepts incoming connections.
#[derive(Clone)]
struct Acceptor {
    trust: Arc<dyn TrustPolicy>,
    connections: Arc<PeerConnections>,
    handshake_limit: Duration,
    sender: mpsc::Sender<(NodeId, Connection)>,
}

impl Acceptor {
    async fn run(self, endpoint: Endpoint) {
        let handshakes = Arc::new(Semaphore::new(HANDSHAKES_MAX));
        while let Some(incoming) = endpoint.accept().await {
            let Some(node) = self.expected(incoming.remote_address()) else {
                incoming.refuse();
                continue;
            };
            match Arc::clone(&handshakes).try_acquire_owned() {
                Ok(permit) => drop(tokio::spawn(self.clone().take_in(node, incoming, permit))),
                Err(_) => incoming.ignore(),
            }
        }
    }

    /// The member with this address. Addresses are derived from keys, so only this member's key is accepted,
    /// and packets from unknown addresses cause no handshake.
    fn expected(&self, source: SocketAddr) -> Option<NodeId> {
        let SocketAddr::V6(source) = source else {
            return None;
        };
        self.trust.node_at(*source.ip()).filter(|node| self.trust.is_trusted(*node))
    }

    /// Completes the handshake and tracks the connection until it closes.
    async fn take_in(self, node: NodeId, incoming: Incoming, permit: OwnedSemaphorePermit) {
        let Ok(connecting) = incoming.accept() else {
            return;
        };
        let Ok(Ok(connection)) = timeout(self.handshake_limit, connecting).await else {
            return;
        };
        let is_member = peer_of(&connection) == Some(node)
            && self.connections.admit(node, &connection, &*self.trust);
        if !is_member {
            close(&connection, CloseCode::Untrusted);
            return;
        }
        let Self { connections, sender, .. } = self;
        if sender.send((node, connection.clone())).await.is_err() {
            close(&connection, CloseCode::Shutdown);
        }
        drop((permit, sender));
        connection.closed().await;
        connections.prune(node);
    }
}

fn server_config(
    identity: &TlsIdentity,
    trust: Arc<dyn TrustPolicy>,
    idle_limit: Duration,
) -> Result<ServerConfig, StreamError> {
    let tls = identity.server_config(trust).map_err(StreamError::Key)?;
    let crypto = QuicServerConfig::try_from(tls).map_err(start_error)?;
    let mut config = ServerConfig::with_crypto(Arc::new(crypto));
    config
        .transport_config(transport_of(Side::Listener, idle_limit)?)
        // A machine's address is derived from its key, so a connection never changes it for a valid reason.
        .migration(false)
        .max_incoming(HANDSHAKES_MAX)
        .incoming_buffer_size(PENDING_BYTES_MAX)
        .incoming_buffer_size_total(PENDING_BYTES_MAX);
    Ok(config)
}

fn client_config(
    identity: &TlsIdentity,
    node: NodeId,
    transport: &Arc<TransportConfig>,
) -> Result<quinn::ClientConfig, StreamError> {
    let tls = identity.client_config(node).map_err(StreamError::Key)?;
    let crypto = QuicClientConfig::try_from(tls).map_err(start_error)?;
    let mut config = quinn::ClientConfig::new(Arc::new(crypto));
    config.transport_config(Arc::clone(transport));
    Ok(config)
}

fn transport_of(side: Side, idle_limit: Duration) -> Result<Arc<TransportConfig>, StreamError> {
    transport(side, idle_limit).map_err(start_error)
}

fn start_error(source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> StreamError {
    StreamError::Start(Arc::new(std::io::Error::other(source)))
}

#[cfg(test)]
impl StreamEndpoint {
    /// Number of machines with a connection or an attempt.
    pub(super) fn peers(&self) -> usize {
        self.inner.connections.peers()
    }
}
