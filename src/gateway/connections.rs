//! Tracks the gateway's open connections and limits their number.
//!
//! At the limit, the client with the most connections loses an idle one. A single client therefore
//! cannot lock the others out of a port.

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
use crate::http::FailedLogins;
use crate::tls::{self, CertificateTable};

/// The bytes of the host's memory that are budgeted for each connection. An HTTP connection uses
/// less than half of this.
const MEMORY_PER_CONNECTION: u64 = 64 * 1024;

/// The number of file descriptors that are budgeted for every two connections. Each connection
/// takes two, and the fifth is for UDP, listeners and idle backend connections.
const DESCRIPTORS_PER_PAIR: u64 = 5;

/// How many connections of a client are compared to find an idle one, as in Redis's approximated
/// LRU.
const SAMPLES: usize = 64;

/// Selects the table in which a connection is counted. UDP has a separate table, because forged
/// sources would otherwise evict every client that has two connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    Tcp,
    Udp,
}

/// The state that a connection shares with its entry in a [`FairTable`].
#[derive(Debug, Default)]
struct Activity {
    /// The value of [`Connections::clock`] when the connection was last used.
    last_used: AtomicU64,
    evicted: Notify,
}

/// A bounded set of connections that evicts from the client with the most connections.
#[derive(Debug)]
struct FairTable {
    capacity: usize,
    length: usize,
    /// The connections of each client, by their id.
    by_client: HashMap<IpAddr, BTreeMap<u64, Arc<Activity>>>,
    /// All clients, sorted so that the last one loses the next connection.
    ranking: BTreeSet<ClientRank>,
    /// The id from which the next samples are taken.
    cursor: u64,
}

/// A client's position in the eviction order: more connections rank higher, then an older
/// connection.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ClientRank {
    connections: usize,
    oldest_id: Reverse<u64>,
    client: IpAddr,
}

impl FairTable {
    fn new(capacity: usize) -> Self {
        Self { capacity, length: 0, by_client: HashMap::new(), ranking: BTreeSet::new(), cursor: 0 }
    }

    /// Adds a connection. If the table was full, returns the client that lost a connection to make
    /// space.
    fn insert(&mut self, client: IpAddr, id: u64, activity: Arc<Activity>) -> Option<IpAddr> {
        let loser = if self.length >= self.capacity { self.evict() } else { None };
        self.change(client, |open| open.insert(id, activity));
        loser
    }

    /// Closes one connection of the client that has the most, and returns that client. The least
    /// recently used connection in a sample is chosen.
    fn evict(&mut self) -> Option<IpAddr> {
        let greediest = self.ranking.last()?.client;
        let open = self.by_client.get(&greediest)?;
        let samples = open.range(self.cursor..).chain(open.range(..self.cursor)).take(SAMPLES);
        let samples = samples.inspect(|(id, _)| self.cursor = **id + 1);
        let (&id, _) =
            samples.min_by_key(|(_, activity)| activity.last_used.load(Ordering::Relaxed))?;
        self.change(greediest, |open| open.remove(&id))?.evicted.notify_one();
        Some(greediest)
    }

    /// Applies `change` to the connections of `client`, and keeps the ranking and the total up to
    /// date.
    fn change<T>(
        &mut self,
        client: IpAddr,
        change: impl FnOnce(&mut BTreeMap<u64, Arc<Activity>>) -> T,
    ) -> T {
        let rank = |open: &BTreeMap<u64, _>| {
            let oldest_id = Reverse(*open.keys().next()?);
            Some(ClientRank { connections: open.len(), oldest_id, client })
        };

        let open = self.by_client.entry(client).or_default();
        if let Some(before) = rank(open) {
            self.ranking.remove(&before);
        }

        self.length -= open.len();
        let result = change(open);
        self.length += open.len();

        match rank(open) {
            Some(rank) => {
                self.ranking.insert(rank);
            }
            None => {
                self.by_client.remove(&client);
            }
        }
        result
    }
}

/// The state that all connections share. It counts and limits them, and notifies them of a
/// handover.
pub(crate) struct Connections {
    open: AtomicUsize,
    /// A logical clock that counts the connections admitted so far. It orders their uses, and is
    /// cheaper to read than the time.
    clock: AtomicU64,
    evictions: AtomicU64,
    tables: [Mutex<FairTable>; 2],
    is_leaving: watch::Sender<bool>,
    pub(crate) task_sockets: Arc<TaskSockets>,
    /// The ports on which a PROXY protocol header is expected, each with an address range of the
    /// proxies that send it.
    pub(crate) proxy_senders: Mutex<Vec<(u16, AddressRange)>>,
    pub(crate) failed_logins: Mutex<FailedLogins>,
    pub(crate) certificates: Arc<CertificateTable>,
    /// The TLS acceptor. `None` if TLS could not be initialised.
    pub(crate) tls: Option<TlsAcceptor>,
}

impl fmt::Debug for Connections {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Connections").field("open", &self.open).finish_non_exhaustive()
    }
}

/// Returns how many connections the host's memory and the file descriptor limit allow.
pub(crate) fn host_connection_limit() -> usize {
    let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let memory = total_memory().unwrap_or(u64::MAX);
    let capacity = (descriptors / DESCRIPTORS_PER_PAIR * 2).min(memory / MEMORY_PER_CONNECTION);
    usize::try_from(capacity).unwrap_or(usize::MAX)
}

impl Connections {
    /// Creates tables for `capacity` TCP connections, and for a quarter as many UDP flows.
    pub(crate) fn new(capacity: usize) -> Arc<Self> {
        let certificates = Arc::<CertificateTable>::default();
        let tls = tls::acceptor(Arc::clone(&certificates));
        let tls = tls.inspect_err(
            |error| tracing::error!(%error, "cannot set up TLS, so HTTPS is unavailable"),
        );
        Arc::new(Self {
            open: AtomicUsize::new(0),
            clock: AtomicU64::new(0),
            evictions: AtomicU64::new(0),
            tables: [capacity, capacity / 4].map(|capacity| Mutex::new(FairTable::new(capacity))),
            is_leaving: watch::Sender::new(false),
            task_sockets: Arc::default(),
            proxy_senders: Mutex::default(),
            failed_logins: Mutex::default(),
            certificates,
            tls: tls.ok(),
        })
    }

    /// Returns the number of open TCP connections and UDP flows.
    pub(crate) fn open_count(&self) -> usize {
        self.open.load(Ordering::Relaxed)
    }

    /// Tells all connections to close as soon as that loses no data.
    pub(crate) fn begin_graceful_close(&self) {
        self.is_leaving.send_replace(true);
    }

    /// Registers a new connection. This never fails, because a full table evicts another
    /// connection.
    pub(crate) fn admit(self: &Arc<Self>, transport: Transport, client: IpAddr) -> ConnectionGuard {
        self.open.fetch_add(1, Ordering::Relaxed);
        let client = client_key(client);
        let id = self.clock.fetch_add(1, Ordering::Relaxed);
        let activity = Arc::new(Activity { last_used: AtomicU64::new(id), evicted: Notify::new() });

        let mut table = lock(&self.tables[transport as usize]);
        if let Some(loser) = table.insert(client, id, Arc::clone(&activity)) {
            let count = self.evictions.fetch_add(1, Ordering::Relaxed) + 1;
            if count.is_power_of_two() {
                let limit = table.capacity;
                tracing::warn!(client = %loser, ?transport, limit, count, "too many connections: closed one");
            }
        }

        ConnectionGuard(Arc::new(Registration {
            connections: Arc::clone(self),
            transport,
            client,
            id,
            activity,
        }))
    }
}

/// Keeps a connection registered until the last clone is dropped. After a handover, the process
/// exits only when no guard is left.
#[derive(Debug, Clone)]
pub(crate) struct ConnectionGuard(Arc<Registration>);

#[derive(Debug)]
struct Registration {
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

    /// Returns the certificates of the hostnames that are published with HTTPS.
    pub(crate) fn certificates(&self) -> &CertificateTable {
        &self.0.connections.certificates
    }

    /// Waits until this gateway has handed over to a successor.
    pub(crate) async fn wait_for_handover(&self) {
        let mut is_leaving = self.0.connections.is_leaving.subscribe();
        // The sender lives as long as this guard.
        let _ = is_leaving.wait_for(|is_leaving| *is_leaving).await;
    }

    /// Records that the connection is in use, which makes its eviction less likely.
    pub(crate) fn touch(&self) {
        let now = self.0.connections.clock.load(Ordering::Relaxed);
        self.0.activity.last_used.store(now, Ordering::Relaxed);
    }

    /// Runs `serving` until it finishes, or until the connection is evicted to make space for
    /// another.
    pub(crate) async fn until_evicted(&self, serving: impl Future<Output = ()>) {
        let evicted = &self.0.activity.evicted;
        tokio::select! {
            biased;
            () = serving => {}
            // Pass the notification on, because a WebSocket is served by a different task than the
            // request that opened it.
            () = evicted.notified() => evicted.notify_one(),
        }
    }
}

impl Drop for Registration {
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
        for (index, guard) in guards.iter().enumerate() {
            if timeout(Duration::ZERO, guard.until_evicted(pending())).await.is_ok() {
                evicted.push(index);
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
        // Now every client has one connection, so the oldest connection is evicted.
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
