//! Checks that the URLs of routes lead to a gateway, on a member whose gateway does not have port 80
//! or 443. Another web server may have that port, and it may or may not forward the requests.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use raptor_model::exposure::Scope;
use raptor_model::gateway::{
    HTTP_PORT, HTTPS_PORT, Listener, ListenerError, ListenerReport, PROBE_HEADER, Protocol,
    UrlCheck,
};
use raptor_sys::http::crypto_provider;
use reqwest::header::{HeaderMap, LOCATION};
use reqwest::redirect::Policy;
use reqwest::{Client, Method, StatusCode};
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use crate::ingress::gateway::PublishOutcome;

/// The timeout of each lookup, connection and request.
const STEP_TIMEOUT: Duration = Duration::from_secs(3);

/// The delay before the second check. It doubles up to [`RECHECK_DELAY_MAX`], because a proxy may
/// need a moment to learn of a new host name.
const RECHECK_DELAY_MIN: Duration = Duration::from_millis(500);
const RECHECK_DELAY_MAX: Duration = Duration::from_secs(15);

/// The delay before the next check if all URLs have passed.
const PASSED_RECHECK_DELAY: Duration = Duration::from_secs(60);

const CONCURRENT_CHECKS_MAX: usize = 8;
const ADDRESSES_MAX: usize = 8;

/// The URL of a route that visitors reach on port 80 or 443.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct RouteUrl {
    scheme: &'static str,
    host: String,
    port: u16,
    path: String,
    /// Whether the gateway listens on another port instead. Otherwise it does not listen at all.
    is_moved: bool,
}

/// How to find out whether the URL of a listener leads to a gateway.
#[derive(Debug, PartialEq, Eq)]
enum CheckPlan {
    Known(UrlCheck),
    Visit(RouteUrl),
}

fn plan_check(listener: &Listener, report: &ListenerReport) -> CheckPlan {
    let (scheme, port) = match (listener.protocol, listener.port) {
        (Protocol::Http, Some(HTTP_PORT)) => ("http", HTTP_PORT),
        (Protocol::Https, Some(HTTPS_PORT)) => ("https", HTTPS_PORT),
        _ => return CheckPlan::Known(UrlCheck::Passed),
    };
    let is_on_host = listener.network.is_none() && !listener.is_internal;
    let is_moved = report.address.is_some_and(|address| address.port() != port);
    let is_taken = matches!(report.error, Some(ListenerError::Taken { .. }));
    if !is_on_host || !(is_moved || is_taken) {
        return CheckPlan::Known(UrlCheck::Passed);
    }
    let Some(route) = listener.routes.first() else { return CheckPlan::Known(UrlCheck::Passed) };

    match &route.host {
        Some(host) if route.access.scope != Scope::Loopback => CheckPlan::Visit(RouteUrl {
            scheme,
            // Any name can stand for a wildcard.
            host: host.replace('*', PROBE_HEADER),
            port,
            path: route.path.clone(),
            is_moved,
        }),
        _ => CheckPlan::Known(UrlCheck::Unchecked),
    }
}

/// What a request for a URL has reached at one address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reached {
    Gateway,
    OtherServer,
    ClosedPort,
    /// A server has accepted the connection, and has not responded in time.
    SilentServer,
    /// The address is unreachable, or a proxy wants a login first.
    Unknown,
}

/// A request to one of the addresses that a host name resolves to.
#[derive(Debug, Clone, Copy)]
struct Visit {
    reached: Reached,
    is_own_address: bool,
}

/// Decides from the `visits` to the addresses of a URL's host name, and from what the URL reaches
/// on `loopback`.
///
/// A foreign address alone proves nothing. It may belong to a router that forwards the port only
/// for clients on the internet.
fn judge(visits: &[Visit], loopback: Reached) -> UrlCheck {
    let any = |reached| visits.iter().any(|visit| visit.reached == reached);
    let any_own =
        |reached| visits.iter().any(|visit| visit.is_own_address && visit.reached == reached);

    if any_own(Reached::OtherServer) {
        return UrlCheck::Failed;
    }
    if any(Reached::Gateway) {
        return UrlCheck::Passed;
    }
    let is_held_here = loopback == Reached::OtherServer;
    if any_own(Reached::ClosedPort)
        || (is_held_here && (visits.is_empty() || any(Reached::OtherServer)))
    {
        return UrlCheck::Failed;
    }
    // A silent server may only be busy. A router may forward a port that is closed here.
    let is_unclear_here = matches!(loopback, Reached::ClosedPort | Reached::SilentServer);
    if any(Reached::SilentServer) || (visits.is_empty() && is_unclear_here) {
        return UrlCheck::Unchecked;
    }
    UrlCheck::Passed
}

impl RouteUrl {
    fn origin(&self) -> String {
        format!("{}://{}", self.scheme, self.host)
    }

    fn classify(&self, status: StatusCode, headers: &HeaderMap) -> Reached {
        if headers.get(PROBE_HEADER).is_some_and(|origin| *origin == self.origin()) {
            return Reached::Gateway;
        }

        // A redirect to HTTPS, or to a login page that sends the visitor back, names the host.
        let location = headers.get(LOCATION).and_then(|location| location.to_str().ok());
        let may_return = location.is_some_and(|location| location.contains(&self.host));
        let is_guarded = matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
        if may_return || is_guarded { Reached::Unknown } else { Reached::OtherServer }
    }

    async fn check(&self) -> UrlCheck {
        let lookup = timeout(STEP_TIMEOUT, lookup_host((self.host.as_str(), self.port))).await;
        let addresses = lookup.into_iter().flatten().flatten().take(ADDRESSES_MAX);
        let visits = addresses.map(|address| async move {
            Visit { reached: self.visit(address.ip()).await, is_own_address: is_own(address) }
        });
        let visits = join_all(visits).await;

        // If the gateway could not open its port, visitors are meant to use other members.
        let loopback = if self.is_moved {
            self.visit(Ipv4Addr::LOCALHOST.into()).await
        } else {
            Reached::Unknown
        };
        judge(&visits, loopback)
    }

    async fn visit(&self, address: IpAddr) -> Reached {
        let address = SocketAddr::new(address, self.port);
        match timeout(STEP_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
                return Reached::ClosedPort;
            }
            _ => return Reached::Unknown,
        }

        let Ok(client) = probe_client(&self.host, address) else { return Reached::Unknown };
        let request = client.request(Method::OPTIONS, format!("{}{}", self.origin(), self.path));
        match request.header(PROBE_HEADER, "1").send().await {
            Ok(response) => self.classify(response.status(), response.headers()),
            Err(error) if error.is_timeout() => Reached::SilentServer,
            // Caddy aborts the TLS handshake for a name that it does not know.
            Err(_) => Reached::OtherServer,
        }
    }
}

/// Returns a client that sends the requests for `host` to `address`. It accepts any certificate,
/// because a new route has only a self-signed one, and the probe contains no secret.
fn probe_client(host: &str, address: SocketAddr) -> reqwest::Result<Client> {
    // This fails only if a provider is already installed.
    let _ = Arc::unwrap_or_clone(crypto_provider()).install_default();
    Client::builder()
        .tls_danger_accept_invalid_certs(true)
        .no_proxy()
        .redirect(Policy::none())
        .resolve(host, address)
        .timeout(STEP_TIMEOUT)
        .build()
}

/// Returns whether `address` belongs to this host. Only such an address can be bound.
fn is_own(address: SocketAddr) -> bool {
    UdpSocket::bind((address.ip(), 0)).is_ok()
}

/// The latest results of the checks. Clones share their state.
#[derive(Clone, Default)]
pub(crate) struct UrlChecks {
    results: watch::Sender<BTreeMap<RouteUrl, UrlCheck>>,
}

impl UrlChecks {
    /// Returns the gateway's reports in `published`, each with its [`ListenerReport::url_check`].
    pub(crate) fn reports(&self, published: &PublishOutcome) -> Vec<ListenerReport> {
        let results = self.results.borrow();
        let complete = |(listener, report): (&Listener, &ListenerReport)| {
            let result = match plan_check(listener, report) {
                CheckPlan::Known(result) => Some(result),
                CheckPlan::Visit(url) => results.get(&url).copied(),
            };
            ListenerReport {
                url_check: result.unwrap_or(UrlCheck::Unchecked),
                is_check_pending: result.is_none(),
                ..report.clone()
            }
        };
        published.outcomes().map(complete).collect()
    }

    /// Checks the URLs whenever they or the gateway's table change, and periodically. Notifies `wake`
    /// of each new result.
    pub(crate) async fn run(
        self,
        mut published: watch::Receiver<Arc<PublishOutcome>>,
        wake: Arc<Notify>,
    ) {
        let mut urls = Vec::new();
        let mut table = 0;
        let mut delay = RECHECK_DELAY_MIN;
        loop {
            let next_delay = if urls.is_empty() { Duration::MAX } else { delay };
            let change = published
                .wait_for(|outcome| outcome.table != table || urls_to_check(outcome) != urls);
            match timeout(next_delay, change).await {
                Ok(Ok(outcome)) => {
                    table = outcome.table;
                    urls = urls_to_check(&outcome);
                    delay = RECHECK_DELAY_MIN;
                }
                Ok(Err(_)) => return,
                Err(_) => delay = RECHECK_DELAY_MAX.min(delay * 2),
            }

            self.check_all(&urls, &wake).await;
            if self.results.borrow().values().all(|result| *result == UrlCheck::Passed) {
                delay = PASSED_RECHECK_DELAY;
            }
        }
    }

    async fn check_all(&self, urls: &[RouteUrl], wake: &Notify) {
        self.results
            .send_modify(|results| results.retain(|url, _| urls.binary_search(url).is_ok()));

        let check = async |url: RouteUrl| {
            let result = url.check().await;
            self.results.send_modify(|results| {
                if results.insert(url, result) != Some(result) {
                    wake.notify_one();
                }
            });
        };
        let checks: Vec<_> = urls.iter().cloned().map(check).collect();
        stream::iter(checks).buffer_unordered(CONCURRENT_CHECKS_MAX).collect::<()>().await;
    }
}

/// Returns the URLs that need a visit, sorted.
fn urls_to_check(published: &PublishOutcome) -> Vec<RouteUrl> {
    let mut urls = Vec::new();
    for (listener, report) in published.outcomes() {
        if let CheckPlan::Visit(url) = plan_check(listener, report) {
            urls.push(url);
        }
    }
    urls.sort();
    urls
}

#[cfg(test)]
mod tests {
    use super::Reached::{ClosedPort, Gateway, OtherServer, SilentServer, Unknown};
    use super::*;

    #[test]
    fn url_fails_only_on_evidence_from_this_host() {
        let own = |reached| Visit { reached, is_own_address: true };
        let foreign = |reached| Visit { reached, is_own_address: false };
        for (case, visits, loopback, expected) in [
            ("forwarded", vec![own(Gateway)], Gateway, UrlCheck::Passed),
            ("not forwarded", vec![own(OtherServer)], OtherServer, UrlCheck::Failed),
            ("no DNS record yet", vec![], OtherServer, UrlCheck::Failed),
            ("behind a cloud's NAT", vec![foreign(OtherServer)], OtherServer, UrlCheck::Failed),
            ("nothing listens", vec![own(ClosedPort)], ClosedPort, UrlCheck::Failed),
            ("no record and no server", vec![], ClosedPort, UrlCheck::Unchecked),
            ("no response", vec![own(SilentServer)], SilentServer, UrlCheck::Unchecked),
            ("no record and no response", vec![], SilentServer, UrlCheck::Unchecked),
            ("one of two", vec![own(OtherServer), foreign(Gateway)], Unknown, UrlCheck::Failed),
            ("only IPv4", vec![own(Gateway), own(ClosedPort)], Gateway, UrlCheck::Passed),
            ("another member", vec![foreign(Gateway)], OtherServer, UrlCheck::Passed),
            ("router without hairpin NAT", vec![foreign(Unknown)], OtherServer, UrlCheck::Passed),
            ("the router's own page", vec![foreign(OtherServer)], ClosedPort, UrlCheck::Passed),
        ] {
            assert_eq!(judge(&visits, loopback), expected, "{case}");
        }
    }

    #[test]
    fn gateway_must_get_the_scheme_and_the_host_of_the_url() {
        let host = "shop.test".to_owned();
        let url = RouteUrl { scheme: "https", host, port: 443, path: "/".into(), is_moved: true };
        for (status, header, value, expected) in [
            (204, PROBE_HEADER, "https://shop.test", Gateway),
            (204, PROBE_HEADER, "http://shop.test", OtherServer),
            (204, PROBE_HEADER, "https://127.0.0.1", OtherServer),
            (301, "location", "https://old.test/", OtherServer),
            (302, "location", "https://login.test/?back=https%3A%2F%2Fshop.test", Unknown),
            (401, "server", "nginx", Unknown),
            (405, "server", "nginx", OtherServer),
        ] {
            let headers = HeaderMap::from_iter([(header.parse().unwrap(), value.parse().unwrap())]);
            let status = StatusCode::from_u16(status).unwrap();
            assert_eq!(url.classify(status, &headers), expected, "{status} {value}");
        }
    }
}
