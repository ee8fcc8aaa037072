//! The routes and routing rules that keep packets for members from leaving through other
//! interfaces.

use std::io;
use std::net::{IpAddr, Ipv6Addr};

use raptor_netlink::Netlink;
use raptor_netlink::route::{
    self, AddressFamily, Network, RT_TABLE_MAIN, Route, RouteProtocol, RouteType, RoutingRule,
};

/// The network that contains the IPv6 addresses of all members.
pub(super) const MESH_NETWORK: Network =
    Network { address: IpAddr::V6(Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, 0)), prefix: 8 };

/// The priority of raptor's routing rules, which puts them before the catch-all rules of other
/// networks. The rules of VPN exit nodes begin at 100.
pub(super) const RULE_PRIORITY: u32 = 90;

/// The protocol number that identifies raptor's routes and rules in `ip route` and `ip rule`. The
/// number is unassigned.
const RAPTOR_PROTOCOL: RouteProtocol = RouteProtocol::Other(121);

/// A route metric so high that every other route to the same address takes precedence.
const LAST_RESORT_METRIC: u32 = 2_000_000_000;

/// An upper bound for the number of rules that raptor creates for one network.
const RULES_MAX: usize = 16;

/// Returns a route that makes `member` unreachable unless another route leads to exactly this
/// address.
pub(super) fn unreachable_route(member: IpAddr) -> Route {
    Route {
        kind: RouteType::Unreachable,
        protocol: RAPTOR_PROTOCOL,
        metric: Some(LAST_RESORT_METRIC),
        ..Route::new(Network::host(member))
    }
}

/// Lists the addresses that have an [`unreachable_route`] route.
pub(super) fn unreachable_addresses(netlink: &mut Netlink) -> io::Result<Vec<IpAddr>> {
    let mut routes = route::list(netlink, AddressFamily::Inet6)?;
    routes.extend(route::list(netlink, AddressFamily::Inet)?);

    routes
        .retain(|route| route.protocol == RAPTOR_PROTOCOL && route.kind == RouteType::Unreachable);
    Ok(routes.iter().filter_map(|route| Some(route.destination?.address)).collect())
}

/// Returns a rule that uses the main table's routes to single addresses of `network`, and ignores
/// its other routes. Without a `priority`, the rule comes before all others.
pub(super) fn host_routes_rule(network: Network, priority: Option<u32>) -> RoutingRule {
    let host_prefix = Network::host(network.address).prefix;
    RoutingRule {
        priority,
        suppress_prefix_length: Some(u32::from(host_prefix) - 1),
        protocol: Some(RAPTOR_PROTOCOL),
        ..RoutingRule::new(network, RT_TABLE_MAIN)
    }
}

/// Deletes raptor's rules for `network`. A prefix of length 0 matches the rules for any network.
pub(super) fn delete_rules(netlink: &mut Netlink, network: Network) {
    // The kernel deletes one matching rule at a time, and fails when none is left.
    for _ in 0..RULES_MAX {
        if netlink.execute(host_routes_rule(network, None).delete_request()).is_err() {
            return;
        }
    }
}
