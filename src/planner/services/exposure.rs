//! Where a published port is open, and what a deploy must ask before it opens one to the internet.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use raptor_model::exposure::{MemberNetwork, OpenPorts, PortConsent, Scope, is_public};
use raptor_model::service::PublishedPort;
use raptor_model::{AppRecord, AppSpec, NodeId};

use crate::certificates::is_private_host;

/// One service on one member.
#[derive(Debug, Clone, Copy)]
pub struct Site<'a> {
    pub network: &'a MemberNetwork,
    pub consent: Option<&'a PortConsent>,
    pub runs_service: bool,
}

/// How a member opens a port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Opening {
    pub scope: Scope,
    /// True if only consent is missing for [`Scope::Public`].
    pub lacks_consent: bool,
}

impl<'a> Site<'a> {
    pub fn of(
        record: &'a AppRecord,
        service: &str,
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

    /// None: the member does not open the port.
    pub fn opening(&self, port: &PublishedPort) -> Option<Opening> {
        let (limits, network) = (&port.limits, self.network);
        let is_named = limits.members.is_empty() || limits.members.contains(&network.name);
        if !is_named || (limits.is_host_mode && !self.runs_service) {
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
            _ => return Some(Opening { scope: Scope::Private, lacks_consent: true }),
        };
        Some(Opening { scope, lacks_consent: false })
    }

    /// The known public addresses that lead to the port's socket.
    fn public_addresses(&self, port: &PublishedPort) -> BTreeSet<IpAddr> {
        let leads = |public: &IpAddr| match port.host_ip {
            Some(own) if own.is_unspecified() => own.is_ipv4() == public.is_ipv4(),
            Some(own) => own == *public,
            None => true,
        };
        // A member publishes only some of its addresses.
        let named = port.host_ip.filter(|own| !own.is_unspecified() && is_public(*own));
        self.network.public_addresses().filter(leads).chain(named).collect()
    }
}

fn host(port: &PublishedPort) -> Option<&str> {
    port.http.as_ref().map(|http| http.host.as_str()).filter(|host| !host.is_empty())
}

/// The port as its clients know it. Consent is recorded under this name.
pub(super) fn label(port: &PublishedPort) -> String {
    let Some(http) = &port.http else {
        let number = port.published.map_or(format!("any:{}", port.target), |it| it.to_string());
        return format!("{number}/{}", port.protocol);
    };
    let scheme = if http.https { "https" } else { "http" };
    let number = port.published.map(|number| format!(":{number}")).unwrap_or_default();
    format!("{scheme}://{}{number}{}", host(port).unwrap_or("*"), http.path)
}

/// Groups the ports that members open.
pub fn open_ports<'a>(
    ports: impl IntoIterator<Item = (Site<'a>, &'a PublishedPort)>,
) -> Vec<OpenPorts> {
    let mut by_member = BTreeMap::<_, Vec<String>>::new();
    for (site, port) in ports {
        let Some(Opening { scope, lacks_consent }) = site.opening(port) else { continue };
        let mut public = site.public_addresses(port);
        public.retain(|_| scope == Scope::Public || lacks_consent);
        let way = (scope, port.host_ip, lacks_consent && !public.is_empty());
        by_member.entry((way, &site.network.name, public)).or_default().push(label(port));
    }
    let mut groups = BTreeMap::new();
    for ((way, member, public), ports) in by_member {
        let (scope, address, awaits_consent) = way;
        let group = groups.entry((ports.clone(), way)).or_insert_with(|| OpenPorts {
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

/// A port that `spec` adds to those of the `old` revision, and that another of the `apps` has already: its
/// service, the port as in `8080/tcp`, and the other's `APP/SERVICE`. Routes of HTTP may share a port.
pub fn taken_port<'a>(
    old: Option<&AppSpec>,
    spec: &'a AppSpec,
    apps: &[&AppSpec],
) -> Option<(&'a str, String, String)> {
    let others = apps.iter().filter(|other| other.name != spec.name);
    ports(spec).find_map(|(service, port)| {
        let is_rival = |(_, other): &(&str, &PublishedPort)| needs_same_socket(port, other);
        let (app, (other, held)) =
            others.clone().find_map(|app| Some((app, ports(app).find(is_rival)?)))?;
        // Two deploys at once have both got it. The owner must still be able to update each app.
        let is_old = old.into_iter().flat_map(ports).any(|(_, it)| needs_same_socket(it, held));
        let number = format!("{}/{}", port.published?, port.protocol);
        (!is_old).then(|| (service, number, format!("{}/{other}", app.name)))
    })
}

fn ports(app: &AppSpec) -> impl Iterator<Item = (&str, &PublishedPort)> {
    let services = app.services.iter();
    services.flat_map(|(name, service)| service.ports.iter().map(|port| (name.as_str(), port)))
}

/// False where that depends on the placement of tasks.
fn needs_same_socket(one: &PublishedPort, other: &PublishedPort) -> bool {
    let address = |port: &PublishedPort| {
        let is_loopback = port.limits.scope == Some(Scope::Loopback);
        port.host_ip.or(is_loopback.then_some(Ipv4Addr::LOCALHOST.into()))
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

/// What a deploy does to the ports of an app.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExposurePlan {
    /// By service, after the deploy.
    pub open: BTreeMap<String, Vec<OpenPorts>>,
    /// The entries of [`raptor_model::AppIntent::public_ports`] that change.
    pub consents: BTreeMap<(String, NodeId), PortConsent>,
    /// What a person must agree to, such as `db 5432/tcp on b (203.0.113.5)`.
    pub questions: Vec<String>,
}

/// `record` is the app as it will be placed, and `old` the revision that runs. Unless `can_ask` is set,
/// private host names stay closed instead of being asked about.
pub fn plan_exposure(
    record: &AppRecord,
    old: Option<&AppSpec>,
    spec: &AppSpec,
    members: &BTreeMap<NodeId, MemberNetwork>,
    can_ask: bool,
) -> ExposurePlan {
    let mut plan = ExposurePlan::default();
    for (name, service) in spec.services.iter().filter(|(_, service)| !service.ports.is_empty()) {
        let old = old.and_then(|old| old.services.get(name)).map_or(&[][..], |it| &it.ports);
        let (mut asked, mut sites) = (Vec::new(), Vec::new());
        for (node, network) in members {
            let site = Site::of(record, name, *node, network);
            let mut consent = site.consent.cloned().unwrap_or_default();
            let is_there = |port: &&PublishedPort| {
                network.may_publish(service, port) && port.host_ip.is_none_or(|ip| network.has(ip))
            };
            for port in service.ports.iter().filter(is_there) {
                sites.push((*node, site, port));
                if !site.opening(port).is_some_and(|opening| opening.lacks_consent) {
                    continue;
                }
                let (is_public, is_plain) =
                    (!site.public_addresses(port).is_empty(), host(port).is_none());
                // As under Compose. But a member that has taken the service over was not the owner's choice.
                let is_expected =
                    site.runs_service && !(is_public && (!is_plain || old.contains(port)));
                let is_asked = !is_expected && is_public && (is_plain || can_ask);
                asked.extend(is_asked.then_some((site, port)));
                if is_asked || (is_expected && is_plain) {
                    consent.ports.insert(label(port));
                    consent.was_public |= is_public;
                }
            }
            if consent != site.consent.cloned().unwrap_or_default() {
                plan.consents.insert((name.clone(), *node), consent);
            }
        }
        plan.questions.extend(open_ports(asked).iter().map(|it| format!("{name} {}", it.place())));
        let after = sites.into_iter().map(|(node, site, port)| {
            let consent = plan.consents.get(&(name.clone(), node)).or(site.consent);
            (Site { consent, ..site }, port)
        });
        plan.open.insert(name.clone(), open_ports(after));
    }
    plan
}

#[cfg(test)]
mod tests;
