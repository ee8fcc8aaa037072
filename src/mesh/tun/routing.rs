//! Builds the kernel messages for addresses, routes and the device's properties (`rtnetlink(7)`; constants
//! from its `include/uapi/linux`).

use std::net::Ipv6Addr;

use crate::tun::netlink::{
    ALL, CREATE, EXCLUSIVE, NetlinkRequest, NetlinkResponse, REPLACE, attribute,
};

const NEW_LINK: u16 = 16;
const NEW_ADDRESS: u16 = 20;
const NEW_ROUTE: u16 = 24;
const DELETE_ROUTE: u16 = 25;
const GET_ROUTE: u16 = 26;
const NEW_RULE: u16 = 32;
const DELETE_RULE: u16 = 33;

/// Length of `struct rtmsg`, before a route's attributes.
const ROUTE_HEADER: usize = 12;
/// `AF_INET6`.
const INET6: u8 = 10;
/// `IFF_UP`.
const UP: u32 = 1;

const LINK_MTU: u16 = 4;
const LINK_QUEUE_LENGTH: u16 = 13;
const LINK_SPECIFIC: u16 = 26;
const LINK_GSO_SEGMENTS_MAX: u16 = 40;
const LINK_INET6_ADDRESS_MODE: u16 = 8;
/// `IN6_ADDR_GEN_MODE_NONE`: no link-local address, and so no router discovery.
const ADDRESS_MODE_NONE: u8 = 1;

const ADDRESS: u16 = 1;
const ADDRESS_LOCAL: u16 = 2;
const ADDRESS_FLAGS: u16 = 8;
/// `IFA_F_NODAD | IFA_F_NOPREFIXROUTE`: no check for duplicates, because the address is unique, and no
/// automatic route.
const ADDRESS_FLAG_BITS: u32 = 0x02 | 0x200;

const ROUTE_DESTINATION: u16 = 1;
const ROUTE_OUT_INTERFACE: u16 = 4;
const ROUTE_PRIORITY: u16 = 6;
const ROUTE_PREFERRED_SOURCE: u16 = 7;
const ROUTE_METRICS: u16 = 8;
const METRIC_MTU: u16 = 2;
/// `RT_TABLE_MAIN`.
const TABLE_MAIN: u8 = 254;
/// `RTPROT_STATIC`.
const PROTOCOL_STATIC: u8 = 4;
/// `RTN_UNICAST`.
const UNICAST: u8 = 1;
/// `RTN_UNREACHABLE`.
const UNREACHABLE: u8 = 7;

/// The protocol number of raptor's routes and rules in `ip route` and `ip rule`. It is one of the unassigned
/// numbers.
const PROTOCOL_RAPTOR: u8 = 121;
/// Metric with the lowest priority: every other route to the same address comes first.
const LAST: u32 = 2_000_000_000;

const RULE_DESTINATION: u16 = 1;
const RULE_PRIORITY: u16 = 6;
const RULE_PREFIX_LENGTH_SUPPRESSED: u16 = 14;
const RULE_TABLE: u16 = 15;
const RULE_PROTOCOL: u16 = 21;
/// `FR_ACT_TO_TBL`.
const LOOK_UP: u8 = 1;
/// The first byte of all mesh addresses.
const MESH: u8 = 0xfc;
/// Before the rules of other networks that match all traffic: those of exit nodes begin at 100.
pub const RULE_PREFERENCE: u32 = 90;

fn link(index: u32, flags: u32) -> NetlinkRequest {
    let mut fixed = vec![0; 4];
    fixed.extend_from_slice(&index.to_ne_bytes());
    fixed.extend_from_slice(&flags.to_ne_bytes());
    fixed.extend_from_slice(&flags.to_ne_bytes());
    NetlinkRequest::new(NEW_LINK, 0, &fixed)
}

/// Sets the MTU, the most packets (`segments`) in one piece, the queue length in pieces, and no automatic
/// address.
pub fn prepare_link(index: u32, mtu: u32, segments: u32, queue_length: u32) -> NetlinkRequest {
    let mode = attribute(LINK_INET6_ADDRESS_MODE, &[ADDRESS_MODE_NONE]);
    let specific = attribute(u16::from(INET6), &mode);
    link(index, 0)
        .with(LINK_MTU, &mtu.to_ne_bytes())
        .with(LINK_QUEUE_LENGTH, &queue_length.to_ne_bytes())
        .with(LINK_GSO_SEGMENTS_MAX, &segments.to_ne_bytes())
        .with(LINK_SPECIFIC, &specific)
}

/// Changes the MTU and the most packets in one piece.
pub fn resize_link(index: u32, mtu: u32, segments: u32) -> NetlinkRequest {
    link(index, 0)
        .with(LINK_MTU, &mtu.to_ne_bytes())
        .with(LINK_GSO_SEGMENTS_MAX, &segments.to_ne_bytes())
}

/// Brings the device up.
pub fn raise_link(index: u32) -> NetlinkRequest {
    link(index, UP)
}

/// Adds the device's address.
pub fn add_address(index: u32, address: Ipv6Addr) -> NetlinkRequest {
    let mut fixed = vec![INET6, 128, 0, 0];
    fixed.extend_from_slice(&index.to_ne_bytes());
    NetlinkRequest::new(NEW_ADDRESS, CREATE | REPLACE, &fixed)
        .with(ADDRESS_LOCAL, &address.octets())
        .with(ADDRESS, &address.octets())
        .with(ADDRESS_FLAGS, &ADDRESS_FLAG_BITS.to_ne_bytes())
}

fn route(kind: u16, flags: u16, index: u32, destination: Ipv6Addr) -> NetlinkRequest {
    let fixed = [INET6, 128, 0, 0, TABLE_MAIN, PROTOCOL_STATIC, 0, UNICAST, 0, 0, 0, 0];
    NetlinkRequest::new(kind, flags, &fixed)
        .with(ROUTE_DESTINATION, &destination.octets())
        .with(ROUTE_OUT_INTERFACE, &index.to_ne_bytes())
}

/// Adds a route to `destination` through the device. `source` is the default source address. `mtu` is the
/// path MTU if it is less than the device's.
pub fn add_route(
    index: u32,
    destination: Ipv6Addr,
    source: Ipv6Addr,
    mtu: Option<u32>,
) -> NetlinkRequest {
    let message = route(NEW_ROUTE, CREATE | REPLACE, index, destination)
        .with(ROUTE_PREFERRED_SOURCE, &source.octets());
    match mtu {
        Some(mtu) => message.with(ROUTE_METRICS, &attribute(METRIC_MTU, &mtu.to_ne_bytes())),
        None => message,
    }
}

/// Removes that route.
pub fn remove_route(index: u32, destination: Ipv6Addr) -> NetlinkRequest {
    route(DELETE_ROUTE, 0, index, destination)
}

fn unreachable(kind: u16, flags: u16, destination: Ipv6Addr) -> NetlinkRequest {
    let fixed = [INET6, 128, 0, 0, TABLE_MAIN, PROTOCOL_RAPTOR, 0, UNREACHABLE, 0, 0, 0, 0];
    NetlinkRequest::new(kind, flags, &fixed)
        .with(ROUTE_DESTINATION, &destination.octets())
        .with(ROUTE_PRIORITY, &LAST.to_ne_bytes())
}

/// Makes `destination` unreachable unless another route leads to exactly this address.
pub fn add_unreachable(destination: Ipv6Addr) -> NetlinkRequest {
    unreachable(NEW_ROUTE, CREATE | EXCLUSIVE, destination)
}

/// Removes that route.
pub fn remove_unreachable(destination: Ipv6Addr) -> NetlinkRequest {
    unreachable(DELETE_ROUTE, 0, destination)
}

/// Asks for all routes in the main table.
pub fn all_routes() -> NetlinkRequest {
    let fixed = [INET6, 0, 0, 0, TABLE_MAIN, 0, 0, 0, 0, 0, 0, 0];
    NetlinkRequest::new(GET_ROUTE, ALL, &fixed)
}

/// Asks for the route of a packet to `destination`.
pub fn way_to(destination: Ipv6Addr) -> NetlinkRequest {
    let fixed = [INET6, 128, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    NetlinkRequest::new(GET_ROUTE, 0, &fixed).with(ROUTE_DESTINATION, &destination.octets())
}

fn rule(kind: u16, flags: u16) -> NetlinkRequest {
    let fixed = [INET6, 8, 0, 0, TABLE_MAIN, 0, 0, LOOK_UP, 0, 0, 0, 0];
    let mut destination = [0; 16];
    destination[0] = MESH;
    NetlinkRequest::new(kind, flags, &fixed)
        .with(RULE_DESTINATION, &destination)
        .with(RULE_TABLE, &u32::from(TABLE_MAIN).to_ne_bytes())
        .with(RULE_PREFIX_LENGTH_SUPPRESSED, &127u32.to_ne_bytes())
        .with(RULE_PROTOCOL, &[PROTOCOL_RAPTOR])
}

/// Adds a rule that looks up routes to single addresses of `fc00::/8` in the main table before other
/// networks' rules. Without a `preference` it comes before all others.
pub fn add_rule(preference: Option<u32>) -> NetlinkRequest {
    let message = rule(NEW_RULE, CREATE | EXCLUSIVE);
    match preference {
        Some(preference) => message.with(RULE_PRIORITY, &preference.to_ne_bytes()),
        None => message,
    }
}

/// Removes one such rule.
pub fn remove_rule() -> NetlinkRequest {
    rule(DELETE_RULE, 0)
}

/// The interface of a route.
pub fn interface_of(route: &NetlinkResponse) -> Option<u32> {
    let value = route.attribute(ROUTE_HEADER, ROUTE_OUT_INTERFACE)?;
    (route.kind() == NEW_ROUTE).then_some(u32::from_ne_bytes(*value.first_chunk::<4>()?))
}

/// The address that [`add_unreachable`] has made unreachable, if this is such a route.
pub fn unreachable_by(route: &NetlinkResponse) -> Option<Ipv6Addr> {
    let header = route.body().first_chunk::<ROUTE_HEADER>()?;
    let is_ours =
        route.kind() == NEW_ROUTE && (header[5], header[7]) == (PROTOCOL_RAPTOR, UNREACHABLE);
    let destination = route.attribute(ROUTE_HEADER, ROUTE_DESTINATION).filter(|_| is_ours)?;
    Some(Ipv6Addr::from(*destination.first_chunk::<16>()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn netlink_routing_messages_have_the_right_length_and_alignment() {
        let own = "fc00::1".parse().unwrap();
        let other = "fc00::2".parse().unwrap();
        for message in [
            prepare_link(7, 1_376, 44, 500),
            resize_link(7, 1_376, 44),
            raise_link(7),
            add_address(7, own),
            add_route(7, other, own, None),
            add_route(7, other, own, Some(1_300)),
            remove_route(7, other),
            add_unreachable(other),
            add_rule(Some(RULE_PREFERENCE)),
            way_to(other),
        ] {
            let bytes = message.bytes();
            assert_eq!(u32::from_ne_bytes(bytes[..4].try_into().unwrap()) as usize, bytes.len());
            assert_eq!(bytes.len() % 4, 0);
        }
    }
}
