//! Slows down password guessing.
//!
//! Each client may send a few wrong passwords at once, and then one a second (the generic cell rate
//! algorithm). A login over that rate waits for its turn instead of being rejected, so a user who
//! shares an address with a guesser still gets in. It waits even if its password is right, because
//! a quick response would otherwise tell the guesser so.
//!
//! Nothing is counted for a user name or for a route, so a guesser cannot slow down the users at
//! other addresses.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Mutex;
use std::time::Duration;

use hyper::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use raptor_model::route_options::RouteOptions;
use raptor_sys::sync::lock;
use subtle::ConstantTimeEq as _;
use tokio::time::{Instant, sleep};

use crate::http::admission;
use crate::http::refused::Rejection;

/// The time that each wrong password costs its client.
const PENALTY: Duration = Duration::from_secs(1);

/// How much penalty time a client may owe before its logins have to wait.
const ALLOWANCE: Duration = Duration::from_secs(10);

/// The longest wait. A login that would have to wait longer is rejected.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// The maximum number of clients whose failures are remembered. They take about 2 MiB.
const CLIENTS_MAX: usize = 16 * 1024;

/// The prefix length at which IPv6 addresses count as one client. One customer often has a /48.
const IPV6_PREFIX_LENGTH: u32 = 48;

/// The recent wrong passwords of all clients of a gateway.
#[derive(Debug, Default)]
pub(crate) struct FailedLogins {
    /// When each client will have served all its penalties.
    served_at: HashMap<IpAddr, Instant>,
    /// The same entries, ordered by that time.
    by_time: BTreeSet<(Instant, IpAddr)>,
}

impl FailedLogins {
    /// Records a login of `client`, and returns how long it must wait for its response. Returns
    /// `None`, and records nothing, if that would be longer than [`WAIT_MAX`].
    fn take_turn(&mut self, now: Instant, client: IpAddr, is_wrong: bool) -> Option<Duration> {
        let client = network_of(client);
        let known = self.served_at.get(&client).copied();
        let served_at = known.map_or(now, |served_at| served_at.max(now));
        let wait = (served_at - now).saturating_sub(ALLOWANCE);
        if wait > WAIT_MAX {
            return None;
        }
        if !is_wrong {
            return Some(wait);
        }

        if let Some(before) = known {
            self.by_time.remove(&(before, client));
        } else if self.served_at.len() >= CLIENTS_MAX
            && let Some((_, mildest)) = self.by_time.pop_first()
        {
            // Forget the client that owes least, so that a flood of addresses frees no guesser.
            self.served_at.remove(&mildest);
        }
        self.served_at.insert(client, served_at + PENALTY);
        self.by_time.insert((served_at + PENALTY, client));
        Some(wait)
    }
}

fn network_of(client: IpAddr) -> IpAddr {
    const HOST_BITS: u32 = Ipv6Addr::BITS - IPV6_PREFIX_LENGTH;
    match client.to_canonical() {
        IpAddr::V6(address) => {
            Ipv6Addr::from_bits(address.to_bits() >> HOST_BITS << HOST_BITS).into()
        }
        address @ IpAddr::V4(_) => address,
    }
}

/// The login that was last accepted on one connection. Repeating it is no guess, so it never waits.
#[derive(Debug, Default)]
pub(crate) struct AcceptedLogin(Mutex<Option<HeaderValue>>);

/// Checks a request against all `restrictions`. If the request tries a password, the result comes
/// only when it is the client's turn.
pub(super) async fn check_access(
    restrictions: &[&RouteOptions],
    client: IpAddr,
    headers: &HeaderMap,
    failures: &Mutex<FailedLogins>,
    accepted: &AcceptedLogin,
) -> Result<(), Rejection> {
    let verdict = restrictions
        .iter()
        .try_for_each(|options| admission::check_access(options, client, headers));
    let needs_password = restrictions.iter().any(|options| options.basic_auth.is_some());
    if !needs_password {
        return verdict;
    }
    // A browser sends its first request without a login.
    let Some(login) = headers.get(AUTHORIZATION) else { return verdict };

    // Any other login ends the exemption, because a proxy may use one connection for many visitors.
    let previous = lock(&accepted.0).take();
    let is_repeated =
        previous.is_some_and(|previous| previous.as_bytes().ct_eq(login.as_bytes()).into());
    if !is_repeated || verdict.is_err() {
        let is_wrong = verdict == Err(Rejection::NoLogin);
        let wait = lock(failures).take_turn(Instant::now(), client, is_wrong);
        let wait = wait.ok_or(Rejection::TooManyLogins)?;
        if !wait.is_zero() {
            sleep(wait).await;
        }
    }

    if verdict.is_ok() {
        // A copy does not keep the connection's read buffer alive.
        *lock(&accepted.0) = HeaderValue::from_bytes(login.as_bytes()).ok();
    }
    verdict
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use data_encoding::BASE64;
    use raptor_model::route_options::BasicAuth;

    use super::*;

    const GUESSER: &str = "2001:db8:1:1::1";

    /// A route that accepts `ann:secret`.
    #[derive(Default)]
    struct Site {
        failures: Mutex<FailedLogins>,
    }

    impl Site {
        /// Returns the status of a request with `login`, and how many seconds it has waited.
        async fn ask(&self, client: &str, login: &str, connection: &AcceptedLogin) -> (u16, u64) {
            let mut auth = BasicAuth::default();
            auth.digests = vec![auth.hash_login(b"ann:secret")];
            let options = RouteOptions { basic_auth: Some(auth), ..RouteOptions::default() };
            let mut headers = HeaderMap::new();
            if !login.is_empty() {
                let value = format!("Basic {}", BASE64.encode(login.as_bytes()));
                headers.insert(AUTHORIZATION, value.parse().unwrap());
            }

            let started = Instant::now();
            let client = client.parse().unwrap();
            let verdict =
                check_access(&[&options], client, &headers, &self.failures, connection).await;
            let status = verdict.map_or_else(|rejection| rejection.status().as_u16(), |()| 200);
            (status, started.elapsed().as_secs())
        }

        async fn ask_anew(&self, client: &str, login: &str) -> (u16, u64) {
            self.ask(client, login, &AcceptedLogin::default()).await
        }
    }

    #[tokio::test(start_paused = true)]
    async fn guesser_gets_one_try_a_second_and_users_still_get_in() {
        let site = Site::default();
        for _ in 0..100 {
            assert_eq!(site.ask_anew(GUESSER, "").await, (401, 0));
        }

        let started = Instant::now();
        for number in 0..111 {
            let client = format!("2001:db8:1:{number}::1");
            assert_eq!(site.ask_anew(&client, &format!("user{number}:guess")).await.0, 401);
        }
        assert_eq!(started.elapsed().as_secs(), 100);

        assert_eq!(site.ask_anew("2001:db8:2::1", "ann:secret").await, (200, 0));
        assert_eq!(site.ask_anew(GUESSER, "ann:secret").await, (200, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn parallel_guesses_reveal_nothing_and_spare_a_connection_that_is_logged_in() {
        let site = Site::default();
        let connection = AcceptedLogin::default();
        assert_eq!(site.ask(GUESSER, "ann:secret", &connection).await, (200, 0));

        let guess =
            || lock(&site.failures).take_turn(Instant::now(), GUESSER.parse().unwrap(), true);
        assert_eq!((0..1000).filter_map(|_| guess()).count(), 41);
        assert_eq!(site.ask_anew(GUESSER, "ann:secret").await, (429, 0));
        assert_eq!(site.ask(GUESSER, "ann:secret", &connection).await, (200, 0));
        assert_eq!(site.ask(GUESSER, "ann:guess", &connection).await, (429, 0));
        assert_eq!(site.ask(GUESSER, "ann:secret", &connection).await, (429, 0));

        tokio::time::advance(WAIT_MAX + PENALTY).await;
        assert_eq!(site.ask_anew(GUESSER, "ann:secret").await, (200, 0));
    }

    #[test]
    fn flood_of_addresses_takes_bounded_memory_and_frees_no_guesser() {
        let now = Instant::now();
        let guesser = GUESSER.parse().unwrap();
        let mut failures = FailedLogins::default();
        while failures.take_turn(now, guesser, true).is_some() {}

        for address in (0..).map(Ipv4Addr::from_bits).take(2 * CLIENTS_MAX) {
            assert_eq!(failures.take_turn(now, address.into(), true), Some(Duration::ZERO));
        }
        assert_eq!([failures.served_at.len(), failures.by_time.len()], [CLIENTS_MAX; 2]);
        assert_eq!(failures.take_turn(now, guesser, true), None);
    }
}
