//! Merges the parts of all members into one table. Pure: opens nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};

use raptor_model::exposure::Access;
use raptor_model::gateway::{
    Backend, BackendAddress, ContainerNetwork, GATEWAY_ENTRIES_MAX, GatewayPart, Hashing, Listener,
    ListenerError, Protocol, Route,
};
use raptor_model::route_options::{AddressRange, RouteOptions};
use serde::{Deserialize, Serialize};

use crate::route::Clients;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct SocketKey {
    pub(crate) address: IpAddr,
    pub(crate) is_udp: bool,
    /// It leaves the same port of IPv4 to others. Sockets with routes do not: services share them.
    #[serde(default)]
    pub(crate) is_ipv6_only: bool,
    #[serde(default)]
    pub(crate) is_internal: bool,
    #[serde(default)]
    pub(crate) network: Option<ContainerNetwork>,
    pub(crate) port: PortKey,
}

/// The port that was asked for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum PortKey {
    Fixed(u16),
    Any { cluster: String, name: String },
}

/// Identifies a route for as long as it leads to the same service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RouteKey {
    pub(crate) host: Option<String>,
    pub(crate) path: String,
    pub(crate) cluster: String,
    pub(crate) service: String,
    pub(crate) access: Access,
}

/// What a socket does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MergedSocket {
    pub(crate) protocol: Protocol,
    pub(crate) routes: BTreeMap<RouteKey, BTreeSet<Backend>>,
    /// Of those routes that have `balance: hash`.
    pub(crate) hashings: BTreeMap<RouteKey, Hashing>,
    /// Members learn of a new revision one after the other. Meanwhile a request must satisfy all.
    pub(crate) options: BTreeMap<RouteKey, BTreeSet<RouteOptions>>,
    pub(crate) trusted_proxies: BTreeSet<AddressRange>,
}

impl MergedSocket {
    pub(crate) fn new(protocol: Protocol) -> Self {
        let (routes, hashings, options) = Default::default();
        Self { protocol, routes, hashings, options, trusted_proxies: BTreeSet::new() }
    }

    pub(crate) fn backends(&self) -> impl Iterator<Item = &Backend> {
        let replicas = self.hashings.values().flat_map(|hashing| &hashing.replicas);
        self.routes.values().flatten().chain(replicas.map(|replica| &replica.backend))
    }
}

pub(crate) type ListenerId = (String, String);

/// The parts of all owners as one.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Merged {
    pub(crate) sockets: BTreeMap<SocketKey, MergedSocket>,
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
}

impl SocketKey {
    pub(crate) fn clients(&self) -> Clients {
        match (self.is_internal, &self.network) {
            (true, _) => Clients::Gateways,
            (false, Some(_)) => Clients::Containers,
            (false, None) => Clients::Anybody,
        }
    }
}

impl RouteKey {
    fn of(cluster: &str, route: &Route) -> Self {
        let trimmed = route.path.trim_end_matches('/');
        Self {
            host: route.host.as_deref().map(normal_host),
            path: if trimmed.is_empty() { "/".to_owned() } else { trimmed.to_owned() },
            cluster: cluster.to_owned(),
            service: route.service.clone(),
            access: route.access.clone(),
        }
    }

    fn is_same_place(&self, other: &Self) -> bool {
        self.host == other.host && self.path == other.path
    }

    /// True if one takes the place of the other when an app renames a service.
    pub(crate) fn is_same_entrance(&self, other: &Self) -> bool {
        let app = |key: &Self| key.service.split_once('/').map(|(app, _)| app.to_owned());
        self.is_same_place(other)
            && self.cluster == other.cluster
            && app(self).is_some_and(|own| Some(own) == app(other))
    }

    fn is_same_service(&self, other: &Self) -> bool {
        self.cluster == other.cluster && self.service == other.service
    }
}

/// Host names have no case, and may end with a dot.
pub(crate) fn normal_host(host: &str) -> String {
    host.trim_end_matches('.').to_ascii_lowercase()
}

/// Why the gateway rejects what a member has handed in.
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

/// What is wrong with one listener of a part.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ListenerFault {
    #[error("a tcp or udp listener has one route")]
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

pub(crate) fn check(part: &GatewayPart) -> Result<(), PartError> {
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

/// Merges the parts. If two services want the same place, the one that has it in `before` keeps it; otherwise
/// the owner that comes first gets it. Members of this computer hand in their tasks themselves, so that they
/// are no backends for each other.
pub(crate) fn merge(parts: &BTreeMap<String, GatewayPart>, before: &Merged) -> Merged {
    let mut merged = Merged::default();
    let is_here = |backend: &Backend| match &backend.address {
        BackendAddress::Task(_) | BackendAddress::Proxied { .. } => false,
        BackendAddress::Member(member) => parts.contains_key(&member.node.to_string()),
    };
    let claims: Vec<Claim<'_>> =
        parts.iter().flat_map(|(owner, part)| claims(owner, part)).collect();
    let keys = claims.iter().filter_map(|claim| {
        Some((claim.owner, claim.socket.clone(), claim.route.as_ref()?.0.clone()))
    });
    let keys: BTreeSet<_> = keys.collect();
    let (held, new): (Vec<_>, Vec<_>) = claims.into_iter().partition(|claim| claim.is_held(before));
    for mut claim in held.into_iter().chain(new) {
        // Members learn of a new revision one after the other, and disagree on the name meanwhile.
        if let (Some((key, _)), Some(socket)) =
            (&mut claim.route, merged.sockets.get(&claim.socket))
            && let Some(other) = socket.routes.keys().find(|other| key.is_same_entrance(other))
            && !keys.contains(&(claim.owner, claim.socket.clone(), other.clone()))
        {
            key.clone_from(other);
        }
        let proxies = parts.get(claim.owner).map_or(&[][..], |part| &part.trusted_proxies);
        let new = || MergedSocket::new(claim.listener.protocol);
        merged
            .sockets
            .entry(claim.socket.clone())
            .or_insert_with(new)
            .trusted_proxies
            .extend(proxies);
        claim.add_to(&mut merged, &is_here);
    }
    merged
}

/// One route of one owner, or a listener without any.
struct Claim<'a> {
    owner: &'a str,
    listener: &'a Listener,
    socket: SocketKey,
    route: Option<(RouteKey, &'a Route)>,
}

fn claims<'a>(owner: &'a str, part: &'a GatewayPart) -> Vec<Claim<'a>> {
    let mut claims = Vec::new();
    for listener in &part.listeners {
        let socket = SocketKey::of(&part.cluster, listener);
        for route in &listener.routes {
            let route = Some((RouteKey::of(&part.cluster, route), route));
            claims.push(Claim { owner, listener, socket: socket.clone(), route });
        }
        if listener.routes.is_empty() {
            claims.push(Claim { owner, listener, socket, route: None });
        }
    }
    claims
}

impl Claim<'_> {
    fn is_held(&self, before: &Merged) -> bool {
        let socket = before.sockets.get(&self.socket);
        socket.is_some_and(|socket| {
            socket.protocol == self.listener.protocol
                && self.route.as_ref().is_some_and(|(key, _)| socket.routes.contains_key(key))
        })
    }

    fn add_to(self, merged: &mut Merged, is_here: &dyn Fn(&Backend) -> bool) {
        let protocol = self.listener.protocol;
        let socket =
            merged.sockets.entry(self.socket).or_insert_with(|| MergedSocket::new(protocol));
        let Some((key, route)) = self.route else { return };
        let rival = socket.routes.keys().find(|other| {
            socket.protocol != protocol || (key.is_same_place(other) && !key.is_same_service(other))
        });
        if let Some(rival) = rival {
            let address = place(self.listener, &key);
            let (service, cluster) = (rival.service.clone(), rival.cluster.clone());
            let error = ListenerError::Conflict { address, service, cluster };
            merged.errors.insert((self.owner.to_owned(), self.listener.name.clone()), error);
            return;
        }
        if let Some(hashing) = &route.hashing {
            let new = || Hashing { key: hashing.key.clone(), replicas: Vec::new() };
            let replicas = hashing.replicas.iter().filter(|replica| !is_here(&replica.backend));
            let merged = socket.hashings.entry(key.clone()).or_insert_with(new);
            merged.replicas.extend(replicas.cloned());
        }
        socket.options.entry(key.clone()).or_default().insert(route.options.clone());
        let backends = route.backends.iter().filter(|backend| !is_here(backend));
        socket.routes.entry(key).or_default().extend(backends.cloned());
    }
}

/// Address, host and path, for a person.
fn place(listener: &Listener, route: &RouteKey) -> String {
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

    fn part(cluster: &str, port: Option<u16>, service: &str, task: &str) -> GatewayPart {
        let backend = serde_json::json!({"task": task, "address": "127.0.0.1:9"});
        let route = serde_json::json!({"service": service, "backends": [backend]});
        let listener = serde_json::json!({
            "name": format!("{service}:80"), "address": "::", "port": port, "protocol": "http",
            "routes": [route],
        });
        serde_json::from_value(serde_json::json!({"cluster": cluster, "listeners": [listener]}))
            .unwrap()
    }

    fn parts(all: &[(&str, GatewayPart)]) -> BTreeMap<String, GatewayPart> {
        all.iter().map(|(owner, part)| ((*owner).to_owned(), part.clone())).collect()
    }

    #[test]
    fn members_of_a_cluster_share_the_port_of_a_service() {
        for port in [Some(80), None] {
            let parts =
                parts(&[("a", part("x", port, "web", "1")), ("b", part("x", port, "web", "2"))]);
            let merged = merge(&parts, &Merged::default());
            assert_eq!((merged.sockets.len(), merged.errors.len()), (1, 0));
            let socket = merged.sockets.values().next().unwrap();
            assert_eq!(socket.routes.values().next().unwrap().len(), 2);
        }
    }

    #[test]
    fn member_of_this_computer_is_no_backend_of_another() {
        let (near, far) = (key(1).node_id(), key(2).node_id());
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
        let merged = merge(&parts, &Merged::default());
        let routes = &merged.sockets.values().next().unwrap().routes;
        let backends = routes.values().next().unwrap();
        let tasks: Vec<&str> = backends.iter().map(|backend| backend.task.as_str()).collect();
        assert_eq!(tasks, ["1", "2", &far.to_string()]);
    }

    #[test]
    fn another_cluster_with_the_same_service_gets_its_own_port_or_a_conflict() {
        let any = parts(&[("a", part("x", None, "web", "1")), ("b", part("y", None, "web", "2"))]);
        assert_eq!(merge(&any, &Merged::default()).sockets.len(), 2);

        let fixed = parts(&[
            ("a", part("x", Some(80), "web", "1")),
            ("b", part("y", Some(80), "web", "2")),
        ]);
        let merged = merge(&fixed, &Merged::default());
        let error = &merged.errors[&("b".to_owned(), "web:80".to_owned())];
        assert_eq!(error.to_string(), "port 80 is already routed to web of cluster x");
    }

    #[test]
    fn service_that_has_a_port_keeps_it_whoever_comes_first() {
        let before = merge(&parts(&[("b", part("y", Some(80), "web", "2"))]), &Merged::default());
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
            &Merged::default(),
        );
        assert_eq!(merged.errors.len(), 1);
        assert_eq!(merged.sockets.values().next().unwrap().protocol, Protocol::Tcp);
    }

    #[test]
    fn invalid_parts_are_refused_with_a_reason() {
        let good = part("x", Some(80), "web", "1");
        assert_eq!(check(&good), Ok(()));
        let broken = |change: fn(&mut Listener)| {
            let mut part = good.clone();
            change(&mut part.listeners[0]);
            check(&part).unwrap_err().to_string()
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
        assert!(check(&twice).unwrap_err().to_string().contains("two listeners"));
    }
}
