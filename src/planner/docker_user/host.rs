//! Resolves the conditions of a rule that depend on the host's interfaces and addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr};

use raptor_model::address_set::AddressSet;

use crate::docker_user::Truth;

/// The interfaces, addresses and routes of a host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostNetwork {
    /// The unicast routes of all routing tables.
    pub routes: Vec<HostRoute>,
    /// The addresses at which other hosts reach this host.
    pub addresses: AddressSet,
    /// The subnets of Docker's networks.
    pub container_subnets: AddressSet,
    /// The names of all bridge interfaces.
    pub bridges: BTreeSet<String>,
}

/// A route of a host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostRoute {
    /// The addresses to which the route applies.
    pub destination: AddressSet,
    /// The length of the destination's prefix, in bits.
    pub prefix: u8,
    /// The name of the outgoing interface, or `None` if the route has several.
    pub interface: Option<String>,
}

/// The clients for which a condition may be true, and those for which it may be false.
pub(super) struct ClientCondition {
    pub(super) may_hold: AddressSet,
    pub(super) may_fail: AddressSet,
}

impl ClientCondition {
    pub(super) fn exactly(clients: AddressSet) -> Self {
        Self { may_fail: clients.complement(), may_hold: clients }
    }

    pub(super) fn negated_if(self, is_negated: bool) -> Self {
        if is_negated { Self { may_hold: self.may_fail, may_fail: self.may_hold } } else { self }
    }
}

impl HostNetwork {
    /// Resolves `-i pattern`. A client arrives on the interface through which the host responds.
    pub(super) fn arrives_on(&self, pattern: &str) -> ClientCondition {
        let mut by_prefix: BTreeMap<u8, Vec<&HostRoute>> = BTreeMap::new();
        for route in &self.routes {
            by_prefix.entry(route.prefix).or_default().push(route);
        }

        let mut may_hold = AddressSet::all();
        let mut may_fail = AddressSet::all();
        // A longer prefix overrides the shorter prefixes.
        for routes in by_prefix.values() {
            let matching = destinations(routes, |name| is_named(pattern, name));
            let others = destinations(routes, |name| !is_named(pattern, name));
            may_hold = may_hold.without(&others).union(&matching);
            may_fail = may_fail.without(&matching).union(&others);
        }
        ClientCondition { may_hold, may_fail }
    }

    /// Resolves `-o pattern`. Compose would create a bridge with a random name, unless its file
    /// names another bridge.
    pub(super) fn leaves_on(&self, pattern: &str) -> Truth {
        if is_named(pattern, "br-") {
            Truth::Yes
        } else if pattern.starts_with("br-")
            || is_named(pattern, "docker0")
            || self.bridges.iter().any(|name| is_named(pattern, name))
        {
            Truth::Maybe
        } else {
            Truth::No
        }
    }

    /// Resolves `-d range`, which tests the address that Docker would have given the container.
    pub(super) fn has_container_in(&self, range: &AddressSet) -> Truth {
        let default_pools = AddressSet::from_iter([
            AddressSet::network(Ipv4Addr::new(172, 16, 0, 0).into(), 12),
            AddressSet::network(Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 0).into(), 8),
        ]);
        is_within(&default_pools.union(&self.container_subnets), range)
    }

    /// Resolves `--ctorigdst range`, which tests the address that the client has connected to.
    pub(super) fn has_address_in(&self, range: &AddressSet) -> Truth {
        is_within(&self.addresses, range)
    }
}

/// Returns the destinations of the `routes` whose interface may satisfy `is_wanted`.
fn destinations(routes: &[&HostRoute], is_wanted: impl Fn(&str) -> bool) -> AddressSet {
    let wanted = routes.iter().filter(|route| route.interface.as_deref().is_none_or(&is_wanted));
    wanted.map(|route| route.destination.clone()).collect()
}

/// Returns whether an address that is one of the `candidates` is in `range`. Only the candidates of
/// the range's IP version count.
fn is_within(candidates: &AddressSet, range: &AddressSet) -> Truth {
    let ipv4 = AddressSet::ipv4();
    let is_ipv4 = range.without(&ipv4).is_empty();
    let candidates =
        if is_ipv4 { candidates.intersection(&ipv4) } else { candidates.without(&ipv4) };

    if candidates.is_empty() {
        Truth::Maybe
    } else if candidates.without(range).is_empty() {
        Truth::Yes
    } else if candidates.intersection(range).is_empty() {
        Truth::No
    } else {
        Truth::Maybe
    }
}

/// Returns whether an interface's `name` matches `pattern`, in which a final `+` is a wildcard.
fn is_named(pattern: &str, name: &str) -> bool {
    pattern.strip_suffix('+').map_or(name == pattern, |start| name.starts_with(start))
}
