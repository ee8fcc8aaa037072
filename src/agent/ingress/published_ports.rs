//! Computes the ports on members' mesh addresses that containers and workers may connect to, which
//! are those that a gateway has published. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use raptor_mesh::tun::packet::{TCP, UDP};
use raptor_model::exposure::Scope;
use raptor_model::gateway::{Listener, ListenerReport, Protocol, Route};
use raptor_model::service::PortProtocol;
use raptor_model::{AppRecord, AppSpec, NodeId};
use raptor_planner::workers::{Grant, Grants};

use crate::ingress::gateway::PublishOutcome;
use crate::ingress::publish::{ListenerKey, default_port};

/// An IP protocol number (TCP or UDP) and a port number.
type Port = (u8, u16);

/// The published ports that containers may connect to on the members' mesh addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PublishedPorts {
    /// The ports that every member publishes.
    pub everywhere: BTreeSet<Port>,
    /// The ports that only some members publish. On the other members, any process may use the same
    /// port number.
    limited: Vec<MemberSpecificPort>,
    /// The ports of this member that each worker may connect to.
    pub of_workers: BTreeMap<NodeId, BTreeSet<Port>>,
}

/// A port that only some members publish, because the port has `x-machines` or `mode: host`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct MemberSpecificPort {
    port: Port,
    /// The names of the members that may publish the port. An empty set allows every member.
    names: BTreeSet<String>,
    /// The members that have a task of the service, for a port with `mode: host`. `None` for other
    /// ports.
    nodes: Option<BTreeSet<NodeId>>,
}

impl PublishedPorts {
    /// Collects the ports from the `outcomes` of this member's gateway and from the specifications
    /// of the `apps`. Ports that the gateway chose itself are excluded, because any process may use
    /// them on another member.
    pub(crate) fn new<'a>(
        outcomes: impl Iterator<Item = (&'a Listener, &'a ListenerReport)>,
        apps: impl Iterator<Item = (&'a AppSpec, &'a AppRecord)>,
    ) -> Self {
        let mut limited = BTreeMap::new();
        let mut is_limited = BTreeSet::new();
        for (app, record) in apps {
            for (service, spec) in &app.services {
                for port in &spec.ports {
                    if !port.limits.is_host_mode && port.limits.members.is_empty() {
                        continue;
                    }
                    let name = ListenerKey::Published { app: &app.name, service, port }.to_string();
                    is_limited.insert(name.clone());

                    let is_on_mesh = port.host_ip.is_none_or(|ip| ip.is_unspecified())
                        && port.limits.scope != Some(Scope::Loopback);
                    if !is_on_mesh {
                        continue;
                    }
                    let Some(number) = port.published.or(port.http.as_ref().and_then(default_port))
                    else {
                        continue;
                    };

                    let nodes = record.observed.nodes.get(service).into_iter().flatten().copied();
                    let entry = MemberSpecificPort {
                        port: (if port.protocol == PortProtocol::Udp { UDP } else { TCP }, number),
                        names: port.limits.members.clone(),
                        nodes: port.limits.is_host_mode.then(|| nodes.collect()),
                    };
                    limited.entry(name).or_insert(entry);
                }
            }
        }

        let open = outcomes.filter(|(listener, _)| {
            listener.network.is_none()
                && listener.port.is_some()
                && !is_limited.contains(&listener.name)
        });
        let everywhere = open.filter_map(|(listener, report)| {
            let address = report.address.filter(|address| address.ip().is_unspecified())?;
            Some((if listener.protocol == Protocol::Udp { UDP } else { TCP }, address.port()))
        });
        Self {
            everywhere: everywhere.collect(),
            limited: limited.into_values().collect(),
            of_workers: BTreeMap::new(),
        }
    }

    /// Returns the ports that the given member publishes in addition to [`Self::everywhere`].
    pub fn extra_ports_of(&self, node: NodeId, name: &str) -> impl Iterator<Item = Port> {
        let opens = move |limited: &&MemberSpecificPort| {
            (limited.names.is_empty() || limited.names.contains(name))
                && limited.nodes.as_ref().is_none_or(|nodes| nodes.contains(&node))
        };
        self.limited.iter().filter(opens).map(|limited| limited.port)
    }
}

/// Returns the ports of this member that each worker may connect to: the `peer_ports`, at which the
/// gateway checks the worker's grant itself, and the published ports of the services in that grant.
///
/// HTTP routes share their port. It is open only if none of the routes is off limits to the worker.
pub(crate) fn ports_of_workers(
    published: &PublishOutcome,
    grants: &Grants,
    peer_ports: &BTreeSet<u16>,
) -> BTreeMap<NodeId, BTreeSet<Port>> {
    let mut routes_by_port: BTreeMap<Port, Vec<&Route>> = BTreeMap::new();
    for (listener, report) in published.outcomes() {
        let Some(address) = report.address else { continue };
        let is_on_mesh = address.ip().is_unspecified()
            || listener.routes.iter().any(|route| route.access.mesh.contains(&address.ip()));
        if listener.network.is_none() && is_on_mesh {
            let protocol = if listener.protocol == Protocol::Udp { UDP } else { TCP };
            routes_by_port.entry((protocol, address.port())).or_default().extend(&listener.routes);
        }
    }

    let mut by_worker = BTreeMap::new();
    for (worker, grant) in grants {
        let mut ports: BTreeSet<Port> = peer_ports.iter().map(|port| (TCP, *port)).collect();
        for (port, routes) in &routes_by_port {
            if may_use_routes(grant, routes) {
                ports.insert(*port);
            }
        }
        by_worker.insert(*worker, ports);
    }
    by_worker
}

fn may_use_routes(grant: &Grant, routes: &[&Route]) -> bool {
    let is_granted = |route: &&Route| grant.may_reach(&route.service);
    routes.iter().any(is_granted)
        && routes.iter().all(|route| is_granted(route) || route.access.is_unlimited())
}
