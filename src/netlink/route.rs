//! Routes and routing rules, as `ip route` and `ip rule` manage them (`rtnetlink(7)`).

use std::io;
use std::net::{IpAddr, Ipv4Addr};

use netlink_packet_core::{
    NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REPLACE, parse_ip, parse_u32,
};
pub use netlink_packet_route::AddressFamily;
use netlink_packet_route::route::{
    RouteAttribute, RouteHeader, RouteMessage, RouteMetric, RouteScope,
};
pub use netlink_packet_route::route::{RouteProtocol, RouteType};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};

use crate::attributes;
use crate::socket::{Netlink, Request};

// From the kernel's `include/uapi/linux/rtnetlink.h`.
const RTM_NEWROUTE: u16 = 24;
const RTM_DELROUTE: u16 = 25;
const RTM_GETROUTE: u16 = 26;
const RTM_NEWRULE: u16 = 32;
const RTM_DELRULE: u16 = 33;
const RTA_DST: u16 = 1;
const RTA_OIF: u16 = 4;
/// The length of `struct rtmsg`.
const RTMSG_LEN: usize = 12;

/// The routing table of ordinary routes.
pub const RT_TABLE_MAIN: u32 = 254;
/// The routing table of the machine's own addresses.
pub const RT_TABLE_LOCAL: u32 = 255;

/// An IP network, such as `10.0.0.0/8`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Network {
    /// The network's base address.
    pub address: IpAddr,
    /// The length of the prefix, in bits.
    pub prefix: u8,
}

impl Network {
    /// The network `0.0.0.0/0`, which contains every IPv4 address.
    pub const ALL_IPV4: Self = Self { address: IpAddr::V4(Ipv4Addr::UNSPECIFIED), prefix: 0 };

    /// Returns the network that contains only `address`.
    pub fn host(address: IpAddr) -> Self {
        Self { address, prefix: if address.is_ipv4() { 32 } else { 128 } }
    }
}

/// A route to create or delete.
#[derive(Debug, Clone)]
pub struct Route {
    /// The addresses to which the route applies.
    pub destination: Network,
    /// The type of the route, such as unicast, local or unreachable.
    pub kind: RouteType,
    /// Identifies who created the route.
    pub protocol: RouteProtocol,
    /// The number of the routing table, such as [`RT_TABLE_MAIN`].
    pub table: u32,
    /// The index of the outgoing interface.
    pub interface: Option<u32>,
    /// The default source address.
    pub source: Option<IpAddr>,
    /// Among routes to the same destination, the lowest metric wins.
    pub metric: Option<u32>,
    /// The path MTU, if it is less than the interface's MTU.
    pub mtu: Option<u32>,
}

impl Route {
    /// Returns a static unicast route in the main table.
    pub fn new(destination: Network) -> Self {
        Self {
            destination,
            kind: RouteType::Unicast,
            protocol: RouteProtocol::Static,
            table: RT_TABLE_MAIN,
            interface: None,
            source: None,
            metric: None,
            mtu: None,
        }
    }

    /// Returns the request that creates the route. The request fails with `EEXIST` if the route
    /// exists.
    pub fn create_request(&self) -> Request {
        Request::from_message(RTM_NEWROUTE, NLM_F_CREATE | NLM_F_EXCL, &self.message())
    }

    /// Returns the request that creates the route, or replaces the route with the same destination
    /// and metric.
    pub fn replace_request(&self) -> Request {
        Request::from_message(RTM_NEWROUTE, NLM_F_CREATE | NLM_F_REPLACE, &self.message())
    }

    /// Returns the request that deletes the route. The request fails with `ESRCH` if the route does
    /// not exist.
    pub fn delete_request(&self) -> Request {
        Request::from_message(RTM_DELROUTE, 0, &self.message())
    }

    fn message(&self) -> RouteMessage {
        let mut message = message_for(self.destination);
        message.header.kind = self.kind;
        message.header.protocol = self.protocol;
        if self.kind == RouteType::Local {
            message.header.scope = RouteScope::Host;
        }

        let attributes = &mut message.attributes;
        match u8::try_from(self.table) {
            Ok(table) => message.header.table = table,
            Err(_) => attributes.push(RouteAttribute::Table(self.table)),
        }
        attributes.extend(self.interface.map(RouteAttribute::Oif));
        attributes.extend(self.source.map(|source| RouteAttribute::PrefSource(source.into())));
        attributes.extend(self.metric.map(RouteAttribute::Priority));
        attributes.extend(self.mtu.map(|mtu| RouteAttribute::Metrics(vec![RouteMetric::Mtu(mtu)])));
        message
    }
}

fn message_for(destination: Network) -> RouteMessage {
    let mut message = RouteMessage::default();
    message.header.address_family = destination.address.into();
    message.header.destination_prefix_length = destination.prefix;
    message.attributes.push(RouteAttribute::Destination(destination.address.into()));
    message
}

/// A route that the kernel has reported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouteEntry {
    /// The addresses to which the route applies, or `None` for a default route.
    pub destination: Option<Network>,
    /// The type of the route, such as unicast, local or unreachable.
    pub kind: RouteType,
    /// Identifies who created the route.
    pub protocol: RouteProtocol,
    /// The index of the outgoing interface.
    pub interface: Option<u32>,
}

impl RouteEntry {
    /// Parses a route message, and reads only the attributes that raptor needs.
    ///
    /// `RouteMessage::parse` rejects a whole route if any attribute has an unexpected format, which
    /// depends on the kernel's version and on the routes of other software.
    fn parse(payload: &[u8]) -> Option<Self> {
        let header = RouteHeader::parse(payload).ok()?;
        let attributes = payload.get(RTMSG_LEN..)?;

        let prefix = header.destination_prefix_length;
        let address = attributes::find(attributes, RTA_DST).and_then(|value| parse_ip(value).ok());
        Some(Self {
            destination: address.map(|address| Network { address, prefix }),
            kind: header.kind,
            protocol: header.protocol,
            interface: attributes::find(attributes, RTA_OIF)
                .and_then(|value| parse_u32(value).ok()),
        })
    }
}

/// Lists the routes of an address family, in all routing tables.
///
/// # Errors
///
/// Returns the kernel's error.
pub fn list(netlink: &mut Netlink, family: AddressFamily) -> io::Result<Vec<RouteEntry>> {
    let mut message = RouteMessage::default();
    message.header.address_family = family;
    query(netlink, NLM_F_DUMP, &message)
}

/// Returns the index of the interface through which a packet to `destination` would leave.
///
/// # Errors
///
/// Fails if the destination is unreachable.
pub fn outgoing_interface(netlink: &mut Netlink, destination: IpAddr) -> io::Result<Option<u32>> {
    let routes = query(netlink, 0, &message_for(Network::host(destination)))?;
    Ok(routes.iter().find_map(|route| route.interface))
}

fn query(netlink: &mut Netlink, flags: u16, message: &RouteMessage) -> io::Result<Vec<RouteEntry>> {
    let responses = netlink.exchange(&[Request::from_message(RTM_GETROUTE, flags, message)])?;
    let routes = responses.iter().filter(|response| response.kind == RTM_NEWROUTE);
    Ok(routes.filter_map(|route| RouteEntry::parse(&route.payload)).collect())
}

/// A policy routing rule, which selects the routing table for matching packets.
#[derive(Debug, Clone)]
pub struct RoutingRule {
    /// The destination addresses that the rule matches.
    pub destination: Network,
    /// The number of the routing table in which matching packets are looked up.
    pub table: u32,
    /// The position among the rules, lowest first. A rule that is created with `None` comes before
    /// all others.
    pub priority: Option<u32>,
    /// Matches only packets with this firewall mark.
    pub mark: Option<u32>,
    /// Matches only packets from the interface with this name.
    pub input_interface: Option<&'static str>,
    /// Ignores the table's routes whose prefix has at most this length.
    pub suppress_prefix_length: Option<u32>,
    /// Identifies who created the rule.
    pub protocol: Option<RouteProtocol>,
}

impl RoutingRule {
    /// Returns a rule that looks up all packets for `destination` in `table`.
    pub fn new(destination: Network, table: u32) -> Self {
        Self {
            destination,
            table,
            priority: None,
            mark: None,
            input_interface: None,
            suppress_prefix_length: None,
            protocol: None,
        }
    }

    /// Returns the request that creates the rule. The request fails with `EEXIST` if the rule
    /// exists.
    pub fn create_request(&self) -> Request {
        Request::from_message(RTM_NEWRULE, NLM_F_CREATE | NLM_F_EXCL, &self.message())
    }

    /// Returns the request that deletes the first matching rule.
    ///
    /// Fields that are `None`, and a prefix of length 0, match any value.
    /// The request fails with `ENOENT` if no rule matches.
    pub fn delete_request(&self) -> Request {
        Request::from_message(RTM_DELRULE, 0, &self.message())
    }

    fn message(&self) -> RuleMessage {
        let mut message = RuleMessage::default();
        message.header.family = self.destination.address.into();
        message.header.dst_len = self.destination.prefix;
        message.header.action = RuleAction::ToTable;

        let attributes = &mut message.attributes;
        if self.destination.prefix > 0 {
            attributes.push(RuleAttribute::Destination(self.destination.address));
        }
        attributes.push(RuleAttribute::Table(self.table));
        attributes.extend(self.suppress_prefix_length.map(RuleAttribute::SuppressPrefixLen));
        attributes.extend(self.protocol.map(RuleAttribute::Protocol));
        attributes.extend(self.priority.map(RuleAttribute::Priority));
        attributes.extend(self.mark.map(RuleAttribute::FwMark));
        attributes.extend(self.input_interface.map(|name| RuleAttribute::IifName(name.to_owned())));
        message
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use netlink_packet_core::Emitable as _;

    use super::*;
    use crate::attributes::Attributes;

    fn host(address: &str) -> Network {
        Network::host(address.parse().unwrap())
    }

    #[test]
    fn route_requests_have_the_recorded_bytes() {
        let with_mtu = Route {
            interface: Some(7),
            source: Some(host("fc00::1").address),
            mtu: Some(1_300),
            ..Route::new(host("fc00::2"))
        };
        let ipv4 = Route { interface: Some(7), ..Route::new(host("198.19.0.2")) };
        let unreachable = Route {
            kind: RouteType::Unreachable,
            protocol: RouteProtocol::Other(121),
            metric: Some(2_000_000_000),
            ..Route::new(host("fc00::2"))
        };
        let requests =
            [with_mtu.replace_request(), ipv4.delete_request(), unreachable.create_request()];

        let recorded = [
            "580000001800050500000000000000000a800000fe0400010000000014000100fc00000000000000\
             0000000000000002080004000700000014000700fc0000000000000000000000000000010c000800\
             0800020014050000",
            "2c00000019000500000000000000000002200000fe0400010000000008000100c613000208000400\
             07000000",
            "380000001800050600000000000000000a800000fe7900070000000014000100fc00000000000000\
             00000000000000020800060000943577",
        ];
        assert_eq!(requests.map(|request| request.to_hex()), recorded);
    }

    #[test]
    fn route_with_unknown_and_malformed_attributes_is_still_read() {
        const RTA_CACHEINFO: u16 = 12;
        let route = Route { interface: Some(7), ..Route::new(host("10.0.0.1")) };
        let message = route.message();
        let mut payload = Vec::new();
        message.emit(&mut payload).unwrap();
        let unexpected = Attributes::new().bytes(RTA_CACHEINFO, &[1]).bytes(999, &[1, 2, 3]);
        payload.extend(unexpected.as_bytes());

        let entry = RouteEntry::parse(&payload).unwrap();

        assert_eq!(entry.destination, Some(route.destination));
        assert_eq!(entry.interface, Some(7));
    }
}
