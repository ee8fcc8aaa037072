//! Holds a simulated provider's servers and keys, independent of its API.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::faults::{Fault, Weather};

/// A cloud server.
#[derive(Debug, Clone)]
pub struct Server {
    pub number: u64,
    pub name: String,
    /// The server's tags, as `key=value` if the provider has labels.
    pub tags: Vec<String>,
    /// The decoded user data for the first boot.
    pub user_data: String,
    /// The token of the create request.
    pub token: String,
    /// When the server appears in lists.
    pub listed_at: Instant,
    /// When the server can be queried by its id.
    pub found_at: Instant,
    /// When the server starts running.
    pub runs_at: Option<Instant>,
    /// When the server disappears from the API. This is set once it has been destroyed.
    pub gone_at: Option<Instant>,
    /// The IP address, once the server has one.
    pub address: Option<IpAddr>,
    /// The region of the server, or its subnet at EC2.
    pub location: String,
    /// The body of the create request, or its parameters at EC2.
    pub order: Value,
}

/// A security group at EC2.
#[derive(Debug, Clone)]
pub struct Group {
    pub id: String,
    pub name: String,
    pub vpc: String,
    /// The admitted traffic, as `PROTOCOL from RANGE`.
    pub rules: Vec<String>,
    /// When other requests can see the group.
    pub found_at: Instant,
}

impl Server {
    /// Returns whether the server still costs money, because it has not been destroyed.
    pub fn is_rented(&self) -> bool {
        self.gone_at.is_none()
    }

    pub fn is_gone(&self) -> bool {
        self.gone_at.is_some_and(|at| at <= Instant::now())
    }

    pub fn is_listed(&self) -> bool {
        self.listed_at <= Instant::now() && !self.is_gone()
    }

    pub fn is_found(&self) -> bool {
        self.found_at <= Instant::now() && !self.is_gone()
    }

    pub fn runs(&self) -> bool {
        self.runs_at.is_some_and(|at| at <= Instant::now()) && self.address.is_some()
    }

    /// Returns the address that the API shows, which is `None` until the server is running.
    pub fn shown_address(&self) -> Option<String> {
        self.address.filter(|_| self.runs()).map(|address| address.to_string())
    }

    /// Returns a made-up creation time. Later servers have later times.
    pub fn created(&self) -> String {
        format!(
            "2026-01-01T{:02}:{:02}:{:02}Z",
            self.number / 3600 % 24,
            self.number / 60 % 60,
            self.number % 60
        )
    }

    pub fn has_tag(&self, tag: &str) -> bool {
        self.tags.iter().any(|own| own == tag)
    }
}

/// The state of the provider.
#[derive(Debug)]
pub struct World {
    pub servers: Vec<Server>,
    /// The id, name and text of each registered key.
    pub keys: Vec<(u64, String, String)>,
    pub weather: Weather,
    /// Requests that violate the provider's API description.
    pub violations: Vec<String>,
    /// The number of requests for each method and path.
    pub asked: BTreeMap<String, u32>,
    /// Whether the token is revoked.
    pub is_revoked: bool,
    /// Whether the provider has blocked the account from creating servers.
    pub is_blocked: bool,
    /// The locations that have no capacity.
    pub sold_out: BTreeSet<String>,
    /// The locations that accept an order, and then find no capacity for the server.
    pub dropping: BTreeSet<String>,
    /// The locations that do not offer the size, or that are closed to this account.
    pub not_offering: BTreeSet<String>,
    /// The number of further requests to delete a server that fail because the server is locked.
    pub locked_deletions: u32,
    /// The number of further requests that exceed the rate limit.
    pub limited_requests: u32,
    /// The faults of the next create requests.
    pub create_faults: VecDeque<Fault>,
    /// The number of create requests so far.
    pub create_requests: u32,
    /// The delay that is added until a new server appears in lists.
    pub list_delay: Duration,
    /// The security groups at EC2, without the default group of each VPC.
    pub groups: Vec<Group>,
    /// Whether the account has a default VPC at EC2.
    pub has_default_vpc: bool,
    /// The account setting `interfaces_for_new_linodes`, or `None` if the token may not read the
    /// settings of a new account.
    pub linode_interfaces: Option<&'static str>,
    next_number: u64,
}

impl World {
    pub fn new(weather: Weather) -> Self {
        Self {
            servers: Vec::new(),
            keys: Vec::new(),
            weather,
            violations: Vec::new(),
            asked: BTreeMap::new(),
            is_revoked: false,
            is_blocked: false,
            sold_out: BTreeSet::new(),
            dropping: BTreeSet::new(),
            not_offering: BTreeSet::new(),
            locked_deletions: 0,
            limited_requests: 0,
            create_faults: VecDeque::new(),
            create_requests: 0,
            list_delay: Duration::ZERO,
            groups: Vec::new(),
            has_default_vpc: true,
            linode_interfaces: Some("linode_default_but_legacy_config_allowed"),
            next_number: 100,
        }
    }

    pub fn number(&mut self) -> u64 {
        self.next_number += 1;
        self.next_number
    }

    /// Creates a server and returns its number. Without a real machine it starts running after its
    /// delay.
    pub fn make(&mut self, name: &str, tags: Vec<String>, user_data: String, token: &str) -> u64 {
        let number = self.number();
        let now = Instant::now();
        let listed = self.weather.lag();
        let found = self.weather.lag();
        let runs = self.weather.lag();
        self.servers.push(Server {
            number,
            name: name.to_owned(),
            tags,
            user_data,
            token: token.to_owned(),
            listed_at: now + listed + self.list_delay,
            found_at: now + found,
            runs_at: Some(now + found + runs),
            gone_at: None,
            address: None,
            location: String::new(),
            order: Value::Null,
        });
        number
    }

    pub fn server(&mut self, number: u64) -> Option<&mut Server> {
        self.servers.iter_mut().find(|server| server.number == number)
    }

    /// Destroys a server. Returns whether it existed.
    pub fn remove(&mut self, number: u64) -> bool {
        let lag = self.weather.lag();
        match self.server(number).filter(|server| server.is_found() && server.is_rented()) {
            Some(server) => {
                server.gone_at = Some(Instant::now() + lag);
                true
            }
            None => false,
        }
    }

    /// Registers a key and returns its number, or `None` if the key is already registered.
    pub fn add_key(&mut self, name: &str, key: &str) -> Option<u64> {
        let body = |text: &str| text.split(' ').take(2).map(str::to_owned).collect::<Vec<_>>();
        if self.keys.iter().any(|(_, _, known)| body(known) == body(key)) {
            return None;
        }
        let number = self.number();
        self.keys.push((number, name.to_owned(), key.to_owned()));
        Some(number)
    }
}

/// Returns one page of a list, and whether more pages follow. Pages are short, so that most lists
/// need several.
pub fn page<T: Clone>(items: &[T], page: usize, requested_size: usize) -> (Vec<T>, bool) {
    const MAX_PAGE_SIZE: usize = 2;
    let size = requested_size.clamp(1, MAX_PAGE_SIZE);
    let start = (page.max(1) - 1) * size;
    let entries = items.iter().skip(start).take(size).cloned().collect();
    (entries, start + size < items.len())
}

/// Returns a string field of a JSON object, or an empty string if the field is missing.
pub fn text<'v>(value: &'v Value, key: &str) -> &'v str {
    value[key].as_str().unwrap_or_default()
}

/// Returns the strings in a JSON array.
pub fn texts(value: &Value) -> Vec<String> {
    value.as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
}

/// The longest delay that the tests use.
pub const LAG_MAX: Duration = Duration::from_millis(80);
