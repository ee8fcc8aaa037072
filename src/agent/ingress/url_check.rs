//! Checks that the URLs of routes lead to a gateway, on a member whose gateway does not have port 80
//! or 443. Another web server may have that port, and it may or may not forward the requests.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use raptor_mesh::interfaces::local_endpoints;
use raptor_model::exposure::Scope;
use raptor_model::gateway::{
    HTTP_PORT, HTTPS_PORT, Listener, ListenerError, ListenerReport, NameTarget, PROBE_HEADER,
    PROBE_PATH_HEADER, Protocol, UrlCheck,
};
use raptor_sys::http::crypto_provider;
use reqwest::header::{HeaderMap, LOCATION};
use reqwest::redirect::Policy;
use reqwest::{Client, Method, StatusCode, Url};
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use crate::ingress::gateway::PublishOutcome;

/// The timeout of each lookup and connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a server may take to respond. Caddy obtains a certificate during the first handshake.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// The delay before the second check. It doubles up to [`RECHECK_DELAY_MAX`], because a proxy may
/// need a moment to learn of a new host name.
const RECHECK_DELAY_MIN: Duration = Duration::from_millis(500);
const RECHECK_DELAY_MAX: Duration = Duration::from_secs(15);

const CONCURRENT_CHECKS_MAX: usize = 8;
const ADDRESSES_MAX: usize = 8;
const REDIRECTS_MAX: usize = 3;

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
    Known(Finding),
    Visit(RouteUrl),
}

fn plan_check(listener: &Listener, report: &ListenerReport) -> CheckPlan {
    let (scheme, port) = match (listener.protocol, listener.port) {
        (Protocol::Http, Some(HTTP_PORT)) => ("http", HTTP_PORT),
        (Protocol::Https, Some(HTTPS_PORT)) => ("https", HTTPS_PORT),
        _ => return CheckPlan::Known(Finding::Passed),
    };
    let is_on_host = listener.network.is_none() && !listener.is_internal;
    let is_moved = report.address.is_some_and(|address| address.port() != port);
    let is_taken = matches!(report.error, Some(ListenerError::Taken { .. }));
    if !is_on_host || !(is_moved || is_taken) {
        return CheckPlan::Known(Finding::Passed);
    }
    let Some(route) = listener.routes.first() else { return CheckPlan::Known(Finding::Passed) };

    match &route.host {
        Some(host) if route.access.scope != Scope::Loopback => CheckPlan::Visit(RouteUrl {
            scheme,
            // Any name can stand for a wildcard.
            host: host.replace('*', PROBE_HEADER),
            port,
            path: route.path.clone(),
            is_moved,
        }),
        _ => CheckPlan::Known(Finding::Unchecked),
    }
}

/// What a request for a URL has reached at one address. Better results come first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reached {
    Gateway,
    /// A server that wants a login before it forwards anything.
    Login,
    /// A server that gives another response than a gateway's, or none in time.
    OtherServer,
    ClosedPort,
    /// The address is unreachable.
    Nothing,
}

/// What the visits say about a URL. It is [`UrlCheck`], with a separate state for a login.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Finding {
    Passed,
    Unchecked,
    /// The login may protect the app, or another site that gets the app's requests.
    BehindLogin,
    Failed,
}

impl From<Finding> for UrlCheck {
    fn from(finding: Finding) -> Self {
        match finding {
            Finding::Passed => Self::Passed,
            Finding::Unchecked | Finding::BehindLogin => Self::Unchecked,
            Finding::Failed => Self::Failed,
        }
    }
}

/// The result of checking one URL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Verdict {
    finding: Finding,
    name_target: NameTarget,
}

/// Judges a URL whose host name has addresses of this host, from the `visits` to those addresses.
fn judge_own_name(visits: &[Reached]) -> Finding {
    // Clients try the next address after a closed port, but not after a wrong response.
    if visits.contains(&Reached::OtherServer) {
        return Finding::Failed;
    }
    if visits.contains(&Reached::Login) {
        return Finding::BehindLogin;
    }
    if visits.contains(&Reached::Gateway) { Finding::Passed } else { Finding::Failed }
}

/// Judges a URL whose host name has no address of this host, from the `visits` to its addresses and
/// from the best result on this host's own addresses, `here`. `has_local_proxy` is true if the
/// settings say that a proxy on this host forwards requests.
///
/// A foreign address alone proves nothing. It may belong to a router that forwards the port straight
/// to the gateway, but only for clients on the internet.
fn judge_foreign_name(visits: &[Reached], here: Reached, has_local_proxy: bool) -> Finding {
    if here == Reached::Gateway || visits.contains(&Reached::Gateway) {
        return Finding::Passed;
    }
    if here == Reached::Login && (has_local_proxy || !visits.contains(&Reached::Nothing)) {
        return Finding::BehindLogin;
    }
    // A tunnel with its own login may lead straight to the gateway.
    if visits.contains(&Reached::Login) {
        return Finding::Passed;
    }

    let may_lead_here = visits.is_empty() || visits.contains(&Reached::OtherServer);
    if has_local_proxy || (may_lead_here && here == Reached::OtherServer) {
        return Finding::Failed;
    }
    if visits.is_empty() { Finding::Unchecked } else { Finding::Passed }
}

impl RouteUrl {
    fn origin(&self) -> String {
        format!("{}://{}", self.scheme, self.host)
    }

    /// Classifies the response to a request for `url`, which is this URL or the target of a redirect.
    fn classify(&self, url: &Url, status: StatusCode, headers: &HeaderMap) -> Reached {
        if headers.get(PROBE_HEADER).is_some_and(|origin| *origin == self.origin()) {
            // A proxy that rewrites the path may take the request out of the route.
            let is_path_kept = headers.get(PROBE_PATH_HEADER).is_none_or(|path| path == url.path());
            return if is_path_kept { Reached::Gateway } else { Reached::OtherServer };
        }

        // A redirect to a login page names the host, and says in its query where to return.
        let location = headers.get(LOCATION).and_then(|location| location.to_str().ok());
        let may_return = location
            .is_some_and(|location| location.contains(&self.host) && location.contains('?'));
        if may_return || status == StatusCode::UNAUTHORIZED {
            Reached::Login
        } else {
            Reached::OtherServer
        }
    }

    async fn check(&self, has_local_proxy: bool) -> Verdict {
        let lookup = timeout(CONNECT_TIMEOUT, lookup_host((self.host.as_str(), self.port))).await;
        let addresses = lookup.into_iter().flatten().flatten().take(ADDRESSES_MAX);
        let (own, foreign): (Vec<IpAddr>, Vec<IpAddr>) =
            addresses.map(|address| address.ip()).partition(|address| is_own(*address));

        let name_target = match (own.is_empty(), foreign.is_empty()) {
            (_, false) => NameTarget::OtherHost,
            (false, true) => NameTarget::Member,
            (true, true) => NameTarget::Unknown,
        };

        let finding = if !own.is_empty() {
            judge_own_name(&self.visit_all(own).await)
        } else if self.is_moved {
            let (visits, here) =
                tokio::join!(self.visit_all(foreign), self.visit_all(outer_addresses()));
            let here = here.into_iter().min().unwrap_or(Reached::Nothing);
            judge_foreign_name(&visits, here, has_local_proxy)
        } else {
            // The gateway could not open its port, so visitors are meant to use other members.
            Finding::Passed
        };
        Verdict { finding, name_target }
    }

    async fn visit_all(&self, addresses: Vec<IpAddr>) -> Vec<Reached> {
        join_all(addresses.into_iter().map(|address| self.visit(address))).await
    }

    async fn visit(&self, address: IpAddr) -> Reached {
        match timeout(CONNECT_TIMEOUT, TcpStream::connect((address, self.port))).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
                return Reached::ClosedPort;
            }
            // The accept queue of a hanging server fills up.
            Err(_) if is_own(address) => return Reached::OtherServer,
            _ => return Reached::Nothing,
        }

        let Ok(client) = probe_client(&self.host, address) else { return Reached::Nothing };
        let url = format!("{}:{}{}", self.origin(), self.port, self.path);
        match client.request(Method::OPTIONS, url).header(PROBE_HEADER, "1").send().await {
            Ok(response) => self.classify(response.url(), response.status(), response.headers()),
            // The server hangs, or aborts the TLS handshake for a name that it does not know.
            Err(_) => Reached::OtherServer,
        }
    }
}

/// Returns a client that sends the requests for `host` to `address`. It accepts any certificate,
/// because a new route has only a self-signed one, and the probe contains no secret.
fn probe_client(host: &str, address: IpAddr) -> reqwest::Result<Client> {
    // This fails only if a provider is already installed.
    let _ = Arc::unwrap_or_clone(crypto_provider()).install_default();

    // Many servers redirect every name to HTTPS, including names that they do not forward.
    let redirects = Policy::custom(|attempt| match attempt.previous() {
        all @ [first, ..] if all.len() <= REDIRECTS_MAX && is_within(attempt.url(), first) => {
            attempt.follow()
        }
        _ => attempt.stop(),
    });
    Client::builder()
        .tls_danger_accept_invalid_certs(true)
        .no_proxy()
        .redirect(redirects)
        .resolve(host, SocketAddr::new(address, 0))
        .timeout(RESPONSE_TIMEOUT)
        .build()
}

/// Returns whether the `target` of a redirect still has the host and the path of `route`. A query
/// indicates a login page.
fn is_within(target: &Url, route: &Url) -> bool {
    target.host() == route.host()
        && target.path().starts_with(route.path())
        && target.query().is_none()
}

/// Returns the addresses at which visitors may reach this host. A server that listens only on
/// loopback serves no visitor.
fn outer_addresses() -> Vec<IpAddr> {
    let endpoints = local_endpoints((Ipv6Addr::UNSPECIFIED, 0).into(), &[]).into_iter();
    let endpoints =
        endpoints.flat_map(|found| [found.main, found.inner]).find(|list| !list.is_empty());
    endpoints.into_iter().flatten().take(ADDRESSES_MAX).map(|endpoint| endpoint.ip()).collect()
}

/// Returns whether `address` belongs to this host. Only such an address can be bound.
fn is_own(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_ok()
}

/// The latest results of the checks. Clones share their state.
#[derive(Clone, Default)]
pub(crate) struct UrlChecks {
    results: watch::Sender<BTreeMap<RouteUrl, Verdict>>,
}

impl UrlChecks {
    /// Returns the gateway's reports in `published`, each with its [`ListenerReport::url_check`].
    pub(crate) fn reports(&self, published: &PublishOutcome) -> Vec<ListenerReport> {
        let results = self.results.borrow();
        let complete = |(listener, report): (&Listener, &ListenerReport)| {
            let verdict = match plan_check(listener, report) {
                CheckPlan::Known(finding) => {
                    Some(Verdict { finding, name_target: NameTarget::Member })
                }
                CheckPlan::Visit(url) => results.get(&url).copied(),
            };
            let finding = verdict.map_or(Finding::Unchecked, |verdict| verdict.finding);
            ListenerReport {
                url_check: finding.into(),
                is_behind_login: finding == Finding::BehindLogin,
                is_check_pending: verdict.is_none(),
                name_target: verdict.map_or(NameTarget::Unknown, |verdict| verdict.name_target),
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
        let mut has_local_proxy = false;
        let mut delay = RECHECK_DELAY_MIN;
        loop {
            let next_delay = if urls.is_empty() { Duration::MAX } else { delay };
            let change = published
                .wait_for(|outcome| outcome.table != table || urls_to_check(outcome) != urls);
            match timeout(next_delay, change).await {
                Ok(Ok(outcome)) => {
                    table = outcome.table;
                    urls = urls_to_check(&outcome);
                    has_local_proxy = outcome.has_local_proxy;
                    delay = RECHECK_DELAY_MIN;
                }
                Ok(Err(_)) => return,
                Err(_) => delay = RECHECK_DELAY_MAX.min(delay * 2),
            }

            // A deploy waits for its new URLs, so a slow check of the old ones must not delay them.
            let new_urls = published.wait_for(|outcome| urls_to_check(outcome) != urls);
            tokio::select! {
                () = self.check_all(&urls, has_local_proxy, &wake) => {}
                () = new_urls.map(drop) => {}
            }
        }
    }

    async fn check_all(&self, urls: &[RouteUrl], has_local_proxy: bool, wake: &Notify) {
        self.results
            .send_modify(|results| results.retain(|url, _| urls.binary_search(url).is_ok()));

        let check = async |url: RouteUrl| {
            let result = url.check(has_local_proxy).await;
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
    use std::net::Ipv4Addr;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::Finding::{BehindLogin, Failed, Passed, Unchecked};
    use super::Reached::{ClosedPort, Gateway, Login, Nothing, OtherServer};
    use super::*;

    #[test]
    fn own_name_needs_a_gateway_and_no_other_server() {
        for (case, visits, expected) in [
            ("forwarded", vec![Gateway], Passed),
            ("behind a login", vec![Login], BehindLogin),
            ("not forwarded", vec![OtherServer], Failed),
            ("nothing listens", vec![ClosedPort], Failed),
            ("only IPv4", vec![Gateway, ClosedPort], Passed),
            ("wrong on IPv6", vec![Gateway, OtherServer], Failed),
        ] {
            assert_eq!(judge_own_name(&visits), expected, "{case}");
        }
    }

    #[test]
    fn foreign_name_fails_only_on_evidence_from_this_host() {
        // The last column has the results without and with a proxy in the settings.
        for (case, visits, here, expected) in [
            ("no record, forwarded", vec![], Gateway, [Passed, Passed]),
            ("no record, not forwarded", vec![], OtherServer, [Failed, Failed]),
            ("no record, no server", vec![], ClosedPort, [Unchecked, Failed]),
            ("another member", vec![Gateway], OtherServer, [Passed, Passed]),
            ("a cloud's NAT", vec![OtherServer], OtherServer, [Failed, Failed]),
            ("a cloud's NAT, no server", vec![ClosedPort], ClosedPort, [Passed, Failed]),
            ("no hairpin NAT", vec![Nothing], OtherServer, [Passed, Failed]),
            ("no hairpin NAT, forwarded", vec![Nothing], Gateway, [Passed, Passed]),
            ("login on this host", vec![Login], Login, [BehindLogin, BehindLogin]),
            ("login, no hairpin NAT", vec![Nothing], Login, [Passed, BehindLogin]),
            ("login of a tunnel", vec![Login], ClosedPort, [Passed, Passed]),
            ("the router's own page", vec![OtherServer], ClosedPort, [Passed, Failed]),
        ] {
            let results =
                [false, true].map(|has_proxy| judge_foreign_name(&visits, here, has_proxy));
            assert_eq!(results, expected, "{case}");
        }
    }

    #[test]
    fn redirect_is_followed_only_within_the_route() {
        let route = "http://shop.test/api".parse().unwrap();
        for (target, expected) in [
            ("https://shop.test/api", true),
            ("http://shop.test/api/", true),
            ("http://shop.test/", false),
            ("http://shop.test/api/login?next=%2Fapi", false),
            ("https://old.test/api", false),
        ] {
            assert_eq!(is_within(&target.parse().unwrap(), &route), expected, "{target}");
        }
    }

    /// Returns a server on loopback, and a URL that leads to it.
    async fn server() -> (TcpListener, RouteUrl) {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let host = Ipv4Addr::LOCALHOST.to_string();
        (listener, RouteUrl { scheme: "http", host, port, path: "/".into(), is_moved: true })
    }

    #[tokio::test(start_paused = true)]
    async fn server_that_never_responds_fails() {
        let (_listener, url) = server().await;
        assert_eq!(url.check(false).await.finding, Failed);
    }

    #[tokio::test]
    async fn redirect_to_https_is_followed() {
        let (plain, url) = server().await;
        let (secure, target) = server().await;
        let serve = async {
            // The first connection only tests the port.
            plain.accept().await.unwrap();
            let (mut client, _) = plain.accept().await.unwrap();
            assert_ne!(client.read(&mut [0; 1024]).await.unwrap(), 0);
            let location = format!("https://{}:{}/", target.host, target.port);
            let response = format!("HTTP/1.0 301 Moved\r\nLocation: {location}\r\n\r\n");
            client.write_all(response.as_bytes()).await.unwrap();
            timeout(RESPONSE_TIMEOUT, secure.accept()).await.is_ok()
        };

        let outcome = tokio::join!(serve, url.visit(Ipv4Addr::LOCALHOST.into()));
        assert_eq!(outcome, (true, OtherServer));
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
            (302, "location", "https://login.test/?back=https%3A%2F%2Fshop.test", Login),
            (301, "location", "https://www.shop.test/", OtherServer),
            (302, "location", "https://shop.test/old-site/", OtherServer),
            (401, "server", "nginx", Login),
            (403, "server", "nginx", OtherServer),
            (405, "server", "nginx", OtherServer),
        ] {
            let headers = HeaderMap::from_iter([(header.parse().unwrap(), value.parse().unwrap())]);
            let status = StatusCode::from_u16(status).unwrap();
            assert_eq!(
                url.classify(&url.origin().parse().unwrap(), status, &headers),
                expected,
                "{status} {value}"
            );
        }
    }
}
