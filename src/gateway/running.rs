//! Holds the state of the running gateway, and makes its sockets, routes and backends match the
//! members' parts.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use raptor_model::RELEASE_VERSION;
use raptor_model::gateway::{
    Backend, BackendAddress, BackendCounts, BackendState, ContainerNetwork, GATEWAY_VERSION,
    GatewayStatus, GatewayTls, HandedSocket, HashBalancing, HashReplica, Listener, ListenerError,
    ListenerReport, MemberPort, Protocol, RouteTotals, RoutingTablePart, SAME_PORT_AS_CLIENT,
};
use raptor_model::identity::NodeId;
use raptor_sys::process::boot_id;
use raptor_sys::sync::lock;
use raptor_sys::task::spawn_blocking;
use serde::{Deserialize, Serialize};
use socket2::SockRef;
use tokio::sync::{Mutex, MutexGuard};

use crate::access_log::AccessLogs;
use crate::connections::{self, Connections};
use crate::container_dns::ContainerDns;
use crate::container_network::{self, NetworkListener, ServicePort};
use crate::control::Predecessor;
use crate::hashing::hash;
use crate::helper::PrivilegedStep;
use crate::listener::{OpenListener, bind, fill_in_port_owners};
use crate::peer::client::PeerLink;
use crate::peer::server::PeerServer;
use crate::picker::{ActiveHashing, ActiveReplica};
use crate::route::{ActiveRoute, ClientKind, RouteSettings, Routes, TotalsSnapshot};
use crate::superseded::{self, Superseded};
use crate::table::{self, MergedSocket, MergedTable, PortKey, SocketKey};
use crate::target::{Dialer, InFlight, Target};
use crate::tls::{self, TlsParts, WebPorts};

/// The name of the file in the gateway's directory that keeps the table across restarts.
pub(crate) const TABLE_NAME: &str = "table.json";

/// The maximum size of the table file that is read, in bytes.
pub(crate) const TABLE_SIZE_MAX: u64 = 64 * 1024 * 1024;

/// A listening socket that is passed in a handover, with its description.
pub(crate) type InheritedSocket = (HandedSocket, OwnedFd);

/// The identity of a backend: the name of its task, and its address.
type TargetKey = (String, BackendAddress);

/// The peer server of each member on this host, by owner. The map has its own lock, so that other
/// members' connections need not wait for a table update.
type PeerServers = Arc<std::sync::Mutex<BTreeMap<String, Arc<PeerServer>>>>;

/// The running gateway, as the control socket operates it.
#[derive(Debug)]
pub(crate) struct Gateway {
    directory: PathBuf,
    connections: Arc<Connections>,
    /// Whether this gateway has handed over to a successor.
    has_left: AtomicBool,
    peer_servers: PeerServers,
    state: Mutex<State>,
}

/// The gateway's configuration and the resources that implement it. Requests never lock this.
#[derive(Debug, Default)]
pub(crate) struct State {
    /// The part of the routing table that each member on this host has sent, keyed by member.
    parts: BTreeMap<String, RoutingTablePart>,
    /// The members' TLS settings, including the private keys, which are never written to disk.
    pub(crate) tls: TlsParts,
    merged: MergedTable,
    /// The port that was assigned to each listener that accepts any port.
    ports: BTreeMap<SocketKey, u16>,
    routes: BTreeMap<SocketKey, Arc<Routes>>,
    listening: BTreeMap<SocketKey, OpenListener>,
    networks: BTreeMap<ContainerNetwork, NetworkListener>,
    container_dns: ContainerDns,
    peer_servers: PeerServers,
    /// The links to other members, by the socket of the local agent that opens their streams and
    /// the other member's id.
    links: BTreeMap<(PathBuf, NodeId), Arc<PeerLink>>,
    /// The reason why each failed listener could not be opened.
    errors: BTreeMap<SocketKey, ListenerError>,
    targets: BTreeMap<TargetKey, Arc<Target>>,
    /// The predecessor's sockets that no listener has taken yet.
    inherited: Vec<InheritedSocket>,
    predecessor: Option<Predecessor>,
    access_logs: AccessLogs,
}

/// The contents of the table file.
#[derive(Serialize, Deserialize)]
struct SavedTable {
    version: u32,
    /// The id of the boot in which the table was saved. After a reboot, the tasks' addresses may
    /// belong to other processes.
    boot_id: String,
    parts: BTreeMap<String, RoutingTablePart>,
    ports: Vec<(SocketKey, u16)>,
    #[serde(default)]
    tls: TlsParts,
}

impl Gateway {
    /// Starts a gateway from the saved table, and from the sockets and certificates of its
    /// predecessor.
    pub(crate) async fn load(
        directory: &Path,
        table: Option<Vec<u8>>,
        inherited: Vec<InheritedSocket>,
        tls: TlsParts,
    ) -> Arc<Self> {
        let access_logs = AccessLogs::new(directory);
        let mut state = State { inherited, access_logs, ..State::default() };
        if let Some(text) = table {
            match serde_json::from_slice::<SavedTable>(&text) {
                Ok(saved) => state.restore(saved),
                // The members will send their parts again.
                Err(error) => tracing::warn!(%error, "the gateway's table is damaged"),
            }
        }
        if !tls.is_empty() {
            state.tls = tls;
        }

        let connections = Connections::new(connections::host_connection_limit());
        connections.certificates.replace(&state.tls);
        state.apply(&connections, true).await;
        state.inherited.clear();

        let has_left = AtomicBool::new(false);
        let peer_servers = Arc::clone(&state.peer_servers);
        Arc::new(Self {
            directory: directory.to_owned(),
            connections,
            has_left,
            peer_servers,
            state: Mutex::new(state),
        })
    }

    /// Returns the peer server of the member `owner`, or `None` if that member offers no tasks to
    /// others.
    pub(crate) fn peer_server(&self, owner: &str) -> Option<Arc<PeerServer>> {
        lock(&self.peer_servers).get(owner).cloned()
    }

    /// Undoes the gateway's changes to the host's network configuration.
    pub(crate) async fn undo_network_changes(&self) {
        self.state.lock().await.container_dns.update(&[]).await;
        let networks = std::mem::take(&mut self.state.lock().await.networks);
        for network in networks.into_keys() {
            container_network::remove_namespace(network).await;
        }
        self.connections.task_sockets.remove_network_rules();
    }

    /// Replaces the member `owner`'s part of the routing table, and returns a report for each of
    /// its listeners.
    pub(crate) async fn put_part(
        &self,
        owner: String,
        part: RoutingTablePart,
    ) -> Result<Vec<ListenerReport>, table::PartError> {
        table::validate_part(&part)?;
        let mut state = self.state.lock().await;
        let reports = state.put(&owner, &part, &self.connections, !self.has_left()).await;
        if !self.has_left() {
            self.save(&state).await;
        }
        if let Some(predecessor) = state.predecessor.take() {
            state.predecessor = predecessor.put_part(owner, part).await;
        }
        drop(state);
        Ok(fill_in_port_owners(reports).await)
    }

    pub(crate) async fn put_tls(
        &self,
        owner: String,
        part: GatewayTls,
    ) -> Result<Vec<ListenerReport>, table::PartError> {
        let mut state = self.state.lock().await;
        tls::replace_member_settings(&mut state.tls, owner, part)?;
        self.connections.certificates.replace(&state.tls);
        state.apply(&self.connections, !self.has_left()).await;
        let reports = state.web_reports();
        if !self.has_left() {
            self.save(&state).await;
        }
        drop(state);
        Ok(fill_in_port_owners(reports).await)
    }

    /// Writes the routing table to disk. A failure is only logged, because the members send their
    /// parts of it again after a restart.
    async fn save(&self, state: &State) {
        let saved = SavedTable {
            version: GATEWAY_VERSION,
            boot_id: boot_id(),
            parts: state.parts.clone(),
            ports: state.ports.iter().map(|(key, port)| (key.clone(), *port)).collect(),
            tls: tls::without_keys(&state.tls),
        };
        let directory = self.directory.clone();
        let written = spawn_blocking(move || {
            PrivilegedStep::WriteTable(directory, serde_json::to_string(&saved)?).run_blocking()
        });
        if let Ok(Err(error)) = written.await {
            tracing::error!(%error, "cannot save the gateway's table");
        }
    }

    /// Returns the in-flight counts and route totals, including what is still in flight in the
    /// predecessor.
    pub(crate) async fn status(&self) -> GatewayStatus {
        let mut state = self.state.lock().await;
        let mut status = state.status();
        if let Some(mut predecessor) = state.predecessor.take()
            && let Some(before) = predecessor.status().await
        {
            status.backends.extend(before.backends);
            state.predecessor = Some(predecessor);
        }
        status
    }

    /// Reopens the listeners that have failed or lost their network. Returns whether any member
    /// still publishes something through this gateway.
    pub(crate) async fn reopen_failed_listeners(&self) -> bool {
        self.connections.task_sockets.restore_network_rules();
        let mut state = self.state.lock().await;
        let before = state.networks.len();
        state.networks.retain(|network, _| container_network::is_namespace_attached(network));
        if !self.has_left() && (!state.errors.is_empty() || state.networks.len() < before) {
            state.apply(&self.connections, true).await;
        }
        !state.parts.is_empty() || !state.tls.is_empty()
    }

    /// Locks the state, so that the table cannot change while the caller holds the guard.
    pub(crate) async fn lock_state(&self) -> MutexGuard<'_, State> {
        self.state.lock().await
    }

    /// Stops accepting connections after a handover, and tells the open connections to finish.
    pub(crate) fn stop_accepting_and_drain(&self, state: &mut State) {
        self.has_left.store(true, Ordering::Relaxed);
        state.listening.clear();
        state.networks.clear();
        state.container_dns = ContainerDns::default();
        state.update_peer_servers(&self.connections, false);
        self.connections.begin_graceful_close();
    }

    /// Returns whether this gateway has handed over to a successor.
    pub(crate) fn has_left(&self) -> bool {
        self.has_left.load(Ordering::Relaxed)
    }

    pub(crate) fn open_connections(&self) -> usize {
        self.connections.open_count()
    }

    /// Completes a handover by telling the predecessor that this gateway now accepts connections.
    pub(crate) async fn complete_handover(&self, predecessor: Predecessor) {
        self.state.lock().await.predecessor = predecessor.stop_accepting().await;
    }
}

impl State {
    fn restore(&mut self, saved: SavedTable) {
        self.parts = saved.parts;
        self.ports = saved.ports.into_iter().collect();
        self.tls = saved.tls;
        if saved.boot_id != boot_id() {
            let listeners = self.parts.values_mut().flat_map(|part| &mut part.listeners);
            for route in listeners.flat_map(|listener| &mut listener.routes) {
                route.backends.clear();
                route.hashing = None;
            }
        }
    }

    async fn put(
        &mut self,
        owner: &str,
        part: &RoutingTablePart,
        connections: &Arc<Connections>,
        may_listen: bool,
    ) -> Vec<ListenerReport> {
        let superseded = superseded::replace_part(&mut self.parts, owner, part.clone());
        let evicted = superseded.evicted_owners();
        if self.tls.iter().any(|(member, _)| evicted.contains(member)) {
            self.tls.retain(|(member, _)| !evicted.contains(member));
            connections.certificates.replace(&self.tls);
        }
        self.apply(connections, may_listen).await;
        self.abort_traffic_to(&superseded);

        let part = WebPorts::of(&self.tls).remap_part(part);

        let report = |listener: &Listener| {
            let key = SocketKey::of(&part.cluster, listener);
            let conflict = self.merged.errors.get(&(owner.to_owned(), listener.name.clone()));
            ListenerReport {
                name: listener.name.clone(),
                address: self.address(&key),
                error: self.errors.get(&key).or(conflict).cloned(),
                ..ListenerReport::default()
            }
        };
        part.listeners.iter().map(report).collect()
    }

    /// Closes the open requests and connections of the superseded backends. A backend that is
    /// still in the table is spared, because task ids are unique only within one member.
    fn abort_traffic_to(&self, superseded: &Superseded) {
        for target in self.targets.values() {
            let is_listed = |backend: &Backend| {
                backend.task == target.task && backend.address == target.address
            };
            if superseded.includes(&target.task, &target.address)
                && !self.merged.sockets.values().flat_map(MergedSocket::backends).any(is_listed)
            {
                target.abort_traffic();
            }
        }
    }

    /// Returns the address of a listener, or `None` if it is not open or serves only other members.
    fn address(&self, key: &SocketKey) -> Option<SocketAddr> {
        match &key.network {
            Some(network) if self.networks.contains_key(network) => Some(address_in_network(key)),
            Some(_) => None,
            None => self.listening.get(key).map(|listening| listening.address),
        }
    }

    /// Returns the reports for the shared HTTP and HTTPS ports.
    fn web_reports(&self) -> Vec<ListenerReport> {
        let report = |(key, protocol): (SocketKey, Protocol)| ListenerReport {
            name: format!("{protocol:?}").to_ascii_lowercase(),
            address: self.listening.get(&key).map(|listening| listening.address),
            error: self.errors.get(&key).cloned(),
            ..ListenerReport::default()
        };
        WebPorts::of(&self.tls).sockets().map(report).into()
    }

    /// Updates the routes, backends and sockets to match the routing table that the members have
    /// sent.
    async fn apply(&mut self, connections: &Arc<Connections>, may_listen: bool) {
        if may_listen {
            // DNS comes first. Otherwise a new task could get a request, and cache Docker's
            // response for a service name.
            let parts = self.parts.values().filter(|part| part.machine.may_change_network);
            let containers: Vec<_> = parts.flat_map(|part| &part.containers).collect();
            self.container_dns.update(&containers).await;
        }

        self.update_routes(connections);
        self.update_peer_servers(connections, may_listen);
        if may_listen {
            self.update_sockets(connections).await;
            self.update_networks(connections).await;
        }
    }

    /// Rebuilds the routes and backends. This does not await, so every request sees either the old
    /// table or the new one.
    fn update_routes(&mut self, connections: &Connections) {
        let parts = self.parts.values();
        let may_change_network = parts.clone().any(|part| part.machine.may_change_network);
        let mesh = parts.flat_map(|part| part.machine.mesh_ranges.clone()).collect();
        connections.task_sockets.configure(may_change_network, mesh);

        let senders = self.parts.values().flat_map(|part| {
            let listed = part.proxy_protocol_ports.iter();
            listed.flat_map(|port| part.trusted_proxies.iter().map(|range| (*port, *range)))
        });
        *lock(&connections.proxy_senders) = senders.collect();

        let web = WebPorts::of(&self.tls);
        self.merged = table::merge(&web.remap_parts(&self.parts), &self.merged);
        web.add_missing_sockets(&self.tls, &mut self.merged);
        let is_ready = self.ready_targets(connections);
        self.rebuild_routes();

        let dead: BTreeSet<&NodeId> = self.parts.values().flat_map(|part| &part.dead).collect();
        for (key, target) in &self.targets {
            target.set_draining(!is_ready.get(key).copied().unwrap_or_default());
            target.abort_if_member_died(&dead);
        }
        self.targets.retain(|key, target| {
            is_ready.contains_key(key) || target.in_flight() != InFlight::default()
        });
        self.links.retain(|_, link| Arc::strong_count(link) > 1);

        for part in self.parts.values() {
            let routes = part.listeners.iter().flat_map(|listener| &listener.routes);
            for backend in routes.flat_map(|route| &route.backends) {
                if let BackendAddress::Member(member) = &backend.address
                    && let Some(link) = self.links.get(&(member.agent.clone(), member.node))
                {
                    link.set_own_addresses(&part.machine.mesh_addresses);
                }
            }
        }
    }

    fn update_peer_servers(&mut self, connections: &Arc<Connections>, may_listen: bool) {
        let mut servers = lock(&self.peer_servers);
        let mut before = std::mem::take(&mut *servers);
        for (owner, part) in &self.parts {
            let Some(server) = before.remove(owner).or_else(|| PeerServer::new(connections)) else {
                continue;
            };

            let mut ports = BTreeMap::new();
            for listener in part.listeners.iter().filter(|listener| listener.is_internal) {
                if let Some(routes) = self.routes.get(&SocketKey::of(&part.cluster, listener)) {
                    ports.insert(listener.name.clone(), Arc::clone(routes));
                }
            }
            server.set_ports(ports, part.workers.clone());
            server.listen(if may_listen { &part.machine.mesh_addresses } else { &[] });
            servers.insert(owner.clone(), server);
        }
        for server in before.into_values() {
            server.listen(&[]);
        }
    }

    /// Joins and leaves Docker networks to match the table. Requests continue meanwhile, because
    /// they never lock the state.
    async fn update_networks(&mut self, connections: &Arc<Connections>) {
        let mut wanted: BTreeMap<&ContainerNetwork, Vec<_>> = BTreeMap::new();
        for (key, routes) in &self.routes {
            if let Some(network) = &key.network {
                wanted.entry(network).or_default().push((key, routes));
            }
        }

        let unwanted: Vec<_> =
            self.networks.extract_if(.., |network, _| !wanted.contains_key(network)).collect();
        for (network, _) in unwanted {
            container_network::remove_namespace(network).await;
        }

        for (network, ports) in wanted {
            if !self.networks.contains_key(network) {
                match NetworkListener::open(network.clone(), connections).await {
                    Ok(listener) => drop(self.networks.insert(network.clone(), listener)),
                    Err(error) => {
                        let error = ListenerError::Failed {
                            address: network.gateway_subnet(),
                            why: error.to_string(),
                        };
                        self.errors
                            .extend(ports.iter().map(|(key, _)| ((*key).clone(), error.clone())));
                        continue;
                    }
                }
            }
            let port = |(key, routes): (&SocketKey, _)| {
                (
                    ServicePort { address: address_in_network(key), is_udp: key.is_udp },
                    Arc::clone(routes),
                )
            };
            self.networks[network].set_routes(ports.into_iter().map(port).collect());
        }
    }

    async fn update_sockets(&mut self, connections: &Arc<Connections>) {
        let unwanted =
            self.listening.extract_if(.., |key, _| !self.merged.sockets.contains_key(key));
        // Close old sockets first, because a new socket may need the same port at another address.
        for (_, listening) in unwanted.collect::<Vec<_>>() {
            listening.close().await;
        }
        self.ports.retain(|key, _| self.merged.sockets.contains_key(key));
        self.errors.clear();

        let missing: Vec<SocketKey> = self.merged.sockets.keys().cloned().collect();
        for key in missing {
            if self.listening.contains_key(&key) || key.client_kind() != ClientKind::Anybody {
                continue;
            }
            match self.listen(&key, connections) {
                Ok(listening) => {
                    if matches!(key.port, PortKey::Any { .. }) {
                        self.ports.insert(key.clone(), listening.address.port());
                    }
                    self.listening.insert(key, listening);
                }
                Err(error) => {
                    self.errors.insert(key, error);
                }
            }
        }
    }

    /// Creates the targets that are new in the table. Returns every backend of the table, and
    /// whether it is ready for requests.
    fn ready_targets(&mut self, connections: &Connections) -> BTreeMap<TargetKey, bool> {
        let mut is_ready: BTreeMap<TargetKey, bool> = BTreeMap::new();
        for backend in self.merged.sockets.values().flat_map(MergedSocket::backends) {
            let key = (backend.task.clone(), backend.address.clone());
            *is_ready.entry(key).or_default() |= backend.state == BackendState::Ready;
        }
        for (key, is_ready) in &is_ready {
            let new = || {
                let dialer = match &key.1 {
                    BackendAddress::Task(task) | BackendAddress::Proxied { proxied: task } => {
                        Dialer::Task(Arc::clone(&connections.task_sockets), *task)
                    }
                    BackendAddress::Member(MemberPort { node, port, agent }) => {
                        let link = self.links.entry((agent.clone(), *node));
                        let link = link.or_insert_with(|| PeerLink::new(*node, agent.clone()));
                        Dialer::Member(Arc::clone(link), port.clone())
                    }
                };
                Arc::new(Target::new(key.0.clone(), key.1.clone(), dialer))
            };
            let target = self.targets.entry(key.clone()).or_insert_with(new);
            if *is_ready {
                target.set_draining(false);
            }
        }
        is_ready
    }

    /// Updates the routes of every socket from the merged table. Unchanged routes keep their
    /// totals.
    fn rebuild_routes(&mut self) {
        self.routes.retain(|key, routes| {
            let is_wanted = self.merged.sockets.contains_key(key);
            if !is_wanted {
                routes.set(routes.protocol(), Vec::new());
            }
            is_wanted
        });

        for (key, socket) in &self.merged.sockets {
            let new = || Arc::new(Routes::new(socket.protocol, key.client_kind()));
            let routes = self.routes.entry(key.clone()).or_insert_with(new);
            let before = routes.all();
            routes.set_trusted_proxies(socket.trusted_proxies.clone());
            let route = |(key, backends): (&table::RouteKey, &_)| {
                let kept = before.iter().find(|route| route.key == *key).cloned();
                let route = kept.unwrap_or_else(|| {
                    let renamed = before.iter().find(|route| route.key.is_same_except_service(key));
                    let upstream = renamed.map(|route| Arc::clone(&route.upstream));
                    Arc::new(ActiveRoute::new(key.clone(), upstream.unwrap_or_default()))
                });
                // Log under one of the members that share the gateway, so that each line is shown
                // once.
                let owner = match routes.client_kind() {
                    ClientKind::Anybody => {
                        self.parts.iter().find(|(_, part)| part.cluster == key.cluster)
                    }
                    ClientKind::Gateways | ClientKind::Containers => None,
                };
                route.set_settings(RouteSettings {
                    options: socket.options.get(key).cloned().unwrap_or_default(),
                    protected_paths: socket.protected_paths.get(key).cloned().unwrap_or_default(),
                    log: owner.map(|(owner, _)| self.access_logs.get(owner, &key.service)),
                });
                let hashing = socket.hashings.get(key);
                route
                    .upstream
                    .set_hashing(hashing.map(|hashing| resolve_replicas(&self.targets, hashing)));
                route.upstream.set_backends(targets_of(&self.targets, backends));
                route
            };
            routes.set(socket.protocol, socket.routes.iter().map(route).collect());
        }
        self.access_logs.forget_unused();
    }

    /// Opens the listener for `key`, preferring an inherited socket and the port that it had
    /// before.
    fn listen(
        &mut self,
        key: &SocketKey,
        connections: &Arc<Connections>,
    ) -> Result<OpenListener, ListenerError> {
        let port = match &key.port {
            PortKey::Fixed(port) => *port,
            PortKey::Any { .. } => self.ports.get(key).copied().unwrap_or_default(),
        };
        let address = SocketAddr::new(key.address, port);
        let bind = |address| bind(address, key.is_udp, key.is_ipv6_only);
        let socket = match self.inherit(address, key) {
            Some(socket) => Ok(socket),
            None => bind(address).or_else(|error| match &key.port {
                // Another process has taken the previous port meanwhile.
                PortKey::Any { .. } if port != 0 => bind((key.address, 0).into()),
                _ => Err(error),
            }),
        };

        let routes = Arc::clone(&self.routes[key]);
        let listening = socket.and_then(|socket| OpenListener::start(socket, routes, connections));
        listening.map_err(|error| match error.kind() {
            io::ErrorKind::AddrInUse => {
                self.own_conflict(key, port).unwrap_or(ListenerError::Taken { port, by: None })
            }
            io::ErrorKind::PermissionDenied => {
                ListenerError::Denied { address: address.to_string() }
            }
            _ => ListenerError::Failed { address: address.to_string(), why: error.to_string() },
        })
    }

    /// Returns a conflict error if this gateway itself occupies `port` for another service, at an
    /// address that overlaps that of `key`.
    fn own_conflict(&self, key: &SocketKey, port: u16) -> Option<ListenerError> {
        let (other, _) = self.listening.iter().find(|(other, listening)| {
            let overlaps = other.address.is_unspecified() || key.address.is_unspecified();
            overlaps && other.is_udp == key.is_udp && listening.address.port() == port
        })?;
        let route = self.merged.sockets.get(other)?.routes.keys().next()?;
        let service = route.service.clone();
        let cluster = route.cluster.clone();
        Some(ListenerError::Conflict { address: format!("port {port}"), service, cluster })
    }

    /// Takes the predecessor's socket for `address`, if there is one. On a host without IPv6, a
    /// socket for `::` is bound to `0.0.0.0`.
    fn inherit(&mut self, address: SocketAddr, key: &SocketKey) -> Option<OwnedFd> {
        let is_same = |ip: IpAddr, socket: &OwnedFd| match ip {
            _ if address.ip() != Ipv6Addr::UNSPECIFIED => ip == address.ip(),
            IpAddr::V4(_) => ip.is_unspecified() && !key.is_ipv6_only,
            IpAddr::V6(_) => {
                ip.is_unspecified()
                    && SockRef::from(socket).only_v6().ok() == Some(key.is_ipv6_only)
            }
        };
        let fits = |(handed, socket): &InheritedSocket| {
            handed.is_udp == key.is_udp
                && handed.address.port() == address.port()
                && is_same(handed.address.ip(), socket)
        };
        let index = self.inherited.iter().position(fits)?;
        Some(self.inherited.swap_remove(index).1)
    }

    /// Duplicates the listening sockets for a handover.
    pub(crate) fn duplicate_sockets(&self) -> io::Result<Vec<InheritedSocket>> {
        let copy = |(key, listening): (&SocketKey, &OpenListener)| {
            let handed = HandedSocket { address: listening.address, is_udp: key.is_udp };
            Ok((handed, listening.as_fd().try_clone_to_owned()?))
        };
        self.listening.iter().map(copy).collect()
    }

    fn status(&self) -> GatewayStatus {
        let backends = self.targets.values().map(|target| {
            let InFlight { requests, connections } = target.in_flight();
            let task = target.task.clone();
            let address = target.address.clone();
            BackendCounts { task, address, requests, connections }
        });

        // Internal listeners have no address, so a request is counted only where it enters the
        // cluster.
        let mut routes = Vec::new();
        for (key, listener_routes) in &self.routes {
            if let Some(address) = self.address(key) {
                routes.extend(listener_routes.all().iter().map(|route| totals(route, address)));
            }
        }

        GatewayStatus {
            build: RELEASE_VERSION.to_owned(),
            build_id: raptor_sys::files::build_id().to_owned(),
            pid: std::process::id(),
            is_root: rustix::process::geteuid().is_root(),
            peer_addresses: lock(&self.peer_servers)
                .values()
                .flat_map(|server| server.addresses())
                .collect(),
            web_ports: WebPorts::of(&self.tls).numbers(),
            backends: backends.collect(),
            routes,
        }
    }
}

fn address_in_network(key: &SocketKey) -> SocketAddr {
    let port = if let PortKey::Fixed(port) = key.port { port } else { SAME_PORT_AS_CLIENT };
    SocketAddr::new(key.address, port)
}

fn targets_of(
    targets: &BTreeMap<TargetKey, Arc<Target>>,
    backends: &BTreeSet<Backend>,
) -> Vec<Arc<Target>> {
    let target =
        |backend: &Backend| targets.get(&(backend.task.clone(), backend.address.clone())).cloned();
    backends.iter().filter_map(target).collect()
}

/// Resolves the replicas of a `balance: hash` route to their backends.
fn resolve_replicas(
    targets: &BTreeMap<TargetKey, Arc<Target>>,
    hashing: &HashBalancing,
) -> ActiveHashing {
    let replica = |HashReplica { name, node, backend }: &HashReplica| {
        let target = Arc::clone(targets.get(&(backend.task.clone(), backend.address.clone()))?);
        Some(ActiveReplica { name: hash(name.as_bytes()), node: *node, target })
    };
    let replicas = hashing.replicas.iter().filter_map(replica).collect();
    ActiveHashing { key: hashing.key.clone(), replicas }
}

fn totals(route: &ActiveRoute, listener: SocketAddr) -> RouteTotals {
    let TotalsSnapshot { requests, errors, time } = route.totals.read();
    let key = route.key.clone();
    RouteTotals {
        cluster: key.cluster,
        service: key.service,
        listener,
        host: key.host,
        path: key.path,
        requests,
        errors,
        seconds: time.as_secs_f64(),
    }
}
