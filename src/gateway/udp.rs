//! Passes on datagrams. Those from one source go to one backend until the source is silent for a while.
//!
//! On their way to another member, all sources of a port share one stream to its gateway, with the number of
//! the source in front of each datagram. A slow stream loses datagrams, as a slow network does.

use std::collections::HashMap;
use std::hash::Hash;
use std::io::{self, ErrorKind, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use quinn_udp::{RecvMeta, Transmit, UdpSockRef, UdpSocketState};
use raptor_mesh::stream::frame::{read_frame, write_frame};
use raptor_model::gateway::{BackendAddress, NOT_READY_BYTE, READY_BYTE};
use raptor_sys::sync::lock;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufReader, BufWriter, Interest, split};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep_until};

use crate::listener::{ConnectionGuard, Connections};
use crate::route::Routes;
use crate::target::{Lease, LeaseKind, Target};
use crate::tcp::with_buffer;

/// How long a silent source keeps its backend.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The same while the backend drains.
const DRAINING_TIMEOUT: Duration = Duration::from_secs(1);

const SOURCES_MAX: usize = 4096;

/// Largest datagram, and how much the system joins to one read, in bytes.
pub(crate) const BUFFER_SIZE: usize = 64 * 1024;

/// How many answers of one backend are passed on in a row.
const ANSWERS_AT_ONCE: usize = 16;

/// Datagrams that wait for a stream.
const STREAM_QUEUE: usize = 256;

/// Answers that wait for one source.
const SOURCE_QUEUE: usize = 64;

const NUMBER_LENGTH: usize = 4;

pub(crate) trait Origin: Send + Sync + 'static {
    type Source: Copy + Eq + Hash + Send + Sync + 'static;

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
        if lock(&self.by_source).len() >= SOURCES_MAX {
            route.totals.add(Duration::ZERO, true);
            return None;
        }
        let flow = match route.upstream.claim(LeaseKind::Connection, None) {
            Some(lease) => connect(lease).await.ok(),
            None => None,
        };
        route.totals.add(Duration::ZERO, flow.is_none());
        let flow = Arc::new(flow?);
        lock(&self.by_source).insert(source, Arc::clone(&flow));
        let (flows, answering) = (Arc::clone(self), Arc::clone(&flow));
        let guard = ConnectionGuard::new(&self.connections, None);
        tokio::spawn(async move {
            tokio::select! {
                () = flows.pass_answers(source, &answering) => answering.lease.target().mark_failed(),
                () = answering.refused.notified() => answering.lease.target().mark_failed(),
                () = answering.expired() => {}
                () = answering.lease.member_died() => {}
                () = flows.origin.gone() => {}
            }
            lock(&flows.by_source).remove(&source);
            drop(guard);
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

async fn connect(lease: Lease) -> io::Result<Flow> {
    let backend = match lease.target().address {
        BackendAddress::Task(address) => {
            let any: IpAddr = if address.is_ipv4() {
                Ipv4Addr::UNSPECIFIED.into()
            } else {
                Ipv6Addr::UNSPECIFIED.into()
            };
            let socket = UdpSocket::bind((any, 0)).await?;
            socket.connect(address).await?;
            lease.target().mark_healthy();
            // The first datagram must not find the socket unready.
            socket.writable().await?;
            FlowBackend::Task(socket)
        }
        BackendAddress::Member(_) => FlowBackend::Member(MemberFlow::open(lease.target())),
    };
    Ok(Flow { backend, refused: Notify::new(), last_used: Mutex::new(Instant::now()), lease })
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
}

impl UdpListener {
    pub(crate) fn new(socket: UdpSocket) -> io::Result<Self> {
        let state = UdpSocketState::new(UdpSockRef::from(&socket))?;
        Ok(Self { socket, state })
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

impl Origin for Arc<UdpListener> {
    /// Where datagrams come from, and to which of this machine's addresses.
    type Source = (SocketAddr, Option<IpAddr>);

    /// Answers from the address that was asked.
    fn answer(&self, (client, asked): Self::Source, contents: &[u8]) {
        let transmit = Transmit {
            destination: client,
            ecn: None,
            contents,
            segment_size: None,
            src_ip: asked,
        };
        let send = || self.state.try_send(UdpSockRef::from(&self.socket), &transmit);
        let _ = self.socket.try_io(Interest::WRITABLE, send);
    }

    async fn gone(&self) {
        std::future::pending::<()>().await;
    }
}

pub(crate) async fn serve(
    listener: Arc<UdpListener>,
    routes: Arc<Routes>,
    connections: Arc<Connections>,
) {
    let flows = Flows::new(Arc::clone(&listener), routes, connections);
    let mut buffer = vec![0; BUFFER_SIZE];
    loop {
        let Ok(meta) = listener.receive(&mut buffer).await else {
            // Such as an ICMP message about an earlier answer. The next call waits again.
            tokio::task::yield_now().await;
            continue;
        };
        if flows.routes.admits(meta.addr.ip(), meta.dst_ip.unwrap_or(meta.addr.ip())) {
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
        tokio::spawn(async move {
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
    let (reader, writer) = split(target.connect(false).await?);
    let mut reader = DatagramReader(BufReader::new(reader));
    let reading = async {
        while let Some((number, datagram)) = reader.next().await? {
            let source = lock(sources).get(&number).cloned();
            // A full queue loses it.
            let _ = source.map(|source| source.try_send(datagram));
        }
        Ok(())
    };
    tokio::select! {
        ended = write_all(queued, writer) => ended,
        ended = reading => ended,
    }
}

impl MemberFlow {
    pub(crate) fn open(target: &Arc<Target>) -> Self {
        let link = DatagramLink::to(target);
        let number = link.next.fetch_add(1, Ordering::Relaxed);
        let (sender, answers) = mpsc::channel(SOURCE_QUEUE);
        lock(&link.sources).insert(number, sender);
        if link.queue.is_closed() {
            // The stream has just ended, and nobody else would remove this.
            lock(&link.sources).clear();
        }
        Self { link, number, answers: tokio::sync::Mutex::new(answers) }
    }

    pub(crate) fn send(&self, datagram: &[u8]) {
        // A full queue loses it, and a closed one ends this flow.
        let _ = self.link.queue.try_send(numbered(self.number, datagram));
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
struct FarClients(mpsc::Sender<Vec<u8>>);

impl Origin for FarClients {
    type Source = u32;

    fn answer(&self, source: u32, contents: &[u8]) {
        if let Err(TrySendError::Full(_)) = self.0.try_send(numbered(source, contents)) {
            tracing::trace!("an answer is lost, because its stream is slow");
        }
    }

    async fn gone(&self) {
        self.0.closed().await;
    }
}

/// Passes the datagrams of another member's gateway on to the tasks of this one. Ends the stream when none is
/// ready, so that the other gateway looks elsewhere.
pub(crate) async fn serve_stream(
    mut stream: TcpStream,
    routes: Arc<Routes>,
    connections: Arc<Connections>,
) -> io::Result<()> {
    let is_ready = || routes.only().is_some_and(|route| route.upstream.has_ready());
    if !is_ready() {
        return stream.write_all(&[NOT_READY_BYTE]).await;
    }
    stream.write_all(&[READY_BYTE]).await?;
    let (reader, writer) = stream.into_split();
    let (queue, queued) = mpsc::channel(STREAM_QUEUE);
    let flows = Flows::new(FarClients(queue), Arc::clone(&routes), connections);
    let mut reader = DatagramReader(BufReader::new(reader));
    let reading = async {
        while let Some((source, datagram)) = reader.next().await? {
            if !flows.pass_on(source, &datagram, datagram.len()).await && !is_ready() {
                break;
            }
        }
        Ok(())
    };
    tokio::select! {
        ended = write_all(queued, writer) => ended,
        ended = reading => ended,
    }
}

fn numbered(number: u32, datagram: &[u8]) -> Vec<u8> {
    [&number.to_be_bytes(), datagram].concat()
}

async fn write_all(
    mut queued: mpsc::Receiver<Vec<u8>>,
    writer: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut writer = BufWriter::new(writer);
    while let Some(datagram) = queued.recv().await {
        write_frame(&mut writer, &datagram).await.map_err(io::Error::other)?;
        if queued.is_empty() {
            writer.flush().await?;
        }
    }
    Ok(())
}

struct DatagramReader<R>(BufReader<R>);

impl<R: AsyncRead + Unpin> DatagramReader<R> {
    /// None: the stream has ended.
    async fn next(&mut self) -> io::Result<Option<(u32, Bytes)>> {
        let limit = NUMBER_LENGTH + BUFFER_SIZE;
        let frame = read_frame(&mut self.0, limit).await.map_err(io::Error::other)?;
        Ok(frame.and_then(|frame| {
            let number = u32::from_be_bytes(*frame.first_chunk()?);
            Some((number, frame.slice(NUMBER_LENGTH..)))
        }))
    }
}

/// A target's stream for datagrams.
pub(crate) type KnownLink = Mutex<Weak<DatagramLink>>;
