//! A stub of the cloud providers' APIs. It validates every request against the provider's API
//! description, keeps a list of servers (optionally backed by real containers), and can inject
//! faults.
//!
//! The unit tests of the drivers include this module by its path, so it must not use anything else
//! from the integration tests.
#![allow(dead_code, reason = "each of its two users needs only a part")]

mod description;
mod digitalocean;
mod ec2;
pub mod faults;
mod hetzner;
mod linode;
mod vultr;
pub mod world;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use serde_json::Value;

use self::description::Description;
use self::faults::{Fault, Weather};
use self::world::{World, text};

const DIGITALOCEAN: &str = include_str!("../descriptions/digitalocean.json");
const HETZNER: &str = include_str!("../descriptions/hetzner.json");
const LINODE: &str = include_str!("../descriptions/linode.json");
const VULTR: &str = include_str!("../descriptions/vultr.json");

pub use self::ec2::ACCESS_KEY_ID;

/// The API token that the stub accepts. For EC2, it is the secret of [`ACCESS_KEY_ID`].
pub const TOKEN: &str = "stub-token-0123456789";

/// The provider whose API the stub implements.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    DigitalOcean,
    Ec2,
    Hetzner,
    Linode,
    Vultr,
}

/// An error that the stub can return. Each provider's module renders it in that provider's format.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ApiError {
    Unauthorized,
    Limited,
    Broken,
    Quota,
    SoldOut,
    /// The location does not offer the size, or is closed to this account.
    NotOffered,
    /// The server cannot be deleted until the provider has finished working on it.
    Locked,
    /// The provider has blocked the account.
    Blocked,
    /// An error with a code that only one provider has.
    Coded(&'static str),
    Absent,
    Taken,
    Invalid(String),
}

/// A parsed request.
pub struct ApiRequest {
    pub method: String,
    pub path: String,
    pub query: BTreeMap<String, String>,
    pub headers: HeaderMap,
    pub body: Value,
    /// The unparsed body.
    pub raw: Vec<u8>,
}

impl ApiRequest {
    /// Returns the method and path, such as `POST /v2/droplets`.
    pub fn title(&self) -> String {
        format!("{} {}", self.method, self.path)
    }

    /// Returns the numeric query parameter `key`, or `otherwise` if it is missing or invalid.
    pub fn number(&self, key: &str, otherwise: usize) -> usize {
        self.query.get(key).and_then(|text| text.parse().ok()).unwrap_or(otherwise)
    }
}

/// The status and body of a response.
#[derive(Debug)]
pub struct ApiResponse {
    pub status: u16,
    pub body: Value,
}

impl ApiResponse {
    pub fn new(status: u16, body: Value) -> Self {
        Self { status, body }
    }
}

/// Starts real machines for the servers in the stub.
pub trait Boot: Send + Sync {
    /// Starts a machine with this `user_data`. Returns its address.
    fn boot(&self, number: u64, user_data: &str) -> IpAddr;
    /// Stops the machine.
    fn end(&self, number: u64);
}

/// A running stub.
pub struct Stub {
    pub dialect: Dialect,
    pub address: SocketAddr,
    inner: Arc<Inner>,
    server: tokio::task::JoinHandle<()>,
}

struct Inner {
    dialect: Dialect,
    /// `None` if the provider publishes no API description. Only the provider's module validates
    /// requests then.
    description: Option<Description>,
    world: Mutex<World>,
    boot: Option<Arc<dyn Boot>>,
}

impl Stub {
    /// Starts the stub on a free loopback port.
    pub async fn start(dialect: Dialect, weather: Weather) -> Self {
        Self::start_with(dialect, weather, None).await
    }

    /// The same as [`Self::start`], with real machines.
    pub async fn start_with(
        dialect: Dialect,
        weather: Weather,
        boot: Option<Arc<dyn Boot>>,
    ) -> Self {
        let description = match dialect {
            Dialect::DigitalOcean => Some(DIGITALOCEAN),
            Dialect::Ec2 => None,
            Dialect::Hetzner => Some(HETZNER),
            Dialect::Linode => Some(LINODE),
            Dialect::Vultr => Some(VULTR),
        };
        let description = description.map(Description::read);
        let world = Mutex::new(World::new(weather));
        let inner = Arc::new(Inner { dialect, description, world, boot });
        let listener = tokio::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let router = Router::new().fallback(handle).with_state(Arc::clone(&inner));
        let server = tokio::spawn(async move { axum::serve(listener, router).await.unwrap() });
        Self { dialect, address, inner, server }
    }

    /// Returns the URL for the compute type's `api` setting.
    pub fn api(&self) -> String {
        format!("http://{}{}", self.address, prefix(self.dialect))
    }

    pub fn world(&self) -> MutexGuard<'_, World> {
        self.inner.world.lock().unwrap()
    }

    /// Returns the rules of the security group of the newest instance at EC2.
    pub fn admitted(&self) -> Vec<String> {
        let world = self.world();
        let id = ec2::group_of(world.servers.last().unwrap());
        let group = world.groups.iter().find(|group| group.id == id);
        group.map_or_default(|group| group.rules.clone())
    }

    /// Counts the servers that have not been destroyed and have `part` in one of their tags.
    pub fn rented(&self, part: &str) -> usize {
        let world = self.world();
        let has_matching_tag = |tags: &[String]| tags.iter().any(|tag| tag.contains(part));
        world
            .servers
            .iter()
            .filter(|server| server.is_rented() && has_matching_tag(&server.tags))
            .count()
    }
}

impl Drop for Stub {
    fn drop(&mut self) {
        self.server.abort();
    }
}

fn prefix(dialect: Dialect) -> &'static str {
    match dialect {
        Dialect::DigitalOcean | Dialect::Ec2 => "",
        Dialect::Hetzner => "/v1",
        Dialect::Linode => "/v4",
        Dialect::Vultr => "/v2",
    }
}

async fn handle(
    State(inner): State<Arc<Inner>>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let reply = inner.handle_request(&method, &uri, headers, &body);
    match reply {
        Some(reply) => respond(inner.dialect, reply),
        None => std::future::pending().await,
    }
}

fn respond(dialect: Dialect, reply: ApiResponse) -> Response {
    let status = StatusCode::from_u16(reply.status).unwrap();
    let mut response = match reply.body {
        Value::Null => status.into_response(),
        Value::String(text) => (status, text).into_response(),
        body => (status, axum::Json(body)).into_response(),
    };
    if dialect == Dialect::Hetzner {
        // Hetzner sends no `Retry-After`. Every response says when the whole quota is available
        // again, although one request returns each second.
        let refilled_at = raptor_sys::http::unix_seconds() + 3600;
        response.headers_mut().insert("ratelimit-reset", refilled_at.into());
    } else if reply.status == 429 {
        response.headers_mut().insert("retry-after", "0".parse().unwrap());
    }
    response
}

impl Inner {
    /// Returns the response to a request, or `None` if an injected fault makes the request hang.
    fn handle_request(
        self: &Arc<Self>,
        method: &Method,
        uri: &Uri,
        headers: HeaderMap,
        body: &[u8],
    ) -> Option<ApiResponse> {
        let request = ApiRequest {
            method: method.to_string(),
            path: uri.path().strip_prefix(prefix(self.dialect)).unwrap_or("/").to_owned(),
            // The parameters of EC2 are in the body.
            query: match self.dialect {
                Dialect::Ec2 => parse_query(&String::from_utf8_lossy(body)),
                _ => parse_query(uri.query().unwrap_or_default()),
            },
            headers,
            body: serde_json::from_slice(body).unwrap_or(Value::Null),
            raw: body.to_vec(),
        };
        let mut world = self.world.lock().unwrap();
        *world.asked.entry(request.title()).or_default() += 1;
        if world.is_revoked || !self.is_authorized(&request) {
            return Some(self.error_response(ApiError::Unauthorized));
        }
        let faults = self.faults(&request);
        if !faults.is_empty() {
            world.violations.extend(faults.iter().cloned());
            return Some(self.error_response(ApiError::Invalid(faults.join("; "))));
        }
        let before: Vec<u64> = world.servers.iter().map(|server| server.number).collect();
        if let Some(refusal) = self.refusal(&mut world, &request) {
            return Some(self.error_response(refusal));
        }
        let is_create = self.is_create(&request);
        let planned = if is_create { world.create_faults.pop_front() } else { None };
        let fault = planned.or_else(|| world.weather.fault(is_create));
        let reply = match fault {
            Some(Fault::Limited) => return Some(self.error_response(ApiError::Limited)),
            Some(Fault::BrokenBefore) => return Some(self.error_response(ApiError::Broken)),
            Some(Fault::SilentBefore) => return None,
            Some(Fault::Quota) => return Some(self.error_response(ApiError::Quota)),
            Some(Fault::SoldOut) => return Some(self.error_response(ApiError::SoldOut)),
            _ => match self.dialect {
                Dialect::DigitalOcean => digitalocean::handle_request(&mut world, &request),
                Dialect::Ec2 => ec2::handle_request(&mut world, &request),
                Dialect::Hetzner => hetzner::handle_request(&mut world, &request),
                Dialect::Linode => linode::handle_request(&mut world, &request),
                Dialect::Vultr => vultr::handle_request(&mut world, &request),
            },
        };
        let is_dropped = world.dropping.contains(self.location(&request));
        for server in world.servers.iter_mut().skip(before.len()) {
            if is_dropped {
                server.runs_at = None;
                server.gone_at = Some(server.found_at);
            }
            self.location(&request).clone_into(&mut server.location);
            server.order = match self.dialect {
                Dialect::Ec2 => serde_json::json!(request.query),
                _ => request.body.clone(),
            };
        }
        self.sync_machines(&mut world, &before);
        match fault {
            Some(Fault::BrokenAfter) => Some(self.error_response(ApiError::Broken)),
            Some(Fault::SilentAfter) => None,
            _ => Some(reply.unwrap_or_else(|error| self.error_response(error))),
        }
    }

    /// Returns the error with which the state of the account or of the provider answers a request.
    fn refusal(&self, world: &mut World, request: &ApiRequest) -> Option<ApiError> {
        if world.limited_requests > 0 {
            world.limited_requests -= 1;
            return Some(ApiError::Limited);
        }
        if self.is_delete(request) && world.locked_deletions > 0 {
            world.locked_deletions -= 1;
            return Some(ApiError::Locked);
        }
        if !self.is_create(request) {
            return None;
        }

        world.create_requests += 1;
        let location = self.location(request);
        if world.is_blocked {
            Some(ApiError::Blocked)
        } else if world.sold_out.contains(location) {
            Some(ApiError::SoldOut)
        } else if world.not_offering.contains(location) {
            Some(ApiError::NotOffered)
        } else {
            None
        }
    }

    /// Returns the location that a create request names.
    fn location<'r>(&self, request: &'r ApiRequest) -> &'r str {
        match self.dialect {
            Dialect::Ec2 => ec2::subnet_of(&request.query),
            Dialect::Hetzner => text(&request.body, "location"),
            _ => text(&request.body, "region"),
        }
    }

    fn is_authorized(&self, request: &ApiRequest) -> bool {
        if self.dialect == Dialect::Ec2 {
            return ec2::is_authorized(request);
        }
        let given = request.headers.get("authorization").and_then(|value| value.to_str().ok());
        given == Some(&format!("Bearer {TOKEN}"))
    }

    fn faults(&self, request: &ApiRequest) -> Vec<String> {
        let described = self.description.iter().flat_map(|description| {
            description.faults(&request.method, &request.path, &request.query, &request.body)
        });
        let mut faults: Vec<String> = described.collect();
        faults.extend(match self.dialect {
            Dialect::DigitalOcean => digitalocean::faults(request),
            Dialect::Ec2 => ec2::faults(request),
            Dialect::Hetzner => hetzner::faults(request),
            Dialect::Linode => linode::faults(request),
            Dialect::Vultr => vultr::faults(request),
        });
        faults
    }

    fn is_create(&self, request: &ApiRequest) -> bool {
        match self.servers_path() {
            Some(path) => request.method == "POST" && request.path == path,
            None => request.query.get("Action").is_some_and(|action| action == "RunInstances"),
        }
    }

    fn is_delete(&self, request: &ApiRequest) -> bool {
        match self.servers_path() {
            Some(path) => request.method == "DELETE" && request.path.starts_with(path),
            None => {
                request.query.get("Action").is_some_and(|action| action == "TerminateInstances")
            }
        }
    }

    /// Returns the path of the list of servers. EC2 has none.
    fn servers_path(&self) -> Option<&'static str> {
        match self.dialect {
            Dialect::Ec2 => None,
            Dialect::DigitalOcean => Some("/v2/droplets"),
            Dialect::Hetzner => Some("/servers"),
            Dialect::Linode => Some("/linode/instances"),
            Dialect::Vultr => Some("/instances"),
        }
    }

    fn error_response(&self, error: ApiError) -> ApiResponse {
        match self.dialect {
            Dialect::DigitalOcean => digitalocean::error_response(error),
            Dialect::Ec2 => ec2::error_response(error),
            Dialect::Hetzner => hetzner::error_response(error),
            Dialect::Linode => linode::error_response(error),
            Dialect::Vultr => vultr::error_response(error),
        }
    }

    /// Starts machines for new servers, and stops those of destroyed ones.
    fn sync_machines(self: &Arc<Self>, world: &mut World, before: &[u64]) {
        let Some(boot) = &self.boot else {
            for server in &mut world.servers {
                let host = u8::try_from(server.number % 250 + 1).unwrap();
                // An address from TEST-NET-3 (RFC 5737), which nobody uses.
                server.address.get_or_insert(IpAddr::V4(Ipv4Addr::new(203, 0, 113, host)));
            }
            return;
        };
        for server in &mut world.servers {
            let number = server.number;
            let boot = Arc::clone(boot);
            if !before.contains(&number) {
                let inner = Arc::clone(self);
                let user_data = server.user_data.clone();
                server.runs_at = None;
                let _detached = raptor_sys::task::spawn_blocking(move || {
                    let address = boot.boot(number, &user_data);
                    let mut world = inner.world.lock().unwrap();
                    let Some(server) = world.server(number) else { return };
                    if server.is_rented() {
                        server.address = Some(address);
                        server.runs_at = Some(Instant::now());
                    } else {
                        // The server was destroyed while it was starting.
                        drop(world);
                        boot.end(number);
                    }
                });
            } else if server.gone_at.is_some() && server.address.take().is_some() {
                let _detached = raptor_sys::task::spawn_blocking(move || boot.end(number));
            }
        }
    }
}

/// Parses the parameters of a query string.
fn parse_query(query: &str) -> BTreeMap<String, String> {
    let url = reqwest::Url::parse(&format!("http://x/?{query}")).unwrap();
    url.query_pairs().map(|(key, value)| (key.into_owned(), value.into_owned())).collect()
}

/// Builds a catalogue of `count` items, numbered from 1.
fn several(count: u64, make: impl Fn(u64) -> Value) -> Vec<Value> {
    (1..=count).map(make).collect()
}
