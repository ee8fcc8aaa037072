//! Forwards UDP datagrams. All datagrams from one source form a flow, which stays with one backend
//! until it has been idle for a while.
//!
//! On their way to another member, all flows of a port share one connection to that member's
//! gateway, and each datagram is prefixed with the number of its flow. Over the mesh, the datagrams
//! travel as UDP beside that connection. A slow stream drops datagrams, as a slow network does.

use std::collections::HashMap;
use std::hash::Hash;
use std::io::{self, ErrorKind, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd as _;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use quinn_udp::{RecvMeta, Transmit, UdpSockRef, UdpSocketState};
use raptor_mesh::allow_fragments;
use raptor_mesh::stream::frame::{read_frame, write_frame};
use raptor_sys::sync::lock;
use raptor_sys::task::spawn;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader, BufWriter, Interest, split};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep_until};

use crate::client_address::{CallerRole, Client};
use crate::connections::{ConnectionGuard, Connections, Transport};
use crate::route::Routes;
use crate::stream::Stream;
use crate::target::{BackendGuard, Target, TrafficKind};
use crate::tcp::with_buffer;

/// How long an idle flow keeps its backend.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// How long an idle flow keeps a backend that is draining.
const DRAINING_TIMEOUT: Duration = Duration::from_secs(1);

/// The size of a receive buffer in bytes. It fits the largest datagram, and the largest batch that
/// the kernel coalesces into one read.
pub(crate) const BUFFER_SIZE: usize = 64 * 1024;

/// The maximum number of replies from one backend that are forwarded in a row.
const REPLIES_AT_ONCE: usize = 16;

/// The maximum number of datagrams that wait for a stream to another member.
const STREAM_QUEUE: usize = 256;

/// The maximum number of replies that wait for one flow.
const SOURCE_QUEUE: usize = 64;

/// The maximum size in bytes of the prefix, with flow number and client, of a datagram on its way
/// to another member.
const PREFIX_MAX: usize = 64;

/// The size in bytes above which a message to another member is sent on the stream, because it may
/// not fit into one datagram.
const DATAGRAM_MAX: usize = 65_000;

/// The side from which datagrams arrive and to which replies go: a local socket, or another
/// member's gateway.
pub(crate) trait Origin: Send + Sync + 'static {
    /// The key that identifies one flow.
    type Source: Copy + Eq + Hash + Send + Sync + 'static;

    fn client(&self, source: Self::Source) -> Client;

    /// Sends a reply to `source`. If the buffer is full, the reply is lost, as on a congested
    /// network.
    fn reply(&self, source: Self::Source, contents: &[u8]);

    /// Waits until replies can no longer be delivered.
    fn gone(&self) -> impl Future<Output = ()> + Send;
}

/// The flows of one listener, each with its backend.
pub(crate) struct Flows<O: Origin> {
    origin: O,
    routes: Arc<Routes>,
    connections: Arc<Connections>,
    by_source: Mutex<HashMap<O::Source, Arc<Flow>>>,
}

/// The association between one source and its backend.
struct Flow {
    backend: FlowBackend,
    /// A notification that the backend's kernel has refused a datagram, which means that the task
    /// has exited.
    refused: Notify,
    last_used: Mutex<Instant>,
    backend_guard: BackendGuard,
    guard: ConnectionGuard,
}

enum FlowBackend {
    Task(UdpSocket),
    Member(MemberFlow),
}

impl<O: Origin> Flows<O> {
    pub(crate) fn new(origin: O, routes: Arc<Routes>, connections: Arc<Connections>) -> Arc<Self> {
        Arc::new(Self { origin, routes, connections, by_source: Mutex::default() })
    }

    /// Forwards the datagrams in `joined`, which the kernel has coalesced and which are `stride`
    /// bytes long, except for the last. Returns `false` if no backend is ready, so that the client
    /// has to retry.
    pub(crate) async fn forward(
        self: &Arc<Self>,
        source: O::Source,
        joined: &[u8],
        stride: usize,
    ) -> bool {
        let known = lock(&self.by_source).get(&source).cloned();
        let flow = match known {
            Some(flow) => flow,
            None => match self.open(source).await {
                Some(flow) => flow,
                None => return false,
            },
        };

        *lock(&flow.last_used) = Instant::now();
        flow.guard.touch();

        let mut rest = joined;
        loop {
            let (datagram, others) = rest.split_at(stride.min(rest.len()));
            let sent = flow.backend.send(datagram);
            if sent.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused) {
                flow.refused.notify_one();
            }
            if others.is_empty() || datagram.is_empty() {
                return true;
            }
            rest = others;
        }
    }

    /// Chooses a backend for a new source, and spawns the task that forwards its replies.
    async fn open(self: &Arc<Self>, source: O::Source) -> Option<Arc<Flow>> {
        let route = self.routes.single_route()?;
        let client = self.origin.client(source);
        let flow = match route.upstream.claim(TrafficKind::Connection, None) {
            Some(backend_guard) => connect(backend_guard, client, &self.connections).await.ok(),
            None => None,
        };
        route.totals.record_request(Duration::ZERO, flow.is_none());

        let flow = Arc::new(flow?);
        lock(&self.by_source).insert(source, Arc::clone(&flow));

        let flows = Arc::clone(self);
        let task_flow = Arc::clone(&flow);
        spawn(async move {
            let target = task_flow.backend_guard.target();
            let failing = async {
                tokio::select! {
                    () = flows.forward_replies(source, &task_flow) => {}
                    () = task_flow.refused.notified() => {}
                }
            };
            let serving = async {
                tokio::select! {
                    () = failing => if !target.has_every_port() { target.mark_failed() },
                    () = task_flow.expired() => {}
                    () = task_flow.backend_guard.wait_for_abort() => {}
                    () = flows.origin.gone() => {}
                }
            };
            task_flow.guard.until_evicted(serving).await;
            lock(&flows.by_source).remove(&source);
        });
        Some(flow)
    }

    /// Forwards the backend's replies to `source`. Returns when the backend fails.
    async fn forward_replies(&self, source: O::Source, flow: &Flow) {
        match &flow.backend {
            FlowBackend::Task(socket) => {
                while socket.readable().await.is_ok()
                    && self.forward_task_replies(source, flow, socket).is_ok()
                {}
            }
            FlowBackend::Member(member) => {
                while let Some(reply) = member.next_reply().await {
                    *lock(&flow.last_used) = Instant::now();
                    self.origin.reply(source, &reply);
                }
            }
        }
    }

    fn forward_task_replies(
        &self,
        source: O::Source,
        flow: &Flow,
        socket: &UdpSocket,
    ) -> io::Result<()> {
        *lock(&flow.last_used) = Instant::now();
        with_buffer(|buffer| {
            // Limit the batch, so that other flows get their turn.
            for _ in 0..REPLIES_AT_ONCE {
                match socket.try_recv(buffer) {
                    Ok(length) => self.origin.reply(source, &buffer[..length]),
                    Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                    Err(error) => return Err(error),
                }
            }
            Ok(())
        })
    }
}

async fn connect(
    backend_guard: BackendGuard,
    client: Client,
    connections: &Arc<Connections>,
) -> io::Result<Flow> {
    let backend = match backend_guard.target().connect_udp(&client).transpose()? {
        Some(socket) => {
            backend_guard.target().mark_healthy();
            // Wait until the socket is writable, or the first datagram would be dropped.
            socket.writable().await?;
            FlowBackend::Task(socket)
        }
        None => FlowBackend::Member(MemberFlow::open(backend_guard.target(), &client)),
    };
    let guard = connections.admit(Transport::Udp, client.source.ip());
    Ok(Flow {
        backend,
        refused: Notify::new(),
        last_used: Mutex::new(Instant::now()),
        backend_guard,
        guard,
    })
}

impl FlowBackend {
    /// Sends a datagram without blocking. An error may have been caused by an earlier datagram.
    fn send(&self, datagram: &[u8]) -> io::Result<()> {
        match self {
            Self::Task(socket) => socket.try_send(datagram).map(drop),
            Self::Member(member) => {
                member.send(datagram);
                Ok(())
            }
        }
    }
}

impl Flow {
    /// Waits until neither the source nor the backend has sent anything for the idle timeout.
    async fn expired(&self) {
        let target = self.backend_guard.target();
        loop {
            let drains = target.drains.notified();
            let waiting_time = if target.is_draining() { DRAINING_TIMEOUT } else { IDLE_TIMEOUT };
            let end = *lock(&self.last_used) + waiting_time;
            tokio::select! {
                () = drains => {}
                () = sleep_until(end) => {
                    if *lock(&self.last_used) + waiting_time <= Instant::now() {
                        return;
                    }
                }
            }
        }
    }
}

/// A UDP socket that reports the local address to which each datagram was sent.
#[derive(Debug)]
pub(crate) struct UdpListener {
    pub(crate) socket: UdpSocket,
    state: UdpSocketState,
    address: SocketAddr,
    is_for_containers: bool,
}

impl UdpListener {
    pub(crate) fn new(socket: UdpSocket, is_for_containers: bool) -> io::Result<Self> {
        let state = UdpSocketState::new(UdpSockRef::from(&socket))?;
        allow_fragments(socket.as_fd());
        Ok(Self { address: socket.local_addr()?, socket, state, is_for_containers })
    }

    async fn receive(&self, buffer: &mut [u8]) -> io::Result<RecvMeta> {
        let mut meta = [RecvMeta::default()];
        let receive = || {
            let mut buffers = [IoSliceMut::new(buffer)];
            self.state.recv(UdpSockRef::from(&self.socket), &mut buffers, &mut meta)
        };
        self.socket.async_io(Interest::READABLE, receive).await?;
        let [meta] = meta;
        Ok(meta)
    }
}

/// The two ends of a datagram that has arrived at a listener.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct DatagramAddresses {
    sender: SocketAddr,
    /// The local address that the sender used, if it is known.
    local_address: Option<IpAddr>,
}

/// The clients that send datagrams directly to one of this gateway's listeners.
struct LocalClients {
    listener: Arc<UdpListener>,
    /// A channel whose sender is dropped when the listener stops reading its socket.
    reading: watch::Receiver<()>,
}

impl Origin for LocalClients {
    type Source = DatagramAddresses;

    fn client(&self, source: DatagramAddresses) -> Client {
        let DatagramAddresses { sender, local_address } = source;
        let own = self.listener.address;
        if self.listener.is_for_containers {
            return Client::container(sender, own);
        }
        Client::visitor(sender, (local_address.unwrap_or(own.ip()), own.port()).into())
    }

    /// Sends a reply from the local address that the client used.
    fn reply(&self, source: DatagramAddresses, contents: &[u8]) {
        let transmit = Transmit {
            destination: source.sender,
            ecn: None,
            contents,
            segment_size: None,
            src_ip: source.local_address,
        };
        let UdpListener { socket, state, .. } = &*self.listener;
        let send = || state.try_send(UdpSockRef::from(socket), &transmit);
        let _ = socket.try_io(Interest::WRITABLE, send);
    }

    /// Waits until the listener closes. Flows must end then, because they would keep its port from
    /// being opened again.
    async fn gone(&self) {
        let _ = self.reading.clone().changed().await;
    }
}

/// Receives datagrams on `listener` for ever, and forwards those that the routes admit.
pub(crate) async fn serve(
    listener: Arc<UdpListener>,
    routes: Arc<Routes>,
    connections: Arc<Connections>,
) {
    let (_reading, reading) = watch::channel(());
    let flows =
        Flows::new(LocalClients { listener: Arc::clone(&listener), reading }, routes, connections);
    let mut buffer = vec![0; BUFFER_SIZE];
    loop {
        let Ok(meta) = listener.receive(&mut buffer).await else {
            // The error may be an ICMP message about an earlier reply. The next call waits again.
            tokio::task::yield_now().await;
            continue;
        };
        let source = meta.addr.ip();
        let dialed = meta.dst_ip.unwrap_or(meta.addr.ip());
        // An IPv6 packet from `::ffff:127.0.0.1` has passed none of the kernel's checks for IPv4.
        let is_forged = source.to_canonical().is_ipv4() != dialed.to_canonical().is_ipv4();
        if !is_forged && flows.routes.admits(source, dialed) {
            let source = DatagramAddresses { sender: meta.addr, local_address: meta.dst_ip };
            flows.forward(source, &buffer[..meta.len], meta.stride).await;
        }
    }
}

/// The channel that receives the replies of each flow, by the flow's number.
type Sources = Arc<Mutex<HashMap<u32, mpsc::Sender<Bytes>>>>;

/// The connection that carries the datagrams of one port to another member. It closes with its last
/// flow.
#[derive(Debug)]
pub(crate) struct DatagramLink {
    queue: mpsc::Sender<Vec<u8>>,
    sources: Sources,
    /// The number for the next flow.
    next: AtomicU32,
}

/// One flow on a [`DatagramLink`].
pub(crate) struct MemberFlow {
    link: Arc<DatagramLink>,
    number: u32,
    /// The encoded flow number and client, which precede each datagram.
    prefix: Vec<u8>,
    replies: tokio::sync::Mutex<mpsc::Receiver<Bytes>>,
}

impl DatagramLink {
    /// Returns the open link to `target`, or opens a new one.
    fn to(target: &Arc<Target>) -> Arc<Self> {
        let mut known = lock(&target.datagrams);
        if let Some(link) = known.upgrade().filter(|link| !link.queue.is_closed()) {
            return link;
        }

        let (queue, queued) = mpsc::channel(STREAM_QUEUE);
        let sources = Sources::default();
        let link = Self { queue, sources: Arc::clone(&sources), next: AtomicU32::new(0) };
        let link = Arc::new(link);
        *known = Arc::downgrade(&link);
        let target = Arc::clone(target);
        spawn(async move {
            if let Err(error) = run_link(&target, queued, &sources).await {
                tracing::debug!(%error, "cannot forward datagrams to a member");
            }
            // Closing the channels finishes the flows, so the next datagram looks for another
            // backend.
            lock(&sources).clear();
        });
        link
    }
}

/// Connects to `target`, sends the queued datagrams, and dispatches the replies to their flows.
/// Returns when the stream or its last flow closes.
async fn run_link(
    target: &Target,
    queued: mpsc::Receiver<Vec<u8>>,
    sources: &Sources,
) -> io::Result<()> {
    let stream = target.connect(&Client::GATEWAY, false).await?;
    let (incoming, mut arrived) = mpsc::channel::<Bytes>(STREAM_QUEUE);
    let dispatching = async {
        while let Some(message) = arrived.recv().await {
            let Some(number) = message.first_chunk() else { continue };
            let source = lock(sources).get(&u32::from_be_bytes(*number)).cloned();
            // If the flow's queue is full, the reply is lost.
            if let Some(source) = source {
                let _ = source.try_send(message.slice(number.len()..));
            }
        }
    };
    tokio::select! {
        result = exchange(stream, queued, incoming) => result,
        () = dispatching => Ok(()),
    }
}

impl MemberFlow {
    pub(crate) fn open(target: &Arc<Target>, client: &Client) -> Self {
        let link = DatagramLink::to(target);
        let number = link.next.fetch_add(1, Ordering::Relaxed);
        let (sender, replies) = mpsc::channel(SOURCE_QUEUE);
        lock(&link.sources).insert(number, sender);
        if link.queue.is_closed() {
            // The stream has just closed, and nothing else would remove the new entry.
            lock(&link.sources).clear();
        }
        // Numbers and addresses can always be encoded.
        let prefix = postcard::to_allocvec(&(number, client)).unwrap_or_default();
        Self { link, number, prefix, replies: tokio::sync::Mutex::new(replies) }
    }

    pub(crate) fn send(&self, datagram: &[u8]) {
        // If the queue is full, the datagram is lost. If it is closed, this flow finishes anyway.
        let _ = self.link.queue.try_send([&self.prefix, datagram].concat());
    }

    /// Waits for the next reply. Returns `None` if the stream has closed.
    pub(crate) async fn next_reply(&self) -> Option<Bytes> {
        self.replies.lock().await.recv().await
    }
}

impl Drop for MemberFlow {
    fn drop(&mut self) {
        lock(&self.link.sources).remove(&self.number);
    }
}

/// The clients whose datagrams arrive through the gateway of another member.
struct RemoteClients {
    replies: mpsc::Sender<Vec<u8>>,
    connections: Arc<Connections>,
    caller: CallerRole,
}

impl Origin for RemoteClients {
    /// The flow's number and its client, as they precede each datagram.
    type Source = (u32, Client);

    fn client(&self, (_, client): Self::Source) -> Client {
        self.connections.task_sockets.sanitise_reported(self.caller.limit_trust(client))
    }

    fn reply(&self, (number, _): Self::Source, contents: &[u8]) {
        let message = [&number.to_be_bytes(), contents].concat();
        if let Err(TrySendError::Full(_)) = self.replies.try_send(message) {
            tracing::trace!("dropped a response because its stream is slow");
        }
    }

    async fn gone(&self) {
        self.replies.closed().await;
    }
}

/// Forwards the datagrams from another member's gateway to the tasks of this member. Closes the
/// stream when no task is ready, so that the other gateway tries elsewhere.
pub(crate) async fn serve_member(
    stream: Stream,
    caller: CallerRole,
    routes: Arc<Routes>,
    connections: Arc<Connections>,
) -> io::Result<()> {
    let is_ready =
        || routes.single_route().is_some_and(|route| route.upstream.has_non_draining_backend());
    let (queue, queued) = mpsc::channel(STREAM_QUEUE);
    let (incoming, mut arrived) = mpsc::channel::<Bytes>(STREAM_QUEUE);
    let clients = RemoteClients { replies: queue, connections: Arc::clone(&connections), caller };
    let flows = Flows::new(clients, Arc::clone(&routes), connections);
    let passing = async {
        while let Some(message) = arrived.recv().await {
            let Ok((source, datagram)) = postcard::take_from_bytes(&message) else { continue };
            if !flows.forward(source, datagram, datagram.len()).await && !is_ready() {
                break;
            }
        }
    };
    tokio::select! {
        result = exchange(stream, queued, incoming) => result,
        () = passing => Ok(()),
    }
}

/// Sends the messages from `queued` to the other gateway, and passes its messages to `incoming`,
/// until either side closes.
async fn exchange(
    mut stream: Stream,
    mut queued: mpsc::Receiver<Vec<u8>>,
    incoming: mpsc::Sender<Bytes>,
) -> io::Result<()> {
    let socket = match &mut stream {
        Stream::Tcp(stream) => Some(open_side_socket(stream).await?),
        Stream::Unix(_) => None,
    };
    let (reader, writer) = split(stream);
    let mut reader = BufReader::new(reader);
    let mut writer = BufWriter::new(writer);

    let sending = async {
        while let Some(message) = queued.recv().await {
            match &socket {
                // After any other error the message is simply lost, as any datagram may be.
                Some(socket) if message.len() <= DATAGRAM_MAX => {
                    fail_if_refused(socket.send(&message).await)?;
                }
                _ => write_frame(&mut writer, &message).await.map_err(io::Error::other)?,
            }
            if queued.is_empty() || socket.is_some() {
                writer.flush().await?;
            }
        }
        Ok(())
    };

    let reading = async {
        let limit = PREFIX_MAX + BUFFER_SIZE;
        while let Some(message) = read_frame(&mut reader, limit).await.map_err(io::Error::other)? {
            let _ = incoming.send(message).await;
        }
        Ok(())
    };

    let receiving = async {
        let Some(socket) = &socket else { return std::future::pending().await };
        let mut buffer = vec![0; BUFFER_SIZE];
        let peer = socket.peer_addr()?;
        loop {
            // Check the sender, because anybody could send to the socket before it was connected.
            match socket.recv_from(&mut buffer).await {
                Ok((length, from)) if from == peer && length > 0 => {
                    let _ = incoming.send(Bytes::copy_from_slice(&buffer[..length])).await;
                }
                other => fail_if_refused(other)?,
            }
        }
    };

    tokio::select! {
        result = sending => result,
        result = reading => result,
        result = receiving => result,
    }
}

/// Passes on a `ConnectionRefused` error, and ignores all others.
///
/// A refusal means that the other host has rebooted. The idle TCP connection beside the datagrams
/// would take a minute to notice that.
fn fail_if_refused<T>(outcome: io::Result<T>) -> io::Result<()> {
    match outcome {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => Err(error),
        _ => Ok(()),
    }
}

/// Opens a UDP socket and connects it to that of the other gateway, which does the same. The ports
/// are exchanged over `stream`.
async fn open_side_socket(stream: &mut TcpStream) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((stream.local_addr()?.ip(), 0)).await?;
    stream.write_u16(socket.local_addr()?.port()).await?;
    let peer: (IpAddr, u16) = (stream.peer_addr()?.ip(), stream.read_u16().await?);
    socket.connect(peer).await?;
    // Send an empty datagram, so that a stateful firewall treats the other gateway's datagrams as
    // replies.
    socket.send(&[]).await?;
    Ok(socket)
}

/// A backend's current [`DatagramLink`], if it has one.
pub(crate) type KnownLink = Mutex<Weak<DatagramLink>>;
