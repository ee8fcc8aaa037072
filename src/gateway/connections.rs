//! The open connections of the gateway. When there are too many, the client that has the most loses an idle
//! one. So nobody can close a port for the others.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use raptor_model::route_options::AddressRange;
use raptor_sys::os::total_memory;
use raptor_sys::sync::lock;
use rustix::process::{Resource, getrlimit};
use tokio::sync::{Notify, watch};
use tokio_rustls::TlsAcceptor;

use crate::client_address::{TaskSockets, client_key};
use crate::tls::{self, CertificateStore};

/// The machine's memory for each connection, in bytes. One with HTTP takes less than half of it.
const MEMORY_PER_CONNECTION: u64 = 64 * 1024;

/// Descriptors for two connections. Each takes two; the fifth is for UDP, listeners and idle backends.
const DESCRIPTORS_PER_PAIR: u64 = 5;

/// How many connections of a client are compared to find an idle one, as in Redis's approximated LRU.
const SAMPLES: usize = 64;

/// UDP has a table of its own: its sources can be forged, and would push out all who have two connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    Tcp,
    Udp,
}

#[derive(Debug, Default)]
struct Activity {
    /// In [`Connections::clock`].
    last_used: AtomicU64,
    evicted: Notify,
}

#[derive(Debug)]
struct FairTable {
    capacity: usize,
    length: usize,
    by_client: HashMap<IpAddr, BTreeMap<u64, Arc<Activity>>>,
    /// The last has the most connections; among equals, the oldest one.
    ranking: BTreeSet<(usize, Reverse<u64>, IpAddr)>,
    /// The id from which the next samples are taken.
    cursor: u64,
}

impl FairTable {
    fn new(capacity: usize) -> Self {
        Self { capacity, length: 0, by_client: HashMap::new(), ranking: BTreeSet::new(), cursor: 0 }
    }

    /// Returns the client that has lost a connection for it.
    fn insert(&mut self, client: IpAddr, id: u64, activity: Arc<Activity>) -> Option<IpAddr> {
        let loser = if self.length >= self.capacity { self.evict() } else { None };
        self.change(client, |open| open.insert(id, activity));
        loser
    }

    fn evict(&mut self) -> Option<IpAddr> {
        let &(.., greediest) = self.ranking.last()?;
        let open = self.by_client.get(&greediest)?;
        let samples = open.range(self.cursor..).chain(open.range(..self.cursor)).take(SAMPLES);
        let samples = samples.inspect(|(id, _)| self.cursor = **id + 1);
        let (&id, _) = samples.min_by_key(|(_, it)| it.last_used.load(Ordering::Relaxed))?;
        self.change(greediest, |open| open.remove(&id))?.evicted.notify_one();
        Some(greediest)
    }

    fn change<T>(
        &mut self,
        client: IpAddr,
        change: impl FnOnce(&mut BTreeMap<u64, Arc<Activity>>) -> T,
    ) -> T {
        let rank =
            |open: &BTreeMap<u64, _>| Some((open.len(), Reverse(*open.keys().next()?), client));
        let open = self.by_client.entry(client).or_default();
        if let Some(before) = rank(open) {
            self.ranking.remove(&before);
        }
        self.length -= open.len();
        let result = change(open);
        self.length += open.len();
        match rank(open) {
            Some(rank) => self.ranking.extend([rank]),
            None => drop(self.by_client.remove(&client)),
        }
        result
    }
}

/// Counts what is open, and notifies connections when a newer gateway has taken over.
pub(crate) struct Connections {
    open: AtomicUsize,
    /// Counts the connections so far. That orders their uses, and is cheaper than the time.
    clock: AtomicU64,
    evictions: AtomicU64,
    tables: [Mutex<FairTable>; 2],
    is_leaving: watch::Sender<bool>,
    pub(crate) task_sockets: Arc<TaskSockets>,
    /// The ports on which a header of the PROXY protocol is expected, each with a range of proxies.
    pub(crate) proxy_senders: Mutex<Vec<(u16, AddressRange)>>,
    pub(crate) certificates: Arc<CertificateStore>,
    /// None: this program cannot speak TLS.
    pub(crate) tls: Option<TlsAcceptor>,
}

impl fmt::Debug for Connections {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Connections").field("open", &self.open).finish_non_exhaustive()
    }
}

/// As many connections as the memory and the limit of descriptors allow.
pub(crate) fn capacity() -> usize {
    let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let memory = total_memory().unwrap_or(u64::MAX);
    let capacity = (descriptors / DESCRIPTORS_PER_PAIR * 2).min(memory / MEMORY_PER_CONNECTION);
    usize::try_from(capacity).unwrap_or(usize::MAX)
}

impl Connections {
    /// There is room for `capacity` TCP connections, and for a quarter as many sources of datagrams.
    pub(crate) fn new(capacity: usize) -> Arc<Self> {
        let certificates = Arc::<CertificateStore>::default();
        let tls = tls::acceptor(Arc::clone(&certificates));
        let tls = tls.inspect_err(|error| tracing::error!(%error, "there is no https"));
        Arc::new(Self {
            open: AtomicUsize::new(0),
            clock: AtomicU64::new(0),
            evictions: AtomicU64::new(0),
            tables: [capacity, capacity / 4].map(|capacity| Mutex::new(FairTable::new(capacity))),
            is_leaving: watch::Sender::new(false),
            task_sockets: Arc::default(),
            proxy_senders: Mutex::default(),
            certificates,
            tls: tls.ok(),
        })
    }

    pub(crate) fn open(&self) -> usize {
        self.open.load(Ordering::Relaxed)
    }

    /// From now on each connection ends as soon as nothing is lost by it.
    pub(crate) fn leave(&self) {
        self.is_leaving.send_replace(true);
    }

    /// Never fails: a full table makes room.
    pub(crate) fn admit(self: &Arc<Self>, transport: Transport, client: IpAddr) -> ConnectionGuard {
        self.open.fetch_add(1, Ordering::Relaxed);
        let (client, id) = (client_key(client), self.clock.fetch_add(1, Ordering::Relaxed));
        let activity = Arc::new(Activity { last_used: AtomicU64::new(id), evicted: Notify::new() });
        let mut table = lock(&self.tables[transport as usize]);
        if let Some(loser) = table.insert(client, id, Arc::clone(&activity)) {
            let count = self.evictions.fetch_add(1, Ordering::Relaxed) + 1;
            if count.is_power_of_two() {
                let limit = table.capacity;
                tracing::warn!(client = %loser, ?transport, limit, count, "too many connections: closed one");
            }
        }
        ConnectionGuard(Arc::new(Open {
            connections: Arc::clone(self),
            transport,
            client,
            id,
            activity,
        }))
    }
}

/// Belongs to an open connection. The process does not end before the last of them.
#[derive(Debug, Clone)]
pub(crate) struct ConnectionGuard(Arc<Open>);

#[derive(Debug)]
struct Open {
    connections: Arc<Connections>,
    transport: Transport,
    client: IpAddr,
    id: u64,
    activity: Arc<Activity>,
}

impl ConnectionGuard {
    pub(crate) fn connections(&self) -> &Arc<Connections> {
        &self.0.connections
    }

    pub(crate) fn is_leaving(&self) -> bool {
        *self.0.connections.is_leaving.borrow()
    }

    /// The hosts that are published as `https`.
    pub(crate) fn certificates(&self) -> &CertificateStore {
        &self.0.connections.certificates
    }

    /// Ends when a newer gateway has taken over.
    pub(crate) async fn leaving(&self) {
        let mut is_leaving = self.0.connections.is_leaving.subscribe();
        // The sender lives as long as this guard.
        let _ = is_leaving.wait_for(|is_leaving| *is_leaving).await;
    }

    /// Notes that the connection is not idle.
    pub(crate) fn touch(&self) {
        let now = self.0.connections.clock.load(Ordering::Relaxed);
        self.0.activity.last_used.store(now, Ordering::Relaxed);
    }

    /// Runs `serving` until it ends, or the connection must make room for another.
    pub(crate) async fn until_evicted(&self, serving: impl Future<Output = ()>) {
        let evicted = &self.0.activity.evicted;
        tokio::select! {
            biased;
            () = serving => {}
            // A WebSocket is served by another task than the request that opened it.
            () = evicted.notified() => evicted.notify_one(),
        }
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        let table = &self.connections.tables[self.transport as usize];
        lock(table).change(self.client, |open| open.remove(&self.id));
        self.connections.open.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    async fn evicted(guards: &[ConnectionGuard]) -> Vec<usize> {
        let mut evicted = Vec::new();
        for (place, guard) in guards.iter().enumerate() {
            if timeout(Duration::ZERO, guard.until_evicted(pending())).await.is_ok() {
                evicted.push(place);
            }
        }
        evicted
    }

    #[tokio::test(start_paused = true)]
    async fn greediest_client_loses_its_idle_connections_first() {
        let connections = Connections::new(4);
        let admit = |client: &str| connections.admit(Transport::Tcp, client.parse().unwrap());
        let mut guards =
            Vec::from(["10.0.0.1", "2001:db8::1", "2001:db8::2", "2001:db8::3"].map(admit));
        guards[1].touch();
        guards.push(admit("10.0.0.2"));
        assert_eq!(evicted(&guards).await, [2]);
        guards.push(admit("10.0.0.3"));
        assert_eq!(evicted(&guards).await, [2, 3]);
        // Now each has one, and the oldest goes.
        guards.push(admit("10.0.0.4"));
        assert_eq!(evicted(&guards).await, [0, 2, 3]);
        let _flood =
            [1, 2, 3].map(|last| connections.admit(Transport::Udp, [9, 9, 9, last].into()));
        assert_eq!(evicted(&guards).await, [0, 2, 3], "datagrams push out no connection");
        guards.clear();
        let table = lock(&connections.tables[0]);
        assert_eq!((table.length, table.by_client.len(), table.ranking.len()), (0, 0, 0));
    }
}
