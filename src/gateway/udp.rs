//! Passes on datagrams. Those from one source go to one backend until the source is silent for a while.
//!
//! On their way to another member, all sources of a port share one connection to its gateway, with the number
//! of the source in front of each datagram. Over the mesh they then travel as UDP, beside that connection. A
//! slow stream loses datagrams, as a slow network does.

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

use crate::client_address::{Caller, Client};
use crate::connections::{ConnectionGuard, Connections, Transport};
use crate::route::Routes;
use crate::stream::Stream;
use crate::target::{Lease, LeaseKind, Target};
use crate::tcp::with_buffer;

/// How long a silent source keeps its backend.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The same while the backend drains.
const DRAINING_TIMEOUT: Duration = Duration::from_secs(1);

/// Largest datagram, and how much the system joins to one read, in bytes.
pub(crate) const BUFFER_SIZE: usize = 64 * 1024;

/// How many answers of one backend are passed on in a row.
const ANSWERS_AT_ONCE: usize = 16;

/// Datagrams that wait for a stream.
const STREAM_QUEUE: usize = 256;

/// Answers that wait for one source.
const SOURCE_QUEUE: usize = 64;

/// Most bytes in front of a datagram on its way to another member: its source's number and its client.
const PREFIX_MAX: usize = 64;

/// A longer message may not fit into one datagram.
const DATAGRAM_MAX: usize = 65_000;

pub(crate) trait Origin: Send + Sync + 'static {
    type Source: Copy + Eq + Hash + Send + Sync + 'static;

    fn client(&self, source: Self::Source) -> Client;

    /// Sends an answer. A full socket loses it, as a full network does.
    fn answer(&self, source: Self::Source, contents: &[u8]);

    /// Ends when nobody can get answers any more.
    fn gone(&self) -> impl Future<Output = ()> + Send;
}

/// The sources of one listener with their backends.
pub(crate) struct Flows<O: Origin> {
    origin: O,
    routes: Arc<Routes>,
    connections: Arc<Connections>,
    by_source: Mutex<HashMap<O::Source, Arc<Flow>>>,
}

/// A source's way to its backend.
struct Flow {
    backend: FlowBackend,
    /// Signals that the backend's system has refused a datagram: the task has ended.
    refused: Notify,
    last_used: Mutex<Instant>,
    lease: Lease,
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

    /// Passes on datagrams of equal length that the system has joined. False: no backend is ready, and the
    /// client has to ask again.
    pub(crate) async fn pass_on(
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

    /// Chooses a backend for a new source.
    async fn open(self: &Arc<Self>, source: O::Source) -> Option<Arc<Flow>> {
        let route = self.routes.only()?;
        let client = self.origin.client(source);
        let flow = match route.upstream.claim(LeaseKind::Connection, None) {
            Some(lease) => connect(lease, client, &self.connections).await.ok(),
            None => None,
        };
        route.totals.add(Duration::ZERO, flow.is_none());
        let flow = Arc::new(flow?);
        lock(&self.by_source).insert(source, Arc::clone(&flow));
        let (flows, answering) = (Arc::clone(self), Arc::clone(&flow));
        spawn(async move {
            let target = answering.lease.target();
            let failing = async {
                tokio::select! {
                    () = flows.pass_answers(source, &answering) => {}
                    () = answering.refused.notified() => {}
                }
            };
            let serving = async {
                tokio::select! {
                    () = failing => if !target.has_every_port() { target.mark_failed() },
                    () = answering.expired() => {}
                    () = answering.lease.member_died() => {}
                    () = flows.origin.gone() => {}
                }
            };
            answering.guard.until_evicted(serving).await;
            lock(&flows.by_source).remove(&source);
        });
        Some(flow)
    }

    /// Passes the backend's answers on. Ends when it fails.
    async fn pass_answers(&self, source: O::Source, flow: &Flow) {
        match &flow.backend {
            FlowBackend::Task(socket) => {
                while socket.readable().await.is_ok()
                    && self.pass_task_answers(source, flow, socket).is_ok()
                {}
            }
            FlowBackend::Member(member) => {
                while let Some(answer) = member.answer().await {
                    *lock(&flow.last_used) = Instant::now();
                    self.origin.answer(source, &answer);
                }
            }
        }
    }

    fn pass_task_answers(
        &self,
        source: O::Source,
        flow: &Flow,
        socket: &UdpSocket,
    ) -> io::Result<()> {
        *lock(&flow.last_used) = Instant::now();
        with_buffer(|buffer| {
            // Others get their turn, too.
            for _ in 0..ANSWERS_AT_ONCE {
                match socket.try_recv(buffer) {
                    Ok(length) => self.origin.answer(source, &buffer[..length]),
                    Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                    Err(error) => return Err(error),
                }
            }
            Ok(())
        })
    }
}

async fn connect(lease: Lease, client: Client, connections: &Arc<Connections>) -> io::Result<Flow> {
    let backend = match lease.target().connect_udp(&client).transpose()? {
        Some(socket) => {
            lease.target().mark_healthy();
            // The first datagram must not find the socket unready.
            socket.writable().await?;
            FlowBackend::Task(socket)
        }
        None => FlowBackend::Member(MemberFlow::open(lease.target(), &client)),
    };
    let guard = connections.admit(Transport::Udp, client.source.ip());
    Ok(Flow {
        backend,
        refused: Notify::new(),
        last_used: Mutex::new(Instant::now()),
        lease,
        guard,
    })
}

impl FlowBackend {
    /// An error may belong to an earlier datagram.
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
    /// Ends when source and backend are silent.
    async fn expired(&self) {
        let target = self.lease.target();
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

/// The clients of a listener.
struct NearClients {
    listener: Arc<UdpListener>,
    /// Its sender is dropped when nobody reads the socket any more.
    reading: watch::Receiver<()>,
}

impl Origin for NearClients {
    /// Where datagrams come from, and to which of this machine's addresses.
    type Source = (SocketAddr, Option<IpAddr>);

    fn client(&self, (source, asked): Self::Source) -> Client {
        let own = self.listener.address;
        if self.listener.is_for_containers {
            return Client::container(source, own);
        }
        Client::visitor(source, (asked.unwrap_or(own.ip()), own.port()).into())
    }

    /// Answers from the address that was asked.
    fn answer(&self, (client, asked): Self::Source, contents: &[u8]) {
        let transmit = Transmit {
            destination: client,
            ecn: None,
            contents,
            segment_size: None,
            src_ip: asked,
        };
        let UdpListener { socket, state, .. } = &*self.listener;
        let send = || state.try_send(UdpSockRef::from(socket), &transmit);
        let _ = socket.try_io(Interest::WRITABLE, send);
    }

    /// A flow that kept the socket would keep its port from being opened again.
    async fn gone(&self) {
        let _ = self.reading.clone().changed().await;
    }
}

pub(crate) async fn serve(
    listener: Arc<UdpListener>,
    routes: Arc<Routes>,
    connections: Arc<Connections>,
) {
    let (_reading, reading) = watch::channel(());
    let flows =
        Flows::new(NearClients { listener: Arc::clone(&listener), reading }, routes, connections);
    let mut buffer = vec![0; BUFFER_SIZE];
    loop {
        let Ok(meta) = listener.receive(&mut buffer).await else {
            // Such as an ICMP message about an earlier answer. The next call waits again.
            tokio::task::yield_now().await;
            continue;
        };
        let (source, dialed) = (meta.addr.ip(), meta.dst_ip.unwrap_or(meta.addr.ip()));
        // An IPv6 packet from `::ffff:127.0.0.1` has passed none of the kernel's checks for IPv4.
        let is_forged = source.to_canonical().is_ipv4() != dialed.to_canonical().is_ipv4();
        if !is_forged && flows.routes.admits(source, dialed) {
            flows.pass_on((meta.addr, meta.dst_ip), &buffer[..meta.len], meta.stride).await;
        }
    }
}

/// Where the answers for each source go.
type Sources = Arc<Mutex<HashMap<u32, mpsc::Sender<Bytes>>>>;

/// The stream to another member, for one port. It ends with its last source.
#[derive(Debug)]
pub(crate) struct DatagramLink {
    queue: mpsc::Sender<Vec<u8>>,
    sources: Sources,
    next: AtomicU32,
}

/// One source's share of the stream.
pub(crate) struct MemberFlow {
    link: Arc<DatagramLink>,
    number: u32,
    /// What goes in front of each datagram.
    prefix: Vec<u8>,
    answers: tokio::sync::Mutex<mpsc::Receiver<Bytes>>,
}

impl DatagramLink {
    /// The open stream to `target`, or a new one.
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
            if let Err(error) = carry(&target, queued, &sources).await {
                tracing::debug!(%error, "datagrams do not reach a member");
            }
            // Their flows end, and the next datagram looks for another backend.
            lock(&sources).clear();
        });
        link
    }
}

/// Carries datagrams until the stream or its last source ends.
async fn carry(
    target: &Target,
    queued: mpsc::Receiver<Vec<u8>>,
    sources: &Sources,
) -> io::Result<()> {
    let stream = target.connect(&Client::GATEWAY, false).await?;
    let (arrive, mut arrived) = mpsc::channel::<Bytes>(STREAM_QUEUE);
    let sorting = async {
        while let Some(message) = arrived.recv().await {
            let Some(number) = message.first_chunk() else { continue };
            let source = lock(sources).get(&u32::from_be_bytes(*number)).cloned();
            // A full queue loses it.
            let _ = source.map(|source| source.try_send(message.slice(number.len()..)));
        }
    };
    tokio::select! {
        ended = exchange(stream, queued, arrive) => ended,
        () = sorting => Ok(()),
    }
}

impl MemberFlow {
    pub(crate) fn open(target: &Arc<Target>, client: &Client) -> Self {
        let link = DatagramLink::to(target);
        let number = link.next.fetch_add(1, Ordering::Relaxed);
        let (sender, answers) = mpsc::channel(SOURCE_QUEUE);
        lock(&link.sources).insert(number, sender);
        if link.queue.is_closed() {
            // The stream has just ended, and nobody else would remove this.
            lock(&link.sources).clear();
        }
        // Numbers and addresses can always be encoded.
        let prefix = postcard::to_allocvec(&(number, client)).unwrap_or_default();
        Self { link, number, prefix, answers: tokio::sync::Mutex::new(answers) }
    }

    pub(crate) fn send(&self, datagram: &[u8]) {
        // A full queue loses it, and a closed one ends this flow.
        let _ = self.link.queue.try_send([&self.prefix, datagram].concat());
    }

    /// None: the stream has ended.
    pub(crate) async fn answer(&self) -> Option<Bytes> {
        self.answers.lock().await.recv().await
    }
}

impl Drop for MemberFlow {
    fn drop(&mut self) {
        lock(&self.link.sources).remove(&self.number);
    }
}

/// The sources behind the gateway of another member.
struct FarClients(mpsc::Sender<Vec<u8>>, Arc<Connections>, Caller);

impl Origin for FarClients {
    type Source = (u32, Client);

    fn client(&self, (_, client): Self::Source) -> Client {
        self.1.task_sockets.claimed(self.2.believed(client))
    }

    fn answer(&self, (number, _): Self::Source, contents: &[u8]) {
        let message = [&number.to_be_bytes(), contents].concat();
        if let Err(TrySendError::Full(_)) = self.0.try_send(message) {
            tracing::trace!("an answer is lost, because its stream is slow");
        }
    }

    async fn gone(&self) {
        self.0.closed().await;
    }
}

/// Passes the datagrams of another member's gateway on to the tasks of this one. Ends the stream when none is
/// ready, so that the other gateway looks elsewhere.
pub(crate) async fn serve_member(
    stream: Stream,
    caller: Caller,
    routes: Arc<Routes>,
    connections: Arc<Connections>,
) -> io::Result<()> {
    let is_ready = || routes.only().is_some_and(|route| route.upstream.has_ready());
    let (queue, queued) = mpsc::channel(STREAM_QUEUE);
    let (arrive, mut arrived) = mpsc::channel::<Bytes>(STREAM_QUEUE);
    let clients = FarClients(queue, Arc::clone(&connections), caller);
    let flows = Flows::new(clients, Arc::clone(&routes), connections);
    let passing = async {
        while let Some(message) = arrived.recv().await {
            let Ok((source, datagram)) = postcard::take_from_bytes(&message) else { continue };
            if !flows.pass_on(source, datagram, datagram.len()).await && !is_ready() {
                break;
            }
        }
    };
    tokio::select! {
        ended = exchange(stream, queued, arrive) => ended,
        () = passing => Ok(()),
    }
}

/// Sends the messages of `queued` to the other gateway, and gives its messages to `arrive`, until either side
/// ends.
async fn exchange(
    mut stream: Stream,
    mut queued: mpsc::Receiver<Vec<u8>>,
    arrive: mpsc::Sender<Bytes>,
) -> io::Result<()> {
    let socket = match &mut stream {
        Stream::Tcp(stream) => Some(socket_beside(stream).await?),
        Stream::Unix(_) => None,
    };
    let (reader, writer) = split(stream);
    let (mut reader, mut writer) = (BufReader::new(reader), BufWriter::new(writer));
    let sending = async {
        while let Some(message) = queued.recv().await {
            match socket.as_ref().filter(|_| message.len() <= DATAGRAM_MAX) {
                // Otherwise it is lost, as any datagram may be.
                Some(socket) => end_if_refused(socket.send(&message).await)?,
                None => write_frame(&mut writer, &message).await.map_err(io::Error::other)?,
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
            let _ = arrive.send(message).await;
        }
        Ok(())
    };
    let receiving = async {
        let Some(socket) = &socket else { return std::future::pending().await };
        let (mut buffer, peer) = (vec![0; BUFFER_SIZE], socket.peer_addr()?);
        loop {
            // Strangers could send until the socket was connected.
            match socket.recv_from(&mut buffer).await {
                Ok((length, from)) if from == peer && length > 0 => {
                    let _ = arrive.send(Bytes::copy_from_slice(&buffer[..length])).await;
                }
                other => end_if_refused(other)?,
            }
        }
    };
    tokio::select! {
        ended = sending => ended,
        ended = reading => ended,
        ended = receiving => ended,
    }
}

/// The other machine has rebooted. The idle connection beside the datagrams would take a minute to notice.
fn end_if_refused<T>(outcome: io::Result<T>) -> io::Result<()> {
    outcome.err().filter(|error| error.kind() == ErrorKind::ConnectionRefused).map_or(Ok(()), Err)
}

/// A socket that is connected to that of the other gateway, which does the same.
async fn socket_beside(stream: &mut TcpStream) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((stream.local_addr()?.ip(), 0)).await?;
    stream.write_u16(socket.local_addr()?.port()).await?;
    let peer: (IpAddr, u16) = (stream.peer_addr()?.ip(), stream.read_u16().await?);
    socket.connect(peer).await?;
    // A firewall that lets only answers in now takes the other's datagrams for answers.
    socket.send(&[]).await?;
    Ok(socket)
}

/// A target's stream for datagrams.
pub(crate) type KnownLink = Mutex<Weak<DatagramLink>>;
