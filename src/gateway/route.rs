//! Selects the route of a request, and load-balances among the route's backends.
//!
//! A connection goes to the backend with the fewest open connections, and a local task wins a tie
//! against another member. Requests are short, so their latency matters more: with other members
//! among the backends, a request goes to the lowest expected time, which is the number of open
//! requests times the usual response time ("peak EWMA"). Quick requests thus stay on this host
//! until it is busy, and slow requests spread over all members at once.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raptor_model::gateway::{DRAIN_TIMEOUT, ProtectedPath, Protocol};
use raptor_model::route_options::{AddressRange, RouteOptions};
use raptor_sys::sync::lock;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};

use crate::access_log::AccessLog;
use crate::http::path;
use crate::http::path::case_and_trim_variants;
use crate::picker::ActiveHashing;
use crate::table::RouteKey;
use crate::target::{
    BackendGuard, InFlight, Latency, RETRY_DELAY, Target, TargetState, TrafficKind,
};

/// A route that the gateway is currently serving.
#[derive(Debug)]
pub(crate) struct ActiveRoute {
    pub(crate) key: RouteKey,
    /// The [`case_and_trim_variants`] of the route's path, for detecting ambiguous request paths.
    pub(crate) folded_paths: [String; 3],
    /// The route's backends. A route that replaces this one inherits them, together with the
    /// connections that are waiting for a backend.
    pub(crate) upstream: Arc<Upstream>,
    pub(crate) totals: Totals,
    settings: Mutex<Arc<RouteSettings>>,
}

/// The settings of a route that can change while the route stays in place.
#[derive(Debug, Default)]
pub(crate) struct RouteSettings {
    /// The options that a request must satisfy. There are several sets while the members on this
    /// host disagree.
    pub(crate) options: BTreeSet<RouteOptions>,
    /// The task's paths that other routes protect.
    pub(crate) protected_paths: BTreeSet<ProtectedPath>,
    /// The access log. Only routes on which external clients enter the cluster have one.
    pub(crate) log: Option<Arc<AccessLog>>,
}

impl ActiveRoute {
    pub(crate) fn new(key: RouteKey, upstream: Arc<Upstream>) -> Self {
        let folded_paths = case_and_trim_variants(&key.path);
        Self { key, folded_paths, upstream, totals: Totals::default(), settings: Mutex::default() }
    }

    pub(crate) fn settings(&self) -> Arc<RouteSettings> {
        Arc::clone(&lock(&self.settings))
    }

    pub(crate) fn set_settings(&self, settings: RouteSettings) {
        *lock(&self.settings) = Arc::new(settings);
    }

    /// Returns whether the route applies to `host`, which must be in lower case and without a port.
    pub(crate) fn covers(&self, host: &str) -> bool {
        self.key.host.as_deref().is_none_or(|pattern| match pattern.strip_prefix("*.") {
            Some(parent) => host.split_once('.').is_some_and(|(_, rest)| rest == parent),
            None => host == pattern,
        })
    }
}

/// The traffic counters of one route.
#[derive(Debug, Default)]
pub(crate) struct Totals {
    requests: AtomicU64,
    errors: AtomicU64,
    microseconds: AtomicU64,
}

/// The values of a route's [`Totals`] at one time.
pub(crate) struct TotalsSnapshot {
    pub(crate) requests: u64,
    pub(crate) errors: u64,
    /// The sum of the times that the requests waited for their responses to begin.
    pub(crate) time: Duration,
}

impl Totals {
    /// Counts a request whose response began after `time`.
    pub(crate) fn record_request(&self, time: Duration, is_error: bool) {
        self.requests.fetch_add(1, Ordering::Relaxed);
        self.errors.fetch_add(u64::from(is_error), Ordering::Relaxed);
        let microseconds = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        self.microseconds.fetch_add(microseconds, Ordering::Relaxed);
    }

    pub(crate) fn read(&self) -> TotalsSnapshot {
        TotalsSnapshot {
            requests: self.requests.load(Ordering::Relaxed),
            errors: self.errors.load(Ordering::Relaxed),
            time: Duration::from_micros(self.microseconds.load(Ordering::Relaxed)),
        }
    }
}

/// The kind of clients that a listener serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientKind {
    /// Visitors of a published port.
    Anybody,
    /// Gateways of other members.
    Gateways,
    /// Containers of one network.
    Containers,
}

/// A listener's protocol and routes, which are always replaced together.
#[derive(Debug)]
struct RouteList {
    protocol: Protocol,
    /// The routes, sorted so that the first match is the most specific one.
    routes: Arc<[Arc<ActiveRoute>]>,
}

/// The routing configuration of one listener. It can be replaced while connections are open.
#[derive(Debug)]
pub(crate) struct Routes {
    clients: ClientKind,
    current: Mutex<RouteList>,
    trusted_proxies: Mutex<BTreeSet<AddressRange>>,
    changed: Notify,
}

impl Routes {
    pub(crate) fn new(protocol: Protocol, clients: ClientKind) -> Self {
        Self {
            clients,
            current: Mutex::new(RouteList { protocol, routes: Arc::new([]) }),
            trusted_proxies: Mutex::default(),
            changed: Notify::new(),
        }
    }

    pub(crate) fn set_trusted_proxies(&self, ranges: BTreeSet<AddressRange>) {
        *lock(&self.trusted_proxies) = ranges;
    }

    /// Returns whether `address` is a trusted proxy, whose forwarding headers are believed.
    /// Loopback is no exception, because every local user and every tunnel connects from there.
    pub(crate) fn is_trusted_proxy(&self, address: IpAddr) -> bool {
        lock(&self.trusted_proxies).iter().any(|range| range.contains(address))
    }

    pub(crate) fn client_kind(&self) -> ClientKind {
        self.clients
    }

    pub(crate) fn protocol(&self) -> Protocol {
        lock(&self.current).protocol
    }

    pub(crate) fn all(&self) -> Arc<[Arc<ActiveRoute>]> {
        Arc::clone(&lock(&self.current).routes)
    }

    pub(crate) fn set(&self, protocol: Protocol, mut routes: Vec<Arc<ActiveRoute>>) {
        routes.sort_by_key(|route| {
            let host = route.key.host.as_deref();
            let rank = host.map_or(2, |host| u8::from(host.starts_with("*.")));
            (rank, std::cmp::Reverse(route.key.path.len()))
        });

        let mut current = lock(&self.current);
        let is_same = current.protocol == protocol
            && current.routes.iter().map(Arc::as_ptr).eq(routes.iter().map(Arc::as_ptr));
        // A notification wakes every open connection, and most table updates change only other
        // ports.
        if !is_same {
            *current = RouteList { protocol, routes: routes.into() };
            drop(current);
            self.changed.notify_waiters();
        }
    }

    /// Returns the single route of a TCP or UDP listener, or `None` if it has been removed.
    pub(crate) fn single_route(&self) -> Option<Arc<ActiveRoute>> {
        self.all().first().cloned()
    }

    /// Returns whether `client` may connect to the address `dialed`. HTTP checks each route
    /// separately, so its clients are rejected here only if a firewall closes all routes to them.
    pub(crate) fn admits(&self, client: IpAddr, dialed: IpAddr) -> bool {
        let RouteList { protocol, routes } = &*lock(&self.current);
        if protocol.has_routes() {
            return routes.is_empty()
                || routes.iter().any(|route| !route.key.access.is_closed_to(client, dialed));
        }
        routes.iter().all(|route| route.key.access.admits(client, dialed))
    }

    /// Waits until `client` has been denied access to this TCP port for [`DRAIN_TIMEOUT`], after
    /// which the caller closes the connection. Docker does the same, because a change of ports
    /// replaces the container.
    pub(crate) async fn wait_until_closed_to(&self, client: IpAddr, dialed: IpAddr) {
        let is_open = || {
            self.protocol().has_routes()
                || self.single_route().is_some() && self.admits(client, dialed)
        };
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

    /// Finds the route of a request. An exact hostname beats a wildcard, which beats a route for
    /// any host. The longest path breaks ties.
    ///
    /// `host` must be in lower case and without a port, and `path` must have no dot segments.
    pub(crate) fn find(&self, host: &str, path: &str) -> Option<Arc<ActiveRoute>> {
        let routes = self.all();
        let fits = |route: &&Arc<ActiveRoute>| {
            route.covers(host) && path::strip_segment_prefix(&route.key.path, path).is_some()
        };
        routes.iter().find(fits).cloned()
    }
}

/// The maximum number of requests and connections that wait for a backend of one route.
const WAITING_MAX: usize = 1024;

/// How long a request or connection waits for a ready backend. A restart, or an update that stops
/// the old task first, takes less.
pub(crate) const BACKEND_WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a request may keep switching from a slow member to another backend. Without this limit,
/// it would never finish if all members were slow.
const FAILOVER_TIME: Duration = Duration::from_secs(3);

/// The assumed response time of a member without a recent measurement, in microseconds.
const MEMBER_LATENCY: u64 = 1000;

/// The error when no backend became ready in time, or too many requests are already waiting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("no task is ready")]
pub(crate) struct NoBackendReady;

/// A backend's position in the load-balancing order. The fields are compared in order, and the
/// lowest rank wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct BackendRank {
    is_suspect: bool,
    is_avoided: bool,
    expected_time: u64,
    /// Whether the backend is another member. If all else is equal, a local task wins, because it
    /// saves the trip over the mesh.
    is_member: bool,
}

/// The backends of one route, with the state of their load balancing.
#[derive(Debug)]
pub(crate) struct Upstream {
    targets: Mutex<Vec<Arc<Target>>>,
    hashing: Mutex<Option<Arc<ActiveHashing>>>,
    has_members: AtomicBool,
    /// The latency of the tasks on this host. They share one estimate, so that they take turns.
    latency: Latency,
    /// A round-robin counter that breaks ties between backends.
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
    /// Replaces the backends, and wakes the requests that are waiting for one.
    pub(crate) fn set_backends(&self, targets: Vec<Arc<Target>>) {
        let has_members = targets.iter().any(|target| target.is_remote_gateway());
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

    /// Returns whether any backend is the gateway of another member.
    pub(crate) fn has_remote_backend(&self) -> bool {
        self.has_members.load(Ordering::Relaxed)
    }

    /// Returns whether any backend is not draining, even if it refused a connection a moment ago.
    pub(crate) fn has_non_draining_backend(&self) -> bool {
        lock(&self.targets).iter().any(|target| !target.is_draining())
    }

    /// Returns whether a usable backend exists that is neither `target` nor on the same remote
    /// member.
    pub(crate) fn has_alternative_to(&self, target: &Target) -> bool {
        let now = Instant::now();
        lock(&self.targets).iter().any(|other| {
            matches!(other.state(now), TargetState::Healthy | TargetState::Recovering)
                && !other.shares_member_with(target)
        })
    }

    /// Records how long a successful response from `target` took to begin.
    pub(crate) fn record_latency(&self, target: &Target, now: Instant, time: Duration) {
        let latency = if target.is_remote_gateway() { &target.latency } else { &self.latency };
        latency.add(now, time);
    }

    /// Chooses the least busy backend, and counts one more request or connection for it. Equally
    /// busy backends take turns.
    ///
    /// `avoid` is chosen only if all other backends are suspect, and a suspect backend is the last
    /// resort.
    pub(crate) fn claim(
        &self,
        kind: TrafficKind,
        avoid: Option<&Arc<Target>>,
    ) -> Option<BackendGuard> {
        let targets = lock(&self.targets);
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        let now = Instant::now();
        let by_time = kind == TrafficKind::Request && self.has_remote_backend();
        let own_latency = if by_time { self.latency.get(now).unwrap_or(1) } else { 1 };
        let mut best: Option<(BackendRank, &Arc<Target>, TargetState)> = None;
        let mut usable = 0;

        for offset in 0..targets.len() {
            let target = &targets[turn.wrapping_add(offset) % targets.len()];
            let state = target.state(now);
            if matches!(state, TargetState::Draining | TargetState::Failed) {
                continue;
            }
            let is_suspect = state == TargetState::Suspect;
            usable += u32::from(!is_suspect);
            let InFlight { requests, connections } = target.in_flight();
            let latency = if by_time && target.is_remote_gateway() {
                target.latency.get(now).unwrap_or(MEMBER_LATENCY)
            } else {
                own_latency
            };
            let expected_time = (requests + connections + 1).saturating_mul(latency);
            let is_avoided = avoid.is_some_and(|avoid| Arc::ptr_eq(avoid, target));
            let rank = BackendRank {
                is_suspect,
                is_avoided,
                expected_time,
                is_member: target.is_remote_gateway(),
            };
            if best.is_none_or(|(least, ..)| rank < least) {
                best = Some((rank, target, state));
            }
        }

        let (_, target, state) = best?;
        if state != TargetState::Healthy {
            target.begin_trial();
        }
        let has_others = usable > u32::from(state != TargetState::Suspect);
        BackendGuard::new(target, kind, has_others)
    }

    /// Like [`Upstream::claim`], but waits until a backend is ready. Fails at the deadline, or if
    /// too many requests are already waiting.
    pub(crate) async fn wait_and_claim(
        &self,
        kind: TrafficKind,
        avoid: Option<&Arc<Target>>,
        deadline: Instant,
    ) -> Result<BackendGuard, NoBackendReady> {
        if let Some(mut backend_guard) = self.claim(kind, avoid) {
            if deadline + FAILOVER_TIME < Instant::now() + BACKEND_WAIT_TIMEOUT {
                backend_guard.use_long_timeout();
            }
            return Ok(backend_guard);
        }

        let _slot = QueueSlot::take(&self.waiting).ok_or(NoBackendReady)?;
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            if let Some(backend_guard) = self.claim(kind, avoid) {
                return Ok(backend_guard);
            }
            let now = Instant::now();
            if now >= deadline {
                return Err(NoBackendReady);
            }
            // Poll, because there is no notification when a failed backend may be tried again.
            let until = if self.has_non_draining_backend() {
                deadline.min(now + RETRY_DELAY)
            } else {
                deadline
            };
            let _ = timeout_at(until, changed).await;
        }
    }
}

/// A slot in the queue of requests that wait for a backend. Dropping it frees the slot.
struct QueueSlot<'a>(&'a AtomicUsize);

impl<'a> QueueSlot<'a> {
    fn take(waiting: &'a AtomicUsize) -> Option<Self> {
        // The slot exists before the check, so that dropping it undoes the increment.
        let slot = Self(waiting);
        if waiting.fetch_add(1, Ordering::Relaxed) < WAITING_MAX { Some(slot) } else { None }
    }
}

impl Drop for QueueSlot<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::exposure::{RouteAccess, Scope};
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
                access: RouteAccess::default(),
            };
            Arc::new(ActiveRoute::new(key, Arc::default()))
        };
        let routes = Routes::new(Protocol::Http, ClientKind::Anybody);
        routes.set(Protocol::Http, places.iter().map(route).collect());
        routes
    }

    #[tokio::test(start_paused = true)]
    async fn connection_ends_when_its_port_is_closed_to_the_client_or_removed() {
        let client = [93, 184, 216, 34].into();
        let dialed = [10, 0, 0, 1].into();
        let with_scope = |scope| {
            let mut key = routes(&[("", "/")]).single_route().unwrap().key.clone();
            key.access.scope = scope;
            vec![Arc::new(ActiveRoute::new(key, Arc::default()))]
        };
        let cases = [
            (with_scope(Scope::Public), false),
            (with_scope(Scope::Mesh), true),
            (Vec::new(), true),
        ];
        for (next, ends) in cases {
            let routes = Routes::new(Protocol::Tcp, ClientKind::Anybody);
            routes.set(Protocol::Tcp, with_scope(Scope::Public));
            let mut closed = std::pin::pin!(routes.wait_until_closed_to(client, dialed));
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
        upstream.set_backends(targets.clone());
        (upstream, targets)
    }

    fn task(backend_guard: &BackendGuard) -> String {
        backend_guard.target().task.clone()
    }

    #[tokio::test(start_paused = true)]
    async fn requests_go_to_the_backend_with_the_fewest() {
        let (upstream, _targets) = upstream(3);
        let mut backend_guards: Vec<_> =
            (0..3).map(|_| upstream.claim(TrafficKind::Request, None).unwrap()).collect();
        let mut tasks: Vec<_> = backend_guards.iter().map(task).collect();
        tasks.sort();
        assert_eq!(tasks, ["1", "2", "3"]);
        for _ in 0..4 {
            let free = task(&backend_guards.remove(0));
            backend_guards.push(upstream.claim(TrafficKind::Request, None).unwrap());
            assert_eq!(task(&backend_guards[2]), free);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn draining_backend_gets_nothing_new_and_is_counted_until_its_last_request_ends() {
        let (upstream, targets) = upstream(2);
        let backend_guards: Vec<_> =
            (0..2).map(|_| upstream.claim(TrafficKind::Request, None).unwrap()).collect();
        targets[0].set_draining(true);
        for _ in 0..5 {
            assert_eq!(task(&upstream.claim(TrafficKind::Request, None).unwrap()), "2");
        }
        assert_eq!(targets[0].in_flight(), InFlight { requests: 1, connections: 0 });
        drop(backend_guards);
        assert_eq!(targets[0].in_flight(), InFlight { requests: 0, connections: 0 });
    }

    #[tokio::test(start_paused = true)]
    async fn backend_that_refused_is_skipped_for_a_second_unless_it_is_the_only_one() {
        let (upstream, targets) = upstream(2);
        targets[0].mark_failed();
        tokio::time::advance(RETRY_DELAY).await;
        for _ in 0..4 {
            assert_eq!(task(&upstream.claim(TrafficKind::Request, None).unwrap()), "2");
        }
        targets[1].set_draining(true);
        assert_eq!(task(&upstream.claim(TrafficKind::Request, None).unwrap()), "1");
        targets[0].mark_failed();
        assert!(upstream.claim(TrafficKind::Request, None).is_none());
        let deadline = Instant::now() + BACKEND_WAIT_TIMEOUT;
        assert!(upstream.wait_and_claim(TrafficKind::Request, None, deadline).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn requests_wait_for_a_backend_until_the_deadline() {
        let (upstream, targets) = upstream(1);
        targets[0].set_draining(true);
        let deadline = Instant::now() + BACKEND_WAIT_TIMEOUT;
        assert!(upstream.wait_and_claim(TrafficKind::Request, None, deadline).await.is_err());
        assert!(Instant::now() >= deadline);

        let upstream = Arc::new(upstream);
        let waiter = Arc::clone(&upstream);
        let deadline = Instant::now() + BACKEND_WAIT_TIMEOUT;
        let waiting = tokio::spawn(async move {
            waiter.wait_and_claim(TrafficKind::Request, None, deadline).await
        });
        tokio::time::advance(Duration::from_secs(1)).await;
        let next = target("next".to_owned(), 9);
        upstream.set_backends(vec![next]);
        assert_eq!(task(&waiting.await.unwrap().unwrap()), "next");
        assert!(Instant::now() < deadline);
    }
}
