//! A backend: whether it gets requests, what is open to it, and how long it takes. Requests read all of that
//! without a lock.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use raptor_model::gateway::{BackendAddress, EVERY_PORT};
use raptor_model::identity::NodeId;
use raptor_sys::sockets;
use socket2::Type;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpSocket, UdpSocket};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::client_address::{Client, TaskSockets};
use crate::http::BackendConnections;
use crate::network_rules::DUMMY_ADDRESSES;
use crate::peer::client::PeerLink;
use crate::peer::{PeerAnswer, PeerRequest};
use crate::stream::Stream;
use crate::udp::KnownLink;
use crate::{proxy_protocol, tcp};

/// How long a task may take to accept a connection. It is on this machine.
const TASK_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the only backend may take if it is another member, and the same if that has died. Slow is not
/// dead: usually the wait ends because the members say that it is.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(30);
const DEAD_MEMBER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long another member may be silent about a request before the gateway probes it. The
/// time doubles up to the second value, because some answers do take long.
const SILENCE_MIN: Duration = Duration::from_millis(300);
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// How long a backend that failed is skipped while others are healthy.
const SUSPECT_TIME: Duration = Duration::from_secs(1);

/// How soon it is tried again if there is no other.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(50);

/// How long the measured latency of a member counts. Otherwise a slow moment would keep requests away for
/// ever.
const LATENCY_VALIDITY: Duration = Duration::from_secs(10);

/// Whether a backend gets new requests. It follows from the table and from the time since its last failure,
/// so that no timer and no lock is needed: `Failed` becomes `Suspect`, then `Recovering`; a success makes
/// each of them `Healthy`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TargetState {
    Healthy,
    /// It failed less than [`RETRY_DELAY`] ago, and gets nothing.
    Failed,
    /// It failed less than [`SUSPECT_TIME`] ago, and is only tried if there is no other.
    Suspect,
    /// It takes its turn again, with one request on trial.
    Recovering,
    /// It finishes what is open, and gets nothing new.
    Draining,
}

/// A task that is asked for any port does not listen on this one. Nothing is wrong with the task.
#[derive(Debug, thiserror::Error)]
#[error("the task does not listen on that port")]
pub(crate) struct PortClosed;

impl PortClosed {
    pub(crate) fn is(error: &io::Error) -> bool {
        matches!(error.get_ref(), Some(inner) if inner.is::<Self>())
    }
}

/// How a backend is reached.
#[derive(Debug)]
pub(crate) enum Dialer {
    Task(Arc<TaskSockets>, SocketAddr),
    /// With the name of its port.
    Member(Arc<PeerLink>, String),
}

/// A backend, in all routes that lead to it.
#[derive(Debug)]
pub(crate) struct Target {
    pub(crate) task: String,
    pub(crate) address: BackendAddress,
    dialer: Dialer,
    is_draining: AtomicBool,
    /// Whether the members say that its machine has died. Only a death wakes the receivers.
    is_dead: watch::Sender<bool>,
    /// Wakes UDP flows and idle connections when it begins to drain.
    pub(crate) drains: Notify,
    requests: AtomicU64,
    connections: AtomicU64,
    failed_at: AtomicTime,
    pub(crate) latency: Latency,
    pub(crate) datagrams: KnownLink,
    /// Whether a task in the machine's network has bound only loopback. Set when its socket is first seen.
    is_udp_on_loopback: OnceLock<bool>,
    pub(crate) http: BackendConnections,
}

impl Target {
    pub(crate) fn new(task: String, address: BackendAddress, dialer: Dialer) -> Self {
        Self {
            task,
            address,
            dialer,
            is_draining: AtomicBool::new(false),
            is_dead: watch::Sender::new(false),
            drains: Notify::new(),
            requests: AtomicU64::new(0),
            connections: AtomicU64::new(0),
            failed_at: AtomicTime::never(),
            latency: Latency::unknown(),
            datagrams: KnownLink::default(),
            is_udp_on_loopback: OnceLock::new(),
            http: BackendConnections::default(),
        }
    }

    pub(crate) fn is_member(&self) -> bool {
        matches!(self.address, BackendAddress::Member(_))
    }

    pub(crate) fn state(&self, now: Instant) -> TargetState {
        match self.failed_at.elapsed(now) {
            _ if self.is_draining() => TargetState::Draining,
            Duration::MAX => TargetState::Healthy,
            since if since < RETRY_DELAY => TargetState::Failed,
            since if since < SUSPECT_TIME => TargetState::Suspect,
            _ => TargetState::Recovering,
        }
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::SeqCst)
    }

    /// A backend that begins to drain closes its idle connections.
    pub(crate) fn set_draining(&self, is_draining: bool) {
        if self.is_draining.swap(is_draining, Ordering::SeqCst) != is_draining && is_draining {
            self.http.close_idle();
            self.drains.notify_waiters();
        }
    }

    /// Ends what is open to it if its member is among those that have died. New connections are tried all the
    /// same: nobody hears of its return earlier.
    pub(crate) fn set_dead(&self, dead: &BTreeSet<&NodeId>) {
        let BackendAddress::Member(member) = &self.address else { return };
        let is_dead = dead.contains(&member.node);
        let has_died = is_dead && !*self.is_dead.borrow();
        if has_died {
            self.mark_failed();
            self.http.close_idle();
        }
        self.is_dead.send_if_modified(|state| {
            *state = is_dead;
            has_died
        });
    }

    /// Open requests and connections.
    pub(crate) fn open(&self) -> (u64, u64) {
        (self.requests.load(Ordering::SeqCst), self.connections.load(Ordering::SeqCst))
    }

    pub(crate) fn mark_failed(&self) {
        self.failed_at.set(Instant::now());
    }

    /// One request finds out whether it works again. Until that succeeds, the others take it for failed.
    pub(crate) fn begin_trial(&self) {
        self.mark_failed();
    }

    pub(crate) fn mark_healthy(&self) {
        self.failed_at.clear();
    }

    /// Whether it stands for all ports of a task, most of which are closed.
    pub(crate) fn has_every_port(&self) -> bool {
        matches!(self.dialer, Dialer::Task(_, address) if address.port() == EVERY_PORT)
    }

    /// Whether both would fall silent together.
    pub(crate) fn is_beside(&self, other: &Self) -> bool {
        match (&self.dialer, &other.dialer) {
            (Dialer::Member(one, _), Dialer::Member(other, _)) => Arc::ptr_eq(one, other),
            _ => std::ptr::eq(self, other),
        }
    }

    /// Connects to it, and notes if it refuses. `is_hurried`: there are others to try.
    pub(crate) async fn connect(&self, client: &Client, is_hurried: bool) -> io::Result<Stream> {
        let connected = match &self.dialer {
            Dialer::Task(sockets, address) => self.connect_task(sockets, *address, client).await,
            Dialer::Member(link, port) => self.connect_member(link, port, client, is_hurried).await,
        };
        match &connected {
            Err(error) if !PortClosed::is(error) => {
                tracing::debug!(backend = %self.address, %error, "a backend does not accept");
                self.mark_failed();
            }
            _ => self.mark_healthy(),
        }
        connected
    }

    async fn connect_task(
        &self,
        sockets: &TaskSockets,
        address: SocketAddr,
        client: &Client,
    ) -> io::Result<Stream> {
        let address = with_port_of(client, address);
        let has_header = matches!(self.address, BackendAddress::Proxied { .. });
        // A task believes the header only if the gateway sends it.
        let shown = if has_header { &Client::GATEWAY } else { client };
        let socket = TcpSocket::from_std_stream(sockets.open(Type::STREAM, shown, address)?.into());
        let mut stream = match timeout(TASK_TIMEOUT, socket.connect(address)).await? {
            Err(error) if error.kind() == ErrorKind::ConnectionRefused && self.has_every_port() => {
                return Err(io::Error::other(PortClosed));
            }
            connected => connected?,
        };
        tcp::prepare(&stream);
        if has_header {
            stream.write_all(&proxy_protocol::header(client)).await?;
        }
        Ok(Stream::Tcp(stream))
    }

    async fn connect_member(
        &self,
        link: &Arc<PeerLink>,
        port: &str,
        client: &Client,
        is_hurried: bool,
    ) -> io::Result<Stream> {
        let (mut deaths, drains) = (self.is_dead.subscribe(), self.drains.notified());
        link.find_path().await;
        let limit = match (is_hurried, *deaths.borrow()) {
            (true, _) => link.patience(),
            (false, true) => DEAD_MEMBER_TIMEOUT,
            (false, false) => MEMBER_TIMEOUT,
        };
        let asking = link.ask(PeerRequest::Connect { port: port.to_owned(), client: *client });
        let (stream, answer) = tokio::select! {
            asked = timeout(limit, asking) => asked??,
            _ = deaths.changed() => return Err(ErrorKind::TimedOut.into()),
            () = drains => return Err(ErrorKind::TimedOut.into()),
        };
        match answer {
            PeerAnswer::Ready => Ok(stream),
            PeerAnswer::PortClosed => Err(io::Error::other(PortClosed)),
            _ => Err(ErrorKind::ConnectionRefused.into()),
        }
    }

    /// A socket for one client's datagrams to a task. None for a member.
    pub(crate) fn connect_udp(&self, client: &Client) -> Option<io::Result<UdpSocket>> {
        let Dialer::Task(sockets, address) = &self.dialer else { return None };
        let address = with_port_of(client, *address);
        Some(sockets.open(Type::DGRAM, client, address).and_then(|socket| {
            let socket = std::net::UdpSocket::from(socket);
            socket.connect(self.udp_destination(socket.local_addr()?.ip(), address))?;
            UdpSocket::from_std(socket)
        }))
    }

    /// A server on all addresses of this machine answers one of them from that same address, so a socket
    /// there would not take its answers for those of loopback.
    fn udp_destination(&self, source: IpAddr, task: SocketAddr) -> SocketAddr {
        let is_interface =
            !source.is_unspecified() && !source.is_loopback() && !DUMMY_ADDRESSES.contains(&source);
        if !is_interface || !task.ip().is_loopback() {
            return task;
        }
        let known = self.is_udp_on_loopback.get().copied().or_else(|| {
            let found = sockets::udp_socket_at(task.port())?.is_loopback;
            Some(*self.is_udp_on_loopback.get_or_init(|| found))
        });
        if known == Some(false) { (source, task.port()).into() } else { task }
    }

    fn counter(&self, kind: LeaseKind) -> &AtomicU64 {
        match kind {
            LeaseKind::Request => &self.requests,
            LeaseKind::Connection => &self.connections,
        }
    }

    /// Ends when a member that owes an answer does not react any more. Tasks of this machine cannot fall
    /// silent like this: their system closes their connections.
    pub(crate) async fn until_unresponsive(&self) {
        let Dialer::Member(link, _) = &self.dialer else { return std::future::pending().await };
        let mut silence = SILENCE_MIN;
        loop {
            sleep(silence).await;
            if !link.probe().await {
                return;
            }
            silence = SILENCE_MAX.min(silence * 2);
        }
    }
}

fn with_port_of(client: &Client, task: SocketAddr) -> SocketAddr {
    let port = if task.port() == EVERY_PORT { client.destination.port() } else { task.port() };
    SocketAddr::new(task.ip(), port)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaseKind {
    Request,
    Connection,
}

/// Something open to a backend. The backend is not stopped while this exists.
#[derive(Debug)]
pub(crate) struct Lease {
    target: Arc<Target>,
    kind: LeaseKind,
    /// Whether another backend could take its place.
    has_others: bool,
    deaths: watch::Receiver<bool>,
}

impl Lease {
    /// None if the backend drains. The count goes up before the check: whoever lets it drain and then reads
    /// the count misses nothing.
    pub(crate) fn new(target: &Arc<Target>, kind: LeaseKind, has_others: bool) -> Option<Self> {
        target.counter(kind).fetch_add(1, Ordering::SeqCst);
        let deaths = target.is_dead.subscribe();
        let lease = Self { target: Arc::clone(target), kind, has_others, deaths };
        (!target.is_draining()).then_some(lease)
    }

    pub(crate) fn target(&self) -> &Arc<Target> {
        &self.target
    }

    pub(crate) async fn connect(&self, client: &Client) -> io::Result<Stream> {
        self.target.connect(client, self.has_others).await
    }

    /// Makes it wait for its backend, although there are others.
    pub(crate) fn be_patient(&mut self) {
        self.has_others = false;
    }

    /// A request that became a connection, such as a WebSocket.
    pub(crate) fn into_connection(self) -> Self {
        let (target, kind) = (Arc::clone(&self.target), LeaseKind::Connection);
        target.connections.fetch_add(1, Ordering::SeqCst);
        Self { target, kind, has_others: self.has_others, deaths: self.deaths.clone() }
    }

    /// Ends when the backend's member dies after this lease was taken.
    pub(crate) fn member_died(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut deaths = self.deaths.clone();
        async move {
            if deaths.changed().await.is_err() {
                // The target is gone, and its last lease with it.
                std::future::pending::<()>().await;
            }
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.target.counter(self.kind).fetch_sub(1, Ordering::SeqCst);
    }
}

/// A time that several threads read and write. It is kept as microseconds from 1; 0 stands for never.
#[derive(Debug)]
pub(crate) struct AtomicTime {
    base: Instant,
    microseconds: AtomicU64,
}

impl AtomicTime {
    pub(crate) fn never() -> Self {
        Self { base: Instant::now(), microseconds: AtomicU64::new(0) }
    }

    pub(crate) fn set(&self, now: Instant) {
        let since = now.saturating_duration_since(self.base).as_micros();
        let since = u64::try_from(since).unwrap_or(u64::MAX).saturating_add(1);
        self.microseconds.store(since, Ordering::Relaxed);
    }

    pub(crate) fn clear(&self) {
        self.microseconds.store(0, Ordering::Relaxed);
    }

    /// [`Duration::MAX`] for never.
    pub(crate) fn elapsed(&self, now: Instant) -> Duration {
        match self.microseconds.load(Ordering::Relaxed) {
            0 => Duration::MAX,
            since => now.saturating_duration_since(self.base + Duration::from_micros(since - 1)),
        }
    }
}

/// The smoothed time until an answer begins.
#[derive(Debug)]
pub(crate) struct Latency {
    microseconds: AtomicU64,
    measured_at: AtomicTime,
}

impl Latency {
    pub(crate) fn unknown() -> Self {
        Self { microseconds: AtomicU64::new(0), measured_at: AtomicTime::never() }
    }

    /// Two threads may lose one of their values, which does no harm.
    pub(crate) fn add(&self, now: Instant, time: Duration) {
        let time = u64::try_from(time.as_micros()).unwrap_or(u64::MAX).max(1);
        let smoothed = match self.get(now) {
            None => time,
            Some(before) => (before.saturating_mul(7).saturating_add(time)) / 8,
        };
        self.microseconds.store(smoothed, Ordering::Relaxed);
        self.measured_at.set(now);
    }

    /// In microseconds. None: it was not measured lately.
    pub(crate) fn get(&self, now: Instant) -> Option<u64> {
        let is_valid = self.measured_at.elapsed(now) < LATENCY_VALIDITY;
        is_valid.then(|| self.microseconds.load(Ordering::Relaxed).max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn latency_follows_the_answers_and_is_forgotten() {
        let latency = Latency::unknown();
        assert_eq!(latency.get(Instant::now()), None);
        latency.add(Instant::now(), Duration::from_micros(800));
        assert_eq!(latency.get(Instant::now()), Some(800));
        latency.add(Instant::now(), Duration::from_micros(1600));
        assert_eq!(latency.get(Instant::now()), Some(900));
        tokio::time::advance(LATENCY_VALIDITY).await;
        assert_eq!(latency.get(Instant::now()), None);
    }
}
