//! Access control for published ports: the limits in the Compose file, the user's consent to open a
//! port to the internet, and the checks that the gateway makes.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::address_set::AddressSet;
use crate::machine::{MachineAccess, MachineRecords};
use crate::member::{Member, MemberAttributes};
use crate::purpose::Purpose;
use crate::service::{PublishedPort, ServiceSpec};

/// The set of clients that may connect to a port. Each scope includes the scopes before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Scope {
    /// Processes on the member's own host.
    Loopback,
    /// Clients that connect to the member's mesh address.
    Mesh,
    /// Clients with a private address that connect to a private address.
    Private,
    /// All clients, including those on the internet.
    #[default]
    Public,
}

/// The restrictions that the Compose file puts on a published port, apart from its address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PortLimits {
    /// The names of the members that open the port. Empty means all members.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub members: BTreeSet<String>,
    /// The clients that may connect. With `None`, the scope depends on the member and on
    /// [`PortConsent`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scope: Option<Scope>,
    /// Whether the port has `mode: host`: only members with a task open the port, and each routes
    /// to its own tasks.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_host_mode: bool,
}

impl PortLimits {
    /// Returns whether the port's `x-machines` admit the member with this name.
    pub fn admits(&self, member: &str) -> bool {
        self.members.is_empty() || self.members.contains(member)
    }
}

/// A user's permission for one member to open ports of one service to the internet.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PortConsent {
    /// The permitted ports, such as `5432/tcp`.
    pub ports: BTreeSet<String>,
    /// Whether the member had a known public address when the user gave the permission.
    pub was_public: bool,
}

/// The addresses and attributes of a member that decide how it publishes ports.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberNetwork {
    /// The name of the member.
    pub name: String,
    /// Whether the member has the compute type `local`, and so runs directly on a user's host.
    pub is_local: bool,
    /// The member's IP addresses, including those of a NAT in front of it.
    pub addresses: BTreeSet<IpAddr>,
    /// The member's IP addresses in the mesh.
    pub mesh: BTreeSet<IpAddr>,
    /// The member's placement attributes if it is a worker, or `None` if it is a full member.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub worker: Option<MemberAttributes>,
}

impl MemberNetwork {
    /// Collects the addresses of `member` from its endpoints and from the SSH destination of its
    /// machine.
    pub fn of(member: &Member, machines: &MachineRecords) -> Self {
        // Members of one cloud network never see each other's public address, but SSH uses it.
        let records = machines.values().filter(|record| record.node == Some(member.id));
        let ssh = records.filter_map(|record| match record.access.as_ref()? {
            MachineAccess::Ssh { destination, .. } => destination.host.parse().ok(),
            MachineAccess::Local { .. } => None,
        });
        let endpoints = member.endpoints.iter().map(|endpoint| endpoint.ip().to_canonical());
        Self {
            name: member.name.to_string(),
            is_local: member.compute_type == "local",
            addresses: endpoints.chain(ssh).collect(),
            mesh: [member.address.into()].into_iter().chain(member.ipv4.map(IpAddr::V4)).collect(),
            worker: if member.role.may(Purpose::PublishPorts) { None } else { Some(member.into()) },
        }
    }

    /// Returns whether the member may open `port`. A worker may do so only if the Compose file
    /// assigns the port to it.
    pub fn may_publish(&self, service: &ServiceSpec, port: &PublishedPort) -> bool {
        self.worker.as_ref().is_none_or(|worker| service.may_be_published_by(port, worker))
    }

    /// Returns whether the member can listen on `address`: its own, a loopback or a wildcard
    /// address.
    pub fn can_listen_on(&self, address: IpAddr) -> bool {
        address.is_unspecified()
            || address.is_loopback()
            || self.addresses.contains(&address)
            || self.mesh.contains(&address)
    }

    /// Returns whether the member seems to be at a provider, where other customers may have private
    /// addresses too. That is so if it has a public address, or if all its IPv4 addresses are from
    /// a carrier-grade NAT.
    pub fn may_have_foreign_neighbours(&self) -> bool {
        let own = self.addresses.difference(&self.mesh);
        let mut ipv4 = own.filter(|address| address.is_ipv4() && !address.is_loopback()).peekable();
        self.public_addresses().next().is_some()
            || (ipv4.peek().is_some() && ipv4.all(|address| is_carrier_grade_nat(*address)))
    }

    /// Returns the member's addresses that are routable on the internet.
    pub fn public_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses.difference(&self.mesh).copied().filter(|address| is_public(*address))
    }
}

/// The rule that decides which clients a route of the gateway accepts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteAccess {
    /// The widest set of clients that is accepted.
    pub scope: Scope,
    /// The member's mesh addresses.
    pub mesh: BTreeSet<IpAddr>,
    /// Whether IPv4 clients are rejected, as for `[::]:80:80`. The route must check this itself,
    /// because a socket with HTTP routes accepts IPv4 too.
    pub is_ipv6_only: bool,
    /// The clients that rules in a `DOCKER-USER` chain reject.
    #[serde(skip_serializing_if = "AddressSet::is_empty")]
    pub closed_to: AddressSet,
    /// Whether [`Self::closed_to`] spares the clients that connect to an address in [`Self::mesh`].
    /// That is safe only if other hosts cannot reach those addresses.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_mesh_exempt: bool,
    /// Whether the gateway has moved the route away from port 80 or 443. A proxy on the host may
    /// then have that port, and forward all host names without knowing which are private.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_moved: bool,
}

impl RouteAccess {
    /// Returns whether every client is accepted.
    pub fn is_unlimited(&self) -> bool {
        self.scope == Scope::Public && !self.is_ipv6_only && self.closed_to.is_empty()
    }

    /// Returns whether a firewall's rules keep `client` from the local address `dialed`. As under
    /// Docker, they do not apply to the host's own processes.
    pub fn is_closed_to(&self, client: IpAddr, dialed: IpAddr) -> bool {
        let client = client.to_canonical();
        let dialed = dialed.to_canonical();
        let is_exempt = client.is_loopback()
            || client == dialed
            || (self.is_mesh_exempt && self.mesh.contains(&dialed));
        !is_exempt && self.closed_to.contains(client)
    }

    /// Returns whether `client` may use the route when it connects to the local address `dialed`.
    ///
    /// Behind a NAT, `dialed` is private, and only the client's address shows that it comes from
    /// the internet.
    pub fn admits(&self, client: IpAddr, dialed: IpAddr) -> bool {
        let client = client.to_canonical();
        let dialed = dialed.to_canonical();
        let needed = if client.is_loopback() && dialed.is_loopback() {
            Scope::Loopback
        } else if self.mesh.contains(&dialed) {
            Scope::Mesh
        } else if is_public(client) || is_public(dialed) {
            Scope::Public
        } else {
            Scope::Private
        };
        needed <= self.scope
            && (client.is_ipv6() || !self.is_ipv6_only)
            && !self.is_closed_to(client, dialed)
    }

    /// Returns whether a request that `proxy` forwards for `client` may use the route.
    ///
    /// A load balancer has a private address, but must not give the internet access to a private
    /// route. A proxy on loopback is exempt, because it was put in front of the route on purpose,
    /// unless the route [is moved](Self::is_moved).
    pub fn admits_forwarded(&self, proxy: IpAddr, client: IpAddr) -> bool {
        let is_local_proxy = proxy.to_canonical().is_loopback();
        if is_local_proxy && !self.is_moved {
            return true;
        }
        match self.scope {
            Scope::Loopback | Scope::Public => true,
            Scope::Mesh => !is_local_proxy || client.is_loopback(),
            Scope::Private => !is_public(client) && !client.is_unspecified(),
        }
    }
}

/// Returns whether `address` is routable on the internet: not private, loopback, link-local or
/// carrier-grade NAT.
pub fn is_public(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => {
            !address.is_private()
                && !address.is_loopback()
                && !address.is_link_local()
                && !is_carrier_grade_nat(address.into())
        }
        // Global unicast.
        IpAddr::V6(address) => address.segments()[0] & 0xe000 == 0x2000,
    }
}

/// Returns whether `address` is in 100.64.0.0/10, which providers share between customers (RFC
/// 6598).
fn is_carrier_grade_nat(address: IpAddr) -> bool {
    matches!(address, IpAddr::V4(address) if matches!(address.octets(), [100, 64..128, ..]))
}

/// A group of a service's ports that several members open with the same address and scope.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenPorts {
    /// The ports or URLs, such as `5432/tcp` or `https://admin.home.arpa`.
    pub ports: Vec<String>,
    /// The names of the members that open the ports.
    pub members: Vec<String>,
    /// The listen address from the Compose file. `None` means all addresses of the scope.
    pub address: Option<IpAddr>,
    /// The clients that may connect to the ports.
    pub scope: Scope,
    /// The known public addresses at which the ports are open, or would be open with the user's
    /// consent.
    pub public_addresses: BTreeSet<IpAddr>,
    /// Whether the scope would be public if a user gave consent.
    pub awaits_consent: bool,
}

/// The maximum number of items that a message lists. Further items are only counted.
const LISTED_MAX: usize = 6;

fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
    let mut items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    if items.len() > LISTED_MAX {
        let more = items.drain(LISTED_MAX - 1..).count();
        items.push(format!("{more} more"));
    }
    items.join(", ")
}

impl OpenPorts {
    /// Describes the ports, the members and their public addresses, as in
    /// `5432/tcp on a, b (203.0.113.5)`.
    pub fn describe_exposure(&self) -> String {
        let place = format!("{} on {}", list(&self.ports), list(&self.members));
        if self.public_addresses.is_empty() {
            return place;
        }
        format!("{place} ({})", list(&self.public_addresses))
    }
}

impl fmt::Display for OpenPorts {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scope = match self.scope {
            Scope::Loopback => "loopback only",
            Scope::Mesh => "mesh only",
            Scope::Private => "private networks only",
            Scope::Public => "open to all",
        };
        write!(formatter, "{}: {scope}", self.describe_exposure())?;
        match self.address {
            Some(address) if self.scope != Scope::Loopback => write!(formatter, ", at {address}"),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_balancer_does_not_lead_the_internet_to_a_private_route() {
        for (scope, proxy, client, expected) in [
            (Scope::Private, "10.0.0.1", "192.168.1.2", true),
            (Scope::Private, "10.0.0.1", "93.184.216.34", false),
            (Scope::Private, "10.0.0.1", "::", false),
            (Scope::Private, "::ffff:127.0.0.1", "93.184.216.34", true),
            (Scope::Public, "10.0.0.1", "93.184.216.34", true),
        ] {
            let access = RouteAccess { scope, ..RouteAccess::default() };
            let admits = access.admits_forwarded(proxy.parse().unwrap(), client.parse().unwrap());
            assert_eq!(admits, expected, "{scope:?} {proxy} {client}");
        }
    }

    #[test]
    fn proxy_on_the_standard_ports_opens_no_private_route() {
        for (scope, client, expected) in [
            (Scope::Public, "203.0.113.9", true),
            (Scope::Private, "203.0.113.9", false),
            (Scope::Private, "192.168.1.7", true),
            (Scope::Mesh, "192.168.1.7", false),
            (Scope::Mesh, "127.0.0.1", true),
        ] {
            let access = RouteAccess { scope, is_moved: true, ..RouteAccess::default() };
            let proxy = "127.0.0.1".parse().unwrap();
            let admits = access.admits_forwarded(proxy, client.parse().unwrap());
            assert_eq!(admits, expected, "{scope:?} {client}");
        }
    }

    #[test]
    fn each_scope_admits_its_clients_and_those_of_the_narrower_ones() {
        let mesh = BTreeSet::from(["fc00::1", "198.18.0.1"].map(|text| text.parse().unwrap()));
        for (client, dialed, needed) in [
            ("::ffff:127.0.0.1", "::ffff:127.0.0.1", Scope::Loopback),
            ("fc00::2", "fc00::1", Scope::Mesh),
            ("198.18.0.2", "::ffff:198.18.0.1", Scope::Mesh),
            ("192.168.1.7", "192.168.1.2", Scope::Private),
            ("100.64.0.7", "100.64.0.2", Scope::Private),
            // Through a NAT; from a neighbour at the provider.
            ("::ffff:203.0.113.9", "::ffff:10.0.0.2", Scope::Public),
            ("10.0.0.9", "203.0.113.5", Scope::Public),
            ("2001:db8::9", "2001:db8::5", Scope::Public),
        ] {
            for scope in [Scope::Loopback, Scope::Mesh, Scope::Private, Scope::Public] {
                let access = RouteAccess { scope, mesh: mesh.clone(), ..RouteAccess::default() };
                let admits = access.admits(client.parse().unwrap(), dialed.parse().unwrap());
                assert_eq!(admits, scope >= needed, "{client} at {dialed}, {scope:?}");
            }
        }
        let access = RouteAccess { is_ipv6_only: true, ..RouteAccess::default() };
        let admits = |text: &str| access.admits(text.parse().unwrap(), text.parse().unwrap());
        assert_eq!(["::1", "::ffff:127.0.0.1"].map(admits), [true, false]);
    }
}
