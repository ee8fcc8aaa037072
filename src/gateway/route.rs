//! The routes of a listener while it runs: which one a request takes, and which of its backends.
//!
//! Connections go where the fewest are open, and to a task of this machine rather than to another member with
//! equally many. Requests are short, so that their time matters more: among members the choice goes by the
//! expected time, which is the open requests times the usual time of an answer ("peak EWMA"). Quick requests
//! thus stay on this machine until it is busy, and slow ones spread over all members at once.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raptor_model::gateway::{DRAIN_TIMEOUT, Protocol};
use raptor_model::route_options::{AddressRange, RouteOptions};
use raptor_sys::sync::lock;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};

use crate::access_log::AccessLog;
use crate::http::path;
use crate::http::path::foldings;
use crate::picker::ActiveHashing;
use crate::table::RouteKey;
use crate::target::{Latency, Lease, LeaseKind, RETRY_DELAY, Target, TargetState};

#[derive(Debug)]
pub(crate) struct ActiveRoute {
    pub(crate) key: RouteKey,
    /// The [`foldings`] of its path.
    pub(crate) folded_paths: [String; 3],
    /// It passes to the route that takes this one's place, with the connections that wait in it.
    pub(crate) upstream: Arc<Upstream>,
    pub(crate) totals: Totals,
    settings: Mutex<Arc<RouteSettings>>,
}

#[derive(Debug, Default)]
pub(crate) struct RouteSettings {
    /// More than one while the members of this computer disagree.
    pub(crate) options: BTreeSet<RouteOptions>,
    /// Only where visitors enter.
    pub(crate) log: Option<Arc<AccessLog>>,
}

impl ActiveRoute {
    pub(crate) fn new(key: RouteKey, upstream: Arc<Upstream>) -> Self {
        let folded_paths = foldings(&key.path);
        Self { key, folded_paths, upstream, totals: Totals::default(), settings: Mutex::default() }
    }

    pub(crate) fn settings(&self) -> Arc<RouteSettings> {
        Arc::clone(&lock(&self.settings))
    }

    pub(crate) fn set_settings(&self, settings: RouteSettings) {
        *lock(&self.settings) = Arc::new(settings);
    }

    /// `host` is in lower case, without a port.
    pub(crate) fn covers(&self, host: &str) -> bool {
        self.key.host.as_deref().is_none_or(|pattern| match pattern.strip_prefix("*.") {
            Some(parent) => host.split_once('.').is_some_and(|(_, rest)| rest == parent),
            None => host == pattern,
        })
    }
}

#[derive(Debug, Default)]
pub(crate) struct Totals {
    requests: AtomicU64,
    errors: AtomicU64,
    microseconds: AtomicU64,
}

impl Totals {
    /// Counts a request that took this long until its answer began.
    pub(crate) fn add(&self, time: Duration, is_error: bool) {
        self.requests.fetch_add(1, Ordering::Relaxed);
        self.errors.fetch_add(u64::from(is_error), Ordering::Relaxed);
        let microseconds = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        self.microseconds.fetch_add(microseconds, Ordering::Relaxed);
    }

    /// Requests, errors, and their time.
    pub(crate) fn read(&self) -> (u64, u64, Duration) {
        (
            self.requests.load(Ordering::Relaxed),
            self.errors.load(Ordering::Relaxed),
            Duration::from_micros(self.microseconds.load(Ordering::Relaxed)),
        )
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Clients {
    Anybody,
    /// Gateways of other members.
    Gateways,
    /// Containers of one network.
    Containers,
}

/// What a listener does with new connections. It changes while they are open.
#[derive(Debug)]
pub(crate) struct Routes {
    clients: Clients,
    current: Mutex<(Protocol, Arc<[Arc<ActiveRoute>]>)>,
    trusted_proxies: Mutex<BTreeSet<AddressRange>>,
    changed: Notify,
}

impl Routes {
    pub(crate) fn new(protocol: Protocol, clients: Clients) -> Self {
        Self {
            clients,
            current: Mutex::new((protocol, Arc::new([]))),
            trusted_proxies: Mutex::default(),
            changed: Notify::new(),
        }
    }

    pub(crate) fn set_trusted_proxies(&self, ranges: BTreeSet<AddressRange>) {
        *lock(&self.trusted_proxies) = ranges;
    }

    /// Whether a client may say whom it forwards for. A web server or a tunnel of this machine may be in
    /// front of the gateway.
    pub(crate) fn is_trusted(&self, address: IpAddr) -> bool {
        address.is_loopback() || lock(&self.trusted_proxies).iter().any(|it| it.contains(address))
    }

    pub(crate) fn clients(&self) -> Clients {
        self.clients
    }

    pub(crate) fn protocol(&self) -> Protocol {
        lock(&self.current).0
    }

    pub(crate) fn all(&self) -> Arc<[Arc<ActiveRoute>]> {
        Arc::clone(&lock(&self.current).1)
    }

    pub(crate) fn set(&self, protocol: Protocol, mut routes: Vec<Arc<ActiveRoute>>) {
        routes.sort_by_key(|route| {
            let host = route.key.host.as_deref();
            let rank = host.map_or(2, |host| u8::from(host.starts_with("*.")));
            (rank, std::cmp::Reverse(route.key.path.len()))
        });
        let mut current = lock(&self.current);
        let is_same = current.0 == protocol
            && current.1.iter().map(Arc::as_ptr).eq(routes.iter().map(Arc::as_ptr));
        // Every open connection waits for this, and most tables change only other ports.
        if !is_same {
            *current = (protocol, routes.into());
            drop(current);
            self.changed.notify_waiters();
        }
    }

    /// The only route of a TCP or UDP listener.
    pub(crate) fn only(&self) -> Option<Arc<ActiveRoute>> {
        self.all().first().cloned()
    }

    /// False if this is a TCP or UDP listener that is closed to the client. HTTP has a check for each route.
    pub(crate) fn admits(&self, client: IpAddr, dialed: IpAddr) -> bool {
        let (protocol, routes) = &*lock(&self.current);
        protocol.has_routes() || routes.iter().all(|route| route.key.access.admits(client, dialed))
    }

    /// Ends when a plain port has been closed to the client for [`DRAIN_TIMEOUT`]. Under Docker such a change
    /// replaces the container, and so ends its connections.
    pub(crate) async fn closed_to(&self, client: IpAddr, dialed: IpAddr) {
        let is_open =
            || self.protocol().has_routes() || self.only().is_some() && self.admits(client, dialed);
        loop {
            let changed = self.changed.notified();
            if !is_open() {
                Box::pin(sleep(DRAIN_TIMEOUT)).await;
                if !is_open() {
                    return;
                }
            }
            changed.await;
        }
    }

    /// The route of a request: an exact host before `*.`, that before any host; then the longest path.
    /// `host` is in lower case, without a port, and `path` has no dot segments.
    pub(crate) fn find(&self, host: &str, path: &str) -> Option<Arc<ActiveRoute>> {
        let routes = self.all();
        let fits = |route: &&Arc<ActiveRoute>| {
            route.covers(host) && path::after(&route.key.path, path).is_some()
        };
        routes.iter().find(fits).cloned()
    }
}

/// Limit of requests and connections that wait for a backend of one route.
const WAITING_MAX: usize = 1024;

/// How long they wait. An update that stops the old task first, or a restart, takes less.
pub(crate) const WAITING_TIME: Duration = Duration::from_secs(10);

/// How long slow members are given up for others. If all are slow, that would never end.
const HURRY_TIME: Duration = Duration::from_secs(3);

/// What an answer of another member is thought to take before the first one, in microseconds.
const MEMBER_LATENCY: u64 = 1000;

/// No backend became ready in time, or too many wait already.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("no task is ready")]
pub(crate) struct NoneReady;

#[derive(Debug)]
pub(crate) struct Upstream {
    targets: Mutex<Vec<Arc<Target>>>,
    hashing: Mutex<Option<Arc<ActiveHashing>>>,
    has_members: AtomicBool,
    /// The latency of this machine's tasks. They share one, so that they take turns.
    latency: Latency,
    turn: AtomicUsize,
    changed: Notify,
    waiting: AtomicUsize,
}

impl Default for Upstream {
    fn default() -> Self {
        Self {
            targets: Mutex::default(),
            hashing: Mutex::default(),
            has_members: AtomicBool::new(false),
            latency: Latency::unknown(),
            turn: AtomicUsize::new(0),
            changed: Notify::new(),
            waiting: AtomicUsize::new(0),
        }
    }
}

impl Upstream {
    /// Replaces the backends and wakes up who waits for one.
    pub(crate) fn set(&self, targets: Vec<Arc<Target>>) {
        let has_members = targets.iter().any(|target| target.is_member());
        *lock(&self.targets) = targets;
        self.has_members.store(has_members, Ordering::Relaxed);
        self.changed.notify_waiters();
    }

    pub(crate) fn set_hashing(&self, hashing: Option<ActiveHashing>) {
        *lock(&self.hashing) = hashing.map(Arc::new);
    }

    pub(crate) fn hashing(&self) -> Option<Arc<ActiveHashing>> {
        lock(&self.hashing).clone()
    }

    pub(crate) fn has_members(&self) -> bool {
        self.has_members.load(Ordering::Relaxed)
    }

    /// Whether there is a backend that does not drain. It may have refused a connection a moment ago.
    pub(crate) fn has_ready(&self) -> bool {
        lock(&self.targets).iter().any(|target| !target.is_draining())
    }

    /// Whether a backend other than `target` takes requests, and is not on its member.
    pub(crate) fn has_other(&self, target: &Target) -> bool {
        let now = Instant::now();
        lock(&self.targets).iter().any(|other| {
            matches!(other.state(now), TargetState::Healthy | TargetState::Recovering)
                && !other.is_beside(target)
        })
    }

    /// Notes how long a successful answer took to begin.
    pub(crate) fn record_latency(&self, target: &Target, now: Instant, time: Duration) {
        let latency = if target.is_member() { &target.latency } else { &self.latency };
        latency.add(now, time);
    }

    /// Claims the least busy backend; those that are equally busy take turns. A suspect one is the last
    /// resort, and `avoid` the one before.
    pub(crate) fn claim(&self, kind: LeaseKind, avoid: Option<&Arc<Target>>) -> Option<Lease> {
        let targets = lock(&self.targets);
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        let now = Instant::now();
        let by_time = kind == LeaseKind::Request && self.has_members();
        let own_latency = if by_time { self.latency.get(now).unwrap_or(1) } else { 1 };
        let (mut best, mut usable) = (None, 0);
        for offset in 0..targets.len() {
            let target = &targets[turn.wrapping_add(offset) % targets.len()];
            let state = target.state(now);
            if matches!(state, TargetState::Draining | TargetState::Failed) {
                continue;
            }
            let is_suspect = state == TargetState::Suspect;
            usable += u32::from(!is_suspect);
            let (requests, connections) = target.open();
            let latency = if by_time && target.is_member() {
                target.latency.get(now).unwrap_or(MEMBER_LATENCY)
            } else {
                own_latency
            };
            let expected_time = (requests + connections + 1).saturating_mul(latency);
            let is_avoided = avoid.is_some_and(|avoid| Arc::ptr_eq(avoid, target));
            // The lowest wins. At equal times a task of this machine saves the way over the mesh.
            let rank = (is_suspect, is_avoided, expected_time, target.is_member());
            if best.as_ref().is_none_or(|(least, _)| rank < *least) {
                best = Some((rank, (target, state)));
            }
        }
        let (_, (target, state)) = best?;
        if state != TargetState::Healthy {
            target.begin_trial();
        }
        let has_others = usable > u32::from(state != TargetState::Suspect);
        Lease::new(target, kind, has_others)
    }

    /// Like [`Upstream::claim`], but waits until a backend is ready. Fails at the deadline, or when too many
    /// wait.
    pub(crate) async fn wait(
        &self,
        kind: LeaseKind,
        avoid: Option<&Arc<Target>>,
        deadline: Instant,
    ) -> Result<Lease, NoneReady> {
        if let Some(mut lease) = self.claim(kind, avoid) {
            if deadline + HURRY_TIME < Instant::now() + WAITING_TIME {
                lease.be_patient();
            }
            return Ok(lease);
        }
        let _slot = QueueSlot::take(&self.waiting).ok_or(NoneReady)?;
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            if let Some(lease) = self.claim(kind, avoid) {
                return Ok(lease);
            }
            let now = Instant::now();
            if now >= deadline {
                return Err(NoneReady);
            }
            // Nothing wakes us when a failed backend may be tried again.
            let until = if self.has_ready() { deadline.min(now + RETRY_DELAY) } else { deadline };
            let _ = timeout_at(until, changed).await;
        }
    }
}

/// A place among those who wait.
struct QueueSlot<'a>(&'a AtomicUsize);

impl<'a> QueueSlot<'a> {
    fn take(waiting: &'a AtomicUsize) -> Option<Self> {
        let slot = Self(waiting);
        (waiting.fetch_add(1, Ordering::Relaxed) < WAITING_MAX).then_some(slot)
    }
}

impl Drop for QueueSlot<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::exposure::{Access, Scope};
    use raptor_model::gateway::BackendAddress;

    use super::*;
    use crate::target::Dialer;

    fn routes(places: &[(&str, &str)]) -> Routes {
        let route = |(host, path): &(&str, &str)| {
            let host = Some((*host).to_owned()).filter(|host| !host.is_empty());
            let service = format!("{}{path}", host.as_deref().unwrap_or_default());
            let key = RouteKey {
                host,
                path: (*path).to_owned(),
                cluster: "x".into(),
                service,
                access: Access::default(),
            };
            Arc::new(ActiveRoute::new(key, Arc::default()))
        };
        let routes = Routes::new(Protocol::Http, Clients::Anybody);
        routes.set(Protocol::Http, places.iter().map(route).collect());
        routes
    }

    #[tokio::test(start_paused = true)]
    async fn connection_ends_when_its_port_is_closed_to_the_client_or_removed() {
        let (client, dialed) = ([93, 184, 216, 34].into(), [10, 0, 0, 1].into());
        let with_scope = |scope| {
            let mut key = routes(&[("", "/")]).only().unwrap().key.clone();
            key.access.scope = scope;
            vec![Arc::new(ActiveRoute::new(key, Arc::default()))]
        };
        let cases = [
            (with_scope(Scope::Public), false),
            (with_scope(Scope::Mesh), true),
            (Vec::new(), true),
        ];
        for (next, ends) in cases {
            let routes = Routes::new(Protocol::Tcp, Clients::Anybody);
            routes.set(Protocol::Tcp, with_scope(Scope::Public));
            let mut closed = std::pin::pin!(routes.closed_to(client, dialed));
            assert!(timeout_at(Instant::now() + DRAIN_TIMEOUT * 2, &mut closed).await.is_err());
            routes.set(Protocol::Tcp, next);
            assert_eq!(timeout_at(Instant::now() + DRAIN_TIMEOUT * 2, closed).await.is_ok(), ends);
        }
    }

    #[test]
    fn request_takes_the_route_that_fits_best() {
        let routes =
            routes(&[("", "/"), ("", "/api"), ("a.b", "/"), ("a.b", "/api/v2"), ("*.b", "/")]);
        let find = |host, path| routes.find(host, path).unwrap().key.service.clone();
        assert_eq!(find("x", "/"), "/");
        assert_eq!(find("x", "/api"), "/api");
        assert_eq!(find("x", "/api/1"), "/api");
        assert_eq!(find("x", "/apis"), "/");
        assert_eq!(find("a.b", "/api"), "a.b/");
        assert_eq!(find("a.b", "/api/v2/x"), "a.b/api/v2");
        assert_eq!(find("c.b", "/api"), "*.b/");
        assert_eq!(find("d.c.b", "/"), "/");
        assert_eq!(find("b", "/"), "/");
    }

    #[test]
    fn request_for_an_unknown_host_has_no_route() {
        assert!(routes(&[("a.b", "/"), ("c", "/x")]).find("c", "/y").is_none());
    }

    fn target(name: String, port: u16) -> Arc<Target> {
        let address = ([127, 0, 0, 1], port).into();
        let dialer = Dialer::Task(Arc::default(), address);
        Arc::new(Target::new(name, BackendAddress::Task(address), dialer))
    }

    fn upstream(count: u16) -> (Upstream, Vec<Arc<Target>>) {
        let targets: Vec<_> = (1..=count).map(|port| target(port.to_string(), port)).collect();
        let upstream = Upstream::default();
        upstream.set(targets.clone());
        (upstream, targets)
    }

    fn task(lease: &Lease) -> String {
        lease.target().task.clone()
    }

    #[tokio::test(start_paused = true)]
    async fn requests_go_to_the_backend_with_the_fewest() {
        let (upstream, _targets) = upstream(3);
        let mut leases: Vec<_> =
            (0..3).map(|_| upstream.claim(LeaseKind::Request, None).unwrap()).collect();
        let mut tasks: Vec<_> = leases.iter().map(task).collect();
        tasks.sort();
        assert_eq!(tasks, ["1", "2", "3"]);
        for _ in 0..4 {
            let free = task(&leases.remove(0));
            leases.push(upstream.claim(LeaseKind::Request, None).unwrap());
            assert_eq!(task(&leases[2]), free);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn draining_backend_gets_nothing_new_and_is_counted_until_its_last_request_ends() {
        let (upstream, targets) = upstream(2);
        let leases: Vec<_> =
            (0..2).map(|_| upstream.claim(LeaseKind::Request, None).unwrap()).collect();
        targets[0].set_draining(true);
        for _ in 0..5 {
            assert_eq!(task(&upstream.claim(LeaseKind::Request, None).unwrap()), "2");
        }
        assert_eq!(targets[0].open(), (1, 0));
        drop(leases);
        assert_eq!(targets[0].open(), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn backend_that_refused_is_skipped_for_a_second_unless_it_is_the_only_one() {
        let (upstream, targets) = upstream(2);
        targets[0].mark_failed();
        tokio::time::advance(RETRY_DELAY).await;
        for _ in 0..4 {
            assert_eq!(task(&upstream.claim(LeaseKind::Request, None).unwrap()), "2");
        }
        targets[1].set_draining(true);
        assert_eq!(task(&upstream.claim(LeaseKind::Request, None).unwrap()), "1");
        targets[0].mark_failed();
        assert!(upstream.claim(LeaseKind::Request, None).is_none());
        let deadline = Instant::now() + WAITING_TIME;
        assert!(upstream.wait(LeaseKind::Request, None, deadline).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn requests_wait_for_a_backend_until_the_deadline() {
        let (upstream, targets) = upstream(1);
        targets[0].set_draining(true);
        let deadline = Instant::now() + WAITING_TIME;
        assert!(upstream.wait(LeaseKind::Request, None, deadline).await.is_err());
        assert!(Instant::now() >= deadline);

        let upstream = Arc::new(upstream);
        let waiter = Arc::clone(&upstream);
        let deadline = Instant::now() + WAITING_TIME;
        let waiting =
            tokio::spawn(async move { waiter.wait(LeaseKind::Request, None, deadline).await });
        tokio::time::advance(Duration::from_secs(1)).await;
        let next = target("next".to_owned(), 9);
        upstream.set(vec![next]);
        assert_eq!(task(&waiting.await.unwrap().unwrap()), "next");
        assert!(Instant::now() < deadline);
    }
}
