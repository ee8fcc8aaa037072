//! Decides where a published port is open, and what a deploy must ask before it opens a port to the
//! internet.

pub mod conflicts;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use raptor_model::exposure::{MemberNetwork, OpenPorts, PortConsent, Scope, is_public};
use raptor_model::service::PublishedPort;
use raptor_model::{AppRecord, AppSpec, NodeId, ServiceName};

use crate::certificates::is_private_host;

/// The facts that decide how one member opens the published ports of one service.
#[derive(Debug, Clone, Copy)]
pub struct ExposureContext<'a> {
    /// The member's name and addresses.
    pub network: &'a MemberNetwork,
    /// The service's ports that a user has allowed this member to open to the internet, if any.
    pub consent: Option<&'a PortConsent>,
    /// Whether the member runs a task of the service.
    pub runs_service: bool,
}

/// The clients to which a member opens a published port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PortReach {
    /// The clients that may connect to the port.
    pub scope: Scope,
    /// Whether the scope would be [`Scope::Public`] if a user had consented.
    pub lacks_consent: bool,
}

impl<'a> ExposureContext<'a> {
    /// Builds the context for `service` on the member `node` from the app's record.
    pub fn of(
        record: &'a AppRecord,
        service: &ServiceName,
        node: NodeId,
        network: &'a MemberNetwork,
    ) -> Self {
        Self {
            network,
            consent: record.intent.public_ports.get(service).and_then(|members| members.get(&node)),
            runs_service: record
                .observed
                .nodes
                .get(service)
                .is_some_and(|nodes| nodes.contains(&node)),
        }
    }

    /// Returns how the member opens `port`, or `None` if it does not open the port at all.
    pub fn port_reach(&self, port: &PublishedPort) -> Option<PortReach> {
        let limits = &port.limits;
        let network = self.network;
        if !limits.admits(&network.name) || (limits.is_host_mode && !self.runs_service) {
            return None;
        }

        let address = port.host_ip.filter(|address| !address.is_unspecified());
        let is_agreed = self.consent.is_some_and(|consent| {
            let is_as_then = consent.was_public || network.public_addresses().next().is_none();
            consent.ports.contains(&label(port)) && (is_as_then || self.runs_service)
        });
        let has_public_host = host(port).is_some_and(|host| !is_private_host(host));
        let scope = match (address, limits.scope) {
            (Some(address), _) if address.is_loopback() => Scope::Loopback,
            (_, Some(scope)) => scope,
            (None, None) if network.is_local => Scope::Loopback,
            _ if has_public_host || is_agreed => Scope::Public,
            _ => {
                return Some(PortReach {
                    scope: self.scope_without_consent(port),
                    lacks_consent: true,
                });
            }
        };
        Some(PortReach { scope, lacks_consent: false })
    }

    /// Returns who may connect to `port` until a user opens it to the internet.
    ///
    /// At a provider, a private address may belong to another customer. Docker Compose would not
    /// open the port on a member that does not run the service, so nobody expects it there. A
    /// private host name, or an address in the Compose file, says that the port is for that network.
    fn scope_without_consent(&self, port: &PublishedPort) -> Scope {
        let has_address = port.host_ip.is_some_and(|address| !address.is_unspecified());
        let is_expected = self.runs_service || has_address || host(port).is_some();
        if !is_expected && self.network.may_have_foreign_neighbours() {
            Scope::Mesh
        } else {
            Scope::Private
        }
    }

    /// Returns the known public addresses at which clients reach the socket of `port`.
    fn public_addresses(&self, port: &PublishedPort) -> BTreeSet<IpAddr> {
        let leads = |public: &IpAddr| match port.host_ip {
            Some(own) if own.is_unspecified() => own.is_ipv4() == public.is_ipv4(),
            Some(own) => own == *public,
            None => true,
        };
        // A member announces only some of its addresses, so `host_ip` may be missing from them.
        let named = port.host_ip.filter(|own| !own.is_unspecified() && is_public(*own));
        self.network.public_addresses().filter(leads).chain(named).collect()
    }
}

fn host(port: &PublishedPort) -> Option<&str> {
    port.http.as_ref().map(|http| http.host.as_str()).filter(|host| !host.is_empty())
}

/// Formats a port as its clients know it, such as `5432/tcp` or `https://example.com`.
///
/// Consent is recorded under this label.
pub(super) fn label(port: &PublishedPort) -> String {
    let Some(http) = &port.http else {
        let number =
            port.published.map_or(format!("any:{}", port.target), |number| number.to_string());
        return format!("{number}/{}", port.protocol);
    };
    let scheme = if http.https { "https" } else { "http" };
    let number = port.published.map_or_default(|number| format!(":{number}"));
    format!("{scheme}://{}{number}{}", host(port).unwrap_or("*"), http.path)
}

/// Summarises the ports that members open. Members that open the same ports in the same way share
/// an entry.
pub fn summarise_open_ports<'a>(
    ports: impl IntoIterator<Item = (ExposureContext<'a>, &'a PublishedPort)>,
) -> Vec<OpenPorts> {
    let mut by_member = BTreeMap::<_, Vec<String>>::new();
    for (site, port) in ports {
        let Some(PortReach { scope, lacks_consent }) = site.port_reach(port) else { continue };
        let mut public = site.public_addresses(port);
        if scope != Scope::Public && !lacks_consent {
            public.clear();
        }
        let binding = PortGroupKey {
            scope,
            address: port.host_ip,
            awaits_consent: lacks_consent && !public.is_empty(),
        };
        by_member.entry((binding, &site.network.name, public)).or_default().push(label(port));
    }

    let mut groups = BTreeMap::new();
    for ((binding, member, public), ports) in by_member {
        let PortGroupKey { scope, address, awaits_consent } = binding;
        let group = groups.entry((ports.clone(), binding)).or_insert_with(|| OpenPorts {
            ports,
            members: Vec::new(),
            address,
            scope,
            public_addresses: BTreeSet::new(),
            awaits_consent,
        });
        group.members.push(member.clone());
        group.public_addresses.extend(public);
    }
    groups.into_values().collect()
}

/// The properties that ports must share to appear in the same entry of [`summarise_open_ports`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PortGroupKey {
    scope: Scope,
    address: Option<IpAddr>,
    awaits_consent: bool,
}

/// Finds a port that `spec` adds to those of the `old` revision, and that another of the `apps`
/// already publishes.
///
/// Returns the service in `spec`, the port as in `8080/tcp`, and the other app's service as
/// `APP/SERVICE`. HTTP routes may share a port, and so do not conflict.
pub fn find_port_conflict<'a>(
    old: Option<&AppSpec>,
    spec: &'a AppSpec,
    apps: &[&AppSpec],
) -> Option<(&'a ServiceName, String, String)> {
    let others = apps.iter().filter(|other| other.name != spec.name);
    ports(spec).find_map(|(service, port)| {
        let is_rival = |(_, other): &(&ServiceName, &PublishedPort)| needs_same_socket(port, other);
        let (app, (other, held)) =
            others.clone().find_map(|app| Some((app, ports(app).find(is_rival)?)))?;

        // Two concurrent deploys may both have got the port. The user must still be able to update
        // each app.
        if old.into_iter().flat_map(ports).any(|(_, old_port)| needs_same_socket(old_port, held)) {
            return None;
        }

        let number = format!("{}/{}", port.published?, port.protocol);
        Some((service, number, format!("{}/{other}", app.name)))
    })
}

/// A port that two services of one app publish on the same member and address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DuplicatePort<'a> {
    /// The port, as in `8080/tcp`.
    pub port: String,
    /// The names of the two services, in alphabetical order.
    pub services: [&'a ServiceName; 2],
}

/// Finds a port that two services of `spec` publish. A service with `replicas: 0` counts too,
/// because the gateway keeps its ports open.
pub fn find_duplicate_port(spec: &AppSpec) -> Option<DuplicatePort<'_>> {
    // Only ports with the same number are compared, because a service may publish thousands of
    // ports.
    let mut by_number: BTreeMap<u16, Vec<(&ServiceName, &PublishedPort)>> = BTreeMap::new();
    for (service, port) in ports(spec) {
        let Some(number) = port.published else { continue };
        let earlier = by_number.entry(number).or_default();
        for (other_service, other_port) in earlier.iter() {
            if *other_service != service && needs_same_socket(port, other_port) {
                let port = format!("{number}/{}", port.protocol);
                return Some(DuplicatePort { port, services: [other_service, service] });
            }
        }
        earlier.push((service, port));
    }
    None
}

fn ports(app: &AppSpec) -> impl Iterator<Item = (&ServiceName, &PublishedPort)> {
    let services = app.services.iter();
    services.flat_map(|(name, service)| service.ports.iter().map(move |port| (name, port)))
}

/// Returns whether two ports certainly conflict on some member. Returns `false` if that depends on
/// task placement.
fn needs_same_socket(one: &PublishedPort, other: &PublishedPort) -> bool {
    let address = |port: &PublishedPort| {
        if port.host_ip.is_none() && port.limits.scope == Some(Scope::Loopback) {
            return Some(Ipv4Addr::LOCALHOST.into());
        }
        port.host_ip
    };
    let shares_address = match (address(one), address(other)) {
        (Some(one), Some(other)) if one != other => {
            one.is_ipv4() == other.is_ipv4() && (one.is_unspecified() || other.is_unspecified())
        }
        _ => true,
    };

    let is_everywhere =
        |port: &PublishedPort| port.limits.members.is_empty() && !port.limits.is_host_mode;
    // Only one member has such an address.
    let is_own_address = |port: &PublishedPort| {
        port.host_ip.is_some_and(|ip| !ip.is_unspecified() && !ip.is_loopback())
    };
    let covers = |one: &PublishedPort, other: &PublishedPort| {
        is_everywhere(one) && (!is_own_address(one) || is_everywhere(other))
    };
    let shares_member = covers(one, other)
        || covers(other, one)
        || !one.limits.is_host_mode
            && !other.limits.is_host_mode
            && one.limits.members.iter().any(|member| other.limits.members.contains(member));

    one.published.is_some_and(|number| number != 0)
        && (one.published, one.protocol) == (other.published, other.protocol)
        && (one.http.is_none() || other.http.is_none())
        && shares_address
        && shares_member
}

/// The effect of a deploy on the published ports of an app.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExposurePlan {
    /// The ports that are open after the deploy, by service name.
    pub open: BTreeMap<ServiceName, Vec<OpenPorts>>,
    /// The entries of [`raptor_model::AppIntent::public_ports`] that change, by service and member.
    pub consents: BTreeMap<(ServiceName, NodeId), PortConsent>,
    /// The public ports to which the user must consent, such as `db 5432/tcp on b (203.0.113.5)`.
    pub questions: Vec<String>,
}

/// Determines which ports a deploy of `spec` opens, and which of them need the user's consent.
///
/// `record` is the app as it will be placed, and `old` is the running revision. If `can_ask` is
/// false, routes for private host names stay closed to the internet, and the user is not asked
/// about them.
pub fn plan_exposure(
    record: &AppRecord,
    old: Option<&AppSpec>,
    spec: &AppSpec,
    members: &BTreeMap<NodeId, MemberNetwork>,
    can_ask: bool,
) -> ExposurePlan {
    let mut plan = ExposurePlan::default();
    for (name, service) in spec.services.iter().filter(|(_, service)| !service.ports.is_empty()) {
        let old_ports =
            old.and_then(|old| old.services.get(name)).map_or(&[][..], |old| &old.ports);
        let mut asked = Vec::new();
        let mut sites = Vec::new();
        for (node, network) in members {
            let site = ExposureContext::of(record, name, *node, network);
            let mut consent = site.consent.cloned().unwrap_or_default();
            let is_there = |port: &&PublishedPort| {
                network.may_publish(service, port)
                    && port.host_ip.is_none_or(|ip| network.can_listen_on(ip))
            };
            for port in service.ports.iter().filter(is_there) {
                sites.push((*node, site, port));
                if !site.port_reach(port).is_some_and(|opening| opening.lacks_consent) {
                    continue;
                }

                let is_public = !site.public_addresses(port).is_empty();
                let is_plain = host(port).is_none();
                // As in Compose, a port is open where its service runs. But the user has not chosen
                // a member that has since taken over the service.
                let is_expected =
                    site.runs_service && !(is_public && (!is_plain || old_ports.contains(port)));
                let is_asked = !is_expected && is_public && (is_plain || can_ask);
                if is_asked {
                    // One question covers all members, whatever scope the port has there now.
                    asked.push((
                        ExposureContext { network, consent: None, runs_service: true },
                        port,
                    ));
                }
                if is_asked || (is_expected && is_plain) {
                    consent.ports.insert(label(port));
                    consent.was_public |= is_public;
                }
            }
            if consent != site.consent.cloned().unwrap_or_default() {
                plan.consents.insert((name.clone(), *node), consent);
            }
        }

        plan.questions.extend(
            summarise_open_ports(asked)
                .iter()
                .map(|ports| format!("{name} {}", ports.describe_exposure())),
        );
        let after = sites.into_iter().map(|(node, site, port)| {
            let consent = plan.consents.get(&(name.clone(), node)).or(site.consent);
            (ExposureContext { consent, ..site }, port)
        });
        plan.open.insert(name.clone(), summarise_open_ports(after));
    }
    plan
}

#[cfg(test)]
mod tests;
