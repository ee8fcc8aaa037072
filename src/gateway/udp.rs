//! Passes on datagrams. Those from one source go to one backend until the source is silent for a while.

use std::collections::HashMap;
use std::hash::Hash;
use std::io::{self, ErrorKind, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quinn_udp::{RecvMeta, Transmit, UdpSockRef, UdpSocketState};
use raptor_model::gateway::BackendAddress;
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use crate::datagram_stream::MemberFlow;
use crate::listener::{ConnectionGuard, Connections};
use crate::route::Routes;
use crate::target::{Lease, LeaseKind, lock};
use crate::tcp::with_buffer;

/// How long a silent source keeps its backend.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The same while the backend drains.
const DRAINING_TIMEOUT: Duration = Duration::from_secs(1);

/// Limit of sources of one listener.
const SOURCES_MAX: usize = 4096;

/// Largest datagram, and how much the system joins to one read, in bytes.
pub(crate) const BUFFER_SIZE: usize = 64 * 1024;

/// How many answers of one backend are passed on in a row.
const ANSWERS_AT_ONCE: usize = 16;

/// Where datagrams come from, and where the answers go.
pub(crate) trait Origin: Send + Sync + 'static {
    /// A client.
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
    /// Tells that the backend's system has refused a datagram: the task has ended.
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
        let flow = match route.upstream.choose(LeaseKind::Connection, None) {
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
                () = flows.pass_answers(source, &answering) => answering.lease.target().refuse(),
                () = answering.refused.notified() => answering.lease.target().refuse(),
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
            lease.target().accept();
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
            let patience = if target.is_draining() { DRAINING_TIMEOUT } else { IDLE_TIMEOUT };
            let end = *lock(&self.last_used) + patience;
            tokio::select! {
                () = drains => {}
                () = sleep_until(end) => {
                    if *lock(&self.last_used) + patience <= Instant::now() {
                        return;
                    }
                }
            }
        }
    }
}

/// A listening socket.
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

/// Passes on datagrams until it is cancelled.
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
        flows.pass_on((meta.addr, meta.dst_ip), &buffer[..meta.len], meta.stride).await;
    }
}
