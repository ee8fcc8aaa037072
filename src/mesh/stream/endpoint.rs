//! Opens and accepts QUIC connections between machines, keeps them by peer, and configures QUIC for
//! the mesh.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{
    ConnectError, Connection, ConnectionError, ConnectionId, ConnectionIdGenerator, Endpoint,
    EndpointConfig, IdleTimeout, Incoming, ServerConfig, TransportConfig, TransportErrorCode,
    VarInt, VarIntBoundsExceeded,
};
use raptor_model::{NodeId, SecretKey};
use ring::hmac;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::AbortHandle;
use tokio::time::timeout;

use crate::stream::packet_channel::{OverlaySocket, PacketChannel, overlay_address};
use crate::stream::runtime::PinnedRuntime;
use crate::stream::tls::{TlsIdentity, TrustPolicy, peer_of};

/// The maximum number of incoming handshakes, including completed handshakes whose connection has
/// not been accepted yet. Further attempts are ignored, and the other side repeats them.
const HANDSHAKES_MAX: usize = 64;

/// The maximum number of bytes buffered for connections whose handshake has not begun.
const PENDING_BYTES_MAX: u64 = 1 << 20;

/// How long closing waits for the last packets to leave.
const CLOSE_LIMIT: Duration = Duration::from_secs(1);

/// TLS requires a server name. Machines are identified by their keys, so the name is not sent.
const SERVER_NAME: &str = "raptor";

/// The timeouts and the random seed of a [`StreamEndpoint`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StreamSettings {
    /// The timeout for a QUIC handshake.
    pub handshake_limit: Duration,
    /// How long a connection may be idle before it is closed.
    pub idle_limit: Duration,
    /// The seed for QUIC's random choices, such as which packet numbers it skips. With `None`, QUIC
    /// asks the operating system.
    pub seed: Option<[u8; 32]>,
}

impl Default for StreamSettings {
    fn default() -> Self {
        Self {
            handshake_limit: Duration::from_secs(5),
            idle_limit: Duration::from_secs(30),
            seed: None,
        }
    }
}

/// A class of traffic with its own connection to each peer. The separation keeps the clients of
/// services from using up the streams and flow-control windows that the cluster needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lane {
    /// Requests between agents.
    Cluster,
    /// Traffic to the services of apps.
    Services,
}

/// This machine's QUIC endpoint. Clones share the endpoint, which closes when the last clone is
/// dropped.
///
/// A connection to a machine is reused until shortly before its idle timeout. After the peer has
/// restarted, the old connection fails on its first use ([`quinn::ConnectionError::Reset`]), and the
/// next [`connect`](Self::connect) opens a new connection.
///
/// Only the side that connected opens streams, and all streams are bidirectional. Hold a
/// [`KeepAlive`] while waiting for longer than the idle timeout.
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
    idle_limit: Duration,
    /// The transport settings for outgoing connections, indexed by [`Lane`].
    dialler_transports: [Arc<TransportConfig>; 2],
    connections: Arc<PeerConnections>,
    accepted: tokio::sync::Mutex<mpsc::Receiver<(NodeId, Connection)>>,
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
    /// Creates an endpoint on `channel` with the default settings. Must be called within a tokio
    /// runtime, and another task must move the channel's packets.
    ///
    /// # Errors
    ///
    /// Fails if `key` cannot be used for TLS, or if the QUIC endpoint cannot start.
    pub fn new(
        key: &SecretKey,
        trust: Arc<dyn TrustPolicy>,
        channel: PacketChannel,
    ) -> Result<Self, StreamError> {
        Self::with_settings(key, trust, channel, StreamSettings::default())
    }

    /// Creates an endpoint like [`Self::new`], but with the given settings.
    ///
    /// # Errors
    ///
    /// Fails if `key` cannot be used for TLS, if the idle timeout is out of range, or if the QUIC
    /// endpoint cannot start.
    pub fn with_settings(
        key: &SecretKey,
        trust: Arc<dyn TrustPolicy>,
        channel: PacketChannel,
        settings: StreamSettings,
    ) -> Result<Self, StreamError> {
        let identity = TlsIdentity::new(key).map_err(StreamError::Key)?;
        let server = server_config(&identity, Arc::clone(&trust), settings.idle_limit)?;

        let mut config = endpoint_config(key);
        config.rng_seed(settings.seed);
        let endpoint = Endpoint::new_with_abstract_socket(
            config,
            Some(server),
            Arc::new(OverlaySocket::new(channel)),
            Arc::new(PinnedRuntime::current()),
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
            idle_limit: settings.idle_limit,
            dialler_transports: [
                transport_of(Side::Dialler(Lane::Cluster), settings.idle_limit)?,
                transport_of(Side::Dialler(Lane::Services), settings.idle_limit)?,
            ],
            connections,
            accepted: tokio::sync::Mutex::new(accepted),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Returns the connection to `node` on [`Lane::Cluster`]. If there is none, opens a connection
    /// and verifies the key of `node`. Concurrent calls share one attempt.
    ///
    /// # Errors
    ///
    /// Fails if `node` is this machine or not a member, if this endpoint is closed, or if the
    /// handshake times out or either side rejects the other's key.
    pub async fn connect(&self, node: NodeId) -> Result<Connection, StreamError> {
        self.connect_on(node, Lane::Cluster).await
    }

    /// Returns the connection to `node` on `lane`, and opens it if necessary.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`Self::connect`].
    pub async fn connect_on(&self, node: NodeId, lane: Lane) -> Result<Connection, StreamError> {
        if node == self.inner.local {
            return Err(StreamError::Itself(node));
        }
        if !self.inner.trust.is_trusted(node) {
            return Err(StreamError::Untrusted(node));
        }
        self.inner.connections.dial(node, lane, || self.begin_dial(node, lane)).await
    }

    /// Makes the next [`Self::connect`] to `node` open a new connection, while the streams of the
    /// old connection continue. This helps after an outage, when the old connection may wait for
    /// seconds before it sends again.
    pub fn force_reconnect(&self, node: NodeId) {
        self.inner.connections.force_reconnect(node);
    }

    /// Waits for the next connection that a member has opened. Returns `None` once the endpoint is
    /// closed.
    pub async fn accept(&self) -> Option<(NodeId, Connection)> {
        self.inner.accepted.lock().await.recv().await
    }

    /// Closes all connections with `node`, without preventing new connections.
    pub fn close_peer(&self, node: NodeId) {
        self.inner.connections.close_peer(node);
    }

    /// Closes all connections with machines that are not members. Call this after an eviction.
    pub fn drop_untrusted(&self) {
        self.inner.connections.drop_untrusted(&*self.inner.trust);
    }

    /// Closes all connections, and waits up to a second for the peers to be notified. The
    /// notifications leave only while a task still moves the channel's packets.
    pub async fn close(&self) {
        self.inner.endpoint.close(VarInt::from_u32(CloseCode::Shutdown as u32), b"shutdown");
        // A peer that is gone does not respond, and nothing depends on its response.
        let _ = timeout(CLOSE_LIMIT, self.inner.endpoint.wait_idle()).await;
    }

    /// Starts a connection attempt that continues even if all callers give up.
    fn begin_dial(&self, node: NodeId, lane: Lane) -> ConnectionAttempt {
        let inner = &self.inner;
        let limit = self.inner.handshake_limit;
        let connecting =
            client_config(&inner.identity, node, &inner.dialler_transports[lane as usize])
                .and_then(|config| {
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
            inner.idle_limit,
        ));
        dial
    }
}

/// Waits for a connection attempt and then for the connection to close, and removes it from
/// `connections`.
async fn watch_dial(
    node: NodeId,
    dial: ConnectionAttempt,
    connections: Arc<PeerConnections>,
    trust: Arc<dyn TrustPolicy>,
    idle_limit: Duration,
) {
    if let Ok(connection) = dial.await {
        // A machine that was evicted during the handshake had no connection to close yet, so check
        // again.
        if !trust.is_trusted(node) {
            close(&connection, CloseCode::Untrusted);
        }

        // The peer's idle timer runs ahead of ours by the latency, so a request that left in the
        // last moment would find the connection gone.
        tokio::select! {
            _ = connection.closed() => {}
            () = wait_until_nearly_expired(&connection, idle_limit) => {
                connections.retire(node, &connection);
                connection.closed().await;
            }
        }
    }
    connections.prune(node);
}

/// Returns once `connection` has received nothing for between 80% and 90% of `idle_limit`. Quinn
/// does not expose its idle timer, so this samples the number of received packets.
async fn wait_until_nearly_expired(connection: &Connection, idle_limit: Duration) {
    let count_received = || connection.stats().udp_rx.datagrams;
    let mut received = count_received();
    let mut silent_tenths = 0;
    while silent_tenths < 8 {
        tokio::time::sleep(idle_limit / 10).await;
        let previous = std::mem::replace(&mut received, count_received());
        silent_tenths = if received == previous { silent_tenths + 1 } else { 0 };
    }
}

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
            let Some(node) = self.member_at(incoming.remote_address()) else {
                incoming.refuse();
                continue;
            };
            match Arc::clone(&handshakes).try_acquire_owned() {
                Ok(permit) => {
                    drop(tokio::spawn(self.clone().complete_handshake(node, incoming, permit)));
                }
                Err(_) => incoming.ignore(),
            }
        }
    }

    /// Returns the member whose mesh address is `source`. Addresses are derived from keys, so only
    /// that member's key is accepted, and packets from unknown addresses cause no handshake.
    fn member_at(&self, source: SocketAddr) -> Option<NodeId> {
        let SocketAddr::V6(source) = source else {
            return None;
        };
        self.trust.node_at(*source.ip()).filter(|node| self.trust.is_trusted(*node))
    }

    /// Completes the handshake and tracks the connection until it closes.
    async fn complete_handshake(
        self,
        node: NodeId,
        incoming: Incoming,
        permit: OwnedSemaphorePermit,
    ) {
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
        // A machine's address is derived from its key, so a connection never changes it for a valid
        // reason.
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
    transport_config(side, idle_limit).map_err(start_error)
}

fn start_error(source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> StreamError {
    StreamError::Start(Arc::new(std::io::Error::other(source)))
}

#[cfg(test)]
impl StreamEndpoint {
    pub(super) fn peer_count(&self) -> usize {
        self.inner.connections.peer_count()
    }
}

/// The maximum number of connections that one machine can open to this machine. It needs two, but
/// after a restart or an outage its old connections stay until their streams finish or time out.
const ACCEPTED_MAX: usize = 16;

/// A connection attempt or its result, shared by all callers that connect to the same machine.
pub(super) type ConnectionAttempt = Shared<BoxFuture<'static, Result<Connection, StreamError>>>;

#[derive(Debug, Clone, Copy)]
pub(super) enum CloseCode {
    Shutdown = 0,
    /// The peer is not a member.
    Untrusted = 1,
    /// The connection is not needed.
    Dropped = 2,
}

pub(super) fn close(connection: &Connection, closing: CloseCode) {
    let reason: &[u8] = match closing {
        CloseCode::Shutdown => b"shutdown",
        CloseCode::Untrusted => b"no member",
        CloseCode::Dropped => b"dropped",
    };
    connection.close(VarInt::from_u32(closing as u32), reason);
}

#[derive(Debug, Default)]
pub(super) struct PeerConnections {
    peers: Mutex<BTreeMap<NodeId, Peer>>,
}

#[derive(Debug, Default)]
struct Peer {
    /// The current outgoing connection or attempt, indexed by [`Lane`].
    dials: [Option<ConnectionAttempt>; 2],
    /// Outgoing connections whose streams continue, while new streams use a newer connection.
    replaced: Vec<Connection>,
    accepted: Vec<Connection>,
}

impl Peer {
    fn prune(&mut self) {
        for dial in &mut self.dials {
            dial.take_if(|dial| !is_usable(dial));
        }
        self.accepted.retain(|connection| connection.close_reason().is_none());
        self.replaced.retain(|connection| connection.close_reason().is_none());
    }

    /// Stops opening new streams on each outgoing connection for which `is_selected` is true.
    fn retire(&mut self, is_selected: impl Fn(&Connection) -> bool) {
        self.prune();
        for dial in &mut self.dials {
            let Some(Ok(connection)) = dial.as_ref().and_then(|dial| dial.peek().cloned()) else {
                continue;
            };
            if !is_selected(&connection) {
                continue;
            }

            *dial = None;
            if self.replaced.len() >= ACCEPTED_MAX {
                close(&self.replaced.remove(0), CloseCode::Dropped);
            }
            self.replaced.push(connection);
        }
    }

    fn close(&self, closing: CloseCode) {
        let dialled = self.dials.iter().flatten().filter_map(|dial| dial.peek()?.as_ref().ok());
        for connection in dialled.chain(&self.replaced).chain(&self.accepted) {
            close(connection, closing);
        }
    }
}

/// Returns whether the attempt is still in progress or has resulted in a connection that is still
/// open.
fn is_usable(dial: &ConnectionAttempt) -> bool {
    match dial.peek() {
        None => true,
        Some(Ok(connection)) => connection.close_reason().is_none(),
        Some(Err(_)) => false,
    }
}

impl PeerConnections {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Peer>> {
        // A poisoned lock is safe to use: the map is valid after each step under it.
        self.peers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the current attempt or connection to `node`, or starts a new attempt with `begin`.
    pub(super) fn dial(
        &self,
        node: NodeId,
        lane: Lane,
        begin: impl FnOnce() -> ConnectionAttempt,
    ) -> ConnectionAttempt {
        let mut peers = self.lock();
        let current = &mut peers.entry(node).or_default().dials[lane as usize];
        match current {
            Some(dial) if is_usable(dial) => dial.clone(),
            _ => current.insert(begin()).clone(),
        }
    }

    /// Makes the next [`Self::dial`] open a new connection to `node`. The streams of the old
    /// connection continue.
    pub(super) fn force_reconnect(&self, node: NodeId) {
        if let Some(peer) = self.lock().get_mut(&node) {
            peer.retire(|_| true);
        }
    }

    /// Stops using `connection` for new streams to `node`. Its open streams continue.
    fn retire(&self, node: NodeId, connection: &Connection) {
        if let Some(peer) = self.lock().get_mut(&node) {
            peer.retire(|current| current.stable_id() == connection.stable_id());
        }
    }

    /// Adds a connection that `node` has opened, and closes its oldest connection if it has too
    /// many. Returns `false` if `node` is no longer a member.
    pub(super) fn admit(
        &self,
        node: NodeId,
        connection: &Connection,
        trust: &dyn TrustPolicy,
    ) -> bool {
        let mut peers = self.lock();
        // Check this under the lock: machines evicted later are handled by `drop_untrusted`.
        if !trust.is_trusted(node) {
            return false;
        }

        let peer = peers.entry(node).or_default();
        peer.prune();
        if peer.accepted.len() >= ACCEPTED_MAX {
            close(&peer.accepted.remove(0), CloseCode::Dropped);
        }
        peer.accepted.push(connection.clone());
        true
    }

    /// Forgets the failed attempts and closed connections of `node`.
    pub(super) fn prune(&self, node: NodeId) {
        let mut peers = self.lock();
        if let Some(peer) = peers.get_mut(&node) {
            peer.prune();
            if peer.dials.iter().all(Option::is_none)
                && peer.accepted.is_empty()
                && peer.replaced.is_empty()
            {
                peers.remove(&node);
            }
        }
    }

    pub(super) fn close_peer(&self, node: NodeId) {
        if let Some(peer) = self.lock().remove(&node) {
            peer.close(CloseCode::Dropped);
        }
    }

    pub(super) fn drop_untrusted(&self, trust: &dyn TrustPolicy) {
        self.lock().retain(|node, peer| {
            let is_trusted = trust.is_trusted(*node);
            if !is_trusted {
                peer.close(CloseCode::Untrusted);
            }
            is_trusted
        });
    }

    #[cfg(test)]
    pub(super) fn peer_count(&self) -> usize {
        self.lock().len()
    }
}

/// The size of the buffer for unread keep-alive datagrams: enough for a few, including QUIC's
/// overhead for each.
pub(super) const KEEP_ALIVE_BUFFER_BYTES: usize = 512;

/// The interval between keep-alive datagrams. It is well below the idle timeout of 30 s, so that
/// two lost datagrams do no harm.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(8);

/// A guard that prevents the idle timeout of a connection until the guard is dropped.
///
/// Idle connections carry no packets, and close after the idle timeout. Use this guard while
/// waiting for a slow response, such as the result of a command that runs for minutes.
#[derive(Debug)]
pub struct KeepAlive(AbortHandle);

impl KeepAlive {
    /// Starts to send a small packet every few seconds.
    pub fn new(connection: &Connection) -> Self {
        let connection = connection.clone();
        let keep_alive = async move {
            while connection.close_reason().is_none() {
                tokio::time::sleep(KEEP_ALIVE_INTERVAL).await;
                // The peer acknowledges a datagram without reading it, and discards old ones.
                if connection.send_datagram(Bytes::from_static(&[0])).is_err() {
                    return;
                }
            }
        };
        Self(tokio::spawn(keep_alive).abort_handle())
    }
}

impl Drop for KeepAlive {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The size of a full QUIC packet. If the path allows less, the mesh sends the packet in fragments.
pub(super) const PACKET_BYTES: u16 = 1_300;

/// The maximum number of open streams on one connection.
const STREAMS_MAX: u32 = 1024;
/// The maximum number of open streams on a connection of [`Lane::Services`].
const SERVICE_STREAMS_MAX: u32 = 16_384;

/// Raises the stream limit of an accepted connection that turns out to belong to
/// [`Lane::Services`]. A high limit takes memory, so other connections do not get it.
pub fn allow_service_streams(connection: &Connection) {
    connection.set_max_concurrent_bi_streams(VarInt::from_u32(SERVICE_STREAMS_MAX));
}

/// The receive window of one stream in bytes: 100 ms at 80 Mbit/s.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;

/// The receive window of one stream with a service's responses. It is smaller, because many clients
/// of services read slowly.
const SERVICE_STREAM_WINDOW_BYTES: u32 = 256 << 10;

/// The receive window of one connection. It covers many streams, so that a slow reader only delays
/// its own stream.
const CONNECTION_WINDOW_BYTES: u32 = 256 * STREAM_WINDOW_BYTES;

/// The maximum number of unacknowledged bytes on one connection: 100 ms at 640 Mbit/s.
const SEND_WINDOW_BYTES: u64 = 8 << 20;

/// The round-trip time that is assumed until the first measurement. With QUIC's default of 333 ms,
/// the first lost packet would cost a second.
const RTT_ASSUMED: Duration = Duration::from_millis(100);

/// The shortest time between two stateless resets, which respond to packets for unknown
/// connections. Such packets come only from members, so attackers cannot use the resets for
/// amplification.
const RESET_INTERVAL: Duration = Duration::from_millis(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    /// The side that connects and opens the streams.
    Dialler(Lane),
    /// The side that accepts the connection and responds on its streams.
    Listener,
}

/// Returns the transport settings for one side of a connection. An idle connection sends nothing,
/// and closes after `idle`.
pub(super) fn transport_config(
    side: Side,
    idle: Duration,
) -> Result<Arc<TransportConfig>, VarIntBoundsExceeded> {
    let mut transport = TransportConfig::default();
    let streams = if side == Side::Listener { STREAMS_MAX } else { 0 };
    let is_services = side == Side::Dialler(Lane::Services);
    let window = if is_services { SERVICE_STREAM_WINDOW_BYTES } else { STREAM_WINDOW_BYTES };
    transport
        .max_concurrent_bidi_streams(VarInt::from_u32(streams))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .max_idle_timeout(Some(IdleTimeout::try_from(idle)?))
        .keep_alive_interval(None)
        .initial_rtt(RTT_ASSUMED)
        .initial_mtu(PACKET_BYTES)
        .min_mtu(PACKET_BYTES)
        .mtu_discovery_config(None)
        .stream_receive_window(VarInt::from_u32(window))
        .receive_window(VarInt::from_u32(CONNECTION_WINDOW_BYTES))
        .send_window(SEND_WINDOW_BYTES)
        .datagram_receive_buffer_size(Some(KEEP_ALIVE_BUFFER_BYTES))
        .allow_spin(false);
    Ok(Arc::new(transport))
}

/// Returns the endpoint settings of the machine with `key`.
///
/// The key for stateless resets (RFC 9000, section 10.3) is derived from the machine's key. So a
/// restarted agent can notify its peers at once that their connections are gone.
pub(super) fn endpoint_config(key: &SecretKey) -> EndpointConfig {
    let seed = key.to_seed();
    let derived = hmac::sign(
        &hmac::Key::new(hmac::HMAC_SHA256, seed.as_slice()),
        b"raptor/1 stateless reset",
    );
    let reset_key = hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref());
    let mut config = EndpointConfig::new(Arc::new(reset_key));
    config.min_reset_interval(RESET_INTERVAL).cid_generator(|| Box::new(RandomConnectionIds));
    config
}

/// A generator of purely random connection IDs. Quinn's default generator marks its IDs with a key
/// that changes at each start, and so would ignore packets for connections from before a restart.
#[derive(Debug)]
struct RandomConnectionIds;

impl ConnectionIdGenerator for RandomConnectionIds {
    fn generate_cid(&mut self) -> ConnectionId {
        ConnectionId::new(&rand::random::<[u8; CONNECTION_ID_BYTES]>())
    }

    fn cid_len(&self) -> usize {
        CONNECTION_ID_BYTES
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// The length of a connection ID, which is the same as Quinn's default.
const CONNECTION_ID_BYTES: usize = 8;

/// The TLS alert `access_denied` (RFC 8446, section 6.2), which either side sends when it rejects a
/// key.
const ALERT_ACCESS_DENIED: u8 = 49;

/// The reason why a QUIC endpoint or connection could not be set up. All callers that waited for
/// the same attempt get a clone.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StreamError {
    /// The TLS library rejected this machine's key or configuration.
    #[error("the key of this machine cannot be used for TLS")]
    Key(#[source] rustls::Error),
    /// The QUIC endpoint could not be configured or created.
    #[error("cannot start the QUIC endpoint")]
    Start(#[source] Arc<io::Error>),
    /// The local endpoint has been closed.
    #[error("the QUIC endpoint of this agent is closed")]
    Closed,
    /// The destination is this machine.
    #[error("machine {0} is this machine: it cannot connect to itself")]
    Itself(NodeId),
    /// The [`TrustPolicy`] does not accept the destination.
    #[error("machine {0} is not a member")]
    Untrusted(NodeId),
    /// The handshake did not complete in time.
    #[error("machine {node} did not respond within {} ms", limit.as_millis())]
    Timeout {
        /// The machine that was dialled.
        node: NodeId,
        /// The handshake timeout that expired.
        limit: Duration,
    },
    /// The peer rejected the connection, because it does not trust this machine.
    #[error("machine {0} refused the connection: it does not know this machine as a member")]
    Refused(NodeId),
    /// The peer presented a different key than expected.
    #[error("the machine that responded as {0} does not have its key")]
    WrongKey(NodeId),
    /// QUIC could not start the connection attempt.
    #[error("cannot connect to machine {node}")]
    Dial {
        /// The machine that was dialled.
        node: NodeId,
        /// The error from the QUIC library.
        #[source]
        source: ConnectError,
    },
    /// The handshake failed for another reason.
    #[error("the connection to machine {node} failed")]
    Connection {
        /// The machine that was dialled.
        node: NodeId,
        /// The error from the QUIC library.
        #[source]
        source: ConnectionError,
    },
}

impl StreamError {
    pub(super) fn from_dial(node: NodeId, source: ConnectError) -> Self {
        match source {
            ConnectError::EndpointStopping => Self::Closed,
            source => Self::Dial { node, source },
        }
    }

    /// Converts the error of a handshake with `node`. `limit` was its timeout.
    pub(super) fn from_handshake(node: NodeId, limit: Duration, source: ConnectionError) -> Self {
        let access_denied = TransportErrorCode::crypto(ALERT_ACCESS_DENIED);
        match source {
            ConnectionError::TimedOut => Self::Timeout { node, limit },
            ConnectionError::LocallyClosed => Self::Closed,
            ConnectionError::TransportError(ref error) if error.code == access_denied => {
                Self::WrongKey(node)
            }
            ConnectionError::ConnectionClosed(ref close)
                if close.error_code == access_denied
                    || close.error_code == TransportErrorCode::CONNECTION_REFUSED =>
            {
                Self::Refused(node)
            }
            source => Self::Connection { node, source },
        }
    }
}
