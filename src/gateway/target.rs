//! A backend, and what is open to it.

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use raptor_model::gateway::BackendAddress;
use raptor_model::identity::NodeId;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

use crate::datagram_stream::KnownLink;
use crate::http::BackendConnections;
use crate::latency::{AtomicTime, Latency};
use crate::stream::{self, Stream};

/// How long another member may be silent about a request before the gateway asks whether it is there. The
/// time doubles up to the second value, because some answers do take long.
const SILENCE_MIN: Duration = Duration::from_millis(300);
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// Locks without failing: no code panics while it holds one of these locks.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A backend, in all routes that lead to it.
#[derive(Debug)]
pub(crate) struct Target {
    pub(crate) task: String,
    pub(crate) address: BackendAddress,
    is_draining: AtomicBool,
    /// Whether the members say that its machine has died.
    is_dead: AtomicBool,
    deaths: watch::Sender<()>,
    /// Tells UDP sources that it drains.
    pub(crate) drains: Notify,
    requests: AtomicU64,
    connections: AtomicU64,
    pub(crate) refused_at: AtomicTime,
    pub(crate) latency: Latency,
    /// When a member was asked last whether it is there, and what it said. Locked while it is asked.
    answered: tokio::sync::Mutex<Option<(Instant, bool)>>,
    pub(crate) datagrams: KnownLink,
    /// HTTP connections to it that can be used again.
    pub(crate) http: BackendConnections,
}

impl Target {
    pub(crate) fn new(task: String, address: BackendAddress) -> Self {
        Self {
            task,
            address,
            is_draining: AtomicBool::new(false),
            is_dead: AtomicBool::new(false),
            deaths: watch::Sender::default(),
            drains: Notify::new(),
            requests: AtomicU64::new(0),
            connections: AtomicU64::new(0),
            refused_at: AtomicTime::never(),
            latency: Latency::unknown(),
            answered: tokio::sync::Mutex::default(),
            datagrams: KnownLink::default(),
            http: BackendConnections::default(),
        }
    }

    pub(crate) fn is_member(&self) -> bool {
        matches!(self.address, BackendAddress::Member(_))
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
        if self.is_dead.swap(is_dead, Ordering::SeqCst) != is_dead && is_dead {
            self.refuse();
            self.http.close_idle();
            self.deaths.send_replace(());
        }
    }

    /// Open requests and connections.
    pub(crate) fn open(&self) -> (u64, u64) {
        (self.requests.load(Ordering::SeqCst), self.connections.load(Ordering::SeqCst))
    }

    /// Notes that it refused a connection.
    pub(crate) fn refuse(&self) {
        self.refused_at.set(Instant::now());
    }

    /// Notes that it accepted or answered.
    pub(crate) fn accept(&self) {
        self.refused_at.clear();
    }

    /// Connects to it, and notes if it refuses. `is_hurried`: there are others to try.
    pub(crate) async fn connect(&self, is_hurried: bool) -> io::Result<Stream> {
        let connected = stream::connect(&self.address, is_hurried).await;
        match &connected {
            Ok(_) => self.accept(),
            Err(_) => self.refuse(),
        }
        connected
    }

    fn counter(&self, kind: LeaseKind) -> &AtomicU64 {
        match kind {
            LeaseKind::Request => &self.requests,
            LeaseKind::Connection => &self.connections,
        }
    }

    /// Ends when a member that owes an answer does not react any more. Tasks of this machine cannot fall
    /// silent like this: their system closes their connections.
    pub(crate) async fn is_silent(&self) {
        let mut silence = SILENCE_MIN;
        loop {
            sleep(silence).await;
            if !self.does_answer().await {
                return;
            }
            silence = SILENCE_MAX.min(silence * 2);
        }
    }

    /// All requests share the question.
    async fn does_answer(&self) -> bool {
        let BackendAddress::Member(port) = &self.address else { return true };
        let mut answered = self.answered.lock().await;
        match *answered {
            Some((at, does_answer)) if at.elapsed() < SILENCE_MIN => does_answer,
            _ => {
                let does_answer = stream::does_answer(port).await;
                *answered = Some((Instant::now(), does_answer));
                does_answer
            }
        }
    }
}

/// What is open to a backend.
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
    deaths: watch::Receiver<()>,
}

impl Lease {
    /// None if the backend drains. The count goes up before the look: whoever lets it drain and then reads
    /// the count misses nothing.
    pub(crate) fn new(target: &Arc<Target>, kind: LeaseKind, has_others: bool) -> Option<Self> {
        target.counter(kind).fetch_add(1, Ordering::SeqCst);
        let deaths = target.deaths.subscribe();
        let lease = Self { target: Arc::clone(target), kind, has_others, deaths };
        (!target.is_draining()).then_some(lease)
    }

    pub(crate) fn target(&self) -> &Arc<Target> {
        &self.target
    }

    /// Connects to the backend, and notes if it refuses.
    pub(crate) async fn connect(&self) -> io::Result<Stream> {
        self.target.connect(self.has_others).await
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
