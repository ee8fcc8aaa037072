//! Who reaches a published port: what the file limits, what the owner has agreed to, and what the gateway
//! checks.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::machine::{MachineAccess, MachineRecords};
use crate::member::{Member, MemberAttributes};
use crate::service::{PublishedPort, ServiceSpec};

/// Each includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Scope {
    /// Programs on the member.
    Loopback,
    /// Whoever dials the member's mesh address.
    Mesh,
    /// Clients with a private address that dial a private address.
    Private,
    #[default]
    Public,
}

/// What the file says about a port besides its address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PortLimits {
    /// Names of the members that open it; empty: all.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub members: BTreeSet<String>,
    /// None: it depends on the member, and on [`PortConsent`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scope: Option<Scope>,
    /// `mode: host`: only members with a task open it, and it leads to their own tasks.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_host_mode: bool,
}

/// The ports of one service that one member may open to the internet.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PortConsent {
    pub ports: BTreeSet<String>,
    /// Whether a public address of the member was known then.
    pub was_public: bool,
}

/// The addresses of a member, as far as they matter for its ports.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberNetwork {
    pub name: String,
    /// Whether it shares a person's computer.
    pub is_local: bool,
    /// Its own, and those of a NAT in front of it.
    pub addresses: BTreeSet<IpAddr>,
    pub mesh: BTreeSet<IpAddr>,
    /// Set if it is a worker.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub worker: Option<MemberAttributes>,
}

impl MemberNetwork {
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
            worker: member.role.is_worker().then(|| member.into()),
        }
    }

    /// False for a worker to which the file does not give this port.
    pub fn may_publish(&self, service: &ServiceSpec, port: &PublishedPort) -> bool {
        self.worker.as_ref().is_none_or(|worker| service.is_published_by(port, worker))
    }

    pub fn has(&self, address: IpAddr) -> bool {
        address.is_unspecified()
            || address.is_loopback()
            || self.addresses.contains(&address)
            || self.mesh.contains(&address)
    }

    pub fn public_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses.difference(&self.mesh).copied().filter(|address| is_public(*address))
    }
}

/// Whom a route of the gateway answers.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Access {
    pub scope: Scope,
    /// The member's mesh addresses.
    pub mesh: BTreeSet<IpAddr>,
    /// `[::]:80:80`. A socket with routes of HTTP takes IPv4, too.
    pub is_ipv6_only: bool,
}

impl Access {
    pub fn is_unlimited(&self) -> bool {
        self.scope == Scope::Public && !self.is_ipv6_only
    }

    /// `dialed` is the address of this machine at which the client has arrived. Behind a NAT it is private,
    /// and only the client's address shows the internet.
    pub fn admits(&self, client: IpAddr, dialed: IpAddr) -> bool {
        let (client, dialed) = (client.to_canonical(), dialed.to_canonical());
        let needed = if client.is_loopback() && dialed.is_loopback() {
            Scope::Loopback
        } else if self.mesh.contains(&dialed) {
            Scope::Mesh
        } else if is_public(client) || is_public(dialed) {
            Scope::Public
        } else {
            Scope::Private
        };
        needed <= self.scope && (client.is_ipv6() || !self.is_ipv6_only)
    }

    /// A load balancer has a private address, and must not lead the internet to a private host name. A proxy
    /// on this machine was put before the route on purpose.
    pub fn admits_forwarded(&self, proxy: IpAddr, client: IpAddr) -> bool {
        self.scope != Scope::Private
            || proxy.to_canonical().is_loopback()
            || !(is_public(client) || client.is_unspecified())
    }
}

pub fn is_public(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => {
            let [first, second, ..] = address.octets();
            let is_shared = first == 100 && (64..128).contains(&second);
            !address.is_private()
                && !address.is_loopback()
                && !address.is_link_local()
                && !is_shared
        }
        // Global unicast.
        IpAddr::V6(address) => address.segments()[0] & 0xe000 == 0x2000,
    }
}

/// Ports of a service that some members open in the same way.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenPorts {
    /// Such as `5432/tcp` or `https://admin.home.arpa`.
    pub ports: Vec<String>,
    pub members: Vec<String>,
    /// The one that the file names; none: all of the scope.
    pub address: Option<IpAddr>,
    pub scope: Scope,
    /// The known public addresses at which they are open, or would be with consent.
    pub public_addresses: BTreeSet<IpAddr>,
    /// True if the scope is not public only because nobody has agreed.
    pub awaits_consent: bool,
}

/// More items of a list are only counted.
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
    /// `5432/tcp on a, b (203.0.113.5)`.
    pub fn place(&self) -> String {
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
        write!(formatter, "{}: {scope}", self.place())?;
        match self.address.filter(|_| self.scope != Scope::Loopback) {
            Some(address) => write!(formatter, ", at {address}"),
            None => Ok(()),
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
            let access = Access { scope, ..Access::default() };
            let admits = access.admits_forwarded(proxy.parse().unwrap(), client.parse().unwrap());
            assert_eq!(admits, expected, "{scope:?} {proxy} {client}");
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
                let access = Access { scope, mesh: mesh.clone(), is_ipv6_only: false };
                let admits = access.admits(client.parse().unwrap(), dialed.parse().unwrap());
                assert_eq!(admits, scope >= needed, "{client} at {dialed}, {scope:?}");
            }
        }
        let access = Access { is_ipv6_only: true, ..Access::default() };
        let admits = |text: &str| access.admits(text.parse().unwrap(), text.parse().unwrap());
        assert_eq!(["::1", "::ffff:127.0.0.1"].map(admits), [true, false]);
    }
}
