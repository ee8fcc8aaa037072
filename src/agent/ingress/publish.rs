//! Builds the listeners that this member needs from the gateway: one for each published port, with
//! its backends.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use raptor_model::exposure::{MemberNetwork, RouteAccess, Scope, is_public};
use raptor_model::gateway::{
    Backend, BackendAddress, BackendState, HTTP_PORT, HTTPS_PORT, HashBalancing, HashReplica,
    Listener, MemberPort, Protocol, Route, SAME_PORT_AS_CLIENT, service_port_name,
};
use raptor_model::route_options::RouteOptions;
use raptor_model::service::{HttpRoute, NetworkMode, PortProtocol, PublishedPort, Replicas};
use raptor_model::{AppName, AppRecord, AppSpec, NodeId, ServiceName, ServiceSpec, TaskId};
use raptor_planner::services::DrainState;
use raptor_planner::services::exposure::ExposureContext;
use raptor_planner::services::status::ANY_ADDRESS;
use raptor_planner::workers::task_protocol;
use raptor_runtime::RuntimeKind;

use crate::ingress::protected_paths::ProtectedPaths;
use crate::net::dns::answer::DOMAIN;

/// The ports on which services usually speak HTTP.
const COMMON_HTTP_PORTS: [u16; 9] = [80, 3000, 4000, 5000, 8000, 8080, 8081, 8888, 9000];

/// The identity of a gateway listener. Its `Display` form is the listener's name, which the gateway
/// uses in reports and other members use to connect to it.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ListenerKey<'a> {
    /// The listener for an entry of a service's `ports`.
    Published { app: &'a AppName, service: &'a ServiceName, port: &'a PublishedPort },
    /// The listener through which other members reach this member's ready tasks.
    Internal { app: &'a AppName, service: &'a ServiceName, port: u16, protocol: Protocol },
    /// The listener through which other members reach this member's running tasks while no task is
    /// ready.
    Running { app: &'a AppName, service: &'a ServiceName, port: u16, protocol: Protocol },
    /// The listener through which other members reach one replica of a service with
    /// `balance: hash`.
    Slot { app: &'a AppName, service: &'a ServiceName, port: u16, slot: u32 },
    /// The listener through which containers reach a service by its name.
    Named {
        app: &'a AppName,
        service: &'a ServiceName,
        network: &'a str,
        port: u16,
        protocol: Protocol,
    },
}

impl fmt::Display for ListenerKey<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Published { app, service, port } => {
                write!(formatter, "{app}/{service} ")?;
                if let Some(ip) = port.host_ip {
                    write!(formatter, "{ip}:")?;
                }
                if let Some(published) = port.published {
                    write!(formatter, "{published}:")?;
                }
                write!(formatter, "{}/{}", port.target, port.protocol)?;
                if port.http.as_ref().is_some_and(|http| http.options.is_exact_port) {
                    formatter.write_str(" http")?;
                } else if let Some(http) = &port.http {
                    let scheme = if http.https { "https" } else { "http" };
                    write!(formatter, " {scheme}://{}{}", http.host, http.path)?;
                }
                Ok(())
            }
            Self::Internal { app, service, port, protocol } => {
                formatter.write_str(&service_port_name(app, service, port, protocol))
            }
            Self::Running { app, service, port, protocol } => {
                write!(formatter, "{}/running", service_port_name(app, service, port, protocol))
            }
            Self::Slot { app, service, port, slot } => {
                write!(
                    formatter,
                    "{}/{slot}",
                    service_port_name(app, service, port, Protocol::Http)
                )
            }
            Self::Named { app, service, network, port, protocol } => {
                write!(
                    formatter,
                    "{} in {network}",
                    service_port_name(app, service, port, protocol)
                )
            }
        }
    }
}

/// The state of a local task that determines how traffic is routed to it.
pub(crate) struct RoutedTask {
    pub(crate) id: TaskId,
    pub(crate) traffic: DrainState,
    pub(crate) is_running: bool,
    pub(crate) is_ready: bool,
    /// The ports that the task's own revision publishes.
    pub(crate) ports: Vec<PublishedPort>,
    /// The address at which the gateway reaches the task, keyed by the task's port.
    pub(crate) addresses: BTreeMap<u16, SocketAddr>,
}

/// The inputs for building the listeners and routes of one app.
pub(crate) struct RouteBuilder<'a> {
    pub(crate) app: &'a AppSpec,
    /// The tasks on this member, sorted by ID.
    pub(crate) tasks: &'a [RoutedTask],
    /// The app's record in the document, which lists the members that have tasks of each service.
    pub(crate) record: &'a AppRecord,
    pub(crate) me: NodeId,
    pub(crate) network: &'a MemberNetwork,
    /// The path of this agent's API socket.
    pub(crate) socket: &'a Path,
}

/// Returns the gateway listeners for an app.
///
/// Each published port gets a listener that routes to the local tasks and to the other members with
/// tasks. Each port that other members connect to gets an internal listener that routes only to the
/// local tasks.
pub(crate) fn listeners(
    publisher: &RouteBuilder<'_>,
    protected: &ProtectedPaths<'_>,
) -> Vec<Listener> {
    let app = &publisher.app.name;
    let mut listeners = Vec::new();
    for (name, service) in &publisher.app.services {
        let ports =
            service.ports.iter().filter(|port| publisher.network.may_publish(service, port));
        listeners.extend(ports.filter_map(|port| publisher.published(name, port, protected)));

        let nodes = publisher.record.observed.nodes.get(name);
        if nodes.is_some_and(|nodes| nodes.contains(&publisher.me)) {
            let mut internal_ports: BTreeSet<_> =
                service.ports.iter().map(|port| (port.target, task_protocol(port))).collect();
            internal_ports.extend(discovery_ports(service));
            let guarded =
                service.ports.iter().filter(|port| !protected.behind(name, port).is_empty());
            internal_ports.extend(guarded.map(|port| (port.target, Protocol::Http)));
            for (port, protocol) in internal_ports {
                let key = ListenerKey::Internal { app, service: name, port, protocol };
                listeners.push(internal_listener(
                    key,
                    protocol,
                    publisher.own_route(name, port, false),
                ));
                if publisher.record.observed.unready.contains_key(name) {
                    let key = ListenerKey::Running { app, service: name, port, protocol };
                    listeners.push(internal_listener(
                        key,
                        protocol,
                        publisher.own_route(name, port, true),
                    ));
                }
            }
        }

        if service.hash_key.is_some() {
            let routes = service.ports.iter().filter(|port| port.http.is_some());
            for port in routes.map(|route| route.target).collect::<BTreeSet<_>>() {
                for (slot, backend) in publisher.own_slots(name, port) {
                    let key = ListenerKey::Slot { app, service: name, port, slot };
                    let route = publisher.route_to(name, backend.into_iter().collect());
                    listeners.push(internal_listener(key, Protocol::Http, route));
                }
            }
        }
    }
    listeners
}

/// Removes the `old` revision's listeners on host ports that tasks of the `new` revision bind
/// themselves. The new tasks could not start while the gateway holds those ports.
pub(crate) fn release_task_ports(listeners: &mut Vec<Listener>, old: &AppSpec, new: &AppSpec) {
    let owners = new.services.iter().filter(|(_, next)| next.may_open_host_ports());
    for (service, spec) in &old.services {
        // A service that only the new revision has may be this service under a new name.
        let is_successor = |name: &ServiceName| {
            name == service
                || !old.services.contains_key(name) && !new.services.contains_key(service)
        };
        let is_released = |port: &&PublishedPort| {
            let Some(number) = port.published else { return false };
            owners.clone().any(|(name, next)| {
                next.expose.contains(&number) || (number == port.target && is_successor(name))
            })
        };
        for port in spec.ports.iter().filter(is_released) {
            let name = ListenerKey::Published { app: &old.name, service, port }.to_string();
            listeners.retain(|listener| listener.name != name);
        }
    }
}

fn is_http(listener: &Listener) -> bool {
    matches!(listener.protocol, Protocol::Http | Protocol::Https)
}

/// Returns whether two listeners need the same port and transport protocol on overlapping
/// addresses.
fn has_same_socket(left: &Listener, right: &Listener) -> bool {
    let is_same_port = left.port.is_some() && left.port == right.port;
    let is_same_transport = (left.protocol == Protocol::Udp) == (right.protocol == Protocol::Udp);
    let are_on_host = left.network.is_none() && right.network.is_none();
    let has_wildcard = left.address.is_unspecified() || right.address.is_unspecified();
    is_same_port
        && is_same_transport
        && (left.address == right.address || are_on_host && has_wildcard)
}

/// Returns whether two listeners have the same address and protocol, and the same host and path in
/// their first route.
fn has_same_entry_point(left: &Listener, right: &Listener) -> bool {
    let left_route = left.routes.first().map(|route| (&route.host, &route.path));
    let right_route = right.routes.first().map(|route| (&route.host, &route.path));
    left.address == right.address && left.protocol == right.protocol && left_route == right_route
}

/// Merges the listeners of the `old` and the `new` revision during a rolling update.
/// Everything that the old revision publishes keeps working until the new revision is accepted.
pub(crate) fn merge_listeners(old: Vec<Listener>, mut new: Vec<Listener>) -> Vec<Listener> {
    let mut kept = Vec::new();
    for mut listener in old {
        let is_same = |other: &&mut Listener| {
            other.name == listener.name
                || (has_same_socket(other, &listener) && has_same_entry_point(other, &listener))
        };
        if let Some(same) = new.iter_mut().find(is_same) {
            // The service may have a new name or target port. The backends of both revisions serve
            // the route.
            for (route, old) in same.routes.iter_mut().zip(listener.routes) {
                route.options.inherit_restrictions(&old.options);
                for backend in old.backends {
                    if !route.backends.contains(&backend) {
                        route.backends.push(backend);
                    }
                }
            }
        } else {
            if is_http(&listener) && !listener.is_internal {
                restrict_old_routes(&mut listener, &new);
            }
            // Only HTTP routes can share a socket.
            let shares = |other: &Listener| {
                is_http(other)
                    && (other.address, other.protocol) == (listener.address, listener.protocol)
            };
            new.retain(|other| !has_same_socket(other, &listener) || shares(other));
            kept.push(listener);
        }
    }
    new.extend(kept);
    new
}

/// Applies the access restrictions of a service's new routes to its `old` routes, if all new routes
/// are restricted. An old route also leads to the new tasks, which may rely on those restrictions.
fn restrict_old_routes(old: &mut Listener, new: &[Listener]) {
    let published =
        new.iter().filter(|listener| !listener.is_internal && listener.network.is_none());
    let routes = published
        .flat_map(|listener| &listener.routes)
        .filter(|route| route.options.redirect_to.is_none());
    for old in &mut old.routes {
        let mut same = routes.clone().filter(|route| route.service == old.service);
        if same.clone().all(|route| route.options.is_restricted())
            && let Some(route) = same.next()
        {
            old.options.inherit_restrictions(&route.options);
        }
    }
}

/// Returns the ports on which containers can reach a service by its name.
///
/// A container is reachable on every port. A process shares the machine's ports, so only the ports
/// in its Compose file are included.
pub(super) fn discovery_ports(service: &ServiceSpec) -> BTreeSet<(u16, Protocol)> {
    if service.network_mode != NetworkMode::App {
        return BTreeSet::new();
    }
    if RuntimeKind::of(service) == RuntimeKind::Docker {
        let proxied = service.ports.iter().filter(|port| port.proxy_protocol);
        let every = [(SAME_PORT_AS_CLIENT, Protocol::Tcp), (SAME_PORT_AS_CLIENT, Protocol::Udp)];
        return proxied.map(|port| (port.target, Protocol::Tcp)).chain(every).collect();
    }
    let published = service.ports.iter().map(|port| match port.protocol {
        PortProtocol::Tcp => (port.target, Protocol::Tcp),
        PortProtocol::Udp => (port.target, Protocol::Udp),
    });
    published.chain(service.expose.iter().map(|port| (*port, Protocol::Tcp))).collect()
}

impl RouteBuilder<'_> {
    /// Returns the route to a service's tasks on all members.
    /// If `or_running` is set and no task is ready, the route leads to the tasks that are running.
    pub(crate) fn route(
        &self,
        service: &ServiceName,
        port: u16,
        protocol: Protocol,
        or_running: bool,
    ) -> Route {
        let app = &self.app.name;
        let includes_running = or_running && self.record.observed.unready.contains_key(service);
        let mut route = self.own_route(service, port, includes_running);
        let name = if includes_running {
            ListenerKey::Running { app, service, port, protocol }.to_string()
        } else {
            ListenerKey::Internal { app, service, port, protocol }.to_string()
        };

        for &node in self.record.observed.nodes.get(service).into_iter().flatten() {
            if node != self.me {
                route.backends.push(member_backend(node, &name, self.socket));
            }
        }
        route
    }

    /// Returns the route to a service's tasks on this member only.
    fn own_route(&self, service: &ServiceName, port: u16, includes_running: bool) -> Route {
        let tasks = self.tasks.iter().filter(|task| task.id.service() == service);
        let ports = self.app.services.get(service).map_or(&[][..], |service| &service.ports);
        let backends = tasks
            .filter_map(|task| task_backend(task, task_port(task, ports, port), includes_running));
        self.route_to(service, backends.collect())
    }

    fn route_to(&self, service: &ServiceName, backends: Vec<Backend>) -> Route {
        let service = format!("{}/{service}", self.app.name);
        Route {
            host: None,
            path: "/".to_owned(),
            service,
            backends,
            hashing: None,
            access: RouteAccess::default(),
            options: RouteOptions::default(),
            protected_paths: Vec::new(),
        }
    }

    /// Returns the backend for each replica slot that has a task on this member, or `None` if no
    /// task is ready.
    ///
    /// The oldest ready task is chosen, so that an update moves the hash keys only once, when the
    /// old task drains.
    fn own_slots(&self, service: &ServiceName, port: u16) -> BTreeMap<u32, Option<Backend>> {
        let ports = self.app.services.get(service).map_or(&[][..], |service| &service.ports);
        let mut slots: BTreeMap<u32, Option<Backend>> = BTreeMap::new();
        for task in self.tasks.iter().filter(|task| task.id.service() == service) {
            let first = slots.entry(task.id.slot()).or_default();
            if first.is_none() {
                *first = task_backend(task, task_port(task, ports, port), false)
                    .filter(|backend| backend.state == BackendState::Ready);
            }
        }
        slots
    }

    /// Returns the replicas for a service with `balance: hash`, or `None` for any other service.
    ///
    /// Hash keys are assigned to a slot, which outlives its tasks and moves with them. For a global
    /// service they are assigned to a member instead, because two members may use the same slot
    /// after a network partition.
    fn hashing(&self, service: &ServiceName, port: u16) -> Option<HashBalancing> {
        let spec = self.app.services.get(service)?;
        let key = spec.hash_key.clone()?;
        let replica = |slot: u32, node: NodeId, backend| {
            let is_global = spec.replicas == Replicas::Global;
            let name = if is_global { node.to_string() } else { slot.to_string() };
            HashReplica { name, node, backend }
        };

        let mut replicas = Vec::new();
        for (slot, backend) in self.own_slots(service, port) {
            if let Some(backend) = backend {
                replicas.push(replica(slot, self.me, backend));
            }
        }
        let slots = self.record.observed.slots.get(service).into_iter().flatten();
        for &(slot, node) in slots.filter(|(_, node)| *node != self.me) {
            let name = ListenerKey::Slot { app: &self.app.name, service, port, slot }.to_string();
            replicas.push(replica(slot, node, member_backend(node, &name, self.socket)));
        }
        Some(HashBalancing { key, replicas })
    }

    /// Returns the listener for a published port, or `None` if this member does not open the port.
    fn published(
        &self,
        service: &ServiceName,
        port: &PublishedPort,
        protected: &ProtectedPaths<'_>,
    ) -> Option<Listener> {
        let mut site = ExposureContext::of(self.record, service, self.me, self.network);
        // The document records a task only after the task has started.
        site.runs_service |= self.tasks.iter().any(|task| task.id.service() == service);
        let scope = site.port_reach(port)?.scope;
        // A plain TCP port would lead around the restrictions. The task speaks HTTP on a port that
        // has a route, so the gateway can read the requests.
        let protected_paths = protected.behind(service, port);
        let protocol =
            if protected_paths.is_empty() { task_protocol(port) } else { Protocol::Http };

        // If no task is ready, traffic goes to running tasks, unless the Compose file defines a
        // health check.
        let is_checked = self.app.services.get(service).is_some_and(ServiceSpec::has_healthcheck);
        let mut route = self.route(service, port.target, protocol, !is_checked);
        route.options.is_exact_port = !protected_paths.is_empty();
        route.protected_paths = protected_paths;
        if let Some(http) = &port.http {
            route.options = http.options.clone();
            route.hashing = self.hashing(service, port.target);
            route.host = Some(http.host.clone()).filter(|host| !host.is_empty());
            if !http.path.is_empty() {
                route.path.clone_from(&http.path);
            }
        }
        if port.limits.is_host_mode {
            route.backends.retain(|backend| !matches!(backend.address, BackendAddress::Member(_)));
            if let Some(hashing) = &mut route.hashing {
                hashing.replicas.retain(|replica| replica.node == self.me);
            }
        }
        route.access = RouteAccess {
            scope,
            mesh: self.network.mesh.clone(),
            is_ipv6_only: port.is_ipv6_only(),
            ..RouteAccess::default()
        };

        Some(Listener {
            name: ListenerKey::Published { app: &self.app.name, service, port }.to_string(),
            address: listen_address(port, scope),
            port: port.published.or(port.http.as_ref().and_then(default_port)),
            // The gateway terminates TLS, so the tasks receive plain HTTP.
            protocol: match &port.http {
                Some(http) if http.https => Protocol::Https,
                _ => protocol,
            },
            routes: vec![route],
            is_internal: false,
            network: None,
        })
    }
}

/// Returns the address to which the gateway binds a published port.
///
/// The gateway checks the scope for each client, so changing the scope needs no new socket. Only a
/// loopback port is bound to the loopback address, unless it is port 80 or 443, which all HTTP
/// routes share.
fn listen_address(port: &PublishedPort, scope: Scope) -> IpAddr {
    let is_shared = port.http.as_ref().is_some_and(|http| !http.options.is_exact_port)
        && port.published.is_none_or(|number| [HTTP_PORT, HTTPS_PORT].contains(&number));
    match port.host_ip {
        Some(address) if !address.is_unspecified() || scope != Scope::Loopback => address,
        Some(IpAddr::V6(_)) => Ipv6Addr::LOCALHOST.into(),
        _ if scope == Scope::Loopback && !is_shared => Ipv4Addr::LOCALHOST.into(),
        _ => Ipv6Addr::UNSPECIFIED.into(),
    }
}

fn internal_listener(key: ListenerKey<'_>, protocol: Protocol, route: Route) -> Listener {
    Listener {
        name: key.to_string(),
        address: Ipv4Addr::LOCALHOST.into(),
        port: None,
        protocol,
        routes: vec![route],
        is_internal: true,
        network: None,
    }
}

/// Returns the default port for the route's scheme, or `None` if the route has a port of its own.
pub(super) fn default_port(http: &HttpRoute) -> Option<u16> {
    if http.options.is_exact_port {
        return None;
    }
    Some(if http.https { HTTPS_PORT } else { HTTP_PORT })
}

/// Returns a backend that reaches the listener named `listener` on another member, through the
/// agent at `socket`.
fn member_backend(node: NodeId, listener: &str, socket: &Path) -> Backend {
    let port = listener.to_owned();
    let agent = socket.to_owned();
    Backend {
        task: node.to_string(),
        address: BackendAddress::Member(MemberPort { node, port, agent }),
        state: BackendState::Ready,
    }
}

/// Returns the port on which `task` serves the target `port` of the service's `published` ports.
/// For example, while an update changes `80:8000` to `80:9000`, the old task still listens on 8000.
fn task_port(task: &RoutedTask, published: &[PublishedPort], port: u16) -> u16 {
    let own = &task.ports;
    if own.iter().any(|own| own.target == port) {
        return port;
    }
    let changed = own
        .iter()
        .find(|own| published.contains(&PublishedPort { target: port, ..(*own).clone() }));
    changed.map_or(port, |own| own.target)
}

fn task_backend(task: &RoutedTask, port: u16, includes_running: bool) -> Option<Backend> {
    let state = match task.traffic {
        DrainState::Open if task.is_ready => BackendState::Ready,
        DrainState::Open if includes_running && task.is_running => BackendState::Ready,
        DrainState::Open => return None,
        DrainState::DrainPending | DrainState::Draining | DrainState::Drained => {
            BackendState::Draining
        }
    };
    let address = *task.addresses.get(&port)?;
    let address = if task.ports.iter().any(|own| own.target == port && own.proxy_protocol) {
        BackendAddress::Proxied { proxied: address }
    } else {
        BackendAddress::Task(address)
    };
    Some(Backend { task: task.id.to_string(), address, state })
}

/// Returns the URL or `HOST:PORT/PROTOCOL` at which a user reaches a port that `member` has opened
/// at `address`. `is_uneven` is `true` if another member has a different port, or none.
pub(crate) fn public_url(
    port: &PublishedPort,
    address: SocketAddr,
    member: &MemberNetwork,
    is_uneven: bool,
) -> String {
    // A router may forward ports 80 and 443 to different ports of this machine.
    let usual = port.http.as_ref().and_then(default_port);
    let number = port.published.or(usual).unwrap_or_else(|| address.port());
    let is_everywhere = port.limits.members.is_empty()
        && !port.limits.is_host_mode
        && !is_uneven
        && !port.is_ipv6_only();

    let mut own = None;
    if address.ip().is_unspecified() && !is_everywhere {
        let prefers_public = port.limits.scope != Some(Scope::Private);
        let candidates =
            member.addresses.iter().copied().filter(|ip| ip.is_ipv6() || !port.is_ipv6_only());
        own = candidates.min_by_key(|ip| (ip.is_ipv6(), is_public(*ip) != prefers_public));
    }
    let host = match (&port.http, own.unwrap_or(address.ip())) {
        (Some(http), _) if !http.host.is_empty() => http.host.clone(),
        _ if port.limits.scope == Some(Scope::Mesh) => format!("{}.{DOMAIN}", member.name),
        (_, ip) if ip.is_unspecified() && port.is_ipv6_only() => {
            format!("{}.{DOMAIN}", member.name)
        }
        // The client that displays this placeholder knows an address of this machine.
        (_, ip) if ip.is_unspecified() => ANY_ADDRESS.to_owned(),
        (_, IpAddr::V6(ip)) => format!("[{ip}]"),
        (_, ip) => ip.to_string(),
    };

    let is_http = port.http.is_some()
        || (port.protocol == PortProtocol::Tcp && COMMON_HTTP_PORTS.contains(&port.target));
    let is_https = port.http.as_ref().is_some_and(|http| http.https);
    let path = port.http.as_ref().map_or("", |http| &http.path);
    match (is_http, number) {
        (true, HTTPS_PORT) if is_https => format!("https://{host}{path}"),
        (true, _) if is_https => format!("https://{host}:{number}{path}"),
        (true, HTTP_PORT) => format!("http://{host}{path}"),
        (true, _) => format!("http://{host}:{number}{path}"),
        (false, _) => format!("{host}:{number}/{}", port.protocol),
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_model::{AppObservations, Health, Moment, TaskPhase, TaskStatus};
    use raptor_runtime::RuntimeKind;

    use super::*;
    use crate::tasks::known_task::KnownTask;

    fn app(port: PublishedPort) -> AppSpec {
        let service = ServiceSpec { ports: vec![port], ..ServiceSpec::default() };
        let services = BTreeMap::from([("web".into(), service)]);
        AppSpec { name: "shop".into(), services, ..AppSpec::default() }
    }

    /// Returns the name and the backend addresses of each listener.
    fn published(port: PublishedPort, nodes: &[NodeId], me: NodeId) -> Vec<(String, Vec<String>)> {
        let id = "shop.web.1.1".parse().unwrap();
        let addresses = BTreeMap::from([(8000, ([127, 0, 0, 1], 9).into())]);
        let now = Moment::START;
        let status = TaskStatus {
            is_listening: false,
            id,
            revision: "a".into(),
            fingerprint: "1".into(),
            phase: TaskPhase::Running,
            health: Health::Healthy,
            addresses,
            restarts: 0,
            started_at: None,
            unnamed_volumes: BTreeMap::new(),
            namespace: None,
        };
        let tasks = [KnownTask::adopted(now, RuntimeKind::Process, status).routing_state(now)];
        let nodes = BTreeMap::from([("web".into(), nodes.iter().copied().collect())]);
        let record = &AppRecord {
            observed: AppObservations { nodes, ..AppObservations::default() },
            ..AppRecord::default()
        };
        let app = &app(port);
        let socket = Path::new("/agent.sock");
        let network = &MemberNetwork::default();
        let builder = RouteBuilder { app, tasks: &tasks, record, me, network, socket };
        let found = listeners(&builder, &ProtectedPaths::default());
        let backends = |listener: &Listener| {
            let backends = listener.routes[0].backends.iter();
            backends.map(|backend| backend.address.to_string()).collect()
        };
        found.iter().map(|listener| (listener.name.clone(), backends(listener))).collect()
    }

    #[test]
    fn port_for_loopback_is_bound_there_unless_routes_share_it() {
        for (host_ip, http, scope, expected) in [
            (None, None, Scope::Loopback, "127.0.0.1"),
            (Some("0.0.0.0"), None, Scope::Loopback, "127.0.0.1"),
            (Some("::"), None, Scope::Loopback, "::1"),
            (None, Some(HttpRoute::default()), Scope::Loopback, "::"),
            (Some("0.0.0.0"), None, Scope::Public, "0.0.0.0"),
            (None, None, Scope::Mesh, "::"),
        ] {
            let host_ip = host_ip.map(|text| text.parse().unwrap());
            let port = PublishedPort { host_ip, http, ..PublishedPort::default() };
            assert_eq!(listen_address(&port, scope).to_string(), expected, "{port:?}");
        }
    }

    #[test]
    fn published_port_leads_to_other_members_and_the_internal_one_only_to_own_tasks() {
        let me = key(1).node_id();
        let other = key(2).node_id();
        let port = PublishedPort {
            host_ip: None,
            published: Some(80),
            target: 8000,
            protocol: PortProtocol::Tcp,
            ..PublishedPort::default()
        };
        let task = "127.0.0.1:9".to_owned();
        let far = format!("shop/web:8000/tcp of {}", other.short());
        assert_eq!(
            published(port.clone(), &[me, other], me),
            [
                ("shop/web 80:8000/tcp".to_owned(), vec![task.clone(), far]),
                ("shop/web:0/tcp".to_owned(), vec![]),
                ("shop/web:0/udp".to_owned(), vec![]),
                ("shop/web:8000/tcp".to_owned(), vec![task.clone()]),
            ]
        );
        // Nobody has reported where the service runs.
        let only = [("shop/web 80:8000/tcp".to_owned(), vec![task.clone()])];
        assert_eq!(published(port.clone(), &[], me), only);
        let mut on_host = port.clone();
        on_host.limits.is_host_mode = true;
        assert_eq!(published(on_host, &[me, other], me)[0], only[0]);
        let udp = PublishedPort { protocol: PortProtocol::Udp, ..port };
        let far = format!("shop/web:8000/udp of {}", other.short());
        assert_eq!(
            published(udp, &[me, other], me),
            [
                ("shop/web 80:8000/udp".to_owned(), vec![task.clone(), far]),
                ("shop/web:0/tcp".to_owned(), vec![]),
                ("shop/web:0/udp".to_owned(), vec![]),
                ("shop/web:8000/udp".to_owned(), vec![task]),
            ]
        );
    }

    fn route(http: serde_json::Value) -> PublishedPort {
        let mut port = serde_json::json!({"target": 8000});
        port["http"] = http;
        serde_json::from_value(port).unwrap()
    }

    fn listeners_of(port: PublishedPort) -> Vec<Listener> {
        listeners_of_app(&app(port))
    }

    fn listeners_of_app(app: &AppSpec) -> Vec<Listener> {
        let record = &AppRecord::default();
        let socket = Path::new("/agent.sock");
        let builder = RouteBuilder {
            app,
            tasks: &[],
            record,
            me: key(1).node_id(),
            network: &MemberNetwork::default(),
            socket,
        };
        listeners(&builder, &ProtectedPaths::of([app]))
    }

    #[test]
    fn plain_port_to_a_protected_server_is_served_as_http() {
        let options = serde_json::json!({"basic_auth": {"secret": "users"}});
        let mut app = app(route(serde_json::json!({"path": "/admin", "options": options})));
        for target in [8000, 9000] {
            let plain = PublishedPort { published: Some(80), target, ..PublishedPort::default() };
            app.services.get_mut("web").unwrap().ports.push(plain);
        }

        let [_, same, other] = &listeners_of_app(&app)[..] else { panic!("one for each port") };
        assert_eq!(same.protocol, Protocol::Http);
        assert_eq!(same.routes[0].protected_paths[0].path, "/admin");
        assert!(same.routes[0].options.is_exact_port);
        assert_eq!(other.protocol, Protocol::Tcp);
    }

    #[test]
    fn gateway_releases_a_port_that_the_next_revision_opens_itself() {
        for (published, name, network_mode, left) in [
            (80, "web", NetworkMode::Host, 0),
            (80, "renamed", NetworkMode::Host, 0),
            (80, "web", NetworkMode::App, 1),
            (8080, "web", NetworkMode::Host, 1),
        ] {
            let port = serde_json::json!({"target": 80, "published": published});
            let port: PublishedPort = serde_json::from_value(port).unwrap();
            let mut listeners = listeners_of(port.clone());
            let old = app(port);
            let mut new = old.clone();
            new.services =
                [(name.into(), ServiceSpec { network_mode, ..ServiceSpec::default() })].into();
            release_task_ports(&mut listeners, &old, &new);
            assert_eq!(listeners.len(), left, "{published} {name} {network_mode:?}");
        }
    }

    #[test]
    fn restriction_of_either_revision_holds_during_an_update() {
        let open = |host: &str| listeners_of(route(serde_json::json!({"host": host})));
        let options =
            serde_json::json!({"allow": ["10.0.0.0/8"], "basic_auth": {"secret": "users"}});
        let closed = || listeners_of(route(serde_json::json!({"host": "a", "options": options})));
        for (old, new) in [(open("a"), closed()), (closed(), open("a")), (open("b"), closed())] {
            for listener in merge_listeners(old, new) {
                assert_eq!(listener.routes[0].options, closed()[0].routes[0].options);
            }
        }
    }

    #[test]
    fn link_names_a_member_unless_every_address_of_every_member_works() {
        let addresses = ["10.0.0.2", "fd00::2"].map(|ip| ip.parse().unwrap()).into();
        let member = MemberNetwork { addresses, ..MemberNetwork::default() };
        for (host_ip, is_uneven, expected) in [
            (None, false, "0.0.0.0:25/tcp"),
            (None, true, "10.0.0.2:25/tcp"),
            (Some(Ipv6Addr::UNSPECIFIED.into()), false, "[fd00::2]:25/tcp"),
        ] {
            let port = PublishedPort { host_ip, target: 25, ..PublishedPort::default() };
            let address = (Ipv6Addr::UNSPECIFIED, 25).into();
            assert_eq!(public_url(&port, address, &member, is_uneven), expected);
        }
    }

    #[test]
    fn link_has_the_path_and_a_port_of_ports_is_any_free_one() {
        let link = |port: PublishedPort| {
            let wanted = listeners_of(port.clone())[0].port;
            public_url(
                &port,
                ([127, 0, 0, 1], wanted.unwrap_or(4711)).into(),
                &MemberNetwork::default(),
                false,
            )
        };
        assert_eq!(
            link(route(serde_json::json!({"host": "a", "path": "/public"}))),
            "http://a/public"
        );
        let exact = route(serde_json::json!({"options": {"is_exact_port": true}}));
        assert_eq!(link(exact), "http://127.0.0.1:4711");
    }
}
