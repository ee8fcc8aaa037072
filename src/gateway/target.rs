//! Represents a backend: whether it gets requests, what is in flight to it, and its latency.
//! Requests read all of that without a lock.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use raptor_model::gateway::{BackendAddress, SAME_PORT_AS_CLIENT};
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
use crate::peer::{PeerRequest, PeerResponse};
use crate::stream::Stream;
use crate::udp::KnownLink;
use crate::{proxy_protocol, tcp};

/// How long a task on this host may take to accept a connection.
const TASK_TIMEOUT: Duration = Duration::from_secs(2);

/// How long another member may take to accept a connection if there is no other backend. A slow
/// member is not dead, and usually the wait finishes early because the cluster declares the member
/// dead.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(30);
/// The shorter connection timeout for a member that the cluster has already declared dead.
const DEAD_MEMBER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a request waits for another member's response before the gateway first probes that
/// member.
const PROBE_DELAY_MIN: Duration = Duration::from_millis(300);
/// The longest time between two probes. The interval doubles up to this value, because some
/// responses do take long.
const PROBE_DELAY_MAX: Duration = Duration::from_secs(5);

/// How long a backend that failed is skipped while others are healthy.
const SUSPECT_TIME: Duration = Duration::from_secs(1);

/// How soon a backend that failed is tried again if there is no other backend.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(50);

/// How long a latency measurement is used. Without an expiry, one slow moment would keep requests
/// away from a member for ever.
const LATENCY_VALIDITY: Duration = Duration::from_secs(10);

/// The health of a backend, which decides whether it gets new requests.
///
/// The state is derived from the table and from the time since the last failure, so it needs no
/// timer and no lock. `Failed` becomes `Suspect` and then `Recovering`, and a success makes any of
/// them `Healthy`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TargetState {
    Healthy,
    /// The backend failed less than [`RETRY_DELAY`] ago, and gets no requests.
    Failed,
    /// The backend failed less than [`SUSPECT_TIME`] ago, and is tried only if there is no other.
    Suspect,
    /// The backend takes its turn again, with one trial request.
    Recovering,
    /// The backend finishes what is in flight, and gets nothing new.
    Draining,
}

/// The error when a task that is reachable on every port does not listen on the requested one. It
/// does not count as a failure of the task.
#[derive(Debug, thiserror::Error)]
#[error("the task does not listen on that port")]
pub(crate) struct PortClosed;

impl PortClosed {
    /// Returns whether `error` wraps a [`PortClosed`].
    pub(crate) fn is(error: &io::Error) -> bool {
        matches!(error.get_ref(), Some(inner) if inner.is::<Self>())
    }
}

/// The way to connect to a backend.
#[derive(Debug)]
pub(crate) enum Dialer {
    /// A task on this host, at this address.
    Task(Arc<TaskSockets>, SocketAddr),
    /// The gateway of another member, with the name of the service port to request there.
    Member(Arc<PeerLink>, String),
}

/// The traffic that is in flight to one backend.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct InFlight {
    pub(crate) requests: u64,
    pub(crate) connections: u64,
}

/// A backend: a local task or another member's gateway. All routes that lead to it share one
/// instance.
#[derive(Debug)]
pub(crate) struct Target {
    pub(crate) task: String,
    pub(crate) address: BackendAddress,
    dialer: Dialer,
    is_draining: AtomicBool,
    /// Whether the cluster has declared the backend's member dead. The receivers are woken only
    /// when the open traffic must be aborted.
    is_dead: watch::Sender<bool>,
    /// A notification that wakes UDP flows and connection attempts when the backend begins to
    /// drain.
    pub(crate) drains: Notify,
    requests: AtomicU64,
    connections: AtomicU64,
    failed_at: AtomicTime,
    pub(crate) latency: Latency,
    pub(crate) datagrams: KnownLink,
    /// Whether a task in the host's network has bound its UDP socket only to loopback. It is set
    /// when that socket is first seen.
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

    /// Returns whether the backend is the gateway of another member.
    pub(crate) fn is_remote_gateway(&self) -> bool {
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

    /// Sets whether the backend is draining. When it begins to drain, its idle connections are
    /// closed.
    pub(crate) fn set_draining(&self, is_draining: bool) {
        if self.is_draining.swap(is_draining, Ordering::SeqCst) != is_draining && is_draining {
            self.http.close_idle();
            self.drains.notify_waiters();
        }
    }

    /// Aborts the traffic to this backend if its member has newly appeared in `dead`. New
    /// connections are still attempted, because they are the quickest way to notice that the member
    /// is back.
    pub(crate) fn abort_if_member_died(&self, dead: &BTreeSet<&NodeId>) {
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

    /// Aborts all requests and connections that are in flight to this backend.
    pub(crate) fn abort_traffic(&self) {
        self.is_dead.send_modify(|_| {});
    }

    pub(crate) fn in_flight(&self) -> InFlight {
        InFlight {
            requests: self.requests.load(Ordering::SeqCst),
            connections: self.connections.load(Ordering::SeqCst),
        }
    }

    pub(crate) fn mark_failed(&self) {
        self.failed_at.set(Instant::now());
    }

    /// Starts a trial request to a backend that has failed. Until the trial succeeds, other
    /// requests treat the backend as failed.
    pub(crate) fn begin_trial(&self) {
        self.mark_failed();
    }

    pub(crate) fn mark_healthy(&self) {
        self.failed_at.clear();
    }

    /// Returns whether the backend forwards each connection to the port that the client asked for,
    /// instead of a fixed port. Most of those ports are closed.
    pub(crate) fn has_every_port(&self) -> bool {
        matches!(self.dialer, Dialer::Task(_, address) if address.port() == SAME_PORT_AS_CLIENT)
    }

    /// Returns whether both backends are the same, or are on the same remote member and would
    /// become unreachable together.
    pub(crate) fn shares_member_with(&self, other: &Self) -> bool {
        match (&self.dialer, &other.dialer) {
            (Dialer::Member(one, _), Dialer::Member(other, _)) => Arc::ptr_eq(one, other),
            _ => std::ptr::eq(self, other),
        }
    }

    /// Connects to the backend, and updates its health from the result. `has_alternatives` selects
    /// a short timeout, because there are other backends to try.
    pub(crate) async fn connect(
        &self,
        client: &Client,
        has_alternatives: bool,
    ) -> io::Result<Stream> {
        let connected = match &self.dialer {
            Dialer::Task(sockets, address) => self.connect_task(sockets, *address, client).await,
            Dialer::Member(link, port) => {
                self.connect_member(link, port, client, has_alternatives).await
            }
        };
        match &connected {
            Err(error) if !PortClosed::is(error) => {
                tracing::debug!(backend = %self.address, %error, "cannot connect to a backend");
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
        // A task trusts the PROXY header only if the connection comes from the gateway's address.
        let shown = if has_header { &Client::GATEWAY } else { client };
        let socket = TcpSocket::from_std_stream(sockets.open(Type::STREAM, shown, address)?.into());
        let mut stream = match timeout(TASK_TIMEOUT, socket.connect(address)).await? {
            Err(error) if error.kind() == ErrorKind::ConnectionRefused && self.has_every_port() => {
                return Err(io::Error::other(PortClosed));
            }
            connected => connected?,
        };

        tcp::set_nodelay_and_keepalive(&stream);
        if has_header {
            stream.write_all(&proxy_protocol::encode_v2_header(client)).await?;
        }
        Ok(Stream::Tcp(stream))
    }

    async fn connect_member(
        &self,
        link: &Arc<PeerLink>,
        port: &str,
        client: &Client,
        has_alternatives: bool,
    ) -> io::Result<Stream> {
        let mut deaths = self.is_dead.subscribe();
        let drains = self.drains.notified();
        link.check_mesh_reachability().await;
        let limit = match (has_alternatives, *deaths.borrow()) {
            (true, _) => link.response_timeout(),
            (false, true) => DEAD_MEMBER_TIMEOUT,
            (false, false) => MEMBER_TIMEOUT,
        };

        let asking = link
            .connect_and_request(PeerRequest::Connect { port: port.to_owned(), client: *client });
        let (stream, response) = tokio::select! {
            asked = timeout(limit, asking) => asked??,
            _ = deaths.changed() => return Err(ErrorKind::TimedOut.into()),
            () = drains => return Err(ErrorKind::TimedOut.into()),
        };
        match response {
            PeerResponse::Ready => Ok(stream),
            PeerResponse::PortClosed => Err(io::Error::other(PortClosed)),
            _ => Err(ErrorKind::ConnectionRefused.into()),
        }
    }

    /// Opens a socket for one client's datagrams to a local task. Returns `None` if the backend is
    /// another member.
    pub(crate) fn connect_udp(&self, client: &Client) -> Option<io::Result<UdpSocket>> {
        let Dialer::Task(sockets, address) = &self.dialer else { return None };
        let address = with_port_of(client, *address);
        Some(sockets.open(Type::DGRAM, client, address).and_then(|socket| {
            let socket = std::net::UdpSocket::from(socket);
            socket.connect(self.udp_destination(socket.local_addr()?.ip(), address))?;
            UdpSocket::from_std(socket)
        }))
    }

    /// Returns the address to which datagrams from `source` must be sent to reach `task`.
    ///
    /// A server that listens on all addresses replies to one of this host's addresses from that
    /// same address. A socket that is connected to loopback would discard those replies.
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

    fn counter(&self, kind: TrafficKind) -> &AtomicU64 {
        match kind {
            TrafficKind::Request => &self.requests,
            TrafficKind::Connection => &self.connections,
        }
    }

    /// Waits until the backend's member fails a probe. Never completes for a local task, because
    /// the kernel closes the connections of a task that dies.
    pub(crate) async fn until_unresponsive(&self) {
        let Dialer::Member(link, _) = &self.dialer else { return std::future::pending().await };
        let mut delay = PROBE_DELAY_MIN;
        loop {
            sleep(delay).await;
            if !link.probe().await {
                return;
            }
            delay = PROBE_DELAY_MAX.min(delay * 2);
        }
    }
}

/// Returns the address of `task`, with the port that `client` connected to if the task is reachable
/// on every port.
fn with_port_of(client: &Client, task: SocketAddr) -> SocketAddr {
    let port =
        if task.port() == SAME_PORT_AS_CLIENT { client.destination.port() } else { task.port() };
    SocketAddr::new(task.ip(), port)
}

/// The kind of traffic that a [`BackendGuard`] counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TrafficKind {
    Request,
    Connection,
}

/// A guard that counts one request or connection as in flight to a backend. The backend's task is
/// not stopped while a guard exists.
#[derive(Debug)]
pub(crate) struct BackendGuard {
    target: Arc<Target>,
    kind: TrafficKind,
    /// Whether another backend could serve this traffic instead.
    has_others: bool,
    deaths: watch::Receiver<bool>,
}

impl BackendGuard {
    /// Counts one more request or connection for `target`. Returns `None` if the backend is
    /// draining.
    ///
    /// The count is incremented before the check, so a caller that starts the draining and then
    /// reads the count misses nothing.
    pub(crate) fn new(target: &Arc<Target>, kind: TrafficKind, has_others: bool) -> Option<Self> {
        target.counter(kind).fetch_add(1, Ordering::SeqCst);
        let deaths = target.is_dead.subscribe();
        let backend_guard = Self { target: Arc::clone(target), kind, has_others, deaths };
        if target.is_draining() { None } else { Some(backend_guard) }
    }

    pub(crate) fn target(&self) -> &Arc<Target> {
        &self.target
    }

    pub(crate) async fn connect(&self, client: &Client) -> io::Result<Stream> {
        self.target.connect(client, self.has_others).await
    }

    /// Selects the long connection timeout, even if there are other backends.
    pub(crate) fn use_long_timeout(&mut self) {
        self.has_others = false;
    }

    /// Converts the guard of a request into that of a connection, for example after an upgrade to
    /// WebSocket.
    pub(crate) fn into_connection(self) -> Self {
        let target = Arc::clone(&self.target);
        let kind = TrafficKind::Connection;
        target.connections.fetch_add(1, Ordering::SeqCst);
        Self { target, kind, has_others: self.has_others, deaths: self.deaths.clone() }
    }

    /// Returns a future that resolves if, after this guard was created, the backend's member dies
    /// or the backend is superseded.
    pub(crate) fn wait_for_abort(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut deaths = self.deaths.clone();
        async move {
            if deaths.changed().await.is_err() {
                // The target was dropped, which is no reason to abort its traffic.
                std::future::pending::<()>().await;
            }
        }
    }
}

impl Drop for BackendGuard {
    fn drop(&mut self) {
        self.target.counter(self.kind).fetch_sub(1, Ordering::SeqCst);
    }
}

/// An optional instant that several threads can read and write without a lock.
#[derive(Debug)]
pub(crate) struct AtomicTime {
    base: Instant,
    /// The microseconds since `base`, plus one. Zero means that no time is set.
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

    /// Returns the time from the stored instant to `now`, or [`Duration::MAX`] if none is set.
    pub(crate) fn elapsed(&self, now: Instant) -> Duration {
        match self.microseconds.load(Ordering::Relaxed) {
            0 => Duration::MAX,
            since => now.saturating_duration_since(self.base + Duration::from_micros(since - 1)),
        }
    }
}

/// A moving average of the time until a backend's response begins.
#[derive(Debug)]
pub(crate) struct Latency {
    microseconds: AtomicU64,
    measured_at: AtomicTime,
}

impl Latency {
    pub(crate) fn unknown() -> Self {
        Self { microseconds: AtomicU64::new(0), measured_at: AtomicTime::never() }
    }

    /// Adds a sample. Concurrent calls may lose one of their samples, which does no harm.
    pub(crate) fn add(&self, now: Instant, time: Duration) {
        let time = u64::try_from(time.as_micros()).unwrap_or(u64::MAX).max(1);
        let smoothed = match self.get(now) {
            None => time,
            Some(before) => (before.saturating_mul(7).saturating_add(time)) / 8,
        };
        self.microseconds.store(smoothed, Ordering::Relaxed);
        self.measured_at.set(now);
    }

    /// Returns the average in microseconds, or `None` if there is no recent measurement.
    pub(crate) fn get(&self, now: Instant) -> Option<u64> {
        let is_valid = self.measured_at.elapsed(now) < LATENCY_VALIDITY;
        if is_valid { Some(self.microseconds.load(Ordering::Relaxed).max(1)) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn latency_follows_the_responses_and_is_forgotten() {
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
