//! Validates the parts that the members send, and merges them into one routing table. This module
//! does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};

use raptor_model::exposure::RouteAccess;
use raptor_model::gateway::{
    Backend, BackendAddress, ContainerNetwork, GATEWAY_ENTRIES_MAX, HashBalancing, Listener,
    ListenerError, ProtectedPath, Protocol, Route, RoutingTablePart,
};
use raptor_model::route_options::{AddressRange, RouteOptions};
use serde::{Deserialize, Serialize};

use crate::route::ClientKind;

/// The identity of a listening socket. Listeners with the same key share one socket.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct SocketKey {
    pub(crate) address: IpAddr,
    pub(crate) is_udp: bool,
    /// Whether the socket accepts only IPv6, and leaves the same IPv4 port free. This is never set
    /// for HTTP sockets, because services share them.
    #[serde(default)]
    pub(crate) is_ipv6_only: bool,
    /// Whether the listener serves only the gateways of other members.
    #[serde(default)]
    pub(crate) is_internal: bool,
    /// The Docker network in which the listener serves containers. `None` for a listener on the
    /// host.
    #[serde(default)]
    pub(crate) network: Option<ContainerNetwork>,
    pub(crate) port: PortKey,
}

/// The port that a listener requests.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum PortKey {
    Fixed(u16),
    /// Any free port. The cluster and the listener's name distinguish it from other such listeners.
    Any {
        cluster: String,
        name: String,
    },
}

/// Identifies a route for as long as it leads to the same service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RouteKey {
    pub(crate) host: Option<String>,
    pub(crate) path: String,
    pub(crate) cluster: String,
    pub(crate) service: String,
    pub(crate) access: RouteAccess,
}

/// The merged configuration of one socket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MergedSocket {
    pub(crate) protocol: Protocol,
    pub(crate) routes: BTreeMap<RouteKey, BTreeSet<Backend>>,
    /// The hash key and replicas of each route that has `balance: hash`.
    pub(crate) hashings: BTreeMap<RouteKey, HashBalancing>,
    /// The options of each route. Members learn of a new revision one after the other, and
    /// meanwhile a request must satisfy all their options.
    pub(crate) options: BTreeMap<RouteKey, BTreeSet<RouteOptions>>,
    /// The protected paths of each route, according to any member.
    pub(crate) protected_paths: BTreeMap<RouteKey, BTreeSet<ProtectedPath>>,
    pub(crate) trusted_proxies: BTreeSet<AddressRange>,
}

impl MergedSocket {
    pub(crate) fn new(protocol: Protocol) -> Self {
        Self {
            protocol,
            routes: BTreeMap::new(),
            hashings: BTreeMap::new(),
            options: BTreeMap::new(),
            protected_paths: BTreeMap::new(),
            trusted_proxies: BTreeSet::new(),
        }
    }

    pub(crate) fn backends(&self) -> impl Iterator<Item = &Backend> {
        let replicas = self.hashings.values().flat_map(|hashing| &hashing.replicas);
        self.routes.values().flatten().chain(replicas.map(|replica| &replica.backend))
    }
}

/// The identity of a listener: the member that owns it, and the listener's name.
pub(crate) type ListenerId = (String, String);

/// The routing table that results from merging the parts of all members.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct MergedTable {
    pub(crate) sockets: BTreeMap<SocketKey, MergedSocket>,
    /// The listeners that lost a conflict with another service.
    pub(crate) errors: BTreeMap<ListenerId, ListenerError>,
}

impl SocketKey {
    pub(crate) fn of(cluster: &str, listener: &Listener) -> Self {
        let any = || PortKey::Any { cluster: cluster.to_owned(), name: listener.name.clone() };
        Self {
            address: listener.address,
            is_udp: listener.protocol == Protocol::Udp,
            is_ipv6_only: !listener.protocol.has_routes()
                && listener.address == Ipv6Addr::UNSPECIFIED
                && listener.routes.iter().all(|route| route.access.is_ipv6_only),
            is_internal: listener.is_internal,
            network: listener.network.clone(),
            port: listener.port.filter(|port| *port != 0).map_or_else(any, PortKey::Fixed),
        }
    }

    pub(crate) fn client_kind(&self) -> ClientKind {
        match (self.is_internal, &self.network) {
            (true, _) => ClientKind::Gateways,
            (false, Some(_)) => ClientKind::Containers,
            (false, None) => ClientKind::Anybody,
        }
    }
}

impl RouteKey {
    fn of(cluster: &str, route: &Route) -> Self {
        let trimmed = route.path.trim_end_matches('/');
        Self {
            host: route.host.as_deref().map(normalise_host),
            path: if trimmed.is_empty() { "/".to_owned() } else { trimmed.to_owned() },
            cluster: cluster.to_owned(),
            service: route.service.clone(),
            access: route.access.clone(),
        }
    }

    fn is_same_place(&self, other: &Self) -> bool {
        self.host == other.host && self.path == other.path
    }

    /// Returns whether both routes have the same host, path, cluster and app. One then replaces the
    /// other when the app renames a service.
    pub(crate) fn is_same_except_service(&self, other: &Self) -> bool {
        let app = |key: &Self| key.service.split_once('/').map(|(app, _)| app.to_owned());
        self.is_same_place(other)
            && self.cluster == other.cluster
            && app(self).is_some_and(|own| Some(own) == app(other))
    }

    fn is_same_service(&self, other: &Self) -> bool {
        self.cluster == other.cluster && self.service == other.service
    }
}

/// Converts a hostname to lower case, and removes any trailing dot.
pub(crate) fn normalise_host(host: &str) -> String {
    host.trim_end_matches('.').to_ascii_lowercase()
}

/// The reason why the gateway rejects a member's part of the routing table.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PartError {
    #[error("more than {GATEWAY_ENTRIES_MAX} listeners")]
    TooManyListeners,
    #[error("more than {GATEWAY_ENTRIES_MAX} hosts with TLS")]
    TooManyTlsHosts,
    #[error("two listeners are called {name:?}")]
    DuplicateListener { name: String },
    #[error("{name}: {fault}")]
    Listener { name: String, fault: ListenerFault },
}

/// The reason why one listener in a member's part of the routing table is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ListenerFault {
    #[error("a tcp or udp listener must have exactly one route")]
    NeedsOneRoute,
    #[error("its network is not valid")]
    InvalidNetwork,
    #[error("more than {GATEWAY_ENTRIES_MAX} routes")]
    TooManyRoutes,
    #[error("more than {GATEWAY_ENTRIES_MAX} backends")]
    TooManyBackends,
    #[error("the path {path:?} does not begin with /")]
    RelativePath { path: String },
    #[error("{host:?} is not a host name")]
    InvalidHost { host: String },
}

/// Validates a member's part of the routing table before it is merged with the others.
pub(crate) fn validate_part(part: &RoutingTablePart) -> Result<(), PartError> {
    if part.listeners.len() > GATEWAY_ENTRIES_MAX {
        return Err(PartError::TooManyListeners);
    }

    let mut names = BTreeSet::new();
    for listener in &part.listeners {
        let name = &listener.name;
        if !names.insert(name) {
            return Err(PartError::DuplicateListener { name: name.clone() });
        }
        check_listener(listener)
            .map_err(|fault| PartError::Listener { name: name.clone(), fault })?;
    }
    Ok(())
}

fn check_listener(listener: &Listener) -> Result<(), ListenerFault> {
    if !listener.protocol.has_routes() && listener.routes.len() != 1 {
        return Err(ListenerFault::NeedsOneRoute);
    }
    if listener.network.as_ref().is_some_and(|network| !network.is_valid()) {
        return Err(ListenerFault::InvalidNetwork);
    }
    if listener.routes.len() > GATEWAY_ENTRIES_MAX {
        return Err(ListenerFault::TooManyRoutes);
    }

    for route in &listener.routes {
        if !route.path.starts_with('/') {
            return Err(ListenerFault::RelativePath { path: route.path.clone() });
        }
        if let Some(host) = &route.host
            && !is_host(host)
        {
            return Err(ListenerFault::InvalidHost { host: host.clone() });
        }
        let replicas = route.hashing.as_ref().map_or(0, |hashing| hashing.replicas.len());
        if route.backends.len().max(replicas) > GATEWAY_ENTRIES_MAX {
            return Err(ListenerFault::TooManyBackends);
        }
    }
    Ok(())
}

fn is_host(host: &str) -> bool {
    let name = host.strip_prefix("*.").unwrap_or(host);
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._:[]".contains(&byte);
    !name.is_empty() && name.len() <= 253 && name.bytes().all(is_allowed)
}

/// Merges the members' parts of the routing table into one table.
///
/// If two services want the same port, host and path, the service that has them in `before` keeps
/// them. Otherwise the first owner gets them. Backends that point to another member on this host
/// are left out, because that member sends its tasks itself.
pub(crate) fn merge(
    parts: &BTreeMap<String, RoutingTablePart>,
    before: &MergedTable,
) -> MergedTable {
    let mut merged = MergedTable::default();
    let is_local_member = |backend: &Backend| match &backend.address {
        BackendAddress::Task(_) | BackendAddress::Proxied { .. } => false,
        BackendAddress::Member(member) => parts.contains_key(&member.node.to_string()),
    };

    let route_requests: Vec<RouteRequest<'_>> =
        parts.iter().flat_map(|(owner, part)| route_requests(owner, part)).collect();
    let mut keys = BTreeSet::new();
    for request in &route_requests {
        if let Some((key, _)) = &request.route {
            keys.insert((request.owner, request.socket.clone(), key.clone()));
        }
    }
    let (held, new): (Vec<_>, Vec<_>) =
        route_requests.into_iter().partition(|request| request.is_held(before));

    for mut request in held.into_iter().chain(new) {
        // Members learn of a new revision one after the other, and disagree on the service's name
        // meanwhile.
        if let (Some((key, _)), Some(socket)) =
            (&mut request.route, merged.sockets.get(&request.socket))
            && let Some(other) =
                socket.routes.keys().find(|other| key.is_same_except_service(other))
            && !keys.contains(&(request.owner, request.socket.clone(), other.clone()))
        {
            key.clone_from(other);
        }

        let proxies = parts.get(request.owner).map_or(&[][..], |part| &part.trusted_proxies);
        let new = || MergedSocket::new(request.listener.protocol);
        merged
            .sockets
            .entry(request.socket.clone())
            .or_insert_with(new)
            .trusted_proxies
            .extend(proxies);
        request.add_to(&mut merged, &is_local_member);
    }
    merged
}

/// One member's request for a route on a socket, or for a socket without routes.
struct RouteRequest<'a> {
    owner: &'a str,
    listener: &'a Listener,
    socket: SocketKey,
    route: Option<(RouteKey, &'a Route)>,
}

fn route_requests<'a>(owner: &'a str, part: &'a RoutingTablePart) -> Vec<RouteRequest<'a>> {
    let mut route_requests = Vec::new();
    for listener in &part.listeners {
        let socket = SocketKey::of(&part.cluster, listener);
        for route in &listener.routes {
            let route = Some((RouteKey::of(&part.cluster, route), route));
            route_requests.push(RouteRequest { owner, listener, socket: socket.clone(), route });
        }
        if listener.routes.is_empty() {
            route_requests.push(RouteRequest { owner, listener, socket, route: None });
        }
    }
    route_requests
}

impl RouteRequest<'_> {
    /// Returns whether the previous table already had this route.
    fn is_held(&self, before: &MergedTable) -> bool {
        let socket = before.sockets.get(&self.socket);
        socket.is_some_and(|socket| {
            socket.protocol == self.listener.protocol
                && self.route.as_ref().is_some_and(|(key, _)| socket.routes.contains_key(key))
        })
    }

    /// Adds the route to `merged`, or records a conflict with the service that already has its
    /// place.
    fn add_to(self, merged: &mut MergedTable, is_local_member: &dyn Fn(&Backend) -> bool) {
        let protocol = self.listener.protocol;
        let socket =
            merged.sockets.entry(self.socket).or_insert_with(|| MergedSocket::new(protocol));
        let Some((key, route)) = self.route else { return };

        let rival = socket.routes.keys().find(|other| {
            socket.protocol != protocol || (key.is_same_place(other) && !key.is_same_service(other))
        });
        if let Some(rival) = rival {
            let address = describe_place(self.listener, &key);
            let service = rival.service.clone();
            let cluster = rival.cluster.clone();
            let error = ListenerError::Conflict { address, service, cluster };
            merged.errors.insert((self.owner.to_owned(), self.listener.name.clone()), error);
            return;
        }

        if let Some(hashing) = &route.hashing {
            let new = || HashBalancing { key: hashing.key.clone(), replicas: Vec::new() };
            let replicas =
                hashing.replicas.iter().filter(|replica| !is_local_member(&replica.backend));
            let merged = socket.hashings.entry(key.clone()).or_insert_with(new);
            merged.replicas.extend(replicas.cloned());
        }

        socket.options.entry(key.clone()).or_default().insert(route.options.clone());
        let protected_paths = socket.protected_paths.entry(key.clone()).or_default();
        protected_paths.extend(route.protected_paths.iter().cloned());
        let backends = route.backends.iter().filter(|backend| !is_local_member(backend));
        socket.routes.entry(key).or_default().extend(backends.cloned());
    }
}

/// Describes a route's port, host and path for an error message.
fn describe_place(listener: &Listener, route: &RouteKey) -> String {
    let port = listener.port.map_or_else(|| "any".to_owned(), |port| port.to_string());
    let host = route.host.as_deref().unwrap_or_default();
    let path = if route.path == "/" { "" } else { &route.path };
    let separator = if host.is_empty() && path.is_empty() { "" } else { " " };
    format!("port {port}{separator}{host}{path}")
}

#[cfg(test)]
mod tests {
    use raptor_model::gateway::{BackendState, MemberPort};
    use raptor_model::identity::testing::key;

    use super::*;

    fn part(cluster: &str, port: Option<u16>, service: &str, task: &str) -> RoutingTablePart {
        let backend = serde_json::json!({"task": task, "address": "127.0.0.1:9"});
        let route = serde_json::json!({"service": service, "backends": [backend]});
        let listener = serde_json::json!({
            "name": format!("{service}:80"), "address": "::", "port": port, "protocol": "http",
            "routes": [route],
        });
        serde_json::from_value(serde_json::json!({"cluster": cluster, "listeners": [listener]}))
            .unwrap()
    }

    fn parts(all: &[(&str, RoutingTablePart)]) -> BTreeMap<String, RoutingTablePart> {
        all.iter().map(|(owner, part)| ((*owner).to_owned(), part.clone())).collect()
    }

    #[test]
    fn members_of_a_cluster_share_the_port_of_a_service() {
        for port in [Some(80), None] {
            let parts =
                parts(&[("a", part("x", port, "web", "1")), ("b", part("x", port, "web", "2"))]);
            let merged = merge(&parts, &MergedTable::default());
            assert_eq!((merged.sockets.len(), merged.errors.len()), (1, 0));
            let socket = merged.sockets.values().next().unwrap();
            assert_eq!(socket.routes.values().next().unwrap().len(), 2);
        }
    }

    #[test]
    fn member_of_this_host_is_no_backend_of_another() {
        let near = key(1).node_id();
        let far = key(2).node_id();
        let mut own = part("x", Some(80), "web", "1");
        let others = [near, far].map(|node| Backend {
            task: node.to_string(),
            address: BackendAddress::Member(MemberPort {
                node,
                port: "web:80/http".to_owned(),
                agent: "agent.sock".into(),
            }),
            state: BackendState::Ready,
        });
        own.listeners[0].routes[0].backends.extend(others);
        let near = near.to_string();
        let parts = parts(&[("a", own), (&near, part("x", Some(80), "web", "2"))]);
        let merged = merge(&parts, &MergedTable::default());
        let routes = &merged.sockets.values().next().unwrap().routes;
        let backends = routes.values().next().unwrap();
        let tasks: Vec<&str> = backends.iter().map(|backend| backend.task.as_str()).collect();
        assert_eq!(tasks, ["1", "2", &far.to_string()]);
    }

    #[test]
    fn another_cluster_with_the_same_service_gets_its_own_port_or_a_conflict() {
        let any = parts(&[("a", part("x", None, "web", "1")), ("b", part("y", None, "web", "2"))]);
        assert_eq!(merge(&any, &MergedTable::default()).sockets.len(), 2);

        let fixed = parts(&[
            ("a", part("x", Some(80), "web", "1")),
            ("b", part("y", Some(80), "web", "2")),
        ]);
        let merged = merge(&fixed, &MergedTable::default());
        let error = &merged.errors[&("b".to_owned(), "web:80".to_owned())];
        assert_eq!(error.to_string(), "port 80 is already routed to web of cluster x");
    }

    #[test]
    fn service_that_has_a_port_keeps_it_whoever_comes_first() {
        let before =
            merge(&parts(&[("b", part("y", Some(80), "web", "2"))]), &MergedTable::default());
        let both = parts(&[
            ("a", part("x", Some(80), "web", "1")),
            ("b", part("y", Some(80), "web", "2")),
        ]);
        let merged = merge(&both, &before);
        assert_eq!(merged.errors.keys().next().unwrap().0, "a");
    }

    #[test]
    fn tcp_and_http_do_not_share_a_port() {
        let mut tcp = part("x", Some(80), "db", "1");
        tcp.listeners[0].protocol = Protocol::Tcp;
        let merged = merge(
            &parts(&[("a", tcp), ("b", part("x", Some(80), "web", "2"))]),
            &MergedTable::default(),
        );
        assert_eq!(merged.errors.len(), 1);
        assert_eq!(merged.sockets.values().next().unwrap().protocol, Protocol::Tcp);
    }

    #[test]
    fn invalid_parts_are_refused_with_a_reason() {
        let good = part("x", Some(80), "web", "1");
        assert_eq!(validate_part(&good), Ok(()));
        let broken = |change: fn(&mut Listener)| {
            let mut part = good.clone();
            change(&mut part.listeners[0]);
            validate_part(&part).unwrap_err().to_string()
        };
        assert!(broken(|listener| listener.routes[0].path = "api".into()).contains("begin with /"));
        assert!(
            broken(|listener| listener.routes[0].host = Some("a b".into())).contains("host name")
        );
        assert!(
            broken(|listener| listener.routes[0].host = Some(String::new())).contains("host name")
        );
        assert!(
            broken(|listener| {
                listener.protocol = Protocol::Tcp;
                listener.routes.clear();
            })
            .contains("one route")
        );
        let mut twice = good;
        twice.listeners.push(twice.listeners[0].clone());
        assert!(validate_part(&twice).unwrap_err().to_string().contains("two listeners"));
    }
}
