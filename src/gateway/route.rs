//! The routes of a listener while it runs: which one a request takes, and what it has done.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raptor_model::gateway::Protocol;
use raptor_sys::sync::lock;

use crate::table::RouteKey;
use crate::upstream::Upstream;

#[derive(Debug)]
pub(crate) struct ActiveRoute {
    pub(crate) key: RouteKey,
    pub(crate) upstream: Upstream,
    pub(crate) totals: Totals,
}

/// What a route has done.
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

/// Who connects to a listener.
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
}

impl Routes {
    pub(crate) fn new(protocol: Protocol, clients: Clients) -> Self {
        Self { clients, current: Mutex::new((protocol, Arc::new([]))) }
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
        *lock(&self.current) = (protocol, routes.into());
    }

    /// The only route of a TCP or UDP listener.
    pub(crate) fn only(&self) -> Option<Arc<ActiveRoute>> {
        self.all().first().cloned()
    }

    /// The route of a request: an exact host before `*.`, that before any host; then the longest path.
    /// `host` is in lower case, without a port.
    pub(crate) fn find(&self, host: &str, path: &str) -> Option<Arc<ActiveRoute>> {
        let routes = self.all();
        let fits = |route: &&Arc<ActiveRoute>| {
            is_host_covered(route.key.host.as_deref(), host)
                && is_path_covered(&route.key.path, path)
        };
        routes.iter().find(fits).cloned()
    }
}

fn is_host_covered(pattern: Option<&str>, host: &str) -> bool {
    match pattern {
        None => true,
        Some(pattern) => match pattern.strip_prefix("*.") {
            Some(parent) => host.split_once('.').is_some_and(|(_, rest)| rest == parent),
            None => host == pattern,
        },
    }
}

fn is_path_covered(prefix: &str, path: &str) -> bool {
    prefix == "/"
        || path
            .strip_prefix(prefix)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with(['/', '?']))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn routes(places: &[(&str, &str)]) -> Routes {
        let route = |(host, path): &(&str, &str)| {
            let host = Some((*host).to_owned()).filter(|host| !host.is_empty());
            let service = format!("{}{path}", host.as_deref().unwrap_or_default());
            let key = RouteKey { host, path: (*path).to_owned(), cluster: "x".into(), service };
            Arc::new(ActiveRoute { key, upstream: Upstream::default(), totals: Totals::default() })
        };
        let routes = Routes::new(Protocol::Http, Clients::Anybody);
        routes.set(Protocol::Http, places.iter().map(route).collect());
        routes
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
}
